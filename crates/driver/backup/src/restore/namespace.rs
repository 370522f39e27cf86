//! The client of a namespace's restore: it describes the backup, uploads files, asks and waits.
//!
//! The member does the rest (`coracle_engine::member_controller::Restores`), and goes on if the
//! client is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::ObjectKey;
use coracle_api::resources::NAMESPACES;
use coracle_api::typed::AnyObject;
use coracle_base::Timestamp;
use coracle_engine::recovery::namespace::items::Item;
use coracle_engine::recovery::namespace::record::{Phase, Subject};
use coracle_engine::recovery::namespace::requests::RestoreAction;
use coracle_engine::recovery::namespace::{Contents, Existing, Filling, Plan, SavedImage};
use coracle_member_handle::{ClusterResult, Error, ErrorKind};
use coracle_os::task::spawn_blocking;
use coracle_routes::table::{ListImages, ListKeptVersions, UploadRestoredImage, Wait};
use coracle_routes::types::{
    ApplyParameters, NewerFiles, RestoredImageParameters, RestoredNamespace,
};
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::session::{Session, check_outcome, list};
use super::upload::{upload_archive, upload_pieces};
use super::{Client, because, failed};
use crate::read::Backup;
use crate::read::namespace::{PartReader, SavedNamespace};
use crate::with_causes;

/// How long to wait for the deletion of the old namespace. Pods usually have 30 s to stop.
const DELETION_WAIT: Duration = Duration::from_mins(2);
/// The size from which items go into another request. Each request is one transaction.
const ITEMS_BYTES: usize = 512 << 10;
/// How long the restored workloads have to answer, and how much of that time they may be failing. A
/// program may crash a few times until its database is back.
const SERVING_WAIT: &str = "10m";
const FAILING_MAX: &str = "1m";

/// A restore whose plan the member has made, and that has not changed anything yet.
#[expect(missing_debug_implementations, reason = "its backup has Secrets")]
pub struct NamespaceRestore<'a> {
    session: Session<'a>,
    backup: Arc<Backup>,
    report: RestoredNamespace,
    plan: Plan,
}

