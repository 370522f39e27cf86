//! A pod's operating system and sysctls.

use coracle_api::json::{items, text};
use serde_json::Value;

use super::field::{Causes, FieldPath};

/// The maximum length of a sysctl name, in bytes.
const SYSCTL_MAX: usize = 253;
const SYSCTL: &str = r"must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
const NOT_WINDOWS: &str = "cannot be set for a windows pod";

/// Checks a pod's sysctls. A sysctl cannot be set if the pod shares its namespace with the host.
pub(crate) fn check_sysctls(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let sysctls = items(&spec["securityContext"], "sysctls");
    for (index, sysctl) in sysctls.iter().enumerate() {
        let name = text(sysctl, "name");
        let at = path.index(index).child("name");
        if name.is_empty() {
            causes.required(&at, "");
        } else if !is_sysctl(name) {
            causes.invalid(&at, name, SYSCTL);
        } else if sysctls[..index]
            .iter()
            .any(|other| text(other, "name") == name)
        {
            causes.duplicate(&at, name);
        }
        match namespace_of(name) {
            Some(field) if spec[field] == true => {
                causes.invalid(
                    &at,
                    name,
                    format!("may not be specified when '{field}' is true"),
                );
            }
            _ => {}
        }
    }
}

fn is_sysctl(name: &str) -> bool {
    let legal = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_segment = |segment: &str| {
        let bytes = segment.as_bytes();
        bytes.first().copied().is_some_and(legal)
            && bytes.last().copied().is_some_and(legal)
            && bytes
                .iter()
                .all(|byte| legal(*byte) || matches!(byte, b'-' | b'_'))
    };
    name.len() <= SYSCTL_MAX && name.split(['.', '/']).all(is_segment)
}

/// Returns the pod spec field that makes the pod share this sysctl's namespace with the host.
fn namespace_of(sysctl: &str) -> Option<&'static str> {
    // Either dots or slashes separate the segments. The first separator determines which.
    let slashes = sysctl
        .find(['.', '/'])
        .is_some_and(|at| sysctl.as_bytes()[at] == b'/');
    let name = if slashes {
        sysctl.replace('/', ".")
    } else {
        sysctl.to_owned()
    };
    let of_ipc = ["kernel.shm", "kernel.msg", "fs.mqueue."];
    if name.starts_with("net.") {
        Some("hostNetwork")
    } else if name == "kernel.sem" || of_ipc.iter().any(|start| name.starts_with(start)) {
        Some("hostIPC")
    } else {
        None
    }
}

/// Checks `os`, and that the pod uses no fields that its operating system does not support.
pub(crate) fn check_os(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    let at = path.child("os");
    match spec["os"]["name"].as_str() {
        _ if spec["os"].is_null() => {}
        None | Some("") => causes.required(&at.child("name"), ""),
        Some("linux") => {
            const DETAIL: &str = "windows options cannot be set for a linux pod";
            let forbid = |context: &Value, path: &FieldPath, causes: &mut Causes| {
                if !context["windowsOptions"].is_null() {
                    causes.forbidden(
                        &path.children(&["securityContext", "windowsOptions"]),
                        DETAIL,
                    );
                }
            };
            forbid(&spec["securityContext"], path, causes);
            each_container(spec, path, |container, path| {
                forbid(&container["securityContext"], path, causes);
            });
        }
        Some("windows") => check_windows(spec, path, causes),
        Some(other) => causes.not_supported(&at, other, &["linux", "windows"]),
    }
}

