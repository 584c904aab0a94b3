//! One change to the system, its inverse, and the command it equals.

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
use netpipe_spec::{BridgeOrPortFlag, IfName, Mac, Sysctl};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::route::RouteWithIfName;
use new_link::NewTargetLink;
use nic_subinterface_step::NicSubinterfaceStep;
use ovs_step::OvsStep;
use physical_nic_step::PhysicalNicStep;
use policy_routing_step::PolicyRoutingStep;
use router_step::{HostOrRouterNetns, RouterStep};
use tunnel_step::TunnelStep;
use veth_step::VethStep;
use vlan_step::VlanStep;

/// A veth pair whose far end is in the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostToTargetVeth {
    pub host_ifname: IfName,
    /// The host end's MAC: with the alias not set yet, it proves whose link this is.
    pub host_mac: Mac,
    /// The bridge the host's end is a port of; none if that is not for the kernel to know.
    pub bridge: Option<IfName>,
    /// That bridge's index when the plan was made, if it was there.
    pub master: Option<u32>,
    /// Whether the host's end is up from the start.
    pub up: bool,
    pub mtu: u32,
    pub host_mtu: u32,
    pub ifname: IfName,
    pub mac: Mac,
}

/// One change. Each is one kernel message (or one file write) unless said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    AddBridge {
        name: IfName,
        mac: Mac,
        /// Its MTU in bytes, if not the kernel's default.
        mtu: Option<u32>,
        stp: bool,
        /// Its later mark, if its MAC does not prove the owner.
        birth: Option<String>,
    },
    /// Deletes a bridge that netpipe made, if it has no ports and no addresses left.
    DelUnusedBridge {
        name: IfName,
        /// The MAC that proves it is netpipe's where the alias is not set yet.
        mac: Option<Mac>,
        mark: String,
    },
    /// Makes a veth pair between host and target, the host's end in its bridge.
    AddVeth(HostToTargetVeth),
    AddLink(NewTargetLink),
    /// Deletes a link if it is the one that was made: names alone are no proof, for
    /// another attachment or another program may have the name by now.
    DelLink {
        side: NetnsSide,
        name: IfName,
        mac: Option<Mac>,
        mark: Option<String>,
    },
    /// Deletes many links of the host in one go; each has been proved to be netpipe's.
    DelLinks {
        names: Vec<IfName>,
    },
    SetAlias {
        side: NetnsSide,
        name: IfName,
        /// The mark; empty for none.
        alias: String,
        before: String,
    },
    SetUp {
        side: NetnsSide,
        name: IfName,
    },
    /// Makes a link of the host a port of a bridge, or of none.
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
    /// Has a bridge run the spanning tree protocol, or not.
    SetStp {
        name: IfName,
        on: bool,
    },
    /// Turns a bridge's multicast snooping on or off.
    SetSnooping {
        name: IfName,
        on: bool,
    },
    /// Turns a switch of a bridge, or of its port, on or off.
    SetFlag {
        name: IfName,
        flag: BridgeOrPortFlag,
        on: bool,
    },
    SetMac {
        name: IfName,
        mac: Mac,
        before: Mac,
    },
    /// Renames a link in the target. Its name `before` stays as an alternative one.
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
    /// Adds a [temporary copy](crate::placeholder_address) of an address in the target, and waits until it is usable.
    AddStandIn {
        dev: IfName,
        ip: IpAddr,
    },
    /// Deletes that copy once the real address is usable.
    DelStandIn {
        dev: IfName,
        ip: IpAddr,
    },
    AddRoute(RouteWithIfName),
    DelRoute(RouteWithIfName),
    /// Lets a bridge's own traffic pass the host's firewall: one transaction.
    AddRules(Vec<BridgeAcceptRule>),
    DelRules(Vec<BridgeAcceptRule>),
    /// Writes a port's table. Without `before` it has no inverse, so that an undo never opens a port.
    SecurePort {
        port: SecuredPort,
        before: Option<SecuredPort>,
    },
    /// Deletes the table of a port that stays.
    UnsecurePort(SecuredPort),
    /// Deletes the table of a port that does not exist. It precedes a new port, and is its own inverse.
    DelUnusedPortTable(IfName),
    /// Waits until a port of the host forwards: with the spanning tree it listens and
    /// learns first, and what is announced meanwhile is lost.
    AwaitForwarding {
        port: IfName,
    },
    /// Makes a named network namespace on the host: several system calls.
    AddNetns {
        name: String,
    },
    DelNetns {
        name: String,
    },
    /// Tells neighbours of the target's addresses, once the link is ready to send: several
    /// frames.
    Announce {
        dev: IfName,
        /// Its other end on the host, if that is the port of a bridge.
        port: Option<IfName>,
        mac: Mac,
        addresses: Vec<IpAddr>,
    },
    Router(HostOrRouterNetns, Box<RouterStep>),
    Lan(HostIpConfigStep),
    Ovs(OvsStep),
    Tunnel(TunnelStep),
    Vlan(VlanStep),
    Nic(NicSubinterfaceStep),
    Veth(VethStep),
    Phys(Box<PhysicalNicStep>),
    Ipoib(IpoibStep),
    /// A change to what is done to what a link of the target sends.
    Shape(Box<ShapingStep>),
    Dhcp(DhcpStep),
    Policy(PolicyRoutingStep),
}

