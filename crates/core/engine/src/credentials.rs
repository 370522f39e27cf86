//! Which credentials a cluster accepts, and the updates that revoke them.
//!
//! The replicated state has four kinds of objects for this, beside the cluster's record: the
//! newest keys, the users, the revocations, and the digest of each member's admin token. No API
//! serves them.
//! An object that cannot be decoded never counts as absent: see [`Unreadable`].
//!
//! This module does no cryptography beyond hashing. The driver supplies the key material through
//! [`Keys`], and verifies signatures before it makes a [`Credential`].

mod replacement;
mod revocations;
pub(crate) mod stored;
mod trust;
mod users;

use std::fmt;

use coracle_api::{Reason, Revision, Status};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

pub use replacement::{NextKeys, ReplaceKeys};
pub use revocations::RevokeUser;
pub(crate) use revocations::revoke_member;
pub use trust::{KeyHolder, Trust};
pub use users::{RecordUser, check_user_is_known};

/// How many attempts are made to revoke a user or to replace the keys, if other clients keep
/// writing.
const ATTEMPTS: u32 = 5;

/// A member's key material: the cluster's keys of one generation, and its own admin token.
pub trait Keys: Sized {
    /// The cluster's keys as the replicated state stores them after a replacement.
    type Replacement: Serialize + DeserializeOwned;
    /// Why keys cannot be generated or loaded.
    type Error: fmt::Display;

    /// How many replacements led to these keys.
    fn generation(&self) -> u64;
    /// The generation of stored keys.
    fn generation_of(replacement: &Self::Replacement) -> u64;
    /// The member's admin token.
    fn admin_token(&self) -> &str;
    /// The SHA-256 of the CA certificate in hexadecimal, which join tokens pin. `None` if the
    /// certificate cannot be parsed.
    fn ca_hash(&self) -> Option<String>;
    /// The member's key material after a replacement, with a new admin token.
    fn replaced_by(&self, replacement: Self::Replacement) -> Result<Self, Self::Error>;
}

/// A token or certificate that a member has verified. A revocation can invalidate it later.
#[derive(Clone, Debug)]
pub struct Credential {
    generation: u64,
    holder: Holder,
}

/// The kind of a credential, and the facts that decide whether it is revoked.
#[derive(Clone, Debug)]
pub enum Holder {
    /// An admin token, by its SHA-256 in hexadecimal.
    Administrator(String),
    /// A client certificate.
    User {
        /// The certificate's common name.
        name: String,
        /// The store's revision when the certificate was signed.
        signed_at: Revision,
    },
    /// A signed token of a ServiceAccount.
    ServiceAccount,
}

impl Credential {
    /// A credential that these keys have verified.
    pub fn new(keys: &impl Keys, holder: Holder) -> Self {
        Self {
            generation: keys.generation(),
            holder,
        }
    }

    /// Whether this is a client certificate.
    pub fn is_certificate(&self) -> bool {
        matches!(self.holder, Holder::User { .. })
    }
}

/// A stored object that cannot be decoded. The member rejects every credential that the object
/// might have revoked.
///
/// Replacing the keys repairs either case. It rewrites both the keys and the revocations, and
/// invalidates all credentials that they could have revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// The list of revoked users.
    #[error(
        "the cluster's list of revoked users cannot be read, so all client certificates are refused; \
         run `coracle keys replace` on a member, and add the users again"
    )]
    Revocations,
    /// The newest keys.
    #[error(
        "the cluster's newest keys cannot be read, so each member accepts only its own administrator's token; \
         run `coracle keys replace` on a member"
    )]
    Keys,
}

impl From<Unreadable> for Status {
    fn from(unreadable: Unreadable) -> Self {
        Self::failure(
            401,
            Some(Reason::Unauthorized),
            format!("Unauthorized: {unreadable}"),
        )
    }
}

/// The 401 for a revoked credential.
pub fn revoked() -> Status {
    Status::failure(
        401,
        Some(Reason::Unauthorized),
        "Unauthorized: the credential was revoked",
    )
}

/// The SHA-256 of a secret, in hexadecimal. The time that it takes to compare two digests reveals
/// nothing about the secrets.
pub fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

fn contended() -> Status {
    Status::failure(
        409,
        Some(Reason::Conflict),
        "other clients keep changing the cluster's credentials; try again",
    )
}
