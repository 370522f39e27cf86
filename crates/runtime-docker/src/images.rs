//! Images in Docker's own store: looked up, pulled, and the one of sandboxes loaded.

use std::time::{Duration, Instant};

use bollard::Docker;
use bollard::auth::DockerCredentials;
use bollard::errors::Error;
use bollard::models::ImageInspect;
use bollard::query_parameters::{CreateImageOptions, ImportImageOptions, ListImagesOptions};
use bytes::Bytes;
use coracle_runtime::{
    FindingLogins, ImageError, ImageInfo, Login, PullPolicy, RuntimeKind, repository_of,
};
use futures_util::StreamExt as _;

use self::origin::Origin;
use crate::engine::{is_missing, sentence};
use crate::engine_errors::{is_other_platform, is_refusal, is_unknown_image, says_denied};
use crate::sandbox_image;

pub(crate) mod copy;
mod fetched;
mod load;
mod origin;

pub(crate) use fetched::Fetched;
pub(crate) use load::load;

/// How long a pull may go without any news.
const PROGRESS_WAIT: Duration = Duration::from_mins(1);

/// An image of Docker's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerImage {
    /// One of its names.
    pub name: String,
    /// `sha256:` and Docker's id of it.
    pub id: String,
    /// Its size in bytes.
    pub size: u64,
    /// When it was made, in seconds since 1970.
    pub created: i64,
}

/// The image of this name, if Docker has it and no registry has to be asked for it.
pub(crate) async fn present(docker: &Docker, name: &str, policy: PullPolicy) -> Option<ImageInfo> {
    let found = look(docker, name).await.ok()??;
    suffices(docker, name, &found, policy).then(|| info(name, &found, None))
}

/// Docker's image with this name. It gets its tag, because Docker takes a word like `cafe` for the
/// beginning of an id, too.
async fn look(docker: &Docker, name: &str) -> Result<Option<ImageInspect>, Error> {
    match docker.inspect_image(&tagged(name)).await {
        Ok(found) => Ok(Some(found)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether an image is used as it is: always, unless a registry may have a newer one. One that was
/// built here is never asked for, so that no foreign image of the same name takes its place.
fn suffices(docker: &Docker, name: &str, found: &ImageInspect, policy: PullPolicy) -> bool {
    policy != PullPolicy::Always
        || origin::of(name, found, &docker.client_version()) == Origin::Machine
}

/// Looks an image up, and pulls it if the policy requires. It tries these logins and then pulls
/// anonymously. `fetching` runs first and returns further logins.
pub(crate) async fn pull(
    docker: &Docker,
    known: &Fetched,
    image: &str,
    policy: PullPolicy,
    mut logins: Vec<Login>,
    fetching: impl FnOnce() -> FindingLogins,
) -> Result<ImageInfo, ImageError> {
    let failed = |error: &Error| ImageError::Pull(sentence(error));
    let there = match look(docker, image).await {
        Ok(Some(found)) if suffices(docker, image, &found, policy) => {
            return Ok(info(image, &found, None));
        }
        Ok(None) if policy == PullPolicy::Never => return Err(ImageError::NeverPull),
        Ok(there) => there,
        Err(error) => return Err(failed(&error)),
    };
    logins.extend(fetching().await);
    let began = Instant::now();
    let mut fetched = Err(String::new());
    for login in logins.iter().map(Some).chain([None]) {
        fetched = fetch(docker, image, login).await;
        // Another login helps only after a refusal.
        if !fetched.as_ref().is_err_and(|error| is_refusal(error)) {
            break;
        }
    }
    if let Err(error) = fetched {
        // Where the Engine does not say where an image came from, the registry's answer does.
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
            None => Err(ImageError::Pull(with_way_out(image, &denied(image, error)))),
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

async fn fetch(docker: &Docker, image: &str, login: Option<&Login>) -> Result<(), String> {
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
        match step.map_err(|_| format!("nothing came for {} seconds", PROGRESS_WAIT.as_secs()))? {
            None => return Ok(()),
            Some(Err(error)) => return Err(sentence(&error)),
            Some(Ok(step)) => {
                if let Some(error) = step.error_detail.and_then(|detail| detail.message) {
                    return Err(error);
                }
            }
        }
    }
}

/// Adds advice to the error for an image that no registry has.
fn with_way_out(image: &str, error: &str) -> String {
    let names_registry = image
        .split_once('/')
        .is_some_and(|(host, _)| host.contains(['.', ':']));
    if image.contains('@') || (names_registry && is_refusal(error)) {
        // A user cannot build an image with a given digest, and a private registry's image needs a
        // login.
        return error.to_owned();
    }
    format!(
        "{error}; an image that is built on this node needs no registry: `docker build -t {image} .`"
    )
}

/// Why an image was not pulled. Docker says of some refusals only which word of HTTP was missing.
fn denied(image: &str, error: String) -> String {
    if is_refusal(&error) && !says_denied(&error) {
        return format!(
            "pull access denied for {image}, repository does not exist or may require authorization: {error}"
        );
    }
    error
}

/// Docker pulls every tag of a name without one.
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

/// An image's default user; empty: root.
pub(crate) async fn user(docker: &Docker, image: &str) -> Result<String, String> {
    let found = docker
        .inspect_image(&tagged(image))
        .await
        .map_err(|error| sentence(&error))?;
    Ok(found
        .config
        .and_then(|config| config.user)
        .unwrap_or_default())
}

/// The images that have a name, but for that of sandboxes.
pub(crate) async fn list(docker: &Docker) -> Result<Vec<DockerImage>, String> {
    let found = docker
        .list_images(None::<ListImagesOptions>)
        .await
        .map_err(|error| sentence(&error))?;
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

/// Gives Docker the image of sandboxes.
pub(crate) async fn load_sandbox(docker: &Docker) -> Result<(), String> {
    let architecture = docker
        .version()
        .await
        .map_err(|error| sentence(&error))?
        .arch
        .unwrap_or_default();
    let archive = sandbox_image::archive(&architecture).map_err(|error| error.to_string())?;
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
        step.map_err(|error| format!("the sandbox image cannot be loaded: {}", sentence(&error)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
