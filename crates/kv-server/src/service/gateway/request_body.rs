//! Parses the body of a request to the JSON gateway as a sequence of messages.
//!
//! A client of a streaming call keeps its request open. Each value must be handled when it arrives,
//! and HTTP may deliver it in pieces, or together with the next one.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::Stream;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor};
use serde::de::IgnoredAny;
use tonic::body::Body;
use tonic::codegen::Body as _;

/// Reads protobuf messages from the JSON values in a body. As in etcd's gateway, the stream ends at
/// the first invalid value.
pub struct JsonMessageReader {
    body: Body,
    body_ended: bool,
    buffer: Vec<u8>,
    scanner: JsonValueScanner,
    message_type: MessageDescriptor,
    max_message_bytes: usize,
}

/// A cheap incremental check of whether the first JSON value may be complete. serde parses the
/// buffer only then or at the end of the body, so a value that arrives in many frames is not parsed
/// again for each frame.
#[derive(Default)]
struct JsonValueScanner {
    offset: usize,
    /// The number of objects and arrays open at `offset`.
    depth: usize,
    in_string: bool,
}

impl JsonValueScanner {
    /// Scans the new bytes, and returns whether the value may be complete. A number or literal may
    /// be complete after any byte.
    fn scan_to_value_end(&mut self, bytes: &[u8]) -> bool {
        while let Some(byte) = bytes.get(self.offset) {
            match byte {
                // Skip the escaped byte, which may be a quote.
                b'\\' if self.in_string => self.offset += 1,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            self.offset += 1;
            // Outside all brackets and strings, any byte but whitespace may have ended the value.
            if self.depth == 0 && !self.in_string && !byte.is_ascii_whitespace() {
                return true;
            }
        }
        false
    }
}

impl JsonMessageReader {
    /// Creates a reader for messages of `message_type`. Reading fails once an incomplete message
    /// has more than `max_message_bytes` of JSON.
    pub fn new(body: Body, message_type: MessageDescriptor, max_message_bytes: usize) -> Self {
        Self {
            body,
            body_ended: false,
            buffer: Vec::new(),
            scanner: JsonValueScanner::default(),
            message_type,
            max_message_bytes,
        }
    }

    /// Polls for the next message. Gives `None` at the end of the body, and an error text for
    /// invalid JSON.
    pub fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<DynamicMessage>, String>> {
        loop {
            if let Some(message) = self.try_take_message()? {
                return Poll::Ready(Ok(Some(message)));
            }
            if self.body_ended {
                self.check_no_trailing_data()?;
                return Poll::Ready(Ok(None));
            }
            if self.buffer.len() > self.max_message_bytes {
                return Poll::Ready(Err("the request is too large".into()));
            }

            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                None => self.body_ended = true,
                Some(Err(status)) => return Poll::Ready(Err(status.message().to_owned())),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
            }
        }
    }

    fn try_take_message(&mut self) -> Result<Option<DynamicMessage>, String> {
        let may_be_complete = self.scanner.scan_to_value_end(&self.buffer);
        if !may_be_complete && !self.body_ended {
            return Ok(None);
        }
        match self.byte_len_of_first_json_value()? {
            Some(length) => self.take_message(length).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the length of the first JSON value, including leading whitespace, or `None` if the
    /// value is incomplete.
    fn byte_len_of_first_json_value(&self) -> Result<Option<usize>, String> {
        let mut values =
            serde_json::Deserializer::from_slice(&self.buffer).into_iter::<IgnoredAny>();
        match values.next() {
            Some(Ok(_)) => Ok(Some(values.byte_offset())),
            Some(Err(error)) if error.is_eof() => Ok(None),
            Some(Err(error)) => Err(error.to_string()),
            None => Ok(None),
        }
    }

    fn take_message(&mut self, length: usize) -> Result<DynamicMessage, String> {
        let rest = self.buffer.split_off(length);
        let value = std::mem::replace(&mut self.buffer, rest);
        self.scanner = JsonValueScanner::default();

        let mut json = serde_json::Deserializer::from_slice(&value);
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        DynamicMessage::deserialize_with_options(self.message_type.clone(), &mut json, &options)
            .map_err(|error| error.to_string())
    }

    fn check_no_trailing_data(&self) -> Result<(), String> {
        if self.buffer.iter().all(u8::is_ascii_whitespace) {
            Ok(())
        } else {
            Err("unexpected EOF".into())
        }
    }
}

impl Stream for JsonMessageReader {
    type Item = DynamicMessage;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<DynamicMessage>> {
        self.poll_message(cx).map(|message| message.ok().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::JsonValueScanner;

    #[test]
    fn a_value_is_parsed_when_it_is_complete_and_not_before() {
        for value in [
            r#" {"key": "}\"{\\", "more": [1, {"a": [{}]}, "]"]}"#,
            r#""text with \" in it""#,
            "[]",
        ] {
            let mut scanner = JsonValueScanner::default();
            let bytes = value.as_bytes();
            let complete_lengths =
                (1..=bytes.len()).filter(|length| scanner.scan_to_value_end(&bytes[..*length]));
            assert_eq!(complete_lengths.collect::<Vec<_>>(), [bytes.len()], "{value}");
        }
        // A number has no closing bracket, so it may be complete after any digit.
        assert!(JsonValueScanner::default().scan_to_value_end(b" 12"), "no bracket tells its end");
    }
}
