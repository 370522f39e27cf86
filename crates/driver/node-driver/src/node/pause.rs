//! Pauses pods for a backup, or for the machine's sleep.
//!
//! A task of its own holds each pause. So the pause ends in time even if the thread that asked for
//! it hangs on a disk.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::Uid;
use coracle_node::Input;
use coracle_runtime::{Paused, RuntimeError};
use futures_util::future::{join_all, try_join_all};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{NodeMessage, NodeRuntime, Nodes};

/// How long pods may take to pause. Those that are faster are already out of service meanwhile.
const PAUSING_MAX: Duration = Duration::from_secs(10);
/// How long pods stay paused. An ordinary SSD reads 50 GB in this time.
const PAUSE_MAX: Duration = Duration::from_mins(2);

/// Why pods were not paused for as long as a backup needed it.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error("the node is not running, or is stopping")]
    Stopping,
    #[error("the machine is going to sleep")]
    Sleep,
    #[error("its pods did not pause within {} s", PAUSING_MAX.as_secs())]
    Slow,
    #[error("its pods cannot be paused: {0}")]
    Runtime(#[from] RuntimeError),
    #[error(
        "its changed files cannot be read within a pause of {} s; a replicated claim needs no pause, see `coracle volume convert`",
        PAUSE_MAX.as_secs()
    )]
    TooLong,
}

/// Pods that are paused until this is dropped, at the latest.
#[derive(Debug)]
pub(crate) struct Pause {
    over: CancellationToken,
    release: DropGuard,
    task: JoinHandle<Result<(), PauseError>>,
}

impl Pause {
    /// Is canceled once the pods may run again.
    pub(crate) fn over(&self) -> &CancellationToken {
        &self.over
    }

    /// Resumes the pods. Fails unless they were paused until now.
    pub(crate) async fn end(self) -> Result<(), PauseError> {
        drop(self.release);
        self.task.await.unwrap_or(Err(PauseError::Stopping))
    }
}

impl Nodes {
    /// Ends a node's pause and allows no other, because its pods are about to be stopped.
    pub(super) fn end_pauses(&self, node: &str) {
        if let Some(runtime) = self.runtimes.read().get(node) {
            runtime.stopping.cancel();
        }
    }

    fn holder(&self, node: &str, pods: Vec<Uid>) -> Option<Holder> {
        Some(Holder {
            node: node.into(),
            runtime: self.runtimes.read().get(node)?.clone(),
            queue: self.loops.read().get(node)?.clone(),
            pods,
        })
    }

    /// Pauses a node's pods that use a FUSE mount of this process, until `awake` is canceled or the
    /// node stops. Returns once each of them is paused, or has failed to.
    pub async fn pause_for_sleep(&self, node: &str, awake: CancellationToken) {
        let pods = self.runtime(node).map_or_default(|it| it.pods_with_fuse());
        let Some(holder) = self.holder(node, pods).filter(|it| !it.pods.is_empty()) else {
            return;
        };
        let (report_paused, paused) = oneshot::channel();
        coracle_os::task::spawn(holder.run_for_sleep(report_paused, awake));
        let _ = paused.await;
    }

    /// Pauses pods of a node of this process.
    pub(crate) async fn pause(&self, node: &str, pods: Vec<Uid>) -> Result<Pause, PauseError> {
        let holder = self.holder(node, pods).ok_or(PauseError::Stopping)?;
        let over = CancellationToken::new();
        let released = CancellationToken::new();
        let (report_paused, paused) = oneshot::channel();
        let pause = Pause {
            release: released.clone().drop_guard(),
            over: over.clone(),
            task: coracle_os::task::spawn(holder.run(report_paused, released, over.drop_guard())),
        };
        match paused.await {
            Ok(()) => Ok(pause),
            Err(_) => Err(pause.end().await.err().unwrap_or(PauseError::Stopping)),
        }
    }
}

