//! Hands an address over to its temporary copy, and back.

use std::net::IpAddr;
use std::time::Duration;

use crate::Executor;
use netpipe_base::{Context, Result};
use netpipe_plan::stand_in::LIFETIME;
use netpipe_plan::{Side, Step};
use netpipe_spec::IfName;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::{addr, verbatim};

/// After this time, a change goes on at the risk of losing a packet.
const LONGEST_WAIT: Duration = Duration::from_secs(3);

impl Executor<'_> {
    pub(super) fn add_stand_in(&mut self, dev: &IfName, ip: IpAddr) -> Result<bool> {
        self.with_link(Side::Target, dev, |netlink, index| {
            addr::add_stand_in(netlink, index, ip, LIFETIME)
        })?
        .or_failed(|| format!("cannot give `{dev}` a temporary copy of the address {ip}"))?;
        self.await_address(ip).map(|()| true)
    }

    pub(super) fn delete_stand_in(&mut self, dev: &IfName, ip: IpAddr) -> Result<bool> {
        self.await_address(ip)?;
        self.link(&Step::del_address(Side::Target, dev, ip.into()))
    }

    /// A new IPv6 address receives nothing until `addrconf_dad_work` in net/ipv6/addrconf.c has added its local route.
    /// With `nodad` no flag shows that, and the address's event precedes the route.
    fn await_address(&mut self, ip: IpAddr) -> Result<()> {
        if ip.is_ipv4() {
            return Ok(());
        }

        let interrupt = self.interrupt;
        let deadline = interrupt.deadline(LONGEST_WAIT, Duration::from_millis(1));
        loop {
            let is_ready = has_local_routes(self.netlink(Side::Target)?, ip)
                .or_failed(|| format!("cannot wait for the address {ip}"))?;
            if is_ready || !deadline.wait().unwrap_or(false) {
                return Ok(());
            }
        }
    }
}

/// Whether each link that has the IPv6 address also has its local route.
fn has_local_routes(netlink: &mut NetlinkSocket, ip: IpAddr) -> KernelResult<bool> {
    let mut routes = verbatim::routes(netlink)?;
    routes.retain(|(_, route)| route.kind == libc::RTN_LOCAL && route.destination.ip() == ip);

    let addresses = addr::get_family(netlink, true)?;
    let mut copies = addresses.iter().filter(|it| it.ip.ip() == ip);
    Ok(copies.all(|copy| routes.iter().any(|(link, _)| *link == copy.link)))
}
