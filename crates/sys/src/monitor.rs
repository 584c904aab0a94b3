//! Sleeping until something happens to the namespace's links: rtnetlink's multicast
//! group RTNLGRP_LINK (rtnetlink(7)), which needs no privilege.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::time::Instant;

use libc::{RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR, RTNLGRP_LINK};
use netlink_sys::{Socket, protocols::NETLINK_ROUTE};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::events::subscribed;
use crate::signal::Interrupt;

const BATCH: u32 = 256;

pub struct LinkEvents {
    socket: Socket,
}

impl LinkEvents {
    /// Subscribes: from here on, nothing that happens is missed. Look after this.
    pub fn subscribe() -> io::Result<Self> {
        Self::subscribe_to(&[RTNLGRP_LINK])
    }

    pub fn subscribe_to_addresses() -> io::Result<Self> {
        Self::subscribe_to(&[RTNLGRP_LINK, RTNLGRP_IPV6_IFADDR])
    }

    /// The same for addresses of both families.
    pub fn subscribe_to_all_addresses() -> io::Result<Self> {
        Self::subscribe_to(&[RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR])
    }

    fn subscribe_to(groups: &[u32]) -> io::Result<Self> {
        subscribed(NETLINK_ROUTE, groups).map(|socket| Self { socket })
    }

    /// Sleeps until something happened, a signal arrived or the time has come; without an end, as
    /// long as it takes. The caller finds out which of them it was.
    pub fn sleep(&self, interrupt: &Interrupt, end: Option<Instant>) -> io::Result<()> {
        interrupt.sleep(&[self.socket.as_fd()], end)?;
        self.forget()
    }

    pub fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Whether something has happened since the last time; it is forgotten.
    pub fn any(&self) -> io::Result<bool> {
        let mut events = [PollFd::new(self.as_fd(), PollFlags::POLLIN)];
        let has_any = poll(&mut events, PollTimeout::ZERO)? > 0;
        self.forget().map(|()| has_any)
    }

    /// Forgets what happened so far. The state is asked for afterwards anyway, so messages are
    /// not read, and it does not matter if the kernel had to drop some (ENOBUFS).
    pub fn forget(&self) -> io::Result<()> {
        for _ in 0..BATCH {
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
