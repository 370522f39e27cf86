//! RBAC rules: matching them against a request, and checking whether one set covers another.
//!
//! Sources: `RuleAllows` of Kubernetes' RBAC authorizer, and `Covers`, `CompactRules` and
//! `CompactString` of its rule validation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use coracle_api::json::strings;
use serde_json::{Value, json};

use super::{Attributes, ResourceAttributes};

/// The wildcard in a list of verbs, groups, resources or paths.
const ALL: &str = "*";

/// One rule of a Role or ClusterRole: the verbs allowed on some resources or paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyRule {
    /// `get`, `list`, ...; `*` for all.
    pub verbs: Vec<String>,
    /// The API groups. `*` means all, and the empty string means the core group.
    pub api_groups: Vec<String>,
    /// For example `pods`, `pods/log`, `*/scale` or `*`.
    pub resources: Vec<String>,
    /// Restricts the rule to these objects. An empty list means all objects.
    pub resource_names: Vec<String>,
    /// Non-resource paths. A trailing `*` matches any suffix.
    pub non_resource_urls: Vec<String>,
}

impl PolicyRule {
    /// Parses one entry of a role's `rules`.
    pub fn of(value: &Value) -> Self {
        Self {
            verbs: strings(value, "verbs"),
            api_groups: strings(value, "apiGroups"),
            resources: strings(value, "resources"),
            resource_names: strings(value, "resourceNames"),
            non_resource_urls: strings(value, "nonResourceURLs"),
        }
    }

    /// Parses all rules of a Role or ClusterRole.
    pub fn all_of(role: &Value) -> Vec<Self> {
        role["rules"]
            .as_array()
            .into_iter()
            .flatten()
            .map(Self::of)
            .collect()
    }

    /// Serializes the rule as an entry of a role's `rules`.
    pub fn to_value(&self) -> Value {
        let mut value = json!({ "verbs": self.verbs });
        for (field, texts) in [
            ("apiGroups", &self.api_groups),
            ("resources", &self.resources),
            ("resourceNames", &self.resource_names),
            ("nonResourceURLs", &self.non_resource_urls),
        ] {
            if !texts.is_empty() {
                value[field] = json!(texts);
            }
        }
        value
    }

    /// Returns the rules of `cluster-admin`, which allow everything.
    pub fn everything() -> [Self; 2] {
        let all = || vec![ALL.to_owned()];
        [
            Self {
                verbs: all(),
                api_groups: all(),
                resources: all(),
                ..Self::default()
            },
            Self {
                verbs: all(),
                non_resource_urls: all(),
                ..Self::default()
            },
        ]
    }

    pub(crate) fn allows(&self, attributes: &Attributes<'_>) -> bool {
        match attributes {
            Attributes::Path { verb, path } => {
                has(&self.verbs, verb)
                    && self
                        .non_resource_urls
                        .iter()
                        .any(|url| url == ALL || covers_path(url, path))
            }
            Attributes::Resource(access) => {
                has(&self.verbs, access.verb)
                    && has(&self.api_groups, access.group)
                    && self
                        .resources
                        .iter()
                        .any(|resource| means(resource, access))
                    && (self.resource_names.is_empty()
                        || self.resource_names.iter().any(|name| name == access.name))
            }
        }
    }

    /// Splits the rule into one rule per combination of verb and resource, object or path.
    fn parts(&self) -> Vec<Self> {
        let mut parts = Vec::new();
        for (group, resource) in self
            .api_groups
            .iter()
            .flat_map(|g| self.resources.iter().map(move |r| (g, r)))
        {
            for verb in &self.verbs {
                let part = Self {
                    verbs: vec![verb.clone()],
                    api_groups: vec![group.clone()],
                    resources: vec![resource.clone()],
                    ..Self::default()
                };
                let named = |name: &String| Self {
                    resource_names: vec![name.clone()],
                    ..part.clone()
                };
                if self.resource_names.is_empty() {
                    parts.push(part);
                } else {
                    parts.extend(self.resource_names.iter().map(named));
                }
            }
        }
        for (url, verb) in self
            .non_resource_urls
            .iter()
            .flat_map(|u| self.verbs.iter().map(move |v| (u, v)))
        {
            parts.push(Self {
                verbs: vec![verb.clone()],
                non_resource_urls: vec![url.clone()],
                ..Self::default()
            });
        }
        parts
    }

