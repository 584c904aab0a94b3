//! Turns forwarding on for direct routes, and off after them.
//!
//! The global switch is left to the engines. Docker sets the policy of FORWARD to DROP only if it
//! finds that switch off (`setupIPv4Forwarding` in moby's bridge driver), and every engine needs it
//! for as long as it runs. So netpipe sets the switches of single interfaces, which also keeps the
//! host from routing for its other networks. It leaves the default for new interfaces alone, and
//! changes the switch of somebody else's interface only if it has saved the value.

use std::collections::BTreeSet;

use netpipe_context::links::has_owner_mark;
use netpipe_plan::router::names::parse_router_owner_mark;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::is_auto_bridge_mark;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::forwarding::{DEFAULT_CONF_INTERFACE, global_sysctl_key, link_sysctl_key};
use netpipe_sys::link::Link;

/// What the host has for one address family.
pub struct ForwardingPlanner<'a> {
    pub ipv6: bool,
    pub links: &'a [Link],
    pub addresses: &'a [InterfaceAddress],
    /// The recorded bridges. Those of Open vSwitch have no mark in the kernel.
    pub bridges: &'a [IfName],
    /// Reads a sysctl.
    pub get: &'a dyn Fn(&str) -> Option<String>,
}

/// What forwarding depends on in a route.
#[derive(Clone, Copy)]
pub struct RouteUplinkAndSavedSysctls<'a> {
    /// The interface by which the route leaves.
    pub uplink: &'a str,
    /// The sysctls as they were before the first route.
    pub saved: &'a [Sysctl],
}

impl<'a> RouteUplinkAndSavedSysctls<'a> {
    pub fn new(uplink: &'a str, saved: &'a [Sysctl]) -> Self {
        Self { uplink, saved }
    }
}

fn set_host_sysctl_step(key: &str, value: &str, before: &str) -> Step {
    Step::new_set_sysctl(NetnsSide::Host, Sysctl::new(key, value), before)
}

fn is_linux_or_ovs_bridge(link: &Link) -> bool {
    link.is_bridge() || link.kind.as_deref() == Some("openvswitch")
}

/// Whether an interface acts as a router in neighbour discovery. It does not decide about forwarding.
fn link_ipv6_forwarding_sysctl_key(link: &str) -> String {
    format!("net/ipv6/conf/{link}/forwarding")
}

