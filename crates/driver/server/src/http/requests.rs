//! The counts of the HTTP requests to workloads: for the dashboard, for other members, and for
//! `/metrics`.

use coracle_api::{ObjectKey, Status, UserInfo};
use coracle_network::traffic::{CountedAt, Requests};
use coracle_routes::types::{RequestCount, RequestList};
use coracle_runtime::HttpUsage;
use coracle_telemetry::prometheus;

use super::HttpServer;
use super::dashboard::may_list;
use crate::history::counted_object;

/// Returns the counts of this process's Ingress and guests.
pub(crate) fn local(server: &HttpServer) -> Vec<Requests> {
    let plane = &server.api.data_plane;
    let services = plane.traffic.ingress_requests().into_iter();
    let counts = services.map(|(service, usage)| Requests {
        node: plane.node.clone(),
        counted_at: CountedAt::Ingress {
            namespace: service.namespace.to_string(),
            service: service.name.to_string(),
        },
        usage,
    });
    #[cfg(feature = "wasm")]
    let counts = counts.chain(server.api.nodes.libraries.requests());
    counts.collect()
}

/// Lists the counts of all members for one namespace, as far as the user may list its pods and
/// Services.
pub(super) async fn list(
    server: &HttpServer,
    user: &UserInfo,
    namespace: &str,
) -> Result<RequestList, Status> {
    check_namespace(namespace)?;
    let others = server.api.peers.requests().await;
    let complete = others.iter().all(Option::is_some);
    let view = server.replica.view();
    let shows_pods = may_list(server, &view, user, "pods", namespace);
    let shows_services = may_list(server, &view, user, "services", namespace);
    let item = |counts: Requests| {
        let key = counted_object(&view, &counts)?.key();
        let (resource, source, is_shown) = match &counts.counted_at {
            CountedAt::Container(id) => ("pods", id.to_string(), shows_pods),
            CountedAt::Ingress { service, .. } => (
                "services",
                format!("{}/{service}", counts.node),
                shows_services,
            ),
        };
        (is_shown && *key.namespace == *namespace)
            .then(|| count(resource, &key.name, source, &counts.usage))
    };
    let all = others.into_iter().flatten().flatten().chain(local(server));
    Ok(RequestList {
        items: all.filter_map(item).collect(),
        bounds_micros: HttpUsage::BOUNDS_MICROS.to_vec(),
        complete,
    })
}

/// Checks the name of a namespace, which becomes part of a path that is authorized.
pub(super) fn check_namespace(namespace: &str) -> Result<(), Status> {
    if coracle_api::selector::is_dns_label(namespace) {
        return Ok(());
    }
    Err(Status::bad_request("the query must name a namespace"))
}

fn count(resource: &str, name: &str, source: String, usage: &HttpUsage) -> RequestCount {
    RequestCount {
        resource: resource.to_owned(),
        name: name.to_owned(),
        source,
        requests: usage.requests(),
        server_errors: usage.outcomes[HttpUsage::SERVER_ERROR],
        latencies: usage.latencies.to_vec(),
    }
}

/// Adds the families of this process's Ingress to a page in the OpenMetrics format.
pub(super) fn add_ingress_metrics(server: &HttpServer, page: String) -> String {
    const END: &str = "# EOF\n";
    const REQUESTS: &str = "coracle_ingress_requests";
    const DURATIONS: &str = "coracle_ingress_request_duration_seconds";

    let services = server.api.data_plane.traffic.ingress_requests();
    if services.is_empty() {
        return page;
    }
    let mut requests = vec![
        format!("# HELP {REQUESTS} Requests through the Ingress, by Service and class of status."),
        format!("# TYPE {REQUESTS} counter"),
    ];
    let mut durations = vec![
        format!("# HELP {DURATIONS} Time until the response headers."),
        format!("# TYPE {DURATIONS} histogram"),
    ];
    let total = format!("{REQUESTS}_total");
    for (service, usage) in &services {
        let labels = labels_of(service);
        requests.extend(prometheus::requests(&total, &labels, usage));
        durations.extend(prometheus::durations(DURATIONS, &labels, usage));
    }
    let added = [requests, durations].concat().join("\n");
    format!("{}{added}\n{END}", page.trim_end_matches(END))
}

fn labels_of(service: &ObjectKey) -> String {
    let namespace: &str = &service.namespace;
    let name: &str = &service.name;
    format!("namespace={namespace:?},service={name:?}")
}
