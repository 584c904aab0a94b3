//! Plans what happens to an attachment when it asks for, gets, renews or gives up a lease.
//!
//! The address is not known in advance, so planning has two stages: `plan_dhcp_or_slaac_requests`
//! asks for a lease, and `LeaseTransition::plan_steps` leads from the old leases to the new ones.
//! SLAAC addresses are recorded as leases too, but the kernel adds and removes those itself.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};

use crate::addressing::{self, DefaultRouteNextHop, DesiredIpConfig};
use crate::lease_dependent_routes::LeaseDependentRoutes;
use crate::step::dhcp_step::{
    AcceptRaConfig, DhcpClientIdentity, DhcpStep, DynamicAddressRequest, ExpiringAddress,
};
use crate::{InterfaceRoute, NetnsSide, Step, default_routes, lease_dependent_routes};
use netpipe_base::Result;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{DhcpClientId, DhcpHostname, IfName, LinkKind, RouteSpec, Target};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::Route;

/// Returns the identity of an attachment's DHCP client. Its DUID, IAID and default client ID are
/// derived from the attachment's ID alone, so that servers recognise the client after any restart.
pub fn dhcp_client_identity(record: &AttachmentRecord) -> DhcpClientIdentity {
    let owner = &record.owner;
    let digest = |purpose: &str| Md5::digest(format!("{purpose} {owner}").as_bytes());
    let options = &record.leasing.options;
    let configured_client_id = options.client_id.clone();
    let [a, b, c, d, ..] = <[u8; 16]>::from(digest("iaid"));
    let iaid = u32::from_be_bytes([a, b, c, d]);

    let target_hostname = match &owner.target {
        Target::Container(name) | Target::Netns(name) => DhcpHostname::from_text_lossy(name),
        Target::Cgroup(name) => name.rsplit('/').next().and_then(DhcpHostname::from_text_lossy),
        Target::Path(path) => {
            path.file_name().and_then(|name| DhcpHostname::from_text_lossy(&name.to_string_lossy()))
        }
        Target::Pid(_) | Target::Host => None,
    };

    DhcpClientIdentity {
        dev: owner.ifname.clone(),
        mac: record.mac,
        id: configured_client_id
            .unwrap_or_else(|| DhcpClientId::from_opaque_bytes(&digest("client"))),
        duid: digest("duid").into(),
        iaid,
        hostname: options
            .hostname
            .clone()
            .or_else(|| record.leasing.hostname.clone())
            .or(target_hostname),
        // An ipvlan link cannot receive the server's replies before it has an address, so the
        // client uses the parent NIC.
        by_nic: (record.kind == LinkKind::Ipvlan).then(|| record.parent_link().clone()),
    }
}

