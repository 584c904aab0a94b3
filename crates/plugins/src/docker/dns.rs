//! Makes a container on a Docker network with netpipe's driver use netpipe's DNS server.
//!
//! A network driver cannot set a DNS server, and Docker points each container at its embedded
//! server, `127.0.0.11`. So netpipe's server, a separate process, answers at that address inside the
//! container, and forwards unknown names to Docker's. If the kernel does not allow this, netpipe
//! lists itself first in the container's `resolv.conf` instead.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use ipnetwork::IpNetwork;

use super::{DockerDriver, records};
use netpipe_base::{Result, ResultExt as _};
use netpipe_containers::Container;
use netpipe_containers::network_settings::ContainerEndpoint;
use netpipe_containers::{StartingContainer, runc_init};
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_exec::dns::hosts_file;
use netpipe_exec::dns::resolv_conf::{NetpipeNameserver, ResolvConf};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_host::dns::server::{
    find_usable_netpipe_nameserver, is_disabled_by_label, is_dns_enabled_on_host, needs_netpipe_dns,
};
use netpipe_host::dns::{bypass_guard, server};
use netpipe_registry::record::{AttachmentRecord, ContainerDnsSettings};
use netpipe_spec::{NetworkSpec, Target, labels};
use netpipe_sys::netns::Netns;

/// Sets up a container's DNS during Docker's last call before the container's process starts.
///
/// Docker keeps the container locked meanwhile, so it cannot be inspected, and is identified by its
/// process instead. If that fails, `refresh_container_nameserver` does the setup a moment later.
pub fn set_up_container_dns_after_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let netns = Netns::open(sandbox)?;
    // The container stays `None` if it cannot be identified, or has opted out of netpipe's DNS.
    let mut container_using_netpipe_dns = None;
    if let Some(starting) = StartingContainer::find_by_netns_or_none(&netns) {
        fix_mapped_ipv4_in_hosts_file(ctx, record, &starting.docker_hosts_file());
        // A label can ask for access to netpipe's discovery API. `wait` blocks until the handler
        // for that has been set.
        if labels::requests_discovery_api_access(&starting.container.labels) {
            driver.serve_discovery_client.wait()(&starting.container, sandbox);
        }
        if uses_netpipe_dns(ctx, record, &starting.container) {
            container_using_netpipe_dns = Some(starting.container);
        }
    }

    // Save the link's record and DNS settings under the endpoint's ID, which the request below
    // names.
    let endpoint = records::endpoint_id_of_attachment(record);
    let dns_settings = container_using_netpipe_dns.as_ref().map(initial_dns_settings);
    driver.sandboxes.write_attachment(endpoint, record, dns_settings);

    let lacks_own_servers = |container: &Container| container.dns.is_empty();
    if !record.network_dns_servers().is_empty()
        && container_using_netpipe_dns.as_ref().is_some_and(lacks_own_servers)
        && !is_dns_enabled_on_host(ctx)
    {
        let reason = "a Docker network needs netpipe's server for that, which is off";
        netpipe_attach::change::network_dns::warn_of_ignored_servers(ctx, record, reason);
    }

    let request = DnsControlRequest::Endpoint(endpoint.into());
    let Some(container_using_netpipe_dns) =
        container_using_netpipe_dns.filter(|_| is_dns_enabled_on_host(ctx))
    else {
        // The container does not use netpipe's DNS server, or could not be identified. So only tell
        // the server about the endpoint, without waiting for a reply.
        agent::send_dns_control_request_no_wait(&ctx.state_dir, &request);
        return Ok(());
    };

    let cookie = netns.cookie()?;
    // With `Done` or `Pending`, netpipe's server answers at Docker's address now or later.
    if start_dns_or_block_docker_dns(ctx, &request, cookie, sandbox) != DnsTakeover::Impossible {
        return Ok(());
    }
    // netpipe's server runs, but cannot answer at Docker's address in this container. Docker's
    // server has to keep working, and `resolv.conf` is the only way left.
    FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).unblock_docker_dns(cookie);
    put_netpipe_first_in_resolv_conf(ctx, record, &container_using_netpipe_dns, &netns)
}

