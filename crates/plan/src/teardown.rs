//! Taking an attachment down, from its record and what is there.

use ipnetwork::IpNetwork;

use crate::ipoib_step::IpoibStep;
use crate::kind::{self, ovs};
use crate::nic_step::{HostRoute, NicStep};
use crate::{Side, Step, default_routes, lease, policy_step, port_security};
use netpipe_base::Result;
use netpipe_registry::on_nic::Shim;
use netpipe_registry::record::{AttachmentRecord, auto_bridge};
use netpipe_resolve::Inside;
use netpipe_spec::{LinkKind, Mac, same_value};
use netpipe_sys::addr::Address;
use netpipe_sys::firewall::BridgeRule;
use netpipe_sys::link::Link;

/// The step that deletes the attachment's link. With it go its addresses and routes.
pub fn link(record: &AttachmentRecord) -> Step {
    let (side, name, mac) = record.handle();
    Step::DelLink {
        side,
        name: name.clone(),
        mac,
        mark: Some(record.mark()),
    }
}

/// The steps that take the attachment's link away, from where it is plugged in first: a switch
/// is not to look for a link that is gone. It is deleted, but for a NIC of the host, which
/// comes home.
pub fn leave(record: &AttachmentRecord) -> Result<Vec<Step>> {
    Ok(match record.kind {
        LinkKind::Phys => kind::phys::leave(record)?,
        LinkKind::Ipoib => vec![Step::Ipoib(IpoibStep::Del(kind::ipoib_child(record)))],
        _ => {
            let mut steps: Vec<_> = ovs::plug_out(record).into_iter().collect();
            steps.push(link(record));
            steps.extend(port_security::forget(record));
            steps
        }
    })
}

/// The steps that restore the routes and settings that the attachment replaced in the target. They
/// follow the deletion of the link. Objects that were changed since stay as they are: a route whose
/// link is gone, one that somebody put there since, a changed setting, and the settings in
/// `shared`, which other attachments rely on.
pub fn restore(record: &AttachmentRecord, shared: &[String], inside: &Inside) -> Vec<Step> {
    let mut steps = policy_step::forget(record, &record.addresses);
    for saved in &record.saved.routes {
        let occupied = inside.routes.iter().any(|route| {
            default_routes::is_in_place_of(route, &saved.route, record)
                && inside.name_of(route.link) != Some(record.owner.ifname.as_str())
        });
        if inside.link(&saved.dev).is_some_and(|link| link.up) && !occupied {
            steps.push(Step::AddRoute(saved.clone()));
        }
    }
    let settings = record.saved.sysctls.iter();
    for saved in settings.filter(|saved| !shared.contains(&saved.key)) {
        let now = inside.sysctls.get(&saved.key);
        if let (Some(now), Some(wanted)) = (now, record.needs(&saved.key))
            && same_value(now, wanted)
            && !same_value(now, &saved.value)
        {
            steps.push(Step::set(Side::Target, saved.clone(), now));
        }
    }
    steps
}

/// The steps that follow when no other attachment uses the link: its firewall rules go,
/// and so does a bridge that an attachment had made.
pub fn last_user(record: &AttachmentRecord, rules: Vec<BridgeRule>) -> Vec<Step> {
    let mut steps: Vec<_> = ovs::last_user(record).into_iter().collect();
    if record.kind != LinkKind::Bridge {
        return steps;
    }
    if !rules.is_empty() {
        steps.push(Step::DelRules(rules));
    }
    let mac = crate::kind::bridge::pinned_mac(&record.owner.to_string(), &record.link);
    steps.push(Step::DelUnusedBridge {
        name: record.link.clone(),
        mac: Some(mac),
        mark: auto_bridge(record.store),
    });
    steps
}

/// Whether a bridge was made by an attachment, proved by its mark, or by its MAC where a
/// crash or an error came before the mark, and has no ports and no addresses of its own.
/// `links` are the links of its namespace, `addresses` theirs.
pub fn is_unused(
    bridge: &Link,
    mac: Option<Mac>,
    mark: &str,
    links: &[Link],
    addresses: &[Address],
) -> bool {
    let ours = match bridge.alias.as_deref() {
        // One of before stores had ids goes with its last port as well.
        Some(alias) => alias == mark || alias == auto_bridge(None),
        None => bridge.is_proven(mac, Some(mark)),
    };
    ours && bridge.is_bridge() && !is_in_use(bridge, links, addresses)
}

/// Whether a link has others on it, or addresses of its own.
fn is_in_use(link: &Link, links: &[Link], addresses: &[Address]) -> bool {
    let mut own = addresses
        .iter()
        .filter(|address| address.link == link.index);
    links.iter().any(|other| other.depends_on(link.index)) || own.any(|own| !own.is_automatic())
}

/// Whether a VLAN was made by an attachment, proved by its mark or the group it was born
/// into, and nothing on the host is on it, and it has no addresses of its own. `links` are
/// the links of its namespace, `addresses` theirs.
pub fn is_unused_vlan(vlan: &Link, mark: &str, links: &[Link], addresses: &[Address]) -> bool {
    vlan.vlan.is_some()
        && vlan.is_proven(None, Some(mark))
        && vlan.master.is_none()
        && !is_in_use(vlan, links, addresses)
}

/// The steps that take back addresses a crash left behind on a link that stays.
pub fn extension(record: &AttachmentRecord) -> Vec<Step> {
    let dev = &record.owner.ifname;
    let mut steps = lease::take_back(record);
    steps.extend(policy_step::forget(record, &record.adding));
    let adding = record.adding.iter();
    steps.extend(adding.map(|ip| Step::del_address(Side::Target, dev, *ip)));
    steps
}

/// The step that deletes the host's link which reaches containers on a NIC.
pub fn shim(shim: &Shim) -> Step {
    Step::DelLink {
        side: Side::Host,
        name: shim.name.clone(),
        mac: shim.mac,
        mark: Some(shim.mark.clone()),
    }
}

/// The steps that take away the host's ways to these addresses.
pub fn host_routes(record: &AttachmentRecord, addresses: &[IpNetwork]) -> Result<Vec<Step>> {
    let Some(shim) = record.shim()? else {
        return Ok(Vec::new());
    };
    let step = |ip: &IpNetwork| {
        Step::Nic(NicStep::DelHostRoute(HostRoute {
            dev: shim.name.clone(),
            ip: ip.ip(),
            source: None,
            mac: shim.mac.is_none().then_some(record.mac),
        }))
    };
    Ok(addresses.iter().map(step).collect())
}
