//! Deliberate bugs, which prove that the swarm can find them. They live in the simulated driver,
//! around unchanged state machines, so no shipped code knows about them.

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A sync returns once the writer's own disk has the changes.
    AckBeforeMajority,
    /// A writer that was replaced carries on under its successor's epoch.
    NoFencing,
    /// A writer keeps its unacknowledged changes when it returns.
    NoRollback,
    /// Messages leave in order, so heartbeats wait behind entries on a slow link.
    QueuedHeartbeats,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 4] = [
        Self::AckBeforeMajority,
        Self::NoFencing,
        Self::NoRollback,
        Self::QueuedHeartbeats,
    ];

    /// Looks up a mutation by the name of its variant.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|mutation| format!("{mutation:?}") == name)
    }
}
