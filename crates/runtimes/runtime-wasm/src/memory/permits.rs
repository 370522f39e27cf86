//! Limits the number of instances on a node. They are a budget, so a namespace gets only a share.
//! One service or library gets at most half, which leaves room for the others of its namespace.

use std::sync::Arc;

use coracle_runtime::budget::{Budget, Guard, Ledger as _, Owner, Resource};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) const INSTANCES: Resource = Resource::counted("instances");
/// Instances are scarce for a namespace that may take no more than the limit divided by this.
const SCARCE_DIVISOR: u64 = 8;

/// The permits that a service or a library may take.
#[derive(Debug)]
pub(crate) struct Instances {
    /// The permits of this container alone.
    own: Arc<Semaphore>,
    node: Budget,
    owner: Owner,
    /// How many permits of each kind one instance takes.
    weight: u32,
}

/// Permission for one instance to exist.
#[derive(Debug)]
pub(crate) struct Permit {
    _own: OwnedSemaphorePermit,
    _node: Guard,
}

/// A pod cannot have another instance. The text says who holds them.
#[derive(Debug, thiserror::Error)]
#[error("the namespace has used up its share of {0}")]
pub struct InstanceShortage(String);

impl Instances {
    /// Each instance takes `weight` permits, but no more than the container may have, so that it
    /// can also run on a small node.
    pub(crate) fn new(node: &Budget, owner: &Owner, weight: u32) -> Self {
        let half = node.limit().div_ceil(2) as u32;
        Self {
            own: Arc::new(Semaphore::new(half as usize)),
            node: node.clone(),
            owner: owner.clone(),
            weight: weight.min(half),
        }
    }

    pub(crate) fn try_acquire(&self) -> Option<Permit> {
        let own = Arc::clone(&self.own);
        Some(Permit {
            _own: own.try_acquire_many_owned(self.weight).ok()?,
            _node: self.node.try_take(&self.owner, self.weight.into()).ok()?,
        })
    }

    /// Waits for a permit. Returns `None` if the pod is gone.
    pub(crate) async fn acquire(&self) -> Option<Permit> {
        let own = Arc::clone(&self.own);
        // In this order, none of the node's permits is held during a wait.
        Some(Permit {
            _own: own.acquire_many_owned(self.weight).await.ok()?,
            _node: self.node.take(&self.owner, self.weight.into()).await.ok()?,
        })
    }

    /// Returns whether the namespace has little left. Its idle instances should then make room.
    pub(crate) fn are_scarce(&self) -> bool {
        // Every call asks, and the budget's lock is shared by all of them.
        !self.node.is_mostly_free()
            && self.node.available(&self.owner) <= self.node.limit() / SCARCE_DIVISOR
    }

    /// Returns whether the namespace has no room for one of these instances.
    pub(crate) fn are_exhausted(&self) -> bool {
        self.node.available(&self.owner) < u64::from(self.weight)
    }

    /// Returns whether the pod has any instance.
    pub(crate) fn has_any(&self) -> bool {
        self.node.held_by(&self.owner) > 0
    }

    pub(crate) fn shortage(&self) -> InstanceShortage {
        InstanceShortage(self.node.report().describe_queue())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(node: &Budget, namespace: &str, weight: u32) -> Instances {
        Instances::new(node, &Owner::pod(namespace, "web"), weight)
    }

    fn taken(service: &Instances) -> Vec<Permit> {
        std::iter::from_fn(|| service.try_acquire()).collect()
    }

    #[test]
    fn a_service_leaves_permits_for_its_namespace_and_that_for_the_others() {
        let node = Budget::new(INSTANCES, 1_000);
        let greedy = [(); 3].map(|()| service(&node, "lab", 1));
        let permits = greedy.each_ref().map(taken);
        assert_eq!(permits.each_ref().map(Vec::len), [500, 250, 0]);
        let other = service(&node, "shop", 1);
        assert!(greedy[0].are_scarce() && !other.are_scarce());
        assert_eq!(taken(&other).len(), 187);
    }

    #[test]
    fn a_heavy_instance_takes_several_permits_but_fits_a_small_node() {
        let node = Budget::new(INSTANCES, 20);
        assert_eq!(taken(&service(&node, "lab", 3)).len(), 3);
        assert_eq!(taken(&service(&node, "lab", 32)).len(), 1);
    }
}
