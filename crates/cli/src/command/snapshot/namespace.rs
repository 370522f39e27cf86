//! `coracle snapshot restore --namespace`: brings one application back into the running cluster.
//!
//! The restore is an ordinary client, so admission and the audit log apply. It compares the backup
//! with the cluster before it writes, and creates workloads only once their data is back. An
//! interrupted restore continues when it is run again.

mod plan;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail, ensure};
use coracle::BackupKey;
use coracle::cli::backup::namespace::{
    Contents, PartReader, SavedClaim, SavedImage, SavedNamespace, SavedObject, StoredValue,
};
use coracle::cli::shell_word;
use coracle_api::json::{items, text};
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::storage::RESTORE_PENDING;
use coracle_api::typed::{AnyObject, Node};
use coracle_base::{OrderBy as _, Timestamp};
use coracle_routes::table::{ImportImage, SetValue};
use coracle_routes::types::{KeyParameters, NameParameters, SnapshotRequest};
use coracle_why::pluralize;
use http::Method;
use serde_json::{Value, json};

use self::plan::{Action, ClaimStep, ObjectStep, Plan};
use super::objects::{self, Stage, title};
use crate::args::{Claim, ClusterSelector, Existing, NamespaceOption};
use crate::command::volume::{
    self,
    restore::{Files, Import},
};
use crate::connection::{self, Connection, Upload, encode};
use crate::output::Destination;
use crate::terminal::{note, print_line};

const JSON: &str = "application/json";
/// How often an object is written while controllers keep changing it.
const ATTEMPTS_MAX: usize = 10;

pub(super) async fn restore(
    connection: &Connection,
    selector: &ClusterSelector,
    file: &Path,
    key: &BackupKey,
    name: &str,
    existing: Option<Existing>,
) -> Result<()> {
    ensure!(
        !["kube-system", "kube-public", "kube-node-lease"].contains(&name),
        "the namespace {name} belongs to the cluster, and is restored only with all of it"
    );
    let saved = SavedNamespace::read(file, key, name)?;
    let target = Target {
        connection,
        namespace: name,
    };
    let plan = Plan::new(target, &saved, existing).await?;
    let conflicts = list(&plan.conflicts);
    match existing {
        _ if plan.conflicts.is_empty() => {}
        None => bail!(
            "nothing was restored, because these exist and may differ from the backup:{conflicts}\n\
             Pass `--existing keep` to restore only what is missing, or `--existing replace`."
        ),
        Some(Existing::Keep) => print_line(&format!("These stay as they are:{conflicts}")),
        Some(Existing::Replace) => {
            let saving = Box::pin(target.save_replaced(&plan, selector));
            saving.await.context("nothing was restored, because what it would replace cannot be saved in the current directory")?;
            print_line(&format!("Replacing these:{conflicts}"));
        }
    }

    let repeat = match existing {
        Some(Existing::Replace) => "run the command again",
        _ => "continue with `--existing keep`",
    };
    target
        .restore_data(&plan, file, key)
        .await
        .with_context(|| format!("no workload is restored yet; remove the cause, and {repeat}"))?;
    // One refused workload does not hold up the others.
    let mut missing = plan.missing.clone();
    for step in plan
        .objects
        .iter()
        .filter(|step| step.stage >= Stage::Workloads)
    {
        let written = target.write(step).await;
        missing.extend(written.err().map(|error| format!("{error:#}")));
    }
    target
        .restore_owners(&saved)
        .await
        .with_context(|| format!("some objects lack their owners; {repeat}"))?;

    for finished in &plan.finished {
        print_line(&format!(
            "Skipped {finished}, which had finished and would run again."
        ));
    }
    for data in &saved.left_out {
        print_line(&format!("The backup leaves out {data}."));
    }
    let saved_at = Timestamp::parse(&saved.saved_at).unwrap_or(Timestamp::EPOCH);
    volume::kept::print_newer(connection, name, saved_at, &options_of(selector)).await;
    ensure!(
        missing.is_empty(),
        "the namespace {name} is restored only in part:{}",
        list(&missing)
    );
    print_line(&format!(
        "The namespace {name} is restored from the backup of {}: {}, {}, {} and {}.",
        saved.saved_at,
        pluralize(plan.objects.len(), "object"),
        pluralize(plan.images.len(), "image"),
        pluralize(plan.values.len(), "key"),
        pluralize(plan.claims.len(), "claim"),
    ));
    Ok(())
}

/// Returns the options with which a suggested command reaches the same cluster, each after a space.
fn options_of(selector: &ClusterSelector) -> String {
    let options = [
        ("--data-dir", &selector.data_dir),
        ("--kubeconfig", &selector.kubeconfig),
    ];
    let given = options
        .into_iter()
        .filter_map(|(name, path)| Some(format!(" {name} {}", shell_word(path.as_deref()?))));
    given.collect()
}

