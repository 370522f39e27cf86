//! What a search concludes if a run without faults is too short, or a limit leaves out runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle::testing::{Effect, Search};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::time::sleep;

use super::{INPUT, SECOND_INPUT, create, ownerless_key, patch, reconciler, without_steps};

/// This is far longer than the quiet period, so the run ends during the stall.
const STALL: Duration = Duration::from_hours(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    Correct,
    /// It takes the key as proof that the input is marked, so a crash between the two loses the
    /// mark.
    TrustsTheKey,
}

/// Searches with crashes in a controller that creates a key and then marks its input. It stalls
/// between the two writes after each start that `stalls` selects, counting from 1.
fn marks_its_input(version: Version, stalls: fn(usize) -> bool) -> Search {
    let starts = AtomicUsize::new(0);
    let controller = move |client: Client| {
        let is_stalling = stalls(starts.fetch_add(1, Ordering::Relaxed) + 1);
        let reconcile = move |map: Arc<ConfigMap>, client: Client| async move {
            let secrets = Api::<Secret>::default_namespaced(client.clone());
            if version == Version::TrustsTheKey && secrets.get_opt("key").await?.is_some() {
                return Ok(());
            }
            ownerless_key(Arc::clone(&map), client.clone()).await?;
            if is_stalling {
                sleep(STALL).await;
            }
            patch(client, &map, json!({"data": {"done": "yes"}})).await
        };
        reconciler(client, reconcile)
    };
    without_steps(controller)
        .apply(INPUT)
        .filter(|fault| fault.effect() == Effect::Crash)
        .second_faults(0)
}

#[test]
fn a_stall_in_the_second_run_without_faults_hides_no_bug() {
    let search = marks_its_input(Version::TrustsTheKey, |start| start == 2);
    let failure = search.run().unwrap_err();
    assert_eq!(failure.plan().len(), 1, "{failure}");
    let problem = &failure.problems()[0];
    assert!(problem.contains("differs: data.done"), "{failure}");
}

#[test]
fn a_first_run_that_is_too_short_gives_no_false_alarm() {
    let search = marks_its_input(Version::Correct, |start| start == 1);
    let summary = search.run().unwrap();
    assert!(summary.untested.names().is_empty(), "{summary}");
}

#[test]
fn a_field_that_the_runs_without_faults_keep_disagreeing_about_is_not_tested() {
    // The second run stalls, and so do both of its repetitions.
    let search = marks_its_input(Version::TrustsTheKey, |start| matches!(start, 2 | 4 | 6));
    let failure = search.run().unwrap_err();
    let summary = failure.summary().unwrap_or_else(|| panic!("{failure}"));
    assert_eq!(summary.untested.names(), ["unstable-fields"], "{failure}");
    assert!(failure.to_string().contains("data.done"), "{failure}");
}

/// Searches with crashes in a controller that creates a key in the phase `Pending`, and then sets
/// the phase that `phase` returns for the number of its start. It stalls if there is none.
fn sets_a_phase(version: Version, phase: fn(usize) -> Option<&'static str>) -> Search {
    let starts = AtomicUsize::new(0);
    let controller = move |client: Client| {
        let phase = phase(starts.fetch_add(1, Ordering::Relaxed) + 1);
        let labeled = |phase| json!({"metadata": {"name": "key", "labels": {"phase": phase}}});
        reconciler(client, move |_, client| async move {
            let secrets = Api::<Secret>::default_namespaced(client.clone());
            if version == Version::TrustsTheKey && secrets.get_opt("key").await?.is_some() {
                return Ok(());
            }
            create(&client, labeled("Pending")).await?;
            let Some(phase) = phase else {
                return std::future::pending().await;
            };
            let patch = Patch::Merge(labeled(phase));
            secrets
                .patch("key", &PatchParams::default(), &patch)
                .await?;
            Ok(())
        })
    };
    without_steps(controller)
        .apply(INPUT)
        .filter(|fault| fault.effect() == Effect::Crash)
        .second_faults(0)
}

#[test]
fn a_value_that_a_stall_leaves_unfinished_does_not_pass_for_random() {
    let in_first_run: fn(usize) -> _ = |start| (start != 1).then_some("Ready");
    let in_second_run: fn(usize) -> _ = |start| (start != 2).then_some("Ready");
    for stall in [in_first_run, in_second_run] {
        let failure = sets_a_phase(Version::TrustsTheKey, stall)
            .run()
            .unwrap_err();
        assert_eq!(failure.plan().len(), 1, "{failure}");
        assert!(failure.problems()[0].contains("Pending"), "{failure}");

        sets_a_phase(Version::Correct, stall).run().unwrap();
    }
}

#[test]
fn a_random_value_with_few_choices_gives_no_false_alarm() {
    let color = |start| Some(["red", "blue"][start % 2]);
    sets_a_phase(Version::Correct, color).run().unwrap();
}

#[test]
fn a_value_that_keeps_looking_unfinished_is_not_tested_although_two_runs_agree() {
    let phase = |start| Some(["Ready", "Pending", "Pending"][(start - 1) % 3]);
    let failure = sets_a_phase(Version::Correct, phase).run().unwrap_err();
    let summary = failure.summary().unwrap_or_else(|| panic!("{failure}"));
    assert_eq!(summary.untested.names(), ["unstable-fields"], "{failure}");
}

/// Both steps have a write, and the first has two.
fn two_steps() -> Search {
    marks_its_input(Version::Correct, |_| false).apply(SECOND_INPUT)
}

#[test]
fn a_limit_lets_each_step_have_a_run_before_any_has_two() {
    let search = two_steps().max_runs(2).accept_untested("skipped-runs");
    let summary = search.run().unwrap();
    assert_eq!(summary.untested.names(), ["skipped-runs"], "{summary}");
}

#[test]
fn a_step_that_a_limit_leaves_out_fails_the_search_unless_it_is_accepted() {
    let search = || two_steps().max_runs(1).accept_untested("skipped-runs");
    let failure = search().run().unwrap_err();
    assert!(failure.problems().is_empty(), "{failure}");
    let summary = failure.summary().unwrap_or_else(|| panic!("{failure}"));
    assert_eq!(summary.untested.unaccepted(), ["step/2"], "{failure}");

    search().accept_untested("step/2").run().unwrap();
}
