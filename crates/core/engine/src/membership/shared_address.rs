//! Decides which member holds the cluster's shared address.
//!
//! A stored record names the holder, and changes only when something fails or stops. The holder
//! renews its lease with linearizable reads, which need a majority but no disk.
//!
//! 1. Every member that can hold the address tries to take a free record.
//! 2. A read that finds the member's own record, unchallenged, gives it a lease. The lease counts
//!    from the start of that read.
//! 3. The leader challenges a holder that does not keep up. A live holder removes the challenge.
//! 4. The leader frees a record that has stayed challenged for longer than any lease lasts, unless
//!    the holder keeps up again. A holder that has removed the address from its interface frees
//!    the record at once.
//! 5. Clients of a port that the holder could not open reach nothing, or another program. So a
//!    candidate with fewer closed ports marks the record as outranked, which ends its renewals, and
//!    takes it once any lease has expired.
//! 6. Clients wait for a dead holder's lease, so it is as short as Linux allows. That only works
//!    while reads are prompt. A holder whose reads are slow says so in the record, and gets long
//!    leases until they are prompt again.

use std::net::Ipv4Addr;
use std::time::Duration;

use coracle_api::Revision;
use coracle_api::cluster::settings::SETTINGS;
use coracle_base::Instant;
use coracle_raft::{MemberId, Status};
use coracle_store::{Transaction, View};
use serde::{Deserialize, Serialize};

use crate::credentials::stored;

/// The name of the record.
const RECORD: &str = "address";
/// Linux counts the lifetime of an address in whole seconds, so a shorter lease is of no use.
const LIFETIME_MIN: Duration = Duration::from_secs(1);
/// How long the address may stay on an interface after its lease. Linux delays its timer by up to
/// a quarter of a second to batch work, and the timer itself is imprecise.
pub const REMOVAL_DELAY_MAX: Duration = Duration::from_millis(350);
/// A read that ends within this time is prompt.
const PROMPT_READ: Duration = Duration::from_millis(150);
const SHORT_LEASE: Duration = LIFETIME_MIN.saturating_add(PROMPT_READ);
const LONG_LEASE: Duration = LONG_EXPIRY.saturating_sub(REMOVAL_DELAY_MAX);
/// After this time without a renewal, the address is on no interface, whichever lease it had.
const LONG_EXPIRY: Duration = Duration::from_secs(4);
/// How long a holder keeps taking long leases after a short one would have run out.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// How often the holder renews its lease, and the others look at the record.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a member waits before it repeats a write that has had no effect.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long the numbers of closed ports must have stood before they move the address. A port that
/// fails everywhere does not fail everywhere at the same instant.
const OUTRANK_AFTER: Duration = Duration::from_secs(5);
/// How long a member with closed ports leaves a free or an expired record to the others.
const YIELD_FOR: Duration = Duration::from_secs(1);

/// The permission to have the shared address on an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressLease {
    pub address: Ipv4Addr,
    /// The address must be gone within [`REMOVAL_DELAY_MAX`] of this time, even if the process is.
    pub until: Instant,
}

/// The contents of a record that is not free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Holder {
    member: MemberId,
    /// Changes whenever the member restarts, withdraws or changes the length of its leases. An
    /// earlier write may still be on its way then, so the old record must not give it another lease.
    candidacy: u32,
    is_challenged: bool,
    /// How many ports of Services and Ingresses the member has failed to open.
    closed_ports: u32,
    is_outranked: bool,
    /// Whether all long leases of the member have expired, and it takes no new ones.
    #[serde(default)]
    is_prompt: bool,
}

impl Holder {
    fn of(view: &View) -> Option<Self> {
        stored::read(view, RECORD).ok().flatten()
    }

    /// After this time without a renewal, the address is not on the member's interface.
    fn expiry(self) -> Duration {
        if self.is_prompt {
            SHORT_LEASE + REMOVAL_DELAY_MAX
        } else {
            LONG_EXPIRY
        }
    }

    /// How long the member may be silent or behind before the leader challenges it.
    fn silence_max(self) -> Duration {
        self.expiry() / 4
    }
}

/// Returns the member that holds the shared address, unless the leader has lost contact with it.
pub fn holder(view: &View) -> Option<MemberId> {
    view.settings().shared_address()?;
    let holder = Holder::of(view)?;
    (!holder.is_challenged).then_some(holder.member)
}

