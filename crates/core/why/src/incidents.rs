//! The crashes, evictions and failovers of the last day, from the Events that record them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::SystemTime;

use coracle_api::events::incident;
use coracle_api::resources::{EVENTS, PODS};
use coracle_api::typed::{AnyObject, Event, Pod, Service};
use coracle_api::{LabelSelector, Object, Uid, storage};
use coracle_base::{Collect as _, OrderBy as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::time::{in_seconds, relative};
use crate::value::{HasMessage, line, name, namespace};
use crate::view::to_json;
use crate::{AuthorizedView, Log, TimelineEntry};

/// The maximum number of incidents in an explanation. It is as many as one workload keeps.
const SHOWN_MAX: usize = 20;
/// The maximum number of pods whose saves an overview reports as cut short.
const SAVES_SHOWN_MAX: usize = 10;

/// A crash, an eviction or a failover of one pod, which may have occurred several times.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Incident {
    /// When the incident last occurred.
    #[serde(with = "crate::time")]
    pub time: SystemTime,
    /// When the incident first occurred. That may be more than a day ago.
    #[serde(with = "crate::time")]
    pub first: SystemTime,
    /// How often the incident has occurred since `first`.
    pub count: u64,
    /// The pod's name. The pod may no longer exist.
    pub pod: String,
    /// The name of the pod's node.
    pub node: String,
    /// `PodCrashed`, `PodEvicted`, `PodFailedOver`, `NodeRestarted` or `SaveCutShort`.
    pub reason: String,
    /// What happened and why, in one sentence.
    pub cause: String,
}

impl Incident {
    #[doc(hidden)]
    pub fn to_entry(&self, now: SystemTime) -> TimelineEntry {
        let repeats = match self.count {
            0 | 1 => String::new(),
            count => format!(" ({count} times, first {})", relative(self.first, now)),
        };
        TimelineEntry {
            time: self.time,
            object: format!("pod/{} on {}", self.pod, self.node),
            text: format!("{}{repeats}", self.cause),
            warning: self.reason != incident::NODE_RESTARTED,
        }
    }
}

/// The Events of some incidents, oldest first.
#[derive(Debug)]
pub(crate) struct Recorded(Vec<Value>);

impl Recorded {
    /// Returns the incidents of an object's pods, including those that it no longer has.
    pub(crate) fn of(view: &AuthorizedView<'_>, object: &Value) -> Self {
        let name = name(object);
        let namespace = namespace(object);
        let uid = AnyObject(object).metadata().uid();
        match AnyObject(object).kind() {
            // Match by name instead of UID, because a StatefulSet gives a pod's replacement the
            // same name.
            "Pod" => Self::select(view, namespace, |event| event.related().name() == name),
            "Node" => Self::select(view, "", |event| annotation(event, incident::NODE) == name),
            "Service" => {
                let selector = LabelSelector::from_map(Service(object).spec().selector().json());
                let workloads = workloads(view, namespace, |pod| {
                    !selector.is_everything() && selector.matches(&pod.metadata().labels)
                });
                Self::select(view, namespace, |event| is_about(event, &workloads))
            }
            "PersistentVolumeClaim" => {
                let workloads = workloads(view, namespace, |pod| {
                    storage::claims_of(pod).any(|claim| *claim.name == *name)
                });
                Self::select(view, namespace, |event| {
                    event.reason() == incident::FAILED_OVER && is_about(event, &workloads)
                })
            }
            // Matching by name also finds the incidents of a workload that was deleted and created
            // again.
            kind => Self::select(view, namespace, |event| {
                let subject = event.involved_object();
                (subject.kind() == kind && subject.name() == name)
                    || annotation(event, incident::OWNER) == uid
            }),
        }
    }

