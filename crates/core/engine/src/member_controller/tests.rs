mod backups;
mod conversion;
mod image_room;
mod images;
mod restores;
mod retention;
mod standby;

use std::collections::BTreeMap;

use coracle_api::annotations::scale_to_zero::ANNOTATION;
use coracle_api::resources::{
    API_SERVICES, CERTIFICATE_SIGNING_REQUESTS, DEPLOYMENTS, NAMESPACES, PERSISTENT_VOLUMES,
    SECRETS,
};
use coracle_api::storage::{DIRECTORY, attribute};
use coracle_api::well_known::API_SERVER_CLIENT_SIGNER;
use coracle_api::{Body, Status, canonical_json};
use coracle_base::Instant;
use coracle_store::{Entry, Store, StoreOptions, Transaction, Write};
use serde_json::{Value, json};

use super::manager::RUNNING_MAX;
use super::signer::{KUBELET_CLIENT, KUBELET_SERVING, check};
use super::*;

/// A manager, its store and its clock.
struct Driver<C: MemberController> {
    manager: MemberManager<C>,
    store: Store,
    now: Now,
    leads: bool,
}

impl<C: MemberController> Driver<C> {
    fn new(controller: C) -> Self {
        let store = Store::new(StoreOptions::default());
        Self {
            manager: MemberManager::new(controller),
            store,
            now: Now::default(),
            leads: true,
        }
    }

    fn put(&mut self, key: &ObjectKey, mut body: Value, attributes: &[(&str, &str)]) {
        body["metadata"]["name"] = key.name.to_string().into();
        if body["metadata"]["uid"].is_null() {
            body["metadata"]["uid"] = "uid".into();
        }
        let attributes = attributes
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()))
            .collect();
        let write = Write::Put {
            key: key.clone(),
            body: canonical_json(&body).into(),
            attributes,
        };
        let transaction = Transaction {
            writes: vec![write],
            ..Transaction::default()
        };
        self.store
            .apply(
                1,
                &Entry {
                    time: self.now.wall,
                    transactions: vec![transaction],
                },
            )
            .remove(0)
            .unwrap();
    }

    fn step(&mut self, input: Input<C::CallResult>) -> Vec<Output<C::Call>> {
        self.manager.step(
            Context {
                view: &self.store.view(),
                now: self.now,
                leads: self.leads,
            },
            input,
        )
    }

    #[track_caller]
    fn call(&mut self, input: Input<C::CallResult>) -> C::Call {
        let Some(Output {
            job: Job::Call(call),
            ..
        }) = self.step(input).pop()
        else {
            panic!("no call")
        };
        call
    }

    /// The body of the request that follows an input.
    #[track_caller]
    fn write(&mut self, input: Input<C::CallResult>) -> Value {
        let Some(Output {
            job: Job::Request(request),
            ..
        }) = self.step(input).pop()
        else {
            panic!("no request")
        };
        let Body::Value(body) = request.body else {
            panic!("no body")
        };
        body
    }

    fn sleep(&mut self) {
        self.now.mono = self.now.mono.max(self.manager.next_wakeup().unwrap());
    }
}

/// Makes one call per reconcile, and requeues as the call's result says.
struct Scripted;

impl MemberController for Scripted {
    const NAME: &'static str = "scripted";
    type Call = ();
    type CallResult = Scripting;

    fn watches() -> Vec<Watch> {
        Vec::new()
    }

    fn reconcile(&mut self, _: Context<'_>, _: &ObjectKey) -> Step<Self> {
        Step::<Self>::call((), |_, _, Scripting(requeue)| Step::end(requeue))
    }
}

struct Scripting(Requeue);

/// Returns the start times, in milliseconds, of all reconciles within ten seconds. Each lasts
/// `takes`, and `requeue` gets the number of earlier ones.
fn starts(
    wanted: impl IntoIterator<Item = usize>,
    takes: Duration,
    requeue: impl Fn(usize) -> Requeue,
) -> Vec<u128> {
    let mut driver = Driver::new(Scripted);
    let mut starts = Vec::new();
    let mut ends = BTreeMap::new();
    let mut wanted = wanted
        .into_iter()
        .map(|number| ObjectKey::new(SECRETS, "default", &number.to_string()));
    while driver.now.mono < Instant::ZERO + Duration::from_secs(10) {
        let wakeup = driver
            .manager
            .next_wakeup()
            .map(|at| at.max(driver.now.mono));
        let input = match (wanted.next(), ends.first_entry(), wakeup) {
            (Some(key), ..) => Input::Wanted(key),
            (_, Some(end), wakeup) if wakeup.is_none_or(|at| (at, usize::MAX) > *end.key()) => {
                let ((at, before), key) = end.remove_entry();
                driver.now.mono = at;
                Input::CallFinished(key, Scripting(requeue(before)))
            }
            (_, _, Some(at)) => {
                driver.now.mono = at;
                Input::Wake
            }
            _ => break,
        };
        for output in driver.step(input) {
            ends.insert((driver.now.mono + takes, starts.len()), output.key);
            starts.push(driver.now.mono.saturating_since(Instant::ZERO).as_millis());
        }
    }
    starts
}

