//! Applies the files of `up -f`, and waits for their objects.

use std::time::Duration;

use anyhow::Result;
use coracle::cli::{Update, Verb};
use coracle::{Applied, ApplyOptions, ApplyOutcome};
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::manifest::{self, Manifests, apply, import_images};
use crate::terminal::{Tone, paint, print_line};

/// How long `up` waits for the applied objects.
const READY_WAIT: Duration = Duration::from_mins(2);
/// How long one of them may be failing in total. A program often crashes until its database is up.
const FAILING_MAX: Duration = Duration::from_mins(1);

/// Imports the images, and applies the Compose project and then the other objects, which it returns.
pub(super) async fn apply_all(
    connection: &Connection,
    manifests: &Manifests,
) -> Result<Vec<Applied>> {
    import_images(connection, manifests).await?;
    crate::stack::start(connection, manifests.compose.as_ref()).await?;
    apply(connection, &manifests.objects).await
}

/// Prints what the server's wait says about the applied objects. Fails unless they all work.
pub(super) async fn until_ready(connection: &Connection, applied: &[Applied]) -> Result<()> {
    let reference = |object: &Applied| {
        let metadata = json!({"name": object.name, "namespace": object.namespace});
        json!({"apiVersion": object.api_version, "kind": object.kind, "metadata": metadata})
    };
    let written = applied
        .iter()
        .filter(|it| it.outcome != ApplyOutcome::Skipped);
    let objects: Vec<Value> = written.map(reference).collect();
    if objects.is_empty() {
        return Ok(());
    }
    let options = ApplyOptions::new().wait(READY_WAIT).fail_after(FAILING_MAX);
    let show = |update| match update {
        Update::Ready(state) => {
            let line = format!("{}: {}", state.subject, state.text);
            print_line(&paint(Tone::Good, &line));
        }
        update => manifest::note_waiting(update),
    };
    Ok(manifest::verdict(connection, Verb::Wait, objects, &options, show).await??)
}
