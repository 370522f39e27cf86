//! A container's privileges, taken from its `securityContext` and then from its pod's, and the
//! checks that can prevent it from running.
//!
//! The messages come from the kubelet's `verifyRunAsNonRoot`, and the OOM scores from its `qos`
//! policy.

use coracle_api::typed::{self, Container, SELinuxOptions};
use coracle_runtime::{Profile, Security};

use crate::spec::pod_spec::PodView;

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
/// Returns the message for `CreateContainerConfigError` if the container would run as root but must
/// not.
pub(crate) fn of(
    pod: &PodView,
    container: Container<'_>,
    image_user: &str,
) -> Result<Security, String> {
    let of_pod = pod.spec().security_context();
    let own = container.security_context();
    let id = |number: i64| u32::try_from(number).ok();
    let user = own.run_as_user().or(of_pod.run_as_user()).and_then(id);
    if own.run_as_non_root().or(of_pod.run_as_non_root()) == Some(true) {
        must_not_be_root(pod, container, user, image_user)?;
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

fn must_not_be_root(
    pod: &PodView,
    container: Container<'_>,
    user: Option<u32>,
    image_user: &str,
) -> Result<(), String> {
    let name = container.name();
    let place = format!("(pod: {:?}, container: {name})", pod.full_name());
    if let Some(user) = user {
        return if user == 0 {
            Err(format!(
                "container's runAsUser breaks non-root policy {place}"
            ))
        } else {
            Ok(())
        };
    }
    let image_user = image_user.split(':').next().unwrap_or_default();
    match image_user.parse::<u32>() {
        Ok(0) => Err(format!(
            "container has runAsNonRoot and image will run as root {place}"
        )),
        Ok(_) => Ok(()),
        Err(_) if image_user.is_empty() => Err(format!(
            "container has runAsNonRoot and image will run as root {place}"
        )),
        Err(_) => Err(format!(
            "container has runAsNonRoot and image has non-numeric user ({image_user}), cannot verify user is non-root {place}"
        )),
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

    fn resolved(pod: Value, container: Value, image_user: &str) -> Result<Security, String> {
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
    fn a_containers_own_word_comes_before_its_pods() {
        let pod = json!({"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3, "supplementalGroups": [4]});
        let found = resolved(pod, json!({"runAsUser": 9}), "").unwrap();
        assert_eq!(
            (found.user, found.group, found.groups),
            (Some(9), Some(2), vec![4, 3])
        );
    }

    #[test]
    fn who_must_not_be_root_is_refused_where_it_would_be() {
        let must = || json!({"runAsNonRoot": true});
        let place = "(pod: \"p_n(u)\", container: c)";
        for (user, why) in [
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
                resolved(must(), json!({}), user).unwrap_err(),
                format!("{why} {place}")
            );
        }
        assert!(resolved(must(), json!({}), "1000").is_ok());
        assert!(resolved(must(), json!({"runAsUser": 7}), "").is_ok());
        assert!(resolved(must(), json!({"runAsUser": 0}), "1000").is_err());
    }
}
