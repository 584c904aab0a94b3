//! A model of three switches, as IEEE 802.1Q and the manual describe them. It queries neither
//! netpipe nor the kernel.

use std::collections::{BTreeMap, BTreeSet};

use super::step::{
    DEFAULT_VLAN, HOST_COUNT, HostAction, HostStep, PortName, TENANT_VLANS, Tagging, TunnelParams,
};

/// A container, or the machine behind a NIC, with the tag of the frames that it sends or gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Station {
    pub host: usize,
    pub port: PortName,
    pub tag: Option<u16>,
}

#[derive(Clone)]
pub struct Layer2Model(pub [ModelBridge; HOST_COUNT], pub VxlanSenders);

/// The hosts from which a VXLAN link of Linux accepts packets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VxlanSenders {
    Peers,
    /// The kernel lacks the family `inet` of nftables.
    All,
}

#[derive(Clone, Default)]
pub struct ModelBridge {
    pub ovs: bool,
    /// Whether `bridge add` created the bridge. Otherwise it is deleted with its last port.
    permanent: bool,
    pub filtering: bool,
    pub ports: BTreeMap<PortName, ModelPort>,
}

#[derive(Clone, Default)]
pub struct ModelPort {
    pvid: Option<u16>,
    /// Whether each of its VLANs leaves with a tag.
    vlans: BTreeMap<u16, bool>,
    tunnel: Option<TunnelParams>,
    remotes: Vec<usize>,
}

impl Layer2Model {
    pub fn new(ovs: [bool; HOST_COUNT]) -> Self {
        Self(ovs.map(ModelBridge::new), VxlanSenders::Peers)
    }

    /// Applies a step, unless it is invalid now or may close a loop. netpipe must accept all others.
    pub fn try_apply_step(&mut self, step: &HostStep) -> bool {
        let mut next = self.clone();
        let takes = next.0[step.host].take(&step.action).is_some() && !next.may_loop();
        if takes {
            *self = next;
        }
        takes
    }

    /// Returns a step that has been taken. A repeated `tunnel add` replaces the remotes and the trunk, so
    /// it has to name those that stay too.
    pub fn with_whole_lists(&self, step: &HostStep) -> HostStep {
        let mut step = step.clone();
        if let HostAction::TunnelAdd(design, remotes) = &mut step.action {
            let port = &self.0[step.host].ports[&PortName::Tunnel(design.id)];
            remotes.clone_from(&port.remotes);
            if let Tagging::Trunk(vlans) = &mut design.tagging {
                vlans.extend(port.vlans.keys());
            }
        }
        step
    }

    /// No frame returns into its own tunnel. So three hosts have room in each VLAN for one tunnel, or
    /// for two between different pairs.
    fn may_loop(&self) -> bool {
        TENANT_VLANS.into_iter().chain([DEFAULT_VLAN]).any(|vlan| {
            let mut ends: BTreeMap<PortName, Vec<usize>> = BTreeMap::new();
            for (host, bridge) in self.0.iter().enumerate() {
                for (name, port) in &bridge.ports {
                    if port.tunnel.is_some() && bridge.egress(port, vlan).is_some() {
                        ends.entry(*name).or_default().push(host);
                    }
                }
            }
            match &Vec::from_iter(ends.into_values().filter(|hosts| hosts.len() > 1))[..] {
                [] | [_] => false,
                [one, other] => one == other || one.len() + other.len() > 4,
                _ => true,
            }
        })
    }

    /// For each station, also with tags that it may not use, the stations that receive its broadcast.
    pub fn expected_broadcast_receivers(&self) -> BTreeMap<Station, BTreeSet<Station>> {
        let mut reach = BTreeMap::new();
        for (host, bridge) in self.0.iter().enumerate() {
            for (&port, has) in bridge.ports.iter().filter(|it| it.1.tunnel.is_none()) {
                // Linux accepts the tag of a port's untagged VLAN, and Open vSwitch does not.
                let tags = TENANT_VLANS.into_iter();
                let tags = tags.filter(|tag| has.vlans.get(tag) != Some(&false));
                for tag in tags.map(Some).chain([None]) {
                    let from = Station { host, port, tag };
                    self.flood(from, reach.entry(from).or_default());
                }
            }
        }
        reach
    }

