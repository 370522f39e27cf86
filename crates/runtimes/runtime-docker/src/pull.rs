//! Gets the image of a container.
//!
//! The node finds the image as it finds WebAssembly (`coracle_images::Search`), and the Engine only
//! downloads what was found, by its digest. That leaves the Engine's tags to its user. A registry
//! that only the Engine reaches, with its own proxy or certificates, is left to the Engine.

use std::time::Instant;

use bollard::Docker;
use coracle_api::phrases::OTHER_ARCHITECTURE;
use coracle_images::{Located, NotFoundCause, Search};
use coracle_runtime::budget::{Guard, Owner};
use coracle_runtime::{
    ImageError, ImageInfo, Login, PullId, PullPolicy, RuntimeEvent, RuntimeKind,
    canonical_image_name,
};

use crate::engine::has_status;
use crate::error::{DockerError, EngineError};
use crate::images::Local;
use crate::images::download::Download;
use crate::shared::Shared;

/// A pod's request for an image.
#[derive(Debug)]
pub(crate) struct Request {
    /// `None` for an image volume, whose progress nobody follows.
    pub(crate) pull: Option<PullId>,
    pub(crate) owner: Owner,
    pub(crate) image: String,
    pub(crate) policy: PullPolicy,
    pub(crate) logins: Vec<Login>,
    /// Whether the pod leaves its runtime to the image.
    pub(crate) may_be_wasm: bool,
}

#[derive(Debug)]
pub(crate) enum Pulled {
    Container(ImageInfo),
    /// The image is WebAssembly, and nothing was downloaded.
    Wasm,
}

/// Looks up an image, and pulls it if the policy requires. An image that was pulled only with other
/// logins counts as missing.
pub(crate) async fn pull(shared: &Shared, request: &Request) -> Result<Pulled, ImageError> {
    canonical_image_name(&request.image)
        .map_err(|reason| ImageError::InvalidName(reason.to_string()))?;
    let mut looked = look_up(shared, shared.engine.client(), request).await;
    let mut as_wasm = None;
    if looked.is_err() {
        // WebAssembly must neither wait for the Engine nor fail with it.
        if request.may_be_wasm {
            match runtime_of(shared, request).await {
                Ok(RuntimeKind::Container) => {}
                Ok(_) => return Ok(Pulled::Wasm),
                Err(ImageError::Pull(reason)) => as_wasm = Some(reason),
                Err(error) => return Err(error),
            }
        }
        looked = look_up(shared, shared.engine.wait_for_client().await, request).await;
    }
    // The registry's failure comes first, because a mistyped name has nothing to do with the Engine.
    let (docker, local) = looked.map_err(|error| {
        ImageError::Pull(match as_wasm {
            Some(reason) => format!("{reason}; if it is a container image: {error}"),
            None => error.to_string(),
        })
    })?;
    if let Some(local) = local
        .as_ref()
        .filter(|local| local.satisfies(request.policy))
    {
        return Ok(Pulled::Container(local.info()));
    }
    let requested = Instant::now();
    let turn = Turn::wait(shared, request).await?;
    let began = Instant::now();
    let mut puller = Puller {
        shared,
        docker: &docker,
        request,
        may_be_wasm: request.may_be_wasm,
        failures: Vec::new(),
        as_wasm: None,
    };
    let search = shared
        .options
        .registries
        .search(&request.image, &turn.logins)?;
    let mut pulled = puller.run(search, local).await?;
    if let Pulled::Container(info) = &mut pulled {
        info.pull_millis = began.elapsed().as_millis() as u64;
        info.waited_millis = requested.elapsed().as_millis() as u64;
    }
    Ok(pulled)
}

/// Returns the Engine's copy of the image, if the pod may use it.
async fn look_up(
    shared: &Shared,
    client: Result<Docker, EngineError>,
    request: &Request,
) -> Result<(Docker, Option<Local>), DockerError> {
    let docker = client?;
    let local = Local::find(&docker, &shared.fetched, &request.image).await?;
    let local = local.filter(|local| local.admits(&shared.fetched, &request.logins));
    Ok((docker, local))
}

/// Asks only the registry which runtime an image is for.
async fn runtime_of(shared: &Shared, request: &Request) -> Result<RuntimeKind, ImageError> {
    let turn = Turn::wait(shared, request).await?;
    let mut search = shared
        .options
        .registries
        .search(&request.image, &turn.logins)?;
    match search.locate().await {
        Some(located) => located.runtime().await,
        None => Err(search.not_found().into()),
    }
}

/// Permission to contact registries.
struct Turn {
    _slot: Guard,
    /// The pod's logins, and then the node's.
    logins: Vec<Login>,
}

impl Turn {
    async fn wait(shared: &Shared, request: &Request) -> Result<Self, ImageError> {
        if request.policy == PullPolicy::Never {
            return Err(ImageError::NeverPull);
        }
        if let Some(pull) = request.pull {
            shared.emit(RuntimeEvent::ImagePulling { pull });
        }
        let on_queue = |queue| {
            if let Some(pull) = request.pull {
                shared.emit(RuntimeEvent::ImageQueued { pull, queue });
            }
        };
        let slot = shared.pull_slots.slot(&request.owner, 0, on_queue).await;
        let slot = slot.map_err(|error| ImageError::Pull(error.to_string()))?;
        let mut logins = request.logins.clone();
        logins.extend(shared.host.logins(&request.image).await);
        Ok(Self {
            _slot: slot,
            logins,
        })
    }
}

/// The attempts of one pull.
struct Puller<'a> {
    shared: &'a Shared,
    docker: &'a Docker,
    request: &'a Request,
    /// Whether the image's runtime is still unknown.
    may_be_wasm: bool,
    /// Why the Engine's downloads have failed.
    failures: Vec<DockerError>,
    /// Why the node could not tell whether the image is WebAssembly.
    as_wasm: Option<String>,
}

