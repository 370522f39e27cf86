//! A host that records events, and helpers for running guests on it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Condvar, LazyLock, Mutex, OnceLock, Weak};
use std::time::Duration;

use coracle_api::Uid;
use coracle_runtime::barrier::Barrier;
use coracle_runtime::{
    ByteStream, Connecting, ContainerId, ContainerSpec, Destination, Exit, KeyValueCall,
    KeyValueError, KeyValueFuture, KeyValueResponse, LogStream, OpenError, OpenPort, ProbeAction,
    ProbeId, ProbeResult, PullId, PullPolicy, Resolving, Runtime, RuntimeCommand, RuntimeEvent,
    RuntimeHost, RuntimeKind, Sandbox, StreamSpec, Usage,
};
use coracle_runtime_wasm::{WasmOptions, WasmRuntime};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};

/// Longer than anything here takes on any machine, so a test that waits this long has failed.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// Lets the tests compile each guest once. Each run starts with an empty directory, because some
/// tests observe a compilation. Under nextest, a run consists of one process for each test.
static CODE_CACHE: LazyLock<PathBuf> = LazyLock::new(|| {
    let all = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("guest-code");
    let Some(run) = std::env::var_os("NEXTEST_RUN_ID") else {
        let _ = std::fs::remove_dir_all(&all);
        return all;
    };
    let runs = std::fs::read_dir(&all).into_iter().flatten().flatten();
    for earlier in runs.filter(|entry| entry.file_name() != run) {
        let _ = std::fs::remove_dir_all(earlier.path());
    }
    all.join(run)
});

#[derive(Debug, Default)]
pub(crate) struct Host {
    recorded: Mutex<Recorded>,
    changed: Condvar,
    runtime: OnceLock<Weak<WasmRuntime>>,
    /// The channel closes when this host is dropped.
    exists: OnceLock<mpsc::Sender<()>>,
    /// A connection to [`GATE`] waits here, and is refused.
    gate: Arc<Gate>,
    /// Those of the calls to the bucket [`FIXED_BUCKET`].
    pub(crate) barriers: Mutex<Vec<Barrier>>,
    pub(crate) first_client: Mutex<Option<FirstClient>>,
}

/// A client that connects the moment a port opens in a shared sandbox.
pub(crate) struct FirstClient(pub(crate) Connecting);

impl std::fmt::Debug for FirstClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FirstClient")
    }
}

/// A bucket whose keys all have one value, and whose writes fail.
pub(crate) const FIXED_BUCKET: &str = "fixed";
/// A port that responds only when the test allows it.
pub(crate) const GATE: u16 = 5000;
/// A port that accepts connections and never responds.
pub(crate) const SILENT: u16 = 5001;

#[derive(Debug)]
struct Gate {
    reached: Semaphore,
    opened: Semaphore,
}

impl Gate {
    async fn pass(&self) {
        self.reached.add_permits(1);
        let _ = self.opened.acquire().await;
    }
}

impl Default for Gate {
    fn default() -> Self {
        Self {
            reached: Semaphore::new(0),
            opened: Semaphore::new(0),
        }
    }
}

#[derive(Debug, Default)]
struct Recorded {
    events: Vec<RuntimeEvent>,
    logs: BTreeMap<(ContainerId, LogStreamName), Vec<u8>>,
}

type LogStreamName = &'static str;

