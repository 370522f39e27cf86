//! Tells a node's driver about the placement of each replicated volume, and publishes the report of
//! the node's copy.
//!
//! The view may be outdated or empty, so a copy's files are deleted only for a reason that no later
//! view can reverse: see [`CopyCall::may_delete`].

use std::collections::BTreeMap;

use coracle_api::resources::{NAMESPACES, PERSISTENT_VOLUMES};
use coracle_api::storage::kept::{KeptReason, KeptSpec};
use coracle_api::storage::{self, attribute};
use coracle_api::typed::PersistentVolume;
use coracle_api::{Method, Object, ObjectKey, Request, Revision, Uid, UserInfo};
use coracle_controllers::Watch;
use coracle_raft::MemberId;
use coracle_store::View;
use coracle_volume::placement::{Identity, Placement, Report};
use coracle_volume::{ReplicatedVolume, placement_annotations, report_annotations};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Context, MemberController, Requeue, Step, kept_files_of};
use crate::recovery::FIRST_MEMBER;
use crate::{ClusterRecord, MemberRecord, Wants};

/// A point in the history of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPoint {
    /// Differs between clusters, and changes with each restore or recovery.
    pub history: String,
    pub revision: Revision,
}

impl HistoryPoint {
    fn of(view: &View) -> Self {
        // The first incarnation has the same name in every cluster, so the UID of the default
        // namespace is added to tell clusters apart.
        let namespace = view.object(&ObjectKey::new(NAMESPACES, "", "default"));
        let cluster = namespace.and_then(|namespace| namespace.metadata().uid.as_ref());
        let cluster = cluster.map_or("", Uid::as_str);
        let incarnation = ClusterRecord::of(view).incarnation;
        Self {
            history: format!("{cluster}/{incarnation}"),
            revision: view.revision(),
        }
    }
}

/// What one view says about a volume. The driver makes the node's copy match it.
#[derive(Clone, Debug)]
pub struct CopyCall {
    /// The name of the PersistentVolume.
    pub name: String,
    pub at: HistoryPoint,
    /// The UID of the PersistentVolume, or `None` if the view has none of this name.
    pub uid: Option<Uid>,
    /// `None` unless it is a replicated volume whose placement can be read.
    pub volume: Option<PlacedVolume>,
}

/// What a node needs to run its copy of a volume.
#[derive(Clone, Debug, Default)]
pub struct PlacedVolume {
    pub placement: Placement,
    /// The claim's size in bytes.
    pub capacity: u64,
    /// `NAMESPACE/NAME`; empty for a free volume.
    pub claim: String,
    /// What it takes to create the claim again; `None` while there is no claim.
    pub spec: Option<KeptSpec>,
    /// Why the claim would no longer have these files, if the volume were deleted now.
    pub reason: KeptReason,
    /// The full members that run the placement's nodes, by the node's name.
    pub members: BTreeMap<String, MemberId>,
    /// This node's report, as it is currently stored in the PersistentVolume.
    pub report: Option<Report>,
}

/// The result of a [`CopyCall`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyOutcome {
    /// The report that the API should have.
    pub report: Option<Report>,
    /// Whether something failed, so that the call must be repeated.
    pub must_retry: bool,
}

impl CopyCall {
    /// Returns whether the files of a copy can never be needed again. They belong to the volume
    /// `uid`, whose placement listed them at the point `listed`.
    pub fn may_delete(&self, uid: &Uid, files: Identity, listed: &HistoryPoint) -> bool {
        // The volume's absence proves nothing in a view from before it was listed, or in a restored
        // or recovered cluster that may have forgotten it. In the latter case, these files may be
        // all that is left.
        if self.at.history != listed.history || self.at.revision < listed.revision {
            return false;
        }
        let is_obsolete = |volume: &PlacedVolume| volume.placement.is_obsolete(files);
        self.uid.as_ref() != Some(uid) || self.volume.as_ref().is_some_and(is_obsolete)
    }
}

/// The controller of one node's copies of replicated volumes.
#[derive(Debug)]
pub struct VolumeCopies {
    pub node: String,
    pub member: MemberId,
}

