//! Writes the certificate for a request (RFC 5280, section 4.1), with the request's subject and key
//! byte for byte.
//!
//! `rcgen` keeps one value for each attribute of a name, so it would drop all groups of a user but
//! one.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::Revision;
use coracle_replica::Error;
use rcgen::{KeyPair, SigningKey as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509CertificationRequest};
use yasna::models::{GeneralizedTime, ObjectIdentifier, UTCTime};
use yasna::{DERWriter, DERWriterSeq, Tag, construct_der};

use crate::tls::{Authority, serial_at};

/// Certificates are backdated by this time, for clocks that are behind.
const BACKDATE: Duration = Duration::minutes(5);
/// The last numbers of the extensions' identifiers, below 2.5.29.
const KEY_USAGE: u64 = 15;
const ALTERNATIVE_NAMES: u64 = 17;
const BASIC_CONSTRAINTS: u64 = 19;
const AUTHORITY_KEY: u64 = 35;
const EXTENDED_KEY_USAGE: u64 = 37;
const SERVER_AUTH: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 2];
/// Every authority has a P-256 key: `Authority::check` refuses others.
const ECDSA_WITH_SHA256: &[u64] = &[1, 2, 840, 10045, 4, 3, 2];

/// The certificate as PEM. It is never an authority's, and ends with its issuer at the latest.
pub(super) fn issue(
    authority: &Authority,
    request: &X509CertificationRequest<'_>,
    usages: &[&str],
    validity: Duration,
    revision: Revision,
) -> Result<String, Error> {
    let issuer = CertificateDer::from_pem_slice(authority.certificate.as_bytes())
        .map_err(|e| Error::tls(&e))?;
    let (_, issuer) = x509_parser::parse_x509_certificate(&issuer).map_err(|e| Error::tls(&e))?;
    let serial = serial_at(revision)?;
    let now = OffsetDateTime::now_utc();
    let asked = &request.certification_request_info;
    let body = sequence(|w| {
        w.next()
            .write_tagged(Tag::context(0), |version| version.write_u8(2));
        w.next().write_bigint_bytes(&serial, true);
        w.next().write_der(&identifier(ECDSA_WITH_SHA256));
        w.next().write_der(issuer.subject().as_raw());
        w.next().write_sequence(|w| {
            write_time(w.next(), now - BACKDATE);
            write_time(
                w.next(),
                (now + validity).min(issuer.validity().not_after.to_datetime()),
            );
        });
        w.next().write_der(asked.subject.as_raw());
        w.next().write_der(asked.subject_pki.raw);
        w.next().write_tagged(Tag::context(3), |w| {
            w.write_sequence(|w| write_extensions(w, &issuer, request, usages));
        });
    });
    let signature = KeyPair::from_pem(&authority.key)
        .and_then(|key| key.sign(&body))
        .map_err(Error::certificate)?;
    let der = sequence(|w| {
        w.next().write_der(&body);
        w.next().write_der(&identifier(ECDSA_WITH_SHA256));
        w.next().write_bitvec_bytes(&signature, 8 * signature.len());
    });
    let lines: Vec<String> = der
        .chunks(48)
        .map(|line| BASE64_STANDARD.encode(line))
        .collect();
    Ok(format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    ))
}

fn write_extensions(
    w: &mut DERWriterSeq<'_>,
    issuer: &X509Certificate<'_>,
    request: &X509CertificationRequest<'_>,
    usages: &[&str],
) {
    let mut add = |number, is_critical, value: Vec<u8>| {
        w.next().write_sequence(|w| {
            w.next()
                .write_oid(&ObjectIdentifier::from_slice(&[2, 5, 29, number]));
            if is_critical {
                w.next().write_bool(true);
            }
            w.next().write_bytes(&value);
        });
    };
    let bits = u8::from(usages.contains(&"digital signature")) << 7
        | u8::from(usages.contains(&"key encipherment")) << 5;
    if bits != 0 {
        add(
            KEY_USAGE,
            true,
            construct_der(|w| w.write_bitvec_bytes(&[bits], 8 - bits.trailing_zeros() as usize)),
        );
    }
    add(
        EXTENDED_KEY_USAGE,
        false,
        identifier(if usages.contains(&"server auth") {
            SERVER_AUTH
        } else {
            CLIENT_AUTH
        }),
    );
    add(BASIC_CONSTRAINTS, true, tagged(&[]));
    for extension in issuer.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(key) = extension.parsed_extension() {
            add(AUTHORITY_KEY, false, tagged(&[(0, key.0)]));
        }
    }
    let names = super::alternative_names(request);
    if !names.is_empty() {
        add(ALTERNATIVE_NAMES, false, tagged(&names));
    }
}

fn sequence(write: impl FnOnce(&mut DERWriterSeq<'_>)) -> Vec<u8> {
    construct_der(|w| w.write_sequence(write))
}

/// A sequence of one object identifier.
fn identifier(numbers: &[u64]) -> Vec<u8> {
    sequence(|w| w.next().write_oid(&ObjectIdentifier::from_slice(numbers)))
}

/// A sequence of strings with implicit tags.
fn tagged(items: &[(u64, &[u8])]) -> Vec<u8> {
    sequence(|w| {
        for (tag, bytes) in items {
            w.next()
                .write_tagged_implicit(Tag::context(*tag), |w| w.write_bytes(bytes));
        }
    })
}

fn write_time(w: DERWriter<'_>, at: OffsetDateTime) {
    let at = at - Duration::nanoseconds(at.nanosecond().into());
    // The short form ends with the year 2049.
    match UTCTime::from_datetime_opt(at) {
        Some(short) => w.write_utctime(&short),
        None => w.write_generalized_time(&GeneralizedTime::from_datetime(at)),
    }
}
