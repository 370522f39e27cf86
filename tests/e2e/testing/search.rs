//! `coracle search`, with a small operator in Python.

use std::fs::File;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Advice, User, eventually, finish, program};
use crate::tests;

tests! {
    a_search_finds_the_bug_of_a_program_and_the_replay_passes_after_the_fix: [Program("python3"), Busy],
    a_search_that_a_limit_cuts_short_exits_with_2_until_that_is_accepted: [Program("python3"), Busy],
    an_interrupted_search_leaves_no_process_and_no_file: [Program("python3")],
    a_program_that_cannot_start_fails_the_search_with_its_output: [],
    a_program_that_ignores_the_variable_does_not_find_the_users_kubeconfig: [],
    a_program_that_starts_too_slowly_fails_the_search_with_the_option_to_raise: [],
}

const INSTALL: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: databases.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: databases, kind: Database}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: operator}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: operator}
rules:
  - {apiGroups: [example.com], resources: [databases], verbs: [watch]}
  - {apiGroups: [''], resources: [secrets, configmaps], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: operator}
subjects: [{kind: ServiceAccount, namespace: default, name: operator}]
";

const SEARCH: &str = "search -f install.yaml --scenario steps --service-account default/operator \
                      --quiet-period 2s --patience 1s --";

fn project() -> User {
    let user = User::new();
    for directory in ["steps", "temporary"] {
        std::fs::create_dir(user.path(directory)).unwrap();
    }
    user.write("install.yaml", INSTALL);
    user.write(
        "steps/1-create.yaml",
        "{apiVersion: example.com/v1, kind: Database, metadata: {name: shop}}",
    );
    user.write("databases.py", include_str!("search/databases.py"));
    user
}

fn coracle(user: &User, arguments: &str) -> Command {
    let mut command = program(user.directory());
    command
        .args(arguments.split(' '))
        .env("TMPDIR", user.path("temporary"))
        .current_dir(user.directory());
    command
}

/// The search runs with another home directory, in which a version manager would find no Python.
fn python() -> String {
    let mut command = Command::new("python3");
    command.args(["-c", "import sys; print(sys.executable)"]);
    finish(command).ok().trim().to_owned()
}

#[track_caller]
fn assert_cleaned_up(user: &User) {
    let lock = File::open(user.path("lock")).unwrap();
    eventually("the operator and its child are gone", || lock.try_lock());
    let files: Vec<_> = std::fs::read_dir(user.path("temporary")).unwrap().collect();
    assert!(files.is_empty(), "{files:?}");
}

fn a_search_finds_the_bug_of_a_program_and_the_replay_passes_after_the_fix() {
    let user = project();
    let arguments = format!("{SEARCH} {} databases.py", python());
    let found = finish(coracle(&user, &arguments));
    assert_eq!(found.code, Some(1), "{found:?}");
    for part in [
        "The controller fails when it crashes after `create secrets shop`.",
        "After step 1, apply Database shop:\n  ConfigMap shop is missing\n",
        "s  reconciling shop\n",
        "not the program's own timing",
    ] {
        assert!(found.stdout.contains(part), "{part}\n{found:?}");
    }
    assert!(found.stderr.contains("run 1 of 3 without"), "{found:?}");
    assert_cleaned_up(&user);

    let replay = Advice::at(&found.stdout, "Replay: coracle search");
    let replay = replay.arguments().join(" ");
    let fixed = finish(coracle(&user, &format!("{replay} --fixed"))).ok();
    assert!(fixed.starts_with("no bug in 1 runs"), "{fixed}");
}

fn a_search_that_a_limit_cuts_short_exits_with_2_until_that_is_accepted() {
    let user = project();
    let search = |options: &str| {
        let command = SEARCH.replacen("search", &format!("search {options}"), 1);
        let arguments = format!("{command} {} databases.py --fixed", python());
        finish(coracle(&user, &arguments))
    };
    let limit = "--only crash --max-runs 1";
    let limited = search(limit);
    assert_eq!(limited.code, Some(2), "{limited:?}");
    let entry = "Not tested:\n  skipped-runs: ";
    assert!(limited.stdout.contains(entry), "{limited:?}");

    let advice = "--accept-untested skipped-runs";
    assert!(limited.stderr.contains(advice), "{limited:?}");
    let summary = search(&format!("{limit} {advice}")).ok();
    assert!(summary.contains("skipped-runs (accepted)"), "{summary}");
}

fn an_interrupted_search_leaves_no_process_and_no_file() {
    let user = project();
    let mut command = coracle(&user, &format!("{SEARCH} {} databases.py", python()));
    let search = command.stderr(Stdio::piped()).spawn().unwrap();
    eventually("the operator has started", || {
        user.path("started").metadata()
    });
    kill_process(Pid::from_child(&search), Signal::INT).unwrap();
    let output = search.wait_with_output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(message.contains("it was interrupted"), "{message}");
    assert_cleaned_up(&user);
}

fn a_program_that_cannot_start_fails_the_search_with_its_output() {
    let user = project();
    user.write("broken.sh", "echo \"no flag $1\" >&2; exit 3");
    for (command, expected) in [
        ("./absent", "cannot start ./absent"),
        ("sh broken.sh", "sh exits with 3 before its first request"),
        ("sh broken.sh {kubeconfig}", "/.kube/config"),
    ] {
        let failed = finish(coracle(&user, &format!("{SEARCH} {command}")));
        assert_eq!(failed.code, Some(2), "{failed:?}");
        assert!(failed.stderr.contains(expected), "{failed:?}");
    }
}

fn a_program_that_starts_too_slowly_fails_the_search_with_the_option_to_raise() {
    let user = project();
    let arguments = "search -f install.yaml --scenario steps --start-timeout 1s -- sleep 600";
    let failed = finish(coracle(&user, arguments));
    assert_eq!(failed.code, Some(2), "{failed:?}");
    let advice = "within 1s; if it needs longer, raise --start-timeout";
    assert!(failed.stderr.contains(advice), "{failed:?}");
}

fn a_program_that_ignores_the_variable_does_not_find_the_users_kubeconfig() {
    let user = project();
    std::fs::create_dir(user.path(".kube")).unwrap();
    user.write(".kube/config", "current-context: production");
    user.write("operator.sh", "cat ~/.kube/config >found");
    finish(coracle(&user, &format!("{SEARCH} sh operator.sh"))).fails();
    let found = std::fs::read_to_string(user.path("found")).unwrap();
    assert!(found.contains(r#""current-context": "search""#), "{found}");
}
