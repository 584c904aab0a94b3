//! Verifies a path with probe packets, and reads counters to find where they were dropped.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::{Blockage, PathWalker};
use crate::conntrack_usage;
use crate::tunnels::compare::format_network_bridge_and_vlan;
use netpipe_base::Result;
use netpipe_spec::LinkKind;
use netpipe_sys::firewall::{self, DropRule};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::{arp_probe, conntrack, counters, neigh, sysctl};
use netpipe_tenants::mesh::blocked_addresses;
use netpipe_tenants::nft::{NAT_TABLE, ROUTER_TABLE, UNDERLAY_FIREWALL_TABLE};
use netpipe_tenants::router::proxy_arp_mac_rewrite::NEIGHBOURS_NFT_TABLE;
use netpipe_tenants::{access, exit};

/// Sends probes and explains why they do not arrive. `expected` is the stop that the configuration
/// predicts.
pub(super) fn probe_path_and_explain_loss(
    walk: &PathWalker<'_>,
    egress: &EgressRoute,
    expected: Option<Blockage>,
    port: Option<u16>,
) -> Result<Option<Blockage>> {
    let before = DropCounters::read_along_path(walk)?;
    if ping_destination(walk, SMALL_PING_BYTES)? {
        return match probe_for_duplicate_address(walk, egress, expected)? {
            None => probe_mtu_and_port(walk, egress, port),
            stop => Ok(stop),
        };
    }
    // A rule may drop pings and still allow the requested connection.
    let to = walk.address;
    let connects = |port| {
        walk.from
            .netns
            .run_inside(|| reachability::probe_tcp_port(SocketAddr::new(to, port)))
    };
    let may_pass = expected
        .as_ref()
        .is_none_or(|stop| stop.is_apart || walk.flow.is_some());
    let connection = port.filter(|_| may_pass).map(connects).transpose()?;
    if connection == Some(TcpProbeResult::Accepted) {
        return Ok(None);
    }
    let is_certain = expected.as_ref().is_some_and(|stop| stop.is_certain);
    if !is_certain
        && let Some(stop) = before.confirm_drop_cause(walk, reachability::ECHO_ATTEMPTS, &|| {
            ping_destination(walk, SMALL_PING_BYTES).map(drop)
        })?
    {
        return Ok(Some(stop));
    }
    let sent = format!(
        "{} packets from {} were not answered",
        reachability::ECHO_ATTEMPTS,
        walk.from.name
    );
    let stop = match (expected, port) {
        (Some(stop), _) => stop,
        // The refusal has come all the way back.
        (None, Some(port)) if connection == Some(TcpProbeResult::Refused) => {
            return probe_tcp_port_for_blockage(walk, Some(egress), port);
        }
        (None, _) => diagnose_unexplained_loss(walk, egress)?,
    };
    Ok(Some(stop.with_proof(sent)))
}

