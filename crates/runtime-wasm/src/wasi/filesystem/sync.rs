//! The calls that sync a file or a directory.
//!
//! The node implements them for two reasons: a mount's meter must see them, and wasmtime refuses to
//! sync a directory for WASI 0.1.

use std::fs::File;
use std::io;
use std::sync::Arc;

use coracle_sandbox::usage::{Meter, SyncScope};
use wasmtime::component::LinkerInstance;
use wasmtime_wasi::filesystem::Descriptor;

use super::changes::Metered;
use super::{Handle, file_of, metered, run_operation, wasi2_code, wasi3_code};
use crate::container::guest::Guest;
use crate::wasi::host_function::Define as _;

/// A sync that a guest has requested.
pub(super) struct SyncCall {
    file: Arc<File>,
    meter: Meter,
    scope: SyncScope,
}

impl SyncCall {
    pub(super) fn new(metered: &Metered, descriptor: &Descriptor, scope: SyncScope) -> Self {
        let meter = match metered {
            Metered::Directory(meter) => meter.clone().unwrap_or_default(),
            Metered::File(file) => file.meter().clone(),
        };
        Self {
            file: Arc::clone(file_of(descriptor)),
            meter,
            scope,
        }
    }

    fn of_component(guest: &mut Guest, file: &Handle, scope: SyncScope) -> wasmtime::Result<Self> {
        let (metered, descriptor) = metered(guest, file)?;
        Ok(Self::new(metered, descriptor, scope))
    }

    /// Waits for a virtual disk. This comes before [`Self::execute`], so that a crash in the
    /// meantime can still lose the data.
    pub(super) async fn wait(&self) {
        let delay = self.meter.sync_delay();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    /// Blocks on disk I/O.
    pub(super) fn execute(&self) -> io::Result<()> {
        self.meter.sync(&self.file, self.scope)
    }
}

/// Adds `sync` and `sync-data` of WASI 0.2.
pub(super) fn add_wasi2(types: &mut LinkerInstance<'_, Guest>) -> wasmtime::Result<()> {
    macro_rules! link {
        ($name:literal, $scope:expr) => {
            types.define_async($name, |mut store, (file,): (Handle,)| {
                Box::new(async move {
                    let call = SyncCall::of_component(store.data_mut(), &file, $scope)?;
                    call.wait().await;
                    let synced =
                        run_operation(store.data_mut(), wasi2_code, |_| Ok(call.execute()?));
                    let delay = store.data().after_sync();
                    delay.await;
                    synced
                })
            })
        };
    }
    link!("[method]descriptor.sync", SyncScope::All)?;
    link!("[method]descriptor.sync-data", SyncScope::Data)
}

/// Adds `sync` and `sync-data` of WASI 0.3.
pub(super) fn add_wasi3(types: &mut LinkerInstance<'_, Guest>) -> wasmtime::Result<()> {
    macro_rules! link {
        ($name:literal, $scope:expr) => {
            types.define_concurrent($name, |store, (file,): (Handle,)| {
                Box::pin(async move {
                    let call = store.with(|mut store| {
                        SyncCall::of_component(store.data_mut(), &file, $scope)
                    })?;
                    call.wait().await;
                    let synced = store.with(|mut store| {
                        run_operation(store.data_mut(), wasi3_code, |_| Ok(call.execute()?))
                    });
                    let delay = store.with(|mut store| store.data_mut().after_sync());
                    delay.await;
                    synced
                })
            })
        };
    }
    link!("[method]descriptor.sync", SyncScope::All)?;
    link!("[method]descriptor.sync-data", SyncScope::Data)
}
