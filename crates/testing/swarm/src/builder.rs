//! The builder for a simulated cluster, which sets its size and its seed.

use std::time::Duration;

use coracle_api::resources::{NAMESPACES, SERVICES};
use coracle_api::{Method, ObjectKey, Request, UserInfo};
use coracle_node::NodeConfig;
use coracle_raft::{Config, MemberId};
use coracle_store::StoreOptions;
use serde_json::json;

use crate::history::History;
use crate::node_config::node_config;
use crate::world::{Settings, World};
use crate::{Mutation, Script, TestCluster, disk, trace};

/// Configures a simulated cluster.
#[derive(Clone, Debug)]
#[must_use]
pub struct Builder {
    settings: Settings,
    nodes: usize,
    fake_nodes: usize,
    has_member_nodes: bool,
    scripts: Vec<(String, Script)>,
    replay: Option<String>,
}

impl Builder {
    /// Starts with this many members and production settings.
    #[track_caller]
    pub(crate) fn new(members: usize) -> Self {
        assert!(members > 0, "a cluster has members");
        let settings = Settings {
            seed: 1,
            members,
            snapshot_after: coracle_engine::SNAPSHOT_AFTER_BYTES,
            tail: Config::single(MemberId(1)).tail,
            store: StoreOptions::default(),
            disk: disk::LATENCY,
            trace_lines: trace::LINES,
            mutation: None,
        };
        Builder {
            settings,
            nodes: 0,
            fake_nodes: 0,
            has_member_nodes: false,
            scripts: Vec::new(),
            replay: None,
        }
    }

    /// Adds four-core nodes named `node-1`, `node-2` and so on. Their pods follow the scripts.
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        self
    }

    /// Adds large fake nodes named `fake-0`, `fake-1` and so on. The leader runs them, as in
    /// production, so they follow no scripts and have no faults of their own.
    pub fn fake_nodes(mut self, nodes: usize) -> Self {
        self.fake_nodes = nodes;
        self
    }

    /// Gives each member an in-process node (`member-1` and so on) with volumes and an image store.
    /// A taint keeps away all pods except those of [`TestCluster::writer`].
    pub fn member_nodes(mut self) -> Self {
        self.has_member_nodes = true;
        self
    }

    /// Sets the random seed. Equal seeds give identical runs.
    pub fn seed(mut self, seed: u64) -> Self {
        self.settings.seed = seed;
        self
    }

    /// Scripts the containers of an image. Without a script, they are ready immediately and run
    /// until they are stopped.
    pub fn script(mut self, image: &str, script: Script) -> Self {
        self.scripts.push((image.to_owned(), script));
        self
    }

    /// Takes a snapshot whenever the log has grown by this many bytes.
    pub fn snapshot_after(mut self, bytes: usize) -> Self {
        self.settings.snapshot_after = bytes;
        self
    }

    /// Keeps this many entries in the log after a snapshot.
    pub fn tail(mut self, entries: u64) -> Self {
        self.settings.tail = entries;
        self
    }

    /// The duration of the watch window. An older watch gets 410.
    pub fn window(mut self, window: Duration) -> Self {
        self.settings.store.window = window;
        self.settings.store.idle_window = window;
        self
    }

    /// Sets the minimum and maximum write latency of a member's disk.
    ///
    /// # Panics
    ///
    /// Panics if `min` exceeds `max`.
    #[track_caller]
    pub fn disk(mut self, min: Duration, max: Duration) -> Self {
        assert!(min <= max, "{min:?} is longer than {max:?}");
        self.settings.disk = disk::Latency { min, max };
        self
    }

    /// How many of the last events are printed when the run fails.
    pub fn trace_lines(mut self, lines: usize) -> Self {
        self.settings.trace_lines = lines;
        self
    }

    /// Injects a deliberate fault into the driver.
    pub fn mutation(mut self, mutation: Option<Mutation>) -> Self {
        self.settings.mutation = mutation;
        self
    }

    /// Sets the command that reproduces a failure, for runs that are not tests of their own.
    pub fn replay(mut self, command: String) -> Self {
        self.replay = Some(command);
        self
    }

    /// Builds the cluster and runs it until its nodes are Ready.
    #[track_caller]
    pub fn build(self) -> TestCluster {
        let mut cluster = TestCluster::of(World::new(self.settings), self.replay);
        for (image, script) in self.scripts {
            cluster.world.script(&image, script);
        }
        cluster.run_until(|cluster| {
            let has = |resource, namespace, name| {
                cluster
                    .view()
                    .object(&ObjectKey::new(resource, namespace, name))
                    .is_some()
            };
            has(NAMESPACES, "", "default") && has(SERVICES, "default", "kubernetes")
        });
        for index in 1..=self.nodes {
            let config = node_config(&format!("node-{index}"));
            cluster.register(&config);
            cluster.world.add_node(config);
        }
        for index in 0..self.fake_nodes {
            let mut config = NodeConfig::new(format!("fake-{index}"));
            config
                .annotations
                .insert("kwok.x-k8s.io/node".into(), "fake".into());
            cluster.register(&config);
        }
        if self.has_member_nodes {
            cluster.add_member_nodes();
        }
        cluster.run_until_idle();
        // The setup requests are not part of the test's history.
        cluster.world.history = History::default();
        cluster
    }
}

impl TestCluster {
    #[track_caller]
    fn register(&mut self, config: &NodeConfig) {
        let node = json!({
            "kind": "Node", "apiVersion": "v1",
            "metadata": {"name": config.name, "labels": config.labels, "annotations": config.annotations},
        });
        let response = self.request(
            Request::new(Method::Post, "/api/v1/nodes", UserInfo::node(&config.name)).json(node),
        );
        assert!(response.is_success(), "{:?}", response.failure());
    }
}
