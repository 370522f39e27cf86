//! Deploying, updating and removing a plugin.
//!
//! Each change runs in its own task, so that it also finishes if the caller drops its future. The
//! changes of one process take turns. Between processes, each write is conditional on the object
//! that it was derived from, and the cleanup looks only at the current state.
//!
//! One host may clean up the image that another is deploying. An image is therefore removed only if
//! the Deployment has not changed, and a host checks that its image still exists after it has
//! written the Deployment. Whichever write comes first, the image is there in the end.

mod initialize;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::resources::{EVENTS, NAMESPACES, SERVICE_ACCOUNTS};
use coracle_api::well_known::PLUGIN_LABEL;
use coracle_api::workload::plain_template;
use coracle_api::{Object, ObjectKey};
use coracle_engine::member_controller::listed_image;
use coracle_member::member_set::Connector;
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_node_driver::key_values::route::clear_account;
use coracle_os::task::is_running;
use coracle_store::{Precondition, View};
use futures_util::future::{BoxFuture, try_join_all};
use serde_json::{Value, json};
use tokio::runtime::Handle;

pub(super) use self::initialize::Initializer;
use super::access::Access;
use super::api::{Api, joined};
use super::check;
use super::error::{PluginError, PluginErrorKind};
use super::locks::Locks;
use super::name::PluginName;
use super::objects::{Objects, Obsolete, REMOVING_LABEL, is_being_removed, is_part_of};
use super::origin::Inputs;
use super::rollout::Rollout;
use super::spec::{Settings, Version, image_of};
use super::status::PluginStatus;
use crate::Cluster;

/// How many times a write is tried if it conflicts with other writes. Most conflicts are with the
/// status that the controller writes during another host's rollout.
const ATTEMPTS_MAX: usize = 20;
/// How long to wait for obsolete pods beyond their grace period. Those on a lost node stay longer.
const DRAIN_SLACK: Duration = Duration::from_secs(10);
/// How many Events are deleted concurrently. Concurrent deletions share a log entry.
const EVENT_DELETIONS_AT_ONCE: usize = 32;

type Pending<'a, T> = BoxFuture<'a, Result<T, PluginError>>;

/// Everything about a plugin's handle that does not depend on the type of its bindings.
pub(super) struct Lifecycle {
    pub(super) name: PluginName,
    api: Api,
    locks: Arc<Locks>,
    runtime: Handle,
    /// The encoded world that each component must implement.
    world: &'static [u8],
    initializer: Option<Initializer>,
}

impl Lifecycle {
    pub(super) fn new(
        cluster: &Cluster,
        name: PluginName,
        world: &'static [u8],
        initializer: Option<Initializer>,
    ) -> Self {
        Self {
            name,
            api: Api::new(cluster.members.connector()),
            locks: Arc::clone(&cluster.plugin_locks),
            runtime: cluster.runtime.clone(),
            world,
            initializer,
        }
    }

    pub(super) fn connector(&self) -> Connector {
        self.api.connector.clone()
    }

