//! Computes the number of replicas that would meet a metric's target.
//!
//! Amounts are thousandths, stored as floats. They are whole numbers in practice, and no value from
//! an adapter can overflow them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::typed::{
    Container, FromJson, HPAScalingRules, HorizontalPodAutoscalerSpec, MetricSource, MetricTarget,
    ObjectReference, Pod, PodStatus, ResourceRequirements,
};
use coracle_api::{LabelSelector, Quantity, Response, json};
use coracle_base::{Collect as _, Timestamp};
use serde_json::{Value, json};

use super::metric::Metric;
use crate::Context;
use crate::autoscaling::scale::Scale;
use crate::object::value_of;

/// A usage ratio this close to 1 causes no scaling, unless the behavior sets its own tolerance.
const TOLERANCE: f64 = 0.1;
/// For this long after a pod starts, its CPU usage counts only if it was ready for the whole
/// measurement.
const CPU_INITIALIZATION: Duration = Duration::from_mins(5);
/// An unready pod whose readiness last changed this soon after its start is assumed never to have
/// been ready.
const INITIAL_READINESS: Duration = Duration::from_secs(30);
/// The maximum number of bytes of a metrics server's error that are copied into a condition.
const ERROR_BYTES_MAX: usize = 512;

/// Why a metric yields no replica count.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError {
    #[error("the metrics API returned {status}: {message}")]
    Api { status: u16, message: String },
    #[error("no metrics returned from the metrics API")]
    NoMetrics,
    #[error("a metric value is not a valid quantity")]
    InvalidQuantity,
    #[error("no pod of the target is ready")]
    NoReadyPods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoPodMetrics,
    #[error("the metric has no target")]
    NoTarget,
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest {
        resource: String,
        container: String,
        pod: String,
    },
}

/// The target of an autoscaler with its pods.
pub(super) struct Target<'a> {
    pub(super) scale: &'a Scale,
    pods: Vec<Arc<Value>>,
    tolerated: RangeInclusive<f64>,
    now: Timestamp,
}

/// Totals for a group of pods. A pod's weight is its request if the target is a utilization, and 1
/// if it is a value.
#[derive(Clone, Copy, Default)]
struct Group {
    pods: u32,
    weight: f64,
}

impl<'a> Target<'a> {
    pub(super) fn of(
        Context {
            view, pods, now, ..
        }: Context<'_>,
        scale: &'a Scale,
        selector: &LabelSelector,
        spec: HorizontalPodAutoscalerSpec<'_>,
    ) -> Self {
        let pods = pods.selected(&scale.object.key().namespace, selector);
        let pods = pods
            .into_iter()
            .filter(|entry| !entry.is_terminating() && entry.pod.status.phase != "Failed");
        let tolerance =
            |rules: HPAScalingRules<'_>| rules.tolerance().map_or(TOLERANCE, Quantity::as_f64);
        let tolerated = 1.0 - tolerance(spec.behavior().scale_down())
            ..=1.0 + tolerance(spec.behavior().scale_up());
        Self {
            scale,
            pods: pods
                .filter_map(|entry| value_of(view, &entry.object))
                .collect(),
            tolerated,
            now: now.wall,
        }
    }

    /// Returns the replicas that a metric proposes, and its `current` value for the status.
    pub(super) fn propose(
        &self,
        metric: &Metric<'_>,
        response: &Response,
    ) -> Result<(i64, Value), MetricError> {
        let body: Value = serde_json::from_slice(&response.bytes()).unwrap_or_default();
        if !response.is_success() {
            let reason = json::text(&body, "message");
            return Err(MetricError::Api {
                status: response.status,
                message: reason[..reason.floor_char_boundary(ERROR_BYTES_MAX)].to_owned(),
            });
        }
        match (metric.kind, json::items(&body, "items")) {
            (_, []) => Err(MetricError::NoMetrics),
            ("Object" | "External", items) => self.of_total(metric.source.target(), items),
            (_, items) => self.of_pods(metric.source, items),
        }
    }

    fn of_total(
        &self,
        target: MetricTarget<'_>,
        items: &[Value],
    ) -> Result<(i64, Value), MetricError> {
        let total = items
            .iter()
            .map(|item| millis(Quantity::of(&item["value"])))
            .sum::<Option<f64>>()
            .ok_or(MetricError::InvalidQuantity)?;
        if let Some(each) = millis(target.average_value()) {
            let pods = self.scale.observed.max(1) as f64;
            return Ok((
                self.replicas(total / (each * pods), pods),
                json!({"averageValue": written((total / pods).ceil())}),
            ));
        }
        let ready = self.pods.iter().filter(|pod| Pod(pod).is_ready()).count();
        let target = millis(target.value())
            .filter(|_| ready > 0)
            .ok_or(MetricError::NoReadyPods)?;
        Ok((
            self.replicas(total / target, ready as f64),
            json!({"value": written(total)}),
        ))
    }

