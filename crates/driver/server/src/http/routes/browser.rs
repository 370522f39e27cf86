//! The handlers for the dashboard.

use axum::body::Body;
use bytes::Bytes;
use coracle_routes::table::{
    CreateLink, GetHistory, ListConnections, ListRequests, SignIn, SignOut,
};
use coracle_routes::types::Empty;
use http::Response;

use super::{Incoming, Outcome, decode, reply};
use crate::http::{dashboard, requests};

impl Incoming<'_> {
    pub(super) fn create_link(&self, bytes: Bytes) -> Outcome {
        let user = &self.request.user;
        let request = decode(CreateLink, bytes)?;
        Ok(reply(
            CreateLink,
            &dashboard::link(self.server, self.parts, user, request)?,
        ))
    }

    pub(super) fn sign_out(&self) -> Outcome {
        dashboard::sign_out(self.parts)?;
        Ok(reply(SignOut, &Empty {}))
    }

    pub(super) fn sign_in(&self, bytes: Bytes) -> Outcome {
        let request = decode(SignIn, bytes)?;
        Ok(reply(
            SignIn,
            &dashboard::sign_in(self.server, self.parts, &request)?,
        ))
    }

    pub(super) async fn list_requests(&self) -> Outcome {
        let user = &self.request.user;
        let namespace = self.parameters(ListRequests).namespace;
        let counts = requests::list(self.server, user, &namespace).await?;
        Ok(reply(ListRequests, &counts))
    }

    pub(super) async fn get_history(&self) -> Outcome {
        let user = &self.request.user;
        let history = dashboard::history::get(self.server, user, self.parameters(GetHistory));
        Ok(reply(GetHistory, &Box::pin(history).await?))
    }

    pub(super) async fn list_connections(&self) -> Response<Body> {
        let user = &self.request.user;
        reply(ListConnections, &dashboard::calls(self.server, user).await)
    }
}
