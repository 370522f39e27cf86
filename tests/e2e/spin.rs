//! The crate `coracle-spin`: whole applications, and its interfaces as a guest of Spin's own SDK
//! calls them.

use std::process::Command;
use std::time::Duration;

use expect_test::expect;
use serde_json::json;

use crate::harness::{
    Cluster, Embedded, Redis, Registry, User, digest, eventually, eventually_within,
    python_component, test_guest, wasi3_service,
};
use crate::tests;

tests! {
    a_guest_of_spins_sdk_has_keys_and_variables_under_each_name_on_both_backends:
        [Python("componentize_py"), Python("spin_sdk"), Program("redis-server")],
    each_component_of_a_manifest_has_its_own_routes_files_variables_stores_and_hosts: [WasmTargets],
    a_pushed_application_runs_as_spins_operator_deploys_it: [WasmTargets, Registry],
}

const SOURCE: &str = include_str!("../guests/programs/spin_sdk_names.py");

fn component() -> Vec<u8> {
    let user = User::new();
    let file = user.path("app.wasm");
    python_component("spin-sdk", SOURCE, &file, || {
        user.write("app.py", SOURCE);
        let build = "import componentize_py, os, spin_sdk, sys; \
            sys.argv += ['-p', '.', '-p', os.path.dirname(spin_sdk.__path__[0])]; componentize_py.script()";
        let mut python = Command::new("python3");
        python.args([
            "-c",
            build,
            "-w",
            "spin:up/http-trigger@4.1.0",
            "componentize",
            "app",
            "-o",
            "app.wasm",
        ]);
        let built = python
            .current_dir(user.directory())
            .output()
            .expect("Python runs");
        assert!(
            built.status.success(),
            "{}",
            String::from_utf8_lossy(&built.stderr)
        );
    });
    std::fs::read(file).expect("the guest is built")
}

fn a_guest_of_spins_sdk_has_keys_and_variables_under_each_name_on_both_backends() {
    let redis = Redis::start();
    let component = component();
    let cluster = redis.cluster(|builder| {
        coracle_spin::interfaces().into_iter().fold(
            builder.image("app", component),
            coracle::ClusterBuilder::interface,
        )
    });
    for (name, annotations) in [
        ("replicated", json!({})),
        ("server", json!({"coracle.dev/key-value-server": "plain"})),
    ] {
        let env = json!([{"name": "SPIN_VARIABLE_DB_URL", "value": "db"}]);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": annotations},
            "spec": {"containers": [{"name": "main", "image": "app", "env": env, "ports": [{"containerPort": 8080}]}]}});
        cluster.apply(&pod.to_string());
        let path = format!("/api/v1/namespaces/default/pods/{name}");
        eventually_within(
            Duration::from_mins(5),
            "the guest is compiled and ready",
            || {
                let status = cluster.get(&path)["status"]["containerStatuses"][0].clone();
                if status["ready"] == true {
                    Ok(())
                } else {
                    Err(status)
                }
            },
        );
        let response = cluster.http().get(&format!("{path}:8080/proxy/"));
        assert_eq!(response.code, 200, "{}", cluster.logs(name));
        expect![[r#"
            [b'a', None, True, ['a', 'b'], Ok(value=None), 'db']
            [b'a', False, ['a', 'd'], Error_NoSuchStore(), 'db', Error_Undefined(value="the container's environment has no SPIN_VARIABLE_ABSENT")]
            [1002, [('a', b'a'), ('k1', None)], -2, 'db', None, True]
            [None, b'', 65536, 255, 'Error_Other']
        "#]]
        .assert_eq(&response.text);
    }
    assert_eq!(redis.ask(&["GET", "default/default/default/n"]), "-2\n");
    assert_eq!(cluster.coracle(&["kv", "get", "default", "n"]).ok(), "-2");
}

const MANIFEST: &str = r#"
spin_manifest_version = 2
application.name = "My Shop"
variables = {who = {required = true}, word = {default = "hello"}, helper = {default = "back"}}
trigger.http = [
    {route = "/...", component = "front"},
    {route = "/users/:id/...", component = "back"},
    {route = "/gone", static_response = {status_code = 410, body = "for good"}},
    {route = "/fetch", component = "async"},
    {route = "/count", component = "async"},
    {route = {private = true}, component = "hidden"},
]
trigger.redis = [{channel = "orders", component = "back"}]

