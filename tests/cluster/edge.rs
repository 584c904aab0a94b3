//! A member's client port under abuse: too many clients, silent ones, and ones that send garbage or
//! never read.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use netpipe_store::proto::etcdserverpb as pb;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::{self, header};
use tonic::codegen::{Service as _, tokio_stream};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Status, Streaming};

use crate::checkout;
use crate::server::free_loopback_addresses;
use crate::support::{Cluster, WAIT_TIMEOUT, until};

/// Opens up to `count` connections that send nothing. Stops at the first that fails.
fn silent(url: &str, count: usize) -> Vec<TcpStream> {
    let address = url.split_once("://").unwrap().1.parse().unwrap();
    // While the backlog is full, the kernel tries again after 1, 3, 7 and 15 seconds.
    let connect = |_| TcpStream::connect_timeout(&address, Duration::from_secs(20)).ok();
    (0..count).map_while(connect).collect()
}

async fn connected(url: &str) -> Channel {
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    endpoint.connect().await.unwrap()
}

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![b'x'; bytes], ..Default::default() }
}

/// A stream that watches all keys.
async fn watch(channel: &Channel, needs_leader: bool) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: vec![0], range_end: vec![0], ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let request = led(endless(create), needs_leader);
    let mut stream = WatchClient::new(channel.clone())
        .max_decoding_message_size(usize::MAX)
        .watch(request)
        .await
        .unwrap()
        .into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);
    stream
}

/// A request stream that sends `first`, and then stays open in silence.
fn endless<T: Send + 'static>(
    first: T,
) -> impl tokio_stream::Stream<Item = T> + Send + Unpin + 'static {
    let rest = tokio_stream::pending();
    tokio_stream::StreamExt::chain(tokio_stream::once(first), rest)
}

/// Builds a request that, with `needs_leader`, fails if there is no leader.
fn led<T>(message: T, needs_leader: bool) -> Request<T> {
    let mut request = Request::new(message);
    if needs_leader {
        let metadata = request.metadata_mut();
        metadata.insert("hasleader", "true".parse().unwrap());
    }
    request
}

#[tokio::test]
async fn clients_cannot_exhaust_the_file_descriptors() {
    let mut cluster = Cluster::new(1);
    cluster.members[0].prefix = ["prlimit", "--nofile=300"].map(Into::into).into();
    cluster.start_all();
    cluster.wait_ready().await;
    let url = cluster.members[0].client.clone();
    let mut kv = KvClient::new(connected(&url).await);
    let idle = silent(&url, 400);
    // The member can still create new log files.
    for number in 0..8 {
        kv.put(put(&format!("k{number}"), 1 << 20)).await.unwrap();
    }
    drop(idle);
    assert_eq!(cluster.members[0].count_keys().await.unwrap(), 8);
}

#[tokio::test]
async fn stalled_tls_handshakes_do_not_block_other_clients() {
    // The test itself needs as many file descriptors.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let mut cluster = Cluster::new(1);
    let certs = cluster.path("certs");
    let url = cluster.members[0].client.replace("http:", "https:");
    let host = url["https://".len()..].split(':').next().unwrap();
    let made = Command::new(checkout::netpipe_binary())
        .args(["kv", "certs", certs.to_str().unwrap(), "--host", host])
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let file = |name: &str| certs.join(name).display().to_string();
    let (cert, key) = (file("server.crt"), file("server.key"));
    cluster.members[0].client = url.clone();
    cluster.start_member(0, &["--cert-file", &cert, "--key-file", &key]);
    cluster.wait_ready().await;
    let silent = silent(&url, 1500);
    assert_eq!(silent.len(), 1500);
    let ca = Certificate::from_pem(std::fs::read(certs.join("ca.crt")).unwrap());
    let endpoint = Endpoint::from_shared(url).unwrap();
    let endpoint = endpoint.tls_config(ClientTlsConfig::new().ca_certificate(ca)).unwrap();
    // The member drops a silent connection after ten seconds, so this must be faster.
    let served = timeout(Duration::from_secs(8), async {
        let mut kv = KvClient::new(endpoint.connect().await.unwrap());
        kv.put(put("k", 1)).await.unwrap();
    });
    served.await.unwrap();
}

