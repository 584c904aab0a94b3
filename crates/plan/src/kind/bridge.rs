//! A Linux bridge: the target gets one end of a veth pair, the bridge the other.

use super::{USUAL_MTU, Wanted, pair};
use crate::vlan_step::VlanStep;
use crate::{Side, Step, port_security};
use netpipe_base::Result;
use netpipe_registry::record::auto_bridge;
use netpipe_resolve::host::{Bridge, is_bridge_mark};
use netpipe_spec::{IfName, LEAST_MTU_OF_IPV6, Mac, PortVlans, StoreId, Sysctl, VlanId};
use netpipe_sys::link::{Link, Snooping};

/// Whether a bridge is one that netpipe made, so that its settings are netpipe's to change.
pub fn is_ours(bridge: &Link) -> bool {
    bridge.alias.as_deref().is_some_and(is_bridge_mark)
}

/// Whether a multicast querier can cut ports off, because the bridge then withholds neighbour discovery from those
/// that do not hear the queries (`br_multicast_querier_exists` in net/bridge/br_private.h).
pub fn has_risky_snooping(bridge: &Link) -> bool {
    match bridge.snooping {
        Snooping::Off | Snooping::PerVlan => false,
        Snooping::Passive => true,
        Snooping::Querying => bridge.vlan_filtering,
    }
}

/// The step that turns such snooping off, if the bridge is netpipe's. Releases up to 0.5.0 left it on.
pub fn stop_snooping(bridge: &Link) -> Option<Step> {
    let name = bridge.name.parse().ok()?;
    (is_ours(bridge) && has_risky_snooping(bridge)).then_some(Step::SetSnooping { name, on: false })
}

/// The MAC of a bridge that this attachment has made. It is pinned, for a bridge without
/// one of its own takes its lowest port's, and changes it when that port goes.
pub fn pinned_mac(owner: &str, bridge: &IfName) -> Mac {
    Mac::derived(format!("bridge {bridge} {owner}").as_bytes())
}

/// The steps that make a bridge for an attachment; it goes with its last one.
pub fn make(
    name: &IfName,
    store: Option<StoreId>,
    owner: &str,
    mtu: Option<u32>,
    accept_ra: Option<&str>,
) -> Vec<Step> {
    let mtu = mtu.filter(|mtu| *mtu != USUAL_MTU);
    let mac = pinned_mac(owner, name);
    let mark = auto_bridge(store);
    let mut steps = vec![Step::AddBridge {
        name: name.clone(),
        mac,
        mtu,
        stp: false,
        birth: Some(mark.clone()),
    }];
    let accept_ra = accept_ra.filter(|_| mtu.is_none_or(|mtu| mtu >= LEAST_MTU_OF_IPV6));
    steps.extend(ignore_ra(name, accept_ra));
    steps.extend([
        Step::mark_newborn(Side::Host, name, mark),
        Step::up(Side::Host, name),
    ]);
    steps
}

/// Whether a command that was killed had made this bridge for an attachment, and did not come to
/// its mark.
pub fn is_unfinished(bridge: &Link, store: Option<StoreId>) -> bool {
    bridge.is_newborn_of(Some(&auto_bridge(store)))
}

/// The steps that such a command did not come to; none for any other bridge.
pub fn finish(bridge: &Link, store: Option<StoreId>, accept_ra: Option<&str>) -> Result<Vec<Step>> {
    if !is_unfinished(bridge, store) {
        return Ok(Vec::new());
    }
    let name: IfName = bridge.name.parse()?;
    let mut steps: Vec<_> = ignore_ra(&name, accept_ra).into_iter().collect();
    steps.push(Step::mark_newborn(Side::Host, &name, auto_bridge(store)));
    steps.extend((!bridge.up).then(|| Step::up(Side::Host, &name)));
    Ok(steps)
}

/// The step after which the host itself follows no router that a container of the bridge
/// pretends to be; none if it would not anyway.
pub fn ignore_ra(name: &IfName, accept_ra: Option<&str>) -> Option<Step> {
    let before = accept_ra.filter(|value| *value != "0")?;
    let setting = Sysctl::new(format!("net/ipv6/conf/{name}/accept_ra"), "0");
    Some(Step::set(Side::Host, setting, before))
}

/// Whether a bridge has VLAN filtering, and a new port's default VLAN, if any.
fn vlans(bridge: &Bridge) -> (bool, Option<VlanId>) {
    match bridge {
        // The kernel's own (`br_vlan_init` in net/bridge/br_vlan.c).
        Bridge::Missing(_) => (false, VlanId::new(1)),
        Bridge::Existing(link) => (link.vlan_filtering, link.default_pvid),
    }
}

/// The steps that give the target a link into the bridge, without addresses yet. The
/// bridge and its port are up before the target's end is, so that the bridge forwards
/// what the target announces.
///
/// # Errors
/// Never for the record of an attachment to a bridge: it names the host's end.
pub fn steps(wanted: &Wanted<'_>, bridge: &Bridge) -> Result<Vec<Step>> {
    let record = wanted.record;
    let owner = record.owner.to_string();
    let (host_ifname, _) = record.host_end()?;
    let mut steps = Vec::new();
    let (name, master) = match bridge {
        Bridge::Missing(name) => {
            let mtu = Some(record.mtu);
            steps.extend(make(name, record.store, &owner, mtu, wanted.accept_ra));
            (name.clone(), None)
        }
        Bridge::Existing(link) => {
            steps.extend(finish(link, record.store, wanted.accept_ra)?);
            (link.name.parse()?, Some(link.index))
        }
    };
    let (filters, default_pvid) = vlans(bridge);
    if record.vlan.is_some() && !filters {
        steps.push(Step::Vlan(VlanStep::filter(&name)));
    }
    if let (Bridge::Existing(link), Some(_)) = (bridge, &record.vlan) {
        steps.extend(stop_snooping(link));
    }
    if !wanted.rules.is_empty() {
        steps.push(Step::AddRules(wanted.rules.to_vec()));
    }
    steps.push(pair(record, Some(name.clone()), master)?);
    for flag in &record.bridge_flags {
        match bridge {
            _ if flag.is_of_port() => steps.push(Step::flag(host_ifname, *flag)),
            Bridge::Existing(link) if link.flags.contains(flag) => {}
            _ => steps.push(Step::flag(&name, *flag)),
        }
    }
    // The target's end is still down, so nothing has come through in the default VLAN.
    if let Some(vlan) = &record.vlan {
        steps.push(Step::Vlan(VlanStep::SetPortVlans {
            port: host_ifname.clone(),
            own: false,
            wanted: vlan.into(),
            before: PortVlans::default_of(default_pvid),
        }));
    }
    steps.push(Step::mark(Side::Host, host_ifname, record.mark()));
    steps.extend(port_security::open(record));
    Ok(steps)
}
