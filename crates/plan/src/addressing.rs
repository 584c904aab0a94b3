//! Addresses, routes and settings of a link inside the target.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::{NetnsSide, RouteWithIfName, Step};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::{AttachmentRecord, LO_DISABLE_IPV6_SYSCTL};
use netpipe_spec::{IPV6_MIN_MTU, IfName, Mac, RouteSpec, Sysctl, sysctl_values_equal};
use netpipe_sys::route::Route;

/// The planned addresses, routes and settings of a link in the target.
#[derive(Debug)]
pub struct DesiredIpConfig<'a> {
    pub dev: &'a IfName,
    pub mac: Mac,
    pub mtu: u32,
    pub addresses: &'a [IpNetwork],
    pub families: IpFamilySet,
    /// The default routes it is to carry: a gateway, or none for the link itself.
    pub defaults: &'a [DefaultRouteNextHop],
    pub metric: DefaultRouteMetrics,
    /// Whether these stand beside other default routes, and replace none but of their metric.
    pub beside: bool,
    pub routes: &'a [RouteSpec],
    pub sysctls: &'a [Sysctl],
    pub announce: bool,
    /// Whether `accept_ra` keeps the namespace's default.
    pub follows_routers: bool,
}

/// The metrics of default routes, by family; none for the kernel's usual one.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct DefaultRouteMetrics {
    pub v4: Option<u32>,
    pub v6: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRouteNextHop {
    Via(IpAddr),
    OnLinkV4,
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

    /// The route this stands for, on a link whose index is not known yet.
    pub fn to_route(self, metrics: DefaultRouteMetrics) -> Result<Route> {
        let metric = if self.is_v4() { metrics.v4 } else { metrics.v6 };
        let everywhere: IpAddr = if self.is_v4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let destination = IpNetwork::new(everywhere, 0)
            .or_fail_with(|| "cannot create a default route".into())?;
        let gateway = match self {
            Self::Via(ip) => Some(ip),
            Self::OnLinkV4 | Self::OnLinkV6 => None,
        };
        Ok(Route::new(destination, gateway, 0, metric))
    }
}

/// The families of addresses that a plan is about: each has settings of its own.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct IpFamilySet {
    pub v4: bool,
    pub v6: bool,
}

impl IpFamilySet {
    /// Those of the addresses that servers or routers give an attachment.
    pub fn from_lease_requests(record: &AttachmentRecord) -> Self {
        Self {
            v4: record.leasing.requests_ipv4(),
            v6: record.leasing.requests_ipv6(),
        }
    }

    pub fn from_addresses(addresses: impl Iterator<Item = IpNetwork>) -> Self {
        addresses.fold(Self::default(), |seen, address| Self {
            v4: seen.v4 || address.is_ipv4(),
            v6: seen.v6 || address.is_ipv6(),
        })
    }
}

impl std::ops::BitOr for IpFamilySet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            v4: self.v4 || other.v4,
            v6: self.v6 || other.v6,
        }
    }
}

/// The settings [`ip_config_steps`] must know the values of.
pub fn sysctl_keys_to_read(
    dev: &IfName,
    families: IpFamilySet,
    sysctls: &[Sysctl],
    netns_state: &NetnsSnapshot,
    link_is_there: bool,
) -> Vec<String> {
    // A link that is not there yet will start with the namespace's defaults.
    let of_link = if link_is_there {
        dev.as_str()
    } else {
        "default"
    };
    let mut keys = Vec::new();
    if link_is_there || !netns_state.has_ipv6() {
        keys.push(format!("net/ipv6/conf/{of_link}/accept_ra"));
    }
    if families.v6 {
        keys.push(format!("net/ipv6/conf/{of_link}/disable_ipv6"));
        keys.push(LO_DISABLE_IPV6_SYSCTL.into());
    }
    if families.v4 {
        keys.push(format!("net/ipv4/conf/{of_link}/rp_filter"));
        keys.push("net/ipv4/conf/all/rp_filter".into());
    }
    keys.extend(
        sysctls
            .iter()
            .map(|setting| sysctl_key_for_link_or_default(&setting.key, dev, link_is_there)),
    );
    keys
}

