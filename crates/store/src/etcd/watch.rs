//! Watches a range of keys in a shared store, an etcd or a cluster of `netpipe kv serve`.
//!
//! Each watch is one gRPC stream to one member. The stream requires that member to have a leader,
//! because one that is cut off from the others would just stay silent. A watch does not reconnect:
//! after an error, the caller opens a new one, which goes to the next member if this one has
//! failed.
//!
//! `next_batch` blocks until there are events. A large response arrives in *fragments*, which are
//! joined here. Another thread can wake the watch to learn how current it is. The watch then sends
//! a *progress request*, which the member answers with its revision and no events.

use std::sync::Arc;

use tokio::net::UnixDatagram;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::{EtcdConnection, EtcdKv, grpc_error, new_channel_with_first_request};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::mvccpb::event::EventType;
use crate::proto_convert::header_to_revision;
use crate::state::KvEvent;
use crate::watch::{KvWatch, WatchBatch, WatchWaker, WatchableKv};
use crate::{KeyRange, KeyValue, KvError, KvResult, Revision};

/// Wraps a message in a request that fails when the member has no leader, instead of waiting for
/// one.
pub fn request_requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let true_value = MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", true_value);
    request
}

type WatchStream = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

struct EtcdWatch {
    stream: WatchStream,
    /// Becomes readable when another thread wakes the watch.
    waker_socket: UnixDatagram,
    /// Whether the member answers a progress request only after sending all earlier events: see
    /// [`etcd_version_sends_progress_after_events`].
    can_request_progress: bool,
    /// The client that owns the runtime. It is declared last, so that the runtime outlives `stream`
    /// and `waker_socket`.
    kv: Arc<EtcdKv>,
}

impl WatchableKv for EtcdKv {
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        start_revision: Revision,
        waker: &WatchWaker,
    ) -> KvResult<Box<dyn KvWatch>> {
        let mut request = pb::WatchCreateRequest {
            key: range.key.clone(),
            range_end: range.end.clone(),
            start_revision,
            // Request progress notifications, so that a quiet watch can resume at a revision that
            // is not compacted yet.
            progress_notify: true,
            fragment: true,
            ..pb::WatchCreateRequest::default()
        };
        self.namespace.add_prefix_to_range(&mut request.key, &mut request.range_end)?;

        let waker_socket = waker.receiver.try_clone()?;
        let watch = self.block_on(async {
            let stream = self.create_watch_on_any_member(&request).await?;
            let mut maintenance = self.connection.maintenance();
            let status = maintenance.status(pb::StatusRequest {}).await;
            Ok(EtcdWatch {
                stream,
                waker_socket: UnixDatagram::from_std(waker_socket)?,
                can_request_progress: status.is_ok_and(|response| {
                    etcd_version_sends_progress_after_events(&response.get_ref().version)
                }),
                kv: Arc::clone(&self),
            })
        })?;
        Ok(Box::new(watch))
    }
}

impl EtcdKv {
    /// Creates the watch, trying each member at most once.
    async fn create_watch_on_any_member(
        &self,
        request: &pb::WatchCreateRequest,
    ) -> KvResult<WatchStream> {
        let mut attempts_left = self.connection.transport().member_count();
        loop {
            attempts_left -= 1;
            match self
                .connection
                .call_with_reauth(|connection| create_watch(connection, request))
                .await
            {
                Ok(stream) => return Ok(stream),
                Err(status) if attempts_left > 0 && grpc_error::is_member_unavailable(&status) => {}
                Err(status) => return Err(self.status_to_kv_error(&status)),
            }
        }
    }
}

/// Opens a stream, and waits until the member has created the watch.
async fn create_watch(
    connection: EtcdConnection,
    request: &pb::WatchCreateRequest,
) -> KvResult<WatchStream, Status> {
    let request_timeout = connection.transport().request_timeout();
    let creation = async {
        let (sender, requests) = new_channel_with_first_request(wrap_union_in_watch_request(
            RequestUnion::CreateRequest(request.clone()),
        ));
        // If this call fails, the transport switches to the next member by itself.
        let mut responses =
            connection.watch().watch(request_requiring_leader(requests)).await?.into_inner();
        // The first response only confirms that the watch was created.
        receive_response_or_fail_over(&connection, &mut responses).await?;
        Ok((sender, responses))
    };

    let Ok(result) = timeout(request_timeout, creation).await else {
        connection.transport().switch_to_next_member().await;
        let message = format!("no response within {request_timeout:?}");
        return Err(Status::deadline_exceeded(message));
    };
    result
}

