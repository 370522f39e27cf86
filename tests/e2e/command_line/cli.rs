//! The command line: starting, finding and stopping a cluster, and one-line error messages.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use expect_test::expect;
use serde_json::Value;

use crate::harness::{
    Cluster, CommandOutput, Guest, Mask, Options, User, eventually, finish, http_get, program,
};
use crate::tests;

tests! {
    up_and_down_start_and_stop_the_example_and_keep_its_state: [Kubectl],
    other_kubeconfig_entries_are_preserved: [Kubectl],
    no_color_disables_colors_on_a_terminal: [Terminal],
    a_missing_cluster_gives_a_one_line_error: [],
}

const PODS: &str = "/api/v1/namespaces/default/pods";

fn example() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../examples/web")
        .to_string_lossy()
        .into_owned()
}

fn up_and_down_start_and_stop_the_example_and_keep_its_state() {
    let example = example();
    let options = Options {
        arguments: &["-f", &example],
        ..Options::default()
    };
    let mut cluster = Cluster::with(&options);
    prints_its_progress(&cluster);
    let before = names(&cluster);
    a_second_up_applies_and_leaves(&cluster);
    a_resource_in_use_gives_a_one_line_error(&cluster);
    cluster.write(
        "note.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: note}\ndata: {a: b}\n",
    );
    cluster.kubectl("apply -f note.yaml");
    assert_eq!(
        cluster.signal("INT").code(),
        Some(0),
        "Ctrl-C is not a failure: {}",
        cluster.output()
    );
    images_can_be_managed_without_a_cluster(&cluster);
    let rotated = cluster
        .coracle(&["keys", "rotate", "--data-dir", "data"])
        .ok();
    assert!(rotated.starts_with("The data in data is encrypted with a new key.\n"));
    // The other two lines name key files, whose names are random.
    assert_eq!(rotated.lines().count(), 3, "{rotated}");
    assert!(rotated.contains("\nKeep a copy of "), "{rotated}");
    assert!(rotated.contains("\nThe old key stays in "), "{rotated}");
    cluster.start(&[]);
    comes_back(&cluster, &before);
    let down = cluster
        .coracle(&["down", "--data-dir", "data", "--kubeconfig", "kubeconfig"])
        .ok();
    assert_eq!(down, "Coracle has stopped on this machine.\n");
    assert_eq!(cluster.wait_for_exit().code(), Some(0));
    let kubeconfig = fs::read_to_string(cluster.kubeconfig()).expect("the kubeconfig stays");
    assert!(!kubeconfig.contains("coracle"), "{kubeconfig}");
    cluster.start(&[]);
    comes_back(&cluster, &before);
    assert_eq!(cluster.signal("TERM").code(), Some(0));
    let refused = cluster
        .coracle(&["down", "--data-dir", "data", "--delete-data"])
        .fails();
    assert_eq!(
        refused,
        "error: nothing was done; pass --yes to delete data without confirmation\n"
    );
    cluster
        .coracle(&["down", "--data-dir", "data", "--delete-data", "--yes"])
        .ok();
    assert!(!cluster.data_dir().exists());
}

fn names(cluster: &Cluster) -> Vec<String> {
    let list = cluster.get(PODS);
    let name = |pod: &Value| {
        pod["metadata"]["name"]
            .as_str()
            .expect("a pod has a name")
            .to_owned()
    };
    let mut names: Vec<String> = list["items"]
        .as_array()
        .expect("a list has items")
        .iter()
        .map(name)
        .collect();
    names.sort();
    names
}

