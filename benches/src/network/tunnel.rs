//! Sends a GiB from a container of one member to a client at another, through their encrypted
//! tunnel. Over a link like one between two machines, the baseline is a plain connection. On this
//! machine alone, the baseline is two HAProxies.
//!
//! It needs Docker Engine, root, and `ip` and `tc` of Debian's iproute2.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::containers::{NAMESPACE, SOCKET, import, pod, ready, remove};
use crate::load::Api;
use crate::members::{Extras, Member, free_address, joined};
use crate::network::{Proxy, haproxy};
use crate::report::median;
use crate::{Report, Target};

/// The argument that runs the bench binary as the sender, which sends the given number of bytes to
/// each client.
pub const SENDER: &str = "sender";
/// The argument that runs the bench binary as the client on the other host. It reads from an
/// address and prints the elapsed seconds.
pub const READER: &str = "reader";

/// An image with the bench binary and its libraries.
const IMAGE: &str = "coracle.bench/sender:1";
const PROGRAM: &str = "/bin/sender";
const PORT: u16 = 9000;
const NODE_PORT: u16 = 30_081;
const TRANSFER: u64 = 1 << 30;
const ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_mins(5);

/// Each link's rate in `tc` syntax, and its display name.
const LINKS: [(&str, &str); 2] = [("1gbit", "1 Gbit/s"), ("10gbit", "10 Gbit/s")];
/// The addresses on a link.
const HERE: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 1);
const THERE: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 2);

/// The sender's entry point.
pub fn send() -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    let piece = vec![0; 256 << 10];
    for client in listener.incoming() {
        let mut client = client?;
        let pieces = TRANSFER / piece.len() as u64;
        // A client that leaves early reports that itself.
        let _ = (0..pieces).try_for_each(|_| client.write_all(&piece));
    }
    Ok(())
}

/// The client's entry point.
#[expect(clippy::print_stdout, reason = "the reply to the parent process")]
pub fn read(arguments: &[String]) -> anyhow::Result<()> {
    let from = arguments
        .first()
        .context("no address to read from")?
        .parse()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    println!("{}", runtime.block_on(read_all(from))?.as_secs_f64());
    Ok(())
}

/// A network namespace that acts as a second host, and a link to it.
struct Link(String);

impl Link {
    fn new(rate: &str) -> anyhow::Result<Self> {
        let name = format!("coracle-bench-{}", std::process::id());
        run("ip", &["netns", "add", &name])?;
        let link = Self(name);
        let name = link.0.as_str();
        let cable = "coracle-bench";
        run(
            "ip",
            &[
                "link", "add", cable, "type", "veth", "peer", "name", cable, "netns", name,
            ],
        )?;
        for (inside, address) in [(&[][..], HERE), (&["-n", name][..], THERE)] {
            run(
                "ip",
                &[
                    inside,
                    &["addr", "add", &format!("{address}/24"), "dev", cable],
                ]
                .concat(),
            )?;
            run("ip", &[inside, &["link", "set", cable, "up"]].concat())?;
            let limit = [
                "qdisc", "add", "dev", cable, "root", "tbf", "rate", rate, "burst", "1mb",
                "latency", "10ms",
            ];
            run("tc", &[inside, &limit].concat())?;
        }
        run("ip", &["-n", name, "link", "set", "lo", "up"])?;
        Ok(link)
    }

    /// Returns a command that runs the bench binary on the other host.
    fn program(&self) -> anyhow::Result<Command> {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.0])
            .arg(std::env::current_exe()?);
        Ok(command)
    }

    /// Returns how long a client on the other host takes to read the data.
    fn read(&self, from: SocketAddr) -> anyhow::Result<Duration> {
        let output = self.program()?.args([READER, &from.to_string()]).output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(Duration::from_secs_f64(
            String::from_utf8(output.stdout)?.trim().parse()?,
        ))
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // Deleting one end of the link also deletes the other.
        let _ = run("ip", &["netns", "del", &self.0]);
    }
}

fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("cannot start {program} (Debian: iproute2)"))?;
    ensure!(
        output.status.success(),
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// The sender process, which is killed on drop.
struct Sender(Child);

impl Sender {
    fn start() -> anyhow::Result<Self> {
        Ok(Self(
            Command::new(std::env::current_exe()?)
                .arg(SENDER)
                .stdin(Stdio::null())
                .spawn()?,
        ))
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) async fn measure(report: &mut Report, directory: &Path) -> anyhow::Result<()> {
    image()?;
    for (rate, called) in LINKS {
        match Link::new(rate) {
            Ok(link) => over(report, &link, called, &directory.join(rate)).await?,
            Err(error) => report.figure(
                &format!("no link to measure over: {error:#}"),
                0.0,
                "",
                Target::None,
            ),
        }
    }
    on_one_machine(report, directory).await
}

fn extras() -> [Extras; 2] {
    [
        Extras {
            node_ports: true,
            ..Extras::default()
        },
        Extras {
            docker: Some(PathBuf::from(SOCKET)),
            ..Extras::default()
        },
    ]
}

/// The first member and the client are on the other host.
async fn over(
    report: &mut Report,
    link: &Link,
    rate: &str,
    directory: &Path,
) -> anyhow::Result<()> {
    let [first, second] = extras();
    let at =
        |address: Ipv4Addr| anyhow::Ok(SocketAddr::new(address.into(), free_address()?.port()));
    let there = Member::start_by(
        link.program()?,
        &directory.join("there"),
        at(THERE)?,
        None,
        &first,
    )?;
    let here = Member::start(
        &directory.join("here"),
        at(HERE)?,
        Some(there.join_credentials().await?),
        &second,
    )?;
    let result = async {
        source(&there.api()).await?;
        let sender = Sender::start()?;
        let ways = [
            SocketAddr::from((HERE, PORT)),
            SocketAddr::from((Ipv4Addr::LOCALHOST, NODE_PORT)),
        ];
        let mut measured = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (times, way) in measured.iter_mut().zip(ways) {
                times.push(tokio::task::block_in_place(|| link.read(way))?);
            }
        }
        drop(sender);
        anyhow::Ok(measured.map(mebibytes))
    };
    let result = result.await;
    let node = here.name.clone();
    drop((here, there));
    remove(&[&format!("label=coracle.dev/node={node}")])?;
    let [direct, tunnel] = result?;
    report.figure(
        &format!("a GiB over a link of {rate}, directly"),
        direct,
        "MiB/s",
        Target::None,
    );
    report.figure(
        "  from a container, through the encrypted tunnel",
        tunnel,
        "MiB/s",
        Target::None,
    );
    report.figure("  ratio", tunnel / direct, "", Target::AtLeast(0.5));
    Ok(())
}

async fn on_one_machine(report: &mut Report, directory: &Path) -> anyhow::Result<()> {
    let members = joined(&directory.join("tunnel"), &extras()).await?;
    let result = versus_haproxy(report, &members[0].api(), directory).await;
    let node = members[1].name.clone();
    drop(members);
    remove(&[&format!("label=coracle.dev/node={node}")])?;
    result
}

async fn versus_haproxy(report: &mut Report, api: &Api, directory: &Path) -> anyhow::Result<()> {
    let direct = SocketAddr::new(source(api).await?, PORT);
    let mut ways = vec![direct, SocketAddr::from((Ipv4Addr::LOCALHOST, NODE_PORT))];
    let peers = haproxies(directory, direct);
    match &peers {
        Ok((_, address)) => ways.push(*address),
        Err(error) => report.figure(
            &format!("no HAProxy to compare with: {error}"),
            0.0,
            "",
            Target::None,
        ),
    }
    let mut measured = vec![Vec::new(); ways.len()];
    for _ in 0..ROUNDS {
        for (times, way) in measured.iter_mut().zip(&ways) {
            times.push(read_all(*way).await?);
        }
    }
    let rates: Vec<f64> = measured.into_iter().map(mebibytes).collect();
    let what = [
        "a GiB from a container, directly over the bridge of one machine",
        "  from another member there, through the encrypted tunnel",
        "  through two HAProxies with TLS between them",
    ];
    for (what, rate) in what.into_iter().zip(&rates) {
        report.figure(what, *rate, "MiB/s", Target::None);
    }
    // The tunnel runs three connections and a cipher on cores that the direct route has to itself.
    report.figure(
        "  the tunnel beside the direct route",
        rates[1] / rates[0],
        "",
        Target::AtLeast(0.5),
    );
    if let Some(theirs) = rates.get(2) {
        report.figure(
            "  the tunnel beside HAProxy",
            rates[1] / theirs,
            "",
            Target::None,
        );
    }
    Ok(())
}

/// Starts two HAProxies with TLS between them. Like the members, each runs in its own process.
fn haproxies(directory: &Path, to: SocketAddr) -> anyhow::Result<([Proxy; 2], SocketAddr)> {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(vec!["localhost".into()])?;
    let pem = directory.join("haproxy.pem");
    std::fs::write(&pem, cert.pem() + &signing_key.serialize_pem())?;
    let (far, between) = haproxy(
        &directory.join("far.cfg"),
        to,
        [&format!("ssl crt {}", pem.display()), ""],
    )?;
    let (near, address) = haproxy(
        &directory.join("near.cfg"),
        between,
        ["", "ssl verify none"],
    )?;
    Ok(([near, far], address))
}

/// Builds the sender's image.
fn image() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let copy = |from: &Path, to: &str| {
        let to = directory.path().join(to.trim_start_matches('/'));
        std::fs::create_dir_all(to.parent().context("it is in a directory")?)?;
        std::fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))
    };
    let program = std::env::current_exe()?;
    copy(&program, PROGRAM)?;
    let needed = Command::new("ldd")
        .arg(&program)
        .output()
        .context("no ldd")?;
    // Keep each library's path, because the binary looks for it there in the container too.
    for library in String::from_utf8(needed.stdout)?
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
    {
        copy(Path::new(library), library)?;
    }
    import(directory.path(), IMAGE)
}

