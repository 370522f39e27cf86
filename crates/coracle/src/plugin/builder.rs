//! The settings of a plugin, as the host writes them.

use std::fmt;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_runtime_wasm::{CallStore, Job, wasmtime};

use super::bindings::Bindings;
use super::error::PluginError;
use super::lifecycle::Initializer;
use super::spec::{Directory, FileAccess, Settings, without_version};
use super::{Instances, Plugin};
use crate::Cluster;

/// Configures and deploys a plugin. [`Cluster::plugin`] creates it.
///
/// | by default, a plugin has | to change that |
/// | --- | --- |
/// | 64 MiB of memory for each call | [`memory`](Self::memory) |
/// | ten seconds for each call | [`timeout`](Self::timeout) |
/// | no counting of fuel | [`fuel`](Self::fuel) |
/// | a new instance for each call | [`instances`](Self::instances) |
/// | as many calls at once as memory allows, up to 500 | [`concurrency`](Self::concurrency) |
/// | one replica, preferably on this member | [`replicas`](Self::replicas) |
/// | no environment variable but `HOSTNAME` | [`env`](Self::env) |
/// | none of the host's restricted interfaces | [`grant`](Self::grant) |
/// | no network | [`allow_host`](Self::allow_host) |
/// | no files | [`disk`](Self::disk), [`directory`](Self::directory) |
/// | no key-value store | [`key_value`](Self::key_value) |
///
/// A plugin never gets a ServiceAccount token, and can never listen on a socket.
///
/// ```
/// # use std::time::Duration;
/// # use coracle::plugin::Instances;
/// # use coracle::{Cluster, ClusterClock};
/// # coracle::bindgen!(Pricing {
/// #     inline: "package acme:shop; world pricing { export quote: func() -> u32; }",
/// # });
/// # const COMPONENT: &str = r#"(component
/// #     (core module $m (func (export "f") (result i32) (i32.const 150)))
/// #     (core instance $i (instantiate $m))
/// #     (func (export "quote") (result u32) (canon lift (core func $i "f"))))"#;
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = Cluster::builder().clock(ClusterClock::Virtual).nodes(1).start().await?;
/// let pricing = cluster
///     .plugin::<Pricing>("acme/pricing")
///     .wasm(COMPONENT)
///     .memory(16 << 20)
///     .timeout(Duration::from_millis(500))
///     .instances(Instances::Pooled)
///     .env("CURRENCY", "EUR")
///     .allow_host("https://rates.example.com")
///     .deploy()
///     .await?;
/// assert_eq!(pricing.status().await?.ready_replicas, 1);
/// # Ok(()) }
/// ```
#[must_use = "a plugin is deployed only by `deploy`"]
pub struct PluginBuilder<'a, B> {
    cluster: &'a Cluster,
    name: String,
    component: Option<Bytes>,
    settings: Settings,
    initializer: Option<Initializer>,
    bindings: PhantomData<fn() -> B>,
}

