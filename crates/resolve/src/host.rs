//! The host's link for an attachment.

use crate::nic::Nic;
use crate::ovs::{self, OvsBridge};
use crate::router::Gateway;
use netpipe_base::{Context, Error, Result};
use netpipe_registry::record::{OWN_BRIDGE, is_auto_bridge};
use netpipe_spec::{IfName, LinkKind, LinkSpec, Mac, OvsdbRemote};
use netpipe_sys::link::{self, Link, NfCall};
use netpipe_sys::netlink::NetlinkSocket;

/// Whether a mark is that of a bridge.
pub fn is_bridge_mark(mark: &str) -> bool {
    mark == OWN_BRIDGE || is_auto_bridge(mark)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bridge {
    Existing(Link),
    Missing(IfName),
}

impl Bridge {
    /// The kernel's name of it: no rule matches another.
    pub fn name(&self) -> &str {
        match self {
            Self::Existing(link) => &link.name,
            Self::Missing(name) => name.as_str(),
        }
    }

    /// Which filters it hands its own frames to; one that is made anew, none.
    pub fn nf_call(&self) -> NfCall {
        match self {
            Self::Existing(link) => link.nf_call,
            Self::Missing(_) => NfCall::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttachPoint {
    Bridge(Bridge),
    OnNic(Box<Nic>),
    Nic(LinkKind, Link),
    Ovs(Box<OvsBridge>),
    Router(Gateway),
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

    pub fn link(&self) -> Option<&Link> {
        match self {
            Self::Bridge(Bridge::Existing(link)) | Self::Nic(_, link) => Some(link),
            Self::OnNic(nic) => Some(nic.top()),
            Self::Ovs(bridge) => bridge.link.as_ref(),
            Self::Bridge(Bridge::Missing(_)) | Self::Router(_) | Self::Nothing | Self::Veth => None,
        }
    }

    /// The largest packet that fits through it, in bytes, if it has a limit.
    pub fn mtu(&self) -> Option<u32> {
        match self {
            Self::Ovs(bridge) => bridge.mtu,
            Self::Router(gateway) => gateway.mtu,
            _ => self.link().map(|link| link.mtu),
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
const NICS: [&str; 4] = ["en", "eth", "ib", "wl"];

/// Finds the link of `spec` on this host. Without a kind, a bridge is a bridge, an InfiniBand NIC
/// the parent of a child of it, any other link the parent of a macvlan, and a missing `br…` is a
/// bridge to be made, as pipework has it; so is a missing `ovs…`, by Open vSwitch. `known` is the
/// host's link of that name, if it was looked up already.
pub fn attach_point(
    netlink: &mut NetlinkSocket,
    spec: &LinkSpec,
    known: Option<Option<Link>>,
    switch: &ovs::Access<'_>,
) -> Result<AttachPoint> {
    let name = &spec.name;
    match spec.kind {
        Some(LinkKind::Dummy) => return Ok(AttachPoint::Nothing),
        Some(LinkKind::Veth) => return Ok(AttachPoint::Veth),
        Some(LinkKind::Routed) => {
            return Err(Error::usage("a routed link needs its network")
                .hint("specify that network: `net:NAME`"));
        }
        _ => {}
    }
    let found = match known {
        Some(found) => found,
        None => link::find(netlink, name.as_str())
            .or_failed(|| format!("cannot look up the link `{name}`"))?,
    };
    match ovs::attach_point(netlink, spec, found, switch)? {
        Ok(bridge) => Ok(AttachPoint::Ovs(Box::new(bridge))),
        Err(found) => of_the_kernel(spec, found),
    }
}

/// The link that `spec` means, outside Open vSwitch.
fn of_the_kernel(spec: &LinkSpec, found: Option<Link>) -> Result<AttachPoint> {
    let name = &spec.name;
    match (found, spec.kind) {
        (Some(link), None | Some(LinkKind::Bridge)) if link.is_bridge() => {
            Ok(AttachPoint::Bridge(Bridge::Existing(link)))
        }
        (Some(link), Some(LinkKind::Bridge)) => {
            let kind = link.kind.unwrap_or_else(|| "network interface".into());
            Err(
                Error::conflict(format!("`{name}` is a {kind}, not a bridge"))
                    .hint("specify a bridge, or a new name that starts with `br` to create one"),
            )
        }
        (Some(link), kind) => {
            let usual = match link.hardware {
                libc::ARPHRD_INFINIBAND => LinkKind::Ipoib,
                _ => LinkKind::Macvlan,
            };
            nic(link, kind.unwrap_or(usual))
        }
        (None, Some(LinkKind::Bridge)) => Ok(AttachPoint::Bridge(Bridge::Missing(name.clone()))),
        (None, None) if name.as_str().starts_with("br") => {
            Ok(AttachPoint::Bridge(Bridge::Missing(name.clone())))
        }
        (None, _) => Err(no_link(spec)),
    }
}

fn no_link(LinkSpec { kind, name }: &LinkSpec) -> Error {
    let missing = Error::not_found(format!("there is no link `{name}` on this host"));
    let is_nic = NICS.iter().any(|start| name.as_str().starts_with(start));
    match kind {
        None if !is_nic => missing.hint(format!("to create a Linux bridge, write `bridge:{name}`")),
        _ => missing.hint("see `ip link` for the existing links"),
    }
}

fn nic(link: Link, kind: LinkKind) -> Result<AttachPoint> {
    if link.is_loopback() {
        return Err(
            Error::usage(format!("`{}` is the loopback interface", link.name))
                .hint("specify a network interface of the host; see `ip link`"),
        );
    }
    if kind == LinkKind::Ipoib && link.hardware != libc::ARPHRD_INFINIBAND {
        return Err(
            Error::conflict(format!("`{}` is not an InfiniBand interface", link.name))
                .hint("`ip -d link` shows those with `link/infiniband`"),
        );
    }
    Ok(match kind {
        LinkKind::Macvlan | LinkKind::Ipvlan => AttachPoint::OnNic(Box::new(Nic::new(kind, link))),
        _ => AttachPoint::Nic(kind, link),
    })
}

/// The NIC of the host that has this MAC. A VLAN or the like on a NIC, and a bridge with
/// the NIC as a port, have their MAC from it and are not meant.
pub fn nic_with(netlink: &mut NetlinkSocket, mac: Mac) -> Result<IfName> {
    let mut links = link::list(netlink).or_failed(|| "cannot list links".into())?;
    links.retain(|link| link.mac == Some(mac));
    let on_another = |link: &Link| links.iter().any(|other| is_on(link, other));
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
        .hint("see `ip link` for the existing links")),
        [nic] => nic.name.parse(),
        several => {
            let mut names: Vec<_> = several.iter().map(|link| link.name.as_str()).collect();
            names.sort_unstable();
            Err(
                Error::conflict(format!("{} have the address {mac}", names.join(", ")))
                    .hint("specify one by name"),
            )
        }
    }
}

/// Whether a link is stacked on another of this namespace, as a VLAN is on its NIC. Each end of a
/// veth pair names the other.
fn is_on(link: &Link, below: &Link) -> bool {
    let names = |one: &Link, other: &Link| one.peer == Some(other.index) && !one.peer_elsewhere;
    names(link, below) && !names(below, link)
}