/// Explains lost packets for which the configuration gives no reason.
fn diagnose_unexplained_loss(walk: &PathWalker<'_>, egress: &EgressRoute) -> Result<Blockage> {
    let from = walk.from;
    let to = walk.address;
    if let Some(stop) = check_conntrack_full(walk).or_else(|| walk.check_fabric_host_isolation()) {
        return Ok(stop);
    }
    if let Some(stop) = walk.check_unrecorded_address_owner(egress) {
        return Ok(stop);
    }
    if let Some(stop) = walk.probe_fabric_tunnel()? {
        return Ok(stop);
    }
    if !walk.is_proxied {
        if let Some(stop) = probe_for_silent_next_hop(walk, egress)? {
            return Ok(stop);
        }
        if let Some(stop) = check_stale_neighbour_entry(walk, egress)? {
            return Ok(stop);
        }
    }
    if let Some(stop) = check_echo_ignore_sysctl(walk) {
        return Ok(stop);
    }
    if let Some(exit) = &walk.exit
        && let Some(stop) = walk.probe_beyond_host(egress, exit)?
    {
        return Ok(stop);
    }
    let own = walk.wiring.attachment_of_link(from, &egress.link);
    let is_routed = walk.router.is_some() || egress.gateway.is_some();
    if let Some(stop) = walk
        .wiring
        .check_router_and_nat_drift(own.filter(|_| is_routed))
    {
        return Ok(stop);
    }
    if let Some(stop) = walk.silent_remote_target_blockage() {
        return Ok(stop);
    }
    let is_foreign =
        |ip: &IpAddr| walk.router.is_none() && walk.wiring.host.link_by_address(*ip).is_none();
    if let Some(gateway) = egress.gateway.filter(is_foreign) {
        let why = format!("packets to {to} are handed to {gateway}, and no answer comes back");
        let hint = format!("see whether {to} answers pings, and the routes of {gateway} both ways");
        return Ok(Blockage::new("gateway", why, hint).without_drift_repair_hint());
    }
    let why = format!("packets to {to} are lost, and nothing here explains it");
    let command =
        from.format_command_in_netns(&format!("tcpdump -ni {} host {to}", egress.link.name));
    let hint = format!("{command}, and the same on each interface above");
    Ok(Blockage::new(last_hop_name(walk), why, hint))
}

/// Detects a full table of tracked connections, in a router or on the host.
fn check_conntrack_full(walk: &PathWalker<'_>) -> Option<Blockage> {
    let router = walk.router.as_ref();
    let router = router.and_then(|end| {
        Some((
            &end.name,
            end.netns.run_inside(conntrack::read_table_usage).ok()??,
        ))
    });
    let host = conntrack::read_table_usage().map(|usage| (&walk.ctx.host, usage));
    let (at, usage) = host
        .into_iter()
        .chain(router)
        .find(|(_, it)| it.is_nearly_full())?;
    Some(
        Blockage::new(
            at,
            conntrack_usage::table_full_message(usage),
            conntrack_usage::enlarge_table_hint(usage),
        )
        .without_drift_repair_hint(),
    )
}

fn check_echo_ignore_sysctl(walk: &PathWalker<'_>) -> Option<Blockage> {
    let key = match walk.address {
        IpAddr::V4(_) => "net/ipv4/icmp_echo_ignore_all",
        IpAddr::V6(_) => "net/ipv6/icmp/echo_ignore_all",
    };
    let to = walk.to?;
    (to.netns.run_inside(|| sysctl::get(key)).ok()?? != "0").then(|| {
        let hint = format!(
            "name a TCP port: netpipe trace {} {} PORT",
            walk.from.name, walk.address
        );
        Blockage::new(&to.name, format!("it ignores pings: {key} is on"), hint)
            .without_drift_repair_hint()
    })
}

/// A payload size that fits every MTU.
const SMALL_PING_BYTES: usize = 8;

fn ping_destination(walk: &PathWalker<'_>, size: usize) -> Result<bool> {
    let to = walk.address;
    walk.from
        .netns
        .run_inside(|| reachability::answers_ping(to, size))
}

/// The remaining tests once small packets are answered: a full-size packet, then the port.
fn probe_mtu_and_port(
    walk: &PathWalker<'_>,
    egress: &EgressRoute,
    port: Option<u16>,
) -> Result<Option<Blockage>> {
    let size = egress
        .link
        .mtu
        .saturating_sub(reachability::ip_and_icmp_header_bytes(walk.address));
    if ping_destination(walk, size as usize)? {
        port.map_or(Ok(None), |port| {
            probe_tcp_port_for_blockage(walk, Some(egress), port)
        })
    } else {
        walk.probe_fabric_tunnel()?
            .or_else(|| walk.find_tunnel_mtu_fault())
            .map_or_else(|| diagnose_mtu_loss(walk, egress), Ok)
            .map(Some)
    }
}

fn last_hop_name(walk: &PathWalker<'_>) -> String {
    let last = walk.hops.last();
    last.map_or_else(|| walk.from.name.clone(), |hop| hop.at.clone())
}

