//! A program's objects in a cluster: deploying them, waiting for them, and deleting them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use coracle::cli::WAIT_MAX;
use coracle::{ApplyOptions, ClusterResult, Manifest};
use coracle_api::cluster::images::namespace_of_image;
use coracle_api::name::dns_1035_label;
use coracle_api::typed::{self, AnyObject, ObjectList, Service};
use coracle_api::well_known::{
    BUILT_IMAGE_HOST, DEV_IMAGE_HOST, MANAGED_BY_DEV, MANAGED_BY_LABEL, MANAGED_BY_RUN,
};
use coracle_compose::image_volumes::is_claim_of;
use coracle_compose::main_container;
use coracle_why::{Explanation, Verdict};
use serde_json::Value;

use super::images::{self, Program};
use super::volumes::{ClaimMount, ImageVolumes};
use crate::args::WorkloadOptions;
use crate::connection::Connection;
use crate::docker::LocalImage;
use crate::image::ImageScope;
use crate::manifest;
use crate::object::{Object, collection, selection};
use crate::terminal::{note, print_line};
use crate::{address, claims, image};

/// The label that names the [`Manager`] of an object.
pub(crate) const MANAGED_BY: &str = MANAGED_BY_LABEL;
pub(crate) const CLAIM: &str = "PersistentVolumeClaim";
/// The kinds of a program's objects, apart from its claim, which no command deletes unasked.
const KINDS: [&str; 3] = ["Deployment", "Service", "Ingress"];
/// The port of a program whose image exposes none.
const PORT: u16 = 8080;
/// How long a program's pods may be failing in total.
const FAILING_MAX: Duration = Duration::from_secs(15);

/// The command that has created an object. Each one replaces only its own objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manager {
    Run,
    Dev,
}

impl Manager {
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Run => MANAGED_BY_RUN,
            Self::Dev => MANAGED_BY_DEV,
        }
    }

    pub(crate) fn of(object: &Value) -> Option<Self> {
        let label = AnyObject(object).metadata().labels().get(MANAGED_BY);
        [Self::Run, Self::Dev]
            .into_iter()
            .find(|manager| label == Some(manager.label()))
    }

    /// Returns the part of a program's image names that precedes the tag.
    fn repository(self, scope: &ImageScope, name: &str) -> String {
        let host = match self {
            Self::Run => BUILT_IMAGE_HOST,
            Self::Dev => DEV_IMAGE_HOST,
        };
        scope.full_name(&format!("{host}/{name}"))
    }
}

/// The objects that have a program's name, whoever has created them.
#[derive(Debug, Default)]
pub(crate) struct Existing {
    by_kind: BTreeMap<&'static str, Value>,
    /// The claims by name, including those for the volumes of an image.
    pub(crate) claims: BTreeMap<String, Value>,
}

impl Existing {
    pub(crate) async fn read(connection: &Connection, namespace: &str, name: &str) -> Result<Self> {
        let mut objects = BTreeMap::new();
        for kind in KINDS {
            let found = Object::new(kind, namespace, name)?.find(connection).await?;
            objects.extend(found.map(|object| (kind, object)));
        }
        let mut claims = BTreeMap::new();
        let listed = connection.get(&collection(CLAIM, namespace)?).await?;
        for claim in ObjectList(&listed).items() {
            let claim_name = AnyObject(claim).metadata().name();
            if claim_name == name || is_claim_of(name, claim_name) {
                claims.insert(claim_name.to_owned(), claim.clone());
            }
        }
        Ok(Self {
            by_kind: objects,
            claims,
        })
    }

    /// Returns the object that a planned one would replace, or null.
    pub(crate) fn find(&self, planned: &Value) -> &Value {
        match AnyObject(planned).kind() {
            CLAIM => self.claim(AnyObject(planned).metadata().name()),
            kind => self.get(kind),
        }
    }

    pub(crate) fn replicas(&self) -> Option<u64> {
        let deployment = typed::Workload(self.get("Deployment"));
        deployment.spec().replicas().map(i64::unsigned_abs)
    }

