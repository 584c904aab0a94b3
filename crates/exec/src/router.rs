//! Runs the steps of a plan that change a tenant's router or the host's NAT.
//!
//! Each `RouterStep` comes with the namespace that it is meant for. A router's *port* is its end of
//! a veth pair into a container.
//!
//! A changed route or NAT rule does not affect connections that the kernel is already tracking. So
//! after a step, the conntrack entries that it has made stale are deleted.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::os::fd::AsFd;

use crate::executor::add_accept_rules_or_roll_back;
use crate::kernel_error::{ignore_not_found, map_already_exists_to_false, wrap_kernel_error};
use crate::stale_flows::StaleFlowFilter;
use crate::{Executor, access_lists, overlay, shaping, tenant_exit};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::router::stale::StaleRouterFirewallState;
use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_plan::{NetnsSide, RouterStep, RouterStepNetns};
use netpipe_spec::{IfName, link_creation_group_for_owner_mark};
use netpipe_sys::firewall::{self, NftFamily, NftTable};
use netpipe_sys::link::{self, NewVethParams};
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::route::static_route::StaticRoute;
use netpipe_sys::route::{fwmark_route, static_route};
use netpipe_sys::{addr, announce, ethtool, fdb, neigh, sysctl};

impl Executor<'_> {
    /// Runs a step in the namespace `location`. Returns `false` if it is known to have changed
    /// nothing.
    pub(super) fn apply_router_step(
        &mut self,
        location: &RouterStepNetns,
        step: &RouterStep,
    ) -> Result<bool> {
        // A new port is a veth pair, whose other end goes into the target, or stays on the host.
        let host_netns;
        let peer_netns = match step {
            RouterStep::AddPort { side: NetnsSide::Target, .. } => Some(self.target_netns()?),
            RouterStep::AddPort { .. } => {
                host_netns = Netns::current()?;
                Some(&host_netns)
            }
            _ => None,
        };
        // Creating or deleting a link makes the cached interface indexes unreliable.
        if matches!(step, RouterStep::AddPort { .. } | RouterStep::DelPort(_)) {
            self.ifindex_cache.clear();
        }

        match location {
            RouterStepNetns::Host => {
                run_step_and_delete_stale_flows(self.host, location, step, peer_netns)
            }
            RouterStepNetns::Router(name) => {
                self.apply_step_in_router(name, location, step, peer_netns)
            }
        }
    }

    fn apply_step_in_router(
        &mut self,
        name: &str,
        location: &RouterStepNetns,
        step: &RouterStep,
        peer_netns: Option<&Netns>,
    ) -> Result<bool> {
        // Reuse the handle that the previous step opened, if it is for this router.
        let is_open = self.router.as_ref().is_some_and(|(open_name, _)| open_name == name);
        if !is_open {
            self.router = RouterNetnsHandle::open(name)?.map(|router| (name.to_owned(), router));
        }
        let Some((_, RouterNetnsHandle { netns, netlink })) = &mut self.router else {
            return Err(Error::failed(format!("the router `{name}` no longer exists"))
                .with_hint("create it again: netpipe check --repair"));
        };

        let result = match step {
            // A tunnel is created from outside the router, so this one step does not enter the
            // namespace.
            RouterStep::AddTunnel(tunnel) => {
                overlay::create_tunnel_from_underlay_netns(self.host, tunnel, netns).map(|()| true)
            }
            _ => netns.run_inside(|| {
                run_step_and_delete_stale_flows(netlink, location, step, peer_netns)
            })?,
        };
        result.map_err(|error| error.with_prefix(&format!("in router `{name}`")))
    }
}

/// Runs a step in this thread's namespace, and then deletes the conntrack entries that it has made
/// stale.
fn run_step_and_delete_stale_flows(
    netlink: &mut NetlinkSocket,
    location: &RouterStepNetns,
    step: &RouterStep,
    peer_netns: Option<&Netns>,
) -> Result<bool> {
    let changed = apply_step_in_current_netns(netlink, step, peer_netns)?;
    // The steps for a tenant's exit delete their stale flows themselves.
    let is_cleanup_itself = matches!(step, RouterStep::Exit(_));
    if changed
        && !is_cleanup_itself
        && let Some(stale_flows) = StaleFlowFilter::for_step(location, step)
    {
        stale_flows.delete_matching_flows(netlink)?;
    }
    Ok(changed)
}

