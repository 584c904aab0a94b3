//! Changes the host's own addresses, routes and link settings, by running the steps of
//! `HostIpConfigStep`.
//!
//! A mistake here can cut the machine off. So a rollback never removes what the host had before,
//! and the `Confirm` step fails if a gateway does not answer, which lets the caller roll everything
//! back.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use crate::Executor;
use crate::executor::add_accept_rules_or_roll_back;
use crate::kernel_error::{ignore_not_found, map_already_exists_to_false, wrap_kernel_error};
use crate::new_link::retry_on_errno;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_plan::{HostIpConfigStep, NetnsSide};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::arp_probe::{self, NeighbourQuery};
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::raw_ip_config::{self, RawAddress};
use netpipe_sys::route::route_prefsrc;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{addr, announce, firewall, link, neigh};

impl Executor<'_> {
    /// Runs one step, and returns `false` if it changed nothing. Adding an existing address or
    /// route, or deleting a missing one, is no change, so a rollback leaves it alone.
    pub(super) fn apply_host_ip_config_step(&mut self, step: &HostIpConfigStep) -> Result<bool> {
        let result = match step {
            HostIpConfigStep::AddAddress { dev, address } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    map_already_exists_to_false(raw_ip_config::add_address(host, index, address))
                })?
            }
            HostIpConfigStep::DelAddress { dev, address } => ignore_not_found(
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    delete_address_and_prefix_route(host, index, address)
                })?,
            ),
            HostIpConfigStep::AddRoute { dev, route } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    map_already_exists_to_false(raw_ip_config::prepend_route(host, index, route))
                })?
            }
            HostIpConfigStep::DelRoute { dev, route } => ignore_not_found(
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    raw_ip_config::delete_route(host, index, route)
                })?,
            ),
            HostIpConfigStep::AddNeighbour { dev, neighbour } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    raw_ip_config::add_neighbour(host, index, neighbour).map(|()| true)
                })?
            }
            HostIpConfigStep::DelNeighbour { dev, neighbour } => ignore_not_found(
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    raw_ip_config::delete_neighbour(host, index, neighbour)
                })?,
            ),
            HostIpConfigStep::RenewAddress { dev, address } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    raw_ip_config::replace_address(host, index, address).map(|()| true)
                })?
            }
            HostIpConfigStep::SetPrefix { dev, ip, before } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    set_ipv6_prefix_length(host, index, *ip, *before).map(|()| true)
                })?
            }
            HostIpConfigStep::SetMac { name, mac, .. } => {
                set_mac_and_keep_neighbours(self.host, name, *mac).map(|()| true)
            }
            HostIpConfigStep::SetAdmin { name, up: true } => {
                link::set_up(self.host, name).map(|()| true)
            }
            HostIpConfigStep::SetAdmin { name, up: false } => {
                link::set_down(self.host, name).map(|()| true)
            }
            HostIpConfigStep::LimitMtu { bridge, mtu, .. } => self
                .set_bridge_mtu_if_predicate_holds(bridge, |current_mtu| current_mtu > *mtu, *mtu),
            HostIpConfigStep::RestoreMtu { bridge, limited, before } => self
                .set_bridge_mtu_if_predicate_holds(
                    bridge,
                    |current_mtu| current_mtu == *limited,
                    *before,
                ),
            HostIpConfigStep::Confirm { dev, mac, queries, seconds } => {
                return self.require_gateways_answer_probe(dev, *mac, queries, *seconds);
            }
            HostIpConfigStep::Announce { dev, mac, addresses } => {
                return self.announce_host_addresses(dev, *mac, addresses).map(|()| true);
            }
            HostIpConfigStep::AddRules(rules) => {
                return add_accept_rules_or_roll_back(rules).map(|()| true);
            }
            HostIpConfigStep::DelRules(rules) => {
                return firewall::remove_forward_accept_rules(rules).map(|()| true);
            }
        };

        result.map_err(|error| host_ip_config_step_error(step, error))
    }

    fn announce_host_addresses(
        &mut self,
        dev: &IfName,
        mac: Mac,
        addresses: &[IpAddr],
    ) -> Result<()> {
        let error_message = || format!("cannot announce the addresses of `{dev}`");
        let index = self.cached_ifindex(NetnsSide::Host, dev)?.or_fail_with(error_message)?;
        let socket =
            announce::send_garp_and_na(index, mac, addresses).or_fail_with(error_message)?;
        self.used_sockets.push(socket);
        Ok(())
    }

    /// Sets a bridge's MTU if `needs_change` accepts its current MTU.
    ///
    /// The kernel may already have adapted the MTU to the bridge's ports. It does that unless the
    /// MTU was set explicitly (`br_mtu_auto_adjust` in net/bridge/br_if.c), and does not report
    /// which case applies.
    fn set_bridge_mtu_if_predicate_holds(
        &mut self,
        bridge: &IfName,
        needs_change: impl Fn(u32) -> bool,
        mtu: u32,
    ) -> KernelResult<bool> {
        let bridge_link = link::find(self.host, bridge.as_str())?;
        if !bridge_link.is_some_and(|link| needs_change(link.mtu)) {
            return Ok(false);
        }
        link::set_mtu(self.host, bridge, mtu).map(|()| true)
    }

    /// Fails unless all gateways answer a probe in time. Returns `false`, because nothing changes.
    fn require_gateways_answer_probe(
        &mut self,
        dev: &IfName,
        mac: Mac,
        queries: &[NeighbourQuery],
        seconds: u32,
    ) -> Result<bool> {
        let index = self
            .cached_ifindex(NetnsSide::Host, dev)?
            .or_fail_with(|| format!("cannot probe neighbours on `{dev}`"))?;
        let deadline = Instant::now() + Duration::from_secs(seconds.into());
        let source = arp_probe::ProbeSourceInterface::new(index, mac);
        let answers =
            arp_probe::probe_neighbours_by_arp_or_ndp(source, queries, deadline, self.interrupt)?;
        self.used_sockets.extend(answers.used_sockets);

        let unanswered: Vec<_> = queries
            .iter()
            .map(|query| query.neighbour)
            .filter(|neighbour| !answers.responders.contains(neighbour))
            .map(|neighbour| format!("`{neighbour}`"))
            .collect();
        if unanswered.is_empty() {
            return Ok(false);
        }

        Err(Error::failed(format!(
            "gateway {} does not respond through `{dev}` within {seconds} seconds",
            unanswered.join(" and ")
        ))
        .with_hint(
            "the network may allow only one MAC a port, or a switch or a firewall of the bridge \
             drops the frames; netpipe has restored everything",
        ))
    }
}

