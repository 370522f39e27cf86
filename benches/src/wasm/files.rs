//! Requests for a static file of 10 KiB, through the node port of the built-in file server and from
//! nginx.

use std::time::Duration;

use super::nginx::Nginx;
use super::serving::{NODE_PORTS, at, serve, until_answered_with};
use crate::members::{Extras, Member, WasmNode, free_address};
use crate::network::{Exchange, requests_for};
use crate::{Report, Target};

const IMAGE: &str = "example.com/site:1";
static PAGE: [u8; 10 << 10] = [b'x'; 10 << 10];
const FILE: Exchange = Exchange {
    path: "/",
    body: &PAGE,
};
const CONNECTIONS: usize = 32;
const REQUESTS: usize = 10_000;
/// The servers alternate for this many rounds, so that other load affects them alike.
const ROUNDS: usize = 20;

/// Counts requests per CPU second of each server.
pub(super) async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let site = directory.path().join("site");
    std::fs::create_dir(&site)?;
    std::fs::write(site.join("index.html"), PAGE.as_slice())?;
    let image = coracle_spin::pack_directory(&site)?.archive;
    let extras = Extras {
        node_ports: true,
        wasm: Some(WasmNode {
            pods: 110,
            images: Vec::new(),
        }),
        ..Extras::default()
    };
    let member = Member::start(
        &directory.path().join("one"),
        free_address()?,
        None,
        &extras,
    )?;
    member.api().import(IMAGE, image).await?;
    serve(&member.api(), "site", IMAGE, NODE_PORTS.start).await?;
    let ours = at(NODE_PORTS.start);
    let theirs = free_address()?;
    // Name the file, because `index` would cost nginx an internal redirect.
    let server = format!(
        "sendfile on; tcp_nopush on; open_file_cache max=16;
        server {{ listen {theirs}; root site; location / {{ try_files /index.html =404; }} }}"
    );
    let nginx = Nginx::start(directory.path(), &server)?;
    for address in [ours, theirs] {
        until_answered_with(FILE, address).await?;
        requests_for(FILE, address, CONNECTIONS, REQUESTS, true).await?;
    }
    let mut our_cpu = Duration::ZERO;
    let mut their_cpu = Duration::ZERO;
    for _ in 0..ROUNDS {
        let before = member.cpu()?;
        requests_for(FILE, ours, CONNECTIONS, REQUESTS, true).await?;
        our_cpu += member.cpu()?.saturating_sub(before);
        let before = nginx.cpu()?;
        requests_for(FILE, theirs, CONNECTIONS, REQUESTS, true).await?;
        their_cpu += nginx.cpu()?.saturating_sub(before);
    }
    for (server, used) in [("Coracle", our_cpu), ("nginx", their_cpu)] {
        report.figure(
            &format!("requests for a file of 10 KiB for each CPU second: {server}"),
            (ROUNDS * REQUESTS) as f64 / used.as_secs_f64(),
            "",
            Target::None,
        );
    }
    report.figure(
        "  the file server beside nginx",
        their_cpu.div_duration_f64(our_cpu),
        "times",
        Target::AtLeast(0.5),
    );
    Ok(())
}
