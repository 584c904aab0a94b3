//! The watch of a store that speaks etcd's API: one stream to one member.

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

/// A request that a member refuses or ends when it has no leader, instead of waiting for one.
pub fn request_requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let yes = MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", yes);
    request
}

type WatchStream = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

struct EtcdWatch {
    stream: WatchStream,
    woken: UnixDatagram,
    /// Whether the member can be asked how far the watch is: see [`supports_ordered_progress`].
    asks_progress: bool,
    /// Last, because the fields above live in its runtime.
    kv: Arc<EtcdKv>,
}

impl WatchableKv for EtcdKv {
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        from: Revision,
        waker: &WatchWaker,
    ) -> KvResult<Box<dyn KvWatch>> {
        let mut request = pb::WatchCreateRequest {
            key: range.key.clone(),
            range_end: range.end.clone(),
            start_revision: from,
            // A quiet range then resumes at a revision that is not compacted yet.
            progress_notify: true,
            fragment: true,
            ..pb::WatchCreateRequest::default()
        };
        self.namespace
            .add_prefix_to_range(&mut request.key, &mut request.range_end)?;
        let woken = waker.receiver.try_clone()?;
        let watch = self.block_on(async {
            let stream = self.create_watch_on_any_member(&request).await?;
            let mut maintenance = self.connection.maintenance();
            let status = maintenance.status(pb::StatusRequest {}).await;
            Ok(EtcdWatch {
                stream,
                woken: UnixDatagram::from_std(woken)?,
                asks_progress: status
                    .is_ok_and(|found| supports_ordered_progress(&found.get_ref().version)),
                kv: Arc::clone(&self),
            })
        })?;
        Ok(Box::new(watch))
    }
}

impl EtcdKv {
    /// Tries each member once.
    async fn create_watch_on_any_member(
        &self,
        request: &pb::WatchCreateRequest,
    ) -> KvResult<WatchStream> {
        let mut tries = self.connection.transport().member_count();
        loop {
            tries -= 1;
            match self
                .connection
                .call_with_reauth(|to| create_watch(to, request))
                .await
            {
                Ok(stream) => return Ok(stream),
                Err(status) if tries > 0 && grpc_error::is_member_unavailable(&status) => {}
                Err(status) => return Err(self.status_to_kv_error(&status)),
            }
        }
    }
}

/// Opens a stream, and waits until the member has created the watch.
async fn create_watch(
    to: EtcdConnection,
    request: &pb::WatchCreateRequest,
) -> KvResult<WatchStream, Status> {
    let limit = to.transport().request_timeout();
    let created = async {
        let (sender, requests) = new_channel_with_first_request(wrap_union_in_watch_request(
            RequestUnion::CreateRequest(request.clone()),
        ));
        // The transport leaves a member that fails here.
        let mut answers = to
            .watch()
            .watch(request_requiring_leader(requests))
            .await?
            .into_inner();
        receive_response_or_fail_over(&to, &mut answers).await?;
        Ok((sender, answers))
    };
    let Ok(created) = timeout(limit, created).await else {
        to.transport().switch_to_next_member().await;
        let text = format!("no answer within {limit:?}");
        return Err(Status::deadline_exceeded(text));
    };
    created
}

/// The next answer of a stream. A cancelled watch is an error, with etcd's text.
async fn receive_response_or_fail_over(
    to: &EtcdConnection,
    answers: &mut Streaming<pb::WatchResponse>,
) -> KvResult<pb::WatchResponse, Status> {
    let broken = match answers.message().await {
        Ok(Some(answer)) if answer.compact_revision > 0 => {
            return Err(Status::out_of_range(KvError::Compacted.to_string()));
        }
        Ok(Some(answer)) if answer.canceled => {
            // etcd gives the reason as a Go error: `rpc error: code = … desc = TEXT`.
            let reason = answer.cancel_reason.rsplit("desc = ").next();
            return Err(Status::aborted(reason.unwrap_or_default()));
        }
        Ok(Some(answer)) => return Ok(answer),
        Ok(None) => Status::unavailable("the server ended the watch"),
        Err(status) => status,
    };
    to.transport().switch_to_next_member().await;
    Err(broken)
}

fn wrap_union_in_watch_request(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(request),
    }
}

impl KvWatch for EtcdWatch {
    fn next_batch(&mut self) -> KvResult<WatchBatch> {
        let kv = &*self.kv;
        let (requests, answers) = &mut self.stream;
        let woken = &self.woken;
        let asks_progress = self.asks_progress;
        kv.block_on(async {
            let mut batch = WatchBatch::default();
            let mut byte = [0];
            loop {
                let answer = tokio::select! {
                    answer = receive_response_or_fail_over(&kv.connection, answers) => answer,
                    // Not between the fragments of a revision.
                    _ = woken.recv(&mut byte), if batch.events.is_empty() => {
                        while woken.try_recv(&mut [0]).is_ok() {}
                        if asks_progress {
                            let ask = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                            let _ = requests.try_send(wrap_union_in_watch_request(ask));
                        }
                        return Ok(batch);
                    }
                };
                let answer = answer.map_err(|status| kv.status_to_kv_error(&status))?;
                let events = answer.events.into_iter().map(|event| {
                    let is_put = event.r#type() == EventType::Put;
                    let mut pair = KeyValue::from(event.kv.unwrap_or_default());
                    kv.namespace.strip_key_prefix(&mut pair);
                    if is_put {
                        KvEvent::new_put(pair, None)
                    } else {
                        KvEvent::new_delete(pair.key, pair.mod_revision, None)
                    }
                });
                batch.events.extend(events);
                if !answer.fragment {
                    // The header of old events names the store's revision, not the watch's.
                    let last = batch.events.last().map(|event| event.kv.mod_revision);
                    batch.revision =
                        last.unwrap_or_else(|| header_to_revision(answer.header.as_ref()));
                    return Ok(batch);
                }
            }
        })
    }
}

/// Whether an etcd of this version answers a progress request only after the events up to the
/// revision that it names. Before 3.4.31 and 3.5.13 the answer can overtake them, or never come.
fn supports_ordered_progress(version: &str) -> bool {
    let numbers = version
        .split(['.', '-'])
        .map_while(|part| part.parse().ok());
    match numbers.collect::<Vec<u32>>()[..] {
        [3, 4, patch, ..] => patch >= 31,
        [3, 5, patch, ..] => patch >= 13,
        [major, minor, ..] => (major, minor) > (3, 5),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::supports_ordered_progress;

    #[test]
    fn only_newer_releases_are_asked_for_progress() {
        for version in ["3.4.31", "3.5.13", "3.5.30", "3.6.0-rc.1", "4.0.0"] {
            assert!(supports_ordered_progress(version), "{version}");
        }
        for version in ["3.3.27", "3.4.23", "3.5.12", "", "next"] {
            assert!(!supports_ordered_progress(version), "{version}");
        }
    }
}
