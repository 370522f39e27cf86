//! Everyday use of the CLI alone: a background cluster, a served program, a failure and its
//! explanation.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::process::Command;

use serde_json::json;

use crate::harness::{Cluster, Embedded, Guest, eventually, finish, http_get, program};
use crate::tests;

tests! {
    why_status_and_logs_find_the_crash_of_a_deployment: [],
    the_status_gives_no_address_for_the_port_of_another_program: [],
    a_cluster_in_the_background_serves_a_file_and_explains_a_failure: [],
    a_run_removes_only_the_unused_images_of_its_own_program: [],
    a_backup_can_be_restored_after_its_key_was_rotated_and_its_cluster_deleted: [],
    a_kubeconfig_that_root_writes_in_a_home_belongs_to_its_user: [Root],
    dollar_signs_reach_a_program_as_they_were_typed: [],
    a_manifest_goes_into_the_namespace_of_the_context_unless_it_names_another: [Kubectl],
    a_user_works_in_their_own_namespace_without_naming_it: [],
    a_suggested_command_names_the_default_namespace_if_the_context_has_another: [Kubectl],
    a_key_is_stored_in_the_namespace_of_the_context: [Kubectl],
    the_current_context_chooses_the_namespace_if_it_leads_to_the_same_cluster: [Kubectl],
    up_and_apply_use_the_same_namespace_also_after_a_crash_and_after_down: [Kubectl],
}

/// Stops the background process on drop, even after a failed assertion.
struct Detached(Cluster);

impl Drop for Detached {
    fn drop(&mut self) {
        self.0.coracle(&["down", "--data-dir", "data"]);
    }
}

fn a_cluster_in_the_background_serves_a_file_and_explains_a_failure() {
    let detached = Detached(Cluster::not_started());
    let user = &detached.0;
    let coracle = |line: &str| user.coracle(&line.split(' ').collect::<Vec<_>>());
    let up = format!(
        "up -d --data-dir data --docker off --host-network off --listen {}:0",
        user.ip()
    );
    assert!(
        coracle(&format!("{up} -f absent.yaml"))
            .fails()
            .starts_with("error: cannot read absent.yaml")
    );
    assert!(
        coracle(&up)
            .ok()
            .contains("Coracle is running in the background")
    );
    assert!(
        coracle(&up)
            .ok()
            .starts_with("The cluster is already running")
    );

    std::fs::write(user.path("web.wasm"), coracle_cli::BUILTIN_IMAGES[0].1)
        .expect("a file is written");
    let run = "run web.wasm --port 3000 --replicas 2 -e GREETING=Ahoy -e DB_HOST=db -e DB_USER=express -e DB_PASSWORD=correct-horse";
    assert!(coracle(&format!("{run} -o yaml")).ok().contains("\n---\n"));
    let ran = coracle(run).ok();
    assert!(ran.contains("deployment.apps/web created"), "{ran}");
    let address = ran
        .lines()
        .find_map(|line| line.strip_prefix("Service web: http://"))
        .expect(&ran);
    assert!(eventually("the address answers", || http_get(address, "/")).contains("Ahoy"));
    assert!(coracle(run).ok().contains("deployment.apps/web unchanged"));
    assert!(
        coracle("run web.wasm --name kubernetes")
            .fails()
            .contains("service/kubernetes exists")
    );
    let refusal = coracle("run web.wasm --name lost --namespace absent").fails();
    assert!(refusal.contains("nothing was changed"), "{refusal}");
    let images = coracle("image ls").ok();
    assert!(
        images.contains("coracle.local/web:") && !images.contains("coracle.local/lost:"),
        "{images}"
    );

    user.import(
        "broken:1",
        &Guest::new().print("no database\n").exit(2).wat(),
    );
    let pod =
        "---\n{apiVersion: v1, kind: Pod, metadata: {name: broken}, spec: {restartPolicy: Never,
        containers: [{name: c, image: 'broken:1'}]}}";
    user.apply(pod);
    eventually("the cause is the first line", || {
        let explanation = coracle("why pod/broken").ok();
        if explanation.starts_with("Container c exits with code 2 after it prints: no database\n") {
            Ok(())
        } else {
            Err(explanation)
        }
    });
    let status = coracle("status").needs_attention("Pods");
    for part in [
        "leader",
        "2 of 3 healthy",
        "pod/broken: Container c exits with code 2 after it prints: no database",
        address,
        " free",
        "server expires in 36",
    ] {
        assert!(status.contains(part), "{part}: {status}");
    }

    let script = r#"coracle() { "$0" "$@"; }; eval "$(coracle completion bash)"
        COMP_LINE='coracle why deploy/w' COMP_POINT=20; _coracle coracle deploy/w why; echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", script])
        .arg(program(user.directory()).get_program())
        .env("KUBECONFIG", user.kubeconfig());
    assert_eq!(finish(bash).ok(), "deploy/web\n");
    assert_eq!(
        coracle("down").ok(),
        "Coracle has stopped on this machine.\n"
    );
}

