//! Changes a network that may have members. Before anything is written, the new record of each
//! member on any host is computed, and the change is refused if one cannot follow. Attachments are
//! not renumbered, and Docker cannot change its copy of a network.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

pub use super::late_members::{change_affects_attachments, list_attachments_affected_by_change};

use super::idle_reservations::{self, ReleasedReservationsUndoLog};
use super::member_settings::{
    find_containing_subnet, find_inherited_settings, preview_updated_attachment_record,
    settings_inherited_by_old_attachments,
};
use super::update_blockers::{
    blocked_by_member_error, changes_bridge_or_vlan, changes_subnet_or_gateway,
    disruptive_setting_change_name, find_overlap_with_other_interface, format_remote_host_suffix,
    is_assignable_address, why_member_blocks_update,
};
use super::{network, network_records, own_router};
use crate::{access, exit};
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_plan::update::find_freed_addresses;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::inherited_settings::InheritedNetworkSettings;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::{LinkArg, NetworkName, NetworkSpec, escape_and_truncate, join_with_commas};

/// Replaces a network's record, all or nothing, provided that the record still equals `before`.
///
/// The caller itself moves or detaches the attachments in `moving`. `update_members` updates this
/// host's attachments to match the stored network; after a failure it runs again, with the old
/// network restored.
pub fn replace_network_and_update_members(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    after: &NetworkRecord,
    moving: &[AttachmentId],
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<()> {
    let _lock = ctx.lock_network(name)?;
    let mut after = after.clone();
    after.original = find_original_network_settings(ctx, name, before, &after.spec)?;

    idle_reservations::with_reservation_rollback(ctx, |undo_log| {
        let validate = |new: &NetworkSpec| {
            let released = validate_network_change(ctx, name, before, new, moving)?;
            release_incompatible_services_and_ips(undo_log, name, &before.spec, new, &released)?;
            ctx.registry()?.require_used_addresses_in_subnets(name, new, &released)?;
            reclaim_and_check_new_gateway_ips(ctx, name, &before.spec, new)
        };

        let request = after.spec.clone().into();
        network_records::store_network_and_converge_host(
            ctx,
            name,
            &request,
            Some(before),
            &after,
            validate,
            update_members,
        )
        .map(drop)
    })
}

/// Removes the services, and frees the stopped containers' addresses, that the `new` network cannot
/// keep. `released` are the addresses that the members give up themselves.
fn release_incompatible_services_and_ips(
    undo_log: &ReleasedReservationsUndoLog<'_>,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
    released: &[IpAddr],
) -> Result<()> {
    // Services survive only if the network keeps its tenant, and its traffic still passes the
    // router.
    let keeps_services = old.tenant == new.tenant && supports_services(new);
    if supports_services(old) && !keeps_services {
        undo_log.delete_services_losing_their_ip(&[name], |_| true)?;
    }

    if old.has_link() {
        let is_removed = |ip| !is_assignable_address(new, ip) && !released.contains(&ip);
        undo_log.free_stopped_container_and_service_ips(&[name], is_removed)?;
    }
    Ok(())
}

/// Returns whether the network's traffic passes a tenant's router, which balances the services.
fn supports_services(spec: &NetworkSpec) -> bool {
    spec.router_bypass_reason().is_none()
}

/// Returns the value that [`NetworkRecord::original`] must have after the network changes to `new`.
pub fn find_original_network_settings(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
) -> Result<Option<Box<InheritedNetworkSettings>>> {
    if !change_affects_attachments(&before.spec, new) {
        return Ok(before.original.clone());
    }
    let members = list_attachments_affected_by_change(ctx, name, before, new)?;
    Ok(settings_inherited_by_old_attachments(before, &members).map(Box::new))
}

/// Rejects a network's new gateways if containers have those addresses.
pub fn reclaim_and_check_new_gateway_ips(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    let mut gateways = new.gateways.clone();
    // So far, the gateway of a VLAN that gains a tenant has been another machine.
    gateways.retain(|ip| !old.gateways.contains(ip) || old.is_same_vlan_gaining_tenant(new));
    network::reclaim_and_check_gateway_ips(ctx, name, new, &gateways)
}

/// Rejects a change to which a member on any host, or a Docker network, could not adapt. Changes
/// nothing. Returns the addresses that the members will release.
pub fn validate_network_change(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
    moving: &[AttachmentId],
) -> Result<Vec<IpAddr>> {
    let old = &network::resolve_bridge_altname(ctx, before.spec.clone())?;
    if old != new {
        ctx.records.reject_outdated_agents()?;
    }
    access::validate::validate_default_lists(ctx, name, new)?;
    access::validate::reject_change_breaking_container_acls(ctx, name, old, new)?;
    exit::validate::validate_network_exit(ctx, new)?;
    own_router::reject_exit_beside_own_router(ctx, name, new)?;
    if !change_affects_attachments(old, new) {
        return Ok(Vec::new());
    }

    validate_bridge_change(ctx, name, old, new)?;
    reject_change_to_docker_network(ctx, name, old, new)?;
    reject_subnet_change_of_docker_pool(name, before, new)?;

    let preview = dry_run_attachment_updates(ctx, name, before, old, new, moving)?;
    if let Some((first, others)) = preview.blockers.split_first() {
        let error = blocked_by_member_error(ctx, name, &first.member, &first.obstacle);
        return Err(add_blocked_change_hints(ctx, error, old, new, others));
    }

    reject_loss_of_docker_static_ips(ctx, name, new)?;
    Ok(preview.released_ips)
}

/// Checks a new bridge, and that port security would cover the whole segment.
fn validate_bridge_change(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    if let Some(bridge) = &new.bridge
        && old.bridge != new.bridge
    {
        network::reject_non_bridge_link(ctx, name, bridge)?;
    }
    // Skip the check if the network already had port security and keeps its bridge and VLAN,
    // because it was made when port security was turned on.
    if !old.port_security || changes_bridge_or_vlan(old, new) {
        network::require_port_security_on_segment(ctx, new, Some(name))?;
    }
    Ok(())
}

#[derive(Default)]
struct MemberPreview {
    /// The addresses that the members would give up.
    released_ips: Vec<IpAddr>,
    blockers: Vec<BlockingMember>,
}

struct BlockingMember {
    member: AttachmentRecord,
    /// The reason, phrased as the end of a sentence.
    obstacle: String,
}

fn dry_run_attachment_updates(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
    moving: &[AttachmentId],
) -> Result<MemberPreview> {
    let members = list_attachments_affected_by_change(ctx, name, before, new)?;
    let original = settings_inherited_by_old_attachments(before, &members);

    let mut preview = MemberPreview::default();
    for member in members {
        if moving.contains(&member.owner) {
            continue;
        }
        let inherited = find_inherited_settings(&member, original.as_ref()).unwrap_or_default();
        let updated = preview_updated_attachment_record(&member, &inherited, new);
        let overlap = find_overlap_with_other_interface(ctx, &member, &updated)?;
        let freed = find_freed_addresses(&member, &updated);
        preview.released_ips.extend(freed.iter().map(IpNetwork::ip));

        let obstacle = why_member_blocks_update(&member, &updated, old, new).or(overlap);
        if let Some(obstacle) = obstacle {
            preview.blockers.push(BlockingMember { member, obstacle });
        }
    }
    Ok(preview)
}

fn add_blocked_change_hints(
    ctx: &Context,
    mut error: Error,
    old: &NetworkSpec,
    new: &NetworkSpec,
    others: &[BlockingMember],
) -> Error {
    // The user may have simply forgotten `--tenant`, which `--exact` takes as a request to remove
    // the tenant.
    if let (Some(tenant), None) = (&old.tenant, &new.tenant) {
        error = error.replace_hints(format!(
            "to keep the tenant, specify it: --tenant {tenant}; to remove it, detach all \
             members first"
        ));
    }
    if !others.is_empty() {
        let names = others.iter().map(|BlockingMember { member, .. }| {
            format!(
                "`{}`{}",
                member.owner.target,
                format_remote_host_suffix(ctx, &member.owner.host)
            )
        });
        error = error.with_hint(format!("{} cannot be updated either", join_with_commas(names)));
    }
    error
}

/// Rejects a change that removes an address that a Docker container requests with `--ip`. A stopped
/// container could never start again without that address.
fn reject_loss_of_docker_static_ips(
    ctx: &Context,
    name: &NetworkName,
    new: &NetworkSpec,
) -> Result<()> {
    let mut lost = Vec::new();
    for (_, ip, address_record) in ctx.registry()?.used_addresses(Some(name))? {
        if let Some(ReservationNote::Docker(host, container)) =
            address_record.note.as_deref().map(ReservationNote::from)
            && container.fixed
            && !is_assignable_address(new, ip)
        {
            lost.push(format!(
                "{ip} of `{}`{}",
                escape_and_truncate(&container.name),
                format_remote_host_suffix(ctx, host)
            ));
        }
    }
    if lost.is_empty() {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "network `{name}` would lack addresses that Docker's containers ask for with --ip: {}",
        join_with_commas(lost)
    ))
    .with_hint(
        "remove those containers, run `netpipe gc` on their host, and recreate them after the \
         change",
    ))
}

