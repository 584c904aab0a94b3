//! Compares the host's table for a fabric with the wanted one.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::desired::ControlPlanePortsAndLanLinks;
use crate::change_plan::PlannedChange;
use crate::nft::{UNDERLAY_FIREWALL_TABLE, table_owner_comment};
use crate::nft_diff;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, links};
use netpipe_plan::HostOrRouterNetns;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::IfName;
use netpipe_store::KvClientConfig;
use netpipe_sys::link;

/// Unless the hosts are known for certain, only the rules are compared, and the sets stay as they are.
pub(crate) fn plan_host_table_change(
    ctx: &Context,
    hosts: &FabricHosts,
    is_current: bool,
) -> Result<Option<PlannedChange>> {
    let Some(own) = &ctx.membership else {
        return Ok(None);
    };
    let there = nft_diff::read_table(UNDERLAY_FIREWALL_TABLE, is_current)?;
    let store = ctx.store_id()?;
    let owner = table_owner_comment(store);
    if there
        .as_ref()
        .is_some_and(|found| found.has_other_owner(&owner))
    {
        let how = "of this host is in a fabric, and has";
        return Err(nft_diff::table_owned_by_other_store_error(
            UNDERLAY_FIREWALL_TABLE,
            how,
        ));
    }
    let store_ports = [own.fabric.client_port(), own.fabric.peer_port()];
    let around = ControlPlanePortsAndLanLinks {
        control_port: own.fabric.control_port,
        store_ports: own.etcd.is_none().then_some(store_ports),
        etcd: external_etcd_addresses(own),
        lans: find_fabric_lan_links(ctx, own, hosts)?,
        private_link: own.fixed.link.clone(),
    };
    let table = super::desired::build_host_nft_table(&own.overlay_config(), hosts, &around, store);
    Ok(nft_diff::plan_table_change(
        &HostOrRouterNetns::Host,
        there,
        table,
        Vec::new(),
    ))
}

/// Removes the table, unless it is another store's.
pub(crate) fn plan_host_table_deletion(ctx: &Context) -> Result<Option<PlannedChange>> {
    let owner = table_owner_comment(ctx.store_id()?);
    let own = nft_diff::read_table(UNDERLAY_FIREWALL_TABLE, true)?
        .filter(|found| !found.has_other_owner(&owner));
    Ok(own
        .map(|found| nft_diff::plan_host_table_deletion(UNDERLAY_FIREWALL_TABLE, found, "nothing")))
}

/// The endpoints that are given by address. A name may stand for other addresses at each comparison.
fn external_etcd_addresses(membership: &FabricMembership) -> Vec<SocketAddr> {
    let access = membership
        .etcd
        .as_ref()
        .and_then(|it| KvClientConfig::parse_endpoints(&it.urls).ok());
    let urls = access.into_iter().flat_map(|access| access.endpoints);
    urls.filter_map(|url| url.to_string().rsplit('/').next()?.parse().ok())
        .collect()
}

fn find_fabric_lan_links(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<BTreeSet<IfName>> {
    let mut netlink = ctx.open_host_netlink()?;
    let ends = hosts.0.values().map(|(_, vtep)| vtep.address);
    let ends: Vec<IpAddr> = ends.chain([membership.local]).collect();
    let mut held = links::list_addresses(&mut netlink)?;
    held.retain(|held| ends.iter().any(|ip| held.ip.contains(*ip)));
    let mut all = BTreeSet::new();
    for address in held {
        let found = link::get_by_index(&mut netlink, address.link)
            .or_fail_with(|| "cannot look up the host's links".into())?;
        all.extend(found.and_then(|link| link.name.parse().ok()));
    }
    Ok(all)
}
