//! `Simulation`, mostly with functions as its pods, so that few guests have to be compiled.

mod client;
mod guide;
mod guide_sample;

use std::ops::ControlFlow;
use std::time::Duration;

use coracle::function::Context;
use coracle::simulation::{CheckResult, Detail, FaultKind, Finding, Simulation, SimulationError};
use coracle::testing::TraceKind;
use coracle::{Cluster, ClusterBuilder};

const DATABASE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: db}
spec: {containers: [{name: main, image: db}]}
";

async fn database(context: Context) {
    context.log("listening");
    context.termination().await;
}

/// Runs for two virtual seconds, and exits with this code.
async fn verify(context: Context, code: i32) -> i32 {
    let _ = tokio::time::timeout(Duration::from_secs(2), context.termination()).await;
    context.log("balance is 90");
    code
}

fn cluster() -> ClusterBuilder {
    Cluster::builder()
        .members(1)
        .function("db", database)
        .function("passes", |context| verify(context, 0))
        .function("fails", |context| verify(context, 3))
        .function("instant", |_| async {})
}

/// Simulates the database with a Job that runs this image.
fn with_job(image: &str) -> Simulation {
    let manifest = format!(
        "{DATABASE}---
apiVersion: batch/v1
kind: Job
metadata: {{name: verify}}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{{name: main, image: {image}}}]
"
    );
    Simulation::new(cluster(), manifest).check_job("job/verify")
}

fn starts_once(cluster: &Cluster) -> CheckResult {
    let entries = cluster.trace().entries;
    let starts = entries
        .iter()
        .filter(|entry| entry.pod == "db" && entry.kind == TraceKind::Started);
    match starts.count() {
        1 => Ok(()),
        starts => Err(format!("{starts} starts").into()),
    }
}

#[track_caller]
fn finding(simulation: Simulation) -> Finding {
    match simulation.run() {
        Err(SimulationError::Bug(finding)) => *finding,
        other => panic!("no bug: {other:?}"),
    }
}

#[track_caller]
fn error(simulation: Simulation) -> String {
    match simulation.run() {
        Err(error) if error.finding().is_none() => error.to_string(),
        other => panic!("no error: {other:?}"),
    }
}

#[test]
fn a_failure_is_shrunk_and_is_the_same_on_any_number_of_threads_and_in_a_replay() {
    let simulation = || {
        with_job("passes")
            .faults([FaultKind::Crash, FaultKind::Partition])
            .check_after("one start", async |cluster| starts_once(cluster))
    };
    let found = finding(simulation().threads(3));
    assert_eq!(found.problem(), "one start: 2 starts", "{found}");
    let plan = found.plan().to_string();
    assert!(plan.starts_with("crash db at "), "{found}");
    assert_eq!(found.plan().faults().len(), 1, "{found}");

    let report = found.report(Detail::Everything, "");
    assert!(!report.contains("warning"), "{report}");
    let alone = finding(simulation().threads(1));
    assert_eq!(alone.report(Detail::Everything, ""), report);

    let planned = finding(simulation().seed(found.seed()).plan(plan.parse().unwrap()));
    assert_eq!(
        planned.report(Detail::Everything, ""),
        report.replace("smallest plan", "plan")
    );
}

#[test]
fn time_zero_is_the_start_of_the_jobs_container() {
    let plan = "crash db at 100ms".parse().unwrap();
    let summary = with_job("passes").seed(1).plan(plan).run().unwrap();
    let timeline = summary.last_run(Detail::Everything);
    let is_start = |line: &&str| line.contains("verify-") && line.ends_with("> started");
    let start = timeline.lines().find(is_start).expect(&timeline);
    assert!(start.contains("0.00"), "{timeline}");
}

#[test]
fn an_injected_crash_is_no_finding() {
    let simulation = with_job("passes").seeds(2);
    let summary = simulation.faults([FaultKind::Crash]).run().unwrap();
    assert_eq!(summary.progress().passed_seeds, 2);
    assert!(summary.progress().faults >= 2, "{summary}");
    let last = summary.last_run(Detail::Everything);
    assert!(last.contains("> exited with 137"), "{last}");
}

#[test]
fn a_server_may_exit_with_0_if_its_node_stops_it() {
    let probe = "livenessProbe: {tcpSocket: {port: 9}, initialDelaySeconds: 15, periodSeconds: 1}";
    let manifest = DATABASE.replace("image: db", &format!("image: db, {probe}"));
    // Only the run with this fault lasts long enough for the probe to fail.
    let plan = "partition db from all others at 0s for 12s"
        .parse()
        .unwrap();
    let simulation = Simulation::new(cluster(), manifest).duration(Duration::from_secs(1));
    let summary = simulation.seed(1).plan(plan).run().unwrap();
    let timeline = summary.last_run(Detail::Everything);
    let (_, later) = timeline.split_once("> exited with 0").expect(&timeline);
    assert!(later.contains("> started"), "{timeline}");
}