struct Holder {
    node: Arc<str>,
    runtime: NodeRuntime,
    queue: mpsc::UnboundedSender<NodeMessage>,
    pods: Vec<Uid>,
}

impl Holder {
    async fn run(
        self,
        report_paused: oneshot::Sender<()>,
        released: CancellationToken,
        over: DropGuard,
    ) -> Result<(), PauseError> {
        let _turn = self.runtime.pause_turn.lock().await;
        if self.runtime.stopping.is_cancelled() || released.is_cancelled() {
            return Err(PauseError::Stopping);
        }
        // The agent gets this before the result of any probe that the pause makes fail.
        self.tell_agent(Input::Paused);
        let held = self.hold(report_paused, released, over).await;
        self.tell_agent(Input::Resumed);
        held
    }

    async fn hold(
        &self,
        report_paused: oneshot::Sender<()>,
        released: CancellationToken,
        over: DropGuard,
    ) -> Result<(), PauseError> {
        let began = Instant::now();
        let pausing = self.pods.iter().map(|pod| self.runtime.runtime.pause(pod));
        let paused = timeout(PAUSING_MAX, try_join_all(pausing)).await;
        let paused = paused.map_err(|_| PauseError::Slow)??;
        let _ = report_paused.send(());

        let mut sleeps = self.runtime.waiting_sleeps.subscribe();
        let sleeping = async { drop(sleeps.wait_for(|count| *count > 0).await) };
        let held = tokio::select! {
            biased;
            () = released.cancelled() => Ok(()),
            // The pods need the time of a stop to save their data.
            () = self.runtime.stopping.cancelled() => Err(PauseError::Stopping),
            // A sleep waits only for seconds, and needs a pause of its own.
            () = sleeping => Err(PauseError::Sleep),
            () = tokio::time::sleep(PAUSE_MAX) => Err(PauseError::TooLong),
        };
        drop(over);
        let resumed = join_all(paused.into_iter().map(Paused::resume)).await;
        tracing::debug!(pods = self.pods.len(), time = ?began.elapsed(), "paused for a backup");
        held?;
        Ok(resumed.into_iter().collect::<Result<(), RuntimeError>>()?)
    }

    /// Unlike a backup, a sleep gains from each pod that is paused, so a failure ends no other pause.
    async fn run_for_sleep(self, report_paused: oneshot::Sender<()>, awake: CancellationToken) {
        let NodeRuntime {
            runtime,
            stopping,
            pause_turn,
            waiting_sleeps,
            ..
        } = &self.runtime;
        waiting_sleeps.send_modify(|count| *count += 1);
        let _turn = pause_turn.lock().await;
        waiting_sleeps.send_modify(|count| *count -= 1);
        if stopping.is_cancelled() || awake.is_cancelled() {
            return;
        }
        self.tell_agent(Input::Paused);
        let pausing = self.pods.iter().map(|pod| async move {
            let paused = timeout(PAUSING_MAX, runtime.pause(pod)).await;
            let paused = paused.map_or(Err(PauseError::Slow), |paused| Ok(paused?));
            let warn = |error: &PauseError| {
                tracing::warn!(%pod, %error, "a pod may keep the machine from sleeping");
            };
            paused.inspect_err(warn).ok()
        });
        let paused = join_all(pausing).await;
        let _ = report_paused.send(());
        stopping.run_until_cancelled(awake.cancelled()).await;
        for resumed in join_all(paused.into_iter().flatten().map(Paused::resume)).await {
            if let Err(error) = resumed {
                tracing::warn!(%error, "a pod was not paused for the whole sleep");
            }
        }
        self.tell_agent(Input::Resumed);
    }

    fn tell_agent(&self, input: fn(Uid) -> Input) {
        for pod in &self.pods {
            let message = NodeMessage::agent(Arc::clone(&self.node), input(pod.clone()));
            // Sending fails only if the node has stopped.
            let _ = self.queue.send(message);
        }
    }
}
