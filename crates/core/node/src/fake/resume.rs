//! Rebuilds fake containers from their pods' statuses, so that they outlive the process that
//! simulated them.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::Object;
use coracle_base::Now;
use coracle_runtime::{ContainerId, RuntimeEvent};

use super::{Container, FakeRuntime, Script, annotations};
use crate::NodeConfig;
use crate::container::from_status;
use crate::spec::pod_spec::PodView;

impl FakeRuntime {
    /// Adopts the containers that a pod's status shows as running, and returns their remaining
    /// events, each with a delay.
    ///
    /// Call it before the agent's first step, which lists the existing containers.
    pub fn resume(
        &mut self,
        pod: &Arc<Object>,
        config: &NodeConfig,
        now: Now,
    ) -> Vec<(Duration, RuntimeEvent)> {
        let mut events = Vec::new();
        let Some(pod) = PodView::new(Arc::clone(pod)).filter(|pod| !pod.is_terminal()) else {
            return events;
        };
        let annotations = pod.exposed_metadata(&config.name).annotations;
        let load = annotations::load(&annotations)
            .ok()
            .flatten()
            .map(|load| (load, now));
        self.has_had_load |= load.is_some();
        for (role, spec) in pod.containers() {
            let Some(known) = from_status(pod.status(), spec.name(), config) else {
                continue;
            };
            let Some((instance, since)) = known.instance.zip(known.running_since) else {
                continue;
            };
            let id = ContainerId {
                pod: pod.uid.clone(),
                container: known.name,
                instance,
            };
            let ran = now.wall.saturating_since(since);
            let default_script =
                annotations::script(role.run_mode(pod.restart_policy()), &annotations);
            let container = Container {
                image: spec.image().into(),
                env: Vec::new(),
                default_script: Box::new(default_script.unwrap_or_else(|_| Script::runs())),
                load,
                used_nanos: 0,
                started: Some(now),
                ran_before: ran,
                exit: None,
            };
            let script = self.script_of(&container);
            // The resolved environment is lost, so only a literal variable can match `fixed_by`.
            let is_fixed = script.fixed_by.as_ref().is_some_and(|(name, value)| {
                spec.env()
                    .any(|own| own.name() == name && own.value() == value)
            });
            let exit = script.exit.filter(|_| !is_fixed);
            if !known.ready
                && exit
                    .as_ref()
                    .is_none_or(|(after, _)| script.ready_after < *after)
            {
                events.push((
                    script.ready_after.saturating_sub(ran),
                    RuntimeEvent::Listening { id: id.clone() },
                ));
            }
            if let Some((after, exit)) = exit {
                events.push((
                    after.saturating_sub(ran),
                    RuntimeEvent::ContainerExited {
                        id: id.clone(),
                        exit,
                    },
                ));
            }
            self.containers.insert(id, container);
        }
        events
    }
}
