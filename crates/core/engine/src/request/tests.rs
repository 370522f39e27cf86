//! Tests the handler's decisions against a member whose state never changes.

use coracle_api::UserInfo;
use coracle_raft::Membership;
use coracle_store::{Store, StoreOptions, View};
use serde_json::json;

use super::*;
use crate::credentials::{Holder, Keys, Trust};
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

impl KeyHolder for Member {
    type Keys = FirstKeys;

    fn trust(&self) -> Arc<Trust<FirstKeys>> {
        Arc::new(Trust::new(Arc::new(FirstKeys)))
    }

    fn raft_group(&self) -> Membership {
        Membership::default()
    }
}

/// The keys of a cluster that never replaces them.
struct FirstKeys;

impl Keys for FirstKeys {
    type Replacement = u64;
    type Error = &'static str;

    fn generation(&self) -> u64 {
        0
    }

    fn generation_of(replacement: &u64) -> u64 {
        *replacement
    }

    fn admin_token(&self) -> &'static str {
        "token"
    }

    fn ca_hash(&self) -> Option<String> {
        None
    }

    fn replaced_by(&self, _: u64) -> Result<Self, &'static str> {
        Err("these keys are never replaced")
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
    start_for(member, request, Requester::Unconditional)
}

fn start_for(member: &Member, request: Request, requester: Requester) -> (RequestHandler, Step) {
    RequestHandler::start(
        member,
        &Arc::new(ServerOptions::default()),
        &Heartbeats::default(),
        Now::default(),
        request,
        requester,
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

/// Whether the first transaction of a request fails after a revocation.
fn is_guarded(member: &Member, requester: Requester) -> bool {
    let (_, step) = start_for(member, create(), requester);
    let Step::Wait(Wait::Submit { transaction, .. }) = step else {
        panic!("the request submits nothing: {step:?}")
    };
    let guard = member.trust().no_newer_revocation();
    transaction.preconditions.contains(&guard)
}

fn client(holder: Holder) -> Requester {
    Requester::Client(Credential::new(&FirstKeys, holder))
}

#[test]
fn only_the_write_of_a_client_with_a_credential_depends_on_the_revocations() {
    assert!(is_guarded(&CURRENT, client(Holder::ServiceAccount)));
    assert!(!is_guarded(&CURRENT, Requester::Unconditional));
    assert!(!is_guarded(&CURRENT, Requester::Leader { term: 1 }));
}

#[test]
fn only_the_registration_of_a_node_depends_on_the_record_of_its_member() {
    let id = MemberId(2);
    let guard = crate::MemberRecord::unchanged(&CURRENT.view(), id);
    let depends_on_record = |request| {
        let (_, step) = start_for(&CURRENT, request, Requester::NodeOf(id));
        let Step::Wait(Wait::Submit { transaction, .. }) = step else {
            panic!("the request submits nothing: {step:?}")
        };
        transaction.preconditions.contains(&guard)
    };
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
    let register = Request::new(Method::Post, "/api/v1/nodes", UserInfo::admin("admin"));
    assert!(depends_on_record(register.json(node)));
    assert!(!depends_on_record(create()));
}

#[test]
fn a_sole_member_commits_no_write_behind_a_revocation_that_waits_in_its_log() {
    let alone = Member(Readiness::Alone, None);
    assert!(is_guarded(&alone, client(Holder::ServiceAccount)));
}

#[test]
fn a_write_with_a_credential_that_the_member_does_not_accept_is_not_submitted() {
    let stranger = client(Holder::Administrator("unknown".into()));
    let (_, step) = start_for(&CURRENT, create(), stranger);
    assert_eq!(response(step).status, 401);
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

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

#[test]
fn a_member_without_a_majority_submits_nothing_and_serves_only_interactive_reads() {
    let member = Member(Readiness::Current, Some(loss()));
    assert_eq!(response(start(&member, create()).1).status, 503);
    for (agent, accept, code) in [
        ("kubectl/v1.36.0", TABLE, 200),
        ("kubectl/v1.36.0", "application/json", 503),
        ("controller-manager/v1.36.0", TABLE, 503),
    ] {
        let (mut handler, _) = start(
            &member,
            Request {
                user_agent: Some(agent.into()),
                accept: Some(accept.into()),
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
fn an_interactive_client_may_read_stale_state_and_a_controller_may_not() {
    let asked = |method, path: &str, agent: &str| {
        is_interactive_read(&Request {
            user_agent: Some(agent.into()),
            method,
            ..get(path)
        })
    };
    let pods = "/api/v1/namespaces/default/pods";
    let kubectl = |command: &str, path: &str| {
        is_interactive_read(&Request {
            user_agent: Some("kubectl/v1.36.0 (linux/amd64) kubernetes/0000000".into()),
            headers: vec![("kubectl-command".into(), format!("kubectl {command}"))],
            ..get(path)
        })
    };
    assert!(kubectl("describe", pods) && kubectl("get", "/apis/apps/v1"));
    assert!(!kubectl("get", pods) && !kubectl("rollout status", pods) && !kubectl("wait", pods));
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
