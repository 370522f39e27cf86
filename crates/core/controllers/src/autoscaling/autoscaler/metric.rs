//! An entry of `spec.metrics`: the request for its values, its name in messages, and its entry in
//! the status.

use coracle_api::resources::API_SERVICES;
use coracle_api::typed::{MetricSource, MetricSpec};
use coracle_api::{LabelSelector, ObjectKey};
use coracle_store::View;
use serde_json::{Value, json};

use crate::Action;

#[derive(Debug)]
pub(super) struct Metric<'a> {
    /// `Resource`, `ContainerResource`, `Pods`, `Object` or `External`.
    pub(super) kind: &'a str,
    /// The name of the field that describes a metric of this kind. `source` is that field's value.
    field: &'static str,
    pub(super) source: MetricSource<'a>,
    pub(super) failure_reason: &'static str,
}

impl<'a> Metric<'a> {
    pub(super) fn of(metric: MetricSpec<'a>) -> Self {
        let kind = metric.r#type();
        let (field, failure_reason) = match kind {
            "ContainerResource" => ("containerResource", "FailedGetContainerResourceMetric"),
            "Pods" => ("pods", "FailedGetPodsMetric"),
            "Object" => ("object", "FailedGetObjectMetric"),
            "External" => ("external", "FailedGetExternalMetric"),
            _ => ("resource", "FailedGetResourceMetric"),
        };
        Self {
            kind,
            field,
            source: MetricSource(&metric.json()[field]),
            failure_reason,
        }
    }

    /// Returns the request to the metrics API that provides this metric. Adapters serve the custom
    /// and external metrics APIs as APIServices.
    pub(super) fn request(
        &self,
        view: &View,
        autoscaler: &ObjectKey,
        pods: &LabelSelector,
    ) -> Action {
        let name = self.source.metric().name();
        let series = LabelSelector::from_value(self.source.metric().selector())
            .unwrap_or_default()
            .to_string();
        let has_newer = view
            .object(&ObjectKey::new(
                API_SERVICES,
                "",
                "v1beta2.custom.metrics.k8s.io",
            ))
            .is_some();
        let custom = if has_newer {
            "custom.metrics.k8s.io/v1beta2"
        } else {
            "custom.metrics.k8s.io/v1beta1"
        };
        let (api, rest, mut query) = match self.kind {
            "External" => (
                "external.metrics.k8s.io/v1beta1",
                name.to_owned(),
                vec![("labelSelector", series)],
            ),
            "Object" => (
                custom,
                format!("{}/{name}", self.described(view)),
                vec![("metricLabelSelector", series)],
            ),
            "Pods" => (
                custom,
                format!("pods/*/{name}"),
                vec![
                    ("labelSelector", pods.to_string()),
                    ("metricLabelSelector", series),
                ],
            ),
            _ => (
                "metrics.k8s.io/v1beta1",
                "pods".to_owned(),
                vec![("labelSelector", pods.to_string())],
            ),
        };
        query.retain(|(_, value)| !value.is_empty());
        Action::Get {
            key: autoscaler.clone(),
            path: format!("/apis/{api}/namespaces/{}/{rest}", autoscaler.namespace),
            query,
        }
    }

    /// Returns the part of the path that identifies `describedObject`.
    fn described(&self, view: &View) -> String {
        let object = self.source.described_object();
        let version = object.api_version();
        let kind = object.kind();
        let name = object.name();
        let registry = view.registry();
        let group = version.split_once('/').map_or("", |(group, _)| group);
        match registry
            .resources_of(group)
            .find(|resource| resource.gvk.kind == kind)
        {
            _ if group.is_empty() && kind == "Namespace" => "metrics".to_owned(),
            Some(resource) => format!("{}/{name}", resource.published()),
            // Send the request anyway: the adapter's error will name the unknown kind.
            None => format!("{kind}/{name}"),
        }
    }

    pub(super) fn describe(&self) -> String {
        let resource = self.source.name();
        if resource.is_empty() {
            return format!("{} metric {}", self.field, self.source.metric().name());
        }
        let whose = if self.kind == "Resource" {
            ""
        } else {
            " container"
        };
        let how = if self.source.target().average_utilization().is_none() {
            ""
        } else {
            " utilization (percentage of request)"
        };
        format!("{resource}{whose} resource{how}")
    }

    pub(super) fn status(&self, current: Value) -> Value {
        let mut source = self.source.json().as_object().cloned().unwrap_or_default();
        source.remove("target");
        source.insert("current".into(), current);
        json!({"type": self.kind, self.field: source})
    }
}
