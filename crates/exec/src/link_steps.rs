//! Runs the basic steps of a plan in the kernel: creating and deleting links, and setting their
//! addresses and routes.
//!
//! Other programs may have changed things since a step was planned, so a deletion does not trust a
//! link's name, and first checks its MAC or its owner mark.

use std::os::fd::AsFd;

use crate::kernel_error::{add_link_vanished_hint, ignore_not_found, wrap_kernel_error};
use crate::mtu_pin::pin_mtu_of_empty_foreign_bridge;
use crate::new_link::retry_on_errno;
use crate::{Executor, dry_run};
use netpipe_base::{Error, NsenterPrefix, Result, ResultExt};
use netpipe_plan::link_kind::DEFAULT_MTU;
use netpipe_plan::step::HostToTargetVeth;
use netpipe_plan::{InterfaceRoute, NetnsSide, Step};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::netns::other_netns;
use netpipe_sys::route;

impl Executor<'_> {
    /// Runs a step that creates a bridge, or changes a setting or an address of a link. Steps that
    /// `apply_step` does not send here are ignored.
    pub(super) fn apply_link_step(&mut self, step: &Step) -> Result<bool> {
        let result = match step {
            Step::AddBridge { name, mac, mtu, stp, creation_mark } => {
                let bridge = link::NewBridgeParams {
                    name,
                    mac: *mac,
                    mtu: *mtu,
                    stp: *stp,
                    future_owner_mark: creation_mark.as_deref(),
                };
                link::add_bridge(self.host, &bridge)
            }
            Step::SetAlias { side, name, alias, .. } => {
                link::set_alias(self.netlink_for_side(*side)?, name, alias)
            }
            Step::AdoptBridge { name, mark } => link::set_alias(self.host, name, mark),
            Step::SetUp { side: NetnsSide::Target, name } => {
                // Retry while the MAC is in use: a dead namespace's macvlan keeps it until the
                // kernel deletes that link.
                let interrupt = self.interrupt;
                let netlink = self.netlink_for_side(NetnsSide::Target)?;
                retry_on_errno(interrupt, libc::EADDRINUSE, || link::set_up(netlink, name))
            }
            Step::SetUp { side, name } => link::set_up(self.netlink_for_side(*side)?, name),
            Step::SetMtu { side, name, mtu, .. } => {
                link::set_mtu(self.netlink_for_side(*side)?, name, *mtu)
            }
            Step::SetSnooping { name, on } => link::set_multicast_snooping(self.host, name, *on),
            Step::SetStp { name, on } => link::set_stp(self.host, name, *on),
            Step::Rename { name, before } => link::rename_keeping_altname(
                self.netlink_for_side(NetnsSide::Target)?,
                before,
                name,
            ),
            Step::SetFlag { name, flag, on } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, name, |host, index| {
                    link::set_hairpin_isolated_or_promisc(host, index, *flag, *on)
                })?
            }
            Step::AddAddress { side, dev, ip } => {
                self.with_netlink_and_ifindex(*side, dev, |netlink, index| {
                    addr::add(netlink, index, *ip)
                })?
            }
            Step::DelAddress { side, dev, ip } => {
                let deleted = self.with_netlink_and_ifindex(*side, dev, |netlink, index| {
                    addr::delete(netlink, index, *ip)
                })?;
                return ignore_not_found(deleted).map_err(|error| link_step_error(step, error));
            }
            Step::SetMac { name, mac, .. } => {
                link::set_mac(self.netlink_for_side(NetnsSide::Target)?, name, *mac)
            }
            _ => Ok(()),
        };

        result.map(|()| true).map_err(|error| link_step_error(step, error))
    }

    pub(super) fn create_host_veth_pair(&mut self, pair: &HostToTargetVeth) -> Result<bool> {
        // `pair.bridge` is the bridge's name, and `pair.master` its index if the plan knew that.
        let mut master = pair.master;
        if master.is_none() && pair.bridge.is_some() {
            master = Some(self.require_bridge_ifindex(pair)?);
        }
        let mut result = self.create_veth_with_master(pair, master)?;

        // The kernel returns EINVAL for a master index that no longer exists (`do_set_master` in
        // net/core/rtnetlink.c). The bridge was deleted after planning and may have been recreated,
        // so look it up again.
        if let (Some(planned), Err(error)) = (pair.master, &result)
            && error.errno == libc::EINVAL
        {
            let current = self.require_bridge_ifindex(pair)?;
            if current != planned {
                result = self.create_veth_with_master(pair, Some(current))?;
            }
        }

        let peer_index =
            result.map_err(|error| link_step_error(&Step::AddVeth(pair.clone()), error))?;
        // Cache the peer's index to save a lookup. If the kernel did not report it, it is looked up
        // when needed.
        if let Some(index) = peer_index {
            self.ifindex_cache.push((NetnsSide::Target, pair.ifname.clone(), index));
        }
        Ok(true)
    }

    fn require_bridge_ifindex(&mut self, pair: &HostToTargetVeth) -> Result<u32> {
        let Some(bridge) = &pair.bridge else {
            return Err(Error::failed("no bridge is planned"));
        };
        self.cached_ifindex(NetnsSide::Host, bridge)?
            .or_fail_with(|| format!("bridge `{bridge}` no longer exists"))
            .map_err(add_link_vanished_hint)
    }

    /// Creates the veth pair, with its host end as a port of the bridge with index `master`, if
    /// given. Returns the peer's index if the kernel reports it.
    fn create_veth_with_master(
        &mut self,
        pair: &HostToTargetVeth,
        master: Option<u32>,
    ) -> Result<KernelResult<Option<u32>>> {
        if let Some(master) = master
            && pair.host_mtu != DEFAULT_MTU
            && let Err(error) = pin_mtu_of_empty_foreign_bridge(self.host, master)
        {
            return Ok(Err(error));
        }

        let veth = link::NewVethParams {
            name: &pair.host_ifname,
            index: None,
            master,
            up: pair.up,
            mac: pair.host_mac,
            mtu: pair.host_mtu,
            peer_mtu: pair.mtu,
            peer_name: &pair.ifname,
            peer_mac: pair.mac,
            peer_netns: self.target_netns()?.as_fd(),
        };
        Ok(link::add_veth(self.host, &veth))
    }

    /// Deletes a link if it has the MAC or the owner mark that it was created with. Returns whether
    /// a link was deleted, or would be in a dry run.
    ///
    /// Any other link with that name belongs to someone else and is left alone. In the target, also
    /// finds a renamed link by its mark.
    pub(super) fn delete_link_if_owned(
        &mut self,
        side: NetnsSide,
        name: &IfName,
        mac: Option<Mac>,
        mark: Option<&str>,
    ) -> Result<bool> {
        let error_message = || format!("cannot delete link `{name}`");
        let netlink = self.netlink_for_side(side)?;
        let named_link = link::find(netlink, name.as_str()).or_fail_with(error_message)?;
        let mut owned_link = named_link.filter(|link| link.matches_mac_or_owner_mark(mac, mark));
        if owned_link.is_none()
            && side == NetnsSide::Target
            && let Some(mark) = mark
        {
            let mut links = link::list(netlink).or_fail_with(error_message)?.into_iter();
            owned_link = links.find(|link| link.alias.as_deref() == Some(mark));
        }

        let Some(owned_link) = owned_link else {
            tracing::info!(%name, "it no longer exists, or another link has the name now");
            return Ok(false);
        };

        if dry_run::is_enabled() {
            return Ok(true);
        }
        let result = link::delete_by_index(netlink, owned_link.index).or_fail_with(error_message);
        self.ifindex_cache.clear();
        result
    }

    /// Deletes several host links in one kernel operation, by first putting them into an unused
    /// link group.
    pub(super) fn delete_host_links_in_one_batch(&mut self, names: &[IfName]) -> Result<bool> {
        self.ifindex_cache.clear();
        let error_message = || format!("cannot delete {} links", names.len());
        let group = link::find_unused_interface_group_id(self.host).or_fail_with(error_message)?;
        link::delete_links_via_interface_group(self.host, names, group)
            .or_fail_with(error_message)?;
        Ok(true)
    }

    /// Deletes the host link `name` if `is_unused` returns true for the link and the host's links
    /// and addresses. `description` names the kind of link in errors.
    pub(super) fn delete_link_if_unused(
        &mut self,
        description: &str,
        name: &IfName,
        is_unused: impl Fn(&Link, &[Link], &[InterfaceAddress]) -> bool,
    ) -> Result<bool> {
        let error_message = || format!("cannot delete {description} `{name}`");
        let candidate = link::find(self.host, name.as_str()).or_fail_with(error_message)?;
        // Call `is_unused` with empty lists first, which checks only the link itself. Most links
        // are not netpipe's, and then need no dumps.
        let Some(candidate) = candidate.filter(|link| is_unused(link, &[], &[])) else {
            return Ok(false);
        };

        let links = link::list(self.host).or_fail_with(error_message)?;
        let addresses = addr::list(self.host).or_fail_with(error_message)?;
        if !is_unused(&candidate, &links, &addresses) {
            return Ok(false);
        }
        // Deleting a VLAN link also deletes the links stacked on it, in any namespace. Check for
        // such links here, because the plan counted only the containers in its own store.
        if candidate.vlan.is_some()
            && !other_netns::find_child_links_in_other_netns(candidate.index)?.is_empty()
        {
            return Ok(false);
        }

        if dry_run::is_enabled() {
            return Ok(true);
        }
        self.ifindex_cache.clear();
        link::delete(self.host, name).or_fail_with(error_message)
    }

    pub(super) fn set_master(&mut self, name: &IfName, master: Option<&IfName>) -> Result<bool> {
        let error_message = || match master {
            Some(master) => format!("cannot add `{name}` to `{master}`"),
            None => format!("cannot remove `{name}` from its bridge"),
        };
        // The master index 0 removes the link from its bridge.
        let index = match master {
            Some(master) => self.cached_ifindex(NetnsSide::Host, master)?,
            None => Ok(0),
        };

        index
            .and_then(|index| {
                if master.is_some() {
                    pin_mtu_of_empty_foreign_bridge(self.host, index)?;
                }
                link::set_master(self.host, name, index)
            })
            .map_err(|error| set_master_error(error_message(), error))?;
        Ok(true)
    }

    pub(super) fn add_route(&mut self, new: &InterfaceRoute) -> Result<bool> {
        let interrupt = self.interrupt;
        let outcome =
            self.with_netlink_and_ifindex(NetnsSide::Target, &new.dev, |netlink, link_index| {
                let route = route::Route { link: link_index, ..new.route.clone() };
                if route.source.is_some_and(|ip| ip.is_ipv6()) {
                    // Retry, because the source address is tentative until `addrconf_dad_work` has
                    // run, even with `nodad`.
                    retry_on_errno(interrupt, libc::EINVAL, || route::add(netlink, &route))
                } else {
                    route::add(netlink, &route)
                }
            })?;
        outcome.map_err(|error| route_add_or_delete_error("add", new, error))?;
        Ok(true)
    }

    /// Deletes a route in the target, and returns whether it existed.
    pub(super) fn delete_route(&mut self, old: &InterfaceRoute) -> Result<bool> {
        let outcome =
            self.with_netlink_and_ifindex(NetnsSide::Target, &old.dev, |netlink, link_index| {
                let route = route::Route { link: link_index, ..old.route.clone() };
                route::delete(netlink, &route)
            })?;
        ignore_not_found(outcome).map_err(|error| route_add_or_delete_error("delete", old, error))
    }
}

