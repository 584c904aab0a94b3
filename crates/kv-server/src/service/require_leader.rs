//! Streams of clients that want to know that there is no leader, so that they go to a member that
//! has one.

use std::pin::Pin;
use std::task::{Context, Poll};

use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Bytes, http};

use super::EtcdServices;
use super::request_router::RouterHttpResponse;
use crate::EtcdError;

/// For how many election time-outs there is no leader when they end (etcd: `maxNoLeaderCnt`).
const MAX_NO_LEADER_ELECTION_TIMEOUTS: u32 = 3;

/// Whether a call is refused without a leader.
pub fn has_require_leader_header(head: &http::HeaderMap) -> bool {
    head.get("hasleader").is_some_and(|value| value == "true")
}

impl EtcdServices {
    /// The answer of a stream, which ends when there is no leader for long.
    pub(super) async fn end_stream_on_leader_loss<E>(
        &self,
        answer: BoxFuture<RouterHttpResponse, E>,
    ) -> Result<RouterHttpResponse, E> {
        let time = MAX_NO_LEADER_ELECTION_TIMEOUTS * self.node.config().election;
        let lost = Box::pin(self.node.wait_until_leaderless(time));
        let led = |body| {
            Body::new(RequireLeaderBody {
                body,
                lost: Some(lost),
            })
        };
        Ok(answer.await?.map(led))
    }
}

/// The end of a call that fails after it has begun to answer.
pub fn status_to_trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// The body of such a stream.
struct RequireLeaderBody<F> {
    body: Body,
    /// Returns when it is to end; none once it has.
    lost: Option<Pin<Box<F>>>,
}

impl<F: Future<Output = ()>> http_body::Body for RequireLeaderBody<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(lost) = &mut self.lost else {
            return Poll::Ready(None);
        };
        if lost.as_mut().poll(cx).is_pending() {
            return Pin::new(&mut self.body).poll_frame(cx);
        }
        self.lost = None;
        self.body = Body::empty();
        Poll::Ready(Some(status_to_trailers(&EtcdError::NoLeader.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.lost.is_none() || self.body.is_end_stream()
    }
}
