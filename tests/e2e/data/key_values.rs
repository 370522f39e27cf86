//! The guests' key-value store: one suite on both backends, a failing server, scopes, and
//! `coracle kv`.

use expect_test::expect;
use serde_json::{Value, json};

use crate::command_line::develop::until_contains;
use crate::harness::{Advice, Embedded, Redis, User, eventually, test_guest, unique};
use crate::tests;

tests! {
    the_replicated_store_passes_the_suite: [WasmTargets],
    a_redis_server_passes_the_suite_and_holds_more: [WasmTargets, Program("redis-server")],
    a_server_that_is_down_gives_an_error_and_an_event_until_it_is_back: [WasmTargets, Program("redis-server")],
    a_secret_can_only_name_servers_that_its_pod_may_reach: [WasmTargets, Program("redis-server")],
    deployments_under_the_default_account_share_keys_only_by_choice: [WasmTargets],
    a_user_lists_reads_writes_and_clears_keys_as_roles_allow: [Kubectl],
    keys_are_taken_along_to_another_account_as_the_error_advises: [WasmTargets],
}

const SERVER: &str = "coracle.dev/key-value-server";

/// Adds `tests/guests/programs/keys.rs` as the image `keys`.
fn with_keys(builder: coracle::ClusterBuilder) -> coracle::ClusterBuilder {
    builder.image("keys", test_guest("keys"))
}

fn containers(words: &str) -> Value {
    json!([{"name": "main", "image": "keys", "args": words.split_whitespace().collect::<Vec<_>>()}])
}

/// Starts a pod that calls a bucket, and returns its name.
fn start(cluster: &User, annotations: &Value, words: &str) -> String {
    let name = format!("keys-{}", unique());
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": annotations},
        "spec": {"restartPolicy": "Never", "containers": containers(words)}});
    let created = cluster
        .http()
        .json("POST", "/api/v1/namespaces/default/pods", &pod);
    assert_eq!(created.code, 201, "{created:?}");
    name
}

fn output(cluster: &User, name: &str) -> String {
    let path = format!("/api/v1/namespaces/default/pods/{name}");
    cluster.wait("the pod terminates", &path, |pod| {
        pod["status"]["phase"] == "Succeeded"
    });
    cluster.http().get(&format!("{path}/log")).text
}

fn call(cluster: &User, annotations: &Value, words: &str) -> String {
    output(cluster, &start(cluster, annotations, words))
}

