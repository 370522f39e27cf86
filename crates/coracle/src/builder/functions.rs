//! Options that run the host's own code in the cluster: functions as containers, and tower services
//! as Services.

use bytes::Bytes;
use coracle_member::services;
use coracle_runtime_function::{BoxError, Context, Function, IntoExitCode};
use http::{Request, Response};
use hyper::body::Incoming;

use crate::ClusterBuilder;

impl ClusterBuilder {
    /// Registers an async function under an image name. The function is called each time a
    /// container with that image starts.
    ///
    /// The return value becomes the exit code (see [`IntoExitCode`]), and a panic counts as a crash
    /// with code 101. The [`Context`] gives access to the container's arguments, environment,
    /// volumes, log and network. The scheduler only places such pods on members that have the
    /// function.
    ///
    /// The function is trusted code that runs on the host's own async runtime. It must not block,
    /// and CPU and memory limits do not apply to it. It needs no WebAssembly runtime. Under virtual
    /// time, registering a function gives the cluster a node. Registering the same name again
    /// replaces the earlier function.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), coracle::Error> {
    /// # use std::time::Duration;
    /// use coracle::{Cluster, ClusterClock};
    ///
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .function("greeter", async |context| {
    ///         context.log(format_args!("Hello from {}", context.pod_name()));
    ///     })
    ///     .start()
    ///     .await?;
    ///
    /// let pod = "
    /// apiVersion: v1
    /// kind: Pod
    /// metadata:
    ///   name: hello
    /// spec:
    ///   restartPolicy: Never
    ///   containers:
    ///     - name: main
    ///       image: greeter
    /// ";
    /// cluster.apply(pod).await?;
    /// cluster.wait_for("pod/hello", "phase=Succeeded", Duration::from_secs(10)).await?;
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

    /// Exposes a tower service, such as an axum router, as the Service `name` on port 80 in the
    /// `default` namespace.
    ///
    /// [`Self::start`] applies a Service and a DaemonSet with that name, and waits until the
    /// Service responds. Each member that registered the service runs one pod, which serves it like
    /// [`Context::serve`]. For other ports or namespaces, call that method from a
    /// [`Self::function`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use axum::{Router, routing::get};
    /// use coracle::{Cluster, ClusterClock};
    ///
    /// let stock = Router::new().route("/apples", get(async || "12"));
    /// let cluster = Cluster::builder()
    ///     .clock(ClusterClock::Virtual)
    ///     .service("stock", stock)
    ///     .start()
    ///     .await?;
    /// let response = cluster.http_client().get("http://stock/apples").await?;
    /// assert_eq!(response.body(), "12");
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
