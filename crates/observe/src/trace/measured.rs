//! Verifies a path with probe packets, and reads counters to find where they were dropped.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use super::end::{End, Leaving};
use super::{Stop, Walk};
use crate::connections;
use crate::tunnels::compare::describe_network;
use netpipe_base::Result;
use netpipe_spec::LinkKind;
use netpipe_sys::firewall::{self, Stopping};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::reach::{self, Connection};
use netpipe_sys::{conntrack, counters, neigh, neighbour, sysctl};
use netpipe_tenants::mesh::blocked;
use netpipe_tenants::router::neighbours::NEIGHBOURS_TABLE;
use netpipe_tenants::rules::{NAT_TABLE, ROUTER_TABLE, TRANSPORT_TABLE};
use netpipe_tenants::{access, exit};

/// Sends probes and explains why they do not arrive. `expected` is the stop that the configuration
/// predicts.
pub(super) fn judge(
    walk: &Walk<'_>,
    leaving: &Leaving,
    expected: Option<Stop>,
    port: Option<u16>,
) -> Result<Option<Stop>> {
    let before = Counted::now(walk)?;
    if answers(walk, SMALL)? {
        return match another(walk, leaving, expected)? {
            None => whole(walk, leaving, port),
            stop => Ok(stop),
        };
    }
    // A rule may drop pings and still allow the requested connection.
    let to = walk.address;
    let connects = |port| {
        walk.from
            .netns
            .run(|| reach::connect(SocketAddr::new(to, port)))
    };
    let may_pass = expected
        .as_ref()
        .is_none_or(|stop| stop.is_apart || walk.flow.is_some());
    let connection = port.filter(|_| may_pass).map(connects).transpose()?;
    if connection == Some(Connection::Accepted) {
        return Ok(None);
    }
    let is_certain = expected.as_ref().is_some_and(|stop| stop.is_certain);
    if !is_certain
        && let Some(stop) =
            before.explains(walk, reach::SENT, &|| answers(walk, SMALL).map(drop))?
    {
        return Ok(Some(stop));
    }
    let sent = format!(
        "{} packets from {} were not answered",
        reach::SENT,
        walk.from.name
    );
    let stop = match (expected, port) {
        (Some(stop), _) => stop,
        // The refusal has come all the way back.
        (None, Some(port)) if connection == Some(Connection::Refused) => {
            return listens(walk, Some(leaving), port);
        }
        (None, _) => lost(walk, leaving)?,
    };
    Ok(Some(stop.proven(sent)))
}

/// Explains lost packets for which the configuration gives no reason.
fn lost(walk: &Walk<'_>, leaving: &Leaving) -> Result<Stop> {
    let (from, to) = (walk.from, walk.address);
    if let Some(stop) = full_table(walk).or_else(|| walk.another_host()) {
        return Ok(stop);
    }
    if let Some(stop) = walk.find_secured_holder(leaving) {
        return Ok(stop);
    }
    if let Some(stop) = walk.between_hosts()? {
        return Ok(stop);
    }
    if !walk.is_proxied {
        if let Some(stop) = unanswered(walk, leaving)? {
            return Ok(stop);
        }
        if let Some(stop) = outdated(walk, leaving)? {
            return Ok(stop);
        }
    }
    if let Some(stop) = ignores_pings(walk) {
        return Ok(stop);
    }
    if let Some(exit) = &walk.exit
        && let Some(stop) = walk.onward(leaving, exit)?
    {
        return Ok(stop);
    }
    let own = walk.wiring.record_on(from, &leaving.link);
    let is_routed = walk.router.is_some() || leaving.gateway.is_some();
    if let Some(stop) = walk.wiring.drift(own.filter(|_| is_routed)) {
        return Ok(stop);
    }
    if let Some(stop) = walk.silent_elsewhere() {
        return Ok(stop);
    }
    let is_foreign =
        |ip: &IpAddr| walk.router.is_none() && walk.wiring.host.link_with(*ip).is_none();
    if let Some(gateway) = leaving.gateway.filter(is_foreign) {
        let why = format!("packets to {to} are handed to {gateway}, and no answer comes back");
        let hint = format!("see whether {to} answers pings, and the routes of {gateway} both ways");
        return Ok(Stop::new("gateway", why, hint).apart());
    }
    let why = format!("packets to {to} are lost, and nothing here explains it");
    let command = from.within(&format!("tcpdump -ni {} host {to}", leaving.link.name));
    let hint = format!("{command}, and the same on each interface above");
    Ok(Stop::new(last(walk), why, hint))
}

