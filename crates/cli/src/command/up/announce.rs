//! The lines that a running member prints about the others.

use std::time::Duration;

use coracle::{Cluster, cli};
use tokio::time::{Instant, sleep};

use crate::terminal::print_line;

/// How often the connections to the other members are checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long after a change the status is read. It contacts every member, so it is not polled. The
/// second look finds the paths that members have opened to each other meanwhile.
const STATUS_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(30)];

/// Prints a line when a member joins, is lost or returns, and when the leader changes. After that,
/// it prints what `coracle status` says about the next loss. Never returns.
pub(super) async fn members(cluster: &Cluster) {
    let mut known = cli::connected_members(cluster);
    let mut printed = String::new();
    let mut looks: Vec<Instant> = Vec::new();
    loop {
        sleep(INTERVAL).await;
        let before = known.items.clone();
        for line in known.update(cli::connected_members(cluster)) {
            print_line(&line);
        }
        let now = Instant::now();
        let roles = known.items.iter().map(|member| (member.id, member.role));
        if roles.ne(before.iter().map(|member| (member.id, member.role))) {
            looks = STATUS_DELAYS.map(|delay| now + delay).into();
        }
        if looks.iter().all(|look| *look > now) {
            continue;
        }
        looks.retain(|look| *look > now);
        // A worker has no status, because it cannot see the paths between the members.
        if let Ok(status) = cluster.status().await
            && let Some(members) = status.members
            && members.summary != printed
        {
            print_line(&members.summary);
            printed = members.summary;
        }
    }
}
