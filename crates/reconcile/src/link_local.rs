//! Repairs the IPv6 link-local addresses of netpipe's links on the host, and closes those without any.
//!
//! Commands keep these addresses right. What is left are the links of earlier releases, those
//! that Open vSwitch has recreated, and bridges whose addresses somebody else has changed.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::object::{ObjectDiff, ReconciledObject};
use netpipe_attach::check::DriftChecker;
use netpipe_base::Result;
use netpipe_context::{Context, links, pause};
use netpipe_exec::host_input::is_rp_filter_off_for_link;
use netpipe_exec::link_local::{
    mark_ovs_bridge_and_sync_link_local, sync_link_local_ip_and_host_input,
};
use netpipe_lookup::attach_point::is_mark_of_netpipe_created_bridge;
use netpipe_lookup::ovs::is_openvswitch_or_tun_link;
use netpipe_plan::link_local::{LinkLocalChange, is_managed, plan_change};
use netpipe_registry::keys;
use netpipe_registry::port::NicPortRecord;
use netpipe_spec::IfName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::link::addr_gen::{self, AddrGenMode};
use netpipe_sys::ovsdb;

pub(super) struct LinkLocalAddressesObject;

impl LinkLocalAddressesObject {
    /// Returns the object if there is something to repair.
    pub fn new_if_needed(ctx: &Context) -> Result<Option<Self>> {
        Ok((!list_links_needing_link_local_change(ctx)?.is_empty()).then_some(Self))
    }
}

impl ReconciledObject for LinkLocalAddressesObject {
    fn label(&self) -> String {
        "link-local addresses".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({})
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let describe = |(link, change): (Link, _)| match change {
            LinkLocalChange::Remove(_) => format!("containers reach the host on `{}`", link.name),
            LinkLocalChange::Add(_) => format!("`{}` has none, which IPv6 needs", link.name),
        };
        let lines = list_links_needing_link_local_change(checker.ctx)?.into_iter().map(describe);
        Ok(ObjectDiff::from_lines(lines.collect()))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let mut host = ctx.open_host_netlink()?;
        for (link, _) in list_links_needing_link_local_change(ctx)? {
            let name: IfName = link.name.parse()?;
            // A command may be adding an address to a bridge.
            let _lock = if is_veth(&link) { None } else { Some(ctx.lock_bridge(&name)?) };
            if is_managed(&link) {
                sync_link_local_ip_and_host_input(&mut host, &link.name)?;
            } else {
                mark_ovs_bridge_and_sync_link_local(&mut host, &name)?;
            }
        }
        Ok(())
    }
}

fn is_veth(link: &Link) -> bool {
    link.kind.as_deref() == Some("veth")
}

fn list_links_needing_link_local_change(ctx: &Context) -> Result<Vec<(Link, LinkLocalChange)>> {
    let mut host = ctx.open_host_netlink()?;
    let mut candidates = links::list(&mut host)?;
    candidates.retain(|link| {
        let is_settled_port = is_veth(link) && link.addr_gen_mode == AddrGenMode::NONE;
        let may_be_ovs_bridge = link.alias.is_none() && is_openvswitch_or_tun_link(link);
        !is_settled_port && (is_managed(link) || may_be_ovs_bridge)
    });
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    let all_addresses = links::list_addresses(&mut host)?;
    let default_mode = addr_gen::get_default_mode();
    let mut wrong = Vec::new();
    for link in candidates {
        let mut addresses = all_addresses.clone();
        addresses.retain(|address| address.link == link.index);
        match plan_change(&link, &addresses, default_mode) {
            // Another program may have turned IPv6 off on purpose.
            Some(LinkLocalChange::Add(_)) if !addresses.iter().any(is_static_ipv6) => {}
            Some(change) => wrong.push((link, change)),
            None if addresses.is_empty()
                && link.master.is_none()
                && is_rp_filter_off_for_link(&link) =>
            {
                wrong.push((link, LinkLocalChange::Remove(Vec::new())));
            }
            None => {}
        }
    }

    if wrong.iter().any(|(link, _)| !is_managed(link)) {
        let ovs_bridges = list_own_ovs_bridges(ctx).unwrap_or_default();
        wrong.retain(|(link, _)| is_managed(link) || ovs_bridges.contains(&link.name));
    }
    if !wrong.is_empty() {
        let mut spared = list_bridges_with_host_addresses(ctx)?;
        spared.extend(list_names_paused_for_agent(ctx)?);
        wrong.retain(|(link, _)| !spared.contains(&link.name));
    }
    Ok(wrong)
}

/// One object stands for all links, so it heeds the pauses of single ones itself. A command ignores
/// pauses, and unlike the agent has no record cache.
fn list_names_paused_for_agent(ctx: &Context) -> Result<Vec<String>> {
    if ctx.records.config().cache.is_none() {
        return Ok(Vec::new());
    }
    let pauses = pause::list_active_agent_pauses(&ctx.state_dir)?;
    Ok(pauses.into_iter().filter_map(|pause| pause.name).collect())
}

fn is_static_ipv6(address: &InterfaceAddress) -> bool {
    address.ip.is_ipv6() && !address.temporary
}

fn list_own_ovs_bridges(ctx: &Context) -> Result<BTreeSet<String>> {
    if !ctx.has_ovs() {
        return Ok(BTreeSet::new());
    }
    let mut bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?;
    bridges.retain(|bridge| bridge.owner_mark().is_some_and(is_mark_of_netpipe_created_bridge));
    Ok(bridges.into_iter().map(|bridge| bridge.name).collect())
}

/// Returns the bridges that have taken a NIC's addresses. The host's network manager may run such a
/// bridge, and needs the link-local address to get the others.
fn list_bridges_with_host_addresses(ctx: &Context) -> Result<BTreeSet<String>> {
    let prefix = keys::host_nic_ports_prefix(&ctx.host);
    let ports = ctx.registry()?.list_records::<NicPortRecord>(&prefix)?;
    let ports = ports.into_iter().flatten();
    Ok(ports.filter(|port| port.moved.is_some()).map(|port| port.bridge.to_string()).collect())
}
