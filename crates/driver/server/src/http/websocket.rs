//! Parses WebSocket upgrade requests, including the token that a browser can send only as a
//! subprotocol.

use axum::extract::{FromRequestParts as _, WebSocketUpgrade};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coracle_api::{Reason, Status};
use coracle_http::headers::requested_upgrade;
use http::header::SEC_WEBSOCKET_PROTOCOL;
use http::request::Parts;
use http::{HeaderMap, HeaderValue};

/// The prefix of a subprotocol that carries a bearer token.
pub const TOKEN: &str = "base64url.bearer.authorization.k8s.io.";

fn is_upgrade_requested(headers: &HeaderMap) -> bool {
    requested_upgrade(headers)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Returns the WebSocket upgrade that a request asks for, if any.
///
/// # Errors
///
/// Fails if the upgrade request is incomplete or the connection cannot be upgraded.
pub(super) async fn extract_upgrade(parts: &mut Parts) -> Result<Option<WebSocketUpgrade>, Status> {
    if !is_upgrade_requested(&parts.headers) {
        return Ok(None);
    }
    let websocket = WebSocketUpgrade::from_request_parts(parts, &()).await;
    websocket.map(Some).map_err(|rejection| {
        Status::bad_request(format!("unable to upgrade: {}", rejection.body_text()))
    })
}

/// Removes the bearer token from the subprotocols, so that one of the others can be negotiated.
///
/// # Errors
///
/// Fails if the token is malformed, there are several tokens, or no other subprotocol is offered.
pub(super) fn take_token(headers: &mut HeaderMap) -> Result<Option<String>, Status> {
    if !is_upgrade_requested(headers) {
        return Ok(None);
    }
    let lines = headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let named = lines.flat_map(|line| line.split(',')).map(str::trim);
    let (tokens, others): (Vec<_>, Vec<_>) = named.partition(|name| name.starts_with(TOKEN));
    let token = match tokens.as_slice() {
        [] => return Ok(None),
        [token] if !others.is_empty() => {
            URL_SAFE_NO_PAD.decode(token.trim_start_matches(TOKEN)).ok()
        }
        _ => None,
    };
    let others = HeaderValue::from_str(&others.join(", "));
    let read = token
        .and_then(|token| String::from_utf8(token).ok())
        .zip(others.ok());
    let unreadable = || Status::failure(401, Some(Reason::Unauthorized), "Unauthorized");
    let (token, others) = read.ok_or_else(unreadable)?;
    headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
    Ok(Some(token))
}

#[cfg(test)]
mod tests {

    use super::*;

    fn offering(protocols: &str) -> HeaderMap {
        let lines = [
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "WebSocket"),
            ("sec-websocket-protocol", protocols),
        ];
        lines
            .into_iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn a_browser_names_its_token_among_the_subprotocols() {
        let token = format!("{TOKEN}{}", URL_SAFE_NO_PAD.encode("secret?"));
        let mut headers = offering(&format!("{token}, v4.channel.k8s.io,channel.k8s.io"));
        assert_eq!(
            take_token(&mut headers).unwrap().as_deref(),
            Some("secret?")
        );
        assert_eq!(
            headers["sec-websocket-protocol"],
            "v4.channel.k8s.io, channel.k8s.io"
        );
        assert_eq!(take_token(&mut headers).unwrap(), None);
        for wrong in [
            token.clone(),
            format!("{token}, {token}, a"),
            format!("{TOKEN}!, a"),
        ] {
            assert_eq!(
                take_token(&mut offering(&wrong)).unwrap_err().code,
                401,
                "{wrong}"
            );
        }
        let mut other = offering(&format!("{token}, a"));
        other.remove("upgrade");
        assert_eq!(take_token(&mut other).unwrap(), None, "it is no WebSocket");
    }
}
