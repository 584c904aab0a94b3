//! Compares the records of a tunnel's two ends.

use std::net::IpAddr;

use super::topology::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LinkKind, NetworkName, TunnelEncapParams, TunnelKind, VlanId};

#[derive(Debug, Default, PartialEq)]
pub struct TunnelFault {
    /// The tunnel, bridge or port.
    pub subject: String,
    /// The other end's host, if nothing comes back through the tunnel.
    pub lost_host: Option<String>,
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

    pub fn with_subject(mut self, subject: &str) -> Self {
        subject.clone_into(&mut self.subject);
        self
    }

    pub fn warning_only_if(self, is_risk: bool) -> Self {
        Self { is_risk, ..self }
    }

    fn unconfirmed_if(mut self, is_doubtful: bool) -> Self {
        self.is_doubtful = is_doubtful;
        self
    }

    fn limited_to_vlan(mut self, vlan: u16) -> Self {
        self.vlan = Some(vlan);
        self
    }
}

impl TunnelTopology {
    /// The mistakes that keep frames from their place at one remote of a tunnel, the gravest first.
    pub fn find_config_mismatches(&self, ours: &TunnelEnd, remote: IpAddr) -> Vec<TunnelFault> {
        let Some(theirs) = self.find_remote_end(ours, remote) else {
            // Release 0.4.0 has no records of Open vSwitch's tunnels.
            let on_ovs = self
                .attachments
                .iter()
                .filter(|it| it.kind == LinkKind::Ovs);
            let has_switch = |host: &str| on_ovs.clone().any(|it| it.owner.host == host);
            let mut known = self.ends_at_address(remote).map(|it| &it.record);
            let known =
                known.find(|it| !remote.is_multicast() && (it.ovs || !has_switch(&it.host)));
            let fault =
                known.map(|it| missing_remote_end_fault(ours, &it.host, None).unconfirmed_if(true));
            let members = ours.record.remotes().filter(|it| *it != remote);
            let members = String::from_iter(members.map(|it| format!(" --remote {it}")));
            return Vec::from_iter(fault.map(|mut it| {
                it.hint += &members;
                it
            }));
        };
        if ours.kind_key_and_port() != theirs.kind_key_and_port() {
            return vec![self.explain_mismatch(ours, theirs).unconfirmed_if(true)];
        }
        if !theirs.has_as_remote(ours) {
            let is_unknown = |ip| self.ends_at_address(ip).next().is_none();
            let may_be_nat = theirs.record.remotes().any(is_unknown);
            return vec![missing_peer_fault(theirs, ours).unconfirmed_if(may_be_nat)];
        }
        let mut vlans = &self.used_vlans(ours) | &self.used_vlans(theirs);
        let listed = ours.vlan_ids().chain(theirs.vlan_ids());
        let one_sided = listed.filter(|id| ours.carries_vlan(*id) != theirs.carries_vlan(*id));
        vlans.extend(one_sided.take(8));
        let each = || vlans.iter().copied();
        let joined = each().filter_map(|id| self.check_cross_connected_networks(ours, theirs, id));
        let lost = each().filter_map(|id| self.check_vlan_on_both_ends(ours, theirs, id));
        joined.chain(lost).collect()
    }

    fn explain_mismatch(&self, ours: &TunnelEnd, theirs: &TunnelEnd) -> TunnelFault {
        let (setting, own, other) = match (ours.kind_key_and_port(), theirs.kind_key_and_port()) {
            ((a, ..), (b, ..)) if a != b => ("kind", a.to_string(), b.to_string()),
            ((_, a, _), (_, b, _)) if a != b => ("key", format_or_none(a), format_or_none(b)),
            ((.., a), (.., b)) => ("UDP port", format_or_none(a), format_or_none(b)),
        };
        let name = &ours.record.name;
        let far = theirs.label();
        let what = format!("tunnel `{name}` has {setting} {own}, and {far} has {other}");
        // An end that works with other hosts stays. Otherwise both hosts must advise the same change.
        let works = |end: &TunnelEnd| self.ends.iter().any(|it| end.pairs_with(it));
        let stays = works(ours) || !works(theirs) && ours.record.host > theirs.record.host;
        let hint = match (stays, works(theirs)) {
            (false, _) => {
                readd_tunnel_with_option_hint(&ours.record, &format!("{setting} {other}"))
            }
            (true, false) => {
                readd_tunnel_with_option_hint(&theirs.record, &format!("{setting} {own}"))
            }
            (true, true) => format!("use the same {setting} on all hosts of both tunnels"),
        };
        TunnelFault::new(what, hint)
    }

