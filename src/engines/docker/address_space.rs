//! The registered networks that hold the addresses of Docker's networks. One that was added for
//! them is removed with the last.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::error::{Error, Result};
use crate::ops::context::links;
use crate::ops::ipam::network;
use crate::ops::{Context, setup};
use crate::registry::record::{KeptOff, NetworkRecord};
use crate::spec::{AddressRange, IfName, NetworkName, NetworkSpec, VlanId};

/// Finds or registers the network for a subnet.
pub(crate) fn find_or_add(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let all = network::list(ctx)?.into_iter();
    let (known, of_tenants): (Vec<_>, Vec<_>) = all.partition(|(_, spec)| spec.tenant.is_none());
    let has_it = |spec: &NetworkSpec| spec.subnets.contains(&subnet);
    let mut same = known.iter().filter(|(_, spec)| has_it(spec));
    match (same.next(), same.next()) {
        (Some((name, _)), None) => return Ok(name.clone()),
        (Some((one, _)), Some((other, _))) => {
            return Err(
                Error::usage(format!("{subnet} is in the networks `{one}` and `{other}`"))
                    .hint(format!("name one: --ipam-opt network={one}")),
            );
        }
        _ => {}
    }
    // Docker does not say which link the addresses are for, and a tenant's are for no other than its own.
    if let Some((name, _)) = of_tenants.iter().find(|(_, spec)| has_it(spec)) {
        let why = format!("{subnet} is in the network `{name}` of a tenant");
        return Err(Error::usage(why).hint(format!(
            "if that is meant, give --ipam-opt network={name}; else first: netpipe network add NAME \
             --subnet {subnet}"
        )));
    }
    refuse_overlap(&known, subnet)?;
    let name = name_for(ctx, subnet)?;
    let spec = NetworkSpec {
        subnets: vec![subnet],
        ..NetworkSpec::default()
    };
    network::add_for(ctx, &name, spec, &[NEW])?;
    // Another host may have registered the subnet concurrently, under the name of its own link.
    match ctx.registry()?.first_with(subnet)? {
        Some(first) if first != name => {
            network::del(ctx, &name)?;
            Ok(first)
        }
        _ => Ok(name),
    }
}

/// Refuses a subnet that contains a registered one or is part of it.
fn refuse_overlap(known: &[(NetworkName, NetworkSpec)], subnet: IpNetwork) -> Result<()> {
    let overlaps =
        |other: &&IpNetwork| other.contains(subnet.network()) || subnet.contains(other.network());
    for (name, spec) in known {
        if let Some(other) = spec.subnets.iter().find(overlaps) {
            return Err(Error::conflict(format!(
                "{subnet} overlaps {other} of the network `{name}`"
            ))
            .hint(format!(
                "for a part of it, give --subnet {other} --ip-range {subnet}"
            )));
        }
    }
    Ok(())
}

/// The placeholder user of a network that was just added.
const NEW: &str = "new";

/// The placeholder user of a network whose Docker networks are gone while it still has addresses in
/// use.
const LEFT: &str = "left";

/// Adds a Docker network to the users of a network that was registered for Docker. Returns whether
/// the network exists.
pub(crate) fn hold(ctx: &Context, name: &NetworkName, token: &str) -> Result<bool> {
    change(ctx, name, |NetworkRecord { users, .. }| {
        if !users.is_empty() {
            users.retain(|user| user != NEW && user != LEFT);
            users.push(token.to_owned());
        }
    })?;
    Ok(ctx.registry()?.network(name)?.is_some())
}

/// Sets the bridge of a network that was registered for Docker, so that other attachments to that
/// bridge allocate from it too.
pub fn tie(ctx: &Context, subnet: IpNetwork, bridge: &IfName, vlan: Option<VlanId>) -> Result<()> {
    for (name, record) in ctx.registry()?.network_records()? {
        let is_free = !record.users.is_empty() && record.spec.bridge.is_none();
        if is_free && record.spec.subnets.contains(&subnet) {
            change(ctx, &name, |record| {
                record.spec.bridge = Some(bridge.clone());
                record.spec.vlan = vlan;
            })?;
        }
    }
    Ok(())
}

