//! Connections of the embedding program into its cluster.

use std::sync::Arc;

use coracle_outbound::Scheme;
use coracle_runtime::{ByteStream, Destination, OpenError, OpenErrorKind};
use coracle_store::View;
use futures_util::future::BoxFuture;

use super::names::{self, Name};
use super::{End, PodPort, Protocol, Resolved, ServicePort, Via, endpoints};
use crate::DataPlane;
use crate::dns::names::CLUSTER_DOMAIN;
use crate::services::SocketWatch;

/// Opens a connection for the embedding program, which policies see as a node.
///
/// The host is an address, a name of the cluster's DNS as seen from the namespace `default`, or
/// `POD.NAMESPACE.pod`.
///
/// # Errors
///
/// Fails if the cluster has no such name or address, or the other end refuses. A mistyped name
/// never reaches the machine's resolver.
pub fn dial_from_host<'a>(
    plane: &'a Arc<DataPlane>,
    to: &'a Destination,
) -> BoxFuture<'a, Result<ByteStream, OpenError>> {
    Box::pin(async move {
        let view = plane.view();
        let port = to.port;
        let service = |service| {
            let peer = format!("host {}", plane.node);
            Resolved::Service(ServicePort {
                service,
                port,
                protocol: Protocol::Tcp,
                peer,
                via: Via::Anyhow,
                from: End::Host,
                socket: SocketWatch::default(),
            })
        };
        let resolved = match names::look_up(&view, "default", &to.host) {
            Name::Service(key) => service(key),
            Name::Address(address) => match endpoints::service_at(&view, address) {
                Some(key) => service(key),
                None if plane.is_in_cluster(address) || plane.pods.pod_at(address).is_some() => {
                    Resolved::Address((address, port).into(), End::Host)
                }
                None => {
                    return Err(OpenError::other(format!(
                        "{address} is not the address of a Service or a pod"
                    )));
                }
            },
            Name::Endpoint(key, label) => {
                let endpoint = endpoints::of_label(&view, &key, &label, port)
                    .into_iter()
                    .next();
                return super::open(
                    plane,
                    &End::Host,
                    &endpoint.ok_or_else(|| OpenError::no_such_host(&to.host))?,
                )
                .await;
            }
            // An ExternalName led to another name.
            Name::Outside(name) if !name.eq_ignore_ascii_case(to.host.trim_end_matches('.')) => {
                return Ok(super::dial_outside(plane, &End::Host, &name, port, Scheme::Tcp).await?);
            }
            Name::Outside(_) | Name::Unknown => {
                return super::dial_pod(plane, &End::Host, &named_pod(&view, to)?).await;
            }
        };
        drop(view);
        super::dial_resolved(plane, &resolved).await
    })
}

fn named_pod(view: &View, to: &Destination) -> Result<PodPort, OpenError> {
    let host = to.host.trim_end_matches('.');
    let host = host
        .strip_suffix(CLUSTER_DOMAIN)
        .and_then(|host| host.strip_suffix('.'))
        .unwrap_or(host);
    let Some((name, namespace)) = host
        .strip_suffix(".pod")
        .and_then(|pod| pod.rsplit_once('.'))
    else {
        let forms = "name a Service as NAME or NAME.NAMESPACE, and a pod as NAME.NAMESPACE.pod";
        return Err(OpenError::new(
            OpenErrorKind::NoSuchHost,
            format!("{}: {forms}", OpenError::no_such_host(&to.host)),
        ));
    };
    match super::pod(view, namespace, name) {
        None => Err(OpenError::other(format!(
            "pod {name:?} is not in the namespace {namespace:?}"
        ))),
        Some((node, _)) if node.is_empty() => {
            Err(OpenError::other(format!("pod {name:?} has no node yet")))
        }
        Some((node, pod)) => Ok(PodPort::of(node, pod, to.port, Protocol::Tcp)),
    }
}
