//! Compares trees with a simple model, and feeds them hostile input.

use std::collections::{BTreeMap, VecDeque};

use coracle_base::{Rng, wire};

use super::*;
use crate::{
    BLOCK_BYTES, BlockStore, FileSystem as _, MemoryVolume, SetAttributes, WRITE_BYTES_MAX,
};

type Blocks = BTreeMap<Block, Bytes>;

const BLOCK: u64 = BLOCK_BYTES as u64;
const PERMISSIONS: Permissions = Permissions {
    mode: 0o644,
    uid: 0,
    gid: 0,
};

fn name(name: &str) -> Name<'_> {
    Name {
        directory: InodeId::ROOT,
        name: name.as_bytes(),
    }
}

fn run(tree: &mut Tree, operation: Operation) -> Result<Change, FileError> {
    let change = tree.prepare(operation, Timestamp::from_secs(1), u64::MAX)?;
    tree.apply(&change)?;
    Ok(change)
}

fn create(tree: &mut Tree, file: &str) -> InodeId {
    let operation = Operation::Create {
        name: name(file).into(),
        inode: NewInode::File,
        permissions: PERMISSIONS,
    };
    run(tree, operation).unwrap().new_inode.unwrap()
}

fn write(inode: InodeId, offset: u64, bytes: impl Into<Bytes>) -> Operation {
    Operation::Write {
        inode,
        offset,
        bytes: bytes.into(),
    }
}

fn resize(inode: InodeId, length: u64) -> Operation {
    let changes = SetAttributes {
        length: Some(length),
        ..SetAttributes::default()
    };
    Operation::SetAttributes { inode, changes }
}

fn read(tree: &Tree, blocks: &Blocks, inode: InodeId, range: Range<u64>) -> Vec<u8> {
    let mut buffer = vec![0xaa; (range.end - range.start) as usize];
    let pieces = tree.read(inode, range.start, buffer.len()).unwrap();
    let length = Piece::assemble(&pieces, &mut buffer, |block, offset, part| {
        blocks.read(block, offset, part)
    });
    buffer.truncate(length.unwrap());
    buffer
}

/// Returns an offset in the first three blocks, often near the boundary of one.
fn offset(rng: &mut Rng) -> u64 {
    match rng.below(3) {
        0 => rng.below(3 * BLOCK),
        _ => (rng.below(3) * BLOCK + rng.below(9)).saturating_sub(4),
    }
}

/// Changes a file at random, in the model too.
fn change_contents(rng: &mut Rng, inode: InodeId, model: &mut Vec<u8>) -> Operation {
    let offset = offset(rng);
    let start = offset as usize;
    if rng.below(4) == 0 {
        model.truncate(start);
        model.extend_from_slice(&vec![0; start - model.len()]);
        return resize(inode, offset);
    }
    let length_max = [8, 5_000, 2 * BLOCK][rng.below(3) as usize];
    let length = 1 + rng.below(length_max) as usize;
    // The pattern's odd length shows a slice that is taken from the wrong offset.
    let bytes = rng.next_u64().to_le_bytes()[..7].repeat(length.div_ceil(7));
    let end = start + bytes.len();
    model.extend_from_slice(&vec![0; end.saturating_sub(model.len())]);
    model[start..end].copy_from_slice(&bytes);
    write(inode, offset, bytes)
}

