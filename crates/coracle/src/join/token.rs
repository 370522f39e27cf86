//! Join tokens: `C1<SHA-256 of the authority's certificate>::<id>.<secret>`.
//!
//! Each is a Secret of the type that Kubernetes has for them, `bootstrap-token-<id>` in kube-system
//! (<https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>). It only admits machines and gives no access to the
//! API.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::resources::SECRETS;
use coracle_api::{Method, Object, ObjectKey, Reason, Request, Status, UserInfo};
use coracle_base::Timestamp;
use coracle_engine::{MemberRecord, Wants};
use coracle_raft::MemberId;
use coracle_store::View;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use crate::api_server::ApiServer;
use crate::tls::{fingerprint, random_token};

/// The first letters, which say the version.
const VERSION: &str = "C1";
const NAMESPACE: &str = "kube-system";
const PREFIX: &str = "bootstrap-token-";
const TYPE: &str = "bootstrap.kubernetes.io/token";
/// The use that makes a token one of these.
const USE: &str = "usage-coracle-join";
/// The same for a token that admits only workers.
const WORKER_USE: &str = "usage-coracle-join-worker";
/// How often it may still be used, where that is bounded.
const LEFT: &str = "coracle-uses-left";
/// The member that made it, and the hash of the cluster's authority then. The token ends with either.
/// A thief could write the next generation's number into a Secret, but cannot know the next hash.
const MAKER: &str = "coracle-member";
const AUTHORITY: &str = "coracle-authority";
const ID_CHARS: usize = 6;
const SECRET_CHARS: usize = 16;
/// How many tokens there are at most, and how long they live.
const TOKENS_MAX: usize = 1000;
const LIFE_MAX: Duration = Duration::from_hours(24 * 365);
/// The attempts to count a use while other machines join.
const TRIES: u32 = 20;

/// A token, taken apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinToken {
    /// The SHA-256 of the authority's certificate, in hexadecimal.
    pub(crate) ca: String,
    /// The secret that a joining machine presents.
    pub(crate) credential: String,
}

impl JoinToken {
    /// Takes a text apart; none when it is no such token.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (ca, credential) = text.trim().strip_prefix(VERSION)?.split_once("::")?;
        let (id, secret) = credential.split_once('.')?;
        let plain = |text: &str, length| text.len() == length && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let sound = plain(ca, 64) && plain(id, ID_CHARS) && plain(secret, SECRET_CHARS);
        sound.then(|| Self { ca: ca.to_owned(), credential: credential.to_owned() })
    }
}

/// The hash by which a token pins an authority.
pub(crate) fn ca_hash(certificate: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    Some(fingerprint(&der))
}

/// Makes a token: `ttlSeconds`, and where they are bounded `uses`; `worker` admits only workers; `description` is for people.
pub(crate) async fn create(api: &ApiServer, maker: MemberId, asked: &Value) -> Result<Value, Status> {
    let life = match &asked["ttlSeconds"] {
        Value::Null => Duration::from_hours(24),
        seconds => Duration::from_secs(seconds.as_u64().unwrap_or(0)),
    };
    if life.is_zero() || life > LIFE_MAX {
        return Err(Status::bad_request(format!("a token must be valid for 1 to {} seconds", LIFE_MAX.as_secs())));
    }
    let uses = match &asked["uses"] {
        Value::Null => None,
        uses => match uses.as_u64().filter(|uses| *uses > 0) {
            Some(uses) => Some(uses),
            None => return Err(Status::bad_request("a token must allow at least one use")),
        },
    };
    sweep(api).await;
    if tokens(&api.replica.view()).count() >= TOKENS_MAX {
        let message = format!("there are {TOKENS_MAX} join tokens; revoke some with `coracle token revoke`");
        return Err(Status::failure(429, Some(Reason::TooManyRequests), message));
    }
    let random = random_token().map_err(|error| Status::internal(error.to_string()))?;
    let (id, secret) = (&random[..ID_CHARS], &random[ID_CHARS..ID_CHARS + SECRET_CHARS]);
    let expires = (api.replica.now().wall + life).rfc3339();
    let identity = api.keyring.identity();
    let ca = ca_hash(&identity.authority.certificate).ok_or_else(|| Status::internal("the authority has no hash"))?;
    let usage = match asked["worker"] {
        Value::Bool(true) => WORKER_USE,
        Value::Bool(false) | Value::Null => USE,
        _ => return Err(Status::bad_request("`worker` must be true or false")),
    };
    let mut data = json!({
        MAKER: maker.0.to_string(), AUTHORITY: ca,
        "token-id": id, "token-secret": secret, "expiration": expires, usage: "true",
        "description": asked["description"].as_str().unwrap_or("made by `coracle token create`"),
    });
    if let Some(uses) = uses {
        data[LEFT] = uses.to_string().into();
    }
    let secret_object = json!({
        "kind": "Secret", "apiVersion": "v1", "type": TYPE, "stringData": data,
        "metadata": {"name": format!("{PREFIX}{id}"), "namespace": NAMESPACE},
    });
    ask(api, Request::new(Method::Post, path(""), admin()).json(secret_object)).await?;
    Ok(json!({ "id": id, "token": format!("{VERSION}{ca}::{id}.{secret}"), "expires": expires }))
}

