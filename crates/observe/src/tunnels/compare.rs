//! Finds mistakes in a tunnel's configuration by comparing the records of its two ends, for
//! `netpipe status` and `netpipe trace`.
//!
//! Records cannot settle everything, so a fault has two independent flags, `is_risk` and
//! `is_doubtful`. A *segment* is one VLAN of a bridge on one host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::topology::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
use netpipe_base::command;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{
    IfName, NetworkName, TunnelEncapParams, TunnelKind, VLAN_TAG_BYTES, VlanId, VlanSet,
};

/// The maximum number of VLANs to check, beyond those with containers, that only one end of a
/// tunnel carries.
const MAX_ONE_SIDED_VLANS: usize = 8;

/// How strongly the records suggest that a tunnel joins two different networks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// The networks' names differ, or something on the opposite host resembles one of them. The
    /// fault is a warning.
    Weak,
    /// One of the networks exists elsewhere on the opposite host, identified by its name or VLAN.
    Proof,
}

#[derive(Debug, Default, PartialEq)]
pub struct TunnelFault {
    /// The name of the affected tunnel or bridge. It is empty unless `with_subject` has set it.
    pub subject: String,
    /// The remote end's host, if neither a reply nor an ICMP error comes back from it.
    pub lost_host: Option<String>,
    pub detail: String,
    pub hint: String,
    /// Whether the fault is only a risk: it may be intended, or it breaks nothing yet.
    pub is_risk: bool,
    /// The only local VLAN that the fault affects, or `None` if it affects all VLANs.
    pub vlan: Option<u16>,
    /// Whether the fault is unconfirmed, so that a reply through the tunnel disproves it. The fault
    /// was derived from the records, which show neither manual configuration nor NAT.
    pub is_doubtful: bool,
}

impl TunnelFault {
    pub fn new(detail: String, hint: impl Into<String>) -> Self {
        Self { detail, hint: hint.into(), ..Self::default() }
    }

    pub fn with_subject(mut self, subject: &str) -> Self {
        subject.clone_into(&mut self.subject);
        self
    }

    pub fn with_warning_only_flag(self, is_risk: bool) -> Self {
        Self { is_risk, ..self }
    }

    fn with_doubtful_flag(mut self, is_doubtful: bool) -> Self {
        self.is_doubtful = is_doubtful;
        self
    }

    fn doubtful(mut self) -> Self {
        self.is_doubtful = true;
        self
    }

    fn with_affected_vlan(mut self, vlan: u16) -> Self {
        self.vlan = Some(vlan);
        self
    }
}

impl TunnelTopology {
    /// Compares the records of a tunnel's two ends, and returns the configuration mistakes. If the
    /// remote end is missing or has different settings, only that fault is returned. Otherwise the
    /// result lists wrongly connected networks, followed by VLANs that cannot pass the tunnel.
    pub fn find_config_mismatches(
        &self,
        local_end: &TunnelEnd,
        remote_address: IpAddr,
    ) -> Vec<TunnelFault> {
        let Some(remote_end) = self.find_remote_end(local_end, remote_address) else {
            return Vec::from_iter(self.explain_missing_remote_end(local_end, remote_address));
        };
        if local_end.kind_key_and_port() != remote_end.kind_key_and_port() {
            return vec![self.explain_tunnel_encap_mismatch(local_end, remote_end).doubtful()];
        }
        // The remote end does not send to this host. If it sends to an address that no recorded end
        // has, that may be this host's address as seen through NAT.
        if !remote_end.has_as_remote(local_end) {
            let is_unknown = |ip| self.ends_at_address(ip).next().is_none();
            let may_be_nat = remote_end.record.remotes().any(is_unknown);
            return vec![missing_peer_fault(remote_end, local_end).with_doubtful_flag(may_be_nat)];
        }

        // The ends match, so check the VLANs in use, and some of those that only one end carries.
        let mut vlans = &self.used_vlans(local_end) | &self.used_vlans(remote_end);
        let configured_vlans = local_end.vlan_ids().chain(remote_end.vlan_ids());
        let vlans_at_one_end = configured_vlans
            .filter(|id| local_end.carries_vlan(*id) != remote_end.carries_vlan(*id));
        vlans.extend(vlans_at_one_end.take(MAX_ONE_SIDED_VLANS));

        let vlan_ids = || vlans.iter().copied();
        let cross_connected = vlan_ids()
            .filter_map(|id| self.check_cross_connected_networks(local_end, remote_end, id));
        let not_carried =
            vlan_ids().filter_map(|id| self.check_vlan_on_both_ends(local_end, remote_end, id));
        cross_connected.chain(not_carried).collect()
    }

