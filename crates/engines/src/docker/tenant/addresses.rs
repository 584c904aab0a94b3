//! The addresses of a container whose Docker network has another allocator than netpipe's.
//!
//! Docker's own allocator knows only one host, and a driver cannot change its choice. So netpipe keeps Docker's
//! address only if it is free in the tenant's network. Otherwise it chooses another, and puts that on the link after
//! Docker has configured the link, before the container's first instruction.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;

use super::super::{Driver, ifname, pool};
use netpipe_base::{Context as _, Error, Result};
use netpipe_containers::Starting;
use netpipe_context::Context;
use netpipe_context::targets::site::Site;
use netpipe_context::undo::done;
use netpipe_exec::dns::hosts_file;
use netpipe_plan::{Side, Step};
use netpipe_registry::pool::Pool;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, overlap};
use netpipe_sys::netns::Netns;
use netpipe_tenants::services::admit::choose_or_reclaim;

/// Chooses a container's addresses, given those that Docker has `offered`, after so many were `lost` to others.
pub fn choose(
    driver: &Driver,
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    offered: &[IpNetwork],
    lost: u32,
) -> Result<Vec<IpNetwork>> {
    let registry = ctx.registry()?;
    let mut chosen = Vec::new();
    for own in offered {
        let (ip, mut subnets) = (own.ip(), spec.subnets.iter());
        let around = subnets.clone().find(|subnet| subnet.contains(ip));
        let Some(subnet) = around.or_else(|| subnets.find(|it| it.is_ipv4() == own.is_ipv4()))
        else {
            continue;
        };
        let is_kept_off = pool::is_excluded(spec, ip);
        if around.is_some() && !is_kept_off && !registry.is_taken(name, ip)? {
            chosen.extend(IpNetwork::new(ip, subnet.prefix()));
            continue;
        }
        if around.is_some() && is_fixed(driver, ctx, name, ip) {
            let hint = format!("see `netpipe ip list {name}`, and specify another address");
            return Err(Error::conflict(format!("{ip} is in use in network `{name}`")).hint(hint));
        }
        let spec = NetworkSpec {
            subnets: vec![*subnet],
            ..spec.clone()
        };
        let pool = Pool {
            // The low addresses are left to the allocators of the hosts, and to fixed addresses.
            from_top: around.is_some() || ctx.records.awaits_hosts()?,
            ..Pool::new(name, &spec, &[])
        };
        chosen.extend(choose_or_reclaim(ctx, name, &[], || {
            pool.choose(&registry, lost)
        })?);
    }
    Ok(chosen)
}

/// An offer that leaves the address of each of a network's families open.
pub fn any(spec: &NetworkSpec) -> Vec<IpNetwork> {
    let all = [IpAddr::from([0; 4]), IpAddr::from([0; 16])].into_iter();
    let has = |ip: &IpAddr| spec.subnets.iter().any(|it| it.is_ipv4() == ip.is_ipv4());
    all.filter(has)
        .flat_map(|ip| IpNetwork::new(ip, 0))
        .collect()
}

/// Whether a container has asked for this address. A starting Docker cannot be asked.
fn is_fixed(driver: &Driver, ctx: &Context, name: &NetworkName, ip: IpAddr) -> bool {
    let engine = ctx.engine().ok();
    let engine = engine.filter(|_| driver.api_responds.load(Ordering::Relaxed));
    let fixed = engine.and_then(|mut engine| engine.fixed_addresses(name, &ctx.interrupt));
    fixed.is_some_and(|all| all.contains(&ip))
}

/// Docker's address if the container can keep it beside its own, so that the address which Docker's API shows
/// works on this host. With IPv6 the kernel could choose it as the source of packets for other hosts.
pub fn local(
    ctx: &Context,
    spec: &NetworkSpec,
    offered: &[IpNetwork],
) -> Result<Option<IpNetwork>> {
    let own = offered.iter().find(|own| own.is_ipv4() && own.prefix() > 0);
    let Some(own) = own.filter(|_| spec.is_routed() && !spec.layer2) else {
        return Ok(None);
    };
    let subnets = super::subnets_of(ctx, spec)?;
    Ok((!subnets.iter().any(|subnet| overlap(*subnet, *own))).then_some(*own))
}

/// Replaces the addresses that Docker has put on a link with those of the record, also in the container's /etc/hosts.
pub fn replace(ctx: &Context, record: &AttachmentRecord, sandbox: &Path) -> Result<()> {
    let place = ifname::place(&sandbox.to_string_lossy())?;
    let mut site = Site::open(ctx, &place, |_| Vec::new())?;
    let Some(link) = site.inside.link_with(record.mac) else {
        return Ok(());
    };
    let held = site.inside.addresses.iter();
    let held = held.filter(|held| held.link == link.index && !held.link_scope);
    let held: Vec<_> = held.map(|held| held.ip).collect();
    let (dev, local) = (link.name.parse()?, record.local_address());
    let (mut steps, mut pairs) = (Vec::new(), Vec::new());
    for own in record.addresses.iter().filter(|own| !held.contains(own)) {
        let dockers = held.iter().find(|held| held.is_ipv4() == own.is_ipv4());
        if let Some(dockers) = dockers {
            steps.extend(exchange(&dev, *dockers, *own, local == Some(*dockers)));
            pairs.push((dockers.ip(), own.ip()));
        }
    }
    if steps.is_empty() {
        return Ok(());
    }
    done(site.executor(ctx).run_all(&steps))?;
    let starting = Starting::in_namespace(&Netns::open(sandbox)?);
    let Some(file) = starting.map(|found| found.dockers_hosts_file()) else {
        return Ok(());
    };
    hosts_file::replace(&file, &pairs).or_cannot("change", &file)
}

/// The steps that make `own` the first address of its family on a link. With `stays`, Docker's follows it.
fn exchange(dev: &IfName, dockers: IpNetwork, own: IpNetwork, stays: bool) -> Vec<Step> {
    let add = |ip| Step::add_address(Side::Target, dev, ip);
    let del = |ip| Step::del_address(Side::Target, dev, ip);
    if own.is_ipv6() {
        return vec![add(own), del(dockers)];
    }
    // A link loses its routes with its last address, and a second address of a subnet with the first.
    let interim = IpNetwork::from(own.ip());
    let mut steps = vec![add(interim), del(dockers), add(own), del(interim)];
    steps.extend(stays.then(|| add(dockers)));
    steps
}
