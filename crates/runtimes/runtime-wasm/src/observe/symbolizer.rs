//! Runs a node's lookups of source lines, one at a time, and caches their results.
//!
//! A service may trap thousands of times a second, but it usually does so in few places.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::{Budget, Owner, Resource};
use parking_lot::Mutex;
use wasmtime::WasmBacktrace;

use crate::observe::dwarf::{Address, Symbols};

/// The most stacks whose symbols a node caches.
const CACHED_MAX: usize = 32;
/// How long a backtrace waits for its symbols, including the lookups before it.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The stack of a trap.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Stack {
    /// The digest of the guest's image.
    digest: String,
    addresses: Vec<Address>,
}

impl Stack {
    /// Returns `None` if the error has no backtrace.
    pub(crate) fn of(digest: &str, error: &wasmtime::Error) -> Option<Self> {
        let frames = error.downcast_ref::<WasmBacktrace>()?.frames();
        Some(Self {
            digest: digest.to_owned(),
            addresses: frames.iter().filter_map(Address::of).collect(),
        })
    }
}

#[derive(Debug)]
struct Cached {
    stack: Stack,
    symbols: Arc<Symbols>,
}

/// Finds the symbols of a node's stacks.
#[derive(Debug)]
pub(crate) struct Symbolizer {
    /// Held during a lookup, which has a whole image in memory. Namespaces take turns.
    turn: Budget,
    /// Oldest first.
    cache: Mutex<VecDeque<Cached>>,
}

impl Default for Symbolizer {
    fn default() -> Self {
        Self {
            turn: Budget::new(Resource::counted("symbol lookups"), 1),
            cache: Mutex::default(),
        }
    }
}

impl Symbolizer {
    pub(crate) fn cached(&self, stack: &Stack) -> Option<Arc<Symbols>> {
        let cache = self.cache.lock();
        let found = cache.iter().find(|cached| cached.stack == *stack)?;
        Some(Arc::clone(&found.symbols))
    }

    /// Returns a stack's symbols, or `None` if they are not available in time. `read_binary` gets
    /// the image's digest, and may block.
    ///
    /// Call this on the I/O threads, because a blocking thread inherits its creator's priority.
    pub(crate) async fn symbols(
        self: &Arc<Self>,
        owner: &Owner,
        stack: Stack,
        read_binary: impl FnOnce(&str) -> Option<Bytes> + Send + 'static,
    ) -> Option<Arc<Symbols>> {
        if let Some(symbols) = self.cached(&stack) {
            return Some(symbols);
        }
        let this = Arc::clone(self);
        let lookup = async move {
            let work = move || {
                // Another replica may have had the same stack looked up in the meantime.
                if let Some(symbols) = this.cached(&stack) {
                    return Some(symbols);
                }
                let binary = read_binary(&stack.digest)?;
                let symbols = Arc::new(Symbols::look_up(&binary, &stack.addresses));
                this.remember(stack, Arc::clone(&symbols));
                Some(symbols)
            };
            spawn_blocking(self.turn.charged(owner, work).await)
                .await
                .ok()?
        };
        tokio::time::timeout(WAIT_MAX, lookup).await.ok()?
    }

    fn remember(&self, stack: Stack, symbols: Arc<Symbols>) {
        let mut cache = self.cache.lock();
        if cache.len() == CACHED_MAX {
            cache.pop_front();
        }
        cache.push_back(Cached { stack, symbols });
    }
}
