//! The ways in which the kernel can differ from an attachment's record, and their messages.

use std::fmt;
use std::net::IpAddr;

use crate::link::ovs_side::OvsDrift;
use netpipe_plan::step::nic_subinterface_step::MacvlanOrIpvlanMode;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BridgeOrPortFlag, IfName, PortVlans, Sysctl, TenantName, escape_and_truncate};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_sys::qdisc::{RootQdiscOwnership, ShapingQdiscs};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Drift {
    TargetGone(String),
    /// The target's state is unknown, for this reason.
    Unseen(String),
    /// The container exists but is not running. It has no name until Docker has reported its start.
    Stopped(Option<String>),
    /// The target has another namespace than the recorded one.
    NewNamespace,
    /// Its network has changed, and now gives it this.
    NetworkChanged(String),
    /// Its network has moved to another bridge or VLAN.
    LeftBehind,
    NoHostLink(IfName),
    NoLink(IfName),
    NoBridge(IfName),
    NoParent(IfName),
    /// The interface's parent is not this link.
    NotOn(IfName),
    NotInBridge(IfName),
    /// The router of this tenant is missing, or lacks the other end.
    NoRouterPort(TenantName),
    NoFiltering(IfName),
    Unsecured(IfName),
    /// A switch of the bridge or of the host end is off.
    NoFlag(IfName, BridgeOrPortFlag),
    /// The host end's VLANs differ: port, actual, wanted.
    Vlans(IfName, Box<PortVlans>, Box<PortVlans>),
    Down(IfName),
    /// The MTU differs: interface, actual, wanted.
    Mtu(IfName, u32, u32),
    Mac(IfName),
    /// The mode or the source MACs differ: interface, actual, wanted.
    Manner(IfName, MacvlanOrIpvlanMode, MacvlanOrIpvlanMode),
    NoShim(IfName),
    NoHostRoute(IpAddr),
    NoAddress(ipnetwork::IpNetwork),
    /// The interface lists the address but does not use it: duplicate address detection has failed.
    Duplicate(ipnetwork::IpNetwork),
    /// A lease is missing or expired: its kind, and a description.
    Lease(LeaseKind, String),
    /// The lease holder has exited.
    NoHolder,
    /// Docker's DNS server in the target is open although the list `out` restricts names, or the reverse.
    DnsGuard {
        is_needed: bool,
    },
    /// A route is missing: its destination, and a description.
    NoRoute(ipnetwork::IpNetwork, String),
    /// A policy route or its rule is missing: the command that adds it.
    NoPolicy(String),
    /// This default route takes precedence over the interface's own.
    Overtaken(String),
    /// The shape differs: interface, actual and wanted.
    Shape(IfName, Box<(RootQdiscOwnership, ShapingQdiscs)>),
    /// A requested sysctl differs: wanted, actual.
    Sysctl(Sysctl, String),
    NoRule(Box<BridgeAcceptRule>),
    Switch(OvsDrift),
    Far(Box<Drift>),
}

