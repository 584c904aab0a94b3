//! Compares the records of a tunnel's two ends.

use std::net::IpAddr;

use super::site::{DEFAULT, HostVlan, TunnelEnd, TunnelSite};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{Encap, IfName, LinkKind, TunnelKind};

#[derive(Debug, Default)]
pub struct TunnelFault {
    pub what: String,
    pub hint: String,
    /// Whether it may be meant, or breaks nothing yet.
    pub is_risk: bool,
    /// The only VLAN of this host that it affects.
    pub vlan: Option<u16>,
    /// Whether an answer through the tunnel disproves it: the store lacks what was made by hand, and knows no NAT.
    pub is_doubtful: bool,
}

impl TunnelFault {
    pub fn new(what: String, hint: impl Into<String>) -> Self {
        Self {
            what,
            hint: hint.into(),
            ..Self::default()
        }
    }

    pub fn risk_if(self, is_risk: bool) -> Self {
        Self { is_risk, ..self }
    }

    fn doubtful_if(self, is_doubtful: bool) -> Self {
        Self {
            is_doubtful,
            ..self
        }
    }

    fn only(mut self, vlan: u16) -> Self {
        self.vlan = Some(vlan);
        self
    }
}

impl TunnelSite {
    /// The mistakes that keep frames from their place at one remote of a tunnel, the gravest first.
    pub fn compare(&self, ours: &TunnelEnd, remote: IpAddr) -> Vec<TunnelFault> {
        let Some(theirs) = self.other_end(ours, remote) else {
            // Release 0.4.0 has no records of Open vSwitch's tunnels.
            let has_switch = |host: &str| {
                self.guests
                    .iter()
                    .any(|it| it.owner.host == host && it.kind == LinkKind::Ovs)
            };
            let known = self
                .ends
                .iter()
                .filter(|it| it.address() == Some(remote))
                .map(|it| &it.record);
            let known = known.filter(|it| it.ovs || !has_switch(&it.host)).take(1);
            return Vec::from_iter(known.map(|it| no_end(ours, &it.host, None).doubtful_if(true)));
        };
        if ours.settings() != theirs.settings() {
            return vec![self.disagreement(ours, theirs).doubtful_if(true)];
        }
        if !theirs.leads_to(ours) {
            let is_known = |ip| self.ends.iter().any(|it| it.is_at(ip));
            return vec![
                lacks_peer(theirs, ours).doubtful_if(!theirs.record.remotes().all(is_known)),
            ];
        }
        let mut vlans = &self.used(ours) | &self.used(theirs);
        vlans.extend(
            ours.vlan_ids()
                .chain(theirs.vlan_ids())
                .filter(|id| ours.carries(*id) != theirs.carries(*id))
                .take(8),
        );
        let mut all = Vec::from_iter(vlans.iter().filter_map(|id| self.mixed(ours, theirs, *id)));
        all.extend(vlans.iter().filter_map(|id| self.cut(ours, theirs, *id)));
        all
    }

    fn disagreement(&self, ours: &TunnelEnd, theirs: &TunnelEnd) -> TunnelFault {
        let text = |id: Option<u32>| id.map_or_else(|| "none".into(), |it| it.to_string());
        let (setting, own, other) = match (ours.settings(), theirs.settings()) {
            ((own, ..), (other, ..)) if own != other => {
                ("kind", own.to_string(), other.to_string())
            }
            ((_, own, _), (_, other, _)) if own != other => ("key", text(own), text(other)),
            ((.., own), (.., other)) => (
                "UDP port",
                text(own.map(u32::from)),
                text(other.map(u32::from)),
            ),
        };
        let what = format!(
            "tunnel `{}` has {setting} {own}, and {} has {other}",
            ours.record.name,
            named(theirs)
        );
        // The end that works with other hosts stays.
        let works = self.ends.iter().any(|it| ours.feeds(it));
        let (right, wrong) = if works {
            (ours, theirs)
        } else {
            (theirs, ours)
        };
        let mut new = wrong.record.clone();
        (new.encap.kind, new.encap.id, new.encap.port) = right.settings();
        TunnelFault::new(
            what,
            format!("use the same settings at both ends; {}", anew(&new)),
        )
    }

