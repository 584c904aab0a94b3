//! Keeps some containers from using DNS servers other than netpipe's. This applies to a container
//! with an outbound list, which limits where it may connect, and to one whose tenant has an exit, a
//! fixed address or interface for the tenant's outbound traffic.
//!
//! Blocks Docker's embedded server, and hides the other servers in the container's resolv.conf.
//! This works even while netpipe's server is not running.

use std::io::ErrorKind;

use ipnetwork::IpNetwork;

use crate::dns::server::needs_netpipe_dns;
use netpipe_base::Result;
use netpipe_containers::starting;
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::dns::docker_dns_guard;
use netpipe_exec::dns::docker_dns_guard::DockerDnsRejectTableState;
use netpipe_exec::dns::resolv_conf::ResolvConf;
use netpipe_exec::dry_run;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec, OutboundList, TenantName};
use netpipe_sys::netns::Netns;

fn must_block_docker_dns(record: &AttachmentRecord, network: Option<&NetworkSpec>) -> bool {
    let list = network.and_then(|network| record.effective_outbound_list(network));
    list.is_some_and(|list| list.restricts_dns_lookups())
        || network.is_some_and(NetworkSpec::uses_exit)
}

/// Returns the network of an attachment that has a port on a tenant's router. Returns `None` for
/// other attachments, which are never blocked.
fn find_tenant_network(ctx: &Context, record: &AttachmentRecord) -> Result<Option<NetworkSpec>> {
    match (record.tenant_port_name(), &record.network) {
        (Some(_), Some(name)) => ctx.registry()?.network(name),
        _ => Ok(None),
    }
}

/// Blocks Docker's DNS server in `netns` before an attachment's link is created, if the attachment
/// must use netpipe's DNS. If the attachment replaces another, lifts the block that the old
/// attachment needed.
pub fn block_docker_dns_for_new_link(
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    netns: &Netns,
) -> Result<()> {
    let replaced_port = record
        .replaces
        .as_ref()
        .and_then(|replaced| replaced.tenant_port_name());
    let blocking_port = if must_block_docker_dns(record, network) {
        record.tenant_port_name()
    } else {
        None
    };
    if blocking_port.is_some() || replaced_port.is_some() {
        docker_dns_guard::update_docker_dns_reject_table(
            netns,
            replaced_port.as_slice(),
            blocking_port,
        )?;
    }
    Ok(())
}

/// Blocks or unblocks Docker's DNS server for an existing attachment. The server must be blocked if
/// the attachment's outbound access list or its tenant's exit (egress route) needs netpipe's DNS.
/// Returns whether anything changed.
pub fn sync_docker_dns_block(
    ctx: &Context,
    record: &AttachmentRecord,
    netns: &Netns,
) -> Result<bool> {
    let Some(port) = record.tenant_port_name() else {
        return Ok(false);
    };
    let is_needed = must_block_docker_dns(record, find_tenant_network(ctx, record)?.as_ref());
    docker_dns_guard::update_docker_dns_reject_table(netns, &[port], is_needed.then_some(port))
}

/// Releases the block on Docker's DNS server that a removed link held.
pub fn release_docker_dns_block_of_link(record: &AttachmentRecord, netns: &Netns) -> Result<()> {
    match record.tenant_port_name() {
        Some(port) => {
            docker_dns_guard::update_docker_dns_reject_table(netns, &[port], None).map(drop)
        }
        None => Ok(()),
    }
}

/// Compares a namespace's DNS reject table with what a link requires. Returns `None` if they agree,
/// and otherwise whether Docker's server should be blocked.
pub fn find_docker_dns_block_drift(
    ctx: &Context,
    record: &AttachmentRecord,
    table_state: &DockerDnsRejectTableState,
) -> Result<Option<bool>> {
    let Some(port) = record.tenant_port_name() else {
        return Ok(None);
    };
    let is_in_host_netns = record.netns_cookie == record.host_cookie;
    if is_in_host_netns {
        return Ok(None);
    }

    let is_needed = must_block_docker_dns(record, find_tenant_network(ctx, record)?.as_ref());
    Ok((!table_state.is_correct_for_link(port, is_needed)).then_some(is_needed))
}

