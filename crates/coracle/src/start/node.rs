//! The start of a member's nodes.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::real_node::join;
use crate::member::{Member, Process};
use crate::node::{News, NodeLoop};
use crate::{ClusterClock, Error};

/// Starts the loop of a member's nodes, and the node that runs pods where the member has one.
pub(crate) async fn start(process: &Process, member: &mut Member) -> Result<(), Error> {
    let options = &process.settings;
    if !options.has_controllers() {
        return Ok(());
    }
    let sender = start_loop(process, member);
    let authority = process.identity.authority.clone();
    member.spawn("the signer of certificates", crate::signer::run(member.reconciler(), authority));
    if options.has_node() {
        let joining = join(process, member, &sender).await?;
        let _ = sender.send(News::Join(Box::new(joining)));
        if options.clock == ClusterClock::System {
            let directory = process.directory_of(member.id).map(|directory| directory.path().to_owned());
            let folders = crate::volumes::Folders::new(directory, options);
            member.spawn("the folders of volumes", folders.run(member.reconciler(), process.name_of(member.id)));
        }
    }
    Ok(())
}

/// Starts a loop without nodes, and returns its queue.
pub(crate) fn start_loop(process: &Process, member: &mut Member) -> mpsc::UnboundedSender<News> {
    let records = (Arc::clone(&process.logs), Arc::clone(&process.images), Arc::clone(&member.server.metrics));
    let (api, address) = (Arc::clone(&member.api), member.node_address.subscribe());
    let (nodes, sender) = NodeLoop::new(api, records, address, process.settings.scripts.clone());
    member.spawn_nodes(nodes);
    member.nodes = Some(sender.clone());
    sender
}
