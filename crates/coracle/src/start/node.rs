//! The start of a member's nodes.

use std::sync::Arc;

use tokio::sync::mpsc;

#[cfg(feature = "wasm")]
use super::wasm::join;
use crate::member::{Member, Site};
#[cfg(not(feature = "wasm"))]
use crate::node::Joining;
use crate::node::{News, NodeLoop};
use crate::{ClusterClock, Error};

/// Starts the loop of a member's nodes, and the node that runs pods where the member has one.
pub(crate) async fn start(site: &Site, member: &mut Member) -> Result<(), Error> {
    let options = &site.settings;
    let sender = start_loop(site, member);
    let authority = site.identity.authority.clone();
    member.spawn("the signer of certificates", crate::signer::run(member.process.reconciler(), authority));
    if options.nodes.unwrap_or(usize::from(options.clock == ClusterClock::System)) > 0 {
        let joining = join(site, member, &sender).await?;
        let _ = sender.send(News::Join(Box::new(joining)));
        #[cfg(feature = "wasm")]
        if options.clock == ClusterClock::System {
            let folders = crate::volumes::Folders::new(site, member);
            member.spawn("the folders of volumes", folders.run());
        }
    }
    Ok(())
}

/// Starts a loop without nodes, and returns its queue.
pub(crate) fn start_loop(site: &Site, member: &mut Member) -> mpsc::UnboundedSender<News> {
    let (sender, news) = mpsc::unbounded_channel();
    member.spawn_nodes(NodeLoop::new(Arc::clone(&member.process), sender.clone(), news, site.settings.scripts.clone()));
    sender
}

#[cfg(not(feature = "wasm"))]
async fn join(_site: &Site, _member: &mut Member, _news: &mpsc::UnboundedSender<News>) -> Result<Joining, Error> {
    let message = "this build has no container runtime: enable the feature `wasm`, or use fake nodes";
    Err(Error::new(crate::ErrorKind::Invalid, message))
}
