//! AdmissionReview of `admission.k8s.io`: builds the request to a webhook and validates its
//! response.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_api::json::{entries, items, text};
use coracle_api::{Reason, Status, StatusDetails};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::admission::attributes::Versioned;
use crate::extension::webhook::Reply;

const V1: &str = "admission.k8s.io/v1";
const KIND: &str = "AdmissionReview";
/// The maximum number of warnings, and of annotations, read from one response.
const NOTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Mutating,
    Validating,
}

/// Builds the request body of a webhook call.
pub(super) fn request(version: &str, uid: &str, versioned: &Versioned<'_>) -> Bytes {
    let mut review = json!({"kind": KIND, "apiVersion": format!("admission.k8s.io/{version}"), "request": versioned.request});
    review["request"]["uid"] = uid.into();
    review["request"]["object"] = versioned.object.as_ref().clone();
    review["request"]["oldObject"] = versioned.old_object.as_ref().clone();
    review.to_string().into()
}

/// A well-formed AdmissionResponse.
#[derive(Debug)]
pub(super) struct Verdict<'a> {
    response: &'a Value,
    /// The operations of the JSON patch. The list is never empty.
    pub(super) patch: Option<Value>,
}

impl<'a> Verdict<'a> {
    /// Parses a reply. An error counts as a failed call and is subject to the failure policy.
    pub(super) fn read(reply: &'a Reply, version: &str, phase: Phase) -> Result<Self, String> {
        let review = reply
            .body
            .as_ref()
            .map_err(|why| format!("failed to call webhook: {why}"))?;
        check(review, &reply.uid, version, phase)
            .map_err(|why| format!("received invalid webhook response: {why}"))?;
        let response = &review["response"];
        if phase == Phase::Validating || response["allowed"] != true || !has_patch(response) {
            return Ok(Self {
                response,
                patch: None,
            });
        }
        let operations = operations(&response["patch"]);
        let operations = operations
            .map_err(|why| format!("received undecodable patch in webhook response: {why}"))?;
        if version == "v1" && !operations.is_empty() && response["patchType"] != "JSONPatch" {
            return Err(format!("unsupported patch type {}", response["patchType"]));
        }
        Ok(Self {
            response,
            patch: Some(operations)
                .filter(|operations| !operations.is_empty())
                .map(Value::Array),
        })
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = &str> {
        items(self.response, "warnings")
            .iter()
            .take(NOTES_MAX)
            .filter_map(Value::as_str)
    }

    pub(super) fn annotations(&self) -> impl Iterator<Item = (&String, &str)> {
        entries(self.response, "auditAnnotations")
            .take(NOTES_MAX)
            .filter_map(|(key, value)| Some((key, value.as_str()?)))
    }

    /// Returns the status for the client if the webhook denied the request. The code is 400 unless
    /// the webhook gave an error code.
    pub(super) fn denial(&self, webhook: &str) -> Option<Status> {
        if self.response["allowed"] == true {
            return None;
        }
        let stated = &self.response["status"];
        let why = [text(stated, "message"), text(stated, "reason")]
            .into_iter()
            .find(|why| !why.is_empty());
        let why = why.map_or_else(
            || " without explanation".to_owned(),
            |why| format!(": {why}"),
        );
        let code = stated["code"]
            .as_u64()
            .filter(|code| (400..1000).contains(code))
            .unwrap_or(400);
        let message = format!("admission webhook {webhook:?} denied the request{why}");
        let status = Status::failure(
            code as u16,
            Reason::deserialize(&stated["reason"]).ok(),
            message,
        );
        Some(Status {
            details: StatusDetails::deserialize(&stated["details"]).ok(),
            ..status
        })
    }
}

fn has_patch(response: &Value) -> bool {
    !response["patch"].is_null() && response["patch"] != "" && response["patch"] != json!([])
}

/// Decodes a patch. Go accepts bytes as base64 or as a list of numbers, and kube-rs sends the
/// latter.
fn operations(patch: &Value) -> Result<Vec<Value>, String> {
    let bytes = match patch {
        Value::String(text) => STANDARD
            .decode(text.replace(['\r', '\n'], ""))
            .map_err(|error| error.to_string())?,
        other => Vec::<u8>::deserialize(other).map_err(|error| error.to_string())?,
    };
    match serde_json::from_slice(&bytes).map_err(|error| error.to_string())? {
        Value::Null => Ok(Vec::new()),
        Value::Array(operations) if operations.iter().all(Value::is_object) => Ok(operations),
        _ => Err("a JSON patch is a list of objects".into()),
    }
}

fn check(review: &Value, uid: &str, version: &str, phase: Phase) -> Result<(), String> {
    let response = &review["response"];
    if !response.is_object() {
        return Err("webhook response was absent".into());
    }
    // v1beta1 never required the remaining checks.
    if version != "v1" {
        return Ok(());
    }
    if response["uid"] != uid {
        return Err(format!(
            "expected response.uid={uid:?}, got {:?}",
            text(response, "uid")
        ));
    }
    if review["apiVersion"] != V1 || review["kind"] != KIND {
        let version = review["apiVersion"].as_str().unwrap_or("/");
        let kind = text(review, "kind");
        return Err(format!(
            "expected webhook response of {V1}, Kind={KIND}, got {version}, Kind={kind}"
        ));
    }
    let why = match (phase, has_patch(response), !response["patchType"].is_null()) {
        (Phase::Mutating, true, false) => {
            "webhook returned response.patch but not response.patchType"
        }
        (Phase::Mutating, false, true) => {
            "webhook returned response.patchType but not response.patch"
        }
        (Phase::Validating, true, _) => "validating webhook may not return response.patch",
        (Phase::Validating, _, true) => "validating webhook may not return response.patchType",
        _ => return Ok(()),
    };
    Err(why.into())
}
