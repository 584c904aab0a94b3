//! A netlink socket for all netlink families: rtnetlink, nfnetlink and generic netlink.
//!
//! The socket is synchronous. A change is one send and one receive on a socket that no other task
//! shares, so an async executor would only add wake-ups.
//!
//! Source: linux/netlink.h, net/netlink/af_netlink.c.

pub mod attribute;
mod error;
pub(super) mod generic;
mod reply;

use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::{fmt, io};

use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_ECHO, NLM_F_EXCL,
    NLM_F_REQUEST,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{setsockopt, sockopt};

use crate::{netns, snapshot};
pub use error::{KernelError, KernelResult};
use reply::{RawMessage, RawMessageIter};

/// How many times a request is attempted if concurrent changes keep making it fail.
pub(super) const MAX_REQUEST_ATTEMPTS: usize = 50;

/// How long to wait for a reply. The kernel normally replies during the send call, so this timeout
/// only keeps a bug from hanging netpipe.
const RESPONSE_TIMEOUT_MILLIS: u16 = 10_000;

/// The size of the largest datagram that the kernel sends for most dumps (`netlink_recvmsg`).
const RECEIVE_BUFFER_BYTES: usize = 32 * 1024;

/// The size above which a batch might not fit into the socket's send buffer.
const LARGE_BATCH_BYTES: usize = 32 * 1024;

/// The length of `struct nlmsghdr`.
const NLMSGHDR_BYTES: usize = 16;
// The positions of the fields in `struct nlmsghdr`.
const LENGTH_FIELD: Range<usize> = 0..4;
const TYPE_FIELD: Range<usize> = 4..6;
const FLAGS_FIELD: Range<usize> = 6..8;
const SEQUENCE_FIELD: Range<usize> = 8..12;

/// The error with which `send_request_and_read_replies_once` and `read_datagram` ask `send_and_collect_replies_retrying` to repeat a
/// request.
const REPEAT_REQUEST: Errno = Errno::EINTR;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The lowest message type that is not a netlink control message.
const NLMSG_MIN_TYPE: u16 = 16;

/// A netlink request, with space reserved for the header that is filled in when it is sent.
pub(super) struct NetlinkRequest {
    pub(super) kind: u16,
    flags: u16,
    bytes: Vec<u8>,
}

impl NetlinkRequest {
    pub(super) fn new(kind: u16, flags: u16, body: &[u8]) -> Self {
        let bytes = [&[0; NLMSGHDR_BYTES][..], body].concat();
        Self { kind, flags, bytes }
    }

    fn from_rtnetlink(message: &RouteNetlinkMessage, flags: u16) -> KernelResult<Self> {
        let mut request = Self::new(message.message_type(), flags, &[]);
        message
            .emit(&mut request.bytes)
            .map_err(|error| KernelError { errno: libc::EINVAL, text: Some(error.to_string()) })?;
        Ok(request)
    }

    /// The header's port id stays 0, because the kernel knows the sender from the socket.
    fn write_header(&mut self, sequence: u32) {
        let length = self.bytes.len() as u32;
        self.bytes[LENGTH_FIELD].copy_from_slice(&length.to_ne_bytes());
        self.bytes[TYPE_FIELD].copy_from_slice(&self.kind.to_ne_bytes());
        let flags = self.flags | NLM_F_REQUEST;
        self.bytes[FLAGS_FIELD].copy_from_slice(&flags.to_ne_bytes());
        self.bytes[SEQUENCE_FIELD].copy_from_slice(&sequence.to_ne_bytes());
    }
}

/// Encodes a change whose reply nobody reads.
pub(super) fn encode_request_without_ack_flag(
    message: &RouteNetlinkMessage,
) -> KernelResult<Vec<u8>> {
    let mut request = NetlinkRequest::from_rtnetlink(message, 0)?;
    request.write_header(0);
    Ok(request.bytes)
}

#[derive(PartialEq, Eq)]
enum Replies {
    Complete,
    Incomplete,
}

