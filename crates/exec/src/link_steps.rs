//! Runs each kind of step in the kernel.

use std::os::fd::AsFd;

use crate::kernel_error::{add_link_vanished_hint, ignore_not_found, wrap_kernel_error};
use crate::new_link::retry_on_errno;
use crate::{Executor, dry_run};
use netpipe_base::{Error, Result, ResultExt};
use netpipe_plan::step::HostToTargetVeth;
use netpipe_plan::{NetnsSide, RouteWithIfName, Step};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::netns::other_netns;
use netpipe_sys::route;

impl Executor<'_> {
    pub(super) fn apply_link_step(&mut self, step: &Step) -> Result<bool> {
        let done = match step {
            Step::AddBridge {
                name,
                mac,
                mtu,
                stp,
                birth,
            } => {
                let bridge = link::NewBridgeParams {
                    name,
                    mac: *mac,
                    mtu: *mtu,
                    stp: *stp,
                    birth: birth.as_deref(),
                };
                link::add_bridge(self.host, &bridge)
            }
            Step::SetAlias {
                side, name, alias, ..
            } => link::set_alias(self.netlink_for_side(*side)?, name, alias),
            Step::SetUp {
                side: NetnsSide::Target,
                name,
            } => {
                let interrupt = self.interrupt;
                let netlink = self.netlink_for_side(NetnsSide::Target)?;
                retry_on_errno(interrupt, libc::EADDRINUSE, || link::set_up(netlink, name))
            }
            Step::SetUp { side, name } => link::set_up(self.netlink_for_side(*side)?, name),
            Step::SetMtu {
                side, name, mtu, ..
            } => link::set_mtu(self.netlink_for_side(*side)?, name, *mtu),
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
        done.map(|()| true)
            .map_err(|error| link_step_error(step, error))
    }

    pub(super) fn create_host_veth_pair(&mut self, pair: &HostToTargetVeth) -> Result<bool> {
        let mut made = match (pair.master, &pair.bridge) {
            (None, Some(_)) => {
                let bridge = self.require_bridge_ifindex(pair)?;
                self.create_veth_with_master(pair, Some(bridge))?
            }
            (planned, _) => self.create_veth_with_master(pair, planned)?,
        };
        // So the kernel refuses an index that is no longer in use (`do_set_master` in
        // net/core/rtnetlink.c): the bridge was deleted since, and perhaps made anew.
        if let (Some(planned), Err(error)) = (pair.master, &made)
            && error.errno == libc::EINVAL
        {
            let now = self.require_bridge_ifindex(pair)?;
            if now != planned {
                made = self.create_veth_with_master(pair, Some(now))?;
            }
        }
        let peer = made.map_err(|error| link_step_error(&Step::AddVeth(pair.clone()), error))?;
        // Not asked for again; a kernel that does not tell is asked when it is needed.
        let known = peer.map(|index| (NetnsSide::Target, pair.ifname.clone(), index));
        self.indices.extend(known);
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

    /// Makes the pair with its near end a port of the bridge with that index, or of none.
    fn create_veth_with_master(
        &mut self,
        pair: &HostToTargetVeth,
        master: Option<u32>,
    ) -> Result<KernelResult<Option<u32>>> {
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

    /// Deletes a link if its MAC or its alias is the one it was made with. Any other link of
    /// that name is somebody else's, and the one that was made is gone.
    pub(super) fn delete_link_if_owned(
        &mut self,
        side: NetnsSide,
        name: &IfName,
        mac: Option<Mac>,
        mark: Option<&str>,
    ) -> Result<bool> {
        let cannot = || format!("cannot delete link `{name}`");
        let netlink = self.netlink_for_side(side)?;
        let found = link::find(netlink, name.as_str()).or_fail_with(cannot)?;
        let mut found = found.filter(|link| link.matches_mac_or_owner_mark(mac, mark));
        if let (None, NetnsSide::Target, Some(mark)) = (&found, side, mark) {
            // Somebody may have given it another name in there.
            let mut links = link::list(netlink).or_fail_with(cannot)?.into_iter();
            found = links.find(|link| link.alias.as_deref() == Some(mark));
        }
        let Some(found) = found else {
            tracing::info!(%name, "it no longer exists, or another link has the name now");
            return Ok(false);
        };
        if dry_run::is_enabled() {
            return Ok(true);
        }
        let gone = link::delete_by_index(netlink, found.index).or_fail_with(cannot);
        self.indices.clear();
        gone
    }

    pub(super) fn delete_host_links(&mut self, names: &[IfName]) -> Result<bool> {
        self.indices.clear();
        let cannot = || format!("cannot delete {} links", names.len());
        let group = link::find_unused_group(self.host).or_fail_with(cannot)?;
        link::delete_batch(self.host, names, group).or_fail_with(cannot)?;
        Ok(true)
    }

    /// Deletes a link that netpipe created, if `is_unused` holds for it and for the host's links and addresses.
    pub(super) fn delete_link_if_unused(
        &mut self,
        what: &str,
        name: &IfName,
        is_unused: impl Fn(&Link, &[Link], &[InterfaceAddress]) -> bool,
    ) -> Result<bool> {
        let cannot = || format!("cannot delete {what} `{name}`");
        let found = link::find(self.host, name.as_str()).or_fail_with(cannot)?;
        // Check the owner first: most links are not ours to delete, and need no dumps.
        let Some(found) = found.filter(|link| is_unused(link, &[], &[])) else {
            return Ok(false);
        };
        let links = link::list(self.host).or_fail_with(cannot)?;
        let addresses = addr::list(self.host).or_fail_with(cannot)?;
        // The kernel deletes the links on a VLAN with it, in any namespace. The plan has counted only the containers
        // of its own store.
        if !is_unused(&found, &links, &addresses)
            || found.vlan.is_some() && !other_netns::find_upper_links(found.index)?.is_empty()
        {
            return Ok(false);
        }
        if dry_run::is_enabled() {
            return Ok(true);
        }
        self.indices.clear();
        link::delete(self.host, name).or_fail_with(cannot)
    }

    pub(super) fn set_master(&mut self, name: &IfName, master: Option<&IfName>) -> Result<bool> {
        let cannot = || match master {
            Some(master) => format!("cannot make `{name}` a port of `{master}`"),
            None => format!("cannot take `{name}` out of its bridge"),
        };
        let index = match master {
            Some(master) => self.cached_ifindex(NetnsSide::Host, master)?,
            None => Ok(0),
        };
        let done = index.and_then(|index| link::set_master(self.host, name, index));
        done.map(|()| true).map_err(|error| {
            let errno = error.errno;
            let absent = error.is_not_found();
            let failed = Error::failed(cannot()).with_cause(error);
            match errno {
                _ if absent => add_link_vanished_hint(failed),
                // `br_add_if` in net/bridge/br_if.c: IFF_DONT_BRIDGE, the interface's one
                // receive handler is taken, it has no Ethernet frames.
                libc::EOPNOTSUPP => failed.with_hint(
                    "a wireless interface cannot be a port unless it is an access point or \
                     sends four addresses: iw dev IF set 4addr on",
                ),
                libc::EBUSY => failed.with_hint(
                    "something else receives its frames: a macvlan, ipvlan, bond, team or \
                     Open vSwitch on it; see `ip -d link`",
                ),
                libc::EINVAL => failed.with_hint("only an Ethernet interface can be a port"),
                _ => failed,
            }
        })
    }

    pub(super) fn add_or_delete_route(
        &mut self,
        RouteWithIfName { dev, route }: &RouteWithIfName,
        add: bool,
    ) -> Result<bool> {
        let interrupt = self.interrupt;
        let outcome = self.with_netlink_and_ifindex(NetnsSide::Target, dev, |netlink, link| {
            let route = route::Route {
                link,
                ..route.clone()
            };
            if add && route.source.is_some_and(|ip| ip.is_ipv6()) {
                // Even with `nodad`, a new address is tentative until `addrconf_dad_work` has run.
                retry_on_errno(interrupt, libc::EINVAL, || route::add(netlink, &route))
                    .map(|()| true)
            } else if add {
                route::add(netlink, &route).map(|()| true)
            } else {
                route::delete(netlink, &route)
            }
        })?;
        let outcome = if add {
            outcome
        } else {
            ignore_not_found(outcome)
        };
        outcome.map_err(|error| {
            let verb = if add { "add" } else { "delete" };
            let failed = Error::failed(format!("cannot {verb} the route `{route} dev {dev}`"))
                .with_cause(error.clone());
            match error.errno {
                libc::ENODEV => add_link_vanished_hint(failed),
                libc::EEXIST => failed.with_hint("the target has such a route already"),
                libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL => {
                    failed.with_hint("the gateway must be in a subnet of this link")
                }
                _ => failed,
            }
        })
    }
}

fn link_step_error(step: &Step, error: KernelError) -> Error {
    let errno = error.errno;
    let what = match step {
        Step::AddBridge { name, .. } => format!("cannot create bridge `{name}`"),
        Step::AddVeth(pair) => {
            format!(
                "cannot create `{}` and its peer `{}`",
                pair.host_ifname, pair.ifname
            )
        }
        Step::SetUp { name, .. } => format!("cannot set `{name}` up"),
        Step::SetAlias { name, .. } => format!("cannot mark `{name}`"),
        Step::SetMtu { name, mtu, .. } => format!("cannot set the MTU of `{name}` to {mtu}"),
        Step::Rename { name, before } => format!("cannot rename `{before}` to `{name}`"),
        Step::SetMac { name, mac, .. } => format!("cannot set the MAC of `{name}` to {mac}"),
        Step::AddAddress { dev, ip, .. } => format!("cannot give `{dev}` the address {ip}"),
        Step::DelAddress { dev, ip, .. } => format!("cannot take the address {ip} from `{dev}`"),
        other => format!("cannot run `{}`", other.to_shell_command("")),
    };
    let failed = wrap_kernel_error(what, error);
    match (errno, step) {
        (libc::EEXIST, Step::AddVeth(pair)) => failed.with_hint(format!(
            "`{}` already exists on the host, or `{}` in the target; specify another name with \
             --host-ifname or --ifname",
            pair.host_ifname, pair.ifname
        )),
        (libc::EOPNOTSUPP, Step::AddBridge { .. }) => {
            failed.with_hint("kernel has no bridge support: modprobe bridge")
        }
        (libc::EOPNOTSUPP, Step::AddVeth(_)) => {
            failed.with_hint("kernel has no veth support: modprobe veth")
        }
        (libc::EBUSY, Step::AddVeth(_)) => {
            failed.with_hint("the bridge has 1023 ports, which is the limit")
        }
        _ => failed,
    }
}

#[cfg(test)]
mod tests {
    use super::link_step_error;
    use netpipe_plan::{NetnsSide, Step};
    use netpipe_sys::netlink::KernelError;

    #[test]
    fn a_link_that_vanished_is_told_from_one_that_is_refused() {
        let name = "eth1".parse().unwrap();
        let step = Step::SetUp {
            side: NetnsSide::Target,
            name,
        };
        let hints = |errno| {
            let error = link_step_error(&step, KernelError { errno, text: None });
            error.hints().join("; ")
        };
        assert!(hints(libc::ENODEV).contains("another program deleted that link"));
        assert_eq!(hints(libc::EINVAL), "");
    }
}
