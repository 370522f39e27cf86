//! What a scheduled backup of a local claim on another member costs, beside `restic backup` of the
//! same directory.
//!
//! The bench needs kubectl, restic and GNU time. The bytes between members are those of the loopback
//! interface, so run it on a quiet machine, or in a network namespace of its own.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::program::{Node, member_name, output, until};
use crate::report::process_memory;
use crate::volumes::{CLAIMS, claim};
use crate::{Report, Target};

/// The variables that change the size of the claim, each with its default.
const FILES: (&str, usize) = ("CORACLE_BENCH_FILES", 20_000);
const FILE_BYTES: (&str, usize) = ("CORACLE_BENCH_FILE_BYTES", 100_000);
/// A node reads a file again that was changed within ten seconds before the last backup.
const SETTLING: Duration = Duration::from_secs(11);
const PRUNING_POLL: Duration = Duration::from_millis(200);

struct Cost {
    cpu: Duration,
    /// The most that one process has added to its resident memory, in bytes.
    memory: u64,
}

fn setting(variable: (&str, usize)) -> anyhow::Result<usize> {
    std::env::var(variable.0).map_or(Ok(variable.1), |text| Ok(text.parse()?))
}

pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let count = setting(FILES)?;
    let length = setting(FILE_BYTES)?;
    let home = tempfile::tempdir()?;
    let members = Node::three(home.path()).await?;
    let files = create_claim(&members[0]).await?;
    let nas = home.path().join("nas");
    fs::create_dir(&nas)?;
    let passphrase = home.path().join("passphrase");
    fs::write(&passphrase, "correct horse battery")?;
    restic(home.path(), &["init".as_ref()])?;
    let what = format!("a claim of {count} random files, each with");
    report.figure(&what, length as f64, "bytes", Target::None);

    let mut random = fs::File::open("/dev/urandom")?;
    // The first round writes all files, and the second one in a hundred.
    for (round, step) in [("first", 1), ("second", 100)] {
        for number in (0..count).step_by(step) {
            let directory = files.join((number / 200).to_string());
            fs::create_dir_all(&directory)?;
            let mut bytes = vec![0; length];
            random.read_exact(&mut bytes)?;
            fs::write(directory.join(number.to_string()), bytes)?;
        }
        // Otherwise the node's own sync would pay for writing these files back.
        output(Command::new("sync").arg("--file-system").arg(&files))?;
        tokio::time::sleep(SETTLING).await;
        let theirs = restic(home.path(), &["backup".as_ref(), &files])?;
        let stored = bytes_in(&nas)?;
        let sent = loopback_bytes()?;
        let ours = back_up(&members, &nas, &passphrase).await?;

        report.time(
            &format!("the {round} backup: CPU time of restic"),
            theirs.cpu,
            Target::None,
        );
        report.time("  of all members", ours.cpu, Target::None);
        let ratio = ours.cpu.div_duration_f64(theirs.cpu);
        report.figure(
            "  compared with restic",
            ratio,
            "times",
            Target::AtMost(2.0),
        );
        let megabytes = |bytes: u64| (bytes as f64 / 1e6).round();
        let peak = megabytes(theirs.memory);
        report.figure(
            "  a member's added memory",
            megabytes(ours.memory),
            "MB",
            Target::AtMost(peak),
        );
        let target = || {
            if step == 1 {
                Target::None
            } else {
                Target::AtMost(2.0)
            }
        };
        let share = |bytes: u64| 100.0 * bytes as f64 / (count * length) as f64;
        report.figure(
            "  bytes between members",
            share(loopback_bytes()? - sent),
            "%",
            target(),
        );
        report.figure(
            "  bytes stored",
            share(bytes_in(&nas)? - stored),
            "%",
            target(),
        );
    }
    Ok(())
}

