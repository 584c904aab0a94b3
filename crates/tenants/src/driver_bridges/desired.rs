//! Derives from the records which of the drivers' bridges must be isolated, and builds their rules.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::Path;

use crate::nat::store_guard;
use crate::nft::{
    DSTNAT_PRIORITY, FILTER_PRIORITY, build_hooked_base_chain, build_table, build_unhooked_chain,
    match_ifname, rule,
};
use crate::underlay_firewall::desired::CONFINED_SENDER_SKB_PRIORITY;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::setup::podman::PodmanNetworkDirs;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::keys;
use netpipe_spec::{IfName, LinkArg, NetworkName, NetworkSpec, StoreId};
use netpipe_sys::firewall::NftExpr::{
    Accept, Drop, Established, In, Jump, SetPriority, Translated,
};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    NfHook, NftDataType, NftSet, NftTable, NftValue, SetElement, SetKeyField,
};

pub(super) const TABLE_NAME: &str = "netpipe-drivers";

/// The bridge to which Docker connects a container whose networks have no gateway.
pub(super) const GATEWAY_BRIDGE: &str = "docker_gwbridge";
pub(super) const GATEWAY_BRIDGE_CHAIN: &str = "into_gwbridge";

const OWN_BRIDGE_CHAIN: &str = "own_bridge";
const OWN_BRIDGES_SET: &str = "bridges";
/// Pairs each bridge with itself, because a rule cannot compare the input with the output link.
const SAME_BRIDGE_SET: &str = "same_bridge";

/// Runs before the fabric's table, which reads the packets' priority.
const FORWARD_PRIORITY: i32 = FILTER_PRIORITY - 1;

const OWN_BRIDGE_PREFIX: &str = "npb";
const SHORT_ID_DIGITS: usize = 12;

/// Derives a bridge name from the engine's network ID, for a network whose options name no link.
/// Returns `None` if the ID is too short, or gives no valid link name.
pub fn bridge_name_for_network_id(id: &str) -> Option<IfName> {
    let short_id = id.get(..SHORT_ID_DIGITS)?;
    format!("{OWN_BRIDGE_PREFIX}{short_id}").parse().ok()
}

