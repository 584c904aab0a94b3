//! Plans how `netpipe attach --exact` changes an attachment in place, from the record `before` to
//! `after`, so that the container's connections survive.
//!
//! The steps are correct for any state between the two records. The same plan therefore finishes an
//! interrupted change, and undoes a change if the records are swapped.

mod addresses;
mod stale_routes;

pub use addresses::{
    AddressUpdateSteps, plan_in_place_address_change, promote_secondaries_sysctl_key,
};
pub use stale_routes::find_routes_to_delete_first;

use ipnetwork::IpNetwork;

use crate::port_security::{self, SecuredPort};
use crate::router::{NetnsConfigObject, desired_objects_for_container_port};
use crate::{NetnsSide, RouterStep, RouterStepNetns, Step, default_routes, teardown};
use netpipe_base::Result;
use netpipe_lookup::router::RouterAttachPoint;
use netpipe_registry::record::{AttachmentRecord, SavedNetnsSettings};
use netpipe_spec::IfName;
use netpipe_sys::route::Route;

/// Plans the host-side steps of an attachment change, which run before the steps in the target. If
/// `before` is `None`, the state of the port security filter is unknown, and the only step rewrites
/// that filter.
pub fn plan_host_side_attachment_update(
    before: Option<&AttachmentRecord>,
    after: &AttachmentRecord,
) -> Result<Vec<Step>> {
    let mut steps = Vec::from_iter(port_security::plan_writing_port_security_table(after, before));
    let Some(before) = before else {
        return Ok(steps);
    };

    if !after.is_port_secured() {
        steps.extend(SecuredPort::from_record(before).map(Step::UnsecurePort));
    }
    if let Some(port) = &after.host_ifname {
        if before.port_mtu() != after.port_mtu() {
            steps.push(Step::build_set_mtu_step(
                NetnsSide::Host,
                port,
                after.port_mtu(),
                before.port_mtu(),
            ));
        }
        for &flag in before.bridge_flags.iter().chain(&after.bridge_flags) {
            let on = after.bridge_flags.contains(&flag);
            if flag.is_port_flag() && on != before.bridge_flags.contains(&flag) {
                let name = port.clone();
                steps.push(Step::SetFlag { name, flag, on });
            }
        }
    }

    steps.extend(teardown::plan_deleting_host_routes_to_container(
        before,
        &find_freed_addresses(before, after),
    )?);
    Ok(steps)
}

/// Returns the static addresses of `before` that `after` does not have with any prefix length.
pub fn find_freed_addresses(before: &AttachmentRecord, after: &AttachmentRecord) -> Vec<IpNetwork> {
    let mut freed = before.addresses.clone();
    freed.retain(|old| after.addresses_of_both_link_ends().all(|new| new.ip() != old.ip()));
    freed
}

/// The changes to a container's port on a router. They are split into the steps before and after
/// the update of the container's access lists, so that no address is ever reachable without its
/// list.
#[derive(Debug, Default)]
pub struct RouterPortUpdateSteps {
    pub before_lists: Vec<Step>,
    pub after_lists: Vec<Step>,
}

pub fn plan_router_port_update(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    port: &IfName,
    router: &RouterAttachPoint,
) -> RouterPortUpdateSteps {
    let router_netns = RouterStepNetns::Router(router.netns.clone());
    let [old_objects, new_objects] = [before, after].map(|record| {
        let addresses = record.addresses_routed_by_tenant_router();
        let mut objects = desired_objects_for_container_port(
            port,
            &addresses,
            &router.addresses,
            router.bridge.as_ref(),
        );
        objects.insert(NetnsConfigObject::Mtu(port.clone(), record.mtu));
        objects
    });

    let mut steps = RouterPortUpdateSteps::default();
    // Whatever is new is added once the access lists cover it.
    for object in &new_objects - &old_objects {
        steps.after_lists.push(router_netns.wrap_as_step_in_netns(RouterStep::Add(object)));
    }
    for object in &old_objects - &new_objects {
        // Delete a route to an old address before the access lists are updated, and an old gateway
        // address afterwards. Other old items, such as the MTU, are not deleted.
        let step_list = match object {
            NetnsConfigObject::Route(_) => &mut steps.before_lists,
            NetnsConfigObject::Address(..) => &mut steps.after_lists,
            _ => continue,
        };
        step_list.push(router_netns.wrap_as_step_in_netns(RouterStep::Del(object)));
    }
    steps
}

/// Returns the default routes that netpipe sets for an attachment.
pub fn default_routes_from_record(record: &AttachmentRecord) -> Vec<Route> {
    if record.are_default_routes_managed_by_docker() {
        return Vec::new();
    }
    let metrics = default_routes::metrics_for_attachment(record);
    let defaults = default_routes::list_requested_default_next_hops(record).into_iter();
    defaults.flat_map(|next_hop| next_hop.to_route(metrics)).collect()
}

fn main_table_routes_from_record(record: &AttachmentRecord) -> Vec<Route> {
    record
        .routes
        .iter()
        .filter(|spec| spec.table.is_none())
        .copied()
        .map(Route::from)
        .chain(default_routes_from_record(record))
        .collect()
}

