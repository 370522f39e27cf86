//! The copies of claims: where they are, and which failures they survive.

use std::collections::BTreeMap;

use coracle_api::resources::{NODES, PERSISTENT_VOLUMES};
use coracle_api::storage::data::Place;
use coracle_api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use coracle_api::{Object, storage};
use coracle_base::majority;
use coracle_volume::ReplicatedVolume;
use coracle_volume::placement::{CopyState, NodeState, Observed, Outage, PlacedCopy, Placement};

use crate::AuthorizedView;
use crate::finding::Finding;
use crate::value::{scope, shell_safe};

/// The maximum number of claims that one sentence of the overview names.
const NAMED_MAX: usize = 3;

/// How many log entries each responding copy of a replicated volume has yet to apply, by the
/// volume's name and the copy's ID.
pub type Lags = BTreeMap<String, BTreeMap<u64, u64>>;

/// The reason why a claim does not survive the loss of any one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    NoMajority,
    CannotCommit,
    Degraded,
    TwoCopies,
    OneVoter,
    OneCopy,
}

impl Risk {
    fn of_copies(placement: &Placement, observed: &Observed) -> Option<Self> {
        match placement.outage(observed) {
            Some(Outage::NoMajority { .. }) => return Some(Self::NoMajority),
            Some(_) => return Some(Self::CannotCommit),
            None => {}
        }
        let availability = placement.availability(observed);
        match availability.voters {
            _ if availability.survives_a_loss() => None,
            1 if placement.staying().count() > 1 => Some(Self::OneVoter),
            0 | 1 => Some(Self::OneCopy),
            2 => Some(Self::TwoCopies),
            _ => Some(Self::Degraded),
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::NoMajority => "No majority of copies",
            Self::CannotCommit => "Cannot commit",
            Self::Degraded => "A copy is missing",
            Self::TwoCopies => "Two copies",
            Self::OneVoter => "One voting copy",
            Self::OneCopy => "One copy",
        }
    }

    fn consequence(self) -> &'static str {
        match self {
            Self::NoMajority => "Writes fail until more copies are back.",
            Self::CannotCommit => "Writes wait and then fail.",
            Self::Degraded => "Writes stop if another copy fails.",
            Self::TwoCopies => {
                "Synced writes survive the loss of either machine, but writes stop while one is down. \
                 Failover takes three machines."
            }
            Self::OneVoter => {
                "The files are unavailable while the voting copy's node is down, and a standby may lack the latest writes. \
                 Failover takes three machines."
            }
            Self::OneCopy => {
                "The files are unavailable while their node is down, and are lost with its disk."
            }
        }
    }
}

/// Returns one sentence for each way in which claims depend on a single node, the worst first.
/// Returns `None` if the caller may not list volumes.
pub(crate) fn risks(view: &AuthorizedView<'_>) -> Option<Vec<String>> {
    let mut claims: BTreeMap<Risk, Vec<String>> = BTreeMap::new();
    for volume in view.list(PERSISTENT_VOLUMES, "").ok()? {
        let Some(claim) = storage::claim_of(volume) else {
            continue;
        };
        if let Some(risk) = risk_of(view, volume) {
            let names = claims.entry(risk).or_default();
            names.push(storage::claim_attribute(&claim));
        }
    }
    let sentence = |(risk, names): (Risk, _)| {
        format!(
            "{}: {}. {}",
            risk.title(),
            listed(names),
            risk.consequence()
        )
    };
    Some(claims.into_iter().map(sentence).collect())
}

/// Returns a sentence about the claims that a backup would include, for a cluster that has none.
pub(crate) fn without_backup(view: &AuthorizedView<'_>, namespace: &str) -> Option<String> {
    let mut names = Vec::new();
    for object in view.list(PERSISTENT_VOLUMES, "").ok()? {
        let value = object.value(None);
        let volume = PersistentVolume(&value);
        if volume.is_managed()
            && !volume.is_ephemeral()
            && volume.status().phase() == "Bound"
            && let Some(claim) = storage::claim_of(object)
            && (namespace.is_empty() || *claim.namespace == *namespace)
        {
            names.push(storage::claim_attribute(&claim));
        }
    }
    (!names.is_empty()).then(|| {
        format!(
            "No scheduled backup: {}. Copies do not undo a mistake or a program's bug. \
             Schedule backups with: coracle settings --backup-dir DIR --backup-passphrase-file FILE",
            listed(names)
        )
    })
}

fn listed(mut names: Vec<String>) -> String {
    names.sort();
    let unnamed = names.split_off(names.len().min(NAMED_MAX)).len();
    names.extend((unnamed > 0).then(|| format!("and {unnamed} more")));
    names.join(", ")
}

