//! DNS for containers on Docker networks that netpipe drives. A network driver cannot set a DNS server, and
//! Docker embeds its own in each container. netpipe therefore answers at that server's address, and forwards
//! unknown names to it. Where the kernel does not allow that, netpipe lists itself first in resolv.conf.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use ipnetwork::IpNetwork;

use super::{Driver, records};
use netpipe_base::{Context as _, Result};
use netpipe_containers::Container;
use netpipe_containers::connected::Endpoint;
use netpipe_containers::{Starting, created};
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsRequest};
use netpipe_exec::dns::hosts_file;
use netpipe_exec::dns::resolver::{Listed, ResolvConf};
use netpipe_host::dns::fallback::Fallbacks;
use netpipe_host::dns::server::{is_refused, needs_netpipe_dns, server_for, serves_dns};
use netpipe_host::dns::{guard, server};
use netpipe_registry::record::{AttachmentRecord, ContainerDns};
use netpipe_spec::{NetworkSpec, Target, labels};
use netpipe_sys::netns::Netns;

/// What the record of a running container's link says about its DNS.
pub(super) fn settings(found: &Container, link: &Endpoint) -> ContainerDns {
    let names = [found.id.get(..created::SHORT), found.hostname.as_deref()].into_iter();
    let mut names: Vec<_> = names.filter_map(|name| name?.parse().ok()).collect();
    names.dedup();
    let service = found.labels.get(labels::COMPOSE_SERVICE);
    let service = service.filter(|name| link.aliases.contains(name));
    ContainerDns {
        names,
        service: service.and_then(|name| name.parse().ok()),
        compose: labels::compose_names(&found.labels),
        servers: found.dns.clone(),
        refused: is_refused(&found.labels),
        priority: link.priority,
        process: None,
    }
}

/// Whether a server is in a subnet of an attachment.
fn is_near(record: &AttachmentRecord, server: IpAddr) -> bool {
    let own = record.own_addresses();
    own.iter().any(|own| own.contains(server))
}

/// Whether an attachment is of a Docker network, and can ask netpipe at a gateway. In a VLAN without a
/// router of netpipe's, another container may have the same address.
fn can_ask(record: &AttachmentRecord) -> bool {
    record.is_dockers() && (record.vlan.is_none() || record.tenant.is_some())
}

/// Closes Docker's server at `Join`, where an error still stops the container, if the link's list or exit needs that.
pub fn guard(
    ctx: &Context,
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    sandbox: &str,
) -> Result<()> {
    // Before Docker 28, a starting container has no namespace yet, and the repair after its start does this.
    let netns = record
        .port_in_tenant()
        .and_then(|_| Netns::open(sandbox.as_ref()).ok());
    let Some(netns) = netns else { return Ok(()) };
    // The labels have been recorded since the caller has read the record.
    let now = ctx.registry()?.attachment(&record.owner)?;
    guard::prepare(now.as_ref().unwrap_or(record), network, &netns)
}

/// Gives a container its names in Docker's last call before the first instruction. Docker keeps the container
/// locked meanwhile, so it cannot be asked. If this finds no container, [`follow`] comes a moment later.
pub fn has_joined(
    driver: &Driver,
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Path,
) -> Result<()> {
    let netns = Netns::open(sandbox)?;
    let starting = Starting::in_namespace(&netns);
    if let Some(found) = &starting {
        unmap_own_addresses(ctx, record, &found.dockers_hosts_file());
        if labels::asks_for_discovery(&found.container.labels) {
            driver.serve_asker.wait()(&found.container, sandbox);
        }
    }
    let starting = starting.map(|found| found.container);
    let starting =
        starting.filter(|found| !is_refused(&found.labels) || needs_netpipe_dns(ctx, record));
    let dns = starting.as_ref().map(|found| ContainerDns {
        servers: found.dns.clone(),
        compose: labels::compose_names(&found.labels),
        ..ContainerDns::default()
    });
    let endpoint = records::endpoint_id(record);
    driver.sandboxes.connect(endpoint, record, dns);
    let request = DnsRequest::Endpoint(endpoint.into());
    if starting.is_none() || !serves_dns(ctx) {
        agent::tell_dns(&ctx.state_dir, &request);
        return Ok(());
    }
    let cookie = netns.cookie()?;
    if is_answered_inside(ctx, &request, cookie, sandbox) {
        return Ok(());
    }
    Fallbacks::of(&ctx.state_dir).open_docker(cookie);
    if server::served(ctx, record).is_none() {
        return Ok(());
    }
    let Some(file) = starting.and_then(|found| found.resolv_conf.filter(|_| found.dns.is_empty()))
    else {
        return Ok(());
    };
    edit(&file, |conf| {
        if conf.has_only_dockers() && conf.listed.is_none() {
            let (server, process) = (server::server_in(ctx, record, &netns), None);
            conf.listed = server.map(|server| Listed { server, process });
        }
    })
}

