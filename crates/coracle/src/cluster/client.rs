//! The `kube::Client`s of a cluster, which call a member's router without a socket.

use std::convert::Infallible;
use std::sync::Arc;

use coracle_api::UserInfo;
use coracle_engine::unavailable;
use coracle_raft::MemberId;

use super::servers::Servers;
use super::spin::SpinDetector;
use super::{Cluster, ClusterMember, ClusterResult};
use crate::http::{Trusted, body, respond};

impl Cluster {
    /// A `kube::Client` that talks to the cluster without a socket, as the user `admin`.
    ///
    /// Each request goes to a running member of this process, so the client survives a failover. A
    /// watch ends with its member, and kube's watcher resumes it on another. While no member runs,
    /// a request fails after 100 ms with a 503.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use coracle::{Cluster, ClusterClock};
    /// # let cluster = Cluster::builder().clock(ClusterClock::Virtual).start().await?;
    /// use k8s_openapi::api::core::v1::Namespace;
    ///
    /// let namespaces = kube::Api::<Namespace>::all(cluster.client());
    /// assert!(namespaces.get_opt("default").await?.is_some());
    /// # Ok(()) }
    /// ```
    pub fn client(&self) -> kube::Client {
        self.client_of(None)
    }

    fn client_of(&self, member: Option<MemberId>) -> kube::Client {
        let connector = self.connector();
        let service = tower::service_fn(move |request| {
            let connector = connector.clone();
            Box::pin(
                async move { Ok::<_, Infallible>(connector.send(member, "admin", request).await) },
            )
        });
        kube::Client::new(service, "default")
    }

    pub(crate) fn connector(&self) -> Connector {
        Connector {
            servers: Arc::clone(&self.servers),
            spin: Arc::clone(&self.spin),
        }
    }
}

/// The way of a client in this process to the members.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    servers: Arc<Servers>,
    spin: Arc<SpinDetector>,
}

impl Connector {
    /// Sends an administrator's request to one member, or to any.
    pub(crate) async fn send(
        &self,
        member: Option<MemberId>,
        user: &str,
        request: http::Request<kube::client::Body>,
    ) -> http::Response<axum::body::Body> {
        self.spin.note(|| {
            let query = crate::http::query(request.uri().query().unwrap_or_default());
            super::spin::name(request.method().as_str(), request.uri().path(), &query)
        });
        let mut request = request.map(axum::body::Body::new);
        request
            .extensions_mut()
            .insert(Trusted(UserInfo::admin(user)));
        match self.servers.connect(member).await {
            Ok(server) => respond(server, request).await,
            Err(refusal) => body::plain(unavailable(&refusal.to_string()).into()),
        }
    }

    /// The newest view of the member that answers.
    pub(crate) fn view(&self) -> coracle_store::View {
        self.servers.best().replica.view()
    }
}

impl ClusterMember<'_> {
    /// A `kube::Client` of this member alone, without a socket, as the user `admin`.
    ///
    /// While the member is stopped, a request fails after 100 ms with a 503. The client works again
    /// after a restart.
    ///
    /// # Errors
    ///
    /// When the member is not running.
    pub fn client(&self) -> ClusterResult<kube::Client> {
        self.server().map(|_| self.cluster.client_of(Some(self.id)))
    }
}
