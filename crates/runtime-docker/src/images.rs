//! Images in Docker's own store: lookup, pulling, and loading the sandbox image.

use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::auth::DockerCredentials;
use bollard::errors::Error;
use bollard::models::ImageInspect;
use bollard::query_parameters::{CreateImageOptions, ImportImageOptions, ListImagesOptions};
use bytes::Bytes;
use coracle_runtime::{
    ImageError, ImageInfo, Login, LoginsFuture, PullPolicy, RuntimeKind, repository_of,
};
use futures_util::StreamExt as _;

use self::origin::Origin;
use crate::engine::{describe, is_missing};
use crate::engine_errors::{is_denied, is_other_platform, is_refusal, is_unknown_image};
use crate::error::DockerError;
use crate::sandbox_image;

pub(crate) mod copy;
mod fetched;
mod load;
mod origin;

pub(crate) use fetched::Fetched;
pub(crate) use load::load;

/// How long a pull may go without reporting progress.
const PROGRESS_WAIT: Duration = Duration::from_mins(1);

/// An image in Docker's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerImage {
    /// One of the image's names.
    pub name: String,
    /// Docker's ID for the image, starting with `sha256:`.
    pub id: String,
    /// The size in bytes.
    pub size: u64,
    /// The creation time, in seconds since the Unix epoch.
    pub created: i64,
}

/// Returns the image with this name if Docker has it and the policy requires no pull.
pub(crate) async fn present(docker: &Docker, name: &str, policy: PullPolicy) -> Option<ImageInfo> {
    let found = inspect(docker, name).await.ok()??;
    satisfies_policy(docker, name, &found, policy).then(|| info(name, &found, None))
}

