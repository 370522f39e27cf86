//! Checks that the swarm finds each bug in [`Mutation`] with a known seed.
//!
//! Each plan must pass without its mutation.

use std::panic::{AssertUnwindSafe, catch_unwind};

use coracle_swarm::Mutation;
use coracle_swarm::seeds::Plan;

/// Every mutation, with the first seed that exposes it.
const CAUGHT: [(Mutation, u64); 37] = [
    (Mutation::SkippedFsync, 1),
    (Mutation::AckBeforeFsync, 20),
    (Mutation::AnswerBeforeCommit, 1),
    (Mutation::AppliedTwice, 2),
    (Mutation::StaleRead, 1),
    (Mutation::ServedTooEarly, 1),
    (Mutation::EmptyStoreRead, 1),
    (Mutation::LostWatchEvent, 1),
    (Mutation::RevisionReused, 2),
    (Mutation::LostNodesStay, 4),
    (Mutation::IncarnationIgnored, 3),
    (Mutation::WorkerForgetsRecovery, 3),
    (Mutation::WorkerUnrestricted, 3),
    (Mutation::SecretsLeaked, 3),
    (Mutation::ForwardedTwice, 7),
    (Mutation::VoteForgotten, 59),
    (Mutation::HalfSnapshot, 1),
    (Mutation::OldLeaderActs, 5),
    (Mutation::ReadyAtOnce, 3),
    (Mutation::SourceRemovedEarly, 2),
    (Mutation::PartialCopyAccepted, 2),
    (Mutation::MovedVolumeNotSynced, 11),
    (Mutation::ExitReportedEarly, 10),
    (Mutation::ImageNotSynced, 1),
    (Mutation::FetchedImageDropped, 1),
    (Mutation::NoFirstWriter, 11),
    (Mutation::VolumesStopFirst, 8),
    (Mutation::RevocationUnchecked, 1),
    (Mutation::BlindRevocation, 1),
    (Mutation::BlindSettings, 1),
    (Mutation::AddressOutlivesProcess, 2),
    (Mutation::BlindJoin, 3),
    // Seed 4 finds it too, but also fails without it: a removed member never exits if all the
    // members that it knows are gone.
    (Mutation::TokenNotSpent, 7),
    (Mutation::KeysForLeavingMember, 3),
    (Mutation::BarrierOutlivesRequest, 1),
    (Mutation::BarrierOutlivesHostCall, 8),
    (Mutation::RestoreUnrecorded, 3),
];

/// How many seeds are tried, starting at the recorded one. A change in the random draws shifts the
/// seed.
const SEEDS: u64 = 12;

/// The failure message of a run.
fn failure(seed: u64, mutation: Mutation) -> Option<String> {
    let mut plan = Plan::against(mutation, seed);
    plan.trace_lines = 0;
    let panic = catch_unwind(AssertUnwindSafe(|| plan.run())).err()?;
    let text = panic.downcast_ref::<String>().cloned();
    Some(
        text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
            .unwrap_or_default(),
    )
}

#[test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
#[expect(clippy::print_stdout, reason = "a seed that moved is to be recorded")]
fn every_mutation_is_caught_by_its_seed() {
    for mutation in Mutation::ALL {
        let (_, recorded) = CAUGHT
            .iter()
            .find(|(caught, _)| *caught == mutation)
            .expect("it has a seed");
        let found =
            (*recorded..recorded + SEEDS).find_map(|seed| Some((seed, failure(seed, mutation)?)));
        let (seed, failure) =
            found.unwrap_or_else(|| {
            panic!("{SEEDS} seeds from {recorded} on do not find {mutation:?}: look for another with `coracle-swarm --mutation`")
        });
        let mut sound = Plan::against(mutation, seed);
        sound.mutation = None;
        sound.run();
        println!(
            "{mutation:?} is found by seed {seed}, recorded {recorded}: {}",
            failure.lines().next().unwrap_or_default()
        );
    }
}
