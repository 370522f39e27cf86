//! The search finds each of six bugs that are planted in `operator.rs`, and none in the correct
//! operator.
//!
//! Test it with `cargo test -p coracle-examples`, or print the reports with
//! `cargo run -p coracle-examples --example search_test`.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::Instant;

use coracle::Cluster;
use coracle::testing::Search;
use kube::CustomResourceExt as _;

use self::operator::{Bug, Website, WebsiteSpec};

mod operator;

/// The ConfigMap in which the operator publishes the host names of all websites.
const HOSTS: &str = "
apiVersion: v1
kind: ConfigMap
metadata:
  name: hosts
";

/// Searches the life of a website that has a cache for a while.
fn search(bug: Option<Bug>) -> Search {
    let spec = WebsiteSpec {
        host: "shop.example.com".into(),
        replicas: 1,
        cache: false,
    };
    let shop = Website::new("shop", spec);
    let mut shop_with_cache = shop.clone();
    shop_with_cache.spec.cache = true;

    let cluster = Cluster::builder().fake_nodes(1).crd(Website::crd());
    let search = match bug {
        None => Search::new(cluster, operator::run),
        Some(_) => Search::new(cluster, move |client| operator::run_with(client, bug)),
    };
    search
        .apply(HOSTS)
        .apply(&shop)
        .apply(&shop_with_cache)
        .apply(&shop)
        .delete(&shop)
        .invariant("every website is ready", |objects| {
            objects.list().iter().all(is_ready)
        })
}

fn is_ready(website: &Website) -> bool {
    let ready = website.status.as_ref().map(|status| status.ready);
    ready == Some(website.spec.replicas)
}

fn has_flag(flag: &str) -> bool {
    std::env::args().any(|argument| argument == flag)
}

fn main() -> Result<(), coracle::testing::SearchFailure> {
    let mut correct = search(None);
    if !has_flag("--one-thread") {
        // Zero stands for one thread per CPU.
        correct = correct.threads(0);
    }

    let started = Instant::now();
    let summary = correct.run()?;
    let seconds = started.elapsed().as_secs_f32();
    println!("The correct operator, in {seconds:.3} s: {summary}");
    if has_flag("--correct") {
        return Ok(());
    }

    for bug in [
        Bug::TrustsCachedSecrets,
        Bug::TrustsCachedWebsite,
        Bug::TakesKeyForService,
        Bug::RemovesFinalizerFirst,
        Bug::WaitsForDeleteEvent,
        Bug::ExpectsEverySpec,
    ] {
        println!("\n# {bug:?}\n");
        match search(Some(bug)).run() {
            Ok(summary) => println!("{summary}"),
            Err(report) => println!("{report}"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle::testing::Effect;

    use super::*;

    /// Asserts that the search reports exactly this fault and this problem.
    #[track_caller]
    fn finds(bug: Bug, effect: Effect, problem: &str) {
        let failure = search(Some(bug)).run().unwrap_err();
        let effects: Vec<_> = failure
            .plan()
            .iter()
            .map(coracle::testing::Fault::effect)
            .collect();
        assert_eq!(effects, [effect], "{failure}");
        assert_eq!(failure.problems().len(), 1, "{failure}");
        assert!(failure.problems()[0].starts_with(problem), "{failure}");
    }

    #[test]
    #[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
    fn the_correct_operator_survives_every_fault_and_some_pairs() {
        let summary = search(None).pairs(10).threads(0).run().unwrap();
        let single_faults = summary.writes + 2 * summary.events;
        assert!(summary.runs > single_faults, "{summary}");
        assert_eq!(summary.void, 0, "{summary}");
    }

    #[test]
    #[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
    fn several_threads_give_the_report_of_one() {
        let report = |threads| {
            search(Some(Bug::TakesKeyForService))
                .threads(threads)
                .run()
                .unwrap_err()
                .to_string()
        };
        assert_eq!(report(16), report(1));
    }

    #[test]
    fn a_lagging_cache_creates_a_second_key() {
        finds(
            Bug::TrustsCachedSecrets,
            Effect::Lag,
            "Secret shop-key-* matches ",
        );
    }

    #[test]
    #[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
    fn an_older_view_deletes_the_claim() {
        let problem =
            "PersistentVolumeClaim shop is deleted only with the fault, so its data is lost";
        finds(Bug::TrustsCachedWebsite, Effect::OlderView, problem);
    }

    #[test]
    fn a_crash_after_the_key_loses_the_service() {
        finds(
            Bug::TakesKeyForService,
            Effect::Crash,
            "Service shop is missing",
        );
    }

    #[test]
    #[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
    fn a_crash_after_the_finalizer_leaves_the_host() {
        finds(Bug::RemovesFinalizerFirst, Effect::Crash, HOST_STAYS);
    }

    #[test]
    #[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
    fn a_missed_deletion_leaves_the_host() {
        finds(Bug::WaitsForDeleteEvent, Effect::Relist, HOST_STAYS);
    }

    #[test]
    #[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
    fn a_missed_spec_leaves_the_claim() {
        finds(
            Bug::ExpectsEverySpec,
            Effect::Lag,
            "PersistentVolumeClaim shop is left behind",
        );
    }

    const HOST_STAYS: &str =
        r#"ConfigMap hosts differs: data.shop.example.com is "shop", but absent without the fault"#;
}
