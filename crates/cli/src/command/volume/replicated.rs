//! The commands for replicated claims: `coracle volume list` and `revive`, and the checks that
//! precede the removal of a member.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle::cli::restore::{annotate, until_volume};
use coracle_api::storage::{DIRECTORY_FAILED, RELEASE_COPIES};
use coracle_api::typed::{Node, ObjectList, PersistentVolume};
use coracle_routes::table::ListVolumes;
use coracle_routes::types::{CopyRecord, CopyState, VolumeRecord};
use coracle_volume::placement::{NodeState, Observed, Placement};
use coracle_volume::{ReplicatedVolume, placement_annotations};
use http::Method;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::claim_on;
use crate::args::Claim;
use crate::command::claims;
use crate::connection::{self, Connection, encode};
use crate::terminal::{confirm, note, print_line, table};

const MERGE: &str = "application/merge-patch+json";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const NODES: &str = "/api/v1/nodes";
/// How long to wait for a volume's group to change its members. The change continues afterward.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(1);

/// A replicated volume with the state of its nodes.
struct Inspected {
    /// `NAMESPACE/NAME` of its claim, or the volume's own name if it has none.
    title: String,
    placement: Placement,
    observed: Observed,
}

impl Inspected {
    fn of(volume: &Value, nodes: &[Value]) -> Option<Self> {
        let replicated = ReplicatedVolume::of(PersistentVolume(volume))?;
        let observed = replicated.observe(|name| {
            let mut nodes = nodes.iter().map(Node);
            NodeState::of(nodes.find(|node| node.metadata().name() == name)?)
        });
        Some(Self {
            title: claims::of_volume(PersistentVolume(volume)).unwrap_or(replicated.handle),
            placement: replicated.placement,
            observed,
        })
    }

    async fn read(connection: &Connection, volume: &Value) -> Result<Self> {
        let nodes = connection.get(NODES).await?;
        Self::of(volume, ObjectList(&nodes).items()).context(
            "the claim is not replicated; `coracle volume restore` restores it from a backup",
        )
    }

    fn is_available(&self) -> bool {
        self.placement.availability(&self.observed).is_available()
    }
}

/// Returns the replicated volumes that have a copy on a node.
async fn volumes_on(connection: &Connection, node: &str) -> Result<Vec<Inspected>> {
    let volumes = connection.get(VOLUMES).await?;
    let mut volumes: Vec<&Value> = ObjectList(&volumes).items().iter().collect();
    volumes.retain(|volume| {
        let replicated = ReplicatedVolume::of(PersistentVolume(volume));
        replicated.is_some_and(|it| it.placement.copy_on(node).is_some())
    });
    if volumes.is_empty() {
        return Ok(Vec::new());
    }
    let nodes = connection.get(NODES).await?;
    let nodes = ObjectList(&nodes).items();
    let snapshots = volumes.iter().filter_map(|it| Inspected::of(it, nodes));
    Ok(snapshots.collect())
}

pub(super) async fn list(connection: &Connection) -> Result<()> {
    let replicated = connection.call(ListVolumes, &(), &()).await?.volumes;
    let mut rows: Vec<[String; 3]> = replicated.iter().map(row).collect();
    let volumes = claims::items(connection, VOLUMES, "local claims").await;
    rows.extend(volumes.iter().filter_map(local_row));
    if rows.is_empty() {
        print_line("The cluster has no volumes.");
        return Ok(());
    }
    rows.sort();
    rows.insert(0, ["CLAIM", "SIZE", "COPIES"].map(str::to_owned));
    table(&rows);
    Ok(())
}

/// Formats a replicated volume's claim, size and copies.
pub(crate) fn row(volume: &VolumeRecord) -> [String; 3] {
    let title = if volume.claim.is_empty() {
        format!("pv/{}", volume.name)
    } else {
        volume.claim.clone()
    };
    let capacity = HumanBytes(volume.capacity);
    let size = match volume.used {
        Some(used) => format!("{} of {capacity}", HumanBytes(used)),
        None => capacity.to_string(),
    };
    let copies = volume.copies.iter().map(|copy| describe(volume, copy));
    let mut copies = copies.collect::<Vec<_>>().join(", ");
    if let Some(outage) = &volume.outage {
        let _ = write!(copies, "; cannot commit: {outage}");
    }
    [title, size, copies]
}

