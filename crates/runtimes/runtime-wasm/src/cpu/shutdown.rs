//! Shuts down the guests' thread pools in a safe order.
//!
//! A guest that spins or has files runs outside its pool's workers, but still uses the pool's
//! timers. tokio panics if a timer is used after its pool has shut down.

use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::{interval, timeout};

use crate::cpu::slices::Slicing;

/// The maximum time to wait for the last slices. A guest that is blocked on a pipe never finishes
/// its slice.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Shuts down the pools in the background once no guest is in a slice. The caller must have closed
/// `slicing`, so that no new slice begins.
pub(crate) fn after_guests(pools: Vec<Runtime>, slicing: Slicing, time_limit: Duration) {
    let handle = pools[0].handle().clone();
    handle.spawn(async move {
        let quiet = async {
            let mut ticks = interval(POLL_INTERVAL);
            while slicing.runs_guests() {
                ticks.tick().await;
            }
        };
        let _ = timeout(time_limit, quiet).await;
        for pool in pools {
            pool.shutdown_background();
        }
    });
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::sync::{Arc, mpsc};
    use std::task::Poll;

    use coracle_runtime::Limits;
    use futures_util::FutureExt as _;

    use super::*;
    use crate::cpu::account::{Account, PodAccount};
    use crate::cpu::slices::{self, Sliced};
    use crate::cpu::ticker::Ticker;
    use crate::memory::NodeMemory;

    #[tokio::test]
    async fn a_spinning_guest_has_its_timers_until_its_last_slice_ends() {
        let long = Duration::from_hours(1);
        let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
        let pools = vec![Runtime::new().unwrap(), Runtime::new().unwrap()];
        let handle = pools[0].handle().clone();
        let (sender, receiver) = mpsc::channel();
        let (allows, allowed) = mpsc::channel::<()>();
        let guest = poll_fn(move |cx| {
            if std::thread::current().name() == Some("coracle-busy") {
                sender.send("spins").unwrap();
                allowed.recv().unwrap();
                assert!(timeout(long, pending::<()>()).now_or_never().is_none());
                sender.send("has timers").unwrap();
            }
            while !slices::is_over() {
                std::thread::yield_now();
            }
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let memory = Arc::new(NodeMemory::new(u64::MAX));
        let account = Arc::new(Account::new(
            &Limits::default(),
            &PodAccount::default(),
            &memory,
            &slicing,
        ));
        handle.spawn(Sliced::new(guest, account, slicing.clone()));
        assert_eq!(receiver.recv(), Ok("spins"));
        slicing.close();
        after_guests(pools, slicing, long);
        let timer = handle.spawn(async { timeout(POLL_INTERVAL, pending::<()>()).await });
        assert!(timer.await.is_ok(), "the pool shut down during a slice");
        allows.send(()).unwrap();
        assert_eq!(receiver.recv(), Ok("has timers"));
        assert!(receiver.recv().is_err(), "the guest has had another slice");
    }
}
