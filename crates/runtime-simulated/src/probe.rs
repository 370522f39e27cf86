//! Probes of simulated guests: no guest listens, so every connection is refused, in the words of the kubelet.

use std::net::{IpAddr, SocketAddr};

use coracle_runtime::{ProbeAction, ProbeResult};

/// The result of a probe where no guest listens.
pub(crate) fn unheard(address: IpAddr, action: &ProbeAction) -> ProbeResult {
    let refused = |port: u16| format!("dial tcp {}: connect: connection refused", SocketAddr::new(address, port));
    match action {
        ProbeAction::Http { host: Some(host), .. } | ProbeAction::Tcp { host: Some(host), .. } => {
            ProbeResult::Error(format!("probes of other hosts ({host}) are not simulated"))
        }
        ProbeAction::Http { port, path, https, .. } => {
            let scheme = if *https { "https" } else { "http" };
            let root = if path.starts_with('/') { "" } else { "/" };
            let url = format!("{scheme}://{}{root}{path}", SocketAddr::new(address, *port));
            ProbeResult::Failure(format!("Get \"{url}\": {}", refused(*port)))
        }
        ProbeAction::Tcp { port, .. } => ProbeResult::Failure(refused(*port)),
        ProbeAction::Grpc { port, .. } => {
            let at = SocketAddr::new(address, *port);
            ProbeResult::Failure(format!("error: failed to connect to {at}: {}", refused(*port)))
        }
        ProbeAction::Exec { .. } => {
            let why = "commands in containers are not simulated: exec probes are not supported here";
            ProbeResult::Error(why.to_owned())
        }
    }
}
