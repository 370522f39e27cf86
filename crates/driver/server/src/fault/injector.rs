//! Tracks the injected faults that are waiting for a matching request or event, and keeps the
//! journal of a test client. `http/faults.rs` applies the faults.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Revision;
use coracle_store::View;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Effect, Fault, FaultError, Subject};

/// The maximum number of faults per client or server.
const FAULTS_MAX: usize = 256;
/// The maximum number of requests and events in a test client's journal.
const RECORDS_MAX: usize = 100_000;
/// The maximum length of an error message in the journal.
const MESSAGE_BYTES_MAX: usize = 200;
/// The maximum number of older views waiting for a list. Each one keeps replaced objects in memory.
const OLDER_VIEWS_MAX: usize = 16;
/// How long an older view waits for its client's list.
const OLDER_VIEW_WAIT: Duration = Duration::from_mins(1);
/// How long the simulated stale server takes to catch up after the client's list.
const CATCH_UP: Duration = Duration::from_secs(3);

/// The faults for one test client, or for all clients of a process.
#[derive(Debug, Default)]
pub struct Injector {
    has_journal: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    rules: Vec<Rule>,
    holds: Vec<ActiveHold>,
    older: VecDeque<Older>,
    /// For each replica, the token that ends its open watches.
    watches: BTreeMap<Option<usize>, CancellationToken>,
    journal: VecDeque<Record>,
    /// The number of records that have been evicted from the journal.
    dropped: usize,
    /// The delays and restarts in progress.
    waits: Vec<CancellationToken>,
    /// When a fault last began or ended.
    disturbed: Option<Instant>,
}

/// A fault and its counters.
#[derive(Clone, Debug, Serialize)]
pub struct Rule {
    pub fault: Fault,
    /// How many requests or events have matched the fault.
    pub(crate) selected: u64,
    /// How many times the fault has triggered.
    pub happened: u64,
}

/// The injector's handle to a watch fault or an outage in progress.
#[derive(Debug)]
struct ActiveHold {
    ended: CancellationToken,
    effect: Effect,
    replica: Option<usize>,
    steps: Option<u32>,
}

/// A fault that lasts for some time. Dropping it ends the fault, so a client that has disconnected
/// does not block anything.
#[derive(Debug)]
pub(crate) struct Hold {
    ended: CancellationToken,
    until: Instant,
    _guard: DropGuard,
}

impl Hold {
    fn new(duration: Duration) -> Self {
        let ended = CancellationToken::new();
        Self {
            _guard: ended.clone().drop_guard(),
            ended,
            until: Instant::now() + duration,
        }
    }

    /// Waits until the fault's time is up or the injector ends it.
    pub(crate) async fn ended(&self) {
        let _ = tokio::time::timeout_at(self.until, self.ended.cancelled()).await;
    }
}

/// The state of a server that has fallen behind.
#[derive(Debug)]
struct Older {
    user: String,
    resource: String,
    view: View,
    until: Instant,
    is_listed: bool,
}

/// An entry in the journal.
#[derive(Clone, Debug)]
pub struct Record {
    pub at: Instant,
    pub what: Recorded,
}

#[derive(Clone, Debug)]
pub enum Recorded {
    Exchange(Box<Exchange>),
    /// A request got a 404, because the server has no such resource or path.
    Unserved {
        method: http::Method,
        path: String,
    },
    /// A description of something that happened to the client.
    Note(String),
    /// A description of how the controller ended by itself.
    Exit(String),
    /// A line that the controller's process has printed.
    Output(String),
    /// A fault that no request or event has triggered.
    Fault(Box<Fault>),
    /// A step of a scenario begins.
    Step(usize),
}

/// A request with its outcome, or an event.
#[derive(Clone, Debug, Default)]
pub struct Exchange {
    pub subject: Subject,
    /// The number of the controller's replica, if it has several.
    pub replica: Option<usize>,
    pub fault: Option<Fault>,
    pub outcome: Outcome,
    /// The request accepts any `resourceVersion`.
    pub accepts_stale: bool,
    /// The event's object is deleted, or is waiting for its finalizers.
    pub is_terminating: bool,
}

/// The result of a request.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The status code, or `None` while the client has no response.
    pub code: Option<u16>,
    /// The error message, if the request was rejected.
    pub message: String,
    pub has_changed: bool,
    /// The name that the server assigned to a new object.
    pub created: Option<String>,
    /// The authorizer refused the request, as opposed to admission, which also responds with 403.
    pub is_unauthorized: bool,
    pub has_called_webhook: bool,
}

impl Record {
    /// Returns the fault that happened here, if any.
    pub fn fault(&self) -> Option<&Fault> {
        match &self.what {
            Recorded::Exchange(exchange) => exchange.fault.as_ref(),
            Recorded::Fault(fault) => Some(&**fault),
            _ => None,
        }
    }

    pub fn is_fault(&self) -> bool {
        self.fault().is_some()
    }

