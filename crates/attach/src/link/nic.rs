//! Finds the thing on this host that a new interface is to connect to and, if that is a NIC, checks
//! that the NIC can carry it.
//!
//! For `--vlan 10` on `eth0`, netpipe stacks an *auto VLAN* link `eth0.10` on the NIC, and puts the
//! macvlan on top. The link directly below a macvlan is its *parent*; for any stacked link,
//! `Link::peer` is the index of the link below it. The kernel's errors for such stacks say little
//! more than "device or resource busy", so its rules are checked here first.

use super::ovs_side;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::hints::not_found;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::{Context, links};
use netpipe_host::bridge::{host_paths, port};
use netpipe_lookup::attach_point::{self, AttachPoint};
use netpipe_lookup::nic::{HostShimKernelState, ParentNic};
use netpipe_plan::link_kind::macvlan_ipvlan;
use netpipe_registry::nic_link::{NicSubinterfaceRecord, auto_vlan_owner_mark};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{
    AttachRequest, IfName, LinkKind, LinkSpec, Mac, NicSubinterfaceMode, PortVlanMode, VlanId,
    VlanProtocol,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// Resolves a request's link and VLANs to an attach point. `cached_link` is `None` if the link has
/// not been looked up by name, and `Some(None)` if the lookup found nothing.
pub fn resolve_request_attach_point(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    request: &AttachRequest,
    cached_link: Option<Option<Link>>,
) -> Result<AttachPoint> {
    // A routed link leads to the router of its network's tenant. `request.link` must have the name
    // that stands for that router.
    if request.link.kind == Some(LinkKind::Routed) {
        let (router_link_name, router) =
            netpipe_tenants::lookup::require_router_attach_point(ctx, request.network.as_ref())?;
        if router_link_name != request.link.name || request.port_vlan().is_some() {
            return Err(Error::usage("a routed link cannot have another network or a VLAN")
                .with_hint("omit --network, --vlan and --trunk"));
        }
        return Ok(AttachPoint::Router(router));
    }

    let name = &request.link.name;
    let vlan = request.port_vlan();
    attach_point::resolve_from_link_spec(
        netlink,
        &request.link,
        cached_link,
        &ctx.ovs_connect_options(),
    )
    .and_then(|attach_point| {
        load_vlan_links_into_attach_point(netlink, attach_point, vlan.as_ref(), request.svlan, name)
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
        // The network may have been removed and added again under the same name, in another tenant.
        // A repair must not move the container there.
        let current_tenant =
            netpipe_plan::router::names::parse_tenant_from_netns(&router.netns, ctx.store_id()?);
        if current_tenant != record.tenant {
            return Err(Error::conflict("its network belongs to another tenant now")
                .with_hint("detach it, and attach it again"));
        }
        return Ok(AttachPoint::Router(router));
    }

    let spec = LinkSpec { kind: Some(record.kind), name: record.link.clone() };
    let svlan = record.nic.as_ref().and_then(|nic| nic.svlan);
    let ovs_options = ovs_side::build_connect_options(ctx, record);
    let attach_point = attach_point::resolve_from_link_spec(netlink, &spec, None, &ovs_options)?;
    load_vlan_links_into_attach_point(
        netlink,
        attach_point,
        record.vlan.as_ref(),
        svlan,
        &record.link,
    )
}

/// For an attach point on a NIC, looks up the VLAN links between the NIC and the new link: first
/// for `svlan`, the outer 802.1ad tag, then for `vlan`.
///
/// Rejects VLAN options that the attach point cannot have. `name` is used in errors.
fn load_vlan_links_into_attach_point(
    netlink: &mut NetlinkSocket,
    mut attach_point: AttachPoint,
    vlan: Option<&PortVlanMode>,
    svlan: Option<VlanId>,
    name: &IfName,
) -> Result<AttachPoint> {
    reject_unsupported_vlan(&attach_point, vlan, name)?;

    if let AttachPoint::OnNic(nic) = &mut attach_point {
        reject_abbreviated_auto_vlan_as_parent(netlink, &nic.link)?;
        let mut tags = Vec::new();
        if let Some(outer_id) = svlan {
            tags.push((outer_id, VlanProtocol::Dot1ad));
        }
        if let Some(PortVlanMode::Access(inner_id)) = vlan {
            tags.push((*inner_id, VlanProtocol::Dot1q));
        }
        nic.load_vlan_links(netlink, &tags)?;
    }
    Ok(attach_point)
}

fn reject_unsupported_vlan(
    attach_point: &AttachPoint,
    vlan: Option<&PortVlanMode>,
    name: &IfName,
) -> Result<()> {
    match (attach_point, vlan) {
        (AttachPoint::OnNic(_), Some(PortVlanMode::Trunk(_))) => Err(Error::usage(format!(
            "--trunk applies only to bridge ports, and `{name}` is a network interface"
        ))
        .with_hint(
            "a link on a network interface has one VLAN: attach once for each, with --vlan",
        )),
        (AttachPoint::Nothing, Some(_)) => {
            Err(Error::usage("a dummy interface has no parent link, so it cannot have a VLAN"))
        }
        _ => Ok(()),
    }
}

/// Rejects one of netpipe's own VLAN links as the parent if its name was shortened, because
/// that name does not show its NIC. A name of the form `NIC.ID`, such as `eth0.10`, is accepted.
fn reject_abbreviated_auto_vlan_as_parent(netlink: &mut NetlinkSocket, link: &Link) -> Result<()> {
    // Check only VLAN links that netpipe has created. `auto_vlan_owner_mark(None)` is the prefix
    // that the aliases of all such links have.
    let is_auto = |alias: &str| alias.starts_with(&auto_vlan_owner_mark(None));
    let (Some((vlan_id, _)), Some(lower_index)) = (link.vlan, link.peer) else {
        return Ok(());
    };
    if !link.alias.as_deref().is_some_and(is_auto) {
        return Ok(());
    }

    let Some(lower_link) = find_link_by_index(netlink, lower_index)? else {
        return Ok(());
    };
    if link.name == format!("{}.{vlan_id}", lower_link.name) {
        return Ok(());
    }

    Err(Error::usage(format!(
        "`{}` is netpipe's own name for VLAN {vlan_id} of `{}`",
        link.name, lower_link.name
    ))
    .with_hint(format!(
        "specify the network interface: {}",
        command!(lower_link.name, "--vlan", vlan_id)
    )))
}

fn find_link_by_index(netlink: &mut NetlinkSocket, index: u32) -> Result<Option<Link>> {
    link::get_by_index(netlink, index).or_fail_with(|| format!("cannot look up link {index}"))
}

/// Builds the macvlan or ipvlan part of the record. Returns `None` for other kinds of link.
pub fn build_nic_subinterface_record(
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<Option<NicSubinterfaceRecord>> {
    let mode = request.validated_nic_mode(attach_point.kind())?;
    let (Some(mode), AttachPoint::OnNic(nic)) = (mode, attach_point) else {
        return Ok(None);
    };

    let mut sources = request.source_macs.clone();
    sources.sort_unstable();
    Ok(Some(NicSubinterfaceRecord {
        mode,
        sources,
        svlan: request.svlan,
        parent: nic.parent_name()?,
        host_shim: request.host_shim,
    }))
}

/// Returns the link's MAC: the requested MAC, or the NIC's MAC if the mode shares it. `None` means
/// that the caller must derive a MAC.
pub fn choose_requested_or_parent_mac(
    request: &AttachRequest,
    attach_point: &AttachPoint,
    subinterface: Option<&NicSubinterfaceRecord>,
) -> Result<Option<Mac>> {
    let requested = request.mac.as_ref().map(|mac| mac.0);
    let (Some(subinterface), AttachPoint::OnNic(nic)) = (subinterface, attach_point) else {
        return Ok(requested);
    };
    if !subinterface.mode.shares_parent_mac() {
        return Ok(requested);
    }

    let name = &nic.link.name;
    if requested.is_some() {
        let description = describe_macvlan_or_ipvlan(nic.kind, subinterface.mode);
        return Err(Error::usage(format!(
            "--mac cannot be used with {description}: it shares the MAC of `{name}`"
        ))
        .with_hint("omit --mac, or attach as `macvlan:` in another mode"));
    }

    // The VLAN link may not exist yet, so take the MAC of the highest link in the stack that does.
    let parent_mac = nic.existing_inner_vlan_link_or_nic().mac;
    parent_mac.map(Some).ok_or_else(|| Error::usage(format!("`{name}` has no MAC to share")))
}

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
    // A parent that does not exist yet, such as a new VLAN link, has nothing on it that could
    // conflict.
    if let Some(parent) = nic.parent_link().cloned() {
        check_usable_as_parent(ctx, netlink, &parent)?;
        check_macvlan_ipvlan_coexistence(ctx, netlink, &parent, record)?;
    }
    host_paths::make_repair_steps_keep_host_online(
        ctx,
        macvlan_ipvlan::plan_link_creation(record, nic)?,
    )?;
    if let Some(shim) = record.host_shim()? {
        nic.shim = Some(HostShimKernelState::read(netlink, shim)?);
    }
    Ok(())
}

pub(crate) fn check_nic_type_state_and_mtu(nic: &ParentNic, mtu: u32) -> Result<()> {
    let name = &nic.link.name;
    let topmost = nic.existing_inner_vlan_link_or_nic();
    if nic.link.hardware != libc::ARPHRD_ETHER {
        return Err(Error::usage(format!(
            "`{name}` is not an Ethernet interface, and a {} needs one",
            nic.kind
        ))
        .with_hint("see `ip link`: Ethernet interfaces have link/ether"));
    }

    if !nic.vlans.is_empty() && !nic.link.up {
        // The kernel refuses to bring up a VLAN whose parent is down (`vlan_dev_open` in
        // net/8021q/vlan_dev.c).
        return Err(Error::failed(format!("`{name}` is down, and so its VLANs cannot be up"))
            .with_hint(format!("bring it up first: {}", command!("ip link set", name, "up"))));
    }

    if mtu > topmost.mtu {
        return Err(Error::usage(format!(
            "an MTU of {mtu} is larger than that of `{}`, which is {}",
            topmost.name, topmost.mtu
        ))
        .with_hint(format!(
            "pass a smaller --mtu, or raise the parent's MTU first: {}",
            command!("ip link set", topmost.name, "mtu", mtu)
        )));
    }
    Ok(())
}

fn check_usable_as_parent(ctx: &Context, netlink: &mut NetlinkSocket, parent: &Link) -> Result<()> {
    if is_macvlan_or_ipvlan(parent) {
        return Err(subinterface_as_parent_error(netlink, parent));
    }

    let Some(master_index) = parent.master else {
        return Ok(());
    };
    let master = find_link_by_index(netlink, master_index)?;
    // A VRF member is allowed, because a VRF, unlike a bridge or bond, does not intercept the
    // frames that its members receive.
    let is_vrf = |master: &Link| master.kind.as_deref() == Some("vrf");
    if master.as_ref().is_some_and(is_vrf) {
        return Ok(());
    }

    let name = &parent.name;
    let (description, hint) = match &master {
        Some(master) => {
            let master_name = &master.name;
            let kind = master.kind.as_deref().unwrap_or("device");
            (
                format!("a port of the {kind} `{master_name}`"),
                format!("attach to {master_name} itself, or take `{name}` out of it"),
            )
        }
        None => ("a port of another device".into(), "see `ip link`".into()),
    };
    Err(Error::conflict(format!(
        "`{name}` is {description}, and a port can have neither macvlans nor ipvlans"
    ))
    .with_hint(port::build_port_removal_hint(ctx, name, &hint)))
}

/// Returns the error for a parent that is itself a macvlan or ipvlan, or the error from looking up
/// the NIC below it. The hint names that NIC, if the host has it.
fn subinterface_as_parent_error(netlink: &mut NetlinkSocket, parent: &Link) -> Error {
    // If the link below is in another namespace, its index means nothing here.
    let lookup = match parent.peer {
        Some(index) if !parent.peer_in_other_netns => find_link_by_index(netlink, index),
        _ => Ok(None),
    };

    let name = &parent.name;
    let kind = parent.kind.as_deref().unwrap_or_default();
    let error =
        Error::conflict(format!("`{name}` is a link of kind {kind}, not a network interface"));
    match lookup {
        Ok(Some(nic)) => {
            error.with_hint(format!("specify the network interface itself: {}", nic.name))
        }
        Ok(None) => error.with_hint("specify the network interface itself; see `ip link`"),
        Err(lookup_error) => lookup_error,
    }
}

fn is_macvlan_or_ipvlan(link: &Link) -> bool {
    let kinds = ["macvlan", "macvtap", "ipvlan", "ipvtap"];
    link.kind.as_deref().is_some_and(|kind| kinds.contains(&kind))
}

/// Another macvlan or ipvlan on the same parent.
struct SiblingLink {
    description: String,
    kind: LinkKind,
    mode: NicSubinterfaceMode,
    hint: String,
}

fn describe_macvlan_or_ipvlan(kind: LinkKind, mode: NicSubinterfaceMode) -> String {
    match (kind, mode) {
        (LinkKind::Ipvlan, _) => "an ipvlan".into(),
        (_, NicSubinterfaceMode::Passthru) => "a macvlan in mode `passthru`".into(),
        _ => "a macvlan".into(),
    }
}

/// Rejects a link that cannot coexist with the NIC's other macvlans and ipvlans. The kernel would
/// only report "device or resource busy" or "invalid argument", or would change the other links.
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
    for sibling in find_other_links_on_parent(ctx, netlink, parent, record)? {
        let description = format!(
            "{} (`{}`)",
            describe_macvlan_or_ipvlan(sibling.kind, sibling.mode),
            sibling.description
        );
        let message = if sibling.kind != record.kind {
            format!(
                "`{name}` has {description}, and a network interface can have either macvlans \
                 or ipvlans"
            )
        } else if sibling.mode == NicSubinterfaceMode::Passthru {
            format!("`{name}` has {description}, which uses the network interface exclusively")
        } else if mode == NicSubinterfaceMode::Passthru {
            format!(
                "`{name}` has {description}, and mode `passthru` requires exclusive use of the \
                 network interface"
            )
        } else if record.kind == LinkKind::Ipvlan && sibling.mode != mode {
            format!(
                "`{name}` has {description} in mode `{}`, and all ipvlans on a network \
                 interface have the same mode",
                sibling.mode
            )
        } else {
            continue;
        };
        return Err(Error::conflict(message).with_hint(sibling.hint));
    }
    Ok(())
}

/// Returns the other macvlans and ipvlans on the same parent that may conflict with `record`.
///
/// The host's own links come from the kernel. netpipe's links come from the records, because they
/// are inside containers.
fn find_other_links_on_parent(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    parent: &Link,
    record: &AttachmentRecord,
) -> Result<Vec<SiblingLink>> {
    let mut siblings = Vec::new();
    let may_conflict = |other: &AttachmentRecord| may_conflict_on_parent(record, other);

    for other in ctx.registry()?.find_attachments_on_link(&parent.name.parse()?, may_conflict)? {
        let Some(mode) = other.nic_mode() else {
            continue;
        };

        let target_state = target_state::query_for_record(ctx, &other);
        if matches!(target_state, Ok(TargetState::Gone(_) | TargetState::Recreated(_))) {
            continue;
        }
        let AttachmentId { target, ifname, .. } = &other.owner;
        siblings.push(SiblingLink {
            description: format!("{ifname} of {target}"),
            kind: other.kind,
            mode,
            hint: format!("detach that one first: {}", command!("netpipe detach", target, ifname)),
        });
    }

    siblings.extend(find_host_sibling_links(netlink, parent, record)?);
    Ok(siblings)
}

/// Returns whether `other` is another macvlan or ipvlan that may not fit beside `record`. Links of the
/// same kind and mode always fit, unless that mode is `passthru`.
fn may_conflict_on_parent(record: &AttachmentRecord, other: &AttachmentRecord) -> bool {
    let Some(other_mode) = other.nic_mode() else {
        return false;
    };
    let is_same_kind_and_mode =
        other_mode.link_kind() == record.kind && Some(other_mode) == record.nic_mode();
    let always_fits = is_same_kind_and_mode && other_mode != NicSubinterfaceMode::Passthru;
    other.owner != record.owner && !always_fits
}

fn find_host_sibling_links(
    netlink: &mut NetlinkSocket,
    parent: &Link,
    record: &AttachmentRecord,
) -> Result<Vec<SiblingLink>> {
    let mut siblings = Vec::new();
    let links = links::list(netlink)?;
    let shim = record.host_shim()?;

    // An index from another namespace could match by accident.
    for link in links.iter().filter(|link| is_macvlan_or_ipvlan(link)) {
        let is_on_parent = link.peer == Some(parent.index) && !link.peer_in_other_netns;
        let is_own_shim = shim.as_ref().is_some_and(|shim| link.name == shim.name.as_str());
        if !is_on_parent || is_own_shim {
            continue;
        }
        let Some(mode) = link.nic_mode else {
            continue;
        };

        siblings.push(SiblingLink {
            description: format!("{} of the host", link.name),
            kind: mode.link_kind(),
            mode,
            hint: format!("delete that one first: {}", command!("ip link del", link.name)),
        });
    }
    Ok(siblings)
}

/// Updates the parts of a record that depend on the NIC's current state: the VLAN's name and the
/// shared MAC.
pub fn refresh_record_parent_and_mac(
    record: &mut AttachmentRecord,
    attach_point: &AttachPoint,
) -> Result<()> {
    let (Some(subinterface), AttachPoint::OnNic(nic)) = (&mut record.nic, attach_point) else {
        return Ok(());
    };
    subinterface.parent = nic.parent_name()?;
    if subinterface.mode.shares_parent_mac() {
        record.mac = nic.existing_inner_vlan_link_or_nic().mac.unwrap_or(record.mac);
    }
    Ok(())
}

pub fn link_down_warning(nic: &ParentNic) -> Option<String> {
    let link = &nic.link;
    (!link.up).then(|| {
        format!(
            "`{}` is down, so no traffic passes: {}",
            link.name,
            command!("ip link set", link.name, "up")
        )
    })
}