/// Creates a local claim on the second member, and returns its directory.
async fn create_claim(node: &Node) -> anyhow::Result<PathBuf> {
    let mut object = claim("data", "local");
    object["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] = member_name(1).into();
    node.api.json("POST", CLAIMS, &object).await?;
    until("the claim has a directory", async || {
        let volumes = node
            .api
            .json("GET", "/api/v1/persistentvolumes", &Value::Null)
            .await
            .ok()?;
        let annotations = &volumes["items"][0]["metadata"]["annotations"];
        annotations["coracle.dev/directory"]
            .as_str()
            .map(PathBuf::from)
    })
    .await
}

/// Lets the first member save one backup.
async fn back_up(members: &[Node], nas: &Path, passphrase: &Path) -> anyhow::Result<Cost> {
    let snapshots = || -> usize {
        let repositories = fs::read_dir(nas).into_iter().flatten().flatten();
        let files = repositories.flat_map(|it| {
            fs::read_dir(it.path().join("snapshots"))
                .into_iter()
                .flatten()
        });
        files
            .flatten()
            .filter(|it| it.path().extension().is_none())
            .count()
    };
    let cpu = || {
        members
            .iter()
            .map(Node::cpu)
            .sum::<anyhow::Result<Duration>>()
    };
    let memory = || {
        members
            .iter()
            .map(|it| process_memory(it.pid()))
            .collect::<anyhow::Result<Vec<u64>>>()
    };
    let schedule = |every: &str| {
        let mut settings = members[0].command();
        settings
            .args(["settings", "--backup-every", every, "--backup-dir"])
            .arg(nas);
        // Deriving its key is no part of a later backup's cost.
        if snapshots() == 0 {
            settings.arg("--backup-passphrase-file").arg(passphrase);
        }
        output(&mut settings)
    };
    let progress = async || {
        let api = &members[0].api;
        let status = api.json("GET", "/coracle/v1/status", &Value::Null).await?;
        anyhow::Ok(status["backups"].clone())
    };
    let last_complete = progress().await?["lastComplete"].clone();
    let earlier = snapshots();
    let resident = memory()?;
    let began = cpu()?;
    // The last backup is older than this.
    schedule("10s")?;
    schedule("12h")?;
    let mut added = 0;
    let outcome = until("the backup is saved and pruned", async || {
        let now = memory().ok()?.into_iter().zip(&resident);
        added = now
            .map(|(now, before)| now.saturating_sub(*before))
            .fold(added, u64::max);
        // A request costs the member CPU time, so none is sent before the pruning.
        if snapshots() == earlier {
            return None;
        }
        tokio::time::sleep(PRUNING_POLL).await;
        let progress = progress().await.ok()?;
        (progress["lastComplete"] != last_complete || !progress["failure"].is_null())
            .then_some(progress)
    })
    .await?;
    ensure!(outcome["failure"].is_null(), "{outcome}");
    Ok(Cost {
        cpu: cpu()?.saturating_sub(began),
        memory: added,
    })
}

fn restic(home: &Path, arguments: &[&Path]) -> anyhow::Result<Cost> {
    let times = home.join("times");
    let mut command = Command::new("time");
    command.args(["-f", "%U %S %M", "-o"]).arg(&times);
    command
        .args(["restic", "--repo"])
        .arg(home.join("restic"))
        .args(arguments);
    output(command.env("RESTIC_PASSWORD", "bench").env("HOME", home))?;
    let text = fs::read_to_string(times)?;
    let numbers: Result<Vec<f64>, _> = text.split_whitespace().map(str::parse).collect();
    let [user, system, kibibytes] = numbers?[..] else {
        anyhow::bail!("time has printed {text:?}");
    };
    Ok(Cost {
        cpu: Duration::from_secs_f64(user + system),
        memory: (kibibytes * 1024.0) as u64,
    })
}

fn bytes_in(directory: &Path) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let found = entry.metadata()?;
        bytes += if found.is_dir() {
            bytes_in(&entry.path())?
        } else {
            found.len()
        };
    }
    Ok(bytes)
}

fn loopback_bytes() -> anyhow::Result<u64> {
    let devices = fs::read_to_string("/proc/self/net/dev")?;
    let line = devices.lines().find_map(|it| it.trim().strip_prefix("lo:"));
    let received = line.and_then(|it| it.split_whitespace().next());
    Ok(received
        .context("there is no loopback interface")?
        .parse()?)
}
