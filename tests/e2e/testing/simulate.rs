//! `coracle simulate`: its output, its errors and its exit codes.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};

use crate::harness::{CommandOutput, Guest, User, eventually, program};
use crate::tests;

tests! {
    seeds_that_pass_exit_with_0_and_a_plan_replays_to_the_same_bytes: [],
    a_check_that_fails_exits_with_1_and_its_replay_prints_the_same_report: [],
    a_crash_fails_a_seed_whose_job_passes_unless_crashes_are_allowed: [],
    a_simulation_that_cannot_run_exits_with_2_and_reports_no_bug: [],
    a_cron_job_that_never_runs_exits_with_2_until_it_is_accepted: [],
    an_interrupt_ends_a_simulation_with_130: [],
}

const APPLICATION: &str = "
apiVersion: v1
kind: Pod
metadata: {name: db}
spec: {containers: [{name: main, image: db}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: verify}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: verify}]
";
const SIMULATE: &str = "simulate -f app.yaml --check job/verify";

/// Creates the files of an application whose Job passes after two virtual seconds.
fn application() -> User {
    let user = User::new();
    user.write("app.yaml", APPLICATION);
    user.write("images.txt", "db db.wat\nverify passes.wat\n");
    let database = Guest::new().print("tick\n").sleep(500).forever();
    user.write("db.wat", &database.wat());
    let job = Guest::new().sleep(2_000);
    user.write("passes.wat", &job.wat());
    let failing = job.print("balance is 90, expected 100\n").exit(1);
    user.write("fails.wat", &failing.wat());
    user
}

/// Runs a command line in which single quotes keep words together.
fn run(user: &User, line: &str) -> CommandOutput {
    let mut words = Vec::new();
    for (index, part) in line.split('\'').enumerate() {
        if index.is_multiple_of(2) {
            words.extend(part.split_whitespace());
        } else {
            words.push(part);
        }
    }
    user.coracle(&words)
}

fn seeds_that_pass_exit_with_0_and_a_plan_replays_to_the_same_bytes() {
    let user = application();
    let options = "--check crash --seeds 3";
    let output = run(&user, &format!("{SIMULATE} {options}"));
    assert!(
        output.stderr.contains("virtual seconds per CPU second"),
        "{output:?}"
    );
    let summary = output.ok();
    assert!(summary.starts_with("3 seeds pass, with "), "{summary}");

    let plan = "--plan 'pause db at 0.5s for 1s'";
    let planned = format!("{SIMULATE} --seed 7 --logs {plan}");
    let printed = run(&user, &planned).ok();
    let start = "seed 7 passes, with 1 fault
  a pod restarted after a crash: never
  a pod crashed during a sync: never
  a change to a file was lost: never
  a disk call failed: never
  a message was lost: never
  plan of seed 7: pause db at 500ms for 1s\n";
    assert!(printed.starts_with(start), "{printed}");
    let (_, paused) = printed.split_once("0.500s  FAULT").expect(&printed);
    let (_, healed) = paused.split_once("1.500s  HEAL").expect(&printed);
    assert!(healed.contains("| tick"), "{printed}");
    assert_eq!(run(&user, &planned).ok(), printed);
}

fn a_check_that_fails_exits_with_1_and_its_replay_prints_the_same_report() {
    let user = application();
    let line = format!("{SIMULATE} --image verify=fails.wat --nodes 1 --logs");
    let output = run(&user, &line);
    assert_eq!(output.code, Some(1), "{output:?}");
    let start = "seed 0 fails: job/verify exited with 1: \"balance is 90, expected 100\"\n  \
        smallest plan: no faults\n  pods: db on coracle, verify-";
    assert_eq!(output.stdout.lines().nth(3), Some("  timeline:"));
    assert!(output.stdout.starts_with(start), "{output:?}");
    assert!(!output.stdout.contains("warning"), "{output:?}");

    let replay = output.stdout.split_once("  replay: coracle ");
    let replayed = run(&user, replay.expect("the report has a replay").1);
    assert_eq!(replayed.code, Some(1), "{replayed:?}");
    assert_eq!(replayed.stdout, output.stdout);
}

