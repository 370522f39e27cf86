//! The bearer tokens of registries, and the servers that issue them.
//!
//! A registry says where there are some when it refuses a request. A client with or without a password asks there for a token. An identity
//! token, which `docker login` keeps where users sign in elsewhere, is exchanged there for another (OAuth 2's refresh token). Each is good
//! for one repository and a few minutes.

use coracle_runtime::Login;
use http::HeaderMap;
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http_auth::parser::ChallengeParser;
use oci_client::Reference;
use oci_client::secrets::RegistryAuth;
use reqwest::{Certificate, Client, Url};
use serde::Deserialize;

use super::error::{Failure, chain};
use super::{CONNECT_TIMEOUT, Endpoint, PROGRESS_DEADLINE, Registries, USER_AGENT, provide_tls};

/// The name that we have there.
const CLIENT: &str = "coracle";
/// The longest answer with a token.
const ANSWER_MAX: usize = 1 << 20;

/// The credential that a registry asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// A token of these.
    Token(Realm),
    /// A name and a password.
    Password,
}

/// The server that issues a registry's tokens, as the registry says.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Realm {
    url: Url,
    service: String,
    /// The token's required scope, if the registry names one.
    scope: Option<String>,
}

/// Some have it under one name, some under the other, and some under both.
#[derive(Deserialize)]
struct Answer {
    token: Option<String>,
    access_token: Option<String>,
}

impl Wanted {
    /// Parses the challenge of a refusal, and prefers a token if the registry takes either.
    pub(super) fn of(refusal: &HeaderMap) -> Option<Self> {
        let said: Vec<&str> = refusal.get_all(WWW_AUTHENTICATE).iter().filter_map(|said| said.to_str().ok()).collect();
        let said = said.join(", ");
        let challenges: Vec<_> = ChallengeParser::new(&said).filter_map(Result::ok).collect();
        let of = |scheme: &str| challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme));
        let Some(challenge) = of("Bearer") else { return of("Basic").map(|_| Self::Password) };
        let word = |wanted: &str| {
            let found = challenge.params.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
            found.map(|(_, value)| value.to_unescaped())
        };
        let url = word("realm")?.parse().ok()?;
        Some(Self::Token(Realm { url, service: word("service").unwrap_or_default(), scope: word("scope") }))
    }
}

impl Realm {
    /// Refuses a place that would hear a secret in the clear, unless the registry itself is asked so.
    fn check_tls(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        if endpoint.http || self.url.scheme() == "https" {
            return Ok(());
        }
        Err(Failure::Denied("it wants a password or an identity token to be sent without TLS".into()))
    }

    /// A token for a user of the registry at an endpoint. It has the registry's scope, or else `scope`.
    pub(super) async fn token(
        mut self,
        client: &Client,
        endpoint: &Endpoint,
        user: &RegistryAuth,
        scope: String,
    ) -> Result<String, Failure> {
        if *user != RegistryAuth::Anonymous {
            self.check_tls(endpoint)?;
        }
        let scope = self.scope.unwrap_or(scope);
        let request = match user {
            RegistryAuth::Basic(name, token) if name == Login::TOKEN_USER => {
                let words = [
                    ("grant_type", "refresh_token"),
                    ("client_id", CLIENT),
                    ("service", self.service.as_str()),
                    ("scope", scope.as_str()),
                    ("refresh_token", token.as_str()),
                ];
                let request = client.post(self.url).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
                request.body(form(&words)?)
            }
            user => {
                if !self.service.is_empty() {
                    self.url.query_pairs_mut().append_pair("service", &self.service);
                }
                self.url.query_pairs_mut().append_pair("scope", &scope);
                let request = client.get(self.url);
                match user {
                    RegistryAuth::Basic(name, password) => request.basic_auth(name, Some(password)),
                    RegistryAuth::Anonymous | RegistryAuth::Bearer(_) => request,
                }
            }
        };
        let mut answer = request.send().await.map_err(broken)?;
        if !answer.status().is_success() {
            return Err(Failure::Denied(format!("unauthorized: no token was given ({})", answer.status())));
        }
        let unreadable = || Failure::Broken("what it gives as a token cannot be read".into());
        let mut text = Vec::new();
        while let Some(piece) = answer.chunk().await.map_err(broken)? {
            text.extend_from_slice(&piece);
            if text.len() > ANSWER_MAX {
                return Err(unreadable());
            }
        }
        let Answer { token, access_token } = serde_json::from_slice(&text).map_err(|_| unreadable())?;
        access_token.or(token).ok_or_else(unreadable)
    }
}