/// Runs a step in this thread's network namespace, which `netlink` must belong to.
///
/// `peer_netns` is the namespace for the other end of a new port. Returns `false` if the step is
/// known to have changed nothing.
pub(super) fn apply_step_in_current_netns(
    netlink: &mut NetlinkSocket,
    step: &RouterStep,
    peer_netns: Option<&Netns>,
) -> Result<bool> {
    match step {
        RouterStep::AddPort { port, port_mac, name: peer_name, mac: peer_mac, mtu, .. } => {
            let peer_netns =
                peer_netns.ok_or_else(|| Error::failed("the other end has no namespace"))?;
            let veth = NewVethParams {
                name: port,
                index: Some(derive_ifindex_from_name(port)),
                master: None,
                up: true,
                mac: *port_mac,
                mtu: *mtu,
                peer_mtu: *mtu,
                peer_name,
                peer_mac: *peer_mac,
                peer_netns: peer_netns.as_fd(),
            };
            create_or_replace_veth_port(netlink, &veth)?;
        }
        RouterStep::DelPort(port) => {
            return link::delete(netlink, port)
                .or_fail_with(|| format!("cannot delete link `{port}`"));
        }
        // `apply_step_in_router` handles this step, so it gets here only if it was planned for the
        // host.
        RouterStep::AddTunnel(_) => return Err(Error::failed("the tunnel has no namespace")),
        RouterStep::SetWireguard {
            key_file,
            port: udp_port,
            removed_peers,
            new_peers: added_peers,
        } => overlay::set_wireguard_key_and_peers(key_file, *udp_port, removed_peers, added_peers)?,
        RouterStep::Add(item) => {
            return apply_link_route_or_sysctl_setting(netlink, item)
                .map_err(|error| wrap_kernel_error(format!("cannot set {item}"), error));
        }
        RouterStep::Del(item) => {
            return ignore_not_found(delete_address_route_or_l2_entry(netlink, item))
                .or_fail_with(|| format!("cannot delete {item}"));
        }
        RouterStep::SetMac(name, mac) => link::set_mac(netlink, name, *mac)
            .or_fail_with(|| format!("cannot set the MAC of `{name}` to {mac}"))?,
        RouterStep::Announce(name, addresses) => announce_addresses(netlink, name, addresses)
            .or_fail_with(|| format!("cannot announce the addresses of `{name}`"))?,
        RouterStep::DisableChecksumOffload(port) => ethtool::set_tx_checksum(port, false)
            .or_fail_with(|| format!("cannot turn off the checksum offload of `{port}`"))?,
        RouterStep::LimitRate(link, limit) => {
            shaping::set_or_remove_tbf_rate_limit(netlink, link, limit.as_ref())?;
        }
        RouterStep::WriteTable { table, .. } => return write_nft_table(table),
        RouterStep::DelTable(name, _) => {
            NftTable::delete(name).map_err(|error| nft_table_error(name, error))?;
        }
        RouterStep::EditTable { name, edit, is_quiet } => {
            edit.apply(name, *is_quiet).map_err(|error| nft_table_error(name, error))?;
        }
        // A patch's second field says what it makes stale. Stale conntrack flows are deleted by the
        // caller. What is left of the containers that used to have an address is purged here.
        RouterStep::PatchTable(patch, StaleRouterFirewallState::Flows(_)) => {
            patch.apply().map_err(|error| nft_table_error(patch.table_name(), error))?;
        }
        RouterStep::PatchTable(patch, StaleRouterFirewallState::AddressOwners(stale)) => {
            access_lists::patch_nft_table_and_purge_old_ips(patch, stale)?;
        }
        RouterStep::Exit(step) => return tenant_exit::apply_exit_routing_step(netlink, step),
        RouterStep::AddRules(rules) => add_accept_rules_or_roll_back(rules)?,
        RouterStep::DelRules(rules) => firewall::remove_forward_accept_rules(rules)?,
    }
    Ok(true)
}

/// Writes an nftables table. Returns `false` if the table's family is not `inet` and the kernel
/// does not support it.
fn write_nft_table(table: &NftTable) -> Result<bool> {
    match table.create_or_replace() {
        Ok(()) => Ok(true),
        Err(_) if table.family != NftFamily::Inet && !table.family.is_supported() => Ok(false),
        Err(error) => Err(nft_table_error(table.name, error)),
    }
}

/// Creates a router's veth port. Replaces a port with the same name that an earlier attempt left
/// behind.
fn create_or_replace_veth_port(
    netlink: &mut NetlinkSocket,
    veth: &NewVethParams<'_>,
) -> Result<()> {
    let port = veth.name;
    let peer_name = veth.peer_name;
    let result = match link::add_veth(netlink, veth) {
        Err(error) if error.is_already_exists() => {
            link::delete(netlink, port).and_then(|_| link::add_veth(netlink, veth))
        }
        result => result,
    };
    let error_message = || format!("cannot create `{port}` and its peer `{peer_name}`");
    result.map(drop).map_err(|error| wrap_kernel_error(error_message(), error))
}

fn nft_table_error(name: &str, error: KernelError) -> Error {
    let errno = error.errno;
    let wrapped = wrap_kernel_error(format!("cannot write the nftables table `{name}`"), error);
    match errno {
        libc::EOPNOTSUPP
        | libc::ENOENT
        | libc::EINVAL
        | libc::EPROTONOSUPPORT
        | libc::EAFNOSUPPORT => wrapped.with_hint(
            "the kernel needs nftables with NAT, connection tracking and fib: see `netpipe doctor`",
        ),
        _ => wrapped,
    }
}

