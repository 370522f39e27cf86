//! The start of a member's nodes.

use std::sync::Arc;

use tokio::sync::mpsc;

#[cfg(feature = "wasm")]
use super::wasm::join;
use crate::member::{Member, Process};
#[cfg(not(feature = "wasm"))]
use crate::node::Joining;
use crate::node::{News, NodeLoop};
use crate::{ClusterClock, Error};

/// Starts the loop of a member's nodes, and the node that runs pods where the member has one.
pub(crate) async fn start(process: &Process, member: &mut Member) -> Result<(), Error> {
    let options = &process.settings;
    let sender = start_loop(process, member);
    let authority = process.identity.authority.clone();
    member.spawn("the signer of certificates", crate::signer::run(member.reconciler(), authority));
    if options.nodes.unwrap_or(usize::from(options.clock == ClusterClock::System)) > 0 {
        let joining = join(process, member, &sender).await?;
        let _ = sender.send(News::Join(Box::new(joining)));
        #[cfg(feature = "wasm")]
        if options.clock == ClusterClock::System {
            let directory = process.directory_of(member.id).map(|directory| directory.path().to_owned());
            let folders =
                crate::volumes::Folders::new(member.reconciler(), process.name_of(member.id), directory, options);
            member.spawn("the folders of volumes", folders.run());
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
    sender
}

#[cfg(not(feature = "wasm"))]
async fn join(_site: &Process, _member: &mut Member, _news: &mpsc::UnboundedSender<News>) -> Result<Joining, Error> {
    let message = "this build has no container runtime: enable the feature `wasm`, or use fake nodes";
    Err(Error::new(crate::ErrorKind::Invalid, message))
}
