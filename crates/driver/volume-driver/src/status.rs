//! The live state of the copies, on this node and across the cluster.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api::Object;
use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::attribute;
use coracle_api::typed::PersistentVolume;
use coracle_base::Collect as _;
use coracle_peers::Peers;
use coracle_routes::types::{CopyRecord, CopyState, VolumeList, VolumeRecord};
use coracle_store::View;
use coracle_volume::ReplicatedVolume;
use coracle_volume::copy::Lag;
use coracle_volume::placement::{CopyState as Reported, NodeState, PlacedCopy};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::VolumeHosts;

/// The state of a running copy. Members send it to each other, so a new field needs a default.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyStatus {
    pub(crate) volume: String,
    pub(crate) copy: u64,
    /// The incarnation of the group. Log indexes of different ones cannot be compared.
    pub(crate) incarnation: u64,
    pub(crate) is_leader: bool,
    pub(crate) is_voter: bool,
    /// The index of the last applied entry.
    pub(crate) applied: u64,
    /// The bytes that count toward the claim's size.
    pub(crate) used: u64,
    /// The size of the changes that the copy has accepted as the writer, and not yet committed.
    pub(crate) pending_bytes: u64,
    #[serde(skip)]
    pub(crate) missing_blocks: u64,
    #[serde(skip)]
    pub(crate) repaired_blocks: u64,
    #[serde(skip)]
    pub(crate) log_commits: u64,
    #[serde(skip)]
    pub(crate) peers: Vec<Lag>,
}

/// The running copies of each node that has responded, by the node's name.
type Responses = BTreeMap<String, Vec<CopyStatus>>;

/// Lists the replicated volumes of a view, and asks their nodes about the copies. A node that does
/// not respond within two seconds counts as unreachable.
pub async fn list_volumes(view: View, hosts: &VolumeHosts, peers: &Peers) -> VolumeList {
    let volumes: Vec<_> = view
        .list(&PERSISTENT_VOLUMES, None)
        .filter_map(|object| Some((object.clone(), ReplicatedVolume::stored(object)?)))
        .collect();
    // Do not keep an old revision of the state alive while waiting.
    drop(view);
    let copies = volumes
        .iter()
        .flat_map(|(_, volume)| &volume.placement.copies);
    let nodes: BTreeSet<String> = copies.map(|copy| copy.node.clone()).collect();
    let asking: Vec<_> = nodes.into_iter().map(|it| ask(it, hosts, peers)).collect();
    let responses: Responses = join_all(asking).await.into_iter().flatten().collect_map();
    let volumes = volumes
        .iter()
        .map(|(object, volume)| volume_record(object, volume, &responses))
        .collect();
    VolumeList { volumes }
}

/// Returns whether a node's last report about a copy says that it is shutting down. A node without
/// copies leaves no such record.
pub fn has_reported_shutdown(view: &View, node: &str) -> bool {
    let objects = view.list(&PERSISTENT_VOLUMES, None);
    let mut volumes = objects.filter_map(|object| ReplicatedVolume::stored(object));
    volumes.any(|volume| {
        let copy = volume.placement.copy_on(node);
        copy.and_then(|copy| last_reported(&volume, copy)) == Some(Reported::Stopping)
    })
}

fn last_reported(volume: &ReplicatedVolume, copy: &PlacedCopy) -> Option<Reported> {
    let observed = volume.observe(|_| None);
    observed.report_of(copy).map(|report| report.state)
}

pub(crate) async fn ask(
    node: String,
    hosts: &VolumeHosts,
    peers: &Peers,
) -> Option<(String, Vec<CopyStatus>)> {
    let statuses = if let Some(host) = hosts.of(&node) {
        host.statuses()
    } else if let Some(host) = hosts.virtual_time.of(&node) {
        host.statuses()
    } else {
        peers.volume_copies(&node).await?
    };
    Some((node, statuses))
}