#[tokio::test]
async fn streams_that_need_a_leader_end_without_one() {
    let cluster = Cluster::start_with_fast_elections().await;
    let channel = connected(&cluster.members[0].client).await;
    let mut needs = watch(&channel, true).await;
    let mut other = watch(&channel, false).await;
    let first = pb::LeaseKeepAliveRequest { id: 1 };
    let mut leases = LeaseClient::new(channel)
        .lease_keep_alive(led(endless(first), true))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(leases.message().await.unwrap().unwrap().ttl, 0);
    for member in &cluster.members[1..] {
        member.send_signal(Signal::SIGSTOP);
    }
    let ended = |status: Status| {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    };
    ended(timeout(WAIT_TIMEOUT, needs.message()).await.unwrap().unwrap_err());
    ended(timeout(WAIT_TIMEOUT, leases.message()).await.unwrap().unwrap_err());
    // A watch that did not require a leader waits for the next one.
    for member in &cluster.members[1..] {
        member.send_signal(Signal::SIGCONT);
    }
    cluster.leader().await;
    until("a change", || async { cluster.members[0].put("k", "v").await.ok() }).await;
    let next = timeout(WAIT_TIMEOUT, other.message()).await.unwrap();
    assert_eq!(next.unwrap().unwrap().events.len(), 1);
}

#[tokio::test]
async fn etcd_data_directory_is_refused_with_a_hint() {
    let mut cluster = Cluster::new(1);
    let data = cluster.members[0].data.clone();
    std::fs::create_dir_all(data.join("member/snap")).unwrap();
    cluster.start_all();
    assert!(!cluster.members[0].wait_for_exit().success());
    let log = cluster.members[0].read_log();
    assert!(log.contains("is etcd's"), "{log}");
    assert!(log.contains("netpipe kv snapshot restore"), "{log}");
    assert_eq!(std::fs::read_dir(&data).unwrap().count(), 1);
}

