//! Tests the way to one remote of a tunnel with packets. Silence proves little: Open vSwitch, other vendors' routers and
//! hosts with `arp_ignore` do not answer for themselves.

use std::net::{IpAddr, Ipv4Addr};

use super::compare::{TunnelFault, mtu_change_hint};
use super::topology::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
use netpipe_host::bridge::loop_detection::{LiveBridge, PortWithVlansAndIsolation};
use netpipe_spec::{TunnelEncapParams, TunnelKind, VlanId};
use netpipe_sys::reachability::{self, TunnelProbeIcmpError};
use netpipe_sys::segment_probe::{ProbeLinkAndVlanTag, probe_for_arp_reply};
use netpipe_sys::signal::Interrupt;

/// The most containers that are asked in one VLAN.
const MAX_PROBE_TARGETS_PER_VLAN: usize = 4;

/// A size that every path carries (RFC 791).
const MIN_IPV4_PACKET_BYTES: u32 = 576;

/// A tunnel of this host, towards one of its remotes.
#[derive(Clone, Copy)]
pub struct TunnelProber<'a> {
    pub site: &'a TunnelTopology,
    pub ours: &'a TunnelEnd,
    pub remote: IpAddr,
    pub theirs: Option<&'a TunnelEnd>,
    pub port: Option<(&'a LiveBridge, &'a PortWithVlansAndIsolation)>,
    pub interrupt: &'a Interrupt,
}

