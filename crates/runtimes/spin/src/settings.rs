//! The settings that a container gives to its application: the environment and the runtime
//! configuration, as SpinKube writes them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::error::LoadError;
use crate::locked::Variable;
use crate::variables::PREFIX;

/// Where Spin's shim for containerd looks for the runtime configuration.
pub(crate) const RUNTIME_CONFIG: &str = "/runtime-config.toml";
/// That shim's default port.
const DEFAULT_PORT: u16 = 80;
/// The limit on the total size of an application's filled-in templates, in bytes, since a template
/// can repeat a long value.
const FILLED_BYTES_MAX: usize = 4 << 20;
/// The maximum number of variable providers, since each variable is looked up in all of them.
const PROVIDERS_MAX: usize = 16;

const STORE_REMEDY: &str = "each store is a bucket of the cluster, or of the server in the \
    annotation coracle.dev/key-value-server, which adds a prefix to its keys";
const DATABASE_REMEDY: &str = "Coracle cannot use a database in another place";
const PROVIDER_REMEDY: &str =
    "variables come only from the container's environment; supply a Secret with env or envFrom";

/// A container's settings. This type does not implement `Debug`, because the values may come from
/// Secrets.
pub(crate) struct Settings<'a> {
    env: BTreeMap<&'a str, &'a str>,
    /// The prefixes under which variables are looked up in the environment. The first match wins.
    prefixes: Vec<String>,
}

/// The values of an application's variables.
pub(crate) struct Variables {
    values: BTreeMap<String, String>,
    remaining_bytes: usize,
}

impl<'a> Settings<'a> {
    /// Fails on a section that Coracle cannot honor, because the application would keep its data
    /// elsewhere, or run without its secrets. No error quotes a value.
    pub(crate) fn new(
        env: &'a [(String, String)],
        runtime_config: &[u8],
    ) -> Result<Self, LoadError> {
        let env: BTreeMap<&str, &str> = env
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        // Report only the position, because the parser's message could quote a secret.
        let config: toml::Table =
            toml::from_slice(runtime_config).map_err(|error| LoadError::InvalidRuntimeConfig {
                offset: error.span().unwrap_or_default().start,
            })?;
        let mut prefixes = Vec::new();
        for (section, value) in &config {
            match section.as_str() {
                "config_provider" | "variables_provider" => {
                    prefixes.extend(provider_prefixes(section, value)?);
                }
                "key_value_store" => check_default_places(section, value, STORE_REMEDY)?,
                "sqlite_database" => check_default_places(section, value, DATABASE_REMEDY)?,
                _ if value.as_table().is_some_and(toml::Table::is_empty) => {}
                _ => return Err(unsupported(section, "Coracle has no such setting")),
            }
        }
        if prefixes.len() > PROVIDERS_MAX {
            return Err(LoadError::TooManyProviders {
                limit: PROVIDERS_MAX,
            });
        }
        // The shim copies a variable's bare name over its prefixed one, so the bare name takes
        // precedence.
        prefixes.extend([String::new(), PREFIX.to_owned()]);
        Ok(Self { env, prefixes })
    }

    /// Returns a message if the container names a receiver for telemetry, which has no effect.
    pub(crate) fn ignored_telemetry(&self) -> Option<String> {
        let mut names = self.env.keys();
        let name = names
            .find(|name| name.starts_with("OTEL_EXPORTER_OTLP_") && name.ends_with("_ENDPOINT"))?;
        Some(format!(
            "{name:.64} has no effect in the container's environment; set \
             OTEL_EXPORTER_OTLP_ENDPOINT for the member, which exports the traces"
        ))
    }

