//! The nodes of a member, driven by one loop that steps their [`NodeSet`].
//!
//! The set makes all decisions. This loop only delivers its outputs to the runtimes, the API server
//! and the control loop, and feeds the results back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::annotations::compose::ServiceName;
use coracle_api::{Object, Request, Response, Uid};
use coracle_base::{Collect as _, Rng};
use coracle_credentials::keyring::Keyring;
use coracle_engine::membership::life_cycle::Unsaved;
use coracle_engine::{NodeSet, NodeSetInput, NodeSetOutput, has_state};
use coracle_member_handle::lost_containers::{LostContainer, LostContainers};
use coracle_member_handle::metrics::Metrics;
use coracle_member_handle::replica::Replica;
use coracle_node::fake::Script;
use coracle_node::{Input, NodeAgent, ShutdownProgress, ShutdownScope};
use coracle_os::watch;
use coracle_raft::MemberId;
use coracle_runtime::budget::Budgets;
use coracle_runtime::{ContainerId, ImageError, PullPolicy, Runtime, RuntimeCommand, RuntimeEvent};
use coracle_volume_driver::VolumeHosts;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::image_copies::{ImageNodes, ImageReplicator, Progress, Requester};
use crate::images::Images;
use crate::logs::LogStore;
use crate::usage::{self, UsageStore};
use crate::volumes::VolumeNodes;

mod checkpoint;
#[cfg(feature = "docker")]
mod guests;
mod host;
mod machine_faults;
mod pause;
#[cfg(feature = "docker")]
mod runtimes;
mod store_faults;
mod views;

pub use checkpoint::CheckpointStore;
pub use host::Host;
pub use machine_faults::MachineFaults;
pub(crate) use pause::Pause;
pub use pause::PauseError;
#[cfg(feature = "docker")]
pub use runtimes::Part;
#[cfg(feature = "docker")]
pub use runtimes::Runtimes;
#[cfg(feature = "docker")]
pub use runtimes::SharedState;
pub use store_faults::StoreFaults;

/// How often a shutdown asks a node whether its pods have exited.
const STOP_POLL: Duration = Duration::from_millis(10);
/// How long it waits for each answer. A node that a fault has paused gives none.
const ANSWER_WAIT: Duration = Duration::from_secs(35);
/// How often it logs which pod it is waiting for.
const SLOW_EXIT: Duration = Duration::from_secs(15);

type ReadyPods = BTreeMap<Uid, Arc<Object>>;

/// Lets other parts of the process look up each node's runtime by node name.
#[derive(Debug, Default)]
pub struct Nodes {
    runtimes: RwLock<BTreeMap<String, NodeRuntime>>,
    /// The queue of each real node's loop.
    loops: RwLock<BTreeMap<String, mpsc::UnboundedSender<NodeMessage>>>,
    routes: RwLock<BTreeMap<std::net::IpAddr, (String, Uid)>>,
    /// The pods that each node knows to be ready. One from a checkpoint has no attributes, and so
    /// cannot name its node.
    ready: RwLock<BTreeMap<Arc<str>, ReadyPods>>,
    /// The containers that the nodes found missing when they started.
    pub lost: watch::Sender<LostContainers>,
    /// The resource usage of the nodes.
    pub usage: UsageStore,
    /// What the nodes may hold on behalf of pods, claims and clients.
    pub budgets: Budgets,
    pub images: Arc<ImageNodes>,
    pub volumes: Arc<VolumeNodes>,
    /// The hosts of the nodes' copies of replicated volumes.
    pub replicated: Arc<VolumeHosts>,
    /// The SQLite databases on the volumes that these nodes write to.
    #[cfg(feature = "sqlite")]
    pub databases: Arc<coracle_sqlite::OpenDatabases>,
    /// Empty unless time is virtual.
    pub machine_faults: Arc<MachineFaults>,
    /// The runtimes that calls to component exports are routed to.
    #[cfg(feature = "wasm")]
    pub libraries: Arc<crate::component::Libraries>,
}

#[derive(Clone, Debug)]
struct NodeRuntime {
    runtime: Arc<dyn Runtime>,
    /// That of the node's member.
    shutdown: CancellationToken,
    /// Canceled once the node begins to stop its pods, which ends any pause.
    stopping: CancellationToken,
    /// Held during a pause. An Engine does not count the pauses of a container.
    pause_turn: Arc<tokio::sync::Mutex<()>>,
    /// How many pauses for a sleep are waiting for their turn.
    waiting_sleeps: Arc<watch::Sender<usize>>,
}

