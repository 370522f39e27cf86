//! The driver side of the signers: it parses X.509, and has access to the CA's key and the system's
//! randomness.

mod certificate;

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::Revision;
use coracle_apiserver::{X509Error, X509Parser};
use coracle_engine::member_controller::{DriverError, Issue, Requested, Signer, TokenSecrets};
use coracle_member_handle::reconciler::Reconciler;
use coracle_member_handle::replica::Replica;
use futures_util::stream;
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest};

use crate::keyring::Keyring;
use crate::tls::{CERTIFICATE_DAYS, CertificateAuthority};

/// Why a certificate or a request for one is rejected, or cannot be signed.
#[derive(Debug, thiserror::Error)]
enum SignerError {
    #[error("x509: {0}")]
    Syntax(x509_parser::nom::Err<x509_parser::error::X509Error>),
    #[error("x509: {0}")]
    Signature(x509_parser::error::X509Error),
    #[error(transparent)]
    Sign(coracle_member_handle::Error),
}

/// The parser that the API server uses for validation.
pub const PARSER: X509Parser = X509Parser {
    csr_has_organization: |der, group| {
        let request = parse(der).map_err(X509Error::new)?;
        Ok(organizations(&request).contains(&group))
    },
    check_certificate: |der| {
        x509_parser::parse_x509_certificate(der)
            .map(drop)
            .map_err(|error| X509Error::new(SignerError::Syntax(error)))
    },
};

/// Signs CertificateSigningRequests until the member stops.
pub async fn run(reconciler: Reconciler, keyring: Arc<Keyring>, replica: Arc<Replica>) {
    let sign = |request: Issue| {
        issue(&keyring.identity().ca, replica.view().revision(), &request).map_err(DriverError::new)
    };
    let signer = Signer {
        parse: |der| requested(der).map_err(DriverError::new),
    };
    reconciler
        .run(signer, stream::empty(), |request| {
            std::future::ready(sign(request))
        })
        .await;
}

/// Fills ServiceAccount token Secrets with signed tokens until the member stops.
pub async fn fill_secrets(reconciler: Reconciler, keyring: Arc<Keyring>) {
    let data = |(namespace, claims): (String, Value)| {
        let identity = keyring.identity();
        let token = identity.token_key.sign(&claims).ok()?;
        let data = [
            ("ca.crt", &identity.ca.certificate),
            ("namespace", &namespace),
            ("token", &token),
        ];
        Some(
            data.into_iter()
                .map(|(name, text)| (name, BASE64_STANDARD.encode(text)))
                .collect(),
        )
    };
    reconciler
        .run(TokenSecrets, stream::empty(), |request| {
            std::future::ready(data(request))
        })
        .await;
}

fn issue(
    ca: &CertificateAuthority,
    revision: Revision,
    Issue {
        request,
        usages,
        seconds,
    }: &Issue,
) -> Result<String, SignerError> {
    let validity = time::Duration::seconds(*seconds).min(time::Duration::days(CERTIFICATE_DAYS));
    let usages: Vec<&str> = usages.iter().map(String::as_str).collect();
    let pem = certificate::issue(ca, &parse(request)?, &usages, validity, revision)
        .map_err(SignerError::Sign)?;
    Ok(BASE64_STANDARD.encode(pem))
}

fn requested(der: &[u8]) -> Result<Requested, SignerError> {
    let request = parse(der)?;
    let user = request
        .certification_request_info
        .subject
        .iter_common_name()
        .next()
        .and_then(|name| name.as_str().ok());
    Ok(Requested {
        user: user.map(str::to_owned),
        groups: organizations(&request)
            .into_iter()
            .map(str::to_owned)
            .collect(),
        alternative_names: alternative_names(&request)
            .into_iter()
            .map(|(tag, name)| (tag, name.to_vec()))
            .collect(),
    })
}

fn parse(der: &[u8]) -> Result<X509CertificationRequest<'_>, SignerError> {
    let (_, request) = X509CertificationRequest::from_der(der).map_err(SignerError::Syntax)?;
    // The signature proves that the requester holds the private key.
    request.verify_signature().map_err(SignerError::Signature)?;
    Ok(request)
}

/// Returns the requested groups, read the same way that `tls::user_of` reads them from a
/// certificate.
fn organizations<'a>(request: &'a X509CertificationRequest<'_>) -> Vec<&'a str> {
    request
        .certification_request_info
        .subject
        .iter_organization()
        .filter_map(|group| group.as_str().ok())
        .collect()
}

/// Returns the requested subject alternative names of the four types that Kubernetes copies, each
/// with its RFC 5280 tag.
fn alternative_names<'a>(request: &'a X509CertificationRequest<'_>) -> Vec<(u64, &'a [u8])> {
    let mut names = Vec::new();
    for extension in request.requested_extensions().into_iter().flatten() {
        let ParsedExtension::SubjectAlternativeName(requested) = extension else {
            continue;
        };
        names.extend(
            requested
                .general_names
                .iter()
                .filter_map(|name| match name {
                    GeneralName::RFC822Name(address) => {
                        Some((Requested::EMAIL, address.as_bytes()))
                    }
                    GeneralName::DNSName(host) => Some((Requested::DNS, host.as_bytes())),
                    GeneralName::URI(uri) => Some((Requested::URI, uri.as_bytes())),
                    GeneralName::IPAddress(address) => Some((Requested::IP, *address)),
                    _ => None,
                }),
        );
    }
    names
}

#[cfg(test)]
mod tests;