    pub fn exchange(&self) -> Option<&Exchange> {
        if let Recorded::Exchange(exchange) = &self.what {
            Some(exchange)
        } else {
            None
        }
    }
}

impl Injector {
    /// Creates an injector that also records its client's requests and events.
    pub fn with_journal() -> Self {
        Self {
            has_journal: true,
            ..Self::default()
        }
    }

    /// Adds all of these faults, or none.
    pub fn inject(&self, faults: Vec<Fault>) -> Result<(), FaultError> {
        let mut state = self.state.lock();
        if state.rules.len() + faults.len() > FAULTS_MAX {
            return Err(FaultError::TooMany { limit: FAULTS_MAX });
        }
        state.rules.extend(faults.into_iter().map(|fault| Rule {
            fault,
            selected: 0,
            happened: 0,
        }));
        Ok(())
    }

    pub fn rules(&self) -> Vec<Rule> {
        self.state.lock().rules.clone()
    }

    /// Removes all faults, and ends the watch faults and outages in progress.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.rules.clear();
        state.older.clear();
        state
            .holds
            .drain(..)
            .for_each(|holding| holding.ended.cancel());
    }

    /// Counts and records a request or event. Returns its position in the journal, and the first
    /// fault that triggers.
    pub(crate) fn arrive(&self, mut exchange: Exchange, can_crash: bool) -> (usize, Option<Fault>) {
        let mut state = self.state.lock();
        let applies = |fault: &Fault| {
            fault.selects(&exchange.subject) && (can_crash || !fault.effect.stops_controller())
        };
        let mut due = None;
        // Every matching rule counts the match, even after an earlier rule has triggered.
        for rule in state.rules.iter_mut().filter(|rule| applies(&rule.fault)) {
            rule.selected += 1;
            if due.is_none() && rule.fault.is_due(rule.selected) {
                rule.happened += 1;
                due = Some(rule.fault.clone());
            }
        }
        if let Some(fault) = &due {
            tracing::info!(user = exchange.subject.user, effect = ?fault.effect, "a fault at {}", exchange.subject);
            state.disturbed = Some(Instant::now());
        }
        // `record` takes the same lock.
        drop(state);
        exchange.fault.clone_from(&due);
        (self.record(Recorded::Exchange(Box::new(exchange))), due)
    }

    /// Returns whether a restart is planned after this step of a scenario, and records it if so.
    pub fn restarts_after(&self, step: usize) -> bool {
        let fault = Fault::restart_after(step as u32);
        let mut state = self.state.lock();
        let Some(rule) = state.rules.iter_mut().find(|rule| rule.fault == fault) else {
            return false;
        };
        rule.selected += 1;
        rule.happened += 1;
        state.disturbed = Some(Instant::now());
        // `record` takes the same lock.
        drop(state);
        self.record(Recorded::Fault(Box::new(fault)));
        true
    }

    /// Appends an entry to the journal, and returns its position.
    pub fn record(&self, what: Recorded) -> usize {
        let mut state = self.state.lock();
        let place = state.dropped + state.journal.len();
        if self.has_journal {
            if state.journal.len() == RECORDS_MAX {
                state.journal.pop_front();
                state.dropped += 1;
            }
            state.journal.push_back(Record {
                at: Instant::now(),
                what,
            });
        }
        place
    }

    /// Records the outcome of the request at journal position `place`.
    pub(crate) fn answered(&self, place: usize, mut outcome: Outcome) {
        let mut state = self.state.lock();
        let record = place
            .checked_sub(state.dropped)
            .and_then(|index| state.journal.get_mut(index));
        if let Some(Record {
            what: Recorded::Exchange(exchange),
            ..
        }) = record
        {
            outcome
                .message
                .truncate(outcome.message.floor_char_boundary(MESSAGE_BYTES_MAX));
            exchange.outcome = outcome;
        }
    }

    /// Returns the records starting at position `from`, and the position after them.
    pub fn journal(&self, from: usize) -> (Vec<Record>, usize) {
        let state = self.state.lock();
        let first = from.saturating_sub(state.dropped).min(state.journal.len());
        (
            state.journal.range(first..).cloned().collect(),
            state.dropped + state.journal.len(),
        )
    }

    /// Returns the position of the next record.
    pub fn end(&self) -> usize {
        self.journal(usize::MAX).1
    }

    /// Records the end of a fault, to which the client has yet to react.
    pub fn note(&self, text: String) {
        self.state.lock().disturbed = Some(Instant::now());
        self.record(Recorded::Note(text));
    }

    /// Waits for `duration`, during which the client does not count as quiet.
    pub async fn wait(&self, duration: Duration) {
        let hold = Hold::new(duration);
        {
            let mut state = self.state.lock();
            state.waits.retain(|ended| !ended.is_cancelled());
            state.waits.push(hold.ended.clone());
        }
        hold.ended().await;
    }

    /// Returns when a fault last kept the client from being quiet.
    pub fn disturbed(&self) -> Option<Instant> {
        let state = self.state.lock();
        if state.waits.iter().all(CancellationToken::is_cancelled) {
            state.disturbed
        } else {
            Some(Instant::now())
        }
    }

    /// Starts a watch fault or an outage.
    pub(crate) fn hold(&self, fault: &Fault, replica: Option<usize>) -> Hold {
        let hold = Hold::new(fault.duration());
        let mut state = self.state.lock();
        state.holds.retain(|holding| !holding.ended.is_cancelled());
        state.holds.push(ActiveHold {
            ended: hold.ended.clone(),
            effect: fault.effect,
            replica,
            steps: fault.steps,
        });
        hold
    }

    /// Starts an outage, unless the replica is already in one of this kind.
    pub(crate) fn begin_outage(self: &Arc<Self>, fault: &Fault, replica: Option<usize>) {
        if self.outage(fault.effect, replica).is_some() {
            return;
        }
        let hold = self.hold(fault, replica);
        if fault.effect == Effect::ApiOutage
            && let Some(watches) = self.state.lock().watches.remove(&replica)
        {
            watches.cancel();
        }
        let injector = Arc::clone(self);
        coracle_os::task::spawn(async move {
            hold.ended().await;
            injector.note("the outage ends".into());
            drop(hold);
        });
    }

    /// If a replica is in an outage of this kind, returns a token that is canceled at its end.
    pub fn outage(&self, effect: Effect, replica: Option<usize>) -> Option<CancellationToken> {
        // All replicas depend on the same webhooks.
        let is_shared = effect == Effect::WebhookOutage;
        let state = self.state.lock();
        let found = state.holds.iter().find(|holding| {
            holding.effect == effect
                && (is_shared || holding.replica == replica)
                && !holding.ended.is_cancelled()
        });
        found.map(|holding| holding.ended.clone())
    }

    /// Returns a token that is canceled when the replica next loses the API.
    pub(crate) fn next_api_outage(&self, replica: Option<usize>) -> CancellationToken {
        let mut state = self.state.lock();
        state.watches.entry(replica).or_default().clone()
    }

    /// Returns whether a watch fault or an outage is in progress.
    pub fn is_holding(&self) -> bool {
        self.state
            .lock()
            .holds
            .iter()
            .any(|holding| !holding.ended.is_cancelled())
    }

    /// Finishes a step of a scenario. Of the faults with no steps left, it ends those of watches
    /// and waits out the outages. Returns whether there were any.
    pub async fn end_step(&self) -> bool {
        let due = self.count_step();
        for ended in &due {
            ended.cancelled().await;
        }
        !due.is_empty()
    }

    /// Returns the tokens of the faults that have no steps left.
    fn count_step(&self) -> Vec<CancellationToken> {
        let mut state = self.state.lock();
        state.holds.retain(|holding| !holding.ended.is_cancelled());
        let mut due = Vec::new();
        for holding in &mut state.holds {
            holding.steps = holding.steps.and_then(|steps| steps.checked_sub(1));
            if holding.steps.is_some() {
                continue;
            }
            if !holding.effect.is_outage() {
                holding.ended.cancel();
            }
            due.push(holding.ended.clone());
        }
        due
    }

    /// Like [`Self::end_step`], but for all faults in progress, however many steps they have left.
    pub async fn end_all(&self) -> bool {
        for holding in &mut self.state.lock().holds {
            holding.steps = None;
        }
        self.end_step().await
    }

    /// Saves a view to serve to the watching client on its next list.
    pub(crate) fn fall_behind(&self, watch: &Subject, view: View) {
        let user = watch.user.clone();
        let resource = watch.resource.clone();
        let until = Instant::now() + OLDER_VIEW_WAIT;
        let older = &mut self.state.lock().older;
        older.push_front(Older {
            user,
            resource,
            view,
            until,
            is_listed: false,
        });
        older.truncate(OLDER_VIEWS_MAX);
    }

    fn older<T>(
        &self,
        subject: &Subject,
        inspect: impl FnOnce(&mut Older) -> Option<T>,
    ) -> Option<T> {
        let older = &mut self.state.lock().older;
        older.retain(|older| older.until > Instant::now());
        older
            .iter_mut()
            .find(|older| older.user == subject.user && older.resource == subject.resource)
            .and_then(inspect)
    }

    /// Returns the older view for a list that accepts any `resourceVersion`.
    pub(crate) fn older_view(&self, list: &Subject) -> Option<View> {
        self.older(list, |older| {
            if !std::mem::replace(&mut older.is_listed, true) {
                older.until = Instant::now() + CATCH_UP;
            }
            Some(older.view.clone())
        })
    }

    /// For a watch that follows a list of an older view, returns the stale server's revision and
    /// when that server catches up.
    pub(crate) fn behind(&self, watch: &Subject) -> Option<(Revision, Instant)> {
        self.older(watch, |older| {
            older
                .is_listed
                .then(|| (older.view.revision(), older.until))
        })
    }
}