fn suite(cluster: &User, annotations: &Value) {
    let words = "stock set a 1 -- get a -- get x -- set-many b=2 c=3 b=4 e= -- get-many b x e -- delete c -- delete c -- exists c \
        -- keys -- set-many -- get-many -- delete-many -- delete-many b e x -- keys -- set */[ä] odd -- get */[ä] \
        -- increment a 2 -- increment */[ä] 1 -- increment big 9223372036854775807 -- increment big 1 -- set-many ok=1 =2 -- exists ok";
    expect![[r#"
        set a 1 Ok(())
        get a Ok(Some("1"))
        get x Ok(None)
        set-many b=2 c=3 b=4 e= Ok(())
        get-many b x e Ok([Some(("b", "4")), None, Some(("e", ""))])
        delete c Ok(())
        delete c Ok(())
        exists c Ok(false)
        keys Ok(["a", "b", "e"])
        set-many Ok(())
        get-many Ok([])
        delete-many Ok(())
        delete-many b e x Ok(())
        keys Ok(["a"])
        set */[ä] odd Ok(())
        get */[ä] Ok(Some("odd"))
        increment a 2 Ok(3)
        increment */[ä] 1 Err(Error::Other("the value of \"*/[ä]\" is not a number that can be incremented"))
        increment big 9223372036854775807 Ok(9223372036854775807)
        increment big 1 Err(Error::Other("the value of \"big\" would overflow"))
        set-many ok=1 =2 Err(Error::Other("a key must have 1 to 256 bytes, not 0"))
        exists ok Ok(false)
    "#]]
    .assert_eq(&call(cluster, annotations, words));
    assert_eq!(call(cluster, annotations, "sto keys"), "keys Ok([])\n");
    assert_eq!(
        call(cluster, annotations, "st* keys"),
        "open Error::NoSuchStore\n"
    );
    let mut scoped = annotations.clone();
    scoped["coracle.dev/key-value-scope"] = "other".into();
    assert_eq!(call(cluster, &scoped, "stock keys"), "keys Ok([])\n");

    let counters = [(); 3].map(|()| start(cluster, annotations, "stock count n 40"));
    for name in counters {
        output(cluster, &name);
    }
    assert_eq!(
        call(cluster, annotations, "stock get n"),
        "get n Ok(Some(\"120\"))\n"
    );

    let pairs = |keys: std::ops::Range<u32>| {
        keys.map(|key| format!("k{key}="))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let printed = call(
        cluster,
        annotations,
        &format!(
            "pages set-many {} -- set-many {} -- keys",
            pairs(0..900),
            pairs(900..1800)
        ),
    );
    assert_eq!(
        printed
            .lines()
            .last()
            .expect("it lists")
            .matches("\"k")
            .count(),
        1800
    );
}

fn the_replicated_store_passes_the_suite() {
    suite(&Embedded::with(|builder, _| with_keys(builder)), &json!({}));
}

fn a_redis_server_passes_the_suite_and_holds_more() {
    let redis = Redis::start();
    let cluster = redis.cluster(with_keys);
    let plain = json!({SERVER: "plain"});
    suite(&cluster, &plain);
    assert_eq!(redis.ask(&["GET", "default/default/stock/n"]), "120\n");
    assert_eq!(
        cluster.coracle(&["kv", "list"]).ok(),
        "",
        "the replicated store has none of these keys"
    );

    let fill = (0..9)
        .map(|key| format!("set-bytes {key} 1048576"))
        .collect::<Vec<_>>()
        .join(" -- ");
    let output = call(
        &cluster,
        &plain,
        &format!("large {fill} -- get-many 0 1 2 3 4 5 6 7 8 -- exists 8"),
    );
    assert_eq!(output.matches(" Ok(())\n").count(), 9, "{output}");
    assert!(
        output.contains("more than 8388608 bytes together")
            && output.ends_with("exists 8 Ok(true)\n"),
        "{output}"
    );

    let output = call(&cluster, &json!({SERVER: "secure"}), "stock get n");
    assert!(
        output.starts_with("open Error::Other") && output.contains("certificate"),
        "{output}"
    );
    let trusting = json!({SERVER: "secure", "coracle.dev/tls-ca-certificates": "configmap/redis"});
    assert_eq!(
        call(&cluster, &trusting, "stock get n"),
        "get n Ok(Some(\"120\"))\n"
    );
}

fn a_server_that_is_down_gives_an_error_and_an_event_until_it_is_back() {
    let mut redis = Redis::start();
    let cluster = redis.cluster(with_keys);
    let name = start(
        &cluster,
        &json!({SERVER: "plain"}),
        "stock set ready yes -- wait never -- retry back",
    );
    eventually("the guest writes", || {
        (redis.ask(&["DBSIZE"]) == "1\n").then_some(()).ok_or(())
    });
    redis.kill();
    let path = "/api/v1/namespaces/default/events?fieldSelector=reason=FailedKeyValueCall";
    let event = &cluster.wait("the pod has an Event", path, |list| {
        list["items"][0].is_object()
    })["items"][0];
    let message = "the key-value server of Secret \"plain\" cannot be used: ";
    assert!(
        event["message"]
            .as_str()
            .is_some_and(|text| text.starts_with(message)),
        "{event}"
    );
    assert_eq!(
        (&event["type"], &event["involvedObject"]["name"]),
        (&json!("Warning"), &json!(name))
    );
    redis.resume();
    redis.ask(&["SET", "default/default/stock/back", "again"]);
    let printed = output(&cluster, &name);
    assert!(
        printed.contains("wait never Err(Error::Other(\"the key-value server of"),
        "{printed}"
    );
    assert!(printed.ends_with("retry back again\n"), "{printed}");
}

fn a_secret_can_only_name_servers_that_its_pod_may_reach() {
    let redis = Redis::start();
    let cluster = redis.cluster(with_keys);
    let refusal = |annotations: Value, cause: &str| {
        let output = call(&cluster, &annotations, "stock keys");
        assert!(
            output.contains(cause) && output.contains("cannot be used") && !output.contains("hush"),
            "{output}"
        );
    };
    refusal(json!({SERVER: "absent"}), "the Secret does not exist");
    let machine = std::net::TcpListener::bind("127.0.0.1:0").expect("there is a free port");
    let loopback = format!("redis://{}", machine.local_addr().expect("it is bound"));
    for (name, url, cause) in [
        ("loopback", loopback.as_str(), "connection refused"),
        ("socket", "unix:///hush", "must have the form"),
        ("wrong", "redis://:hush@redis", "WRONGPASS"),
        ("silent", "redis://redis", "Authentication required"),
    ] {
        cluster.create(
            &format!("secret/{name}"),
            json!({"stringData": {"url": url}}),
        );
        refusal(json!({SERVER: name}), cause);
    }
    let allowing = |hosts: &str| json!({SERVER: "plain", "coracle.dev/allowed-hosts": hosts});
    refusal(
        allowing("https://*"),
        "coracle.dev/allowed-hosts does not allow redis:6379",
    );
    assert_eq!(
        call(&cluster, &allowing("redis:6379"), "stock keys"),
        "keys Ok([])\n"
    );
    cluster.apply("{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {podSelector: {}, policyTypes: [Egress]}}");
    refusal(json!({SERVER: "plain"}), "connection refused");
    let patch = json!({"metadata": {"annotations": {SERVER: "plain"}}});
    assert!(
        cluster
            .request("PATCH", "pod/redis", &patch)
            .status()
            .contains("may not be added")
    );
}

fn deployments_under_the_default_account_share_keys_only_by_choice() {
    let cluster = Embedded::with(|builder, _| with_keys(builder));
    for (name, annotations) in [
        ("a", json!({"coracle.dev/key-value-scope": "deployment.a"})),
        ("b", json!({"coracle.dev/key-value-scope": "deployment.b"})),
        ("c", json!({"coracle.dev/key-value-scope": "deployment.a"})),
    ] {
        let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"app": name}}, "template": {
                "metadata": {"labels": {"app": name}, "annotations": annotations},
                "spec": {"containers": containers("default increment starts 1 -- wait never")}}}});
        cluster.apply(&deployment.to_string());
    }
    eventually("each pod has counted", || {
        let starts = ["deployment.a:default", "deployment.b:default"]
            .map(|bucket| cluster.coracle(&["kv", "get", bucket, "starts"]).stdout);
        if starts == ["4", "2"] {
            Ok(())
        } else {
            Err(starts)
        }
    });
}