fn risk_of(view: &AuthorizedView<'_>, object: &Object) -> Option<Risk> {
    let value = object.value(None);
    let volume = PersistentVolume(&value);
    if volume.status().phase() != "Bound" {
        return None;
    }
    if let Some(replicated) = ReplicatedVolume::of(volume) {
        let observed = observe(view, &replicated)?;
        return Risk::of_copies(&replicated.placement, &observed);
    }
    (volume.place() == Place::Machine).then_some(Risk::OneCopy)
}

/// Returns the state of a volume's nodes, or `None` if the caller may not read them. A member that
/// does not respond counts as down, because without a leader nothing can update its Node.
pub(crate) fn observe(view: &AuthorizedView<'_>, volume: &ReplicatedVolume) -> Option<Observed> {
    let mut nodes = BTreeMap::new();
    for copy in &volume.placement.copies {
        nodes.insert(copy.node.as_str(), view.object(NODES, "", &copy.node).ok()?);
    }
    Some(volume.observe(|name| {
        let state = NodeState::of(Node(nodes.get(name)?.as_ref()?))?;
        Some(NodeState {
            ready: state.ready && view.unreachable_member(name).is_none(),
            ..state
        })
    }))
}

/// Explains a bound claim if it is replicated.
pub(crate) fn find(view: &AuthorizedView<'_>, claim: PersistentVolumeClaim<'_>) -> Option<Finding> {
    let object = view
        .object(PERSISTENT_VOLUMES, "", claim.spec().volume_name())
        .ok()??;
    let volume = ReplicatedVolume::of(PersistentVolume(&object))?;
    let observed = observe(view, &volume)?;
    let availability = volume.placement.availability(&observed);
    let name = claim.metadata().name();
    let copies = match volume.placement.primary {
        Some(_) if volume.placement.staying().count() > availability.voters => "voting copies",
        _ => "copies",
    };
    let count = format!(
        "{} of {} {copies} available",
        availability.healthy, availability.voters
    );
    let no_majority =
        || Finding::failing(format!("Claim {name} has {count}, which is no majority."));
    let mut finding = match Risk::of_copies(&volume.placement, &observed) {
        _ if availability.voters == 0 => {
            Finding::waiting(format!("The copies of claim {name} are starting."))
        }
        Some(Risk::NoMajority) if lacks_only_resources(&volume, &observed) => no_majority()
            .advise("Free what its copies are waiting for. They then continue, and no data is lost."),
        Some(Risk::NoMajority) => no_majority()
        .advise(how_to_regain_majority(&volume, &observed))
        .run(
            "If the other copies are permanently lost, continue from one copy. It may lack the latest writes.",
            format!(
                "coracle volume revive {}{}",
                shell_safe(name),
                scope(claim.json())
            ),
        ),
        Some(Risk::CannotCommit) => cannot_commit(claim, &volume.placement.outage(&observed)?),
        Some(risk) => {
            Finding::healthy(format!("Claim {name} has {count}.")).detail(risk.consequence())
        }
        None => Finding::healthy(format!(
            "Claim {name} has {count}, and survives the loss of any one node."
        )),
    };
    if let Some(damage) = unrepairable(&volume, &observed, claim) {
        finding = damage;
    }
    let lags = view.lags.and_then(|lags| lags.get(&volume.handle));
    for copy in &volume.placement.copies {
        let lag = lags.and_then(|lags| lags.get(&copy.id.0));
        let lag = lag.map_or_else(String::new, |lag| format!(", with a lag of {lag}"));
        let state = describe(&volume, copy, &observed);
        finding = finding.detail(format!("The copy on {} {state}{lag}.", copy.node));
    }
    Some(finding)
}

/// Explains a claim whose copies are all damaged, so that none can repair another.
fn unrepairable(
    volume: &ReplicatedVolume,
    observed: &Observed,
    claim: PersistentVolumeClaim<'_>,
) -> Option<Finding> {
    let is_damaged = |copy: &PlacedCopy| {
        let report = observed.report_of(copy);
        report.is_some_and(|report| report.damaged || report.state == CopyState::Lost)
    };
    let copies = &volume.placement.copies;
    let node = &copies.first()?.node;
    if !copies.iter().all(is_damaged) {
        return None;
    }
    let name = claim.metadata().name();
    let finding = Finding::failing(format!("Claim {name} has no undamaged copy."))
        .run(
            format!("Stop the member on {node}, and save the files there. The command says what is missing."),
            format!("coracle volume export {}{} -o files.tar", shell_safe(name), scope(claim.json())),
        )
        .advise("Only then scale its workload to zero, delete the claim, and fill a new one from those files or from a backup.");
    Some(finding)
}