#[test]
fn a_key_enqueued_during_its_reconcile_runs_once_more() {
    assert_eq!(
        starts([1, 1, 1], Duration::from_secs(1), |_| Requeue::OnChange),
        [0, 1000]
    );
}

#[test]
fn failures_wait_longer_each_time_until_a_success() {
    let requeue = |before| match before {
        3 => Requeue::After(Duration::from_secs(1)),
        5 => Requeue::OnChange,
        _ => Requeue::Retry,
    };
    assert_eq!(
        starts([1], Duration::ZERO, requeue),
        [0, 100, 300, 700, 1700, 1800]
    );
}

#[test]
fn a_key_waits_at_the_concurrency_limit() {
    let starts = starts(0..=RUNNING_MAX, Duration::from_secs(1), |_| {
        Requeue::OnChange
    });
    assert_eq!(starts[RUNNING_MAX - 1..], [0, 1000]);
}

#[test]
fn a_paced_key_waits_even_when_it_is_enqueued() {
    let paced = Requeue::Paced {
        rest: Duration::from_secs(1),
        after: Duration::from_secs(5),
    };
    assert_eq!(
        starts([1, 1], Duration::ZERO, |_| paced)[..3],
        [0, 1000, 6000]
    );
}

#[test]
fn the_kubelet_signers_sign_for_nodes_only() {
    let allows = |signer, user: &str, groups: &[&str], hosts: &[&str], usage| {
        let request = Requested {
            user: Some(user.into()),
            groups: groups.iter().map(ToString::to_string).collect(),
            alternative_names: hosts
                .iter()
                .map(|host| (Requested::DNS, host.as_bytes().into()))
                .collect(),
        };
        check(signer, &request, &[usage, "digital signature"]).is_ok()
    };
    let node = "system:node:a";
    let nodes = "system:nodes";
    assert!(allows(KUBELET_CLIENT, node, &[nodes], &[], "client auth"));
    assert!(!allows(
        KUBELET_CLIENT,
        "jane",
        &[nodes],
        &[],
        "client auth"
    ));
    assert!(!allows(
        KUBELET_CLIENT,
        node,
        &[nodes, "system:masters"],
        &[],
        "client auth"
    ));
    assert!(!allows(
        KUBELET_CLIENT,
        node,
        &[nodes],
        &["a"],
        "client auth"
    ));
    assert!(allows(
        KUBELET_SERVING,
        node,
        &[nodes],
        &["a"],
        "server auth"
    ));
    assert!(!allows(KUBELET_SERVING, node, &[nodes], &[], "server auth"));
    assert!(!allows(
        KUBELET_SERVING,
        node,
        &[nodes],
        &["a"],
        "client auth"
    ));
}

#[test]
fn a_member_signs_once_it_leads_and_tries_again_after_a_failure() {
    let mut driver = Driver::new(Signer {
        parse: |_| Ok(Requested::default()),
    });
    let key = ObjectKey::new(CERTIFICATE_SIGNING_REQUESTS, "", "jane");
    let request = json!({"spec": {"usages": ["client auth"]}, "status": {"conditions": [{"type": "Approved"}]}});
    driver.put(
        &key,
        request,
        &[("spec.signerName", API_SERVER_CLIENT_SIGNER)],
    );
    driver.leads = false;
    assert!(driver.step(Input::Wake).is_empty());
    driver.leads = true;
    assert_eq!(driver.call(Input::Wake).usages, ["client auth"]);
    assert!(
        driver
            .step(Input::CallFinished(
                key.clone(),
                Err(DriverError::new("no randomness"))
            ))
            .is_empty()
    );
    driver.sleep();
    driver.call(Input::Wake);
    assert_eq!(
        driver.write(Input::CallFinished(key, Ok("pem".into())))["status"]["certificate"],
        "pem"
    );
}

