//! A container has at most one running instance, and a pod runs on at most one node, across all
//! restarts and crashes.

use std::collections::BTreeMap;

use coracle_api::Uid;
use coracle_api::resources::PODS;
use coracle_runtime::RuntimeEvent;
use coracle_store::Change;

use super::{Broken, Checked};

/// The node and instance number of each running container, by pod and container name.
#[derive(Debug, Default)]
pub(super) struct OneInstance {
    running: BTreeMap<(Uid, String), (String, u32)>,
}

impl OneInstance {
    pub(super) fn runtime(&mut self, node: &str, event: &RuntimeEvent) -> Checked {
        match event {
            RuntimeEvent::ContainerStarted { id, result: Ok(()) } => {
                let key = (id.pod.clone(), id.container.clone());
                if let Some((other, instance)) =
                    self.running.insert(key, (node.to_owned(), id.instance))
                {
                    let violation =
                        format!("{id} started on {node} while instance {instance} runs on {other}");
                    return Err(Broken {
                        property: "one instance of a container",
                        violation,
                    });
                }
                let instances = self.running.range((id.pod.clone(), String::new())..);
                let mut instances = instances.take_while(|((pod, _), _)| *pod == id.pod);
                if let Some(((_, container), (other, _))) =
                    instances.find(|(_, (other, _))| other != node)
                {
                    let violation = format!(
                        "{id} started on {node} while {container} of its pod runs on {other}"
                    );
                    return Err(Broken {
                        property: "one node of a pod",
                        violation,
                    });
                }
            }
            RuntimeEvent::ContainerExited { id, .. } => {
                self.running.remove(&(id.pod.clone(), id.container.clone()));
            }
            RuntimeEvent::SandboxRemoved { pod } => {
                self.running.retain(|(owner, _), _| owner != pod);
            }
            _ => {}
        }
        Ok(())
    }

    /// The pod of each running container.
    pub(super) fn pods(&self) -> impl Iterator<Item = &Uid> {
        self.running.keys().map(|(pod, _)| pod)
    }

    pub(super) fn node_lost(&mut self, node: &str) {
        self.running.retain(|_, (running_on, _)| running_on != node);
    }
}

/// Checks that a bound pod never changes its node.
pub(super) fn changed(changes: &[Change]) -> Checked {
    for change in changes {
        let (Some(old), Some(new)) = (&change.old, &change.new) else {
            continue;
        };
        if new.key().resource != PODS || old.metadata().uid != new.metadata().uid {
            continue;
        }
        let before = old.attribute("spec.nodeName");
        let now = new.attribute("spec.nodeName");
        if !before.is_empty() && before != now {
            let violation = format!("{} went from {before} to {now:?}", new.key());
            return Err(Broken {
                property: "one node of a pod",
                violation,
            });
        }
    }
    Ok(())
}
