//! The ways in which a container's interface can differ from netpipe's record of it.

use std::fmt;
use std::net::IpAddr;

use crate::link::ovs_side::OvsDrift;
use netpipe_host::ownership::UnavailableForeignLink;
use netpipe_plan::step::nic_subinterface_step::SubinterfaceModeSettings;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BridgeOrPortFlag, IfName, PortVlans, Sysctl, TenantName, escape_and_truncate};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::qdisc::{RootQdiscOwnership, ShapingQdiscs};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Drift {
    // The target and its network.
    /// The target no longer exists. Holds the reason.
    TargetGone(String),
    /// The target or the attachment's host side could not be read. Holds the reason.
    TargetUnreadable(String),
    /// The container exists but is not running. Holds its name, or `None` until Docker has reported
    /// its start.
    Stopped(Option<String>),
    /// The target is in a different network namespace than the recorded one.
    NewNamespace,
    /// The attachment's network has changed. Holds a description of the new settings.
    NetworkChanged(String),
    /// The attachment's network has moved to another bridge or VLAN.
    NetworkMoved,

    // The links, and the host's side.
    /// The veth end on the host is missing.
    NoHostLink(IfName),
    /// The interface in the target is missing.
    NoLink(IfName),
    NoBridge(IfName),
    /// A link that only its owner can bring back. It stands for all other drift.
    Waits(UnavailableForeignLink),
    /// The NIC or VLAN link that the interface is stacked on is missing.
    NoParent(IfName),
    /// The interface's parent is not the named host link.
    WrongParent(IfName),
    /// The host end is not a port of the named bridge.
    NotInBridge(IfName),
    /// This tenant's router is missing, or lacks the router end of the veth pair.
    NoRouterPort(TenantName),
    /// The named bridge has VLAN filtering off.
    NoFiltering(IfName),
    /// The port security rules of the named host end are missing or outdated.
    Unsecured(IfName),
    /// A flag of the bridge or of the host end is off.
    NoFlag(IfName, BridgeOrPortFlag),
    /// The host end's VLANs differ: port, actual, expected.
    Vlans(IfName, Box<PortVlans>, Box<PortVlans>),
    Down(IfName),
    /// The MTU differs: interface, actual, expected.
    Mtu(IfName, u32, u32),
    /// The recorded MTU no longer suits the bridge's cards and tunnels: interface, recorded, needed.
    UnfitMtu(IfName, u32, u32),
    /// The interface does not have the recorded MAC.
    Mac(IfName),
    /// The macvlan or ipvlan mode or the source MACs differ: interface, actual, expected.
    SubinterfaceMode(IfName, SubinterfaceModeSettings, SubinterfaceModeSettings),
    /// The host shim, through which the host reaches the containers on a NIC, is missing, down or
    /// not fully configured.
    NoShim(IfName),
    /// The host has no route to this address through its shim.
    NoHostRoute(IpAddr),

    // Addresses, routes and other settings in the target.
    NoAddress(ipnetwork::IpNetwork),
    /// The interface has the address but cannot use it, because duplicate address detection failed.
    Duplicate(ipnetwork::IpNetwork),
    /// A lease is missing or expired: its kind, and a description.
    Lease(LeaseKind, String),
    /// No process renews the attachment's DHCP leases.
    NoRenewer,
    /// The nftables table that blocks Docker's DNS server in the target is in the wrong state. It
    /// is needed if an outbound access list restricts names, or if the network's outbound traffic
    /// must leave through a chosen *exit*.
    DnsGuard {
        /// If true, the table is missing or changed. If false, it is present without need.
        is_needed: bool,
    },
    /// The nftables table that applies the access lists to the target's other interfaces is
    /// missing, changed or outdated.
    AccessGuard,
    /// A route is missing: its destination, and a description.
    NoRoute(ipnetwork::IpNetwork, String),
    /// A policy route or its rule is missing. Holds the command that adds it.
    NoPolicy(String),
    /// Another default route, described by the string, takes precedence over the interface's
    /// default route.
    DefaultRouteOverridden(String),
    /// The traffic shaping differs: interface, and the actual and expected qdiscs.
    Shape(IfName, Box<(RootQdiscOwnership, ShapingQdiscs)>),
    /// A requested sysctl differs: expected, actual.
    Sysctl(Sysctl, String),

    // Other parts.
    /// A firewall rule that accepts the bridge's traffic is missing.
    NoRule(Box<BridgeAcceptRule>),
    Ovs(OvsDrift),
    /// Drift at the peer end of a veth pair.
    Peer(Box<Drift>),
}

