//! DNS for containers on Docker networks that netpipe drives. A network driver cannot set a DNS server, and
//! Docker embeds its own in each container. netpipe therefore answers at that server's address, and forwards
//! unknown names to it. Where the kernel does not allow that, netpipe lists itself first in resolv.conf.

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

/// What the record of a running container's link says about its DNS.
pub(super) fn collect_container_names_and_servers(
    found: &Container,
    link: &ContainerEndpoint,
) -> ContainerDnsNamesAndServers {
    let names = [
        found.id.get(..runc_init::SHORT_ID_LEN),
        found.hostname.as_deref(),
    ]
    .into_iter();
    let mut names: Vec<_> = names.filter_map(|name| name?.parse().ok()).collect();
    names.dedup();
    let service = found.labels.get(labels::COMPOSE_SERVICE_LABEL);
    let service = service.filter(|name| link.aliases.contains(name));
    ContainerDnsNamesAndServers {
        names,
        service: service.and_then(|name| name.parse().ok()),
        compose: labels::compose_project_and_service(&found.labels),
        servers: found.dns.clone(),
        refused: is_disabled_by_label(&found.labels),
        priority: link.priority,
        process: None,
    }
}

/// Whether a server is in a subnet of an attachment.
fn is_server_in_attached_subnet(record: &AttachmentRecord, server: IpAddr) -> bool {
    let own = record.static_and_leased_addresses();
    own.iter().any(|own| own.contains(server))
}

/// Whether an attachment is of a Docker network, and can ask netpipe at a gateway. In a VLAN without a
/// router of netpipe's, another container may have the same address.
fn can_query_gateway_dns(record: &AttachmentRecord) -> bool {
    record.is_docker_endpoint() && (record.vlan.is_none() || record.tenant.is_some())
}

/// Closes Docker's server at `Join`, where an error still stops the container, if the link's list or exit needs that.
pub fn block_embedded_dns_if_needed(
    ctx: &Context,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    sandbox: &str,
) -> Result<()> {
    // Before Docker 28, a starting container has no namespace yet, and the repair after its start does this.
    let netns = record
        .tenant_port_name()
        .and_then(|_| Netns::open(sandbox.as_ref()).ok());
    let Some(netns) = netns else { return Ok(()) };
    // The labels have been recorded since the caller has read the record.
    let now = ctx.registry()?.attachment(&record.owner)?;
    bypass_guard::block_docker_dns_for_new_link(now.as_ref().unwrap_or(record), network, &netns)
}

/// Gives a container its names in Docker's last call before the first instruction. Docker keeps the container
/// locked meanwhile, so it cannot be asked. If this finds no container, [`refresh_container_nameserver`] comes a moment
/// later.
pub fn set_up_after_join(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let netns = Netns::open(sandbox)?;
    let starting = StartingContainer::find_by_netns_or_none(&netns);
    if let Some(found) = &starting {
        fix_mapped_ipv4_in_hosts_file(ctx, record, &found.docker_hosts_file());
        if labels::requests_discovery_api_access(&found.container.labels) {
            driver.serve_asker.wait()(&found.container, sandbox);
        }
    }
    let starting = starting.map(|found| found.container);
    let starting = starting
        .filter(|found| !is_disabled_by_label(&found.labels) || needs_netpipe_dns(ctx, record));
    let dns = starting.as_ref().map(|found| ContainerDnsNamesAndServers {
        servers: found.dns.clone(),
        compose: labels::compose_project_and_service(&found.labels),
        ..ContainerDnsNamesAndServers::default()
    });
    let endpoint = records::endpoint_id_of_attachment(record);
    driver.sandboxes.write_attachment(endpoint, record, dns);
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
    if server::find_managed_network(ctx, record).is_none() {
        return Ok(());
    }
    let Some(file) = starting.and_then(|found| found.resolv_conf.filter(|_| found.dns.is_empty()))
    else {
        return Ok(());
    };
    edit_resolv_conf(&file, |conf| {
        if conf.has_only_docker_nameserver() && conf.listed.is_none() {
            let server = server::find_server_answering_in_netns(ctx, record, &netns);
            let process = None;
            conf.listed = server.map(|server| NetpipeNameserver { server, process });
        }
    })
}

