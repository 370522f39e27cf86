//! The fuel of containers that have exited. A pod's status has no field for it, so a node keeps it
//! with the logs, which last as long as the pod. It is lost when the process restarts.

use std::collections::BTreeMap;

use coracle_api::Uid;

use super::LogStore;

/// Followed by a pod's UID, this is the path at which a node serves [`LogStore::fuel_of`] as JSON.
pub const PATH_PREFIX: &str = "/stats/fuel/";

impl LogStore {
    /// Returns the fuel of each container of a pod whose newest instance has exited and counted it.
    pub fn fuel_of(&self, pod: &Uid) -> BTreeMap<String, u64> {
        // Copy the names first, because a container's lock may wait for a slow disk.
        let names: Vec<String> = self
            .containers
            .lock()
            .range((pod.clone(), String::new())..)
            .map(|(key, _)| key)
            .take_while(|(uid, _)| uid == pod)
            .map(|(_, name)| name.clone())
            .collect();
        let mut all = BTreeMap::new();
        for name in names {
            if let Some(fuel) = self.newest_fuel(pod, &name) {
                all.insert(name, fuel);
            }
        }
        all
    }

    fn newest_fuel(&self, pod: &Uid, container: &str) -> Option<u64> {
        let shared = self.instances(pod, container)?;
        let instances = shared.lock();
        instances.values().next_back()?.fuel
    }
}

#[cfg(feature = "wasm")]
impl coracle_runtime_wasm::FuelRecorder for LogStore {
    fn record_fuel(&self, id: &coracle_runtime::ContainerId, fuel: u64) {
        let Some(shared) = self.instances(&id.pod, &id.container) else {
            return;
        };
        let mut instances = shared.lock();
        if let Some(log) = instances.get_mut(&id.instance) {
            log.fuel = Some(fuel);
        }
    }
}
