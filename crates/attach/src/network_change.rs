//! Changes a network while containers are attached to it, and updates those *members* in place.
//!
//! The network's record is written first, and a member that does not match it has drifted. So a
//! repair needs nothing special to finish a killed change, or to apply it on another host.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::attach::host_target::check_subnets_against_host_routes;
use crate::change::network_dns;
use crate::change::resolv_conf;
use crate::change::update::lock_and_update_attachment;
use crate::inherited_settings::{self, describe_inherited_changes, plan_record_matching_network};
use crate::inspect::self_managed::is_self_managed;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_host::address::neighbour_probe;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_spec::{NetworkName, NetworkSpec, escape_and_truncate, join_with_commas};
use netpipe_tenants::ipam::{member_settings, network_update};

/// Replaces a network's record if it still equals `before`, and updates the network's attachments
/// in place.
///
/// Rolls everything back on failure. The attachments in `moving` are skipped: the caller moves them
/// to the network's new bridge or VLAN. The caller must hold no lock.
pub fn update_network_and_its_attachments(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    after: &NetworkRecord,
    moving: &[AttachmentId],
) -> Result<()> {
    // Check the routes of all members first, so that the last one does not undo the others' updates.
    for member in list_local_attachments_in_network(ctx, name)? {
        if let Some(planned) = plan_record_matching_network(ctx, &member, after)? {
            reject_subnets_routed_in_container(ctx, &member, &planned).map_err(|error| {
                prefix_error_with_attachment_id(error, &member.owner)
                    .with_hint("nothing has changed")
            })?;
        }
    }

    let update_members =
        |ctx: &Context| update_local_attachments_of_network(ctx, name, Some(&before.spec));
    network_update::replace_network_and_update_members(
        ctx,
        name,
        before,
        after,
        moving,
        &update_members,
    )?;
    netpipe_host::setup::sync_cdi_and_podman_networks_or_warn(ctx);

    if before.spec.is_managed() && !after.spec.is_managed() {
        ctx.warn(format!(
            "without a tenant or NAT, `{}` no longer works",
            command!("docker run --network", name)
        ));
    }
    if before.spec.subnets != after.spec.subnets
        || network_update::change_affects_attachments(&before.spec, &after.spec)
    {
        warn_of_outdated_attachments(ctx, name, before);
    }
    Ok(())
}

/// Returns one line of text for each attachment on this host that would be updated in place to
/// match `network`, or whose update is unfinished. The `leaving` ones are detached first.
pub fn describe_planned_attachment_updates(
    ctx: &Context,
    name: &NetworkName,
    network: &NetworkRecord,
    leaving: &[AttachmentId],
) -> Result<Vec<String>> {
    let mut members = list_local_attachments_in_network(ctx, name)?;
    members.retain(|member| !leaving.contains(&member.owner));

    let mut lines = Vec::new();
    for member in members {
        let AttachmentId { target, ifname, .. } = &member.owner;
        if let Some(updated) = plan_record_matching_network(ctx, &member, network)? {
            let changes = describe_inherited_changes(&member, &updated);
            lines.push(format!("`{ifname}` of `{target}` follows, and gets {changes}"));
        } else if has_unfinished_update(&member) {
            lines.push(format!("the change of `{ifname}` of `{target}` is unfinished"));
        }
    }
    Ok(lines)
}

/// Returns whether an update of the member's inherited network settings is unfinished, because its
/// process was killed or is still running.
fn has_unfinished_update(member: &AttachmentRecord) -> bool {
    // During an update, `replaces` holds the record from before the update.
    let Some(previous) = &member.replaces else {
        return false;
    };
    previous.network == member.network && previous.inherited != member.inherited
}

pub fn sync_local_attachments_to_network(ctx: &Context, name: &NetworkName) -> Result<()> {
    update_local_attachments_of_network(ctx, name, None)
}

fn list_local_attachments_in_network(
    ctx: &Context,
    name: &NetworkName,
) -> Result<Vec<AttachmentRecord>> {
    ctx.registry()?.find_attachments(&[AttachmentFilter::Network(name)])
}

