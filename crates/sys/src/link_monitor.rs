//! Waits for changes to the namespace's links, using the rtnetlink(7) multicast group
//! `RTNLGRP_LINK`, which needs no privilege.
//!
//! The caller subscribes, checks the links, waits, and checks again. So the notifications are never
//! parsed, and it does no harm if the kernel drops some.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::time::Instant;

use libc::{NETLINK_ROUTE, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR, RTNLGRP_LINK};
use netlink_sys::Socket;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::events::open_subscribed_socket;
use crate::signal::Interrupt;

/// The most notifications that one call discards, so that a steady flood cannot keep the call from
/// returning.
const MAX_DISCARDS_PER_CALL: u32 = 256;

pub struct LinkMonitor {
    socket: Socket,
}

impl LinkMonitor {
    /// Subscribes to link changes. Read the links' state after subscribing, so that no change is
    /// missed.
    pub fn subscribe() -> io::Result<Self> {
        Self::subscribe_to_groups(&[RTNLGRP_LINK])
    }

    pub fn subscribe_with_ipv6_addresses() -> io::Result<Self> {
        Self::subscribe_to_groups(&[RTNLGRP_LINK, RTNLGRP_IPV6_IFADDR])
    }

    pub fn subscribe_with_addresses() -> io::Result<Self> {
        Self::subscribe_to_groups(&[RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR])
    }

    fn subscribe_to_groups(groups: &[u32]) -> io::Result<Self> {
        open_subscribed_socket(NETLINK_ROUTE, groups).map(|socket| Self { socket })
    }

    /// Blocks until a notification or a signal arrives, or the optional `deadline` passes. The
    /// caller must check which of these happened.
    pub fn wait_for_change(
        &self,
        interrupt: &Interrupt,
        deadline: Option<Instant>,
    ) -> io::Result<()> {
        interrupt.wait_any_readable(&[self.socket.as_fd()], deadline)?;
        self.discard_pending_events()
    }

    pub fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Returns whether any notification has arrived since the last call, and discards the
    /// notifications.
    pub fn poll_and_discard_events(&self) -> io::Result<bool> {
        let mut events = [PollFd::new(self.as_fd(), PollFlags::POLLIN)];
        let has_events = poll(&mut events, PollTimeout::ZERO)? > 0;
        self.discard_pending_events().map(|()| has_events)
    }

    /// Discards up to `MAX_DISCARDS_PER_CALL` queued notifications without parsing them. Callers
    /// query the current state afterwards, so it does not matter if the kernel dropped
    /// notifications (ENOBUFS).
    pub fn discard_pending_events(&self) -> io::Result<()> {
        for _ in 0..MAX_DISCARDS_PER_CALL {
            // Reading into an empty buffer discards one whole datagram.
            match self.socket.recv(&mut [], libc::MSG_DONTWAIT) {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
