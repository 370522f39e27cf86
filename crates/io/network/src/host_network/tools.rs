//! The programs that change the host's network: `nft` for the table, `ip` for the routes, and
//! `iptables-nft` for the queue and the firewall.
//!
//! Using these programs instead of netlink has two advantages. The kernel applies a rules file
//! atomically, and an administrator can read the same text with the same program.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::queue;
use super::ruleset::TABLE;
use crate::Range;

/// The protocol number that identifies Coracle's routes. It is not listed in
/// `/etc/iproute2/rt_protos`.
const ROUTE_PROTOCOL: &str = "67";
/// The name prefix of nodes' bridges; their first address follows in eight hexadecimal digits
/// (`runtime-docker`).
const BRIDGE: &str = "coracle";
/// The chains that see the packets of containers, and those of the host.
const QUEUE_CHAINS: [&str; 2] = ["PREROUTING", "OUTPUT"];
/// The directories of system tools.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];
/// The capability to change the network (`CAP_NET_ADMIN` of `capability.h`).
const CAP_NET_ADMIN: u32 = 12;

/// Whether this process may change the host's network.
pub(super) fn is_privileged() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective
        .and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok())
        .unwrap_or(0);
    bits & (1 << CAP_NET_ADMIN) != 0
}

/// Locates a program. System tools are often missing from a user's `PATH`.
fn find(program: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    let mut found = directories.map(|directory| directory.join(program));
    found
        .find(|path| path.is_file())
        .unwrap_or_else(|| PathBuf::from(program))
}

async fn run(program: &str, arguments: &[&str], input: Option<&str>) -> io::Result<String> {
    // Pass the full path. To search a different `PATH`, the standard library would fork this large
    // process instead of spawning.
    let mut command = Command::new(find(program));
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot run {program}, which the host's network needs: {error}; install it, as with `sudo apt install nftables iproute2 iptables`"),
        )
    })?;
    if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
        stdin.write_all(input.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "{program} {}: {}",
            arguments.join(" "),
            stderr.trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Replaces the table.
pub(super) async fn apply(rules: &str) -> io::Result<()> {
    run("nft", &["-f", "-"], Some(rules)).await.map(drop)
}

/// Lists the table as the kernel has it. Fails if the table does not exist.
pub(super) async fn listed() -> io::Result<String> {
    run("nft", &["list", "table", "inet", TABLE], None).await
}

/// A rule in one of iptables' tables.
struct Rule {
    table: &'static str,
    /// The chain, the matches and the target.
    words: String,
}

impl Rule {
    /// Sends marked packets to the queue. Some kernels have iptables' target and lack nftables'
    /// `queue`.
    fn queue(chain: &str) -> Self {
        let mark = queue::QUEUED;
        let number = queue::NUMBER;
        Self {
            table: "raw",
            words: format!(
                "{chain} -m mark --mark {mark} -j NFQUEUE --queue-num {number} --queue-bypass"
            ),
        }
    }

    /// Lets the redirected traffic of containers through ufw, as firewalld does by itself. An
    /// `accept` in Coracle's own table would not keep another table from dropping it.
    fn firewall() -> Self {
        Self {
            table: "filter",
            words: format!("INPUT -i {BRIDGE}+ -m conntrack --ctstate DNAT -j ACCEPT"),
        }
    }

    async fn run(&self, verb: &str) -> io::Result<()> {
        let mut words = vec!["-t", self.table, verb];
        words.extend(self.words.split(' '));
        run("iptables-nft", &words, None).await.map(drop)
    }

    async fn ensure(&self) -> io::Result<()> {
        if self.run("--check").await.is_err() {
            self.run("--insert").await?;
        }
        Ok(())
    }
}

/// Adds the rules for the firewall and the queue. An error is about the queue.
pub(super) async fn add_queue_rules() -> io::Result<()> {
    // Most machines need no such rule, and the check of containers notices if this one does.
    if let Err(error) = Rule::firewall().ensure().await {
        tracing::debug!(%error, "cannot let containers through the firewall");
    }
    for rule in QUEUE_CHAINS.map(Rule::queue) {
        rule.ensure().await?;
    }
    Ok(())
}

/// Removes the table and the rules in iptables.
pub(super) async fn remove() -> io::Result<()> {
    for rule in QUEUE_CHAINS
        .map(Rule::queue)
        .into_iter()
        .chain([Rule::firewall()])
    {
        // Errors are harmless, because a leftover rule matches nothing without the table.
        let _ = rule.run("--delete").await;
    }
    run("nft", &["delete", "table", "inet", TABLE], None)
        .await
        .map(drop)
}

/// Adds a local route for a range. The host sends from its own address, not from the destination
/// address.
pub(super) async fn add_route(range: Range) -> io::Result<()> {
    change_route("replace", range, &["src", "127.0.0.1"]).await
}

/// Removes the local route for a range.
pub(super) async fn remove_route(range: Range) -> io::Result<()> {
    change_route("del", range, &[]).await
}

async fn change_route(change: &str, range: Range, more: &[&str]) -> io::Result<()> {
    let range = range.to_string();
    let route = [
        "route",
        change,
        "local",
        &range,
        "dev",
        "lo",
        "table",
        "main",
        "proto",
        ROUTE_PROTOCOL,
    ];
    run("ip", &[&route[..], more].concat(), None)
        .await
        .map(drop)
}

/// Loads the module that passes bridged packets through the host's rules.
pub(super) async fn load_bridge_filter() -> io::Result<()> {
    if run("modprobe", &["br_netfilter"], None).await.is_ok() {
        return Ok(());
    }
    // That needs root. But the kernel loads the module by itself for its first rule about a bridge's
    // ports, which needs only CAP_NET_ADMIN. This rule has no target, and so no other effect.
    let rule = Rule {
        table: "filter",
        words: "FORWARD -m physdev --physdev-is-bridged".into(),
    };
    rule.run("--append").await?;
    rule.run("--delete").await
}

/// Turns that module on for the bridge of a node. Unlike the sysctl, this leaves the bridges of
/// other programs alone, and works in a helper, whose `/proc/sys` is read-only.
pub(super) async fn filter_bridge(bridge: Range) -> io::Result<()> {
    let routes = routes().await?;
    let to_bridge = routes.iter().find(|route| to(route) == Some(bridge));
    // A bridge that does not exist has no containers, and the start of the first one repeats this.
    let Some(device) = to_bridge.and_then(|route| route["dev"].as_str()) else {
        return Ok(());
    };
    let option = [
        "link",
        "set",
        "dev",
        device,
        "type",
        "bridge",
        "nf_call_iptables",
        "1",
    ];
    run("ip", &option, None).await.map(drop)
}

/// Returns the host's IPv4 routes.
pub(super) async fn routes() -> io::Result<Vec<Value>> {
    let text = run(
        "ip",
        &["-4", "-json", "-details", "route", "show", "table", "main"],
        None,
    )
    .await?;
    serde_json::from_str(&text).map_err(io::Error::from)
}

/// Whether every range is routed to this host.
pub(super) fn are_routed(routes: &[Value], ranges: &[Range]) -> bool {
    ranges.iter().all(|range| {
        routes
            .iter()
            .any(|route| is_ours(route) && to(route) == Some(*range))
    })
}

/// A route that another program or cluster has added.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) to: Range,
    device: String,
}

