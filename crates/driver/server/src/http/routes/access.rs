//! The handlers for joining, tokens, users and keys.

use axum::body::Body;
use bytes::Bytes;
use coracle_engine::credentials::RecordUser;
use coracle_routes::table::{
    CreateToken, GetCa, Join, ListTokens, ReplaceKeys, RevokeToken, RevokeUser, SignUser,
};
use coracle_routes::types::Empty;
use http::Response;

use super::{Incoming, Outcome, decode, reply};
use crate::admit;
use crate::http::admin;

impl Incoming<'_> {
    pub(super) fn get_ca(&self) -> Response<Body> {
        let certificate = self.server.api.keyring.identity().ca.certificate.clone();
        reply(GetCa, &certificate.into())
    }

    pub(super) async fn join(&self, bytes: Bytes) -> Outcome {
        Ok(reply(Join, &admin::join(self.server, &bytes).await?))
    }

    pub(super) fn list_tokens(&self) -> Response<Body> {
        reply(ListTokens, &admit::list(&self.server.api))
    }

    pub(super) async fn create_token(&self, bytes: Bytes) -> Outcome {
        let credential = self.credential();
        let request = decode(CreateToken, bytes)?;
        let token = self.server.join_token(credential, &request).await?;
        Ok(reply(CreateToken, &token))
    }

    pub(super) async fn revoke_token(&self) -> Outcome {
        let credential = self.credential();
        admit::revoke(
            &self.server.api,
            credential,
            &self.parameters(RevokeToken).id,
        )
        .await?;
        Ok(reply(RevokeToken, &Empty {}))
    }

    pub(super) async fn sign_user(&self, bytes: Bytes) -> Outcome {
        let request = decode(SignUser, bytes)?;
        let certificate = admin::sign_user(self.server, &self.request.user, &request)?;
        let user = request.user.unwrap_or_default();
        let api = &self.server.api;
        api.update(self.credential(), RecordUser { user }).await?;
        Ok(reply(SignUser, &certificate))
    }

    pub(super) async fn revoke_user(&self) -> Outcome {
        let user = &self.request.user;
        let credential = self.credential();
        admin::revoke_user(self.server, user, self.parameters(RevokeUser), credential).await?;
        Ok(reply(RevokeUser, &Empty {}))
    }

    pub(super) async fn replace_keys(&self) -> Outcome {
        let user = &self.request.user;
        let credential = self.credential();
        let replaced = admin::replace_keys(self.server, user, credential).await?;
        Ok(reply(ReplaceKeys, &replaced))
    }
}
