//! Registry settings: a file in the format of k3s's `registries.yaml`.
//!
//! Unsupported settings are rejected instead of ignored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_member_handle::{Error, ErrorKind};
use coracle_outbound::{BundleError, CaCertificates, IdentityError, Pem};
use coracle_runtime::Login;
use serde::Deserialize;

#[cfg(feature = "registry")]
mod client;

#[cfg(feature = "registry")]
pub(crate) use client::user_logins;
#[cfg(feature = "registry")]
pub use client::{push_image, wasm_digest};

/// The mirrors, credentials and CAs for registries, which `ClusterBuilder::registries` takes.
///
/// ```
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let file = directory.join("registries.yaml");
/// std::fs::write(&file, "mirrors: {docker.io: {endpoint: ['https://mirror.example.com']}}")?;
/// let registries = coracle::Registries::read(&file)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Registries(#[doc(hidden)] pub coracle_images::Registries);

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Yaml(#[from] coracle_api::codec::yaml::YamlError),
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
    #[error("mirrors.{name:?}: {cause}")]
    Mirror { name: String, cause: EntryError },
    #[error("configs.{name:?}: {cause}")]
    Config { name: String, cause: EntryError },
}

/// Why an entry of `mirrors` or `configs` is invalid.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error(transparent)]
    Endpoint(#[from] coracle_images::EndpointError),
    #[error("rewrite: {0}")]
    Rewrite(regex::Error),
    #[error("{key} {}: {cause}", .path.display())]
    Read {
        key: &'static str,
        path: PathBuf,
        cause: std::io::Error,
    },
    #[error("ca_file {}: {cause}", .path.display())]
    CaFile { path: PathBuf, cause: BundleError },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("a client certificate needs both cert_file and key_file")]
    IncompleteIdentity,
    #[error("auth: {0}")]
    AuthBase64(base64::DecodeError),
    #[error("auth: {0}")]
    AuthUtf8(std::string::FromUtf8Error),
    #[error("auth is not user:password in base64")]
    AuthFormat,
}

/// The contents of the file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct File {
    mirrors: BTreeMap<String, Option<Mirror>>,
    configs: BTreeMap<String, Option<Config>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Mirror {
    endpoint: Vec<String>,
    rewrite: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Config {
    auth: Option<Auth>,
    tls: Option<Tls>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Auth {
    username: String,
    password: String,
    #[serde(rename = "auth")]
    both: String,
    identity_token: String,
}

/// Omits the password and tokens.
impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Auth")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Tls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: bool,
}

impl Registries {
    /// Reads a file with the keys of k3s's `registries.yaml`: `mirrors` with `endpoint` and
    /// `rewrite`, `configs` with `auth` and `tls`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, has an unknown key or a malformed value, or names an
    /// unusable certificate.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let invalid = |cause: FileError| {
            Error::new(
                ErrorKind::Invalid,
                format!("the registries file {}: {cause}", path.display()),
            )
        };
        let text = std::fs::read(path).map_err(|error| invalid(error.into()))?;
        Self::parse(&text).map_err(invalid)
    }

    fn parse(text: &[u8]) -> Result<Self, FileError> {
        let value = coracle_api::codec::yaml::parse(text)?;
        let file: Option<File> = serde_json::from_value(value)?;
        let File { mirrors, configs } = file.unwrap_or_default();
        let mut registries = coracle_images::Registries::default();
        for (name, mirror) in mirrors {
            let mirror =
                mirror
                    .unwrap_or_default()
                    .checked()
                    .map_err(|cause| FileError::Mirror {
                        name: name.clone(),
                        cause,
                    })?;
            registries.mirrors.insert(name, mirror);
        }
        for (name, config) in configs {
            let settings =
                config
                    .unwrap_or_default()
                    .checked()
                    .map_err(|cause| FileError::Config {
                        name: name.clone(),
                        cause,
                    })?;
            if name == "*" && settings.login.is_some() {
                tracing::warn!(
                    "the login of configs.\"*\" goes only to the mirrors' endpoints: a pod may name any other registry"
                );
            }
            registries.hosts.insert(host_of(&name).to_owned(), settings);
        }
        Ok(Self(registries))
    }
}

impl Mirror {
    fn checked(self) -> Result<coracle_images::Mirror, EntryError> {
        let endpoints = self
            .endpoint
            .iter()
            .map(|text| text.parse::<coracle_images::Endpoint>());
        let endpoints = endpoints.collect::<Result<Vec<_>, coracle_images::EndpointError>>()?;
        let rewrite = self.rewrite.into_iter().map(|(pattern, with)| {
            let pattern = regex::Regex::new(&pattern).map_err(EntryError::Rewrite)?;
            Ok((pattern, with))
        });
        Ok(coracle_images::Mirror {
            endpoints,
            rewrite: rewrite.collect::<Result<_, EntryError>>()?,
        })
    }
}

