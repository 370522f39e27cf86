//! How long the tour's server takes from a finished build to its first response, with
//! `coracle run` and with `coracle dev`.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::time::sleep;

use crate::program::{self, Node, Process, output, until};
use crate::report::median;
use crate::{Report, Target};

/// The first version is not measured.
const VERSIONS: usize = 8;
const POLL: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_mins(1);
/// The time that a node gets to optimize one version before the next arrives.
const PAUSE: Duration = Duration::from_secs(2);

pub async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let measured = program::named(program::MEASURED)?;
    let directory = tempfile::tempdir()?;
    let versions = build(directory.path())?;

    let home = tempfile::tempdir()?;
    let node = Node::up(&measured, home.path(), &[]).await?;
    let run = with_run(&node, &versions).await?;
    drop(node);
    report.time("`coracle run` again", run, Target::None);

    let home = tempfile::tempdir()?;
    let node = Node::up(&measured, home.path(), &[]).await?;
    let on_disk = with_dev(node.command(), home.path(), &versions).await?;
    drop(node);

    let home = tempfile::tempdir()?;
    let alone = program::command(&measured, home.path());
    let temporary = with_dev(alone, home.path(), &versions).await?;
    for (what, time) in [
        ("`coracle dev` on a running cluster", on_disk),
        ("`coracle dev` on its temporary cluster", temporary),
    ] {
        report.time(what, time, Target::None);
    }
    Ok(())
}

/// Builds the server once for each [`greeting`].
fn build(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let tour = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/start.md"))?;
    let mut blocks = tour.split("```").filter_map(|it| it.strip_prefix("rust\n"));
    let server = blocks
        .find(|block| block.contains("TcpListener"))
        .context("the tour has no server")?;
    let source = directory.join("hello.rs");
    let mut files = Vec::new();
    for version in 0..VERSIONS {
        fs::write(&source, server.replace("Hello", &greeting(version)))?;
        let file = directory.join(format!("{version}.wasm"));
        output(
            Command::new("rustc")
                .args(["--target", "wasm32-wasip2", "-O", "-o"])
                .args([&file, &source]),
        )?;
        files.push(file);
    }
    Ok(files)
}

fn greeting(version: usize) -> String {
    format!("Version {version}")
}

async fn with_run(node: &Node, versions: &[PathBuf]) -> anyhow::Result<Duration> {
    let run = |file: &Path| {
        let mut command = node.command();
        command.args(["run", "--name", "hello"]).arg(file);
        command
    };
    let address = address_in(&output(&mut run(&versions[0]))?).context("it has no address")?;
    let mut times = Vec::new();
    for (version, file) in versions.iter().enumerate().skip(1) {
        sleep(PAUSE).await;
        let began = Instant::now();
        let mut command = Process(run(file).stdout(Stdio::null()).spawn()?);
        until_answers(&address, version).await?;
        times.push(began.elapsed());
        ensure!(command.0.wait()?.success(), "`coracle run` failed");
    }
    Ok(median(times))
}

/// The build only copies a version, so the time of the copy's last write is when it finished.
async fn with_dev(
    mut command: Command,
    home: &Path,
    versions: &[PathBuf],
) -> anyhow::Result<Duration> {
    let project = home.join("project");
    let source = project.join("source");
    let printed = home.join("output");
    fs::create_dir(&project)?;
    fs::copy(&versions[0], &source)?;
    command
        .args([
            "dev",
            "--build",
            "cp source hello.wasm",
            "--file",
            "hello.wasm",
        ])
        .current_dir(&project)
        // The process is killed, so it does not remove its temporary files.
        .env("TMPDIR", home)
        .stdout(File::create(&printed)?);
    let _dev = Process(command.spawn()?);
    let address = until("the first version runs", async || {
        address_in(&fs::read_to_string(&printed).ok()?)
    })
    .await?;
    let mut times = Vec::new();
    for (version, file) in versions.iter().enumerate().skip(1) {
        sleep(PAUSE).await;
        fs::copy(file, &source)?;
        until_answers(&address, version).await?;
        let built = project.join("hello.wasm").metadata()?.modified()?;
        times.push(built.elapsed()?);
    }
    Ok(median(times))
}

fn address_in(printed: &str) -> Option<String> {
    let service = printed.lines().find(|line| line.starts_with("Service "))?;
    Some(service.split_once("http://")?.1.to_owned())
}

async fn until_answers(address: &str, version: usize) -> anyhow::Result<()> {
    let began = Instant::now();
    while !fetch(address).is_ok_and(|response| response.contains(&greeting(version))) {
        ensure!(began.elapsed() < TIMEOUT, "version {version} never answers");
        sleep(POLL).await;
    }
    Ok(())
}

fn fetch(address: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