impl Nodes {
    /// The runtime of a running node of this process. A killed member's pods run until its last
    /// checkpoint is written, and must not be reached meanwhile.
    pub fn runtime(&self, node: &str) -> Option<Arc<dyn Runtime>> {
        let runtimes = self.runtimes.read();
        let NodeRuntime {
            runtime, shutdown, ..
        } = runtimes.get(node)?;
        (!shutdown.is_cancelled()).then(|| Arc::clone(runtime))
    }

    /// Returns the node and pod that own an address.
    pub fn pod_at(&self, address: std::net::IpAddr) -> Option<(String, Uid)> {
        self.routes.read().get(&address).cloned()
    }

    /// Returns the address of a pod in this process. It is known before the pod's containers start.
    pub fn address_of(&self, pod: &Uid) -> Option<std::net::IpAddr> {
        let routes = self.routes.read();
        routes
            .iter()
            .find(|(_, (_, owner))| owner == pod)
            .map(|(address, _)| *address)
    }

    /// Tells a restarted node that a call is waiting for one of the pods that it has lost.
    #[cfg(feature = "wasm")]
    pub(crate) fn pod_called(&self, node: &str, pod: &coracle_api::Object) {
        let is_lost = self.lost.borrow().is_outdated(pod);
        if is_lost
            && let Some(uid) = &pod.metadata().uid
            && let Some(queue) = self.loops.read().get(node)
        {
            // Sending fails only if the node has stopped.
            let _ = queue.send(NodeMessage::agent(node, Input::PodCalled(uid.clone())));
        }
    }

    /// Makes a node report that it stops soon. Returns `false` if the node is not running.
    pub fn announce_stop(&self, node: &str) -> bool {
        let message = NodeMessage::agent(node, Input::AnnounceStop);
        let loops = self.loops.read();
        loops
            .get(node)
            .is_some_and(|queue| queue.send(message).is_ok())
    }

    /// Makes a node report whether its machine sleeps.
    pub fn set_sleeping(&self, node: &str, is_sleeping: bool) {
        if let Some(queue) = self.loops.read().get(node) {
            // Sending fails only if the node has stopped.
            let _ = queue.send(NodeMessage::agent(node, Input::Sleeping(is_sleeping)));
        }
    }

    /// Terminates some of a node's pods, and waits for them to exit. Call it before the node's
    /// volumes and network stop, because many programs save their data only now.
    pub async fn stop_pods(&self, node: &str, scope: ShutdownScope) -> Vec<Unsaved> {
        let Some(queue) = self.loops.read().get(node).cloned() else {
            return Vec::new();
        };
        self.end_pauses(node);
        let mut log_at = Instant::now() + SLOW_EXIT;
        loop {
            let answer = progress_after(&queue, node, Input::Shutdown(scope));
            let ShutdownProgress {
                is_pending,
                remaining,
                killed,
                ..
            } = match timeout(ANSWER_WAIT, answer).await {
                Ok(Ok(progress)) => progress,
                // A loop that has ended drops the message.
                Ok(Err(_)) => return Vec::new(),
                Err(_) => return vec![Unsaved::OwnPods { node: node.into() }],
            };
            if !is_pending && remaining.is_empty() {
                let killed = killed.into_iter();
                return killed.map(|pod| Unsaved::Killed { pod }).collect();
            }
            if let Some(pod) = remaining.first()
                && Instant::now() >= log_at
            {
                log_at += SLOW_EXIT;
                let others = remaining.len() - 1;
                let (namespace, name) = (&pod.namespace, &pod.name);
                tracing::info!(target: "coracle::handover", others, "{node}: waiting for the pod {namespace}/{name} to exit");
            }
            tokio::time::sleep(STOP_POLL).await;
        }
    }

    /// Tells a node which services the pods on other nodes still need, and returns those that its own
    /// need. Returns `None` if the node has not begun to stop its pods.
    pub async fn hold_services(
        &self,
        node: &str,
        held: Vec<ServiceName>,
    ) -> Option<Vec<ServiceName>> {
        let queue = self.loops.read().get(node).cloned()?;
        let input = Input::HoldServices(held.into_iter().collect_set());
        let progress = progress_after(&queue, node, input).await.ok()?;
        Some(progress.needed?.into_iter().collect())
    }

