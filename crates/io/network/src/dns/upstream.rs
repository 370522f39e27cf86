//! Forwards outside names to the machine's resolvers, and caches the answers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_runtime::budget::{Budget, Budgets, Owner, Resource};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::config::{
    ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts,
};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::{ResponseCache, TokioResolver, TtlConfig};
use parking_lot::Mutex;

use super::message::Reply;
use crate::Range;

/// The maximum number of cached responses.
const CACHE_MAX: u64 = 10_000;
/// The longest time in the cache, regardless of the TTL.
const CACHE_TTL_MAX: Duration = Duration::from_secs(30);
/// The maximum number of concurrent upstream queries. Further queries fail immediately, so that a
/// flood is not passed upstream.
const QUERIES_MAX: u64 = 512;
/// The timeout of a query to one resolver, and how often each is tried.
const TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS: usize = 2;
/// How often the host's resolver list is reread. It changes when a laptop switches networks.
const RELOAD_AFTER: Duration = Duration::from_secs(2);

/// The resolvers for names outside the cluster, with a response cache.
pub struct Upstream {
    /// The configured resolvers. If empty, the host's resolvers are used.
    given: Vec<SocketAddr>,
    /// The Service CIDR. Resolvers in it are skipped, so that the cluster's DNS never queries
    /// itself.
    own: Range,
    current: Mutex<Option<Current>>,
    /// The cached answers. The cache is separate from the resolver's, so that a hit needs no query
    /// slot.
    known: ResponseCache,
    permits: Budget,
}

/// The clients for the most recently read list of resolvers.
struct Current {
    read_at: Instant,
    servers: Vec<IpAddr>,
    resolvers: Arc<[TokioResolver]>,
}

impl std::fmt::Debug for Upstream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upstream")
            .field("given", &self.given)
            .finish_non_exhaustive()
    }
}

impl Upstream {
    /// Uses the given resolvers, or the host's (`/etc/resolv.conf`) if there are none. `own` is the
    /// Service CIDR. Host resolvers in that range are skipped, because the cluster's DNS would
    /// query itself.
    pub fn new(given: Vec<SocketAddr>, own: Range, budgets: &Budgets) -> Self {
        let known = ResponseCache::new(CACHE_MAX, TtlConfig::from_opts(&options()));
        Self {
            given,
            own,
            current: Mutex::default(),
            known,
            permits: budgets.part(Resource::counted("upstream DNS queries"), QUERIES_MAX),
        }
    }

    fn resolvers(&self) -> Arc<[TokioResolver]> {
        let mut current = self.current.lock();
        let now = Instant::now();
        if current
            .as_ref()
            .is_none_or(|current| now.duration_since(current.read_at) >= RELOAD_AFTER)
        {
            let is_own = |address| self.own.contains(address);
            let given = || self.given.iter().copied().map(server).collect();
            let listed: Vec<_> = if self.given.is_empty() {
                from_system(is_own)
            } else {
                given()
            };
            let servers: Vec<IpAddr> = listed.iter().map(|server| server.ip).collect();
            // Keep the existing clients unless the list has changed.
            let same = current.take().filter(|current| current.servers == servers);
            let new = || listed.into_iter().filter_map(resolver).collect();
            let resolvers = same.map_or_else(new, |current| current.resolvers);
            *current = Some(Current {
                read_at: now,
                servers,
                resolvers,
            });
        }
        let resolvers = current.as_ref().map(|it| Arc::clone(&it.resolvers));
        resolvers.unwrap_or_default()
    }

    /// Returns a cached response, or queries a resolver. Every failure becomes SERVFAIL.
    pub(crate) async fn lookup(&self, name: &Name, kind: RecordType, client: &Owner) -> Reply {
        let query = Query::query(name.clone(), kind);
        if let Some(known) = self.known.get(&query, Instant::now()) {
            return reply(name, known);
        }
        let failed = || Reply {
            code: ResponseCode::ServFail,
            ..Reply::default()
        };
        let resolvers = self.resolvers();
        if resolvers.is_empty() {
            return failed();
        }
        let Ok(_permit) = self.permits.try_take(client, 1) else {
            return failed();
        };
        let result = ask_in_order(&resolvers, name, kind).await;
        self.known.insert(query, result.clone(), Instant::now());
        reply(name, result)
    }
}

