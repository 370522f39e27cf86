//! Measures how long a test suite waits for its API server. Compares the directory that
//! `coracle envtest` prepares with one that holds etcd and kube-apiserver.
//!
//! Startup follows the steps and flags of controller-runtime's envtest: run each binary with
//! `--help`, start it, and poll its health check.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::load::Api;
use crate::members::free_address;
use crate::program::{self, Process};
use crate::report::median;
use crate::{Report, Target};

/// The environment variable that names the directory with the real binaries.
const REAL: &str = "KUBEBUILDER_ASSETS";
const ROUNDS: usize = 7;
const TIMEOUT: Duration = Duration::from_mins(2);
/// The intervals between health checks: a short one that shows the actual startup time, and the one
/// that envtest uses.
const PAUSES: [(&str, Duration); 2] = [
    ("asked every 2 ms", Duration::from_millis(2)),
    (
        "asked every 100 ms, as by envtest",
        Duration::from_millis(100),
    ),
];

/// Returns the directory with the real binaries.
pub(super) fn real_assets() -> anyhow::Result<PathBuf> {
    let real = std::env::var_os(REAL).map(PathBuf::from);
    real.with_context(|| {
        format!("set {REAL} to the absolute path of a directory with etcd and kube-apiserver")
    })
}

/// Alternates between the two directories. Each reported ratio is the median over all rounds.
pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let real = real_assets()?;
    let own = tempfile::tempdir()?;
    program::output(
        Command::new(program::named(program::MEASURED)?)
            .arg("envtest")
            .arg(own.path()),
    )?;
    for (how, pause) in PAUSES {
        let mut rounds = Vec::new();
        for _ in 0..ROUNDS {
            rounds.push((start(own.path(), pause).await?, start(&real, pause).await?));
        }
        let mut ratios: Vec<f64> = rounds
            .iter()
            .map(|(own, real)| real.div_duration_f64(*own))
            .collect();
        ratios.sort_by(f64::total_cmp);
        let (own, real) = rounds.into_iter().unzip();
        report.time(&format!("ready, {how}: Coracle"), median(own), Target::None);
        report.time(
            &format!("ready, {how}: etcd and kube-apiserver"),
            median(real),
            Target::None,
        );
        report.figure(
            &format!("ready, {how}: Coracle is faster"),
            ratios[ROUNDS / 2],
            "times",
            Target::AtLeast(10.0),
        );
    }
    Ok(())
}

async fn start(assets: &Path, pause: Duration) -> anyhow::Result<Duration> {
    Ok(Servers::start(assets, Usage::Test, pause).await?.startup)
}

/// What etcd and kube-apiserver are configured for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// Nothing is synced, and the client is anonymous.
    Test,
    /// Writes are durable, and the client is an administrator.
    Cluster,
}

/// etcd and kube-apiserver, which are killed on drop.
pub(super) struct Servers {
    pub(super) api: Api,
    startup: Duration,
    processes: [Process; 2],
    _directory: tempfile::TempDir,
}

impl Servers {
    pub(super) fn pids(&self) -> [u32; 2] {
        self.processes.each_ref().map(|process| process.0.id())
    }

    /// Starts both, and checks their health after each `pause`.
    pub(super) async fn start(
        assets: &Path,
        usage: Usage,
        pause: Duration,
    ) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = rcgen::CertificateParams::new(["127.0.0.1".into()])?
            .self_signed(&key)?
            .pem();
        std::fs::write(directory.path().join("apiserver.crt"), &certificate)?;
        std::fs::write(directory.path().join("apiserver.key"), key.serialize_pem())?;
        let store = free_address()?;
        let peers = free_address()?;
        let address = free_address()?;
        let run = |name: &str, flags: &str| {
            let command = || Command::new(assets.join(name));
            command()
                .arg("--help")
                .output()
                .with_context(|| format!("{} has no {name}", assets.display()))?;
            let mut command = command();
            command
                .args(flags.split(' '))
                .current_dir(directory.path())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            anyhow::Ok(Process(command.spawn()?))
        };

        let began = Instant::now();
        let flags = format!(
            "--advertise-client-urls=http://{store} --listen-client-urls=http://{store} --listen-peer-urls=http://{peers} \
             --data-dir=etcd --unsafe-no-fsync={}",
            usage == Usage::Test
        );
        let mut etcd = run("etcd", &flags)?;
        until_healthy(&mut etcd, pause, async || {
            is_healthy(store).await.unwrap_or(false)
        })
        .await
        .context("etcd")?;
        let mut flags = format!(
            "--allow-privileged=true --authorization-mode=RBAC --bind-address=127.0.0.1 --secure-port={} --cert-dir=. \
             --client-ca-file=apiserver.crt --disable-admission-plugins=ServiceAccount --etcd-servers=http://{store} \
             --service-account-issuer=https://{address}/ --service-account-key-file=apiserver.crt \
             --service-account-signing-key-file=apiserver.key --service-cluster-ip-range=10.0.0.0/24 --advertise-address=192.0.2.1",
            address.port()
        );
        let mut token = String::new();
        if usage == Usage::Cluster {
            token.push_str("bench");
            let users = format!("{token},admin,admin,system:masters");
            std::fs::write(directory.path().join("tokens.csv"), users)?;
            flags.push_str(" --token-auth-file=tokens.csv");
        }
        let mut server = run("kube-apiserver", &flags)?;
        // Without a token the client is anonymous.
        let api = Api {
            address,
            token,
            ca_certificate: certificate,
        };
        let is_ready = async || api.bytes("GET", "/healthz", &Value::Null).await.is_ok();
        until_healthy(&mut server, pause, is_ready)
            .await
            .context("kube-apiserver")?;
        Ok(Self {
            api,
            startup: began.elapsed(),
            processes: [server, etcd],
            _directory: directory,
        })
    }
}

async fn until_healthy(
    process: &mut Process,
    pause: Duration,
    is_ready: impl AsyncFn() -> bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !is_ready().await {
        ensure!(process.0.try_wait()?.is_none(), "it has exited");
        ensure!(began.elapsed() < TIMEOUT, "it does not become healthy");
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

async fn is_healthy(etcd: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(etcd).await?;
    let mut head = [0; 12];
    stream
        .write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await?;
    tokio::time::timeout(TIMEOUT, stream.read_exact(&mut head)).await??;
    Ok(&head == b"HTTP/1.1 200")
}