[component.front]
source = "component.wasm"
environment = {NAME = "front"}
variables = {greeting = "{{ word }} {{ who }}"}
files = [{source = "web", destination = "/"}]
key_value_stores = ["default"]
allowed_outbound_hosts = ["http://self", "http://{{ helper }}.spin.internal", "http://hidden.spin.internal", "tcp://127.0.0.1:8080"]

[component.back]
source = "component.wasm"
key_value_stores = ["default", "users"]

[component.hidden]
source = "component.wasm"
environment = {NAME = "hidden"}

[component.async]
source = "service.wasm"
allowed_outbound_hosts = ["http://self"]
"#;

/// Returns one line per path, with the Service's response through the API server's proxy.
fn answers(cluster: &User, service: &str, paths: &[&str]) -> String {
    let get = |path: &str| {
        cluster.http().get(&format!(
            "/api/v1/namespaces/default/services/{service}/proxy{path}"
        ))
    };
    eventually("the Service has an endpoint", || {
        Some(get("/.well-known/spin/health").text)
            .filter(|text| text == "OK")
            .ok_or(())
    });
    let line = |path: &&str| {
        let response = get(path);
        format!("{path} {} {}", response.code, response.text)
            .trim_end()
            .to_owned()
            + "\n"
    };
    paths.iter().map(line).collect()
}

