//! Plans the addresses, routes and sysctls of an interface in a target.
//!
//! Planning reads nothing itself, and each step carries the old value for its undo. So the caller
//! first reads the sysctls that `sysctl_keys_to_read` lists.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::{InterfaceRoute, NetnsSide, Step};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::{AttachmentRecord, LO_DISABLE_IPV6_SYSCTL};
use netpipe_spec::{IPV6_MIN_MTU, IfName, Mac, RouteSpec, Sysctl, sysctl_values_equal};
use netpipe_sys::route::Route;

/// Plans configuring a link, in this order: sysctls, addresses, link up, routes of the main table,
/// announcement. An existing default route is deleted just before the one that replaces it is
/// added; a later detach restores it.
///
/// # Errors
/// Returns a conflict if a replaced default route could not be restored later, and "not found" for
/// a sysctl that the kernel does not have.
pub fn plan_interface_ip_config(
    desired: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let dev = desired.dev;
    let sysctls = SysctlPlanner {
        desired,
        netns_state,
        presence: TargetLinkPresence::from_netns_snapshot(dev, netns_state),
    };
    // The automatic sysctls come before the user's, so that the user's values are written last.
    let mut steps = Vec::from_iter(sysctls.plan_disabling_accept_ra());
    if desired.families.v6 {
        steps.extend(sysctls.plan_enabling_ipv6());
    }
    if desired.families.v4 {
        steps.extend(sysctls.plan_loosening_rp_filter());
    }
    steps.extend(sysctls.plan_user_requested_sysctls()?);

    for ip in desired.addresses {
        steps.push(Step::build_add_address_step(NetnsSide::Target, dev, *ip));
    }
    if !netns_state.link(dev).is_some_and(|link| link.up) {
        steps.push(Step::build_link_up_step(NetnsSide::Target, dev));
    }
    steps.extend(plan_main_table_routes(desired, netns_state)?);

    let addresses: Vec<IpAddr> = desired.addresses.iter().map(|ip| ip.ip()).collect();
    if desired.announce && !addresses.is_empty() {
        steps.push(Step::Announce { dev: dev.clone(), port: None, mac: desired.mac, addresses });
    }
    Ok(steps)
}

#[derive(Debug)]
pub struct DesiredIpConfig<'a> {
    pub dev: &'a IfName,
    pub mac: Mac,
    /// The link's MTU. A new link gets no `accept_ra` step if this is too small for IPv6.
    pub mtu: u32,
    pub addresses: &'a [IpNetwork],
    /// The address families for which the link's sysctls are adjusted.
    pub families: IpFamilySet,
    /// The next hops of the default routes that the link should have.
    pub defaults: &'a [DefaultRouteNextHop],
    pub metric: DefaultRouteMetrics,
    /// Whether the default routes coexist with other default routes, and replace only those with an
    /// equal metric.
    pub keeps_other_defaults: bool,
    /// The routes other than `defaults`. Only those of the main table are planned here.
    pub routes: &'a [RouteSpec],
    pub sysctls: &'a [Sysctl],
    pub announce: bool,
    /// Whether the link may accept router advertisements. If true, `accept_ra` keeps the
    /// namespace's default.
    pub accepts_router_advertisements: bool,
}

/// The metric of the default route for each address family. `None` means the kernel's default
/// metric.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct DefaultRouteMetrics {
    pub v4: Option<u32>,
    pub v6: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRouteNextHop {
    Via(IpAddr),
    /// An IPv4 default route without a gateway.
    OnLinkV4,
    /// An IPv6 default route without a gateway.
    OnLinkV6,
}

impl DefaultRouteNextHop {
    fn is_v4(self) -> bool {
        match self {
            Self::Via(ip) => ip.is_ipv4(),
            Self::OnLinkV4 => true,
            Self::OnLinkV6 => false,
        }
    }

