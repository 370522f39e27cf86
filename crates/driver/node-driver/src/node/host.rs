//! The host of a node's runtime. It sends events to the node loop, output to the logs, and
//! connections to the dialer.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

use coracle_api::Uid;
use coracle_base::Timestamp;
use coracle_network::{DataPlane, dialer, guest_http};
use coracle_runtime::barrier::Barrier;
use coracle_runtime::budget::Budgets;
use coracle_runtime::{
    Connecting, ConnectingHttp, ConnectingStream, ContainerId, DatabaseError, DatabaseHost,
    Destination, FaultChange, FaultTarget, KeyValueCall, KeyValueError, KeyValueFuture,
    LOG_TAIL_BYTES, LOG_TAIL_LINES, LogStream, OpenError, OpenPort, ReservePooled, Resolving,
    RoutingRequest, RuntimeError, RuntimeEvent, RuntimeHost,
};
use coracle_runtime_function::FunctionRuntime;
use tokio::sync::mpsc;

use super::store_faults::NodeStores;
use super::{MachineFaults, NodeMessage, StoreFaults};
use crate::key_values::pods::Pods;
use crate::logs::LogStore;
use crate::trace::TraceKind;

/// The host of one node's runtime. It holds the data plane weakly, because the data plane owns the
/// runtime.
#[derive(Debug)]
pub struct Host {
    pub node: String,
    pub messages: mpsc::UnboundedSender<NodeMessage>,
    pub logs: Arc<LogStore>,
    pub budgets: Budgets,
    pub options: Arc<coracle_apiserver::ServerOptions>,
    pub key_values: Arc<Pods>,
    /// The access to SQLite databases, or the reason why there is none.
    pub databases: Result<Arc<dyn DatabaseHost>, DatabaseError>,
    pub data_plane: Weak<DataPlane>,
    pub machine_faults: Arc<MachineFaults>,
    /// `None` unless time is virtual.
    pub store_faults: Option<Arc<StoreFaults>>,
    /// The runtime of the host's functions, if the node has any.
    pub functions: OnceLock<Weak<FunctionRuntime>>,
}

impl Host {
    fn faulty_stores(&self) -> Option<NodeStores> {
        Some(NodeStores {
            faults: self.store_faults.clone()?,
            node: self.node.clone(),
            data_plane: Weak::clone(&self.data_plane),
        })
    }

    fn answer(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture {
        let store = Arc::clone(&self.key_values);
        let from = from.clone();
        let bucket = bucket.to_owned();
        let plane = self.data_plane();
        let messages = self.messages.clone();
        let node = self.node.clone();
        Box::pin(async move {
            let warn = |message| {
                let event = RuntimeEvent::KeyValueFailed {
                    pod: from.clone(),
                    message,
                };
                let _ = messages.send(NodeMessage::agent(
                    node.as_str(),
                    coracle_node::Input::Runtime(event),
                ));
            };
            let plane = plane.map_err(|error| KeyValueError::Other(error.message))?;
            store
                .answer(&plane, &from, &bucket, &call, barrier, warn)
                .await
        })
    }

    fn data_plane(&self) -> Result<Arc<DataPlane>, OpenError> {
        self.data_plane
            .upgrade()
            .ok_or_else(|| OpenError::other("the node is stopping"))
    }
}

impl RuntimeHost for Host {
    fn event(&self, mut event: RuntimeEvent) {
        match &mut event {
            RuntimeEvent::ContainerStarted { id, result: Ok(()) } => {
                self.logs.started(id);
                if let Some(plane) = self.data_plane.upgrade() {
                    dialer::container_started(&plane, &id.pod);
                }
            }
            RuntimeEvent::ContainerExited { id, exit } => {
                self.logs.exited(id, exit);
                if exit.code != 0 {
                    exit.log_tail = self.logs.tail(id, LOG_TAIL_LINES, LOG_TAIL_BYTES);
                }
            }
            RuntimeEvent::HandlerFailed {
                id,
                message,
                is_trap: true,
            } => {
                if let Some(recorder) = self.logs.recorder() {
                    recorder.record(id, TraceKind::Trapped(message.clone()));
                }
            }
            RuntimeEvent::Existing(existing) => {
                for found in existing {
                    match &found.exit {
                        None => self.logs.resumed(&found.id),
                        Some(exit) => self.logs.mark_terminated(&found.id, exit.code != 0),
                    }
                }
            }
            RuntimeEvent::SandboxRemoved { pod } => {
                self.logs.sandbox_removed(pod);
                self.key_values.forget(pod);
            }
            RuntimeEvent::StorageMeasured { pod, used } => {
                if let Ok(databases) = &self.databases {
                    let files = databases.temporary_files(pod);
                    used.databases = files.bytes;
                    used.inodes = used.inodes.saturating_add(files.inodes);
                }
            }
            // The agent expects one report for the whole node, so add the functions' usage.
            RuntimeEvent::Stats(usage) => {
                usage.extend(
                    self.functions
                        .get()
                        .and_then(Weak::upgrade)
                        .into_iter()
                        .flat_map(|runtime| runtime.usage()),
                );
            }
            _ => {}
        }
        // Sending only fails when the process is shutting down.
        let _ = self.messages.send(NodeMessage::agent(
            self.node.as_str(),
            coracle_node::Input::Runtime(event),
        ));
    }

