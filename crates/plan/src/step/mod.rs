//! Defines `Step`: one change to the system, as plain data.
//!
//! A list of steps can be run, or printed as shell commands for `--dry-run`. If a step fails, the
//! `inverse` of each finished step undoes the work. For that, a step that overwrites a value
//! carries the old one in `before`. A step that deletes a link also carries its MAC or owner mark,
//! because by then the name may belong to someone else's link.

pub mod created_link;
pub mod dhcp_step;
pub mod host_ip_config_step;
pub mod ipoib_step;
pub mod new_link;
pub mod nic_subinterface_step;
pub mod ovs_step;
pub mod physical_nic_step;
pub mod policy_routing_step;
pub mod router_step;
pub(crate) mod shell_command;
pub mod tenant_exit_step;
pub mod tunnel_step;
pub mod veth_step;
pub mod vlan_step;

use std::mem::swap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::port_security::SecuredPort;
use crate::shaping::ShapingStep;
use dhcp_step::DhcpStep;
use host_ip_config_step::HostIpConfigStep;
use ipoib_step::IpoibStep;
use netpipe_registry::record::NetnsSide;
use netpipe_spec::{BridgeOrPortFlag, IfName, Mac, OvsdbRemote, Sysctl};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::route::InterfaceRoute;
use new_link::NewTargetLink;
use nic_subinterface_step::NicSubinterfaceStep;
use ovs_step::OvsStep;
use physical_nic_step::PhysicalNicStep;
use policy_routing_step::PolicyRoutingStep;
use router_step::{RouterStep, RouterStepNetns};
use tunnel_step::TunnelStep;
use veth_step::VethStep;
use vlan_step::VlanStep;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostToTargetVeth {
    pub host_ifname: IfName,
    /// The MAC of the host's end. It identifies the link's owner until the alias is set.
    pub host_mac: Mac,
    /// The Linux bridge that the host's end joins. `None` if it joins no Linux bridge, as with Open
    /// vSwitch.
    pub bridge: Option<IfName>,
    /// The bridge's interface index at planning time. `None` if the bridge did not exist yet.
    pub master: Option<u32>,
    /// Whether the host's end is up as soon as it is created.
    pub up: bool,
    /// The MTU of the target's end, which `ifname` and `mac` also describe.
    pub mtu: u32,
    pub host_mtu: u32,
    pub ifname: IfName,
    pub mac: Mac,
}

