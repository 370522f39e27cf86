//! Volumes and images on the members' own nodes. Users create, move and delete claims and import
//! and remove images, while the swarm's faults strike and disks fail.

use std::fmt;
use std::time::Duration;

use coracle_api::resources::PERSISTENT_VOLUMES;
use coracle_api::storage::{MOVE, MOVED_FROM, attribute};
use coracle_base::Rng;

use super::plan::micros;
use super::{Fault, Run};
use crate::data_directory::DataDirectory;
use crate::{MemberId, Propagation, TestCluster};

/// The salts that separate the draws of the plan and of the run from all others.
const PLAN_SALT: u64 = 0x766f_6c75_6d65;
pub(super) const RUN_SALT: u64 = 0x0069_6d61_6765;

const CLAIMS: [&str; 2] = ["notes", "ledger"];
const IMAGES: [&str; 2] = ["filter", "report"];
/// How long a healed cluster may take for each final step, allowing for the longest mount and
/// container backoffs.
const SETTLE_MAX: Duration = Duration::from_mins(10);

/// The part of a plan about volumes and images.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoragePlan {
    /// The average interval between two commands of users.
    pub(super) command_every: Duration,
    /// The share of disk operations that fail, in thousandths.
    disk_errors: u64,
}

impl StoragePlan {
    /// Draws the storage plan of a seed. A third of the seeds have one.
    pub(super) fn drawn(seed: u64) -> Option<Self> {
        let is_included = Rng::seeded(seed ^ PLAN_SALT).fork().below(3) == 0;
        is_included.then(|| Self::of(seed))
    }

    pub(super) fn of(seed: u64) -> Self {
        let rng = &mut Rng::seeded(seed ^ PLAN_SALT);
        Self {
            command_every: micros(rng, 500_000, 2_000_000),
            disk_errors: [0, 0, 10, 50][rng.below(4) as usize],
        }
    }
}

impl fmt::Display for StoragePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "volumes and images with a command every {:?}; {} of 1000 disk operations fail",
            self.command_every, self.disk_errors
        )
    }
}

