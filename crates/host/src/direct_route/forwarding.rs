//! Decides which forwarding sysctls `netpipe direct-route add` turns on (`plan_enable`), and which
//! ones the route's removal turns off again (`plan_disable`).
//!
//! A direct route leads to the containers of another host, say `10.2.0.0/24` via `eth0`. For it to
//! work, this host must forward between its bridge `br0` and `eth0`, the route's *uplink*. The
//! global sysctl would do that, but would also make the host route for all of its other networks.
//! So forwarding is enabled per link where possible, here on `br0` and `eth0`:
//! - IPv4: each link's `forwarding` decides. Changing the global sysctl overwrites all of them.
//! - IPv6 since Linux 6.17: a link forwards if its `force_forwarding` or the global sysctl is on.
//! - IPv6 on older kernels: there is just the global sysctl, so netpipe turns that on.
//!
//! There is a second reason to leave the global sysctl to the container engines. Docker sets the
//! policy of FORWARD to DROP only if it finds that sysctl off (`setupIPv4Forwarding` in moby's
//! bridge driver), and every engine needs the sysctl for as long as it runs.
//!
//! Turning forwarding off is the harder half, because others may rely on it. The first route's
//! record therefore *saves* the sysctls' values. A link goes back to off only if it was off then
//! and no remaining route needs it. netpipe changes a *foreign* link (one that it did not create)
//! only if that is an uplink or its old value is saved. The per-link method does not change the
//! default for new interfaces.

use std::collections::BTreeSet;

use netpipe_context::links::has_owner_mark;
use netpipe_plan::router::names::parse_router_owner_mark;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::is_auto_bridge_mark;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::forwarding::{DEFAULT_CONF_INTERFACE, global_sysctl_key, link_sysctl_key};
use netpipe_sys::link::Link;

const OFF: &str = "0";
const ON: &str = "1";

/// The value of `accept_ra` with which an interface accepts router advertisements even as a router.
const ACCEPT_RA_ALWAYS: &str = "2";

/// What a route's saved sysctls say about the global sysctl before the first direct route.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SavedGlobalSysctl {
    /// The global sysctl is not among the saved ones. For IPv4 this means that it was off.
    NotSaved,
    /// Someone else had already turned the global sysctl on.
    WasOn,
    /// The global sysctl was off, and netpipe turned it on because the kernel has no per-link
    /// switch.
    TurnedOnByNetpipe,
}

/// Plans the forwarding sysctls of one address family from the host's current links and addresses.
pub struct ForwardingPlanner<'a> {
    pub ipv6: bool,
    pub links: &'a [Link],
    pub addresses: &'a [InterfaceAddress],
    /// The names of the recorded bridges. They are needed because Open vSwitch bridges have no
    /// owner mark in the kernel.
    pub bridges: &'a [IfName],
    /// Reads a sysctl by key. Returns `None` if the sysctl does not exist.
    pub read_sysctl: &'a dyn Fn(&str) -> Option<String>,
}

/// The parts of a direct route that determine which forwarding sysctls it needs.
#[derive(Clone, Copy)]
pub struct RouteForwardingInputs<'a> {
    /// The name of the route's outgoing interface.
    pub uplink: &'a str,
    /// The values that the sysctls had before the first direct route was added.
    pub saved: &'a [Sysctl],
}

impl<'a> RouteForwardingInputs<'a> {
    pub fn new(uplink: &'a str, saved: &'a [Sysctl]) -> Self {
        Self { uplink, saved }
    }
}

