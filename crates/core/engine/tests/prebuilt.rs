//! Keeps the prebuilt state equal to the one that a leader creates.
//!
//! To record it again, run `UPDATE_EXPECT=1 cargo test -p coracle-engine --test prebuilt table`.

#![cfg(test)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use coracle_api::{ObjectKey, Revision};
use coracle_apiserver::{Next, RequestMachine, Resume, ServerOptions};
use coracle_base::{Instant, Now, Rng};
use coracle_engine::{
    ActionId, AutopilotOptions, ControlPlane, ControlPlaneOptions, FEATURE_LEVEL, Input, Output,
    PREBUILT_AT, ProposalId, ProposalOutcome, SNAPSHOT_AFTER_BYTES, default_controllers,
    prebuilt_store,
};
use coracle_raft::{Config, MemberId};
use coracle_store::{Store, StoreOptions, Transaction, Write};
use serde_json::json;

/// The seed of the objects' UIDs. It is one that no test is likely to give its cluster.
const SEED: u64 = 0x7072_6562_7569_6c74;
const STEPS_MAX: usize = 10_000;
const NOW: Now = Now {
    mono: Instant::ZERO,
    wall: PREBUILT_AT,
};

/// The only member of a cluster in which no time passes.
struct Member {
    plane: ControlPlane,
    server: Arc<ServerOptions>,
    rng: Rng,
    inputs: VecDeque<Input>,
    requests: BTreeMap<u64, RequestMachine>,
    /// The last transaction that has written each object.
    written: BTreeMap<ObjectKey, Transaction>,
}

impl Member {
    /// Starts a member, and steps it until it has nothing left to do.
    fn at_rest(initial: Option<Store>, server: &Arc<ServerOptions>) -> Self {
        let options = ControlPlaneOptions {
            raft: Config::single(MemberId(1)),
            server: Arc::clone(server),
            store: StoreOptions::default(),
            controllers: default_controllers,
            seed: SEED,
            autopilot: AutopilotOptions::default(),
            snapshot_after: SNAPSHOT_AFTER_BYTES,
            feature_level: FEATURE_LEVEL,
        };
        let mut member = Self {
            plane: ControlPlane::starting_from(initial, NOW, options, None),
            server: Arc::clone(server),
            rng: Rng::seeded(SEED),
            inputs: VecDeque::new(),
            requests: BTreeMap::new(),
            written: BTreeMap::new(),
        };
        for _ in 0..STEPS_MAX {
            let input = member.inputs.pop_front().unwrap_or(Input::Tick);
            for output in member.plane.step(NOW, input) {
                member.execute(output);
            }
            if member.inputs.is_empty() && member.plane.next_wakeup() != Some(NOW.mono) {
                assert!(member.plane.is_leading());
                return member;
            }
        }
        panic!("the leader does not come to rest");
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Persist(id, _) => self.inputs.push_back(Input::Persisted(id)),
            Output::Prepare { id, request, .. } => {
                let server = Arc::clone(&self.server);
                let machine = RequestMachine::new(server, request, self.rng.fork());
                self.requests.insert(id.0, machine);
                self.advance(id.0, Resume::Start);
            }
            Output::Outcome(id, ProposalOutcome::Applied(result)) => {
                self.advance(id.0, Resume::Completed(result));
            }
            _ => {}
        }
    }

    fn advance(&mut self, id: u64, resume: Resume) {
        let machine = self.requests.get_mut(&id).unwrap();
        let input = match machine.advance(self.plane.view(), NOW, resume) {
            Next::Propose(transaction) => {
                let key = transaction.writes[0].key().clone();
                self.written.insert(key, transaction.clone());
                Input::Submit(ProposalId(id), transaction)
            }
            Next::Respond(response) => {
                assert!(response.is_success(), "{response:?}");
                Input::Responded(ActionId(id), response)
            }
            other => panic!("unexpected: {other:?}"),
        };
        self.inputs.push_back(input);
    }
}

fn server(ca: &str, front_proxy_ca: &str) -> Arc<ServerOptions> {
    Arc::new(ServerOptions {
        ca_certificate: ca.into(),
        front_proxy_ca_certificate: front_proxy_ca.into(),
        advertise: String::new(),
        ..ServerOptions::default()
    })
}

fn line(transaction: &Transaction) -> String {
    let [
        Write::Put {
            key,
            body,
            attributes,
        },
    ] = &transaction.writes[..]
    else {
        panic!("the table cannot hold {transaction:?}");
    };
    let cells: [&str; 7] = [
        &key.resource.group,
        &key.resource.resource,
        &key.namespace,
        &key.name,
        &json!(attributes).to_string(),
        &json!(transaction.deferred_ops).to_string(),
        str::from_utf8(body).unwrap(),
    ];
    cells.join("\t") + "\n"
}

#[test]
fn the_table_has_what_a_new_leader_writes() {
    let member = Member::at_rest(None, &server("$CA", "$FRONT_PROXY_CA"));
    let mut keys: Vec<&ObjectKey> = member.written.keys().collect();
    // A namespace must exist before its contents.
    keys.sort_by_key(|key| &key.namespace);
    let table: String = keys.iter().map(|key| line(&member.written[key])).collect();
    expect_test::expect_file!["../src/bootstrap/prebuilt.tsv"].assert_eq(&table);
}

#[test]
fn a_member_with_the_prebuilt_state_has_the_same_objects_without_a_request() {
    let server = server("one\ncertificate+/=\n", "another\n");
    let created = Member::at_rest(None, &server);
    let prebuilt = Member::at_rest(Some(prebuilt_store(&server)), &server);
    assert!(prebuilt.requests.is_empty());
    let [expected, found] = [&created, &prebuilt].map(|member| member.plane.view());
    for key in created.written.keys() {
        let [expected, found] = [expected, found].map(|view| (**view.object(key).unwrap()).clone());
        assert_eq!(found.at(Revision(1)), expected.at(Revision(1)));
    }
    let pool = "service-addresses";
    assert_eq!(found.allocations(pool), expected.allocations(pool));
}
