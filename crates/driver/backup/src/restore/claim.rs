//! Asks a node to move, convert or fill a claim, and waits for the outcome.
//!
//! The request is an annotation of the claim's volume. The node that it names does the work, and
//! goes on if the client leaves. The files of a replicated claim are replaced by a stored restore
//! instead, so that they never depend on one node.

use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use coracle_api::ObjectKey;
use coracle_api::annotations::compose::{IMPORTED_FROM, VOLUME_NAME};
use coracle_api::json::set;
use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{
    DATABASE, DIRECTORY, LAST_MOVE, MOVE, MOVE_FAILED, Move, RESTORE_PENDING, SELECTED_NODE,
};
use coracle_api::typed::{Node, ObjectList, PersistentVolume, PersistentVolumeClaim};
use coracle_api::well_known::BETA_STORAGE_CLASS_ANNOTATION;
use coracle_engine::member_controller::{is_switching, put_back};
use coracle_engine::recovery::namespace::record::{Phase, Subject};
use coracle_engine::recovery::namespace::requests::RestoreAction;
use coracle_engine::recovery::namespace::{current_node, is_real, why_unfit};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use futures_util::future::BoxFuture;
use http::Method;
use serde_json::{Value, json};

use super::session::{Session, cause_of};
use super::upload::upload_archive;
use super::{Client, because, failed, has_code};

/// How long to wait for a new claim's volume, and for the old node to remove its directory.
pub const SHORT_WAIT: Duration = Duration::from_secs(30);
/// How often a request is tried while nodes keep changing the volume.
const ATTEMPTS_MAX: usize = 20;
/// How often a wait for a node checks whether that is still ready.
const NODE_POLL: Duration = Duration::from_secs(5);

/// A claim of the cluster, which need not exist.
#[derive(Clone, Copy)]
#[expect(
    missing_debug_implementations,
    reason = "a client may hold credentials"
)]
pub struct Claim<'a> {
    pub client: &'a dyn Client,
    pub namespace: &'a str,
    pub name: &'a str,
}

/// A request to fill a claim.
#[expect(missing_debug_implementations, reason = "it holds a reader")]
pub struct Import {
    /// The claim as it was, from which a missing one is created.
    pub saved: Value,
    pub files: Files,
    /// The node that does the work. Defaults to the claim's own, or the cluster's only one.
    pub to: Option<String>,
    /// Whether to delete pods that no controller would recreate.
    pub force: bool,
}

/// Where the files of an [`Import`] are.
#[expect(missing_debug_implementations, reason = "it holds a reader")]
pub enum Files {
    /// An archive to upload. Messages name `path`.
    Archive {
        path: PathBuf,
        reader: Box<dyn Read + Send>,
    },
    /// Files that the node has kept, or that were uploaded to it.
    Kept { id: String },
}

/// The outcome of an [`Import`].
#[derive(Debug)]
pub struct Imported {
    /// The node that has the files, or `None` if the claim is replicated.
    pub node: Option<String>,
    /// Whether the claim had files before.
    pub has_replaced: bool,
}

/// The outcome of withdrawing a request.
#[derive(Debug)]
pub enum Withdrawal {
    /// The claim has its earlier files, or gets them back. This is its volume.
    InTime(Value),
    /// The request has ended by itself.
    TooLate,
    /// This node had begun to replace the files, and is not ready.
    Unknown(String),
}

impl<'a> Claim<'a> {
    fn collection(self) -> String {
        format!(
            "/api/v1/namespaces/{}/persistentvolumeclaims",
            self.namespace
        )
    }

    fn path(self) -> String {
        format!("{}/{}", self.collection(), self.name)
    }

