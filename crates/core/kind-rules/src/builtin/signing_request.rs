//! CertificateSigningRequests: the requesting user, approval, and the permissions to approve and
//! sign. The driver does the signing.

use std::time::Duration;

use coracle_api::Status;
use coracle_api::codec::pem::{self, Block};
use coracle_api::json::{items, items_mut, restore, set, text};
use coracle_api::resources::CERTIFICATE_SIGNING_REQUESTS;
use coracle_api::well_known::API_SERVER_CLIENT_SIGNER;
use coracle_base::{Collect as _, Now, human_duration};
use serde_json::{Value, json};

use crate::authorize::{Attributes, ResourceAttributes};
use crate::plugins::Plugin;
use crate::rules::Check::{
    Change, Code, Fields, Format, MaxBytes, Minimum, Required, Unique, UniqueField,
};
use crate::rules::{Cell, Rules, field, one_of, selectable};
use crate::strategy::{Strategy, StrategyContext};
use crate::table::{AGE, NAME, text_column};
use crate::validation::field::{Causes, FieldPath};
use crate::validation::name::{NameRule, dns_subdomain};

const GROUP: &str = "certificates.k8s.io";
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// The conditions that only `/approval` writes.
const DECISIONS: [&str; 2] = ["Approved", "Denied"];
/// The conditions that must be `True` and can never be removed.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];

pub(super) fn rules() -> Rules {
    let status_fields = vec![
        field("status.conditions[].type", [Required]),
        field("status.conditions[]", [Code(check_condition)]),
        field("status.conditions", [UniqueField("type")]),
        field("status", [Change(check_status)]),
    ];
    let duration = Cell::Computed(|request, _| {
        let seconds = request["spec"]["expirationSeconds"].as_u64();
        seconds.map_or_else(
            || "<none>".into(),
            |seconds| human_duration(Duration::from_secs(seconds)).into(),
        )
    });
    Rules {
        name_rule: NameRule::PathSegment,
        initial_status: Some(json!({})),
        fields: vec![
            field("", [Code(check_request)]),
            field("spec.usages[]", [one_of(&USAGES)]),
            field("spec.usages", [Required, Unique("")]),
            field(
                "spec.signerName",
                [Required, MaxBytes(571), Format(signer_name)],
            ),
            field(
                "spec.expirationSeconds",
                [Minimum(
                    600,
                    "may not specify a duration less than 600 seconds (10 minutes)",
                )],
            ),
            field("", [Fields(status_fields.clone())]),
        ],
        status_fields,
        selectable: vec![selectable("spec.signerName")],
        columns: vec![
            NAME,
            AGE,
            text_column(
                "SignerName",
                "The requested signer.",
                Cell::Field("spec.signerName"),
            ),
            text_column(
                "Requestor",
                "The user that created the request.",
                Cell::Field("spec.username"),
            ),
            text_column("RequestedDuration", "The requested validity.", duration),
            text_column(
                "Condition",
                "The state of the request.",
                Cell::Computed(state),
            ),
        ],
        ..Rules::with(SigningRequestStrategy)
    }
}

#[derive(Debug)]
struct SigningRequestStrategy;

impl Strategy for SigningRequestStrategy {
    fn prepare_create(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
    ) -> Result<(), Status> {
        // Approvers trust these fields, so they come from the authenticated user and never from the
        // client's object.
        let user = &context.request.user;
        let spec = &mut object["spec"];
        set(spec, "username", user.name.as_str());
        set(
            spec,
            "uid",
            (!user.uid.is_empty()).then_some(user.uid.as_str()),
        );
        set(
            spec,
            "groups",
            (!user.groups.is_empty()).then(|| json!(user.groups)),
        );
        set(
            spec,
            "extra",
            (!user.extra.is_empty()).then(|| json!(user.extra)),
        );
        let (Some(x509), Some(der)) = (context.x509, request_der(object)) else {
            return Ok(());
        };
        let is_master = (x509.csr_has_organization)(&der, "system:masters").map_err(|error| {
            invalid(
                object,
                "spec.request",
                text(&object["spec"], "request"),
                &error.to_string(),
            )
        })?;
        let signer = text(&object["spec"], "signerName");
        // A client certificate for `system:masters` would bypass authorization entirely.
        if is_master
            && signer == API_SERVER_CLIENT_SIGNER
            && context
                .components
                .runs(Plugin::CertificateSubjectRestriction)
        {
            return Err(forbidden(
                object,
                &format!("use of {signer} signer with system:masters group is not allowed"),
            ));
        }
        Ok(())
    }

