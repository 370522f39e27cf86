//! Faults to inject into a client's requests and watches, as data. Tests build them in Rust, and
//! administrators send them as JSON.
//!
//! Each fault is something that a real Kubernetes cluster does to its clients.

pub mod injector;
pub mod text;

use std::fmt;
use std::time::Duration;

use coracle_api::Registry;
use serde::{Deserialize, Serialize};

/// The longest delay or lag, in seconds: one day.
const SECONDS_MAX: u32 = 86_400;
/// The maximum length of each string in a fault.
const TEXT_BYTES_MAX: usize = 512;
/// The status codes with which an API server can reject a valid request from an authorized client.
const ERROR_CODES: [u16; 4] = [429, 500, 503, 504];

const WRITES: [&str; 5] = ["create", "update", "patch", "delete", "deletecollection"];
const READS: [&str; 3] = ["get", "list", "watch"];
const EVENTS: [&str; 3] = ["added", "modified", "deleted"];

/// The reason why a fault cannot be injected.
#[derive(Debug, thiserror::Error)]
pub enum FaultError {
    #[error("the body is not a fault: {0}")]
    Malformed(serde_json::Error),
    #[error(
        "only a test that runs the controller can use crashes, restarts, outages and the field \"steps\""
    )]
    NeedsController,
    #[error("the effect \"restart\" takes only the field afterStep, which no other effect takes")]
    InvalidRestart,
    #[error("each string of a fault may have at most {TEXT_BYTES_MAX} bytes")]
    StringTooLong,
    #[error("nth and times count from 1")]
    ZeroCount,
    #[error("only the effect \"error\" may have a code, which must be one of {ERROR_CODES:?}")]
    InvalidCode,
    #[error("the effect {} needs seconds from 0 to {SECONDS_MAX}", quoted(.0))]
    InvalidSeconds(Effect),
    #[error("the effect {} takes no seconds", quoted(.0))]
    UnexpectedSeconds(Effect),
    #[error("the effect {} does not take the verb {verb:?}, only {}", quoted(.effect), .allowed.join(", "))]
    InvalidVerb {
        effect: Effect,
        verb: String,
        allowed: Vec<&'static str>,
    },
    #[error("the server doesn't have a resource type {resource:?} for the effect {}", quoted(.effect))]
    UnknownResource { effect: Effect, resource: String },
    #[error("at most {limit} faults fit; remove the earlier ones first")]
    TooMany { limit: usize },
}

/// Returns an effect's name as a JSON string.
fn quoted(effect: &impl Serialize) -> String {
    serde_json::json!(effect).to_string()
}

/// The effect of a [`Fault`]. Each one is described at its constructor on [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Effect {
    /// The request is rejected. See [`Fault::error`].
    Error,
    /// The write succeeds, but the client gets an error. See [`Fault::error_after_write`].
    ErrorAfterWrite,
    /// The write succeeds, but the connection breaks. See [`Fault::lost_answer`].
    LostAnswer,
    /// Another client changes the object first. See [`Fault::conflict`].
    Conflict,
    /// The request is delayed. See [`Fault::delay`].
    Delay,
    /// The controller crashes after a write. See [`Fault::crash`].
    Crash,
    /// A watch delivers its events late. See [`Fault::lag`].
    Lag,
    /// A watch drops events and forces a new list. See [`Fault::relist`].
    Relist,
    /// The client reconnects to a server with older state. See [`Fault::older_view`].
    OlderView,
    /// The controller crashes before a write. See [`Fault::crash_before`].
    CrashBefore,
    /// The controller is down for some time. See [`Fault::controller_outage`].
    ControllerOutage,
    /// The client cannot use the API for some time. See [`Fault::api_outage`].
    ApiOutage,
    /// The webhooks are down for some time. See [`Fault::webhook_outage`].
    WebhookOutage,
    /// A search restarts the controller after a step, while the cluster is quiet.
    Restart,
}

impl Effect {
    /// Returns whether the effect is triggered by a watch event rather than by a request.
    pub(crate) fn is_of_watch(self) -> bool {
        matches!(self, Self::Lag | Self::Relist | Self::OlderView)
    }

    #[doc(hidden)]
    pub fn is_outage(self) -> bool {
        matches!(
            self,
            Self::ControllerOutage | Self::ApiOutage | Self::WebhookOutage
        )
    }

    #[doc(hidden)]
    pub fn stops_controller(self) -> bool {
        matches!(
            self,
            Self::Crash | Self::CrashBefore | Self::ControllerOutage | Self::Restart
        )
    }
}

