//! Tests of the connections between members, without a control loop.

use std::net::SocketAddr;

use coracle_credentials::tls::{CertificateAuthority, new_key};
use coracle_disk::DataDirectory;
use coracle_engine::{MemberRecord, Wants};
use coracle_raft::link::Traffic;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use super::outbound::RETRY;
use super::*;
use crate::credentials::{BULK, PATH, VOLUMES};
use crate::paths::Path;
use crate::snapshot::Incoming;
use crate::volume_links::{LinkHandler, VolumeLinks};
use crate::{Peers, frame};

/// A member's network endpoint, without a control loop.
struct TestMember {
    _directory: tempfile::TempDir,
    network: Arc<Network>,
    address: SocketAddr,
}

async fn member(id: u64, ca: &CertificateAuthority) -> TestMember {
    member_at(id, ca, None).await
}

/// Starts a member that can advertise a different port than it listens on, as if behind NAT.
async fn member_at(id: u64, ca: &CertificateAuthority, told: Option<u16>) -> TestMember {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(temp_dir.path(), None).unwrap();
    let credentials = Credentials::new(MemberId(id), ca, new_key().unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shutdown = CancellationToken::new();
    let network = Network::new(
        MemberId(id),
        credentials,
        told.unwrap_or(address.port()),
        Incoming::new(directory),
        shutdown,
    );
    let served = Arc::clone(&network);
    tokio::spawn(async move {
        let acceptor = TlsAcceptor::from(Arc::clone(&served.credentials.server));
        while let Ok((stream, from)) = listener.accept().await {
            if let Ok(stream) = acceptor
                .accept(crate::unbuffered(Either::Left(stream)))
                .await
            {
                tokio::spawn(Arc::clone(&served).accept(stream, from));
            }
        }
    });
    TestMember {
        _directory: temp_dir,
        network,
        address,
    }
}

impl TestMember {
    /// This member's record in the member list.
    fn record(&self, wants: Wants) -> MemberRecord {
        MemberRecord {
            id: self.network.me,
            name: format!("machine-{}", self.network.me.0),
            addresses: vec![self.address.to_string()],
            wants,
            identity: self.network.credentials.identity(),
        }
    }

    /// The result of connecting to another member.
    async fn greets(&self, other: &Self) -> String {
        self.network
            .peer_table
            .update(vec![other.record(Wants::Auto)]);
        match self.network.greet(other.network.me).await {
            Ok(_) => "welcome".into(),
            Err(Failure::Refused(refused)) => format!("{refused:?}"),
            Err(Failure::Io(error)) => error.to_string(),
        }
    }
}

#[tokio::test]
async fn a_member_is_let_in_by_its_certificate_and_the_list_together() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let one = member(1, &ca).await;
    let other = member(2, &ca).await;
    assert_eq!(one.greets(&other).await, "Unknown");
    other
        .network
        .peer_table
        .update(vec![one.record(Wants::Auto)]);
    assert_eq!(one.greets(&other).await, "welcome");
    assert_eq!(
        other.network.peer_table.addresses(MemberId(1)),
        [one.address.to_string()]
    );
    let impostor = member(1, &ca).await;
    assert_eq!(
        impostor.greets(&other).await,
        "Unknown",
        "it has another key"
    );
    other
        .network
        .peer_table
        .update(vec![one.record(Wants::Removed)]);
    other.network.peer_table.set_group(vec![MemberId(2)]);
    assert_eq!(one.greets(&other).await, "Removed");
}

#[tokio::test]
async fn a_member_that_is_removed_loses_its_open_connections() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let one = member(1, &ca).await;
    let other = member(2, &ca).await;
    let peer_table = &other.network.peer_table;
    peer_table.update(vec![one.record(Wants::Auto)]);
    peer_table.set_group(vec![MemberId(1), MemberId(2)]);
    assert_eq!(one.greets(&other).await, "welcome");
    let control = one.network.greet(MemberId(2)).await.unwrap();
    let mut bulk = one.network.connect(MemberId(2), BULK).await.unwrap();
    // Both sides also close silent connections, but only later.
    let until_closed = |stream: Stream| async move {
        let mut stream = stream;
        let closed = timeout(
            IDLE_TIMEOUT / 2,
            tokio::io::copy(&mut stream, &mut tokio::io::sink()),
        )
        .await;
        assert!(closed.is_ok(), "it is still open");
    };
    bulk.write_all(b"GET /status HTTP/1.1\r\nHost: member\r\n\r\n")
        .await
        .unwrap();
    let mut answer = [0; 12];
    bulk.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 503", "its node is not there yet");
    peer_table.update(vec![one.record(Wants::Removed)]);
    until_closed(bulk).await;
    peer_table.set_group(vec![MemberId(2)]);
    until_closed(control).await;
}

