//! Checks a request of `netpipe direct-route add` against the host's links and routes, and turns it
//! into a record to store.
//!
//! The other host's address, the *next hop*, must be in the subnet of a running link. No other
//! route may overlap the subnet, except a catch-all or the very same route.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::DirectRouteRequest;
use super::forwarding::ForwardingPlanner;
use crate::address::shadowing;
use crate::lifecycle;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::Context;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::DirectRouteRecord;
use netpipe_registry::record::RECORD_VERSION;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::firewall::{self, RuleSubnet};
use netpipe_sys::forwarding::global_sysctl_key;
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::raw_ip_config::{self, RawRoute};
use netpipe_sys::sysctl;

const RT_TABLE_MAIN: u32 = 254;

pub fn build_route_record(
    ctx: &Context,
    request: &DirectRouteRequest,
    snapshot: &HostRoutingSnapshot,
) -> Result<DirectRouteRecord> {
    let dev = snapshot.find_next_hop_dev(request.via, request.dev.as_ref())?;
    let subnet = RuleSubnet::new(request.subnet)?;
    let rules =
        if request.firewall { firewall::required_route_accept_rules(subnet)? } else { Vec::new() };
    let saved = read_sysctls_to_save(ctx, request.subnet, &dev, snapshot)?;

    let mut record = DirectRouteRecord {
        version: RECORD_VERSION,
        host: ctx.host.clone(),
        subnet: request.subnet,
        via: request.via,
        dev,
        pinned: request.dev.is_some(),
        metric: request.metric,
        lifecycle: lifecycle::new_pending_lifecycle(ctx)?,
        adopted: false,
        saved,
        firewall: request.firewall,
        rules,
    };
    // The next two checks compare the kernel's routes with the record, so they come after it is
    // built.
    snapshot.reject_overlapping_route(&record)?;
    record.adopted = snapshot.has_identical_route(&record);
    Ok(record)
}

/// Returns the sysctl values from before the first direct route of this address family. Removing
/// the last such route restores them.
fn read_sysctls_to_save(
    ctx: &Context,
    subnet: IpNetwork,
    dev: &IfName,
    snapshot: &HostRoutingSnapshot,
) -> Result<Vec<Sysctl>> {
    let key = global_sysctl_key(subnet.is_ipv6());
    if sysctl::get(key).is_none() {
        return Err(Error::failed(format!("no such sysctl: {key}"))
            .with_hint("check whether IPv6 is disabled: cat /proc/cmdline"));
    }

    let boot_id = ctx.boot_id()?;
    let mut other_routes = super::list_records(ctx)?;
    other_routes.retain(|other| {
        other.subnet.is_ipv4() == subnet.is_ipv4() && other.lifecycle.boot_id == boot_id
    });

    let planner = snapshot.forwarding_planner(subnet);
    // If this boot has earlier routes, the present values already include netpipe's changes. The
    // originals are then copied from the records of those routes.
    if other_routes.is_empty() {
        return Ok(planner.sysctls_to_save());
    }
    let earlier_saved = other_routes.into_iter().flat_map(|other| other.saved);
    Ok(planner.saved_sysctls_with_uplink(earlier_saved.collect(), dev.as_str()))
}

pub struct HostRoutingSnapshot {
    links: Vec<Link>,
    addresses: Vec<InterfaceAddress>,
    /// Each route with the index of its outgoing link.
    routes: Vec<(u32, RawRoute)>,
    /// The names of the bridges that have recorded options.
    bridges: Vec<IfName>,
}

impl HostRoutingSnapshot {
    pub fn read(ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Self> {
        let error_message = || "cannot look up links, addresses and routes".to_owned();
        let bridges = ctx
            .registry()?
            .list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;
        // Skip unreadable records, and those that hold no options of the bridge itself.
        let bridges = bridges.into_iter().flatten().filter(|bridge| bridge.config.is_some());

        Ok(Self {
            bridges: bridges.map(|bridge| bridge.name).collect(),
            addresses: addr::list(netlink).or_fail_with(error_message)?,
            routes: raw_ip_config::list_routes_of_all_links(netlink).or_fail_with(error_message)?,
            // Read links last, so that every route's link is known even if it has just appeared.
            links: link::list(netlink).or_fail_with(error_message)?,
        })
    }

    fn find_link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    fn link_name(&self, index: u32) -> &str {
        self.find_link(index).map_or("?", |link| link.name.as_str())
    }

    pub fn forwarding_planner(&self, subnet: IpNetwork) -> ForwardingPlanner<'_> {
        ForwardingPlanner {
            ipv6: subnet.is_ipv6(),
            links: &self.links,
            addresses: &self.addresses,
            bridges: &self.bridges,
            read_sysctl: &sysctl::get,
        }
    }

