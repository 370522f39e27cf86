//! Scenario commands for the volumes and images on the members' own nodes. They require
//! [`crate::Builder::member_nodes`].

use std::time::Duration;

use coracle_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_api::storage::{MOVE, MOVE_FAILED, Move, attribute};
use coracle_api::{Method, Object, ObjectKey, Request, UserInfo};
use coracle_engine::member_controller::ready_nodes;
use coracle_raft::MemberId;
use coracle_runtime::canonical_image_name;
use serde_json::{Value, json};

use crate::data_directory::DataDirectory;
use crate::invariants::image_replicas;
use crate::node_config::MEMBER_NODE;
use crate::world::Member;
use crate::{TestCluster, Ticket, Wants};

/// How long a healed cluster has to copy its images. It covers the time until a lost node is not
/// ready, and the staggered waits of all other nodes.
const COPIES_MAX: Duration = Duration::from_mins(5);

impl TestCluster {
    /// Starts the members' nodes, and waits until they are ready.
    pub(crate) fn add_member_nodes(&mut self) {
        // The controllers know a node only by the name in its member's record.
        for member in self.member_ids() {
            if self.wanted(member).is_none() {
                self.want(member, Wants::Voter);
            }
        }
        self.world.enable_member_nodes();
        let nodes = self.running_member_nodes();
        self.run_until_within(Duration::from_mins(1), |c| {
            ready_nodes(c.view(), &nodes[0]).len() == nodes.len()
        });
    }

    /// Returns the lines for [`Self::apply`] that create a claim in `default`, and a Deployment of
    /// the same name whose pod keeps writing to it.
    pub fn writer(name: &str) -> String {
        let claim = json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Mi"}},
        });
        let pod = json!({
            "nodeSelector": {MEMBER_NODE: ""},
            "tolerations": [{"key": MEMBER_NODE, "operator": "Exists"}],
            "terminationGracePeriodSeconds": 2,
            "containers": [{"name": "c", "image": "v2", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        });
        format!(
            "persistentvolumeclaim/{name} spec={claim}\ndeployment/{name} spec.template.spec={pod}"
        )
    }

    /// The volume of a claim in `default`.
    pub(crate) fn volume_of(&self, claim: &str) -> Option<&Object> {
        let view = self.view();
        let claim = view.object(&ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, "default", claim))?;
        let key = ObjectKey::new(PERSISTENT_VOLUMES, "", claim.attribute(attribute::VOLUME));
        view.object(&key).map(AsRef::as_ref)
    }

    /// The member that has the volume of a claim.
    pub fn member_with_volume(&self, claim: &str) -> Option<MemberId> {
        let node = self.volume_of(claim)?.attribute(attribute::NODE);
        let mut members = self.world.members.iter();
        Some(members.find(|member| member.name() == node)?.id)
    }

    /// The records in a member's directory for the volume of a claim, if it has one.
    #[track_caller]
    pub fn records(&self, member: MemberId, claim: &str) -> Option<&[u64]> {
        let node = self.node_of(member);
        let path = DataDirectory::volume_path(&node, &self.volume_of(claim)?.key().name);
        let directory = self.world.storage.directories[&node].volumes.get(&path)?;
        Some(&directory.records)
    }

    /// Requests a move like `coracle volume move`, without waiting. Returns `None` if the claim has
    /// no volume.
    #[track_caller]
    pub fn move_volume(&mut self, via: MemberId, claim: &str, to: MemberId) -> Option<Ticket> {
        let volume_move = Move {
            id: self.steps().to_string(),
            to: self.node_of(to),
            restores: false,
            converts: false,
            force: false,
        };
        let annotations = json!({MOVE: json!(volume_move).to_string(), MOVE_FAILED: null});
        self.annotate_volume(via, claim, &annotations)
    }

    /// Cancels a move as `coracle volume cancel` does, without waiting.
    #[track_caller]
    pub fn cancel_move(&mut self, via: MemberId, claim: &str) -> Option<Ticket> {
        let annotations = json!({MOVE: null, MOVE_FAILED: "a user cancelled it"});
        self.annotate_volume(via, claim, &annotations)
    }

    pub(crate) fn annotate_volume(
        &mut self,
        via: MemberId,
        claim: &str,
        changes: &Value,
    ) -> Option<Ticket> {
        let volume = self.volume_of(claim)?;
        let path = format!("/api/v1/persistentvolumes/{}", volume.key().name);
        let version = volume.revision().to_string();
        let request = Request::new(Method::Patch, path, UserInfo::default())
            .content_type("application/merge-patch+json")
            .json(json!({"metadata": {"resourceVersion": version, "annotations": changes}}));
        Some(self.submit_via(via, request))
    }

    /// Imports an image with new contents on a member, without waiting. Does nothing if the member
    /// has not caught up since its start.
    #[track_caller]
    pub fn import_image(&mut self, member: MemberId, name: &str) {
        let m = self.world.index_of(member);
        if self.world.members[m].is_serving() {
            self.world.import_image(m, canonical(name));
        }
    }

    /// Removes an image from the cluster through a member, in the same way.
    #[track_caller]
    pub fn remove_image(&mut self, member: MemberId, name: &str) {
        let m = self.world.index_of(member);
        if self.world.members[m].is_serving() {
            self.world.remove_image(m, canonical(name));
        }
    }

    /// The checksum of a member's copy of an image. `None` if it has none, or a damaged one.
    #[track_caller]
    pub fn stored_image(&self, member: MemberId, name: &str) -> Option<&str> {
        let data = &self.world.storage.directories[&self.node_of(member)];
        let image = data.images.get(&canonical(name))?;
        (!image.is_damaged()).then_some(&image.version.checksum)
    }

    /// Truncates a member's copy of an image.
    ///
    /// # Panics
    ///
    /// If the member has no copy.
    #[track_caller]
    pub fn damage_image(&mut self, member: MemberId, name: &str) {
        let node = self.node_of(member);
        let data = self.world.storage.directories.get_mut(&node);
        let image = data.and_then(|data| data.images.get_mut(&canonical(name)));
        image.expect("the member has the image").contents.pop();
    }

    /// Kills a member if it runs, and destroys its volumes and images.
    #[track_caller]
    pub fn destroy_data(&mut self, member: MemberId) {
        let m = self.world.index_of(member);
        if self.world.members[m].is_running() {
            self.world.crash_member(m);
        }
        self.world.destroy_data(m);
    }

    /// Runs until each image has its copies on the running members, and the list says so.
    ///
    /// # Panics
    ///
    /// If that takes more than five minutes.
    #[track_caller]
    pub fn run_until_images_are_copied(&mut self) {
        let until = self.elapsed() + COPIES_MAX;
        loop {
            self.advance(Duration::from_secs(1));
            let directories = &self.world.storage.directories;
            match image_replicas::check(self.view(), directories, &self.running_member_nodes()) {
                Ok(()) => return,
                Err(broken) => assert!(self.elapsed() < until, "{broken}"),
            }
        }
    }

    /// The nodes of the running members that are not removed.
    pub(crate) fn running_member_nodes(&self) -> Vec<String> {
        let members = self.world.members.iter();
        members
            .filter(|member| member.is_running() && self.wanted(member.id) != Some(Wants::Removed))
            .map(Member::name)
            .collect()
    }
}

#[track_caller]
fn canonical(name: &str) -> String {
    canonical_image_name(name).expect("the name is valid")
}