#[test]
fn a_job_fails_at_its_first_exit_and_a_container_crashes_by_itself() {
    let found = finding(with_job("fails"));
    assert_eq!(found.seed(), 0);
    assert_eq!(
        found.problem(),
        "job/verify exited with 3: \"balance is 90\""
    );

    let crashing = DATABASE.replace("image: db", "image: fails");
    let simulation = Simulation::new(cluster(), crashing).timeout(Duration::from_secs(20));
    assert_eq!(
        finding(simulation).problem(),
        "the container main of db exited with 3: \"balance is 90\""
    );
}

#[test]
fn a_handler_that_traps_fails_a_seed_although_its_container_keeps_running() {
    check_handler_fails(crate::why::TRAPPING, "wasm trap");
}

#[test]
fn a_handler_that_exits_with_0_or_calls_a_missing_import_fails_a_seed_too() {
    const EXITING: &str = r#"(component
        (import "wasi:http/types@0.2.0" (instance $types
            (export "incoming-request" (type (sub resource)))
            (export "response-outparam" (type (sub resource)))))
        (import "wasi:cli/exit@0.2.0" (instance $cli (export "exit" (func (param "status" (result))))))
        (alias export $types "incoming-request" (type $request))
        (alias export $types "response-outparam" (type $response))
        (core func $exit (canon lower (func $cli "exit")))
        (core module $module
            (import "" "exit" (func $exit (param i32)))
            (func (export "handle") (param i32 i32) (call $exit (i32.const 0))))
        (core instance $instance (instantiate $module (with "" (instance (export "exit" (func $exit))))))
        (func $handle (param "request" (own $request)) (param "response-out" (own $response))
            (canon lift (core func $instance "handle")))
        (instance $handler (export "handle" (func $handle)))
        (export "wasi:http/incoming-handler@0.2.0" (instance $handler)))"#;
    check_handler_fails(EXITING.as_bytes(), "Exited");
    let foreign = EXITING.replace("wasi:cli/exit", "fermyon:spin/exit");
    check_handler_fails(foreign.as_bytes(), "the guest called the missing import");
}

fn check_handler_fails(program: &[u8], cause: &str) {
    let simulation = || {
        let cluster = cluster().image("trapping", program.to_vec());
        let manifest = DATABASE.replace("image: db", "image: trapping");
        let simulation = Simulation::new(cluster, manifest).seed(0);
        simulation.check_after("one request", async |cluster| {
            let request = http::Request::get("/api/v1/namespaces/default/pods/db:8080/proxy/");
            let request = request.body(Vec::new().into())?;
            cluster.client().send(request).await?;
            Ok(())
        })
    };
    let problem = finding(simulation()).problem();
    let start = format!("a handler in the container main of db trapped: \"{cause}");
    assert!(problem.starts_with(&start), "{problem}");
    simulation().allow_crashes().run().unwrap();
}

#[test]
fn a_closure_fails_if_it_panics_or_does_not_finish() {
    let simulation = || Simulation::new(cluster(), DATABASE).timeout(Duration::from_secs(20));
    let panics = simulation().check_during("panics", async |_| panic!("on purpose"));
    assert_eq!(finding(panics).problem(), "panics: on purpose");

    let waits = simulation().check_during("waits", async |_| std::future::pending().await);
    assert_eq!(
        finding(waits).problem(),
        "waits did not finish within the timeout of 20s"
    );
}

#[test]
fn a_task_that_never_lets_the_clock_advance_fails_its_run() {
    let cluster = cluster().spin_timeout(Duration::from_secs(1));
    let simulation = Simulation::new(cluster, DATABASE).check_during("spins", async |_| {
        loop {
            tokio::task::yield_now().await;
        }
    });
    let found = finding(simulation);
    assert!(found.problem().contains("stands still"), "{found}");
}

#[test]
fn a_simulation_that_would_test_nothing_is_an_error() {
    let config_map = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}";
    let plan = |plan: &str| with_job("passes").seed(1).plan(plan.parse().unwrap());
    for (simulation, reason) in [
        (Simulation::new(cluster(), config_map), "creates no pod"),
        (with_job("instant"), "before any fault could happen"),
        (
            with_job("passes").faults([FaultKind::DiskFull]),
            "no pod can suffer these faults",
        ),
        (plan("crash db at 1m"), "over before the first fault"),
        (
            plan("crash db at 1s on rename 1 of db"),
            "its calls don't happen",
        ),
        (
            with_job("passes")
                .update("db", "fails")
                .faults([FaultKind::Crash]),
            "add `update` to the kinds",
        ),
        (plan("crash web at 1s"), "the plan names web"),
        (with_job("passes").seeds(0), "no seed"),
    ] {
        let error = error(simulation);
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn a_liveness_probe_must_not_fail_without_faults() {
    let probe = "livenessProbe: {tcpSocket: {port: 9}, initialDelaySeconds: 10, periodSeconds: 1}";
    let manifest = DATABASE.replace("image: db", &format!("image: db, {probe}"));
    let found = finding(Simulation::new(cluster(), manifest).seed(0));
    let expected = "the container main of db failed its liveness probe";
    assert_eq!(found.problem(), expected, "{found}");
}

#[test]
fn no_node_may_crash_if_a_check_starts_more_pods_later() {
    let manifest = "
apiVersion: batch/v1
kind: Job
metadata: {name: verify}
spec:
  completions: 2
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: passes}]
";
    // The first pod is on at most one of these.
    for node in ["coracle-1", "coracle-2"] {
        let plan = format!("crash node/{node} at 3s for 1s").parse().unwrap();
        let simulation = Simulation::new(cluster().members(3), manifest).check_job("job/verify");
        let error = error(simulation.seed(1).plan(plan));
        assert!(error.contains("would hit a check's pod"), "{error}");
    }
}

