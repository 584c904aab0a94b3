//! The IPAM driver for Docker's networks, whichever driver creates their links.
//!
//! Docker does not say for which container it requests an address. netpipe recognises a starting
//! container by runc's process in it, and gives it its previous address, or that of the previous
//! container of that name. An address is kept until its container is removed.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ipnetwork::IpNetwork;

use super::holder::{Held, Holder, QUESTIONS, free, held_in, identify, newcomer, pass_on, release};
use super::moved;
use super::{address_space, reboot};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::ipam::container::Request;
use crate::ops::ipam::{self, in_subnet, network};
use crate::registry::docker::DockerNetwork;
use crate::resolve::connected::{Endpoints, Listed};
use crate::resolve::created;
use crate::spec::{
    AddressRange, IfName, LinkArg, LinkKind, LinkSpec, Mac, NetworkName, NetworkSpec,
    check_host_address,
};

/// The number of attempts when a chosen address turns out to be taken.
const TRIES: u32 = 64;

/// In a subnet with more addresses than this, one is kept free for a router.
const LEAST: usize = 7;

/// A Docker network's address space and subnet, which Docker passes back as the pool id.
#[derive(Debug, Clone)]
pub struct Pool {
    pub network: NetworkName,
    pub subnet: IpNetwork,
    /// The part of the subnet from which addresses are chosen.
    pub range: Option<IpNetwork>,
    /// Distinguishes Docker networks that share a subnet.
    pub token: String,
}

/// What Docker says about the container in an address request.
#[derive(Debug, Default)]
pub struct Asker<'a> {
    /// The fixed address (`--ip`).
    pub ip: Option<IpAddr>,
    pub name: Option<&'a str>,
    pub mac: Option<Mac>,
}

/// The held addresses of one Docker network and subnet.
fn held(ctx: &Context, pool: &Pool) -> Result<Vec<Held>> {
    let mut held = held_in(ctx, &pool.network)?;
    held.retain(|(ip, holder)| holder.token == pool.token && pool.subnet.contains(*ip));
    Ok(held)
}

/// The pool for a new Docker network. It uses the named network, or the one that has the subnet, or
/// else a new one, named after the host's link in that subnet if there is one.
pub fn request_pool(
    ctx: &Context,
    named: Option<&NetworkName>,
    subnet: Option<IpNetwork>,
    range: Option<IpNetwork>,
) -> Result<Pool> {
    // Docker before 27 retries for ever if it dislikes a subnet that it did not name.
    let subnet = subnet.ok_or_else(|| Error::usage("no subnet is given").hint("give --subnet"))?;
    let token = format!("{:08x}", RandomState::new().hash_one(()) as u32);
    for _ in 0..TRIES {
        let network = find_space(ctx, named, subnet)?;
        // Another host may just have removed the address space with its last Docker network.
        if address_space::hold(ctx, &network, &token)? {
            return Ok(Pool {
                network,
                subnet,
                range,
                token,
            });
        }
    }
    Err(Error::failed(format!("the network of {subnet} comes and goes")).hint("try again"))
}

fn find_space(
    ctx: &Context,
    named: Option<&NetworkName>,
    subnet: IpNetwork,
) -> Result<NetworkName> {
    match named {
        Some(name) if ipam::network(ctx, name)?.subnets.contains(&subnet) => Ok(name.clone()),
        Some(name) => Err(
            Error::usage(format!("network `{name}` has no subnet {subnet}"))
                .hint(format!("see `netpipe network show {name}`")),
        ),
        None => address_space::find_or_add(ctx, subnet),
    }
}

/// A network's gateway. Every host requests it and gets the same one.
pub fn gateway(ctx: &Context, pool: &Pool, wanted: Option<IpAddr>) -> Result<IpNetwork> {
    let spec = ipam::network(ctx, &pool.network)?;
    let mut known = spec.gateways.iter().filter(|ip| pool.subnet.contains(**ip));
    let known = known.next().copied();
    let ip = match wanted.or(known) {
        Some(ip) => ip,
        None => first_free(ctx, pool, &spec)?,
    };
    if !(spec.is_served() && known == Some(ip)) {
        keep_off(ctx, pool, ip, known.is_none())?;
    }
    in_subnet(&spec, &pool.network, ip)
}