/// Returns the saved routes and sysctls that stay saved when an attachment changes from `before` to
/// `after`. Leaves out those that `before` overrode but `after` does not, because they must be
/// restored now.
pub fn routes_and_sysctls_still_displaced(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> SavedNetnsSettings {
    let mut saved = before.saved.clone();
    // Drop a saved route if a default route of `before` replaced it and none of `after` does. Any
    // other saved route stays, such as one that a DHCP lease's default route has replaced.
    saved.routes.retain(|saved_route| {
        let is_released =
            displaces(before, &saved_route.route) && !displaces(after, &saved_route.route);
        !is_released
    });
    saved.sysctls.retain(|setting| {
        let is_released = before.required_sysctl_value(&setting.key).is_some()
            && after.required_sysctl_value(&setting.key).is_none();
        !is_released
    });
    saved
}

/// Returns whether a default route of `record` takes the place of `other`. It replaces a route with
/// the same metric, and unless the user requested a metric, also one that would take precedence.
fn displaces(record: &AttachmentRecord, other: &Route) -> bool {
    default_routes_from_record(record).iter().any(|own_route| {
        let must_outrank_other = record.metric.is_none() && other.metric < own_route.metric;
        own_route.destination == other.destination
            && (own_route.metric == other.metric || must_outrank_other)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InterfaceRoute;
    use netpipe_lookup::NetnsSnapshot;
    use netpipe_sys::addr::InterfaceAddress;
    use netpipe_sys::link::Link;

    fn build_record(addresses: &str) -> AttachmentRecord {
        let text = r#"{"version":1,"host":"h","target":"db","ifname":"eth1","state":"active","boot_id":"b",
            "netns_cookie":1,"kind":"bridge","link":"br0","mac":"02:00:00:00:00:02","mtu":1500}"#;
        let mut record: AttachmentRecord = serde_json::from_str(text).unwrap();
        record.addresses = addresses.split(' ').map(|address| address.parse().unwrap()).collect();
        record
    }

    fn build_netns_snapshot(record: &AttachmentRecord) -> NetnsSnapshot {
        let links = [(1, "lo"), (2, "eth1")].map(|(index, name)| Link {
            index,
            name: name.into(),
            up: true,
            carrier: true,
            ..Link::default()
        });
        let addresses = record.addresses.iter().map(|&ip| InterfaceAddress {
            link: 2,
            ip,
            tentative: false,
            duplicate: false,
            prefix_route: true,
            link_scope: false,
            temporary: false,
            lifetimes: (u32::MAX, u32::MAX),
        });
        NetnsSnapshot {
            links: links.into(),
            addresses: addresses.collect(),
            ..NetnsSnapshot::default()
        }
    }

    #[test]
    fn only_an_address_that_the_kernel_rebuilds_gets_a_stand_in() {
        for (old, new, expected) in [
            ("10.0.0.5/24", "10.0.0.7/24", ""),
            ("10.0.0.5/24", "10.0.0.5/23", ""),
            ("10.0.0.5/24 10.0.0.7/24", "10.0.0.5/24", ""),
            ("10.0.0.5/24 10.0.0.7/24", "10.0.0.7/24", "eth1 10.0.0.7, 10.0.0.0/24"),
            ("10.0.0.5/24", "10.0.0.7/24 10.0.0.5/24", "eth1 10.0.0.5, 10.0.0.0/24"),
            ("fd00::5/64", "fd00::5/60", "lo fd00::5, fd00::/64"),
            ("fd00::5/60", "fd00::5/64", "lo fd00::5, fd00::/64"),
        ] {
            let [before, after] = [old, new].map(build_record);
            let mut missing = after.addresses.clone();
            missing.retain(|ip| !before.addresses.contains(ip));

            let steps = plan_in_place_address_change(
                &before,
                &after,
                &missing,
                &build_netns_snapshot(&before),
            );
            let added = Vec::from_iter(steps.add_placeholders.iter().map(|step| match step {
                Step::AddStandIn { dev, ip } => format!("{dev} {ip}"),
                Step::AddRoute(route) => route.route.destination.to_string(),
                other => panic!("{other:?}"),
            }));
            assert_eq!(added.join(", "), expected, "{old} to {new}");
            assert_eq!(steps.delete_placeholders.len(), added.len());
        }
    }

    #[test]
    fn a_foreign_route_is_stale_only_if_it_loses_its_gateway_or_source() {
        let before = build_record("10.0.0.5/24");
        let mut netns_state = build_netns_snapshot(&before);
        let route = Route::new("10.7.0.0/24".parse().unwrap(), "10.0.0.1".parse().ok(), 2, None);
        netns_state.routes.push(route.clone());
        netns_state.routes.push(Route { source: "10.0.0.5".parse().ok(), metric: 1, ..route });

        for (new, count) in [("10.0.0.5/23", 0), ("10.0.0.7/24", 1), ("10.1.0.5/24", 2)] {
            assert_eq!(
                find_routes_to_delete_first(&before, &build_record(new), &netns_state).len(),
                count,
                "{new}"
            );
        }
    }

    #[test]
    fn a_displaced_default_route_returns_when_the_gateway_goes() {
        let mut before = build_record("10.0.0.5/24");
        before.gateways.push("10.0.0.1".parse().unwrap());
        before.saved.routes.push(InterfaceRoute {
            dev: IfName::eth_numbered(0),
            route: Route::new("0.0.0.0/0".parse().unwrap(), None, 3, None),
        });

        assert_eq!(routes_and_sysctls_still_displaced(&before, &before), before.saved);
        assert_eq!(
            routes_and_sysctls_still_displaced(&before, &build_record("10.0.0.5/24")),
            SavedNetnsSettings::default()
        );
    }
}
