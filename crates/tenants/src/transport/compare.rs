//! Compares the host's table for a fabric with the wanted one.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::wanted::Surroundings;
use crate::change::Change;
use crate::rules::{TRANSPORT_TABLE, table_owner};
use crate::tables;
use netpipe_base::{Context as _, Result};
use netpipe_context::records::membership::Membership;
use netpipe_context::{Context, links};
use netpipe_plan::Within;
use netpipe_registry::fabric::Hosts;
use netpipe_spec::IfName;
use netpipe_store::Access;
use netpipe_sys::link;

/// Unless the hosts are known for certain, only the rules are compared, and the sets stay as they are.
pub(crate) fn table(ctx: &Context, hosts: &Hosts, is_current: bool) -> Result<Option<Change>> {
    let Some(own) = &ctx.membership else {
        return Ok(None);
    };
    let (there, store) = (tables::read(TRANSPORT_TABLE, is_current)?, ctx.store_id()?);
    let owner = table_owner(store);
    if there.as_ref().is_some_and(|found| found.is_foreign(&owner)) {
        let how = "of this host is in a fabric, and has";
        return Err(tables::taken(TRANSPORT_TABLE, how));
    }
    let store_ports = [own.fabric.client_port(), own.fabric.peer_port()];
    let around = Surroundings {
        control_port: own.fabric.control_port,
        store_ports: own.etcd.is_none().then_some(store_ports),
        etcd: etcd(own),
        lans: lans(ctx, own, hosts)?,
        private_link: own.fixed.link.clone(),
    };
    let table = super::wanted::host_table(&own.overlay(), hosts, &around, store);
    Ok(tables::change(&Within::Host, there, table, Vec::new()))
}

/// Removes the table, unless it is another store's.
pub(crate) fn removal(ctx: &Context) -> Result<Option<Change>> {
    let owner = table_owner(ctx.store_id()?);
    let own = tables::read(TRANSPORT_TABLE, true)?.filter(|found| !found.is_foreign(&owner));
    Ok(own.map(|found| tables::removal(TRANSPORT_TABLE, found, "nothing")))
}

/// The endpoints that are given by address. A name may stand for other addresses at each comparison.
fn etcd(own: &Membership) -> Vec<SocketAddr> {
    let access = own
        .etcd
        .as_ref()
        .and_then(|it| Access::parse(&it.urls).ok());
    let urls = access.into_iter().flat_map(|access| access.endpoints);
    urls.filter_map(|url| url.to_string().rsplit('/').next()?.parse().ok())
        .collect()
}

fn lans(ctx: &Context, own: &Membership, hosts: &Hosts) -> Result<BTreeSet<IfName>> {
    let mut netlink = ctx.host_netlink()?;
    let ends = hosts.0.values().map(|(_, vtep)| vtep.address);
    let ends: Vec<IpAddr> = ends.chain([own.local]).collect();
    let mut held = links::addresses(&mut netlink)?;
    held.retain(|held| ends.iter().any(|ip| held.ip.contains(*ip)));
    let mut all = BTreeSet::new();
    for address in held {
        let found = link::get_by_index(&mut netlink, address.link)
            .or_failed(|| "cannot look up the host's links".into())?;
        all.extend(found.and_then(|link| link.name.parse().ok()));
    }
    Ok(all)
}