#[test]
fn files_match_a_model_whenever_checkpoints_begin_and_end() {
    for seed in 0..25 {
        let mut rng = Rng::seeded(seed);
        let mut blocks = Blocks::new();
        let mut working = Tree::new();
        let files = [create(&mut working, "a"), create(&mut working, "b")];
        let mut models = [Vec::new(), Vec::new()];
        let mut committed = working.clone();
        let mut never_checkpointed = working.clone();
        let mut pending = VecDeque::new();
        let mut running = None;
        for _ in 0..120 {
            let file = rng.below(2) as usize;
            let operation = change_contents(&mut rng, files[file], &mut models[file]);
            let change = run(&mut working, operation).unwrap();
            never_checkpointed.apply(&change).unwrap();
            pending.push_back(change);
            if rng.below(3) == 0 {
                let count = rng.below(pending.len() as u64 + 1) as usize;
                for change in pending.drain(..count) {
                    committed.apply(&change).unwrap();
                }
            }
            match (rng.below(12), running.take()) {
                (0..3, None) => running = Some(committed.checkpoint(&mut blocks).unwrap()),
                (0..3, Some(checkpoint)) => {
                    committed.rebase(&checkpoint);
                    working.rebase(&checkpoint);
                    let needed = &committed.blocks() | &working.blocks();
                    blocks.retain(|block, _| needed.contains(block));
                }
                // A later snapshot arrives, perhaps while a checkpoint is running.
                (3, unfinished) => {
                    running = unfinished;
                    let snapshot = committed.checkpoint(&mut blocks).unwrap().encode();
                    committed = Tree::decode(&snapshot).unwrap();
                }
                (_, unfinished) => running = unfinished,
            }
            let model = &models[file];
            let start = rng.below(model.len() as u64 + 1);
            let found = read(&working, &blocks, files[file], start..6 * BLOCK);
            assert!(found == model[start as usize..], "seed {seed}");
        }
        for change in pending {
            committed.apply(&change).unwrap();
        }
        let expected = never_checkpointed.digest(&blocks).unwrap();
        for tree in [&working, &committed] {
            assert_eq!(tree.digest(&blocks).unwrap(), expected, "seed {seed}");
            assert_eq!(tree.usage(0), never_checkpointed.usage(0), "seed {seed}");
        }
    }
}

#[test]
fn a_file_that_is_truncated_and_extended_during_a_checkpoint_reads_as_zeros() {
    let mut blocks = Blocks::new();
    let mut tree = Tree::new();
    let file = create(&mut tree, "a");
    run(&mut tree, write(file, 0, vec![1; 2 * BLOCK_BYTES])).unwrap();
    let checkpoint = tree.checkpoint(&mut blocks).unwrap();
    run(&mut tree, resize(file, 1)).unwrap();
    run(&mut tree, write(file, BLOCK + 2, "x")).unwrap();
    tree.rebase(&checkpoint);
    assert_eq!(read(&tree, &blocks, file, 0..3), [1, 0, 0]);
    assert_eq!(read(&tree, &blocks, file, BLOCK..2 * BLOCK), b"\0\0x");
}

#[test]
fn a_rebased_tree_keeps_only_the_later_writes_in_memory() {
    let mut tree = Tree::new();
    let file = create(&mut tree, "a");
    run(&mut tree, write(file, 0, vec![1; WRITE_BYTES_MAX])).unwrap();
    let checkpoint = tree.checkpoint(&mut Blocks::new()).unwrap();
    run(&mut tree, write(file, 5, "later")).unwrap();
    tree.rebase(&checkpoint);
    let mut pieces = tree.read(file, 0, WRITE_BYTES_MAX).unwrap();
    pieces.retain(|piece| matches!(piece, Piece::Memory(_)));
    assert_eq!(pieces, [Piece::Memory("later".into())]);
    assert_eq!(tree.changed_blocks(), 1);
    assert_eq!(checkpoint.tree().changed_blocks(), 0);
}

#[test]
fn a_full_volume_accepts_overwrites_and_holes_and_has_room_after_a_deletion() {
    let volume = MemoryVolume::with_capacity(2 * BLOCK);
    let create = |file| volume.create(name(file), NewInode::File, PERMISSIONS);
    let file = create("a").unwrap().inode;
    volume.write(file, 0, &vec![1; 2 * BLOCK_BYTES]).unwrap();
    assert_eq!(volume.write(file, 2 * BLOCK, b"x"), Err(FileError::Full));
    volume.write(file, 7, b"x").unwrap();
    let hole = SetAttributes {
        length: Some(FILE_BYTES_MAX),
        ..SetAttributes::default()
    };
    volume.set_attributes(file, hole).unwrap();
    assert_eq!(volume.next_data(file, 5), Ok(Some(5..BLOCK)));
    assert_eq!(volume.next_data(file, 2 * BLOCK), Ok(None));
    volume.unlink(name("a")).unwrap();
    assert_eq!(volume.usage().unwrap().used, 0);
    volume.write(create("b").unwrap().inode, 0, b"x").unwrap();
}

