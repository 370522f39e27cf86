//! Feeds the files that other members send to rustic.
//!
//! rustic reads several files at once, but a node sends them one after another. So each file has a
//! number, and its reader waits for its turn. rustic only logs a file that it cannot read, so this
//! module also keeps the account of them.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use coracle_node_driver::volumes::archive::listing::WirePath;
use coracle_node_driver::volumes::capture::{Answer, Capture};
use coracle_peers::transfer::Chunks;
use futures_util::TryStreamExt as _;
use parking_lot::{Condvar, Mutex};
use ring::digest::{Context, SHA256};
use rustic_core::{ReadSource, ReadSourceEntry, RusticResult};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::gather::{Image, Saver};
use crate::parts::Part;

pub(super) type Item = ReadSourceEntry<Box<dyn Read + Send>>;

/// The entries of a snapshot, which another thread produces. They come in pages, so that the threads
/// do not wake each other for every file.
pub(super) struct Entries(pub(super) Mutex<Option<mpsc::Receiver<Vec<Item>>>>);

impl ReadSource for Entries {
    type Open = Box<dyn Read + Send>;
    type Iter = Box<dyn Iterator<Item = RusticResult<Item>> + Send>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let pages = self.0.lock().take().into_iter().flatten();
        Box::new(pages.flatten().map(Ok))
    }
}

pub(super) struct Feed {
    pub(super) tasks: Handle,
    pub(super) canceled: CancellationToken,
    pub(super) account: Mutex<Account>,
    pub(super) changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct Account {
    /// The number of readers, and of those that have ended.
    issued: u64,
    ended: u64,
    /// Whether rustic has given up a file by itself.
    is_broken: bool,
    /// How many files could not be fetched.
    pub(super) left_out: u64,
    /// The first failure of each part, by its index.
    pub(super) failures: BTreeMap<usize, String>,
}

/// The files of one request to a node.
pub(super) struct Batch {
    pub(super) capture: Arc<Capture>,
    pub(super) volume: String,
    pub(super) files: Vec<WirePath>,
    /// The first reader sends the request.
    pub(super) answer: Mutex<Option<Answer>>,
}

pub(super) enum Origin {
    /// The next file of a batch, which has this many bytes left.
    File(Arc<Batch>, u64),
    Image(Box<ImageOrigin>),
}

pub(super) struct ImageOrigin {
    saver: Saver,
    image: Image,
    chunks: Option<Chunks>,
    /// How many bytes are still to come.
    left: u64,
    /// The checksum of a container image is not that of its archive.
    digest: Option<Context>,
}

impl Origin {
    pub(super) fn image(saver: Saver, image: Image, length: u64) -> Self {
        let is_container = matches!(
            image.part,
            Part::Image {
                is_container: true,
                ..
            }
        );
        Self::Image(Box::new(ImageOrigin {
            saver,
            image,
            chunks: None,
            left: length,
            digest: (!is_container).then(|| Context::new(&SHA256)),
        }))
    }

