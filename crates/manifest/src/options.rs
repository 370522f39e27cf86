//! The options of applying and deleting a manifest, and their form in a query.

use std::time::Duration;

use coracle_api::name::dns_label;
use coracle_routes::types::ApplyParameters;

use super::Entry;

/// The field manager that takes kubectl's place.
pub(super) const DEFAULT_MANAGER: &str = "coracle";
/// The longest wait that a request may ask for.
const WAIT_MAX: Duration = Duration::from_hours(1);

/// Options of `Cluster::apply_with` and
/// `Cluster::delete_with`.
///
/// The default writes as the field manager `coracle`, does not force conflicts, does not prune and
/// does not wait.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> coracle::ClusterResult<()> {
/// # let cluster = coracle::Cluster::builder().clock(coracle::ClusterClock::Virtual).start().await?;
/// let options = coracle::ApplyOptions::new().namespace("kube-public").dry_run(true);
/// let applied = cluster.apply_with("{apiVersion: v1, kind: ConfigMap, metadata: {name: notes}}", &options).await?;
/// assert_eq!(applied[0].to_string(), "configmap/notes created (dry run)");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyOptions {
    pub(crate) namespace: Option<String>,
    pub(crate) field_manager: Option<String>,
    pub(crate) force: bool,
    pub(crate) dry_run: bool,
    pub(crate) wait: Option<Duration>,
    pub(crate) apply_set: Option<String>,
}

impl ApplyOptions {
    /// The default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// The namespace of objects that state none, instead of `default`. As in kubectl, an object
    /// that states another one is refused.
    #[must_use]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = Some(namespace.into());
        self
    }

    /// The owner of the applied fields, instead of `coracle`. An apply removes the fields that its
    /// manager applied before and now omits.
    ///
    /// Only `coracle` takes over from kubectl. For any other manager, the fields that kubectl has
    /// set are another manager's.
    #[must_use]
    pub fn field_manager(mut self, manager: impl Into<String>) -> Self {
        self.field_manager = Some(manager.into());
        self
    }

    /// Whether to take over fields that another manager has set to other values. Otherwise such an
    /// object is refused with 409.
    #[must_use]
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// Whether to check the objects only. A dry run writes nothing.
    #[must_use]
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Makes the objects the members of an ApplySet, and deletes its earlier members that the
    /// manifest no longer has.
    ///
    /// `parent` names the object that records the set, as kubectl's `--applyset` does: `NAME` for a
    /// Secret, or `RESOURCE[.GROUP]/NAME`. A namespaced parent needs [`Self::namespace`]. The call
    /// creates a missing Secret or ConfigMap, and prunes nothing after a refusal.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> coracle::ClusterResult<()> {
    /// # let cluster = coracle::Cluster::builder().clock(coracle::ClusterClock::Virtual).start().await?;
    /// let options = coracle::ApplyOptions::new().namespace("default").prune("shop");
    /// cluster.apply_with("{apiVersion: v1, kind: ConfigMap, metadata: {name: old}}", &options).await?;
    /// let applied = cluster.apply_with("{apiVersion: v1, kind: ConfigMap, metadata: {name: new}}", &options).await?;
    /// assert_eq!(applied[1].to_string(), "configmap/old pruned");
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn prune(mut self, parent: impl Into<String>) -> Self {
        self.apply_set = Some(parent.into());
        self
    }

    /// Waits this long after the last write, until the objects are ready or gone. A Job must
    /// complete, and a pod may.
    ///
    /// An object at rest, such as a suspended Job, gets a warning instead.
    #[must_use]
    pub fn wait(mut self, timeout: Duration) -> Self {
        self.wait = Some(timeout);
        self
    }

    /// The namespace of an object, if its kind has namespaces.
    pub(super) fn namespace_of<'a>(&'a self, entry: &'a Entry) -> &'a str {
        if entry.namespace.is_empty() {
            self.namespace.as_deref().unwrap_or("default")
        } else {
            &entry.namespace
        }
    }

    /// Refuses options that would do nothing, or that no object could follow.
    pub(crate) fn check(&self, is_delete: bool) -> Result<(), String> {
        if let Some(namespace) = self
            .namespace
            .as_ref()
            .filter(|namespace| !dns_label(namespace).is_empty())
        {
            return Err(format!("{namespace:?} cannot be the name of a namespace"));
        }
        if self.dry_run && self.wait.is_some() {
            return Err("a dry run writes nothing to wait for".into());
        }
        if is_delete && (self.force || self.field_manager.is_some()) {
            return Err("a deletion takes no field manager and has no conflicts to force".into());
        }
        if is_delete && self.apply_set.is_some() {
            return Err("a deletion does not prune".into());
        }
        Ok(())
    }

    /// Reads the pairs of a query. A misspelt `dryRun` would write, so an unknown name is an error.
    pub(crate) fn from_query(pairs: Vec<(String, String)>) -> Result<Self, String> {
        // As in kubectl, a client has to ask for the deletions and name the set.
        let prunes = pairs
            .iter()
            .rfind(|(name, _)| name == "prune")
            .is_some_and(|(_, value)| value != "false");
        if prunes != pairs.iter().any(|(name, _)| name == "applySet") {
            return Err("prune=true and applySet=NAME need each other".into());
        }
        pairs.into_iter().try_fold(Self::new(), |options, (name, value)| match (name.as_str(), value.as_str()) {
            ("namespace", _) => Ok(options.namespace(value)),
            ("applySet", _) => Ok(options.prune(value)),
            ("prune", "" | "true" | "false") => Ok(options),
            ("fieldManager", _) => Ok(options.field_manager(value)),
            ("force", "" | "true" | "false") => Ok(options.force(value != "false")),
            ("dryRun", "" | "true" | "false" | "All") => Ok(options.dry_run(value != "false")),
            ("force" | "dryRun" | "prune", _) => Err(format!("{name} is true or false, not {value:?}")),
            ("wait", _) => {
                let count = |unit| value.strip_suffix(unit)?.parse::<u32>().ok().map(u64::from);
                let time = count('s').map(Duration::from_secs).or_else(|| count('m').map(Duration::from_mins));
                let time = time.filter(|time| *time <= WAIT_MAX);
                Ok(options.wait(time.ok_or("wait is a time of at most an hour, such as 90s or 5m")?))
            }
            _ => Err(format!(
                "{name:?} is no option; these are: namespace, dryRun, fieldManager, force, prune, applySet, wait"
            )),
        })
    }

    /// The parameters that [`Self::from_query`] reads.
    #[doc(hidden)]
    pub fn to_parameters(&self) -> ApplyParameters {
        ApplyParameters {
            namespace: self.namespace.clone(),
            field_manager: self.field_manager.clone(),
            force: Some(self.force.to_string()),
            dry_run: Some(self.dry_run.to_string()),
            prune: self.apply_set.as_ref().map(|_| "true".to_owned()),
            apply_set: self.apply_set.clone(),
            wait: self.wait.map(|time| format!("{}s", time.as_secs())),
        }
    }
}