    pub(crate) fn has_node_port(&self) -> bool {
        let mut ports = Service(self.get("Service")).spec().ports();
        ports.any(|port| port.node_port() != 0)
    }

    /// Returns a claim, or null.
    pub(crate) fn claim(&self, name: &str) -> &Value {
        self.claims.get(name).unwrap_or(&Value::Null)
    }

    pub(crate) fn claims_outside(&self, mounts: &[ClaimMount]) -> impl Iterator<Item = &str> {
        let names = self.claims.keys().map(String::as_str);
        names.filter(|name| mounts.iter().all(|mount| mount.claim != *name))
    }

    /// Returns the object of a kind, or null.
    pub(crate) fn get(&self, kind: &str) -> &Value {
        self.by_kind.get(kind).unwrap_or(&Value::Null)
    }

    /// Returns the command that has created any of the objects, not counting the claim.
    pub(crate) fn manager(&self) -> Option<Manager> {
        KINDS
            .into_iter()
            .find_map(|kind| Manager::of(self.get(kind)))
    }

    fn kinds_of(&self, manager: Manager) -> Vec<&'static str> {
        let is_managed = |kind: &&str| Manager::of(self.get(kind)) == Some(manager);
        KINDS.into_iter().filter(is_managed).collect()
    }
}

/// The name of a program's objects, and who manages them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) manager: Manager,
}

impl Identity<'_> {
    /// Returns the path that lists the program's pods or ReplicaSets.
    pub(crate) fn list_of(self, kind: &str) -> Result<String> {
        let selector = format!("app={},{MANAGED_BY}={}", self.name, self.manager.label());
        selection(kind, self.namespace, &selector)
    }

    pub(crate) fn object(self, kind: &str) -> Result<Object> {
        Object::new(kind, self.namespace, self.name)
    }

    /// Deletes the program's objects, except for its claim.
    pub(crate) async fn delete(
        self,
        connection: &Connection,
        existing: &Existing,
        options: ApplyOptions,
    ) -> Result<()> {
        let kinds = existing.kinds_of(self.manager);
        self.delete_kinds(connection, &kinds, options).await?;
        self.note_claims(connection, existing, &[]);
        Ok(())
    }

    /// Removes the images of a deleted program.
    pub(crate) async fn remove_images(
        self,
        connection: &Connection,
        deleted: &Existing,
    ) -> Result<()> {
        let lists = [self.list_of("ReplicaSet")?, self.list_of("Pod")?];
        // An administrator may delete what a user of the namespace has run.
        let deployed = main_container(deleted.get("Deployment")).image();
        let scope = match namespace_of_image(deployed) {
            Some(namespace) => ImageScope::Namespace(namespace.to_owned()),
            None => ImageScope::for_imports(connection, self.namespace).await?,
        };
        let repository = self.manager.repository(&scope, self.name);
        images::remove_after_deletion(connection, &scope, &repository, &lists).await;
        Ok(())
    }

    async fn delete_kinds(
        self,
        connection: &Connection,
        kinds: &[&str],
        options: ApplyOptions,
    ) -> Result<()> {
        let objects: Result<Vec<_>> = kinds.iter().map(|kind| self.object(kind)).collect();
        manifest::delete(connection, &objects?, &options).await
    }

    /// Tells the user about the claims that the program no longer mounts.
    fn note_claims(self, connection: &Connection, existing: &Existing, mounts: &[ClaimMount]) {
        let is_ours = |claim: &&str| Manager::of(existing.claim(claim)) == Some(self.manager);
        for claim in existing.claims_outside(mounts).filter(is_ours) {
            claims::note_kept(connection, self.namespace, claim);
        }
    }
}