fn directories(volume: Value) -> (Driver<VolumeDirectories>, ObjectKey) {
    let mut driver = Driver::new(VolumeDirectories {
        node: "a".into(),
        parent: "volumes",
    });
    let key = ObjectKey::new(PERSISTENT_VOLUMES, "", "v");
    driver.put(&key, volume, &[(attribute::NODE, "a")]);
    (driver, key)
}

fn found(key: &ObjectKey, existing: Option<&str>) -> Input<Result<Found, DriverError>> {
    Input::CallFinished(
        key.clone(),
        Ok(Found {
            own: "/data/volumes/v".into(),
            existing: existing.map(Into::into),
        }),
    )
}

#[test]
fn a_volume_gets_its_finalizer_before_its_directory() {
    let (mut driver, _) = directories(json!({}));
    assert_eq!(
        driver.write(Input::Wake),
        json!({"metadata": {"uid": "uid", "finalizers": [DIRECTORY]}})
    );
}

#[test]
fn a_missing_recorded_directory_is_reported_and_not_recreated() {
    let metadata = json!({"finalizers": [DIRECTORY], "annotations": {DIRECTORY: "/old/volumes/v"}});
    let (mut driver, key) = directories(json!({"metadata": metadata}));
    driver.call(Input::Wake);
    let message = "the directory of volume v on node \"a\": it is missing: move it to /data/volumes/v, \
         or restore the claim with `coracle volume restore`; to start empty, delete the claim";
    assert_eq!(
        driver.write(found(&key, None))["status"]["message"],
        message
    );
}

fn releases_own_directory(call: &DirectoryCall) -> bool {
    matches!(call, DirectoryCall::Release { directory, .. } if directory.as_os_str() == "/data/volumes/v")
}

#[test]
fn a_deleted_volume_keeps_its_finalizer_until_its_own_directory_is_gone() {
    let metadata = json!({"finalizers": [DIRECTORY], "annotations": {DIRECTORY: "/etc"}, "deletionTimestamp": "2026-01-01T00:00:00Z"});
    let (mut driver, key) = directories(
        json!({"metadata": metadata, "spec": {"persistentVolumeReclaimPolicy": "Delete"}}),
    );
    assert_eq!(
        driver.call(Input::Wake),
        DirectoryCall::Find {
            tail: "volumes/v".into(),
            recorded: None
        }
    );
    assert!(releases_own_directory(
        &driver.call(found(&key, Some("/data/volumes/v")))
    ));
    assert!(
        driver.write(Input::CallFinished(
            key.clone(),
            Err(DriverError::new("busy"))
        ))["metadata"]
            .is_null()
    );
    driver.step(Input::Responded(key.clone(), Response::text(200, "")));
    driver.sleep();
    driver.call(Input::Wake);
    driver.call(found(&key, Some("/data/volumes/v")));
    assert_eq!(
        driver.write(found(&key, None))["metadata"]["$deleteFromPrimitiveList/finalizers"],
        json!([DIRECTORY])
    );
}

