//! From a program to a running workload without kubectl: `run`, `dev`, `list` and `delete`, and the
//! images that a namespace's deployer uploads.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::DirEntryExt as _;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::http::HttpResponse;
use crate::harness::{
    Advice, Cluster, CommandOutput, Guest, Http, Token, eventually, http_get, program,
    sockets_program,
};
use crate::tests;

tests! {
    a_program_keeps_its_replicas_has_one_name_and_is_deleted_with_its_images: [],
    a_job_prints_its_output_returns_its_exit_code_and_keeps_its_volume: [],
    fuel_and_memory_each_stop_the_runaway_example: [],
    a_job_keeps_its_streams_apart_and_delivers_a_burst: [],
    a_job_runs_even_if_another_run_removes_its_image: [Kubectl],
    a_job_is_compiled_and_optimized_once_although_each_run_removes_its_image: [],
    dev_serves_each_build_and_keeps_the_last_one_that_worked: [],
    dev_takes_back_a_crashing_version_even_if_the_next_build_fails: [],
    a_version_that_panics_after_bind_does_not_replace_the_working_one: [WasmTargets],
    an_image_that_is_imported_again_rolls_out_and_an_internal_service_has_no_node_port: [],
    dev_applies_migrations_before_the_first_version_and_when_one_is_added: [],
    dev_builds_the_sources_that_are_beside_its_migrations: [],
    dev_cleans_up_when_its_terminal_closes: [],
    dev_watches_a_file_that_is_built_elsewhere: [],
    only_its_own_namespace_uses_lists_or_removes_an_uploaded_image: [],
    an_editor_runs_programs_sites_and_jobs_and_imports_images: [],
    an_editor_develops_with_migrations_and_leaves_nothing: [],
    releases_over_http_make_room_and_keep_the_latest_rollback: [],
    a_packed_site_is_uploaded_over_http_and_counts_with_its_files: [],
}

/// The options with which the example service starts.
const WEB: &str = "--port 3000 -e DB_HOST=db -e DB_USER=express -e DB_PASSWORD=correct-horse";

fn coracle(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split(' ').collect::<Vec<_>>())
}

/// Returns a release of the example service, 1 or 2.
fn web(version: usize) -> &'static [u8] {
    coracle_cli::BUILTIN_IMAGES[version - 1].1
}

