//! The accuracy of CPU limits, their cost, the effect of CPU requests, and the effect of spinning
//! guests on the API's latency.

use std::time::{Duration, Instant};

use anyhow::ensure;
use coracle::Cluster;
use coracle_api::{Method, Request, UserInfo};
use serde_json::{Value, json};

use crate::client::{self, Reads, Version, Work};
use crate::load::Measured;
use crate::objects::{PODS, count, post, send, until_gone};
use crate::report::CpuTime;
use crate::{Report, Target};

/// How long a busy loop is measured.
const WATCHED: Duration = Duration::from_secs(10);
/// How long a busy loop runs before it is measured.
const WARM_UP: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_mins(1);
const IMAGE: &str = "example.com/spin:1";
const SPIN: &str =
    r#"(module (memory (export "memory") 1) (func (export "_start") (loop $again (br $again))))"#;
const COUNTS_IMAGE: &str = "example.com/counts:1";
/// A fixed amount of work.
const COUNTS: &str = r#"(module (memory (export "memory") 1) (func (export "_start") (local $done i32)
  (loop $again
    (br_if $again (i32.lt_u (local.tee $done (i32.add (local.get $done) (i32.const 1))) (i32.const 200000000))))))"#;
/// The number of busy loops per core that compete with that work.
const RIVALS_EACH: usize = 3;
/// The limits, in thousandths of a core. The bench measures the small one in time, and the others
/// as a share.
const SMALL: u32 = 10;
const LIMITS: [u32; 4] = [100, 300, 500, 900];
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const READS: usize = 5_000;

/// Measures the CPU time of the whole process while a busy loop limited to half a core runs for ten
/// seconds.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let cluster = Cluster::builder()
        .image(IMAGE, SPIN.as_bytes())
        .start()
        .await?;
    let (used, _) = used(&cluster, 500, CpuTime::of_all).await?;
    report.figure(
        "a busy loop limited to 500m: off by",
        off(used, 500),
        "%",
        Target::AtMost(3.0),
    );
    cluster.shutdown().await?;
    Ok(())
}

/// Measures the CPU time of the guest threads for busy loops with limits from small to nearly a
/// core. Then measures API latency while one unlimited loop runs per core.
pub(crate) async fn limits(report: &mut Report) -> anyhow::Result<()> {
    let address = ([127, 0, 0, 1], 0).into();
    let cluster = Cluster::builder()
        .image(IMAGE, SPIN.as_bytes())
        .listen(address)
        .start()
        .await?;
    let (small, _) = used(&cluster, SMALL, CpuTime::of_guests).await?;
    let wanted = WATCHED.as_secs_f64() * f64::from(SMALL) / 1e3;
    let what = format!("a busy loop limited to {SMALL}m, over ten seconds: off by");
    report.figure(
        &what,
        (small * WATCHED.as_secs_f64() - wanted).abs() * 1e3,
        "ms",
        Target::AtMost(10.0),
    );
    for limit in LIMITS {
        let (used, beside) = used(&cluster, limit, CpuTime::of_guests).await?;
        let what = format!("a busy loop limited to {limit}m, over ten seconds: off by");
        report.figure(&what, off(used, limit), "%", Target::AtMost(5.0));
        report.figure(
            "  CPU time of the other threads",
            beside * 1e3,
            "ms/s",
            Target::None,
        );
    }
    idle(report).await?;
    answers(report, &cluster).await?;
    cluster.shutdown().await?;
    requests(report).await
}

/// Measures the cost of a node whose guests have exited. Its ticker should be asleep.
async fn idle(report: &mut Report) -> anyhow::Result<()> {
    tokio::time::sleep(WARM_UP).await;
    let cpu = CpuTime::of_all()?;
    let started = Instant::now();
    tokio::time::sleep(WATCHED / 4).await;
    let used = cpu.used()?.as_secs_f64() / started.elapsed().as_secs_f64();
    report.figure(
        "CPU time while no guest runs",
        used * 1e3,
        "ms/s",
        Target::None,
    );
    Ok(())
}

/// The same work with and without a CPU request, while loops without a request fill every core.
async fn requests(report: &mut Report) -> anyhow::Result<()> {
    let cluster = Cluster::builder()
        .image(IMAGE, SPIN.as_bytes())
        .image(COUNTS_IMAGE, COUNTS.as_bytes())
        .start()
        .await?;
    // The first pod compiles the image.
    work(&cluster, "first", &json!({})).await?;
    for number in 0..RIVALS_EACH * std::thread::available_parallelism()?.get() {
        spin(&cluster, &format!("spin-{number}"), &json!({})).await?;
    }
    let without = work(&cluster, "without", &json!({})).await?;
    let with = work(&cluster, "with", &json!({"requests": {"cpu": "500m"}})).await?;
    let what = "work on busy cores: a request of 500m speeds it up by";
    report.figure(what, without.div_duration_f64(with), "times", Target::None);
    cluster.shutdown().await?;
    Ok(())
}

