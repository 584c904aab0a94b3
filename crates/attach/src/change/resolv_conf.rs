//! netpipe's line in the resolv.conf of a running container that gains or loses a link.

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
use netpipe_registry::record::{AttachmentRecord, ContainerDnsNamesAndServers};
use netpipe_spec::LinkKind;
use netpipe_tenants::{ConvergeScope, converge};

/// Lists netpipe first for a running container on a served network, unless the container asks netpipe
/// already. One with servers of its own gets netpipe only in the place of Docker's server. A list `out` that
/// needs netpipe makes it the only server in every case. The record gets the file. The link stays if this fails.
pub fn add_netpipe_nameserver(ctx: &Context, record: &mut AttachmentRecord) {
    // Engines and the hook name the servers of the containers that they connect.
    let is_engines = record.engine_network.is_some() || record.at_start.is_some();
    if is_engines
        || ctx.origin.is_from_engine()
        || record.container.is_none()
        || server::find_managed_network(ctx, record).is_none()
    {
        return;
    }
    let is_alone = needs_netpipe_dns(ctx, record);
    if !is_alone && !server::is_dns_enabled_on_host(ctx) {
        return;
    }
    let listed = point_container_at_netpipe_dns(ctx, record, is_alone);
    agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    match listed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            let target = &record.owner.target;
            ctx.warn(format!(
                "`{target}` does not ask the agent for names: {error}"
            ));
        }
        _ => {}
    }
}

fn point_container_at_netpipe_dns(
    ctx: &Context,
    record: &mut AttachmentRecord,
    is_alone: bool,
) -> Result<()> {
    let id = record.container.as_deref().unwrap_or_default();
    let found = ctx
        .connect_engine_for_record(record)?
        .inspect_container(id, &ctx.interrupt)?;
    let Some(file) = found
        .resolv_conf
        .filter(|_| is_alone || !is_disabled_by_label(&found.labels))
    else {
        return Ok(());
    };
    if !found.dns.is_empty() {
        let has_dockers =
            ResolvConf::read(&file).is_ok_and(|conf| conf.has_only_docker_nameserver());
        if has_dockers || is_alone {
            record_container_dns_servers(ctx, record, &found.dns, found.pid);
        }
        if has_dockers || !is_alone {
            return Ok(());
        }
    }
    let Some(server) = find_usable_netpipe_nameserver(ctx, record) else {
        return Ok(());
    };
    let _lock = ctx.lock_targets([&record.owner.target])?;
    // netpipe finds the engine's own server by the file, so the record comes first.
    let Some(noted) =
        update_record_and_access_rules(ctx, record, |it| it.resolv_conf = Some(file.clone()))?
    else {
        return Ok(());
    };
    *record = noted;
    let process = found.pid;
    edit_or_warn(ctx, &file, |conf| {
        conf.listed
            .get_or_insert(NetpipeNameserver { server, process });
        conf.is_alone |= is_alone;
    });
    Ok(())
}

/// Records a container's own DNS servers, to which netpipe then forwards its other names. With `process`, the
/// server answers in that process's namespace, in the place of Docker's server. The link stays if this fails.
pub fn record_container_dns_servers(
    ctx: &Context,
    record: &AttachmentRecord,
    servers: &[IpAddr],
    process: Option<u32>,
) {
    let dns = Box::new(ContainerDnsNamesAndServers {
        servers: servers.into(),
        process,
        ..ContainerDnsNamesAndServers::default()
    });
    let target = &record.owner.target;
    let noted = ctx.lock_targets([target]);
    if let Err(error) =
        noted.and_then(|_lock| update_record_and_access_rules(ctx, record, |it| it.dns = Some(dns)))
    {
        ctx.warn(format!(
            "cannot record the DNS servers of `{target}`: {error}"
        ));
    }
}

