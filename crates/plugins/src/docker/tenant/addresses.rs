//! Chooses a container's addresses in a tenant's network, when the Docker network does not use
//! netpipe's IPAM driver.
//!
//! Docker's default IPAM driver knows only its own host, so two hosts would give out the same
//! address, and a network driver cannot change that choice. netpipe keeps Docker's address only if
//! it is free in the tenant's network. Otherwise it records another, and swaps the two inside the
//! container before the container's process starts.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;

use super::super::{DockerDriver, ifname, pool};
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_containers::StartingContainer;
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_exec::dns::hosts_file;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::pool::AddressPool;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkName, NetworkSpec, subnets_overlap};
use netpipe_sys::netns::Netns;
use netpipe_tenants::services::allocate::retry_after_reclaiming_addresses;

/// Chooses a container's addresses, preferring those that Docker `offered`.
///
/// An offered address of a family that the network lacks is skipped. If the network is full, the
/// addresses of unused services are freed (`with_gc`). `conflicts` counts the earlier attempts that
/// lost their address to another container.
pub fn pick_offered_or_free_ips_with_gc(
    driver: &DockerDriver,
    ctx: &Context,
    name: &NetworkName,
    spec: &NetworkSpec,
    offered: &[IpNetwork],
    conflicts: u32,
) -> Result<Vec<IpNetwork>> {
    let registry = ctx.registry()?;
    let mut chosen = Vec::new();
    for offered_address in offered {
        let ip = offered_address.ip();
        let containing_subnet = spec.subnets.iter().find(|subnet| subnet.contains(ip));
        let same_family_subnet =
            spec.subnets.iter().find(|subnet| subnet.is_ipv4() == ip.is_ipv4());
        let Some(subnet) = containing_subnet.or(same_family_subnet) else {
            continue;
        };

        let is_in_network = containing_subnet.is_some();
        if is_in_network {
            if !pool::is_gateway_or_excluded(spec, ip) && !registry.is_address_used(name, ip)? {
                if let Ok(address) = IpNetwork::new(ip, subnet.prefix()) {
                    chosen.push(address);
                }
                continue;
            }
            reject_replacing_static_ip(driver, ctx, name, ip)?;
        }

        // If Docker allocates from the same subnet, netpipe takes addresses from the top, and
        // leaves the low ones to each host's Docker and to static addresses. It does the same after
        // its database was restored from a backup, because it may not yet know which low addresses
        // other hosts use.
        let from_top = is_in_network || ctx.records.is_awaiting_hosts_after_restore()?;
        let single_subnet_spec = NetworkSpec { subnets: vec![*subnet], ..spec.clone() };
        let also_used = [];
        let pool =
            AddressPool { from_top, ..AddressPool::new(name, &single_subnet_spec, &also_used) };

        let kept_services = [];
        let find_free = || pool.choose_one_free_ip_per_subnet(&registry, conflicts);
        chosen.extend(retry_after_reclaiming_addresses(ctx, name, &kept_services, find_free)?);
    }
    Ok(chosen)
}

/// Fails if a container has requested `ip`, which is in use, as its static address. netpipe must
/// not silently replace such an address.
fn reject_replacing_static_ip(
    driver: &DockerDriver,
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
) -> Result<()> {
    if !is_requested_static_ip(driver, ctx, name, ip) {
        return Ok(());
    }
    let hint = format!("see `{}`, and specify another address", command!("netpipe ip list", name));
    Err(Error::conflict(format!("{ip} is in use in network `{name}`")).with_hint(hint))
}

/// Returns one wildcard address per address family of the network. Used in place of Docker's
/// offered addresses, they leave the choice to netpipe.
pub fn wildcard_address_per_family(spec: &NetworkSpec) -> Vec<IpNetwork> {
    [IpAddr::from(std::net::Ipv4Addr::UNSPECIFIED), IpAddr::from(std::net::Ipv6Addr::UNSPECIFIED)]
        .into_iter()
        .filter(|ip| spec.subnets.iter().any(|subnet| subnet.is_ipv4() == ip.is_ipv4()))
        .flat_map(|ip| IpNetwork::new(ip, 0))
        .collect()
}

/// Returns whether a container has requested `ip` as its static address. Returns false if Docker
/// cannot be queried, as during its start.
fn is_requested_static_ip(
    driver: &DockerDriver,
    ctx: &Context,
    name: &NetworkName,
    ip: IpAddr,
) -> bool {
    if !driver.api_responds.load(Ordering::Relaxed) {
        return false;
    }
    let Ok(mut engine) = ctx.connect_engine() else {
        return false;
    };
    let static_ips = engine.list_static_addresses(name, &ctx.interrupt);
    static_ips.is_some_and(|ips| ips.contains(&ip))
}