/// Rejects a change that would leave a Docker network out of date.
///
/// Docker cannot change a network, so new containers would get the old subnet and gateway. The
/// Docker networks that the agent maintains are exempt, because the agent recreates them.
fn reject_change_to_docker_network(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    let is_outdated =
        |docker: &DockerNetworkRecord| is_docker_network_outdated(docker, name, old, new);

    let docker_networks = ctx.registry()?.list_records(&keys::all_docker_networks_prefix())?;
    let docker_networks: Vec<DockerNetworkRecord> = docker_networks.into_iter().flatten().collect();

    let has_ipv6 = |spec: &NetworkSpec| spec.subnets.iter().any(IpNetwork::is_ipv6);
    let declaring =
        docker_networks.iter().find(|docker| docker.tenant_network_name().as_ref() == Some(name));
    if let Some(docker) = declaring.filter(|_| has_ipv6(new) && !has_ipv6(old)) {
        let host = escape_and_truncate(&docker.host);
        let message = format!("Docker has created it without IPv6 on host `{host}`");
        return Err(Error::conflict(message).with_hint(
            "run `docker compose down` on all hosts, set `enable_ipv6: true`, and run `docker \
             compose up`",
        ));
    }

    let Some(docker) = docker_networks.into_iter().find(is_outdated) else {
        return Ok(());
    };

    const SHORT_ID_LEN: usize = 12;
    let id = docker.id.get(..SHORT_ID_LEN).unwrap_or(&docker.id);
    Err(Error::conflict(format!(
        "Docker on host `{}` has a copy of network `{name}`, and cannot change it",
        escape_and_truncate(&docker.host)
    ))
    .with_hint(format!(
        "remove it with `docker compose down` or `{}`, and afterwards recreate it and its \
         containers",
        command!("docker network rm", id)
    )))
}