    /// Builds the default route through this next hop. The route's link index is 0, because it is
    /// not known yet.
    pub fn to_route(self, metrics: DefaultRouteMetrics) -> Result<Route> {
        let metric = if self.is_v4() { metrics.v4 } else { metrics.v6 };
        let unspecified: IpAddr =
            if self.is_v4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let destination = IpNetwork::new(unspecified, 0)
            .or_fail_with(|| "cannot create a default route".into())?;

        let gateway = match self {
            Self::Via(ip) => Some(ip),
            Self::OnLinkV4 | Self::OnLinkV6 => None,
        };
        Ok(Route::new(destination, gateway, 0, metric))
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct IpFamilySet {
    pub v4: bool,
    pub v6: bool,
}

impl IpFamilySet {
    pub fn from_requested_dynamic_families(record: &AttachmentRecord) -> Self {
        Self { v4: record.leasing.requests_ipv4(), v6: record.leasing.requests_ipv6() }
    }

    pub fn from_addresses(addresses: impl Iterator<Item = IpNetwork>) -> Self {
        addresses.fold(Self::default(), |families, address| Self {
            v4: families.v4 || address.is_ipv4(),
            v6: families.v6 || address.is_ipv6(),
        })
    }
}

impl std::ops::BitOr for IpFamilySet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self { v4: self.v4 || other.v4, v6: self.v6 || other.v6 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetLinkPresence {
    Exists,
    /// The link will be created, and so starts with the namespace's default sysctls.
    ToBeCreated,
}

impl TargetLinkPresence {
    pub fn from_netns_snapshot(dev: &IfName, netns_state: &NetnsSnapshot) -> Self {
        match netns_state.link(dev) {
            Some(_) => Self::Exists,
            None => Self::ToBeCreated,
        }
    }
}

struct SysctlPlanner<'a> {
    desired: &'a DesiredIpConfig<'a>,
    netns_state: &'a NetnsSnapshot,
    presence: TargetLinkPresence,
}

impl SysctlPlanner<'_> {
    /// Returns the value that the sysctl `key` has, or will have once the link is created.
    fn current_or_default_sysctl_value(&self, key: &str) -> Option<&str> {
        let current_key = sysctl_key_for_link_or_default(key, self.desired.dev, self.presence);
        self.netns_state.sysctls.get(&current_key).map(String::as_str)
    }

    /// Plans disabling `accept_ra` on the link. Otherwise the kernel would configure an address and
    /// a default route from any router advertisement on the bridge.
    fn plan_disabling_accept_ra(&self) -> Option<Step> {
        let desired = self.desired;
        let key = format!("net/ipv6/conf/{}/accept_ra", desired.dev);
        let is_too_small_for_ipv6 =
            self.presence == TargetLinkPresence::ToBeCreated && desired.mtu < IPV6_MIN_MTU;
        let is_set_by_user = desired.sysctls.iter().any(|setting| setting.key == key);
        if is_too_small_for_ipv6 || desired.accepts_router_advertisements || is_set_by_user {
            return None;
        }

        let value_after_undo = if must_read_accept_ra(self.presence, self.netns_state) {
            self.current_or_default_sysctl_value(&key).filter(|value| *value != "0")?
        } else {
            // An undo deletes the new link, so its old value does not matter.
            "0"
        };
        Some(build_target_sysctl_step(key, "0", value_after_undo))
    }

    fn plan_enabling_ipv6(&self) -> Vec<Step> {
        let dev = self.desired.dev;
        let mut steps = Vec::new();
        for key in [format!("net/ipv6/conf/{dev}/disable_ipv6"), LO_DISABLE_IPV6_SYSCTL.into()] {
            if let Some(before) = self.current_or_default_sysctl_value(&key)
                && before != "0"
            {
                steps.push(build_target_sysctl_step(key, "0", before));
            }
        }
        steps
    }

    /// Plans making reverse path filtering loose (2) on the link, if it is strict (1). Strict mode
    /// drops packets that arrive on a link other than that of the reverse route.
    fn plan_loosening_rp_filter(&self) -> Option<Step> {
        let dev = self.desired.dev;
        let key = format!("net/ipv4/conf/{dev}/rp_filter");
        let link_rp_filter = self.current_or_default_sysctl_value(&key)?;

        // The kernel uses the larger of `all/rp_filter` and the link's value.
        let all_rp_filter = self.netns_state.sysctls.get("net/ipv4/conf/all/rp_filter");
        let is_strict_for_all_links = all_rp_filter.is_some_and(|value| value == "1");
        let is_strict = link_rp_filter == "1" || (is_strict_for_all_links && link_rp_filter == "0");
        is_strict.then(|| build_target_sysctl_step(key, "2", link_rp_filter))
    }

    fn plan_user_requested_sysctls(&self) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        for setting in self.desired.sysctls {
            let before = self.current_or_default_sysctl_value(&setting.key).ok_or_else(|| {
                Error::not_found(format!("no such sysctl: {}", setting.key))
                    .with_hint("see /proc/sys/net for the available ones")
            })?;
            if !sysctl_values_equal(before, &setting.value) {
                steps.push(Step::build_set_sysctl_step(NetnsSide::Target, setting.clone(), before));
            }
        }
        Ok(steps)
    }
}

