//! The majority rule, which is shared by the Raft group of the members and those of replicated
//! volumes.

/// Returns how many of `voters` must take part in a decision: more than half of them.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
