//! SQLite's allocator, which charges each allocation to the client that causes it, and borrows it
//! from the node's spare memory.
//!
//! SQLite's own heap limit applies to the whole process, so it cannot tell pods apart. An
//! allocation that is made outside [`Context::enter`](super::context::Context::enter) is not
//! charged, so a host program's own use of SQLite is not limited.

#![expect(unsafe_code, reason = "SQLite takes its allocator as C functions")]

use std::alloc::{self, Layout};
use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::Arc;

use coracle_runtime::budget::{
    Allowance, Borrower, Exhausted, Loan, LoanError, Owner, SpareMemory,
};
use parking_lot::Mutex;
use rusqlite::ffi;
use tokio_util::sync::CancellationToken;

use super::MEMORY_MIN;
use super::context::{Context, stack_used};

/// The bytes of stack beyond which a session's allocations fail, which ends its statement.
///
/// SQLite limits each kind of nesting, but not their combinations, and a stack overflow would end
/// the process. This is a small part of a blocking thread's 2 MiB, because a pass that allocates
/// nothing may need several times the stack of the pass that built the same tree.
pub(super) const STACK_BYTES_MAX: usize = 384 << 10;

/// An allocation of this many bytes fails once its statement is canceled. A statement without a
/// loop has no other point at which it could stop.
const LARGE_BYTES: usize = 64 << 10;
/// How many times the node holds a result while it sends it: as rows, as a frame, and as what the
/// receiver has read.
const RESULT_COPIES: u64 = 3;
/// Why the sessions of a client end when its memory is recalled.
pub(crate) const RECALLED: &str =
    "the database's node ran short of memory, and took back what the pod's connections were using";

/// The bytes that SQLite and the unsent results may hold for one client.
#[derive(Debug)]
pub(super) struct ClientMemory {
    allowance: Allowance,
    loan: Loan,
    /// Set if the last refusal was the node's, and not one of the limit.
    shortage: Mutex<Option<Exhausted>>,
    /// Ends the client's sessions.
    pub(super) recalled: CancellationToken,
}

impl Borrower for ClientMemory {
    fn loan(&self) -> &Loan {
        &self.loan
    }

    fn give_back(&self, _bytes: u64) -> u64 {
        let bytes = self.loan.bytes();
        if bytes > MEMORY_MIN {
            self.recalled.cancel();
        }
        if self.recalled.is_cancelled() {
            bytes
        } else {
            0
        }
    }
}

impl ClientMemory {
    pub(super) fn new(spare: &SpareMemory, owner: &Owner) -> Arc<Self> {
        let budget = Arc::new(Self {
            allowance: Allowance::with_guarantee(MEMORY_MIN),
            loan: spare.loan(owner),
            shortage: Mutex::default(),
            recalled: CancellationToken::new(),
        });
        spare.add(Arc::<Self>::downgrade(&budget));
        budget
    }

    /// Returns why the node has refused memory since the last call, if it has.
    pub(super) fn take_shortage(&self) -> Option<Exhausted> {
        self.shortage.lock().take()
    }

    pub(super) fn limit(&self) -> usize {
        self.allowance.limit() as usize
    }

    pub(super) fn used(&self) -> usize {
        self.allowance.used() as usize
    }

    pub(super) fn set_limit(&self, bytes: usize) {
        self.allowance.set_limit(bytes as u64);
    }

    /// Counts bytes toward the limit, and borrows them `copies` times.
    fn reserve(&self, bytes: usize, copies: u64) -> bool {
        let shortage = match self.loan.charge(&self.allowance, bytes as u64, copies) {
            Ok(()) => return true,
            Err(LoanError::Limit(_)) => None,
            Err(LoanError::Node(exhausted)) => Some(exhausted),
        };
        *self.shortage.lock() = shortage;
        false
    }

    fn release(&self, bytes: usize, copies: u64) {
        self.loan.release(&self.allowance, bytes as u64, copies);
    }
}

/// The memory of a result, which counts toward a budget, until it is released or dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<ClientMemory>,
    bytes: usize,
}