/// An effect, together with the requests or watch events that it selects. By default it happens
/// once, at the first match. [`Self::nth`] and [`Self::times`] change that.
///
/// ```
/// let fault = coracle::testing::Fault::conflict().resource("deployments").name("web").nth(2);
/// assert_eq!(fault.to_json(), r#"{"effect":"conflict","resource":"deployments","name":"web","nth":2}"#);
/// ```
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[must_use]
pub struct Fault {
    /// What happens to a selected request or event.
    effect: Effect,
    /// The HTTP status code of an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<u16>,
    /// How long a delay, a watch fault or an outage lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds: Option<f64>,
    /// How many more steps a search takes before it ends a watch fault or waits out an outage.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub steps: Option<u32>,
    /// The step of a search after which a restart happens.
    #[serde(skip_serializing_if = "Option::is_none")]
    after_step: Option<u32>,
    /// Selects the authenticated user, before any impersonation.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    /// Selects user agents that begin with this.
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<String>,
    /// Selects an RBAC verb or `write`. For a watch, selects `added`, `modified` or `deleted`.
    #[serde(skip_serializing_if = "Option::is_none")]
    verb: Option<String>,
    /// Selects a resource by any name that kubectl accepts.
    #[serde(skip_serializing_if = "Option::is_none")]
    resource: Option<String>,
    /// Selects the objects in a namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    /// Selects the objects with this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The first selected request or event that gets the fault, counted from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    nth: Option<u64>,
    /// How many consecutive matches get the fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    times: Option<u64>,
}

/// The attributes of a request or watch event that faults can select on.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    pub user: String,
    pub user_agent: String,
    /// An RBAC verb, or an event type in lowercase.
    pub verb: &'static str,
    /// The resource, such as `deployments.apps/status`.
    pub resource: String,
    pub namespace: String,
    pub name: String,
    /// Whether the request names a `resourceVersion`.
    pub is_conditional: bool,
}

impl Subject {
    pub fn is_write(&self) -> bool {
        WRITES.contains(&self.verb)
    }

    pub fn is_event(&self) -> bool {
        EVENTS.contains(&self.verb)
    }
}

/// Formats as `patch deployments/status web`, including the namespace unless it is `default`.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.verb, without_group(&self.resource))?;
        match (self.namespace.as_str(), self.name.as_str()) {
            (_, "") => Ok(()),
            ("" | "default", name) => write!(f, " {name}"),
            (namespace, name) => write!(f, " {namespace}/{name}"),
        }
    }
}

