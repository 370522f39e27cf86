//! The `kube::Client`s of a cluster, which call a member's router without a socket.

use coracle_manifest::{AcceptsTyped, Manifest};
#[cfg(feature = "testing")]
use coracle_search::client::{TestClient, boxed};

use super::{Cluster, ClusterMember, ClusterResult};

/// Marks kube's resources as manifests.
#[derive(Debug)]
#[expect(unnameable_types, reason = "the compiler infers it")]
pub struct KubeResource;

impl<K: kube::Resource> AcceptsTyped<KubeResource, K> for Manifest {}

impl Cluster {
    /// Returns a `kube::Client` that talks to the cluster in-process, as the user `admin`.
    ///
    /// Each request goes to a running member of this process, so the client survives a failover. A
    /// watch ends when its member stops, and kube's watcher resumes it on another. While no member
    /// is running, requests fail with a 503 after 100 ms.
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
        kube::Client::new(self.api(), "default")
    }
}

impl ClusterMember<'_> {
    /// Returns a `kube::Client` that talks only to this member, in-process, as the user `admin`.
    ///
    /// While the member is stopped, requests fail with a 503 after 100 ms. The client works again
    /// once the member restarts.
    ///
    /// # Errors
    ///
    /// Fails if the member is not running.
    pub fn client(&self) -> ClusterResult<kube::Client> {
        self.server()
            .map(|_| kube::Client::new(self.api(), "default"))
    }
}

#[cfg(feature = "testing")]
impl Cluster {
    /// Returns a [`TestClient`] with this user name.
    pub fn test_client(&self, user: &str) -> TestClient {
        TestClient::new(self.members.connector(), user)
    }

    /// Runs a controller with a new [`TestClient`] until the returned client is dropped.
    ///
    /// The function's future represents the controller's process. After a
    /// [crash](crate::testing::Fault::crash), a panic or a return, the function is called again
    /// with a new client. The old client then sends no more requests, even from tasks that the
    /// controller spawned.
    ///
    /// If the function has panicked, dropping the returned client panics too, which fails the test.
    pub fn controller<F>(
        &self,
        user: &str,
        controller: impl Fn(kube::Client) -> F + Send + Sync + 'static,
    ) -> TestClient
    where
        F: Future<Output: std::fmt::Debug> + Send + 'static,
    {
        self.test_client(user).running(boxed(controller))
    }
}