fn volume_record(
    object: &Object,
    volume: &ReplicatedVolume,
    responses: &Responses,
) -> VolumeRecord {
    let placement = &volume.placement;
    let name = object.key().name.to_string();
    let status_of = |copy: &PlacedCopy| {
        let mut statuses = responses.get(&copy.node)?.iter();
        statuses.find(|status| status.volume == name && status.copy == copy.id.0)
    };
    let running = placement.copies.iter().filter_map(status_of);
    let newest = running.max_by_key(|status| (status.incarnation, status.applied));
    let record_of = |copy: &PlacedCopy| {
        let status = status_of(copy);
        let reported = last_reported(volume, copy);
        let state = match status {
            Some(_) if reported == Some(Reported::Lost) => CopyState::Lost,
            Some(_) if reported == Some(Reported::Stalled) => CopyState::Stalled,
            Some(status) if status.is_leader => CopyState::Leader,
            Some(status) if status.is_voter => CopyState::Follower,
            Some(_) if reported == Some(Reported::Current) && !placement.should_vote(copy.id) => {
                CopyState::Standby
            }
            Some(_) => CopyState::Learner,
            None => state_if_not_running(volume, copy, responses),
        };
        let lag = status.zip(newest);
        let mut record = CopyRecord::default();
        record.id = copy.id.0;
        record.node.clone_from(&copy.node);
        record.state = state;
        record.lag = lag.map(|(own, newest)| newest.applied.saturating_sub(own.applied));
        record
    };
    let capacity = PersistentVolume(&object.value(None)).capacity().units();
    let mut record = VolumeRecord::default();
    record.name.clone_from(&name);
    object
        .attribute(attribute::CLAIM)
        .clone_into(&mut record.claim);
    record.writer = placement.writer_node().map(str::to_owned);
    record.capacity = u64::try_from(capacity).unwrap_or(0);
    record.used = newest.map(|status| status.used);
    record.copies = placement.copies.iter().map(record_of).collect();
    record.outage = outage(volume, responses);
    record
}

/// A node counts as ready if it has responded, because its Node lags by most of a minute.
fn outage(volume: &ReplicatedVolume, responses: &Responses) -> Option<String> {
    let observed = volume.observe(|node| {
        Some(NodeState {
            ready: responses.contains_key(node),
            ..NodeState::default()
        })
    });
    Some(volume.placement.outage(&observed)?.to_string())
}

fn state_if_not_running(
    volume: &ReplicatedVolume,
    copy: &PlacedCopy,
    responses: &Responses,
) -> CopyState {
    match last_reported(volume, copy) {
        Some(Reported::Lost) => CopyState::Lost,
        Some(Reported::Stopping) => CopyState::Stopped,
        _ if responses.contains_key(&copy.node) => CopyState::Stopped,
        _ => CopyState::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_writer_is_an_outage_although_all_nodes_respond() {
        let nodes = ["a", "b", "c"];
        let mut volume = ReplicatedVolume::example(&nodes);
        let responses = Responses::from(nodes.map(|node| (node.to_owned(), Vec::new())));
        assert_eq!(outage(&volume, &responses), None);
        volume.reports.get_mut("a").unwrap().blocked = true;
        assert_eq!(
            outage(&volume, &responses).unwrap(),
            "its writer on a makes no progress"
        );
    }

    #[test]
    fn the_last_report_says_why_a_copy_is_not_running() {
        let mut volume = ReplicatedVolume::example(&["a"]);
        let responding = Responses::from([("a".to_owned(), Vec::new())]);
        let silent = Responses::new();
        for (reported, responses, expected) in [
            (Reported::Lost, &responding, CopyState::Lost),
            (Reported::Current, &responding, CopyState::Stopped),
            (Reported::Stopping, &silent, CopyState::Stopped),
            (Reported::Current, &silent, CopyState::Unreachable),
        ] {
            volume.reports.get_mut("a").unwrap().state = reported;
            let copy = &volume.placement.copies[0];
            assert_eq!(state_if_not_running(&volume, copy, responses), expected);
        }
    }
}
