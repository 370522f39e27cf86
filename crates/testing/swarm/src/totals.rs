//! Counts what happened in a run. A swarm that never hits a situation proves nothing about it.

use std::fmt;

/// An occurrence that a run counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Class {
    /// Operations on registers that were acknowledged.
    Acknowledged,
    /// Operations on registers whose outcome is not known.
    Unknown,
    /// Terms that had a leader.
    Elections,
    /// Members whose process was killed.
    Crashes,
    /// Batches that were being written during a crash.
    TornWrites,
    /// Batches queued after a torn one, which were never written.
    LostWrites,
    /// Disks that became slow for a while.
    SlowDisks,
    /// Partitions, including one-way ones.
    Partitions,
    /// Messages between members that were lost.
    LostMessages,
    /// Messages between members that arrived twice.
    DoubledMessages,
    /// Snapshots installed from other members.
    Snapshots,
    /// Changes of the group, as each member applied them.
    Memberships,
    /// Members that stopped because they were removed.
    Removals,
    /// Jumps of one member's clock.
    ClockJumps,
    /// Processes that were paused.
    Pauses,
    /// Nodes that lost their power, their agent or the network.
    NodeFaults,
    /// Containers started.
    Containers,
    /// Watches that resumed where an earlier one ended.
    Rewatches,
    /// Times that a quorum was healed and the rest was not.
    Quorums,
    /// Clusters that were lost and restored from a backup.
    Restores,
    /// Machines that were removed with their nodes, dead or alive.
    MachineRemovals,
    /// Clusters that were recovered from a survivor.
    Recoveries,
    /// Members that were recovered while the others had a majority.
    MistakenRecoveries,
    /// Backups that were restored after the loss of all machines and their nodes.
    MachineRestores,
    /// Greetings that a member of another incarnation rejected.
    SeparateGreetings,
    /// Writes of workers that were accepted.
    WorkerWrites,
    /// Forbidden writes of workers that were rejected.
    RefusedWorkerWrites,
    /// Times that a worker failed over to another member.
    WorkerFailovers,
    /// Workers that exited because they were removed.
    WorkerRemovals,
    /// Times that a worker followed a survivor into its new incarnation.
    FollowedRecoveries,
    /// Times that a worker without its majority refused to follow a recovered member.
    RejectedRecoveries,
    /// Rollouts during which the strategy's limits were checked.
    Rollouts,
    /// Restarts of a cluster's only member while clients read.
    SingleRestarts,
    /// Jumps of the wall clock of all members and nodes.
    WallClockJumps,
    /// Pods that StatefulSets created.
    StatefulPods,
    /// Claims that a retention policy deleted.
    CollectedClaims,
    /// Pods that DaemonSets created.
    DaemonPods,
    /// Pods that Jobs created.
    JobPods,
    /// Jobs that CronJobs created.
    CronRuns,
    /// Pods of suspect nodes that got a stand-in.
    StandIns,
    /// Stand-ins that were dismissed, because the node had returned.
    FalseAlarms,
    /// Pods that were evicted.
    Evictions,
    /// Evictions that a disruption budget rejected.
    RefusedEvictions,
    /// New objects that took the last share of a quota.
    FullQuotas,
    /// Custom objects that were deleted after their finalizers were removed.
    FinalizedObjects,
    /// Requests that a webhook rejected.
    WebhookRefusals,
    /// Directories that nodes created for new volumes.
    VolumesCreated,
    /// Records that containers wrote to volumes.
    VolumeWrites,
    /// Records that a crash lost because they were not synced.
    UnsyncedRecords,
    /// Volumes that changed their node.
    VolumeMoves,
    /// Moves that failed or were canceled.
    FailedMoves,
    /// Directories of moved or deleted volumes that nodes removed.
    DirectoriesRemoved,
    /// Imports of images that reached the list.
    Imports,
    /// Images that a node fetched from another.
    ImageCopies,
    /// Listed images that users removed.
    ImageRemovals,
    /// Transfers of volumes or images that broke after they had begun.
    BrokenTransfers,
    /// Operations on volumes or images that a disk failed.
    DiskErrors,
    /// Members that lost their volumes and images for good.
    LostDisks,
    /// Writes to replicated claims that a sync acknowledged.
    ReplicatedSyncs,
    /// Programs that saved to a replicated claim while their member shut down.
    ShutdownSaves,
    /// New replicated claims that took writes while a machine was dead.
    ClaimOutages,
    /// Requests to revive a replicated claim from its last copy.
    Revivals,
    /// Replicated claims that were filled from an archive.
    RestoredClaims,
    /// Restores of a namespace that have succeeded.
    RestoredNamespaces,
    /// Restores of a namespace that were rolled back.
    RolledBackRestores,
    /// Copies of replicated volumes that nodes deleted.
    DeletedCopies,
    /// Acknowledged writes with a certificate or a token.
    CredentialWrites,
    /// Writes that a member had authenticated, and that a revocation then stopped.
    OvertakenWrites,
    /// Acknowledged revocations of a user's certificates.
    UserRevocations,
    /// Acknowledged replacements of the keys.
    KeyReplacements,
    /// Machines that a join token admitted.
    Joins,
    /// Joins that a listed machine repeated because it got no response.
    RepeatedJoins,
    /// Joins that were rejected because the token had no uses left.
    UsedUpTokens,
    /// Acknowledged promotions and removals of members.
    RoleChanges,
    /// Acknowledged changes of a setting.
    SettingsChanges,
    /// Times that a member put the shared address on its interface.
    AddressLeases,
    /// Transactions of updates that a concurrent write overtook.
    UpdateConflicts,
    /// Acknowledged writes of guests to the key-value store.
    KeyWrites,
    /// Reads of guests that shared the barrier of an earlier call.
    SharedBarriers,
}