impl coracle_runtime::TestHost for Host {
    fn event(&self, event: RuntimeEvent) {
        self.recorded.lock().unwrap().events.push(event);
        self.changed.notify_all();
    }

    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]) {
        let stream = if stream == LogStream::Stdout {
            "stdout"
        } else {
            "stderr"
        };
        let mut recorded = self.recorded.lock().unwrap();
        recorded
            .logs
            .entry((container.clone(), stream))
            .or_default()
            .extend_from_slice(bytes);
        self.changed.notify_all();
    }

    /// Routes every destination to the pod itself, except for the other pod's address.
    fn connect(&self, from: &Uid, to: Destination) -> Connecting {
        let runtime = self.runtime.get().and_then(Weak::upgrade);
        let pod = to
            .host
            .parse()
            .ok()
            .and_then(pod_at)
            .unwrap_or_else(|| from.clone());
        let spec = StreamSpec::Port {
            pod,
            port: to.port,
            from: Some((address_of(from), 0).into()),
        };
        if to.port == SILENT {
            return Box::pin(async {
                let (client, mut server) = tokio::io::duplex(1024);
                tokio::spawn(async move { server.read_to_end(&mut Vec::new()).await });
                Ok(Box::pin(client.compat()) as ByteStream)
            });
        }
        let gate = Arc::clone(&self.gate);
        if to.port == GATE {
            return Box::pin(async move {
                gate.pass().await;
                Err(OpenError::refused("connection refused"))
            });
        }
        Box::pin(async move {
            runtime
                .ok_or_else(|| OpenError::other("no runtime"))?
                .open(spec)
                .await
        })
    }

    /// Opens every bucket. Any other call waits at the gate and then fails, except in
    /// [`FIXED_BUCKET`].
    fn key_value(
        &self,
        _from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture {
        if bucket == FIXED_BUCKET {
            self.barriers.lock().unwrap().push(barrier);
            return Box::pin(async move {
                // A guest waits for a new barrier.
                tokio::task::yield_now().await;
                match call {
                    KeyValueCall::Open => Ok(KeyValueResponse::Done),
                    KeyValueCall::Get(_) => Ok(KeyValueResponse::Values(vec![Some("x".into())])),
                    _ => Err(KeyValueError::Other("it is read-only".to_owned())),
                }
            });
        }
        let gate = Arc::clone(&self.gate);
        Box::pin(async move {
            if matches!(call, KeyValueCall::Open) {
                return Ok(KeyValueResponse::Done);
            }
            gate.pass().await;
            Err(KeyValueError::Other("no answer".to_owned()))
        })
    }

    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting {
        let runtime = self.runtime.get().and_then(Weak::upgrade).unwrap();
        let from = Some(SocketAddr::new(address_of(from), port));
        match pod_at(to.ip()) {
            Some(pod) => runtime.open(StreamSpec::Datagrams {
                pod,
                port: to.port(),
                from,
            }),
            None => Box::pin(std::future::ready(Err(OpenError::unreachable(
                "no route to host",
            )))),
        }
    }

    fn open_port(&self, pod: &Uid, at: SocketAddr, _datagrams: bool) -> std::io::Result<OpenPort> {
        let runtime = self.runtime.get().and_then(Weak::upgrade).unwrap();
        let spec = StreamSpec::Port {
            pod: pod.clone(),
            port: at.port(),
            from: None,
        };
        *self.first_client.lock().unwrap() = Some(FirstClient(runtime.open(spec)));
        Ok(OpenPort::new(at.port(), ()))
    }

    fn resolve(&self, _from: &Uid, name: &str) -> Resolving {
        let found = match name {
            "other.test" => Ok(vec![OTHER_ADDRESS]),
            "localhost" => Ok(vec![Ipv4Addr::LOCALHOST.into()]),
            _ => Err(OpenError::no_such_host(name)),
        };
        Box::pin(std::future::ready(found))
    }
}

impl Host {
    /// Waits for the first event that matches.
    pub(crate) fn wait<T>(
        &self,
        what: &str,
        mut answer: impl FnMut(&RuntimeEvent) -> Option<T>,
    ) -> T {
        let recorded = self.recorded.lock().unwrap();
        let mut found = None;
        let (recorded, timeout) = self
            .changed
            .wait_timeout_while(recorded, TIMEOUT, |recorded| {
                found = recorded.events.iter().find_map(&mut answer);
                found.is_none()
            })
            .unwrap();
        assert!(
            !timeout.timed_out(),
            "no {what}; heard {:?}",
            recorded.events
        );
        found.unwrap()
    }
}

impl Host {
    /// Waits until the recorded events meet a condition.
    fn wait_until(&self, what: &str, holds: impl Fn(&Recorded) -> bool) {
        let recorded = self.recorded.lock().unwrap();
        let (recorded, timeout) = self
            .changed
            .wait_timeout_while(recorded, TIMEOUT, |recorded| !holds(recorded))
            .unwrap();
        assert!(!timeout.timed_out(), "no {what}; heard {recorded:?}");
    }

