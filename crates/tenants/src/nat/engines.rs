//! Keeps containers out of the networks of Docker, Podman and CNI. These may rely on FORWARD's policy, which netpipe's
//! rules undo, or have no rules at all. Their bridges may have any name, so a bridge counts as an engine's by any of
//! its name, its ports, the engine's rules and the engine's files.

use std::cell::LazyCell;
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
    has_docker: bool,
    pub(super) elements: Vec<Element>,
}

impl BridgeGuard {
    /// As a table has it, which saves reading the firewall.
    pub(super) fn of_table(found: &SeenTable) -> Self {
        let own = found.elements.iter().filter(|it| it.set == BRIDGES);
        Self {
            has_docker: found.chains.contains_key(ONLY_LISTED),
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
        let (mut closed, mut has_docker) = (Vec::new(), false);
        let podmans = LazyCell::new(|| Podman::below(Path::new("/")).list_bridges());
        for link in link::bridges(&mut host).or_failed(|| "cannot list the bridges".into())? {
            let (name, mut is_routed) = (link.name.clone(), false);
            let (mut is_dockers, mut is_others) = (false, false);
            for (_, subnet) in subnets.iter().filter(|(index, _)| *index == link.index) {
                let flow = Flow::routed(&name, subnet.ip(), &name, subnet.ip());
                let mut of = |table, chain| probe.verdicts(&flow, table, chain);
                is_dockers |= of("filter", "FORWARD")?.contains(&Verdict::Jump("DOCKER".into()));
                is_others |= of("filter", "NETAVARK_FORWARD")?.contains(&Verdict::Accept)
                    || of("filter", OF_CNI)?.contains(&Verdict::Accept)
                    || of("netavark", "FORWARD")?.contains(&Verdict::Accept);
                is_routed = true;
            }
            // An engine may also use the bridge of the host's LAN, or one of netpipe's.
            let is_shared = ways_out.contains(&link.index) || open.contains(&name);
            // Docker writes its rules after it has created the bridge. libvirt's rules need no help.
            let is_named = is_engines(&name) && !name.starts_with("virbr");
            is_dockers |= is_named && (name.starts_with("docker") || name.starts_with("br-"));
            if is_routed
                && !(is_shared || is_named || is_dockers || is_others || links::is_marked(&link))
            {
                is_dockers = has_dockers_port(&mut host, &link)?;
                is_others = podmans.contains(&name);
            }
            has_docker |= is_dockers;
            if is_shared || is_routed && !(is_dockers || is_others || is_named) {
                open.push(name);
            } else if is_others && !name.starts_with("podman") {
                closed.push(name);
            }
        }
        let listed = if has_docker { open } else { closed };
        let element = |name| Element::new(BRIDGES, &[Value::Link(name)], &[]);
        Ok(Self {
            has_docker,
            elements: listed.into_iter().map(element).collect(),
        })
    }

    pub(super) fn chain(&self) -> NftChain {
        let (set, key) = (BRIDGES.into(), vec![Field::Link(Destination)]);
        let (name, is_closed) = match self.has_docker {
            true => (ONLY_LISTED, Term::NotIn(set, key)),
            false => ("no_listed_bridges", Term::In(set, key)),
        };
        let rule = rule!("an engine's network" => bridge(Destination), is_closed, Drop);
        branch(name, vec![rule])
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
