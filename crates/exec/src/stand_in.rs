//! Hands an address over to its temporary copy, and back.

use std::net::IpAddr;
use std::time::Duration;

use crate::Executor;
use netpipe_base::{Context, Result};
use netpipe_plan::stand_in::LIFETIME;
use netpipe_plan::{Side, Step};
use netpipe_spec::IfName;
use netpipe_sys::addr;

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

    /// Even with `nodad`, a new IPv6 address receives nothing until `addrconf_dad_work` in net/ipv6/addrconf.c has
    /// run. That has usually happened before the first look.
    fn await_address(&mut self, ip: IpAddr) -> Result<()> {
        let interrupt = self.interrupt;
        let deadline = interrupt.deadline(LONGEST_WAIT, Duration::from_millis(1));
        loop {
            let all = addr::get_family(self.netlink(Side::Target)?, ip.is_ipv6())
                .or_failed(|| "cannot read the target's addresses".into())?;
            let is_tentative = all.iter().any(|it| it.ip.ip() == ip && it.tentative);
            if !is_tentative || !deadline.wait().unwrap_or(false) {
                return Ok(());
            }
        }
    }
}
