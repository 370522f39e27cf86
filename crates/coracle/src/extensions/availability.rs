//! Asks aggregated API servers for their discovery documents, as the pure [`Checker`] says.
//!
//! Every member asks, because every member answers discovery. Only the leader writes the condition `Available`.

use std::sync::Arc;

use coracle_apiserver::WebhookOutcome;
use coracle_apiserver::aggregator::{Checker, Probe};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::process::Process;

/// Runs until the member stops. Without an APIService it has no timer.
pub(crate) async fn check(process: Arc<Process>) {
    let (mut checker, mut probing) = (Checker::new(Arc::clone(&process.options)), FuturesUnordered::new());
    let (mut views, mut leads) = (process.views.clone(), process.standing.leads.clone());
    loop {
        let view = process.view();
        let seen = Checker::last_change(&view);
        let (probes, writes) = checker.step(&view, process.now());
        drop(view);
        probing.extend(probes.into_iter().map(|probe| ask(&process, probe)));
        if *leads.borrow_and_update() {
            for write in writes {
                // After a failure the condition still differs, and a later step writes it again.
                process.respond(write).await;
            }
        }
        let rest = checker.rest(process.now());
        tokio::select! {
            biased;
            () = process.shutdown.cancelled() => return,
            Some((probe, outcome)) = probing.next() => checker.answered(&probe, outcome, process.now()),
            true = async { views.wait_for(|view| Checker::last_change(view) != seen).await.is_ok() } => {}
            Ok(()) = leads.changed() => {}
            () = tokio::time::sleep(rest.unwrap_or_default()), if rest.is_some() => {}
        }
    }
}

async fn ask(process: &Process, probe: Probe) -> (Probe, WebhookOutcome) {
    let outcome = process.fetch_aggregated(probe.backend.clone(), &probe.path, &Probe::user()).await;
    (probe, outcome)
}
