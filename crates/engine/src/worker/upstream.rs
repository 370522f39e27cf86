//! Which full members a worker may follow.
//!
//! A recovery keeps the workers, so they must find the survivor. But the recovered machine may only have been cut off, and must not take the
//! workers from a cluster that still runs.

use std::time::Duration;

use coracle_raft::MemberId;

/// How long a worker goes without objects before it follows a member of another incarnation. A restart of the members takes less.
const INCARNATION_WAIT: Duration = Duration::from_secs(20);

/// A full member that a worker is connected to.
#[derive(Clone, Copy, Debug)]
pub struct Reached {
    /// Its id.
    pub id: MemberId,
    /// Whether its incarnation differs from that of the worker's objects.
    pub is_separate: bool,
}

/// The members that a worker may follow, after `silence` without objects.
///
/// The change to another incarnation is permanent. So it waits while any member of the worker's own one answers, even without a majority.
pub fn upstreams(reached: &[Reached], silence: Duration) -> Vec<MemberId> {
    let may_change = silence >= INCARNATION_WAIT && reached.iter().all(|member| member.is_separate);
    reached.iter().filter(|member| may_change || !member.is_separate).map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_follows_a_recovered_member_only_after_all_others_have_been_silent() {
        let own = Reached { id: MemberId(1), is_separate: false };
        let recovered = Reached { id: MemberId(2), is_separate: true };
        assert_eq!(upstreams(&[own, recovered], Duration::MAX), [own.id]);
        assert_eq!(upstreams(&[recovered], INCARNATION_WAIT / 2), []);
        assert_eq!(upstreams(&[recovered], INCARNATION_WAIT), [recovered.id]);
    }
}
