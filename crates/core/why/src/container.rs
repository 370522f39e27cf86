//! Explains why a container is not ready: its image, its configuration, its probes, or how it
//! terminated.

use std::time::Duration;

use coracle_api::cluster::images::is_plugin_image;
use coracle_api::json::items;
use coracle_api::phrases;
use coracle_api::resources::SERVICE_ACCOUNTS;
use coracle_api::typed::{
    Container, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, Event, Pod, Probe,
    StringMap,
};
use coracle_base::Timestamp;
use serde_json::Value;

use crate::finding::{Finding, Relevance};
use crate::value::{HasMessage, pluralize, scope, shell_safe, target};
use crate::{AuthorizedView, Log, crash, loopback};

/// The maximum number of containers to examine in one pod.
const EXAMINED_MAX: usize = 16;
/// The number of terminated instances whose logs a node keeps, in addition to the first failure.
const TERMINATED_RETAINED: i64 = 5;
/// A kubelet forgets a container's crashes after it has run for this long.
const STABLE_AFTER: Duration = Duration::from_mins(10);
/// How much the durations of two runs may differ if they crash for the same reason.
const RUN_SLACK: Duration = Duration::from_secs(5);
/// How long a container counts as starting. During this time, the program may still start listening
/// or crash.
const STARTING_FOR: Duration = Duration::from_secs(5);
/// The maximum number of parts to show from the message of a failed pull.
const PULL_ERRORS_MAX: usize = 4;
/// The reason in the container states and the Event that result from `RestartAllContainers`.
const RESTARTING_ALL: &str = "RestartingAllContainers";
/// The reason of the Event about a guest that trapped in a request or a call.
pub(crate) const HANDLER_FAILED: &str = "HandlerFailed";
/// The reason of the Event about a guest, or a Service behind an Ingress, that answers many requests
/// with a status of 500 or more.
pub(crate) const SERVER_ERRORS: &str = "ServerErrors";
/// The reason of the Event about a guest that was refused a new, empty bucket or database.
pub(crate) const STORE_REFUSED: &str = "StoreRefused";
/// How long those Events stay relevant. A node repeats them after five minutes if the requests
/// keep failing.
const HANDLER_FAILURE_WINDOW: Duration = Duration::from_mins(10);
/// The exit code of a guest that trapped.
const TRAPPED: i64 = 134;

/// Returns the pod's Events that concern one container.
pub(crate) fn events_of<'a>(
    status: ContainerStatus<'_>,
    events: &'a [Value],
) -> impl Iterator<Item = Event<'a>> + use<'a> {
    let path = format!("{{{}}}", status.name());
    events
        .iter()
        .map(Event)
        .filter(move |event| event.involved_object().field_path().ends_with(&path))
}

/// Returns whether a container has crashed repeatedly and has not yet run longer than its previous
/// instance. It may be ready in the meantime.
pub(crate) fn is_between_crashes(view: &AuthorizedView<'_>, status: ContainerStatus<'_>) -> bool {
    let last = status.last_state().terminated();
    let times = [
        last.started_at(),
        last.finished_at(),
        status.state().running().started_at(),
    ];
    let [Some(began), Some(ended), Some(running)] = times else {
        return false;
    };
    let lasted = ended.saturating_since(began);
    status.restart_count() > 1
        && last.reason() != "ContainerStatusUnknown"
        && lasted < STABLE_AFTER
        && view.now.saturating_since(running) < lasted + RUN_SLACK
}

/// Returns whether an Event about failed requests is recent enough to be relevant.
pub(crate) fn is_still_relevant(view: &AuthorizedView<'_>, failure: Event<'_>) -> bool {
    failure
        .last_timestamp()
        .is_some_and(|at| view.now.saturating_since(at) < HANDLER_FAILURE_WINDOW)
}