fn prefix_error_with_attachment_id(error: Error, member: &AttachmentId) -> Error {
    let AttachmentId { target, ifname, .. } = member;
    error.with_prefix(&format!("`{ifname}` of `{target}` cannot be updated"))
}

/// Updates a network's attachments on this host to match the stored network. `before` is the network
/// from before the caller's change, if it makes one.
fn update_local_attachments_of_network(
    ctx: &Context,
    name: &NetworkName,
    before: Option<&NetworkSpec>,
) -> Result<()> {
    let Some(network) = ctx.registry()?.network_record(name)? else {
        return Ok(());
    };

    // Sort the members, so that new addresses are allocated in the same order as the existing
    // addresses.
    let mut members = list_local_attachments_in_network(ctx, name)?;
    members.sort_by_key(|record| record.addresses.first().map(IpNetwork::ip));
    for listed in &members {
        let update = || match read_attachment_after_running_commands(ctx, listed, &network.spec)? {
            Some(member) => update_one_attachment_to_match_network(ctx, &member, &network, before),
            None => Ok(()),
        };
        update().map_err(|error| prefix_error_with_attachment_id(error, &listed.owner))?;
    }
    Ok(())
}

/// Returns the member's record once no command works on it with the network's earlier settings, or
/// `None` if it has left.
fn read_attachment_after_running_commands(
    ctx: &Context,
    listed: &AttachmentRecord,
    network: &NetworkSpec,
) -> Result<Option<AttachmentRecord>> {
    let mut settings_in_use = std::iter::once(listed).chain(listed.replaces.as_deref());
    if settings_in_use
        .all(|record| member_settings::has_inherited_current_network_settings(record, network))
    {
        return Ok(Some(listed.clone()));
    }

    let _lock = ctx.lock_target(&listed.owner.target)?;
    let member = ctx.registry()?.attachment(&listed.owner)?;
    Ok(member.filter(|member| member.network == listed.network))
}

fn update_one_attachment_to_match_network(
    ctx: &Context,
    member: &AttachmentRecord,
    network: &NetworkRecord,
    before: Option<&NetworkSpec>,
) -> Result<()> {
    // Plan the member's new record first. The plan shows whether there is anything to do, and lets
    // new subnets be checked before the member is locked.
    let planned_record = plan_record_matching_network(ctx, member, network)?;
    if let Some(planned_record) = &planned_record {
        reject_subnets_routed_in_container(ctx, member, planned_record)?;
    }
    if planned_record.is_none() && !has_unfinished_update(member) {
        return Ok(());
    }
    update_attachment_retrying_ip_conflicts(ctx, member, before)?;

    if (member.network_dns_servers() != network.spec.dns || has_unfinished_update(member))
        && let Some(mut updated) = ctx.registry()?.attachment(&member.owner)?
    {
        network_dns::apply_network_dns_servers_to_container(ctx, &mut updated);
    }
    Ok(())
}

/// Updates an attachment to match its network. Tries again if another attachment has just taken the
/// chosen address, or if the address first had to be probed on the link.
fn update_attachment_retrying_ip_conflicts(
    ctx: &Context,
    member: &AttachmentRecord,
    before: Option<&NetworkSpec>,
) -> Result<()> {
    let mut lost_races = 0;
    loop {
        let mut chosen_addresses = Vec::new();
        let result = lock_and_update_attachment(ctx, &member.owner, |record| {
            let earlier_addresses = record.addresses.clone();
            inherited_settings::merge_network_into_record(ctx, record, lost_races)?;
            // An address that a rollback takes away must leave no trace.
            if let Some((before, inherited)) = before.zip(record.inherited.as_mut()) {
                inherited.former_ips.retain(|ip| {
                    member_settings::includes_ip_family_of(&before.subnets, *ip)
                        || earlier_addresses.iter().all(|address| address.ip() != *ip)
                });
            }
            chosen_addresses.clone_from(&record.addresses);
            Ok(())
        });
        let error = match result {
            Ok(Some(mut updated)) => {
                resolv_conf::update_nameserver_after_tenant_change(ctx, member, &mut updated);
                return Ok(());
            }
            Ok(None) => return Ok(()),
            Err(error) => error,
        };

        // The agents of all hosts react to the change at the same moment, so another member may
        // have taken the chosen address first. That is worth another try, whereas any other
        // conflict would come back.
        let may_retry = error.kind() == ErrorKind::Conflict && lost_races < MAX_CAS_ATTEMPTS;
        if may_retry && is_any_ip_taken_by_other(ctx, member, &chosen_addresses)? {
            lost_races += 1;
            continue;
        }

        // The attempt may have failed only because it needs the results of address probes. Send the
        // queued probes, and retry if there were any.
        let probes_were_sent = neighbour_probe::send_queued_address_probes(ctx)?;
        if !probes_were_sent {
            return Err(error);
        }
    }
}

