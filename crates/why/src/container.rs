//! Why a container is not ready: its image, its configuration, its probes, or the way that it ended.

use std::time::Duration;

use serde_json::Value;

use crate::finding::Finding;
use crate::value::{counted, items, message, name, number, scope, text, time, word};
use crate::{Log, Sight};

/// How many containers of one pod are examined.
const EXAMINED_MAX: usize = 16;
/// How many ended instances a node keeps the logs of, beside the first failure.
const ENDED_KEPT: i64 = 5;
/// After a run of this length a kubelet forgets a container's crashes.
const STABLE_AFTER: Duration = Duration::from_mins(10);
/// By how much two runs may differ that end for the same cause.
const RUN_SLACK: Duration = Duration::from_secs(5);
/// The reason of the states and of the Event that the action `RestartAllContainers` causes.
const RESTARTING_ALL: &str = "RestartingAllContainers";

/// The statuses of a pod's containers, in the order of their starts.
pub(crate) fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["status"]["initContainerStatuses"]).chain(items(&pod["status"]["containerStatuses"]))
}

/// The containers of a pod or a template.
pub(crate) fn specs(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"]).chain(items(&pod["spec"]["containers"]))
}

/// The Events of a pod that are about one container.
pub(crate) fn events_of<'a>(status: &Value, events: &'a [Value]) -> impl Iterator<Item = &'a Value> + use<'a> {
    let path = format!("{{{}}}", text(&status["name"]));
    events.iter().filter(move |event| text(&event["involvedObject"]["fieldPath"]).ends_with(&path))
}

/// Whether a container has crashed repeatedly and has not yet outlived its last instance. It may be ready meanwhile.
pub(crate) fn is_between_crashes(sight: &Sight<'_>, status: &Value) -> bool {
    let last = &status["lastState"]["terminated"];
    let times = [&last["startedAt"], &last["finishedAt"], &status["state"]["running"]["startedAt"]].map(time);
    let [Some(began), Some(ended), Some(running)] = times else { return false };
    let lasted = ended.saturating_since(began);
    number(&status["restartCount"]) > 1
        && last["reason"] != "ContainerStatusUnknown"
        && lasted < STABLE_AFTER
        && sight.now.saturating_since(running) < lasted + RUN_SLACK
}

/// The first container that fails, or else the first one that is on its way.
pub(crate) fn worst(sight: &Sight<'_>, pod: &Value, events: &[Value]) -> Option<Finding> {
    let is_done = |status: &Value| status["state"]["terminated"]["exitCode"] == 0;
    let troubled = statuses(pod)
        .filter(|status| (status["ready"] != true && !is_done(status)) || is_between_crashes(sight, status));
    let findings = troubled.take(EXAMINED_MAX).filter_map(|status| {
        let spec = specs(pod).find(|spec| spec["name"] == status["name"])?;
        Some(Container { sight, pod, spec, status, events, name: word(text(&spec["name"])) }.find())
    });
    findings.min_by_key(|finding| std::cmp::Reverse(finding.weight))
}

struct Container<'a> {
    sight: &'a Sight<'a>,
    pod: &'a Value,
    spec: &'a Value,
    status: &'a Value,
    events: &'a [Value],
    name: &'a str,
}

