//! A server that extends the API over TLS: a validating webhook at `/admit`, and an aggregated API of fish.
//!
//! The variables `CERTIFICATE`, `KEY` and `FRONT_PROXY_CA` hold PEM. The one fish has the name of the user that asks.

use std::convert::Infallible;
use std::env::var;
use std::error::Error;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, crypto};

const VERSION: &str = "sea.example.com/v1";

pub(crate) async fn serve() -> Result<Infallible, Box<dyn Error>> {
    #[expect(deprecated, reason = "ring stays the provider: see docs/dependencies.md")]
    let provider = Arc::new(crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(var("FRONT_PROXY_CA")?.as_bytes())?)?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
        .allow_unauthenticated()
        .build()?;
    let chain = vec![CertificateDer::from_pem_slice(var("CERTIFICATE")?.as_bytes())?];
    let key = PrivateKeyDer::from_pem_slice(var("KEY")?.as_bytes())?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)?;
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("0.0.0.0:8443").await?;
    loop {
        let accepting = acceptor.accept(listener.accept().await?.0);
        tokio::spawn(async move {
            let Ok(stream) = accepting.await else { return };
            let is_front_proxy = stream.get_ref().1.peer_certificates().is_some();
            let service = hyper::service::service_fn(move |request| answer(request, is_front_proxy));
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

async fn answer(request: Request<Incoming>, is_front_proxy: bool) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let mut sent: Value = serde_json::from_slice(&body.collect().await?.to_bytes()).unwrap_or_default();
    let user = head.headers.get("x-remote-user").and_then(|user| user.to_str().ok());
    let (status, body) = match (head.uri.path(), is_front_proxy) {
        ("/admit", false) => {
            let asked = sent["request"].take();
            sent["response"] =
                json!({"uid": asked["uid"], "allowed": asked["name"] != "forbidden", "warnings": ["seen"]});
            (200, sent)
        }
        ("/admit", true) | (_, false) => (401, Value::Null),
        ("/apis/sea.example.com/v1", _) => {
            let fish = json!({"name": "fish", "namespaced": true, "kind": "Fish", "verbs": ["create", "list"]});
            (200, json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": VERSION, "resources": [fish]}))
        }
        _ if head.method == "POST" => (201, sent),
        _ => (200, json!({"kind": "FishList", "apiVersion": VERSION, "items": [{"metadata": {"name": user}}]})),
    };
    let response = Response::builder().status(status).header("content-type", "application/json");
    Ok(response.body(body.to_string().into()).expect("the head above is valid"))
}
