//! The search finds each of six bugs that are planted in `operator.rs`, and none in the correct
//! operator.
//!
//! `cargo test -p coracle-examples` tests it, `cargo run -p coracle-examples --example search_test`
//! prints the reports.
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::Instant;

use coracle::{Cluster, Search};
use kube::CustomResourceExt as _;

use self::operator::{Bug, Website, WebsiteSpec};

mod operator;

/// The life of a website that has a cache for a while.
fn search(bug: Option<Bug>) -> Search {
    let shop = |cache| {
        Website::new(
            "shop",
            WebsiteSpec {
                host: "shop.example.com".into(),
                replicas: 1,
                cache,
            },
        )
    };
    let cluster = Cluster::builder().fake_nodes(1).crd(Website::crd());
    let search = match bug {
        None => Search::new(cluster, operator::run),
        bug => Search::new(cluster, move |client| operator::run_with(client, bug)),
    };
    let is_ready = |site: &Website| {
        site.status
            .as_ref()
            .is_some_and(|status| status.ready == site.spec.replicas)
    };
    search
        .apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: hosts}}")
        .apply(&shop(false))
        .apply(&shop(true))
        .apply(&shop(false))
        .delete(&shop(false))
        .invariant("every website is ready", move |objects| {
            objects.list().iter().all(is_ready)
        })
}

fn main() -> Result<(), coracle::SearchFailure> {
    let began = Instant::now();
    let has = |flag| std::env::args().any(|argument| argument == flag);
    let summary = search(None).threads(has("--one-thread").into()).run()?;
    println!(
        "The correct operator, in {:.3} s: {summary}",
        began.elapsed().as_secs_f32()
    );
    if has("--correct") {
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
        println!(
            "\n# {bug:?}\n\n{}",
            search(Some(bug))
                .run()
                .map_or_else(|found| found.to_string(), |none| none.to_string())
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coracle::Effect;

    use super::*;

    /// The search names this one fault and this one problem.
    #[track_caller]
    fn finds(bug: Bug, effect: Effect, problem: &str) {
        let failure = search(Some(bug)).run().unwrap_err();
        let effects: Vec<_> = failure.plan().iter().map(coracle::Fault::effect).collect();
        assert!(
            effects == [effect]
                && matches!(failure.problems(), [only] if only.starts_with(problem)),
            "{failure}"
        );
    }

    #[test]
    fn the_correct_operator_survives_every_fault_and_some_pairs() {
        let summary = search(None).pairs(10).threads(0).run().unwrap();
        assert!(
            summary.runs > summary.writes + 2 * summary.events && summary.void == 0,
            "{summary}"
        );
    }

    #[test]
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
    fn a_lagging_cache_makes_a_second_key() {
        finds(
            Bug::TrustsCachedSecrets,
            Effect::Lag,
            "Secret shop-key-* matches ",
        );
    }

    #[test]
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
    fn a_crash_after_the_finalizer_leaves_the_host() {
        finds(Bug::RemovesFinalizerFirst, Effect::Crash, HOST_STAYS);
    }

    #[test]
    fn a_missed_deletion_leaves_the_host() {
        finds(Bug::WaitsForDeleteEvent, Effect::Relist, HOST_STAYS);
    }

    #[test]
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
