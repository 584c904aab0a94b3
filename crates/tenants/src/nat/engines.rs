//! Keeps containers out of the networks of Docker, Podman and CNI. These may rely on FORWARD's policy, which netpipe's
//! rules undo, or have no rules at all. Their bridges may have any name, so a bridge counts as an engine's by any of
//! its name, its ports, the engine's rules and the engine's files.

use std::cell::LazyCell;
use std::net::IpAddr;
use std::path::Path;

use crate::rules::{branch, bridge, rule};
use crate::served::nat::Nat;
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_host::dns::server::is_engines;
use netpipe_host::lent::Lent;
use netpipe_host::setup::podman::Podman;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Drop};
use netpipe_sys::firewall::{
    self, Element, Family, Field, Flow, NftChain, Probe, SeenTable, Value, Verdict,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

pub(super) const BRIDGES: &str = "bridges";
const OF_CNI: &str = "CNI-FORWARD";
const ONLY_LISTED: &str = "only_listed_bridges";

/// The bridges into which containers may open connections.
#[derive(Debug, Default)]
pub struct BridgeGuard {
    /// The set then lists the open bridges instead of the closed ones, so a new network is closed from the start.
    has_unguarded_docker: bool,
    pub(super) elements: Vec<Element>,
}

impl BridgeGuard {
    /// As a table has it, which saves reading the firewall.
    pub(super) fn of_table(found: &SeenTable) -> Self {
        let own = found.elements.iter().filter(|it| it.set == BRIDGES);
        Self {
            has_unguarded_docker: found.chains.contains_key(ONLY_LISTED),
            elements: own.cloned().collect(),
        }
    }

    /// As the host needs it. A gateway that is only `lent` does not count, for it may be about to go.
    pub(super) fn read(ctx: &Context, nat: &Nat, lent: Option<&Lent>) -> Result<Self> {
        let (mut host, mut probe) = (ctx.host_netlink()?, Probe::open()?);
        let (mut subnets, mut ways_out) = (Vec::new(), Vec::new());
        for ipv6 in [false, true] {
            let (held, routes) = links::of_family(&mut host, ipv6)?;
            subnets.extend(held.iter().map(|it| (it.link, it.ip)));
            subnets.extend(routes.iter().map(|it| (it.link, it.destination)));
            ways_out.extend(routes.iter().filter(|it| it.is_default()).map(|it| it.link));
            // CNI's plugin `firewall` has rules for single containers, so their addresses are samples too.
            if let Some(any) = held.first().map(|it| it.ip.ip())
                && let jumps =
                    probe.verdicts(&Flow::routed("", any, "", any), "filter", "FORWARD")?
                && jumps.contains(&Verdict::Jump(OF_CNI.into()))
            {
                for (end, ip) in firewall::addresses(Family::of(any))? {
                    let near = held.iter().filter(|it| end == Source && it.ip.contains(ip));
                    let nearest = near.max_by_key(|it| it.ip.prefix());
                    subnets.extend(nearest.map(|it| (it.link, ip.into())));
                }
            }
        }
        let [_, local] = crate::rules::link_local();
        let gateways = lent.iter().flat_map(|it| &it.addresses).map(|(_, ip)| ip);
        for skipped in gateways.chain([&local]) {
            subnets.retain(|(_, subnet)| subnet.network() != skipped.network());
        }
        let mut open = Vec::from_iter(nat.gateways.iter().map(|(_, link, _)| link.to_string()));
        let podmans = LazyCell::new(|| Podman::below(Path::new("/")).list_bridges());
        let (mut closed, mut owners) = (Vec::new(), Vec::new());
        for link in link::bridges(&mut host).or_failed(|| "cannot list the bridges".into())? {
            let own = subnets.iter().filter(|(index, _)| *index == link.index);
            let samples = Vec::from_iter(own.map(|(_, subnet)| subnet.ip()));
            // An engine may also use the bridge of the host's LAN, or one of netpipe's.
            let is_shared = ways_out.contains(&link.index) || open.contains(&link.name);
            let mut owner = identify_by_rules(&mut probe, &link.name, &samples)?;
            owner = owner.or_else(|| identify_by_name(&link.name));
            if owner.is_none() && !samples.is_empty() && !is_shared && !links::is_marked(&link) {
                if has_dockers_port(&mut host, &link)? {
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
        let element = |name| Element::new(BRIDGES, &[Value::Link(name)], &[]);
        Ok(Self {
            has_unguarded_docker,
            elements: listed.into_iter().map(element).collect(),
        })
    }

    pub(super) fn chain(&self) -> NftChain {
        let (set, key) = (BRIDGES.into(), vec![Field::Link(Destination)]);
        let (name, is_closed) = match self.has_unguarded_docker {
            true => (ONLY_LISTED, Term::NotIn(set, key)),
            false => ("no_listed_bridges", Term::In(set, key)),
        };
        let rule = rule!("an engine's network" => bridge(Destination), is_closed, Drop);
        branch(name, vec![rule])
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
fn identify_by_rules(
    probe: &mut Probe,
    bridge: &str,
    samples: &[IpAddr],
) -> Result<Option<BridgeOwner>> {
    let (to_docker, of_nftables) = (
        Verdict::Jump("DOCKER".into()),
        format!("filter-forward-in__{bridge}"),
    );
    let mut found = Vec::new();
    for ip in samples {
        let flow = Flow::routed(bridge, *ip, bridge, *ip);
        let mut of = |table, chain| probe.verdicts(&flow, table, chain);
        if of("filter", "FORWARD")?.contains(&to_docker) {
            found.push(BridgeOwner::UnguardedDocker);
        } else if of("filter", "DOCKER-BRIDGE")?.contains(&to_docker)
            || !of("docker-bridges", &of_nftables)?.is_empty()
        {
            found.push(BridgeOwner::GuardedDocker);
        } else if of("filter", "NETAVARK_FORWARD")?.contains(&Verdict::Accept)
            || of("filter", OF_CNI)?.contains(&Verdict::Accept)
            || of("netavark", "FORWARD")?.contains(&Verdict::Accept)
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
fn identify_by_name(bridge: &str) -> Option<BridgeOwner> {
    if !is_engines(bridge) || bridge.starts_with("virbr") {
        None
    } else if bridge.starts_with("docker") || bridge.starts_with("br-") {
        Some(BridgeOwner::UnguardedDocker)
    } else {
        Some(BridgeOwner::OtherEngine)
    }
}

/// Docker calls the host's end of a container's link `veth` and 7 hex digits (`GenerateIfaceName` in libnetwork).
fn is_dockers_port(name: &str) -> bool {
    let digits = name.strip_prefix("veth").unwrap_or_default();
    digits.len() == 7 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn has_dockers_port(host: &mut NetlinkSocket, bridge: &Link) -> Result<bool> {
    let ports = link::ports(host, bridge.index)
        .or_failed(|| format!("cannot list the ports of `{}`", bridge.name))?;
    Ok(ports.iter().any(|port| is_dockers_port(&port.name)))
}

/// Whether the host has a bridge that only its ports could reveal as Docker's.
pub fn has_unknown_bridge(ctx: &Context) -> Result<bool> {
    let bridges =
        link::bridges(&mut ctx.host_netlink()?).or_failed(|| "cannot list the bridges".into())?;
    Ok(bridges
        .iter()
        .any(|it| !is_engines(&it.name) && !links::is_marked(it)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn dockers_ports_differ_from_those_of_other_tools() {
        assert!(super::is_dockers_port("veth1a2b3c4"));
        for other in [
            "veth0",
            "veth1a2b3c4d",
            "veth1pl4242",
            "vethXK3QZP",
            "vnet0",
        ] {
            assert!(!super::is_dockers_port(other), "{other}");
        }
    }
}