fn a_user_lists_reads_writes_and_clears_keys_as_roles_allow() {
    let cluster = Embedded::without_nodes();
    cluster.kubectl("create serviceaccount till");
    let kv = |words: &str| {
        cluster.coracle(
            &["kv"]
                .into_iter()
                .chain(words.split(' '))
                .collect::<Vec<_>>(),
        )
    };
    cluster.write("value", "two\nlines\0");
    for words in [
        "set call /a+b&c=%2F -1",
        "set call b -f value",
        "set carts:call x 1 --service-account till",
    ] {
        kv(words).ok();
    }
    assert_eq!(
        (kv("get call /a+b&c=%2F").ok(), kv("get call b").ok()),
        ("-1".into(), "two\nlines\0".into())
    );
    assert_eq!(kv("list call").ok(), "/a+b&c=%2F\nb\n");
    expect![[r"
        SERVICEACCOUNT   BUCKET       KEYS   BYTES
        default          call         2      127
        till             carts:call   1      56
    "]]
    .assert_eq(&kv("list").ok());
    assert!(kv("get call x").fails().contains("has no key \"x\""));
    assert!(
        kv("set call x 1 --service-account absent")
            .fails()
            .contains("\"absent\" not found")
    );
    cluster.write("value", &"x".repeat(65_537));
    assert!(kv("set call x -f value").fails().contains("65536"));
    let dry = cluster.http().json(
        "DELETE",
        "/coracle/v1/namespaces/default/keyvalues/default/call/keys?dryRun=All",
        &Value::Null,
    );
    assert_eq!(dry.code, 400);

    let own = "/coracle/v1/namespaces/default/keyvalues/till/carts:call";
    let requests = [
        ("get", format!("get --raw {own}/value?key=x")),
        ("list", format!("get --raw {own}/keys")),
        (
            "update",
            format!("replace --validate=false --raw {own}/value?key=y -f kubeconfig"),
        ),
        ("delete", format!("delete --raw {own}/value?key=x")),
        ("deletecollection", format!("delete --raw {own}/keys")),
    ];
    for (verb, request) in requests {
        let rule = json!({"apiGroups": ["coracle.dev"], "resources": ["keyvalues"], "resourceNames": ["till"], "verbs": [verb]});
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": verb}, "rules": [rule]});
        let request = format!("{request} --as jane");
        assert!(
            cluster
                .kubectl_fails(&request)
                .contains(&format!("cannot {verb} resource \"keyvalues\""))
        );
        cluster.apply(&role.to_string());
        cluster.kubectl(&format!(
            "create rolebinding {verb} --role={verb} --user=jane"
        ));
        cluster.kubectl(&request);
        assert!(
            cluster
                .kubectl_fails(&request.replace("/till/", "/default/"))
                .contains("Forbidden")
        );
    }
    assert!(
        cluster
            .kubectl_fails("get --raw /coracle/v1/namespaces/default/keyvalues --as jane")
            .contains("Forbidden")
    );
    kv("delete call b").ok();
    assert!(kv("delete call b").fails().contains("has no key"));
    assert!(kv("clear call").fails().contains("pass --yes"));
    assert_eq!(kv("clear call --yes").ok(), "Keys deleted: 1\n");
    assert_eq!(kv("list").ok(), "");
}

fn keys_are_taken_along_to_another_account_as_the_error_advises() {
    let cluster = Embedded::with(|builder, _| with_keys(builder));
    cluster
        .coracle(&["kv", "set", "deployment.shop:stock", "tea", "7"])
        .ok();
    cluster.create("serviceaccount/shop", json!({}));
    let labels = json!({"app": "shop"});
    let spec = json!({"serviceAccountName": "shop", "containers": containers("stock get tea")});
    let template = json!({"metadata": {"labels": labels}, "spec": spec});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    cluster.create("deployment/shop", json!({"spec": spec}));

    let logs = || cluster.coracle(&["logs", "shop"]).stdout;
    let list = Advice::awaited(logs, "To take the keys along");
    assert!(list.run(&cluster).ok().contains("tea"));
    let set = Advice::awaited(logs, "` with `coracle kv set");
    set.fill("KEY", "tea").fill("VALUE", "7").run(&cluster).ok();
    cluster.delete("pods");
    until_contains(r#"get tea Ok(Some("7"))"#, logs);
}
