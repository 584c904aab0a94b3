//! Connects a container to a network and disconnects it again, when a container engine calls
//! netpipe as its network plugin, for example through CNI.
//!
//! Records are stored under the container's name, but engines rename containers and reuse names. So
//! each record also has a *membership*: the engine's network, and the engine's id for the
//! container. When another container needs the name, the old record moves to a key made from that
//! id, where a later disconnect still finds it, and the link's owner mark is updated.
//!
//! The record of a stopped container keeps its name, and the call fails. That of a container which
//! no longer exists is inherited by the new one, unless that has a record under an earlier name.

use ipnetwork::IpNetwork;

use crate::attach::{self, AttachOutcome};
use crate::detach::{self, InterfaceSelector};
use crate::inspect::drift::Drift;
use crate::link::promiscuous;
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

const FULL_CONTAINER_ID_LEN: usize = 64;

/// Connects the container of a plugin call. A container that still has a record from an earlier run
/// gets its previous addresses again, if the request allows them and they are free.
///
/// # Errors
/// A conflict if the container already has the interface, or any error of `attach`.
pub fn attach_for_plugin_call(ctx: &Context, request: &AttachRequest) -> Result<AttachOutcome> {
    promiscuous::write_marker_if_enabling_promiscuous(ctx, request)?;

    // Records are looked up by interface name, so without one there is no earlier record to look
    // for.
    let Some(ifname) = &request.ifname else {
        return attach::attach_target(ctx, request, None);
    };
    check_not_connected(ctx, &request.target, ifname)?;

    let owner = ctx.attachment_id(&request.target, ifname);
    if let Some(previous_record) = take_over_previous_record(ctx, &owner)? {
        return reattach_restarted_container(ctx, request, &previous_record);
    }
    if let Some(previous_record) = find_pre_outage_record(ctx, &owner)? {
        return attach_with_previous_addresses(
            ctx,
            request,
            &previous_record,
            PreviousLeases::Released,
        );
    }
    attach::attach_target(ctx, request, None)
}

/// Disconnects the container of a plugin call. Succeeds if it is not connected. The name `target`
/// may belong to another container by now, because engines rename containers and clean up late.
pub fn detach_for_plugin_call(ctx: &Context, target: &Target, ifname: &IfName) -> Result<()> {
    let record_by_name = ctx
        .registry()?
        .attachment(&ctx.attachment_id(target, ifname))?
        .filter(|record| is_record_of_plugin_call_container(ctx, record));
    let record = match record_by_name {
        Some(record) => Some(record),
        None => find_record_of_renamed_container(ctx, ifname)?,
    };
    if let Some(record) = record {
        return detach_by_record(ctx, &record);
    }

    // No record was found, but while the shared store is unreachable that proves little: without
    // the outage journal, the host's local copy of the store may lack a record written just before
    // the outage. So fail if the link exists.
    let has_link = |netns_state: NetnsSnapshot| {
        netns_state.links.iter().any(|link| link.name == ifname.as_str())
    };
    match ctx.records.outage_error() {
        Some(outage) if read_container_netns_snapshot(ctx, target).is_ok_and(has_link) => {
            Err(outage)
        }
        _ => Ok(()),
    }
}

/// Fails if the container's current network namespace already has a record for the interface. An
/// unfinished record without a link does not count: a call that lost its store connection leaves
/// such a record, and the call must be repeatable.
fn check_not_connected(ctx: &Context, target: &Target, ifname: &IfName) -> Result<()> {
    let _lock = ctx.lock_target(target)?;
    let Some(record) = ctx.registry()?.attachment(&ctx.attachment_id(target, ifname))? else {
        return Ok(());
    };

    if record.is_unfinished() && read_container_netns_snapshot(ctx, target)?.link(ifname).is_none()
    {
        return Ok(());
    }

    // A record from the container's previous run belongs to another namespace or boot, and is no
    // obstacle to connecting again.
    let cookie = ctx.resolve_target(target, None)?.netns.cookie()?;
    if record.is_in_netns(ctx.boot_id()?, cookie) {
        Err(Error::conflict(format!("`{target}` has `{ifname}` already")))
    } else {
        Ok(())
    }
}

