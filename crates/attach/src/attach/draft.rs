//! Builds the record and the plan of a new attachment, before anything is reserved.

use std::rc::Rc;

pub use super::host_snapshot::{AttachPointAndMissingRules, HostLinksAndNetworks};

use super::addresses::{check_gateways_and_mtu, choose_and_validate_ips, outside_subnet_warnings};
use super::compare::AttachRequestDiff;
use super::link_checks::{
    check_ifname_free, reject_ifname_taken_by_veth_peer, reject_isolation_on_mesh,
    validate_link_options,
};
use super::{gateway, host_target, managed_network, omitted_options};
use crate::access::labels;
use crate::link::{displaced_config, names, nic, physical_nic, steps, veth};
use crate::multihomed;
use crate::services::{health, service_labels};
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::{OpenTarget, OpenVethPeerTarget};
use netpipe_context::{Context, RequestOrigin, links};
use netpipe_host::bridge::{linux_bridge, vlan_filtering};
use netpipe_host::network_manager;
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::step::policy_routing_step;
use netpipe_plan::{Step, default_routes, link_kind};
use netpipe_registry::inherited_settings::InheritedAndOwnSettings;
use netpipe_registry::lease::{DhcpConfigAndLeases, LeaseKind};
use netpipe_registry::link_ends::{OriginalNicState, VethPeerRecord};
use netpipe_registry::nic_link::MacvlanOrIpvlanRecord;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{
    AttachRequest, IPV6_MIN_MTU, IfName, LinkKind, Mac, NetworkSpec, NicSubinterfaceMode,
};
use netpipe_sys::firewall::BridgeAcceptRule;
use netpipe_tenants::ipam::network;
use netpipe_tenants::{access, services};

/// A new attachment's interface name: the requested one, or the first free one.
pub fn choose_ifname(
    request: &AttachRequest,
    resolved_target: &ResolvedTarget,
    netns_state: &NetnsSnapshot,
    records: &[AttachmentRecord],
    veths: &[(IfName, AttachmentId)],
) -> IfName {
    let own = records.iter().map(|record| &record.owner.ifname);
    let taken: Vec<IfName> = own
        .chain(veths.iter().map(|(name, _)| name))
        .cloned()
        .collect();
    let chosen = || netns_state.first_free_ifname(resolved_target, &taken);
    request.ifname.clone().unwrap_or_else(chosen)
}

/// A new attachment before its addresses are chosen.
pub struct AttachmentDraft {
    pub record: AttachmentRecord,
    pub attach_point: AttachPoint,
    rules: Vec<BridgeAcceptRule>,
    network: Option<NetworkSpec>,
    networks: Rc<NamedNetworkSpecs>,
    /// Whether the network's default routes get a higher metric than those of another interface.
    yields: bool,
    /// The other attachments of a backend's target.
    others: Vec<AttachmentRecord>,
}

