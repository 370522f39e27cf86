//! A fast path that tracks field ownership for writes that change only `status`. Entries that own
//! no status fields are copied without being fully decoded.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Changes, Entry, Managed, UPDATE_ENTRIES_MAX, UpdateOptions, compare_owned};
use crate::codec::fields::{items, parse};
use crate::schema::{Schema, TypeId};
use crate::{Fields, Outline, canonical_json};

/// Selects everything in an entry except the fields that it owns.
const HEAD: Fields = Fields::Except(&[("fieldsV1", Fields::Nothing)]);

/// Computes the same `metadata.managedFields` as [`super::track_update`], directly from the stored
/// JSON in `record`.
///
/// `live` and `new` hold only `status`. Returns `None` if the caller must fall back to that
/// function because the record is empty, invalid or long, or uses other versions.
pub fn track_status(
    schema: &Schema,
    type_id: TypeId,
    record: &[u8],
    live: &Value,
    new: &Value,
    options: &UpdateOptions<'_>,
) -> Option<Vec<u8>> {
    let own = compare_owned(
        schema,
        type_id,
        Some(live),
        new,
        options.subresource,
        options.status_subresource,
    );
    if own.is_empty() {
        return Some(record.to_vec());
    }
    // The write may add an entry. At the limit that would merge old entries, which needs the full
    // path.
    let texts = items(record)
        .ok()
        .filter(|texts| (1..UPDATE_ENTRIES_MAX).contains(&texts.len()))?;
    let mut affected = Managed::default();
    let mut written = Vec::new();
    for (index, text) in texts.into_iter().enumerate() {
        // An entry is affected if it belongs to the subresource `status` or owns `f:status`, and
        // its JSON contains this substring in both cases. A false match only costs time.
        let is_affected = std::str::from_utf8(text).ok()?.contains("status\"");
        let value = if is_affected {
            parse(text)
        } else {
            HEAD.read(text)
        };
        let (identity, entry) = Entry::decode(index, &value.ok()?).ok()?;
        if entry.api_version != options.api_version {
            return None;
        }
        if is_affected {
            affected.entries.insert(identity, entry);
        } else {
            written.push((identity, entry, text.to_vec()));
        }
    }
    affected.update(
        Changes {
            own,
            other_versions: BTreeMap::new(),
        },
        options,
    );
    for (identity, mut entry) in affected.entries {
        let fields = std::mem::take(&mut entry.fields);
        let head = canonical_json(&entry.encode(&identity));
        let mut outline = Outline::of(&head);
        outline.set_text("fieldsV1", fields.to_text());
        written.push((identity, entry, outline.into_text()));
    }
    written.sort_by(|left, right| left.1.rank(&left.0).cmp(&right.1.rank(&right.0)));
    let texts: Vec<Vec<u8>> = written.into_iter().map(|(_, _, text)| text).collect();
    (!texts.is_empty()).then(|| {
        [
            b"[".as_slice(),
            texts.join(&b',').as_slice(),
            b"]".as_slice(),
        ]
        .concat()
    })
}
