//! Turns an attach request into a complete record and a list of kernel changes, before anything is
//! reserved or changed.
//!
//! `AttachmentDraft::new` fills in what the request leaves unsaid, such as the names and the MTU.
//! `AttachmentDraft::choose_addresses_and_plan` then settles the addresses and derives the steps.

use std::rc::Rc;

pub use super::host_snapshot::{HostSnapshot, ResolvedAttachPoint};

use super::addresses::{check_gateways_and_mtu, choose_and_validate_ips, outside_subnet_warnings};
use super::compare::AttachRequestDiff;
use super::link_checks::{reject_isolation_on_mesh, validate_link_options};
use super::managed_network::NetworkDefaultRouteMode;
use super::record_fields::{
    build_initial_attachment_record, choose_ifname_and_build_attachment_id,
    copy_record_with_new_settings, fill_default_dhcp_hostname_and_mac,
    fill_host_ids_and_host_ifname, fill_mtus, fill_target_and_origin,
    snapshot_nic_if_moved_to_target,
};
use super::{facts, gateway, host_target, managed_network};
use crate::access::labels;
use crate::link::{displaced_config, mtu, nic, steps, veth};
use crate::multihomed;
use crate::services::{health, service_labels};
use netpipe_base::Result;
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::{Context, RequestOrigin};
use netpipe_host::bridge::host_paths::host_vlans;
use netpipe_host::bridge::mtu_limits;
use netpipe_lookup::ResolvedTarget;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_lookup::network_manager;
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{Step, default_routes};
use netpipe_registry::inherited_settings::SettingsInheritanceRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{AttachRequest, NetworkName, NetworkSpec};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_tenants::{access, services};

/// A new attachment before its addresses are chosen.
pub struct AttachmentDraft {
    pub record: AttachmentRecord,
    pub attach_point: AttachPoint,
    /// The firewall rules that the attachment adds to let its bridge's traffic pass.
    rules: Vec<BridgeAcceptRule>,
    /// The registered network that the attachment joins, if any.
    network_spec: Option<NetworkSpec>,
    registered_networks: Rc<NamedNetworkSpecs>,
    /// Whether the network's default routes get a higher metric, so that another interface's
    /// default route takes precedence.
    needs_backup_metric: bool,
    /// The target's other attachments if this attachment is a service backend; empty otherwise.
    other_attachments: Vec<AttachmentRecord>,
}

/// A planned attachment, ready to be reserved and created.
pub struct PlannedAttachment {
    pub record: AttachmentRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

impl AttachmentDraft {
    /// Drafts the record for a request, given the target's `existing_records`. Chooses names, but
    /// reserves nothing.
    pub fn new(
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
        existing_records: &[AttachmentRecord],
        resolved_attach_point: ResolvedAttachPoint,
        host_snapshot: &HostSnapshot,
    ) -> Result<Self> {
        let ResolvedAttachPoint { mut attach_point, rules, mtu_limits } = resolved_attach_point;
        let owner =
            choose_ifname_and_build_attachment_id(ctx, open_target, request, existing_records)?;
        let subinterface = validate_link_options(request, &attach_point)?;
        reject_isolation_on_mesh(ctx, request)?;

        let original_nic =
            snapshot_nic_if_moved_to_target(ctx, open_target, request, &attach_point, &owner)?;
        let peer = match request.peer {
            Some(_) => Some(veth::build_peer_end_record(ctx, open_target, &owner, request)?),
            None => None,
        };
        let netns_cookie = open_target.netns_state.cookie;
        let mut record = build_initial_attachment_record(
            request,
            owner,
            netns_cookie,
            &attach_point,
            subinterface,
            peer,
            &host_snapshot.networks,
        )?;

        copy_network_settings_into_record(request, host_snapshot, &mut record)?;
        fill_mtus(&mtu_limits, request, &mut record)?;
        fill_target_and_origin(ctx, open_target.resolved_target, request, &mut record);
        fill_host_ids_and_host_ifname(ctx, open_target, request, &attach_point, &mut record)?;
        record.original_nic_state = original_nic.map(Box::new);
        record.rules.clone_from(&rules);
        fill_default_dhcp_hostname_and_mac(ctx, open_target.resolved_target, request, &mut record)?;

        nic::validate_parent_and_load_shim(
            ctx,
            &mut open_target.host_netlink,
            &mut attach_point,
            &record,
        )?;
        health::set_initial_backend_health(ctx, open_target.resolved_target, &mut record);

        let mut draft = Self::from_record(
            ctx,
            open_target,
            request,
            record,
            existing_records,
            attach_point,
            host_snapshot,
        )?;
        draft.rules = rules;
        Ok(draft)
    }

