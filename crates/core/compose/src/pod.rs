//! Translates the keys that describe a service's image, process, privileges and resources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use coracle_api::annotations::compose::ContainerOptions;
use coracle_api::json::{push, set};
use coracle_api::name::qualified_name;
use coracle_api::typed::PodSpec;
use coracle_api::workload::pod::{SAFE_SYSCTLS, escape_references};
use serde_json::{Value, json};

use crate::image::{Build, Image, Request, SHELL, User};
use crate::input::{Project, Target};
use crate::key::Key;
use crate::service::Source;
use crate::{
    MANAGER, MANAGER_LABEL, NODE_LABEL, PROJECT_LABEL, SERVICE_LABEL, object_name, set_variable,
};

/// Docker's default for the `interval` and the `timeout` of a health check.
const HEALTH_SECONDS: u64 = 30;
/// Docker's default for its `retries`.
const HEALTH_RETRIES: u64 = 3;
/// The default `start_interval`. It is below Docker's, because it delays every failover.
const START_INTERVAL_SECONDS: u64 = 2;
/// How the names of the variables begin that hold the words of a command.
pub(crate) const WORD_PREFIX: &str = "CORACLE_";

/// A service while it is being translated.
pub(crate) struct Draft<'a> {
    pub(crate) project: &'a Project<'a>,
    pub(crate) target: &'a Target,
    pub(crate) root: Key<'a>,
    pub(crate) key: Key<'a>,
    pub(crate) name: String,
    pub(crate) request: Request,
    pub(crate) image: Option<&'a Image>,
    /// The pod's spec, without its container.
    pub(crate) pod: Value,
    pub(crate) container: Value,
    pub(crate) annotations: BTreeMap<&'a str, &'a str>,
    pub(crate) options: ContainerOptions,
    pub(crate) supporting: Vec<Value>,
    pub(crate) claims: BTreeMap<String, Claim>,
    pub(crate) copied: Vec<PathBuf>,
    pub(crate) importable: Vec<PathBuf>,
    /// Whether it writes files or holds ports that a second version must not use at the same time.
    pub(crate) is_exclusive: bool,
}

#[derive(Default)]
pub(crate) struct Claim {
    /// The Docker volumes that it stands for. More than one is an error.
    pub(crate) volumes: BTreeSet<String>,
    pub(crate) is_external: bool,
    pub(crate) source: Option<Source>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(
        project: &'a Project<'a>,
        target: &'a Target,
        root: Key<'a>,
        key: Key<'a>,
    ) -> Self {
        let name = object_name(key.name);
        Self {
            project,
            target,
            root,
            key,
            request: Request::default(),
            image: target.images.get(&name),
            // Programs mistake a link such as `REDIS_PORT=tcp://…` for their own setting, and the
            // token's directory is below `/run/secrets`.
            pod: json!({"enableServiceLinks": false, "automountServiceAccountToken": false}),
            container: json!({"name": name}),
            annotations: BTreeMap::new(),
            options: ContainerOptions::default(),
            supporting: Vec::new(),
            claims: BTreeMap::new(),
            copied: Vec::new(),
            importable: Vec::new(),
            is_exclusive: false,
            name,
        }
    }

    pub(crate) fn labels(&self) -> Value {
        json!({MANAGER_LABEL: MANAGER, PROJECT_LABEL: self.project.name, SERVICE_LABEL: self.name})
    }

    /// Returns a label selector for the pods of some services of the project.
    pub(crate) fn selector_of(&self, services: &[String]) -> Value {
        let names = json!({"key": SERVICE_LABEL, "operator": "In", "values": services});
        json!({"matchLabels": {PROJECT_LABEL: self.project.name}, "matchExpressions": [names]})
    }

    pub(crate) fn object(&self, api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
        let metadata =
            json!({"name": name, "namespace": self.target.namespace, "labels": self.labels()});
        let mut object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        set(&mut object, "spec", spec);
        object
    }

    pub(crate) fn is_pinned(&self) -> bool {
        PodSpec(&self.pod).node_selector().get(NODE_LABEL).is_some()
    }

