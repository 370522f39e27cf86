//! The last step of a wait. An object can be ready by its status and still not work, as an Ingress
//! that nobody serves or a Deployment whose handlers trap.

use std::collections::BTreeMap;

use coracle_api::resources::{
    DAEMON_SETS, DEPLOYMENTS, INGRESSES, JOBS, PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS,
    REPLICATION_CONTROLLERS, SERVICES, STATEFUL_SETS,
};
use coracle_api::{GroupResource, ObjectKey};
use coracle_why::Verdict;
use tokio::time::Instant;

use super::{GRACE, LOOK_INTERVAL, Stage, Wait};
use crate::caller::{Caller, Interrupted};
use crate::item::{Item, Written};
use crate::report::{FAILURES_MAX, one_line};

/// The resources that are judged, apart from routes. A CronJob is not, because its verdict is that
/// of its last run, which the applied version may just have corrected.
const JUDGED: [GroupResource; 8] = [
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    REPLICA_SETS,
    REPLICATION_CONTROLLERS,
    JOBS,
    PODS,
    PERSISTENT_VOLUME_CLAIMS,
];

/// An item whose verdict the member is too busy to give for now.
struct Unchecked {
    position: usize,
    message: String,
}

/// Waits briefly until no applied object is failing, and records the cause on each that still is.
/// For verdicts that are unavailable, it waits as long as `limit` allows.
pub(super) async fn until_none(
    caller: &Caller,
    items: &mut [Item<'_>],
    limit: Wait<'_>,
    stage: Stage,
) -> Result<(), Interrupted> {
    let deadline = Instant::now() + GRACE.min(limit.left());
    loop {
        let found = find(caller, items, stage).await;
        let (left, mut outcome) = match found {
            Ok(_) => (deadline.saturating_duration_since(Instant::now()), Ok(())),
            Err(_) => (limit.left(), Err(Interrupted::Timeout)),
        };
        let causes = found.unwrap_or_else(|Unchecked { position, message }| {
            let cause = format!("The member cannot check whether it works: {message}");
            BTreeMap::from([(position, cause)])
        });
        if !causes.is_empty() && !left.is_zero() {
            let pause = LOOK_INTERVAL.min(left);
            outcome = caller.observer.until(pause, |_| None::<()>).await;
            if outcome == Err(Interrupted::Timeout) {
                continue;
            }
        }
        for (position, cause) in causes {
            items[position].applied.unready = Some(one_line(&cause));
        }
        return outcome;
    }
}

/// Returns the causes of the failing items, by their positions.
async fn find(
    caller: &Caller,
    items: &[Item<'_>],
    stage: Stage,
) -> Result<BTreeMap<usize, String>, Unchecked> {
    let mut by_namespace = BTreeMap::new();
    let mut causes = BTreeMap::new();
    let mut claims_left = FAILURES_MAX;
    for (position, item) in items.iter().enumerate() {
        let Some(Written { key, uid, .. }) = &item.written else {
            continue;
        };
        if item.action.deletes() || !is_judged(key, stage) {
            continue;
        }
        let found = if key.resource != PERSISTENT_VOLUME_CLAIMS {
            if !by_namespace.contains_key(&key.namespace) {
                let verdicts = match caller.verdicts(&key.namespace).await {
                    Err(status) if matches!(status.code, 429 | 503 | 504) => {
                        let message = status.message;
                        return Err(Unchecked { position, message });
                    }
                    verdicts => verdicts.ok(),
                };
                by_namespace.insert(&key.namespace, verdicts);
            }
            let mut unhealthy = by_namespace[&key.namespace].iter().flat_map(|it| &it.items);
            let found = unhealthy.find(|it| it.uid == *uid);
            found.map(|it| (it.verdict, it.cause.clone()))
        } else if claims_left > 0 {
            // The list has no claims, so each costs a request.
            claims_left -= 1;
            caller.why(key).await
        } else {
            None
        };
        if let Some((Verdict::Failing, cause)) = found {
            causes.insert(position, cause);
        }
    }
    Ok(causes)
}

fn is_judged(key: &ObjectKey, stage: Stage) -> bool {
    // The objects that are about to be pruned may hold a route's path, or be among its backends.
    let is_route = key.resource == SERVICES || key.resource == INGRESSES;
    JUDGED.contains(&key.resource) || (is_route && stage != Stage::BeforePruning)
}
