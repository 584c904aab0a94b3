//! Keeps netpipe's `nameserver` line in the `resolv.conf` of a running container correct, as the
//! container gains and loses links.
//!
//! netpipe's DNS server answers at the gateway of each managed network, but the engine wrote the
//! file before the link existed. So netpipe edits the engine's file on the host, and lists the
//! gateway first. The line has to change if the gateway does, and has to go with the last link that
//! reaches it, or each lookup would first wait for a timeout.
//!
//! Finding the file takes a request to the engine, unless the record has the path or
//! `described_in`. A link with `at_start` gets its DNS setup from the start hook instead.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use netpipe_base::{ErrorKind, Result};
use netpipe_containers::starting;
use netpipe_context::{Context, agent};
use netpipe_exec::dns::resolv_conf::{NetpipeNameserver, ResolvConf};
use netpipe_host::dns::server::{
    find_usable_netpipe_nameserver, is_disabled_by_label, needs_netpipe_dns,
};
use netpipe_host::dns::{bypass_guard, server};
use netpipe_registry::record::{AttachmentRecord, ContainerDnsSettings};
use netpipe_spec::LinkKind;
use netpipe_tenants::{ConvergeScope, converge};

/// Makes netpipe the first name server of a running container on a managed network, and stores the
/// path of its `resolv.conf` in the record.
///
/// Skips a container that an engine connected, and one for which netpipe's DNS is disabled. A
/// failure only causes a warning.
///
/// In a container with custom DNS servers, netpipe only replaces Docker's embedded server. If the
/// outbound access list needs netpipe's DNS, netpipe becomes the only server, even if its DNS is
/// disabled.
pub(super) fn add_netpipe_nameserver(ctx: &Context, record: &mut AttachmentRecord) {
    // Engines and the OCI hook configure DNS themselves for the containers that they connect.
    let is_connected_by_engine = record.engine_network.is_some() || record.at_start.is_some();
    if !is_connected_by_engine {
        add_nameserver_of_managed_network(ctx, record);
    }
}

/// Gives a running container the DNS server of the tenant that its VLAN has gained, or takes it away
/// after a rollback. The caller holds no lock.
pub(crate) fn update_nameserver_after_tenant_change(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &mut AttachmentRecord,
) {
    if before.tenant == after.tenant || after.engine_network.is_some() {
        return;
    }
    if after.tenant.is_some() {
        add_nameserver_of_managed_network(ctx, after);
        return;
    }

    let Some(file) = find_resolv_conf_path(ctx, before) else {
        return;
    };
    let links =
        ctx.registry().and_then(|registry| registry.attachments_of_target(&after.owner.target));
    let mut links = links.iter().flatten();
    let next_gateway = links.find_map(|record| server::find_attachment_gateway(ctx, record));
    edit_resolv_conf_or_warn(ctx, &file, |conf| {
        if let Some(listed) = conf.netpipe_server
            && list_network_gateways(before).contains(&listed.server)
        {
            conf.netpipe_server = next_gateway.map(|server| NetpipeNameserver { server, ..listed });
        }
    });
    bypass_guard::hide_or_show_resolv_conf_servers(ctx, before);
}

fn add_nameserver_of_managed_network(ctx: &Context, record: &mut AttachmentRecord) {
    if ctx.origin.is_from_engine()
        || record.container.is_none()
        || server::find_managed_network(ctx, record).is_none()
    {
        return;
    }

    // An outbound list that depends on netpipe's DNS server gets it even if netpipe's DNS is
    // disabled on this host.
    let is_only_server = needs_netpipe_dns(ctx, record);
    if !is_only_server && !server::is_dns_enabled_on_host(ctx) {
        return;
    }

    let result = point_container_at_netpipe_dns(ctx, record, is_only_server);
    // Tell the DNS server even after a failure, because part of the change may have been made.
    agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    match result {
        // `NotFound` is not worth a warning, as when the container has been removed meanwhile.
        Err(error) if error.kind() != ErrorKind::NotFound => {
            let target = &record.owner.target;
            ctx.warn(format!("cannot set the agent as the DNS server of `{target}`: {error}"));
        }
        _ => {}
    }
}

