//! The host in its cluster's network: its connections to Services and pods, and its own Services.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_network::dialer::dial_from_host;
use coracle_runtime::Destination;
use coracle_runtime_function::{Connection, HttpClient, connection, http_client};
use futures_util::future::BoxFuture;

use super::{Cluster, ClusterResult};
use crate::{Error, ErrorKind, services};

/// How often a start tries a Service of the host until it answers.
const SERVICE_RETRY: Duration = Duration::from_millis(10);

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
        self.dialer()(Destination {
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
        http_client(self.dialer())
    }

    fn dialer(
        &self,
    ) -> impl Fn(Destination) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync + use<>
    {
        let servers = Arc::clone(&self.servers);
        let spin = Arc::clone(&self.spin);
        let stopped = self.process.shutdown.clone();
        move |to| {
            let servers = Arc::clone(&servers);
            let spin = Arc::clone(&spin);
            let stopped = stopped.clone();
            Box::pin(async move {
                spin.note(|| format!("CONNECT {}:{}", to.host, to.port));
                let server = servers.connect(None).await?;
                connection(dial_from_host(&server.api.data_plane, &to).await, &stopped)
            })
        }
    }

    /// Applies the objects of [`crate::ClusterBuilder::service`], and waits until each Service
    /// takes connections.
    ///
    /// A Service that stays silent does not fail the start: only a running cluster lets its user
    /// remove the cause, such as a taint.
    pub(crate) async fn publish_services(&self, patience: Duration) -> ClusterResult<()> {
        let names = &self.process.settings.services;
        for (name, request) in names
            .iter()
            .flat_map(|name| services::applications(name).map(|request| (name, request)))
        {
            if let Some(status) = self.request(request).await.failure() {
                let message = format!(
                    "the host's Service {name:?} cannot be applied: {}",
                    status.message
                );
                return Err(Error::new(ErrorKind::Api, message));
            }
        }
        let deadline = tokio::time::Instant::now() + patience;
        for name in names {
            while let Err(error) = self.connect(name, services::PORT).await {
                if tokio::time::Instant::now() >= deadline {
                    tracing::warn!(name, %error, "a Service of the host does not answer; `coracle why` explains its DaemonSet");
                    break;
                }
                tokio::time::sleep(SERVICE_RETRY).await;
            }
        }
        Ok(())
    }
}
