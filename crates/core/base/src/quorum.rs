//! The rule that Raft groups of members and of a volume's copies share.

/// Returns how many of `voters` must take part in a decision: more than half of them.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
