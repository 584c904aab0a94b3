//! Finds the attach point that the `<LINK>` argument of `netpipe attach` refers to on this host.

use crate::nic::ParentNic;
use crate::ovs::{self, OvsBridge};
use crate::router::RouterAttachPoint;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, is_auto_bridge_mark};
use netpipe_spec::{IfName, LinkKind, LinkSpec, Mac, OvsdbRemote};
use netpipe_sys::link::{self, BridgeNfCallFlags, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// Returns whether `mark` is the owner mark of a bridge that netpipe has created.
pub fn is_mark_of_netpipe_created_bridge(mark: &str) -> bool {
    mark == PERMANENT_BRIDGE_OWNER_MARK || is_auto_bridge_mark(mark)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedBridge {
    Existing(Link),
    Missing(IfName),
}

impl RequestedBridge {
    /// Returns the bridge's primary name in the kernel. Firewall rules do not match alternative
    /// names.
    pub fn name(&self) -> &str {
        match self {
            Self::Existing(link) => &link.name,
            Self::Missing(name) => name.as_str(),
        }
    }

    /// Returns the bridge's `nf_call_*` flags, which say which netfilter families see its frames.
    /// For a bridge that is yet to be created, all flags are off.
    pub fn bridge_netfilter_call_flags(&self) -> BridgeNfCallFlags {
        match self {
            Self::Existing(link) => link.nf_call,
            Self::Missing(_) => BridgeNfCallFlags::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachPoint {
    Bridge(RequestedBridge),
    /// A NIC that gets a macvlan or ipvlan.
    OnNic(Box<ParentNic>),
    /// A NIC that is moved into the target, or that gets an IPoIB child.
    Nic(LinkKind, Link),
    Ovs(Box<OvsBridge>),
    /// A tenant's router, for a routed network.
    Router(RouterAttachPoint),
    /// No host object, as for a dummy link.
    Nothing,
    /// No host object: the link is a veth pair to another target.
    Veth,
}

impl AttachPoint {
    pub fn kind(&self) -> LinkKind {
        match self {
            Self::Bridge(_) => LinkKind::Bridge,
            Self::OnNic(nic) => nic.kind,
            Self::Nic(kind, _) => *kind,
            Self::Ovs(_) => LinkKind::Ovs,
            Self::Router(_) => LinkKind::Routed,
            Self::Nothing => LinkKind::Dummy,
            Self::Veth => LinkKind::Veth,
        }
    }

    /// Returns the existing host link that the attachment connects to, if there is one. On a NIC
    /// with VLANs, that is the topmost link that exists.
    pub fn host_link(&self) -> Option<&Link> {
        match self {
            Self::Bridge(RequestedBridge::Existing(link)) | Self::Nic(_, link) => Some(link),
            Self::OnNic(nic) => Some(nic.existing_inner_vlan_link_or_nic()),
            Self::Ovs(bridge) => bridge.link.as_ref(),
            Self::Bridge(RequestedBridge::Missing(_))
            | Self::Router(_)
            | Self::Nothing
            | Self::Veth => None,
        }
    }

    /// Returns the attach point's MTU in bytes, if it has one.
    pub fn mtu(&self) -> Option<u32> {
        match self {
            Self::Ovs(bridge) => bridge.mtu,
            Self::Router(gateway) => gateway.mtu,
            _ => self.host_link().map(|link| link.mtu),
        }
    }

    pub fn ovs_db(&self) -> Option<&OvsdbRemote> {
        match self {
            Self::Ovs(bridge) => Some(&bridge.db),
            _ => None,
        }
    }
}

/// The prefixes of NIC names, from systemd.net-naming-scheme(7) and from the kernel.
const NIC_NAME_PREFIXES: [&str; 4] = ["en", "eth", "ib", "wl"];

/// Resolves `spec` to an attach point on this host. `cached_link` is the result of an earlier
/// lookup of that name, if there was one.
///
/// If `spec` has no kind, an existing bridge is used as a bridge, an InfiniBand NIC gets an IPoIB
/// child, and any other link gets a macvlan. As in pipework, a missing `br…` is a Linux bridge to
/// be created, and a missing `ovs…` is an Open vSwitch bridge to be created.
pub fn resolve_from_link_spec(
    netlink: &mut NetlinkSocket,
    spec: &LinkSpec,
    cached_link: Option<Option<Link>>,
    ovs_options: &ovs::OvsdbConnectOptions<'_>,
) -> Result<AttachPoint> {
    let name = &spec.name;
    match spec.kind {
        Some(LinkKind::Dummy) => return Ok(AttachPoint::Nothing),
        Some(LinkKind::Veth) => return Ok(AttachPoint::Veth),
        Some(LinkKind::Routed) => {
            return Err(Error::usage("a routed link requires a network")
                .with_hint("specify that network: `net:NAME`"));
        }
        _ => {}
    }

    let host_link = match cached_link {
        Some(host_link) => host_link,
        None => link::find(netlink, name.as_str())
            .or_fail_with(|| format!("cannot look up the link `{name}`"))?,
    };
    match ovs::resolve_link_spec_as_bridge(netlink, spec, host_link.as_ref(), ovs_options)? {
        Some(bridge) => Ok(AttachPoint::Ovs(Box::new(bridge))),
        None => resolve_non_ovs_link(spec, host_link),
    }
}

fn resolve_non_ovs_link(spec: &LinkSpec, host_link: Option<Link>) -> Result<AttachPoint> {
    let name = &spec.name;
    match (host_link, spec.kind) {
        (Some(link), None | Some(LinkKind::Bridge)) if link.is_bridge() => {
            Ok(AttachPoint::Bridge(RequestedBridge::Existing(link)))
        }
        (Some(link), Some(LinkKind::Bridge)) => {
            let kind = link.kind.unwrap_or_else(|| "network interface".into());
            Err(Error::conflict(format!("`{name}` is a {kind}, not a bridge"))
                .with_hint("specify a bridge, or a new name that starts with `br` to create one"))
        }
        (Some(link), kind) => {
            let default_kind = match link.hardware {
                libc::ARPHRD_INFINIBAND => LinkKind::Ipoib,
                _ => LinkKind::Macvlan,
            };
            nic_to_attach_point(link, kind.unwrap_or(default_kind))
        }
        (None, Some(LinkKind::Bridge)) => {
            Ok(AttachPoint::Bridge(RequestedBridge::Missing(name.clone())))
        }
        (None, None) if name.as_str().starts_with("br") => {
            Ok(AttachPoint::Bridge(RequestedBridge::Missing(name.clone())))
        }
        (None, _) => Err(link_not_found_error(spec)),
    }
}

fn link_not_found_error(LinkSpec { kind, name }: &LinkSpec) -> Error {
    let error = Error::not_found(format!("no such link on this host: {name}"));
    let is_nic = NIC_NAME_PREFIXES.iter().any(|prefix| name.as_str().starts_with(prefix));
    match kind {
        None if !is_nic => {
            error.with_hint(format!("to create a Linux bridge, write `bridge:{name}`"))
        }
        _ => error.with_hint("see `ip link` for the existing links"),
    }
}

fn nic_to_attach_point(link: Link, kind: LinkKind) -> Result<AttachPoint> {
    if link.is_loopback() {
        return Err(Error::usage(format!("`{}` is the loopback interface", link.name))
            .with_hint("specify a network interface of the host; see `ip link`"));
    }
    if kind == LinkKind::Ipoib && link.hardware != libc::ARPHRD_INFINIBAND {
        return Err(Error::conflict(format!("`{}` is not an InfiniBand interface", link.name))
            .with_hint("`ip -d link` shows those with `link/infiniband`"));
    }

    Ok(match kind {
        LinkKind::Macvlan | LinkKind::Ipvlan => {
            AttachPoint::OnNic(Box::new(ParentNic::new(kind, link)))
        }
        _ => AttachPoint::Nic(kind, link),
    })
}

/// Finds the host NIC that has `mac`. Skips links that only inherit the MAC: VLANs and other links
/// stacked on the NIC, and a bridge that has the NIC as a port.
pub fn find_nic_by_mac(netlink: &mut NetlinkSocket, mac: Mac) -> Result<IfName> {
    let mut links = link::list(netlink).or_fail_with(|| "cannot list links".into())?;
    links.retain(|link| link.mac == Some(mac));

    let is_stacked = |link: &Link| links.iter().any(|other| is_stacked_on(link, other));
    let is_bridge_over_nic = |link: &Link| {
        let mut others = links.iter();
        link.is_bridge() && others.any(|other| other.master == Some(link.index))
    };
    let nics: Vec<&Link> =
        links.iter().filter(|link| !is_stacked(link) && !is_bridge_over_nic(link)).collect();

    match nics.as_slice() {
        [] => Err(Error::not_found(format!("no network interface of this host has the MAC {mac}"))
            .with_hint("see `ip link` for the existing links")),
        [nic] => nic.name.parse(),
        several => {
            let mut names: Vec<_> = several.iter().map(|link| link.name.as_str()).collect();
            names.sort_unstable();
            Err(Error::conflict(format!("{} have the address {mac}", names.join(", ")))
                .with_hint("specify one by name"))
        }
    }
}

/// Returns whether `link` is stacked on `lower` in this namespace, as a VLAN is on its NIC. The
/// ends of a veth pair refer to each other, and do not count.
fn is_stacked_on(link: &Link, lower: &Link) -> bool {
    let refers_to =
        |from: &Link, to: &Link| from.peer == Some(to.index) && !from.peer_in_other_netns;
    refers_to(link, lower) && !refers_to(lower, link)
}