fn host_of(name: &str) -> &str {
    let name = name
        .strip_prefix("https://")
        .or_else(|| name.strip_prefix("http://"))
        .unwrap_or(name);
    name.trim_end_matches('/')
}

impl Config {
    fn checked(self) -> Result<coracle_images::HostSettings, EntryError> {
        let mut settings = coracle_images::HostSettings::default();
        if let Some(auth) = self.auth {
            settings.login = Some(auth.login()?);
        }
        let Some(tls) = self.tls else {
            return Ok(settings);
        };
        settings.skip_verify = tls.insecure_skip_verify;
        let read = |key: &'static str, path: &Path| {
            std::fs::read(path).map_err(|cause| EntryError::Read {
                key,
                path: path.to_owned(),
                cause,
            })
        };
        if let Some(path) = &tls.ca_file {
            let authorities = CaCertificates::from_pem(&read("ca_file", path)?);
            settings.authorities = Some(authorities.map_err(|cause| EntryError::CaFile {
                path: path.clone(),
                cause,
            })?);
        }
        match (&tls.cert_file, &tls.key_file) {
            (Some(certificates), Some(key)) => {
                let certificates = Pem {
                    name: "cert_file",
                    text: &read("cert_file", certificates)?,
                };
                let key = Pem {
                    name: "key_file",
                    text: &read("key_file", key)?,
                };
                let identity = coracle_outbound::certified_key(certificates, key)?;
                settings.identity = Some(Arc::new(identity));
            }
            (None, None) => {}
            _ => return Err(EntryError::IncompleteIdentity),
        }
        Ok(settings)
    }
}

impl Auth {
    fn login(self) -> Result<Login, EntryError> {
        if !self.identity_token.is_empty() {
            return Ok(Login::of_token(self.identity_token));
        }
        if self.both.is_empty() {
            return Ok(Login {
                username: self.username,
                password: self.password,
            });
        }
        let bytes = STANDARD
            .decode(&self.both)
            .map_err(EntryError::AuthBase64)?;
        let text = String::from_utf8(bytes).map_err(EntryError::AuthUtf8)?;
        let (username, password) = text.split_once(':').ok_or(EntryError::AuthFormat)?;
        Ok(Login {
            username: username.to_owned(),
            password: password.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn refusal(text: &str) -> String {
        Registries::parse(text.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn the_keys_of_k3s_are_understood() {
        let text = "
mirrors:
  docker.io:
    endpoint: [\"https://mirror.example.com:5000\", \"http://second/v2\"]
    rewrite: {\"^library/(.*)\": \"hub/$1\"}
  plain:5000:
    endpoint: [\"http://plain:5000\"]
configs:
  mirror.example.com:5000:
    auth: {username: me, password: secret}
    tls: {insecure_skip_verify: true}
";
        let Registries(found) = Registries::parse(text.as_bytes()).unwrap();
        let hub = &found.mirrors["docker.io"];
        let endpoint = |http, host: &str| coracle_images::Endpoint {
            http,
            host: host.into(),
            path: "/v2".into(),
        };
        assert_eq!(
            hub.endpoints,
            [
                endpoint(false, "mirror.example.com:5000"),
                endpoint(true, "second")
            ]
        );
        assert_eq!(hub.rewrite[0].1, "hub/$1");
        let settings = &found.hosts["mirror.example.com:5000"];
        assert!(settings.skip_verify);
        assert_eq!(
            settings.login.as_ref().map(|login| login.username.as_str()),
            Some("me")
        );
        let Registries(found) =
            Registries::parse(b"configs: {a: {auth: {identity_token: t}}}").unwrap();
        assert_eq!(
            found.hosts["a"]
                .login
                .as_ref()
                .and_then(Login::identity_token),
            Some("t")
        );
        assert!(Registries::parse(b"").unwrap().0.mirrors.is_empty());
    }

    #[test]
    fn unsupported_settings_are_rejected() {
        assert!(refusal("mirror: {}").contains("unknown field `mirror`"));
        assert!(refusal("mirrors: {a: {endpoint: [\"ftp://a\"]}}").contains("http://"));
        assert!(refusal("mirrors: {a: {rewrite: {\"(\": b}}}").contains("rewrite"));
        assert!(
            refusal("configs: {a: {tls: {cert_file: c}}}").contains("both cert_file and key_file")
        );
        assert!(refusal("configs: {a: {tls: {ca_file: /nobody/has/this}}}").contains("ca_file"));
    }
}
