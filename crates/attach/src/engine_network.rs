//! Connects containers to an engine's networks and disconnects them, on the engine's call.

use ipnetwork::IpNetwork;

use crate::attach::{self, Outcome};
use crate::detach::{self, Which};
use crate::inspect::drift::Drift;
use crate::{check, inspect};
use netpipe_base::{Error, Kind, Result};
use netpipe_containers::created::SHORT;
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::collected;
use netpipe_context::{Context, DriverCall, Origin};
use netpipe_plan::{Side, Step};
use netpipe_registry::keys;
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, EngineNetwork, EngineNetworkName, Owner, decode};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{AddressSpec, Attachment, IfName, StaticAddress, Target};
use netpipe_tenants::{Scope, converge};

/// Refuses to connect a container that already has the interface. A call that has lost the store leaves a record
/// without a link, which must not stop its repetition.
fn refuse_connected(ctx: &Context, target: &Target, ifname: &IfName) -> Result<()> {
    let _lock = ctx.lock_target(target)?;
    let Some(there) = ctx.registry()?.attachment(&ctx.owner(target, ifname))? else {
        return Ok(());
    };
    if there.is_unfinished() && inside(ctx, target)?.link(ifname).is_none() {
        return Ok(());
    }
    let cookie = ctx.place(target, None)?.netns.cookie()?;
    match there.is_of(ctx.boot_id()?, cookie) {
        true => Err(Error::conflict(format!(
            "`{target}` has `{ifname}` already"
        ))),
        false => Ok(()),
    }
}

/// The links, addresses and routes that the call's container has now.
pub fn inside(ctx: &Context, target: &Target) -> Result<Inside> {
    let place = ctx.place(target, None)?;
    Ok(Inside::read(&place.netns, |_| Vec::new())?.0)
}

/// Gives a link that was connected without addresses those of `request`, and its routes. The link
/// stays, because a DHCP client may be listening on it.
pub fn complete(ctx: &Context, request: &Attachment) -> Result<AttachmentRecord> {
    let _lock = ctx.lock_target(&request.target)?;
    let mut addressed = request.clone();
    addressed.gateways.clear();
    addressed.default_route = false;
    addressed.metric = None;
    addressed.routes.clear();
    addressed.aliases.clear();
    let record = attach::attach(ctx, &addressed, None)?.record;
    let routed = AttachmentRecord {
        gateways: request.gateways.clone(),
        default_route: request.default_route,
        metric: request.metric,
        routes: request.routes.clone(),
        aliases: request.aliases.clone(),
        ..record.clone()
    };
    if routed != record {
        attach::addresses::check_parts(&routed)?;
        ctx.registry()?.update(&record, &routed)?;
        attach::put_back(ctx, &ctx.place(&request.target, None)?, &routed)?;
    }
    Ok(routed)
}

/// The recorded namespace of an engine's container, whatever its name is.
pub fn sandbox_of(ctx: &Context, container: &str, ifname: &IfName) -> Result<Option<Target>> {
    Ok(by_engine_id(ctx, container, ifname)?.and_then(|own| own.sandbox))
}

fn by_engine_id(ctx: &Context, id: &str, ifname: &IfName) -> Result<Option<AttachmentRecord>> {
    let mut all = ctx.registry()?.select(&[Having::EngineId(id)])?.into_iter();
    Ok(all.find(|record| record.owner.ifname == *ifname))
}

/// Connects the call's container. One that was connected before a restart gets its addresses back.
///
/// # Errors
/// A conflict if the container already has the interface, or any error of `attach`.
pub fn connect(ctx: &Context, request: &Attachment) -> Result<Outcome> {
    let Some(ifname) = &request.ifname else {
        return attach::attach(ctx, request, None);
    };
    refuse_connected(ctx, &request.target, ifname)?;
    let owner = ctx.owner(&request.target, ifname);
    let before = match ctx.registry()?.attachment(&owner)? {
        Some(named) if is_called(ctx, &named) => Some(named),
        Some(former) => match (renamed(ctx, ifname)?, make_way(ctx, &former)?) {
            (None, false) => Some(former),
            (own, true) => own,
            (own, false) => {
                // Both containers were renamed before a reboot; each must find its own record.
                match by_id(&former)? {
                    Some(target) => under(ctx, &former, target).map(drop)?,
                    None => remove(ctx, &former)?,
                }
                own
            }
        },
        None => renamed(ctx, ifname)?,
    };
    match before {
        Some(before) => again(ctx, request, &before),
        None => match disconnected(ctx, &owner)? {
            Some(before) => with_addresses_of(ctx, request, &before, false),
            None => attach::attach(ctx, request, None),
        },
    }
}