/// Strips the API group, so that `deployments.apps/status` becomes `deployments/status`.
pub fn without_group(resource: &str) -> String {
    let (resource, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
    format!(
        "{}{subresource}",
        resource.split('.').next().unwrap_or_default()
    )
}

impl Fault {
    fn new(effect: Effect) -> Self {
        Self {
            effect,
            code: None,
            seconds: None,
            steps: None,
            after_step: None,
            user: None,
            user_agent: None,
            verb: None,
            resource: None,
            namespace: None,
            name: None,
            nth: None,
            times: None,
        }
    }

    fn lasting(effect: Effect, duration: Duration) -> Self {
        Self {
            seconds: Some(duration.as_secs_f64()),
            ..Self::new(effect)
        }
    }

    /// Creates a watch fault or an outage for a search.
    #[doc(hidden)]
    pub fn for_steps(effect: Effect, steps: u32, at_most: Duration) -> Self {
        Self {
            steps: Some(steps),
            ..Self::lasting(effect, at_most)
        }
    }

    /// Creates a restart for a search.
    #[doc(hidden)]
    pub fn restart_after(step: u32) -> Self {
        Self {
            after_step: Some(step),
            ..Self::new(Effect::Restart)
        }
    }

    /// The server rejects a request without acting on it. `code` must be 429, 500, 503 or 504.
    pub fn error(code: u16) -> Self {
        Self {
            code: Some(code),
            ..Self::new(Effect::Error)
        }
    }

    /// The server performs a write, and then responds with 500 and `etcdserver: request timed out`.
    pub fn error_after_write() -> Self {
        Self::new(Effect::ErrorAfterWrite)
    }

    /// The server performs a write, and then the connection breaks.
    pub fn lost_answer() -> Self {
        Self::new(Effect::LostAnswer)
    }

    /// Another client changes the object just before a write, which then fails with 409. This
    /// selects only writes that specify a `resourceVersion`.
    ///
    /// The other client adds an annotation and removes it again, so watches report the change.
    pub fn conflict() -> Self {
        Self::new(Effect::Conflict)
    }

    /// The server waits for `duration`, at most one day, before it starts on a request.
    pub fn delay(duration: Duration) -> Self {
        Self::lasting(Effect::Delay, duration)
    }

    /// The controller terminates after a write, before it reads the response. It restarts a second
    /// later without its in-memory state.
    pub fn crash() -> Self {
        Self::new(Effect::Crash)
    }

    /// The controller terminates as it is about to write, so the server never gets the write. It
    /// restarts a second later without its in-memory state.
    pub fn crash_before() -> Self {
        Self::new(Effect::CrashBefore)
    }

    /// The controller terminates just before a request or an event, and stays down for `duration`.
    pub fn controller_outage(duration: Duration) -> Self {
        Self::lasting(Effect::ControllerOutage, duration)
    }

    /// The client's watches end, and a request and all later ones get 503 for `duration`. Other
    /// clients and other replicas of the controller are not affected.
    pub fn api_outage(duration: Duration) -> Self {
        Self::lasting(Effect::ApiOutage, duration)
    }

    /// No webhook can be reached for a selected write, nor for any later request of the client
    /// within `duration`. Each webhook's `failurePolicy` decides whether the request then fails.
    pub fn webhook_outage(duration: Duration) -> Self {
        Self::lasting(Effect::WebhookOutage, duration)
    }

    /// A watch holds back an event and all later ones for `duration`, and then delivers them in
    /// order.
    pub fn lag(duration: Duration) -> Self {
        Self::lasting(Effect::Lag, duration)
    }

    /// A watch drops an event and all later ones for `duration`, and then ends with 410. When the
    /// client lists again, it sees only their combined result.
    pub fn relist(duration: Duration) -> Self {
        Self::lasting(Effect::Relist, duration)
    }

    /// A watch ends with 410 `duration` after an event, and the client reconnects to a server that
    /// has seen nothing since that event.
    ///
    /// As in Kubernetes, only a list with `resourceVersion=0` gets the older state. The server
    /// catches up three seconds later.
    pub fn older_view(duration: Duration) -> Self {
        Self::lasting(Effect::OlderView, duration)
    }

    /// Selects an RBAC verb, or all writing verbs with `write`. For a watch fault, it selects
    /// `added`, `modified` or `deleted` events.
    pub fn verb(self, verb: impl Into<String>) -> Self {
        Self {
            verb: Some(verb.into()),
            ..self
        }
    }

    /// Selects a resource by any name that kubectl accepts. As in RBAC, `pods` does not include
    /// `pods/status`.
    pub fn resource(self, resource: impl Into<String>) -> Self {
        Self {
            resource: Some(resource.into()),
            ..self
        }
    }

    /// Selects the objects in this namespace.
    pub fn namespace(self, namespace: impl Into<String>) -> Self {
        Self {
            namespace: Some(namespace.into()),
            ..self
        }
    }

    /// Selects the objects with this name.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self {
            name: Some(name.into()),
            ..self
        }
    }

    /// Starts at the `nth` matching request or event, counting from 1 after the fault is injected.
    pub fn nth(self, nth: u64) -> Self {
        Self {
            nth: Some(nth),
            ..self
        }
    }

    /// Applies the fault to this many consecutive matching requests or events.
    pub fn times(self, times: u64) -> Self {
        Self {
            times: Some(times),
            ..self
        }
    }

    /// Returns the fault's effect.
    pub fn effect(&self) -> Effect {
        self.effect
    }

    /// Returns the fault in the JSON format that `/coracle/v1/faults` accepts.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a fault has only numbers and texts")
    }

    pub(crate) fn code(&self) -> u16 {
        self.code.unwrap_or(500)
    }

    #[doc(hidden)]
    pub fn duration(&self) -> Duration {
        Duration::try_from_secs_f64(self.seconds.unwrap_or_default()).unwrap_or_default()
    }

    /// Rejects a fault that could never trigger, and normalizes its resource to the name that
    /// requests use.
    #[doc(hidden)]
    pub fn checked(mut self, registry: &Registry) -> Result<Self, FaultError> {
        let effect = self.effect;
        let texts = [
            &self.user,
            &self.user_agent,
            &self.verb,
            &self.resource,
            &self.namespace,
            &self.name,
        ];
        if texts
            .into_iter()
            .flatten()
            .any(|text| text.len() > TEXT_BYTES_MAX)
        {
            return Err(FaultError::StringTooLong);
        }
        if self.nth == Some(0) || self.times == Some(0) {
            return Err(FaultError::ZeroCount);
        }
        if self
            .code
            .is_some_and(|code| self.effect != Effect::Error || !ERROR_CODES.contains(&code))
        {
            return Err(FaultError::InvalidCode);
        }
        let is_restart = effect == Effect::Restart || self.after_step.is_some();
        if is_restart && self.after_step.map(Self::restart_after).as_ref() != Some(&self) {
            return Err(FaultError::InvalidRestart);
        }
        let lasts = effect.is_of_watch() || effect.is_outage() || effect == Effect::Delay;
        match self.seconds {
            Some(seconds) if lasts && (0.0..=f64::from(SECONDS_MAX)).contains(&seconds) => {}
            _ if lasts => return Err(FaultError::InvalidSeconds(effect)),
            Some(_) => return Err(FaultError::UnexpectedSeconds(effect)),
            None => {}
        }
        let verbs = match self.effect {
            Effect::Error | Effect::Delay | Effect::ApiOutage => {
                [&READS[..], &WRITES, &["write"]].concat()
            }
            Effect::ControllerOutage => [&READS[..], &WRITES, &["write"], &EVENTS].concat(),
            Effect::Conflict => vec!["update", "patch", "delete", "write"],
            effect if effect.is_of_watch() => EVENTS.to_vec(),
            _ => [&WRITES[..], &["write"]].concat(),
        };
        if let Some(verb) = self.verb.as_deref().filter(|verb| !verbs.contains(verb)) {
            return Err(FaultError::InvalidVerb {
                effect,
                verb: verb.to_owned(),
                allowed: verbs,
            });
        }
        if let Some(named) = &self.resource {
            let (name, subresource) = named.split_at(named.find('/').unwrap_or(named.len()));
            let has = |resource: &&coracle_api::Resource| match subresource.strip_prefix('/') {
                Some(subresource) => {
                    !self.effect.is_of_watch() && resource.subresource(subresource).is_some()
                }
                None => true,
            };
            let unknown = || FaultError::UnknownResource {
                effect,
                resource: named.clone(),
            };
            let resource = registry.by_name(name).filter(has).ok_or_else(unknown)?;
            self.resource = Some(format!("{}{subresource}", resource.group_resource));
        }
        Ok(self)
    }

    /// Returns whether a request or event matches this fault.
    #[doc(hidden)]
    pub fn selects(&self, subject: &Subject) -> bool {
        let fits = match self.effect {
            Effect::Error | Effect::Delay | Effect::ApiOutage => !subject.is_event(),
            Effect::Conflict => subject.is_write() && subject.is_conditional,
            Effect::ErrorAfterWrite
            | Effect::LostAnswer
            | Effect::Crash
            | Effect::CrashBefore
            | Effect::WebhookOutage => subject.is_write(),
            Effect::ControllerOutage => true,
            Effect::Restart => false,
            Effect::Lag | Effect::Relist | Effect::OlderView => subject.is_event(),
        };
        let is = |expected: &Option<String>, found: &str| {
            expected.as_deref().is_none_or(|expected| expected == found)
        };
        fits && (is(&self.verb, subject.verb) || (is(&self.verb, "write") && subject.is_write()))
            && is(&self.resource, &subject.resource)
            && is(&self.namespace, &subject.namespace)
            && is(&self.name, &subject.name)
            && is(&self.user, &subject.user)
            && self
                .user_agent
                .as_deref()
                .is_none_or(|prefix| subject.user_agent.starts_with(prefix))
    }

    /// Returns whether the fault triggers on its `count`th match.
    pub(crate) fn is_due(&self, count: u64) -> bool {
        count
            .checked_sub(self.nth.unwrap_or(1))
            .is_some_and(|past| past < self.times.unwrap_or(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_that_could_never_happen_is_refused() {
        let refusal = |fault: Fault| fault.checked(&Registry::builtin()).unwrap_err().to_string();
        let second = Duration::from_secs(1);
        assert!(refusal(Fault::error(404)).contains("429, 500, 503, 504"));
        assert!(
            refusal(Fault::conflict().verb("create")).contains("only update, patch, delete, write")
        );
        assert!(
            refusal(Fault::lag(second).verb("watch")).contains("only added, modified, deleted")
        );
        assert!(refusal(Fault::lag(second).resource("pods/status")).contains("\"pods/status\""));
        assert!(refusal(Fault::crash().resource("pdos")).contains("\"pdos\""));
        assert!(refusal(Fault::crash().nth(0)).contains("from 1"));
        assert!(refusal(Fault::delay(Duration::MAX)).contains("86400"));
        assert!(refusal(Fault::new(Effect::Relist)).contains("needs seconds"));
        assert!(refusal(Fault::new(Effect::ApiOutage)).contains("needs seconds"));
        assert!(refusal(Fault::webhook_outage(second).verb("get")).contains("only create"));
        assert!(refusal(Fault::new(Effect::Restart)).contains("afterStep"));
        assert!(refusal(Fault::restart_after(1).name("web")).contains("afterStep"));
    }

    #[test]
    fn a_resource_has_any_of_its_names_and_excludes_its_subresources() {
        let patch = |resource: &str| Subject {
            verb: "patch",
            resource: resource.into(),
            ..Subject::default()
        };
        let checked = |name| {
            Fault::crash()
                .resource(name)
                .checked(&Registry::builtin())
                .unwrap()
        };
        assert!(checked("deploy").selects(&patch("deployments.apps")));
        assert!(checked("Deployment/status").selects(&patch("deployments.apps/status")));
        assert!(!checked("deployments").selects(&patch("deployments.apps/status")));
    }
}
