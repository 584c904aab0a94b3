//! Probes the path to one remote of a tunnel. A missing reply proves little: Open vSwitch, other
//! vendors' routers and hosts with `arp_ignore` do not answer ARP for their own addresses.

use std::net::{IpAddr, Ipv4Addr};

use super::compare::{TunnelFault, mtu_change_hint};
use super::topology::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
use netpipe_host::bridge::loop_detection::{LiveBridge, PortWithVlansAndIsolation};
use netpipe_spec::{TunnelEncapParams, TunnelKind, VlanId};
use netpipe_sys::reachability::{self, TunnelProbeIcmpError};
use netpipe_sys::segment_probe::{ProbeLinkAndVlanTag, probe_for_arp_reply};
use netpipe_sys::signal::Interrupt;

/// The maximum number of containers that are probed in one VLAN.
const MAX_PROBE_TARGETS_PER_VLAN: usize = 4;

/// A packet size that every IPv4 path carries (RFC 791).
const MIN_IPV4_PACKET_BYTES: u32 = 576;

/// The length of an IEEE 802.1Q VLAN tag, in bytes.
const VLAN_TAG_BYTES: u32 = 4;

/// Probes a tunnel of this host toward one of its remotes.
#[derive(Clone, Copy)]
pub struct TunnelProber<'a> {
    pub topology: &'a TunnelTopology,
    pub local_end: &'a TunnelEnd,
    pub remote: IpAddr,
    /// The record of the tunnel's other end, if the store has one.
    pub remote_end: Option<&'a TunnelEnd>,
    /// The tunnel's bridge and its port there, through which ARP probes are sent.
    pub port: Option<(&'a LiveBridge, &'a PortWithVlansAndIsolation)>,
    pub interrupt: &'a Interrupt,
}

