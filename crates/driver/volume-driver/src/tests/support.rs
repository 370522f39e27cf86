//! Three hosts with one volume, whose placement the real rules decide.

mod waiting;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Revision;
use coracle_api::storage::kept::KeptReason;
use coracle_base::Rng;
use coracle_engine::member_controller::{CopyCall, HistoryPoint, PlacedVolume};
use coracle_member_handle::clock::Clock;
use coracle_peers::Peers;
use coracle_raft::MemberId;
use coracle_runtime::budget::{Budget, Budgets, Resource};
use coracle_volume::copy::Limits;
use coracle_volume::placement::{CopyState, Demand, NodeState, Observed, Placement};
use coracle_volume::{FileSystem, InodeId, Name, NewInode, Permissions, Volumes as _};
use tempfile::TempDir;

use crate::{HostOptions, VolumeHost};

pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
pub(super) const C: usize = 2;
pub(super) const VOLUME: &str = "pvc-1";

const NODES: [&str; 3] = ["a", "b", "c"];
const FILE: Name<'static> = Name {
    directory: InodeId::ROOT,
    name: b"file",
};

pub(super) struct Cluster {
    /// The running hosts, by their node's number.
    hosts: BTreeMap<usize, Arc<VolumeHost>>,
    peers: Arc<Peers>,
    placement: Placement,
    observed: Observed,
    revision: Revision,
    directory: TempDir,
    limits: Limits,
    pub(super) budgets: [Budgets; 3],
    pub(super) reason: KeptReason,
}

fn member(node: usize) -> MemberId {
    MemberId(node as u64 + 1)
}

impl Cluster {
    pub(super) fn start() -> Self {
        Self::with_limits(Limits {
            checkpoint_bytes: 256 << 10,
            tail_entries: 0,
            heartbeat: Duration::from_millis(50),
            idle_time: Duration::from_millis(200),
            ..Limits::default()
        })
    }

    pub(super) fn with_limits(limits: Limits) -> Self {
        let mut cluster = Self {
            hosts: BTreeMap::new(),
            peers: Arc::default(),
            placement: Placement::default(),
            observed: Observed::default(),
            revision: Revision(1),
            directory: tempfile::tempdir().unwrap(),
            limits,
            budgets: Default::default(),
            reason: KeptReason::Deleted,
        };
        for node in [A, B, C] {
            cluster.start_node(node);
        }
        cluster
    }

    pub(super) fn start_node(&mut self, node: usize) {
        // Nothing reads the messages of the cluster's own Raft group here.
        let (inputs, _) = tokio::sync::mpsc::channel(1);
        self.peers.join(member(node), inputs);
        let host = VolumeHost::new(HostOptions {
            node: NODES[node].into(),
            member: member(node),
            directory: self.directory.path().join(NODES[node]),
            budgets: self.budgets[node].clone(),
            peers: Arc::clone(&self.peers),
            clock: Clock::system(),
            take_descriptors: |owner, count| {
                Budget::new(Resource::counted("file descriptors"), 100).try_take(owner, count)
            },
            limits: self.limits,
        });
        self.hosts.insert(node, host);
        self.set_ready(node, true);
    }

    /// Stops a node without any hand-over.
    pub(super) fn stop(&mut self, node: usize) {
        self.peers.leave(member(node));
        self.hosts.remove(&node).unwrap().close();
        self.set_ready(node, false);
    }

    /// Cuts or repairs all links of a node. It sees no placement while it is cut off.
    pub(super) fn set_linked(&mut self, node: usize, is_linked: bool) {
        for other in [A, B, C].into_iter().filter(|other| *other != node) {
            self.peers.set_link(member(node), member(other), is_linked);
        }
        self.set_ready(node, is_linked);
    }

    fn set_ready(&mut self, node: usize, ready: bool) {
        let state = NodeState {
            ready,
            eligible: true,
            ..NodeState::default()
        };
        self.observed.nodes.insert(NODES[node].into(), state);
    }

    pub(super) fn host(&self, node: usize) -> &VolumeHost {
        &self.hosts[&node]
    }

    pub(super) fn epoch(&self) -> u64 {
        self.placement.epoch
    }