/// Leaves out the settings, because the environment may hold secrets.
impl<B> fmt::Debug for PluginBuilder<'_, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PluginBuilder")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl<'a, B: Bindings> PluginBuilder<'a, B> {
    pub(crate) fn new(cluster: &'a Cluster, name: &str) -> Self {
        Self {
            cluster,
            name: name.to_owned(),
            component: None,
            settings: Settings::default(),
            initializer: None,
            bindings: PhantomData,
        }
    }

    /// Sets the plugin's code: a WebAssembly component in binary or text format, of up to 256 MiB.
    /// This is the only required setting.
    pub fn wasm(mut self, component: impl AsRef<[u8]>) -> Self {
        self.component = Some(Bytes::copy_from_slice(component.as_ref()));
        self
    }

    /// Runs `closure` once for each version, and starts every instance from the memory that it
    /// leaves: on all members, and after restarts. Use it for work that each call would otherwise
    /// repeat, such as parsing a configuration.
    ///
    /// The closure is like that of [`Plugin::call`], and has the limits and grants of one call.
    /// [`Plugin::update`] runs a clone of it. If it fails, the previous version keeps serving.
    ///
    /// `key` tells whether the closure has to run again, so it must cover everything that the
    /// closure does and reads, such as the text of that configuration. If the plugin already has
    /// this key, component and settings, the closure does not run and the replicas keep running.
    ///
    /// The memory becomes part of the plugin's image, including any secrets and random seeds. It
    /// cannot hold resources, so the plugin must close its files and sockets before it returns.
    pub fn initialize<F>(
        mut self,
        key: impl AsRef<[u8]>,
        closure: impl FnOnce(Arc<B>, CallStore) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = wasmtime::Result<()>> + Send + 'static,
    {
        self.settings.is_initialized = true;
        self.initializer = Some(Initializer::new(key.as_ref(), move || {
            let closure = closure.clone();
            Job::new(move |mut store, instance| async move {
                let bindings = B::load(&mut store, &instance)?;
                closure(Arc::new(bindings), store).await
            })
        }));
        self
    }

    /// Limits the memory of one instance, in bytes, from 64 KiB to 64 GiB. A call that needs more
    /// fails, and the others continue.
    ///
    /// Each running call has its own instance. Nothing is reserved in advance.
    pub fn memory(mut self, bytes: u64) -> Self {
        self.settings.memory = bytes;
        self
    }

    /// Limits how long one call may run, from a millisecond to an hour.
    /// [`Call::timeout`](crate::component::Call::timeout) can lower this for a single call.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Limits the fuel of one call. A unit of fuel is roughly one WebAssembly instruction.
    /// [`Call::fuel`](crate::component::Call::fuel) can lower this for a single call.
    ///
    /// Only with this setting do calls report their fuel or take a budget, because counting slows
    /// the plugin down. Pass `u64::MAX` to count without a limit.
    pub fn fuel(mut self, fuel: u64) -> Self {
        self.settings.fuel = Some(fuel);
        self
    }

    /// Selects whether calls reuse instances. Reuse makes calls much cheaper, but a call can then
    /// see what earlier calls have left in memory. A failed call discards its instance.
    pub fn instances(mut self, instances: Instances) -> Self {
        self.settings.instances = instances;
        self
    }

    /// Limits how many calls a replica runs at once, from 1 to 500. Further calls wait. They also
    /// wait while 32 calls are computing; a call that is waiting for the host does not count toward
    /// those 32.
    pub fn concurrency(mut self, calls: u32) -> Self {
        self.settings.concurrency = calls;
        self
    }

    /// Sets the number of replicas, which is at least 1. Several replicas spread over the nodes.
    ///
    /// One replica already runs calls in parallel. More of them keep the plugin available when a
    /// member fails, and let other members make their calls locally.
    pub fn replicas(mut self, replicas: u32) -> Self {
        self.settings.replicas = replicas;
        self
    }

    /// Sets an environment variable, which the plugin can also read through `wasi:config`. Anyone
    /// who may read the plugin's Deployment or pods can see the value.
    ///
    /// A value must not contain NUL, and all names and values may have 256 KiB together.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.env.insert(name.into(), value.into());
        self
    }

    /// Lets the plugin import one of the host's [interfaces](crate::ClusterBuilder::interface),
    /// such as `acme:shop/stock`. The grant covers all versions, even if the name has one.
    /// [Unrestricted](crate::component::Interface::unrestricted) interfaces need no grant.
    pub fn grant(mut self, interface: &str) -> Self {
        let interface = without_version(interface).to_owned();
        self.settings.grants.insert(interface);
        self
    }

    /// Lets the plugin reach a host, written as `[http://|https://]HOST[:PORT]`. `HOST` is a name,
    /// `*.DOMAIN`, an address, or `*` for all hosts. A plugin may have up to 256 entries.
    ///
    /// An entry with a scheme allows only `wasi:http` requests. One without also allows lookups and
    /// sockets. The machine's loopback address is never reachable, but `*` does include its LAN and
    /// the cluster's Services.
    ///
    /// HTTPS requires the `ring` feature, unless your program enables a provider of rustls itself.
    pub fn allow_host(mut self, host: impl Into<String>) -> Self {
        self.settings.hosts.insert(host.into());
        self
    }

    /// Gives each replica a private, writable `/` that holds up to this many bytes. All calls in
    /// the replica share it, and it is emptied whenever the replica restarts or is updated.
    pub fn disk(mut self, bytes: u64) -> Self {
        self.settings.disk = Some(bytes);
        self
    }

    /// Shows a directory of the host to the plugin at `path`. Both paths must be absolute. Each
    /// replica uses the directory of its own machine, so all members should have it.
    ///
    /// The plugin cannot create or move symbolic links there, because the host would follow them.
    /// For the same reason, it does not start if `on_host` leads through a link, which another
    /// program may have put there. Resolve a link that you trust with [`std::fs::canonicalize`].
    pub fn directory(
        mut self,
        on_host: impl Into<PathBuf>,
        path: &str,
        access: FileAccess,
    ) -> Self {
        let on_host = on_host.into();
        let directory = Directory { on_host, access };
        self.settings.directories.insert(path.to_owned(), directory);
        self
    }

    /// Lets the plugin use `wasi:keyvalue`, with buckets that no other plugin can reach. The keys
    /// are replicated and survive updates. [`Plugin::remove`] deletes them.
    pub fn key_value(mut self) -> Self {
        self.settings.has_key_value = true;
        self
    }

    /// Creates the plugin, or replaces the component and all settings of an existing one, and waits
    /// until it is ready. The namespace is created if needed.
    ///
    /// Deploying the same component with the same settings again changes nothing, so each host can
    /// call this whenever it starts. An existing version serves until the new one is ready.
    ///
    /// Changes to one plugin take turns. Dropping the future does not stop a change that has begun:
    /// it finishes or rolls back in the background.
    ///
    /// # Errors
    ///
    /// The component is checked before anything changes. If it passes but then fails to start, the
    /// previous version is restored, or a new plugin is removed again.
    /// [`PluginErrorKind`](super::PluginErrorKind) lists the causes.
    pub async fn deploy(self) -> Result<Plugin<B>, PluginError> {
        let plugin = Plugin::new(self.cluster, &self.name, self.initializer)?;
        let component = self.component.ok_or_else(|| {
            PluginError::invalid(
                "the plugin has no component; call `wasm`, or `find_plugin` for an existing one",
            )
        })?;
        self.settings.check()?;
        let settings = Some(self.settings);
        plugin.lifecycle.install(component, settings).await?;
        Ok(plugin)
    }
}
