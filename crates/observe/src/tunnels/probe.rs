//! Tests whether a tunnel carries packets to one of the addresses that it sends to, a remote.
//!
//! Any ARP reply through the tunnel shows that it works. A missing reply proves little, because
//! Open vSwitch, other vendors' routers and hosts with `arp_ignore` do not answer for their own
//! addresses. So the prober then looks for ICMP errors, and pings the remote outside the tunnel.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use super::compare::{TunnelFault, mtu_change_hint};
use super::remote_host::{self, RemoteEvidence, RemoteHostPresence, RemoteVerdict, TunnelTraffic};
use super::topology::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
use netpipe_base::command;
use netpipe_host::loop_detection::{BridgeForwardingSnapshot, BridgePortForwardingSnapshot};
use netpipe_spec::{OvsdbRemote, TunnelEncapParams, TunnelKind, VlanId};
use netpipe_sys::reachability::{self, TunnelProbeIcmpError};
use netpipe_sys::segment_probe::{ProbeEgress, probe_for_arp_reply};
use netpipe_sys::signal::Interrupt;

const MAX_PROBE_TARGETS_PER_VLAN: usize = 4;

/// A packet size that every IPv4 path carries (RFC 791).
const MIN_IPV4_PACKET_BYTES: u32 = 576;

/// The number of ICMP probes after ARP probes have gone unanswered.
const ICMP_TRIES_AFTER_SILENCE: u32 = 6;
/// The number of ICMP probes if no ARP probe could be sent.
const ICMP_TRIES_WITHOUT_ARP: u32 = 2;

/// How long a peer may take to answer after another one has.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const LATE_ANSWER_INTERVAL: Duration = Duration::from_millis(120);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ArpOutcome {
    Answered,
    Unanswered,
    /// The tunnel has no bridge port, or there is no address to probe.
    NotProbed,
}

#[derive(Clone, Copy)]
pub struct TunnelProber<'a> {
    pub topology: &'a TunnelTopology,
    pub local_end: &'a TunnelEnd,
    pub remote: IpAddr,
    /// The record of the tunnel's other end, if the store has one.
    pub remote_end: Option<&'a TunnelEnd>,
    /// The tunnel's bridge and its port there, through which ARP probes are sent.
    pub port: Option<(&'a BridgeForwardingSnapshot, &'a BridgePortForwardingSnapshot)>,
    /// Probers with the same start share one search of the namespaces.
    pub started_at: Instant,
    pub ovsdb: Option<&'a OvsdbRemote>,
    pub interrupt: &'a Interrupt,
}

