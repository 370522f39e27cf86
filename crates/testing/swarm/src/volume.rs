//! Runs one replicated volume under random faults, and checks what it promises.
//!
//! The copies and the placement rules are the real ones. Their drivers, disks, network, controller
//! and pods are simulated on one thread, so a run depends only on its seed.

mod disk;
mod files;
mod history;
mod links;
mod mutation;
mod totals;
mod world;

pub use disk::Disk;
pub use history::Violation;
pub use links::{LinkSpeed, Links, Packet, Route};
pub use mutation::Mutation;
pub use totals::Totals;

/// A run that broke a promise.
#[derive(Debug, thiserror::Error)]
#[error("{}\nseed {seed}: {violation}", trace.join("\n"))]
pub struct Failure {
    pub seed: u64,
    pub violation: Violation,
    /// The faults and decisions that led there, and the final state of each node.
    pub trace: Vec<String>,
}

/// Runs one seed.
pub fn run(seed: u64, mutation: Option<Mutation>) -> Result<Totals, Failure> {
    let mut world = world::World::new(seed, mutation);
    world.run().map_err(|violation| Failure {
        seed,
        violation,
        trace: world.into_trace(),
    })
}

#[cfg(test)]
mod tests;
