//! A pod that a backup pauses is not blamed for the time that it loses.

use expect_test::expect;
use serde_json::json;

use super::harness::{Harness, pod, secs};
use crate::Input;
use crate::fake::Script;

fn pause_web(h: &mut Harness, seconds: u64) {
    h.step(Input::Paused("uid-web".into()));
    h.advance(secs(seconds));
    h.step(Input::Resumed("uid-web".into()));
}

#[test]
fn a_paused_pod_is_not_probed() {
    let mut h = Harness::new();
    h.script("img", Script::ready_after(secs(10_000)));
    let mut pod = pod("web");
    pod["spec"]["containers"][0]["livenessProbe"] =
        json!({"tcpSocket": {"port": 80}, "periodSeconds": 10});
    h.apply(pod);
    h.advance(secs(5));
    pause_web(&mut h, 100);
    h.advance(secs(20));
    h.check_timeline(expect![[r#"
        +0s c/0 starts
        +120s c/0 is stopped
        +120s c/0 exits with 0
        +120s c/1 starts
    "#]]);
}

#[test]
fn a_pause_does_not_count_toward_the_grace_period() {
    let mut h = Harness::new();
    let ignores_signals = Script {
        stop_after: None,
        ..Script::runs()
    };
    h.script("img", ignores_signals);
    h.apply(pod("web"));
    h.advance(secs(10));
    h.delete("web", 30);
    h.advance(secs(10));
    pause_web(&mut h, 100);
    h.advance(secs(30));
    h.check_timeline(expect![[r#"
        +0s c/0 starts
        +10s c/0 is stopped
        +140s c/0 is killed
        +140s c/0 exits with 137
    "#]]);
}
