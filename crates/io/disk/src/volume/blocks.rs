//! A copy's blocks. Each is a list of pages, so a new block needs only the pages that neither the
//! log nor its previous version has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_base::OrderBy as _;
use coracle_volume::{BLOCK_BYTES, Block, NeededBlocks, PAGE_BYTES, Piece, Tree};
use parking_lot::{Mutex, RwLock};

use super::StoreError;
use super::index::{Index, SavedIndex};
use super::pages::{Caching, Integrity, Page, Pages, Slack};
use crate::DataDirectory;

#[derive(Debug)]
pub(super) struct Blocks {
    directory: DataDirectory,
    pages: Arc<Pages>,
    /// A read holds this lock until it is done, so its pages cannot be freed. Only the holder of
    /// `writer` changes the index.
    index: RwLock<Index>,
    writer: Mutex<Writer>,
}

#[derive(Debug, Default)]
struct Writer {
    saved: SavedIndex,
    /// The blocks whose current pages no index on disk can name yet.
    unsaved: BTreeSet<Block>,
    /// The pages of removed blocks that an index on disk may still name.
    retired: Vec<Page>,
    /// The blocks that the last call of [`Blocks::retain`] has kept, and those that came since.
    needed: NeededBlocks,
    added: Vec<Block>,
    slack: Slack,
}

impl Blocks {
    pub(super) fn new(
        directory: DataDirectory,
        pages: Arc<Pages>,
        index: Index,
        saved: SavedIndex,
    ) -> Self {
        let writer = Writer {
            saved,
            added: index.keys().copied().collect(),
            ..Writer::default()
        };
        Self {
            directory,
            pages,
            index: RwLock::new(index),
            writer: Mutex::new(writer),
        }
    }

    pub(super) fn read(
        &self,
        block: Block,
        offset: usize,
        buffer: &mut [u8],
    ) -> Result<(), StoreError> {
        let length = block.length as usize;
        let end = offset.saturating_add(buffer.len());
        if end > length {
            return Err(StoreError::Missing(block));
        }
        let first_page = offset / PAGE_BYTES;
        let start = first_page * PAGE_BYTES;
        let covered = start..end.next_multiple_of(PAGE_BYTES).min(length);
        if covered == (offset..end) {
            return self.read_pages(block, first_page, buffer);
        }
        let mut pages = vec![0; covered.len()];
        self.read_pages(block, first_page, &mut pages)?;
        buffer.copy_from_slice(&pages[offset - start..end - start]);
        Ok(())
    }

    pub(super) fn read_whole(&self, block: Block) -> Result<Vec<u8>, StoreError> {
        // The name may come from another node, so its length counts only if the block exists.
        if !self.index.read().contains_key(&block) {
            return Err(StoreError::Missing(block));
        }
        let mut bytes = vec![0; block.length as usize];
        self.read(block, 0, &mut bytes)?;
        Ok(bytes)
    }

    /// Stores a block, and replaces any that has its name.
    pub(super) fn write(
        &self,
        block: Block,
        bytes: &[u8],
        sources: &[Piece],
    ) -> Result<(), StoreError> {
        if !(1..=BLOCK_BYTES).contains(&bytes.len()) || bytes.len() != block.length as usize {
            return Err(StoreError::Damaged(block));
        }
        let writer = &mut *self.writer.lock();
        let mut shared = vec![None; bytes.len().div_ceil(PAGE_BYTES)];
        // A block that is replaced is damaged, perhaps in a page that it shares with its sources.
        if !self.index.read().contains_key(&block) {
            writer.added.push(block);
            self.share_pages(sources, &mut shared);
        }
        self.place(writer, block, bytes, &shared)
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.save(&mut self.writer.lock())
    }

    pub(super) fn set_slack(&self, slack: Slack) {
        self.writer.lock().slack = slack;
    }

    /// Frees the blocks that none of the trees has, and shrinks the file.
    pub(super) fn retain(&self, trees: &[Tree]) -> Result<(), StoreError> {
        let writer = &mut *self.writer.lock();
        let mut needless = writer.needed.update(trees);
        let added = std::mem::take(&mut writer.added).into_iter();
        needless.extend(added.filter(|block| !writer.needed.contains(*block)));
        for block in needless {
            let removed = self.index.write().remove(&block);
            if let Some(pages) = removed {
                self.retire(writer, block, pages);
            }
        }
        // On a full disk, the blocks of a failed checkpoint must make room for the index.
        self.pages.truncate()?;
        self.save(writer)?;
        self.compact(writer)?;
        self.save(writer)?;
        self.pages.truncate()
    }

