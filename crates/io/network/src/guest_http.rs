//! Connections for the `wasi:http` requests of guests. The node speaks TLS for them, and always
//! verifies the server.
//!
//! Each connection reads the pod's CAs and client certificate from the view, so a renewed Secret
//! needs no restart.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api::annotations::outgoing::{
    AnnotationError, CLIENT_CERTIFICATE, TLS_CAS, parse_tls_cas,
};
use coracle_api::resources::{CONFIG_MAPS, SECRETS};
use coracle_api::{ObjectKey, Uid};
use coracle_outbound::{
    Alpn, BundleError, CaCertificates, ConnectError, HandshakeError, Scheme, TlsClient, Trust,
};
use coracle_runtime::{
    ByteStream, Destination, HttpConnectError, HttpConnection, RequestRoute, ReservePooled,
};
use coracle_store::View;
use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};

use crate::dialer::{End, OutsideError};
use crate::secrets::{self, SecretError};
use crate::{DataPlane, dialer};

/// The ConfigMap that holds the cluster's CA in every namespace.
const CLUSTER_CA_CONFIG_MAP: &str = "kube-root-ca.crt";
/// Where programs look for their CAs. Spin's operator mounts a Secret there.
const CA_BUNDLE_PATH: &str = "/etc/ssl/certs/ca-certificates.crt";

/// Why a pod's TLS settings cannot be loaded.
#[derive(Debug, thiserror::Error)]
enum TlsConfigError {
    #[error("the pod is deleted")]
    PodDeleted,
    #[error(transparent)]
    Annotation(#[from] AnnotationError),
    #[error("the pod's annotation {annotation}: {} {:?}: {cause}", .key.resource, .key.name)]
    Object {
        annotation: &'static str,
        key: ObjectKey,
        cause: ObjectError,
    },
    #[error(
        "the mount at {CA_BUNDLE_PATH} must be a key of a Secret or ConfigMap with certificates"
    )]
    MountedBundle,
}

impl From<TlsConfigError> for HttpConnectError {
    fn from(error: TlsConfigError) -> Self {
        Self::Configuration(error.to_string())
    }
}

/// Why a Secret or ConfigMap that a pod names cannot be used.
#[derive(Debug, thiserror::Error)]
enum ObjectError {
    #[error("not found")]
    NotFound,
    #[error("it has no {0}")]
    MissingKey(&'static str),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Bundle(#[from] BundleError),
}

/// Opens a connection for a guest's requests. With TLS, it offers HTTP/2 and HTTP/1.1. The member's
/// proxy applies to servers outside the cluster.
///
/// # Errors
///
/// Fails if the pod names an object that is missing or malformed, the dial fails, or the handshake
/// fails.
pub fn connect<'a>(
    plane: &'a Arc<DataPlane>,
    from: &'a Uid,
    to: &'a Destination,
    is_tls: bool,
) -> BoxFuture<'a, Result<HttpConnection, HttpConnectError>> {
    Box::pin(async move {
        let config = is_tls.then(|| config(&plane.view(), from)).transpose()?;
        let stream = dial(
            plane,
            from,
            to,
            if is_tls { Scheme::Https } else { Scheme::Http },
        )
        .await?;
        if let Some(config) = config {
            return handshake(config, &to.host, stream).await;
        }
        // Inside the cluster, each request must follow the current endpoints and policies.
        Ok(HttpConnection {
            stream,
            is_http2: false,
            is_reusable: dialer::leaves_cluster(plane, from, &to.host),
        })
    })
}

/// Finds the connection for one request without TLS, which may be a pooled one to another member.
///
/// # Errors
///
/// As for [`connect`].
pub fn route_request<'a>(
    plane: &'a Arc<DataPlane>,
    from: &'a Uid,
    to: &'a Destination,
    reserve: ReservePooled,
) -> BoxFuture<'a, Result<RequestRoute, HttpConnectError>> {
    Box::pin(async move {
        match dialer::route_request(plane, from, to, &reserve).await? {
            Some(route) => Ok(route),
            None => connect(plane, from, to, false)
                .await
                .map(RequestRoute::Other),
        }
    })
}

/// Opens a connection for a protocol other than HTTP, with the same policies and TLS settings but
/// no proxy.
///
/// # Errors
///
/// As for [`connect`].
pub fn connect_stream<'a>(
    plane: &'a Arc<DataPlane>,
    from: &'a Uid,
    to: &'a Destination,
    is_tls: bool,
) -> BoxFuture<'a, Result<ByteStream, HttpConnectError>> {
    Box::pin(async move {
        let config = is_tls.then(|| config(&plane.view(), from)).transpose()?;
        let stream = dialer::dial_from_pod(plane, from, to).await?;
        let Some(config) = config else {
            return Ok(stream);
        };
        Ok(handshake(
            TlsClient {
                alpn: Alpn::None,
                ..config
            },
            &to.host,
            stream,
        )
        .await?
        .stream)
    })
}

async fn dial(
    plane: &Arc<DataPlane>,
    from: &Uid,
    to: &Destination,
    scheme: Scheme,
) -> Result<ByteStream, HttpConnectError> {
    let Some(host) = dialer::outside_host(plane, from, to) else {
        return Ok(dialer::dial_from_pod(plane, from, to).await?);
    };
    dialer::dial_outside(plane, &End::Pod(from.clone()), &host, to.port, scheme)
        .await
        .map_err(|error| match error {
            // The guest is unaware of the proxy, so its log must explain the failure.
            OutsideError::Connect(ConnectError::Proxy(cause)) => {
                HttpConnectError::Configuration(cause.to_string())
            }
            error => HttpConnectError::Open(error.into()),
        })
}

