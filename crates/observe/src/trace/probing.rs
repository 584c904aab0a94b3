//! The second phase of `netpipe trace`, which tests a path with real packets and explains any loss.
//!
//! If small pings are answered, another machine may have answered, large packets may be lost, or
//! nothing may listen on the port. If they are lost, the explanation is the first of: a certain
//! prediction, a rule whose counter shows the drops, any other prediction, and a further diagnosis.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::drop_counters::DropCounters;
use super::endpoint::{EgressRoute, TraceEndpointNetns};
use super::{Blockage, PathWalker, describe_missing_reply};
use crate::conntrack_usage;
use crate::tunnels::compare::format_network_bridge_and_vlan;
use netpipe_base::{Result, command};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Mac};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::{arp_probe, conntrack, neigh, process, sysctl};

/// Sends probes along the path. Returns a blockage that explains why they do not arrive, or `None`
/// if the path works. `predicted` is the blockage that the configuration predicts.
pub(super) fn probe_path_and_explain_loss(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    predicted: Option<Blockage>,
    port: Option<u16>,
) -> Result<Option<Blockage>> {
    let counters_before = DropCounters::read_along_path(walker)?;
    if ping_destination(walker, SMALL_PING_BYTES)? {
        return match probe_for_duplicate_address(walker, egress, predicted)? {
            None => probe_mtu_and_port(walker, egress, port),
            blockage => Ok(blockage),
        };
    }

    // The pings failed, but try the TCP port too: a firewall rule may drop pings and still allow
    // the connection. A predicted blockage rules that attempt out, unless a firewall may be its
    // cause. That is assumed if it has `keeps_own_hint` set, or if the path passes the host's
    // firewall (`walker.flow`).
    let tcp_may_pass =
        predicted.as_ref().is_none_or(|blockage| blockage.keeps_own_hint || walker.flow.is_some());
    let connection = match port {
        Some(port) if tcp_may_pass => Some(connect_to_destination(walker, port)?),
        _ => None,
    };
    if connection == Some(TcpProbeResult::Accepted) {
        return Ok(None);
    }
    // A firewall's hint must open the port that was asked about, and not just let pings pass.
    if let Some(port) = port
        && connection.is_some()
        && let Some(blockage) = walker.check_firewalls_for_port(Some(egress), port)?
        && blockage.is_certain
    {
        return Ok(Some(blockage.with_proof("the connection was not accepted")));
    }

    // Look for a rule whose counter shows the drops, unless the predicted cause is already certain.
    let is_certain = predicted.as_ref().is_some_and(|blockage| blockage.is_certain);
    let ping_again = || ping_destination(walker, SMALL_PING_BYTES).map(drop);
    if !is_certain
        && let Some(blockage) = counters_before.resend_probes_to_confirm_drop_cause(
            walker,
            reachability::ECHO_ATTEMPTS,
            &ping_again,
        )?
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

fn diagnose_unexplained_loss(walker: &PathWalker<'_>, egress: &EgressRoute) -> Result<Blockage> {
    let from = walker.from;
    let destination_ip = walker.address;

    if let Some(blockage) =
        check_conntrack_full(walker).or_else(|| walker.check_fabric_host_isolation())
    {
        return Ok(blockage);
    }
    if let Some(blockage) = walker.diagnose_unrecorded_ip_on_secured_port(egress) {
        return Ok(blockage);
    }
    if let Some(blockage) = walker.probe_fabric_tunnel()? {
        return Ok(blockage);
    }

    if let Some(blockage) = walker.explain_silence_in_fabric_segment(egress) {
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
        && let Some(blockage) = walker.probe_destination_from_host(egress, host_route)?
    {
        return Ok(blockage);
    }

    // The router and the NAT can be at fault only for routed packets. For other packets, the drift
    // check gets `None` and compares nothing.
    let source_attachment = walker.topology.attachment_of_link(from, &egress.link);
    let is_routed = walker.router.is_some() || egress.gateway.is_some();
    if let Some(blockage) =
        walker.topology.check_router_and_nat_drift(if is_routed { source_attachment } else { None })
    {
        return Ok(blockage);
    }
    if let Some(blockage) = walker.silent_remote_target_blockage() {
        return Ok(blockage);
    }

    // The gateway is neither a tenant's router nor this host, so netpipe cannot look any further.
    let is_foreign = |ip: &IpAddr| {
        walker.router.is_none() && walker.topology.host.link_by_address(*ip).is_none()
    };
    if let Some(gateway) = egress.gateway.filter(is_foreign) {
        let reason =
            format!("packets to {destination_ip} are sent to {gateway}, and no reply comes back");
        let hint = format!(
            "check whether {destination_ip} replies to pings, and the routes of {gateway} in both directions"
        );
        return Ok(Blockage::new("gateway", reason, hint).with_hint_marked_final());
    }

    let reason = format!("packets to {destination_ip} are lost, and netpipe found no cause");
    let command = from.format_command_in_netns(
        &command!("tcpdump -ni", egress.link.name, "host", destination_ip).to_string(),
    );
    let hint = format!("{command}, and the same on each interface above");
    Ok(Blockage::new(last_hop_location(walker), reason, hint))
}

fn check_conntrack_full(walker: &PathWalker<'_>) -> Option<Blockage> {
    let router_usage = match &walker.router {
        Some(router) => router.netns.run_inside(conntrack::read_table_usage).unwrap_or_default(),
        None => None,
    };
    let host_usage = conntrack::read_table_usage();

    let full_table_blockage = |location: &str, usage: Option<conntrack::ConntrackUsage>| {
        let usage = usage.filter(|usage| usage.is_nearly_full())?;
        let reason = conntrack_usage::table_full_message(usage);
        Some(
            Blockage::new(location, reason, conntrack_usage::enlarge_table_hint(usage))
                .with_hint_marked_final(),
        )
    };
    full_table_blockage(&walker.ctx.host, host_usage)
        .or_else(|| full_table_blockage(&walker.router.as_ref()?.name, router_usage))
}

fn check_echo_ignore_sysctl(walker: &PathWalker<'_>) -> Option<Blockage> {
    let key = match walker.address {
        IpAddr::V4(_) => "net/ipv4/icmp_echo_ignore_all",
        IpAddr::V6(_) => "net/ipv6/icmp/echo_ignore_all",
    };
    let to = walker.to?;
    let Ok(Some(value)) = to.netns.run_inside(|| sysctl::get(key)) else {
        return None;
    };
    if value == "0" {
        return None;
    }

    let hint = format!(
        "specify a TCP port: {}",
        command!("netpipe trace", walker.from.name, walker.address, "PORT")
    );
    Some(
        Blockage::new(&to.name, format!("it ignores pings: {key} is on"), hint)
            .with_hint_marked_final(),
    )
}

/// A ping payload size, in bytes, that fits every MTU.
const SMALL_PING_BYTES: usize = 8;

fn ping_destination(walker: &PathWalker<'_>, size: usize) -> Result<bool> {
    let to = walker.address;
    walker.from.netns.run_inside(|| reachability::answers_ping(to, size))
}

fn connect_to_destination(walker: &PathWalker<'_>, port: u16) -> Result<TcpProbeResult> {
    let to = SocketAddr::new(walker.address, port);
    walker.from.netns.run_inside(|| reachability::probe_tcp_port(to))
}

fn probe_mtu_and_port(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    port: Option<u16>,
) -> Result<Option<Blockage>> {
    // The largest ping that the source's link can send has the MTU minus the headers as its
    // payload.
    let size =
        egress.link.mtu.saturating_sub(reachability::ip_and_icmp_header_bytes(walker.address));
    if ping_destination(walker, size as usize)? {
        return match port {
            Some(port) => probe_tcp_port_for_blockage(walker, Some(egress), port),
            None => Ok(None),
        };
    }

    // Small pings pass and large ones do not. A tunnel is checked first, because its headers reduce
    // the MTU.
    match walker.probe_fabric_tunnel()?.or_else(|| walker.find_tunnel_mtu_fault()) {
        Some(blockage) => Ok(Some(blockage)),
        None => diagnose_mtu_loss(walker, egress).map(Some),
    }
}

fn last_hop_location(walker: &PathWalker<'_>) -> String {
    let last = walker.hops.last();
    last.map_or_else(|| walker.from.name.clone(), |hop| hop.at.clone())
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
    if let Some(blockage) = check_two_machines_answer(walker, &macs) {
        return Ok(Some(blockage));
    }
    if !has_wrong_machine_answered(walker, &macs) {
        return Ok(None);
    }

    // The ping passed, but not to the intended destination. So report the predicted blockage after
    // all.
    let blockage = predicted.or_else(|| blockage_for_remote_in_other_segment(walker));
    let proof = format!("another machine replies for {}", walker.address);
    Ok(blockage.map(|blockage| blockage.with_proof(proof)))
}

fn check_two_machines_answer(walker: &PathWalker<'_>, macs: &[Mac]) -> Option<Blockage> {
    // Count the destination's MACs as one machine: Linux answers ARP for each of its addresses on
    // all its interfaces in the segment.
    let destination_links = walker.to.map_or(&[][..], |to| &to.netns_state.links);
    let is_destination_mac =
        |mac: &Mac| destination_links.iter().any(|link| link.mac == Some(*mac));
    let destination_mac = macs.iter().find(|mac| is_destination_mac(mac));
    let other_macs = macs.iter().filter(|mac| !is_destination_mac(mac));
    let mut machines = destination_mac.into_iter().chain(other_macs);
    let first_mac = machines.next()?;
    let second_mac = machines.next()?;

    let reason =
        format!("two machines have the address {}: {first_mac} and {second_mac}", walker.address);
    let hint = "give one of them another address; see netpipe ip list";
    Some(Blockage::new(&walker.from.name, reason, hint).with_proof("both answered"))
}

/// Returns whether the reply came from the source itself, or from a MAC that is known not to be the
/// destination's. Any machine may answer for a plain address.
fn has_wrong_machine_answered(walker: &PathWalker<'_>, macs: &[Mac]) -> bool {
    if walker.is_address_only {
        return false;
    }
    if walker.from.link_by_address(walker.address).is_some() {
        return true;
    }

    // The destination's MAC is known from its link on this host, or from its record on another. If
    // it is unknown, or nobody answered, nothing is proven.
    let local_mac = walker.to.and_then(|to| to.link_by_address(walker.address)?.mac);
    let remote_mac = remote_attachment_with_own_mac(walker).map(|record| record.mac);
    let Some(destination_mac) = local_mac.or(remote_mac) else {
        return false;
    };
    !macs.is_empty() && !macs.contains(&destination_mac)
}

/// Returns the destination's attachment on another host, if it answers ARP with its own MAC.
fn remote_attachment_with_own_mac<'a>(walker: &PathWalker<'a>) -> Option<&'a AttachmentRecord> {
    walker.remote_attachment.filter(|record| {
        matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs | LinkKind::Macvlan)
    })
}