impl Step {
    /// Sets a link up.
    pub fn new_link_up(side: NetnsSide, name: &IfName) -> Self {
        let name = name.clone();
        Self::SetUp { side, name }
    }

    pub fn new_set_mtu(side: NetnsSide, name: &IfName, mtu: u32, before: u32) -> Self {
        Self::SetMtu {
            side,
            name: name.clone(),
            mtu,
            before,
        }
    }

    /// Moves a link from the bridge `before` into the bridge `master`.
    pub fn new_set_master(name: &IfName, master: Option<&IfName>, before: Option<&IfName>) -> Self {
        Self::SetMaster {
            name: name.clone(),
            master: master.cloned(),
            before: before.cloned(),
        }
    }

    /// Marks a link that has no alias.
    pub fn new_set_owner_mark(side: NetnsSide, name: &IfName, mark: String) -> Self {
        Self::SetAlias {
            side,
            name: name.clone(),
            alias: mark,
            before: String::new(),
        }
    }

    /// Gives a setting a value in the place of `before`.
    pub fn new_set_sysctl(side: NetnsSide, setting: Sysctl, before: &str) -> Self {
        let before = before.to_owned();
        Self::SetSysctl {
            side,
            setting,
            before,
        }
    }

    /// Marks a link that was created in the group of that mark.
    pub fn new_mark_created_link(side: NetnsSide, name: &IfName, mark: String) -> Self {
        let name = name.clone();
        Self::Nic(NicSubinterfaceStep::Mark { side, name, mark })
    }

    /// Turns a switch on.
    pub fn new_enable_bridge_flag(name: &IfName, flag: BridgeOrPortFlag) -> Self {
        let name = name.clone();
        let on = true;
        Self::SetFlag { name, flag, on }
    }

    pub fn new_add_address(side: NetnsSide, dev: &IfName, ip: IpNetwork) -> Self {
        let dev = dev.clone();
        Self::AddAddress { side, dev, ip }
    }

    pub fn new_delete_address(side: NetnsSide, dev: &IfName, ip: IpNetwork) -> Self {
        let dev = dev.clone();
        Self::DelAddress { side, dev, ip }
    }