    fn budgets(&self) -> Budgets {
        self.budgets.clone()
    }

    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]) {
        if let Ok(plane) = self.data_plane() {
            self.logs
                .append(container, stream, bytes, plane.api.now().wall);
        }
    }

    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]) {
        self.logs.append_batched(container, stream, bytes, at);
    }

    fn log_lost(&self, container: &ContainerId, before: Timestamp) {
        self.logs.lost(container, before);
    }

    fn awaits_log_reader(&self, pod: &Uid) -> bool {
        self.logs.awaits_reader(pod)
    }

    fn has_log_room(&self, container: &ContainerId, waker: &std::task::Waker) -> bool {
        self.logs.has_room(container, waker)
    }

    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp> {
        self.logs.written_until(container, stream)
    }

    fn connect(&self, from: &Uid, to: Destination) -> Connecting {
        let plane = self.data_plane();
        let from = from.clone();
        Box::pin(async move {
            let plane = plane?;
            dialer::dial_from_pod(&plane, &from, &to).await
        })
    }

    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp {
        let plane = self.data_plane();
        let from = from.clone();
        Box::pin(async move {
            let plane = plane?;
            guest_http::connect(&plane, &from, &to, is_tls).await
        })
    }

    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest {
        let plane = self.data_plane();
        let from = from.clone();
        Box::pin(async move {
            let plane = plane?;
            guest_http::route_request(&plane, &from, &to, reserve).await
        })
    }

    fn connect_stream(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingStream {
        let plane = self.data_plane();
        let from = from.clone();
        Box::pin(async move {
            let plane = plane?;
            guest_http::connect_stream(&plane, &from, &to, is_tls).await
        })
    }

    #[cfg(feature = "registry")]
    fn logins(&self, image: &str) -> coracle_runtime::LoginsFuture {
        let image = image.to_owned();
        Box::pin(async move { crate::registries::user_logins(&image).await })
    }

    #[cfg(not(feature = "registry"))]
    fn logins(&self, _image: &str) -> coracle_runtime::LoginsFuture {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Only a node with several runtimes shares sandboxes, and its `Part`s handle this themselves.
    fn open_port(&self, _: &Uid, _: SocketAddr, _datagrams: bool) -> std::io::Result<OpenPort> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// As for [`Self::open_port`].
    fn network_lost(&self, _pod: &Uid) {}

    fn key_value(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture {
        match self.faulty_stores().and_then(|stores| stores.caller(from)) {
            Some(caller) => {
                let answer = self.answer(from, bucket, call.clone(), barrier);
                caller.key_value(bucket, &call, answer)
            }
            None => self.answer(from, bucket, call, barrier),
        }
    }

    fn databases(&self) -> Result<Arc<dyn DatabaseHost>, DatabaseError> {
        let databases = self.databases.clone()?;
        Ok(match self.faulty_stores() {
            Some(stores) => stores.databases(databases),
            None => databases,
        })
    }

    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), RuntimeError> {
        let view = self
            .data_plane()
            .map_err(RuntimeError::new)?
            .views
            .borrow()
            .clone();
        let mut open = interfaces.to_vec();
        open.retain(|interface| !coracle_engine::worker::is_granted(&view, pod, interface));
        coracle_apiserver::rbac::check_imports(&self.options, &view, pod, &open)
            .map_err(RuntimeError::new)
    }

    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting {
        let plane = self.data_plane();
        let from = from.clone();
        Box::pin(async move {
            let plane = plane?;
            dialer::datagrams_from_pod(&plane, &from, port, to).await
        })
    }

    fn paused(&self, pod: &FaultTarget) -> Option<FaultChange> {
        self.machine_faults.paused(&self.node, Some(pod))
    }

    fn clock_skew_millis(&self, pod: &FaultTarget) -> i64 {
        self.machine_faults.clock_skew_millis(&self.node, pod)
    }

    fn timer_set(&self, length: std::time::Duration) {
        if let Some(recorder) = self.logs.recorder() {
            recorder.report_timer(length);
        }
    }

    fn resolve(&self, from: &Uid, name: &str) -> Resolving {
        let plane = self.data_plane();
        let from = from.clone();
        let name = name.to_owned();
        Box::pin(async move {
            let plane = plane?;
            dialer::resolve(&plane, &from, &name).await
        })
    }
}
