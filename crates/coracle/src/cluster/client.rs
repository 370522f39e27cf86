//! The `kube::Client`s of a cluster, which call a member's router without a socket.

use std::convert::Infallible;
use std::fmt;

use coracle_raft::MemberId;
use coracle_testing::client::{TestClient, boxed};

use super::{Cluster, ClusterMember, ClusterResult};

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
        let connector = self.members.connector();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let request = request.map(axum::body::Body::new);
            let connector = connector.clone();
            Box::pin(
                async move { Ok::<_, Infallible>(connector.send(member, "admin", request).await) },
            )
        });
        kube::Client::new(service, "default")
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

impl Cluster {
    /// A [`TestClient`] with this user name.
    pub fn test_client(&self, user: &str) -> TestClient {
        TestClient::new(self.members.connector(), user)
    }

    /// Runs a controller with the client of a new [`TestClient`], until that is dropped.
    ///
    /// The function's future stands for the controller's process. After a [crash](Fault::crash), a
    /// panic or a return, the function gets a new client. The old client then sends nothing more,
    /// even from tasks that the controller has spawned.
    pub fn controller<F>(
        &self,
        user: &str,
        controller: impl Fn(kube::Client) -> F + Send + Sync + 'static,
    ) -> TestClient
    where
        F: Future<Output: fmt::Debug> + Send + 'static,
    {
        self.test_client(user).running(boxed(controller))
    }
}
