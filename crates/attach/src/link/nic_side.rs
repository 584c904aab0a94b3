//! The host side of links on a NIC: VLANs, the shim and its routes.

use std::net::IpAddr;

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_plan::kind::nic as plan;
use netpipe_plan::nic_step::NicStep;
use netpipe_plan::{Step, teardown};
use netpipe_registry::on_nic::{Shim, auto_vlan};
use netpipe_registry::record::{AttachmentRecord, Owner, mark};
use netpipe_resolve::nic::{ShimState, vlan_name};
use netpipe_spec::IfName;
use netpipe_sys::addr::Address;
use netpipe_sys::elsewhere;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// The steps that add the host's routes through the shim to further addresses of an attachment.
pub fn routes_to(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    addresses: &[ipnetwork::IpNetwork],
) -> Result<Vec<Step>> {
    let Some(shim) = record.shim()?.filter(|_| !addresses.is_empty()) else {
        return Ok(Vec::new());
    };
    let site = ShimState::find(netlink, shim)?;
    Ok(plan::host_routes(record, &site, addresses))
}

/// The host's part of a link on a NIC.
#[derive(Debug)]
pub struct NicSide {
    pub parent: Option<Link>,
    /// The outer VLAN, with QinQ.
    pub outer: Option<Link>,
    pub shim: Option<ShimState>,
}

impl NicSide {
    pub fn find(netlink: &mut NetlinkSocket, record: &AttachmentRecord) -> Result<Self> {
        let mut find = |name: &IfName| links::find(netlink, name);
        let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
        let outer = svlan
            .map(|svlan| vlan_name(&record.link, svlan))
            .transpose()?;
        let parent = find(record.uplink())?;
        let outer = outer.and_then(|name| find(&name).transpose()).transpose()?;
        let shim = record.shim()?;
        Ok(Self {
            parent,
            outer,
            shim: shim
                .map(|shim| ShimState::find(netlink, shim))
                .transpose()?,
        })
    }

    /// The steps that restore the shim and the host's routes to an attachment.
    pub fn ways_to(&self, record: &AttachmentRecord) -> Vec<Step> {
        let Some(site) = &self.shim else {
            return Vec::new();
        };
        let mut steps = plan::shim(site);
        steps.extend(plan::host_routes(record, site, &record.own_addresses()));
        steps
    }

    /// The addresses to which the host has no route through the shim.
    pub fn unreached(&self, record: &AttachmentRecord) -> Vec<IpAddr> {
        let Some(site) = &self.shim else {
            return Vec::new();
        };
        let all = record.own_addresses().into_iter().map(|ip| ip.ip());
        all.filter(|ip| !site.reached.contains(ip)).collect()
    }
}

/// The steps that remove the host's routes to an attachment, or the whole shim if no other
/// attachment needs it. A removed shim is dropped from `links`.
fn leave_shim(
    ctx: &Context,
    record: &AttachmentRecord,
    gone: &[&Owner],
    links: &mut Vec<Link>,
) -> Result<Vec<Step>> {
    let there = |shim: &Shim| links.iter().any(|link| link.name == shim.name.as_str());
    let Some(shim) = record.shim()?.filter(there) else {
        return Ok(Vec::new());
    };
    let needs_it = |other: &AttachmentRecord| {
        let same = matches!(other.shim(), Ok(Some(own)) if own.name == shim.name);
        same && !gone.contains(&&other.owner)
    };
    let users = ctx.registry()?.users_of(record.uplink())?;
    if users.iter().any(needs_it) {
        return teardown::host_routes(record, &record.own_addresses());
    }
    links.retain(|link| link.name != shim.name.as_str());
    Ok(vec![teardown::shim(&shim)])
}

/// The steps that remove an attachment's host objects: its routes, the shim if no other attachment
/// needs it, and netpipe's VLANs if it was their last user. `gone` lists the attachments being
/// removed, including this one. `links` and `addresses` are the host's.
pub fn leaving(
    ctx: &Context,
    record: &AttachmentRecord,
    gone: &[&Owner],
    links: &[Link],
    addresses: &[Address],
) -> Result<Vec<Step>> {
    let Some(nic) = &record.nic else {
        return Ok(Vec::new());
    };
    let registry = ctx.registry()?;
    let mut links = links.to_vec();
    let mut steps = leave_shim(ctx, record, gone, &mut links)?;
    let is_used_by_others = |name: &IfName| -> Result<bool> {
        let users = registry.users_on_machine(name)?;
        Ok(users.iter().any(|user| !gone.contains(&user)))
    };
    let mark = auto_vlan(record.store);
    let mut next = Some(match nic.svlan {
        // The inner VLAN was never created, or is gone.
        Some(svlan) if !links.iter().any(|link| link.name == nic.parent.as_str()) => {
            vlan_name(&record.link, svlan)?
        }
        _ => nic.parent.clone(),
    });
    while let Some(name) = next.take() {
        let Some(link) = links.iter().find(|link| link.name == name.as_str()) else {
            break;
        };
        let unused = teardown::is_unused_vlan(link, &mark, &links, addresses);
        if !unused || is_used_by_others(&name)? || is_used_elsewhere(link, record, gone)? {
            break;
        }
        let below = links.iter().find(|below| Some(below.index) == link.peer);
        next = below.map(|below| below.name.parse()).transpose()?;
        links.retain(|link| link.name != name.as_str());
        let mark = mark.clone();
        steps.push(Step::Nic(NicStep::DelUnusedVlan { name, mark }));
    }
    Ok(steps)
}

/// Whether this link carries links in other namespaces that belong to another store or program, not
/// to these attachments.
fn is_used_elsewhere(link: &Link, record: &AttachmentRecord, gone: &[&Owner]) -> Result<bool> {
    let marks = gone
        .iter()
        .map(|owner| mark(record.store, &owner.to_string()));
    let marks: Vec<String> = marks.collect();
    let strange = |other: &Link| {
        other
            .alias
            .as_ref()
            .is_none_or(|alias| !marks.contains(alias))
    };
    Ok(elsewhere::links_on(link.index)?.iter().any(strange))
}
