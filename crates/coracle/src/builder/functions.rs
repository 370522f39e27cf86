//! The options that make the host a part of its cluster: functions as containers, and tower
//! services as Services.

use bytes::Bytes;
use coracle_member::services;
use coracle_runtime_function::{BoxError, Context, Function, IntoExitCode};
use http::{Request, Response};
use hyper::body::Incoming;

use crate::ClusterBuilder;

impl ClusterBuilder {
    /// Registers an async function under an image name. Each start of a container with that image
    /// calls it.
    ///
    /// Its result is the exit code ([`IntoExitCode`]), and a panic is a crash with code 101. The
    /// [`Context`] has the container's arguments, environment, volumes, log and network. The
    /// scheduler places such pods only on members that have the function.
    ///
    /// The function is trusted code on the host's own runtime: it must not block, and no limit of
    /// CPU or memory stops it. It needs no WebAssembly runtime, and gives a cluster under virtual
    /// time a node. A later function replaces one of the same name.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), coracle::Error> {
    /// use coracle::{Cluster, ClusterClock};
    ///
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .function("greeter", async |context| context.log(format_args!("Hello from {}", context.pod_name())))
    ///     .start()
    ///     .await?;
    /// cluster.apply("{apiVersion: v1, kind: Pod, metadata: {name: hello},
    ///                 spec: {restartPolicy: Never, containers: [{name: main, image: greeter}]}}").await?;
    /// cluster.wait_for("pod/hello", "phase=Succeeded", std::time::Duration::from_secs(10)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn function<F>(
        mut self,
        image: impl Into<String>,
        function: impl Fn(Context) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output: IntoExitCode> + Send + 'static,
    {
        self.config
            .functions
            .push((image.into(), Function::new(function)));
        self
    }

    /// Makes a tower service, such as an axum router, the Service `name` on port 80 in the
    /// namespace `default`.
    ///
    /// [`Self::start`] applies the Service and a DaemonSet of that name, and waits until the
    /// Service answers. Each member that made this call runs one pod, which serves as
    /// [`Context::serve`] does. For other ports or namespaces, use that method in a
    /// [`Self::function`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use axum::{Router, routing::get};
    /// use coracle::{Cluster, ClusterClock};
    ///
    /// let stock = Router::new().route("/apples", get(async || "12"));
    /// let cluster = Cluster::builder().clock(ClusterClock::Virtual).service("stock", stock).start().await?;
    /// assert_eq!(cluster.http_client().get("http://stock/apples").await?.body(), "12");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn service<S, B>(mut self, name: impl Into<String>, service: S) -> Self
    where
        S: tower::Service<
                Request<Incoming>,
                Response = Response<B>,
                Error: Into<BoxError>,
                Future: Send,
            >,
        S: Clone + Send + Sync + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let name = name.into();
        let image = services::image(&name);
        self.config.services.insert(name);
        self.function(image, move |context: Context| {
            let service = service.clone();
            async move { context.serve(services::PORT, service).await }
        })
    }
}
