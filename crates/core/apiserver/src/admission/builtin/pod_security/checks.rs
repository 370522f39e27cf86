//! The checks of the `baseline` and `restricted` levels, by Kubernetes version.
//!
//! `CHECKS` lists each check's level and the version that introduced it. A restricted check may
//! replace a baseline one.

use std::collections::BTreeSet;

use coracle_api::json::{items, text};
use coracle_api::well_known::SECCOMP_POD_ANNOTATION;
use coracle_api::workload::pod::SAFE_SYSCTLS;
use serde_json::Value;

use super::policy::{Level, LevelVersion, Version};

/// A pod or a pod template.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pod<'a> {
    metadata: &'a Value,
    spec: &'a Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    reason: &'static str,
    detail: String,
}

/// The Kubernetes minor version from which a rule applies.
type Since = i64;

struct Check {
    level: Level,
    since: Since,
    /// The version from which the `restricted` level replaces this check with a stricter one.
    replaced: Option<Since>,
    find: fn(&Pod<'_>, Version) -> Option<Violation>,
}

const fn baseline(
    since: Since,
    replaced: Option<Since>,
    find: fn(&Pod<'_>, Version) -> Option<Violation>,
) -> Check {
    Check {
        level: Level::Baseline,
        since,
        replaced,
        find,
    }
}

const fn restricted(since: Since, find: fn(&Pod<'_>, Version) -> Option<Violation>) -> Check {
    Check {
        level: Level::Restricted,
        since,
        replaced: None,
        find,
    }
}

/// All checks, in the order in which Kubernetes reports violations.
const CHECKS: [Check; 19] = [
    baseline(0, None, app_armor),
    baseline(0, Some(22), capabilities),
    baseline(0, None, host_namespaces),
    baseline(0, Some(0), host_paths),
    baseline(0, None, host_ports),
    baseline(34, None, hosts_of_probes),
    baseline(0, None, privileged),
    baseline(0, Some(35), |pod, version| {
        if pod.has_own_users(version) {
            None
        } else {
            proc_mounts(pod, version)
        }
    }),
    baseline(0, None, se_linux),
    baseline(0, Some(19), seccomp),
    baseline(0, None, sysctls),
    baseline(0, None, windows_host_process),
    restricted(8, privilege_escalation),
    restricted(22, restricted_capabilities),
    restricted(35, proc_mounts),
    restricted(0, volumes),
    restricted(0, run_as_non_root),
    restricted(23, run_as_root),
    restricted(19, restricted_seccomp),
];

/// Returns a pod's violations of a level.
pub(super) fn violations(standard: LevelVersion, pod: &Pod<'_>) -> Vec<Violation> {
    let holds = |since: Since| Version::Minor(since) <= standard.version;
    let applies = |check: &&Check| {
        let is_replaced = standard.level == Level::Restricted && check.replaced.is_some_and(holds);
        check.level <= standard.level && holds(check.since) && !is_replaced
    };
    CHECKS
        .iter()
        .filter(applies)
        .filter_map(|check| (check.find)(pod, standard.version))
        .collect()
}

/// Joins the reasons of the violations, without their details.
pub(super) fn reasons(violations: &[Violation]) -> String {
    violations
        .iter()
        .map(|violation| violation.reason)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Joins the reasons of the violations, each followed by its details.
pub(super) fn details(violations: &[Violation]) -> String {
    let text = |violation: &Violation| format!("{} ({})", violation.reason, violation.detail);
    violations.iter().map(text).collect::<Vec<_>>().join(", ")
}

impl<'a> Pod<'a> {
    pub(super) fn of(template: &'a Value) -> Self {
        Self {
            metadata: &template["metadata"],
            spec: &template["spec"],
        }
    }

    fn containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        lists.into_iter().flat_map(move |list| items(spec, list))
    }

    fn annotations(&self) -> impl Iterator<Item = (&'a String, &'a str)> + use<'a> {
        let annotations = self.metadata["annotations"]
            .as_object()
            .into_iter()
            .flatten();
        annotations.map(|(name, value)| (name, value.as_str().unwrap_or_default()))
    }

    /// Returns the names of the containers that satisfy `is_bad`.
    fn names(&self, mut is_bad: impl FnMut(&'a Value) -> bool) -> Vec<&'a str> {
        self.containers()
            .filter(|&container| is_bad(container))
            .map(name)
            .collect()
    }

    /// Lists the pod and the containers whose security context satisfies `is_bad`, as in
    /// `pod and container "a"`. The string is empty if none does.
    fn setters(&self, mut is_bad: impl FnMut(&'a Value) -> bool) -> String {
        let pod = is_bad(&self.spec["securityContext"]).then(|| "pod".to_owned());
        let containers = self.names(|container| is_bad(&container["securityContext"]));
        let containers = (!containers.is_empty()).then(|| many("container", &containers));
        pod.into_iter()
            .chain(containers)
            .collect::<Vec<_>>()
            .join(" and ")
    }

    /// Whether the pod has its own user namespace. Since version 1.35, such a pod may run as root.
    fn has_own_users(&self, version: Version) -> bool {
        version >= Version::Minor(35) && self.spec["hostUsers"] == false
    }

    /// Whether this is a Windows pod, to which some fields do not apply. The checks honor the `os`
    /// field since version 1.25.
    fn is_for_windows(&self, version: Version) -> bool {
        version >= Version::Minor(25) && self.spec["os"]["name"] == "windows"
    }
}

fn name(object: &Value) -> &str {
    object["name"].as_str().unwrap_or_default()
}

/// Formats names as `"a", "b"`.
fn quoted(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    names
        .into_iter()
        .map(|name| format!("\"{}\"", name.as_ref()))
        .collect::<Vec<_>>()
        .join(", ")
}

fn plural<'a>(one: &'a str, more: &'a str, count: usize) -> &'a str {
    if count == 1 { one } else { more }
}

/// Formats names as `container "a"` or `containers "a", "b"`.
fn many(what: &str, names: &[&str]) -> String {
    format!("{what}{} {}", plural("", "s", names.len()), quoted(names))
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "each check ends with it, and gives an option"
)]
fn violation(reason: &'static str, detail: String) -> Option<Violation> {
    Some(Violation { reason, detail })
}

fn app_armor(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let mut values = BTreeSet::new();
    let mut setters = pod.setters(|context| {
        let profile = &context["appArmorProfile"];
        let is_bad =
            !profile.is_null() && !matches!(text(profile, "type"), "RuntimeDefault" | "Localhost");
        if is_bad {
            values.insert(text(profile, "type").to_owned());
        }
        is_bad
    });
    let is_allowed =
        |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    let annotations = pod
        .annotations()
        .filter(|(name, value)| name.starts_with(ANNOTATION) && !is_allowed(value));
    let annotations: BTreeSet<String> = annotations
        .map(|(name, value)| format!("{name}={value:?}"))
        .collect();
    if !annotations.is_empty() {
        let and = if setters.is_empty() { "" } else { " and " };
        setters = format!(
            "{setters}{and}{}",
            plural("annotation", "annotations", annotations.len())
        );
    }
    let values: Vec<String> = values.into_iter().chain(annotations).collect();
    let reason = plural(
        "forbidden AppArmor profile",
        "forbidden AppArmor profiles",
        values.len(),
    );
    let detail = format!(
        "{setters} must not set AppArmor profile type to {}",
        quoted(&values)
    );
    if setters.is_empty() {
        None
    } else {
        violation(reason, detail)
    }
}

/// Describes the containers that add capabilities outside `allowed`, or returns `None` if there are
/// none.
fn added(pod: &Pod<'_>, allowed: &[&str]) -> Option<String> {
    let mut found = BTreeSet::new();
    let containers = pod.names(|container| {
        let added = items(&container["securityContext"]["capabilities"], "add")
            .iter()
            .filter_map(Value::as_str);
        let bad: Vec<&str> = added
            .filter(|capability| !allowed.contains(capability))
            .collect();
        found.extend(bad.iter().copied());
        !bad.is_empty()
    });
    let text = || {
        format!(
            "{} must not include {} in securityContext.capabilities.add",
            many("container", &containers),
            quoted(&found)
        )
    };
    (!containers.is_empty()).then(text)
}

fn capabilities(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const ALLOWED: [&str; 13] = [
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    ];
    violation("non-default capabilities", added(pod, &ALLOWED)?)
}

fn restricted_capabilities(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if pod.is_for_windows(version) {
        return None;
    }
    let keeping = pod.names(|container| {
        !items(&container["securityContext"]["capabilities"], "drop")
            .iter()
            .any(|capability| capability == "ALL")
    });
    let keeping = (!keeping.is_empty()).then(|| {
        format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            many("container", &keeping)
        )
    });
    let details: Vec<String> = keeping
        .into_iter()
        .chain(added(pod, &["NET_BIND_SERVICE"]))
        .collect();
    if details.is_empty() {
        None
    } else {
        violation("unrestricted capabilities", details.join("; "))
    }
}

fn host_namespaces(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| pod.spec[*field] == true);
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    if shared.is_empty() {
        None
    } else {
        violation("host namespaces", shared.join(", "))
    }
}

fn host_paths(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let volumes: Vec<&str> = items(pod.spec, "volumes")
        .iter()
        .filter(|volume| !volume["hostPath"].is_null())
        .map(name)
        .collect();
    if volumes.is_empty() {
        None
    } else {
        violation("hostPath volumes", many("volume", &volumes))
    }
}

fn host_ports(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let containers = pod.names(|container| {
        let used = items(container, "ports")
            .iter()
            .filter_map(|port| port["hostPort"].as_i64())
            .filter(|port| *port != 0);
        let used: Vec<String> = used.map(|port| port.to_string()).collect();
        let is_bad = !used.is_empty();
        ports.extend(used);
        is_bad
    });
    if containers.is_empty() {
        return None;
    }
    let uses = plural("uses", "use", containers.len());
    let what = plural("hostPort", "hostPorts", ports.len());
    let ports = ports.into_iter().collect::<Vec<_>>().join(", ");
    violation(
        "hostPort",
        format!("{} {uses} {what} {ports}", many("container", &containers)),
    )
}

fn hosts_of_probes(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const HANDLERS: [&str; 5] = [
        "/livenessProbe",
        "/readinessProbe",
        "/startupProbe",
        "/lifecycle/postStart",
        "/lifecycle/preStop",
    ];
    let mut hosts = BTreeSet::new();
    let containers: BTreeSet<&str> = pod
        .names(|container| {
            let handlers = HANDLERS
                .iter()
                .filter_map(|handler| container.pointer(handler));
            let named = handlers.flat_map(|handler| {
                ["httpGet", "tcpSocket"].map(|way| text(&handler[way], "host"))
            });
            let named: Vec<&str> = named.filter(|host| !host.is_empty()).collect();
            hosts.extend(named.iter().copied());
            !named.is_empty()
        })
        .into_iter()
        .collect();
    if containers.is_empty() {
        return None;
    }
    let containers: Vec<&str> = containers.into_iter().collect();
    let uses = plural("uses", "use", containers.len());
    let what = plural(
        "probe or lifecycle host",
        "probe or lifecycle hosts",
        hosts.len(),
    );
    violation(
        "probe or lifecycle host",
        format!(
            "{} {uses} {what} {}",
            many("container", &containers),
            quoted(hosts)
        ),
    )
}

fn privileged(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let containers = pod.names(|container| container["securityContext"]["privileged"] == true);
    let detail = || {
        format!(
            "{} must not set securityContext.privileged=true",
            many("container", &containers)
        )
    };
    if containers.is_empty() {
        None
    } else {
        violation("privileged", detail())
    }
}

fn proc_mounts(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let mut mounts = BTreeSet::new();
    let containers = pod.names(|container| {
        let mount = container["securityContext"]["procMount"]
            .as_str()
            .filter(|mount| *mount != "Default");
        mounts.extend(mount);
        mount.is_some()
    });
    if containers.is_empty() {
        return None;
    }
    let detail = format!(
        "{} must not set securityContext.procMount to {}",
        many("container", &containers),
        quoted(mounts)
    );
    violation("procMount", detail)
}

fn se_linux(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    let is_allowed = |kind: &str| match kind {
        "" | "container_t" | "container_init_t" | "container_kvm_t" => true,
        "container_engine_t" => version >= Version::Minor(31),
        _ => false,
    };
    let mut types = BTreeSet::new();
    let mut has_user = false;
    let mut has_role = false;
    let setters = pod.setters(|context| {
        let options = &context["seLinuxOptions"];
        let kind = text(options, "type");
        let user = !text(options, "user").is_empty();
        let role = !text(options, "role").is_empty();
        if !is_allowed(kind) {
            types.insert(kind);
        }
        has_user |= user;
        has_role |= role;
        !is_allowed(kind) || user || role
    });
    if setters.is_empty() {
        return None;
    }
    let types: Vec<&str> = types.into_iter().collect();
    let types = (!types.is_empty()).then(|| many("type", &types));
    let user = has_user.then(|| "user may not be set".to_owned());
    let role = has_role.then(|| "role may not be set".to_owned());
    let what = types
        .into_iter()
        .chain(user)
        .chain(role)
        .collect::<Vec<_>>()
        .join("; ");
    violation(
        "seLinuxOptions",
        format!("{setters} set forbidden securityContext.seLinuxOptions: {what}"),
    )
}

fn seccomp(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if version >= Version::Minor(19) {
        bad_seccomp(pod)
    } else {
        old_seccomp(pod)
    }
}

/// Checks the annotations that named seccomp profiles before version 1.19.
fn old_seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let names: Vec<String> = std::iter::once(SECCOMP_POD_ANNOTATION.to_owned())
        .chain(
            pod.containers()
                .map(|c| format!("container.seccomp.security.alpha.kubernetes.io/{}", name(c))),
        )
        .collect();
    let is_allowed = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let bad = pod
        .annotations()
        .filter(|(name, value)| names.contains(name) && !is_allowed(value));
    let bad: BTreeSet<String> = bad
        .map(|(name, value)| format!("{name}={value:?}"))
        .collect();
    if bad.is_empty() {
        return None;
    }
    let what = plural("annotation", "annotations", bad.len());
    violation(
        "seccompProfile",
        format!(
            "forbidden {what} {}",
            bad.into_iter().collect::<Vec<_>>().join(", ")
        ),
    )
}

fn is_allowed_seccomp(profile: &Value) -> bool {
    matches!(text(profile, "type"), "RuntimeDefault" | "Localhost")
}

fn bad_seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let mut values = BTreeSet::new();
    let setters = pod.setters(|context| {
        let profile = &context["seccompProfile"];
        let is_bad = !profile.is_null() && !is_allowed_seccomp(profile);
        if is_bad {
            values.insert(text(profile, "type"));
        }
        is_bad
    });
    let detail = || {
        format!(
            "{setters} must not set securityContext.seccompProfile.type to {}",
            quoted(values)
        )
    };
    if setters.is_empty() {
        None
    } else {
        violation("seccompProfile", detail())
    }
}