fn describe(volume: &VolumeRecord, copy: &CopyRecord) -> String {
    let mut state = match copy.state {
        CopyState::Unreachable => "unreachable",
        CopyState::Stopped => "stopped",
        CopyState::Lost => "lost or damaged",
        CopyState::Learner => "catching up",
        CopyState::Standby => "standby",
        CopyState::Stalled => "stalled",
        _ if volume.writer.as_ref() == Some(&copy.node) => "writer",
        _ => "follower",
    }
    .to_owned();
    if let Some(lag) = copy.lag {
        let _ = write!(state, ", lag {lag}");
    }
    format!("{} ({state})", copy.node)
}

fn local_row(volume: &Value) -> Option<[String; 3]> {
    let typed = PersistentVolume(volume);
    let node = typed.local_node()?;
    let title = claims::of_volume(PersistentVolume(volume));
    let capacity = u64::try_from(typed.capacity().units()).unwrap_or_default();
    let state = if typed.status().reason() == DIRECTORY_FAILED {
        "its directory is missing or unusable"
    } else {
        "the only copy"
    };
    Some([
        title.unwrap_or_else(|| format!("pv/{}", typed.metadata().name())),
        HumanBytes(capacity).to_string(),
        format!("{node} (local, {state})"),
    ])
}

/// Fails with an explanation if `volume move` is asked to move a replicated claim.
pub(super) fn refuse_move(volume: &Value, claim: &Claim, to: &str) -> Result<()> {
    let Some(replicated) = ReplicatedVolume::of(PersistentVolume(volume)) else {
        return Ok(());
    };
    let holders = replicated.placement.holders();
    let mut nodes: Vec<&str> = holders.iter().map(|it| &*it.node).collect();
    nodes.sort_unstable();
    bail!(
        "the claim {} is replicated on {}, and follows its pods; to run them on {to}, \
         set `nodeName` in their template, or drain their node",
        claim.name,
        nodes.join(", ")
    )
}

/// What `coracle volume revive` was asked to do.
pub(super) struct Revival {
    pub(super) from: Option<String>,
    pub(super) is_confirmed: bool,
}

pub(super) async fn revive(claim: &Claim, revival: Revival) -> Result<()> {
    let connection = connection::connect(&claim.selector).await?;
    let name = &claim.name;
    let before = Inspected::read(
        &connection,
        &claim_on(&connection, claim).bound_volume().await?,
    )
    .await?;
    ensure!(
        !before.is_available(),
        "a majority of the copies of the claim {name} is available, so there is nothing to revive"
    );
    let node = match revival.from {
        Some(node) => node,
        None => only_survivor(&before)?,
    };
    let refused = || format!("cannot revive the claim {name} from node {node}");
    before
        .placement
        .revive(&node, &before.observed)
        .with_context(refused)?;
    let others = before.placement.copies.iter().map(|copy| &*copy.node);
    let others: Vec<&str> = others.filter(|other| *other != node).collect();
    note(&format!(
        "The claim {name} continues from its copy on {node}. Writes that this copy has not received \
         are lost, even if they were synced."
    ));
    claims::warn(
        "These nodes discard their copies, which may be newer. If you can start one of them, do that instead:",
        &others,
    );
    if !revival.is_confirmed && !confirm(&format!("Revive the claim {name} from {node}?")) {
        bail!("nothing was done; pass --yes to revive the claim without confirmation");
    }
    // Decide again, because other copies may have come back during the question.
    let volume = claim_on(&connection, claim).bound_volume().await?;
    let current = Inspected::read(&connection, &volume).await?;
    let revived = current.placement.revive(&node, &current.observed);
    let revived = revived.with_context(refused)?;
    annotate(&connection, &volume, placement_annotations(&revived)).await?;
    let nodes = connection.get(NODES).await?;
    let nodes = ObjectList(&nodes).items();
    let is_available =
        |volume: &Value| Inspected::of(volume, nodes).is_some_and(|it| it.is_available());
    ensure!(
        until_volume(&connection, &volume, CHANGE_TIMEOUT, &is_available).await?,
        "the copy on {node} has not started yet; see `coracle why pvc/{name} -n {}`",
        claim.namespace.on(&connection)
    );
    print_line(&format!("The claim {name} is revived on node {node}."));
    Ok(())
}

