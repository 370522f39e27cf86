//! Keeps the shared address on this machine's interface while the member has its lease.
//! [`coracle_engine::membership::shared_address`] decides which member that is.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::time::Duration;

use coracle_api::cluster::settings::SETTINGS;
use coracle_api::resources::INGRESSES;
use coracle_engine::Input;
use coracle_engine::membership::life_cycle::ADDRESS_WAIT;
use coracle_engine::membership::shared_address::holder;
use coracle_network::exposure::{Assignment, DRAIN_GRACE, Holding, shared_address};
use coracle_os::task::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{Lan, POLL_INTERVAL};

/// How long another device has to answer for a new address. A phone's radio sleeps between beacons.
const FIRST_PROBE: Duration = Duration::from_millis(1500);
/// The same before each takeover, while clients wait.
const TAKEOVER_PROBE: Duration = Duration::from_millis(120);
/// Broadcasts get lost, so a holder announces the address at this many renewals in a row.
const ANNOUNCEMENTS: u32 = 8;
/// It does so again after this many renewals.
const ANNOUNCEMENT_PERIOD: u32 = 150;
/// How long a stopping holder waits until its clients have heard that their connections have
/// ended. New clients wait meanwhile.
const DRAIN_WAIT: Duration = DRAIN_GRACE.saturating_add(Duration::from_millis(300));
const DRAIN_POLL: Duration = Duration::from_millis(50);

/// Why a member cannot hold the shared address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    #[error("that needs a data directory, and `--listen` with the address 0.0.0.0")]
    NotListening,
    #[error("the address is in none of its known networks")]
    OtherNetwork,
    #[error("the first and the last address of a network are reserved")]
    Reserved,
    #[error("the address is in use")]
    InUse,
    #[error("that needs root, or the capabilities CAP_NET_ADMIN and CAP_NET_RAW")]
    NoPrivilege,
    #[error("that needs Linux")]
    Unsupported,
    #[error("a system call has failed, as its log shows")]
    #[serde(other)]
    Failed,
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::PermissionDenied => Self::NoPrivilege,
            io::ErrorKind::Unsupported => Self::Unsupported,
            _ => {
                tracing::warn!(%error, "cannot hold the shared address");
                Self::Failed
            }
        }
    }
}

impl Lan {
    /// Checks that a new shared address is free, and that this member could hold it.
    pub async fn check_address(&self, address: Ipv4Addr) -> Result<(), Obstacle> {
        let assignment = self.assignment_of(address)?;
        shared_address::remove(&assignment)?;
        probe(&assignment, FIRST_PROBE).await
    }

    /// Gives up the shared address and the name before an orderly stop.
    pub async fn hand_over(&self) {
        self.leaving.cancel();
        self.until_released().await;
    }

    /// Gives up the shared address until [`Self::wake_up`].
    pub async fn hand_over_for_sleep(&self) {
        self.is_asleep.send_replace(true);
        self.until_released().await;
    }

    /// Makes the member a candidate for the shared address again.
    pub fn wake_up(&self) {
        self.is_asleep.send_replace(false);
    }

    async fn until_asleep_is(&self, wanted: bool) {
        let mut is_asleep = self.is_asleep.subscribe();
        // This cannot fail, because `self` owns the sender.
        drop(is_asleep.wait_for(|is_asleep| *is_asleep == wanted).await);
    }

    async fn until_released(&self) {
        let mut views = self.replica.views.clone();
        let released = views.wait_for(|view| holder(view) != Some(self.network.me));
        // If this fails, the lease expires.
        let _ = timeout(ADDRESS_WAIT, released).await;
    }