/// Returns the Event for a recent failure of the container's running instance: a refused store, a
/// trap in a request or call, or else server errors.
fn handler_failure<'a>(
    view: &AuthorizedView<'_>,
    status: ContainerStatus<'_>,
    events: &'a [Value],
) -> Option<Event<'a>> {
    // A plugin's host gets each failure as the call's error, and any tenant could cause one.
    if is_plugin_image(status.image()) {
        return None;
    }
    let started = status.state().running().started_at()?;
    let recent = |reason: &str| {
        let newest = events_of(status, events).find(|event| event.reason() == reason)?;
        let is_recent = newest.last_timestamp() >= Some(started) && is_still_relevant(view, newest);
        is_recent.then_some(newest)
    };
    [STORE_REFUSED, HANDLER_FAILED, SERVER_ERRORS]
        .into_iter()
        .find_map(recent)
}

/// Returns the Event about the latest step of a pod's start.
///
/// A node writes its Events concurrently, so the order in which they were stored can differ from
/// the order of the steps. Their timestamps have only seconds, but each name ends in the
/// nanoseconds of the Event's first occurrence.
fn latest_step(events: &[Value]) -> Option<Event<'_>> {
    const STEPS: [&str; 5] = [
        "FailedMount",
        "FailedCreatePodSandBox",
        "Pulling",
        "Pulled",
        "Started",
    ];
    events
        .iter()
        .map(Event)
        .filter(|event| STEPS.contains(&event.reason()))
        .max_by_key(|event| (event.last_timestamp(), event.metadata().name()))
}

/// Returns whether `start` is recent.
pub(crate) fn is_recent(view: &AuthorizedView<'_>, start: Option<Timestamp>) -> bool {
    start.is_some_and(|start| view.now.saturating_since(start) < STARTING_FOR)
}

/// Returns the finding for the first failing container, or else for the first one that is still
/// starting.
pub(crate) fn worst(view: &AuthorizedView<'_>, pod: Pod<'_>, events: &[Value]) -> Option<Finding> {
    let is_done = |status: ContainerStatus<'_>| {
        status
            .state()
            .terminated()
            .present()
            .is_some_and(|end| end.exit_code() == 0)
    };
    let unhealthy = pod.status().init_and_main_statuses().filter(|status| {
        (!status.ready() && !is_done(*status))
            || is_between_crashes(view, *status)
            || handler_failure(view, *status, events).is_some()
    });
    let findings = unhealthy.take(EXAMINED_MAX).filter_map(|status| {
        let spec = pod
            .spec()
            .init_and_main_containers()
            .find(|spec| spec.name() == status.name())?;
        Some(
            ContainerCheck {
                view,
                pod,
                spec,
                status,
                events,
                name: shell_safe(spec.name()),
            }
            .find(),
        )
    });
    // `min_by_key` returns the first of several equal elements, whereas `max_by_key` would return
    // the last.
    findings.min_by_key(|finding| std::cmp::Reverse(finding.relevance))
}

struct ContainerCheck<'a> {
    view: &'a AuthorizedView<'a>,
    pod: Pod<'a>,
    spec: Container<'a>,
    status: ContainerStatus<'a>,
    events: &'a [Value],
    name: &'a str,
}