/// What a part of the backup is uploaded for.
enum Upload<'a> {
    Claim(&'a Filling),
    Image(&'a SavedImage),
}

impl<'a> NamespaceRestore<'a> {
    /// Verifies the backup, and has the member check that the restore can succeed.
    ///
    /// # Errors
    ///
    /// Fails with the status code 409 if there are conflicts and `existing` refuses them, or if
    /// another restore runs. Also fails if an earlier one has left something half replaced, and
    /// `existing` would not finish it.
    pub fn prepare(
        client: &'a dyn Client,
        backup: Backup,
        namespace: &'a str,
        existing: Existing,
    ) -> BoxFuture<'a, ClusterResult<Self>> {
        Box::pin(async move {
            let name = namespace.to_owned();
            let (saved, backup) =
                blocking(move || Ok((SavedNamespace::read(&backup, &name)?, backup))).await?;
            until_deletion_ends(client, namespace).await?;
            let session = Session::new(client, namespace);
            let saved_at = coracle_why::time::rfc3339(saved.saved_at);
            let subject = Subject::Namespace { existing, saved_at };
            session.ask(RestoreAction::Begin(subject)).await?;
            if let Err(error) = describe(&session, saved.items).await {
                return Err(abandon(&session, error).await);
            }
            let state = session.until(Phase::Uploading).await?;
            check_outcome(&state)?;
            let mut report = RestoredNamespace::new(saved.saved_at);
            report.left_out = saved.left_out;
            Ok(Self {
                session,
                backup: backup.into(),
                report,
                plan: state.plan,
            })
        })
    }

    /// Returns what exists and may differ from the backup, one line each.
    pub fn conflicts(&self) -> &BTreeSet<String> {
        &self.plan.conflicts
    }

    /// Whether it continues an unfinished restore. Its undo may then be half restored.
    pub fn is_repeated(&self) -> bool {
        self.plan.is_repeated
    }

    /// Uploads the files, starts the restore, and waits for its end. Call [`Self::until_serving`]
    /// next.
    ///
    /// To end it early, cancel the token and go on waiting.
    pub fn run<'b>(
        &'b mut self,
        canceled: &'b CancellationToken,
    ) -> BoxFuture<'b, ClusterResult<RestoredNamespace>> {
        Box::pin(async move {
            let session = &self.session;
            let running = async {
                // A rollback removes the uploads, and its cause says more than their failure.
                if let Err(error) = self.upload().await
                    && !session.has_failed().await
                {
                    let error = because(error, "nothing was restored");
                    return Err(abandon(session, error).await);
                }
                session.ask(RestoreAction::Start).await?;
                session.until(Phase::Ended).await
            };
            let state = if let Some(state) = canceled.run_until_cancelled(running).await {
                state?
            } else {
                session.ask(RestoreAction::Cancel).await?;
                session.until(Phase::Ended).await?
            };
            check_outcome(&state)?;

            let plan = &state.plan;
            let mut report = self.report.clone();
            report.objects = plan.objects.len();
            report.images = plan.images.len();
            report.keys = state.restore.keys;
            report.claims = plan.claims.len();
            report.missing.extend(plan.missing.iter().cloned());
            report.conflicts.extend(plan.conflicts.iter().cloned());
            report.newer.clone_from(&plan.newer);
            report.finished.clone_from(&plan.finished);
            report.warnings = [&plan.warnings[..], &state.restore.warnings].concat();
            report.undo = state.restore.undo;
            self.plan = state.plan;
            self.find_newer_files(&mut report).await;
            Ok(report)
        })
    }

    /// Waits until the workloads answer that did so when the backup was saved. It returns at once
    /// if the restore has left something out, for which they may be waiting.
    pub fn until_serving(&self) -> BoxFuture<'_, ClusterResult<()>> {
        Box::pin(async move {
            let Session {
                client, namespace, ..
            } = self.session;
            if self.plan.serving.is_empty() || !self.plan.missing.is_empty() {
                return Ok(());
            }
            client.progress("Waiting until the restored workloads answer.");
            let parameters = ApplyParameters {
                namespace: Some(namespace.to_owned()),
                wait: Some(SERVING_WAIT.to_owned()),
                fail_after: Some(FAILING_MAX.to_owned()),
                ..ApplyParameters::default()
            };
            let manifest = json!({"apiVersion": "v1", "kind": "List", "items": self.plan.serving});
            let manifest = manifest.to_string().into();
            let response = client
                .api()
                .call_unchecked(Wait, &parameters, &manifest)
                .await?;
            let Err(error) = coracle_client::check(&response) else {
                return Ok(());
            };
            let report: Value = serde_json::from_slice(response.body()).unwrap_or_default();
            let objects = coracle_api::json::items(&report, "objects").iter();
            let causes = objects.filter_map(|it| {
                let (name, cause) = it["name"].as_str().zip(it["unready"].as_str())?;
                Some(format!("{name}: {cause}"))
            });
            let causes: Vec<String> = causes.collect();
            Err(failed(format!(
                "the namespace {namespace} is restored, but does not answer: {error}{}",
                list(&causes)
            )))
        })
    }

    /// Sends the parts in their order, because a file can only be read from front to back.
    async fn upload(&self) -> ClusterResult<()> {
        let Session {
            client,
            namespace,
            ref id,
        } = self.session;
        let claims = self.plan.claims.iter();
        let mut uploads: BTreeMap<_, _> = claims.map(|it| (it.part, Upload::Claim(it))).collect();
        for image in &self.plan.images {
            if let Contents::Part(part) = image.contents {
                uploads.insert(part, Upload::Image(image));
            }
        }
        let mut reader = None;
        let path = &self.backup.path;
        for (part, upload) in uploads {
            let backup = Arc::clone(&self.backup);
            let earlier = reader.take();
            let (bytes, rest): (Box<dyn Read + Send>, _) = blocking(move || {
                let mut reader = earlier.map_or_else(|| PartReader::open(&backup), Ok)?;
                Ok((reader.skip_to(part)?, reader))
            })
            .await?;
            reader = Some(rest);
            match upload {
                Upload::Claim(Filling {
                    claim,
                    node,
                    source,
                    ..
                }) => {
                    let sent = upload_archive(client, node, source, path, bytes).await;
                    let message = format!("cannot restore persistentvolumeclaim/{claim}");
                    sent.map_err(|error| because(error, message))?;
                }
                Upload::Image(image) => {
                    let place = |offset| RestoredImageParameters {
                        namespace: namespace.to_owned(),
                        id: id.clone(),
                        part: Some(part as u64),
                        offset: Some(offset),
                    };
                    let sent = upload_pieces(
                        client,
                        UploadRestoredImage,
                        place,
                        "the member",
                        path,
                        bytes,
                    );
                    let message = format!("cannot restore the image {}", image.name);
                    sent.await.map_err(|error| because(error, message))?;
                }
            }
        }
        Ok(())
    }

    /// Reports the kept files that may have writes which the backup lacks. The restore has happened
    /// by now, so a failure is only a warning.
    async fn find_newer_files(&self, report: &mut RestoredNamespace) {
        let listing = async {
            self.session.until_replaced_files_are_kept().await?;
            let api = self.session.client.api();
            api.call(ListKeptVersions, &(), &()).await
        };
        let inventory = match listing.await {
            Ok(inventory) => inventory,
            Err(error) => {
                let cause = with_causes(&error);
                return report
                    .warnings
                    .push(format!("cannot list the kept files: {cause}"));
            }
        };
        for (node, reason) in &inventory.unknown {
            let warning = format!("cannot list the kept files of node {node}: {reason}");
            report.warnings.push(warning);
        }
        let saved_at = Timestamp::from(report.saved_at);
        for version in &inventory.versions {
            let files = version.files();
            if files.is_newer_than_backup(self.session.namespace, saved_at) {
                let (_, claim) = files.claim.split_once('/').unwrap_or_default();
                let mut newer = NewerFiles::default();
                claim.clone_into(&mut newer.claim);
                newer.id.clone_from(&files.id);
                newer.description = version.describe();
                report.newer_files.push(newer);
            }
        }
    }
}

