//! A worker's replacement for the brain. It mirrors the objects that one full member sends, and
//! passes calls to that member.
//!
//! `coracle_engine::worker` decides what a worker sees and does. `peers/workers.rs` is the full
//! member's side.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_api::{Reason, Revision, Status};
use coracle_base::wire;
use coracle_credentials::keyring::Keyring;
use coracle_disk::DataDirectory;
use coracle_engine::worker::{
    Call, Choice, Item, Position, Reached, Upstreams, VERSION, changes_of, items_of,
};
use coracle_engine::{
    Input, MEMBERS, MemberRecord, PeerMessage, Published as _, QuorumLoss, unavailable,
};
use coracle_network::Unanswered;
use coracle_raft::{MemberId, Membership};
use coracle_replica::inbox::{Inbox, Message};
use coracle_replica::replica::{Publisher, Replica};
use coracle_replica::supervisor::Supervisor;
use coracle_store::{Store, StoreOptions, View};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::{Network, Peers, frame};

/// The routes of a worker: its stream of objects, its calls, and its pods' connections to the API
/// server.
pub const FEED: &str = "/worker/feed";
pub const CALL: &str = "/worker/call";
pub const API: &str = "/worker/api";
/// The largest call. A batch of keys has a mebibyte.
pub const CALL_BYTES_MAX: usize = 3 << 20;

/// The member's revision after a call, and the encoded answer or a `Status` as JSON.
pub type Reply = (Revision, Result<Bytes, Bytes>);

/// The sealed file with the worker's objects, for a start without the cluster. `keys rotate` covers
/// this folder.
const FILE: &str = "snapshots/worker";
/// The sealed file with the worker's [`Upstreams`].
const UPSTREAMS_FILE: &str = "snapshots/worker-upstreams";
/// The least time between two writes of the objects.
const SAVE_EVERY: Duration = Duration::from_secs(2);
/// How long a stream may be silent. A full member sends a batch every two seconds.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How long the worker looks for a full member before its calls fail at once.
const SEARCH_WAIT: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(200);
/// How long a call may take. A full member gives up a proposal after 30 seconds.
const CALL_WAIT: Duration = Duration::from_secs(45);
/// The bytes of the watch window and of the typed cache. No client watches a worker.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// The loop of a worker.
#[expect(missing_debug_implementations, reason = "it holds the worker's keys")]
pub struct Worker {
    pub replica: Arc<Replica>,
    pub peers: Arc<Peers>,
    pub network: Arc<Network>,
    pub keyring: Arc<Keyring>,
    pub supervisor: Arc<Supervisor>,
    pub directory: DataDirectory,
    /// The interfaces that the node offers to guests.
    pub interfaces: Vec<String>,
    /// The cluster's revision that the view has reached.
    pub reached: watch::Sender<Revision>,
}

impl Worker {
    /// Runs until the member stops.
    pub async fn run(self, inbox: Inbox, publisher: Publisher) {
        let this = Arc::new(self);
        let work = async { tokio::join!(this.follow(&publisher), this.serve(inbox)) };
        tokio::join!(
            this.replica.shutdown.run_until_cancelled(work),
            this.keep_saved()
        );
    }

    /// Follows one full member after another.
    async fn follow(&self, publisher: &Publisher) {
        let mut store = self.load();
        let mut heard = Instant::now();
        let mut told = String::new();
        let mut upstreams: Upstreams = self.read_saved(UPSTREAMS_FILE).unwrap_or_default();
        let mut reported = Vec::new();
        self.network.incarnations.set_own(&store.view());
        self.list(self.network.roster.records());
        // Workers begin with different members, so that they share the load.
        for turn in self.network.me.0 as usize..usize::MAX {
            let members = self.network.roster.electorate(self.network.me, usize::MAX);
            let Choice {
                members: reached,
                rejected,
            } = upstreams.choose(&self.connected(&members), heard.elapsed());
            if rejected != reported {
                for id in &rejected {
                    self.report_rejection(*id);
                }
                reported = rejected;
            }
            if let Some(member) = turn.checked_rem(reached.len()).map(|index| reached[index]) {
                let Err(error) = self
                    .mirror(member, &mut store, &mut upstreams, publisher)
                    .await;
                if self.network.upstream.send_replace(None).is_some() {
                    heard = Instant::now();
                }
                if std::mem::replace(&mut told, error.to_string()) != told {
                    tracing::warn!(member = member.0, %error, "a full member sends this worker no objects");
                }
            }
            if heard.elapsed() >= SEARCH_WAIT {
                let silent = members
                    .iter()
                    .filter(|id| !reached.contains(id) || reached.len() == members.len());
                let loss = QuorumLoss::without(silent.map(|id| self.network.roster.name(*id)));
                publisher.publish_mirror(&self.replica, &store.view(), Err(loss));
            }
            sleep(RETRY).await;
        }
    }