#[track_caller]
pub(crate) fn until_contains(part: &str, mut read: impl FnMut() -> String) -> String {
    eventually(&format!("the text has {part:?}"), || {
        let text = read();
        if text.contains(part) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

fn a_program_keeps_its_replicas_has_one_name_and_is_deleted_with_its_images() {
    let mut cluster = Cluster::not_started();
    let any_port = format!("{}:0", cluster.ip());
    cluster.start(&["--listen", &any_port, "--ingress-http", &any_port]);
    let coracle = |line: &str| coracle(&cluster, line);
    fs::write(cluster.path("web.wasm"), web(1)).expect("a file is written");
    let options = "--replicas 3 --memory 64Mi --host web.example.com";
    coracle(&format!("run web.wasm {WEB} {options}")).ok();
    let ingress = cluster.get("/apis/networking.k8s.io/v1/namespaces/default/ingresses/web");
    assert_eq!(ingress["spec"]["rules"][0]["host"], "web.example.com");

    fs::write(cluster.path("web.wasm"), web(2)).expect("a file is written");
    let again = coracle(&format!("run web.wasm {WEB} --publish --unset host")).ok();
    assert!(
        again.contains("ingress.networking.k8s.io/web deleted"),
        "{again}"
    );
    assert!(
        again.ends_with("Remove it with: coracle delete web\n"),
        "{again}"
    );
    let list = coracle("list").ok();
    assert!(list.contains("deployment/web   3/3 ready"), "{list}");
    let logs = coracle("logs web");
    assert!(logs.stderr.contains("has 3 pods; using web-"), "{logs:?}");
    logs.ok();
    // As in kubectl, `--all-pods` includes those that are still terminating.
    eventually("the old pods are gone", || {
        let pods = cluster.names("pods");
        if pods.len() == 3 { Ok(()) } else { Err(pods) }
    });
    let logs = coracle("logs web --all-pods --timestamps").ok();
    let sources: BTreeSet<_> = logs
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert_eq!(
        sources
            .iter()
            .filter(|it| it.starts_with("[pod/web-"))
            .count(),
        3,
        "{logs}"
    );
    assert!(
        logs.lines().map(|line| line.split(' ').nth(1)).is_sorted(),
        "{logs}"
    );

    Advice::at(&again, "Remove it with: coracle delete")
        .run(&cluster)
        .ok();
    assert!(coracle("list").ok().starts_with("No workloads"));
    assert!(!coracle("image ls").ok().contains("coracle.local/web:"));
    assert!(coracle("delete web").fails().contains("web was not found"));
}

fn a_version_that_panics_after_bind_does_not_replace_the_working_one() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let cluster = Cluster::up();
    fs::write(cluster.path("web.wasm"), sockets_program()).expect("a file is written");
    coracle(&cluster, "run web.wasm -- hold 0.0.0.0:8080").ok();
    let pods = cluster.get(PODS);
    let name = pods["items"][0]["metadata"]["name"]
        .as_str()
        .expect("a pod runs");

    let broken = coracle(&cluster, "run web.wasm -o yaml -- give-up 0.0.0.0:8080").ok();
    cluster.write("broken.yaml", &broken);
    coracle(&cluster, "apply -f broken.yaml").ok();
    until_contains("exitCode", || cluster.get(PODS).to_string());
    let working = cluster.get(&format!("{PODS}/{name}"));
    assert!(
        working["metadata"]["deletionTimestamp"].is_null(),
        "{working}"
    );
}

fn an_image_that_is_imported_again_rolls_out_and_an_internal_service_has_no_node_port() {
    const SERVICE: &str = "/api/v1/namespaces/default/services/web";
    let cluster = Cluster::up();
    for (version, command) in [(1, "run web"), (2, "run web --internal")] {
        fs::write(cluster.path("web.wasm"), web(version)).expect("a file is written");
        coracle(&cluster, "image import web web.wasm").ok();
        coracle(&cluster, &format!("{command} {WEB}")).ok();
        until_contains(&format!("express-api v{version}"), || {
            cluster.http().get(&format!("{SERVICE}:3000/proxy/")).text
        });
    }
    let service = cluster.get(SERVICE);
    assert!(
        service["spec"]["ports"][0]["nodePort"].is_null(),
        "{service}"
    );
}

fn a_job_prints_its_output_returns_its_exit_code_and_keeps_its_volume() {
    let cluster = Cluster::up();
    let coracle = |line: &str| coracle(&cluster, line);
    cluster.create("secret/db", json!({"stringData": {"PASSWORD": "hush"}}));
    let first = Guest::new().cat("PASSWORD").write("note", "kept");
    cluster.write("task.wat", &first.exit(3).wat());
    let ran = coracle("run task.wat --job --secret db:/secrets --volume /data");
    assert_eq!(ran.code, Some(3), "{ran:?}");
    assert_eq!(ran.stdout.trim_end(), "hush");

    let second = Guest::new().environment().cat("note");
    cluster.write("task.wat", &second.wat());
    let output = coracle("run task.wat --job --secret db --volume /data").ok();
    assert!(
        output.contains("PASSWORD=hush") && output.contains("kept"),
        "{output}"
    );
    assert!(coracle("list").ok().starts_with("No workloads"));
    assert!(!coracle("image ls").ok().contains("coracle.local/task:"));
    assert!(
        coracle("delete task")
            .fails()
            .contains("persistentvolumeclaim/task")
    );
}

fn fuel_and_memory_each_stop_the_runaway_example() {
    let cluster = Cluster::up();
    let run = |options: &str| {
        let line = format!("run coracle.dev/examples/runaway:v1 --job {options}");
        coracle(&cluster, &line)
    };
    let stopped = run("--fuel 100M").fails();
    assert!(stopped.contains("terminated: FuelExhausted."), "{stopped}");
    let stopped = run("--memory 16Mi").fails();
    assert!(stopped.contains("terminated: OOMKilled."), "{stopped}");

    let manifest = run("--cpu 500m --fuel 1G --memory 16Mi -o yaml").ok();
    for limit in ["cpu: 500m", "coracle.dev/fuel: 1G", "memory: 16Mi"] {
        assert!(manifest.replace('"', "").contains(limit), "{manifest}");
    }
    assert!(run("--cpu 0").fails().contains("a positive number"));
}

fn a_job_keeps_its_streams_apart_and_delivers_a_burst() {
    let cluster = Cluster::up();
    cluster.write(
        "small.wat",
        &Guest::new()
            .complain("a remark\n")
            .print("no newline")
            .wat(),
    );
    let small = coracle(&cluster, "run small.wat --job");
    assert_eq!(small.stdout, "no newline");
    assert!(small.stderr.contains("a remark\n"), "{small:?}");
    small.ok();

    // That is three times as much as a log keeps.
    let line = format!("{}\n", "x".repeat(999));
    let burst = format!(
        r#"(module
            (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
            (memory (export "memory") 1)
            (data (i32.const 0) "\10\00\00\00\e8\03\00\00") (data (i32.const 16) {line:?})
            (func (export "_start") (local $done i32)
                (loop $next
                    (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))
                    (local.set $done (i32.add (local.get $done) (i32.const 1)))
                    (br_if $next (i32.lt_u (local.get $done) (i32.const 3000))))))"#
    );
    cluster.write("burst.wat", &burst);
    let output = coracle(&cluster, "run burst.wat --job").ok();
    assert!(output == line.repeat(3_000), "{} bytes", output.len());
}

fn a_job_runs_even_if_another_run_removes_its_image() {
    let cluster = Cluster::up();
    let node = cluster.kubectl("get nodes -o name");
    cluster.kubectl(&format!("cordon {node}"));
    cluster.write("task.wat", &Guest::new().print("done").wat());
    let running = program(cluster.directory())
        .args(["run", "task.wat", "--job"])
        .env("KUBECONFIG", cluster.kubeconfig())
        .current_dir(cluster.directory())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("coracle runs");

    let image = until_contains("coracle.local/task:", || {
        cluster.kubectl("get jobs -o jsonpath={..image}")
    });
    coracle(&cluster, &format!("image rm --force {image}")).ok();
    cluster.kubectl(&format!("uncordon {node}"));
    let ran = running.wait_with_output().expect("it can be waited for");
    assert!(ran.status.success(), "{ran:?}");
    assert_eq!(ran.stdout, b"done");
}

fn a_job_is_compiled_and_optimized_once_although_each_run_removes_its_image() {
    let mut cluster = Cluster::up();
    // A large program starts on quick code, and its pod reports any compilation in an Event.
    let filler = "f64.const 0 drop ".repeat(60_000);
    let large = format!(r#"(module (func (export "_start") return {filler}))"#);
    cluster.write("task.wat", &large);
    coracle(&cluster, "run task.wat --job").ok();
    assert!(!coracle(&cluster, "image list").ok().contains("task"));

    // A data directory gets only optimized code.
    let store = cluster.data_dir().join("wasm/compiled");
    let files = || -> Vec<_> {
        let entries = fs::read_dir(&store).expect("it exists").flatten();
        let finished = entries.filter(|it| !it.path().to_string_lossy().contains("unfinished"));
        finished.map(|file| file.ino()).collect()
    };
    let optimized = eventually("the optimized code is stored", || match files() {
        none if none.is_empty() => Err("there is none"),
        some => Ok(some),
    });

    cluster.signal("INT");
    cluster.start(&[]);
    let compilations = cluster.events("reason=Compiling");
    coracle(&cluster, "run task.wat --job").ok();
    assert_eq!(cluster.events("reason=Compiling"), compilations);
    assert_eq!(files(), optimized);
}

/// A running `coracle dev`, which is killed on drop.
pub(crate) struct Dev<'a> {
    cluster: &'a Cluster,
    process: Child,
}

impl<'a> Dev<'a> {
    /// Starts on a project whose build copies the example service, and fails if it is empty.
    fn of_web(cluster: &'a Cluster) -> Self {
        let build = "test -s source && cp source web.wasm";
        Self::start(cluster, &["--build", build, "--file", "web.wasm"])
    }

    /// Returns when the first version has settled.
    fn start(cluster: &'a Cluster, arguments: &[&str]) -> Self {
        fs::create_dir(cluster.path("project")).expect("a directory is created");
        fs::write(cluster.path("project/source"), web(1)).expect("it is written");
        let options: Vec<&str> = WEB.split(' ').collect();
        Self::in_project(cluster, &[arguments, &options].concat())
    }

    /// Like [`Self::start`], but the test has filled the directory `project`.
    pub(crate) fn in_project(cluster: &'a Cluster, arguments: &[&str]) -> Self {
        let output = File::create(cluster.path("output")).expect("a file is created");
        let mut command = program(cluster.directory());
        command
            .arg("dev")
            .args(arguments)
            .env("KUBECONFIG", cluster.kubeconfig())
            .current_dir(cluster.path("project"))
            .stderr(output.try_clone().expect("the file is open"))
            .stdout(output);
        let process = command.spawn().expect("coracle runs");
        let dev = Self { cluster, process };
        until_contains("Waiting for changes", || dev.output());
        dev
    }

    fn edit(&self, bytes: &[u8]) {
        fs::write(self.cluster.path("project/source"), bytes).expect("it is written");
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.cluster.path("output")).unwrap_or_default()
    }

    fn response(&self) -> String {
        let output = self.output();
        let address = output
            .lines()
            .find_map(|line| line.strip_prefix("Service web-dev: http://"))
            .expect(&output);
        http_get(address, "/").unwrap_or_default()
    }

    pub(crate) fn leaves_nothing_after(mut self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("it is running");
        let status = eventually("the command exits", || {
            self.process.try_wait().ok().flatten().ok_or(())
        });
        assert!(status.success(), "{}", self.output());
        let cluster = self.cluster;
        assert!(coracle(cluster, "list").ok().starts_with("No workloads"));
        assert!(!coracle(cluster, "image ls").ok().contains("/web-dev:"));
    }
}