fn is_docker_network_outdated(
    docker: &DockerNetworkRecord,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> bool {
    let is_changed = |subnet: &IpNetwork| {
        old.subnets.contains(subnet) && changes_subnet_or_gateway(old, new, *subnet)
    };

    // A Docker network that declares this tenant network itself is outdated by a change that needs
    // containers to be reattached, such as another tenant, or by a change to any subnet.
    let declares_network = docker.tenant_network_name().as_ref() == Some(name);
    if declares_network {
        return disruptive_setting_change_name(old, new).is_some()
            || old.subnets.iter().any(is_changed);
    }
    // Any other Docker network is outdated if it uses an unmanaged network, and one of the subnets
    // that it has copied changes.
    !old.is_managed()
        && !docker.is_unmanaged_mirror()
        && does_docker_network_use_network(docker, name, old)
        && (docker.subnets.iter().any(is_changed) || old.is_same_vlan_gaining_tenant(new))
}

fn does_docker_network_use_network(
    docker: &DockerNetworkRecord,
    name: &NetworkName,
    spec: &NetworkSpec,
) -> bool {
    match docker.link_arg() {
        Ok(LinkArg::Network(network)) => network == *name,
        Ok(LinkArg::Link(link)) => {
            let is_in_vlan = docker.link_config().is_ok_and(|config| config.vlan == spec.vlan);
            docker.gives_addresses && spec.bridge == Some(link.name) && is_in_vlan
        }
        _ => false,
    }
}

/// Rejects removing a subnet from which a Docker network of another driver takes addresses through
/// netpipe's IPAM.
///
/// netpipe has no record of a Docker network of another driver. It is recognised by its gateway
/// address, which is listed in the network's `engine_exclusions`.
fn reject_subnet_change_of_docker_pool(
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
) -> Result<()> {
    let Some(subnet) = before
        .engine_exclusions
        .iter()
        .filter_map(|excluded| find_containing_subnet(&before.spec.subnets, excluded.ip))
        .find(|subnet| !new.subnets.contains(subnet))
    else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "a Docker network takes its addresses from {subnet} of network `{name}`, and cannot \
         change its subnet"
    ))
    .with_hint("remove it with `docker network rm`, and afterwards recreate it and its containers"))
}

/// Rejects removing a network's tenant or NAT while Docker containers keep addresses in it. Docker
/// would lose the network, and its stopped containers could never start again.
pub fn reject_unmanaging_if_docker_uses(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    if !old.is_managed() || new.is_managed() {
        return Ok(());
    }

    let tenant = old.tenant.as_ref();
    let option = tenant.map_or("--nat".to_owned(), |tenant| format!("--tenant {tenant}"));
    for (_, ip, address_record) in ctx.registry()?.used_addresses(Some(name))? {
        if matches!(
            address_record.note.as_deref().map(ReservationNote::from),
            Some(ReservationNote::Docker(..))
        ) {
            return Err(Error::conflict(format!(
                "a Docker container keeps {ip} in network `{name}`, which Docker cannot use \
                 without {option}"
            ))
            .with_hint(format!(
                "add {option}, or remove the containers of `{}`",
                command!("docker ps -a --filter", format!("network={name}"))
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipam::member_settings::tests::sample_network;

    #[test]
    fn adding_a_subnet_of_an_existing_family_does_not_affect_members() {
        let affects =
            |new| change_affects_attachments(&sample_network("10.0.0.1/24"), &sample_network(new));
        assert!(!affects("10.0.0.1/24 10.1.0.1/24"));
        for new in ["10.0.0.1/23", "10.0.0.9/24", "10.0.0.1/24 fd00::1/64"] {
            assert!(affects(new), "{new}");
        }
    }
}