impl Drift {
    /// Whether the link must be recreated. Other drift is repaired in place.
    fn needs_new_link(&self) -> bool {
        if let Self::Far(drift) = self {
            return drift.needs_new_link();
        }
        matches!(
            self,
            Self::NewNamespace
                | Self::NoHostLink(_)
                | Self::NoLink(_)
                | Self::NoParent(_)
                | Self::NotOn(_)
                | Self::NoRouterPort(_)
        ) || matches!(self, Self::Manner(_, is, wanted) if !is.can_change_in_place_to(wanted))
    }
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TargetGone(why) | Self::Unseen(why) => {
                write!(f, "the target is not there: {why}")
            }
Self::Stopped(None) => f.write_str("Docker has not reported the container's start"),
Self::Stopped(Some(name)) => write!(f, "container `{name}` is not running"),
            Self::NewNamespace => f.write_str("the target has a new network namespace"),
            Self::NetworkChanged(what) => write!(f, "its network has changed, and gives it {what}"),
            Self::LeftBehind => f.write_str("its network has moved to another bridge or VLAN"),
            Self::NoHostLink(name) => write!(f, "`{name}` is missing on the host"),
            Self::NoLink(name) => write!(f, "`{name}` is missing in the target"),
            Self::NoBridge(name) => write!(f, "bridge `{name}` is missing"),
            Self::NoParent(name) => write!(f, "there is no `{name}` on the host"),
            Self::NotOn(name) => write!(f, "the interface is not on the host's `{name}`"),
            Self::NotInBridge(name) => write!(f, "the host's end is not in bridge `{name}`"),
            Self::NoRouterPort(tenant) => write!(f, "the router of `{tenant}` has no port for it"),
            Self::NoFiltering(name) => write!(f, "bridge `{name}` has VLAN filtering off"),
            Self::Unsecured(name) => write!(f, "port security of `{name}` is missing or changed"),
            Self::NoFlag(name, flag) => write!(f, "`{name}` has `{flag}` off"),
            Self::Vlans(name, is, should) => {
                write!(f, "the VLANs of `{name}` are {is}, not {should}")
            }
            Self::Down(name) => write!(f, "`{name}` is down"),
            Self::Mtu(name, is, should) => {
                write!(f, "the MTU of `{name}` is {is}, not {should}")
            }
            Self::Mac(name) => write!(f, "the MAC of `{name}` is not the recorded one"),
            Self::Manner(name, is, wanted) if is.mode == wanted.mode => {
                write!(f, "`{name}` accepts frames from other MACs than recorded")
            }
            Self::Manner(name, is, wanted) => {
                let is = is.mode;
let wanted = wanted.mode;
                write!(f, "the mode of `{name}` is {is}, not {wanted}")
            }
            Self::NoShim(name) => {
                write!(f, "the host shim `{name}` is missing or down")
            }
            Self::NoHostRoute(ip) => write!(f, "the host has no route to {ip} through its shim"),
            Self::NoAddress(ip) => write!(f, "address {ip} is missing"),
            Self::Duplicate(ip) => {
                write!(
                    f,
                    "address {ip} is unusable: duplicate address detection has failed"
                )
            }
            Self::Lease(kind, how) => write!(f, "{kind}: {how}"),
            Self::NoPolicy(command) => write!(f, "not applied: {command}"),
            Self::Overtaken(first) => {
                write!(
                    f,
                    "the default route `{first}` takes precedence over its own"
                )
            }
            Self::NoHolder => f.write_str("no process renews its leases"),
            Self::DnsGuard { is_needed: true } => f.write_str(
                "the table `netpipe-dns-guard`, which its list `out` or its exit needs, is missing or changed",
            ),
            Self::DnsGuard { is_needed: false } => {
                f.write_str("the table `netpipe-dns-guard` is left from an earlier list `out` or exit")
            }
            Self::NoRoute(_, route) => write!(f, "route `{route}` is missing"),
            Self::Shape(name, differ) => match &**differ {
                (_, wanted) if wanted.is_empty() => {
                    write!(f, "`{name}` has a shape that is not recorded")
                }
                (RootQdiscOwnership::Plain, _) => write!(f, "`{name}` has lost its shape"),
                (RootQdiscOwnership::Ours(_), _) => write!(f, "the shape of `{name}` differs from the record"),
                (root @ RootQdiscOwnership::Foreign(..), _) => {
                    write!(f, "the shape of `{name}` was replaced by `{root}`")
                }
            },
            Self::Sysctl(Sysctl { key, value }, is) => {
                write!(f, "the sysctl `{key}` is {}, not {value}", escape_and_truncate(is))
            }
            Self::NoRule(rule) => write!(f, "a firewall rule is missing: {rule}"),
            Self::Switch(drift) => drift.fmt(f),
            Self::Far(drift) => write!(f, "at the other end, {drift}"),
        }
    }
}

/// Whether the link must be recreated. A port with VLANs is never moved back into its bridge, where
/// it would briefly be in the default VLAN.
pub fn needs_new_link(record: &AttachmentRecord, found: &[Drift]) -> bool {
    let moves = |one: &Drift| matches!(one, Drift::NoBridge(_) | Drift::NotInBridge(_));
    let leaks = record.vlan.is_some() && found.iter().any(moves);
    leaks || found.iter().any(Drift::needs_new_link)
}
