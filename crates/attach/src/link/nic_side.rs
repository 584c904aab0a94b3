//! The host side of attachments on a NIC: VLAN links, the host shim, and the routes through the
//! shim.
//!
//! The host shim is the host's own macvlan or ipvlan on that NIC. The host needs it to reach the
//! containers there.

use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_lookup::nic::{HostShimKernelState, format_vlan_ifname};
use netpipe_plan::link_kind::macvlan_ipvlan as plan;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{Step, teardown};
use netpipe_registry::nic_link::{HostShim, auto_vlan_owner_mark};
use netpipe_registry::record::{AttachmentId, AttachmentRecord, format_owner_mark};
use netpipe_spec::IfName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::other_netns;

/// Returns the steps that add the host's routes to `addresses` through the host shim. Empty if the
/// attachment has no shim.
pub fn plan_shim_routes(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    addresses: &[ipnetwork::IpNetwork],
) -> Result<Vec<Step>> {
    let Some(shim) = record.host_shim()? else {
        return Ok(Vec::new());
    };
    if addresses.is_empty() {
        return Ok(Vec::new());
    }
    let shim_state = HostShimKernelState::read(netlink, shim)?;
    Ok(plan::add_host_route_steps(record, &shim_state, addresses))
}

/// The observed host side of an attachment on a NIC.
#[derive(Debug)]
pub struct NicSideState {
    pub parent: Option<Link>,
    /// The outer VLAN link, if the attachment uses QinQ.
    pub outer: Option<Link>,
    pub shim: Option<HostShimKernelState>,
}

impl NicSideState {
    pub fn read(netlink: &mut NetlinkSocket, record: &AttachmentRecord) -> Result<Self> {
        let mut find = |name: &IfName| links::find(netlink, name);
        let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
        let outer = svlan
            .map(|svlan| format_vlan_ifname(&record.link, svlan))
            .transpose()?;
        let parent = find(record.parent_link())?;
        let outer = match outer {
            Some(name) => find(&name)?,
            None => None,
        };
        let shim = record.host_shim()?;

        Ok(Self {
            parent,
            outer,
            shim: shim
                .map(|shim| HostShimKernelState::read(netlink, shim))
                .transpose()?,
        })
    }

    /// Returns the steps that restore the host shim and the host's routes to an attachment.
    pub fn shim_repair_steps(&self, record: &AttachmentRecord) -> Vec<Step> {
        let Some(shim_state) = &self.shim else {
            return Vec::new();
        };
        let mut steps = plan::plan_host_shim_link_setup(shim_state);
        steps.extend(plan::add_host_route_steps(
            record,
            shim_state,
            &record.static_and_leased_addresses(),
        ));
        steps
    }

    /// Returns the attachment's addresses to which the host has no route through the shim.
    pub fn addresses_without_shim_route(&self, record: &AttachmentRecord) -> Vec<IpAddr> {
        let Some(shim_state) = &self.shim else {
            return Vec::new();
        };
        record
            .static_and_leased_addresses()
            .into_iter()
            .map(|address| address.ip())
            .filter(|ip| !shim_state.routed_ips.contains(ip))
            .collect()
    }
}

/// Returns the steps that remove the host's routes to an attachment, or the whole shim if no other
/// attachment needs it. A deleted shim is also removed from `links`.
fn plan_shim_cleanup(
    ctx: &Context,
    record: &AttachmentRecord,
    detached: &[&AttachmentId],
    links: &mut Vec<Link>,
) -> Result<Vec<Step>> {
    let exists = |shim: &HostShim| links.iter().any(|link| link.name == shim.name.as_str());
    let Some(shim) = record.host_shim()?.filter(exists) else {
        return Ok(Vec::new());
    };

    let needs_shim = |other: &AttachmentRecord| {
        let has_same_shim =
            matches!(other.host_shim(), Ok(Some(other_shim)) if other_shim.name == shim.name);
        has_same_shim && !detached.contains(&&other.owner)
    };
    let users = ctx.registry()?.attachments_on_link(record.parent_link())?;
    if users.iter().any(needs_shim) {
        return teardown::delete_host_route_steps(record, &record.static_and_leased_addresses());
    }

    links.retain(|link| link.name != shim.name.as_str());
    Ok(vec![teardown::delete_host_shim_step(&shim)])
}

/// Returns the steps that remove an attachment's host objects: its routes, the shim if no other
/// attachment needs it, and netpipe's VLAN links if this was their last user. `detached` lists the
/// attachments being removed, including this one. `links` and `addresses` are the host's.
pub fn plan_shim_and_vlan_cleanup(
    ctx: &Context,
    record: &AttachmentRecord,
    detached: &[&AttachmentId],
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> Result<Vec<Step>> {
    let Some(nic) = &record.nic else {
        return Ok(Vec::new());
    };

    let registry = ctx.registry()?;
    let mut links = links.to_vec();
    let mut steps = plan_shim_cleanup(ctx, record, detached, &mut links)?;

    let is_used_by_others = |name: &IfName| -> Result<bool> {
        let users = registry.link_users_on_machine(name)?;
        Ok(users.iter().any(|user| !detached.contains(&user)))
    };
    let mark = auto_vlan_owner_mark(record.store);
    let mut next_vlan = Some(match nic.svlan {
        // Start at the outer VLAN if the inner VLAN was never created or has been deleted.
        Some(svlan) if !links.iter().any(|link| link.name == nic.parent.as_str()) => {
            format_vlan_ifname(&record.link, svlan)?
        }
        _ => nic.parent.clone(),
    });

    // Walk down the stack of VLAN links, and delete each until one is still in use.
    while let Some(name) = next_vlan.take() {
        let Some(link) = links.iter().find(|link| link.name == name.as_str()) else {
            break;
        };
        let is_unused = teardown::is_unused_auto_vlan(link, &mark, &links, addresses);
        if !is_unused
            || is_used_by_others(&name)?
            || has_foreign_uppers_in_other_netns(link, record, detached)?
        {
            break;
        }

        let lower = links.iter().find(|lower| Some(lower.index) == link.peer);
        next_vlan = lower.map(|lower| lower.name.parse()).transpose()?;
        links.retain(|link| link.name != name.as_str());
        let mark = mark.clone();
        steps.push(Step::Nic(NicSubinterfaceStep::DelUnusedVlan { name, mark }));
    }
    Ok(steps)
}

/// Returns whether `link` has upper links in other namespaces that do not belong to the `detached`
/// attachments, but to another store or program.
fn has_foreign_uppers_in_other_netns(
    link: &Link,
    record: &AttachmentRecord,
    detached: &[&AttachmentId],
) -> Result<bool> {
    let marks: Vec<String> = detached
        .iter()
        .map(|owner| format_owner_mark(record.store, &owner.to_string()))
        .collect();
    let is_foreign = |other: &Link| {
        other
            .alias
            .as_ref()
            .is_none_or(|alias| !marks.contains(alias))
    };
    Ok(other_netns::find_upper_links(link.index)?
        .iter()
        .any(is_foreign))
}