    /// Returns the fault that the host at `remote` has no record of the tunnel's other end. Returns
    /// `None` for a multicast group, or if no other tunnel record identifies that host.
    fn explain_missing_remote_end(
        &self,
        local_end: &TunnelEnd,
        remote: IpAddr,
    ) -> Option<TunnelFault> {
        // A multicast group stands for no particular host.
        if remote.is_multicast() {
            return None;
        }
        // Any other tunnel at that address identifies the host.
        let record = &self.ends_at_address(remote).next()?.record;

        let same_bridge = None;
        let mut fault = missing_remote_end_fault(local_end, &record.host, same_bridge).doubtful();
        // The hint is a command that creates the missing end. Give that end the tunnel's other
        // remotes too.
        let other_remotes = local_end.record.remotes().filter(|ip| *ip != remote);
        fault.hint.extend(other_remotes.map(|ip| format!(" --remote {ip}")));
        Some(fault)
    }

    fn explain_tunnel_encap_mismatch(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
    ) -> TunnelFault {
        let (local_kind, local_key, local_port) = local_end.kind_key_and_port();
        let (remote_kind, remote_key, remote_port) = remote_end.kind_key_and_port();
        let (setting, local_value, remote_value) = if local_kind != remote_kind {
            ("kind", local_kind.to_string(), remote_kind.to_string())
        } else if local_key != remote_key {
            ("key", format_or_none(local_key), format_or_none(remote_key))
        } else {
            ("UDP port", format_or_none(local_port), format_or_none(remote_port))
        };

        let name = &local_end.record.name;
        let remote_label = remote_end.label();
        let detail = format!(
            "tunnel `{name}` has {setting} {local_value}, and {remote_label} has {remote_value}"
        );

        // Never advise changing an end that works with other hosts. If neither end works with
        // another host, decide by host name, so that both hosts advise the same change.
        let has_partner =
            |end: &TunnelEnd| self.ends.iter().any(|other_end| end.pairs_with(other_end));
        let local_works = has_partner(local_end);
        let remote_works = has_partner(remote_end);
        let hint = if local_works && remote_works {
            format!("use the same {setting} on all hosts of both tunnels")
        } else {
            let change_remote =
                local_works || (!remote_works && local_end.record.host > remote_end.record.host);
            let (end_to_change, value) =
                if change_remote { (remote_end, local_value) } else { (local_end, remote_value) };
            format_hint_to_readd_tunnel(&end_to_change.record, &format!("{setting} {value}"))
        };
        TunnelFault::new(detail, hint)
    }

    /// Detects a tunnel that joins two different networks, as happens when tunnel keys are swapped.
    /// Hosts may use different VLANs and bridges for the same network, so a difference alone is no
    /// proof. The fault is certain only if one of the networks also exists elsewhere on the
    /// opposite host, identified by its name or VLAN.
    fn check_cross_connected_networks(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
        vlan: u16,
    ) -> Option<TunnelFault> {
        // Frames of `vlan` start in `local_segment`, and the tunnel delivers them to
        // `remote_segment`. The first container in each segment stands for the network there.
        let local_segment = local_end.host_bridge_vlan(vlan);
        let remote_segment = local_end.arrival_vlan_at(remote_end, vlan)?;
        let local_attachments = self.attachments_in_vlan(local_segment);
        let remote_attachments = self.attachments_in_vlan(remote_segment);
        let local_attachment = *local_attachments.first()?;
        let remote_attachment = *remote_attachments.first()?;
        let shares_network = |a: &&AttachmentRecord| {
            remote_attachments.iter().any(|b| attachments_likely_share_network(a, b))
        };
        // Some containers on both sides appear to be in the same network, so the tunnel joins what
        // it should.
        if local_attachments.iter().any(shares_network) {
            return None;
        }
        let evidence =
            self.find_evidence_of_separate_networks(local_attachment, remote_attachment)?;

        let name = &local_end.record.name;
        let remote_label = remote_end.label();
        let local_network = format_network_bridge_and_vlan(local_attachment);
        let remote_network = format_network_bridge_and_vlan(remote_attachment);
        let detail = format!(
            "tunnel `{name}` joins {local_network} with {remote_network}, because its other end \
             is {remote_label}"
        );
        let hint = "give each network its own key or VNI, the same on all hosts; compare `netpipe \
             tunnel list` on both";
        Some(
            TunnelFault::new(detail, hint)
                .with_warning_only_flag(evidence == Evidence::Weak)
                .with_affected_vlan(vlan),
        )
    }

