//! Waits until a cluster and a client are quiet. On a timeout, the error names the activity.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_server::fault::Subject;
use coracle_server::fault::injector::{Record, Recorded};
use coracle_store::Change;
use tokio::time::Instant;

use super::compare::{Changes, Comparison};
use super::controller::Link;
use super::fields::describe;

/// The longest polling interval, and the least number of polls in a period. Checking every change
/// would compare many states that are soon replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_MIN: u32 = 10;
/// The timeout is three quiet periods plus this.
pub(super) const QUIET_WAIT: Duration = Duration::from_mins(10);
/// The shortest gap that counts as a pause. Without one, a client is considered to be looping after
/// `REPEATS_MAX` identical requests or `BURST_MAX` requests of any kind.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const REPEATS_MAX: usize = 500;
const BURST_MAX: usize = 20_000;
/// How many objects or fields a failure names.
const NAMES_SHOWN: usize = 5;

/// The reason why no quiet period came. `detail` is empty, or names the last activity.
#[derive(Debug, thiserror::Error)]
pub(super) enum NeverQuiet {
    #[error("the controller never becomes quiet: {cause}{detail}")]
    Looping { cause: RequestLoop, detail: String },
    #[error(
        "the cluster never becomes quiet: it has no pause of {period:?} in {timeout:?}{detail}"
    )]
    TimedOut {
        period: Duration,
        timeout: Duration,
        detail: String,
    },
}

/// The evidence that a client is in a hot loop.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestLoop {
    #[error("it sends `{0}` {REPEATS_MAX} times without a pause")]
    SameRequest(Subject),
    #[error("it sends {BURST_MAX} requests without a pause, such as `{0}`")]
    TooManyRequests(Subject),
}

/// The requests of a client since its last pause.
#[derive(Default)]
struct Burst {
    last: Option<Instant>,
    total: usize,
    counts: BTreeMap<Subject, usize>,
}

impl Burst {
    /// Counts a record. Fails if the client is looping.
    fn add(&mut self, record: &Record) -> Result<(), RequestLoop> {
        let Some(request) = record
            .exchange()
            .filter(|exchange| !exchange.subject.is_event())
        else {
            return Ok(());
        };
        if self.last.is_some_and(|last| record.at - last >= PAUSE_MIN) {
            *self = Self::default();
        }
        self.last = Some(record.at);
        self.total += 1;
        let count = self.counts.entry(request.subject.clone()).or_default();
        *count += 1;
        match (*count, self.total) {
            (REPEATS_MAX.., _) => Err(RequestLoop::SameRequest(request.subject.clone())),
            (_, BURST_MAX..) => Err(RequestLoop::TooManyRequests(request.subject.clone())),
            _ => Ok(()),
        }
    }
}

/// See `TestClient::until_quiet`. The timeout is three periods plus `margin`.
pub(super) async fn wait(
    link: &Link,
    period: Duration,
    margin: Duration,
    comparison: &Comparison,
) -> Result<(), NeverQuiet> {
    let connector = &link.connector;
    let injector = &link.injector;
    let began = Instant::now();
    let timeout = period.saturating_mul(3).saturating_add(margin);
    let interval = POLL_INTERVAL.min(period / POLLS_MIN);
    let mut changes = Changes::after(&connector.view());
    let mut place = injector.end();
    let mut burst = Burst::default();
    let mut active = began;
    let mut latest = Vec::new();
    let mut last_exit = None;
    loop {
        tokio::time::sleep(
            period
                .saturating_sub(active.elapsed())
                .min(interval)
                .max(Duration::from_millis(1)),
        )
        .await;
        let view = connector.view();
        let (records, end) = injector.journal(place);
        place = end;
        let new = changes.next(&view);
        if new
            .iter()
            .any(|change| comparison.is_activity(&view, change))
        {
            active = Instant::now();
            latest = new;
            last_exit = None;
        }
        active = active.max(injector.disturbed().unwrap_or(began));
        for record in &records {
            if let Err(cause) = burst.add(record) {
                let detail = changing(&view, &latest, comparison);
                return Err(NeverQuiet::Looping { cause, detail });
            }
            if let Recorded::Exit(exit) = &record.what {
                last_exit = Some(exit.clone());
            }
        }
        if active.elapsed() >= period {
            return Ok(());
        }
        if began.elapsed() >= timeout {
            let detail = last_exit.map_or_else(
                || changing(&view, &latest, comparison),
                |exit| format!("; last, {exit}"),
            );
            return Err(NeverQuiet::TimedOut {
                period,
                timeout,
                detail,
            });
        }
    }
}

/// Describes the objects and fields affected by the last changes.
fn changing(view: &coracle_store::View, changes: &[Change], comparison: &Comparison) -> String {
    let words = changes
        .iter()
        .filter(|change| comparison.is_activity(view, change))
        .filter_map(|change| {
            Some(match (&change.old, &change.new) {
                (Some(old), Some(new)) => {
                    let fields = comparison.changed_fields(view, old, new);
                    format!(
                        "{} changes in {}",
                        describe(view, new.key()),
                        fields[..fields.len().min(NAMES_SHOWN)].join(", ")
                    )
                }
                (None, new) => format!("{} is created", describe(view, new.as_ref()?.key())),
                (old, None) => format!("{} is deleted", describe(view, old.as_ref()?.key())),
            })
        });
    words
        .collect::<BTreeSet<_>>()
        .iter()
        .take(NAMES_SHOWN)
        .fold(String::new(), |text, words| text + "; " + words)
}
