//! Makes the requests of each pure [`Sweep`] of the aggregated API servers, while this member leads.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::Status;
use coracle_api::resources::API_SERVICES;
use coracle_apiserver::TunnelSpec;
use coracle_apiserver::aggregator::Sweep;

use crate::process::{Answer, Process};

/// Runs until the member stops. Without an APIService it has no timer.
pub(crate) async fn run(process: Arc<Process>) {
    let (mut views, mut leads) = (process.views.clone(), process.standing.leads.clone());
    let sweeping = async {
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let seen = Sweep::last_change(&process.view());
            let rest = Box::pin(sweep(&process)).await;
            if rest.is_some() {
                tokio::time::sleep(Sweep::PAUSE).await;
            }
            tokio::select! {
                biased;
                true = async { views.wait_for(|view| Sweep::last_change(view) != seen).await.is_ok() } => {}
                () = tokio::time::sleep(rest.unwrap_or_default().saturating_sub(Sweep::PAUSE)), if rest.is_some() => {}
                else => return,
            }
        }
    };
    process.shutdown.run_until_cancelled(sweeping).await;
}

/// Returns the time to the next sweep, where one is needed.
async fn sweep(process: &Process) -> Option<Duration> {
    // In the old view of a deposed leader, a namespace may be terminating that exists anew.
    if process.view().count(&API_SERVICES, None) > 0 && process.read().await.is_err() {
        return Some(Sweep::PAUSE);
    }
    let mut sweep = Sweep::new(&process.options, process.view(), process.now().wall)?;
    while let Some(request) = sweep.request() {
        let response = match process.answer(request.clone(), None).await {
            Answer::Response(response) => Ok(response),
            Answer::Tunnel(TunnelSpec::Aggregated { backend, .. }) => {
                process.ask_aggregated(backend, request, Sweep::TIMEOUT, Sweep::ANSWER_BYTES_MAX).await
            }
            _ => Err("the APIService changed during the sweep".to_owned()),
        };
        sweep.answered(&response.unwrap_or_else(|why| Status::failure(503, None, why).into()));
    }
    Some(sweep.rest())
}