/// Returns the time from creating a counting pod until it has succeeded.
async fn work(cluster: &Cluster, name: &str, resources: &Value) -> anyhow::Result<Duration> {
    let mut pod = pod(name, resources);
    pod["spec"]["containers"][0]["image"] = json!(COUNTS_IMAGE);
    pod["spec"]["restartPolicy"] = json!("Never");
    let succeeded = format!("metadata.name={name},status.phase=Succeeded");
    let started = Instant::now();
    send(cluster, post(PODS, pod)).await?;
    while count(cluster, PODS, Some(succeeded.as_str())).await? == 0 {
        ensure!(
            started.elapsed() < TIMEOUT,
            "the pod {name} has not succeeded"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(started.elapsed())
}

/// Returns how far CPU usage is from a limit, as a percentage of the limit.
fn off(used: f64, limit: u32) -> f64 {
    let limit = f64::from(limit) / 1e3;
    (used - limit).abs() / limit * 100.0
}

fn pod(name: &str, resources: &Value) -> Value {
    let container = json!({"name": "main", "image": IMAGE, "resources": resources});
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    })
}

async fn spin(cluster: &Cluster, name: &str, resources: &Value) -> anyhow::Result<()> {
    send(cluster, post(PODS, pod(name, resources))).await?;
    Ok(cluster
        .wait_for(&format!("pod/{name}"), "Ready", TIMEOUT)
        .await?)
}

/// Returns the fraction of a core that a loop uses under this limit, according to a CPU clock, and
/// the fraction that the non-spinning threads use.
async fn used(
    cluster: &Cluster,
    limit: u32,
    clock: fn() -> anyhow::Result<CpuTime>,
) -> anyhow::Result<(f64, f64)> {
    spin(
        cluster,
        "spin",
        &json!({"limits": {"cpu": format!("{limit}m")}}),
    )
    .await?;
    tokio::time::sleep(WARM_UP).await;
    let cpu = clock()?;
    let others = CpuTime::without_spinning_guests()?;
    let started = Instant::now();
    tokio::time::sleep(WATCHED).await;
    let used = cpu.used()?.as_secs_f64() / started.elapsed().as_secs_f64();
    let beside = others.used()?.as_secs_f64() / started.elapsed().as_secs_f64();
    let path = format!("{PODS}/spin");
    send(
        cluster,
        Request::new(Method::Delete, &*path, UserInfo::admin("admin")),
    )
    .await?;
    until_gone(cluster, &path).await?;
    Ok((used, beside))
}

/// Has another process read a small object repeatedly over one connection, first on an idle node
/// and then with every core busy.
async fn answers(report: &mut Report, cluster: &Cluster) -> anyhow::Result<()> {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "small"}, "data": {"a": "b"}});
    send(cluster, post(CONFIG_MAPS, object)).await?;
    let idle = reads(cluster)?;
    let cores = std::thread::available_parallelism()?.get();
    for number in 0..cores {
        spin(cluster, &format!("spin-{number}"), &json!({})).await?;
    }
    tokio::time::sleep(WARM_UP).await;
    let cpu = CpuTime::of_guests()?;
    let started = Instant::now();
    let busy = reads(cluster)?;
    let spun = cpu.used()?.as_secs_f64() / started.elapsed().as_secs_f64();
    ensure!(spun > 0.0, "no guest spins");
    for (when, measured) in [("nothing runs", &idle), ("every core spins", &busy)] {
        let what = format!("a small object read over TLS while {when}: median");
        report.time(&what, measured.quantile(0.5), Target::None);
        report.time("  99 % within", measured.quantile(0.99), Target::None);
    }
    report.figure(
        &format!("  cores of {cores} that the guests had meanwhile"),
        spun,
        "",
        Target::None,
    );
    Ok(())
}

fn reads(cluster: &Cluster) -> anyhow::Result<Measured> {
    let reads = Reads {
        version: Version::Http1,
        times: READS,
        path: format!("{CONFIG_MAPS}/small"),
        accept: "application/json".to_owned(),
    };
    let (times, _): (Vec<Duration>, usize) =
        tokio::task::block_in_place(|| client::run(cluster, Work::Reads(reads)))?;
    Ok(Measured::new(0.0, times))
}