    /// Returns the strongest evidence that two attachments at the ends of a tunnel are meant to be in
    /// different networks, or `None` if there is none.
    fn find_evidence_of_separate_networks(
        &self,
        local: &AttachmentRecord,
        remote: &AttachmentRecord,
    ) -> Option<Evidence> {
        let mut strongest = None;
        if let Some(local_name) = attachment_non_default_network_name(local)
            && let Some(remote_name) = attachment_non_default_network_name(remote)
            && local_name != remote_name
        {
            strongest = Some(Evidence::Weak);
        }

        for record in &self.attachments {
            let opposite_attachment = if record.owner.host == remote.owner.host {
                local
            } else if record.owner.host == local.owner.host {
                remote
            } else {
                continue;
            };
            if !attachments_likely_share_network(record, opposite_attachment) {
                continue;
            }

            // A matching bridge name alone is weak, because unrelated bridges often have the same
            // name.
            let matches_by_name =
                attachment_non_default_network_name(opposite_attachment).is_some();
            // The same VLAN on the opposite host is proof only if the tunnel leads into a different
            // VLAN there.
            let matches_by_vlan = opposite_attachment.vlan.is_some() && local.vlan != remote.vlan;
            if matches_by_name || matches_by_vlan {
                return Some(Evidence::Proof);
            }
            strongest = Some(Evidence::Weak);
        }
        strongest
    }

    /// Detects a VLAN that one tunnel end carries and the other does not accept. If an end has
    /// several remotes, only VLANs with containers on both hosts are reported, because a host need
    /// not carry the others.
    fn check_vlan_on_both_ends(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
        vlan: u16,
    ) -> Option<TunnelFault> {
        let local_segment = local_end.host_bridge_vlan(vlan);
        let remote_segment = remote_end.host_bridge_vlan(vlan);

        // Ignore the default VLAN, which every port is in without being configured for it. Two
        // trunks that both lack a VLAN may leave it to the fabric or a switch, or have forgotten it.
        let is_listed =
            tunnel_end_lists_vlan(local_end, vlan) || tunnel_end_lists_vlan(remote_end, vlan);
        if vlan == DEFAULT_VLAN
            || !(is_listed || self.is_needed_vlan_omitted_from_trunks(local_end, remote_end, vlan))
        {
            return None;
        }
        // A missing VLAN matters if it has containers on both hosts. On a trunk between just two
        // hosts, an unused one is still worth a warning.
        let is_used = |segment| !self.attachments_in_vlan(segment).is_empty();
        let is_needed = is_used(local_segment) && is_used(remote_segment);
        let is_trunk_between_two_hosts =
            is_trunk_with_one_remote(local_end) && is_trunk_with_one_remote(remote_end);
        if !is_needed && !is_trunk_between_two_hosts {
            return None;
        }

        // The VLAN may get there through this tunnel, or by any other way.
        if local_end.arrival_vlan_at(remote_end, vlan) == Some(remote_segment)
            || self.simulate_broadcast(local_segment).contains(&remote_segment)
        {
            return None;
        }

        let name = &local_end.record.name;
        let remote_label = remote_end.label();
        let [local_vlans, remote_vlans] =
            [local_end, remote_end].map(|end| format_or_none(end.vlans.as_ref()));
        let detail = format!(
            "VLAN {vlan} does not cross tunnel `{name}`: its VLANs are {local_vlans}, and those \
             of {remote_label} are {remote_vlans}"
        );

        let hint = format_hint_to_add_tunnel_vlan(local_end, remote_end, VlanId::new(vlan)?);
        let fault = TunnelFault::new(detail, hint);
        Some(fault.with_warning_only_flag(!is_needed).doubtful().with_affected_vlan(vlan))
    }

    /// Returns whether both ends are trunks, and a named network has containers in `vlan` at both
    /// that nothing else can connect.
    fn is_needed_vlan_omitted_from_trunks(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
        vlan: u16,
    ) -> bool {
        let list_networks = |end: &TunnelEnd| {
            let records = self.attachments_in_vlan(end.host_bridge_vlan(vlan)).into_iter();
            let names = records.filter_map(attachment_non_default_network_name);
            BTreeSet::from_iter(names)
        };
        let has_other_path = |(bridge, vlans): (&IfName, &VlanSet)| {
            Some(bridge) == local_end.record.bridge.as_ref()
                && VlanId::new(vlan).is_some_and(|id| vlans.contains(id))
        };
        local_end.is_trunk()
            && remote_end.is_trunk()
            && !self.vlans_with_other_path.iter().any(has_other_path)
            && !list_networks(local_end).is_disjoint(&list_networks(remote_end))
    }

