//! A member's watches, as a client sees them.

use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::proto::mvccpb::{Event, event::EventType};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Streaming;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use crate::support::{Cluster, Member, WAIT_TIMEOUT};

pub struct TestWatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl TestWatchStream {
    pub async fn open(member: &Member) -> Self {
        let (requests, asked) = mpsc::channel(16);
        let stream = ReceiverStream::new(asked);
        let client = WatchClient::new(member.channel());
        let mut client = client.max_decoding_message_size(usize::MAX);
        let opened = client.watch(stream).await.unwrap();
        Self { requests, responses: opened.into_inner() }
    }

    pub async fn send(&self, union: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(union) };
        self.requests.send(request).await.unwrap();
    }

    /// Watches all keys from a revision on.
    pub async fn watch_all_from(member: &Member, revision: i64) -> Self {
        let mut watches = Self::open(member).await;
        let create = pb::WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: revision,
            ..Default::default()
        };
        watches.send(RequestUnion::CreateRequest(create)).await;
        assert!(watches.next_response().await.created);
        watches
    }

    pub async fn next_response(&mut self) -> pb::WatchResponse {
        let next = tokio::time::timeout(WAIT_TIMEOUT, self.responses.message());
        next.await.expect("it says nothing").unwrap().unwrap()
    }

    /// The next `count` events, as (revision, key, whether it was deleted).
    pub async fn next_events(&mut self, count: usize) -> Vec<(i64, String, bool)> {
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(self.next_response().await.events.into_iter().map(summarize_event));
        }
        events
    }
}

pub fn summarize_event(event: Event) -> (i64, String, bool) {
    let deleted = event.r#type() == EventType::Delete;
    let kv = event.kv.unwrap();
    (kv.mod_revision, String::from_utf8(kv.key).unwrap(), deleted)
}

/// Creates and cancels a watch, and requests one that the member rejects, `rounds` times.
async fn cancel_and_fail_watches(mut stream: TestWatchStream, rounds: i64) {
    for watch_id in 1..=rounds {
        let create = |start_revision| {
            RequestUnion::CreateRequest(pb::WatchCreateRequest {
                key: "unchanged".into(),
                watch_id,
                start_revision,
                ..Default::default()
            })
        };
        let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
        let rejected = create(-1);
        for request in [create(0), cancel, rejected] {
            stream.send(request).await;
        }

        let mut cancellations = 0;
        while cancellations < 2 {
            cancellations += i32::from(stream.next_response().await.canceled);
        }
    }
}

/// A write locks the state machine and then each stream that watches its key. A stream's own
/// requests must not take these locks in the opposite order.
#[tokio::test]
async fn watches_are_canceled_and_rejected_during_writes() {
    let cluster = Cluster::start_new(1).await;
    let member = &cluster.members[0];

    // The first connections share a thread with the writes, so only the later ones can deadlock.
    let mut clients = JoinSet::new();
    for _ in 0..16 {
        let stream = TestWatchStream::watch_all_from(member, 0).await;
        clients.spawn(cancel_and_fail_watches(stream, 200));
    }

    let mut writers = JoinSet::<()>::new();
    for _ in 0..4 {
        let mut kv = member.kv_client();
        writers.spawn(async move {
            loop {
                let put = pb::PutRequest { key: "changing".into(), ..Default::default() };
                kv.put(put).await.unwrap();
            }
        });
    }

    clients.join_all().await;
    assert!(writers.try_join_next().is_none(), "a write has failed");
    member.put("last", "v").await.unwrap();
}
