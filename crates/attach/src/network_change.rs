//! Changes a network together with its members on this host.
//!
//! The network's record is written first. A member that lags behind it has drifted, so `check --repair` and the agent
//! finish a killed change in the same way as they bring it to other hosts.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use crate::attach::member::admit_subnets;
use crate::change::update::edit_attachment;
use crate::inherited::{self, AddressChoice, describe_update, plan_update};
use crate::inspect::self_managed::is_self_managed;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_host::address::neighbours;
use netpipe_registry::TRIES;
use netpipe_registry::query::Having;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord, Owner};
use netpipe_resolve::Inside;
use netpipe_spec::{Exit, Lists, NetworkName, listed, shown};
use netpipe_tenants::ipam::{change, defaults, members};

/// Replaces a network that is still as the caller saw it, and changes its members in place: all or nothing. The
/// caller itself moves the members in `moving` to the network's new bridge or VLAN, and holds no lock.
pub fn change_network(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    after: &NetworkRecord,
    moving: &[Owner],
) -> Result<()> {
    let former = ctx.registry()?.select(&[Having::Network(name)])?;
    let update = |ctx: &Context| update_or_restore_members(ctx, name, &former);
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
        warn_of_members(ctx, name, before);
    }
    Ok(())
}

/// Like [`defaults::set`], and with `ipv6` the members get their addresses.
pub fn set_defaults(
    ctx: &Context,
    name: &NetworkName,
    before: &NetworkRecord,
    lists: Lists,
    exit: Option<Exit>,
    ipv6: bool,
) -> Result<bool> {
    let update = |ctx: &Context| {
        if ipv6 {
            update_members(ctx, name)
        } else {
            Ok(())
        }
    };
    let has_changed = defaults::set(ctx, name, before, lists, exit, ipv6, &update)?;
    if ipv6 && has_changed {
        warn_of_members(ctx, name, before);
    }
    Ok(has_changed)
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
    update_or_restore_members(ctx, name, &[])
}

/// A member that regains an address family gets its address in `former` back.
fn update_or_restore_members(
    ctx: &Context,
    name: &NetworkName,
    former: &[AttachmentRecord],
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(network) = registry.network_record(name)? else {
        return Ok(());
    };

    // New addresses come in the order of the existing ones.
    let mut members = registry.select(&[Having::Network(name)])?;
    members.sort_by_key(|it| it.addresses.first().map(IpNetwork::ip));
    for member in members {
        let former = former
            .iter()
            .find(|it| it.owner == member.owner)
            .unwrap_or(&member);
        let Owner { target, ifname, .. } = &member.owner;
        update_member(ctx, &member, &network, &former.addresses).map_err(|error| {
            error.while_doing(&format!("`{ifname}` of `{target}` cannot follow"))
        })?;
    }
    Ok(())
}

fn update_member(
    ctx: &Context,
    member: &AttachmentRecord,
    network: &NetworkRecord,
    former: &[IpNetwork],
) -> Result<()> {
    let updated = plan_update(ctx, member, network)?;
    if let Some(updated) = &updated {
        refuse_route_conflicts(ctx, member, updated)?;
    }
    if !is_half_updated(member) && updated.is_none() {
        return Ok(());
    }

    let mut choice = AddressChoice { former, lost: 0 };
    loop {
        let mut chosen = Vec::new();
        let edited = edit_attachment(ctx, &member.owner, |record| {
            inherited::update_record(ctx, record, &choice)?;
            chosen.clone_from(&record.addresses);
            Ok(())
        });
        let Err(error) = edited else {
            return Ok(());
        };

        // The agents of all hosts choose at the same moment.
        if error.kind() == Kind::Conflict
            && choice.lost < TRIES
            && is_taken_by_other(ctx, member, &chosen)?
        {
            choice.lost += 1;
        } else if !neighbours::ask(ctx)? {
            return Err(error);
        }
    }
}

fn is_taken_by_other(
    ctx: &Context,
    member: &AttachmentRecord,
    addresses: &[IpNetwork],
) -> Result<bool> {
    for ip in addresses.iter().map(IpNetwork::ip) {
        if let Some(name) = &member.network
            && !member.holds(Some(name), ip)
            && ctx.registry()?.is_taken(name, ip)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Refuses a new or larger subnet that the target already routes elsewhere, as a new attachment would.
fn refuse_route_conflicts(
    ctx: &Context,
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
) -> Result<()> {
    let find_old = |new: IpNetwork| member.addresses.iter().find(|it| it.ip() == new.ip());
    let mut grown = updated.addresses.clone();
    grown.retain(|new| find_old(*new).is_none_or(|old| new.prefix() < old.prefix()));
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
    if is_self_managed(ctx, place.container_processes().as_ref(), member, &inside)? {
        return Ok(());
    }
    let check = |address| inside.check_free(address, &member.owner.ifname, member.same_subnet);
    // A later interface may share the subnet on purpose.
    grown.retain(|new| find_old(*new).is_none_or(|old| check(*old).is_ok()));
    for new in grown {
        check(new)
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
    update_member(ctx, member, &network, &[])
}

/// Tells of the members that this process has not brought fully up to date.
fn warn_of_members(ctx: &Context, name: &NetworkName, before: &NetworkRecord) {
    if let Err(error) = try_warn_of_members(ctx, name, before) {
        ctx.warn(format!("cannot check the members of `{name}`: {error}"));
    }
}

fn try_warn_of_members(ctx: &Context, name: &NetworkName, before: &NetworkRecord) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(network) = registry.network_record(name)? else {
        return Ok(());
    };
    let mut new_subnets = network.spec.subnets.clone();
    new_subnets.retain(|subnet| !before.spec.subnets.contains(subnet));

    let mut hosts = BTreeSet::new();
    let mut other_prefix = BTreeSet::new();
    let mut missing_family = BTreeSet::new();
    let mut new_resolver = BTreeSet::new();
    let old_settings = (&before.spec).into();
    for member in change::list_affected_members(ctx, name, before, &network.spec)? {
        if member.container.is_some()
            && members::find_moved_gateway(&member, &old_settings, &network.spec).is_some()
        {
            new_resolver.insert(member.owner.target.to_string());
        }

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
            if member.auto && !members::has_family_of(addresses, subnet.ip()) {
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
            "get no address in the new subnet, because their options exclude it, an earlier release attached them, or their engine must restart them:",
        ),
        (
            new_resolver,
            "have a new DNS server, so restart programs that read resolv.conf only once, such as nginx, in",
        ),
    ] {
        if !names.is_empty() {
            ctx.warn(format!("members of `{name}` {what} {}", listed(names)));
        }
    }
    Ok(())
}
