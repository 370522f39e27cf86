//! Evaluates one transaction against a root. It is either rejected or yields the edits that lead to
//! the next root.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use coracle_api::{Attributes, Object, ObjectKey, Revision, canonical_json};
use serde_json::Value;

use crate::deferred_op::{charged, write_at};
use crate::pools::Pools;
use crate::root::Root;
use crate::{Applied, Change, DeferredOp, Precondition, Refused, Transaction, Write};

/// The result of a transaction.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) applied: Applied,
    /// `None` when nothing changes.
    pub(crate) edits: Option<Edits>,
}

/// The difference between a revision and the next one.
#[derive(Debug)]
pub(crate) struct Edits {
    pub(crate) pools: Pools,
    /// The new object for each changed key, or `None` for a deletion. Each key occurs once.
    pub(crate) objects: Vec<(ObjectKey, Option<Arc<Object>>)>,
}

/// Evaluates a transaction without modifying `root`.
pub(crate) fn attempt(
    root: &Root,
    term: u64,
    transaction: &Transaction,
) -> Result<Outcome, Refused> {
    // A transaction that is tied to a term must not take effect in a later one.
    if let Some(created_in) = transaction.term
        && created_in != term
    {
        return Err(Refused::Term {
            created_in,
            applied: term,
        });
    }
    check_preconditions(root, &transaction.preconditions)?;
    check_keys(&transaction.writes)?;
    let mut draft = Draft {
        revision: Revision(root.revision.0 + 1),
        root,
        edits: Edits {
            pools: root.pools.clone(),
            objects: Vec::new(),
        },
        pools_changed: false,
        allocated: BTreeMap::new(),
    };
    // Deferred operations run first, because the writes need the values that they allocate.
    for deferred_op in &transaction.deferred_ops {
        draft.execute(deferred_op, &transaction.writes)?;
    }
    let mut objects = Vec::with_capacity(transaction.writes.len());
    for (index, write) in transaction.writes.iter().enumerate() {
        objects.push(draft.write(index, write)?);
    }
    Ok(draft.finish(objects))
}

pub(crate) fn check_preconditions(
    root: &Root,
    preconditions: &[Precondition],
) -> Result<(), Refused> {
    for precondition in preconditions {
        match precondition {
            Precondition::Absent(key) if root.object(key).is_some() => {
                return Err(Refused::Exists(key.clone()));
            }
            Precondition::Absent(_) => {}
            Precondition::At(key, revision) => match root.object(key) {
                None => return Err(Refused::Gone(key.clone())),
                Some(object) if object.revision() != *revision => {
                    return Err(Refused::Modified(key.clone()));
                }
                Some(_) => {}
            },
        }
    }
    Ok(())
}

/// Watchers get one event per key and revision, so a transaction may write a key only once.
fn check_keys(writes: &[Write]) -> Result<(), Refused> {
    if writes.len() < 2 {
        return Ok(());
    }
    let mut keys = BTreeSet::new();
    match writes.iter().map(Write::key).find(|key| !keys.insert(*key)) {
        Some(twice) => Err(Refused::Malformed(twice.clone())),
        None => Ok(()),
    }
}

/// The edits so far. The root is not modified, so a rejection has nothing to undo.
struct Draft<'a> {
    revision: Revision,
    root: &'a Root,
    edits: Edits,
    pools_changed: bool,
    /// The allocated values for each `Put`, by its index.
    allocated: BTreeMap<usize, Vec<Allocated>>,
}

struct Allocated {
    pointers: Vec<String>,
    attribute: Option<String>,
    value: Value,
}