/// The record of a container that was disconnected while the shared store is unreachable. Its addresses are
/// the only ones that it can get until the store answers.
fn disconnected(ctx: &Context, owner: &Owner) -> Result<Option<AttachmentRecord>> {
    let key = keys::attachment(owner);
    let value = ctx.records.before_outage(&key)?.remove(&key);
    value.map(|value| decode(&key, &value)).transpose()
}

/// Whether a record belongs to the call's container.
fn is_called(ctx: &Context, record: &AttachmentRecord) -> bool {
    let called = ctx.origin.network();
    let own = record.engine_network.as_ref();
    called.is_some_and(|called| own.is_some_and(|own| own.container == called.container))
}

/// The record of the call's container under its previous name.
fn renamed(ctx: &Context, ifname: &IfName) -> Result<Option<AttachmentRecord>> {
    let network = ctx.origin.network();
    network.map_or(Ok(None), |it| by_engine_id(ctx, &it.container, ifname))
}

/// Frees a name that another container's record has. Returns whether that container is still
/// running, in which case its record is renamed to its id.
fn make_way(ctx: &Context, former: &AttachmentRecord) -> Result<bool> {
    match (target_state::of(ctx, former)?, &former.engine_network) {
        (TargetState::Here(place), Some(_)) if let Some(target) = by_id(former)? => {
            rename_running(ctx, former, &place, target).map(|()| true)
        }
        (TargetState::Here(_) | TargetState::Stopped, _) => Err(another_has(&former.owner)),
        _ => Ok(false),
    }
}

/// Records a running container under its id, because one of Docker's has the same name. DNS keeps the name.
pub fn set_aside(ctx: &Context, former: &AttachmentRecord, place: &Place) -> Result<()> {
    let target = by_id(former)?.filter(|id| *id != former.owner.target);
    let target = target.ok_or_else(|| another_has(&former.owner))?;
    let mut named = former.clone();
    let name = former.owner.target.to_string().parse().ok();
    named
        .aliases
        .extend(name.filter(|name| !former.aliases.contains(name)));
    ctx.registry()?.update(former, &named)?;
    rename_running(ctx, &named, place, target)
}

/// The record's container, named by its id.
fn by_id(record: &AttachmentRecord) -> Result<Option<Target>> {
    let network = record.engine_network.as_ref();
    let id = network.map(|network| {
        let id = network.container.as_str();
        id.get(..SHORT).filter(|_| id.len() == LONG).unwrap_or(id)
    });
    id.map(str::parse).transpose()
}

/// The length of a full container id.
const LONG: usize = 64;

pub fn another_has(Owner { ifname, target, .. }: &Owner) -> Error {
    Error::conflict(format!("`{ifname}` of `{target}` is another container's"))
}

/// Moves a record to another target name.
fn under(ctx: &Context, former: &AttachmentRecord, target: Target) -> Result<AttachmentRecord> {
    let mut aside = former.clone();
    aside.owner.target = target;
    ctx.registry()?.rename(former, &aside)?;
    converge(ctx, Scope::Renamed(former, &aside))?;
    Ok(aside)
}

/// Moves a running container's record to another name, and updates its link's mark.
pub fn rename_running(
    ctx: &Context,
    former: &AttachmentRecord,
    place: &Place,
    target: Target,
) -> Result<()> {
    let aside = under(ctx, former, target)?;
    let mut site = Site::open(ctx, place, |_| inspect::settings(former))?;
    site.executor(ctx).run(&[marked(former, &aside)])
}

/// The step that updates a link's mark to its renamed record.
pub fn marked(before: &AttachmentRecord, after: &AttachmentRecord) -> Step {
    let (side, name) = match &after.host_ifname {
        Some(name) => (Side::Host, name),
        None => (Side::Target, &after.owner.ifname),
    };
    Step::SetAlias {
        side,
        name: name.clone(),
        alias: after.mark(),
        before: before.mark(),
    }
}

/// Reconnects a container that has a record from an earlier run, with the same addresses.
fn again(ctx: &Context, request: &Attachment, before: &AttachmentRecord) -> Result<Outcome> {
    remove(ctx, before)?;
    with_addresses_of(ctx, request, before, true)
}

/// `has_leases` is false after a disconnect, which has returned them.
fn with_addresses_of(
    ctx: &Context,
    request: &Attachment,
    before: &AttachmentRecord,
    has_leases: bool,
) -> Result<Outcome> {
    let mut request = request.clone();
    let network = |own: &EngineNetwork| own.name.clone();
    let called = ctx.origin.network().map(network);
    let is_same =
        before.link == request.link.name && before.engine_network.as_ref().map(network) == called;
    let had = |address: &StaticAddress| before.addresses.contains(&address.ip);
    let is_free = request.wants_auto() && request.static_addresses().all(had);
    let keeps = is_same && is_free && !before.addresses.is_empty();
    let any = request.addresses.clone();
    if keeps {
        request.addresses = before.addresses.iter().copied().map(fixed).collect();
    }
    let earlier =
        Some(before).filter(|_| has_leases && is_same && before.vlan == request.port_vlan());
    match attach::after(ctx, &request, earlier) {
        // Another container that starts concurrently has taken the address.
        Err(error) if keeps && error.kind() == Kind::Conflict => {
            request.addresses = any;
            attach::after(ctx, &request, earlier)
        }
        outcome => outcome,
    }
}

