//! What a user does with each capability, and the result that shows that it works.

use anyhow::{Result, bail, ensure};
use coracle_api::Method;
use coracle_api::json::items;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::cell::{Cell, NAME, PATH};
use super::host::{INGRESS_PORT, virtual_machine};
use super::{Capability, Column};

const PASSWORD: &str = "correct-horse";
const CALL: &str = r#"keep("memory", "echo")"#;
/// The bytes of the trace ID in [`TRACEPARENT`].
const TRACE_ID: &str = "0123456789012345";
const TRACEPARENT: &str = "00-30313233343536373839303132333435-00f067aa0ba902b7-01";

pub(super) async fn run(cell: &Cell<'_>) -> Result<()> {
    let column = cell.host.column;
    match cell.capability {
        Capability::LocalClaim => a_file_outlives_its_pod(cell, claim("local")).await,
        Capability::ReplicatedClaim => a_file_outlives_its_pod(cell, claim("replicated")).await,
        // A container imports nothing, so it can only ask for the database's file.
        Capability::Sqlite if column == Column::Container => {
            let mut database = claim("replicated");
            database["metadata"]["annotations"]["coracle.dev/database"] = "true".into();
            a_file_outlives_its_pod(cell, database).await
        }
        Capability::Sqlite => a_value_outlives_its_pod(cell, "database", json!({})).await,
        Capability::KeyValue => {
            let mut template = json!({});
            // This is the only way in which a container can ask for the store.
            if column == Column::Container {
                template["metadata"]["annotations"]["coracle.dev/key-value-scope"] = NAME.into();
            }
            a_value_outlives_its_pod(cell, "bucket", template).await
        }
        Capability::Calls => a_call_returns_its_result(cell).await,
        Capability::SecretVariable => {
            let name = match column {
                Column::Spin => "SPIN_VARIABLE_PASSWORD",
                _ => "value",
            };
            let source = json!({"secretKeyRef": {"name": NAME, "key": "value"}});
            let container = json!({"env": [{"name": name, "valueFrom": source}]});
            a_secret_is_read(
                cell,
                "variable",
                json!({"spec": {"containers": [container]}}),
            )
            .await
        }
        Capability::SecretFile => {
            let template = mounting(json!({"secret": {"secretName": NAME}}));
            a_secret_is_read(cell, "file", template).await
        }
        Capability::Traces if column == Column::VirtualTime => {
            virtual_machine().traces_from_env().start().await?;
            bail!("the cluster starts, but cannot reach a receiver")
        }
        Capability::Traces => a_request_joins_its_callers_trace(cell).await,
        Capability::ScaleToZero => one_request_starts_an_idle_workload(cell).await,
    }
}

fn claim(class: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "64Mi"}},
    }})
}

/// Returns a pod template with this volume at `/data`.
fn mounting(mut volume: Value) -> Value {
    volume["name"] = "data".into();
    let container = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    json!({"spec": {"volumes": [volume], "containers": [container]}})
}

async fn a_file_outlives_its_pod(cell: &Cell<'_>, claim: Value) -> Result<()> {
    cell.apply(claim).await?;
    let template = mounting(json!({"persistentVolumeClaim": {"claimName": NAME}}));
    a_value_outlives_its_pod(cell, "file", template).await
}

async fn a_value_outlives_its_pod(
    cell: &Cell<'_>,
    place: &'static str,
    template: Value,
) -> Result<()> {
    cell.deploy(template).await?;
    cell.until(async || cell.keep(place, "old", "old").await)
        .await?;

    let old_pods = pod_uids(cell).await;
    cell.request(Method::Delete, "pods").await;
    cell.until(async || {
        let pods = pod_uids(cell).await;
        let are_gone = old_pods.iter().all(|old| !pods.contains(old));
        ensure!(are_gone, "the old pod remains");
        cell.keep(place, "new", "old").await
    })
    .await
}

async fn pod_uids(cell: &Cell<'_>) -> Vec<Value> {
    let pods = cell.request(Method::Get, "pods").await;
    let pods = items(&pods, "items").iter();
    pods.map(|pod| pod["metadata"]["uid"].clone()).collect()
}

async fn a_call_returns_its_result(cell: &Cell<'_>) -> Result<()> {
    cell.deploy(json!({})).await?;
    let client = cell.host.cluster.component(&cell.target("service"))?;
    cell.until(async || {
        let result = client.call_wave(CALL).await?;
        ensure!(result.as_deref() == Some(r#""echo""#));
        Ok(())
    })
    .await
}

async fn a_secret_is_read(cell: &Cell<'_>, place: &'static str, template: Value) -> Result<()> {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "stringData": {"value": PASSWORD}});
    cell.apply(secret).await?;
    cell.deploy(template).await?;
    cell.until(async || cell.keep(place, "guess", PASSWORD).await)
        .await
}

async fn a_request_joins_its_callers_trace(cell: &Cell<'_>) -> Result<()> {
    cell.deploy(json!({})).await?;
    if cell.host.column == Column::Plugin {
        let plugin = cell.plugin().await?;
        let call = plugin.call(async |p, store| p.call_keep(store, "bucket", "traced").await);
        call.traceparent(TRACEPARENT).await?;
    } else {
        let spec = json!({"defaultBackend": {"service": {"name": NAME, "port": {"number": 80}}}});
        cell.apply(json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "spec": spec}))
            .await?;
        cell.until(async || send_traced_request(cell).await).await?;
    }
    let names: &[&str] = match cell.host.column {
        Column::Container => &["ingress GET"],
        Column::Plugin => &["plugin call", "keyvalue set"],
        _ => &["ingress GET", "main GET", "keyvalue set"],
    };
    cell.until(async || {
        let spans = cell.host.spans.lock().unwrap();
        for words in names.iter().chain([&TRACE_ID]) {
            ensure!(spans.contains(words), "no span has {words:?}");
        }
        Ok(())
    })
    .await
}

async fn send_traced_request(cell: &Cell<'_>) -> Result<()> {
    let mut ingress = TcpStream::connect((cell.host.ip, INGRESS_PORT)).await?;
    let request = format!(
        "GET {PATH}?bucket=traced HTTP/1.1\r\nhost: {NAME}\r\ntraceparent: {TRACEPARENT}\r\n\
         connection: close\r\n\r\n"
    );
    ingress.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    ingress.read_to_string(&mut response).await?;
    ensure!(response.split(' ').nth(1) == Some("200"), "{response}");
    Ok(())
}

async fn one_request_starts_an_idle_workload(cell: &Cell<'_>) -> Result<()> {
    let echo = async || cell.keep("memory", "echo", "echo").await;
    cell.deploy(json!({})).await?;
    cell.until(echo).await?;

    let metadata = json!({"annotations": {"coracle.dev/scale-to-zero": "1s"}});
    let annotated = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata});
    cell.apply_as("annotate", annotated).await?;
    cell.until(async || {
        ensure!(pod_uids(cell).await.is_empty(), "the idle pod remains");
        Ok(())
    })
    .await?;
    echo().await
}
