//! Samples the cluster for the member's [history](crate::history), and serves it.

use std::sync::Arc;
use std::time::Duration;

use coracle_api::resources::{PODS, SERVICES};
use coracle_api::typed::Service;
use coracle_api::{LabelSelector, Object, Status, UserInfo};
use coracle_base::Collect as _;
use coracle_routes::types::{History, HistoryParameters, Series};
use coracle_runtime::HttpUsage;
use coracle_store::View;
use futures_util::future::BoxFuture;

use super::may_list;
use crate::history::{INTERVAL_SECONDS, Sample};
use crate::http::{HttpServer, requests};

/// The time between two samples.
const SAMPLE_PERIOD: Duration = Duration::from_mins(1);
/// A request takes a new sample if the last one is this old, so that an open page is current.
const FRESH_FOR: Duration = Duration::from_secs(4);
/// The most workloads in the history of a Service.
const WORKLOADS_MAX: usize = 4;

/// Samples the cluster until the member stops.
pub fn keep(server: Arc<HttpServer>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let sampling = async {
            loop {
                sample(&server).await;
                tokio::time::sleep(SAMPLE_PERIOD).await;
            }
        };
        let _: Option<()> = server.replica.shutdown.run_until_cancelled(sampling).await;
    })
}

async fn sample(server: &HttpServer) {
    // The lock keeps the samples in order. An older one would look like a counter's reset.
    let mut history = server.history.lock().await;
    if !history.is_older_than(FRESH_FOR, server.replica.now().wall) {
        return;
    }
    let (usage, others) = tokio::join!(server.api.node_usage(), server.api.peers.requests());
    let is_complete = others.iter().all(Option::is_some);
    let others = others.into_iter().flatten().flatten();
    let requests = others.chain(requests::local(server)).collect();
    let now = server.replica.now().wall;
    history.record(
        &server.replica.view(),
        now,
        &Sample {
            usage,
            requests,
            is_complete,
        },
    );
}

/// Returns an object's series, as far as the user may list its namespace's pods and Services.
pub(crate) async fn get(
    server: &HttpServer,
    user: &UserInfo,
    HistoryParameters { namespace, uid }: HistoryParameters,
) -> Result<History, Status> {
    requests::check_namespace(&namespace)?;
    let view = server.replica.view();
    let shows_pods = may_list(server, &view, user, "pods", &namespace);
    let shows_services = may_list(server, &view, user, "services", &namespace);
    let subject = view.by_uid(&uid.as_str().into());
    let subject = subject.filter(|subject| *subject.key().namespace == *namespace);
    let mut objects = Vec::new();
    match subject {
        Some(service) if service.key().resource == SERVICES && shows_services => {
            if shows_pods {
                objects = workloads_behind(&view, service);
            }
            objects.push(service);
        }
        Some(service) if service.key().resource == SERVICES => {}
        Some(pod) if pod.key().resource == PODS && shows_pods => objects.push(pod),
        Some(other) if shows_pods => objects.push(view.workload_of(other)),
        _ => {}
    }
    if !objects.is_empty() {
        sample(server).await;
    }
    let history = server.history.lock().await;
    let now = server.replica.now().wall;
    let series = objects.into_iter().filter_map(|object| {
        Some(Series {
            resource: object.key().resource.to_string(),
            name: object.key().name.to_string(),
            intervals: history.of(object, now)?,
        })
    });
    Ok(History {
        now: now.as_secs(),
        interval_seconds: INTERVAL_SECONDS,
        bounds_micros: HttpUsage::BOUNDS_MICROS.to_vec(),
        series: series.collect(),
    })
}

fn workloads_behind<'a>(view: &'a View, service: &Object) -> Vec<&'a Object> {
    let value = service.value(None);
    let selector = LabelSelector::from_map(Service(&value).spec().selector().json());
    let workloads = view
        .list(&PODS, Some(&service.key().namespace))
        .filter(|pod| !selector.is_everything() && selector.matches(&pod.metadata().labels))
        .map(|pod| view.workload_of(pod))
        .map(|workload| (workload.key(), workload))
        .collect_map();
    workloads.into_values().take(WORKLOADS_MAX).collect()
}