impl Draft<'_> {
    fn execute(&mut self, deferred_op: &DeferredOp, writes: &[Write]) -> Result<(), Refused> {
        match deferred_op {
            DeferredOp::NotTerminating(key) => match self.root.object(key) {
                None => Err(Refused::Gone(key.clone())),
                Some(object) if object.metadata().deletion_timestamp.is_some() => {
                    Err(Refused::Terminating(key.clone()))
                }
                Some(_) => Ok(()),
            },
            DeferredOp::Allocate {
                pool,
                owner,
                want,
                write,
                pointers,
                render,
                attribute,
            } => {
                let malformed = || Refused::Malformed(owner.clone());
                if !matches!(writes.get(*write), Some(Write::Put { .. })) {
                    return Err(malformed());
                }
                let step = render.step().ok_or_else(malformed)?;
                let chosen = self.edits.pools.allocate(pool, step, owner, *want)?;
                self.pools_changed |= chosen.is_new;
                let value = render.value(chosen.value).ok_or_else(malformed)?;
                let allocated = Allocated {
                    pointers: pointers.clone(),
                    attribute: attribute.clone(),
                    value,
                };
                self.allocated.entry(*write).or_default().push(allocated);
                Ok(())
            }
            DeferredOp::Charge { key, amounts } => {
                let object = self
                    .root
                    .object(key)
                    .cloned()
                    .ok_or_else(|| Refused::Gone(key.clone()))?;
                // A charge is also a write, and each key may be written only once.
                if self.edits.objects.iter().any(|(charged, _)| charged == key)
                    || writes.iter().any(|write| write.key() == key)
                {
                    return Err(Refused::Malformed(key.clone()));
                }
                let value = charged(object.body(), amounts)
                    .ok_or_else(|| Refused::Modified(key.clone()))?;
                self.put(
                    key,
                    canonical_json(&value).into(),
                    object.attributes().clone(),
                )
                .map(drop)
            }
            DeferredOp::Release { pool, owner, value } => {
                self.pools_changed |= self.edits.pools.release(pool, owner, *value);
                Ok(())
            }
        }
    }

    fn write(&mut self, index: usize, write: &Write) -> Result<Option<Arc<Object>>, Refused> {
        match write {
            Write::Put {
                key,
                body,
                attributes,
            } => match self.allocated.remove(&index) {
                None => self.put(key, body.clone(), attributes.clone()).map(Some),
                Some(allocated) => {
                    let (body, attributes) = fill_in(body, attributes, allocated)
                        .ok_or_else(|| Refused::Malformed(key.clone()))?;
                    self.put(key, body, attributes).map(Some)
                }
            },
            Write::Delete { key } => Ok(self.delete(key)),
        }
    }

    fn put(
        &mut self,
        key: &ObjectKey,
        body: Bytes,
        attributes: Attributes,
    ) -> Result<Arc<Object>, Refused> {
        let old = self.root.object(key);
        // A write that changes nothing keeps the old revision, so watchers see no event.
        if let Some(old) = old
            && *old.body() == body
            && *old.attributes() == attributes
        {
            return Ok(old.clone());
        }
        // Reuse the old key, so that all states of an object and the indexes share one copy of its
        // names.
        let key = old.map_or(key, |old| old.key());
        let new = match old {
            Some(old) => old.updated(self.revision, body, attributes),
            None => Object::from_body(key.clone(), self.revision, body, attributes),
        };
        let new = Arc::new(new.map_err(|error| Refused::Malformed(error.key))?);
        self.edits.objects.push((key.clone(), Some(new.clone())));
        Ok(new)
    }

    fn delete(&mut self, key: &ObjectKey) -> Option<Arc<Object>> {
        let old = self.root.object(key)?.clone();
        self.pools_changed |= self.edits.pools.release_all(key);
        self.edits.objects.push((key.clone(), None));
        Some(old)
    }

    fn finish(self, objects: Vec<Option<Arc<Object>>>) -> Outcome {
        // A transaction without any effect does not consume a revision.
        if self.edits.objects.is_empty() && !self.pools_changed {
            return Outcome {
                applied: Applied {
                    revision: self.root.revision,
                    objects,
                },
                edits: None,
            };
        }
        Outcome {
            applied: Applied {
                revision: self.revision,
                objects,
            },
            edits: Some(self.edits),
        }
    }
}

/// Returns the body and attributes with the allocated values filled in.
fn fill_in(
    body: &[u8],
    attributes: &Attributes,
    allocated: Vec<Allocated>,
) -> Option<(Bytes, Attributes)> {
    let mut object: Value = serde_json::from_slice(body).ok()?;
    let mut attributes = attributes.clone();
    for Allocated {
        pointers,
        attribute,
        value,
    } in allocated
    {
        for pointer in &pointers {
            write_at(&mut object, pointer, value.clone())?;
        }
        if let Some(attribute) = attribute {
            attributes.insert(
                attribute,
                value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned),
            );
        }
    }
    Some((canonical_json(&object).into(), attributes))
}

impl Change {
    /// Creates a deletion. Watchers receive the object's last state, at the revision that deleted
    /// it.
    pub(crate) fn deletion(last: &Object, revision: Revision) -> Self {
        Self {
            revision,
            old: Some(Arc::new(last.clone().at(revision))),
            new: None,
        }
    }
}