    /// All readiness reports.
    pub(crate) fn readiness_reports(&self) -> Vec<bool> {
        let recorded = self.recorded.lock().unwrap();
        let said = recorded.events.iter().filter_map(|event| match event {
            RuntimeEvent::ReadinessReported { ready, .. } => Some(*ready),
            _ => None,
        });
        said.collect()
    }

    /// The containers reported as listening.
    pub(crate) fn listening(&self) -> Vec<String> {
        let recorded = self.recorded.lock().unwrap();
        let told = recorded.events.iter().filter_map(|event| match event {
            RuntimeEvent::Listening { id } => Some(id.container.clone()),
            _ => None,
        });
        told.collect()
    }

    /// Removes the last `Stats` event, and returns the usage of its only container.
    fn take_usage(&self) -> Usage {
        let mut recorded = self.recorded.lock().unwrap();
        let usage = recorded.events.iter().rev().find_map(|event| match event {
            RuntimeEvent::Stats(usage) => usage.values().next().cloned(),
            _ => None,
        });
        recorded
            .events
            .retain(|event| !matches!(event, RuntimeEvent::Stats(_)));
        usage.expect("a container runs")
    }
}

impl Host {
    /// Waits until a guest is blocked at the gate.
    pub(crate) async fn gate_reached(&self) {
        let _ = self.gate.reached.acquire().await;
    }

    pub(crate) fn open_gate(&self) {
        self.gate.opened.add_permits(1);
    }
}

/// A runtime with one pod.
pub(crate) struct World {
    pub(crate) host: Arc<Host>,
    pub(crate) runtime: Arc<WasmRuntime>,
    probes: std::cell::Cell<u64>,
    pulls: std::cell::Cell<u64>,
}

/// A second pod, which is created only if a test asks for it.
pub(crate) const OTHER_POD: &str = "7d1f5f2e-0000-4000-8000-000000000002";
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 42, 0, 5));
pub(crate) const OTHER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 42, 0, 6));

fn pod_at(address: IpAddr) -> Option<Uid> {
    [(ADDRESS, POD), (OTHER_ADDRESS, OTHER_POD)]
        .into_iter()
        .find(|(at, _)| *at == address)
        .map(|(_, pod)| pod.into())
}

fn address_of(pod: &Uid) -> IpAddr {
    if *pod == OTHER_POD.into() {
        OTHER_ADDRESS
    } else {
        ADDRESS
    }
}

pub(crate) const POD: &str = "7d1f5f2e-0000-4000-8000-000000000001";

impl World {
    /// A stream to a port of the pod.
    pub(crate) fn open(&self, port: u16) -> Result<ByteStream, OpenError> {
        block_on(self.runtime.open(StreamSpec::Port {
            pod: POD.into(),
            port,
            from: None,
        }))
    }

    /// A stream to a port of the other pod.
    pub(crate) fn open_other(&self, port: u16) -> ByteStream {
        block_on(self.runtime.open(StreamSpec::Port {
            pod: OTHER_POD.into(),
            port,
            from: None,
        }))
        .unwrap()
    }

    pub(crate) fn add_other_pod(&self) {
        let sandbox = Sandbox {
            hostname: "other-0".to_owned(),
            ..Sandbox::new(RuntimeKind::Wasm, OTHER_POD.into(), OTHER_ADDRESS)
        };
        self.send(RuntimeCommand::CreateSandbox(sandbox));
    }

    /// Waits until a container has written any output.
    pub(crate) fn wait_for_output(&self, id: &ContainerId) {
        self.wait_for_log(id, "stdout", "");
    }

    /// Waits until a container has logged `words`.
    pub(crate) fn wait_for_log(&self, id: &ContainerId, stream: LogStreamName, words: &str) {
        self.wait_for_log_times(id, stream, words, 1);
    }

    /// Waits until a container has logged these words the given number of times.
    pub(crate) fn wait_for_log_times(
        &self,
        id: &ContainerId,
        stream: LogStreamName,
        words: &str,
        times: usize,
    ) {
        self.host
            .wait_until(&format!("{words:?} in the log of {id}"), |recorded| {
                let said = recorded.logs.get(&(id.clone(), stream));
                said.is_some_and(|said| {
                    String::from_utf8_lossy(said).matches(words).count() >= times
                })
            });
    }

