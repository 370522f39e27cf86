//! The ServiceAccount tokens in a pod's projected volumes. The node requests them before it writes
//! the volumes, and renews them before they expire.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::typed::{AnyObject, ServiceAccountTokenProjection};
use coracle_api::{Method, Request, Response, UserInfo};
use coracle_base::{Collect as _, Instant, Now, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::RequestId;
use crate::context::{Context, Purpose};
use crate::spec::pod_spec::PodView;

/// The default lifetime of a token, in seconds.
const SECONDS_DEFAULT: i64 = 3600;
/// Like the kubelet, the node renews a token after this percentage of its lifetime, or after a day.
const REFRESH_PERCENT: u32 = 80;
const REFRESH_MAX: Duration = Duration::from_hours(24);
/// The delay after a failed token request.
const RETRY: Duration = Duration::from_secs(10);

/// The longest time for which a token is kept if the clocks of its issuer and this node disagree.
/// One of them is wrong, and the token may have expired as soon as that is corrected.
const SKEWED_REFRESH: Duration = Duration::from_secs(30);
/// Clocks disagree if they differ by more than this. That is less than the time that the shortest
/// token, of ten minutes, has left at its renewal.
const SKEW_MAX: Duration = Duration::from_mins(1);

/// Identifies a pod's token by its audience and its lifetime in seconds.
pub(crate) type TokenKey = (String, i64);

/// Why a token request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TokenError {
    /// The API server responded with an error.
    #[error("failed to fetch token: {message}")]
    Rejected { message: String },
    #[error("failed to fetch token: the response has no token")]
    Missing,
}

/// A token that is kept across restarts of the agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenCheckpoint {
    /// The audience, or empty for the API server.
    pub audience: String,
    /// The requested lifetime in seconds.
    pub seconds: i64,
    pub token: String,
    /// When the node received the token.
    pub since: Timestamp,
}

#[derive(Debug, Default)]
pub(crate) struct Tokens {
    by_key: BTreeMap<TokenKey, Token>,
}

#[derive(Debug)]
struct Token {
    text: Result<String, TokenError>,
    since: Timestamp,
    /// When to request the token again.
    due: Instant,
    in_flight: Option<RequestId>,
}

/// Returns the key of the token that a projection requests.
pub(crate) fn key_of(source: ServiceAccountTokenProjection<'_>) -> TokenKey {
    (
        source.audience().into(),
        source.expiration_seconds().unwrap_or(SECONDS_DEFAULT),
    )
}

impl Tokens {
    /// Restores checkpointed tokens. They are due for renewal immediately, because the cluster may
    /// have replaced its signing key.
    pub(super) fn restore(saved: Vec<TokenCheckpoint>, now: Now) -> Self {
        let token = |saved: TokenCheckpoint| {
            let key = (saved.audience, saved.seconds);
            (
                key,
                Token {
                    text: Ok(saved.token),
                    since: saved.since,
                    due: now.mono,
                    in_flight: None,
                },
            )
        };
        Self {
            by_key: saved.into_iter().map(token).collect_map(),
        }
    }

    /// Recomputes the renewal times, because tokens expire by the wall clock.
    pub(super) fn clock_jumped(&mut self, now: Now) {
        for ((_, seconds), token) in &mut self.by_key {
            token.due = token.due.min(due(*seconds, token.since, now));
        }
    }

    /// Makes every token due for renewal. Pending requests are abandoned, because their tokens may
    /// be signed with the old key.
    pub(super) fn renew(&mut self, now: Instant) {
        for token in self.by_key.values_mut() {
            token.due = now;
            token.in_flight = None;
        }
    }

    pub(super) fn checkpoint(&self) -> Vec<TokenCheckpoint> {
        let saved = |((audience, seconds), token): (&TokenKey, &Token)| {
            let text = token
                .text
                .as_ref()
                .ok()
                .filter(|text| !text.is_empty())?
                .clone();
            Some(TokenCheckpoint {
                audience: audience.clone(),
                seconds: *seconds,
                token: text,
                since: token.since,
            })
        };
        self.by_key.iter().filter_map(saved).collect()
    }