impl ContainerCheck<'_> {
    fn find(&self) -> Finding {
        let state = self.status.state();
        if self.is_returning() {
            let name = self.name;
            return Finding::waiting(format!(
                "Container {name} is starting again after a restart of its node."
            ));
        }
        let finding = if let Some(refusal) = self.refused_store() {
            Finding::failing(format!(
                "Container {} cannot open its store: {}.",
                self.name,
                refusal.message_or_reason()
            ))
            .advise("A workload has the annotations of its pods in spec.template.metadata.")
        } else if state.terminated().exists() {
            self.terminated(state.terminated())
        } else if matches!(
            state.waiting().reason(),
            "CrashLoopBackOff" | RESTARTING_ALL
        ) || is_between_crashes(self.view, self.status)
        {
            self.terminated(self.status.last_state().terminated())
        } else if let Some(failure) = handler_failure(self.view, self.status, self.events) {
            if failure.reason() == SERVER_ERRORS {
                self.answers_with_errors(failure)
            } else {
                self.fails_requests(failure)
            }
        } else if state.running().exists() {
            self.running()
        } else {
            return self.waiting(state.waiting());
        };
        let finding = match self.status.restart_count() {
            0 => finding,
            restarts => finding.detail(format!(
                "The node has restarted it {}.",
                pluralize(restarts, "time")
            )),
        };
        Finding {
            logs: self.logs(),
            ..finding
        }
    }

    /// Returns the Event about a store that the container's latest instance was refused. The crash
    /// or the failed requests that follow are only its symptoms.
    fn refused_store(&self) -> Option<Event<'_>> {
        let mut events = events_of(self.status, self.events);
        let refusal = events.find(|event| event.reason() == STORE_REFUSED)?;
        let state = self.status.state();
        let started = state
            .running()
            .started_at()
            .or(state.terminated().started_at())
            .or(self.status.last_state().terminated().started_at())?;
        let is_over = state.running().exists() && !is_still_relevant(self.view, refusal);
        (refusal.last_timestamp() >= Some(started) && !is_over).then_some(refusal)
    }

    /// Returns whether the container ended with its node, which is about to start it again.
    fn is_returning(&self) -> bool {
        let policy = self.spec.restart_policy();
        let message = self.status.state().terminated().message();
        [phrases::NODE_RESTARTED, phrases::SAVE_CUT_SHORT].contains(&message)
            && policy.unwrap_or(self.pod.spec().restart_policy()) != "Never"
            && !self.pod.is_terminal()
    }

    fn waiting(&self, waiting: ContainerStateWaiting<'_>) -> Finding {
        let name = self.name;
        let message = waiting.message_or_reason();
        match waiting.reason() {
            "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
                self.image_problem(message)
            }
            "CreateContainerConfigError"
            | "CreateContainerError"
            | "RunContainerError"
            | "PostStartHookError" => self.cannot_start(message),
            "Compiling" | "ContainerCreating" | "PodInitializing"
                if !waiting.message().is_empty() =>
            {
                Finding::waiting(format!("Container {name} is starting: {message}."))
            }
            "ContainerCreating" | "PodInitializing" | "" => {
                // A later step hides a failure that has been resolved.
                match latest_step(self.events) {
                    Some(event) if event.r#type() == "Warning" => {
                        self.cannot_start(event.message_or_reason())
                    }
                    Some(event) if event.reason() == "Pulling" => Finding::waiting(format!(
                        "Container {name} is starting: {}.",
                        event.message_or_reason()
                    )),
                    _ => Finding::waiting(format!("Container {name} is starting.")),
                }
            }
            reason => Finding::unknown(format!(
                "container {name} is waiting with the reason {reason}"
            ))
            .detail(message),
        }
    }

    fn image_problem(&self, message: &str) -> Finding {
        // The node reports the failed pull of an image volume in each container that mounts it.
        let of_volume = message
            .strip_prefix("volume \"")
            .and_then(|rest| rest.split_once("\": "));
        let (image, owner, message) = match of_volume {
            Some((name, cause)) => {
                let volume = self
                    .pod
                    .spec()
                    .volumes()
                    .find(|volume| volume.name() == name);
                (
                    volume.map_or("", |volume| volume.image().reference()),
                    format!("volume {name}"),
                    cause,
                )
            }
            None => (
                self.spec.image(),
                format!("container {}", self.name),
                message,
            ),
        };
        let message = message
            .split_once("ErrImagePull: ")
            .map_or(message, |(_, cause)| cause);
        // Remove the image's name, so that words in it cannot match the phrases below.
        let rest = message
            .split(' ')
            .filter(|part| !part.contains(image) || !part.contains(['/', ':', '"']));
        let rest = rest.collect::<Vec<_>>().join(" ");
        let mentions = |parts: &[&str]| parts.iter().any(|part| rest.contains(part));
        let (fault, remedy) = if mentions(&["policy of Never"]) {
            (
                "is not on the node, and imagePullPolicy is Never",
                "Check the image's name and imagePullPolicy.",
            )
        } else if mentions(&["invalid reference"]) {
            ("has an invalid name", "Correct the image's name.")
        } else if mentions(&[phrases::IMPORT_AGAIN]) {
            (
                "is damaged on the node, which found no other copy",
                "Import the image again.",
            )
        } else if mentions(&[phrases::NO_NODE_SENT_IMAGE]) {
            (
                "was imported or built on another node, which cannot send it",
                "Start a node that has the image.",
            )
        } else if mentions(&[phrases::OTHER_ARCHITECTURE]) {
            (
                "is not built for the node's architecture",
                "Build it for that architecture, or run the pod on another node.",
            )
        } else if mentions(&[phrases::NOT_WEBASSEMBLY]) {
            (
                "is not WebAssembly, and the node cannot run it",
                "Start Docker Engine on the node, or use a WebAssembly image.",
            )
        } else if mentions(&[".sock: permission denied"]) {
            // Docker Engine's socket has refused the node. This case must come before the next one,
            // which would take the word "denied" for a registry's refusal.
            (
                "cannot be pulled as WebAssembly, and the node may not use Docker Engine",
                "For a container, add the member's user to the group docker and restart the member; a user's own service gets the group only after a reboot. Otherwise, check the image's name.",
            )
        } else if mentions(&["denied", "unauthorized"]) {
            (
                "does not exist or needs a login",
                "Check the image's name, and the pod's imagePullSecrets.",
            )
        } else if mentions(&["not found", "manifest unknown"]) {
            ("does not exist", "Correct the image's name or tag.")
        } else {
            (
                "cannot be pulled",
                "Check the image's name, and that the node can reach the registry.",
            )
        };
        // Each runtime adds its own error. Show them separately, because a single line would be
        // truncated.
        let errors = message
            .splitn(PULL_ERRORS_MAX, "; ")
            .map(|error| format!("The node reports: {error}."));
        let finding = errors.fold(
            Finding::failing(format!("The image {image} of {owner} {fault}.")),
            Finding::detail,
        );
        if mentions(&["denied", "unauthorized"]) && self.lacks_service_account_secrets() {
            return finding.detail("Its ServiceAccount has imagePullSecrets that the pod lacks. A pod only gets them when it is created.").run(
                "Restart the workload, or create the pod again. A pod that names its own imagePullSecrets gets no others.",
                format!("kubectl delete {}", target(self.pod.json())),
            );
        }
        let finding = finding.advise(remedy);
        // Image volumes cannot use imported images, so do not suggest an import.
        if of_volume.is_some() {
            return finding;
        }
        finding.run(
            "Or import the image on any member.",
            format!("coracle image import {} FILE", shell_safe(image)),
        )
    }

    fn lacks_service_account_secrets(&self) -> bool {
        let namespace = self.pod.metadata().namespace();
        let spec = self.pod.spec();
        let Ok(Some(account)) =
            self.view
                .object(SERVICE_ACCOUNTS, namespace, spec.service_account_name())
        else {
            return false;
        };
        items(&account, "imagePullSecrets")
            .iter()
            .any(|secret| !spec.image_pull_secrets().json().contains(secret))
    }

    /// Explains why a container cannot start. The node's message names any missing object, so there
    /// is no need to read a Secret.
    fn cannot_start(&self, message: &str) -> Finding {
        let name = self.name;
        let scope = scope(self.pod.json());
        for (kind, create) in [("Secret", "secret generic"), ("ConfigMap", "configmap")] {
            let lower = kind.to_lowercase();
            let missing = message
                .split_once(&format!("{lower} \""))
                .and_then(|(_, rest)| rest.strip_suffix("\" not found"));
            if let Some(missing) = missing {
                return Finding::failing(format!(
                    "Container {name} needs the {kind} {missing}, which does not exist."
                ))
                .run(
                    format!(
                        "Correct the name, or create the {kind}: the pod then starts automatically."
                    ),
                    format!(
                        "kubectl create {create} {}{scope} --from-literal=KEY=VALUE",
                        shell_safe(missing)
                    ),
                );
            }
            let key = message
                .strip_prefix("couldn't find key ")
                .and_then(|rest| rest.split_once(&format!(" in {kind} ")));
            if let Some((key, path)) = key {
                let source = path.rsplit('/').next().unwrap_or(path);
                return Finding::failing(format!(
                    "Container {name} needs the key {key}, which the {kind} {source} does not have."
                ))
                .run(
                    "Add the key, or use an existing one.",
                    format!("kubectl describe {lower} {}{scope}", shell_safe(source)),
                );
            }
        }
        Finding::failing(format!("Container {name} cannot start: {message}."))
            .advise("Correct the part of the pod that this message names.")
    }

    fn running(&self) -> Finding {
        let probe = if self.status.started() == Some(true) {
            "readiness"
        } else {
            "startup"
        };
        // A probe failure right after the start is normal and not worth reporting.
        let is_new = is_recent(self.view, self.status.state().running().started_at());
        let Some(failure) = self.probe_failure(probe).filter(|_| !is_new) else {
            let finding = Finding::waiting(format!(
                "Container {} is running but not ready yet.",
                self.name
            ));
            return if is_new {
                finding.with_relevance(Relevance::Starting)
            } else {
                finding
            };
        };
        let hidden = self.hidden_from(probe);
        let cause = match &hidden {
            Some(cause) => format!("{cause}."),
            None => format!("Container {} fails its {}.", self.name, self.probe(probe)),
        };
        // A startup probe is expected to fail for a while.
        let finding = if probe == "startup" {
            Finding::waiting(cause)
        } else {
            Finding::failing(cause)
        };
        let finding = finding.detail(failure);
        if hidden.is_some() {
            return loopback::with_remedy(finding, self.pod);
        }
        finding.advise("Check that the probe uses the port and path that the program serves.")
    }

    /// If a probe's port listens only on loopback, returns the first part of the sentence that
    /// gives this as the cause.
    fn hidden_from(&self, kind: &str) -> Option<String> {
        let port = loopback::probed_port(self.pod, self.probe_of(kind))?;
        Some(format!(
            "Container {} listens only on 127.0.0.1:{port}, where its {kind} probe cannot reach it",
            self.name
        ))
    }

    /// Explains a container that is running, and may be ready, but whose guest traps in requests or
    /// calls.
    fn fails_requests(&self, failure: Event<'_>) -> Finding {
        let name = self.name;
        let trap = failure.message_or_reason();
        let quote = self.log("").and_then(|log| crash::before_trap(&log.lines));
        let fails = format!("The handler of container {name} fails");
        // The log also has output from other requests, so quote only a line that reports an error.
        let cause = match quote.filter(|quote| quote.is_error) {
            Some(quote) if quote.explains(trap) => {
                format!("{fails} after it prints: {}", quote.text)
            }
            Some(quote) => format!("{fails} ({trap}) after it prints: {}", quote.text),
            None => format!("{fails}: {trap}."),
        };
        Finding::failing(cause)
            .detail("The container keeps running, and other requests may succeed.")
            .run(
                "Read the log: it has each failure with its backtrace.",
                self.logs_command(),
            )
    }

    fn answers_with_errors(&self, report: Event<'_>) -> Finding {
        Finding::failing(format!(
            "Container {} fails its requests: {}.",
            self.name,
            report.message_or_reason()
        ))
        .detail("The container keeps running, and other requests may succeed.")
        .run(
            "Read the log: the program may have printed the cause.",
            self.logs_command(),
        )
    }

    /// Returns the log that the driver has read for this value of the `instance` parameter.
    fn log(&self, parameter: &str) -> Option<&Log> {
        let pod = self.pod.metadata().name();
        self.view
            .logs
            .iter()
            .find(|log| log.pod == pod && log.container == self.name && log.parameter == parameter)
    }

    fn logs_command(&self) -> String {
        format!(
            "coracle logs {}{} -c {}",
            shell_safe(self.pod.metadata().name()),
            scope(self.pod.json()),
            self.name
        )
    }

    fn probe_failure(&self, kind: &str) -> Option<String> {
        let mut failures = events_of(self.status, self.events)
            .filter(|event| event.reason() == "Unhealthy")
            .map(Event::message_or_reason);
        failures
            .find(|message| message.to_lowercase().contains(&format!("{kind} probe")))
            .map(|message| format!("{message}."))
    }

    fn probe_of(&self, kind: &str) -> Probe<'_> {
        match kind {
            "startup" => self.spec.startup_probe(),
            "liveness" => self.spec.liveness_probe(),
            _ => self.spec.readiness_probe(),
        }
    }

    /// Describes a probe, as in `readiness probe (GET /healthz on port 80)`.
    fn probe(&self, kind: &str) -> String {
        let probe = self.probe_of(kind);
        let action = match (
            probe.http_get().present(),
            probe.tcp_socket().present(),
            probe.grpc().present(),
        ) {
            (Some(get), ..) => format!("GET {} on port {}", get.path(), get.port()),
            (_, Some(socket), _) => format!("port {}", socket.port()),
            (.., Some(grpc)) => format!("port {}", grpc.port()),
            _ => probe.exec().command().collect::<Vec<_>>().join(" "),
        };
        format!("{kind} probe ({action})")
    }

    fn terminated(&self, end: ContainerStateTerminated<'_>) -> Finding {
        let name = self.name;
        match end.reason() {
            "OOMKilled" if end.message_or_reason().starts_with(phrases::NODE_MEMORY) => {
                Finding::failing(format!("Container {name} ran out of memory: {}.", end.message_or_reason()))
                    .detail("The node kills the guest that is furthest above its memory request.")
                    .advise("Set resources.requests.memory to what the program needs, or make the program use less.")
            }
            "OOMKilled" => {
                let limit = StringMap(self.spec.resources().limits().json()).get("memory");
                let limit = limit.map_or_else(|| "the node allows".into(), |limit| format!("its limit of {limit}"));
                Finding::failing(format!("Container {name} ran out of memory: it needs more than {limit}."))
                    .advise("Raise resources.limits.memory, or make the program use less.")
            }
            "FuelExhausted" => Finding::failing(format!("Container {name} used up its instruction limit."))
                .advise("Raise coracle.dev/fuel, or look for an infinite loop."),
            RESTARTING_ALL => self.restarted_with_all(end),
            "StartError" => self.cannot_start(end.message_or_reason()),
            "ContainerStatusUnknown" => Finding::failing(format!("The node lost container {name}: {}.", end.message_or_reason())),
            _ => self.killed(end).unwrap_or_else(|| self.exited(end)),
        }
    }

    /// Explains a restart of all containers, which one container's exit triggers. The Event
    /// identifies that container. If there is no Event, the restart rules do.
    fn restarted_with_all(&self, end: ContainerStateTerminated<'_>) -> Finding {
        let name = self.name;
        let code = end.exit_code();
        let is_cause = match self
            .events
            .iter()
            .map(Event)
            .find(|event| event.reason() == RESTARTING_ALL)
        {
            Some(event) => events_of(self.status, std::slice::from_ref(event.json()))
                .next()
                .is_some(),
            None => self
                .spec
                .restart_policy_rules()
                .any(|rule| rule.action() == "RestartAllContainers"),
        };
        if !is_cause {
            return Finding::waiting(format!(
                "Container {name} restarts because of another container's restart rule."
            ));
        }
        Finding::failing(format!(
            "Container {name} exits with code {code}, and its rule restarts all containers."
        ))
        .advise("Fix the cause of the exit, or change restartPolicyRules.")
    }

    /// Explains an instance that the node killed because a probe or hook failed.
    fn killed(&self, end: ContainerStateTerminated<'_>) -> Option<Finding> {
        // A node rate-limits a pod's Events, so the latest kill may have none. Accept an older
        // Event only if the exit code is consistent with being stopped.
        let was_stopped = matches!(end.exit_code(), 0 | 137 | 143);
        let kill = events_of(self.status, self.events)
            .find(|event| event.reason() == "Killing")
            .filter(|event| was_stopped || event.last_timestamp() > end.started_at())?;
        if kill.message_or_reason().contains("PostStartHook") {
            return Some(self.cannot_start("its postStart hook fails"));
        }
        let kind = ["liveness", "startup"].into_iter().find(|kind| {
            kill.message_or_reason()
                .contains(&format!("failed {kind} probe"))
        })?;
        if let Some(cause) = self.hidden_from(kind) {
            let finding = Finding::failing(format!("{cause}, so the node kills it."));
            return Some(loopback::with_remedy(finding, self.pod));
        }
        let finding = Finding::failing(format!(
            "Container {} fails its {}, so the node kills it.",
            self.name,
            self.probe(kind)
        ))
        .advise("Check the probe's port and path. A slow program needs a startupProbe with a higher failureThreshold.");
        Some(
            self.probe_failure(kind)
                .into_iter()
                .fold(finding, Finding::detail),
        )
    }

    fn exited(&self, end: ContainerStateTerminated<'_>) -> Finding {
        let container = self.name;
        let code = end.exit_code();
        if code == 0 {
            return Finding::failing(format!(
                "Container {container} exits successfully, and its restart policy restarts it each time."
            ))
            .advise("Keep a server in the foreground. Use a Job for a program that runs to completion.");
        }
        // Instance "1" is the most recently terminated one. Its log is absent until the driver has
        // read it.
        let log = self.log("1");
        let lines = log.map_or(&[][..], |log| &log.lines);
        let has_trapped = code == TRAPPED && crash::has_trap(lines);
        let quote = if has_trapped {
            crash::before_trap(lines)
        } else {
            crash::before_exit(lines)
        };
        let exits = format!("{container} exits with code {code}");
        let has_message = !end.message().is_empty();
        let finding = match quote {
            Some(quote) if has_trapped && has_message && !quote.explains(end.message()) => {
                Finding::failing(format!(
                    "Container {exits} ({}) after it prints: {}",
                    end.message_or_reason(),
                    quote.text
                ))
            }
            Some(quote) => {
                let finding =
                    Finding::failing(format!("Container {exits} after it prints: {}", quote.text));
                if has_message {
                    finding.detail(format!("Its termination message is: {}", end.message()))
                } else {
                    finding
                }
            }
            None if has_message => {
                Finding::failing(format!("Container {exits}: {}.", end.message_or_reason()))
            }
            None if log.is_some() => {
                return Finding::failing(format!("Container {exits}, and its log is empty."))
                    .advise("Look up the exit code in the program's documentation, or make the program print its error.");
            }
            None => Finding::failing(format!("Container {exits}.")),
        };
        // Rust's standard library compiles for every WASI target, and fails only at run time.
        let lacks_feature = self.status.container_id().starts_with("wasmtime:")
            && finding.cause.contains("kind: Unsupported");
        let finding = if lacks_feature {
            finding.advise("If the program uses sockets, build it for wasm32-wasip2: wasm32-wasip1 cannot open any. Neither has threads or processes.")
        } else {
            finding
        };
        finding.run(
            "Read the whole log of the first failure.",
            format!("{} --instance first", self.logs_command()),
        )
    }

    /// Lists the instances whose logs the node may have, oldest first.
    fn logs(&self) -> Vec<Log> {
        let runs = self.status.state().running().exists();
        let ended = self.status.restart_count().saturating_add(i64::from(!runs));
        let log = |parameter: &str, instance: &str| Log {
            pod: self.pod.metadata().name().into(),
            container: self.name.into(),
            instance: instance.into(),
            parameter: parameter.into(),
            lines: Vec::new(),
        };
        let retained = (1..=ended.min(TERMINATED_RETAINED))
            .rev()
            .map(|back| log(&back.to_string(), &format!("run {}", ended - back + 1)));
        (ended > 0)
            .then(|| log("first", "first failure"))
            .into_iter()
            .chain(retained)
            .chain(runs.then(|| log("", "running now")))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(reason: &str, name: &str, second: u8) -> Value {
        let time = format!("2027-01-04T16:52:{second:02}Z");
        json!({"metadata": {"name": name}, "reason": reason, "lastTimestamp": time})
    }

    #[test]
    fn the_latest_step_does_not_depend_on_the_order_in_which_events_were_stored() {
        let pulled = event("Pulled", "web.18f79f1e7162d1da", 9);
        let cases = [
            (
                event("FailedMount", "web.18f79f1e71723f20", 9),
                "FailedMount",
            ),
            (event("FailedMount", "web.18f79f1e70d3a22a", 9), "Pulled"),
            // This failure has been repeated since the pull.
            (
                event("FailedMount", "web.18f79f1e70d3a22a", 19),
                "FailedMount",
            ),
        ];
        for (failure, expected) in cases {
            let mut events = [pulled.clone(), failure];
            assert_eq!(latest_step(&events).unwrap().reason(), expected);
            events.reverse();
            assert_eq!(latest_step(&events).unwrap().reason(), expected);
        }
    }
}