/// One change to the system. Most steps are one kernel message or one file write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    AddBridge {
        name: IfName,
        mac: Mac,
        /// The bridge's MTU in bytes. `None` for the kernel's default.
        mtu: Option<u32>,
        stp: bool,
        /// The owner mark that the bridge will get, if its MAC does not identify the owner. The
        /// bridge is created in an interface group that is derived from this mark.
        creation_mark: Option<String>,
    },
    /// Deletes a bridge that netpipe created, if it has no ports or addresses left.
    DelUnusedBridge {
        name: IfName,
        /// The MAC that identifies the bridge as netpipe's while its alias is not set.
        mac: Option<Mac>,
        mark: String,
    },
    /// Creates a veth pair between the host and the target, with the host's end in its bridge.
    AddVeth(HostToTargetVeth),
    /// Creates a dummy, macvlan or ipvlan link in the target.
    AddLink(NewTargetLink),
    /// Deletes a link if its MAC or owner mark matches. The name alone is no proof, because another
    /// attachment or program may be using it by now.
    DelLink {
        side: NetnsSide,
        name: IfName,
        mac: Option<Mac>,
        mark: Option<String>,
    },
    /// Deletes many host links at once. Each has already been verified to be netpipe's.
    DelLinks {
        names: Vec<IfName>,
    },
    /// Sets a link's alias, the free text that `ip link` shows with it.
    SetAlias {
        side: NetnsSide,
        name: IfName,
        /// The new alias, normally an owner mark. Empty to clear the alias.
        alias: String,
        before: String,
    },
    /// Sets a link up. An undo does not set it down again.
    SetUp {
        side: NetnsSide,
        name: IfName,
    },
    /// Makes a host link a port of a bridge, or removes it from its bridge.
    SetMaster {
        name: IfName,
        master: Option<IfName>,
        before: Option<IfName>,
    },
    SetMtu {
        side: NetnsSide,
        name: IfName,
        mtu: u32,
        before: u32,
    },
    SetStp {
        name: IfName,
        on: bool,
    },
    SetSnooping {
        name: IfName,
        on: bool,
    },
    SetFlag {
        name: IfName,
        flag: BridgeOrPortFlag,
        on: bool,
    },
    /// Sets the MAC of a link in the target.
    SetMac {
        name: IfName,
        mac: Mac,
        before: Mac,
    },
    /// Renames a link in the target. The old name, `before`, is kept as an alternative name.
    Rename {
        name: IfName,
        before: IfName,
    },
    SetSysctl {
        side: NetnsSide,
        setting: Sysctl,
        before: String,
    },
    AddAddress {
        side: NetnsSide,
        dev: IfName,
        ip: IpNetwork,
    },
    DelAddress {
        side: NetnsSide,
        dev: IfName,
        ip: IpNetwork,
    },
    /// Adds a [placeholder](crate::placeholder_address) copy of an address in the target, and waits
    /// until it is usable.
    AddStandIn {
        dev: IfName,
        ip: IpAddr,
    },
    /// Deletes a placeholder address, once the real address is usable.
    DelStandIn {
        dev: IfName,
        ip: IpAddr,
    },
    /// Adds a route in the target.
    AddRoute(InterfaceRoute),
    DelRoute(InterfaceRoute),
    /// Adds firewall rules that accept a bridge's own traffic, in one transaction.
    AddRules(Vec<BridgeAcceptRule>),
    DelRules(Vec<BridgeAcceptRule>),
    /// Writes the nftables table that keeps a port from spoofing addresses. If `before` is `None`,
    /// this step has no inverse, so that an undo never leaves a port unprotected.
    SecurePort {
        port: SecuredPort,
        before: Option<SecuredPort>,
    },
    /// Deletes the security table of a port that continues to exist.
    UnsecurePort(SecuredPort),
    /// Deletes the port security table of a port that does not exist. Runs after a port is deleted,
    /// or before a new port is created. The step is its own inverse.
    DelUnusedPortTable(IfName),
    /// Waits until a bridge port on the host forwards. With the spanning tree, a port first listens
    /// and learns, and announcements sent meanwhile are lost.
    AwaitForwarding {
        port: IfName,
        /// The database that has the port's state, if the bridge is one of Open vSwitch.
        ovs_db: Option<OvsdbRemote>,
    },
    /// Creates a named network namespace on the host, with several system calls.
    AddNetns {
        name: String,
    },
    DelNetns {
        name: String,
    },
    /// Announces the target's addresses to its neighbours once the link can send, with several
    /// frames.
    Announce {
        dev: IfName,
        /// The link's other end on the host, if that is a bridge port.
        port: Option<IfName>,
        mac: Mac,
        addresses: Vec<IpAddr>,
    },
    /// Changes a tenant's router namespace, or the host's configuration for the routers.
    Router(RouterStepNetns, Box<RouterStep>),
    /// Changes the host's own addresses, routes or links.
    Lan(HostIpConfigStep),
    Ovs(OvsStep),
    Tunnel(TunnelStep),
    Vlan(VlanStep),
    /// Marks a bridge that the host's network manager has created. Unlike `SetAlias`, this does not
    /// close a bridge without addresses: the manager may be waiting for a carrier or a lease.
    AdoptBridge {
        name: IfName,
        mark: String,
    },
    /// Changes a macvlan, ipvlan or VLAN link, or the host's link and routes for reaching the
    /// containers on such links.
    Nic(NicSubinterfaceStep),
    Veth(VethStep),
    /// Moves a host NIC into the target, or back.
    Phys(Box<PhysicalNicStep>),
    Ipoib(IpoibStep),
    /// Changes the traffic shaping of a link in the target.
    Shape(Box<ShapingStep>),
    /// Requests, applies or releases an address from DHCP or SLAAC.
    Dhcp(DhcpStep),
    Policy(PolicyRoutingStep),
}

impl Step {
    pub fn build_link_up_step(side: NetnsSide, name: &IfName) -> Self {
        let name = name.clone();
        Self::SetUp { side, name }
    }

