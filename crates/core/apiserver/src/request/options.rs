//! The query as `ListOptions`, `CreateOptions`, `UpdateOptions`, `PatchOptions` and
//! `DeleteOptions`, with Kubernetes' checks.

use coracle_api::codec::decode::Strictness;
use coracle_api::json::strings;
use coracle_api::{Cause, FieldSelector, LabelSelector, Request, Resource, Revision, Status};
use coracle_kind_rules::rules::Rules;
use coracle_kind_rules::validation::field::{
    field_cause, forbidden_cause, not_supported_cause, required_cause,
};
use serde_json::{Value, json};

/// The maximum length of a field manager's name, in characters.
const FIELD_MANAGER_MAX: usize = 128;

/// Whether a boolean query parameter is set. As in Go's conversion of query flags, any value but a
/// false one counts, including an empty value.
pub(crate) fn flag(request: &Request, name: &str) -> bool {
    request
        .param(name)
        .is_some_and(|value| !matches!(value, "false" | "0" | "False" | "FALSE" | "f" | "F"))
}

/// How a `resourceVersion` is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Match {
    /// At least that revision.
    NotOlderThan,
    /// Exactly that revision.
    Exact,
}

/// `metav1.ListOptions`.
#[derive(Clone, Debug)]
pub(crate) struct ListOptions {
    pub(crate) labels: LabelSelector,
    /// The field selector. It uses only fields that the kind supports.
    pub(crate) fields: FieldSelector,
    /// `limit`; zero means no limit.
    pub(crate) limit: usize,
    /// The `continue` token, as received.
    pub(crate) continue_token: String,
    /// `resourceVersion`; `None` if it is absent.
    pub(crate) revision: Option<Revision>,
    /// `resourceVersionMatch`.
    pub(crate) revision_match: Option<Match>,
    /// `timeoutSeconds`.
    pub(crate) timeout_seconds: Option<u64>,
    /// `allowWatchBookmarks`.
    pub(crate) bookmarks: bool,
    /// `sendInitialEvents`.
    pub(crate) send_initial_events: Option<bool>,
}

impl ListOptions {
    /// Parses and validates the options of a list, deletecollection or watch.
    pub(crate) fn parse(
        request: &Request,
        resource: &Resource,
        strategy: &Rules,
        watch: bool,
    ) -> Result<Self, Status> {
        let mut options = Self::selectors(request, resource, strategy)?;
        options.limit = number(request, "limit")?.unwrap_or(0).max(0) as usize;
        options.timeout_seconds =
            number(request, "timeoutSeconds")?.and_then(|seconds| seconds.try_into().ok());
        request
            .param("continue")
            .unwrap_or_default()
            .clone_into(&mut options.continue_token);
        options.bookmarks = flag(request, "allowWatchBookmarks");
        options.send_initial_events = request
            .param("sendInitialEvents")
            .map(|_| flag(request, "sendInitialEvents"));
        options.versions(request, watch)?;
        Ok(options)
    }

    fn selectors(request: &Request, resource: &Resource, strategy: &Rules) -> Result<Self, Status> {
        let labels = LabelSelector::parse(request.param("labelSelector").unwrap_or_default())
            .map_err(|error| {
                Status::bad_request(format!("unable to parse requirement: {error}"))
            })?;
        let mut fields = FieldSelector::parse(request.param("fieldSelector").unwrap_or_default())
            .map_err(|error| Status::bad_request(error.to_string()))?;
        for requirement in &mut fields.requirements {
            if resource.is_view() {
                requirement.field = stored_field(&requirement.field);
            } else if requirement.field == "spec.host" && strategy.is_selectable("spec.nodeName") {
                // `spec.host` is the former name of a pod's `spec.nodeName`.
                requirement.field = "spec.nodeName".into();
            }
            check_field(&requirement.field, resource, strategy)?;
        }
        Ok(Self {
            labels,
            fields,
            limit: 0,
            continue_token: String::new(),
            revision: None,
            revision_match: None,
            timeout_seconds: None,
            bookmarks: false,
            send_initial_events: None,
        })
    }

