//! The crate `coracle-spin`: whole applications, and its interfaces as a guest of Spin's own SDK
//! calls them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use expect_test::expect;
use serde_json::{Value, json};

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
    a_redis_trigger_runs_the_commands_of_both_versions_on_the_hosts_that_it_may_reach:
        [Python("componentize_py"), Python("spin_sdk"), Program("redis-server")],
    an_older_redis_handler_is_called_unless_the_pod_does_not_allow_its_server: [Program("redis-server")],
    a_redis_handler_that_hangs_is_terminated_and_the_next_message_is_handled: [Program("redis-server")],
    releases_of_the_file_server_and_the_redirect_are_served_without_a_download: [],
    a_directory_is_served_and_an_edit_gives_its_image_another_digest: [],
    a_source_on_a_server_is_checked_against_its_digest_and_downloaded_once: [WasmTargets],
    an_application_that_coracle_pushes_is_pulled_and_served: [Registry],
}

const SOURCE: &str = include_str!("../../guests/programs/spin_sdk_names.py");
const REDIS_SOURCE: &str = include_str!("../../guests/programs/spin_redis.py");

/// Builds a guest of Spin's Python SDK.
fn component(name: &str, source: &str, world: &str) -> Vec<u8> {
    let user = User::new();
    let file = user.path("app.wasm");
    python_component(name, source, &file, || {
        user.write("app.py", source);
        let build = "import componentize_py, os, spin_sdk, sys; \
            sys.argv += ['-p', '.', '-p', os.path.dirname(spin_sdk.__path__[0])]; componentize_py.script()";
        let mut python = Command::new("python3");
        python.args([
            "-c",
            build,
            "-w",
            world,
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
    let component = component("spin-sdk", SOURCE, "spin:up/http-trigger@4.1.0");
    let cluster = redis.cluster(|builder| {
        builder
            .image("app", component)
            .interfaces(coracle_spin::interfaces())
    });
    for (name, annotations) in [
        ("replicated", json!({})),
        ("server", json!({"coracle.dev/key-value-server": "plain"})),
    ] {
        let env = json!([{"name": "SPIN_VARIABLE_DB_URL", "value": "db"}]);
        let resources = json!({"limits": {"memory": "64Mi"}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": annotations},
            "spec": {"containers": [{"name": "main", "image": "app", "env": env, "resources": resources, "ports": [{"containerPort": 8080}]}]}});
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
            [None, b'', 65536, True, 'Error_Other']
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
trigger.cron = [{cron_expression = "0 * * * * *", component = "back"}]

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
            .contains("never fire, because Coracle runs only http and redis: cron"),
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
            "stringData": {"key": "hush", "config": "[key_value_store.default]\ntype = 'spin'"}},
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "elsewhere"},
            "stringData": {"config": "[key_value_store.default]\ntype = 'redis'\nurl = 'redis://carts'"}},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "shop"}, "spec": {"selector": {"app": "shop"}, "ports": [{"port": 80}]}},
        pod("shop", json!({"runtimeClassName": "wasmtime-spin-v2", "containers": [container],
            "volumes": [{"name": "config", "secret": {"secretName": "shop"}}]})),
        pod("elsewhere", json!({"containers": [container],
            "volumes": [{"name": "config", "secret": {"secretName": "elsewhere"}}]})),
        pod("small", json!({"containers": [{"name": "shop", "image": image, "env": [
            {"name": "KEY", "value": "key"}, {"name": "SPIN_MAX_INSTANCE_MEMORY", "value": "65536"}]}]})),
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "small"}, "spec": {"selector": {"app": "small"}, "ports": [{"port": 80}]}},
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
    let too_small = answers(&cluster, "small:80", &["/kept?env"]);
    assert!(too_small.starts_with("/kept?env 500"), "{too_small}");
    cluster.wait(
        "the pod names the store that is in another place",
        "/api/v1/namespaces/default/pods/elsewhere",
        |pod| {
            pod["status"]
                .to_string()
                .contains("key_value_store.default in /runtime-config.toml is not supported")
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

const REDIS_MANIFEST: &str = r#"
spin_manifest_version = 2
application = {name = "orders", trigger.redis.address = "{{ redis }}"}
variables.redis.required = true
trigger.redis = [{channel = "orders", component = "orders"}]

[component.orders]
source = "orders.wasm"
variables.redis = "{{ redis }}"
allowed_outbound_hosts = ["rediss://redis:6380"]
"#;

/// A handler with the export of the older SDKs. It never returns for a message of four bytes, such
/// as `hang`, and returns an error for any other.
const FAILING_HANDLER: &str = r#"(component
    (core module $m
        (memory (export "memory") 1)
        (data (i32.const 0) "\01\01")
        (func (export "realloc") (param i32 i32 i32 i32) (result i32) i32.const 16)
        (func (export "handle") (param $message i32) (param $length i32) (result i32)
            (loop $forever (br_if $forever (i32.eq (local.get $length) (i32.const 4))))
            i32.const 0))
    (core instance $i (instantiate $m))
    (type $inner (enum "success" "error"))
    (export $error "error" (type $inner))
    (func $handle (param "message" (list u8)) (result (result (error $error)))
        (canon lift (core func $i "handle") (memory (core memory $i "memory")) (realloc (core func $i "realloc"))))
    (instance $handler (export "handle-message" (func $handle)))
    (export "fermyon:spin/inbound-redis" (instance $handler)))"#;

/// Starts a cluster that has the image `orders`, with this program as its Redis handler.
fn with_redis_handler(redis: &Redis, program: &[u8]) -> Embedded {
    let cluster = redis.cluster(|builder| {
        builder
            .application_format(coracle_spin::Spin)
            .interfaces(coracle_spin::interfaces())
    });
    cluster.write("spin.toml", REDIS_MANIFEST);
    std::fs::write(cluster.path("orders.wasm"), program).expect("a file is written");
    cluster
        .coracle(&["image", "import", "orders:1", "spin.toml"])
        .ok();
    cluster
}

/// A pod of that image. It connects with TLS, and mounts its CA where Spin's operator does.
fn orders_pod(name: &str, annotations: &Value) -> String {
    let container = json!({"name": "main", "image": "orders:1",
        "env": [{"name": "SPIN_VARIABLE_REDIS", "valueFrom": {"secretKeyRef": {"name": "secure", "key": "url"}}}],
        "volumeMounts": [{"name": "ca", "mountPath": "/etc/ssl/certs/ca-certificates.crt", "subPath": "ca.crt"}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": annotations},
        "spec": {"containers": [container], "volumes": [{"name": "ca", "configMap": {"name": "redis"}}]}})
    .to_string()
}

/// Publishes a message as soon as the trigger has subscribed.
fn publish_order(redis: &Redis, message: &str) {
    eventually_within(Duration::from_mins(5), "the trigger subscribes", || {
        Some(redis.ask(&["PUBLISH", "orders", message]))
            .filter(|receivers| receivers == "1\n")
            .ok_or(())
    });
}

fn a_redis_trigger_runs_the_commands_of_both_versions_on_the_hosts_that_it_may_reach() {
    let redis = Redis::start();
    let program = component("spin-redis", REDIS_SOURCE, "spin:up/redis-trigger@4.1.0");
    let cluster = with_redis_handler(&redis, &program);
    cluster.apply(&orders_pod("orders", &json!({})));
    publish_order(&redis, "results");
    let results = eventually("the handler stores its results", || {
        Some(redis.ask(&["GET", "results"]))
            .filter(|text| !text.trim().is_empty())
            .ok_or_else(|| cluster.logs("orders"))
    });
    let expected = "[None, 42, b'42', None, 2, 1, ['b'], Error_TypeError(), \
        [RedisResult_Int64(value=50)], [RedisResult_Binary(value=b'50'), RedisResult_Nil()], 2, None, \
        Error_InvalidAddress()]";
    assert_eq!(results.lines().collect::<Vec<_>>(), [expected; 2]);
    let log = cluster.logs("orders");
    assert!(log.contains("does not allow redis://redis:6379"), "{log}");
}

fn an_older_redis_handler_is_called_unless_the_pod_does_not_allow_its_server() {
    let mut redis = Redis::start();
    let program = wat::parse_str(FAILING_HANDLER).expect("the handler is valid");
    let cluster = with_redis_handler(&redis, &program);
    let no_hosts = json!({"coracle.dev/allowed-hosts": ""});
    cluster.apply(&orders_pod("denied", &no_hosts));
    cluster.wait(
        "the container exits with the reason",
        "/api/v1/namespaces/default/pods/denied",
        |pod| {
            pod["status"]
                .to_string()
                .contains("the Redis trigger of the component orders: the host is not allowed")
        },
    );
    cluster.apply(&orders_pod("orders", &json!({})));
    publish_order(&redis, "one");
    cluster.wait(
        "an Event has the handler's error",
        "/api/v1/events?fieldSelector=reason=HandlerFailed",
        |events| {
            events
                .to_string()
                .contains("the Redis handler returned an error")
        },
    );

    // The trigger subscribes again after an outage, and the container keeps running.
    redis.kill();
    eventually("the loss is logged", || {
        let log = cluster.logs("orders");
        log.contains("the Redis trigger of")
            .then_some(())
            .ok_or(log)
    });
    redis.resume();
    publish_order(&redis, "two");
    let pod = cluster.get("/api/v1/namespaces/default/pods/orders");
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
}

fn a_redis_handler_that_hangs_is_terminated_and_the_next_message_is_handled() {
    let redis = Redis::start();
    let program = wat::parse_str(FAILING_HANDLER).expect("the handler is valid");
    let cluster = with_redis_handler(&redis, &program);
    let deadline = json!({"coracle.dev/handler-timeout": "1s"});
    cluster.apply(&orders_pod("orders", &deadline));
    let until_logged = |text: &str| {
        eventually(&format!("the log says that {text}"), || {
            let log = cluster.logs("orders");
            log.contains(text).then_some(()).ok_or(log)
        });
    };

    publish_order(&redis, "hang");
    publish_order(&redis, "one");
    until_logged("the handler made no progress for 1s");
    until_logged("the Redis handler returned an error");
    let pod = cluster.get("/api/v1/namespaces/default/pods/orders");
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
}

/// Nothing listens at these URLs.
const SITE_MANIFEST: &str = r#"
spin_manifest_version = 2
application.name = "site"
trigger.http = [{route = "/static/...", component = "files"}, {route = "/old", component = "moved"}]

[component.files]
source = {url = "http://127.0.0.1:1/fs.wasm", digest = "sha256:5f05b15f0f7cd353d390bc5ebffec7fe25c6a6d7a05b9366c86dcb1a346e9f0f"}
files = [{source = "site", destination = "/"}]
environment = {FALLBACK_PATH = "index.html"}

[component.moved]
source = {url = "http://127.0.0.1:1/redirect.wasm", digest = "sha256:8bee959843f28fef2a02164f5840477db81d350877e1c22cb524f41363468e52"}
environment = {DESTINATION = "/static/", STATUSCODE = "308"}
"#;

fn write_site(user: &User) {
    std::fs::create_dir_all(user.path("site/docs")).expect("a directory is created");
    user.write("site/index.html", "home");
    user.write("site/docs/index.html", "docs");
    user.write("spin.toml", SITE_MANIFEST);
}

fn releases_of_the_file_server_and_the_redirect_are_served_without_a_download() {
    let cluster = Cluster::up();
    write_site(&cluster);
    // This file is too large for the cache, and no multiple of a chunk.
    let large = "0123456789".repeat(500_000);
    cluster.write("site/large.txt", &large);
    cluster.coracle(&["run", "spin.toml"]).ok();
    let paths = ["/static/", "/static/docs", "/static/cart/7", "/other"];
    expect![[r"
        /static/ 200 home
        /static/docs 200 docs
        /static/cart/7 200 home
        /other 404
    "]]
    .assert_eq(&answers(&cluster, "site:8080", &paths));
    let get = |path: &str| {
        let proxy = "/api/v1/namespaces/default/services/site:8080/proxy";
        cluster.http().get(&format!("{proxy}{path}"))
    };
    assert_eq!(get("/old").code, 308);
    assert_eq!(get("/static/large.txt").text, large);
    cluster.wait(
        "an Event names the replacement",
        "/api/v1/events?fieldSelector=reason=ProgramReplaced",
        |events| {
            events
                .to_string()
                .contains("built-in equivalent of spin-fileserver 0.2.1")
        },
    );
}

fn a_directory_is_served_and_an_edit_gives_its_image_another_digest() {
    let cluster = Cluster::up();
    write_site(&cluster);
    cluster.write("site/.env", "hush");
    cluster.coracle(&["run", "./site"]).ok();
    expect![[r"
        / 200 home
        /docs/ 200 docs
        /.env 404 Not Found
    "]]
    .assert_eq(&answers(&cluster, "site:8080", &["/", "/docs/", "/.env"]));
    let inspected = |name: &str| {
        cluster.coracle(&["image", "import", name, "./site"]).ok();
        cluster.coracle(&["image", "inspect", name]).ok()
    };
    let first = inspected("site:1");
    assert!(first.contains("http /... -> files"), "{first}");
    let size_in = |details: &str| -> u64 {
        let size = details.lines().find_map(|line| line.strip_prefix("Size:"));
        let size = size.expect("the details have a size");
        size.trim_end_matches("bytes").trim().parse().unwrap()
    };
    cluster.write("site/index.html", "edited");
    let second = inspected("site:2");
    let digest_in = |details: &str| {
        let line = details.lines().find(|line| line.starts_with("Digest:"));
        line.expect("the details have a digest").to_owned()
    };
    assert_ne!(digest_in(&first), digest_in(&second));
    assert_eq!(size_in(&second), size_in(&first) + 2);
}

/// Serves `body` to a number of clients, and returns its URL.
fn serve_times(body: Vec<u8>, times: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it is bound");
    std::thread::spawn(move || {
        for mut client in listener.incoming().take(times).flatten() {
            // Read the request, because closing with unread bytes would reset the connection.
            BufReader::new(&client)
                .lines()
                .map_while(Result::ok)
                .find(String::is_empty);
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            let _ = client.write_all(&[head.as_bytes(), body.as_slice()].concat());
        }
    });
    format!("http://{address}/component.wasm")
}

fn a_source_on_a_server_is_checked_against_its_digest_and_downloaded_once() {
    let cluster = Cluster::up();
    let program = test_guest("component");
    let right = digest(&program);
    let url = serve_times(program, 2);
    let run = |digest: &str| {
        let manifest = format!(
            "spin_manifest_version = 2\napplication.name = 'far'\n\
             trigger.http = [{{route = '/...', component = 'far'}}]\n\
             component.far.source = {{url = '{url}', digest = '{digest}'}}"
        );
        cluster.write("spin.toml", &manifest);
        cluster.coracle(&["run", "spin.toml"])
    };
    let refused = run(&digest(b"another")).stderr;
    assert!(refused.contains("but the manifest expects"), "{refused}");
    run(&right).ok();
    // The server is gone by now.
    run(&right).ok();
    assert_eq!(answers(&cluster, "far:8080", &["/?env"]), "/?env 200 []\n");
}

fn an_application_that_coracle_pushes_is_pulled_and_served() {
    let registry = Registry::open();
    let cluster = Cluster::up();
    write_site(&cluster);
    let image = format!("{}/site:v1", registry.host);
    cluster
        .coracle(&["image", "push", &image, "spin.toml"])
        .ok();
    cluster.coracle(&["run", &image]).ok();
    assert_eq!(
        answers(&cluster, "site:8080", &["/static/docs/"]),
        "/static/docs/ 200 docs\n"
    );
}
