//! The audit policy: which requests are recorded, and in how much detail. The first matching rule
//! wins.
//!
//! Source: `audit.k8s.io/v1` `Policy` and `k8s.io/apiserver/pkg/audit/policy`.

use coracle_api::UserInfo;
use coracle_api::codec::yaml;
use serde::Deserialize;
use serde_json::Value;

use crate::request::path::{ResourcePath, Target};

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The request is not recorded.
    None,
    /// The user, time, verb, object and result, without bodies.
    Metadata,
    /// The metadata and the request body.
    Request,
    /// The metadata, the request body and the response body.
    RequestResponse,
}

/// The stage of a request at which an event is written.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub enum Stage {
    /// The request has arrived but has not been handled yet.
    RequestReceived,
    /// The response headers have been sent. Only watches and tunnels have this stage.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

impl Level {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Metadata => "Metadata",
            Self::Request => "Request",
            Self::RequestResponse => "RequestResponse",
        }
    }
}

impl Stage {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }
}

/// An `audit.k8s.io/v1` Policy, which decides what is recorded for each request.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: Value,
    rules: Vec<Rule>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Level,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    #[serde(default)]
    group: String,
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    resource_names: Vec<String>,
}

/// A policy's decision for one request.
#[derive(Debug)]
pub(super) struct Recorded {
    pub(super) level: Level,
    pub(super) omitted: Vec<Stage>,
    pub(super) omits_managed_fields: bool,
}

/// The reason why an audit policy is invalid.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    #[error(transparent)]
    Yaml(#[from] yaml::YamlError),
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
    #[error("it is a {kind:?} of {api_version:?}, not a Policy of \"audit.k8s.io/v1\"")]
    WrongKind { api_version: String, kind: String },
    #[error("rules[{index}]: {cause}")]
    Rule { index: usize, cause: RuleError },
}

/// The reason why a rule of an audit policy is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RuleError {
    #[error("rules cannot apply to both regular resources and non-resource URLs")]
    ResourcesAndUrls,
    #[error("nonResourceURLs {0:?} must begin with '/', with a '*' at its end only")]
    InvalidUrl(String),
    #[error("using resourceNames requires at least one resource")]
    NamesWithoutResource,
}

impl Policy {
    /// Returns the default policy, which records the metadata of every request.
    pub fn metadata() -> Self {
        let everything = Rule {
            level: Level::Metadata,
            users: Vec::new(),
            user_groups: Vec::new(),
            verbs: Vec::new(),
            resources: Vec::new(),
            namespaces: Vec::new(),
            non_resource_urls: Vec::new(),
            omit_stages: Vec::new(),
            omit_managed_fields: None,
        };
        Self {
            api_version: "audit.k8s.io/v1".into(),
            kind: "Policy".into(),
            _metadata: Value::Null,
            rules: vec![everything],
            omit_stages: Vec::new(),
            omit_managed_fields: false,
        }
    }

    /// Parses a policy from YAML or JSON.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid `audit.k8s.io/v1` Policy.
    pub fn parse(text: &[u8]) -> Result<Self, PolicyError> {
        let value = yaml::parse(text)?;
        let policy: Self = serde_json::from_value(value)?;
        if policy.kind != "Policy" || policy.api_version != "audit.k8s.io/v1" {
            return Err(PolicyError::WrongKind {
                api_version: policy.api_version,
                kind: policy.kind,
            });
        }
        for (index, rule) in policy.rules.iter().enumerate() {
            rule.check()
                .map_err(|cause| PolicyError::Rule { index, cause })?;
        }
        Ok(policy)
    }

    pub(super) fn recorded(
        &self,
        user: &UserInfo,
        verb: &str,
        path: &str,
        target: &Target,
    ) -> Option<Recorded> {
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.fits(user, verb, path, target))?;
        // A matching rule with level `None` ends the search: later rules cannot audit the request.
        (rule.level > Level::None).then(|| Recorded {
            level: rule.level,
            omitted: [&*self.omit_stages, &*rule.omit_stages].concat(),
            omits_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

impl Rule {
    fn check(&self) -> Result<(), RuleError> {
        let for_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if for_resources && !self.non_resource_urls.is_empty() {
            return Err(RuleError::ResourcesAndUrls);
        }
        for url in &self.non_resource_urls {
            let star = url.find('*');
            if url != "*" && (!url.starts_with('/') || star.is_some_and(|at| at + 1 < url.len())) {
                return Err(RuleError::InvalidUrl(url.clone()));
            }
        }
        match self
            .resources
            .iter()
            .find(|set| set.resources.is_empty() && !set.resource_names.is_empty())
        {
            Some(_) => Err(RuleError::NamesWithoutResource),
            None => Ok(()),
        }
    }

    fn fits(&self, user: &UserInfo, verb: &str, path: &str, target: &Target) -> bool {
        let has =
            |list: &[String], value: &str| list.is_empty() || list.iter().any(|item| item == value);
        let groups = self.user_groups.is_empty()
            || user
                .groups
                .iter()
                .any(|group| self.user_groups.contains(group));
        if !has(&self.users, &user.name) || !groups || !has(&self.verbs, verb) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            let Target::Resource(resource) = target else {
                return false;
            };
            return has(&self.namespaces, resource.scope())
                && (self.resources.is_empty()
                    || self.resources.iter().any(|set| set.has(resource)));
        }
        let is_path = |url: &String| match url.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => path == url,
        };
        self.non_resource_urls.is_empty()
            || (*target == Target::Path && self.non_resource_urls.iter().any(is_path))
    }
}

impl GroupResources {
    fn has(&self, path: &ResourcePath) -> bool {
        if self.group != path.group && self.group != "*" {
            return false;
        }
        if self.resources.is_empty() {
            return true;
        }
        if !self.resource_names.is_empty() && !self.resource_names.contains(&path.name) {
            return false;
        }
        self.resources
            .iter()
            .any(|resource| match resource.split_once('/') {
                None => {
                    resource == "*" || (path.subresource.is_empty() && *resource == path.resource)
                }
                Some(("*", subresource)) => {
                    !path.subresource.is_empty() && subresource == path.subresource
                }
                Some((resource, "*")) => resource == path.resource,
                Some((resource, subresource)) => {
                    resource == path.resource && subresource == path.subresource
                }
            })
    }
}
