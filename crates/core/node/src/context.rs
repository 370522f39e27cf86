//! The state that the parts of an agent share during one step.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use coracle_api::events::{EventRecord, EventType};
use coracle_api::{Request, Uid};
use coracle_base::Now;
use coracle_runtime::budget::Owner;
use coracle_runtime::{
    ContainerId, Login, ProbeAction, ProbeId, PullId, PullPolicy, RuntimeCommand, RuntimeKind,
};

use crate::address::Addresses;
use crate::objects::Objects;
use crate::spec::pod_spec::PodView;
use crate::{NodeConfig, Output, RequestId};

/// The part of the agent that is waiting for a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    RegisterNode,
    NodeStatus,
    Pod(Uid),
}

/// The agent's state besides its pods.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: NodeConfig,
    /// The Node's labels. They come from the configuration until the API server reports them.
    pub(crate) node_labels: BTreeMap<String, String>,
    /// The types of the Node's pressure conditions that are true, each with the amounts that caused it.
    pub(crate) pressure: BTreeMap<&'static str, String>,
    pub(crate) objects: Objects,
    /// The last [`Input::Incarnation`](crate::Input::Incarnation), if any. Revisions can only be
    /// compared within one incarnation of the cluster.
    pub(crate) incarnation: Option<String>,
    /// Whether no other input is waiting, so that accumulated status changes can be sent.
    pub(crate) quiet: bool,
    /// Whether the node is waiting for its deleted pods to stop before it reports Ready.
    pub(crate) is_returning: bool,
    /// Whether the API server shows the Node as not Ready.
    pub(crate) is_unready: bool,
    /// Whether a new pod must be written to a checkpoint before it starts.
    pub(crate) records_new_pods: bool,
    pub(crate) addresses: Addresses,
    /// Pending pulls, limited by the number of containers that wait for them.
    pub(crate) pulls: BTreeMap<PullId, Pull>,
    /// Pending probes and hooks, at most four per container.
    pub(crate) probes: BTreeMap<ProbeId, Uid>,
    /// Pending requests: at most one per pod, one per token, and two for the node.
    pub(crate) requests: BTreeMap<RequestId, Purpose>,
    /// The instances waiting for the next checkpoint before they start, at most one per container.
    pub(crate) unsaved: Vec<ContainerId>,
    pub(crate) next_pull: u64,
    pub(crate) next_probe: u64,
    pub(crate) next_request: u64,
}

/// A pending pull. Containers share it if their namespace, image, policy, credentials and runtime
/// match. Namespaces do not share pulls, because a pod would then have to wait in another
/// namespace's queue.
#[derive(Clone, Debug)]
pub(crate) struct Pull {
    owner: Owner,
    pub(crate) image: String,
    policy: PullPolicy,
    logins: Vec<Login>,
    /// The pod's runtime, if it is known.
    pub(crate) runtime: Option<RuntimeKind>,
    /// Whether the runtime has reported that it is fetching the image.
    pub(crate) fetching: bool,
    /// Describes the queue that the pull is waiting in.
    pub(crate) queue: Option<String>,
    /// The pods whose containers are waiting for this pull.
    pub(crate) pods: BTreeSet<Uid>,
}

/// The context of one step: the time, the shared state and the outputs.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) shared: &'a mut Shared,
    pub(crate) out: &'a mut Vec<Output>,
}

impl Context<'_> {
    pub(crate) fn command(&mut self, command: RuntimeCommand) {
        self.out.push(Output::Runtime(command));
    }

    /// Requests an image for a pod, or joins an identical pending pull.
    pub(crate) fn pull(
        &mut self,
        pod: &PodView,
        image: &str,
        policy: PullPolicy,
        logins: &[Login],
        runtime: Option<RuntimeKind>,
    ) -> PullId {
        let same = |pull: &Pull| {
            pull.image == image
                && *pull.owner.name().namespace == *pod.key.namespace
                && pull.policy == policy
                && pull.logins == logins
                && pull.runtime == runtime
        };
        if let Some((id, pull)) = self.shared.pulls.iter_mut().find(|(_, pull)| same(pull)) {
            pull.pods.insert(pod.uid.clone());
            return *id;
        }
        let id = PullId(self.shared.next_pull);
        self.shared.next_pull += 1;
        let image = image.to_owned();
        let logins = logins.to_vec();
        let pods = BTreeSet::from([pod.uid.clone()]);
        let owner = Owner::pod(&pod.key.namespace, &pod.key.name);
        let pull = Pull {
            owner: owner.clone(),
            image: image.clone(),
            policy,
            logins: logins.clone(),
            runtime,
            fetching: false,
            queue: None,
            pods,
        };
        self.shared.pulls.insert(id, pull);
        self.command(RuntimeCommand::PullImage {
            pull: id,
            owner,
            image,
            policy,
            logins,
            runtime,
        });
        id
    }

    /// Removes a pod from the pulls that it no longer waits for, and cancels each pull that no pod
    /// waits for anymore.
    pub(crate) fn leave_pulls(&mut self, pod: &Uid, awaits: impl Fn(PullId) -> bool) {
        self.shared.pulls.retain(|id, pull| {
            if pull.pods.contains(pod) && !awaits(*id) {
                pull.pods.remove(pod);
            }
            let is_wanted = !pull.pods.is_empty();
            if !is_wanted {
                pull.owner.end();
            }
            is_wanted
        });
    }

    /// Sends a probe or a hook.
    pub(crate) fn probe(
        &mut self,
        id: ContainerId,
        address: IpAddr,
        action: ProbeAction,
        timeout: Duration,
    ) -> ProbeId {
        let probe = ProbeId(self.shared.next_probe);
        self.shared.next_probe += 1;
        self.shared.probes.insert(probe, id.pod.clone());
        let timeout_millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        self.command(RuntimeCommand::Probe {
            id: probe,
            container: id,
            address,
            action,
            timeout_millis,
        });
        probe
    }

    pub(crate) fn request(&mut self, purpose: Purpose, request: Request) -> RequestId {
        let id = RequestId(self.shared.next_request);
        self.shared.next_request += 1;
        self.shared.requests.insert(id, purpose);
        self.out.push(Output::Request(id, request));
        id
    }

    /// Records an Event about a pod or one of its containers.
    pub(crate) fn event(
        &mut self,
        pod: &PodView,
        field_path: Option<String>,
        event_type: EventType,
        reason: &'static str,
        message: String,
    ) {
        self.out.push(Output::Event(EventRecord {
            regarding: pod.key.clone(),
            uid: Some(pod.uid.clone()),
            field_path,
            event_type,
            reason,
            message,
        }));
    }
}
