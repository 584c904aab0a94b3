//! The connection to the database server of Open vSwitch: sends and receives JSON messages, always
//! with a deadline.
//!
//! The protocol, OVSDB, sends one JSON object after another, with no length or separator.
//! `JsonMessageSplitter` finds the end of each by counting brackets outside strings, so that a
//! message is parsed once, when it is complete.
//!
//! The user can name any socket with `--ovs-db`, and the program there may hang or speak another
//! protocol. So each wait ends at the deadline or at Ctrl-C, messages have a size limit, and each
//! error suggests what to check.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use crate::signal::Interrupt;
use crate::unix_socket::connect_with_deadline;
use netpipe_base::{Error, Result};
use netpipe_spec::OvsdbRemote;

#[derive(Debug)]
pub struct OvsdbConnection {
    /// The non-blocking Unix or TCP socket, wrapped in a `File` so that both kinds are handled
    /// alike.
    socket: File,
    splitter: JsonMessageSplitter,
    remote: OvsdbRemote,
    pub(super) interrupt: Interrupt,
}

impl OvsdbConnection {
    pub fn connect(remote: &OvsdbRemote, deadline: Instant, interrupt: &Interrupt) -> Result<Self> {
        let socket = match remote {
            OvsdbRemote::Unix(path) => {
                connect_with_deadline(path, deadline, interrupt)?.map(OwnedFd::from)
            }
            OvsdbRemote::Tcp(address) => connect_tcp(address, deadline),
        };

        let socket = socket.map_err(|error| connect_failed_error(remote, error))?;
        Ok(Self {
            socket: socket.into(),
            splitter: JsonMessageSplitter::default(),
            remote: remote.clone(),
            interrupt: interrupt.clone(),
        })
    }

    pub fn send(&mut self, message: &serde_json::Value, deadline: Instant) -> Result<()> {
        let text = message.to_string();
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            match self.socket.write(rest) {
                Ok(0) => return Err(self.connection_closed_error()),
                Ok(written) => rest = &rest[written..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    if !self.interrupt.wait_writable(&self.socket, remaining)? {
                        return Err(self.timeout_error());
                    }
                }
                Err(_) => return Err(self.connection_closed_error()),
            }
        }
        Ok(())
    }

    pub fn receive(&mut self, deadline: Instant) -> Result<serde_json::Value> {
        let mut buffer = [0; 16 << 10];
        loop {
            match self.splitter.take_next_message() {
                Ok(Some(message)) => {
                    return serde_json::from_slice(&message).map_err(|_| self.protocol_error());
                }
                Ok(None) => {}
                Err(JsonFramingError::NotJson) => return Err(self.protocol_error()),
                Err(JsonFramingError::TooLong) => {
                    let problem =
                        format!("sends a message of more than {} MiB", MAX_MESSAGE_BYTES >> 20);
                    return Err(self.wrong_server_error(&problem));
                }
            }

            // Check signals and the deadline on every pass, in case the peer never stops sending.
            self.interrupt.fail_if_interrupted()?;
            if Instant::now() >= deadline {
                return Err(self.timeout_error());
            }

            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(self.connection_closed_error()),
                Ok(size) => self.splitter.push(&buffer[..size]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    self.interrupt.wait_readable(&self.socket, remaining)?;
                }
                Err(_) => return Err(self.connection_closed_error()),
            }
        }
    }

    fn server_unreachable_error(&self, problem: &str) -> Error {
        Error::unreachable(format!("the OVSDB server at `{}` {problem}", self.remote))
    }

    fn connection_closed_error(&self) -> Error {
        self.server_unreachable_error("closed the connection")
            .with_hint("see the log of ovsdb-server, and check that the socket belongs to it")
    }

    fn timeout_error(&self) -> Error {
        self.server_unreachable_error("does not respond")
            .with_hint("check whether ovsdb-server hangs")
    }

    fn wrong_server_error(&self, problem: &str) -> Error {
        self.server_unreachable_error(problem).with_hint(
            "the program there is not ovsdb-server: pass the socket of ovsdb-server with \
             --ovs-db unix:/PATH",
        )
    }

    pub(super) fn protocol_error(&self) -> Error {
        self.wrong_server_error("does not speak OVSDB")
    }
}

/// Connects to a TCP server, and returns a non-blocking socket. A blocking connect is fine here: a
/// loopback connection succeeds or fails immediately.
fn connect_tcp(address: &SocketAddr, deadline: Instant) -> io::Result<OwnedFd> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let stream = TcpStream::connect_timeout(address, remaining.max(Duration::from_millis(1)))?;
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    Ok(stream.into())
}

