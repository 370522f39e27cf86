//! The output of every verb.

use std::sync::Arc;

use coracle_api::{Object, ObjectKey, Response, Revision};

use crate::answer::ListMeta;
use crate::extension::callout::{Asked, Callout};
use crate::proposal::Proposal;
use crate::tunnel::TunnelSpec;
use crate::watcher::Watcher;

/// The result of a verb.
#[derive(Debug)]
pub(crate) enum Step {
    /// Answer.
    Respond(Response),
    /// Propose, then answer.
    Propose(Box<Proposal>),
    /// Delete each of these for itself, then answer.
    DeleteAll(Vec<ObjectKey>, Response),
    /// Answer with a list.
    List(ListMeta, Vec<Arc<Object>>),
    /// Let the driver carry out a callout, then answer.
    Call(Callout, Box<Asked>),
    /// Stream a watch.
    Watch(Box<Watcher>),
    /// Join to a byte stream.
    Tunnel(TunnelSpec),
    /// Look again at a later revision.
    WaitFor(Revision),
}
