//! Tests of the handler's decisions, against a member whose state stands still.

use coracle_api::UserInfo;
use coracle_store::{Store, StoreOptions, View};
use serde_json::json;

use super::*;
use crate::{ProposalOutcome, QuorumLoss, Readiness};

const NAMESPACES: &str = "/api/v1/namespaces";

struct Member(Readiness, Option<QuorumLoss>);

const CURRENT: Member = Member(Readiness::Current, None);

impl Published for Member {
    fn readiness(&self) -> Readiness {
        self.0
    }

    fn view(&self) -> View {
        Store::new(StoreOptions::default()).view()
    }

    fn last_view(&self) -> View {
        self.view()
    }

    fn quorum_loss(&self) -> Option<QuorumLoss> {
        self.1.clone()
    }
}

fn loss() -> QuorumLoss {
    QuorumLoss::without(["b".to_owned()])
}

fn get(path: &str) -> Request {
    Request::new(Method::Get, path, UserInfo::admin("admin"))
}

fn create() -> Request {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "a"}});
    Request {
        method: Method::Post,
        ..get(NAMESPACES)
    }
    .json(namespace)
}

fn start(member: &Member, request: Request) -> (RequestHandler, Step) {
    let server = (&Arc::new(ServerOptions::default()), &Heartbeats::default());
    RequestHandler::start(
        member,
        server,
        Now::default(),
        request,
        None,
        Rng::seeded(1),
    )
}

fn response(step: Step) -> Response {
    let Step::Done(answer) = step else {
        panic!("the request goes on: {step:?}")
    };
    answer.into_response()
}

#[test]
fn the_readiness_decides_which_requests_pass_the_read_barrier() {
    let any_version = || get(NAMESPACES).query("resourceVersion", "0");
    let missing = || Request {
        method: Method::Delete,
        ..get("/api/v1/namespaces/missing")
    };
    let waits = |readiness| {
        [
            get("/livez"),
            any_version(),
            get(NAMESPACES),
            create(),
            missing(),
        ]
        .map(|request| {
            matches!(
                start(&Member(readiness, None), request).1,
                Step::Wait(Wait::Read)
            )
        })
    };
    assert_eq!(waits(Readiness::Starting), [false, true, true, true, true]);
    assert_eq!(waits(Readiness::Current), [false, false, true, false, true]);
    assert_eq!(waits(Readiness::Alone), [false; 5]);
}

#[test]
fn a_write_that_no_leader_took_goes_to_five_leaders_at_most() {
    let (mut handler, mut step) = start(&CURRENT, create());
    for tried in 1..=proposal::LEADERS_TRIED_MAX {
        assert!(
            matches!(step, Step::Wait(Wait::Submit { .. })),
            "{tried}: {step:?}"
        );
        step = handler.resume(
            &CURRENT,
            Now::default(),
            Waited::Submitted(Ok(ProposalOutcome::NotLeader)),
        );
        if matches!(step, Step::Wait(Wait::Read)) {
            step = handler.resume(&CURRENT, Now::default(), Waited::Read(Ok(())));
        }
    }
    assert_eq!(response(step).status, 503);
}

#[test]
fn a_write_that_may_take_effect_is_not_offered_a_retry() {
    let interruptions = [
        Interrupted::Stopped,
        Interrupted::TimedOut,
        Interrupted::QuorumLost(loss()),
    ];
    for outcome in interruptions
        .map(Err)
        .into_iter()
        .chain([Ok(ProposalOutcome::Unknown)])
    {
        let step = start(&CURRENT, create()).0.resume(
            &CURRENT,
            Now::default(),
            Waited::Submitted(outcome),
        );
        let status = response(step).failure().expect("the outcome is unknown");
        assert_eq!(status.code, 504);
        assert!(status.details.is_none());
    }
}

#[test]
fn a_member_without_a_majority_submits_nothing_and_shows_its_state_only_to_a_person() {
    let member = Member(Readiness::Current, Some(loss()));
    assert_eq!(response(start(&member, create()).1).status, 503);
    for (agent, code) in [
        ("kubectl/v1.36.0", 200),
        ("controller-manager/v1.36.0", 503),
    ] {
        let (mut handler, _) = start(
            &member,
            Request {
                user_agent: Some(agent.into()),
                ..get(NAMESPACES)
            },
        );
        let step = handler.resume(
            &member,
            Now::default(),
            Waited::Read(Err(Interrupted::QuorumLost(loss()))),
        );
        assert_eq!(response(step).status, code);
    }
}

#[test]
fn a_person_may_look_at_an_old_state_and_a_controller_may_not() {
    let asked = |method, path: &str, agent: &str| {
        is_read_by_person(&Request {
            user_agent: Some(agent.into()),
            method,
            ..get(path)
        })
    };
    let pods = "/api/v1/namespaces/default/pods";
    assert!(asked(
        Method::Get,
        pods,
        "kubectl/v1.36.0 (linux/amd64) kubernetes/0000000"
    ));
    assert!(asked(Method::Get, pods, "coracle/0.1.0"));
    assert!(asked(Method::Get, &format!("{pods}/web/log"), "curl/8"));
    assert!(!asked(Method::Get, pods, "controller-manager/v1.36.0"));
    assert!(!asked(
        Method::Get,
        "/api/v1/namespaces/default/configmaps/log",
        "controller-manager/v1.36.0"
    ));
    assert!(!asked(Method::Post, pods, "kubectl/v1.36.0"));
}
