//! The variables of match conditions and admission policies.
//!
//! Source of the types:
//! <https://kubernetes.io/docs/reference/access-authn-authz/validating-admission-policy/#validation-expression>.

use std::fmt;
use std::sync::LazyLock;

use serde_json::Value;

use crate::types::{AUTHORIZER, Kind, RESOURCE_CHECK};
use crate::{Env, Input, Type};

/// Evaluates the checks that an expression makes through `authorizer`.
pub trait Authorizer {
    /// Decides whether the requesting user, or the check's service account, may perform the action.
    fn check(&self, check: &Check<'_>) -> Decision;
}

/// A query for an [`Authorizer`]. A field is empty if the expression did not set it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Check<'a> {
    /// The namespace and name of a service account, or `None` for the requesting user.
    pub service_account: Option<(&'a str, &'a str)>,
    pub verb: &'a str,
    /// The path, for a non-resource check.
    pub path: &'a str,
    pub group: &'a str,
    /// The plural name of the resource.
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    /// The name of the object.
    pub name: &'a str,
    /// The field selector, unparsed.
    pub field_selector: &'a str,
    /// The label selector, unparsed.
    pub label_selector: &'a str,
}

/// The result of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The result of `allowed()`.
    pub allowed: bool,
    /// The result of `reason()`.
    pub reason: String,
}

/// The values for [`Env::admission`]. A value that does not exist is `null`.
#[derive(Clone, Copy)]
pub struct Admission<'a> {
    /// The object of the request.
    pub object: &'a Value,
    /// The stored object.
    pub old_object: &'a Value,
    /// The AdmissionRequest. It does not need to include `object` or `oldObject`.
    pub request: &'a Value,
    /// The Namespace of the object.
    pub namespace_object: &'a Value,
    /// The policy's parameter object.
    pub params: &'a Value,
    /// The authorizer for the user of the request.
    pub authorizer: &'a dyn Authorizer,
}

impl fmt::Debug for Admission<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission")
            .field("request", self.request)
            .finish_non_exhaustive()
    }
}

impl<'a> Admission<'a> {
    /// Returns the inputs in the order of [`Env::admission`], followed by `params`.
    pub fn inputs(&self) -> [Input<'a>; 7] {
        [
            Input::Dynamic(self.object),
            Input::Dynamic(self.old_object),
            Input::Dynamic(self.request),
            Input::Dynamic(self.namespace_object),
            Input::Authorizer(self.authorizer, None),
            Input::Authorizer(self.authorizer, Some(self.request)),
            Input::Dynamic(self.params),
        ]
    }
}

impl Env {
    /// Declares `object`, `oldObject`, `request`, `namespaceObject`, `authorizer` and
    /// `authorizer.requestResource`. A policy with parameters declares `params` next.
    pub fn admission() -> Self {
        static ADMISSION: LazyLock<Env> = LazyLock::new(|| {
            Env::new()
                .variable("object", Type::DYN)
                .variable("oldObject", Type::DYN)
                .variable("request", request())
                .variable("namespaceObject", namespace())
                .variable("authorizer", Type::new(Kind::Opaque(AUTHORIZER)))
                .variable(
                    "authorizer.requestResource",
                    Type::new(Kind::Opaque(RESOURCE_CHECK)),
                )
        });
        ADMISSION.clone()
    }

    /// Hides `authorizer`, as for a `messageExpression`. The inputs keep their positions.
    #[must_use]
    pub fn without_authorizer(self) -> Self {
        let mut inputs = self.inputs.to_vec();
        inputs
            .iter_mut()
            .filter(|input| input.name.starts_with("authorizer"))
            .for_each(|input| input.name = "");
        Self {
            inputs: inputs.into(),
            ..self
        }
    }
}

fn object(name: &str, strings: &[&'static str], mut others: Vec<(&'static str, Type)>) -> Type {
    others.extend(strings.iter().map(|name| (*name, Type::STRING)));
    Type::object(&format!("kubernetes.{name}"), others)
}

fn request() -> Type {
    let kind = object(
        "GroupVersionKind",
        &["group", "version", "kind"],
        Vec::new(),
    );
    let resource = object(
        "GroupVersionResource",
        &["group", "version", "resource"],
        Vec::new(),
    );
    let user = vec![
        ("groups", Type::STRING.list()),
        ("extra", Type::map(Type::STRING, Type::STRING.list())),
    ];
    let fields = vec![
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", object("UserInfo", &["username", "uid"], user)),
        ("dryRun", Type::BOOL),
        ("options", Type::DYN),
    ];
    object(
        "AdmissionRequest",
        &[
            "subResource",
            "requestSubResource",
            "name",
            "namespace",
            "operation",
        ],
        fields,
    )
}

fn namespace() -> Type {
    const TIME: Type = Type::new(Kind::Timestamp);
    let metadata = vec![
        ("labels", Type::map(Type::STRING, Type::STRING)),
        ("annotations", Type::map(Type::STRING, Type::STRING)),
        ("creationTimestamp", TIME),
        ("deletionTimestamp", TIME),
        ("deletionGracePeriodSeconds", Type::INT),
        ("generation", Type::INT),
        ("finalizers", Type::STRING.list()),
    ];
    let condition = object(
        "NamespaceCondition",
        &["status", "type", "message", "reason"],
        vec![("lastTransitionTime", TIME)],
    );
    let fields = vec![
        (
            "metadata",
            object(
                "NamespaceMetadata",
                &[
                    "name",
                    "generateName",
                    "namespace",
                    "UID",
                    "resourceVersion",
                ],
                metadata,
            ),
        ),
        (
            "spec",
            object(
                "NamespaceSpec",
                &[],
                vec![("finalizers", Type::STRING.list())],
            ),
        ),
        (
            "status",
            object(
                "NamespaceStatus",
                &["phase"],
                vec![("conditions", condition.list())],
            ),
        ),
    ];
    object("Namespace", &[], fields)
}
