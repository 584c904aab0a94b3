//! Runs each kind of step in the kernel.

use std::os::fd::AsFd;

use crate::new_link::outlast;
use crate::refusal::{absent_is_done, refused, vanished};
use crate::{Executor, pretend};
use netpipe_base::{Context, Error, Result};
use netpipe_plan::step::VethPair;
use netpipe_plan::{DevRoute, Side, Step};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::addr::{self, Address};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelError, KernelResult};
use netpipe_sys::{elsewhere, route};

impl Executor<'_> {
    pub(super) fn link(&mut self, step: &Step) -> Result<bool> {
        let done = match step {
            Step::AddBridge {
                name,
                mac,
                mtu,
                stp,
                birth,
            } => {
                let bridge = link::NewBridge {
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
            } => link::set_alias(self.netlink(*side)?, name, alias),
            Step::SetUp {
                side: Side::Target,
                name,
            } => {
                let (interrupt, netlink) = (self.interrupt, self.netlink(Side::Target)?);
                outlast(interrupt, libc::EADDRINUSE, || link::set_up(netlink, name))
            }
            Step::SetUp { side, name } => link::set_up(self.netlink(*side)?, name),
            Step::SetMtu {
                side, name, mtu, ..
            } => link::set_mtu(self.netlink(*side)?, name, *mtu),
            Step::SetSnooping { name, on } => link::set_snooping(self.host, name, *on),
            Step::SetStp { name, on } => link::set_stp(self.host, name, *on),
            Step::Rename { name, before } => {
                link::rename(self.netlink(Side::Target)?, before, name)
            }
            Step::SetFlag { name, flag, on } => {
                self.with_link(Side::Host, name, |host, index| {
                    link::set_flag(host, index, *flag, *on)
                })?
            }
            Step::AddAddress { side, dev, ip } => {
                self.with_link(*side, dev, |netlink, index| addr::add(netlink, index, *ip))?
            }
            Step::DelAddress { side, dev, ip } => {
                let deleted = self.with_link(*side, dev, |netlink, index| {
                    addr::delete(netlink, index, *ip)
                })?;
                return absent_is_done(deleted).map_err(|error| explain(step, error));
            }
            Step::SetMac { name, mac, .. } => {
                link::set_mac(self.netlink(Side::Target)?, name, *mac)
            }
            _ => Ok(()),
        };
        done.map(|()| true).map_err(|error| explain(step, error))
    }

    pub(super) fn add_veth(&mut self, pair: &VethPair) -> Result<bool> {
        let mut made = match (pair.master, &pair.bridge) {
            (None, Some(_)) => {
                let bridge = self.bridge_of(pair)?;
                self.add_port(pair, Some(bridge))?
            }
            (planned, _) => self.add_port(pair, planned)?,
        };
        // So the kernel refuses an index that is no longer in use (`do_set_master` in
        // net/core/rtnetlink.c): the bridge was deleted since, and perhaps made anew.
        if let (Some(planned), Err(error)) = (pair.master, &made)
            && error.errno == libc::EINVAL
        {
            let now = self.bridge_of(pair)?;
            if now != planned {
                made = self.add_port(pair, Some(now))?;
            }
        }
        let peer = made.map_err(|error| explain(&Step::AddVeth(pair.clone()), error))?;
        // Not asked for again; a kernel that does not tell is asked when it is needed.
        let known = peer.map(|index| (Side::Target, pair.ifname.clone(), index));
        self.indices.extend(known);
        Ok(true)
    }

    fn bridge_of(&mut self, pair: &VethPair) -> Result<u32> {
        let Some(bridge) = &pair.bridge else {
            return Err(Error::failed("no bridge is planned"));
        };
        self.index(Side::Host, bridge)?
            .or_failed(|| format!("bridge `{bridge}` no longer exists"))
            .map_err(vanished)
    }

    /// Makes the pair with its near end a port of the bridge with that index, or of none.
    fn add_port(
        &mut self,
        pair: &VethPair,
        master: Option<u32>,
    ) -> Result<KernelResult<Option<u32>>> {
        let veth = link::NewVeth {
            name: &pair.host_ifname,
            index: None,
            master,
            up: pair.up,
            mac: pair.host_mac,
            mtu: pair.host_mtu,
            peer_mtu: pair.mtu,
            peer_name: &pair.ifname,
            peer_mac: pair.mac,
            peer_netns: self.netns()?.as_fd(),
        };
        Ok(link::add_veth(self.host, &veth))
    }

    /// Deletes a link if its MAC or its alias is the one it was made with. Any other link of
    /// that name is somebody else's, and the one that was made is gone.
    pub(super) fn del_link(
        &mut self,
        side: Side,
        name: &IfName,
        mac: Option<Mac>,
        mark: Option<&str>,
    ) -> Result<bool> {
        let cannot = || format!("cannot delete link `{name}`");
        let netlink = self.netlink(side)?;
        let found = link::find(netlink, name.as_str()).or_failed(cannot)?;
        let mut found = found.filter(|link| link.is_proven(mac, mark));
        if let (None, Side::Target, Some(mark)) = (&found, side, mark) {
            // Somebody may have given it another name in there.
            let mut links = link::list(netlink).or_failed(cannot)?.into_iter();
            found = links.find(|link| link.alias.as_deref() == Some(mark));
        }
        let Some(found) = found else {
            tracing::info!(%name, "it no longer exists, or another link has the name now");
            return Ok(false);
        };
        if pretend::is_on() {
            return Ok(true);
        }
        let gone = link::delete_by_index(netlink, found.index).or_failed(cannot);
        self.indices.clear();
        gone
    }

    pub(super) fn del_links(&mut self, names: &[IfName]) -> Result<bool> {
        self.indices.clear();
        let cannot = || format!("cannot delete {} links", names.len());
        let group = link::unused_group(self.host).or_failed(cannot)?;
        link::delete_all(self.host, names, group).or_failed(cannot)?;
        Ok(true)
    }

    /// Deletes a link that netpipe created, if `is_unused` holds for it and for the host's links and addresses.
    pub(super) fn del_unused(
        &mut self,
        what: &str,
        name: &IfName,
        is_unused: impl Fn(&Link, &[Link], &[Address]) -> bool,
    ) -> Result<bool> {
        let cannot = || format!("cannot delete {what} `{name}`");
        let found = link::find(self.host, name.as_str()).or_failed(cannot)?;
        // Check the owner first: most links are not ours to delete, and need no dumps.
        let Some(found) = found.filter(|link| is_unused(link, &[], &[])) else {
            return Ok(false);
        };
        let links = link::list(self.host).or_failed(cannot)?;
        let addresses = addr::list(self.host).or_failed(cannot)?;
        // The kernel deletes the links on a VLAN with it, in any namespace. The plan has counted only the containers
        // of its own store.
        if !is_unused(&found, &links, &addresses)
            || found.vlan.is_some() && !elsewhere::links_on(found.index)?.is_empty()
        {
            return Ok(false);
        }
        if pretend::is_on() {
            return Ok(true);
        }
        self.indices.clear();
        link::delete(self.host, name).or_failed(cannot)
    }

    pub(super) fn set_master(&mut self, name: &IfName, master: Option<&IfName>) -> Result<bool> {
        let cannot = || match master {
            Some(master) => format!("cannot make `{name}` a port of `{master}`"),
            None => format!("cannot take `{name}` out of its bridge"),
        };
        let index = match master {
            Some(master) => self.index(Side::Host, master)?,
            None => Ok(0),
        };
        let done = index.and_then(|index| link::set_master(self.host, name, index));
        done.map(|()| true).map_err(|error| {
            let errno = error.errno;
            let absent = error.is_absent();
            let failed = Error::failed(cannot()).because(error);
            match errno {
                _ if absent => vanished(failed),
                // `br_add_if` in net/bridge/br_if.c: IFF_DONT_BRIDGE, the interface's one
                // receive handler is taken, it has no Ethernet frames.
                libc::EOPNOTSUPP => failed.hint(
                    "a wireless interface cannot be a port unless it is an access point or \
                     sends four addresses: iw dev IF set 4addr on",
                ),
                libc::EBUSY => failed.hint(
                    "something else receives its frames: a macvlan, ipvlan, bond, team or \
                     Open vSwitch on it; see `ip -d link`",
                ),
                libc::EINVAL => failed.hint("only an Ethernet interface can be a port"),
                _ => failed,
            }
        })
    }

    pub(super) fn route(&mut self, DevRoute { dev, route }: &DevRoute, add: bool) -> Result<bool> {
        let interrupt = self.interrupt;
        let outcome = self.with_link(Side::Target, dev, |netlink, link| {
            let route = route::Route {
                link,
                ..route.clone()
            };
            if add && route.source.is_some_and(|ip| ip.is_ipv6()) {
                // Even with `nodad`, a new address is tentative until `addrconf_dad_work` has run.
                outlast(interrupt, libc::EINVAL, || route::add(netlink, &route)).map(|()| true)
            } else if add {
                route::add(netlink, &route).map(|()| true)
            } else {
                route::delete(netlink, &route)
            }
        })?;
        let outcome = if add {
            outcome
        } else {
            absent_is_done(outcome)
        };
        outcome.map_err(|error| {
            let verb = if add { "add" } else { "delete" };
            let failed = Error::failed(format!("cannot {verb} the route `{route} dev {dev}`"))
                .because(error.clone());
            match error.errno {
                libc::ENODEV => vanished(failed),
                libc::EEXIST => failed.hint("the target has such a route already"),
                libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL => {
                    failed.hint("the gateway must be in a subnet of this link")
                }
                _ => failed,
            }
        })
    }
}