    fn prepare_update(
        &self,
        context: &mut StrategyContext<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        // The spec is immutable, so the request that gets signed is the one that was approved.
        restore(object, old, "spec");
        let status = &mut object["status"];
        let before = &old["status"];
        // Approving and signing are separate permissions, so neither subresource may write the
        // other's fields.
        match context.subresource {
            "approval" => restore(status, before, "certificate"),
            "status" => restore_approval_conditions(status, before),
            _ => return Ok(()),
        }
        let known = items(before, "conditions")
            .iter()
            .map(|one| (text(one, "type"), one))
            .collect_map();
        let now = Value::from(context.now.wall.rfc3339());
        for one in items_mut(status, "conditions") {
            let unchanged = known
                .get(text(one, "type"))
                .filter(|old| old["status"] == one["status"]);
            coracle_api::json::default(
                one,
                "lastTransitionTime",
                unchanged
                    .map_or(&now, |old| &old["lastTransitionTime"])
                    .clone(),
            );
            coracle_api::json::default(one, "lastUpdateTime", now.clone());
        }
        if context.subresource == "approval" {
            if context.components.runs(Plugin::CertificateApproval) {
                authorize_signer(context, "approve", old)?;
            }
            return Ok(());
        }
        if status == before {
            return Ok(());
        }
        if context.components.runs(Plugin::CertificateSigning) {
            authorize_signer(context, "sign", old)?;
        }
        let Some(x509) = context.x509 else {
            return Ok(());
        };
        pem::blocks(&status["certificate"])
            .iter()
            .try_for_each(|block| (x509.check_certificate)(&block.der))
            .map_err(|error| {
                invalid(
                    old,
                    "status.certificate",
                    "<certificate data>",
                    &error.to_string(),
                )
            })
    }

    fn validate(
        &self,
        object: &Value,
        old: Option<&Value>,
        subresource: &str,
        causes: &mut Causes,
    ) {
        for name in DECISIONS {
            if subresource != "approval"
                && has(&object["status"], name)
                && old.is_none_or(|old| !has(&old["status"], name))
            {
                causes.forbidden(
                    &FieldPath::new("status.conditions"),
                    &format!("updates may not add a condition of type {name:?}"),
                );
            }
        }
    }
}

/// Restores the existing `Approved` and `Denied` conditions, so that a signer cannot alter them.
fn restore_approval_conditions(status: &mut Value, before: &Value) {
    for decision in items(before, "conditions")
        .iter()
        .filter(|one| DECISIONS.contains(&text(one, "type")))
    {
        if let Some(one) = items_mut(status, "conditions")
            .iter_mut()
            .find(|one| one["type"] == decision["type"])
        {
            one.clone_from(decision);
        }
    }
}

/// Checks that the user has `verb` on the `signers` resource, for the signer's name or for
/// `DOMAIN/*`.
fn authorize_signer(
    context: &StrategyContext<'_>,
    verb: &str,
    request: &Value,
) -> Result<(), Status> {
    let signer = text(&request["spec"], "signerName");
    let allows = |name: &str| {
        let attributes = ResourceAttributes {
            verb,
            group: GROUP,
            resource: "signers",
            name,
            ..ResourceAttributes::default()
        };
        context
            .access
            .decide(&context.request.user, &Attributes::Resource(attributes))
            .allowed
    };
    if allows(signer)
        || signer
            .split_once('/')
            .is_some_and(|(domain, _)| allows(&format!("{domain}/*")))
    {
        return Ok(());
    }
    Err(forbidden(
        request,
        &format!("user not permitted to {verb} requests with signerName {signer:?}"),
    ))
}

