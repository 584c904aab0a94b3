//! Plans the addresses, routes and settings of the host's end of a router's uplink.

use std::collections::BTreeSet;

use super::desired::DesiredRouter;
use super::veth_pair;
use crate::change_plan::{self, PlannedChange};
use crate::netns_diff::is_not_loopback_or_link_local6;
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::RouterStepNetns;
use netpipe_plan::router::{NetnsConfigObject, tenant_snat_range};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::static_route;
use netpipe_sys::{addr, sysctl};

/// Plans the changes to the uplink's end on the host. `rate_limits` take effect before it comes up.
pub(super) fn plan_uplink_changes(
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    host_end: veth_pair::HostVethEndPlan,
    rate_limits: Vec<PlannedChange>,
) -> Result<Vec<PlannedChange>> {
    let mut changes = Vec::new();
    if !host_end.steps.is_empty() {
        changes
            .push(PlannedChange::new("its uplink to the host is missing".into(), host_end.steps));
    }
    changes.extend(rate_limits);

    let Some(link) = host_end.link else {
        for object in &router.outside {
            changes.push(
                PlannedChange::change_adding_missing_netns_object(&RouterStepNetns::Host, object)
                    .without_description(),
            );
        }
        return Ok(changes);
    };

    let name: IfName = link.name.parse()?;
    let actual = UplinkState::read(host, router, &link, &name)?;
    changes.extend(plan_ipv6_forwarding_reset(router, &name));
    for missing in router.outside.difference(&actual.objects) {
        changes.push(PlannedChange::change_adding_missing_netns_object(
            &RouterStepNetns::Host,
            missing,
        ));
    }
    changes.extend(plan_deleting_undesired_uplink_config(&router.outside, &actual.deletable));
    Ok(changes)
}

/// Plans to turn off IPv6 forwarding on the uplink of a tenant without IPv6.
///
/// An interrupted change may have turned on the forwarding and nothing else.
fn plan_ipv6_forwarding_reset(router: &DesiredRouter, uplink: &IfName) -> Option<PlannedChange> {
    let ipv6_sysctl =
        |name, value| NetnsConfigObject::new_link_sysctl("ipv6/conf", uplink, name, value);
    let is_forwarding = |link: &str| {
        sysctl::get(&format!("net/ipv6/conf/{link}/force_forwarding"))
            .is_some_and(|value| value == "1")
    };
    let needs_reset = router.outside.contains(&ipv6_sysctl("disable_ipv6", "1"))
        && is_forwarding(uplink.as_str())
        && !is_forwarding("default");
    if !needs_reset {
        return None;
    }

    let reset = ipv6_sysctl("force_forwarding", "0");
    Some(
        PlannedChange::change_adding_missing_netns_object(&RouterStepNetns::Host, &reset)
            .without_description(),
    )
}

struct UplinkState {
    objects: BTreeSet<NetnsConfigObject>,
    /// The addresses and routes among `objects` that netpipe deletes unless they are desired.
    deletable: BTreeSet<NetnsConfigObject>,
}

impl UplinkState {
    fn read(
        host: &mut NetlinkSocket,
        router: &DesiredRouter,
        link: &Link,
        name: &IfName,
    ) -> Result<Self> {
        let addresses = addr::list_on_link(host, link.index)
            .or_fail_with(|| format!("cannot read the addresses of `{name}`"))?;
        let mut objects = change_plan::find_sysctls_already_set(&router.outside);
        objects.insert(NetnsConfigObject::Mtu(name.clone(), link.mtu));
        if link.up {
            objects.insert(NetnsConfigObject::Up(name.clone()));
        }

        let mut deletable = read_routes_to_tenant(host, link, name)?;
        objects.extend(deletable.iter().cloned());
        for address in &addresses {
            let object = NetnsConfigObject::Address(name.clone(), address.ip);
            if is_not_loopback_or_link_local6(address) {
                deletable.insert(object.clone());
            }
            objects.insert(object);
        }
        Ok(Self { objects, deletable })
    }
}

/// Returns the host's routes through the uplink to tenants' addresses. The administrator may have
/// added other routes through the uplink, which are not compared.
fn read_routes_to_tenant(
    host: &mut NetlinkSocket,
    uplink: &Link,
    name: &IfName,
) -> Result<BTreeSet<NetnsConfigObject>> {
    let mut routes = static_route::list_proto_static(host)
        .or_fail_with(|| "cannot read the host's routes".into())?;
    // `private_to_link_local` serves as a test here: it returns `Some` for an address in any of the
    // private ranges that can stand for tenants.
    routes.retain(|route| {
        route.link == Some(uplink.index)
            && tenant_snat_range::private_to_link_local(route.to.ip()).is_some()
    });
    Ok(routes
        .iter()
        .map(|route| {
            NetnsConfigObject::Route(route.with_output_link_identifier(Some(name.clone())))
        })
        .collect())
}

/// Plans to delete the host's `deletable` objects that are not `desired`, unless adding a desired
/// object replaces them.
fn plan_deleting_undesired_uplink_config(
    desired: &BTreeSet<NetnsConfigObject>,
    deletable: &BTreeSet<NetnsConfigObject>,
) -> Vec<PlannedChange> {
    let replaced_keys =
        BTreeSet::from_iter(desired.iter().filter_map(NetnsConfigObject::replacement_key));

    let mut changes = Vec::new();
    for object in deletable.difference(desired) {
        let is_replaced = object.replacement_key().is_some_and(|key| replaced_keys.contains(&key));
        if !is_replaced {
            changes.push(PlannedChange::change_deleting_extra_netns_object(
                &RouterStepNetns::Host,
                object,
            ));
        }
    }
    changes
}
