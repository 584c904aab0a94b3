//! Keeps a container with a list `out` or an exit from other DNS servers than netpipe: closes Docker's server, and hides
//! the other servers of its resolv.conf. This works without netpipe's server.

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
    list.is_some_and(|it| it.restricts_dns_lookups()) || network.is_some_and(NetworkSpec::uses_exit)
}

/// The network of a link in a tenant. Other links have neither lists nor an exit.
fn find_tenant_network(ctx: &Context, record: &AttachmentRecord) -> Result<Option<NetworkSpec>> {
    match (record.tenant_port_name(), &record.network) {
        (Some(_), Some(name)) => ctx.registry()?.network(name),
        _ => Ok(None),
    }
}

/// Closes Docker's server for a link that is about to be created in a namespace, if its list needs that. The
/// link that it replaces gives up its claim.
pub fn block_docker_dns_for_new_link(
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    netns: &Netns,
) -> Result<()> {
    let former = record.replaces.as_ref();
    let former = former.and_then(|former| former.tenant_port_name());
    let own = record.tenant_port_name();
    let own = own.filter(|_| must_block_docker_dns(record, network));
    if own.is_some() || former.is_some() {
        docker_dns_guard::update_docker_dns_reject_table(netns, former.as_slice(), own)?;
    }
    Ok(())
}

/// Closes or opens Docker's server as the list of an existing link says. Returns whether that was a change.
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

/// Gives up the claim of a link that is removed.
pub fn release_docker_dns_block_of_link(record: &AttachmentRecord, netns: &Netns) -> Result<()> {
    match record.tenant_port_name() {
        Some(port) => {
            docker_dns_guard::update_docker_dns_reject_table(netns, &[port], None).map(drop)
        }
        None => Ok(()),
    }
}

/// Compares a namespace's table with a link's list. If they differ, returns whether the server should be closed.
pub fn find_docker_dns_block_drift(
    ctx: &Context,
    record: &AttachmentRecord,
    found: &DockerDnsRejectTableState,
) -> Result<Option<bool>> {
    let port = record.tenant_port_name();
    let Some(port) = port.filter(|_| record.netns_cookie != record.host_cookie) else {
        return Ok(None);
    };
    let is_needed = must_block_docker_dns(record, find_tenant_network(ctx, record)?.as_ref());
    Ok((!found.is_correct_for_link(port, is_needed)).then_some(is_needed))
}

/// Has the DNS server learn the earlier answers of these clients for the names of a list that they are about to get.
/// Otherwise the change would end their connections to those names.
fn preallow_resolved_ips_of_acl_domains(
    ctx: &Context,
    tenant: Option<&TenantName>,
    clients: Vec<IpNetwork>,
    list: Option<&OutboundList>,
) {
    let list = list.filter(|list| list.domains().next().is_some() && !dry_run::is_enabled());
    if let Some((tenant, list)) = tenant.cloned().zip(list.cloned()) {
        let request = DnsControlRequest::Prepare {
            tenant,
            clients,
            list,
        };
        agent::call_dns_server(&ctx.state_dir, &request);
    }
}

/// Follows a recorded change of a link's own list, around the `router`'s. Returns when the DNS server knows of it.
pub fn apply_attachment_acl_and_dns_block(
    ctx: &Context,
    record: &AttachmentRecord,
    router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let network = find_tenant_network(ctx, record)?;
    let list = network
        .as_ref()
        .and_then(|it| record.effective_outbound_list(it));
    let clients = record.addresses.iter().map(|own| own.ip().into()).collect();
    preallow_resolved_ips_of_acl_domains(ctx, record.tenant.as_ref(), clients, list.as_ref());
    router()?;
    if let TargetState::Here(place) = target_state::query_for_record(ctx, record)? {
        sync_docker_dns_block(ctx, record, &place.netns)?;
        hide_or_show_resolv_conf_servers(ctx, record);
        agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    }
    Ok(())
}

/// The same for a network's list. The agents of other hosts repair their own containers.
pub fn apply_network_acl_and_dns_block(
    ctx: &Context,
    name: &NetworkName,
    network: &NetworkSpec,
    router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let tenant = network.tenant.as_ref();
    let list = network.outbound.as_ref();
    preallow_resolved_ips_of_acl_domains(ctx, tenant, network.subnets.clone(), list);
    router()?;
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

/// Follows a recorded change of a tenant's exit in its containers on this host.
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
            Ok(TargetState::Here(place)) => {
                sync_docker_dns_block(ctx, record, &place.netns)?;
                hide_or_show_resolv_conf_servers(ctx, record);
            }
            // A link that is created later gets its guard then.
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

/// Hides or shows the other servers in a resolv.conf that lists netpipe, as the target's lists say. musl asks all
/// servers at once, and the addresses in another server's answer would not be learnt.
pub fn hide_or_show_resolv_conf_servers(ctx: &Context, record: &AttachmentRecord) {
    let file = match (&record.described_in, &record.container) {
        (Some(all), Some(id)) => starting::find_resolv_conf(all, id),
        _ => record.resolv_conf.clone(),
    };
    let Some(file) = file else { return };
    let is_alone = || {
        let all = ctx.registry()?.attachments_of_target(&record.owner.target);
        all.map(|all| all.iter().any(|link| needs_netpipe_dns(ctx, link)))
    };
    let edited = ResolvConf::edit_file(&file, |conf| {
        if conf.listed.is_some() {
            conf.is_alone = is_alone().unwrap_or(conf.is_alone);
        }
    });
    if let Err(error) = edited
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
    {
        ctx.warn(format!("cannot change `{}`: {error}", file.display()));
    }
}
