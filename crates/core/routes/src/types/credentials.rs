//! Join tokens, users' certificates and the cluster's keys.

use serde::{Deserialize, Serialize};

use crate::parameters::boolean;
use crate::payload::{RawJson, flag, positive, text};

/// The options of a new join token.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenRequest {
    /// How long the token is valid: from one second to a year, and a day by default.
    #[serde(deserialize_with = "positive")]
    pub ttl_seconds: Option<u64>,
    /// How many machines may join with it: at least one, and any number by default.
    #[serde(deserialize_with = "positive")]
    pub uses: Option<u64>,
    /// Whether it admits only workers.
    #[serde(deserialize_with = "flag")]
    pub worker: bool,
    /// A note for the list of tokens.
    #[serde(deserialize_with = "text")]
    pub description: Option<String>,
}

/// A new join token. No other response shows its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// The part of the token that names it and is not secret.
    pub id: String,
    /// The whole token, for `coracle join --token`.
    pub token: String,
    /// When it expires, in RFC 3339.
    pub expires: String,
}

/// The join tokens that are not revoked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenList {
    /// The tokens, ordered by id.
    pub tokens: Vec<Token>,
}

/// A join token without its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    /// The part of the token that names it.
    pub id: String,
    /// When it expires, in RFC 3339.
    pub expires: String,
    /// Whether that time has passed on the member's clock.
    pub expired: bool,
    /// The note of the user who created it.
    pub description: String,
    /// How many more machines may join with it; `None` without a limit.
    pub uses_left: Option<u64>,
    /// Whether it admits only workers.
    pub worker: bool,
}

/// Names a user to revoke.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RevocationParameters {
    /// The name, of 1 to 512 bytes. It is required.
    pub name: String,
    /// Whether to revoke a name that the cluster has no record of.
    #[serde(deserialize_with = "boolean")]
    pub force: Option<bool>,
}

/// Names a join token.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TokenParameters {
    /// The token's id. The whole token works too, but puts its secret into a URL. It is required.
    pub id: String,
}

/// A machine's request to join.
#[derive(Debug)]
pub enum JoinRequest {}

impl RawJson for JoinRequest {
    const TYPE_NAME: &'static str = "coracle_peers::Application";
}

/// The identity and the credentials of an admitted machine.
#[derive(Debug)]
pub enum JoinResponse {}

impl RawJson for JoinResponse {
    const TYPE_NAME: &'static str = "coracle_peers::Admission";
}

/// A request for a user's client certificate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UserRequest {
    /// How long the certificate is valid: 1 to 3,650 days, and 365 by default.
    #[serde(deserialize_with = "positive")]
    pub days: Option<u64>,
    /// The user's name, which is required. It has 1 to 512 bytes and does not begin with `system:`.
    #[serde(deserialize_with = "text")]
    pub user: Option<String>,
    /// The user's group.
    #[serde(deserialize_with = "text")]
    pub group: Option<String>,
    /// A certificate signing request in PEM, which is required. Only its public key counts.
    #[serde(deserialize_with = "text")]
    pub request: Option<String>,
}

/// A user's client certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCertificate {
    /// The certificate in PEM.
    pub certificate: String,
    /// When it expires, in RFC 3339.
    pub expires: String,
}

/// The administrator's credentials after the keys were replaced. The caller's own no longer work.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewCredentials {
    /// The new CA's certificate in PEM.
    pub ca_certificate: String,
    /// The responding member's new admin token.
    pub token: String,
}
