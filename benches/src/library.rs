//! The CPU time of the library's methods, at a usual size and at ten times that. Where the same
//! work can be done without a cluster, that floor is measured too.

use std::hint::black_box;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use bytes::Bytes;
use coracle::function::Context;
use coracle::wasmtime::component::{Component, Val};
use coracle::wasmtime::{Engine, Store};
use coracle::{ApplyOptions, Cluster, Condition};
use futures_util::StreamExt as _;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::calls::bare::{State, link};
use crate::calls::idle::bindings::Numbered;
use crate::calls::idle::{deploy_and_call, numbered};
use crate::objects::deployment;
use crate::program::until;
use crate::report::{Report, Target, process_cpu};

mod bindings {
    coracle::bindgen!(Echo {
        inline: "package bench:echo; world echo {
            export text: func(text: string) -> string;
            export bytes: func(bytes: list<u8>) -> list<u8>;
        }",
    });
}

const ECHO: &str = r#"(component
    (core module $m
        (memory (export "memory") 17)
        (func (export "realloc") (param i32 i32 i32 i32) (result i32) (i32.const 8))
        (func (export "echo") (param i32 i32) (result i32)
            (i32.store (i32.const 0) (local.get 0))
            (i32.store (i32.const 4) (local.get 1))
            (i32.const 0)))
    (core instance $i (instantiate $m))
    (alias core export $i "memory" (core memory $memory))
    (alias core export $i "realloc" (core func $realloc))
    (func (export "text") (param "text" string) (result string)
        (canon lift (core func $i "echo") (memory $memory) (realloc $realloc)))
    (func (export "bytes") (param "bytes" (list u8)) (result (list u8))
        (canon lift (core func $i "echo") (memory $memory) (realloc $realloc))))"#;

const DATABASE: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders, annotations: {coracle.dev/database: "true"}}
spec:
  storageClassName: replicated
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
"#;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const TIMEOUT: Duration = Duration::from_mins(5);
/// Short work is repeated for this long, because a process's CPU time advances by 10 ms.
const REPEATED_FOR: Duration = Duration::from_millis(250);

/// Runs the selected parts.
pub async fn measure(report: &mut Report, wanted: impl Fn(&str) -> bool) -> Result<()> {
    for scale in [1, 10] {
        if wanted("library-start") {
            start(&mut Rows::new(report, 10 * scale, "fake nodes")).await?;
        }
        if wanted("library-objects") {
            objects(&mut Rows::new(report, 100 * scale, "objects")).await?;
        }
        if wanted("library-network") {
            network(&mut Rows::new(report, 10_000 * scale, "bytes")).await?;
        }
        if wanted("library-functions") {
            functions(&mut Rows::new(report, 100 * scale, "pods")).await?;
        }
        if wanted("library-logs") {
            logs(&mut Rows::new(report, 1_000 * scale, "lines")).await?;
        }
        if wanted("library-stores") {
            stores(&mut Rows::new(report, 400 * scale, "rows")).await?;
        }
        if wanted("library-plugins") {
            plugins(&mut Rows::new(report, 30 * scale, "plugins")).await?;
        }
        if wanted("library-calls") {
            calls(&mut Rows::new(report, 100_000 * scale, "bytes")).await?;
        }
    }
    Ok(())
}

/// Prints the figures of one part at one size.
struct Rows<'a> {
    report: &'a mut Report,
    size: usize,
    unit: &'static str,
}

impl<'a> Rows<'a> {
    fn new(report: &'a mut Report, size: usize, unit: &'static str) -> Self {
        Self { report, size, unit }
    }

    fn alone(&mut self, what: &str, time: Duration) {
        let what = format!("{what}; {} {}", self.size, self.unit);
        let micros = time.as_secs_f64() * 1e6;
        self.report.figure(&what, micros, "µs", Target::None);
    }

    fn beside(&mut self, what: &str, time: Duration, floor: Floor) {
        self.alone(what, time);
        let what = format!("  beside {}, {:.1?}", floor.0, floor.1);
        let ratio = time.div_duration_f64(floor.1);
        self.report.figure(&what, ratio, "times", Target::None);
    }
}

