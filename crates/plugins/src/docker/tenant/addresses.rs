//! The addresses of a container whose Docker network has another allocator than netpipe's.
//!
//! Docker's own allocator knows only one host, and a driver cannot change its choice. So netpipe keeps Docker's
//! address only if it is free in the tenant's network. Otherwise it chooses another, and puts that on the link after
//! Docker has configured the link, before the container's first instruction.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;

use super::super::{DockerDriver, ifname, pool};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_containers::StartingContainer;
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::first_failed_step_error;
use netpipe_exec::dns::hosts_file;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, subnets_overlap};
use netpipe_sys::netns::Netns;
use netpipe_tenants::services::allocate::retry_after_reclaiming_addresses;

/// Chooses a container's addresses, given those that Docker has `offered`, after so many were `lost` to others.
pub fn pick_offered_or_free_ips_with_gc(
    driver: &DockerDriver,
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    offered: &[IpNetwork],
    lost: u32,
) -> Result<Vec<IpNetwork>> {
    let registry = ctx.registry()?;
    let mut chosen = Vec::new();
    for own in offered {
        let ip = own.ip();
        let mut subnets = spec.subnets.iter();
        let around = subnets.clone().find(|subnet| subnet.contains(ip));
        let Some(subnet) = around.or_else(|| subnets.find(|it| it.is_ipv4() == own.is_ipv4()))
        else {
            continue;
        };
        let is_kept_off = pool::is_gateway_or_excluded(spec, ip);
        if around.is_some() && !is_kept_off && !registry.is_address_used(name, ip)? {
            chosen.extend(IpNetwork::new(ip, subnet.prefix()));
            continue;
        }
        if around.is_some() && is_requested_static_ip(driver, ctx, name, ip) {
            let hint = format!("see `netpipe ip list {name}`, and specify another address");
            return Err(
                Error::conflict(format!("{ip} is in use in network `{name}`")).with_hint(hint),
            );
        }
        let spec = NetworkSpec {
            subnets: vec![*subnet],
            ..spec.clone()
        };
        let pool = AddressPool {
            // The low addresses are left to the allocators of the hosts, and to fixed addresses.
            from_top: around.is_some() || ctx.records.is_awaiting_hosts_after_restore()?,
            ..AddressPool::new(name, &spec, &[])
        };
        chosen.extend(retry_after_reclaiming_addresses(ctx, name, &[], || {
            pool.find_free_addresses(&registry, lost)
        })?);
    }
    Ok(chosen)
}

/// An offer that leaves the address of each of a network's families open.
pub fn wildcard_address_per_family(spec: &NetworkSpec) -> Vec<IpNetwork> {
    let all = [IpAddr::from([0; 4]), IpAddr::from([0; 16])].into_iter();
    let has = |ip: &IpAddr| spec.subnets.iter().any(|it| it.is_ipv4() == ip.is_ipv4());
    all.filter(has)
        .flat_map(|ip| IpNetwork::new(ip, 0))
        .collect()
}

/// Whether a container has asked for this address. A starting Docker cannot be asked.
fn is_requested_static_ip(
    driver: &DockerDriver,
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
) -> bool {
    let engine = ctx.connect_engine().ok();
    let engine = engine.filter(|_| driver.api_responds.load(Ordering::Relaxed));
    let fixed = engine.and_then(|mut engine| engine.list_static_addresses(name, &ctx.interrupt));
    fixed.is_some_and(|all| all.contains(&ip))
}

/// Docker's address if the container can keep it beside its own, so that the address which Docker's API shows
/// works on this host. With IPv6 the kernel could choose it as the source of packets for other hosts.
pub fn docker_address_to_keep(
    ctx: &Context,
    spec: &NetworkSpec,
    offered: &[IpNetwork],
) -> Result<Option<IpNetwork>> {
    let own = offered.iter().find(|own| own.is_ipv4() && own.prefix() > 0);
    let Some(own) = own.filter(|_| spec.is_routed() && !spec.layer2) else {
        return Ok(None);
    };
    let subnets = super::list_tenant_subnets(ctx, spec)?;
    Ok((!subnets.iter().any(|subnet| subnets_overlap(*subnet, *own))).then_some(*own))
}

/// Replaces the addresses that Docker has put on a link with those of the record, also in the container's /etc/hosts.
pub fn replace_docker_ips_with_recorded(
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let place = ifname::resolve_sandbox_target(&sandbox.to_string_lossy())?;
    let mut site = OpenTarget::open(ctx, &place, |_| Vec::new())?;
    let Some(link) = site.inside.link_by_mac(record.mac) else {
        return Ok(());
    };
    let held = site.inside.addresses.iter();
    let held = held.filter(|held| held.link == link.index && !held.link_scope);
    let held: Vec<_> = held.map(|held| held.ip).collect();
    let dev = link.name.parse()?;
    let local = record.engine_local_address();
    let mut steps = Vec::new();
    let mut pairs = Vec::new();
    for own in record.addresses.iter().filter(|own| !held.contains(own)) {
        let dockers = held.iter().find(|held| held.is_ipv4() == own.is_ipv4());
        if let Some(dockers) = dockers {
            steps.extend(address_swap_steps(
                &dev,
                *dockers,
                *own,
                local == Some(*dockers),
            ));
            pairs.push((dockers.ip(), own.ip()));
        }
    }
    if steps.is_empty() {
        return Ok(());
    }
    first_failed_step_error(site.executor(ctx).run_steps_best_effort(&steps))?;
    let starting = StartingContainer::find_by_netns_or_none(&Netns::open(sandbox)?);
    let Some(file) = starting.map(|found| found.docker_hosts_file()) else {
        return Ok(());
    };
    hosts_file::rewrite_addresses(&file, &pairs).or_file_error("change", &file)
}

/// The steps that make `own` the first address of its family on a link. With `stays`, Docker's follows it.
fn address_swap_steps(dev: &IfName, dockers: IpNetwork, own: IpNetwork, stays: bool) -> Vec<Step> {
    let add = |ip| Step::new_add_address(NetnsSide::Target, dev, ip);
    let del = |ip| Step::new_delete_address(NetnsSide::Target, dev, ip);
    if own.is_ipv6() {
        return vec![add(own), del(dockers)];
    }
    // A link loses its routes with its last address, and a second address of a subnet with the first.
    let interim = IpNetwork::from(own.ip());
    let mut steps = vec![add(interim), del(dockers), add(own), del(interim)];
    steps.extend(stays.then(|| add(dockers)));
    steps
}
