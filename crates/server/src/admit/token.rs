//! Join tokens: `C1<SHA-256 of the authority's certificate>::<id>.<secret>`.
//!
//! Each is a Secret of the type that Kubernetes has for them, `bootstrap-token-<id>` in kube-system
//! (<https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>). It only admits
//! machines and gives no access to the API.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::resources::SECRETS;
use coracle_api::{Method, Object, ObjectKey, Reason, Request, Status, UserInfo};
use coracle_base::Timestamp;
use coracle_credentials::tls::{fingerprint, random_token};
use coracle_engine::{MemberRecord, Wants};
use coracle_peers::join::token::{ID_CHARS, JoinToken, SECRET_CHARS, VERSION, ca_hash};
use coracle_raft::MemberId;
use coracle_routes::types::{NewToken, Token, TokenList, TokenRequest};
use coracle_store::{Precondition, Transaction, View, Write};
use serde_json::{Value, json};

use crate::api_server::ApiServer;

const NAMESPACE: &str = "kube-system";
const PREFIX: &str = "bootstrap-token-";
const TYPE: &str = "bootstrap.kubernetes.io/token";
/// The use that makes a token one of these.
const USE: &str = "usage-coracle-join";
/// The same for a token that admits only workers.
const WORKER_USE: &str = "usage-coracle-join-worker";
/// How often it may still be used, where that is bounded.
const LEFT: &str = "coracle-uses-left";
/// The ids of the members that joined with it, separated by commas. They may repeat their join, and
/// the removal of one ends the token.
const JOINED: &str = "coracle-joined-members";
/// The member that made it, and the hash of the cluster's authority then. The token ends with
/// either. A thief could write the next generation's number into a Secret, but cannot know the next
/// hash.
const MAKER: &str = "coracle-member";
const AUTHORITY: &str = "coracle-authority";
/// How many tokens there are at most, and how long they live.
const TOKENS_MAX: usize = 1000;
const LIFE_MAX: Duration = Duration::from_hours(24 * 365);

/// Makes a token.
pub(crate) async fn create(
    api: &ApiServer,
    maker: MemberId,
    asked: &TokenRequest,
) -> Result<NewToken, Status> {
    let life = asked
        .ttl_seconds
        .map_or(Duration::from_hours(24), Duration::from_secs);
    if life.is_zero() || life > LIFE_MAX {
        return Err(Status::bad_request(format!(
            "a token must be valid for 1 to {} seconds",
            LIFE_MAX.as_secs()
        )));
    }
    if asked.uses == Some(0) {
        return Err(Status::bad_request("a token must allow at least one use"));
    }
    sweep(api).await;
    make_room(api).await?;
    let random = random_token().map_err(|error| Status::internal(error.to_string()))?;
    let id = &random[..ID_CHARS];
    let secret = &random[ID_CHARS..ID_CHARS + SECRET_CHARS];
    let expires = (api.replica.now().wall + life).rfc3339();
    let identity = api.keyring.identity();
    let ca = ca_hash(&identity.authority.certificate)
        .ok_or_else(|| Status::internal("the authority has no hash"))?;
    let usage = if asked.worker { WORKER_USE } else { USE };
    let mut data = json!({
        MAKER: maker.0.to_string(), AUTHORITY: ca,
        "token-id": id, "token-secret": secret, "expiration": expires, usage: "true",
        "description": asked.description.as_deref().unwrap_or("made by `coracle token create`"),
    });
    if let Some(uses) = asked.uses {
        data[LEFT] = uses.to_string().into();
    }
    let secret_object = json!({
        "kind": "Secret", "apiVersion": "v1", "type": TYPE, "stringData": data,
        "metadata": {"name": format!("{PREFIX}{id}"), "namespace": NAMESPACE},
    });
    ask(
        api,
        Request::new(Method::Post, path(""), admin()).json(secret_object),
    )
    .await?;
    Ok(NewToken {
        id: id.to_owned(),
        token: format!("{VERSION}{ca}::{id}.{secret}"),
        expires,
    })
}

/// Deletes the oldest spent token if there is no room for another. Until then a spent token stays,
/// for a join that was interrupted.
async fn make_room(api: &ApiServer) -> Result<(), Status> {
    let all: Vec<Value> = tokens(&api.replica.view()).collect();
    if all.len() < TOKENS_MAX {
        return Ok(());
    }
    let spent = all.iter().filter(|token| uses_left(token) == Some(0));
    let Some(oldest) = spent.min_by_key(|token| token["metadata"]["creationTimestamp"].as_str())
    else {
        let message =
            format!("there are {TOKENS_MAX} join tokens; revoke some with `coracle token revoke`");
        return Err(Status::failure(429, Some(Reason::TooManyRequests), message));
    };
    match delete(api, oldest).await {
        // A concurrent request has chosen the same token.
        Err(status) if status.code == 404 => Ok(()),
        outcome => outcome,
    }
}

/// The tokens, without their secrets.
pub(crate) fn list(api: &ApiServer) -> TokenList {
    let view = api.replica.view();
    let now = api.replica.now().wall;
    let tokens = tokens(&view)
        .filter(|token| !is_revoked(api, &view, token))
        .map(|token| {
            let expires = field(&token, "expiration");
            Token {
                id: field(&token, "token-id"),
                expired: is_over(&expires, now),
                expires,
                description: field(&token, "description"),
                uses_left: uses_left(&token),
                worker: field(&token, USE) != "true",
            }
        });
    TokenList {
        tokens: tokens.collect(),
    }
}

