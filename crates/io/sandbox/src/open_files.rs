//! The budget of this process's file descriptors for pods and claims. It covers open files and
//! directories, sockets that may leave the process, the clients of ports, SQLite's temporary files,
//! loaded code, and the copies of replicated volumes.
//!
//! The limit applies to the whole process, so all of its runtimes share one budget. The remaining
//! descriptors are reserved for API connections, the log and Service ports.

use std::fs::File;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll};

use coracle_runtime::budget::{Budget, Exhausted, Guard, Ledger, Owner, Report, Resource};
use coracle_runtime::{ByteStream, Connecting, OpenError, OpenErrorKind};
use futures_io::{AsyncRead, AsyncWrite};
use parking_lot::Mutex;

/// The node reserves half of the descriptor limit for itself, up to this many. That covers the
/// API's 4,096 connections twice over.
const RESERVED_MAX: usize = 8_192;
/// The number of descriptors that any pod can get, as long as its namespace has some left.
const POD_SHARE_MIN: usize = 16;
/// A namespace has descriptors to spare while it may take more than the budget divided by this.
const SPARE_DIVISOR: u64 = 4;
/// The maximum number of descriptors that must remain free for a new pod to be admitted.
#[cfg(unix)]
const HEADROOM_MAX: usize = 1_024;

const DESCRIPTORS: Resource = Resource::counted("file descriptors");

static BUDGET: LazyLock<Budget> = LazyLock::new(|| Budget::new(DESCRIPTORS, 0));
/// The files that guests have opened. Streams share a file with its handle, so a file is closed
/// only when its last reference is dropped.
static FILES: Mutex<Vec<(Weak<File>, Permit)>> = Mutex::new(Vec::new());

/// Counts the descriptors of one pod.
#[derive(Clone, Debug)]
pub struct OpenFiles {
    owner: Owner,
    count: Arc<AtomicUsize>,
}

/// Descriptors that the node opens for no pod in particular.
impl Default for OpenFiles {
    fn default() -> Self {
        Self::new(Owner::new("runtime", "", "files"))
    }
}

/// Permission to hold one descriptor, until this is dropped.
#[derive(Debug)]
pub struct Permit {
    count: Arc<AtomicUsize>,
    _guard: Guard,
}

/// Reports who holds the descriptors.
#[derive(Debug)]
pub struct Descriptors;

impl Ledger for Descriptors {
    fn report(&self) -> Report {
        forget_closed(&mut FILES.lock());
        budget().report()
    }
}

/// Takes descriptors for something other than a guest, such as the copy of a claim.
pub fn take(owner: &Owner, count: u64) -> Result<Guard, Exhausted> {
    budget().try_take(owner, count).or_else(|_| {
        forget_closed(&mut FILES.lock());
        budget().try_take(owner, count)
    })
}

/// Returns whether an owner's namespace can afford descriptors that it holds only to save time.
pub fn can_spare(owner: &Owner) -> bool {
    let budget = budget();
    let has_enough = || budget.available(owner) > budget.limit() / SPARE_DIVISOR;
    has_enough() || {
        forget_closed(&mut FILES.lock());
        has_enough()
    }
}

/// Returns the budget, after adapting it to the process's limit, which may change at any time.
fn budget() -> &'static Budget {
    let limit = limit();
    BUDGET.set_limit((limit - RESERVED_MAX.min(limit / 2)) as u64);
    &BUDGET
}

/// A pod has used up its share of the descriptors.
#[derive(Debug, thiserror::Error)]
#[error(
    "the node runs out of open files, and {0} of them are this pod's; start it with a higher limit (ulimit -n)"
)]
pub struct TooMany(usize);

impl From<TooMany> for io::Error {
    fn from(error: TooMany) -> Self {
        Self::other(error)
    }
}

impl From<TooMany> for OpenError {
    fn from(error: TooMany) -> Self {
        Self::new(OpenErrorKind::TooManyOpenFiles, error.to_string())
    }
}

impl OpenFiles {
    pub fn new(owner: Owner) -> Self {
        let count = Arc::default();
        Self { owner, count }
    }

