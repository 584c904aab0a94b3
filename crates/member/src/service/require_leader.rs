//! Streams of clients that want to know that there is no leader, so that they go to a member that
//! has one.

use std::pin::Pin;
use std::task::{Context, Poll};

use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Bytes, http};

use super::Services;
use super::front::Answer;
use crate::EtcdError;

/// For how many election time-outs there is no leader when they end (etcd: `maxNoLeaderCnt`).
const TIMEOUTS: u32 = 3;

/// Whether a call is refused without a leader.
pub fn needs_leader(head: &http::HeaderMap) -> bool {
    head.get("hasleader").is_some_and(|value| value == "true")
}

impl Services {
    /// The answer of a stream, which ends when there is no leader for long.
    pub(super) async fn require_leader<E>(
        &self,
        answer: BoxFuture<Answer, E>,
    ) -> Result<Answer, E> {
        let time = TIMEOUTS * self.node.config().election;
        let lost = Box::pin(self.node.leaderless(time));
        let led = |body| {
            Body::new(RequireLeader {
                body,
                lost: Some(lost),
            })
        };
        Ok(answer.await?.map(led))
    }
}

/// The end of a call that fails after it has begun to answer.
pub fn last_frame(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// The body of such a stream.
struct RequireLeader<F> {
    body: Body,
    /// Returns when it is to end; none once it has.
    lost: Option<Pin<Box<F>>>,
}

impl<F: Future<Output = ()>> http_body::Body for RequireLeader<F> {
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
        Poll::Ready(Some(last_frame(&EtcdError::NoLeader.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.lost.is_none() || self.body.is_end_stream()
    }
}