pub(super) fn collect_container_names_and_servers(
    container: &Container,
    endpoint: &ContainerEndpoint,
) -> ContainerDnsSettings {
    let mut names: Vec<_> =
        [container.id.get(..runc_init::SHORT_ID_LEN), container.hostname.as_deref()]
            .into_iter()
            .filter_map(|name| name?.parse().ok())
            .collect();
    names.dedup();
    // The name of the Compose service counts only if Compose has made it an alias in this network.
    let service = container.labels.get(labels::COMPOSE_SERVICE_LABEL);
    let service = service.filter(|name| endpoint.aliases.contains(name));

    ContainerDnsSettings {
        names,
        service: service.and_then(|name| name.parse().ok()),
        compose: labels::compose_project_and_service(&container.labels),
        servers: container.dns.clone(),
        refused: is_disabled_by_label(&container.labels),
        priority: endpoint.priority,
        process: None,
    }
}

fn is_server_in_attached_subnet(record: &AttachmentRecord, server: IpAddr) -> bool {
    record.static_and_leased_addresses().iter().any(|address| address.contains(server))
}

/// Returns whether the interface is a Docker endpoint that can query netpipe's DNS server at its
/// gateway.
///
/// An endpoint in a VLAN without a netpipe router cannot, because another container may have the
/// same address.
fn can_query_gateway_dns(record: &AttachmentRecord) -> bool {
    record.is_docker_endpoint() && (record.vlan.is_none() || record.tenant.is_some())
}

/// Blocks Docker's embedded DNS server if the container could use it to bypass its restrictions.
///
/// The restrictions are its outbound access list and its exit. This runs at `Join`, where an error
/// still stops the container's start.
pub fn block_embedded_dns_if_needed(
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    sandbox: &str,
) -> Result<()> {
    // Only a link into a tenant can have such restrictions.
    if record.tenant_port_name().is_none() {
        return Ok(());
    }
    // Before Docker 28, a starting container has no namespace yet. The agent then blocks the DNS
    // server when it repairs the container after its start.
    let Ok(netns) = Netns::open(sandbox.as_ref()) else {
        return Ok(());
    };

    bypass_guard::block_docker_dns_for_new_link(record, network, &netns)
}

/// Returns whether the container gets netpipe's DNS server. A label can opt out, unless the
/// container's link needs that server.
fn uses_netpipe_dns(ctx: &Context, record: &AttachmentRecord, container: &Container) -> bool {
    !is_disabled_by_label(&container.labels) || needs_netpipe_dns(ctx, record)
}

fn initial_dns_settings(container: &Container) -> ContainerDnsSettings {
    ContainerDnsSettings {
        servers: container.dns.clone(),
        compose: labels::compose_project_and_service(&container.labels),
        ..ContainerDnsSettings::default()
    }
}

/// Lists netpipe's server first in a starting container's resolv.conf, if netpipe provides the
/// network's gateway and the user chose no DNS servers.
fn put_netpipe_first_in_resolv_conf(
    ctx: &Context,
    record: &AttachmentRecord,
    container: &Container,
    netns: &Netns,
) -> Result<()> {
    if server::find_managed_network(ctx, record).is_none() || !container.dns.is_empty() {
        return Ok(());
    }
    let Some(file) = &container.resolv_conf else {
        return Ok(());
    };

    edit_resolv_conf(file, |conf| {
        // Edit only a file that still has just Docker's server, and no line of netpipe's.
        if conf.has_only_docker_nameserver() && conf.netpipe_server.is_none() {
            set_netpipe_nameserver(
                conf,
                server::find_server_answering_in_netns(ctx, record, netns),
            );
        }
    })
}

fn set_netpipe_nameserver(conf: &mut ResolvConf, server: Option<IpAddr>) {
    conf.netpipe_server = server.map(|server| NetpipeNameserver { server, process: None });
}

/// Whether netpipe's DNS server answers in a container at the address of Docker's embedded server.
#[derive(PartialEq, Eq)]
enum DnsTakeover {
    Done,
    /// netpipe's server cannot be reached. Docker's is blocked until netpipe's starts.
    Pending,
    /// netpipe's server does not answer there, so only resolv.conf can point to it.
    Impossible,
}

/// Asks netpipe's DNS server to answer inside a container, and blocks Docker's server if netpipe's
/// cannot be reached. `netns_cookie` and `sandbox` identify the container's network namespace.
fn start_dns_or_block_docker_dns(
    ctx: &Context,
    request: &DnsControlRequest,
    netns_cookie: u64,
    sandbox: &Path,
) -> DnsTakeover {
    let answers_inside: Option<bool> =
        agent::call_dns_control_socket_with_retries(&ctx.state_dir, request);
    match answers_inside {
        Some(true) => DnsTakeover::Done,
        Some(false) => DnsTakeover::Impossible,
        None => {
            FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).block_docker_dns(netns_cookie, sandbox);
            DnsTakeover::Pending
        }
    }
}

