//! Chooses a host's address and MTU, and publishes them in the store.

use std::net::IpAddr;

use super::admin::change_in;
use super::underlay;
use crate::error::{Error, Result};
use crate::ops::context::membership::Membership;
use crate::registry::fabric::{Hosts, VtepRecord};
use crate::registry::keys;
use netpipe_store::Cache;

/// After restoring its address this many times, a host assumes that it is a clone of the other writer.
const MAX_OVERWRITES: usize = 5;

/// The address and MTU to use: the configured ones if the host has that address, and otherwise those of the route
/// to the other hosts. `None` if there is no such route.
pub fn wanted(own: &Membership, hosts: &Hosts) -> Result<Option<(IpAddr, u32)>> {
    for (local, mtu) in [own.chosen, (own.local, own.mtu)] {
        if underlay::is_own(local)? {
            let limit = underlay::link_limit(local)?;
            return Ok(Some((local, mtu.min(limit.unwrap_or(mtu)))));
        }
    }
    let peers = own
        .overlay()
        .peers(hosts)
        .filter(|(_, vtep)| !vtep.behind_nat);
    let peers: Vec<_> = peers.map(|(_, vtep)| (vtep.address, vtep.mtu)).collect();
    let is_free = |ip: &IpAddr| peers.iter().all(|(theirs, _)| theirs != ip);
    let sample = &peers[..peers.len().min(8)];
    let others = sample.iter().map(|(ip, _)| ip).chain(&own.fabric.managers);
    let others: Vec<_> = others.copied().filter(|ip| *ip != own.address).collect();
    let local = underlay::source_towards(&others, own.local.is_ipv6())?.filter(is_free);
    let with_mtu = |local| Ok((local, underlay::mtu(local, sample)?.min(own.chosen.1)));
    local.map(with_mtu).transpose()
}

/// The address that this host published last, and how often it had to overwrite another.
#[derive(Default)]
pub struct Publisher(Option<(IpAddr, usize)>);

impl Publisher {
    /// Updates the host's VTEP record if it is out of date.
    pub fn publish(
        &mut self,
        cache: &Cache,
        (own, member_fails): (&Membership, bool),
        stored: &VtepRecord,
    ) -> Result<()> {
        let subnets = underlay::subnets()?;
        let change = |vtep: &mut VtepRecord| {
            (vtep.address, vtep.mtu, vtep.subnets) = (own.address, own.mtu, subnets.clone());
            (vtep.behind_nat, vtep.member_fails) = (own.behind_nat, member_fails);
        };
        let mut wanted = stored.clone();
        change(&mut wanted);
        if wanted == *stored {
            return Ok(());
        }
        let same = self.0.filter(|(ip, _)| *ip == own.address);
        let times = same.map_or(0, |(_, times)| times);
        if times >= MAX_OVERWRITES && stored.address != own.address && own.local != own.chosen.0 {
            return Err(Error::conflict(format!(
                "the machine at {} has this host's key: if this one is its clone, run `netpipe fabric leave --force` here",
                stored.address
            )));
        }
        change_in(cache, &keys::vtep(&own.name), change)?;
        self.0 = Some((
            own.address,
            times + usize::from(stored.address != own.address),
        ));
        Ok(())
    }
}