impl Container<'_> {
    fn find(&self) -> Finding {
        let state = &self.status["state"];
        let finding = if state["terminated"].is_object() {
            self.ended(&state["terminated"])
        } else if matches!(text(&state["waiting"]["reason"]), "CrashLoopBackOff" | RESTARTING_ALL)
            || is_between_crashes(self.sight, self.status)
        {
            self.ended(&self.status["lastState"]["terminated"])
        } else if state["running"].is_object() {
            self.running()
        } else {
            return self.waiting(&state["waiting"]);
        };
        let finding = match number(&self.status["restartCount"]) {
            0 => finding,
            restarts => finding.detail(format!("The node has restarted it {}.", counted(restarts, "time"))),
        };
        Finding { logs: self.logs(), ..finding }
    }

    fn waiting(&self, waiting: &Value) -> Finding {
        let (name, said) = (self.name, message(waiting));
        match text(&waiting["reason"]) {
            "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => self.without_image(said),
            "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" | "PostStartHookError" => {
                self.cannot_start(said)
            }
            "Compiling" | "ContainerCreating" | "PodInitializing" if waiting["message"].is_string() => {
                Finding::waiting(format!("Container {name} is starting: {said}."))
            }
            "ContainerCreating" | "PodInitializing" | "" => {
                // A later step shows that an earlier failure is over.
                let steps = ["FailedMount", "FailedCreatePodSandBox", "Pulling", "Pulled", "Started"];
                match self.events.iter().find(|event| steps.contains(&text(&event["reason"]))) {
                    Some(event) if event["type"] == "Warning" => self.cannot_start(message(event)),
                    Some(event) if event["reason"] == "Pulling" => {
                        Finding::waiting(format!("Container {name} is starting: {}.", message(event)))
                    }
                    _ => Finding::waiting(format!("Container {name} is starting.")),
                }
            }
            reason => Finding::unknown(format!("container {name} waits with the reason {reason}")).detail(said),
        }
    }

    fn without_image(&self, said: &str) -> Finding {
        // The node reports the failed pull of an image volume in each container that mounts it.
        let of_volume = said.strip_prefix("volume \"").and_then(|rest| rest.split_once("\": "));
        let (image, owner, said) = match of_volume {
            Some((name, cause)) => {
                let volume = items(&self.pod["spec"]["volumes"]).find(|volume| volume["name"] == name);
                (volume.map_or("", |volume| text(&volume["image"]["reference"])), format!("volume {name}"), cause)
            }
            None => (text(&self.spec["image"]), format!("container {}", self.name), said),
        };
        let said = said.split_once("ErrImagePull: ").map_or(said, |(_, cause)| cause);
        // The image's own name must not decide.
        let rest = said.split(' ').filter(|part| !part.contains(image) || !part.contains(['/', ':', '"']));
        let rest = rest.collect::<Vec<_>>().join(" ");
        let says = |parts: &[&str]| parts.iter().any(|part| rest.contains(part));
        let (fault, remedy) = if says(&["policy of Never"]) {
            ("is not on the node, and imagePullPolicy is Never", "Check the image's name and imagePullPolicy.")
        } else if says(&["invalid reference"]) {
            ("has an invalid name", "Correct the image's name.")
        } else if says(&["not WebAssembly"]) {
            (
                "is not WebAssembly, and the node cannot run it",
                "Start Docker Engine on the node, or use a WebAssembly image.",
            )
        } else if says(&["denied", "unauthorized"]) {
            ("does not exist or needs a login", "Check the image's name, and the pod's imagePullSecrets.")
        } else if says(&["not found", "manifest unknown"]) {
            ("does not exist", "Correct the image's name or tag.")
        } else {
            ("cannot be pulled", "Check the image's name, and that the node reaches the registry.")
        };
        let finding = Finding::failing(format!("The image {image} of {owner} {fault}."))
            .detail(format!("The node says: {said}."))
            .advise(remedy);
        // An imported image serves no volume.
        if of_volume.is_some() {
            return finding;
        }
        finding.run("Or import the image on the node's machine.", format!("coracle image import {} FILE", word(image)))
    }

    /// The node's message names a missing object, so this rule reads no Secret.
    fn cannot_start(&self, said: &str) -> Finding {
        let (name, scope) = (self.name, scope(self.pod));
        for (kind, create) in [("Secret", "secret generic"), ("ConfigMap", "configmap")] {
            let lower = kind.to_lowercase();
            let missing =
                said.split_once(&format!("{lower} \"")).and_then(|(_, rest)| rest.strip_suffix("\" not found"));
            if let Some(missing) = missing {
                return Finding::failing(format!("Container {name} needs the {kind} {missing}, which does not exist."))
                    .run(
                        format!("Correct the name, or create the {kind}: the pod then starts by itself."),
                        format!("kubectl create {create} {}{scope} --from-literal=KEY=VALUE", word(missing)),
                    );
            }
            let key = said.strip_prefix("couldn't find key ").and_then(|rest| rest.split_once(&format!(" in {kind} ")));
            if let Some((key, path)) = key {
                let source = path.rsplit('/').next().unwrap_or(path);
                return Finding::failing(format!(
                    "Container {name} needs the key {key}, which the {kind} {source} does not have."
                ))
                .run(
                    "Add the key, or name an existing one.",
                    format!("kubectl describe {lower} {}{scope}", word(source)),
                );
            }
        }
        Finding::failing(format!("Container {name} cannot start: {said}."))
            .advise("Correct the part of the pod that this message names.")
    }

    fn running(&self) -> Finding {
        let probe = if self.status["started"] == true { "readiness" } else { "startup" };
        let Some(failure) = self.probe_failure(probe) else {
            return Finding::waiting(format!("Container {} runs and is not ready yet.", self.name));
        };
        let cause = format!("Container {} fails its {}.", self.name, self.probe(probe));
        // A startup probe is expected to fail for a while.
        let finding = if probe == "startup" { Finding::waiting(cause) } else { Finding::failing(cause) };
        finding.detail(failure).advise("Check that the probe names the port and path that the program serves.")
    }

    fn probe_failure(&self, kind: &str) -> Option<String> {
        let mut failures =
            events_of(self.status, self.events).filter(|event| event["reason"] == "Unhealthy").map(message);
        failures.find(|said| said.to_lowercase().contains(&format!("{kind} probe"))).map(|said| format!("{said}."))
    }

    /// `readiness probe (GET /healthz on port 80)`
    fn probe(&self, kind: &str) -> String {
        let probe = &self.spec[format!("{kind}Probe")];
        let action = match (probe.get("httpGet"), probe.get("tcpSocket").or(probe.get("grpc"))) {
            (Some(get), _) => format!("GET {} on port {}", text(&get["path"]), get["port"]),
            (None, Some(socket)) => format!("port {}", socket["port"]),
            (None, None) => items(&probe["exec"]["command"]).map(text).collect::<Vec<_>>().join(" "),
        };
        format!("{kind} probe ({action})")
    }

    fn ended(&self, end: &Value) -> Finding {
        let name = self.name;
        match text(&end["reason"]) {
            "OOMKilled" if message(end).starts_with("the node's") => {
                Finding::failing(format!("Container {name} ran out of memory: {}.", message(end)))
                    .detail("The node ends the guest that is furthest above its memory request.")
                    .advise("Set resources.requests.memory to the program's need, or make the program use less.")
            }
            "OOMKilled" => {
                let limit = self.spec["resources"]["limits"]["memory"].as_str();
                let limit = limit.map_or_else(|| "the node allows".into(), |limit| format!("its limit of {limit}"));
                Finding::failing(format!("Container {name} ran out of memory: it needs more than {limit}."))
                    .advise("Raise resources.limits.memory, or make the program use less.")
            }
            "FuelExhausted" => Finding::failing(format!("Container {name} used up its limit of instructions."))
                .advise("Raise coracle.dev/fuel, or look for an endless loop."),
            RESTARTING_ALL => self.restarted_with_all(end),
            "StartError" => self.cannot_start(message(end)),
            "ContainerStatusUnknown" => Finding::failing(format!("The node lost container {name}: {}.", message(end))),
            _ => self.killed(end).unwrap_or_else(|| self.exited(end)),
        }
    }

    /// One container's exit restarts the pod, and the node kills the others. The Event names that container; without it, the rules do.
    fn restarted_with_all(&self, end: &Value) -> Finding {
        let (name, code) = (self.name, number(&end["exitCode"]));
        let is_cause = match self.events.iter().find(|event| event["reason"] == RESTARTING_ALL) {
            Some(event) => events_of(self.status, std::slice::from_ref(event)).next().is_some(),
            None => items(&self.spec["restartPolicyRules"]).any(|rule| rule["action"] == "RestartAllContainers"),
        };
        if !is_cause {
            return Finding::waiting(format!("Container {name} restarts because of another container's restart rule."));
        }
        Finding::failing(format!("Container {name} exits with code {code}, and its rule restarts all containers."))
            .advise("Remove the cause of the exit, or change restartPolicyRules.")
    }

    /// The node ended the instance because of a probe or a hook.
    fn killed(&self, end: &Value) -> Option<Finding> {
        // A node limits the rate of a pod's Events, so the last kill may have none. Then the exit code must fit a stop.
        let was_stopped = matches!(number(&end["exitCode"]), 0 | 137 | 143);
        let kill = events_of(self.status, self.events)
            .find(|event| event["reason"] == "Killing")
            .filter(|event| was_stopped || time(&event["lastTimestamp"]) > time(&end["startedAt"]))?;
        if message(kill).contains("PostStartHook") {
            return Some(self.cannot_start("its postStart hook fails"));
        }
        let kind =
            ["liveness", "startup"].into_iter().find(|kind| message(kill).contains(&format!("failed {kind} probe")))?;
        let finding = Finding::failing(format!(
            "Container {} fails its {}, so the node kills it.",
            self.name,
            self.probe(kind)
        ))
        .advise("Check the probe's port and path. A slow program needs a startupProbe with a higher failureThreshold.");
        Some(self.probe_failure(kind).into_iter().fold(finding, Finding::detail))
    }

    fn exited(&self, end: &Value) -> Finding {
        let (container, code) = (self.name, number(&end["exitCode"]));
        if code == 0 {
            return Finding::failing(format!(
                "Container {container} ends successfully, and its restart policy starts it again each time."
            ))
            .advise("Keep a server in the foreground. Run a program that ends as a Job.");
        }
        let is_last = |log: &&Log| log.pod == name(self.pod) && log.container == container && log.parameter == "1";
        let log = self.sight.logs.iter().find(is_last);
        let exits = format!("{container} exits with code {code}");
        let finding = match (log.and_then(|log| telling_line(&log.lines)), end["message"].as_str()) {
            (Some(line), said) => {
                let finding = Finding::failing(format!("Container {exits} after it prints: {line}"));
                said.map(|said| format!("Its termination message is: {said}"))
                    .into_iter()
                    .fold(finding, Finding::detail)
            }
            (None, Some(_)) => Finding::failing(format!("Container {exits}: {}.", message(end))),
            (None, None) if log.is_some() => {
                return Finding::unknown(format!("container {exits}, and its log is empty"))
                    .advise("Look the code up in the program's manual, or make the program print its error.");
            }
            (None, None) => Finding::failing(format!("Container {exits}.")),
        };
        let command =
            format!("coracle logs {}{} -c {container} --instance first", word(name(self.pod)), scope(self.pod));
        finding.run("Read the whole log of the first failure.", command)
    }

    /// The instances whose logs the node may have, the oldest first.
    fn logs(&self) -> Vec<Log> {
        let runs = self.status["state"]["running"].is_object();
        let ended = number(&self.status["restartCount"]).saturating_add(i64::from(!runs));
        let log = |parameter: &str, instance: &str| Log {
            pod: name(self.pod).into(),
            container: self.name.into(),
            instance: instance.into(),
            parameter: parameter.into(),
            lines: Vec::new(),
        };
        let kept =
            (1..=ended.min(ENDED_KEPT)).rev().map(|back| log(&back.to_string(), &format!("run {}", ended - back + 1)));
        (ended > 0)
            .then(|| log("first", "first failure"))
            .into_iter()
            .chain(kept)
            .chain(runs.then(|| log("", "running now")))
            .collect()
    }
}

/// The last line that names an error, or else the last line. Stack frames and hints follow the error in many languages.
fn telling_line(lines: &[String]) -> Option<&str> {
    let newest = || lines.iter().rev().filter(|line| !line.trim().is_empty() && !line.starts_with("note: "));
    let names_an_error = |line: &&String| {
        let lower = line.to_lowercase();
        !line.starts_with([' ', '\t'])
            && ["error", "fatal", "exception", "panic:", "failed"].iter().any(|sign| lower.contains(sign))
    };
    newest().find(names_an_error).or_else(|| newest().next()).map(|line| line.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_telling_line_is_the_error_and_not_its_stack() {
        let told = |log: &str| telling_line(&log.lines().map(str::to_owned).collect::<Vec<_>>()).map(str::to_owned);
        assert_eq!(told("Error: refused\n    at onError (a.js:1)\n\nNode.js v22").unwrap(), "Error: refused");
        assert_eq!(told("thread 'main' panicked at a.rs:1:\nno port\nnote: run with").unwrap(), "no port");
        assert_eq!(told(" \n"), None);
    }
}
