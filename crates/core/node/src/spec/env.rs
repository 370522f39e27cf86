//! Builds a container's environment: resolves references, expands `$(NAME)`, and adds Service
//! variables.
//!
//! The order and the messages come from the kubelet's `makeEnvironmentVariables`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api::annotations::capabilities::{Capability, DENIED_CAPABILITIES};
use coracle_api::typed::{Container, EnvVar, Service, ServicePort};
use serde_json::Value;

use crate::objects::{Data, Objects};
use crate::spec::budget::{LimitError, SizeLimit};
use crate::spec::downward::{Downward, DownwardError};

/// The overhead charged for each variable, in addition to its name and value.
const VARIABLE_BYTES: usize = 32;

/// Why a container's environment cannot be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EnvError {
    #[error("configmap {0:?} not found")]
    ConfigMapNotFound(String),
    #[error("secret {0:?} not found")]
    SecretNotFound(String),
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    KeyNotFound {
        kind: &'static str,
        namespace: String,
        name: String,
        key: String,
    },
    #[error(
        "the source of variable {variable} is not supported; use fieldRef, resourceFieldRef, configMapKeyRef or secretKeyRef"
    )]
    UnsupportedSource { variable: String },
    #[error("missing value for {}", .variables.join(", "))]
    MissingValues { variables: Vec<String> },
    #[error("{cause}: set enableServiceLinks to false")]
    TooManyServiceLinks { cause: LimitError },
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    Downward(#[from] DownwardError),
}

/// A container's variables in the order of their definition. Redefining a name replaces its value
/// in place.
#[derive(Debug)]
pub(crate) struct Environment {
    pairs: Vec<(String, String)>,
    /// The index of each name in `pairs`.
    indexes: BTreeMap<String, usize>,
    budget: SizeLimit,
}

impl Environment {
    /// Resolves a container's environment. The error is the message of
    /// `CreateContainerConfigError`.
    pub(crate) fn resolve(
        container: Container<'_>,
        objects: &Objects,
        downward: Downward<'_>,
    ) -> Result<Self, EnvError> {
        let namespace = downward.pod.namespace();
        let links = downward.pod.spec().enable_service_links().unwrap_or(true);
        let budget = SizeLimit::of_container(downward.pod.containers().count());
        let denied = downward.pod.annotations().get(DENIED_CAPABILITIES);
        let services = if Capability::ServiceVariables.is_denied_by(denied) {
            BTreeMap::new()
        } else {
            service_variables(objects, links.then_some(namespace), &budget)?
        };
        let mut environment = Self {
            pairs: Vec::new(),
            indexes: BTreeMap::new(),
            budget,
        };
        environment.add_sources(container, objects, namespace)?;
        // `$(NAME)` in a value refers to a variable defined earlier: in `envFrom`, above it in
        // `env`, or by a Service.
        for variable in container.env() {
            let value = if variable.value_from().exists() {
                let value = value_from(variable, container, objects, downward)?;
                environment
                    .budget
                    .spend(value.as_ref().map_or(0, String::len))?;
                value
            } else {
                let lookup = |name: &str| {
                    environment
                        .value(name)
                        .or_else(|| services.get(name).map(String::as_str))
                };
                Some(expand(variable.value(), &environment.budget, lookup)?)
            };
            if let Some(value) = value {
                environment.set(variable.name(), value);
            }
        }
        // Service variables come last, and never override the container's own.
        for (name, value) in services {
            if environment.value(&name).is_none() {
                environment.set(&name, value);
            }
        }
        Ok(environment)
    }

    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.indexes
            .get(name)
            .map(|index| self.pairs[*index].1.as_str())
    }

    /// Expands `$(NAME)` in a string such as an element of `command` or `args`.
    pub(crate) fn expand(&self, text: &str) -> Result<String, EnvError> {
        expand(text, &self.budget, |name| self.value(name))
    }

    /// Expands a `subPathExpr`. Every name must have a value, because otherwise pods that expect
    /// separate paths would share one.
    pub(crate) fn expand_path(&self, text: &str) -> Result<String, EnvError> {
        let missing = RefCell::new(BTreeSet::new());
        let expanded = expand(text, &self.budget, |name| {
            let value = self.value(name).filter(|value| !value.is_empty());
            if value.is_none() {
                missing.borrow_mut().insert(name.to_owned());
            }
            value
        })?;
        let missing: Vec<String> = missing.into_inner().into_iter().collect();
        if missing.is_empty() {
            Ok(expanded)
        } else {
            Err(EnvError::MissingValues { variables: missing })
        }
    }

    pub(crate) fn into_pairs(self) -> Vec<(String, String)> {
        self.pairs
    }

    fn set(&mut self, name: &str, value: String) {
        if let Some(index) = self.indexes.get(name) {
            self.pairs[*index].1 = value;
        } else {
            self.indexes.insert(name.into(), self.pairs.len());
            self.pairs.push((name.into(), value));
        }
    }

    fn add_sources(
        &mut self,
        container: Container<'_>,
        objects: &Objects,
        namespace: &str,
    ) -> Result<(), EnvError> {
        for source in container.env_from() {
            let prefix = source.prefix();
            let data = if let Some(reference) = source.config_map_ref().present() {
                let found = objects.config_map(namespace, reference.name());
                present(found, reference.optional(), || {
                    EnvError::ConfigMapNotFound(reference.name().into())
                })?
            } else if let Some(reference) = source.secret_ref().present() {
                let found = objects.secret(namespace, reference.name());
                present(found, reference.optional(), || {
                    EnvError::SecretNotFound(reference.name().into())
                })?
            } else {
                None
            };
            for (key, value) in data.into_iter().flatten() {
                let value = String::from_utf8_lossy(value);
                self.budget
                    .spend(VARIABLE_BYTES + prefix.len() + key.len() + value.len())?;
                self.set(&format!("{prefix}{key}"), value.into_owned());
            }
        }
        Ok(())
    }
}