/// Detects a full table of tracked connections, in a router or on the host.
fn full_table(walk: &Walk<'_>) -> Option<Stop> {
    let router = walk.router.as_ref();
    let router = router.and_then(|end| Some((&end.name, end.netns.run(conntrack::usage).ok()??)));
    let host = conntrack::usage().map(|usage| (&walk.ctx.host, usage));
    let (at, usage) = host
        .into_iter()
        .chain(router)
        .find(|(_, it)| it.is_full())?;
    Some(Stop::new(at, connections::full(usage), connections::enlarge(usage)).apart())
}

fn ignores_pings(walk: &Walk<'_>) -> Option<Stop> {
    let key = match walk.address {
        IpAddr::V4(_) => "net/ipv4/icmp_echo_ignore_all",
        IpAddr::V6(_) => "net/ipv6/icmp/echo_ignore_all",
    };
    let to = walk.to?;
    (to.netns.run(|| sysctl::get(key)).ok()?? != "0").then(|| {
        let hint = format!(
            "name a TCP port: netpipe trace {} {} PORT",
            walk.from.name, walk.address
        );
        Stop::new(&to.name, format!("it ignores pings: {key} is on"), hint).apart()
    })
}

/// A payload size that fits every MTU.
const SMALL: usize = 8;

fn answers(walk: &Walk<'_>, size: usize) -> Result<bool> {
    let to = walk.address;
    walk.from.netns.run(|| reach::echoes(to, size))
}

/// The remaining tests once small packets are answered: a full-size packet, then the port.
fn whole(walk: &Walk<'_>, leaving: &Leaving, port: Option<u16>) -> Result<Option<Stop>> {
    let size = leaving
        .link
        .mtu
        .saturating_sub(reach::overhead(walk.address));
    match answers(walk, size as usize)? {
        true => port.map_or(Ok(None), |port| listens(walk, Some(leaving), port)),
        false => walk
            .between_hosts()?
            .or_else(|| walk.find_narrow_tunnel())
            .map_or_else(|| too_large(walk, leaving), Ok)
            .map(Some),
    }
}

fn last(walk: &Walk<'_>) -> String {
    let last = walk.hops.last();
    last.map_or_else(|| walk.from.name.clone(), |hop| hop.at.clone())
}

/// A sample of the drop counters of the host, of both ends and of a router between them.
pub(super) struct Counted(Vec<(String, Vec<Stopping>, u64)>);

impl Counted {
    pub fn now(walk: &Walk<'_>) -> Result<Self> {
        let host = (walk.ctx.host.clone(), Netns::here()?);
        let mut all = vec![Self::of(host.0, &host.1)?];
        for end in walk.ends() {
            if !end.is_host {
                all.push(Self::of(end.name.clone(), &end.netns)?);
            }
        }
        Ok(Self(all))
    }

    fn of(name: String, netns: &Netns) -> Result<(String, Vec<Stopping>, u64)> {
        let read = || -> Result<_> {
            let filtered =
                counters::extended(Path::new("/proc/thread-self"), "IPReversePathFilter");
            Ok((firewall::stopping()?, filtered))
        };
        let (rules, filtered) = netns.run(read)??;
        Ok((name, rules, filtered))
    }

    /// The rules and reverse path filters that have since dropped at least `least` packets, each
    /// with the name of its namespace.
    fn grown(&self, now: Self, least: u64) -> Vec<(String, Dropper)> {
        let both = self.0.iter().zip(now.0);
        let all = both.flat_map(|((name, before, filtered), (_, after, now))| {
            let rules = firewall::grown(before, after, least).into_iter();
            let is_filter = now >= filtered + least;
            let filter = is_filter.then_some(Dropper::ReversePath);
            let all = rules.map(Dropper::Rule).chain(filter);
            all.map(|one| (name.clone(), one)).collect::<Vec<_>>()
        });
        all.collect()
    }

    /// Finds what dropped at least `least` packets since this sample. The probes are sent `again`
    /// to confirm it, because other traffic may have raised the counter.
    pub fn explains(
        self,
        walk: &Walk<'_>,
        least: u64,
        again: &dyn Fn() -> Result<()>,
    ) -> Result<Option<Stop>> {
        let mut found = self.grown(Self::now(walk)?, least);
        if found.is_empty() {
            return Ok(None);
        }
        let before = Self::now(walk)?;
        again()?;
        let confirmed = before.grown(Self::now(walk)?, least);
        found.retain(|(name, one)| {
            let mut all = confirmed.iter();
            all.any(|(other, two)| name == other && one.is(two))
        });
        Ok(found.first().map(|(name, one)| one.stop(name, walk)))
    }
}

