//! How tunnels look: in tables and as JSON. Field names here are stable.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::cli::output::Output;
use crate::cli::view::{listed, view};
use crate::ops::host::tunnel::Listed;
use crate::spec::{Encap, Mac, TunnelKind, VlanId};

view! {
    pub View of listed: Listed where
        port = listed.port.as_ref(),
        record = listed.record.as_ref(),
        link = listed.found.as_ref().map(|found| &found.link),
        encap = encap(listed),
        gre = encap.kind.is_gre();
    {
        name: &'a str = listed.name(),
        kind: TunnelKind = encap.kind,
        local: Option<IpAddr> = encap.local,
        remote: Option<IpAddr> = encap.remote,
        key: Option<u32> = encap.id.filter(|_| gre),
        vni: Option<u32> = encap.id.filter(|_| !gre),
        port: Option<u16> = encap.port,
        dev: Option<&'a str> = record.and_then(|record| record.dev.as_ref().map(|dev| dev.as_str())),
        ttl: u8 = encap.ttl,
        tos: u8 = encap.tos,
        learning: bool = encap.learning,
        mtu: u32 = record
            .map(|record| record.mtu)
            .or(link.map(|link| link.mtu))
            .or(port.and_then(|port| port.mtu))
            .unwrap_or_default(),
        mac: Option<Mac> = match record {
            Some(record) => record.mac,
            None => link.and_then(|link| link.mac),
        },
        bridge: Option<&'a str> = record
            .and_then(|record| record.bridge.as_ref().map(|name| name.as_str()))
            .or(port.map(|port| port.bridge.as_str())),
        vlan: Option<VlanId> =
            record.and_then(|record| record.vlan).or(port.and_then(|port| port.vlan)),
        addresses: &'a [IpNetwork] = record.map(|record| &*record.addresses).unwrap_or_default(),
        routes: &'a [IpNetwork] = record.map(|record| &*record.routes).unwrap_or_default(),
        peers: &'a [IpAddr] = record.map(|record| &*record.peers).unwrap_or_default(),
        /// `active`, `pending`, `removing`, or `missing` if it is recorded and not there; of
        /// others' `up` or `down`.
        state: &'static str = match (record, link) {
            (Some(record), None) if !record.is_unfinished() => "missing",
            (Some(record), _) => record.state_word(),
            (None, Some(link)) if link.up => "up",
            (None, None) if port.is_some_and(|port| port.error.is_none()) => "up",
            (None, _) => "down",
        },
        owned: bool = record.is_some() || port.is_some_and(|port| port.owned),
        switch: bool = port.is_some(),
    }
}

fn encap(listed: &Listed) -> &Encap {
    match (&listed.record, &listed.found, &listed.port) {
        (Some(record), ..) => &record.encap,
        (None, Some(found), _) => &found.encap,
        (None, None, Some(port)) => &port.encap,
        (None, None, None) => &UNKNOWN,
    }
}

const UNKNOWN: Encap = Encap {
    kind: TunnelKind::Gre,
    local: None,
    remote: None,
    id: None,
    ttl: 0,
    tos: 0,
    port: None,
    learning: false,
};

impl View<'_> {
    pub fn show(&self, out: &Output) {
        let inherited = |number: u8, inherit: u8| match number == inherit {
            true => "inherit".to_owned(),
            false => number.to_string(),
        };
        out.line(self.name);
        out.field("kind", self.kind);
        out.field("state", self.state);
        out.field("local", listed(self.local));
        out.field("remote", listed(self.remote));
        match self.kind.is_gre() {
            true => out.field("key", listed(self.key)),
            false => {
                out.field("vni", listed(self.vni));
                out.field("port", listed(self.port));
            }
        }
        out.field("dev", listed(self.dev));
        out.field("ttl", inherited(self.ttl, 0));
        out.field("tos", inherited(self.tos, 1));
        if self.kind == TunnelKind::Vxlan {
            out.field("learning", if self.learning { "on" } else { "off" });
            out.field("peers", listed(self.peers));
        }
        out.field("mtu", self.mtu);
        out.field("mac", listed(self.mac));
        out.field("bridge", listed(self.bridge));
        out.field("vlan", listed(self.vlan));
        out.field("addresses", listed(self.addresses));
        out.field("routes", listed(self.routes));
        out.field("owner", if self.owned { "netpipe" } else { "-" });
    }
}

pub fn row(view: &View<'_>) -> Vec<String> {
    vec![
        view.name.to_owned(),
        view.kind.to_string(),
        listed(view.local),
        listed(view.remote),
        listed(view.key.or(view.vni)),
        view.mtu.to_string(),
        listed(view.bridge),
        view.state.to_owned(),
        if view.owned { "netpipe" } else { "-" }.to_owned(),
    ]
}