#[test]
fn a_deleted_volume_keeps_its_directory_while_a_pod_uses_it() {
    let (mut driver, key) = directories(json!({}));
    let metadata = json!({"finalizers": [DIRECTORY], "deletionTimestamp": "2026-01-01T00:00:00Z"});
    let volume = json!({"metadata": metadata, "spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    let place = [(attribute::NODE, "a"), (attribute::CLAIM, "shop/data")];
    driver.put(&key, volume, &place);
    let put_pod = |driver: &mut Driver<_>, phase| {
        let pod = ObjectKey::new(coracle_api::resources::PODS, "shop", "web");
        let attributes = [
            (attribute::CLAIMS, "data"),
            ("spec.nodeName", "a"),
            ("status.phase", phase),
        ];
        driver.put(&pod, json!({"metadata": {"uid": "pod"}}), &attributes);
    };
    put_pod(&mut driver, "Running");
    assert!(driver.step(Input::Wake).is_empty());

    put_pod(&mut driver, "Succeeded");
    driver.sleep();
    driver.call(Input::Wake);
    assert!(releases_own_directory(&driver.call(found(&key, None))));
}

#[test]
fn the_removal_of_a_directory_that_is_gone_already_is_made_durable_before_the_finalizer_goes() {
    let metadata = json!({"finalizers": [DIRECTORY], "deletionTimestamp": "2026-01-01T00:00:00Z"});
    let (mut driver, key) = directories(
        json!({"metadata": metadata, "spec": {"persistentVolumeReclaimPolicy": "Delete"}}),
    );
    driver.call(Input::Wake);
    assert!(releases_own_directory(&driver.call(found(&key, None))));
}

#[test]
fn a_start_from_zero_gives_up_after_eight_refusals() {
    let mut driver = Driver::new(ScaleFromZero::default());
    let key = ObjectKey::new(DEPLOYMENTS, "default", "web");
    driver.put(
        &key,
        json!({"metadata": {"annotations": {ANNOTATION: "5s"}}, "spec": {"replicas": 0}}),
        &[],
    );
    let refused = || Input::Responded(key.clone(), Status::failure(403, None, "no").into());
    for _start in 0..2 {
        driver.write(Input::Wanted(key.clone()));
        for _ in 1..8 {
            assert!(driver.step(refused()).is_empty());
            driver.sleep();
            driver.write(Input::Wake);
        }
        assert_eq!(
            driver.call(refused()).event.unwrap().reason,
            "FailedScaleFromZero"
        );
        assert!(driver.step(Input::CallFinished(key.clone(), ())).is_empty());
    }
}

#[test]
fn a_sweep_waits_for_a_read_barrier_and_pauses_after_its_failure() {
    let mut driver = Driver::new(Sweeper(std::sync::Arc::default()));
    let key = ObjectKey::new(API_SERVICES, "", "");
    driver.put(&ObjectKey::new(API_SERVICES, "", "v1.sea"), json!({}), &[]);
    assert!(matches!(driver.call(Input::Wake), SweepCall::Barrier));
    driver.put(&ObjectKey::new(NAMESPACES, "", "shop"), json!({}), &[]);
    assert!(
        driver
            .step(Input::CallFinished(
                key,
                Err(coracle_apiserver::WebhookError::Transport(
                    "no leader".into()
                ))
            ))
            .is_empty()
    );
    assert_eq!(
        driver.manager.next_wakeup(),
        Some(driver.now.mono + Duration::from_secs(1))
    );
}

/// The controller of the member `desk`, in a cluster that has the Node and a pod of this name, and
/// the node's mark.
fn removed_nodes(node: &str) -> (Driver<RemovedNodes>, ObjectKey) {
    let mut driver = Driver::new(RemovedNodes::new(coracle_raft::MemberId(1), "desk".into()));
    driver.put(&ObjectKey::new(NODES, "", node), json!({}), &[]);
    driver.put(
        &ObjectKey::new(coracle_api::resources::PODS, "shop", "db-0"),
        json!({}),
        &[("spec.nodeName", node)],
    );
    let Write::Put { key, .. } = crate::membership::removed_node::mark(node) else {
        panic!("a mark is an object")
    };
    driver.put(&key, json!({}), &[]);
    (driver, key)
}

#[test]
fn a_removed_node_keeps_its_mark_until_no_deletion_is_refused() {
    let (mut driver, mark) = removed_nodes("laptop");
    let answer = |code| Input::Responded(mark.clone(), Response::json(code, "{}"));
    let path = |mut outputs: Vec<Output<Transaction>>| match outputs.pop().map(|output| output.job)
    {
        Some(Job::Request(request)) => request.path,
        other => panic!("no request: {other:?}"),
    };
    assert_eq!(path(driver.step(Input::Wake)), "/api/v1/nodes/laptop");
    assert_eq!(
        path(driver.step(answer(500))),
        "/api/v1/namespaces/shop/pods/db-0",
        "a refusal holds nothing back"
    );
    assert!(driver.step(answer(200)).is_empty());
    driver.sleep();
    assert_eq!(path(driver.step(Input::Wake)), "/api/v1/nodes/laptop");
    assert_eq!(driver.write(answer(200))["gracePeriodSeconds"], 0);
    assert!(
        matches!(&driver.call(answer(404)).writes[..], [Write::Delete { key }] if *key == mark)
    );
}

#[test]
fn a_member_with_the_name_of_a_removed_one_keeps_the_node_and_its_pods() {
    let (mut driver, mark) = removed_nodes("desk");
    assert!(
        matches!(&driver.call(Input::Wake).writes[..], [Write::Delete { key }] if *key == mark)
    );
}