    /// Returns whether this rule alone covers `part`, a single permission split from another rule.
    fn covers(&self, part: &Self) -> bool {
        let names = self.resource_names.is_empty()
            || (!part.resource_names.is_empty()
                && has_all(&self.resource_names, &part.resource_names));
        let path = |path: &String| {
            self.non_resource_urls
                .iter()
                .any(|own| covers_path(own, path))
        };
        names
            && (self.verbs.iter().any(|verb| verb == ALL) || has_all(&self.verbs, &part.verbs))
            && (self.api_groups.iter().any(|group| group == ALL)
                || has_all(&self.api_groups, &part.api_groups))
            && part
                .resources
                .iter()
                .all(|resource| self.covers_resource(resource))
            && (self.non_resource_urls.iter().any(|url| url == ALL)
                || part.non_resource_urls.iter().all(path))
    }

    fn covers_resource(&self, resource: &str) -> bool {
        let any_of_subresource = resource
            .split_once('/')
            .map(|(_, subresource)| format!("*/{subresource}"));
        self.resources
            .iter()
            .any(|own| own == ALL || own == resource || Some(own) == any_of_subresource.as_ref())
    }
}

/// Formats the rule for error messages, as in `{APIGroups:[""], Resources:["pods"],
/// Verbs:["get"]}`.
impl fmt::Display for PolicyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lead = "{";
        for (name, texts) in [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ] {
            if !texts.is_empty() {
                write!(f, "{lead}{name}:{}", quoted(texts))?;
                lead = ", ";
            }
        }
        f.write_str("}")
    }
}

/// Formats strings like Go's `%q`: `["a" "b"]`.
pub(crate) fn quoted(texts: &[String]) -> String {
    let texts: Vec<String> = texts.iter().map(|text| format!("{text:?}")).collect();
    format!("[{}]", texts.join(" "))
}

/// Returns the permissions in `requested` that no rule in `held` covers.
pub fn uncovered(held: &[PolicyRule], requested: &[PolicyRule]) -> Vec<PolicyRule> {
    // Split first, because several held rules may be needed to cover one wanted rule.
    let parts = requested.iter().flat_map(PolicyRule::parts);
    parts
        .filter(|part| !held.iter().any(|rule| rule.covers(part)))
        .collect()
}

/// Merges the rules of each resource by joining their verbs.
pub(crate) fn compact(rules: Vec<PolicyRule>) -> Vec<PolicyRule> {
    let mut compacted = Vec::new();
    let mut simple: BTreeMap<(String, String, Vec<String>), PolicyRule> = BTreeMap::new();
    for rule in rules {
        let ([group], [resource]) = (rule.api_groups.as_slice(), rule.resources.as_slice()) else {
            compacted.push(rule);
            continue;
        };
        if rule.resource_names.len() > 1 || !rule.non_resource_urls.is_empty() {
            compacted.push(rule);
            continue;
        }
        let key = (group.clone(), resource.clone(), rule.resource_names.clone());
        match simple.get_mut(&key) {
            None => _ = simple.insert(key, rule),
            Some(known) => {
                let seen: BTreeSet<String> = known.verbs.iter().cloned().collect();
                known
                    .verbs
                    .extend(rule.verbs.into_iter().filter(|verb| !seen.contains(verb)));
            }
        }
    }
    compacted.extend(simple.into_values());
    compacted
}

fn has(list: &[String], requested: &str) -> bool {
    list.iter().any(|one| one == ALL || one == requested)
}

fn has_all(list: &[String], requested: &[String]) -> bool {
    requested.iter().all(|one| list.contains(one))
}

/// Returns whether a rule's resource (`pods`, `pods/log`, `*/log` or `*`) matches the request.
fn means(rule: &str, requested: &ResourceAttributes<'_>) -> bool {
    match rule.split_once('/') {
        None => rule == ALL || (requested.subresource.is_empty() && rule == requested.resource),
        Some((resource, subresource)) => {
            !requested.subresource.is_empty()
                && subresource == requested.subresource
                && (resource == ALL || resource == requested.resource)
        }
    }
}