fn is_named_after_network_id(bridge: &IfName) -> bool {
    let id = bridge.as_str().strip_prefix(OWN_BRIDGE_PREFIX);
    id.is_some_and(|id| {
        id.len() == SHORT_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// What the containers on `docker_gwbridge` are kept from. A later variant includes the earlier ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GatewayBridgeIsolation {
    /// No network of netpipe's leads there, so the bridge is Docker's business.
    #[default]
    None,
    FromEachOther,
    FromHost,
}

#[derive(Debug, Default)]
pub(super) struct DriverBridgeIsolation {
    /// The bridges that were created for an engine's network, with the host as their gateway.
    pub own_bridges: BTreeSet<IfName>,
    pub gateway_bridge: GatewayBridgeIsolation,
}

impl DriverBridgeIsolation {
    pub fn read(ctx: &Context) -> Result<Self> {
        let registry = ctx.registry()?;
        let mut docker_networks = registry.docker_networks()?;
        docker_networks
            .retain(|network| network.declaration.is_none() && !network.is_unmanaged_mirror());
        let bridge_records = registry.list_records(&keys::one_host_bridges_prefix(&ctx.host))?;

        let mut isolation = Self {
            own_bridges: select_driver_created_bridges_with_ip(
                bridge_records.into_iter().flatten(),
            ),
            gateway_bridge: GatewayBridgeIsolation::None,
        };
        if docker_networks.is_empty() && isolation.own_bridges.is_empty() {
            return Ok(isolation);
        }

        let networks = registry.list_decodable_networks()?;
        for docker in &docker_networks {
            let needed = choose_docker_gwbridge_isolation(docker, &networks);
            isolation.gateway_bridge = isolation.gateway_bridge.max(needed);
            if !docker.bridge_addresses.is_empty() {
                isolation.own_bridges.extend(docker.bridge.clone());
            }
        }

        // The NAT table closes the bridge of a NAT network, and lets its containers out.
        for (_, spec) in networks.iter().filter(|(_, spec)| spec.nat) {
            if let Some(bridge) = &spec.bridge {
                isolation.own_bridges.remove(bridge);
            }
        }
        Ok(isolation)
    }

    pub fn is_needed(&self) -> bool {
        !self.own_bridges.is_empty() || self.gateway_bridge != GatewayBridgeIsolation::None
    }

    /// Builds the table, except for the set elements of the store.
    pub fn build_nft_table(&self, store: StoreId) -> NftTable {
        let store_chain = store_guard::build_drop_chain();
        let mut new_connections = Vec::new();
        let mut forward = Vec::new();
        let mut chains = Vec::new();
        if !self.own_bridges.is_empty() {
            let from_own = In(OWN_BRIDGES_SET.into(), vec![SetKeyField::Link(Source)]);
            new_connections.push(rule!("containers" => from_own, Jump(store_chain.name)));
            for side in [Source, Destination] {
                let is_own = In(OWN_BRIDGES_SET.into(), vec![SetKeyField::Link(side)]);
                forward.push(rule!("a network's own bridge" => is_own, Jump(OWN_BRIDGE_CHAIN)));
            }
            // These bridges have no NAT, so there are no answers to let in.
            let both_links = [Source, Destination].map(SetKeyField::Link).into();
            let rules = vec![
                rule!("bridged, with br_netfilter" => In(SAME_BRIDGE_SET.into(), both_links), Accept),
                rule!("published ports" => Translated, Accept),
                rule!("no way in or out" => Drop),
            ];
            chains.push(build_unhooked_chain(OWN_BRIDGE_CHAIN, rules));
        }

        let from_gateway_bridge = || match_ifname(Source, GATEWAY_BRIDGE);
        if self.gateway_bridge >= GatewayBridgeIsolation::FromEachOther {
            new_connections
                .push(rule!("containers" => from_gateway_bridge(), Jump(store_chain.name)));
            forward
                .extend(store_guard::build_store_ttl_mark_rules_for_link(&from_gateway_bridge()));

            let to_gateway_bridge = match_ifname(Destination, GATEWAY_BRIDGE);
            forward
                .push(rule!("Docker's gateway" => to_gateway_bridge, Jump(GATEWAY_BRIDGE_CHAIN)));
            // Isolated ports stop bridged frames, but not those that the host routes back.
            let rules = vec![
                rule!("published ports" => Translated, Accept),
                rule!("another network's container" => from_gateway_bridge(), Drop),
                rule!("answers" => Established, Accept),
                rule!("no way in" => Drop),
            ];
            chains.push(build_unhooked_chain(GATEWAY_BRIDGE_CHAIN, rules));
        }
        if self.gateway_bridge == GatewayBridgeIsolation::FromHost {
            let rules = crate::nft::build_unsolicited_input_drop_rules(
                GATEWAY_BRIDGE,
                "the host's own services",
            );
            chains.push(build_hooked_base_chain("input", NfHook::Input, FILTER_PRIORITY, rules));
            let confine = SetPriority(CONFINED_SENDER_SKB_PRIORITY);
            forward.push(rule!("the fabric's other hosts" => from_gateway_bridge(), confine));
        }
        chains.extend([
            build_hooked_base_chain(
                "connect",
                NfHook::Prerouting,
                DSTNAT_PRIORITY,
                new_connections,
            ),
            build_hooked_base_chain("forward", NfHook::Forward, FORWARD_PRIORITY, forward),
            store_chain,
        ]);

        let mut table = build_table(TABLE_NAME, store, chains);
        table.sets = vec![
            NftSet::new(OWN_BRIDGES_SET, &[NftDataType::Link], &[]),
            NftSet::new(SAME_BRIDGE_SET, &[NftDataType::Link, NftDataType::Link], &[]),
        ];
        table.sets.extend(store_guard::build_nft_sets());
        for bridge in &self.own_bridges {
            let link = || NftValue::Link(bridge.to_string());
            table.elements.extend([
                SetElement::new(OWN_BRIDGES_SET, &[link()], &[]),
                SetElement::new(SAME_BRIDGE_SET, &[link(), link()], &[]),
            ]);
        }
        table
    }
}

/// Selects the bridges with an address that a driver has created. netpipe has no record of a Podman
/// network, so its bridge is recognised by its name, or else by Podman's files.
fn select_driver_created_bridges_with_ip(
    records: impl Iterator<Item = BridgeRecord>,
) -> BTreeSet<IfName> {
    let named_by_podman = LazyCell::new(|| {
        PodmanNetworkDirs::detect_under_root(Path::new("/")).list_bridges_created_by_netpipe()
    });

    let mut bridges = BTreeSet::new();
    for BridgeRecord { name, config, .. } in records {
        if config.is_some_and(|config| !config.addresses.is_empty())
            && (is_named_after_network_id(&name) || named_by_podman.contains(&name.to_string()))
        {
            bridges.insert(name);
        }
    }
    bridges
}

/// A VLAN or a tunnel is a customer's own segment, in which the host has no part. Any other network
/// may reach the host, as Docker's bridge does.
fn choose_docker_gwbridge_isolation(
    docker: &DockerNetworkRecord,
    networks: &[(NetworkName, NetworkSpec)],
) -> GatewayBridgeIsolation {
    if docker.internal || docker.on_link {
        return GatewayBridgeIsolation::None;
    }

    let options = docker.link_config().unwrap_or_default();
    let mut has_vlans = options.vlan.is_some() || options.trunk.is_some();
    if let Ok(LinkArg::Network(name)) = docker.link_arg() {
        match networks.iter().find(|(other, _)| *other == name) {
            Some((_, spec)) if !spec.is_managed() => has_vlans |= spec.vlan.is_some(),
            // netpipe is the gateway, or no container can start.
            _ => return GatewayBridgeIsolation::None,
        }
    }

    if has_vlans || docker.tunnel.is_some() || docker.joined_tunnel.is_some() {
        GatewayBridgeIsolation::FromHost
    } else {
        GatewayBridgeIsolation::FromEachOther
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::GatewayBridgeIsolation::{FromEachOther, FromHost, None};
    use super::choose_docker_gwbridge_isolation;

    #[test]
    fn only_a_vlan_or_a_tunnel_closes_the_host() {
        let networks = json!([
            ["shop", { "tenant": "shop", "subnets": ["10.1.0.0/24"] }],
            ["lan", { "bridge": "br0", "subnets": ["10.2.0.0/24"] }],
            ["acme", { "bridge": "br0", "vlan": 10, "subnets": ["10.3.0.0/24"] }],
        ]);
        let networks: Vec<_> = serde_json::from_value(networks).unwrap();

        for (mut record, expected) in [
            (json!({ "words": ["bridge:br0"] }), FromEachOther),
            (json!({ "words": ["ovs:ovs0", "--vlan=10"] }), FromHost),
            (json!({ "words": ["bridge:br0", "--trunk=10,20"] }), FromHost),
            (json!({ "words": ["bridge:br7"], "tunnel": "vx7" }), FromHost),
            (json!({ "words": ["eth0", "--vlan=10"], "internal": true }), None),
            (json!({ "words": ["net:shop"] }), None),
            (json!({ "words": ["net:lan"] }), FromEachOther),
            (json!({ "words": ["net:acme"] }), FromHost),
        ] {
            for (key, value) in
                [("version", Value::from(1)), ("host", "h".into()), ("id", "1".into())]
            {
                record[key] = value;
            }
            let docker = serde_json::from_value(record.clone()).unwrap();
            let actual = choose_docker_gwbridge_isolation(&docker, &networks);
            assert_eq!(actual, expected, "{record}");
        }
    }
}
