//! The keys that a process signs with and the credentials that it accepts. Both track the
//! replicated state.
//!
//! [`coracle_engine::credentials`] decides which credentials are valid. The keyring shares its
//! result between threads, and saves replaced keys.

mod publisher;

use std::sync::Arc;

use coracle_api::Status;
use coracle_disk::DataDirectory;
pub use coracle_engine::credentials::{Credential, Holder};
use coracle_engine::credentials::{Keys as _, revoked};
use coracle_engine::update::Guard;
use coracle_member_handle::Error;
use coracle_os::watch;
use coracle_store::{Transaction, View};
use parking_lot::Mutex;

pub use self::publisher::TokenPublisher;
use crate::identity::Identity;

/// The keys of this process and the credentials that it accepts, at one revision.
pub type Trust = coracle_engine::credentials::Trust<Identity>;

/// The client on whose behalf an update runs.
#[derive(Clone, Debug)]
pub struct Client {
    pub keyring: Arc<Keyring>,
    pub credential: Credential,
}

impl Guard for Client {
    fn guard(&self, transaction: &mut Transaction) -> Result<(), Status> {
        self.keyring.trust().guard(&self.credential, transaction)
    }
}

/// Holds the latest [`Trust`] of a process, shared by all of its members.
#[derive(Debug)]
pub struct Keyring {
    trust: watch::Sender<Arc<Trust>>,
    /// The data directory, and the generation of the keys in it.
    saved: Option<Mutex<(DataDirectory, u64)>>,
}

impl Keyring {
    /// Creates a keyring with an initial identity, which must already be saved in `directory`.
    pub fn new(identity: Identity, directory: Option<DataDirectory>) -> Self {
        let saved = directory.map(|directory| Mutex::new((directory, identity.generation())));
        Self {
            trust: watch::Sender::new(Arc::new(Trust::new(Arc::new(identity)))),
            saved,
        }
    }

    pub fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.trust.borrow())
    }

    pub fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.trust.borrow().identity)
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<Trust>> {
        self.trust.subscribe()
    }

    /// Adopts the keys and revocations from a member's state, unless another member in this process
    /// has already supplied newer ones.
    pub fn follow(&self, view: &View) -> Result<(), Error> {
        let mut result = Ok(());
        // Check under the read lock first, so that most steps avoid the write lock.
        if self.trust.borrow().is_behind(view) {
            self.trust.send_if_modified(|trust| {
                // Check again, because another member may have updated the keyring in between.
                let is_behind = trust.is_behind(view);
                if is_behind {
                    result = trust.follow(view).map(|newer| *trust = Arc::new(newer));
                }
                is_behind
            });
        }
        result
    }

    /// Records the cluster's key generation on a worker.
    pub fn follow_as_worker(&self, key_generation: u64) {
        if self.trust().key_generation != key_generation {
            let mut trust = Trust::new(self.identity());
            trust.key_generation = key_generation;
            self.trust.send_replace(Arc::new(trust));
        }
    }

    /// Completes with 401 once the credential is revoked.
    pub fn revocation(
        &self,
        credential: &Credential,
    ) -> impl Future<Output = Status> + Send + use<> {
        let mut trust = self.subscribe();
        let credential = credential.clone();
        // Opt out of tokio's cooperative budget. Otherwise a busy request could exhaust it and keep
        // running without this future noticing the revocation.
        tokio::task::coop::unconstrained(async move {
            let changed = trust
                .wait_for(|trust| trust.check(&credential).is_err())
                .await;
            changed
                .ok()
                .and_then(|trust| trust.check(&credential).err())
                .unwrap_or_else(revoked)
        })
    }

    /// Writes rotated keys to the data directory. This call blocks.
    fn save(&self) -> Result<(), Error> {
        let Some(saved) = &self.saved else {
            return Ok(());
        };
        let mut saved = saved.lock();
        let identity = self.identity();
        if saved.1 < identity.generation() {
            identity.save(&saved.0)?;
            saved.1 = identity.generation();
        }
        Ok(())
    }
}