fn explain(step: &Step, error: KernelError) -> Error {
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
        other => format!("cannot run `{}`", other.command("")),
    };
    let failed = refused(what, error);
    match (errno, step) {
        (libc::EEXIST, Step::AddVeth(pair)) => failed.hint(format!(
            "`{}` already exists on the host, or `{}` in the target; specify another name with \
             --host-ifname or --ifname",
            pair.host_ifname, pair.ifname
        )),
        (libc::EOPNOTSUPP, Step::AddBridge { .. }) => {
            failed.hint("kernel has no bridge support: modprobe bridge")
        }
        (libc::EOPNOTSUPP, Step::AddVeth(_)) => {
            failed.hint("kernel has no veth support: modprobe veth")
        }
        (libc::EBUSY, Step::AddVeth(_)) => {
            failed.hint("the bridge has 1023 ports, which is the limit")
        }
        _ => failed,
    }
}

#[cfg(test)]
mod tests {
    use super::explain;
    use netpipe_plan::{Side, Step};
    use netpipe_sys::netlink::KernelError;

    #[test]
    fn a_link_that_vanished_is_told_from_one_that_is_refused() {
        let name = "eth1".parse().unwrap();
        let step = Step::SetUp {
            side: Side::Target,
            name,
        };
        let hints = |errno| {
            let error = explain(&step, KernelError { errno, text: None });
            error.hints().join("; ")
        };
        assert!(hints(libc::ENODEV).contains("another program deleted that link"));
        assert_eq!(hints(libc::EINVAL), "");
    }
}
