//! The host's link for an attachment.

use crate::nic::ParentNic;
use crate::ovs::{self, OvsBridge};
use crate::router::RouterAttachPoint;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_registry::record::{PERMANENT_BRIDGE_OWNER_MARK, is_auto_bridge_mark};
use netpipe_spec::{IfName, LinkKind, LinkSpec, Mac, OvsdbRemote};
use netpipe_sys::link::{self, BridgeNfCallFlags, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// Whether a mark is that of a bridge.
pub fn is_bridge_owner_mark(mark: &str) -> bool {
    mark == PERMANENT_BRIDGE_OWNER_MARK || is_auto_bridge_mark(mark)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExistingOrMissingBridge {
    Existing(Link),
    Missing(IfName),
}

impl ExistingOrMissingBridge {
    /// The kernel's name of it: no rule matches another.
    pub fn name(&self) -> &str {
        match self {
            Self::Existing(link) => &link.name,
            Self::Missing(name) => name.as_str(),
        }
    }

    /// Which filters it hands its own frames to; one that is made anew, none.
    pub fn nf_call_flags(&self) -> BridgeNfCallFlags {
        match self {
            Self::Existing(link) => link.nf_call,
            Self::Missing(_) => BridgeNfCallFlags::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachPoint {
    Bridge(ExistingOrMissingBridge),
    OnNic(Box<ParentNic>),
    Nic(LinkKind, Link),
    Ovs(Box<OvsBridge>),
    Router(RouterAttachPoint),
    Nothing,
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

    pub fn host_link(&self) -> Option<&Link> {
        match self {
            Self::Bridge(ExistingOrMissingBridge::Existing(link)) | Self::Nic(_, link) => {
                Some(link)
            }
            Self::OnNic(nic) => Some(nic.topmost_existing_link()),
            Self::Ovs(bridge) => bridge.link.as_ref(),
            Self::Bridge(ExistingOrMissingBridge::Missing(_))
            | Self::Router(_)
            | Self::Nothing
            | Self::Veth => None,
        }
    }

    /// The largest packet that fits through it, in bytes, if it has a limit.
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

/// The prefixes of the names of NICs (systemd.net-naming-scheme(7), and the kernel's own).
const NIC_NAME_PREFIXES: [&str; 4] = ["en", "eth", "ib", "wl"];

/// Finds the link of `spec` on this host. Without a kind, a bridge is a bridge, an InfiniBand NIC
/// the parent of a child of it, any other link the parent of a macvlan, and a missing `br…` is a
/// bridge to be made, as pipework has it; so is a missing `ovs…`, by Open vSwitch. `known` is the
/// host's link of that name, if it was looked up already.
pub fn resolve_from_link_spec(
    netlink: &mut NetlinkSocket,
    spec: &LinkSpec,
    known: Option<Option<Link>>,
    switch: &ovs::OvsdbAddressAndInterrupt<'_>,
) -> Result<AttachPoint> {
    let name = &spec.name;
    match spec.kind {
        Some(LinkKind::Dummy) => return Ok(AttachPoint::Nothing),
        Some(LinkKind::Veth) => return Ok(AttachPoint::Veth),
        Some(LinkKind::Routed) => {
            return Err(Error::usage("a routed link needs its network")
                .with_hint("specify that network: `net:NAME`"));
        }
        _ => {}
    }
    let found = match known {
        Some(found) => found,
        None => link::find(netlink, name.as_str())
            .or_fail_with(|| format!("cannot look up the link `{name}`"))?,
    };
    match ovs::resolve_link_spec_as_bridge(netlink, spec, found, switch)? {
        Ok(bridge) => Ok(AttachPoint::Ovs(Box::new(bridge))),
        Err(found) => resolve_non_ovs_link(spec, found),
    }
}

/// The link that `spec` means, outside Open vSwitch.
fn resolve_non_ovs_link(spec: &LinkSpec, found: Option<Link>) -> Result<AttachPoint> {
    let name = &spec.name;
    match (found, spec.kind) {
        (Some(link), None | Some(LinkKind::Bridge)) if link.is_bridge() => {
            Ok(AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link)))
        }
        (Some(link), Some(LinkKind::Bridge)) => {
            let kind = link.kind.unwrap_or_else(|| "network interface".into());
            Err(
                Error::conflict(format!("`{name}` is a {kind}, not a bridge")).with_hint(
                    "specify a bridge, or a new name that starts with `br` to create one",
                ),
            )
        }
        (Some(link), kind) => {
            let usual = match link.hardware {
                libc::ARPHRD_INFINIBAND => LinkKind::Ipoib,
                _ => LinkKind::Macvlan,
            };
            nic_to_attach_point(link, kind.unwrap_or(usual))
        }
        (None, Some(LinkKind::Bridge)) => Ok(AttachPoint::Bridge(
            ExistingOrMissingBridge::Missing(name.clone()),
        )),
        (None, None) if name.as_str().starts_with("br") => Ok(AttachPoint::Bridge(
            ExistingOrMissingBridge::Missing(name.clone()),
        )),
        (None, _) => Err(link_not_found_error(spec)),
    }
}

fn link_not_found_error(LinkSpec { kind, name }: &LinkSpec) -> Error {
    let missing = Error::not_found(format!("there is no link `{name}` on this host"));
    let is_nic = NIC_NAME_PREFIXES
        .iter()
        .any(|start| name.as_str().starts_with(start));
    match kind {
        None if !is_nic => {
            missing.with_hint(format!("to create a Linux bridge, write `bridge:{name}`"))
        }
        _ => missing.with_hint("see `ip link` for the existing links"),
    }
}

fn nic_to_attach_point(link: Link, kind: LinkKind) -> Result<AttachPoint> {
    if link.is_loopback() {
        return Err(
            Error::usage(format!("`{}` is the loopback interface", link.name))
                .with_hint("specify a network interface of the host; see `ip link`"),
        );
    }
    if kind == LinkKind::Ipoib && link.hardware != libc::ARPHRD_INFINIBAND {
        return Err(
            Error::conflict(format!("`{}` is not an InfiniBand interface", link.name))
                .with_hint("`ip -d link` shows those with `link/infiniband`"),
        );
    }
    Ok(match kind {
        LinkKind::Macvlan | LinkKind::Ipvlan => {
            AttachPoint::OnNic(Box::new(ParentNic::new(kind, link)))
        }
        _ => AttachPoint::Nic(kind, link),
    })
}

/// The NIC of the host that has this MAC. A VLAN or the like on a NIC, and a bridge with
/// the NIC as a port, have their MAC from it and are not meant.
pub fn find_nic_by_mac(netlink: &mut NetlinkSocket, mac: Mac) -> Result<IfName> {
    let mut links = link::list(netlink).or_fail_with(|| "cannot list links".into())?;
    links.retain(|link| link.mac == Some(mac));
    let on_another = |link: &Link| links.iter().any(|other| is_stacked_on(link, other));
    let has_as_port = |link: &Link| {
        let mut others = links.iter();
        link.is_bridge() && others.any(|other| other.master == Some(link.index))
    };
    let nics: Vec<&Link> = links
        .iter()
        .filter(|link| !on_another(link) && !has_as_port(link))
        .collect();
    match nics.as_slice() {
        [] => Err(Error::not_found(format!(
            "no network interface of this host has the MAC {mac}"
        ))
        .with_hint("see `ip link` for the existing links")),
        [nic] => nic.name.parse(),
        several => {
            let mut names: Vec<_> = several.iter().map(|link| link.name.as_str()).collect();
            names.sort_unstable();
            Err(
                Error::conflict(format!("{} have the address {mac}", names.join(", ")))
                    .with_hint("specify one by name"),
            )
        }
    }
}

/// Whether a link is stacked on another of this namespace, as a VLAN is on its NIC. Each end of a
/// veth pair names the other.
fn is_stacked_on(link: &Link, below: &Link) -> bool {
    let names = |one: &Link, other: &Link| one.peer == Some(other.index) && !one.peer_elsewhere;
    names(link, below) && !names(below, link)
}
