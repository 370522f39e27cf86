//! The credentials and Events of image pulls.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_runtime::RuntimeEvent;
use expect_test::expect;
use serde_json::{Value, json};

use super::harness::{Harness, pod, secs};
use crate::Input;
use crate::fake::Script;

/// Returns the type and data of a pull Secret for a registry user.
fn pull_secret(server: &str, user: &str) -> (&'static str, Value) {
    let config = json!({"auths": {server: {"username": user, "password": "secret"}}}).to_string();
    (
        "kubernetes.io/dockerconfigjson",
        json!({".dockerconfigjson": STANDARD.encode(config)}),
    )
}

fn private_pod() -> Value {
    let mut pod = pod("web");
    pod["spec"]["containers"][0]["image"] = json!("r.example.com/team/web:1");
    pod["spec"]["imagePullSecrets"] = json!([{"name": "registry"}]);
    pod
}

#[test]
fn a_private_image_is_pulled_once_its_secret_is_there() {
    let mut h = Harness::new();
    h.script("r.example.com/team/web:1", Script::private("me"));
    h.apply(private_pod());
    h.advance(secs(2));
    let (kind, data) = pull_secret("r.example.com", "me");
    h.secret("registry", kind, data);
    h.advance(secs(2));
    h.check_events(expect![[r#"
        +0s Warning FailedToRetrieveImagePullSecret Unable to retrieve some image pull secrets (registry); attempting to pull the image may not succeed.
        +0s Normal Pulling Pulling image "r.example.com/team/web:1"
        +0s Warning Failed Failed to pull image "r.example.com/team/web:1": pull access denied for r.example.com/team/web:1
        +0s Warning Failed Error: ErrImagePull
        +1s Normal BackOff Back-off pulling image "r.example.com/team/web:1"
        +1s Warning Failed Error: ImagePullBackOff
        +2s Normal Pulling Pulling image "r.example.com/team/web:1"
        +3s Normal Pulled Successfully pulled image "r.example.com/team/web:1" in 1s (1s including waiting). Image size: 0 bytes.
        +3s Normal Created Container created
        +3s Normal Started Container started
    "#]]);
    assert_eq!(h.status("web")["phase"], "Running");
}

#[test]
fn a_shared_pull_shows_its_queue_to_each_pod_and_ends_with_the_last_one() {
    let mut h = Harness::new();
    let script = Script {
        pull_takes: Some(secs(600)),
        ..Script::runs()
    };
    h.script("slow", script);
    let add = |h: &mut Harness, name| {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["image"] = json!("slow");
        h.apply(pod);
        h.advance(secs(1));
    };
    let report = |h: &mut Harness, queue: Option<&str>| {
        let pull = *h.pull_owners.keys().next().unwrap();
        let queue = queue.map(str::to_owned);
        h.step(Input::Runtime(RuntimeEvent::ImageQueued { pull, queue }));
        h.advance(secs(1));
    };
    let message = |h: &Harness, name| {
        h.status(name)["containerStatuses"][0]["state"]["waiting"]["message"].clone()
    };
    add(&mut h, "first");
    report(&mut h, Some("the slots"));
    add(&mut h, "second");
    for name in ["first", "second"] {
        assert_eq!(message(&h, name), "Image \"slow\" is waiting for the slots");
    }
    report(&mut h, None);
    assert_eq!(message(&h, "second"), Value::Null);

    let (_, owner) = h.pull_owners.pop_first().unwrap();
    assert!(h.pull_owners.is_empty());
    for (name, has_ended) in [("first", false), ("second", true)] {
        h.delete(name, 30);
        h.advance(secs(1));
        assert_eq!(owner.has_ended(), has_ended);
    }
}

#[test]
fn a_pod_whose_pull_secrets_have_no_names_runs() {
    let mut h = Harness::new();
    let mut pod = pod("web");
    pod["spec"]["imagePullSecrets"] = json!([{}, {"name": ""}, {"name": null}]);
    h.apply(pod);
    h.advance(secs(2));
    assert_eq!(h.status("web")["phase"], "Running");
}

#[test]
fn a_secret_for_another_registry_or_of_another_type_is_not_used() {
    let mut h = Harness::new();
    h.script("r.example.com/team/web:1", Script::private("me"));
    let (kind, data) = pull_secret("r.example.com/other", "me");
    h.secret("registry", kind, data);
    h.apply(private_pod());
    h.advance(secs(2));
    assert_eq!(h.status("web")["phase"], "Pending");
    let (_, data) = pull_secret("r.example.com", "me");
    h.secret("registry", "Opaque", data);
    h.advance(secs(60));
    assert_eq!(h.status("web")["phase"], "Pending");
    h.check_event("FailedToRetrieveImagePullSecret", expect![""]);
}

#[test]
fn pods_with_different_passwords_do_not_share_a_pull() {
    let mut h = Harness::new();
    h.script("r.example.com/team/web:1", Script::private("me"));
    let (kind, data) = pull_secret("r.example.com", "me");
    h.secret("registry", kind, data);
    let mut other = private_pod();
    other["metadata"]["name"] = json!("other");
    other["metadata"]["uid"] = json!("uid-other");
    other["spec"]["imagePullSecrets"] = json!([]);
    h.apply(other);
    h.apply(private_pod());
    h.advance(secs(2));
    assert_eq!(h.status("web")["phase"], "Running");
    assert_eq!(h.status("other")["phase"], "Pending");
}

/// Changes the image of a pod whose container is not created yet to one that it may not pull.
#[track_caller]
fn check_new_image_is_pulled(mut h: Harness, mut pod: Value) {
    h.script("private", Script::private("jane"));
    h.apply(pod.clone());
    h.run_until_idle();
    pod["metadata"]["generation"] = json!(2);
    pod["spec"]["containers"][0]["image"] = json!("private");
    h.apply(pod);
    h.config_map("settings", json!({}));
    h.advance(secs(15));
    assert_eq!(h.starts(), 0);
    let status = h.status("web").to_string();
    assert!(status.contains("pull access denied"), "{status}");
}

#[test]
fn an_image_that_is_set_while_a_config_map_is_missing_gets_its_own_pull() {
    let mut pod = pod("web");
    pod["spec"]["containers"][0]["envFrom"] = json!([{"configMapRef": {"name": "settings"}}]);
    check_new_image_is_pulled(Harness::new(), pod);
}

#[test]
fn an_image_that_is_set_during_the_pull_that_chooses_the_runtime_gets_its_own_pull() {
    let mut h = Harness::with_containers();
    let slow = Script {
        pull_takes: Some(secs(10)),
        ..Script::default()
    };
    h.script("img", slow);
    check_new_image_is_pulled(h, pod("web"));
}
