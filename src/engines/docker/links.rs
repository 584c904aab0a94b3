//! Docker networks whose links netpipe creates (`docker network create -d netpipe`).
//!
//! Docker takes a new link from the host, moves it into the container, and renames it. Before
//! version 28, the container's namespace does not exist yet when Docker requests the link. So
//! netpipe leaves the link on the host, recorded under a placeholder name, and learns from Docker's
//! events where it went.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::holder;
use crate::engines::bridge;
use crate::error::{Error, Kind, Result};
use crate::exec::Executor;
use crate::ops::Context;
use crate::ops::address::neighbours;
use crate::ops::attachment::change::{remove, repair};
use crate::ops::attachment::detach::{self, Which};
use crate::ops::attachment::engine_network::{self, another_has, marked, rename_running};
use crate::ops::attachment::inspect;
use crate::ops::context::engine_call::Called;
use crate::ops::context::links;
use crate::ops::context::undo::done;
use crate::ops::host::tunnel;
use crate::ops::ipam::network;
use crate::ops::targets::site::Site;
use crate::ops::targets::target_state::{self, Presence, TargetState};
use crate::plan::{Side, Step};
use crate::registry::docker::DockerNetwork;
use crate::registry::keys;
use crate::registry::record::{AttachmentRecord, EngineNetwork, EngineNetworkName, Owner};
use crate::resolve::connected::{Endpoint, Endpoints, Listed};
use crate::resolve::{Inside, Place, Wait};
use crate::spec::{IfName, LinkKind, Mac, NetworkName, NetworkSpec, Target, shown};
use crate::sys::link::Link;
use crate::sys::lock::{self, Lock};

/// The length of the endpoint id's prefix in names.
const SHORT: usize = 12;

fn short(id: &str) -> Result<&str> {
    let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let short = id.get(..SHORT).filter(|_| is_id);
    short.ok_or_else(|| Error::usage(format!("`{}` is no id of Docker's", shown(id))))
}

/// An endpoint's link name on the host, until Docker moves it.
pub fn link_of(endpoint: &str) -> Result<IfName> {
    format!("npi{}", short(endpoint)?).parse()
}

/// Docker's call for an endpoint whose container is not known yet.
pub fn called(endpoint: &str) -> Result<Called> {
    Ok(Called {
        target: Target::Container(format!("docker-{}", short(endpoint)?)),
        sandbox: None,
        network: EngineNetwork {
            name: EngineNetworkName::Docker(None),
            container: endpoint.to_owned(),
            internal: false,
        },
    })
}

pub fn write(ctx: &Context, network: &DockerNetwork) -> Result<()> {
    short(&network.id)?;
    let registry = ctx.registry()?;
    let key = keys::docker_network(&ctx.host, &network.id);
    registry.replace(registry.single(&key)?.as_ref(), network)
}

pub fn find(ctx: &Context, id: &str) -> Result<DockerNetwork> {
    let found = ctx
        .registry()?
        .single(&keys::docker_network(&ctx.host, id))?;
    found.ok_or_else(|| {
        Error::not_found("this network was not made with the store that netpipe has now")
            .hint("remove it and create it again: docker network rm, docker network create")
    })
}

/// Removes a network and the objects created for it that no other one uses; the record goes last.
/// The caller holds the [`lock()`].
pub fn delete(ctx: &Context, id: &str) -> Result<()> {
    let mut network = match find(ctx, id) {
        Err(error) if error.kind() == Kind::NotFound => return Ok(()),
        found => found?,
    };
    network.unfinished = true;
    write(ctx, &network)?;
    let mut others = ctx.registry()?.docker_networks()?;
    others.retain(|other| !other.unfinished);
    // An object that someone else has replaced or uses stays.
    let unless_taken = |removed: Result<()>| match removed {
        Err(error) if error.kind() == Kind::Conflict => {
            ctx.warn(error.to_string());
            Ok(())
        }
        removed => removed,
    };
    if let Some(name) = &network.tunnel
        && !others.iter().any(|other| other.tunnel == network.tunnel)
    {
        unless_taken(tunnel::del(ctx, name).map(drop))?;
    }
    if let Some(name) = &network.bridge
        && !others.iter().any(|other| other.bridge == network.bridge)
    {
        unless_taken(bridge::remove(ctx, name, &network.bridge_addresses))?;
    }
    ctx.registry()?.forget(&network)
}

/// Locks the creation and removal of networks. Any unfinished network is then left from a crash,
/// and is removed.
pub fn lock(ctx: &Context) -> Result<Lock> {
    let lock = lock::take(&ctx.state_dir, "docker", "networks", &ctx.interrupt)?;
    let all = ctx.registry()?.docker_networks()?.into_iter();
    for network in all.filter(|one| one.unfinished) {
        if let Err(error) = delete(ctx, &network.id) {
            ctx.warn(format!("a half-made network of Docker's stays: {error}"));
        }
    }
    Ok(lock)
}

