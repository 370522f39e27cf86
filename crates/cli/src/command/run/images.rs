//! The images of programs: a file's bytes, and the removal of versions that nothing uses. Nodes
//! never garbage-collect imported images.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle::api::json::items;
use tokio::time::Instant;

use super::name_of;
use crate::args::WorkloadOptions;
use crate::command::image;
use crate::connection::Connection;
use crate::terminal::{note, print_line};

/// The collections whose objects may refer to an image.
const WORKLOADS: [&str; 9] = [
    "/apis/apps/v1/deployments",
    "/apis/apps/v1/replicasets",
    "/apis/apps/v1/statefulsets",
    "/apis/apps/v1/daemonsets",
    "/apis/apps/v1/controllerrevisions",
    "/apis/batch/v1/cronjobs",
    "/apis/batch/v1/jobs",
    "/api/v1/replicationcontrollers",
    "/api/v1/pods",
];
/// How long the pods of a deleted workload may take to go. Most have a grace period of 30 seconds.
const DELETION_WAIT: Duration = Duration::from_secs(40);
const DELETION_INTERVAL: Duration = Duration::from_millis(100);

/// A file or directory that is ready to import.
pub(crate) struct Program {
    /// The default name of its objects.
    pub(crate) name: String,
    pub(super) file: PathBuf,
    pub(super) bytes: Bytes,
    /// Whether it is a Spin application, which is also how static files are served.
    is_application: bool,
}

impl Program {
    /// Reads or packs a program, and notes the parts of an application that have no effect.
    pub(crate) async fn read(file: &Path) -> Result<Self> {
        let Some(packed) = image::packed(file).await? else {
            return Ok(Self {
                name: name_of(&file.to_string_lossy()),
                file: file.to_owned(),
                bytes: image::read(file).await?.into(),
                is_application: false,
            });
        };
        for sentence in &packed.ignored {
            note(sentence);
        }
        Ok(Self {
            name: name_of(&packed.name),
            file: file.to_owned(),
            bytes: packed.archive.into(),
            is_application: true,
        })
    }

    /// Fails if the program cannot run as a Job.
    pub(super) fn check_can_exit(&self) -> Result<()> {
        ensure!(
            !self.is_application,
            "{} runs as a server, which never exits; remove --job",
            self.file.display()
        );
        Ok(())
    }

    /// Fails if the options mount files that the program cannot see. The node would refuse them
    /// too, but only after the claim has been created.
    pub(crate) fn check_mounts(&self, options: &WorkloadOptions) -> Result<()> {
        if !self.is_application {
            return Ok(());
        }
        let file = self.file.display();
        ensure!(
            options.volume.is_none(),
            "{file} runs as a Spin application, which sees only its own files; remove --volume"
        );
        ensure!(
            !options.secret.iter().any(|secret| secret.contains(':')),
            "{file} runs as a Spin application, which sees only its own files; pass --secret without a directory"
        );
        Ok(())
    }
}

/// Imports a program under this name, unless the cluster already has such an image.
pub(super) async fn import_if_missing(
    connection: &Connection,
    name: &str,
    program: &Program,
) -> Result<()> {
    let stored = image::stored(connection).await?;
    if stored.iter().all(|image| image.name != name) {
        image::upload(connection, name, &program.file, &program.bytes).await?;
    }
    Ok(())
}

/// Removes the image of a rejected program. It stays if the server has accepted the Deployment.
pub(super) async fn undo_import(connection: &Connection, name: &str) {
    match remove_if_unused(connection, vec![name.to_owned()]).await {
        Ok(removed) if removed.is_empty() => {}
        Ok(_) => print_line(&format!("image {name} removed")),
        Err(error) => note(&format!(
            "The image stays ({error}); remove it with: coracle image rm {name}"
        )),
    }
}

/// Removes the images of a repository that no workload refers to.
pub(crate) async fn remove_unused(connection: &Connection, repository: &str) -> Result<()> {
    let images = stored_in(connection, repository).await?;
    remove_if_unused(connection, images).await.map(drop)
}

/// Like [`remove_unused`], but first waits for the dependents of a deleted workload, which still
/// refer to its images. `lists` are the paths that list them. A failure is only noted.
pub(super) async fn remove_after_deletion(
    connection: &Connection,
    repository: &str,
    lists: &[String],
) {
    let removal = async {
        let images = stored_in(connection, repository).await?;
        if images.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + DELETION_WAIT;
        for path in lists {
            while !items(&connection.get(path).await?, "items").is_empty() {
                ensure!(Instant::now() < deadline, "their pods are still stopping");
                tokio::time::sleep(DELETION_INTERVAL).await;
            }
        }
        remove_if_unused(connection, images).await.map(drop)
    };
    if let Err(error) = removal.await {
        note(&format!(
            "Any images in {repository} stay ({error}); `coracle image prune` removes unused ones."
        ));
    }
}

async fn stored_in(connection: &Connection, repository: &str) -> Result<Vec<String>> {
    let images = image::stored(connection).await?;
    let names = images.into_iter().map(|image| image.name);
    Ok(names.filter(|name| is_in(repository, name)).collect())
}

/// Whether an image's name is a repository followed by a tag.
pub(super) fn is_in(repository: &str, image: &str) -> bool {
    image
        .strip_prefix(repository)
        .is_some_and(|tag| tag.starts_with(':'))
}

/// Removes those of the images that no workload refers to, and returns their names.
async fn remove_if_unused(connection: &Connection, images: Vec<String>) -> Result<Vec<String>> {
    let mut unused = images;
    for path in WORKLOADS {
        if unused.is_empty() {
            break;
        }
        // Each kind nests its images differently, so search the JSON text. A false match only keeps
        // an image.
        let objects = connection.get(path).await?.to_string();
        unused.retain(|image| !objects.contains(image));
    }
    for image in &unused {
        image::remove_if_present(connection, image).await?;
    }
    Ok(unused)
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use serde_json::json;

    use super::*;
    use crate::connection::testing::Recorder;

    #[tokio::test]
    async fn an_image_that_another_command_has_removed_is_no_failure() {
        let images = vec!["coracle.local/task:1".to_owned()];
        let server = Recorder::with_deletion_status(json!({}), StatusCode::NOT_FOUND).await;
        remove_if_unused(&server.connection, images.clone())
            .await
            .unwrap();

        let server = Recorder::with_deletion_status(json!({}), StatusCode::FORBIDDEN).await;
        remove_if_unused(&server.connection, images)
            .await
            .unwrap_err();
    }
}
