//! The `authorizer` library. A chain of calls builds a [`Check`], which `check` then passes to the
//! caller's [`Authorizer`](crate::Authorizer).

use coracle_api::name;
use serde_json::Value;

use self::Stage::{Group, Path, Resource, Start};
use crate::meter::{Fault, Meter, NO_OVERLOAD, Outcome};
use crate::value::Val::{self, Bool, Check as At, Decision, Str};
use crate::{Check, types};

/// The current stage of the call chain. Each stage is a distinct CEL type.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    Start,
    Path,
    Group,
    Resource,
}

impl Stage {
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Start => types::AUTHORIZER,
            Path => types::PATH_CHECK,
            Group => types::GROUP_CHECK,
            Resource => types::RESOURCE_CHECK,
        }
    }
}

const NARROW: &str = "ResourceCheck.(string) ResourceCheck";

functions! { m;
    "serviceAccount", "Authorizer.(string, string) Authorizer", Unit {
        [_, _, Str(name)] if !name::dns_subdomain(name).is_empty() => Err(Fault::Failed("Invalid service account name"))?,
        [_, Str(name), _] if !name::dns_label(name).is_empty() => Err(Fault::Failed("Invalid service account namespace"))?,
        [At(Start, c), Str(namespace), Str(name)] => At(Start, m.alloc(Check { service_account: Some((namespace, name)), ..*c })?),
    }
    "path", "Authorizer.(string) PathCheck", Unit {
        [_, Str(path)] if path.trim().is_empty() => Err(Fault::Failed("path must not be empty"))?,
        [At(Start, c), Str(path)] => At(Path, m.alloc(Check { path, ..*c })?),
    }
    "group", "Authorizer.(string) GroupCheck", Unit { [At(Start, c), Str(group)] => At(Group, m.alloc(Check { group, ..*c })?) }
    "resource", "GroupCheck.(string) ResourceCheck", Unit {
        [_, Str(resource)] if resource.trim().is_empty() => Err(Fault::Failed("resource must not be empty"))?,
        [At(Group, c), Str(resource)] => narrowed(m, Check { resource, ..*c })?,
    }
    "subresource", NARROW, Unit { [At(Resource, c), Str(subresource)] => narrowed(m, Check { subresource, ..*c })? }
    "namespace", NARROW, Unit { [At(Resource, c), Str(namespace)] => narrowed(m, Check { namespace, ..*c })? }
    "name", NARROW, Unit { [At(Resource, c), Str(name)] => narrowed(m, Check { name, ..*c })? }
    "fieldSelector", NARROW, Selector { [At(Resource, c), Str(text)] => narrowed(m, Check { field_selector: text, ..*c })? }
    "labelSelector", NARROW, Selector { [At(Resource, c), Str(text)] => narrowed(m, Check { label_selector: text, ..*c })? }
    "check", "T: PathCheck ResourceCheck: T.(string) Decision", Authorize {
        [At(Path | Resource, c), Str(verb)] => {
            let decision = m.authorizer.get().ok_or(NO_OVERLOAD)?.check(&Check { verb, ..*c });
            Decision(decision.allowed, m.alloc_str(&decision.reason)?)
        },
    }
    "allowed", "Decision.() bool", Unit { [Decision(allowed, _)] => Bool(allowed) }
    "reason", "Decision.() string", Unit { [Decision(_, reason)] => Str(reason) }
    // An `Authorizer` decides from memory and cannot fail.
    "errored", "Decision.() bool", Unit { [Decision(..)] => Bool(false) }
    "error", "Decision.() string", Unit { [Decision(..)] => Str("") }
}

fn narrowed<'a>(m: &Meter<'a>, check: Check<'a>) -> Outcome<'a> {
    Ok(At(Resource, m.alloc(check)?))
}

/// Returns the value of `authorizer`, or of `authorizer.requestResource` if an AdmissionRequest is
/// given.
pub(crate) fn begin<'a>(m: &Meter<'a>, request: Option<&'a Value>) -> Outcome<'a, Val<'a>> {
    let Some(request) = request else {
        return Ok(At(Start, m.alloc(Check::default())?));
    };
    let text = |value: &'a Value| value.as_str().unwrap_or_default();
    let check = Check {
        group: text(&request["resource"]["group"]),
        resource: text(&request["resource"]["resource"]),
        subresource: text(&request["subResource"]),
        namespace: text(&request["namespace"]),
        name: text(&request["name"]),
        ..Check::default()
    };
    narrowed(m, check)
}