/// A netlink socket. It stays in the network namespace of the thread that opened it, and can then
/// be used from any thread (netlink(7)).
pub struct NetlinkSocket {
    socket: Socket,
    /// The sequence number of the last request sent. The kernel copies a request's number into its
    /// replies.
    sequence: u32,
    /// Starts with the last datagram received.
    buffer: Vec<u8>,
}

impl fmt::Debug for NetlinkSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NetlinkSocket({})", self.sequence)
    }
}

impl NetlinkSocket {
    /// Opens an rtnetlink socket in the calling thread's network namespace.
    pub fn open() -> KernelResult<Self> {
        Self::open_protocol(NETLINK_ROUTE)
    }

    /// Opens an rtnetlink socket with this port id, or with an automatic id if that one is taken.
    /// Notifications about the socket's changes carry its port id.
    pub fn open_with_port_id(port_id: u32) -> KernelResult<Self> {
        Self::open_in_port_id_range(NETLINK_ROUTE, port_id..port_id + 1)
    }

    /// Opens a socket with the first free port id in `ports`, or with an automatic id if none is
    /// free.
    pub(super) fn open_in_port_id_range(protocol: i32, ports: Range<u32>) -> KernelResult<Self> {
        let socket = Socket::new(protocol)?;
        // If no `bind` succeeds, connecting to the kernel gives the socket an automatic id.
        for port in ports {
            if socket.bind(&SocketAddr::new(port, 0)).is_ok() {
                break;
            }
        }
        Self::connect_to_kernel(socket)
    }

    pub(super) fn open_protocol(protocol: i32) -> KernelResult<Self> {
        Self::connect_to_kernel(Socket::new(protocol)?)
    }

    fn connect_to_kernel(socket: Socket) -> KernelResult<Self> {
        // Connect to the kernel, because an unconnected netlink socket also accepts messages from
        // other processes.
        socket.connect(&SocketAddr::new(0, 0))?;
        // Ignore failure: kernels before 4.12 lack extended acks, and report only an errno. Without
        // `cap_ack`, an error echoes the whole request, followed by the error text.
        let _ = socket.set_cap_ack(true);
        let _ = socket.set_ext_ack(true);

        Ok(Self { socket, sequence: 0, buffer: vec![0; RECEIVE_BUFFER_BYTES] })
    }

