//! Networks and their reserved addresses.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::register::{self, Put};
use crate::{Scope, access, exit, firewall, lookup};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::address::{self, Taker, Wanted};
use netpipe_host::bridge::ovs_bridge;
use netpipe_host::setup;
use netpipe_registry::Taken;
use netpipe_registry::record::{AddressRecord, NetworkRecord};
use netpipe_registry::segment::Segment;
use netpipe_resolve::host;
use netpipe_spec::{
    AddressSpec, Attachment, IfName, LinkArg, LinkKind, LinkSpec, NetworkName, NetworkRequest,
    NetworkSpec, PeerSpec, VlanId, listed,
};

/// Registers a network, makes its gateway if it is served, and returns whether it is new. Repeating the same
/// definition succeeds, also without the network's access lists and exit.
pub fn add(ctx: &Context, name: &NetworkName, request: impl Into<NetworkRequest>) -> Result<bool> {
    add_for(ctx, name, request, &[])
}

/// Like [`add`], on behalf of an engine's networks (`users`). The network is removed with the last.
pub fn add_for(
    ctx: &Context,
    name: &NetworkName,
    request: impl Into<NetworkRequest>,
    users: &[&str],
) -> Result<bool> {
    let request = request.into().validated()?;
    if let Some(bridge) = &request.spec.bridge {
        refuse_other_link(ctx, name, &ctx.link_name(bridge)?)?;
    }
    let record = NetworkRecord {
        spec: NetworkSpec::default(),
        original: None,
        router: None,
        segment: None,
        max_connections: None,
        users: users.iter().map(ToString::to_string).collect(),
        kept_off: Vec::new(),
        compose: false,
        topology: ctx.origin.topology().cloned(),
        sharing: Default::default(),
    };
    let admit = |spec: &NetworkSpec| {
        if let Some((tenant, wanted)) = spec.tenant.as_ref().zip(spec.exit.as_ref()) {
            exit::admit::refuse_other(ctx, tenant, Some(wanted))?;
        }
        admit_unused(ctx, name, spec)
    };
    let (known, mut spec) =
        match register::put(ctx, name, &request, None, &record, admit, &|_| Ok(()))? {
            Put::Found(both) => *both,
            Put::Written(spec) => {
                let spec = *spec;
                added(ctx, name, &spec, users.is_empty());
                return Ok(true);
            }
        };
    if spec.tenant.is_none()
        && known
            .tenant
            .as_ref()
            .is_some_and(|it| it.as_str() == name.as_str())
    {
        let hint = format!(
            "to change that network, add --tenant {name} --exact; otherwise choose another name"
        );
        return Err(of_other_tenant(name, &known).hint_instead(hint));
    }
    if known.tenant.is_some() && known.tenant != spec.tenant {
        return Err(of_other_tenant(name, &known));
    }
    spec.exit = spec.exit.or_else(|| known.exit.clone());
    let spec = spec.with_lists(spec.lists().or(known.lists()));
    let known = with_link_name(ctx, known)?;
    if known != spec {
        let differences = known.describe_differences(&spec).join("; ");
        return Err(Error::conflict(format!(
            "network `{name}` is registered already, and differs: {differences}"
        ))
        .hint(format!(
            "to change it: {} --exact",
            spec.format_command(name)
        )));
    }
    if users.is_empty() {
        register::keep(ctx, name)?;
    }
    if spec.is_served() {
        let new = [(name.clone(), spec.clone())];
        crate::converge(ctx, Scope::Networks(&[], &new))?;
        firewall::warn_of_network(ctx, name, &spec);
    }
    Ok(false)
}

/// The error for a name that is in use outside the caller's tenant. Its hint must not lead to that network's removal.
pub fn of_other_tenant(name: &NetworkName, known: &NetworkSpec) -> Error {
    let owner = match &known.tenant {
        Some(tenant) => format!("tenant `{tenant}`"),
        None => "no tenant".into(),
    };
    Error::conflict(format!("network `{name}` exists and belongs to {owner}"))
        .hint("network names are shared by all tenants, so choose another name")
}

/// The checks of [`add`] that follow those of [`super::served::complete`]. Changes nothing.
pub fn admit_new(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    if let Some(bridge) = &spec.bridge {
        refuse_other_link(ctx, name, bridge)?;
    }
    admit_unused(ctx, name, spec)
}