/// Where the value of `key` stands now: a setting of a link that is to be made has the
/// value of the namespace's default.
fn sysctl_key_for_link_or_default(key: &str, dev: &IfName, link_is_there: bool) -> String {
    if link_is_there {
        return key.to_owned();
    }
    key.replace(&format!("/conf/{dev}/"), "/conf/default/")
        .replace(&format!("/neigh/{dev}/"), "/neigh/default/")
}

/// The steps that configure a link: settings, addresses, up, routes, announcement. The
/// default routes it replaces are deleted first; they are what a later detach restores.
///
/// # Errors
/// A conflict if a default route cannot be replaced so that it could be restored, or a
/// setting that the kernel does not have.
pub fn ip_config_steps(
    wanted: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<Step>> {
    let link_is_there = netns_state.link(wanted.dev).is_some();
    let mut steps = ipv6_and_rp_filter_sysctl_steps(wanted, netns_state, link_is_there);
    steps.extend(requested_sysctl_steps(wanted, netns_state, link_is_there)?);
    let dev = || wanted.dev.clone();
    let addresses = wanted.addresses.iter();
    steps.extend(addresses.map(|ip| Step::new_add_address(NetnsSide::Target, wanted.dev, *ip)));
    if !netns_state.link(wanted.dev).is_some_and(|link| link.up) {
        steps.push(Step::new_link_up(NetnsSide::Target, wanted.dev));
    }
    // Routes on the link itself come first, because a gateway may need them.
    let in_main = wanted.routes.iter().filter(|spec| spec.table.is_none());
    let (on_link, beyond): (Vec<_>, Vec<_>) = in_main.partition(|spec| spec.via.is_none());
    let add = |spec: &RouteSpec| {
        let route = Route::from(*spec);
        Step::AddRoute(RouteWithIfName { dev: dev(), route })
    };
    steps.extend(on_link.into_iter().map(add));
    for default in wanted.defaults {
        let route = default.to_route(wanted.metric)?;
        if netns_state.is_self_managed && would_override_other_default(&route, wanted, netns_state)
        {
            continue;
        }
        let rivals = default_routes_to_replace(&route, wanted, netns_state)?;
        steps.extend(rivals.into_iter().map(Step::DelRoute));
        steps.push(Step::AddRoute(RouteWithIfName { dev: dev(), route }));
    }
    steps.extend(beyond.into_iter().map(add));
    let addresses: Vec<IpAddr> = wanted.addresses.iter().map(|ip| ip.ip()).collect();
    if wanted.announce && !addresses.is_empty() {
        steps.push(Step::Announce {
            dev: dev(),
            port: None,
            mac: wanted.mac,
            addresses,
        });
    }
    Ok(steps)
}

/// The steps that change the settings that the user named.
fn requested_sysctl_steps(
    wanted: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
    link_is_there: bool,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for setting in wanted.sysctls {
        let key = sysctl_key_for_link_or_default(&setting.key, wanted.dev, link_is_there);
        let before = netns_state.sysctls.get(&key).ok_or_else(|| {
            Error::not_found(format!("the kernel has no setting `{}`", setting.key))
                .with_hint("see /proc/sys/net for those it has")
        })?;
        if !sysctl_values_equal(before, &setting.value) {
            steps.push(Step::new_set_sysctl(
                NetnsSide::Target,
                setting.clone(),
                before,
            ));
        }
    }
    Ok(steps)
}

/// Settings that the kernel needs before a link can have its addresses.
fn ipv6_and_rp_filter_sysctl_steps(
    wanted: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
    link_is_there: bool,
) -> Vec<Step> {
    let mut steps: Vec<Step> = disable_accept_ra_step(wanted, netns_state, link_is_there)
        .into_iter()
        .collect();
    let dev = wanted.dev;
    let mut want = |key: String, value: &str, bad: &dyn Fn(&str) -> bool| {
        let now =
            netns_state
                .sysctls
                .get(&sysctl_key_for_link_or_default(&key, dev, link_is_there));
        if let Some(before) = now.filter(|now| bad(now)) {
            steps.push(Step::new_set_sysctl(
                NetnsSide::Target,
                Sysctl::new(key, value),
                before,
            ));
        }
    };
    if wanted.families.v6 {
        want(format!("net/ipv6/conf/{dev}/disable_ipv6"), "0", &|now| {
            now != "0"
        });
        want(LO_DISABLE_IPV6_SYSCTL.into(), "0", &|now| now != "0");
    }
    if wanted.families.v4 {
        // The kernel takes the larger of `all` and the link's own: strict (1) drops what
        // arrives on a link that is not the way back, loose (2) does not.
        let all = netns_state.sysctls.get("net/ipv4/conf/all/rp_filter");
        let all_strict = all.is_some_and(|all| all == "1");
        want(format!("net/ipv4/conf/{dev}/rp_filter"), "2", &|now| {
            now == "1" || (all_strict && now == "0")
        });
    }
    steps
}

/// The step after which the link follows no router, whatever addresses it has: the kernel
/// makes itself one of any prefix that somebody on the bridge advertises, and a default route
/// through them. None if it follows none, or the user has a say in that.
fn disable_accept_ra_step(
    wanted: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
    link_is_there: bool,
) -> Option<Step> {
    let key = format!("net/ipv6/conf/{}/accept_ra", wanted.dev);
    let has_ipv6 = link_is_there || wanted.mtu >= IPV6_MIN_MTU;
    if !has_ipv6 || wanted.follows_routers || wanted.sysctls.iter().any(|asked| asked.key == key) {
        return None;
    }
    let before = if link_is_there || !netns_state.has_ipv6() {
        let now = sysctl_key_for_link_or_default(&key, wanted.dev, link_is_there);
        netns_state.sysctls.get(&now).filter(|now| *now != "0")?
    } else {
        // The default, which a new link starts with, is 1 in every namespace unless it was changed;
        // to make sure would cost more than to write a 0 over a 0. It need not be put back, for the
        // link goes with the undo.
        "0"
    };
    Some(Step::new_set_sysctl(
        NetnsSide::Target,
        Sysctl::new(key, "0"),
        before,
    ))
}

/// Whether a default route could take traffic from one on another link, which may be a container's VPN.
fn would_override_other_default(
    route: &Route,
    wanted: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> bool {
    let own_link = netns_state.link(wanted.dev).map(|link| link.index);
    netns_state.routes.iter().any(|other| {
        let ranks_first = wanted.beside && other.metric < route.metric;
        other.destination == route.destination && Some(other.link) != own_link && !ranks_first
    })
}

/// The default routes that would win over `route`, or have its very metric.
fn default_routes_to_replace(
    route: &Route,
    wanted: &DesiredIpConfig<'_>,
    netns_state: &NetnsSnapshot,
) -> Result<Vec<RouteWithIfName>> {
    let rivals = netns_state.routes.iter().filter(|other| {
        other.is_default()
            && other.destination.is_ipv4() == route.destination.is_ipv4()
            && if wanted.beside {
                other.metric == route.metric
            } else {
                other.metric <= route.metric
            }
    });
    rivals
        .map(|rival| {
            let dev = netns_state
                .link_name(rival.link)
                .and_then(|name| name.parse().ok());
            match dev {
                Some(dev) if !rival.multipath => Ok(RouteWithIfName {
                    dev,
                    route: rival.clone(),
                }),
                _ => Err(Error::conflict(format!(
                    "the default route `{rival}` has several next hops or a next-hop object, and could not be restored"
                ))
                .with_hint("pass --metric to add a default route beside it")),
            }
        })
        .collect()
}

/// The settings that planning a recorded attachment must know.
pub fn sysctl_keys_to_read_for_attachment(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<String> {
    let dev = &record.owner.ifname;
    let families = IpFamilySet::from_addresses(record.addresses.iter().copied())
        | IpFamilySet::from_lease_requests(record);
    let of = |is_there| sysctl_keys_to_read(dev, families, &record.sysctls, netns_state, is_there);
    let mut keys = of(false);
    if netns_state.link(dev).is_some() {
        // Mended in place it has its own; made anew it starts with the defaults.
        keys.extend(of(true));
    }
    keys
}
