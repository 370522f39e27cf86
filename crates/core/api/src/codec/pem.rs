//! Parses PEM blocks in the byte fields of objects and validates `caBundle` fields.
//!
//! This pure crate has no X.509 parser, so it checks only the outer structure of a certificate. TLS
//! verifies the rest.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

/// The DER tags of a certificate and of its parts (RFC 5280, section 4.1).
const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

/// One block between `-----BEGIN` and `-----END`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The block's type, such as `CERTIFICATE`.
    pub label: String,
    /// The decoded content.
    pub der: Vec<u8>,
}

/// Returns the well-formed PEM blocks in a byte field, which is base64-encoded in JSON.
pub fn blocks(field: &Value) -> Vec<Block> {
    let decoded = BASE64_STANDARD
        .decode(field.as_str().unwrap_or_default())
        .unwrap_or_default();
    let block = |block: &str| {
        let (label, rest) = block.split_once("-----")?;
        let (body, _) = rest.split_once(&format!("-----END {label}-----"))?;
        let der = BASE64_STANDARD
            .decode(body.split_whitespace().collect::<String>())
            .ok()?;
        Some(Block {
            label: label.to_owned(),
            der,
        })
    };
    String::from_utf8_lossy(&decoded)
        .split("-----BEGIN ")
        .skip(1)
        .filter_map(block)
        .collect()
}

/// The reason why a `caBundle` contains no certificate. The messages match those of client-go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CaBundleError {
    /// The bundle has no PEM block.
    #[error("unable to parse bytes as PEM block")]
    NotPem,
    /// No block has the label `CERTIFICATE`.
    #[error("no valid certificate authority data seen")]
    NoCertificate,
    /// No `CERTIFICATE` block holds a well-formed certificate.
    #[error("failed to parse certificate: x509: malformed certificate")]
    Malformed,
}

/// Validates a `caBundle`. An absent or empty bundle is valid and selects the system's CAs.
///
/// # Errors
///
/// Fails if the bundle is not empty but contains no certificate.
pub fn check_ca_bundle(field: &Value) -> Result<(), CaBundleError> {
    if field.as_str().is_none_or(str::is_empty) {
        return Ok(());
    }
    let mut blocks = blocks(field);
    if blocks.is_empty() {
        return Err(CaBundleError::NotPem);
    }
    blocks.retain(|block| block.label == "CERTIFICATE");
    if blocks.is_empty() {
        return Err(CaBundleError::NoCertificate);
    }
    if blocks.iter().any(|block| is_certificate(&block.der)) {
        Ok(())
    } else {
        Err(CaBundleError::Malformed)
    }
}

/// Whether `der` is a sequence of the signed part, the algorithm and the signature.
fn is_certificate(mut der: &[u8]) -> bool {
    let Some(mut parts) = take_element(&mut der, SEQUENCE) else {
        return false;
    };
    let has_parts = [SEQUENCE, SEQUENCE, BIT_STRING]
        .into_iter()
        .all(|tag| take_element(&mut parts, tag).is_some());
    has_parts && der.is_empty()
}

/// Takes an element with this tag from the front of `der`, and returns its content.
fn take_element<'a>(der: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let (&first, mut rest) = der.strip_prefix(&[tag])?.split_first()?;
    let mut length = usize::from(first);
    // If the high bit is set, the first byte gives the number of length bytes that follow.
    if first >= 0x80 {
        let digits = rest.split_off(..length - 0x80)?;
        length = digits.iter().try_fold(0_usize, |sum, digit| {
            Some(sum.checked_mul(256)? + usize::from(*digit))
        })?;
    }
    let content = rest.split_off(..length)?;
    *der = rest;
    Some(content)
}