impl VolumeCopies {
    /// Returns the request that puts this node's name on the copies that it had before a recovery
    /// renamed it. The survivor of such a recovery is always the first member.
    fn adoption(&self, object: &Object) -> Option<Request> {
        if self.member != FIRST_MEMBER {
            return None;
        }
        let placement = ReplicatedVolume::stored(object)?.adopted_by(&self.node)?;
        let metadata = json!({
            "resourceVersion": object.revision().to_string(),
            "annotations": placement_annotations(&placement),
        });
        Some(metadata_patch(&object.key().name, &metadata))
    }

    fn placed(&self, view: &View, object: &Object) -> Option<PlacedVolume> {
        let ReplicatedVolume {
            placement,
            mut reports,
            ..
        } = ReplicatedVolume::stored(object)?;
        let capacity = PersistentVolume(&object.value(None)).capacity().units();
        let members = MemberRecord::all(view)
            .into_iter()
            .filter(|member| !matches!(member.wants, Wants::Worker | Wants::Removed))
            .filter(|member| placement.copy_on(&member.name).is_some())
            .map(|member| (member.name, member.id))
            .collect();
        let claim = storage::claim_of(object)
            .and_then(|claim| view.object(&claim))
            .filter(|claim| claim.attribute(attribute::VOLUME) == &*object.key().name);
        let files = kept_files_of(object, claim.map(AsRef::as_ref));
        Some(PlacedVolume {
            placement,
            capacity: u64::try_from(capacity).unwrap_or(0),
            claim: files.claim,
            spec: claim.map(|_| files.spec),
            reason: files.reason,
            members,
            report: reports.remove(&self.node),
        })
    }

    fn publication(&self, name: &str, uid: Option<&Uid>, report: Option<&Report>) -> Request {
        let annotations = report_annotations(&self.node, report);
        // The UID keeps the report away from a later volume of the same name.
        metadata_patch(name, &json!({"uid": uid, "annotations": annotations}))
    }
}

fn metadata_patch(volume: &str, metadata: &Value) -> Request {
    let path = format!("/api/v1/persistentvolumes/{volume}");
    let user = UserInfo::admin("system:coracle:volumes");
    Request::new(Method::Patch, path, user)
        .query("fieldManager", "coracle-volumes")
        .content_type("application/merge-patch+json")
        .json(json!({"metadata": metadata}))
}

impl MemberController for VolumeCopies {
    const NAME: &'static str = "volume-copies";
    type Call = CopyCall;
    type CallResult = CopyOutcome;

    fn watches() -> Vec<Watch> {
        vec![Watch::own(PERSISTENT_VOLUMES)]
    }

    fn reconcile(&mut self, context: Context<'_>, key: &ObjectKey) -> Step<Self> {
        let object = context.view.object(key);
        if let Some(request) = object.and_then(|object| self.adoption(object)) {
            // Always schedule a retry. If the request succeeds, the watch triggers the next
            // reconcile sooner.
            return Step::request(request, |_, _, _| Step::end(Requeue::Retry));
        }
        let uid = object.and_then(|object| object.metadata().uid.clone());
        let volume = object.and_then(|object| self.placed(context.view, object));
        let published = volume.as_ref().map(|volume| volume.report.clone());
        let name = key.name.to_string();
        let call = CopyCall {
            name: name.clone(),
            at: HistoryPoint::of(context.view),
            uid: uid.clone(),
            volume,
        };
        Step::<Self>::call(call, move |this, _, outcome| {
            let requeue = if outcome.must_retry {
                Requeue::Retry
            } else {
                Requeue::OnChange
            };
            // A volume that is not replicated at the moment keeps its report and its files.
            if published.is_none_or(|published| published == outcome.report) {
                return Step::end(requeue);
            }
            let request = this.publication(&name, uid.as_ref(), outcome.report.as_ref());
            Step::request(request, move |_, _, response| {
                Step::end(if response.is_success() {
                    requeue
                } else {
                    Requeue::Retry
                })
            })
        })
    }
}
