//! Guests' key-value store on three members: every guest reads every write, on any member.

use std::time::Duration;

use coracle::{Cluster, ClusterClock};
use coracle_api::{Method, Request, UserInfo};
use coracle_test_targets::needs_wasm_targets;
use serde_json::{Value, json};

use crate::support::component::component;
use coracle_test_support::requests::SendRequest as _;
use coracle_test_support::wait::eventually_async;

const IMAGE: &str = "example.com/keys:1";
/// A timeout that nothing here should reach.
const TIMEOUT: Duration = Duration::from_mins(2);

async fn three() -> Cluster {
    Cluster::builder()
        .members(3)
        .seed(1)
        .image(IMAGE, component("keys"))
        .start()
        .await
        .unwrap()
}

async fn request_json(cluster: &Cluster, method: Method, path: &str) -> Value {
    cluster
        .request(Request::new(method, path, UserInfo::admin("admin")))
        .await
        .value()
}

/// The names of the nodes, once there are three.
async fn nodes(cluster: &Cluster) -> Vec<String> {
    eventually_async("there are three nodes", TIMEOUT, async || {
        let list = request_json(cluster, Method::Get, "/api/v1/nodes").await;
        let names = list["items"].as_array().into_iter().flatten();
        let names: Vec<String> = names
            .filter_map(|node| node["metadata"]["name"].as_str().map(str::to_owned))
            .collect();
        (names.len() == 3).then_some(names)
    })
    .await
}

/// A pod that calls a bucket.
struct Caller<'a> {
    cluster: &'a Cluster,
    namespace: &'a str,
    account: &'a str,
}

