//! Tests of the peer client and server together, over real sockets.

use std::io::Read as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use openraft::network::{RPCOption, RaftNetworkFactory as _, RaftNetworkV2 as _};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::testing::log_id;
use openraft::{Raft, Vote};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};

use super::client::PeerConnectionPurpose;
use super::messages::{PeerHello, PeerHelloResponse, VoteMessage};
use super::raft_network::RaftClientFactory;
use super::{
    PeerConnectionPool, PeerRequest, PeerRequestHandler, PeerResponse, frame, serve_peers,
};
use crate::certs::{self, CertGenerationOptions};
use crate::state_machine::StateMachine;
use crate::tls::{ConnectionListener, PeerConnector, ReloadingTls, TlsEndpointConfig};
use crate::{MemberId, RaftMember, TypeConfig};

const CLUSTER_ID: u64 = 7;
const CLIENT_MEMBER_ID: MemberId = 1;
const SERVER_MEMBER_ID: MemberId = 2;

/// A request handler that replaces its trusted CA between a request and the response.
#[derive(Clone)]
struct CaRotatingHandler {
    tls: Arc<ReloadingTls>,
    trusted_ca_path: PathBuf,
    new_ca_path: PathBuf,
}

impl PeerRequestHandler for CaRotatingHandler {
    fn raft(&self) -> &Raft<TypeConfig, StateMachine> {
        panic!("a question needs no log")
    }

    fn state_machine(&self) -> &StateMachine {
        panic!("a question needs no state")
    }

    fn member_and_cluster_id(&self) -> (MemberId, u64) {
        (SERVER_MEMBER_ID, CLUSTER_ID)
    }

    fn is_peer_allowed(&self, _: MemberId) -> bool {
        true
    }

    fn has_log_space(&self) -> bool {
        true
    }

    fn record_leader_contact(&self) {}

    async fn handle_request(&self, _: MemberId, _: PeerRequest) -> PeerResponse {
        // Yield so that the connection is already waiting for its next frame, as during a snapshot
        // installation.
        tokio::task::yield_now().await;
        std::fs::rename(&self.new_ca_path, &self.trusted_ca_path).unwrap();
        drop(self.tls.reload_and_get_server_config());
        PeerResponse::Done
    }
}

fn create_peer_certs(directory: &Path) -> TlsEndpointConfig {
    let options = CertGenerationOptions {
        directory: directory.to_owned(),
        hosts: Vec::new(),
        users: Vec::new(),
        days: 1,
        force: false,
    };
    certs::create_certificates(&options).unwrap();
    TlsEndpointConfig {
        cert: directory.join("peer.crt"),
        key: directory.join("peer.key"),
        trusted_ca: Some(directory.join("ca.crt")),
        ..TlsEndpointConfig::default()
    }
}