/// What does the same work without a cluster, and its CPU time.
#[derive(Clone, Copy)]
struct Floor(&'static str, Duration);

async fn once<T>(work: impl AsyncFnOnce() -> Result<T>) -> Result<Duration> {
    let before = process_cpu(std::process::id())?;
    black_box(work().await?);
    Ok(process_cpu(std::process::id())?.saturating_sub(before))
}

/// Returns the mean CPU time of some work, after a first run that is not counted.
async fn mean<T>(mut work: impl AsyncFnMut() -> Result<T>) -> Result<Duration> {
    work().await?;
    let before = process_cpu(std::process::id())?;
    let mut runs = 0;
    loop {
        for _ in 0..=runs / 4 {
            black_box(work().await?);
            runs += 1;
        }
        let used = process_cpu(std::process::id())?.saturating_sub(before);
        if used >= REPEATED_FOR {
            return Ok(used / runs);
        }
    }
}

async fn fetch(cluster: &Cluster, method: &str, path: &str, body: String) -> Result<Bytes> {
    let request = Request::builder().method(method).uri(path);
    let request = request.header("content-type", "application/json");
    let response = cluster.api().fetch(request.body(body)?).await?;
    ensure!(response.status().is_success(), "{path}: {response:?}");
    Ok(response.into_body())
}

/// The floor of a read: only decoding its response.
async fn decoding(cluster: &Cluster, path: &str) -> Result<Floor> {
    let text = fetch(cluster, "GET", path, String::new()).await?;
    let time = mean(async || Ok(serde_json::from_slice::<Value>(&text)?)).await?;
    Ok(Floor("decoding its JSON", time))
}

async fn roll_out(cluster: &Cluster, deployment: &Value) -> Result<()> {
    let options = ApplyOptions::new().wait(TIMEOUT);
    cluster.apply_with(deployment.to_string(), &options).await?;
    Ok(())
}

async fn start(rows: &mut Rows<'_>) -> Result<()> {
    let directory = tempfile::tempdir()?;
    for (what, members, data_dir) in [
        ("start and shutdown", 1, None),
        ("  with a data directory", 1, Some(directory.path())),
        ("  with three members", 3, None),
    ] {
        let time = mean(async || {
            let mut builder = Cluster::builder().members(members).fake_nodes(rows.size);
            if let Some(directory) = data_dir {
                builder = builder.data_dir(directory);
            }
            Ok(builder.start().await?.shutdown().await?)
        });
        let time = time.await?;
        rows.alone(what, time);
    }
    Ok(())
}

async fn objects(rows: &mut Rows<'_>) -> Result<()> {
    let size = rows.size;
    let cluster = Cluster::builder().nodes(0).start().await?;
    let (api, kube) = (cluster.api(), cluster.client());
    let config_map = |number| {
        let metadata = json!({"name": format!("map-{number}"), "labels": {"app": "shop"}});
        let data = json!({"mode": "production", "notes": "n".repeat(200)});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
    };
    let documents: Vec<String> = (0..size).map(|n| config_map(n).to_string()).collect();
    let manifest = documents.join("\n---\n");

    let requests = mean(async || {
        for (number, document) in documents.iter().enumerate() {
            fetch(&cluster, "POST", CONFIG_MAPS, document.clone()).await?;
            let path = format!("{CONFIG_MAPS}/map-{number}");
            fetch(&cluster, "DELETE", &path, String::new()).await?;
        }
        Ok(())
    });
    let floor = Floor("a POST and a DELETE for each", requests.await?);
    let both = mean(async || {
        cluster.apply(&manifest).await?;
        Ok(cluster.delete(&manifest).await?)
    });
    rows.beside("apply and delete", both.await?, floor);
    let time = mean(async || Ok(cluster.apply(&manifest).await?)).await?;
    rows.alone("apply without a change", time);
    let time = mean(async || Ok(cluster.wait_for("cm/map-7", "Exists", TIMEOUT).await?)).await?;
    rows.alone("wait_for a condition that holds", time);

    let get = |path: &str| Request::get(path).body(Vec::new());
    let one = format!("{CONFIG_MAPS}/map-7");
    let floor = decoding(&cluster, &one).await?;
    let time = mean(async || Ok(api.get::<Value>("configmap/map-7").await?)).await?;
    rows.beside("ApiClient::get", time, floor);
    let time = mean(async || Ok(kube.request::<Value>(get(&one)?).await?)).await?;
    rows.beside("kube's get", time, floor);

    let floor = decoding(&cluster, CONFIG_MAPS).await?;
    let time = mean(async || Ok(api.list::<Value>("configmaps").await?)).await?;
    rows.beside("ApiClient::list", time, floor);
    let time = mean(async || Ok(kube.request::<Value>(get(CONFIG_MAPS)?).await?)).await?;
    rows.beside("kube's list", time, floor);
    let watch = mean(async || {
        let request = get(&format!("{CONFIG_MAPS}?watch=true"))?;
        let events = kube.request_events::<Value>(request).await?;
        let events: Vec<_> = events.take(size).collect().await;
        Ok(events.into_iter().collect::<Result<Vec<_>, _>>()?)
    });
    rows.beside("kube's watch, an event for each", watch.await?, floor);
    Ok(cluster.shutdown().await?)
}

fn echo_router() -> Router {
    Router::new().fallback(async |body: Bytes| body)
}

async fn echo_stream(stream: impl AsyncRead + AsyncWrite) -> std::io::Result<u64> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = tokio::io::BufReader::with_capacity(64 << 10, reader);
    tokio::io::copy_buf(&mut reader, &mut writer).await
}