/// Whether netpipe's server answers in a container, or will once it runs again.
fn start_dns_or_block_docker_dns(
    ctx: &Context,
    request: &DnsControlRequest,
    cookie: u64,
    sandbox: &Path,
) -> bool {
    agent::call_dns_server_with_retries(&ctx.state_dir, request).unwrap_or_else(|| {
        FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).block_docker_dns(cookie, sandbox);
        true
    })
}

/// Docker 28 writes an address from another allocator into /etc/hosts as `::ffff:10.0.0.5` (`getEtcHostsAddrs` in
/// libnetwork/endpoint.go). `hostname -i` then prints that, and few programs can use it.
fn fix_mapped_ipv4_in_hosts_file(ctx: &Context, record: &AttachmentRecord, file: &Path) {
    let pair = |own: &IpNetwork| match own.ip() {
        IpAddr::V4(ip) => Some((ip.to_ipv6_mapped().into(), own.ip())),
        IpAddr::V6(_) => None,
    };
    let pairs = Vec::from_iter(record.addresses.iter().filter_map(pair));
    match hosts_file::rewrite_addresses(file, &pairs) {
        Err(error) if !is_missing_or_invalid_file(&error) => {
            ctx.warn(format!("cannot change `{}`: {error}", file.display()));
        }
        _ => {}
    }
}

/// Whether the container has gone, or has made the file its own.
fn is_missing_or_invalid_file(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
}

/// Follows a change of a running container's networks. If netpipe cannot answer inside the container, it stays
/// first in resolv.conf while one of the networks reaches it. Reachability is tested when the container gains a
/// link or loses the one in use.
pub fn refresh_container_nameserver(
    ctx: &Context,
    container: &str,
    has_new_link: bool,
) -> Result<()> {
    if !is_dns_enabled_on_host(ctx) {
        return Ok(());
    }
    let found = ctx
        .connect_engine()?
        .inspect_container(container, &ctx.interrupt)?;
    if is_disabled_by_label(&found.labels) {
        return Ok(());
    }
    let records = ctx
        .registry()?
        .attachments_of_target(&Target::Container(found.name))?;
    let is_inside = |record: &AttachmentRecord| {
        let cookie = record.netns_cookie;
        let sandbox = record.sandbox.as_ref().and_then(Target::netns_path);
        start_dns_or_block_docker_dns(
            ctx,
            &DnsControlRequest::Follow(cookie),
            cookie,
            &sandbox.unwrap_or_default(),
        )
    };
    let is_inside = records.iter().any(is_inside);
    let Some(file) = found.resolv_conf.filter(|_| found.dns.is_empty()) else {
        return Ok(());
    };
    let is_reached = |now: &NetpipeNameserver| {
        records
            .iter()
            .any(|record| is_server_in_attached_subnet(record, now.server))
    };
    let choose = |conf: &mut ResolvConf| {
        let stays = conf.listed.as_ref().map_or(!has_new_link, is_reached);
        if is_inside {
            // A line with a process is that of a device or of `attach`, and leads netpipe to the container.
            conf.listed.take_if(|listed| listed.process.is_none());
        } else if conf.has_only_docker_nameserver() && !stays {
            let mut own = records
                .iter()
                .filter(|record| can_query_gateway_dns(record));
            let server = own.find_map(|record| find_usable_netpipe_nameserver(ctx, record));
            let process = None;
            conf.listed = server.map(|server| NetpipeNameserver { server, process });
        }
    };
    edit_resolv_conf(&file, choose)
}

fn edit_resolv_conf(file: &Path, edit: impl FnOnce(&mut ResolvConf)) -> Result<()> {
    match ResolvConf::edit_file(file, edit) {
        Err(error) if is_missing_or_invalid_file(&error) => Ok(()),
        done => done.or_file_error("change", file),
    }
}