    /// Source: `ValidateListOptions` of `k8s.io/apimachinery`.
    fn versions(&mut self, request: &Request, watch: bool) -> Result<(), Status> {
        let mut causes = Vec::new();
        let forbidden = |message| forbidden_cause("resourceVersionMatch", message);
        let version = request.param("resourceVersion").unwrap_or_default();
        let matching = request.param("resourceVersionMatch").unwrap_or_default();
        if watch && self.send_initial_events.is_some() {
            if matching != "NotOlderThan" {
                causes.push(forbidden(
                    "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
                ));
            }
        } else if watch && !matching.is_empty() {
            causes.push(forbidden(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        } else if !watch && self.send_initial_events.is_some() {
            causes.push(forbidden_cause(
                "sendInitialEvents",
                "sendInitialEvents is forbidden for list",
            ));
        } else if !matching.is_empty() {
            if version.is_empty() {
                causes.push(forbidden(
                    "resourceVersionMatch is forbidden unless resourceVersion is provided",
                ));
            }
            if !self.continue_token.is_empty() {
                causes.push(forbidden(
                    "resourceVersionMatch is forbidden when continue is provided",
                ));
            }
            if !matches!(matching, "Exact" | "NotOlderThan") {
                causes.push(not_supported_cause(
                    "resourceVersionMatch",
                    matching,
                    &["Exact", "NotOlderThan"],
                ));
            } else if matching == "Exact" && version == "0" {
                causes.push(forbidden(
                    "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
                ));
            }
        }
        if !causes.is_empty() {
            return Err(Status::invalid("meta.k8s.io", "ListOptions", "", causes));
        }
        self.revision_match = match matching {
            "Exact" => Some(Match::Exact),
            "NotOlderThan" => Some(Match::NotOlderThan),
            _ => None,
        };
        self.revision = parse_revision(version)?;
        if !self.continue_token.is_empty() && self.revision.is_some_and(|revision| revision.0 != 0)
        {
            return Err(Status::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        Ok(())
    }

    /// Whether an object matches both selectors.
    pub(crate) fn matches(&self, object: &coracle_api::Object) -> bool {
        self.labels.matches(&object.metadata().labels)
            && self.fields.matches(|field| field_of(object, field))
    }

    /// Whether either selector restricts the result.
    pub(crate) fn selects(&self) -> bool {
        !self.labels.is_everything() || !self.fields.requirements.is_empty()
    }
}

/// Parses a `resourceVersion` parameter. An empty one yields `None`.
pub(crate) fn parse_revision(text: &str) -> Result<Option<Revision>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    Revision::parse(text).map(Some).ok_or_else(|| {
        let message =
            format!("Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax");
        let cause = field_cause("FieldValueInvalid", "resourceVersion", message);
        Status::invalid("meta.k8s.io", "ListOptions", "", vec![cause])
    })
}

/// Maps a field name of `events.k8s.io` to its stored name.
fn stored_field(field: &str) -> String {
    match field.strip_prefix("regarding.") {
        Some(rest) => format!("involvedObject.{rest}"),
        None if field == "reportingController" => "reportingComponent".into(),
        None => field.to_owned(),
    }
}

fn check_field(field: &str, resource: &Resource, strategy: &Rules) -> Result<(), Status> {
    if matches!(field, "metadata.name" | "metadata.namespace") || strategy.is_selectable(field) {
        return Ok(());
    }
    Err(Status::bad_request(
        if strategy.selectable.is_empty() && !resource.type_id.is_custom() {
            format!(
                "{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
            )
        } else {
            strategy.not_selectable.replace("{}", field)
        },
    ))
}

fn number(request: &Request, name: &str) -> Result<Option<i64>, Status> {
    let Some(text) = request.param(name).filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let number: i64 = text.parse().map_err(|_| {
        Status::bad_request(format!(
            "strconv.ParseInt: parsing {text:?}: invalid syntax"
        ))
    })?;
    Ok(Some(number))
}

/// The common fields of `CreateOptions`, `UpdateOptions` and `PatchOptions`.
#[derive(Clone, Debug)]
pub(crate) struct WriteOptions {
    /// Nothing is stored.
    pub(crate) dry_run: bool,
    /// The handling of unknown fields.
    pub(crate) validation: Strictness,
    /// The manager of the written fields.
    pub(crate) manager: String,
    /// `force` of an apply patch.
    pub(crate) force: Option<bool>,
}

impl WriteOptions {
    /// Parses and validates the options. `kind` is `CreateOptions`, `UpdateOptions` or
    /// `PatchOptions`, and `apply` is set for a server-side apply.
    pub(crate) fn parse(request: &Request, kind: &str, apply: bool) -> Result<Self, Status> {
        let mut causes = dry_run_causes(&dry_run_values(request));
        let manager = request.param("fieldManager").unwrap_or_default();
        let force = request.param("force").map(|_| flag(request, "force"));
        if kind == "PatchOptions" && apply && manager.is_empty() {
            causes.push(required_cause(
                "fieldManager",
                "is required for apply patch",
            ));
        } else if kind == "PatchOptions" && !apply && force.is_some() {
            causes.push(forbidden_cause(
                "force",
                "may not be specified for non-apply patch",
            ));
        }
        if manager.chars().count() > FIELD_MANAGER_MAX {
            let message = format!("Too long: may not be more than {FIELD_MANAGER_MAX} bytes");
            causes.push(field_cause("FieldValueTooLong", "fieldManager", message));
        } else if manager.chars().any(char::is_control) {
            let message =
                format!("Invalid value: {manager:?}: should only contain printable characters");
            causes.push(field_cause("FieldValueInvalid", "fieldManager", message));
        }
        let validation = match request.param("fieldValidation").unwrap_or_default() {
            "" | "Warn" => Strictness::Warn,
            "Ignore" => Strictness::Ignore,
            "Strict" => Strictness::Strict,
            other => {
                causes.push(not_supported_cause(
                    "fieldValidation",
                    other,
                    &["Ignore", "Strict", "Warn"],
                ));
                Strictness::Warn
            }
        };
        if !causes.is_empty() {
            return Err(Status::invalid("meta.k8s.io", kind, "", causes));
        }
        let manager = if manager.is_empty() {
            default_manager(request)
        } else {
            manager.to_owned()
        };
        Ok(Self {
            dry_run: request.is_dry_run(),
            validation,
            manager,
            force,
        })
    }
}

/// Returns the part of the user agent before `/`, falling back to the user's name and then to
/// `unknown`.
fn default_manager(request: &Request) -> String {
    let agent = request.user_agent.as_deref().unwrap_or_default();
    let name: String = agent
        .split('/')
        .next()
        .unwrap_or_default()
        .chars()
        .filter(|c| !c.is_control())
        .collect();
    if !name.is_empty() {
        return name.chars().take(FIELD_MANAGER_MAX).collect();
    }
    // An in-process request has no user agent, so its user is the manager.
    let user = request.user.name.rsplit(':').next().unwrap_or_default();
    if user.is_empty() {
        "unknown".into()
    } else {
        user.to_owned()
    }
}

fn dry_run_values(request: &Request) -> Vec<String> {
    request.dry_run_values().map(str::to_owned).collect()
}

fn dry_run_causes(values: &[String]) -> Vec<Cause> {
    if values.iter().all(|value| value == "All") {
        return Vec::new();
    }
    let list = serde_json::to_string(values).unwrap_or_default();
    let message = format!("Unsupported value: {list}: supported values: \"All\"");
    vec![field_cause("FieldValueNotSupported", "dryRun", message)]
}

/// The effect of a deletion on dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Propagation {
    /// The dependents are deleted afterwards.
    Background,
    /// The dependents are deleted first.
    Foreground,
    /// The dependents stay.
    Orphan,
}

/// `metav1.DeleteOptions`.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteOptions {
    /// Nothing is stored.
    pub(crate) dry_run: bool,
    /// `gracePeriodSeconds`.
    pub(crate) grace_period: Option<i64>,
    /// `propagationPolicy`, or the equivalent of `orphanDependents`.
    pub(crate) propagation: Option<Propagation>,
    /// Whether `orphanDependents` was explicitly false. If so, a deletion that is not immediate
    /// returns 202.
    pub(crate) orphan_false: bool,
    /// `preconditions.uid`.
    pub(crate) uid: Option<String>,
    /// `preconditions.resourceVersion`.
    pub(crate) resource_version: Option<String>,
}

impl DeleteOptions {
    /// Reads the options of a request without a body.
    pub(crate) fn from_query(request: &Request) -> Result<Self, Status> {
        let value = json!({
            "gracePeriodSeconds": number(request, "gracePeriodSeconds")?,
            "propagationPolicy": request.param("propagationPolicy"),
            "orphanDependents": request.param("orphanDependents").map(|_| flag(request, "orphanDependents")),
        });
        Self::from_value(request, &value)
    }