/// Makes netpipe's DNS server answer the container's queries. `is_only_server` says that the
/// container must use no other server.
///
/// What is done depends on whether the container has custom DNS servers, as from
/// `docker run --dns`:
///
/// - It has none. netpipe is listed in its `resolv.conf`.
/// - It has some, behind Docker's embedded server. netpipe takes that server's place, and forwards
///   to them.
/// - It has some, listed in the file itself. The file is left alone, unless `is_only_server` is
///   set.
fn point_container_at_netpipe_dns(
    ctx: &Context,
    record: &mut AttachmentRecord,
    is_only_server: bool,
) -> Result<()> {
    let id = record.container.as_deref().unwrap_or_default();
    let container = ctx.connect_engine_for_record(record)?.inspect_container(id, &ctx.interrupt)?;
    if !is_only_server && is_disabled_by_label(&container.labels) {
        return Ok(());
    }
    let Some(file) = container.resolv_conf else {
        return Ok(());
    };

    if !container.dns.is_empty() {
        // The container has custom DNS servers. If netpipe takes over the container's DNS, record
        // those servers, so that netpipe can forward to them.
        let uses_docker_dns =
            ResolvConf::read(&file).is_ok_and(|conf| conf.has_only_docker_nameserver());
        if uses_docker_dns {
            record_container_dns_servers(ctx, record, &container.dns, container.pid);
            return Ok(());
        }
        if !is_only_server {
            return Ok(());
        }
        record_container_dns_servers(ctx, record, &container.dns, container.pid);
    }

    add_netpipe_server_to_resolv_conf_file(ctx, record, &file, container.pid, is_only_server)
}

/// Adds netpipe's server to `file`, the `resolv.conf` of the container whose first process is
/// `process`, and stores that path in the record.
fn add_netpipe_server_to_resolv_conf_file(
    ctx: &Context,
    record: &mut AttachmentRecord,
    file: &Path,
    process: Option<u32>,
    is_only_server: bool,
) -> Result<()> {
    let Some(server) = find_usable_netpipe_nameserver(ctx, record) else {
        return Ok(());
    };
    let _lock = ctx.lock_targets([&record.owner.target])?;
    // Update the record first: netpipe's DNS server needs the path of `resolv.conf` to find the
    // engine's own DNS server.
    let store_path = |record: &mut AttachmentRecord| record.resolv_conf = Some(file.to_path_buf());
    let Some(updated) = update_record_and_access_rules(ctx, record, store_path)? else {
        return Ok(());
    };
    *record = updated;

    edit_resolv_conf_or_warn(ctx, file, |conf| {
        // Keep a netpipe server that another link has already put into the file.
        conf.netpipe_server.get_or_insert(NetpipeNameserver { server, process });
        if is_only_server {
            conf.is_only_server = true;
        }
    });
    Ok(())
}

/// Records a container's custom DNS servers, to which netpipe forwards the names that it does not
/// serve itself.
///
/// If `process` is given, netpipe's server replaces Docker's embedded server in that process's
/// network namespace. A failure only causes a warning.
pub fn record_container_dns_servers(
    ctx: &Context,
    record: &AttachmentRecord,
    servers: &[IpAddr],
    process: Option<u32>,
) {
    let dns = Box::new(ContainerDnsSettings {
        servers: servers.into(),
        process,
        ..ContainerDnsSettings::default()
    });

    let target = &record.owner.target;
    let lock = ctx.lock_targets([target]);
    if let Err(error) = lock.and_then(|_lock| {
        update_record_and_access_rules(ctx, record, |record| record.dns = Some(dns))
    }) {
        ctx.warn(format!("cannot record the DNS servers of `{target}`: {error}"));
    }
}

/// Applies `change` to the stored record of a locked target, and returns the new record. Returns
/// `None` if the attachment has been detached.
pub(super) fn update_record_and_access_rules(
    ctx: &Context,
    record: &AttachmentRecord,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<Option<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let Some(stored) = registry.attachment(&record.owner)? else {
        return Ok(None);
    };

    let mut updated = stored.clone();
    change(&mut updated);
    if updated != stored {
        registry.update_attachment(&stored, &updated)?;
        converge(ctx, ConvergeScope::Renamed(&stored, &updated))?;
    }
    Ok(Some(updated))
}

/// Removes netpipe from a container's `resolv.conf` if the container could reach netpipe only
/// through `former`, an attachment that was removed or replaced.
///
/// Otherwise each DNS query would first wait for a timeout. If the container is on another managed
/// network, that network's gateway is listed instead.
pub fn remove_netpipe_dns_if_unreachable(ctx: &Context, former: &AttachmentRecord) {
    let is_listed =
        |file: &PathBuf| ResolvConf::read(file).is_ok_and(|conf| conf.netpipe_server.is_some());
    let Some(file) = find_resolv_conf_path(ctx, former).filter(is_listed) else {
        return;
    };

    edit_resolv_conf_or_warn(ctx, &file, |conf| {
        if let Some(listed_server) = conf.netpipe_server
            && let Some(remaining) =
                list_remaining_links_if_dns_unreachable(ctx, former, listed_server.server)
        {
            let next_gateway =
                remaining.iter().find_map(|record| server::find_attachment_gateway(ctx, record));
            conf.netpipe_server =
                next_gateway.map(|server| NetpipeNameserver { server, ..listed_server });
        }
    });

    bypass_guard::hide_or_show_resolv_conf_servers(ctx, former);
}

