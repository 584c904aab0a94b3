//! The registers in which Docker's networks have their addresses. One that is added for them goes with
//! the last of them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::error::{Error, Result};
use crate::ops::context::links;
use crate::ops::ipam::network;
use crate::ops::{Context, setup};
use crate::registry::record::{KeptOff, NetworkRecord};
use crate::spec::{AddressRange, IfName, NetworkName, NetworkSpec, VlanId};

/// The register of a subnet.
pub(crate) fn find_or_add(ctx: &Context, subnet: IpNetwork) -> Result<NetworkName> {
    let known = network::list(ctx)?;
    let mut same = known
        .iter()
        .filter(|(_, spec)| spec.subnets.contains(&subnet));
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
    refuse_overlap(&known, subnet)?;
    let name = name_for(ctx, subnet)?;
    let spec = NetworkSpec {
        subnets: vec![subnet],
        ..NetworkSpec::default()
    };
    network::add_for(ctx, &name, spec, &[NEW])?;
    // Another host may have registered the subnet at the same moment, under the name of its own link.
    match ctx.registry()?.first_with(subnet)? {
        Some(first) if first != name => {
            network::del(ctx, &name)?;
            Ok(first)
        }
        _ => Ok(name),
    }
}

/// Refuses a subnet that is only a part of a registered one, or has one as a part.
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

/// The user of a register that was added a moment ago.
const NEW: &str = "new";

/// The user of one whose networks are gone, while others still have addresses there.
const LEFT: &str = "left";

/// Notes that a network of Docker's uses a register, if that was added for such ones. Gives whether it is
/// there.
pub(crate) fn hold(ctx: &Context, name: &NetworkName, token: &str) -> Result<bool> {
    change(ctx, name, |NetworkRecord { users, .. }| {
        if !users.is_empty() {
            users.retain(|user| user != NEW && user != LEFT);
            users.push(token.to_owned());
        }
    })?;
    Ok(ctx.registry()?.network(name)?.is_some())
}

/// Notes on which bridge a register is that was added for one of Docker's networks, so that others who
/// are attached there have their addresses from it too.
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

/// Whether no container gets an address.
pub(crate) fn is_kept_off(spec: &NetworkSpec, ip: IpAddr) -> bool {
    spec.gateways.contains(&ip) || spec.exclude.iter().any(|range| range.contains(ip))
}

/// Has no container get an address while a network of Docker's is there.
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
            // It is so already, or whoever registered the network wants it.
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

/// Gives out again what was kept off for one network of Docker's only.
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

/// Removes a register with the last network of Docker's for which it was added.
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

/// Removes the registers that were added for networks of Docker's which are gone, and have no address
/// in use any more.
pub(crate) fn sweep(ctx: &Context) -> Result<()> {
    for (name, record) in ctx.registry()?.network_records()? {
        if record.users == [LEFT] && ctx.registry()?.drop_network(&name, &record)? {
            setup::refresh(ctx);
        }
    }
    Ok(())
}

/// Changes the record of a register, which other hosts may do at the same moment.
fn change(ctx: &Context, name: &NetworkName, work: impl Fn(&mut NetworkRecord)) -> Result<()> {
    let registry = ctx.registry()?;
    let read = || -> Result<Option<NetworkRecord>> {
        let mut all = registry.network_records()?.into_iter();
        Ok(all
            .find(|(known, _)| known == name)
            .map(|(_, record)| record))
    };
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

/// How many hosts may change a register before this one, at the same moment.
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
