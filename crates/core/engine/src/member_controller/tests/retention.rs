//! When a node purges kept files.

use coracle_api::resources::RESOURCE_QUOTAS;
use coracle_api::storage::kept::KeptFiles;
use coracle_api::storage::{LAST_MOVE, MOVE};
use coracle_base::Timestamp;

use super::*;

const DAY: Duration = Duration::from_hours(24);

/// A node with kept files. Its disk is low while it has more of them than `room`.
struct Node {
    driver: Driver<VolumeRetention>,
    stored: Vec<StoredFiles>,
    room: usize,
    events: usize,
}

impl Node {
    /// Keeps the files of these claims, one second after another. Their IDs count from 0.
    fn keeping(claims: &[&str]) -> Self {
        let stored = (0..).zip(claims).map(|(number, claim)| StoredFiles {
            path: format!("{number}").into(),
            files: KeptFiles {
                id: format!("{number}"),
                claim: (*claim).to_owned(),
                since: Timestamp::from_secs(number).rfc3339(),
                ..KeptFiles::default()
            },
            is_complete: true,
            is_disk_low: false,
            bytes: 100,
        });
        Self {
            driver: Driver::new(VolumeRetention::new("a".into())),
            stored: stored.collect(),
            room: usize::MAX,
            events: 0,
        }
    }

    /// Stores a volume with a restore or a move under this annotation.
    fn put_volume(&mut self, name: &str, annotation: &str, mut request: Value) {
        request["force"] = false.into();
        let volume = json!({"metadata": {"annotations": {annotation: request.to_string()}}});
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
        self.driver.put(&key, volume, &[]);
    }

    /// Lets time pass, and returns the IDs that are purged then.
    fn purges_after(&mut self, time: Duration) -> Vec<String> {
        self.driver.now = self.driver.now.after(time);
        let key = VolumeRetention::key;
        let mut purged = Vec::new();
        let mut input = Input::Wanted(key());
        for _ in 0..30 {
            input = match self.driver.step(input).pop().map(|output| output.job) {
                Some(Job::Call(call)) => {
                    if let RetentionCall::Purge(path) = call {
                        self.stored.retain(|one| one.path != path);
                        purged.push(path.display().to_string());
                    }
                    let is_disk_low = self.stored.len() > self.room;
                    let listed = self.stored.iter().map(|one| StoredFiles {
                        is_disk_low,
                        ..one.clone()
                    });
                    Input::CallFinished(key(), Ok(listed.collect()))
                }
                Some(Job::Request(_)) => {
                    self.events += 1;
                    Input::Responded(key(), Response::json(201, "{}"))
                }
                None => {
                    self.driver.now = self.driver.now.after(Duration::from_secs(1));
                    Input::Wake
                }
            };
        }
        purged
    }
}

#[test]
fn kept_files_last_a_week_even_if_the_clock_is_briefly_wrong() {
    let mut node = Node::keeping(&["shop/data"]);
    node.driver.now.wall = Timestamp::EPOCH + 400 * DAY;
    assert!(node.purges_after(Duration::ZERO).is_empty());
    node.driver.now.wall = Timestamp::EPOCH;
    assert!(node.purges_after(6 * DAY).is_empty());
    assert!(node.purges_after(DAY).is_empty());
    assert_eq!(node.purges_after(Duration::from_mins(11)), ["0"]);
    assert_eq!(node.events, 0);
}

#[test]
fn a_low_disk_costs_only_the_oldest_kept_files_that_no_restore_reads() {
    let mut node = Node::keeping(&["shop/data"; 4]);
    node.put_volume("v", MOVE, json!({"id": "0", "to": "a", "restores": true}));
    node.room = 2;
    assert_eq!(node.purges_after(DAY), ["1", "2"]);
    assert_eq!(node.events, 2);
}

#[test]
fn a_namespace_with_too_many_kept_files_loses_only_its_own() {
    let mut claims = vec!["lab/scratch"; 1_001];
    claims[0] = "shop/data";
    assert_eq!(Node::keeping(&claims).purges_after(DAY), ["1"]);
}

#[test]
fn a_low_disk_costs_a_namespace_beyond_its_quota_first_and_then_the_one_that_keeps_most() {
    let mut node = Node::keeping(&["blog/data", "shop/data", "lab/a", "lab/b"]);
    node.stored[1].bytes = 1_000;
    let quota = json!({"spec": {"hard": {"requests.storage": "150"}}});
    node.driver
        .put(&ObjectKey::new(RESOURCE_QUOTAS, "lab", "q"), quota, &[]);
    node.room = 2;
    assert_eq!(node.purges_after(DAY), ["2", "1"]);
}

#[test]
fn the_files_of_an_ephemeral_volume_are_not_kept() {
    let mut node = Node::keeping(&["shop/data", "shop/build-scratch"]);
    node.stored[1].files.spec.is_ephemeral = true;
    assert_eq!(node.purges_after(Duration::ZERO), ["1"]);
    assert_eq!(node.events, 0);
}

#[test]
fn a_low_disk_costs_the_files_that_a_claim_has_too_before_an_only_copy() {
    let mut node = Node::keeping(&["shop/only", "shop/restored", "shop/moved", "shop/restoring"]);
    node.stored[2].files.volume = "moved".into();
    node.stored[2].files.was_moved = true;
    let request = |id, restores| json!({"id": id, "to": "b", "restores": restores});
    node.put_volume("restored", LAST_MOVE, request("1", true));
    node.put_volume("moved", LAST_MOVE, request("x", false));
    node.put_volume("restoring", MOVE, request("3", true));
    assert!(node.purges_after(DAY).is_empty());
    node.room = 1;
    assert_eq!(node.purges_after(DAY), ["1", "2", "3"]);
}

#[test]
fn work_may_use_the_space_of_redundant_files_but_not_that_of_an_only_copy() {
    let mut node = Node::keeping(&["shop/only", "shop/restored"]);
    let room = |node: &Node, headroom| {
        room_for_work(&node.driver.store.view(), "a", &node.stored, headroom)
    };
    let restore = |id| json!({"id": id, "to": "a", "restores": true});
    assert_eq!(room(&node, 30), Some(30));
    node.put_volume("v", LAST_MOVE, restore("1"));
    assert_eq!([room(&node, 30), room(&node, -200)], [Some(130), Some(0)]);
    node.put_volume("w", MOVE, restore("0"));
    assert_eq!(room(&node, 0), None);
}
