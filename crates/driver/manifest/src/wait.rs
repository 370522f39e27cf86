//! Waits after a manifest's writes until nothing more will happen: every object is ready, deleted
//! or at rest, or one has failed. Then it waits for the ports of Services and Ingresses, and fails
//! if `coracle why` calls any of the objects failing.
//!
//! The state is read directly, without authorization. The caller has just received each of these
//! objects, so the result reveals little.

mod failing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::ports::PORT_ALREADY_TAKEN;
use coracle_api::resources::{
    DEPLOYMENTS, INGRESSES, JOBS, PERSISTENT_VOLUME_CLAIMS, PODS, SERVICES,
};
use coracle_api::typed::{PersistentVolumeClaim, Pod, StorageClass};
use coracle_api::{ObjectKey, Revision, storage};
use coracle_base::OrderBy as _;
use coracle_store::View;
use coracle_why::{Ports, Verdict, may_have_outdated_pods};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::caller::{Caller, Interrupted, Observer};
use super::item::{Action, Item, Written};
use super::options::ApplyOptions;
use super::report::{FAILURES_MAX, Report, State, Update, one_line};
use crate::condition::{self, Progress};

/// How long a closed port, or any other failure of a ready object, may last before it fails a wait.
/// Members try a port again every two seconds, so this covers one that was freed just before.
const GRACE: Duration = Duration::from_secs(5);
/// How often a wait looks up why objects are not ready, and how many of them each time.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const LOOKS_MAX: usize = 4;
/// The least time before an object's first update, and between two of them.
const UPDATE_INTERVAL: Duration = Duration::from_secs(4);

/// The member that a wait follows, and what is known about its objects beyond their status.
pub trait Examiner: Sync {
    /// Returns a running member, if there is one that may take over the wait.
    fn observer(&self) -> Observer;

    /// Explains an object that is not ready. Without an explanation, its time of failing starts anew.
    fn explain<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Option<(Verdict, String)>>;

    /// May overrule the progress that an object's status shows. It is called for every view.
    fn review(&self, _view: &View, progress: Progress) -> Progress {
        progress
    }
}

impl Examiner for Caller {
    fn observer(&self) -> Observer {
        self.observer.clone()
    }

    fn explain<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Option<(Verdict, String)>> {
        Box::pin(self.why(key))
    }
}

/// An object that is not ready or gone yet.
struct PendingObject {
    /// The object's index among the items.
    position: usize,
    key: ObjectKey,
    /// The UID of a deleted object, or `None` for an applied one.
    deleted: Option<String>,
    /// The store's revision at the write, and later at the most recent check.
    checked_at: Revision,
    /// The progress that the object's status shows, with the object's revision.
    evaluated: Option<(Revision, Progress)>,
    progress: Progress,
    explained_at: Instant,
    /// For how long in total its explanation has called it failing.
    failing: Duration,
    /// The cause in its last update, and the time of that.
    told: String,
    told_at: Instant,
}

/// The part of a call that a wait covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Whole,
    /// The applied objects. A port that an older Service has does not count yet, because that
    /// Service may be about to be pruned.
    BeforePruning,
    /// The pruned objects, and the ports again.
    AfterPruning,
}

/// What all waits of a call share.
#[derive(Clone, Copy)]
pub(super) struct Wait<'a> {
    total: Duration,
    began: Instant,
    fail_after: Option<Duration>,
    progress: Option<&'a (dyn Fn(Update) + Sync)>,
}

impl<'a> Wait<'a> {
    pub(super) fn from_now(
        options: &ApplyOptions,
        progress: Option<&'a (dyn Fn(Update) + Sync)>,
    ) -> Option<Self> {
        Some(Self {
            total: options.wait?,
            began: Instant::now(),
            fail_after: options.fail_after,
            progress,
        })
    }

    fn left(self) -> Duration {
        self.total.saturating_sub(self.began.elapsed())
    }

    /// Waits until nothing more will happen. It looks up explanations only if somebody uses them.
    async fn until_ended(
        self,
        examiner: &dyn Examiner,
        open: &mut Vec<PendingObject>,
    ) -> Result<(), Interrupted> {
        let explains = self.progress.is_some() || self.fail_after.is_some();
        loop {
            let pause = if explains { LOOK_INTERVAL } else { self.total };
            let look = |observer: &Observer, view: &View| {
                open.retain_mut(|awaited| {
                    awaited.evaluate(examiner, observer, view, self);
                    awaited.progress != Progress::Met
                });
                has_ended(view, open).then_some(())
            };
            let current = || examiner.observer();
            match Observer::until_on_any(current, pause.min(self.left()), look).await {
                Err(Interrupted::Timeout) if !self.left().is_zero() => {}
                outcome => return outcome,
            }
            open.order_by_key(|awaited| awaited.explained_at);
            for awaited in open.iter_mut().take(LOOKS_MAX) {
                let found = tokio::time::timeout(self.left(), examiner.explain(&awaited.key)).await;
                awaited.take_explanation(found.ok().flatten(), self);
            }
        }
    }
}