impl Drop for Dev<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn crashing_program() -> String {
    Guest::new().print("no database\n").exit(1).wat()
}

fn dev_serves_each_build_and_keeps_the_last_one_that_worked() {
    let cluster = Cluster::up();
    let dev = Dev::of_web(&cluster);
    until_contains("v1", || dev.response());

    dev.edit(b"");
    until_contains("the build failed", || dev.output());
    dev.edit(crashing_program().as_bytes());
    until_contains("no database", || dev.output());
    assert!(dev.response().contains("express-api v1"));

    dev.edit(web(2));
    until_contains("express-api v2", || dev.response());
    dev.leaves_nothing_after(Signal::INT);
}

fn dev_takes_back_a_crashing_version_even_if_the_next_build_fails() {
    let cluster = Cluster::up();
    let dev = Dev::of_web(&cluster);
    dev.edit(crashing_program().as_bytes());
    until_contains("no database", || dev.output());
    dev.edit(b"");
    until_contains("Going back to the last one", || dev.output());
}

fn dev_applies_migrations_before_the_first_version_and_when_one_is_added() {
    // Without a cluster, the command starts one in memory.
    for cluster in [Cluster::up(), Cluster::not_started()] {
        fs::create_dir(cluster.path("migrations")).expect("a directory is created");
        cluster.write("migrations/1_items.sql", "CREATE TABLE items (name)");
        fs::write(cluster.path("web.wasm"), web(1)).expect("it is written");
        let options = ["--file", "../web.wasm", "--migrations", "../migrations"];
        let dev = Dev::start(&cluster, &options);
        let output = dev.output();
        let (before, _) = output.split_once("web-dev created").expect(&output);
        assert!(before.contains("Applied 1_items.sql"), "{output}");

        cluster.write("price.sql", "ALTER TABLE items ADD price");
        let added = cluster.path("migrations/2_price.sql");
        fs::rename(cluster.path("price.sql"), added).expect("it is moved");
        until_contains("Applied 2_price.sql", || dev.output());
    }
}