    /// The state that a node has reported for its copy.
    pub(super) fn state_on(&self, node: usize) -> Option<CopyState> {
        Some(self.observed.reports.get(NODES[node])?.state)
    }

    pub(super) fn now(&self) -> HistoryPoint {
        HistoryPoint {
            history: "first".into(),
            revision: self.revision,
        }
    }

    /// Makes a node the writer, and mounts the volume there.
    pub(super) fn mount_on(&mut self, node: usize) -> Arc<dyn FileSystem> {
        self.observed.demand = Demand::Node(NODES[node].into());
        self.until("the volume is mounted", |cluster| {
            let is_writer = cluster.placement.writer_node() == Some(NODES[node]);
            let mount = || cluster.host(node).mount(VOLUME, cluster.epoch()).ok();
            is_writer.then(mount)?
        })
    }

    pub(super) fn point_in_time_on(&mut self, node: usize) -> Arc<dyn FileSystem> {
        self.until("the copy is current", |cluster| {
            let host = cluster.host(node);
            let votes = host.statuses().first()?.is_voter;
            votes.then(|| host.point_in_time(VOLUME).ok())?
        })
    }

    /// Runs the controller and the hosts until `look` finds something.
    pub(super) fn until<T>(&mut self, what: &str, mut look: impl FnMut(&Self) -> Option<T>) -> T {
        let found = waiting::poll(|| {
            self.reconcile();
            look(self)
        });
        let placement = &self.placement;
        let reports = &self.observed.reports;
        found.unwrap_or_else(|| panic!("timed out until {what}: {placement:#?} {reports:#?}"))
    }

    fn reconcile(&mut self) {
        self.placement = self.placement.reconcile(&self.observed);
        self.revision.0 += 1;
        let members = [A, B, C].map(|node| (NODES[node].to_owned(), member(node)));
        let call = CopyCall {
            name: VOLUME.into(),
            at: self.now(),
            uid: Some("uid-1".into()),
            volume: Some(PlacedVolume {
                placement: self.placement.clone(),
                capacity: 1 << 30,
                claim: "default/data".into(),
                reason: self.reason,
                members: members.into(),
                ..PlacedVolume::default()
            }),
        };
        for (node, host) in &self.hosts {
            let name = NODES[*node];
            if self.observed.nodes[name].ready {
                match host.follow(&call).report {
                    Some(report) => self.observed.reports.insert(name.into(), report),
                    None => self.observed.reports.remove(name),
                };
            }
        }
    }

    /// Shows a node a view without the volume.
    pub(super) fn follow_absent(&self, node: usize, at: HistoryPoint) {
        let outcome = self.host(node).follow(&CopyCall {
            name: VOLUME.into(),
            at,
            uid: None,
            volume: None,
        });
        assert!(!outcome.must_retry);
    }

    pub(super) fn copy_directories(&self, node: usize) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.directory.path().join(NODES[node])).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for host in self.hosts.values() {
            host.close();
        }
    }
}

/// Returns bytes in which no two blocks are equal.
pub(super) fn pattern(length: usize) -> Vec<u8> {
    let mut rng = Rng::seeded(1);
    let words = std::iter::repeat_with(|| rng.next_u64().to_le_bytes());
    words.flatten().take(length).collect()
}

/// Creates the one file of a test.
pub(super) fn create(volume: &dyn FileSystem) -> InodeId {
    let permissions = Permissions {
        mode: 0o600,
        uid: 0,
        gid: 0,
    };
    let created = volume.create(FILE, NewInode::File, permissions);
    created.unwrap().inode
}

/// Appends to a file, and syncs.
pub(super) fn append(volume: &dyn FileSystem, file: InodeId, bytes: &[u8]) {
    let end = volume.attributes(file).unwrap().length;
    volume.write(file, end, bytes).unwrap();
    volume.sync().unwrap();
}

pub(super) fn read(volume: &dyn FileSystem) -> Vec<u8> {
    let file = volume.lookup(FILE).unwrap();
    let mut bytes = vec![0; file.length as usize];
    let length = volume.read(file.inode, 0, &mut bytes).unwrap();
    assert_eq!(length, bytes.len());
    bytes
}
