//! Compares the records of a tunnel's two ends. An end is the tunnel as one host has recorded it,
//! and a segment is one VLAN of a bridge on one host.

use std::net::IpAddr;

use super::topology::{DEFAULT_VLAN, TunnelEnd, TunnelTopology};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, LinkKind, NetworkName, TunnelEncapParams, TunnelKind, VlanId};

/// The length of an IEEE 802.1Q VLAN tag, in bytes.
const VLAN_TAG_LEN: u32 = 4;

/// A problem with a tunnel, with a hint on how to fix it.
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
        Self {
            detail,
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
    /// Compares the records of a tunnel's two ends, and returns the configuration mistakes. If the
    /// remote end is missing or has different settings, only that fault is returned. Otherwise the
    /// result lists wrongly connected networks, followed by VLANs that cannot pass the tunnel.
    pub fn find_config_mismatches(
        &self,
        local_end: &TunnelEnd,
        remote: IpAddr,
    ) -> Vec<TunnelFault> {
        let Some(remote_end) = self.find_remote_end(local_end, remote) else {
            // No matching remote end is recorded. Do not report that if the remote host uses Open
            // vSwitch and has no Open vSwitch tunnel record, because netpipe 0.4.0 did not record
            // such tunnels.
            let uses_ovs = |host: &str| {
                self.attachments
                    .iter()
                    .any(|record| record.kind == LinkKind::Ovs && record.owner.host == host)
            };
            let Some(record) = self
                .ends_at_address(remote)
                .map(|end| &end.record)
                .find(|record| !remote.is_multicast() && (record.ovs || !uses_ovs(&record.host)))
            else {
                return Vec::new();
            };

            // The records may be incomplete, so a reply through the tunnel disproves this fault.
            let mut fault =
                missing_remote_end_fault(local_end, &record.host, None).unconfirmed_if(true);
            let other_remotes = local_end.record.remotes().filter(|ip| *ip != remote);
            fault
                .hint
                .extend(other_remotes.map(|ip| format!(" --remote {ip}")));
            return vec![fault];
        };

        if local_end.kind_key_and_port() != remote_end.kind_key_and_port() {
            return vec![
                self.explain_mismatch(local_end, remote_end)
                    .unconfirmed_if(true),
            ];
        }
        if !remote_end.has_as_remote(local_end) {
            let is_unknown = |ip| self.ends_at_address(ip).next().is_none();
            let may_be_nat = remote_end.record.remotes().any(is_unknown);
            return vec![missing_peer_fault(remote_end, local_end).unconfirmed_if(may_be_nat)];
        }

        // The ends match, so check the VLANs in use, and up to eight that only one end carries.
        let mut vlans = &self.used_vlans(local_end) | &self.used_vlans(remote_end);
        let listed = local_end.vlan_ids().chain(remote_end.vlan_ids());
        let one_sided =
            listed.filter(|id| local_end.carries_vlan(*id) != remote_end.carries_vlan(*id));
        vlans.extend(one_sided.take(8));

        let vlan_ids = || vlans.iter().copied();
        let cross_connected = vlan_ids()
            .filter_map(|id| self.check_cross_connected_networks(local_end, remote_end, id));
        let not_carried =
            vlan_ids().filter_map(|id| self.check_vlan_on_both_ends(local_end, remote_end, id));
        cross_connected.chain(not_carried).collect()
    }

    /// Builds the fault for two ends that differ in kind, key or UDP port.
    fn explain_mismatch(&self, local_end: &TunnelEnd, remote_end: &TunnelEnd) -> TunnelFault {
        let (setting, local_value, remote_value) = match (
            local_end.kind_key_and_port(),
            remote_end.kind_key_and_port(),
        ) {
            ((a, ..), (b, ..)) if a != b => ("kind", a.to_string(), b.to_string()),
            ((_, a, _), (_, b, _)) if a != b => ("key", format_or_none(a), format_or_none(b)),
            ((.., a), (.., b)) => ("UDP port", format_or_none(a), format_or_none(b)),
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
        let keep_local = has_partner(local_end)
            || !has_partner(remote_end) && local_end.record.host > remote_end.record.host;
        let hint = match (keep_local, has_partner(remote_end)) {
            (false, _) => readd_tunnel_with_option_hint(
                &local_end.record,
                &format!("{setting} {remote_value}"),
            ),
            (true, false) => readd_tunnel_with_option_hint(
                &remote_end.record,
                &format!("{setting} {local_value}"),
            ),
            (true, true) => format!("use the same {setting} on all hosts of both tunnels"),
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
        let local_segment = local_end.host_bridge_vlan(vlan);
        let remote_segment = local_end.arrival_vlan_at(remote_end, vlan)?;
        let local_attachments = self.attachments_in_vlan(local_segment);
        let remote_attachments = self.attachments_in_vlan(remote_segment);
        let local = *local_attachments.first()?;
        let remote = *remote_attachments.first()?;
        if local_attachments.iter().any(|a| {
            remote_attachments
                .iter()
                .any(|b| attachments_likely_share_network(a, b))
        }) {
            return None;
        }

        // Look for each end's network on the opposite host. A match yields `true` if it proves the
        // fault. A matching bridge name alone yields `false`, because unrelated bridges often have
        // the same name.
        let evidence = self.attachments.iter().filter_map(|record| {
            let pairs = [(remote_segment.0, local), (local_segment.0, remote)];
            let (_, counterpart) = pairs.into_iter().find(|pair| pair.0 == record.owner.host)?;
            attachments_likely_share_network(record, counterpart).then(|| {
                attachment_non_default_network_name(counterpart).is_some()
                    || counterpart.vlan.is_some() && local.vlan != remote.vlan
            })
        });
        let names = attachment_non_default_network_name(local)
            .zip(attachment_non_default_network_name(remote));
        let names_differ = names.is_some_and(|(local_name, remote_name)| local_name != remote_name);
        let is_certain = evidence.max().or(names_differ.then_some(false))?;

        let name = &local_end.record.name;
        let remote_label = remote_end.label();
        let local_network = format_network_bridge_and_vlan(local);
        let remote_network = format_network_bridge_and_vlan(remote);
        let detail = format!(
            "tunnel `{name}` joins {local_network} with {remote_network}, because its other end \
             is {remote_label}"
        );
        let hint = "give each network its own key or VNI, the same on all hosts; compare `netpipe \
             tunnel list` on both";
        Some(
            TunnelFault::new(detail, hint)
                .warning_only_if(!is_certain)
                .limited_to_vlan(vlan),
        )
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
        let has_vlan = |end: &TunnelEnd| end.vlan_ids().any(|id| id == vlan);
        let is_used = |segment| !self.attachments_in_vlan(segment).is_empty();
        let is_needed = is_used(local_segment) && is_used(remote_segment);
        let is_lone_trunk = |end: &TunnelEnd| end.record.remotes().count() == 1 && end.is_trunk();
        let matters = is_needed || is_lone_trunk(local_end) && is_lone_trunk(remote_end);
        // Ignore the default VLAN, which every port is in without being configured for it.
        let is_configured = vlan != DEFAULT_VLAN && (has_vlan(local_end) || has_vlan(remote_end));
        if !(matters && is_configured)
            || local_end.arrival_vlan_at(remote_end, vlan) == Some(remote_segment)
            || self
                .simulate_broadcast(local_segment)
                .contains(&remote_segment)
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

        let id = VlanId::new(vlan)?;
        let lacking_end = if has_vlan(local_end) {
            remote_end
        } else {
            local_end
        };
        let host = &lacking_end.record.host;
        let port = &lacking_end.record.name;
        // Suggest `vlan add` only if no end has the VLAN untagged: tagging it at one end would cut
        // off the peers that expect it untagged.
        let mut port_vlans = local_end.vlans.iter().chain(&remote_end.vlans);
        let hint = match (
            &lacking_end.record.bridge,
            port_vlans.any(|vlans| vlans.untagged.contains(id)),
        ) {
            (Some(bridge), false) => format!("on `{host}`: netpipe vlan add {bridge} {port} {id}"),
            _ => "use the same --vlan or --trunk at all ends".into(),
        };
        let fault = TunnelFault::new(detail, hint);
        Some(
            fault
                .warning_only_if(!is_needed)
                .unconfirmed_if(true)
                .limited_to_vlan(vlan),
        )
    }

    /// Detects a third host that the remote end has a tunnel to, but that the local end does not
    /// reach. This is only a warning unless the remote end is part of a full mesh, because the
    /// layout may be an intended hub and spoke.
    pub fn check_missing_mesh_peer(
        &self,
        local_end: &TunnelEnd,
        remote_end: &TunnelEnd,
    ) -> Option<TunnelFault> {
        let is_unlisted = |end: &&TunnelEnd| {
            end.record.host != local_end.record.host && !local_end.has_as_remote(end)
        };
        let members = self.ends.iter().filter(|end| remote_end.pairs_with(end));
        let missing = members.filter(is_unlisted).find(|member| {
            let is_cut = |id| {
                Some(
                    !self
                        .simulate_broadcast(local_end.host_bridge_vlan(id))
                        .contains(&local_end.arrival_vlan_at(member, id)?),
                )
            };
            self.used_vlans(local_end)
                .iter()
                .any(|id| is_cut(*id) == Some(true))
        })?;
        Some(missing_peer_fault(local_end, missing).warning_only_if(!remote_end.record.is_mesh()))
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
        let larger_end = if local_mtu > remote_mtu {
            local_end
        } else {
            remote_end
        };
        let mtu = local_mtu.min(remote_mtu);
        let fits = self
            .max_container_mtu(larger_end)
            .is_none_or(|container_mtu| container_mtu <= mtu + VLAN_TAG_LEN);

        let name = &local_end.record.name;
        let remote_label = remote_end.label();
        let detail =
            format!("tunnel `{name}` has the MTU {local_mtu}, and {remote_label} has {remote_mtu}");
        let fault = TunnelFault::new(detail, mtu_change_hint(&larger_end.record, mtu))
            .warning_only_if(fits);
        let differs_by_more_than_tag = local_mtu.abs_diff(remote_mtu) > VLAN_TAG_LEN;
        let is_harmless = fits && larger_end.record.ovs;
        (differs_by_more_than_tag && !is_harmless).then_some(fault)
    }
}

fn format_or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "none".into(), |value| value.to_string())
}

