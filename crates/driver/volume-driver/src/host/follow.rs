//! Makes a node's copy of one volume match what a view says. All of it blocks.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_api::Uid;
use coracle_base::Rng;
use coracle_disk::{ErrorKind, volume};
use coracle_engine::member_controller::{CopyCall, CopyOutcome, PlacedVolume};
use coracle_runtime::budget::{Exhausted, Owner};
use coracle_volume::copy::StartError;
use coracle_volume::placement::{CopyState, Duty, Identity, Report, StoreId};

use super::VolumeHost;
use crate::files::{CopyName, FilesError};
use crate::running::{RunningCopy, Surroundings};
use crate::threads::Threads;

/// How long a copy stays closed after its disk has failed. Without a pause, its report would change
/// as fast as the API takes it.
const REOPEN_DELAY: Duration = Duration::from_secs(5);
/// A copy keeps its log, its lock, a writer of blocks and two idle readers open.
const COPY_DESCRIPTORS: u64 = 5;

/// A copy that is not running although it should.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    name: CopyName,
    /// When to open it again, or `None` if it is lost.
    retry_at: Option<Instant>,
    lacks_descriptors: bool,
}

impl Failure {
    fn stalled(name: &CopyName) -> Self {
        Self {
            name: name.clone(),
            retry_at: Some(Instant::now() + REOPEN_DELAY),
            lacks_descriptors: false,
        }
    }

    fn holds_for(&self, name: &CopyName) -> bool {
        self.name == *name && self.retry_at.is_none_or(|time| Instant::now() < time)
    }

