//! Parses a locked application, which is the description that `spin registry push` publishes, and
//! selects the parts that Coracle can run.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use crate::built_in::Release;
use crate::error::LoadError;

/// The media type of the layer that contains a locked application.
pub(crate) const MEDIA_TYPE: &str = "application/vnd.fermyon.spin.application.v1+config";
/// The maximum number of Redis triggers, since each has a connection of its own.
const REDIS_TRIGGERS_MAX: usize = 64;

type Requirements = BTreeMap<String, Value>;

#[derive(Debug, Deserialize)]
pub(crate) struct Locked {
    spin_lock_version: u32,
    #[serde(default)]
    must_understand: Vec<String>,
    #[serde(default)]
    host_requirements: Requirements,
    #[serde(default)]
    pub(crate) metadata: Value,
    #[serde(default)]
    pub(crate) variables: BTreeMap<String, Variable>,
    triggers: Vec<Trigger>,
    components: Vec<Component>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Variable {
    /// `None` if the variable is required.
    pub(crate) default: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Trigger {
    #[serde(rename = "trigger_type")]
    kind: String,
    #[serde(rename = "trigger_config")]
    config: Value,
    #[serde(default, rename = "trigger_dependencies")]
    dependencies: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Component {
    pub(crate) id: String,
    #[serde(default)]
    pub(crate) metadata: Metadata,
    pub(crate) source: Content,
    #[serde(default)]
    pub(crate) env: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) files: Vec<Content>,
    /// The templates for the component's variables.
    #[serde(default)]
    pub(crate) config: BTreeMap<String, String>,
    #[serde(default)]
    dependencies: BTreeMap<String, Value>,
    #[serde(default)]
    trigger_dependencies: BTreeMap<String, Value>,
    #[serde(default)]
    host_requirements: Requirements,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    pub(crate) allowed_outbound_hosts: Vec<String>,
    pub(crate) key_value_stores: BTreeSet<String>,
    pub(crate) databases: BTreeSet<String>,
    ai_models: Vec<String>,
}

/// A program, or a file with its path relative to the component's root.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Content {
    pub(crate) path: String,
    pub(crate) digest: String,
    /// The contents of a small file, in unpadded Base64. Such a file has no layer.
    pub(crate) inline: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct HttpTrigger {
    /// A pattern, or `{private: true}`.
    pub(crate) route: Value,
    pub(crate) component: Option<String>,
    pub(crate) static_response: Option<StaticResponse>,
    executor: Option<Value>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct StaticResponse {
    pub(crate) status_code: Option<u16>,
    #[serde(default)]
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Option<String>,
}

/// A Redis trigger. Its channel and address are templates.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RedisTrigger {
    pub(crate) component: String,
    pub(crate) channel: String,
    pub(crate) address: Option<String>,
}

/// The triggers of an application that will fire, and their components.
#[derive(Debug)]
pub(crate) struct Served<'a> {
    pub(crate) triggers: Vec<HttpTrigger>,
    pub(crate) redis_triggers: Vec<RedisTrigger>,
    /// The built-in components come last, so that the others have the same index in the runtime.
    pub(crate) components: Vec<&'a Component>,
}

impl Component {
    /// Returns the release that the component is, if it has a built-in equivalent.
    pub(crate) fn release(&self) -> Option<Release> {
        Release::with_digest(&self.source.digest)
    }
}

impl Locked {
    pub(crate) fn parse(description: &[u8]) -> Result<Self, LoadError> {
        let locked: Self = serde_json::from_slice(description).map_err(LoadError::Description)?;
        if locked.spin_lock_version > 1 {
            return Err(LoadError::LockVersion(locked.spin_lock_version));
        }
        let is_known = |name: &&String| {
            matches!(
                name.as_str(),
                "host_requirements" | "component_host_requirements"
            )
        };
        if let Some(name) = locked.must_understand.iter().find(|name| !is_known(name)) {
            return Err(LoadError::UnsupportedFeature(name.clone()));
        }
        check_requirements(&locked.host_requirements)?;
        let bases = [
            &locked.metadata["trigger"]["base"],
            &locked.metadata["triggers"]["http"]["base"],
        ];
        if bases.iter().any(|base| !base.is_null() && *base != "/") {
            return Err(LoadError::TriggerBase);
        }
        Ok(locked)
    }

    /// Returns a line for each trigger, such as `http /cart/... -> cart`.
    pub(crate) fn routes(&self) -> Vec<String> {
        let line = |Trigger { kind, config, .. }: &Trigger| {
            let subject = config["route"].as_str().or(config["channel"].as_str());
            let subject = subject.unwrap_or(if kind == "http" { "(private)" } else { "-" });
            let target = config["component"].as_str().unwrap_or("(static response)");
            // The text comes from the image, and goes to a terminal.
            format!("{kind} {subject} -> {target}")
                .escape_debug()
                .to_string()
        };
        self.triggers.iter().map(line).collect()
    }

