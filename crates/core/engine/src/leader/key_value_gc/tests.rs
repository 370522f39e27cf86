//! Tests that rows are deleted with their namespace.

use std::sync::Arc;

use coracle_api::{Attributes, ObjectKey, Response, canonical_json};
use coracle_raft::Config;
use coracle_store::StoreOptions;
use serde_json::{Value, json};

use super::*;
use crate::{AutopilotOptions, ControlPlaneOptions, FEATURE_LEVEL, SNAPSHOT_AFTER_BYTES};

fn put(keys: impl IntoIterator<Item = ObjectKey>, metadata: &Value) -> Transaction {
    let writes = keys.into_iter().map(|key| {
        let mut body = json!({"metadata": metadata});
        body["metadata"]["name"] = key.name.to_string().into();
        Write::Put {
            key,
            body: canonical_json(&body).into(),
            attributes: Attributes::new(),
        }
    });
    Transaction {
        writes: writes.collect(),
        ..Transaction::default()
    }
}

/// A single-member control plane with an instant disk.
struct Alone {
    plane: ControlPlane,
    now: Now,
}

impl Alone {
    fn new() -> Self {
        let options = ControlPlaneOptions {
            raft: Config::single(coracle_raft::MemberId(1)),
            server: Arc::default(),
            store: StoreOptions::default(),
            controllers: |_, _| Vec::new(),
            seed: 1,
            autopilot: AutopilotOptions::default(),
            snapshot_after: SNAPSHOT_AFTER_BYTES,
            feature_level: FEATURE_LEVEL,
        };
        let now = Now::default();
        let mut alone = Self {
            plane: ControlPlane::new(now, options, None),
            now,
        };
        while !alone.plane.is_leading() {
            alone.advance();
        }
        alone
    }

    fn submit(&mut self, transaction: Transaction) {
        self.step(Input::Submit(crate::ProposalId(1), transaction));
    }

    /// Advances to the next wake-up, or by a second if there is none.
    fn advance(&mut self) {
        let wait = self
            .plane
            .next_wakeup()
            .map(|next| next.saturating_since(self.now.mono));
        self.now = self.now.after(wait.unwrap_or(Duration::from_secs(1)));
        self.step(Input::Tick);
    }

    fn step(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for output in self.plane.step(self.now, input) {
                match output {
                    Output::Persist(id, _) => inputs.push(Input::Persisted(id)),
                    Output::Prepare { id, .. } => {
                        inputs.push(Input::Responded(id, Response::text(500, "not here")));
                    }
                    _ => {}
                }
            }
        }
    }

    fn rows(&self) -> usize {
        self.plane.view().count(&KEY_VALUES, None)
    }
}

#[test]
fn the_rows_of_a_deleted_namespace_are_removed_once_its_pods_are_gone() {
    let mut alone = Alone::new();
    let shop = ObjectKey::new(NAMESPACES, "", "shop");
    alone.submit(put([shop.clone()], &json!({"uid": "shop"})));
    alone.submit(put(
        [ObjectKey::new(PODS, "shop", "till-0")],
        &json!({"uid": "pod"}),
    ));
    for thousand in 0..3 {
        let rows = (0..1000)
            .map(|key| ObjectKey::new(KEY_VALUES, "shop", &format!("till/stock/{thousand}-{key}")));
        alone.submit(put(rows, &json!({})));
    }
    alone.submit(put(
        [shop],
        &json!({"uid": "shop", "deletionTimestamp": "2026-11-22T10:00:00Z"}),
    ));
    (0..10).for_each(|_| alone.advance());
    assert_eq!(alone.rows(), 3000, "a pod is there that may use them");
    alone.submit(Transaction {
        writes: vec![Write::Delete {
            key: ObjectKey::new(PODS, "shop", "till-0"),
        }],
        ..Transaction::default()
    });
    let before = alone.now.mono;
    while alone.rows() > 0 {
        alone.advance();
    }
    assert!(
        alone.now.mono.saturating_since(before) <= REMOVE_EVERY,
        "one removal follows the other"
    );
    (0..10).for_each(|_| alone.advance());
    assert_eq!(
        alone.plane.removal.next_wakeup(),
        None,
        "there is nothing left to wait for"
    );
}
