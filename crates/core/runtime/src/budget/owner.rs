//! The owners to which resources are charged, and the signal that cancels an owner's work.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use coracle_api::cluster::images::namespace_of_image;
use parking_lot::Mutex;

/// A pod, a claim or a client for which work is done. Ending an owner also ends its clones.
///
/// Budgets identify owners by name. Two parts of a node can therefore each create an owner for the
/// same pod, and end it when they learn that the pod is gone, and the pod is still counted as one.
#[derive(Clone, Debug)]
pub struct Owner {
    name: Arc<OwnerName>,
    life: Arc<Mutex<Life>>,
}

impl PartialEq for Owner {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Owner {}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnerName {
    /// Empty for the owners outside any namespace, which together count as one namespace.
    pub namespace: Arc<str>,
    /// Such as `pod`, `claim` or `user`.
    pub kind: &'static str,
    pub name: String,
}

/// Formats as `pod shop/web-0` or `user alice`.
impl fmt::Display for OwnerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.namespace {
            "" => write!(f, "{} {}", self.kind, self.name),
            namespace => write!(f, "{} {namespace}/{}", self.kind, self.name),
        }
    }
}

#[derive(Debug, Default)]
struct Life {
    has_ended: bool,
    next_key: u64,
    wakers: BTreeMap<u64, Waker>,
}

/// The owner of some work has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is gone")]
pub struct Ended(pub Arc<OwnerName>);

impl Owner {
    pub fn new(kind: &'static str, namespace: &str, name: &str) -> Self {
        let name = OwnerName {
            namespace: namespace.into(),
            kind,
            name: name.to_owned(),
        };
        Self {
            name: Arc::new(name),
            life: Arc::default(),
        }
    }

    pub fn pod(namespace: &str, name: &str) -> Self {
        Self::new("pod", namespace, name)
    }

    pub fn claim(namespace: &str, name: &str) -> Self {
        Self::new("claim", namespace, name)
    }

    /// The owner of work on an image that no pod is waiting for. An uploaded image or a plugin
    /// belongs to its namespace.
    pub fn image(canonical: &str) -> Self {
        let namespace = namespace_of_image(canonical).unwrap_or_default();
        Self::new("image", namespace, canonical)
    }

    /// Returns an owner of the same name that does not end with this one.
    pub(super) fn lasting(&self) -> Self {
        Self {
            name: Arc::clone(&self.name),
            life: Arc::default(),
        }
    }

    pub fn name(&self) -> &Arc<OwnerName> {
        &self.name
    }

    /// Fails the owner's waiting and future calls of [`Budget::take`](super::Budget::take), and
    /// cancels its work in [`Self::run`].
    pub fn end(&self) {
        let mut life = self.life.lock();
        life.has_ended = true;
        let wakers = std::mem::take(&mut life.wakers);
        drop(life);
        wakers.into_values().for_each(Waker::wake);
    }

    /// Returns whether the owner has ended. Blocking work checks this, because it cannot be
    /// canceled by [`Self::run`].
    pub fn has_ended(&self) -> bool {
        self.life.lock().has_ended
    }

    /// Returns a future that resolves when the owner ends.
    pub fn ended(&self) -> Ending {
        Ending {
            owner: self.clone(),
            key: None,
        }
    }

    /// Runs work until it finishes, or drops it when the owner ends.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, Ended> {
        let mut ending = self.ended();
        let mut work = pin!(work);
        poll_fn(|context| match Pin::new(&mut ending).poll(context) {
            Poll::Ready(ended) => Poll::Ready(Err(ended)),
            Poll::Pending => work.as_mut().poll(context).map(Ok),
        })
        .await
    }
}

/// Resolves when an owner ends.
#[derive(Debug)]
#[must_use = "a future does nothing until it is polled"]
pub struct Ending {
    owner: Owner,
    /// The key of this future's waker, once it has waited.
    key: Option<u64>,
}

impl Future for Ending {
    type Output = Ended;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Ended> {
        let Self { owner, key } = self.get_mut();
        let mut life = owner.life.lock();
        if life.has_ended {
            return Poll::Ready(Ended(Arc::clone(&owner.name)));
        }
        let key = *key.get_or_insert_with(|| {
            life.next_key += 1;
            life.next_key
        });
        life.wakers.insert(key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.owner.life.lock().wakers.remove(&key);
        }
    }
}