impl Reservation {
    pub(super) fn new(budget: Arc<ClientMemory>) -> Self {
        Self { budget, bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `false`, and changes nothing, if the budget has no room.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let fits = self.budget.reserve(bytes, RESULT_COPIES);
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    pub(super) fn release(&mut self) {
        self.budget
            .release(std::mem::take(&mut self.bytes), RESULT_COPIES);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// Precedes each allocation. Its alignment is that of C's `malloc`.
#[repr(C, align(16))]
struct Header {
    /// The size that SQLite asked for.
    size: usize,
    /// Holds the charge, because another client's thread may free the allocation.
    budget: Option<Arc<ClientMemory>>,
}

fn layout(size: usize) -> Option<Layout> {
    let total = size.checked_add(size_of::<Header>())?;
    Layout::from_size_align(total, align_of::<Header>()).ok()
}

/// Makes SQLite use this allocator. Returns `false` if SQLite is already initialized.
pub(super) fn install() -> bool {
    let methods = ffi::sqlite3_mem_methods {
        xMalloc: Some(allocate),
        xFree: Some(free),
        xRealloc: Some(reallocate),
        xSize: Some(size),
        xRoundup: Some(round_up),
        xInit: Some(initialize),
        xShutdown: None,
        pAppData: ptr::null_mut(),
    };
    // SAFETY: this option takes one pointer to the methods, which SQLite copies. SQLite refuses the
    // call once it is initialized, so no allocation of another allocator exists.
    let code = unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods) };
    code == ffi::SQLITE_OK
}

extern "C" fn allocate(size: c_int) -> *mut c_void {
    let size = size as usize;
    let Some(layout) = layout(size) else {
        return ptr::null_mut();
    };
    let is_canceled = || Context::with_current(|context| context.pace.cancel.is_cancelled());
    if size >= LARGE_BYTES && is_canceled() == Some(true) {
        return ptr::null_mut();
    }
    let budget = Context::with_current(|context| Arc::clone(&context.budget));
    if budget
        .as_ref()
        .is_some_and(|budget| stack_used() > STACK_BYTES_MAX || !budget.reserve(layout.size(), 1))
    {
        return ptr::null_mut();
    }
    // SAFETY: the layout includes the header, so its size is not zero.
    let Some(start) = ptr::NonNull::new(unsafe { alloc::alloc(layout) }) else {
        if let Some(budget) = budget {
            budget.release(layout.size(), 1);
        }
        return ptr::null_mut();
    };
    let header = start.cast::<Header>().as_ptr();
    // SAFETY: the allocation is aligned for a header, and has room for one before SQLite's bytes.
    unsafe {
        header.write(Header { size, budget });
        header.add(1).cast()
    }
}

/// # Safety
///
/// `memory` must come from [`allocate`], and must not be used again. SQLite never passes null.
unsafe extern "C" fn free(memory: *mut c_void) {
    // SAFETY: `allocate` wrote a header right before the memory.
    let start = unsafe { memory.cast::<Header>().sub(1) };
    // SAFETY: the header is moved out once, because the memory is freed once.
    let header = unsafe { start.read() };
    let layout = layout(header.size).expect("the memory was allocated with this layout");
    if let Some(budget) = header.budget {
        budget.release(layout.size(), 1);
    }
    // SAFETY: this is the pointer and the layout of `allocate`.
    unsafe { alloc::dealloc(start.cast(), layout) };
}

/// # Safety
///
/// `memory` must come from [`allocate`]. It stays valid only if this returns null.
unsafe extern "C" fn reallocate(memory: *mut c_void, new_size: c_int) -> *mut c_void {
    let moved = allocate(new_size);
    if !moved.is_null() {
        // SAFETY: the two allocations are distinct, and both have at least the smaller size.
        unsafe {
            let kept = size(memory).min(new_size) as usize;
            ptr::copy_nonoverlapping(memory.cast::<u8>(), moved.cast(), kept);
            free(memory);
        }
    }
    moved
}

/// # Safety
///
/// `memory` must come from [`allocate`]. SQLite never passes null.
unsafe extern "C" fn size(memory: *mut c_void) -> c_int {
    // SAFETY: `allocate` wrote a header right before the memory.
    unsafe { (*memory.cast::<Header>().sub(1)).size as c_int }
}

extern "C" fn round_up(size: c_int) -> c_int {
    size.saturating_add(7) & !7
}

extern "C" fn initialize(_: *mut c_void) -> c_int {
    ffi::SQLITE_OK
}

#[cfg(test)]
mod tests {
    use coracle_runtime::budget::Budgets;
    use coracle_volume::MemoryVolume;

    use super::*;
    use crate::engine::files::Files;
    use crate::engine::pace::Pace;
    use crate::engine::temporary::{ClientFiles, TemporaryFiles, TemporaryStorage};

    /// Returns whether an allocation succeeds below this many frames of at least 4 KiB.
    fn allocates_below(frames: usize) -> bool {
        if frames > 0 {
            let frame = [0_u8; 4096];
            std::hint::black_box(&frame);
            let allocates = allocates_below(frames - 1);
            std::hint::black_box(&frame);
            return allocates;
        }
        let memory = allocate(8);
        if !memory.is_null() {
            // SAFETY: the memory has just been allocated.
            unsafe { free(memory) };
        }
        !memory.is_null()
    }

    #[test]
    fn a_session_that_is_deep_in_its_stack_gets_no_memory() {
        let volume = Arc::new(MemoryVolume::with_capacity(1 << 20));
        let storage = TemporaryStorage {
            directory: std::env::temp_dir(),
            limit: 0,
        };
        let owner = Owner::pod("shop", "web");
        let files = ClientFiles::new(&owner, &Budgets::default());
        let context = Context {
            files: Arc::new(Files::new(volume)),
            budget: ClientMemory::new(&SpareMemory::default(), &owner),
            pace: Arc::new(Pace::new(CancellationToken::new(), Arc::default(), None)),
            temporary: Arc::new(TemporaryFiles::new(storage, files)),
        };
        context.budget.set_limit(1 << 20);
        let too_deep = STACK_BYTES_MAX / 4096 + 1;
        let entered = context.enter();
        assert!(allocates_below(1));
        assert!(!allocates_below(too_deep));
        drop(entered);
        assert!(allocates_below(too_deep), "the host program has no limit");
    }
}
