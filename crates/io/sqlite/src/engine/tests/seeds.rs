//! Seeded runs of a client's [`Tracker`] against real sessions, while requests, replies, majorities
//! and writers are lost, and SQLite rolls transactions back.
//!
//! Every `INSERT` adds another number. In the end, the table must agree with what the client was
//! told: no number twice, no transaction in part, nothing that failed, and all that succeeded.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_base::Rng;

use super::*;
use crate::tracker::{Control, Step, Tracker};

const SEEDS: u64 = 100;
const TRANSACTIONS: u64 = 30;

/// What a client has learned about a statement or a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Told {
    Succeeded,
    Failed,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    IdleTimeout,
    Failover,
    LostRequest,
    LostReply,
    /// The volume cannot confirm the statement, which becomes durable later.
    LateMajority,
    /// The volume cannot confirm the statement, and the next writer does not have it.
    LostMajority,
    /// The caller drops its future after the request was sent.
    Cancellation,
}

const FAULTS: &[Fault] = &[
    Fault::IdleTimeout,
    Fault::Failover,
    Fault::LostRequest,
    Fault::LostReply,
    Fault::LateMajority,
    Fault::LostMajority,
    Fault::Cancellation,
];

/// SQLite rolls the whole transaction back when one of these fails.
const FATAL_STATEMENTS: &[&str] = &[
    "INSERT OR ROLLBACK INTO t VALUES (NULL)",
    // This exceeds the client's memory.
    "SELECT length(hex(zeroblob(8000000))) FROM t",
];

#[derive(Debug)]
struct Transaction {
    numbers: Vec<u64>,
    told: Told,
}

struct World {
    rng: Rng,
    fault_percent: u64,
    volume: Arc<MemoryVolume>,
    node: Node,
    session: Option<SessionHandle>,
    tracker: Tracker,
    last_number: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::seeded(seed);
        let volume = Arc::new(MemoryVolume::with_capacity(16 * MIB));
        let node = Node::on(volume.clone());
        run(&mut node.open(), "CREATE TABLE t (n NOT NULL)");
        Self {
            fault_percent: 5 + rng.below(40),
            rng,
            volume,
            node,
            session: None,
            tracker: Tracker::default(),
            last_number: 0,
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len() as u64) as usize]
    }

    fn fail_over(&mut self) {
        self.volume = Arc::new(self.volume.fail_over());
        self.node = Node::on(self.volume.clone());
    }

    /// Delivers one request. Returns `None` if the caller stops waiting for the reply.
    fn exchange(&mut self, session: &mut SessionHandle, sql: &str) -> Option<Reply> {
        if self.rng.below(100) >= self.fault_percent {
            return Some(execute(session, sql, &[]));
        }
        let fault = self.pick(FAULTS);
        match fault {
            Fault::IdleTimeout => return Some(Reply::Ended("idle".into())),
            Fault::LostRequest => return Some(Reply::Lost("no reply".into())),
            Fault::Failover => self.fail_over(),
            Fault::LateMajority | Fault::LostMajority => {
                self.volume.set_sync_error(Some(FileError::NoMajority));
            }
            Fault::LostReply | Fault::Cancellation => {}
        }
        let reply = execute(session, sql, &[]);
        self.volume.set_sync_error(None);
        match fault {
            Fault::LostReply => return Some(Reply::Lost("no reply".into())),
            Fault::Cancellation => return None,
            Fault::LostMajority => self.fail_over(),
            _ => {}
        }
        Some(reply)
    }

    /// Drives the tracker through one statement, as a connection does.
    fn call(&mut self, sql: &str) -> Told {
        let mut waited = Duration::ZERO;
        let mut step = self.tracker.begin(Control::of(sql));
        loop {
            let call = match step {
                Step::Send(call) => call,
                Step::Return(Ok(_)) => return Told::Succeeded,
                Step::Return(Err(DatabaseError::OutcomeUnknown(_))) => return Told::Unknown,
                Step::Return(Err(_)) => return Told::Failed,
            };
            let mut session = self.session.take().unwrap_or_else(|| self.node.open());
            self.tracker.sending(call);
            let Some(reply) = self.exchange(&mut session, sql) else {
                return Told::Unknown;
            };
            self.session = reply.continues_session().then_some(session);
            waited += Duration::from_secs(self.rng.below(30));
            step = self.tracker.replied(call, reply, waited);
        }
    }

    fn insert(&mut self) -> Transaction {
        self.last_number += 1;
        let number = self.last_number;
        let comment = self.pick(&["", "", "/* a comment */"]);
        let returning = self.pick(&["", "RETURNING n"]);
        Transaction {
            numbers: vec![number],
            told: self.call(&format!(
                "{comment} INSERT INTO t VALUES ({number}) {returning}"
            )),
        }
    }

    /// Runs a transaction as a careless client, which ignores the errors of its `INSERT`s.
    fn transaction(&mut self) -> Option<Transaction> {
        let [begin, end] = self.pick(&[
            ["BEGIN", "COMMIT"],
            ["begin immediate", "END"],
            ["BEGIN", "ROLLBACK"],
            ["/* a comment */ BEGIN", "/* a comment */ COMMIT"],
            ["SAVEPOINT s", "RELEASE s"],
        ]);
        if self.call(begin) != Told::Succeeded {
            return None;
        }
        let mut numbers = self.insert().numbers;
        if self.rng.below(3) == 0 {
            self.call("SAVEPOINT nested");
            let end = self.pick(&["ROLLBACK TO nested", "RELEASE nested"]);
            self.call(end);
        }
        if self.rng.below(8) == 0 {
            let fatal = self.pick(FATAL_STATEMENTS);
            self.call(fatal);
        }
        numbers.extend(self.insert().numbers);
        let mut told = self.call(end);
        if end == "ROLLBACK" {
            told = Told::Failed;
        }
        Some(Transaction { numbers, told })
    }
}

#[test]
fn the_database_agrees_with_what_its_client_was_told_under_any_faults() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let mut history = Vec::new();
        for _ in 0..TRANSACTIONS {
            history.push(world.insert());
            history.extend(world.transaction());
        }

        // Without faults, a failover between two statements goes unnoticed.
        world.fault_percent = 0;
        world.call("ROLLBACK");
        world.fail_over();
        assert_eq!(world.insert().told, Told::Succeeded, "seed {seed}");

        let table = run(&mut world.node.open(), "SELECT n FROM t");
        let rows: Vec<u64> = table.split(' ').map(|n| n.parse().unwrap()).collect();
        for Transaction { numbers, told } in history {
            let mut found = rows.clone();
            found.retain(|row| numbers.contains(row));
            let agrees = match told {
                Told::Succeeded => found == numbers,
                Told::Failed => found.is_empty(),
                Told::Unknown => found == numbers || found.is_empty(),
            };
            assert!(
                agrees,
                "seed {seed}: {told:?} for {numbers:?}, but found {found:?}"
            );
            outcomes.insert((told, found.is_empty()));
        }
    }
    assert_eq!(outcomes.len(), 4, "some outcome never occurs: {outcomes:?}");
}