    /// Like [`Self::stop_pods`], for all nodes of this process.
    pub async fn stop_pods_everywhere(&self, scope: ShutdownScope) -> Vec<Unsaved> {
        let nodes: Vec<String> = self.loops.read().keys().cloned().collect();
        let stops = nodes.iter().map(|node| self.stop_pods(node, scope));
        join_all(stops).await.concat()
    }

    /// Removes a node and its routes.
    fn forget(&self, node: &str, addresses: &BTreeSet<IpAddr>) {
        self.runtimes.write().remove(node);
        self.loops.write().remove(node);
        self.lost.send_if_modified(|lost| lost.forget_node(node));
        self.usage.forget(node);
        self.images.forget(node);
        #[cfg(feature = "wasm")]
        self.libraries.forget(node);
        self.ready.write().remove(node);
        let mut routes = self.routes.write();
        for address in addresses {
            if routes.get(address).is_some_and(|(owner, _)| owner == node) {
                routes.remove(address);
            }
        }
    }

    /// Records the instances that a node's pods show as running, although they have terminated.
    fn restored(&self, node: &str, outdated: Vec<ContainerId>) {
        let by_pod = outdated.into_iter().map(|id| {
            let container = LostContainer {
                name: id.container,
                instance: id.instance,
            };
            (id.pod, container)
        });
        self.lost
            .send_modify(|lost| lost.finish_restore(node, by_pod.collect_map()));
    }

    fn add(&self, node: &str, runtime: NodeRuntime, queue: mpsc::UnboundedSender<NodeMessage>) {
        self.loops.write().insert(node.to_owned(), queue);
        self.runtimes.write().insert(node.to_owned(), runtime);
    }

    /// Returns the pods that a node of this process knows to be ready.
    pub fn ready_pods(&self, node: &str) -> Vec<Arc<Object>> {
        let ready = self.ready.read();
        let pods = ready.get(node).into_iter().flat_map(BTreeMap::values);
        pods.cloned().collect()
    }

    fn set_readiness(&self, node: Arc<str>, pod: Arc<Object>, is_ready: bool) {
        let Some(uid) = pod.metadata().uid.clone() else {
            return;
        };
        let mut ready = self.ready.write();
        let pods = ready.entry(node).or_default();
        if is_ready {
            pods.insert(uid, pod);
        } else {
            pods.remove(&uid);
        }
    }

    fn route(&self, node: &str, address: std::net::IpAddr, pod: Option<Uid>) {
        let mut routes = self.routes.write();
        match pod {
            Some(pod) => routes.insert(address, (node.to_owned(), pod)),
            None => routes.remove(&address),
        };
    }
}

/// A message to the loop. The queue needs no limit of its own, because every command has one
/// response and a container exits only once.
#[derive(Debug)]
pub enum NodeMessage {
    /// A node joins the loop.
    Join(Box<NewNode>),
    /// An input for the set.
    Input(NodeSetInput),
    /// Gives a real node an input about the shutdown of its pods, and asks for its progress.
    StopPods(Arc<str>, Input, oneshot::Sender<ShutdownProgress>),
}

fn progress_after(
    queue: &mpsc::UnboundedSender<NodeMessage>,
    node: &str,
    input: Input,
) -> oneshot::Receiver<ShutdownProgress> {
    let (reply, answer) = oneshot::channel();
    let _ = queue.send(NodeMessage::StopPods(node.into(), input, reply));
    answer
}

impl NodeMessage {
    /// An input for the agent of a node.
    pub fn agent(node: impl Into<Arc<str>>, input: Input) -> Self {
        Self::Input(NodeSetInput::Agent(node.into(), input))
    }
}

/// A node with a real runtime, which reports back through its [`Host`].
#[derive(Debug)]
pub struct NewNode {
    pub agent: NodeAgent,
    pub runtime: Arc<dyn Runtime>,
    pub checkpoint_store: Option<CheckpointStore>,
}

/// The runtime and the disk of a node that has joined.
#[derive(Debug)]
struct RealNode {
    runtime: Arc<dyn Runtime>,
    checkpoint_store: Option<CheckpointStore>,
    /// The task that writes the latest checkpoint.
    saving: Option<JoinHandle<()>>,
}

