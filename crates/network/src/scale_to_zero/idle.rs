//! The leader stops idle Deployments. Each running one has a timer; only its end makes the leader ask the members.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::events::EventType;
use coracle_api::resources::{DEPLOYMENTS, SERVICES};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::Writer;
use super::index::{Scaled, changed};
use crate::traffic::ServiceTraffic;

/// The least time between two questions to the members, however many timers end.
const ASK_REST: Duration = Duration::from_millis(250);
/// How many Deployments one question decides. Their writes go out together, while the answers are fresh.
const BATCH_MAX: usize = 100;

/// Runs the timers whenever this member leads. A new leader starts all of them anew.
pub(super) async fn watch<Gathered>(writer: &Writer, traffic: impl Fn() -> Gathered)
where
    Gathered: Future<Output = Option<Vec<ServiceTraffic>>>,
{
    let mut leads = writer.plane.leads.clone();
    while leads.wait_for(|leads| *leads).await.is_ok() {
        tokio::select! {
            biased;
            _ = leads.wait_for(|leads| !*leads) => {}
            () = lead(writer, &traffic) => return,
        }
    }
}

async fn lead<Gathered>(writer: &Writer, traffic: &impl Fn() -> Gathered)
where
    Gathered: Future<Output = Option<Vec<ServiceTraffic>>>,
{
    let mut views = writer.plane.views.clone();
    let mut timers = BTreeMap::<ObjectKey, (Instant, Scaled)>::new();
    let (mut seen, mut rested) = (None, Instant::now());
    loop {
        let view = writer.plane.view();
        for key in changed(&view, &mut seen, timers.keys()) {
            let old = timers.remove(&key);
            if let Some(new) = Scaled::of(&view, &key).filter(|scaled| scaled.replicas > 0) {
                let same = old.filter(|(_, old)| (&old.uid, old.generation) == (&new.uid, new.generation));
                timers.insert(key, same.unwrap_or_else(|| (Instant::now() + new.idle_time, new)));
            }
        }
        drop(view);
        let next = timers.values().map(|(end, _)| rested.max(*end)).min();
        tokio::select! {
            biased;
            () = sleep_until(next.unwrap_or(rested)), if next.is_some() => {}
            changed = views.wait_for(|view| Some(view.last_change(&DEPLOYMENTS)) != seen) => match changed {
                Ok(_) => continue,
                Err(_) => return,
            },
        }
        let now = Instant::now();
        let idle = traffic().await.map(least_idle);
        let mut due: Vec<_> = timers.values_mut().filter(|(end, _)| *end <= now).collect();
        due.sort_by_key(|(end, _)| *end);
        let mut decisions = Vec::new();
        for (end, scaled) in due.into_iter().take(BATCH_MAX) {
            let idle = idle.as_ref();
            decisions.push(async move {
                let rest = decide(writer, scaled, idle).await;
                *end = Instant::now() + rest;
            });
        }
        join_all(decisions).await;
        rested = Instant::now() + ASK_REST;
    }
}

/// For each Service, the time since its last connection on any member.
fn least_idle(reports: Vec<ServiceTraffic>) -> BTreeMap<ObjectKey, Duration> {
    let mut times = BTreeMap::new();
    for ServiceTraffic { namespace, name, idle, .. } in reports {
        let least = times.entry(ObjectKey::new(SERVICES, &namespace, &name)).or_insert(idle);
        *least = idle.min(*least);
    }
    times
}

/// Stops the Deployment if it is idle. Gives the time until the next look.
async fn decide(writer: &Writer, scaled: &Scaled, idle: Option<&BTreeMap<ObjectKey, Duration>>) -> Duration {
    let Some(idle) = idle else { return scaled.idle_time };
    let services = scaled.services(&writer.plane.view());
    let least = services.iter().filter_map(|service| idle.get(service)).min();
    if let Some(idle) = least.filter(|idle| **idle < scaled.idle_time) {
        return scaled.idle_time.saturating_sub(*idle);
    }
    let stopped = if services.is_empty() {
        Err("No Service with a cluster IP selects the pods, so no connection could start them again".to_owned())
    } else {
        writer.scale(scaled, 0).await.map_err(|status| status.message)
    };
    let generation = writer.plane.view().by_uid(&scaled.uid).map(|object| object.metadata().generation);
    match stopped {
        Ok(()) => {
            let time = coracle_base::human_duration(scaled.idle_time);
            let message = format!("Scaled from {} to 0 after {time} without a connection", scaled.replicas);
            writer.report(scaled, EventType::Normal, "ScaledToZero", message).await;
        }
        // A user changed the Deployment meanwhile, which starts its timer anew.
        Err(_) if generation != Some(scaled.generation) => {}
        Err(why) => writer.report(scaled, EventType::Warning, "FailedScaleToZero", why).await,
    }
    scaled.idle_time
}