    /// Returns a token or the reason why its request failed, or `None` before the first response.
    pub(crate) fn text(&self, key: &TokenKey) -> Option<Result<Bytes, TokenError>> {
        match &self.by_key.get(key)?.text {
            Ok(text) if text.is_empty() => None,
            Ok(text) => Some(Ok(Bytes::from(text.clone()))),
            Err(cause) => Some(Err(cause.clone())),
        }
    }

    pub(super) fn next_wakeup(&self) -> Option<Instant> {
        self.by_key
            .values()
            .filter(|token| token.in_flight.is_none())
            .map(|token| token.due)
            .min()
    }

    /// Requests the tokens that are missing or due. Returns whether every token has been issued or
    /// denied.
    pub(super) fn request(&mut self, pod: &PodView, context: &mut Context<'_>) -> bool {
        for key in keys(pod) {
            let now = context.now;
            let unknown = || Token {
                text: Ok(String::new()),
                since: now.wall,
                due: now.mono,
                in_flight: None,
            };
            let token = self.by_key.entry(key.clone()).or_insert_with(unknown);
            if token.in_flight.is_none() && token.due <= now.mono {
                let user = UserInfo::node(&context.shared.config.name);
                token.in_flight =
                    Some(context.request(Purpose::Pod(pod.uid.clone()), request(pod, &key, user)));
            }
        }
        self.by_key.iter().all(|(key, _)| self.text(key).is_some())
    }

    /// Handles the response to a token request. Returns `false` if `id` is not one of those
    /// requests.
    pub(super) fn handle_response(&mut self, id: RequestId, response: &Response, now: Now) -> bool {
        let found = self
            .by_key
            .iter_mut()
            .find(|(_, token)| token.in_flight == Some(id));
        let Some(((_, seconds), token)) = found else {
            return false;
        };
        token.in_flight = None;
        let failure = response.failure().map(|status| status.message);
        let value = response.value();
        match (failure, value["status"]["token"].as_str()) {
            (None, Some(text)) if !text.is_empty() => {
                token.text = Ok(text.to_owned());
                token.since = now.wall;
                let issued = AnyObject(&value).metadata().creation_timestamp();
                let is_skewed =
                    |issued| issued + SKEW_MAX < now.wall || now.wall + SKEW_MAX < issued;
                token.due = now.mono
                    + if issued.is_some_and(is_skewed) {
                        SKEWED_REFRESH
                    } else {
                        refresh(*seconds)
                    };
            }
            (failure, _) => {
                let error = failure.map_or(TokenError::Missing, |message| TokenError::Rejected {
                    message,
                });
                // If the pod already has a token, it keeps using that one.
                if token.text.as_ref().map_or(true, String::is_empty) {
                    token.text = Err(error);
                }
                token.due = now.mono + RETRY;
            }
        }
        true
    }
}

/// Returns the time until a token with this lifetime is renewed.
fn refresh(seconds: i64) -> Duration {
    let lifetime = Duration::from_secs(seconds.unsigned_abs());
    (lifetime * REFRESH_PERCENT / 100).min(REFRESH_MAX)
}

/// Returns when to renew a token received at `since`. A token from the future is not valid yet, so
/// it is replaced immediately.
fn due(seconds: i64, since: Timestamp, now: Now) -> Instant {
    if since > now.wall {
        now.mono
    } else {
        now.mono + (since + refresh(seconds)).saturating_since(now.wall)
    }
}

/// Returns the tokens that the pod's volumes require.
fn keys(pod: &PodView) -> impl Iterator<Item = TokenKey> {
    let sources = pod
        .spec()
        .volumes()
        .flat_map(|volume| volume.projected().sources());
    sources
        .filter_map(|source| source.service_account_token().present())
        .map(key_of)
}

fn request(pod: &PodView, key: &TokenKey, user: UserInfo) -> Request {
    let (audience, seconds) = key;
    let path = format!(
        "/api/v1/namespaces/{}/serviceaccounts/{}/token",
        pod.namespace(),
        pod.service_account()
    );
    let audiences = if audience.is_empty() {
        Vec::new()
    } else {
        vec![audience]
    };
    let body = json!({
        "kind": "TokenRequest", "apiVersion": "authentication.k8s.io/v1",
        "spec": {
            "audiences": audiences,
            "expirationSeconds": seconds,
            "boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": pod.name(), "uid": pod.uid.to_string()},
        },
    });
    Request::new(Method::Post, path, user).json(body)
}
