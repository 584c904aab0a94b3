//! Keeps containers out of the networks of Docker, Podman and CNI. These may rely on FORWARD's policy, which netpipe's
//! rules undo, or have no rules at all. Their bridges may have any name, so a bridge counts as an engine's by any of
//! its name, its ports, the engine's rules and the engine's files.

use std::cell::LazyCell;
use std::net::IpAddr;
use std::path::Path;

use crate::managed_network::nat::HostNatConfig;
use crate::nft::{match_link_kind_bridge, regular_chain, rule};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::dns::server::is_engine_bridge;
use netpipe_host::nat_undo::NatUndoState;
use netpipe_host::setup::podman::PodmanNetworkDirs;
use netpipe_sys::firewall::NftExpr::{self, Drop};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    self, FirewallSimulator, IpFamily, NftChain, NftTableSnapshot, NftValue, NftVerdict,
    SetElement, SetKeyField, SimulatedFlow,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

pub(super) const BRIDGES_SET: &str = "bridges";
const CNI_FORWARD_CHAIN: &str = "CNI-FORWARD";
const BRIDGE_ALLOWLIST_CHAIN: &str = "only_listed_bridges";

/// The bridges into which containers may open connections.
#[derive(Debug, Default)]
pub struct EngineBridgeFilter {
    /// The set then lists the open bridges instead of the closed ones, so a new network is closed from the start.
    has_unguarded_docker: bool,
    pub(super) elements: Vec<SetElement>,
}

impl EngineBridgeFilter {
    /// As a table has it, which saves reading the firewall.
    pub(super) fn from_nft_table(found: &NftTableSnapshot) -> Self {
        let own = found.elements.iter().filter(|it| it.set == BRIDGES_SET);
        Self {
            has_unguarded_docker: found.chains.contains_key(BRIDGE_ALLOWLIST_CHAIN),
            elements: own.cloned().collect(),
        }
    }

    /// As the host needs it. A gateway that is only `lent` does not count, for it may be about to go.
    pub(super) fn from_host_bridges(
        ctx: &Context,
        nat: &HostNatConfig,
        lent: Option<&NatUndoState>,
    ) -> Result<Self> {
        let mut host = ctx.open_host_netlink()?;
        let mut probe = FirewallSimulator::open()?;
        let mut subnets = Vec::new();
        let mut ways_out = Vec::new();
        for ipv6 in [false, true] {
            let (held, routes) = links::list_addresses_and_routes(&mut host, ipv6)?;
            subnets.extend(held.iter().map(|it| (it.link, it.ip)));
            subnets.extend(routes.iter().map(|it| (it.link, it.destination)));
            ways_out.extend(routes.iter().filter(|it| it.is_default()).map(|it| it.link));
            // CNI's plugin `firewall` has rules for single containers, so their addresses are samples too.
            if let Some(any) = held.first().map(|it| it.ip.ip())
                && let jumps = probe.certain_verdicts_in_chain(
                    &SimulatedFlow::new_routed("", any, "", any),
                    "filter",
                    "FORWARD",
                )?
                && jumps.contains(&NftVerdict::Jump(CNI_FORWARD_CHAIN.into()))
            {
                for (end, ip) in firewall::addresses_in_foreign_rules(IpFamily::from_ip(any))? {
                    let near = held.iter().filter(|it| end == Source && it.ip.contains(ip));
                    let nearest = near.max_by_key(|it| it.ip.prefix());
                    subnets.extend(nearest.map(|it| (it.link, ip.into())));
                }
            }
        }
        let [_, local] = crate::nft::link_local_subnets();
        let gateways = lent.iter().flat_map(|it| &it.addresses).map(|(_, ip)| ip);
        for skipped in gateways.chain([&local]) {
            subnets.retain(|(_, subnet)| subnet.network() != skipped.network());
        }
        let mut open = Vec::from_iter(nat.gateways.iter().map(|(_, link, _)| link.to_string()));
        let podmans =
            LazyCell::new(|| PodmanNetworkDirs::detect_under_root(Path::new("/")).list_bridges());
        let mut closed = Vec::new();
        let mut owners = Vec::new();
        for link in
            link::list_bridges(&mut host).or_fail_with(|| "cannot list the bridges".into())?
        {
            let own = subnets.iter().filter(|(index, _)| *index == link.index);
            let samples = Vec::from_iter(own.map(|(_, subnet)| subnet.ip()));
            // An engine may also use the bridge of the host's LAN, or one of netpipe's.
            let is_shared = ways_out.contains(&link.index) || open.contains(&link.name);
            let mut owner = identify_bridge_owner_by_rules(&mut probe, &link.name, &samples)?;
            owner = owner.or_else(|| identify_bridge_owner_by_name(&link.name));
            if owner.is_none() && !samples.is_empty() && !is_shared && !links::has_owner_mark(&link)
            {
                if has_docker_veth_port(&mut host, &link)? {
                    owner = Some(BridgeOwner::UnguardedDocker);
                } else if podmans.contains(&link.name) {
                    owner = Some(BridgeOwner::OtherEngine);
                }
            }

            owners.extend(owner);
            match owner {
                _ if is_shared => open.push(link.name),
                None if samples.is_empty() => {}
                None | Some(BridgeOwner::GuardedDocker) => open.push(link.name),
                // The table's rules close these by their names.
                Some(_)
                    if ["docker", "podman"]
                        .iter()
                        .any(|it| link.name.starts_with(it)) => {}
                Some(_) => closed.push(link.name),
            }
        }
        // Docker writes its rules after it has created a bridge, so one guarded bridge speaks for the next ones.
        let has_unguarded_docker = owners.contains(&BridgeOwner::UnguardedDocker)
            && !owners.contains(&BridgeOwner::GuardedDocker);
        let listed = if has_unguarded_docker { open } else { closed };
        let element = |name| SetElement::new(BRIDGES_SET, &[NftValue::Link(name)], &[]);
        Ok(Self {
            has_unguarded_docker,
            elements: listed.into_iter().map(element).collect(),
        })
    }