/// Returns the blockage for a destination on another host that is not in the source's segment.
fn blockage_for_remote_in_other_segment(walker: &PathWalker<'_>) -> Option<Blockage> {
    let remote = remote_attachment_with_own_mac(walker)?;
    let name = &remote.owner.target;
    let network = format_network_bridge_and_vlan(remote);
    let reason =
        format!("`{name}` does not answer in this segment: it is on {network} of its host");
    let hint = "if they should communicate, attach both to one network, and see `netpipe status`";
    Some(Blockage::new(&walker.from.name, reason, hint).with_hint_marked_final())
}

/// How long to listen for a second owner of an address, if this kernel answers for all neighbours.
const LOCAL_REPLY_TIMEOUT: Duration = Duration::from_millis(10);

/// Returns the MACs that answer ARP or neighbour discovery for `next_hop`. Returns none if the
/// route leads to another gateway, or the link has no MAC.
fn probe_next_hop_macs(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
    next_hop: IpAddr,
) -> Result<Vec<Mac>> {
    let is_on_link = egress.gateway.is_none_or(|gateway| gateway == next_hop);
    if !is_on_link {
        return Ok(Vec::new());
    }
    let Some(mac) = egress.link.mac else {
        return Ok(Vec::new());
    };

    let source = arp_probe::ProbeSourceInterface::new(egress.link.index, mac);
    let interrupt = &walker.ctx.interrupt;
    let wait = walker
        .topology
        .is_segment_local_and_unshaped(walker.from, &egress.link)
        .then_some(LOCAL_REPLY_TIMEOUT);
    let probe = || arp_probe::probe_macs_using_ip(next_hop, source, wait, interrupt);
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
    process::close_sockets_in_background(answers.used_sockets);
    if !answers.responders.is_empty() {
        return Ok(None);
    }

    // The next hop has not answered. A dead tunnel, or a cause that the walk has noted, says more.
    if walker.if_unanswered.is_some() {
        return Ok(walker.find_dead_tunnel().or_else(|| walker.if_unanswered.clone()));
    }
    let reason = format!("{} on `{}`", describe_missing_reply(next_hop), egress.link.name);
    let hint = match egress.gateway {
        Some(_) => "check that the router is running and on this segment".to_owned(),
        None => format!("check that the machine with {next_hop} is running and on this segment"),
    };
    Ok(Some(Blockage {
        may_need_nat: egress.gateway.is_some(),
        ..Blockage::new(&walker.from.name, reason, hint)
    }))
}

