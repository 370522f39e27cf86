//! What a member prints at its start: its addresses, and how to use, join and stop it.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::Result;
use coracle::{Cluster, cli};
use coracle_api::typed::ObjectList;
use coracle_routes::table::CreateToken;
use coracle_routes::types::TokenRequest;

use crate::address::print_addresses;
use crate::connection::{self, Connection};
use crate::kubeconfig::{self, Files, Written};
#[cfg(target_os = "linux")]
use crate::member_options::HostNetwork;
use crate::member_options::{Docker, Up};
use crate::terminal::print_line;

/// The lifetime of the join token that the first start prints, in seconds.
const TOKEN_TTL_SECONDS: u64 = 24 * 3600;
/// The file in the data directory that stores that token. It admits machines, so only the user may
/// read it.
const TOKEN_FILE: &str = "invitation.token";

/// Returns the URL at which this machine reaches an API server listening on `address`.
pub(super) fn server_at(address: SocketAddr) -> String {
    let host = if address.ip().is_unspecified() {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    } else {
        address.ip()
    };
    format!("https://{}", SocketAddr::new(host, address.port()))
}

pub(super) fn print_network(up: &Up, cluster: &Cluster) {
    if let Some(address) = cluster.dns_address() {
        print_line(&format!("The cluster's DNS is served at {address}."));
    }
    if up.machine.nodes > 0 {
        print_container_problems(up, cluster);
    }
}

/// Says what keeps containers from working. A user who has no access to an Engine and has asked
/// for none learns that from the first pod that needs one.
#[cfg(target_os = "linux")]
fn print_container_problems(up: &Up, cluster: &Cluster) {
    use std::io::ErrorKind::{NotFound, PermissionDenied};

    let socket = match &up.machine.docker {
        Docker::Off => None,
        Docker::At(path) => Some(path.clone()),
        Docker::Auto => crate::docker::context::socket().ok(),
    };
    let Some(socket) = socket else { return };
    match std::os::unix::net::UnixStream::connect(&socket) {
        Err(error)
            if up.machine.docker == Docker::Auto
                && matches!(error.kind(), NotFound | PermissionDenied) => {}
        Err(error) => print_line(&format!(
            "Containers wait until Docker Engine can be reached at {} ({error}); WebAssembly pods are not affected.",
            socket.display()
        )),
        Ok(_) => {
            if up.network.host == HostNetwork::Auto
                && let Some(reason) = cluster.host_network_missing()
            {
                print_line(&format!(
                    "Only WebAssembly pods reach Services and pods by their addresses: {reason}."
                ));
            }
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn print_container_problems(up: &Up, _cluster: &Cluster) {
    if up.machine.docker == Docker::Auto {
        print_line(crate::args::NO_CONTAINERS);
    }
}

/// Returns the command that stops this process and no other cluster on the machine.
pub(super) fn down_command(up: &Up, data_dir: Option<&Path>, written: Option<&Written>) -> String {
    let files = Files::select(up.selector.kubeconfig.as_deref()).ok();
    let context = written.map(|written| written.context.as_str());
    match (data_dir, written) {
        (None, None) => format!("kill {}", std::process::id()),
        (Some(directory), _) if is_only_default(directory, files.as_ref(), context) => {
            crate::stop::command(None, None, None)
        }
        _ => crate::stop::command(
            data_dir,
            context,
            files.as_ref().map(|files| files.holding(context)),
        ),
    }
}

/// Whether the cluster is where every shell of this user looks first, and no other one is running.
/// Under another `$KUBECONFIG`, a stop without options then refuses rather than stop another.
fn is_only_default(data_dir: &Path, files: Option<&Files>, context: Option<&str>) -> bool {
    let Some(files) = files else {
        return false;
    };
    let has_others = |contexts: Vec<kubeconfig::Context>| {
        let mut others = contexts.iter().filter(|it| Some(&*it.name) != context);
        others.any(|it| it.local_entry().is_some())
    };
    std::env::var_os("XDG_DATA_HOME").is_none()
        && connection::default_data_dir().is_ok_and(|default| default == data_dir)
        && Files::default_file().is_some_and(|default| files.paths() == [default])
        && kubeconfig::contexts(files).is_ok_and(|contexts| !has_others(contexts))
}

/// Prints how other machines can join, if they can reach this one.
pub(super) async fn print_join_command(
    connection: &Connection,
    id: u64,
    address: SocketAddr,
    data_dir: Option<&Path>,
    is_first: bool,
) -> Result<()> {
    if address.ip().is_loopback() {
        return Ok(());
    }
    let members = crate::members::read(connection).await?;
    let own = members.iter().find(|member| member.id == id);
    let reached = own.and_then(|member| member.addresses.first());
    let Some(reached) = reached else {
        print_line("Other machines cannot join: this one has no address that they could reach.");
        return Ok(());
    };
    let Some(token) = startup_token(connection, data_dir, is_first).await? else {
        print_line(&format!(
            "Other machines can join at {reached} with a token from `coracle token create`."
        ));
        return Ok(());
    };
    print_line("To add another machine, run this on it within 24 hours:");
    print_line(&format!("    coracle join {reached} --token {token}"));
    Ok(())
}

/// Returns the join token to print at startup. Only the cluster's first start creates one, so that
/// a restart does not undo a revocation.
async fn startup_token(
    connection: &Connection,
    data_dir: Option<&Path>,
    is_first: bool,
) -> Result<Option<String>> {
    let file = data_dir.map(|directory| directory.join(TOKEN_FILE));
    if !is_first {
        let Some(token) = file.and_then(|file| fs::read_to_string(file).ok()) else {
            return Ok(None);
        };
        return Ok(crate::members::is_valid(connection, token.trim())
            .await?
            .then(|| token.trim().to_owned()));
    }
    let request = TokenRequest {
        ttl_seconds: Some(TOKEN_TTL_SECONDS),
        description: Some("printed by `coracle up`".into()),
        ..TokenRequest::default()
    };
    let token = connection.call(CreateToken, &(), &request).await?.token;
    if let Some(file) = file {
        kubeconfig::write_private(&file, &token)?;
    }
    Ok(Some(token))
}

/// Prints how to reach the cluster's Services and how to use kubectl.
pub(super) async fn print_access_hints(
    connection: &Connection,
    server: &str,
    kubectl: Option<(&Up, &Written)>,
) -> Result<()> {
    let services = connection.get("/api/v1/services").await?;
    for service in ObjectList(&services).items() {
        print_addresses(connection, connection::host_of(server), service).await?;
    }
    let Some((up, Written { context, current })) = kubectl else {
        return Ok(());
    };
    let named = up
        .selector
        .kubeconfig
        .as_ref()
        .map_or_else(String::new, |path| {
            format!(" --kubeconfig {}", cli::shell_word(path))
        });
    match current {
        None => print_line(&format!("Use it: kubectl{named} get pods")),
        Some(current) => {
            print_line(&format!(
                "Use it: kubectl{named} --context {context} get pods"
            ));
            print_line(&format!(
                "The current context is still {current:?}; switch with: kubectl{named} config use-context {context}"
            ));
        }
    }
    Ok(())
}
