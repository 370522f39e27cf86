//! Guests that use the key-value store on the members, with reused instances and shared barriers.
//!
//! Nobody can tell when a guest makes a read that follows its other calls without any outside
//! contact. The history therefore dates such a read back to the last contact, the last write or the
//! last new barrier. It learns of contacts from the script, and not from [`BarrierSharing`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apiserver::ServerOptions;
use coracle_base::{Instant, Rng};
use coracle_engine::Published as _;
use coracle_key_value::{Bucket, Prepared, Rows, WriteKeys, Writer};
use coracle_runtime::barrier::{Barrier, BarrierSharing, DataSource, SourceCall, Transition};
use coracle_runtime::{KeyValueCall, KeyValueError};
use coracle_store::View;

use super::{Process, World};
use crate::linearizability::{Action, Operation, is_linearizable};
use crate::{Class, Mutation};

/// The salt that separates the guests' draws from all others.
const SALT: u64 = 0x6775_6573_7473;
/// The most steps of a request, and the longest time before each, in microseconds.
const STEPS_MAX: u64 = 8;
const STEP_MICROS_MAX: u64 = 150_000;
/// Two keys are in use at a time, and one of them is replaced after this many calls. That keeps the
/// history of each within the checker's limit.
const CALLS_PER_KEY: u64 = 50;

#[derive(Debug)]
pub(crate) struct Guests {
    rng: Rng,
    idle: Vec<Instance>,
    /// The number of calls so far, which is also the value of the latest write.
    calls: u64,
    histories: BTreeMap<u64, Vec<Operation>>,
}

#[derive(Debug)]
struct Instance {
    process: Process,
    sharing: BarrierSharing,
    steps_left: u64,
    /// When its reads count as called. `None` after an outside contact.
    reads_since: Option<Instant>,
    /// The value that it has last read or written, by key.
    known: BTreeMap<u64, u64>,
    /// The values that it has seen replaced.
    replaced: BTreeSet<u64>,
}

impl Guests {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::seeded(seed ^ SALT),
            idle: Vec::new(),
            calls: 0,
            histories: BTreeMap::new(),
        }
    }

    #[track_caller]
    pub(crate) fn check_linearizable(&self) {
        for (key, operations) in &self.histories {
            assert!(
                is_linearizable(operations),
                "key {key} is not linearizable: {operations:#?}"
            );
        }
    }

    fn draw_key(&mut self) -> u64 {
        self.calls += 1;
        self.calls / CALLS_PER_KEY + self.rng.below(2)
    }
}

impl Instance {
    /// Reads that are dated back overlap, so the checker cannot see this order.
    fn check_program_order(&mut self, key: u64, value: Option<u64>) {
        let before = match value {
            Some(value) => self.known.insert(key, value),
            None => self.known.remove(&key),
        };
        self.replaced.extend(before.filter(|_| before != value));
        assert!(
            value.is_none_or(|value| !self.replaced.contains(&value)),
            "key {key} went back to {value:?} for one guest"
        );
    }
}

impl World {
    /// Sends a request to a guest on a random member, unless that member is down.
    pub(crate) fn request_guest(&mut self) {
        let member = self.guests.rng.below(self.members.len() as u64) as usize;
        let process = self.process(member);
        if !self.is_alive(process) || self.members[member].is_outside {
            return;
        }
        let idle = &mut self.guests.idle;
        let mut instance = match idle.iter().position(|idle| idle.process == process) {
            Some(position) => idle.remove(position),
            None => Instance {
                process,
                sharing: BarrierSharing::default(),
                steps_left: 0,
                reads_since: None,
                known: BTreeMap::new(),
                replaced: BTreeSet::new(),
            },
        };
        instance.steps_left = 1 + self.guests.rng.below(STEPS_MAX);
        instance.reads_since = None;
        if !self.has_mutation(Mutation::BarrierOutlivesRequest) {
            instance.sharing.observe(Transition::CallingGuest);
        }
        self.continue_guest(instance);
    }

    fn continue_guest(&mut self, mut instance: Instance) {
        if instance.steps_left == 0 {
            if !self.has_mutation(Mutation::BarrierOutlivesRequest) {
                instance.sharing.observe(Transition::ReturningFromGuest);
            }
            return self.guests.idle.push(instance);
        }
        instance.steps_left -= 1;
        let delay = Duration::from_micros(self.guests.rng.below(STEP_MICROS_MAX));
        self.after(instance.process, delay, "runs a guest", |world| {
            world.step_guest(instance);
        });
    }