/// Passes `found` through, but turns a missing value into an error unless it is optional.
fn present<T>(
    found: Option<T>,
    optional: Option<bool>,
    error: impl FnOnce() -> EnvError,
) -> Result<Option<T>, EnvError> {
    match found {
        None if optional != Some(true) => Err(error()),
        found => Ok(found),
    }
}

fn value_from(
    variable: EnvVar<'_>,
    container: Container<'_>,
    objects: &Objects,
    downward: Downward<'_>,
) -> Result<Option<String>, EnvError> {
    let Some(source) = variable.value_from().present() else {
        return Ok(None);
    };
    let namespace = downward.pod.namespace();
    let pick = |data: Option<&Data>, key: &str| {
        data.and_then(|data| data.get(key))
            .map(|value| String::from_utf8_lossy(value).into_owned())
    };
    let key_not_found = |kind: &'static str, name: &str, key: &str| EnvError::KeyNotFound {
        kind,
        namespace: namespace.into(),
        name: name.into(),
        key: key.into(),
    };
    if let Some(field) = source.field_ref().present() {
        Ok(Some(downward.field(field.field_path())?))
    } else if let Some(field) = source.resource_field_ref().present() {
        Ok(Some(downward.resource(field, Some(container))?))
    } else if let Some(reference) = source.config_map_key_ref().present() {
        let name = reference.name();
        let key = reference.key();
        let data = objects.config_map(namespace, name);
        let data = present(data, reference.optional(), || {
            EnvError::ConfigMapNotFound(name.into())
        })?;
        present(pick(data, key), reference.optional(), || {
            key_not_found("ConfigMap", name, key)
        })
    } else if let Some(reference) = source.secret_key_ref().present() {
        let name = reference.name();
        let key = reference.key();
        let data = objects.secret(namespace, name);
        let data = present(data, reference.optional(), || {
            EnvError::SecretNotFound(name.into())
        })?;
        present(pick(data, key), reference.optional(), || {
            key_not_found("Secret", name, key)
        })
    } else {
        Err(EnvError::UnsupportedSource {
            variable: variable.name().into(),
        })
    }
}

/// Returns the Service variables. Those of the API server are always included, and those of
/// `namespace` if it is given.
fn service_variables(
    objects: &Objects,
    namespace: Option<&str>,
    budget: &SizeLimit,
) -> Result<BTreeMap<String, String>, EnvError> {
    let mut variables = BTreeMap::new();
    if let Some(service) = objects.service("default", "kubernetes") {
        add_service(&mut variables, "kubernetes", &service);
    }
    for (name, service) in namespace
        .into_iter()
        .flat_map(|namespace| objects.services(namespace))
    {
        let mut own = BTreeMap::new();
        add_service(&mut own, name, &service);
        let bytes = own
            .iter()
            .map(|(name, value)| VARIABLE_BYTES + name.len() + value.len())
            .sum();
        budget
            .spend(bytes)
            .map_err(|cause| EnvError::TooManyServiceLinks { cause })?;
        variables.extend(own);
    }
    Ok(variables)
}