fn a_crash_fails_a_seed_whose_job_passes_unless_crashes_are_allowed() {
    let user = application();
    user.write("crashes.wat", &Guest::new().sleep(5_000).exit(3).wat());
    user.write("passes.wat", &Guest::new().sleep(10_000).wat());
    let line = format!("{SIMULATE} --image db=crashes.wat --nodes 1 --seed 0 --timeout 20s");
    let output = run(&user, &line);
    assert_eq!(output.code, Some(1), "{output:?}");
    let start = "seed 0 fails: the container main of db exited with 3";
    assert!(output.stdout.starts_with(start), "{output:?}");
    run(&user, &format!("{line} --allow-crashes")).ok();
}

fn a_simulation_that_cannot_run_exits_with_2_and_reports_no_bug() {
    let user = application();
    let variant = |file: &str, old: &str, new: &str| {
        user.write(file, &APPLICATION.replace(old, new));
    };
    variant("typo.yaml", "image: db", "image: dv");
    variant("invalid.yaml", "{name: db}", "{name: DB}");
    variant(
        "stuck.yaml",
        "spec: {cont",
        "spec: {nodeSelector: {a: b}, cont",
    );
    for (options, explanation) in [
        ("-f absent.yaml", "cannot read absent.yaml"),
        ("-f invalid.yaml", "invalid.yaml, document 1"),
        ("-f typo.yaml", "add --image dv=FILE"),
        ("-f stuck.yaml --timeout 10s", "application did not start"),
        ("-f app.yaml --image db=absent", "cannot read the image db"),
        ("-f app.yaml --image db=app.yaml", "WebAssembly"),
        ("-f app.yaml --image db", "expected NAME=FILE"),
        ("-f app.yaml --check job/verfy", "has default/job/verify"),
        ("-f app.yaml --check verify", "expected job/NAME"),
        ("-f app.yaml --allow-crashes", "there is no other check"),
        (
            "-f app.yaml --allow-crashes --check crash",
            "cannot be used with",
        ),
        ("-f app.yaml --faults fire", "the kinds are partition"),
        ("-f app.yaml --plan 'pause db at 1s'", "needs a duration"),
        ("-f app.yaml --cpu-speed 0", "from 1 to 1000"),
        ("-f app.yaml --update db", "OLD=NEW"),
        ("-f app.yaml --nodes 2", "1, 3, 5 or 7"),
        ("-f app.yaml --duration 0s", "longer than zero"),
        ("-f app.yaml --seed 1 --seeds 2", "cannot be used with"),
    ] {
        let output = run(&user, &format!("simulate {options}"));
        assert_eq!(output.code, Some(2), "{output:?}");
        assert!(output.stderr.contains(explanation), "{output:?}");
        assert_eq!(output.stdout, "", "{output:?}");
    }
}

fn a_cron_job_that_never_runs_exits_with_2_until_it_is_accepted() {
    const SUSPENDED: &str = "
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: 0 3 * * *
  suspend: true
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: main, image: verify}]
";
    let user = application();
    user.write("report.yaml", SUSPENDED);
    let line = format!("{SIMULATE} -f report.yaml --nodes 1 --seed 0");
    let output = run(&user, &line);
    assert_eq!(output.code, Some(2), "{output:?}");
    let entry = "Not tested:\n  cronjob/report: it never ran";
    assert!(output.stdout.contains(entry), "{output:?}");

    let advice = "--accept-untested cronjob/report";
    assert!(output.stderr.contains(advice), "{output:?}");
    let summary = run(&user, &format!("{line} {advice}")).ok();
    assert!(summary.contains("cronjob/report (accepted)"), "{summary}");
}

fn an_interrupt_ends_a_simulation_with_130() {
    let user = application();
    let mut child = program(user.directory())
        .args(SIMULATE.split(' '))
        .args(["--seeds", "1000", "--jobs", "1"])
        .current_dir(user.directory())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut stderr = BufReader::new(child.stderr.take().expect("it is piped"));
    // The first line of progress shows that the signal has a listener.
    let mut printed = String::new();
    stderr.read_line(&mut printed).expect("stderr is text");
    let sent = Command::new("kill")
        .args(["-INT", &child.id().to_string()])
        .status();
    assert!(sent.expect("`kill` is installed").success());

    let status = eventually("the simulation has ended", || {
        let status = child.try_wait().expect("a child can be waited for");
        status.ok_or("it still runs")
    });
    stderr.read_to_string(&mut printed).expect("stderr is text");
    assert_eq!(status.code(), Some(130), "{printed}");
    assert!(printed.contains("of 1000 seeds had passed"), "{printed}");
}
