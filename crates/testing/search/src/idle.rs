//! Detects a controller that does no work in a run without faults. Every run with faults would end
//! in the same state, so a search would pass without having tested anything.

use std::fmt;

use coracle_server::fault::injector::{Exchange, Record, Recorded};

use super::plans::is_bookkeeping;

/// Why a run has not exercised the controller.
#[derive(Debug)]
pub(crate) struct Idle {
    reason: Reason,
    /// The first refused request that may be the cause.
    refusal: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("the controller writes nothing and reads nothing; does it use the given client?")]
    NoRequests,
    #[error("the server refuses every watch of the controller")]
    WatchesRefused,
    #[error("the controller writes nothing in this scenario, not counting Events and Leases")]
    NoWrites,
    #[error("the server refuses every write of the controller")]
    WritesRefused,
    #[error("the server refuses every write that the controller makes in response to the steps")]
    ResponsesRefused,
    #[error("no write of the controller changes an object in this scenario")]
    NoChanges,
}

impl fmt::Display for Idle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.reason)?;
        match &self.refusal {
            Some(refusal) => write!(f, "\nThe first refusal is {refusal}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Idle {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    List,
    Watch,
    Write,
    Other,
}

/// A request of the controller.
#[derive(Debug)]
struct Request {
    step: usize,
    purpose: Purpose,
    has_changed: bool,
    /// The request and the server's error, if it failed.
    refusal: Option<String>,
    /// Whether correct controllers get this error too.
    is_routine: bool,
}

impl Request {
    fn of(step: usize, exchange: &Exchange) -> Self {
        let subject = &exchange.subject;
        let outcome = &exchange.outcome;
        let purpose = match subject.verb {
            "list" => Purpose::List,
            "watch" => Purpose::Watch,
            _ if subject.is_write() && !is_bookkeeping(subject) => Purpose::Write,
            _ => Purpose::Other,
        };
        let error = outcome.code.filter(|code| *code >= 400);
        let may_be_absent = matches!(subject.verb, "get" | "delete");
        Self {
            step,
            purpose,
            has_changed: outcome.has_changed,
            refusal: error.map(|code| format!("`{subject}`: {code} {}", outcome.message)),
            is_routine: error == Some(409) || (error == Some(404) && may_be_absent),
        }
    }

    fn unserved(step: usize, method: &http::Method, path: &str) -> Self {
        // A watch of an unknown resource fails at the list that precedes it.
        let purpose = if *method == http::Method::GET {
            Purpose::List
        } else {
            Purpose::Write
        };
        let refusal = format!(
            "`{method} {path}`: 404, because the server has no such resource; is a CRD missing?"
        );
        Self {
            step,
            purpose,
            has_changed: false,
            refusal: Some(refusal),
            is_routine: false,
        }
    }

    fn is_rejected(&self) -> bool {
        self.refusal.is_some() && !self.is_routine
    }
}

/// Checks that the controller has done some work in a run without faults.
pub(crate) fn check(journal: &[Record]) -> Result<(), Idle> {
    let requests = requests(journal);
    let select = |is_wanted: fn(&Request) -> bool| -> Vec<&Request> {
        requests.iter().filter(|one| is_wanted(one)).collect()
    };
    let all = select(|_| true);
    if all.is_empty() {
        return Err(Idle::new(Reason::NoRequests, &all));
    }
    let watches = select(|one| one.purpose == Purpose::Watch);
    let lists = select(|one| one.purpose == Purpose::List);
    // A controller that sends no watch either polls, or never gets past its first list.
    let inputs = if watches.is_empty() { lists } else { watches };
    if are_all_rejected(&inputs) {
        return Err(Idle::new(Reason::WatchesRefused, &inputs));
    }
    let writes = select(|one| one.purpose == Purpose::Write);
    if writes.is_empty() {
        return Err(Idle::new(Reason::NoWrites, &all));
    }
    if writes.iter().all(|one| one.refusal.is_some()) {
        return Err(Idle::new(Reason::WritesRefused, &writes));
    }
    // A write at startup, such as that of a CRD, must not hide that every reconcile fails.
    let responses = select(|one| one.purpose == Purpose::Write && one.step > 0);
    if are_all_rejected(&responses) {
        return Err(Idle::new(Reason::ResponsesRefused, &responses));
    }
    if !writes.iter().any(|one| one.has_changed) {
        return Err(Idle::new(Reason::NoChanges, &all));
    }
    Ok(())
}

impl Idle {
    /// Takes the refusal from `suspects`.
    fn new(reason: Reason, suspects: &[&Request]) -> Self {
        let rejected = suspects.iter().find(|one| one.is_rejected());
        // A routine error is only a cause if it has stopped a write.
        let failed_write = suspects
            .iter()
            .find(|one| one.purpose == Purpose::Write && one.refusal.is_some());
        let first = rejected.or(failed_write);
        Self {
            reason,
            refusal: first.and_then(|one| one.refusal.clone()),
        }
    }
}

fn are_all_rejected(requests: &[&Request]) -> bool {
    !requests.is_empty() && requests.iter().all(|one| one.is_rejected())
}

fn requests(journal: &[Record]) -> Vec<Request> {
    let mut requests = Vec::new();
    let mut step = 0;
    for record in journal {
        match &record.what {
            Recorded::Step(next) => step = *next,
            Recorded::Exchange(exchange) if !exchange.subject.is_event() => {
                requests.push(Request::of(step, exchange));
            }
            Recorded::Unserved { method, path } => {
                requests.push(Request::unserved(step, method, path));
            }
            _ => {}
        }
    }
    requests
}
