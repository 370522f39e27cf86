//! The endpoints that a member without a majority knows by itself.
//!
//! Its EndpointSlices stand still, and after a power cut they may even lack the last second. But
//! its own node still knows which of its pods are ready.

use std::sync::Arc;

use coracle_api::Object;
use coracle_api::typed::{Container, Pod, Service, ServicePort as PortSpec};
use coracle_store::View;
use serde_json::Value;

use super::endpoints::{Candidates, Endpoint, Unroutable};
use super::{Protocol, ServicePort, WhileTerminating};
use crate::DataPlane;

/// Returns the endpoints that a connection may try, including those that only this member knows.
pub(super) fn candidates(
    plane: &DataPlane,
    view: &View,
    to: &ServicePort,
) -> Result<Candidates, Unroutable> {
    let listed = plane.balancer.candidates(view, to);
    if !plane.api.is_cut_off() {
        return listed;
    }
    let mut own = endpoints(plane, view, to).unwrap_or_default();
    match listed {
        Ok(mut listed) => {
            own.retain(|own| listed.endpoints.iter().all(|it| it.pod != own.pod));
            listed.endpoints = listed.endpoints.iter().cloned().chain(own).collect();
            Ok(listed)
        }
        Err(_) if !own.is_empty() => Ok(Candidates {
            endpoints: own.into(),
            affinity: None,
        }),
        Err(error) => Err(error),
    }
}

fn endpoints(plane: &DataPlane, view: &View, to: &ServicePort) -> Option<Vec<Endpoint>> {
    let service = view.typed::<Value>(&to.service)?;
    let selector = Service(&service).pod_selector()?;
    let protocol = match to.protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
    };
    let mut ports = Service(&service).spec().ports();
    let port =
        ports.find(|it| it.port() == i64::from(to.port) && it.protocol_or_tcp() == protocol)?;
    let endpoint = |pod: &Arc<Object>| {
        let uid = pod.metadata().uid.clone()?;
        // Its labels may have changed since it became ready.
        let pod = view.by_uid(&uid).unwrap_or(pod);
        if pod.key().namespace != to.service.namespace || !selector.matches(&pod.metadata().labels)
        {
            return None;
        }
        Some(Endpoint {
            address: plane.pods.address_of(&uid)?,
            port: target_port(port, pod)?.try_into().ok()?,
            pod: Some((plane.node.clone(), uid)),
            while_terminating: WhileTerminating::Refuse,
        })
    };
    let ready = plane.pods.ready_pods(&plane.node);
    Some(ready.iter().filter_map(endpoint).collect())
}

fn target_port(port: PortSpec<'_>, pod: &Object) -> Option<i64> {
    let Some(name) = port.target_port().as_str() else {
        return port.target_port().as_i64();
    };
    let pod = pod.value(None);
    let containers = Pod(&pod).spec().init_and_main_containers();
    let mut declared = containers.flat_map(Container::ports);
    Some(declared.find(|it| it.name() == name)?.container_port())
}