/// Whether netpipe's server answers in a container, or will once it runs again.
fn is_answered_inside(ctx: &Context, request: &DnsRequest, cookie: u64, sandbox: &Path) -> bool {
    agent::insist_on_dns(&ctx.state_dir, request).unwrap_or_else(|| {
        Fallbacks::of(&ctx.state_dir).hold_queries(cookie, sandbox);
        true
    })
}

/// Docker 28 writes an address from another allocator into /etc/hosts as `::ffff:10.0.0.5` (`getEtcHostsAddrs` in
/// libnetwork/endpoint.go). `hostname -i` then prints that, and few programs can use it.
fn unmap_own_addresses(ctx: &Context, record: &AttachmentRecord, file: &Path) {
    let pair = |own: &IpNetwork| match own.ip() {
        IpAddr::V4(ip) => Some((ip.to_ipv6_mapped().into(), own.ip())),
        IpAddr::V6(_) => None,
    };
    let pairs = Vec::from_iter(record.addresses.iter().filter_map(pair));
    match hosts_file::replace(file, &pairs) {
        Err(error) if !is_gone(&error) => {
            ctx.warn(format!("cannot change `{}`: {error}", file.display()));
        }
        _ => {}
    }
}

/// Whether the container has gone, or has made the file its own.
fn is_gone(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
}

/// Follows a change of a running container's networks. If netpipe cannot answer inside the container, it stays
/// first in resolv.conf while one of the networks reaches it. Reachability is tested when the container gains a
/// link or loses the one in use.
pub fn follow(ctx: &Context, container: &str, has_new_link: bool) -> Result<()> {
    if !serves_dns(ctx) {
        return Ok(());
    }
    let found = ctx.engine()?.inspect(container, &ctx.interrupt)?;
    if is_refused(&found.labels) {
        return Ok(());
    }
    let records = ctx.registry()?.of_target(&Target::Container(found.name))?;
    let is_inside = |record: &AttachmentRecord| {
        let (cookie, sandbox) = (
            record.netns_cookie,
            record.sandbox.as_ref().and_then(Target::path),
        );
        is_answered_inside(
            ctx,
            &DnsRequest::Follow(cookie),
            cookie,
            &sandbox.unwrap_or_default(),
        )
    };
    let is_inside = records.iter().any(is_inside);
    let Some(file) = found.resolv_conf.filter(|_| found.dns.is_empty()) else {
        return Ok(());
    };
    let is_reached = |now: &Listed| records.iter().any(|record| is_near(record, now.server));
    let choose = |conf: &mut ResolvConf| {
        let stays = conf.listed.as_ref().map_or(!has_new_link, is_reached);
        if is_inside {
            // A line with a process is that of a device or of `attach`, and leads netpipe to the container.
            conf.listed.take_if(|listed| listed.process.is_none());
        } else if conf.has_only_dockers() && !stays {
            let mut own = records.iter().filter(|record| can_ask(record));
            let server = own.find_map(|record| server_for(ctx, record));
            let process = None;
            conf.listed = server.map(|server| Listed { server, process });
        }
    };
    edit(&file, choose)
}

fn edit(file: &Path, edit: impl FnOnce(&mut ResolvConf)) -> Result<()> {
    match ResolvConf::edit(file, edit) {
        Err(error) if is_gone(&error) => Ok(()),
        done => done.or_cannot("change", file),
    }
}