    /// Returns the current outgoing interface of a recorded route.
    ///
    /// The recorded interface may have become a bridge port since the record was written, so:
    /// - If the kernel has the route, its interface there is used.
    /// - Otherwise a route added with `--dev` uses the recorded interface.
    /// - Otherwise the interface is looked up again from the next hop.
    pub fn egress_dev(&self, record: &DirectRouteRecord) -> Result<IfName> {
        match self.installed_route_devs(record).into_iter().next() {
            Some(dev) => Ok(dev),
            None if record.pinned => Ok(record.dev.clone()),
            None => {
                let requested_dev = None;
                self.find_next_hop_dev(record.via, requested_dev)
            }
        }
    }

    /// Returns the outgoing interfaces of the kernel routes that equal the recorded route. Empty if
    /// the kernel lacks the route, or has it only on an interface other than the one given with
    /// `--dev`.
    pub fn installed_route_devs(&self, record: &DirectRouteRecord) -> Vec<IfName> {
        let recorded_route = record.to_raw_route();
        self.routes
            .iter()
            .filter(|(_, route)| route.is_same(&recorded_route))
            .filter_map(|(index, _)| self.link_name(*index).parse::<IfName>().ok())
            .filter(|name| !record.pinned || *name == record.dev)
            .collect()
    }

    /// Finds the running interface whose subnet contains the next hop `via`. If `dev` is given,
    /// only that interface is considered.
    pub fn find_next_hop_dev(&self, via: IpAddr, dev: Option<&IfName>) -> Result<IfName> {
        self.validate_next_hop(via, dev)?;

        // Several links may be in the next hop's subnet. Take the first one that is up and has
        // carrier.
        let candidates = self.addresses_in_subnet_of(via, dev);
        for address in &candidates {
            let is_running =
                self.find_link(address.link).is_some_and(|link| link.up && link.carrier);
            if is_running {
                reject_network_or_broadcast(address.ip, via)?;
                return self.link_name(address.link).parse();
            }
        }
        Err(self.unreachable_next_hop_error(via, dev, &candidates))
    }

