//! Loads `docker save` archives into Docker, under the name that pods use.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::{ImportImageOptions, TagImageOptions};
use bytes::Bytes;
use coracle_base::Timestamp;
use coracle_runtime::canonical_image_name;
use futures_util::{Stream, StreamExt as _};

use super::{DockerImage, look, tagged};
use crate::engine::sentence;

/// The timeout for transferring and unpacking an archive.
pub(super) const LOAD_WAIT: Duration = Duration::from_hours(1);
/// The prefixes of Docker's messages for a loaded image, with and without a name.
const LOADED: [&str; 2] = ["Loaded image: ", "Loaded image ID: "];
/// The maximum number of images in an archive.
const IMAGES_MAX: usize = 64;

/// Loads an archive into Docker and tags its image as `name`. As with `docker load`, the names in
/// the archive are applied too.
///
/// # Errors
///
/// Fails on a Docker error, or if the archive has several images and none is called `name`.
pub(crate) async fn load(
    docker: &Docker,
    name: &str,
    archive: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static,
) -> Result<DockerImage, String> {
    let wanted =
        canonical_image_name(name).map_err(|why| format!("invalid image name {name:?}: {why}"))?;
    if wanted.contains('@') {
        return Err(format!(
            "image {name:?} cannot be given a digest: name it by a tag"
        ));
    }
    let names = unpack(docker, archive).await?;
    if !names
        .iter()
        .any(|name| canonical_image_name(name).as_ref() == Ok(&wanted))
    {
        // One image may have several names, so count distinct IDs.
        let mut images = BTreeMap::new();
        for name in names {
            let found = look(docker, &name)
                .await
                .map_err(|error| sentence(&error))?;
            images
                .entry(found.and_then(|found| found.id))
                .or_insert(name);
        }
        let Some((_, source)) = images.pop_first().filter(|_| images.is_empty()) else {
            return Err(format!(
                "the archive has several images, and none is {name:?}: they have their own names now"
            ));
        };
        tag(docker, &source, name).await?;
    }
    let found = look(docker, name).await.map_err(|error| sentence(&error))?;
    let found = found.ok_or_else(|| format!("image {name:?} was loaded, and removed at once"))?;
    Ok(DockerImage {
        name: name.to_owned(),
        id: found.id.unwrap_or_default(),
        size: found
            .size
            .and_then(|size| u64::try_from(size).ok())
            .unwrap_or_default(),
        created: found
            .created
            .and_then(|created| Timestamp::parse(&created).ok())
            .map_or(0, Timestamp::as_secs),
    })
}

/// Tags the image `source` as `name`.
pub(super) async fn tag(docker: &Docker, source: &str, name: &str) -> Result<(), String> {
    let full = tagged(name);
    let (repository, tag) = full.rsplit_once(':').unwrap_or((&full, "latest"));
    let options = TagImageOptions {
        repo: Some(repository.to_owned()),
        tag: Some(tag.to_owned()),
    };
    docker
        .tag_image(source, Some(options))
        .await
        .map_err(|error| sentence(&error))
}

/// Loads an archive into Docker. Returns the names of its images, or their IDs if they are unnamed.
pub(super) async fn unpack(
    docker: &Docker,
    archive: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static,
) -> Result<Vec<String>, String> {
    let options = ImportImageOptions {
        quiet: true,
        ..ImportImageOptions::default()
    };
    let patient = docker.clone().with_timeout(LOAD_WAIT);
    let mut loading =
        std::pin::pin!(patient.import_image(options, bollard::body_try_stream(archive), None));
    let mut names = Vec::new();
    while let Some(step) = loading.next().await {
        let step = step.map_err(|error| sentence(&error))?;
        names.extend(loaded(step.stream.as_deref().unwrap_or_default()).map(str::to_owned));
        if names.len() > IMAGES_MAX {
            return Err(format!("the archive has more than {IMAGES_MAX} images"));
        }
    }
    if names.is_empty() {
        return Err("Docker found no image in the archive".into());
    }
    Ok(names)
}

fn loaded(said: &str) -> impl Iterator<Item = &str> {
    said.lines()
        .filter_map(|line| LOADED.iter().find_map(|words| line.strip_prefix(words)))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_says_what_it_loaded() {
        let said = "The image web:latest already exists, renaming the old one with ID sha256:ab to empty string\n\
                    Loaded image: web:latest\nLoaded image ID: sha256:cd\n";
        assert_eq!(
            loaded(said).collect::<Vec<_>>(),
            ["web:latest", "sha256:cd"]
        );
    }
}