/// A sample of the drop counters of the host, of both ends and of a router between them.
pub(super) struct DropCounters(Vec<(String, Vec<DropRule>, u64)>);

impl DropCounters {
    pub fn read_along_path(walk: &PathWalker<'_>) -> Result<Self> {
        let host = (walk.ctx.host.clone(), Netns::current()?);
        let mut all = vec![Self::read_netns(host.0, &host.1)?];
        for end in walk.namespaces_on_path() {
            if !end.is_host {
                all.push(Self::read_netns(end.name.clone(), &end.netns)?);
            }
        }
        Ok(Self(all))
    }

    fn read_netns(name: String, netns: &Netns) -> Result<(String, Vec<DropRule>, u64)> {
        let read = || -> Result<_> {
            let filtered = counters::read_tcp_ext_counter(
                Path::new("/proc/thread-self"),
                "IPReversePathFilter",
            );
            Ok((firewall::list_counted_drop_rules()?, filtered))
        };
        let (rules, filtered) = netns.run_inside(read)??;
        Ok((name, rules, filtered))
    }

    /// The rules and reverse path filters that have since dropped at least `least` packets, each
    /// with the name of its namespace.
    fn find_increased(&self, now: Self, least: u64) -> Vec<(String, DropCause)> {
        let both = self.0.iter().zip(now.0);
        let all = both.flat_map(|((name, before, filtered), (_, after, now))| {
            let rules = firewall::rules_with_new_drops(before, after, least).into_iter();
            let is_filter = now >= filtered + least;
            let filter = is_filter.then_some(DropCause::ReversePath);
            let all = rules.map(DropCause::Rule).chain(filter);
            all.map(|one| (name.clone(), one)).collect::<Vec<_>>()
        });
        all.collect()
    }

    /// Finds what dropped at least `least` packets since this sample. The probes are sent `again`
    /// to confirm it, because other traffic may have raised the counter.
    pub fn confirm_drop_cause(
        self,
        walk: &PathWalker<'_>,
        least: u64,
        again: &dyn Fn() -> Result<()>,
    ) -> Result<Option<Blockage>> {
        let mut found = self.find_increased(Self::read_along_path(walk)?, least);
        if found.is_empty() {
            return Ok(None);
        }
        let before = Self::read_along_path(walk)?;
        again()?;
        let confirmed = before.find_increased(Self::read_along_path(walk)?, least);
        found.retain(|(name, one)| {
            let mut all = confirmed.iter();
            all.any(|(other, two)| name == other && one.is_same_as(two))
        });
        Ok(found.first().map(|(name, one)| one.to_blockage(name, walk)))
    }
}

/// A firewall rule or filter that counts its drops.
enum DropCause {
    Rule(DropRule),
    ReversePath,
}

impl DropCause {
    fn is_same_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Rule(one), Self::Rule(other)) => one.is_same_rule(other),
            (Self::ReversePath, Self::ReversePath) => true,
            _ => false,
        }
    }

    fn to_blockage(&self, at: &str, walk: &PathWalker<'_>) -> Blockage {
        match self {
            Self::Rule(rule) => drop_rule_to_blockage(at, rule, walk),
            Self::ReversePath => {
                let why =
                    "rp_filter drops them: the return route to their source uses another interface";
                let hint = "sysctl -w net.ipv4.conf.all.rp_filter=2, and the same of the interface";
                let proof = "they were counted as IPReversePathFilter in /proc/net/netstat";
                Blockage::new(at, why, hint).with_proof(proof)
            }
        }
    }
}