/// A firewall rule or filter that counts its drops.
enum Dropper {
    Rule(Stopping),
    ReversePath,
}

impl Dropper {
    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Rule(one), Self::Rule(other)) => one.is(other),
            (Self::ReversePath, Self::ReversePath) => true,
            _ => false,
        }
    }

    fn stop(&self, at: &str, walk: &Walk<'_>) -> Stop {
        match self {
            Self::Rule(rule) => dropped(at, rule, walk),
            Self::ReversePath => {
                let why =
                    "rp_filter drops them: the return route to their source uses another interface";
                let hint = "sysctl -w net.ipv4.conf.all.rp_filter=2, and the same of the interface";
                let proof = "they were counted as IPReversePathFilter in /proc/net/netstat";
                Stop::new(at, why, hint).proven(proof)
            }
        }
    }
}

fn dropped(at: &str, rule: &Stopping, walk: &Walk<'_>) -> Stop {
    let chain = format!("chain `{}` of table `{}`", rule.chain, rule.table);
    // Docker 28 and later drop packets to containers before routing.
    let is_its = |hop: &super::Hop| hop.link.starts_with("br-") || hop.link.starts_with("docker");
    let is_guard =
        rule.table == "raw" && rule.chain == "PREROUTING" && walk.hops.iter().any(is_its);
    let is_isolation = is_guard
        || rule.table == firewall::DOCKERS_TABLE
        || rule.chain.starts_with("DOCKER") && rule.chain != "DOCKER-USER";
    let is_own = matches!(
        rule.table.as_str(),
        NAT_TABLE | ROUTER_TABLE | TRANSPORT_TABLE
    );
    let tenant = walk.wiring.tenant_towards(walk.from, walk.address);
    let tenant = tenant.map_or("TENANT", |name| name.as_str());
    let (why, hint) = match is_isolation {
        _ if netpipe_tenants::router::limit::is_limit(rule) => (
            format!("tenant `{tenant}` has reached its limit on outbound connections"),
            connections::raise_limit(tenant),
        ),
        _ if rule.table == ROUTER_TABLE && blocked::CHAINS.contains(&rule.chain.as_str()) => (
            "the address has a new holder, and the other host has not learnt that yet".to_owned(),
            "netpipe fabric status".to_owned(),
        ),
        _ if rule.table == access::wanted::TABLE => (
            "an access list in the router denies them, although the recorded lists do not"
                .to_owned(),
            "netpipe check --repair".to_owned(),
        ),
        _ if rule.table == exit::wanted::TABLE => (
            format!(
                "tenant `{tenant}` may send only through its exit, and the packets would take \
                 another route"
            ),
            "netpipe check --repair".to_owned(),
        ),
        _ if rule.table == NEIGHBOURS_TABLE => (
            "their route leads through another container, which a routed network does not allow"
                .to_owned(),
            "for a container as the gateway, add the network with --layer2".to_owned(),
        ),
        _ if is_own => (
            format!("netpipe lets no such packets pass: a rule of {chain} drops them"),
            "tenants and networks with NAT let others in only by published ports".to_owned(),
        ),
        true => (
            format!("Docker keeps its networks apart: a rule of {chain} drops them"),
            format!(
                "connect both to one network: docker network connect {} {}",
                network_of(walk).as_deref().unwrap_or("NETWORK"),
                walk.from.name
            ),
        ),
        false => {
            let end = walk.ends().find(|end| end.name == at);
            let there =
                |command: &str| end.map_or_else(|| command.to_owned(), |end| end.within(command));
            let [shows, removes] = rule.commands().map(|command| there(&command));
            let why = format!("a rule of {chain} drops packets to {}", walk.address);
            (why, format!("see it: {shows}; to remove it: {removes}"))
        }
    };
    let handle = rule.handle;
    let proof = format!("the rule with handle {handle} has counted the packets that were sent");
    Stop::new(at, why, hint).proven(proof).apart()
}