    /// Returns the components to run, if the container restricts them.
    pub(crate) fn retained(&self) -> Option<Vec<&'a str>> {
        let list = self
            .env
            .get("SPIN_COMPONENTS_TO_RETAIN")
            .filter(|list| !list.is_empty())?;
        Some(
            list.split(',')
                .map(str::trim)
                .filter(|id| !id.is_empty())
                .collect(),
        )
    }

    /// Returns the size in bytes beyond which an instance's memory may not grow.
    pub(crate) fn instance_memory_max(&self) -> Result<Option<u64>, LoadError> {
        self.env
            .get("SPIN_MAX_INSTANCE_MEMORY")
            .map(|text| text.parse().map_err(|_| LoadError::InstanceMemory))
            .transpose()
    }

    /// Returns the ports to serve. There is always at least one.
    pub(crate) fn ports(&self, of_container: &[u16]) -> Result<Vec<u16>, LoadError> {
        let Some(address) = self.env.get("SPIN_HTTP_LISTEN_ADDR") else {
            return Ok(if of_container.is_empty() {
                vec![DEFAULT_PORT]
            } else {
                of_container.to_vec()
            });
        };
        // Reject specific addresses: the node serves on all of a pod's addresses, which would
        // expose an application that asked for loopback only.
        let address = address
            .parse::<SocketAddr>()
            .ok()
            .filter(|at| at.ip().is_unspecified() && at.port() != 0);
        address
            .map(|at| vec![at.port()])
            .ok_or(LoadError::ListenAddress)
    }

    /// Resolves the declared variables. Fails if a required one has no value.
    pub(crate) fn variables(
        &self,
        declared: &BTreeMap<String, Variable>,
    ) -> Result<Variables, LoadError> {
        let mut variables = Variables {
            values: BTreeMap::new(),
            remaining_bytes: FILLED_BYTES_MAX,
        };
        for (name, variable) in declared {
            let upper = name.to_ascii_uppercase();
            let given = self
                .prefixes
                .iter()
                .find_map(|prefix| self.env.get(format!("{prefix}{upper}").as_str()).copied());
            let missing = || LoadError::MissingVariable { name: name.clone() };
            let value = given.or(variable.default.as_deref()).ok_or_else(missing)?;
            take(&mut variables.remaining_bytes, value)?;
            variables.values.insert(name.clone(), value.to_owned());
        }
        Ok(variables)
    }
}

impl Variables {
    /// Replaces each `{{ name }}` in a template. The substituted values are not expanded again.
    pub(crate) fn fill(&mut self, template: &str) -> Result<String, LoadError> {
        let mut filled = String::new();
        let mut rest = template;
        while let Some((before, after)) = rest.split_once("{{") {
            let (name, after) = after.split_once("}}").ok_or(LoadError::UnclosedTemplate)?;
            let unknown = || LoadError::UnknownVariable(name.trim().to_owned());
            let value = self.values.get(name.trim()).ok_or_else(unknown)?;
            take(&mut self.remaining_bytes, value)?;
            filled.extend([before, value]);
            rest = after;
        }
        Ok(filled + rest)
    }
}

fn unsupported(section: &str, remedy: &'static str) -> LoadError {
    let section = section.to_owned();
    LoadError::UnsupportedSection { section, remedy }
}

/// Returns the prefixes of the providers, which must all read the environment.
fn provider_prefixes(section: &str, value: &toml::Value) -> Result<Vec<String>, LoadError> {
    let providers = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let mut prefixes = Vec::new();
    for provider in providers {
        let text = |key: &str| provider.get(key).and_then(toml::Value::as_str);
        let kind = text("type").unwrap_or_default();
        if kind != "env" {
            let section = format!("{section} of the type {kind:?}");
            return Err(unsupported(&section, PROVIDER_REMEDY));
        }
        if text("dotenv_path").is_some_and(|path| !path.is_empty()) {
            let section = format!("{section}.dotenv_path");
            return Err(unsupported(&section, PROVIDER_REMEDY));
        }
        prefixes.extend(text("prefix").map(|prefix| format!("{prefix}_")));
    }
    Ok(prefixes)
}

/// Checks that each store or database of a section leaves its place to the host. That is so with
/// `type = "spin"` and nothing else.
fn check_default_places(
    section: &str,
    value: &toml::Value,
    remedy: &'static str,
) -> Result<(), LoadError> {
    let labels = value
        .as_table()
        .ok_or_else(|| unsupported(section, remedy))?;
    for (label, options) in labels {
        let is_default = options.as_table().is_some_and(|options| options.len() == 1)
            && options.get("type").and_then(toml::Value::as_str) == Some("spin");
        if !is_default {
            return Err(unsupported(&format!("{section}.{label}"), remedy));
        }
    }
    Ok(())
}

