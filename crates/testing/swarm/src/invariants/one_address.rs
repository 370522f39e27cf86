//! The shared address is on at most one machine, whether or not its process runs.

use coracle_raft::MemberId;

use super::{Broken, Checked};

pub(crate) fn check(holders: &[MemberId]) -> Checked {
    if holders.len() <= 1 {
        return Ok(());
    }
    Err(Broken {
        property: "at most one machine has the shared address",
        violation: format!("it is on {holders:?}"),
    })
}