/// The loop that drives a member's nodes.
#[derive(Debug)]
pub struct NodeLoop {
    set: NodeSet,
    messages: mpsc::UnboundedReceiver<NodeMessage>,
    /// The address at which other machines reach the real nodes.
    address: watch::Receiver<Option<IpAddr>>,
    /// The real nodes that are waiting for a current view. Until then, each runs the pods from its
    /// checkpoint.
    unlisted: Vec<Arc<str>>,
    effects: Effects,
}

/// What the node loop needs from its member. The member's API server implements it.
pub trait MemberApi: std::fmt::Debug + Send + Sync {
    /// The member's replica of the cluster's state.
    fn replica(&self) -> &Arc<Replica>;

    /// The cluster's keys. Nodes renew their pods' tokens when these change.
    fn keyring(&self) -> &Keyring;

    /// The table in which the loop registers its nodes and the addresses of their pods.
    fn nodes(&self) -> &Nodes;

    /// Fetches imported images from other members.
    fn copies(&self) -> ImageReplicator;

    /// A new random number generator, derived from the member's seed.
    fn fork_rng(&self) -> Rng;

    /// Answers a request to the Kubernetes API from a node of `member`.
    fn respond(&self, member: MemberId, request: Request) -> BoxFuture<'_, Response>;
}

/// Carries out the outputs of the set.
#[derive(Debug)]
struct Effects {
    member: MemberId,
    api: Arc<dyn MemberApi>,
    logs: Arc<LogStore>,
    images: Arc<Images>,
    metrics: Arc<Metrics>,
    messages: mpsc::UnboundedSender<NodeMessage>,
    /// The nodes with a real runtime.
    real: BTreeMap<Arc<str>, RealNode>,
}

impl NodeLoop {
    /// Creates a loop without nodes, and the sender for its queue. Add nodes with
    /// [`NodeMessage::Join`].
    pub fn new(
        member: MemberId,
        api: Arc<dyn MemberApi>,
        logs: Arc<LogStore>,
        images: Arc<Images>,
        metrics: Arc<Metrics>,
        address: watch::Receiver<Option<IpAddr>>,
        scripts: BTreeMap<String, Script>,
    ) -> (Self, mpsc::UnboundedSender<NodeMessage>) {
        let (sender, messages) = mpsc::unbounded_channel();
        let set = NodeSet::new(scripts, api.fork_rng());
        let effects = Effects {
            member,
            api,
            logs,
            images,
            metrics,
            messages: sender.clone(),
            real: BTreeMap::new(),
        };
        (
            Self {
                set,
                messages,
                address,
                unlisted: Vec::new(),
                effects,
            },
            sender,
        )
    }

    /// Runs until the member stops.
    pub async fn run(mut self) {
        self.work().await;
        // Nobody must wait for an answer during the cleanup.
        drop(self.messages);
        let now = self.effects.api.replica().now();
        for (
            name,
            RealNode {
                runtime,
                checkpoint_store,
                saving,
            },
        ) in std::mem::take(&mut self.effects.real)
        {
            // Let an earlier write finish, so that it cannot replace the final checkpoint.
            if let Some(saving) = saving {
                let _ = saving.await;
            }
            // Without a final checkpoint, a pod created in the last second would lack its token and
            // could not start without quorum.
            if let Some((checkpoint_store, checkpoint)) =
                checkpoint_store.zip(self.set.final_checkpoint(now, &name))
            {
                // The store logs any failure.
                let _ = checkpoint_store.save(checkpoint).await;
            }
            runtime.shutdown().await;
        }
        // The pods of these nodes become unreachable.
        for (name, addresses) in self.set.into_routes() {
            self.effects.api.nodes().forget(&name, &addresses);
            self.effects.images.forget(&name);
        }
    }

