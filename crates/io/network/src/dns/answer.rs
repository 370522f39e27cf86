//! Answers a packet from the cluster's zone, and asks the upstream resolvers for the rest.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_api::ObjectKey;
use coracle_api::resources::PODS;
use coracle_runtime::ByteStream;
use coracle_runtime::budget::Owner;
use hickory_proto::op::ResponseCode;
use tokio_util::compat::TokioAsyncReadCompatExt as _;

use super::message::{self, Question, Read, Reply, Transport};
use super::server::serve_stream;
use super::zone;
use crate::{DataPlane, dialer};

/// The outcome of handling a packet locally.
pub(super) enum Answered {
    /// The complete response.
    At(Vec<u8>),
    /// The packet gets no response.
    Never,
    /// An upstream resolver must be queried.
    UpstreamQuery(UpstreamQuery),
}

/// A query that an upstream resolver must answer, in full or in part.
pub(super) struct UpstreamQuery {
    question: Box<Question>,
    reply: Reply,
    name: hickory_proto::rr::Name,
}

impl UpstreamQuery {
    pub(super) async fn answer(self, plane: &DataPlane, client: &Owner) -> Option<Vec<u8>> {
        let Self {
            question,
            mut reply,
            name,
        } = self;
        let rest = if plane.is_isolated {
            Reply {
                code: ResponseCode::NXDomain,
                ..Reply::default()
            }
        } else {
            let kind = question.query.query_type();
            plane.upstream.lookup(&name, kind, client).await
        };
        reply.answers.extend(rest.answers);
        // If an alias was found, the queried name exists, so only a server failure overrides the
        // code.
        if reply.answers.is_empty() || rest.code == ResponseCode::ServFail {
            reply.code = rest.code;
        }
        reply.authorities = rest.authorities;
        reply.authoritative = false;
        question.reply(reply)
    }
}

/// Answers a packet as far as possible without an upstream resolver.
pub(super) fn answer_immediately(
    plane: &DataPlane,
    packet: &[u8],
    transport: Transport,
    client: &Owner,
) -> Answered {
    let question = match message::read(packet, transport) {
        Read::Question(question) => question,
        Read::Reply(bytes) => return Answered::At(bytes),
        Read::Drop => return Answered::Never,
    };
    match answer_locally(plane, &question, client) {
        (reply, None) => question.reply(reply).map_or(Answered::Never, Answered::At),
        (reply, Some(name)) => Answered::UpstreamQuery(UpstreamQuery {
            question,
            reply,
            name,
        }),
    }
}

/// Answers one packet; `None` for a packet that gets no answer.
pub(crate) async fn answer(
    plane: &DataPlane,
    packet: &[u8],
    transport: Transport,
    client: &Owner,
) -> Option<Vec<u8>> {
    match answer_immediately(plane, packet, transport, client) {
        Answered::At(bytes) => Some(bytes),
        Answered::Never => None,
        Answered::UpstreamQuery(upstream_query) => upstream_query.answer(plane, client).await,
    }
}

/// The zone's reply, and the name that upstream resolvers must answer.
fn answer_locally(
    plane: &DataPlane,
    question: &Question,
    client: &Owner,
) -> (Reply, Option<hickory_proto::rr::Name>) {
    let query = &question.query;
    let is_ours = |address: IpAddr| plane.is_in_cluster(address);
    let view = plane.view();
    let client = client.name();
    let pod = view.object(&ObjectKey::new(PODS, &client.namespace, &client.name));
    let in_project = pod.and_then(|pod| {
        let address = dialer::own_address(plane, &view, pod.metadata().uid.as_ref()?);
        zone::answer_in_project(&view, query.name(), query.query_type(), pod, address)
    });
    let found = in_project
        .unwrap_or_else(|| zone::answer(&view, query.name(), query.query_type(), is_ours));
    let is_negative = found.answers.is_empty() && found.external.is_none();
    let reply = Reply {
        code: if found.no_name {
            ResponseCode::NXDomain
        } else {
            ResponseCode::NoError
        },
        authoritative: true,
        answers: found.answers,
        authorities: if is_negative {
            zone::authority().into_iter().collect()
        } else {
            Vec::new()
        },
        additionals: found.additionals,
    };
    (reply, found.external)
}

/// An in-process connection to the DNS server, for a pod that dials its Service.
pub(crate) fn connect(plane: &Arc<DataPlane>, client: Owner) -> ByteStream {
    let (ours, theirs) = tokio::io::duplex(64 << 10);
    let plane = Arc::clone(plane);
    coracle_os::task::spawn(async move { serve_stream(&plane, ours, &client).await });
    Box::pin(theirs.compat())
}

pub(super) fn invalid(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