pub fn read_container_netns_snapshot(ctx: &Context, target: &Target) -> Result<NetnsSnapshot> {
    let resolved_target = ctx.resolve_target(target, None)?;
    let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;
    Ok(netns_state)
}

/// Adds the addresses and routes of `request` to a link that was connected without addresses. The
/// link is not recreated, because a DHCP client may be listening on it.
pub fn add_addresses_and_routes(
    ctx: &Context,
    request: &AttachRequest,
) -> Result<AttachmentRecord> {
    let _lock = ctx.lock_target(&request.target)?;
    // Add the addresses first. `attach` would reject new routes or aliases as a conflict.
    let mut address_request = request.clone();
    address_request.gateways.clear();
    address_request.default_route = false;
    address_request.metric = None;
    address_request.routes.clear();
    address_request.aliases.clear();
    let record = attach::attach_target(ctx, &address_request, None)?.record;

    // Store the routes and aliases in the record, and let a repair apply them. Nothing is torn
    // down here: `restore_torn_down_attachment` simply makes the kernel match the record.
    let record_with_routes = AttachmentRecord {
        gateways: request.gateways.clone(),
        default_route: request.default_route,
        metric: request.metric,
        routes: request.routes.clone(),
        aliases: request.aliases.clone(),
        stateful: request.stateful.clone(),
        ..record.clone()
    };
    if record_with_routes != record {
        attach::addresses::check_gateways_and_mtu(&record_with_routes)?;
        let name_claims =
            crate::name_claims::claim_names(ctx, [(&record_with_routes, Some(&record))])?;
        ctx.registry()?
            .update_attachment(&record, &record_with_routes)
            .inspect_err(|_| name_claims.roll_back(ctx))?;
        attach::restore_torn_down_attachment(
            ctx,
            &ctx.resolve_target(&request.target, None)?,
            &record_with_routes,
        )?;
    }
    Ok(record_with_routes)
}

/// Returns the network namespace recorded for an engine's container, looked up by container id
/// instead of by name.
pub fn find_recorded_container_netns(
    ctx: &Context,
    container: &str,
    ifname: &IfName,
) -> Result<Option<Target>> {
    Ok(find_attachment_by_container_id(ctx, container, ifname)?.and_then(|record| record.sandbox))
}

/// Finds the record of the interface `ifname` by the engine's id for its container, whatever name
/// it is stored under.
fn find_attachment_by_container_id(
    ctx: &Context,
    id: &str,
    ifname: &IfName,
) -> Result<Option<AttachmentRecord>> {
    let mut records =
        ctx.registry()?.find_attachments(&[AttachmentFilter::EngineId(id)])?.into_iter();
    Ok(records.find(|record| record.owner.ifname == *ifname))
}

