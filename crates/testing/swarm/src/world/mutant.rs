//! The implementations of mutations that need more than one line: see [`Mutation`].

use std::time::Duration;

use coracle_api::cluster::settings::SETTINGS;
use coracle_api::resources::{CONFIG_MAPS, NODES, PERSISTENT_VOLUMES, PODS, SECRETS};
use coracle_api::{GroupResource, Request, storage};
use coracle_engine::membership::{HandshakeResponse, removed_node};
use coracle_engine::worker::Item;
use coracle_engine::{CLUSTERS, MEMBERS, PeerMessage};
use coracle_runtime::RuntimeEvent;
use coracle_store::{
    Applied, Entry, Precondition, Refused, Store, StoreOptions, Transaction, View, Write,
};
use coracle_volume::ReplicatedVolume;

use super::{Event, World};
use crate::Mutation;

/// The minimum and the random extra delay of a duplicate forward, in microseconds.
const AGAIN_MICROS: (u64, u64) = (200_000, 3_000_000);
/// One in this many watch events gets lost.
const LOST_OF: u64 = 40;

impl World {
    /// Schedules a duplicate of a forwarded message.
    pub(super) fn note_forward(&mut self, from: usize, message: &PeerMessage) {
        let PeerMessage::Forward {
            boot, transactions, ..
        } = message
        else {
            return;
        };
        if self.has_mutation(Mutation::ForwardedTwice) {
            let delay = Duration::from_micros(AGAIN_MICROS.0 + self.mutant.below(AGAIN_MICROS.1));
            let transactions = transactions.clone();
            let boot = *boot;
            self.schedule(
                delay,
                Event::ForwardAgain {
                    from,
                    transactions,
                    boot,
                },
            );
        }
    }

    /// Repeats a controller's transaction later, under any leader.
    pub(super) fn note_work(&mut self, from: usize, number: u64, transaction: &Transaction) {
        if transaction.term.is_some() && self.has_mutation(Mutation::OldLeaderActs) {
            let delay = Duration::from_micros(AGAIN_MICROS.0 + self.mutant.below(AGAIN_MICROS.1));
            let transactions = vec![(
                number,
                Transaction {
                    term: None,
                    ..transaction.clone()
                },
            )];
            let boot = self.members[from].boot;
            self.schedule(
                delay,
                Event::ForwardAgain {
                    from,
                    transactions,
                    boot,
                },
            );
        }
    }

    pub(super) fn forward_again(
        &mut self,
        from: usize,
        transactions: Vec<(u64, Transaction)>,
        boot: u64,
    ) {
        let Some(to) = self.leader(|_| true) else {
            return;
        };
        let Some(term) = self.members[to]
            .plane()
            .and_then(coracle_engine::ControlPlane::lead_term)
        else {
            return;
        };
        // Renumber the transactions, or the leader would recognize them as duplicates.
        let transactions = transactions
            .into_iter()
            .map(|(number, transaction)| (number + (1 << 40), transaction));
        let bytes = PeerMessage::Forward {
            term,
            boot,
            transactions: transactions.collect(),
        }
        .encode();
        if to != from {
            self.schedule(Duration::ZERO, Event::Peer { from, to, bytes });
        }
    }

    /// Drops a part of a transaction on its way to the control plane.
    pub(super) fn damage(&self, transaction: &mut Transaction) {
        let writes = |resource: GroupResource| {
            let mut writes = transaction.writes.iter();
            writes.any(|write| write.key().resource == resource)
        };
        let is_join = || writes(MEMBERS) && writes(SECRETS);
        let unchecked = match self.settings.mutation {
            Some(Mutation::RevocationUnchecked) if writes(CONFIG_MAPS) => vec![CLUSTERS],
            Some(Mutation::BlindRevocation) if writes(CLUSTERS) => vec![CLUSTERS],
            Some(Mutation::BlindSettings) => vec![SETTINGS],
            Some(Mutation::BlindJoin) if is_join() => vec![CLUSTERS, SECRETS],
            Some(Mutation::TokenNotSpent) if is_join() => {
                let writes = &mut transaction.writes;
                return writes.retain(|write| write.key().resource != SECRETS);
            }
            Some(Mutation::RestoreUnrecorded) => {
                let writes = &mut transaction.writes;
                return writes.retain(|write| !write.key().name.contains("/journal/"));
            }
            _ => return,
        };
        transaction.preconditions.retain(|precondition| {
            let (Precondition::Absent(key) | Precondition::At(key, _)) = precondition;
            !unchecked.contains(&key.resource)
        });
    }

