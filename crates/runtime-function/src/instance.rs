//! One instance of a container: its tasks, its signals and its end.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use coracle_runtime::{ContainerSpec, Exit, LogStream, RuntimeEvent, RuntimeHost, Sandbox, Usage};
use coracle_sandbox::invocation;
use coracle_sandbox::pod_files::TERMINATION_MESSAGE_MAX;
use coracle_sandbox::volume::{self, Prepared};
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::exec::ExecHandler;
use crate::lock;
use crate::ports::Ports;

/// The exit code of a Rust program that panics.
const PANICKED: i32 = 101;
/// How long the end of a container waits for a task that blocks its thread.
const BLOCKED_WAIT: Duration = Duration::from_secs(1);

/// The parts that all containers of a runtime share.
#[derive(Clone, Debug)]
pub(crate) struct Surroundings {
    pub(crate) host: Arc<dyn RuntimeHost>,
    pub(crate) threads: Handle,
    /// Under virtual time no figure may depend on the machine.
    pub(crate) measures_cpu: bool,
}

/// A container from its creation on.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) around: Surroundings,
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) ports: Arc<Ports>,
    pub(crate) spec: ContainerSpec,
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) files: Prepared,
    pub(crate) exec: Mutex<Option<ExecHandler>>,
    /// Its last report of readiness.
    pub(crate) is_ready: Mutex<bool>,
    /// Cancelled when it has ended, which drops its tasks and breaks its connections.
    pub(crate) ended: CancellationToken,
    /// Cancelled when the agent has heard of the end.
    reported: CancellationToken,
    termination: CancellationToken,
    handles_termination: AtomicBool,
    is_started: AtomicBool,
    exit: OnceLock<Exit>,
    tasks: TaskTracker,
    cpu_nanos: AtomicU64,
    memory_bytes: AtomicU64,
}

impl Instance {
    pub(crate) fn new(
        around: Surroundings,
        sandbox: Arc<Sandbox>,
        ports: Arc<Ports>,
        spec: ContainerSpec,
        files: Prepared,
    ) -> Self {
        Self {
            args: invocation::arguments(&spec, &[], &[]),
            env: invocation::environment(&spec, &sandbox, &[]),
            around,
            sandbox,
            ports,
            spec,
            files,
            exec: Mutex::default(),
            is_ready: Mutex::new(true),
            ended: CancellationToken::new(),
            reported: CancellationToken::new(),
            termination: CancellationToken::new(),
            handles_termination: AtomicBool::new(false),
            is_started: AtomicBool::new(false),
            exit: OnceLock::new(),
            tasks: TaskTracker::new(),
            cpu_nanos: AtomicU64::new(0),
            memory_bytes: AtomicU64::new(0),
        }
    }

