//! Runs the computations that read a whole cluster, such as its status. They take too long for a
//! thread that serves requests.

use std::panic::resume_unwind;
use std::sync::Arc;

use coracle_api::{Status, UserInfo};
use coracle_engine::unavailable;
use coracle_os::task::spawn_blocking;
use tokio::sync::Semaphore;

/// How many computations run at once, each with a thread and its own indexes. Further ones wait,
/// and their requests keep their slots.
const RUNNING_MAX: usize = 2;

/// The slots for such computations. As with requests, `system:masters` has its own.
#[derive(Debug)]
pub struct Surveys {
    masters: Arc<Semaphore>,
    others: Arc<Semaphore>,
}

impl Default for Surveys {
    fn default() -> Self {
        Self {
            masters: Arc::new(Semaphore::new(RUNNING_MAX)),
            others: Arc::new(Semaphore::new(RUNNING_MAX)),
        }
    }
}

impl Surveys {
    pub(super) async fn run<T: Send + 'static>(
        &self,
        user: &UserInfo,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let slots = if user.is_master() {
            &self.masters
        } else {
            &self.others
        };
        let slot = Arc::clone(slots).acquire_owned().await;
        let slot = slot.expect("the semaphore is never closed");
        // The work holds the slot, because it continues if the client disconnects.
        let running = spawn_blocking(move || {
            let _slot = slot;
            work()
        });
        running.await.map_err(|error| match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            Err(_) => unavailable("this member is stopping"),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_work_keeps_its_slot_and_does_not_delay_an_administrator() {
        let surveys = Surveys::default();
        let user = UserInfo::anonymous();
        let mut releases = Vec::new();
        for _ in 0..RUNNING_MAX {
            let (release, released) = mpsc::channel::<()>();
            releases.push(release);
            let abandoned = surveys.run(&user, move || released.recv());
            assert!(abandoned.now_or_never().is_none());
        }
        assert_eq!(surveys.others.available_permits(), 0);
        let mut waiting = pin!(surveys.run(&user, || 1));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(surveys.run(&UserInfo::admin("admin"), || 2).await, Ok(2));
        drop(releases);
        assert_eq!(waiting.await, Ok(1));
    }
}