fn drop_rule_to_blockage(at: &str, rule: &DropRule, walk: &PathWalker<'_>) -> Blockage {
    let chain = format!("chain `{}` of table `{}`", rule.chain, rule.table);
    // Docker 28 and later drop packets to containers before routing.
    let is_its =
        |hop: &super::TraceHop| hop.link.starts_with("br-") || hop.link.starts_with("docker");
    let is_guard =
        rule.table == "raw" && rule.chain == "PREROUTING" && walk.hops.iter().any(is_its);
    let is_isolation = is_guard
        || rule.table == firewall::DOCKER_NFT_TABLE
        || rule.chain.starts_with("DOCKER") && rule.chain != "DOCKER-USER";
    let is_own = matches!(
        rule.table.as_str(),
        NAT_TABLE | ROUTER_TABLE | UNDERLAY_FIREWALL_TABLE
    );
    let tenant = walk.wiring.tenant_on_route_to(walk.from, walk.address);
    let tenant = tenant.map_or("TENANT", |name| name.as_str());
    let (why, hint) = match is_isolation {
        _ if netpipe_tenants::router::connection_limit::is_limit_drop_rule(rule) => (
            format!("tenant `{tenant}` has reached its limit on outbound connections"),
            conntrack_usage::raise_tenant_limit_hint(tenant),
        ),
        _ if rule.table == ROUTER_TABLE
            && blocked_addresses::CHAIN_NAMES.contains(&rule.chain.as_str()) =>
        {
            (
                "the address has a new holder, and the other host has not learnt that yet"
                    .to_owned(),
                "netpipe fabric status".to_owned(),
            )
        }
        _ if rule.table == access::desired::TABLE_NAME => (
            "an access list in the router denies them, although the recorded lists do not"
                .to_owned(),
            "netpipe check --repair".to_owned(),
        ),
        _ if rule.table == exit::desired::TABLE_NAME => (
            format!(
                "tenant `{tenant}` may send only through its exit, and the packets would take \
                 another route"
            ),
            "netpipe check --repair".to_owned(),
        ),
        _ if rule.table == NEIGHBOURS_NFT_TABLE => (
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
                first_engine_network_of_destination(walk)
                    .as_deref()
                    .unwrap_or("NETWORK"),
                walk.from.name
            ),
        ),
        false => {
            let end = walk.namespaces_on_path().find(|end| end.name == at);
            let there = |command: &str| {
                end.map_or_else(
                    || command.to_owned(),
                    |end| end.format_command_in_netns(command),
                )
            };
            let [shows, removes] = rule
                .list_and_delete_commands()
                .map(|command| there(&command));
            let why = format!("a rule of {chain} drops packets to {}", walk.address);
            (why, format!("see it: {shows}; to remove it: {removes}"))
        }
    };
    let handle = rule.handle;
    let proof = format!("the rule with handle {handle} has counted the packets that were sent");
    Blockage::new(at, why, hint)
        .with_proof(proof)
        .without_drift_repair_hint()
}

/// A network of the engine's that the destination is on.
fn first_engine_network_of_destination(walk: &PathWalker<'_>) -> Option<String> {
    let name = &walk.to?.name;
    let all = walk
        .ctx
        .connect_engine()
        .ok()?
        .list_containers(&[], &walk.ctx.interrupt)
        .ok()?;
    let found = all.into_iter().find(|one| one.name == *name)?;
    Some(found.endpoints.into_iter().next()?.network)
}

/// Detects that another machine answers for the address, as well or instead: another VLAN may use
/// the same addresses.
fn probe_for_duplicate_address(
    walk: &PathWalker<'_>,
    egress: &EgressRoute,
    expected: Option<Blockage>,
) -> Result<Option<Blockage>> {
    if walk.is_proxied {
        return Ok(None);
    }
    let macs = probe_next_hop_macs(walk, egress, walk.address)?;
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
            Blockage::new(&walk.from.name, why, hint).with_proof("both answered"),
        ));
    }
    let own = walk.to.and_then(|to| to.link_by_address(walk.address)?.mac);
    let far = walk.far.filter(|it| {
        matches!(
            it.kind,
            LinkKind::Bridge | LinkKind::Ovs | LinkKind::Macvlan
        )
    });
    let own = own.or(far.map(|it| it.mac));
    let expected = expected.or_else(|| {
        let name = &far?.owner.target;
        let network = format_network_bridge_and_vlan(far?);
        let why =
            format!("`{name}` does not answer in this segment: it is on {network} of its host");
        let hint =
            "if they are meant to meet, attach both to one network, and see `netpipe status`";
        Some(Blockage::new(&walk.from.name, why, hint).without_drift_repair_hint())
    });
    let is_its = macs.is_empty() || own.is_none_or(|own| macs.contains(&own));
    let has_it = walk.from.link_by_address(walk.address).is_some();
    let proof = format!("another machine answers for {}", walk.address);
    Ok(expected
        .filter(|_| !walk.is_any && (!is_its || has_it))
        .map(|stop| stop.with_proof(proof)))
}

