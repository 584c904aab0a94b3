//! Ends a client's stream when this member has lost its leader, if the client sent
//! `hasleader: true`. A client could otherwise not tell a member that is cut off from a key that
//! does not change.

use std::pin::Pin;
use std::task::{Context, Poll};

use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Bytes, http};

use super::EtcdServices;
use super::request_router::RouterHttpResponse;
use crate::EtcdError;

/// The number of election timeouts without a leader after which streams that require one end (etcd:
/// `maxNoLeaderCnt`).
const MAX_NO_LEADER_ELECTION_TIMEOUTS: u32 = 3;

/// Returns whether the call has `hasleader: true`, and so must fail when there is no leader.
pub fn has_require_leader_header(headers: &http::HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

impl EtcdServices {
    pub(super) async fn end_stream_on_leader_loss<E>(
        &self,
        response: BoxFuture<RouterHttpResponse, E>,
    ) -> Result<RouterHttpResponse, E> {
        let timeout = MAX_NO_LEADER_ELECTION_TIMEOUTS * self.node.config().election_timeout;
        let leader_lost = Box::pin(self.node.wait_until_leaderless_for_duration(timeout));
        let wrap_body =
            |body| Body::new(RequireLeaderBody { body, leader_lost: Some(leader_lost) });
        Ok(response.await?.map(wrap_body))
    }
}

/// Encodes `status` as the trailers that end a call whose response has already started.
pub fn status_to_trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

struct RequireLeaderBody<F> {
    body: Body,
    /// Completes when the leader has been lost for too long; `None` once the stream has been ended.
    leader_lost: Option<Pin<Box<F>>>,
}

impl<F: Future<Output = ()>> http_body::Body for RequireLeaderBody<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(leader_lost) = &mut self.leader_lost else {
            return Poll::Ready(None);
        };
        if leader_lost.as_mut().poll(cx).is_pending() {
            return Pin::new(&mut self.body).poll_frame(cx);
        }

        self.leader_lost = None;
        self.body = Body::empty();
        Poll::Ready(Some(status_to_trailers(&EtcdError::NoLeader.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.leader_lost.is_none() || self.body.is_end_stream()
    }
}
