//! One-time codes, and the sessions that they become. Both live in one member's memory, so signing
//! in needs no majority.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use coracle_api::{Reason, Status, UserInfo};
use coracle_base::Timestamp;
use coracle_credentials::keyring::Credential;
use coracle_credentials::tls::{fingerprint, random_token};
use tokio_util::sync::CancellationToken;

/// Tells a session's token from other bearer tokens.
pub const TOKEN_PREFIX: &str = "dashboard.";
/// How long a link works. The user may have to pass the browser's certificate warning first.
pub const LINK_LIFE: Duration = Duration::from_mins(5);
/// Links and sessions of one user. One more ends the one that expires first.
const PER_USER_MAX: usize = 16;
/// Links and sessions of the ServiceAccounts of one namespace, whose editor can create any number
/// of them.
const PER_NAMESPACE_MAX: usize = 128;
/// Links and sessions of a member. Each may keep a token of 16 KiB.
const SESSIONS_MAX: usize = 1024;

/// A user's stay in the dashboard.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it holds a credential")]
pub struct Session {
    pub(super) user: UserInfo,
    /// The `Authorization` header that made the link. The session works only while that token is
    /// valid.
    pub(super) credential: Option<String>,
    /// The token or certificate that made the link. Its revocation ends the session.
    pub(super) made_by: Option<Credential>,
    pub(super) expires: Timestamp,
    /// Cancelled when the session ends early.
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

/// A secret as its digest, so that the time of a lookup reveals nothing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Secret {
    Code(String),
    Token(String),
}

/// The links and sessions of a member, each with the end of its secret's validity.
#[derive(Default)]
pub struct Sessions(Mutex<BTreeMap<Secret, (Timestamp, Session)>>);

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    /// Gives the one-time code for a session; 429 when the member or the user's namespace has too
    /// many.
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

    /// Exchanges a code for the session's token, once.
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
        let mut all = self
            .0
            .lock()
            .expect("nothing panics while it holds the lock");
        all.retain(|_, (until, session)| {
            // The timers of open streams stand still while the machine sleeps.
            if *until <= now {
                session.ended.cancel();
            }
            !session.ended.is_cancelled()
        });
        all
    }
}

fn unauthorized(why: &str) -> Status {
    Status::failure(401, Some(Reason::Unauthorized), why)
}
