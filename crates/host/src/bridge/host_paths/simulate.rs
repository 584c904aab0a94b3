//! A model of the host's network, to which steps are applied as far as they decide where frames pass.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::interfaces::{BridgeForwardingSettings, HostInterface, HostInterfaces, InterfaceRole};
use netpipe_plan::step::new_link::{NewLinkTypeSpec, NewTargetLink};
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{HostIpConfigStep, NetnsSide, OvsStep, Step, TunnelStep, VlanStep};
use netpipe_spec::{IfName, NicSubinterfaceMode, PortVlans, VlanId};
use netpipe_sys::ovsdb::{OvsBridgeSetting, OvsPortConfig, OvsPortVlans};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostIpKind {
    Address,
    /// An address that any link may get by itself once it is up: by SLAAC, or from 169.254.0.0/16.
    Autoconfigured,
    Route,
    AdvertisedRoute,
    /// Whatever address a VLAN interface is yet to get, as during a boot.
    Awaited,
}

impl HostIpKind {
    pub fn is_address(self) -> bool {
        matches!(self, Self::Address | Self::Autoconfigured)
    }
}

/// One of the host's addresses, or a route on a link that has no address for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostIpConfigEntry {
    pub link: String,
    /// The address, or the route's destination.
    pub ip: IpNetwork,
    pub kind: HostIpKind,
    /// Whether netpipe was asked to add it, as with `bridge add --address`.
    pub is_requested: bool,
    /// Whether it is leased, or serves a route that is not netpipe's.
    pub is_vital: bool,
    /// The gateways of those routes.
    pub gateways: Vec<IpAddr>,
    /// The ports on which bridges have seen them.
    pub gateway_ports: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetworkModel {
    pub interfaces: HostInterfaces,
    /// A simulated step keeps each entry's position, and leaves `None` for one that it removes.
    pub addresses: Vec<Option<HostIpConfigEntry>>,
    /// The VLANs that links get once they are ports: their bridge's default, with their recorded edits.
    pub joining_vlans: BTreeMap<IfName, PortVlans>,
    /// The NIC whose addresses and routes move to the bridge that it joins.
    pub nic_giving_addresses: Option<IfName>,
    /// Of the tunnels' peers that the steps drop, those behind which the host has a gateway.
    pub gateway_peers: BTreeSet<(IfName, IpAddr)>,
    /// The remotes of Open vSwitch's tunnel ports before the steps.
    pub ovs_remotes: BTreeMap<String, IpAddr>,
}

/// Returns whether any of the steps can take a path or a MAC from the host. If not, its network need not be read.
pub fn may_cut_host_off(steps: &[Step]) -> bool {
    // A link that the steps create has carried nothing so far.
    let is_new = |name: &IfName| {
        let creates =
            |step: &Step| matches!(step, Step::Tunnel(TunnelStep::Add(new)) if new.name == *name);
        steps.iter().any(creates)
    };
    steps.iter().any(|step| match step {
        Step::SetMaster { name, .. } | Step::Vlan(VlanStep::SetPortVlans { port: name, .. }) => {
            !is_new(name)
        }
        Step::DelLink { side, .. } | Step::DelAddress { side, .. } => *side == NetnsSide::Host,
        Step::AddLink(link) => find_passthru_parent(link).is_some(),
        Step::Ovs(OvsStep::AddPort { port, .. }) => port.kind.is_none(),
        Step::Vlan(_)
        | Step::Lan(HostIpConfigStep::SetMac { .. })
        | Step::Nic(NicSubinterfaceStep::AddVlan(_))
        | Step::Tunnel(
            TunnelStep::Del { .. } | TunnelStep::DelPeer { .. } | TunnelStep::SetRemote { .. },
        )
        | Step::Ovs(
            OvsStep::DelBridge { .. }
            | OvsStep::SetBridge { .. }
            | OvsStep::SetPort { .. }
            | OvsStep::DelPort { .. },
        ) => true,
        _ => false,
    })
}

pub fn parse_ovs_remote(options: &BTreeMap<String, String>) -> Option<IpAddr> {
    options.get("remote_ip")?.parse().ok()
}

/// Returns the tunnel port of Open vSwitch that `step` configures, with its new remote.
fn find_ovs_tunnel_remote_set_by_step(step: &Step) -> Option<(&IfName, IpAddr)> {
    let port: &OvsPortConfig = match step {
        Step::Ovs(OvsStep::AddPort { port, .. }) => port,
        Step::Ovs(OvsStep::SetPort { port, .. }) => port,
        _ => return None,
    };
    Some((&port.name, parse_ovs_remote(&port.options)?))
}