impl ForwardingPlanner<'_> {
    pub fn plan_enable(&self, route: RouteForwardingInputs<'_>) -> Vec<Step> {
        if self.forwards_on_all_links() {
            return Vec::new();
        }
        if !self.supports_per_link_forwarding() {
            return self.plan_enable_ipv6_globally();
        }

        self.links_that_must_forward(route)
            .into_iter()
            .map(|name| link_sysctl_key(self.ipv6, name))
            .filter_map(|key| self.plan_sysctl_change(&key, ON))
            .collect()
    }

    /// Plans enabling forwarding on one netpipe link, if the route needs that and it is off. This
    /// is `plan_enable` for a single link, and never touches the global sysctl.
    pub fn plan_enable_on_link(
        &self,
        route: RouteForwardingInputs<'_>,
        link: &str,
    ) -> Option<Step> {
        if self.forwards_on_all_links() {
            return None;
        }
        if !self.links_that_must_forward(route).contains(link) {
            return None;
        }
        self.plan_sysctl_change(&link_sysctl_key(self.ipv6, link), ON)
    }

    /// Plans making all links forward, including later ones.
    pub fn plan_enable_globally(&self) -> Vec<Step> {
        if self.ipv6 && !self.is_enabled_globally() {
            return self.plan_enable_ipv6_globally();
        }
        Vec::from_iter(self.plan_sysctl_change(global_sysctl_key(self.ipv6), ON))
    }

    /// Plans enabling IPv6 forwarding with the global sysctl, the only way before Linux 6.17.
    ///
    /// The global sysctl also makes every interface a router. A router ignores router
    /// advertisements and drops the default routes learned from them, unless `accept_ra` is 2
    /// (`addrconf_fixup_forwarding` in net/ipv6/addrconf.c). So the steps turn the interfaces back
    /// into hosts. Docker then finds forwarding off in `default`, and sets its firewall policy
    /// (`setupIPv6Forwarding`).
    fn plan_enable_ipv6_globally(&self) -> Vec<Step> {
        // Writing the global sysctl overwrites that of each interface. So first note which
        // interfaces act as hosts, and which of those accept router advertisements.
        let host_mode_links: Vec<_> = self
            .sysctl_link_names()
            .filter(|name| self.sysctl_equals(&link_ipv6_forwarding_sysctl_key(name), OFF))
            .collect();
        let accept_ra_keys: Vec<_> = host_mode_links
            .iter()
            .filter(|name| **name != DEFAULT_CONF_INTERFACE)
            .map(|name| format!("net/ipv6/conf/{name}/accept_ra"))
            .filter(|key| self.sysctl_equals(key, ON))
            .collect();

        // Let those interfaces accept advertisements even as routers, so that they keep their
        // default routes for the moment. Then flip the global sysctl, and put both settings back.
        let mut steps = Vec::new();
        for key in &accept_ra_keys {
            steps.push(build_host_sysctl_step(key, ACCEPT_RA_ALWAYS, ON));
        }
        steps.push(build_host_sysctl_step(global_ipv6_sysctl_key(), ON, OFF));
        for name in host_mode_links {
            // Turn the interface's `forwarding` off again. An undo must not make the interface a
            // router either.
            let key = link_ipv6_forwarding_sysctl_key(name);
            let value_after_undo = OFF;
            steps.push(build_host_sysctl_step(&key, OFF, value_after_undo));
        }
        for key in &accept_ra_keys {
            steps.push(build_host_sysctl_step(key, ON, ACCEPT_RA_ALWAYS));
        }
        steps
    }

    /// Plans disabling forwarding after `route` is removed. The links of the `remaining_routes`
    /// keep forwarding.
    ///
    /// The first case that applies decides:
    /// - netpipe has turned on the global IPv6 sysctl, on an older kernel: the saved values are
    ///   restored, unless another route or a container engine depends on that sysctl.
    /// - Someone else, such as a Docker daemon that started later, has turned on the global IPv4
    ///   sysctl since the values were saved: nothing changes, because that would break their
    ///   traffic.
    /// - Otherwise each link that no route needs any more is turned off, unless it forwarded before
    ///   the first route.
    pub fn plan_disable(
        &self,
        route: RouteForwardingInputs<'_>,
        remaining_routes: &[RouteForwardingInputs<'_>],
    ) -> Vec<Step> {
        let saved = route.saved;
        if self.saved_global_sysctl(saved) == SavedGlobalSysctl::TurnedOnByNetpipe {
            let is_still_needed =
                !remaining_routes.is_empty() || self.container_engine_may_need_forwarding();
            if is_still_needed {
                return Vec::new();
            }
            return self.plan_restore_sysctls(saved);
        }

        if !self.do_saved_link_sysctls_still_apply(saved) && self.is_enabled_globally() {
            return Vec::new();
        }

        let mut steps = Vec::new();
        for name in self.links_no_longer_needed(route, remaining_routes) {
            if !self.was_enabled_on_link(saved, name) {
                steps.extend(self.plan_sysctl_change(&link_sysctl_key(self.ipv6, name), OFF));
            }
        }
        steps
    }

    fn links_no_longer_needed<'s>(
        &'s self,
        route: RouteForwardingInputs<'s>,
        remaining_routes: &[RouteForwardingInputs<'s>],
    ) -> BTreeSet<&'s str> {
        let mut names = self.links_that_must_forward(route);
        // With the last route, include every netpipe link: a link may have lost its address or become
        // a port since its forwarding was enabled.
        if remaining_routes.is_empty() && !self.is_enabled_globally() {
            let netpipe_links = self.links.iter().filter(|link| self.is_netpipe_link(link));
            names.extend(netpipe_links.map(|link| link.name.as_str()));
        }

        for other in remaining_routes {
            names = &names - &self.links_that_must_forward(*other);
        }
        names
    }

    /// Returns whether a Linux bridge that netpipe did not create, such as `docker0` or `podman0`,
    /// has an address of this family that is not link-local. It is then assumed to be the gateway
    /// of a container engine that relies on the global forwarding sysctl.
    fn container_engine_may_need_forwarding(&self) -> bool {
        self.addresses
            .iter()
            .filter(|address| !address.link_scope && address.ip.is_ipv6() == self.ipv6)
            .any(|address| {
                let link = self.links.iter().find(|link| link.index == address.link);
                link.is_some_and(|link| link.is_bridge() && !has_owner_mark(link))
            })
    }

    /// Plans restoring the saved sysctls. The global sysctl comes first and changes the others, so
    /// if any value differs, all are written.
    fn plan_restore_sysctls(&self, saved: &[Sysctl]) -> Vec<Step> {
        let differs =
            |setting: &Sysctl| self.plan_sysctl_change(&setting.key, &setting.value).is_some();
        if !saved.iter().any(differs) {
            return Vec::new();
        }

        let mut steps = Vec::new();
        for setting in saved {
            if let Some(current) = (self.read_sysctl)(&setting.key) {
                steps.push(build_host_sysctl_step(&setting.key, &setting.value, &current));
            }
        }
        steps
    }

    /// Returns the sysctl values to save before the first direct route is added.
    pub fn sysctls_to_save(&self) -> Vec<Sysctl> {
        let keys = if self.supports_per_link_forwarding() {
            self.keys_to_save_per_link()
        } else {
            self.keys_to_save_for_global_ipv6()
        };
        let read = |key: String| Some(Sysctl::new(&key, (self.read_sysctl)(&key)?));
        keys.into_iter().filter_map(read).collect()
    }

    /// Lists the forwarding sysctl of each link in `sysctl_link_names`. For IPv4, the list starts
    /// with the global sysctl if forwarding is on globally.
    fn keys_to_save_per_link(&self) -> Vec<String> {
        let mut keys = Vec::new();
        // The global IPv4 sysctl is saved only if it is on, so its absence from the list means that
        // it was off.
        if !self.ipv6 && self.is_enabled_globally() {
            keys.push(global_sysctl_key(self.ipv6).to_owned());
        }
        keys.extend(self.sysctl_link_names().map(|name| link_sysctl_key(self.ipv6, name)));
        keys
    }

    /// Lists the global IPv6 sysctl, and the `forwarding` sysctls of the interfaces that act as
    /// routers, because turning the global sysctl off again resets those. The list is empty if the
    /// global sysctl is already on.
    fn keys_to_save_for_global_ipv6(&self) -> Vec<String> {
        if self.is_enabled_globally() {
            return Vec::new();
        }

        let mut keys = vec![global_ipv6_sysctl_key().to_owned()];
        let forwarding_keys = self.sysctl_link_names().map(link_ipv6_forwarding_sysctl_key);
        keys.extend(forwarding_keys.filter(|key| self.sysctl_equals(key, ON)));
        keys
    }

    /// Returns the sysctl values to save for an additional route: the values saved for earlier
    /// routes, plus the value of an uplink that was created after those routes.
    pub fn saved_sysctls_with_uplink(
        &self,
        earlier_saved: Vec<Sysctl>,
        uplink: &str,
    ) -> Vec<Sysctl> {
        let mut saved = earlier_saved;
        // Save the present value of an uplink that netpipe did not create. That is pointless if
        // netpipe itself has turned on the global sysctl. It is also pointless if the global IPv4
        // sysctl has changed since the first route, because that overwrites the sysctl of every
        // link.
        let is_foreign_uplink = |link: &Link| link.name == uplink && !self.is_netpipe_link(link);
        if self.links.iter().any(is_foreign_uplink)
            && self.saved_global_sysctl(&saved) != SavedGlobalSysctl::TurnedOnByNetpipe
            && self.do_saved_link_sysctls_still_apply(&saved)
        {
            let key = link_sysctl_key(self.ipv6, uplink);
            if let Some(value) = (self.read_sysctl)(&key) {
                saved.push(Sysctl::new(&key, value));
            }
        }

        let mut seen_keys = BTreeSet::new();
        saved.retain(|setting| seen_keys.insert(setting.key.clone()));
        saved
    }

    /// Lists the per-link forwarding sysctls that a route needs, each with whether it was off
    /// before the first direct route. None counts as off while the global sysctl is on.
    pub fn required_link_sysctls(&self, route: RouteForwardingInputs<'_>) -> Vec<(String, bool)> {
        let was_off =
            |name| !self.is_enabled_globally() && !self.was_enabled_on_link(route.saved, name);
        self.links_that_must_forward(route)
            .into_iter()
            .map(|name| (link_sysctl_key(self.ipv6, name), was_off(name)))
            .collect()
    }

    /// Returns the names of the interfaces that must forward for a route:
    ///
    /// - The uplink, in any case.
    /// - netpipe's links that containers may use as their gateway.
    /// - Foreign links that may route for containers, such as `docker0`, if their old value is
    ///   saved and can be put back. While the global sysctl is on, they are left to whoever set
    ///   that.
    fn links_that_must_forward<'s>(
        &'s self,
        route: RouteForwardingInputs<'s>,
    ) -> BTreeSet<&'s str> {
        let RouteForwardingInputs { uplink, saved } = route;
        let includes_foreign_links =
            !self.is_enabled_globally() && self.do_saved_link_sysctls_still_apply(saved);

        let mut names = BTreeSet::from([uplink]);
        for link in self.links {
            let must_forward = if self.is_netpipe_link(link) {
                self.can_be_gateway_link(link)
            } else {
                includes_foreign_links
                    && self.may_route_for_containers(link, uplink)
                    && self.saved_link_sysctl(saved, &link.name).is_some()
            };
            if must_forward {
                names.insert(link.name.as_str());
            }
        }
        names
    }

    fn sysctl_equals(&self, key: &str, value: &str) -> bool {
        (self.read_sysctl)(key).as_deref() == Some(value)
    }

    /// Plans setting a sysctl. Returns `None` if it already has the value, or does not exist.
    fn plan_sysctl_change(&self, key: &str, value: &str) -> Option<Step> {
        let current = (self.read_sysctl)(key).filter(|current| current != value)?;
        Some(build_host_sysctl_step(key, value, &current))
    }

    fn is_enabled_globally(&self) -> bool {
        !self.sysctl_equals(global_sysctl_key(self.ipv6), OFF)
    }

    /// Returns whether the kernel has a forwarding sysctl for each link, going by that of
    /// `default`. For IPv6, that takes Linux 6.17.
    fn supports_per_link_forwarding(&self) -> bool {
        (self.read_sysctl)(&link_sysctl_key(self.ipv6, DEFAULT_CONF_INTERFACE)).is_some()
    }

    /// Returns the names of the interfaces whose sysctls matter, plus `default` for new interfaces.
    /// Skips netpipe's own bridge ports, which may be many and do not route.
    fn sysctl_link_names(&self) -> impl Iterator<Item = &str> {
        let is_port = |link: &Link| link.master.is_some() && has_owner_mark(link);
        self.links
            .iter()
            .filter(move |link| !is_port(link))
            .map(|link| link.name.as_str())
            .chain([DEFAULT_CONF_INTERFACE])
    }

    fn saved_global_sysctl(&self, saved: &[Sysctl]) -> SavedGlobalSysctl {
        let key = global_sysctl_key(self.ipv6);
        match saved.iter().find(|setting| setting.key == key) {
            None => SavedGlobalSysctl::NotSaved,
            Some(setting) if setting.value == OFF => SavedGlobalSysctl::TurnedOnByNetpipe,
            Some(_) => SavedGlobalSysctl::WasOn,
        }
    }

    /// Returns whether the global sysctl makes every link forward, whatever the link's own sysctl
    /// says. Only the IPv6 sysctl does that.
    fn forwards_on_all_links(&self) -> bool {
        self.ipv6 && self.is_enabled_globally()
    }

    /// Returns whether the saved per-link values still apply. Changing the global IPv4 sysctl
    /// overwrites the sysctls of all interfaces, so IPv4 values apply only if the global sysctl is
    /// unchanged since the first route was added.
    fn do_saved_link_sysctls_still_apply(&self, saved: &[Sysctl]) -> bool {
        if self.ipv6 {
            return true;
        }
        let was_enabled_globally = self.saved_global_sysctl(saved) == SavedGlobalSysctl::WasOn;
        self.is_enabled_globally() == was_enabled_globally
    }

    fn saved_link_sysctl<'s>(&self, saved: &'s [Sysctl], name: &str) -> Option<&'s Sysctl> {
        let key = link_sysctl_key(self.ipv6, name);
        saved.iter().find(|setting| setting.key == key)
    }

    /// Returns whether netpipe manages forwarding on this link for direct routes. Links of tenants'
    /// routers are excluded, because they forward with or without routes.
    fn is_netpipe_link(&self, link: &Link) -> bool {
        let is_router_link = link.alias.as_deref().and_then(parse_router_owner_mark).is_some();
        // An Open vSwitch bridge has no owner mark in the kernel, so it is recognised by its
        // recorded name.
        (has_owner_mark(link) && !is_router_link)
            || self.bridges.iter().any(|name| name.as_str() == link.name)
    }

    /// Returns whether this netpipe link can be a gateway for containers. It must not be a bridge
    /// port, and must be a permanent bridge or have an address.
    ///
    /// This excludes a bridge that `attach` created and that has no address yet. The host's macvlan
    /// and ipvlan links are excluded too, because they lead only to the host.
    fn can_be_gateway_link(&self, link: &Link) -> bool {
        let is_permanent_bridge =
            is_linux_or_ovs_bridge(link) && !link.alias.as_deref().is_some_and(is_auto_bridge_mark);
        let is_on_link =
            |address: &InterfaceAddress| address.link == link.index && !address.link_scope;
        // `nic_mode` is set for a macvlan or ipvlan link, whose addresses do not count.
        let has_address = link.nic_mode.is_none() && self.addresses.iter().any(is_on_link);
        link.master.is_none() && (is_permanent_bridge || has_address)
    }

    /// Returns whether a link that netpipe did not create may have to route for containers: it is a
    /// port of the uplink, a bridge, or a VLAN on a bridge.
    fn may_route_for_containers(&self, link: &Link, uplink: &str) -> bool {
        let link_by_index = |index| self.links.iter().find(|link| Some(link.index) == index);
        if let Some(master) = link_by_index(link.master) {
            // A port of the uplink must forward too, because the host's addresses may move back to
            // that port.
            return master.name == uplink;
        }

        // A VLAN link such as `br0.10` is judged by the link that it sits on, which `peer` names.
        let vlan_parent = if link.vlan.is_some() { link_by_index(link.peer) } else { None };
        is_linux_or_ovs_bridge(vlan_parent.unwrap_or(link))
    }

    /// Returns whether the link forwarded before the first direct route. A link without a saved
    /// value is judged by the saved default.
    fn was_enabled_on_link(&self, saved: &[Sysctl], name: &str) -> bool {
        let before = self
            .saved_link_sysctl(saved, name)
            .or(self.saved_link_sysctl(saved, DEFAULT_CONF_INTERFACE));
        self.do_saved_link_sysctls_still_apply(saved)
            && before.is_some_and(|setting| setting.value != OFF)
    }
}