/// Detects that the source's ARP or neighbour entry for the next hop has a MAC that no longer
/// answers for that address.
fn check_stale_neighbour_entry(
    walker: &PathWalker<'_>,
    egress: &EgressRoute,
) -> Result<Option<Blockage>> {
    let next_hop = egress.gateway.unwrap_or(walker.address);
    let link = &egress.link;
    let read = || Ok(neigh::find_mac(&mut NetlinkSocket::open()?, link.index, next_hop));

    let cached_mac: KernelResult<_> = walker.from.netns.run_inside(read)?;
    let answering_macs = probe_next_hop_macs(walker, egress, next_hop)?;
    // An entry can be stale only if there is one, and if some machine answers for the address now.
    let Ok(Some(cached_mac)) = cached_mac else {
        return Ok(None);
    };
    let Some(current_mac) = answering_macs.first() else {
        return Ok(None);
    };

    Ok((!answering_macs.contains(&cached_mac)).then(|| {
        let reason = format!(
            "it sends packets for {next_hop} to {cached_mac}, and {current_mac} has that address"
        );
        let command = command!("ip neighbour delete", next_hop, "dev", link.name).to_string();
        Blockage::new(&walker.from.name, reason, walker.from.format_command_in_netns(&command))
            .with_hint_marked_final()
    }))
}

