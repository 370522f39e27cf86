//! The entry points to [plugins](crate::plugin).

use coracle_member_handle::ClusterResult;

use super::Cluster;
use crate::plugin::{Bindings, Plugin, PluginBuilder, PluginError, PluginStatus, status};

impl Cluster {
    /// Starts to describe a plugin that implements the world `B`. See the [`plugin`](crate::plugin)
    /// module for an example.
    ///
    /// The name is `NAMESPACE/NAME`, or `NAME` for the namespace `default`. Each part has up to 63
    /// lowercase letters, digits and hyphens. A namespace for each tenant keeps their names apart.
    pub fn plugin<B: Bindings>(&self, name: &str) -> PluginBuilder<'_, B> {
        PluginBuilder::new(self, name)
    }

    /// Returns a handle to an existing plugin, for example after a restart or on another member.
    ///
    /// This does not check the plugin against `B`. If it was deployed for another world, its calls
    /// fail with [`CallErrorKind::Invalid`](crate::component::CallErrorKind::Invalid). A lookup may
    /// have to ask the leader, so keep the handle if you call the plugin often.
    ///
    /// ```
    /// # use coracle::plugin::PluginErrorKind;
    /// # use coracle::{Cluster, ClusterClock};
    /// # coracle::bindgen!(Pricing {
    /// #     inline: "package acme:shop; world pricing { export quote: func(count: u32) -> u32; }",
    /// # });
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cluster = Cluster::builder().clock(ClusterClock::Virtual).start().await?;
    /// let cents = match cluster.find_plugin::<Pricing>("acme/pricing").await {
    ///     Ok(pricing) => pricing.call(async |p, store| p.call_quote(store, 3).await).await?,
    ///     Err(error) if error.kind() == PluginErrorKind::NotFound => 450,
    ///     Err(error) => return Err(error.into()),
    /// };
    /// # assert_eq!(cents, 450);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, if there is no such plugin, or if the name belongs to another
    /// Deployment.
    pub async fn find_plugin<B: Bindings>(&self, name: &str) -> Result<Plugin<B>, PluginError> {
        Plugin::find(self, name).await
    }

    /// Lists the plugins of all namespaces, ordered by namespace and name.
    ///
    /// ```
    /// # async fn example(cluster: &coracle::Cluster) -> coracle::ClusterResult<()> {
    /// for plugin in cluster.plugins().await? {
    ///     if let Some(problem) = plugin.problem {
    ///         eprintln!("{}/{}: {problem}", plugin.namespace, plugin.name);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the cluster has no leader or has stopped.
    pub async fn plugins(&self) -> ClusterResult<Vec<PluginStatus>> {
        Box::pin(status::list(self.members.connector())).await
    }
}
