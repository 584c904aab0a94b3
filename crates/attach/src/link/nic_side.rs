//! Looks after what a container's macvlan or ipvlan needs on the host: VLAN links, the host shim,
//! and routes.
//!
//! A host cannot talk to the macvlans or ipvlans on its NIC through that NIC itself, hence the
//! shim. With `svlan`, the outer tag of QinQ, there are two VLAN links, one on top of the other.
//!
//! These links are shared, so a detach removes them only with their last user. That user need not
//! be in this store's records: another program may have put a link of its own on `eth0.10`, inside
//! some namespace.

use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_lookup::nic::{HostShimKernelState, format_vlan_ifname};
use netpipe_plan::link_kind::macvlan_ipvlan as plan;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{Step, teardown};
use netpipe_registry::nic_link::{HostShim, NicSubinterfaceRecord, auto_vlan_owner_mark};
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
    Ok(plan::plan_host_routes_to_container(record, &shim_state, addresses))
}

#[derive(Debug)]
pub struct NicSideState {
    /// The link directly below the attachment's link: the NIC or a VLAN. `None` if it is missing.
    pub parent: Option<Link>,
    /// The outer VLAN link, if the attachment uses QinQ.
    pub outer: Option<Link>,
    /// The state of the host shim, or `None` if the attachment uses none.
    pub shim: Option<HostShimKernelState>,
}

impl NicSideState {
    pub fn read(netlink: &mut NetlinkSocket, record: &AttachmentRecord) -> Result<Self> {
        let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
        let outer_name = match svlan {
            Some(svlan) => Some(format_vlan_ifname(&record.link, svlan)?),
            None => None,
        };

        let parent = links::find(netlink, record.parent_link())?;
        let outer = match outer_name {
            Some(name) => links::find(netlink, &name)?,
            None => None,
        };
        let shim = match record.host_shim()? {
            Some(shim) => Some(HostShimKernelState::read(netlink, shim)?),
            None => None,
        };
        Ok(Self { parent, outer, shim })
    }

    pub fn shim_repair_steps(&self, record: &AttachmentRecord) -> Vec<Step> {
        let Some(shim_state) = &self.shim else {
            return Vec::new();
        };
        let mut steps = plan::plan_host_shim_link_setup(shim_state);
        steps.extend(plan::plan_host_routes_to_container(
            record,
            shim_state,
            &record.static_and_leased_addresses(),
        ));
        steps
    }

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
        return teardown::plan_deleting_host_routes_to_container(
            record,
            &record.static_and_leased_addresses(),
        );
    }

    links.retain(|link| link.name != shim.name.as_str());
    Ok(vec![teardown::plan_deleting_host_shim(&shim)])
}

/// Returns the steps that remove an attachment's host objects: its routes, the shim if no other
/// attachment needs it, and netpipe's VLAN links if this was their last user.
///
/// `detached` lists the attachments being removed, including this one. `links` and `addresses` are
/// the host's.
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
    let mut remaining_links = links.to_vec();
    let mut steps = plan_shim_cleanup(ctx, record, detached, &mut remaining_links)?;

    let is_used_by_others = |name: &IfName| -> Result<bool> {
        let users = registry.list_link_attachments_on_this_machine(name)?;
        Ok(users.iter().any(|user| !detached.contains(&user)))
    };
    let mark = auto_vlan_owner_mark(record.store);

    let mut name = find_topmost_vlan_name(record, nic, &remaining_links)?;
    while let Some(link) = remaining_links.iter().find(|link| link.name == name.as_str()) {
        if !teardown::is_unused_auto_vlan(link, &mark, &remaining_links, addresses)
            || is_used_by_others(&name)?
            || has_foreign_upper_links_in_other_netns(link, record, detached)?
        {
            break;
        }
        steps.push(Step::Nic(NicSubinterfaceStep::DelUnusedVlan {
            name: name.clone(),
            mark: mark.clone(),
        }));

        let Some(lower) = remaining_links.iter().find(|lower| Some(lower.index) == link.peer)
        else {
            break;
        };
        let lower_name: IfName = lower.name.parse()?;
        remaining_links.retain(|link| link.name != name.as_str());
        name = lower_name;
    }
    Ok(steps)
}

/// Returns the name of the attachment's parent link or, if that is an inner VLAN which was never
/// created or has been deleted, the name of the outer VLAN.
fn find_topmost_vlan_name(
    record: &AttachmentRecord,
    nic: &NicSubinterfaceRecord,
    links: &[Link],
) -> Result<IfName> {
    let parent_exists = links.iter().any(|link| link.name == nic.parent.as_str());
    match nic.svlan {
        Some(svlan) if !parent_exists => format_vlan_ifname(&record.link, svlan),
        _ => Ok(nic.parent.clone()),
    }
}

/// Returns whether `link` has upper links in other namespaces that do not belong to the `detached`
/// attachments, but to another store or program.
fn has_foreign_upper_links_in_other_netns(
    link: &Link,
    record: &AttachmentRecord,
    detached: &[&AttachmentId],
) -> Result<bool> {
    let marks: Vec<String> =
        detached.iter().map(|owner| format_owner_mark(record.store, &owner.to_string())).collect();
    let is_being_detached =
        |upper: &Link| upper.alias.as_ref().is_some_and(|alias| marks.contains(alias));
    let uppers = other_netns::find_child_links_in_other_netns(link.index)?;
    Ok(uppers.iter().any(|upper| !is_being_detached(upper)))
}
