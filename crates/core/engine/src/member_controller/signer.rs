//! Kubernetes' three signers: the leader issues a certificate for each approved
//! CertificateSigningRequest that names one.
//!
//! The signers approve nothing. Source of the rules:
//! <https://kubernetes.io/docs/reference/access-authn-authz/certificate-signing-requests/#kubernetes-signers>.

use std::fmt;

use coracle_api::json::{condition, texts};
use coracle_api::resources::{CERTIFICATE_SIGNING_REQUEST, CERTIFICATE_SIGNING_REQUESTS};
use coracle_api::well_known::API_SERVER_CLIENT_SIGNER;
use coracle_api::{Method, ObjectKey, Request, UserInfo};
use coracle_apiserver::request_der;
use coracle_controllers::Watch;
use serde_json::{Value, json};

use super::{Context, DriverError, MemberController, Requeue, Step};

pub(super) const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(super) const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";

/// The names in a request for a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requested {
    /// The subject's first common name.
    pub user: Option<String>,
    /// The subject's organizations.
    pub groups: Vec<String>,
    /// The alternative names of the four types that Kubernetes copies, each with the tag of its
    /// type in RFC 5280.
    pub alternative_names: Vec<(u64, Vec<u8>)>,
}

impl Requested {
    /// The tag of an email address.
    pub const EMAIL: u64 = 1;
    /// The tag of a host name.
    pub const DNS: u64 = 2;
    /// The tag of a URI.
    pub const URI: u64 = 6;
    /// The tag of an IP address.
    pub const IP: u64 = 7;
}

/// A certificate for the driver to sign. The driver returns the certificate as base64-encoded PEM,
/// or the reason why it failed.
#[derive(Debug)]
pub struct Issue {
    /// The request, in DER.
    pub request: Vec<u8>,
    /// The request's `spec.usages`.
    pub usages: Vec<String>,
    /// The requested validity period. The CA may grant less.
    pub seconds: i64,
}

/// Why a signer rejects a request. The messages are those of Kubernetes.
#[derive(Debug, thiserror::Error)]
pub(super) enum ValidationError {
    #[error(transparent)]
    Parse(DriverError),
    #[error("invalid usage for client certificate: {0}")]
    InvalidUsage(String),
    #[error("missing required usage for client certificate: {0}")]
    MissingUsage(&'static str),
    #[error("subject organization is not system:nodes")]
    Organization,
    #[error("subject common name does not begin with system:node:")]
    CommonName,
    #[error("DNS or IP subjectAltName is required")]
    MissingAltName,
    #[error("{kind} subjectAltNames are not allowed")]
    ForbiddenAltName { kind: &'static str },
    #[error("usages did not match [{}]", .allowed.join(" "))]
    UsageMismatch { allowed: [&'static str; 3] },
}

/// The controller of the signers.
#[derive(Debug)]
pub struct Signer {
    /// Reads a request in DER, and verifies its signature.
    pub parse: fn(&[u8]) -> Result<Requested, DriverError>,
}

impl MemberController for Signer {
    const NAME: &'static str = "certificate-controller";
    type Call = Issue;
    type CallResult = Result<String, DriverError>;

    fn watches() -> Vec<Watch> {
        vec![Watch::own(CERTIFICATE_SIGNING_REQUESTS)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Step<Self> {
        let Some(object) = context.view.object(key).filter(|_| context.leads) else {
            return Step::end(Requeue::OnChange);
        };
        let signer = object.attribute("spec.signerName");
        let key = key.clone();
        let mut value = object.value(Some(&CERTIFICATE_SIGNING_REQUEST));
        let has = |name: &str| !condition(&value, name).is_null();
        let waits = has("Approved")
            && !has("Denied")
            && !has("Failed")
            && value["status"]["certificate"].is_null();
        if !waits || ![API_SERVER_CLIENT_SIGNER, KUBELET_CLIENT, KUBELET_SERVING].contains(&signer)
        {
            return Step::end(Requeue::OnChange);
        }
        let request = request_der(&value).unwrap_or_default();
        let usages: Vec<&str> = texts(&value["spec"], "usages").collect();
        let validated = (self.parse)(&request)
            .map_err(ValidationError::Parse)
            .and_then(|requested| check(signer, &requested, &usages));
        if let Err(error) = validated {
            let failed = json!({"type": "Failed", "status": "True", "reason": "SignerValidationFailure", "message": error.to_string()});
            value["status"]["conditions"]
                .as_array_mut()
                .expect("one is Approved")
                .push(failed);
            return write_status(key, value);
        }
        let seconds = value["spec"]["expirationSeconds"]
            .as_i64()
            .unwrap_or(i64::MAX);
        let issue = Issue {
            request,
            usages: usages.into_iter().map(str::to_owned).collect(),
            seconds,
        };
        Step::<Self>::call(issue, move |_, _, issued| match issued {
            Ok(certificate) => {
                value["status"]["certificate"] = certificate.into();
                write_status(key, value)
            }
            Err(error) => retry(&key, &error),
        })
    }
}

fn write_status(key: ObjectKey, value: Value) -> Step<Signer> {
    let path = format!(
        "/apis/certificates.k8s.io/v1/certificatesigningrequests/{}/status",
        key.name
    );
    let write = Request::new(Method::Put, path, UserInfo::controller(Signer::NAME)).json(value);
    Step::request(
        Request {
            user_agent: Some(Signer::NAME.into()),
            ..write
        },
        move |_, _, response| {
            match response.status {
                // After a conflict the signer sees the newer object anyway.
                200 | 404 | 409 => Step::end(Requeue::OnChange),
                code => retry(&key, &format!("the API server answered {code}")),
            }
        },
    )
}

fn retry(key: &ObjectKey, error: &dyn fmt::Display) -> Step<Signer> {
    tracing::warn!(request = %key, %error, "a certificate was not issued");
    Step::end(Requeue::Retry)
}

/// Checks that the signer may issue the requested certificate.
pub(super) fn check(
    signer: &str,
    request: &Requested,
    usages: &[&str],
) -> Result<(), ValidationError> {
    let purpose = if signer == KUBELET_SERVING {
        "server auth"
    } else {
        "client auth"
    };
    let allowed = [purpose, "digital signature", "key encipherment"];
    let foreign = usages.iter().find(|usage| !allowed.contains(usage));
    if signer == API_SERVER_CLIENT_SIGNER {
        return match foreign {
            Some(usage) => Err(ValidationError::InvalidUsage((*usage).to_owned())),
            None if usages.contains(&purpose) => Ok(()),
            None => Err(ValidationError::MissingUsage(purpose)),
        };
    }
    if request.groups != ["system:nodes"] {
        return Err(ValidationError::Organization);
    }
    if !request
        .user
        .as_ref()
        .is_some_and(|name| name.starts_with("system:node:"))
    {
        return Err(ValidationError::CommonName);
    }
    let names = &request.alternative_names;
    let serves = signer == KUBELET_SERVING;
    if serves && names.is_empty() {
        return Err(ValidationError::MissingAltName);
    }
    for (tag, kind, is_allowed) in [
        (Requested::DNS, "DNS", serves),
        (Requested::EMAIL, "email", false),
        (Requested::IP, "IP", serves),
        (Requested::URI, "URI", false),
    ] {
        if !is_allowed && names.iter().any(|(found, _)| *found == tag) {
            return Err(ValidationError::ForbiddenAltName { kind });
        }
    }
    if foreign.is_some() || !allowed[..2].iter().all(|usage| usages.contains(usage)) {
        return Err(ValidationError::UsageMismatch { allowed });
    }
    Ok(())
}
