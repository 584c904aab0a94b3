//! Tests the way to one remote of a tunnel with packets. Silence proves little: Open vSwitch, other vendors' routers and
//! hosts with `arp_ignore` do not answer for themselves.

use std::net::{IpAddr, Ipv4Addr};

use super::compare::{TunnelFault, anew};
use super::site::{DEFAULT, TunnelEnd, TunnelSite};
use netpipe_host::bridge::loops::{LiveBridge, LivePort};
use netpipe_spec::{Encap, VlanId};
use netpipe_sys::reach::{self, Rebuff};
use netpipe_sys::segment_probe::{Outlet, is_answered};
use netpipe_sys::signal::Interrupt;

/// The most containers that are asked in one VLAN.
const ASKED: usize = 4;

/// A size that every path carries (RFC 791).
const SMALL: u32 = 576;

/// A tunnel of this host, towards one of its remotes.
#[derive(Clone, Copy)]
pub struct Crossing<'a> {
    pub site: &'a TunnelSite,
    pub ours: &'a TunnelEnd,
    pub remote: IpAddr,
    pub theirs: Option<&'a TunnelEnd>,
    pub port: Option<(&'a LiveBridge, &'a LivePort)>,
    pub interrupt: &'a Interrupt,
}

impl Crossing<'_> {
    /// The gravest fault that the records or the probes show.
    pub fn fault(&self) -> Option<TunnelFault> {
        let Self { site, ours, .. } = *self;
        let mut all = site.compare(ours, self.remote);
        if let Some(theirs) = self.theirs.filter(|it| ours.feeds(it)) {
            all.extend(site.missing_member(ours, theirs));
            all.extend(site.uneven(ours, theirs));
        }
        all.sort_by_key(|it| it.is_risk);
        let holds = |it: &TunnelFault| !it.is_doubtful || self.answers(it.vlan) != Some(true);
        let recorded = all.into_iter().find(holds);
        if recorded.as_ref().is_some_and(|it| !it.is_risk) {
            return recorded;
        }
        // Another host waits only five seconds for this one's findings.
        std::thread::scope(|scope| {
            let narrow = scope.spawn(|| self.narrow());
            let all = [recorded, self.dead(), narrow.join().ok()?];
            all.into_iter().flatten().min_by_key(|it| it.is_risk)
        })
    }

    /// The remote's own address, unless it is known that nobody answers for it inside the tunnel.
    fn host(&self) -> Option<Ipv4Addr> {
        let has_switch = self.ours.record.ovs || self.theirs.is_some_and(|it| it.record.ovs);
        ipv4(self.remote).filter(|_| !has_switch)
    }

    /// The addresses of some containers at the other end, by their VLAN.
    fn guests(&self) -> Vec<(u16, Ipv4Addr)> {
        let of = |theirs: &TunnelEnd, vlan| {
            let all = self.site.guests_in(theirs.at(vlan)).into_iter();
            let all = all.filter_map(|it| it.own_addresses().iter().find_map(|ip| ipv4(ip.ip())));
            let here = theirs.across(self.ours, vlan).map_or(vlan, |it| it.2);
            Vec::from_iter(all.take(ASKED).map(|ip| (here, ip)))
        };
        let all = self.theirs.into_iter();
        Vec::from_iter(all.flat_map(|it| {
            self.site
                .used(it)
                .into_iter()
                .flat_map(move |id| of(it, id))
        }))
    }

    /// Whether anybody answers through the tunnel, or in one of its VLANs; none if nobody can be asked.
    fn answers(&self, only: Option<u16>) -> Option<bool> {
        let (bridge, port) = self.port?;
        let outlet = |id| bridge.outlet(port, VlanId::new(id).filter(|_| id != DEFAULT));
        let is_asked = |id| self.ours.carries(id) && only.is_none_or(|it| it == id);
        let guests = self.guests().into_iter().filter(|it| is_asked(it.0));
        let mut asked: Vec<(Outlet<'_>, _)> = guests.map(|(id, ip)| (outlet(id), ip)).collect();
        let host = self.host().filter(|_| only.is_none());
        asked.extend(host.map(|ip| (outlet(DEFAULT), ip)));
        is_answered(&asked, host, self.interrupt)
    }

    /// Detects a tunnel that carries nothing.
    pub fn dead(&self) -> Option<TunnelFault> {
        let (record, remote) = (&self.ours.record, self.remote);
        let answers = (!remote.is_multicast()).then(|| self.answers(None))?;
        if answers == Some(true) {
            return None;
        }
        let (name, carrier) = (&record.name, carrier(&record.encap));
        // Beside Open vSwitch's userspace datapath, the kernel may refuse the packets that the switch takes.
        let is_userspace = self
            .port
            .is_some_and(|it| it.0.link.kind.as_deref() == Some("tun"));
        let tries = if answers.is_some() { 6 } else { 2 };
        let rebuff = (!is_userspace).then(|| reach::rebuff(&record.encap, remote, tries));
        let what = match rebuff.flatten() {
            Some(Rebuff::Prohibited) => {
                format!("a firewall rejects {carrier} of tunnel `{name}` to {remote}")
            }
            Some(Rebuff::Unexpected) => format!(
                "{remote} refuses the packets of tunnel `{name}`: it has no tunnel with {}, or a firewall rejects {carrier}",
                record.encap.identity()
            ),
            None if answers.is_none()
                || !self.guests().iter().any(|it| self.ours.carries(it.0)) =>
            {
                return None;
            }
            // The containers may be stopped, or behind a port that the spanning tree blocks.
            None if self.host().is_none() && self.port.is_some_and(|it| it.0.link.stp) => {
                return None;
            }
            None => return Some(self.silence().risk_if(self.host().is_none())),
        };
        Some(TunnelFault::new(
            what,
            format!("on {remote}: netpipe tunnel list; netpipe doctor"),
        ))
    }

    /// Explains that nothing comes back, as far as a ping can.
    pub fn silence(&self) -> TunnelFault {
        let (record, remote) = (&self.ours.record, self.remote);
        let (name, carrier) = (&record.name, carrier(&record.encap));
        if reach::whole_echo(remote, SMALL).is_none() {
            let what = format!("the other end of tunnel `{name}`, {remote}, does not answer");
            return TunnelFault::new(
                what,
                format!("see whether it runs, and lets {carrier} in: ping {remote}"),
            );
        }
        let what = format!(
            "{remote} answers, but nothing comes back through tunnel `{name}`: {carrier} may be \
             blocked there or on the way"
        );
        TunnelFault::new(what, format!("on {remote}: netpipe doctor; netpipe check"))
    }

    /// Detects a path that is too narrow for the tunnel's largest packets.
    pub fn narrow(&self) -> Option<TunnelFault> {
        let (record, remote) = (&self.ours.record, self.remote);
        let has_tags = self
            .ours
            .vlans
            .as_ref()
            .is_some_and(|it| !it.tagged.is_empty());
        let overhead = SMALL - record.encap.mtu_over(SMALL) + 4 * u32::from(has_tags);
        let (needed, passes) = (record.mtu + overhead, |size| {
            reach::whole_echo(remote, size).is_some()
        });
        if record.fragments || remote.is_multicast() || !passes(SMALL) || passes(needed) {
            return None;
        }
        let widest = reach::widest(SMALL..needed, passes);
        let what = format!(
            "tunnel `{}` with the MTU {} sends packets of {needed} bytes, but the path to {remote} carries only {widest}",
            record.name, record.mtu
        );
        let hint = format!(
            "lower the MTU at all ends; {} --mtu {}",
            anew(record),
            widest - overhead
        );
        // Linux lets routers split its UDP tunnels' packets of IPv4, which is only slow.
        let is_split = record.encap.port.is_some() && remote.is_ipv4() && !record.ovs;
        Some(TunnelFault::new(what, hint).risk_if(is_split))
    }
}

fn ipv4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

/// What a firewall sees of a tunnel.
pub fn carrier(encap: &Encap) -> String {
    let udp = |port| format!("UDP port {port}");
    encap
        .port
        .map_or_else(|| "GRE (IP protocol 47)".to_owned(), udp)
}