/// Returns the target's remaining attachments if only `former` could reach `server`. Returns `None`
/// in other cases, and if the store cannot be read.
fn list_remaining_links_if_dns_unreachable(
    ctx: &Context,
    former: &AttachmentRecord,
    server: IpAddr,
) -> Option<Vec<AttachmentRecord>> {
    if !is_server_in_attachment_subnet(former, server) {
        return None;
    }
    let remaining = ctx.registry().ok()?.attachments_of_target(&former.owner.target).ok()?;
    let is_still_reachable =
        remaining.iter().any(|record| is_server_in_attachment_subnet(record, server));
    (!is_still_reachable).then_some(remaining)
}

fn list_network_gateways(record: &AttachmentRecord) -> &[IpAddr] {
    match &record.inherited {
        Some(inherited) => &inherited.settings.gateways,
        None => &record.gateways,
    }
}

fn is_server_in_attachment_subnet(record: &AttachmentRecord, server: IpAddr) -> bool {
    let addresses = record.static_and_leased_addresses();
    addresses.iter().any(|address| address.contains(server))
}

pub(super) fn update_nameserver_to_new_gateway(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) {
    let old_gateways = list_network_gateways(before);
    let new_gateways = list_network_gateways(after);
    // The target is locked, so the container engine must not be queried for the file's path.
    let knows_file = before.described_in.is_some() || before.resolv_conf.is_some();
    if old_gateways == new_gateways
        || !knows_file
        || server::find_managed_network(ctx, after).is_none()
    {
        return;
    }

    let reachable_gateways = new_gateways
        .iter()
        .filter(|ip| after.addresses.iter().any(|address| address.contains(**ip)));
    if let Some(server) = reachable_gateways.min_by_key(|ip| ip.is_ipv6())
        && let Some(file) = find_resolv_conf_path(ctx, before)
    {
        edit_resolv_conf_or_warn(ctx, &file, |conf| {
            // Replace the line only if it names one of the old gateways, and not that of another
            // link.
            if let Some(listed) = &mut conf.netpipe_server
                && old_gateways.contains(&listed.server)
            {
                listed.server = *server;
            }
        });
    }
}

/// Applies `edit` to the `resolv.conf` at `file`. A missing file is ignored, and any other failure
/// causes a warning.
pub(super) fn edit_resolv_conf_or_warn(
    ctx: &Context,
    file: &Path,
    edit: impl FnOnce(&mut ResolvConf),
) {
    if let Err(error) = ResolvConf::edit_file(file, edit)
        && error.kind() != io::ErrorKind::NotFound
    {
        ctx.warn(format!("`{}` was not updated: {error}", file.display()));
    }
}

/// Returns the path of the container's `resolv.conf` on the host, or `None` if it is unknown or
/// this module must not edit it for this attachment.
fn find_resolv_conf_path(ctx: &Context, record: &AttachmentRecord) -> Option<PathBuf> {
    // netpipe's DNS server can be reached through a bridge or through a tenant's router, but not
    // through other kinds of link.
    let leads_to_agent = record.kind == LinkKind::Bridge || record.tenant.is_some();
    // On an engine's network, the engine or the agent chooses the replacement name server.
    if !leads_to_agent || record.engine_network.is_some() {
        return None;
    }

    let id = record.container.as_ref()?;
    // Try the ways that need no request to the engine first.
    match &record.described_in {
        Some(state_dir) => starting::find_resolv_conf(state_dir, id),
        None if record.resolv_conf.is_some() => record.resolv_conf.clone(),
        // The engine has called netpipe and may keep the container locked meanwhile, so it cannot
        // be asked for the path.
        None if ctx.origin.is_from_engine() => None,
        // Query the engine: a link that was added after the start may be the container's last route
        // to netpipe.
        None => {
            let mut engine = ctx.connect_engine_for_record(record).ok()?;
            engine.inspect_container(id, &ctx.interrupt).ok()?.resolv_conf
        }
    }
}