impl Drift {
    /// Returns whether this drift can only be repaired by recreating the link. `needs_new_link`
    /// also recreates a port with VLANs that has lost its bridge.
    fn requires_recreating_link(&self) -> bool {
        match self {
            Self::Peer(drift) => drift.requires_recreating_link(),
            Self::SubinterfaceMode(_, actual, expected) => !actual.can_change_in_place_to(expected),
            Self::NewNamespace
            | Self::NoHostLink(_)
            | Self::NoLink(_)
            | Self::NoParent(_)
            | Self::WrongParent(_)
            | Self::NoRouterPort(_) => true,
            _ => false,
        }
    }
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TargetGone(reason) => write!(f, "the target does not exist: {reason}"),
            Self::TargetUnreadable(reason) => write!(f, "cannot inspect the target: {reason}"),
            Self::Stopped(None) => f.write_str("Docker has not reported the container's start"),
            Self::Stopped(Some(name)) => write!(f, "container `{name}` is not running"),
            Self::NewNamespace => f.write_str("the target has a new network namespace"),
            Self::NetworkChanged(changes) => {
                write!(f, "its network has changed, and gives it {changes}")
            }
            Self::NetworkMoved => f.write_str("its network has moved to another bridge or VLAN"),
            Self::NoHostLink(name) => write!(f, "`{name}` is missing on the host"),
            Self::NoLink(name) => write!(f, "`{name}` is missing in the target"),
            Self::NoBridge(name) => write!(f, "bridge `{name}` is missing"),
            Self::Waits(awaited) => awaited.fmt(f),
            Self::NoParent(name) => write!(f, "`{name}` does not exist on the host"),
            Self::WrongParent(name) => write!(f, "the interface is not on the host's `{name}`"),
            Self::NotInBridge(name) => write!(f, "the host's end is not in bridge `{name}`"),
            Self::NoRouterPort(tenant) => write!(f, "the router of `{tenant}` has no port for it"),
            Self::NoFiltering(name) => write!(f, "bridge `{name}` has VLAN filtering off"),
            Self::Unsecured(name) => write!(f, "port security of `{name}` is missing or changed"),
            Self::NoFlag(name, flag) => write!(f, "`{name}` has `{flag}` off"),
            Self::Vlans(name, actual, expected) => {
                write!(f, "the VLANs of `{name}` are {actual}, not {expected}")
            }
            Self::Down(name) => write!(f, "`{name}` is down"),
            Self::UnfitMtu(name, recorded, needed) => write!(
                f,
                "the MTU of `{name}` is {recorded}, but the cards and tunnels of its bridge call for {needed}"
            ),
            Self::Mtu(name, actual, expected) => {
                write!(f, "the MTU of `{name}` is {actual}, not {expected}")
            }
            Self::Mac(name) => write!(f, "the MAC of `{name}` is not the recorded one"),
            Self::SubinterfaceMode(name, actual, expected) if actual.mode == expected.mode => {
                write!(f, "`{name}` accepts frames from other MACs than recorded")
            }
            Self::SubinterfaceMode(name, actual, expected) => {
                let actual = actual.mode;
                let expected = expected.mode;
                write!(f, "the mode of `{name}` is {actual}, not {expected}")
            }
            Self::NoShim(name) => {
                write!(f, "the host shim `{name}` is missing or down")
            }
            Self::NoHostRoute(ip) => write!(f, "the host has no route to {ip} through its shim"),
            Self::NoAddress(ip) => write!(f, "address {ip} is missing"),
            Self::Duplicate(ip) => {
                write!(f, "address {ip} is unusable: duplicate address detection has failed")
            }
            Self::Lease(kind, description) => write!(f, "{kind}: {description}"),
            Self::NoPolicy(command) => write!(f, "not applied: {command}"),
            Self::DefaultRouteOverridden(overriding) => {
                write!(f, "the default route `{overriding}` takes precedence over its own")
            }
            Self::NoRenewer => f.write_str("no process renews its leases"),
            Self::DnsGuard { is_needed: true } => f.write_str(
                "the table `netpipe-dns-guard`, which its list `out` or its exit needs, is \
                 missing or changed",
            ),
            Self::DnsGuard { is_needed: false } => f.write_str(
                "the table `netpipe-dns-guard` is left from an earlier list `out` or exit",
            ),
            Self::AccessGuard => f.write_str(
                "the table `netpipe-access-guard`, which applies its access lists to its other \
                 interfaces, does not match them",
            ),
            Self::NoRoute(_, route) => write!(f, "route `{route}` is missing"),
            Self::Shape(name, mismatch) => match &**mismatch {
                (_, expected) if expected.is_empty() => {
                    write!(f, "`{name}` has traffic shaping that is not recorded")
                }
                (RootQdiscOwnership::KernelDefault, _) => {
                    write!(f, "`{name}` has lost its traffic shaping")
                }
                (RootQdiscOwnership::Netpipe(_), _) => {
                    write!(f, "the traffic shaping of `{name}` differs from the record")
                }
                (root @ RootQdiscOwnership::Foreign(..), _) => {
                    write!(f, "the traffic shaping of `{name}` was replaced by `{root}`")
                }
            },
            Self::Sysctl(Sysctl { key, value }, actual) => {
                write!(f, "the sysctl `{key}` is {}, not {value}", escape_and_truncate(actual))
            }
            Self::NoRule(rule) => write!(f, "a firewall rule is missing: {rule}"),
            Self::Ovs(drift) => drift.fmt(f),
            Self::Peer(drift) => write!(f, "at the other end, {drift}"),
        }
    }
}

/// Returns whether the link must be recreated to repair `drifts`.
///
/// A port with VLANs is recreated instead of moved back into its bridge, because it would briefly
/// be in the default VLAN.
pub fn needs_new_link(record: &AttachmentRecord, drifts: &[Drift]) -> bool {
    let needs_bridge_move =
        |drift: &Drift| matches!(drift, Drift::NoBridge(_) | Drift::NotInBridge(_));
    let would_leak_vlan = record.vlan.is_some() && drifts.iter().any(needs_bridge_move);
    would_leak_vlan || drifts.iter().any(Drift::requires_recreating_link)
}