/// Sends the items, and asks for the check.
async fn describe(session: &Session<'_>, mut items: Vec<Item>) -> ClusterResult<()> {
    // A member without a node cannot list images.
    if items.iter().any(|item| matches!(item, Item::Image(_))) {
        let api = session.client.api();
        let listed = api.call(ListImages, &(), &()).await?.images;
        for item in &mut items {
            if let Item::Image(image) = item {
                let present = listed.iter().find(|record| image.has_name(&record.name));
                image.present = present.map(|record| record.digest.clone());
            }
        }
    }
    let mut batch = Vec::new();
    let mut bytes = 0;
    for item in items {
        let item = json!(item);
        bytes += item.to_string().len();
        batch.push(item);
        if bytes >= ITEMS_BYTES {
            session
                .ask(RestoreAction::Add(std::mem::take(&mut batch)))
                .await?;
            bytes = 0;
        }
    }
    session.ask(RestoreAction::Add(batch)).await?;
    session.ask(RestoreAction::Check).await
}

/// Lets the member drop what it has got so far, and returns the reason.
async fn abandon(session: &Session<'_>, error: Error) -> Error {
    if let Err(error) = session.cancel().await {
        tracing::debug!(%error, "a restore that has not started expires by itself");
    }
    error
}

async fn until_deletion_ends(client: &dyn Client, name: &str) -> ClusterResult<()> {
    let present = client.find(&format!("/api/v1/namespaces/{name}")).await?;
    let mut is_over =
        |found: Option<&Value>| found.is_none_or(|it| !AnyObject(it).metadata().is_terminating());
    if is_over(present.as_ref()) {
        return Ok(());
    }
    client.progress(&format!("Waiting until the old namespace {name} is gone."));
    let key = ObjectKey::new(NAMESPACES, "", name);
    if client.follow(&key, DELETION_WAIT, &mut is_over).await? {
        return Ok(());
    }
    let message = format!(
        "nothing was restored, because the namespace is still being deleted; see `kubectl describe namespace {name}`"
    );
    Err(Error::new(ErrorKind::Timeout, message))
}

/// Fails if a restore has left out something that the namespace needs.
pub fn check_is_complete(namespace: &str, report: &RestoredNamespace) -> ClusterResult<()> {
    if report.missing.is_empty() {
        return Ok(());
    }
    Err(failed(format!(
        "the namespace {namespace} is restored only in part:{}",
        list(&report.missing)
    )))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> ClusterResult<T> + Send + 'static,
) -> ClusterResult<T> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| failed("cannot read the backup").because(error))?
}