    /// Drafts the new record, including addresses, for an attachment whose link is kept while its
    /// settings are replaced by the request's. `others` are the target's other attachments.
    pub(super) fn for_in_place_change(
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
        previous: &AttachmentRecord,
        others: &[AttachmentRecord],
        attach_point: AttachPoint,
        host_snapshot: &HostSnapshot,
    ) -> Result<Self> {
        validate_link_options(request, &attach_point)?;

        let mut record = copy_record_with_new_settings(request, previous);
        copy_network_settings_into_record(request, host_snapshot, &mut record)?;
        if request.mtu.is_none() {
            record.mtu = facts::find_default_mtu(ctx, previous)?;
        }
        // A new MTU ends any lowering by a tunnel, and must suit the bridge or the parent NIC.
        let has_new_request = request.mtu.is_some_and(|mtu| previous.asked_mtu != Some(mtu.0));
        if has_new_request || record.mtu != previous.mtu {
            record.asked_mtu = None;
        }
        if record.last_inherited_network_mtu().or(previous.last_inherited_network_mtu()).is_some() {
            mtu::set_record_mtus_from_network_mtu(ctx, &mut record);
        }
        if record.mtu != previous.mtu {
            if record.kind.is_kind_with_veth_end_on_host() {
                let host = &mut open_target.host_netlink;
                let limits = mtu_limits::read_for_new_link(ctx, host, &attach_point)?;
                fill_mtus(&limits, request, &mut record)?;
            }
            if let AttachPoint::OnNic(nic) = &attach_point {
                nic::check_nic_type_state_and_mtu(nic, record.mtu)?;
            }
        }
        // A container that is a backend already keeps its current health status.
        if previous.backend.is_none() {
            health::set_initial_backend_health(ctx, open_target.resolved_target, &mut record);
        }

        // Set `replaces` only while the addresses are chosen, so that the current ones can be
        // reused.
        record.replaces = Some(Box::new(previous.clone()));
        let mut draft = Self::from_record(
            ctx,
            open_target,
            request,
            record,
            others,
            attach_point,
            host_snapshot,
        )?;

        // The link keeps its router port, and its priority among the target's default routes.
        draft.record.router_port.clone_from(&previous.router_port);
        // If the link's default route had no metric, it was the preferred route, so do not make it
        // a backup now.
        let had_unweighted_default_route =
            previous.metric.is_none() && !previous.gateways.is_empty();
        if had_unweighted_default_route {
            draft.needs_backup_metric = false;
        }

        draft.choose_addresses(ctx, open_target, request)?;
        draft.record.replaces = None;

        crate::iproute::drop_edits_of_changed_settings(previous, &mut draft.record);
        if matches!(ctx.origin, RequestOrigin::Typed(_)) {
            let edits = &mut draft.record.iproute_edits;
            crate::iproute::drop_edits_of_requested_routes(request, edits);
        }

        // Check the settings that depend on the addresses. If the target is the host itself, new
        // subnets must also not clash with its routes.
        check_gateways_and_mtu(&draft.record)?;
        if previous.is_host_target() && draft.record.addresses != previous.addresses {
            host_target::check_subnets_against_host_routes(ctx, &draft.record)?;
        }
        Ok(draft)
    }

