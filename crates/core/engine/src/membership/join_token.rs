//! Join tokens: `C1<SHA-256 of the CA certificate>::<id>.<secret>`.
//!
//! Each token is stored as a Kubernetes bootstrap token Secret, `bootstrap-token-<id>` in
//! kube-system (<https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>). It
//! only admits machines and gives no access to the API. Tokens are created and deleted through API
//! requests, which this module builds and the driver sends.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::resources::SECRETS;
use coracle_api::{Method, Object, ObjectKey, Reason, Request, Status, UserInfo};
use coracle_base::Timestamp;
use coracle_raft::MemberId;
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::{Value, json};

use crate::credentials::{Keys, digest};
use crate::{MemberRecord, Wants};

/// The prefix that gives the version of the format.
const VERSION: &str = "C1";
const NAMESPACE: &str = "kube-system";
const PREFIX: &str = "bootstrap-token-";
const TYPE: &str = "bootstrap.kubernetes.io/token";
/// The usage that makes a bootstrap token a join token.
const USE: &str = "usage-coracle-join";
/// The usage of a token that admits only workers.
const WORKER_USE: &str = "usage-coracle-join-worker";
/// The remaining uses of a token that has a limit.
const LEFT: &str = "coracle-uses-left";
/// The ids of the members that joined with the token, separated by commas. They may repeat their
/// join, and the removal of one revokes the token.
const JOINED: &str = "coracle-joined-members";
/// The member that created the token, and the hash of the cluster's CA at that time. Removing the
/// member or replacing the CA revokes the token. An attacker could write the next generation's
/// number into a Secret, but cannot predict the next hash.
const CREATOR: &str = "coracle-member";
const CA_HASH: &str = coracle_api::cluster::migration::CA_HASH;
const ID_CHARS: usize = 6;
const SECRET_CHARS: usize = 16;
/// The maximum number of tokens in a cluster, and a token's maximum lifetime.
const TOKENS_MAX: usize = 1000;
const TTL_MAX: Duration = Duration::from_hours(24 * 365);
const TTL_DEFAULT: Duration = Duration::from_hours(24);

/// A parsed token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// The SHA-256 of the CA certificate, in hexadecimal.
    pub ca: String,
    /// The secret that a joining machine presents: `<id>.<secret>`.
    pub credential: String,
}

impl JoinToken {
    /// Parses a token, or returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (ca, credential) = text.trim().strip_prefix(VERSION)?.split_once("::")?;
        let (id, secret) = credential.split_once('.')?;
        let is_plain = |text: &str, length| {
            text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        let is_valid = is_plain(ca, 64) && is_plain(id, ID_CHARS) && is_plain(secret, SECRET_CHARS);
        is_valid.then(|| Self {
            ca: ca.to_owned(),
            credential: credential.to_owned(),
        })
    }
}

/// The options of a new token.
#[derive(Debug, Default)]
pub struct TokenOptions {
    /// How long the token is valid: at most a year, and a day by default.
    pub ttl: Option<Duration>,
    /// How many machines may join with it: at least one, and any number by default.
    pub uses: Option<u64>,
    /// Whether it admits only workers.
    pub is_for_workers: bool,
    /// A note for the list of tokens.
    pub description: Option<String>,
}

/// A token that is valid once the API server has accepted `request`.
#[derive(Debug)]
pub struct NewToken {
    /// The request that creates the token's Secret.
    pub request: Request,
    /// The public part, by which an administrator revokes the token.
    pub id: String,
    /// The whole token, for the joining machine.
    pub token: String,
    /// When the token expires, in RFC 3339.
    pub expires: String,
}

impl TokenOptions {
    /// Fails with 400 for a value that is out of range.
    pub fn check(&self) -> Result<(), Status> {
        if self.ttl.is_some_and(|ttl| ttl.is_zero() || ttl > TTL_MAX) {
            return Err(Status::bad_request(format!(
                "a token must be valid for 1 to {} seconds",
                TTL_MAX.as_secs()
            )));
        }
        if self.uses == Some(0) {
            return Err(Status::bad_request("a token must allow at least one use"));
        }
        Ok(())
    }

