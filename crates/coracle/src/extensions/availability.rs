//! Asks aggregated API servers for their discovery documents, as the pure [`Checker`] says.
//!
//! Every member asks, because every member answers discovery. Only the leader writes the condition `Available`.

use std::sync::{Arc, Mutex, PoisonError};

use coracle_api::resources::{API_SERVICES, ENDPOINT_SLICES, SERVICES};
use coracle_api::{Method, Object, ObjectKey, Request, Response};
use coracle_apiserver::aggregator::{Checker, Probe};
use coracle_controllers::Watch;
use coracle_store::View;
use futures_util::stream;

use crate::api_server::ApiServer;
use crate::reconciler::{Reconciler, Requeue};

/// Runs until the member stops. Without an APIService it has no timer.
pub(crate) async fn check(api: Arc<ApiServer>, reconciler: Reconciler) {
    let checker = Mutex::new(Checker::new(Arc::clone(&api.options)));
    let all = |view: &View, _: &Object| view.list(&API_SERVICES, None).map(|one| one.key().clone()).collect();
    let watches = [Watch::own(API_SERVICES), Watch::of(SERVICES, all), Watch::of(ENDPOINT_SLICES, all)];
    reconciler.run("apiservice-availability", &watches, stream::empty(), |key| reconcile(&api, &checker, key)).await;
}

async fn reconcile(api: &ApiServer, checker: &Mutex<Checker>, key: ObjectKey) -> Requeue {
    let checker = || checker.lock().unwrap_or_else(PoisonError::into_inner);
    let step = || checker().step(&api.replica.view(), &key.name, api.replica.now());
    let (probe, mut write) = step();
    if let Some(probe) = probe {
        let get = |path: &str| {
            let request = Request::new(Method::Get, path, Probe::user());
            api.ask_aggregated(probe.backend.clone(), request, Probe::TIMEOUT, Probe::ANSWER_BYTES_MAX)
        };
        let outcome = get(&probe.path).await;
        let index =
            if outcome.as_ref().is_ok_and(Response::is_success) { get(Probe::OPENAPI).await.ok() } else { None };
        checker().answered(&probe, outcome, api.replica.now());
        if let Some(index) = index {
            checker().described(&probe, &index);
        }
        write = step().1;
    }
    if let Some(write) = write.filter(|_| *api.replica.leads.borrow())
        && !api.respond(write).await.is_success()
    {
        return Requeue::Retry;
    }
    checker().rest(&key.name, api.replica.now()).map_or(Requeue::OnChange, Requeue::After)
}