    pub(super) fn check_exists(&self) -> Pending<'_, ()> {
        Box::pin(async move {
            match self.api.current_view().await {
                Ok(view) => self.objects(&view).map(drop),
                // Calls need no majority, so a plugin that this member knows is still of use. But
                // the last known state cannot show that a plugin does not exist.
                Err(error) => {
                    let known = self.api.last_known_view();
                    let found = known.and_then(|view| self.objects(&view).ok());
                    found.map(drop).ok_or_else(|| error.into())
                }
            }
        })
    }

    pub(super) fn status(&self) -> Pending<'_, PluginStatus> {
        Box::pin(async move {
            let view = self.api.current_view().await?;
            let objects = self.objects(&view)?;
            Ok(PluginStatus::of(&self.api, &view, &objects))
        })
    }

    /// Rolls out a component. Without `settings`, the plugin must exist and keeps its own.
    pub(super) fn install(
        self: &Arc<Self>,
        component: Bytes,
        settings: Option<Settings>,
    ) -> Pending<'_, ()> {
        let own = Arc::clone(self);
        self.in_turn(Box::pin(async move {
            own.run_install(component, settings.as_ref()).await
        }))
    }

    pub(super) fn remove(self: &Arc<Self>) -> Pending<'_, ()> {
        let own = Arc::clone(self);
        self.in_turn(Box::pin(async move { own.run_removal().await }))
    }

    /// Waits for the earlier changes, and then runs this one to its end.
    fn in_turn(&self, change: Pending<'static, ()>) -> Pending<'_, ()> {
        Box::pin(async move {
            // The control loop has its own thread, so it would accept the change even if the tokio
            // runtime is not running. No node would then carry the change out.
            if !is_running(&self.runtime).await {
                let message = "the tokio runtime that started the cluster is idle or has been \
                               dropped; start the cluster within `coracle::block_on`";
                return Err(Error::new(ErrorKind::Stopped, message).into());
            }
            let turn = self.locks.lock(self.name.deployment()).await;
            let task = self.runtime.spawn(async move {
                let _turn = turn;
                change.await
            });
            joined(task.await)?
        })
    }

    fn objects(&self, view: &View) -> Result<Objects, PluginError> {
        Objects::find(view, &self.name)?.ok_or_else(|| self.name.not_found())
    }

    async fn run_install(
        &self,
        component: Bytes,
        settings: Option<&Settings>,
    ) -> Result<(), PluginError> {
        // A new plugin must not inherit the keys of one whose removal has not finished.
        let found = Objects::find(&self.api.current_view().await?, &self.name)?;
        if let Some(objects) = found.filter(|objects| is_being_removed(&objects.deployment)) {
            Box::pin(self.finish_removal(&objects)).await?;
        }

        let mut images = BTreeSet::new();
        let result = self.roll_out(component, settings, &mut images).await;
        // The rollout imports an image before it creates anything else. Without an image, there is
        // nothing to clean up.
        if images.is_empty() {
            return result;
        }
        // A failed cleanup is only a warning: the plugin works regardless, and the cluster collects
        // unused images by itself.
        if let Err(error) = self.clean_up(&images).await {
            tracing::warn!(plugin = %self.name, %error, "cannot clean up after a plugin's rollout");
        }
        result
    }

    /// Replaces the plugin's version, and collects the images that this may leave unused.
    async fn roll_out(
        &self,
        component: Bytes,
        settings: Option<&Settings>,
        images: &mut BTreeSet<String>,
    ) -> Result<(), PluginError> {
        let inputs = self.inputs(component.clone()).await?;
        let inputs = inputs.as_ref();
        if let Some(inputs) = inputs
            && Box::pin(self.can_keep_image(inputs, &component, settings, images)).await?
            && let Some(rollout) = retrying(|| Box::pin(self.keep_image(inputs, settings))).await?
        {
            images.extend(rollout.before.iter().flat_map(Objects::images));
            match Box::pin(self.follow(&rollout)).await {
                // The nodes that had the initialized image may be gone, so build it again.
                Err(error) if error.kind() == PluginErrorKind::StartFailed => {}
                result => return result,
            }
        }
        let component = Box::pin(self.initialized(component, settings, images)).await?;
        let image = check::import(&self.api, &self.name, component.clone()).await?;
        images.insert(image.clone());
        let rollout = self
            .start_rollout(&image, &component, settings, inputs)
            .await?;
        images.extend(rollout.before.iter().flat_map(Objects::images));
        self.follow(&rollout).await
    }

    /// Writes the Deployment, and imports its image again if another host has removed it meanwhile.
    async fn start_rollout(
        &self,
        image: &str,
        component: &Bytes,
        settings: Option<&Settings>,
        inputs: Option<&Inputs>,
    ) -> Result<Rollout, PluginError> {
        let mut attempts_left = ATTEMPTS_MAX;
        loop {
            attempts_left -= 1;
            let written = retrying(|| Box::pin(self.write(image, settings, inputs))).await;
            match self.import_if_removed(image, component).await {
                // The check may have failed only because it did not find the image.
                Ok(true) if written.is_err() && attempts_left > 0 => continue,
                Ok(_) => {}
                // If the image is really missing, the rollout fails and is rolled back.
                Err(error) => {
                    tracing::warn!(image, %error, "cannot ensure that a plugin's image exists");
                }
            }
            return written;
        }
    }

    async fn is_removed(&self, image: &str) -> Result<bool, PluginError> {
        // Under virtual time there is no other host, and the cluster does not list its images.
        if self.api.server().replica.clock.is_virtual() {
            return Ok(false);
        }
        let view = self.api.current_view().await?;
        Ok(listed_image(&view, image).is_none())
    }

    /// Returns whether the image had to be imported again.
    async fn import_if_removed(&self, image: &str, component: &Bytes) -> Result<bool, PluginError> {
        let is_removed = self.is_removed(image).await?;
        if is_removed {
            check::import(&self.api, &self.name, component.clone()).await?;
        }
        Ok(is_removed)
    }

    /// Returns the Deployment to write, still without its version.
    fn draft(
        &self,
        before: Option<&Objects>,
        settings: Option<&Settings>,
        inputs: Option<&Inputs>,
    ) -> Result<Value, PluginError> {
        let mut deployment = match (before, settings) {
            (Some(before), _) if is_being_removed(&before.deployment) => {
                return Err(self.superseded());
            }
            (Some(before), _) => before.deployment.value(None),
            (None, Some(_)) => {
                let name = &self.name.name;
                json!({"metadata": {"name": name, "labels": {PLUGIN_LABEL: name}}})
            }
            (None, None) => return Err(self.name.not_found()),
        };
        if let Some(settings) = settings {
            deployment["spec"] = settings.spec(&self.name);
        }
        if let Some(inputs) = inputs {
            inputs.record_in(&mut deployment["spec"]["template"]);
        }
        Ok(deployment)
    }

    /// Checks an image, and makes the Deployment run it.
    async fn write(
        &self,
        image: &str,
        settings: Option<&Settings>,
        inputs: Option<&Inputs>,
    ) -> Result<Rollout, PluginError> {
        let view = self.api.current_view().await?;
        let before = Objects::find(&view, &self.name)?;
        let mut deployment = self.draft(before.as_ref(), settings, inputs)?;
        let template = plain_template(&deployment);
        let imports = check::verify(&self.api, image, self.world, &template).await?;
        let node = self.api.node();
        let version = Version {
            image,
            imports: &imports,
            node: &node,
        };
        let previous = before.as_ref().map_or(Value::Null, Objects::template);
        version.apply_to(&mut deployment, &previous);

        self.prepare_for(template, before.as_ref(), &view).await?;
        let written = self.api.write(&self.name.deployment(), deployment).await?;
        Ok(Rollout { before, written })
    }

    /// Creates the namespace and the access that the pods of a template need.
    async fn prepare_for(
        &self,
        template: Value,
        objects: Option<&Objects>,
        view: &View,
    ) -> Result<(), PluginError> {
        let key = ObjectKey::new(NAMESPACES, "", &self.name.namespace);
        if view.object(&key).is_none() {
            let namespace = json!({"metadata": {"name": self.name.namespace}});
            self.api.write(&key, namespace).await?;
        }
        // The old version keeps its access until the new one has replaced it.
        let mut access = self.access(objects);
        access.templates.push(template);
        access.reconcile(&self.api, view).await
    }

    fn access(&self, objects: Option<&Objects>) -> Access<'_> {
        Access {
            name: &self.name,
            templates: objects.map_or_default(Objects::active_templates),
            owner: objects.and_then(|objects| objects.deployment.metadata().uid.clone()),
        }
    }

    /// Waits for a rollout, and undoes it if it fails.
    async fn follow(&self, rollout: &Rollout) -> Result<(), PluginError> {
        let name = &self.name;
        let Some(reason) = rollout.failure(&self.api, name).await? else {
            if let Some(before) = &rollout.before {
                let obsolete = before.obsoleted_by(Some(&rollout.written));
                self.drain(&obsolete).await?;
                self.delete_events(&obsolete).await;
            }
            return Ok(());
        };
        let failure = format!("the plugin {name} does not start: {reason}");
        let obsolete = retrying(|| Box::pin(self.roll_back(rollout))).await;
        let obsolete = obsolete.map_err(|error| {
            let message = format!("{failure}; the rollback failed too");
            Error::new(ErrorKind::Failed, message).because(error)
        })?;
        let obsolete = obsolete.ok_or_else(|| self.superseded())?;
        self.drain(&obsolete).await?;
        Err(PluginError::new(PluginErrorKind::StartFailed, failure))
    }

    fn superseded(&self) -> PluginError {
        let name = &self.name;
        PluginError::new(
            PluginErrorKind::Superseded,
            format!("the plugin {name} was changed or removed during the rollout"),
        )
    }

    /// Undoes a failed rollout. Returns `None` if another change has replaced it.
    async fn roll_back(&self, rollout: &Rollout) -> Result<Option<Obsolete>, PluginError> {
        let view = self.api.current_view().await?;
        let objects = Objects::find(&view, &self.name).ok().flatten();
        let Some(objects) = objects.filter(|objects| rollout.is_latest(objects)) else {
            return Ok(None);
        };
        let Some(before) = &rollout.before else {
            self.api.delete(&objects.deployment).await?;
            return Ok(Some(objects.obsoleted_by(None)));
        };
        let mut deployment = objects.deployment.value(None);
        deployment["spec"] = before.deployment.value(None)["spec"].take();
        // The previous template may never have run, if it came from a host that crashed during its
        // rollout or was overtaken by this one.
        if let Some(template) = objects.serving_template() {
            deployment["spec"]["template"] = template;
        }
        let restored = self.api.write(objects.deployment.key(), deployment).await?;
        Ok(Some(objects.obsoleted_by(Some(&restored))))
    }

    /// Waits for obsolete objects to disappear, but not indefinitely, and not for pods on a lost node.
    async fn drain(&self, obsolete: &Obsolete) -> ClusterResult<()> {
        let timeout = obsolete.grace.saturating_add(DRAIN_SLACK);
        let are_gone = |view: &View| {
            let mut left = obsolete.uids.iter().filter_map(|uid| view.by_uid(uid));
            left.all(|object| view.end_of(object).is_unknown())
        };
        self.api.until(timeout, are_gone).await
    }

    /// Deletes the Events about obsolete objects. They would stay for an hour, and take several
    /// times the space of the plugin itself. Those of a failed rollout stay, because they explain it.
    async fn delete_events(&self, obsolete: &Obsolete) {
        let view = self.api.observer().views.borrow().clone();
        let is_obsolete = |event: &&Arc<Object>| {
            let subject = event.attribute("involvedObject.uid");
            obsolete.uids.iter().any(|uid| uid.as_str() == subject)
        };
        let events = view.list(&EVENTS, Some(&self.name.namespace));
        let events: Vec<_> = events.filter(is_obsolete).collect();
        for batch in events.chunks(EVENT_DELETIONS_AT_ONCE) {
            let deletions: Vec<_> = batch.iter().map(|event| self.api.delete(event)).collect();
            if let Err(error) = try_join_all(deletions).await {
                tracing::warn!(plugin = %self.name, %error, "cannot delete a plugin's old Events");
                return;
            }
        }
    }

    /// Removes those of `images` that no version needs any more, and any access that none needs.
    async fn clean_up(&self, images: &BTreeSet<String>) -> Result<(), PluginError> {
        retrying(|| Box::pin(self.try_clean_up(images))).await
    }

    async fn try_clean_up(&self, images: &BTreeSet<String>) -> Result<(), PluginError> {
        let view = self.api.current_view().await?;
        // A foreign Deployment with this name needs nothing of the plugin.
        let objects = Objects::find(&view, &self.name).ok().flatten();
        let access = self.access(objects.as_ref());
        access.reconcile(&self.api, &view).await?;

        for image in images {
            let mut templates = access.templates.iter();
            let is_used = templates.any(|template| image_of(template) == image);
            if is_used || !self.name.owns_image(image) {
                continue;
            }
            let unchanged = Precondition::unchanged(&view, self.name.deployment());
            let removal = self.api.server().remove_image_if(image, unchanged);
            match removal.await {
                Err(status) if status.code != 404 => return Err(status.into()),
                _ => {}
            }
        }
        Ok(())
    }

    async fn run_removal(&self) -> Result<(), PluginError> {
        let left_over = self.name.initializing_pod(&self.api.node());
        self.delete_pod(&left_over).await?;
        let objects = retrying(|| Box::pin(self.begin_removal())).await?;
        self.finish_removal(&objects).await
    }

    /// Scales a plugin that may have stored keys to zero, and marks it as being removed. Returns
    /// its objects as they were before.
    ///
    /// The Deployment is deleted only after the keys, so that any host can finish an interrupted
    /// removal.
    async fn begin_removal(&self) -> Result<Objects, PluginError> {
        let view = self.api.current_view().await?;
        let objects = self.objects(&view)?;
        if self.account(&view).is_some() {
            let mut deployment = objects.deployment.value(None);
            deployment["metadata"]["labels"][REMOVING_LABEL] = "true".into();
            deployment["spec"]["replicas"] = 0.into();
            self.api.write(objects.deployment.key(), deployment).await?;
        }
        Ok(objects)
    }

    async fn finish_removal(&self, objects: &Objects) -> Result<(), PluginError> {
        let obsolete = objects.obsoleted_by(None);
        self.delete_keys(objects, obsolete.grace).await?;
        match self.api.delete(&objects.deployment).await {
            // A conflict means that another host has finished the removal and reused the name.
            Err(status) if status.code != 409 => return Err(status.into()),
            _ => {}
        }
        self.drain(&obsolete).await?;
        self.clean_up(&objects.images()).await?;
        self.delete_events(&obsolete).await;

        let view = self.api.current_view().await?;
        if objects.as_of(&view).is_some() {
            let message = format!("a finalizer delays the removal of the plugin {}", self.name);
            return Err(Error::new(ErrorKind::Timeout, message).into());
        }
        Ok(())
    }

    /// Waits for the pods that may still write keys, and then deletes the keys.
    async fn delete_keys(&self, objects: &Objects, grace: Duration) -> Result<(), PluginError> {
        let is_stopping = |now: Objects| is_being_removed(&now.deployment) && !now.is_stopped();
        // The wait must see the write that began the removal.
        self.api.current_view().await?;
        let is_stopped = |view: &View| !objects.as_of(view).is_some_and(is_stopping);
        let timeout = grace.saturating_add(DRAIN_SLACK);
        self.api.until(timeout, is_stopped).await?;

        let view = self.api.current_view().await?;
        let account = self.account(&view);
        let is_foreign = account.is_some_and(|account| !is_part_of(account, &self.name.name));
        // Once the Deployment is gone, the keys may be those of a new plugin with this name.
        if is_foreign || objects.as_of(&view).is_none() {
            return Ok(());
        }
        let server = self.api.server();
        let account = self.name.account();
        let clearing = clear_account(server.api.key_values(), &self.name.namespace, &account);
        Ok(Box::pin(clearing).await?)
    }

    fn account<'a>(&self, view: &'a View) -> Option<&'a Arc<Object>> {
        let key = ObjectKey::new(SERVICE_ACCOUNTS, &self.name.namespace, &self.name.account());
        view.object(&key)
    }
}

/// Repeats an attempt for as long as another write gets in its way.
async fn retrying<'a, T>(mut attempt: impl FnMut() -> Pending<'a, T>) -> Result<T, PluginError> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(error) if error.is_conflict() => {}
            result => return result,
        }
    }
    attempt().await
}