/// Checks that the server closes a connection on which it cannot respond. Otherwise the sender of a
/// snapshot, which waits without a timeout, would hang.
#[tokio::test]
async fn a_connection_ends_when_a_new_ca_keeps_an_answer_back() {
    let [old_dir, new_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let files = create_peer_certs(old_dir.path());
    let new_files = create_peer_certs(new_dir.path());
    let member = CaRotatingHandler {
        tls: ReloadingTls::load(files.clone()).unwrap(),
        trusted_ca_path: files.trusted_ca.clone().unwrap(),
        new_ca_path: new_files.trusted_ca.unwrap(),
    };
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("https://{}", tcp.local_addr().unwrap());
    let listener = ConnectionListener::new(tcp, Some(Arc::clone(&member.tls)));
    tokio::spawn(serve_peers(member, listener));

    let connector = PeerConnector::new(Some(ReloadingTls::load(files).unwrap()));
    let peers = Arc::new(PeerConnectionPool::new(connector, CLUSTER_ID, CLIENT_MEMBER_ID));
    peers.set_peer_urls(SERVER_MEMBER_ID, &[url]);
    let connection =
        peers.get_or_connect(SERVER_MEMBER_ID, PeerConnectionPurpose::Snapshot).await.unwrap();

    let mut stream = connection.open_stream();
    stream.send(frame::PeerFrameKind::Request, &PeerRequest::ListMembers).await.unwrap();

    let response =
        tokio::time::timeout(Duration::from_secs(20), stream.receive::<PeerResponse>()).await;
    let error = response.expect("the connection stays open").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

/// Checks that a rejected connection is closed without waiting for the handshake's timeout. An
/// older, silent connection serves as the clock: it stays open until that timeout.
#[tokio::test]
async fn a_rejected_connection_is_closed_before_the_handshake_timeout() {
    // The handler gets no request, so it never replaces its CA.
    let directory = tempfile::tempdir().unwrap();
    let member = CaRotatingHandler {
        tls: ReloadingTls::load(create_peer_certs(directory.path())).unwrap(),
        trusted_ca_path: PathBuf::new(),
        new_ca_path: PathBuf::new(),
    };
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    tokio::spawn(serve_peers(member, ConnectionListener::new(tcp, None)));

    let silent = TcpStream::connect(address).await.unwrap();
    let mut rejected = TcpStream::connect(address).await.unwrap();
    let hello = PeerHello::new(CLUSTER_ID + 1, CLIENT_MEMBER_ID, SERVER_MEMBER_ID);
    let hello_frame = frame::encode(frame::PeerFrameKind::Hello, 0, &hello).unwrap();
    rejected.write_all(&hello_frame).await.unwrap();

    let receive_until_closed = async {
        let mut responses: Vec<PeerHelloResponse> = Vec::new();
        let max_bytes = frame::MAX_HANDSHAKE_BODY_BYTES;
        while let Some(response) = frame::receive(&mut rejected, max_bytes).await.unwrap() {
            responses.push(response.decode_body().unwrap());
        }
        responses
    };
    let responses = tokio::time::timeout(Duration::from_secs(20), receive_until_closed)
        .await
        .expect("the rejected connection stays open");
    assert!(matches!(responses[..], [PeerHelloResponse::No(_)]));

    // The socket from `into_std` is still non-blocking.
    let read_result = silent.into_std().unwrap().read(&mut [0]);
    let error = read_result.expect_err("the silent connection was closed first");
    assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
}

#[tokio::test]
async fn the_scheme_of_a_peer_url_decides_on_tls() {
    let directory = tempfile::tempdir().unwrap();
    let tls = ReloadingTls::load(create_peer_certs(directory.path())).unwrap();
    let member = CaRotatingHandler {
        tls: Arc::clone(&tls),
        trusted_ca_path: PathBuf::new(),
        new_ca_path: PathBuf::new(),
    };
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    tokio::spawn(serve_peers(member, ConnectionListener::new(tcp, None)));

    let connect = async |tls, scheme| {
        let peers = PeerConnectionPool::new(PeerConnector::new(tls), CLUSTER_ID, CLIENT_MEMBER_ID);
        peers.set_peer_urls(SERVER_MEMBER_ID, &[format!("{scheme}://{address}")]);
        Arc::new(peers).get_or_connect(SERVER_MEMBER_ID, PeerConnectionPurpose::Control).await
    };
    connect(Some(tls), "http").await.unwrap();
    let error = connect(None, "https").await.unwrap_err();
    assert!(format!("{error:?}").contains("there is no certificate"), "{error:?}");
}

#[test]
fn a_vote_request_has_the_bytes_of_earlier_releases() {
    let leader = Vote::new_committed(4, 9);
    for (leadership_transfer_from, flag) in [(None, 0), (Some(leader), 1)] {
        let request = VoteRequest::<TypeConfig> {
            vote: Vote::new(5, 2),
            last_log_id: Some(log_id::<TypeConfig>(4, 9, 77)),
            leadership_transfer_from,
        };
        let bytes = [5, 1, 2, 0, 1, 4, 77, flag];
        let sent = postcard::to_vec(&VoteMessage::from(request.clone())).unwrap();
        assert_eq!(sent, bytes);

        let receive = || frame::decode_body::<VoteMessage>(&bytes).unwrap();
        assert_eq!(receive().into_request(leader), request);
        // The voter follows another leader than the one that has handed over.
        let other = receive().into_request(Vote::new_committed(3, 8));
        assert_eq!(other.leadership_transfer_from, None);
    }
}

#[tokio::test]
async fn an_unanswered_heartbeat_does_not_hold_up_the_next() {
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let follower = RaftMember {
        peer_urls: vec![format!("http://{}", tcp.local_addr().unwrap())],
        ..RaftMember::default()
    };
    let accept_and_stay_silent = async {
        let (mut socket, _) = tcp.accept().await.unwrap();
        let yes = PeerHelloResponse::Yes(SERVER_MEMBER_ID);
        let yes = frame::encode(frame::PeerFrameKind::Hello, 0, &yes).unwrap();
        socket.write_all(&yes).await.unwrap();
        socket
    };

    let peers = PeerConnectionPool::new(PeerConnector::new(None), CLUSTER_ID, CLIENT_MEMBER_ID);
    let mut client =
        RaftClientFactory(Arc::new(peers)).new_heartbeat_client(SERVER_MEMBER_ID, &follower).await;
    let heartbeat = futures_util::stream::iter([AppendEntriesRequest {
        vote: Vote::new_committed(1, CLIENT_MEMBER_ID),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    }]);
    let send = client.stream_append(heartbeat, RPCOption::new(Duration::from_millis(10)));
    let (_socket, responses) = tokio::join!(accept_and_stay_silent, send);

    // The much longer timeout for entries would yield an error.
    assert!(responses.unwrap().next().await.is_none());
}
