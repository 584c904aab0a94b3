//! Keeps a container with a list `out` or an exit from other DNS servers than netpipe: closes Docker's server, and hides
//! the other servers of its resolv.conf. This works without netpipe's server.

use std::io::ErrorKind;

use ipnetwork::IpNetwork;

use crate::dns::server::needs_netpipe_dns;
use netpipe_base::Result;
use netpipe_containers::starting;
use netpipe_context::Context;
use netpipe_context::agent::{self, DnsRequest};
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_exec::dns::guard;
use netpipe_exec::dns::guard::Guard;
use netpipe_exec::dns::resolver::ResolvConf;
use netpipe_exec::pretend;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{NetworkName, NetworkSpec, OutList, TenantName};
use netpipe_sys::netns::Netns;

fn is_needed(record: &AttachmentRecord, network: Option<&NetworkSpec>) -> bool {
    let list = network.and_then(|network| record.outbound_list(network));
    list.is_some_and(|it| it.restricts_names()) || network.is_some_and(NetworkSpec::uses_exit)
}

/// The network of a link in a tenant. Other links have neither lists nor an exit.
fn network_of(ctx: &Context, record: &AttachmentRecord) -> Result<Option<NetworkSpec>> {
    match (record.port_in_tenant(), &record.network) {
        (Some(_), Some(name)) => ctx.registry()?.network(name),
        _ => Ok(None),
    }
}

/// Closes Docker's server for a link that is about to be created in a namespace, if its list needs that. The
/// link that it replaces gives up its claim.
pub fn prepare(
    record: &AttachmentRecord,
    network: Option<&NetworkSpec>,
    netns: &Netns,
) -> Result<()> {
    let former = record.replaces.as_ref();
    let former = former.and_then(|former| former.port_in_tenant());
    let own = record.port_in_tenant();
    let own = own.filter(|_| is_needed(record, network));
    if own.is_some() || former.is_some() {
        guard::edit(netns, former.as_slice(), own)?;
    }
    Ok(())
}

/// Closes or opens Docker's server as the list of an existing link says. Returns whether that was a change.
pub fn set(ctx: &Context, record: &AttachmentRecord, netns: &Netns) -> Result<bool> {
    let Some(port) = record.port_in_tenant() else {
        return Ok(false);
    };
    let is_needed = is_needed(record, network_of(ctx, record)?.as_ref());
    guard::edit(netns, &[port], is_needed.then_some(port))
}

/// Gives up the claim of a link that is removed.
pub fn release(record: &AttachmentRecord, netns: &Netns) -> Result<()> {
    match record.port_in_tenant() {
        Some(port) => guard::edit(netns, &[port], None).map(drop),
        None => Ok(()),
    }
}

/// Compares a namespace's table with a link's list. If they differ, returns whether the server should be closed.
pub fn difference(ctx: &Context, record: &AttachmentRecord, found: &Guard) -> Result<Option<bool>> {
    let port = record.port_in_tenant();
    let Some(port) = port.filter(|_| record.netns_cookie != record.host_cookie) else {
        return Ok(None);
    };
    let is_needed = is_needed(record, network_of(ctx, record)?.as_ref());
    Ok((!found.suits(port, is_needed)).then_some(is_needed))
}

/// Has the DNS server learn the earlier answers of these clients for the names of a list that they are about to get.
/// Otherwise the change would end their connections to those names.
fn announce(
    ctx: &Context,
    tenant: Option<&TenantName>,
    clients: Vec<IpNetwork>,
    list: Option<&OutList>,
) {
    let list = list.filter(|list| list.domains().next().is_some() && !pretend::is_on());
    if let Some((tenant, list)) = tenant.cloned().zip(list.cloned()) {
        let request = DnsRequest::Prepare {
            tenant,
            clients,
            list,
        };
        agent::ask_dns(&ctx.state_dir, &request);
    }
}

/// Follows a recorded change of a link's own list, around the `router`'s. Returns when the DNS server knows of it.
pub fn change(
    ctx: &Context,
    record: &AttachmentRecord,
    router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let network = network_of(ctx, record)?;
    let list = network.as_ref().and_then(|it| record.outbound_list(it));
    let clients = record.addresses.iter().map(|own| own.ip().into()).collect();
    announce(ctx, record.tenant.as_ref(), clients, list.as_ref());
    router()?;
    if let TargetState::Here(place) = target_state::of(ctx, record)? {
        set(ctx, record, &place.netns)?;
        hide_others(ctx, record);
        agent::await_dns(&ctx.state_dir, record.netns_cookie);
    }
    Ok(())
}

/// The same for a network's list. The agents of other hosts repair their own containers.
pub fn change_network(
    ctx: &Context,
    name: &NetworkName,
    network: &NetworkSpec,
    router: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (tenant, list) = (network.tenant.as_ref(), network.outbound.as_ref());
    announce(ctx, tenant, network.subnets.clone(), list);
    router()?;
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| {
        record.network.as_ref() == Some(name) && record.lists().chosen().outbound.is_none()
    });
    follow(ctx, &records)
}

/// Follows a recorded change of a tenant's exit in its containers on this host.
pub fn change_tenant(ctx: &Context, tenant: &TenantName) -> Result<()> {
    let mut records = ctx.registry()?.attachments()?.records;
    records.retain(|record| record.tenant.as_ref() == Some(tenant));
    follow(ctx, &records)
}

fn follow(ctx: &Context, records: &[AttachmentRecord]) -> Result<()> {
    for record in records {
        match target_state::of(ctx, record) {
            Ok(TargetState::Here(place)) => {
                set(ctx, record, &place.netns)?;
                hide_others(ctx, record);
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
        agent::await_dns(&ctx.state_dir, record.netns_cookie);
    }
    Ok(())
}

/// Hides or shows the other servers in a resolv.conf that lists netpipe, as the target's lists say. musl asks all
/// servers at once, and the addresses in another server's answer would not be learnt.
pub fn hide_others(ctx: &Context, record: &AttachmentRecord) {
    let file = match (&record.described_in, &record.container) {
        (Some(all), Some(id)) => starting::resolv_conf(all, id),
        _ => record.resolv_conf.clone(),
    };
    let Some(file) = file else { return };
    let is_alone = || {
        let all = ctx.registry()?.of_target(&record.owner.target);
        all.map(|all| all.iter().any(|link| needs_netpipe_dns(ctx, link)))
    };
    let edited = ResolvConf::edit(&file, |conf| {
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