    /// Reads the options from a value. A `dryRun` in the query also counts.
    pub(crate) fn from_value(request: &Request, value: &Value) -> Result<Self, Status> {
        let mut dry_run = dry_run_values(request);
        dry_run.extend(strings(value, "dryRun"));
        let mut causes = dry_run_causes(&dry_run);
        let orphan = value["orphanDependents"].as_bool();
        let policy = value["propagationPolicy"]
            .as_str()
            .filter(|policy| !policy.is_empty());
        if orphan.is_some() && policy.is_some() {
            let message = "Invalid value: \"propagationPolicy\": orphanDependents and deletionPropagation cannot be both set";
            causes.push(field_cause(
                "FieldValueInvalid",
                "propagationPolicy",
                message.into(),
            ));
        }
        let propagation = match (policy, orphan) {
            (Some("Background"), _) | (None, Some(false)) => Some(Propagation::Background),
            (Some("Foreground"), _) => Some(Propagation::Foreground),
            (Some("Orphan"), _) | (None, Some(true)) => Some(Propagation::Orphan),
            (None, None) => None,
            (Some(other), _) => {
                let supported = ["Foreground", "Background", "Orphan", "nil"];
                causes.push(not_supported_cause("propagationPolicy", other, &supported));
                None
            }
        };
        if !causes.is_empty() {
            return Err(Status::invalid("meta.k8s.io", "DeleteOptions", "", causes));
        }
        let text = |name: &str| value["preconditions"][name].as_str().map(str::to_owned);
        Ok(Self {
            dry_run: !dry_run.is_empty(),
            grace_period: value["gracePeriodSeconds"].as_i64(),
            propagation,
            orphan_false: orphan == Some(false),
            uid: text("uid"),
            resource_version: text("resourceVersion"),
        })
    }
}

/// Returns the value of a selectable field: one that every kind has, or one of the kind's own.
fn field_of<'a>(object: &'a coracle_api::Object, field: &str) -> &'a str {
    match field {
        "metadata.name" => &object.key().name,
        "metadata.namespace" => &object.key().namespace,
        other => object.attribute(other),
    }
}

#[cfg(test)]
mod tests {
    use coracle_api::{Method, UserInfo};

    use super::*;

    #[test]
    fn any_value_of_a_repeated_dry_run_parameter_makes_a_dry_run() {
        for values in [["", "All"], ["All", ""]] {
            let request = Request::new(Method::Post, "/", UserInfo::anonymous())
                .query("dryRun", values[0])
                .query("dryRun", values[1]);
            let write = WriteOptions::parse(&request, "CreateOptions", false).unwrap();
            assert!(write.dry_run, "{values:?}");
            let delete = DeleteOptions::from_query(&request).unwrap();
            assert!(delete.dry_run, "{values:?}");
        }
    }
}