/// Changes the current record of a locked target, and returns it; none if it has been detached.
fn update_record_and_access_rules(
    ctx: &Context,
    record: &AttachmentRecord,
    change: impl FnOnce(&mut AttachmentRecord),
) -> Result<Option<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let Some(now) = registry.attachment(&record.owner)? else {
        return Ok(None);
    };
    let mut noted = now.clone();
    change(&mut noted);
    if noted != now {
        registry.update_attachment(&now, &noted)?;
        converge(ctx, ConvergeScope::Renamed(&now, &noted))?;
    }
    Ok(Some(noted))
}

/// Takes netpipe out of the resolv.conf of a container that has reached it only by an attachment
/// that is removed or replaced. Each of its questions would wait for netpipe first. The gateway of
/// another served network takes its place.
pub fn remove_netpipe_dns_if_unreachable(ctx: &Context, former: &AttachmentRecord) {
    let is_listed = |file: &PathBuf| ResolvConf::read(file).is_ok_and(|conf| conf.listed.is_some());
    let Some(file) = find_resolv_conf_path(ctx, former).filter(is_listed) else {
        return;
    };
    edit_or_warn(ctx, &file, |conf| {
        let Some(listed) = conf.listed else { return };
        let reaches = |record: &AttachmentRecord| {
            let own = record.static_and_leased_addresses();
            own.iter().any(|own| own.contains(listed.server))
        };
        let left = || ctx.registry()?.attachments_of_target(&former.owner.target);
        if reaches(former)
            && let Ok(left) = left()
            && !left.iter().any(reaches)
        {
            let next = left
                .iter()
                .find_map(|it| server::find_attachment_gateway(ctx, it));
            conf.listed = next.map(|server| NetpipeNameserver { server, ..listed });
        }
    });
    bypass_guard::hide_or_show_resolv_conf_servers(ctx, former);
}

/// Lists the new gateway of a served network in the place of the old one.
pub(super) fn update_nameserver_to_new_gateway(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) {
    let [old, new] = [before, after].map(|record| {
        let inherited = record.inherited.as_ref();
        inherited.map_or(&record.gateways, |it| &it.settings.gateways)
    });
    // The target is locked, so its engine must not be asked for the file.
    let knows_file = before.described_in.is_some() || before.resolv_conf.is_some();
    if old == new || !knows_file || server::find_managed_network(ctx, after).is_none() {
        return;
    }

    let reached = new
        .iter()
        .filter(|ip| after.addresses.iter().any(|it| it.contains(**ip)));
    if let Some(server) = reached.min_by_key(|ip| ip.is_ipv6())
        && let Some(file) = find_resolv_conf_path(ctx, before)
    {
        edit_or_warn(ctx, &file, |conf| {
            if let Some(listed) = conf.listed.as_mut().filter(|it| old.contains(&it.server)) {
                listed.server = *server;
            }
        });
    }
}

fn edit_or_warn(ctx: &Context, file: &Path, edit: impl FnOnce(&mut ResolvConf)) {
    if let Err(error) = ResolvConf::edit_file(file, edit)
        && error.kind() != io::ErrorKind::NotFound
    {
        ctx.warn(format!("`{}` is as before: {error}", file.display()));
    }
}

fn find_resolv_conf_path(ctx: &Context, record: &AttachmentRecord) -> Option<PathBuf> {
    let leads_to_agent = record.kind == LinkKind::Bridge || record.tenant.is_some();
    // On an engine's network, the engine or the agent names the next server.
    if !leads_to_agent || record.engine_network.is_some() {
        return None;
    }
    let id = record.container.as_ref()?;
    match &record.described_in {
        Some(all) => starting::find_resolv_conf(all, id),
        None if record.resolv_conf.is_some() => record.resolv_conf.clone(),
        None if ctx.origin.is_from_engine() => None,
        // A link that was added later may be the last way to netpipe.
        None => {
            let mut engine = ctx.connect_engine_for_record(record).ok()?;
            engine
                .inspect_container(id, &ctx.interrupt)
                .ok()?
                .resolv_conf
        }
    }
}
