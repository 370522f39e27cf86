//! Performs what [`MemberSleep`] returns, whenever logind announces a sleep or its end.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;

use coracle_api::resources::NODES;
use coracle_engine::Published as _;
use coracle_engine::membership::life_cycle::{
    MemberSleep, SleepInput, SleepOutput, SleepStep, has_announced_sleep, writes_movable_database,
};
use coracle_server::api_server::ApiServer;
use coracle_store::View;
use futures_util::future::{BoxFuture, select_all};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::logind::{self, Announcement};

/// Runs until the member stops. `is_single` says whether the member has its process to itself.
pub(crate) async fn run(api: Arc<ApiServer>, is_single: bool) {
    let (sender, announcements) = mpsc::channel(1);
    let sleeper = Sleeper {
        api: &api,
        is_single,
        machine: MemberSleep::default(),
        running: BTreeMap::new(),
        lock: None,
        awake: CancellationToken::new(),
    };
    tokio::select! {
        biased;
        () = api.replica().shutdown.cancelled() => {}
        never = logind::listen(sender) => match never {},
        never = sleeper.follow(announcements) => match never {},
    }
}

struct Sleeper<'a> {
    api: &'a ApiServer,
    is_single: bool,
    machine: MemberSleep,
    running: BTreeMap<SleepStep, BoxFuture<'a, SleepStep>>,
    lock: Option<BoxFuture<'static, !>>,
    /// Canceled at the end of the current or the next sleep.
    awake: CancellationToken,
}

impl Sleeper<'_> {
    async fn follow(mut self, mut announcements: mpsc::Receiver<Announcement>) -> ! {
        let replica = self.api.replica();
        loop {
            let finishing = async {
                if self.running.is_empty() {
                    return pending().await;
                }
                select_all(self.running.values_mut()).await.0
            };
            let locking = async {
                match &mut self.lock {
                    Some(lock) => lock.await,
                    None => pending().await,
                }
            };
            let input = tokio::select! {
                biased;
                Some(announcement) = announcements.recv() => match announcement {
                    Announcement::Listening => {
                        self.execute(SleepOutput::TakeLock);
                        continue;
                    }
                    Announcement::Sleep => SleepInput::Announced { can_hand_over: self.can_hand_over() },
                    Announcement::Wake => SleepInput::Woke,
                },
                step = finishing => {
                    self.running.remove(&step);
                    SleepInput::Finished(step)
                }
                () = replica.clock.wake_at(self.machine.next_wakeup()) => SleepInput::Tick,
                never = locking => match never {},
            };
            tracing::debug!(?input, "the machine's sleep");
            for output in self.machine.step(replica.now().mono, input) {
                self.execute(output);
            }
        }
    }

    fn can_hand_over(&self) -> bool {
        let replica = self.api.replica();
        let has_others = replica.local_view().count(&NODES, None) > 1;
        let has_peers = self.api.peers().network().is_some();
        self.is_single && has_peers && has_others && replica.quorum_loss().is_none()
    }

    fn execute(&mut self, output: SleepOutput) {
        let api = self.api;
        match output {
            SleepOutput::Begin(step) => {
                let awake = self.awake.clone();
                let performing = async move {
                    perform(api, step, awake).await;
                    step
                };
                self.running.insert(step, Box::pin(performing));
            }
            SleepOutput::Abandon(step) => {
                tracing::info!(?step, "a step has not finished before the sleep");
                self.running.remove(&step);
            }
            SleepOutput::ReleaseLock => {
                tracing::info!("the member is ready for the machine's sleep");
                self.lock = None;
            }
            SleepOutput::TakeLock => self.lock = Some(Box::pin(logind::hold_lock())),
            SleepOutput::ResumeContainers => std::mem::take(&mut self.awake).cancel(),
            SleepOutput::Return => {
                api.nodes().set_sleeping(&api.data_plane().node, false);
                if let Some(lan) = api.peers().lan.get() {
                    lan.wake_up();
                }
            }
        }
    }
}

async fn perform(api: &ApiServer, step: SleepStep, awake: CancellationToken) {
    let node = &api.data_plane().node;
    match step {
        SleepStep::PauseContainers => {
            let failing = async {
                match api.volume_host() {
                    Some(host) => host.fail_blocked_calls().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = api.nodes().pause_for_sleep(node, awake) => {}
                never = failing => match never {},
            }
        }
        SleepStep::FlushVolumes => {
            // What is left stays in memory, and commits after the sleep.
            api.nodes().replicated.flush().await;
        }
        SleepStep::PassLeadership | SleepStep::PassLeadershipAgain => {
            api.replica().hand_over().await;
        }
        SleepStep::Announce => {
            api.nodes().set_sleeping(node, true);
            until(api, |view| has_announced_sleep(node, view)).await;
        }
        SleepStep::ReleaseAddress => {
            if let Some(lan) = api.peers().lan.get() {
                lan.hand_over_for_sleep().await;
            }
        }
        SleepStep::AwaitDatabases => until(api, |view| !writes_movable_database(node, view)).await,
        SleepStep::PassVolumeLeadership => {
            if let Some(host) = api.volume_host() {
                host.pass_leadership(api.replica()).await;
            }
        }
    }
}

async fn until(api: &ApiServer, holds: impl Fn(&View) -> bool) {
    let mut views = api.replica().views.clone();
    loop {
        // The condition runs on a clone, because the borrow would block the control loop.
        let view = views.borrow_and_update().clone();
        if holds(&view) || views.changed().await.is_err() {
            return;
        }
    }
}