    /// Creates a token on behalf of member `maker`. `random` provides its ID and its secret.
    ///
    /// # Panics
    ///
    /// If `random` has fewer than 22 ASCII characters.
    pub fn issue(
        self,
        maker: MemberId,
        keys: &impl Keys,
        now: Timestamp,
        random: &str,
    ) -> Result<NewToken, Status> {
        self.check()?;
        let id = &random[..ID_CHARS];
        let secret = &random[ID_CHARS..ID_CHARS + SECRET_CHARS];
        let expires = (now + self.ttl.unwrap_or(TTL_DEFAULT)).rfc3339();
        let usage = if self.is_for_workers { WORKER_USE } else { USE };
        let ca = keys
            .ca_hash()
            .ok_or_else(|| Status::internal("the CA certificate has no hash"))?;
        let mut data = json!({
            CREATOR: maker.0.to_string(),
            CA_HASH: ca,
            "token-id": id,
            "token-secret": secret,
            "expiration": expires,
            usage: "true",
            "description": self.description.as_deref().unwrap_or("made by `coracle token create`"),
        });
        if let Some(uses) = self.uses {
            data[LEFT] = uses.to_string().into();
        }
        let object = json!({
            "kind": "Secret",
            "apiVersion": "v1",
            "type": TYPE,
            "metadata": {"name": format!("{PREFIX}{id}"), "namespace": NAMESPACE},
            "stringData": data,
        });
        Ok(NewToken {
            request: Request::new(Method::Post, secrets_path(), admin()).json(object),
            id: id.to_owned(),
            token: format!("{VERSION}{ca}::{id}.{secret}"),
            expires,
        })
    }
}

/// Returns a request that deletes the oldest used-up token, if there is no room for a new one.
/// Until then, a used-up token is kept so that an interrupted join can be repeated.
///
/// # Errors
/// Fails with 429 if there is no room, and every token has uses left.
pub fn make_room(view: &View) -> Result<Option<Request>, Status> {
    let all: Vec<Value> = tokens(view).collect();
    if all.len() < TOKENS_MAX {
        return Ok(None);
    }
    let spent = all.iter().filter(|token| uses_left(token) == Some(0));
    let Some(oldest) = spent.min_by_key(|token| token["metadata"]["creationTimestamp"].as_str())
    else {
        let message =
            format!("there are {TOKENS_MAX} join tokens; revoke some with `coracle token revoke`");
        return Err(Status::failure(429, Some(Reason::TooManyRequests), message));
    };
    Ok(Some(deletion(name_of(oldest))))
}

/// A token without its secret.
#[derive(Debug)]
pub struct ListedToken {
    /// The public part of the token.
    pub id: String,
    /// When the token expires, as its Secret has it.
    pub expires: String,
    /// Whether that time has passed, or cannot be read.
    pub is_expired: bool,
    /// The note from the token's creator.
    pub description: String,
    /// `None` for a token without a limit.
    pub uses_left: Option<u64>,
    /// Whether it admits only workers.
    pub is_for_workers: bool,
}

/// The tokens that are not revoked.
pub fn list(view: &View, keys: &impl Keys, now: Timestamp) -> Vec<ListedToken> {
    tokens(view)
        .filter(|token| !is_revoked(view, keys, token))
        .map(|token| ListedToken {
            id: field(&token, "token-id"),
            expires: field(&token, "expiration"),
            is_expired: is_expired(&token, now),
            description: field(&token, "description"),
            uses_left: uses_left(&token),
            is_for_workers: field(&token, USE) != "true",
        })
        .collect()
}