/// Returns an attachment's network name, or `None` if the network is merely the default network
/// that is named after the attachment's bridge.
fn attachment_non_default_network_name(record: &AttachmentRecord) -> Option<&NetworkName> {
    let implied = NetworkName::default_for_link(&record.link, record.access_vlan());
    record.network.as_ref().filter(|name| **name != implied)
}

/// Returns whether two attachments on different hosts appear to be in the same network.
pub fn attachments_likely_share_network(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    if a.vlan != b.vlan {
        return false;
    }
    if a.network.is_some() && b.network.is_some() {
        return a.network == b.network;
    }
    a.vlan.is_some() || a.link == b.link
}

pub fn format_network_bridge_and_vlan(record: &AttachmentRecord) -> String {
    let name = attachment_non_default_network_name(record)
        .map(|network| format!("network `{network}` on "));
    let vlan = record.access_vlan().map(|id| format!(" in VLAN {id}"));
    let [name, vlan] = [name, vlan].map(Option::unwrap_or_default);
    format!("{name}`{}`{vlan}", record.link)
}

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

/// Builds the fault that the end `from` does not list the host of `to` as a peer.
pub fn missing_peer_fault(from: &TunnelEnd, to: &TunnelEnd) -> TunnelFault {
    let record = &from.record;
    let label = from.label();
    let peer = &to.record.host;
    let address = to
        .local_address()
        .map_or("ADDRESS".into(), |ip| ip.to_string());

    let detail = format!("tunnel {label} does not have host `{peer}`, {address}, as a peer");
    let command = if from.kind_key_and_port() == to.kind_key_and_port()
        && record.encap.kind != TunnelKind::Gre
    {
        format!("netpipe tunnel peer add {} {address}", record.name)
    } else {
        format_add_remote_end_command(to, record.bridge.as_ref()) + " # or with another name"
    };
    TunnelFault::new(detail, format!("on `{}`: {command}", record.host))
}

