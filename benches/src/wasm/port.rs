//! Containers at the `Runtime` port, without a node. The bench's own host routes the runtime's
//! events to each pod.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use anyhow::{Context as _, anyhow, ensure};
use coracle_api::Uid;
use coracle_runtime::{
    Connecting, ContainerId, ContainerSpec, Destination, LogStream, OpenError, Resolving,
    Runtime as _, RuntimeCommand, RuntimeEvent, RuntimeKind, Sandbox, TestHost,
};
use coracle_runtime_wasm::{WasmOptions, WasmRuntime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use crate::load::Measured;
use crate::{Report, Target};

const STARTS: usize = 2_000;
const SHORT: u32 = 10_000;
/// The unmeasured first containers of each pod.
const WARM_UP: u32 = 100;
/// Pods that have a container at the same time.
const AT_ONCE: usize = 8;

/// A guest that prints one line and exits.
const SPEAKS: &str = r#"(module
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\08\00\00\00\02\00\00\00x\n")
  (func (export "_start") (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 16)))))"#;
/// A guest that exits immediately.
pub(crate) const ENDS: &str = r#"(module (memory (export "memory") 1) (func (export "_start")))"#;

/// A message for a pod.
#[derive(Debug)]
enum Received {
    Event(RuntimeEvent),
    /// Output arrived at this time.
    Output(Instant),
}

/// Routes each message to its pod.
#[derive(Debug)]
struct Host(BTreeMap<Uid, UnboundedSender<Received>>);

impl Host {
    fn give(&self, pod: &Uid, received: Received) {
        if let Some(to) = self.0.get(pod) {
            // A finished pod no longer listens.
            let _ = to.send(received);
        }
    }
}

impl TestHost for Host {
    fn event(&self, event: RuntimeEvent) {
        let pod = match &event {
            RuntimeEvent::SandboxCreated { pod, .. } => pod.clone(),
            RuntimeEvent::ContainerCreated { id, .. }
            | RuntimeEvent::ContainerStarted { id, .. }
            | RuntimeEvent::ContainerExited { id, .. }
            | RuntimeEvent::ContainerRemoved { id } => id.pod.clone(),
            _ => return,
        };
        self.give(&pod, Received::Event(event));
    }

    fn log(&self, container: &ContainerId, _stream: LogStream, _bytes: &[u8]) {
        self.give(&container.pod, Received::Output(Instant::now()));
    }

    fn connect(&self, _from: &Uid, to: Destination) -> Connecting {
        Box::pin(std::future::ready(Err(OpenError::other(format!(
            "dial {}: there is no network here",
            to.host
        )))))
    }

    fn datagrams(&self, _from: &Uid, _port: u16, to: SocketAddr) -> Connecting {
        Box::pin(std::future::ready(Err(OpenError::other(format!(
            "dial {to}: there is no network here"
        )))))
    }

    fn resolve(&self, _from: &Uid, name: &str) -> Resolving {
        Box::pin(std::future::ready(Err(OpenError::no_such_host(name))))
    }
}

/// A pod and its messages.
struct Pod {
    runtime: Arc<WasmRuntime>,
    uid: Uid,
    image: &'static str,
    received: UnboundedReceiver<Received>,
    /// The number of containers created so far.
    containers: u32,
}

/// A runtime with one image, and pods in it. Its state is in `directory`.
async fn pods(directory: &std::path::Path, text: &str, count: usize) -> anyhow::Result<Vec<Pod>> {
    const IMAGE: &str = "example.com/guest:1";
    let mut senders = BTreeMap::new();
    let mut pods = Vec::new();
    for number in 0..count {
        let uid = Uid::from(&*format!("7d1f5f2e-0000-4000-8000-{number:012}"));
        let (sender, received) = unbounded_channel();
        senders.insert(uid.clone(), sender);
        pods.push((uid, received));
    }
    let mut options = WasmOptions::default();
    options.state_dir = Some(directory.to_owned());
    let runtime = WasmRuntime::new(options, Arc::new(Host(senders)))?;
    runtime.import(IMAGE, text.as_bytes())?;
    let mut made = Vec::new();
    for (number, (uid, received)) in (1..).zip(pods) {
        let address = IpAddr::V4(Ipv4Addr::new(10, 42, 0, number));
        let mut pod = Pod {
            runtime: Arc::clone(&runtime),
            uid,
            image: IMAGE,
            received,
            containers: 0,
        };
        let sandbox = Sandbox::new(RuntimeKind::Wasm, pod.uid.clone(), address);
        runtime.command(RuntimeCommand::CreateSandbox(sandbox));
        pod.until(|event| match event {
            RuntimeEvent::SandboxCreated { result, .. } => {
                Some(result.map_err(|error| anyhow!(error)))
            }
            _ => None,
        })
        .await??;
        // The first container compiles the image.
        for _ in 0..WARM_UP {
            pod.run().await?;
        }
        made.push(pod);
    }
    Ok(made)
}

