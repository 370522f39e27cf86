//! Tells the node loop when to follow a new view.
//!
//! Most changes of a busy cluster concern none of a member's nodes, and waking the loop costs more
//! than finding that out. So only changes of pods and Nodes always wake it at once.

use std::time::Duration;

use coracle_api::Revision;
use coracle_api::resources::{NODES, PODS};
use coracle_base::Instant;
use coracle_member_handle::clock::Clock;
use coracle_os::watch::{Closed, Receiver};
use coracle_store::View;

/// How long after one view the changes of other resources wait.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) struct PacedViews {
    views: Receiver<View>,
    clock: Clock,
    /// The [`last_urgent_change`] of the previous view.
    seen: Revision,
    paused_until: Instant,
}

impl PacedViews {
    pub(super) fn new(views: Receiver<View>, clock: Clock) -> Self {
        Self {
            views,
            clock,
            seen: Revision(0),
            paused_until: Instant::ZERO,
        }
    }

    /// Waits until a new view is due. Dropping the future loses no change.
    pub(super) async fn changed(&mut self) -> Result<(), Closed> {
        // The clone leaves the view unseen until the pause is over.
        self.views.clone().changed().await?;
        // Work takes no virtual time, so there nearly every change would wait.
        if !self.clock.is_virtual() && self.clock.now().mono < self.paused_until {
            let seen = self.seen;
            let is_urgent = move |view: &View| last_urgent_change(view) != seen;
            tokio::select! {
                biased;
                woken = self.views.wake_when(is_urgent) => woken?,
                () = self.clock.wake_at(Some(self.paused_until)) => {}
            }
        }
        self.seen = last_urgent_change(&self.views.borrow_and_update());
        self.paused_until = self.clock.now().mono + PAUSE;
        Ok(())
    }
}

fn last_urgent_change(view: &View) -> Revision {
    view.last_change(&PODS).max(view.last_change(&NODES))
}

#[cfg(test)]
mod tests {
    use coracle_store::{Store, StoreOptions};
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_view_waits_for_the_pause_unless_pods_may_have_changed() {
        let mut store = Store::new(StoreOptions::default());
        let (sender, views) = coracle_os::watch::channel(store.view());
        let mut views = PacedViews::new(views, Clock::system());
        sender.send_replace(store.view());
        assert_eq!(views.changed().now_or_never(), Some(Ok(())));
        sender.send_replace(store.view());
        assert_eq!(views.changed().now_or_never(), None);
        assert_eq!(views.changed().await, Ok(()));
        // A bump counts as a change of every resource.
        store.bump(1);
        sender.send_replace(store.view());
        assert_eq!(views.changed().now_or_never(), Some(Ok(())));
    }
}
