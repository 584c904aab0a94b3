//! Keeps containers out of the networks of Podman, CNI, and Docker before 28. These rely on FORWARD's policy, which
//! netpipe's rules undo. Their bridges may have any name, so they are known by the engine's rules.

use crate::rules::{branch, bridge, rule};
use crate::served::nat::Nat;
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_host::dns::server::is_engines;
use netpipe_host::lent::Lent;
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Drop};
use netpipe_sys::firewall::{
    self, Element, Family, Field, Flow, NftChain, Probe, SeenTable, Value, Verdict,
};
use netpipe_sys::link;

pub(super) const BRIDGES: &str = "bridges";
const OF_CNI: &str = "CNI-FORWARD";
const ONLY_LISTED: &str = "only_listed_bridges";

/// The bridges into which containers may open connections.
#[derive(Debug, Default)]
pub struct BridgeGuard {
    /// The set then lists the open bridges instead of the closed ones, so a new network is closed from the start.
    has_older_docker: bool,
    pub(super) elements: Vec<Element>,
}

impl BridgeGuard {
    /// As a table has it, which saves reading the firewall.
    pub(super) fn of_table(found: &SeenTable) -> Self {
        let own = found.elements.iter().filter(|it| it.set == BRIDGES);
        Self {
            has_older_docker: found.chains.contains_key(ONLY_LISTED),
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
        let (mut closed, mut has_older_docker) = (Vec::new(), false);
        for link in link::bridges(&mut host).or_failed(|| "cannot list the bridges".into())? {
            let (name, mut is_routed) = (link.name, false);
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
            has_older_docker |= is_dockers;
            // An engine may also use the bridge of the host's LAN, or one of netpipe's.
            let is_shared = ways_out.contains(&link.index) || open.contains(&name);
            // Docker writes its rules after it has created the bridge. libvirt's rules need no help.
            let is_named = is_engines(&name) && !name.starts_with("virbr");
            if is_shared || is_routed && !(is_dockers || is_others || is_named) {
                open.push(name);
            } else if is_others && !name.starts_with("podman") {
                closed.push(name);
            }
        }
        let listed = if has_older_docker { open } else { closed };
        let element = |name| Element::new(BRIDGES, &[Value::Link(name)], &[]);
        Ok(Self {
            has_older_docker,
            elements: listed.into_iter().map(element).collect(),
        })
    }

    pub(super) fn chain(&self) -> NftChain {
        let (set, key) = (BRIDGES.into(), vec![Field::Link(Destination)]);
        let (name, is_closed) = match self.has_older_docker {
            true => (ONLY_LISTED, Term::NotIn(set, key)),
            false => ("no_listed_bridges", Term::In(set, key)),
        };
        let rule = rule!("an engine's network" => bridge(Destination), is_closed, Drop);
        branch(name, vec![rule])
    }
}
