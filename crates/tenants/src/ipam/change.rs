//! Changes a registered network, unless one of its members could not follow.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::members::{
    choose_original, find_inheritance, find_moved_gateway, find_subnet, has_family_of,
    preview_settings,
};
use super::obstacle::{
    changes_segment, changes_subnet, describe_host, describe_router_change, explain_obstacle,
    find_obstacle, find_overlap, is_host_address,
};
use super::{network, register, stopped};
use crate::{access, exit};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_plan::update::find_freed_addresses;
use netpipe_registry::docker::DockerNetwork;
use netpipe_registry::inherited::MemberSettings;
use netpipe_registry::keys;
use netpipe_registry::note::Note;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord, Owner};
use netpipe_spec::{LinkArg, NetworkName, NetworkSpec, listed, shown};

/// Replaces a network that is still as the caller saw it, all or nothing.
///
/// The caller itself moves or detaches the members in `moving`. `update_members` makes this host's members match
/// the stored network; after a failure it runs again, with the old network stored.
pub fn replace_network(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    after: &NetworkRecord,
    moving: &[Owner],
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<()> {
    let old = &before.spec;
    let mut after = after.clone();
    after.original = find_original_settings(ctx, name, before, &after.spec)?;

    stopped::changing(ctx, |freed| {
        let admit = |new: &NetworkSpec| {
            let released = admit_change(ctx, name, before, new, moving)?;
            if old.why_unrouted().is_none()
                && (old.tenant != new.tenant || new.why_unrouted().is_some())
            {
                freed.remove_services(&[name], |_| true)?;
            }
            if old.is_served() {
                freed.make_way(&[name], |ip| {
                    !is_host_address(new, ip) && !released.contains(&ip)
                })?;
            }
            ctx.registry()?.refuse_outside(name, new, &released)?;
            admit_new_gateways(ctx, name, old, new)
        };
        let request = after.spec.clone().into();
        register::put(
            ctx,
            name,
            &request,
            Some(before),
            &after,
            admit,
            update_members,
        )
        .map(drop)
    })
}

/// The value of [`NetworkRecord::original`] after a change to `new`.
pub fn find_original_settings(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
) -> Result<Option<Box<MemberSettings>>> {
    if !affects_members(&before.spec, new) {
        return Ok(before.original.clone());
    }
    let members = list_affected_members(ctx, name, before, new)?;
    Ok(choose_original(before, &members).map(Box::new))
}

/// The members on all hosts that a change may concern.
pub fn list_affected_members(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
) -> Result<Vec<AttachmentRecord>> {
    if affects_unaddressed_members(before, new) {
        // No key leads from a network to them.
        return ctx.registry()?.list_members_anywhere(name);
    }
    ctx.registry()?.list_addressed_members(name)
}

/// Whether a change concerns members without an address. A routed network has none.
fn affects_unaddressed_members(before: &NetworkRecord, new: &NetworkSpec) -> bool {
    let old = &before.spec;
    let changes_ports = |it: &MemberSettings| {
        it.bridge != new.bridge || it.vlan != new.vlan || it.port_security != new.port_security
    };
    !old.is_routed()
        && (describe_router_change(old, new).is_some()
            || changes_ports(&old.into())
            || before.original.as_deref().is_some_and(changes_ports))
}

/// Refuses the new gateways of a network if containers have those addresses.
pub fn admit_new_gateways(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    let mut gateways = new.gateways.clone();
    gateways.retain(|ip| !old.gateways.contains(ip));
    network::admit_gateways(ctx, name, new, &gateways)
}

/// Whether existing members may have to change. They need not for ranges, access lists or a family's further subnet.
pub fn affects_members(old: &NetworkSpec, new: &NetworkSpec) -> bool {
    describe_router_change(old, new).is_some()
        || changes_segment(old, new)
        || old.port_security != new.port_security
        || old.gives_default_route() != new.gives_default_route()
        || old.subnets.iter().any(|it| changes_subnet(old, new, *it))
        || new
            .subnets
            .iter()
            .any(|it| !has_family_of(&old.subnets, it.ip()))
}

/// Refuses a change that a member on any host, or a network of Docker's, could not follow. Changes nothing.
/// Returns the addresses that the members will release.
pub fn admit_change(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
    moving: &[Owner],
) -> Result<Vec<IpAddr>> {
    let old = &network::with_link_name(ctx, before.spec.clone())?;
    access::admit::admit_defaults(ctx, name, Some(old), new)?;
    exit::admit::admit(ctx, name, new)?;
    if !affects_members(old, new) {
        return Ok(Vec::new());
    }

    if let Some(bridge) = new.bridge.as_ref().filter(|_| old.bridge != new.bridge) {
        network::refuse_other_link(ctx, name, bridge)?;
    }
    if !old.port_security || changes_segment(old, new) {
        network::refuse_open_ports(ctx, new, Some(name))?;
    }
    refuse_docker_networks(ctx, name, old, new)?;
    refuse_docker_pools(name, before, new)?;

    let members = list_affected_members(ctx, name, before, new)?;
    let original = choose_original(before, &members);
    let mut released = Vec::new();
    let mut blocked = Vec::new();
    for member in members {
        if moving.contains(&member.owner) {
            continue;
        }
        let inherited = find_inheritance(&member, original.as_ref()).unwrap_or_default();
        let updated = preview_settings(&member, &inherited, new);
        let overlap = find_overlap(ctx, &member, &updated)?;
        let lost = find_freed_addresses(&member, &updated);
        released.extend(lost.iter().map(IpNetwork::ip));

        // An older agent would change the router, but not its members.
        let may_not_follow = member.inherited.is_none() && member.owner.host != ctx.host;
        let must_follow =
            !lost.is_empty() || find_moved_gateway(&member, &old.into(), new).is_some();
        let too_old = (may_not_follow && must_follow)
            .then(|| "was attached by a release that cannot follow this change".into());

        if let Some(obstacle) = find_obstacle(&member, &updated, old, new)
            .or(overlap)
            .or(too_old)
        {
            blocked.push((member, obstacle));
        }
    }

    let Some(((member, obstacle), others)) = blocked.split_first() else {
        refuse_losing_fixed_addresses(ctx, name, new)?;
        return Ok(released);
    };
    let mut error = explain_obstacle(ctx, name, member, obstacle);
    if let (Some(tenant), None) = (&old.tenant, &new.tenant) {
        error = error.hint_instead(format!(
            "to keep the tenant, specify it: --tenant {tenant}; to remove it, detach all members first"
        ));
    }
    if !others.is_empty() {
        let names = others.iter().map(|(it, _)| {
            format!(
                "`{}`{}",
                it.owner.target,
                describe_host(ctx, &it.owner.host)
            )
        });
        error = error.hint(format!("{} cannot follow either", listed(names)));
    }
    Err(error)
}

/// A stopped Docker container could never start again without the address of its `--ip`.
fn refuse_losing_fixed_addresses(
    ctx: &Context,
    name: &NetworkName,
    new: &NetworkSpec,
) -> Result<()> {
    let mut lost = Vec::new();
    for (_, ip, held) in ctx.registry()?.taken(Some(name))? {
        if let Some(Note::Docker(host, holder)) = held.note.as_deref().map(Note::from)
            && holder.fixed
            && !is_host_address(new, ip)
        {
            lost.push(format!(
                "{ip} of `{}`{}",
                shown(&holder.name),
                describe_host(ctx, host)
            ));
        }
    }
    if lost.is_empty() {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "network `{name}` would lack addresses that Docker's containers ask for with --ip: {}", listed(lost)
    ))
    .hint("remove those containers, run `netpipe gc` on their host, and recreate them after the change"))
}

