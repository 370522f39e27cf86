//! The restore of the namespace with the claims, whose client is lost as soon as it has asked.
//!
//! `invariants::restores` checks the outcome, and the claims' journals are checked as always.

use std::time::Duration;

use coracle_api::resources::{KEY_VALUES, PERSISTENT_VOLUME_CLAIMS};
use coracle_api::{Attributes, ObjectKey, canonical_json};
use coracle_engine::recovery::namespace::items::{ClaimItem, Item, objects_of, rows_of};
use coracle_engine::recovery::namespace::record::{Phase, Restore, Subject};
use coracle_engine::recovery::namespace::requests::{ChangeRestore, RestoreAction, RestoreRequest};
use coracle_engine::recovery::namespace::{Contents, Existing, objects};
use coracle_store::{Transaction, Write};
use serde_json::{Value, json};

use super::{ClaimRun, PROGRESS_MAX};
use crate::world::Replacement;
use crate::{Class, MemberId, Propagation, TestCluster};

const NAMESPACE: &str = "default";
const ID: &str = "drill";
/// The phases in which something interrupts the restore. Most of its writes are in one of them.
const INTERRUPTED: [Phase; 8] = [
    Phase::Staging,
    Phase::Holding,
    Phase::Stopping,
    Phase::SavingUndo,
    Phase::Writing,
    Phase::Writing,
    Phase::Writing,
    Phase::Finishing,
];
/// About how many revisions the writes take.
const WRITING_REVISIONS: u64 = 25;

fn phase(c: &TestCluster) -> Option<Phase> {
    Restore::find(c.view(), NAMESPACE).map(|it| it.phase)
}

impl ClaimRun<'_> {
    pub(super) fn restore_the_namespace(&mut self) {
        self.write_data("monday", &["ann", "bob"]);
        let items = self.saved_items();
        self.write_data("tuesday", &["ann", "cat"]);
        self.run.c.delete("configmap/cat", Propagation::Background);
        self.run.c.delete("configmap/bob", Propagation::Background);

        let member = self.any_member();
        let subject = Subject::Namespace {
            existing: Existing::Replace,
            saved_at: "monday".into(),
        };
        self.ask_until(member, &RestoreAction::Begin(subject), |c| {
            phase(c).is_some()
        });
        let count = items.len();
        self.ask_until(member, &RestoreAction::Add(items), |c| {
            let restore = Restore::find(c.view(), NAMESPACE);
            restore.is_some_and(|it| it.items(c.view(), "").count() == count)
        });
        self.ask_until(member, &RestoreAction::Check, |c| {
            phase(c) >= Some(Phase::Uploading)
        });
        self.upload();
        ask(&mut self.run.c, member, RestoreAction::Start);
        self.interrupt(member);
        self.wait_until("the restore ends", |c| {
            if phase(c) == Some(Phase::Uploading) {
                let running = c.running_members()[0];
                ask(c, running, RestoreAction::Start);
            }
            phase(c) == Some(Phase::Ended)
        });
        let restore = Restore::find(self.run.c.view(), NAMESPACE).expect("it has ended");
        self.run.c.count(match restore.failure {
            None => Class::RestoredNamespaces,
            Some(_) => Class::RolledBackRestores,
        });
    }

    /// Sets a ConfigMap and a key of each name.
    fn write_data(&mut self, value: &str, names: &[&str]) {
        let mut writes = Vec::new();
        for name in names {
            let data = json!({"day": value});
            self.run.c.apply(&format!("configmap/{name} data={data}"));
            let row = format!("default/ledger/{name}");
            writes.push(Write::Put {
                key: ObjectKey::new(KEY_VALUES, NAMESPACE, &row),
                body: canonical_json(&json!({"metadata": {"name": row}, "value": value})).into(),
                attributes: Attributes::new(),
            });
        }
        let key = writes[0].key().clone();
        let revision = |c: &TestCluster| c.view().object(&key).map(|row| row.revision());
        let before = revision(&self.run.c);
        let transaction = Transaction {
            preconditions: vec![coracle_store::Precondition::unchanged(
                self.run.c.view(),
                key.clone(),
            )],
            writes,
            ..Transaction::default()
        };
        let member = self.any_member();
        self.wait_until("the keys are written", |c| {
            c.propose_via(member, transaction.clone());
            revision(c) != before
        });
    }

    fn saved_items(&self) -> Vec<Value> {
        let c = &self.run.c;
        let objects = objects_of(c.view(), NAMESPACE).into_iter().enumerate();
        let objects = objects.map(|(part, object)| {
            if object.resource != PERSISTENT_VOLUME_CLAIMS {
                return Item::Object(object);
            }
            let volume = c.volume_of(objects::name(&object.value));
            Item::Claim(ClaimItem {
                volume: volume.expect("it is bound").value(None),
                value: object.value,
                files: Some(Contents::Part(part)),
                bytes: 0,
            })
        });
        let rows = rows_of(c.view(), NAMESPACE).into_iter().map(Item::Rows);
        objects.chain(rows).map(|item| json!(item)).collect()
    }

    fn ask_until(
        &mut self,
        member: MemberId,
        action: &RestoreAction,
        is_done: impl Fn(&TestCluster) -> bool,
    ) {
        self.wait_until("a member takes a request about a restore", |c| {
            is_done(c) || {
                ask(c, member, action.clone());
                false
            }
        });
    }

    fn upload(&mut self) {
        let c = &mut self.run.c;
        let restore = Restore::find(c.view(), NAMESPACE).expect("it has begun");
        assert_eq!(restore.failure, None, "the check has failed");
        for filling in &restore.plan(c.view()).spec.claims {
            let volume = c.volume_of(&filling.claim).expect("it is bound");
            let volume = volume.key().name.to_string();
            let replication = &mut c.world.replication;
            let archive = vec![replication.next_number()];
            replication
                .uploads
                .insert(filling.source.clone(), archive.clone());
            replication.replacements.push(Replacement {
                claim: filling.claim.clone(),
                volume,
                archive,
            });
        }
    }

    /// Cancels the restore, takes its member away for good, or injects the usual faults.
    fn interrupt(&mut self, member: MemberId) {
        let when = Some(self.run.pick(&INTERRUPTED));
        let until = self.run.c.elapsed() + PROGRESS_MAX;
        let c = &mut self.run.c;
        c.run_until_within(PROGRESS_MAX * 2, |c| {
            phase(c) >= when || c.elapsed() >= until
        });
        let last = c.view().revision().0 + self.run.rng.below(WRITING_REVISIONS);
        let until = c.elapsed() + Duration::from_secs(1);
        c.run_until(|c| c.view().revision().0 >= last || phase(c) != when || c.elapsed() >= until);
        let can_go = self.run.c.member_ids().len() > 2;
        match self.run.rng.below(4) {
            0 => {
                let via = self.any_member();
                ask(&mut self.run.c, via, RestoreAction::Cancel);
            }
            1 if can_go => self.run.c.power_off(member),
            2 => self.run.c.pause(member, Duration::from_secs(20)),
            _ => {
                self.run.c.crash(member);
                self.run.c.restart(member);
                self.under_faults();
                self.heal();
            }
        }
    }
}

/// Sends a request as the route does. It does not wait.
fn ask(c: &mut TestCluster, member: MemberId, action: RestoreAction) {
    let change = ChangeRestore {
        namespace: NAMESPACE.into(),
        request: RestoreRequest {
            id: ID.into(),
            action,
        },
        member: c.node_of(member),
        quota: u64::MAX,
    };
    let process = c.world.process(c.world.index_of(member));
    c.world.update(process, change, |_, _| {});
}
