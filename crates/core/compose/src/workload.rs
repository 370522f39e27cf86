//! Translates `restart`, `deploy` and `depends_on`, and wraps a service's pod in its workload.

use std::collections::BTreeSet;

use coracle_api::annotations::compose::{CONTAINER_OPTIONS, ContainerOptions, DEPENDS_ON};
use coracle_api::json::set;
use coracle_api::name::fingerprint;
use coracle_api::typed::Container;
use serde_json::{Value, json};

use crate::key::Key;
use crate::pod::{Draft, architecture};
use crate::service::{Dependency, Service, State};
use crate::{NODE_LABEL, REVISION_LABEL, definition, network, object_name, policy};

/// Compose's default `stop_grace_period`.
const GRACE_SECONDS: u64 = 10;
/// How long a replaced pod keeps serving, because clients may cache its address for that long.
const DNS_CACHE_SECONDS: u64 = 5;
/// How long it does so behind a fixed address, for programs that drop their requests at `SIGTERM`.
const DRAIN_SECONDS: u64 = 2;
/// How many earlier versions `kubectl rollout undo` can reach. Each keeps its image and its files.
const REVISION_HISTORY_LIMIT: u32 = 2;
const COMPLETED: &str = "service_completed_successfully";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    Always,
    /// Kept running like a server, until it exits with 0.
    UntilSuccess,
    Never,
    OnFailure {
        attempts: i32,
    },
}

/// `earlier` has the services that this one may depend on.
pub(crate) fn finish(mut draft: Draft<'_>, earlier: &[Service]) -> Service {
    let restart = restart(&draft);
    placement(&mut draft);
    let mut grace = draft
        .key
        .get("stop_grace_period")
        .seconds()
        .unwrap_or(GRACE_SECONDS);
    if restart == Restart::UntilSuccess {
        draft.container["restartPolicy"] = "OnFailure".into();
    }
    let is_kept_running = matches!(restart, Restart::Always | Restart::UntilSuccess);
    let is_rolling = is_kept_running && !draft.stops_first();
    if is_rolling && !draft.key.get("pre_stop").is_set() {
        let seconds = if network::has_fixed_address(&draft) {
            DRAIN_SECONDS
        } else {
            DNS_CACHE_SECONDS
        };
        draft.container["lifecycle"]["preStop"] = json!({"sleep": {"seconds": seconds}});
        grace += seconds;
    }
    draft.pod["terminationGracePeriodSeconds"] = grace.into();
    draft.pod["containers"] = json!([draft.container]);
    let mut template = json!({"metadata": {"labels": draft.labels()}, "spec": draft.pod});
    if !draft.annotations.is_empty() {
        template["metadata"]["annotations"] = json!(draft.annotations);
    }
    if draft.options != ContainerOptions::default() {
        template["metadata"]["annotations"][CONTAINER_OPTIONS] =
            json!(draft.options).to_string().into();
    }
    for label in policy::network_labels(&draft) {
        template["metadata"]["labels"][label] = "true".into();
    }

    let needed = needed_services(&draft, earlier);
    if !needed.is_empty() {
        let names: Vec<&str> = needed.iter().map(String::as_str).collect();
        template["metadata"]["annotations"][DEPENDS_ON] = names.join(",").into();
    }

    let mut hashed = template.to_string();
    let mut dependencies = Vec::new();
    let mut restarts_with = Vec::new();
    for key in draft.key.get("depends_on").children() {
        let name = object_name(key.name);
        let Some(index) = earlier.iter().position(|service| service.name == name) else {
            // An optional dependency may be in a profile that is not active.
            key.accept();
            continue;
        };
        if key.get("restart").is_true() {
            hashed.push_str(&earlier[index].revision);
            restarts_with.push(index);
        }
        let state = match key.get("condition").text() {
            Some("service_healthy" | COMPLETED) => State::Ready,
            _ => earlier[index].reachable,
        };
        let is_required = key.get("required").flag().unwrap_or(true);
        dependencies.push(Dependency {
            service: index,
            state,
            is_required,
        });
    }
    let revision = fingerprint(hashed.as_bytes());
    template["metadata"]["labels"][REVISION_LABEL] = json!(revision);

    let workload = match restart {
        Restart::Always | Restart::UntilSuccess => server(&draft, template),
        Restart::Never => job(&draft, template, 0),
        Restart::OnFailure { attempts } => job(&draft, template, attempts),
    };
    // Without pods, a workload is ready but never starts.
    let started = if replicas(&draft.key) == Some(0) {
        State::Ready
    } else {
        State::Started
    };
    let may_run_forever =
        matches!(restart, Restart::OnFailure { .. }) && !draft.is_awaited(COMPLETED);
    let start_period = draft.key.get("healthcheck").get("start_period");
    let causes = Vec::from_iter(restarts_with.iter().map(|index| &earlier[*index]));
    Service {
        definition: definition::hash(&draft, &causes),
        restarts_with,
        name: draft.name,
        image: draft.request,
        copied: draft.copied,
        supporting: draft.supporting,
        workload,
        revision,
        dependencies,
        needed,
        reachable: if is_rolling { State::Ready } else { started },
        settled: if may_run_forever {
            started
        } else {
            State::Ready
        },
        start_seconds: start_period.seconds().unwrap_or(0),
    }
}

