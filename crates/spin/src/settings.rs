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
    /// Adds a message to `ignored` for each setting that has no effect. No message or error quotes
    /// a value.
    pub(crate) fn new(
        env: &'a [(String, String)],
        runtime_config: &[u8],
        ignored: &mut Vec<String>,
    ) -> Result<Self, LoadError> {
        let env: BTreeMap<&str, &str> = env
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        if env.contains_key("SPIN_MAX_INSTANCE_MEMORY") {
            ignored.push(
                "SPIN_MAX_INSTANCE_MEMORY has no effect; the container's memory limit applies to all instances together"
                    .into(),
            );
        }
        if env
            .keys()
            .any(|name| name.starts_with("OTEL_EXPORTER_OTLP_"))
        {
            ignored.push(
                "OTEL_EXPORTER_OTLP_* has no effect, because Coracle exports no telemetry of applications".into(),
            );
        }
        // Report only the position, because the parser's message could quote a secret.
        let config: toml::Table =
            toml::from_slice(runtime_config).map_err(|error| LoadError::InvalidRuntimeConfig {
                offset: error.span().unwrap_or_default().start,
            })?;
        let mut prefixes = Vec::new();
        for (section, value) in &config {
            match section.as_str() {
                "config_provider" | "variables_provider" => {
                    for provider in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
                        let text = |key| provider.get(key).and_then(toml::Value::as_str);
                        if text("type") != Some("env") || text("dotenv_path").is_some_and(|path| !path.is_empty()) {
                            let kind = text("type").unwrap_or_default();
                            ignored.push(format!("Variables come only from the environment, not from the provider {kind:?} or a file in {RUNTIME_CONFIG}"));
                        }
                        prefixes.extend(text("prefix").filter(|_| text("type") == Some("env")).map(|prefix| format!("{prefix}_")));
                    }
                }
                _ if value.as_table().is_some_and(toml::Table::is_empty) => {}
                "key_value_store" => ignored.push(format!(
                    "key_value_store in {RUNTIME_CONFIG} has no effect: each store is a bucket of the cluster, or of the server in coracle.dev/key-value-server"
                )),
                _ => ignored.push(format!("{section} in {RUNTIME_CONFIG} has no effect")),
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
        let settings = Settings::new(
            &env,
            b"[[config_provider]]\ntype = 'env'\nprefix = 'MY'",
            &mut Vec::new(),
        )
        .unwrap();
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
    fn each_setting_without_an_effect_is_named_without_its_values() {
        let config = b"config_provider = [{type = 'vault', token = 'hush'}]\nllm_compute = {}\n\
            [key_value_store.default]\nurl = 'hush'\n[sqlite_database.default]\ntoken = 'hush'";
        let env = env(&[("SPIN_MAX_INSTANCE_MEMORY", "1")]);
        let mut ignored = Vec::new();
        Settings::new(&env, config, &mut ignored).unwrap();
        assert_eq!(ignored.len(), 4);
        for (sentence, name) in ignored.iter().zip([
            "INSTANCE_MEMORY",
            "vault",
            "key_value_store",
            "sqlite_database",
        ]) {
            assert!(
                sentence.contains(name) && !sentence.contains("hush"),
                "{sentence}"
            );
        }
        let refused = Settings::new(&env, b"token = hush", &mut ignored)
            .err()
            .unwrap();
        assert_eq!(
            refused.to_string(),
            "/runtime-config.toml is invalid TOML at byte 8"
        );
    }

    #[test]
    fn the_port_is_that_of_the_listen_address_or_of_the_container_or_80() {
        let ports = |pairs, own| {
            Settings::new(&env(pairs), b"", &mut Vec::new())
                .unwrap()
                .ports(own)
                .ok()
        };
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
