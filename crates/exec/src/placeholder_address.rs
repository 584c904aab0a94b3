//! Keeps a container's IP address usable while netpipe deletes it and adds it again.
//!
//! Packets that arrive in between would be lost. So the container first gets a temporary copy of
//! the address: a `/128` on `lo`, or a `/32` on the address's own link. The copy has a short
//! lifetime, so it goes away even if netpipe is killed before deleting it.

use std::net::IpAddr;
use std::time::Duration;

use crate::Executor;
use netpipe_base::{Result, ResultExt};
use netpipe_plan::placeholder_address::PLACEHOLDER_LIFETIME_SECS;
use netpipe_plan::{NetnsSide, Step};
use netpipe_spec::IfName;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::{addr, raw_ip_config};

/// How long to wait for an IPv6 address to become usable. After that, the change continues at the
/// risk of losing a packet.
const ADDRESS_READY_TIMEOUT: Duration = Duration::from_secs(3);

impl Executor<'_> {
    pub(super) fn add_placeholder_address(&mut self, dev: &IfName, ip: IpAddr) -> Result<bool> {
        self.with_netlink_and_ifindex(NetnsSide::Target, dev, |netlink, index| {
            addr::add_expiring_noprefixroute(netlink, index, ip, PLACEHOLDER_LIFETIME_SECS)
        })?
        .or_fail_with(|| format!("cannot give `{dev}` a temporary copy of the address {ip}"))?;
        self.wait_for_ipv6_address_ready(ip).map(|()| true)
    }

    pub(super) fn delete_placeholder_address(&mut self, dev: &IfName, ip: IpAddr) -> Result<bool> {
        // The real address must be able to receive packets before its copy goes.
        self.wait_for_ipv6_address_ready(ip)?;
        let host_prefix = ip.into();
        self.apply_link_step(&Step::build_delete_address_step(NetnsSide::Target, dev, host_prefix))
    }

    /// Waits until a new IPv6 address can receive packets, which is when `addrconf_dad_work` in
    /// `net/ipv6/addrconf.c` has added its local route.
    ///
    /// Polling is needed: with `nodad` no flag shows this state, and the address event comes before
    /// the route.
    fn wait_for_ipv6_address_ready(&mut self, ip: IpAddr) -> Result<()> {
        if ip.is_ipv4() {
            return Ok(());
        }

        let interrupt = self.interrupt;
        let deadline = interrupt
            .new_interruptible_retry_timer(ADDRESS_READY_TIMEOUT, Duration::from_millis(1));
        loop {
            let is_ready =
                ipv6_address_has_local_routes(self.netlink_for_side(NetnsSide::Target)?, ip)
                    .or_fail_with(|| format!("cannot wait for the address {ip}"))?;
            // A signal ends the wait, like the timeout.
            if is_ready || !deadline.sleep_before_retry().unwrap_or(false) {
                return Ok(());
            }
        }
    }
}

/// Returns whether each link that has the IPv6 address also has the address's local route.
fn ipv6_address_has_local_routes(netlink: &mut NetlinkSocket, ip: IpAddr) -> KernelResult<bool> {
    let mut routes = raw_ip_config::list_routes_of_all_links(netlink)?;
    routes.retain(|(_, route)| route.kind == libc::RTN_LOCAL && route.destination.ip() == ip);

    let addresses = addr::list_by_family(netlink, IpFamily::V6)?;
    let mut copies = addresses.iter().filter(|address| address.ip.ip() == ip);
    Ok(copies.all(|copy| routes.iter().any(|(link, _)| *link == copy.link)))
}
