//! Watches are gapless and ordered. A client gets every committed change exactly once, through any
//! members. It must list again only if the window has dropped a change that it missed.

use std::time::Duration;

use coracle_api::{GroupResource, Revision};
use coracle_base::Timestamp;
use coracle_store::{Change, View};
use serde_json::Value;

use super::{Broken, Checked};

/// A change, as a watch reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExpectedEvent {
    revision: Revision,
    kind: &'static str,
    namespace: String,
    name: String,
    /// A lower bound on when the change happened.
    at: Timestamp,
}

/// A watched resource with all its changes.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) resource: GroupResource,
    pub(crate) namespace: Option<String>,
    /// The revision from which every change is recorded.
    since: Revision,
    /// Some changes up to this revision left the window before they could be recorded.
    unseen: Revision,
    expected_events: Vec<ExpectedEvent>,
    /// The changes in other namespaces. A resource has one window, as in Kubernetes, so these can
    /// also expire a watch.
    other_changes: Vec<(Revision, Timestamp)>,
}

/// A client's position in a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The revision of the last list, event or bookmark.
    pub(crate) position: Revision,
    /// The index of the next expected change.
    next: usize,
}

impl Cursor {
    /// Whether the client has received the first `changes` changes.
    pub(crate) fn has_received(&self, changes: usize) -> bool {
        self.next >= changes
    }
}

fn broken(violation: String) -> Checked {
    Err(Broken {
        property: "watches are gapless and in order",
        violation,
    })
}

impl Topic {
    pub(crate) fn new(resource: GroupResource, namespace: Option<String>, since: Revision) -> Self {
        Self {
            resource,
            namespace,
            since,
            unseen: Revision(0),
            expected_events: Vec::new(),
            other_changes: Vec::new(),
        }
    }

    /// Records the changes that follow a view whose last entry has the time `before`.
    pub(crate) fn changed(&mut self, before: Timestamp, changes: &[Change]) {
        for change in changes {
            let Some(object) = change
                .object()
                .filter(|object| object.key().resource == self.resource)
            else {
                continue;
            };
            let namespace = object.key().namespace.to_string();
            let name = object.key().name.to_string();
            if self
                .namespace
                .as_ref()
                .is_some_and(|watched| *watched != namespace)
            {
                self.other_changes.push((change.revision, before));
                continue;
            }
            let kind = match (&change.old, &change.new) {
                (None, _) => "ADDED",
                (Some(_), Some(_)) => "MODIFIED",
                (Some(_), None) => "DELETED",
            };
            self.expected_events.push(ExpectedEvent {
                revision: change.revision,
                kind,
                namespace,
                name,
                at: before,
            });
        }
    }

    /// Notes that some changes up to a revision left the window before they could be recorded.
    pub(crate) fn missed(&mut self, unseen: Revision) {
        self.unseen = unseen;
    }

    /// Allows everything before a revision to be forgotten, because the cluster was restored from a
    /// backup.
    pub(crate) fn begins_again(&mut self, since: Revision) {
        self.since = since;
    }

    /// The number of changes so far.
    pub(crate) fn len(&self) -> usize {
        self.expected_events.len()
    }

    /// Checks that a list response matches the state at its revision.
    pub(crate) fn listed(&self, cursor: &mut Cursor, list: &Value, now: &View) -> Checked {
        let Some(revision) = revision(&list["metadata"]) else {
            return broken("a list has no revision".into());
        };
        if revision < cursor.position {
            return broken(format!(
                "a list is at {revision} after {} was seen",
                cursor.position
            ));
        }
        if let Ok(then) = now.at(revision) {
            let there = then.list(&self.resource, self.namespace.as_deref());
            let there: Vec<(String, Option<Revision>)> = there
                .map(|object| (object.key().name.to_string(), Some(object.revision())))
                .collect();
            let items = list["items"].as_array().into_iter().flatten();
            let listed: Vec<(String, Option<Revision>)> = items
                .map(|item| {
                    (
                        text(&item["metadata"]["name"]),
                        self::revision(&item["metadata"]),
                    )
                })
                .collect();
            if listed != there {
                return broken(format!(
                    "the list at {revision} has {listed:?}, the state {there:?}"
                ));
            }
        }
        let next = self
            .expected_events
            .partition_point(|fact| fact.revision <= revision);
        *cursor = Cursor {
            position: revision,
            next,
        };
        Ok(())
    }

