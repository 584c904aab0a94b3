//! Runs the steps in a tenant's router, and those of the host's NAT.

use std::io::ErrorKind;
use std::os::fd::AsFd;

use crate::apply::add_rules;
use crate::refusal::{absent_is_done, added, refused};
use crate::stale_flows::FlowFilter;
use crate::{Executor, access, exit, overlay};
use netpipe_base::{Context as _, Error, Result};
use netpipe_plan::router::stale::Stale;
use netpipe_plan::router::{Item, names};
use netpipe_plan::{RouterStep, Side, Within};
use netpipe_resolve::router::OpenRouter;
use netpipe_spec::{IfName, birth_group};
use netpipe_sys::firewall::{self, Layer, NftTable};
use netpipe_sys::link::{self, NewVeth};
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::{addr, ethtool, fdb, marked_route, neigh, static_route, sysctl};

impl Executor<'_> {
    pub(super) fn router(&mut self, within: &Within, step: &RouterStep) -> Result<bool> {
        let here;
        let peer = match step {
            RouterStep::AddPort {
                side: Side::Target, ..
            } => Some(self.netns()?),
            RouterStep::AddPort { .. } => {
                here = Netns::here()?;
                Some(&here)
            }
            _ => None,
        };
        if matches!(step, RouterStep::AddPort { .. } | RouterStep::DelPort(_)) {
            self.indices.clear();
        }
        let Within::Router(name) = within else {
            return run_and_clean_up(self.host, within, step, peer);
        };
        if self.router.as_ref().is_none_or(|(open, _)| open != name) {
            self.router = OpenRouter::open(name)?.map(|router| (name.clone(), router));
        }
        let Some((_, OpenRouter { netns, netlink })) = &mut self.router else {
            return Err(
                Error::failed(format!("the router `{name}` no longer exists"))
                    .hint("create it again: netpipe check --repair"),
            );
        };
        let done = match step {
            RouterStep::AddTunnel(tunnel) => overlay::add(self.host, tunnel, netns).map(|()| true),
            _ => netns.run(|| run_and_clean_up(netlink, within, step, peer))?,
        };
        done.map_err(|error| error.while_doing(&format!("in router `{name}`")))
    }
}

fn run_and_clean_up(
    netlink: &mut NetlinkSocket,
    within: &Within,
    step: &RouterStep,
    peer: Option<&Netns>,
) -> Result<bool> {
    let changed = run(netlink, step, peer)?;
    let is_cleanup_itself = matches!(step, RouterStep::Exit(_));
    if changed
        && !is_cleanup_itself
        && let Some(stale) = FlowFilter::after(within, step)
    {
        stale.delete(netlink)?;
    }
    Ok(changed)
}

/// Runs a step in the namespace of this thread, which `netlink` belongs to.
fn run(netlink: &mut NetlinkSocket, step: &RouterStep, peer: Option<&Netns>) -> Result<bool> {
    match step {
        RouterStep::AddPort {
            port,
            port_mac,
            name,
            mac,
            mtu,
            ..
        } => {
            let peer = peer.ok_or_else(|| Error::failed("the other end has no namespace"))?;
            let veth = NewVeth {
                name: port,
                index: Some(index_of(port)),
                master: None,
                up: true,
                mac: *port_mac,
                mtu: *mtu,
                peer_mtu: *mtu,
                peer_name: name,
                peer_mac: *mac,
                peer_netns: peer.as_fd(),
            };
            add_port(netlink, &veth)?;
        }
        RouterStep::DelPort(port) => {
            return link::delete(netlink, port)
                .or_failed(|| format!("cannot delete link `{port}`"));
        }
        RouterStep::AddTunnel(_) => return Err(Error::failed("the tunnel has no namespace")),
        RouterStep::SetWireguard {
            key_file,
            port,
            gone,
            new,
        } => overlay::set_wireguard(key_file, *port, gone, new)?,
        RouterStep::Add(item) => {
            return add(netlink, item)
                .map_err(|error| refused(format!("cannot set {item}"), error));
        }
        RouterStep::Del(item) => {
            return absent_is_done(delete(netlink, item))
                .or_failed(|| format!("cannot delete {item}"));
        }
        RouterStep::WholeChecksums(port) => ethtool::set_tx_checksum(port, false)
            .or_failed(|| format!("cannot turn off the checksum offload of `{port}`"))?,
        RouterStep::WriteTable { table, .. } => return write_table(table),
        RouterStep::DelTable(name, _) => {
            NftTable::delete(name).map_err(|error| no_table(name, error))?;
        }
        RouterStep::EditTable {
            name,
            edit,
            is_quiet,
        } => {
            edit.apply(name, *is_quiet)
                .map_err(|error| no_table(name, error))?;
        }
        RouterStep::PatchTable(patch, Stale::Flows(_)) => {
            patch
                .apply()
                .map_err(|error| no_table(patch.table(), error))?;
        }
        RouterStep::PatchTable(patch, Stale::Holders(stale)) => access::patch(patch, stale)?,
        RouterStep::Exit(step) => return exit::run(netlink, step),
        RouterStep::AddRules(rules) => add_rules(rules)?,
        RouterStep::DelRules(rules) => firewall::remove_all(rules)?,
    }
    Ok(true)
}

