//! A member's addresses and the certificates for them. The member checks them regularly, because
//! laptops move.
//!
//! When an address changes, the API server gets a new certificate and the member list is updated.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_api::Revision;
use coracle_api::cluster::settings::SETTINGS;
use coracle_credentials::tls::{CertificateAuthority, ServerCertificate};
use coracle_disk::DataDirectory;
use coracle_engine::MemberRecord;
use coracle_engine::worker::Call;
use coracle_member_handle::Error;
use coracle_member_handle::member_file::MemberFile;
use coracle_member_handle::replica::Replica;
use coracle_os::watch;
use coracle_raft::MemberId;
use coracle_store::View;
use rcgen::SanType;

use super::{addresses, names, with_port};
use crate::Network;

/// The interval between checks of the machine's addresses.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A member's addresses and certificates.
#[expect(missing_debug_implementations, reason = "it holds the server's key")]
pub struct Presence {
    id: MemberId,
    listening: SocketAddr,
    /// The address of the API server's own Service.
    service: IpAddr,
    addresses: Vec<IpAddr>,
    /// The shared address, which the certificate covers whether or not this member holds it.
    shared: Option<Ipv4Addr>,
    pub certificate: Arc<ServerCertificate>,
    network: Option<Arc<Network>>,
    /// The file that lists the known members for the next start.
    member_file: Option<(DataDirectory, MemberFile)>,
}

impl Presence {
    /// Creates the presence of a member that listens on `listening`. Its certificate covers
    /// `extra_names` in addition to its addresses.
    pub fn new(
        ca: CertificateAuthority,
        network: Option<Arc<Network>>,
        member_file: Option<(DataDirectory, MemberFile)>,
        id: MemberId,
        listening: SocketAddr,
        service_network: Ipv4Addr,
        extra_names: &[SanType],
    ) -> Result<Self, Error> {
        // By convention, the `kubernetes` Service has the first address of the Service range.
        let service = IpAddr::V4(Ipv4Addr::from(u32::from(service_network) + 1));
        let addresses = addresses(listening.ip());
        let certificate =
            ServerCertificate::new(ca, extra_names, &names(&addresses, listening, service))?;
        Ok(Self {
            id,
            listening,
            service,
            addresses,
            shared: None,
            certificate,
            network,
            member_file,
        })
    }

    /// Keeps the certificate and the member list up to date with the machine's addresses until the
    /// member stops.
    pub async fn run(mut self, replica: Arc<Replica>, node_address: watch::Sender<Option<IpAddr>>) {
        let views = replica.views.clone();
        let mut seen = Revision(0);
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Ok(()) = views.wake_when(move |view| view.last_change(&SETTINGS) != seen) => {}
                () = replica.shutdown.cancelled() => return,
            }
            let addresses = addresses(self.listening.ip());
            let moved = addresses != self.addresses;
            seen = replica.view().last_change(&SETTINGS);
            let shared = replica.view().settings().shared_address();
            if moved || shared != self.shared || self.certificate.is_due(replica.now().wall) {
                self.addresses = addresses;
                self.shared = shared;
                self.renew();
                if moved {
                    node_address.send_replace(self.addresses.first().copied());
                }
            }
            if self.network.is_some() {
                self.publish_addresses(&replica).await;
                self.remember(&replica.view());
            }
        }
    }

    fn renew(&self) {
        let mut names = names(&self.addresses, self.listening, self.service);
        names.extend(self.shared.map(IpAddr::V4));
        match self.certificate.renew(&names) {
            Ok(()) => {
                tracing::info!(addresses = ?self.addresses, "renewed the certificate");
            }
            Err(error) => tracing::error!(%error, "cannot renew the certificate"),
        }
    }

    /// Stores the member list next to the log, so that a member that is waiting for a majority on
    /// startup can name the missing members.
    fn remember(&mut self, view: &View) {
        let Some((directory, member_file)) = &mut self.member_file else {
            return;
        };
        let members = MemberRecord::all(view);
        let mut forwarded = member_file.forwarded.clone();
        let working = self
            .network
            .iter()
            .flat_map(|network| network.working_addresses());
        forwarded.extend(working.map(|(member, address)| (member.0, address)));
        // Store only the working addresses that the member list does not already have.
        forwarded.retain(|id, address| {
            members
                .iter()
                .any(|record| record.id.0 == *id && !record.addresses.contains(address))
        });
        if members.is_empty()
            || (member_file.members == members && member_file.forwarded == forwarded)
        {
            return;
        }
        member_file.members = members;
        member_file.forwarded = forwarded;
        if let Err(error) = member_file.write(directory) {
            tracing::warn!(%error, "cannot save the list of members beside the log");
        }
    }

    /// Writes changed addresses into the member list.
    async fn publish_addresses(&self, replica: &Replica) {
        let view = replica.view();
        let Some(mut record) = MemberRecord::find(&view, self.id) else {
            return;
        };
        let addresses = with_port(&self.addresses, self.listening);
        if addresses.is_empty() || record.addresses == addresses {
            return;
        }
        tracing::info!(?addresses, "this member is reached at other addresses now");
        record.addresses = addresses;
        // A worker cannot propose, so it asks a full member. After a failure, the next check tries
        // again.
        let written = match record.update(&view) {
            Some(_) if replica.is_worker => replica.call(Call::Addresses(record.addresses)).await,
            Some(transaction) => replica.propose(transaction).await.map(drop),
            None => Ok(()),
        };
        if let Err(status) = written {
            tracing::debug!(
                error = status.message,
                "cannot update the list of members yet"
            );
        }
    }
}