    /// Checks that a watch frame is the next expected change.
    pub(crate) fn received(&self, cursor: &mut Cursor, frame: &Value) -> Checked {
        let metadata = &frame["object"]["metadata"];
        let (kind, Some(revision)) = (text(&frame["type"]), revision(metadata)) else {
            return broken(format!("a frame has no revision: {frame}"));
        };
        // The recorded history has a gap here, so this frame cannot be checked.
        if cursor.position < self.unseen {
            cursor.position = cursor.position.max(revision);
            cursor.next = self
                .expected_events
                .partition_point(|fact| fact.revision <= cursor.position);
            return Ok(());
        }
        let next = self.expected_events.get(cursor.next);
        if kind == "BOOKMARK" {
            if let Some(next) = next.filter(|next| next.revision <= revision) {
                return broken(format!(
                    "a bookmark is at {revision}, but {next:?} was not reported"
                ));
            }
            cursor.position = cursor.position.max(revision);
            return Ok(());
        }
        let Some(next) = next else {
            return broken(format!("{kind} at {revision} never happened"));
        };
        let namespace = text(&metadata["namespace"]);
        let name = text(&metadata["name"]);
        if (revision, &*kind, namespace, name)
            != (
                next.revision,
                next.kind,
                next.namespace.clone(),
                next.name.clone(),
            )
        {
            let name = &metadata["name"];
            return broken(format!(
                "{kind} of {name} at {revision} came where {next:?} is next"
            ));
        }
        *cursor = Cursor {
            position: revision,
            next: cursor.next + 1,
        };
        Ok(())
    }

    /// Checks that a client was rightly told that its revision is too old. `now` is the time of the
    /// newest entry.
    pub(crate) fn expired(&self, cursor: Cursor, window: Duration, now: Timestamp) -> Checked {
        match self.expected_events.get(cursor.next) {
            _ if cursor.position < self.since.max(self.unseen) => Ok(()),
            _ if self
                .other_changes
                .iter()
                .any(|(revision, at)| *revision > cursor.position && *at + window < now) =>
            {
                Ok(())
            }
            Some(missed) if missed.at + window < now => Ok(()),
            missed => {
                let violation = format!(
                    "{} is too old, and what comes next is {missed:?}, at {now}",
                    cursor.position
                );
                broken(violation)
            }
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn revision(metadata: &Value) -> Option<Revision> {
    metadata["resourceVersion"]
        .as_str()?
        .parse()
        .ok()
        .map(Revision)
}

#[cfg(test)]
mod tests {
    use coracle_api::resources::CONFIG_MAPS;
    use serde_json::json;

    use super::*;

    fn topic() -> Topic {
        let fact = |revision, kind| ExpectedEvent {
            revision: Revision(revision),
            kind,
            namespace: "default".into(),
            name: "a".into(),
            at: Timestamp::EPOCH,
        };
        let expected_events = vec![fact(3, "ADDED"), fact(5, "MODIFIED"), fact(9, "DELETED")];
        Topic {
            expected_events,
            ..Topic::new(CONFIG_MAPS, None, Revision(0))
        }
    }

    fn frame(kind: &str, revision: u64) -> Value {
        let metadata =
            json!({"namespace": "default", "name": "a", "resourceVersion": revision.to_string()});
        json!({"type": kind, "object": {"metadata": metadata}})
    }

    fn receive(frames: &[(&str, u64)]) -> Result<Cursor, Broken> {
        let topic = topic();
        let mut cursor = Cursor::default();
        frames.iter().try_for_each(|(kind, revision)| {
            topic.received(&mut cursor, &frame(kind, *revision))
        })?;
        Ok(cursor)
    }

    #[test]
    fn a_watch_reports_every_change_once_and_in_order() {
        let all = [
            ("ADDED", 3),
            ("MODIFIED", 5),
            ("BOOKMARK", 8),
            ("DELETED", 9),
            ("BOOKMARK", 12),
        ];
        assert_eq!(receive(&all).unwrap().position, Revision(12));
    }

    #[test]
    fn a_gap_a_repetition_and_an_early_bookmark_are_found() {
        for wrong in [
            &[("ADDED", 3), ("DELETED", 9)][..],
            &[("ADDED", 3), ("ADDED", 3)],
            &[("ADDED", 3), ("BOOKMARK", 5)],
            &[("ADDED", 3), ("MODIFIED", 5), ("DELETED", 9), ("ADDED", 10)],
        ] {
            receive(wrong).unwrap_err();
        }
    }

    #[test]
    fn a_revision_is_too_old_only_when_what_came_next_is_older_than_the_window() {
        let topic = topic();
        let cursor = receive(&[("ADDED", 3)]).unwrap();
        let expired = |seconds| {
            topic
                .expired(
                    cursor,
                    Duration::from_secs(10),
                    Timestamp::EPOCH + Duration::from_secs(seconds),
                )
                .is_ok()
        };
        assert!(expired(11) && !expired(10));
    }
}