    /// Wraps a descriptor from [`Self::duplicate_fd`], which may have been inherited from an
    /// earlier process.
    pub(super) fn from_fd(fd: OwnedFd) -> KernelResult<Self> {
        Self::connect_to_kernel(fd.into())
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    pub(super) fn duplicate_fd(&self) -> KernelResult<OwnedFd> {
        Ok(self.socket.as_fd().try_clone_to_owned()?)
    }

    /// Returns the number that identifies the socket's network namespace for this boot, or 0 if the
    /// kernel has no such cookies.
    pub fn netns_cookie(&self) -> u64 {
        netns::socket_netns_cookie(&self.socket)
    }

    /// Sends a change with the additional `NLM_F_*` `flags`, and waits for the kernel's
    /// acknowledgement.
    pub fn send_change(&mut self, message: &RouteNetlinkMessage, flags: u16) -> KernelResult<()> {
        let mut request = NetlinkRequest::from_rtnetlink(message, NLM_F_ACK | flags)?;
        self.send_request_and_read_replies_once(&mut request, |_| Ok(()))
    }

    /// Creates an object. Fails with EEXIST if it already exists.
    pub fn create_object(&mut self, message: &RouteNetlinkMessage) -> KernelResult<()> {
        self.send_change(message, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Deletes an object. Returns whether it existed.
    pub fn delete_object(&mut self, message: &RouteNetlinkMessage) -> KernelResult<bool> {
        false_if_not_found(self.send_change(message, 0))
    }

    /// Creates an object, and asks the kernel to echo the result (NLM_F_ECHO). `on_echo` gets the
    /// body of each echoed message, and is not called if the kernel does not support echo for this
    /// object.
    pub fn create_object_with_echo(
        &mut self,
        message: &RouteNetlinkMessage,
        mut on_echo: impl FnMut(&[u8]),
    ) -> KernelResult<()> {
        let flags = NLM_F_ACK | NLM_F_ECHO | NLM_F_CREATE | NLM_F_EXCL;
        self.send_request_and_read_replies_once(
            &mut NetlinkRequest::from_rtnetlink(message, flags)?,
            |reply| {
                on_echo(reply.body);
                Ok(())
            },
        )
    }

    /// Queries one object, and returns the kernel's fully parsed reply messages. Unlike
    /// `find_object`, it fails with the kernel's error if the object does not exist.
    pub fn get_object(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> KernelResult<Vec<RouteNetlinkMessage>> {
        self.send_and_collect_replies_retrying(
            NetlinkRequest::from_rtnetlink(message, 0)?,
            |reply| reply.parse_rtnetlink().map(Some),
        )
    }

    /// Queries one object, and parses the reply's body with `parse`. Returns `None` if the object
    /// does not exist.
    pub fn find_object<T>(
        &mut self,
        message: &RouteNetlinkMessage,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> KernelResult<Option<T>> {
        match self.send_request(NetlinkRequest::from_rtnetlink(message, 0)?, parse) {
            Err(error) if error.is_not_found() => Ok(None),
            replies => Ok(replies?.into_iter().next()),
        }
    }

    /// Lists all objects of the kind that `message` asks for, as fully parsed messages.
    pub fn dump(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> KernelResult<Vec<RouteNetlinkMessage>> {
        let request = NetlinkRequest::from_rtnetlink(message, NLM_F_DUMP)?;
        self.send_and_collect_replies_retrying(request, |reply| reply.parse_rtnetlink().map(Some))
    }

    /// Returns this namespace's `table` from the thread's snapshot, or else what `dump` returns.
    pub(super) fn dump_or_reuse_thread_snapshot<T: 'static>(
        &mut self,
        table: &'static str,
        dump: impl FnOnce(&mut Self) -> KernelResult<Vec<T>>,
    ) -> KernelResult<Rc<Vec<T>>> {
        match snapshot::is_active().then(|| self.netns_cookie()) {
            None | Some(0) => dump(self).map(Rc::new),
            Some(cookie) => snapshot::read_or_reuse_snapshot_table(table, cookie, || dump(self)),
        }
    }

    /// Turns strict checking on or off. While it is on, a kernel that supports it filters dumps by
    /// the fields of the request.
    pub fn set_strict_check(&self, strict: bool) {
        let _ = self.socket.set_netlink_strict_chk(strict);
    }

    /// Lists objects like `dump`, but parses each body with `parse`, and skips it on `None`.
    pub fn dump_with_parser<T>(
        &mut self,
        message: &RouteNetlinkMessage,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        self.send_request(NetlinkRequest::from_rtnetlink(message, NLM_F_DUMP)?, parse)
    }

    /// Sends a request of any netlink family, and parses the body of each reply with `parse`. Skips
    /// the replies for which `parse` returns `None`.
    pub(super) fn send_request<T>(
        &mut self,
        request: NetlinkRequest,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        self.send_and_collect_replies_retrying(request, |reply| Ok(parse(reply.body)))
    }

    /// Sends a request and collects the parsed replies. Repeats the request after a retryable
    /// error. That includes a dump that the kernel marks as interrupted by a concurrent change
    /// (NLM_F_DUMP_INTR), because it may miss or duplicate objects.
    fn send_and_collect_replies_retrying<T>(
        &mut self,
        mut request: NetlinkRequest,
        parse: impl Fn(&RawMessage<'_>) -> KernelResult<Option<T>>,
    ) -> KernelResult<Vec<T>> {
        let mut last_error = KernelError::from(REPEAT_REQUEST);
        for _ in 0..MAX_REQUEST_ATTEMPTS {
            // Each attempt starts afresh, because the replies of a failed one may be incomplete.
            let mut replies = Vec::new();
            let outcome = self.send_request_and_read_replies_once(&mut request, |reply| {
                if let Some(parsed) = parse(reply)? {
                    replies.push(parsed);
                }
                Ok(())
            });
            match outcome {
                Err(error) if error.is_retryable() => last_error = error,
                outcome => return outcome.map(|()| replies),
            }
        }

        last_error.text.get_or_insert_with(|| "the table kept changing".into());
        Err(last_error)
    }

    /// Sends a request once, and passes each reply that is not a control message to `on_reply`.
    /// Fails with `REPEAT_REQUEST` if a dump was interrupted.
    fn send_request_and_read_replies_once(
        &mut self,
        request: &mut NetlinkRequest,
        mut on_reply: impl FnMut(&RawMessage<'_>) -> KernelResult<()>,
    ) -> KernelResult<()> {
        self.assign_sequence_and_header(request);
        self.socket.send(&request.bytes, 0)?;

        // If the request has neither `NLM_F_ACK` nor `NLM_F_DUMP`, the kernel sends only the
        // requested object, and no end marker.
        let expects_single_reply = request.flags & (NLM_F_ACK | NLM_F_DUMP) == 0;
        let mut was_dump_interrupted = false;
        self.receive_responses(self.sequence, |reply| {
            // An interrupted dump is still read to its end. The interruption is reported only
            // afterwards.
            was_dump_interrupted |= reply.flags & NLM_F_DUMP_INTR != 0;
            // `NLMSG_ERROR` is an error or, with the code 0, an acknowledgement. `NLMSG_DONE` ends
            // a dump.
            if matches!(reply.kind, NLMSG_ERROR | NLMSG_DONE) {
                reply.parse_ack_or_error()?;
                return Ok(Replies::Complete);
            }

            let is_control_message = reply.kind < NLMSG_MIN_TYPE;
            if is_control_message {
                return Ok(Replies::Incomplete);
            }
            on_reply(reply)?;
            Ok(if expects_single_reply { Replies::Complete } else { Replies::Incomplete })
        })?;

        if was_dump_interrupted {
            return Err(REPEAT_REQUEST.into());
        }
        Ok(())
    }

    /// Sends `requests` in one datagram, and waits for the acknowledgement of the last request that
    /// asks for one. nfnetlink applies all of the requests or none, and reports any errors before
    /// that acknowledgement.
    pub(super) fn send_batch(&mut self, mut requests: Vec<NetlinkRequest>) -> KernelResult<()> {
        // Let the kernel drop replies silently, without ENOBUFS, when the socket's buffer is full.
        // The first errors are enough to report a failed batch.
        let _ = self.socket.set_no_enobufs(true);
        clear_ack_flag_except_on_last_request(&mut requests);

        let first_sequence = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for request in &mut requests {
            self.assign_sequence_and_header(request);
            bytes.extend_from_slice(&request.bytes);
        }

        if bytes.len() > LARGE_BATCH_BYTES {
            self.enlarge_send_buffer(bytes.len());
        }
        self.socket.send(&bytes, 0)?;

        // An error for the whole batch carries the sequence number of the batch's first message.
        let outcome = self.receive_responses(first_sequence, |reply| match reply.kind {
            NLMSG_ERROR => reply.parse_ack_or_error().map(|()| Replies::Complete),
            _ => Ok(Replies::Incomplete),
        });

        // Discard any further errors, which could fill the socket's buffer and leave no room for
        // the reply to the next request.
        if outcome.is_err() {
            self.discard_queued_replies();
        }
        outcome
    }

    fn enlarge_send_buffer(&self, size: usize) {
        // Fall back to SO_SNDBUF, which is capped at `net.core.wmem_max`, because SO_SNDBUFFORCE is
        // not allowed in a user namespace.
        if setsockopt(&self.socket, sockopt::SndBufForce, &size).is_err() {
            let _ = setsockopt(&self.socket, sockopt::SndBuf, &size);
        }
    }

    /// Empties the socket's receive queue. A tiny buffer will do, because the kernel discards the
    /// rest of each datagram.
    fn discard_queued_replies(&self) {
        let mut header = [0u8; NLMSGHDR_BYTES];
        while self.socket.recv(&mut header, libc::MSG_DONTWAIT).is_ok() {}
    }

    fn assign_sequence_and_header(&mut self, request: &mut NetlinkRequest) {
        self.sequence = self.sequence.wrapping_add(1);
        request.write_header(self.sequence);
    }

    /// Passes replies to `on_message` until it reports that they are complete. Only replies with a
    /// sequence number from `first_sequence` on are passed; leftover replies to earlier requests
    /// are discarded.
    fn receive_responses(
        &mut self,
        first_sequence: u32,
        mut on_message: impl FnMut(&RawMessage<'_>) -> KernelResult<Replies>,
    ) -> KernelResult<()> {
        // Sequence numbers wrap around, so a reply's number is compared by its distance from the
        // first one.
        let sequence_span = self.sequence.wrapping_sub(first_sequence);
        loop {
            for reply in RawMessageIter(self.read_datagram()?) {
                let is_leftover = reply.sequence.wrapping_sub(first_sequence) > sequence_span;
                if is_leftover {
                    continue;
                }
                if on_message(&reply)? == Replies::Complete {
                    return Ok(());
                }
            }
        }
    }

    /// Reads one datagram. A datagram that exceeds the buffer is lost; the buffer is then enlarged,
    /// and the error is `REPEAT_REQUEST`.
    fn read_datagram(&mut self) -> KernelResult<&[u8]> {
        loop {
            // With `MSG_TRUNC`, `recv` returns the datagram's real size even if the buffer is too
            // small. `MSG_DONTWAIT` leaves any waiting to `wait_readable`, which has a timeout.
            let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
            match self.socket.recv(&mut self.buffer, flags) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait_readable()?,
                Err(error) => return Err(error.into()),
                Ok(size) if size > self.buffer.len() => {
                    self.buffer.resize(size, 0);
                    return Err(REPEAT_REQUEST.into());
                }
                Ok(size) => return Ok(&self.buffer[..size]),
            }
        }
    }

    fn wait_readable(&self) -> KernelResult<()> {
        let mut watched = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
        match poll(&mut watched, RESPONSE_TIMEOUT_MILLIS) {
            Ok(0) => Err(Errno::ETIMEDOUT.into()),
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Clears `NLM_F_ACK` in all requests but the last that has it, so that a successful batch is
/// answered by a single acknowledgement.
fn clear_ack_flag_except_on_last_request(requests: &mut [NetlinkRequest]) {
    let acked_requests = requests.iter_mut().filter(|request| request.flags & NLM_F_ACK != 0);
    for request in acked_requests.rev().skip(1) {
        request.flags &= !NLM_F_ACK;
    }
}

/// Converts success to `true`, and a "not found" error to `false`.
pub(super) fn false_if_not_found(outcome: KernelResult<()>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::NetlinkSocket;
    use crate::netns::current_netns_cookie;
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::link::{LinkAttribute, LinkMessage};

    #[test]
    fn a_socket_has_the_cookie_of_its_namespace() {
        assert_eq!(NetlinkSocket::open().unwrap().netns_cookie(), current_netns_cookie());
    }

    #[test]
    fn a_missing_link_is_absent() {
        let mut netlink = NetlinkSocket::open().unwrap();
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName("np-none".into()));
        let message = RouteNetlinkMessage::GetLink(message);

        let error = netlink.get_object(&message).unwrap_err();
        assert!(error.is_not_found(), "{error:?}");
        assert_eq!(netlink.find_object(&message, |_| Some(())), Ok(None));
    }

    #[test]
    fn a_dump_has_the_loopback() {
        let mut netlink = NetlinkSocket::open().unwrap();
        let links = netlink.dump(&RouteNetlinkMessage::GetLink(LinkMessage::default())).unwrap();
        assert!(!links.is_empty());
    }
}
