//! The one netlink socket, for all families: rtnetlink, nfnetlink and generic netlink.
//!
//! It is synchronous. A change is one send and one receive on a socket that no other task shares, so
//! an executor would add only wake-ups. Source: linux/netlink.h, net/netlink/af_netlink.c.

pub mod attribute;
pub(super) mod generic;

use std::ops::Range;
use std::os::fd::AsFd;
use std::os::fd::{FromRawFd as _, IntoRawFd as _, OwnedFd};
use std::{fmt, io};

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_ACK_TLVS, NLM_F_CAPPED, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_ECHO,
    NLM_F_EXCL, NLM_F_REQUEST, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{setsockopt, sockopt};

use crate::netns;
use attribute::AttributeReader;

/// How often a request is tried again that others' changes spoiled.
pub(super) const MAX_REQUEST_ATTEMPTS: usize = 50;

/// The kernel answers while it is being asked; this only keeps a bug from hanging netpipe.
const RESPONSE_TIMEOUT_MILLIS: u16 = 10_000;

/// The largest datagram that the kernel makes for most dumps (`netlink_recvmsg`).
const RECEIVE_BUFFER_BYTES: usize = 32 * 1024;

/// The length of `struct nlmsghdr`.
const NLMSGHDR_BYTES: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The first type that is not netlink's own.
const NLMSG_MIN_TYPE: u16 = 16;

/// A message with room for its header, which is written when it is sent.
pub(super) struct NetlinkRequest {
    kind: u16,
    flags: u16,
    bytes: Vec<u8>,
}

impl NetlinkRequest {
    pub(super) fn new(kind: u16, flags: u16, body: &[u8]) -> Self {
        let bytes = [&[0; NLMSGHDR_BYTES][..], body].concat();
        Self { kind, flags, bytes }
    }

    fn from_rtnetlink(message: &RouteNetlinkMessage, flags: u16) -> Self {
        let mut bytes = vec![0; NLMSGHDR_BYTES + message.buffer_len()];
        message.serialize(&mut bytes[NLMSGHDR_BYTES..]);
        let kind = message.message_type();
        Self { kind, flags, bytes }
    }
}

/// A netlink socket in the namespace of the thread that opened it; usable from
/// any thread afterwards (netlink(7): the namespace is fixed at creation).
pub struct NetlinkSocket {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl fmt::Debug for NetlinkSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NetlinkSocket({})", self.sequence)
    }
}

impl NetlinkSocket {
    /// A socket to rtnetlink in the calling thread's network namespace.
    pub fn open() -> KernelResult<Self> {
        Self::open_protocol(NETLINK_ROUTE)
    }

    /// The same with this port id, which the notifications of its changes carry, if that is free.
    pub fn open_with_port_id(port: u32) -> KernelResult<Self> {
        Self::open_in_port_id_range(NETLINK_ROUTE, port..port + 1)
    }

    /// A socket with the first of these port ids that is free, or else with any.
    pub(super) fn open_in_port_id_range(
        protocol: isize,
        mut ports: Range<u32>,
    ) -> KernelResult<Self> {
        let mut socket = Socket::new(protocol)?;
        let _ = ports.find(|port| socket.bind(&SocketAddr::new(*port, 0)).is_ok());
        Self::connect_to_kernel(socket)
    }

    pub(super) fn open_protocol(protocol: isize) -> KernelResult<Self> {
        Self::connect_to_kernel(Socket::new(protocol)?)
    }

    fn connect_to_kernel(socket: Socket) -> KernelResult<Self> {
        // Any process may write to a socket that is not connected to the kernel.
        socket.connect(&SocketAddr::new(0, 0))?;
        // Kernels before 4.12 lack these; the errno alone must do there. Without cap_ack a
        // refusal carries the whole request back, text behind it.
        let _ = socket.set_cap_ack(true);
        let _ = socket.set_ext_ack(true);
        Ok(Self {
            socket,
            sequence: 0,
            buffer: Vec::with_capacity(RECEIVE_BUFFER_BYTES),
        })
    }

