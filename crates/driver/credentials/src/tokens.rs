//! Signing ServiceAccount tokens and checking their signatures: JSON Web Tokens (RFC 7519) with
//! ES256 (RFC 7518, section 3.4), or with EdDSA (RFC 8037) under virtual time.
//!
//! `coracle-apiserver` creates and checks the claims. This module only holds the key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use coracle_member_handle::{Error, ErrorKind};
use rcgen::KeyPair;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ED25519, EcdsaKeyPair,
    Ed25519KeyPair, KeyPair as _, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::tls::{new_key, seeded_key};

/// The maximum token length, in bytes. It is limited because any client can send a token with every
/// request.
const TOKEN_MAX: usize = 16 << 10;

/// The error message for a key of the wrong type.
const NOT_OURS: &str = "the key of ServiceAccount tokens is not a P-256 key; no cluster can have run with it, so use a new data directory";

/// The key that signs a cluster's ServiceAccount tokens.
pub struct TokenKey {
    pair: Pair,
    /// The key ID, sent as `kid`.
    id: String,
    pem: String,
}

enum Pair {
    P256(Box<EcdsaKeyPair>),
    /// Signs the same claims with the same bytes every time.
    Ed25519(Box<Ed25519KeyPair>),
}

impl Pair {
    /// The name of the algorithm, sent as `alg`.
    fn algorithm(&self) -> &'static str {
        match self {
            Self::P256(_) => "ES256",
            Self::Ed25519(_) => "EdDSA",
        }
    }

    fn verification(&self) -> &'static dyn VerificationAlgorithm {
        match self {
            Self::P256(_) => &ECDSA_P256_SHA256_FIXED,
            Self::Ed25519(_) => &ED25519,
        }
    }

    fn public_key(&self) -> &[u8] {
        match self {
            Self::P256(pair) => pair.public_key().as_ref(),
            Self::Ed25519(pair) => pair.public_key().as_ref(),
        }
    }
}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl TokenKey {
    /// Generates a private key in PEM format (PKCS #8).
    pub(crate) fn generate() -> Result<String, Error> {
        new_key().map(|pair| pair.serialize_pem())
    }

    /// Parses a PEM-encoded key.
    pub(crate) fn read(pem: &str) -> Result<Self, Error> {
        let der = KeyPair::from_pem(pem)
            .map_err(Error::certificate)?
            .serialize_der();
        let pair =
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &der, &SystemRandom::new())
                .map_err(|_| Error::new(ErrorKind::Certificate, NOT_OURS))?;
        Ok(Self::new(Pair::P256(Box::new(pair)), pem.to_owned()))
    }

    /// Derives a key from a seed.
    pub(crate) fn seeded(seed: u64) -> Result<Self, Error> {
        let key = seeded_key("tokens", seed)?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&key.serialize_der())
            .map_err(|rejected| Error::new(ErrorKind::Certificate, rejected.to_string()))?;
        Ok(Self::new(
            Pair::Ed25519(Box::new(pair)),
            key.serialize_pem(),
        ))
    }

    fn new(pair: Pair, pem: String) -> Self {
        let id = BASE64.encode(Sha256::digest(pair.public_key()));
        Self { pair, id, pem }
    }

    /// Returns the private key in PEM format. [`Self::read`] accepts it unless it is seeded.
    pub(crate) fn pem(&self) -> &str {
        &self.pem
    }

    pub(crate) fn sign(&self, claims: &Value) -> Result<String, Error> {
        let header = json!({ "alg": self.pair.algorithm(), "kid": self.id });
        let mut token = format!("{}.{}", part(&header), part(claims));
        let signature = match &self.pair {
            Pair::P256(pair) => pair
                .sign(&SystemRandom::new(), token.as_bytes())
                .map_err(|_| Error::randomness())?,
            Pair::Ed25519(pair) => pair.sign(token.as_bytes()),
        };
        token.push('.');
        BASE64.encode_string(signature, &mut token);
        Ok(token)
    }

    /// Returns the claims of a token that this key signed, or `None` for any other string.
    pub(crate) fn verify(&self, token: &str) -> Option<Value> {
        if token.len() > TOKEN_MAX {
            return None;
        }
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |text: &str| BASE64.decode(text).ok();
        let header: Value = serde_json::from_slice(&decode(header)?).ok()?;
        if header["alg"] != self.pair.algorithm() || header["kid"] != self.id.as_str() {
            return None;
        }
        // The algorithm is fixed rather than taken from the header, and the claims are parsed only
        // after the signature is verified.
        let public = UnparsedPublicKey::new(self.pair.verification(), self.pair.public_key());
        public.verify(signed.as_bytes(), &decode(signature)?).ok()?;
        serde_json::from_slice(&decode(claims)?).ok()
    }

    /// Returns the public key as a JSON Web Key Set (RFC 7517), so that others can verify tokens.
    pub fn public_set(&self) -> Value {
        let public = self.pair.public_key();
        let mut key = match self.pair {
            Pair::P256(_) => {
                // An uncompressed point: 4, then the two coordinates.
                let (x, y) = public[1..].split_at(32);
                json!({ "kty": "EC", "crv": "P-256", "x": BASE64.encode(x), "y": BASE64.encode(y) })
            }
            Pair::Ed25519(_) => {
                json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(public) })
            }
        };
        key["use"] = "sig".into();
        key["kid"] = self.id.as_str().into();
        key["alg"] = self.pair.algorithm().into();
        json!({ "keys": [key] })
    }
}

