//! Completes a request for an existing tunnel with the recorded options that it does not name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{draft, mtu, normalise_and_validate};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_plan::mtu::tunnel::max_unfragmented_mtu;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{Mtu, TunnelKey, TunnelKind, TunnelSpec, UdpPort, Vni};

/// Returns `named` with the record's other options. A named option displaces those that it excludes,
/// as `--vlan` does `--trunk`, and another kind displaces those that it lacks.
pub fn keep_unnamed_options(
    ctx: &Context,
    record: &TunnelRecord,
    named: &TunnelSpec,
) -> Result<TunnelSpec> {
    let encap = &record.encap;
    let mut spec = named.clone();
    fill_in_recorded_remotes_or_group(record, &mut spec);

    spec.local = spec.local.or(encap.local.filter(|_| record.chosen_local.is_none()));
    spec.dev = spec.dev.or_else(|| record.dev.clone());
    spec.ttl = spec.ttl.or(Some(encap.ttl));
    spec.tos = spec.tos.or(Some(encap.tos));
    if spec.mtu.is_none() && has_user_chosen_mtu(ctx, record)? {
        spec.mtu = Some(Mtu(record.asked_mtu.unwrap_or(record.mtu)));
    }

    if spec.kind.is_gre() && encap.kind.is_gre() {
        spec.key = spec.key.or(encap.id.map(TunnelKey));
    } else if !spec.kind.is_gre() && !encap.kind.is_gre() {
        let own_port = encap.port.filter(|_| encap.port != encap.kind.default_udp_port());
        spec.vni = spec.vni.or(encap.id.map(Vni));
        spec.port = spec.port.or(own_port.map(UdpPort));
    }
    if spec.kind == TunnelKind::Vxlan && encap.kind == TunnelKind::Vxlan {
        spec.learning &= encap.learning;
    }

    spec.bridge = spec.bridge.or_else(|| record.bridge.clone());
    if spec.vlan.is_none() && spec.vlans.is_empty() {
        spec.vlan = record.vlan;
        // The VLANs of a port that is no trunk come from `vlan add`, and are no option of the tunnel.
        if record.vlans.no_default && record.vlan.is_none() {
            spec.vlans = record.vlans.clone();
        }
    }
    if spec.addresses.is_empty() {
        spec.addresses = record.addresses.iter().copied().map(Into::into).collect();
    }
    if spec.routes.is_empty() {
        spec.routes.clone_from(&record.routes);
    }

    let validated =
        normalise_and_validate(ctx, &spec).map_err(|error| {
            match normalise_and_validate(ctx, named) {
                Err(own_error) if own_error.to_string() == error.to_string() => error,
                _ => error
                    .with_hint("the omitted options stay; --exact or `apply --prune` resets them"),
            }
        })?;
    Ok(validated.spec)
}

fn fill_in_recorded_remotes_or_group(record: &TunnelRecord, spec: &mut TunnelSpec) {
    if spec.remote.is_some() {
        return;
    }

    let group = record.encap.remote.filter(IpAddr::is_multicast);
    if spec.group.is_none() {
        spec.group = group;
        spec.remote = record.encap.remote.filter(|ip| !ip.is_multicast());
    }
    let displaces_peers = spec.group.is_some() && group.is_none();
    if spec.peers.is_empty() && !displaces_peers {
        spec.peers.clone_from(&record.peers);
        spec.hosts.extend(record.peer_hosts_marked_absent().cloned());
    }
}

/// Returns whether the user chose the MTU. If the record does not say, any MTU that netpipe would
/// not choose now counts as the user's.
fn has_user_chosen_mtu(ctx: &Context, record: &TunnelRecord) -> Result<bool> {
    if record.ovs {
        return Ok(false);
    }
    if let Some(is_own) = record.own_mtu {
        return Ok(is_own);
    }
    let path = mtu::find_lowest_mtu_path(&mut ctx.open_host_netlink()?, record);
    Ok(path.is_none_or(|path| record.mtu != max_unfragmented_mtu(record, path.mtu)))
}

/// Returns whether the tunnel has the value of each option that `spec` names.
pub fn tunnel_matches_all_given_options(record: &TunnelRecord, spec: &TunnelSpec) -> bool {
    let remotes = BTreeSet::from_iter(spec.remotes().chain(spec.group));
    draft::check_matches_request(record, spec).is_ok()
        && remotes == BTreeSet::from_iter(record.remotes())
        && (spec.vlans.is_empty() || spec.vlans == record.vlans)
}
