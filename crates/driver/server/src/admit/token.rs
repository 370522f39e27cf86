//! Creates, lists and deletes join tokens. [`join_token`] builds the requests, and this module
//! sends them.

use std::time::Duration;

use coracle_api::{Request, Status};
use coracle_credentials::keyring::Credential;
use coracle_credentials::tls::random_token;
use coracle_engine::membership::join_token::{self, ListedToken, TokenOptions};
use coracle_raft::MemberId;
use coracle_routes::types::{NewToken, Token, TokenList, TokenRequest};

use crate::api_server::ApiServer;

/// Creates a token on behalf of the member `issuer`.
pub(crate) async fn create(
    api: &ApiServer,
    client: Option<&Credential>,
    issuer: MemberId,
    request: &TokenRequest,
) -> Result<NewToken, Status> {
    let options = TokenOptions {
        ttl: request.ttl_seconds.map(Duration::from_secs),
        uses: request.uses,
        is_for_workers: request.worker,
        description: request.description.clone(),
    };
    // An invalid request must not delete another token to make room.
    options.check()?;
    sweep(api).await;
    make_room(api, client).await?;
    let random = random_token().map_err(Status::internal)?;
    let now = api.replica.now().wall;
    let new = options.issue(issuer, &*api.keyring.identity(), now, &random)?;
    send(api, client, new.request).await?;
    Ok(NewToken {
        id: new.id,
        token: new.token,
        expires: new.expires,
    })
}

async fn make_room(api: &ApiServer, client: Option<&Credential>) -> Result<(), Status> {
    let Some(deletion) = join_token::make_room(&api.replica.view())? else {
        return Ok(());
    };
    match send(api, client, deletion).await {
        // A concurrent request has already deleted the same token.
        Err(status) if status.code == 404 => Ok(()),
        outcome => outcome,
    }
}

/// Lists the tokens, without their secrets.
pub(crate) fn list(api: &ApiServer) -> TokenList {
    let now = api.replica.now().wall;
    let listed = join_token::list(&api.replica.view(), &*api.keyring.identity(), now);
    let describe = |token: ListedToken| Token {
        id: token.id,
        expires: token.expires,
        expired: token.is_expired,
        description: token.description,
        uses_left: token.uses_left,
        worker: token.is_for_workers,
    };
    TokenList {
        tokens: listed.into_iter().map(describe).collect(),
    }
}

/// Revokes a token. Members that have already joined with it are not affected.
pub(crate) async fn revoke(
    api: &ApiServer,
    client: Option<&Credential>,
    id: &str,
) -> Result<(), Status> {
    let deletion = join_token::revocation(&api.replica.view(), id)?;
    send(api, client, deletion).await
}

/// Deletes expired and revoked tokens. Returns the IDs of those that could otherwise still have
/// admitted a machine.
pub(crate) async fn sweep(api: &ApiServer) -> Vec<String> {
    let now = api.replica.now().wall;
    let stale = join_token::stale(&api.replica.view(), &*api.keyring.identity(), now);
    let mut revoked = Vec::new();
    for token in stale {
        // If the deletion fails, the token is still rejected, and the next sweep tries again.
        let _ = send(api, None, token.deletion).await;
        if token.was_usable {
            revoked.push(token.id);
        }
    }
    revoked
}

async fn send(
    api: &ApiServer,
    client: Option<&Credential>,
    request: Request,
) -> Result<(), Status> {
    let response = api.respond_to_client(client, request).await;
    response.failure().map_or(Ok(()), Err)
}