fn dev_builds_the_sources_that_are_beside_its_migrations() {
    let cluster = Cluster::up();
    fs::create_dir(cluster.path("project")).expect("a directory is created");
    cluster.write("project/1_items.sql", "CREATE TABLE items (name)");
    fs::write(cluster.path("project/source"), web(1)).expect("it is written");
    let mut options = vec!["--build", "cp source web.wasm", "--file", "web.wasm"];
    options.extend(["--migrations", "."].into_iter().chain(WEB.split(' ')));
    let dev = Dev::in_project(&cluster, &options);

    dev.edit(web(2));
    until_contains("express-api v2", || dev.response());
}

fn dev_cleans_up_when_its_terminal_closes() {
    let cluster = Cluster::up();
    Dev::of_web(&cluster).leaves_nothing_after(Signal::HUP);
}

fn dev_watches_a_file_that_is_built_elsewhere() {
    let cluster = Cluster::up();
    fs::create_dir(cluster.path("elsewhere")).expect("a directory is created");
    let file = cluster.path("elsewhere/web.wasm");
    fs::write(&file, web(1)).expect("it is written");
    let dev = Dev::start(&cluster, &["--file", "../elsewhere/web.wasm"]);
    fs::write(&file, web(2)).expect("it is written");
    until_contains("express-api v2", || dev.response());
}

