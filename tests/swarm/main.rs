//! Scenarios in simulation: the whole cluster under a virtual clock, one seed each.

#![expect(clippy::needless_raw_string_hashes, reason = "expect-test writes them")]

mod address;
mod budgets;
mod conformance;
mod containers;
mod crashes;
mod crds;
mod deletion;
mod determinism;
mod dropouts;
mod handover;
mod jobs;
mod lost_members;
mod machines;
mod member_controllers;
mod members;
mod members_swarm;
mod mutations;
mod nodes;
mod placement;
mod policies;
mod predictions;
mod rollouts;
mod runs;
mod scale;
mod seeds;
mod storage;
mod webhooks;
mod workloads;

use std::time::Duration;

/// The binary's allocator, because a simulation allocates many small strings.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn mins(minutes: u64) -> Duration {
    Duration::from_mins(minutes)
}

fn hours(hours: u64) -> Duration {
    Duration::from_hours(hours)
}

/// The Ready pods.
fn ready_pods(cluster: &coracle_swarm::TestCluster) -> usize {
    let is_ready = |pod: &serde_json::Value| {
        let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        conditions
            .into_iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    };
    cluster
        .list("pods")
        .iter()
        .filter(|pod| is_ready(pod))
        .count()
}
