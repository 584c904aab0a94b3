//! Watches of a member, as a client has them.

use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::proto::mvccpb::{Event, event::EventType};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::Streaming;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use crate::support::{Member, WAIT_TIMEOUT};

/// A stream of watches.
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
        Self {
            requests,
            responses: opened.into_inner(),
        }
    }

    pub async fn send(&self, union: RequestUnion) {
        let request = pb::WatchRequest {
            request_union: Some(union),
        };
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

    /// The next so many events, as (revision, key, whether it was deleted).
    pub async fn next_events(&mut self, count: usize) -> Vec<(i64, String, bool)> {
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(
                self.next_response()
                    .await
                    .events
                    .into_iter()
                    .map(summarize_event),
            );
        }
        events
    }
}

/// What an event says: its revision, the key, and whether that was deleted.
pub fn summarize_event(event: Event) -> (i64, String, bool) {
    let deleted = event.r#type() == EventType::Delete;
    let kv = event.kv.unwrap();
    (kv.mod_revision, String::from_utf8(kv.key).unwrap(), deleted)
}
