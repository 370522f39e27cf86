//! The images of programs: a file's bytes, and the removal of versions that nothing uses. Nodes
//! never garbage-collect imported images.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle_api::name::fingerprint;
use coracle_routes::types::ImageRecord;
use serde_json::Value;

use super::name_of;
use crate::args::WorkloadOptions;
use crate::connection::Connection;
use crate::docker::{self, LocalImage};
use crate::image::{self, ImageScope};
use crate::terminal::{note, print_line};

/// How long the pods of a deleted workload may take to go. Most have a grace period of 30 seconds.
const DELETION_WAIT: Duration = Duration::from_secs(40);

/// A file, a directory or a locally built image that is ready to import.
pub(crate) struct Program {
    /// The default name of its objects.
    pub(crate) name: String,
    /// What the user has named.
    file: PathBuf,
    contents: Contents,
}

enum Contents {
    Wasm(Bytes),
    /// A Spin application, which is also how static files are served.
    Application(Bytes),
    Container(Box<LocalImage>),
}

impl Program {
    /// Reads, packs or builds a program, and notes the parts of an application that have no effect.
    pub(crate) async fn read(file: &Path) -> Result<Self> {
        let program = |name: &str, contents| Self {
            name: name_of(name),
            file: file.to_owned(),
            contents,
        };
        if let Some(build) = docker::build_at(file) {
            let directory = build.context.canonicalize()?;
            let contents = Contents::Container(Box::new(docker::build(&build).await?));
            return Ok(program(&directory.to_string_lossy(), contents));
        }
        let Some(packed) = image::packed(file).await? else {
            let contents = Contents::Wasm(image::read(file).await?.into());
            return Ok(program(&file.to_string_lossy(), contents));
        };
        for sentence in &packed.ignored {
            note(sentence);
        }
        let contents = Contents::Application(packed.archive.into());
        Ok(program(&packed.name, contents))
    }

    pub(crate) fn of_image(name: &str, image: LocalImage) -> Self {
        Self {
            name: name_of(name),
            file: name.into(),
            contents: Contents::Container(Box::new(image)),
        }
    }

    pub(crate) fn container(&self) -> Option<&LocalImage> {
        match &self.contents {
            Contents::Container(image) => Some(image),
            Contents::Wasm(_) | Contents::Application(_) => None,
        }
    }

    fn is_application(&self) -> bool {
        matches!(self.contents, Contents::Application(_))
    }

    /// Names the program's image. The tag is a content hash, so a changed program triggers a
    /// rollout and an unchanged one does not.
    pub(crate) async fn pin(&self, repository: &str) -> Result<String> {
        match &self.contents {
            Contents::Container(image) => image.pin(repository).await,
            Contents::Wasm(bytes) | Contents::Application(bytes) => {
                Ok(format!("{repository}:{}", fingerprint(bytes)))
            }
        }
    }

    /// Imports the program under its pinned name. Returns `None` if the cluster needs no upload.
    pub(crate) async fn import(
        &self,
        connection: &Connection,
        scope: &ImageScope,
        name: &str,
    ) -> Result<Option<ImageRecord>> {
        let bytes = match &self.contents {
            Contents::Wasm(bytes) | Contents::Application(bytes) => bytes.clone(),
            // A member that uses this machine's Engine lists the image already. A user who may not
            // list images may not import any, and has to rely on such a member.
            Contents::Container(_) if is_stored(connection, scope, name).await.unwrap_or(true) => {
                return Ok(None);
            }
            Contents::Container(_) => docker::save(name).await?.into(),
        };
        image::upload(connection, scope, name, &self.file, &bytes)
            .await
            .map(Some)
    }

    /// Fails if the program cannot run as a Job.
    pub(crate) fn check_can_exit(&self) -> Result<()> {
        ensure!(
            !self.is_application(),
            "{} runs as a server, which never exits; remove --job",
            self.file.display()
        );
        Ok(())
    }

