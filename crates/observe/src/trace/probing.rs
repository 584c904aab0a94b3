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

/// Sends probes along the path. Returns a blockage that explains why they do not arrive, or `None`
/// if the path works. `predicted` is the blockage that the configuration predicts.
pub(super) fn probe_path_and_explain_loss(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    predicted: Option<Blockage>,
    port: Option<u16>,
) -> Result<Option<Blockage>> {
    let before = DropCounters::read_along_path(walker)?;
    if ping_destination(walker, SMALL_PING_BYTES)? {
        return match probe_for_duplicate_address(walker, egress, predicted)? {
            None => probe_mtu_and_port(walker, egress, port),
            blockage => Ok(blockage),
        };
    }

    // The pings failed, but try the TCP port too: a firewall rule may drop pings and still allow
    // the connection.
    let to = walker.address;
    let connect = |port| {
        walker
            .from
            .netns
            .run_inside(|| reachability::probe_tcp_port(SocketAddr::new(to, port)))
    };
    let may_pass = predicted
        .as_ref()
        .is_none_or(|blockage| blockage.keeps_own_hint || walker.flow.is_some());
    let connection = match port {
        Some(port) if may_pass => Some(connect(port)?),
        _ => None,
    };
    if connection == Some(TcpProbeResult::Accepted) {
        return Ok(None);
    }

    // Look for a rule whose counter shows the drops, unless the predicted cause is already certain.
    let is_certain = predicted
        .as_ref()
        .is_some_and(|blockage| blockage.is_certain);
    if !is_certain
        && let Some(blockage) =
            before.confirm_drop_cause(walker, reachability::ECHO_ATTEMPTS, &|| {
                ping_destination(walker, SMALL_PING_BYTES).map(drop)
            })?
    {
        return Ok(Some(blockage));
    }

    let proof = format!(
        "{} packets from {} were not answered",
        reachability::ECHO_ATTEMPTS,
        walker.from.name
    );
    let blockage = match (predicted, port) {
        (Some(blockage), _) => blockage,
        // A refusal proves that packets pass in both directions, so diagnose the port instead.
        (None, Some(port)) if connection == Some(TcpProbeResult::Refused) => {
            return probe_tcp_port_for_blockage(walker, Some(egress), port);
        }
        (None, _) => diagnose_unexplained_loss(walker, egress)?,
    };
    Ok(Some(blockage.with_proof(proof)))
}

/// Explains lost packets for which the configuration gives no reason, by testing the possible
/// causes in turn.
fn diagnose_unexplained_loss(walker: &PathWalker<'_>, egress: &EgressRoute) -> Result<Blockage> {
    let from = walker.from;
    let to = walker.address;

    if let Some(blockage) =
        check_conntrack_full(walker).or_else(|| walker.check_fabric_host_isolation())
    {
        return Ok(blockage);
    }
    if let Some(blockage) = walker.check_unrecorded_address_owner(egress) {
        return Ok(blockage);
    }
    if let Some(blockage) = walker.probe_fabric_tunnel()? {
        return Ok(blockage);
    }

    if !walker.is_proxied {
        if let Some(blockage) = probe_for_silent_next_hop(walker, egress)? {
            return Ok(blockage);
        }
        if let Some(blockage) = check_stale_neighbour_entry(walker, egress)? {
            return Ok(blockage);
        }
    }

    if let Some(blockage) = check_echo_ignore_sysctl(walker) {
        return Ok(blockage);
    }
    if let Some(host_route) = &walker.host_egress
        && let Some(blockage) = walker.probe_beyond_host(egress, host_route)?
    {
        return Ok(blockage);
    }

    let source_attachment = walker.topology.attachment_of_link(from, &egress.link);
    let is_routed = walker.router.is_some() || egress.gateway.is_some();
    if let Some(blockage) =
        walker
            .topology
            .check_router_and_nat_drift(if is_routed { source_attachment } else { None })
    {
        return Ok(blockage);
    }
    if let Some(blockage) = walker.silent_remote_target_blockage() {
        return Ok(blockage);
    }

    let is_foreign = |ip: &IpAddr| {
        walker.router.is_none() && walker.topology.host.link_by_address(*ip).is_none()
    };
    if let Some(gateway) = egress.gateway.filter(is_foreign) {
        let reason = format!("packets to {to} are sent to {gateway}, and no reply comes back");
        let hint = format!(
            "check whether {to} replies to pings, and the routes of {gateway} in both directions"
        );
        return Ok(Blockage::new("gateway", reason, hint).without_drift_repair_hint());
    }

    let reason = format!("packets to {to} are lost, and netpipe found no cause");
    let command =
        from.format_command_in_netns(&format!("tcpdump -ni {} host {to}", egress.link.name));
    let hint = format!("{command}, and the same on each interface above");
    Ok(Blockage::new(last_hop_name(walker), reason, hint))
}