    /// Detects a third host that the remote end has a tunnel to, but that the local end does not
    /// reach. This is only a warning unless the remote end is part of a full mesh, because the
    /// layout may be an intended hub and spoke.
    pub fn check_missing_mesh_peer(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
    ) -> Option<TunnelFault> {
        // Look for a peer of the remote end, on a third host, that the local end does not send to.
        // That peer counts only if a VLAN in use has no other way to reach it.
        let is_unlisted = |end: &&TunnelEnd| {
            end.record.host != local_end.record.host && !local_end.has_as_remote(end)
        };
        let peers_of_remote_end = self.ends.iter().filter(|end| remote_end.pairs_with(end));
        let missing_peer = peers_of_remote_end
            .filter(is_unlisted)
            .find(|peer| self.is_any_used_vlan_cut_off(local_end, peer))?;
        Some(
            missing_peer_fault(local_end, missing_peer)
                .with_warning_only_flag(!remote_end.record.has_bridge_port_per_remote_host()),
        )
    }

    /// Returns whether some VLAN with containers would arrive at `other_end` through a direct tunnel, but
    /// does not get there now.
    fn is_any_used_vlan_cut_off(&self, local_end: &TunnelEnd, other_end: &TunnelEnd) -> bool {
        for vlan in self.used_vlans(local_end) {
            let Some(arrival) = local_end.arrival_vlan_at(other_end, vlan) else {
                continue;
            };
            if !self.simulate_broadcast(local_end.host_bridge_vlan(vlan)).contains(&arrival) {
                return true;
            }
        }
        false
    }

    /// Detects tunnel ends whose MTUs differ by more than four bytes, the room that a link allows
    /// for a VLAN tag. If the containers' packets fit the smaller MTU, the fault is only a warning.
    /// In that case it is not reported at all if the end with the larger MTU uses Open vSwitch.
    pub fn check_mtu_mismatch(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
    ) -> Option<TunnelFault> {
        let local_mtu = local_end.record.mtu;
        let remote_mtu = remote_end.record.mtu;
        let larger_end = if local_mtu > remote_mtu { local_end } else { remote_end };
        let smaller_mtu = local_mtu.min(remote_mtu);
        let container_packets_fit = self
            .max_container_mtu(larger_end)
            .is_none_or(|container_mtu| container_mtu <= smaller_mtu + VLAN_TAG_BYTES);

        let name = &local_end.record.name;
        let remote_label = remote_end.label();
        let detail =
            format!("tunnel `{name}` has the MTU {local_mtu}, and {remote_label} has {remote_mtu}");
        let fault = TunnelFault::new(detail, mtu_change_hint(&larger_end.record, smaller_mtu))
            .with_warning_only_flag(container_packets_fit);
        let differs_by_more_than_tag = local_mtu.abs_diff(remote_mtu) > VLAN_TAG_BYTES;
        let is_harmless = container_packets_fit && larger_end.record.ovs;
        (differs_by_more_than_tag && !is_harmless).then_some(fault)
    }
}

fn tunnel_end_lists_vlan(end: &TunnelEnd, vlan: u16) -> bool {
    end.vlan_ids().any(|id| id == vlan)
}

fn is_trunk_with_one_remote(end: &TunnelEnd) -> bool {
    end.record.remotes().count() == 1 && end.is_trunk()
}

fn format_hint_to_add_tunnel_vlan(
    local_end: &TunnelEnd,
    remote_end: &TunnelEnd,
    id: VlanId,
) -> String {
    // If both lack it, each host reports its own end.
    let lacking_end =
        if tunnel_end_lists_vlan(local_end, id.get()) { remote_end } else { local_end };
    let host = &lacking_end.record.host;
    let port = &lacking_end.record.name;

    // Suggest `vlan add` only if no end has the VLAN untagged: tagging it at one end would cut off
    // the peers that expect it untagged.
    let mut port_vlans = local_end.vlans.iter().chain(&remote_end.vlans);
    let is_untagged_somewhere = port_vlans.any(|vlans| vlans.untagged.contains(id));
    if let Some(bridge) = &lacking_end.record.bridge
        && !is_untagged_somewhere
    {
        return format!("on `{host}`: {}", command!("netpipe vlan add", bridge, port, id));
    }
    "use the same --vlan or --trunk at all ends".into()
}

fn format_or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "none".into(), |value| value.to_string())
}

/// Returns an attachment's network name, or `None` if the network is merely the default network
/// that is named after the attachment's bridge.
fn attachment_non_default_network_name(record: &AttachmentRecord) -> Option<&NetworkName> {
    let implied = NetworkName::default_network_name_for_link(&record.link, record.access_vlan());
    record.network.as_ref().filter(|name| **name != implied)
}