/// Asks the next resolver only if the previous one fails, as resolv.conf(5) says. Only the first may
/// know the private names of a VPN.
///
/// hickory-resolver 0.26 can keep an order too, but it gives all resolvers one timeout together, so
/// that a silent first one would hide the others.
async fn ask_in_order(
    resolvers: &[TokioResolver],
    name: &Name,
    kind: RecordType,
) -> Result<Message, NetError> {
    let mut last = NetError::NoConnections;
    for attempt in 0..ATTEMPTS * resolvers.len() {
        let resolver = &resolvers[attempt % resolvers.len()];
        match resolver.lookup(name.clone(), kind).await {
            Ok(found) => return Ok(found.message().clone()),
            Err(none @ NetError::Dns(DnsError::NoRecordsFound(_))) => return Err(none),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn reply(name: &Name, result: Result<Message, NetError>) -> Reply {
    match result {
        Ok(found) => Reply {
            answers: found.answers,
            ..Reply::default()
        },
        Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
            let soa = none.soa.map(|soa| (*soa).into_record_of_rdata());
            Reply {
                code: none.response_code,
                authorities: soa.into_iter().collect(),
                ..Reply::default()
            }
        }
        Err(error) => {
            tracing::debug!(%name, %error, "no upstream resolver responded");
            Reply {
                code: ResponseCode::ServFail,
                ..Reply::default()
            }
        }
    }
}

fn server(address: SocketAddr) -> NameServerConfig {
    let mut connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
    for connection in &mut connections {
        connection.port = address.port();
    }
    NameServerConfig::new(address.ip(), true, connections.into())
}

fn from_system(is_own: impl Fn(IpAddr) -> bool) -> Vec<NameServerConfig> {
    match hickory_resolver::system_conf::read_system_conf() {
        Ok((config, _)) => config
            .name_servers()
            .iter()
            .filter(|server| !is_own(server.ip))
            .cloned()
            .collect(),
        Err(error) => {
            tracing::debug!(%error, "the machine has no resolvers: names outside the cluster are not found by its DNS");
            Vec::new()
        }
    }
}

fn options() -> ResolverOpts {
    let mut options = ResolverOpts::default();
    options.ndots = 0;
    options.timeout = TIMEOUT;
    // These are repetitions, which `ask_in_order` makes itself.
    options.attempts = 0;
    // `Upstream` has its own cache.
    options.cache_size = 0;
    options.positive_max_ttl = Some(CACHE_TTL_MAX);
    options.negative_max_ttl = Some(CACHE_TTL_MAX);
    options.use_hosts_file = ResolveHosts::Never;
    options.preserve_intermediates = true;
    options.edns0 = true;
    options
}

fn resolver(server: NameServerConfig) -> Option<TokioResolver> {
    let config = ResolverConfig::from_name_servers(vec![server]);
    let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
        .with_options(options());
    match builder.build() {
        Ok(resolver) => Some(resolver),
        Err(error) => {
            tracing::warn!(%error, "names outside the cluster are not found by its DNS");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::str::FromStr as _;

    use hickory_proto::op::{MessageType, OpCode};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{RData, Record};
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UdpSocket;
    use tokio_util::compat::FuturesAsyncReadCompatExt as _;

    use super::*;
    use crate::dialer::tests::World;
    use crate::dialer::{End, ServicePort, dial_service};
    use crate::testing::{plane, view_of};
    use crate::{DataPlane, dns};

    /// A resolver that knows one name and is silent about all others.
    async fn resolver_of_one(name: Name) -> SocketAddr {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let asked = Message::from_vec(&buffer[..length]).unwrap();
                if *asked.queries[0].name() != name {
                    continue;
                }
                let mut answer =
                    Message::new(asked.metadata.id, MessageType::Response, OpCode::Query);
                answer.add_query(asked.queries[0].clone());
                answer.insert_answers(vec![Record::from_rdata(
                    name.clone(),
                    30,
                    RData::A(A::new(192, 0, 2, 7)),
                )]);
                let _ = socket.send_to(&answer.to_vec().unwrap(), client).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn the_second_resolver_is_asked_only_if_the_first_fails() {
        let [private, public] = ["private.example.", "public.example."].map(Name::from_str);
        let [private, public] = [private.unwrap(), public.unwrap()];
        let own = Range::parse("10.43.0.0/16").unwrap();
        let upstream = |servers| Upstream::new(servers, own, &Budgets::default());
        let client = Owner::pod("shop", "web");
        let first = resolver_of_one(private.clone()).await;

        let unasked = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        unasked.set_nonblocking(true).unwrap();
        let both = upstream(vec![first, unasked.local_addr().unwrap()]);
        let reply = both.lookup(&private, RecordType::A, &client).await;
        assert_eq!(reply.answers.len(), 1);
        unasked.recv(&mut [0; 512]).unwrap_err();

        let both = upstream(vec![first, resolver_of_one(public.clone()).await]);
        let reply = both.lookup(&public, RecordType::A, &client).await;
        assert_eq!(reply.answers.len(), 1);
    }

    #[tokio::test]
    async fn a_namespace_at_its_query_limit_still_gets_cached_names_and_leaves_room() {
        let lab = || Owner::pod("lab", "flood");
        let name = |text: &str| Name::from_str(text).unwrap();
        let known = name("known.example.");
        let upstream = Upstream::new(
            vec![resolver_of_one(known.clone()).await],
            Range {
                network: Ipv4Addr::new(10, 43, 0, 0),
                prefix: 16,
            },
            &Budgets::default(),
        );
        let upstream = Arc::new(upstream);
        assert_eq!(
            upstream
                .lookup(&known, RecordType::A, &lab())
                .await
                .answers
                .len(),
            1
        );
        let hanging: Vec<_> = (0..QUERIES_MAX)
            .map(|number| {
                let upstream = Arc::clone(&upstream);
                let silent = name(&format!("silent-{number}.example."));
                tokio::spawn(async move { upstream.lookup(&silent, RecordType::A, &lab()).await })
            })
            .collect();
        while upstream.permits.available(&lab()) > 0 {
            tokio::task::yield_now().await;
        }
        let other = upstream
            .lookup(&name("other.example."), RecordType::A, &lab())
            .await;
        assert_eq!(
            (other.code, other.answers.len()),
            (ResponseCode::ServFail, 0),
            "there is no place for it"
        );
        let again = upstream.lookup(&known, RecordType::A, &lab()).await;
        assert_eq!(
            (again.code, again.answers.len()),
            (ResponseCode::NoError, 1)
        );
        assert!(upstream.permits.available(&Owner::pod("shop", "web")) > 0);
        for asking in hanging {
            asking.abort();
        }
    }

    /// Sends a pod's query to the DNS Service, and returns the number of answers.
    async fn ask_over_tcp(plane: Arc<DataPlane>, pod: &str, name: Name) -> usize {
        let mut service = ServicePort::for_api_server(dns::service(), dns::PORT);
        service.from = End::Pod(pod.into());
        let mut stream = dial_service(&plane, service).await.unwrap().compat();
        let mut query = Message::new(1, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(name, RecordType::A));
        let query = query.to_vec().unwrap();
        stream.write_u16(query.len() as u16).await.unwrap();
        stream.write_all(&query).await.unwrap();
        let mut reply = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut reply).await.unwrap();
        Message::from_vec(&reply).unwrap().answers.len()
    }

    #[tokio::test]
    async fn a_namespace_that_floods_over_tcp_leaves_room_for_another() {
        let pod = |name| json!({"kind": "Pod", "metadata": {"namespace": name, "name": "web", "uid": name}});
        let mut plane = plane(view_of(&[pod("lab"), pod("shop")]), World::default(), None);
        let known = Name::from_str("known.example.").unwrap();
        let upstream = &mut Arc::get_mut(&mut plane).unwrap().upstream;
        upstream.given = vec![resolver_of_one(known.clone()).await];
        upstream.permits.set_limit(4);

        let flood = (0..4).map(|number| {
            let silent = Name::from_str(&format!("silent-{number}.example.")).unwrap();
            tokio::spawn(ask_over_tcp(Arc::clone(&plane), "lab", silent))
        });
        // The query beyond the namespace's share fails at once.
        let (refused, ..) = futures_util::future::select_all(flood).await;
        assert_eq!(refused.unwrap(), 0);
        assert_eq!(ask_over_tcp(plane, "shop", known).await, 1);
    }
}