impl Run<'_> {
    /// Creates the claims, and waits until their pods have written something that can be lost.
    pub(super) fn begin_storage(&mut self) {
        let Some(plan) = self.plan.storage else {
            return;
        };
        for claim in CLAIMS {
            self.c.apply(&TestCluster::writer(claim));
        }
        self.wait_for_writes(&CLAIMS);
        self.c.world.storage.failures = plan.disk_errors;
    }

    fn draw<T: Copy>(&mut self, among: &[T]) -> T {
        among[self.storage_rng.below(among.len() as u64) as usize]
    }

    /// Runs a random user command on a volume or an image, or loses a member.
    pub(super) fn use_storage(&mut self) {
        let via = self.draw(&self.c.member_ids());
        let claim = self.draw(&CLAIMS);
        let image = self.draw(&IMAGES);
        match self.storage_rng.below(24) {
            0..12 => self.move_or_create(via, claim),
            12 | 13 if self.is_moving(claim) => self.tickets.extend(self.c.cancel_move(via, claim)),
            14 => self.delete_writer(via, claim),
            15..20 => self.c.import_image(via, image),
            20 | 21 => self.c.remove_image(via, image),
            22 => self.lose_member(),
            _ => {}
        }
    }

    fn is_moving(&self, claim: &str) -> bool {
        self.c
            .volume_of(claim)
            .is_some_and(|volume| volume.value(None)["metadata"]["annotations"][MOVE].is_string())
    }

    fn move_or_create(&mut self, via: MemberId, claim: &str) {
        let lines = TestCluster::writer(claim);
        for (object, line) in objects_of(claim).iter().zip(lines.lines()) {
            if self.c.get(object).is_none() {
                self.tickets.extend(self.c.apply_via(via, line));
            }
        }
        // Like the CLI, never start a second move, or target a node that is not ready.
        let mut targets = self.c.running_members();
        targets.retain(|member| Some(*member) != self.c.member_with_volume(claim));
        if !targets.is_empty() && !self.is_moving(claim) {
            let to = self.draw(&targets);
            self.tickets.extend(self.c.move_volume(via, claim, to));
        }
    }

    fn delete_writer(&mut self, via: MemberId, claim: &str) {
        for object in objects_of(claim) {
            let ticket = self.c.delete_via(via, &object, Propagation::Background);
            self.tickets.push(ticket);
        }
    }

    /// Loses a member with its volumes and images, and removes it. If the cluster has no member to
    /// spare, adds one instead.
    fn lose_member(&mut self) {
        if !Fault::Remove.inject(self) {
            Fault::Join.inject(self);
        } else if let Some(lost) = self.removed.last() {
            self.c.destroy_data(*lost);
        }
    }

    /// Checks that in the healed cluster, moves finish, pods write again and images get their
    /// copies. Then deletes everything, and checks that the nodes remove the files.
    pub(super) fn end_storage(&mut self) {
        if self.plan.storage.is_none() {
            return;
        }
        self.c.world.storage.failures = 0;
        let via = self.healthy_member();
        let nodes = self.c.running_member_nodes();
        self.settle("a move does not finish", |run| run.moves_are_done(&nodes));
        let in_use: Vec<&str> = CLAIMS
            .into_iter()
            .filter(|claim| self.should_be_written(claim, &nodes))
            .collect();
        self.wait_for_writes(&in_use);
        self.c.run_until_images_are_copied();

        let view = self.c.view();
        let directories: Vec<_> = view
            .list(&PERSISTENT_VOLUMES, None)
            .map(|volume| (volume.attribute(attribute::NODE), &volume.key().name))
            .filter(|(node, _)| nodes.iter().any(|running| running == node))
            .map(|(node, name)| (node.to_owned(), DataDirectory::volume_path(node, name)))
            .collect();
        for object in CLAIMS.into_iter().flat_map(objects_of) {
            if self.c.get(&object).is_some() {
                self.c.delete(&object, Propagation::Background);
            }
        }
        for image in IMAGES {
            self.c.remove_image(via, image);
        }
        self.settle("a volume outlives its claim", |run| {
            let data = &run.c.world.storage.directories;
            let mut volumes = run.c.view().list(&PERSISTENT_VOLUMES, None);
            volumes.all(|volume| !data.contains_key(volume.attribute(attribute::NODE)))
        });
        for (node, path) in directories {
            let volumes = &self.c.world.storage.directories[&node].volumes;
            assert!(
                !volumes.contains_key(&path),
                "{} outlives its volume",
                path.display()
            );
        }
        self.c.run_until_images_are_copied();
    }

    fn healthy_member(&self) -> MemberId {
        let mut running = self.c.running_members().into_iter();
        let member = running.find(|member| !self.removed.contains(member));
        member.expect("the cluster is healed")
    }

    /// Whether no move is left that `nodes` could finish. The others wait for a user.
    fn moves_are_done(&self, nodes: &[String]) -> bool {
        let runs = |node: &str| nodes.iter().any(|running| running == node);
        self.c.list("persistentvolumes").iter().all(|value| {
            let volume = coracle_api::typed::PersistentVolume(value);
            let former = volume.metadata().annotations().get(MOVED_FROM);
            let awaits_move = volume
                .pending_move()
                .is_some_and(|volume_move| runs(&volume_move.to));
            let awaits_removal = former.is_some_and(runs) && volume.local_node().is_some_and(runs);
            !awaits_move && !awaits_removal
        })
    }

    /// Whether a claim has a Deployment, and a volume that its pod can use.
    fn should_be_written(&self, claim: &str, nodes: &[String]) -> bool {
        let exists = |object: &String| {
            let object = self.c.get(object);
            object.is_some_and(|object| object["metadata"]["deletionTimestamp"].is_null())
        };
        let is_reachable = self.c.volume_of(claim).is_some_and(|volume| {
            let home = volume.attribute(attribute::NODE);
            nodes.iter().any(|node| node == home)
        });
        objects_of(claim).iter().all(exists) && is_reachable && !self.is_moving(claim)
    }

    fn wait_for_writes(&mut self, claims: &[&str]) {
        let last_record = |c: &TestCluster, claim: &str| {
            let records = c.records(c.member_with_volume(claim)?, claim)?;
            records.last().copied()
        };
        for claim in claims {
            let before = last_record(&self.c, claim);
            self.settle(&format!("no pod writes to {claim}"), |run| {
                last_record(&run.c, claim) > before
            });
        }
    }

    fn settle(&mut self, failure: &str, is_done: impl Fn(&Self) -> bool) {
        let until = self.c.elapsed() + SETTLE_MAX;
        while !is_done(self) {
            assert!(
                self.c.elapsed() < until,
                "{failure}:\n{}\n{:#?}",
                self.c.show("pods"),
                self.c.list("persistentvolumes")
            );
            self.c.run_for(Duration::from_secs(1));
        }
    }
}

/// The objects of [`TestCluster::writer`], in the order of its lines.
fn objects_of(claim: &str) -> [String; 2] {
    ["persistentvolumeclaim", "deployment"].map(|kind| format!("{kind}/{claim}"))
}