fn check_windows(spec: &Value, path: &FieldPath, causes: &mut Causes) {
    // An explicit `false` counts as set, except for `hostPID` and `hostIPC`, where Go cannot
    // distinguish it from an absent field.
    const OF_POD: [(&str, &str); 15] = [
        ("securityContext", "appArmorProfile"),
        ("securityContext", "seLinuxOptions"),
        ("", "hostUsers"),
        ("", "hostPID"),
        ("", "hostIPC"),
        ("securityContext", "seccompProfile"),
        ("securityContext", "fsGroup"),
        ("securityContext", "fsGroupChangePolicy"),
        ("securityContext", "sysctls"),
        ("", "shareProcessNamespace"),
        ("securityContext", "runAsUser"),
        ("securityContext", "runAsGroup"),
        ("securityContext", "supplementalGroups"),
        ("securityContext", "supplementalGroupsPolicy"),
        ("securityContext", "seLinuxChangePolicy"),
    ];
    const OF_CONTAINERS: [&str; 10] = [
        "appArmorProfile",
        "seLinuxOptions",
        "seccompProfile",
        "capabilities",
        "readOnlyRootFilesystem",
        "privileged",
        "allowPrivilegeEscalation",
        "procMount",
        "runAsUser",
        "runAsGroup",
    ];
    for (part, field) in OF_POD {
        let value = if part.is_empty() {
            &spec[field]
        } else {
            &spec[part][field]
        };
        let absent = value.is_null() || (*value == false && matches!(field, "hostPID" | "hostIPC"));
        if !absent && value.as_array().is_none_or(|list| !list.is_empty()) {
            let at = if part.is_empty() {
                path.clone()
            } else {
                path.child(part)
            };
            causes.forbidden(&at.child(field), NOT_WINDOWS);
        }
    }
    each_container(spec, path, |container, path| {
        let context = &container["securityContext"];
        for field in OF_CONTAINERS
            .into_iter()
            .filter(|field| !context[*field].is_null())
        {
            causes.forbidden(&path.child("securityContext").child(field), NOT_WINDOWS);
        }
    });
}

/// Calls `visit` with each container of a pod and its path, in Kubernetes' order.
pub(crate) fn each_container(
    spec: &Value,
    path: &FieldPath,
    mut visit: impl FnMut(&Value, &FieldPath),
) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (container, at) in path.items(spec, list) {
            visit(container, &at);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::texts;

    #[test]
    fn a_sysctl_has_a_name_and_a_namespace_of_the_pod() {
        let spec = json!({"hostNetwork": true, "securityContext": {"sysctls": [
            {"name": "net/ipv4/tcp_syncookies"}, {"name": "kernel.sem"}, {"name": "kernel.sem"}, {"name": "a..b"}, {}]}});
        let mut causes = Causes::new();
        check_sysctls(&spec, &FieldPath::new("s"), &mut causes);
        let texts = texts(causes.into_vec());
        assert!(
            texts[0].ends_with("may not be specified when 'hostNetwork' is true"),
            "{texts:?}"
        );
        assert_eq!(texts[1], "s[2].name: Duplicate value: \"kernel.sem\"");
        assert!(
            texts[2].starts_with(
                "s[3].name: Invalid value: \"a..b\": must have at most 253 characters"
            )
        );
        assert_eq!(texts[3..], ["s[4].name: Required value"]);
    }

    #[test]
    fn a_pod_may_only_set_fields_that_its_os_supports() {
        let errors = |spec: Value| {
            let mut causes = Causes::new();
            check_os(&spec, &FieldPath::new("spec"), &mut causes);
            texts(causes.into_vec())
        };
        assert!(errors(json!({})).is_empty());
        assert_eq!(
            errors(
                json!({"os": {"name": "windows"}, "hostPID": false, "hostUsers": false, "securityContext": {"sysctls": []},
                "containers": [{"securityContext": {"privileged": false}}]})
            ),
            [
                "spec.hostUsers: Forbidden: cannot be set for a windows pod",
                "spec.containers[0].securityContext.privileged: Forbidden: cannot be set for a windows pod",
            ]
        );
        assert_eq!(
            errors(
                json!({"os": {"name": "linux"}, "containers": [{"securityContext": {"windowsOptions": {}}}]})
            ),
            [
                "spec.containers[0].securityContext.windowsOptions: Forbidden: windows options cannot be set for a linux pod"
            ]
        );
        assert_eq!(
            errors(json!({"os": {"name": "plan9"}})),
            ["spec.os: Unsupported value: \"plan9\": supported values: \"linux\", \"windows\""]
        );
    }
}
