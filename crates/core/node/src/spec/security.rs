//! A container's privileges, taken from its `securityContext` and then from its pod's, and the
//! checks that can prevent it from running.
//!
//! The messages come from the kubelet's `verifyRunAsNonRoot`, and the OOM scores from its `qos`
//! policy.

use coracle_api::typed::{self, Container, SELinuxOptions};
use coracle_runtime::{Profile, Security};

use crate::spec::pod_spec::PodView;

/// A container with `runAsNonRoot` would or might run as root.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause} (pod: {pod:?}, container: {container})")]
pub(crate) struct NonRootError {
    pod: String,
    container: String,
    cause: Violation,
}

/// How a container violates `runAsNonRoot`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Violation {
    #[error("container's runAsUser breaks non-root policy")]
    RunAsRoot,
    #[error("container has runAsNonRoot and image will run as root")]
    RootImage,
    #[error(
        "container has runAsNonRoot and image has non-numeric user ({user}), cannot verify user is non-root"
    )]
    NonNumeric { user: String },
}

/// Returns the `runAsUser` if all containers have the same one. As in the kubelet, ephemeral
/// containers do not count.
pub(crate) fn only_user(pod: &PodView) -> Option<u32> {
    let spec = pod.spec();
    let containers = spec.init_containers().chain(spec.containers());
    let mut users = containers.map(|it| {
        it.security_context()
            .run_as_user()
            .or(spec.security_context().run_as_user())
    });
    let first = users.next()??;
    u32::try_from(first)
        .ok()
        .filter(|_| users.all(|user| user == Some(first)))
}

/// Computes a container's security settings. `image_user` is the image's user, where empty means
/// root.
///
/// # Errors
///
/// Fails if the container would run as root but must not.
pub(crate) fn of(
    pod: &PodView,
    container: Container<'_>,
    image_user: &str,
) -> Result<Security, NonRootError> {
    let of_pod = pod.spec().security_context();
    let own = container.security_context();
    let id = |number: i64| u32::try_from(number).ok();
    let user = own.run_as_user().or(of_pod.run_as_user()).and_then(id);
    if own.run_as_non_root().or(of_pod.run_as_non_root()) == Some(true) {
        verify_non_root(user, image_user).map_err(|cause| NonRootError {
            pod: pod.full_name(),
            container: container.name().into(),
            cause,
        })?;
    }
    Ok(Security {
        user,
        group: own.run_as_group().or(of_pod.run_as_group()).and_then(id),
        groups: of_pod
            .supplemental_groups()
            .chain(of_pod.fs_group())
            .filter_map(id)
            .collect(),
        privileged: own.privileged() == Some(true),
        added_capabilities: own.capabilities().add().map(str::to_owned).collect(),
        dropped_capabilities: own.capabilities().drop().map(str::to_owned).collect(),
        no_new_privileges: own.allow_privilege_escalation() == Some(false),
        read_only_root: own.read_only_root_filesystem() == Some(true),
        seccomp: profile(
            own.seccomp_profile()
                .present()
                .unwrap_or(of_pod.seccomp_profile()),
        ),
        app_armor: profile(
            own.app_armor_profile()
                .present()
                .unwrap_or(of_pod.app_armor_profile()),
        ),
        se_linux: labels(
            own.se_linux_options()
                .present()
                .unwrap_or(of_pod.se_linux_options()),
        ),
        unmasked: own.proc_mount() == Some("Unmasked"),
    })
}

fn verify_non_root(user: Option<u32>, image_user: &str) -> Result<(), Violation> {
    if let Some(user) = user {
        return if user == 0 {
            Err(Violation::RunAsRoot)
        } else {
            Ok(())
        };
    }
    let image_user = image_user.split(':').next().unwrap_or_default();
    match image_user.parse::<u32>() {
        Ok(0) => Err(Violation::RootImage),
        Ok(_) => Ok(()),
        Err(_) if image_user.is_empty() => Err(Violation::RootImage),
        Err(_) => Err(Violation::NonNumeric {
            user: image_user.into(),
        }),
    }
}

fn profile(profile: typed::Profile<'_>) -> Profile {
    match profile.r#type() {
        "Unconfined" => Profile::Unconfined,
        "Localhost" => {
            Profile::Localhost(profile.localhost_profile().unwrap_or_default().to_owned())
        }
        _ => Profile::RuntimeDefault,
    }
}

fn labels(options: SELinuxOptions<'_>) -> Vec<String> {
    let given = [
        ("user", options.user()),
        ("role", options.role()),
        ("type", options.r#type()),
        ("level", options.level()),
    ];
    given
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}:{value}"))
        .collect()
}

/// Returns a container's `oom_score_adj`. `BestEffort` containers are killed first, and
/// `Guaranteed` ones last.
pub(crate) fn oom_score_adjust(pod: &PodView, memory_request: u64, node_memory: u64) -> i16 {
    match pod.qos_class() {
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        // A `Burstable` container scores between the other two classes. The more it requests, the
        // later it is killed.
        _ => {
            let share = memory_request
                .saturating_mul(1000)
                .checked_div(node_memory)
                .unwrap_or(0);
            i16::try_from(1000_u64.saturating_sub(share))
                .unwrap_or(999)
                .clamp(3, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn resolved(pod: Value, container: Value, image_user: &str) -> Result<Security, NonRootError> {
        let value = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"securityContext": pod, "containers": []}});
        let pod = PodView::of_value(value).unwrap();
        of(
            &pod,
            Container(&json!({"name": "c", "securityContext": container})),
            image_user,
        )
    }

    #[test]
    fn a_containers_security_context_overrides_its_pods() {
        let pod = json!({"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3, "supplementalGroups": [4]});
        let found = resolved(pod, json!({"runAsUser": 9}), "").unwrap();
        assert_eq!(
            (found.user, found.group, found.groups),
            (Some(9), Some(2), vec![4, 3])
        );
    }

    #[test]
    fn run_as_non_root_rejects_a_container_that_may_run_as_root() {
        let must = || json!({"runAsNonRoot": true});
        let place = "(pod: \"p_n(u)\", container: c)";
        for (user, cause) in [
            ("", "container has runAsNonRoot and image will run as root"),
            (
                "0:5",
                "container has runAsNonRoot and image will run as root",
            ),
            (
                "web",
                "container has runAsNonRoot and image has non-numeric user (web), cannot verify user is non-root",
            ),
        ] {
            assert_eq!(
                resolved(must(), json!({}), user).unwrap_err().to_string(),
                format!("{cause} {place}")
            );
        }
        assert!(resolved(must(), json!({}), "1000").is_ok());
        assert!(resolved(must(), json!({"runAsUser": 7}), "").is_ok());
        assert!(resolved(must(), json!({"runAsUser": 0}), "1000").is_err());
    }
}
