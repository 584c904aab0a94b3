//! Addresses for Docker's own networks, whatever driver makes their links.
//!
//! Docker does not say for which container it asks. A container that starts is known by runc's process
//! in it; so it gets the address again that it had, or that the one before it of the same name had. An
//! address is kept until its container is removed.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ipnetwork::IpNetwork;

use super::address_space;
use super::holder::{Held, Holder, free, free_one, held_in, identify, newcomer, pass_on};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::ipam::{self, in_subnet, neighbours, network, occupied};
use crate::registry::docker::DockerNetwork;
use crate::registry::pool;
use crate::registry::record::AddressRecord;
use crate::resolve::connected::{Endpoints, Listed};
use crate::resolve::created;
use crate::spec::{
    AddressRange, IfName, LinkArg, LinkKind, LinkSpec, MARK, Mac, NetworkName, NetworkSpec,
    check_host_address,
};

/// How often an address is chosen again when somebody else has it.
const TRIES: u32 = 64;

/// The fewest addresses of a subnet of which one is kept for a router.
const LEAST: usize = 7;

/// The register and the addresses of a network of Docker's, as Docker names them to netpipe.
#[derive(Debug, Clone)]
pub struct Pool {
    pub network: NetworkName,
    pub subnet: IpNetwork,
    /// The part of the subnet from which addresses are chosen.
    pub range: Option<IpNetwork>,
    /// Tells apart the networks of Docker's that have one subnet.
    pub token: String,
}

/// What Docker says of the container for which it asks for an address.
#[derive(Debug, Default)]
pub struct Asker<'a> {
    /// The address that it must have (`--ip`).
    pub ip: Option<IpAddr>,
    pub name: Option<&'a str>,
    pub mac: Option<Mac>,
}

/// The same of one network of Docker's, and one family.
fn held(ctx: &Context, pool: &Pool) -> Result<Vec<Held>> {
    let mut held = held_in(ctx, &pool.network)?;
    held.retain(|(ip, holder)| holder.token == pool.token && pool.subnet.contains(*ip));
    Ok(held)
}

