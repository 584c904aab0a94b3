//! Keeps the table of [`netpipe_plan::vlan_tracking`] equal to the kernel's bridges.
//!
//! The table follows from the kernel's state alone, so it has no step, record or lock. The executor updates it after
//! any steps that may have changed a VLAN's ports, and so also after their undo.

use crate::pretend;
use netpipe_base::{Context as _, Error, Result};
use netpipe_plan::vlan_tracking::{TABLE, VlanBridge, build_table};
use netpipe_plan::{Step, TunnelStep};
use netpipe_spec::IfName;
use netpipe_sys::firewall::{
    Difference, Element, Family, Layer, NftTable, Probe, SeenTable, Term, Value,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::{bridge_vlan, sysctl};

/// An attempt is repeated only if another process has changed ports or the table meanwhile.
const ATTEMPTS: usize = 16;

/// Whether br_netfilter handles tagged frames too. The administrator then wants VLANs to pass the host's rules.
pub fn are_tags_filtered() -> bool {
    sysctl::get("net/bridge/bridge-nf-filter-vlan-tagged").is_some_and(|value| value != "0")
}

/// Whether the kernel can have the table. The answer takes some 15 ms.
pub fn is_supported() -> bool {
    Layer::Bridge.has_terms(&[Term::NoTrack])
}

/// The host's bridges with VLANs, and the table as it is.
pub struct VlanTracking {
    pub links: Vec<Link>,
    pub bridges: Vec<VlanBridge>,
    pub table: Option<SeenTable>,
}

impl VlanTracking {
    pub fn read(host: &mut NetlinkSocket) -> Result<Self> {
        let table = SeenTable::read(Layer::Bridge, TABLE, true)
            .or_failed(|| format!("cannot read the table `{TABLE}`"))?;
        let links = link::list(host).or_failed(|| "cannot list the host's links".into())?;
        let bridges = read_bridges(host, &links)?;
        Ok(Self {
            links,
            bridges,
            table,
        })
    }

    /// Whether the table is wrong about an existing port. A port that has ended with its container does no harm.
    pub fn is_outdated(&self) -> bool {
        let exists = |port: &Element| matches!(&port.key[..], [Value::Link(name)] if self.links.iter().any(|link| link.name == *name));
        match (&self.table, build_table(&self.bridges)) {
            (None, wanted) => wanted.is_some() && is_supported(),
            (Some(seen), None) => seen.elements.iter().any(exists),
            (Some(seen), Some(wanted)) => match seen.difference(&wanted) {
                Some(Difference::Elements(edit)) => {
                    !edit.new.is_empty() || edit.gone.iter().any(exists)
                }
                difference => difference.is_some(),
            },
        }
    }

    /// None if there is nothing to write.
    fn write_difference(&self) -> Option<KernelResult<()>> {
        Some(match (&self.table, build_table(&self.bridges)) {
            (None, wanted) => wanted?.write(),
            (Some(_), None) => NftTable::delete_in(Layer::Bridge, TABLE).map(drop),
            (Some(seen), Some(wanted)) => match seen.difference(&wanted)? {
                Difference::Definition => wanted.write(),
                Difference::Elements(edit) => edit.apply_in(Layer::Bridge, TABLE, true),
            },
        })
    }
}

fn read_bridges(host: &mut NetlinkSocket, links: &[Link]) -> Result<Vec<VlanBridge>> {
    let filtering = Vec::from_iter(links.iter().filter(|link| link.vlan_filtering));
    if filtering.is_empty() {
        return Ok(Vec::new());
    }
    let members =
        bridge_vlan::list(host).or_failed(|| "cannot read the VLANs of bridges".into())?;
    let mut bridges = Vec::from_iter(
        filtering
            .into_iter()
            .filter_map(|link| VlanBridge::find(link, links, &members)),
    );

    let mut probe = Probe::open()?;
    for bridge in bridges.iter_mut().filter(|it| !it.ports.is_empty()) {
        for family in Family::ALL {
            if are_tags_filtered() || probe.has_stateful_rules(&bridge.link.name, family)? {
                bridge.tracked.push(family);
            }
        }
    }
    Ok(bridges)
}

/// Creates, changes or deletes the table. Each writer looks again after its write, so the last one leaves it right.
pub fn update_table(host: &mut NetlinkSocket) -> Result<()> {
    if pretend::is_on() {
        return Ok(());
    }

    let mut written = Ok(());
    for _ in 0..ATTEMPTS {
        match VlanTracking::read(host)?.write_difference() {
            None => return Ok(()),
            Some(Err(_)) if !is_supported() => return Ok(()),
            Some(outcome) => written = outcome,
        }
    }
    written.or_failed(|| format!("cannot write the table `{TABLE}`"))?;
    Err(Error::failed(format!("the table `{TABLE}` keeps changing")))
}

/// Updates the table if these steps may have outdated it. VLANs work without it, so this fails no command.
pub(crate) fn follow_steps(host: &mut NetlinkSocket, steps: &[Step]) {
    if steps.iter().any(|step| may_change_ports(host, step))
        && let Err(error) = update_table(host)
    {
        tracing::warn!("{error}; run `netpipe check --repair`");
    }
}

fn may_change_ports(host: &mut NetlinkSocket, step: &Step) -> bool {
    let mut has_vlans = |bridge: &IfName| matches!(link::find(host, bridge.as_str()), Ok(Some(it)) if it.vlan_filtering);
    match step {
        Step::Vlan(_) | Step::Tunnel(TunnelStep::Mark { .. } | TunnelStep::Rename { .. }) => true,
        Step::AddVeth(pair) => pair.bridge.as_ref().is_some_and(has_vlans),
        Step::SetMaster {
            master: Some(bridge),
            ..
        } if has_vlans(bridge) => true,
        Step::SetMaster { .. }
        | Step::DelLink { .. }
        | Step::DelLinks { .. }
        | Step::DelUnusedBridge { .. }
        | Step::DelRules(_)
        | Step::Tunnel(TunnelStep::Del { .. }) => {
            matches!(SeenTable::read(Layer::Bridge, TABLE, false), Ok(Some(_)))
        }
        _ => false,
    }
}