/// Explains a claim that cannot commit although a majority of its copies looks healthy.
fn cannot_commit(claim: PersistentVolumeClaim<'_>, outage: &Outage) -> Finding {
    let name = claim.metadata().name();
    let finding = Finding::failing(format!("Claim {name} cannot commit, because {outage}."))
        .detail(Risk::CannotCommit.consequence())
        .advise("Check the network between the nodes of its copies, their disks and their load.");
    if *outage != Outage::NoLeader {
        return finding;
    }
    finding.run(
        "If a copy was lost while it joined or left, continue from another. It may lack the latest writes.",
        format!("coracle volume revive {}{}", shell_safe(name), scope(claim.json())),
    )
}

/// Returns whether each copy that is not healthy is waiting for disk space or file descriptors.
fn lacks_only_resources(volume: &ReplicatedVolume, observed: &Observed) -> bool {
    let placement = &volume.placement;
    let is_waiting = |copy: &PlacedCopy| {
        observed.report_of(copy).is_some_and(|report| {
            report.state == CopyState::Stalled && (report.full || report.lacks_descriptors)
        })
    };
    let can_continue = |copy| is_waiting(copy) || placement.is_healthy(copy, observed);
    placement.copies.iter().any(is_waiting) && placement.copies.iter().all(can_continue)
}

/// Says whether starting members can give a volume its majority back.
fn how_to_regain_majority(volume: &ReplicatedVolume, observed: &Observed) -> &'static str {
    let placement = &volume.placement;
    let roster = placement.roster(observed);
    let voters = roster.map_or(&[][..], |roster| roster.voters.as_slice());
    let lost = voters
        .iter()
        .filter_map(|voter| observed.report_of(placement.copy(*voter)?))
        .filter(|report| report.state == CopyState::Lost)
        .count();
    if voters.len() - lost >= majority(voters.len()) {
        "Start the members that hold the other copies. No data is lost that way."
    } else {
        "Too many copies are lost or damaged, so the majority cannot come back by itself."
    }
}

/// Describes the state of a copy, as the rest of a sentence that begins with the copy.
fn describe(volume: &ReplicatedVolume, copy: &PlacedCopy, observed: &Observed) -> &'static str {
    let placement = &volume.placement;
    let report = observed.report_of(copy);
    match report.map(|report| report.state) {
        _ if copy.leaving.is_some() => "is being given up",
        None | Some(CopyState::Created) => "is being created",
        Some(CopyState::Lost) => "is lost or damaged",
        Some(CopyState::Stalled) if report.is_some_and(|it| it.full) => "has a full disk",
        Some(CopyState::Stalled) if report.is_some_and(|it| it.lacks_descriptors) => {
            "is waiting for file descriptors, which `coracle status --all` lists"
        }
        Some(CopyState::Stalled) => "has a disk that hangs or fails",
        Some(CopyState::Stopping) => "is stopped",
        Some(_) if !placement.is_healthy(copy, observed) => "is unreachable",
        Some(CopyState::CatchingUp) => "is catching up",
        Some(CopyState::Current) if report.is_some_and(|it| it.leaderless) => {
            "hears from no leader"
        }
        Some(CopyState::Current) if !placement.should_vote(copy.id) => {
            "is a standby without a vote"
        }
        Some(CopyState::Current) if placement.writer == Some(copy.id) => "is the writer",
        Some(CopyState::Current) => "is current",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_is_advised_once_no_copy_can_repair_the_others() {
        let claim = serde_json::json!({"metadata": {"name": "data", "namespace": "shop"}});
        let command = |volume: &ReplicatedVolume| {
            let finding = unrepairable(
                volume,
                &volume.observe(|_| None),
                PersistentVolumeClaim(&claim),
            );
            finding?.advice.remove(0).command
        };
        let mut volume = ReplicatedVolume::example(&["a", "b"]);
        volume.reports.get_mut("a").unwrap().state = CopyState::Lost;
        assert_eq!(command(&volume), None);
        volume.reports.get_mut("b").unwrap().damaged = true;
        assert_eq!(
            command(&volume).unwrap(),
            "coracle volume export data -n shop -o files.tar"
        );
    }

    #[test]
    fn three_healthy_copies_are_at_risk_if_their_writer_is_blocked() {
        let mut volume = ReplicatedVolume::example(&["a", "b", "c"]);
        volume.reports.get_mut("a").unwrap().blocked = true;
        let ready = NodeState {
            ready: true,
            ..NodeState::default()
        };
        let risk = Risk::of_copies(&volume.placement, &volume.observe(|_| Some(ready)));
        assert_eq!(risk, Some(Risk::CannotCommit));
    }

    #[test]
    fn starting_members_is_advised_only_while_a_majority_has_its_files() {
        let mut volume = ReplicatedVolume::example(&["a", "b", "c"]);
        let mut advice_after_losing = |node: &str| {
            volume.reports.get_mut(node).unwrap().state = CopyState::Lost;
            how_to_regain_majority(&volume, &volume.observe(|_| None))
        };
        assert!(advice_after_losing("b").starts_with("Start the members"));
        assert!(advice_after_losing("c").starts_with("Too many copies are lost"));
    }
}