fn find_passthru_parent(link: &NewTargetLink) -> Option<&IfName> {
    match &link.spec {
        NewLinkTypeSpec::OnNic { parent, mode: NicSubinterfaceMode::Passthru, .. } => Some(parent),
        _ => None,
    }
}

impl HostNetworkModel {
    /// Returns the tunnel and the peer that `step` disconnects. A VXLAN link keeps its old remote as a peer.
    pub(super) fn find_dropped_peer(&self, step: &Step) -> Option<(IfName, IpAddr)> {
        match step {
            Step::Tunnel(TunnelStep::DelPeer { name, host }) => Some((name.clone(), *host)),
            Step::Tunnel(TunnelStep::SetRemote { name, kind, before, .. }) if *kind != "vxlan" => {
                Some((name.clone(), *before))
            }
            _ => {
                let (name, remote) = find_ovs_tunnel_remote_set_by_step(step)?;
                let before = *self.ovs_remotes.get(name.as_str())?;
                (before != remote).then(|| (name.clone(), before))
            }
        }
    }

    pub(super) fn simulate_steps(&self, steps: &[Step]) -> Self {
        let mut after = self.clone();
        for step in steps {
            if self.does_other_ovs_port_take_over_peer(step, steps) {
                continue;
            }
            after.simulate_step(step);
            if let Some(peer) = self.find_dropped_peer(step)
                && self.gateway_peers.contains(&peer)
            {
                after.change(&peer.0, |tunnel| tunnel.is_up = false);
            }
        }
        after
    }

    /// Returns whether `step` deletes a port of Open vSwitch whose remote another port gets from one of `steps`.
    fn does_other_ovs_port_take_over_peer(&self, step: &Step, steps: &[Step]) -> bool {
        let Step::Ovs(OvsStep::DelPort { name, .. }) = step else {
            return false;
        };
        let mut new_remotes = steps.iter().filter_map(find_ovs_tunnel_remote_set_by_step);
        new_remotes.any(|(other, remote)| {
            other != name && self.ovs_remotes.get(name.as_str()) == Some(&remote)
        })
    }

    fn simulate_step(&mut self, step: &Step) {
        match step {
            Step::AddBridge { name, .. } => {
                let role = InterfaceRole::Bridge(BridgeForwardingSettings::default());
                self.add_interface_to_model(name, role);
                self.change(name, |bridge| bridge.vlans = Some(default_vlans()));
            }
            Step::SetUp { side: NetnsSide::Host, name } => {
                self.change(name, |link| link.is_up = true);
            }
            Step::SetMaster { name, master, .. } => self.simulate_set_master(name, master.as_ref()),
            Step::DelLink { side: NetnsSide::Host, name, .. } => {
                self.delete_interface_from_model(name);
            }
            Step::AddAddress { side: NetnsSide::Host, dev, ip } => {
                self.add_address_to_model(dev, *ip);
            }
            Step::DelAddress { side: NetnsSide::Host, dev, ip } => {
                self.delete_address_from_model(dev, *ip);
            }
            Step::Lan(HostIpConfigStep::SetAdmin { name, up }) => {
                self.change(name, |link| link.is_up = *up);
            }
            Step::AddLink(link) => {
                if let Some(parent) = find_passthru_parent(link) {
                    self.change(parent, |parent| parent.is_passed_through = true);
                }
            }
            Step::Nic(NicSubinterfaceStep::AddVlan(vlan)) => {
                let lower = vlan.parent.to_string();
                let tag = (vlan.id, vlan.protocol);
                self.add_interface_to_model(&vlan.name, InterfaceRole::Vlan { lower, tag });
            }
            Step::Vlan(step) => self.simulate_vlan_step(step),
            Step::Tunnel(step) => self.simulate_tunnel_step(step),
            Step::Ovs(step) => self.simulate_ovs_step(step),
            _ => {}
        }
    }

    fn simulate_set_master(&mut self, name: &IfName, master: Option<&IfName>) {
        let vlans = self.joining_vlans.get(name).cloned();
        self.change(name, |port| {
            port.master = master.map(IfName::to_string);
            port.vlans = Some(vlans.unwrap_or_else(default_vlans));
        });

        if let Some(bridge) = master
            && self.nic_giving_addresses.as_ref() == Some(name)
        {
            let addresses = self.addresses.iter_mut().flatten();
            for address in addresses.filter(|address| address.link == name.as_str()) {
                address.link = bridge.to_string();
            }
        }
    }