/// Every class, with its label.
const NAMES: [(Class, &str); 79] = [
    (Class::Acknowledged, "acknowledged"),
    (Class::Unknown, "unknown"),
    (Class::Elections, "elections"),
    (Class::Crashes, "crashes"),
    (Class::TornWrites, "torn writes"),
    (Class::LostWrites, "lost writes"),
    (Class::SlowDisks, "slow disks"),
    (Class::Partitions, "partitions"),
    (Class::LostMessages, "lost messages"),
    (Class::DoubledMessages, "doubled messages"),
    (Class::Snapshots, "snapshots installed"),
    (Class::Memberships, "membership changes"),
    (Class::Removals, "removals"),
    (Class::ClockJumps, "clock jumps"),
    (Class::Pauses, "pauses"),
    (Class::NodeFaults, "node faults"),
    (Class::Containers, "containers started"),
    (Class::Rewatches, "watches resumed"),
    (Class::Quorums, "quorums healed"),
    (Class::Restores, "backups restored"),
    (Class::MachineRemovals, "machines removed"),
    (Class::Recoveries, "recoveries"),
    (Class::MistakenRecoveries, "recoveries beside a majority"),
    (Class::MachineRestores, "restores on a new machine"),
    (Class::SeparateGreetings, "refusals by another incarnation"),
    (Class::WorkerWrites, "writes of workers"),
    (Class::RefusedWorkerWrites, "attacks of workers refused"),
    (Class::WorkerFailovers, "failovers of workers"),
    (Class::WorkerRemovals, "removed workers that exited"),
    (Class::FollowedRecoveries, "recoveries followed by workers"),
    (Class::RejectedRecoveries, "recoveries rejected by workers"),
    (Class::Rollouts, "rollouts under faults"),
    (Class::SingleRestarts, "restarts of a single member"),
    (Class::WallClockJumps, "jumps of all clocks"),
    (Class::StatefulPods, "stateful pods"),
    (Class::CollectedClaims, "claims collected"),
    (Class::DaemonPods, "daemon pods"),
    (Class::JobPods, "pods of Jobs"),
    (Class::CronRuns, "runs of CronJobs"),
    (Class::StandIns, "stand-ins"),
    (Class::FalseAlarms, "stand-ins dismissed"),
    (Class::Evictions, "evictions"),
    (Class::RefusedEvictions, "evictions refused"),
    (Class::FullQuotas, "quotas filled"),
    (Class::FinalizedObjects, "custom objects finalized"),
    (Class::WebhookRefusals, "refusals of webhooks"),
    (Class::VolumesCreated, "volumes created"),
    (Class::VolumeWrites, "writes to volumes"),
    (Class::UnsyncedRecords, "unsynced records lost"),
    (Class::VolumeMoves, "volumes moved"),
    (Class::FailedMoves, "moves failed"),
    (Class::DirectoriesRemoved, "volume directories removed"),
    (Class::Imports, "images imported"),
    (Class::ImageCopies, "images copied"),
    (Class::ImageRemovals, "images removed"),
    (Class::BrokenTransfers, "transfers broken"),
    (Class::DiskErrors, "disk errors"),
    (Class::LostDisks, "disks lost"),
    (Class::ReplicatedSyncs, "syncs of replicated claims"),
    (Class::ShutdownSaves, "saves during a shutdown"),
    (Class::ClaimOutages, "claims created in an outage"),
    (Class::Revivals, "claims revived"),
    (Class::RestoredClaims, "claims restored"),
    (Class::RestoredNamespaces, "namespaces restored"),
    (Class::RolledBackRestores, "restores rolled back"),
    (Class::DeletedCopies, "copies deleted"),
    (Class::CredentialWrites, "writes with credentials"),
    (Class::OvertakenWrites, "writes overtaken by a revocation"),
    (Class::UserRevocations, "users revoked"),
    (Class::KeyReplacements, "keys replaced"),
    (Class::Joins, "joins with a token"),
    (Class::RepeatedJoins, "joins repeated"),
    (Class::UsedUpTokens, "joins with a used-up token"),
    (Class::RoleChanges, "roles changed"),
    (Class::SettingsChanges, "settings changed"),
    (Class::AddressLeases, "leases of the address"),
    (Class::UpdateConflicts, "conflicts of updates"),
    (Class::KeyWrites, "writes of keys"),
    (Class::SharedBarriers, "reads with a shared barrier"),
];