/// Builds the step that sets a host's sysctl to `value`. An undo writes `before`.
fn build_host_sysctl_step(key: &str, value: &str, before: &str) -> Step {
    Step::build_set_sysctl_step(NetnsSide::Host, Sysctl::new(key, value), before)
}

fn global_ipv6_sysctl_key() -> &'static str {
    let ipv6 = true;
    global_sysctl_key(ipv6)
}

fn is_linux_or_ovs_bridge(link: &Link) -> bool {
    link.is_bridge() || link.kind.as_deref() == Some("openvswitch")
}

/// Returns the key of an interface's IPv6 `forwarding` sysctl. Despite its name, this sysctl only
/// sets whether the interface acts as a router in neighbour discovery.
fn link_ipv6_forwarding_sysctl_key(link: &str) -> String {
    format!("net/ipv6/conf/{link}/forwarding")
}

#[cfg(test)]
mod tests {
    use super::*;
    use netpipe_spec::OWNER_MARK_PREFIX;

    const ROUTE_VIA_ETH0: RouteForwardingInputs<'_> =
        RouteForwardingInputs { uplink: "eth0", saved: &[] };

    /// Runs `plan` on a host with two NICs and a bridge, and formats the planned sysctls. All
    /// sysctls are 0, except those whose keys end with an entry of `enabled`. The first argument
    /// says whether to plan IPv6, and whether the kernel has per-link IPv6 forwarding.
    fn format_planned_sysctls(
        (ipv6, is_recent_kernel): (bool, bool),
        enabled: &[&str],
        plan: impl Fn(&ForwardingPlanner<'_>) -> Vec<Step>,
    ) -> String {
        let mut links =
            ["eth0", "eth1", "br0"].map(|name| Link { name: name.into(), ..Link::default() });
        links[2].alias = Some(OWNER_MARK_PREFIX.into());
        links[2].kind = Some("bridge".into());
        let get = |key: &str| {
            let value = u8::from(enabled.iter().any(|suffix| key.ends_with(suffix)));
            (is_recent_kernel || !key.ends_with("force_forwarding")).then(|| value.to_string())
        };

        let steps = plan(&ForwardingPlanner {
            ipv6,
            links: &links,
            addresses: &[],
            bridges: &[],
            read_sysctl: &get,
        });

        let settings = steps.iter().map(|step| match step {
            Step::SetSysctl { setting, .. } => setting.to_string().replace("conf/", ""),
            other => panic!("{other:?}"),
        });
        let settings: Vec<_> = settings.map(|text| text["net/ipv4/".len()..].to_owned()).collect();
        settings.join(" ")
    }

    #[test]
    fn only_the_uplink_and_the_bridges_forward() {
        assert_eq!(
            format_planned_sysctls((false, true), &[], |planner| planner
                .plan_enable(ROUTE_VIA_ETH0)),
            "br0/forwarding=1 eth0/forwarding=1"
        );
    }

    #[test]
    fn an_old_kernel_forwards_ipv6_and_stays_a_host() {
        assert_eq!(
            format_planned_sysctls(
                (true, false),
                &["eth0/accept_ra", "br0/forwarding"],
                |planner| planner.plan_enable(ROUTE_VIA_ETH0)
            ),
            "eth0/accept_ra=2 all/forwarding=1 eth0/forwarding=0 eth1/forwarding=0 \
             default/forwarding=0 eth0/accept_ra=1"
        );
    }

    #[test]
    fn forwarding_stays_for_whoever_else_needs_it() {
        let saved = [("eth0", "0"), ("eth1", "0"), ("br0", "1"), (DEFAULT_CONF_INTERFACE, "0")];
        let saved = saved.map(|(name, value)| Sysctl::new(link_sysctl_key(false, name), value));
        let route_via = |uplink| RouteForwardingInputs::new(uplink, &saved);
        let plan_disable = |enabled: &[&str], others: &[RouteForwardingInputs<'_>]| {
            format_planned_sysctls((false, true), enabled, |planner| {
                planner.plan_disable(route_via("eth0"), others)
            })
        };
        let all_links = ["/forwarding"];

        assert_eq!(plan_disable(&all_links, &[]), "eth0/forwarding=0");
        assert_eq!(plan_disable(&all_links, &[route_via("eth1")]), "eth0/forwarding=0");
        assert_eq!(plan_disable(&all_links, &[route_via("eth0")]), "");
        assert_eq!(plan_disable(&["/forwarding", "ip_forward"], &[]), "");
    }
}