impl TunnelProber<'_> {
    /// Returns the most severe fault that the records or the probes show.
    pub fn find_fault(&self) -> Option<TunnelFault> {
        let Self { topology, local_end, .. } = *self;
        // Compare the records first. The mesh and MTU checks apply only if the two ends agree on
        // kind, key and port, and send to each other.
        let mut faults = topology.find_config_mismatches(local_end, self.remote);
        if let Some(remote_end) = self.remote_end.filter(|end| local_end.pairs_with(end)) {
            faults.extend(topology.check_missing_mesh_peer(local_end, remote_end));
            faults.extend(topology.check_mtu_mismatch(local_end, remote_end));
        }

        // Take the first fault that no reply disproves, trying real problems before mere warnings.
        faults.sort_by_key(|fault| fault.is_risk);
        let is_not_disproved = |fault: &TunnelFault| {
            let is_disproved =
                fault.is_doubtful && self.probe_for_any_reply(fault.vlan) == ArpOutcome::Answered;
            !is_disproved
        };
        let recorded_fault = faults.into_iter().find(is_not_disproved);
        // The records show a real problem, which the probes could only confirm.
        if recorded_fault.as_ref().is_some_and(|fault| !fault.is_risk) {
            return recorded_fault;
        }

        // Probe the MTU and the delivery concurrently, because another host that has asked for this
        // host's findings waits only five seconds.
        std::thread::scope(|scope| {
            let mtu_probe = scope.spawn(|| self.probe_mtu());
            let delivery_fault = self.probe_delivery();
            let mtu_fault = mtu_probe.join().ok()?;
            let candidates = [delivery_fault, recorded_fault, mtu_fault];
            candidates.into_iter().flatten().min_by_key(|fault| fault.is_risk)
        })
    }

    /// Returns the remote host's own IPv4 address as a probe target. Returns `None` for an IPv6
    /// remote, and if either end uses Open vSwitch, which does not answer ARP for that address
    /// inside the tunnel.
    fn remote_host_probe_address(&self) -> Option<Ipv4Addr> {
        let uses_ovs =
            self.local_end.record.ovs || self.remote_end.is_some_and(|end| end.record.ovs);
        if uses_ovs { None } else { as_ipv4(self.remote) }
    }

    /// Returns the addresses of a few containers behind the tunnel, each with its VLAN on this
    /// host.
    fn remote_container_addresses(&self) -> Vec<(u16, Ipv4Addr)> {
        let mut targets = Vec::new();
        let Some(remote_end) = self.remote_end else {
            return targets;
        };

        for vlan in self.topology.used_vlans(remote_end) {
            let addresses = self
                .topology
                .attachments_in_vlan(remote_end.host_bridge_vlan(vlan))
                .into_iter()
                .filter_map(|record| {
                    record.static_and_leased_addresses().iter().find_map(|ip| as_ipv4(ip.ip()))
                });
            // The ends may number the same VLAN differently. The probe needs this host's number.
            let local_vlan = remote_end
                .arrival_vlan_at(self.local_end, vlan)
                .map_or(vlan, |(.., arrival_vlan)| arrival_vlan);
            targets.extend(addresses.take(MAX_PROBE_TARGETS_PER_VLAN).map(|ip| (local_vlan, ip)));
        }

        targets.retain(|(vlan, _)| self.local_end.carries_vlan(*vlan));
        targets
    }

    /// Finds out whether any machine replies through the tunnel, optionally only in the VLAN `only_vlan`.
    fn probe_for_any_reply(&self, only_vlan: Option<u16>) -> ArpOutcome {
        let Some((bridge, port)) = self.port else {
            return ArpOutcome::NotProbed;
        };
        // Chooses the link and tag with which to probe a VLAN. The default VLAN is passed as
        // `None`.
        let egress_for = |id| {
            bridge
                .choose_link_and_tag_for_probe(port, VlanId::new(id).filter(|_| id != DEFAULT_VLAN))
        };

        let mut probes: Vec<(ProbeEgress<'_>, _)> = Vec::new();
        for (vlan, ip) in self.remote_container_addresses() {
            if only_vlan.is_none_or(|selected| selected == vlan) {
                probes.push((egress_for(vlan), ip));
            }
        }
        // The remote host itself is probed in the default VLAN, and only if no particular VLAN is
        // in question.
        let remote_host_ip =
            if only_vlan.is_none() { self.remote_host_probe_address() } else { None };
        if let Some(ip) = remote_host_ip {
            probes.push((egress_for(DEFAULT_VLAN), ip));
        }

        match probe_for_arp_reply(&probes, remote_host_ip, self.interrupt) {
            Some(true) => ArpOutcome::Answered,
            Some(false) => ArpOutcome::Unanswered,
            None => ArpOutcome::NotProbed,
        }
    }

    /// Detects a tunnel that carries nothing. The first case that applies decides:
    ///
    /// - An ARP reply comes back: the tunnel works.
    /// - An ICMP error comes back, for example because the remote has no such tunnel: that error is
    ///   the fault.
    /// - No ARP probe could be sent, or silence proves nothing, as without containers behind the
    ///   tunnel: a fault only if the remote answers nothing outside the tunnel either.
    /// - Nothing comes back: a ping outside the tunnel chooses the explanation.
    pub fn probe_delivery(&self) -> Option<TunnelFault> {
        // A multicast group is no single host to probe.
        if self.remote.is_multicast() {
            return None;
        }
        let any_vlan = None;
        let arp_outcome = self.probe_for_any_reply(any_vlan);
        if arp_outcome == ArpOutcome::Answered {
            return None;
        }

        if let Some(icmp_error) = self.probe_for_icmp_error(arp_outcome) {
            return Some(self.explain_icmp_error(&icmp_error));
        }
        let fault =
            if arp_outcome == ArpOutcome::Unanswered && self.does_unanswered_arp_indicate_fault() {
                // Stopped containers explain the silence only of a host that is there.
                let absence = self
                    .remote_host_probe_address()
                    .is_none()
                    .then(|| self.probe_for_dead_remote_host(arp_outcome));
                absence
                    .flatten()
                    .filter(|fault| !fault.is_risk)
                    .unwrap_or_else(|| self.explain_silence())
            } else {
                let fault = self.probe_for_dead_remote_host(arp_outcome)?;
                // With a host's name, the warning could become a problem.
                if fault.is_risk {
                    return Some(fault);
                }
                fault
            };
        // Neither an ARP reply nor an ICMP error has come back, so name the remote host as silent.
        let lost_host = self.remote_end.map(|end| end.record.host.clone());
        Some(TunnelFault { lost_host, ..fault })
    }

    /// Detects a remote that gives no sign of life at all.
    fn probe_for_dead_remote_host(&self, arp_outcome: ArpOutcome) -> Option<TunnelFault> {
        let record = &self.local_end.record;
        let received_before = remote_host::count_received_packets(self.link_name());
        let presence = remote_host::probe_remote_host(record, self.remote, self.interrupt);
        let was_asked_inside =
            arp_outcome == ArpOutcome::Unanswered && self.remote_host_probe_address().is_some();
        let verdict = remote_host::classify_remote_host_liveness(RemoteEvidence {
            presence,
            traffic: match presence {
                RemoteHostPresence::Silent => self.detect_traffic(received_before),
                RemoteHostPresence::Answers | RemoteHostPresence::Absent => TunnelTraffic::None,
            },
            is_in_use: self.is_in_use(),
            has_never_answered: was_asked_inside && received_before == Some(0),
        });
        if verdict == RemoteVerdict::Alive {
            return None;
        }

        let detail = format!(
            "the other end of tunnel `{}`, {}, answers neither through the tunnel nor outside it",
            record.name, self.remote
        );
        let removal = if record.peers.is_empty() {
            command!("netpipe tunnel del", record.name)
        } else {
            command!("netpipe tunnel peer del", record.name, self.remote)
        };
        let hint = format!(
            "check that it is running, and allows inbound {}; if the address is wrong, repeat `netpipe tunnel add` \
             with another --remote and --exact; if it is gone: {removal}",
            describe_outer_protocol(&record.encap)
        );
        Some(
            TunnelFault::new(detail, hint)
                .with_warning_only_flag(verdict == RemoteVerdict::Doubtful),
        )
    }

    pub(super) fn link_name(&self) -> &str {
        let tunnel_name = self.local_end.record.name.as_str();
        self.port.map_or(tunnel_name, |(_, port)| &port.name)
    }

    /// A tunnel without a bridge is the host's own.
    fn is_in_use(&self) -> bool {
        let is_tunnel_link = |name: &str| self.local_end.record.has_link(name);
        self.port.is_none_or(|(bridge, _)| {
            bridge.ports.iter().any(|port| !is_tunnel_link(&port.name))
                || remote_host::has_address(&bridge.link)
        })
    }

    /// Finds out whether anything comes through the tunnel, by itself or when asked.
    fn detect_traffic(&self, received_before: Option<u64>) -> TunnelTraffic {
        let name = self.link_name();
        let has_received = || remote_host::count_received_packets(name) > received_before;
        if !(has_received()
            || remote_host::has_recent_frames(name)
            || self.probe_neighbours_through_tunnel()
            || has_received())
        {
            return TunnelTraffic::None;
        }

        let record = &self.local_end.record;
        // The probes of Open vSwitch leave by all ports.
        if record.ovs && self.port.is_some_and(|(bridge, _)| bridge.uplinks().count() > 1) {
            let attribute =
                |db| remote_host::classify_ovs_tunnel_traffic_origin(db, name, self.interrupt);
            self.ovsdb.and_then(attribute).unwrap_or(TunnelTraffic::Unattributed)
        } else if !record.peers.is_empty() && !record.has_bridge_port_per_remote_host() {
            self.probe_whether_vxlan_traffic_is_remotes()
        } else {
            TunnelTraffic::FromRemote
        }
    }

    /// That only other peers are learned counts against the remote only once it has been asked, and has had time
    /// to answer: `probe_neighbours_through_tunnel` returns at the first reply, whoever sends it.
    fn probe_whether_vxlan_traffic_is_remotes(&self) -> TunnelTraffic {
        let attribute =
            || remote_host::classify_vxlan_traffic_origin(self.link_name(), self.remote);
        let timer =
            self.interrupt.new_interruptible_retry_timer(LATE_ANSWER_TIMEOUT, LATE_ANSWER_INTERVAL);
        let mut traffic = attribute();
        let mut has_time = true;
        while traffic == TunnelTraffic::None && has_time {
            self.probe_neighbours_through_tunnel();
            has_time = timer.sleep_before_retry().unwrap_or(false);
            traffic = attribute();
        }
        traffic
    }

    fn probe_for_icmp_error(&self, arp_outcome: ArpOutcome) -> Option<TunnelProbeIcmpError> {
        // Skip the probe with Open vSwitch's userspace datapath: the kernel may reject packets that
        // the switch accepts.
        let is_userspace =
            self.port.is_some_and(|(bridge, _)| bridge.link.kind.as_deref() == Some("tun"));
        if is_userspace {
            return None;
        }
        let tries = if arp_outcome == ArpOutcome::NotProbed {
            ICMP_TRIES_WITHOUT_ARP
        } else {
            ICMP_TRIES_AFTER_SILENCE
        };
        reachability::probe_tunnel_for_icmp_error(&self.local_end.record.encap, self.remote, tries)
    }

    fn explain_icmp_error(&self, icmp_error: &TunnelProbeIcmpError) -> TunnelFault {
        let record = &self.local_end.record;
        let name = &record.name;
        let remote = self.remote;
        let outer_protocol = describe_outer_protocol(&record.encap);
        let detail = match icmp_error {
            TunnelProbeIcmpError::Prohibited => {
                format!("a firewall rejects {outer_protocol} of tunnel `{name}` to {remote}")
            }
            TunnelProbeIcmpError::Unexpected => format!(
                "{remote} refuses the packets of tunnel `{name}`: it has no tunnel with {}, or a \
                     firewall rejects {outer_protocol}",
                record.encap.describe_key_or_vni()
            ),
        };
        TunnelFault::new(detail, format!("on {remote}: netpipe tunnel list; netpipe doctor"))
    }

    /// Returns whether unanswered ARP probes indicate a fault. That needs containers behind the
    /// tunnel. If the remote host itself cannot be probed, the bridge must also not run STP, which
    /// may block a port on the way.
    fn does_unanswered_arp_indicate_fault(&self) -> bool {
        if self.remote_container_addresses().is_empty() {
            return false;
        }
        let has_stp = self.port.is_some_and(|(bridge, _)| bridge.link.stp);
        self.remote_host_probe_address().is_some() || !has_stp
    }

    /// Pings the remote outside the tunnel, to explain why nothing comes back through the tunnel.
    fn explain_silence(&self) -> TunnelFault {
        let name = &self.local_end.record.name;
        let remote = self.remote;
        let outer_protocol = describe_outer_protocol(&self.local_end.record.encap);

        // The remote is silent outside the tunnel too, so its host may be down.
        if reachability::measure_unfragmented_rtt(remote, MIN_IPV4_PACKET_BYTES).is_none() {
            let detail = format!("the other end of tunnel `{name}`, {remote}, does not respond");
            let hint = format!(
                "check that it is running, and allows inbound {outer_protocol}: {}",
                command!("ping", remote)
            );
            let only_containers_were_probed = self.remote_host_probe_address().is_none();
            return TunnelFault::new(detail, hint)
                .with_warning_only_flag(only_containers_were_probed);
        }

        // The remote host is alive. Stopped containers would explain the silence too, so the fault
        // is only a warning.
        let detail = format!(
            "{remote} replies, but nothing comes back through tunnel `{name}`: {outer_protocol} \
                 may be blocked there or on the path, unless its containers are stopped"
        );
        let hint =
            format!("allow {outer_protocol} between the hosts, also in your provider's firewall");
        TunnelFault { is_risk: true, ..TunnelFault::new(detail, hint) }
    }

    /// Returns how many bytes the tunnel adds to a container's packet, including any VLAN tag.
    fn overhead_bytes(&self) -> u32 {
        let local_end = self.local_end;
        let has_vlans = self.topology.used_vlans(local_end).iter().any(|id| *id != DEFAULT_VLAN);
        // Frames are tagged if the tunnel's port is a trunk, or if it has no VLAN settings and
        // passes the containers' VLANs unchanged.
        let has_tags = local_end.is_trunk() || (local_end.vlans.is_none() && has_vlans);
        local_end.record.encap.overhead(has_tags)
    }

    /// Detects a path whose MTU is too small for the tunnel's largest packets.
    pub fn probe_mtu(&self) -> Option<TunnelFault> {
        let local_end = self.local_end;
        let record = &self.local_end.record;
        let remote = self.remote;
        // An Open vSwitch tunnel has no MTU of its own, so its largest packets are those of its
        // containers.
        let tunnel_mtu =
            if record.ovs { self.topology.max_container_mtu(local_end)? } else { record.mtu };

        let overhead = self.overhead_bytes();
        // A tunnel that fragments its packets does not depend on the path's MTU, and a multicast
        // group is no single path to measure.
        if record.fragments || remote.is_multicast() {
            return None;
        }

        // Probe with the size of the largest outer packet. Nothing can be concluded if even a small
        // packet gets no reply.
        let name = &record.name;
        let needed_bytes = tunnel_mtu + overhead;
        let path_carries_size =
            |size| reachability::measure_unfragmented_rtt(remote, size).is_some();
        if !path_carries_size(MIN_IPV4_PACKET_BYTES) || path_carries_size(needed_bytes) {
            return None;
        }

        let path_mtu =
            reachability::find_path_mtu(MIN_IPV4_PACKET_BYTES..needed_bytes, path_carries_size);
        let detail = format!(
            "tunnel `{name}` with the MTU {tunnel_mtu} sends packets of {needed_bytes} bytes, but the path \
             to {remote} carries only {path_mtu}"
        );
        let advice = mtu_change_hint(record, path_mtu - overhead);
        let mut hint = format!("lower the MTU at all ends; {advice}");
        let can_fragment = remote.is_ipv4() && !record.ovs;
        if can_fragment && record.encap.kind == TunnelKind::Gretap {
            hint += "; or, where `ip route get` shows the path's MTU, repeat `tunnel add` unchanged \
                 to send fragments";
        }
        // Linux lets routers fragment the packets of its UDP tunnels. Fragmenting is slow but
        // works, so the fault is only a warning for those tunnels.
        let is_udp = record.encap.port.is_some();
        Some(TunnelFault::new(detail, hint).with_warning_only_flag(can_fragment && is_udp))
    }
}

pub(super) fn as_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

/// Describes a tunnel's outer packets as a firewall sees them, such as `UDP port 4789`.
pub fn describe_outer_protocol(encap: &TunnelEncapParams) -> String {
    let udp = |port| format!("UDP port {port}");
    encap.port.map_or_else(|| "GRE (IP protocol 47)".to_owned(), udp)
}
