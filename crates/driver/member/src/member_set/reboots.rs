//! Crashes and reboots whole members under virtual time.
//!
//! A reboot runs in the background, because it may have to wait until other faults are healed and
//! the member finds a majority.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use coracle_raft::MemberId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::MemberSet;

/// The time between a failed start of a member and the next attempt.
const RETRY_WAIT: Duration = Duration::from_millis(100);

/// The latest reboot of each member.
pub(super) struct Reboots {
    /// Weak, so that a member that never finds a majority does not keep a dropped cluster alive.
    set: Weak<MemberSet>,
    latest: Mutex<BTreeMap<MemberId, Reboot>>,
}

struct Reboot {
    /// Canceled by the member's next crash, and when the cluster stops.
    interrupted: CancellationToken,
    task: JoinHandle<()>,
}

impl Reboots {
    pub(super) fn new(set: Weak<MemberSet>) -> Self {
        Self {
            set,
            latest: Mutex::default(),
        }
    }
}

impl MemberSet {
    /// Stops a member at once, even in the middle of a reboot.
    pub(super) fn crash_member(&self, id: MemberId) {
        if let Some(reboot) = self.reboots.latest.lock().get(&id) {
            reboot.interrupted.cancel();
        }
        // `kill` does not find a member that is starting its node. The reboot then calls it again.
        if let Some(server) = self.servers.of(id) {
            server.replica.shutdown.cancel();
        }
        self.kill(id);
    }

    /// Starts a member after [`Self::crash_member`]. The channel closes when its control loop runs,
    /// so that clients can wait for it, or when the reboot has become unnecessary.
    pub(super) fn reboot(&self, id: MemberId) -> oneshot::Receiver<()> {
        let (beginning, has_begun) = oneshot::channel();
        let interrupted = self.process.shutdown.child_token();
        let mut latest = self.reboots.latest.lock();
        let previous = latest.remove(&id);
        let starting = start(self.reboots.set.clone(), id, interrupted.clone(), beginning);
        let task = coracle_os::task::spawn(async move {
            // The crash has interrupted the previous reboot, which may still have to clean up.
            if let Some(previous) = previous {
                let _ = previous.task.await;
            }
            starting.await;
        });
        latest.insert(id, Reboot { interrupted, task });
        has_begun
    }
}

/// Starts a member until it succeeds, as a service manager would.
async fn start(
    set: Weak<MemberSet>,
    id: MemberId,
    interrupted: CancellationToken,
    beginning: oneshot::Sender<()>,
) {
    let mut beginning = Some(beginning);
    while let Some(members) = set.upgrade() {
        members.until_stopped(id).await;
        // The host may have started the member itself.
        if interrupted.is_cancelled() || members.server_of(id).is_ok() {
            return;
        }
        // No other task runs before the start has begun, because the runtime has one thread.
        drop(beginning.take());
        let outcome = members.start(id).await;
        if interrupted.is_cancelled() {
            return members.kill(id);
        }
        let Err(error) = outcome else { return };
        tracing::info!(member = id.0, %error, "a member cannot reboot yet");
        drop(members);
        let waiting = tokio::time::sleep(RETRY_WAIT);
        interrupted.run_until_cancelled(waiting).await;
    }
}