/// Revokes a token. Members that joined with it stay.
pub(crate) async fn revoke(api: &ApiServer, id: &str) -> Result<(), Status> {
    // The user may give the whole token.
    let id = JoinToken::parse(id).map_or_else(|| id.to_owned(), |token| token.credential);
    let id = id.split('.').next().unwrap_or_default();
    let known = tokens(&api.replica.view()).any(|token| field(&token, "token-id") == id);
    if !known {
        let message = format!("there is no join token {id:?}; `coracle token list` lists them");
        return Err(Status::failure(404, Some(Reason::NotFound), message));
    }
    ask(
        api,
        Request::new(Method::Delete, path(&format!("/{PREFIX}{id}")), admin()),
    )
    .await
    .map(drop)
}

/// A token that a joining machine has presented, and that is valid apart from its number of uses.
pub(super) struct Presented {
    stored: Arc<Object>,
    token: Value,
}

impl Presented {
    /// Checks the credential of a machine that joins as a worker, or as a full member.
    pub(super) fn check(
        api: &ApiServer,
        view: &View,
        credential: &str,
        is_worker: bool,
    ) -> Result<Self, Status> {
        let (id, secret) = credential.split_once('.').unwrap_or_default();
        let key = ObjectKey::new(SECRETS, NAMESPACE, &format!("{PREFIX}{id}"));
        let unknown = || {
            refused(
                "it is unknown: it is mistyped, expired long ago, or was revoked, perhaps by the removal of a member",
            )
        };
        let stored = view.object(&key).ok_or_else(unknown)?;
        let token = secret_of(stored)
            .filter(|token| !is_revoked(api, view, token))
            .ok_or_else(unknown)?;
        // Digests are compared, so that the time it takes says nothing about the secret.
        let is_equal =
            fingerprint(field(&token, "token-secret").as_bytes()) == fingerprint(secret.as_bytes());
        // A Secret without the field reads as an empty secret.
        if !is_equal || secret.is_empty() {
            return Err(unknown());
        }
        let expires = field(&token, "expiration");
        if is_over(&expires, api.replica.now().wall) {
            return Err(refused(&format!("it expired at {expires}")));
        }
        if !is_worker && field(&token, USE) != "true" {
            return Err(refused("it admits only workers, so join with --worker"));
        }
        Ok(Self {
            stored: Arc::clone(stored),
            token,
        })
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

fn refused(why: &str) -> Status {
    let message = format!(
        "the join token is refused: {why}; `coracle token create` on a member creates a new one"
    );
    Status::failure(401, Some(Reason::Unauthorized), message)
}

/// The Secrets that are join tokens.
fn tokens(view: &View) -> impl Iterator<Item = Value> {
    view.list(&SECRETS, Some(NAMESPACE))
        .filter(|object| object.key().name.starts_with(PREFIX))
        .filter_map(|object| secret_of(object))
}

/// An object as a request has it, if it is such a token.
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

/// The entries of a field that lists members. An unreadable field gives one empty entry, which is
/// no member's id.
fn member_ids(token: &Value, name: &str) -> Vec<String> {
    if has_field(token, name) {
        field(token, name).split(',').map(str::to_owned).collect()
    } else {
        Vec::new()
    }
}

/// A token with an unreadable expiry counts as expired.
fn is_over(expires: &str, now: Timestamp) -> bool {
    Timestamp::parse(expires).map_or(true, |expires| expires <= now)
}

/// Whether the keys were replaced since, or a member that made or used the token was removed.
///
/// The removed machine still knows the token, and could join again under a new key. A revocation
/// does not wait for the Secret's deletion.
fn is_revoked(api: &ApiServer, view: &View, token: &Value) -> bool {
    let identity = api.keyring.identity();
    if identity.generation() > 0
        && ca_hash(&identity.authority.certificate) != Some(field(token, AUTHORITY))
    {
        return true;
    }
    let is_member = |id: &String| {
        let record = id
            .parse()
            .ok()
            .and_then(|id| MemberRecord::find(view, MemberId(id)));
        record.is_some_and(|record| record.wants != Wants::Removed)
    };
    !member_ids(token, MAKER)
        .iter()
        .chain(&member_ids(token, JOINED))
        .all(is_member)
}

/// Removes expired and revoked tokens. Returns the ids of those that could otherwise still have
/// admitted a machine.
pub(crate) async fn sweep(api: &ApiServer) -> Vec<String> {
    let now = api.replica.now().wall;
    let view = api.replica.view();
    let is_expired = |token: &Value| is_over(&field(token, "expiration"), now);
    let ended: Vec<Value> = tokens(&view)
        .filter(|token| is_expired(token) || is_revoked(api, &view, token))
        .collect();
    let mut revoked = Vec::new();
    for token in &ended {
        // A token that stays is refused all the same, and the next sweep tries again.
        let _ = delete(api, token).await;
        if !is_expired(token) && uses_left(token) != Some(0) {
            revoked.push(field(token, "token-id"));
        }
    }
    revoked
}

async fn delete(api: &ApiServer, token: &Value) -> Result<(), Status> {
    let name = coracle_api::json::text(&token["metadata"], "name");
    ask(
        api,
        Request::new(Method::Delete, path(&format!("/{name}")), admin()),
    )
    .await
    .map(drop)
}

async fn ask(api: &ApiServer, request: Request) -> Result<Value, Status> {
    let response = api.respond(request).await;
    match response.failure() {
        Some(status) => Err(status),
        None => Ok(response.value()),
    }
}

fn path(rest: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/secrets{rest}")
}

fn admin() -> UserInfo {
    UserInfo::admin("system:coracle:join-tokens")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_taken_apart_and_anything_else_is_none() {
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