fn diagnose_mtu_loss(walker: &PathWalker<'_>, egress: &EgressRoute) -> Result<Blockage> {
    // Look for the link with the smallest MTU among those that this host can see. If none is below
    // the source's, the limit is further away, and has to be measured.
    let local_hops = walker.hops.iter().filter(|hop| hop.at == walker.ctx.host);
    let host_links_on_path = local_hops
        .filter_map(|hop| walker.topology.host_links().find(|link| link.name == hop.link));
    let destination_link =
        walker.to.and_then(|to: &TraceEndpointNetns| to.link_by_address(walker.address));
    let narrowest_link = host_links_on_path.chain(destination_link).min_by_key(|link| link.mtu);

    let mtu = egress.link.mtu;
    let name = &egress.link.name;
    let (reason, path_mtu) = match narrowest_link.filter(|link| link.mtu < mtu) {
        Some(link) => (
            format!("packets of {mtu} bytes are lost: `{}` has the MTU {}", link.name, link.mtu),
            link.mtu,
        ),
        None => {
            (format!("packets of {mtu} bytes are lost on the path"), probe_path_mtu(walker, mtu)?)
        }
    };

    // For an attachment, suggest changing the record: the agent would restore the recorded MTU
    // after `ip link set`.
    let hint = match walker.topology.attachment_of_link(walker.from, &egress.link) {
        // An engine's network fixes the MTU of its containers when it is created.
        Some(record) if record.engine_network.is_some() => {
            format!("create its network again, with the MTU {path_mtu}")
        }
        Some(_) => format!(
            "repeat the `attach` command of `{}` with {}",
            walker.from.name,
            command!("--ifname", name, "--mtu", path_mtu, "--exact")
        ),
        None => walker
            .from
            .format_command_in_netns(&command!("ip link set", name, "mtu", path_mtu).to_string()),
    };
    Ok(Blockage::new(last_hop_location(walker), reason, hint)
        .with_proof("smaller packets got replies"))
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
    let counters_before = DropCounters::read_along_path(walker)?;
    let outcome = connect_to_destination(walker, port)?;
    if outcome == TcpProbeResult::Accepted {
        return Ok(None);
    }

    // A firewall that denies by default is checked before the port is blamed, because a rule can
    // also refuse a connection.
    if let Some(blockage) = walker.check_firewalls_for_port(egress, port)?
        && blockage.is_certain
    {
        return Ok(Some(blockage.with_proof("the connection was not accepted")));
    }
    if outcome == TcpProbeResult::Refused {
        let reason = format!("nothing listens on port {port} of {}", walker.address);
        return Ok(Some(closed_port_blockage(walker, reason, "the connection was refused")));
    }
    diagnose_unanswered_connection(walker, counters_before, port).map(Some)
}