/// Detects a full conntrack table, in a router or on the host.
fn check_conntrack_full(walker: &PathWalker<'_>) -> Option<Blockage> {
    let router = walker.router.as_ref();
    let router = router.and_then(|end| {
        Some((
            &end.name,
            end.netns.run_inside(conntrack::read_table_usage).ok()??,
        ))
    });
    let host = conntrack::read_table_usage().map(|usage| (&walker.ctx.host, usage));

    let (location, usage) = host
        .into_iter()
        .chain(router)
        .find(|(_, usage)| usage.is_nearly_full())?;
    Some(
        Blockage::new(
            location,
            conntrack_usage::table_full_message(usage),
            conntrack_usage::enlarge_table_hint(usage),
        )
        .without_drift_repair_hint(),
    )
}

fn check_echo_ignore_sysctl(walker: &PathWalker<'_>) -> Option<Blockage> {
    let key = match walker.address {
        IpAddr::V4(_) => "net/ipv4/icmp_echo_ignore_all",
        IpAddr::V6(_) => "net/ipv6/icmp/echo_ignore_all",
    };
    let to = walker.to?;
    (to.netns.run_inside(|| sysctl::get(key)).ok()?? != "0").then(|| {
        let hint = format!(
            "specify a TCP port: netpipe trace {} {} PORT",
            walker.from.name, walker.address
        );
        Blockage::new(&to.name, format!("it ignores pings: {key} is on"), hint)
            .without_drift_repair_hint()
    })
}

/// A ping payload size, in bytes, that fits every MTU.
const SMALL_PING_BYTES: usize = 8;

fn ping_destination(walker: &PathWalker<'_>, size: usize) -> Result<bool> {
    let to = walker.address;
    walker
        .from
        .netns
        .run_inside(|| reachability::answers_ping(to, size))
}

/// Runs the tests that remain once small pings pass: a full-size ping, and then the TCP port.
fn probe_mtu_and_port(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    port: Option<u16>,
) -> Result<Option<Blockage>> {
    let size = egress
        .link
        .mtu
        .saturating_sub(reachability::ip_and_icmp_header_bytes(walker.address));
    if ping_destination(walker, size as usize)? {
        return match port {
            Some(port) => probe_tcp_port_for_blockage(walker, Some(egress), port),
            None => Ok(None),
        };
    }

    match walker
        .probe_fabric_tunnel()?
        .or_else(|| walker.find_tunnel_mtu_fault())
    {
        Some(blockage) => Ok(Some(blockage)),
        None => diagnose_mtu_loss(walker, egress).map(Some),
    }
}

fn last_hop_name(walker: &PathWalker<'_>) -> String {
    let last = walker.hops.last();
    last.map_or_else(|| walker.from.name.clone(), |hop| hop.at.clone())
}

/// A sample of the drop counters of the host, of both endpoints, and of the tenant's router on the
/// path.
pub(super) struct DropCounters(Vec<NetnsDropCounters>);

/// The drop counters of one namespace.
struct NetnsDropCounters {
    name: String,
    rules: Vec<DropRule>,
    rp_filter_drops: u64,
}

impl DropCounters {
    pub fn read_along_path(walker: &PathWalker<'_>) -> Result<Self> {
        let host = (walker.ctx.host.clone(), Netns::current()?);
        let mut samples = vec![Self::read_netns(host.0, &host.1)?];
        for end in walker.namespaces_on_path() {
            if !end.is_host {
                samples.push(Self::read_netns(end.name.clone(), &end.netns)?);
            }
        }
        Ok(Self(samples))
    }

    fn read_netns(name: String, netns: &Netns) -> Result<NetnsDropCounters> {
        let read = || -> Result<_> {
            let rp_filter_drops = counters::read_tcp_ext_counter(
                Path::new("/proc/thread-self"),
                "IPReversePathFilter",
            );
            Ok((firewall::list_counted_drop_rules()?, rp_filter_drops))
        };
        let (rules, rp_filter_drops) = netns.run_inside(read)??;
        Ok(NetnsDropCounters {
            name,
            rules,
            rp_filter_drops,
        })
    }

