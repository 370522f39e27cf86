//! `coracle token`: manages join tokens.

use anyhow::Result;
use coracle_routes::table::{CreateToken, ListTokens, RevokeToken};
use coracle_routes::types::{TokenParameters, TokenRequest};

use crate::args::{ClusterSelector, TokenCommand};
use crate::connection::{self, Connection};
use crate::terminal::{note, print_line, table};

pub(crate) async fn run(command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create {
            ttl,
            uses,
            worker,
            description,
            selector,
        } => {
            let request = TokenRequest {
                ttl_seconds: Some(ttl),
                uses,
                worker,
                description,
            };
            let connection = connection::connect(&selector).await?;
            // Print only the token to stdout, so that scripts can capture it.
            print_line(&connection.call(CreateToken, &(), &request).await?.token);
            let servers = super::members::servers(&super::members::read(&connection).await?);
            if !servers.is_empty()
                && servers
                    .iter()
                    .all(|server| crate::kubeconfig::is_loopback(server))
            {
                note(
                    "other machines cannot reach this cluster yet; restart it with `coracle down && coracle up -d --listen 0.0.0.0:6443`",
                );
            }
            Ok(())
        }
        TokenCommand::List { selector } => list(&selector).await,
        TokenCommand::Revoke { token, selector } => {
            // Send only the token's id, so that no secret appears in a URL.
            let id = id_of(&token);
            let parameters = TokenParameters { id: id.to_owned() };
            connection::connect(&selector)
                .await?
                .call(RevokeToken, &parameters, &())
                .await?;
            print_line(&format!("Token {id} is revoked."));
            Ok(())
        }
    }
}

/// Returns whether the cluster knows a token that has neither expired nor been used up.
pub(super) async fn is_valid(connection: &Connection, token: &str) -> Result<bool> {
    let id = id_of(token);
    let list = connection.call(ListTokens, &(), &()).await?;
    let known = list.tokens.iter().find(|known| known.id == id);
    Ok(known.is_some_and(|known| !known.expired && known.uses_left != Some(0)))
}

/// Returns a token's ID, which is not secret.
fn id_of(token: &str) -> &str {
    token
        .rsplit("::")
        .next()
        .and_then(|credential| credential.split('.').next())
        .unwrap_or_default()
}

async fn list(selector: &ClusterSelector) -> Result<()> {
    let connection = connection::connect(selector).await?;
    let list = connection.call(ListTokens, &(), &()).await?;
    let mut rows = vec![["ID", "EXPIRES", "USES LEFT", "ADMITS", "DESCRIPTION"].map(str::to_owned)];
    for token in list.tokens {
        let expired = if token.expired { " (expired)" } else { "" };
        let uses = token
            .uses_left
            .map_or_else(|| "unlimited".into(), |uses| uses.to_string());
        let admits = if token.worker { "workers" } else { "all" };
        rows.push([
            token.id,
            format!("{}{expired}", token.expires),
            uses,
            admits.to_owned(),
            token.description,
        ]);
    }
    table(&rows);
    Ok(())
}