    /// Runs the function, whose future has `size` bytes, and reports the start and the end.
    /// `false`: it was started before.
    pub(crate) fn start(
        self: &Arc<Self>,
        main: BoxFuture<'static, Result<i32, String>>,
        size: u64,
    ) -> bool {
        if self.is_started.swap(true, Ordering::Relaxed) {
            return false;
        }
        self.memory_bytes.store(size, Ordering::Relaxed);
        self.around.host.event(RuntimeEvent::ContainerStarted {
            id: self.spec.id.clone(),
            result: Ok(()),
        });
        let limits = self.spec.limits;
        if limits.memory.is_some() || limits.cpu_millis.is_some() || limits.shared.are_set() {
            self.say("coracle: the node does not hold a function to its limits of CPU and memory");
        }
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move {
            match main.await {
                Ok(code) => this.end(Exit::of(code)),
                Err(error) => this.fail(1, format!("Error: {error}")),
            }
        }));
        self.around.threads.spawn(Arc::clone(self).report_end());
        true
    }

    async fn report_end(self: Arc<Self>) {
        self.ended.cancelled().await;
        self.tasks.close();
        // The next instance must not run beside the destructors of this one.
        if tokio::time::timeout(BLOCKED_WAIT, self.tasks.wait())
            .await
            .is_err()
        {
            self.say("coracle: the function blocks its thread, and continues until its next await");
        }
        let file = self.files.termination_message.clone();
        let left = tokio::task::spawn_blocking(move || volume::termination_message(&file))
            .await
            .ok()
            .flatten();
        self.report(left);
        self.reported.cancel();
    }

    fn report(&self, message: Option<String>) {
        let Some(exit) = self.exit.get().cloned() else {
            return;
        };
        let exit = Exit {
            message: message.or(exit.message),
            ..exit
        };
        self.around.host.event(RuntimeEvent::ContainerExited {
            id: self.spec.id.clone(),
            exit,
        });
    }

    /// Runs a task until the container ends. Its panic ends the container.
    pub(crate) fn spawn(self: &Arc<Self>, mut task: BoxFuture<'static, ()>) {
        let this = Arc::clone(self);
        let run = async move {
            let measured = poll_fn(|cx| {
                let began = this.around.measures_cpu.then(Instant::now);
                let polled = task.as_mut().poll(cx);
                this.cpu_nanos.fetch_add(
                    began.map_or(0, |began| began.elapsed().as_nanos() as u64),
                    Ordering::Relaxed,
                );
                polled
            });
            let panicked = tokio::select! {
                biased;
                () = this.ended.cancelled() => None,
                done = caught(measured) => done.err(),
            };
            if let Some(text) = panicked {
                this.fail(PANICKED, format!("panicked: {text}"));
            }
        };
        self.tasks.spawn_on(run, &self.around.threads);
    }

    fn fail(&self, code: i32, mut message: String) {
        self.say(&message);
        message.truncate(message.floor_char_boundary(TERMINATION_MESSAGE_MAX as usize));
        self.end(Exit {
            message: Some(message),
            ..Exit::of(code)
        });
    }

    /// Ends it now. The first exit counts.
    pub(crate) fn end(&self, exit: Exit) {
        let _ = self.exit.set(exit);
        self.ended.cancel();
        self.ports.close(&self.spec.id);
        // The handler may own a context, which owns this instance.
        let handler = lock(&self.exec).take();
        drop(handler);
    }

    /// Answers the agent's request to stop (`Exit::TERMINATED`) or to kill (`Exit::KILLED`).
    pub(crate) fn signal(&self, code: i32) {
        if !self.is_started.swap(true, Ordering::Relaxed) {
            self.end(Exit::of(code));
            self.reported.cancel();
        }
        if self.reported.is_cancelled() {
            self.report(None);
        } else if code == Exit::TERMINATED && self.handles_termination.load(Ordering::Relaxed) {
            self.termination.cancel();
        } else {
            self.end(Exit::of(code));
        }
    }

    /// The request to stop. From this call on, the request no longer ends the container.
    pub(crate) fn termination(&self) -> &CancellationToken {
        self.handles_termination.store(true, Ordering::Relaxed);
        &self.termination
    }

    /// Kills it, and waits until the agent has heard of that.
    pub(crate) async fn remove(&self) {
        self.end(Exit::of(Exit::KILLED));
        if self.is_started.load(Ordering::Relaxed) {
            self.reported.cancelled().await;
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_started.load(Ordering::Relaxed) && !self.ended.is_cancelled()
    }

    pub(crate) fn usage(&self) -> Usage {
        let [cpu_nanos, memory_bytes] =
            [&self.cpu_nanos, &self.memory_bytes].map(|used| used.load(Ordering::Relaxed));
        Usage {
            cpu_nanos,
            memory_bytes,
            ..Usage::default()
        }
    }

    /// Writes to the log, until the end is reported. A task outside the container may keep a
    /// context for longer.
    pub(crate) fn log(&self, stream: LogStream, bytes: &[u8]) {
        if !self.reported.is_cancelled() {
            self.around.host.log(&self.spec.id, stream, bytes);
        }
    }

    /// Writes a line of the runtime's own.
    pub(crate) fn say(&self, line: &str) {
        self.log(
            LogStream::Stderr,
            format!("{}\n", line.trim_end()).as_bytes(),
        );
    }
}

/// Runs a future; `Err` has the text of the panic that ended it.
pub(crate) async fn caught<T>(future: impl Future<Output = T>) -> Result<T, String> {
    let mut future = pin!(future);
    poll_fn(
        |cx| match coracle_base::caught(|| future.as_mut().poll(cx)) {
            Ok(polled) => polled.map(Ok),
            Err(text) => Poll::Ready(Err(text)),
        },
    )
    .await
}
