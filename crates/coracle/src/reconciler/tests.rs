use std::cell::RefCell;

use coracle_api::resources::SECRETS;
use futures_util::stream;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::{Cluster, ClusterClock};

/// The milliseconds at which the reconciles of ten seconds begin. Each takes `takes`, and `requeue` gets the number of those before.
async fn starts(wanted: impl Stream<Item = usize>, takes: Duration, requeue: impl Fn(usize) -> Requeue) -> Vec<u128> {
    let cluster = Cluster::builder().clock(ClusterClock::Virtual).start().await.unwrap();
    let reconciler = Reconciler {
        leads: watch::channel(true).1,
        ..Reconciler::new(&cluster.server().api, &cluster.server().metrics)
    };
    let (began, starts) = (Instant::now(), RefCell::new(Vec::new()));
    let keys = wanted.map(|number| ObjectKey::new(SECRETS, "default", &number.to_string()));
    let running = reconciler.run("test", &[], keys, |_| {
        let requeue = requeue(starts.borrow().len());
        starts.borrow_mut().push(began.elapsed().as_millis());
        sleep(takes).map(|()| requeue)
    });
    timeout(Duration::from_secs(10), running).await.unwrap_err();
    cluster.shutdown().await;
    starts.into_inner()
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_wanted_during_its_reconcile_comes_once_after_it() {
    assert_eq!(starts(stream::iter([1, 1, 1]), Duration::from_secs(1), |_| Requeue::OnChange).await, [0, 1000]);
}

#[tokio::test(start_paused = true)]
async fn failures_wait_longer_each_time_until_a_success() {
    let requeue = |before| match before {
        3 => Requeue::After(Duration::from_secs(1)),
        5 => Requeue::OnChange,
        _ => Requeue::Retry,
    };
    assert_eq!(starts(stream::iter([1]), Duration::ZERO, requeue).await, [0, 100, 300, 700, 1700, 1800]);
}

#[tokio::test(start_paused = true)]
async fn a_further_key_waits_while_the_most_are_running() {
    let starts = starts(stream::iter(0..=RUNNING_MAX), Duration::from_secs(1), |_| Requeue::OnChange).await;
    assert_eq!(starts[RUNNING_MAX - 1..], [0, 1000]);
}