/// Waits for one object that was written at `revision`, and returns its last progress.
pub fn until_ready(
    examiner: &dyn Examiner,
    key: ObjectKey,
    revision: Revision,
    total: Duration,
    fail_after: Duration,
) -> BoxFuture<'_, Result<Progress, Interrupted>> {
    let wait = Wait {
        total,
        began: Instant::now(),
        fail_after: Some(fail_after),
        progress: None,
    };
    Box::pin(async move {
        let mut open = vec![PendingObject::applied(key, revision)];
        wait.until_ended(examiner, &mut open).await?;
        Ok(open.pop().map_or(Progress::Met, |it| it.progress))
    })
}

/// Waits for the written items, and records the reason on each that is not ready. The returned
/// report has no objects.
pub(super) async fn until_settled(
    caller: &Caller,
    items: &mut [Item<'_>],
    limit: Wait<'_>,
    stage: Stage,
) -> Report {
    let mut open: Vec<PendingObject> = items
        .iter()
        .enumerate()
        .filter(|(_, item)| stage != Stage::AfterPruning || item.action.deletes())
        .filter_map(|(at, item)| PendingObject::new(at, item))
        .collect();
    let mut outcome = limit.until_ended(caller, &mut open).await;
    let view = caller.view();
    let mut claims = Claims::default();
    let mut unready = 0;
    let mut goal = "gone";
    for awaited in &open {
        let item = &mut items[awaited.position];
        let failure = match &awaited.progress {
            Progress::Failed(reason) => Some(reason.clone()),
            _ => None,
        };
        if let Some(reason) = awaited.idle_reason(&view, &mut claims) {
            item.warn(&format!("not waited for, because {reason}"));
        } else if failure.is_some() || outcome.is_err() {
            let object = view.object(&awaited.key);
            let explains =
                unready < FAILURES_MAX && object.is_some() && !awaited.is_given_up(limit);
            let reason = if explains {
                caller.why(&awaited.key).await.map(|(_, cause)| cause)
            } else {
                None
            };
            let reason = reason
                .or(failure)
                .unwrap_or_else(|| condition::describe(object.map(|it| it.value(None)).as_ref()));
            item.applied.unready = Some(one_line(&reason));
            unready += 1;
            if awaited.deleted.is_none() {
                goal = "ready";
            }
        }
    }
    if unready == 0 {
        outcome = until_ports_open(caller, items, limit, stage).await;
        unready = count_unready(items);
        goal = "ready";
    }
    let mut keep_failing = open.iter().any(|awaited| awaited.is_given_up(limit));
    if unready == 0 {
        outcome = failing::until_none(caller, items, limit, stage).await;
        unready = count_unready(items);
        keep_failing = true;
    }
    let stay = match stage {
        Stage::BeforePruning => "; the changes stay, and nothing was pruned",
        _ if items.iter().all(|item| item.action == Action::Read) => "",
        _ => "; the changes stay",
    };
    let share = format!("{unready} of {} objects", items.len());
    match outcome {
        _ if unready == 0 => Report::new(200, String::new()),
        Ok(()) if keep_failing => {
            Report::new(Report::FAILED, format!("{share} keep failing{stay}"))
        }
        Ok(()) => Report::new(Report::FAILED, format!("{share} failed for good{stay}")),
        Err(Interrupted::Stopped) => {
            Report::new(503, format!("the member stopped during the wait{stay}"))
        }
        Err(Interrupted::Timeout) => {
            let seconds = limit.total.as_secs_f32();
            Report::new(
                504,
                format!("{share} did not become {goal} within {seconds} s{stay}"),
            )
        }
    }
}

fn count_unready(items: &[Item<'_>]) -> usize {
    let unready = items.iter().filter(|it| it.applied.unready.is_some());
    unready.count()
}

/// Waits for the ports of the applied Services and Ingresses, and records the reason on each whose
/// ports are not open. A port that stays closed ends the wait early, with `Ok`.
async fn until_ports_open(
    caller: &Caller,
    items: &mut [Item<'_>],
    limit: Wait<'_>,
    stage: Stage,
) -> Result<(), Interrupted> {
    let observer = &caller.observer;
    let ports_of = |view: &View, it: &Written| match observer.ports_of(view, &it.key) {
        // An Ingress that nobody serves has no port, and no verdict until the controller sees it.
        Ports::Open if observer.is_unseen_ingress(view, &it.key) => Ports::Untried,
        Ports::Closed { reason, .. }
            if stage == Stage::BeforePruning && reason == PORT_ALREADY_TAKEN =>
        {
            Ports::Open
        }
        ports => ports,
    };
    let published: Vec<&Written> = items.iter().filter_map(published).collect();
    let are_tried = |view: &View| {
        let is_tried =
            |it: &&Written| view.revision() >= it.revision && ports_of(view, it) != Ports::Untried;
        published.iter().all(is_tried).then_some(())
    };
    let are_open = |view: &View| {
        let is_open = |it: &&Written| ports_of(view, it) == Ports::Open;
        published.iter().all(is_open).then_some(())
    };
    let mut outcome = observer.until(limit.left(), are_tried).await;
    if outcome.is_ok() {
        let grace = GRACE.min(limit.left());
        outcome = match observer.until(grace, are_open).await {
            Ok(()) => return Ok(()),
            Err(Interrupted::Timeout) => Ok(()),
            stopped => stopped,
        };
    }
    let view = caller.view();
    for item in items {
        let ports = self::published(item).map(|it| ports_of(&view, it));
        item.applied.unready = match ports {
            Some(Ports::Closed { cause, .. }) => Some(cause),
            Some(Ports::Untried) => Some("The member has not tried to open its ports yet.".into()),
            _ => continue,
        };
    }
    outcome
}

/// Warns of each applied workload whose earlier version may still need what would be pruned.
/// Returns whether there is any.
pub(super) fn warn_of_outdated_pods(caller: &Caller, items: &mut [Item<'_>]) -> bool {
    let view = caller.view();
    let is_outdated = |written: &Written| {
        let workload = view.object(&written.key).map(|object| object.value(None));
        let kind = condition::builtin_kind(&written.key.resource);
        workload.is_some_and(|it| may_have_outdated_pods(&kind, &it))
    };
    let mut has_any = false;
    for item in items {
        if item.written.as_ref().is_some_and(is_outdated) {
            item.warn("nothing was pruned, because it still has pods of an earlier version");
            has_any = true;
        }
    }
    has_any
}

/// Returns an item's object if it is an applied Service or Ingress.
fn published<'a>(item: &'a Item<'_>) -> Option<&'a Written> {
    let written = item.written.as_ref()?;
    let has_ports = written.key.resource == SERVICES || written.key.resource == INGRESSES;
    (has_ports && !item.action.deletes()).then_some(written)
}

/// Returns whether the wait for the objects that are not done is over.
fn has_ended(view: &View, open: &[PendingObject]) -> bool {
    if open
        .iter()
        .any(|awaited| matches!(awaited.progress, Progress::Failed(_)))
    {
        return true;
    }
    // Check claims last, because a pending workload may still create their pods, and checking a
    // claim reads all pods.
    if open
        .iter()
        .any(|awaited| awaited.progress == Progress::Pending && !awaited.is_applied_claim())
    {
        return false;
    }
    let mut claims = Claims::default();
    open.iter()
        .all(|awaited| awaited.idle_reason(view, &mut claims).is_some())
}

impl PendingObject {
    fn new(position: usize, item: &Item<'_>) -> Option<Self> {
        let written = item.written.as_ref()?;
        Some(Self {
            position,
            deleted: item.action.deletes().then(|| written.uid.clone()),
            ..Self::applied(written.key.clone(), written.revision)
        })
    }

    fn applied(key: ObjectKey, revision: Revision) -> Self {
        Self {
            position: 0,
            key,
            deleted: None,
            checked_at: revision,
            evaluated: None,
            progress: Progress::Pending,
            explained_at: Instant::now(),
            failing: Duration::ZERO,
            told: String::new(),
            told_at: Instant::now(),
        }
    }

    fn is_given_up(&self, wait: Wait<'_>) -> bool {
        wait.fail_after.is_some_and(|most| self.failing > most)
    }

    fn tell(&self, wait: Wait<'_>, update: fn(State) -> Update, text: String) {
        if let Some(progress) = wait.progress {
            let kind = condition::builtin_kind(&self.key.resource).to_lowercase();
            let subject = format!("{kind}/{}", self.key.name);
            progress(update(State { subject, text }));
        }
    }

    fn take_explanation(&mut self, found: Option<(Verdict, String)>, wait: Wait<'_>) {
        let since = std::mem::replace(&mut self.explained_at, Instant::now());
        let Some((verdict, cause)) = found else {
            self.failing = Duration::ZERO;
            return;
        };
        if verdict == Verdict::Healthy {
            return;
        }
        if verdict != Verdict::Waiting && self.progress == Progress::Pending {
            self.failing += since.elapsed();
        }
        if self.is_given_up(wait) {
            self.progress = Progress::Failed(cause);
        } else if cause != self.told && self.told_at.elapsed() >= UPDATE_INTERVAL {
            self.tell(wait, Update::Waiting, cause.clone());
            self.told = cause;
            self.told_at = self.explained_at;
        }
    }

    fn evaluate(
        &mut self,
        examiner: &dyn Examiner,
        observer: &Observer,
        view: &View,
        wait: Wait<'_>,
    ) {
        if self.is_given_up(wait) {
            return;
        }
        let object = view.object(&self.key);
        if let Some(deleted) = &self.deleted {
            let uid = object.and_then(|object| object.metadata().uid.as_ref());
            self.progress = uid
                .is_none_or(|uid| uid.as_str() != deleted.as_str())
                .into();
            return;
        }
        // A view from before the write would show the old object.
        if view.revision() < self.checked_at {
            return;
        }
        let since = std::mem::replace(&mut self.checked_at, view.revision());
        let Some(object) = object else {
            let deleted = || Progress::Failed("The object was deleted during the wait.".into());
            self.progress = self
                .end_before_deletion(view, since)
                .unwrap_or_else(deleted);
            return;
        };
        let resource = &self.key.resource;
        self.evaluated.take_if(|(at, _)| *at != object.revision());
        let (_, shown) = self.evaluated.get_or_insert_with(|| {
            let progress = condition::of_applied(resource, &object.value(None));
            (object.revision(), progress)
        });
        let shown = match shown {
            // The deadline also passes while a large program is compiled.
            Progress::Failed(_) if wait.fail_after.is_some() && *resource == DEPLOYMENTS => {
                Progress::Pending
            }
            shown => shown.clone(),
        };
        self.progress = examiner.review(view, shown);
        if self.progress == Progress::Met {
            let value = object.value(None);
            if observer.lags(view, &self.key, &value) {
                self.progress = Progress::Pending;
            } else if let Some(text) = condition::describe_ready(resource, &value) {
                self.tell(wait, Update::Ready, text);
            }
        }
    }

    /// Returns how a Job or pod finished before it was deleted. With `ttlSecondsAfterFinished: 0`,
    /// both can happen between two checks.
    fn end_before_deletion(&self, view: &View, since: Revision) -> Option<Progress> {
        let resource = &self.key.resource;
        if *resource != JOBS && *resource != PODS {
            return None;
        }
        let changes = view.changes_after(resource, since).ok()?;
        let deletions = changes.into_iter().filter(|change| change.new.is_none());
        let last = deletions
            .filter_map(|change| change.old)
            .find(|object| *object.key() == self.key)?;
        Some(condition::of_deleted(resource, &last.value(None)))
            .filter(|progress| *progress != Progress::Pending)
    }

    fn is_applied_claim(&self) -> bool {
        self.deleted.is_none() && self.key.resource == PERSISTENT_VOLUME_CLAIMS
    }

    /// Returns the reason why the object is at rest, if it is.
    fn idle_reason(&self, view: &View, claims: &mut Claims) -> Option<&'static str> {
        match self.progress {
            Progress::AtRest(reason) => Some(reason),
            Progress::Pending
                if self.is_applied_claim() && claims.waits_for_a_pod(view, &self.key) =>
            {
                Some("the claim is bound when a pod first uses it")
            }
            _ => None,
        }
    }
}

/// The claims that pods use in one view, by namespace. Each namespace is read once.
#[derive(Default)]
struct Claims {
    used: BTreeMap<Arc<str>, BTreeSet<ObjectKey>>,
}

impl Claims {
    /// Returns whether a claim's storage class waits for the first consumer, and no pending pod
    /// uses the claim.
    fn waits_for_a_pod(&mut self, view: &View, key: &ObjectKey) -> bool {
        let Some(claim) = view.object(key).map(|claim| claim.value(None)) else {
            return false;
        };
        let Some(class) = view.object(&storage::class_of(&claim)) else {
            return false;
        };
        let is_assigned = PersistentVolumeClaim(&claim).volume_key().is_some()
            || PersistentVolumeClaim(&claim)
                .metadata()
                .annotations()
                .get(storage::SELECTED_NODE)
                .is_some();
        // A database is bound without a pod.
        let is_database = PersistentVolumeClaim(&claim).is_database();
        if is_assigned || is_database || !StorageClass(&class.value(None)).waits_for_consumer() {
            return false;
        }
        let used = self
            .used
            .entry(Arc::clone(&key.namespace))
            .or_insert_with(|| used_claims(view, &key.namespace));
        !used.contains(key)
    }
}

/// Returns the claims used by pods that are waiting for the scheduler.
fn used_claims(view: &View, namespace: &str) -> BTreeSet<ObjectKey> {
    let mut used = BTreeSet::new();
    for object in view.list(&PODS, Some(namespace)) {
        if object.attribute(storage::attribute::CLAIMS).is_empty()
            || object.attribute("status.phase") != "Pending"
        {
            continue;
        }
        if Pod(&object.value(None))
            .spec()
            .scheduling_gates()
            .is_empty()
        {
            used.extend(storage::claims_of(object));
        }
    }
    used
}
