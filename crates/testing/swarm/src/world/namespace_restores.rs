//! The IO of [`Restores`].

use std::time::Duration;

use coracle_api::{Reason, Status};
use coracle_engine::Requester;
use coracle_engine::member_controller::{RestoreCall, RestoreIo, Restores};
use coracle_engine::recovery::namespace::record::{Phase, Restore};

use super::World;
use super::controller::Simulated;
use super::request::{Flow, Origin};
use super::task::{Callback, Process};
use crate::invariants::journals::{Promised, Written};

/// How long an undo takes to save.
const SAVE_TIME: Duration = Duration::from_millis(300);

impl Simulated for Restores {
    fn call(
        world: &mut World,
        process: Process,
        call: RestoreCall,
        reply: Callback<Self::CallResult>,
    ) {
        match call {
            RestoreCall::Commit(transaction) => {
                world.propose(process, transaction, |world, proposed| {
                    let conflict = |refused: coracle_store::Refused| {
                        Status::failure(409, Some(Reason::Conflict), refused.to_string())
                    };
                    let applied = proposed.and_then(|outcome| outcome.map_err(conflict));
                    reply.run(world, applied.map(|_| Vec::new()));
                });
            }
            RestoreCall::Request(request, along) => {
                let then = Callback::new(|world, response: coracle_api::Response| {
                    reply.run(world, response.failure().map_or(Ok(Vec::new()), Err));
                });
                let flow = Flow::new(Origin::Task(process, then), None, *request);
                world.arrive(flow.by(Requester::With(along)).via(process.member));
            }
            RestoreCall::Io(RestoreIo::SaveUndo { .. }, _) => {
                world.after(process, SAVE_TIME, "saves an undo", |world| {
                    reply.run(world, Ok(Vec::new()));
                });
            }
            // The simulated uploads take no space.
            RestoreCall::RemoveUploads(_) => reply.run(world, Ok(Vec::new())),
            RestoreCall::Io(io, _) => unreachable!("no scenario restores an image: {io:?}"),
        }
    }
}

impl World {
    /// Lets the claims promise their archives, once their restore can no longer fail.
    pub(super) fn follow_restore(&mut self) {
        let replication = &mut self.replication;
        if replication.replacements.is_empty() {
            return;
        }
        let restore = Restore::find(&self.seen, "default");
        let Some(restore) = restore.filter(|it| it.phase >= Phase::Finishing) else {
            return;
        };
        for replacement in std::mem::take(&mut replication.replacements) {
            if restore.failure.is_none() {
                let journal = replacement.archive;
                let promised = Promised::restored(Written { epoch: 0, journal });
                replication.promises.insert(replacement.claim, promised);
                replication.replaced.insert(replacement.volume);
            }
        }
    }
}