    pub(crate) fn new() -> Self {
        Self::with(WasmOptions::default())
    }

    pub(crate) fn with(mut options: WasmOptions) -> Self {
        options.code_cache.get_or_insert_with(|| CODE_CACHE.clone());
        let host = Arc::new(Host::default());
        let runtime = WasmRuntime::new(options, Arc::clone(&host) as Arc<dyn RuntimeHost>).unwrap();
        host.runtime.set(Arc::downgrade(&runtime)).unwrap();
        let world = Self {
            host,
            runtime,
            probes: std::cell::Cell::new(0),
            pulls: std::cell::Cell::new(0),
        };
        world
            .runtime
            .command(RuntimeCommand::CreateSandbox(sandbox()));
        world
    }

    /// Drops the runtime and waits until all of its tasks are gone, which it detects because each
    /// of them holds the host.
    pub(crate) fn end(self) {
        let Self { host, runtime, .. } = self;
        let (exists, gone) = mpsc::channel();
        host.exists.set(exists).unwrap();
        drop((runtime, host));
        assert_eq!(
            gone.recv_timeout(TIMEOUT),
            Err(RecvTimeoutError::Disconnected),
            "something of the runtime goes on"
        );
    }

    pub(crate) fn send(&self, command: RuntimeCommand) {
        self.runtime.command(command);
    }

    /// The only container's current usage.
    pub(crate) fn usage(&self) -> Usage {
        self.send(RuntimeCommand::Stats);
        self.host.take_usage()
    }

    pub(crate) fn create(
        &self,
        spec: ContainerSpec,
    ) -> Result<(), coracle_runtime::ContainerError> {
        let wanted = spec.id.clone();
        self.send(RuntimeCommand::CreateContainer(Box::new(spec)));
        self.host.wait("ContainerCreated", |event| match event {
            RuntimeEvent::ContainerCreated { id, result } if *id == wanted => {
                Some(result.clone().map(drop))
            }
            _ => None,
        })
    }

    pub(crate) fn start(
        &self,
        wanted: &ContainerId,
    ) -> Result<(), coracle_runtime::ContainerError> {
        self.send(RuntimeCommand::StartContainer(wanted.clone()));
        self.host.wait("ContainerStarted", |event| match event {
            RuntimeEvent::ContainerStarted { id, result } if id == wanted => Some(result.clone()),
            _ => None,
        })
    }

    pub(crate) fn exit(&self, wanted: &ContainerId) -> Exit {
        self.host.wait("ContainerExited", |event| match event {
            RuntimeEvent::ContainerExited { id, exit } if id == wanted => Some(exit.clone()),
            _ => None,
        })
    }

    /// Starts a program of `tests/guests`.
    pub(crate) fn launch_component(
        &self,
        name: &str,
        change: impl FnOnce(&mut ContainerSpec),
    ) -> ContainerId {
        self.runtime.import(name, &component(name)).unwrap();
        let mut spec = spec(name);
        change(&mut spec);
        let id = spec.id.clone();
        self.create(spec).unwrap();
        self.start(&id).unwrap();
        id
    }

    /// Runs a module in text format to completion.
    pub(crate) fn run(&self, wat: &str, change: impl FnOnce(&mut ContainerSpec)) -> Exit {
        let id = self.launch(wat, change);
        self.exit(&id)
    }

    /// Starts a module in text format.
    pub(crate) fn launch(&self, wat: &str, change: impl FnOnce(&mut ContainerSpec)) -> ContainerId {
        self.runtime.import("guest", wat.as_bytes()).unwrap();
        let mut spec = spec("guest");
        change(&mut spec);
        let id = spec.id.clone();
        self.create(spec).unwrap();
        self.start(&id).unwrap();
        id
    }

    pub(crate) fn log(&self, id: &ContainerId, stream: LogStreamName) -> String {
        let recorded = self.host.recorded.lock().unwrap();
        let bytes = recorded
            .logs
            .get(&(id.clone(), stream))
            .cloned()
            .unwrap_or_default();
        String::from_utf8(bytes).unwrap()
    }