#[tokio::test]
async fn metrics_and_health_have_a_port_of_their_own() {
    let mut cluster = Cluster::new(1);
    let metrics = free_loopback_addresses(1)[0].to_string();
    cluster.start_member(0, &["--listen-metrics", &format!("http://{metrics}")]);
    cluster.wait_ready().await;
    let ask = |path: &str| {
        let mut stream = TcpStream::connect(&metrics).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    assert!(ask("/health").contains(r#"{"health":"true""#));
    assert!(ask("/metrics").contains("etcd_server_has_leader 1"));
    // etcd does not serve these paths on this port either.
    for path in ["/version", "/v3/kv/range"] {
        assert!(ask(path).starts_with("HTTP/1.1 404"), "{path}");
    }
}

#[tokio::test]
async fn malformed_requests_are_refused_without_affecting_other_clients() {
    let cluster = Cluster::start_new(1).await;
    let url = &cluster.members[0].client;
    let mut kv = KvClient::new(connected(url).await);
    for (body, code) in [
        // An invalid wire type; a message that ends within a field; and one of 2 GB.
        ("\0\0\0\0\u{2}\u{f}\u{f}", Code::Internal),
        ("\0\0\0\0\u{2}\n\u{7f}", Code::Internal),
        ("\0\u{7f}\u{7f}\u{7f}\u{7f}", Code::ResourceExhausted),
    ] {
        let request = http::Request::post(format!("{url}/etcdserverpb.KV/Put"))
            .header(header::CONTENT_TYPE, "application/grpc")
            .body(Body::new(body.to_owned()))
            .unwrap();
        let mut channel = connected(url).await;
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
        let answer = channel.call(request).await.unwrap();
        let status = Status::from_header_map(answer.headers()).unwrap();
        assert_eq!(status.code(), code, "{body:?}: {status}");
        kv.put(put("k", 1)).await.unwrap();
    }
    for bytes in [&[0xff; 4096][..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff"] {
        let mut stream = silent(url, 1).remove(0);
        stream.write_all(bytes).unwrap();
        kv.put(put("k", 1)).await.unwrap();
    }
}

#[tokio::test]
async fn unknown_protobuf_fields_are_ignored() {
    let cluster = Cluster::start_new(1).await;
    let url = &cluster.members[0].client;
    // The key `k`, and an unknown field 15.
    let body = "\0\0\0\0\u{5}\n\u{1}kx\u{1}".to_owned();
    let request = http::Request::post(format!("{url}/etcdserverpb.KV/Put"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .body(Body::new(body))
        .unwrap();
    let mut channel = connected(url).await;
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let answer = channel.call(request).await.unwrap();
    let refused = Status::from_header_map(answer.headers());
    assert!(refused.is_none(), "{refused:?}");
    assert_eq!(cluster.members[0].get("k").await.unwrap().as_deref(), Some(""));
}

#[tokio::test]
async fn ten_thousand_idle_connections_do_not_block_a_client() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let cluster = Cluster::start_new(1).await;
    let url = &cluster.members[0].client;
    let idle = silent(url, 10_000);
    assert_eq!(idle.len(), 10_000);
    let mut kv = KvClient::new(connected(url).await);
    kv.put(put("k", 1)).await.unwrap();
    assert_eq!(cluster.members[0].count_keys().await.unwrap(), 1);
}

#[tokio::test]
async fn unread_watch_does_not_block_other_clients() {
    const CHANGES: usize = 12;
    let cluster = Cluster::start_new(1).await;
    let url = &cluster.members[0].client;
    let mut deaf = watch(&connected(url).await, false).await;
    let mut other = watch(&connected(url).await, false).await;
    let mut kv = KvClient::new(connected(url).await);
    // Write more than the buffers on the way can hold.
    for number in 0..CHANGES {
        kv.put(put(&format!("k{number}"), 1 << 20)).await.unwrap();
        let next = timeout(WAIT_TIMEOUT, other.message()).await.unwrap();
        assert_eq!(next.unwrap().unwrap().events.len(), 1);
    }
    // The slow client loses no event.
    let mut events = 0;
    while events < CHANGES {
        let next = timeout(WAIT_TIMEOUT, deaf.message()).await.unwrap();
        events += next.unwrap().unwrap().events.len();
    }
    assert_eq!(events, CHANGES);
}

#[tokio::test]
async fn flag_takes_effect_or_is_logged_as_ignored() {
    let mut cluster = Cluster::new(1);
    let member = &mut cluster.members[0];
    member.start(|command| {
        command.env_remove("NETPIPE_LOG");
        command.args(["--log-level=info", "--warning-apply-duration=1h"])
    });
    member.wait_ready().await;
    let note = "--warning-apply-duration has no effect here";
    assert!(member.read_log().contains(note), "{}", member.read_log());
    let mut stranger = silent(&member.peer, 1).remove(0);
    stranger.write_all(&[0xff; 4096]).unwrap();
    until("what is traced", || async {
        let log = member.read_log();
        log.contains("a connection of a member ended").then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_leader_measures_round_trips_to_its_peers() {
    let cluster = Cluster::start_new(3).await;
    until("a round trip is measured", || async {
        let leader = &cluster.members[cluster.leader().await];
        let mut stream = TcpStream::connect(leader.address()).unwrap();
        let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();

        let mut metrics = String::new();
        stream.read_to_string(&mut metrics).unwrap();
        assert!(metrics.contains("etcd_server_has_leader"), "{metrics}");
        metrics.find("etcd_network_peer_round_trip_time_seconds_count{")
    })
    .await;
}