    /// Detects a tunnel that joins two networks, as swapped keys do. Hosts may use different VLANs and bridges for one
    /// network, so it is certain only if one of the two has its like elsewhere on the other host.
    fn mixed(&self, ours: &TunnelEnd, theirs: &TunnelEnd, vlan: u16) -> Option<TunnelFault> {
        let (here, there) = (ours.at(vlan), ours.across(theirs, vlan)?);
        let (own, other) = (self.guests_in(here), self.guests_in(there));
        if own
            .iter()
            .any(|one| other.iter().any(|two| is_like(one, two)))
        {
            return None;
        }
        let (one, two) = (*own.first()?, *other.first()?);
        let has_like = |host, of| {
            self.guests
                .iter()
                .any(|it| it.owner.host == host && is_like(it, of))
        };
        let is_certain = has_like(there.0, one) || has_like(here.0, two);
        let (name, far) = (&ours.record.name, named(theirs));
        let what = format!(
            "tunnel `{name}` joins {} with {}, because its other end is {far}",
            network(one),
            network(two)
        );
        let hint = "give each network its own key or VNI, the same on all hosts; compare `netpipe tunnel list` on both";
        let differs = one.network.is_some() && two.network.is_some() && one.network != two.network;
        (is_certain || differs)
            .then(|| TunnelFault::new(what, hint).risk_if(!is_certain).only(vlan))
    }

    /// Detects a VLAN that one end carries and the other does not take. A member of a mesh needs only its own VLANs.
    fn cut(&self, ours: &TunnelEnd, theirs: &TunnelEnd, vlan: u16) -> Option<TunnelFault> {
        let (here, there) = (ours.at(vlan), theirs.at(vlan));
        let has = |end: &TunnelEnd| end.vlan_ids().any(|id| id == vlan);
        let is_used = |place| !self.guests_in(place).is_empty();
        let is_needed = is_used(here) && is_used(there);
        let is_lone_trunk = |end: &TunnelEnd| {
            end.record.remotes().count() == 1
                && end.vlans.as_ref().is_some_and(|it| !it.tagged.is_empty())
        };
        let matters = is_needed || is_lone_trunk(ours) && is_lone_trunk(theirs);
        // A port is in the default VLAN whether or not anybody has asked for that.
        let is_asked = vlan != DEFAULT && (has(ours) || has(theirs));
        if !(matters && is_asked)
            || ours.across(theirs, vlan) == Some(there)
            || self.flood(here).contains(&there)
        {
            return None;
        }
        let list = |end: &TunnelEnd| {
            end.vlans
                .as_ref()
                .map_or_else(|| "none".into(), ToString::to_string)
        };
        let what = format!(
            "VLAN {vlan} does not cross tunnel `{}`: its VLANs are {}, and those of {} are {}",
            ours.record.name,
            list(ours),
            named(theirs),
            list(theirs)
        );
        let lacks_tag = |end: &&TunnelEnd| {
            end.vlans
                .as_ref()
                .is_none_or(|it| it.tagged.ids().all(|id| id.get() != vlan))
        };
        let hints = [ours, theirs]
            .into_iter()
            .filter(lacks_tag)
            .filter_map(|end| {
                let TunnelRecord {
                    host, name, bridge, ..
                } = &end.record;
                Some(format!(
                    "on `{host}`: netpipe vlan add {} {name} {vlan}",
                    bridge.as_ref()?
                ))
            });
        let fault = TunnelFault::new(what, Vec::from_iter(hints).join("; "));
        Some(fault.risk_if(!is_needed).doubtful_if(true).only(vlan))
    }

    /// Detects a host that the other end has in its mesh, and that this one does not reach. The peers of Linux's VXLAN
    /// may be meant as spokes that do not meet.
    pub fn missing_member(&self, ours: &TunnelEnd, theirs: &TunnelEnd) -> Option<TunnelFault> {
        let is_new = |it: &&TunnelEnd| it.record.host != ours.record.host && !ours.leads_to(it);
        let mut members = self
            .ends
            .iter()
            .filter(|it| theirs.feeds(it))
            .filter(is_new);
        let is_cut = |member: &&TunnelEnd| {
            self.used(ours).into_iter().any(|vlan| {
                let is_missed = |there: HostVlan<'_>| !self.flood(ours.at(vlan)).contains(&there);
                ours.across(member, vlan).is_some_and(is_missed)
            })
        };
        Some(lacks_peer(ours, members.find(is_cut)?).risk_if(!theirs.record.is_mesh()))
    }