/// Whether an address is a gateway or excluded.
pub(crate) fn is_kept_off(spec: &NetworkSpec, ip: IpAddr) -> bool {
    spec.gateways.contains(&ip) || spec.exclude.iter().any(|range| range.contains(ip))
}

/// Excludes an address from allocation for as long as a Docker network exists.
pub(crate) fn keep_off(
    ctx: &Context,
    name: &NetworkName,
    token: &str,
    ip: IpAddr,
    is_gateway: bool,
) -> Result<()> {
    let kept = KeptOff {
        ip,
        user: token.to_owned(),
    };
    change(ctx, name, |NetworkRecord { spec, kept_off, .. }| {
        if !is_kept_off(spec, ip) {
            match is_gateway {
                true => spec.gateways.push(ip),
                false => spec.exclude.push(only(ip)),
            }
        } else if kept_off.contains(&kept) || !kept_off.iter().any(|other| other.ip == ip) {
            // It is already excluded for this Docker network, or by the network's own definition.
            return;
        }
        kept_off.push(kept.clone());
    })
}

fn only(ip: IpAddr) -> AddressRange {
    AddressRange {
        first: ip,
        last: ip,
    }
}

/// Lifts the exclusions that only this Docker network needed.
fn give_out(NetworkRecord { spec, kept_off, .. }: &mut NetworkRecord, token: &str) {
    let (gone, left) = std::mem::take(kept_off)
        .into_iter()
        .partition(|kept| kept.user == token);
    *kept_off = left;
    let gone: Vec<KeptOff> = gone;
    for KeptOff { ip, .. } in gone {
        if !kept_off.iter().any(|other| other.ip == ip) {
            spec.gateways.retain(|gateway| *gateway != ip);
            spec.exclude.retain(|range| *range != only(ip));
        }
    }
}

/// Drops a Docker network from a network's users, and removes the network with the last one.
pub(crate) fn let_go(ctx: &Context, name: &NetworkName, token: &str) -> Result<()> {
    change(ctx, name, |record| {
        give_out(record, token);
        let NetworkRecord { users, .. } = record;
        let before = users.len();
        users.retain(|user| user != token);
        if users.is_empty() && before > 0 {
            users.push(LEFT.into());
        }
    })?;
    sweep(ctx)
}

/// Removes the networks that were registered for Docker and have no users or addresses left.
pub(crate) fn sweep(ctx: &Context) -> Result<()> {
    for (name, record) in ctx.registry()?.network_records()? {
        // The copy does not show the addresses of other hosts.
        let is_left = record.users == [LEFT] && ctx.silence().is_none();
        if is_left && ctx.registry()?.drop_network(&name, &record)? {
            setup::refresh(ctx);
        }
    }
    Ok(())
}

/// Changes a network's record, retrying if another host changes it concurrently.
fn change(ctx: &Context, name: &NetworkName, work: impl Fn(&mut NetworkRecord)) -> Result<()> {
    let registry = ctx.registry()?;
    let read = || registry.network_record(name);
    let mut now = read()?;
    for left in (0..TRIES).rev() {
        let Some(before) = now else { return Ok(()) };
        let mut after = before.clone();
        work(&mut after);
        if after == before {
            return Ok(());
        }
        let changed = registry.change_network(name, &before, &after);
        now = read()?;
        if changed.is_ok() || left == 0 || now.as_ref() == Some(&before) {
            return changed;
        }
    }
    Ok(())
}

/// The number of attempts against concurrent changes.
const TRIES: u32 = 64;

fn name_for(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let mut host = ctx.host_netlink()?;
    let addresses = links::addresses(&mut host)?;
    let near = addresses.iter().find(|held| subnet.contains(held.ip.ip()));
    if let Some(near) = near {
        let links = links::list(&mut host)?;
        let link = links.iter().find(|link| link.index == near.link);
        if let Some(Ok(name)) = link.map(|link| link.name.parse())
            && ctx.registry()?.network(&name)?.is_none()
        {
            return Ok(name);
        }
    }
    let text = subnet.to_string().replace([':', '/'], "-");
    format!("docker-{text}").parse()
}