fn set_master_error(message: String, error: KernelError) -> Error {
    let errno = error.errno;
    let is_missing = error.is_not_found();
    let wrapped = Error::failed(message).with_cause(error);
    match errno {
        _ if is_missing => add_link_vanished_hint(wrapped),
        // The errors of `br_add_if` in net/bridge/br_if.c, in order: the interface has
        // IFF_DONT_BRIDGE, its only receive handler is taken, or it is not Ethernet.
        libc::EOPNOTSUPP => wrapped.with_hint(
            "a wireless interface cannot be a port unless it is an access point or \
             sends four addresses: iw dev IF set 4addr on",
        ),
        libc::EBUSY => wrapped.with_hint(
            "it is in use by a macvlan, ipvlan, bond, team or Open vSwitch; see `ip -d link`",
        ),
        libc::EINVAL => wrapped.with_hint("only an Ethernet interface can be a port"),
        _ => wrapped,
    }
}

fn route_add_or_delete_error(
    verb: &str,
    InterfaceRoute { dev, route }: &InterfaceRoute,
    error: KernelError,
) -> Error {
    let errno = error.errno;
    let wrapped =
        Error::failed(format!("cannot {verb} the route `{route} dev {dev}`")).with_cause(error);
    match errno {
        libc::ENODEV => add_link_vanished_hint(wrapped),
        libc::EEXIST => wrapped.with_hint("the target already has such a route"),
        libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL => {
            wrapped.with_hint("the gateway must be in a subnet of this link")
        }
        _ => wrapped,
    }
}