/// Derives an interface index that the veth peer is unlikely to have, by hashing the port's name to
/// 31 bits.
///
/// If both ends have the same index, the kernel takes up to a second to notice the carrier, and
/// drops all packets meanwhile (`linkwatch_urgent_event` in `net/core/link_watch.c`).
fn derive_ifindex_from_name(port: &IfName) -> u32 {
    // `link_creation_group_for_owner_mark` is used only as a hash function here.
    let hash = link_creation_group_for_owner_mark(port.as_str());
    hash >> 1
}

/// Applies one link, address, route or sysctl setting. Returns `false` if the kernel reports that
/// the object already exists, or if an optional sysctl is missing.
fn apply_link_route_or_sysctl_setting(
    netlink: &mut NetlinkSocket,
    item: &NetnsConfigObject,
) -> KernelResult<bool> {
    let result = match item {
        NetnsConfigObject::Setting { key, value, .. } => {
            let result = sysctl::set(key, value);
            let is_missing =
                result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
            if is_missing && NetnsConfigObject::is_optional_sysctl(key) {
                return Ok(false);
            }
            result.map_err(KernelError::from)
        }
        NetnsConfigObject::Bridge(name) => {
            let bridge = link::NewBridgeParams {
                name,
                mac: names::ROUTER_PORT_MAC,
                mtu: None,
                stp: false,
                future_owner_mark: None,
            };
            link::add_bridge(netlink, &bridge)
        }
        NetnsConfigObject::Master(name, bridge) => {
            link::require_index_by_name(netlink, bridge.as_str())
                .and_then(|index| link::set_master(netlink, name, index))
        }
        NetnsConfigObject::Mtu(name, mtu) => link::set_mtu(netlink, name, *mtu),
        NetnsConfigObject::NoSnooping(name) => link::set_multicast_snooping(netlink, name, false),
        NetnsConfigObject::Up(name) => link::set_up(netlink, name),
        NetnsConfigObject::Fdb(name, mac, remote) => {
            link::require_index_by_name(netlink, name.as_str())
                .and_then(|index| fdb::set_vxlan_remote_for_mac(netlink, index, *mac, *remote))
        }
        NetnsConfigObject::Neighbour(name, ip, mac) => {
            link::require_index_by_name(netlink, name.as_str())
                .and_then(|index| neigh::set_permanent(netlink, index, *ip, *mac))
        }
        NetnsConfigObject::Address(name, ip) => link::require_index_by_name(netlink, name.as_str())
            .and_then(|index| addr::add(netlink, index, *ip)),
        NetnsConfigObject::Route(route) => {
            let route = resolve_route_ifname_to_index(netlink, route)?;
            static_route::replace(netlink, &route)
        }
        NetnsConfigObject::MarkedRoute(mark, route) => {
            let route = resolve_route_ifname_to_index(netlink, route)?;
            fwmark_route::replace_route_and_add_rule(netlink, *mark, &route)
        }
    };
    map_already_exists_to_false(result)
}

fn resolve_route_ifname_to_index(
    netlink: &mut NetlinkSocket,
    route: &StaticRoute<IfName>,
) -> KernelResult<StaticRoute<u32>> {
    let index = match &route.link {
        Some(name) => Some(link::require_index_by_name(netlink, name.as_str())?),
        None => None,
    };
    Ok(route.with_output_link_identifier(index))
}

/// Deletes an address, route, FDB entry or neighbour entry, or takes a link out of its bridge.
/// Returns `false` for other settings, which are left as they are.
fn delete_address_route_or_l2_entry(
    netlink: &mut NetlinkSocket,
    item: &NetnsConfigObject,
) -> KernelResult<bool> {
    let link_index = match item.link_name() {
        Some(name) => Some(link::require_index_by_name(netlink, name.as_str())?),
        None => None,
    };

    match (item, link_index) {
        (NetnsConfigObject::Address(_, ip), Some(index)) => addr::delete(netlink, index, *ip),
        (NetnsConfigObject::Master(name, _), _) => {
            let no_master = 0;
            link::set_master(netlink, name, no_master).map(|()| true)
        }
        (NetnsConfigObject::Fdb(_, mac, remote), Some(index)) => {
            let was_deleted = fdb::delete_vxlan_remote_for_mac(netlink, index, *mac, *remote)?;
            // The address's next owner must not get the frames for the MACs that were behind it.
            if *mac == NetnsConfigObject::FLOOD_MAC {
                fdb::delete_learned_from_remote(netlink, index, *remote)?;
            }
            Ok(was_deleted)
        }
        (NetnsConfigObject::Neighbour(_, ip, _), Some(index)) => neigh::delete(netlink, index, *ip),
        (NetnsConfigObject::Route(route), index) => {
            static_route::delete(netlink, &route.with_output_link_identifier(index))
        }
        (NetnsConfigObject::MarkedRoute(mark, route), index) => {
            fwmark_route::delete_route_and_rule(
                netlink,
                *mark,
                &route.with_output_link_identifier(index),
            )
        }
        _ => Ok(false),
    }
}

fn announce_addresses(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    addresses: &[IpAddr],
) -> KernelResult<()> {
    if let Some(link) = link::find(netlink, name.as_str())?
        && let Some(mac) = link.mac
    {
        announce::send_garp_and_na(link.index, mac, addresses)?;
    }
    Ok(())
}
