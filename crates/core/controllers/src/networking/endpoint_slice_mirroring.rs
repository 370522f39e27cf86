//! Mirrors user-written Endpoints into EndpointSlices for Services without a selector, so that
//! consumers of slices find them too.
//!
//! The rules follow Kubernetes' endpointslicemirroring controller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api::resources::{ENDPOINT_SLICES, ENDPOINTS, ENDPOINTS_KIND, SERVICES};
use coracle_api::typed::{EndpointPort, EndpointSlice, Endpoints, Service};
use coracle_api::well_known::SKIP_MIRROR_LABEL;
use coracle_api::{Object, ObjectKey};
use coracle_base::Rng;
use coracle_store::View;
use serde_json::{Value, json};

use crate::manager::ACTIONS_MAX;
use crate::networking::service::{create_slice, label_patch, service_name, slice_labels};
use crate::object::{delete, patch, read, value_of};
use crate::{Action, Context, Controller, Outcome, Watch};

/// The maximum number of addresses mirrored per set of ports. This is Kubernetes' default, and the
/// capacity of a slice.
const ENDPOINTS_MAX: usize = 1000;
const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The annotation of a legacy leader election lock, which was stored in Endpoints.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";

#[derive(Debug)]
pub(crate) struct EndpointSliceMirroringController {
    rng: Rng,
}

impl EndpointSliceMirroringController {
    /// Creates a controller that generates slice names from `rng`.
    pub(crate) fn new(rng: Rng) -> Self {
        Self { rng }
    }
}

impl Controller for EndpointSliceMirroringController {
    fn name(&self) -> &'static str {
        "endpointslicemirroring-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::own(ENDPOINTS),
            Watch::of(SERVICES, endpoints_of_service),
            Watch::of(ENDPOINT_SLICES, endpoints_of_slice),
        ]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Outcome {
        let mut existing = existing(context.view, key);
        let endpoints = read(context.view, key)
            .filter(|(object, value)| is_mirrored(context.view, object, Endpoints(value)));
        let mut actions = Vec::new();
        if let Some((object, value)) = endpoints {
            let mut new = Vec::new();
            for ((family, ports), endpoints) in groups(&value) {
                let ports: Vec<Value> = serde_json::from_str(&ports).unwrap_or_default();
                let known = existing.iter().position(|(_, slice)| {
                    EndpointSlice(slice).address_type() == family
                        && EndpointSlice(slice).ports().json() == ports
                });
                match known.map(|index| existing.remove(index)) {
                    Some((slice, value)) => {
                        actions.extend(update(&object, &slice, &value, &ports, &endpoints));
                    }
                    None => new.push((family, ports, endpoints)),
                }
            }
            // Reuse a surplus slice of the same family, so that an address is never in two slices.
            for (family, ports, endpoints) in new {
                let spare = existing
                    .iter()
                    .position(|(_, slice)| EndpointSlice(slice).address_type() == family);
                if let Some((slice, value)) = spare.map(|index| existing.remove(index)) {
                    actions.extend(update(&object, &slice, &value, &ports, &endpoints));
                } else {
                    let slice =
                        json!({"addressType": family, "endpoints": endpoints, "ports": ports});
                    let labels = slice_labels(&object, MANAGER);
                    actions.push(create_slice(
                        &object,
                        &ENDPOINTS_KIND,
                        labels,
                        slice,
                        &mut self.rng,
                    ));
                }
            }
        }
        // Delete a surplus slice only once its addresses have been written to another.
        let written: Vec<ObjectKey> = actions
            .iter()
            .map(|action| action.target().clone())
            .collect();
        actions.extend(
            existing
                .iter()
                .take(ACTIONS_MAX)
                .map(|(slice, _)| delete(slice, None).after(written.clone())),
        );
        actions.into()
    }
}

fn endpoints_of_service(_: &View, service: &Object) -> Vec<ObjectKey> {
    vec![ObjectKey::new(
        ENDPOINTS,
        &service.key().namespace,
        &service.key().name,
    )]
}

fn endpoints_of_slice(_: &View, slice: &Object) -> Vec<ObjectKey> {
    let name = service_name(slice, MANAGER);
    name.map(|name| ObjectKey::new(ENDPOINTS, &slice.key().namespace, name))
        .into_iter()
        .collect()
}

/// Whether these Endpoints should be mirrored: they are user-managed, and their Service has no
/// selector.
fn is_mirrored(view: &View, endpoints: &Object, value: Endpoints<'_>) -> bool {
    let metadata = endpoints.metadata();
    let skipped = metadata
        .labels
        .get(SKIP_MIRROR_LABEL)
        .is_some_and(|skip| skip == "true");
    let lock = value.metadata().annotations().get(LEADER).is_some();
    let service = read(
        view,
        &ObjectKey::new(SERVICES, &endpoints.key().namespace, &endpoints.key().name),
    );
    let selects = |service: &Value| !Service(service).spec().selector().is_empty();
    metadata.deletion_timestamp.is_none()
        && !skipped
        && !lock
        && service.is_some_and(|(service, value)| !service.is_terminating() && !selects(&value))
}

fn existing(view: &View, endpoints: &ObjectKey) -> Vec<(Arc<Object>, Arc<Value>)> {
    view.list(&ENDPOINT_SLICES, Some(&endpoints.namespace))
        .filter(|slice| endpoints_of_slice(view, slice).first() == Some(endpoints))
        .filter(|slice| !slice.is_terminating())
        .filter_map(|slice| Some((Arc::clone(slice), value_of(view, slice)?)))
        .collect()
}