/// Rewrites IPv4-mapped addresses in the container's `/etc/hosts`.
///
/// Docker 28 writes an address from an external IPAM driver as `::ffff:10.0.0.5`
/// (`getEtcHostsAddrs` in libnetwork/endpoint.go). `hostname -i` then prints that form, which few
/// programs can use.
fn fix_mapped_ipv4_in_hosts_file(ctx: &Context, record: &AttachmentRecord, file: &Path) {
    let mapped_and_plain = |address: &IpNetwork| match address.ip() {
        IpAddr::V4(ip) => Some((ip.to_ipv6_mapped().into(), address.ip())),
        IpAddr::V6(_) => None,
    };
    let replacements = Vec::from_iter(record.addresses.iter().filter_map(mapped_and_plain));

    match hosts_file::rewrite_addresses(file, &replacements) {
        Err(error) if !is_missing_or_invalid_file(&error) => {
            ctx.warn(format!("cannot change `{}`: {error}", file.display()));
        }
        _ => {}
    }
}

/// Returns whether the error means that the container was removed, or has replaced the file with
/// its own content.
fn is_missing_or_invalid_file(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
}

/// Updates a running container's DNS after its networks change.
///
/// netpipe prefers to answer at the address of Docker's embedded server. Where that fails, it lists
/// its own server first in resolv.conf. It chooses that server again when the container gains a
/// link, or loses the link to the listed server.
pub fn refresh_container_nameserver(
    ctx: &Context,
    container_id_or_name: &str,
    has_new_link: bool,
) -> Result<()> {
    if !is_dns_enabled_on_host(ctx) {
        return Ok(());
    }

    let container =
        ctx.connect_engine()?.inspect_container(container_id_or_name, &ctx.interrupt)?;
    if is_disabled_by_label(&container.labels) {
        return Ok(());
    }

    let records = ctx.registry()?.attachments_of_target(&Target::Container(container.name))?;
    // The links share one namespace, so it is enough if netpipe's server takes over Docker's DNS
    // address through any of them.
    let takes_over_docker_dns =
        records.iter().any(|record| take_over_docker_dns(ctx, record) != DnsTakeover::Impossible);

    if !container.dns.is_empty() {
        return Ok(());
    }
    let Some(file) = container.resolv_conf else {
        return Ok(());
    };

    edit_resolv_conf(&file, |conf| {
        if takes_over_docker_dns {
            // netpipe's line is not needed now. But keep a line with a PID, written for a CDI device
            // or by `netpipe attach`: netpipe finds the container through that PID.
            conf.netpipe_server.take_if(|listed| listed.process.is_none());
        } else if needs_new_nameserver(conf, &records, has_new_link) {
            set_netpipe_nameserver(conf, find_gateway_nameserver(ctx, &records));
        }
    })
}

fn take_over_docker_dns(ctx: &Context, record: &AttachmentRecord) -> DnsTakeover {
    let cookie = record.netns_cookie;
    let sandbox = record.sandbox.as_ref().and_then(Target::netns_path).unwrap_or_default();
    start_dns_or_block_docker_dns(ctx, &DnsControlRequest::Follow(cookie), cookie, &sandbox)
}

/// Returns whether netpipe's server has to be chosen again: the listed one is in none of the
/// container's subnets, or none is listed and the container has gained a link.
fn needs_new_nameserver(
    conf: &ResolvConf,
    records: &[AttachmentRecord],
    has_new_link: bool,
) -> bool {
    // A file that lists other servers than Docker's is left alone.
    if !conf.has_only_docker_nameserver() {
        return false;
    }
    match &conf.netpipe_server {
        Some(listed) => {
            !records.iter().any(|record| is_server_in_attached_subnet(record, listed.server))
        }
        None => has_new_link,
    }
}

fn find_gateway_nameserver(ctx: &Context, records: &[AttachmentRecord]) -> Option<IpAddr> {
    records
        .iter()
        .filter(|record| can_query_gateway_dns(record))
        .find_map(|record| find_usable_netpipe_nameserver(ctx, record))
}

/// Edits a container's resolv.conf. Succeeds without a change if the container was removed, or has
/// replaced the file with invalid content.
fn edit_resolv_conf(file: &Path, edit: impl FnOnce(&mut ResolvConf)) -> Result<()> {
    match ResolvConf::edit_file(file, edit) {
        Err(error) if is_missing_or_invalid_file(&error) => Ok(()),
        result => result.or_file_error("change", file),
    }
}