/// Returns the services that must outlast this one. Indirect dependencies are included, because a
/// node sees only its own pods, and the service in between may run elsewhere or have finished.
fn needed_services(draft: &Draft<'_>, earlier: &[Service]) -> BTreeSet<String> {
    let mut needed = BTreeSet::new();
    for key in draft.key.get("depends_on").children() {
        let name = object_name(key.name);
        if let Some(service) = earlier.iter().find(|service| service.name == name) {
            needed.extend(service.needed.iter().cloned());
            needed.insert(name);
        }
    }
    needed
}

/// Whether a service runs the program of an image that is made to accept connections.
fn runs_server_of_image(draft: &Draft<'_>) -> bool {
    let is_replaced = |name| !draft.key.raw[name].is_null();
    draft.image.is_some_and(|image| image.exposes_ports)
        && !is_replaced("command")
        && !is_replaced("entrypoint")
}

/// Decides whether a service is kept running. Unlike in Compose, that is the default, because
/// otherwise most services would not survive the loss of their machine. But a service that may be
/// a script must not repeat once it has succeeded.
fn restart(draft: &Draft<'_>) -> Restart {
    let deploy = draft.key.get("deploy");
    let policy = deploy.get("restart_policy");
    let mut key = draft.key.get("restart");
    if policy.get("condition").is_set() {
        key.accept();
        key = policy.get("condition");
    }
    let text = key.text().unwrap_or_default();
    let (condition, count) = text.split_once(':').unwrap_or((text, ""));
    let attempts = policy.get("max_attempts").number().or(count.parse().ok());
    let attempts = attempts.filter(|attempts| *attempts > 0);
    let must_complete = draft.is_awaited(COMPLETED) || deploy.raw["mode"] == "replicated-job";
    let check = &draft.key.raw["healthcheck"];
    let is_checked = !check.is_null() && check["disable"] != true && check["test"][0] != "NONE";
    let is_server = !must_complete
        && (["ports", "expose"]
            .iter()
            .any(|name| draft.key.get(name).is_set())
            || is_checked
            || deploy.raw["mode"] == "global"
            || draft.is_awaited("service_healthy"));
    // A database with `on-failure` often declares nothing, but it has dependents.
    let has_clients = !must_complete && draft.is_awaited("service_started");
    match condition {
        "" if must_complete => return Restart::Never,
        "no" | "none" if !is_server => return Restart::Never,
        "on-failure" if !is_server && !has_clients => {
            return Restart::OnFailure {
                attempts: attempts.unwrap_or(i32::MAX),
            };
        }
        "" if is_server || runs_server_of_image(draft) => {}
        "" if replicas(&draft.key) > Some(1) => key.note(
            "is not set, so the replicas restart whenever they exit; with \"no\", each runs once",
        ),
        "" => return Restart::UntilSuccess,
        "always" | "unless-stopped" | "any" if must_complete => {
            key.refuse("a service that always restarts can never complete");
        }
        "always" | "unless-stopped" | "any" if attempts.is_none() => {}
        "always" | "unless-stopped" | "any" | "no" | "none" | "on-failure" => {
            key.note("this service is a server, so it restarts whenever it exits");
        }
        _ => key.refuse(format!("{text:?} is not a restart policy")),
    }
    Restart::Always
}