fn prints_its_progress(cluster: &Cluster) {
    let output = cluster.output().replace(&cluster.address(), "ADDRESS");
    let output = output.replace(
        &cluster.kubeconfig().to_string_lossy().into_owned(),
        "KUBECONFIG",
    );
    let output = output.replace(&*cluster.data_dir().to_string_lossy(), "DATA");
    let output = output.replace(&cluster.ip().to_string(), "HOST");
    // The intermediate progress lines differ between machines, but the final ones do not.
    let steps: Vec<&str> = output
        .lines()
        .filter(|line| !line.starts_with("Waiting for "))
        .collect();
    expect![[r"
        Coracle 0.1.0 is serving Kubernetes at https://ADDRESS.
        This is the first start of a new, empty cluster in DATA.
        configmap/express-api-config created
        deployment.apps/express-api-deployment created
        service/express-api created
        deployment/express-api-deployment: 4/4 ready
        Service express-api: http://HOST:30080
        Use it: kubectl --kubeconfig KUBECONFIG get pods
        Press Ctrl-C to stop."]]
    .assert_eq(&steps.join("\n"));
    assert!(
        !output.contains('\u{1b}'),
        "no colors without a terminal: {output:?}"
    );
    let page = eventually("the node port answers", || {
        http_get(&format!("{}:30080", cluster.ip()), "/")
    });
    assert!(
        page.contains("Hello from express-api v1, served by express-api-deployment-"),
        "{page}"
    );
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        for secret in [
            cluster.kubeconfig(),
            cluster.data_dir().join("admin.token"),
            cluster.data_dir().join("ca.key"),
        ] {
            let mode = fs::metadata(&secret)
                .expect("it exists")
                .permissions()
                .mode();
            assert_eq!(
                mode & 0o077,
                0,
                "only the user may read {}",
                secret.display()
            );
        }
    }
}

fn a_second_up_applies_and_leaves(cluster: &Cluster) {
    cluster.write(
        "more.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: more}\ndata: {a: b}\n",
    );
    let up = || {
        cluster
            .coracle(&["up", "--data-dir", "data", "-f", "more.yaml"])
            .ok()
    };
    let mask = Mask::new()
        .name(&cluster.address(), "ADDRESS")
        .name(&cluster.ip().to_string(), "HOST");
    expect![[r"
        The cluster is already running at https://ADDRESS.
        configmap/more created
        Service express-api: http://HOST:30080
    "]]
    .assert_eq(&mask.apply(&up()));
    assert!(up().contains("configmap/more unchanged\n"));
}

fn a_resource_in_use_gives_a_one_line_error(cluster: &Cluster) {
    let refused = |arguments: &[&str]| {
        let ran = cluster.coracle(arguments);
        assert_eq!(
            (ran.code, ran.stderr.lines().count()),
            (Some(1), 1),
            "{ran:?}"
        );
        ran.stderr.replace(&cluster.address(), "ADDRESS")
    };
    expect![[r"
        error: cannot listen on ADDRESS: Address already in use (os error 98); another program listens there, so choose another with --listen ADDR:PORT
    "]]
    .assert_eq(&refused(&["up", "--data-dir", "other", "--listen", &cluster.address()]));
    assert!(
        !cluster.directory().join("other").exists(),
        "a failed start leaves nothing behind"
    );
    let server = cluster.data_dir().join("server.json");
    let aside = cluster.directory().join("server.json");
    fs::rename(&server, &aside).expect("the file is moved");
    assert_eq!(
        refused(&[
            "up",
            "--data-dir",
            "data",
            "--listen",
            "127.0.0.1:0",
            "--kubeconfig",
            "other-kubeconfig"
        ]),
        "error: data is in use by another process\n"
    );
    fs::rename(&aside, &server).expect("the file is moved back");
    let unreadable = |name: &str, text: &str| {
        cluster.write(name, text);
        refused(&[
            "up",
            "--memory",
            "--listen",
            "127.0.0.1:0",
            "--kubeconfig",
            "other-kubeconfig",
            "-f",
            name,
        ])
    };
    assert_eq!(
        unreadable("bad.yaml", "a: ["),
        "error: bad.yaml, document 1, line 1, column 4: unclosed bracket '['\n"
    );
    assert_eq!(
        unreadable("nameless.yaml", "kind: ConfigMap\napiVersion: v1\n"),
        "error: nameless.yaml, document 1, line 1, column 1: the object has no metadata.name\n"
    );
    let missing = refused(&[
        "up",
        "--memory",
        "--listen",
        "127.0.0.1:0",
        "-f",
        "nothing.yaml",
    ]);
    assert_eq!(
        missing,
        "error: cannot read nothing.yaml: No such file or directory (os error 2)\n"
    );
    assert!(
        !cluster.directory().join("other-kubeconfig").exists(),
        "nothing was started"
    );
}

fn images_can_be_managed_without_a_cluster(cluster: &Cluster) {
    cluster.write("job.wat", &Guest::new().exit(0).wat());
    let image = |arguments: &[&str]| {
        cluster.coracle(&[&["image"], arguments, &["--data-dir", "data"]].concat())
    };
    let listed = |ran: CommandOutput| {
        ran.ok()
            .lines()
            .skip(1)
            .map(|line| line.split(' ').next().unwrap_or_default().to_owned() + " ")
            .collect::<String>()
    };
    assert!(
        image(&["import", "job:v1", "job.wat"])
            .ok()
            .starts_with("image job:v1 imported (sha256:")
    );
    assert!(listed(image(&["ls"])).contains("job:v1 "));
    assert!(image(&["rm", "job:v1"]).fails().contains("pass --force"));
    let remove = || image(&["rm", "job:v1", "--force"]);
    assert_eq!(remove().ok(), "image job:v1 removed\n");
    assert!(!listed(image(&["ls"])).contains("job:v1 "));
    assert_eq!(remove().fails(), "error: image \"job:v1\" not found\n");
}

/// The same pods run again, and the earlier writes survive.
fn comes_back(cluster: &Cluster, before: &[String]) {
    cluster
        .kubectl("wait --for=condition=Available deployment/express-api-deployment --timeout=60s");
    cluster.wait(
        "all four are available",
        "/apis/apps/v1/namespaces/default/deployments/express-api-deployment",
        |it| it["status"]["availableReplicas"] == 4,
    );
    assert_eq!(names(cluster), before, "the same pods as before");
    assert_eq!(
        cluster.kubectl("get configmap note -o jsonpath={.data.a}"),
        "b"
    );
}

fn other_kubeconfig_entries_are_preserved() {
    const OTHER: &str = "apiVersion: v1\nkind: Config\ncurrent-context: work\nclusters:\n- name: work\n  cluster: {server: https://work.example}\ncontexts:\n- name: work\n  context: {cluster: work, user: me}\nusers:\n- name: me\n  user: {token: secret}\n";
    let options = Options {
        arguments: &["--nodes", "0", "--fake-nodes", "2"],
        memory: true,
        kubeconfig: Some(OTHER),
    };
    let mut cluster = Cluster::with(&options);
    let output = cluster.output();
    assert!(
        output.contains("The current context is still \"work\"; switch with: kubectl --kubeconfig"),
        "{output}"
    );
    assert_eq!(cluster.kubectl("config current-context"), "work\n");
    assert_eq!(
        cluster.kubectl("config get-contexts -o name"),
        "coracle\nwork\n"
    );
    cluster.kubectl("config use-context coracle");
    fake_nodes_run_pods(&cluster);
    let down = cluster.coracle(&["down"]).ok();
    assert_eq!(down, "Coracle has stopped on this machine.\n");
    assert_eq!(cluster.wait_for_exit().code(), Some(0));
    assert_eq!(cluster.kubectl("config get-contexts -o name"), "work\n");
}

/// With `--nodes 0 --fake-nodes 2`, nothing runs but everything appears to.
fn fake_nodes_run_pods(cluster: &User) {
    expect![[r"
        fake-0  Ready
        fake-1  Ready
    "]]
    .assert_eq(&Mask::new().apply(&columns(&cluster.kubectl("get nodes --no-headers"), 2)));
    cluster.kubectl("create deployment web --image=anything:v1 --replicas=3");
    cluster.kubectl("rollout status deployment/web --timeout=30s");
    let statuses = columns(&cluster.kubectl("get pods --no-headers"), 3);
    assert_eq!(
        statuses
            .lines()
            .filter(|line| line.ends_with("1/1  Running"))
            .count(),
        3,
        "{statuses}"
    );
}

/// The first columns of each line.
fn columns(table: &str, count: usize) -> String {
    let line = |line: &str| {
        line.split_whitespace()
            .take(count)
            .collect::<Vec<_>>()
            .join("  ")
            + "\n"
    };
    table.lines().map(line).collect()
}

fn no_color_disables_colors_on_a_terminal() {
    let escapes = |no_color: &str| {
        let home = tempfile::tempdir().expect("a temporary directory can be created");
        let program = program(home.path());
        let run = format!(
            "{} up --memory --nodes 0 --fake-nodes 1 --listen 127.0.0.1:0 --host-network off --kubeconfig config -f web.yaml",
            program.get_program().to_string_lossy()
        );
        fs::write(home.path().join("web.yaml"), FAKE_POD).expect("a file is written");
        let mut terminal = Command::new("script");
        terminal.args([
            "--quiet",
            "--return",
            "--flush",
            "--command",
            &run,
            "typescript",
        ]);
        terminal
            .env("HOME", home.path())
            .env("NO_COLOR", no_color)
            .env("TERM", "xterm")
            .current_dir(home.path());
        let mut child = terminal
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("it starts");
        let printed = eventually("it is up", || {
            let text = fs::read_to_string(home.path().join("typescript")).unwrap_or_default();
            if text.contains("Press Ctrl-C to stop.") {
                Ok(text)
            } else {
                Err(text)
            }
        });
        let mut down = crate::harness::program(home.path());
        down.args(["down", "--kubeconfig", "config"])
            .current_dir(home.path());
        finish(down).ok();
        assert!(child.wait().expect("it exits").success());
        printed.contains('\u{1b}')
    };
    assert!(escapes(""), "a terminal shows the progress in place");
    assert!(!escapes("1"), "unless it is asked not to");
}

const FAKE_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {containers: [{name: web, image: 'anything:v1'}]}
";

fn a_missing_cluster_gives_a_one_line_error() {
    let home = tempfile::tempdir().expect("a temporary directory can be created");
    let refused = |arguments: &[&str]| {
        let mut command: Command = program(home.path());
        command.args(arguments).current_dir(home.path());
        let ran = finish(command);
        assert_eq!(
            (ran.code, ran.stderr.lines().count()),
            (Some(1), 1),
            "{ran:?}"
        );
        ran.stderr
    };
    assert_eq!(
        refused(&["logs", "web", "--data-dir", "data"]),
        "error: no cluster is running in data; start it with `coracle up --data-dir`\n"
    );
    assert_eq!(
        refused(&["logs", "web", "--kubeconfig", "config"]),
        "error: config has no context \"coracle\"; start a cluster with `coracle up`\n"
    );
    fs::create_dir(home.path().join("precious")).expect("cannot create a directory");
    assert_eq!(
        refused(&["down", "--data-dir", "precious", "--delete-data", "--yes"]),
        "error: precious is not deleted: it is not a cluster's data directory\n"
    );
}
