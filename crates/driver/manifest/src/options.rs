//! The options for applying and deleting a manifest, and their query string form.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api::name::dns_label;
use coracle_base::parse_duration;
use coracle_routes::types::ApplyParameters;

use super::Entry;

/// The default field manager, which takes over fields from kubectl.
pub(super) const DEFAULT_MANAGER: &str = "coracle";
/// The longest wait that a request may ask for.
pub const WAIT_MAX: Duration = Duration::from_hours(1);

/// Options for `Cluster::apply_with` and `Cluster::delete_with`.
///
/// The default options give the behavior of `Cluster::apply` and `Cluster::delete`. A call writes
/// as the field manager `coracle`, an apply forces conflicts, and nothing is pruned or waited for.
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
    /// `None` leaves the choice to the caller: the library forces, and the route does not.
    force: Option<bool>,
    pub(crate) replace: bool,
    pub(crate) dry_run: bool,
    pub(crate) wait: Option<Duration>,
    pub(crate) fail_after: Option<Duration>,
    pub(crate) is_foreground: bool,
    pub(crate) apply_set: Option<String>,
}

/// The reason why [`ApplyOptions`], or the query that they come from, are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    #[error("{0:?} cannot be the name of a namespace")]
    InvalidNamespace(String),
    #[error("a dry run writes nothing to wait for")]
    WaitWithDryRun,
    #[error("a deletion takes no field manager and has no conflicts to force")]
    FieldManagerWithDelete,
    #[error("a deletion does not prune")]
    PruneWithDelete,
    #[error("a deletion replaces nothing")]
    ReplaceWithDelete,
    #[error("prune=true and applySet=NAME need each other")]
    IncompletePrune,
    #[error("{name} must be true or false, not {value:?}")]
    NotABoolean { name: String, value: String },
    #[error("{0} must be a time of at most an hour, such as 90s or 5m")]
    InvalidTime(String),
    #[error("this call needs the option wait")]
    NoWait,
    #[error("only a deletion takes foreground")]
    ForegroundWithApply,
    #[error(
        "{0:?} is not an option; the options are: namespace, dryRun, fieldManager, force, replace, prune, applySet, wait, failAfter, foreground"
    )]
    UnknownOption(String),
    #[error("the option {0:?} is given twice")]
    RepeatedOption(String),
}