/// A program as the command line describes it.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
#[derive(Clone, Debug)]
pub(crate) struct Workload<'a> {
    pub(crate) options: &'a WorkloadOptions,
    pub(crate) namespace: &'a str,
    pub(crate) manager: Manager,
    pub(crate) name: String,
    /// The Service's node port. With `None`, the cluster chooses one.
    pub(crate) node_port: Option<u16>,
    /// The port that the program listens on.
    pub(crate) port: u16,
    /// Whether the program is known to be a container image.
    pub(crate) is_container: bool,
    pub(crate) is_built_container: bool,
    pub(crate) is_job: bool,
    /// Whether the claims that the Deployment mounts stay, even if no option names them.
    pub(crate) keeps_mounts: bool,
    /// `None` if this machine has not seen the image.
    pub(crate) image_volumes: Option<ImageVolumes>,
    /// The digest of an imported image, whose name stays the same when it is imported again.
    pub(crate) digest: Option<String>,
    /// Where the program's images go.
    pub(crate) scope: ImageScope,
}

impl<'a> Workload<'a> {
    pub(crate) fn new(
        options: &'a WorkloadOptions,
        namespace: &'a str,
        manager: Manager,
        default_name: String,
    ) -> Result<Self> {
        let name = options.name.clone().unwrap_or(default_name);
        if !dns_1035_label(&name).is_empty() {
            bail!(
                "{name:?} is not a valid Service name; pass --name with lowercase letters, digits and dashes"
            );
        }
        Ok(Self {
            options,
            namespace,
            manager,
            name,
            node_port: None,
            port: options.port.unwrap_or(PORT),
            is_container: false,
            is_built_container: false,
            is_job: false,
            keeps_mounts: false,
            image_volumes: None,
            digest: None,
            scope: ImageScope::Cluster,
        })
    }

