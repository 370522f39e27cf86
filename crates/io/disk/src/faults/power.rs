//! Tests a member under faults at arbitrary moments: a killed process, a power failure, a full or
//! read-only disk, and a failed sync.

use coracle_base::Rng;

use super::member::Member;
use super::{Fault, FaultyDisk, seeds};

/// The number of faults injected per seed.
const FAULTS_PER_SEED: u64 = 8;

#[test]
fn a_member_restarts_with_all_acknowledged_writes_after_any_fault() {
    for seed in seeds(50) {
        let mut rng = Rng::seeded(seed);
        let disk = FaultyDisk::new(seed);
        let mut member = Member::new(&disk, seed);
        for restart in 0..FAULTS_PER_SEED {
            let fault = [
                Fault::End,
                Fault::End,
                Fault::Sync,
                Fault::Full,
                Fault::ReadOnly,
            ][rng.below(5) as usize];
            // A start takes about ten operations, and a commit three or more.
            let within = if rng.below(3) == 0 { 15 } else { 120 };
            disk.fail_at(1 + rng.below(within), fault);
            let rounds = rng.below(20);
            let _ = member.live(&disk, rounds);
            if fault == Fault::ReadOnly || rng.below(2) == 0 {
                disk.cut_power();
            } else {
                disk.begin_process();
            }
            let again = member.live(&disk, rng.below(3));
            assert_eq!(
                again,
                Ok(()),
                "seed {seed}, restart {restart}, after {fault:?}"
            );
            if rng.below(2) == 0 {
                disk.cut_power();
            } else {
                disk.begin_process();
            }
        }
    }
}

/// Injects `fault` at many points of a member's run, and collects the error messages.
fn lines(fault: Fault) -> Vec<String> {
    let mut lines = Vec::new();
    for operation in (1..100).step_by(3) {
        let disk = FaultyDisk::new(operation);
        let mut member = Member::new(&disk, operation);
        disk.fail_at(operation, fault);
        if let Err(line) = member.live(&disk, 25) {
            lines.push(line);
        }
    }
    assert!(
        lines.len() > 15,
        "the fault stops most runs: {}",
        lines.len()
    );
    lines
}

#[test]
fn errors_of_a_full_read_only_or_failing_disk_include_advice() {
    let full = "free up space on that disk, then start again";
    let read_only = "make that disk writable, then start again";
    let failing = "that disk may be failing: look into the system's log (dmesg), then start again";
    // A file system that cannot write its journal becomes read-only.
    for (fault, advice) in [
        (Fault::Full, [full, full]),
        (Fault::ReadOnly, [read_only; 2]),
        (Fault::Sync, [failing, read_only]),
    ] {
        for line in lines(fault) {
            let has_advice = advice.iter().any(|advice| line.ends_with(advice));
            assert!(
                has_advice && line.contains("/home/") && !line.contains('\n'),
                "{fault:?}: {line}"
            );
        }
    }
}