fn connect_failed_error(remote: &OvsdbRemote, error: io::Error) -> Error {
    let kind = error.kind();
    let unreachable = Error::unreachable(format!("cannot reach the OVSDB server at `{remote}`"))
        .with_cause(error);
    match kind {
        ErrorKind::NotFound | ErrorKind::NotADirectory => unreachable.with_hint(
            "start Open vSwitch (ovs-ctl start, or the package openvswitch-switch), or pass \
                 its socket with --ovs-db unix:/PATH",
        ),
        ErrorKind::PermissionDenied => {
            unreachable.with_hint("run as root: the socket belongs to root")
        }
        ErrorKind::WouldBlock => {
            unreachable.with_hint("check whether ovsdb-server hangs: its queue is full")
        }
        _ => unreachable.with_hint(
            "no program listens there: start ovsdb-server, or pass its socket with --ovs-db \
             unix:/PATH",
        ),
    }
}

/// The maximum size of one message. The full state of a switch with four thousand ports is about 4
/// MiB.
pub const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// The maximum JSON nesting depth. OVSDB's own messages have about ten levels.
const MAX_JSON_DEPTH: u32 = 64;

/// Splits a byte stream into JSON objects incrementally, examining each byte only once.
#[derive(Debug, Default)]
pub struct JsonMessageSplitter {
    bytes: Vec<u8>,
    scanned_bytes: usize,
    /// How many objects and arrays are open at the current position. It is 0 between messages.
    depth: u32,
    in_string: bool,
    /// Whether the previous byte was a backslash that escapes the next byte of a string.
    escaped: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonFramingError {
    /// A message does not start with a JSON object, or is nested too deeply.
    NotJson,
    TooLong,
}

impl JsonMessageSplitter {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Removes the next message from the buffer. Returns `None` if it is not complete yet.
    pub fn take_next_message(&mut self) -> Result<Option<Vec<u8>>, JsonFramingError> {
        while let Some(byte) = self.bytes.get(self.scanned_bytes).copied() {
            self.scanned_bytes += 1;
            if self.consume_byte(byte)? {
                let rest = self.bytes.split_off(self.scanned_bytes);
                self.scanned_bytes = 0;
                return Ok(Some(std::mem::replace(&mut self.bytes, rest)));
            }
        }

        if self.depth == 0 {
            // The buffer holds only whitespace between messages.
            self.bytes.clear();
            self.scanned_bytes = 0;
        }
        if self.bytes.len() > MAX_MESSAGE_BYTES { Err(JsonFramingError::TooLong) } else { Ok(None) }
    }

    /// Advances the scan by one byte. Returns whether that byte ends a message.
    fn consume_byte(&mut self, byte: u8) -> Result<bool, JsonFramingError> {
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return Ok(false);
        }

        let is_between_messages = self.depth == 0;
        let is_whitespace = b" \t\n\r".contains(&byte);
        if is_between_messages && byte != b'{' && !is_whitespace {
            return Err(JsonFramingError::NotJson);
        }

        match byte {
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth -= 1;
                return Ok(self.depth == 0);
            }
            b'"' => self.in_string = true,
            _ => {}
        }

        if self.depth > MAX_JSON_DEPTH { Err(JsonFramingError::NotJson) } else { Ok(false) }
    }
}

#[cfg(test)]
mod tests {
    use super::{JsonFramingError, JsonMessageSplitter, MAX_MESSAGE_BYTES};

    fn split_into_messages(pieces: &[&str]) -> Result<Vec<String>, JsonFramingError> {
        let mut splitter = JsonMessageSplitter::default();
        let mut messages = Vec::new();
        for piece in pieces {
            splitter.push(piece.as_bytes());
            while let Some(message) = splitter.take_next_message()? {
                messages.push(String::from_utf8(message).unwrap().trim().to_owned());
            }
        }
        Ok(messages)
    }

    #[test]
    fn messages_are_told_apart_wherever_they_are_cut() {
        let text = r#"{"a":[{"b":"}{\"\\"}]}  {"c":"["}"#;
        let expected = [r#"{"a":[{"b":"}{\"\\"}]}"#, r#"{"c":"["}"#];
        assert_eq!(split_into_messages(&[text]).unwrap(), expected);

        for cut in 0..text.len() {
            let (head, tail) = text.split_at(cut);
            assert_eq!(split_into_messages(&[head, tail]).unwrap(), expected, "cut at {cut}");
        }

        assert!(split_into_messages(&[r#"{"never": ["ends""#]).unwrap().is_empty());
    }

    #[test]
    fn what_is_no_message_is_refused_at_once() {
        for invalid in ["HTTP/1.1 400", "[1]", "null", "}", "\"x\""] {
            assert_eq!(
                split_into_messages(&[invalid]),
                Err(JsonFramingError::NotJson),
                "{invalid}"
            );
        }

        let too_deep = format!("{{\"a\":{}", "[".repeat(1000));
        assert_eq!(split_into_messages(&[&too_deep]), Err(JsonFramingError::NotJson));
        let too_long = format!("{{\"a\":\"{}", "x".repeat(MAX_MESSAGE_BYTES));
        assert_eq!(split_into_messages(&[&too_long]), Err(JsonFramingError::TooLong));
    }
}
