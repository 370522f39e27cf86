//! Registry settings: a file in the format of k3s's `registries.yaml`.
//!
//! Unsupported settings are rejected instead of ignored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::codec::yaml::{self, Outline};
use coracle_member_handle::{Error, ErrorKind};
use coracle_os::input::{self, TEXT_BYTES_MAX};
use coracle_outbound::{BundleError, CaCertificates, IdentityError, Pem};
use coracle_runtime::Login;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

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
    Yaml(#[from] yaml::YamlError),
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
    #[error("line {line}: {section}.{name:?}: {cause}")]
    Entry {
        line: u64,
        section: &'static str,
        name: String,
        cause: EntryError,
    },
}

/// Why an entry of `mirrors` or `configs` is invalid.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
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
    #[error("auth is not user:password in base64")]
    AuthFormat,
}

/// The contents of the file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct File {
    mirrors: BTreeMap<String, Value>,
    configs: BTreeMap<String, Value>,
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
        let text = input::read(path, TEXT_BYTES_MAX).map_err(|error| invalid(error.into()))?;
        Self::parse(&text).map_err(invalid)
    }

    fn parse(text: &[u8]) -> Result<Self, FileError> {
        let File { mirrors, configs } = deserialize(yaml::parse(text)?)?;
        let mut registries = coracle_images::Registries::default();
        let Some(document) = yaml::documents(text)?.pop() else {
            return Ok(Self(registries));
        };
        let outline = document.source.outline();
        let entry_of = |section: &str, name: &str| outline.find(&format!("{section}.{name}"));
        let invalid = |section, name: &str, cause| FileError::Entry {
            line: entry_of(section, name).position.line,
            section,
            name: name.to_owned(),
            cause,
        };
        for (name, mirror) in mirrors {
            let mirror = deserialize(mirror).map_err(EntryError::from);
            let mirror = mirror.and_then(Mirror::checked);
            let mirror = mirror.map_err(|cause| invalid("mirrors", &name, cause))?;
            registries.mirrors.insert(name, mirror);
        }
        for (name, mut config) in configs {
            keep_spelling_of_auth(&mut config, entry_of("configs", &name));
            let config = deserialize(config).map_err(EntryError::from);
            let settings = config.and_then(Config::checked);
            let settings = settings.map_err(|cause| invalid("configs", &name, cause))?;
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

/// Takes a password such as `0123` or `no` as the text that was written, as k3s does.
fn keep_spelling_of_auth(config: &mut Value, outline: &Outline) {
    let Some(Value::Object(auth)) = config.get_mut("auth") else {
        return;
    };
    for (key, value) in auth {
        let written = &outline.find(&format!("auth.{key}")).text;
        if (value.is_number() || value.is_boolean()) && !written.is_empty() {
            *value = written.as_str().into();
        }
    }
}

/// Deserializes a part of the file, in which a key without a value counts as absent. The error
/// quotes no value, because a misplaced one may be a password.
fn deserialize<T: DeserializeOwned + Default>(mut value: Value) -> serde_json::Result<T> {
    if value.is_null() {
        return Ok(T::default());
    }
    remove_empty_keys(&mut value);
    T::deserialize(&value).map_err(|error| {
        redact(&mut value);
        T::deserialize(&value).err().unwrap_or(error)
    })
}

/// Leaves the names of registries, which have a meaning even without settings.
fn remove_empty_keys(value: &mut Value) {
    const KEYS: [&str; 9] = [
        "mirrors",
        "configs",
        "endpoint",
        "rewrite",
        "username",
        "password",
        "auth",
        "identity_token",
        "insecure_skip_verify",
    ];
    let Value::Object(map) = value else { return };
    map.retain(|key, value| !value.is_null() || !KEYS.contains(&key.as_str()));
    map.values_mut().for_each(remove_empty_keys);
}

fn redact(value: &mut Value) {
    match value {
        Value::String(text) => *text = "…".into(),
        Value::Number(number) => *number = 0.into(),
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(map) => {
            map.values_mut().for_each(redact);
            // Without a space after its colon, `password:secret` is one key.
            let cut = |key: &str| {
                key.split_inclusive(':')
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            };
            let entries = std::mem::take(map).into_iter();
            *map = entries.map(|(key, value)| (cut(&key), value)).collect();
        }
        Value::Null | Value::Bool(_) => {}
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
            input::read(path, TEXT_BYTES_MAX).map_err(|cause| EntryError::Read {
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
        // The decoders' errors would quote a part of the password.
        let bytes = STANDARD.decode(&self.both).ok();
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        let text = text.ok_or(EntryError::AuthFormat)?;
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
    fn a_section_may_be_empty_and_a_password_keeps_its_spelling() {
        Registries::parse(b"mirrors:\nconfigs:\n").unwrap();
        for password in ["123456", "0123", "1e3", "no"] {
            let text =
                format!("configs: {{'a.b:1': {{auth: {{username: me, password: {password}}}}}}}");
            let Registries(found) = Registries::parse(text.as_bytes()).unwrap();
            assert_eq!(
                found.hosts["a.b:1"].login.as_ref().unwrap().password,
                password
            );
        }
    }

    #[test]
    fn an_error_names_the_line_and_no_password() {
        for entry in ["hush", "{auth: hush}", "{auth: {password:hush}}"] {
            let error = refusal(&format!("configs:\n  a: {entry}"));
            assert!(error.starts_with("line 2: configs.\"a\": "), "{error}");
            assert!(!error.contains("hush"), "{error}");
        }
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
