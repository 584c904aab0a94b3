//! Runs the steps of [`LanStep`] in the kernel.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use crate::Executor;
use crate::apply::add_rules;
use crate::new_link::outlast;
use crate::refusal::{absent_is_done, added, refused};
use netpipe_base::{Context as _, Error, Result};
use netpipe_plan::{LanStep, Side};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::neighbour::{self, Question};
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::verbatim::{self, VerbatimAddress};
use netpipe_sys::{addr, announce, firewall, link, route_source};

impl Executor<'_> {
    /// Adding an address or route that exists, or deleting one that is missing, is no change, so
    /// undo leaves it.
    pub(super) fn lan(&mut self, step: &LanStep) -> Result<bool> {
        let done = match step {
            LanStep::AddAddress { dev, address } => {
                self.with_link(Side::Host, dev, |host, index| {
                    added(verbatim::add_address(host, index, address))
                })?
            }
            LanStep::DelAddress { dev, address } => {
                absent_is_done(self.with_link(Side::Host, dev, |host, index| {
                    delete_address(host, index, address)
                })?)
            }
            LanStep::AddRoute { dev, route } => {
                self.with_link(Side::Host, dev, |host, index| {
                    added(verbatim::add_route_first(host, index, route))
                })?
            }
            LanStep::DelRoute { dev, route } => {
                absent_is_done(self.with_link(Side::Host, dev, |host, index| {
                    verbatim::delete_route(host, index, route)
                })?)
            }
            LanStep::RenewAddress { dev, address } => {
                self.with_link(Side::Host, dev, |host, index| {
                    verbatim::replace_address(host, index, address).map(|()| true)
                })?
            }
            LanStep::SetPrefix { dev, ip, before } => {
                self.with_link(Side::Host, dev, |host, index| {
                    set_prefix(host, index, *ip, *before).map(|()| true)
                })?
            }
            LanStep::SetMac { name, mac, .. } => {
                link::set_mac(self.host, name, *mac).map(|()| true)
            }
            LanStep::SetAdmin { name, up: true } => link::set_up(self.host, name).map(|()| true),
            LanStep::SetAdmin { name, up: false } => link::set_down(self.host, name).map(|()| true),
            LanStep::LimitMtu { bridge, mtu, .. } => {
                self.change_mtu(bridge, |now| now > *mtu, *mtu)
            }
            LanStep::RestoreMtu {
                bridge,
                limited,
                before,
            } => self.change_mtu(bridge, |now| now == *limited, *before),
            LanStep::Confirm {
                dev,
                mac,
                questions,
                seconds,
            } => return self.confirm(dev, *mac, questions, *seconds),
            LanStep::Announce {
                dev,
                mac,
                addresses,
            } => return self.announce_on_host(dev, *mac, addresses).map(|()| true),
            LanStep::AddRules(rules) => return add_rules(rules).map(|()| true),
            LanStep::DelRules(rules) => return firewall::remove_all(rules).map(|()| true),
        };
        done.map_err(|error| explain(step, error))
    }

    fn announce_on_host(&mut self, dev: &IfName, mac: Mac, addresses: &[IpAddr]) -> Result<()> {
        let cannot = || format!("cannot announce the addresses of `{dev}`");
        let index = self.index(Side::Host, dev)?.or_failed(cannot)?;
        let socket = announce::send(index, mac, addresses).or_failed(cannot)?;
        self.spent.push(socket);
        Ok(())
    }

    /// Sets the MTU of a bridge if `needed` says so of what it has now: the kernel adapts the MTU
    /// of a bridge to its ports unless the MTU was set (`br_mtu_auto_adjust` in
    /// net/bridge/br_if.c), and does not tell which those are.
    fn change_mtu(
        &mut self,
        bridge: &IfName,
        needed: impl Fn(u32) -> bool,
        mtu: u32,
    ) -> KernelResult<bool> {
        let now = link::find(self.host, bridge.as_str())?;
        if !now.is_some_and(|link| needed(link.mtu)) {
            return Ok(false);
        }
        link::set_mtu(self.host, bridge, mtu).map(|()| true)
    }

    fn confirm(
        &mut self,
        dev: &IfName,
        mac: Mac,
        questions: &[Question],
        seconds: u32,
    ) -> Result<bool> {
        let index = self
            .index(Side::Host, dev)?
            .or_failed(|| format!("cannot ask neighbours on `{dev}`"))?;
        let end = Instant::now() + Duration::from_secs(seconds.into());
        let by = neighbour::AskingLink::new(index, mac);
        let answers = neighbour::ask(by, questions, end, self.interrupt)?;
        self.spent.extend(answers.spent);
        let silent: Vec<_> = questions
            .iter()
            .map(|question| question.neighbour)
            .filter(|neighbour| !answers.from.contains(neighbour))
            .map(|neighbour| format!("`{neighbour}`"))
            .collect();
        if silent.is_empty() {
            return Ok(false);
        }
        Err(Error::failed(format!(
            "gateway {} does not answer through `{dev}` within {seconds} seconds",
            silent.join(" and ")
        ))
        .hint(
            "the network may allow only one MAC a port, or a switch or a firewall of the bridge \
             drops the frames; netpipe has restored everything",
        ))
    }
}