/// The pool for a new network: in the register that is named, in the one that has the subnet, or else
/// in a new one, under the name of the host's link in that subnet if there is one.
pub fn request_pool(
    ctx: &Context,
    named: Option<&NetworkName>,
    subnet: Option<IpNetwork>,
    range: Option<IpNetwork>,
) -> Result<Pool> {
    // Docker before 27 asks again for ever if a subnet that it has not named does not suit it.
    let subnet = subnet.ok_or_else(|| Error::usage("no subnet is given").hint("give --subnet"))?;
    let token = format!("{:08x}", RandomState::new().hash_one(()) as u32);
    for _ in 0..TRIES {
        let network = find_space(ctx, named, subnet)?;
        // Another host may have removed its last network there a moment ago, and the register with it.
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

/// The gateway of a network. Every host asks for it, and gets the same one.
pub fn gateway(ctx: &Context, pool: &Pool, wanted: Option<IpAddr>) -> Result<IpNetwork> {
    let spec = ipam::network(ctx, &pool.network)?;
    let mut known = spec.gateways.iter().filter(|ip| pool.subnet.contains(**ip));
    let known = known.next().copied();
    let ip = match wanted.or(known) {
        Some(ip) => ip,
        None => first_free(ctx, pool, &spec)?,
    };
    keep_off(ctx, pool, ip, known.is_none())?;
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

/// An address that no container gets (`--aux-address`).
pub fn auxiliary(ctx: &Context, pool: &Pool, ip: IpAddr) -> Result<IpNetwork> {
    keep_off(ctx, pool, ip, false)?;
    in_subnet(&ipam::network(ctx, &pool.network)?, &pool.network, ip)
}

/// Notes in the network that an address is not to be given out.
fn keep_off(ctx: &Context, pool: &Pool, ip: IpAddr, is_gateway: bool) -> Result<()> {
    let records = ctx.registry()?.network_records()?;
    let Some((_, before)) = records.into_iter().find(|(name, _)| *name == pool.network) else {
        return Ok(());
    };
    if address_space::is_kept_off(&before.spec, ip) {
        return address_space::keep_off(ctx, &pool.network, &pool.token, ip, is_gateway);
    }
    let held = ctx.registry()?.holder(&pool.network, ip)?;
    let is_used = |held: &AddressRecord| {
        let note = held.note.as_deref().unwrap_or_default();
        held.owner.is_some() || note.starts_with(MARK)
    };
    if held.as_ref().is_some_and(is_used) {
        return Err(Error::conflict(format!("{ip} is in use"))
            .hint(format!("see `netpipe ip list {}`", pool.network)));
    }
    address_space::keep_off(ctx, &pool.network, &pool.token, ip, is_gateway)
}

/// The container that Docker is starting, which today's Docker names. It is sure if only one starts;
/// of several, one that was in this network before is meant rather than one that may be in another.
fn starting(ctx: &Context, pool: &Pool, held: &[Held], asker: &Asker<'_>) -> Holder {
    let named = asker.name;
    // A container that must have its address asks for that one.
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
        None => only_own(ctx, &ids).unwrap_or_default(),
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

/// Whether Docker answers questions. When it starts, it takes them and answers none until its
/// containers have started again, and these need their addresses for that.
static ANSWERS: AtomicBool = AtomicBool::new(false);

/// Docker has begun to tell of its containers.
pub fn docker_answers() {
    ANSWERS.store(true, Ordering::Relaxed);
}

/// The containers with one of these ids or names, by Docker's list.
fn listed(ctx: &Context, key: &str, values: &[String]) -> Option<Vec<Listed>> {
    if values.is_empty() || !ANSWERS.load(Ordering::Relaxed) {
        return None;
    }
    let found = ctx.engine().ok()?.listed_with(key, values, &ctx.interrupt);
    ANSWERS.store(found.is_some(), Ordering::Relaxed);
    found
}

/// The short id and the name of the only one of these containers that is Docker's: Podman, Kubernetes
/// and other daemons of the host use runc too. Docker answers this also while it starts one.
fn only_own(ctx: &Context, ids: &[String]) -> Option<(String, String)> {
    let Some(known) = listed(ctx, "id", ids) else {
        return (ids.len() == 1).then(|| (ids[0].clone(), String::new()));
    };
    let mut own = ids.iter().filter_map(|id| {
        let found = known.iter().find(|one| one.id.starts_with(id))?;
        Some((id.clone(), found.name.clone()))
    });
    own.next().filter(|_| own.next().is_none())
}

/// The short id of the container of that name.
fn id_of(ctx: &Context, name: &str) -> Option<String> {
    let mut all = listed(ctx, "name", &[name.to_owned()])?.into_iter();
    let id = all.find(|one| one.name == name)?.id;
    id.get(..created::SHORT).map(Into::into)
}

/// The address that a container has kept, with its holder before and from now on.
fn kept<'h>(held: &'h [Held], starting: &Holder, asker: &Asker<'_>) -> Option<(&'h Held, Holder)> {
    let (wanted, named) = (asker.ip, asker.name);
    let is_again = |one: &Holder| named.is_some() && !one.id.is_empty() && one.id == starting.id;
    let is_own = |(ip, one): &&Held| match wanted {
        // Who asks for an address that is kept is the one for whom it is, unless Docker tells another.
        Some(wanted) => !one.uses && wanted == *ip && (named.is_none() || one.is(starting)),
        // One that Docker names may ask again: it did not get the first answer.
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

/// The address that a container has kept, which is its own again from now on. Without one: what all hold,
/// and who asks.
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
        // Another one that starts at this moment was taken for the same container, and was first: the next
        // look tells them apart.
    }
    Err(Error::failed("the addresses of the network change all the time").hint("try again"))
}

/// The addresses that were given lately, perhaps without knowing to whom.
static GIVEN: Mutex<Vec<(NetworkName, IpAddr)>> = Mutex::new(Vec::new());

fn given() -> MutexGuard<'static, Vec<(NetworkName, IpAddr)>> {
    GIVEN.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn has_given() -> bool {
    !given().is_empty()
}

/// An address for a container: the one that is wanted, the one that it had, or a free one.
pub fn request_address(ctx: &Context, pool: &Pool, asker: &Asker<'_>) -> Result<IpNetwork> {
    let address = address_for(ctx, pool, asker)?;
    given().push((pool.network.clone(), address.ip()));
    Ok(address)
}

/// Puts a container's name to those of its addresses that were given without one. Where
/// netpipe makes no link for them, nothing else tells whose they are.
pub fn name_addresses(ctx: &Context, container: &str) -> Result<()> {
    let lately = given().clone();
    let mut found = None;
    for (network, ip) in lately {
        // An id without a name is a guess from the time when Docker did not answer.
        if newcomer(ctx, &network, ip)?.is_some_and(|holder| holder.name.is_empty()) {
            // Docker tells of a connection before its list has the address; to inspect waits for that.
            let found: &Endpoints = match &found {
                Some(found) => found,
                None => found.insert(ctx.engine()?.endpoints(container, &ctx.interrupt)?),
            };
            if !found.addresses.contains(&ip) {
                continue;
            }
            identify(ctx, (&network, ip), (&found.id, &found.name))?;
        }
        // One entry, for the address may have been given again meanwhile.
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
    let Some(ip) = asker.ip else {
        return choose(ctx, pool, spec, &held, &starting);
    };
    let note = starting.note(&ctx.host);
    let refused = match () {
        () if spec.gateways.contains(&ip) => {
            format!("is the gateway of network `{}`", pool.network)
        }
        () if neighbours::is_used(ctx, ip, link_towards(ctx, ip)?)? => {
            "is in use: another machine answers for it".into()
        }
        () => {
            network::reserve(ctx, &pool.network, ip, Some(&note))?;
            return in_subnet(&spec, &pool.network, ip);
        }
    };
    Err(Error::conflict(format!("{ip} {refused}")).hint("give another address"))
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
    let registry = ctx.registry()?;
    let mut used = occupied::of_host(ctx, &mut ctx.host_netlink()?)?.to_vec();
    // Attachments to links without a registered network may be in the subnet too.
    let networks = registry.networks()?;
    let mut beside: Vec<_> = ctx.addresses(|all| all.spaces_in(pool.subnet).cloned().collect())?;
    beside.retain(|space| !networks.iter().any(|(name, _)| name == space));
    if !spec.gateways.iter().any(|ip| pool.subnet.contains(*ip)) {
        // Most people have their router there.
        let first = pool.subnet.iter().nth(1);
        used.extend(first.filter(|_| pool.subnet.iter().nth(LEAST).is_some()));
    }
    for lost in 0..TRIES {
        let free = pool::Pool {
            beside: &beside,
            ..pool::Pool::new(&pool.network, &spec, &used)
        };
        let chosen = match free.choose(&registry, lost) {
            Err(full) if full.kind() == Kind::Conflict => {
                return inherited(ctx, pool, held, starting)?.ok_or(full);
            }
            chosen => chosen?,
        };
        let Some(chosen) = chosen.first() else { break };
        match network::reserve(ctx, &pool.network, chosen.ip(), Some(&note)) {
            // It is this container's before the neighbours are asked, which takes a while: others that
            // start at the same moment choose another one.
            Ok(()) => {
                let ip = chosen.ip();
                let is_used = link_towards(ctx, ip).and_then(|by| neighbours::is_used(ctx, ip, by));
                if matches!(is_used, Ok(false)) {
                    return Ok(*chosen);
                }
                free_one(ctx, &pool.network, &(chosen.ip(), starting.clone()))?;
                is_used?;
            }
            Err(error) if error.kind() == Kind::Conflict => {}
            Err(error) => return Err(error),
        }
        used.push(chosen.ip());
    }
    Err(Error::failed("the chosen addresses are all in use").hint("try again, or give --ip"))
}

/// An address that a stopped container has kept, once there is no other: it gets another one when it
/// starts again, unless it must have this one.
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

/// Takes an address back. A container that has stopped keeps it for its next start.
pub fn release_address(ctx: &Context, pool: &Pool, ip: IpAddr) -> Result<()> {
    let mut held = held(ctx, pool)?.into_iter();
    let Some((_, holder)) = held.find(|(one, _)| *one == ip) else {
        return Ok(());
    };
    match holder.is_known() {
        true => pass_on(ctx, (&pool.network, ip), &holder, &holder.with_use(false)).map(drop),
        false => free_one(ctx, &pool.network, &(ip, holder)),
    }
}

/// Frees what the containers of a removed network have kept.
pub fn release_pool(ctx: &Context, pool: &Pool) -> Result<()> {
    free(ctx, &pool.network, &held(ctx, pool)?)?;
    address_space::let_go(ctx, &pool.network, &pool.token)
}

/// The host's link by which the machines are reached that a network shares an address range with.
fn link_towards(ctx: &Context, ip: IpAddr) -> Result<Option<IfName>> {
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