    /// Keeps the service on this machine, and tells the user that `cause` does so.
    pub(crate) fn pin(&mut self, key: &Key<'_>, cause: &str) {
        let Some(node) = &self.target.node else {
            return key.refuse(format!(
                "{cause} needs this machine, which is not a node of the cluster"
            ));
        };
        key.note(format!(
            "{cause} pins {} to this machine ({node}), so it does not fail over",
            self.name
        ));
        self.pod["nodeSelector"][NODE_LABEL] = json!(node);
    }

    /// Whether another service depends on this one with the given condition.
    pub(crate) fn is_awaited(&self, condition: &str) -> bool {
        let services = self.root.get("services").children();
        services
            .iter()
            .any(|other| other.raw["depends_on"][self.key.name]["condition"] == condition)
    }

    /// Whether an update stops the old pods before it starts new ones.
    pub(crate) fn stops_first(&self) -> bool {
        let order = self.key.get("deploy").get("update_config").get("order");
        order
            .text()
            .map_or(self.is_exclusive, |order| order == "stop-first")
    }
}

/// The commands into which Compose has put a value become variables, which are kept in a Secret.
impl Draft<'_> {
    /// Whether Compose may have put the value of a variable somewhere below a key of the service.
    fn is_interpolated(&self, key: &str) -> bool {
        let written = &self.project.written["services"][self.key.name][key];
        let has_reference = written.to_string().replace("$$", "").contains('$');
        !self.key.raw[key].is_null() && (written.is_null() || has_reference)
    }

    /// Returns the words of a key for the `command` or the `args` of `container`.
    pub(crate) fn arguments(
        &self,
        key: &str,
        words: &[&str],
        container: &mut Value,
    ) -> Vec<String> {
        if !self.is_interpolated(key) {
            return words.iter().map(|word| escape_references(word)).collect();
        }
        let names = store_words(key, words, container);
        names.iter().map(|name| format!("$({name})")).collect()
    }

    /// Returns the command of a probe or a hook, not yet escaped. The node expands no Secret there,
    /// so that takes a shell.
    fn exec_command(&mut self, key: &'static str, words: &[&str]) -> Vec<String> {
        if self.is_interpolated(key) {
            let uses_shell = words.first() == Some(&SHELL);
            self.request.needs_shell |= !uses_shell;
            if uses_shell || self.image.is_some_and(|image| image.has_shell) {
                let names = store_words(key, words, &mut self.container);
                let references: Vec<_> = names.iter().map(|name| format!("\"${name}\"")).collect();
                let script = format!("exec {}", references.join(" "));
                return vec![SHELL.into(), "-c".into(), script];
            }
            self.key.get(key).note(format!(
                "the role `view` can read the values in this command, because no {SHELL} was found in the image"
            ));
        }
        words.iter().map(|&word| word.into()).collect()
    }
}

/// Gives a container a variable for each word, and returns their names.
fn store_words(key: &str, words: &[&str], container: &mut Value) -> Vec<String> {
    let mut names = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let name = format!("{WORD_PREFIX}{}_{index}", key.to_uppercase());
        set_variable(container, &name, word);
        names.push(name);
    }
    names
}

pub(crate) fn translate(draft: &mut Draft<'_>) {
    // Compose has acted on these already.
    draft.key.get("profiles").accept();
    draft.key.get("label_file").accept();
    image(draft);
    platform(draft);
    process(draft);
    hooks(draft);
    health_check(draft);
    user(draft);
    privileges(draft);
    resources(draft);
    annotations(draft);
}