fn first_free(ctx: &Context, pool: &Pool, spec: &NetworkSpec) -> Result<IpAddr> {
    let taken = ctx.addresses(|all| all.taken(&pool.network).collect::<HashSet<_>>())?;
    let is_free = |ip: &IpAddr| {
        let address = IpNetwork::new(*ip, pool.subnet.prefix());
        address.is_ok_and(|address| check_host_address(address).is_ok())
            && !taken.contains(ip)
            && !spec.exclude.iter().any(|range| range.contains(*ip))
    };
    let found = pool.subnet.iter().find(is_free);
    found.ok_or_else(|| Error::conflict(format!("{} has no free address", pool.subnet)))
}

/// Excludes an address from allocation (`--aux-address`).
pub fn auxiliary(ctx: &Context, pool: &Pool, ip: IpAddr) -> Result<IpNetwork> {
    keep_off(ctx, pool, ip, false)?;
    in_subnet(&ipam::network(ctx, &pool.network)?, &pool.network, ip)
}

/// Excludes an address in the network's record, unless it is in use.
fn keep_off(ctx: &Context, pool: &Pool, ip: IpAddr, is_gateway: bool) -> Result<()> {
    let Some(before) = ctx.registry()?.network_record(&pool.network)? else {
        return Ok(());
    };
    if address_space::is_kept_off(&before.spec, ip) {
        return address_space::keep_off(ctx, &pool.network, &pool.token, ip, is_gateway);
    }
    network::admit_gateways(ctx, &pool.network, &before.spec, &[ip])?;
    address_space::keep_off(ctx, &pool.network, &pool.token, ip, is_gateway)
}

/// Identifies the container that Docker is starting; recent versions name it. Otherwise it is
/// certain only if just one is starting. Of several, one that was in this network before is
/// preferred.
fn starting(ctx: &Context, pool: &Pool, held: &[Held], asker: &Asker<'_>) -> Holder {
    let named = asker.name;
    // A container with a fixed address would have requested it.
    let asks_otherwise = |one: &Holder| one.fixed && asker.ip.is_none() && named.is_none();
    let is_other = |one: &Holder| one.uses || asks_otherwise(one);
    let mut ids = created::ids();
    ids.retain(|id| !held.iter().any(|(_, one)| one.id == *id && is_other(one)));
    let is_named = |one: &Holder| named.is_none_or(|name| one.name == name);
    let mut before = ids.iter().filter_map(|id| {
        let mut kept = held
            .iter()
            .filter(|(_, one)| one.id == *id && is_named(one));
        kept.next().map(|(_, one)| one.clone())
    });
    let (fixed, mac) = (asker.ip.is_some(), asker.mac);
    if let Some(before) = before.next() {
        return Holder {
            uses: true,
            fixed,
            mac,
            ..before
        };
    }
    let (id, name) = match named {
        Some(name) => (id_of(ctx, name).unwrap_or_default(), name.to_owned()),
        None => likeliest(ctx, &ids, held, asker).unwrap_or_default(),
    };
    Holder {
        uses: true,
        fixed,
        id,
        name,
        token: pool.token.clone(),
        mac,
    }
}

/// Whether Docker's API responds. A starting daemon accepts requests but answers none until its
/// containers have restarted, and those need their addresses first.
static ANSWERS: AtomicBool = AtomicBool::new(false);

/// Notes that Docker's API has begun to respond, or has ended.
pub fn docker_answers(answers: bool) {
    ANSWERS.store(answers, Ordering::Relaxed);
}

/// The containers with one of these ids or names, by Docker's list.
fn listed(ctx: &Context, key: &str, values: &[String]) -> Option<Vec<Listed>> {
    if values.is_empty() || !ANSWERS.load(Ordering::Relaxed) {
        return None;
    }
    let found = (0..QUESTIONS).find_map(|_| {
        let mut engine = ctx
            .engine()
            .ok()
            .filter(|_| ANSWERS.load(Ordering::Relaxed))?;
        engine.listed_with(key, values, &ctx.interrupt)
    });
    ANSWERS.store(found.is_some(), Ordering::Relaxed);
    found
}

/// The short id and name of the only Docker container among these ids, or else of the first that
/// replaces one of its name with a kept address. Podman, Kubernetes and other daemons use runc too.
/// Docker answers this query even while it starts a container.
fn likeliest(
    ctx: &Context,
    ids: &[String],
    held: &[Held],
    asker: &Asker<'_>,
) -> Option<(String, String)> {
    let Some(known) = listed(ctx, "id", ids) else {
        return (ids.len() == 1).then(|| (ids[0].clone(), String::new()));
    };
    let own = ids.iter().filter_map(|id| {
        let found = known.iter().find(|one| one.id.starts_with(id))?;
        Some((id.clone(), found.name.clone()))
    });
    let own: Vec<_> = own.collect();
    let is_kept = |(ip, one): &&Held| !one.uses && asker.ip.map_or(!one.fixed, |own| own == *ip);
    let replaces = |name: &str| held.iter().filter(is_kept).any(|(_, one)| one.name == name);
    let is_alone = own.len() == 1;
    own.into_iter().find(|(_, name)| is_alone || replaces(name))
}