/// Returns whether two attachments on different hosts appear to be in the same network.
pub fn attachments_likely_share_network(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    // Attachments in different VLANs count as being in different networks. Within one VLAN, the
    // network names decide if both have one. Otherwise a common VLAN ID or bridge name is enough.
    if a.vlan != b.vlan {
        return false;
    }
    if a.network.is_some() && b.network.is_some() {
        return a.network == b.network;
    }
    a.vlan.is_some() || a.link == b.link
}

/// Describes an attachment's network for a message, leaving out a default name and a missing VLAN.
pub fn format_network_bridge_and_vlan(record: &AttachmentRecord) -> String {
    let name = attachment_non_default_network_name(record)
        .map(|network| format!("network `{network}` on "));
    let vlan = record.access_vlan().map(|id| format!(" in VLAN {id}"));
    let [name, vlan] = [name, vlan].map(Option::unwrap_or_default);
    format!("{name}`{}`{vlan}", record.link)
}

/// Builds the fault that `host` has no record of the tunnel's other end. The hint creates that end
/// on `bridge`, or by default on a bridge named like the local one.
pub fn missing_remote_end_fault(
    local_end: &TunnelEnd,
    host: &str,
    bridge: Option<&IfName>,
) -> TunnelFault {
    let name = &local_end.record.name;
    let command = format_add_remote_end_command(local_end, bridge);
    let detail = format!("the store has no other end of tunnel `{name}` on host `{host}`");
    TunnelFault::new(detail, format!("on `{host}`: {command}"))
}

pub fn missing_peer_fault(sender: &TunnelEnd, missing_peer: &TunnelEnd) -> TunnelFault {
    let record = &sender.record;
    let label = sender.label();
    let peer = &missing_peer.record.host;
    let address = missing_peer.local_address().map_or("ADDRESS".into(), |ip| ip.to_string());

    let detail = format!("tunnel {label} does not have host `{peer}`, {address}, as a peer");
    // A peer can be added to an existing tunnel if the settings match, except to a `gre` tunnel.
    // Otherwise the hint creates another tunnel.
    let command = if sender.kind_key_and_port() == missing_peer.kind_key_and_port()
        && record.encap.kind != TunnelKind::Gre
    {
        command!("netpipe tunnel peer add", record.name, address).to_string()
    } else {
        format_add_remote_end_command(missing_peer, record.bridge.as_ref())
            + " # or with another name"
    };
    TunnelFault::new(detail, format!("on `{}`: {command}", record.host))
}

pub fn format_add_remote_end_command(end: &TunnelEnd, bridge: Option<&IfName>) -> String {
    let record = &end.record;
    let TunnelEncapParams { kind, id, port, .. } = record.encap;
    let key = if kind.is_gre() { "--key" } else { "--vni" };
    let non_default_port = if port == kind.default_udp_port() { None } else { port };
    let bridge = bridge.or(record.bridge.as_ref());
    let trunk = record.port_vlans().and_then(|vlans| vlans.as_trunk());

    let add = command!("netpipe tunnel add", kind, record.name);

    // The new end joins the same multicast group, or else sends to the existing end's address.
    let add = match record.encap.remote.filter(IpAddr::is_multicast) {
        Some(group) => command!(..add, "--group", group, "--dev NIC"),
        None => add.option("--remote", end.local_address()),
    };
    add.option(key, id)
        .option("--port", non_default_port)
        .option("--bridge", bridge)
        .option("--vlan", record.vlan)
        .option("--trunk", trunk)
        .into()
}

/// Returns a hint to add a tunnel again with another `setting`. The hint is prose, because a
/// command derived from the record would drop the settings that the record lacks.
fn format_hint_to_readd_tunnel(
    TunnelRecord { host, name, .. }: &TunnelRecord,
    setting: &str,
) -> String {
    format!(
        "on `{host}`: add `{name}` again with {setting} and --exact, and keep its other \
         options, peers and VLANs"
    )
}

/// Returns a hint on how to change a tunnel's MTU. An Open vSwitch tunnel has no MTU setting, so
/// the hint is to change the containers' MTU instead.
pub fn mtu_change_hint(record: &TunnelRecord, mtu: u32) -> String {
    let host = &record.host;
    let option = format!("--mtu {mtu}");
    if record.ovs {
        format!("on `{host}`: repeat each `attach` command with {option} --exact")
    } else {
        format_hint_to_readd_tunnel(record, &option)
    }
}