impl ForwardingPlanner<'_> {
    fn sysctl_equals(&self, key: &str, value: &str) -> bool {
        (self.get)(key).as_deref() == Some(value)
    }

    fn plan_sysctl_change(&self, key: &str, value: &str) -> Option<Step> {
        let now = (self.get)(key).filter(|now| now != value)?;
        Some(set_host_sysctl_step(key, value, &now))
    }

    fn is_enabled_globally(&self) -> bool {
        !self.sysctl_equals(global_sysctl_key(self.ipv6), "0")
    }

    fn supports_per_link_forwarding(&self) -> bool {
        (self.get)(&link_sysctl_key(self.ipv6, DEFAULT_CONF_INTERFACE)).is_some()
    }

    /// The interfaces, and the default for new ones. The many ports of attachments do not route.
    fn sysctl_link_names(&self) -> impl Iterator<Item = &str> {
        let is_port = |link: &Link| link.master.is_some() && has_owner_mark(link);
        let others = self.links.iter().filter(move |link| !is_port(link));
        others
            .map(|link| link.name.as_str())
            .chain([DEFAULT_CONF_INTERFACE])
    }

    fn saved_global_value<'s>(&self, saved: &'s [Sysctl]) -> Option<&'s str> {
        let found = saved
            .iter()
            .find(|one| one.key == global_sysctl_key(self.ipv6));
        found.map(|one| one.value.as_str())
    }

    /// Whether the global switch is as the first route found it. A change has overwritten IPv4's
    /// switches of all interfaces, so the saved ones no longer count.
    fn are_saved_values_current(&self, saved: &[Sysctl]) -> bool {
        self.ipv6
            || self.is_enabled_globally()
                == self.saved_global_value(saved).is_some_and(|was| was != "0")
    }

    fn saved_link_sysctl<'s>(&self, saved: &'s [Sysctl], name: &str) -> Option<&'s Sysctl> {
        let key = link_sysctl_key(self.ipv6, name);
        saved.iter().find(|one| one.key == key)
    }

    /// The links of tenants' routers forward whether there are routes or not.
    fn is_netpipe_link(&self, link: &Link) -> bool {
        let is_routers = link
            .alias
            .as_deref()
            .and_then(parse_router_owner_mark)
            .is_some();
        (has_owner_mark(link) && !is_routers)
            || self.bridges.iter().any(|name| name.as_str() == link.name)
    }

    /// Whether containers can have their gateway on a link of netpipe's. A bridge that `attach` has
    /// made has no address at first, and a shim only leads to the host.
    fn can_be_gateway_link(&self, link: &Link) -> bool {
        let is_asked_for =
            is_linux_or_ovs_bridge(link) && !link.alias.as_deref().is_some_and(is_auto_bridge_mark);
        let is_its = |one: &InterfaceAddress| one.link == link.index && !one.link_scope;
        let has_address = link.nic_mode.is_none() && self.addresses.iter().any(is_its);
        link.master.is_none() && (is_asked_for || has_address)
    }

    /// The interfaces that have to forward for a route. Whoever has set the global switch has
    /// decided about those that are not netpipe's.
    fn links_that_must_forward<'s>(
        &'s self,
        route: RouteUplinkAndSavedSysctls<'s>,
    ) -> BTreeSet<&'s str> {
        let RouteUplinkAndSavedSysctls { uplink, saved } = route;
        let by_index = |index| self.links.iter().find(|one| Some(one.index) == index);
        let may_route = |link: &Link| match by_index(link.master) {
            // The uplink may return the host's addresses to its port.
            Some(master) => master.name == uplink,
            None => {
                let below = link.vlan.and_then(|_| by_index(link.peer));
                is_linux_or_ovs_bridge(below.unwrap_or(link))
            }
        };
        let with_others = !self.is_enabled_globally() && self.are_saved_values_current(saved);
        let found = self.links.iter().filter(|link| {
            if self.is_netpipe_link(link) {
                self.can_be_gateway_link(link)
            } else {
                with_others
                    && may_route(link)
                    && self.saved_link_sysctl(saved, &link.name).is_some()
            }
        });
        let names = found.map(|link| link.name.as_str());
        names.chain([uplink]).collect()
    }

    /// The values to save before the first route.
    pub fn sysctls_to_save(&self) -> Vec<Sysctl> {
        let read = |key: String| Some(Sysctl::new(&key, (self.get)(&key)?));
        if self.supports_per_link_forwarding() {
            let keys = self
                .sysctl_link_names()
                .map(|name| link_sysctl_key(self.ipv6, name));
            let is_on = !self.ipv6 && self.is_enabled_globally();
            let global = is_on.then(|| global_sysctl_key(false).to_owned());
            return global.into_iter().chain(keys).filter_map(read).collect();
        }
        if self.is_enabled_globally() {
            return Vec::new();
        }
        // Turning the global switch off resets the roles.
        let routers = self
            .sysctl_link_names()
            .map(link_ipv6_forwarding_sysctl_key)
            .filter(|key| self.sysctl_equals(key, "1"));
        let keys = [global_sysctl_key(true).to_owned()]
            .into_iter()
            .chain(routers);
        keys.filter_map(read).collect()
    }

    /// The values to save for a further route: those of the earlier ones, and that of an uplink
    /// which is newer than they are.
    pub fn saved_sysctls_with_uplink(&self, earlier: Vec<Sysctl>, uplink: &str) -> Vec<Sysctl> {
        let mut saved = earlier;
        let is_meant = |link: &Link| link.name == uplink && !self.is_netpipe_link(link);
        if self.links.iter().any(is_meant)
            && self.saved_global_value(&saved) != Some("0")
            && self.are_saved_values_current(&saved)
        {
            let key = link_sysctl_key(self.ipv6, uplink);
            saved.extend((self.get)(&key).map(|value| Sysctl::new(&key, value)));
        }
        let mut seen = BTreeSet::new();
        saved.retain(|one| seen.insert(one.key.clone()));
        saved
    }

    /// The step that a link of netpipe's lacks to forward for a route.
    pub fn plan_enable_on_link(
        &self,
        route: RouteUplinkAndSavedSysctls<'_>,
        link: &str,
    ) -> Option<Step> {
        let is_needed = !(self.ipv6 && self.is_enabled_globally())
            && self.links_that_must_forward(route).contains(link);
        let step = self.plan_sysctl_change(&link_sysctl_key(self.ipv6, link), "1");
        step.filter(|_| is_needed)
    }

    /// The steps that make the host forward between a route's uplink and its containers.
    pub fn plan_enable(&self, route: RouteUplinkAndSavedSysctls<'_>) -> Vec<Step> {
        if self.ipv6 && self.is_enabled_globally() {
            return Vec::new();
        }
        if !self.supports_per_link_forwarding() {
            return self.plan_enable_ipv6_globally();
        }
        let names = self.links_that_must_forward(route).into_iter();
        let keys = names.map(|name| link_sysctl_key(self.ipv6, name));
        keys.filter_map(|key| self.plan_sysctl_change(&key, "1"))
            .collect()
    }

    /// For IPv6 before Linux 6.17. The switch also makes every interface a router, which accepts no
    /// router advertisements, and drops the default routes from them unless `accept_ra` is 2
    /// (`addrconf_fixup_forwarding` in net/ipv6/addrconf.c). So the interfaces become hosts again.
    /// Docker then finds the default off, and sets its policy (`setupIPv6Forwarding`).
    fn plan_enable_ipv6_globally(&self) -> Vec<Step> {
        let hosts = self
            .sysctl_link_names()
            .filter(|name| self.sysctl_equals(&link_ipv6_forwarding_sysctl_key(name), "0"));
        let hosts: Vec<_> = hosts.collect();
        let accept_ra = |name| format!("net/ipv6/conf/{name}/accept_ra");
        let listening = hosts
            .iter()
            .filter(|name| **name != DEFAULT_CONF_INTERFACE)
            .map(accept_ra);
        let listening: Vec<_> = listening
            .filter(|key| self.sysctl_equals(key, "1"))
            .collect();
        let mut steps: Vec<_> = listening
            .iter()
            .map(|key| set_host_sysctl_step(key, "2", "1"))
            .collect();
        steps.push(set_host_sysctl_step(global_sysctl_key(true), "1", "0"));
        // An undo leaves them hosts.
        steps.extend(
            hosts
                .iter()
                .map(|name| set_host_sysctl_step(&link_ipv6_forwarding_sysctl_key(name), "0", "0")),
        );
        steps.extend(
            listening
                .iter()
                .map(|key| set_host_sysctl_step(key, "1", "2")),
        );
        steps
    }

    fn was_enabled_on_link(&self, saved: &[Sysctl], name: &str) -> bool {
        let before = self
            .saved_link_sysctl(saved, name)
            .or(self.saved_link_sysctl(saved, DEFAULT_CONF_INTERFACE));
        self.are_saved_values_current(saved) && before.is_some_and(|one| one.value != "0")
    }

    /// The switches of single links that a route needs, each with whether it found it off.
    pub fn required_link_sysctls(
        &self,
        route: RouteUplinkAndSavedSysctls<'_>,
    ) -> Vec<(String, bool)> {
        let is_off =
            |name| !self.is_enabled_globally() && !self.was_enabled_on_link(route.saved, name);
        let names = self.links_that_must_forward(route).into_iter();
        names
            .map(|name| (link_sysctl_key(self.ipv6, name), is_off(name)))
            .collect()
    }

    /// The steps that follow the removal of a route. `others` are the routes that stay.
    pub fn plan_disable(
        &self,
        route: RouteUplinkAndSavedSysctls<'_>,
        others: &[RouteUplinkAndSavedSysctls<'_>],
    ) -> Vec<Step> {
        let saved = route.saved;
        if self.saved_global_value(saved) == Some("0") {
            return if others.is_empty() && !self.is_needed_by_engine() {
                self.plan_restore_sysctls(saved)
            } else {
                Vec::new()
            };
        }
        if !self.are_saved_values_current(saved) && self.is_enabled_globally() {
            return Vec::new();
        }
        let mut names = self.links_that_must_forward(route);
        if others.is_empty() {
            // One may have lost its address or become a port since it was turned on.
            let own = self.links.iter().filter(|link| self.is_netpipe_link(link));
            let own = own.filter(|_| !self.is_enabled_globally());
            names.extend(own.map(|link| link.name.as_str()));
        }
        for other in others {
            names = &names - &self.links_that_must_forward(*other);
        }
        let names = names
            .into_iter()
            .filter(|name| !self.was_enabled_on_link(saved, name));
        let keys = names.map(|name| link_sysctl_key(self.ipv6, name));
        keys.filter_map(|key| self.plan_sysctl_change(&key, "0"))
            .collect()
    }

    /// Whether somebody else's bridge is a gateway, such as `docker0` or `podman0`. Its owner found
    /// the global switch on, and relies on it.
    fn is_needed_by_engine(&self) -> bool {
        let own = self.addresses.iter();
        let mut own = own.filter(|one| !one.link_scope && one.ip.is_ipv6() == self.ipv6);
        own.any(|address| {
            let link = self.links.iter().find(|link| link.index == address.link);
            link.is_some_and(|link| link.is_bridge() && !has_owner_mark(link))
        })
    }

    /// The global switch comes first and changes the others, so all are written without comparing.
    fn plan_restore_sysctls(&self, saved: &[Sysctl]) -> Vec<Step> {
        if saved
            .iter()
            .all(|one| self.plan_sysctl_change(&one.key, &one.value).is_none())
        {
            return Vec::new();
        }
        let step = |one: &Sysctl| {
            Some(set_host_sysctl_step(
                &one.key,
                &one.value,
                &(self.get)(&one.key)?,
            ))
        };
        saved.iter().filter_map(step).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_spec::OWNER_MARK_PREFIX;

    const ROUTE_VIA_ETH0: RouteUplinkAndSavedSysctls<'_> = RouteUplinkAndSavedSysctls {
        uplink: "eth0",
        saved: &[],
    };

    /// Runs `decide` on a host with two NICs and a bridge. Its sysctls are 0, except those in `on`.
    fn format_planned_sysctls(
        (ipv6, is_recent): (bool, bool),
        on: &[&str],
        decide: impl Fn(&ForwardingPlanner<'_>) -> Vec<Step>,
    ) -> String {
        let mut links = ["eth0", "eth1", "br0"].map(|name| Link {
            name: name.into(),
            ..Link::default()
        });
        links[2].alias = Some(OWNER_MARK_PREFIX.into());
        links[2].kind = Some("bridge".into());
        let get = |key: &str| {
            let value = u8::from(on.iter().any(|end| key.ends_with(end)));
            (is_recent || !key.ends_with("force_forwarding")).then(|| value.to_string())
        };
        let steps = decide(&ForwardingPlanner {
            ipv6,
            links: &links,
            addresses: &[],
            bridges: &[],
            get: &get,
        });
        let short = steps.iter().map(|step| match step {
            Step::SetSysctl { setting, .. } => setting.to_string().replace("conf/", ""),
            other => panic!("{other:?}"),
        });
        let short: Vec<_> = short
            .map(|text| text["net/ipv4/".len()..].to_owned())
            .collect();
        short.join(" ")
    }

    #[test]
    fn only_the_uplink_and_the_bridges_forward() {
        assert_eq!(
            format_planned_sysctls((false, true), &[], |host| host.plan_enable(ROUTE_VIA_ETH0)),
            "br0/forwarding=1 eth0/forwarding=1"
        );
    }

    #[test]
    fn an_old_kernel_forwards_ipv6_and_stays_a_host() {
        assert_eq!(
            format_planned_sysctls(
                (true, false),
                &["eth0/accept_ra", "br0/forwarding"],
                |host| host.plan_enable(ROUTE_VIA_ETH0)
            ),
            "eth0/accept_ra=2 all/forwarding=1 eth0/forwarding=0 eth1/forwarding=0 \
             default/forwarding=0 eth0/accept_ra=1"
        );
    }

    #[test]
    fn forwarding_stays_for_whoever_else_needs_it() {
        let saved = [
            ("eth0", "0"),
            ("eth1", "0"),
            ("br0", "1"),
            (DEFAULT_CONF_INTERFACE, "0"),
        ];
        let saved = saved.map(|(name, value)| Sysctl::new(link_sysctl_key(false, name), value));
        let by = |uplink| RouteUplinkAndSavedSysctls::new(uplink, &saved);
        let off = |on: &[&str], others: &[RouteUplinkAndSavedSysctls<'_>]| {
            format_planned_sysctls((false, true), on, |host| {
                host.plan_disable(by("eth0"), others)
            })
        };
        let all = ["/forwarding"];
        assert_eq!(off(&all, &[]), "eth0/forwarding=0");
        assert_eq!(off(&all, &[by("eth1")]), "eth0/forwarding=0");
        assert_eq!(off(&all, &[by("eth0")]), "");
        assert_eq!(off(&["/forwarding", "ip_forward"], &[]), "");
    }
}