/// The request that revokes a token, given its id or the whole token. Members that joined with it
/// stay.
///
/// # Errors
/// Fails with 404 if the view has no such token.
pub fn revocation(view: &View, id: &str) -> Result<Request, Status> {
    // Strip the secret, so that it cannot appear in the error message.
    let id = JoinToken::parse(id).map_or_else(|| id.to_owned(), |token| token.credential);
    let id = id.split('.').next().unwrap_or_default();
    if !tokens(view).any(|token| field(&token, "token-id") == id) {
        let message = format!("there is no join token {id:?}; `coracle token list` lists them");
        return Err(Status::failure(404, Some(Reason::NotFound), message));
    }
    Ok(deletion(&format!("{PREFIX}{id}")))
}

/// An expired or revoked token whose Secret still exists.
#[derive(Debug)]
pub struct StaleToken {
    pub id: String,
    /// Whether it could still admit a machine if it were not revoked.
    pub was_usable: bool,
    /// The request that deletes its Secret.
    pub deletion: Request,
}

/// Returns the expired and revoked tokens. Members reject them whether or not they are deleted.
pub fn stale(view: &View, keys: &impl Keys, now: Timestamp) -> Vec<StaleToken> {
    tokens(view)
        .filter(|token| is_expired(token, now) || is_revoked(view, keys, token))
        .map(|token| StaleToken {
            id: field(&token, "token-id"),
            was_usable: !is_expired(&token, now) && uses_left(&token) != Some(0),
            deletion: deletion(name_of(&token)),
        })
        .collect()
}

/// A token that a joining machine has presented, and that is neither expired nor revoked.
pub(super) struct Presented {
    stored: Arc<Object>,
    token: Value,
}

impl Presented {
    /// Looks up the token of a machine's credential, and checks the secret.
    pub(super) fn check(
        view: &View,
        keys: &impl Keys,
        now: Timestamp,
        credential: &str,
    ) -> Result<Self, Status> {
        let (id, secret) = credential.split_once('.').unwrap_or_default();
        let key = ObjectKey::new(SECRETS, NAMESPACE, &format!("{PREFIX}{id}"));
        // Missing, revoked and wrong tokens all get the same error, so that a guess reveals
        // nothing.
        let unknown = || {
            refused(
                "it is unknown: it is mistyped, expired long ago, or was revoked, perhaps by the removal of a member",
            )
        };
        let stored = view.object(&key).ok_or_else(unknown)?;
        let token = secret_of(stored)
            .filter(|token| !is_revoked(view, keys, token))
            .ok_or_else(unknown)?;
        // Compare digests, so that the comparison's timing does not leak the secret.
        let is_equal = digest(&field(&token, "token-secret")) == digest(secret);
        // A Secret without the field reads as an empty secret.
        if !is_equal || secret.is_empty() {
            return Err(unknown());
        }
        if is_expired(&token, now) {
            let expires = field(&token, "expiration");
            return Err(refused(&format!("it expired at {expires}")));
        }
        Ok(Self {
            stored: Arc::clone(stored),
            token,
        })
    }

    /// Fails for a token that admits only workers.
    pub(super) fn check_admits_full_members(&self) -> Result<(), Status> {
        if field(&self.token, USE) == "true" {
            Ok(())
        } else {
            Err(refused("it admits only workers, so join with --worker"))
        }
    }

    /// The transaction that counts a member's use of the token. It is empty if the member has used
    /// the token before.
    pub(super) fn spend(self, member: MemberId) -> Result<Transaction, Status> {
        let Self { stored, mut token } = self;
        let id = member.0.to_string();
        let mut joined = member_ids(&token, JOINED);
        if joined.contains(&id) {
            return Ok(Transaction::default());
        }
        if let Some(left) = uses_left(&token) {
            let left = left
                .checked_sub(1)
                .ok_or_else(|| refused("it has no uses left"))?;
            token["data"][LEFT] = STANDARD.encode(left.to_string()).into();
        }
        joined.push(id);
        token["data"][JOINED] = STANDARD.encode(joined.join(",")).into();
        let key = stored.key();
        let body = Object::body_of(&mut token);
        Ok(Transaction {
            preconditions: vec![Precondition::At(key.clone(), stored.revision())],
            writes: vec![Write::Put {
                key: key.clone(),
                body,
                attributes: stored.attributes().clone(),
            }],
            ..Transaction::default()
        })
    }
}

