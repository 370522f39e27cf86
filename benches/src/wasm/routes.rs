//! Measures the CPU time that servers spend on a request.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;

use crate::load::Measured;
use crate::network::{Exchange, middle, requests_for};
use crate::report::process_cpu;
use crate::{Report, Target};

pub(super) const CONNECTIONS: usize = 32;
const REQUESTS_PER_ROUND: usize = 4_000;
/// The routes alternate for this many rounds, so that other load affects them alike.
const ROUNDS: usize = 12;

/// One way to a server, and what its requests have cost.
pub(super) struct Route {
    pub(super) what: String,
    pub(super) address: SocketAddr,
    pub(super) connections: usize,
    pub(super) exchange: Exchange,
    pub(super) requests_per_round: usize,
    /// The processes that a request passes through.
    pids: Vec<u32>,
    used: Duration,
    rounds: Vec<Measured>,
}

impl Route {
    pub(super) fn new(what: &str, address: SocketAddr, pids: &[u32]) -> Self {
        Self {
            what: what.to_owned(),
            address,
            connections: CONNECTIONS,
            exchange: Exchange::HELLO,
            requests_per_round: REQUESTS_PER_ROUND,
            pids: pids.to_vec(),
            used: Duration::ZERO,
            rounds: Vec::new(),
        }
    }

    /// Returns how many requests this route serves in the CPU time that `other` needs for one.
    pub(super) fn speed_beside(&self, other: &Self) -> f64 {
        other.used.div_duration_f64(self.used)
    }

    pub(super) async fn send_requests(&self) -> anyhow::Result<Measured> {
        let sent = requests_for(
            self.exchange,
            self.address,
            self.connections,
            self.requests_per_round,
            true,
        )
        .await;
        sent.with_context(|| self.what.clone())
    }

    fn cpu(&self) -> anyhow::Result<Duration> {
        self.pids.iter().copied().map(process_cpu).sum()
    }
}

/// Measures the routes in alternating rounds, and reports each.
pub(super) async fn alternate(report: &mut Report, routes: &mut [Route]) -> anyhow::Result<()> {
    for _ in 0..ROUNDS {
        for route in &mut *routes {
            let before = route.cpu()?;
            let round = route.send_requests().await?;
            route.used += route.cpu()?.saturating_sub(before);
            route.rounds.push(round);
        }
    }
    for route in routes {
        let what = format!("CPU time per request: {}", route.what);
        let micros = route.used.as_secs_f64() * 1e6 / (ROUNDS * route.requests_per_round) as f64;
        report.figure(&what, micros, "us", Target::None);
        let median = middle(std::mem::take(&mut route.rounds));
        report.figure("  requests", median.rate, "/s", Target::None);
        report.time("  99 % within", median.quantile(0.99), Target::None);
    }
    Ok(())
}
