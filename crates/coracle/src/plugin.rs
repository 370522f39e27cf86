//! Plugins: WebAssembly components that the host deploys, calls, updates and removes by name.
//!
//! ```
//! use coracle::Cluster;
//!
//! // A real host would write `coracle::bindgen!(Pricing in "pricing.wit")`.
//! coracle::bindgen!(Pricing {
//!     inline: "package acme:shop; world pricing { export quote: func(count: u32) -> u32; }",
//! });
//!
//! // A component in any language works. This one charges 150 cents a piece.
//! const PRICING: &str = r#"(component
//!     (core module $m
//!         (func (export "f") (param i32) (result i32) (i32.mul (local.get 0) (i32.const 150))))
//!     (core instance $i (instantiate $m))
//!     (func (export "quote") (param "count" u32) (result u32) (canon lift (core func $i "f"))))"#;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let cluster = Cluster::builder().start().await?;
//!     let pricing = cluster
//!         .plugin::<Pricing>("acme/pricing")
//!         .wasm(PRICING)
//!         .memory(32 << 20)
//!         .fuel(1_000_000)
//!         .deploy()
//!         .await?;
//!
//!     let quote = pricing.call(async |p, store| p.call_quote(store, 3).await);
//!     assert_eq!(quote.await?, 450);
//!
//!     // A component that doesn't fit is refused, and the old version keeps serving.
//!     assert!(pricing.update(PRICING.replace("quote", "guess")).await.is_err());
//!     pricing.update(PRICING.replace("150", "200")).await?;
//!
//!     // Each call can report what it has used.
//!     let quote = pricing.call(async |p, store| p.call_quote(store, 3).await);
//!     let quote = quote.metered().await?;
//!     assert_eq!(quote.value, 600);
//!     assert!(quote.usage.fuel > Some(0));
//!
//!     pricing.remove().await?;
//!     cluster.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! A plugin has no network, no files and no credentials, and its memory and time are limited.
//! [`PluginBuilder`] lists the defaults, and grants more. To offer your own functions to plugins,
//! see the [`component`](crate::component) module.
//!
//! Each plugin is an ordinary Deployment with the label `coracle.dev/plugin`, so kubectl, the
//! dashboard and `coracle why` work as usual. `docs/guides/embedding.md` is a tutorial, and
//! `docs/reference/plugins.md` is the reference.

mod access;
mod api;
mod bindings;
mod builder;
mod check;
mod error;
mod lifecycle;
pub(crate) mod locks;
mod name;
mod objects;
mod origin;
mod rollout;
mod spec;
pub(crate) mod status;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
pub use coracle_api::annotations::calls::InstanceReuse as Instances;
use coracle_runtime_wasm::wasmtime;

pub use self::bindings::Bindings;
pub use self::builder::PluginBuilder;
pub use self::error::{PluginError, PluginErrorKind};
pub use self::spec::FileAccess;
pub use self::status::PluginStatus;

use self::lifecycle::{Initializer, Lifecycle};
use self::name::PluginName;
use crate::component::{Call, CallStore, ComponentClient};
use crate::{Cluster, ClusterResult, ContainerMetrics, Logs};

/// A handle to a plugin that implements the world `B`. See [the module](self) for an example.
///
/// The handle is cheap to clone, and can be shared between threads. It refers to the plugin by
/// name, so it always reaches the current version, whichever host deployed that. Dropping it leaves
/// the plugin running, and keeping it does not keep the cluster alive.
pub struct Plugin<B> {
    lifecycle: Arc<Lifecycle>,
    client: ComponentClient,
    bindings: PhantomData<fn() -> B>,
}

impl<B> Clone for Plugin<B> {
    fn clone(&self) -> Self {
        self.with_world()
    }
}

impl<B> fmt::Debug for Plugin<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plugin({})", self.lifecycle.name)
    }
}

