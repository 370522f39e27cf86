//! The host in its cluster's network: its connections to Services and pods, and its own Services.

use std::io;

use coracle_runtime::Destination;
use coracle_runtime_function::{Connection, HttpClient, http_client};

use super::Cluster;

impl Cluster {
    /// Opens a TCP connection to a Service or a pod, on any member. Within this process it uses no
    /// socket.
    ///
    /// | `host` | leads to |
    /// | --- | --- |
    /// | `web`, `web.shop`, `web.shop.svc.cluster.local` | a ready pod of the Service; the namespace is `default` unless named |
    /// | `web-0.shop.pod` | the pod `web-0` in the namespace `shop`, ready or not |
    /// | `10.42.0.130` | the Service or the pod with this address |
    ///
    /// A connection wakes a Service that was scaled to zero. NetworkPolicies treat the host as a
    /// node. The module [`function`](crate::function) has an example.
    ///
    /// # Errors
    ///
    /// When the cluster has no such name. `ConnectionRefused` when no pod is ready, nothing
    /// listens, or no member runs.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<Connection> {
        self.members.dialer()(Destination {
            host: host.to_owned(),
            port,
        })
        .await
    }

    /// An HTTP client for Services and pods, with the hosts of [`Self::connect`]. It survives a
    /// failover.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use axum::{Router, routing::post};
    /// # let router = Router::new().route("/shout", post(async |text: String| text.to_uppercase()));
    /// # let cluster = coracle::Cluster::builder().clock(coracle::ClusterClock::Virtual).service("web", router).start().await?;
    /// let request = http::Request::post("http://web/shout").body("hello".to_owned())?;
    /// let response = cluster.http_client().fetch(request).await?;
    /// assert_eq!((response.status().as_u16(), response.body().as_ref()), (200, b"HELLO".as_slice()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn http_client(&self) -> HttpClient {
        http_client(self.members.dialer())
    }
}