fn restricted_seccomp(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    if pod.is_for_windows(version) {
        return None;
    }
    // A container without a profile inherits the pod's, so it is a violation only if the pod has no
    // allowed profile either.
    let of_pod = is_allowed_seccomp(&pod.spec["securityContext"]["seccompProfile"]);
    let without =
        pod.names(|container| !of_pod && container["securityContext"]["seccompProfile"].is_null());
    let missing = || {
        let containers = many("container", &without);
        let allowed = "\"RuntimeDefault\" or \"Localhost\"";
        let detail = format!(
            "pod or {containers} must set securityContext.seccompProfile.type to {allowed}"
        );
        violation("seccompProfile", detail)
    };
    bad_seccomp(pod).or_else(|| if without.is_empty() { None } else { missing() })
}

fn sysctls(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    let is_allowed = |name: &str| {
        SAFE_SYSCTLS
            .iter()
            .any(|(allowed, since)| *allowed == name && Version::Minor(*since) <= version)
    };
    let set = items(&pod.spec["securityContext"], "sysctls")
        .iter()
        .map(name);
    let forbidden: Vec<&str> = set.filter(|name| !is_allowed(name)).collect();
    if forbidden.is_empty() {
        None
    } else {
        violation("forbidden sysctls", forbidden.join(", "))
    }
}