fn part(value: &Value) -> String {
    BASE64.encode(value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> TokenKey {
        TokenKey::read(&TokenKey::generate().unwrap()).unwrap()
    }

    #[test]
    fn a_seeded_key_signs_the_same_bytes_and_accepts_no_token_of_another_seed() {
        let seeded = |seed| TokenKey::seeded(seed).unwrap();
        let claims = json!({"sub": "system:serviceaccount:default:web"});
        let token = seeded(1).sign(&claims).unwrap();
        assert_eq!(seeded(1).sign(&claims).unwrap(), token);
        assert_eq!(seeded(1).verify(&token), Some(claims));
        assert_eq!(seeded(2).verify(&token), None);
    }

    #[test]
    fn a_token_is_read_by_the_key_that_signed_it_alone() {
        let key = key();
        let claims = json!({"sub": "system:serviceaccount:default:web"});
        let token = key.sign(&claims).unwrap();
        assert_eq!(key.verify(&token), Some(claims));
        assert_eq!(self::key().verify(&token), None);
    }

    #[test]
    fn tampered_and_unsigned_tokens_are_rejected() {
        let key = key();
        let token = key.sign(&json!({"sub": "a"})).unwrap();
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let (header, _) = signed.split_once('.').unwrap();
        let other = part(&json!({"sub": "b"}));
        let unsigned = part(&json!({"alg": "none", "kid": key.id}));
        for forged in [
            format!("{header}.{other}.{signature}"),
            format!("{signed}."),
            signed.to_owned(),
            format!("{unsigned}.{other}."),
            "x".repeat(TOKEN_MAX + 1),
            String::new(),
        ] {
            assert_eq!(key.verify(&forged), None, "{forged}");
        }
    }

    #[test]
    fn the_published_key_is_the_one_that_signs() {
        let key = key();
        let set = key.public_set();
        let coordinate = |name: &str| {
            BASE64
                .decode(set["keys"][0][name].as_str().unwrap())
                .unwrap()
        };
        let point = [vec![4], coordinate("x"), coordinate("y")].concat();
        let token = key.sign(&json!({})).unwrap();
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point);
        public
            .verify(signed.as_bytes(), &BASE64.decode(signature).unwrap())
            .unwrap();
        assert_eq!(set["keys"][0]["kid"], key.id.as_str());
    }
}