    pub fn build_set_mtu_step(side: NetnsSide, name: &IfName, mtu: u32, before: u32) -> Self {
        Self::SetMtu { side, name: name.clone(), mtu, before }
    }

    pub fn build_master_change_step(
        name: &IfName,
        master: Option<&IfName>,
        before: Option<&IfName>,
    ) -> Self {
        Self::SetMaster { name: name.clone(), master: master.cloned(), before: before.cloned() }
    }

    /// Creates a step that gives a link without an alias the alias `mark`, by which netpipe
    /// recognises its own links. For a link that was created in its mark's interface group, use
    /// `build_set_alias_and_clear_group_step`.
    pub fn build_owner_alias_step(side: NetnsSide, name: &IfName, mark: String) -> Self {
        Self::SetAlias { side, name: name.clone(), alias: mark, before: String::new() }
    }

    pub fn build_set_sysctl_step(side: NetnsSide, setting: Sysctl, before: &str) -> Self {
        let before = before.to_owned();
        Self::SetSysctl { side, setting, before }
    }

    /// Creates a step that gives a link the alias `mark`, and takes the link out of the interface
    /// group that has identified it as netpipe's since its creation.
    pub fn build_set_alias_and_clear_group_step(
        side: NetnsSide,
        name: &IfName,
        mark: String,
    ) -> Self {
        let name = name.clone();
        Self::Nic(NicSubinterfaceStep::Mark { side, name, mark })
    }

    pub fn build_enable_bridge_flag_step(name: &IfName, flag: BridgeOrPortFlag) -> Self {
        Self::SetFlag { name: name.clone(), flag, on: true }
    }

    pub fn build_add_address_step(side: NetnsSide, dev: &IfName, ip: IpNetwork) -> Self {
        let dev = dev.clone();
        Self::AddAddress { side, dev, ip }
    }

    pub fn build_delete_address_step(side: NetnsSide, dev: &IfName, ip: IpNetwork) -> Self {
        let dev = dev.clone();
        Self::DelAddress { side, dev, ip }
    }

    /// Returns the step that undoes this one, or `None` if the step needs no undo or has none. A
    /// deleted link or namespace, for example, cannot be recreated as it was.
    pub fn inverse(&self) -> Option<Self> {
        let swapped = self.with_old_and_new_swapped();
        Some(match swapped {
            Self::SetAlias { .. }
            | Self::SetMaster { .. }
            | Self::SetMtu { .. }
            | Self::SetMac { .. }
            | Self::Rename { .. }
            | Self::DelUnusedPortTable(_)
            | Self::SetSysctl { .. } => swapped,
            // Go back to the port's previous rules. If it had none, there is no undo.
            Self::SecurePort { port, before } => {
                Self::SecurePort { port: before?, before: Some(port) }
            }
            Self::UnsecurePort(port) => Self::SecurePort { port, before: None },
            Self::AdoptBridge { name, mark } => {
                Self::SetAlias { side: NetnsSide::Host, name, alias: String::new(), before: mark }
            }
            Self::SetSnooping { name, on } => Self::SetSnooping { name, on: !on },
            Self::SetStp { name, on } => Self::SetStp { name, on: !on },
            Self::SetFlag { name, flag, on } => Self::SetFlag { name, flag, on: !on },
            // The rollback has already cleared the bridge's alias, so identify the bridge by its
            // MAC.
            Self::AddBridge { name, mac, .. } => {
                Self::DelUnusedBridge { name, mac: Some(mac), mark: String::new() }
            }
            // The rollback has already cleared any alias of the link, so identify the link by its
            // MAC.
            Self::AddVeth(pair) => Self::DelLink {
                side: NetnsSide::Host,
                name: pair.host_ifname,
                mac: Some(pair.host_mac),
                mark: None,
            },
            Self::AddLink(link) => link.inverse(),
            Self::AddAddress { side, dev, ip } => Self::DelAddress { side, dev, ip },
            Self::DelAddress { side, dev, ip } => Self::AddAddress { side, dev, ip },
            Self::AddStandIn { dev, ip } => Self::DelStandIn { dev, ip },
            Self::DelStandIn { dev, ip } => Self::AddStandIn { dev, ip },
            Self::AddRoute(route) => Self::DelRoute(route),
            Self::DelRoute(route) => Self::AddRoute(route),
            Self::AddRules(rules) => Self::DelRules(rules),
            Self::DelRules(rules) => Self::AddRules(rules),
            Self::AddNetns { name } => Self::DelNetns { name },
            Self::Router(netns, step) => netns.wrap_as_step_in_netns(step.inverse()?),
            Self::Lan(step) => Self::Lan(step.inverse()?),
            Self::Ovs(step) => Self::Ovs(step.inverse()?),
            Self::Tunnel(step) => Self::Tunnel(step.inverse()?),
            Self::Vlan(step) => Self::Vlan(step.inverse()),
            Self::Nic(step) => step.inverse()?,
            Self::Veth(step) => step.inverse()?,
            Self::Phys(step) => Self::Phys(Box::new(step.inverse()?)),
            Self::Ipoib(step) => Self::Ipoib(step.inverse()?),
            Self::Shape(step) => Self::Shape(Box::new(step.inverse())),
            Self::Dhcp(step) => step.inverse()?,
            Self::Policy(step) => Self::Policy(step.inverse()),
            // Deleted links and namespaces cannot be brought back, a link that was set up stays up,
            // and waiting and announcing leave nothing to undo.
            Self::DelNetns { .. }
            | Self::DelUnusedBridge { .. }
            | Self::DelLink { .. }
            | Self::DelLinks { .. }
            | Self::SetUp { .. }
            | Self::AwaitForwarding { .. }
            | Self::Announce { .. } => return None,
        })
    }

