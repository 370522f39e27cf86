//! Records a test's requests and their responses. Every claim about acknowledged writes is based on
//! this history.

use std::collections::BTreeMap;

use coracle_api::{Method, Response, Status};
use coracle_base::Instant;
use serde_json::Value;

use crate::linearizability::{Action, Operation, is_linearizable};

/// Identifies a request in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub(crate) u64);

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The request is in flight.
    Pending,
    /// The request succeeded, so its write must never be lost.
    Acknowledged(Response),
    /// The request failed and wrote nothing.
    Refused(Status),
    /// No response arrived, so the write may or may not have happened.
    Unknown,
}

/// One request of the test.
#[derive(Clone, Debug)]
pub struct Record {
    pub ticket: Ticket,
    /// When the request was made.
    pub at: Instant,
    pub method: Method,
    pub path: String,
    pub outcome: Outcome,
    /// When the request completed.
    pub ended: Option<Instant>,
    /// The request's access to a register, if any.
    pub(crate) register: Option<(String, Access)>,
}

/// A request's access to a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Put(u64),
    Delete,
    Read,
}

impl Record {
    /// Returns the request's register operation, or `None` if it certainly had no effect.
    fn operation(&self) -> Option<Operation> {
        let (_, access) = self.register.as_ref()?;
        let written = match access {
            Access::Put(value) => Some(Some(*value)),
            Access::Delete => Some(None),
            Access::Read => None,
        };
        let (returned, action) = match (&self.outcome, written) {
            (Outcome::Acknowledged(_), Some(value)) => (self.ended, Action::Write(value)),
            // A write without a response may take effect at any later time.
            (Outcome::Pending | Outcome::Unknown, Some(value)) => (None, Action::Write(value)),
            (Outcome::Acknowledged(response), None) => {
                (self.ended, Action::Read(value_of(response)))
            }
            // A deletion that gets 404 has read an absent register.
            (Outcome::Refused(status), _) if status.code == 404 => (self.ended, Action::Read(None)),
            _ => return None,
        };
        Some(Operation {
            called: self.at,
            returned,
            action,
        })
    }

    /// Whether this is a write that succeeded.
    pub fn is_acknowledged_write(&self) -> bool {
        let writes = matches!(
            self.method,
            Method::Post | Method::Put | Method::Patch | Method::Delete
        );
        writes && matches!(self.outcome, Outcome::Acknowledged(_))
    }
}

/// Every request of the test, in order.
#[derive(Debug, Default)]
pub struct History {
    records: Vec<Record>,
}

impl History {
    pub fn records(&self) -> &[Record] {
        &self.records
    }

    /// The writes that were acknowledged.
    pub fn acknowledged(&self) -> impl Iterator<Item = &Record> {
        self.records
            .iter()
            .filter(|record| record.is_acknowledged_write())
    }

    /// The outcome of one request.
    pub fn outcome(&self, ticket: Ticket) -> &Outcome {
        &self.records[ticket.0 as usize].outcome
    }

    /// Checks that every register is linearizable: each operation took effect at some moment
    /// between its call and its response.
    ///
    /// # Panics
    ///
    /// When there is a register whose history has no such order.
    #[track_caller]
    pub fn check_linearizable(&self) {
        let mut registers: BTreeMap<&str, Vec<Operation>> = BTreeMap::new();
        for record in &self.records {
            if let (Some((name, _)), Some(operation)) = (&record.register, record.operation()) {
                registers.entry(name).or_default().push(operation);
            }
        }
        for (name, operations) in registers {
            assert!(
                is_linearizable(&operations),
                "register {name} is not linearizable: {operations:#?}"
            );
        }
    }

    pub(crate) fn begin(
        &mut self,
        at: Instant,
        method: Method,
        path: &str,
        register: Option<(String, Access)>,
    ) -> Ticket {
        let ticket = Ticket(self.records.len() as u64);
        let path = path.to_owned();
        self.records.push(Record {
            ticket,
            at,
            method,
            path,
            outcome: Outcome::Pending,
            ended: None,
            register,
        });
        ticket
    }

    /// Records a request's outcome. Only the first one counts, because a client that has given up
    /// never sees a later response.
    pub(crate) fn end(&mut self, at: Instant, ticket: Ticket, outcome: Outcome) {
        // Ignore requests from before the history was reset.
        let Some(record) = self.records.get_mut(ticket.0 as usize) else {
            return;
        };
        if record.outcome == Outcome::Pending {
            record.outcome = outcome;
            record.ended = Some(at);
        }
    }
}

/// The value of a register that was read.
pub(crate) fn value_of(response: &Response) -> Option<u64> {
    let bytes = response.body.concat();
    let body: Value = serde_json::from_slice(&bytes).ok()?;
    body["data"]["value"].as_str()?.parse().ok()
}
