//! The CPU time of a host's SQL queries and of its calls with large arguments, at two sizes, beside
//! the same work without a cluster.

use std::hint::black_box;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use coracle::wasmtime::Store;
use coracle::wasmtime::component::Val;
use coracle::{Cluster, Condition};
use http::Request;
use serde_json::json;

use crate::calls::bare::{State, link};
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

const TIMEOUT: Duration = Duration::from_mins(5);
/// Short work is repeated for this long, because a process's CPU time advances by 10 ms.
const REPEATED_FOR: Duration = Duration::from_millis(250);

/// Runs the selected parts.
pub async fn measure(report: &mut Report, wanted: impl Fn(&str) -> bool) -> Result<()> {
    for scale in [1, 10] {
        if wanted("library-stores") {
            stores(&mut Rows::new(report, 400 * scale, "rows")).await?;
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

    fn beside(&mut self, what: &str, time: Duration, floor: Floor) {
        let what = format!("{what}; {} {}", self.size, self.unit);
        let micros = time.as_secs_f64() * 1e6;
        self.report.figure(&what, micros, "µs", Target::None);
        let what = format!("  beside {}, {:.1?}", floor.0, floor.1);
        let ratio = time.div_duration_f64(floor.1);
        self.report.figure(&what, ratio, "times", Target::None);
    }
}

/// What does the same work without a cluster, and its CPU time.
#[derive(Clone, Copy)]
struct Floor(&'static str, Duration);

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

async fn stores(rows: &mut Rows<'_>) -> Result<()> {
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
