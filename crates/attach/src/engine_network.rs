//! Connects containers to an engine's networks and disconnects them, on the engine's call.

use ipnetwork::IpNetwork;

use crate::attach::{self, AttachOutcome};
use crate::detach::{self, InterfaceSelector};
use crate::inspect::drift::Drift;
use crate::{check, inspect};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::runc_init::SHORT_ID_LEN;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::first_error_with_rest_as_hints;
use netpipe_context::{Context, NetworkDriverCall, RequestOrigin};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::keys;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{
    AttachmentId, AttachmentRecord, EngineNetworkMembership, EngineNetworkName, decode,
};
use netpipe_spec::{AddressSpec, AttachRequest, IfName, StaticAddress, Target};
use netpipe_tenants::{ConvergeScope, converge};

/// Refuses to connect a container that already has the interface. A call that has lost the store leaves a record
/// without a link, which must not stop its repetition.
fn check_not_connected(ctx: &Context, target: &Target, ifname: &IfName) -> Result<()> {
    let _lock = ctx.lock_target(target)?;
    let Some(there) = ctx
        .registry()?
        .attachment(&ctx.attachment_id(target, ifname))?
    else {
        return Ok(());
    };
    if there.is_unfinished()
        && read_container_netns_snapshot(ctx, target)?
            .link(ifname)
            .is_none()
    {
        return Ok(());
    }
    let cookie = ctx.resolve_target(target, None)?.netns.cookie()?;
    if there.is_in_netns(ctx.boot_id()?, cookie) {
        Err(Error::conflict(format!(
            "`{target}` has `{ifname}` already"
        )))
    } else {
        Ok(())
    }
}

/// The links, addresses and routes that the call's container has now.
pub fn read_container_netns_snapshot(ctx: &Context, target: &Target) -> Result<NetnsSnapshot> {
    let place = ctx.resolve_target(target, None)?;
    Ok(NetnsSnapshot::read(&place.netns, |_| Vec::new())?.0)
}

/// Gives a link that was connected without addresses those of `request`, and its routes. The link
/// stays, because a DHCP client may be listening on it.
pub fn add_addresses_and_routes(
    ctx: &Context,
    request: &AttachRequest,
) -> Result<AttachmentRecord> {
    let _lock = ctx.lock_target(&request.target)?;
    let mut addressed = request.clone();
    addressed.gateways.clear();
    addressed.default_route = false;
    addressed.metric = None;
    addressed.routes.clear();
    addressed.aliases.clear();
    let record = attach::attach_target(ctx, &addressed, None)?.record;
    let routed = AttachmentRecord {
        gateways: request.gateways.clone(),
        default_route: request.default_route,
        metric: request.metric,
        routes: request.routes.clone(),
        aliases: request.aliases.clone(),
        ..record.clone()
    };
    if routed != record {
        attach::addresses::check_gateways_and_mtu(&routed)?;
        ctx.registry()?.update_attachment(&record, &routed)?;
        attach::restore_torn_down_attachment(
            ctx,
            &ctx.resolve_target(&request.target, None)?,
            &routed,
        )?;
    }
    Ok(routed)
}

/// The recorded namespace of an engine's container, whatever its name is.
pub fn find_recorded_container_netns(
    ctx: &Context,
    container: &str,
    ifname: &IfName,
) -> Result<Option<Target>> {
    Ok(find_attachment_by_container_id(ctx, container, ifname)?.and_then(|own| own.sandbox))
}

fn find_attachment_by_container_id(
    ctx: &Context,
    id: &str,
    ifname: &IfName,
) -> Result<Option<AttachmentRecord>> {
    let mut all = ctx
        .registry()?
        .find_attachments(&[AttachmentFilter::EngineId(id)])?
        .into_iter();
    Ok(all.find(|record| record.owner.ifname == *ifname))
}

