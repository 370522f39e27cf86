//! The verdict on a cluster: what needs attention. The command, the route, the dashboard and the
//! library all show this list, and none of them judges on its own.
//!
//! A risk, such as a claim with a single copy, does not count as a problem. An owner may accept it
//! on purpose, and `coracle status` would then never succeed again.

use std::fmt;
use std::time::Duration;

use coracle_base::Timestamp;
use serde::{Deserialize, Serialize};

use super::{HealthSummary, Machine, Overview, UNHEALTHY_MAX, UnhealthyObject, VolumeRecord};
use crate::value::pluralize;
use crate::{Members, Role};

/// A certificate needs attention for this long before it expires.
const EXPIRY_NOTICE: Duration = Duration::from_hours(7 * 24);
/// A disk needs attention if its free space is less than its size divided by this.
const DISK_LOW_DIVISOR: u64 = 20;

/// Something that should work and does not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    /// The part of the overview that has the details.
    pub section: Section,
    /// What is wrong, in whole sentences. Programs should not depend on the wording.
    pub message: String,
}

/// A part of an overview. It is displayed as its title in `coracle status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Section {
    /// There is no leader, or a member is away or has a warning.
    Members,
    /// No member holds the shared address.
    Address,
    /// A node fails.
    Nodes,
    /// A pod fails.
    Pods,
    /// A claim, a workload, a Service or an Ingress fails.
    Failing,
    /// A replicated volume cannot commit, or one of its copies does not work.
    Volumes,
    /// Scheduled backups fail, are overdue, have stopped, or would be lost with the machines.
    Backups,
    /// The disk of the data directory is nearly full.
    Data,
    /// The store has reached its quota.
    Store,
    /// A certificate expires within a week.
    Certificates,
    /// A part of the cluster could not be read, so its health is unknown.
    NotRead,
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotRead => f.write_str("Not read"),
            other => write!(f, "{other:?}"),
        }
    }
}

/// The problems that have been found so far.
#[derive(Default)]
struct Problems(Vec<Problem>);

impl Problems {
    fn add(&mut self, section: Section, messages: impl IntoIterator<Item = String>) {
        let messages = messages.into_iter().take(UNHEALTHY_MAX);
        self.0
            .extend(messages.map(|message| Problem { section, message }));
    }
}

/// Returns the problems of an overview, with likely causes before their effects. `gaps` names what
/// the overview should have and lacks, each with the reason.
pub(super) fn of(overview: &Overview, gaps: &[String], now: Timestamp) -> Vec<Problem> {
    let mut problems = Problems::default();
    if let Some(members) = &overview.members {
        problems.add(Section::Members, of_members(members));
    }
    if let (Some(address), None) = (&overview.address.address, overview.address.holder) {
        let message = format!("No reachable member holds {address}.");
        problems.add(Section::Address, [message]);
    }
    if let Some(nodes) = &overview.nodes {
        problems.add(Section::Nodes, of_summary(nodes, "node"));
    }
    if let Some(pods) = &overview.pods {
        problems.add(Section::Pods, of_summary(pods, "pod"));
    }
    problems.add(Section::Failing, of_failing(&overview.failing));
    if let Some(volumes) = &overview.volumes {
        let messages = volumes.iter().filter_map(VolumeRecord::problem);
        problems.add(Section::Volumes, messages);
    }
    if let Some(backups) = &overview.backups {
        problems.add(Section::Backups, backups.problems(now));
    }
    if let Some(machine) = &overview.machine {
        problems.add(Section::Data, of_disk(machine));
        problems.add(Section::Store, of_store(machine));
        problems.add(Section::Certificates, of_certificates(machine, now));
    }
    let messages = gaps.iter().map(|gap| format!("Could not read {gap}."));
    problems.add(Section::NotRead, messages);
    problems.0
}

fn of_members(members: &Members) -> Vec<String> {
    let mut messages = Vec::new();
    if members.leader.is_none() {
        messages.push("The cluster has no leader.".to_owned());
    }
    let items = members.items.iter();
    let away = items.filter(|it| it.role == Role::Unreachable).count();
    if away > 0 {
        messages.push(format!("{} away.", count_is(away, "member")));
    }
    messages.extend(members.warnings.iter().cloned());
    messages
}

fn of_summary(summary: &HealthSummary, noun: &str) -> Option<String> {
    summary.needs_attention.then(|| match summary.failing {
        0 => format!("Too many {noun}s are unhealthy to examine them all."),
        count => format!("{} failing.", count_is(count, noun)),
    })
}

fn of_failing(objects: &[UnhealthyObject]) -> Option<String> {
    let (first, others) = objects.split_first()?;
    Some(match others.len() {
        0 => format!("{} is failing.", first.subject),
        more => format!("{} and {more} more are failing.", first.subject),
    })
}

fn of_disk(machine: &Machine) -> Option<String> {
    let (free, all) = machine.disk_free_bytes.zip(machine.disk_bytes)?;
    (free < all / DISK_LOW_DIVISOR).then(|| "The disk is nearly full.".to_owned())
}

fn of_store(machine: &Machine) -> Option<String> {
    let message = "The store is full. Raise `coracle settings --store-quota`, or delete objects.";
    (machine.store_bytes >= machine.store_quota_bytes?).then(|| message.to_owned())
}

fn of_certificates(machine: &Machine, now: Timestamp) -> Vec<String> {
    let messages = machine.certificates.iter().filter_map(|certificate| {
        let expiry = Timestamp::from(certificate.expires);
        let state = match expiry.saturating_since(now) {
            Duration::ZERO => "has expired",
            left if left < EXPIRY_NOTICE => "expires within a week",
            _ => return None,
        };
        Some(format!("The {} certificate {state}.", certificate.name))
    });
    messages.collect()
}

/// Returns the start of a sentence, such as `1 pod is` or `2 pods are`.
fn count_is(count: usize, noun: &str) -> String {
    let verb = if count == 1 { "is" } else { "are" };
    format!("{} {verb}", pluralize(count, noun))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the sections that need attention on a machine that differs from a healthy one.
    fn sections_with(changes: &Value) -> Vec<Section> {
        let mut machine = json!({
            "started": "1970-01-01T00:00:00Z", "diskFreeBytes": 5, "diskBytes": 100,
            "storeBytes": 9, "storeQuotaBytes": 10,
            "certificates": [{"name": "CA", "expires": "1970-01-09T00:00:00Z"}],
        });
        for (name, value) in changes.as_object().unwrap() {
            machine[name] = value.clone();
        }
        let overview = json!({
            "now": "1970-01-01T00:00:00Z", "version": "", "needsAttention": false, "problems": [], "address": {},
            "machine": machine, "services": [], "unread": [],
        });
        let overview = serde_json::from_value(overview).unwrap();
        let problems = of(&overview, &[], Timestamp::EPOCH);
        problems.iter().map(|problem| problem.section).collect()
    }

    #[test]
    fn a_full_disk_a_full_store_and_an_expiring_certificate_need_attention() {
        assert_eq!(sections_with(&json!({})), []);
        let expiring = json!([{"name": "CA", "expires": "1970-01-07T00:00:00Z"}]);
        for (changes, section) in [
            (json!({"diskFreeBytes": 4}), Section::Data),
            (json!({"storeBytes": 10}), Section::Store),
            (json!({"certificates": expiring}), Section::Certificates),
        ] {
            assert_eq!(sections_with(&changes), [section]);
        }
    }
}
