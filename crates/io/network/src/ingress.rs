//! The Ingress controller, which routes external requests to Services by host and path. Each node
//! opens its listeners once an Ingress of a Coracle class exists.
//!
//! The leader writes the status of Ingresses, and reports their faults in Events.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::cluster::fake_node::is_fake;
use coracle_api::cluster::ports::ClosedPort;
use coracle_api::cluster::settings::SETTINGS;
use coracle_api::events::{EventRecord, EventType};
use coracle_api::ingress::{ControllerState, Fault, Listener};
use coracle_api::json::items;
use coracle_api::resources::{INGRESS_CLASSES, INGRESSES, NODES, SECRETS, SERVICES};
use coracle_api::typed::Node;
use coracle_api::well_known::WORKER_ROLE;
use coracle_api::{Method, ObjectKey, Request, Revision, UserInfo};
use coracle_base::Collect as _;
use coracle_store::View;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::DropGuard;

use crate::dialer::Protocol;
use crate::dialer::entrances::{Behind, Entrance};
use crate::reporter::Reporter;
use crate::services::bind::closed_port;
use crate::services::{OpenPorts, RETRY_AFTER};
use crate::{DataPlane, ListenPolicy};

mod annotations;
mod backends;
mod certificates;
mod http1;
mod listen;
mod observed;
mod path;
mod proxy;
mod routes;
mod trusted;
mod upload;

use certificates::Certificates;
use proxy::Proxy;
use routes::Routes;

/// The component that reports the Events.
const COMPONENT: &str = "ingress-controller";
/// Building the routes reads every Ingress. So after each build, further changes gather for a
/// millisecond per this many Ingresses, which is several times as long as the build takes.
const INGRESSES_PER_PAUSE_MILLI: usize = 10;
/// The longest such pause, by which a change of the routes may be late.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The number of statuses that are written at once, so that they share the syncs of the log.
const STATUS_WRITES_MAX: usize = 32;

/// Returns why Ingresses of a view get no requests because of their annotations.
pub fn unserved(view: &View) -> impl Iterator<Item = Fault> {
    let faults = Routes::of(view).faults.into_iter();
    faults.filter(|fault| annotations::CLOSING_REASONS.contains(&fault.reason))
}

/// The listening addresses of Ingresses. A protocol without an address is not served.
#[derive(Clone, Copy, Debug, Default)]
pub struct IngressOptions {
    /// For HTTP.
    pub http: Option<SocketAddr>,
    /// For HTTP over TLS.
    pub https: Option<SocketAddr>,
}

/// The TLS settings besides the certificates in Secrets.
#[derive(Debug)]
pub struct IngressTls {
    /// The cryptography provider.
    pub provider: Arc<CryptoProvider>,
    /// The fallback for hosts without a certificate.
    pub default: CertifiedKey,
}

/// The state that connections share.
#[derive(Debug)]
struct Shared {
    proxy: Proxy,
    routes: RwLock<Arc<Routes>>,
}

impl Shared {
    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.read())
    }
}

/// Serves Ingresses until the member stops. The listeners are open only while Ingresses exist.
///
/// # Errors
///
/// Fails if the provider has no ciphers for any version of TLS.
pub fn serve(
    plane: Arc<DataPlane>,
    options: IngressOptions,
    tls: IngressTls,
    opens: ListenPolicy,
    ports: Arc<OpenPorts>,
) -> Result<BoxFuture<'static, ()>, rustls::Error> {
    let certificates = Arc::new(Certificates::new(tls));
    let mut config = rustls::ServerConfig::builder_with_provider(certificates.provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&certificates) as _);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let reporter = Reporter::new(&plane, COMPONENT);
    let proxy = Proxy {
        pool: backends::pool(),
        plane,
        https_port: options.https.map(|at| at.port()),
    };
    let shared = Arc::new(Shared {
        proxy,
        routes: RwLock::default(),
    });
    // From now on, a wait for an Ingress includes its listener.
    ports.listeners.send_modify(|listeners| {
        listeners.ingress.get_or_insert_default();
    });
    let ingress = Ingresses {
        shared,
        certificates,
        acceptor: TlsAcceptor::from(Arc::new(config)),
        options,
        opens,
        ports,
        open: BTreeMap::new(),
        reported: BTreeSet::new(),
        unreadable: BTreeMap::new(),
        reporter,
    };
    Ok(Box::pin(ingress.run()))
}

/// The result of the last attempt to open a listener.
struct Socket {
    listener: Listener,
    entrance: Arc<Entrance>,
    /// Also ends the connections of guests, which need no open socket.
    closes: DropGuard,
}

impl Socket {
    fn is_open(&self) -> bool {
        self.entrance.is_open
    }
}