fn refused(reason: &str) -> Status {
    let message = format!(
        "the join token is refused: {reason}; `coracle token create` on a member creates a new one"
    );
    Status::failure(401, Some(Reason::Unauthorized), message)
}

/// The Secrets that are join tokens.
fn tokens(view: &View) -> impl Iterator<Item = Value> {
    view.list(&SECRETS, Some(NAMESPACE))
        .filter(|object| object.key().name.starts_with(PREFIX))
        .filter_map(|object| secret_of(object))
}

/// The Secret as the API shows it, if it is a join token.
fn secret_of(object: &Object) -> Option<Value> {
    let resource = coracle_api::registry::Registry::builtin();
    let resource = resource.by_group_resource(&SECRETS)?;
    let value = object.value(Some(&resource.gvk));
    (value["type"] == TYPE
        && [USE, WORKER_USE]
            .iter()
            .any(|usage| field(&value, usage) == "true"))
    .then_some(value)
}

fn field(token: &Value, name: &str) -> String {
    let encoded = token["data"][name].as_str().unwrap_or_default();
    STANDARD
        .decode(encoded)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .unwrap_or_default()
}

fn has_field(token: &Value, name: &str) -> bool {
    !token["data"][name].is_null()
}

/// `None` for a token without a limit. An unreadable number counts as zero.
fn uses_left(token: &Value) -> Option<u64> {
    has_field(token, LEFT).then(|| field(token, LEFT).parse().unwrap_or(0))
}

/// Parses a field that lists member IDs. An unreadable field yields one empty entry, which matches
/// no member.
fn member_ids(token: &Value, name: &str) -> Vec<String> {
    if has_field(token, name) {
        field(token, name).split(',').map(str::to_owned).collect()
    } else {
        Vec::new()
    }
}

/// A token with an unreadable expiry counts as expired.
fn is_expired(token: &Value, now: Timestamp) -> bool {
    Timestamp::parse(&field(token, "expiration")).map_or(true, |expires| expires <= now)
}

/// Whether the keys have been replaced since the token was created, or a member that created or
/// used it was removed.
///
/// The removed machine still knows the token, and could join again under a new key. A revocation
/// does not wait for the Secret's deletion.
fn is_revoked(view: &View, keys: &impl Keys, token: &Value) -> bool {
    if keys.generation() > 0 && keys.ca_hash() != Some(field(token, CA_HASH)) {
        return true;
    }
    let is_member = |id: &String| {
        let record = id
            .parse()
            .ok()
            .and_then(|id| MemberRecord::find(view, MemberId(id)));
        record.is_some_and(|record| record.wants != Wants::Removed)
    };
    !member_ids(token, CREATOR)
        .iter()
        .chain(&member_ids(token, JOINED))
        .all(is_member)
}

fn name_of(token: &Value) -> &str {
    coracle_api::json::text(&token["metadata"], "name")
}

fn deletion(name: &str) -> Request {
    let path = format!("{}/{name}", secrets_path());
    Request::new(Method::Delete, path, admin())
}

fn secrets_path() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/secrets")
}

fn admin() -> UserInfo {
    UserInfo::admin("system:coracle:join-tokens")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_well_formed_token_is_parsed() {
        let ca = "0".repeat(64);
        let text = format!("C1{ca}::abc123.0123456789abcdef\n");
        let token = JoinToken::parse(&text).unwrap();
        assert_eq!(
            (token.ca, token.credential.as_str()),
            (ca.clone(), "abc123.0123456789abcdef")
        );
        for wrong in [
            String::new(),
            format!("C2{ca}::abc123.0123456789abcdef"),
            format!("C1{ca}::abc123"),
            format!("C1{}::abc123.0123456789abcdef", &ca[1..]),
            format!("C1{ca}::abc12/.0123456789abcdef"),
            format!("C1{ca}::abc123.0123456789abcde"),
        ] {
            assert_eq!(JoinToken::parse(&wrong), None, "{wrong}");
        }
    }
}