    fn flood(&self, from: Station, reached: &mut BTreeSet<Station>) {
        let (host, bridge) = (from.host, &self.0[from.host]);
        let entry = &bridge.ports[&from.port];
        let vlan = from.tag.or(entry.pvid);
        let Some(vlan) = vlan.filter(|vlan| bridge.egress(entry, *vlan).is_some()) else {
            return;
        };
        for (&port, exit) in &bridge.ports {
            let barred = port == from.port || bridge.isolates(entry) && bridge.isolates(exit);
            let Some(tagged) = bridge.egress(exit, vlan).filter(|_| !barred) else {
                continue;
            };
            let tag = tagged.then_some(vlan);
            if exit.tunnel.is_none() {
                reached.insert(Station { host, port, tag });
            }
            for &host in &exit.remotes {
                if self.0[host].accepts(port, from.host, self.1) {
                    self.flood(Station { host, port, tag }, reached);
                }
            }
        }
    }
}

impl ModelBridge {
    fn new(ovs: bool) -> Self {
        Self { ovs, filtering: ovs, ..Self::default() }
    }

    /// Whether the VLAN leaves the port with a tag, if it leaves at all.
    fn egress(&self, port: &ModelPort, vlan: u16) -> Option<bool> {
        if self.filtering { port.vlans.get(&vlan).copied() } else { Some(vlan != DEFAULT_VLAN) }
    }

    /// Linux has one VXLAN link for all remotes.
    fn has_one_link(&self, port: &ModelPort) -> bool {
        !self.ovs && port.tunnel.as_ref().is_some_and(|it| it.kind == "vxlan")
    }

    fn isolates(&self, port: &ModelPort) -> bool {
        port.remotes.len() > 1 && !self.has_one_link(port)
    }

    fn accepts(&self, tunnel: PortName, sender: usize, senders: VxlanSenders) -> bool {
        let port = self.ports.get(&tunnel);
        port.is_some_and(|port| {
            self.has_one_link(port) && senders == VxlanSenders::All
                || port.remotes.contains(&sender)
        })
    }

    fn take(&mut self, action: &HostAction) -> Option<()> {
        use HostAction::*;
        match action {
            BridgeAdd { filtering, nic } => {
                only_if(!(self.ovs && *filtering))?;
                self.permanent = true;
                self.filtering |= filtering;
                if *nic {
                    self.add(PortName::Nic, &Tagging::Plain)?;
                }
            }
            BridgeDel => {
                only_if(self.permanent && self.ports.keys().all(|it| *it == PortName::Nic))?;
                *self = Self::new(self.ovs);
            }
            NicAdd => {
                only_if(self.permanent && !self.ovs)?;
                self.add(PortName::Nic, &Tagging::Plain)?;
            }
            NicDel => only_if(!self.ovs).and(self.remove(PortName::Nic))?,
            VlanAdd(port, vlans) => {
                for vlan in vlans {
                    only_if(self.edit(*port)?.vlans.insert(*vlan, true) != Some(false))?;
                }
                self.filtering = true;
            }
            VlanDel(port, vlan) => {
                // To Open vSwitch, an empty list would mean all VLANs.
                only_if(self.filtering && (!self.ovs || self.ports.get(port)?.vlans.len() > 1))?;
                let port = self.edit(*port)?;
                port.vlans.remove(vlan)?;
                port.pvid.take_if(|pvid| pvid == vlan);
            }
            Native(vlan) => {
                let port = self.edit(PortName::Nic)?;
                if let Some(old) = port.pvid.replace(*vlan) {
                    port.vlans.remove(&old);
                }
                port.vlans.insert(*vlan, false);
                self.filtering = true;
            }
            TunnelAdd(design, remotes) => self.add_tunnel(design, remotes)?,
            TunnelDel(id) => self.remove(PortName::Tunnel(*id))?,
            PeerAdd(design, peer) => {
                let remotes = &mut self.ports.get_mut(&PortName::Tunnel(design.id))?.remotes;
                only_if(!remotes.contains(peer))?;
                remotes.push(*peer);
            }
            PeerDel(design, peer) => {
                let name = PortName::Tunnel(design.id);
                // A single link cannot lose its first remote.
                let fixed = usize::from(!self.isolates(self.ports.get(&name)?));
                let remotes = &mut self.ports.get_mut(&name)?.remotes;
                only_if(remotes[fixed..].contains(peer))?;
                remotes.retain(|it| it != peer);
            }
            Attach(nth, tagging) => self.add(PortName::Container(*nth), tagging)?,
            Detach(nth) => self.remove(PortName::Container(*nth))?,
            Reboot | Damage(..) | Rebuild => only_if(!self.ports.is_empty())?,
        }
        Some(())
    }