/// The MACs that answer for the next hop.
fn probe_next_hop_macs(
    walk: &PathWalker<'_>,
    egress: &EgressRoute,
    next: IpAddr,
) -> Result<Vec<netpipe_spec::Mac>> {
    let is_near = egress.gateway.is_none_or(|gateway| gateway == next);
    let Some(mac) = egress.link.mac.filter(|_| is_near) else {
        return Ok(Vec::new());
    };
    let by = arp_probe::ProbeSourceInterface::new(egress.link.index, mac);
    let interrupt = &walk.ctx.interrupt;
    let ask = || arp_probe::probe_macs_using_ip(next, by, interrupt);
    walk.from.netns.run_inside(ask)?
}

fn probe_for_silent_next_hop(
    walk: &PathWalker<'_>,
    egress: &EgressRoute,
) -> Result<Option<Blockage>> {
    let next = egress.gateway.unwrap_or(walk.address);
    let Some(mac) = egress.link.mac else {
        return Ok(None);
    };
    let by = arp_probe::ProbeSourceInterface::new(egress.link.index, mac);
    let interrupt = &walk.ctx.interrupt;
    let ask = || arp_probe::probe_addresses_in_use(by, &[next], interrupt);
    let answers = walk.from.netns.run_inside(ask)??;
    if !answers.from.is_empty() {
        return Ok(None);
    }
    if walk.if_unanswered.is_some() {
        return Ok(walk
            .find_dead_tunnel()
            .or_else(|| walk.if_unanswered.clone()));
    }
    let why = format!("nobody on `{}` answers for {next}", egress.link.name);
    let hint = match egress.gateway {
        Some(_) => "see whether the router runs and is on this segment".to_owned(),
        None => format!("see whether the machine with {next} runs and is on this segment"),
    };
    Ok(Some(Blockage::new(&walk.from.name, why, hint)))
}

/// Detects a stale neighbour entry.
fn check_stale_neighbour_entry(
    walk: &PathWalker<'_>,
    egress: &EgressRoute,
) -> Result<Option<Blockage>> {
    let next = egress.gateway.unwrap_or(walk.address);
    let link = &egress.link;
    let read = || {
        Ok(neigh::find_mac(
            &mut NetlinkSocket::open()?,
            link.index,
            next,
        ))
    };
    let known: KernelResult<_> = walk.from.netns.run_inside(read)?;
    let there = probe_next_hop_macs(walk, egress, next)?;
    let Some((known, now)) = known.ok().flatten().zip(there.first().copied()) else {
        return Ok(None);
    };
    Ok((!there.contains(&known)).then(|| {
        let why = format!("it sends packets for {next} to {known}, and {now} has that address");
        let command = format!("ip neighbour delete {next} dev {}", link.name);
        Blockage::new(
            &walk.from.name,
            why,
            walk.from.format_command_in_netns(&command),
        )
        .without_drift_repair_hint()
    }))
}