#[test]
fn a_marked_situation_must_occur_under_some_seed() {
    let simulation = |is_reachable: bool| {
        let marks = move |context: Context| async move {
            context.log(format!("coracle-sometimes: a restart: {is_reachable}"));
            context.termination().await;
        };
        let cluster = Cluster::builder().members(1).function("db", marks);
        Simulation::new(cluster, DATABASE).faults([])
    };
    let summary = simulation(true).first_seed(7).seeds(2).run().unwrap();
    assert_eq!(
        summary.to_string(),
        "seeds 7 to 8 pass, with 0 faults\n  a restart: 2 times under 2 seeds"
    );
    let error = error(simulation(false).seeds(2));
    let entry = "\nNot tested:\n  situation/a restart: it never occurred";
    assert!(error.contains(entry), "{error}");
    let accepting = simulation(false).accept_untested("situation/a restart");
    accepting.seeds(2).run().unwrap();
    simulation(false).seed(1).run().unwrap();
}

#[test]
fn a_job_or_a_cron_job_that_outlasts_every_run_is_not_tested() {
    async fn slow(context: Context) {
        let _ = tokio::time::timeout(Duration::from_mins(1), context.termination()).await;
    }
    const SPEC: &str =
        "{template: {spec: {restartPolicy: Never, containers: [{name: main, image: slow}]}}}";
    let job = format!("kind: Job, spec: {SPEC}");
    let cron_job =
        format!("kind: CronJob, spec: {{schedule: 0 3 * * *, jobTemplate: {{spec: {SPEC}}}}}");
    for (name, fields) in [("job/report", job), ("cronjob/report", cron_job)] {
        let simulation = |seconds| {
            let cluster = cluster().function("slow", slow);
            let manifest =
                format!("{{apiVersion: batch/v1, metadata: {{name: report}}, {fields}}}");
            let simulation = Simulation::new(cluster, manifest).faults([]).seeds(2);
            simulation.duration(Duration::from_secs(seconds))
        };
        let error = error(simulation(10));
        let entry = format!("\n  {name}: it never finished; try a longer --duration");
        assert!(error.contains(&entry), "{error}");
        simulation(70).run().unwrap();
    }
}

#[test]
fn a_new_image_that_no_seed_rolls_out_is_not_tested() {
    // The pod shows that it is not enough for the image to run elsewhere.
    const MANIFEST: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: main, image: db}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: canary}, spec: {containers: [{name: main, image: new}]}}
";
    let simulation = |plan: &str| {
        Simulation::new(cluster().function("new", database), MANIFEST)
            .duration(Duration::from_secs(2))
            .update("db", "new")
            .plan(plan.parse().unwrap())
    };
    let crash = "crash deployment/web at 1s";
    let error = error(simulation(crash).seeds(2));
    assert!(error.contains("\n  image/new: no seed rolled"), "{error}");
    simulation(crash).seed(1).run().unwrap();
    simulation("update db to new at 1s").seeds(2).run().unwrap();
}

#[test]
fn a_time_budget_ends_the_seeds_but_lets_the_first_run() {
    let simulation = with_job("passes").faults([]).first_seed(7);
    let summary = simulation.time_budget(Duration::ZERO).run().unwrap();
    assert_eq!(summary.progress().passed_seeds, 1);
    assert_eq!(summary.last_seed(), 7);
}

#[test]
fn the_requested_seeds_that_a_time_budget_leaves_out_are_not_tested() {
    let simulation = with_job("passes").faults([]).seeds(1_000);
    let error = error(simulation.time_budget(Duration::ZERO));
    let entry = "skipped-runs: the time budget was used up after 1 of 1000 seeds";
    assert!(error.contains(entry), "{error}");
}

#[test]
fn the_observer_can_end_a_simulation() {
    let simulation = with_job("passes").seeds(u64::MAX);
    let ended = simulation.run_with(|progress| {
        if progress.passed_seeds == 0 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    assert!(
        matches!(ended, Err(SimulationError::Interrupted)),
        "{ended:?}"
    );
}