/// The owner of the new attachment, if its interface name is free.
fn choose_free_container_ifname_as_id(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Result<AttachmentId> {
    let ifname = choose_ifname(
        request,
        open_target.place,
        &open_target.inside,
        records,
        &open_target.veths,
    );
    let owner = ctx.attachment_id(&open_target.place.target, &ifname);
    reject_ifname_taken_by_veth_peer(open_target, &owner)?;
    check_ifname_free(open_target, &ifname)?;
    Ok(owner)
}

/// A bridge falls to the MTU of its narrowest port, and below 1280 the kernel deletes its IPv6 addresses
/// (`addrconf_notify` in net/ipv6/addrconf.c).
fn find_mtu_floor_for_bridge_ipv6(
    open_target: &mut OpenTarget<'_>,
    attach_point: &AttachPoint,
    mtu: u32,
) -> Result<Option<u32>> {
    if mtu < IPV6_MIN_MTU
        && let AttachPoint::Bridge(ExistingOrMissingBridge::Existing(bridge)) = attach_point
    {
        let addresses = linux_bridge::global_addresses_of_link(
            &links::list_addresses(&mut open_target.host)?,
            bridge.index,
        );
        return Ok(addresses
            .iter()
            .any(|it| it.ip.is_ipv6())
            .then_some(IPV6_MIN_MTU));
    }
    Ok(None)
}

/// On a bridge that [`find_mtu_floor_for_bridge_ipv6`] holds at 1280, a new IPv4 attachment inherits the MTU of the
/// narrowest container, which would drop its larger frames.
fn inherit_lowest_neighbour_mtu(
    ctx: &Context,
    request: &AttachRequest,
    record: &mut AttachmentRecord,
) -> Result<()> {
    if request.mtu.is_none()
        && record.mtu == IPV6_MIN_MTU
        && request.static_addresses().all(|it| it.ip.is_ipv4())
    {
        let neighbours = ctx.registry()?.attachments_on_link(&record.link)?;
        let narrow = neighbours
            .iter()
            .filter(|it| it.owner != record.owner && it.least_port_mtu.is_some());
        record.mtu = narrow.map(|it| it.mtu).fold(record.mtu, u32::min);
    }
    Ok(())
}

impl AttachmentDraft {
    /// Drafts the record for a request in a target that has `records`. Chooses names, and reserves
    /// nothing.
    pub fn new(
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
        records: &[AttachmentRecord],
        segment: AttachPointAndMissingRules,
        host_snapshot: &HostLinksAndNetworks,
    ) -> Result<Self> {
        let mut attach_point = segment.attach_point;
        let rules = segment.rules;
        let owner = choose_free_container_ifname_as_id(ctx, open_target, request, records)?;
        let on_nic = validate_link_options(request, &attach_point)?;
        reject_isolation_on_mesh(ctx, request)?;
        let home =
            snapshot_nic_if_moved_to_target(ctx, open_target, request, &attach_point, &owner)?;
        let peer = request
            .peer
            .as_ref()
            .map(|_| veth::build_peer_end_record(ctx, open_target, &owner, request));
        let cookie = open_target.inside.cookie;
        let peer = peer.transpose()?;
        let mut record = build_initial_attachment_record(
            request,
            owner,
            cookie,
            &attach_point,
            on_nic,
            peer,
            &host_snapshot.networks,
        )?;
        inherit_lowest_neighbour_mtu(ctx, request, &mut record)?;
        let mut record = AttachmentRecord {
            boot_id: ctx.boot_id()?.to_owned(),
            container: open_target.place.container.clone(),
            engine: open_target.place.engine.clone(),
            sandbox: open_target.place.sandbox.clone(),
            engine_network: ctx.origin.engine_network().cloned(),
            described_in: open_target.place.described_in.clone(),
            service: open_target.place.service.clone(),
            compose: open_target.place.compose.clone(),
            host_cookie: ctx.host_cookie,
            store: Some(ctx.store_id()?),
            host_ifname: choose_host_ifname(open_target, request, &record)?,
            least_port_mtu: find_mtu_floor_for_bridge_ipv6(open_target, &attach_point, record.mtu)?,
            filters: vlan_filtering::is_enabled_only_for_attachments(ctx, request, &attach_point)?,
            home: home.map(Box::new),
            rules: rules.clone(),
            topology: ctx.origin.topology_name().cloned(),
            pipework_for: (request.is_from_pipework)
                .then(|| open_target.place.container.clone().unwrap_or_default()),
            ..record
        };
        // pipework always sends the container's name, by which the LAN's DNS then knows the container.
        if !record.leasing.asks.is_empty() && !request.is_from_pipework {
            let given = open_target
                .place
                .hostname
                .as_deref()
                .filter(|it| *it != ctx.host);
            record.leasing.hostname = given.and_then(|it| {
                it.parse()
                    .ok()
                    .or_else(|| netpipe_spec::DhcpHostname::from_text_lossy(it))
            });
        }
        if request.mac.is_none() && !record.shares_parent_mac() {
            record.mac = choose_default_mac(ctx, record.home.as_deref(), &record.owner)?;
        }
        nic::validate_parent_and_load_shim(ctx, &mut open_target.host, &mut attach_point, &record)?;
        health::set_initial_status(ctx, open_target.place, &mut record);
        let draft = Self::with_network_settings(
            ctx,
            open_target,
            request,
            record,
            records,
            attach_point,
            host_snapshot,
        )?;
        Ok(Self { rules, ..draft })
    }

    /// Drafts the record, with its addresses, of an attachment that keeps its link and gets the request's settings.
    pub(super) fn for_in_place_change(
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
        before: &AttachmentRecord,
        others: &[AttachmentRecord],
        attach_point: AttachPoint,
        host_snapshot: &HostLinksAndNetworks,
    ) -> Result<Self> {
        validate_link_options(request, &attach_point)?;
        let mut record = copy_record_with_new_settings(request, before);
        if !matches!(ctx.origin, RequestOrigin::Typed(_)) {
            record.topology = ctx.origin.topology_name().cloned();
        }
        if request.mtu.is_none() {
            record.mtu = omitted_options::find_default_mtu(ctx, before)?;
        }
        if record.mtu != before.mtu {
            record.asked_mtu = None;
            if let AttachPoint::OnNic(nic) = &attach_point {
                nic::check_nic_type_state_and_mtu(nic, record.mtu)?;
            }
        }
        if before.backend.is_none() {
            health::set_initial_status(ctx, open_target.place, &mut record);
        }

        record.replaces = Some(Box::new(before.clone()));
        let mut draft = Self::with_network_settings(
            ctx,
            open_target,
            request,
            record,
            others,
            attach_point,
            host_snapshot,
        )?;
        // The link keeps its port, and its rank among the target's default routes.
        draft.record.router_port.clone_from(&before.router_port);
        draft.yields &= before.metric.is_some() || before.gateways.is_empty();
        draft.choose_addresses(ctx, open_target, request)?;
        draft.record.replaces = None;
        check_gateways_and_mtu(&draft.record)?;
        if before.is_host_target() && draft.record.addresses != before.addresses {
            host_target::check_subnets_against_host_routes(ctx, &draft.record)?;
        }
        Ok(draft)
    }

    pub(super) fn in_place_change_warnings(&self, before: &AttachmentRecord) -> Vec<String> {
        let mut added = self.record.addresses.clone();
        added.retain(|address| !before.addresses.contains(address));
        let mut warnings = outside_subnet_warnings(
            self.record.network.as_ref().zip(self.network.as_ref()),
            &added,
        );
        if self.record.mtu != before.mtu && self.record.own_mtu == Some(true) {
            warnings.extend(self.link_warnings());
        }
        warnings
    }

    /// Adds what the network gives to its members, and checks that it admits this one.
    fn with_network_settings(
        ctx: &Context,
        open_target: &OpenTarget<'_>,
        request: &AttachRequest,
        mut record: AttachmentRecord,
        records: &[AttachmentRecord],
        attach_point: AttachPoint,
        host_snapshot: &HostLinksAndNetworks,
    ) -> Result<Self> {
        let network = host_snapshot.network_by_name(record.network.as_ref())?;
        let all = host_snapshot.networks.iter().map(|(_, spec)| spec);
        if managed_network::requires_port_security(ctx, &record, network.as_ref(), all) {
            record.port_security.get_or_insert(true);
        }
        if record.has_port_security() {
            record
                .to_link_config()
                .check_port_security(Some(record.kind))?;
        }
        managed_network::fill_tenant_and_router_port(&mut record, network.as_ref())?;
        record.inherited = network
            .as_ref()
            .map(|it| InheritedAndOwnSettings::new(request, it).into());
        let lists = labels::merge_option_and_label_lists(
            ctx,
            open_target.place,
            record.own_access_lists(),
        )?
        .applicable_to_network(network.as_ref());
        (record.inbound, record.outbound) = (lists.inbound, lists.outbound);
        let named = record.network.as_ref().zip(network.as_ref());
        if record.is_host_target() {
            named.map_or(Ok(()), |(name, spec)| {
                host_target::reject_layer2_network(name, spec)
            })?;
            host_target::reject_second_tenant_link(&record, records)?;
        }
        access::validate::validate_access_lists(ctx, &record.own_access_lists(), named)?;
        services::allocate::check_network_allows_backends(ctx, &record.service_names(), named)?;
        Ok(Self {
            yields: needs_backup_route_metric(ctx, request, records, network.as_ref()),
            others: Vec::from_iter(records.iter().filter(|_| record.backend.is_some()).cloned()),
            network,
            networks: Rc::clone(&host_snapshot.networks),
            record,
            attach_point,
            rules: Vec::new(),
        })
    }

    /// Chooses the addresses and plans the steps, which is all that can precede the reservation.
    pub fn choose_addresses_and_plan(
        mut self,
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
    ) -> Result<PlannedAttachment> {
        let mut warnings = self.link_warnings();
        self.choose_addresses(ctx, open_target, request)?;
        if self.record.is_host_target() {
            warnings.extend(host_target::check_subnets_against_host_routes(
                ctx,
                &self.record,
            )?);
        }
        let network = self.record.network.as_ref().zip(self.network.as_ref());
        warnings.extend(outside_subnet_warnings(network, &self.record.addresses));
        let steps = self.plan_steps(open_target)?;
        warnings.extend(replaced_default_route_warning(&self.record, &steps));
        Ok(PlannedAttachment {
            record: self.record,
            steps,
            warnings,
        })
    }

    /// The names and kinds of the links that the host gets with the first container on a bridge or
    /// a NIC. Later ones do not look for network managers, which takes time.
    fn host_links_to_create(&self) -> Vec<(&str, &str)> {
        match &self.attach_point {
            AttachPoint::Bridge(ExistingOrMissingBridge::Missing(name)) => {
                vec![
                    (name.as_str(), "bridge"),
                    network_manager::VETH_LINK_PATTERN,
                ]
            }
            AttachPoint::OnNic(nic) => {
                let vlans = nic.vlans.iter().filter(|vlan| vlan.found.is_none());
                let shim = nic.shim.iter().filter(|shim| shim.found.is_none());
                let vlans = vlans.map(|vlan| (vlan.name.as_str(), "vlan"));
                vlans
                    .chain(shim.map(|_| network_manager::SHIM_LINK_PATTERN))
                    .collect()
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
        if let AttachPoint::Bridge(ExistingOrMissingBridge::Existing(bridge)) = &self.attach_point
            && bridge.mtu != self.record.mtu
        {
            warnings.push(format!(
                "the MTU of `{}` is {}, but that of its bridge `{}` is {}: large frames may be lost",
                self.record.owner.ifname, self.record.mtu, bridge.name, bridge.mtu
            ));
        }
        warnings
    }

    /// Fills in the addresses. `auto` ones are chosen but not yet reserved.
    fn choose_addresses(
        &mut self,
        ctx: &Context,
        open_target: &mut OpenTarget<'_>,
        request: &AttachRequest,
    ) -> Result<()> {
        let record = &self.record;
        let on = &self.attach_point;
        let networks = &self.networks;
        let given = request.static_addresses().map(|address| address.ip);
        let all = AttachRequestDiff {
            addresses: given.collect(),
            auto: request.wants_auto_address(),
            ..AttachRequestDiff::default()
        };
        self.record.addresses =
            choose_and_validate_ips(ctx, open_target, request, &all, record, on, networks)?;
        managed_network::fill_routes_and_check_ports(
            &mut self.record,
            self.network.as_ref(),
            request.own_routes,
        )?;
        if let Some(network) = self
            .network
            .as_ref()
            .filter(|_| self.record.backend.is_some())
        {
            let addresses =
                service_labels::list_service_addresses(ctx, network, &request.services)?;
            multihomed::add_service_routes_to_record(
                &mut self.record,
                network,
                &addresses,
                &self.others,
            );
        }
        let found = gateway::find_for_default_route(
            &mut open_target.host,
            &self.record,
            &self.attach_point,
        )?;
        self.record.gateways.extend(found);
        if self.yields && !self.record.gateways.is_empty() {
            self.record
                .metric
                .get_or_insert(multihomed::BACKUP_DEFAULT_ROUTE_METRIC);
        }
        Ok(())
    }

    /// Plans the steps, and saves what they displace in the record.
    fn plan_steps(&mut self, open_target: &OpenTarget<'_>) -> Result<Vec<Step>> {
        check_gateways_and_mtu(&self.record)?;
        policy_routing_step::reject_route_held_by_other_link(&self.record, &open_target.inside)?;
        let defaults = default_routes::list_in_attachment_record(&self.record);
        let far = open_target
            .far
            .as_ref()
            .map(OpenVethPeerTarget::as_peer_end);
        let steps = steps::plan_attachment(
            &self.record,
            &defaults,
            &self.attach_point,
            &self.rules,
            &open_target.inside,
            far,
        )?;
        self.record.saved = displaced_config::collect_from_steps(&self.record, &steps);
        if let Some(peer) = &mut self.record.peer {
            peer.saved = displaced_config::original_peer_sysctls_from_steps(peer, &steps);
        }
        Ok(steps)
    }
}

/// A record with the request's values for all settings that can change in place, and without addresses.
fn copy_record_with_new_settings(
    request: &AttachRequest,
    before: &AttachmentRecord,
) -> AttachmentRecord {
    // A tunnel on the bridge may have lowered the requested MTU.
    let mtu = request
        .mtu
        .map(|mtu| mtu.0)
        .filter(|mtu| before.asked_mtu != Some(*mtu));
    let mtu = mtu.unwrap_or(before.mtu);
    let new = AttachmentRecord::new(request, before.owner.clone(), before.kind, before.mac, mtu);

    let mut record = AttachmentRecord {
        mtu,
        own_mtu: new.own_mtu,
        bridge_flags: new.bridge_flags,
        port_security: new.port_security,
        publish: new.publish,
        aliases: new.aliases,
        inbound: new.inbound,
        outbound: new.outbound,
        addresses: new.addresses,
        reserved: new.reserved,
        auto: new.auto,
        same_subnet: new.same_subnet,
        gateways: new.gateways,
        default_route: new.default_route,
        metric: new.metric,
        routes: new.routes,
        shape: new.shape,
        announce: new.announce,
        ..before.clone()
    };
    record.set_services(&request.services);
    record.leasing.told = request.dhcp_options();
    record.leasing.unprobed = request.no_probe;
    record
}

/// Whether the network's default route must have a higher metric than one that another attachment needs.
fn needs_backup_route_metric(
    ctx: &Context,
    request: &AttachRequest,
    records: &[AttachmentRecord],
    network: Option<&NetworkSpec>,
) -> bool {
    network.is_some_and(NetworkSpec::gives_default_route)
        && !ctx.origin.leaves_link_on_host()
        && multihomed::needs_backup_route_metric(request, records)
}

/// A warning if a default route with an explicit metric replaces another instead of joining it.
fn replaced_default_route_warning(record: &AttachmentRecord, steps: &[Step]) -> Option<String> {
    let metric = record.metric?;
    steps.iter().find_map(|step| match step {
        Step::DelRoute(rival) => Some(format!(
            "its default route replaces `{} dev {}`, which has the metric {metric} too: pass \
             another --metric to have both",
            rival.route, rival.dev
        )),
        _ => None,
    })
}

/// A planned attachment, ready to be reserved and created.
pub struct PlannedAttachment {
    pub record: AttachmentRecord,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

/// The part of a record that needs no further look at the host, the target or the store.
pub(super) fn build_initial_attachment_record(
    request: &AttachRequest,
    owner: AttachmentId,
    netns_cookie: u64,
    attach_point: &AttachPoint,
    on_nic: Option<MacvlanOrIpvlanRecord>,
    peer: Option<VethPeerRecord>,
    networks: &NamedNetworkSpecs,
) -> Result<AttachmentRecord> {
    let kind = attach_point.kind();
    let link = match &peer {
        Some(peer) => veth::derive_network_name_for_pair(&owner, peer)?,
        None => request.link.name.clone(),
    };
    let network = match &request.network {
        _ if request.no_register => None,
        Some(name) => Some(name.clone()),
        None => Some(network::choose_network_name_by_link_and_vlan(
            networks, request, &link,
        )?),
    };
    let mac = nic::choose_requested_or_parent_mac(request, attach_point, on_nic.as_ref())?;
    let mac = mac.unwrap_or_else(|| names::derive_target_mac(&owner));
    let mtu = link_kind::choose_link_mtu(attach_point, request.mtu.map(|mtu| mtu.0));
    let mut record = AttachmentRecord {
        netns_cookie,
        link,
        ovs_db: attach_point.ovs_db().cloned(),
        nic: on_nic,
        peer,
        network,
        leasing: build_initial_lease_state(request, kind)?,
        ..AttachmentRecord::new(request, owner, kind, mac, mtu)
    };
    if kind.has_host_end() {
        let derived = names::derive_host_ifname(&record.owner, netns_cookie)?;
        record.host_ifname = request.host_ifname.clone().or(Some(derived));
        record.host_mac = Some(names::derive_host_end_mac(&record.owner, netns_cookie));
    } else if request.host_ifname.is_some() {
        let why = format!("--host-ifname is for a bridge: a {kind} has no end on the host");
        return Err(Error::usage(why));
    }
    Ok(record)
}

/// The leases that the request needs, if this kind of link can get them.
fn build_initial_lease_state(
    request: &AttachRequest,
    kind: LinkKind,
) -> Result<DhcpConfigAndLeases> {
    let asks: Vec<LeaseKind> = request
        .addresses
        .iter()
        .filter_map(LeaseKind::from_address_spec)
        .collect();
    match asks.first() {
        Some(first) if kind == LinkKind::Ipoib => {
            Err(Error::usage(format!("`{first}` is for Ethernet links"))
                .with_hint("specify a fixed address"))
        }
        Some(first)
            if request
                .nic_mode()
                .is_some_and(NicSubinterfaceMode::is_routed) =>
        {
            let why = format!(
                "`{first}` needs broadcasts, which do not reach an ipvlan in mode l3 or l3s"
            );
            Err(Error::usage(why).with_hint("give it a fixed address, or --mode l2"))
        }
        _ => Ok(DhcpConfigAndLeases {
            told: request.dhcp_options(),
            unprobed: request.no_probe,
            // At a container's start no foreground process could renew the leases.
            held: request.at_start.is_some() && !asks.is_empty(),
            asks,
            ..DhcpConfigAndLeases::default()
        }),
    }
}

/// The name of the host's end, if there is one. A requested name must be free. pipework's name is
/// used only if it fits and is free, and stays when the container's process id changes.
fn choose_host_ifname(
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<Option<IfName>> {
    let mut is_free =
        |name: &IfName| links::find(&mut open_target.host, name).map(|link| link.is_none());
    if let Some(name) = &request.host_ifname {
        if !is_free(name)? {
            return Err(Error::conflict(format!("`{name}` is on the host already"))
                .with_hint("specify another name with --host-ifname, or leave it out"));
        }
    } else if record.kind.has_host_end()
        && let Some(pid) = open_target.place.pid().filter(|_| request.pid_names)
        && let Ok(name) = format!("v{}pl{pid}", record.owner.ifname).parse()
        && is_free(&name).unwrap_or(false)
    {
        return Ok(Some(name));
    }
    Ok(record.host_ifname.clone())
}

fn snapshot_nic_if_moved_to_target(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    attach_point: &AttachPoint,
    owner: &AttachmentId,
) -> Result<Option<OriginalNicState>> {
    let AttachPoint::Nic(LinkKind::Phys, link) = attach_point else {
        return Ok(None);
    };
    physical_nic::validate_and_snapshot_nic(
        ctx,
        &mut open_target.host,
        link,
        owner,
        request.take_default_route,
    )
    .map(Some)
}

/// The MAC if none is requested: a moved NIC's own, or else one derived from the owner.
fn choose_default_mac(
    ctx: &Context,
    home: Option<&OriginalNicState>,
    owner: &AttachmentId,
) -> Result<Mac> {
    if let Some(home) = home {
        return Ok(home.mac);
    }
    let mac = names::derive_target_mac(owner);
    let Some(called) = ctx
        .origin
        .driver_call()
        .filter(|called| called.sandbox.is_some())
    else {
        return Ok(mac);
    };
    // A container that was renamed may still be running with this MAC.
    let having = ctx
        .registry()?
        .find_attachments(&[AttachmentFilter::Mac(mac)])?;
    let is_taken = having.iter().any(|one| one.owner != *owner);
    Ok(if is_taken {
        names::derive_mac_from_container_id(&called.network, &owner.ifname)
    } else {
        mac
    })
}