/// Returns the node of the one copy that a volume can be revived from.
fn only_survivor(volume: &Inspected) -> Result<String> {
    let nodes = volume.placement.copies.iter().map(|copy| &*copy.node);
    let mut usable: Vec<&str> = nodes
        .filter(|node| volume.placement.revive(node, &volume.observed).is_ok())
        .collect();
    usable.sort_unstable();
    usable.dedup();
    match usable[..] {
        [only] => Ok(only.to_owned()),
        [] => bail!("no ready node has a usable copy; start one, or use `coracle volume restore`"),
        _ => bail!(
            "several nodes have a usable copy; choose one with --from: {}",
            usable.join(", ")
        ),
    }
}

/// What the removal of a member does to the replicated claims that have a copy on its node.
#[derive(Debug, Default)]
pub(crate) struct Removal {
    /// The claims that have no other copy.
    last_copies: Vec<String>,
    /// The claims that lose their majority, or already have none.
    without_majority: Vec<String>,
    /// The claims that keep their majority only if the running node gives up its copy first.
    to_release: Vec<String>,
}

impl Removal {
    /// `member` is the member that is to be removed.
    pub(crate) async fn of(
        connection: &Connection,
        member: &coracle_routes::types::Member,
    ) -> Result<Self> {
        let node = member.name.as_str();
        let mut removal = Self::default();
        for mut volume in volumes_on(connection, node).await? {
            let candidates = volume.placement.candidates(&volume.observed);
            let can_release = member.is_running()
                && volume.is_available()
                && candidates.iter().any(|copy| copy.node != node);
            let is_last = volume.placement.copies.iter().all(|it| it.node == node);
            volume.observed.nodes.remove(node);
            if is_last {
                removal.last_copies.push(volume.title);
            } else if !volume.is_available() && can_release {
                removal.to_release.push(volume.title);
            } else if !volume.is_available() {
                removal.without_majority.push(volume.title);
            }
        }
        Ok(removal)
    }

    /// Lists the claims that the removal makes unavailable. Returns whether there are any.
    pub(crate) fn warn(&self, node: &str) -> bool {
        let has_last_copies = claims::warn(
            &format!(
                "The last copy of these replicated claims is on {node}. After the removal only a backup brings them back:"
            ),
            &self.last_copies,
        );
        let lacks_majority = claims::warn(
            &format!(
                "Without {node}, these replicated claims have no majority. They stay unavailable until their other copies are back, or until `coracle volume revive`:"
            ),
            &self.without_majority,
        );
        has_last_copies || lacks_majority
    }

    /// Makes the node give up the copies that their volumes cannot simply lose, and waits for that.
    pub(crate) async fn release(&self, connection: &Connection, node: &str) -> Result<()> {
        let heading = format!(
            "These claims need {node} for their majority, so it gives up its copies first:"
        );
        if !claims::warn(&heading, &self.to_release) {
            return Ok(());
        }
        // The annotation outlasts this command if that is interrupted, or fails in any later step.
        note(&format!(
            "To let it have copies again if it stays: kubectl annotate node {node} {RELEASE_COPIES}-"
        ));
        let path = format!("{NODES}/{}", encode(node));
        let patch = json!({"metadata": {"annotations": {RELEASE_COPIES: "true"}}});
        connection.json(Method::PATCH, &path, MERGE, &patch).await?;
        let mut left = None;
        let are_released = |volumes: &[Value]| {
            let volumes = volumes.iter().filter_map(|it| Inspected::of(it, &[]));
            let held = volumes.filter(|it| it.placement.copy_on(node).is_some());
            left = held
                .map(|it| it.title)
                .find(|title| self.to_release.contains(title));
            left.is_none()
        };
        connection
            .until(VOLUMES, CHANGE_TIMEOUT, are_released)
            .await?;
        if let Some(title) = left {
            bail!(
                "the member was not removed, because {node} still has a copy of {title}; see the claim's Events, \
                 and run this command again"
            );
        }
        Ok(())
    }
}
