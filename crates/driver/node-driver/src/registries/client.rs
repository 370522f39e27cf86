//! Pushes images, resolves tags, and finds the current user's registry credentials in Docker's configuration.

use std::path::PathBuf;
use std::time::Duration;

use coracle_member_handle::{Error, ErrorKind};
use coracle_node::Keyring;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::{Login, canonical_image_name};
use docker_credential::{CredentialRetrievalError, DockerCredential};
use futures_util::future::BoxFuture;

use super::Registries;

/// How long a credential helper may take. It might prompt a user who is not there.
const HELPER_TIMEOUT: Duration = Duration::from_secs(10);
/// The name of Docker Hub in Docker's configuration files.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// Pushes a WebAssembly module or component in binary or text format, and returns the manifest's
/// digest. The artifact has the type `application/vnd.wasm.config.v0+json`. Credentials come from
/// Docker's configuration.
///
/// # Errors
///
/// Fails if the name is invalid, the bytes are not WebAssembly, or the registry rejects them.
pub async fn push_image(
    name: &str,
    bytes: &[u8],
    registries: &Registries,
) -> Result<String, Error> {
    let created = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    let created = coracle_base::Timestamp::EPOCH + Duration::from_secs(created.as_secs());
    let logins = user_logins(name).await;
    let pushed = coracle_images::push(&registries.0, &logins, name, bytes, created).await;
    pushed.map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))
}

/// Returns the digest that a name stands for now, or `None` if the image is not WebAssembly.
/// Credentials come from Docker's configuration.
///
/// # Errors
///
/// Fails if the registry cannot be asked, lacks the image or denies access.
pub fn wasm_digest(name: &str) -> BoxFuture<'_, Result<Option<String>, Error>> {
    Box::pin(async move {
        let logins = user_logins(name).await;
        let registries = Registries::default();
        let found = coracle_images::wasm_digest(&registries.0, &logins, name).await;
        found.map_err(|error| Error::new(ErrorKind::Invalid, error.into_message(name)))
    })
}

/// Returns the current user's credentials for an image, from Docker's configuration and credential
/// helpers.
pub(crate) async fn user_logins(image: &str) -> Vec<Login> {
    let image = image.to_owned();
    let lookup = spawn_on_thread(move || docker_logins(&image));
    match tokio::time::timeout(HELPER_TIMEOUT, lookup).await {
        Ok(Ok(logins)) => logins,
        Ok(Err(error)) => {
            tracing::warn!(%error, "docker's configuration was not read");
            Vec::new()
        }
        Err(_) => {
            tracing::warn!("a credential helper of docker does not answer");
            Vec::new()
        }
    }
}

fn docker_logins(image: &str) -> Vec<Login> {
    // Without the file there is no credential helper either, and most users have no file.
    let text = match docker_config().map(std::fs::read) {
        Some(Ok(text)) => text,
        Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, "docker's configuration cannot be read, so its logins are not used");
            return Vec::new();
        }
        _ => return Vec::new(),
    };
    let mut keyring = Keyring::default();
    if let Err(error) = keyring.add_docker_config(&text) {
        tracing::warn!(%error, "docker's configuration is malformed");
    }
    let mut logins = keyring.logins(image);
    let Ok(canonical) = canonical_image_name(image) else {
        return logins;
    };
    let registry = canonical.split('/').next().unwrap_or_default();
    let server = if registry == "docker.io" {
        DOCKER_HUB
    } else {
        registry
    };
    match docker_credential::get_credential(server) {
        Ok(found) => {
            let login = match found {
                DockerCredential::UsernamePassword(username, password) => {
                    Login { username, password }
                }
                DockerCredential::IdentityToken(token) => Login::of_token(token),
            };
            if !logins.contains(&login) {
                logins.push(login);
            }
        }
        Err(
            CredentialRetrievalError::NoCredentialConfigured
            | CredentialRetrievalError::ConfigNotFound,
        ) => {}
        // Do not log the helper's output, because it may contain a secret.
        Err(CredentialRetrievalError::HelperFailure { helper, .. }) => {
            tracing::debug!(
                helper,
                registry,
                "the credential helper has nothing for the registry"
            );
        }
        Err(error) => tracing::warn!(%error, registry, "docker's credentials were not read"),
    }
    logins
}

fn docker_config() -> Option<PathBuf> {
    let directory = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let directory = directory.or_else(|| {
        Some(
            PathBuf::from(std::env::var_os(if cfg!(windows) {
                "USERPROFILE"
            } else {
                "HOME"
            })?)
            .join(".docker"),
        )
    })?;
    Some(directory.join("config.json"))
}
