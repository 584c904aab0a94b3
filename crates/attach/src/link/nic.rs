//! Macvlans and ipvlans on a NIC: resolving a request, and checking that the NIC allows it.

use super::ovs_side;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::hints::not_found;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, links};
use netpipe_host::bridge::port;
use netpipe_lookup::attach_point::{self, AttachPoint};
use netpipe_lookup::nic::{HostShimKernelState, ParentNic};
use netpipe_registry::nic_link::{MacvlanOrIpvlanRecord, auto_vlan_owner_mark};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{
    AttachRequest, IfName, LinkKind, LinkSpec, Mac, NicSubinterfaceMode, PortVlanMode, VlanId,
    VlanProtocol,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// Resolves a request's link and VLANs. `known` is the result of an earlier look-up by name.
pub fn resolve_request_attach_point(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &AttachRequest,
    known: Option<Option<Link>>,
) -> Result<AttachPoint> {
    if request.link.kind == Some(LinkKind::Routed) {
        let (link, router) =
            netpipe_tenants::lookup::require_router_attach_point(ctx, request.network.as_ref())?;
        if link != request.link.name || request.port_vlan().is_some() {
            return Err(Error::usage(
                "a routed link has no other network than its own, and no VLAN",
            )
            .with_hint("leave --network, --vlan and --trunk out"));
        }
        return Ok(AttachPoint::Router(router));
    }
    let name = &request.link.name;
    let vlan = request.port_vlan();
    attach_point::resolve_from_link_spec(netlink, &request.link, known, &ctx.ovs_connect_options())
        .and_then(|attach_point| {
            load_vlan_links_into_attach_point(
                netlink,
                attach_point,
                vlan.as_ref(),
                request.svlan,
                name,
            )
        })
        .map_err(|error| not_found::add_missing_link_hint(ctx, netlink, request, error))
}

pub fn resolve_recorded_attach_point(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
) -> Result<AttachPoint> {
    if record.kind == LinkKind::Routed {
        let (_, router) =
            netpipe_tenants::lookup::require_router_attach_point(ctx, record.network.as_ref())?;
        let now =
            netpipe_plan::router::names::parse_tenant_from_netns(&router.netns, ctx.store_id()?);
        if now != record.tenant {
            return Err(Error::conflict("its network belongs to another tenant now")
                .with_hint("detach it, and attach it again"));
        }
        return Ok(AttachPoint::Router(router));
    }
    let spec = LinkSpec {
        kind: Some(record.kind),
        name: record.link.clone(),
    };
    let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
    let access = ovs_side::build_connect_options(ctx, record);
    let attach_point = attach_point::resolve_from_link_spec(netlink, &spec, None, &access)?;
    load_vlan_links_into_attach_point(
        netlink,
        attach_point,
        record.vlan.as_ref(),
        svlan,
        &record.link,
    )
}

fn load_vlan_links_into_attach_point(
    netlink: &mut NetlinkSocket,
    mut attach_point: AttachPoint,
    vlan: Option<&PortVlanMode>,
    svlan: Option<VlanId>,
    name: &IfName,
) -> Result<AttachPoint> {
    let inner = match (&attach_point, vlan) {
        (AttachPoint::OnNic(_), Some(PortVlanMode::Trunk(_))) => {
            return Err(Error::usage(format!(
                "--trunk is for bridge ports, and `{name}` is a network interface"
            ))
            .with_hint(
                "a link on a network interface has one VLAN: attach once for each, with --vlan",
            ));
        }
        (AttachPoint::Nothing, Some(_)) => {
            return Err(Error::usage("a dummy has no link, so it has no VLAN"));
        }
        (_, Some(PortVlanMode::Access(id))) => Some(*id),
        _ => None,
    };
    if let AttachPoint::OnNic(nic) = &mut attach_point {
        reject_abbreviated_auto_vlan_as_parent(netlink, &nic.link)?;
        let outer = svlan.map(|id| (id, VlanProtocol::Dot1ad));
        let inner = inner.map(|id| (id, VlanProtocol::Dot1q));
        let ids: Vec<_> = outer.into_iter().chain(inner).collect();
        nic.load_vlan_links(netlink, &ids)?;
    }
    Ok(attach_point)
}

/// Refuses one of netpipe's VLAN links by its shortened name, which does not show its NIC.
fn reject_abbreviated_auto_vlan_as_parent(netlink: &mut NetlinkSocket, link: &Link) -> Result<()> {
    let is_auto = |alias: &str| alias.starts_with(&auto_vlan_owner_mark(None));
    let (Some((id, _)), Some(below)) = (link.vlan, link.peer) else {
        return Ok(());
    };
    if !link.alias.as_deref().is_some_and(is_auto) {
        return Ok(());
    }
    let Some(below) = find_link_by_index(netlink, below)? else {
        return Ok(());
    };
    if link.name == format!("{}.{id}", below.name) {
        return Ok(());
    }
    Err(Error::usage(format!(
        "`{}` is netpipe's own name for VLAN {id} of `{}`",
        link.name, below.name
    ))
    .with_hint(format!(
        "specify the network interface: {} --vlan {id}",
        below.name
    )))
}

fn find_link_by_index(netlink: &mut NetlinkSocket, index: u32) -> Result<Option<Link>> {
    link::get_by_index(netlink, index).or_fail_with(|| format!("cannot look up link {index}"))
}

/// The record's NIC part; none for other links.
pub fn build_macvlan_or_ipvlan_record(
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<Option<MacvlanOrIpvlanRecord>> {
    let mode = request.validated_nic_mode(attach_point.kind())?;
    let (Some(mode), AttachPoint::OnNic(nic)) = (mode, attach_point) else {
        return Ok(None);
    };
    let mut sources = request.source_macs.clone();
    sources.sort_unstable();
    Ok(Some(MacvlanOrIpvlanRecord {
        mode,
        sources,
        svlan: request.svlan,
        parent: nic.parent_name()?,
        host_shim: request.host_shim,
    }))
}

/// The link's MAC: the requested one, or the NIC's if the mode shares it. None means that it is to
/// be derived.
pub fn choose_requested_or_parent_mac(
    request: &AttachRequest,
    attach_point: &AttachPoint,
    on: Option<&MacvlanOrIpvlanRecord>,
) -> Result<Option<Mac>> {
    let asked = request.mac.as_ref().map(|mac| mac.0);
    let (Some(on), AttachPoint::OnNic(nic)) = (on, attach_point) else {
        return Ok(asked);
    };
    if !on.mode.shares_parent_mac() {
        return Ok(asked);
    }
    let name = &nic.link.name;
    if asked.is_some() {
        let what = describe_macvlan_or_ipvlan(nic.kind, on.mode);
        return Err(Error::usage(format!(
            "--mac is not for {what}: it has the MAC of `{name}`"
        ))
        .with_hint("leave --mac out, or attach as `macvlan:` in another mode"));
    }
    let own = nic.topmost_existing_link().mac;
    own.map(Some)
        .ok_or_else(|| Error::usage(format!("`{name}` has no MAC to share")))
}

/// Checks that the NIC allows the new link, and looks up its shim.
pub fn validate_parent_and_load_shim(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    attach_point: &mut AttachPoint,
    record: &AttachmentRecord,
) -> Result<()> {
    let AttachPoint::OnNic(nic) = attach_point else {
        return Ok(());
    };
    check_nic_type_state_and_mtu(nic, record.mtu)?;
    if let Some(parent) = nic.parent_link().cloned() {
        check_usable_as_parent(ctx, netlink, &parent)?;
        check_macvlan_ipvlan_coexistence(ctx, netlink, &parent, record)?;
    }
    if let Some(shim) = record.host_shim()? {
        nic.shim = Some(HostShimKernelState::read(netlink, shim)?);
    }
    Ok(())
}

pub(crate) fn check_nic_type_state_and_mtu(nic: &ParentNic, mtu: u32) -> Result<()> {
    let name = &nic.link.name;
    let top = nic.topmost_existing_link();
    if nic.link.hardware != libc::ARPHRD_ETHER {
        return Err(Error::usage(format!(
            "`{name}` is not an Ethernet interface, and a {} needs one",
            nic.kind
        ))
        .with_hint("see `ip link`: Ethernet interfaces have link/ether"));
    }
    if !nic.vlans.is_empty() && !nic.link.up {
        // `vlan_dev_open` in net/8021q/vlan_dev.c.
        return Err(
            Error::failed(format!("`{name}` is down, and so its VLANs cannot be up"))
                .with_hint(format!("set it up first: ip link set {name} up")),
        );
    }
    if mtu > top.mtu {
        return Err(Error::usage(format!(
            "an MTU of {mtu} is larger than that of `{}`, which is {}",
            top.name, top.mtu
        ))
        .with_hint(format!(
            "pass a smaller --mtu, or raise that one first: ip link set {} mtu {mtu}",
            top.name
        )));
    }
    Ok(())
}

/// Refuses a parent that can carry no macvlan or ipvlan at all.
fn check_usable_as_parent(ctx: &Context, netlink: &mut NetlinkSocket, parent: &Link) -> Result<()> {
    let name = &parent.name;
    if is_macvlan_or_ipvlan(parent) {
        let kind = parent.kind.as_deref().unwrap_or_default();
        let below = parent.peer.filter(|_| !parent.peer_elsewhere);
        let below = below
            .map(|index| find_link_by_index(netlink, index))
            .transpose()?;
        let refused = Error::conflict(format!(
            "`{name}` is a link of kind {kind}, not a network interface"
        ));
        return Err(match below.flatten() {
            Some(nic) => refused.with_hint(format!(
                "specify the network interface itself: {}",
                nic.name
            )),
            None => refused.with_hint("specify the network interface itself; see `ip link`"),
        });
    }
    let Some(master) = parent.master else {
        return Ok(());
    };
    let master = find_link_by_index(netlink, master)?;
    // A VRF takes only the host's own packets.
    let is_vrf = |master: &Link| master.kind.as_deref() == Some("vrf");
    if master.as_ref().is_some_and(is_vrf) {
        return Ok(());
    }
    let (what, hint) = match &master {
        Some(Link { kind, name: of, .. }) => (
            format!(
                "a port of the {} `{of}`",
                kind.as_deref().unwrap_or("device")
            ),
            format!("attach to {of} itself, or take `{name}` out of it"),
        ),
        None => ("a port of another device".into(), "see `ip link`".into()),
    };
    Err(Error::conflict(format!(
        "`{name}` is {what}, and a port can have neither macvlans nor ipvlans"
    ))
    .with_hint(format!(
        "{hint}: {}",
        port::format_port_removal_command(ctx, name)
    )))
}

fn is_macvlan_or_ipvlan(link: &Link) -> bool {
    let kinds = ["macvlan", "macvtap", "ipvlan", "ipvtap"];
    link.kind
        .as_deref()
        .is_some_and(|kind| kinds.contains(&kind))
}

struct SiblingLink {
    who: String,
    kind: LinkKind,
    mode: NicSubinterfaceMode,
    hint: String,
}

fn describe_macvlan_or_ipvlan(kind: LinkKind, mode: NicSubinterfaceMode) -> String {
    match (kind, mode == NicSubinterfaceMode::Passthru) {
        (LinkKind::Ipvlan, _) => "an ipvlan".into(),
        (_, true) => "a macvlan in mode `passthru`".into(),
        (_, false) => "a macvlan".into(),
    }
}

/// Refuses a link that cannot coexist with the NIC's others. The kernel would say only "device or
/// resource busy" or "invalid argument", or would change the others.
fn check_macvlan_ipvlan_coexistence(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    parent: &Link,
    record: &AttachmentRecord,
) -> Result<()> {
    let Some(mode) = record.nic_mode() else {
        return Ok(());
    };
    let name = &parent.name;
    for other in find_other_links_on_parent(ctx, netlink, parent, record)? {
        let what = format!(
            "{} (`{}`)",
            describe_macvlan_or_ipvlan(other.kind, other.mode),
            other.who
        );
        let why = if other.kind != record.kind {
            format!(
                "`{name}` has {what}, and a network interface can have either macvlans or ipvlans"
            )
        } else if other.mode == NicSubinterfaceMode::Passthru {
            format!("`{name}` has {what}, which uses the network interface alone")
        } else if mode == NicSubinterfaceMode::Passthru {
            format!("`{name}` has {what}, and mode `passthru` needs the network interface alone")
        } else if record.kind == LinkKind::Ipvlan && other.mode != mode {
            format!(
                "`{name}` has {what} in mode `{}`, and all ipvlans on a network interface have the \
                 same mode",
                other.mode
            )
        } else {
            continue;
        };
        return Err(Error::conflict(why).with_hint(other.hint));
    }
    Ok(())
}

/// The other links on the same NIC: the host's own, and netpipe's, which come from the records
/// because they are in containers.
fn find_other_links_on_parent(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    parent: &Link,
    record: &AttachmentRecord,
) -> Result<Vec<SiblingLink>> {
    let mut found = Vec::new();
    let may_conflict = |other: &AttachmentRecord| {
        let is_alike = |mode: NicSubinterfaceMode| {
            mode.link_kind() == record.kind
                && Some(mode) == record.nic_mode()
                && mode != NicSubinterfaceMode::Passthru
        };
        other.owner != record.owner && !other.nic_mode().is_none_or(is_alike)
    };
    for other in ctx
        .registry()?
        .find_attachments_on_link(&parent.name.parse()?, may_conflict)?
    {
        let Some(mode) = other.nic_mode() else {
            continue;
        };
        // A compatible link is no obstacle, and neither is the record of a vanished target.
        let target_state = target_state::query_for_record(ctx, &other);
        if matches!(
            target_state,
            Ok(TargetState::Gone(_) | TargetState::Recreated(_))
        ) {
            continue;
        }
        let AttachmentId { target, ifname, .. } = &other.owner;
        found.push(SiblingLink {
            who: format!("{ifname} of {target}"),
            kind: other.kind,
            mode,
            hint: format!("detach that one first: netpipe detach {target} {ifname}"),
        });
    }
    found.extend(find_host_sibling_links(netlink, parent, record)?);
    Ok(found)
}

fn find_host_sibling_links(
    netlink: &mut NetlinkSocket,
    parent: &Link,
    record: &AttachmentRecord,
) -> Result<Vec<SiblingLink>> {
    let mut found = Vec::new();
    let links = links::list(netlink)?;
    let shim = record.host_shim()?;
    for link in links.iter().filter(|link| is_macvlan_or_ipvlan(link)) {
        let on_it = link.peer == Some(parent.index) && !link.peer_elsewhere;
        let Some(mode) = link.nic_mode.filter(|_| on_it) else {
            continue;
        };
        if shim
            .as_ref()
            .is_some_and(|shim| link.name == shim.name.as_str())
        {
            continue;
        }
        found.push(SiblingLink {
            who: format!("{} of the host", link.name),
            kind: mode.link_kind(),
            mode,
            hint: format!("delete that one first: ip link del {}", link.name),
        });
    }
    Ok(found)
}

/// Updates the parts of a record that depend on the NIC's current state: the VLAN's name and the
/// shared MAC.
pub fn refresh_record_parent_and_mac(
    record: &mut AttachmentRecord,
    attach_point: &AttachPoint,
) -> Result<()> {
    let (Some(on), AttachPoint::OnNic(nic)) = (&mut record.nic, attach_point) else {
        return Ok(());
    };
    on.parent = nic.parent_name()?;
    if on.mode.shares_parent_mac() {
        record.mac = nic.topmost_existing_link().mac.unwrap_or(record.mac);
    }
    Ok(())
}

/// A warning if the NIC is down.
pub fn link_down_warning(nic: &ParentNic) -> Option<String> {
    let link = &nic.link;
    (!link.up).then(|| {
        format!(
            "`{0}` is down, so nothing gets through: ip link set {0} up",
            link.name
        )
    })
}