    /// Detects a tunnel that joins two networks, as swapped keys do. Hosts may use different VLANs and bridges for one
    /// network, so it is certain only if one of the two is also elsewhere on the other host, by its name or VLAN.
    fn check_cross_connected_networks(
        &self,
        ours: &TunnelEnd,
        theirs: &TunnelEnd,
        vlan: u16,
    ) -> Option<TunnelFault> {
        let here = ours.host_bridge_vlan(vlan);
        let there = ours.arrival_vlan_at(theirs, vlan)?;
        let own = self.attachments_in_vlan(here);
        let other = self.attachments_in_vlan(there);
        let one = *own.first()?;
        let two = *other.first()?;
        if own
            .iter()
            .any(|a| other.iter().any(|b| attachments_likely_share_network(a, b)))
        {
            return None;
        }
        // Unrelated bridges often have the same name.
        let is_certain = self.attachments.iter().filter_map(|it| {
            let pairs = [(there.0, one), (here.0, two)];
            let (_, of) = pairs.into_iter().find(|pair| pair.0 == it.owner.host)?;
            attachments_likely_share_network(it, of).then(|| {
                attachment_non_default_network_name(of).is_some()
                    || of.vlan.is_some() && one.vlan != two.vlan
            })
        });
        let names =
            attachment_non_default_network_name(one).zip(attachment_non_default_network_name(two));
        let differs = names.is_some_and(|(own, other)| own != other);
        let is_certain = is_certain.max().or(differs.then_some(false))?;
        let name = &ours.record.name;
        let far = theirs.label();
        let one = format_network_bridge_and_vlan(one);
        let two = format_network_bridge_and_vlan(two);
        let what =
            format!("tunnel `{name}` joins {one} with {two}, because its other end is {far}");
        let hint = "give each network its own key or VNI, the same on all hosts; compare `netpipe tunnel list` on both";
        Some(
            TunnelFault::new(what, hint)
                .warning_only_if(!is_certain)
                .limited_to_vlan(vlan),
        )
    }

    /// Detects a VLAN that one end carries and the other does not take. A member of a mesh needs only its own VLANs.
    fn check_vlan_on_both_ends(
        &self,
        ours: &TunnelEnd,
        theirs: &TunnelEnd,
        vlan: u16,
    ) -> Option<TunnelFault> {
        let here = ours.host_bridge_vlan(vlan);
        let there = theirs.host_bridge_vlan(vlan);
        let has = |end: &TunnelEnd| end.vlan_ids().any(|id| id == vlan);
        let is_used = |place| !self.attachments_in_vlan(place).is_empty();
        let is_needed = is_used(here) && is_used(there);
        let is_lone_trunk = |end: &TunnelEnd| end.record.remotes().count() == 1 && end.is_trunk();
        let matters = is_needed || is_lone_trunk(ours) && is_lone_trunk(theirs);
        // A port is in the default VLAN whether or not anybody has asked for that.
        let is_asked = vlan != DEFAULT_VLAN && (has(ours) || has(theirs));
        if !(matters && is_asked)
            || ours.arrival_vlan_at(theirs, vlan) == Some(there)
            || self.simulate_broadcast(here).contains(&there)
        {
            return None;
        }
        let name = &ours.record.name;
        let far = theirs.label();
        let [own, other] = [ours, theirs].map(|end| format_or_none(end.vlans.as_ref()));
        let what = format!(
            "VLAN {vlan} does not cross tunnel `{name}`: its VLANs are {own}, and those of {far} are {other}"
        );
        let id = VlanId::new(vlan)?;
        let lacking = if has(ours) { theirs } else { ours };
        let host = &lacking.record.host;
        let port = &lacking.record.name;
        // Tagging a VLAN at one end would cut off the peers that expect it untagged.
        let mut both = ours.vlans.iter().chain(&theirs.vlans);
        let hint = match (
            &lacking.record.bridge,
            both.any(|it| it.untagged.contains(id)),
        ) {
            (Some(bridge), false) => format!("on `{host}`: netpipe vlan add {bridge} {port} {id}"),
            _ => "use the same --vlan or --trunk at all ends".into(),
        };
        let fault = TunnelFault::new(what, hint);
        Some(
            fault
                .warning_only_if(!is_needed)
                .unconfirmed_if(true)
                .limited_to_vlan(vlan),
        )
    }

    /// Detects a host that the other end has in its mesh, and that this one does not reach. The peers of Linux's VXLAN
    /// may be meant as spokes that do not meet.
    pub fn check_missing_mesh_peer(
        &self,
        ours: &TunnelEnd,
        theirs: &TunnelEnd,
    ) -> Option<TunnelFault> {
        let is_new =
            |it: &&TunnelEnd| it.record.host != ours.record.host && !ours.has_as_remote(it);
        let members = self.ends.iter().filter(|it| theirs.pairs_with(it));
        let missing = members.filter(is_new).find(|member| {
            let is_cut = |id| {
                Some(
                    !self
                        .simulate_broadcast(ours.host_bridge_vlan(id))
                        .contains(&ours.arrival_vlan_at(member, id)?),
                )
            };
            self.used_vlans(ours)
                .iter()
                .any(|id| is_cut(*id) == Some(true))
        })?;
        Some(missing_peer_fault(ours, missing).warning_only_if(!theirs.record.is_mesh()))
    }