impl Caller<'_> {
    async fn start(&self, name: &str, node: &str, words: &str) {
        let args: Vec<&str> = words.split_whitespace().collect();
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": self.namespace},
            "spec": {
                "nodeName": node, "restartPolicy": "Never", "serviceAccountName": self.account,
                "containers": [{"name": "main", "image": IMAGE, "args": args}],
            },
        });
        // A new namespace gets its ServiceAccount a moment later.
        eventually_async("the pod is taken", TIMEOUT, async || {
            self.cluster.apply(&pod.to_string()).await.ok()
        })
        .await;
    }

    /// Returns the pod's output after it has terminated.
    async fn output_of(&self, name: &str) -> String {
        let path = format!("/api/v1/namespaces/{}/pods/{name}", self.namespace);
        eventually_async("the pod ends", TIMEOUT, async || {
            let pod = request_json(self.cluster, Method::Get, &path).await;
            let ended = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
            ended
                .is_object()
                .then(|| ended["message"].as_str().unwrap_or_default().to_owned())
        })
        .await
    }

    async fn call(&self, name: &str, node: &str, words: &str) -> String {
        self.start(name, node, words).await;
        self.output_of(name).await
    }
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_read_on_every_member_and_concurrent_increments_all_count() {
    let cluster = three().await;
    let nodes = nodes(&cluster).await;
    let caller = Caller {
        cluster: &cluster,
        namespace: "default",
        account: "default",
    };
    let output_of = caller
        .call(
            "writer",
            &nodes[0],
            "stock set a 1 -- get a -- set-many b=2 c=3 -- delete c -- keys",
        )
        .await;
    assert_eq!(
        output_of,
        "set a 1 Ok(())\nget a Ok(Some(\"1\"))\nset-many b=2 c=3 Ok(())\ndelete c Ok(())\nkeys Ok([\"a\", \"b\"])\n"
    );
    for (name, node) in ["two", "three"].into_iter().zip(&nodes[1..]) {
        let output_of = caller
            .call(name, node, "stock get-many b x a -- exists a -- exists c")
            .await;
        assert_eq!(
            output_of,
            "get-many b x a Ok([Some((\"b\", \"2\")), None, Some((\"a\", \"1\"))])\nexists a Ok(true)\nexists c Ok(false)\n"
        );
    }
    for node in &nodes {
        caller
            .start(&format!("counts-{node}"), node, "stock count n 50")
            .await;
    }
    for node in &nodes {
        let output_of = caller.output_of(&format!("counts-{node}")).await;
        assert!(output_of.starts_with("count n 50 Ok("), "{output_of}");
    }
    assert_eq!(
        caller.call("sum", &nodes[0], "stock increment n 0").await,
        "increment n 0 Ok(150)\n"
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn accounts_have_their_own_buckets_which_are_deleted_with_the_namespace() {
    let cluster = three().await;
    let nodes = nodes(&cluster).await;
    let namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}).to_string();
    cluster.apply(&namespace).await.unwrap();
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "till", "namespace": "shop"}});
    cluster.apply(&account.to_string()).await.unwrap();
    let second = account.to_string().replace("till", "clerk");
    cluster.apply(&second).await.unwrap();
    let till = Caller {
        cluster: &cluster,
        namespace: "shop",
        account: "till",
    };
    let other = Caller {
        cluster: &cluster,
        namespace: "shop",
        account: "clerk",
    };
    assert_eq!(
        till.call("sells", &nodes[0], "stock set apples 7").await,
        "set apples 7 Ok(())\n"
    );
    assert_eq!(
        other
            .call("looks", &nodes[1], "stock get apples -- keys")
            .await,
        "get apples Ok(None)\nkeys Ok([])\n"
    );
    assert_eq!(
        till.call("names", &nodes[1], "a/b get x").await,
        "open Error::NoSuchStore\n"
    );
    let too_long = till
        .call(
            "fills",
            &nodes[2],
            "stock set-bytes k 65536 -- set-bytes k 65537",
        )
        .await;
    assert!(
        too_long.starts_with("set-bytes k 65536 Ok(())\nset-bytes k 65537 Err("),
        "{too_long}"
    );
    assert!(
        too_long.contains("a value may have at most 65536 bytes, not 65537"),
        "{too_long}"
    );

    request_json(&cluster, Method::Delete, "/api/v1/namespaces/shop").await;
    eventually_async("the namespace is gone", TIMEOUT, async || {
        let answer = request_json(&cluster, Method::Get, "/api/v1/namespaces/shop").await;
        (answer["code"] == 404).then_some(())
    })
    .await;
    cluster.apply(&namespace).await.unwrap();
    cluster.apply(&account.to_string()).await.unwrap();
    assert_eq!(
        till.call("anew", &nodes[0], "stock keys").await,
        "keys Ok([])\n"
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_the_loss_of_the_leader() {
    let cluster = three().await;
    let nodes = nodes(&cluster).await;
    let caller = Caller {
        cluster: &cluster,
        namespace: "default",
        account: "default",
    };
    let lost = cluster.leader().unwrap();
    let at = |id: u64| nodes[usize::try_from(id).unwrap() - 1].clone();
    let others: Vec<u64> = cluster
        .members()
        .into_iter()
        .filter(|id| *id != lost)
        .collect();
    assert_eq!(
        caller.call("before", &at(lost), "stock count n 20").await,
        "count n 20 Ok(20)\n"
    );
    // The guest keeps writing while the leader is killed. A call with an unknown outcome reports
    // that, and no other call is lost.
    caller
        .start(
            "meanwhile",
            &at(others[0]),
            "stock set a kept -- count n 20",
        )
        .await;
    let kept = caller.call("kept", &at(others[1]), "stock wait a").await;
    assert_eq!(kept, "wait a Ok(Some(\"kept\"))\n");
    cluster.member(lost).kill();
    eventually_async("another member becomes the leader", TIMEOUT, async || {
        cluster.leader().filter(|leader| *leader != lost)
    })
    .await;
    cluster.member(lost).start().await.unwrap();
    assert_eq!(
        caller.call("after", &at(others[1]), "stock get a").await,
        "get a Ok(Some(\"kept\"))\n"
    );
    cluster.shutdown().await.unwrap();
}

#[needs_wasm_targets]
#[tokio::test(start_paused = true)]
async fn a_guest_under_virtual_time_has_the_store_too() {
    let cluster = Cluster::builder()
        .clock(ClusterClock::Virtual)
        .nodes(1)
        .seed(1)
        .image(IMAGE, component("keys"));
    let cluster = cluster.start().await.unwrap();
    let caller = Caller {
        cluster: &cluster,
        namespace: "default",
        account: "default",
    };
    let output_of = caller
        .call(
            "one",
            "coracle",
            "stock increment n 2 -- increment n 3 -- get n",
        )
        .await;
    assert_eq!(
        output_of,
        "increment n 2 Ok(2)\nincrement n 3 Ok(5)\nget n Ok(Some(\"5\"))\n"
    );
    cluster.shutdown().await.unwrap();
}