    pub(super) async fn hold_address(&self) {
        if self.replica.is_worker {
            return;
        }
        let views = &self.replica.views;
        while !self.leaving.is_cancelled() {
            let seen = self.replica.view().last_change(&SETTINGS);
            let obstacle = match self.shared_address() {
                Some(address) => self.stand_for(address).await.err(),
                None => None,
            };
            *self.obstacle.lock() = obstacle;
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                Ok(()) = views.wake_when(move |view| view.last_change(&SETTINGS) != seen) => {}
            }
            self.until_asleep_is(false).await;
        }
    }

    fn assignment_of(&self, address: Ipv4Addr) -> Result<Assignment, Obstacle> {
        if !self.listening.ip().is_unspecified() {
            return Err(Obstacle::NotListening);
        }
        let ip = IpAddr::V4(address);
        let mut networks = self.local_networks();
        if networks.iter().any(|network| network.own.contains(&ip)) {
            return Err(Obstacle::InUse);
        }
        networks.retain(|network| !self.exposure.closed.borrow().contains(network));
        let network = networks.into_iter().find(|it| it.range.contains(ip));
        let network = network.ok_or(Obstacle::OtherNetwork)?;
        let host_bits = Ipv4Addr::BITS - u32::from(network.range.prefix);
        if address == network.range.network || address.to_bits().trailing_ones() >= host_bits {
            return Err(Obstacle::Reserved);
        }
        Ok(Assignment {
            address,
            interface: network.interface,
        })
    }

    /// Is a candidate for an address, until the setting or the network changes, the member stops or
    /// the machine sleeps.
    async fn stand_for(&self, address: Ipv4Addr) -> Result<(), Obstacle> {
        let assignment = self.assignment_of(address)?;
        // This checks the privilege, and cleans up after a killed process.
        shared_address::remove(&assignment)?;
        // Without this probe, the members would keep passing on an address that is in use.
        match probe(&assignment, TAKEOVER_PROBE).await {
            Err(Obstacle::InUse) if holder(&self.replica.view()).is_some() => {}
            result => result?,
        }
        *self.obstacle.lock() = None;
        let control_loop = &self.replica.control_loop;
        let closed = self.closed_ports();
        control_loop.send(Input::ClosedPorts(closed)).await;
        control_loop.send(Input::CanHoldAddress(true)).await;
        let ended = tokio::select! {
            ended = self.follow_leases(&assignment) => ended,
            ended = self.until_reassigned(&assignment) => ended,
            () = self.drain_when_leaving(address) => Ok(()),
            never = self.report_closed_ports(closed) => match never {},
        };
        control_loop.send(Input::CanHoldAddress(false)).await;
        // The reply comes after that input, so the next candidacy cannot see a lease of this one.
        self.replica.status().await;
        ended
    }

    /// Tells the control loop whenever the number of closed ports changes.
    async fn report_closed_ports(&self, mut reported: u32) -> ! {
        loop {
            sleep(POLL_INTERVAL).await;
            let closed = self.closed_ports();
            if std::mem::replace(&mut reported, closed) != closed {
                let input = Input::ClosedPorts(closed);
                self.replica.control_loop.send(input).await;
            }
        }
    }

    /// Counts the Services and the Ingress listeners that clients would not reach on this machine.
    fn closed_ports(&self) -> u32 {
        /// One for HTTP, and one for HTTPS.
        const INGRESS_LISTENERS: usize = 2;

        let listeners = self.ports.listeners().borrow().clone();
        let services = listeners.services.map_or(0, |tried| tried.closed.len());
        // A listener that is switched off serves no client either.
        let ingress = if self.replica.view().count(&INGRESSES, None) == 0 {
            0
        } else {
            let all = listeners.ingress.iter().flat_map(|state| &state.listeners);
            INGRESS_LISTENERS.saturating_sub(all.filter(|it| it.error.is_none()).count())
        };
        u32::try_from(services + ingress).unwrap_or(u32::MAX)
    }

    /// Waits until the setting or the machine's networks have changed.
    async fn until_reassigned(&self, assignment: &Assignment) -> Result<(), Obstacle> {
        let address = assignment.address;
        while self.shared_address() == Some(address) && self.assignment_of(address)? == *assignment
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Has the address whenever this member has a lease, until the control loop ends.
    async fn follow_leases(&self, assignment: &Assignment) -> Result<(), Obstacle> {
        let address = assignment.address;
        let mut leases = self.replica.address_leases();
        let mut held: Option<Held<'_>> = None;
        loop {
            let has_lease = leases.borrow_and_update().is_some();
            if has_lease && held.is_none() {
                probe(assignment, TAKEOVER_PROBE).await?;
                held = Some(Held {
                    lan: self,
                    assignment,
                    renewals: 0,
                });
            }
            let lease = leases.borrow().filter(|lease| lease.address == address);
            match (lease, &mut held) {
                (Some(lease), Some(held)) => held.renew(lease.until)?,
                _ => held = None,
            }
            if leases.changed().await.is_err() {
                return Ok(());
            }
        }
    }

    async fn drain_when_leaving(&self, address: Ipv4Addr) {
        let sleeping = self.until_asleep_is(true);
        self.leaving.run_until_cancelled(sleeping).await;
        let is_serving = *self.exposure.holding.borrow() == Holding::Serving;
        if is_serving {
            let _ = timeout(DRAIN_WAIT, self.drain(address)).await;
        }
    }

    /// Waits until the address has no clients. A TCP connection cannot move to another machine.
    async fn drain(&self, address: Ipv4Addr) {
        self.exposure
            .holding
            .send_replace(Holding::Draining(address));
        loop {
            sleep(DRAIN_POLL).await;
            let has_clients = spawn_blocking(move || shared_address::has_clients(address));
            if matches!(has_clients.await, Ok(Ok(false))) {
                return;
            }
        }
    }
}

async fn probe(assignment: &Assignment, wait: Duration) -> Result<(), Obstacle> {
    let assignment = assignment.clone();
    let is_in_use = spawn_blocking(move || shared_address::is_in_use(&assignment, wait));
    if is_in_use.await.map_err(|_| Obstacle::Failed)?? {
        return Err(Obstacle::InUse);
    }
    Ok(())
}

/// The address on this machine's interface. Dropping it removes the address.
struct Held<'a> {
    lan: &'a Lan,
    assignment: &'a Assignment,
    renewals: u32,
}

impl Held<'_> {
    fn renew(&mut self, until: coracle_base::Instant) -> io::Result<()> {
        let lifetime = until.saturating_since(self.lan.replica.now().mono);
        let seconds = u32::try_from(lifetime.as_secs()).ok();
        let Some(seconds) = seconds.and_then(NonZeroU32::new) else {
            return Ok(());
        };
        shared_address::add(self.assignment, seconds)?;
        if self.renewals == 0 {
            tracing::info!(address = %self.assignment.address, "this member holds the shared address");
            self.lan.exposure.holding.send_replace(Holding::Serving);
        }
        if self.renewals % ANNOUNCEMENT_PERIOD < ANNOUNCEMENTS {
            let assignment = self.assignment.clone();
            drop(spawn_blocking(move || {
                if let Err(error) = shared_address::announce(&assignment) {
                    tracing::warn!(%error, "cannot announce the shared address");
                }
            }));
        }
        self.renewals = self.renewals.wrapping_add(1);
        Ok(())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        match shared_address::remove(self.assignment) {
            Ok(()) => tracing::info!("this member no longer holds the shared address"),
            Err(error) => tracing::warn!(%error, "the shared address stays until it expires"),
        }
        self.lan.exposure.holding.send_replace(Holding::Nothing);
    }
}
