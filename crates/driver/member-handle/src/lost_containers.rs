//! The containers that the nodes of this process found missing when they started.
//!
//! After a restart, the stored status of a pod shows its containers as running until its node has
//! written a new one. On a full node that takes seconds. This table lets a wait recognize such a
//! status in any view, so that a start need not wait for those writes.
//!
//! It has at most one entry for each pod that a node had when it started, until the pod is deleted.

use std::collections::BTreeMap;

use coracle_api::typed::Pod;
use coracle_api::{Fields, Object, Uid};
use coracle_base::LookupMap;

const NODE_NAME: &str = "spec.nodeName";
const STATUS: Fields = Fields::Only(&[("status", Fields::All)]);

/// An instance of a container that no longer runs. Its successors have higher numbers.
#[derive(Debug)]
pub struct LostContainer {
    pub name: String,
    pub instance: u32,
}

/// What each real node of this process has lost.
#[derive(Debug, Default)]
pub struct LostContainers {
    nodes: LookupMap<String, Losses>,
}

#[derive(Debug)]
enum Losses {
    /// The node has not yet compared its pods with the runtime's containers.
    Unknown,
    /// One container for each affected pod. That is enough, because a node replaces the whole
    /// status of a pod at once.
    Known(BTreeMap<Uid, LostContainer>),
}

impl LostContainers {
    /// Distrusts the running containers of a node until [`Self::finish_restore`].
    pub fn begin_restore(&mut self, node: &str) {
        self.nodes.insert(node.to_owned(), Losses::Unknown);
    }

    pub fn finish_restore(&mut self, node: &str, by_pod: BTreeMap<Uid, LostContainer>) {
        self.nodes.insert(node.to_owned(), Losses::Known(by_pod));
    }

    /// Forgets a node that has stopped. Returns whether it was known.
    pub fn forget_node(&mut self, node: &str) -> bool {
        self.nodes.remove(node).is_some()
    }

    /// Forgets a deleted pod. Returns whether it had an entry.
    pub fn forget_pod(&mut self, node: &str, pod: &Uid) -> bool {
        match self.nodes.get_mut(node) {
            Some(Losses::Known(by_pod)) => by_pod.remove(pod).is_some(),
            Some(Losses::Unknown) | None => false,
        }
    }

    /// Returns whether a pod has lost a container or may have, even if its status is current again.
    pub fn affects(&self, pod: &Object) -> bool {
        match self.nodes.get(pod.attribute(NODE_NAME)) {
            Some(Losses::Unknown) => true,
            Some(Losses::Known(_)) => self.container_of(pod).is_some(),
            None => false,
        }
    }

    /// Returns whether a pod's status shows a container as running that is lost or may be.
    pub fn is_outdated(&self, pod: &Object) -> bool {
        if !self.affects(pod) {
            return false;
        }
        let lost = self.container_of(pod);
        let value = pod.fields(STATUS);
        let statuses = Pod(&value).status().init_and_main_statuses();
        let mut running = statuses.filter(|status| status.state().running().exists());
        running.any(|status| {
            // The view of another member may be older than the one that the node compared.
            lost.is_none_or(|lost| {
                status.name() == lost.name && status.restart_count() <= i64::from(lost.instance)
            })
        })
    }

    fn container_of(&self, pod: &Object) -> Option<&LostContainer> {
        match self.nodes.get(pod.attribute(NODE_NAME))? {
            Losses::Known(by_pod) => by_pod.get(pod.metadata().uid.as_ref()?),
            Losses::Unknown => None,
        }
    }
}