    pub(crate) fn probe(&self, action: ProbeAction) -> ProbeResult {
        let number = self.probes.get();
        self.probes.set(number + 1);
        self.send(RuntimeCommand::Probe {
            id: ProbeId(number),
            container: spec("guest").id,
            address: ADDRESS,
            action,
            timeout_millis: 60_000,
        });
        self.host.wait("Probed", |event| match event {
            RuntimeEvent::Probed { id, result } if *id == ProbeId(number) => Some(result.clone()),
            _ => None,
        })
    }

    pub(crate) fn pull(&self, wanted: &str, with: PullPolicy) -> RuntimeEvent {
        let pull = PullId(self.pulls.get());
        self.pulls.set(pull.0 + 1);
        let runtime = Some(RuntimeKind::Wasm);
        let image = wanted.to_owned();
        self.send(RuntimeCommand::PullImage {
            pull,
            owner: coracle_runtime::budget::Owner::pod("default", POD),
            image,
            policy: with,
            logins: Vec::new(),
            runtime,
        });
        self.host.wait("ImageReady", |event| match event {
            RuntimeEvent::ImageReady { pull: answered, .. } if *answered == pull => {
                Some(event.clone())
            }
            _ => None,
        })
    }
}

/// A program from `tests/guests`, built once per test run.
pub(crate) fn component(name: &str) -> Vec<u8> {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let target = BUILT.get_or_init(|| {
        let manifest = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../tests/guests/Cargo.toml"
        );
        let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("test-guests");
        let built = Command::new(env!("CARGO"))
            .args([
                "build",
                "--quiet",
                "--release",
                "--locked",
                "--target",
                "wasm32-wasip2",
                "--manifest-path",
                manifest,
            ])
            .arg("--target-dir")
            .arg(&target)
            .env_remove("CARGO_ENCODED_RUSTFLAGS")
            .status()
            .unwrap();
        assert!(built.success(), "the test's guests do not build");
        target
    });
    std::fs::read(target.join(format!("wasm32-wasip2/release/{name}.wasm"))).unwrap()
}

pub(crate) fn sandbox() -> Sandbox {
    Sandbox {
        hostname: "web-0".to_owned(),
        ..Sandbox::new(RuntimeKind::Wasm, POD.into(), ADDRESS)
    }
}

/// Runs a future that needs no socket.
#[track_caller]
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let done = runtime.block_on(async { tokio::time::timeout(TIMEOUT, future).await });
    done.expect("it ends sooner")
}

/// Sends a message, closes the write half, and reads until the other side closes.
pub(crate) fn exchange_over(stream: ByteStream, said: &str) -> String {
    block_on(async {
        let mut stream = stream.compat();
        stream.write_all(said.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    })
}

/// Sends an HTTP request that asks for the connection to be closed, and reads until it is.
pub(crate) fn request_over(stream: ByteStream, request: &str) -> String {
    block_on(async {
        let mut stream = stream.compat();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    })
}

/// Echoes everything that it receives.
pub(crate) fn echo(stream: ByteStream) {
    block_on(async {
        let (mut from, mut to) = tokio::io::split(stream.compat());
        let mut all = Vec::new();
        from.read_to_end(&mut all).await.unwrap();
        to.write_all(&all).await.unwrap();
        to.shutdown().await.unwrap();
    });
}

pub(crate) fn spec(image: &str) -> ContainerSpec {
    ContainerSpec::new(
        ContainerId {
            pod: POD.into(),
            container: "main".to_owned(),
            instance: 0,
        },
        image,
    )
}

/// Instructions that make an image large. After a `return` they compile in no time.
pub(crate) fn filler() -> String {
    "f64.const 0 drop ".repeat(60_000)
}

/// Calls a handler that starts its response and then traps at the first byte of the request body.
/// Checks that both the client and the log show the failure.
pub(crate) fn check_truncated_response(world: &World, id: &ContainerId) {
    let mut stream = world.open(8080).unwrap().compat();
    let answer = block_on(async {
        let head = "POST /half?secret HTTP/1.1\r\nhost: web\r\nconnection: close\r\ncontent-length: 1\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"half\r\n") {
            answer.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(b"!").await.unwrap();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    });
    assert!(
        answer.contains("chunked") && answer.ends_with("half\r\n"),
        "the body has no last chunk: {answer:?}"
    );
    world.wait_for_log(id, "stderr", "POST /half: the response was truncated");
}