fn take(remaining_bytes: &mut usize, value: &str) -> Result<(), LoadError> {
    *remaining_bytes =
        remaining_bytes
            .checked_sub(value.len())
            .ok_or(LoadError::VariablesTooLarge {
                limit: FILLED_BYTES_MAX,
            })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn declared(names: &[&str]) -> BTreeMap<String, Variable> {
        names
            .iter()
            .map(|name| {
                (
                    (*name).to_owned(),
                    Variable {
                        default: Some("default".into()),
                    },
                )
            })
            .collect()
    }

    #[test]
    fn a_variable_comes_from_a_provider_its_bare_name_its_prefixed_name_or_its_default() {
        let env = env(&[
            ("MY_A", "own"),
            ("A", "-"),
            ("B", "bare"),
            ("SPIN_VARIABLE_B", "-"),
            ("SPIN_VARIABLE_C", "{{a}}"),
        ]);
        let settings =
            Settings::new(&env, b"[[config_provider]]\ntype = 'env'\nprefix = 'MY'").unwrap();
        let mut variables = settings
            .variables(&declared(&["a", "b", "c", "d"]))
            .unwrap();
        assert_eq!(
            variables.fill("{{a}} {{ b }} {{c}} {{d}}.").unwrap(),
            "own bare {{a}} default."
        );
        assert!(
            variables
                .fill("{{e}}")
                .unwrap_err()
                .to_string()
                .contains("\"e\"")
                && variables.fill("{{a").is_err()
        );
        assert!(
            variables
                .fill(&"{{d}}".repeat(1 << 20))
                .unwrap_err()
                .to_string()
                .contains("at most")
        );
    }

    #[test]
    fn a_setting_that_cannot_be_honored_is_refused_without_its_values() {
        for (config, name) in [
            (
                "config_provider = [{type = 'vault', token = 'hush'}]",
                "vault",
            ),
            (
                "config_provider = [{type = 'env', dotenv_path = 'hush'}]",
                "dotenv_path",
            ),
            (
                "key_value_store.default = {type = 'redis', url = 'hush'}",
                "key_value_store.default",
            ),
            (
                "key_value_store.carts = {type = 'spin', path = 'hush'}",
                "key_value_store.carts",
            ),
            (
                "sqlite_database.default = {type = 'libsql', token = 'hush'}",
                "sqlite_database.default",
            ),
            (
                "llm_compute = {type = 'remote_http', auth_token = 'hush'}",
                "llm_compute",
            ),
            ("client_tls = [{ca_roots_file = 'hush'}]", "client_tls"),
            (
                "outbound_networking.block_networks = ['hush']",
                "outbound_networking",
            ),
        ] {
            let refused = Settings::new(&[], config.as_bytes()).err().expect(config);
            let message = refused.to_string();
            assert!(
                message.contains(name) && !message.contains("hush"),
                "{message}"
            );
        }
        let defaults = b"llm_compute = {}\nkey_value_store.carts.type = 'spin'";
        assert!(Settings::new(&[], defaults).is_ok());
        let refused = Settings::new(&[], b"token = hush").err().unwrap();
        assert_eq!(
            refused.to_string(),
            "/runtime-config.toml is invalid TOML at byte 8"
        );
    }

    #[test]
    fn a_receiver_for_telemetry_is_ignored_with_a_message() {
        let name = "OTEL_EXPORTER_OTLP_LOGS_ENDPOINT";
        let env = env(&[(name, "hush")]);
        let message = Settings::new(&env, b"")
            .unwrap()
            .ignored_telemetry()
            .unwrap();
        assert!(message.contains(name) && !message.contains("hush"));
    }

    #[test]
    fn the_port_is_that_of_the_listen_address_or_of_the_container_or_80() {
        let ports = |pairs, own| Settings::new(&env(pairs), b"").unwrap().ports(own).ok();
        assert_eq!(
            ports(&[("SPIN_HTTP_LISTEN_ADDR", "0.0.0.0:3000")], &[1]),
            Some(vec![3000])
        );
        assert_eq!(
            [ports(&[], &[1]), ports(&[], &[])],
            [Some(vec![1]), Some(vec![80])]
        );
        assert_eq!(
            ports(&[("SPIN_HTTP_LISTEN_ADDR", "127.0.0.1:80")], &[]),
            None
        );
    }
}