/// The kernel flushes even the permanent neighbours when a MAC is set, also to the same value
/// (`neigh_changeaddr` in net/core/neighbour.c).
fn set_mac_and_keep_neighbours(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    mac: Mac,
) -> KernelResult<()> {
    let index = link::require_index_by_name(netlink, name.as_str())?;
    let mut neighbours = neigh::list_permanent(netlink)?;
    neighbours.retain(|(link, ..)| *link == index);

    link::set_mac(netlink, name, mac)?;
    for (_, ip, neighbour_mac) in neighbours {
        neigh::set_permanent(netlink, index, ip, neighbour_mac)?;
    }
    Ok(())
}

/// Deletes an address. Also deletes its subnet route if the kernel leaves that behind and no other
/// address needs it.
fn delete_address_and_prefix_route(
    netlink: &mut NetlinkSocket,
    link: u32,
    address: &RawAddress,
) -> KernelResult<bool> {
    let deleted = raw_ip_config::delete_address(netlink, link, address)?;
    if deleted && let Some(route) = address.prefix_route_left_on_delete() {
        let addresses = raw_ip_config::list_addresses_of_all_links(netlink)?;
        let mut addresses = addresses.iter().filter(|(index, _)| *index == link);
        if !addresses.any(|(_, other)| other.implies_prefix_route(route.destination)) {
            raw_ip_config::delete_route(netlink, link, &route)?;
        }
    }
    Ok(deleted)
}

/// Changes an IPv6 address's prefix length. The kernel cannot do that in place, so the address is
/// deleted and added again. It is then restored as the preferred source of the routes that used it.
fn set_ipv6_prefix_length(
    netlink: &mut NetlinkSocket,
    link: u32,
    ip: IpNetwork,
    before: IpNetwork,
) -> KernelResult<()> {
    let routes = route_prefsrc::list_ipv6_routes_with_prefsrc(netlink, ip.ip())?;
    let mut replace_address = |old, new| -> KernelResult<()> {
        addr::delete(netlink, link, old)?;
        addr::add(netlink, link, new)?;
        // Retry on `EINVAL`: even with `nodad`, a new address is tentative until
        // `addrconf_dad_work` has run.
        for route in &routes {
            retry_on_errno(&Interrupt::default(), libc::EINVAL, || {
                route_prefsrc::restore_preferred_source(netlink, route)
            })?;
        }
        Ok(())
    };

    // On failure, restore the old address here: the executor undoes only the steps that succeeded.
    if let Err(error) = replace_address(before, ip) {
        replace_address(ip, before)?;
        return Err(error);
    }
    Ok(())
}

fn host_ip_config_step_error(step: &HostIpConfigStep, error: KernelError) -> Error {
    let message = match step {
        HostIpConfigStep::AddAddress { dev, address } => {
            format!("cannot give `{dev}` the address {}", address.ip)
        }
        HostIpConfigStep::DelAddress { dev, address } => {
            format!("cannot delete address {} from `{dev}`", address.ip)
        }
        HostIpConfigStep::SetPrefix { dev, ip, before } => {
            format!("cannot change the address {before} of `{dev}` to {ip}")
        }
        HostIpConfigStep::AddRoute { dev, route } => {
            format!("cannot add the route `{route} dev {dev}`")
        }
        HostIpConfigStep::DelRoute { dev, route } => {
            format!("cannot delete the route `{route} dev {dev}`")
        }
        HostIpConfigStep::SetMac { name, mac, .. } => {
            format!("cannot set the MAC of `{name}` to {mac}")
        }
        HostIpConfigStep::SetAdmin { name, up: true } => format!("cannot bring `{name}` up"),
        HostIpConfigStep::SetAdmin { name, up: false } => format!("cannot bring `{name}` down"),
        other => format!("cannot run `{}`", other.to_shell_command()),
    };

    let errno = error.errno;
    let wrapped = wrap_kernel_error(message, error);
    match (errno, step) {
        (
            libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL,
            HostIpConfigStep::AddRoute { .. },
        ) => wrapped.with_hint("its next hop must be in a subnet of this interface"),
        (libc::EHOSTUNREACH, HostIpConfigStep::SetPrefix { ip, .. }) => wrapped.with_hint(format!(
            "a route's gateway is outside the new subnet; see `{}`",
            command!("ip -6 route show table all src", ip.ip())
        )),
        _ => wrapped,
    }
}