/// Creates a namespace, and returns a client with the role `edit` in it.
fn deployer(cluster: &Cluster, namespace: &str, quota: usize) -> Http {
    cluster.apply(&format!(
        "
apiVersion: v1
kind: Namespace
metadata: {{name: {namespace}, annotations: {{coracle.dev/image-quota: '{quota}'}}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: deployer, namespace: {namespace}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{name: deployer, namespace: {namespace}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}}
subjects: [{{kind: ServiceAccount, name: deployer, namespace: {namespace}}}]"
    ));
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/deployer/token");
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let issued = cluster.http().json("POST", &path, &request).ok().json();
    let token = issued["status"]["token"].as_str().expect("it has a token");
    let client = Http::new(&cluster.kubeconfig(), Token::Other(token));
    eventually("the role has its rules", || {
        let response = client.get(&format!("/coracle/v1/namespaces/{namespace}/images"));
        if response.code == 200 {
            Ok(())
        } else {
            Err(response)
        }
    });
    client
}

fn only_its_own_namespace_uses_lists_or_removes_an_uploaded_image() {
    const IMAGE: &str = "namespaces.coracle.dev/shop/web:v1";
    const OF_SHOP: &str = "/coracle/v1/namespaces/shop/images";
    const OF_BANK: &str = "/coracle/v1/namespaces/bank/images";
    let cluster = Cluster::up();
    let shop = deployer(&cluster, "shop", web(1).len());
    let bank = deployer(&cluster, "bank", 1 << 20);
    let send = |client: &Http, method: &str, path: &str, name: &str, body: &[u8]| {
        let target = format!("{path}?name={name}");
        let response = client.send(method, &target, "application/wasm", body.to_vec());
        response.expect("the server answers")
    };
    let uploaded = send(&shop, "PUT", OF_SHOP, "web:v1", web(1)).ok().json();
    assert_eq!(uploaded["name"], IMAGE);

    // A replacement needs no room for what it replaces, but a second image does.
    send(&shop, "PUT", OF_SHOP, "web:v1", web(1)).ok();
    let refusal = send(&shop, "PUT", OF_SHOP, "web:v2", web(1)).status();
    assert!(refusal.contains("exceeded quota"), "{refusal}");

    assert_eq!(bank.get(OF_SHOP).code, 403);
    assert_eq!(send(&bank, "GET", OF_SHOP, "web:v1", b"").code, 403);
    assert_eq!(send(&bank, "GET", OF_BANK, IMAGE, b"").code, 404);
    let prune = |path: &str| bank.json("DELETE", &format!("{path}/unused"), &Value::Null);
    assert_eq!(prune(OF_SHOP).code, 403);
    assert_eq!(prune(OF_BANK).ok().json()["removed"], json!([]));
    assert_eq!(bank.get(OF_BANK).ok().json()["images"], json!([]));
    assert_eq!(send(&bank, "PUT", OF_SHOP, "web:v1", web(2)).code, 403);
    assert_eq!(
        send(&bank, "PUT", "/coracle/v1/images", IMAGE, web(2)).code,
        403
    );
    assert_eq!(send(&bank, "DELETE", OF_SHOP, "web:v1", b"").code, 403);
    assert_eq!(send(&bank, "DELETE", OF_BANK, IMAGE, b"").code, 404);
    send(&bank, "PUT", OF_BANK, IMAGE, web(2)).ok();
    let mut archive = b"\0asm".to_vec();
    archive.resize(257, 0);
    archive.extend(b"ustar");
    let refusal = send(&bank, "PUT", OF_BANK, "tar", &archive).status();
    assert!(refusal.contains("must be WebAssembly"), "{refusal}");
    let listed = shop.get(OF_SHOP).ok().json();
    assert_eq!(listed["images"][0]["digest"], uploaded["digest"]);

    let pod = |container: &str, volume: &str| {
        let volumes = [json!({"name": "v", "image": {"reference": volume}})];
        let spec = json!({"containers": [{"name": "c", "image": container}], "volumes": volumes});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec})
    };
    for pod in [pod(IMAGE, "other"), pod("other", IMAGE)] {
        let refusal = bank
            .json("POST", "/api/v1/namespaces/bank/pods", &pod)
            .status();
        assert!(
            refusal.contains("belongs to another namespace"),
            "{refusal}"
        );
    }
    coracle(&cluster, &format!("run {IMAGE} -n shop {WEB}")).ok();

    assert_eq!(send(&shop, "DELETE", OF_SHOP, "web:v1", b"").code, 409);
    send(&shop, "DELETE", OF_SHOP, "web:v1&force=true", b"").ok();
    send(&shop, "PUT", OF_SHOP, "web:v2", web(1)).ok();
}

