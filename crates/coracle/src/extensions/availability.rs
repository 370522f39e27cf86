//! Asks aggregated API servers for their discovery documents, as the pure [`Checker`] says.
//!
//! Every member asks, because every member answers discovery. Only the leader writes the condition `Available`.

use std::sync::Arc;

use coracle_api::{Method, Request, Response};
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
            Some((probe, outcome, index)) = probing.next() => {
                checker.answered(&probe, outcome, process.now());
                if let Some(index) = index {
                    checker.described(&probe, &index);
                }
            }
            true = async { views.wait_for(|view| Checker::last_change(view) != seen).await.is_ok() } => {}
            Ok(()) = leads.changed() => {}
            () = tokio::time::sleep(rest.unwrap_or_default()), if rest.is_some() => {}
        }
    }
}

/// The outcome of a probe, and the server's OpenAPI index.
async fn ask(process: &Process, probe: Probe) -> (Probe, WebhookOutcome, Option<Response>) {
    let get = |path: &str| {
        let request = Request::new(Method::Get, path, Probe::user());
        process.ask_aggregated(probe.backend.clone(), request, Probe::TIMEOUT, Probe::ANSWER_BYTES_MAX)
    };
    let outcome = get(&probe.path).await;
    let index = if outcome.as_ref().is_ok_and(Response::is_success) { get(Probe::OPENAPI).await.ok() } else { None };
    (probe, outcome, index)
}