/// A network of the engine's that the destination is on.
fn network_of(walk: &Walk<'_>) -> Option<String> {
    let name = &walk.to?.name;
    let all = walk
        .ctx
        .engine()
        .ok()?
        .list(&[], &walk.ctx.interrupt)
        .ok()?;
    let found = all.into_iter().find(|one| one.name == *name)?;
    Some(found.endpoints.into_iter().next()?.network)
}

/// Detects that another machine answers for the address, as well or instead: another VLAN may use
/// the same addresses.
fn another(walk: &Walk<'_>, leaving: &Leaving, expected: Option<Stop>) -> Result<Option<Stop>> {
    if walk.is_proxied {
        return Ok(None);
    }
    let macs = asked(walk, leaving, walk.address)?;
    // Linux answers for each of its addresses on all its interfaces in the segment.
    let links = walk.to.map_or(&[][..], |to| &to.inside.links);
    let is_its = |mac: &netpipe_spec::Mac| links.iter().any(|link| link.mac == Some(*mac));
    let first = macs.iter().find(|mac| is_its(mac));
    let others = macs.iter().filter(|mac| !is_its(mac));
    let machines: Vec<_> = first.into_iter().chain(others).collect();
    if let [one, other, ..] = machines[..] {
        let why = format!(
            "two machines have the address {}: {one} and {other}",
            walk.address
        );
        let hint = "give one of them another address; see netpipe ip list";
        return Ok(Some(
            Stop::new(&walk.from.name, why, hint).proven("both answered"),
        ));
    }
    let own = walk.to.and_then(|to| to.link_with(walk.address)?.mac);
    let far = walk.far.filter(|it| {
        matches!(
            it.kind,
            LinkKind::Bridge | LinkKind::Ovs | LinkKind::Macvlan
        )
    });
    let own = own.or(far.map(|it| it.mac));
    let expected = expected.or_else(|| {
        let (name, network) = (&far?.owner.target, describe_network(far?));
        let why =
            format!("`{name}` does not answer in this segment: it is on {network} of its host");
        let hint =
            "if they are meant to meet, attach both to one network, and see `netpipe status`";
        Some(Stop::new(&walk.from.name, why, hint).apart())
    });
    let is_its = macs.is_empty() || own.is_none_or(|own| macs.contains(&own));
    let has_it = walk.from.link_with(walk.address).is_some();
    let proof = format!("another machine answers for {}", walk.address);
    Ok(expected
        .filter(|_| !walk.is_any && (!is_its || has_it))
        .map(|stop| stop.proven(proof)))
}

/// The MACs that answer for the next hop.
fn asked(walk: &Walk<'_>, leaving: &Leaving, next: IpAddr) -> Result<Vec<netpipe_spec::Mac>> {
    let is_near = leaving.gateway.is_none_or(|gateway| gateway == next);
    let Some(mac) = leaving.link.mac.filter(|_| is_near) else {
        return Ok(Vec::new());
    };
    let by = neighbour::AskingLink::new(leaving.link.index, mac);
    let interrupt = &walk.ctx.interrupt;
    let ask = || neighbour::all_with(next, by, interrupt);
    walk.from.netns.run(ask)?
}

fn unanswered(walk: &Walk<'_>, leaving: &Leaving) -> Result<Option<Stop>> {
    let next = leaving.gateway.unwrap_or(walk.address);
    let Some(mac) = leaving.link.mac else {
        return Ok(None);
    };
    let by = neighbour::AskingLink::new(leaving.link.index, mac);
    let interrupt = &walk.ctx.interrupt;
    let ask = || neighbour::probe(by, &[next], interrupt);
    let answers = walk.from.netns.run(ask)??;
    if !answers.from.is_empty() {
        return Ok(None);
    }
    if walk.if_unanswered.is_some() {
        return Ok(walk
            .find_dead_tunnel()
            .or_else(|| walk.if_unanswered.clone()));
    }
    let why = format!("nobody on `{}` answers for {next}", leaving.link.name);
    let hint = match leaving.gateway {
        Some(_) => "see whether the router runs and is on this segment".to_owned(),
        None => format!("see whether the machine with {next} runs and is on this segment"),
    };
    Ok(Some(Stop::new(&walk.from.name, why, hint)))
}

