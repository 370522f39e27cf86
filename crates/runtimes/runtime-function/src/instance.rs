//! One run of a container: its tasks, signals and exit.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use coracle_os::task::{spawn_blocking, spawn_blocking_on};
use coracle_runtime::budget::{Budget, Owner};
use coracle_runtime::{
    ContainerSpec, Exit, Gate, LogStream, RuntimeEvent, RuntimeHost, Sandbox, Usage,
};
use coracle_sandbox::invocation;
use coracle_sandbox::pod_files::TERMINATION_MESSAGE_MAX;
use coracle_sandbox::volume::{self, Prepared};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::BoxError;
use crate::error::Panicked;
use crate::exec::ExecHandler;
use crate::ports::Ports;

/// The exit code of a Rust program that panics.
const PANICKED: i32 = 101;
/// How long an exiting container waits for a task that is blocking its thread.
const BLOCKED_WAIT: Duration = Duration::from_secs(1);

/// The parts that all containers of a runtime share.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub(crate) host: Arc<dyn RuntimeHost>,
    pub(crate) threads: Handle,
    /// False under virtual time, where no measurement may depend on the machine.
    pub(crate) measures_cpu: bool,
    pub(crate) file_threads: Budget,
}

impl Environment {
    /// Runs file operations that may block, once the owner may have one more thread. tokio's paused
    /// clock does not advance meanwhile.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        owner: &Owner,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let charged = self.file_threads.charged(owner, work).await;
        spawn_blocking_on(&self.threads, charged).await
    }
}

/// Returns the owner that is charged for what a pod uses.
pub(crate) fn owner_of(sandbox: &Sandbox) -> Owner {
    Owner::pod(&sandbox.namespace, &sandbox.name)
}

