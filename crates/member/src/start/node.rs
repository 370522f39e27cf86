//! Starts a member's nodes.

use std::sync::Arc;

use coracle_engine::member_controller::{MisplacedPods, RemovedNodes};
use coracle_node::Input;
use coracle_node_driver::node::{NodeLoop, NodeMessage};
use coracle_replica::Error;
use futures_util::stream;
use tokio::sync::mpsc;

use super::real_node::join;
use crate::config::ClusterClock;
use crate::member::{Member, Process};

/// Starts a member's node loop, and its real node if it has one.
pub(crate) async fn start(process: &Process, member: &mut Member) -> Result<(), Error> {
    if !process.settings.has_controllers() {
        return Ok(());
    }
    let sender = start_loop(process, member);
    if process.settings.has_node() {
        let joining = join(process, member, &sender).await?;
        let node = process.name_of(member.id);
        let messages = sender.clone();
        let directory = process
            .directory_of(member.id)
            .map(|directory| directory.path().to_owned());
        let own = node.clone();
        let wake = move |name| {
            drop(messages.send(NodeMessage::agent(own.as_str(), Input::ImageChanged(name))));
        };
        let _ = sender.send(NodeMessage::Join(Box::new(joining)));
        process.nodes.images.add(
            &node,
            process.images.stores(&node),
            directory.as_deref(),
            Box::new(wake),
        );
    }
    Ok(())
}

/// Starts the controllers that need this member's key or its node's disk. Call this only after the
/// member has caught up, because they must not act on an empty view.
pub(crate) fn start_controllers(process: &Process, member: &mut Member) {
    let options = &process.settings;
    // A worker does not have the cluster's signing keys.
    if !member.api.replica.is_worker {
        member.spawn(
            "the certificate signer",
            coracle_credentials::signer::run(
                member.reconciler(),
                Arc::clone(&member.api.keyring),
                Arc::clone(&member.api.replica),
            ),
        );
        if member.api.options.components.controllers {
            let filling = coracle_credentials::signer::fill_secrets(
                member.reconciler(),
                Arc::clone(&member.api.keyring),
            );
            member.spawn("the token Secret controller", filling);
        }
    }
    if options.has_node() && options.clock == ClusterClock::System {
        let directory = process
            .directory_of(member.id)
            .map(|directory| directory.path().to_owned());
        #[cfg(feature = "docker")]
        let docker = options.docker.clone();
        #[cfg(not(feature = "docker"))]
        let docker = None;
        let directories = coracle_node_driver::volumes::Directories::new(directory, docker);
        member.spawn(
            "the volume controller",
            member
                .api
                .volumes()
                .run(directories, member.reconciler(), member.reconciler()),
        );
        member.spawn(
            "image replication",
            member.api.copies().run(member.reconciler()),
        );
        let misplaced = MisplacedPods {
            node: process.name_of(member.id),
        };
        let search = member
            .reconciler()
            .run(misplaced, stream::empty(), std::future::ready);
        member.spawn("the search for misplaced pods", search);
    }
}

/// Starts the controller that deletes the Nodes of removed members. This member must already be in
/// the member list.
pub(crate) fn start_removals(process: &Process, member: &mut Member) {
    if !member.api.replica.is_worker {
        let controller = RemovedNodes::new(member.id, process.name_of(member.id));
        let deleting = coracle_peers::removal::delete_nodes(
            controller,
            member.reconciler(),
            Arc::clone(&member.api.replica),
        );
        member.spawn("the deletion of removed members' nodes", deleting);
    }
}

/// Starts a node loop that has no nodes yet, and returns its event queue.
pub fn start_loop(process: &Process, member: &mut Member) -> mpsc::UnboundedSender<NodeMessage> {
    let api = Arc::clone(&member.api);
    let address = member.node_address.subscribe();
    let (nodes, sender) = NodeLoop::new(
        member.id,
        api,
        Arc::clone(&process.logs),
        Arc::clone(&process.images),
        Arc::clone(&member.server.metrics),
        address,
        process.settings.scripts.clone(),
    );
    member.spawn_nodes(nodes);
    member.nodes = Some(sender.clone());
    sender
}
