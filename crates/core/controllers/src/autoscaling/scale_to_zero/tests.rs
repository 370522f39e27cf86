use coracle_api::Status;
use serde_json::json;

use super::*;
use crate::Verb;
use crate::testing::Harness;

/// Creates Deployments that scale to zero after a minute, each behind a Service with the same name.
fn harness(names: &[&str]) -> Harness {
    let annotation = r#"metadata.annotations={"coracle.dev/scale-to-zero":"1m"}"#;
    let lines: Vec<_> = names
        .iter()
        .map(|name| format!("deployment/{name} {annotation}\nservice/{name}"))
        .collect();
    let mut h = Harness::new(
        vec![Box::new(ScaleToZeroController::default())],
        &lines.join("\n"),
    );
    h.advance(Duration::from_secs(59));
    h
}

/// Lets the timers expire, and responds to the leader's single query.
fn answer(h: &mut Harness, response: &Response) {
    h.world.now = h.world.now.after(Duration::from_secs(1));
    let [work] = h
        .manager
        .next(&h.world.view(), h.world.now, 64)
        .try_into()
        .unwrap();
    assert_eq!(work.actions[0].verb(), Verb::Get);
    h.manager.on_response(work.id, 0, response);
    h.manager.finished(h.world.now, work.id, vec![Some(Ok(()))]);
    h.advance(Duration::ZERO);
}

fn replicas(h: &Harness) -> String {
    h.show(&DEPLOYMENTS, |one| {
        format!("{}={}", one["metadata"]["name"], one["spec"]["replicas"])
    })
}

#[test]
fn one_answer_stops_all_idle_deployments_and_a_recent_call_delays_the_stop() {
    let mut h = harness(&["a", "b", "c"]);
    answer(
        &mut h,
        &Response::json(
            200,
            json!({"default": {"b": Duration::from_secs(20)}}).to_string(),
        ),
    );
    assert_eq!(replicas(&h), "a=0 b=1 c=0");
    h.advance(Duration::from_secs(39));
    assert_eq!(replicas(&h), "a=0 b=1 c=0");
    h.advance(Duration::from_secs(1));
    assert_eq!(replicas(&h), "a=0 b=0 c=0");
}

#[test]
fn a_missing_answer_keeps_a_deployment_running_for_another_idle_time() {
    let mut h = harness(&["a"]);
    answer(
        &mut h,
        &Status::failure(503, None, "a member did not answer").into(),
    );
    h.advance(Duration::from_secs(59));
    assert_eq!(replicas(&h), "a=1");
    h.advance(Duration::from_secs(1));
    assert_eq!(replicas(&h), "a=0");
}

#[test]
fn a_new_spec_restarts_the_timer_and_a_new_status_does_not() {
    let mut h = harness(&["a", "b"]);
    h.change("deployment/a replicas=2\ndeployment/b status.replicas=1");
    h.advance(Duration::from_secs(2));
    assert_eq!(replicas(&h), "a=2 b=0");
}