    /// Fills `buffer` with whole pages of a block.
    fn read_pages(&self, block: Block, first: usize, buffer: &mut [u8]) -> Result<(), StoreError> {
        let index = self.index.read();
        let wanted = first..first + buffer.len().div_ceil(PAGE_BYTES);
        let pages = index.get(&block).and_then(|pages| pages.get(wanted));
        match self
            .pages
            .read(pages.ok_or(StoreError::Missing(block))?, buffer)?
        {
            Integrity::Intact => Ok(()),
            Integrity::Damaged => Err(StoreError::Damaged(block)),
        }
    }

    /// Finds the full pages that lie within one source and need no writing, and adds a user to each.
    fn share_pages(&self, sources: &[Piece], shared: &mut [Option<Page>]) {
        let mut start: usize = 0;
        for source in sources {
            let end = start + source.length();
            let pages = shared.iter_mut().enumerate().take(end / PAGE_BYTES);
            for (number, page) in pages.skip(start.div_ceil(PAGE_BYTES)) {
                *page = self.share_page(source, number * PAGE_BYTES - start);
            }
            start = end;
        }
    }

    fn share_page(&self, source: &Piece, start: usize) -> Option<Page> {
        match source {
            Piece::Memory(bytes) => self.pages.share_logged(bytes[start..].first_chunk()?),
            Piece::Stored { block, offset, .. } => {
                let offset = offset + start;
                let page = *self.index.read().get(block)?.get(offset / PAGE_BYTES)?;
                offset
                    .is_multiple_of(PAGE_BYTES)
                    .then(|| self.pages.share(page))
            }
            Piece::Zeros(_) => Some(Page::HOLE),
        }
    }

    /// Writes the pages that `shared` lacks, and retires those that the block had. The block takes
    /// the caller's place as a user of the shared ones.
    fn place(
        &self,
        writer: &mut Writer,
        block: Block,
        bytes: &[u8],
        shared: &[Option<Page>],
    ) -> Result<(), StoreError> {
        let contents = bytes.chunks(PAGE_BYTES).zip(shared);
        let lacking: Vec<&[u8]> = contents
            .filter_map(|(bytes, page)| page.is_none().then_some(bytes))
            .collect();
        let mut written = match self.pages.write(&lacking, Caching::Keep) {
            Ok(written) => written.into_iter(),
            Err(error) => {
                self.pages.release(shared.iter().flatten().copied());
                return Err(error);
            }
        };
        let pages = shared
            .iter()
            .filter_map(|page| page.or_else(|| written.next()));
        let replaced = self.index.write().insert(block, pages.collect());
        if let Some(replaced) = replaced {
            self.retire(writer, block, replaced);
        }
        writer.unsaved.insert(block);
        writer.saved.changed.insert(block);
        Ok(())
    }

    /// Gives up pages that the index in memory no longer has for a block.
    fn retire(&self, writer: &mut Writer, block: Block, pages: Box<[Page]>) {
        if writer.unsaved.remove(&block) {
            self.pages.release(pages);
        } else {
            writer.retired.extend(pages);
            writer.saved.changed.insert(block);
        }
    }

    /// Makes the pages and then the index durable.
    fn save(&self, writer: &mut Writer) -> Result<(), StoreError> {
        self.pages.sync()?;
        // Even an attempt that fails may have replaced the index.
        writer.unsaved.clear();
        writer.saved.save(&self.directory, &self.index.read())?;
        self.pages.release(std::mem::take(&mut writer.retired));
        Ok(())
    }

    /// Moves the last pages into gaps, if much of the file is free. The index must be saved, so that
    /// no slot is freed and gets other contents during the call.
    fn compact(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let Some(end) = self.pages.compacted_end(writer.slack) else {
            return Ok(());
        };
        let must_move = |page: &Page| page.slot().is_some_and(|slot| slot >= end);
        let index = self.index.read();
        let beyond = index
            .iter()
            .filter(|(_, pages)| pages.iter().any(must_move));
        let mut beyond: Vec<Block> = beyond.map(|(block, _)| *block).collect();
        // Blocks that were neighbors in the file stay so.
        beyond.order_by_key(|block| index[block].first().copied());
        drop(index);
        // A page that several blocks share moves only once.
        let mut moved: BTreeMap<Page, Page> = BTreeMap::new();
        for block in beyond {
            // The log fills gaps too.
            if !self.pages.has_gap_before(end) {
                break;
            }
            // A damaged block stays until it is replaced.
            let Ok(bytes) = self.read_whole(block) else {
                continue;
            };
            let before = self.index.read()[&block].clone();
            let share = |page: &Page| {
                let kept = if must_move(page) {
                    moved.get(page)?
                } else {
                    page
                };
                Some(self.pages.share(*kept))
            };
            let shared: Vec<Option<Page>> = before.iter().map(share).collect();
            self.place(writer, block, &bytes, &shared)?;
            let after = self.index.read()[&block].clone();
            moved.extend(before.into_iter().zip(after));
        }
        Ok(())
    }
}
