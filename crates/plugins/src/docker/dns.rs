//! DNS for containers on Docker networks that use netpipe's driver. A network driver cannot set a
//! DNS server, and Docker embeds its own server in each container. netpipe therefore answers at the
//! embedded server's address, and forwards unknown names to that server. If the kernel does not
//! allow this, netpipe lists itself first in resolv.conf.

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
use netpipe_registry::record::{AttachmentRecord, ContainerDnsNamesAndServers};
use netpipe_spec::{NetworkSpec, Target, labels};
use netpipe_sys::netns::Netns;

/// Builds the DNS settings to store in the attachment record of a running container.
pub(super) fn collect_container_names_and_servers(
    container: &Container,
    endpoint: &ContainerEndpoint,
) -> ContainerDnsNamesAndServers {
    let mut names: Vec<_> = [
        container.id.get(..runc_init::SHORT_ID_LEN),
        container.hostname.as_deref(),
    ]
    .into_iter()
    .filter_map(|name| name?.parse().ok())
    .collect();
    names.dedup();
    let service = container.labels.get(labels::COMPOSE_SERVICE_LABEL);
    let service = service.filter(|name| endpoint.aliases.contains(name));

    ContainerDnsNamesAndServers {
        names,
        service: service.and_then(|name| name.parse().ok()),
        compose: labels::compose_project_and_service(&container.labels),
        servers: container.dns.clone(),
        refused: is_disabled_by_label(&container.labels),
        priority: endpoint.priority,
        process: None,
    }
}

/// Returns whether `server` is in one of the attachment's subnets.
fn is_server_in_attached_subnet(record: &AttachmentRecord, server: IpAddr) -> bool {
    record
        .static_and_leased_addresses()
        .iter()
        .any(|address| address.contains(server))
}

/// Returns whether the attachment is a Docker endpoint that can query netpipe's DNS at its gateway.
/// An endpoint in a VLAN without a netpipe router cannot, because another container may have the
/// same address.
fn can_query_gateway_dns(record: &AttachmentRecord) -> bool {
    record.is_docker_endpoint() && (record.vlan.is_none() || record.tenant.is_some())
}

/// Blocks Docker's embedded DNS server if the container could use it to bypass its outbound access
/// list, or its exit (the path that its traffic must take to external networks). Runs at `Join`,
/// where an error still stops the container's start.
pub fn block_embedded_dns_if_needed(
    ctx: &Context,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    sandbox: &str,
) -> Result<()> {
    if record.tenant_port_name().is_none() {
        return Ok(());
    }
    // Before Docker 28, a starting container has no namespace yet. The agent then blocks the DNS
    // server when it repairs the container after its start.
    let Ok(netns) = Netns::open(sandbox.as_ref()) else {
        return Ok(());
    };

    // Re-read the record: the container's labels were stored after the caller read it.
    let current = ctx.registry()?.attachment(&record.owner)?;
    bypass_guard::block_docker_dns_for_new_link(current.as_ref().unwrap_or(record), network, &netns)
}

/// Sets up a container's DNS during Docker's last call before the container's process starts.
/// Docker keeps the container locked meanwhile, so it cannot be inspected. If no container is
/// identified here, [`refresh_container_nameserver`] does the setup a moment later.
pub fn set_up_after_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let netns = Netns::open(sandbox)?;
    let starting = StartingContainer::find_by_netns_or_none(&netns);
    if let Some(starting) = &starting {
        fix_mapped_ipv4_in_hosts_file(ctx, record, &starting.docker_hosts_file());
        if labels::requests_discovery_api_access(&starting.container.labels) {
            driver.serve_discovery_client.wait()(&starting.container, sandbox);
        }
    }

    // Record the container's DNS settings, unless a label disables netpipe's DNS and the attachment
    // can work without it.
    let starting = starting
        .map(|starting| starting.container)
        .filter(|container| {
            !is_disabled_by_label(&container.labels) || needs_netpipe_dns(ctx, record)
        });
    let dns = starting
        .as_ref()
        .map(|container| ContainerDnsNamesAndServers {
            servers: container.dns.clone(),
            compose: labels::compose_project_and_service(&container.labels),
            ..ContainerDnsNamesAndServers::default()
        });
    let endpoint = records::endpoint_id_of_attachment(record);
    driver.sandboxes.write_attachment(endpoint, record, dns);

    // Try to make netpipe's DNS server answer inside the container, at the address of Docker's
    // embedded DNS server.
    let request = DnsControlRequest::Endpoint(endpoint.into());
    if starting.is_none() || !is_dns_enabled_on_host(ctx) {
        agent::connect_and_write_dns_request(&ctx.state_dir, &request);
        return Ok(());
    }

    let cookie = netns.cookie()?;
    if start_dns_or_block_docker_dns(ctx, &request, cookie, sandbox) {
        return Ok(());
    }
    FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).unblock_docker_dns(cookie);

    // Fall back to listing netpipe's server in resolv.conf, unless the user chose DNS servers.
    if server::find_managed_network(ctx, record).is_none() {
        return Ok(());
    }
    let Some(container) = starting.filter(|container| container.dns.is_empty()) else {
        return Ok(());
    };
    let Some(file) = container.resolv_conf else {
        return Ok(());
    };

    edit_resolv_conf(&file, |conf| {
        if conf.has_only_docker_nameserver() && conf.netpipe_server.is_none() {
            let server = server::find_server_answering_in_netns(ctx, record, &netns);
            let process = None;
            conf.netpipe_server = server.map(|server| NetpipeNameserver { server, process });
        }
    })
}