fn is_any_ip_taken_by_other(
    ctx: &Context,
    member: &AttachmentRecord,
    addresses: &[IpNetwork],
) -> Result<bool> {
    for ip in addresses.iter().map(IpNetwork::ip) {
        if let Some(name) = &member.network
            && !member.has_address(Some(name), ip)
            && ctx.registry()?.is_address_used(name, ip)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rejects a new or enlarged subnet that the target already routes elsewhere, as `attach` would for
/// a new attachment. Skips a target that is not running or manages its own routes.
fn reject_subnets_routed_in_container(
    ctx: &Context,
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
) -> Result<()> {
    let find_old_address =
        |new: IpNetwork| member.addresses.iter().find(|old| old.ip() == new.ip());
    // A shorter prefix, such as `/16` in place of `/24`, covers addresses that the old one did not.
    let is_new_or_enlarged = |new: &IpNetwork| match find_old_address(*new) {
        Some(old) => new.prefix() < old.prefix(),
        None => true,
    };
    let mut grown_addresses = updated.addresses.clone();
    grown_addresses.retain(is_new_or_enlarged);
    if grown_addresses.is_empty() {
        return Ok(());
    }

    // The member is the host itself, so its routes are the ones that the subnets could collide
    // with.
    if member.is_host_target() {
        return check_subnets_against_host_routes(ctx, updated).map(drop);
    }
    // A stopped or vanished container has no routes to collide with.
    let TargetState::Here(resolved_target) = target_state::query_for_record(ctx, member)? else {
        return Ok(());
    };

    let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;
    if is_self_managed(ctx, resolved_target.container_processes().as_ref(), member, &netns_state)? {
        return Ok(());
    }

    let check_no_overlap = |address| {
        netns_state.reject_address_or_subnet_in_use(
            address,
            &member.owner.ifname,
            member.same_subnet,
        )
    };
    for new in grown_addresses {
        // Skip a subnet that already overlapped before the change: a later interface may share that
        // subnet on purpose.
        if let Some(old) = find_old_address(new)
            && check_no_overlap(*old).is_err()
        {
            continue;
        }
        check_no_overlap(new)
            .map_err(|error| error.replace_hints("remove that route, or detach the container"))?;
    }
    Ok(())
}

/// Makes one attachment match its network. Fails if the network has moved to another bridge or
/// VLAN.
pub(crate) fn sync_attachment_with_its_network(
    ctx: &Context,
    member: &AttachmentRecord,
) -> Result<()> {
    let network = inherited_settings::read_attachment_network_record(ctx, member);
    let Some((name, network)) = member.network.as_ref().zip(network) else {
        return Ok(());
    };

    if inherited_settings::is_on_old_bridge_or_vlan(ctx, member, &network)? {
        let AttachmentId { target, ifname, .. } = &member.owner;
        return Err(Error::failed(format!("network `{name}` has left `{}`", member.link))
            .with_hint(format!(
                "apply the topology again, or run: {}",
                command!("netpipe attach", target, format!("net:{name}"), "-i", ifname, "--exact")
            )));
    }
    update_one_attachment_to_match_network(ctx, member, &network, None)
}

fn warn_of_outdated_attachments(ctx: &Context, name: &NetworkName, before: &NetworkRecord) {
    if let Err(error) = try_warn_of_outdated_attachments(ctx, name, before) {
        ctx.warn(format!("cannot check the members of `{name}`: {error}"));
    }
}

/// The hosts and targets that the user is warned about after a network change, grouped by warning.
#[derive(Default)]
struct OutdatedMembers {
    /// The hosts whose attachments do not match the changed network yet.
    hosts: BTreeSet<String>,
    /// The targets whose prefix length differs from that of a new subnet.
    other_prefix: BTreeSet<String>,
    /// The targets that get no address in a new subnet's IP family.
    missing_family: BTreeSet<String>,
    /// The containers whose DNS server has changed.
    new_resolver: BTreeSet<String>,
}

fn find_attachments_with_old_settings(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    network: &NetworkRecord,
) -> Result<OutdatedMembers> {
    let mut new_subnets = network.spec.subnets.clone();
    new_subnets.retain(|subnet| !before.spec.subnets.contains(subnet));
    let old_settings = (&before.spec).into();

    let mut outdated = OutdatedMembers::default();
    for member in
        network_update::list_attachments_affected_by_change(ctx, name, before, &network.spec)?
    {
        let target = member.owner.target.to_string();
        // A container uses its network's gateway as its DNS server, so a new gateway is a new
        // server.
        let obsolete_gateway =
            member_settings::find_obsolete_gateway(&member, &old_settings, &network.spec);
        let has_new_servers = before.spec.dns != network.spec.dns
            && !network.spec.is_managed()
            && !member.is_docker_endpoint();
        let gains_tenant = before.spec.is_same_vlan_gaining_tenant(&network.spec);
        if member.container.is_some()
            && (obsolete_gateway.is_some() || has_new_servers || gains_tenant)
        {
            outdated.new_resolver.insert(target.clone());
        }

        // A member that still differs from the network has yet to be updated by its own host.
        let updated = plan_record_matching_network(ctx, &member, network)?;
        if updated.is_some() {
            outdated.hosts.insert(escape_and_truncate(&member.owner.host));
        }

        // Compare the new subnets with the addresses that the member has once it is updated.
        let updated_member = updated.unwrap_or(member);
        for subnet in &new_subnets {
            let has_other_prefix = |address: &IpNetwork| {
                subnet.contains(address.ip()) && subnet.prefix() != address.prefix()
            };
            if updated_member.addresses.iter().any(has_other_prefix) {
                outdated.other_prefix.insert(target.clone());
            }
            // The member lets netpipe choose its addresses, so the user would expect one in the new
            // subnet, yet it has none of that IP family.
            if updated_member.auto
                && !member_settings::includes_ip_family_of(&updated_member.addresses, subnet.ip())
            {
                outdated.missing_family.insert(target.clone());
            }
        }
    }
    Ok(outdated)
}

fn try_warn_of_outdated_attachments(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(network) = registry.network_record(name)? else {
        return Ok(());
    };
    let outdated = find_attachments_with_old_settings(ctx, name, before, &network)?;

    let warn_of = |names: BTreeSet<String>, message: &str| {
        if !names.is_empty() {
            ctx.warn(format!("members of `{name}` {message} {}", join_with_commas(names)));
        }
    };
    warn_of(
        outdated.hosts,
        "follow through their host's agent, or at `netpipe check --repair`, on",
    );
    warn_of(
        outdated.other_prefix,
        "keep the prefix length that they specify, until `netpipe attach --exact` or their \
             file changes it:",
    );
    warn_of(
        outdated.missing_family,
        "get no address in the new subnet, because their options exclude it, an earlier \
             release attached them, or their engine must restart them:",
    );
    warn_of(
        outdated.new_resolver,
        "have a new DNS server, so restart programs that read resolv.conf only once, such \
             as nginx, in",
    );
    Ok(())
}