/// The short id of the container of that name.
fn id_of(ctx: &Context, name: &str) -> Option<String> {
    let mut all = listed(ctx, "name", &[name.to_owned()])?.into_iter();
    let id = all.find(|one| one.name == name)?.id;
    id.get(..created::SHORT).map(Into::into)
}

/// The address that a container has kept, with its old and new holder.
fn kept<'h>(held: &'h [Held], starting: &Holder, asker: &Asker<'_>) -> Option<(&'h Held, Holder)> {
    let (wanted, named) = (asker.ip, asker.name);
    let is_again = |one: &Holder| named.is_some() && !one.id.is_empty() && one.id == starting.id;
    let is_own = |(ip, one): &&Held| match wanted {
        // A request for a kept address comes from its holder, unless Docker names another
        // container.
        Some(wanted) => !one.uses && wanted == *ip && (named.is_none() || one.is(starting)),
        // A named container may ask again if it missed the first answer.
        None => one.is(starting) && (!one.uses || is_again(one)),
    };
    let own = held.iter().find(is_own)?;
    let holder = match wanted.is_some() && named.is_none() {
        true => Holder {
            id: own.1.id.clone(),
            name: own.1.name.clone(),
            ..starting.clone()
        },
        false => starting.clone(),
    };
    Some((own, holder))
}

/// Gives a container its kept address back. If it has none, returns all held addresses and the
/// requester.
fn take_kept(
    ctx: &Context,
    pool: &Pool,
    asker: &Asker<'_>,
) -> Result<ControlFlow<IpAddr, (Vec<Held>, Holder)>> {
    for _ in 0..TRIES {
        let held = held(ctx, pool)?;
        let starting = starting(ctx, pool, &held, asker);
        let Some(((ip, before), holder)) = kept(&held, &starting, asker) else {
            return Ok(ControlFlow::Continue((held, starting)));
        };
        if pass_on(ctx, (&pool.network, *ip), before, &holder)? {
            return Ok(ControlFlow::Break(*ip));
        }
        // A concurrently starting container was mistaken for the same one and won. The next round
        // tells them apart.
    }
    Err(Error::failed("the addresses of the network change all the time").hint("try again"))
}

/// Recently allocated addresses, whose container may be unknown.
static GIVEN: Mutex<Vec<(NetworkName, IpAddr)>> = Mutex::new(Vec::new());

fn given() -> MutexGuard<'static, Vec<(NetworkName, IpAddr)>> {
    GIVEN.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn has_given() -> bool {
    !given().is_empty()
}

/// An address for a container: the requested one, its previous one, or a free one.
pub fn request_address(ctx: &Context, pool: &Pool, asker: &Asker<'_>) -> Result<IpNetwork> {
    reboot::keep_addresses(ctx)?;
    let address = address_for(ctx, pool, asker)?;
    given().push((pool.network.clone(), address.ip()));
    Ok(address)
}

/// Adds a container's name to its addresses that were allocated without one. If netpipe creates no
/// link for them, nothing else shows their owner.
pub fn name_addresses(ctx: &Context, container: &str) -> Result<()> {
    let lately = given().clone();
    let mut found = None;
    for (network, ip) in lately {
        // An id without a name is a guess from when Docker's API did not respond.
        if newcomer(ctx, &network, ip)?.is_some_and(|holder| holder.name.is_empty()) {
            // Docker sends the connect event before its list has the address; an inspect call waits
            // for it.
            let found: &Endpoints = match &found {
                Some(found) => found,
                None => found.insert(ctx.engine()?.endpoints(container, &ctx.interrupt)?),
            };
            if !found.addresses.contains(&ip) {
                continue;
            }
            identify(ctx, (&network, ip), (&found.id, &found.name))?;
        }
        // Remove only one entry, since the address may have been allocated again meanwhile.
        let mut left = given();
        if let Some(at) = left.iter().position(|one| one.0 == network && one.1 == ip) {
            left.remove(at);
        }
    }
    Ok(())
}

