//! Starts the servers that clients outside the process reach: ports of Services, Ingresses, the
//! host's network and the DNS.

use std::net::SocketAddr;
use std::sync::Arc;

use coracle_credentials::tls;
use coracle_network::ingress::{self, IngressOptions, IngressTls};
use coracle_network::{Opens, dns, services};
use coracle_replica::{Error, ErrorKind};

use crate::member::{Member, Process};

/// The host that the certificate for hosts without one names. No client trusts it, and no host has
/// the name.
const DEFAULT_HOST: &str = "ingress.coracle.invalid";

/// Returns the address of the DNS, if this member serves it on the machine.
pub(super) async fn start(
    process: &Process,
    member: &mut Member,
) -> Result<Option<SocketAddr>, Error> {
    let settings = &process.settings;
    let plane = Arc::clone(&member.api.data_plane);
    let opens = if process.is_single() {
        Opens::Always
    } else {
        Opens::WhileLeading
    };
    if let Some(address) = settings.node_ports() {
        member.spawn(
            "the ports of Services",
            services::serve(
                Arc::clone(&plane),
                address,
                opens,
                Arc::clone(&process.open_ports),
            ),
        );
    }
    let options = IngressOptions {
        http: settings.ingress_http,
        https: settings.ingress_https,
    };
    // An Ingress needs the keys of its TLS hosts, which a worker must not have.
    if (options.http.is_some() || options.https.is_some()) && !member.api.replica.is_worker {
        let tls = IngressTls {
            provider: tls::server_provider(),
            default: tls::self_signed(DEFAULT_HOST)?,
        };
        let serving = ingress::serve(Arc::clone(&plane), options, tls, opens);
        member.spawn(
            "the sockets of Ingresses",
            serving.map_err(|error| Error::tls(&error))?,
        );
    }
    #[cfg(target_os = "linux")]
    if settings.host_network {
        let holding = coracle_network::host_network::hold(
            Arc::clone(&plane),
            Arc::clone(&process.privileged),
        );
        member.spawn("the host's network", holding);
    } else {
        #[cfg(feature = "docker")]
        if settings.docker.is_some() {
            member.spawn(
                "the host's network",
                coracle_network::host_network::leave_alone(Arc::clone(&plane)),
            );
        }
    }
    // Members of one process would want the same address: the first has it.
    let Some(address) = settings
        .dns_address
        .filter(|_| Some(member.id) == process.members().next())
    else {
        return Ok(None);
    };
    let failed = |source| {
        Error::new(
            ErrorKind::Listen,
            format!("cannot serve the DNS at {address}"),
        )
        .because(source)
    };
    let server = dns::Server::bind(address).await.map_err(failed)?;
    let own = server.address().map_err(failed)?;
    member.spawn("the cluster's DNS", server.serve(plane));
    Ok(Some(own))
}
