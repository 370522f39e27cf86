//! Registry settings: a file in the format of k3s' `registries.yaml`.
//!
//! Unsupported settings are rejected instead of ignored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_outbound::{Authorities, Pem};
use coracle_replica::{Error, ErrorKind};
use coracle_runtime::Login;
use serde::Deserialize;

#[cfg(feature = "registry")]
mod client;

#[cfg(feature = "registry")]
pub use client::push_image;
#[cfg(feature = "registry")]
pub(crate) use client::user_logins;

/// The mirrors, credentials and CAs for registries.
///
/// ```
/// # let temporary = tempfile::tempdir()?;
/// # let folder = temporary.path();
/// let file = folder.join("registries.yaml");
/// std::fs::write(&file, "mirrors: {docker.io: {endpoint: ['https://mirror.example.com']}}")?;
/// let builder = coracle::Cluster::builder().registries(coracle::Registries::read(&file)?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Registries(pub coracle_images::Registries);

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
    /// Reads a file with the keys of k3s' `registries.yaml`: `mirrors` with `endpoint` and
    /// `rewrite`, `configs` with `auth` and `tls`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, has an unknown key or a malformed value, or names an
    /// unusable certificate.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let invalid = |why: String| {
            Error::new(
                ErrorKind::Invalid,
                format!("the registries file {}: {why}", path.display()),
            )
        };
        let text = std::fs::read(path).map_err(|error| invalid(error.to_string()))?;
        Self::parse(&text).map_err(invalid)
    }

    fn parse(text: &[u8]) -> Result<Self, String> {
        let value = coracle_api::codec::yaml::parse(text).map_err(|error| error.to_string())?;
        let file: Option<File> =
            serde_json::from_value(value).map_err(|error| error.to_string())?;
        let File { mirrors, configs } = file.unwrap_or_default();
        let mut registries = coracle_images::Registries::default();
        for (name, mirror) in mirrors {
            let mirror = mirror
                .unwrap_or_default()
                .checked()
                .map_err(|why| format!("mirrors.{name:?}: {why}"))?;
            registries.mirrors.insert(name, mirror);
        }
        for (name, config) in configs {
            let settings = config
                .unwrap_or_default()
                .checked()
                .map_err(|why| format!("configs.{name:?}: {why}"))?;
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
    fn checked(self) -> Result<coracle_images::Mirror, String> {
        let endpoints = self
            .endpoint
            .iter()
            .map(|text| text.parse::<coracle_images::Endpoint>());
        let endpoints = endpoints
            .collect::<Result<Vec<_>, coracle_images::EndpointError>>()
            .map_err(|error| error.to_string())?;
        let rewrite = self.rewrite.into_iter().map(|(pattern, with)| {
            let pattern =
                regex::Regex::new(&pattern).map_err(|error| format!("rewrite: {error}"))?;
            Ok((pattern, with))
        });
        Ok(coracle_images::Mirror {
            endpoints,
            rewrite: rewrite.collect::<Result<_, String>>()?,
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
    fn checked(self) -> Result<coracle_images::HostSettings, String> {
        let mut settings = coracle_images::HostSettings::default();
        if let Some(auth) = self.auth {
            settings.login = Some(auth.login()?);
        }
        let Some(tls) = self.tls else {
            return Ok(settings);
        };
        settings.skip_verify = tls.insecure_skip_verify;
        let read = |key: &str, path: &Path| {
            std::fs::read(path).map_err(|error| format!("{key} {}: {error}", path.display()))
        };
        if let Some(path) = &tls.ca_file {
            let authorities = Authorities::of_pem(&read("ca_file", path)?);
            settings.authorities =
                Some(authorities.map_err(|error| format!("ca_file {}: {error}", path.display()))?);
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
                let identity = coracle_outbound::certified_key(certificates, key)
                    .map_err(|error| error.to_string())?;
                settings.identity = Some(Arc::new(identity));
            }
            (None, None) => {}
            _ => return Err("a client certificate needs both cert_file and key_file".into()),
        }
        Ok(settings)
    }
}

impl Auth {
    fn login(self) -> Result<Login, String> {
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
            .map_err(|error| format!("auth: {error}"))?;
        let text = String::from_utf8(bytes).map_err(|error| format!("auth: {error}"))?;
        let (username, password) = text
            .split_once(':')
            .ok_or("auth is not user:password in base64")?;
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
        Registries::parse(text.as_bytes()).unwrap_err()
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
    fn what_is_not_honoured_is_refused() {
        assert!(refusal("mirror: {}").contains("unknown field `mirror`"));
        assert!(refusal("mirrors: {a: {endpoint: [\"ftp://a\"]}}").contains("http://"));
        assert!(refusal("mirrors: {a: {rewrite: {\"(\": b}}}").contains("rewrite"));
        assert!(
            refusal("configs: {a: {tls: {cert_file: c}}}").contains("both cert_file and key_file")
        );
        assert!(refusal("configs: {a: {tls: {ca_file: /nobody/has/this}}}").contains("ca_file"));
    }
}
