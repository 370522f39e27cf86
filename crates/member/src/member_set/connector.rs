//! Sends HTTP requests to a member's router without a socket.

use std::sync::Arc;

use coracle_api::UserInfo;
use coracle_engine::unavailable;
use coracle_raft::MemberId;
use coracle_server::http::{HttpServer, Trusted, body, respond};
use coracle_store::View;

use super::MemberSet;
use super::servers::Servers;
use super::spin::SpinDetector;

impl MemberSet {
    /// Returns a handle for clients, which may outlive this set.
    pub fn connector(&self) -> Connector {
        Connector {
            servers: Arc::clone(&self.servers),
            spin: Arc::clone(&self.spin),
        }
    }
}

/// Connects clients inside this process to the members.
#[derive(Clone, Debug)]
pub struct Connector {
    servers: Arc<Servers>,
    spin: Arc<SpinDetector>,
}

impl Connector {
    /// Sends a request as an administrator, either to a specific member or to any.
    pub async fn send(
        &self,
        member: Option<MemberId>,
        user: &str,
        mut request: http::Request<axum::body::Body>,
    ) -> http::Response<axum::body::Body> {
        self.spin.note(|| {
            let query = coracle_server::http::query(request.uri().query().unwrap_or_default());
            super::spin::name(request.method().as_str(), request.uri().path(), &query)
        });
        request
            .extensions_mut()
            .insert(Trusted(UserInfo::admin(user)));
        match self.servers.connect(member).await {
            Ok(server) => respond(server, request).await,
            Err(refusal) => body::plain(unavailable(&refusal.to_string()).into()),
        }
    }

    /// Returns the server of the member that currently serves requests. If no member is running,
    /// this is a stopped one.
    pub fn server(&self) -> Arc<HttpServer> {
        self.servers.best()
    }

    /// Returns the latest view of the member that currently serves requests.
    pub fn view(&self) -> View {
        self.servers.best().replica.view()
    }
}
