use coracle_api::resources::CONFIG_MAPS;
use coracle_controllers::{Context, Controller, Outcome, Watch};
use coracle_store::{Store, StoreOptions};
use serde_json::json;

use super::*;

/// A controller that patches one ConfigMap for as long as it exists.
#[derive(Debug)]
struct Patcher;

impl Controller for Patcher {
    fn name(&self) -> &'static str {
        "patcher"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::own(CONFIG_MAPS)]
    }

    fn reconcile(&mut self, _: Context<'_>, key: &ObjectKey) -> Outcome {
        vec![Action::Patch {
            key: key.clone(),
            subresource: None,
            patch: Patch::Merge(json!({})),
        }]
        .into()
    }
}

fn leader_of_one_config_map(now: Now) -> (Leader, View) {
    leader_of_config_maps(["settings".to_owned()], now)
}

fn leader_of_config_maps(names: impl IntoIterator<Item = String>, now: Now) -> (Leader, View) {
    let mut store = Store::new(StoreOptions::default());
    let writes = names.into_iter().map(|name| {
        let key = ObjectKey::new(CONFIG_MAPS, "default", &name);
        let body = coracle_api::canonical_json(
            &json!({"metadata": {"name": name, "namespace": "default"}}),
        );
        coracle_store::Write::Put {
            key,
            body: body.into(),
            attributes: coracle_api::Attributes::new(),
        }
    });
    let transaction = coracle_store::Transaction {
        writes: writes.collect(),
        ..Default::default()
    };
    store.apply(
        1,
        &coracle_store::Entry {
            transactions: vec![transaction],
            ..coracle_store::Entry::at(now.wall)
        },
    );
    let view = store.view();
    let options = Arc::new(ServerOptions::default());
    let manager = Manager::new(vec![Box::new(Patcher)]);
    let mut leader = Leader::new(manager, &view, MemberId(1), options, Rng::seeded(1), 0);
    leader.resync(&view, now);
    (leader, view)
}

#[test]
fn a_request_without_a_response_fails_its_key_and_is_retried() {
    let mut now = Now::default();
    let (mut leader, view) = leader_of_one_config_map(now);
    let patches = |requests: Vec<(ActionId, Request)>| {
        let of_patcher = |(id, request): (ActionId, Request)| {
            (request.method == coracle_api::Method::Patch).then_some(id)
        };
        requests
            .into_iter()
            .filter_map(of_patcher)
            .collect::<Vec<ActionId>>()
    };
    let first = patches(leader.run(&view, now));
    assert_eq!(first.len(), 1);
    now = now.after(RESPONSE_TIMEOUT.saturating_sub(Duration::from_secs(1)));
    assert!(patches(leader.run(&view, now)).is_empty());
    let due = leader
        .next_wakeup()
        .expect("the answer is given up some time");
    assert_eq!(due, now.mono + Duration::from_secs(1));
    now = now.after(Duration::from_secs(1));
    assert!(
        patches(leader.run(&view, now)).is_empty(),
        "a key that failed waits"
    );
    now = now.after(Duration::from_millis(5));
    let second = patches(leader.run(&view, now));
    assert_eq!(second.len(), 1);
    // The leader ignores a late answer.
    leader.responded(first[0], &Response::json(200, b"{}".as_slice()), now);
    assert!(patches(leader.run(&view, now)).is_empty());
}

#[test]
fn a_flood_of_normal_events_is_rate_limited_and_other_events_pass() {
    let start = Now::default();
    let (mut leader, _) = leader_of_one_config_map(start);
    let mut written = |event_type, reason: &'static str, now: Now| {
        leader.out.clear();
        for n in 0..NORMAL_EVENTS_MAX + 10 {
            let key = ObjectKey::new(CONFIG_MAPS, "default", &n.to_string());
            leader.record(
                "patcher",
                &EventRecord::new(&key, None, event_type, reason, "text"),
                now,
                now,
            );
        }
        leader.out.len() as u32
    };
    assert_eq!(
        written(EventType::Normal, "Patched", start),
        NORMAL_EVENTS_MAX
    );
    assert_eq!(
        written(EventType::Warning, "Failed", start),
        NORMAL_EVENTS_MAX + 10
    );
    assert_eq!(
        written(
            EventType::Normal,
            "Patched",
            start.after(Duration::from_millis(NORMAL_EVENT_MILLIS * 3))
        ),
        3
    );
}

#[test]
fn inputs_go_before_the_slices_of_a_resync_without_starving_it() {
    let now = Now::default();
    let (mut leader, view) = leader_of_config_maps((0..1000).map(|number| number.to_string()), now);
    let mut resyncs_after = |inputs: usize| {
        for _ in 0..inputs {
            leader.run_after_input(&view, now);
        }
        leader.is_resyncing()
    };
    assert!(resyncs_after(INPUTS_PER_SLICE));
    assert!(!resyncs_after(10 * INPUTS_PER_SLICE));
}