const SHOP_IMAGES: &str = "/coracle/v1/namespaces/shop/images";

/// Writes `ann.kubeconfig`, for a user who has only the role `edit` in the namespace `shop`.
fn add_editor(cluster: &Cluster) {
    cluster.apply(
        "
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ann, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: User, name: ann}]",
    );
    coracle(cluster, "user add ann").ok();
}

fn shop_images(client: &Http) -> Vec<String> {
    let list = client.get(SHOP_IMAGES).ok().json();
    let images = list["images"].as_array().expect("it is a list").iter();
    let name = |image: &Value| image["name"].as_str().expect("it has a name").to_owned();
    images.map(name).collect()
}

fn upload_to_shop(client: &Http, name: &str, body: Vec<u8>) -> HttpResponse {
    let target = format!("{SHOP_IMAGES}?name={name}");
    let response = client.send("PUT", &target, "application/octet-stream", body);
    response.expect("the server answers")
}

fn write_site(cluster: &Cluster, page: &str) {
    fs::create_dir_all(cluster.path("site")).expect("a directory is created");
    cluster.write("site/index.html", page);
}

#[track_caller]
fn until_shop_serves(cluster: &Cluster, service: &str, part: &str) {
    let path = format!("/api/v1/namespaces/shop/services/{service}/proxy/");
    until_contains(part, || cluster.http().get(&path).text);
}

fn an_editor_runs_programs_sites_and_jobs_and_imports_images() {
    let cluster = Cluster::up();
    add_editor(&cluster);
    let as_ann = |line: &str| {
        let line = format!("{line} -n shop --kubeconfig ann.kubeconfig");
        coracle(&cluster, &line)
    };
    for version in [1, 2] {
        fs::write(cluster.path("web.wasm"), web(version)).expect("a file is written");
        let ran = as_ann(&format!("run web.wasm {WEB}"));
        assert!(!ran.stderr.contains("forbidden"), "{ran:?}");
        ran.ok();
        until_shop_serves(&cluster, "web:3000", &format!("express-api v{version}"));
    }
    let releases = shop_images(cluster.http());
    assert_eq!(releases.len(), 2, "a rollback needs the first");
    let printed = as_ann("run web.wasm -o yaml").ok();
    assert!(releases.iter().any(|it| printed.contains(it)), "{printed}");

    cluster.write("task.wat", &Guest::new().print("done").wat());
    assert_eq!(as_ann("run task.wat --job").ok(), "done");
    assert_eq!(shop_images(cluster.http()), releases);

    as_ann("image import task task.wat").ok();
    assert_eq!(as_ann("run task --job").ok(), "done");
    assert!(as_ann("image inspect task").ok().contains("shop/task"));
    as_ann("image remove task").ok();
    assert!(!as_ann("image list").ok().contains("task"));

    write_site(&cluster, "Ahoy");
    as_ann("run ./site").ok();
    until_shop_serves(&cluster, "site:8080", "Ahoy");

    as_ann("delete web").ok();
    coracle(&cluster, "delete site -n shop").ok();
    assert_eq!(shop_images(cluster.http()), Vec::<String>::new());
}