fn fixed(ip: IpNetwork) -> AddressSpec {
    AddressSpec::Static(StaticAddress { ip, gateway: None })
}

/// Disconnects the call's container, and succeeds if it is not connected. Its name may belong to
/// another container by now, since engines rename containers and clean up late.
pub fn disconnect(ctx: &Context, target: &Target, ifname: &IfName) -> Result<()> {
    let named = ctx.registry()?.attachment(&ctx.owner(target, ifname))?;
    let named = named.filter(|named| is_called(ctx, named));
    if let Some(own) = named.map_or_else(|| renamed(ctx, ifname), |it| Ok(Some(it)))? {
        return remove(ctx, &own);
    }
    // Without a journal, the local copy may lack a record that was written just before the outage.
    let has_link = |it: Inside| it.links.iter().any(|link| link.name == ifname.as_str());
    match ctx.records.outage() {
        Some(outage) if inside(ctx, target).is_ok_and(has_link) => Err(outage),
        _ => Ok(()),
    }
}

/// Detaches a container under the name in its record.
fn remove(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Owner { target, ifname, .. } = &record.owner;
    let ctx = &match ctx.origin.call().filter(|call| call.target != *target) {
        Some(call) => ctx.for_origin(Origin::Driver(DriverCall {
            target: target.clone(),
            sandbox: record.sandbox.clone(),
            ..call.clone()
        })),
        None => ctx.clone(),
    };
    let _lock = ctx.lock_target(target)?;
    unchanged(ctx, record)?;
    detach::detach(ctx, target, &Which::Named(ifname.clone())).map(drop)
}

/// Fails if another process has given the name to another container meanwhile.
fn unchanged(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    match ctx.registry()?.attachment(&record.owner)? {
        Some(now) if now.engine_network != record.engine_network => Err(another_has(&now.owner)),
        _ => Ok(()),
    }
}

/// The link's addresses and the destinations of the routes, as the last plugin of a chain told them.
#[derive(Debug)]
pub struct Listed {
    pub addresses: Vec<IpNetwork>,
    pub routes: Vec<IpNetwork>,
}

/// Fails if the container is not connected as its record says, or lacks a listed address. A route
/// that is not listed was removed on purpose.
pub fn verify(
    ctx: &Context,
    target: &Target,
    ifname: &IfName,
    listed: Option<&Listed>,
) -> Result<()> {
    let checked = check::show(ctx, target, Some(ifname))?.into_iter();
    let mut drift: Vec<_> = checked.flat_map(|one| one.drift).collect();
    if let Some(listed) = listed {
        drift.retain(|one| !matches!(one, Drift::NoRoute(to, _) if !listed.routes.contains(to)));
        if drift.is_empty() {
            let held = inside(ctx, target)?.addresses;
            let lacks = |ip: &&IpNetwork| held.iter().all(|held| held.ip != **ip);
            let missing = listed.addresses.iter().filter(lacks);
            drift.extend(missing.map(|ip| Drift::NoAddress(*ip)));
        }
    }
    let drift: Vec<_> = drift.iter().map(ToString::to_string).collect();
    match drift.is_empty() {
        true => Ok(()),
        false => Err(Error::failed(drift.join("; "))),
    }
}

/// Disconnects a network's containers that its engine no longer has. One failure does not stop the
/// others.
pub fn collect(
    ctx: &Context,
    network: &EngineNetworkName,
    is_valid: impl Fn(&EngineNetwork, &IfName) -> bool,
) -> Result<()> {
    let records = ctx.registry()?.attachments()?.records;
    let mut errors = Vec::new();
    for record in records {
        let (Some(own), Some(sandbox)) = (&record.engine_network, &record.sandbox) else {
            continue;
        };
        let (target, ifname) = (&record.owner.target, &record.owner.ifname);
        if own.name != *network || is_valid(own, ifname) {
            continue;
        }
        let ctx = &ctx.for_origin(Origin::Driver(DriverCall {
            target: target.clone(),
            sandbox: Some(sandbox.clone()),
            network: own.clone(),
            binds_ports: false,
        }));
        errors.extend(disconnect(ctx, target, ifname).err());
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(collected(errors)),
    }
}