impl Pod {
    async fn receive(&mut self) -> anyhow::Result<Received> {
        self.received.recv().await.context("the runtime is gone")
    }

    /// Waits for the first event that `says` accepts.
    async fn until<T>(&mut self, says: impl Fn(RuntimeEvent) -> Option<T>) -> anyhow::Result<T> {
        loop {
            if let Received::Event(event) = self.receive().await?
                && let Some(output) = says(event)
            {
                return Ok(output);
            }
        }
    }

    /// Creates and starts a container, waits for it to exit, and removes it. Returns when the start
    /// was requested and when the first output arrived.
    async fn run(&mut self) -> anyhow::Result<(Instant, Option<Instant>)> {
        let id = ContainerId {
            pod: self.uid.clone(),
            container: "main".to_owned(),
            instance: self.containers,
        };
        self.containers += 1;
        let spec = ContainerSpec::new(id.clone(), self.image);
        self.runtime
            .command(RuntimeCommand::CreateContainer(Box::new(spec)));
        self.until(|event| match event {
            RuntimeEvent::ContainerCreated { result, .. } => {
                Some(result.map_err(|error| anyhow!("{error:?}")))
            }
            _ => None,
        })
        .await??;
        let began = Instant::now();
        self.runtime
            .command(RuntimeCommand::StartContainer(id.clone()));
        let mut spoke = None;
        let exit = loop {
            match self.receive().await? {
                Received::Output(at) => _ = spoke.get_or_insert(at),
                Received::Event(RuntimeEvent::ContainerStarted {
                    result: Err(error), ..
                }) => {
                    return Err(anyhow!("{error:?}"));
                }
                Received::Event(RuntimeEvent::ContainerExited { exit, .. }) => break exit,
                Received::Event(_) => {}
            }
        };
        ensure!(exit.code == 0, "a container exited with {exit:?}");
        self.runtime.command(RuntimeCommand::RemoveContainer(id));
        self.until(|event| matches!(event, RuntimeEvent::ContainerRemoved { .. }).then_some(()))
            .await?;
        Ok((began, spoke))
    }
}

/// The time from a start command until the host sees the guest's first output, with precompiled
/// code, one container at a time. It includes the guest's first instructions and its one write.
pub(super) async fn starts(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut pods = pods(directory.path(), SPEAKS, 1).await?;
    let pod = pods.first_mut().context("there is one")?;
    let mut times = Vec::with_capacity(STARTS);
    for _ in 0..STARTS {
        let (began, spoke) = pod.run().await?;
        times.push(
            spoke
                .context("a guest printed nothing")?
                .saturating_duration_since(began),
        );
    }
    let measured = Measured::new(0.0, times);
    let micros = |share| measured.quantile(share).as_secs_f64() * 1e6;
    let what = "from StartContainer to a guest's first write, code cached: median";
    report.figure(what, micros(0.5), "us", Target::AtMost(100.0));
    report.figure("  99 % within", micros(0.99), "us", Target::AtMost(1000.0));
    Ok(())
}

/// Creates, starts and removes containers that exit immediately, in several pods at a time.
pub(super) async fn short(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let pods = pods(directory.path(), ENDS, AT_ONCE).await?;
    let next = Arc::new(AtomicU32::new(0));
    let mut running = JoinSet::new();
    let began = Instant::now();
    for mut pod in pods {
        let next = Arc::clone(&next);
        running.spawn(async move {
            while next.fetch_add(1, Ordering::Relaxed) < SHORT {
                pod.run().await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(pod) = running.join_next().await {
        pod??;
    }
    let rate = f64::from(SHORT) / began.elapsed().as_secs_f64();
    let what = format!("containers created, started, exited and removed, {AT_ONCE} at a time");
    report.figure(&what, rate, "/s", Target::AtLeast(2000.0));
    Ok(())
}