    async fn work(&mut self) -> Option<()> {
        let replica = Arc::clone(self.effects.api.replica());
        let mut views = views::PacedViews::new(replica.views.clone(), replica.clock.clone());
        let mut leads = replica.leads.clone();
        let mut address = self.address.clone();
        let mut trust = self.effects.api.keyring().subscribe();
        let mut generation = trust.borrow_and_update().key_generation;
        self.follow();
        loop {
            if self.set.adopts_next() {
                // A new leader adopts all fake nodes, and must keep serving clients in between.
                tokio::task::yield_now().await;
            }
            if self.set.wants_view() {
                self.follow();
            }
            tokio::select! {
                biased;
                () = replica.shutdown.cancelled() => return None,
                messages = self.messages.recv() => match messages? {
                    NodeMessage::Join(joining) => self.join(*joining),
                    NodeMessage::Input(input) => self.step(input),
                    NodeMessage::StopPods(node, input, reply) => {
                        self.step(NodeSetInput::Agent(Arc::clone(&node), input));
                        // The caller may have given up.
                        let _ = reply.send(self.set.shutdown_progress(&node));
                    }
                },
                changed = leads.changed() => changed.ok().map(|()| self.follow())?,
                changed = address.changed() => changed.ok().map(|()| self.move_to(*address.borrow_and_update()))?,
                changed = trust.changed() => {
                    changed.ok()?;
                    let newest = trust.borrow_and_update().key_generation;
                    if std::mem::replace(&mut generation, newest) != newest {
                        self.notify_real_nodes(|| Input::TokenKeyReplaced);
                    }
                }
                changed = views.changed() => changed.ok().map(|()| self.follow())?,
                () = replica.clock.wake_at(self.set.next_wakeup()) => self.step(NodeSetInput::Tick),
            }
        }
    }

    /// Feeds the set the state that the control loop has published.
    fn follow(&mut self) {
        let replica = self.effects.api.replica();
        let input = NodeSetInput::View {
            leads: *replica.leads.borrow(),
            view: replica.view(),
        };
        self.step(input);
        self.list();
    }

    fn list(&mut self) {
        while !self.unlisted.is_empty() {
            let view = self.effects.api.replica().view();
            let Some(name) = self.unlisted.pop_if(|_| has_state(&view)) else {
                return;
            };
            self.step(NodeSetInput::List(name, view));
        }
    }

    fn join(
        &mut self,
        NewNode {
            agent,
            runtime,
            checkpoint_store,
        }: NewNode,
    ) {
        let name: Arc<str> = agent.config().name.as_str().into();
        let queue = self.effects.messages.clone();
        let nodes = self.effects.api.nodes();
        let reachable = NodeRuntime {
            runtime: Arc::clone(&runtime),
            shutdown: self.effects.api.replica().shutdown.clone(),
            stopping: self.effects.api.replica().shutdown.child_token(),
            pause_turn: Arc::default(),
            waiting_sleeps: Arc::default(),
        };
        nodes.add(&name, reachable, queue);
        self.effects.real.insert(
            Arc::clone(&name),
            RealNode {
                runtime,
                checkpoint_store,
                saving: None,
            },
        );
        self.step(NodeSetInput::Join(Box::new(agent)));
        self.unlisted.push(name);
        self.list();
    }

    /// Notifies the real nodes that the machine's address has changed.
    fn move_to(&mut self, address: Option<IpAddr>) {
        let Some(address) = address else { return };
        self.notify_real_nodes(|| Input::AddressChanged(address));
    }

    fn notify_real_nodes(&mut self, input: impl Fn() -> Input) {
        for node in self.effects.real.keys().cloned().collect::<Vec<_>>() {
            self.step(NodeSetInput::Agent(node, input()));
        }
    }

    fn step(&mut self, input: NodeSetInput) {
        if let NodeSetInput::Agent(node, Input::Runtime(event)) = &input {
            self.effects.api.nodes().images.observe(node, event);
        }
        for (node, output) in self.set.step(self.effects.api.replica().now(), input) {
            self.effects.execute(node, output);
        }
    }
}