    /// Returns the rules and reverse path filters that have dropped at least `min_drops` packets
    /// between this sample and `now`, each with the name of its namespace.
    fn find_increased(&self, now: Self, min_drops: u64) -> Vec<(String, DropCause)> {
        let mut causes = Vec::new();
        for (before, after) in self.0.iter().zip(now.0) {
            for rule in firewall::rules_with_new_drops(&before.rules, after.rules, min_drops) {
                causes.push((before.name.clone(), DropCause::Rule(rule)));
            }
            if after.rp_filter_drops >= before.rp_filter_drops + min_drops {
                causes.push((before.name.clone(), DropCause::ReversePath));
            }
        }
        causes
    }

    /// Finds the rule or filter that has dropped at least `min_drops` packets since this sample.
    /// Calls `send_probes` to confirm the cause, because other traffic may have raised the counter.
    pub fn confirm_drop_cause(
        self,
        walker: &PathWalker<'_>,
        min_drops: u64,
        send_probes: &dyn Fn() -> Result<()>,
    ) -> Result<Option<Blockage>> {
        let mut suspects = self.find_increased(Self::read_along_path(walker)?, min_drops);
        if suspects.is_empty() {
            return Ok(None);
        }

        let before = Self::read_along_path(walker)?;
        send_probes()?;
        let confirmed = before.find_increased(Self::read_along_path(walker)?, min_drops);
        suspects.retain(|(name, cause)| {
            confirmed.iter().any(|(other_name, other_cause)| {
                name == other_name && cause.is_same_as(other_cause)
            })
        });
        Ok(suspects
            .first()
            .map(|(name, cause)| cause.to_blockage(name, walker)))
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
            (Self::Rule(rule), Self::Rule(other)) => rule.is_same_rule(other),
            (Self::ReversePath, Self::ReversePath) => true,
            _ => false,
        }
    }

    fn to_blockage(&self, at: &str, walker: &PathWalker<'_>) -> Blockage {
        match self {
            Self::Rule(rule) => drop_rule_to_blockage(at, rule, walker),
            Self::ReversePath => {
                let reason =
                    "rp_filter drops them: the return route to their source uses another interface";
                let hint =
                    "sysctl -w net.ipv4.conf.all.rp_filter=2, and the same for the interface";
                let proof = "they were counted as IPReversePathFilter in /proc/net/netstat";
                Blockage::new(at, reason, hint).with_proof(proof)
            }
        }
    }
}