/// Requests that netpipe's DNS server answer inside a container, and returns whether it does. If
/// netpipe's server cannot be reached, blocks Docker's embedded server until netpipe's starts, and
/// returns `true`. `netns_cookie` and `sandbox` identify the container's network namespace.
fn start_dns_or_block_docker_dns(
    ctx: &Context,
    request: &DnsControlRequest,
    netns_cookie: u64,
    sandbox: &Path,
) -> bool {
    if let Some(answers_inside) = agent::call_dns_server_with_retries(&ctx.state_dir, request) {
        return answers_inside;
    }
    FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).block_docker_dns(netns_cookie, sandbox);
    true
}

/// Rewrites IPv4-mapped addresses in the container's /etc/hosts. Docker 28 writes an address from
/// an external IPAM driver as `::ffff:10.0.0.5` (`getEtcHostsAddrs` in libnetwork/endpoint.go).
/// `hostname -i` then prints that form, which few programs can use.
fn fix_mapped_ipv4_in_hosts_file(ctx: &Context, record: &AttachmentRecord, file: &Path) {
    let mapped_and_plain = |address: &IpNetwork| match address.ip() {
        IpAddr::V4(ip) => Some((ip.to_ipv6_mapped().into(), address.ip())),
        IpAddr::V6(_) => None,
    };
    let pairs = Vec::from_iter(record.addresses.iter().filter_map(mapped_and_plain));

    match hosts_file::rewrite_addresses(file, &pairs) {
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
    container: &str,
    has_new_link: bool,
) -> Result<()> {
    if !is_dns_enabled_on_host(ctx) {
        return Ok(());
    }

    let inspected = ctx
        .connect_engine()?
        .inspect_container(container, &ctx.interrupt)?;
    if is_disabled_by_label(&inspected.labels) {
        return Ok(());
    }

    // Try to make netpipe's DNS server answer inside the container, at the address of Docker's
    // embedded DNS server.
    let records = ctx
        .registry()?
        .attachments_of_target(&Target::Container(inspected.name))?;
    let mut answers_inside = false;
    for record in &records {
        let cookie = record.netns_cookie;
        let sandbox = record
            .sandbox
            .as_ref()
            .and_then(Target::netns_path)
            .unwrap_or_default();
        let request = DnsControlRequest::Follow(cookie);
        if start_dns_or_block_docker_dns(ctx, &request, cookie, &sandbox) {
            answers_inside = true;
            break;
        }
    }

    // Leave resolv.conf alone if the user chose DNS servers.
    if !inspected.dns.is_empty() {
        return Ok(());
    }
    let Some(file) = inspected.resolv_conf else {
        return Ok(());
    };

    let is_reachable = |listed: &NetpipeNameserver| {
        records
            .iter()
            .any(|record| is_server_in_attached_subnet(record, listed.server))
    };
    let choose_nameserver = |conf: &mut ResolvConf| {
        let keeps_nameserver = conf
            .netpipe_server
            .as_ref()
            .map_or(!has_new_link, is_reachable);
        if answers_inside {
            // Remove netpipe's line from resolv.conf, unless the line also records a process. Such
            // a line was written for a device or by `attach`, and netpipe needs the process to find
            // the container.
            conf.netpipe_server
                .take_if(|listed| listed.process.is_none());
        } else if conf.has_only_docker_nameserver() && !keeps_nameserver {
            let server = records
                .iter()
                .filter(|record| can_query_gateway_dns(record))
                .find_map(|record| find_usable_netpipe_nameserver(ctx, record));
            let process = None;
            conf.netpipe_server = server.map(|server| NetpipeNameserver { server, process });
        }
    };
    edit_resolv_conf(&file, choose_nameserver)
}

/// Edits a container's resolv.conf. Succeeds without a change if the container was removed, or has
/// replaced the file with invalid content.
fn edit_resolv_conf(file: &Path, edit: impl FnOnce(&mut ResolvConf)) -> Result<()> {
    match ResolvConf::edit_file(file, edit) {
        Err(error) if is_missing_or_invalid_file(&error) => Ok(()),
        result => result.or_file_error("change", file),
    }
}