impl Effects {
    /// Forwards a command to a node's runtime. Before a pull, it fetches the cluster's imported
    /// image of that name.
    fn command(&self, node: Arc<str>, mut command: RuntimeCommand) {
        let runtime = Arc::clone(&self.real[&node].runtime);
        if let Some(recorder) = self.logs.recorder() {
            match &command {
                RuntimeCommand::CreateSandbox(sandbox) => {
                    recorder.add_pod(sandbox, &node, &self.api.replica().view());
                }
                RuntimeCommand::StopContainer(id) | RuntimeCommand::KillContainer(id) => {
                    recorder.expect_exit(id);
                }
                _ => {}
            }
        }
        let RuntimeCommand::PullImage {
            pull,
            owner,
            image,
            policy,
            ..
        } = &mut command
        else {
            return runtime.command(command);
        };
        let pull = *pull;
        let image = image.clone();
        let copies = self.api.copies();
        let messages = self.messages.clone();
        if *policy == PullPolicy::Always && copies.is_failing_over(&image) {
            *policy = PullPolicy::IfNotPresent;
        }
        if !copies.needs_check(&image) {
            return runtime.command(command);
        }
        let emit = move |event| {
            drop(messages.send(NodeMessage::agent(Arc::clone(&node), Input::Runtime(event))));
        };
        let emit_progress = emit.clone();
        let report = move |progress| match progress {
            Progress::Fetching => emit_progress(RuntimeEvent::ImagePulling { pull }),
            Progress::Queued(queue) => emit_progress(RuntimeEvent::ImageQueued { pull, queue }),
        };
        let requester = Requester {
            owner: owner.clone(),
            report: Box::new(report),
        };
        coracle_os::task::spawn(
            self.api
                .replica()
                .shutdown
                .clone()
                .run_until_cancelled_owned(async move {
                    match copies.provide(&image, &requester).await {
                        Ok(()) => runtime.command(command),
                        Err(error) => emit(RuntimeEvent::ImageReady {
                            pull,
                            image,
                            result: Err(ImageError::Pull(error.to_string())),
                        }),
                    }
                }),
        );
    }

    fn execute(&mut self, node: Arc<str>, output: NodeSetOutput) {
        let api = &self.api;
        match output {
            NodeSetOutput::Request(id, request) => {
                let api = Arc::clone(api);
                let messages = self.messages.clone();
                let member = self.member;
                coracle_os::task::spawn(async move {
                    let response = api.respond(member, request).await;
                    let _ = messages.send(NodeMessage::Input(NodeSetInput::Response(
                        node, id, response,
                    )));
                });
            }
            NodeSetOutput::Runtime(command) => self.command(node, command),
            NodeSetOutput::Checkpoint(checkpoint) => {
                let real = self.real.get_mut(&node);
                let checkpoint_store = real.as_ref().and_then(|real| real.checkpoint_store.clone());
                let messages = self.messages.clone();
                let saving = coracle_os::task::spawn(async move {
                    let result = if let Some(checkpoint_store) = checkpoint_store {
                        checkpoint_store.save(checkpoint).await
                    } else {
                        Ok(())
                    };
                    let _ = messages.send(NodeMessage::agent(node, Input::CheckpointSaved(result)));
                });
                if let Some(real) = real {
                    real.saving = Some(saving);
                }
            }
            NodeSetOutput::Heartbeat(heartbeat) => {
                if let Some(heartbeat) = heartbeat {
                    self.metrics.heartbeat(&node, &heartbeat);
                    let is_real = self.real.contains_key(&node);
                    // A fake node is only measured if its pods' annotations declare some usage.
                    if is_real || !heartbeat.usage.is_empty() || api.nodes().usage.has(&node) {
                        let machine = if is_real && !api.replica().clock.is_virtual() {
                            usage::machine()
                        } else {
                            None
                        };
                        api.nodes()
                            .usage
                            .record(&node, api.replica().now(), &heartbeat, machine);
                    }
                }
                // If the queue is full, drop the heartbeat. A node may miss several.
                api.replica()
                    .control_loop
                    .try_send(coracle_engine::Input::Heartbeat(node.to_string()));
            }
            NodeSetOutput::Route(address, pod) => api.nodes().route(&node, address, pod),
            NodeSetOutput::Readiness { pod, is_ready } => {
                api.nodes().set_readiness(node, pod, is_ready);
            }
            NodeSetOutput::PodExists(pod) => {
                self.logs.pod_exists(&pod);
                if let Some(object) = api.replica().local_view().by_uid(&pod) {
                    self.logs
                        .await_readers_if_asked(&pod, &object.metadata().labels);
                }
            }
            NodeSetOutput::PodDeleted(pod) => {
                self.logs.pod_deleted(&pod);
                #[cfg(feature = "diagnostics")]
                if let Some(runtime) = api.nodes().libraries.runtime(&node) {
                    runtime.remove_core_dumps(&pod);
                }
                let lost = &api.nodes().lost;
                lost.send_if_modified(|lost| lost.forget_pod(&node, &pod));
            }
            NodeSetOutput::Restored(outdated) => api.nodes().restored(&node, outdated),
            NodeSetOutput::Listed => self.logs.synced(),
            NodeSetOutput::Left(addresses) => api.nodes().forget(&node, &addresses),
        }
    }
}