fn link_step_error(step: &Step, error: KernelError) -> Error {
    let errno = error.errno;
    let message = match step {
        Step::AddBridge { name, .. } => format!("cannot create bridge `{name}`"),
        Step::AddVeth(pair) => {
            format!("cannot create `{}` and its peer `{}`", pair.host_ifname, pair.ifname)
        }
        Step::SetUp { name, .. } => format!("cannot bring `{name}` up"),
        Step::SetAlias { name, .. } | Step::AdoptBridge { name, .. } => {
            format!("cannot mark `{name}`")
        }
        Step::SetMtu { name, mtu, .. } => format!("cannot set the MTU of `{name}` to {mtu}"),
        Step::Rename { name, before } => format!("cannot rename `{before}` to `{name}`"),
        Step::SetMac { name, mac, .. } => format!("cannot set the MAC of `{name}` to {mac}"),
        Step::AddAddress { dev, ip, .. } => format!("cannot add address {ip} to `{dev}`"),
        Step::DelAddress { dev, ip, .. } => format!("cannot delete address {ip} from `{dev}`"),
        other => format!("cannot run `{}`", other.to_shell_command(NsenterPrefix::NONE)),
    };

    let wrapped = wrap_kernel_error(message, error);
    match (errno, step) {
        (libc::EEXIST, Step::AddVeth(pair)) => wrapped.with_hint(format!(
            "`{}` already exists on the host, or `{}` in the target; specify another name with \
             --host-ifname or --ifname",
            pair.host_ifname, pair.ifname
        )),
        (
            libc::EADDRINUSE,
            Step::SetUp {
                side: NetnsSide::Target,
                ..
            }
            | Step::SetMac { .. },
        ) => wrapped.with_hint(
            "the parent interface, or another macvlan on it, has this MAC address; remove that \
             macvlan, or specify another address with --mac",
        ),
        // VXLAN links share a socket only if their modes agree (`vxlan_find_sock` in drivers/net/vxlan).
        (libc::EADDRINUSE, Step::SetUp { .. }) => wrapped.with_hint(
            "a tunnel cannot share its UDP port with a program (see `ss -ulpn`), or with a link in another mode, such \
             as `external` (see `ip -d link`); specify another --port, on all its hosts",
        ),
        (libc::EOPNOTSUPP, Step::AddBridge { .. }) => {
            wrapped.with_hint("kernel has no bridge support: modprobe bridge")
        }
        (libc::EOPNOTSUPP, Step::AddVeth(_)) => {
            wrapped.with_hint("kernel has no veth support: modprobe veth")
        }
        (libc::EBUSY, Step::AddVeth(_)) => {
            wrapped.with_hint("the bridge has 1023 ports, which is the limit")
        }
        _ => wrapped,
    }
}

#[cfg(test)]
mod tests {
    use super::link_step_error;
    use netpipe_plan::{NetnsSide, Step};
    use netpipe_sys::netlink::KernelError;

    #[test]
    fn only_the_error_for_a_vanished_link_gets_that_hint() {
        let name = "eth1".parse().unwrap();
        let step = Step::SetUp { side: NetnsSide::Target, name };
        let hints = |errno| {
            let error = link_step_error(&step, KernelError { errno, text: None });
            error.hints().join("; ")
        };
        assert!(hints(libc::ENODEV).contains("another program deleted that link"));
        assert_eq!(hints(libc::EINVAL), "");
    }
}