struct Ingresses {
    shared: Arc<Shared>,
    certificates: Arc<Certificates>,
    acceptor: TlsAcceptor,
    options: IngressOptions,
    opens: ListenPolicy,
    /// The listeners, keyed by whether they use TLS.
    open: BTreeMap<bool, Socket>,
    /// Where the controller publishes its state.
    ports: Arc<OpenPorts>,
    /// The faults already reported.
    reported: BTreeSet<Fault>,
    /// The Secrets without a usable certificate, and the reasons.
    unreadable: BTreeMap<ObjectKey, String>,
    reporter: Reporter,
}

impl Ingresses {
    async fn run(mut self) {
        let plane = Arc::clone(&self.shared.proxy.plane);
        let mut views = plane.views.clone();
        let mut leads = plane.leads.clone();
        loop {
            let view = views.borrow_and_update().clone();
            let seen = changes(&view);
            let is_leader = *leads.borrow_and_update();
            self.follow(&view, is_leader).await;
            let pause = pause_after_build(view.count(&INGRESSES, None));
            drop(view);
            let changed = async {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                let changed = views.wake_when(move |view| changes(view) != seen);
                changed.await.is_ok()
            };
            let retry = Instant::now() + RETRY_AFTER;
            let is_incomplete = !self.open.values().all(Socket::is_open);
            tokio::select! {
                is_running = changed => if !is_running { return },
                changed = leads.changed() => if changed.is_err() { return },
                () = sleep_until(retry), if is_incomplete => {}
                () = plane.shutdown.cancelled() => return,
            }
        }
    }

    async fn follow(&mut self, view: &View, is_leader: bool) {
        let mut routes = Routes::of(view);
        routes.monitor_with(&self.shared.proxy.plane.traffic);
        let named: BTreeSet<&ObjectKey> = routes.secrets.values().collect_set();
        self.unreadable.retain(|secret, _| named.contains(secret));
        for secret in routes.secrets.values().collect_set() {
            // The error no longer applies once the Secret is deleted.
            if view.object(secret).is_none() {
                self.unreadable.remove(secret);
            }
        }
        let wrong = self.certificates.follow(view, &routes);
        for secret in self.certificates.readable() {
            self.unreadable.remove(&secret);
        }
        self.unreadable.extend(wrong);
        routes.report_fault(view, &self.unreadable, self.options.https.is_some());
        let may_listen = is_leader || self.opens == ListenPolicy::Always;
        let should_listen = may_listen && !routes.ingresses.is_empty();
        let faults = routes.faults.clone();
        let ingresses = routes.ingresses.clone();
        *self.shared.routes.write() = Arc::new(routes);
        if should_listen {
            self.open(view, &ingresses, is_leader).await;
        } else {
            self.open.clear();
        }
        if may_listen {
            let listeners = self.open.values().map(|socket| socket.listener.clone());
            let state = ControllerState {
                revision: view.revision(),
                served: ingresses.clone(),
                faults: faults.clone(),
                listeners: listeners.collect(),
            };
            self.ports.listeners.send_modify(|listeners| {
                listeners.node.clone_from(&self.shared.proxy.plane.node);
                listeners.ingress = Some(Arc::new(state));
            });
        }
        if is_leader {
            for fault in faults.difference(&self.reported) {
                let record = EventRecord::new(
                    &fault.ingress,
                    fault.uid.as_ref(),
                    EventType::Warning,
                    fault.reason,
                    fault.message.clone(),
                );
                self.reporter.report(&record).await;
            }
            self.reported = faults;
            let is_served = self.open.values().any(Socket::is_open);
            let served_at = if is_served {
                addresses(view)
            } else {
                Vec::new()
            };
            let mut outdated = ingresses;
            outdated.retain(|key| {
                let published = view.typed::<Published>(key);
                published.is_some_and(|it| it.addresses() != served_at)
            });
            for keys in outdated.chunks(STATUS_WRITES_MAX) {
                let mut writes = Vec::new();
                for key in keys {
                    writes.push(self.write_status(key, &served_at));
                }
                join_all(writes).await;
            }
        }
    }

