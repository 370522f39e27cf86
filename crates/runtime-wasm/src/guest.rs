//! The state of one guest instance.

pub(crate) mod environment;

use std::fmt;
use std::sync::Arc;

use wasmtime::{Store, StoreContextMut};
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::{WasiCtxView, WasiView};
use wasmtime_wasi_http::p2::body::{HostOutgoingBody, StreamContext};
use wasmtime_wasi_http::{WasiHttpCtx, WasiHttpCtxView, WasiHttpView};

use crate::account::Account;
use crate::limiter::Limiter;
use crate::platform::Platform;
use crate::sockets::wasi1::Descriptors;
use crate::sockets::{GuestNetwork, Sockets};
use crate::surroundings::Surroundings;

/// The state of an instance.
pub(crate) struct Guest {
    /// WASI 0.1's context, which carries that of 0.2.
    pub(crate) wasi: WasiP1Ctx,
    http: WasiHttpCtx,
    /// The state shared with the container's other instances.
    pub(crate) platform: Arc<Platform>,
    pub(crate) surroundings: Arc<Surroundings>,
    pub(crate) network: GuestNetwork,
    /// The sockets of a core module.
    pub(crate) descriptors: Descriptors,
    memory: Limiter,
    account: Arc<Account>,
    /// The remaining fuel at the last check.
    fuel: u64,
}

impl fmt::Debug for Guest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guest").field("account", &self.account).finish_non_exhaustive()
    }
}

impl WasiView for Guest {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        self.wasi.ctx()
    }
}

impl WasiHttpView for Guest {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        let WasiCtxView { table, .. } = self.wasi.ctx();
        WasiHttpCtxView { hooks: &mut self.network, table, ctx: &mut self.http }
    }
}

impl Guest {
    /// Aborts the unfinished HTTP bodies of WASI 0.2. If they were only dropped with the store, wasmtime would end them as complete.
    pub(crate) fn abort_bodies(&mut self) {
        for body in self.wasi.ctx().table.iter_mut().filter_map(|entry| entry.downcast_mut::<HostOutgoingBody>()) {
            let (unused, _) = HostOutgoingBody::new(StreamContext::Response, None, 1, 1);
            std::mem::replace(body, unused).abort();
        }
    }

    /// Its sockets, on the network of its pod.
    pub(crate) fn sockets(&mut self) -> Sockets<'_> {
        let WasiCtxView { table, .. } = self.wasi.ctx();
        Sockets { net: &self.network, table }
    }
}

/// Charges the instructions since the last look. Running code keeps its count in a register; this reading is only as
/// exact as the account's interval.
pub(crate) fn charge_fuel(mut context: StoreContextMut<'_, Guest>) -> wasmtime::Result<()> {
    if !context.data().account.has_tank() {
        return Ok(());
    }
    let left = context.get_fuel()?;
    let guest = context.data_mut();
    let used = guest.fuel.saturating_sub(left);
    guest.fuel = left;
    guest.account.charge_fuel(used).map_err(wasmtime::Error::new)?;
    Ok(())
}

/// Charges the instructions of an instance's end.
pub(crate) fn charge_last_fuel(store: &Store<Guest>) {
    let guest = store.data();
    if guest.account.has_tank() {
        let left = store.get_fuel().unwrap_or_default();
        // If this exhausts the container's fuel, the next instance finds out.
        let _ = guest.account.charge_fuel(guest.fuel.saturating_sub(left));
    }
}
