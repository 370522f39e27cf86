//! The node port of a program's Service, and the port of its Ingress.

use std::time::Duration;

use anyhow::Result;
use coracle::cli::Verb;
use coracle::{ApplyOptions, Manifest};
use coracle_api::typed::Service;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use super::workload::Workload;
use crate::command::object::Object;
use crate::command::up::{PortState, once_open};
use crate::connection::{self, Connection};
use crate::manifest;

/// How many ports after the allocated one are considered.
const ALTERNATIVES_MAX: u16 = 32;
/// How long the members may take to try the port.
const WAIT: Duration = Duration::from_mins(1);

impl Workload<'_> {
    fn has_node_port(&self) -> bool {
        !self.options.no_service && !self.options.internal
    }

    /// Moves a new Service to the next node port until the member can open it. The API server
    /// allocates a port that no Service has, but cannot know those of other programs.
    pub(super) async fn avoid_taken_ports(&self, connection: &Connection) -> Result<()> {
        if !self.has_node_port() {
            return Ok(());
        }
        let object = Object::new("Service", self.namespace, &self.name)?;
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

    /// Waits for the node port to open, and returns the report if it does not.
    pub(super) async fn closed_port(&self, connection: &Connection) -> Result<Option<String>> {
        if !self.has_node_port() {
            return Ok(None);
        }
        until_open(connection, self.service()).await
    }
}

/// Waits for the ports of a deployed Service or Ingress, and returns the report if one stays closed.
/// Applying the object again changes nothing.
pub(super) async fn until_open(connection: &Connection, object: Value) -> Result<Option<String>> {
    let objects = Manifest::from_objects([object])?;
    let options = ApplyOptions::new().force(true).wait(WAIT);
    let report = manifest::request(connection, Verb::Apply, &objects, &options).await?;
    if report.code == 200 {
        return Ok(None);
    }
    let lines: Vec<String> = report.lines().collect();
    Ok(Some(lines.join("\n")))
}

/// Gives a Service another node port. Returns `false` if that is allocated or out of range.
async fn try_port(connection: &Connection, service: &Object, port: u16) -> Result<bool> {
    let patch = json!([{"op": "replace", "path": "/spec/ports/0/nodePort", "value": port}]);
    let media = Some("application/json-patch+json");
    let (code, body) = connection
        .send(
            Method::PATCH,
            service.path(),
            media,
            patch.to_string().into(),
        )
        .await?;
    if code == StatusCode::UNPROCESSABLE_ENTITY.as_u16() {
        return Ok(false);
    }
    connection::parse_json(code, &body).map(|_| true)
}