/// Explains the drops of a firewall rule in the namespace called `at`. The rule's table and chain
/// show whether it belongs to netpipe, to Docker or to the user.
fn drop_rule_to_blockage(at: &str, rule: &DropRule, walker: &PathWalker<'_>) -> Blockage {
    let chain = format!("chain `{}` of table `{}`", rule.chain, rule.table);
    // Recognise Docker's isolation rules. Since Docker 28, these include drops in the `raw` table's
    // PREROUTING chain.
    let is_docker_bridge =
        |hop: &super::TraceHop| hop.link.starts_with("br-") || hop.link.starts_with("docker");
    let is_docker_raw_drop = rule.table == "raw"
        && rule.chain == "PREROUTING"
        && walker.hops.iter().any(is_docker_bridge);
    let is_docker_isolation = is_docker_raw_drop
        || rule.table == firewall::DOCKER_NFT_TABLE
        || rule.chain.starts_with("DOCKER") && rule.chain != "DOCKER-USER";
    let is_netpipe_rule = matches!(
        rule.table.as_str(),
        NAT_TABLE | ROUTER_TABLE | UNDERLAY_FIREWALL_TABLE
    );

    let tenant = walker
        .topology
        .tenant_on_route_to(walker.from, walker.address);
    let tenant = tenant.map_or("TENANT", |name| name.as_str());

    let (reason, hint) = match is_docker_isolation {
        _ if netpipe_tenants::router::connection_limit::is_limit_drop_rule(rule) => (
            format!("tenant `{tenant}` has reached its limit on outbound connections"),
            conntrack_usage::raise_tenant_limit_hint(tenant),
        ),
        _ if rule.table == ROUTER_TABLE
            && blocked_addresses::CHAIN_NAMES.contains(&rule.chain.as_str()) =>
        {
            (
                "the address has a new owner, and the other host has not learnt that yet"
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
        _ if is_netpipe_rule => (
            format!("netpipe does not allow such packets: a rule of {chain} drops them"),
            "tenants and networks with NAT accept inbound connections only on published ports"
                .to_owned(),
        ),
        true => (
            format!("Docker keeps its networks apart: a rule of {chain} drops them"),
            format!(
                "connect both to one network: docker network connect {} {}",
                first_engine_network_of_destination(walker)
                    .as_deref()
                    .unwrap_or("NETWORK"),
                walker.from.name
            ),
        ),
        false => {
            let end = walker.namespaces_on_path().find(|end| end.name == at);
            let in_netns = |command: &str| {
                end.map_or_else(
                    || command.to_owned(),
                    |end| end.format_command_in_netns(command),
                )
            };
            let [list_command, delete_command] = rule
                .list_and_delete_commands()
                .map(|command| in_netns(&command));
            let reason = format!("a rule of {chain} drops packets to {}", walker.address);
            (
                reason,
                format!("see it: {list_command}; to remove it: {delete_command}"),
            )
        }
    };

    let handle = rule.handle;
    let proof = format!("the rule with handle {handle} has counted the packets that were sent");
    Blockage::new(at, reason, hint)
        .with_proof(proof)
        .without_drift_repair_hint()
}

/// Returns the first of the engine's networks that the destination is connected to.
fn first_engine_network_of_destination(walker: &PathWalker<'_>) -> Option<String> {
    let name = &walker.to?.name;
    let containers = walker
        .ctx
        .connect_engine()
        .ok()?
        .list_containers(&[], &walker.ctx.interrupt)
        .ok()?;
    let container = containers
        .into_iter()
        .find(|container| container.name == *name)?;
    Some(container.endpoints.into_iter().next()?.network)
}

/// After a ping has passed, detects another machine that answers for the destination's address, in
/// addition to the destination or instead of it. Another VLAN, for example, may use the same
/// addresses.
fn probe_for_duplicate_address(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    predicted: Option<Blockage>,
) -> Result<Option<Blockage>> {
    if walker.is_proxied {
        return Ok(None);
    }

    let macs = probe_next_hop_macs(walker, egress, walker.address)?;
    // Count the destination's MACs as one machine: Linux answers ARP for each of its addresses on
    // all its interfaces in the segment.
    let links = walker.to.map_or(&[][..], |to| &to.netns_state.links);
    let is_destination_mac =
        |mac: &netpipe_spec::Mac| links.iter().any(|link| link.mac == Some(*mac));
    let destination = macs.iter().find(|mac| is_destination_mac(mac));
    let other_macs = macs.iter().filter(|mac| !is_destination_mac(mac));
    let machines: Vec<_> = destination.into_iter().chain(other_macs).collect();
    if let [first_mac, second_mac, ..] = machines[..] {
        let reason = format!(
            "two machines have the address {}: {first_mac} and {second_mac}",
            walker.address
        );
        let hint = "give one of them another address; see netpipe ip list";
        return Ok(Some(
            Blockage::new(&walker.from.name, reason, hint).with_proof("both answered"),
        ));
    }

    // At most one machine answered for the address. Check that it was the intended destination; if
    // not, report the blockage that the configuration predicts, although the ping passed.
    let destination_mac = walker
        .to
        .and_then(|to| to.link_by_address(walker.address)?.mac);
    let remote = walker.remote_attachment.filter(|record| {
        matches!(
            record.kind,
            LinkKind::Bridge | LinkKind::Ovs | LinkKind::Macvlan
        )
    });
    let destination_mac = destination_mac.or(remote.map(|record| record.mac));
    let predicted = predicted.or_else(|| {
        let name = &remote?.owner.target;
        let network = format_network_bridge_and_vlan(remote?);
        let reason =
            format!("`{name}` does not answer in this segment: it is on {network} of its host");
        let hint =
            "if they should communicate, attach both to one network, and see `netpipe status`";
        Some(Blockage::new(&walker.from.name, reason, hint).without_drift_repair_hint())
    });

    let destination_answered = macs.is_empty()
        || destination_mac.is_none_or(|destination_mac| macs.contains(&destination_mac));
    let source_has_address = walker.from.link_by_address(walker.address).is_some();
    let proof = format!("another machine replies for {}", walker.address);
    let is_wrong_machine = !walker.is_address_only && (!destination_answered || source_has_address);
    if !is_wrong_machine {
        return Ok(None);
    }
    Ok(predicted.map(|blockage| blockage.with_proof(proof)))
}

/// Returns the MACs that answer ARP or neighbour discovery for `next_hop`. Returns none if the
/// route leads to another gateway, or the link has no MAC.
fn probe_next_hop_macs(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    next_hop: IpAddr,
) -> Result<Vec<netpipe_spec::Mac>> {
    let is_on_link = egress.gateway.is_none_or(|gateway| gateway == next_hop);
    if !is_on_link {
        return Ok(Vec::new());
    }
    let Some(mac) = egress.link.mac else {
        return Ok(Vec::new());
    };

    let source = arp_probe::ProbeSourceInterface::new(egress.link.index, mac);
    let interrupt = &walker.ctx.interrupt;
    let probe = || arp_probe::probe_macs_using_ip(next_hop, source, interrupt);
    walker.from.netns.run_inside(probe)?
}

/// Returns a blockage if the gateway or, without one, the destination does not answer ARP or
/// neighbour discovery.
fn probe_for_silent_next_hop(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
) -> Result<Option<Blockage>> {
    let next_hop = egress.gateway.unwrap_or(walker.address);
    let Some(mac) = egress.link.mac else {
        return Ok(None);
    };

    let source = arp_probe::ProbeSourceInterface::new(egress.link.index, mac);
    let interrupt = &walker.ctx.interrupt;
    let probe = || arp_probe::probe_addresses_in_use(source, &[next_hop], interrupt);
    let answers = walker.from.netns.run_inside(probe)??;
    if !answers.responders.is_empty() {
        return Ok(None);
    }

    if walker.if_unanswered.is_some() {
        return Ok(walker
            .find_dead_tunnel()
            .or_else(|| walker.if_unanswered.clone()));
    }
    let reason = format!(
        "no ARP or NDP reply on `{}` from {next_hop}",
        egress.link.name
    );
    let hint = match egress.gateway {
        Some(_) => "check that the router is running and on this segment".to_owned(),
        None => format!("check that the machine with {next_hop} is running and on this segment"),
    };
    Ok(Some(Blockage::new(&walker.from.name, reason, hint)))
}

/// Detects that the source's ARP or neighbour entry for the next hop has a MAC that no longer
/// answers for that address.
fn check_stale_neighbour_entry(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
) -> Result<Option<Blockage>> {
    let next_hop = egress.gateway.unwrap_or(walker.address);
    let link = &egress.link;
    let read = || {
        Ok(neigh::find_mac(
            &mut NetlinkSocket::open()?,
            link.index,
            next_hop,
        ))
    };

    let cached: KernelResult<_> = walker.from.netns.run_inside(read)?;
    let answering = probe_next_hop_macs(walker, egress, next_hop)?;
    let Some((cached, current)) = cached.ok().flatten().zip(answering.first().copied()) else {
        return Ok(None);
    };

    Ok((!answering.contains(&cached)).then(|| {
        let reason =
            format!("it sends packets for {next_hop} to {cached}, and {current} has that address");
        let command = format!("ip neighbour delete {next_hop} dev {}", link.name);
        Blockage::new(
            &walker.from.name,
            reason,
            walker.from.format_command_in_netns(&command),
        )
        .without_drift_repair_hint()
    }))
}

/// Explains why small packets pass, but packets of the interface's MTU do not.
fn diagnose_mtu_loss(walker: &PathWalker<'_>, egress: &EgressRoute) -> Result<Blockage> {
    let local_hops = walker.hops.iter().filter(|hop| hop.at == walker.ctx.host);
    let host_links_on_path = local_hops.filter_map(|hop| {
        walker
            .topology
            .host_links()
            .find(|link| link.name == hop.link)
    });
    let inner = walker
        .to
        .and_then(|to: &TraceEndpointNetns| to.link_by_address(walker.address));
    let smallest = host_links_on_path.chain(inner).min_by_key(|link| link.mtu);

    let mtu = egress.link.mtu;
    let name = &egress.link.name;
    let (reason, path_mtu) = match smallest.filter(|link| link.mtu < mtu) {
        Some(link) => (
            format!(
                "packets of {mtu} bytes are lost: `{}` has the MTU {}",
                link.name, link.mtu
            ),
            link.mtu,
        ),
        None => (
            format!("packets of {mtu} bytes are lost on the path"),
            probe_path_mtu(walker, mtu)?,
        ),
    };

    // For an attachment, suggest changing the record: the agent would restore the recorded MTU
    // after `ip link set`.
    let hint = match walker
        .topology
        .attachment_of_link(walker.from, &egress.link)
    {
        Some(record) if record.engine_network.is_some() => {
            format!("create its network again, with the MTU {path_mtu}")
        }
        Some(_) => format!(
            "repeat the `attach` command of `{}` with --ifname {name} --mtu {path_mtu} --exact",
            walker.from.name
        ),
        None => walker
            .from
            .format_command_in_netns(&format!("ip link set {name} mtu {path_mtu}")),
    };
    Ok(
        Blockage::new(last_hop_name(walker), reason, hint)
            .with_proof("smaller packets got replies"),
    )
}

/// Estimates the path MTU by pinging with commonly used MTU sizes smaller than `below`. Returns the
/// largest size that passes, or 576 if none does. Sizes are tried in ascending order, because only
/// a lost ping takes time.
fn probe_path_mtu(walker: &PathWalker<'_>, below: u32) -> Result<u32> {
    const FALLBACK_MTU: u32 = 576;
    const COMMON_MTUS: [u32; 10] = [1200, 1280, 1350, 1400, 1420, 1450, 1476, 1492, 1500, 8950];

    let mut largest = FALLBACK_MTU;
    for mtu in COMMON_MTUS {
        if mtu >= below {
            break;
        }
        let payload_bytes = mtu - reachability::ip_and_icmp_header_bytes(walker.address);
        if !ping_destination(walker, payload_bytes as usize)? {
            break;
        }
        largest = mtu;
    }
    Ok(largest)
}

/// Connects to the destination's TCP `port`. Returns a blockage that explains why the connection
/// failed, or `None` if it was accepted.
pub(super) fn probe_tcp_port_for_blockage(
    walker: &PathWalker<'_>,
    egress: Option<&EgressRoute>,
    port: u16,
) -> Result<Option<Blockage>> {
    let to = SocketAddr::new(walker.address, port);
    let connect = || {
        walker
            .from
            .netns
            .run_inside(|| reachability::probe_tcp_port(to))
    };

    let before = DropCounters::read_along_path(walker)?;
    let outcome = connect()?;
    // Look for a specific cause: a firewall's policy, a rule's counter, a full conntrack table, or
    // isolation.
    if outcome != TcpProbeResult::Accepted
        && let Some(blockage) = walker
            .check_firewalls_for_port(egress, port)?
            .filter(|blockage| blockage.is_certain)
    {
        return Ok(Some(blockage.with_proof("the connection was not accepted")));
    }
    if outcome == TcpProbeResult::NoReply
        && let Some(blockage) =
            before.confirm_drop_cause(walker, reachability::TCP_PROBE_SYN_COUNT, &|| {
                connect().map(drop)
            })?
    {
        return Ok(Some(blockage));
    }
    if outcome == TcpProbeResult::NoReply
        && let Some(blockage) =
            check_conntrack_full(walker).or_else(|| walker.check_fabric_host_isolation())
    {
        return Ok(Some(blockage));
    }

    // Otherwise describe the result of the connection itself.
    let name = walker
        .to
        .map_or_else(|| walker.address.to_string(), |to| to.name.clone());
    let (reason, proof) = match outcome {
        TcpProbeResult::Accepted => return Ok(None),
        TcpProbeResult::Refused => (
            format!("nothing listens on port {port} of {}", walker.address),
            "the connection was refused",
        ),
        TcpProbeResult::NoReply if !walker.may_ping => (
            format!("port {port} of {} does not respond", walker.address),
            "the connection was not answered, and the list `out` allows no pings",
        ),
        TcpProbeResult::NoReply => (
            format!("a firewall there drops connections to port {port}"),
            "other packets were answered, the connection was not",
        ),
    };

    let command = "ss -ltn";
    let command = match (
        walker.to,
        walker.remote_attachment.map(|remote| &remote.owner),
    ) {
        (Some(to), _) => to.format_command_in_netns(command),
        (None, Some(remote)) => format!(
            "on {}: netpipe exec {} -- {command}",
            remote.host, remote.target
        ),
        (None, None) => command.to_owned(),
    };
    let hint = format!("see what listens there: {command}");
    Ok(Some(
        Blockage::new(name, reason, hint)
            .with_proof(proof)
            .without_drift_repair_hint(),
    ))
}