    /// Acquires a permit for one more descriptor.
    pub fn acquire(&self) -> Result<Permit, TooMany> {
        // Closed files release their permits lazily, so sweep them before giving up.
        self.try_acquire(budget()).or_else(|_| {
            forget_closed(&mut FILES.lock());
            self.try_acquire(budget())
        })
    }

    /// A large pod must leave as many descriptors to its namespace as it holds, so each greedy pod
    /// leaves room for the next.
    fn try_acquire(&self, budget: &Budget) -> Result<Permit, TooMany> {
        let own = self.count.load(Ordering::Relaxed);
        if own >= POD_SHARE_MIN && own as u64 >= budget.available(&self.owner) {
            return Err(TooMany(own));
        }
        let guard = budget.try_take(&self.owner, 1).map_err(|_| TooMany(own))?;
        self.count.fetch_add(1, Ordering::Relaxed);
        Ok(Permit {
            count: Arc::clone(&self.count),
            _guard: guard,
        })
    }

    /// Acquires a permit and dials. The returned stream holds the permit.
    pub fn dial(&self, dial: impl FnOnce() -> Connecting) -> Connecting {
        // Under virtual time no connection has a descriptor, and the other clusters of the process
        // must not decide whether one succeeds.
        if coracle_os::task::is_inline() {
            return dial();
        }
        let dialing = self.acquire().map(|permit| (dial(), permit));
        Box::pin(async move {
            let (connecting, permit) = dialing?;
            Ok(permit.attach(connecting.await?))
        })
    }
}

impl Permit {
    /// Returns a stream that keeps the permit until it is dropped.
    pub fn attach(self, stream: ByteStream) -> ByteStream {
        Box::pin(Counted {
            stream,
            _permit: self,
        })
    }

    /// Keeps the permit until the file closes.
    pub fn keep_for(self, file: &Arc<File>) {
        let mut files = FILES.lock();
        if files.len() == files.capacity() {
            forget_closed(&mut files);
            // Double the capacity that is still in use, so that sweeps take amortized constant
            // time.
            let count = files.len();
            files.reserve(count);
        }
        files.push((Arc::downgrade(file), self));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

fn forget_closed(files: &mut Vec<(Weak<File>, Permit)>) {
    files.retain(|(file, _)| file.strong_count() > 0);
}

/// Returns how many descriptors the process may have open.
#[cfg(unix)]
pub fn limit() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit
        .and_then(|limit| usize::try_from(limit).ok())
        .unwrap_or(usize::MAX)
}

/// Other systems have no such limit.
#[cfg(not(unix))]
pub fn limit() -> usize {
    usize::MAX
}

/// Returns whether the process is so close to its limit that a new pod would take the node's last
/// descriptors.
///
/// A new file gets the lowest free descriptor, so its number indicates how many are open.
#[cfg(unix)]
pub fn are_scarce() -> bool {
    use std::os::fd::AsRawFd as _;

    let limit = limit();
    let threshold = limit - HEADROOM_MAX.min(limit / 8);
    // The root is the one directory that always exists.
    File::open("/").map_or(true, |next| {
        usize::try_from(next.as_raw_fd()).is_ok_and(|next| next >= threshold)
    })
}

/// Other systems have no such limit.
#[cfg(not(unix))]
pub fn are_scarce() -> bool {
    false
}

/// A stream with its permit.
struct Counted {
    stream: ByteStream,
    _permit: Permit,
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_read(cx, buffer)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_pods_get_less_and_less_and_leave_descriptors_to_other_namespaces() {
        let budget = Budget::new(DESCRIPTORS, 512);
        let mut permits = Vec::new();
        let mut greedy = |namespace| {
            let pod = OpenFiles::new(Owner::pod(namespace, "greedy"));
            permits.extend(std::iter::from_fn(|| pod.try_acquire(&budget).ok()));
            pod.count.load(Ordering::Relaxed)
        };
        assert_eq!(["lab"; 7].map(&mut greedy), [192, 96, 48, 24, 16, 8, 0]);
        assert_eq!(["shop"; 5].map(&mut greedy), [48, 24, 16, 8, 0]);
    }
}
