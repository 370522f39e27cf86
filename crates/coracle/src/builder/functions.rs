//! The options that make the host a part of its cluster: functions as containers, and tower
//! services as Services.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_runtime::canonical_image_name;
use coracle_runtime_function::{BoxError, Context, Function, IntoExitCode};
use http::{Request, Response};
use hyper::body::Incoming;

use crate::{ClusterBuilder, services};

/// The most functions of a host. Each name is in an annotation of its Node.
const FUNCTIONS_MAX: usize = 256;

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
        self.functions.push((image.into(), Function::new(function)));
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
        self.services.insert(name);
        self.function(image, move |context: Context| {
            let service = service.clone();
            async move { context.serve(services::PORT, service).await }
        })
    }

    /// The functions by their canonical image names. The error names a function or a Service that
    /// the node could not run.
    pub(crate) fn checked_functions(&self) -> Result<BTreeMap<String, Function>, String> {
        let is_valid = |name: &str| {
            coracle_api::selector::is_dns_label(name) && name.starts_with(char::is_alphabetic)
        };
        if let Some(name) = self.services.iter().find(|name| !is_valid(name)) {
            return Err(format!(
                "{name:?} cannot be the name of a Service: at most 63 lower case letters, digits and '-', from a letter on"
            ));
        }
        let mut functions = BTreeMap::new();
        for (image, function) in &self.functions {
            let name = canonical_image_name(image)
                .map_err(|why| format!("the function {image:?} needs an image name: {why}"))?;
            if self
                .images
                .iter()
                .any(|other| canonical_image_name(&other.name).as_ref() == Ok(&name))
            {
                return Err(format!(
                    "{image:?} names both a function and a WebAssembly image"
                ));
            }
            if self.nodes == Some(0) {
                return Err(format!(
                    "the function {image:?} needs a real node: leave out `nodes(0)`"
                ));
            }
            functions.insert(name, function.clone());
        }
        if functions.len() > FUNCTIONS_MAX {
            return Err(format!(
                "a host has at most {FUNCTIONS_MAX} functions and services"
            ));
        }
        Ok(functions)
    }
}