/// The tokens, without their secrets.
pub(crate) fn list(api: &ApiServer) -> Value {
    let view = api.replica.view();
    let now = api.replica.now().wall;
    let tokens = tokens(&view).filter(|token| !is_revoked(api, &view, token)).map(|token| {
        let expires = field(&token, "expiration");
        json!({
            "id": field(&token, "token-id"), "expires": expires, "expired": is_over(&expires, now),
            "description": field(&token, "description"), "usesLeft": field(&token, LEFT).parse::<u64>().ok(),
            "worker": field(&token, USE) != "true",
        })
    });
    json!({ "tokens": tokens.collect::<Vec<_>>() })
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
    ask(api, Request::new(Method::Delete, path(&format!("/{PREFIX}{id}")), admin())).await.map(drop)
}

/// Checks a credential and counts one use.
pub(super) async fn spend(api: &ApiServer, credential: &str, is_worker: bool) -> Result<(), Status> {
    for _ in 0..TRIES {
        let view = api.replica.view();
        let mut token = check(api, &view, credential)?;
        if !is_worker && field(&token, USE) != "true" {
            return Err(refused("it admits only workers, so join with --worker"));
        }
        let Ok(left) = field(&token, LEFT).parse::<u64>() else { return Ok(()) };
        token["data"][LEFT] = STANDARD.encode((left - 1).to_string()).into();
        let name = token["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let put = Request::new(Method::Put, path(&format!("/{name}")), admin()).json(token);
        match ask(api, put).await {
            Err(status) if status.code == 409 => {}
            Err(status) if status.code == 404 => return Err(refused("it was revoked")),
            outcome => return outcome.map(drop),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err(Status::failure(503, Some(Reason::ServiceUnavailable), "too many machines join at once; try again"))
}

/// The token's Secret, if the token is valid.
fn check(api: &ApiServer, view: &View, credential: &str) -> Result<Value, Status> {
    let (id, secret) = credential.split_once('.').unwrap_or_default();
    let key = ObjectKey::new(SECRETS, NAMESPACE, &format!("{PREFIX}{id}"));
    let unknown = || refused("it is unknown: it is mistyped, was revoked, or expired long ago");
    let object = view.object(&key).ok_or_else(unknown)?;
    let token = secret_of(object).filter(|token| !is_revoked(api, view, token)).ok_or_else(unknown)?;
    // Digests are compared, so that the time it takes says nothing about the secret.
    if fingerprint(field(&token, "token-secret").as_bytes()) != fingerprint(secret.as_bytes()) {
        return Err(unknown());
    }
    let expires = field(&token, "expiration");
    if is_over(&expires, api.replica.now().wall) {
        return Err(refused(&format!("it expired at {expires}")));
    }
    if field(&token, LEFT) == "0" {
        return Err(refused("it has no uses left"));
    }
    Ok(token)
}

fn refused(why: &str) -> Status {
    let message = format!("the join token is refused: {why}; `coracle token create` on a member creates a new one");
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
    (value["type"] == TYPE && [USE, WORKER_USE].iter().any(|usage| field(&value, usage) == "true")).then_some(value)
}

fn field(token: &Value, name: &str) -> String {
    let encoded = token["data"][name].as_str().unwrap_or_default();
    STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default()
}

/// A token with an unreadable expiry counts as expired.
fn is_over(expires: &str, now: Timestamp) -> bool {
    Timestamp::parse(expires).map_or(true, |expires| expires <= now)
}

/// Whether the token's maker was removed, or the keys were replaced since. So a revocation does not wait for the Secret's deletion.
fn is_revoked(api: &ApiServer, view: &View, token: &Value) -> bool {
    let (identity, maker) = (api.keyring.identity(), MemberId(field(token, MAKER).parse().unwrap_or(0)));
    (identity.generation() > 0 && ca_hash(&identity.authority.certificate) != Some(field(token, AUTHORITY)))
        || MemberRecord::find(view, maker).is_some_and(|maker| maker.wants == Wants::Removed)
}

/// Removes expired and revoked tokens.
pub(crate) async fn sweep(api: &ApiServer) {
    let now = api.replica.now().wall;
    let expired: Vec<String> = tokens(&api.replica.view())
        .filter(|token| is_over(&field(token, "expiration"), now) || is_revoked(api, &api.replica.view(), token))
        .filter_map(|token| Some(token["metadata"]["name"].as_str()?.to_owned()))
        .collect();
    for name in expired {
        let _ = ask(api, Request::new(Method::Delete, path(&format!("/{name}")), admin())).await;
    }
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
        assert_eq!((token.ca, token.credential.as_str()), (ca.clone(), "abc123.0123456789abcdef"));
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