fn each_component_of_a_manifest_has_its_own_routes_files_variables_stores_and_hosts() {
    let cluster = Cluster::up();
    std::fs::create_dir(cluster.path("web")).expect("cannot create a directory");
    cluster.write("web/index.html", "page");
    cluster.write("spin.toml", MANIFEST);
    for (name, bytes) in [
        ("component.wasm", test_guest("component")),
        ("service.wasm", wasi3_service()),
    ] {
        std::fs::write(cluster.path(name), bytes).expect("a file is written");
    }
    let ran = cluster.coracle(&["run", "spin.toml", "--env", "SPIN_VARIABLE_WHO=world"]);
    assert!(
        ran.stderr
            .contains("never fire, because Coracle runs only http: redis"),
        "{}",
        ran.stderr
    );
    ran.ok();
    let paths = [
        "/?env",
        "/users/7?env",
        "/users/7/cart?header=spin-path-match-id",
        "/users/7/cart?header=spin-path-info",
        "/gone",
        "/?variables",
        "/users/7?variables",
        "/?read=/index.html",
        "/?write=/index.html",
        "/users/7?read=/index.html",
        "/?count=default",
        "/users/7?count=default",
        "/users/7?count=users",
        "/?count=users",
        "/?get=hidden.spin.internal/?env",
        "/?get=back.spin.internal/a?header=spin-full-url",
        "/?get=self.alt/gone",
        "/fetch",
        "/?get=async.spin.internal/count",
        "/users/7?get=self.alt/gone",
        "/users/7?get=localhost:8080/gone",
        "/?connect=127.0.0.1:8080",
        "/users/7?connect=127.0.0.1:8080",
        "/?trap",
    ];
    expect![[r#"
        /?env 200 [("NAME", "front")]
        /users/7?env 200 []
        /users/7/cart?header=spin-path-match-id 200 7
        /users/7/cart?header=spin-path-info 200 /cart
        /gone 410 for good
        /?variables 200 [("greeting", "hello world")]
        /users/7?variables 200 []
        /?read=/index.html 200 Ok("page")
        /?write=/index.html 200 false
        /users/7?read=/index.html 200 Err(NotFound)
        /?count=default 200 Ok(1)
        /users/7?count=default 200 Ok(2)
        /users/7?count=users 200 Ok(1)
        /?count=users 200 Err(Error::AccessDenied)
        /?get=hidden.spin.internal/?env 200 200 [("NAME", "hidden")]
        /?get=back.spin.internal/a?header=spin-full-url 200 200 http://back.spin.internal/a?header=spin-full-url
        /?get=self.alt/gone 200 410 for good
        /fetch 200  says 200
        /?get=async.spin.internal/count 200 ErrorCode::HttpRequestDenied
        /users/7?get=self.alt/gone 200 ErrorCode::HttpRequestDenied
        /users/7?get=localhost:8080/gone 200 ErrorCode::HttpRequestDenied
        /?connect=127.0.0.1:8080 200 Ok(())
        /users/7?connect=127.0.0.1:8080 200 Err(PermissionDenied)
        /?trap 500 the guest exited without a response
    "#]]
    .assert_eq(&answers(&cluster, "my-shop:8080", &paths));
    let log = cluster.logs("deployment/my-shop");
    assert!(
        log.contains(
            "allowed_outbound_hosts of the component back does not allow http://localhost:8080"
        ),
        "{log}"
    );
}

fn a_pushed_application_runs_as_spins_operator_deploys_it() {
    let registry = Registry::open();
    let program = test_guest("component");
    let page = b"from a layer";
    let files = json!([{"path": "a/layer", "digest": digest(page)}, {"path": "small", "digest": digest(b"tiny"), "inline": "dGlueQ"}]);
    let component = |id| json!({"id": id, "source": {"digest": digest(&program)}, "files": files, "config": {"key": "{{ key }}"}});
    let trigger = |id| json!({"id": id, "trigger_type": "http", "trigger_config": {"component": id, "route": format!("/{id}")}});
    let locked = json!({"spin_lock_version": 0, "variables": {"key": {"secret": true}},
        "triggers": [trigger("kept"), trigger("other")], "components": [component("kept"), component("other")]});
    let locked = locked.to_string();
    registry.push_layers(
        "shop",
        &[
            ("application/vnd.wasm.content.layer.v1+wasm", &program),
            ("application/vnd.wasm.content.layer.v1+data", page),
            (
                "application/vnd.fermyon.spin.application.v1+config",
                locked.as_bytes(),
            ),
        ],
    );
    let cluster = Embedded::with(|builder, _| builder.application_format(coracle_spin::Spin));
    let image = format!("{}/shop:v1", registry.host);
    let container = json!({"name": "shop", "image": image, "command": ["/"], "ports": [{"name": "http-app", "containerPort": 80}],
        "env": [
            {"name": "SPIN_VARIABLE_KEY", "valueFrom": {"secretKeyRef": {"name": "shop", "key": "key"}}},
            {"name": "SPIN_HTTP_LISTEN_ADDR", "value": "0.0.0.0:80"},
            {"name": "SPIN_COMPONENTS_TO_RETAIN", "value": "kept"}],
        "readinessProbe": {"httpGet": {"path": "/.well-known/spin/health", "port": 80}, "periodSeconds": 1},
        "volumeMounts": [{"name": "config", "mountPath": "/runtime-config.toml", "subPath": "config", "readOnly": true}]});
    let pod = |name: &str, spec| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "wasmtime-spin-v2"}, "handler": "spin"},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop"},
            "stringData": {"key": "hush", "config": "[key_value_store.default]\ntype = 'redis'"}},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "shop"}, "spec": {"selector": {"app": "shop"}, "ports": [{"port": 80}]}},
        pod("shop", json!({"runtimeClassName": "wasmtime-spin-v2", "containers": [container],
            "volumes": [{"name": "config", "secret": {"secretName": "shop"}}]})),
        pod("unset", json!({"containers": [{"name": "shop", "image": image}]}))]});
    cluster.apply(&objects.to_string());
    let paths = [
        "/kept?variables",
        "/kept?env",
        "/kept?read=/a/layer",
        "/kept?read=/small",
        "/kept?read=/runtime-config.toml",
        "/other",
    ];
    expect![[r#"
        /kept?variables 200 [("key", "hush")]
        /kept?env 200 []
        /kept?read=/a/layer 200 Ok("from a layer")
        /kept?read=/small 200 Ok("tiny")
        /kept?read=/runtime-config.toml 200 Err(NotFound)
        /other 404
    "#]]
    .assert_eq(&answers(&cluster, "shop:80", &paths));
    cluster.wait(
        "an Event names the ignored store",
        "/api/v1/events?fieldSelector=reason=SettingIgnored",
        |events| {
            events
                .to_string()
                .contains("key_value_store in /runtime-config.toml has no effect")
        },
    );
    cluster.wait(
        "the pod names the missing variable",
        "/api/v1/namespaces/default/pods/unset",
        |pod| {
            pod["status"]
                .to_string()
                .contains("its variable key is required; set SPIN_VARIABLE_KEY")
        },
    );
}