/// Returns Docker's IPv4 address if the container can keep it as a second address, so that the
/// address shown by Docker's API works on this host.
///
/// That requires a routed network, and an address outside the tenant's subnets. An IPv6 address is
/// never kept, because the kernel could choose it as the source for other hosts.
pub fn docker_address_to_keep(
    ctx: &Context,
    spec: &NetworkSpec,
    offered: &[IpNetwork],
) -> Result<Option<IpNetwork>> {
    // A `layer2` network is one Ethernet segment, so the router does not route to each container.
    if !spec.is_routed() || spec.layer2 {
        return Ok(None);
    }
    // A prefix length of 0 marks a wildcard, which is no address of Docker's.
    let Some(docker_ip) = offered.iter().find(|ip| ip.is_ipv4() && ip.prefix() > 0) else {
        return Ok(None);
    };

    let subnets = super::list_tenant_subnets(ctx, spec)?;
    let overlaps_tenant = subnets.iter().any(|subnet| subnets_overlap(*subnet, *docker_ip));
    Ok((!overlaps_tenant).then_some(*docker_ip))
}

pub fn replace_docker_ips_with_recorded(
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let resolved_target = ifname::resolve_sandbox_target(&sandbox.to_string_lossy())?;
    let no_sysctls = |_: &netpipe_lookup::NetnsSnapshot| Vec::new();
    let mut open_target = OpenTarget::open(ctx, &resolved_target, no_sysctls)?;
    let Some(link) = open_target.netns_state.link_by_mac(record.mac) else {
        return Ok(());
    };
    let link_ips: Vec<_> = open_target
        .netns_state
        .addresses
        .iter()
        .filter(|address| address.link == link.index && !address.link_scope)
        .map(|address| address.ip)
        .collect();
    let dev = link.name.parse()?;
    let local_address = record.engine_local_address();

    let mut steps = Vec::new();
    let mut replacements = Vec::new();
    for recorded_ip in &record.addresses {
        if link_ips.contains(recorded_ip) {
            continue;
        }
        let Some(&docker_ip) = link_ips.iter().find(|ip| ip.is_ipv4() == recorded_ip.is_ipv4())
        else {
            continue;
        };
        let keep_docker_ip = local_address == Some(docker_ip);
        steps.extend(address_swap_steps(&dev, docker_ip, *recorded_ip, keep_docker_ip));
        replacements.push((docker_ip.ip(), recorded_ip.ip()));
    }
    if steps.is_empty() {
        return Ok(());
    }

    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))?;
    rewrite_hosts_file(sandbox, &replacements)
}

/// Rewrites the `/etc/hosts` of the container whose network namespace is at `sandbox`. Each pair in
/// `replacements` is an old address and its new address.
fn rewrite_hosts_file(sandbox: &Path, replacements: &[(IpAddr, IpAddr)]) -> Result<()> {
    let Some(starting) = StartingContainer::find_by_netns_or_none(&Netns::open(sandbox)?) else {
        return Ok(());
    };
    let file = starting.docker_hosts_file();
    hosts_file::rewrite_addresses(&file, replacements).or_file_error("change", &file)
}

/// Returns the steps that replace `docker_ip` with `new_ip` as the link's first address of its
/// family. With `keep_docker_ip`, Docker's IPv4 address is added back as the second.
fn address_swap_steps(
    dev: &IfName,
    docker_ip: IpNetwork,
    new_ip: IpNetwork,
    keep_docker_ip: bool,
) -> Vec<Step> {
    let add = |ip| Step::build_add_address_step(NetnsSide::Target, dev, ip);
    let del = |ip| Step::build_delete_address_step(NetnsSide::Target, dev, ip);
    if new_ip.is_ipv6() {
        return vec![add(new_ip), del(docker_ip)];
    }

    // Keep a temporary /32 address during the swap. A link loses its routes when its last address
    // is deleted, and loses a subnet's secondary addresses when the primary address is deleted.
    let interim = IpNetwork::from(new_ip.ip());
    let mut steps = vec![add(interim), del(docker_ip), add(new_ip), del(interim)];
    if keep_docker_ip {
        steps.push(add(docker_ip));
    }
    steps
}