/// Connects the call's container. One that was connected before a restart gets its addresses back.
///
/// # Errors
/// A conflict if the container already has the interface, or any error of `attach`.
pub fn attach_for_plugin_call(ctx: &Context, request: &AttachRequest) -> Result<AttachOutcome> {
    let Some(ifname) = &request.ifname else {
        return attach::attach_target(ctx, request, None);
    };
    check_not_connected(ctx, &request.target, ifname)?;
    let owner = ctx.attachment_id(&request.target, ifname);
    let before = match ctx.registry()?.attachment(&owner)? {
        Some(named) if is_record_of_plugin_call_container(ctx, &named) => Some(named),
        Some(former) => match (
            find_record_of_renamed_container(ctx, ifname)?,
            rename_record_to_id_if_running(ctx, &former)?,
        ) {
            (None, false) => Some(former),
            (own, true) => own,
            (own, false) => {
                // Both containers were renamed before a reboot; each must find its own record.
                match record_to_container_id_target(&former)? {
                    Some(target) => {
                        move_record_to_container_name(ctx, &former, target).map(drop)?;
                    }
                    None => detach_by_record(ctx, &former)?,
                }
                own
            }
        },
        None => find_record_of_renamed_container(ctx, ifname)?,
    };
    match before {
        Some(before) => reattach_restarted_container(ctx, request, &before),
        None => match find_pre_outage_record(ctx, &owner)? {
            Some(before) => attach_with_previous_addresses(ctx, request, &before, false),
            None => attach::attach_target(ctx, request, None),
        },
    }
}

/// The record of a container that was disconnected while the shared store is unreachable. Its addresses are
/// the only ones that it can get until the store answers.
fn find_pre_outage_record(ctx: &Context, owner: &AttachmentId) -> Result<Option<AttachmentRecord>> {
    let key = keys::attachment_key(owner);
    let value = ctx.records.read_pre_outage_values(&key)?.remove(&key);
    value.map(|value| decode(&key, &value)).transpose()
}

/// Whether a record belongs to the call's container.
fn is_record_of_plugin_call_container(ctx: &Context, record: &AttachmentRecord) -> bool {
    let called = ctx.origin.engine_network();
    let own = record.engine_network.as_ref();
    called.is_some_and(|called| own.is_some_and(|own| own.container == called.container))
}

/// The record of the call's container under its previous name.
fn find_record_of_renamed_container(
    ctx: &Context,
    ifname: &IfName,
) -> Result<Option<AttachmentRecord>> {
    let network = ctx.origin.engine_network();
    network.map_or(Ok(None), |it| {
        find_attachment_by_container_id(ctx, &it.container, ifname)
    })
}

/// Frees a name that another container's record has. Returns whether that container is still
/// running, in which case its record is renamed to its id.
fn rename_record_to_id_if_running(ctx: &Context, former: &AttachmentRecord) -> Result<bool> {
    match (
        target_state::query_for_record(ctx, former)?,
        &former.engine_network,
    ) {
        (TargetState::Here(place), Some(_))
            if let Some(target) = record_to_container_id_target(former)? =>
        {
            rekey_record_and_update_link_mark(ctx, former, &place, target).map(|()| true)
        }
        (TargetState::Here(_) | TargetState::Stopped, _) => {
            Err(name_taken_by_container_error(&former.owner))
        }
        _ => Ok(false),
    }
}

/// Records a running container under its id, because one of Docker's has the same name. DNS keeps the name.
pub fn rename_record_to_id_with_alias(
    ctx: &Context,
    former: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let target = record_to_container_id_target(former)?.filter(|id| *id != former.owner.target);
    let target = target.ok_or_else(|| name_taken_by_container_error(&former.owner))?;
    let mut named = former.clone();
    let name = former.owner.target.to_string().parse().ok();
    named
        .aliases
        .extend(name.filter(|name| !former.aliases.contains(name)));
    ctx.registry()?.update_attachment(former, &named)?;
    rekey_record_and_update_link_mark(ctx, &named, resolved_target, target)
}

/// The record's container, named by its id.
fn record_to_container_id_target(record: &AttachmentRecord) -> Result<Option<Target>> {
    let network = record.engine_network.as_ref();
    let id = network.map(|network| {
        let id = network.container.as_str();
        id.get(..SHORT_ID_LEN)
            .filter(|_| id.len() == FULL_CONTAINER_ID_LEN)
            .unwrap_or(id)
    });
    id.map(str::parse).transpose()
}