    /// Detects ends with different MTUs. A link accepts four bytes more, the size of a tag.
    pub fn uneven(&self, ours: &TunnelEnd, theirs: &TunnelEnd) -> Option<TunnelFault> {
        let (own, other) = (ours.record.mtu, theirs.record.mtu);
        let (wide, mtu) = if own > other {
            (ours, other)
        } else {
            (theirs, own)
        };
        let vlans = self.used(wide).into_iter().filter(|id| wide.carries(*id));
        let fits = vlans
            .flat_map(|id| self.guests_in(wide.at(id)))
            .all(|it| it.mtu <= mtu + 4);
        let what = format!(
            "tunnel `{}` has the MTU {own}, and {} has {other}",
            ours.record.name,
            named(theirs)
        );
        let hint = format!("{} --mtu {mtu}", anew(&wide.record));
        (own.abs_diff(other) > 4).then(|| TunnelFault::new(what, hint).risk_if(fits))
    }
}

/// Whether two attachments on different hosts look like members of one network.
pub fn is_like(one: &AttachmentRecord, two: &AttachmentRecord) -> bool {
    one.vlan == two.vlan
        && match (&one.network, &two.network) {
            (Some(own), Some(other)) => own == other,
            _ => one.vlan.is_some() || one.link == two.link,
        }
}

pub fn network(guest: &AttachmentRecord) -> String {
    let name = guest
        .network
        .as_ref()
        .map(|it| format!("network `{it}` on "));
    let vlan = guest.access_vlan().map(|id| format!(" in VLAN {id}"));
    format!(
        "{}`{}`{}",
        name.unwrap_or_default(),
        guest.link,
        vlan.unwrap_or_default()
    )
}

fn named(end: &TunnelEnd) -> String {
    format!("`{}` of host `{}`", end.record.name, end.record.host)
}

pub fn no_end(ours: &TunnelEnd, host: &str, bridge: Option<&IfName>) -> TunnelFault {
    let what = format!(
        "the store has no other end of tunnel `{}` on host `{host}`",
        ours.record.name
    );
    TunnelFault::new(what, format!("on `{host}`: {}", counterpart(ours, bridge)))
}

pub fn lacks_peer(from: &TunnelEnd, to: &TunnelEnd) -> TunnelFault {
    let TunnelRecord {
        name,
        host,
        bridge,
        encap,
        ..
    } = &from.record;
    let address = to
        .address()
        .map_or_else(|| "ADDRESS".into(), |ip| ip.to_string());
    let what = format!(
        "tunnel {} does not have host `{}`, {address}, as a peer",
        named(from),
        to.record.host
    );
    let command = match from.settings() == to.settings() && encap.kind != TunnelKind::Gre {
        true => format!("netpipe tunnel peer add {name} {address}"),
        false => format!(
            "{} # or with another name",
            counterpart(to, bridge.as_ref())
        ),
    };
    TunnelFault::new(what, format!("on `{host}`: {command}"))
}

/// The command that makes the other end of a tunnel.
pub fn counterpart(end: &TunnelEnd, bridge: Option<&IfName>) -> String {
    let mut other = end.record.clone();
    other.encap.remote = other
        .encap
        .remote
        .filter(IpAddr::is_multicast)
        .or(end.address());
    other.bridge = bridge.cloned().or(other.bridge);
    (other.peers, other.addresses, other.routes) = Default::default();
    command(&other)
}

/// The commands that create a tunnel again. The agent would undo a change of its link.
pub fn anew(record: &TunnelRecord) -> String {
    format!(
        "on `{}`: netpipe tunnel del {} && {}",
        record.host,
        record.name,
        command(record)
    )
}

fn command(one: &TunnelRecord) -> String {
    let Encap { kind, id, port, .. } = one.encap;
    let key = if kind.is_gre() { "--key" } else { "--vni" };
    let end = |ip: IpAddr| {
        if ip.is_multicast() {
            "--group"
        } else {
            "--remote"
        }
    };
    let trunk = one
        .port_vlans()
        .filter(|it| one.vlan.is_none() && !it.tagged.is_empty());
    let mut words = vec![format!("netpipe tunnel add {kind} {}", one.name)];
    words.extend(one.remotes().map(|ip| format!("{} {ip}", end(ip))));
    words.extend(one.dev.iter().map(|dev| format!("--dev {dev}")));
    words.extend(id.map(|id| format!("{key} {id}")));
    words.extend(
        port.filter(|_| port != kind.usual_port())
            .map(|it| format!("--port {it}")),
    );
    words.extend(one.bridge.iter().map(|name| format!("--bridge {name}")));
    words.extend(one.vlan.map(|id| format!("--vlan {id}")));
    words.extend(trunk.map(|it| format!("--trunk {}", it.tagged)));
    words.extend(one.addresses.iter().map(|ip| format!("--address {ip}")));
    words.extend(one.routes.iter().map(|to| format!("--route {to}")));
    words.join(" ")
}