fn build_target_sysctl_step(key: String, value: &str, before: &str) -> Step {
    Step::build_set_sysctl_step(NetnsSide::Target, Sysctl::new(key, value), before)
}

/// Plans the routes of the main table. On-link routes come first, because a gateway may only be
/// reachable through them.
fn plan_main_table_routes(
    desired: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let main_table_routes = desired.routes.iter().filter(|spec| spec.table.is_none());
    let (on_link, via_gateway): (Vec<_>, Vec<_>) =
        main_table_routes.partition(|spec| spec.via.is_none());
    let add_route_step = |spec: &RouteSpec| {
        Step::AddRoute(InterfaceRoute { dev: desired.dev.clone(), route: Route::from(*spec) })
    };

    let mut steps = Vec::from_iter(on_link.into_iter().map(add_route_step));
    steps.extend(plan_default_route_replacement(desired, netns_state)?);
    steps.extend(via_gateway.into_iter().map(add_route_step));
    Ok(steps)
}

/// Plans adding the default routes, each after deleting those that it replaces.
///
/// An existing default route of the same family is treated by its metric, where the lowest wins:
/// - Higher than the new route's: it stays, as a fallback.
/// - Equal: it is deleted.
/// - Lower: it would win over the new route, so it is deleted, unless `keeps_other_defaults` is
///   set.
fn plan_default_route_replacement(
    desired: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for next_hop in desired.defaults {
        let route = next_hop.to_route(desired.metric)?;
        // If the container manages its own routes, skip a default route that would override one of
        // them.
        if netns_state.is_self_managed && would_override_other_default(&route, desired, netns_state)
        {
            continue;
        }

        let replaced_routes = default_routes_to_replace(&route, desired, netns_state)?;
        steps.extend(replaced_routes.into_iter().map(Step::DelRoute));
        steps.push(Step::AddRoute(InterfaceRoute { dev: desired.dev.clone(), route }));
    }
    Ok(steps)
}
/// Returns whether a new default route could take traffic from a default route on another link,
/// which may be a container's VPN.
fn would_override_other_default(
    new_route: &Route,
    desired: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> bool {
    let configured_link_index = netns_state.link(desired.dev).map(|link| link.index);
    netns_state.routes.iter().any(|other_route| {
        // With `keeps_other_defaults`, a route with a lower metric stays, and still carries the
        // traffic.
        let other_takes_precedence =
            desired.keeps_other_defaults && other_route.metric < new_route.metric;
        other_route.destination == new_route.destination
            && Some(other_route.link) != configured_link_index
            && !other_takes_precedence
    })
}

/// Returns the existing default routes that have the same metric as `new_route`, and unless
/// `keeps_other_defaults` also those with a lower metric.
fn default_routes_to_replace(
    new_route: &Route,
    desired: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<InterfaceRoute>> {
    let mut replaced = Vec::new();
    for other_route in &netns_state.routes {
        let is_same_family = other_route.destination.is_ipv4() == new_route.destination.is_ipv4();
        let has_competing_metric = if desired.keeps_other_defaults {
            other_route.metric == new_route.metric
        } else {
            other_route.metric <= new_route.metric
        };
        if !other_route.is_default() || !is_same_family || !has_competing_metric {
            continue;
        }

        // A replaced route has to be put back at the detach. That is impossible for a route with
        // several next hops, or without a usable link name.
        let dev = netns_state.link_name(other_route.link).and_then(|name| name.parse().ok());
        match dev {
            Some(dev) if !other_route.multipath => {
                replaced.push(InterfaceRoute { dev, route: other_route.clone() });
            }
            _ => return Err(unrestorable_default_route_error(other_route)),
        }
    }
    Ok(replaced)
}

fn unrestorable_default_route_error(route: &Route) -> Error {
    Error::conflict(format!(
        "the default route `{route}` has several next hops or a next-hop object, and could not be \
             restored"
    ))
    .with_hint("pass --metric to add a default route beside it")
}

/// Lists the sysctls whose current values [`plan_interface_ip_config`] needs.
pub fn sysctl_keys_to_read(
    dev: &IfName,
    families: IpFamilySet,
    sysctls: &[Sysctl],
    netns_state: &NetnsSnapshot,
    presence: TargetLinkPresence,
) -> Vec<String> {
    let conf_name = match presence {
        TargetLinkPresence::Exists => dev.as_str(),
        TargetLinkPresence::ToBeCreated => "default",
    };

    let mut keys = Vec::new();
    if must_read_accept_ra(presence, netns_state) {
        keys.push(format!("net/ipv6/conf/{conf_name}/accept_ra"));
    }
    if families.v6 {
        keys.push(format!("net/ipv6/conf/{conf_name}/disable_ipv6"));
        keys.push(LO_DISABLE_IPV6_SYSCTL.into());
    }
    if families.v4 {
        keys.push(format!("net/ipv4/conf/{conf_name}/rp_filter"));
        keys.push("net/ipv4/conf/all/rp_filter".into());
    }
    keys.extend(
        sysctls.iter().map(|setting| sysctl_key_for_link_or_default(&setting.key, dev, presence)),
    );
    keys
}

/// Lists the sysctls whose current values are needed to plan a recorded attachment.
pub fn sysctl_keys_to_read_for_attachment(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<String> {
    let dev = &record.owner.ifname;
    let families = IpFamilySet::from_addresses(record.addresses.iter().copied())
        | IpFamilySet::from_requested_dynamic_families(record);

    let keys_for =
        |presence| sysctl_keys_to_read(dev, families, &record.sysctls, netns_state, presence);
    let mut keys = keys_for(TargetLinkPresence::ToBeCreated);
    if netns_state.link(dev).is_some() {
        // A link repaired in place has its own sysctls, but a recreated link starts with the
        // defaults, so read both.
        keys.extend(keys_for(TargetLinkPresence::Exists));
    }
    keys
}

/// Returns whether planning needs the current value of `accept_ra`. A new link's value is the
/// namespace's default, usually 1, and reading it costs more than writing 0 regardless. But without
/// IPv6 in the namespace, only a read shows whether the sysctl exists.
fn must_read_accept_ra(presence: TargetLinkPresence, netns_state: &NetnsSnapshot) -> bool {
    presence == TargetLinkPresence::Exists || !netns_state.has_ipv6()
}

/// Returns the key from which to read the current value of the sysctl `key`. For a link that does
/// not exist yet, this is the namespace's default.
fn sysctl_key_for_link_or_default(key: &str, dev: &IfName, presence: TargetLinkPresence) -> String {
    if presence == TargetLinkPresence::Exists {
        return key.to_owned();
    }
    key.replace(&format!("/conf/{dev}/"), "/conf/default/")
        .replace(&format!("/neigh/{dev}/"), "/neigh/default/")
}
