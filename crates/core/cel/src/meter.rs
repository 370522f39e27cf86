//! Meters an evaluation's Kubernetes cost, its actual work and its memory. Every loop and
//! allocation goes through this module.

use std::cell::Cell;
use std::fmt;

use bumpalo::Bump;

use crate::value::{List, Val};
use crate::{Authorizer, CALL_COST_MAX, Type};

/// The memory limit for the values of one activation, which is about twenty times the largest
/// request.
const MEMORY_MAX: usize = 64 << 20;
/// The number of steps that count as one unit of cost. Steps cover the work that Kubernetes' cost
/// ignores, such as the depth of a comparison.
const STEPS_PER_COST: u64 = 8;
/// Reading or copying this many bytes counts as one step.
pub(crate) const BYTES_PER_STEP: usize = 32;

/// The reason why an expression failed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault<'a> {
    /// A CEL error, which `&&` and `||` may absorb.
    Failed(&'a str),
    /// An operator or function was called with the wrong types. This may also be absorbed.
    NoOverload,
    /// A limit was exceeded, which aborts the evaluation.
    Limit,
}

pub(crate) const NO_OVERLOAD: Fault<'static> = Fault::NoOverload;

pub(crate) type Outcome<'a, T = Val<'a>> = Result<T, Fault<'a>>;

pub(crate) struct Meter<'a> {
    arena: &'a Bump,
    pub(crate) authorizer: Cell<Option<&'a dyn Authorizer>>,
    cost: Cell<u64>,
    steps: Cell<u64>,
    bytes: Cell<usize>,
}

impl<'a> Meter<'a> {
    pub(crate) fn new(arena: &'a Bump) -> Self {
        Self {
            arena,
            authorizer: Cell::new(None),
            cost: Cell::new(0),
            steps: Cell::new(0),
            bytes: Cell::new(0),
        }
    }

    /// Runs one program with fresh cost and step counters, and returns its result and cost.
    pub(crate) fn measure<T>(&self, run: impl FnOnce() -> T) -> (T, u64) {
        let cost = self.cost.take();
        let steps = self.steps.take();
        let result = run();
        let spent = self
            .cost
            .replace(cost)
            .max(self.steps.replace(steps) / STEPS_PER_COST);
        // A call that would exceed the limit never runs, so the budget is not charged its full
        // cost.
        (result, spent.min(CALL_COST_MAX))
    }

    pub(crate) fn charge(&self, cost: u64) -> Outcome<'a, ()> {
        self.cost.set(self.cost.get().saturating_add(cost));
        if self.cost.get() > CALL_COST_MAX {
            Err(Fault::Limit)
        } else {
            Ok(())
        }
    }

    pub(crate) fn work(&self, steps: usize) -> Outcome<'a, ()> {
        self.steps
            .set(self.steps.get().saturating_add(steps as u64));
        if self.steps.get() > CALL_COST_MAX * STEPS_PER_COST {
            Err(Fault::Limit)
        } else {
            Ok(())
        }
    }

    /// Fails unless this many more bytes fit within the memory limit. Functions call this before
    /// building a value that may be larger than their arguments.
    pub(crate) fn fits(&self, bytes: usize) -> Outcome<'a, ()> {
        if self.bytes.get().saturating_add(bytes) > MEMORY_MAX {
            self.charge(CALL_COST_MAX + 1)
        } else {
            Ok(())
        }
    }

    pub(crate) fn reserve(&self, bytes: usize) -> Outcome<'a, ()> {
        self.fits(bytes)?;
        self.bytes.set(self.bytes.get() + bytes);
        self.work(bytes / BYTES_PER_STEP)
    }

    pub(crate) fn alloc<T: Copy>(&self, value: T) -> Outcome<'a, &'a T> {
        self.reserve(size_of::<T>())?;
        Ok(self.arena.alloc(value))
    }

    pub(crate) fn alloc_slice<T: Copy>(&self, values: &[T]) -> Outcome<'a, &'a [T]> {
        self.reserve(size_of_val(values))?;
        Ok(self.arena.alloc_slice_copy(values))
    }

    pub(crate) fn alloc_str(&self, text: &str) -> Outcome<'a, &'a str> {
        self.reserve(text.len())?;
        Ok(self.arena.alloc_str(text))
    }

    pub(crate) fn string(&self, text: &str) -> Outcome<'a> {
        self.alloc_str(text).map(Val::Str)
    }

    pub(crate) fn list(&self, items: &[Val<'a>]) -> Outcome<'a> {
        Ok(Val::List(List::Built(
            self.alloc_slice(items)?,
            Type::UNTYPED,
        )))
    }

    /// Collects values, failing as soon as they exceed the memory limit.
    pub(crate) fn gather(
        &self,
        items: &mut dyn Iterator<Item = Outcome<'a>>,
    ) -> Outcome<'a, Vec<Val<'a>>> {
        let mut all = Vec::new();
        for item in items {
            all.push(item?);
            self.fits(size_of_val(&all[..]))?;
        }
        Ok(all)
    }

    pub(crate) fn optional(&self, value: Option<Val<'a>>) -> Outcome<'a> {
        Ok(Val::Optional(
            value.map(|value| self.alloc(value)).transpose()?,
        ))
    }

    pub(crate) fn fault(&self, message: fmt::Arguments<'_>) -> Fault<'a> {
        self.alloc_str(&message.to_string())
            .map_or(Fault::Limit, Fault::Failed)
    }
}

/// Creates a CEL error with a formatted message.
macro_rules! fault {
    ($meter:expr, $($message:tt)*) => { $meter.fault(format_args!($($message)*)) };
}
pub(crate) use fault;
