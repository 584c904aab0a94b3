//! The host side of links on a NIC: VLANs, the shim and its routes.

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

/// The steps that add the host's routes through the shim to further addresses of an attachment.
pub fn plan_shim_routes(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    addresses: &[ipnetwork::IpNetwork],
) -> Result<Vec<Step>> {
    let Some(shim) = record.host_shim()?.filter(|_| !addresses.is_empty()) else {
        return Ok(Vec::new());
    };
    let site = HostShimKernelState::read(netlink, shim)?;
    Ok(plan::add_host_route_steps(record, &site, addresses))
}

/// The host's part of a link on a NIC.
#[derive(Debug)]
pub struct NicSideState {
    pub parent: Option<Link>,
    /// The outer VLAN, with QinQ.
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
        let outer = outer.and_then(|name| find(&name).transpose()).transpose()?;
        let shim = record.host_shim()?;
        Ok(Self {
            parent,
            outer,
            shim: shim
                .map(|shim| HostShimKernelState::read(netlink, shim))
                .transpose()?,
        })
    }

    /// The steps that restore the shim and the host's routes to an attachment.
    pub fn shim_repair_steps(&self, record: &AttachmentRecord) -> Vec<Step> {
        let Some(site) = &self.shim else {
            return Vec::new();
        };
        let mut steps = plan::plan_host_shim_link_setup(site);
        steps.extend(plan::add_host_route_steps(
            record,
            site,
            &record.static_and_leased_addresses(),
        ));
        steps
    }

    /// The addresses to which the host has no route through the shim.
    pub fn addresses_without_shim_route(&self, record: &AttachmentRecord) -> Vec<IpAddr> {
        let Some(site) = &self.shim else {
            return Vec::new();
        };
        let all = record
            .static_and_leased_addresses()
            .into_iter()
            .map(|ip| ip.ip());
        all.filter(|ip| !site.reached.contains(ip)).collect()
    }
}

/// The steps that remove the host's routes to an attachment, or the whole shim if no other
/// attachment needs it. A removed shim is dropped from `links`.
fn plan_shim_cleanup(
    ctx: &Context,
    record: &AttachmentRecord,
    gone: &[&AttachmentId],
    links: &mut Vec<Link>,
) -> Result<Vec<Step>> {
    let there = |shim: &HostShim| links.iter().any(|link| link.name == shim.name.as_str());
    let Some(shim) = record.host_shim()?.filter(there) else {
        return Ok(Vec::new());
    };
    let needs_it = |other: &AttachmentRecord| {
        let same = matches!(other.host_shim(), Ok(Some(own)) if own.name == shim.name);
        same && !gone.contains(&&other.owner)
    };
    let users = ctx.registry()?.attachments_on_link(record.parent_link())?;
    if users.iter().any(needs_it) {
        return teardown::delete_host_route_steps(record, &record.static_and_leased_addresses());
    }
    links.retain(|link| link.name != shim.name.as_str());
    Ok(vec![teardown::delete_host_shim_step(&shim)])
}

/// The steps that remove an attachment's host objects: its routes, the shim if no other attachment
/// needs it, and netpipe's VLANs if it was their last user. `gone` lists the attachments being
/// removed, including this one. `links` and `addresses` are the host's.
pub fn plan_shim_and_vlan_cleanup(
    ctx: &Context,
    record: &AttachmentRecord,
    gone: &[&AttachmentId],
    links: &[Link],
    addresses: &[InterfaceAddress],
) -> Result<Vec<Step>> {
    let Some(nic) = &record.nic else {
        return Ok(Vec::new());
    };
    let registry = ctx.registry()?;
    let mut links = links.to_vec();
    let mut steps = plan_shim_cleanup(ctx, record, gone, &mut links)?;
    let is_used_by_others = |name: &IfName| -> Result<bool> {
        let users = registry.link_users_on_machine(name)?;
        Ok(users.iter().any(|user| !gone.contains(&user)))
    };
    let mark = auto_vlan_owner_mark(record.store);
    let mut next = Some(match nic.svlan {
        // The inner VLAN was never created, or is gone.
        Some(svlan) if !links.iter().any(|link| link.name == nic.parent.as_str()) => {
            format_vlan_ifname(&record.link, svlan)?
        }
        _ => nic.parent.clone(),
    });
    while let Some(name) = next.take() {
        let Some(link) = links.iter().find(|link| link.name == name.as_str()) else {
            break;
        };
        let unused = teardown::is_unused_auto_vlan(link, &mark, &links, addresses);
        if !unused
            || is_used_by_others(&name)?
            || has_foreign_uppers_in_other_netns(link, record, gone)?
        {
            break;
        }
        let below = links.iter().find(|below| Some(below.index) == link.peer);
        next = below.map(|below| below.name.parse()).transpose()?;
        links.retain(|link| link.name != name.as_str());
        let mark = mark.clone();
        steps.push(Step::Nic(NicSubinterfaceStep::DelUnusedVlan { name, mark }));
    }
    Ok(steps)
}

/// Whether this link carries links in other namespaces that belong to another store or program, not
/// to these attachments.
fn has_foreign_uppers_in_other_netns(
    link: &Link,
    record: &AttachmentRecord,
    gone: &[&AttachmentId],
) -> Result<bool> {
    let marks = gone
        .iter()
        .map(|owner| format_owner_mark(record.store, &owner.to_string()));
    let marks: Vec<String> = marks.collect();
    let strange = |other: &Link| {
        other
            .alias
            .as_ref()
            .is_none_or(|alias| !marks.contains(alias))
    };
    Ok(other_netns::find_upper_links(link.index)?
        .iter()
        .any(strange))
}