    /// Those of the members that this worker is connected to.
    fn connected(&self, members: &[MemberId]) -> Vec<Reached> {
        // A worker without objects has no cluster to be taken from.
        let has_objects = self.network.incarnations.own().is_some();
        let connected = members
            .iter()
            .copied()
            .filter(|id| self.network.reaches(*id));
        let other_incarnation = |id| {
            self.network
                .incarnations
                .other_of(id)
                .filter(|_| has_objects)
        };
        connected
            .map(|id| Reached {
                id,
                other_incarnation: other_incarnation(id),
            })
            .collect()
    }

    fn report_rejection(&self, recovered: MemberId) {
        let name = self.network.roster.name(recovered);
        tracing::warn!(
            "this worker does not follow {name}, because its own cluster had a majority after {name} was recovered; \
             start that cluster's voters, or, if they are lost for good, run `coracle recover` on {name} again"
        );
    }

    /// Records that the worker's cluster has a majority. Only then does a member send objects.
    async fn confirm_majority(&self, upstreams: &mut Upstreams) {
        let members = self.network.roster.electorate(self.network.me, usize::MAX);
        let recovered = upstreams.confirm_majority(&members, &self.connected(&members));
        if recovered.is_empty() {
            return;
        }
        let directory = self.directory.clone();
        let bytes = wire::encode(&(VERSION, &*upstreams));
        if let Err(error) =
            crate::transfer::blocking(move || directory.write(UPSTREAMS_FILE, &bytes)).await
        {
            tracing::warn!(%error, "cannot record a recovered member, so the worker may follow it after a restart");
        }
        for name in recovered.into_iter().map(|id| self.network.roster.name(id)) {
            tracing::warn!(
                "{name} was recovered, but this worker stays with its cluster, which has a majority"
            );
        }
    }

    /// The contents of one of the worker's files. An unreadable one is reported, and counts as
    /// absent.
    fn read_saved<T: DeserializeOwned>(&self, file: &str) -> Option<T> {
        let report = |why: &dyn Display| tracing::warn!(file, %why, "a file of the worker cannot be read and is not used");
        let bytes = self
            .directory
            .read(file)
            .inspect_err(|error| report(error))
            .ok()??;
        wire::strip_version(VERSION, &bytes)
            .and_then(wire::decode)
            .inspect_err(|damage| report(damage))
            .ok()
    }

    /// Applies a member's stream until it fails.
    async fn mirror(
        &self,
        member: MemberId,
        store: &mut Store,
        upstreams: &mut Upstreams,
        publisher: &Publisher,
    ) -> io::Result<std::convert::Infallible> {
        let asked = wire::encode(&(VERSION, &self.interfaces));
        let mut stream = timeout(SILENCE_MAX, self.network.feed(member, asked)).await??;
        let mut batch = Vec::new();
        let mut is_first = true;
        loop {
            let bytes = timeout(SILENCE_MAX, frame::read(&mut stream)).await??;
            let position: Position = match wire::decode(&bytes).map_err(io::Error::other)? {
                Item::End(position) => position,
                item => {
                    batch.push(item);
                    continue;
                }
            };
            let before = store.view();
            let changes = changes_of(&before, std::mem::take(&mut batch), is_first);
            store.mirror(position.revision, self.replica.now().wall, changes);
            let view = store.view();
            if is_first || view.last_change(&MEMBERS) != before.last_change(&MEMBERS) {
                self.network.incarnations.set_own(&view);
                self.list(MemberRecord::all(&view));
            }
            if std::mem::take(&mut is_first) {
                self.network.upstream.send_replace(Some(member));
            }
            publisher.publish_mirror(&self.replica, &view, Ok(&position));
            self.reached.send_replace(position.revision);
            self.keyring.follow_as_worker(position.key_generation);
            self.confirm_majority(upstreams).await;
        }
    }

