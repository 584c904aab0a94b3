//! Gives a network's `--dns` servers to a running container that does not query netpipe's server.
//!
//! netpipe's server forwards to the network's servers by itself. Any other container gets them in
//! its `resolv.conf`, in place of the engine's. A container's own `--dns` wins in both cases.

use std::net::IpAddr;
use std::path::PathBuf;

use super::resolv_conf::{
    self, edit_resolv_conf_or_warn, record_container_dns_servers, update_record_and_access_rules,
};
use netpipe_base::{ErrorKind, Result};
use netpipe_containers::starting;
use netpipe_context::{Context, agent};
use netpipe_exec::dns::resolv_conf::ResolvConf;
use netpipe_host::dns::server::{find_managed_network, is_dns_enabled_on_host};
use netpipe_registry::record::AttachmentRecord;

/// Gives a running container netpipe's name server, or else those of its network.
pub(crate) fn set_up_nameservers(ctx: &Context, record: &mut AttachmentRecord) {
    resolv_conf::add_netpipe_nameserver(ctx, record);
    if record.at_start.is_none() && !ctx.origin.is_from_engine() {
        apply_network_dns_servers_to_container(ctx, record);
    }
}

/// Takes back the name servers that a removed or replaced attachment gave to its container.
pub(crate) fn withdraw_nameservers(ctx: &Context, former: &AttachmentRecord) {
    if !former.network_dns_servers().is_empty() {
        update_network_servers_in_resolv_conf(ctx, former);
    }
    resolv_conf::remove_netpipe_dns_if_unreachable(ctx, former);
}

/// Returns the servers of the first of a container's links whose network has any.
fn choose_first_network_dns_servers(links: &[AttachmentRecord]) -> Vec<IpAddr> {
    let mut lists = links.iter().map(AttachmentRecord::network_dns_servers);
    let servers = lists.find(|servers| !servers.is_empty());
    servers.unwrap_or_default().to_vec()
}

pub fn warn_of_ignored_servers(ctx: &Context, record: &AttachmentRecord, reason: &str) {
    let servers = netpipe_spec::join_with_commas(record.network_dns_servers());
    let target = &record.owner.target;
    ctx.warn_once(format!(
        "`{target}` does not get its network's DNS servers ({servers}), because {reason}"
    ));
}

/// Brings the container's servers in line with the record. The target must not be locked, because
/// its engine may be asked. A failure only causes a warning.
pub(crate) fn apply_network_dns_servers_to_container(ctx: &Context, record: &mut AttachmentRecord) {
    // The engine's driver has answered with the servers, or netpipe's server forwards to them.
    if record.engine_network.is_some() || update_network_servers_in_resolv_conf(ctx, record) {
        return;
    }
    if record.network_dns_servers().is_empty() {
        return;
    }
    if record.container.is_none() {
        if find_managed_network(ctx, record).is_none() {
            warn_of_ignored_servers(ctx, record, "no engine has given it a resolv.conf");
        }
        return;
    }
    match add_network_servers_to_resolv_conf(ctx, record) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            warn_of_ignored_servers(ctx, record, &format!("of this error: {error}"));
        }
        _ => {}
    }
}

/// If the container's file lists a network's servers, replaces them by those that its links have
/// now, and returns true. Asks no engine.
fn update_network_servers_in_resolv_conf(ctx: &Context, record: &AttachmentRecord) -> bool {
    let lists_servers =
        |file: &PathBuf| ResolvConf::read(file).is_ok_and(|conf| !conf.network_servers.is_empty());
    let Some(file) = find_recorded_resolv_conf_path(record).filter(lists_servers) else {
        return false;
    };
    let read_links = || ctx.registry()?.attachments_of_target(&record.owner.target);
    match read_links() {
        Ok(links) => edit_resolv_conf_or_warn(ctx, &file, |conf| {
            conf.network_servers = choose_first_network_dns_servers(&links);
        }),
        Err(error) => ctx.warn(format!("`{}` was not updated: {error}", file.display())),
    }
    true
}

fn find_recorded_resolv_conf_path(record: &AttachmentRecord) -> Option<PathBuf> {
    match &record.described_in {
        Some(directory) => starting::find_resolv_conf(directory, record.container.as_ref()?),
        None => record.resolv_conf.clone(),
    }
}

fn add_network_servers_to_resolv_conf(ctx: &Context, record: &mut AttachmentRecord) -> Result<()> {
    let id = record.container.as_deref().unwrap_or_default();
    let container = ctx.connect_engine_for_record(record)?.inspect_container(id, &ctx.interrupt)?;
    // A stopped container gets the servers at its start.
    if !container.dns.is_empty() || container.pid.is_none() {
        return Ok(());
    }
    let read = |file: PathBuf| ResolvConf::read(&file).ok().map(|conf| (file, conf));
    let Some((file, conf)) = container.resolv_conf.and_then(read) else {
        warn_of_ignored_servers(ctx, record, "its engine has given it no resolv.conf");
        return Ok(());
    };

    if conf.netpipe_server.is_some() {
        return Ok(());
    }
    if conf.has_only_docker_nameserver() {
        take_over_docker_embedded_dns(ctx, record, container.pid);
        return Ok(());
    }
    if conf.lists_podman_dns_server() {
        warn_of_ignored_servers(ctx, record, "it needs Podman's server; pass `podman run --dns`");
        return Ok(());
    }

    let _lock = ctx.lock_targets([&record.owner.target])?;
    let store_path = |record: &mut AttachmentRecord| record.resolv_conf = Some(file.clone());
    if let Some(updated) = update_record_and_access_rules(ctx, record, store_path)? {
        *record = updated;
        let links = ctx.registry()?.attachments_of_target(&record.owner.target)?;
        edit_resolv_conf_or_warn(ctx, &file, |conf| {
            conf.network_servers = choose_first_network_dns_servers(&links);
        });
    }
    Ok(())
}

/// Lets netpipe's server answer at the address of Docker's, which has to stay for the names in the
/// container's Docker networks.
pub fn take_over_docker_embedded_dns(
    ctx: &Context,
    record: &AttachmentRecord,
    process: Option<u32>,
) {
    if !is_dns_enabled_on_host(ctx) {
        let reason = "it needs Docker's server, and netpipe's is off; pass `docker run --dns`";
        return warn_of_ignored_servers(ctx, record, reason);
    }
    let own_servers = [];
    record_container_dns_servers(ctx, record, &own_servers, process);
    agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
}