    pub(super) fn build_drop_chain(&self) -> NftChain {
        let set = BRIDGES_SET.into();
        let key = vec![SetKeyField::Link(Destination)];
        let (name, is_closed) = if self.has_unguarded_docker {
            (BRIDGE_ALLOWLIST_CHAIN, NftExpr::NotIn(set, key))
        } else {
            ("no_listed_bridges", NftExpr::In(set, key))
        };
        let rule =
            rule!("an engine's network" => match_link_kind_bridge(Destination), is_closed, Drop);
        regular_chain(name, vec![rule])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BridgeOwner {
    /// Docker 28 or later, whose own rules drop what the network's mode does not allow.
    GuardedDocker,
    /// An older Docker, or one whose rules are missing or unknown.
    UnguardedDocker,
    OtherEngine,
}

/// `samples` are addresses on the bridge.
fn identify_bridge_owner_by_rules(
    probe: &mut FirewallSimulator,
    bridge: &str,
    samples: &[IpAddr],
) -> Result<Option<BridgeOwner>> {
    let to_docker = NftVerdict::Jump("DOCKER".into());
    let of_nftables = format!("filter-forward-in__{bridge}");
    let mut found = Vec::new();
    for ip in samples {
        let flow = SimulatedFlow::new_routed(bridge, *ip, bridge, *ip);
        let mut of = |table, chain| probe.certain_verdicts_in_chain(&flow, table, chain);
        if of("filter", "FORWARD")?.contains(&to_docker) {
            found.push(BridgeOwner::UnguardedDocker);
        } else if of("filter", "DOCKER-BRIDGE")?.contains(&to_docker)
            || !of("docker-bridges", &of_nftables)?.is_empty()
        {
            found.push(BridgeOwner::GuardedDocker);
        } else if of("filter", "NETAVARK_FORWARD")?.contains(&NftVerdict::Accept)
            || of("filter", CNI_FORWARD_CHAIN)?.contains(&NftVerdict::Accept)
            || of("netavark", "FORWARD")?.contains(&NftVerdict::Accept)
        {
            found.push(BridgeOwner::OtherEngine);
        } else if found.contains(&BridgeOwner::GuardedDocker) && ip.is_ipv6() {
            // Docker's `"ip6tables": false` leaves one family without rules.
            found.push(BridgeOwner::UnguardedDocker);
        }
    }
    let is_open = |owner: &&BridgeOwner| **owner != BridgeOwner::GuardedDocker;
    Ok(found.iter().find(is_open).or(found.first()).copied())
}

/// libvirt's rules need no help.
fn identify_bridge_owner_by_name(bridge: &str) -> Option<BridgeOwner> {
    if !is_engine_bridge(bridge) || bridge.starts_with("virbr") {
        None
    } else if bridge.starts_with("docker") || bridge.starts_with("br-") {
        Some(BridgeOwner::UnguardedDocker)
    } else {
        Some(BridgeOwner::OtherEngine)
    }
}

/// Docker calls the host's end of a container's link `veth` and 7 hex digits (`GenerateIfaceName` in libnetwork).
fn is_docker_veth_name(name: &str) -> bool {
    let digits = name.strip_prefix("veth").unwrap_or_default();
    digits.len() == 7 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn has_docker_veth_port(host: &mut NetlinkSocket, bridge: &Link) -> Result<bool> {
    let ports = link::list_bridge_ports(host, bridge.index)
        .or_fail_with(|| format!("cannot list the ports of `{}`", bridge.name))?;
    Ok(ports.iter().any(|port| is_docker_veth_name(&port.name)))
}

/// Whether the host has a bridge that only its ports could reveal as Docker's.
pub fn has_non_engine_non_netpipe_bridge(ctx: &Context) -> Result<bool> {
    let bridges = link::list_bridges(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot list the bridges".into())?;
    Ok(bridges
        .iter()
        .any(|it| !is_engine_bridge(&it.name) && !links::has_owner_mark(it)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn dockers_ports_differ_from_those_of_other_tools() {
        assert!(super::is_docker_veth_name("veth1a2b3c4"));
        for other in [
            "veth0",
            "veth1a2b3c4d",
            "veth1pl4242",
            "vethXK3QZP",
            "vnet0",
        ] {
            assert!(!super::is_docker_veth_name(other), "{other}");
        }
    }
}
