//! The response of the JSON gateway to a streaming call, such as a `POST` to `/v3/watch`.
//!
//! Such a call may go on for hours, so its messages cannot be collected into one JSON document.
//! Each becomes a line of its own as soon as it arrives. The HTTP status has been sent by then, so
//! a later failure is reported as a last line.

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

/// A body with one line of JSON per message: `{"result":…}`, and a final `{"error":…}` if the call
/// fails.
pub struct JsonLinesBody {
    /// The first message or error, until it has been written.
    first: Option<Result<DynamicMessage, Status>>,
    /// The rest of the stream; `None` once it has ended or failed.
    responses: Option<Streaming<DynamicMessage>>,
}

impl JsonLinesBody {
    pub fn new(
        first: Result<Option<DynamicMessage>, Status>,
        responses: Streaming<DynamicMessage>,
    ) -> Self {
        let has_more = matches!(first, Ok(Some(_)));
        Self { responses: has_more.then_some(responses), first: first.transpose() }
    }

    fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<DynamicMessage, Status>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        match &mut self.responses {
            Some(responses) => Pin::new(responses).poll_next(cx),
            None => Poll::Ready(None),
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
        let Some(next) = ready!(self.poll_message(cx)) else {
            self.responses = None;
            return Poll::Ready(None);
        };

        let line = match next.and_then(|message| message_to_json(&message)) {
            Ok(message) => format!("{{\"result\":{message}}}\n"),
            Err(status) => {
                self.responses = None;
                format_error_line(&status)
            }
        };
        Poll::Ready(Some(Ok(Frame::data(line.into()))))
    }
}

/// Formats an error like grpc-gateway 2's `handleForwardResponseStreamError`.
fn format_error_line(status: &Status) -> String {
    let error = json!({"code": status.code() as i32, "message": status.message()});
    format!("{{\"error\":{error}}}\n")
}