async fn echo_function(context: Context) -> std::io::Result<()> {
    let mut listener = context.listen(7)?;
    loop {
        let stream = echo_stream(listener.accept().await?.0);
        context.spawn(async move { drop(stream.await) });
    }
}

async fn round_trip(stream: impl AsyncRead + AsyncWrite, bytes: &[u8]) -> Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut echoed = vec![0; bytes.len()];
    tokio::try_join!(writer.write_all(bytes), reader.read_exact(&mut echoed))?;
    Ok(())
}

async fn post_to_service(cluster: &Cluster, name: &str, body: &Bytes) -> Result<Duration> {
    let (client, url) = (cluster.http_client(), format!("http://{name}/"));
    mean(async || {
        let request = Request::post(&url).body(Full::new(body.clone()))?;
        ensure!(client.fetch(request).await?.body() == body);
        Ok(())
    })
    .await
}

async fn post_over_loopback(body: &Bytes) -> Result<Floor> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let stream = TcpStream::connect(listener.local_addr()?).await?;
    stream.set_nodelay(true)?;
    let server = tokio::spawn(axum::serve(listener, echo_router()).into_future());
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let time = mean(async || {
        sender.ready().await?;
        let request = Request::post("/").body(Full::new(body.clone()))?;
        let response = sender.send_request(request).await?;
        ensure!(response.collect().await?.to_bytes() == body);
        Ok(())
    });
    let time = time.await?;
    server.abort();
    Ok(Floor("axum on one TCP connection", time))
}

async fn network(rows: &mut Rows<'_>) -> Result<()> {
    let builder = Cluster::builder().service("web", echo_router());
    let cluster = builder.function("echo", echo_function).start().await?;
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: echo},
        spec: {containers: [{name: main, image: echo, ports: [{containerPort: 7}]}]}}";
    cluster.apply(pod).await?;
    cluster.wait_for("pod/echo", "Ready", TIMEOUT).await?;
    let body = Bytes::from(vec![7; rows.size]);

    let time = post_to_service(&cluster, "web", &body).await?;
    let floor = post_over_loopback(&body).await?;
    rows.beside("a request to a router's Service", time, floor);

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let connect_tcp = async || {
        let stream = TcpStream::connect(listener.local_addr()?).await?;
        let (accepted, _) = listener.accept().await?;
        accepted.set_nodelay(true)?;
        tokio::spawn(echo_stream(accepted));
        anyhow::Ok(stream)
    };
    let connect = async || cluster.connect("echo.default.pod", 7).await;
    let time = mean(async || round_trip(connect().await?, &body).await).await?;
    let floor = mean(async || round_trip(connect_tcp().await?, &body).await).await?;
    rows.beside("connect and echo", time, Floor("TCP", floor));
    let (mut stream, mut tcp) = (connect().await?, connect_tcp().await?);
    let time = mean(async || round_trip(&mut stream, &body).await).await?;
    let floor = mean(async || round_trip(&mut tcp, &body).await).await?;
    rows.beside("echo on an open connection", time, Floor("TCP", floor));
    Ok(cluster.shutdown().await?)
}