    fn of_pods(
        &self,
        source: MetricSource<'_>,
        items: &[Value],
    ) -> Result<(i64, Value), MetricError> {
        let samples: BTreeMap<&str, &Value> = items
            .iter()
            .map(|item| {
                (
                    ObjectReference(item.get("describedObject").unwrap_or(&item["metadata"]))
                        .name(),
                    item,
                )
            })
            .collect_map();
        let percent = source
            .target()
            .average_utilization()
            .filter(|_| !source.name().is_empty())
            .map(|percent| percent as f64);
        let [mut measured, mut missing, mut starting] = [Group::default(); 3];
        let mut used = 0.0;
        for pod in self.pods.iter().map(|pod| Pod(pod)) {
            let sample = samples.get(pod.metadata().name());
            let group = match sample.and_then(|sample| Some((sample, usage(source, sample)?))) {
                _ if pod.status().phase() == "Pending" => &mut starting,
                None => &mut missing,
                Some((sample, _))
                    if source.name() == "cpu" && self.is_starting(pod.status(), sample) =>
                {
                    &mut starting
                }
                Some((_, amount)) => {
                    used += amount;
                    &mut measured
                }
            };
            group.pods += 1;
            group.weight += if percent.is_some() {
                request(source, pod)? / 100.0
            } else {
                1.0
            };
        }
        if measured.weight <= 0.0 {
            return Err(MetricError::NoPodMetrics);
        }
        let target = percent
            .or_else(|| millis(source.target().average_value()))
            .ok_or(MetricError::NoTarget)?;
        let level = (used / measured.weight).floor();
        let mut current = json!({"averageValue": written(used / f64::from(measured.pods))});
        if percent.is_some() {
            current["averageUtilization"] = (level as i32).into();
        }
        // Pods without a value dampen the change: they count as idle when scaling up, and as fully
        // used when scaling down.
        let is_up = level > target;
        if !is_up {
            starting = Group::default();
            used += missing.weight * percent.map_or(target, |percent| percent.max(100.0));
        }
        let ratio = (used / (measured.weight + missing.weight + starting.weight)).floor() / target;
        let replicas = self.replicas(ratio, (measured.pods + missing.pods + starting.pods).into());
        // If those assumptions reverse the direction of the change, keep the current size.
        let turns = missing.pods + starting.pods > 0
            && (is_up != (ratio > 1.0) || is_up != (replicas > self.scale.desired));
        Ok((if turns { self.scale.desired } else { replicas }, current))
    }

    fn replicas(&self, ratio: f64, pods: f64) -> i64 {
        /// Keeps a rounding error in the product from adding a replica.
        const SLACK: f64 = 1e-9;
        if self.tolerated.contains(&ratio) {
            self.scale.desired
        } else {
            ((ratio * pods - SLACK).ceil() as i32).max(0).into()
        }
    }

    /// Whether a CPU sample reflects the pod's startup rather than its steady load.
    fn is_starting(&self, status: PodStatus<'_>, sample: &Value) -> bool {
        let Some((started, ready)) = status.start_time().zip(status.ready().present()) else {
            return true;
        };
        let since = ready.last_transition_time().unwrap_or(started);
        let is_unready = ready.status() == "False";
        if self.now.saturating_since(started) >= CPU_INITIALIZATION {
            return is_unready && since.saturating_since(started) < INITIAL_READINESS;
        }
        let window: f64 = json::text(sample, "window")
            .trim_end_matches('s')
            .parse()
            .unwrap_or(60.0);
        is_unready
            || <Option<Timestamp>>::from_json(&sample["timestamp"])
                .is_none_or(|at| at.saturating_since(since).as_secs_f64() < window)
    }
}

fn millis(quantity: Option<Quantity>) -> Option<f64> {
    quantity.map(|quantity| quantity.millis() as f64)
}

fn written(millis: f64) -> String {
    Quantity::from_millis(millis as i64).to_string()
}

fn is_counted(source: MetricSource<'_>, container: &str) -> bool {
    ["", container].contains(&source.container())
}

fn usage(source: MetricSource<'_>, sample: &Value) -> Option<f64> {
    let resource = source.name();
    if resource.is_empty() {
        return millis(Quantity::of(&sample["value"]));
    }
    let containers = json::items(sample, "containers").iter();
    let mut containers = containers
        .filter(|one| is_counted(source, Container(one).name()))
        .peekable();
    containers.peek()?;
    containers
        .map(|container| millis(Quantity::of(&container["usage"][resource])))
        .sum()
}

fn request(source: MetricSource<'_>, pod: Pod<'_>) -> Result<f64, MetricError> {
    let resource = source.name();
    let spec = pod.spec();
    let of = |resources: ResourceRequirements<'_>| millis(resources.requests().get(resource));
    if let Some(pod_level) = of(spec.resources()).filter(|_| source.container().is_empty()) {
        return Ok(pod_level);
    }
    let containers = spec
        .main_and_sidecar_containers()
        .filter(|one| is_counted(source, one.name()));
    let missing = |container: &str| MetricError::MissingRequest {
        resource: resource.into(),
        container: container.into(),
        pod: pod.metadata().name().into(),
    };
    containers
        .map(|one| of(one.resources()).ok_or_else(|| missing(one.name())))
        .sum()
}