#[tokio::test]
async fn another_clusters_member_gets_no_further_than_the_handshake() {
    let ours = CertificateAuthority::generate("a").unwrap();
    let theirs = CertificateAuthority::generate("b").unwrap();
    let one = member(1, &ours).await;
    let other = member(2, &theirs).await;
    other
        .network
        .peer_table
        .update(vec![one.record(Wants::Auto)]);
    let refused = one.greets(&other).await;
    assert!(refused.contains("certificate"), "{refused}");
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        let mut looks = tokio::time::interval({ RETRY }.next_wait());
        while !holds() {
            looks.tick().await;
        }
    };
    timeout(Duration::from_mins(1), waiting).await.expect(what);
}

#[tokio::test]
async fn members_that_only_dial_meet_through_a_worker_and_return_to_the_direct_path() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let one = member_at(1, &ca, Some(1)).await;
    let two = member_at(2, &ca, Some(1)).await;
    let open = member(3, &ca).await;
    let closed = |member: &TestMember| MemberRecord {
        addresses: vec!["127.0.0.1:1".into()],
        ..member.record(Wants::Auto)
    };
    for member in [&one, &two, &open] {
        member.network.peer_table.update(vec![
            closed(&one),
            closed(&two),
            open.record(Wants::Worker),
        ]);
        member.network.connect_ahead();
    }
    let takes = |from: &TestMember, to, path| {
        from.network.reaches(MemberId(to)) && from.network.paths.to(MemberId(to)) == path
    };
    until("the worker calls back", || takes(&open, 1, Path::Callback)).await;
    until("the worker relays", || {
        takes(&one, 2, Path::Relay(MemberId(3)))
    })
    .await;
    let mut bulk = one.network.connect(MemberId(2), BULK).await.unwrap();
    bulk.write_all(b"GET /status HTTP/1.1\r\nHost: member\r\n\r\n")
        .await
        .unwrap();
    bulk.flush().await.unwrap();
    let mut answer = [0; 12];
    bulk.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 503", "its node is not there yet");

    one.network.peer_table.update(vec![two.record(Wants::Auto)]);
    until("the direct path is taken", || takes(&one, 2, Path::Direct)).await;
    assert_eq!(
        one.network.lost_at(MemberId(2)),
        None,
        "the change of the path was no loss"
    );

    open.network
        .peer_table
        .update(vec![one.record(Wants::Removed)]);
    open.network
        .peer_table
        .set_group(vec![MemberId(2), MemberId(3)]);
    let mut carrier = one
        .network
        .connect_directly(MemberId(3), PATH)
        .await
        .unwrap();
    let _ = frame::greet(&mut carrier, &serde_json::json!({"RelayTo": 2})).await;
    frame::greeting::<serde_json::Value>(&mut carrier)
        .await
        .expect_err("a removed member gets no relay");
}

/// Collects the messages of a member's volume links.
#[derive(Debug)]
struct Inbox {
    messages: mpsc::UnboundedSender<bytes::Bytes>,
    changed: Notify,
}

impl LinkHandler for Inbox {
    fn received(&self, _from: MemberId, _volume: &str, message: bytes::Bytes) {
        self.messages.send(message).unwrap();
    }

    fn buffer(&self, _volume: &str, _length: usize) -> Option<Vec<u8>> {
        None
    }

    fn links_changed(&self) {
        self.changed.notify_one();
    }
}

/// A member's volume link to one other member.
struct TestLink {
    links: Arc<VolumeLinks>,
    other: MemberId,
    inbox: Arc<Inbox>,
    messages: mpsc::UnboundedReceiver<bytes::Bytes>,
}

impl TestLink {
    fn open(member: &TestMember, other: &TestMember) -> Self {
        let peers = Arc::new(Peers::default());
        peers.connect(Arc::clone(&member.network));
        let (sender, messages) = mpsc::unbounded_channel();
        let inbox = Arc::new(Inbox {
            messages: sender,
            changed: Notify::new(),
        });
        let handler = Arc::<Inbox>::downgrade(&inbox);
        let links = VolumeLinks::open(member.network.me, peers, Handle::current(), handler);
        let other = other.network.me;
        links.keep(&[other].into());
        Self {
            links,
            other,
            inbox,
            messages,
        }
    }