fn image(draft: &mut Draft<'_>) {
    let key = &draft.key;
    let project = draft.root.get("name").text().unwrap_or_default();
    let default_name = format!("{project}-{}", key.name).to_lowercase();
    draft.request.name = key.get("image").text().map_or(default_name, str::to_owned);
    let build = key.get("build");
    if let Some(context) = build.get("context").text().map(PathBuf::from) {
        let file = build.get("dockerfile").text();
        // A context that is not a path is a URL, within which Docker looks for the file.
        let base = if context.is_absolute() {
            context.clone()
        } else {
            PathBuf::new()
        };
        let argument = |key: &Key<'_>| Some((key.name.to_owned(), key.text()?.to_owned()));
        draft.request.dockerfile = build.get("dockerfile_inline").text().map(str::to_owned);
        draft.request.build = Some(Build {
            context,
            file: file.map(|file| base.join(file)),
            args: build
                .get("args")
                .children()
                .iter()
                .filter_map(argument)
                .collect(),
            target: build.get("target").text().map(str::to_owned),
        });
    }

    let pull_policy = key.get("pull_policy");
    let policy = match pull_policy.text() {
        None | Some("missing" | "if_not_present" | "build") => "IfNotPresent",
        Some("never") => "Never",
        Some("always") => "Always",
        Some(_) => {
            pull_policy.note("every apply looks for a newer image");
            "Always"
        }
    };
    draft.request.may_pull = policy != "Never";
    draft.request.must_pull = policy == "Always" && !build.is_set();
    let pinned = draft.image.and_then(|image| image.pinned.as_ref());
    let is_local = pinned.is_some() || build.is_set();
    let recorded = draft.image.and_then(|image| image.recorded.as_ref());
    let name = pinned.or(recorded).unwrap_or(&draft.request.name);
    // A digest always means the same image, so a restart need not depend on the registry.
    let policy = if policy == "Always" && name.contains('@') {
        "IfNotPresent"
    } else {
        policy
    };
    draft.container["image"] = json!(name);
    draft.container["imagePullPolicy"] = json!(if is_local { "Never" } else { policy });
}

fn platform(draft: &mut Draft<'_>) {
    let runtime = draft.key.get("runtime");
    let is_shim = |name: &str| {
        name.starts_with("io.containerd.wasm") || name.starts_with("io.containerd.spin")
    };
    // The node recognizes WebAssembly by the image, so the pod needs no RuntimeClass.
    match runtime.text() {
        None | Some("runc") => {}
        Some(name) if is_shim(name) => draft.request.is_wasm = true,
        Some(_) => runtime.refuse("pods run on Docker's default runtime, or as WebAssembly"),
    }
    let platform = draft.key.get("platform");
    let mut parts = platform.text().unwrap_or("linux").split('/');
    match parts.next() {
        Some("linux") => {
            if let Some(name) = parts.next() {
                draft.pod["nodeSelector"]["kubernetes.io/arch"] = architecture(name).into();
            }
        }
        Some(system) if system.starts_with("wasi") => draft.request.is_wasm = true,
        _ => platform.refuse("only `linux/…` and `wasi/…` can run"),
    }
    if draft.request.is_wasm && draft.request.build.is_some() {
        draft.key.get("build").refuse("a node cannot take WebAssembly from Docker Engine; use `coracle image import` or a registry, and name the `image`");
    }
}

/// Returns the name of an architecture as nodes spell it.
pub(crate) fn architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn process(draft: &mut Draft<'_>) {
    let key = &draft.key;
    let mut container = draft.container.take();
    let entrypoint = key.get("entrypoint");
    let mut command = key.get("command").texts();
    // To a pod, an empty `command` means the image's entry point, so the arguments take its place.
    let is_cleared = entrypoint.is_set() && entrypoint.texts().concat().is_empty();
    if !is_cleared {
        for word in draft.arguments("entrypoint", &entrypoint.texts(), &mut container) {
            push(&mut container, "command", word);
        }
    } else if let Some(image) = draft.image
        && command.is_empty()
    {
        command = image.command.iter().map(String::as_str).collect();
        if command.is_empty() {
            entrypoint.refuse(
                "an empty entry point needs a `command`, or an image with a `CMD` on this machine",
            );
        }
    }
    draft.options.has_no_entrypoint = is_cleared;
    let field = if is_cleared { "command" } else { "args" };
    for word in draft.arguments("command", &command, &mut container) {
        push(&mut container, field, word);
    }
    draft.container = container;
    let container = &mut draft.container;
    for variable in key.get("environment").children() {
        match variable.text() {
            Some(value) => set_variable(container, variable.name, value),
            None => _ = draft.options.unset_variables.insert(variable.name.into()),
        }
    }
    set(container, "workingDir", key.get("working_dir").text());
    set(container, "stdin", key.get("stdin_open").flag());
    set(container, "tty", key.get("tty").flag());
    if let Some(signal) = key.get("stop_signal").text().map(str::to_uppercase) {
        let name = signal.trim_start_matches("SIG");
        if name.starts_with(|c: char| c.is_ascii_digit()) {
            key.get("stop_signal")
                .refuse("give the signal's name instead of its number");
        }
        container["lifecycle"]["stopSignal"] = format!("SIG{name}").into();
        // Kubernetes accepts a signal only together with the system.
        draft.pod["os"] = json!({"name": "linux"});
    }
}

