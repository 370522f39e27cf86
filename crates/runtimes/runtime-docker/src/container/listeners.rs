//! Finds out when a container begins to listen, and which of its TCP ports listen only on the pod's
//! loopback interface.
//!
//! It reads the kernel's socket tables below `/proc/PID/net`, which needs no privilege. It finds
//! nothing if the Engine's processes are not visible, as with an Engine in a virtual machine.
//!
//! To print a table, the kernel walks through the hash table of the whole machine's connections,
//! which takes milliseconds. Its counts of a pod's sockets cost nearly nothing.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use coracle_runtime::{ContainerId, LOOPBACK_PORTS_MAX, RuntimeEvent};
use tokio::time::Instant;

use super::process::{self, Process};
use crate::shared::{Scan, Shared, State, Tracked};

/// The most listeners that are read from one table.
const LISTENERS_MAX: usize = 1024;
/// How often the tables are read while the numbers of sockets stay the same. A listener may have
/// taken the place of another socket.
const RESCAN_INTERVAL: Duration = Duration::from_mins(1);
/// How long a new container's ports are watched. After that, the agent counts it as ready anyway.
const START_WATCH: Duration = Duration::from_secs(1);
const START_POLL: Duration = Duration::from_millis(25);
/// The state `TCP_LISTEN` in a table.
const LISTENING: &str = "0A";

/// Reports each running container whose ports have changed since the last call.
pub(crate) async fn report(shared: &Shared) {
    // An earlier call may still be waiting for a slow Engine.
    let (Ok(docker), Ok(mut listeners)) = (shared.engine.client(), shared.listeners.try_lock())
    else {
        return;
    };
    let mut before = std::mem::take(&mut *listeners);
    for (id, tracked) in shared.all() {
        if tracked.state != State::Running {
            continue;
        }
        let mut known = before.remove(&id).unwrap_or_default();
        let last = known.last_scan;
        let scanning = process::read(&docker, &tracked, move |process| scan(process, last));
        if let Some((scan, found)) = scanning.await {
            known.last_scan = Some(scan);
            let ports = only_on_loopback(found.into_iter());
            if ports != known.reported {
                known.reported.clone_from(&ports);
                let id = id.clone();
                shared.emit(RuntimeEvent::LoopbackPorts { id, ports });
            }
        }
        listeners.insert(id, known);
    }
}

/// Reads the listeners, unless nothing suggests that they have changed since the last scan.
fn scan(process: &Process, last: Option<Scan>) -> Option<(Scan, Vec<SocketAddr>)> {
    let count = |(file, prefix)| {
        let text = fs::read_to_string(process.directory.join(file)).ok()?;
        let (_, rest) = text.split_once::<&str>(prefix)?;
        rest.split_whitespace().next()?.parse().ok()
    };
    let sockets = [
        ("net/sockstat", "TCP: inuse"),
        ("net/sockstat6", "TCP6: inuse"),
    ]
    .map(count);
    let at = Instant::now();
    let is_due = last.is_none_or(|last| last.sockets != sockets || at >= last.at + RESCAN_INTERVAL);
    is_due.then(|| (Scan { at, sockets }, read(process)))
}

/// Reports when a container that has just started listens on all its [`Tracked::awaited_ports`].
pub(crate) fn watch_start(
    shared: &Arc<Shared>,
    docker: &Docker,
    id: ContainerId,
    tracked: Tracked,
) {
    if tracked.awaited_ports.is_empty() {
        return;
    }
    let shared = Arc::clone(shared);
    let docker = docker.clone();
    coracle_os::task::spawn(async move {
        let waiting = tokio::time::timeout(START_WATCH, until_listening(&docker, &tracked));
        if waiting.await == Ok(Some(())) {
            shared.emit(RuntimeEvent::Listening { id });
        }
    });
}

/// Returns `None` if the container's sockets cannot be read.
async fn until_listening(docker: &Docker, tracked: &Tracked) -> Option<()> {
    loop {
        let found = process::read(docker, tracked, |process| Some(read(process))).await?;
        let is_open = |port: &u16| {
            found
                .iter()
                .any(|at| at.port() == *port && !at.ip().is_loopback())
        };
        if tracked.awaited_ports.iter().all(is_open) {
            return Some(());
        }
        tokio::time::sleep(START_POLL).await;
    }
}

fn read(process: &Process) -> Vec<SocketAddr> {
    // A kernel without IPv6 lacks the second table.
    let tables = ["net/tcp", "net/tcp6"].map(|table| File::open(process.directory.join(table)));
    let listeners = tables.into_iter().flatten().flat_map(|table| {
        // A table has a header, then the listeners, and then any number of connections.
        let lines = BufReader::new(table).lines().skip(1);
        let listeners = lines.map_while(|line| listener(&line.ok()?));
        listeners.take(LISTENERS_MAX)
    });
    listeners.collect()
}

/// Parses a line such as `0: 0100007F:1F90 00000000:0000 0A ...`.
fn listener(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    if fields.nth(1)? != LISTENING {
        return None;
    }
    // The kernel prints each 32-bit word of an address in the machine's byte order.
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(address.to_canonical(), port))
}

fn only_on_loopback(listeners: impl Iterator<Item = SocketAddr>) -> Vec<u16> {
    /// The Engine's own resolver listens here in every container.
    const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
    let mut hidden = BTreeSet::new();
    let mut reachable = BTreeSet::new();
    for at in listeners.filter(|at| at.ip() != RESOLVER) {
        if at.ip().is_loopback() {
            hidden.insert(at.port());
        } else {
            reachable.insert(at.port());
        }
    }
    let ports = hidden.difference(&reachable).copied();
    ports.take(LOOPBACK_PORTS_MAX).collect()
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_tables_are_read_again_when_the_number_of_sockets_changes_or_time_has_passed() {
        let directory = tempfile::tempdir().unwrap();
        let net = directory.path().join("net");
        fs::create_dir(&net).unwrap();
        fs::write(
            net.join("tcp"),
            "header\n0: 0100007F:0050 00000000:0000 0A\n",
        )
        .unwrap();
        let process = Process {
            directory: directory.path().into(),
            cgroups: String::new(),
        };
        let (mut last, found) = scan(&process, None).unwrap();
        assert_eq!(found, [SocketAddr::from(([127, 0, 0, 1], 80))]);
        for (file, counts) in [
            ("sockstat", "sockets: used 3\nTCP: inuse 1 orphan 0 tw 0\n"),
            ("sockstat6", "TCP6: inuse 1\nUDP6: inuse 0\n"),
        ] {
            fs::write(net.join(file), counts).unwrap();
            (last, _) = scan(&process, Some(last)).unwrap();
            assert!(scan(&process, Some(last)).is_none());
        }
        tokio::time::advance(RESCAN_INTERVAL).await;
        assert!(scan(&process, Some(last)).is_some());
    }

    #[test]
    fn a_port_counts_if_all_of_its_listeners_are_on_loopback() {
        let table = "
            0: 0100007F:1F90 00000000:0000 0A
            1: 0100007F:0050 00000000:0000 0A
            2: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A
            3: 00000000000000000000000001000000:0BB8 00000000000000000000000000000000:0000 0A
            4: 0000000000000000FFFF00000100007F:0BB9 00000000000000000000000000000000:0000 0A
            5: 0B00007F:9C41 00000000:0000 0A
            6: 0100007F:D431 0100007F:1F90 01";
        let ports = only_on_loopback(table.lines().filter_map(listener));
        assert_eq!(ports, [3000, 3001, 8080]);
    }
}