async fn functions(rows: &mut Rows<'_>) -> Result<()> {
    let mut web = deployment("web", "web", rows.size);
    web["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80}]);
    let service = "{apiVersion: v1, kind: Service, metadata: {name: web},
        spec: {selector: {app: web}, ports: [{port: 80}]}}";
    let start_pods = async |cluster: &Cluster| {
        cluster.apply(service).await?;
        once(async || roll_out(cluster, &web).await).await
    };
    let builder = Cluster::builder().nodes(0).fake_nodes(10);
    let fake = builder.start().await?;
    let floor = Floor("fake pods", start_pods(&fake).await?);
    fake.shutdown().await?;

    let serve = async |context: Context| context.serve(80, echo_router()).await;
    let cluster = Cluster::builder().function("web", serve).start().await?;
    rows.beside("starting functions", start_pods(&cluster).await?, floor);
    let body = Bytes::from_static(b"hello");
    let time = post_to_service(&cluster, "web", &body).await?;
    let floor = post_over_loopback(&body).await?;
    rows.beside("a small request to their Service", time, floor);

    let floor = decoding(&cluster, crate::objects::PODS).await?;
    let time = mean(async || Ok(cluster.api().list::<Value>("pods").await?)).await?;
    rows.beside("ApiClient::list", time, floor);
    let name = "deployment/web";
    let is_complete = |metrics: &Vec<_>| metrics.len() == rows.size;
    until("the node has measured its pods", async || {
        cluster.metrics(name).await.ok().filter(is_complete)
    })
    .await?;
    let time = mean(async || Ok(cluster.metrics(name).await?)).await?;
    rows.alone("metrics", time);
    rows.alone(
        "exits",
        mean(async || Ok(cluster.exits(name).await?)).await?,
    );
    rows.alone("why", mean(async || Ok(cluster.why(name).await?)).await?);
    rows.alone("status", mean(async || Ok(cluster.status().await?)).await?);
    let options = ApplyOptions::new().foreground(true).wait(TIMEOUT);
    let time = once(async || Ok(cluster.delete_with(web.to_string(), &options).await?)).await?;
    rows.alone("deleting them", time);
    Ok(cluster.shutdown().await?)
}

async fn logs(rows: &mut Rows<'_>) -> Result<()> {
    const LINE: &str = "GET /orders/1234 answered with 200 after 3 ms";
    let size = rows.size;
    let (sender, mut contexts) = tokio::sync::mpsc::unbounded_channel();
    let builder = Cluster::builder().function("writer", move |context: Context| {
        drop(sender.send(context));
        std::future::pending::<()>()
    });
    let cluster = builder.start().await?;
    roll_out(&cluster, &deployment("writer", "writer", 1)).await?;
    let context = contexts.recv().await.context("the function has not run")?;
    let write = || (0..size).for_each(|_| context.log(LINE));
    write();

    let text = format!("{LINE}\n").repeat(size);
    let split = mean(async || Ok(text.lines().map(str::to_owned).collect::<Vec<_>>()));
    let floor = Floor("splitting a string", split.await?);
    let logs = cluster.logs("deployment/writer");
    let read = mean(async || {
        ensure!(logs.clone().read().await?.len() == size);
        Ok(())
    });
    rows.beside("reading a log", read.await?, floor);
    let time = mean(async || Ok(logs.clone().tail(10).read().await?)).await?;
    rows.alone("  its last ten lines", time);
    let mut lines = logs.tail(0).follow().await?;
    let followed = mean(async || {
        write();
        Ok(tokio::time::timeout(TIMEOUT, lines.by_ref().take(size).count()).await?)
    });
    rows.beside("writing and following it", followed.await?, floor);
    Ok(cluster.shutdown().await?)
}

async fn stores(rows: &mut Rows<'_>) -> Result<()> {
    const BUCKET: &str = "/coracle/v1/namespaces/default/keyvalues/default/bench";
    const SQL: &str = "/coracle/v1/namespaces/default/pvc/orders/sql";
    let size = rows.size;
    let cluster = Cluster::builder().start().await?;
    cluster.apply(DATABASE).await?;
    let account = cluster.wait_for("serviceaccount/default", Condition::Exists, TIMEOUT);
    account.await?;
    let directory = tempfile::tempdir()?;
    let database = rusqlite::Connection::open(directory.path().join("orders.db"))?;
    database.execute_batch("PRAGMA journal_mode = WAL")?;
    let run = async |sql: &str| fetch(&cluster, "POST", SQL, json!({"sql": sql}).to_string()).await;
    let query = async |sql: &str| {
        let time = mean(async || {
            let mut statement = database.prepare(sql)?;
            let found = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
            let found: Vec<(i64, String)> = found.collect::<Result<_, _>>()?;
            Ok(serde_json::to_vec(&found)?)
        });
        anyhow::Ok(Floor("rusqlite", time.await?))
    };

    let fill = format!(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, note TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {size})
        INSERT INTO t SELECT i, hex(randomblob(50)) FROM n"
    );
    run(&fill).await?;
    database.execute_batch(&fill)?;
    let (one, all) = ("SELECT * FROM t WHERE id = 7", "SELECT * FROM t");
    let (read_one, read_all) = (query(one).await?, query(all).await?);
    let update = "UPDATE t SET note = hex(randomblob(50)) WHERE id = 7";
    let time = mean(async || Ok(database.execute(update, [])?)).await?;
    let write_one = Floor("rusqlite", time);
    for (what, sql, floor) in [
        ("SQL: reading one", one, read_one),
        ("SQL: reading all", all, read_all),
        ("SQL: updating one", update, write_one),
    ] {
        rows.beside(what, mean(async || run(sql).await).await?, floor);
    }

    let value = "v".repeat(100);
    for key in 0..size {
        let path = format!("{BUCKET}/value?key={key}");
        fetch(&cluster, "PUT", &path, value.clone()).await?;
    }
    for (what, method, path, body, floor) in [
        ("key-value: get", "GET", "value?key=7", "", read_one),
        ("key-value: set", "PUT", "value?key=7", &value, write_one),
        ("key-value: all keys", "GET", "keys", "", read_all),
    ] {
        let path = format!("{BUCKET}/{path}");
        let time = mean(async || fetch(&cluster, method, &path, body.to_owned()).await).await?;
        rows.beside(what, time, floor);
    }
    Ok(cluster.shutdown().await?)
}