    pub(super) fn in_place_change_warnings(&self, previous: &AttachmentRecord) -> Vec<String> {
        let mut added = self.record.addresses.clone();
        added.retain(|address| !previous.addresses.contains(address));
        let mut warnings = outside_subnet_warnings(self.network_name_and_spec(), &added);
        if self.record.mtu != previous.mtu && self.record.own_mtu == Some(true) {
            warnings.extend(self.link_warnings());
        }
        warnings
    }

    /// Builds a draft without firewall rules. Adds the settings inherited from the network to the
    /// record, and checks that the network allows this attachment.
    fn from_record(
        ctx: &Context,
        open_target: &OpenTarget<'_>,
        request: &AttachRequest,
        mut record: AttachmentRecord,
        records: &[AttachmentRecord],
        attach_point: AttachPoint,
        host_snapshot: &HostSnapshot,
    ) -> Result<Self> {
        let network = host_snapshot.network_by_name(record.network.as_ref())?;
        apply_required_port_security(ctx, network.as_ref(), host_snapshot, &mut record)?;
        fill_tenant_and_access_lists(
            ctx,
            open_target.resolved_target,
            network.as_ref(),
            &mut record,
        )?;
        check_network_allows_attachment(ctx, network.as_ref(), &record, records)?;

        Ok(Self {
            needs_backup_metric: needs_backup_route_metric(ctx, request, records, network.as_ref()),
            other_attachments: if record.backend.is_some() { records.to_vec() } else { Vec::new() },
            network_spec: network,
            registered_networks: Rc::clone(&host_snapshot.networks),
            record,
            attach_point,
            rules: Vec::new(),
        })
    }

    /// The last phase before the reservation.
    pub fn choose_addresses_and_plan(
        mut self,
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
    ) -> Result<PlannedAttachment> {
        netpipe_host::ownership::save_link_owners_or_reject_if_awaited(ctx, &self.attach_point)?;
        let mut warnings = self.link_warnings();
        self.choose_addresses(ctx, open_target, request)?;
        if self.record.is_host_target() {
            warnings.extend(host_target::check_subnets_against_host_routes(ctx, &self.record)?);
        }
        let network = self.network_name_and_spec();
        warnings.extend(outside_subnet_warnings(network, &self.record.addresses));

        let mut steps = self.plan_steps(open_target)?;
        host_vlans::insert_host_vlan_steps_before_filtering(ctx, &mut steps)?;
        warnings.extend(host_vlans::describe_ports_losing_tags(ctx, &steps)?);
        warnings.extend(replaced_default_route_warning(&self.record, &steps));
        Ok(PlannedAttachment { record: self.record, steps, warnings })
    }

    fn network_name_and_spec(&self) -> Option<(&NetworkName, &NetworkSpec)> {
        self.record.network.as_ref().zip(self.network_spec.as_ref())
    }

    /// Returns the name (or name pattern) and kind of each new host link that a network manager
    /// might take over.
    ///
    /// The list has links only if the attachment creates a bridge, a VLAN interface or a shim, or
    /// attaches the host itself. For other attachments it is empty, which skips the slow check for
    /// network managers.
    fn host_links_to_create(&self) -> Vec<(&str, &str)> {
        match &self.attach_point {
            // A bridge that does not exist yet is created together with the first veth pair.
            AttachPoint::Bridge(RequestedBridge::Missing(name)) => {
                vec![(name.as_str(), "bridge"), network_manager::VETH_LINK_PATTERN]
            }
            AttachPoint::OnNic(nic) => {
                let mut new_links = Vec::new();
                for vlan in &nic.vlans {
                    if vlan.existing_link.is_none() {
                        new_links.push((vlan.name.as_str(), "vlan"));
                    }
                }
                if let Some(shim) = &nic.shim
                    && shim.existing_link.is_none()
                {
                    new_links.push(network_manager::SHIM_LINK_PATTERN);
                }
                new_links
            }
            _ if self.record.is_host_target() => vec![network_manager::VETH_LINK_PATTERN],
            _ => Vec::new(),
        }
    }