impl<B> Plugin<B> {
    /// Returns a handle that calls the same plugin through the bindings of another world. Updates
    /// through it are still checked against the world of this handle.
    ///
    /// This lets an API grow: deploy plugins with the oldest world that you accept, and use a newer
    /// one if the plugin [implements](Self::implements) it. A call fails with
    /// [`Invalid`](crate::component::CallErrorKind::Invalid) if any function of `W` is missing.
    pub fn with_world<W>(&self) -> Plugin<W> {
        Plugin {
            lifecycle: Arc::clone(&self.lifecycle),
            client: self.client.clone(),
            bindings: PhantomData,
        }
    }

    /// Asks whether the current version has all functions of the world `W`, with the right types.
    /// Like any call, this takes an instance.
    pub fn implements<W: Bindings>(&self) -> Call<'_, bool> {
        self.client
            .call(|mut store, instance| async move { Ok(W::load(&mut store, &instance).is_ok()) })
    }
}

impl<B: Bindings> Plugin<B> {
    /// Creates a handle to a plugin that need not exist.
    fn new(
        cluster: &Cluster,
        name: &str,
        initializer: Option<Initializer>,
    ) -> Result<Self, PluginError> {
        let name = PluginName::parse(name)?;
        let client = cluster.component(&name.target())?;
        Ok(Self {
            client: client.described_as(format!("the plugin {name}"), objects::takes_calls),
            lifecycle: Arc::new(Lifecycle::new(cluster, name, B::WORLD, initializer)),
            bindings: PhantomData,
        })
    }

    /// Creates a handle to an existing plugin.
    pub(crate) async fn find(cluster: &Cluster, name: &str) -> Result<Self, PluginError> {
        let plugin = Self::new(cluster, name, None)?;
        plugin.lifecycle.check_exists().await?;
        Ok(plugin)
    }

    /// Returns the plugin's namespace.
    pub fn namespace(&self) -> &str {
        &self.lifecycle.name.namespace
    }

    /// Returns the plugin's name within its namespace.
    pub fn name(&self) -> &str {
        &self.lifecycle.name.name
    }

    /// Calls the plugin. `closure` receives the bindings and the store of an instance, and should
    /// call one function and return its result.
    ///
    /// Await the [`Call`] to get that result, or first give it a timeout, a fuel budget or a
    /// context. A trap or an exceeded limit fails only this call.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use coracle::component::CallError;
    /// # use coracle::plugin::Plugin;
    /// # coracle::bindgen!(Pricing {
    /// #     inline: "package acme:shop;
    /// #         world pricing { export quote: func(sku: string, count: u32) -> u64; }",
    /// # });
    /// async fn price(pricing: &Plugin<Pricing>, sku: String) -> Result<u64, CallError> {
    ///     pricing
    ///         .call(async move |p, store| p.call_quote(store, &sku, 3).await)
    ///         .timeout(Duration::from_millis(200))
    ///         .await
    /// }
    /// # fn main() {}
    /// ```
    ///
    /// The call prefers a replica on this member. There, the closure may also call several
    /// functions (pass `&mut store`) and use resources and streams. [`ComponentClient::call`]
    /// describes what cannot cross members.
    ///
    /// A long call moves to another thread, so the closure must own its input. To borrow it
    /// instead, see [`Self::call_borrowing`].
    pub fn call<R, F>(
        &self,
        closure: impl FnOnce(Arc<B>, CallStore) -> F + Send + 'static,
    ) -> Call<'_, R>
    where
        F: Future<Output = wasmtime::Result<R>> + Send + 'static,
        R: Send + 'static,
    {
        self.client.call(move |mut store, instance| async move {
            let bindings = store.bindings(|store| B::load(store, &instance))?;
            closure(bindings, store).await
        })
    }