fn add_service(variables: &mut BTreeMap<String, String>, name: &str, service: &Value) {
    let address = Service(service).spec().cluster_ip();
    let ports = Service(service).spec().ports();
    // A headless Service, or one without ports, gets no variables.
    let Some(first) = ports
        .clone()
        .next()
        .filter(|_| !matches!(address, "" | "None"))
    else {
        return;
    };
    let upper = |text: &str| text.to_uppercase().replace('-', "_");
    let name = upper(name);

    let url = |port: ServicePort<'_>| {
        let host = if address.contains(':') {
            format!("[{address}]")
        } else {
            address.to_owned()
        };
        format!(
            "{}://{host}:{}",
            port.protocol_or_tcp().to_lowercase(),
            port.port()
        )
    };
    variables.insert(format!("{name}_SERVICE_HOST"), address.into());
    variables.insert(format!("{name}_SERVICE_PORT"), first.port().to_string());
    variables.insert(format!("{name}_PORT"), url(first));
    for port in ports {
        if !port.name().is_empty() {
            variables.insert(
                format!("{name}_SERVICE_PORT_{}", upper(port.name())),
                port.port().to_string(),
            );
        }
        let prefix = format!(
            "{name}_PORT_{}_{}",
            port.port(),
            port.protocol_or_tcp().to_uppercase()
        );
        variables.insert(prefix.clone(), url(port));
        variables.insert(
            format!("{prefix}_PROTO"),
            port.protocol_or_tcp().to_lowercase(),
        );
        variables.insert(format!("{prefix}_PORT"), port.port().to_string());
        variables.insert(format!("{prefix}_ADDR"), address.into());
    }
}

/// Expands a probe's command as the kubelet does, with each variable's `value` as it is written. A
/// variable with `valueFrom` is therefore empty, and one from `envFrom` is unknown.
pub(crate) fn expand_with_literals(
    command: &[String],
    container: Container<'_>,
    budget: &SizeLimit,
) -> Result<Vec<String>, EnvError> {
    let literals: BTreeMap<&str, &str> = container
        .env()
        .map(|variable| (variable.name(), variable.value()))
        .collect();
    command
        .iter()
        .map(|word| expand(word, budget, |name| literals.get(name).copied()))
        .collect()
}

/// Replaces each `$(NAME)` with its value. `$$` is an escaped `$`, and unknown references are left
/// as they are.
fn expand<'a>(
    text: &str,
    budget: &SizeLimit,
    lookup: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, EnvError> {
    budget.spend(text.len())?;
    // Measure the tail after the last `)` once. Searching it again for every unclosed `$(` would
    // take quadratic time.
    let unclosed = text.rsplit(')').next().map_or(0, str::len);
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) = rest
            .strip_prefix('(')
            .filter(|inner| inner.len() > unclosed)
            .and_then(|inner| inner.split_once(')'))
        {
            if let Some(value) = lookup(name) {
                budget.spend(value.len())?;
                out.push_str(value);
            } else {
                out.push_str("$(");
                out.push_str(name);
                out.push(')');
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand_unless_they_are_escaped_or_unknown() {
        let lookup = |name: &str| (name == "A").then_some("1");
        for (text, expanded) in [
            ("$(A)", "1"),
            ("x$(A)y$(A)", "x1y1"),
            ("$$(A)", "$(A)"),
            ("$(B)", "$(B)"),
            ("$A $", "$A $"),
            ("$(A", "$(A"),
            ("$$$(A)", "$1"),
        ] {
            assert_eq!(
                expand(text, &SizeLimit::of_container(1), lookup).unwrap(),
                expanded,
                "{text}"
            );
        }
    }

    #[test]
    fn a_service_yields_docker_link_variables() {
        let service = serde_json::json!({"spec": {"clusterIP": "10.43.0.7", "ports": [
            {"name": "http", "port": 80, "protocol": "TCP"}]}});
        let mut variables = BTreeMap::new();
        add_service(&mut variables, "my-web", &service);
        let lines: Vec<String> = variables
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        assert_eq!(
            lines,
            [
                "MY_WEB_PORT=tcp://10.43.0.7:80",
                "MY_WEB_PORT_80_TCP=tcp://10.43.0.7:80",
                "MY_WEB_PORT_80_TCP_ADDR=10.43.0.7",
                "MY_WEB_PORT_80_TCP_PORT=80",
                "MY_WEB_PORT_80_TCP_PROTO=tcp",
                "MY_WEB_SERVICE_HOST=10.43.0.7",
                "MY_WEB_SERVICE_PORT=80",
                "MY_WEB_SERVICE_PORT_HTTP=80",
            ]
        );
    }
}