fn admit_unused(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Result<()> {
    access::admit::admit_defaults(ctx, name, None, spec)?;
    exit::admit::admit(ctx, name, spec)?;
    refuse_members(ctx, name, spec.tenant.is_some(), "another gateway")?;
    refuse_members(ctx, name, spec.port_security, "port security")?;
    refuse_open_ports(ctx, spec, None)?;
    admit_gateways(ctx, name, spec, &spec.gateways)
}

fn added(ctx: &Context, name: &NetworkName, spec: &NetworkSpec, by_user: bool) {
    setup::refresh(ctx);
    if by_user && !spec.is_served() {
        setup::devices::warn_if_none(ctx, name);
    } else if by_user && let Some(podman) = setup::devices::podman_of(ctx) {
        podman.warn_if_none(ctx, name);
    }
    firewall::warn_of_network(ctx, name, spec);
    let is_joined = spec.tenant.is_some() && ctx.overlay().is_some();
    if spec.is_served() && !is_joined && ctx.records.knows_other_hosts() {
        ctx.warn(format!(
            "each host of the store has its own gateway of `{name}`, which does not lead to the containers of the others"
        ));
    }
}

/// Refuses to give a network `what` while it has containers, which would not follow.
fn refuse_members(ctx: &Context, name: &NetworkName, changes: bool, what: &str) -> Result<()> {
    if !changes {
        return Ok(());
    }
    let taken = ctx.registry()?.taken(Some(name))?;
    let Some((_, ip, _)) = taken.iter().find(|(.., held)| held.owner.is_some()) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "{ip} is in use in network `{name}`, which would get {what}"
    ))
    .hint(format!(
        "see `netpipe ip list {name}`; detach the containers first"
    )))
}

/// Refuses port security for a segment on which attachments of this host would stay without it. The members of
/// the `changing` network will get it.
pub(super) fn refuse_open_ports(
    ctx: &Context,
    spec: &NetworkSpec,
    changing: Option<&NetworkName>,
) -> Result<()> {
    let Some(bridge) = spec.bridge.as_ref().filter(|_| spec.port_security) else {
        return Ok(());
    };
    let mut open = ctx.registry()?.users_of(&ctx.link_name(bridge)?)?;
    open.retain(|it| it.port_security.is_none() && ctx.records.link_names.is_secured_by(it, spec));
    open.retain(|it| changing.is_none() || it.network.as_ref() != changing);
    if open.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(open.iter().map(|it| format!("`{}`", it.owner.target))).join(", ");
    let why = format!("{names} would stay on `{bridge}` without port security");
    Err(Error::conflict(why).hint("detach each, or attach it with --port-security --exact"))
}

/// Refuses addresses that containers on a network's segment have, as its gateways.
pub fn admit_gateways(
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    ips: &[IpAddr],
) -> Result<()> {
    if ips.is_empty() {
        return Ok(());
    }
    admit(ctx, name, Some(spec), Taker::Gateway, ips)
}

/// Admits addresses in a network, for a taker that only the records can stop.
pub fn admit(
    ctx: &Context,
    name: &NetworkName,
    spec: Option<&NetworkSpec>,
    taker: Taker<'_>,
    ips: &[IpAddr],
) -> Result<()> {
    learn(ctx, name, spec)?;
    let segment = Segment::of_network(name, spec);
    // A routed network shares its addresses with no other.
    let networks = match segment {
        Some(_) => ctx.registry()?.readable_networks()?,
        None => Vec::new(),
    };
    let spaces = address::spaces(ctx, &networks, segment.as_ref(), Some(name))?;
    let wanted = Wanted::new(taker, ips, &spaces);
    address::admit(ctx, &mut ctx.host_netlink()?, &wanted)
}

/// Refuses an existing link that is not a bridge: no container could be attached to the network.
pub(super) fn refuse_other_link(ctx: &Context, name: &NetworkName, bridge: &IfName) -> Result<()> {
    let Some(link) = links::find(&mut ctx.host_netlink()?, bridge)? else {
        return Ok(());
    };
    if link.is_bridge() || ovs_bridge::is_meant(ctx, bridge)? {
        return Ok(());
    }
    let kind = link.kind.unwrap_or_else(|| "network interface".into());
    Err(
        Error::conflict(format!("`{bridge}` is a {kind}, not a bridge")).hint(format!(
            "leave --bridge out, and specify both when you attach: netpipe attach TARGET {bridge} \
             auto --network {name}"
        )),
    )
}

/// Replaces an alternative name of the network's bridge with the recorded one.
pub fn with_link_name(ctx: &Context, mut spec: NetworkSpec) -> Result<NetworkSpec> {
    if let Some(bridge) = &mut spec.bridge {
        *bridge = ctx.link_name(bridge)?;
    }
    Ok(spec)
}