#[test]
fn a_deleted_file_lives_until_it_is_released_or_another_session_starts() {
    let volume = MemoryVolume::with_capacity(BLOCK);
    let [released, abandoned] = ["a", "b"].map(|file| {
        let created = volume.create(name(file), NewInode::File, PERMISSIONS);
        let inode = created.unwrap().inode;
        volume.retain(inode).unwrap();
        volume.unlink(name(file)).unwrap();
        volume.write(inode, 0, b"text").unwrap();
        inode
    });
    assert_eq!(volume.link(released, name("c")), Err(FileError::NotFound));
    volume.sync().unwrap();
    volume.checkpoint();
    assert_eq!(volume.read(released, 0, &mut [0; 9]), Ok(4));
    volume.release(released);
    assert_eq!(volume.attributes(released), Err(FileError::NotFound));

    let next = volume.fail_over();
    assert_eq!(volume.attributes(abandoned), Err(FileError::Fenced));
    assert_eq!(next.attributes(abandoned), Err(FileError::NotFound));
    assert_eq!(next.usage().unwrap().used, 0);
}

#[test]
fn a_directory_with_the_setgid_bit_passes_on_its_group() {
    let volume = MemoryVolume::with_capacity(0);
    let shared = SetAttributes {
        mode: Some(0o2775),
        gid: Some(7),
        ..SetAttributes::default()
    };
    volume.set_attributes(InodeId::ROOT, shared).unwrap();
    let created = volume.create(name("a"), NewInode::Directory, PERMISSIONS);
    let permissions = created.unwrap().permissions;
    assert_eq!((permissions.mode, permissions.gid), (0o2644, 7));
}

/// Returns an operation on a few names and recent inodes, which is often invalid.
fn any_operation(rng: &mut Rng, tree: &Tree) -> Operation {
    let inodes: Vec<InodeId> = tree.inodes.keys().copied().collect();
    let any_inode = |rng: &mut Rng| inodes[rng.below(inodes.len() as u64) as usize];
    let any_name = |rng: &mut Rng| OwnedName {
        directory: if rng.below(2) == 0 {
            InodeId::ROOT
        } else {
            any_inode(rng)
        },
        name: ["a", "b", "c", "d", ".."][rng.below(5) as usize].into(),
    };
    let inode = any_inode(rng);
    let name = any_name(rng);
    let create = |inode| Operation::Create {
        name: name.clone(),
        inode,
        permissions: PERMISSIONS,
    };
    match rng.below(14) {
        0 => create(NewInode::File),
        1 | 2 => create(NewInode::Directory),
        3 => create(NewInode::Symlink { target: "t".into() }),
        4 => Operation::Link { inode, name },
        5 => Operation::Unlink { name },
        6 => Operation::RemoveDirectory { name },
        7 => Operation::Release { inode },
        8 => write(inode, rng.next_u64() >> rng.below(64), "data"),
        9 => resize(inode, rng.next_u64() >> rng.below(64)),
        10 => create(NewInode::Pipe),
        11 => create(NewInode::Socket),
        _ => Operation::Rename {
            from: name,
            to: any_name(rng),
        },
    }
}

fn flip_a_bit(rng: &mut Rng, bytes: &mut [u8]) {
    bytes[rng.below(bytes.len() as u64) as usize] ^= 1 << rng.below(8);
}

