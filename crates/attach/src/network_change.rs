//! Changes a network together with its members on this host.
//!
//! The network's record is written first. A member that lags behind it has drifted, so `check --repair` and the agent
//! finish a killed change in the same way as they bring it to other hosts.

use std::collections::BTreeSet;

use crate::attach::member::admit_subnets;
use crate::change::update::edit_attachment;
use crate::inherited::{self, describe_update, plan_update};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord, Owner};
use netpipe_resolve::Inside;
use netpipe_spec::{NetworkName, listed, shown};
use netpipe_tenants::ipam::change;

/// Replaces a network that is still as the caller saw it, and changes its members in place: all or nothing. The
/// caller itself moves the members in `moving` to the network's new bridge or VLAN, and holds no lock.
pub fn change_network(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    after: &NetworkRecord,
    moving: &[Owner],
) -> Result<()> {
    let update = |ctx: &Context| update_members(ctx, name);
    change::replace_network(ctx, name, before, after, moving, &update)?;
    netpipe_host::setup::refresh(ctx);

    if before.spec.is_served() && !after.spec.is_served() {
        ctx.warn(format!(
            "without a tenant or NAT, `docker run --network {name}` no longer works"
        ));
    }
    if before.spec.subnets != after.spec.subnets
        || change::affects_members(&before.spec, &after.spec)
    {
        warn_of_unchanged_members(ctx, name, before).unwrap_or_else(|error| {
            ctx.warn(format!("cannot check the members of `{name}`: {error}"));
        });
    }
    Ok(())
}

/// One line for each member on this host that differs from `network`.
pub fn describe_member_updates(
    ctx: &Context,
    name: &NetworkName,
    network: &NetworkRecord,
) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for member in ctx.registry()?.select(&[Having::Network(name)])? {
        let Owner { target, ifname, .. } = &member.owner;
        if let Some(updated) = plan_update(ctx, &member, network)? {
            let what = describe_update(&member, &updated);
            lines.push(format!("`{ifname}` of `{target}` follows, and gets {what}"));
        } else if is_half_updated(&member) {
            lines.push(format!(
                "the change of `{ifname}` of `{target}` is unfinished"
            ));
        }
    }
    Ok(lines)
}

/// Whether a process was killed, or is still at work, while it changed what the member takes from its network.
fn is_half_updated(member: &AttachmentRecord) -> bool {
    let earlier = member.replaces.as_ref();
    earlier.is_some_and(|it| it.network == member.network && it.inherited != member.inherited)
}

/// Makes this host's members match the stored network.
pub fn update_members(ctx: &Context, name: &NetworkName) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(network) = registry.network_record(name)? else {
        return Ok(());
    };

    for member in registry.select(&[Having::Network(name)])? {
        let Owner { target, ifname, .. } = &member.owner;
        update_member(ctx, &member, &network).map_err(|error| {
            error.while_doing(&format!("`{ifname}` of `{target}` cannot follow"))
        })?;
    }
    Ok(())
}

fn update_member(ctx: &Context, member: &AttachmentRecord, network: &NetworkRecord) -> Result<()> {
    let updated = plan_update(ctx, member, network)?;
    if let Some(updated) = &updated {
        refuse_route_conflicts(ctx, member, updated)?;
    }
    if is_half_updated(member) || updated.is_some() {
        edit_attachment(ctx, &member.owner, |it| inherited::update_record(ctx, it))?;
    }
    Ok(())
}

/// Refuses a larger subnet that the target already routes elsewhere, as a new attachment would.
fn refuse_route_conflicts(
    ctx: &Context,
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
) -> Result<()> {
    let pairs = member.addresses.iter().zip(&updated.addresses);
    let grown = Vec::from_iter(pairs.filter(|(old, new)| new.prefix() < old.prefix()));
    if grown.is_empty() {
        return Ok(());
    }
    if member.is_host() {
        return admit_subnets(ctx, updated).map(drop);
    }
    let TargetState::Here(place) = target_state::of(ctx, member)? else {
        return Ok(());
    };

    let (inside, _) = Inside::read(&place.netns, |_| Vec::new())?;
    let check = |address| inside.check_free(address, &member.owner.ifname, member.same_subnet);
    // A later interface may share the subnet on purpose.
    for (_, new) in grown.into_iter().filter(|(old, _)| check(**old).is_ok()) {
        check(*new)
            .map_err(|error| error.hint_instead("remove that route, or detach the container"))?;
    }
    Ok(())
}

/// Makes one attachment match its network.
pub(crate) fn repair_member(ctx: &Context, member: &AttachmentRecord) -> Result<()> {
    let network = inherited::read_network(ctx, member);
    let Some((name, network)) = member.network.as_ref().zip(network) else {
        return Ok(());
    };

    if inherited::is_left_behind(ctx, member, &network)? {
        let Owner { target, ifname, .. } = &member.owner;
        return Err(Error::failed(format!("network `{name}` has left `{}`", member.link)).hint(format!(
            "apply the topology again, or run: netpipe attach {target} net:{name} -i {ifname} --exact"
        )));
    }
    update_member(ctx, member, &network)
}

/// Tells of the members that this process has not brought up to date.
fn warn_of_unchanged_members(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(network) = registry.network_record(name)? else {
        return Ok(());
    };
    let mut new_subnets = network.spec.subnets.clone();
    new_subnets.retain(|subnet| !before.spec.subnets.contains(subnet));

    let mut hosts = BTreeSet::new();
    let mut other_prefix = BTreeSet::new();
    let mut missing_family = BTreeSet::new();
    for member in registry.list_members_anywhere(name)? {
        let updated = plan_update(ctx, &member, &network)?;
        if updated.is_some() {
            hosts.insert(shown(&member.owner.host));
        }

        let member = updated.unwrap_or(member);
        let addresses = &member.addresses;
        for subnet in &new_subnets {
            if addresses
                .iter()
                .any(|it| subnet.contains(it.ip()) && subnet.prefix() != it.prefix())
            {
                other_prefix.insert(member.owner.target.to_string());
            }
            if member.auto && addresses.iter().all(|it| it.is_ipv4() != subnet.is_ipv4()) {
                missing_family.insert(member.owner.target.to_string());
            }
        }
    }

    for (names, what) in [
        (
            hosts,
            "follow through their host's agent, or at `netpipe check --repair` (releases up to 0.5.0 do not), on",
        ),
        (
            other_prefix,
            "keep the prefix length that they specify, until `netpipe attach --exact` or their file changes it:",
        ),
        (
            missing_family,
            "get an address in the new subnet only when they are detached and attached again:",
        ),
    ] {
        if !names.is_empty() {
            ctx.warn(format!("members of `{name}` {what} {}", listed(names)));
        }
    }
    Ok(())
}