impl TunnelProber<'_> {
    /// The gravest fault that the records or the probes show.
    pub fn find_fault(&self) -> Option<TunnelFault> {
        let Self { site, ours, .. } = *self;
        let mut all = site.find_config_mismatches(ours, self.remote);
        if let Some(theirs) = self.theirs.filter(|it| ours.pairs_with(it)) {
            all.extend(site.check_missing_mesh_peer(ours, theirs));
            all.extend(site.check_mtu_mismatch(ours, theirs));
        }
        all.sort_by_key(|it| it.is_risk);
        let holds =
            |it: &TunnelFault| !it.is_doubtful || self.probe_for_any_reply(it.vlan) != Some(true);
        let recorded = all.into_iter().find(holds);
        if recorded.as_ref().is_some_and(|it| !it.is_risk) {
            return recorded;
        }
        // Another host waits only five seconds for this one's findings.
        std::thread::scope(|scope| {
            let narrow = scope.spawn(|| self.probe_mtu());
            let all = [self.probe_delivery(), recorded, narrow.join().ok()?];
            all.into_iter().flatten().min_by_key(|it| it.is_risk)
        })
    }

    /// The remote's own address, unless it is known that nobody answers for it inside the tunnel.
    fn remote_host_probe_address(&self) -> Option<Ipv4Addr> {
        let has_switch = self.ours.record.ovs || self.theirs.is_some_and(|it| it.record.ovs);
        as_ipv4(self.remote).filter(|_| !has_switch)
    }

    /// The addresses of some containers that the tunnel leads to, by their VLAN on this host.
    fn remote_container_addresses(&self) -> Vec<(u16, Ipv4Addr)> {
        let mut targets = Vec::new();
        let Some(theirs) = self.theirs else {
            return targets;
        };
        for vlan in self.site.used_vlans(theirs) {
            let all = self
                .site
                .attachments_in_vlan(theirs.host_bridge_vlan(vlan))
                .into_iter();
            let all = all.filter_map(|it| {
                it.static_and_leased_addresses()
                    .iter()
                    .find_map(|ip| as_ipv4(ip.ip()))
            });
            let here = theirs
                .arrival_vlan_at(self.ours, vlan)
                .map_or(vlan, |it| it.2);
            targets.extend(all.take(MAX_PROBE_TARGETS_PER_VLAN).map(|ip| (here, ip)));
        }
        targets.retain(|it| self.ours.carries_vlan(it.0));
        targets
    }

    /// Whether anybody answers through the tunnel, or in one of its VLANs; none if nobody can be asked.
    fn probe_for_any_reply(&self, only: Option<u16>) -> Option<bool> {
        let (bridge, port) = self.port?;
        let outlet = |id| bridge.probe_egress(port, VlanId::new(id).filter(|_| id != DEFAULT_VLAN));
        let is_asked = |id| only.is_none_or(|it| it == id);
        let attachments = self
            .remote_container_addresses()
            .into_iter()
            .filter(|it| is_asked(it.0));
        let mut asked: Vec<(ProbeLinkAndVlanTag<'_>, _)> =
            attachments.map(|(id, ip)| (outlet(id), ip)).collect();
        let host = self.remote_host_probe_address().filter(|_| only.is_none());
        asked.extend(host.map(|ip| (outlet(DEFAULT_VLAN), ip)));
        probe_for_arp_reply(&asked, host, self.interrupt)
    }

    /// Detects a tunnel that carries nothing.
    pub fn probe_delivery(&self) -> Option<TunnelFault> {
        let record = &self.ours.record;
        let remote = self.remote;
        let answers = (!remote.is_multicast()).then(|| self.probe_for_any_reply(None))?;
        if answers == Some(true) {
            return None;
        }
        let name = &record.name;
        let carrier = describe_outer_protocol(&record.encap);
        // Beside Open vSwitch's userspace datapath, the kernel may refuse the packets that the switch takes.
        let bridge = self.port.map(|it| &it.0.link);
        let is_userspace = bridge.is_some_and(|it| it.kind.as_deref() == Some("tun"));
        let tries = if answers.is_some() { 6 } else { 2 };
        let rejection = (!is_userspace)
            .then(|| reachability::probe_tunnel_for_icmp_error(&record.encap, remote, tries));
        let mut hint = format!("on {remote}: netpipe tunnel list; netpipe doctor");
        let mut is_risk = false;
        let silent = self.theirs.filter(|_| !matches!(rejection, Some(Some(_))));
        let lost_host = silent.map(|it| it.record.host.clone());
        let what = match rejection.flatten() {
            Some(TunnelProbeIcmpError::Prohibited) => {
                format!("a firewall rejects {carrier} of tunnel `{name}` to {remote}")
            }
            Some(TunnelProbeIcmpError::Unexpected) => format!(
                "{remote} refuses the packets of tunnel `{name}`: it has no tunnel with {}, or a firewall rejects {carrier}",
                record.encap.describe_key_or_vni()
            ),
            None if answers.is_none() || self.remote_container_addresses().is_empty() => {
                return None;
            }
            // The containers may be behind a port that the spanning tree blocks.
            None if self.remote_host_probe_address().is_none()
                && bridge.is_some_and(|it| it.stp) =>
            {
                return None;
            }
            None if reachability::measure_unfragmented_rtt(remote, MIN_IPV4_PACKET_BYTES)
                .is_none() =>
            {
                is_risk = self.remote_host_probe_address().is_none();
                hint = format!("see whether it runs, and lets {carrier} in: ping {remote}");
                format!("the other end of tunnel `{name}`, {remote}, does not answer")
            }
            None => {
                is_risk = true;
                hint =
                    format!("allow {carrier} between the hosts, also in your provider's firewall");
                format!(
                    "{remote} answers, but nothing comes back through tunnel `{name}`: {carrier} may be \
                     blocked there or on the way, unless its containers are stopped"
                )
            }
        };
        let fault = TunnelFault::new(what, hint).warning_only_if(is_risk);
        Some(TunnelFault { lost_host, ..fault })
    }

    /// Detects a path that is too narrow for the tunnel's largest packets.
    pub fn probe_mtu(&self) -> Option<TunnelFault> {
        let ours = self.ours;
        let record = &self.ours.record;
        let remote = self.remote;
        let mtu = if record.ovs {
            self.site.max_container_mtu(ours)?
        } else {
            record.mtu
        };
        let has_vlans = self
            .site
            .used_vlans(ours)
            .iter()
            .any(|id| *id != DEFAULT_VLAN);
        let has_tags = ours.is_trunk() || ours.vlans.is_none() && has_vlans;
        let overhead = MIN_IPV4_PACKET_BYTES
            - record.encap.mtu_over_underlay(MIN_IPV4_PACKET_BYTES)
            + 4 * u32::from(has_tags);
        let name = &record.name;
        let needed = mtu + overhead;
        let passes = |size| reachability::measure_unfragmented_rtt(remote, size).is_some();
        if record.fragments
            || remote.is_multicast()
            || !passes(MIN_IPV4_PACKET_BYTES)
            || passes(needed)
        {
            return None;
        }
        let widest = reachability::find_path_mtu(MIN_IPV4_PACKET_BYTES..needed, passes);
        let what = format!(
            "tunnel `{name}` with the MTU {mtu} sends packets of {needed} bytes, but the path to {remote} carries only {widest}"
        );
        let advice = mtu_change_hint(record, widest - overhead);
        let mut hint = format!("lower the MTU at all ends; {advice}");
        let can_fragment = remote.is_ipv4() && !record.ovs;
        if can_fragment && record.encap.kind == TunnelKind::Gretap {
            hint += "; or, where `ip route get` shows the path's MTU, repeat `tunnel add` unchanged to send fragments";
        }
        // Linux lets routers split its UDP tunnels' packets, which is only slow.
        Some(
            TunnelFault::new(what, hint)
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

/// What a firewall sees of a tunnel.
pub fn describe_outer_protocol(encap: &TunnelEncapParams) -> String {
    let udp = |port| format!("UDP port {port}");
    encap
        .port
        .map_or_else(|| "GRE (IP protocol 47)".to_owned(), udp)
}