    fn select(
        view: &AuthorizedView<'_>,
        namespace: &str,
        is_wanted: impl Fn(Event<'_>) -> bool,
    ) -> Self {
        let is_recent = |event: Event<'_>| {
            let time = event.last_timestamp();
            time.is_some_and(|time| view.now < time + incident::LIFETIME)
        };
        let all = view.incidents(namespace).into_iter();
        let mut events: Vec<Value> = all
            .map(|event| to_json(event))
            .filter(|event| is_recent(Event(event)) && is_wanted(Event(event)))
            .collect();
        // If there are too many incidents, drop the restarts of nodes first, as the store does.
        events.order_by_key(|event| {
            let is_routine = Event(event).reason() == incident::NODE_RESTARTED;
            (is_routine, Reverse(Event(event).last_timestamp()))
        });
        events.truncate(SHOWN_MAX);
        events.order_by_key(|event| Event(event).last_timestamp());
        Self(events)
    }

    pub(crate) fn incidents(&self) -> Vec<Incident> {
        let incident = |event: Event<'_>| {
            let time = event.last_timestamp()?;
            Some(Incident {
                time: in_seconds(time),
                first: in_seconds(event.first_timestamp().unwrap_or(time)),
                count: event.count().try_into().unwrap_or(1),
                pod: line(event.related().name()),
                node: line(annotation(event, incident::NODE)),
                reason: line(event.reason()),
                cause: line(&format!("{}.", event.message_or_reason())),
            })
        };
        self.0.iter().map(Event).filter_map(incident).collect()
    }

    /// Returns the log to read for the latest crash in a namespace, if that crash is still its
    /// container's last exit.
    ///
    /// The incident's Event cannot quote the log itself, because reading a log needs another
    /// permission than reading Events.
    pub(crate) fn log(&self, view: &AuthorizedView<'_>, namespace: &str) -> Option<Log> {
        let mut events = self.0.iter().map(Event);
        let crash = events.rfind(|event| event.reason() == incident::CRASHED)?;
        let related = crash.related();
        if related.namespace() != namespace {
            return None;
        }
        let pod = view.object(PODS, namespace, related.name()).ok()??;
        let mut statuses = Pod(&pod).status().init_and_main_statuses();
        let status = statuses.find(|status| {
            related
                .field_path()
                .ends_with(&format!("{{{}}}", status.name()))
                && status.state().running().exists()
                && status.last_state().terminated().finished_at() == crash.last_timestamp()
        })?;
        Some(Log {
            pod: related.name().into(),
            container: status.name().into(),
            instance: "before its last crash".into(),
            parameter: "1".into(),
            lines: Vec::new(),
        })
    }
}

/// Returns a sentence for each pod that was lately killed while it saved, the latest first.
pub(crate) fn saves_cut_short(view: &AuthorizedView<'_>, namespace: &str) -> Vec<String> {
    let all = view.list(EVENTS, namespace).unwrap_or_default().into_iter();
    let mut events: Vec<Value> = all
        .filter(|event| event.attribute("reason") == incident::SAVE_CUT_SHORT)
        .map(|event| to_json(event))
        .collect();
    events.order_by_key(|event| Reverse(Event(event).last_timestamp()));
    let mut seen = BTreeSet::new();
    let sentences = events.iter().map(Event).filter_map(|event| {
        let time = event.last_timestamp()?;
        // An incident is about the pod's workload, and the node's own Event about the pod.
        let pod = event.related().present().unwrap_or(event.involved_object());
        let pod = format!("{}/{}", pod.namespace(), pod.name());
        let is_news = view.now < time + incident::LIFETIME && seen.insert(pod.clone());
        is_news.then(|| {
            line(&format!(
                "Pod {pod} was killed while its node stopped, and may not have saved its data. \
                 Check that it exits on SIGTERM within its terminationGracePeriodSeconds."
            ))
        })
    });
    sentences.take(SAVES_SHOWN_MAX).collect()
}

fn annotation<'a>(event: Event<'a>, key: &str) -> &'a str {
    event.metadata().annotations().get(key).unwrap_or_default()
}

fn workloads(
    view: &AuthorizedView<'_>,
    namespace: &str,
    is_wanted: impl Fn(&Object) -> bool,
) -> BTreeSet<Uid> {
    let pods = view.list(PODS, namespace).unwrap_or_default().into_iter();
    pods.filter(|pod| is_wanted(pod))
        .filter_map(|pod| view.workload_of(pod))
        .collect_set()
}

fn is_about(event: Event<'_>, workloads: &BTreeSet<Uid>) -> bool {
    workloads.contains(&Uid::from(event.involved_object().uid()))
}