fn an_editor_develops_with_migrations_and_leaves_nothing() {
    let cluster = Cluster::up();
    add_editor(&cluster);
    fs::create_dir(cluster.path("migrations")).expect("a directory is created");
    cluster.write("migrations/1_items.sql", "CREATE TABLE items (name)");
    let options =
        "--file web.wasm --migrations ../migrations -n shop --kubeconfig ../ann.kubeconfig";
    let mut arguments = vec!["--build", "cp source web.wasm"];
    arguments.extend(options.split(' '));
    let dev = Dev::start(&cluster, &arguments);
    until_shop_serves(&cluster, "web-dev:3000", "express-api v1");
    dev.edit(web(2));
    until_shop_serves(&cluster, "web-dev:3000", "express-api v2");
    let output = dev.output();
    assert!(output.contains("Applied 1_items.sql"), "{output}");
    assert!(!output.contains("forbidden"), "{output}");
    dev.leaves_nothing_after(Signal::INT);
}

fn releases_over_http_make_room_and_keep_the_latest_rollback() {
    let name = |tag: &str| format!("namespaces.coracle.dev/shop/idle:{tag}");
    let program = wat::parse_str(Guest::new().sleep(1_000).forever().wat()).expect("it is valid");
    let cluster = Cluster::up();
    let shop = deployer(&cluster, "shop", 3 * program.len());
    let upload = |tag: &str| {
        let uploaded = upload_to_shop(&shop, &name(tag), program.clone());
        uploaded.ok().json()["warning"].take()
    };
    let apply = |tag: &str| {
        let labels = json!({"app": "idle"});
        let container = json!({"name": "main", "image": name(tag)});
        let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "idle"},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        });
        let target = "/coracle/v1/apply?namespace=shop&wait=2m";
        shop.json("POST", target, &deployment).ok();
    };
    let has = |tags: [&str; 3]| assert_eq!(shop_images(&shop), tags.map(name));

    upload("v1");
    apply("v1");
    upload("unused");
    upload("v2");
    apply("v2");
    // A file that is refused takes nobody's room.
    assert_eq!(upload_to_shop(&shop, "bad", b"(modul".to_vec()).code, 400);
    has(["unused", "v1", "v2"]);

    assert_eq!(upload("v3"), Value::Null);
    has(["v1", "v2", "v3"]);
    apply("v3");

    let warning = upload("v4").to_string();
    assert!(warning.contains(&name("v1")), "{warning}");
    has(["v2", "v3", "v4"]);
    apply("v2");
}

fn a_packed_site_is_uploaded_over_http_and_counts_with_its_files() {
    let cluster = Cluster::up();
    let shop = deployer(&cluster, "shop", 100_000);
    let upload = |page: &str| {
        write_site(&cluster, page);
        coracle(&cluster, "image pack site site.tar").ok();
        let archive = fs::read(cluster.path("site.tar")).expect("it was written");
        upload_to_shop(&shop, "site:v1", archive)
    };
    upload("Ahoy").ok();
    let refusal = upload(&"x".repeat(100_000)).status();
    assert!(refusal.contains("exceeded quota"), "{refusal}");
    coracle(&cluster, "run namespaces.coracle.dev/shop/site:v1 -n shop").ok();
    until_shop_serves(&cluster, "site:8080", "Ahoy");
}