    /// Returns the claim, if it exists.
    pub fn find(self) -> BoxFuture<'a, ClusterResult<Option<Value>>> {
        Box::pin(async move { self.client.find(&self.path()).await })
    }

    /// Like [`Self::find`], but fails if the claim is being deleted.
    pub fn find_lasting(self) -> BoxFuture<'a, ClusterResult<Option<Value>>> {
        Box::pin(async move {
            let found = self.find().await?;
            let claim = found.as_ref().map(PersistentVolumeClaim);
            if claim.is_some_and(|claim| claim.metadata().is_terminating()) {
                return Err(failed(format!(
                    "the claim {0} is being deleted, but still has its files; to keep them: coracle volume cancel {0} -n {1}",
                    self.name, self.namespace
                )));
            }
            Ok(found)
        })
    }

    /// Returns the claim's volume, whatever its driver.
    pub fn bound_volume(self) -> BoxFuture<'a, ClusterResult<Value>> {
        Box::pin(async move {
            let found = self.client.get(&self.path()).await?;
            let name = PersistentVolumeClaim(&found).spec().volume_name();
            if name.is_empty() {
                return Err(failed(format!("the claim {} has no volume yet", self.name)));
            }
            self.client.get(&volume_path(name)).await
        })
    }

    /// Returns the claim's local or replicated volume.
    pub fn volume(self) -> BoxFuture<'a, ClusterResult<Value>> {
        Box::pin(async move {
            let volume = self.bound_volume().await?;
            if !PersistentVolume(&volume).is_managed() {
                let name = PersistentVolume(&volume).metadata().name();
                return Err(failed(format!(
                    "Coracle did not create the volume {name}, and will not touch its files"
                )));
            }
            Ok(volume)
        })
    }

    /// Stores a request in the claim's volume, unless it has another.
    pub fn request(self, transfer: &'a Move) -> BoxFuture<'a, ClusterResult<()>> {
        Box::pin(async move {
            let mut annotations = json!({MOVE: json!(transfer).to_string(), MOVE_FAILED: null});
            let mut volume = self.volume().await?;
            // The same kept files may be restored twice, and this request has not begun yet.
            if PersistentVolume(&volume).last_move().as_ref() == Some(transfer) {
                annotations[LAST_MOVE] = Value::Null;
            }
            let mut attempts = 1;
            loop {
                if annotation(&volume, MOVE).is_some() {
                    return Err(failed(
                        "the claim has another request; wait, or run `coracle volume cancel`",
                    ));
                }
                let Err(error) = annotate(self.client, &volume, annotations.clone()).await else {
                    return Ok(());
                };
                // The reports of a new replicated volume's nodes conflict with the request.
                let latest = self.volume().await?;
                if latest == volume || attempts == ATTEMPTS_MAX {
                    return Err(error);
                }
                volume = latest;
                attempts += 1;
            }
        })
    }

    /// Waits until a move or a restore has succeeded, and returns the volume.
    pub fn until_done(self, transfer: &'a Move) -> BoxFuture<'a, ClusterResult<Value>> {
        Box::pin(async move {
            let Self {
                namespace, name, ..
            } = self;
            self.client.progress(&format!(
                "Node {} is taking over the claim. To cancel: coracle volume cancel {name} -n {namespace}",
                transfer.to
            ));
            self.until_ended(transfer).await?;
            let volume = self.until_put_back().await?;
            let typed = PersistentVolume(&volume);
            let is_unfinished = match typed.local_node() {
                Some(node) => node != transfer.to,
                None => typed.awaits_restore(),
            };
            let cancelled = is_unfinished.then_some("it was cancelled");
            match annotation(&volume, MOVE_FAILED).or(cancelled) {
                Some(reason) if typed.awaits_restore() && put_back(typed).is_none() => {
                    Err(failed(format!(
                        "the claim {name} is still empty, and its pods wait until a restore succeeds: {reason}"
                    )))
                }
                Some(reason) if typed.last_move().as_ref() == Some(transfer) => {
                    Err(failed(format!(
                        "node {} may have replaced the files of the claim {name}, and then `coracle volume list` shows the earlier ones: {reason}",
                        transfer.to
                    )))
                }
                Some(reason) => Err(failed(format!(
                    "the claim {name} {} with its files: {reason}",
                    stays(&volume)
                ))),
                None => Ok(volume),
            }
        })
    }

    /// Waits while a ready node puts the claim's files back after a failed restore, and returns the
    /// volume.
    async fn until_put_back(self) -> ClusterResult<Value> {
        let putting_back = |volume: &Value| {
            let typed = PersistentVolume(volume);
            // Any other request clears the failure.
            let begun = typed
                .pending_move()
                .filter(|_| annotation(volume, MOVE_FAILED).is_some());
            begun.or_else(|| put_back(typed))
        };
        loop {
            let volume = self.volume().await?;
            let Some(request) = putting_back(&volume) else {
                return Ok(volume);
            };
            if !is_ready(self.client, &request.to).await? {
                return Ok(volume);
            }
            let is_over = |volume: &Value| putting_back(volume).is_none();
            until_volume(self.client, &volume, NODE_POLL, &is_over).await?;
        }
    }

    /// Withdraws the request with this ID. If a ready node is replacing the files already, it waits
    /// for the end of that instead.
    pub fn withdraw(
        self,
        id: &'a str,
        reason: &'a str,
    ) -> BoxFuture<'a, ClusterResult<Withdrawal>> {
        let pending = move |volume: &Value| {
            let request = PersistentVolume(volume).pending_move();
            request.filter(|request| request.id == id)
        };
        Box::pin(async move {
            let mut conflicts = 0;
            while conflicts < ATTEMPTS_MAX {
                let volume = self.volume().await?;
                let Some(request) = pending(&volume) else {
                    return Ok(Withdrawal::TooLate);
                };
                let has_begun = is_switching(PersistentVolume(&volume));
                if has_begun && is_ready(self.client, &request.to).await? {
                    let has_ended = |volume: &Value| pending(volume).is_none();
                    until_volume(self.client, &volume, NODE_POLL, &has_ended).await?;
                    continue;
                }
                match annotate(
                    self.client,
                    &volume,
                    json!({MOVE: null, MOVE_FAILED: reason}),
                )
                .await
                {
                    Err(error) if has_code(&error, 409) => conflicts += 1,
                    Err(error) => return Err(error),
                    Ok(()) if has_begun => return Ok(Withdrawal::Unknown(request.to)),
                    Ok(()) => return Ok(Withdrawal::InTime(self.volume().await?)),
                }
            }
            Err(failed("other clients keep changing its volume"))
        })
    }

    /// Waits until a request has succeeded or failed, and returns the volume.
    pub fn until_ended(self, transfer: &'a Move) -> BoxFuture<'a, ClusterResult<Value>> {
        let has_ended = move |volume: &Value| {
            PersistentVolume(volume).pending_move().as_ref() != Some(transfer)
        };
        let waiting = async move {
            let mut volume = self.volume().await?;
            while !has_ended(&volume) {
                until_volume(self.client, &volume, Duration::MAX, &has_ended).await?;
                volume = self.volume().await?;
            }
            Ok(volume)
        };
        Box::pin(async move {
            let ended = waiting.await;
            ended.map_err(|error| because(error, "the operation continues without this command"))
        })
    }

    /// Fills the claim, and creates it first if necessary.
    pub fn import(self, import: Import) -> BoxFuture<'a, ClusterResult<Imported>> {
        Box::pin(async move {
            let present = self.find_lasting().await?;
            let size = PersistentVolumeClaim(&import.saved).requested_size();
            if present.is_none() && size == Some("") {
                return Err(failed(format!(
                    "the claim {}/{} does not exist, and these files do not say its class and size; create the claim first",
                    self.namespace, self.name
                )));
            }
            let was_bound = present.as_ref().is_some_and(is_bound);
            let before = if was_bound {
                self.volume().await?
            } else {
                Value::Null
            };
            let to = match import.to.or_else(|| current_node(&before)) {
                Some(node) => node,
                None => self.only_node().await?,
            };
            check_node(self.client, &before, &to).await?;
            let id = match import.files {
                Files::Kept { id } => id,
                // Upload the archive first, so that a failed upload leaves the claim untouched.
                Files::Archive { path, reader } => {
                    let id = new_move_id();
                    upload_archive(self.client, &to, &id, &path, reader).await?;
                    id
                }
            };
            let typed = PersistentVolume(&before);
            if typed.replicated_handle().is_some()
                && !typed.awaits_restore()
                && self.replace_volume(&to, &id, import.force).await?
            {
                return Ok(Imported {
                    node: None,
                    has_replaced: true,
                });
            }
            if !was_bound {
                let recreated = present.is_none().then_some(&import.saved);
                self.bind(recreated, &to).await?;
            }
            // Check again, because the volume or the node may have changed during the upload.
            check_node(self.client, &self.volume().await?, &to).await?;
            let transfer = Move {
                id,
                to,
                restores: true,
                converts: false,
                force: import.force,
            };
            self.request(&transfer).await?;
            let volume = self.until_done(&transfer).await?;
            Ok(Imported {
                node: PersistentVolume(&volume).local_node().map(str::to_owned),
                has_replaced: was_bound && !PersistentVolume(&before).awaits_restore(),
            })
        })
    }

    /// Has the cluster give the claim a new volume with these files. Returns `false` while some
    /// members have an earlier version.
    async fn replace_volume(self, node: &str, source: &str, force: bool) -> ClusterResult<bool> {
        let Self {
            namespace, name, ..
        } = self;
        let session = Session::new(self.client, namespace);
        let subject = Subject::Claim {
            name: name.to_owned(),
            node: node.to_owned(),
            source: source.to_owned(),
            force,
        };
        match session.ask(RestoreAction::Begin(subject)).await {
            Err(error) if has_code(&error, 404) || has_code(&error, 501) => return Ok(false),
            begun => begun?,
        }
        let advice = format!("To cancel: coracle volume cancel {name} -n {namespace}");
        self.client.progress(&advice);
        match session.until(Phase::Ended).await?.restore.failure {
            None => session.until_replaced_files_are_kept().await.map(|()| true),
            Some(failure) => Err(failed(format!(
                "the claim {name} stays as it is with its files: {}",
                cause_of(&failure)
            ))),
        }
    }

    /// Returns the cluster's only node that can store files.
    async fn only_node(self) -> ClusterResult<String> {
        let list = self.client.get("/api/v1/nodes").await?;
        let nodes = ObjectList(&list).items().iter().map(Node);
        let real: Vec<Node<'_>> = nodes.filter(|node| is_real(*node)).collect();
        match real[..] {
            [only] => Ok(only.metadata().name().to_owned()),
            _ => Err(failed(format!(
                "the claim {}/{} has no node; choose one with --to",
                self.namespace, self.name
            ))),
        }
    }

    /// Binds the claim to an empty volume on a node, which no pod can use before the restore. A
    /// deleted claim is first created again from `recreated`.
    async fn bind(self, recreated: Option<&Value>, node: &str) -> ClusterResult<()> {
        let mut object =
            json!({"metadata": {"annotations": {SELECTED_NODE: node, RESTORE_PENDING: "true"}}});
        if let Some(saved) = recreated {
            object["metadata"]["name"] = self.name.into();
            copy_claim(PersistentVolumeClaim(saved), &mut object);
            let collection = self.collection();
            self.client.json(Method::POST, &collection, &object).await?;
        } else {
            self.client.patch(&self.path(), &object).await?;
        }
        if !self.becomes_provisioned().await? {
            let message = format!(
                "no volume was provisioned for the claim; see `coracle why pvc/{} -n {}`",
                self.name, self.namespace
            );
            return Err(Error::new(ErrorKind::Timeout, message));
        }
        // The volume has inherited the annotation.
        self.clear_restore_pending().await
    }

    /// Removes the annotation from the claim, so that a copy of its manifest does not wait for a
    /// restore.
    async fn clear_restore_pending(self) -> ClusterResult<()> {
        let patch = json!({"metadata": {"annotations": {RESTORE_PENDING: null}}});
        self.client.patch(&self.path(), &patch).await
    }

    /// Waits until the node has finished its own writes to the claim's new volume, which would
    /// conflict with the restore request.
    async fn becomes_provisioned(self) -> ClusterResult<bool> {
        let key = ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, self.namespace, self.name);
        let mut has_volume = |claim: Option<&Value>| claim.is_some_and(is_bound);
        if !self
            .client
            .follow(&key, SHORT_WAIT, &mut has_volume)
            .await?
        {
            return Ok(false);
        }
        let is_provisioned = |volume: &Value| {
            let typed = PersistentVolume(volume);
            let has_place =
                annotation(volume, DIRECTORY).is_some() || typed.replicated_handle().is_some();
            has_place && typed.status().phase() == "Bound"
        };
        let volume = self.volume().await?;
        until_volume(self.client, &volume, SHORT_WAIT, &is_provisioned).await
    }
}