/// The length of a full container id.
const FULL_CONTAINER_ID_LEN: usize = 64;

pub fn name_taken_by_container_error(AttachmentId { ifname, target, .. }: &AttachmentId) -> Error {
    Error::conflict(format!("`{ifname}` of `{target}` is another container's"))
}

/// Moves a record to another target name.
fn move_record_to_container_name(
    ctx: &Context,
    former: &AttachmentRecord,
    target: Target,
) -> Result<AttachmentRecord> {
    let mut aside = former.clone();
    aside.owner.target = target;
    ctx.registry()?.rename_attachment(former, &aside)?;
    converge(ctx, ConvergeScope::Renamed(former, &aside))?;
    Ok(aside)
}

/// Moves a running container's record to another name, and updates its link's mark.
pub fn rekey_record_and_update_link_mark(
    ctx: &Context,
    former: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
    target: Target,
) -> Result<()> {
    let aside = move_record_to_container_name(ctx, former, target)?;
    let mut site = OpenTarget::open(ctx, resolved_target, |_| inspect::list_sysctl_keys(former))?;
    site.executor(ctx)
        .run_steps(&[owner_mark_step_after_rename(former, &aside)])
}

/// The step that updates a link's mark to its renamed record.
pub fn owner_mark_step_after_rename(before: &AttachmentRecord, after: &AttachmentRecord) -> Step {
    let (side, name) = match &after.host_ifname {
        Some(name) => (NetnsSide::Host, name),
        None => (NetnsSide::Target, &after.owner.ifname),
    };
    Step::SetAlias {
        side,
        name: name.clone(),
        alias: after.owner_mark(),
        before: before.owner_mark(),
    }
}

/// Reconnects a container that has a record from an earlier run, with the same addresses.
fn reattach_restarted_container(
    ctx: &Context,
    request: &AttachRequest,
    before: &AttachmentRecord,
) -> Result<AttachOutcome> {
    detach_by_record(ctx, before)?;
    attach_with_previous_addresses(ctx, request, before, true)
}

/// `has_leases` is false after a disconnect, which has returned them.
fn attach_with_previous_addresses(
    ctx: &Context,
    request: &AttachRequest,
    before: &AttachmentRecord,
    has_leases: bool,
) -> Result<AttachOutcome> {
    let mut request = request.clone();
    let network = |own: &EngineNetworkMembership| own.name.clone();
    let called = ctx.origin.engine_network().map(network);
    let is_same =
        before.link == request.link.name && before.engine_network.as_ref().map(network) == called;
    let had = |address: &StaticAddress| before.addresses.contains(&address.ip);
    let is_free = request.wants_auto_address() && request.static_addresses().all(had);
    let keeps = is_same && is_free && !before.addresses.is_empty();
    let any = request.addresses.clone();
    if keeps {
        request.addresses = before
            .addresses
            .iter()
            .copied()
            .map(ip_to_static_address_spec)
            .collect();
    }
    let earlier =
        Some(before).filter(|_| has_leases && is_same && before.vlan == request.port_vlan());
    match attach::attach_with_previous_leases(ctx, &request, earlier) {
        // Another container that starts concurrently has taken the address.
        Err(error) if keeps && error.kind() == ErrorKind::Conflict => {
            request.addresses = any;
            attach::attach_with_previous_leases(ctx, &request, earlier)
        }
        outcome => outcome,
    }
}

fn ip_to_static_address_spec(ip: IpNetwork) -> AddressSpec {
    AddressSpec::Static(StaticAddress { ip, gateway: None })
}