fn windows_host_process(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    let setters = pod.setters(|context| context["windowsOptions"]["hostProcess"] == true);
    let detail =
        || format!("{setters} must not set securityContext.windowsOptions.hostProcess=true");
    if setters.is_empty() {
        None
    } else {
        violation("hostProcess", detail())
    }
}

fn privilege_escalation(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    // An unset field allows escalation, so only an explicit `false` passes.
    let containers =
        pod.names(|container| container["securityContext"]["allowPrivilegeEscalation"] != false);
    if containers.is_empty() || pod.is_for_windows(version) {
        return None;
    }
    let detail = format!(
        "{} must set securityContext.allowPrivilegeEscalation=false",
        many("container", &containers)
    );
    violation("allowPrivilegeEscalation != false", detail)
}

fn volumes(pod: &Pod<'_>, _: Version) -> Option<Violation> {
    const ALLOWED: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];
    let source = |volume: &Value| {
        let mut fields = volume.as_object().into_iter().flatten();
        let source = fields.find(|(field, value)| *field != "name" && !value.is_null());
        source.map_or_else(|| "unknown".to_owned(), |(field, _)| field.clone())
    };
    let bad: Vec<(&str, String)> = items(pod.spec, "volumes")
        .iter()
        .map(|volume| (name(volume), source(volume)))
        .filter(|(_, source)| !ALLOWED.contains(&source.as_str()))
        .collect();
    if bad.is_empty() {
        return None;
    }
    let volumes: Vec<&str> = bad.iter().map(|(name, _)| *name).collect();
    let types: BTreeSet<&str> = bad.iter().map(|(_, source)| source.as_str()).collect();
    let uses = plural("uses", "use", volumes.len());
    let what = plural(
        "restricted volume type",
        "restricted volume types",
        types.len(),
    );
    violation(
        "restricted volume types",
        format!(
            "{} {uses} {what} {}",
            many("volume", &volumes),
            quoted(types)
        ),
    )
}