fn hooks(draft: &mut Draft<'_>) {
    for (name, field) in [("post_start", "postStart"), ("pre_stop", "preStop")] {
        let hooks = draft.key.get(name);
        match hooks.children().as_slice() {
            [] => {}
            [hook] => {
                let command = draft.exec_command(name, &hook.get("command").texts());
                draft.container["lifecycle"][field] = json!({"exec": {"command": command}});
            }
            _ => hooks.refuse("a container has only one such hook; join the commands"),
        }
    }
}

/// Docker never restarts an unhealthy container, so the check decides only about readiness.
fn health_check(draft: &mut Draft<'_>) {
    let check = draft.key.get("healthcheck");
    let mut test = check.get("test").texts();
    if check.get("disable").is_true() {
        test = vec!["NONE"];
    }
    let is_awaited = draft.is_awaited("service_healthy");
    draft.request.needs_health_check =
        test.is_empty() && (is_awaited || check.is_set() || draft.request.build.is_some());
    let inherited = draft.image.map(|image| image.health_check.clone());
    let inherited = inherited.unwrap_or_default();
    if test.is_empty() {
        test = inherited.test.iter().map(String::as_str).collect();
    }
    let command = match test.as_slice() {
        ["CMD", words @ ..] => words.to_vec(),
        ["CMD-SHELL", words @ ..] => [&[SHELL, "-c"], words].concat(),
        _ => {
            if is_awaited || (check.is_set() && test.is_empty()) {
                check.note("no test was found here or in the image, so the service counts as healthy once it runs");
            }
            return check.accept();
        }
    };
    let command = draft.exec_command("healthcheck", &command);
    let command: Vec<String> = command.iter().map(|it| escape_references(it)).collect();
    let seconds = |own, nanoseconds: Option<u64>| {
        let inherited = nanoseconds.map(|count| count.div_ceil(1_000_000_000));
        check
            .get(own)
            .seconds()
            .or(inherited)
            .filter(|seconds| *seconds > 0)
    };
    let interval = seconds("interval", inherited.interval).unwrap_or(HEALTH_SECONDS);
    let retries = check.get("retries").number().or(inherited.retries);
    let mut probe = json!({
        "exec": {"command": command},
        "periodSeconds": interval,
        "timeoutSeconds": seconds("timeout", inherited.timeout).unwrap_or(HEALTH_SECONDS),
        "failureThreshold": retries.unwrap_or(HEALTH_RETRIES),
    });
    draft.container["readinessProbe"] = probe.clone();
    let start_interval =
        seconds("start_interval", inherited.start_interval).unwrap_or(START_INTERVAL_SECONDS);
    if start_interval < interval {
        probe["periodSeconds"] = start_interval.into();
        probe["failureThreshold"] = i32::MAX.into();
        draft.container["startupProbe"] = probe;
    }
}

fn user(draft: &mut Draft<'_>) {
    for group in draft.key.get("group_add").children() {
        if let Some(id) = group.number::<u32>() {
            push_below(
                &mut draft.pod["securityContext"],
                "supplementalGroups",
                id.into(),
            );
        }
    }
    let Some(text) = draft.key.get("user").text() else {
        return;
    };
    let mut user = User::resolve(text, "", "");
    if user.is_none() {
        draft.request.user = Some(text.to_owned());
        user = draft.image.and_then(|image| image.user);
    }
    if let Some(user) = user {
        user.run(&mut draft.container);
    } else if draft.image.is_some() {
        draft.key.get("user").refuse(format!(
            "{text:?} is not in the image's /etc/passwd and /etc/group, or this machine lacks the image; use numbers instead"
        ));
    }
}

/// Like [`push`], but also creates the parent.
pub(crate) fn push_below(parent: &mut Value, field: &str, item: Value) {
    if parent.is_null() {
        *parent = json!({});
    }
    push(parent, field, item);
}

