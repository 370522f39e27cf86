//! Both sides of joining a cluster: the admitting member and the joining machine.
//!
//! The join token holds a secret and the SHA-256 of the authority's certificate. The joining
//! machine checks the certificate first, so it sends nothing to another cluster or to an
//! interceptor.

mod client;
mod gate;
mod token;

pub(crate) use client::{JoinOptions, join};
pub(crate) use gate::Gate;
pub(crate) use token::{create, list, revoke, sweep};

use coracle_engine::MemberRecord;
use coracle_raft::MemberId;
use serde::{Deserialize, Serialize};

use crate::identity::IdentityFiles;
use crate::member_file::WorkerCertificates;

/// Where the authority's certificate is read, and where a machine asks to join.
pub(crate) const CA_PATH: &str = "/coracle/v1/ca";
pub(crate) const JOIN_PATH: &str = "/coracle/v1/join";

/// A machine's request to join.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Application {
    /// The token's part behind `::`.
    credential: String,
    /// The requested name of its node.
    name: String,
    /// Where it listens.
    addresses: Vec<String>,
    /// A certificate signing request, PEM. It proves that the machine has its key.
    request: String,
    /// Whether it joins as a worker.
    worker: bool,
}

/// The answer to an admitted machine.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Admission {
    id: MemberId,
    /// The requested name, or another if that one is taken.
    name: String,
    members: Vec<MemberRecord>,
    grant: Grant,
}

/// The credentials of an admitted machine.
#[derive(Debug, Deserialize, Serialize)]
enum Grant {
    /// The cluster's keys.
    Full(IdentityFiles),
    Worker {
        certificates: WorkerCertificates,
        pod_range: Option<(std::net::Ipv4Addr, u8)>,
    },
}

#[cfg(test)]
mod tests;
