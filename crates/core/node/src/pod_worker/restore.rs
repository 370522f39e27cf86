//! Takes over a pod after a restart of the node agent.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_base::Collect as _;
use coracle_runtime::{ContainerId, ExistingContainer};

use super::{PodWorker, Tokens, setup};
use crate::container::{Container, Step as ContainerStep, from_status};
use crate::context::Context;
use crate::spec::pod_spec::Role;
use crate::{ContainerCheckpoint, PodCheckpoint};

impl PodWorker {
    /// Rebuilds the state of a pod that may have run under an earlier agent, from its checkpoint,
    /// its status in the API and the containers that the runtime still has.
    pub(super) fn restore(
        &mut self,
        saved: Option<PodCheckpoint>,
        existing: &BTreeMap<ContainerId, ExistingContainer>,
        context: &mut Context<'_>,
    ) {
        let pod = Arc::clone(&self.pod);
        let status = pod.status();
        let reported = status.pod_ip().parse().ok();
        if let Some(saved) = &saved {
            self.tokens = Tokens::restore(saved.tokens.clone(), context.now);
        }
        let of_existing = existing
            .values()
            .find(|existing| existing.id.pod == pod.uid)
            .map(|existing| existing.runtime);
        let saved_runtime = saved.as_ref().and_then(|saved| saved.runtime);
        if let Some(runtime) = of_existing
            .or(saved_runtime)
            .or_else(|| setup::runtime_of(status, &context.shared.config))
        {
            self.set_runtime(runtime, false);
        }
        let address: Option<IpAddr> = saved.as_ref().and_then(|saved| saved.address).or(reported);
        if let Some(address) = address.filter(|address| context.shared.addresses.claim(*address)) {
            self.take_address(address, context);
        }
        let mut saved: BTreeMap<String, _> = saved
            .into_iter()
            .flat_map(|saved| saved.containers)
            .map(|saved| (saved.name.clone(), saved))
            .collect_map();
        for container in &mut self.containers {
            let found = existing
                .values()
                .filter(|existing| {
                    existing.id.pod == pod.uid && existing.id.container == container.spec.name
                })
                .max_by_key(|existing| existing.id.instance);
            // The checkpoint may be slightly older than the API server's or the runtime's state.
            let known = [
                saved.remove(&container.spec.name),
                from_status(status, &container.spec.name, &context.shared.config),
            ];
            let newest = known
                .into_iter()
                .flatten()
                .reduce(ContainerCheckpoint::newer);
            // The container may have started before any checkpoint or status recorded it.
            let newest = newest.or_else(|| found.map(ContainerCheckpoint::found));
            let Some(mut newest) = newest else { continue };
            let found = found.filter(|found| Some(found.id.instance) >= newest.instance);
            // The runtime has a later instance than any record, so the recorded state describes its
            // predecessor.
            if let Some(found) = found.filter(|found| Some(found.id.instance) > newest.instance) {
                newest.instance = Some(found.id.instance);
                newest.started = false;
                newest.ready = false;
                newest.is_interrupted = false;
                newest.save = None;
                newest.last_termination = newest.terminated.take().or(newest.last_termination);
            }
            container.restore(newest, found, &pod, context);
        }
        self.restart.has_happened = self.containers.iter().any(Container::was_reset);
        // Work out how far initialization got. If nothing is running and main containers have yet
        // to run, the init containers run again.
        if self.containers.iter().any(Container::is_alive) {
            self.initialized = self
                .containers
                .iter()
                .any(|c| c.role == Role::Main && c.instance.is_some() && !c.was_reset());
        } else if self
            .containers
            .iter()
            .any(|c| c.role == Role::Main && c.step != ContainerStep::Terminated)
        {
            self.containers.iter_mut().for_each(Container::run_again);
        } else {
            self.initialized = true;
        }
    }
}