/// Returns whether a path pattern covers a path or another pattern.
fn covers_path(pattern: &str, path: &str) -> bool {
    pattern == path || (pattern.ends_with('*') && path.starts_with(pattern.trim_end_matches('*')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &str, groups: &str, resources: &str, names: &str) -> PolicyRule {
        let texts = |text: &str| {
            text.split_whitespace()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let api_groups = if groups == "core" {
            vec![String::new()]
        } else {
            texts(groups)
        };
        PolicyRule {
            verbs: texts(verbs),
            api_groups,
            resources: texts(resources),
            resource_names: texts(names),
            ..PolicyRule::default()
        }
    }

    fn paths(verbs: &str, urls: &[&str]) -> PolicyRule {
        let non_resource_urls = urls.iter().map(|url| (*url).to_owned()).collect();
        PolicyRule {
            verbs: vec![verbs.into()],
            non_resource_urls,
            ..PolicyRule::default()
        }
    }

    #[track_caller]
    fn check(rule: &PolicyRule, verb: &str, resource: &str, name: &str, expected: bool) {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let attributes = ResourceAttributes {
            verb,
            resource,
            subresource,
            name,
            ..ResourceAttributes::default()
        };
        assert_eq!(rule.allows(&Attributes::Resource(attributes)), expected);
    }

    #[test]
    fn a_rule_allows_its_verbs_on_its_resources_and_subresources() {
        let pods = rule("get list", "core", "pods pods/log", "");
        check(&pods, "get", "pods", "web", true);
        check(&pods, "get", "pods/log", "web", true);
        check(&pods, "list", "pods", "", true);
        check(&pods, "get", "pods/exec", "web", false);
        check(&pods, "delete", "pods", "web", false);
        check(&pods, "get", "nodes", "web", false);
        check(
            &rule("get", "apps", "pods", ""),
            "get",
            "pods",
            "web",
            false,
        );
    }

    #[test]
    fn wildcards_match_any_value_and_a_subresource_of_any_resource() {
        let all = rule("*", "*", "*", "");
        check(&all, "approve", "signers", "x", true);
        check(&all, "get", "pods/log", "x", true);
        let scale = rule("update", "*", "*/scale", "");
        check(&scale, "update", "deployments/scale", "x", true);
        check(&scale, "update", "deployments", "x", false);
        check(&scale, "update", "deployments/status", "x", false);
    }

    #[test]
    fn a_rule_with_names_allows_these_only_and_no_collection() {
        let one = rule("get list create", "core", "secrets", "a b");
        check(&one, "get", "secrets", "a", true);
        check(&one, "get", "secrets", "c", false);
        check(&one, "list", "secrets", "", false);
        check(&one, "create", "secrets", "", false);
    }

    #[test]
    fn paths_match_exactly_or_by_prefix() {
        let rule = paths("get", &["/healthz", "/api/*"]);
        let allows = |path| rule.allows(&Attributes::Path { verb: "get", path });
        assert!(allows("/healthz") && allows("/api/v1") && allows("/api/"));
        assert!(!allows("/api") && !allows("/healthz/ping"));
        assert!(!rule.allows(&Attributes::Path {
            verb: "post",
            path: "/healthz"
        }));
        assert!(paths("*", &["*"]).allows(&Attributes::Path {
            verb: "put",
            path: "/anything"
        }));
    }

    #[test]
    fn missing_permissions_are_reported_as_compact_rules() {
        let held = [
            rule("get list", "core", "pods", ""),
            rule("update", "apps", "*/scale", ""),
            paths("get", &["/api/*"]),
        ];
        let describe_uncovered = |requested: &[PolicyRule]| {
            compact(uncovered(&held, requested))
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert!(
            describe_uncovered(&[
                rule("get", "core", "pods", "web"),
                rule("update", "apps", "deployments/scale", "")
            ])
            .is_empty()
        );
        assert!(describe_uncovered(&[paths("get", &["/api/v1", "/api/*"])]).is_empty());
        assert_eq!(
            describe_uncovered(&[rule("get create delete", "core", "pods nodes", "")]),
            [
                r#"{APIGroups:[""], Resources:["nodes"], Verbs:["get" "create" "delete"]}"#,
                r#"{APIGroups:[""], Resources:["pods"], Verbs:["create" "delete"]}"#,
            ]
        );
        assert_eq!(
            describe_uncovered(&[paths("get", &["/metrics"])]),
            [r#"{NonResourceURLs:["/metrics"], Verbs:["get"]}"#]
        );
        assert!(uncovered(&PolicyRule::everything(), &held).is_empty());
        assert_eq!(uncovered(&held, &PolicyRule::everything()).len(), 2);
    }
}