/// The counts of occurrences, by class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals([u64; NAMES.len()]);

impl Default for Totals {
    fn default() -> Self {
        Self([0; NAMES.len()])
    }
}

impl Totals {
    /// How often something happened.
    pub fn of(&self, class: Class) -> u64 {
        self.0[class as usize]
    }

    /// Adds to the count of a class.
    pub(crate) fn add(&mut self, class: Class, times: u64) {
        self.0[class as usize] += times;
    }

    /// Copies the counts that otherwise come from a history.
    pub(crate) fn keep_outcomes(&mut self, other: &Self) {
        for class in [Class::Acknowledged, Class::Unknown] {
            self.0[class as usize] = other.of(class);
        }
    }

    /// Returns the names of the classes that never occurred.
    pub fn missing(&self) -> Vec<&'static str> {
        NAMES
            .iter()
            .filter(|(class, _)| self.of(*class) == 0)
            .map(|(_, name)| *name)
            .collect()
    }

    /// Returns the sum of both totals.
    #[must_use]
    pub fn plus(mut self, other: &Self) -> Self {
        for (class, _) in NAMES {
            self.add(class, other.of(class));
        }
        self
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts: Vec<String> = NAMES
            .iter()
            .map(|(class, name)| format!("{} {name}", self.of(*class)))
            .collect();
        f.write_str(&texts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_has_its_own_place() {
        for (place, (class, _)) in NAMES.iter().enumerate() {
            assert_eq!(*class as usize, place, "{class:?}");
        }
    }

    #[test]
    fn totals_add_up_and_list_missing_classes() {
        let mut totals = Totals::default();
        totals.add(Class::Crashes, 2);
        let both = totals.plus(&totals);
        assert_eq!(both.of(Class::Crashes), 4);
        assert!(!both.missing().contains(&"crashes") && both.missing().contains(&"elections"));
    }
}
