//! The host's connections to Services and pods, and the publication of its own Services.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_network::dialer::dial_from_host;
use coracle_runtime::Destination;
use coracle_runtime_function::{Connection, connection};
use futures_util::future::BoxFuture;

use super::MemberSet;
use crate::services;

/// How often startup retries a host Service until it responds.
const SERVICE_RETRY: Duration = Duration::from_millis(10);

impl MemberSet {
    pub fn dialer(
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
                connection(dial_from_host(server.api.data_plane(), &to).await, &stopped)
            })
        }
    }

    /// Applies the objects of `ClusterBuilder::service`, and waits until each Service accepts
    /// connections.
    ///
    /// An unresponsive Service does not fail the start, because the user needs a running cluster to
    /// fix the cause, such as a taint.
    pub(crate) async fn publish_services(&self, timeout: Duration) -> ClusterResult<()> {
        let names = &self.process.settings.services;
        for (name, request) in names
            .iter()
            .flat_map(|name| services::applications(name).map(|request| (name, request)))
        {
            if let Some(status) = self.server().api.respond(request).await.failure() {
                let message = format!(
                    "the host's Service {name:?} cannot be applied: {}",
                    status.message
                );
                return Err(Error::new(ErrorKind::Api, message));
            }
        }
        let deadline = tokio::time::Instant::now() + timeout;
        let dial = self.dialer();
        for name in names {
            let to = Destination {
                host: name.clone(),
                port: services::PORT,
            };
            while let Err(error) = dial(to.clone()).await {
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
