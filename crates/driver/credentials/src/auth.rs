//! Authentication: maps bearer tokens to users. Each member's admin token is a random string, while
//! ServiceAccount tokens are signed.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_api::{Reason, Status, UserInfo};
use coracle_apiserver::Callout;
use coracle_apiserver::auth::service_account;
use coracle_base::Timestamp;
use coracle_engine::credentials::digest;
use coracle_store::View;
use serde_json::{Value, json};

use crate::keyring::{Credential, Holder, Keyring};

/// The user that every admin token authenticates as.
const ADMIN: &str = "admin";

/// Verifies and signs tokens with the current keys.
#[derive(Debug)]
pub struct Authenticator {
    keyring: Arc<Keyring>,
    issuer: String,
    /// The users of a test suite's token file, by the digest of their token.
    static_users: BTreeMap<String, UserInfo>,
}

impl Authenticator {
    pub fn new(keyring: Arc<Keyring>, issuer: String) -> Self {
        Self {
            keyring,
            issuer,
            static_users: BTreeMap::new(),
        }
    }

    /// Accepts a token that never expires and cannot be revoked.
    pub fn add_static_token(&mut self, token: &str, user: UserInfo) {
        self.static_users.insert(digest(token), user);
    }

    /// Returns the user and credential for an `Authorization` header. A request without a bearer
    /// token is anonymous, and an unknown token is an error.
    pub fn user(
        &self,
        authorization: Option<&str>,
        view: &View,
        now: Timestamp,
    ) -> Result<(UserInfo, Option<Credential>), Status> {
        let Some(token) = authorization
            .and_then(|text| text.strip_prefix("Bearer "))
            .map(str::trim)
        else {
            return Ok((UserInfo::anonymous(), None));
        };
        let trust = self.keyring.trust();
        if let Some(credential) = trust.administrator(token) {
            return Ok((UserInfo::admin(ADMIN), Some(credential)));
        }
        if let Some(user) = self.static_users.get(&digest(token)) {
            return Ok((user.clone(), None));
        }
        trust.check_keys()?;
        let reason = match trust.identity.token_key.verify(token) {
            Some(claims) => {
                match service_account::user_of(&claims, view, now, &self.issuer, &[&self.issuer]) {
                    Ok((user, _)) => {
                        return Ok((
                            user,
                            Some(Credential::new(&*trust.identity, Holder::ServiceAccount)),
                        ));
                    }
                    Err(error) => error.to_string(),
                }
            }
            None => "the token is unknown".into(),
        };
        // The reason is only logged, so an unauthenticated client learns nothing about the token.
        tracing::debug!(%reason, "a bearer token was refused");
        Err(Status::failure(
            401,
            Some(Reason::Unauthorized),
            "Unauthorized",
        ))
    }

    /// Handles the API server's callouts for signing and checking tokens.
    pub fn answer(&self, callout: Callout) -> Result<Value, Status> {
        let trust = self.keyring.trust();
        let key = &trust.identity.token_key;
        match callout {
            Callout::SignToken { claims } => key
                .sign(&claims)
                .map(Value::String)
                .map_err(Status::internal),
            Callout::CheckToken { token } if trust.administrator(&token).is_some() => {
                let user = UserInfo::admin(ADMIN);
                Ok(
                    json!({ "user": { "username": user.name, "uid": user.uid, "groups": user.groups } }),
                )
            }
            Callout::CheckToken { token } => {
                if let Some(user) = self.static_users.get(&digest(&token)) {
                    return Ok(json!({ "user": user.to_value() }));
                }
                let claims = key.verify(&token).filter(|_| trust.check_keys().is_ok());
                Ok(claims.map_or(Value::Null, |claims| json!({ "claims": claims })))
            }
            other => Err(Status::internal(format!(
                "this server does not support {other:?}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_apiserver::auth::service_account::ISSUER;
    use coracle_store::{Store, StoreOptions};

    use super::*;
    use crate::identity::Identity;

    #[test]
    fn a_wrong_token_is_refused_and_none_is_anonymous() {
        let keyring = || Arc::new(Keyring::new(Identity::generate(None, None).unwrap(), None));
        let authenticator = Authenticator::new(keyring(), ISSUER.into());
        let own = authenticator.keyring.identity();
        let other = keyring().identity();
        let view = Store::new(StoreOptions::default()).view();
        let user = |header: Option<&str>| {
            authenticator
                .user(header, &view, Timestamp::EPOCH)
                .map(|(user, _)| user)
        };
        assert_eq!(
            user(Some(&format!("Bearer {}", own.token))).unwrap().name,
            "admin"
        );
        assert_eq!(user(Some("Bearer wrong")).unwrap_err().code, 401);
        assert_eq!(user(None).unwrap().name, "system:anonymous");
        let claims = json!({"iss": ISSUER, "exp": 1, "nbf": 0, "aud": [ISSUER]});
        for (key, reason) in [
            (&other.token_key, "another's key"),
            (&own.token_key, "it names no account that there is"),
        ] {
            let header = format!("Bearer {}", key.sign(&claims).unwrap());
            assert_eq!(user(Some(&header)).unwrap_err().code, 401, "{reason}");
        }
    }
}