    /// Returns the address of the Redis triggers that have none of their own.
    pub(crate) fn redis_address(&self) -> Option<&str> {
        let address = self.metadata["triggers"]["redis"]["address"].as_str();
        // An application with one type of trigger has its settings here.
        address.or(self.metadata["trigger"]["address"].as_str())
    }

    /// Selects the parts of the application that will run, restricted to the `retained` components
    /// if given. Adds a message to `ignored` for each unsupported part.
    pub(crate) fn served(
        &self,
        retained: Option<&[&str]>,
        ignored: &mut Vec<String>,
    ) -> Result<Served<'_>, LoadError> {
        let by_id: BTreeMap<&str, &Component> = self
            .components
            .iter()
            .map(|one| (one.id.as_str(), one))
            .collect();
        let find = |id: &str| {
            by_id
                .get(id)
                .copied()
                .ok_or_else(|| LoadError::UnknownComponent(id.to_owned()))
        };
        let retained: Option<BTreeSet<&str>> = retained.map(|ids| ids.iter().copied().collect());
        // Fail on an unknown name, rather than silently retaining nothing.
        retained
            .iter()
            .flatten()
            .try_for_each(|id| find(id).map(drop))?;
        let mut triggers = Vec::new();
        let mut redis_triggers = Vec::new();
        let mut components = BTreeMap::new();
        let mut other_kinds = BTreeSet::new();
        for trigger in &self.triggers {
            let component = trigger.config["component"].as_str();
            if retained
                .as_ref()
                .is_some_and(|ids| component.is_none_or(|id| !ids.contains(id)))
            {
                continue;
            }
            if trigger.kind == "redis" {
                let redis =
                    RedisTrigger::deserialize(&trigger.config).map_err(LoadError::RedisTrigger)?;
                let target = find(&redis.component)?;
                components.insert(target.id.as_str(), target);
                redis_triggers.push(redis);
                continue;
            }
            if trigger.kind != "http" {
                other_kinds.insert(trigger.kind.as_str());
                continue;
            }
            let http = HttpTrigger::deserialize(&trigger.config).map_err(LoadError::HttpTrigger)?;
            let target = component.map(find).transpose()?;
            let is_other_executor = http
                .executor
                .as_ref()
                .is_some_and(|executor| executor["type"] != "http" && executor["type"] != "spin");
            // The first redirect was a WAGI program.
            if is_other_executor && target.and_then(Component::release).is_none() {
                return Err(LoadError::UnsupportedExecutor { route: http.route });
            }
            if !trigger.dependencies.is_empty() {
                return Err(LoadError::Uncomposed {
                    kind: "route",
                    name: http.route.to_string(),
                });
            }
            if let Some(target) = target {
                components.insert(target.id.as_str(), target);
            }
            triggers.push(http);
        }
        let other_kinds = Vec::from_iter(other_kinds).join(", ");
        if redis_triggers.len() > REDIS_TRIGGERS_MAX {
            return Err(LoadError::TooManyRedisTriggers {
                limit: REDIS_TRIGGERS_MAX,
            });
        }
        let has_none = triggers.is_empty() && redis_triggers.is_empty();
        match (has_none, other_kinds.is_empty()) {
            (true, true) => return Err(LoadError::NoTrigger),
            (true, false) => {
                return Err(LoadError::UnsupportedTriggers { kinds: other_kinds });
            }
            (false, false) => ignored.push(format!(
                "Triggers of these types never fire, because Coracle runs only http and redis: {other_kinds}"
            )),
            (false, true) => {}
        }
        for component in components.values() {
            let id = &component.id;
            check_requirements(&component.host_requirements)?;
            if !component.dependencies.is_empty() || !component.trigger_dependencies.is_empty() {
                return Err(LoadError::Uncomposed {
                    kind: "component",
                    name: id.clone(),
                });
            }
            if !component.metadata.ai_models.is_empty() {
                ignored.push(format!(
                    "Coracle has no ai_models, so the component {id} fails when it uses one"
                ));
            }
        }
        let mut components: Vec<_> = components.into_values().collect();
        components.sort_by_key(|component| component.release().is_some());
        Ok(Served {
            triggers,
            redis_triggers,
            components,
        })
    }
}

/// Rejects required host features that Coracle lacks. Middleware is accepted, because it needs
/// nothing from the host once it is composed into its component.
fn check_requirements(requirements: &Requirements) -> Result<(), LoadError> {
    let is_met = |name: &str, need: &Value| {
        matches!(name, "local_service_chaining" | "middleware") || need == "optional"
    };
    requirements
        .iter()
        .find(|(name, need)| !is_met(name, need))
        .map_or(Ok(()), |(name, _)| {
            Err(LoadError::UnsupportedFeature(name.clone()))
        })
}