async fn plugins(rows: &mut Rows<'_>) -> Result<()> {
    let numbers = 1..=rows.size as u32;
    let engine = Engine::default();
    let compiling = mean(async || Ok(Component::new(&engine, numbered(1))?));
    let floor = Floor("compiling them", compiling.await? * *numbers.end());
    let cluster = Cluster::builder().code_cache(None).start().await?;
    // The first plugin pays for the engine and the compiler.
    let first = deploy_and_call(&cluster, 0).await?;

    let mut plugins = Vec::new();
    let deployed = once(async || {
        for number in numbers.clone() {
            plugins.push(deploy_and_call(&cluster, number).await?);
        }
        Ok(())
    });
    rows.beside("deploying, one at a time", deployed.await?, floor);
    let time = mean(async || Ok(cluster.find_plugin::<Numbered>("plugin-7").await?)).await?;
    rows.alone("find_plugin", time);
    let time = mean(async || Ok(first.status().await?)).await?;
    rows.alone("a plugin's status", time);
    let time = mean(async || Ok(cluster.plugins().await?)).await?;
    rows.alone("listing them", time);
    let time = mean(async || Ok(cluster.images().await?)).await?;
    rows.alone("listing their images", time);
    let mut version = *numbers.end();
    let updated = mean(async || {
        version += 1;
        Ok(first.update(numbered(version)).await?)
    });
    rows.alone("updating one", updated.await?);
    let removed = once(async || {
        for plugin in &plugins {
            plugin.remove().await?;
        }
        Ok(())
    });
    rows.alone("removing, one at a time", removed.await?);
    Ok(cluster.shutdown().await?)
}

async fn calls(rows: &mut Rows<'_>) -> Result<()> {
    let text: &'static str = "t".repeat(rows.size).leak();
    let bytes = text.as_bytes();
    let linked = bindings::EchoPre::new(link(ECHO.as_bytes())?)?;
    let mut store = Store::new(linked.engine(), State::default());
    let bare = linked.instantiate_async(&mut store).await?;
    let time = mean(async || Ok(bare.call_text(&mut store, text).await?)).await?;
    let of_text = Floor("bare wasmtime", time);
    let time = mean(async || Ok(bare.call_bytes(&mut store, bytes).await?)).await?;
    let of_bytes = Floor("bare wasmtime", time);

    let cluster = Cluster::builder().code_cache(None).start().await?;
    let builder = cluster.plugin::<bindings::Echo>("echo").wasm(ECHO);
    let builder = builder.instances(coracle::plugin::Instances::Pooled);
    let plugin = builder.deploy().await?;
    let with_text = || plugin.call(async move |echo, store| echo.call_text(store, text).await);
    let with_bytes = || plugin.call(async move |echo, store| echo.call_bytes(store, bytes).await);
    let time = mean(async || Ok(with_text().await?)).await?;
    rows.beside("a call with a string", time, of_text);
    let time = mean(async || Ok(with_text().portable().await?)).await?;
    rows.beside("  portable", time, of_text);
    let dynamic = mean(async || {
        let arguments = vec![Val::String(text.to_owned())];
        Ok(plugin.client().call_dynamic("text", arguments).await?)
    });
    rows.beside("  dynamic", dynamic.await?, of_text);
    let time = mean(async || Ok(with_bytes().await?)).await?;
    rows.beside("a call with a list of bytes", time, of_bytes);
    let time = mean(async || Ok(with_bytes().portable().await?)).await?;
    rows.beside("  portable", time, of_bytes);
    Ok(cluster.shutdown().await?)
}