/// Groups the endpoints by address type and ports (as JSON), with ready ones first.
fn groups(endpoints: &Value) -> BTreeMap<(&'static str, String), Vec<Value>> {
    let mut groups: BTreeMap<_, Vec<Value>> = BTreeMap::new();
    for subset in Endpoints(endpoints).subsets() {
        let ports: Vec<Value> = subset.ports().map(port).collect();
        let ports = Value::from(ports).to_string();
        for (addresses, ready) in [
            (subset.addresses(), true),
            (subset.not_ready_addresses(), false),
        ] {
            for address in addresses {
                let Ok(ip) = address.ip().parse::<IpAddr>() else {
                    continue;
                };
                let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
                let group = groups.entry((family, ports.clone())).or_default();
                if group.len() < ENDPOINTS_MAX {
                    group.push(endpoint(address.json(), ready));
                }
            }
        }
    }
    groups
}

fn port(port: EndpointPort<'_>) -> Value {
    let protocol = if port.protocol().is_empty() {
        "TCP"
    } else {
        port.protocol()
    };
    let mut own = json!({"name": port.name(), "port": port.port(), "protocol": protocol});
    if let Some(protocol) = port.app_protocol() {
        own["appProtocol"] = protocol.into();
    }
    own
}

fn endpoint(address: &Value, ready: bool) -> Value {
    let mut endpoint = json!({"addresses": [address["ip"]], "conditions": {"ready": ready}});
    for field in ["hostname", "nodeName", "targetRef"] {
        if !address[field].is_null() {
            endpoint[field] = address[field].clone();
        }
    }
    endpoint
}

fn update(
    endpoints: &Object,
    slice: &Object,
    value: &Value,
    ports: &[Value],
    desired: &[Value],
) -> Option<Action> {
    let labels = label_patch(slice, &slice_labels(endpoints, MANAGER));
    let value = EndpointSlice(value);
    let same_ports = value.ports().json() == ports;
    if same_ports && value.endpoints().json() == desired && labels.is_empty() {
        return None;
    }
    Some(patch(
        slice,
        None,
        json!({"metadata": {"labels": labels}, "endpoints": desired, "ports": ports}),
    ))
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::testing::Harness;

    const SUBSETS: &str = r#"subsets=[{"addresses":[{"ip":"192.168.1.7"}],"notReadyAddresses":[{"ip":"192.168.1.8"}],"ports":[{"port":5432}]}]"#;

    fn harness(fixture: &str) -> Harness {
        Harness::new(
            vec![Box::new(EndpointSliceMirroringController::new(
                Rng::seeded(1),
            ))],
            fixture,
        )
    }

    #[test]
    fn endpoints_of_a_service_without_a_selector_are_mirrored_and_follow() {
        let mut h = harness(&format!(
            "service/db spec.selector=null\nendpoints/db {SUBSETS}"
        ));
        h.run_until_idle();
        let name = h.world.names(&ENDPOINT_SLICES).remove(0);
        let slice = format!("slice/{name}");
        expect![[r#"
            [{"addresses":["192.168.1.7"],"conditions":{"ready":true}},{"addresses":["192.168.1.8"],"conditions":{"ready":false}}]
            [{"name":"","port":5432,"protocol":"TCP"}]
        "#]]
        .assert_eq(&format!("{}\n{}\n", h.world.field(&slice, "endpoints"), h.world.field(&slice, "ports")));
        assert!(
            h.world
                .field(&slice, "metadata.labels")
                .contains("\"kubernetes.io/service-name\":\"db\"")
        );
        h.apply(r#"endpoints/db subsets=[{"addresses":[{"ip":"192.168.1.9"}],"ports":[{"port":5432}]}]"#);
        h.run_until_idle();
        assert!(h.world.field(&slice, "endpoints").contains("192.168.1.9"));
        h.apply(r#"endpoints/db subsets=[{"addresses":[{"ip":"192.168.1.9"}],"ports":[{"port":5433}]}]"#);
        h.run_until_idle();
        assert!(
            h.world.field(&slice, "ports").contains("5433"),
            "{}",
            h.world.log
        );
        assert_eq!(h.world.names(&ENDPOINT_SLICES), [name]);
        h.apply("endpoints/db subsets=[]");
        h.run_until_idle();
        assert!(h.world.names(&ENDPOINT_SLICES).is_empty());
    }

    #[test]
    fn endpoints_that_others_manage_are_not_mirrored() {
        let mut h = harness(&format!(
            "service/web\nendpoints/web {SUBSETS}\nendpoints/alone {SUBSETS}"
        ));
        h.run_until_idle();
        assert!(h.world.names(&ENDPOINT_SLICES).is_empty());
        h.apply("service/web spec.selector=null");
        h.run_until_idle();
        assert_eq!(h.world.names(&ENDPOINT_SLICES).len(), 1);
        h.apply(r#"service/web spec.selector={"app":"web"}"#);
        h.run_until_idle();
        assert!(h.world.names(&ENDPOINT_SLICES).is_empty());
    }

    #[test]
    fn a_label_removed_from_the_endpoints_is_removed_from_their_slices() {
        let mut h = harness(&format!(
            "service/db spec.selector=null\nendpoints/db {SUBSETS} label=tier:back"
        ));
        h.run_until_idle();
        let slice = format!("slice/{}", h.world.names(&ENDPOINT_SLICES)[0]);
        assert_eq!(h.world.field(&slice, "metadata.labels.tier"), "back");
        h.apply("endpoints/db metadata.labels=null");
        h.run_until_idle();
        assert_eq!(h.world.field(&slice, "metadata.labels.tier"), "null");
    }
}
