//! Runs a host's closure once, and makes a component that starts with the resulting state.
//!
//! The closure runs in a temporary pod on the host's own node, made from the plugin's template. It
//! therefore has exactly the plugin's limits and grants. The Deployment does not own that pod, so
//! no other call reaches it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use coracle_api::ObjectKey;
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::typed::Pod;
use coracle_api::workload::plain_template;
use coracle_manifest::condition::Progress;
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::Owner;
use coracle_runtime_wasm::{InitializedState, Instrumented, Job};
use coracle_store::View;
use serde_json::Value;

use super::{DRAIN_SLACK, Lifecycle, retrying};
use crate::component::ComponentClient;
use crate::plugin::api::joined;
use crate::plugin::check;
use crate::plugin::error::{PluginError, PluginErrorKind};
use crate::plugin::name::hash;
use crate::plugin::objects::{Objects, Obsolete, crash, is_part_of, obstacle};
use crate::plugin::origin::{Inputs, Reuse, origin_of};
use crate::plugin::rollout::{Rollout, Starting};
use crate::plugin::spec::{Settings, Version, image_of};

pub(crate) struct Initializer {
    key_hash: String,
    /// Creates the job that initializes one version.
    job: Box<dyn Fn() -> Job + Send + Sync>,
}

impl Initializer {
    pub(crate) fn new(key: &[u8], job: impl Fn() -> Job + Send + Sync + 'static) -> Self {
        Self {
            key_hash: hash(key),
            job: Box::new(job),
        }
    }
}

impl Lifecycle {
    /// Returns `None` if this handle has no initializer.
    pub(super) async fn inputs(&self, component: Bytes) -> Result<Option<Inputs>, PluginError> {
        let Some(initializer) = &self.initializer else {
            return Ok(None);
        };
        Ok(Some(Inputs {
            key_hash: initializer.key_hash.clone(),
            component_hash: joined(spawn_blocking(move || hash(&component)).await)?,
            world: self.world,
        }))
    }

    /// Returns whether the current image was made from the same inputs and settings. If the world
    /// may have changed, this checks the component, and adds its temporary image to `images`.
    pub(super) async fn can_keep_image(
        &self,
        inputs: &Inputs,
        component: &Bytes,
        settings: Option<&Settings>,
        images: &mut BTreeSet<String>,
    ) -> Result<bool, PluginError> {
        let before = Objects::find(&self.api.current_view().await?, &self.name)?;
        let previous = before.as_ref().map_or(Value::Null, Objects::template);
        let template = plain_template(&self.draft(before.as_ref(), settings, Some(inputs))?);
        let reuse = inputs.reuse(&previous, &template);
        if reuse == Reuse::AfterCheck {
            let image = check::import(&self.api, &self.name, component.clone()).await?;
            images.insert(image.clone());
            check::verify(&self.api, &image, self.world, &template).await?;
        }
        Ok(reuse != Reuse::No)
    }

    /// Avoids a second initialization, and writes the Deployment with the current image. Returns
    /// `None` if a new image is needed after all.
    pub(super) async fn keep_image(
        &self,
        inputs: &Inputs,
        settings: Option<&Settings>,
    ) -> Result<Option<Rollout>, PluginError> {
        let view = self.api.current_view().await?;
        let before = Objects::find(&view, &self.name)?;
        let previous = before.as_ref().map_or(Value::Null, Objects::template);
        let mut deployment = self.draft(before.as_ref(), settings, Some(inputs))?;
        let template = plain_template(&deployment);
        let image = image_of(&previous);
        let is_same = inputs.reuse(&previous, &template) != Reuse::No;
        if !is_same || !self.name.owns_image(image) || self.is_removed(image).await? {
            return Ok(None);
        }

        // The image has passed its checks, and this node may have no copy to read its imports from.
        let node = self.api.node();
        let version = Version {
            image,
            imports: &[],
            node: &node,
        };
        version.apply_to(&mut deployment, &previous);
        let selector = previous["spec"]["nodeSelector"].clone();
        deployment["spec"]["template"]["spec"]["nodeSelector"] = selector;

        self.prepare_for(template, before.as_ref(), &view).await?;
        let written = self.api.write(&self.name.deployment(), deployment).await?;
        Ok(Some(Rollout { before, written }))
    }

