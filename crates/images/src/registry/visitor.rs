//! A user at a registry. The client authenticates whenever the registry challenges a request.
//!
//! Most registries send their challenge at `/v2/`, which the client asks first. Others leave that open and refuse a manifest or a blob. So
//! this module answers every challenge.

use coracle_runtime::Login;
use oci_client::errors::OciDistributionError;
use oci_client::secrets::RegistryAuth;
use oci_client::token_cache::{RegistryToken, RegistryTokenType};
use oci_client::{Client, Reference, RegistryOperation};
use reqwest::Url;

use super::error::Failure;
use super::token::{Wanted, broken, root, scope};
use super::{Endpoint, Registries};

/// One user at one place, for one image.
pub(super) struct Visitor<'a> {
    registries: &'a Registries,
    endpoint: Endpoint,
    pub(super) client: Client,
    pub(super) image: Reference,
    /// As the client asks at first.
    pub(super) known_as: RegistryAuth,
    user: RegistryAuth,
}

impl Registries {
    /// Sends a user to the place of an image.
    pub(super) async fn visitor(
        &self,
        endpoint: &Endpoint,
        image: &Reference,
        user: RegistryAuth,
    ) -> Result<Visitor<'_>, Failure> {
        Ok(Visitor {
            registries: self,
            endpoint: endpoint.clone(),
            client: self.client(endpoint).map_err(Failure::Broken)?,
            image: image.clone(),
            known_as: self.admit(endpoint, image, "pull", user.clone()).await?,
            user,
        })
    }
}

impl Visitor<'_> {
    /// Sends a request, and repeats it once after answering the registry's challenge.
    pub(super) async fn ask<T, Asking>(&self, question: impl Fn() -> Asking) -> Result<T, Failure>
    where
        Asking: Future<Output = Result<T, OciDistributionError>>,
    {
        let refused = match question().await {
            Err(OciDistributionError::UnauthorizedError { url }) => url,
            answered => return answered.map_err(|error| Failure::of(&error)),
        };
        let answered = if self.show(&refused).await? {
            question().await
        } else {
            Err(OciDistributionError::UnauthorizedError { url: refused })
        };
        answered.map_err(|error| Failure::of(&error))
    }

    /// Answers the challenge of a refused request. False if the user lacks that credential.
    async fn show(&self, refused: &str) -> Result<bool, Failure> {
        let client = self.registries.http_client(&self.endpoint)?;
        let answer = client.get(refused).send().await.map_err(broken)?;
        // A registry may lead to a store elsewhere, which the user's password is not for.
        let own = Url::parse(&root(&self.endpoint, &self.image)).map_err(|error| Failure::Broken(error.to_string()))?;
        if answer.url().origin() != own.origin() {
            return Ok(false);
        }
        let shown = match (Wanted::of(answer.headers()), &self.user) {
            (Some(Wanted::Token(realm)), user) => {
                let token = realm.token(&client, &self.endpoint, user, scope(&self.image, "pull")).await?;
                RegistryTokenType::Bearer(RegistryToken::Token { token })
            }
            (Some(Wanted::Password), RegistryAuth::Basic(name, password)) if name != Login::TOKEN_USER => {
                RegistryTokenType::Basic(name.clone(), password.clone())
            }
            _ => return Ok(false),
        };
        self.client.tokens.insert(&self.image, RegistryOperation::Pull, shown).await;
        Ok(true)
    }
}