    fn add(&mut self, name: PortName, tagging: &Tagging) -> Option<()> {
        only_if(!self.ports.contains_key(&name))?;
        self.filtering |= *tagging != Tagging::Plain;
        let (pvid, tagged) = match tagging {
            // An uplink of Open vSwitch is a trunk of all VLANs by default.
            Tagging::Plain if self.ovs && !matches!(name, PortName::Container(_)) => {
                (Some(DEFAULT_VLAN), TENANT_VLANS.into())
            }
            Tagging::Plain => (Some(DEFAULT_VLAN), BTreeSet::new()),
            Tagging::Access(vlan) => (Some(*vlan), BTreeSet::new()),
            Tagging::Trunk(vlans) => (None, vlans.clone()),
        };
        let port = self.ports.entry(name).or_default();
        port.pvid = pvid;
        port.vlans.extend(pvid.map(|vlan| (vlan, false)));
        port.vlans.extend(tagged.iter().map(|vlan| (*vlan, true)));
        Some(())
    }

    /// A repetition names a known remote, and adds the remotes and the trunk's VLANs that are missing.
    fn add_tunnel(&mut self, design: &TunnelParams, remotes: &[usize]) -> Option<()> {
        let name = PortName::Tunnel(design.id);
        let is_new = self.add(name, &design.tagging).is_some();
        let port = self.ports.get_mut(&name)?;
        only_if(is_new || remotes.iter().any(|it| port.remotes.contains(it)))?;
        port.tunnel = Some(design.clone());
        for remote in remotes {
            if !port.remotes.contains(remote) {
                port.remotes.push(*remote);
            }
        }
        if let Tagging::Trunk(vlans) = &design.tagging {
            port.vlans.extend(vlans.iter().map(|vlan| (*vlan, true)));
        }
        Some(())
    }

    /// A port whose VLANs `netpipe vlan` may change.
    fn edit(&mut self, name: PortName) -> Option<&mut ModelPort> {
        let port = self.ports.get_mut(&name)?;
        match port.tunnel.as_ref().map(|it| &it.tagging) {
            Some(Tagging::Access(_)) => None,
            Some(Tagging::Trunk(_)) => Some(port),
            _ => (!self.ovs).then_some(port),
        }
    }

    fn remove(&mut self, name: PortName) -> Option<()> {
        self.ports.remove(&name)?;
        if self.ports.is_empty() && !self.permanent {
            *self = Self::new(self.ovs);
        }
        Some(())
    }
}

fn only_if(holds: bool) -> Option<()> {
    holds.then_some(())
}

impl std::fmt::Display for Station {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of h{}", self.port, self.host + 1)?;
        self.tag.map_or(Ok(()), |tag| write!(f, " (tag {tag})"))
    }
}
