//! A user at a registry. The client authenticates whenever the registry challenges a request.
//!
//! Most registries challenge every request. Others leave `/v2/` or the manifests open, and tokens
//! expire. So this module asks nothing in advance, and answers each challenge when it comes.

use std::sync::{Mutex, MutexGuard, PoisonError};

use coracle_outbound::{HttpClient, Reach, Request, Response};
use coracle_runtime::Login;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, StatusCode};
use url::Url;

use super::error::{Audience, Failure};
use super::token::{Wanted, basic};
use super::{Registries, Source};

/// What a user comes for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A node pulls the image of a tenant's pod.
    Pull,
    /// The machine's user pushes to a registry of their choice.
    Push,
}

/// One user at one place, for one image.
pub(super) struct Visitor {
    pub(super) source: Source,
    client: HttpClient,
    purpose: Purpose,
    reach: Reach,
    /// `None` for an anonymous user.
    login: Option<Login>,
    /// The answer to the last challenge, which goes with every later request.
    authorization: Mutex<Option<HeaderValue>>,
}

impl Registries {
    /// Sends a user to the place of an image.
    pub(super) fn visitor(
        &self,
        source: &Source,
        login: Option<Login>,
        purpose: Purpose,
    ) -> Visitor {
        let reach = match purpose {
            Purpose::Pull => self.reach(&source.endpoint),
            Purpose::Push => Reach::Administrator,
        };
        let client = HttpClient::new(self.tls(&source.endpoint));
        Visitor {
            source: source.clone(),
            client,
            purpose,
            reach,
            login,
            authorization: Mutex::default(),
        }
    }
}

impl Visitor {
    /// A request for something of the repository: `collection` is `manifests` or `blobs`, and
    /// `name` a tag or a digest.
    pub(super) fn request(
        &self,
        method: Method,
        collection: &str,
        name: &str,
    ) -> Result<Request, Failure> {
        // Digests come from manifests, so they must not lead out of the repository.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-:".contains(&byte);
        if name.starts_with('.') || !name.bytes().all(is_plain) {
            return Err(Failure::Broken(
                "its manifest has a malformed digest".into(),
            ));
        }
        let Source {
            endpoint,
            reference,
        } = &self.source;
        let mut url = self.url(&format!("/{}/{collection}/{name}", reference.repository))?;
        // A mirror of several registries learns from this which one is meant, as from containerd.
        if !endpoint.is_registry(&reference.registry) {
            url.query_pairs_mut().append_pair("ns", &reference.registry);
        }
        Ok(Request::new(method, url))
    }

    fn url(&self, path: &str) -> Result<Url, Failure> {
        Url::parse(&(self.source.endpoint.root() + path))
            .map_err(|error| Failure::Broken(error.to_string()))
    }

    /// Sends a request, and repeats it once after answering the registry's challenge. Any status
    /// but a success is a failure.
    pub(super) async fn send(&self, request: Request) -> Result<Response, Failure> {
        let mut response = self.send_once(request.clone()).await?;
        if response.status == StatusCode::UNAUTHORIZED && self.answer_challenge(&response).await? {
            response = self.send_once(request).await?;
        }
        if response.status.is_success() {
            return Ok(response);
        }
        let audience = match self.purpose {
            Purpose::Pull => Audience::Tenant,
            Purpose::Push => Audience::Administrator,
        };
        Err(Failure::of_response(response, audience).await)
    }

    async fn send_once(&self, mut request: Request) -> Result<Response, Failure> {
        if self.is_own(&request.url)? {
            request.headers.extend(
                self.authorization()
                    .clone()
                    .map(|value| (AUTHORIZATION, value)),
            );
        }
        Ok(self.client.send(request, self.reach).await?)
    }

    /// Whether a URL is of the registry. That may lead to a store elsewhere, which the user's
    /// password is not for.
    fn is_own(&self, url: &Url) -> Result<bool, Failure> {
        Ok(url.origin() == self.url("")?.origin())
    }

    /// Gets the credential that a refusal asks for. False if the user has no such credential.
    async fn answer_challenge(&self, refusal: &Response) -> Result<bool, Failure> {
        if !self.is_own(&refusal.url)? {
            return Ok(false);
        }
        let authorization = match (Wanted::of(&refusal.headers), &self.login) {
            (Some(Wanted::Token(realm)), login) => {
                let request =
                    realm.request(&self.source.endpoint, login.as_ref(), &self.scope())?;
                super::token::bearer(self.client.send(request, refusal.onward).await?).await?
            }
            (Some(Wanted::Password), Some(login)) if login.identity_token().is_some() => {
                return Err(Failure::Denied("it takes no identity tokens".into()));
            }
            (Some(Wanted::Password), Some(login)) => basic(login),
            _ => return Ok(false),
        };
        *self.authorization() = Some(authorization);
        Ok(true)
    }

    /// The scope of a token for this visit.
    fn scope(&self) -> String {
        let actions = match self.purpose {
            Purpose::Pull => "pull",
            Purpose::Push => "pull,push",
        };
        format!("repository:{}:{actions}", self.source.reference.repository)
    }

    fn authorization(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        self.authorization
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