/// Whether a new network owns its tunnel: it is missing, or was created for another Docker network.
pub fn claims_tunnel(ctx: &Context, name: &IfName) -> Result<bool> {
    let mut others = ctx.registry()?.docker_networks()?.into_iter();
    let mut there = tunnel::list(ctx)?.into_iter();
    Ok(others.any(|one| one.tunnel.as_ref() == Some(name))
        || !there.any(|one| one.name() == name.as_str()))
}

/// The address space in which netpipe reserved an address for a Docker link. Several may have the
/// same subnet, in different VLANs.
pub fn address_space_of(
    ctx: &Context,
    ip: IpAddr,
    mac: Option<Mac>,
) -> Result<Option<NetworkName>> {
    let mut found = None;
    for (name, spec) in network::list(ctx)? {
        if !spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
            continue;
        }
        match holder::newcomer(ctx, &name, ip)? {
            Some(holder) if holder.mac.is_some() && holder.mac == mac => return Ok(Some(name)),
            // Notes of earlier releases have no MAC.
            Some(holder) if holder.mac.is_none() => found = found.or(Some(name)),
            _ => {}
        }
    }
    Ok(found)
}

/// Refuses an address that Docker was given in another network than that of its link.
pub fn refuse_other_space(ctx: &Context, name: &NetworkName, ip: IpAddr) -> Result<()> {
    match ctx.registry()?.is_taken(name, ip)? {
        true => Ok(()),
        false => Err(
            Error::usage(format!("{ip} is not from network `{name}`")).hint(format!(
                "create Docker's network with --ipam-opt network={name}"
            )),
        ),
    }
}

/// The network of an attachment, if it is served.
pub fn served_by(ctx: &Context, record: &AttachmentRecord) -> Result<Option<NetworkSpec>> {
    let spec = record.network.as_ref().map(|name| network::find(ctx, name));
    Ok(spec.transpose()?.flatten().filter(NetworkSpec::is_served))
}

/// The attachment of an endpoint in a served network, and that network.
pub fn served(ctx: &Context, endpoint: &str) -> Result<Option<(AttachmentRecord, NetworkSpec)>> {
    let Some(record) = attachment(ctx, endpoint)? else {
        return Ok(None);
    };
    Ok(served_by(ctx, &record)?.map(|spec| (record, spec)))
}

/// The attachment of an endpoint.
pub fn attachment(ctx: &Context, endpoint: &str) -> Result<Option<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let is_its = |record: &AttachmentRecord| {
        let own = record.engine_network.as_ref();
        own.is_some_and(|own| own.container == endpoint)
    };
    // Until its container is known, it has a placeholder name.
    let new = registry.of_target(&called(endpoint)?.target)?;
    if let Some(new) = new.into_iter().find(is_its) {
        return Ok(Some(new));
    }
    Ok(registry
        .attachments_naming(&[endpoint])?
        .into_iter()
        .find(is_its))
}

/// The gateways that a network's containers reach over it. There are none if the gateway is the
/// host or unreachable; Docker then connects the container to its own gateway network, which also
/// publishes ports.
pub fn routers(
    ctx: &Context,
    network: &DockerNetwork,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    if network.internal || network.gateways.is_empty() {
        return Ok(Vec::new());
    }
    let mut host = ctx.host_netlink()?;
    let held = links::addresses(&mut host)?;
    let is_here = held
        .iter()
        .any(|held| network.gateways.contains(&held.ip.ip()));
    let leads_out = match record.kind {
        LinkKind::Bridge => {
            let bridge = links::there(&mut host, &record.link)?;
            neighbours::leads_out(ctx, &mut host, &bridge)?
        }
        _ => true,
    };
    if !leads_out || is_here {
        return Ok(Vec::new());
    }
    let is_near = |router: &&IpAddr| record.addresses.iter().any(|own| own.contains(**router));
    Ok(network.gateways.iter().filter(is_near).copied().collect())
}

/// Disconnects an endpoint, and succeeds if it is not connected.
pub fn disconnect(ctx: &mut Context, endpoint: &str) -> Result<()> {
    // The agent may rename its record meanwhile.
    while let Some(record) = attachment(ctx, endpoint)? {
        if record.host_ifname.is_none() {
            remove_returned(ctx, &record, &link_of(endpoint)?)?;
        }
        let is_here = matches!(target_state::of(ctx, &record), Ok(TargetState::Here(_)));
        let sandbox = match &record.sandbox {
            // The process id may have been reused, so name one that cannot exist.
            Some(_) if !is_here => Some("/proc/0/ns/net".parse()?),
            sandbox => sandbox.clone(),
        };
        let Owner { target, ifname, .. } = record.owner;
        ctx.called = Some(Called {
            target: target.clone(),
            sandbox,
            ..called(endpoint)?
        });
        detach::detach(ctx, &target, &Which::Named(ifname))?;
    }
    Ok(())
}

