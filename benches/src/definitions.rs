//! Custom resources: the CPU time of requests validated by CEL rules, and the cost of 1,000 CRDs.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use coracle::Cluster;
use coracle_api::{Body, Method, Request, UserInfo};
use serde_json::{Value, json};

use crate::objects::{get, send};
use crate::report::CpuTime;
use crate::{Report, Target};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// Each field has three rules.
const FIELDS: usize = 10;
const OBJECTS: usize = 1_000;
const ROUNDS: usize = 5;
const COUNT: usize = 1_000;
const GROUPS: usize = 100;
const TIMEOUT: Duration = Duration::from_mins(2);

/// Runs both measurements on in-memory clusters. The CRDs come first, while the allocator has no
/// freed memory to reuse.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    many(report).await?;
    requests(report).await
}

fn crd(number: usize, spec: &Value) -> Value {
    let group = format!("g{}.example.com", number % GROUPS);
    let plural = format!("widget{number}s");
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"kind": format!("Widget{number}"), "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}],
        },
    })
}

fn fields(count: usize, value: impl Fn(usize) -> Value) -> Value {
    (0..count)
        .map(|number| (format!("field{number}"), value(number)))
        .collect()
}

/// Builds a request with a serialized body, as if it came from a socket.
fn request(method: Method, path: &str, body: &Value) -> Request {
    Request {
        body: Body::Bytes(body.to_string().into()),
        ..Request::new(method, path, UserInfo::admin("admin"))
    }
}

/// All rules are on `spec`, so a patch of one field evaluates all of them.
async fn requests(report: &mut Report) -> anyhow::Result<()> {
    let rules = (0..FIELDS).flat_map(|number| {
        let own = format!("self.field{number}");
        let next = format!("self.field{}", (number + 1) % FIELDS);
        [
            format!("!has({own}) || size({own}) > 3"),
            format!("{own}.matches('^[a-z]+-[0-9]+$')"),
            format!("{own} != {next}"),
        ]
    });
    let rules: Value = rules.map(|rule| json!({"rule": rule})).collect();
    let properties = fields(FIELDS, |_| json!({"type": "string", "maxLength": 63}));
    let spec =
        json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules});
    let cluster = Cluster::builder()
        .nodes(0)
        .crd(crd(0, &spec))
        .start()
        .await?;
    let kinds = [
        (
            "/api/v1/namespaces/default/configmaps",
            "v1",
            "ConfigMap",
            "data",
        ),
        (
            "/apis/g0.example.com/v1/namespaces/default/widget0s",
            "g0.example.com/v1",
            "Widget0",
            "spec",
        ),
    ];
    let content = fields(FIELDS, |number| format!("value-{number}").into());
    let mut used = [Duration::ZERO; 2];
    for round in 0..ROUNDS {
        for ((collection, version, kind, field), used) in kinds.into_iter().zip(&mut used) {
            let of_object = |number| {
                let name = format!("object-{round}-{number}");
                let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, field: content});
                let path = format!("{collection}/{name}");
                let patch = request(Method::Patch, &path, &json!({field: {"field0": "other-0"}}));
                [
                    request(Method::Post, collection, &object),
                    get(&path),
                    patch.content_type("application/merge-patch+json"),
                ]
            };
            let requests: Vec<Request> = (0..OBJECTS).flat_map(of_object).collect();
            let cpu = CpuTime::of_all()?;
            for request in requests {
                send(&cluster, request).await?;
            }
            *used += cpu.used()?;
        }
    }
    let [plain, custom] = used.map(|used| used.as_secs_f64() * 1e6 / (ROUNDS * OBJECTS) as f64);
    report.figure(
        "create, get and patch of a ConfigMap, CPU time",
        plain,
        "µs",
        Target::None,
    );
    report.figure(
        "  of a custom resource with 30 CEL rules, times that",
        custom / plain,
        "",
        Target::AtMost(1.5),
    );
    cluster.shutdown().await?;
    Ok(())
}

/// The anonymous resident memory of this process, in KiB.
fn resident() -> anyhow::Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .context("no RssAnon")?;
    Ok(line.trim_end_matches("kB").trim().parse()?)
}

async fn many(report: &mut Report) -> anyhow::Result<()> {
    let about = "The name of the thing in the provider's API, as its documentation has it.";
    let properties = fields(90, |_| json!({"type": "string", "description": about}));
    let spec = json!({"type": "object", "properties": properties, "x-kubernetes-validations": [{"rule": "has(self.field0)"}]});
    let cluster = Cluster::builder().nodes(0).start().await?;
    // The built-in documents are generated once, on the first request.
    send(&cluster, get("/openapi/v3")).await?;
    let before = resident()?;
    let started = Instant::now();
    for number in 0..COUNT {
        send(&cluster, request(Method::Post, CRDS, &crd(number, &spec))).await?;
    }
    for number in 0..COUNT {
        cluster
            .wait_for(
                &format!("crd/widget{number}s.g{}.example.com", number % GROUPS),
                "Established",
                TIMEOUT,
            )
            .await?;
    }
    let size = crd(0, &spec).to_string().len() / 1000;
    report.time(
        &format!("1,000 CRDs of {size} KB established"),
        started.elapsed(),
        Target::AtMost(5000.0),
    );
    report.figure(
        "  resident memory for each",
        (resident()? - before) / COUNT as f64,
        "KiB",
        Target::AtMost(40.0),
    );
    let aggregated =
        Some("application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList".to_owned());
    let started = Instant::now();
    for request in [
        Request {
            accept: aggregated,
            ..get("/apis")
        },
        get("/openapi/v3"),
        get("/openapi/v3/apis/g99.example.com/v1"),
    ] {
        send(&cluster, request).await?;
    }
    report.time(
        "  discovery, the OpenAPI v3 index and one group's document",
        started.elapsed(),
        Target::AtMost(100.0),
    );
    let started = Instant::now();
    send(&cluster, get("/openapi/v2")).await?;
    report.time(
        "  OpenAPI v2 with all of them",
        started.elapsed(),
        Target::None,
    );
    cluster.shutdown().await?;
    Ok(())
}