fn run_as_non_root(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if pod.has_own_users(version) {
        return None;
    }
    let setters = pod.setters(|context| context["runAsNonRoot"] == false);
    if !setters.is_empty() {
        return violation(
            REASON,
            format!("{setters} must not set securityContext.runAsNonRoot=false"),
        );
    }
    let of_pod = pod.spec["securityContext"]["runAsNonRoot"] == true;
    let without =
        pod.names(|container| !of_pod && container["securityContext"]["runAsNonRoot"].is_null());
    let detail = || {
        format!(
            "pod or {} must set securityContext.runAsNonRoot=true",
            many("container", &without)
        )
    };
    if without.is_empty() {
        None
    } else {
        violation(REASON, detail())
    }
}

fn run_as_root(pod: &Pod<'_>, version: Version) -> Option<Violation> {
    let setters = pod.setters(|context| context["runAsUser"] == 0);
    if setters.is_empty() || pod.has_own_users(version) {
        return None;
    }
    violation("runAsUser=0", format!("{setters} must not set runAsUser=0"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check(level: Level, version: Version, pod: &Value, expected: &[&str]) {
        let found = violations(LevelVersion { level, version }, &Pod::of(pod));
        let found: Vec<String> = found
            .iter()
            .map(|one| details(std::slice::from_ref(one)))
            .collect();
        assert_eq!(found, expected);
    }

    /// Returns a two-container pod that meets the `restricted` level, with `changes` applied at
    /// JSON pointers.
    fn pod(changes: &[(&str, Value)]) -> Value {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let container =
            |name: &str| json!({"name": name, "image": "i", "securityContext": context});
        let own = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
        let spec = json!({"containers": [container("a"), container("b")], "securityContext": own});
        let mut pod = json!({"metadata": {"name": "p", "annotations": {}}, "spec": spec});
        for (pointer, value) in changes {
            let (parent, field) = pointer.rsplit_once('/').unwrap();
            pod.pointer_mut(parent).unwrap()[field] = value.clone();
        }
        pod
    }

    #[test]
    fn a_pod_without_security_settings_meets_only_the_lower_levels() {
        let bare = json!({"metadata": {}, "spec": {"containers": [{"name": "c"}]}});
        check(Level::Baseline, Version::Latest, &bare, &[]);
        check(Level::Restricted, Version::Latest, &pod(&[]), &[]);
        check(
            Level::Restricted,
            Version::Latest,
            &bare,
            &[
                "allowPrivilegeEscalation != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false)",
                "unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"])",
                "runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true)",
                "seccompProfile (pod or container \"c\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \
                 \"Localhost\")",
            ],
        );
        check(
            Level::Privileged,
            Version::Latest,
            &pod(&[("/spec/hostPID", json!(true))]),
            &[],
        );
    }

    #[test]
    fn each_baseline_check_names_what_is_forbidden() {
        let port = |port: u16| json!([{"containerPort": port, "hostPort": port}]);
        let beta = "container.apparmor.security.beta.kubernetes.io/a";
        let cases: [(&[(&str, Value)], &str); 13] = [
            (
                &[
                    (
                        "/spec/containers/0/securityContext/appArmorProfile",
                        json!({"type": "Unconfined"}),
                    ),
                    ("/metadata/annotations", json!({beta: "unconfined"})),
                ],
                "forbidden AppArmor profiles (container \"a\" and annotation must not set AppArmor profile type to \"Unconfined\", \
                 \"container.apparmor.security.beta.kubernetes.io/a=\"unconfined\"\")",
            ),
            (
                &[(
                    "/spec/containers/0/securityContext/capabilities/add",
                    json!(["NET_RAW", "CHOWN", "BPF"]),
                )],
                "non-default capabilities (container \"a\" must not include \"BPF\", \"NET_RAW\" in \
                 securityContext.capabilities.add)",
            ),
            (
                &[
                    ("/spec/hostNetwork", json!(true)),
                    ("/spec/hostIPC", json!(true)),
                ],
                "host namespaces (hostNetwork=true, hostIPC=true)",
            ),
            (
                &[(
                    "/spec/volumes",
                    json!([{"name": "v", "hostPath": {"path": "/"}}]),
                )],
                "hostPath volumes (volume \"v\")",
            ),
            (
                &[
                    ("/spec/containers/0/ports", port(80)),
                    ("/spec/containers/1/ports", port(443)),
                ],
                "hostPort (containers \"a\", \"b\" use hostPorts 443, 80)",
            ),
            (
                &[(
                    "/spec/containers/0/livenessProbe",
                    json!({"httpGet": {"host": "10.0.0.1", "port": 80}}),
                )],
                "probe or lifecycle host (container \"a\" uses probe or lifecycle host \"10.0.0.1\")",
            ),
            (
                &[("/spec/containers/0/securityContext/privileged", json!(true))],
                "privileged (container \"a\" must not set securityContext.privileged=true)",
            ),
            (
                &[(
                    "/spec/containers/0/securityContext/procMount",
                    json!("Unmasked"),
                )],
                "procMount (container \"a\" must not set securityContext.procMount to \"Unmasked\")",
            ),
            (
                &[(
                    "/spec/securityContext/seLinuxOptions",
                    json!({"type": "spc_t", "user": "u"}),
                )],
                "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"spc_t\"; user may not be set)",
            ),
            (
                &[(
                    "/spec/securityContext/seccompProfile",
                    json!({"type": "Unconfined"}),
                )],
                "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
            ),
            (
                &[(
                    "/spec/securityContext/sysctls",
                    json!([{"name": "kernel.msgmax"}]),
                )],
                "forbidden sysctls (kernel.msgmax)",
            ),
            (
                &[(
                    "/spec/containers/0/securityContext/windowsOptions",
                    json!({"hostProcess": true}),
                )],
                "hostProcess (container \"a\" must not set securityContext.windowsOptions.hostProcess=true)",
            ),
            (&[("/spec/securityContext/runAsUser", json!(0))], ""),
        ];
        for (changes, expected) in cases {
            let expected: &[&str] = if expected.is_empty() {
                &[]
            } else {
                &[expected]
            };
            check(Level::Baseline, Version::Latest, &pod(changes), expected);
        }
    }

    #[test]
    fn restricted_checks_take_the_place_of_those_that_they_contain() {
        let nfs = json!([{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "nfs": {}}]);
        let context = "/spec/containers/0/securityContext";
        let changes = [
            (
                format!("{context}/capabilities"),
                json!({"drop": ["ALL"], "add": ["NET_BIND_SERVICE", "CHOWN"]}),
            ),
            ("/spec/volumes".to_owned(), nfs),
            ("/spec/securityContext/runAsUser".to_owned(), json!(0)),
            (format!("{context}/runAsNonRoot"), json!(false)),
        ];
        let changes: Vec<(&str, Value)> = changes
            .iter()
            .map(|(at, value)| (at.as_str(), value.clone()))
            .collect();
        check(
            Level::Restricted,
            Version::Latest,
            &pod(&changes),
            &[
                "unrestricted capabilities (container \"a\" must not include \"CHOWN\" in securityContext.capabilities.add)",
                "restricted volume types (volumes \"v\", \"w\" use restricted volume types \"hostPath\", \"nfs\")",
                "runAsNonRoot != true (container \"a\" must not set securityContext.runAsNonRoot=false)",
                "runAsUser=0 (pod must not set runAsUser=0)",
            ],
        );
    }

    #[test]
    fn a_version_has_the_rules_of_its_time() {
        let rooted = pod(&[
            ("/spec/hostUsers", json!(false)),
            ("/spec/securityContext/runAsUser", json!(0)),
        ]);
        check(
            Level::Restricted,
            Version::Minor(34),
            &rooted,
            &["runAsUser=0 (pod must not set runAsUser=0)"],
        );
        check(Level::Restricted, Version::Minor(35), &rooted, &[]);
        check(Level::Restricted, Version::Minor(22), &rooted, &[]);
        let name = "seccomp.security.alpha.kubernetes.io/pod";
        let old = pod(&[("/metadata/annotations", json!({name: "unconfined"}))]);
        let expected = "seccompProfile (forbidden annotation seccomp.security.alpha.kubernetes.io/pod=\"unconfined\")";
        check(Level::Baseline, Version::Minor(18), &old, &[expected]);
        check(Level::Baseline, Version::Minor(19), &old, &[]);
        let bare = json!({"metadata": {}, "spec": {"os": {"name": "windows"}, "containers": [{"name": "c"}]}});
        let expected = "runAsNonRoot != true (pod or container \"c\" must set securityContext.runAsNonRoot=true)";
        check(Level::Restricted, Version::Minor(25), &bare, &[expected]);
    }
}
