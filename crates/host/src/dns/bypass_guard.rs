//! Keeps a restricted container from getting around netpipe's DNS server.
//!
//! The firewall knows only addresses, so netpipe's DNS server allows each address of an outbound
//! list's domains as it resolves the name. Lookups through Docker's embedded server would escape
//! the list, and with a tenant's exit they would leave the host by another way.
//!
//! So this module blocks Docker's server with an nftables table inside the container, and hides the
//! other servers in its `resolv.conf`. That works even while netpipe's server is not running. The
//! block lasts while any of the container's attachments needs it. Each is identified by its *port*,
//! the other end of its link, at the tenant's router or on a bridge.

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
use netpipe_spec::{IfName, NetworkSpec, OutboundList, TenantName};
use netpipe_sys::netns::Netns;

fn must_block_docker_dns(record: &AttachmentRecord, network: Option<&NetworkSpec>) -> bool {
    let outbound_list = network.and_then(|network| record.effective_outbound_list(network));
    outbound_list.is_some_and(|outbound_list| outbound_list.restricts_dns_lookups())
        || network.is_some_and(NetworkSpec::uses_exit)
}

/// Returns the network of an attachment that is in a tenant. Returns `None` for other attachments,
/// for which Docker's DNS server is never blocked.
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
    let replaced = record.replaces.as_ref();
    let port_to_release = replaced.and_then(|replaced| replaced.tenant_port_name());
    let port_to_block =
        if must_block_docker_dns(record, network) { record.tenant_port_name() } else { None };

    if port_to_block.is_some() || port_to_release.is_some() {
        docker_dns_guard::update_docker_dns_reject_table(
            netns,
            port_to_release.as_slice(),
            port_to_block,
        )?;
    }
    Ok(())
}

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
    set_docker_dns_block_for_interface(netns, port, is_needed)
}

/// Unblocks Docker's DNS server after a link's removal, unless another link of the container still
/// needs the block.
pub fn release_docker_dns_block_of_link(record: &AttachmentRecord, netns: &Netns) -> Result<()> {
    if let Some(port) = record.tenant_port_name() {
        let is_needed = false;
        set_docker_dns_block_for_interface(netns, port, is_needed)?;
    }
    Ok(())
}

/// Records whether the link whose outer end is `port` needs Docker's DNS server blocked. The block
/// lasts while any of the container's links needs it. Returns whether anything changed.
fn set_docker_dns_block_for_interface(
    netns: &Netns,
    port: &IfName,
    is_needed: bool,
) -> Result<bool> {
    // The port is first taken out of the table, and then put back if it needs the block.
    let ports_to_release = &[port];
    let port_to_block = is_needed.then_some(port);
    docker_dns_guard::update_docker_dns_reject_table(netns, ports_to_release, port_to_block)
}

/// Compares the nftables table that blocks Docker's DNS server in a container with what one
/// attachment requires. Changes nothing. The attachment's network is read from the store unless the
/// caller passes it as `known_network`.
///
/// - `None`: the table is correct.
/// - `Some(true)`: the table is wrong, and the attachment needs the block.
/// - `Some(false)`: the table is wrong, and the attachment needs no block.
pub fn find_docker_dns_block_drift(
    ctx: &Context,
    record: &AttachmentRecord,
    known_network: Option<&NetworkSpec>,
    table_state: &DockerDnsRejectTableState,
) -> Result<Option<bool>> {
    let Some(port) = record.tenant_port_name() else {
        return Ok(None);
    };
    // An attachment that connects the host itself has no container to restrict.
    let is_in_host_netns = record.netns_cookie == record.host_cookie;
    if is_in_host_netns {
        return Ok(None);
    }

    let is_needed = match known_network {
        Some(_) => must_block_docker_dns(record, known_network),
        None => must_block_docker_dns(record, find_tenant_network(ctx, record)?.as_ref()),
    };
    Ok((!table_state.is_reject_table_correct_for_link(port, is_needed)).then_some(is_needed))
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
    let outbound_list =
        network.as_ref().and_then(|network| record.effective_outbound_list(network));
    let client_addresses = record.addresses.iter().map(|address| address.ip().into()).collect();
    preallow_resolved_ips_of_acl_domains(
        ctx,
        record.tenant.as_ref(),
        client_addresses,
        outbound_list.as_ref(),
    );

    update_router()?;
    if let TargetState::Here(resolved_target) = target_state::query_for_record(ctx, record)? {
        sync_docker_dns_block(ctx, record, &resolved_target.netns)?;
        hide_or_show_resolv_conf_servers(ctx, record);
        agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    }
    Ok(())
}

/// Asks netpipe's DNS server to allow the addresses that it has already resolved for `clients`, for
/// the domains in the new outbound list. Otherwise, applying the list would break the clients' open
/// connections to those domains.
pub fn preallow_resolved_ips_of_acl_domains(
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

    let request =
        DnsControlRequest::Prepare { tenant: tenant.clone(), clients, list: list.clone() };
    agent::call_dns_control_socket(&ctx.state_dir, &request);
}

/// Updates DNS in an attachment's container after a change of its network's outbound list or exit.
pub fn sync_docker_dns_block_and_resolv_conf(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<()> {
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
    Ok(())
}

/// Hides or restores the other nameservers in a resolv.conf that lists netpipe's server. They are
/// hidden if the container's outbound list or its tenant's exit needs netpipe's DNS.
///
/// Listing netpipe's server first is not enough, because musl queries all servers at once. If
/// another server answered, netpipe would not learn which addresses to allow.
pub fn hide_or_show_resolv_conf_servers(ctx: &Context, record: &AttachmentRecord) {
    let file = match (&record.described_in, &record.container) {
        (Some(engine_dir), Some(id)) => starting::find_resolv_conf(engine_dir, id),
        _ => record.resolv_conf.clone(),
    };
    let Some(file) = file else { return };

    let result = ResolvConf::edit_file(&file, |conf| {
        // Setting `is_only_server` hides the other nameservers. If netpipe's server is not listed,
        // or the store cannot be read, leave the file as it is.
        if conf.netpipe_server.is_some()
            && let Ok(is_needed) = target_needs_netpipe_dns(ctx, record)
        {
            conf.is_only_server = is_needed;
        }
    });

    // A file that is gone or has invalid contents is not worth a warning.
    if let Err(error) = result
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
    {
        ctx.warn(format!("cannot change `{}`: {error}", file.display()));
    }
}

/// Returns whether any attachment of the record's container works only with netpipe's DNS server.
///
/// This is a wider test than `must_block_docker_dns`: it also covers a list that names domains but
/// allows all lookups.
fn target_needs_netpipe_dns(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let attachments = ctx.registry()?.attachments_of_target(&record.owner.target)?;
    Ok(attachments.iter().any(|attachment| needs_netpipe_dns(ctx, attachment)))
}