    /// Returns the component to roll out, and adds any temporary image to `images`.
    pub(super) async fn initialized(
        &self,
        component: Bytes,
        settings: Option<&Settings>,
        images: &mut BTreeSet<String>,
    ) -> Result<Bytes, PluginError> {
        let template = match settings {
            Some(settings) => settings.spec(&self.name)["template"].take(),
            None => self.objects(&self.api.current_view().await?)?.template(),
        };
        if origin_of(&template).is_none() {
            return Ok(component);
        }
        let Some(initializer) = &self.initializer else {
            let message = "this handle cannot initialize the plugin; deploy it with `initialize`";
            return Err(PluginError::invalid(message));
        };

        let node = self.api.node();
        let key = self.name.initializing_pod(&node);
        let owner = Owner::pod(&key.namespace, &key.name);
        let runtime = check::runtime(&self.api)?;
        let instrumenting = spawn_blocking(move || runtime.instrument(&component, &owner));
        // Unlike `joined`, this does not let a tenant's component make the caller panic.
        let instrumented = instrumenting.await.map_err(|error| self.failure(error))?;
        let instrumented = Arc::new(instrumented.map_err(check::unusable)?);

        let name = self.name.clone();
        let bytes = instrumented.component.clone();
        let own_node = node.clone();
        let image =
            joined(spawn_blocking(move || name.initializing_image(&bytes, &own_node)).await)?;
        images.insert(image.clone());
        check::import_as(&self.api, &image, instrumented.component.clone()).await?;
        check::verify(&self.api, &image, self.world, &template).await?;

        let pod = pod_from(template, &key, &image, &node);
        retrying(|| Box::pin(self.create_pod(&key, &pod))).await?;
        let state = self
            .call_pod(&key, Arc::clone(&instrumented), (initializer.job)())
            .await;
        self.delete_pod(&key).await?;

        let state = state?;
        let finished = spawn_blocking(move || instrumented.finish(state)).await;
        let finished = finished.map_err(|error| self.failure(error))?;
        finished.map_err(|error| self.failure(error))
    }

    async fn create_pod(&self, key: &ObjectKey, pod: &Value) -> Result<(), PluginError> {
        // This host may have died during an earlier initialization.
        self.delete_pod(key).await?;
        let view = self.api.current_view().await?;
        let objects = Objects::find(&view, &self.name)?;
        self.prepare_for(pod.clone(), objects.as_ref(), &view)
            .await?;
        // A new namespace rejects pods until it has this account.
        let account = ObjectKey::new(SERVICE_ACCOUNTS, &key.namespace, "default");
        let exists = |view: &View| view.object(&account).is_some();
        self.api.until(DRAIN_SLACK, exists).await?;
        match self.api.write(key, pod.clone()).await {
            Ok(_) => Ok(()),
            // A policy or a quota forbids the pod, so trying again would not help.
            Err(status) if status.code == 403 => Err(self.failure(&status.message)),
            Err(status) => Err(status.into()),
        }
    }

    async fn call_pod(
        &self,
        key: &ObjectKey,
        instrumented: Arc<Instrumented>,
        job: Job,
    ) -> Result<InitializedState, PluginError> {
        let starting = Starting {
            api: &self.api,
            review: &|view, progress| {
                let crashed = view
                    .object(key)
                    .and_then(|pod| crash(Pod(&pod.value(None))));
                crashed.map_or(progress, Progress::Failed)
            },
            obstacle: &|view| obstacle(view.object(key)?, view),
        };
        // The wait must see the pod's creation.
        let created_at = self.api.current_view().await?.revision();
        if let Some(reason) = starting.failure(key.clone(), created_at).await? {
            let is_gone = self.api.current_view().await?.object(key).is_none();
            return Err(if is_gone {
                self.superseded()
            } else {
                self.failure(reason)
            });
        }

        let server = self.api.server();
        let target = format!("{}/pod/{}", key.namespace, key.name);
        let client = ComponentClient::new(&target, move || server.reach());
        let client = client.map_err(PluginError::invalid)?;
        let call = client.call(|store, instance| instrumented.initialize(job, store, instance));
        // A call with a local context cannot leave this member, so the closure always gets the real
        // instance, never the stub of a remote one.
        call.local_context(())
            .await
            .map_err(|error| self.failure(&error).caused_by(error))
    }

    /// Deletes the temporary pod and its Events, if it exists.
    pub(super) async fn delete_pod(&self, key: &ObjectKey) -> Result<(), PluginError> {
        let view = self.api.current_view().await?;
        let pod = view.object(key);
        if let Some(pod) = pod.filter(|pod| is_part_of(pod, &self.name.name)) {
            let mut obsolete = Obsolete::default();
            obsolete.add(pod);
            self.api.delete(pod).await?;
            self.drain(&obsolete).await?;
            self.delete_events(&obsolete).await;
        }
        Ok(())
    }

    fn failure(&self, reason: impl Display) -> PluginError {
        let message = format!("cannot initialize the plugin {}: {reason:#}", self.name);
        PluginError::new(PluginErrorKind::InitializationFailed, message)
    }
}

fn pod_from(mut template: Value, key: &ObjectKey, image: &str, node: &str) -> Value {
    template["metadata"]["name"] = (*key.name).into();
    let spec = &mut template["spec"];
    spec["containers"][0]["image"] = image.into();
    spec["nodeName"] = node.into();
    // The node selector was made for the imports of the previous version, so drop it.
    spec["nodeSelector"].take();
    spec["restartPolicy"] = "Never".into();
    template
}
