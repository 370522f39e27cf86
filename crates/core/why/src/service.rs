//! Explains why a Service does not respond: its selector, its pods, or its ports.

use std::collections::BTreeSet;

use coracle_api::ObjectKey;
use coracle_api::resources::{DEPLOYMENTS, ENDPOINT_SLICES, SERVICES};
use coracle_api::selector::Labels as _;
use coracle_api::typed::{
    Container, EndpointSlice, Event, Pod, SERVICE_NAME_LABEL, Service, ServicePort, Workload,
};
use serde_json::{Value, json};

use crate::finding::Finding;
use crate::value::{HasMessage, pairs, pluralize, scope, target};
use crate::view::to_json;
use crate::{AuthorizedView, loopback, pod, workload};

/// The maximum number of ready pods to sample for the ports behind a Service.
const SAMPLE_MAX: usize = 16;

pub(crate) fn find(view: &AuthorizedView<'_>, service: Service<'_>) -> Finding {
    let metadata = service.metadata();
    let key = ObjectKey::new(SERVICES, metadata.namespace(), metadata.name());
    match view.closed_port(&key) {
        Some(cause) => Finding::failing(cause).detail("The member keeps trying to open the port."),
        None => of_endpoints(view, service),
    }
}

/// Explains a Service for clients that do not use its ports on the machines, such as an Ingress.
pub(crate) fn of_endpoints(view: &AuthorizedView<'_>, service: Service<'_>) -> Finding {
    let spec = service.spec();
    if spec.r#type() == "ExternalName" {
        return Finding::healthy(format!(
            "The Service is an alias for {}.",
            spec.external_name()
        ));
    }
    if spec.selector().is_empty() {
        return without_selector(view, service);
    }
    let Ok(selected) = view.pods_with(service.metadata().namespace(), spec.selector()) else {
        return Finding::unknown("you may not list the pods behind the Service");
    };
    let mut pods: Vec<_> = selected.iter().collect();
    pods.retain(|pod| pod.attribute("status.phase") != "Succeeded");
    let ready: Vec<_> = pods
        .iter()
        .copied()
        .filter(|pod| pod::looks_healthy(view, pod))
        .collect();
    let worst = pod::worst(view, &pods);
    if ready.is_empty() {
        return match worst {
            Some(finding) => finding.detail(format!(
                "The Service selects {}, and none is healthy.",
                pluralize(pods.len(), "pod")
            )),
            None if !selected.is_empty() && pods.is_empty() => with_completed_pods(service),
            None => without_pods(view, service),
        };
    }
    let sample: Vec<Value> = ready
        .iter()
        .take(SAMPLE_MAX)
        .map(|pod| to_json(pod))
        .collect();
    let fault = wrong_port(service, &sample)
        .or_else(|| loopback::behind_service(service, &sample))
        .or_else(|| pod::with_failing_handler(view, &ready));
    fault.unwrap_or_else(|| {
        let finding = Finding::healthy(format!(
            "The Service routes to {}.",
            pluralize(ready.len(), "ready pod")
        ));
        let other = worst.map(|other| format!("Another of its pods is unhealthy: {}", other.cause));
        let warning = view.warning(service.json()).map(|event| {
            format!(
                "Its last warning was: {}.",
                Event(&event).message_or_reason()
            )
        });
        other
            .into_iter()
            .chain(warning)
            .fold(finding, Finding::detail)
    })
}

/// Explains a Service whose pods have all completed. If it only gives a Job's pods their names,
/// nothing is wrong with that.
fn with_completed_pods(service: Service<'_>) -> Finding {
    let cause = "All pods that the Service selects have completed, so it has no endpoints.";
    if service.only_names_pods() {
        Finding::healthy(cause)
    } else {
        Finding::failing(cause)
    }
}