/// Returns whether an attachment accepts the default routes that servers offer, for IPv4 and for
/// IPv6.
///
/// An offer should not silently redirect a container that already has a way out. So it is accepted
/// only if the user requested a default route or a metric, if no other link has a default route of
/// that family, or if a current lease already provides one. It is never accepted if the user gave a
/// gateway of that family.
pub fn accepts_offered_default_per_family(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> (bool, bool) {
    (
        accepts_offered_default_route(record, netns_state, IpFamily::V4),
        accepts_offered_default_route(record, netns_state, IpFamily::V6),
    )
}

fn accepts_offered_default_route(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    family: IpFamily,
) -> bool {
    let has_explicit_gateway = record.gateways.iter().any(|ip| IpFamily::from_ip(*ip) == family);
    if has_explicit_gateway {
        return false;
    }

    let is_requested = record.default_route || record.metric.is_some();
    let has_offered_default = record
        .leasing
        .leases
        .iter()
        .any(|lease| lease_family(lease) == family && lease.default_via.is_some());
    if is_requested || has_offered_default {
        return true;
    }

    // A default route that nobody asked for must not compete with that of another link.
    let attachment_link_index = netns_state.link(&record.owner.ifname).map(|link| link.index);
    let has_other_default = netns_state.routes.iter().any(|route| {
        route.is_default()
            && IpFamily::from_ip(route.destination.ip()) == family
            && Some(route.link) != attachment_link_index
    });
    !has_other_default
}

pub(super) fn lease_family(lease: &AddressLease) -> IpFamily {
    if lease.kind.is_v4() { IpFamily::V4 } else { IpFamily::V6 }
}

/// The kernel itself handles SLAAC addresses, so they need no steps.
fn is_dhcp_lease(lease: &AddressLease) -> bool {
    lease.kind != LeaseKind::Slaac
}

/// Plans requesting a lease of each of `kinds`. For IPv6, the link first starts to accept router
/// advertisements.
pub fn plan_dhcp_or_slaac_requests(
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
    netns_state: &NetnsSnapshot,
) -> Vec<Step> {
    let mut steps = Vec::new();
    if kinds.iter().any(|kind| !kind.is_v4()) {
        steps.push(Step::Dhcp(DhcpStep::Follow(AcceptRaConfig {
            default_route: accepts_offered_default_route(record, netns_state, IpFamily::V6),
            ..build_accept_ra_config(record)
        })));
    }
    for &kind in kinds {
        let previous_lease = record.leasing.leases_of_kind(kind).next().cloned();
        let request = build_dynamic_address_request(record, kind, previous_lease);
        steps.push(Step::Dhcp(DhcpStep::Ask(Box::new(request))));
    }
    steps
}

/// Builds a request for a lease. If `previous_lease` is given, the client asks for that lease's
/// address first.
pub fn build_dynamic_address_request(
    record: &AttachmentRecord,
    kind: LeaseKind,
    previous_lease: Option<AddressLease>,
) -> DynamicAddressRequest {
    let timeout = record.leasing.options.timeout;
    let bridge_port =
        if record.kind == LinkKind::Bridge { record.host_ifname.clone() } else { None };
    DynamicAddressRequest {
        kind,
        client: dhcp_client_identity(record),
        previous_lease,
        keep_previous_on_timeout: false,
        optional: false,
        timeout_secs: timeout.unwrap_or_default().0,
        is_user_timeout: timeout.is_some(),
        port: bridge_port,
        ovs_db: None,
    }
}

pub fn is_leased_address_on_link(
    record: &AttachmentRecord,
    lease: &AddressLease,
    netns_state: &NetnsSnapshot,
) -> bool {
    netns_state.link(&record.owner.ifname).is_some_and(|link| {
        let mut addresses = netns_state.addresses_on_link(link.index);
        addresses.any(|address| address.ip == lease.address)
    })
}

/// Returns the settings with which the attachment's link accepts router advertisements, without a
/// default route.
pub fn build_accept_ra_config(record: &AttachmentRecord) -> AcceptRaConfig {
    AcceptRaConfig {
        dev: record.owner.ifname.clone(),
        autoconf: record.leasing.requested_kinds.contains(&LeaseKind::Slaac),
        default_route: false,
        metric: record.metric,
    }
}

pub struct LeaseTransition<'a> {
    pub record: &'a AttachmentRecord,
    pub old: &'a [AddressLease],
    pub new: &'a [AddressLease],
    pub netns_state: &'a NetnsSnapshot,
}