/// Starts the sender in a pod with a node port, and returns the pod's address.
async fn source(api: &Api) -> anyhow::Result<IpAddr> {
    api.json("POST", NAMESPACE, &pod("source", IMAGE, &[PROGRAM, SENDER]))
        .await?;
    let pod = ready(&mut api.watch(NAMESPACE, None).await?, "source", 1).await?;
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "source"},
        "spec": {"type": "NodePort", "selector": {"app": "source"},
                 "ports": [{"port": 80, "targetPort": PORT, "nodePort": NODE_PORT}]},
    });
    api.json("POST", "/api/v1/namespaces/default/services", &service)
        .await?;
    Ok(pod["status"]["podIP"]
        .as_str()
        .context("it has an address")?
        .parse()?)
}

/// Returns the throughput in MiB/s.
fn mebibytes(times: Vec<Duration>) -> f64 {
    TRANSFER as f64 / median(times).as_secs_f64() / f64::from(1 << 20)
}

async fn read_all(from: SocketAddr) -> anyhow::Result<Duration> {
    let deadline = Instant::now() + TIMEOUT;
    let mut buffer = vec![0; 256 << 10];
    loop {
        ensure!(Instant::now() < deadline, "no connection from {from}");
        let Ok(mut stream) = TcpStream::connect(from).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let began = Instant::now();
        let mut read = 0;
        while let Ok(length @ 1..) = stream.read(&mut buffer).await {
            read += length as u64;
        }
        if read == TRANSFER {
            return Ok(began.elapsed());
        }
        if read > 0 {
            bail!("{from} sent {read} bytes of {TRANSFER}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