impl TunnelProber<'_> {
    /// Returns the most severe fault that the records or the probes show.
    pub fn find_fault(&self) -> Option<TunnelFault> {
        let Self {
            topology,
            local_end,
            ..
        } = *self;
        let mut faults = topology.find_config_mismatches(local_end, self.remote);
        if let Some(remote_end) = self.remote_end.filter(|end| local_end.pairs_with(end)) {
            faults.extend(topology.check_missing_mesh_peer(local_end, remote_end));
            faults.extend(topology.check_mtu_mismatch(local_end, remote_end));
        }

        faults.sort_by_key(|fault| fault.is_risk);
        let is_confirmed = |fault: &TunnelFault| {
            !fault.is_doubtful || self.probe_for_any_reply(fault.vlan) != Some(true)
        };
        let recorded_fault = faults.into_iter().find(is_confirmed);
        if recorded_fault.as_ref().is_some_and(|fault| !fault.is_risk) {
            return recorded_fault;
        }

        // Run both probes concurrently, because another host waits only five seconds for this
        // host's findings.
        std::thread::scope(|scope| {
            let mtu_probe = scope.spawn(|| self.probe_mtu());
            let faults = [
                self.probe_delivery(),
                recorded_fault,
                mtu_probe.join().ok()?,
            ];
            faults
                .into_iter()
                .flatten()
                .min_by_key(|fault| fault.is_risk)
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
                    record
                        .static_and_leased_addresses()
                        .iter()
                        .find_map(|ip| as_ipv4(ip.ip()))
                });
            let local_vlan = remote_end
                .arrival_vlan_at(self.local_end, vlan)
                .map_or(vlan, |(.., arrival_vlan)| arrival_vlan);
            targets.extend(
                addresses
                    .take(MAX_PROBE_TARGETS_PER_VLAN)
                    .map(|ip| (local_vlan, ip)),
            );
        }

        targets.retain(|(vlan, _)| self.local_end.carries_vlan(*vlan));
        targets
    }

    /// Returns whether any machine replies through the tunnel, optionally only in the VLAN
    /// `only_vlan`. Returns `None` if there is no bridge port or no address to probe.
    fn probe_for_any_reply(&self, only_vlan: Option<u16>) -> Option<bool> {
        let (bridge, port) = self.port?;
        let egress_for =
            |id| bridge.probe_egress(port, VlanId::new(id).filter(|_| id != DEFAULT_VLAN));
        let is_selected = |id| only_vlan.is_none_or(|vlan| vlan == id);
        let attachments = self
            .remote_container_addresses()
            .into_iter()
            .filter(|(vlan, _)| is_selected(*vlan));

        let mut probes: Vec<(ProbeLinkAndVlanTag<'_>, _)> =
            attachments.map(|(id, ip)| (egress_for(id), ip)).collect();
        let host = if only_vlan.is_none() {
            self.remote_host_probe_address()
        } else {
            None
        };
        if let Some(ip) = host {
            probes.push((egress_for(DEFAULT_VLAN), ip));
        }
        probe_for_arp_reply(&probes, host, self.interrupt)
    }

    /// Detects a tunnel that carries nothing.
    pub fn probe_delivery(&self) -> Option<TunnelFault> {
        let record = &self.local_end.record;
        let remote = self.remote;
        if remote.is_multicast() {
            return None;
        }
        let has_reply = self.probe_for_any_reply(None);
        if has_reply == Some(true) {
            return None;
        }

        let name = &record.name;
        let outer_protocol = describe_outer_protocol(&record.encap);
        // Skip the ICMP probe with Open vSwitch's userspace datapath: the kernel may reject packets
        // that the switch accepts.
        let bridge = self.port.map(|(bridge, _)| &bridge.link);
        let is_userspace = bridge.is_some_and(|link| link.kind.as_deref() == Some("tun"));
        let tries = if has_reply.is_some() { 6 } else { 2 };
        let rejection = if is_userspace {
            None
        } else {
            reachability::probe_tunnel_for_icmp_error(&record.encap, remote, tries)
        };

        let mut hint = format!("on {remote}: netpipe tunnel list; netpipe doctor");
        let mut is_risk = false;
        // The remote host counts as lost only if no ICMP error came back.
        let lost_host = match rejection {
            Some(_) => None,
            None => self.remote_end.map(|end| end.record.host.clone()),
        };
        let detail = match rejection {
            Some(TunnelProbeIcmpError::Prohibited) => {
                format!("a firewall rejects {outer_protocol} of tunnel `{name}` to {remote}")
            }
            Some(TunnelProbeIcmpError::Unexpected) => format!(
                "{remote} refuses the packets of tunnel `{name}`: it has no tunnel with {}, or \
                 a firewall rejects {outer_protocol}",
                record.encap.describe_key_or_vni()
            ),
            None if has_reply.is_none() || self.remote_container_addresses().is_empty() => {
                return None;
            }
            // Report no fault if only containers could be probed and the bridge runs STP. The
            // containers may be silent merely because the spanning tree blocks a port on the way.
            None if self.remote_host_probe_address().is_none()
                && bridge.is_some_and(|link| link.stp) =>
            {
                return None;
            }
            None if reachability::measure_unfragmented_rtt(remote, MIN_IPV4_PACKET_BYTES)
                .is_none() =>
            {
                is_risk = self.remote_host_probe_address().is_none();
                hint = format!(
                    "check that it is running, and allows inbound {outer_protocol}: ping {remote}"
                );
                format!("the other end of tunnel `{name}`, {remote}, does not respond")
            }
            None => {
                is_risk = true;
                hint = format!(
                    "allow {outer_protocol} between the hosts, also in your provider's firewall"
                );
                format!(
                    "{remote} replies, but nothing comes back through tunnel `{name}`: \
                     {outer_protocol} may be blocked there or on the path, unless its \
                     containers are stopped"
                )
            }
        };

        let fault = TunnelFault::new(detail, hint).warning_only_if(is_risk);
        Some(TunnelFault { lost_host, ..fault })
    }

    /// Detects a path whose MTU is too small for the tunnel's largest packets.
    pub fn probe_mtu(&self) -> Option<TunnelFault> {
        let local_end = self.local_end;
        let record = &self.local_end.record;
        let remote = self.remote;
        let mtu = if record.ovs {
            self.topology.max_container_mtu(local_end)?
        } else {
            record.mtu
        };

        // Compute the size of the largest outer packet.
        let has_vlans = self
            .topology
            .used_vlans(local_end)
            .iter()
            .any(|id| *id != DEFAULT_VLAN);
        let has_tags = local_end.is_trunk() || (local_end.vlans.is_none() && has_vlans);
        let encap_overhead =
            MIN_IPV4_PACKET_BYTES - record.encap.mtu_over_underlay(MIN_IPV4_PACKET_BYTES);
        let tag_overhead = if has_tags { VLAN_TAG_BYTES } else { 0 };
        let overhead = encap_overhead + tag_overhead;

        // Probe with that size. Nothing can be concluded if even a small packet gets no reply.
        let name = &record.name;
        let needed_bytes = mtu + overhead;
        let passes = |size| reachability::measure_unfragmented_rtt(remote, size).is_some();
        if record.fragments
            || remote.is_multicast()
            || !passes(MIN_IPV4_PACKET_BYTES)
            || passes(needed_bytes)
        {
            return None;
        }

        let path_mtu = reachability::find_path_mtu(MIN_IPV4_PACKET_BYTES..needed_bytes, passes);
        let detail = format!(
            "tunnel `{name}` with the MTU {mtu} sends packets of {needed_bytes} bytes, but the path \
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
        Some(
            TunnelFault::new(detail, hint)
                .warning_only_if(can_fragment && record.encap.port.is_some()),
        )
    }
}

fn as_ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

/// Describes a tunnel's outer packets as a firewall sees them, such as `UDP port 4789`.
pub fn describe_outer_protocol(encap: &TunnelEncapParams) -> String {
    let udp = |port| format!("UDP port {port}");
    encap
        .port
        .map_or_else(|| "GRE (IP protocol 47)".to_owned(), udp)
}