    async fn until(&self, is_up: bool) {
        while self.links.is_up(self.other) != is_up {
            self.inbox.changed.notified().await;
        }
    }
}

#[tokio::test]
async fn full_members_exchange_the_messages_of_volumes_while_both_want_a_link() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let one = member(1, &ca).await;
    let other = member(2, &ca).await;
    for member in [&one, &other] {
        let list = vec![one.record(Wants::Auto), other.record(Wants::Auto)];
        member.network.peer_table.update(list);
    }
    let mut dialer = TestLink::open(&one, &other);
    let mut acceptor = TestLink::open(&other, &one);
    dialer.until(true).await;
    acceptor.until(true).await;
    let long = bytes::Bytes::from(vec![7; 1 << 20]);
    let send = |link: &TestLink, message: bytes::Bytes| {
        let links = &link.links;
        links.send(link.other, "v", Traffic::Bulk, message.into())
    };
    assert!(send(&dialer, long.clone()).is_some());
    assert!(send(&acceptor, "reply".into()).is_some());
    assert!(acceptor.messages.recv().await.unwrap() == long);
    assert_eq!(dialer.messages.recv().await.unwrap(), "reply");
    for message in ["short".into(), long] {
        let unsent = send(&dialer, message.clone()).unwrap();
        let sending = std::thread::spawn(|| unsent.send_directly());
        assert!(acceptor.messages.recv().await.unwrap() == message);
        sending.join().unwrap();
    }
    // A message that is still unsent does not keep the connection open.
    let _unsent = send(&acceptor, "late".into());
    acceptor.links.keep(&[].into());
    dialer.until(false).await;
    assert!(send(&dialer, "lost".into()).is_none());
}

#[tokio::test]
async fn a_member_does_not_search_for_a_namesake_at_its_own_address() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let searching = member(1, &ca).await;
    let network = &searching.network;
    let own_port = searching.address.port();
    let finds_on_loopback = async |id, port: u16| {
        network.peer_table.update(vec![MemberRecord {
            id,
            name: "localhost".into(),
            addresses: vec![format!("127.0.0.9:{port}")],
            wants: Wants::Auto,
            identity: "a missing member's key".into(),
        }]);
        network.link(id).unwrap();
        crate::search::look_up(network, id, own_port).await;
        let addresses = network.peer_table.addresses(id);
        addresses.contains(&format!("127.0.0.1:{port}"))
    };
    assert!(!finds_on_loopback(MemberId(2), own_port).await);
    // At another port, it may be a second member on this machine.
    assert!(finds_on_loopback(MemberId(3), 9).await);
}

#[tokio::test]
async fn a_worker_gets_no_link_for_volumes() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let worker = member(1, &ca).await;
    let full = member(2, &ca).await;
    for member in [&worker, &full] {
        let list = vec![worker.record(Wants::Worker), full.record(Wants::Auto)];
        member.network.peer_table.update(list);
    }
    let _waiting = TestLink::open(&full, &worker);
    let mut stream = worker.network.connect(MemberId(2), VOLUMES).await.unwrap();
    // A member that takes the connection begins with a keepalive.
    stream.read_u32().await.unwrap_err();
}

#[tokio::test]
#[ignore = "slow; run `cargo test --workspace --tests -- --ignored`"]
async fn a_silent_link_for_volumes_stays_up_while_the_control_connection_works() {
    let ca = CertificateAuthority::generate("coracle-peer-ca").unwrap();
    let busy = member(1, &ca).await;
    let other = member(2, &ca).await;
    for member in [&busy, &other] {
        let list = vec![busy.record(Wants::Auto), other.record(Wants::Auto)];
        member.network.peer_table.update(list);
    }
    other.network.link(MemberId(1));
    let link = TestLink::open(&other, &busy);
    let mut stream = busy.network.connect(MemberId(2), VOLUMES).await.unwrap();
    frame::write(&mut stream, &[]).await.unwrap();
    stream.flush().await.unwrap();
    // These keepalives take longer than the silence that shows an absent member.
    for _ in 0..5 {
        assert_eq!(stream.read_u32().await.unwrap(), 0);
    }
    assert!(link.links.is_up(link.other));
    busy.network.shutdown.cancel();
    link.until(false).await;
}
