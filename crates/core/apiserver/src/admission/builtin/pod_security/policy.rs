//! The policy in a namespace's labels: a level and a version for each of three modes.

use std::fmt;

use coracle_api::Cause;
use coracle_base::OrderBy as _;
use coracle_kind_rules::validation::field::{Causes, FieldPath};

pub(super) use coracle_api::cluster::settings::PodSecurityLevel as Level;

/// The Kubernetes version whose rules apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    /// `v1.N`.
    Minor(i64),
    /// The newest rules that this server knows.
    Latest,
}

/// The level and version of one mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LevelVersion {
    pub(super) level: Level,
    pub(super) version: Version,
}

/// A namespace's policy for its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    /// Violating pods are rejected.
    pub(super) enforce: LevelVersion,
    /// Violations go to the audit log.
    pub(super) audit: LevelVersion,
    /// Violations go to the client as warnings.
    pub(super) warn: LevelVersion,
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.level.as_str();
        match self.version {
            Version::Minor(minor) => write!(f, "{level}:v1.{minor}"),
            Version::Latest => write!(f, "{level}:latest"),
        }
    }
}

impl Version {
    fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::Latest);
        }
        let minor = text.strip_prefix("v1.")?;
        // `parse` alone would accept a sign and leading zeros.
        let is_number = minor.bytes().all(|byte| byte.is_ascii_digit())
            && (minor == "0" || !minor.starts_with('0'));
        minor.parse().ok().filter(|_| is_number).map(Self::Minor)
    }
}

impl Policy {
    /// Parses a namespace's labels. An invalid level counts as `restricted` for `enforce`, and as
    /// `privileged` for `audit` and `warn`.
    ///
    /// `default` is the level to enforce if the labels name none.
    pub(super) fn of<'a>(
        default: Level,
        label: impl Fn(&str) -> Option<&'a str>,
    ) -> (Self, Vec<Cause>) {
        let mut causes = Causes::new();
        let labels = FieldPath::new("metadata").child("labels");
        let mut level = |mode: &str, fallback: Level| {
            let name = format!("pod-security.kubernetes.io/{mode}");
            let text = label(&name)?;
            let level = text
                .parse::<Level>()
                .inspect_err(|error| causes.invalid(&labels.key(&name), text, error));
            Some((level.unwrap_or(fallback), level.is_ok()))
        };
        let enforce = level("enforce", Level::Restricted).or(Some((default, true)));
        let levels = [
            enforce,
            level("audit", Level::Privileged),
            level("warn", Level::Privileged),
        ];
        let mut version = |mode: &str| {
            let name = format!("pod-security.kubernetes.io/{mode}-version");
            let text = label(&name)?;
            let version = Version::parse(text);
            if version.is_none() {
                causes.invalid(&labels.key(&name), text, "must be \"latest\" or \"v1.x\"");
            }
            Some(version.unwrap_or(Version::Latest))
        };
        let versions = [version("enforce"), version("audit"), version("warn")];
        let standard = |mode: usize| LevelVersion {
            level: levels[mode].map_or(Level::Privileged, |(level, _)| level),
            version: versions[mode].unwrap_or(Version::Latest),
        };
        let enforce = standard(0);
        let audit = standard(1);
        let mut warn = standard(2);
        // Enforcing a level implies warnings about templates that violate it.
        if levels[2].is_none()
            && levels[0].is_some_and(|(level, is_valid)| is_valid && level > warn.level)
        {
            warn.level = enforce.level;
            warn.version = versions[2].unwrap_or(enforce.version);
        }
        (
            Self {
                enforce,
                audit,
                warn,
            },
            in_order(causes.into_vec()),
        )
    }

    /// Whether the policy places no requirements on a pod or, if `is_pod` is false, on a template.
    pub(super) fn is_unrestricted(&self, is_pod: bool) -> bool {
        let is_restrictive = |standard: LevelVersion| standard.level != Level::Privileged;
        !(is_restrictive(self.audit)
            || is_restrictive(self.warn)
            || (is_pod && is_restrictive(self.enforce)))
    }
}

/// Sorts the causes as Kubernetes does: by mode, with each mode's level before its version.
fn in_order(mut causes: Vec<Cause>) -> Vec<Cause> {
    let mode = |cause: &Cause| {
        ["/enforce", "/audit", "/warn"]
            .iter()
            .position(|mode| cause.field.contains(mode))
    };
    causes.order_by_key(mode);
    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(labels: &[(&str, &str)]) -> (String, Vec<String>) {
        let find = |name: &str| {
            let short = name.strip_prefix("pod-security.kubernetes.io/").unwrap();
            labels
                .iter()
                .find(|(label, _)| *label == short)
                .map(|(_, value)| *value)
        };
        let (policy, causes) = Policy::of(Level::Privileged, find);
        (
            format!("{} {} {}", policy.enforce, policy.audit, policy.warn),
            causes
                .iter()
                .map(|cause| format!("{}: {}", cause.field, cause.message))
                .collect(),
        )
    }

    #[test]
    fn clients_are_warned_of_what_is_enforced_unless_another_level_is_named() {
        let policy = |labels: &[(&str, &str)]| read(labels).0;
        assert_eq!(
            policy(&[]),
            "privileged:latest privileged:latest privileged:latest"
        );
        let enforce = ("enforce", "baseline");
        assert_eq!(
            policy(&[enforce]),
            "baseline:latest privileged:latest baseline:latest"
        );
        assert_eq!(
            policy(&[
                enforce,
                ("enforce-version", "v1.20"),
                ("audit", "restricted")
            ]),
            "baseline:v1.20 restricted:latest baseline:v1.20"
        );
        assert_eq!(
            policy(&[enforce, ("warn", "privileged"), ("warn-version", "v1.0")]),
            "baseline:latest privileged:latest privileged:v1.0"
        );
    }

    #[test]
    fn labels_that_cannot_be_read_enforce_the_most_and_warn_of_nothing() {
        let (policy, errors) = read(&[
            ("enforce", "none"),
            ("enforce-version", "1.20"),
            ("warn", "x"),
            ("audit-version", "v1.01"),
        ]);
        assert_eq!(
            policy,
            "restricted:latest privileged:latest privileged:latest"
        );
        let at = "metadata.labels[pod-security.kubernetes.io/";
        assert_eq!(
            errors,
            [
                format!(
                    "{at}enforce]: Invalid value: \"none\": must be one of privileged, baseline, restricted"
                ),
                format!(
                    "{at}enforce-version]: Invalid value: \"1.20\": must be \"latest\" or \"v1.x\""
                ),
                format!(
                    "{at}audit-version]: Invalid value: \"v1.01\": must be \"latest\" or \"v1.x\""
                ),
                format!(
                    "{at}warn]: Invalid value: \"x\": must be one of privileged, baseline, restricted"
                ),
            ]
        );
    }
}
