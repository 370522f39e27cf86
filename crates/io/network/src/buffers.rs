//! The memory of the connections and responses that a member proxies, charged to their Service.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use coracle_api::ObjectKey;
use coracle_http::buffers::Buffers;
use coracle_runtime::budget::{Owner, SpareMemory};
use parking_lot::Mutex;

/// Returns who is charged for the traffic of a Service.
pub(crate) fn owner_of(service: &ObjectKey) -> Owner {
    Owner::new("service", &service.namespace, &service.name)
}

/// The buffers of each Service that has traffic.
#[derive(Debug, Default)]
pub struct ServiceBuffers {
    spare: SpareMemory,
    services: Mutex<BTreeMap<ObjectKey, Weak<Buffers>>>,
    ingress: OnceLock<Arc<Buffers>>,
}

impl ServiceBuffers {
    pub fn new(spare: SpareMemory) -> Self {
        Self {
            spare,
            services: Mutex::default(),
            ingress: OnceLock::new(),
        }
    }

    /// Exempts the Ingress's own buffers from the spare memory's limit.
    #[cfg(test)]
    pub(crate) fn exempt_ingress(&self) {
        self.ingress.set(Self::default().of_ingress()).unwrap();
    }

    /// Returns the buffers for what the Ingress receives before it knows the Service.
    pub(crate) fn of_ingress(&self) -> Arc<Buffers> {
        let new = || Buffers::new(&self.spare, &Owner::new("listener", "", "ingress"));
        Arc::clone(self.ingress.get_or_init(new))
    }

    pub(crate) fn of(&self, service: &ObjectKey) -> Arc<Buffers> {
        let mut services = self.services.lock();
        if let Some(buffers) = services.get(service).and_then(Weak::upgrade) {
            return buffers;
        }
        services.retain(|_, buffers| buffers.strong_count() > 0);
        let buffers = Buffers::new(&self.spare, &owner_of(service));
        services.insert(service.clone(), Arc::downgrade(&buffers));
        buffers
    }
}