impl Puller<'_> {
    /// `local` is the image that has the name so far.
    async fn run(
        &mut self,
        mut search: Search<'_>,
        local: Option<Local>,
    ) -> Result<Pulled, ImageError> {
        let mut was_located = false;
        while let Some(located) = search.locate().await {
            was_located = true;
            if let Some(pulled) = self.take(&located).await? {
                return Ok(pulled);
            }
        }
        let not_found = search.not_found();
        let image = &self.request.image;
        let mut is_unknown = matches!(
            not_found.cause,
            NotFoundCause::Denied | NotFoundCause::Missing
        );
        if not_found.cause == NotFoundCause::Unreachable {
            // Like the kubelet, try each login whatever the error.
            for login in search.registry_logins() {
                if let Some(pulled) = self.download(image, login.as_ref()).await? {
                    return Ok(pulled);
                }
            }
            is_unknown = self.failures.last().is_some_and(is_refusal);
            if self.may_be_wasm {
                self.as_wasm = Some(not_found.to_string());
            }
        }
        // An image that no registry knows and that this node never pulled was built here.
        let built = local.filter(|local| local.may_be_built_here(&self.shared.fetched));
        if let Some(built) = built.filter(|_| is_unknown && !was_located) {
            return Ok(Pulled::Container(built.info()));
        }
        let mut reasons: Vec<String> = self.failures.iter().map(ToString::to_string).collect();
        reasons.dedup();
        if reasons.is_empty() {
            reasons.push(not_found.to_string());
        }
        if !was_located {
            reasons.extend(build_hint(image, not_found.cause));
        }
        Err(failed(reasons.join("; "), self.as_wasm.take()))
    }

    /// Gets the image from a source that has it. Returns `None` if the search must go on.
    async fn take(&mut self, located: &Located) -> Result<Option<Pulled>, ImageError> {
        let names = located.engine_names();
        let mut held = None;
        if let Some(names) = &names {
            held = Local::named(self.docker, &names.by_digest)
                .await
                .ok()
                .flatten();
            held = held.filter(Local::is_named);
            if let Some(held) = held
                .as_ref()
                .filter(|held| held.architecture() == self.architecture())
            {
                let download = self.attempt(&names.by_digest, located.login());
                let confirmed = download.confirm(held).await;
                let info = confirmed.map_err(|error| ImageError::Pull(error.to_string()))?;
                return Ok(Some(Pulled::Container(info)));
            }
        }
        // The containerd image store takes WebAssembly too.
        if self.may_be_wasm
            && held
                .as_ref()
                .is_none_or(|held| held.architecture() == "wasm")
        {
            match located.runtime().await {
                Ok(RuntimeKind::Container) => self.may_be_wasm = false,
                Ok(_) => return Ok(Some(Pulled::Wasm)),
                Err(error) => self.as_wasm = Some(error.into_message(&self.request.image)),
            }
        }
        let Some(names) = names else {
            self.failures.push(DockerError::MirrorPath);
            return Ok(None);
        };
        // The user has pulled this digest for another architecture, and the Engine's classic store
        // never gives a digest to a second image.
        let source = if held.is_some() {
            names.as_asked
        } else {
            names.by_digest
        };
        self.download(&source, located.login()).await
    }

    /// Has the Engine download the image. Returns `None` if another attempt may succeed.
    async fn download(
        &mut self,
        source: &str,
        login: Option<&Login>,
    ) -> Result<Option<Pulled>, ImageError> {
        let download = self.attempt(source, login);
        let error = match Box::pin(download.run(&self.shared.downloads)).await {
            Ok(info) => {
                let info = ImageInfo {
                    present: false,
                    ..info
                };
                return Ok(Some(Pulled::Container(info)));
            }
            Err(error) => error,
        };
        if let Some(platforms) = download.only_other_platforms(self.architecture()).await {
            let reason = format!("the image is for {OTHER_ARCHITECTURE}: {platforms}");
            return Err(ImageError::OtherKind(RuntimeKind::Container, reason));
        }
        self.failures.push(error);
        Ok(None)
    }

    fn attempt<'a>(&'a self, source: &'a str, login: Option<&'a Login>) -> Download<'a> {
        Download {
            docker: self.docker,
            known: &self.shared.fetched,
            image: &self.request.image,
            pod_logins: &self.request.logins,
            source,
            login,
        }
    }

    fn architecture(&self) -> &str {
        self.shared
            .engine
            .architecture
            .get()
            .map_or("", String::as_str)
    }
}

/// Returns whether the Engine's status says that a registry lacks an image, or denies access to it.
fn is_refusal(error: &DockerError) -> bool {
    let DockerError::Api(error) = error else {
        return false;
    };
    [401, 403, 404]
        .iter()
        .any(|status| has_status(error, *status))
}

fn failed(reason: String, as_wasm: Option<String>) -> ImageError {
    ImageError::Pull(match as_wasm {
        Some(as_wasm) => format!("{reason}; as WebAssembly: {as_wasm}"),
        None => reason,
    })
}

/// Returns the advice for an image that no registry has provided.
fn build_hint(image: &str, cause: NotFoundCause) -> Option<String> {
    let names_registry = image
        .split_once('/')
        .is_some_and(|(host, _)| host.contains(['.', ':']));
    // An image with a given digest cannot be built, and one in a private registry needs a login.
    if image.contains('@') || (names_registry && cause == NotFoundCause::Denied) {
        return None;
    }
    Some(format!(
        "an image that is built on this node needs no registry: `docker build -t {image} .`"
    ))
}

#[cfg(test)]
mod tests;