fn why_status_and_logs_find_the_crash_of_a_deployment() {
    let cluster = Cluster::up();
    cluster.import(
        "broken:1",
        &Guest::new().print("no database\n").exit(1).wat(),
    );
    cluster.create_deployment("hello", "broken:1");
    eventually("each command shows the line", || {
        let ran = [
            &["why", "hello"][..],
            &["status"],
            &["logs", "deployment/hello"],
        ]
        .map(|words| cluster.coracle(words));
        if ran.iter().all(|ran| ran.stdout.contains("no database")) {
            Ok(())
        } else {
            Err(format!("{ran:?}"))
        }
    });
}

fn the_status_gives_no_address_for_the_port_of_another_program() {
    let cluster = Cluster::up();
    let _other = std::net::TcpListener::bind((cluster.ip(), 30_123)).expect("the port is free");
    for (service, port) in [("service/held", 30_123), ("service/free", 30_124)] {
        cluster.create(
            service,
            json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}}),
        );
    }
    let status = eventually("the member has tried the port", || {
        let ran = cluster.coracle(&["status"]);
        if ran.stdout.contains("cannot open node port 30123") {
            Ok(ran.needs_attention("Failing"))
        } else {
            Err(ran)
        }
    });
    assert!(status.contains(":30124"), "{status}");
    assert!(!status.contains(":30123"), "{status}");
}

fn a_run_removes_only_the_unused_images_of_its_own_program() {
    let cluster = Embedded::up();
    let program = Guest::new().sleep(1_000).forever().wat();
    for name in ["idle:unused", "idle:template", "other:unused"] {
        cluster.import(&format!("coracle.local/{name}"), &program);
    }
    cluster.apply(
        "---\n{apiVersion: v1, kind: PodTemplate, metadata: {name: later},
        template: {spec: {containers: [{name: c, image: 'coracle.local/idle:template'}]}}}",
    );
    cluster.write("idle.wat", &program);
    cluster.coracle(&["run", "idle.wat", "--no-service"]).ok();

    let images = cluster.coracle(&["image", "ls"]).ok();
    assert!(!images.contains("idle:unused"), "{images}");
    assert!(images.contains("idle:template"), "{images}");
    assert!(images.contains("other:unused"), "{images}");
}

fn a_backup_can_be_restored_after_its_key_was_rotated_and_its_cluster_deleted() {
    let mut cluster = Cluster::up();
    let saved = cluster.coracle(&["snapshot", "save", "tour.backup"]).ok();
    let restore = saved
        .lines()
        .find_map(|line| line.strip_prefix("If all members are lost: coracle "))
        .expect(&saved);
    cluster.signal("TERM");

    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    coracle("keys rotate --data-dir data").ok();
    coracle("down --data-dir data --delete-data --yes").ok();
    coracle(restore).ok();
}

fn a_kubeconfig_that_root_writes_in_a_home_belongs_to_its_user() {
    let cluster = Cluster::up();
    let write = |file: &str| {
        cluster
            .coracle(&["kubeconfig", "--data-dir", "data", "--kubeconfig", file])
            .ok()
    };
    let owner = |name: &str| {
        let found = fs::metadata(cluster.path(name)).unwrap();
        [found.uid(), found.gid()]
    };
    fs::create_dir(cluster.path("home")).unwrap();
    chown(cluster.path("home"), Some(4321), Some(4322)).unwrap();
    for _ in 0..2 {
        write("home/.kube/config");
        assert_eq!(owner("home/.kube"), [4321, 4322]);
        assert_eq!(owner("home/.kube/config"), [4321, 4322]);
    }
    write("own");
    assert_eq!(owner("own"), owner("."));
    chown(cluster.path("own"), Some(4321), None).unwrap();
    write("own");
    assert_eq!(owner("own")[0], 4321, "a file keeps its owner anywhere");
}

fn dollar_signs_reach_a_program_as_they_were_typed() {
    let cluster = Cluster::up();
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    let greeting = "pa$$word$(DB_HOST)";
    let run = format!("{RUN_EXAMPLE} -e GREETING={greeting}");
    let ran = coracle(&run).ok();
    let address = ran
        .lines()
        .find_map(|line| line.strip_prefix("Service web: http://"))
        .expect(&ran);
    let page = eventually("the address answers", || http_get(address, "/"));
    assert!(page.contains(greeting), "{page}");

    let manifest = coracle(&format!("{run} -o yaml -- a$(DB_HOST)")).ok();
    assert!(manifest.contains("a$$(DB_HOST)"), "{manifest}");
}