#[test]
fn hostile_changes_and_snapshots_leave_a_tree_that_its_own_snapshot_reproduces() {
    for seed in 0..10 {
        let mut rng = Rng::seeded(seed);
        let mut tree = Tree::new();
        let mut blocks = Blocks::new();
        for _ in 0..200 {
            let operation = any_operation(&mut rng, &tree);
            let Ok(change) = tree.prepare(operation, Timestamp::EPOCH, u64::MAX) else {
                continue;
            };
            let mut encoded = wire::encode(&change);
            assert!(encoded.len() <= change.size());
            assert_eq!(Change::take(&mut encoded.clone().into()), Ok(change));
            if rng.below(4) == 0 {
                flip_a_bit(&mut rng, &mut encoded);
            }
            let before = tree.digest(&blocks);
            let applied = Change::take(&mut encoded.into()).map(|change| tree.apply(&change));
            if applied != Ok(Ok(())) {
                assert_eq!(tree.digest(&blocks), before, "seed {seed}");
            }

            let checkpoint = tree.checkpoint(&mut blocks).unwrap();
            let mut snapshot = checkpoint.encode();
            let decoded = Tree::decode(&snapshot).unwrap();
            assert_eq!(decoded.usage(0), tree.usage(0), "seed {seed}");
            assert_eq!(decoded.orphans, tree.orphans, "seed {seed}");
            for id in tree.inodes.keys() {
                assert_eq!(decoded.attributes(*id), tree.attributes(*id), "seed {seed}");
            }
            flip_a_bit(&mut rng, &mut snapshot);
            if let Ok(mut forged) = Tree::decode(&snapshot) {
                for _ in 0..10 {
                    let operation = any_operation(&mut rng, &forged);
                    let _ = run(&mut forged, operation);
                }
                forged.release_orphans();
            }
        }
    }
}

#[test]
fn increments_and_the_needed_blocks_follow_a_tree_through_its_checkpoints() {
    for seed in 0..4 {
        let mut rng = Rng::seeded(seed);
        let mut blocks = Blocks::new();
        let mut tree = Tree::new();
        let file = create(&mut tree, "large");
        let first = tree.checkpoint(&mut blocks).unwrap().encode();
        let mut saved = SavedTree::take(&mut &first[..]).unwrap();
        let mut history = vec![tree.clone()];
        let mut needed = NeededBlocks::default();
        let mut before = BTreeSet::new();
        for _ in 0..60 {
            // The maps get several levels, of which a checkpoint changes little or much.
            for _ in 0..1 << rng.below(9) {
                let offset = rng.below(3_000) * BLOCK;
                let operation = match rng.below(4) {
                    0 => any_operation(&mut rng, &tree),
                    _ => write(file, offset, rng.below(2_000).to_string()),
                };
                let _ = run(&mut tree, operation);
            }
            let checkpoint = tree.checkpoint(&mut blocks).unwrap();
            tree.rebase(&checkpoint);
            let increment = Increment::between(history.last().unwrap(), checkpoint.tree());
            saved.apply(wire::decode(&wire::encode(&increment)).unwrap());
            assert!(
                checkpoint.encode().ends_with(&wire::encode(&saved)),
                "seed {seed}"
            );
            history.push(checkpoint.tree().clone());

            let pinned = &history[rng.below(history.len() as u64) as usize];
            let dropped = needed.update(&[checkpoint.tree().clone(), pinned.clone()]);
            let after = &tree.blocks() | &pinned.blocks();
            assert_eq!(dropped, &before - &after, "seed {seed}");
            assert!(
                blocks
                    .keys()
                    .filter(|block| needed.contains(**block))
                    .eq(&after)
            );
            before = after;
        }
    }
}

#[test]
fn a_decoded_write_shares_its_data_with_the_entry() {
    let mut tree = Tree::new();
    let file = create(&mut tree, "a");
    let change = run(&mut tree, write(file, 0, "data")).unwrap();
    let entry = Bytes::from(wire::encode(&change));
    let decoded = Change::take(&mut entry.clone()).unwrap();
    let Operation::Write { bytes, .. } = decoded.operation else {
        panic!("it is not a write");
    };
    assert!(entry.as_ptr_range().contains(&bytes.as_ptr()));
}

#[test]
fn the_formats_of_changes_and_snapshots_are_pinned() {
    let mut tree = Tree::new();
    let file = create(&mut tree, "a");
    let change = run(&mut tree, write(file, 3, "x")).unwrap();
    assert_eq!(
        wire::encode(&change),
        [128, 168, 214, 185, 7, 0, 0, 2, 3, 1, b'x']
    );
    assert_eq!(
        tree.digest(&Blocks::new()).unwrap().to_string(),
        "6b84dc7bb10fc58eaa17684f955257a0200a510fe995022592176740b715bf77"
    );
}