fn privileges(draft: &mut Draft<'_>) {
    let Draft {
        key,
        container,
        pod,
        ..
    } = draft;
    let mut context = container["securityContext"].take();
    for (name, field) in [
        ("privileged", "privileged"),
        ("read_only", "readOnlyRootFilesystem"),
    ] {
        if key.get(name).is_true() {
            context[field] = true.into();
        }
    }
    for (name, field) in [("cap_add", "add"), ("cap_drop", "drop")] {
        for capability in key.get(name).texts() {
            let capability = capability.to_uppercase();
            push_below(
                &mut context["capabilities"],
                field,
                capability.trim_start_matches("CAP_").into(),
            );
        }
    }
    for option in key.get("security_opt").children() {
        let text = option.text().unwrap_or_default();
        match text.split_once([':', '=']).unwrap_or((text, "true")) {
            ("no-new-privileges", value) => context["allowPrivilegeEscalation"] = (value == "false").into(),
            ("seccomp", "unconfined") => context["seccompProfile"] = json!({"type": "Unconfined"}),
            ("apparmor", "unconfined") => context["appArmorProfile"] = json!({"type": "Unconfined"}),
            ("apparmor", name) => context["appArmorProfile"] = json!({"type": "Localhost", "localhostProfile": name}),
            ("label", "disable") => context["seLinuxOptions"] = json!({"type": "spc_t"}),
            _ => option.refuse("only `no-new-privileges`, `apparmor`, `seccomp:unconfined` and `label:disable` have an equivalent"),
        }
    }
    set(container, "securityContext", context);

    for sysctl in key.get("sysctls").children() {
        if SAFE_SYSCTLS.iter().any(|(name, _)| *name == sysctl.name) {
            let setting = json!({"name": sysctl.name, "value": sysctl.text()});
            push_below(&mut pod["securityContext"], "sysctls", setting);
        } else {
            sysctl.refuse("nodes allow only the sysctls that Kubernetes considers safe");
        }
    }
    key.get("ipc").accept_if(&["private", "shareable"]);
    for (name, field) in [("pid", "hostPID"), ("ipc", "hostIPC")] {
        if key.raw[name] == "host" {
            key.get(name).accept();
            pod[field] = true.into();
        }
    }
    // The sandbox's process then becomes PID 1, and reaps orphans.
    if key.get("init").is_true() && key.raw["pid"] != "host" {
        pod["shareProcessNamespace"] = true.into();
    }
}

fn resources(draft: &mut Draft<'_>) {
    let key = &draft.key;
    let limits = key.get("deploy").get("resources").get("limits");
    let reserved = key.get("deploy").get("resources").get("reservations");
    let cpu = |key: Key<'_>| {
        let cores = key.number::<f64>().filter(|cores| *cores > 0.0)?;
        Some(format!("{}m", (cores * 1000.0).round()))
    };
    let memory = |key: Key<'_>| Some(key.number::<i64>().filter(|bytes| *bytes > 0)?.to_string());
    let mut add = |name: &str, limit: Option<String>, request: Option<String>| {
        if let Some(limit) = limit {
            draft.container["resources"]["limits"][name] = limit.into();
            // Kubernetes would otherwise reserve the whole limit.
            draft.container["resources"]["requests"][name] = "0".into();
        }
        if let Some(request) = request {
            draft.container["resources"]["requests"][name] = request.into();
        }
    };
    add(
        "cpu",
        cpu(limits.get("cpus")).or(cpu(key.get("cpus"))),
        cpu(reserved.get("cpus")),
    );
    add(
        "memory",
        memory(limits.get("memory")).or(memory(key.get("mem_limit"))),
        memory(reserved.get("memory")).or(memory(key.get("mem_reservation"))),
    );
}

/// Docker's labels may have any value, so they become annotations.
fn annotations(draft: &mut Draft<'_>) {
    for section in ["labels", "annotations"] {
        for label in draft.key.get(section).children() {
            let value = label.text().unwrap_or_default();
            if label.name.starts_with("traefik.") {
                draft.key.get(section).note("Traefik's Docker provider does not see these; use its file provider, or an Ingress");
            }
            if qualified_name(label.name).is_empty() {
                draft.annotations.insert(label.name, value);
            } else {
                label.note("has no effect: an annotation cannot have this name");
            }
        }
    }
}