/// Explains why small packets pass and those of the interface's MTU do not.
fn diagnose_mtu_loss(walk: &PathWalker<'_>, egress: &EgressRoute) -> Result<Blockage> {
    let here = walk.hops.iter().filter(|hop| hop.at == walk.ctx.host);
    let passed = here.filter_map(|hop| walk.wiring.host_links().find(|link| link.name == hop.link));
    let inner = walk
        .to
        .and_then(|to: &TraceEndpointNetns| to.link_by_address(walk.address));
    let least = passed.chain(inner).min_by_key(|link| link.mtu);
    let mtu = egress.link.mtu;
    let name = &egress.link.name;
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
            probe_path_mtu(walk, mtu)?,
        ),
    };
    // The agent gives a link its recorded MTU again.
    let hint = match walk.wiring.attachment_of_link(walk.from, &egress.link) {
        Some(own) if own.engine_network.is_some() => {
            format!("create its network again, with the MTU {less}")
        }
        Some(_) => format!(
            "repeat the `attach` command of `{}` with --ifname {name} --mtu {less} --exact",
            walk.from.name
        ),
        None => walk
            .from
            .format_command_in_netns(&format!("ip link set {name} mtu {less}")),
    };
    Ok(Blockage::new(last_hop_name(walk), why, hint).with_proof("small ones were answered"))
}

/// The largest of the usual MTUs that passes. They are tried upwards, since only a loss takes time.
fn probe_path_mtu(walk: &PathWalker<'_>, below: u32) -> Result<u32> {
    let mut found = 576;
    for mtu in [1200, 1280, 1350, 1400, 1420, 1450, 1476, 1492, 1500, 8950] {
        if mtu >= below
            || !ping_destination(
                walk,
                (mtu - reachability::ip_and_icmp_header_bytes(walk.address)) as usize,
            )?
        {
            break;
        }
        found = mtu;
    }
    Ok(found)
}

pub(super) fn probe_tcp_port_for_blockage(
    walk: &PathWalker<'_>,
    leaving: Option<&EgressRoute>,
    port: u16,
) -> Result<Option<Blockage>> {
    let to = SocketAddr::new(walk.address, port);
    let connect = || {
        walk.from
            .netns
            .run_inside(|| reachability::probe_tcp_port(to))
    };
    let before = DropCounters::read_along_path(walk)?;
    let outcome = connect()?;
    if outcome != TcpProbeResult::Accepted
        && let Some(stop) = walk
            .check_firewalls_for_port(leaving, port)?
            .filter(|stop| stop.is_certain)
    {
        return Ok(Some(stop.with_proof("the connection was not accepted")));
    }
    if outcome == TcpProbeResult::Silence
        && let Some(stop) =
            before.confirm_drop_cause(walk, reachability::TCP_PROBE_SYN_COUNT, &|| {
                connect().map(drop)
            })?
    {
        return Ok(Some(stop));
    }
    if outcome == TcpProbeResult::Silence
        && let Some(stop) =
            check_conntrack_full(walk).or_else(|| walk.check_fabric_host_isolation())
    {
        return Ok(Some(stop));
    }
    let name = walk
        .to
        .map_or_else(|| walk.address.to_string(), |to| to.name.clone());
    let (why, proof) = match outcome {
        TcpProbeResult::Accepted => return Ok(None),
        TcpProbeResult::Refused => (
            format!("nothing listens on port {port} of {}", walk.address),
            "the connection was refused",
        ),
        TcpProbeResult::Silence if !walk.may_ping => (
            format!("port {port} of {} does not answer", walk.address),
            "the connection was not answered, and the list `out` allows no pings",
        ),
        TcpProbeResult::Silence => (
            format!("a firewall there drops connections to port {port}"),
            "other packets were answered, the connection was not",
        ),
    };
    let command = "ss -ltn";
    let command = match (walk.to, walk.far.map(|far| &far.owner)) {
        (Some(to), _) => to.format_command_in_netns(command),
        (None, Some(far)) => format!("on {}: netpipe exec {} -- {command}", far.host, far.target),
        (None, None) => command.to_owned(),
    };
    let hint = format!("see what listens there: {command}");
    Ok(Some(
        Blockage::new(name, why, hint)
            .with_proof(proof)
            .without_drift_repair_hint(),
    ))
}
