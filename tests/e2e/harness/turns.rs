//! How tests share the machine: a limited number at a time, and those that measure it alone.

use std::fs::File;
use std::sync::Arc;
use std::thread::available_parallelism;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::address;
use super::needs::{self, Need};

/// How many tests run at a time for each processor: they wait most of the time.
const TESTS_A_PROCESSOR: usize = 3;

/// The slots of this process's tests.
#[derive(Debug)]
pub(crate) struct Turns {
    slots: Arc<Semaphore>,
    all: u32,
}

/// A test's part of the machine, until it is dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    _slots: OwnedSemaphorePermit,
    _machine: File,
}

impl Turns {
    /// As many slots as are asked for, or as the machine has processors for.
    pub(crate) fn new(asked: Option<usize>) -> Self {
        let processors = available_parallelism().map_or(1, usize::from);
        // Where all clusters have one address, two of them would take the same node port. The odd
        // slot lets a small test run beside tests of several members, which count as two and leave
        // the processors idle.
        let usual = if address::is_own_possible() {
            processors * TESTS_A_PROCESSOR + 1
        } else {
            1
        };
        let all = asked.unwrap_or(usual).max(1);
        Self {
            slots: Arc::new(Semaphore::new(all)),
            all: all as u32,
        }
    }

    /// Waits until the machine has room for a test with these needs. Tests get their turns in the
    /// order in which they ask.
    pub(crate) fn wait(&self, needs: &[Need]) -> Turn {
        let slots = Arc::clone(&self.slots).acquire_many_owned(needs::slots(needs).min(self.all));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("a runtime starts");
        let slots = runtime.block_on(slots).expect("the slots are never closed");
        Turn {
            _slots: slots,
            _machine: machine(needs.contains(&Need::Alone)),
        }
    }
}

/// Takes a part of the machine, or all of it, among all processes that run tests here: under
/// nextest each test is one.
fn machine(alone: bool) -> File {
    // A test that waits until the others have ended keeps the door shut: no other begins meanwhile.
    let _door = lock("door");
    let machine = open("machine");
    if alone {
        machine.lock()
    } else {
        machine.lock_shared()
    }
    .expect("a file can be locked");
    machine
}

/// Waits until no other process or thread has the lock of this name; it is released with the value.
pub(crate) fn lock(name: &str) -> File {
    let file = open(name);
    file.lock().expect("a file can be locked");
    file
}

fn open(name: &str) -> File {
    let path = std::env::temp_dir().join(format!("coracle-tests-{name}.lock"));
    // Another user may have made it: a lock needs no right to write.
    File::open(&path)
        .or_else(|_| File::create(&path))
        .expect("there is room for a temporary file")
}
