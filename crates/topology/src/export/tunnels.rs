//! Writes a tunnel's record as an entry of an exported file.

use std::net::IpAddr;

use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::topology::MappingBuilder;
use netpipe_spec::{
    Mtu, TunnelEncapOptions, TunnelKey, TunnelKind, TunnelLinkOptions, TunnelTos, TunnelTtl,
    UdpPort, Vni,
};

pub(super) fn tunnel_to_yaml(record: &TunnelRecord) -> MappingBuilder {
    let encap = &record.encap;
    // A mesh has one link per remote host, and exports all of those hosts as `remote`. Any other
    // tunnel exports its further hosts as `peer`, below.
    let links = record.split_into_record_per_link().into_iter();
    // A file must name a remote host, so a tunnel that waits names the absent ones.
    let awaited =
        record.peer_hosts_marked_absent().filter(|_| record.is_waiting_for_absent_hosts());
    let remotes =
        links.filter_map(|link| link.encap.remote).chain(awaited.map(|host| host.address));
    let has_default_port = encap.port == encap.kind.default_udp_port();
    let port = if has_default_port { None } else { encap.port };
    let (key, vni) = if encap.kind.is_gre() {
        (encap.id.map(TunnelKey), None)
    } else {
        (None, encap.id.map(Vni))
    };
    // Omit a local address that netpipe chose, because the file would otherwise pin it.
    let local = if record.chosen_local.is_some() { None } else { encap.local };

    let mut out = MappingBuilder::new();
    out.add_value("kind", encap.kind);
    out.add_options(&TunnelEncapOptions {
        local,
        remote: remotes.filter(|ip| !ip.is_multicast()).collect(),
        group: encap.remote.filter(IpAddr::is_multicast),
        key,
        vni,
        dev: record.dev.clone(),
        ttl: Some(TunnelTtl(encap.ttl)).filter(|ttl| *ttl != TunnelTtl::DEFAULT),
        tos: Some(TunnelTos(encap.tos)).filter(|tos| *tos != TunnelTos::DEFAULT),
        port: port.map(UdpPort),
        mtu: (!record.ovs && record.own_mtu != Some(false)).then_some(Mtu(record.mtu)),
    });
    out.sort_keys("kind local remote group key vni ttl tos port");

    out.add_options(&TunnelLinkOptions {
        no_learning: encap.kind == TunnelKind::Vxlan && !encap.learning,
        bridge: record.bridge.clone(),
        vlan: record.vlan,
        trunk: record.vlans.as_trunk(),
        addresses: record.addresses.iter().copied().map(Into::into).collect(),
        routes: record.routes.clone(),
    });
    if !record.has_bridge_port_per_remote_host() {
        out.add_values("peer", &record.peers);
    }
    out
}