/// Disconnects the call's container, and succeeds if it is not connected. Its name may belong to
/// another container by now, since engines rename containers and clean up late.
pub fn detach_for_plugin_call(ctx: &Context, target: &Target, ifname: &IfName) -> Result<()> {
    let named = ctx
        .registry()?
        .attachment(&ctx.attachment_id(target, ifname))?;
    let named = named.filter(|named| is_record_of_plugin_call_container(ctx, named));
    if let Some(own) = named.map_or_else(
        || find_record_of_renamed_container(ctx, ifname),
        |it| Ok(Some(it)),
    )? {
        return detach_by_record(ctx, &own);
    }
    // Without a journal, the local copy may lack a record that was written just before the outage.
    let has_link = |it: NetnsSnapshot| it.links.iter().any(|link| link.name == ifname.as_str());
    match ctx.records.outage_error() {
        Some(outage) if read_container_netns_snapshot(ctx, target).is_ok_and(has_link) => {
            Err(outage)
        }
        _ => Ok(()),
    }
}

/// Detaches a container under the name in its record.
fn detach_by_record(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let AttachmentId { target, ifname, .. } = &record.owner;
    let ctx = &match ctx
        .origin
        .driver_call()
        .filter(|call| call.target != *target)
    {
        Some(call) => ctx.for_origin(RequestOrigin::Driver(NetworkDriverCall {
            target: target.clone(),
            sandbox: record.sandbox.clone(),
            ..call.clone()
        })),
        None => ctx.clone(),
    };
    let _lock = ctx.lock_target(target)?;
    check_same_container(ctx, record)?;
    detach::detach_interfaces(ctx, target, &InterfaceSelector::Named(ifname.clone())).map(drop)
}

/// Fails if another process has given the name to another container meanwhile.
fn check_same_container(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    match ctx.registry()?.attachment(&record.owner)? {
        Some(now) if now.engine_network != record.engine_network => {
            Err(name_taken_by_container_error(&now.owner))
        }
        _ => Ok(()),
    }
}

/// The link's addresses and the destinations of the routes, as the last plugin of a chain told them.
#[derive(Debug)]
pub struct CniPrevResult {
    pub addresses: Vec<IpNetwork>,
    pub routes: Vec<IpNetwork>,
}

/// Fails if the container is not connected as its record says, or lacks a listed address. A route
/// that is not listed was removed on purpose.
pub fn check_link_matches_record(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    listed: Option<&CniPrevResult>,
) -> Result<()> {
    let checked = check::list_attachments_with_drift(ctx, target, Some(ifname))?.into_iter();
    let mut drift: Vec<_> = checked.flat_map(|one| one.drift).collect();
    if let Some(listed) = listed {
        drift.retain(|one| !matches!(one, Drift::NoRoute(to, _) if !listed.routes.contains(to)));
        if drift.is_empty() {
            let held = read_container_netns_snapshot(ctx, target)?.addresses;
            let lacks = |ip: &&IpNetwork| held.iter().all(|held| held.ip != **ip);
            let missing = listed.addresses.iter().filter(lacks);
            drift.extend(missing.map(|ip| Drift::NoAddress(*ip)));
        }
    }
    let drift: Vec<_> = drift.iter().map(ToString::to_string).collect();
    if drift.is_empty() {
        Ok(())
    } else {
        Err(Error::failed(drift.join("; ")))
    }
}

/// Disconnects a network's containers that its engine no longer has. One failure does not stop the
/// others.
pub fn detach_containers_gone_from_engine(
    ctx: &Context,
    network: &EngineNetworkName,
    is_valid: impl Fn(&EngineNetworkMembership, &IfName) -> bool,
) -> Result<()> {
    let records = ctx.registry()?.attachments()?.records;
    let mut errors = Vec::new();
    for record in records {
        let (Some(own), Some(sandbox)) = (&record.engine_network, &record.sandbox) else {
            continue;
        };
        let target = &record.owner.target;
        let ifname = &record.owner.ifname;
        if own.name != *network || is_valid(own, ifname) {
            continue;
        }
        let ctx = &ctx.for_origin(RequestOrigin::Driver(NetworkDriverCall {
            target: target.clone(),
            sandbox: Some(sandbox.clone()),
            network: own.clone(),
            binds_ports: false,
        }));
        errors.extend(detach_for_plugin_call(ctx, target, ifname).err());
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(first_error_with_rest_as_hints(errors))
    }
}
