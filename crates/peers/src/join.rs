//! Joining a cluster: the messages of the protocol, and the side of the joining machine.
//! `coracle-server` has the side of the admitting member.
//!
//! The join token holds a secret and the SHA-256 of the authority's certificate. The joining
//! machine checks the certificate first, so it sends nothing to another cluster or to an
//! interceptor.

mod client;

pub use client::{JoinOptions, join};

use coracle_credentials::identity::IdentityFiles;
use coracle_engine::MemberRecord;
use coracle_raft::MemberId;
use coracle_replica::member_file::WorkerCertificates;
use serde::{Deserialize, Serialize};

/// A machine's request to join.
#[derive(Debug, Deserialize, Serialize)]
pub struct Application {
    /// The token's part behind `::`.
    pub credential: String,
    /// The requested name of its node.
    pub name: String,
    /// Where it listens.
    pub addresses: Vec<String>,
    /// A certificate signing request, PEM. It proves that the machine has its key.
    pub request: String,
    /// Whether it joins as a worker.
    pub worker: bool,
}

/// The answer to an admitted machine.
#[derive(Debug, Deserialize, Serialize)]
pub struct Admission {
    pub id: MemberId,
    /// The requested name, or another if that one is taken.
    pub name: String,
    pub members: Vec<MemberRecord>,
    pub grant: Grant,
}

/// The credentials of an admitted machine.
#[derive(Debug, Deserialize, Serialize)]
pub enum Grant {
    /// The cluster's keys.
    Full(IdentityFiles),
    Worker {
        certificates: WorkerCertificates,
        pod_range: Option<(std::net::Ipv4Addr, u8)>,
    },
}