/// Returns the record from an earlier run that the container being connected should reuse, if any.
/// That is its own record, or else the record of a container with the same name that no longer
/// runs.
///
/// If another container's record is stored under `owner` and is still needed, renames that record
/// to the other container's id.
fn take_over_previous_record(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<Option<AttachmentRecord>> {
    // Nothing is stored under the container's name, but the container may have run under another
    // name before.
    let Some(record_under_name) = ctx.registry()?.attachment(owner)? else {
        return find_record_of_renamed_container(ctx, &owner.ifname);
    };
    if is_record_of_plugin_call_container(ctx, &record_under_name) {
        return Ok(Some(record_under_name));
    }

    let record_by_container_id = find_record_of_renamed_container(ctx, &owner.ifname)?;
    match rekey_running_container_holding_name(ctx, &record_under_name)? {
        NameHolder::RenamedToId => Ok(record_by_container_id),
        // The container was replaced by a new one of the same name, which has no record of its own
        // and so inherits the old one.
        NameHolder::Gone if record_by_container_id.is_none() => Ok(Some(record_under_name)),
        NameHolder::Gone => {
            // This container has its own record under another name, as when both containers were
            // renamed before a reboot. Move the other container's record to its id, so that each
            // container finds its own record.
            rekey_record_to_container_id_or_detach(ctx, &record_under_name)?;
            Ok(record_by_container_id)
        }
    }
}

/// Frees the name of a record whose container is gone. Detaches it if it has no container id.
fn rekey_record_to_container_id_or_detach(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    match record_to_container_id_target(record)? {
        Some(target) => move_record_to_other_target_name(ctx, record, target).map(drop),
        None => detach_by_record(ctx, record),
    }
}

/// Returns a container's record from before the current outage of the shared store, for a container
/// that was disconnected during the outage. Until the store is back, the container can only get
/// that record's addresses.
fn find_pre_outage_record(ctx: &Context, owner: &AttachmentId) -> Result<Option<AttachmentRecord>> {
    let key = keys::attachment_key(owner);
    let value = ctx.records.read_pre_outage_values(&key)?.remove(&key);
    value.map(|value| decode(&key, &value)).transpose()
}

fn is_record_of_plugin_call_container(ctx: &Context, record: &AttachmentRecord) -> bool {
    let calling_membership = ctx.origin.engine_network();
    let recorded_membership = record.engine_network.as_ref();
    calling_membership.is_some_and(|calling_membership| {
        recorded_membership.is_some_and(|recorded_membership| {
            recorded_membership.container == calling_membership.container
        })
    })
}

/// Finds the record of the plugin call's container by its id, in case the container has been
/// renamed.
fn find_record_of_renamed_container(
    ctx: &Context,
    ifname: &IfName,
) -> Result<Option<AttachmentRecord>> {
    match ctx.origin.engine_network() {
        Some(membership) => find_attachment_by_container_id(ctx, &membership.container, ifname),
        None => Ok(None),
    }
}

/// What became of the other container whose record has a needed name.
enum NameHolder {
    /// It is running, and its record is now stored under its container id.
    RenamedToId,
    /// It no longer exists, and its record is unchanged.
    Gone,
}

/// Frees a container name that another container's record uses, if that container is still running.
/// Fails if the container is stopped, or if it is running and the record has no container id.
fn rekey_running_container_holding_name(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<NameHolder> {
    let resolved_target = match target_state::query_for_record(ctx, record)? {
        TargetState::Here(resolved_target) => resolved_target,
        TargetState::Stopped => return Err(name_taken_by_container_error(&record.owner)),
        _ => return Ok(NameHolder::Gone),
    };
    let Some(id_target) = record_to_container_id_target(record)? else {
        return Err(name_taken_by_container_error(&record.owner));
    };

    rekey_record_and_update_link_mark(ctx, record, &resolved_target, id_target)?;
    Ok(NameHolder::RenamedToId)
}

/// Renames a running container's record to its id, because a Docker container has the same name.
/// The old name is kept as a DNS alias.
pub fn rename_record_to_id_with_alias(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    // A record that has no container id, or is stored under its id already, has no other key to
    // move to.
    let id_target = record_to_container_id_target(record)?.filter(|id| *id != record.owner.target);
    let id_target = id_target.ok_or_else(|| name_taken_by_container_error(&record.owner))?;

    let mut aliased = record.clone();
    if let Ok(name) = record.owner.target.to_string().parse()
        && !record.aliases.contains(&name)
    {
        aliased.aliases.push(name);
    }

    ctx.registry()?.update_attachment(record, &aliased)?;
    rekey_record_and_update_link_mark(ctx, &aliased, resolved_target, id_target)
}

/// Returns the record's container as a target named by its id, shortened if it is a full id.
/// Returns `None` if the record has no engine membership, and so no id.
fn record_to_container_id_target(record: &AttachmentRecord) -> Result<Option<Target>> {
    let Some(membership) = &record.engine_network else {
        return Ok(None);
    };

    let id = membership.container.as_str();
    let short_id = match id.get(..SHORT_ID_LEN) {
        Some(prefix) if id.len() == FULL_CONTAINER_ID_LEN => prefix,
        _ => id,
    };
    short_id.parse().map(Some)
}

pub fn name_taken_by_container_error(AttachmentId { ifname, target, .. }: &AttachmentId) -> Error {
    Error::conflict(format!("`{ifname}` of `{target}` belongs to another container"))
}

/// Stores a record under another container name or id, and returns the new record. The link's owner
/// mark stays as it is.
fn move_record_to_other_target_name(
    ctx: &Context,
    record: &AttachmentRecord,
    target: Target,
) -> Result<AttachmentRecord> {
    let mut renamed = record.clone();
    renamed.owner.target = target;
    ctx.registry()?.rename_attachment(record, &renamed)?;
    converge(ctx, ConvergeScope::Renamed(record, &renamed))?;
    Ok(renamed)
}

pub fn rekey_record_and_update_link_mark(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
    target: Target,
) -> Result<()> {
    let renamed = move_record_to_other_target_name(ctx, record, target)?;
    let mut open_target =
        OpenTarget::open(ctx, resolved_target, |_| inspect::list_sysctl_keys(record))?;
    open_target.executor(ctx).run_steps(&[owner_mark_step_after_rename(record, &renamed)])
}

pub fn owner_mark_step_after_rename(
    previous: &AttachmentRecord,
    renamed: &AttachmentRecord,
) -> Step {
    // The mark is on the host's end of a veth pair, or else on the link in the container.
    let (side, name) = match &renamed.host_ifname {
        Some(name) => (NetnsSide::Host, name),
        None => (NetnsSide::Target, &renamed.owner.ifname),
    };
    Step::SetAlias {
        side,
        name: name.clone(),
        alias: renamed.owner_mark(),
        before: previous.owner_mark(),
    }
}

/// Reconnects a container that has a record from an earlier run, with the same addresses.
fn reattach_restarted_container(
    ctx: &Context,
    request: &AttachRequest,
    previous: &AttachmentRecord,
) -> Result<AttachOutcome> {
    // Remove what is left of the previous run first, which also frees its addresses.
    detach_by_record(ctx, previous)?;
    attach_with_previous_addresses(ctx, request, previous, PreviousLeases::Reusable)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PreviousLeases {
    /// The container restarted without a disconnect, so its leases may be reused.
    Reusable,
    /// A disconnect has released the leases.
    Released,
}

fn attach_with_previous_addresses(
    ctx: &Context,
    request: &AttachRequest,
    previous: &AttachmentRecord,
    previous_leases: PreviousLeases,
) -> Result<AttachOutcome> {
    let is_same_network = rejoins_same_network(ctx, request, previous);
    // A DHCP lease is valid on the segment where it was granted, so the old leases are of use if
    // the container returns to the same network and VLAN.
    let reuses_leases = previous_leases == PreviousLeases::Reusable
        && is_same_network
        && previous.vlan == request.port_vlan();
    let lease_source = reuses_leases.then_some(previous);

    if is_same_network
        && let Some(pinned_request) = copy_request_with_previous_addresses(request, previous)
    {
        match attach::attach_with_previous_leases(ctx, &pinned_request, lease_source) {
            // The conflict may be that another container, starting concurrently, has taken a
            // previous address. Go on with the addresses as requested.
            Err(error) if error.kind() == ErrorKind::Conflict => {}
            result => return result,
        }
    }
    attach::attach_with_previous_leases(ctx, request, lease_source)
}

fn rejoins_same_network(
    ctx: &Context,
    request: &AttachRequest,
    previous: &AttachmentRecord,
) -> bool {
    let requested_network = ctx.origin.engine_network().map(|membership| &membership.name);
    let previous_network = previous.engine_network.as_ref().map(|membership| &membership.name);
    previous.link == request.link.name && previous_network == requested_network
}

/// Returns the request with the container's previous addresses in place of `auto`, which would pick
/// any free address.
///
/// `None` means that the request stays as it is: there are no previous addresses, the request has
/// no `auto`, or it names an address that the container did not have.
fn copy_request_with_previous_addresses(
    request: &AttachRequest,
    previous: &AttachmentRecord,
) -> Option<AttachRequest> {
    let was_assigned = |address: &StaticAddress| previous.addresses.contains(&address.ip);
    let allows_previous_addresses =
        request.wants_auto_address() && request.static_addresses().all(was_assigned);
    if !allows_previous_addresses || previous.addresses.is_empty() {
        return None;
    }

    let mut pinned_request = request.clone();
    pinned_request.addresses =
        previous.addresses.iter().copied().map(ip_to_static_address_spec).collect();
    Some(pinned_request)
}

fn ip_to_static_address_spec(ip: IpNetwork) -> AddressSpec {
    AddressSpec::Static(StaticAddress { ip, gateway: None })
}

fn detach_by_record(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let AttachmentId { target, ifname, .. } = &record.owner;
    let ctx = &build_context_for_recorded_container(ctx, record);
    let _lock = ctx.lock_target(target)?;
    // `record` was read before the lock was taken, so another container may have got the name
    // since.
    check_same_container(ctx, record)?;
    detach::detach_interfaces(ctx, target, &InterfaceSelector::Named(ifname.clone())).map(drop)
}

/// Returns a context whose plugin call is for the record's name and sandbox. That differs from `ctx`
/// if the record is stored under another container name than the call uses.
fn build_context_for_recorded_container(ctx: &Context, record: &AttachmentRecord) -> Context {
    if let Some(call) = ctx.origin.as_network_driver_call()
        && call.target != record.owner.target
    {
        return ctx.clone_with_request_origin(RequestOrigin::Driver(NetworkDriverCall {
            target: record.owner.target.clone(),
            sandbox: record.sandbox.clone(),
            ..call.clone()
        }));
    }
    ctx.clone()
}

fn check_same_container(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    match ctx.registry()?.attachment(&record.owner)? {
        Some(stored_record) if stored_record.engine_network != record.engine_network => {
            Err(name_taken_by_container_error(&stored_record.owner))
        }
        _ => Ok(()),
    }
}

/// The link's addresses and the destinations of all routes, as reported by the last plugin of a CNI
/// chain.
#[derive(Debug)]
pub struct CniPrevResult {
    pub addresses: Vec<IpNetwork>,
    pub routes: Vec<IpNetwork>,
}

/// Answers CNI's `CHECK`: fails if the container is not connected as its record says, or lacks an
/// address of `prev_result`.
///
/// A route that `prev_result` does not list was removed on purpose, and may be missing.
pub fn check_link_matches_record(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    prev_result: Option<&CniPrevResult>,
) -> Result<()> {
    let attachments = check::list_attachments_with_drift(ctx, target, Some(ifname))?.into_iter();
    let mut drift: Vec<_> = attachments.flat_map(|attachment| attachment.drift).collect();
    if let Some(prev_result) = prev_result {
        drift.retain(|item| match item {
            Drift::NoRoute(destination, _) => prev_result.routes.contains(destination),
            _ => true,
        });
        if drift.is_empty() {
            let addresses = read_container_netns_snapshot(ctx, target)?.addresses;
            let is_missing = |ip: &&IpNetwork| addresses.iter().all(|address| address.ip != **ip);
            let missing = prev_result.addresses.iter().filter(is_missing);
            drift.extend(missing.map(|ip| Drift::NoAddress(*ip)));
        }
    }

    let descriptions: Vec<_> = drift.iter().map(ToString::to_string).collect();
    if descriptions.is_empty() { Ok(()) } else { Err(Error::failed(descriptions.join("; "))) }
}

/// Disconnects a network's containers that the engine no longer knows, which are those that
/// `is_valid` rejects. A failure for one container does not stop the remaining disconnects.
pub fn detach_containers_gone_from_engine(
    ctx: &Context,
    network: &EngineNetworkName,
    is_valid: impl Fn(&EngineNetworkMembership, &IfName) -> bool,
) -> Result<()> {
    let records = ctx.registry()?.attachments()?.records;
    let mut errors = Vec::new();
    for record in records {
        let (Some(membership), Some(sandbox)) = (&record.engine_network, &record.sandbox) else {
            continue;
        };
        let target = &record.owner.target;
        let ifname = &record.owner.ifname;
        if membership.name != *network || is_valid(membership, ifname) {
            continue;
        }

        // The disconnect needs a context that looks as if the engine had called about this very
        // container.
        let ctx = &ctx.clone_with_request_origin(RequestOrigin::Driver(NetworkDriverCall {
            target: target.clone(),
            sandbox: Some(sandbox.clone()),
            network: membership.clone(),
            binds_ports: false,
        }));
        if let Err(error) = detach_for_plugin_call(ctx, target, ifname) {
            errors.push(error);
        }
    }

    if errors.is_empty() { Ok(()) } else { Err(first_error_with_rest_as_hints(errors)) }
}
