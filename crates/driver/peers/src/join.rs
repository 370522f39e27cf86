//! Joining a cluster: the protocol's messages and the joining machine's side. The admitting
//! member's side is in `coracle-server`.
//!
//! The join token holds a secret and the SHA-256 of the CA certificate. The joining machine checks
//! the certificate first, so it never sends the secret to another cluster or to an interceptor.

mod client;

pub use client::{JoinOptions, join};

use coracle_credentials::identity::IdentityFiles;
use coracle_engine::MemberRecord;
use coracle_member_handle::member_file::WorkerCertificates;
use coracle_raft::MemberId;
use serde::{Deserialize, Serialize};

/// A machine's request to join.
#[derive(Debug, Deserialize, Serialize)]
pub struct Application {
    /// The part of the token after `::`.
    pub credential: String,
    /// The requested node name.
    pub name: String,
    /// The addresses that the machine listens on.
    pub addresses: Vec<String>,
    /// A PEM-encoded certificate signing request, which proves that the machine holds its key.
    pub request: String,
    pub worker: bool,
}

/// The response to an admitted machine.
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