impl LeaseTransition<'_> {
    pub fn plan_steps(&self, now_secs: u64) -> Result<Vec<Step>> {
        let mut steps: Vec<_> = self.plan_lease_mtu_change().into_iter().collect();
        steps.extend(self.plan_replacing_leased_addresses(now_secs)?);
        let route_steps = self.plan_replacing_lease_routes(&steps)?;
        steps.extend(route_steps);
        Ok(steps)
    }

    /// Plans replacing the routes of the old leases with those of the new ones. `earlier_steps` run
    /// first, and may delete some routes together with an old address.
    fn plan_replacing_lease_routes(&self, earlier_steps: &[Step]) -> Result<Vec<Step>> {
        let new_route_steps = self.plan_adding_new_lease_routes()?;
        let is_wanted =
            |route: &InterfaceRoute| new_route_steps.contains(&Step::AddRoute(route.clone()));
        let is_deleted_earlier =
            |route: &InterfaceRoute| earlier_steps.contains(&Step::DelRoute(route.clone()));

        let mut steps = Vec::new();
        for route in self.old_routes()? {
            if !is_wanted(&route) && !is_deleted_earlier(&route) {
                steps.push(Step::DelRoute(route));
            }
        }

        for step in new_route_steps {
            let is_needed = match &step {
                Step::AddRoute(route) => {
                    !self.link_has_route(&route.route) || is_deleted_earlier(route)
                }
                // Delete the competing default routes of other links.
                Step::DelRoute(competitor) => competitor.dev != self.record.owner.ifname,
                _ => false,
            };
            if is_needed {
                steps.push(step);
            }
        }
        Ok(steps)
    }

    /// Plans extending the lifetimes of the new leases' addresses, on whichever link has them now.
    pub fn plan_extending_address_lifetimes(&self, now_secs: u64) -> Vec<Step> {
        let extend_step = |lease: &AddressLease| {
            let mut addresses = self.netns_state.addresses.iter();
            let address = addresses.find(|address| address.ip == lease.address)?;
            let dev = self.netns_state.link_name(address.link)?.parse().ok()?;
            Some(Step::Dhcp(build_leased_address_step(
                &dev,
                lease,
                LeaseAddressAction::Extend,
                now_secs,
            )))
        };
        let leased = self.new.iter().filter(|lease| is_dhcp_lease(lease));
        leased.filter_map(extend_step).collect()
    }

    fn link_has_route(&self, route: &Route) -> bool {
        self.netns_state.has_route(&self.record.owner.ifname, route)
    }

    /// Plans setting the MTU of the new lease, or restoring the recorded MTU if only the old lease
    /// had one.
    fn plan_lease_mtu_change(&self) -> Option<Step> {
        let dev = &self.record.owner.ifname;
        let recorded_mtu = self.record.mtu;
        let offered_mtu = |leases: &[AddressLease]| leases.iter().find_map(|lease| lease.mtu);
        let desired_mtu = match offered_mtu(self.new) {
            Some(mtu) => mtu,
            None if offered_mtu(self.old).is_some() => recorded_mtu,
            None => return None,
        };
        let current_mtu = self.netns_state.link(dev).map_or(recorded_mtu, |link| link.mtu);
        (current_mtu != desired_mtu)
            .then(|| Step::build_set_mtu_step(NetnsSide::Target, dev, desired_mtu, current_mtu))
    }

    fn plan_replacing_leased_addresses(&self, now_secs: u64) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        let has_address =
            |leases: &[AddressLease], ip: IpNetwork| leases.iter().any(|lease| lease.address == ip);

        // Remove the old leases first: deleting an address also deletes the secondary addresses of
        // its subnet (`__inet_del_ifa` in net/ipv4/devinet.c).
        let old_leases = self.old.iter().filter(|lease| is_dhcp_lease(lease));
        for lease in old_leases.filter(|lease| !has_address(self.new, lease.address)) {
            steps.extend(plan_removing_lease_from_link(self.record, lease, self.netns_state)?);
        }

        for lease in self.new.iter().filter(|lease| is_dhcp_lease(lease)) {
            let action = if has_address(self.old, lease.address) {
                LeaseAddressAction::Extend
            } else {
                LeaseAddressAction::Add
            };
            steps.push(Step::Dhcp(build_leased_address_step(
                &self.record.owner.ifname,
                lease,
                action,
                now_secs,
            )));
        }
        Ok(steps)
    }

    /// Plans adding the routes of the new leases, including routes that already exist.
    fn plan_adding_new_lease_routes(&self) -> Result<Vec<Step>> {
        let record = self.record;
        let netns_state = self.netns_state;
        let no_defaults = &[];
        let mut steps = plan_adding_or_replacing_routes(
            record,
            &classless_routes_from_leases(self.new),
            no_defaults,
            netns_state,
        )?;

        let LeaseDependentRoutes { routes: user_routes, mut defaults } =
            lease_dependent_routes::user_routes_enabled_by_new_leases(
                record,
                self.old,
                self.new,
                netns_state,
            );
        defaults.extend(ipv4_default_routes_from_leases(self.new));
        steps.extend(plan_adding_or_replacing_routes(
            record,
            &user_routes,
            &defaults,
            netns_state,
        )?);
        Ok(steps)
    }

    /// Lists the link's routes that came from the old leases, including routes that the new leases
    /// have too.
    fn old_routes(&self) -> Result<Vec<InterfaceRoute>> {
        // Plan adding the old routes, to get them with the same metrics as when they were added.
        let routes = classless_routes_from_leases(self.old);
        let defaults = ipv4_default_routes_from_leases(self.old);
        let mut old_routes = Vec::new();
        for step in
            plan_adding_or_replacing_routes(self.record, &routes, &defaults, self.netns_state)?
        {
            if let Step::AddRoute(route) = step
                && self.link_has_route(&route.route)
            {
                old_routes.push(route);
            }
        }

        old_routes.extend(self.stale_default_routes());
        Ok(old_routes)
    }

    /// Lists the IPv4 default routes through routers that only the old leases name. Routes of any
    /// metric match, because none of them has a router any more.
    fn stale_default_routes(&self) -> Vec<InterfaceRoute> {
        let dev = &self.record.owner.ifname;
        let attachment_link_index = self.netns_state.link(dev).map(|link| link.index);
        let offers_gateway = |leases: &[AddressLease], gateway| {
            leases.iter().any(|lease| lease.default_via == gateway)
        };
        let is_stale = |route: &&Route| {
            let gateway = route.gateway;
            Some(route.link) == attachment_link_index
                && route.is_default()
                && gateway.is_some_and(|gateway| gateway.is_ipv4())
                && offers_gateway(self.old, gateway)
                && !offers_gateway(self.new, gateway)
        };

        let stale_routes = self.netns_state.routes.iter().filter(is_stale);
        stale_routes
            .map(|route| InterfaceRoute { dev: dev.clone(), route: route.clone() })
            .collect()
    }
}