async fn handshake(
    config: TlsClient,
    host: &str,
    stream: ByteStream,
) -> Result<HttpConnection, HttpConnectError> {
    let secured = config
        .connect(host, stream.compat())
        .await
        .map_err(|error| match error {
            HandshakeError::UnknownAuthority => HttpConnectError::Certificate(format!(
                "{error}; the pod's annotation {TLS_CAS} adds CAs"
            )),
            _ if error.is_certificate_error() => HttpConnectError::Certificate(error.to_string()),
            _ => HttpConnectError::Handshake(error.to_string()),
        })?;
    let is_http2 = secured.get_ref().1.alpn_protocol() == Some(b"h2");
    Ok(HttpConnection {
        stream: Box::pin(secured.compat()),
        is_http2,
        is_reusable: true,
    })
}

/// The TLS settings of a pod. The error names the annotation and the object at fault.
fn config(view: &View, pod: &Uid) -> Result<TlsClient, TlsConfigError> {
    let pod = view.by_uid(pod).ok_or(TlsConfigError::PodDeleted)?;
    let namespace = &pod.key().namespace;
    let pod = pod.value(None);
    let annotation = |name: &str| pod["metadata"]["annotations"][name].as_str();
    let read = |key: &ObjectKey| {
        let bundle = field(&*object(view, key)?, key, "ca.crt")?;
        CaCertificates::from_pem(&bundle).map_err(ObjectError::Bundle)
    };
    let at =
        |annotation: &'static str, key: &ObjectKey, cause: ObjectError| TlsConfigError::Object {
            annotation,
            key: key.clone(),
            cause,
        };
    let mounted = mounted_bundle(view, namespace, &pod["spec"])?;
    let mut trusted = vec![mounted.unwrap_or_else(CaCertificates::from_system)];
    // Errors are ignored: a controller creates this ConfigMap with the namespace, and restores it
    // after an edit.
    trusted.extend(
        read(&ObjectKey::new(
            CONFIG_MAPS,
            namespace,
            CLUSTER_CA_CONFIG_MAP,
        ))
        .ok(),
    );
    for key in parse_tls_cas(namespace, annotation(TLS_CAS).unwrap_or_default())? {
        trusted.push(read(&key).map_err(|problem| at(TLS_CAS, &key, problem))?);
    }
    let identity = annotation(CLIENT_CERTIFICATE).map(|name| {
        let key = ObjectKey::new(SECRETS, namespace, name);
        let identity = object(view, &key)
            .and_then(|secret| secrets::certified_key(&secret).map_err(ObjectError::Secret));
        identity
            .map(Arc::new)
            .map_err(|problem| at(CLIENT_CERTIFICATE, &key, problem))
    });
    Ok(TlsClient {
        trust: Trust::CaCertificates(trusted),
        identity: identity.transpose()?,
        alpn: Alpn::Http2OrHttp1,
    })
}

/// Returns the CAs that a pod mounts in place of the machine's, if it does.
fn mounted_bundle(
    view: &View,
    namespace: &str,
    spec: &Value,
) -> Result<Option<Arc<CaCertificates>>, TlsConfigError> {
    let mount = items(&spec["containers"])
        .flat_map(|container| items(&container["volumeMounts"]))
        .find(|mount| mount["mountPath"] == CA_BUNDLE_PATH);
    let Some(mount) = mount else {
        return Ok(None);
    };
    let volume = items(&spec["volumes"])
        .find(|volume| volume["name"] == mount["name"])
        // A host path gives the pod the machine's own bundle.
        .filter(|volume| volume["hostPath"]["path"] != CA_BUNDLE_PATH);
    let Some(volume) = volume else {
        return Ok(None);
    };
    mount["subPath"]
        .as_str()
        .and_then(|path| volume_file(view, namespace, volume, path))
        .and_then(|bundle| CaCertificates::from_pem(&bundle).ok())
        .map(Some)
        .ok_or(TlsConfigError::MountedBundle)
}

/// Returns a file of a Secret or ConfigMap volume.
fn volume_file(view: &View, namespace: &str, volume: &Value, path: &str) -> Option<Vec<u8>> {
    let read = |resource, source: &Value, name: &str| {
        let key = items(&source["items"])
            .find(|item| item["path"] == path)
            .map_or(Some(path), |item| item["key"].as_str())?;
        let found = object(view, &ObjectKey::new(resource, namespace, name)).ok()?;
        found["data"][key].as_str().map(Vec::<u8>::from)
    };
    if let Some(name) = volume["secret"]["secretName"].as_str() {
        return STANDARD
            .decode(read(SECRETS, &volume["secret"], name)?)
            .ok();
    }
    let config_map = &volume["configMap"];
    read(CONFIG_MAPS, config_map, config_map["name"].as_str()?)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn object(view: &View, key: &ObjectKey) -> Result<Arc<Value>, ObjectError> {
    view.typed(key).ok_or(ObjectError::NotFound)
}

fn field(object: &Value, key: &ObjectKey, name: &'static str) -> Result<Vec<u8>, ObjectError> {
    if key.resource == SECRETS {
        return secrets::field(object, name).map_err(ObjectError::Secret);
    }
    object["data"][name]
        .as_str()
        .map(Vec::from)
        .ok_or(ObjectError::MissingKey(name))
}

#[cfg(test)]
mod tests;