    fn list(&self, records: Vec<MemberRecord>) {
        let full: Vec<MemberId> = records
            .iter()
            .filter(|it| it.wants.is_full())
            .map(|it| it.id)
            .collect();
        self.peers.list(records, &Membership::of_voters(&full));
    }

    /// Takes the messages that a brain would get.
    async fn serve(self: &Arc<Self>, mut inbox: Inbox) {
        while let Some(message) = inbox.recv().await {
            let (call, reply) = match message {
                Message::Call(call, reply) => (call, Some(reply)),
                Message::Input(Input::Heartbeat(_)) => (Call::Heartbeat, None),
                Message::Input(Input::Peer(_, PeerMessage::Removed)) => {
                    tracing::warn!("this member was removed from the cluster, and stops");
                    self.supervisor.leave();
                    return self.supervisor.stop_process();
                }
                // The other messages are about Raft and the log.
                _ => continue,
            };
            let this = Arc::clone(self);
            coracle_network::task::spawn(self.replica.shutdown.clone().run_until_cancelled_owned(
                async move {
                    let answer = timeout(CALL_WAIT, this.call(&call)).await;
                    reply.map(|reply| {
                        reply.send(answer.unwrap_or_else(|_| Err(unknown("no answer in time"))))
                    })
                },
            ));
        }
    }

    /// Makes a call at most once, and waits until the view has its effect.
    async fn call(&self, call: &Call) -> Result<Bytes, Status> {
        let bytes = Bytes::from(wire::encode(&(VERSION, call)));
        if bytes.len() > CALL_BYTES_MAX {
            return Err(Status::bad_request(format!(
                "a worker's call has at most {CALL_BYTES_MAX} bytes"
            )));
        }
        let reply = loop {
            if let Some(loss) = self.replica.quorum_loss() {
                return Err(unavailable(&loss.to_string()));
            }
            let upstream = *self.network.upstream.borrow();
            if let Some(member) = upstream {
                match self.network.call(member, CALL, bytes.clone()).await {
                    Ok(reply) => break reply,
                    Err(Unanswered::Lost(why)) => return Err(unknown(&why)),
                    Err(Unanswered::NotSent(why)) => {
                        tracing::debug!(why, "a call waits for a full member");
                    }
                }
            }
            sleep(RETRY).await;
        };
        let (revision, answer): Reply = wire::decode(&reply).map_err(Status::internal)?;
        // The view has no keys.
        if !matches!(call, Call::KeyValue(..)) {
            let _ = self
                .reached
                .subscribe()
                .wait_for(|reached| *reached >= revision)
                .await;
        }
        answer.map_err(|status| serde_json::from_slice(&status).unwrap_or_else(Status::internal))
    }

    /// The objects of the last run. Without them the worker only waits longer for its pods.
    fn load(&self) -> Store {
        let options = StoreOptions {
            window_bytes: KEPT_BYTES_MAX,
            cache_bytes: KEPT_BYTES_MAX,
            ..StoreOptions::default()
        };
        let mut store = Store::new(options);
        if let Some((revision, items)) = self.read_saved(FILE) {
            let changes = changes_of(&store.view(), items, true);
            store.mirror(revision, self.replica.now().wall, changes);
        }
        store
    }

    /// Saves each changed view, and the last one when the member stops.
    async fn keep_saved(&self) {
        let mut views = self.replica.views.clone();
        let shutdown = &self.replica.shutdown;
        let mut has_failed = false;
        loop {
            tokio::select! {
                biased;
                Ok(()) = views.changed() => {}
                () = shutdown.cancelled() => return,
            }
            let view: View = views.borrow_and_update().clone();
            let directory = self.directory.clone();
            let save = move || {
                directory.write(
                    FILE,
                    &wire::encode(&(VERSION, view.revision(), items_of(&view))),
                )
            };
            let failure = crate::transfer::blocking(save).await.err();
            if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
                tracing::warn!(%error, "cannot save the worker's objects, so a start without the cluster has older ones");
            }
            has_failed = failure.is_some();
            shutdown.run_until_cancelled(sleep(SAVE_EVERY)).await;
        }
    }
}

/// The failure of a call that may have taken effect.
fn unknown(why: &str) -> Status {
    Status::failure(
        504,
        Some(Reason::Timeout),
        format!("the worker's call to a full member has no answer: {why}"),
    )
}