/// Removes a link that Docker has returned to the host. Its mark is cleared first, so that the
/// deletion is not taken for a lost link.
fn remove_returned(ctx: &Context, record: &AttachmentRecord, name: &IfName) -> Result<()> {
    let mut host = ctx.host_netlink()?;
    let mark = record.mark();
    let own_mac = (!record.shares_mac()).then_some(record.mac);
    let found = links::find(&mut host, name)?;
    let Some(found) = found.filter(|link| link.is_proven(own_mac, Some(&mark))) else {
        return Ok(());
    };
    let unmark = found.alias.filter(|_| own_mac.is_some());
    let unmark = unmark.map(|before| Step::SetAlias {
        side: Side::Host,
        name: name.clone(),
        alias: String::new(),
        before,
    });
    let delete = Step::DelLink {
        side: Side::Host,
        name: name.clone(),
        mac: own_mac,
        mark: Some(mark),
    };
    let steps: Vec<Step> = unmark.into_iter().chain([delete]).collect();
    done(Executor::new(&mut host, None, &ctx.interrupt).run_all(&steps))
}

pub(super) fn all(ctx: &Context) -> Result<Vec<AttachmentRecord>> {
    let words = [EngineNetwork::DOCKER];
    let mut all = ctx.registry()?.attachments_naming(&words)?;
    all.retain(AttachmentRecord::is_dockers);
    Ok(all)
}

pub fn is_any(ctx: &Context) -> Result<bool> {
    ctx.registry()?.is_named(EngineNetwork::DOCKER)
}

fn endpoint_of(record: &AttachmentRecord) -> &str {
    let own = record.engine_network.as_ref();
    own.map_or("", |own| &own.container)
}