    /// Lists the host's addresses whose subnet contains `via`, on `dev` if that is given. An address
    /// with the prefix length 0 would contain every next hop, and does not count.
    fn addresses_in_subnet_of(&self, via: IpAddr, dev: Option<&IfName>) -> Vec<&InterfaceAddress> {
        let mut addresses = Vec::new();
        for address in &self.addresses {
            let is_on_requested_dev =
                dev.is_none_or(|dev| self.link_name(address.link) == dev.as_str());
            if is_on_requested_dev && address.ip.contains(via) && address.ip.prefix() > 0 {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Explains why no link reaches `via`. `candidates` are the addresses in its subnet, none of which
    /// is on a running link.
    fn unreachable_next_hop_error(
        &self,
        via: IpAddr,
        dev: Option<&IfName>,
        candidates: &[&InterfaceAddress],
    ) -> Error {
        // A link is in the right subnet, so it must be down or without carrier.
        if let Some(address) = candidates.first() {
            if let Some(link) = self.find_link(address.link)
                && let Err(link_down_error) = require_link_up(link)
            {
                return link_down_error;
            }
            let name = self.link_name(address.link);
            let message = format!("`{via}` is in the subnet of `{name}`, which has no carrier");
            return Error::conflict(message).with_hint("check its cable or its ports");
        }

        Error::conflict(match dev {
            Some(dev) => format!("`{via}` is outside the subnets of `{dev}`"),
            None => format!("`{via}` is outside the subnets of this host's links"),
        })
        .with_hint("a direct route needs both hosts on one LAN; across routers use a tunnel")
    }

    /// Fails if `via` is this host's own address or an ambiguous link-local one, or if `dev` is
    /// missing or down.
    fn validate_next_hop(&self, via: IpAddr, dev: Option<&IfName>) -> Result<()> {
        if self.addresses.iter().any(|address| address.ip.ip() == via) {
            return Err(Error::conflict(format!("`{via}` is this host's own address"))
                .with_hint("specify the address of the other host"));
        }

        // An IPv6 link-local address can exist on every link, so it needs `--dev`.
        let Some(name) = dev else {
            return match via {
                IpAddr::V6(v6) if v6.is_unicast_link_local() => Err(Error::usage(format!(
                    "`{via}` is a link-local address, which is ambiguous"
                ))
                .with_hint("specify the link with --dev")),
                _ => Ok(()),
            };
        };
        let Some(link) = self.links.iter().find(|link| link.name == name.as_str()) else {
            return Err(Error::not_found(format!("no such link on this host: {name}"))
                .with_hint("see `ip link`"));
        };
        require_link_up(link)
    }

    /// Fails if the record's subnet overlaps a route in the kernel, other than the recorded route
    /// itself.
    fn reject_overlapping_route(&self, record: &DirectRouteRecord) -> Result<()> {
        for (link_index, kernel_route) in &self.routes {
            if overlaps(kernel_route, record.subnet)
                && !self.is_recorded_route(record, *link_index, kernel_route)
            {
                let name = self.link_name(*link_index);
                return Err(Error::conflict(format!(
                    "it overlaps with the route `{kernel_route} dev {name}`"
                ))
                .with_hint("remove that one, or specify a subnet that no route leads to"));
            }
        }
        Ok(())
    }

    fn has_identical_route(&self, record: &DirectRouteRecord) -> bool {
        self.routes.iter().any(|(link_index, route)| {
            overlaps(route, record.subnet) && self.is_recorded_route(record, *link_index, route)
        })
    }

    fn is_recorded_route(
        &self,
        record: &DirectRouteRecord,
        link_index: u32,
        route: &RawRoute,
    ) -> bool {
        // A route added without `--dev` may leave through any link.
        let has_allowed_link = !record.pinned || self.link_name(link_index) == record.dev.as_str();
        route.is_same(&record.to_raw_route()) && has_allowed_link
    }
}

/// Returns whether `route` is a unicast route of the main table, other than a catch-all, whose
/// destination overlaps `subnet`.
fn overlaps(route: &RawRoute, subnet: IpNetwork) -> bool {
    let destination = route.destination;
    let same_family = destination.is_ipv4() == subnet.is_ipv4();
    let subnets_overlap =
        destination.contains(subnet.network()) || subnet.contains(destination.network());
    route.table == RT_TABLE_MAIN
        && route.is_unicast()
        && !route.is_default()
        && same_family
        && subnets_overlap
        && !shadowing::is_catch_all_for(destination, route.is_proto_kernel(), subnet)
}

fn require_link_up(link: &Link) -> Result<()> {
    if link.up {
        Ok(())
    } else {
        Err(Error::conflict(format!("`{}` is down", link.name))
            .with_hint(format!("bring it up: {}", command!("ip link set", link.name, "up"))))
    }
}

/// Fails if `via` is the subnet's network or broadcast address, which belong to no host (RFC 1122
/// section 3.2.1.3).
fn reject_network_or_broadcast(subnet: IpNetwork, via: IpAddr) -> Result<()> {
    let IpNetwork::V4(v4) = subnet else {
        return Ok(());
    };
    let reserved_ips: [IpAddr; 2] = [v4.network().into(), v4.broadcast().into()];
    // In a /31 or /32, every address is a host address (RFC 3021).
    if v4.prefix() < 31 && reserved_ips.contains(&via) {
        Err(Error::usage(format!(
            "`{via}` is not a host address in {}/{}",
            v4.network(),
            v4.prefix()
        ))
        .with_hint("specify the address of the other host"))
    } else {
        Ok(())
    }
}