fn address_for(ctx: &Context, pool: &Pool, asker: &Asker<'_>) -> Result<IpNetwork> {
    let spec = ipam::network(ctx, &pool.network)?;
    let (held, starting) = match take_kept(ctx, pool, asker)? {
        ControlFlow::Break(ip) => return in_subnet(&spec, &pool.network, ip),
        ControlFlow::Continue(others) => others,
    };
    let note = starting.note(&ctx.host);
    if ctx.overlay().is_some()
        && spec.tenant.is_some()
        && let Some(ip) = moved::take(ctx, (&pool.network, pool.subnet), (asker.ip, &starting))?
    {
        return in_subnet(&spec, &pool.network, ip);
    }
    let Some(ip) = asker.ip else {
        return choose(ctx, pool, spec, &held, &starting);
    };
    let link = link_towards(ctx, &spec, ip)?;
    Request::on(ctx, (&pool.network, &spec), &note, link.as_ref())?.take(&[ip])?;
    in_subnet(&spec, &pool.network, ip)
}

fn choose(
    ctx: &Context,
    pool: &Pool,
    mut spec: NetworkSpec,
    held: &[Held],
    starting: &Holder,
) -> Result<IpNetwork> {
    let note = starting.note(&ctx.host);
    spec.subnets = vec![pool.subnet];
    if let Some(range) = pool.range {
        let (first, last) = (range.network(), range.broadcast());
        spec.ranges = vec![AddressRange { first, last }];
    }
    let mut used = Vec::new();
    // Attachments to links without a registered network may be in the subnet too.
    let mut beside = Vec::new();
    if spec.tenant.is_none() {
        let networks = ctx.registry()?.networks()?;
        beside = ctx.addresses(|all| all.spaces_in(pool.subnet).cloned().collect())?;
        beside.retain(|space| !networks.iter().any(|(name, _)| name == space));
    }
    if !spec.gateways.iter().any(|ip| pool.subnet.contains(*ip)) {
        // Skip the first address, where most networks have their router.
        let first = pool.subnet.iter().nth(1);
        used.extend(first.filter(|_| pool.subnet.iter().nth(LEAST).is_some()));
    }
    let link = link_towards(ctx, &spec, pool.subnet.network())?;
    let request = Request::on(ctx, (&pool.network, &spec), &note, link.as_ref())?;
    match request.choose(&used, &beside) {
        Err(full) if full.kind() == Kind::Conflict => {
            inherited(ctx, pool, held, starting)?.ok_or(full)
        }
        chosen => {
            let none = || Error::failed(format!("no address of {} was chosen", pool.subnet));
            chosen?.first().copied().ok_or_else(none)
        }
    }
}

/// Takes a stopped container's address when the pool is full, unless it is fixed. That container
/// gets another at its next start.
fn inherited(
    ctx: &Context,
    pool: &Pool,
    held: &[Held],
    starting: &Holder,
) -> Result<Option<IpNetwork>> {
    for (ip, before) in held.iter().filter(|(_, one)| !one.uses && !one.fixed) {
        if pass_on(ctx, (&pool.network, *ip), before, starting)? {
            let address = IpNetwork::new(*ip, pool.subnet.prefix());
            return Ok(address.ok());
        }
    }
    Ok(None)
}

/// Releases an address. A stopped container keeps it for its next start.
pub fn release_address(ctx: &Context, pool: &Pool, ip: IpAddr) -> Result<()> {
    let held = held(ctx, pool)?.into_iter().find(|(one, _)| *one == ip);
    held.map_or(Ok(()), |held| release(ctx, &pool.network, &held))
}

/// Frees the addresses kept for a removed network's containers.
pub fn release_pool(ctx: &Context, pool: &Pool) -> Result<()> {
    free(ctx, &pool.network, &held(ctx, pool)?)?;
    address_space::let_go(ctx, &pool.network, &pool.token)
}

/// The host's link to the machines with which a Docker network shares an address's subnet.
fn link_towards(ctx: &Context, spec: &NetworkSpec, ip: IpAddr) -> Result<Option<IfName>> {
    if spec.is_served() {
        // It names its own bridge, and another tenant may have the same subnet.
        return Ok(None);
    }
    let is_near = |network: &DockerNetwork| {
        network.subnets.iter().any(|subnet| subnet.contains(ip))
            && network
                .options()
                .is_ok_and(|all| all.vlan.is_none() && !all.vlan_filtering)
    };
    let near = ctx.registry()?.docker_networks()?.into_iter().find(is_near);
    Ok(match near.map(|network| network.link()).transpose()? {
        Some(LinkArg::Network(name)) => network::find(ctx, &name)?
            .filter(|spec| spec.vlan.is_none())
            .and_then(|spec| spec.bridge),
        Some(LinkArg::Link(LinkSpec {
            kind: None | Some(LinkKind::Bridge),
            name,
        })) => Some(name),
        _ => None,
    })
}