    pub(crate) fn identity(&self) -> Identity<'_> {
        Identity {
            namespace: self.namespace,
            name: &self.name,
            manager: self.manager,
        }
    }

    pub(crate) fn repository(&self) -> String {
        self.manager.repository(&self.scope, &self.name)
    }

    /// Adapts the workload to a program, and returns the name of its image.
    pub(crate) async fn prepare(&mut self, program: &Program) -> Result<String> {
        if let Some(image) = program.container() {
            self.is_built_container = true;
            // A namespace has no container images, but a member may use this machine's Engine.
            self.scope = ImageScope::Cluster;
            self.adapt_to(image).await?;
        } else {
            self.image_volumes = Some(ImageVolumes::default());
        }
        program.pin(&self.repository()).await
    }

    /// Takes from an image the port and the volumes that the user has not named.
    pub(crate) async fn adapt_to(&mut self, image: &LocalImage) -> Result<()> {
        if self.options.fuel.is_some() {
            bail!(
                "--fuel applies only to WebAssembly; limit a container with --cpu, and remove earlier fuel with --unset fuel"
            );
        }
        self.is_container = true;
        if self.options.port.is_none() && !self.options.no_service {
            self.port = main_port(&image.exposed_ports())?;
        }
        self.take_volumes_of(image).await
    }

    pub(crate) async fn existing(&self, connection: &Connection) -> Result<Existing> {
        Existing::read(connection, self.namespace, &self.name).await
    }

    /// Fails if one of `objects` would replace an object that this command did not create.
    pub(crate) fn check_is_ours(&self, objects: &[Value], existing: &Existing) -> Result<()> {
        for object in objects {
            let found = existing.find(object);
            if !found.is_null() && Manager::of(found) != Some(self.manager) {
                bail!(
                    "{}/{} exists, and `{}` did not create it; choose another --name",
                    AnyObject(object).kind().to_lowercase(),
                    AnyObject(object).metadata().name(),
                    self.manager.label().replace('-', " ")
                );
            }
        }
        Ok(())
    }

    /// Imports `program` as `image`, if there is one, and makes the objects match the options.
    pub(crate) async fn deploy(
        &self,
        connection: &Connection,
        image: &str,
        program: Option<&Program>,
    ) -> Result<()> {
        let existing = self.existing(connection).await?;
        let objects = self.objects(image, &existing);
        self.check_is_ours(&objects, &existing)?;
        self.check_claims(&existing)?;
        let mut unwanted = existing.kinds_of(self.manager);
        unwanted.retain(|kind| {
            objects
                .iter()
                .all(|object| AnyObject(object).kind() != *kind)
        });
        let objects = Manifest::from_objects(objects)?;
        if let Some(program) = program
            && let Some(record) = program.import(connection, &self.scope, image).await?
        {
            image::print_imported(&record);
        }
        if let Err(error) = manifest::apply(connection, &objects).await {
            if program.is_some() {
                images::undo_import(connection, &self.scope, image).await;
            }
            return Err(error);
        }
        // The pods are starting by now, so the rest does not delay them.
        let identity = self.identity();
        identity
            .delete_kinds(connection, &unwanted, ApplyOptions::new())
            .await?;
        // Clients may know the port that the Service has had.
        if self.is_published(&existing) && !existing.has_node_port() && self.node_port.is_none() {
            self.avoid_taken_ports(connection).await?;
        }
        identity.note_claims(connection, &existing, &self.claim_mounts(&existing));
        if self.options.replicas.is_none() && existing.replicas() == Some(0) {
            note(
                "The Deployment stays at 0 pods, so the program has not been tried; pass --replicas to start it.",
            );
        }
        if program.is_some()
            && let Some(warning) = image::missing_imports(connection, &self.scope, image).await
        {
            print_line(&warning);
        }
        Ok(())
    }

    /// Waits for the Deployment to become ready, and returns an explanation if it does not.
    pub(crate) async fn until_ready(&self, connection: &Connection) -> Result<Option<Explanation>> {
        let deployment = self.identity().object("Deployment")?;
        if wait(connection, &deployment).await?.is_ok() {
            return Ok(None);
        }
        let explanation = connection.why("deployment", self.namespace, &self.name);
        explanation.await.map(Some)
    }

    /// Prints how to reach the program. `host` is where the cluster's node ports are open.
    pub(crate) async fn print_addresses(&self, connection: &Connection, host: &str) -> Result<()> {
        if self.options.no_service {
            return Ok(());
        }
        let existing = self.existing(connection).await?;
        address::print_addresses(connection, host, existing.get("Service")).await?;
        let options = self.options;
        if !existing.has_node_port() {
            print_line(&format!(
                "Service {0}: {0}.{1}:{2}, only inside the cluster",
                self.name, self.namespace, self.port
            ));
            if !options.internal && options.host.is_none() {
                note("To open a port on every machine, pass --publish.");
            }
        } else if options.host.is_some() && !options.publish {
            note(
                "The port from an earlier run stays open beside the Ingress; --internal closes it.",
            );
        }
        Ok(())
    }

    /// Prints the URL for `--host`, or returns an explanation if it would not respond.
    pub(crate) async fn report_ingress(
        &self,
        connection: &Connection,
    ) -> Result<Option<Explanation>> {
        if self.options.host.is_none() || self.replicas(&self.existing(connection).await?) == 0 {
            return Ok(None);
        }
        // If its port stays closed, the explanation says more than the wait.
        let _ = wait(connection, &self.identity().object("Ingress")?).await?;
        let mut explanation = connection
            .why("ingress", self.namespace, &self.name)
            .await?;
        if explanation.verdict == Verdict::Healthy {
            print_line(&explanation.cause);
            return Ok(None);
        }
        // The Events would only repeat the cause.
        explanation.timeline.clear();
        Ok(Some(explanation))
    }
}

/// Has the server wait for one of a program's objects. A compilation may take most of its hour.
pub(crate) async fn wait(connection: &Connection, object: &Object) -> Result<ClusterResult<()>> {
    let options = ApplyOptions::new().wait(WAIT_MAX).fail_after(FAILING_MAX);
    manifest::wait(connection, object, &options).await
}

/// Chooses among an image's ports. A guess could publish one that is meant for administrators.
fn main_port(exposed: &[u16]) -> Result<u16> {
    match exposed {
        [] => Ok(PORT),
        [only] => Ok(*only),
        _ if exposed.contains(&80) => Ok(80),
        _ if exposed.contains(&PORT) => Ok(PORT),
        _ => bail!("the image exposes the ports {exposed:?}; choose one with --port"),
    }
}