    fn outcome(&self) -> CopyOutcome {
        let state = match self.retry_at {
            Some(_) => CopyState::Stalled,
            None => CopyState::Lost,
        };
        let report = Report {
            lacks_descriptors: self.lacks_descriptors,
            ..Report::new(self.name.identity, state)
        };
        CopyOutcome {
            report: Some(report),
            must_retry: self.retry_at.is_some(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum OpenFailure {
    #[error(transparent)]
    Files(#[from] coracle_disk::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("cannot start the threads for volumes: {0}")]
    Threads(#[from] io::Error),
    #[error(transparent)]
    Descriptors(#[from] Exhausted),
}

impl OpenFailure {
    fn is_damage(&self) -> bool {
        match self {
            Self::Files(error) => error.kind() == ErrorKind::Corrupt,
            Self::Start(_) => true,
            Self::Threads(_) | Self::Descriptors(_) => false,
        }
    }
}

impl VolumeHost {
    /// Creates, starts, updates, stops or deletes this node's copy of a volume. Calls about one
    /// volume must not overlap, and their views must not go backward.
    pub(crate) fn follow(&self, call: &CopyCall) -> CopyOutcome {
        let is_closed = self.is_closed.read();
        if *is_closed {
            return CopyOutcome::default();
        }
        let warn = |error: &FilesError| {
            let volume = &call.name;
            tracing::warn!(volume, %error, "cannot update this node's copy of a volume");
        };
        let mut outcome = self.do_duty(call).unwrap_or_else(|error| {
            warn(&error);
            self.outcome_without_files(call)
        });
        if let Err(error) = self.files.delete_needless(call, self.clock.now().wall) {
            warn(&error);
            outcome.must_retry = true;
        }
        outcome
    }

    fn do_duty(&self, call: &CopyCall) -> Result<CopyOutcome, FilesError> {
        let (Some(uid), Some(volume)) = (&call.uid, &call.volume) else {
            self.stop(&call.name);
            return Ok(CopyOutcome::default());
        };
        let name_of = |identity| CopyName {
            uid: Uid::clone(uid),
            identity,
        };
        let stored = self.files.identities(uid)?;
        let duty = volume.placement.duty(&self.node, &stored);
        if !matches!(duty, Duty::Run(_)) {
            self.stop(&call.name);
        }
        match duty {
            Duty::Nothing => Ok(CopyOutcome::default()),
            Duty::Create(copy) => {
                let store = StoreId(random());
                self.files.create(&name_of(Identity { copy, store }))?;
                self.do_duty(call)
            }
            Duty::Report(identity, state) => {
                if stored.contains(&identity) {
                    self.files.label(&name_of(identity), call)?;
                }
                Ok(CopyOutcome {
                    report: Some(Report::new(identity, state)),
                    must_retry: false,
                })
            }
            Duty::Run(identity) => {
                let name = name_of(identity);
                let mut outcome = self.keep_running(&call.name, &name, volume);
                // A full disk must not stop a copy that could still serve reads and deletions.
                outcome.must_retry |= self.files.label(&name, call).is_err();
                Ok(outcome)
            }
        }
    }

    /// The outcome if the copies cannot be listed or created. That does not show that one is lost.
    fn outcome_without_files(&self, call: &CopyCall) -> CopyOutcome {
        let stalled = |volume: &PlacedVolume| {
            let copy = volume.placement.copy_on(&self.node)?;
            let identity = Identity {
                copy: copy.id,
                store: copy.store?,
            };
            Some(Report::new(identity, CopyState::Stalled))
        };
        CopyOutcome {
            report: call.volume.as_ref().and_then(stalled),
            must_retry: true,
        }
    }

    fn keep_running(&self, volume: &str, name: &CopyName, placed: &PlacedVolume) -> CopyOutcome {
        let copy = match self.running_copy(volume, name, placed) {
            Ok(copy) => copy,
            Err(failure) => {
                let outcome = failure.outcome();
                self.failures.lock().insert(volume.to_owned(), failure);
                return outcome;
            }
        };
        let report = copy.follow(placed);
        let earlier = self
            .copies
            .lock()
            .insert(volume.to_owned(), Arc::clone(&copy));
        if earlier.is_none() {
            self.stop_if_handing_over(&copy);
        }
        self.followed.notify_all();
        CopyOutcome {
            report: Some(report),
            must_retry: false,
        }
    }

    /// Returns the copy on these files, and opens it if necessary.
    fn running_copy(
        &self,
        volume: &str,
        name: &CopyName,
        placed: &PlacedVolume,
    ) -> Result<Arc<RunningCopy>, Failure> {
        let open = self.copies.lock().get(volume).cloned();
        let open = open.filter(|copy| copy.name == *name);
        if let Some(copy) = open.clone().filter(|copy| !copy.has_ended()) {
            return Ok(copy);
        }
        let earlier = self.failures.lock().get(volume).cloned();
        self.stop(volume);
        if open.is_some_and(|copy| copy.has_failed()) {
            return Err(Failure::stalled(name));
        }
        let lacked_descriptors = earlier.as_ref().is_some_and(|it| it.lacks_descriptors);
        if let Some(failure) = earlier.filter(|failure| failure.holds_for(name)) {
            return Err(failure);
        }
        self.open(volume, name, placed).map_err(|error| {
            let mut failure = Failure::stalled(name);
            failure.lacks_descriptors = matches!(error, OpenFailure::Descriptors(_));
            // A namespace may have hundreds of such copies, and each is tried again and again.
            if !(failure.lacks_descriptors && lacked_descriptors) {
                // The cause of damage ends with its remedy.
                let cause = std::error::Error::source(&error).map(tracing::field::display);
                tracing::error!(volume, %error, cause, "cannot open this node's copy of a volume");
            }
            if error.is_damage() {
                failure.retry_at = None;
            }
            failure
        })
    }

    fn open(
        &self,
        volume: &str,
        name: &CopyName,
        placed: &PlacedVolume,
    ) -> Result<Arc<RunningCopy>, OpenFailure> {
        let owner = match placed.claim.split_once('/') {
            Some((namespace, claim)) => Owner::claim(namespace, claim),
            None => Owner::new("volume", "", volume),
        };
        let descriptors = (self.take_descriptors)(&owner, COPY_DESCRIPTORS)?;
        let _alone = self.opening.lock();
        let opened = self.read_files(name)?;
        let host = Surroundings {
            volume: volume.to_owned(),
            node: self.node.clone(),
            clock: self.clock.clone(),
            threads: self.threads()?,
            queued: Arc::new(self.budgets.spare_memory().loan(&owner)),
            budgets: self.budgets.clone(),
            owner,
            wanted: self.wanted.clone(),
            limits: self.limits,
            _descriptors: descriptors,
        };
        let rng = Rng::seeded(random());
        let copy = RunningCopy::start(host, name.clone(), opened, &placed.placement, rng)?;
        copy.follow(placed);
        copy.await_first_checkpoint();
        Ok(copy)
    }

    /// Reads a copy's files on a thread that then exits. Allocators keep freed memory for the thread
    /// that allocated it, so each thread of a pool would go on holding as much as one log.
    fn read_files(&self, name: &CopyName) -> Result<volume::OpenedCopy, OpenFailure> {
        let path = self.files.path_of(name);
        let id = name.identity.copy.into();
        let reader = std::thread::Builder::new()
            .name("coracle-volume-open".into())
            .spawn(move || volume::open(&path, id))?;
        match reader.join() {
            Ok(opened) => Ok(opened?),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    fn stop(&self, volume: &str) {
        self.failures.lock().remove(volume);
        let copy = self.copies.lock().remove(volume);
        if let Some(copy) = copy {
            copy.close();
        }
    }

    fn threads(&self) -> io::Result<Arc<Threads>> {
        let mut current = self.threads.lock();
        if let Some(threads) = current.upgrade() {
            return Ok(threads);
        }
        let reserve = volume::Reserve::new(self.directory());
        let threads = Threads::start(self.member, Arc::clone(&self.peers), reserve, &self.budgets)?;
        *current = Arc::downgrade(&threads);
        Ok(threads)
    }
}

/// Returns a number from the operating system's randomness. The cluster's generator may have a
/// fixed seed, and would then give a node that lost its files the same store ID again.
fn random() -> u64 {
    RandomState::new().hash_one(())
}
