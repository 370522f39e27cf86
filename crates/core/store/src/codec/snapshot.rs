//! The snapshot format: objects, counters and pools, then the watch window, then a SHA-256 checksum
//! of everything before it.
//!
//! The window is encoded from the newest change to the oldest, and holds only the old objects.
//! Undoing the changes in that order recovers the new ones. The allocations of earlier revisions
//! are not included.
//!
//! Objects are encoded and decoded one at a time, after their count, so that neither side holds a
//! second copy of the state.

use std::sync::Arc;

use bytes::Bytes;
use coracle_api::{Attributes, GroupResource, Object, ObjectKey, Revision};
use coracle_base::Timestamp;
use coracle_base::wire::{self, WireError, append, take};
use sha2::{Digest, Sha256};

use super::error;
use crate::apply::Edits;
use crate::root::Root;
use crate::window::Window;
use crate::{CodecError, Store, StoreOptions, View};

const MAGIC: &[u8; 8] = b"coracle\0";
const FORMAT: u8 = 2;
const CHECKSUM_LEN: usize = 32;

/// An object without its key.
type Stored = (Revision, Attributes, Bytes);

pub(crate) fn encode_snapshot(view: &View) -> Vec<u8> {
    let old = view
        .window()
        .steps()
        .iter()
        .flat_map(|step| &step.replaced)
        .filter_map(|old| old.object.as_ref());
    let bodies = view.total_bytes() + old.map(|object| object.body().len()).sum::<usize>();
    // Allocate once, because a doubling buffer leaves its smaller copies with the allocator. The
    // extra quarter is for keys and attributes.
    let mut out = Vec::with_capacity(bodies + bodies / 4);
    append(&mut out, &(MAGIC, FORMAT));
    write_state(&mut out, view.root());
    append(&mut out, &view.time());
    write_window(&mut out, view.window());
    let checksum = Sha256::digest(&out);
    out.extend_from_slice(&checksum);
    out
}

/// The BLAKE3 hash of objects, counters and pools.
pub(crate) fn digest(root: &Root) -> [u8; 32] {
    let mut out = Vec::new();
    write_state(&mut out, root);
    blake3::hash(&out).into()
}

pub(crate) fn decode_snapshot(options: StoreOptions, bytes: &[u8]) -> Result<Store, CodecError> {
    read_snapshot(options, bytes).map_err(error("snapshot"))
}

fn read_snapshot(options: StoreOptions, bytes: &[u8]) -> Result<Store, WireError> {
    let content = bytes
        .len()
        .checked_sub(CHECKSUM_LEN)
        .map(|length| bytes.split_at(length));
    let (content, checksum) = content.ok_or("it ends early")?;
    // Check the magic and version first, so that a foreign file is not reported as a checksum
    // mismatch.
    let input = &mut wire::strip_version(
        FORMAT,
        content.strip_prefix(MAGIC).ok_or("it is not a snapshot")?,
    )?;
    if *Sha256::digest(content) != *checksum {
        return Err("its checksum is wrong".into());
    }
    let mut root = read_state(input, &options)?;
    let time = take(input)?;
    let window = read_window(input, &mut root)?;
    Ok(Store::from_parts(options, time, Arc::new(root), window))
}

fn write_state(out: &mut Vec<u8>, root: &Root) {
    append(
        out,
        &(root.revision, root.compacted, root.pools.iter().len()),
    );
    for (name, pool) in root.pools.iter() {
        append(out, &(name, pool.cursor, pool.values.len()));
        for held in &pool.values {
            append(out, &held);
        }
    }
    append(out, &root.tables().len());
    for (resource, table) in root.tables() {
        append(out, &(resource, table.last_change, table.count(None)));
        for object in table.list(None, None) {
            append(
                out,
                &(&object.key().namespace, &object.key().name, stored(object)),
            );
        }
    }
}