fn build_route_deletion_step(dev: &IfName, route: Route) -> Step {
    let dev = dev.clone();
    Step::DelRoute(InterfaceRoute { dev, route })
}

fn classless_routes_from_leases(leases: &[AddressLease]) -> Vec<RouteSpec> {
    leases.iter().flat_map(|lease| lease.routes.iter().copied()).collect()
}

fn ipv4_default_routes_from_leases(leases: &[AddressLease]) -> Vec<DefaultRouteNextHop> {
    leases
        .iter()
        .filter_map(|lease| lease.default_via)
        .filter(IpAddr::is_ipv4)
        .map(DefaultRouteNextHop::Via)
        .collect()
}

/// Plans, for a dry run, the routes that are known before there is a lease: those that the user
/// requested.
pub fn plan_user_routes_for_dry_run(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for family in IpFamily::ALL {
        let LeaseDependentRoutes { routes, defaults } =
            lease_dependent_routes::list_for_family(record, family);
        steps.extend(plan_adding_or_replacing_routes(record, &routes, &defaults, netns_state)?);
    }
    Ok(steps)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaseAddressAction {
    Add,
    Extend,
}

fn build_leased_address_step(
    dev: &IfName,
    lease: &AddressLease,
    action: LeaseAddressAction,
    now_secs: u64,
) -> DhcpStep {
    let valid_secs = lease.remaining_secs(now_secs);
    let preferred_secs =
        lease.preferred.map(|length| lease.remaining_secs_of_lifetime(length, now_secs));
    DhcpStep::SetAddress(ExpiringAddress {
        dev: dev.clone(),
        ip: lease.address,
        valid: valid_secs,
        // The kernel rejects a preferred lifetime that exceeds the valid one.
        preferred: preferred_secs.map_or(valid_secs, |preferred| preferred.min(valid_secs)),
        replace: action == LeaseAddressAction::Extend,
    })
}

/// Plans adding routes, and deleting the default routes that `defaults` replace.
fn plan_adding_or_replacing_routes(
    record: &AttachmentRecord,
    routes: &[RouteSpec],
    defaults: &[DefaultRouteNextHop],
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    // No addresses or sysctls are requested, because only the route steps are kept.
    let desired = DesiredIpConfig {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses: &[],
        families: addressing::IpFamilySet::default(),
        defaults,
        metric: default_routes::metrics_for_attachment(record),
        keeps_other_defaults: record.metric.is_some(),
        routes,
        sysctls: &[],
        announce: false,
        accepts_router_advertisements: false,
    };
    let mut steps = addressing::plan_interface_ip_config(&desired, netns_state)?;
    steps.retain(|step| matches!(step, Step::AddRoute(_) | Step::DelRoute(_)));
    crate::iproute_edits::adjust_planned_routes_for_user_edits(record, netns_state, &mut steps);
    Ok(steps)
}

/// Plans removing a lease from the link. Routes are deleted first, because the kernel deletes some
/// of them with the address.
fn plan_removing_lease_from_link(
    record: &AttachmentRecord,
    lease: &AddressLease,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let dev = &record.owner.ifname;
    let mut steps = Vec::new();
    for route in routes_that_need_lease(record, lease, netns_state)? {
        if netns_state.has_route(dev, &route) {
            steps.push(build_route_deletion_step(dev, route));
        }
    }

    if is_leased_address_on_link(record, lease, netns_state) {
        steps.push(Step::build_delete_address_step(NetnsSide::Target, dev, lease.address));
    }
    Ok(steps)
}

/// Lists the routes that end with a lease, in the order in which to delete them: default routes
/// first, and then the others in reverse, so that no gateway loses its on-link route too early.
fn routes_that_need_lease(
    record: &AttachmentRecord,
    lease: &AddressLease,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Route>> {
    // Keep the user's routes if the link has another leased address of the same family.
    let family = lease_family(lease);
    let has_other_lease = record.leasing.leases.iter().any(|other| {
        other != lease
            && lease_family(other) == family
            && is_leased_address_on_link(record, other, netns_state)
    });
    let user_routes = if has_other_lease {
        LeaseDependentRoutes::default()
    } else {
        lease_dependent_routes::list_for_family(record, family)
    };

    let mut next_hops = ipv4_default_routes_from_leases(std::slice::from_ref(lease));
    next_hops.extend(user_routes.defaults);
    let mut routes = Vec::new();
    for next_hop in next_hops {
        routes.push(next_hop.to_route(default_routes::metrics_for_attachment(record))?);
    }
    for spec in user_routes.routes.iter().chain(&lease.routes).rev() {
        routes.push(Route::from(*spec));
    }
    Ok(routes)
}

/// Plans releasing the DHCP leases of the given kinds. Each release precedes the deletion of its
/// address, which may also delete the route to the server.
pub fn plan_lease_release_and_ip_removal(
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
) -> Vec<Step> {
    let dev = &record.owner.ifname;
    let mut steps = Vec::new();
    for lease in &record.leasing.leases {
        if !is_dhcp_lease(lease) || !kinds.contains(&lease.kind) {
            continue;
        }
        let client_and_lease = Box::new((dhcp_client_identity(record), lease.clone()));
        steps.push(Step::Dhcp(DhcpStep::Release(client_and_lease)));
        steps.push(Step::build_delete_address_step(NetnsSide::Target, dev, lease.address));
    }
    steps
}

/// Plans rolling back a request for additional leases that a crash interrupted.
pub fn plan_undoing_interrupted_lease_request(record: &AttachmentRecord) -> Vec<Step> {
    // `adding` lists the kinds of lease that the interrupted command was requesting.
    let adding = &record.leasing.adding;
    let mut steps = plan_lease_release_and_ip_removal(record, adding);
    // `Ignore` makes the link stop accepting router advertisements. The link still needs them if it
    // used DHCPv6 or SLAAC before the interrupted request.
    let was_adding_ipv6 = adding.iter().any(|kind| !kind.is_v4());
    let keeps_ipv6 =
        record.leasing.requested_kinds.iter().any(|kind| !kind.is_v4() && !adding.contains(kind));
    if was_adding_ipv6 && !keeps_ipv6 {
        steps.push(Step::Dhcp(DhcpStep::Ignore(build_accept_ra_config(record))));
    }
    steps
}