/// Unregisters a network, and returns whether it existed.
pub fn del(ctx: &Context, name: &NetworkName) -> Result<bool> {
    let registry = ctx.registry()?;
    let Some(record) = registry.network_record(name)? else {
        registry.del_networks(&[name])?;
        return crate::converge(ctx, Scope::Leftovers).map(|_| false);
    };
    register::delete(ctx, &[(name.clone(), record)])?;
    setup::refresh(ctx);
    Ok(true)
}

pub fn list(ctx: &Context) -> Result<Vec<(NetworkName, NetworkSpec)>> {
    ctx.registry()?.networks()
}

pub fn find(ctx: &Context, name: &NetworkName) -> Result<Option<NetworkSpec>> {
    ctx.registry()?.network(name)
}

/// A resolved LINK argument.
#[derive(Debug)]
pub struct Meant {
    pub link: LinkSpec,
    pub network: Option<NetworkName>,
    pub vlan: Option<VlanId>,
    pub peer: Option<PeerSpec>,
    /// Whether the network gives its containers a default route.
    pub gives_default_route: bool,
}

/// Resolves a LINK argument on this host.
pub fn link(ctx: &Context, arg: LinkArg) -> Result<Meant> {
    let only = |link| Meant {
        link,
        peer: None,
        network: None,
        vlan: None,
        gives_default_route: false,
    };
    match arg {
        LinkArg::Link(mut link) => {
            if !matches!(link.kind, Some(LinkKind::Dummy | LinkKind::Veth)) {
                link.name = ctx.link_name(&link.name)?;
            }
            Ok(only(link))
        }
        LinkArg::Nic(kind, mac) => {
            let name = host::nic_with(&mut ctx.host_netlink()?, mac)?;
            Ok(only(LinkSpec { kind, name }))
        }
        LinkArg::Veth(target) => {
            let link = LinkSpec {
                kind: Some(LinkKind::Veth),
                // A placeholder: the real name depends on both ends, which are not known yet.
                name: "wire".parse()?,
            };
            Ok(Meant {
                peer: Some(PeerSpec::new(target)),
                ..only(link)
            })
        }
        LinkArg::Network(name) => link_of(ctx, name),
    }
}

/// The bridge and the VLAN of a network.
fn link_of(ctx: &Context, name: NetworkName) -> Result<Meant> {
    let spec = find(ctx, &name)?.ok_or_else(|| {
        Error::not_found(format!("there is no network `{name}`")).hint("see `netpipe network list`")
    })?;
    let (kind, link) = match &spec.bridge {
        Some(bridge) => {
            let bridge = ctx.link_name(bridge)?;
            match ovs_bridge::is_meant(ctx, &bridge)? {
                true => (LinkKind::Ovs, bridge),
                false => (LinkKind::Bridge, bridge),
            }
        }
        None if spec.is_routed() => (LinkKind::Routed, lookup::gateway(ctx, Some(&name))?.0),
        None => {
            return Err(Error::usage(format!("network `{name}` names no bridge"))
                .hint("specify the link itself, with --network for the addresses")
                .hint("for an isolated network with its own gateway, add the network with --tenant NAME"));
        }
    };
    Ok(Meant {
        link: LinkSpec {
            kind: Some(kind),
            name: link,
        },
        network: Some(name),
        vlan: spec.vlan,
        peer: None,
        gives_default_route: spec.gives_default_route(),
    })
}

/// The default network of an attachment: the one named after its link and VLAN, or the one
/// registered for them.
pub fn of_request(
    all: &[(NetworkName, NetworkSpec)],
    request: &Attachment,
    link: &IfName,
) -> Result<NetworkName> {
    let vlan = request.vlan;
    if let (Some(svlan), Some(vlan)) = (request.svlan, vlan) {
        return format!("{link}.{svlan}.{vlan}").parse();
    }
    let own = NetworkName::of_link(link, vlan);
    if all.iter().any(|(name, _)| *name == own) {
        return Ok(own);
    }
    let named: Vec<NetworkName> = all
        .iter()
        .filter(|(_, spec)| spec.bridge.as_ref() == Some(link) && spec.vlan == vlan)
        .map(|(name, _)| name.clone())
        .collect();
    match named.as_slice() {
        [] => Ok(own),
        [only] => Ok(only.clone()),
        several => {
            // A static address selects its network. Only `auto` is ambiguous.
            let typed = request.addresses.iter().find_map(|address| match address {
                AddressSpec::Static(address) => Some(address.ip.ip()),
                _ => None,
            });
            if let Some(ip) = typed {
                let has = |spec: &NetworkSpec| spec.subnets.iter().any(|one| one.contains(ip));
                let mut all = all.iter().filter(|(name, _)| several.contains(name));
                return Ok(all
                    .find(|(_, spec)| has(spec))
                    .map_or(own, |(name, _)| name.clone()));
            }
            if !request.wants_auto() {
                return Ok(own);
            }
            let names = listed(several);
            Err(Error::usage(format!(
                "several networks are registered for the bridge `{link}`: {names}"
            ))
            .hint("specify one with --network, or as the link: `net:NAME`"))
        }
    }
}

