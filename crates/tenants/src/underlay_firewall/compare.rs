//! Gathers the inputs of the host's nftables table `netpipe-fabric`, and compares the table.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::desired::UnderlayFirewallInputs;
use crate::change_plan::PlannedChange;
use crate::nft::{UNDERLAY_FIREWALL_TABLE, table_owner_comment};
use crate::nft_diff;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::{Context, links};
use netpipe_plan::RouterStepNetns;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::IfName;
use netpipe_sys::link;

/// Plans the change to the nftables table that protects the fabric's traffic on this host.
///
/// If `is_current` is false, `hosts` may be stale, so the table's sets are not compared. If the
/// table is missing or its rules differ, it is still written whole, with sets built from `hosts`.
pub(crate) fn plan_host_table_change(
    ctx: &Context,
    hosts: &FabricHosts,
    is_current: bool,
) -> Result<Option<PlannedChange>> {
    let Some(membership) = &ctx.membership else {
        return Ok(None);
    };

    // Set elements that are not read are not compared, so the sets stay as they are.
    let with_elements = is_current;
    let existing = nft_diff::read_table(UNDERLAY_FIREWALL_TABLE, with_elements)?;
    let store = ctx.store_id()?;
    let owner = table_owner_comment(store);
    if existing.as_ref().is_some_and(|table| table.has_other_owner(&owner)) {
        // The error reads "another state directory VERB the nftables table".
        let verb = "of this host is in a fabric, and has";
        return Err(nft_diff::table_owned_by_other_store_error(UNDERLAY_FIREWALL_TABLE, verb));
    }

    let store_ports =
        [membership.fabric.store_client_port(), membership.fabric.store_raft_peer_port()];
    let control_plane = UnderlayFirewallInputs {
        control_port: membership.fabric.control_port,
        store_ports: membership.etcd.is_none().then_some(store_ports),
        lans: find_fabric_lan_links(ctx, membership, hosts)?,
        private_link: membership.fixed.link.clone(),
    };

    let table = super::desired::build_host_nft_table(
        &membership.overlay_config(),
        hosts,
        &control_plane,
        store,
    );
    let translated_subnets = Vec::new();
    Ok(nft_diff::plan_table_change(&RouterStepNetns::Host, existing, table, translated_subnets))
}

/// Plans the deletion of the host's fabric table, unless it belongs to another store.
pub(crate) fn plan_host_table_deletion(ctx: &Context) -> Result<Option<PlannedChange>> {
    let owner = table_owner_comment(ctx.store_id()?);
    let with_elements = true;
    let existing = nft_diff::read_table(UNDERLAY_FIREWALL_TABLE, with_elements)?
        .filter(|table| !table.has_other_owner(&owner));

    // The description reads "nothing needs the nftables table".
    let subject = "nothing";
    Ok(existing
        .map(|table| nft_diff::plan_host_table_deletion(UNDERLAY_FIREWALL_TABLE, table, subject)))
}

/// Returns the host's links that have a subnet which contains a host of the fabric, including this
/// host.
fn find_fabric_lan_links(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &FabricHosts,
) -> Result<BTreeSet<IfName>> {
    let mut netlink = ctx.open_host_netlink()?;
    let FabricHosts(records_by_name) = hosts;
    let host_ips = records_by_name.values().map(|(_, vtep)| vtep.address);
    let host_ips: Vec<IpAddr> = host_ips.chain([membership.local]).collect();
    let mut addresses = links::list_addresses(&mut netlink)?;
    addresses.retain(|address| host_ips.iter().any(|ip| address.ip.contains(*ip)));

    let mut lan_links = BTreeSet::new();
    for address in addresses {
        let link = link::get_by_index(&mut netlink, address.link)
            .or_fail_with(|| "cannot look up the host's links".into())?;
        lan_links.extend(link.and_then(|link| link.name.parse().ok()));
    }
    Ok(lan_links)
}
