//! A server that extends the API over TLS: a validating webhook at `/admit`, a conversion webhook
//! at `/convert`, an aggregated API of fish, and an external metric.
//!
//! The environment variables `CERTIFICATE`, `KEY` and `FRONT_PROXY_CA` hold PEM data. The only fish
//! is named after the requesting user.

use std::env::var;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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

static IS_DELETED: AtomicBool = AtomicBool::new(false);

pub(crate) async fn serve() -> Result<!, Box<dyn Error>> {
    #[expect(
        deprecated,
        reason = "ring stays the provider: see design/dependencies.md"
    )]
    let provider = Arc::new(crypto::ring::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(
        var("FRONT_PROXY_CA")?.as_bytes(),
    )?)?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
        .allow_unauthenticated()
        .build()?;
    let chain = vec![CertificateDer::from_pem_slice(
        var("CERTIFICATE")?.as_bytes(),
    )?];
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
            let service =
                hyper::service::service_fn(move |request| answer(request, is_front_proxy));
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

async fn answer(
    request: Request<Incoming>,
    is_front_proxy: bool,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let mut sent: Value =
        serde_json::from_slice(&body.collect().await?.to_bytes()).unwrap_or_default();
    let user = head
        .headers
        .get("x-remote-user")
        .and_then(|user| user.to_str().ok());
    let (status, body) = match (head.uri.path(), is_front_proxy) {
        ("/admit", false) => {
            let asked = sent["request"].take();
            sent["response"] = json!({"uid": asked["uid"], "allowed": asked["name"] != "forbidden", "warnings": ["seen"]});
            (200, sent)
        }
        ("/convert", false) => {
            let mut asked = sent["request"].take();
            let mut objects = asked["objects"].take();
            for object in objects.as_array_mut().into_iter().flatten() {
                object["apiVersion"] = asked["desiredAPIVersion"].clone();
                object["via"] = "webhook".into();
            }
            sent["response"] = json!({"uid": asked["uid"], "result": {"status": "Success"}, "convertedObjects": objects});
            (200, sent)
        }
        ("/admit", true) | (_, false) => (401, Value::Null),
        ("/apis/sea.example.com/v1", _) => {
            let fish = json!({"name": "fish", "namespaced": true, "kind": "Fish", "verbs": ["create", "delete", "list"]});
            (
                200,
                json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": VERSION, "resources": [fish]}),
            )
        }
        ("/apis/external.metrics.k8s.io/v1beta1", _) => {
            (200, json!({"kind": "APIResourceList", "resources": []}))
        }
        (path, _)
            if path.ends_with("/default/catch")
                && head.uri.query() == Some("labelSelector=sea%3Dnorth") =>
        {
            (200, json!({"items": [{"value": "30"}]}))
        }
        _ if head.method == "POST" => (201, sent),
        _ => {
            IS_DELETED.fetch_or(head.method == "DELETE", Ordering::Relaxed);
            let fish = (!IS_DELETED.load(Ordering::Relaxed))
                .then(|| json!({"metadata": {"name": user, "namespace": "pond"}}));
            (
                200,
                json!({"kind": "FishList", "apiVersion": VERSION, "items": fish.as_slice()}),
            )
        }
    };
    let response = Response::builder()
        .status(status)
        .header("content-type", "application/json");
    Ok(response
        .body(body.to_string().into())
        .expect("the head above is valid"))
}