/// Starts a cluster whose context has the namespace `shop`.
fn in_the_namespace_shop() -> Cluster {
    let cluster = Cluster::up();
    cluster.kubectl("create namespace shop");
    cluster.kubectl("config set-context --current --namespace=shop");
    cluster
}

fn a_manifest_goes_into_the_namespace_of_the_context_unless_it_names_another() {
    let cluster = in_the_namespace_shop();
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    let namespaces = || {
        cluster
            .kubectl("get configmaps -A --field-selector metadata.name=z -o jsonpath={..namespace}")
    };
    cluster.kubectl("create configmap z -n default");
    let objects = [
        "{apiVersion: v1, kind: Namespace, metadata: {name: other}}",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: z, namespace: other}}",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: z}}",
    ];
    cluster.write("z.yaml", &objects.join("\n---\n"));

    coracle("apply -f z.yaml").ok();
    assert_eq!(namespaces(), "default other shop");
    let again = coracle("apply -f z.yaml").ok();
    assert_eq!(again.matches(" unchanged\n").count(), 3, "{again}");

    assert_eq!(coracle("delete configmap/z").ok(), "configmap/z deleted\n");
    assert_eq!(namespaces(), "default other");

    coracle("apply -f z.yaml").ok();
    coracle("delete -f z.yaml --wait 1m30s").ok();
    assert_eq!(namespaces(), "default");
    coracle("delete configmap/z -n default").ok();
    assert_eq!(namespaces(), "");
}

const RUN_EXAMPLE: &str = "run coracle.dev/examples/web:v1 --port 3000 -e DB_HOST=db \
                           -e DB_USER=express -e DB_PASSWORD=correct-horse";

fn a_user_works_in_their_own_namespace_without_naming_it() {
    let cluster = Cluster::up();
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    coracle("user add joe --namespace shop").ok();
    // Every request for another namespace is forbidden.
    let as_joe = |line: &str| coracle(&format!("{line} --kubeconfig joe.kubeconfig")).ok();

    assert!(as_joe(RUN_EXAMPLE).contains("Service web: http://"));
    assert!(as_joe("list").contains("deployment/web"));
    as_joe("why deployment/web");
    as_joe("logs deployment/web");
    assert!(as_joe("delete web").contains("deployment.apps/web deleted"));
}

fn a_suggested_command_names_the_default_namespace_if_the_context_has_another() {
    let cluster = in_the_namespace_shop();
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    for option in ["-n default", "-n default --data-dir data"] {
        let ran = coracle(&format!("{RUN_EXAMPLE} {option}")).ok();
        assert!(ran.ends_with("coracle delete web -n default\n"), "{ran}");
    }
}

fn a_key_is_stored_in_the_namespace_of_the_context() {
    let cluster = in_the_namespace_shop();
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    coracle("kv set prices tea 3").ok();
    assert_eq!(coracle("kv get prices tea -n shop").ok(), "3");
}

fn the_current_context_chooses_the_namespace_if_it_leads_to_the_same_cluster() {
    let cluster = in_the_namespace_shop();
    for (target, expected) in [("coracle", "namespace prod;"), ("other", "namespace shop;")] {
        cluster.kubectl(&format!(
            "config set-context prod --cluster {target} --user coracle --namespace prod"
        ));
        cluster.kubectl("config use-context prod");
        let listed = cluster.coracle(&["list"]).ok();
        assert!(listed.contains(expected), "{listed}");
    }
}

fn up_and_apply_use_the_same_namespace_also_after_a_crash_and_after_down() {
    let mut cluster = in_the_namespace_shop();
    cluster.kill();
    cluster.start(&[]);
    let namespace = cluster.kubectl("config view --minify -o jsonpath={..namespace}");
    assert_eq!(namespace, "shop");

    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>()).ok();
    cluster.write(
        "z.yaml",
        "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: z}}",
    );
    for command in ["up", "apply"] {
        coracle(&format!("{command} -f z.yaml --data-dir data"));
        cluster.kubectl("delete configmap z -n shop");
    }
    coracle("down");
    cluster.wait_for_exit();
    let file = cluster.path("z.yaml");
    cluster.start(&["-f", &file.to_string_lossy()]);
    cluster.kubectl("get configmap z -n shop");

    cluster
        .coracle(&["down", "--data-dir", "data", "--delete-data", "--yes"])
        .ok();
    assert_eq!(cluster.kubectl("config get-contexts -o name"), "");
}