/// Asks netpipe's DNS server to allow the addresses that it has already resolved for `clients`, for
/// the domains in the new outbound access list. Otherwise, applying the list would break the
/// clients' open connections to those domains.
fn preallow_resolved_ips_of_acl_domains(
    ctx: &Context,
    tenant: Option<&TenantName>,
    clients: Vec<IpNetwork>,
    list: Option<&OutboundList>,
) {
    let (Some(tenant), Some(list)) = (tenant, list) else {
        return;
    };
    let has_domains = list.domains().next().is_some();
    if !has_domains || dry_run::is_enabled() {
        return;
    }

    let request = DnsControlRequest::Prepare {
        tenant: tenant.clone(),
        clients,
        list: list.clone(),
    };
    agent::call_dns_server(&ctx.state_dir, &request);
}

/// Applies a recorded change of an attachment's outbound list: prepares the DNS server, calls
/// `update_router`, and then updates the container's DNS. If the container is running, also makes
/// the DNS server load the change.
pub fn apply_attachment_acl_and_dns_block(
    ctx: &Context,
    record: &AttachmentRecord,
    update_router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let network = find_tenant_network(ctx, record)?;
    let list = network
        .as_ref()
        .and_then(|network| record.effective_outbound_list(network));
    let clients = record
        .addresses
        .iter()
        .map(|address| address.ip().into())
        .collect();
    preallow_resolved_ips_of_acl_domains(ctx, record.tenant.as_ref(), clients, list.as_ref());

    update_router()?;
    if let TargetState::Here(resolved_target) = target_state::query_for_record(ctx, record)? {
        sync_docker_dns_block(ctx, record, &resolved_target.netns)?;
        hide_or_show_resolv_conf_servers(ctx, record);
        agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    }
    Ok(())
}

/// Applies a recorded change of a network's outbound list: prepares the DNS server, calls
/// `update_router`, and then updates DNS in this host's containers. The agents of other hosts
/// update their own containers.
pub fn apply_network_acl_and_dns_block(
    ctx: &Context,
    name: &NetworkName,
    network: &NetworkSpec,
    update_router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let tenant = network.tenant.as_ref();
    let list = network.outbound.as_ref();
    preallow_resolved_ips_of_acl_domains(ctx, tenant, network.subnets.clone(), list);

    update_router()?;

    // Update only the attachments that have no outbound list of their own.
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| {
        record.network.as_ref() == Some(name)
            && record
                .own_access_lists()
                .without_image_lists()
                .outbound
                .is_none()
    });
    sync_docker_dns_block_and_resolv_conf(ctx, &records)
}

/// Updates DNS blocking in a tenant's containers on this host, after the tenant's exit (the fixed
/// route for its outbound traffic) has changed.
pub fn sync_dns_block_after_exit_change(ctx: &Context, tenant: &TenantName) -> Result<()> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| record.tenant.as_ref() == Some(tenant));
    sync_docker_dns_block_and_resolv_conf(ctx, &records)
}

fn sync_docker_dns_block_and_resolv_conf(
    ctx: &Context,
    records: &[AttachmentRecord],
) -> Result<()> {
    for record in records {
        match target_state::query_for_record(ctx, record) {
            Ok(TargetState::Here(resolved_target)) => {
                sync_docker_dns_block(ctx, record, &resolved_target.netns)?;
                hide_or_show_resolv_conf_servers(ctx, record);
            }
            // The target is not running. Its DNS is blocked when its link is created.
            Ok(_) => {}
            Err(error) => ctx.warn(format!(
                "DNS in `{}` is updated only after `netpipe check --repair`: {error}",
                record.owner.target
            )),
        }
    }

    if let Some(record) = records.last() {
        agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    }
    Ok(())
}

/// Hides or restores the other nameservers in a resolv.conf that lists netpipe's server. They are
/// hidden if the target's outbound access lists or exits (egress routes) need netpipe's DNS. musl
/// queries all servers at once, and netpipe would not learn the addresses in another server's
/// answer.
pub fn hide_or_show_resolv_conf_servers(ctx: &Context, record: &AttachmentRecord) {
    let file = match (&record.described_in, &record.container) {
        (Some(engine_dir), Some(id)) => starting::find_resolv_conf(engine_dir, id),
        _ => record.resolv_conf.clone(),
    };
    let Some(file) = file else { return };

    let needs_only_netpipe = || -> Result<bool> {
        let attachments = ctx
            .registry()?
            .attachments_of_target(&record.owner.target)?;
        Ok(attachments
            .iter()
            .any(|attachment| needs_netpipe_dns(ctx, attachment)))
    };
    let result = ResolvConf::edit_file(&file, |conf| {
        if conf.netpipe_server.is_some() {
            conf.is_only_server = needs_only_netpipe().unwrap_or(conf.is_only_server);
        }
    });

    if let Err(error) = result
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
    {
        ctx.warn(format!("cannot change `{}`: {error}", file.display()));
    }
}