/// The containers whose records disagree with Docker.
pub fn out_of_sync(ctx: &Context, listed: &[Listed]) -> Result<Vec<String>> {
    let all = all(ctx)?;
    let ends = listed.iter().flat_map(|one| {
        let ends = one.endpoints.iter();
        ends.map(move |endpoint| (endpoint.as_str(), one))
    });
    let by_endpoint: HashMap<&str, &Listed> = ends.collect();
    let by_name: HashMap<&str, &Listed> =
        listed.iter().map(|one| (one.name.as_str(), one)).collect();
    let differing = all.iter().filter_map(|record| {
        let name = record.owner.target.to_string();
        match by_endpoint.get(endpoint_of(record)) {
            Some(one) => (record.awaits_engine() || one.name != name).then_some(one),
            None => by_name.get(name.as_str()),
        }
    });
    let mut ids: Vec<String> = differing.map(|one| one.id.clone()).collect();
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

/// The endpoints that have a link from netpipe but are unknown to Docker.
pub fn unclaimed(ctx: &Context, listed: &[Listed]) -> Result<Vec<String>> {
    let known: HashSet<&String> = listed.iter().flat_map(|one| &one.endpoints).collect();
    let waiting = all(ctx)?
        .into_iter()
        .filter(AttachmentRecord::awaits_engine);
    let mut endpoints: Vec<String> = waiting.map(|one| endpoint_of(&one).to_owned()).collect();
    endpoints.retain(|endpoint| !known.contains(endpoint));
    Ok(endpoints)
}

/// Updates a container's records from Docker: where it moved the links that netpipe left on the
/// host, the container's current name, and disconnects that were missed. Returns the result for
/// each changed record.
pub fn sync(ctx: &Context, container: &str) -> Result<Vec<Result<AttachmentRecord>>> {
    if !is_any(ctx)? {
        return Ok(Vec::new());
    }
    let found = ctx.engine()?.endpoints(container, &ctx.interrupt)?;
    if found.pid == 0 {
        return Ok(Vec::new());
    }
    let sandbox = sandbox_of(found.pid)?;
    let place = sandbox.to_string();
    let mut words: Vec<&str> = found.endpoints.iter().map(|one| one.id.as_str()).collect();
    words.push(&place);
    let mut records = ctx.registry()?.attachments_naming(&words)?;
    records.retain(AttachmentRecord::is_dockers);
    let synced = records.into_iter().filter_map(|record| {
        let is_its = |one: &&Endpoint| one.id == endpoint_of(&record);
        match found.endpoints.iter().find(is_its) {
            Some(endpoint) => sync_one(ctx, &record, &found, endpoint).transpose(),
            None if record.sandbox.as_ref() == Some(&sandbox) => ctx
                .anew(ctx.interrupt.clone())
                .and_then(|mut ctx| disconnect(&mut ctx, endpoint_of(&record)))
                .err()
                .map(Err),
            None => None,
        }
    });
    Ok(synced.collect())
}

fn sandbox_of(pid: u32) -> Result<Target> {
    format!("/proc/{pid}/ns/net").parse()
}

fn sync_one(
    ctx: &Context,
    record: &AttachmentRecord,
    found: &Endpoints,
    endpoint: &Endpoint,
) -> Result<Option<AttachmentRecord>> {
    let target = &Target::Container(found.name.clone());
    if !record.awaits_engine() && record.owner.target == *target {
        return Ok(None);
    }
    let locks = ctx.lock_targets([&record.owner.target, target])?;
    let registry = ctx.registry()?;
    if registry.attachment(&record.owner)?.as_ref() != Some(record) {
        // The container that takes its former name may have set it aside.
        drop(locks);
        let now = attachment(ctx, &endpoint.id)?.filter(|now| now != record);
        return now.map_or(Ok(None), |now| sync_one(ctx, &now, found, endpoint));
    }
    let place = Place::in_sandbox(target, &sandbox_of(found.pid)?, &Wait::default())?;
    let mut site = Site::open(ctx, &place, |_| inspect::settings(record))?;
    let Some(after) = moved(ctx, record, &site, endpoint)? else {
        return Ok(None);
    };
    drop_former(ctx, &after.owner)?;
    registry.rename(record, &after)?;
    site.executor(ctx).run(&[marked(record, &after)])?;
    if let Some(space) = &after.network {
        for ip in &after.reserved {
            holder::identify(ctx, (space, *ip), (&found.id, &found.name))?;
        }
    }
    let all = registry.of_target(target)?;
    let after = repair::record(ctx, &mut site, &after, &all)?.unwrap_or(after);
    if after.announces() {
        site.executor(ctx).run(&[announced(&after)])?;
    }
    Ok(Some(after))
}

/// Announces the addresses, which neighbours may still map to the previous start's MAC.
fn announced(record: &AttachmentRecord) -> Step {
    Step::Announce {
        dev: record.owner.ifname.clone(),
        port: record.host_ifname.clone(),
        mac: record.mac,
        addresses: record.addresses.iter().map(|ip| ip.ip()).collect(),
    }
}

/// The updated record of a link that Docker has moved into this target; none if it is not there.
fn moved(
    ctx: &Context,
    record: &AttachmentRecord,
    site: &Site<'_>,
    endpoint: &Endpoint,
) -> Result<Option<AttachmentRecord>> {
    let Inside {
        links,
        routes,
        cookie,
        ..
    } = &site.inside;
    let mark = record.mark();
    let is_it = |link: &&Link| match record.shares_mac() {
        true => link.alias.as_ref() == Some(&mark),
        false => link.mac == Some(record.mac),
    };
    let Some(link) = links.iter().find(is_it) else {
        return Ok(None);
    };
    let mut after = record.clone();
    after.owner.target = site.place.target.clone();
    after.owner.ifname = link.name.parse()?;
    after.sandbox.clone_from(&site.place.sandbox);
    after.netns_cookie = *cookie;
    after.boot_id = ctx.boot_id()?.to_owned();
    if record.is_routed_by_docker() {
        let defaults = routes
            .iter()
            .filter(|route| route.link == link.index && route.is_default());
        after.gateways = defaults.filter_map(|route| route.gateway).collect();
        after.default_route &= !after.gateways.is_empty();
    }
    if let Some(own) = &mut after.engine_network {
        own.name = EngineNetworkName::Docker(Some(endpoint.network.clone()));
    }
    let told = endpoint.aliases.iter().filter_map(|text| text.parse().ok());
    after
        .aliases
        .extend(told.filter(|alias| !record.aliases.contains(alias)));
    Ok(Some(after))
}

/// Frees a name that another container's record has. That container may run under a new name, which
/// Docker will report, or may have ended without an event.
fn drop_former(ctx: &Context, owner: &Owner) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(former) = registry.attachment(owner)? else {
        return Ok(());
    };
    let place = match target_state::of(ctx, &former)? {
        TargetState::Here(place) if former.is_dockers() => place,
        TargetState::Here(place) if former.engine_network.is_some() => {
            return engine_network::set_aside(ctx, &former, &place);
        }
        TargetState::Here(_) | TargetState::Stopped if !former.is_dockers() => {
            return Err(another_has(owner));
        }
        _ => return remove::record(ctx, Presence::Gone, &former),
    };
    let aside = called(endpoint_of(&former))?.target;
    rename_running(ctx, &former, &place, aside)
}