/// Explains a connection to `port` that got no reply. `before` was read before that connection.
fn diagnose_unanswered_connection(
    walker: &PathWalker<'_>,
    before: DropCounters,
    port: u16,
) -> Result<Blockage> {
    let connect_again = || connect_to_destination(walker, port).map(drop);
    if let Some(blockage) = before.resend_probes_to_confirm_drop_cause(
        walker,
        reachability::TCP_PROBE_SYN_COUNT,
        &connect_again,
    )? {
        return Ok(blockage);
    }
    if let Some(blockage) =
        check_conntrack_full(walker).or_else(|| walker.check_fabric_host_isolation())
    {
        return Ok(blockage);
    }

    // If the access lists on the path allow pings, something drops this port in particular.
    // Otherwise nothing is known about the rest of the path.
    Ok(if walker.may_ping {
        let reason = format!("a firewall there drops connections to port {port}");
        closed_port_blockage(walker, reason, "other packets were answered, the connection was not")
    } else {
        let reason = format!("port {port} of {} does not respond", walker.address);
        closed_port_blockage(
            walker,
            reason,
            "the connection was not answered, and the list `out` allows no pings",
        )
    })
}

fn closed_port_blockage(walker: &PathWalker<'_>, reason: String, proof: &str) -> Blockage {
    let name = walker.to.map_or_else(|| walker.address.to_string(), |to| to.name.clone());
    let command = "ss -ltn";
    let command = if let Some(to) = walker.to {
        to.format_command_in_netns(command)
    } else if let Some(remote) = walker.remote_attachment {
        format!(
            "on {}: {}",
            remote.owner.host,
            command!("netpipe exec", remote.owner.target, "--").literal(command)
        )
    } else {
        command.to_owned()
    };

    let hint = format!("see what listens there: {command}");
    Blockage::new(name, reason, hint).with_proof(proof).with_hint_marked_final()
}