impl Route {
    /// Whether it leads to the containers of a Coracle node, judging by the interface's name.
    pub(super) fn is_to_bridge(&self) -> bool {
        let suffix = self.device.strip_prefix(BRIDGE).unwrap_or_default();
        suffix.len() == 8 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} dev {}", self.to, self.device)
    }
}

/// Returns the routes into these ranges, except for this cluster's own and those to its `bridges`.
pub(super) fn foreign_routes(routes: &[Value], ranges: &[Range], bridges: &[Range]) -> Vec<Route> {
    let foreign = routes.iter().filter(|route| !is_ours(route));
    let inside = foreign.filter_map(|route| {
        let to = to(route)?;
        let covers = |range: &Range| range.prefix <= to.prefix && range.contains(to.network.into());
        let device = route["dev"].as_str().unwrap_or("?").to_owned();
        (ranges.iter().any(covers) && !bridges.contains(&to)).then_some(Route { to, device })
    });
    inside.collect()
}

fn is_ours(route: &Value) -> bool {
    route["protocol"] == ROUTE_PROTOCOL && route["dev"] == "lo"
}

fn to(route: &Value) -> Option<Range> {
    let text = route["dst"].as_str()?;
    // `ip` prints host routes without a prefix length.
    Range::parse(text).or_else(|| Range::parse(&format!("{text}/32")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_foreign_route_into_the_cluster_is_detected() {
        let range = |text: &str| Range::parse(text).unwrap();
        let ranges = [range("10.42.0.0/16"), range("10.43.0.0/16")];
        let bridges = [range("10.42.1.0/25")];
        let foreign = |routes: &[Value]| {
            foreign_routes(routes, &ranges, &bridges)
                .first()
                .map(ToString::to_string)
        };
        let usual = [
            json!({"dst": "default", "dev": "eth0"}),
            json!({"dst": "10.0.0.0/8", "dev": "vpn0"}),
            json!({"dst": "10.42.1.0/25", "dev": "br-1", "protocol": "kernel"}),
            json!({"type": "local", "dst": "10.42.0.0/16", "dev": "lo", "protocol": "67"}),
            json!({"type": "local", "dst": "10.43.0.0/16", "dev": "lo", "protocol": "67"}),
        ];
        assert_eq!(foreign(&usual), None);
        assert!(are_routed(&usual, &ranges) && !are_routed(&usual[..4], &ranges));
        let other = [json!({"dst": "10.42.0.0/24", "dev": "cni0"})];
        assert_eq!(foreign(&other), Some("10.42.0.0/24 dev cni0".into()));
        assert_eq!(
            foreign(&[json!({"dst": "10.43.0.7", "dev": "eth1"})]),
            Some("10.43.0.7/32 dev eth1".into())
        );
    }
}
