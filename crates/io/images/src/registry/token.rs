//! Bearer token authentication for registries.
//!
//! When a registry rejects a request, its challenge names a token server. The client requests a
//! token there, with or without a password. An identity token, which `docker login` stores after a
//! sign-in through another provider, is exchanged there as an OAuth 2 refresh token. Each bearer
//! token is valid for one repository and a few minutes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_outbound::{HttpError, Request, Response};
use coracle_runtime::Login;
use http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_auth::parser::ChallengeParser;
use serde::Deserialize;
use url::{Url, form_urlencoded};

use super::Endpoint;
use super::error::Failure;

/// The OAuth 2 client ID.
const CLIENT: &str = "coracle";
/// The size limit of a token response, in bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The credential that a registry asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    /// A bearer token from this server.
    Token(Realm),
    /// A username and password.
    Password,
}

/// The token server named in a registry's challenge.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Realm {
    url: Url,
    service: String,
    /// The token's required scope, if the registry names one.
    scope: Option<String>,
}

/// A token response. Servers use either field, or both.
#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl Challenge {
    /// Parses the challenge in a 401 response, preferring a token if the registry accepts both.
    pub(super) fn of(refusal: &HeaderMap) -> Option<Self> {
        let values: Vec<&str> = refusal
            .get_all(WWW_AUTHENTICATE)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .collect();
        let header_value = values.join(", ");
        let challenges: Vec<_> = ChallengeParser::new(&header_value)
            .filter_map(Result::ok)
            .collect();
        let of = |scheme: &str| {
            challenges
                .iter()
                .find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme))
        };
        let Some(challenge) = of("Bearer") else {
            return of("Basic").map(|_| Self::Password);
        };
        let word = |expected: &str| {
            let found = challenge
                .params
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(expected));
            found.map(|(_, value)| value.to_unescaped())
        };
        let url = word("realm")?.parse().ok()?;
        Some(Self::Token(Realm {
            url,
            service: word("service").unwrap_or_default(),
            scope: word("scope"),
        }))
    }
}

impl Realm {
    /// Refuses to send credentials without TLS, unless the registry itself uses plain HTTP.
    fn check_tls(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        if endpoint.http || self.url.scheme() == "https" {
            return Ok(());
        }
        Err(Failure::Denied(
            "it wants a password or an identity token to be sent without TLS".into(),
        ))
    }

    /// Builds a token request for the scopes in the challenge plus `needed`.
    pub(super) fn request(
        &self,
        endpoint: &Endpoint,
        login: Option<&Login>,
        needed: &str,
    ) -> Result<Request, Failure> {
        if login.is_some() {
            self.check_tls(endpoint)?;
        }
        let mut scopes: Vec<&str> = self
            .scope
            .iter()
            .flat_map(|scope| scope.split_whitespace())
            .collect();
        if !scopes.contains(&needed) {
            scopes.push(needed);
        }
        if let Some(token) = login.and_then(Login::identity_token) {
            let mut request = Request::new(Method::POST, self.url.clone());
            request.headers.insert(
                CONTENT_TYPE,
                HeaderValue::from_static("application/x-www-form-urlencoded"),
            );
            let scopes = scopes.join(" ");
            let words = [
                ("grant_type", "refresh_token"),
                ("client_id", CLIENT),
                ("service", self.service.as_str()),
                ("scope", scopes.as_str()),
                ("refresh_token", token),
            ];
            request.body = form(&words).into();
            return Ok(request);
        }
        let mut request = Request::new(Method::GET, self.url.clone());
        if !self.service.is_empty() {
            request
                .url
                .query_pairs_mut()
                .append_pair("service", &self.service);
        }
        for scope in scopes {
            request.url.query_pairs_mut().append_pair("scope", scope);
        }
        request
            .headers
            .extend(login.map(|login| (AUTHORIZATION, basic(login))));
        Ok(request)
    }
}

/// Turns a token server's response into an `Authorization` header value.
pub(super) async fn bearer(response: Response) -> Result<HeaderValue, Failure> {
    // These statuses say nothing about the credentials, so do not report them as a denial.
    if response.status.is_server_error() || response.status == StatusCode::TOO_MANY_REQUESTS {
        return Err(Failure::Broken(format!(
            "its token server answered {}",
            response.status
        )));
    }
    if !response.status.is_success() {
        return Err(Failure::Denied(format!(
            "unauthorized: no token was given ({})",
            response.status
        )));
    }
    let unreadable = || Failure::Broken("what it gives as a token cannot be read".into());
    let text = response
        .bytes(RESPONSE_BYTES_MAX)
        .await
        .map_err(|error| match error {
            HttpError::TooLarge(_) => unreadable(),
            error => error.into(),
        })?;
    let TokenResponse {
        token,
        access_token,
    } = serde_json::from_slice(&text).map_err(|_| unreadable())?;
    let token = access_token
        .filter(|token| !token.is_empty())
        .or(token)
        .ok_or_else(unreadable)?;
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| unreadable())?;
    value.set_sensitive(true);
    Ok(value)
}

/// Builds the `Authorization` header value for HTTP Basic authentication.
pub(super) fn basic(login: &Login) -> HeaderValue {
    let encoded = STANDARD.encode(format!("{}:{}", login.username, login.password));
    let mut value =
        HeaderValue::try_from(format!("Basic {encoded}")).expect("base64 is valid in a header");
    value.set_sensitive(true);
    value
}

/// Encodes pairs as `application/x-www-form-urlencoded`.
fn form(words: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(words)
        .finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn challenge_of(lines: &[&str]) -> Option<Challenge> {
        Challenge::of(
            &lines
                .iter()
                .map(|line| (WWW_AUTHENTICATE, line.parse().unwrap()))
                .collect(),
        )
    }

    #[test]
    fn the_token_realm_is_parsed_from_the_challenge() {
        let header_value = r#"Bearer realm="https://auth.example.com/token",service="registry.example.com",scope="a:b:pull""#;
        let url = "https://auth.example.com/token".parse().unwrap();
        let realm = Realm {
            url,
            service: "registry.example.com".into(),
            scope: Some("a:b:pull".into()),
        };
        assert_eq!(
            challenge_of(&["Basic realm=\"users\"", header_value]),
            Some(Challenge::Token(realm))
        );
        assert_eq!(
            challenge_of(&["Basic realm=\"users\""]),
            Some(Challenge::Password)
        );
        assert_eq!(challenge_of(&["Bearer"]), None);
        assert_eq!(challenge_of(&[]), None);
    }

    #[test]
    fn credentials_are_sent_without_tls_only_for_a_plain_http_registry() {
        let realm = |url: &str| Realm {
            url: url.parse().unwrap(),
            service: String::new(),
            scope: None,
        };
        let endpoint = |http| Endpoint {
            http,
            ..Endpoint::of_registry("registry.example.com")
        };
        assert!(
            realm("http://auth.example.com/token")
                .check_tls(&endpoint(false))
                .is_err()
        );
        assert!(
            realm("https://auth.example.com/token")
                .check_tls(&endpoint(false))
                .is_ok()
        );
        assert!(
            realm("http://auth.example.com/token")
                .check_tls(&endpoint(true))
                .is_ok()
        );
    }

    #[test]
    fn form_values_are_escaped() {
        let form = form(&[
            ("scope", "repository:a/b:pull"),
            ("refresh_token", "x&y=z+"),
        ]);
        assert_eq!(
            form,
            "scope=repository%3Aa%2Fb%3Apull&refresh_token=x%26y%3Dz%2B"
        );
    }
}