fn read_state(input: &mut &[u8], options: &StoreOptions) -> Result<Root, WireError> {
    let mut root = Root::new(&options.indexed);
    (root.revision, root.compacted) = take(input)?;
    for _ in 0..take::<usize>(input)? {
        let (name, cursor) = take(input)?;
        // Restore the cursor even if the pool holds no values.
        root.pools.restore(name, cursor, None);
        for _ in 0..take::<usize>(input)? {
            root.pools.restore(name, cursor, Some(take(input)?));
        }
    }
    for _ in 0..take::<usize>(input)? {
        let (resource, last_change): (GroupResource, Revision) = take(input)?;
        let mut namespace: Arc<str> = "".into();
        for _ in 0..take::<usize>(input)? {
            let (text, name, stored): (&str, &str, Stored) = take(input)?;
            namespace = shared(namespace, text);
            let key = ObjectKey {
                resource: resource.clone(),
                namespace: namespace.clone(),
                name: name.into(),
            };
            root.put(object(key, stored)?, last_change);
        }
        // A table without objects must exist too, because it records the resource's last change.
        root.touch(&resource, last_change);
    }
    Ok(root)
}

/// Reuses `last` if it equals `text`. The objects of a namespace are adjacent, so they share one
/// copy of its name.
fn shared(last: Arc<str>, text: &str) -> Arc<str> {
    if *last == *text { last } else { text.into() }
}

/// Borrows an object in a form that encodes like [`Stored`].
fn stored(object: &Object) -> (Revision, &Attributes, &Bytes) {
    (object.revision(), object.attributes(), object.body())
}

fn object(key: ObjectKey, stored: Stored) -> Result<Arc<Object>, WireError> {
    let (revision, attributes, body) = stored;
    let object = Object::from_body(key, revision, body, attributes);
    object
        .map(Arc::new)
        .map_err(|error| format!("{error}: {}", error.source).into())
}

fn write_window(out: &mut Vec<u8>, window: &Window) {
    let steps = window.steps();
    append(out, &(window.floors().collect::<Vec<_>>(), steps.len() - 1));
    for step in steps.iter().skip(1).rev() {
        append(out, &(step.revision, step.time, step.replaced.len()));
        for replaced in &step.replaced {
            append(
                out,
                &(&replaced.key, replaced.object.as_deref().map(stored)),
            );
        }
    }
    if let Some(oldest) = steps.front() {
        append(out, &(oldest.revision, oldest.time));
    }
}

/// An undone step, with its changed keys and their new objects.
struct Undone {
    time: Timestamp,
    changed: Vec<(ObjectKey, Option<Arc<Object>>)>,
}

/// Rebuilds the window by undoing the changes from newest to oldest, then replaying them on a new
/// window.
fn read_window(input: &mut &[u8], root: &mut Root) -> Result<Window, WireError> {
    let floors: Vec<(GroupResource, Revision)> = take(input)?;
    let mut undone = Vec::new();
    for _ in 0..take::<usize>(input)? {
        let (revision, time, count): (Revision, Timestamp, usize) = take(input)?;
        if revision != root.revision {
            return Err(format!(
                "the window has revision {revision} where {} is next",
                root.revision
            )
            .into());
        }
        let changed = (0..count)
            .map(|_| undo(input, root, &floors))
            .collect::<Result<_, _>>()?;
        undone.push(Undone { time, changed });
        // Revisions in the window are consecutive. Only `Store::bump` skips revisions, and it
        // empties the window.
        root.revision = Revision(
            revision
                .0
                .checked_sub(1)
                .ok_or("the window goes back too far")?,
        );
    }
    let (oldest, time): (Revision, Timestamp) = wire::decode(input)?;
    if oldest != root.revision {
        return Err(format!("the window does not start at revision {}", root.revision).into());
    }
    let compacted = root.compacted;
    let mut window = Window::starting_at(root, time, compacted);
    for (resource, floor) in &floors {
        window.raise_floor(resource, *floor);
    }
    for Undone { time, changed } in undone.into_iter().rev() {
        let edits = Edits {
            pools: root.pools.clone(),
            objects: changed,
        };
        window.advance(root, time, edits);
    }
    Ok(window)
}

fn undo(
    input: &mut &[u8],
    root: &mut Root,
    floors: &[(GroupResource, Revision)],
) -> Result<(ObjectKey, Option<Arc<Object>>), WireError> {
    let (key, old): (ObjectKey, Option<Stored>) = take(input)?;
    let floor = floors
        .iter()
        .find(|(resource, _)| *resource == key.resource)
        .map_or(Revision(0), |(_, floor)| *floor);
    let before = floor.max(root.compacted);
    let new = match old {
        Some(old) => root.put(object(key.clone(), old)?, before),
        None => Some(
            root.remove(&key, before)
                .ok_or_else(|| format!("nothing happened to {key}"))?,
        ),
    };
    Ok((key, new))
}
