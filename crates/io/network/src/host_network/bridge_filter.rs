//! Lets the host's rules see the packets between containers on one bridge, which policies need.
//!
//! That takes the kernel's module `br_netfilter`. Docker has loaded it and turned it on for all
//! bridges until version 27.2, and later versions do neither.

use std::io;
use std::path::Path;

use super::privileged::{HostCommand, Privileged};
use crate::Range;

/// The module's switch for all bridges. It exists only while the module is loaded.
const SYSCTL: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";

/// Why policies cannot apply between the containers of a node.
#[derive(Debug, thiserror::Error)]
pub enum Unfiltered {
    #[error(
        "a NetworkPolicy between containers needs the kernel's module br_netfilter: run `sudo modprobe br_netfilter`, \
         and add that name to /etc/modules-load.d/coracle.conf for the next boot"
    )]
    NoModule,
    #[error(
        "a NetworkPolicy between containers needs a filter on their bridge ({0}): run \
         `sudo sysctl net.bridge.bridge-nf-call-iptables=1`"
    )]
    TurnedOff(io::Error),
}

pub(super) fn is_on_for_all() -> bool {
    std::fs::read_to_string(SYSCTL).is_ok_and(|text| text.trim() == "1")
}

/// Turns the filter on for these bridges, unless it is on for all.
pub(super) async fn ensure(privileged: &Privileged, bridges: &[Range]) -> Result<(), Unfiltered> {
    let is_loaded = || Path::new(SYSCTL).exists();
    if !is_loaded() {
        if let Err(error) = privileged.execute(HostCommand::LoadBridgeFilter).await {
            tracing::debug!(%error, "cannot load br_netfilter");
        }
        if !is_loaded() {
            return Err(Unfiltered::NoModule);
        }
    }
    if is_on_for_all() {
        return Ok(());
    }
    for bridge in bridges {
        let filtered = privileged.execute(HostCommand::FilterBridge(*bridge));
        filtered.await.map_err(Unfiltered::TurnedOff)?;
    }
    Ok(())
}
