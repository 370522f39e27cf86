//! `coracle simulate` runs the guide's other examples: one with SQLite, and one with tokio.

use std::fs;

use crate::harness::{User, built_example};
use crate::testing::simulate_bank::{RELEASE, simulate};
use crate::tests;

tests! {
    the_todo_list_survives_faults_and_a_failover_replays_exactly: [WasmTargets, Busy],
    lost_responses_reveal_a_todo_list_without_unique_titles: [WasmTargets, Busy],
    a_server_and_a_client_on_tokio_survive_a_crash: [WasmTargets, Busy],
}

const TOP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const TODO: &str = "-f todo.yaml -f verify.yaml --check job/verify";

/// Returns a user whose directory has an example's manifests and programs.
fn user_with(example: &str, manifests: &[&str], programs: &[&str]) -> User {
    let user = User::new();
    for file in manifests.iter().chain(&["images.txt"]) {
        let source = format!("{TOP}/examples/{example}/{file}");
        fs::copy(source, user.path(file)).expect("the example has the file");
    }
    fs::create_dir_all(user.path(RELEASE)).expect("a directory is created");
    for program in programs {
        let bytes = built_example(example, program);
        fs::write(user.path(RELEASE).join(program), bytes).expect("a file is written");
    }
    user
}

fn user_with_todo() -> User {
    let programs = ["todo.wasm", "verify.wasm"];
    user_with("todo", &["todo.yaml", "verify.yaml"], &programs)
}

fn the_todo_list_survives_faults_and_a_failover_replays_exactly() {
    let read = |path| fs::read_to_string(format!("{TOP}/{path}")).expect("the file exists");
    assert!(read("docs/guides/laptops.md").contains(&read("examples/todo/todo.yaml")));
    assert!(read("docs/guides/simulation.md").contains(TODO));

    let user = user_with_todo();
    let options = format!("{TODO} --seeds 3");
    let report = simulate(&user, &options).ok();
    assert!(report.starts_with("3 seeds pass"), "{report}");

    // The first node is the database's first writer.
    let plan = "partition node/coracle-1 from all others at 3s for 10s";
    let mut arguments = vec!["simulate", "--seed", "2", "--logs", "--plan", plan];
    arguments.extend(TODO.split(' '));
    let timeline = user.coracle(&arguments).ok();
    // The client's own node stays connected, so its requests fail because of the partition's effect
    // on the application.
    let pods = timeline.lines().find(|line| line.contains("pods: "));
    let mut pods = pods.expect("the pods are listed").split(", ");
    let client = pods.find(|pod| pod.contains("verify-"));
    assert!(
        !client.expect("it runs").ends_with("coracle-1"),
        "{timeline}"
    );
    assert!(timeline.contains("\" failed: "), "{timeline}");
    assert_eq!(user.coracle(&arguments).ok(), timeline);
}

fn lost_responses_reveal_a_todo_list_without_unique_titles() {
    const KEYWORD: &[u8] = b"UNIQUE";
    let user = user_with_todo();
    // This has the effect of the guide's change to the source, without another build.
    let path = user.path(RELEASE).join("todo.wasm");
    let mut program = fs::read(&path).expect("it is built");
    let mut windows = program.windows(KEYWORD.len());
    let start = windows
        .position(|it| it == KEYWORD)
        .expect("it has a schema");
    program[start..][..KEYWORD.len()].fill(b' ');
    fs::write(path, program).expect("a file is written");

    let found = simulate(&user, &format!("{TODO} --faults reset --duration 3s"));
    assert_eq!(found.code, Some(1), "{found:?}");
    assert!(found.stdout.contains("the list is wrong"), "{found:?}");
    assert!(!found.stdout.starts_with("seed 0 "), "{found:?}");
}

fn a_server_and_a_client_on_tokio_survive_a_crash() {
    let programs = ["hello-tokio.wasm"];
    let user = user_with("guests/hello/rust-tokio", &["app.yaml"], &programs);
    let options = "-f app.yaml --check job/client --faults crash --seeds 3";
    let report = simulate(&user, options).ok();
    assert!(report.starts_with("3 seeds pass"), "{report}");
}