    /// Fails if the options mount files that the program cannot see. The node would refuse them
    /// too, but only after the claim has been created.
    pub(crate) fn check_mounts(&self, options: &WorkloadOptions) -> Result<()> {
        if !self.is_application() {
            return Ok(());
        }
        let file = self.file.display();
        ensure!(
            options.volume.is_none(),
            "{file} runs as a Spin application, which sees only its own files; remove --volume, or pass --unset volume"
        );
        ensure!(
            !options.secret.iter().any(|secret| secret.contains(':')),
            "{file} runs as a Spin application, which sees only its own files; pass --secret without a directory"
        );
        Ok(())
    }
}

/// Imports a program under this name, unless the cluster already has such an image.
pub(crate) async fn import_if_missing(
    connection: &Connection,
    scope: &ImageScope,
    name: &str,
    program: &Program,
) -> Result<()> {
    if !is_stored(connection, scope, name).await? {
        program.import(connection, scope, name).await?;
    }
    Ok(())
}

async fn is_stored(connection: &Connection, scope: &ImageScope, name: &str) -> Result<bool> {
    Ok(find(connection, scope, name).await?.is_some())
}

/// Returns the cluster's record of an image.
pub(crate) async fn find(
    connection: &Connection,
    scope: &ImageScope,
    name: &str,
) -> Result<Option<ImageRecord>> {
    let name = scope.full_name(name.trim_end_matches(":latest"));
    let mut stored = scope.list(connection).await?.into_iter();
    Ok(stored.find(|image| image.name.trim_end_matches(":latest") == name))
}

/// Removes the image of a rejected program. It stays if the server has accepted the Deployment.
pub(crate) async fn undo_import(connection: &Connection, scope: &ImageScope, name: &str) {
    match remove_if_unused(connection, scope, vec![name.to_owned()]).await {
        Ok(removed) if removed.is_empty() => {}
        Ok(_) => print_line(&format!("image {name} removed")),
        Err(error) => note(&format!(
            "The image stays ({error}); remove it with: coracle image remove {name}"
        )),
    }
}

/// Removes the images of a repository that no workload refers to.
pub(crate) async fn remove_unused(
    connection: &Connection,
    scope: &ImageScope,
    repository: &str,
) -> Result<()> {
    let images = stored_in(connection, scope, repository).await?;
    remove_if_unused(connection, scope, images).await.map(drop)
}

/// Like [`remove_unused`], but first waits for the dependents of a deleted workload, which still
/// refer to its images. `lists` are the paths that list them. A failure is only noted.
pub(crate) async fn remove_after_deletion(
    connection: &Connection,
    scope: &ImageScope,
    repository: &str,
    lists: &[String],
) {
    let removal = async {
        let images = stored_in(connection, scope, repository).await?;
        if images.is_empty() {
            return Ok(());
        }
        for path in lists {
            let are_gone = connection.until(path, DELETION_WAIT, <[Value]>::is_empty);
            ensure!(are_gone.await?, "their pods are still stopping");
        }
        remove_if_unused(connection, scope, images).await.map(drop)
    };
    if let Err(error) = removal.await {
        note(&format!(
            "Any images in {repository} stay ({error}); `coracle image prune` removes unused ones."
        ));
    }
}

async fn stored_in(
    connection: &Connection,
    scope: &ImageScope,
    repository: &str,
) -> Result<Vec<String>> {
    let images = scope.list(connection).await?;
    let names = images.into_iter().map(|image| image.name);
    Ok(names.filter(|name| is_in(repository, name)).collect())
}

/// Whether an image's name is a repository followed by a tag.
pub(crate) fn is_in(repository: &str, image: &str) -> bool {
    image
        .strip_prefix(repository)
        .is_some_and(|tag| tag.starts_with(':'))
}

/// Asks the server to remove those of the images that are unused, and returns their names.
async fn remove_if_unused(
    connection: &Connection,
    scope: &ImageScope,
    images: Vec<String>,
) -> Result<Vec<String>> {
    let mut removed = Vec::new();
    for name in images {
        for record in scope.prune(connection, Some(name)).await? {
            untag_if_held(&record).await;
            removed.push(record.name);
        }
    }
    Ok(removed)
}

/// Removes a pinned image from the Engine that built it, which the cluster never does. One that no
/// node held may belong to another cluster on that Engine.
pub(crate) async fn untag_if_held(image: &ImageRecord) {
    if image.runtime == "docker" && !image.nodes.is_empty() {
        docker::untag(&image.name).await;
    }
}
