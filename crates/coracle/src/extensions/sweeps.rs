//! Makes the requests of each pure [`Sweep`] of the aggregated API servers, while this member leads.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{API_SERVICES, NAMESPACES};
use coracle_api::{ObjectKey, Status};
use coracle_apiserver::TunnelSpec;
use coracle_apiserver::aggregator::Sweep;
use coracle_controllers::Watch;
use coracle_engine::Answer;
use futures_util::stream;

use crate::api_server::ApiServer;
use crate::reconciler::{Reconciler, Requeue};

/// Runs until the member stops. It has one key, because one sweep covers all servers.
pub(crate) async fn run(api: Arc<ApiServer>, reconciler: Reconciler) {
    let watches = [API_SERVICES, NAMESPACES].map(|on| Watch::of(on, |_, _| vec![ObjectKey::new(API_SERVICES, "", "")]));
    let reconcile = |_| async {
        let Some(rest) = sweep(&api).await else { return Requeue::OnChange };
        tokio::time::sleep(Sweep::PAUSE).await;
        Requeue::After(rest.saturating_sub(Sweep::PAUSE))
    };
    reconciler.run("aggregator-sweep", &watches, stream::empty(), reconcile).await;
}

/// Returns the time to the next sweep, where one is needed.
async fn sweep(api: &ApiServer) -> Option<Duration> {
    if !*api.replica.leads.borrow() {
        return None;
    }
    // In the old view of a deposed leader, a namespace may be terminating that exists anew.
    if api.replica.view().count(&API_SERVICES, None) > 0 && api.replica.read().await.is_err() {
        return Some(Sweep::PAUSE);
    }
    let mut sweep = Sweep::new(&api.options, api.replica.view(), api.replica.now().wall)?;
    while let Some(request) = sweep.request() {
        let response = match api.answer(request.clone(), None).await {
            Answer::Response(response) => Ok(response),
            Answer::Tunnel(TunnelSpec::Aggregated { backend, .. }) => {
                api.ask_aggregated(backend, request, Sweep::TIMEOUT, Sweep::ANSWER_BYTES_MAX).await
            }
            _ => Err("the APIService changed during the sweep".to_owned()),
        };
        sweep.answered(&response.unwrap_or_else(|why| Status::failure(503, None, why).into()));
    }
    Some(sweep.rest())
}
