//! A cluster in the tests' own process, with a socket for kubectl. It is for tests that ask the
//! API, and do nothing to the program around it.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle::ClusterBuilder;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use super::address::Address;
use super::names::unique;
use super::panics;
use super::user::User;

/// How long threads of a cluster that has stopped may go on.
const END_WAIT: Duration = Duration::from_secs(1);

/// A running cluster in memory, stopped with the value. Its user has its files.
pub(crate) struct Embedded {
    user: User,
    address: Address,
    /// Present until the value is dropped.
    running: Option<(coracle::Cluster, Runtime)>,
}

impl Deref for Embedded {
    type Target = User;

    fn deref(&self) -> &User {
        &self.user
    }
}

impl Embedded {
    /// One node that runs WebAssembly, with the images of the binary.
    #[track_caller]
    pub(crate) fn up() -> Self {
        Self::with(|builder, _| builder)
    }

    /// No node: an API server and its controllers.
    #[track_caller]
    pub(crate) fn without_nodes() -> Self {
        Self::with(|builder, _| builder.nodes(0))
    }

    /// The same, set up further: `set` is told the address that is the cluster's alone.
    #[track_caller]
    pub(crate) fn with(set: impl FnOnce(ClusterBuilder, Ipv4Addr) -> ClusterBuilder) -> Self {
        let user = User::new();
        let address = Address::claim();
        let mut builder = coracle::Cluster::builder().listen(SocketAddr::new(address.ip.into(), 0));
        for (name, bytes) in coracle_cli::BUILTIN_IMAGES {
            builder = builder.image(*name, *bytes);
        }
        let name = format!("{}{}", panics::CLUSTER, unique());
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name(name)
            .enable_all()
            .build();
        let runtime = runtime.expect("a runtime starts");
        let cluster = runtime
            .block_on(set(builder, address.ip).start())
            .expect("the cluster starts");
        user.write("kubeconfig", &kubeconfig(&cluster));
        Self {
            user,
            address,
            running: Some((cluster, runtime)),
        }
    }

    /// The address that the cluster listens at, and opens node ports at: no other test has it.
    pub(crate) fn ip(&self) -> Ipv4Addr {
        self.address.ip
    }

    /// The cluster itself.
    pub(crate) fn cluster(&self) -> &coracle::Cluster {
        let (cluster, _) = self
            .running
            .as_ref()
            .expect("it runs as long as this value lives");
        cluster
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        if let Some((cluster, runtime)) = self.running.take() {
            runtime.block_on(cluster.shutdown());
            runtime.shutdown_timeout(END_WAIT);
        }
    }
}

/// As `coracle up` writes it.
fn kubeconfig(cluster: &coracle::Cluster) -> String {
    let server = format!("https://{}", cluster.address().expect("it listens"));
    let authority = STANDARD.encode(cluster.ca_certificate());
    let entry = json!({"server": server, "certificate-authority-data": authority, "disable-compression": true});
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "coracle",
        "clusters": [{"name": "coracle", "cluster": entry}],
        "contexts": [{"name": "coracle", "context": {"cluster": "coracle", "user": "coracle"}}],
        "users": [{"name": "coracle", "user": {"token": cluster.token()}}],
    })
    .to_string()
}