    /// A false `Listening` event for a container that has just started.
    pub(super) fn listens_too_early(&self, event: &RuntimeEvent) -> Option<RuntimeEvent> {
        match event {
            RuntimeEvent::ContainerStarted { id, result: Ok(()) }
                if self.has_mutation(Mutation::ReadyAtOnce) =>
            {
                Some(RuntimeEvent::Listening { id: id.clone() })
            }
            _ => None,
        }
    }

    /// Deletes the marks with which a new incarnation asks for the deletion of the lost Nodes.
    pub(super) fn lose_removal_marks(&self, store: &mut Store) {
        if !self.has_mutation(Mutation::LostNodesStay) {
            return;
        }
        let view = store.view();
        let writes = view
            .list(&NODES, None)
            .map(|node| removed_node::mark(&node.key().name).key().clone())
            .map(|key| Write::Delete { key })
            .collect();
        let entry = Entry {
            transactions: vec![Transaction {
                writes,
                ..Transaction::default()
            }],
            ..Entry::at(view.time())
        };
        store.apply(0, &entry);
    }

    /// Returns a peer's response to a greeting, without its incarnation under `IncarnationIgnored`.
    pub(super) fn misread(&self, mut handshake_response: HandshakeResponse) -> HandshakeResponse {
        if self.has_mutation(Mutation::IncarnationIgnored) {
            handshake_response.incarnation = None;
        }
        handshake_response
    }

    /// The Secrets that a member adds to each batch for a worker.
    pub(super) fn leak_secrets(&self, view: &View) -> Vec<Item> {
        if !self.has_mutation(Mutation::SecretsLeaked) {
            return Vec::new();
        }
        view.list(&SECRETS, None)
            .map(|secret| Item::put(secret))
            .collect()
    }

    /// Whether to drop a controller's request because it replaces a pod whose replicated claim has
    /// never had a writer.
    pub(super) fn skips_failover(&self, request: &Request) -> bool {
        if !self.has_mutation(Mutation::NoFirstWriter)
            || !request.user.name.ends_with("replicated-volume-controller")
        {
            return false;
        }
        let unwritten: Vec<_> = self
            .seen
            .list(&PERSISTENT_VOLUMES, None)
            .filter(|volume| {
                ReplicatedVolume::stored(volume).is_some_and(|it| it.placement.epoch == 0)
            })
            .filter_map(|volume| storage::claim_of(volume))
            .collect();
        self.seen.list(&PODS, None).any(|pod| {
            request.path.contains(&format!("/pods/{}", pod.key().name))
                && storage::claims_of(pod).any(|claim| unwritten.contains(&claim))
        })
    }

    /// Whether an event of a watch gets lost.
    pub(super) fn loses_event(&mut self) -> bool {
        self.has_mutation(Mutation::LostWatchEvent) && self.mutant.below(LOST_OF) == 0
    }
}

/// Predicts a transaction's outcome, assuming that no other write comes first.
pub(super) fn predict(view: &View, transaction: &Transaction) -> Result<Applied, Refused> {
    let mut store = copy(view);
    let entry = Entry {
        transactions: vec![transaction.clone()],
        ..Entry::at(view.time())
    };
    store
        .apply(transaction.term.unwrap_or(0), &entry)
        .pop()
        .expect("a result of each")
}

/// Returns a copy of a store without half of its objects.
pub(super) fn half(complete: &Store) -> Store {
    let view = complete.view();
    let mut store = copy(&view);
    let objects = view.resources().into_iter().flat_map(|resource| {
        view.list(&resource, None)
            .map(|object| object.key().clone())
            .collect::<Vec<_>>()
    });
    let writes = objects
        .step_by(2)
        .map(|key| Write::Delete { key })
        .collect();
    let transactions = vec![Transaction {
        writes,
        ..Transaction::default()
    }];
    store.apply(
        0,
        &Entry {
            transactions,
            ..Entry::at(view.time())
        },
    );
    store
}

fn copy(view: &View) -> Store {
    Store::restore(StoreOptions::default(), &view.snapshot())
        .expect("a state is read as it was written")
}