/// Detects a stale neighbour entry.
fn outdated(walk: &Walk<'_>, leaving: &Leaving) -> Result<Option<Stop>> {
    let next = leaving.gateway.unwrap_or(walk.address);
    let link = &leaving.link;
    let read = || Ok(neigh::get(&mut NetlinkSocket::open()?, link.index, next));
    let known: KernelResult<_> = walk.from.netns.run(read)?;
    let there = asked(walk, leaving, next)?;
    let Some((known, now)) = known.ok().flatten().zip(there.first().copied()) else {
        return Ok(None);
    };
    Ok((!there.contains(&known)).then(|| {
        let why = format!("it sends packets for {next} to {known}, and {now} has that address");
        let command = format!("ip neighbour delete {next} dev {}", link.name);
        Stop::new(&walk.from.name, why, walk.from.within(&command)).apart()
    }))
}

/// Explains why small packets pass and those of the interface's MTU do not.
fn too_large(walk: &Walk<'_>, leaving: &Leaving) -> Result<Stop> {
    let here = walk.hops.iter().filter(|hop| hop.at == walk.ctx.host);
    let passed = here.filter_map(|hop| walk.wiring.links().find(|link| link.name == hop.link));
    let inner = walk.to.and_then(|to: &End| to.link_with(walk.address));
    let least = passed.chain(inner).min_by_key(|link| link.mtu);
    let mtu = leaving.link.mtu;
    let name = &leaving.link.name;
    let (why, less) = match least.filter(|link| link.mtu < mtu) {
        Some(link) => (
            format!(
                "packets of {mtu} bytes are lost: `{}` takes {}",
                link.name, link.mtu
            ),
            link.mtu,
        ),
        None => (
            format!("packets of {mtu} bytes are lost on the way"),
            largest(walk, mtu)?,
        ),
    };
    // The agent gives a link its recorded MTU again.
    let hint = match walk.wiring.record_on(walk.from, &leaving.link) {
        Some(own) if own.engine_network.is_some() => {
            format!("create its network again, with the MTU {less}")
        }
        Some(_) => format!(
            "repeat the `attach` command of `{}` with --ifname {name} --mtu {less} --exact",
            walk.from.name
        ),
        None => walk.from.within(&format!("ip link set {name} mtu {less}")),
    };
    Ok(Stop::new(last(walk), why, hint).proven("small ones were answered"))
}

/// The largest of the usual MTUs that passes. They are tried upwards, since only a loss takes time.
fn largest(walk: &Walk<'_>, below: u32) -> Result<u32> {
    let mut found = 576;
    for mtu in [1200, 1280, 1350, 1400, 1420, 1450, 1476, 1492, 1500, 8950] {
        if mtu >= below || !answers(walk, (mtu - reach::overhead(walk.address)) as usize)? {
            break;
        }
        found = mtu;
    }
    Ok(found)
}

pub(super) fn listens(
    walk: &Walk<'_>,
    leaving: Option<&Leaving>,
    port: u16,
) -> Result<Option<Stop>> {
    let to = SocketAddr::new(walk.address, port);
    let connect = || walk.from.netns.run(|| reach::connect(to));
    let before = Counted::now(walk)?;
    let outcome = connect()?;
    if outcome != Connection::Accepted
        && let Some(stop) = walk.closed(leaving, port)?.filter(|stop| stop.is_certain)
    {
        return Ok(Some(stop.proven("the connection was not accepted")));
    }
    if outcome == Connection::Silence
        && let Some(stop) = before.explains(walk, reach::ASKED, &|| connect().map(drop))?
    {
        return Ok(Some(stop));
    }
    if outcome == Connection::Silence
        && let Some(stop) = full_table(walk).or_else(|| walk.another_host())
    {
        return Ok(Some(stop));
    }
    let name = walk
        .to
        .map_or_else(|| walk.address.to_string(), |to| to.name.clone());
    let (why, proof) = match outcome {
        Connection::Accepted => return Ok(None),
        Connection::Refused => (
            format!("nothing listens on port {port} of {}", walk.address),
            "the connection was refused",
        ),
        Connection::Silence if !walk.may_ping => (
            format!("port {port} of {} does not answer", walk.address),
            "the connection was not answered, and the list `out` allows no pings",
        ),
        Connection::Silence => (
            format!("a firewall there drops connections to port {port}"),
            "other packets were answered, the connection was not",
        ),
    };
    let command = "ss -ltn";
    let command = match (walk.to, walk.far.map(|far| &far.owner)) {
        (Some(to), _) => to.within(command),
        (None, Some(far)) => format!("on {}: netpipe exec {} -- {command}", far.host, far.target),
        (None, None) => command.to_owned(),
    };
    let hint = format!("see what listens there: {command}");
    Ok(Some(Stop::new(name, why, hint).proven(proof).apart()))
}