/// Returns false if the kernel lacks the table's family.
fn write_table(table: &NftTable) -> Result<bool> {
    match table.write() {
        Ok(()) => Ok(true),
        Err(_) if table.layer != Layer::Inet && !table.layer.is_supported() => Ok(false),
        Err(error) => Err(no_table(table.name, error)),
    }
}

/// Replaces a port of the same name that an earlier attempt has left.
fn add_port(netlink: &mut NetlinkSocket, veth: &NewVeth<'_>) -> Result<()> {
    let (port, name) = (veth.name, veth.peer_name);
    let made = match link::add_veth(netlink, veth) {
        Err(error) if error.is_exists() => {
            link::delete(netlink, port).and_then(|_| link::add_veth(netlink, veth))
        }
        made => made,
    };
    let what = || format!("cannot create `{port}` and its peer `{name}`");
    made.map(drop).map_err(|error| refused(what(), error))
}

fn no_table(name: &str, error: KernelError) -> Error {
    let errno = error.errno;
    let failed = refused(format!("cannot write the nftables table `{name}`"), error);
    match errno {
        libc::EOPNOTSUPP
        | libc::ENOENT
        | libc::EINVAL
        | libc::EPROTONOSUPPORT
        | libc::EAFNOSUPPORT => failed.hint(
            "the kernel needs nftables with NAT, connection tracking and fib: see `netpipe doctor`",
        ),
        _ => failed,
    }
}

/// An index that the other end will not have. With equal ones the kernel takes up to a second to notice the
/// carrier, and drops all packets meanwhile (`linkwatch_urgent_event` in net/core/link_watch.c).
fn index_of(port: &IfName) -> u32 {
    birth_group(port.as_str()) >> 1
}

/// Whether it changed anything.
fn add(netlink: &mut NetlinkSocket, item: &Item) -> KernelResult<bool> {
    added(match item {
        Item::Setting { key, value, .. } => match sysctl::set(key, value) {
            Err(error) if error.kind() == ErrorKind::NotFound && Item::is_optional(key) => {
                return Ok(false);
            }
            done => done.map_err(KernelError::from),
        },
        Item::Bridge(name) => {
            let bridge = link::NewBridge {
                name,
                mac: names::PORT_MAC,
                mtu: None,
                stp: false,
                birth: None,
            };
            link::add_bridge(netlink, &bridge)
        }
        Item::Master(name, bridge) => link::index(netlink, bridge.as_str())
            .and_then(|index| link::set_master(netlink, name, index)),
        Item::Mtu(name, mtu) => link::set_mtu(netlink, name, *mtu),
        Item::NoSnooping(name) => link::set_snooping(netlink, name, false),
        Item::Up(name) => link::set_up(netlink, name),
        Item::Fdb(name, mac, to) => link::index(netlink, name.as_str())
            .and_then(|index| fdb::set(netlink, index, *mac, *to)),
        Item::Neighbour(name, ip, mac) => link::index(netlink, name.as_str())
            .and_then(|index| neigh::set(netlink, index, *ip, *mac)),
        Item::Address(name, ip) => {
            link::index(netlink, name.as_str()).and_then(|index| addr::add(netlink, index, *ip))
        }
        Item::Route(route) | Item::MarkedRoute(_, route) => {
            let link = route
                .link
                .as_ref()
                .map(|name| link::index(netlink, name.as_str()));
            let route = route.on(link.transpose()?);
            match item {
                Item::MarkedRoute(mark, _) => marked_route::replace(netlink, *mark, &route),
                _ => static_route::replace(netlink, &route),
            }
        }
    })
}

fn delete(netlink: &mut NetlinkSocket, item: &Item) -> KernelResult<bool> {
    let link = item.link().map(|name| link::index(netlink, name.as_str()));
    match (item, link.transpose()?) {
        (Item::Address(_, ip), Some(index)) => addr::delete(netlink, index, *ip),
        (Item::Master(name, _), _) => link::set_master(netlink, name, 0).map(|()| true),
        (Item::Fdb(_, mac, to), Some(index)) => fdb::unset(netlink, index, *mac, *to),
        (Item::Neighbour(_, ip, _), Some(index)) => neigh::delete(netlink, index, *ip),
        (Item::Route(route), index) => static_route::delete(netlink, &route.on(index)),
        (Item::MarkedRoute(mark, route), index) => {
            marked_route::delete(netlink, *mark, &route.on(index))
        }
        _ => Ok(false),
    }
}