    fn next_bytes(&mut self, feed: &Feed) -> io::Result<Option<Bytes>> {
        let (batch, left) = match self {
            Self::File(batch, left) => (batch, left),
            Self::Image(image) => return feed.wait_for(image.next_bytes()),
        };
        let mut answer = batch.answer.lock();
        if answer.is_none() {
            let asking = batch.capture.read(&batch.volume, batch.files.clone());
            *answer = Some(feed.wait_for(async { asking.await.map_err(io::Error::other) })?);
        }
        let answer = answer.as_mut().expect("the request was sent");
        let bytes = feed.wait_for(answer.next_bytes())?;
        count_down(left, bytes.as_ref())?;
        Ok(bytes)
    }
}

/// Subtracts the next bytes of a file from those that are left. restic trusts a file's length.
fn count_down(left: &mut u64, bytes: Option<&Bytes>) -> io::Result<()> {
    let rest = match bytes {
        Some(bytes) => left.checked_sub(bytes.len() as u64),
        None => (*left == 0).then_some(0),
    };
    *left = rest.ok_or_else(|| io::Error::other("a file does not have its listed length"))?;
    Ok(())
}

impl ImageOrigin {
    async fn next_bytes(&mut self) -> io::Result<Option<Bytes>> {
        if self.chunks.is_none() {
            let fetched = self.saver.fetch_image(&self.image).await;
            self.chunks = Some(fetched.map_err(io::Error::other)?);
        }
        let bytes = self
            .chunks
            .as_mut()
            .expect("it was fetched")
            .try_next()
            .await?;
        count_down(&mut self.left, bytes.as_ref())?;
        // Every later backup takes this copy, so it must be the right one.
        match (&bytes, &mut self.digest) {
            (Some(bytes), Some(digest)) => digest.update(bytes),
            (None, Some(digest)) => {
                let found = format!("sha256:{}", hex::encode(digest.clone().finish()));
                if found != self.image.checksum {
                    return Err(io::Error::other(format!("it has the wrong digest {found}")));
                }
            }
            (_, None) => {}
        }
        Ok(bytes)
    }
}

impl Feed {
    /// Returns the reader of the next file, which belongs to the part with this index.
    pub(super) fn reader(self: &Arc<Self>, part: usize, origin: Origin) -> Box<dyn Read + Send> {
        let mut account = self.account.lock();
        account.issued += 1;
        Box::new(Reader {
            feed: Arc::clone(self),
            number: account.issued - 1,
            part,
            origin: Some(origin),
            has_turn: false,
            buffer: Bytes::new(),
        })
    }

    /// Waits until all readers so far have ended.
    pub(super) fn until_read(&self) -> io::Result<()> {
        let issued = self.account.lock().issued;
        self.until_turn(issued)
    }

    fn until_turn(&self, number: u64) -> io::Result<()> {
        let mut account = self.account.lock();
        self.changed
            .wait_while(&mut account, |it| it.ended < number && !it.is_broken);
        if account.is_broken {
            return Err(io::Error::other("a file was not stored"));
        }
        Ok(())
    }

    pub(super) fn fail(&self, part: usize, reason: &impl ToString) {
        let mut account = self.account.lock();
        account
            .failures
            .entry(part)
            .or_insert_with(|| reason.to_string());
    }

    pub(super) fn has_failed(&self, part: usize) -> bool {
        self.account.lock().failures.contains_key(&part)
    }

    pub(super) fn wait_for<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let done = self.tasks.block_on(self.canceled.run_until_cancelled(work));
        done.unwrap_or_else(|| Err(io::Error::other("the backup was canceled")))
    }
}

struct Reader {
    feed: Arc<Feed>,
    number: u64,
    part: usize,
    /// `None` after the end.
    origin: Option<Origin>,
    has_turn: bool,
    buffer: Bytes,
}

impl Reader {
    /// Fills the buffer, or ends the file.
    fn fill(&mut self) -> io::Result<()> {
        if !self.has_turn {
            self.feed.until_turn(self.number)?;
            self.has_turn = true;
        }
        let next = match &mut self.origin {
            Some(origin) if !self.feed.has_failed(self.part) => origin.next_bytes(&self.feed),
            _ => Err(io::Error::other("an earlier file has failed")),
        };
        if let Ok(Some(bytes)) = next {
            self.buffer = bytes;
            return Ok(());
        }
        self.origin = None;
        if let Err(error) = &next {
            self.feed.fail(self.part, error);
        }
        let mut account = self.feed.account.lock();
        account.left_out += u64::from(next.is_err());
        account.ended += 1;
        self.feed.changed.notify_all();
        next.map(drop)
    }
}

impl Read for Reader {
    /// It fills all of `into`, because rustic's buffer shrinks to the shortest read.
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        while length < into.len() && self.origin.is_some() {
            if self.buffer.is_empty() {
                self.fill()?;
            }
            let piece = self
                .buffer
                .split_to(self.buffer.len().min(into.len() - length));
            into[length..][..piece.len()].copy_from_slice(&piece);
            length += piece.len();
        }
        Ok(length)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if self.origin.is_some() {
            self.feed.account.lock().is_broken = true;
            self.feed.changed.notify_all();
        }
    }
}
