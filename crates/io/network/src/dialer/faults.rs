//! Names the parties of a connection or a call, so that injected faults can apply to it.

use std::future::ready;
use std::sync::Arc;

use coracle_api::Uid;
use coracle_runtime::{ByteStream, Connecting, FaultTarget, OpenError, ResetFlag};
use coracle_store::View;

use super::{CalleePod, End, PodPort, Protocol, dial_local_pod, runtime_of};
use crate::DataPlane;
use crate::faults::{CallConnection, NetworkFaults, Party, Path};

/// Connects to a pod of this process over a network that has faults.
pub(super) async fn dial(
    plane: &DataPlane,
    faults: &Arc<NetworkFaults>,
    from: &End,
    to: &PodPort,
) -> Result<ByteStream, OpenError> {
    let client = match from {
        // No fault comes between a pod and itself.
        End::Pod(pod) if *pod == to.pod => return dial_local_pod(plane, to).await,
        End::Pod(pod) => party(&plane.view(), pod, &plane.node),
        End::Node => Party::Node(plane.node.clone()),
        End::Host | End::Address(_) => Party::Host,
    };
    let server = party(&plane.view(), &to.pod, &to.node);
    let path = Path { client, server };
    if to.protocol == Protocol::Udp {
        let flow = dial_local_pod(plane, to).await?;
        return Ok(faults.relay_datagrams(path, flow));
    }
    faults.connect(path, |reset| open(plane, to, reset)).await
}

fn open(plane: &DataPlane, to: &PodPort, reset: ResetFlag) -> Connecting {
    match runtime_of(plane, to) {
        Ok((runtime, spec)) => runtime.open_resettable(spec, reset),
        Err(error) => Box::pin(ready(Err(error))),
    }
}

/// Returns the connection that a call to a pod must pass, or `None` if the cluster cannot have
/// faults.
pub fn connect_for_call(plane: &DataPlane, to: &CalleePod) -> Option<CallConnection> {
    let faults = plane.faults.as_ref()?;
    let path = Path {
        client: Party::Caller {
            node: plane.node.clone(),
        },
        server: party(&plane.view(), &to.pod, &to.node),
    };
    Some(CallConnection::open(faults, path))
}

/// Records that a container of a pod has started. If the pod has crashed before, it now resets the
/// connections that it had then.
pub fn container_started(plane: &DataPlane, pod: &Uid) {
    let Some(faults) = &plane.faults else { return };
    if let Party::Pod {
        namespace, name, ..
    } = party(&plane.view(), pod, &plane.node)
    {
        faults.pod_started(&FaultTarget::Pod { namespace, name });
    }
}

/// Returns the party for a pod on a node. A pod that the view lacks, because it was deleted by
/// force or this member lags behind, only has the faults of its node.
fn party(view: &View, pod: &Uid, node: &str) -> Party {
    let node = node.to_owned();
    match view.by_uid(pod) {
        Some(pod) => Party::Pod {
            namespace: pod.key().namespace.to_string(),
            name: pod.key().name.to_string(),
            node,
        },
        None => Party::Node(node),
    }
}
