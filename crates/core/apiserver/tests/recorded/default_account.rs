//! A pod that reaches a new namespace before its default account.

use std::time::Duration;

use coracle_api::{Method, Request, UserInfo};
use coracle_apiserver::{Next, RequestMachine, Resume};
use serde_json::json;

use crate::harness::{Server, request};

fn pod() -> Request {
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "img"}]}});
    request(Method::Post, "/api/v1/namespaces/new/pods").json(pod)
}

/// A server with the empty namespace `new`, and a machine for the request.
fn prepare(request: Request) -> (Server, RequestMachine) {
    let mut server = Server::new();
    server.ok(
        Method::Post,
        "/api/v1/namespaces",
        json!({"metadata": {"name": "new"}}),
    );
    let machine = RequestMachine::new(server.options.clone(), request, server.rng.fork());
    (server, machine)
}

/// Creates an account, and resumes the machine on the new view.
fn after_account(server: &mut Server, machine: &mut RequestMachine, name: &str) -> Next {
    server.ok(
        Method::Post,
        "/api/v1/namespaces/new/serviceaccounts",
        json!({"metadata": {"name": name}}),
    );
    machine.advance(&server.view(), server.now, Resume::Reached)
}

#[track_caller]
fn assert_refused(next: &Next) {
    let Next::Respond(response) = next else {
        panic!("not an answer: {next:?}")
    };
    assert_eq!(response.status, 403);
    assert!(
        response
            .failure()
            .unwrap()
            .message
            .contains("error looking up service account new/")
    );
}

#[test]
fn a_pod_waits_for_the_default_account() {
    let (mut server, mut machine) = prepare(pod());
    let next = machine.advance(&server.view(), server.now, Resume::Start);
    assert!(
        matches!(next, Next::WaitFor(revision) if revision.0 == server.view().revision().0 + 1)
    );
    assert!(matches!(
        after_account(&mut server, &mut machine, "other"),
        Next::WaitFor(_)
    ));
    assert!(matches!(
        after_account(&mut server, &mut machine, "default"),
        Next::Propose(_)
    ));
}

#[test]
fn the_wait_ends_in_an_idle_cluster() {
    let (server, mut machine) = prepare(pod());
    assert!(matches!(
        machine.advance(&server.view(), server.now, Resume::Start),
        Next::WaitFor(_)
    ));
    assert_refused(&machine.advance(&server.view(), server.now, Resume::NotReached));
}

#[test]
fn the_wait_ends_in_a_busy_cluster() {
    let (mut server, mut machine) = prepare(pod());
    assert!(matches!(
        machine.advance(&server.view(), server.now, Resume::Start),
        Next::WaitFor(_)
    ));
    server.advance(Duration::from_secs(1));
    assert!(matches!(
        after_account(&mut server, &mut machine, "one"),
        Next::WaitFor(_)
    ));
    server.advance(Duration::from_secs(1));
    assert_refused(&after_account(&mut server, &mut machine, "two"));
}

#[test]
fn a_controller_and_a_pod_of_another_account_do_not_wait() {
    let mut by_controller = pod();
    by_controller.user = UserInfo::controller("replicaset-controller");
    let spec =
        json!({"serviceAccountName": "other", "containers": [{"name": "c", "image": "img"}]});
    for request in [
        by_controller,
        pod().json(json!({"metadata": {"name": "p"}, "spec": spec})),
    ] {
        let (server, mut machine) = prepare(request);
        assert_refused(&machine.advance(&server.view(), server.now, Resume::Start));
    }
}
