//! Kubernetes' three signers: the leader issues a certificate for each approved CertificateSigningRequest that names one.
//!
//! The signers approve nothing. They run in the driver because they need the authority's key and the system's randomness. Source of
//! the rules: <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#kubernetes-signers>.

mod certificate;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::resources::{CERTIFICATE_SIGNING_REQUEST, CERTIFICATE_SIGNING_REQUESTS};
use coracle_api::{Method, Object, ObjectKey, Request, UserInfo};
use coracle_apiserver::{X509Parser, request_der};
use coracle_controllers::Watch;
use futures_util::stream;
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest};

use crate::Error;
use crate::reconciler::{Reconciler, Requeue};
use crate::tls::{Authority, CERTIFICATE_DAYS};

const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// The tags of the types of alternative names.
const EMAIL: u64 = 1;
const DNS: u64 = 2;
const URI: u64 = 6;
const IP: u64 = 7;

/// The parser that the API server validates with.
pub(crate) const PARSER: X509Parser = X509Parser {
    request_names: |der, group| Ok(organizations(&parse(der)?).contains(&group)),
    check_certificate: |der| {
        x509_parser::parse_x509_certificate(der).map(drop).map_err(|error| format!("x509: {error}"))
    },
};

/// Signs while the member leads, until it stops.
pub(crate) async fn run(reconciler: Reconciler, authority: Authority) {
    let watches = [Watch::own(CERTIFICATE_SIGNING_REQUESTS)];
    reconciler
        .run("certificate-controller", &watches, stream::empty(), |key| reconcile(&reconciler, &authority, key))
        .await;
}

async fn reconcile(reconciler: &Reconciler, authority: &Authority, key: ObjectKey) -> Requeue {
    let object = reconciler.object(&key).filter(|_| *reconciler.leads.borrow());
    let why = match object.and_then(|object| answer(authority, &object).transpose()) {
        None => return Requeue::OnChange,
        Some(Err(error)) => error.to_string(),
        Some(Ok(write)) => match reconciler.api.respond(write).await.status {
            // After a conflict the signer sees the newer object anyway.
            200 | 404 | 409 => return Requeue::OnChange,
            code => format!("the API server answered {code}"),
        },
    };
    tracing::warn!(request = %key, why, "a certificate was not issued");
    Requeue::Retry
}

/// The write of the certificate or of the condition `Failed`, if the request waits for one of these signers.
fn answer(authority: &Authority, object: &Object) -> Result<Option<Request>, Error> {
    let signer = object.attribute("spec.signerName");
    let mut value = object.value(Some(&CERTIFICATE_SIGNING_REQUEST));
    let mut conditions = value["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let has = |name: &str| conditions.iter().any(|condition| condition["type"] == name);
    let waits = has("Approved") && !has("Denied") && !has("Failed") && value["status"]["certificate"].is_null();
    if !waits || ![CLIENT, KUBELET_CLIENT, KUBELET_SERVING].contains(&signer) {
        return Ok(None);
    }
    let der = request_der(&value).unwrap_or_default();
    let usages: Vec<&str> =
        value["spec"]["usages"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    match parse(&der).and_then(|request| check(signer, &request, &usages).map(|()| request)) {
        Ok(request) => {
            let asked = value["spec"]["expirationSeconds"].as_i64().unwrap_or(i64::MAX);
            let validity = time::Duration::seconds(asked).min(time::Duration::days(CERTIFICATE_DAYS));
            let pem = certificate::issue(authority, &request, &usages, validity)?;
            value["status"]["certificate"] = BASE64_STANDARD.encode(pem).into();
        }
        Err(why) => {
            conditions
                .push(json!({"type": "Failed", "status": "True", "reason": "SignerValidationFailure", "message": why}));
            value["status"]["conditions"] = conditions.into();
        }
    }
    let path = format!("/apis/certificates.k8s.io/v1/certificatesigningrequests/{}/status", object.key().name);
    let write = Request::new(Method::Put, path, UserInfo::controller("certificate-controller")).json(value);
    Ok(Some(Request { user_agent: Some("certificate-controller".into()), ..write }))
}

fn parse(der: &[u8]) -> Result<X509CertificationRequest<'_>, String> {
    let (_, request) = X509CertificationRequest::from_der(der).map_err(|error| format!("x509: {error}"))?;
    request.verify_signature().map_err(|error| format!("x509: {error}"))?;
    Ok(request)
}

/// The groups, read as `tls::user_of` reads them from the certificate.
fn organizations<'a>(request: &'a X509CertificationRequest<'_>) -> Vec<&'a str> {
    request.certification_request_info.subject.iter_organization().filter_map(|group| group.as_str().ok()).collect()
}

/// The requested alternative names of the four types that Kubernetes copies, each with its tag of RFC 5280.
fn alternative_names<'a>(request: &'a X509CertificationRequest<'_>) -> Vec<(u64, &'a [u8])> {
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(requested) = extension else { continue };
        names.extend(requested.general_names.iter().filter_map(|name| match name {
            GeneralName::RFC822Name(address) => Some((EMAIL, address.as_bytes())),
            GeneralName::DNSName(host) => Some((DNS, host.as_bytes())),
            GeneralName::URI(uri) => Some((URI, uri.as_bytes())),
            GeneralName::IPAddress(address) => Some((IP, *address)),
            _ => None,
        }));
    }
    names
}

/// Whether the signer issues such a certificate.
fn check(signer: &str, request: &X509CertificationRequest<'_>, usages: &[&str]) -> Result<(), String> {
    let purpose = if signer == KUBELET_SERVING { "server auth" } else { "client auth" };
    let allowed = [purpose, "digital signature", "key encipherment"];
    let foreign = usages.iter().find(|usage| !allowed.contains(usage));
    if signer == CLIENT {
        return match foreign {
            Some(usage) => Err(format!("invalid usage for client certificate: {usage}")),
            None if usages.contains(&purpose) => Ok(()),
            None => Err(format!("missing required usage for client certificate: {purpose}")),
        };
    }
    if organizations(request) != ["system:nodes"] {
        return Err("subject organization is not system:nodes".into());
    }
    let user = request.certification_request_info.subject.iter_common_name().next().and_then(|name| name.as_str().ok());
    if !user.is_some_and(|name| name.starts_with("system:node:")) {
        return Err("subject common name does not begin with system:node:".into());
    }
    let (names, serves) = (alternative_names(request), signer == KUBELET_SERVING);
    if serves && names.is_empty() {
        return Err("DNS or IP subjectAltName is required".into());
    }
    for (tag, word, is_allowed) in
        [(DNS, "DNS", serves), (EMAIL, "email", false), (IP, "IP", serves), (URI, "URI", false)]
    {
        if !is_allowed && names.iter().any(|(found, _)| *found == tag) {
            return Err(format!("{word} subjectAltNames are not allowed"));
        }
    }
    if foreign.is_some() || !allowed[..2].iter().all(|usage| usages.contains(usage)) {
        return Err(format!("usages did not match [{}]", allowed.join(" ")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
