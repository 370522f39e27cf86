//! One-time codes and the sessions that they are exchanged for. Both live in one member's memory,
//! so signing in does not need a majority.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use coracle_api::{Reason, Status, UserInfo};
use coracle_base::Timestamp;
use coracle_credentials::keyring::Credential;
use coracle_credentials::tls::{fingerprint, random_token};
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

/// Distinguishes a session token from other bearer tokens.
pub const TOKEN_PREFIX: &str = "dashboard.";
/// How long a link is valid. The user may have to click through the browser's certificate warning
/// first.
pub const LINK_LIFE: Duration = Duration::from_mins(5);
/// The maximum number of links and sessions per user. Creating another ends the one that expires
/// first.
const PER_USER_MAX: usize = 16;
/// The maximum number of links and sessions for all ServiceAccounts in a namespace. A per-user
/// limit is not enough, because a namespace's editor can create any number of ServiceAccounts.
const PER_NAMESPACE_MAX: usize = 128;
/// The maximum number of links and sessions per member. Each may hold a token of up to 16 KiB.
const SESSIONS_MAX: usize = 1024;

/// A user's dashboard session.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it holds a credential")]
pub struct Session {
    pub(super) user: UserInfo,
    /// The `Authorization` header that created the link. The session works only while that token is
    /// valid.
    pub(super) credential: Option<String>,
    /// The token or certificate that created the link. Revoking it ends the session.
    pub(super) made_by: Option<Credential>,
    pub(super) expires: Timestamp,
    /// Canceled when the session ends early.
    pub(super) ended: CancellationToken,
}

impl Session {
    pub fn new(user: UserInfo, credential: Option<String>, expires: Timestamp) -> Self {
        Self {
            user,
            credential,
            made_by: None,
            expires,
            ended: CancellationToken::new(),
        }
    }

    /// The user's namespace, if the user is a ServiceAccount.
    fn namespace(&self) -> Option<&str> {
        Some(
            self.user
                .name
                .strip_prefix("system:serviceaccount:")?
                .split_once(':')?
                .0,
        )
    }

    /// Completes when the session expires or ends early.
    pub(super) fn end(&self, now: Timestamp) -> impl Future<Output = ()> + Send + use<> {
        let end = tokio::time::timeout(
            self.expires.saturating_since(now),
            self.ended.clone().cancelled_owned(),
        );
        async move {
            let _ = end.await;
        }
    }
}

/// The digest of a secret. Looking up digests means that timing reveals nothing about the secret.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Secret {
    Code(String),
    Token(String),
}

/// A member's links and sessions, each with the time at which its secret expires.
#[derive(Default)]
pub struct Sessions(Mutex<BTreeMap<Secret, (Timestamp, Session)>>);

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    /// Returns a one-time code for a session. Fails with 429 if the member or the user's namespace
    /// has too many sessions.
    pub fn offer(&self, session: Session, now: Timestamp) -> Result<String, Status> {
        let code = random_token().map_err(Status::internal)?;
        let mut all = self.valid(now);
        let own = || {
            all.values()
                .filter(|(_, other)| other.user.name == session.user.name)
        };
        if own().count() >= PER_USER_MAX
            && let Some((_, first)) = own().min_by_key(|(until, _)| *until)
        {
            first.ended.cancel();
        } else if let Some(namespace) = session.namespace()
            && all
                .values()
                .filter(|(_, other)| other.namespace() == Some(namespace))
                .count()
                >= PER_NAMESPACE_MAX
        {
            let message = format!(
                "namespace {namespace:?} has {PER_NAMESPACE_MAX} dashboard sessions; sign out of one"
            );
            return Err(Status::failure(429, Some(Reason::TooManyRequests), message));
        } else if all.len() >= SESSIONS_MAX {
            let message = format!(
                "this member has {SESSIONS_MAX} dashboard sessions; sign out of one, or use another member"
            );
            return Err(Status::failure(429, Some(Reason::TooManyRequests), message));
        }
        all.insert(
            Secret::Code(fingerprint(code.as_bytes())),
            (session.expires.min(now + LINK_LIFE), session),
        );
        Ok(code)
    }

    /// Exchanges a code for the session's token. Each code works only once.
    pub fn redeem(&self, code: &str, now: Timestamp) -> Result<(String, Session), Status> {
        let token = random_token().map_err(Status::internal)?;
        let mut all = self.valid(now);
        let offered = all.remove(&Secret::Code(fingerprint(code.as_bytes())));
        let (_, session) =
            offered.ok_or_else(|| unauthorized("the link was used before, or it has expired"))?;
        all.insert(
            Secret::Token(fingerprint(token.as_bytes())),
            (session.expires, session.clone()),
        );
        Ok((token, session))
    }

    pub(super) fn find(&self, token: &str, now: Timestamp) -> Result<Session, Status> {
        let secret = Secret::Token(fingerprint(token.as_bytes()));
        let found = self
            .valid(now)
            .get(&secret)
            .map(|(_, session)| session.clone());
        found.ok_or_else(|| unauthorized("the session has ended"))
    }

    fn valid(&self, now: Timestamp) -> MutexGuard<'_, BTreeMap<Secret, (Timestamp, Session)>> {
        let mut all = self.0.lock();
        all.retain(|_, (until, session)| {
            // Cancel explicitly, because the timers of open streams do not advance while the
            // machine sleeps.
            if *until <= now {
                session.ended.cancel();
            }
            !session.ended.is_cancelled()
        });
        all
    }
}

fn unauthorized(message: &str) -> Status {
    Status::failure(401, Some(Reason::Unauthorized), message)
}
