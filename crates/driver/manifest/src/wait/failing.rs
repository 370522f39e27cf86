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

/// Waits briefly until no applied object is failing, and records the cause on each that still is.
pub(super) async fn until_none(
    caller: &Caller,
    items: &mut [Item<'_>],
    limit: Wait<'_>,
    stage: Stage,
) -> Result<(), Interrupted> {
    let deadline = Instant::now() + GRACE.min(limit.left());
    loop {
        let causes = find(caller, items, stage).await;
        let left = deadline.saturating_duration_since(Instant::now());
        let paused = if causes.is_empty() || left.is_zero() {
            None
        } else {
            let pause = caller
                .observer
                .until(LOOK_INTERVAL.min(left), |_| None::<()>);
            pause.await.err()
        };
        if paused == Some(Interrupted::Timeout) {
            continue;
        }
        for (position, cause) in causes {
            items[position].applied.unready = Some(one_line(&cause));
        }
        return paused.map_or(Ok(()), Err);
    }
}

/// Returns the causes of the failing items, by their positions.
async fn find(caller: &Caller, items: &[Item<'_>], stage: Stage) -> BTreeMap<usize, String> {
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
                by_namespace.insert(&key.namespace, caller.verdicts(&key.namespace).await);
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
    causes
}

fn is_judged(key: &ObjectKey, stage: Stage) -> bool {
    // The objects that are about to be pruned may hold a route's path, or be among its backends.
    let is_route = key.resource == SERVICES || key.resource == INGRESSES;
    JUDGED.contains(&key.resource) || (is_route && stage != Stage::BeforePruning)
}