/// A container that has been created, whether or not it has started.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) environment: Environment,
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) ports: Arc<Ports>,
    pub(crate) spec: ContainerSpec,
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) files: Prepared,
    pub(crate) exec: Mutex<Option<ExecHandler>>,
    /// The readiness that the function last reported.
    pub(crate) is_ready: Mutex<bool>,
    /// Canceled when the container exits, which drops its tasks and breaks its connections.
    pub(crate) exited: CancellationToken,
    /// Holds back the container's tasks and file calls while a backup has paused it.
    pub(crate) gate: Arc<Gate>,
    /// Canceled once the exit has been reported to the agent.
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
        environment: Environment,
        sandbox: Arc<Sandbox>,
        ports: Arc<Ports>,
        spec: ContainerSpec,
        files: Prepared,
    ) -> Self {
        Self {
            args: invocation::arguments(&spec, &[], &[]),
            env: invocation::environment(&spec, &sandbox, &[]),
            environment,
            sandbox,
            ports,
            spec,
            files,
            exec: Mutex::default(),
            is_ready: Mutex::new(true),
            exited: CancellationToken::new(),
            gate: Arc::default(),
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

    /// Runs the function, whose future takes `size` bytes, and reports its start and exit. Returns
    /// `false` if it was already started.
    pub(crate) fn start(
        self: &Arc<Self>,
        main: BoxFuture<'static, Result<i32, BoxError>>,
        size: u64,
    ) -> bool {
        if self.is_started.swap(true, Ordering::Relaxed) {
            return false;
        }
        self.memory_bytes.store(size, Ordering::Relaxed);
        self.environment.host.event(RuntimeEvent::ContainerStarted {
            id: self.spec.id.clone(),
            result: Ok(()),
        });
        let limits = self.spec.limits;
        if limits.memory.is_some() || limits.cpu_millis.is_some() || limits.shared.are_set() {
            self.log_error("coracle: CPU and memory limits are not enforced for functions");
        }
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move {
            match main.await {
                Ok(code) => this.end(Exit::of(code)),
                Err(error) => this.fail(1, format!("Error: {error}")),
            }
        }));
        self.environment
            .threads
            .spawn(Arc::clone(self).report_exit());
        true
    }

    async fn report_exit(self: Arc<Self>) {
        self.exited.cancelled().await;
        self.tasks.close();
        // Wait for this instance's destructors, so that the next instance does not overlap with
        // them.
        if tokio::time::timeout(BLOCKED_WAIT, self.tasks.wait())
            .await
            .is_err()
        {
            self.log_error(
                "coracle: the function blocks its thread, and continues until its next await",
            );
        }
        let file = self.files.termination_message.clone();
        // This is not charged, because a shutdown must not wait for a namespace's file threads.
        let left = spawn_blocking(move || volume::termination_message(&file))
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
        // The termination message file takes precedence over the error or panic message.
        let exit = Exit {
            message: message.or(exit.message),
            ..exit
        };
        self.environment.host.event(RuntimeEvent::ContainerExited {
            id: self.spec.id.clone(),
            exit,
        });
    }

    /// Runs a task until the container exits. A panic in the task terminates the container.
    pub(crate) fn spawn(self: &Arc<Self>, mut task: BoxFuture<'static, ()>) {
        let this = Arc::clone(self);
        let run = async move {
            // Approximate CPU time by the wall-clock time spent in `poll`.
            let measured = poll_fn(|cx| {
                let _entered = ready!(this.gate.poll_enter(cx.waker()));
                let began = this.environment.measures_cpu.then(Instant::now);
                let polled = task.as_mut().poll(cx);
                this.cpu_nanos.fetch_add(
                    began.map_or(0, |began| began.elapsed().as_nanos() as u64),
                    Ordering::Relaxed,
                );
                polled
            });
            // `biased` ensures that a task is not polled again after the container has exited.
            let panicked = tokio::select! {
                biased;
                () = this.exited.cancelled() => None,
                done = caught(measured) => done.err(),
            };
            if let Some(panic) = panicked {
                this.fail(PANICKED, panic.to_string());
            }
        };
        self.tasks.spawn_on(run, &self.environment.threads);
    }

    fn fail(&self, code: i32, mut message: String) {
        self.log_error(&message);
        message.truncate(message.floor_char_boundary(TERMINATION_MESSAGE_MAX as usize));
        self.end(Exit {
            message: Some(message),
            ..Exit::of(code)
        });
    }

    /// Terminates the container immediately. If called more than once, the first exit wins.
    pub(crate) fn end(&self, exit: Exit) {
        let _ = self.exit.set(exit);
        self.exited.cancel();
        self.ports.close(&self.spec.id);
        // Break a reference cycle: the handler may own a context, which owns this instance.
        let handler = self.exec.lock().take();
        drop(handler);
    }

    /// Handles the agent's request to stop (`Exit::TERMINATED`) or kill (`Exit::KILLED`) the
    /// container.
    pub(crate) fn signal(&self, code: i32) {
        // A container that never started has no task to report its exit, so it is reported below.
        // Setting the flag also prevents a later start.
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

    /// Returns the token for the termination signal. After this call, the signal no longer
    /// terminates the container by itself.
    pub(crate) fn termination(&self) -> &CancellationToken {
        self.handles_termination.store(true, Ordering::Relaxed);
        &self.termination
    }

    /// Kills the container, and waits until the exit has been reported to the agent.
    pub(crate) async fn remove(&self) {
        self.end(Exit::of(Exit::KILLED));
        if self.is_started.load(Ordering::Relaxed) {
            self.reported.cancelled().await;
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_started.load(Ordering::Relaxed) && !self.exited.is_cancelled()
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

    /// Writes to the log, unless the exit has already been reported. A task outside the container
    /// may hold a context beyond that point.
    pub(crate) fn log(&self, stream: LogStream, bytes: &[u8]) {
        if !self.reported.is_cancelled() {
            self.environment.host.log(&self.spec.id, stream, bytes);
        }
    }

    /// Logs a message from the runtime to the container's standard error.
    pub(crate) fn log_error(&self, line: &str) {
        self.log(
            LogStream::Stderr,
            format!("{}\n", line.trim_end()).as_bytes(),
        );
    }
}

/// Runs a future, and returns the panic message as `Err` if it panics.
pub(crate) async fn caught<T>(future: impl Future<Output = T>) -> Result<T, Panicked> {
    let mut future = pin!(future);
    poll_fn(
        |cx| match coracle_base::caught(|| future.as_mut().poll(cx)) {
            Ok(polled) => polled.map(Ok),
            Err(panic) => Poll::Ready(Err(Panicked(panic.to_string()))),
        },
    )
    .await
}
