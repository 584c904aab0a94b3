//! The watch of a store that speaks etcd's API: one stream to one member.

use std::sync::Arc;

use tokio::net::UnixDatagram;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::{Connection, EtcdKv, fault, open_stream};
use crate::convert::revision;
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::mvccpb::event::EventType;
use crate::state::Event;
use crate::watch::{Batch, Waker, Watch, Watchable};
use crate::{KeyRange, KeyValue, KvError, Result, Revision};

/// A request that a member refuses or ends when it has no leader, instead of waiting for one.
pub fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let yes = MetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", yes);
    request
}

type Stream = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

struct EtcdWatch {
    stream: Stream,
    woken: UnixDatagram,
    /// Whether the member can be asked how far the watch is: see [`orders_progress`].
    asks_progress: bool,
    /// Last, because the fields above live in its runtime.
    kv: Arc<EtcdKv>,
}

impl Watchable for EtcdKv {
    fn watch(
        self: Arc<Self>,
        range: &KeyRange,
        from: Revision,
        waker: &Waker,
    ) -> Result<Box<dyn Watch>> {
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
            .enter(&mut request.key, &mut request.range_end)?;
        let woken = waker.receiver.try_clone()?;
        let watch = self.wait(async {
            let stream = self.create_at_any_member(&request).await?;
            let mut maintenance = self.connection.maintenance();
            let status = maintenance.status(pb::StatusRequest {}).await;
            Ok(EtcdWatch {
                stream,
                woken: UnixDatagram::from_std(woken)?,
                asks_progress: status.is_ok_and(|found| orders_progress(&found.get_ref().version)),
                kv: Arc::clone(&self),
            })
        })?;
        Ok(Box::new(watch))
    }
}

impl EtcdKv {
    /// Tries each member once.
    async fn create_at_any_member(&self, request: &pb::WatchCreateRequest) -> Result<Stream> {
        let mut tries = self.connection.transport().members();
        loop {
            tries -= 1;
            match self.connection.call(|to| create(to, request)).await {
                Ok(stream) => return Ok(stream),
                Err(status) if tries > 0 && fault::is_of_member(&status) => {}
                Err(status) => return Err(self.refusal(&status)),
            }
        }
    }
}

/// Opens a stream, and waits until the member has created the watch.
async fn create(to: Connection, request: &pb::WatchCreateRequest) -> Result<Stream, Status> {
    let limit = to.transport().request_timeout();
    let created = async {
        let (sender, requests) = open_stream(message(RequestUnion::CreateRequest(request.clone())));
        // The transport leaves a member that fails here.
        let mut answers = to.watch().watch(with_leader(requests)).await?.into_inner();
        receive(&to, &mut answers).await?;
        Ok((sender, answers))
    };
    let Ok(created) = timeout(limit, created).await else {
        to.transport().leave_member().await;
        let text = format!("no answer within {limit:?}");
        return Err(Status::deadline_exceeded(text));
    };
    created
}

/// The next answer of a stream. A cancelled watch is an error, with etcd's text.
async fn receive(
    to: &Connection,
    answers: &mut Streaming<pb::WatchResponse>,
) -> Result<pb::WatchResponse, Status> {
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
    to.transport().leave_member().await;
    Err(broken)
}

fn message(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(request),
    }
}

impl Watch for EtcdWatch {
    fn next(&mut self) -> Result<Batch> {
        let (kv, (requests, answers)) = (&*self.kv, &mut self.stream);
        let (woken, asks_progress) = (&self.woken, self.asks_progress);
        kv.wait(async {
            let mut batch = Batch::default();
            let mut byte = [0];
            loop {
                let answer = tokio::select! {
                    answer = receive(&kv.connection, answers) => answer,
                    // Not between the fragments of a revision.
                    _ = woken.recv(&mut byte), if batch.events.is_empty() => {
                        while woken.try_recv(&mut [0]).is_ok() {}
                        if asks_progress {
                            let ask = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                            let _ = requests.try_send(message(ask));
                        }
                        return Ok(batch);
                    }
                };
                let answer = answer.map_err(|status| kv.refusal(&status))?;
                let events = answer.events.into_iter().map(|event| {
                    let is_put = event.r#type() == EventType::Put;
                    let mut pair = KeyValue::from(event.kv.unwrap_or_default());
                    kv.namespace.leave(&mut pair);
                    match is_put {
                        true => Event::put(pair, None),
                        false => Event::delete(pair.key, pair.mod_revision, None),
                    }
                });
                batch.events.extend(events);
                if !answer.fragment {
                    // The header of old events names the store's revision, not the watch's.
                    let last = batch.events.last().map(|event| event.kv.mod_revision);
                    batch.revision = last.unwrap_or_else(|| revision(answer.header.as_ref()));
                    return Ok(batch);
                }
            }
        })
    }
}

/// Whether an etcd of this version answers a progress request only after the events up to the
/// revision that it names. Before 3.4.31 and 3.5.13 the answer can overtake them, or never come.
fn orders_progress(version: &str) -> bool {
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
    use super::orders_progress;

    #[test]
    fn only_newer_releases_are_asked_for_progress() {
        for version in ["3.4.31", "3.5.13", "3.5.30", "3.6.0-rc.1", "4.0.0"] {
            assert!(orders_progress(version), "{version}");
        }
        for version in ["3.3.27", "3.4.23", "3.5.12", "", "next"] {
            assert!(!orders_progress(version), "{version}");
        }
    }
}
