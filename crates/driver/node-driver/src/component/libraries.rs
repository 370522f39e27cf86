//! The state that a process's members share to call the exports of components.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_network::traffic::{CountedAt, Requests};
use coracle_runtime_wasm::{Stubs, WasmRuntime};
use parking_lot::RwLock;

/// The runtimes whose pods accept calls in this process, and the stubs for remote pods.
#[derive(Debug, Default)]
pub struct Libraries {
    /// The WebAssembly runtimes, by node name.
    runtimes: RwLock<BTreeMap<String, Arc<WasmRuntime>>>,
    /// The stubs for typed calls to pods on other members.
    pub(super) stubs: Stubs,
}

impl Libraries {
    /// Lets calls reach the pods of a node. A restarted node replaces its old runtime.
    pub fn add(&self, node: &str, runtime: Arc<WasmRuntime>) {
        let mut runtimes = self.runtimes.write();
        runtimes.insert(node.to_owned(), runtime);
    }

    /// Removes a node that has stopped. Later calls to its pods are rejected.
    pub(crate) fn forget(&self, node: &str) {
        let mut runtimes = self.runtimes.write();
        runtimes.remove(node);
    }

    /// Returns the request counts of all WebAssembly containers in this process.
    pub fn requests(&self) -> Vec<Requests> {
        let mut all = Vec::new();
        for (node, runtime) in self.runtimes.read().iter() {
            all.extend(
                runtime
                    .http_usage()
                    .into_iter()
                    .map(|(id, usage)| Requests {
                        node: node.clone(),
                        counted_at: CountedAt::Container(id),
                        usage,
                    }),
            );
        }
        all
    }

    pub(crate) fn runtime(&self, node: &str) -> Option<Arc<WasmRuntime>> {
        let runtimes = self.runtimes.read();
        runtimes.get(node).cloned()
    }
}