/// Returns the command that creates the remote end of a tunnel.
pub fn format_add_remote_end_command(end: &TunnelEnd, bridge: Option<&IfName>) -> String {
    let record = &end.record;
    let TunnelEncapParams { kind, id, port, .. } = record.encap;
    let key = if kind.is_gre() { "--key" } else { "--vni" };
    let port = if port == kind.default_udp_port() {
        None
    } else {
        port
    };
    let bridge = bridge.or(record.bridge.as_ref());
    let trunk = record.port_vlans().and_then(|vlans| vlans.as_trunk());

    let mut args = vec![format!("netpipe tunnel add {kind} {}", record.name)];
    if let Some(group) = record.encap.remote.filter(IpAddr::is_multicast) {
        args.push(format!("--group {group} --dev NIC"));
    } else if let Some(ip) = end.local_address() {
        args.push(format!("--remote {ip}"));
    }

    let optional_args = [
        id.map(|id| format!("{key} {id}")),
        port.map(|port| format!("--port {port}")),
        bridge.map(|name| format!("--bridge {name}")),
        record.vlan.map(|id| format!("--vlan {id}")),
        trunk.map(|trunk| format!("--trunk {trunk}")),
    ];
    args.extend(optional_args.into_iter().flatten());
    args.join(" ")
}

/// Returns a hint to add a tunnel again with another `setting`. The hint is prose, because a
/// command derived from the record would drop the settings that the record lacks.
fn readd_tunnel_with_option_hint(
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
        readd_tunnel_with_option_hint(record, &option)
    }
}