/// Deletes an address, and the route to its subnet where the kernel leaves that behind and no
/// other address needs it.
fn delete_address(
    netlink: &mut NetlinkSocket,
    link: u32,
    address: &VerbatimAddress,
) -> KernelResult<bool> {
    let deleted = verbatim::delete_address(netlink, link, address)?;
    if let Some(route) = address.orphaned_route().filter(|_| deleted) {
        let held = verbatim::addresses(netlink)?;
        let mut held = held.iter().filter(|(of, _)| *of == link);
        if !held.any(|(_, other)| other.makes_route(route.destination)) {
            verbatim::delete_route(netlink, link, &route)?;
        }
    }
    Ok(deleted)
}

/// The kernel cannot change the prefix length of an IPv6 address, so the address is deleted and added again.
fn set_prefix(
    netlink: &mut NetlinkSocket,
    link: u32,
    ip: IpNetwork,
    before: IpNetwork,
) -> KernelResult<()> {
    let routes = route_source::list_routes(netlink, ip.ip())?;
    let mut replace_address = |old, new| {
        addr::delete(netlink, link, old)?;
        addr::add(netlink, link, new)?;
        // Even with `nodad`, a new address is tentative until `addrconf_dad_work` has run.
        routes.iter().try_for_each(|route| {
            outlast(&Interrupt::default(), libc::EINVAL, || {
                route_source::restore_source(netlink, route)
            })
        })
    };

    // The executor undoes only the steps that have succeeded.
    replace_address(before, ip).or_else(|error| replace_address(ip, before).and(Err(error)))
}

fn explain(step: &LanStep, error: KernelError) -> Error {
    let what = match step {
        LanStep::AddAddress { dev, address } => {
            format!("cannot give `{dev}` the address {}", address.ip)
        }
        LanStep::DelAddress { dev, address } => {
            format!("cannot take the address {} from `{dev}`", address.ip)
        }
        LanStep::SetPrefix { dev, ip, before } => {
            format!("cannot change the address {before} of `{dev}` to {ip}")
        }
        LanStep::AddRoute { dev, route } => format!("cannot add the route `{route} dev {dev}`"),
        LanStep::DelRoute { dev, route } => format!("cannot delete the route `{route} dev {dev}`"),
        LanStep::SetMac { name, mac, .. } => format!("cannot set the MAC of `{name}` to {mac}"),
        LanStep::SetAdmin { name, up: true } => format!("cannot set `{name}` up"),
        LanStep::SetAdmin { name, up: false } => format!("cannot set `{name}` down"),
        other => format!("cannot run `{}`", other.command()),
    };
    let errno = error.errno;
    let failed = refused(what, error);
    match (errno, step) {
        (libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EINVAL, LanStep::AddRoute { .. }) => {
            failed.hint("its next hop must be in a subnet of this interface")
        }
        (libc::EHOSTUNREACH, LanStep::SetPrefix { ip, .. }) => failed.hint(format!(
            "a route's gateway is outside the new subnet; see `ip -6 route show table all src {}`",
            ip.ip()
        )),
        _ => failed,
    }
}