/// Gives a new claim the class, the size and the labels of a saved one.
fn copy_claim(saved: PersistentVolumeClaim<'_>, object: &mut Value) {
    object["apiVersion"] = "v1".into();
    object["kind"] = "PersistentVolumeClaim".into();
    object["metadata"]["labels"] = saved.metadata().labels().json().clone();
    // These say what the claim is to the Compose project that its labels name.
    if !saved.metadata().labels().json().is_null() {
        for key in [VOLUME_NAME, IMPORTED_FROM] {
            let value = saved.metadata().annotations().get(key);
            set(&mut object["metadata"]["annotations"], key, value);
        }
    }
    if let Some(class) = saved
        .metadata()
        .annotations()
        .get(BETA_STORAGE_CLASS_ANNOTATION)
    {
        object["metadata"]["annotations"][BETA_STORAGE_CLASS_ANNOTATION] = class.into();
    }
    if saved.is_database() {
        object["metadata"]["annotations"][DATABASE] = "true".into();
    }
    object["spec"]["accessModes"] = saved.spec().access_modes().json().into();
    object["spec"]["resources"] = saved.spec().resources().json().clone();
    object["spec"]["storageClassName"] = saved.spec().storage_class_name().into();
}

/// Waits until a volume meets a condition. Returns `false` on timeout, or if it is deleted.
pub fn until_volume<'a>(
    client: &'a dyn Client,
    volume: &'a Value,
    timeout: Duration,
    condition: &'a (dyn Fn(&Value) -> bool + Sync),
) -> BoxFuture<'a, ClusterResult<bool>> {
    Box::pin(async move {
        let name = PersistentVolume(volume).metadata().name();
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", name);
        let mut exists = true;
        let mut is_over = |found: Option<&Value>| {
            exists = found.is_some();
            found.is_none_or(condition)
        };
        let is_met = client.follow(&key, timeout, &mut is_over).await?;
        Ok(is_met && exists)
    })
}