impl ApplyOptions {
    /// Returns the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the namespace for objects that do not specify one, instead of `default`. As in kubectl,
    /// an object that specifies a different namespace is rejected.
    #[must_use]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = Some(namespace.into());
        self
    }

    /// Sets the manager that owns the applied fields, instead of `coracle`. An apply removes the
    /// fields that its manager applied earlier and now omits.
    ///
    /// Only `coracle` takes over fields from kubectl. Any other manager treats kubectl as a
    /// separate owner.
    #[must_use]
    pub fn field_manager(mut self, manager: impl Into<String>) -> Self {
        self.field_manager = Some(manager.into());
        self
    }

    /// Sets whether to take over fields that another manager has set to different values, as
    /// `Cluster::apply_with` does by default. Otherwise, such an object is rejected with a 409.
    #[must_use]
    pub fn force(mut self, force: bool) -> Self {
        self.force = Some(force);
        self
    }

    /// Forces conflicts unless [`Self::force`] has decided otherwise.
    #[doc(hidden)]
    #[must_use]
    pub fn forcing_by_default(mut self) -> Self {
        self.force.get_or_insert(true);
        self
    }

    pub(crate) fn forces(&self) -> bool {
        self.force == Some(true)
    }

    /// Sets whether to delete a Job and create it again if the manifest changes a field that cannot
    /// change, such as its image. The Job then runs again. Otherwise, it is rejected with a 422.
    ///
    /// No other kind is ever replaced, because it may hold data or be serving.
    #[must_use]
    pub fn replace(mut self, replace: bool) -> Self {
        self.replace = replace;
        self
    }

    /// Sets whether to only validate the objects. A dry run writes nothing.
    #[must_use]
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.dry_run = dry_run;
        self
    }

    /// Makes the objects members of an ApplySet, and deletes earlier members that are no longer in
    /// the manifest.
    ///
    /// `parent` names the object that records the set, like kubectl's `--applyset`: `NAME` for a
    /// Secret, or `RESOURCE[.GROUP]/NAME`. A namespaced parent requires [`Self::namespace`]. A
    /// missing Secret or ConfigMap is created. Nothing is pruned if any object is rejected, or if
    /// a [wait](Self::wait) for the applied objects fails.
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

    /// Waits up to `timeout` after the last write for the objects to be ready or deleted. A Job
    /// must complete. A pod may either become ready or succeed.
    ///
    /// An object that is deliberately inactive, such as a suspended Job, gets a warning instead.
    /// A ready one fails the wait if `coracle why` calls it failing, as it does a Service whose
    /// selector matches no pod, or an Ingress that nobody serves.
    #[must_use]
    pub fn wait(mut self, timeout: Duration) -> Self {
        self.wait = Some(timeout);
        self
    }

    /// Ends a wait early, once `coracle why` has called an object failing for this long in total.
    /// That verdict then also replaces a Deployment's progress deadline.
    #[doc(hidden)]
    #[must_use]
    pub fn fail_after(mut self, patience: Duration) -> Self {
        self.fail_after = Some(patience);
        self
    }

    /// Sets whether a deleted object stays until its dependents are gone.
    #[doc(hidden)]
    #[must_use]
    pub fn foreground(mut self, is_foreground: bool) -> Self {
        self.is_foreground = is_foreground;
        self
    }

    /// Returns the namespace that an object goes into, assuming that its kind is namespaced.
    pub(super) fn namespace_of<'a>(&'a self, entry: &'a Entry) -> &'a str {
        if entry.namespace.is_empty() {
            self.namespace.as_deref().unwrap_or("default")
        } else {
            &entry.namespace
        }
    }

    /// Rejects options that would have no effect or that no object could satisfy.
    pub(crate) fn check(&self, is_delete: bool) -> Result<(), OptionsError> {
        if let Some(namespace) = self
            .namespace
            .as_ref()
            .filter(|namespace| !dns_label(namespace).is_empty())
        {
            return Err(OptionsError::InvalidNamespace(namespace.clone()));
        }
        if self.dry_run && self.wait.is_some() {
            return Err(OptionsError::WaitWithDryRun);
        }
        if self.fail_after.is_some() && self.wait.is_none() {
            return Err(OptionsError::NoWait);
        }
        if self.is_foreground && !is_delete {
            return Err(OptionsError::ForegroundWithApply);
        }
        if is_delete && (self.forces() || self.field_manager.is_some()) {
            return Err(OptionsError::FieldManagerWithDelete);
        }
        if is_delete && self.replace {
            return Err(OptionsError::ReplaceWithDelete);
        }
        if is_delete && self.apply_set.is_some() {
            return Err(OptionsError::PruneWithDelete);
        }
        Ok(())
    }

    /// Parses query parameters. An unknown name is an error, because ignoring a misspelled `dryRun`
    /// would cause a real write.
    pub(crate) fn from_query(pairs: Vec<(String, String)>) -> Result<Self, OptionsError> {
        let mut seen = BTreeSet::new();
        if let Some((name, _)) = pairs.iter().find(|(name, _)| !seen.insert(name)) {
            return Err(OptionsError::RepeatedOption(name.clone()));
        }
        // As in kubectl, a client must both ask for pruning and name the set.
        let prunes = pairs
            .iter()
            .any(|(name, value)| name == "prune" && value != "false");
        if prunes != pairs.iter().any(|(name, _)| name == "applySet") {
            return Err(OptionsError::IncompletePrune);
        }
        pairs
            .into_iter()
            .try_fold(Self::new(), |options, (name, value)| {
                match (name.as_str(), value.as_str()) {
                    ("namespace", _) => Ok(options.namespace(value)),
                    ("applySet", _) => Ok(options.prune(value)),
                    ("prune", "" | "true" | "false") => Ok(options),
                    ("fieldManager", _) => Ok(options.field_manager(value)),
                    ("force", "" | "true" | "false") => Ok(options.force(value != "false")),
                    ("replace", "" | "true" | "false") => Ok(options.replace(value != "false")),
                    ("dryRun", "" | "true" | "false" | "All") => {
                        Ok(options.dry_run(value != "false"))
                    }
                    ("foreground", "" | "true" | "false") => {
                        Ok(options.foreground(value != "false"))
                    }
                    ("force" | "replace" | "dryRun" | "prune" | "foreground", _) => {
                        Err(OptionsError::NotABoolean { name, value })
                    }
                    ("wait", _) => Ok(options.wait(time(name, &value)?)),
                    ("failAfter", _) => Ok(options.fail_after(time(name, &value)?)),
                    _ => Err(OptionsError::UnknownOption(name)),
                }
            })
    }

    /// The parameters that [`Self::from_query`] reads.
    #[doc(hidden)]
    pub fn to_parameters(&self) -> ApplyParameters {
        ApplyParameters {
            namespace: self.namespace.clone(),
            field_manager: self.field_manager.clone(),
            force: Some(self.forces().to_string()),
            replace: self.replace.then(|| "true".to_owned()),
            dry_run: Some(self.dry_run.to_string()),
            prune: self.apply_set.as_ref().map(|_| "true".to_owned()),
            apply_set: self.apply_set.clone(),
            wait: self.wait.map(|time| format!("{}s", time.as_secs())),
            fail_after: self.fail_after.map(|time| format!("{}s", time.as_secs())),
            foreground: self.is_foreground.then(|| "true".to_owned()),
        }
    }
}

fn time(name: String, value: &str) -> Result<Duration, OptionsError> {
    let time = parse_duration(value).filter(|time| *time <= WAIT_MAX);
    time.ok_or(OptionsError::InvalidTime(name))
}