/// Docker cannot change a network, so its next containers would get the old subnet and gateway. The agent recreates
/// the networks that it keeps for served ones.
fn refuse_docker_networks(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    let is_changed = |it: &IpNetwork| old.subnets.contains(it) && changes_subnet(old, new, *it);
    let is_outdated = |docker: &DockerNetwork| {
        if docker.declared_name().as_ref() == Some(name) {
            return describe_router_change(old, new).is_some()
                || old.subnets.iter().any(is_changed);
        }
        let is_user = match docker.link() {
            Ok(LinkArg::Network(network)) => network == *name,
            Ok(LinkArg::Link(link)) => {
                let is_in_vlan = docker.options().is_ok_and(|it| it.vlan == old.vlan);
                docker.gives_addresses && old.bridge == Some(link.name) && is_in_vlan
            }
            _ => false,
        };
        is_user && !old.is_served() && docker.subnets.iter().any(is_changed)
    };

    let all = ctx.registry()?.singles(&keys::all_docker_networks())?;
    let Some(docker) = all.into_iter().flatten().find(is_outdated) else {
        return Ok(());
    };
    let id = shown(docker.id.get(..12).unwrap_or(&docker.id));
    Err(Error::conflict(format!(
        "Docker on host `{}` has a copy of network `{name}`, and cannot change it",
        shown(&docker.host)
    ))
    .hint(format!(
        "remove it with `docker compose down` or `docker network rm {id}`, and afterwards recreate it and its containers"
    )))
}

/// A network of another driver that takes its addresses from netpipe has no record, but excludes its gateway.
fn refuse_docker_pools(
    name: &NetworkName,
    before: &NetworkRecord,
    new: &NetworkSpec,
) -> Result<()> {
    let excluded = before.kept_off.iter();
    let mut subnets = excluded.filter_map(|it| find_subnet(&before.spec.subnets, it.ip));
    let Some(subnet) = subnets.find(|it| !new.subnets.contains(it)) else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "a Docker network takes its addresses from {subnet} of network `{name}`, and cannot change its subnet"
    ))
    .hint("remove it with `docker network rm`, and afterwards recreate it and its containers"))
}

/// Docker loses a network that has neither a tenant nor NAT, and its stopped containers could never start again.
pub fn refuse_stranding_docker(
    ctx: &Context,
    name: &NetworkName,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Result<()> {
    if !old.is_served() || new.is_served() {
        return Ok(());
    }

    let tenant = old.tenant.as_ref();
    let option = tenant.map_or("--nat".to_owned(), |it| format!("--tenant {it}"));
    for (_, ip, held) in ctx.registry()?.taken(Some(name))? {
        if matches!(held.note.as_deref().map(Note::from), Some(Note::Docker(..))) {
            return Err(Error::conflict(format!(
                "a Docker container keeps {ip} in network `{name}`, which Docker cannot use without {option}"
            ))
            .hint(format!("add {option}, or remove the containers of `docker ps -a --filter network={name}`")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipam::members::tests::create_network;

    #[test]
    fn only_a_further_subnet_of_a_family_leaves_members_alone() {
        let affects = |new| affects_members(&create_network("10.0.0.1/24"), &create_network(new));
        assert!(!affects("10.0.0.1/24 10.1.0.1/24"));
        for new in ["10.0.0.1/23", "10.0.0.9/24", "10.0.0.1/24 fd00::1/64"] {
            assert!(affects(new), "{new}");
        }
    }
}