/// Looks up the alternative names of a network's link, since its addresses may be recorded under
/// any of them.
pub fn learn(ctx: &Context, name: &NetworkName, spec: Option<&NetworkSpec>) -> Result<()> {
    let link = match spec.and_then(|spec| spec.bridge.clone()) {
        Some(bridge) => Some(bridge),
        None => name.as_str().parse().ok(),
    };
    link.map_or(Ok(()), |link| ctx.link_name(&link).map(drop))
}

/// An address with the prefix length of its subnet.
pub fn in_subnet(spec: &NetworkSpec, name: &NetworkName, ip: IpAddr) -> Result<IpNetwork> {
    let mut subnets = spec.subnets.iter();
    let subnet = subnets.find(|subnet| subnet.contains(ip));
    let subnet = subnet.and_then(|subnet| IpNetwork::new(ip, subnet.prefix()).ok());
    subnet.ok_or_else(|| {
        Error::usage(format!("{ip} is in no subnet of network `{name}`"))
            .hint(format!("see `netpipe network show {name}`"))
    })
}

/// Reserves an address, so that no attachment gets it automatically.
pub fn reserve(ctx: &Context, name: &NetworkName, ip: IpAddr, note: Option<&str>) -> Result<()> {
    let spec = find(ctx, name)?;
    if let Some(spec) = &spec {
        in_subnet(spec, name, ip)?;
    }
    admit(ctx, name, spec.as_ref(), Taker::Reservation, &[ip])?;
    write_reservation(ctx, name, ip, note)
}

/// Reserves an admitted address, unless another process has been faster.
pub(super) fn write_reservation(
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
    note: Option<&str>,
) -> Result<()> {
    let registry = ctx.registry()?;
    if registry.add_reservation(name, ip, note)? {
        return Ok(());
    }
    // If it is free by now, it was reserved a moment ago.
    let freed = || (name.clone(), AddressRecord::reservation(None));
    let (network, held) = registry.holder_on(name, ip)?.unwrap_or_else(freed);
    Err(Taken {
        network,
        ip,
        held,
        host: ctx.host.clone(),
    }
    .into())
}

/// Frees a reserved address, and returns whether it was reserved. One that is in use is freed with
/// its attachment.
pub fn release(ctx: &Context, name: &NetworkName, ip: IpAddr) -> Result<bool> {
    let registry = ctx.registry()?;
    if registry.free_reservation(name, ip)?.map_err(Error::from)? {
        return Ok(true);
    }
    match registry.holder_on(name, ip)? {
        Some((space, held)) if held.holder.is_some() => {
            Err(registry.taken_by(held, &space, ip).into())
        }
        _ => Ok(false),
    }
}

/// The registered addresses of one network or of all. That of a host is listed under the network of
/// its link whose subnet it is in, or else under the link's name.
pub fn taken(
    ctx: &Context,
    name: Option<&NetworkName>,
) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
    let registry = ctx.registry()?;
    let networks = registry.readable_networks()?;
    let mut found = registry.taken(name)?;
    let spec = networks.iter().find(|(known, _)| Some(known) == name);
    let segment = name.and_then(|name| Segment::of_network(name, spec.map(|(_, spec)| spec)));
    if let Some(Segment { link, vlan: None }) = segment.map(|one| registry.canonical(&one)) {
        found.extend(registry.taken(Some(&NetworkName::of_hosts(&link)))?);
    }
    let mut taken = Vec::with_capacity(found.len());
    let each_holder = found.into_iter().flat_map(|(space, ip, held)| {
        let all = held.holders().into_iter();
        all.map(move |held| (space.clone(), ip, held))
    });
    for (space, ip, held) in each_holder {
        let Some(holder) = &held.holder else {
            // An address that belongs to another network is listed under that network.
            taken.extend(held.of.is_none().then_some((space, ip, held)));
            continue;
        };
        let spaces = registry.spaces_among(&holder.segment(), &networks);
        let own = networks.iter().find(|(name, spec)| {
            spaces.contains(name) && spec.subnets.iter().any(|subnet| subnet.contains(ip))
        });
        let own = own.map_or_else(|| holder.segment().space(), |(name, _)| name.clone());
        if name.is_none_or(|name| *name == own) {
            taken.push((own, ip, held));
        }
    }
    taken.sort_by(|one, other| (&one.0, one.1).cmp(&(&other.0, other.1)));
    Ok(taken)
}