    fn link_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let AttachPoint::OnNic(nic) = &self.attach_point {
            warnings.extend(nic::link_down_warning(nic));
        }
        warnings.extend(
            network_manager::advice_for_catch_all_network_file(&self.host_links_to_create())
                .map(|advice| advice.to_string()),
        );

        let is_requested = self.record.own_mtu == Some(true);
        let network_mtu = self.record.last_inherited_network_mtu();
        if let Some(mtu) = network_mtu.filter(|mtu| !is_requested && *mtu > self.record.mtu) {
            warnings.push(format!(
                "the MTU of `{}` is {} instead of its network's {mtu}, because `{}` carries no more",
                self.record.owner.ifname, self.record.mtu, self.record.link
            ));
        } else if let Some(requested) = self.record.asked_mtu.filter(|_| is_requested) {
            warnings.push(format!(
                "the MTU of `{}` is {} instead of {requested}, because a tunnel of `{}` carries no more",
                self.record.owner.ifname, self.record.mtu, self.record.link
            ));
        } else if let AttachPoint::Bridge(RequestedBridge::Existing(bridge)) = &self.attach_point
            && is_requested
            && network_mtu != Some(self.record.mtu)
            && bridge.mtu != self.record.mtu
        {
            warnings.push(format!(
                "the MTU of `{}` is {}, but that of its bridge `{}` is {}: large frames may be \
                 lost",
                self.record.owner.ifname, self.record.mtu, bridge.name, bridge.mtu
            ));
        }
        warnings
    }

    /// Fills in the record's addresses, routes and gateways. `auto` addresses are chosen but not
    /// yet reserved.
    fn choose_addresses(
        &mut self,
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
    ) -> Result<()> {
        let record = &self.record;
        let attach_point = &self.attach_point;
        let networks = &self.registered_networks;
        let static_ips = request.static_addresses().map(|address| address.ip);
        let missing = AttachRequestDiff {
            addresses: static_ips.collect(),
            needs_auto_address: request.wants_auto_address(),
            ..AttachRequestDiff::default()
        };
        self.record.addresses = choose_and_validate_ips(
            ctx,
            open_target,
            request,
            &missing,
            record,
            attach_point,
            networks,
        )?;

        // `auto` comes last above, but a kept address may be the link's primary one.
        if let Some(previous) = &self.record.replaces
            && request.wants_auto_address()
        {
            let was_there = |ip: &_| previous.addresses.iter().position(|old| old == ip);
            let addresses = &mut self.record.addresses;
            if previous.addresses.iter().all(|old| addresses.contains(old)) {
                addresses.sort_by_key(|ip| was_there(ip).unwrap_or(usize::MAX));
            }
        }

        let default_route = if request.engine_sets_routes {
            NetworkDefaultRouteMode::Omit
        } else {
            NetworkDefaultRouteMode::Add
        };
        managed_network::fill_routes_and_check_ports(
            &mut self.record,
            self.network_spec.as_ref(),
            default_route,
        )?;

        if let Some(network) = &self.network_spec
            && self.record.backend.is_some()
        {
            let addresses =
                service_labels::list_service_addresses(ctx, network, &request.services)?;
            multihomed::add_service_routes_to_record(
                &mut self.record,
                network,
                &addresses,
                &self.other_attachments,
            );
        }

        let gateways = gateway::find_missing_default_route_gateways(
            &mut open_target.host_netlink,
            &self.record,
            &self.attach_point,
        )?;
        self.record.gateways.extend(gateways);
        if self.needs_backup_metric && !self.record.gateways.is_empty() {
            self.record.metric.get_or_insert(multihomed::BACKUP_DEFAULT_ROUTE_METRIC);
        }
        Ok(())
    }