    /// The step that takes this one back, or none if there is nothing to take back.
    /// A link or namespace that is deleted cannot be made again as it was: plans put
    /// such steps last.
    pub fn inverse(&self) -> Option<Self> {
        let step = self.with_old_and_new_swapped();
        Some(match step {
            Self::SetAlias { .. }
            | Self::SetMaster { .. }
            | Self::SetMtu { .. }
            | Self::SetMac { .. }
            | Self::Rename { .. }
            | Self::DelUnusedPortTable(_)
            | Self::SetSysctl { .. } => step,
            Self::SecurePort { port, before } => Self::SecurePort {
                port: before?,
                before: Some(port),
            },
            Self::UnsecurePort(port) => Self::SecurePort { port, before: None },
            Self::SetSnooping { name, on } => Self::SetSnooping { name, on: !on },
            Self::SetStp { name, on } => Self::SetStp { name, on: !on },
            Self::SetFlag { name, flag, on } => Self::SetFlag {
                name,
                flag,
                on: !on,
            },
            // Its mark is taken back before it is.
            Self::AddBridge { name, mac, .. } => Self::DelUnusedBridge {
                name,
                mac: Some(mac),
                mark: String::new(),
            },
            // So is that of a link, if it ever had one.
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
            Self::Router(within, step) => within.wrap_step(step.inverse()?),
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
            Self::DelNetns { .. }
            | Self::DelUnusedBridge { .. }
            | Self::DelLink { .. }
            | Self::DelLinks { .. }
            | Self::SetUp { .. }
            | Self::AwaitForwarding { .. }
            | Self::Announce { .. } => return None,
        })
    }

    /// The same with the value that is set and the one before in each other's place.
    fn with_old_and_new_swapped(&self) -> Self {
        let mut step = self.clone();
        match &mut step {
            Self::SetAlias { alias, before, .. } => swap(alias, before),
            Self::SetMaster { master, before, .. } => swap(master, before),
            Self::SetMtu { mtu, before, .. } => swap(mtu, before),
            Self::SetMac { mac, before, .. } => swap(mac, before),
            Self::Rename { name, before } => swap(name, before),
            Self::SetSysctl {
                setting, before, ..
            } => swap(&mut setting.value, before),
            _ => {}
        }
        step
    }
}

#[cfg(test)]
mod tests {
    use super::{NetnsSide, NicSubinterfaceStep, Step, VlanStep};
    use crate::step::nic_subinterface_step::{HostRouteToContainer, MacvlanOrIpvlanMode};
    use netpipe_spec::{IfName, PortVlans, Sysctl};

    #[test]
    fn what_is_undone_twice_is_done() {
        let name: IfName = "eth1".parse().unwrap();
        let manner = |mode: &str| MacvlanOrIpvlanMode {
            mode: mode.parse().unwrap(),
            sources: Vec::new(),
        };
        let vlans = |text: &str| PortVlans::from(&text.parse().unwrap());
        let steps = [
            Step::new_add_address(NetnsSide::Target, &name, "10.0.0.5/24".parse().unwrap()),
            Step::new_set_sysctl(NetnsSide::Target, Sysctl::new("net/a/b", "1"), "0"),
            Step::SetMtu {
                side: NetnsSide::Host,
                name: name.clone(),
                mtu: 9000,
                before: 1500,
            },
            Step::Nic(NicSubinterfaceStep::Mark {
                side: NetnsSide::Target,
                name: name.clone(),
                mark: "netpipe:x".into(),
            }),
            Step::Nic(NicSubinterfaceStep::SetManner {
                name: name.clone(),
                wanted: manner("vepa"),
                before: manner("private"),
            }),
            Step::Nic(NicSubinterfaceStep::AddHostRoute(HostRouteToContainer {
                dev: name.clone(),
                ip: "10.0.0.5".parse().unwrap(),
                source: None,
                mac: None,
            })),
            Step::Vlan(VlanStep::SetPortVlans {
                port: name,
                own: false,
                wanted: vlans("trunk:10"),
                before: vlans("1"),
            }),
        ];
        for step in steps {
            assert_eq!(step.inverse().and_then(|undo| undo.inverse()), Some(step));
        }
    }
}
