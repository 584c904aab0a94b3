//! The connection to a server: bytes that go and come, never longer than until a deadline.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use crate::connect::to_listener;
use crate::signal::Interrupt;
use netpipe_base::{Error, Result};
use netpipe_spec::OvsdbRemote;

#[derive(Debug)]
pub struct Transport {
    /// A socket of either kind that does not block, to read and write as any file.
    socket: File,
    splitter: Splitter,
    remote: OvsdbRemote,
    pub(super) interrupt: Interrupt,
}

impl Transport {
    pub fn connect(remote: &OvsdbRemote, deadline: Instant, interrupt: &Interrupt) -> Result<Self> {
        let socket = match remote {
            OvsdbRemote::Unix(path) => to_listener(path, deadline, interrupt)?.map(OwnedFd::from),
            OvsdbRemote::Tcp(address) => {
                // The loopback interface answers at once, one way or the other.
                let left = deadline.saturating_duration_since(Instant::now());
                let left = left.max(Duration::from_millis(1));
                TcpStream::connect_timeout(address, left).and_then(|stream| {
                    stream.set_nonblocking(true)?;
                    stream.set_nodelay(true)?;
                    Ok(OwnedFd::from(stream))
                })
            }
        };
        let socket = socket.map_err(|error| not_connected(remote, error))?;
        Ok(Self {
            socket: socket.into(),
            splitter: Splitter::default(),
            remote: remote.clone(),
            interrupt: interrupt.clone(),
        })
    }

    pub fn send(&mut self, message: &serde_json::Value, deadline: Instant) -> Result<()> {
        let text = message.to_string();
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            match self.socket.write(rest) {
                Ok(0) => return Err(self.closed()),
                Ok(written) => rest = &rest[written..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    if !self.interrupt.wait_for_room(&self.socket, left)? {
                        return Err(self.silent());
                    }
                }
                Err(_) => return Err(self.closed()),
            }
        }
        Ok(())
    }

    pub fn receive(&mut self, deadline: Instant) -> Result<serde_json::Value> {
        let mut buffer = [0; 16 << 10];
        loop {
            match self.splitter.next() {
                Ok(Some(message)) => {
                    return serde_json::from_slice(&message).map_err(|_| self.garbage());
                }
                Ok(None) => {}
                Err(Broken::NotJson) => return Err(self.garbage()),
                Err(Broken::TooLong) => {
                    let why = format!("sends a message of more than {} MiB", LONGEST >> 20);
                    return Err(self.wrong_server(&why));
                }
            }
            // A peer that never stops sending does not stop the clock either.
            self.interrupt.check()?;
            if Instant::now() >= deadline {
                return Err(self.silent());
            }
            match self.socket.read(&mut buffer) {
                Ok(0) => return Err(self.closed()),
                Ok(size) => self.splitter.push(&buffer[..size]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    self.interrupt.wait_for(&self.socket, left)?;
                }
                Err(_) => return Err(self.closed()),
            }
        }
    }

    fn lost(&self, why: &str) -> Error {
        Error::unreachable(format!("the OVSDB server at `{}` {why}", self.remote))
    }

    fn closed(&self) -> Error {
        self.lost("closed the connection")
            .hint("see the log of ovsdb-server, and whether it is one")
    }

    fn silent(&self) -> Error {
        self.lost("does not answer")
            .hint("see if ovsdb-server hangs")
    }

    fn wrong_server(&self, why: &str) -> Error {
        self.lost(why).hint(
            "the program there is not ovsdb-server: give the socket of ovsdb-server with --ovs-db \
             unix:/PATH",
        )
    }

    pub(super) fn garbage(&self) -> Error {
        self.wrong_server("does not speak OVSDB")
    }
}