/// Receives the next response. A cancelled or compacted watch becomes an error with etcd's message.
/// A broken stream is an error too, and switches to the next member.
async fn receive_response_or_fail_over(
    connection: &EtcdConnection,
    responses: &mut Streaming<pb::WatchResponse>,
) -> KvResult<pb::WatchResponse, Status> {
    let status = match responses.message().await {
        Ok(Some(response)) if response.compact_revision > 0 => {
            return Err(Status::out_of_range(KvError::Compacted.to_string()));
        }
        Ok(Some(response)) if response.canceled => {
            // etcd gives the reason as a Go error: `rpc error: code = … desc = TEXT`.
            let reason = response.cancel_reason.rsplit("desc = ").next();
            return Err(Status::aborted(reason.unwrap_or_default()));
        }
        Ok(Some(response)) => return Ok(response),
        Ok(None) => Status::unavailable("the server ended the watch"),
        Err(status) => status,
    };

    connection.transport().switch_to_next_member().await;
    Err(status)
}

fn wrap_union_in_watch_request(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(request) }
}

impl KvWatch for EtcdWatch {
    fn next_batch(&mut self) -> KvResult<WatchBatch> {
        let kv = &*self.kv;
        let (requests, responses) = &mut self.stream;
        let waker_socket = &self.waker_socket;
        let can_request_progress = self.can_request_progress;

        kv.block_on(async {
            let mut batch = WatchBatch::default();
            let mut byte = [0];
            loop {
                let response = tokio::select! {
                    response = receive_response_or_fail_over(&kv.connection, responses) => response,
                    // Handle a wake-up only between batches, never between the fragments of a
                    // response.
                    _ = waker_socket.recv(&mut byte), if batch.events.is_empty() => {
                        drain_wake_ups(waker_socket);
                        if can_request_progress {
                            request_progress(requests);
                        }
                        return Ok(batch);
                    }
                };
                let response = response.map_err(|status| kv.status_to_kv_error(&status))?;
                let events = response.events.into_iter().map(|event| convert_event(kv, event));
                batch.events.extend(events);

                if !response.fragment {
                    batch.revision =
                        revision_reached_by_event_batch(&batch.events, response.header.as_ref());
                    return Ok(batch);
                }
            }
        })
    }
}

fn drain_wake_ups(waker_socket: &UnixDatagram) {
    while waker_socket.try_recv(&mut [0]).is_ok() {}
}

/// Asks the member to report the watch's revision. The request is dropped if it cannot be queued.
fn request_progress(requests: &mpsc::Sender<pb::WatchRequest>) {
    let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    let _ = requests.try_send(wrap_union_in_watch_request(request));
}

/// Returns the revision that a batch reaches: that of its last event, or else the header's. When
/// past events are replayed, the header has the store's current revision, which may be later.
fn revision_reached_by_event_batch(
    events: &[KvEvent],
    header: Option<&pb::ResponseHeader>,
) -> Revision {
    match events.last() {
        Some(event) => event.kv.mod_revision,
        None => header_to_revision(header),
    }
}

fn convert_event(kv: &EtcdKv, event: crate::proto::mvccpb::Event) -> KvEvent {
    let is_put = event.r#type() == EventType::Put;
    let mut pair = KeyValue::from(event.kv.unwrap_or_default());
    kv.namespace.strip_key_prefix(&mut pair);
    let previous_version = None;
    if is_put {
        KvEvent::new_put(pair, previous_version)
    } else {
        KvEvent::new_delete(pair.key, pair.mod_revision, previous_version)
    }
}

/// Returns whether this etcd version answers a progress request only after sending all events up to
/// the reported revision. Before 3.4.31 and 3.5.13, the response can overtake events, or never
/// arrive.
fn etcd_version_sends_progress_after_events(version: &str) -> bool {
    let numbers = version.split(['.', '-']).map_while(|part| part.parse().ok());
    match numbers.collect::<Vec<u32>>()[..] {
        [3, 4, patch, ..] => patch >= 31,
        [3, 5, patch, ..] => patch >= 13,
        [major, minor, ..] => (major, minor) > (3, 5),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::etcd_version_sends_progress_after_events;

    #[test]
    fn only_newer_releases_are_asked_for_progress() {
        for version in ["3.4.31", "3.5.13", "3.5.30", "3.6.0-rc.1", "4.0.0"] {
            assert!(etcd_version_sends_progress_after_events(version), "{version}");
        }
        for version in ["3.3.27", "3.4.23", "3.5.12", "", "next"] {
            assert!(!etcd_version_sends_progress_after_events(version), "{version}");
        }
    }
}
