//! A `Simulation` reaches the pods that don't run at time zero.

use coracle::simulation::{Detail, FaultKind, Simulation, SimulationError};

use super::machine_faults::guest;
use super::*;

/// Appends two bytes, and traps if an earlier run has stopped between them.
const NOT_ATOMIC: &str = "(drop (call $append))
    (if (i32.wrap_i64 (i64.rem_u (call $append) (i64.const 2))) (then unreachable))";
const SLEEPS: &str = "(call $sleep (i64.const 86400000))";

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";

fn template(image: &str, restart_policy: &str) -> Value {
    json!({"metadata": {"labels": {"app": image}}, "spec": {
        "restartPolicy": restart_policy,
        "containers": [
            {"name": "c", "image": image, "volumeMounts": [{"name": "data", "mountPath": "/data"}]},
        ],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    }})
}

fn job(image: &str, restart_policy: &str) -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "batch"},
        "spec": {"template": template(image, restart_policy)},
    })
}

fn cron_job() -> Value {
    json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "batch"},
        "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": job("batch", "Never")["spec"]}},
    })
}

fn server(image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"app": image}}, "template": template(image, "Always")},
    })
}

fn simulation(workloads: &[Value]) -> Simulation {
    let cluster = Cluster::builder()
        .members(1)
        .image("batch", guest(NOT_ATOMIC))
        .image("sleeps", guest(SLEEPS))
        .image("ends", guest("(call $sleep (i64.const 5000))"))
        .image("migrates", guest(&format!("{NOT_ATOMIC} {SLEEPS}")));
    let mut documents = vec![CLAIM.to_owned()];
    documents.extend(workloads.iter().map(Value::to_string));
    Simulation::new(cluster, documents.join("\n---\n")).duration(Duration::from_secs(2))
}

#[track_caller]
fn check_fails(simulation: Simulation, words: &str) {
    let report = simulation.run().unwrap_err().to_string();
    assert!(report.contains(words), "{report}");
    assert!(!report.contains("warning"), "{report}");
}

#[test]
fn the_seeds_crash_the_short_lived_pods_of_a_cron_job() {
    let simulation = simulation(&[cron_job()]).duration(Duration::from_secs(70));
    check_fails(
        simulation.faults([FaultKind::Crash]),
        "smallest plan: crash cronjob/batch at",
    );
}

#[test]
fn the_seeds_crash_a_cron_job_that_is_only_due_at_night() {
    let mut nightly = cron_job();
    nightly["spec"]["schedule"] = "30 3 * * *".into();
    let simulation = simulation(&[nightly]).duration(Duration::from_secs(20));
    check_fails(
        simulation.faults([FaultKind::Crash]),
        "smallest plan: crash cronjob/batch at",
    );
}

#[test]
fn a_cron_job_that_no_clock_makes_due_is_not_tested() {
    let mut hourly = cron_job();
    // This counts from the CronJob's creation.
    hourly["spec"]["schedule"] = "@every 1h".into();
    let simulation = simulation(&[server("sleeps"), hourly]).faults([]);
    match simulation.seed(1).run() {
        Err(SimulationError::Untested(summary)) => {
            assert_eq!(summary.untested().names(), ["cronjob/batch"], "{summary}");
        }
        other => panic!("another verdict: {other:?}"),
    }
}

#[test]
fn the_seeds_crash_a_job_that_is_over_before_time_zero() {
    let simulation = simulation(&[job("batch", "Never")]).faults([FaultKind::Crash]);
    check_fails(simulation, "smallest plan: crash job/batch at startup on");
}

#[test]
fn the_seeds_crash_the_first_start_of_a_new_version() {
    let simulation = simulation(&[server("sleeps")]).update("sleeps", "migrates");
    check_fails(
        simulation.faults([FaultKind::Crash, FaultKind::Update]),
        "crash deployment/web at",
    );
}

#[test]
fn a_fault_on_all_pods_reaches_a_replacement_and_the_summary_names_what_was_spared() {
    let plan = "set the clock of deployment/web/* ahead by 1s at 0s for 9s
        evict deployment/web at 1s";
    let simulation = simulation(&[server("sleeps"), cron_job()]).seed(1);
    let summary = simulation.plan(plan.parse().unwrap()).run().unwrap();
    assert_eq!(summary.progress().faults, 3, "{summary}");
    assert!(
        summary
            .to_string()
            .ends_with("never\n  no fault hit cronjob/batch"),
        "{summary}"
    );
}

#[test]
fn faults_do_not_use_up_the_retries_of_a_job() {
    let crash = |second| format!("crash job/batch at {second}s");
    let plan = (0..8).map(crash).collect::<Vec<_>>().join(";");
    let simulation = simulation(&[job("ends", "OnFailure")]).seed(1);
    let summary = simulation.plan(plan.parse().unwrap()).run().unwrap();
    let timeline = summary.last_run(Detail::Everything);
    assert_eq!(summary.progress().faults, 3, "{timeline}");
    assert!(timeline.contains("exited with 0"), "{timeline}");
}

#[test]
fn a_server_must_not_exit_even_with_0() {
    check_fails(
        simulation(&[server("ends")]).seed(0),
        "should keep running, but exited with 0",
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_simulation_takes_a_workload_as_a_target() {
    let cluster = virtual_cluster().start().await.unwrap();
    let injected = cluster
        .faults()
        .inject("crash deployment/web".parse().unwrap())
        .await;
    assert_eq!(injected.unwrap_err().kind(), ErrorKind::Invalid);
}