fn not_connected(remote: &OvsdbRemote, error: io::Error) -> Error {
    let kind = error.kind();
    let what = Error::unreachable(format!("cannot reach the OVSDB server at `{remote}`"));
    let what = what.because(error);
    match kind {
        ErrorKind::NotFound | ErrorKind::NotADirectory => what
            .hint("start Open vSwitch (ovs-ctl start, or the package openvswitch-switch), or pass its socket with --ovs-db unix:/PATH"),
        ErrorKind::PermissionDenied => what.hint("run as root, whose socket it is"),
        ErrorKind::WouldBlock => what.hint("see if ovsdb-server hangs: its queue is full"),
        _ => what.hint("no program listens there: start ovsdb-server, or pass its socket with \
                        --ovs-db unix:/PATH"),
    }
}

/// The most bytes of one message. All of a switch of four thousand ports is some 4 MiB.
pub const LONGEST: usize = 16 << 20;

/// The deepest nesting; OVSDB's own messages have about ten levels.
const DEEPEST: u32 = 64;

/// Finds the ends of JSON objects in bytes as they come, and looks at each byte once.
#[derive(Debug, Default)]
pub struct Splitter {
    bytes: Vec<u8>,
    seen: usize,
    depth: u32,
    in_string: bool,
    escaped: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Broken {
    /// Something else than an object stands where one should begin, or it is nested too deep.
    NotJson,
    TooLong,
}

impl Splitter {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub fn next(&mut self) -> Result<Option<Vec<u8>>, Broken> {
        while let Some(byte) = self.bytes.get(self.seen).copied() {
            self.seen += 1;
            if self.step(byte)? {
                let rest = self.bytes.split_off(self.seen);
                self.seen = 0;
                return Ok(Some(std::mem::replace(&mut self.bytes, rest)));
            }
        }
        if self.depth == 0 {
            // Nothing but the space between messages.
            self.bytes.clear();
            self.seen = 0;
        }
        match self.bytes.len() > LONGEST {
            true => Err(Broken::TooLong),
            false => Ok(None),
        }
    }

    fn step(&mut self, byte: u8) -> Result<bool, Broken> {
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return Ok(false);
        }
        match byte {
            b'{' | b'[' if self.depth > 0 || byte == b'{' => self.depth += 1,
            b'}' | b']' if self.depth > 0 => {
                self.depth -= 1;
                return Ok(self.depth == 0);
            }
            b'"' if self.depth > 0 => self.in_string = true,
            _ if self.depth > 0 || b" \t\n\r".contains(&byte) => {}
            _ => return Err(Broken::NotJson),
        }
        match self.depth > DEEPEST {
            true => Err(Broken::NotJson),
            false => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Broken, LONGEST, Splitter};

    fn all(pieces: &[&str]) -> Result<Vec<String>, Broken> {
        let mut splitter = Splitter::default();
        let mut found = Vec::new();
        for piece in pieces {
            splitter.push(piece.as_bytes());
            while let Some(message) = splitter.next()? {
                found.push(String::from_utf8(message).unwrap().trim().to_owned());
            }
        }
        Ok(found)
    }

    #[test]
    fn messages_are_told_apart_wherever_they_are_cut() {
        let text = r#"{"a":[{"b":"}{\"\\"}]}  {"c":"["}"#;
        let both = [r#"{"a":[{"b":"}{\"\\"}]}"#, r#"{"c":"["}"#];
        assert_eq!(all(&[text]).unwrap(), both);
        for at in 0..text.len() {
            let (one, two) = text.split_at(at);
            assert_eq!(all(&[one, two]).unwrap(), both, "cut at {at}");
        }
        assert!(all(&[r#"{"never": ["ends""#]).unwrap().is_empty());
    }

    #[test]
    fn what_is_no_message_is_refused_at_once() {
        for bad in ["HTTP/1.1 400", "[1]", "null", "}", "\"x\""] {
            assert_eq!(all(&[bad]), Err(Broken::NotJson), "{bad}");
        }
        let deep = format!("{{\"a\":{}", "[".repeat(1000));
        assert_eq!(all(&[&deep]), Err(Broken::NotJson));
        let long = format!("{{\"a\":\"{}", "x".repeat(LONGEST));
        assert_eq!(all(&[&long]), Err(Broken::TooLong));
    }
}