/// What the control plane must do for the shared address.
#[derive(Debug)]
pub(crate) enum Action {
    /// Start a linearizable read, and report it to [`SharedAddress::read_ended`].
    Read,
    Write(Transaction),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Read {
    #[default]
    Idle,
    Began(Instant),
    /// The machine has slept since the read began, so its age is unknown.
    Outdated,
}

/// One member's part in the protocol.
#[derive(Debug)]
pub(crate) struct SharedAddress {
    /// The record as this member would write it.
    own: Holder,
    is_candidate: bool,
    /// When this member's candidacy or its number of closed ports last changed.
    own_changed: Instant,
    started: Instant,
    address: Option<Ipv4Addr>,
    settings_revision: Revision,
    holder: Option<Holder>,
    record_revision: Option<Revision>,
    /// When this member first saw that revision of the record.
    record_seen: Instant,
    lease: Option<AddressLease>,
    read: Read,
    /// When a prompt read last ended, or this member last had no lease to renew.
    last_prompt: Instant,
    /// Until this time, a read gives a long lease.
    slow_until: Instant,
    next_write: Instant,
    next_check: Instant,
    /// When this member, as the leader, last found the holder up to date.
    holder_seen: Instant,
    /// The index that the holder must have at the leader's next check.
    expected_index: u64,
}

impl SharedAddress {
    /// `nonce` must differ between the starts of a member.
    pub(crate) fn new(now: Instant, member: MemberId, nonce: u32) -> Self {
        Self {
            own: Holder {
                member,
                candidacy: nonce,
                is_challenged: false,
                closed_ports: 0,
                is_outranked: false,
                is_prompt: false,
            },
            is_candidate: false,
            own_changed: now,
            started: now,
            address: None,
            settings_revision: Revision(0),
            holder: None,
            record_revision: None,
            record_seen: now,
            lease: None,
            read: Read::Idle,
            last_prompt: now,
            // A killed process of this member may have had a long lease.
            slow_until: now,
            next_write: now,
            next_check: now,
            holder_seen: now,
            expected_index: 0,
        }
    }

    pub(crate) fn lease(&self) -> Option<AddressLease> {
        self.lease
    }

    pub(crate) fn next_wakeup(&self) -> Option<Instant> {
        self.address.map(|_| self.next_check)
    }

    pub(crate) fn set_candidate(&mut self, now: Instant, is_candidate: bool) {
        if self.is_candidate != is_candidate {
            self.own_changed = now;
        }
        self.is_candidate = is_candidate;
        self.next_check = now;
        if !is_candidate {
            self.lease = None;
            self.own.candidacy = self.own.candidacy.wrapping_add(1);
        }
    }

    pub(crate) fn set_closed_ports(&mut self, now: Instant, count: u32) {
        if self.own.closed_ports != count {
            self.own.closed_ports = count;
            self.own_changed = now;
        }
    }

    /// The monotonic clock stands still while a machine sleeps, so the lease may have ended.
    pub(crate) fn clock_jumped(&mut self) {
        self.lease = None;
        if self.read != Read::Idle {
            self.read = Read::Outdated;
        }
    }

    /// Ends the read. `view` is `None` if it has failed.
    pub(crate) fn read_ended(&mut self, now: Instant, view: Option<&View>) {
        let (Read::Began(began), Some(view)) = (std::mem::take(&mut self.read), view) else {
            return;
        };
        self.follow(now, view);
        if now <= began + PROMPT_READ {
            self.last_prompt = now;
        }
        let is_slow = now < self.slow_until;
        let until = began + if is_slow { LONG_LEASE } else { SHORT_LEASE };
        if self.holder == Some(self.own) && until >= now + LIFETIME_MIN {
            self.lease = self.address.map(|address| AddressLease { address, until });
        }
    }

    /// Runs after each step of the control plane.
    pub(crate) fn step(
        &mut self,
        now: Instant,
        view: &View,
        status: impl FnOnce() -> Status,
    ) -> Option<Action> {
        self.follow(now, view);
        self.choose_lease_length(now);
        self.lease
            .take_if(|lease| lease.until <= now || Some(lease.address) != self.address);
        if now < self.next_wakeup()? {
            return None;
        }
        self.next_check = now + CHECK_INTERVAL;
        if self.holder == Some(self.own) {
            return self.renew(now);
        }
        let status = status();
        let leads = status.leader? == self.own.member;
        let wanted = match self.holder {
            Some(holder) if holder.member != self.own.member => {
                // The leader goes on supervising while it waits to displace the holder. After a
                // gap, a single check would count as a long silence.
                let supervised = if leads {
                    self.supervise(now, holder, &status)
                } else {
                    Some(holder)
                };
                match supervised {
                    Some(holder) if self.outranks(now, holder) => Some(self.displace(now, holder)),
                    unchanged => unchanged,
                }
            }
            own_or_free if self.is_candidate && self.yields(now) => own_or_free,
            _ if self.is_candidate => Some(self.own),
            // A killed process of this member may have left the address on the interface.
            own if now < self.started + LONG_EXPIRY => own,
            _ => None,
        };
        if wanted == self.holder || now < self.next_write {
            return None;
        }
        self.next_write = now + RETRY_AFTER;
        Some(Action::Write(Transaction {
            preconditions: vec![stored::unchanged(view, RECORD)],
            writes: vec![stored::put(RECORD, &wanted)],
            ..Transaction::default()
        }))
    }