    fn step_guest(&mut self, mut instance: Instance) {
        instance.sharing.observe(Transition::CallingHost);
        match self.guests.rng.below(16) {
            0..8 => return self.read_key(instance),
            8..11 => return self.write_key(instance, Some),
            11 => return self.write_key(instance, |_| None),
            // A tick.
            12 => instance.sharing.declare_silent(),
            // A query, whose result may reveal a write to a key.
            13 => {
                let database = DataSource::Database { connection: 0 };
                let call = instance.sharing.begin(database);
                instance.sharing.succeeded(call);
                instance.reads_since = None;
            }
            // Any other call, such as one to the clock.
            _ => {
                if self.has_mutation(Mutation::BarrierOutlivesHostCall) {
                    instance.sharing.declare_silent();
                }
                instance.reads_since = None;
            }
        }
        self.return_to_guest(instance);
    }

    fn return_to_guest(&mut self, mut instance: Instance) {
        instance.sharing.observe(Transition::ReturningFromHost);
        self.continue_guest(instance);
    }

    fn read_key(&mut self, mut instance: Instance) {
        let key = self.guests.draw_key();
        let call = instance.sharing.begin(DataSource::KeyValue);
        if call.barrier() == Barrier::New {
            instance.reads_since = None;
        }
        let called = *instance.reads_since.get_or_insert(self.now.mono);
        let process = instance.process;
        let readiness = self.members[process.member].readiness();
        if readiness.needs_barrier_for(call.barrier()) {
            self.catch_up(process, move |world, passed| match passed {
                Ok(()) => world.answer_read(instance, call, key, called),
                Err(_) => world.fail_guest(instance),
            });
        } else {
            let is_shared = readiness.needs_barrier();
            self.totals.add(Class::SharedBarriers, is_shared.into());
            self.answer_read(instance, call, key, called);
        }
    }

    fn answer_read(&mut self, mut instance: Instance, call: SourceCall, key: u64, called: Instant) {
        let view = self.members[instance.process.member].view();
        let get = KeyValueCall::Get(vec![key.to_string()]);
        let Ok(Prepared::Response(response)) = prepare(&self.options, &view, &get) else {
            panic!("key {key} cannot be read");
        };
        let bytes = response.value().expect("one key has one value");
        let value = bytes.map(|bytes| {
            u64::from_be_bytes(bytes[..].try_into().expect("a guest has written the value"))
        });
        let history = self.guests.histories.entry(key).or_default();
        history.push(Operation {
            called,
            returned: Some(self.now.mono),
            action: Action::Read(value),
        });
        instance.check_program_order(key, value);
        instance.sharing.succeeded(call);
        self.return_to_guest(instance);
    }

    /// `value` gets a number that no other write has, and returns `None` for a deletion.
    fn write_key(&mut self, mut instance: Instance, value: fn(u64) -> Option<u64>) {
        let key = self.guests.draw_key();
        let value = value(self.guests.calls);
        let call = instance.sharing.begin(DataSource::KeyValue);
        instance.reads_since = Some(self.now.mono);
        let history = self.guests.histories.entry(key).or_default();
        let position = history.len();
        history.push(Operation {
            called: self.now.mono,
            returned: None,
            action: Action::Write(value),
        });
        let name = key.to_string();
        let write = WriteKeys(Unlimited {
            options: Arc::clone(&self.options),
            call: match value {
                Some(value) => KeyValueCall::Set(vec![(name, value.to_be_bytes().to_vec().into())]),
                None => KeyValueCall::Delete(vec![name]),
            },
        });
        self.update(instance.process, write, move |world, result| {
            if !matches!(result, Ok(Ok(_))) {
                return world.fail_guest(instance);
            }
            let history = world.guests.histories.entry(key).or_default();
            history[position].returned = Some(world.now.mono);
            world.totals.add(Class::KeyWrites, 1);
            instance.check_program_order(key, value);
            instance.sharing.succeeded(call);
            world.return_to_guest(instance);
        });
    }

    /// An error tells the guest something about the cluster. It makes one more step at most, so that
    /// a request does not outlast the run.
    fn fail_guest(&mut self, mut instance: Instance) {
        instance.reads_since = None;
        instance.steps_left = instance.steps_left.min(1);
        self.return_to_guest(instance);
    }
}

fn prepare(
    options: &ServerOptions,
    view: &View,
    call: &KeyValueCall,
) -> Result<Prepared, KeyValueError> {
    let bucket = Bucket::named("default", "default", "guests").expect("the names are valid");
    bucket.prepare(options, view, call, Rows::default())
}

/// A write without a rate limit or a reservation.
struct Unlimited {
    options: Arc<ServerOptions>,
    call: KeyValueCall,
}

impl Writer for Unlimited {
    fn prepare(&mut self, view: &View) -> Result<Prepared, KeyValueError> {
        prepare(&self.options, view, &self.call)
    }

    fn charge(&mut self, _bytes: usize) -> Duration {
        Duration::ZERO
    }
}