    fn simulate_vlan_step(&mut self, step: &VlanStep) {
        match step {
            VlanStep::SetFiltering { bridge, on, .. } => {
                self.edit_modelled_bridge_forwarding(bridge, |forwarding| {
                    forwarding.filters_vlans = *on;
                });
            }
            VlanStep::SetProtocol { bridge, protocol, .. } => {
                self.edit_modelled_bridge_forwarding(bridge, |forwarding| {
                    forwarding.protocol = *protocol;
                });
            }
            VlanStep::SetPortVlans { port, desired, .. } => {
                self.change(port, |port| port.vlans = Some(desired.clone()));
            }
            VlanStep::PinMac { .. } => {}
        }
    }

    fn simulate_tunnel_step(&mut self, step: &TunnelStep) {
        match step {
            TunnelStep::Add(tunnel) => {
                self.add_interface_to_model(&tunnel.name, InterfaceRole::Tunnel);
            }
            TunnelStep::Del { name, .. } => self.delete_interface_from_model(name),
            TunnelStep::Rename { desired, before } => {
                if let Some(link) = self.interfaces.0.remove(before.name.as_str()) {
                    self.interfaces.0.insert(desired.name.to_string(), link);
                }
            }
            _ => {}
        }
    }

    fn simulate_ovs_step(&mut self, step: &OvsStep) {
        match step {
            OvsStep::DelBridge { name, only_unused: false, .. } => {
                self.delete_interface_from_model(name);
            }
            // Unlike those of a Linux bridge, ports that already forward start over as listening.
            OvsStep::SetBridge { name, setting: OvsBridgeSetting::Stp(true), .. } => {
                self.edit_modelled_bridge_forwarding(name, |forwarding| {
                    forwarding.is_paused = true;
                });
            }
            OvsStep::AddPort { port, .. } => self.simulate_ovs_port_config(port),
            OvsStep::SetPort { port, .. } => self.simulate_ovs_port_config(port),
            OvsStep::DelPort { name, .. } => self.change(name, |port| port.master = None),
            _ => {}
        }
    }

    fn simulate_ovs_port_config(&mut self, config: &OvsPortConfig) {
        if config.kind.is_some() {
            self.add_interface_to_model(&config.name, InterfaceRole::Tunnel);
        }
        self.change(&config.name, |port| {
            port.master = Some(config.bridge.to_string());
            port.vlans = match &config.vlan {
                OvsPortVlans::Only(mode) => Some(mode.into()),
                _ => None,
            };
        });
    }

    fn change(&mut self, name: &IfName, change: impl FnOnce(&mut HostInterface)) {
        if let Some(interface) = self.interfaces.0.get_mut(name.as_str()) {
            change(interface);
        }
    }

    fn edit_modelled_bridge_forwarding(
        &mut self,
        bridge: &IfName,
        change: impl FnOnce(&mut BridgeForwardingSettings),
    ) {
        self.change(bridge, |bridge| {
            if let InterfaceRole::Bridge(forwarding) = &mut bridge.role {
                change(forwarding);
            }
        });
    }

    fn add_interface_to_model(&mut self, name: &IfName, role: InterfaceRole) {
        let interface = HostInterface {
            role,
            is_up: true,
            is_created_by_netpipe: true,
            ..HostInterface::default()
        };
        self.interfaces.0.insert(name.to_string(), interface);
    }

    fn delete_interface_from_model(&mut self, name: &IfName) {
        self.interfaces.0.remove(name.as_str());
        for address in &mut self.addresses {
            address.take_if(|address| address.link == name.as_str());
        }
    }

    fn add_address_to_model(&mut self, dev: &IfName, ip: IpNetwork) {
        self.addresses.push(Some(HostIpConfigEntry {
            link: dev.to_string(),
            ip,
            kind: HostIpKind::Address,
            is_requested: true,
            is_vital: false,
            gateways: Vec::new(),
            gateway_ports: Vec::new(),
        }));
    }

    /// Removes an address, unless another one of its subnet takes over its routes.
    fn delete_address_from_model(&mut self, dev: &IfName, ip: IpNetwork) {
        let is_on_link =
            |other: &HostIpConfigEntry| other.link == dev.as_str() && other.kind.is_address();
        let mut addresses = self.addresses.iter().flatten();
        if addresses.any(|other| is_on_link(other) && other.ip != ip && other.ip.contains(ip.ip()))
        {
            return;
        }
        for address in &mut self.addresses {
            address.take_if(|address| is_on_link(address) && address.ip == ip);
        }
    }
}

fn default_vlans() -> PortVlans {
    PortVlans::for_access_port(VlanId::DEFAULT)
}