fn list(lines: &[String]) -> String {
    format!("\n  {}", lines.join("\n  "))
}

/// What a part of the backup is for.
enum Receiver<'a> {
    Image(&'a SavedImage),
    Claim(&'a ClaimStep<'a>),
}

/// The namespace in the running cluster.
#[derive(Clone, Copy)]
struct Target<'a> {
    connection: &'a Connection,
    namespace: &'a str,
}

impl Target<'_> {
    fn path(self, object: &SavedObject) -> String {
        encode(&object.resource.path(self.namespace, objects::name(object)))
    }

    /// Returns the object that has the name of a saved one today.
    async fn find(self, object: &SavedObject) -> Result<Option<Value>> {
        self.find_at(&self.path(object)).await
    }

    async fn find_at(self, path: &str) -> Result<Option<Value>> {
        match self
            .connection
            .send(Method::GET, path, None, Vec::new())
            .await?
        {
            (404, _) => Ok(None),
            (code, body) => connection::parse_json(code, &body).map(Some),
        }
    }

    fn key_of(self, value: &StoredValue) -> KeyParameters {
        KeyParameters {
            namespace: self.namespace.into(),
            service_account: value.account.clone(),
            bucket: value.bucket.clone(),
            key: Some(value.key.clone()),
        }
    }

    /// Saves a backup with everything that a plan replaces, and prints how to restore it.
    ///
    /// The nodes keep the replaced files of claims too, but a full disk or a short retention may
    /// have cost those by the time of the undo.
    async fn save_replaced(self, plan: &Plan<'_>, selector: &ClusterSelector) -> Result<()> {
        let time = SystemTime::UNIX_EPOCH.elapsed()?.as_millis();
        let file = format!("{}.replaced-{time}.backup", self.namespace);
        let destination = Destination::new_file(Path::new(&file))?;
        let key = BackupKey::Known(Vec::from_iter(super::fetch_key(self.connection).await?));
        let request = SnapshotRequest {
            state_only: !plan.files_differ,
            claims_of: Some(self.namespace.to_owned()),
            passphrase: None,
        };
        let summary = super::download(self.connection, &request, key, destination).await?;
        print_line(&format!(
            "Saved the present state. To undo the changes: \
             coracle snapshot restore {file} -n {} --existing replace{}",
            self.namespace,
            options_of(selector)
        ));
        // A lost claim is often the reason for the restore, so it must not prevent it.
        for missing in &summary.missing {
            note(&format!("warning: it lacks the {missing}"));
        }
        Ok(())
    }

    /// Restores everything that must be there before a pod starts.
    async fn restore_data(self, plan: &Plan<'_>, file: &Path, key: &BackupKey) -> Result<()> {
        for step in plan
            .objects
            .iter()
            .filter(|step| step.stage < Stage::Workloads)
        {
            self.write(step).await?;
        }
        for value in &plan.values {
            let set = self
                .connection
                .call(SetValue, &self.key_of(value), &value.value)
                .await;
            set.with_context(|| format!("cannot restore the key {:?}", value.key))?;
        }
        // The backup can only be read from front to back.
        let mut receivers = BTreeMap::new();
        for image in &plan.images {
            if let Contents::Part(number) = image.contents {
                receivers.insert(number, Receiver::Image(image));
            }
        }
        for step in &plan.claims {
            if let Some(Contents::Part(number)) = step.saved.files {
                receivers.insert(number, Receiver::Claim(step));
            }
        }
        let mut parts = PartReader::open(file, key)?;
        for (number, receiver) in receivers {
            let reader = parts.skip_to(number)?;
            match receiver {
                Receiver::Image(image) => {
                    let imported = self.import_image(image, reader).await;
                    imported.with_context(|| format!("cannot restore the image {}", image.name))?;
                }
                Receiver::Claim(step) => {
                    let path = file.to_owned();
                    let filled = self.fill_claim(step, Files::Archive { path, reader }).await;
                    filled
                        .with_context(|| format!("cannot restore {}", title(&step.saved.object)))?;
                }
            }
        }
        Ok(())
    }

    async fn write(self, step: &ObjectStep<'_>) -> Result<()> {
        let written = async {
            match step.action {
                Action::Create => self.create(step).await?,
                Action::Replace => self.replace(step).await?,
            }
            // The write made this command the manager of all fields, so the next apply would conflict.
            let managers = &step.saved.value["metadata"]["managedFields"];
            self.patch_metadata(step.saved, json!({"managedFields": managers}))
                .await
        };
        written
            .await
            .with_context(|| format!("cannot restore {}", title(step.saved)))
    }

    async fn create(self, step: &ObjectStep<'_>) -> Result<()> {
        let resource = &step.saved.resource;
        let path = encode(&resource.path(self.namespace, ""));
        let body = step.desired.to_string().into_bytes();
        match self
            .connection
            .send(Method::POST, &path, Some(JSON), body)
            .await?
        {
            // A controller gives every new namespace a default ServiceAccount.
            (409, _) if resource.group_resource == SERVICE_ACCOUNTS => self.replace(step).await,
            (404, _) if step.stage == Stage::CustomResources => {
                bail!("install the CRD {} first", resource.group_resource)
            }
            (code, body) => connection::parse_json(code, &body).map(drop),
        }
    }

    async fn replace(self, step: &ObjectStep<'_>) -> Result<()> {
        let path = self.path(step.saved);
        let mut object = step.desired.clone();
        for _ in 0..ATTEMPTS_MAX {
            let present = self.connection.get(&path).await?;
            for field in ["resourceVersion", "ownerReferences"] {
                object["metadata"][field] = present["metadata"][field].clone();
            }
            let body = object.to_string().into_bytes();
            let (code, body) = self
                .connection
                .send(Method::PUT, &path, Some(JSON), body)
                .await?;
            if code != 409 {
                return connection::parse_json(code, &body).map(drop);
            }
        }
        bail!("other clients keep changing it")
    }

    async fn patch_metadata(self, object: &SavedObject, metadata: Value) -> Result<()> {
        let patch = json!({"metadata": metadata});
        self.connection
            .json(
                Method::PATCH,
                &self.path(object),
                "application/merge-patch+json",
                &patch,
            )
            .await?;
        Ok(())
    }

    /// Points the recreated objects at the new UIDs of their owners. They are created without any,
    /// because the garbage collector deletes an object whose owner does not exist.
    async fn restore_owners(self, saved: &SavedNamespace) -> Result<()> {
        let uid = |object: &Value| AnyObject(object).metadata().uid().to_owned();
        let claims = saved.claims.iter().map(|claim| &claim.object);
        let by_uid: BTreeMap<String, &SavedObject> = saved
            .objects
            .iter()
            .chain(claims)
            .filter(|object| !objects::is_derived(object, &saved.objects))
            .map(|object| (uid(&object.value), object))
            .collect();
        for (saved_uid, object) in &by_uid {
            let mut references = Vec::new();
            for reference in items(&object.value["metadata"], "ownerReferences") {
                if let Some(owner) = by_uid.get(text(reference, "uid"))
                    && let Some(owner) = self.find(owner).await?
                {
                    let mut reference = reference.clone();
                    reference["uid"] = uid(&owner).into();
                    references.push(reference);
                }
            }
            if !references.is_empty()
                && let Some(present) = self.find(object).await?
                && uid(&present) != *saved_uid
                && items(&present["metadata"], "ownerReferences").is_empty()
            {
                self.patch_metadata(object, json!({"ownerReferences": references}))
                    .await?;
            }
        }
        Ok(())
    }

    async fn import_image(self, image: &SavedImage, bytes: Box<dyn Read + Send>) -> Result<()> {
        let name = NameParameters {
            name: image.name.clone(),
        };
        let imported = self
            .connection
            .upload(ImportImage, &name, Upload::from_reader(bytes, image.length))
            .await?;
        if let Some(warning) = imported.warning {
            note(&format!("warning: {warning}"));
        }
        Ok(())
    }

    async fn fill_claim(self, step: &ClaimStep<'_>, files: Files) -> Result<()> {
        let claim = Claim {
            name: objects::name(&step.saved.object).into(),
            namespace: NamespaceOption {
                given: Some(self.namespace.into()),
            },
            selector: ClusterSelector::default(),
        };
        let import = Import {
            saved: objects::desired_claim(step.saved),
            files,
            to: Some(self.choose_node(step.saved, &step.volume).await?),
            force: false,
        };
        volume::restore::import(self.connection, &claim, import).await?;
        // A claim that was bound at once, such as a database, still has the annotation.
        self.patch_metadata(
            &step.saved.object,
            json!({"annotations": {RESTORE_PENDING: null}}),
        )
        .await
    }

    /// Prefers the node of the claim's `present` volume, then the one that it had, then an untainted one.
    async fn choose_node(self, saved: &SavedClaim, present: &Value) -> Result<String> {
        let nodes = self.connection.get("/api/v1/nodes").await?;
        let mut nodes: Vec<Node<'_>> = items(&nodes, "items").iter().map(Node).collect();
        nodes.order_by_key(|node| node.spec().taints().len());
        let others = nodes.iter().map(|node| node.metadata().name().to_owned());
        let preferred = [present, &saved.volume]
            .into_iter()
            .filter_map(volume::current_node);
        // Only the kind of the volume matters, and not a move that was pending back then.
        let kind = json!({"spec": saved.volume["spec"]});
        for node in preferred.chain(others) {
            if volume::check(self.connection, &kind, &node).await.is_ok() {
                return Ok(node);
            }
        }
        bail!("no ready, schedulable node can hold it")
    }
}
