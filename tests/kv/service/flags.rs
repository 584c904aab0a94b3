//! Server flags that change the responses to clients.

use std::time::Duration;

use netpipe_store::proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::server::{Etcd35, Netpipe, ServerProgram, TestKvServer};

const FLAGS: [&str; 4] = [
    "--max-txn-ops=1024",
    "--max-request-bytes=3145728",
    "--heartbeat-interval=250",
    "--election-timeout=5000",
];

fn put(bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: "k".into(), value: vec![b'v'; bytes], ..pb::PutRequest::default() }
}

fn txn(ops: usize) -> pb::TxnRequest {
    let put =
        |number| pb::PutRequest { key: format!("k{number}").into(), ..pb::PutRequest::default() };
    let op =
        |number| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(number))) };
    pb::TxnRequest { success: (0..ops).map(op).collect(), ..pb::TxnRequest::default() }
}

fn told<T>(answer: Result<T, Status>) -> String {
    match answer {
        Ok(_) => "done".into(),
        Err(status) => format!("{:?} {}", status.code(), status.message()),
    }
}

async fn answers(program: ServerProgram) -> Vec<String> {
    let server = TestKvServer::start_with_options(program, FLAGS);
    let url = server.client.clone();
    let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
    let mut kv = KvClient::new(channel.clone());
    let mut answers = Vec::new();
    for ops in [200, 1024, 1025] {
        answers.push(told(kv.txn(txn(ops)).await));
    }
    for bytes in [2_000_000, 3_000_000, 3_200_000, 4_000_000] {
        answers.push(told(kv.put(put(bytes)).await));
    }
    for bytes in [2_000_000, 3_200_000] {
        let mut large = put(0);
        large.key = vec![b'k'; bytes];
        answers.push(told(kv.put(large).await));
    }
    let role = pb::AuthRoleAddRequest { name: "r".repeat(3_200_000) };
    answers.push(told(AuthClient::new(channel.clone()).role_add(role).await));
    let lease = pb::LeaseGrantRequest { ttl: 5, id: 0 };
    let lease = LeaseClient::new(channel.clone()).lease_grant(lease).await;
    answers.push(format!("TTL {}", lease.unwrap().into_inner().ttl));
    for service in ["", "etcdserverpb.KV"] {
        let service = service.into();
        let health = HealthClient::new(channel.clone())
            .check(Request::new(HealthCheckRequest { service }))
            .await;
        answers.push(match health {
            Ok(health) => format!("{:?}", health.into_inner().status()),
            Err(status) => format!("{:?}", status.code()),
        });
    }
    answers
}

/// A server's responses once its quota is exhausted.
async fn filled(program: ServerProgram) -> Vec<String> {
    let server = TestKvServer::start_with_options(program, ["--quota-backend-bytes=8000000"]);
    let url = server.client.clone();
    let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
    let mut kv = KvClient::new(channel.clone());
    let refused = loop {
        if let Err(status) = kv.put(put(500_000)).await {
            break status;
        }
    };
    let mut answers = vec![told::<()>(Err(refused)), told(kv.put(put(1)).await)];
    let delete = pb::DeleteRangeRequest { key: "k".into(), ..pb::DeleteRangeRequest::default() };
    answers.push(told(kv.delete_range(delete).await));
    let mut maintenance = MaintenanceClient::new(channel);
    let alarms = maintenance.alarm(pb::AlarmRequest::default()).await;
    let alarms = alarms.unwrap().into_inner().alarms;
    answers.extend(alarms.iter().map(|alarm| format!("{:?}", alarm.alarm())));
    answers
}

#[tokio::test]
async fn full_store_raises_nospace_and_still_allows_deletes() {
    let (ours, theirs) = tokio::join!(filled(Netpipe), filled(Etcd35));
    assert_eq!(ours, theirs);
    assert_eq!(ours.last().unwrap(), "Nospace");
}

#[tokio::test]
async fn idle_watch_gets_progress_notifications() {
    for program in [Netpipe, Etcd35] {
        let flag = "--experimental-watch-progress-notify-interval=200ms";
        let server = TestKvServer::start_with_options(program, [flag]);
        let url = server.client.clone();
        let channel = Channel::from_shared(url).unwrap().connect().await.unwrap();
        let create = pb::WatchCreateRequest {
            key: "k".into(),
            progress_notify: true,
            watch_id: 7,
            ..pb::WatchCreateRequest::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let watch = WatchClient::new(channel).watch(requests).await;
        let mut watch = watch.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        for _ in 0..2 {
            let next = tokio::time::timeout(Duration::from_secs(30), watch.message());
            let told = next.await.unwrap().unwrap().unwrap();
            let revision = told.header.unwrap().revision;
            assert_eq!((told.watch_id, told.events.len(), revision), (7, 0, 1));
        }
    }
}

#[tokio::test]
async fn limit_flags_take_effect_as_in_etcd() {
    let (ours, theirs) = tokio::join!(answers(Netpipe), answers(Etcd35));
    assert_eq!(ours, theirs);
    assert_eq!(ours[1], "done");
    assert!(ours.contains(&"TTL 8".to_owned()), "{ours:?}");
}

#[test]
fn a_retention_may_have_more_seconds_than_fit_32_bits() {
    let mut server =
        TestKvServer::start_with_options(Netpipe, ["--auto-compaction-retention=1193047"]);
    assert!(server.is_serving());
}