    /// Detects ends with different MTUs. A link accepts four bytes more, the size of a tag.
    pub fn check_mtu_mismatch(&self, ours: &TunnelEnd, theirs: &TunnelEnd) -> Option<TunnelFault> {
        let own = ours.record.mtu;
        let other = theirs.record.mtu;
        let wide = if own > other { ours } else { theirs };
        let mtu = own.min(other);
        let fits = self.max_container_mtu(wide).is_none_or(|it| it <= mtu + 4);
        let name = &ours.record.name;
        let far = theirs.label();
        let what = format!("tunnel `{name}` has the MTU {own}, and {far} has {other}");
        let fault =
            TunnelFault::new(what, mtu_change_hint(&wide.record, mtu)).warning_only_if(fits);
        (own.abs_diff(other) > 4 && !(fits && wide.record.ovs)).then_some(fault)
    }
}

fn format_or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "none".into(), |it| it.to_string())
}

/// Its network, unless that is only named after its bridge.
fn attachment_non_default_network_name(record: &AttachmentRecord) -> Option<&NetworkName> {
    let implied = NetworkName::default_for_link(&record.link, record.access_vlan());
    record.network.as_ref().filter(|name| **name != implied)
}

/// Whether two attachments on different hosts look like members of one network.
pub fn attachments_likely_share_network(one: &AttachmentRecord, two: &AttachmentRecord) -> bool {
    one.vlan == two.vlan
        && if one.network.is_some() && two.network.is_some() {
            one.network == two.network
        } else {
            one.vlan.is_some() || one.link == two.link
        }
}

pub fn format_network_bridge_and_vlan(record: &AttachmentRecord) -> String {
    let name = attachment_non_default_network_name(record).map(|it| format!("network `{it}` on "));
    let vlan = record.access_vlan().map(|id| format!(" in VLAN {id}"));
    let [name, vlan] = [name, vlan].map(Option::unwrap_or_default);
    format!("{name}`{}`{vlan}", record.link)
}

pub fn missing_remote_end_fault(
    ours: &TunnelEnd,
    host: &str,
    bridge: Option<&IfName>,
) -> TunnelFault {
    let name = &ours.record.name;
    let command = format_add_remote_end_command(ours, bridge);
    let what = format!("the store has no other end of tunnel `{name}` on host `{host}`");
    TunnelFault::new(what, format!("on `{host}`: {command}"))
}

pub fn missing_peer_fault(from: &TunnelEnd, to: &TunnelEnd) -> TunnelFault {
    let record = &from.record;
    let label = from.label();
    let peer = &to.record.host;
    let address = to
        .local_address()
        .map_or("ADDRESS".into(), |ip| ip.to_string());
    let what = format!("tunnel {label} does not have host `{peer}`, {address}, as a peer");
    let command = if from.kind_key_and_port() == to.kind_key_and_port()
        && record.encap.kind != TunnelKind::Gre
    {
        format!("netpipe tunnel peer add {} {address}", record.name)
    } else {
        format_add_remote_end_command(to, record.bridge.as_ref()) + " # or with another name"
    };
    TunnelFault::new(what, format!("on `{}`: {command}", record.host))
}

/// The command that makes the other end of a tunnel.
pub fn format_add_remote_end_command(end: &TunnelEnd, bridge: Option<&IfName>) -> String {
    let record = &end.record;
    let TunnelEncapParams { kind, id, port, .. } = record.encap;
    let key = if kind.is_gre() { "--key" } else { "--vni" };
    let port = port.filter(|_| port != kind.default_udp_port());
    let bridge = bridge.or(record.bridge.as_ref());
    let trunk = record.port_vlans().and_then(|it| it.as_trunk());
    let mut words = vec![format!("netpipe tunnel add {kind} {}", record.name)];
    words.extend(match record.encap.remote.filter(IpAddr::is_multicast) {
        Some(group) => Some(format!("--group {group} --dev NIC")),
        None => end.local_address().map(|ip| format!("--remote {ip}")),
    });
    words.extend(id.map(|id| format!("{key} {id}")));
    words.extend(port.map(|port| format!("--port {port}")));
    words.extend(bridge.map(|name| format!("--bridge {name}")));
    words.extend(record.vlan.map(|id| format!("--vlan {id}")));
    words.extend(trunk.map(|trunk| format!("--trunk {trunk}")));
    words.join(" ")
}

/// This is no command, because one that is derived from the record would drop what the record lacks.
fn readd_tunnel_with_option_hint(
    TunnelRecord { host, name, .. }: &TunnelRecord,
    setting: &str,
) -> String {
    format!(
        "on `{host}`: add `{name}` again with {setting} and --exact, and keep its other options, peers and VLANs"
    )
}

/// A tunnel of Open vSwitch has no MTU of its own.
pub fn mtu_change_hint(record: &TunnelRecord, mtu: u32) -> String {
    let host = &record.host;
    let option = format!("--mtu {mtu}");
    if record.ovs {
        format!("on `{host}`: repeat each `attach` command with {option} --exact")
    } else {
        readd_tunnel_with_option_hint(record, &option)
    }
}