/// Explains a Service without pods. Its selector is wrong, unless it matches a Deployment that has
/// no replicas, or that a restore has stopped.
fn without_pods(view: &AuthorizedView<'_>, service: Service<'_>) -> Finding {
    let selector = service.spec().selector();
    let is_selected = |deployment: &Value| {
        let labels = Workload(deployment).spec().template().metadata().labels();
        labels.has_all(selector.entries())
    };
    // A connection to a headless Service does not wake a Deployment that has scaled to zero.
    if !service.is_headless() {
        let deployments = view
            .list(DEPLOYMENTS, service.metadata().namespace())
            .unwrap_or_default();
        let mut fitting = deployments
            .iter()
            .map(|deployment| to_json(deployment))
            .filter(is_selected);
        let explain = |deployment: Value| {
            Finding::of_unfinished_restore(&deployment)
                .or_else(|| workload::scaled_to_zero(Workload(&deployment)))
                .or_else(|| without_replicas(Workload(&deployment)))
        };
        if let Some(finding) = fitting.find_map(explain) {
            return finding;
        }
    }
    Finding::failing(format!(
        "No pod has the labels {} that the Service selects.",
        pairs(selector)
    ))
    .run(
        "Compare the selector with the labels of the pods.",
        format!("kubectl get pods{} --show-labels", scope(service.json())),
    )
}

fn without_replicas(deployment: Workload<'_>) -> Option<Finding> {
    (deployment.spec().replicas() == Some(0)).then(|| {
        let name = deployment.metadata().name();
        Finding::waiting(format!(
            "The Service has no pods, because Deployment {name} has 0 replicas."
        ))
        .run(
            "Start a pod.",
            format!("kubectl scale {} --replicas 1", target(deployment.json())),
        )
    })
}

/// Looks for a wrong `targetPort`. A program may listen on a port that its pod does not declare, so
/// a port number is only suspect if the pods declare other ports and no target matches.
fn wrong_port(service: Service<'_>, pods: &[Value]) -> Option<Finding> {
    let ports = pods
        .iter()
        .flat_map(|pod| Pod(pod).spec().init_and_main_containers())
        .flat_map(Container::ports);
    let declared = ports.flat_map(|port| [json!(port.container_port()), json!(port.name())]);
    let declared: BTreeSet<String> = declared
        .filter(|port| port != "")
        .map(|port| port.to_string())
        .collect();
    let targets = service.spec().ports().map(ServicePort::target_port);
    let (fitting, others): (Vec<&Value>, Vec<&Value>) =
        targets.partition(|port| declared.contains(&port.to_string()));
    // A named port must be declared to work at all, so an unknown name is always wrong.
    let port = others
        .into_iter()
        .find(|port| port.is_string() || (fitting.is_empty() && !declared.is_empty()))?;
    let declared = if declared.is_empty() {
        "no port".into()
    } else {
        Vec::from_iter(declared).join(", ")
    };
    let finding = Finding::failing(format!(
        "The Service sends to port {port}, but its pods declare {declared}."
    ));
    Some(finding.run(
        "Set targetPort to the port that the program listens on.",
        format!("kubectl edit {}", target(service.json())),
    ))
}

fn without_selector(view: &AuthorizedView<'_>, service: Service<'_>) -> Finding {
    let Ok(mut slices) = view.list(ENDPOINT_SLICES, service.metadata().namespace()) else {
        return Finding::unknown("you may not list the EndpointSlices of the Service");
    };
    slices.retain(|slice| {
        slice
            .metadata()
            .labels
            .get(SERVICE_NAME_LABEL)
            .is_some_and(|of| of == service.metadata().name())
    });

    match slices
        .iter()
        .map(|slice| {
            EndpointSlice(&to_json(slice))
                .endpoints()
                .filter(|one| one.is_ready())
                .count()
        })
        .sum::<usize>()
    {
        0 => Finding::failing("The Service has no selector and no ready endpoint.")
            .advise("Add spec.selector, or create an EndpointSlice for the Service."),
        ready => Finding::healthy(format!(
            "The Service routes to {}.",
            pluralize(ready, "ready endpoint")
        )),
    }
}