impl Registries {
    /// A user as the registry takes them: an identity token is exchanged for a token for this image and these actions (`pull`, `push,pull`).
    ///
    /// The registry client sends a password to any address that the registry names, so check that address first.
    pub(super) async fn admit(
        &self,
        endpoint: &Endpoint,
        image: &Reference,
        actions: &str,
        user: RegistryAuth,
    ) -> Result<RegistryAuth, Failure> {
        let RegistryAuth::Basic(name, _) = &user else { return Ok(user) };
        let is_identity = name == Login::TOKEN_USER;
        let client = self.http_client(endpoint)?;
        let answer = client.get(format!("{}/v2/", root(endpoint, image))).send().await.map_err(broken)?;
        match Wanted::of(answer.headers()) {
            Some(Wanted::Token(realm)) if is_identity => {
                realm.token(&client, endpoint, &user, scope(image, actions)).await.map(RegistryAuth::Bearer)
            }
            Some(Wanted::Token(realm)) => realm.check_tls(endpoint).map(|()| user),
            Some(Wanted::Password) if is_identity => Err(Failure::Denied("it takes no identity tokens".into())),
            // It may still want one for the image.
            None if is_identity => Ok(RegistryAuth::Anonymous),
            _ => Ok(user),
        }
    }

    /// An HTTP client for one endpoint, for requests that the registry client lacks.
    pub(super) fn http_client(&self, endpoint: &Endpoint) -> Result<Client, Failure> {
        let settings = self.hosts.get(&endpoint.host).cloned().unwrap_or_default();
        provide_tls();
        let authorities: Result<Vec<_>, _> =
            settings.authorities.iter().map(|der| Certificate::from_der(der)).collect();
        Client::builder()
            .danger_accept_invalid_certs(settings.skip_verify)
            .tls_certs_merge(authorities.map_err(broken)?)
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(PROGRESS_DEADLINE)
            .user_agent(USER_AGENT)
            .build()
            .map_err(broken)
    }
}

/// Where a registry is asked.
pub(super) fn root(endpoint: &Endpoint, image: &Reference) -> String {
    let scheme = if endpoint.http { "http" } else { "https" };
    format!("{scheme}://{}", image.resolve_registry())
}

/// The scope of a token.
pub(super) fn scope(image: &Reference, actions: &str) -> String {
    format!("repository:{}:{actions}", image.repository())
}

pub(super) fn broken(error: reqwest::Error) -> Failure {
    // A URL may hold a secret.
    Failure::Broken(chain(&error.without_url()))
}

/// Words as a form sends them, which is how addresses write their queries.
fn form(words: &[(&str, &str)]) -> Result<String, Failure> {
    let url = Url::parse_with_params("form://words", words).map_err(|error| Failure::Broken(error.to_string()))?;
    Ok(url.query().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(lines: &[&str]) -> Option<Wanted> {
        Wanted::of(&lines.iter().map(|line| (WWW_AUTHENTICATE, line.parse().unwrap())).collect())
    }

    #[test]
    fn who_gives_out_tokens_is_read_of_what_a_registry_says() {
        let said = r#"Bearer realm="https://auth.example.com/token",service="registry.example.com",scope="a:b:pull""#;
        let url = "https://auth.example.com/token".parse().unwrap();
        let realm = Realm { url, service: "registry.example.com".into(), scope: Some("a:b:pull".into()) };
        assert_eq!(wanted(&["Basic realm=\"users\"", said]), Some(Wanted::Token(realm)));
        assert_eq!(wanted(&["Basic realm=\"users\""]), Some(Wanted::Password));
        assert_eq!(wanted(&["Bearer"]), None);
        assert_eq!(wanted(&[]), None);
    }

    #[test]
    fn a_secret_is_sent_without_tls_only_where_the_registry_itself_is_asked_so() {
        let realm = |url: &str| Realm { url: url.parse().unwrap(), service: String::new(), scope: None };
        let endpoint = |http| Endpoint { http, host: "registry.example.com".into() };
        assert!(realm("http://auth.example.com/token").check_tls(&endpoint(false)).is_err());
        assert!(realm("https://auth.example.com/token").check_tls(&endpoint(false)).is_ok());
        assert!(realm("http://auth.example.com/token").check_tls(&endpoint(true)).is_ok());
    }

    #[test]
    fn words_of_a_form_are_escaped() {
        let form = form(&[("scope", "repository:a/b:pull"), ("refresh_token", "x&y=z+")]).unwrap();
        assert_eq!(form, "scope=repository%3Aa%2Fb%3Apull&refresh_token=x%26y%3Dz%2B");
    }
}
