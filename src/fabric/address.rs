//! Keeps a host's address and MTU right, and publishes them.

use std::net::IpAddr;

use super::admin::change_in;
use super::underlay;
use crate::error::{Error, Result};
use crate::ops::context::membership::Membership;
use crate::registry::fabric::{Hosts, VtepRecord};
use crate::registry::keys;
use netpipe_store::Cache;

/// How often a host puts its address back before it takes the other writer for its original.
const OVERWRITES: usize = 5;

/// The address and MTU that the host is to use: the chosen ones if it can, and else those of the way to the
/// others. None while there is no such way.
pub fn wanted(own: &Membership, hosts: &Hosts) -> Result<Option<(IpAddr, u32)>> {
    for (local, mtu) in [own.chosen, (own.local, own.mtu)] {
        if underlay::is_own(local)? {
            let limit = underlay::link_limit(local)?;
            return Ok(Some((local, mtu.min(limit.unwrap_or(mtu)))));
        }
    }
    let peers = own.overlay().peers(hosts).filter(|(_, it)| !it.behind_nat);
    let peers: Vec<_> = peers.map(|(_, it)| (it.address, it.mtu)).collect();
    let is_free = |ip: &IpAddr| peers.iter().all(|(theirs, _)| theirs != ip);
    let some = &peers[..peers.len().min(8)];
    let others = some.iter().map(|(ip, _)| ip).chain(&own.fabric.managers);
    let others: Vec<_> = others.copied().filter(|ip| *ip != own.address).collect();
    let local = underlay::source_towards(&others, own.local.is_ipv6())?.filter(is_free);
    let with_mtu = |local| Ok((local, underlay::mtu(local, some)?.min(own.chosen.1)));
    local.map(with_mtu).transpose()
}

/// The address that this host has written last, and how many times.
#[derive(Default)]
pub struct Publisher(Option<(IpAddr, usize)>);

impl Publisher {
    /// Brings the host's record to what it knows of itself.
    pub fn publish(
        &mut self,
        cache: &Cache,
        (own, member_fails): (&Membership, bool),
        there: &VtepRecord,
    ) -> Result<()> {
        let subnets = underlay::subnets()?;
        let change = |it: &mut VtepRecord| {
            (it.address, it.mtu, it.subnets) = (own.address, own.mtu, subnets.clone());
            (it.behind_nat, it.member_fails) = (own.behind_nat, member_fails);
        };
        let mut wanted = there.clone();
        change(&mut wanted);
        if wanted == *there {
            return Ok(());
        }
        let same = self.0.filter(|(ip, _)| *ip == own.address);
        let times = same.map_or(0, |(_, times)| times);
        if times >= OVERWRITES && there.address != own.address && own.local != own.chosen.0 {
            return Err(Error::conflict(format!(
                "the machine at {} has this host's key: if this one is its clone, run `netpipe fabric leave --force` here",
                there.address
            )));
        }
        change_in(cache, &keys::vtep(&own.name), change)?;
        self.0 = Some((
            own.address,
            times + usize::from(there.address != own.address),
        ));
        Ok(())
    }
}