    /// Opens the sockets that are not open yet.
    async fn open(&mut self, view: &View, ingresses: &[ObjectKey], is_leader: bool) {
        for (is_tls, address) in [(false, self.options.http), (true, self.options.https)] {
            let Some(address) = address else { continue };
            if self.open.get(&is_tls).is_some_and(Socket::is_open) {
                continue;
            }
            // Its entrance stays listed until the new one is.
            let earlier = self.open.remove(&is_tls);
            let is_new = earlier.is_none();
            let (closes, _entrance) = earlier.map(|it| (it.closes, it.entrance)).unzip();
            let shutdown = &self.shared.proxy.plane.shutdown;
            let closes = closes.unwrap_or_else(|| shutdown.child_token().drop_guard());
            let mut listener = Listener {
                address,
                is_tls,
                error: None,
            };
            let bound = self.ports.binder.tcp(address).await;
            if let Ok(bound) = &bound {
                listener.address = bound.local_addr().unwrap_or(address);
            }
            let port = listen::Port {
                shared: Arc::clone(&self.shared),
                number: listener.address.port(),
                acceptor: is_tls.then(|| self.acceptor.clone()),
                closed: closes.token().clone(),
            };
            let entrance = self.ports.entrances.add(Entrance {
                address: listener.address,
                protocol: Protocol::Tcp,
                is_open: bound.is_ok(),
                behind: Behind::Ingress(Box::new(listen::ForGuests::new(port.clone()))),
            });
            match bound {
                Ok(bound) => drop(coracle_os::task::spawn(listen::serve(port, bound))),
                Err(error) => {
                    let attempt = format!("listen for Ingresses on {address}");
                    let closed = closed_port("FailedToListen", &attempt, address.port(), &error);
                    // Report only the first failure, not every retry.
                    if is_new {
                        tracing::warn!(%address, %error, "Ingresses are not served here");
                        if is_leader {
                            self.failed(view, ingresses, &closed).await;
                        }
                    }
                    listener.error = Some(closed);
                }
            }
            let socket = Socket {
                listener,
                entrance,
                closes,
            };
            self.open.insert(is_tls, socket);
        }
    }

    async fn failed(&mut self, view: &View, ingresses: &[ObjectKey], closed: &ClosedPort) {
        let node = self.shared.proxy.plane.node.clone();
        for key in ingresses {
            let uid = view
                .object(key)
                .and_then(|object| object.metadata().uid.clone());
            let message = format!("node {node} {}", closed.message);
            let record = EventRecord::new(
                key,
                uid.as_ref(),
                EventType::Warning,
                closed.reason,
                message,
            );
            self.reporter.report(&record).await;
        }
    }

    /// Writes the addresses at which an Ingress is served to its status.
    async fn write_status(&self, key: &ObjectKey, ingress: &[Value]) {
        let desired = if ingress.is_empty() {
            Value::Null
        } else {
            ingress.into()
        };
        let path = format!(
            "/apis/networking.k8s.io/v1/namespaces/{}/ingresses/{}/status",
            key.namespace, key.name
        );
        let request = Request::new(Method::Patch, path, UserInfo::controller(COMPONENT))
            .content_type("application/merge-patch+json")
            .json(json!({"status": {"loadBalancer": {"ingress": desired}}}));
        if let Some(status) = self.shared.proxy.plane.api.respond(request).await.failure() {
            tracing::debug!(%status, ingress = %key, "cannot update the Ingress status");
        }
    }
}

/// The status of an Ingress.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Published {
    status: Value,
}

impl Published {
    fn addresses(&self) -> &[Value] {
        items(&self.status["loadBalancer"], "ingress")
    }
}

fn pause_after_build(ingresses: usize) -> Duration {
    Duration::from_millis((ingresses / INGRESSES_PER_PAUSE_MILLI) as u64).min(PAUSE_MAX)
}

/// Returns the external IPs of the Ready nodes, or their internal IPs if none has one. Workers are
/// excluded, because they do not serve Ingresses.
fn addresses(view: &View) -> Vec<Value> {
    let nodes: Vec<Value> = view
        .list(&NODES, None)
        .filter(|node| !is_fake(node))
        .filter(|node| !node.metadata().labels.contains_key(WORKER_ROLE))
        .map(|node| node.value(None))
        .collect();
    let is_ready = |node: &&Value| Node(node).is_ready();
    let of_type = |desired: &str| -> BTreeSet<String> {
        let all = nodes
            .iter()
            .filter(is_ready)
            .flat_map(|n| n["status"]["addresses"].as_array().into_iter().flatten());
        all.filter(|address| address["type"] == desired)
            .filter_map(|address| address["address"].as_str().map(str::to_owned))
            .collect()
    };
    let outside = of_type("ExternalIP");
    let all = if outside.is_empty() {
        of_type("InternalIP")
    } else {
        outside
    };
    all.into_iter()
        .map(|address| json!({ "ip": address }))
        .collect()
}

/// The revisions that the rules and statuses depend on.
fn changes(view: &View) -> [Revision; 6] {
    [
        INGRESSES,
        INGRESS_CLASSES,
        SERVICES,
        SECRETS,
        NODES,
        SETTINGS,
    ]
    .map(|resource| view.last_change(&resource))
}