    /// Like [`Self::call`], but the closure may borrow its input.
    ///
    /// ```
    /// # use coracle::component::CallError;
    /// # use coracle::plugin::Plugin;
    /// # coracle::bindgen!(Filter {
    /// #     inline: "package acme:mail; world filter { export score: func(text: string) -> u32; }",
    /// # });
    /// async fn score(filter: &Plugin<Filter>, text: &str) -> Result<u32, CallError> {
    ///     filter.call_borrowing(async |p, store| p.call_score(store, text).await).await
    /// }
    /// # fn main() {}
    /// ```
    ///
    /// A borrow cannot leave its task, so the plugin runs on the caller's task for the whole call,
    /// and yields every one or two milliseconds. All limits apply. Prefer [`Self::call`] if a
    /// plugin that computes for long must not take time from the caller's thread.
    ///
    /// The call must not block the caller's thread. If the replica is on this member, the call
    /// therefore fails with [`Invalid`](crate::component::CallErrorKind::Invalid) when the plugin
    /// has files or imports a blocking interface. On the system clock, it also fails when it is
    /// made from a host function or from the closure of another call.
    pub fn call_borrowing<'a, R, F>(
        &'a self,
        closure: impl FnOnce(Arc<B>, CallStore) -> F + Send + 'a,
    ) -> Call<'a, R>
    where
        F: Future<Output = wasmtime::Result<R>> + Send + 'a,
        R: Send + 'static,
    {
        self.client
            .call_borrowing(move |mut store, instance| async move {
                let bindings = store.bindings(|store| B::load(store, &instance))?;
                closure(bindings, store).await
            })
    }

    /// Returns the untyped client, for calls with dynamic values or in the WAVE notation.
    pub fn client(&self) -> &ComponentClient {
        &self.client
    }

    /// Replaces the plugin's component, and keeps its settings. No call fails because of an update.
    ///
    /// Once this returns, calls on this member reach only the new version, and the old version's
    /// image is gone. Dropping the future does not stop an update that has begun.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`PluginBuilder::deploy`], and with
    /// [`PluginErrorKind::NotFound`] if the plugin has been removed. An
    /// [initialized](PluginBuilder::initialize) plugin needs the handle from its `deploy`.
    pub async fn update(&self, component: impl AsRef<[u8]>) -> Result<(), PluginError> {
        let component = Bytes::copy_from_slice(component.as_ref());
        self.lifecycle.install(component, None).await
    }

    /// Removes the plugin with its objects, its image, its logs and its keys. Its namespace stays.
    ///
    /// This waits for running calls to finish. Later calls fail with
    /// [`CallErrorKind::NotFound`](crate::component::CallErrorKind::NotFound). Dropping the future
    /// does not stop a removal that has begun.
    ///
    /// # Errors
    ///
    /// Fails with [`PluginErrorKind::NotFound`] if the plugin has already been removed, and with
    /// [`PluginErrorKind::NotAPlugin`] if another Deployment has taken its name.
    pub async fn remove(&self) -> Result<(), PluginError> {
        self.lifecycle.remove().await
    }

    /// Returns the plugin's version and health.
    ///
    /// # Errors
    ///
    /// Fails with [`PluginErrorKind::NotFound`] if the plugin has been removed.
    pub async fn status(&self) -> Result<PluginStatus, PluginError> {
        self.lifecycle.status().await
    }

    /// Selects the log of all replicas, to read or follow. It has the plugin's standard output and
    /// error, and a backtrace for each failed call. An update starts a new log.
    pub fn logs(&self) -> Logs {
        Logs::new(self.lifecycle.connector(), self.lifecycle.name.target())
    }

    /// Returns the recent CPU and memory use of each replica, like [`Cluster::metrics`]. For the
    /// use of a single call, see [`Call::metered`].
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Cluster::metrics`].
    pub async fn metrics(&self) -> ClusterResult<Vec<ContainerMetrics>> {
        ContainerMetrics::read(self.lifecycle.connector(), self.lifecycle.name.target()).await
    }
}
