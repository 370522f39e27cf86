//! Tests of the monitor of member 1.

use super::*;

/// Runs the monitor's next checks, and returns its verdict.
fn after(
    monitor: &mut QuorumMonitor,
    checks: u32,
    leader: Option<u64>,
    voters: &[u64],
    down: &[u64],
) -> Option<String> {
    let voters: Vec<MemberId> = voters.iter().copied().map(MemberId).collect();
    for _ in 0..checks {
        let now = monitor.next_wakeup().unwrap_or_default();
        let Some(mut asked) = monitor.step(now, MemberId(1), leader.map(MemberId), &voters) else {
            break;
        };
        asked.retain(|member| down.contains(&member.0));
        monitor.checked(
            now,
            asked
                .into_iter()
                .map(|member| (member, format!("m{}", member.0)))
                .collect(),
        );
    }
    monitor.loss().map(ToString::to_string)
}

#[test]
fn only_the_fourth_check_in_a_row_without_a_majority_reports_the_loss() {
    let monitor = &mut QuorumMonitor::default();
    assert_eq!(after(monitor, 3, None, &[1, 2, 3], &[2, 3]), None);
    assert_eq!(after(monitor, 1, None, &[1, 2, 3], &[3]), None);
    assert_eq!(after(monitor, 3, None, &[1, 2, 3], &[2, 3]), None);
    let loss = after(monitor, 1, None, &[1, 2, 3], &[2, 3]);
    assert_eq!(
        loss.as_deref(),
        Some("no majority of the members is reachable: m2, m3 do not answer")
    );
}

#[test]
fn half_of_the_voters_are_no_majority_and_a_new_leader_ends_the_loss() {
    let monitor = &mut QuorumMonitor::default();
    assert!(after(monitor, CHECKS, None, &[1, 2], &[2]).is_some());
    monitor.step(
        Instant::ZERO,
        MemberId(1),
        Some(MemberId(2)),
        &[MemberId(1), MemberId(2)],
    );
    assert_eq!(monitor.loss(), None);
}

#[test]
fn a_learner_trusts_its_leader_only_while_the_link_is_up() {
    let monitor = &mut QuorumMonitor::default();
    assert_eq!(after(monitor, CHECKS, Some(2), &[2, 3, 4], &[3, 4]), None);
    assert!(after(monitor, CHECKS, Some(2), &[2, 3, 4], &[2, 3]).is_some());
}

#[test]
fn a_leader_needs_no_timer() {
    let monitor = &mut QuorumMonitor::default();
    assert_eq!(after(monitor, CHECKS, Some(1), &[1, 2, 3], &[2, 3]), None);
    assert_eq!(monitor.next_wakeup(), None);
}