    /// Plans the steps. Saves in the record the routes and sysctl values that the steps will
    /// replace, so that a detach can restore them.
    fn plan_steps(&mut self, open_target: &OpenTarget<'_>) -> Result<Vec<Step>> {
        check_gateways_and_mtu(&self.record)?;
        policy_routing_step::reject_route_held_by_other_link(
            &self.record,
            &open_target.netns_state,
        )?;

        let defaults = default_routes::list_requested_default_next_hops(&self.record);
        let peer_end = open_target.peer.as_ref().map(OpenVethPeerTarget::as_peer_end);
        let steps = steps::plan_attachment(
            &self.record,
            &defaults,
            &self.attach_point,
            &self.rules,
            &open_target.netns_state,
            peer_end,
        )?;

        self.record.saved =
            displaced_config::collect_settings_overwritten_by_steps(&self.record, &steps);
        if let Some(peer) = &mut self.record.peer {
            peer.saved = displaced_config::original_peer_sysctls_from_steps(peer, &steps);
        }
        Ok(steps)
    }
}

fn apply_required_port_security(
    ctx: &Context,
    network: Option<&NetworkSpec>,
    host_snapshot: &HostSnapshot,
    record: &mut AttachmentRecord,
) -> Result<()> {
    let network_specs = host_snapshot.networks.iter().map(|(_, spec)| spec);
    if managed_network::requires_port_security(ctx, record, network, network_specs) {
        // An explicit choice on the attachment, on or off, is kept.
        record.port_security.get_or_insert(true);
    }
    if record.has_port_security() {
        record.to_link_config().check_port_security(Some(record.kind))?;
    }
    Ok(())
}

/// Copies the network's settings into the record, before its MTU is chosen from them.
fn copy_network_settings_into_record(
    request: &AttachRequest,
    host_snapshot: &HostSnapshot,
    record: &mut AttachmentRecord,
) -> Result<()> {
    let network = host_snapshot.network_by_name(record.network.as_ref())?;
    record.inherited = network.map(|spec| SettingsInheritanceRecord::new(request, &spec).into());
    Ok(())
}

fn fill_tenant_and_access_lists(
    ctx: &Context,
    target: &ResolvedTarget,
    network: Option<&NetworkSpec>,
    record: &mut AttachmentRecord,
) -> Result<()> {
    managed_network::fill_tenant_and_router_port(record, network)?;

    let lists =
        labels::merge_option_and_label_access_lists(ctx, target, record.own_access_lists())?;
    record.set_own_access_lists(record.filter_enforceable_access_lists(lists, network));
    Ok(())
}

/// `others` are the target's other attachments.
fn check_network_allows_attachment(
    ctx: &Context,
    network: Option<&NetworkSpec>,
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> Result<()> {
    let name_and_spec = record.network.as_ref().zip(network);
    if record.is_host_target() {
        if let Some((name, spec)) = name_and_spec {
            host_target::reject_layer2_network(name, spec)?;
        }
        host_target::reject_second_tenant_link(record, others)?;
    }

    let lists = record.own_access_lists();
    if !lists.is_empty() {
        let link = record.to_link_config();
        access::validate::validate_access_lists(ctx, &lists, &link, name_and_spec)?;
    }
    services::allocate::check_network_allows_backends(&record.service_names(), name_and_spec)?;
    Ok(())
}

fn needs_backup_route_metric(
    ctx: &Context,
    request: &AttachRequest,
    records: &[AttachmentRecord],
    network: Option<&NetworkSpec>,
) -> bool {
    // A backup metric is possible only if the network gives a default route, and not for a link
    // that is left on the host for an engine to move.
    network.is_some_and(NetworkSpec::gives_default_route)
        && !ctx.origin.is_link_left_on_host_for_engine()
        && multihomed::needs_backup_route_metric(request, records)
}

fn replaced_default_route_warning(record: &AttachmentRecord, steps: &[Step]) -> Option<String> {
    let metric = record.metric?;
    steps.iter().find_map(|step| match step {
        Step::DelRoute(displaced) => Some(format!(
            "its default route replaces `{} dev {}`, which has the metric {metric} too: pass \
             another --metric to have both",
            displaced.route, displaced.dev
        )),
        _ => None,
    })
}
