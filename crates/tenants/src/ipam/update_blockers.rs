//! Explains why a member stands in the way of a change to its network. `old` and `new` are the
//! network's specs, and `member` and `updated` the attachment's records, before and after it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::member_settings::{
    find_containing_subnet, includes_ip_family_of, is_attachment_in_network_vlan,
    is_on_old_bridge_or_vlan,
};
use super::own_router::find_router_ip_with_port_security;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, decode};
use netpipe_spec::{
    IPV6_MIN_MTU, NetworkName, NetworkSpec, check_assignable_address, escape_and_truncate,
    subnets_overlap,
};

/// Returns why `member` cannot be updated to the `new` network, phrased as the end of a sentence,
/// or `None` if it can. `updated` is the record that the member would have afterwards.
pub(super) fn why_member_blocks_update(
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<String> {
    if let Some(setting) = disruptive_setting_change_name(old, new) {
        return Some(format!("cannot be updated for a change of {setting}"));
    }
    if let Some(reason) = why_link_blocks_update(member, old, new) {
        return Some(reason);
    }
    if let Some(reason) = why_mtu_or_dns_blocks_update(member, old, new) {
        return Some(reason);
    }
    for address in &updated.addresses {
        if let Some(reason) = why_address_blocks_update(member, address.ip(), old, new) {
            return Some(reason);
        }
    }
    if let Some(reason) = why_router_change_blocks_update(member, updated, old, new) {
        return Some(reason);
    }
    if let Some(ip) = find_lost_next_hop(member, updated, old, new) {
        return Some(format!("would no longer reach its own gateway {ip}"));
    }
    for port in &member.publish {
        if port.address.is_some_and(|ip| attachment_loses_ip_family(member, updated, ip)) {
            return Some(format!("would have no address for its port {port}"));
        }
    }
    if member.default_route && loses_default_gateway(member, updated) {
        return Some("needs the gateway for its --default-route".into());
    }

    let port_security_check = updated.to_link_config().check_port_security(Some(member.kind));
    port_security_check.err().map(|error| error.to_string())
}

fn why_link_blocks_update(
    member: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<String> {
    let is_in_new = new.host_link() == Some(&member.link) && new.vlan == member.access_vlan();
    let gains_bridge = old.host_link().is_none() && new.host_link().is_some();
    let misses_router =
        old.is_same_vlan_gaining_tenant(new) && !is_attachment_in_network_vlan(member, new);
    let stays_behind = is_on_old_bridge_or_vlan(member, &old.into(), new)
        || (gains_bridge && !is_in_new)
        || misses_router;
    if !stays_behind {
        return None;
    }

    let vlan = member.access_vlan().map_or_default(|id| format!("VLAN {id} of "));
    Some(format!("would stay behind in {vlan}`{}`", member.link))
}

fn why_mtu_or_dns_blocks_update(
    member: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<String> {
    // The kernel discards a link's IPv6 settings below that MTU.
    let crosses_ipv6_minimum = match new.mtu {
        Some(mtu) => (mtu.0 < IPV6_MIN_MTU) != (member.mtu < IPV6_MIN_MTU),
        None => old.mtu.is_some_and(|mtu| mtu.0 < IPV6_MIN_MTU),
    };
    if old.mtu != new.mtu && member.follows_network_mtu() && crosses_ipv6_minimum {
        return Some(format!("needs a new interface for an MTU that crosses {IPV6_MIN_MTU}"));
    }

    // Without netpipe's server in between, Podman and CNI runtimes have written the old servers.
    let is_written_by_engine = !member.is_docker_endpoint() && !new.is_managed();
    let engine = &member.engine_network.as_ref()?.name;
    (old.dns != new.dns && is_written_by_engine)
        .then(|| format!("its {engine} cannot change the DNS servers of a running container"))
}

fn why_router_change_blocks_update(
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<String> {
    let changes_router = old.default_route_via != new.default_route_via;
    if member.is_docker_endpoint() && (changes_router || old.is_same_vlan_gaining_tenant(new)) {
        return Some("Docker cannot change the gateway of a running container".into());
    }
    let ip = find_router_ip_with_port_security(updated, new)?;
    Some(format!("as the router {ip}, it needs --no-port-security"))
}

fn attachment_loses_ip_family(
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
    ip: IpAddr,
) -> bool {
    includes_ip_family_of(&member.addresses, ip) && !includes_ip_family_of(&updated.addresses, ip)
}

/// Returns whether the member would lose all its gateways, or that of an IP family that it keeps.
fn loses_default_gateway(member: &AttachmentRecord, updated: &AttachmentRecord) -> bool {
    if updated.gateways.is_empty() {
        return !member.gateways.is_empty();
    }

    // Some gateway remains. A lost one then matters if no gateway of its IP family takes its place,
    // and the member still has an address of that family.
    let has_successor = |old_gateway: IpAddr| {
        updated.gateways.iter().any(|new_gateway| new_gateway.is_ipv4() == old_gateway.is_ipv4())
    };
    member.gateways.iter().any(|&old_gateway| {
        !has_successor(old_gateway) && !attachment_loses_ip_family(member, updated, old_gateway)
    })
}

/// Returns a next hop or gateway of `updated` that the network no longer provides, or that is no
/// longer in the member's subnets.
fn find_lost_next_hop(
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<IpAddr> {
    let reaches =
        |record: &AttachmentRecord, ip| find_containing_subnet(&record.addresses, ip).is_some();
    let next_hops = updated.routes.iter().filter_map(|route| route.via);

    next_hops.chain(updated.gateways.iter().copied()).find(|&ip| {
        // A managed network's gateway is netpipe's own, so its old address stops answering when
        // it moves. Any next hop is lost if it was in one of the member's subnets and no longer
        // is.
        let has_moved =
            old.is_managed() && old.gateways.contains(&ip) && !new.gateways.contains(&ip);
        let becomes_unreachable = reaches(member, ip) && !reaches(updated, ip);
        has_moved || becomes_unreachable
    })
}

/// Returns the reason to reject an update if its addresses would newly overlap the subnet of
/// another interface of the same container.
///
/// With overlapping subnets, the container could not be attached again at its next start. The
/// reason is phrased as the end of a sentence.
pub(super) fn find_overlap_with_other_interface(
    ctx: &Context,
    member: &AttachmentRecord,
    updated: &AttachmentRecord,
) -> Result<Option<String>> {
    // With `same_subnet`, the user has allowed such an overlap. With unchanged addresses, no new
    // one can arise.
    if member.same_subnet || member.addresses == updated.addresses {
        return Ok(None);
    }

    let prefix = keys::target_attachments_prefix(&member.owner.host, &member.owner.target);
    for entry in ctx.records.kv()?.get_prefix(&prefix)? {
        let other: AttachmentRecord = decode(&entry.key, &entry.value)?;
        let overlaps = |record: &AttachmentRecord| {
            record.addresses.iter().any(|address| {
                other
                    .addresses_of_both_link_ends()
                    .any(|other_address| subnets_overlap(*address, *other_address))
            })
        };
        // Skip the container's interfaces in this same network, which include the member itself. An
        // overlap that exists already is no reason to refuse.
        if other.network != member.network && overlaps(updated) && !overlaps(member) {
            return Ok(Some(format!("would overlap the subnet of its `{}`", other.owner.ifname)));
        }
    }
    Ok(None)
}

/// Returns why a member cannot keep `ip` after the subnet that contains it has changed, or `None`
/// if it can.
fn why_address_blocks_update(
    member: &AttachmentRecord,
    ip: IpAddr,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<String> {
    let old_subnet = find_containing_subnet(&old.subnets, ip)?;
    if !changes_subnet_or_gateway(old, new, old_subnet) {
        return None;
    }

    let Some(subnet) = find_containing_subnet(&new.subnets, ip) else {
        return Some(format!("its address {ip} would be outside all subnets"));
    };

    if !is_assignable_address(new, ip) {
        return Some(format!("{ip} would not be a host address of {subnet}"));
    }
    // The address still fits. The only remaining obstacle is an interface that a container engine
    // has connected, because the engine cannot change a running container's subnet or gateway.
    let engine = &member.engine_network.as_ref()?.name;
    Some(format!("its {engine} cannot change the subnet or gateway of a running container"))
}

/// Builds the error for a member that blocks a change of the network `name`. `obstacle` ends the
/// sentence, and a hint says how to get the member out of the way.
pub(super) fn blocked_by_member_error(
    ctx: &Context,
    name: &NetworkName,
    member: &AttachmentRecord,
    obstacle: &str,
) -> Error {
    let AttachmentId { host, target, ifname } = &member.owner;
    let on_host = format_remote_host_suffix(ctx, host);
    let remedy = if member.engine_network.is_some() {
        format!("stop it{on_host}, repeat this command, and start it again")
    } else {
        format!("detach it first{on_host}: {}", command!("netpipe detach", target, ifname))
    };

    Error::conflict(format!("`{target}`{on_host} is in network `{name}`, and {obstacle}"))
        .with_hint(remedy)
        .with_hint(format!("`{}` lists all members", command!("netpipe network show", name)))
}

pub(super) fn changes_subnet_or_gateway(
    old: &NetworkSpec,
    new: &NetworkSpec,
    subnet: IpNetwork,
) -> bool {
    !new.subnets.contains(&subnet) || old.gateway_for(subnet) != new.gateway_for(subnet)
}

/// Returns the name of a changed network setting to which no attachment can adapt without being
/// reattached, or `None` if no such setting has changed.
pub(super) fn disruptive_setting_change_name(
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Option<&'static str> {
    let is_managed = old.is_managed() || new.is_managed();
    let changes = [
        (old.tenant != new.tenant && !old.is_same_vlan_gaining_tenant(new), "its tenant"),
        (old.internal != new.internal, "--internal"),
        (old.layer2 != new.layer2, "--layer2"),
        // Removing NAT is disruptive, but adding it is not.
        (old.nat && !new.nat, "--nat"),
        (is_managed && changes_bridge_or_vlan(old, new), "its bridge or VLAN"),
    ];
    changes.into_iter().find_map(|(differs, setting)| differs.then_some(setting))
}

pub(super) fn format_remote_host_suffix(ctx: &Context, host: &str) -> String {
    if host == ctx.host {
        String::new()
    } else {
        format!(" on host `{}`", escape_and_truncate(host))
    }
}

pub(super) fn is_assignable_address(network: &NetworkSpec, ip: IpAddr) -> bool {
    let address = find_containing_subnet(&network.subnets, ip)
        .and_then(|subnet| IpNetwork::new(ip, subnet.prefix()).ok());
    address.is_some_and(|address| check_assignable_address(address).is_ok())
}

pub(super) fn changes_bridge_or_vlan(old: &NetworkSpec, new: &NetworkSpec) -> bool {
    old.bridge != new.bridge || old.parent != new.parent || old.vlan != new.vlan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipam::member_settings::preview_updated_attachment_record;
    use crate::ipam::member_settings::tests::{sample_member, sample_network};

    #[test]
    fn a_member_blocks_changes_that_break_its_address_route_or_port() {
        let old = sample_network("10.0.0.1/24 fd00::1/64");
        let (mut member, inherited) = sample_member(&old, "10.0.0.127/24 fd00::2/64");
        member.routes = vec!["10.7.0.0/24,via=10.0.0.1".parse().unwrap()];
        member.publish = vec!["[2001:db8::1]:80:80".parse().unwrap()];

        // Each case has the new gateways, and a part of the reason, or "none" if nothing blocks.
        for (new, expected) in [
            ("10.0.0.1/23 fd00::9/64", "none"),
            ("10.0.0.1/25 fd00::1/64", "not be a host address"),
            ("10.0.0.1/26 fd00::1/64", "outside all subnets"),
            ("10.0.0.9/24 fd00::1/64", "its own gateway"),
            ("10.0.0.1/24", "for its port"),
        ] {
            let new = sample_network(new);
            let updated = preview_updated_attachment_record(&member, &inherited, &new);
            let reason = why_member_blocks_update(&member, &updated, &old, &new);
            assert!(
                reason.as_deref().unwrap_or("none").contains(expected),
                "{expected}: {reason:?}"
            );
        }
    }
}
