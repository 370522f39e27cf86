//! Explains a program that listens only on 127.0.0.1, where neither probes nor other pods reach it.
//!
//! Many programs have such a port on purpose, so it is a fault only if a probe or a Service uses it.

use coracle_api::typed::{Container, ContainerPort, Pod, Probe, Service};
use coracle_api::workload::pod::{LISTENS_ON_LOOPBACK, loopback_ports};
use serde_json::Value;

use crate::finding::Finding;

/// Returns the number of a port, which may have a name, if the pod listens on it only on loopback.
fn hidden(pod: Pod<'_>, port: &Value) -> Option<u16> {
    let named = || {
        let mut declared = pod
            .spec()
            .init_and_main_containers()
            .flat_map(Container::ports);
        Some(
            declared
                .find(|declared| *port == declared.name())?
                .container_port(),
        )
    };
    let number = port.as_i64().or_else(named)?;
    ports(pod).find(|hidden| i64::from(*hidden) == number)
}

fn ports(pod: Pod<'_>) -> impl Iterator<Item = u16> {
    let condition = pod.status().conditions().of_type(LISTENS_ON_LOOPBACK);
    loopback_ports(condition.message()).filter(move |_| condition.is_true())
}

/// Returns the port of a probe that cannot reach its program.
pub(crate) fn probed_port(pod: Pod<'_>, probe: Probe<'_>) -> Option<u16> {
    let grpc = Value::from(probe.grpc().port());
    let targets = [probe.http_get().port(), probe.tcp_socket().port(), &grpc];
    targets.into_iter().find_map(|port| hidden(pod, port))
}

/// Adds the remedy to a finding about a port that listens only on loopback.
pub(crate) fn with_remedy(finding: Finding, pod: Pod<'_>) -> Finding {
    let finding = finding.advise("Make the program listen on 0.0.0.0.");
    let mut statuses = pod.status().init_and_main_statuses();
    if statuses.any(|status| status.container_id().starts_with("wasmtime:")) {
        return finding.detail(
            "wasi-libc's getaddrinfo returns 127.0.0.1 to a server that names no host, so name 0.0.0.0 explicitly.",
        );
    }
    finding
}

/// Looks for a `targetPort` on which one of these pods listens only on loopback, where the Service
/// cannot reach it.
pub(crate) fn behind_service(service: Service<'_>, pods: &[Value]) -> Option<Finding> {
    pods.iter().map(Pod).find_map(|pod| {
        let targets = service.spec().ports();
        let mut targets = targets.filter(|port| port.protocol() == "TCP");
        let port = targets.find_map(|port| hidden(pod, port.target_port()))?;
        let finding = Finding::failing(format!(
            "The program listens only on 127.0.0.1:{port}, so the Service cannot reach it."
        ));
        let affected = format!("The affected pod is {}.", pod.metadata().name());
        Some(with_remedy(finding, pod).detail(affected))
    })
}

/// Returns a remark about a healthy pod that listens on some port only on loopback. If the pod
/// declares its ports and this is not one of them, it is probably private on purpose, and gets no
/// remark.
pub(crate) fn remark(pod: Pod<'_>) -> Option<String> {
    let declared = pod
        .spec()
        .init_and_main_containers()
        .flat_map(Container::ports);
    let declared: Vec<i64> = declared.map(ContainerPort::container_port).collect();
    let port =
        ports(pod).find(|port| declared.is_empty() || declared.contains(&i64::from(*port)))?;
    Some(format!(
        "On port {port}, the program listens only on 127.0.0.1, so other pods cannot reach it there."
    ))
}