fn forbidden(request: &Value, detail: &str) -> Status {
    Status::forbidden(
        &CERTIFICATE_SIGNING_REQUESTS,
        text(&request["metadata"], "name"),
        detail,
    )
}

fn invalid(request: &Value, path: &str, value: &str, detail: &str) -> Status {
    let cause = crate::validation::field::invalid_cause(path, &value.into(), detail);
    Status::invalid(
        GROUP,
        "CertificateSigningRequest",
        text(&request["metadata"], "name"),
        vec![cause],
    )
}

/// Returns the DER in a CertificateSigningRequest's `spec.request`. A signer must use this
/// function, so that it signs exactly the bytes that were checked.
pub fn request_der(request: &Value) -> Option<Vec<u8>> {
    let Block { label, der } = pem::blocks(&request["spec"]["request"])
        .into_iter()
        .next()?;
    (label == "CERTIFICATE REQUEST").then_some(der)
}

fn check_request(request: &Value, path: &FieldPath, causes: &mut Causes) {
    if request_der(request).is_none() {
        causes.invalid(
            &path.child("spec.request"),
            request["spec"]["request"].clone(),
            "PEM block type must be CERTIFICATE REQUEST",
        );
    }
}

fn signer_name(name: &str) -> Vec<String> {
    let detail = match name.split_once('/').filter(|(_, path)| !path.contains('/')) {
        None => "must be a fully qualified domain and path of the form 'example.com/signer-name'",
        Some(("kubernetes.io", "legacy-unknown")) => {
            "the legacy signerName is not allowed via this API version"
        }
        Some((domain, _)) if !domain.contains('.') => {
            "should be a domain with at least two segments separated by dots"
        }
        Some((domain, path)) => {
            return path
                .split('.')
                .chain([domain])
                .map(dns_subdomain)
                .find(|errors| !errors.is_empty())
                .unwrap_or_default();
        }
    };
    vec![detail.to_owned()]
}

fn has(status: &Value, name: &str) -> bool {
    items(status, "conditions")
        .iter()
        .any(|one| one["type"] == name)
}

fn check_condition(condition: &Value, path: &FieldPath, causes: &mut Causes) {
    let supported: &[&str] = if FINAL.contains(&text(condition, "type")) {
        &["True"]
    } else {
        &["False", "True", "Unknown"]
    };
    causes.one_of(&path.child("status"), text(condition, "status"), supported);
}

fn check_status(status: &Value, old: &Value, path: &FieldPath, causes: &mut Causes) {
    let at = path.child("conditions");
    if DECISIONS.iter().all(|name| has(status, name)) {
        causes.invalid(
            &at,
            "Denied",
            "Approved and Denied conditions are mutually exclusive",
        );
    }
    for name in FINAL
        .into_iter()
        .filter(|name| has(old, name) && !has(status, name))
    {
        causes.forbidden(
            &at,
            &format!("updates may not remove a condition of type {name:?}"),
        );
    }
    if text(status, "certificate") == text(old, "certificate") {
        return;
    }
    let blocks = pem::blocks(&status["certificate"]);
    let at = path.child("certificate");
    if !text(old, "certificate").is_empty() {
        causes.forbidden(&at, "updates may not modify existing certificate content");
    } else if blocks.is_empty() {
        causes.invalid(
            &at,
            "<certificate data>",
            "must contain at least one CERTIFICATE PEM block",
        );
    } else if let Some(Block { label, .. }) =
        blocks.iter().find(|block| block.label != "CERTIFICATE")
    {
        causes.invalid(
            &at,
            "<certificate data>",
            format!("only CERTIFICATE PEM blocks are allowed, found {label:?}"),
        );
    }
}

fn state(request: &Value, _now: Now) -> Value {
    let status = &request["status"];
    let mut words = vec![
        DECISIONS
            .into_iter()
            .find(|name| has(status, name))
            .unwrap_or("Pending"),
    ];
    words.extend(has(status, "Failed").then_some("Failed"));
    words.extend(status["certificate"].is_string().then_some("Issued"));
    words.join(",").into()
}
