//! `coracle token`: manages join tokens.

use super::members::text;
use anyhow::{Context as _, Result};
use http::Method;
use serde_json::{Value, json};

use crate::args::{TokenCommand, Which};
use crate::connection::{
    Connection, {self},
};
use crate::terminal::{note, say, table};

const PATH: &str = "/coracle/v1/tokens";

pub(crate) async fn run(command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create {
            ttl,
            uses,
            worker,
            description,
            which,
        } => {
            let asked = json!({ "ttlSeconds": ttl, "uses": uses, "worker": worker, "description": description });
            let connection = connection::connect(&which).await?;
            // Alone on the standard output, for scripts.
            say(&create(&connection, &asked).await?);
            let servers = super::members::servers(&super::members::read(&connection).await?);
            if !servers.is_empty()
                && servers
                    .iter()
                    .all(|server| crate::kubeconfig::is_here(server))
            {
                note(
                    "no other machine reaches this cluster yet: start it again with `coracle up --listen 0.0.0.0:6443`",
                );
            }
            Ok(())
        }
        TokenCommand::List { which } => list(&which).await,
        TokenCommand::Revoke { token, which } => {
            // Send only the token's id, so that no secret appears in a URL.
            let id = id_of(&token);
            let path = format!("{PATH}?id={id}");
            connection::connect(&which)
                .await?
                .json(Method::DELETE, &path, "application/json", &Value::Null)
                .await?;
            say(&format!("Token {id} is revoked."));
            Ok(())
        }
    }
}

/// Whether the cluster still knows a token, and it has not expired.
pub(super) async fn is_valid(connection: &Connection, token: &str) -> Result<bool> {
    let id = id_of(token);
    let answer = connection.get(PATH).await?;
    let known = answer["tokens"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|known| known["id"] == id);
    Ok(known.is_some_and(|known| known["expired"] != true && known["usesLeft"] != 0))
}

/// The part of a token that names it and is no secret.
fn id_of(token: &str) -> &str {
    token
        .rsplit("::")
        .next()
        .and_then(|credential| credential.split('.').next())
        .unwrap_or_default()
}

/// A new token.
pub(super) async fn create(connection: &Connection, asked: &Value) -> Result<String> {
    let (_, made) = connection
        .json(Method::POST, PATH, "application/json", asked)
        .await?;
    made["token"]
        .as_str()
        .map(str::to_owned)
        .context("the answer has no token")
}

async fn list(which: &Which) -> Result<()> {
    let answer = connection::connect(which).await?.get(PATH).await?;
    let mut rows = vec![["ID", "EXPIRES", "USES LEFT", "ADMITS", "DESCRIPTION"].map(str::to_owned)];
    for token in answer["tokens"].as_array().into_iter().flatten() {
        let expired = if token["expired"] == true {
            " (expired)"
        } else {
            ""
        };
        let uses = token["usesLeft"]
            .as_u64()
            .map_or_else(|| "unlimited".into(), |uses| uses.to_string());
        rows.push([
            text(&token["id"]),
            format!("{}{expired}", text(&token["expires"])),
            uses,
            if token["worker"] == true {
                "workers"
            } else {
                "all"
            }
            .into(),
            text(&token["description"]),
        ]);
    }
    table(&rows);
    Ok(())
}