/// Looks up an image by name. The tag is made explicit, because Docker would also treat a bare word
/// like `cafe` as an ID prefix.
async fn inspect(docker: &Docker, name: &str) -> Result<Option<ImageInspect>, Error> {
    match docker.inspect_image(&tagged(name)).await {
        Ok(found) => Ok(Some(found)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the local image can be used without a pull. A locally built image is never
/// pulled, even with `Always`, so that a foreign image of the same name cannot replace it.
fn satisfies_policy(docker: &Docker, name: &str, found: &ImageInspect, policy: PullPolicy) -> bool {
    policy != PullPolicy::Always
        || origin::of(name, found, &docker.client_version()) == Origin::Machine
}

/// Looks up an image, and pulls it if the policy requires. Each login is tried in turn, and
/// anonymous access last. `fetching` is called before the pull and returns additional logins.
pub(crate) async fn pull(
    docker: &Docker,
    known: &Fetched,
    image: &str,
    policy: PullPolicy,
    mut logins: Vec<Login>,
    fetching: impl FnOnce() -> LoginsFuture,
) -> Result<ImageInfo, ImageError> {
    let failed = |error: &Error| ImageError::Pull(describe(error));
    let there = match inspect(docker, image).await {
        Ok(Some(found)) if satisfies_policy(docker, image, &found, policy) => {
            return Ok(info(image, &found, None));
        }
        Ok(None) if policy == PullPolicy::Never => return Err(ImageError::NeverPull),
        Ok(there) => there,
        Err(error) => return Err(failed(&error)),
    };
    logins.extend(fetching().await);
    let began = Instant::now();
    let mut fetched = Ok(());
    for login in logins.iter().map(Some).chain([None]) {
        fetched = fetch(docker, image, login).await;
        // Another login can only help if access was denied.
        if !fetched
            .as_ref()
            .is_err_and(|error| is_refusal(&error.to_string()))
        {
            break;
        }
    }
    if let Err(error) = fetched {
        let error = error.to_string();
        // If the Engine does not know the image's origin, infer it: an image that the registry does
        // not know and this node never pulled was built here.
        let built = there.filter(|found| {
            is_unknown_image(&error)
                && origin::of(image, found, &docker.client_version()) == Origin::Unknown
                && !found.id.as_deref().is_some_and(|id| known.has(id))
        });
        return match built {
            Some(found) => Ok(info(image, &found, None)),
            None if is_other_platform(&error) => {
                Err(ImageError::OtherKind(RuntimeKind::Container, error))
            }
            None => Err(ImageError::Pull(with_build_hint(
                image,
                &denied(image, error),
            ))),
        };
    }
    let found = docker
        .inspect_image(&tagged(image))
        .await
        .map_err(|error| failed(&error))?;
    if origin::of(image, &found, &docker.client_version()) == Origin::Unknown
        && let Some(id) = &found.id
    {
        known.add(id);
    }
    let took = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    Ok(info(image, &found, Some(took)))
}

async fn fetch(docker: &Docker, image: &str, login: Option<&Login>) -> Result<(), DockerError> {
    let options = CreateImageOptions {
        from_image: Some(tagged(image)),
        ..CreateImageOptions::default()
    };
    let credentials = login.map(|login| match login.identity_token() {
        Some(token) => DockerCredentials {
            identitytoken: Some(token.to_owned()),
            ..DockerCredentials::default()
        },
        None => DockerCredentials {
            username: Some(login.username.clone()),
            password: Some(login.password.clone()),
            ..DockerCredentials::default()
        },
    });
    let mut progress = std::pin::pin!(docker.create_image(Some(options), None, credentials));
    loop {
        let step = tokio::time::timeout(PROGRESS_WAIT, progress.next()).await;
        match step.map_err(|_| DockerError::PullStalled {
            seconds: PROGRESS_WAIT.as_secs(),
        })? {
            None => return Ok(()),
            Some(Err(error)) => return Err(error.into()),
            Some(Ok(step)) => {
                if let Some(reply) = step.error_detail.and_then(|detail| detail.message) {
                    return Err(DockerError::Pull { reply });
                }
            }
        }
    }
}

/// Adds advice to the error for an image that no registry has.
fn with_build_hint(image: &str, error: &str) -> String {
    let names_registry = image
        .split_once('/')
        .is_some_and(|(host, _)| host.contains(['.', ':']));
    if image.contains('@') || (names_registry && is_refusal(error)) {
        // The advice does not apply: an image with a given digest cannot be built, and an image in
        // a private registry needs a login.
        return error.to_owned();
    }
    format!(
        "{error}; an image that is built on this node needs no registry: `docker build -t {image} .`"
    )
}

/// Rewords a denial that only mentions missing HTTP credentials, so that it clearly says "access
/// denied".
fn denied(image: &str, error: String) -> String {
    if is_refusal(&error) && !is_denied(&error) {
        return format!(
            "pull access denied for {image}, repository does not exist or may require authorization: {error}"
        );
    }
    error
}

/// Appends `:latest` to a name without a tag, because Docker would otherwise pull every tag.
fn tagged(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if last.contains([':', '@']) {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

fn info(image: &str, found: &ImageInspect, took: Option<u64>) -> ImageInfo {
    let repository = repository_of(image);
    let digests = found.repo_digests.iter().flatten();
    let of_name = digests
        .clone()
        .find(|digest| digest.split('@').next() == Some(repository));
    let id = of_name
        .or_else(|| digests.clone().next())
        .or(found.id.as_ref())
        .cloned()
        .unwrap_or_default();
    ImageInfo {
        id,
        size: found
            .size
            .and_then(|size| u64::try_from(size).ok())
            .unwrap_or_default(),
        present: took.is_none(),
        pull_millis: took.unwrap_or_default(),
        waited_millis: took.unwrap_or_default(),
        runtime: RuntimeKind::Container,
        user: found
            .config
            .as_ref()
            .and_then(|config| config.user.clone())
            .unwrap_or_default(),
    }
}

/// Returns an image's default user, where empty means root.
pub(crate) async fn user(docker: &Docker, image: &str) -> Result<String, DockerError> {
    let found = docker.inspect_image(&tagged(image)).await?;
    Ok(found
        .config
        .and_then(|config| config.user)
        .unwrap_or_default())
}

/// Lists the tagged images, except the sandbox image.
pub(crate) async fn list(docker: &Docker) -> Result<Vec<DockerImage>, DockerError> {
    let found = docker.list_images(None::<ListImagesOptions>).await?;
    let images = found.into_iter().flat_map(|image| {
        let id = image.id;
        let size = u64::try_from(image.size).unwrap_or_default();
        let created = image.created;
        let names = image
            .repo_tags
            .into_iter()
            .filter(|name| name != "<none>:<none>" && name != sandbox_image::NAME);
        names
            .map(move |name| DockerImage {
                name,
                id: id.clone(),
                size,
                created,
            })
            .collect::<Vec<_>>()
    });
    Ok(images.collect())
}

/// Loads the sandbox image into Docker.
pub(crate) async fn load_sandbox(docker: &Docker) -> Result<(), DockerError> {
    let architecture = docker.version().await?.arch.unwrap_or_default();
    let archive = sandbox_image::archive(&architecture).map_err(DockerError::Io)?;
    let options = ImportImageOptions {
        quiet: true,
        ..ImportImageOptions::default()
    };
    let mut loading = std::pin::pin!(docker.import_image(
        options,
        bollard::body_full(Bytes::from(archive)),
        None
    ));
    while let Some(step) = loading.next().await {
        step.map_err(|error| DockerError::SandboxImage(Box::new(error)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