/// Rejects a node that would never perform a move, and a volume that already has one pending.
pub fn check_node<'a>(
    client: &'a dyn Client,
    volume: &'a Value,
    to: &'a str,
) -> BoxFuture<'a, ClusterResult<()>> {
    Box::pin(async move {
        let volume = PersistentVolume(volume);
        if let Some(transfer) = volume.pending_move() {
            return Err(failed(format!(
                "the claim is being moved to node {}; wait, or run `coracle volume cancel`",
                transfer.to
            )));
        }
        let node = client.get(&format!("/api/v1/nodes/{to}")).await?;
        why_unfit(Node(&node), volume).map_or(Ok(()), |it| Err(failed(format!("node {to} {it}"))))
    })
}

/// Patches a volume's annotations. Fails if the volume has changed since it was read.
pub fn annotate<'a>(
    client: &'a dyn Client,
    volume: &'a Value,
    annotations: Value,
) -> BoxFuture<'a, ClusterResult<()>> {
    Box::pin(async move {
        let metadata = PersistentVolume(volume).metadata();
        let version = metadata.resource_version();
        let patch = json!({"metadata": {"resourceVersion": version, "annotations": annotations}});
        client.patch(&volume_path(metadata.name()), &patch).await
    })
}

/// Says where a volume is after a request has failed. Its claim is the sentence's subject.
pub fn stays(volume: &Value) -> String {
    let volume = PersistentVolume(volume);
    if let Some(request) = put_back(volume) {
        return format!("waits until node {} has filled it again", request.to);
    }
    match volume.local_node().or_else(|| volume.converting_from()) {
        Some(node) => format!("stays on node {node}"),
        None if volume.awaits_restore() => "waits until a restore succeeds".to_owned(),
        None => "stays as it is".to_owned(),
    }
}

/// Returns an ID that no other request has had.
pub fn new_move_id() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    format!("{:x}p{}", now.as_nanos(), std::process::id())
}

fn volume_path(name: &str) -> String {
    format!("/api/v1/persistentvolumes/{name}")
}

fn is_bound(claim: &Value) -> bool {
    PersistentVolumeClaim(claim).status().phase() == "Bound"
}

pub(super) async fn is_ready(client: &dyn Client, node: &str) -> ClusterResult<bool> {
    let node = client.find(&format!("/api/v1/nodes/{node}")).await?;
    Ok(node.is_some_and(|node| Node(&node).is_ready()))
}

fn annotation<'a>(volume: &'a Value, key: &str) -> Option<&'a str> {
    PersistentVolume(volume).metadata().annotations().get(key)
}
