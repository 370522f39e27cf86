//! Decides when a guest's read may share the barrier of its previous call, instead of asking a
//! majority again.
//!
//! After a successful call, a source has every write that returned before that call began, and it
//! only ever moves forward through one order of writes. If the guest has had no other contact with
//! the outside since, nobody can tell whether it made its next read now or at once. That read is
//! therefore linearizable without a barrier or a clock.
//!
//! A value that is newer than the barrier tells nothing more about its own source, which has all
//! earlier writes too. It can tell about another source, so a guest has one barrier at most.

/// The maximum number of calls that follow one barrier. A guest that polls on a member without a
/// majority must get an error in the end.
pub const SHARED_CALLS_MAX: u32 = 100;

/// How a read makes sure that it sees the earlier writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Barrier {
    #[default]
    New,
    /// The guest's previous call to this source has succeeded, and it has learned nothing else
    /// since. A source may ignore this.
    Shared,
}

/// Data whose writes have one order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataSource {
    /// All buckets of the pod.
    KeyValue,
    /// One of the instance's open connections.
    Database { connection: usize },
}

/// Control passes between an instance and its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    CallingHost,
    ReturningFromHost,
    CallingGuest,
    ReturningFromGuest,
}

/// A call to a source that has begun.
#[derive(Debug)]
#[must_use]
pub struct SourceCall {
    source: DataSource,
    /// Its position after the call that passed the barrier, which has 0.
    position: u32,
}

impl SourceCall {
    pub fn barrier(&self) -> Barrier {
        match self.position {
            0 => Barrier::New,
            _ => Barrier::Shared,
        }
    }
}

/// The barrier of one instance. Every transition ends the sharing, unless it is part of a host call
/// that has declared itself. Nothing else may run in the instance during such a call.
#[derive(Debug, Default)]
pub struct BarrierSharing {
    last_success: Option<SourceCall>,
    /// The declared calls that have not returned. They nest, because the host calls the guest's
    /// allocator for a result.
    declared_calls: u32,
    /// Whether the innermost host call has not declared itself.
    is_undeclared: bool,
}

impl BarrierSharing {
    pub fn observe(&mut self, transition: Transition) {
        let is_call = transition == Transition::CallingHost;
        if self.is_undeclared || (self.declared_calls == 0 && !is_call) {
            *self = Self::default();
        } else if transition == Transition::ReturningFromHost {
            self.declared_calls -= 1;
        }
        self.is_undeclared = is_call;
    }

    /// Declares that the current host call tells the guest nothing, and tells nobody about it.
    pub fn declare_silent(&mut self) {
        if std::mem::take(&mut self.is_undeclared) {
            self.declared_calls += 1;
        } else {
            // The driver has not reported this call, so it may have left out others.
            *self = Self::default();
        }
    }

    /// Declares that the current host call does nothing but read or write a source.
    pub fn begin(&mut self, source: DataSource) -> SourceCall {
        self.declare_silent();
        let position = match self.last_success.take() {
            Some(last) if last.source == source && last.position < SHARED_CALLS_MAX => {
                last.position + 1
            }
            _ => 0,
        };
        SourceCall { source, position }
    }

    pub fn succeeded(&mut self, call: SourceCall) {
        self.last_success = Some(call);
    }
}

#[cfg(test)]
mod tests {
    use super::Transition::{CallingGuest, CallingHost, ReturningFromGuest, ReturningFromHost};
    use super::*;

    const KEYS: DataSource = DataSource::KeyValue;

    /// Makes a successful call, for whose result the guest's allocator makes these transitions.
    fn call(sharing: &mut BarrierSharing, source: DataSource, inner: &[Transition]) -> Barrier {
        sharing.observe(CallingHost);
        let call = sharing.begin(source);
        let barrier = call.barrier();
        sharing.succeeded(call);
        let last = [ReturningFromGuest, ReturningFromHost];
        for transition in [&[CallingGuest], inner, &last].concat() {
            sharing.observe(transition);
        }
        barrier
    }

    /// Returns the barrier of a read that follows another one and `between`.
    fn after(between: impl FnOnce(&mut BarrierSharing)) -> Barrier {
        let mut sharing = BarrierSharing::default();
        assert_eq!(call(&mut sharing, KEYS, &[]), Barrier::New);
        between(&mut sharing);
        call(&mut sharing, KEYS, &[])
    }

    #[test]
    fn consecutive_calls_share_a_barrier_up_to_the_limit() {
        let mut sharing = BarrierSharing::default();
        let calls = 0..3 * (SHARED_CALLS_MAX + 1);
        let new = calls.filter(|_| call(&mut sharing, KEYS, &[]) == Barrier::New);
        assert_eq!(new.count(), 3);
    }

    #[test]
    fn every_undeclared_transition_ends_the_sharing() {
        for transition in [
            CallingHost,
            ReturningFromHost,
            CallingGuest,
            ReturningFromGuest,
        ] {
            let barrier = after(|sharing| sharing.observe(transition));
            assert_eq!(barrier, Barrier::New, "{transition:?}");
        }
        let inside_a_read = after(|sharing| {
            call(sharing, KEYS, &[CallingHost, ReturningFromHost]);
        });
        assert_eq!(inside_a_read, Barrier::New);
    }

    #[test]
    fn a_silent_call_keeps_the_barrier() {
        let barrier = after(|sharing| {
            sharing.observe(CallingHost);
            sharing.declare_silent();
            sharing.observe(ReturningFromHost);
        });
        assert_eq!(barrier, Barrier::Shared);
    }

    #[test]
    fn a_failure_or_another_source_ends_the_sharing() {
        let failure = after(|sharing| {
            sharing.observe(CallingHost);
            assert_eq!(sharing.begin(KEYS).barrier(), Barrier::Shared);
            sharing.observe(ReturningFromHost);
        });
        assert_eq!(failure, Barrier::New);
        let others = after(|sharing| {
            for connection in [1, 2, 1] {
                let database = DataSource::Database { connection };
                assert_eq!(call(sharing, database, &[]), Barrier::New);
            }
        });
        assert_eq!(others, Barrier::New);
    }

    #[test]
    fn nothing_is_shared_if_the_driver_reports_no_transitions() {
        let mut sharing = BarrierSharing::default();
        let first = sharing.begin(KEYS);
        sharing.succeeded(first);
        assert_eq!(sharing.begin(KEYS).barrier(), Barrier::New);
    }
}
