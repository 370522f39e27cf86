//! The node port of a program's Service.

use anyhow::Result;
use coracle_api::typed::Service;
use http::Method;
use serde_json::json;

use super::workload::{Existing, Workload, wait};
use crate::address::{PortState, once_open};
use crate::connection::{Connection, refusal_code};
use crate::object::Object;

/// How many ports after the allocated one are considered.
const ALTERNATIVES_MAX: u16 = 32;

impl Workload<'_> {
    /// Decides whether the Service has a node port. An existing Service stays as it is, unless an
    /// option says otherwise or the program gets its first Ingress.
    pub(crate) fn is_published(&self, existing: &Existing) -> bool {
        let options = self.options;
        if options.no_service || options.internal {
            return false;
        }
        if options.publish {
            return true;
        }
        // A node port would let clients past the Ingress's rules.
        if options.host.is_some() {
            return existing.has_node_port() && !existing.get("Ingress").is_null();
        }
        if !existing.get("Service").is_null() {
            return existing.has_node_port();
        }
        // Only this machine reaches the temporary cluster of `dev`, which chooses the node port.
        let is_requested = options.port.is_some() || self.node_port.is_some();
        !self.is_container || is_requested
    }

    /// Moves a new Service to the next node port until the member can open it. The API server
    /// allocates a port that no Service has, but cannot know those of other programs.
    pub(crate) async fn avoid_taken_ports(&self, connection: &Connection) -> Result<()> {
        let object = self.identity().object("Service")?;
        let service = connection.get(object.path()).await?;
        let Some(allocated) = Service(&service).spec().ports().next() else {
            return Ok(());
        };
        let mut port = u16::try_from(allocated.node_port())?;
        let mut alternatives = (port..=port.saturating_add(ALTERNATIVES_MAX)).skip(1);
        while matches!(once_open(connection, port).await?, PortState::Closed) {
            loop {
                let Some(next) = alternatives.next() else {
                    return Ok(());
                };
                port = next;
                if try_port(connection, &object, port).await? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Waits for the node port to open, and returns the verdict if it does not.
    pub(crate) async fn closed_port(
        &self,
        connection: &Connection,
    ) -> Result<Option<coracle::Error>> {
        if !self.is_published(&self.existing(connection).await?) {
            return Ok(None);
        }
        let service = self.identity().object("Service")?;
        Ok(wait(connection, &service).await?.err())
    }
}

/// Gives a Service another node port. Returns `false` if that is allocated or out of range.
async fn try_port(connection: &Connection, service: &Object, port: u16) -> Result<bool> {
    let patch = json!([{"op": "replace", "path": "/spec/ports/0/nodePort", "value": port}]);
    let media = "application/json-patch+json";
    match connection
        .json(Method::PATCH, service.path(), media, &patch)
        .await
    {
        Err(error) if refusal_code(&error) == Some(422) => Ok(false),
        patched => patched.map(|_| true),
    }
}