    /// Returns a copy of the step with its new and previous values swapped. Steps other than the
    /// six matched here are returned unchanged.
    fn with_old_and_new_swapped(&self) -> Self {
        let mut step = self.clone();
        match &mut step {
            Self::SetAlias { alias, before, .. } => swap(alias, before),
            Self::SetMaster { master, before, .. } => swap(master, before),
            Self::SetMtu { mtu, before, .. } => swap(mtu, before),
            Self::SetMac { mac, before, .. } => swap(mac, before),
            Self::Rename { name, before } => swap(name, before),
            Self::SetSysctl { setting, before, .. } => swap(&mut setting.value, before),
            _ => {}
        }
        step
    }
}

#[cfg(test)]
mod tests {
    use super::{NetnsSide, NicSubinterfaceStep, Step, VlanStep};
    use crate::step::nic_subinterface_step::{HostRouteToContainer, SubinterfaceModeSettings};
    use netpipe_spec::{IfName, PortVlans, Sysctl};

    #[test]
    fn what_is_undone_twice_is_done() {
        let name: IfName = "eth1".parse().unwrap();
        let mode_settings = |mode: &str| SubinterfaceModeSettings {
            mode: mode.parse().unwrap(),
            sources: Vec::new(),
        };
        let vlans = |text: &str| PortVlans::from(&text.parse().unwrap());

        let steps = [
            Step::build_add_address_step(NetnsSide::Target, &name, "10.0.0.5/24".parse().unwrap()),
            Step::build_set_sysctl_step(NetnsSide::Target, Sysctl::new("net/a/b", "1"), "0"),
            Step::SetMtu { side: NetnsSide::Host, name: name.clone(), mtu: 9000, before: 1500 },
            Step::Nic(NicSubinterfaceStep::Mark {
                side: NetnsSide::Target,
                name: name.clone(),
                mark: "netpipe:x".into(),
            }),
            Step::Nic(NicSubinterfaceStep::SetMode {
                name: name.clone(),
                desired: mode_settings("vepa"),
                before: mode_settings("private"),
            }),
            Step::Nic(NicSubinterfaceStep::AddHostRoute(HostRouteToContainer {
                dev: name.clone(),
                ip: "10.0.0.5".parse().unwrap(),
                source: None,
                mac: None,
            })),
            Step::Vlan(VlanStep::SetPortVlans {
                port: name,
                is_bridge_itself: false,
                desired: vlans("trunk:10"),
                before: vlans("1"),
            }),
        ];

        for step in steps {
            assert_eq!(step.inverse().and_then(|undo| undo.inverse()), Some(step));
        }
    }
}