pub(crate) fn replicas(service: &Key<'_>) -> Option<u32> {
    let scale = service.get("scale").number();
    service.get("deploy").get("replicas").number().or(scale)
}

fn server(draft: &Draft<'_>, template: Value) -> Value {
    let deploy = draft.key.get("deploy");
    let update = deploy.get("update_config");
    let mut spec = json!({
        "selector": {"matchLabels": draft.labels()},
        "revisionHistoryLimit": REVISION_HISTORY_LIMIT,
        "template": template,
    });
    set(&mut spec, "minReadySeconds", update.get("delay").seconds());
    let parallelism = update.get("parallelism");
    let step = match parallelism.number::<u32>() {
        Some(0) => json!("100%"),
        count => json!(count.unwrap_or(1)),
    };
    let pace = if draft.stops_first() {
        json!({"maxSurge": 0, "maxUnavailable": step})
    } else {
        json!({"maxSurge": step, "maxUnavailable": 0})
    };
    let mut strategy = json!({"type": "RollingUpdate", "rollingUpdate": pace});
    deploy.get("mode").accept_if(&["replicated", "global"]);
    if deploy.raw["mode"] == "global" {
        if !draft.claims.is_empty() {
            deploy
                .get("mode")
                .refuse("a volume is mounted on only one node at a time");
        }
        spec["updateStrategy"] = strategy;
        return draft.object("apps/v1", "DaemonSet", &draft.name, spec);
    }
    let replicas = replicas(&draft.key);
    // A rolling update does not wait for an old pod to exit, even without a surge.
    if draft.stops_first() && (draft.is_exclusive || replicas.unwrap_or(1) <= 1) {
        if parallelism.is_set() && replicas > Some(1) {
            parallelism
                .note("has no effect: all pods stop first, because they share files or ports");
        }
        strategy = json!({"type": "Recreate"});
    }
    spec["strategy"] = strategy;
    // One is the default. Applying it would start a service again that has finished meanwhile.
    let may_finish = Container(&draft.container).restart_policy() == Some("OnFailure");
    let replicas = replicas.filter(|count| !may_finish || *count != 1);
    set(&mut spec, "replicas", replicas);
    draft.object("apps/v1", "Deployment", &draft.name, spec)
}

fn job(draft: &Draft<'_>, mut template: Value, retries: i32) -> Value {
    draft
        .key
        .get("deploy")
        .get("mode")
        .accept_if(&["replicated", "replicated-job"]);
    template["spec"]["restartPolicy"] = json!(if retries == 0 { "Never" } else { "OnFailure" });
    let count = replicas(&draft.key).unwrap_or(1);
    let spec = json!({"backoffLimit": retries, "completions": count, "parallelism": count, "template": template});
    // A Job cannot be changed, so each version is a new one.
    let name = format!(
        "{}-{}",
        draft.name,
        fingerprint(spec.to_string().as_bytes())
    );
    draft.object("batch/v1", "Job", &name, spec)
}

fn placement(draft: &mut Draft<'_>) {
    let mut expressions = Vec::new();
    for key in draft
        .key
        .get("deploy")
        .get("placement")
        .get("constraints")
        .children()
    {
        match key.text().and_then(constraint) {
            Some(expression) => expressions.push(expression),
            None => key.refuse("a constraint can compare `node.hostname`, `node.labels.NAME`, `node.platform.os` or `node.platform.arch`"),
        }
    }
    if !expressions.is_empty() {
        draft.pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": [{"matchExpressions": expressions}]});
    }
}

/// Translates a constraint such as `node.labels.disk == ssd`.
fn constraint(text: &str) -> Option<Value> {
    let operator = if text.contains("!=") { "NotIn" } else { "In" };
    let (attribute, value) = text.split_once("!=").or(text.split_once("=="))?;
    let mut value = value.trim();
    let label = match attribute.trim() {
        "node.hostname" => NODE_LABEL,
        "node.platform.os" => "kubernetes.io/os",
        "node.platform.arch" => {
            value = architecture(value);
            "kubernetes.io/arch"
        }
        other => other.strip_prefix("node.labels.")?,
    };
    Some(json!({"key": label, "operator": operator, "values": [value]}))
}
