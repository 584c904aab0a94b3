//! The body of an answer that is a stream.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::Stream as _;
use http_body::{Body, Frame};
use prost_reflect::DynamicMessage;
use serde_json::json;
use tonic::codegen::Bytes;
use tonic::{Status, Streaming};

use super::codec::message_to_json;

/// A line of JSON for each message: `{"result":…}`, and at last `{"error":…}` if the call failed.
pub struct JsonLinesBody {
    first: Option<Result<DynamicMessage, Status>>,
    answers: Option<Streaming<DynamicMessage>>,
}

impl JsonLinesBody {
    /// Those of the first message, which was waited for, and of all that follow.
    pub fn new(
        first: Result<Option<DynamicMessage>, Status>,
        answers: Streaming<DynamicMessage>,
    ) -> Self {
        Self {
            answers: matches!(first, Ok(Some(_))).then_some(answers),
            first: first.transpose(),
        }
    }
}

impl Body for JsonLinesBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = match (self.first.take(), &mut self.answers) {
            (Some(first), _) => Some(first),
            (None, Some(answers)) => ready!(Pin::new(answers).poll_next(cx)),
            (None, None) => None,
        };
        let Some(next) = next else {
            self.answers = None;
            return Poll::Ready(None);
        };
        let line = match next.and_then(|message| message_to_json(&message)) {
            Ok(message) => format!("{{\"result\":{message}}}\n"),
            Err(status) => {
                self.answers = None;
                format_error_line(&status)
            }
        };
        Poll::Ready(Some(Ok(Frame::data(line.into()))))
    }
}

/// grpc-gateway 2: `handleForwardResponseStreamError`.
fn format_error_line(status: &Status) -> String {
    let error = json!({"code": status.code() as i32, "message": status.message()});
    format!("{{\"error\":{error}}}\n")
}