    fn follow(&mut self, now: Instant, view: &View) {
        let settings_revision = view.last_change(&SETTINGS);
        if self.settings_revision != settings_revision {
            self.settings_revision = settings_revision;
            self.address = view.settings().shared_address();
        }
        if self.address.is_none() {
            return;
        }
        let record = view.object(&stored::key(RECORD));
        let record_revision = record.map(|record| record.revision());
        if self.record_revision != record_revision {
            self.record_revision = record_revision;
            self.holder = Holder::of(view);
            self.record_seen = now;
            self.holder_seen = now;
            self.next_write = now;
            self.next_check = now;
        }
    }

    /// Makes the leader look at the holder now, because the previous leader may have been it.
    pub(crate) fn began_to_lead(&mut self, now: Instant) {
        self.next_check = now;
    }

    fn choose_lease_length(&mut self, now: Instant) {
        let is_named = self.holder.is_some_and(|it| it.member == self.own.member);
        if !is_named || !self.is_candidate {
            self.last_prompt = now;
        } else if now >= self.last_prompt + LIFETIME_MIN {
            self.slow_until = now + SLOW_FOR;
        }
        let is_prompt = now >= self.slow_until + LONG_EXPIRY;
        if self.own.is_prompt != is_prompt {
            self.own.is_prompt = is_prompt;
            self.own.candidacy = self.own.candidacy.wrapping_add(1);
        }
    }

    fn renew(&mut self, now: Instant) -> Option<Action> {
        if self.read != Read::Idle {
            return None;
        }
        self.read = Read::Began(now);
        Some(Action::Read)
    }

    /// Whether this member should take the address from another one that is alive.
    fn outranks(&self, now: Instant, holder: Holder) -> bool {
        let is_settled = now >= self.own_changed + OUTRANK_AFTER
            && (holder.is_outranked || now >= self.record_seen + OUTRANK_AFTER);
        self.is_candidate
            && !holder.is_challenged
            && self.own.closed_ports < holder.closed_ports
            && is_settled
    }

    /// Returns what this member makes of a record that it outranks.
    fn displace(&self, now: Instant, holder: Holder) -> Holder {
        // No read has granted a lease since the mark was committed, which was before this member
        // saw it.
        if holder.is_outranked && now >= self.record_seen + holder.expiry() {
            return self.own;
        }
        Holder {
            is_outranked: true,
            ..holder
        }
    }

    /// Whether this member leaves a free record, or its own outranked one, to the others for now.
    fn yields(&self, now: Instant) -> bool {
        let available = match self.holder {
            None => self.record_seen,
            Some(holder) if holder.is_outranked => self.record_seen + holder.expiry(),
            Some(_) => return false,
        };
        self.own.closed_ports > 0 && now < available + YIELD_FOR
    }

    /// Returns what the leader makes of another member's record.
    fn supervise(&mut self, now: Instant, holder: Holder, status: &Status) -> Option<Holder> {
        // A holder whose disk hangs still answers, but none of its reads ends.
        let expected = std::mem::replace(&mut self.expected_index, status.commit);
        let peer = status.peers.iter().find(|peer| peer.id == holder.member);
        if peer.is_some_and(|peer| peer.active && peer.matched >= expected) {
            self.holder_seen = now;
        }
        let is_lost = now >= self.holder_seen + holder.silence_max();
        if holder.is_challenged {
            let expired = self.record_seen + holder.expiry();
            if now < expired {
                self.next_check = self.next_check.min(expired);
                return Some(holder);
            }
            // A holder that is back needs a few more round trips to remove the challenge.
            return (!is_lost).then_some(holder);
        }
        Some(Holder {
            is_challenged: is_lost,
            ..holder
        })
    }
}
