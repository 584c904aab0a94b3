//! Sleeping until something happens to the namespace's links: rtnetlink's multicast
//! group RTNLGRP_LINK (rtnetlink(7)), which needs no privilege.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::time::Instant;

use libc::{RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR, RTNLGRP_LINK};
use netlink_sys::{Socket, protocols::NETLINK_ROUTE};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::events::open_subscribed_socket;
use crate::signal::Interrupt;

const MAX_DISCARDS_PER_CALL: u32 = 256;

pub struct LinkMonitor {
    socket: Socket,
}

impl LinkMonitor {
    /// Subscribes: from here on, nothing that happens is missed. Look after this.
    pub fn subscribe() -> io::Result<Self> {
        Self::subscribe_to_groups(&[RTNLGRP_LINK])
    }

    pub fn subscribe_with_ipv6_addresses() -> io::Result<Self> {
        Self::subscribe_to_groups(&[RTNLGRP_LINK, RTNLGRP_IPV6_IFADDR])
    }

    /// The same for addresses of both families.
    pub fn subscribe_with_addresses() -> io::Result<Self> {
        Self::subscribe_to_groups(&[RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR])
    }

    fn subscribe_to_groups(groups: &[u32]) -> io::Result<Self> {
        open_subscribed_socket(NETLINK_ROUTE, groups).map(|socket| Self { socket })
    }

    /// Sleeps until something happened, a signal arrived or the time has come; without an end, as
    /// long as it takes. The caller finds out which of them it was.
    pub fn wait_for_change(&self, interrupt: &Interrupt, end: Option<Instant>) -> io::Result<()> {
        interrupt.wait_any_readable(&[self.socket.as_fd()], end)?;
        self.discard_pending_events()
    }

    pub fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Whether something has happened since the last time; it is forgotten.
    pub fn poll_and_discard_events(&self) -> io::Result<bool> {
        let mut events = [PollFd::new(self.as_fd(), PollFlags::POLLIN)];
        let has_any = poll(&mut events, PollTimeout::ZERO)? > 0;
        self.discard_pending_events().map(|()| has_any)
    }

    /// Forgets what happened so far. The state is asked for afterwards anyway, so messages are
    /// not read, and it does not matter if the kernel had to drop some (ENOBUFS).
    pub fn discard_pending_events(&self) -> io::Result<()> {
        for _ in 0..MAX_DISCARDS_PER_CALL {
            match self.socket.recv(&mut &mut [0u8; 0][..], libc::MSG_DONTWAIT) {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