    /// Uses a socket that [`Self::duplicate_fd`] has given, also in an earlier process.
    pub(super) fn from_fd(fd: OwnedFd) -> KernelResult<Self> {
        // SAFETY: the descriptor is owned, and is given up here.
        #[allow(unsafe_code)]
        Self::connect_to_kernel(unsafe { Socket::from_raw_fd(fd.into_raw_fd()) })
    }

    pub(super) fn duplicate_fd(&self) -> KernelResult<OwnedFd> {
        Ok(self.socket.as_fd().try_clone_to_owned()?)
    }

    pub fn netns_cookie(&self) -> u64 {
        netns::socket_netns_cookie(&self.socket)
    }

    pub fn send_change(&mut self, message: &RouteNetlinkMessage, flags: u16) -> KernelResult<()> {
        let mut request = NetlinkRequest::from_rtnetlink(message, NLM_F_ACK | flags);
        self.send_and_receive(&mut request, |_| Ok(()))
    }

    /// Makes what must not be there yet: EEXIST if it is.
    pub fn create_object(&mut self, message: &RouteNetlinkMessage) -> KernelResult<()> {
        self.send_change(message, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Sends a deletion; whether there was something to delete.
    pub fn delete_object(&mut self, message: &RouteNetlinkMessage) -> KernelResult<bool> {
        false_if_not_found(self.send_change(message, 0))
    }

    /// Creates something and has the kernel say what came of it (NLM_F_ECHO). `read` gets the
    /// bodies of those messages; a kernel that does not do that for this change sends none.
    pub fn create_object_with_echo(
        &mut self,
        message: &RouteNetlinkMessage,
        mut read: impl FnMut(&[u8]),
    ) -> KernelResult<()> {
        let flags = NLM_F_ACK | NLM_F_ECHO | NLM_F_CREATE | NLM_F_EXCL;
        self.send_and_receive(
            &mut NetlinkRequest::from_rtnetlink(message, flags),
            |frame| {
                read(frame.body);
                Ok(())
            },
        )
    }

    /// Asks for one object; the kernel refuses if there is none.
    pub fn get_object(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> KernelResult<Vec<RouteNetlinkMessage>> {
        self.exchange_with_retries(NetlinkRequest::from_rtnetlink(message, 0), |frame| {
            frame.parse_rtnetlink().map(Some)
        })
    }

    /// The same, with the answer's body read by `read`; none if there is no such object.
    pub fn find_object<T>(
        &mut self,
        message: &RouteNetlinkMessage,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> KernelResult<Option<T>> {
        match self.send_request(NetlinkRequest::from_rtnetlink(message, 0), read) {
            Err(error) if error.is_not_found() => Ok(None),
            answers => Ok(answers?.into_iter().next()),
        }
    }

    pub fn dump(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> KernelResult<Vec<RouteNetlinkMessage>> {
        let request = NetlinkRequest::from_rtnetlink(message, NLM_F_DUMP);
        self.exchange_with_retries(request, |frame| frame.parse_rtnetlink().map(Some))
    }

    /// Whether the kernel leaves out of a dump what its message does not ask for, if it can.
    pub fn set_strict_check(&self, strictly: bool) {
        let _ = self.socket.set_netlink_get_strict_chk(strictly);
    }

    pub fn dump_with_parser<T>(
        &mut self,
        message: &RouteNetlinkMessage,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        self.send_request(NetlinkRequest::from_rtnetlink(message, NLM_F_DUMP), read)
    }

    /// Sends a request of any family; `read` takes the bodies of the answers.
    pub(super) fn send_request<T>(
        &mut self,
        request: NetlinkRequest,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        self.exchange_with_retries(request, |frame| Ok(read(frame.body)))
    }

    /// A dump that the kernel marks as interrupted (NLM_F_DUMP_INTR: the table changed under
    /// it) may lack or double some objects, so it is repeated.
    fn exchange_with_retries<T>(
        &mut self,
        mut request: NetlinkRequest,
        read: impl Fn(&RawMessage<'_>) -> KernelResult<Option<T>>,
    ) -> KernelResult<Vec<T>> {
        let mut last = KernelError::from(Errno::EINTR);
        for _ in 0..MAX_REQUEST_ATTEMPTS {
            let mut answers = Vec::new();
            let outcome = self.send_and_receive(&mut request, |frame| {
                answers.extend(read(frame)?);
                Ok(())
            });
            match outcome {
                Err(error) if error.is_retryable() => last = error,
                outcome => return outcome.map(|()| answers),
            }
        }
        last.text
            .get_or_insert_with(|| "the table kept changing".into());
        Err(last)
    }

    fn send_and_receive(
        &mut self,
        request: &mut NetlinkRequest,
        mut each: impl FnMut(&RawMessage<'_>) -> KernelResult<()>,
    ) -> KernelResult<()> {
        self.assign_sequence_and_header(request);
        self.socket.send(&request.bytes, 0)?;
        // Nothing but the one object follows then.
        let single = request.flags & (NLM_F_ACK | NLM_F_DUMP) == 0;
        let mut interrupted = false;
        self.receive_responses(self.sequence, |frame| {
            interrupted |= frame.flags & NLM_F_DUMP_INTR != 0;
            match frame.kind {
                NLMSG_ERROR | NLMSG_DONE => frame.parse_ack_or_error().map(|()| true),
                NLMSG_MIN_TYPE.. => each(frame).map(|()| single),
                _ => Ok(false),
            }
        })?;
        if interrupted {
            Err(Errno::EINTR.into())
        } else {
            Ok(())
        }
    }

    /// Sends requests in one datagram, and waits until the last that asks for it is acknowledged.
    /// nfnetlink does all of them or none, and reports refusals before that.
    pub(super) fn send_batch(&mut self, mut requests: Vec<NetlinkRequest>) -> KernelResult<()> {
        // The socket has room for some two hundred answers. Of more refusals, the first ones do.
        let _ = self.socket.set_no_enobufs(true);
        let asking = requests.iter_mut().filter(|one| one.flags & NLM_F_ACK != 0);
        asking.rev().skip(1).for_each(|one| one.flags &= !NLM_F_ACK);
        let first = self.sequence.wrapping_add(1);
        requests
            .iter_mut()
            .for_each(|request| self.assign_sequence_and_header(request));
        let bytes: Vec<_> = requests.iter().map(|one| one.bytes.as_slice()).collect();
        let bytes = bytes.concat();
        // In a user namespace only the second is allowed, up to `net.core.wmem_max`.
        if bytes.len() > RECEIVE_BUFFER_BYTES
            && setsockopt(&self.socket, sockopt::SndBufForce, &bytes.len()).is_err()
        {
            let _ = setsockopt(&self.socket, sockopt::SndBuf, &bytes.len());
        }
        self.socket.send(&bytes, 0)?;
        // A refusal of the whole batch comes under the number of its first message.
        let outcome = self.receive_responses(first, |frame| match frame.kind {
            NLMSG_ERROR => frame.parse_ack_or_error().map(|()| true),
            _ => Ok(false),
        });
        // Further refusals would leave no room for the next answer.
        while outcome.is_err()
            && self
                .socket
                .recv(&mut &mut [0u8; NLMSGHDR_BYTES][..], libc::MSG_DONTWAIT)
                .is_ok()
        {}
        outcome
    }

    /// Gives a request the next number, and writes its header; the kernel's port is 0.
    fn assign_sequence_and_header(&mut self, request: &mut NetlinkRequest) {
        self.sequence = self.sequence.wrapping_add(1);
        let length = request.bytes.len() as u32;
        request.bytes[..4].copy_from_slice(&length.to_ne_bytes());
        request.bytes[4..6].copy_from_slice(&request.kind.to_ne_bytes());
        let flags = request.flags | NLM_F_REQUEST;
        request.bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
        request.bytes[8..12].copy_from_slice(&self.sequence.to_ne_bytes());
    }

    /// Hands the answers to the requests from number `first` on to `each`, until that says that it
    /// was the last. The rest of earlier answers is dropped.
    fn receive_responses(
        &mut self,
        first: u32,
        mut each: impl FnMut(&RawMessage<'_>) -> KernelResult<bool>,
    ) -> KernelResult<()> {
        let sent = self.sequence.wrapping_sub(first);
        loop {
            self.read_datagram()?;
            for frame in RawMessageIter(&self.buffer) {
                if frame.sequence.wrapping_sub(first) <= sent && each(&frame)? {
                    return Ok(());
                }
            }
        }
    }

    /// Reads one datagram; a signal does not lose it. One that is larger than any before
    /// is lost, but the buffer grows, and EINTR asks for the request to be repeated.
    fn read_datagram(&mut self) -> KernelResult<()> {
        loop {
            self.buffer.clear();
            let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
            match self.socket.recv(&mut self.buffer, flags) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait_readable()?,
                Err(error) => return Err(error.into()),
                Ok(size) if size > self.buffer.capacity() => {
                    self.buffer.reserve(size);
                    return Err(Errno::EINTR.into());
                }
                Ok(_) => return Ok(()),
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

pub(super) fn false_if_not_found(outcome: KernelResult<()>) -> KernelResult<bool> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

struct RawMessage<'a> {
    kind: u16,
    flags: u16,
    sequence: u32,
    body: &'a [u8],
}

impl RawMessage<'_> {
    fn parse_rtnetlink(&self) -> KernelResult<RouteNetlinkMessage> {
        let mut header = NetlinkHeader::default();
        header.message_type = self.kind;
        let read = |body: &[u8]| RouteNetlinkMessage::deserialize(&header, body);
        let found = read(self.body)
            .or_else(|_| read(&attribute::copy_with_ascii_ifnames(self.kind, self.body)));
        found.map_err(|error| KernelError {
            errno: libc::EBADMSG,
            text: Some(error.to_string()),
        })
    }

    /// The contents of an NLMSG_ERROR, which is an acknowledgement too, or of an NLMSG_DONE.
    fn parse_ack_or_error(&self) -> KernelResult<()> {
        let code = self.body.first_chunk().copied().map(i32::from_ne_bytes);
        match code.ok_or(Errno::EBADMSG)? {
            0.. => Ok(()),
            code => Err(KernelError {
                errno: code.saturating_neg(),
                text: self.extended_ack_text(),
            }),
        }
    }

    /// The kernel's words: attributes behind the errno and, in a refusal, the returned request,
    /// of which a capped answer holds only the header.
    fn extended_ack_text(&self) -> Option<String> {
        const NLMSGERR_ATTR_MSG: u16 = 1;
        if self.flags & NLM_F_ACK_TLVS == 0 {
            return None;
        }
        let behind = self.body.get(4..)?;
        let returned = match self.kind {
            NLMSG_DONE => 0,
            _ if self.flags & NLM_F_CAPPED != 0 => NLMSGHDR_BYTES,
            _ => u32::from_ne_bytes(*behind.first_chunk()?) as usize,
        };
        let attributes = AttributeReader(behind.get(returned.next_multiple_of(4)..)?);
        attributes
            .find(NLMSGERR_ATTR_MSG)
            .map(attribute::parse_string_lossy)
    }
}

/// Walks the messages of one datagram; a length that does not fit ends the walk.
struct RawMessageIter<'a>(&'a [u8]);

impl<'a> Iterator for RawMessageIter<'a> {
    type Item = RawMessage<'a>;

    fn next(&mut self) -> Option<RawMessage<'a>> {
        let bytes = self.0;
        let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
        let frame = RawMessage {
            body: bytes.get(NLMSGHDR_BYTES..length)?,
            kind: u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?),
            flags: u16::from_ne_bytes(*bytes.get(6..)?.first_chunk()?),
            sequence: u32::from_ne_bytes(*bytes.get(8..)?.first_chunk()?),
        };
        self.0 = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(frame)
    }
}

/// A refusal by the kernel: its errno and, where it gave one, its own words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelError {
    /// The positive errno.
    pub errno: i32,
    /// The extended-ack message (NLMSGERR_ATTR_MSG in linux/netlink.h).
    pub text: Option<String>,
}

impl KernelError {
    /// Whether the kernel said that the object does not exist.
    pub fn is_not_found(&self) -> bool {
        [libc::ENODEV, libc::ENOENT, libc::ESRCH, libc::EADDRNOTAVAIL].contains(&self.errno)
    }

    pub fn is_already_exists(&self) -> bool {
        self.errno == libc::EEXIST
    }

    /// Whether others changed the same table meanwhile: the same request can succeed now.
    pub(crate) fn is_retryable(&self) -> bool {
        [libc::ERESTART, libc::EINTR, libc::EBUSY, libc::EAGAIN].contains(&self.errno)
    }
}

impl fmt::Display for KernelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Errno::from_raw(self.errno).desc())?;
        match &self.text {
            Some(text) => write!(f, " (kernel: {text})"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for KernelError {}

impl From<io::Error> for KernelError {
    fn from(error: io::Error) -> Self {
        Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO)).into()
    }
}

impl From<Errno> for KernelError {
    fn from(error: Errno) -> Self {
        Self {
            errno: error as i32,
            text: None,
        }
    }
}

pub type KernelResult<T> = Result<T, KernelError>;

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::{NLMSG_DONE, NLMSG_ERROR, NetlinkSocket, RawMessage, RawMessageIter};
    use crate::netns::current_netns_cookie;
    use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED};
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::link::{LinkAttribute, LinkMessage};

    #[test]
    fn a_socket_leads_to_where_it_was_opened() {
        assert_eq!(
            NetlinkSocket::open().unwrap().netns_cookie(),
            current_netns_cookie()
        );
    }

    #[test]
    fn a_missing_link_is_absent() {
        let mut netlink = NetlinkSocket::open().unwrap();
        let mut message = LinkMessage::default();
        message
            .attributes
            .push(LinkAttribute::IfName("np-none".into()));
        let message = RouteNetlinkMessage::GetLink(message);
        let error = netlink.get_object(&message).unwrap_err();
        assert!(error.is_not_found(), "{error:?}");
        assert_eq!(netlink.find_object(&message, |_| Some(())), Ok(None));
    }

    #[test]
    fn a_dump_has_the_loopback() {
        let mut netlink = NetlinkSocket::open().unwrap();
        let links = netlink
            .dump(&RouteNetlinkMessage::GetLink(LinkMessage::default()))
            .unwrap();
        assert!(!links.is_empty());
    }

    #[test]
    fn truncated_frames_end_the_datagram() {
        for bad in [&[][..], &[200, 0, 0, 0, 0, 0], &[3; 16], &[16, 0, 0, 0]] {
            assert!(RawMessageIter(bad).next().is_none());
        }
    }

    #[test]
    fn the_kernels_words_are_found_where_they_are() {
        let words = [8, 0, 1, 0, b'n', b'o', b'!', 0];
        let refused = [&(-1i32).to_ne_bytes()[..], &[0; 16], &words].concat();
        let done = [&(-1i32).to_ne_bytes()[..], &words].concat();
        let status = |kind, flags, body| {
            let sequence = 1;
            let frame = RawMessage {
                kind,
                flags,
                sequence,
                body,
            };
            frame.parse_ack_or_error().unwrap_err().text
        };
        let capped = NLM_F_ACK_TLVS | NLM_F_CAPPED;
        assert_eq!(status(NLMSG_ERROR, capped, &refused), Some("no!".into()));
        assert_eq!(status(NLMSG_ERROR, capped, &refused[..22]), None);
        assert_eq!(status(NLMSG_ERROR, 0, &refused), None);
        assert_eq!(
            status(NLMSG_DONE, NLM_F_ACK_TLVS, &done),
            Some("no!".into())
        );
    }
}
