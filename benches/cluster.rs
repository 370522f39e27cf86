//! Measures a cluster in this process against its targets:
//! `cargo bench -p coracle-benches [-- PART.. [--baseline FILE]]`.
//!
//! `FILE` has the output of an earlier run, with whose figures the report then compares its own.
//!
//! Parts: definitions, jobs, calls, members (or members-idle, members-catch-up, members-failover),
//! network (or network-proxy, network-dns, network-services), containers (or containers-start,
//! containers-many, containers-tunnel), wasm (or wasm-files, wasm-hostile, wasm-from-zero), plugins (or
//! plugins-new, plugins-reused, plugins-echo, plugins-deploy, plugins-failover, plugins-restart),
//! library (or library-stores, library-calls),
//! mounts (or mounts-handover, mounts-untar, mounts-pgbench); all of them without an argument.
//!
//! The part containers-neighbors measures a given binary against Docker Compose, and runs only when
//! it is named.
//!
//! The part volumes-growth needs 25 GiB of disk space, and runs only when it is named.
//!
//! The parts apply, backup, backup-scheduled, overview, wasm-http, wasm-pages, wasm-sqlite,
//! wasm-reads, wasm-neighbors, wasm-ingress, wasm-earlier, members-writes and volumes (or
//! volumes-idle, volumes-files, volumes-costs, volumes-commits) measure a given binary, and run only
//! when they are named.
//!
//! The part languages (or one example, as in languages-python) measures a given binary,
//! and runs only when it is named. So does the part dev. The parts envtest and api-requests
//! measure a given binary against etcd with kube-apiserver, and run only when they are named. The part scale runs only as
//! the first argument, and has options of its own. Times are real, on this machine as it is now:
//! the figures of a busy one are worse, the CPU times less so.

use std::process::ExitCode;

use anyhow::Context as _;
use coracle_benches::network::tunnel;
use coracle_benches::peers::{api, envtest};
use coracle_benches::{
    Report, apply, backup, calls, client, containers, definitions, dev, jobs, languages, library,
    members, mounts, network, overview, plugins, scale, volumes, wasm,
};

/// The option that names the output of an earlier run.
const BASELINE: &str = "--baseline";

/// The same allocator as the `coracle` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect();
    let result = match arguments.first().map(String::as_str) {
        Some(calls::idle::ARGUMENT) => calls::idle::main(),
        Some(client::ARGUMENT) => client::main(),
        Some(members::ARGUMENT) => members::main(),
        Some(tunnel::SENDER) => tunnel::send(),
        Some(tunnel::READER) => tunnel::read(&arguments[1..]),
        Some(wasm::ARGUMENT) => wasm::main(),
        Some(wasm::sqlite::ARGUMENT) => wasm::sqlite::main(&arguments[1..]),
        Some(scale::ARGUMENT) => scale::main(&arguments[1..]),
        _ => run(&arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln_line(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[String]) -> anyhow::Result<()> {
    let (parts, mut report) = match arguments {
        [parts @ .., option, file] if option == BASELINE => {
            let earlier =
                std::fs::read_to_string(file).with_context(|| format!("cannot read {file}"))?;
            (parts, Report::beside(&earlier))
        }
        parts => (parts, Report::default()),
    };
    anyhow::ensure!(
        !parts.iter().any(|part| part == BASELINE),
        "{BASELINE} takes a file, and must come last"
    );
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let is_named = |part: &str| parts.iter().any(|name| name == part);
    let wanted = |part: &str| parts.is_empty() || is_named(part);
    runtime.block_on(async {
        if wanted("jobs") {
            jobs::measure(&mut report).await?;
        }
        if wanted("definitions") {
            definitions::measure(&mut report).await?;
        }
        if wanted("calls") {
            calls::measure(&mut report, env!("CARGO_TARGET_TMPDIR").as_ref()).await?;
        }
        let of_plugins = |part: &str| wanted("plugins") || wanted(part);
        plugins::measure(
            &mut report,
            of_plugins,
            env!("CARGO_TARGET_TMPDIR").as_ref(),
        )
        .await?;
        library::measure(&mut report, |part| wanted("library") || wanted(part)).await?;
        if is_named("members-writes") {
            members::writes(&mut report).await?;
        }
        let of_members = |part: &str| wanted("members") || wanted(part);
        if members::PARTS.into_iter().any(of_members) {
            members::measure(&mut report, of_members).await?;
        }
        let of_network = |part: &str| wanted("network") || wanted(part);
        if network::PARTS.into_iter().any(of_network) {
            network::measure(&mut report, of_network).await?;
        }
        let of_containers = |part: &str| wanted("containers") || wanted(part);
        if containers::PARTS.into_iter().any(of_containers) {
            containers::measure(&mut report, of_containers).await?;
        }
        let of_wasm = |part: &str| match part {
            // These measure a given binary, so they run only if they are named.
            "wasm-http" | "wasm-pages" | "wasm-sqlite" | "wasm-reads" | "wasm-neighbors"
            | "wasm-ingress" | "wasm-earlier" => is_named(part),
            _ => wanted("wasm") || wanted(part),
        };
        if wasm::PARTS.into_iter().any(of_wasm) {
            wasm::measure(&mut report, of_wasm, env!("CARGO_TARGET_TMPDIR").as_ref()).await?;
        }
        let of_volumes =
            |part: &str| part != volumes::GROWTH && (is_named("volumes") || is_named(part));
        if volumes::PARTS.into_iter().any(of_volumes) {
            volumes::measure(
                &mut report,
                of_volumes,
                env!("CARGO_TARGET_TMPDIR").as_ref(),
            )
            .await?;
        }
        if is_named(volumes::GROWTH) {
            let is_growth = |part: &str| part == volumes::GROWTH;
            volumes::measure(&mut report, is_growth, env!("CARGO_TARGET_TMPDIR").as_ref()).await?;
        }
        let of_mounts = |part: &str| wanted("mounts") || wanted(part);
        mounts::measure(&mut report, of_mounts, env!("CARGO_TARGET_TMPDIR").as_ref()).await?;
        let of_languages =
            |example: &str| wanted("languages") || wanted(&format!("languages-{example}"));
        if !parts.is_empty() {
            languages::measure(&mut report, of_languages).await?;
        }
        if is_named("containers-neighbors") {
            containers::neighbors::measure(&mut report).await?;
        }
        if is_named("backup") {
            backup::measure(&mut report).await?;
        }
        if is_named("backup-scheduled") {
            backup::scheduled::measure(&mut report).await?;
        }
        if is_named("api-requests") {
            api::requests(&mut report).await?;
        }
        if is_named("apply") {
            apply::measure(&mut report).await?;
        }
        if is_named("overview") {
            overview::measure(&mut report).await?;
        }
        if is_named("dev") {
            dev::measure(&mut report).await?;
        }
        if is_named("envtest") {
            envtest::measure(&mut report).await?;
        }
        anyhow::Ok(())
    })?;
    report.end();
    Ok(())
}

#[expect(
    clippy::print_stderr,
    reason = "the one place where the program's error is told"
)]
fn eprintln_line(line: &str) {
    eprintln!("{line}");
}
