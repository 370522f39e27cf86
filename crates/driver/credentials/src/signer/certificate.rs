//! Encodes the certificate for a request (RFC 5280, section 4.1), copying the request's subject and
//! key byte for byte.
//!
//! `rcgen` keeps only one value per name attribute, so it would drop all but one of a user's
//! groups.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use coracle_api::Revision;
use coracle_member_handle::Error;
use rcgen::{KeyPair, PKCS_ED25519, SigningKey as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509CertificationRequest};
use yasna::models::{GeneralizedTime, ObjectIdentifier, UTCTime};
use yasna::{DERWriter, DERWriterSeq, Tag, construct_der};

use crate::tls::{CertificateAuthority, serial_at};

/// How far certificates are backdated, to tolerate clocks that run behind.
const BACKDATE: Duration = Duration::minutes(5);
/// The final components of the extension OIDs under 2.5.29.
const KEY_USAGE: u64 = 15;
const ALTERNATIVE_NAMES: u64 = 17;
const BASIC_CONSTRAINTS: u64 = 19;
const AUTHORITY_KEY: u64 = 35;
const EXTENDED_KEY_USAGE: u64 = 37;
const SERVER_AUTH: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u64] = &[1, 3, 6, 1, 5, 5, 7, 3, 2];
/// A stored CA has a P-256 key, because `CertificateAuthority::check` rejects other types.
const ECDSA_WITH_SHA256: &[u64] = &[1, 2, 840, 10045, 4, 3, 2];
/// The algorithm of a seeded CA.
const ED25519: &[u64] = &[1, 3, 101, 112];

/// Issues a PEM-encoded certificate. It is never a CA certificate, and never expires later than its
/// issuer.
pub(super) fn issue(
    ca: &CertificateAuthority,
    request: &X509CertificationRequest<'_>,
    usages: &[&str],
    validity: Duration,
    revision: Revision,
) -> Result<String, Error> {
    let issuer =
        CertificateDer::from_pem_slice(ca.certificate.as_bytes()).map_err(|e| Error::tls(&e))?;
    let (_, issuer) = x509_parser::parse_x509_certificate(&issuer).map_err(|e| Error::tls(&e))?;
    let key = KeyPair::from_pem(&ca.key).map_err(Error::certificate)?;
    let algorithm = identifier(if key.is_compatible(&PKCS_ED25519) {
        ED25519
    } else {
        ECDSA_WITH_SHA256
    });
    let serial = serial_at(revision)?;
    let now = OffsetDateTime::now_utc();
    let info = &request.certification_request_info;
    let body = sequence(|w| {
        // X.509 version 3 is encoded as 2.
        w.next()
            .write_tagged(Tag::context(0), |version| version.write_u8(2));
        w.next().write_bigint_bytes(&serial, true);
        w.next().write_der(&algorithm);
        w.next().write_der(issuer.subject().as_raw());
        w.next().write_sequence(|w| {
            write_time(w.next(), now - BACKDATE);
            write_time(
                w.next(),
                (now + validity).min(issuer.validity().not_after.to_datetime()),
            );
        });
        w.next().write_der(info.subject.as_raw());
        w.next().write_der(info.subject_pki.raw);
        w.next().write_tagged(Tag::context(3), |w| {
            w.write_sequence(|w| write_extensions(w, &issuer, request, usages));
        });
    });
    let signature = key.sign(&body).map_err(Error::certificate)?;
    let der = sequence(|w| {
        w.next().write_der(&body);
        w.next().write_der(&algorithm);
        w.next().write_bitvec_bytes(&signature, 8 * signature.len());
    });
    // 48 bytes encode to the 64 characters of a PEM line.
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
            // DER omits a field that has its default value, which here is false.
            if is_critical {
                w.next().write_bool(true);
            }
            w.next().write_bytes(&value);
        });
    };
    // `digitalSignature` is bit 0 and `keyEncipherment` is bit 2, counted from the most significant
    // bit. DER requires trailing zero bits to be dropped.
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
    // An empty sequence means `cA = FALSE`.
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

/// Encodes a sequence that contains one object identifier.
fn identifier(numbers: &[u64]) -> Vec<u8> {
    sequence(|w| w.next().write_oid(&ObjectIdentifier::from_slice(numbers)))
}

/// Encodes a sequence of implicitly tagged strings.
fn tagged(items: &[(u64, &[u8])]) -> Vec<u8> {
    sequence(|w| {
        for (tag, bytes) in items {
            w.next()
                .write_tagged_implicit(Tag::context(*tag), |w| w.write_bytes(bytes));
        }
    })
}

fn write_time(w: DERWriter<'_>, at: OffsetDateTime) {
    // RFC 5280 does not allow fractional seconds.
    let at = at - Duration::nanoseconds(at.nanosecond().into());
    // `UTCTime` cannot represent years after 2049.
    match UTCTime::from_datetime_opt(at) {
        Some(short) => w.write_utctime(&short),
        None => w.write_generalized_time(&GeneralizedTime::from_datetime(at)),
    }
}
