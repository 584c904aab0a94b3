//! Changes on a NIC of the host and to links on it.

use crate::Executor;
use crate::refusal::refused;
use netpipe_base::{Error, Result};
use netpipe_plan::nic_step::{HostRoute, NicStep};
use netpipe_plan::{Side, teardown};
use netpipe_spec::{IfName, Mac, VlanProtocol};
use netpipe_sys::neigh;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::new_link::{self, New};
use netpipe_sys::route::{self, Route};

impl Executor<'_> {
    pub(super) fn nic(&mut self, step: &NicStep) -> Result<bool> {
        let done = match step {
            NicStep::DelUnusedVlan { name, mark } => {
                return self.del_unused("the VLAN", name, |vlan, links, addresses| {
                    teardown::is_unused_vlan(vlan, mark, links, addresses)
                });
            }
            NicStep::AddVlan(vlan) => {
                self.with_link(Side::Host, &vlan.parent, |host, parent| {
                    let link = on_host(&vlan.name, None, &vlan.mark);
                    new_link::add_vlan(host, &link, parent, vlan.id, vlan.protocol)
                })?
            }
            NicStep::AddShim { shim } => {
                self.with_link(Side::Host, &shim.parent, |host, parent| {
                    let link = on_host(&shim.name, shim.mac, &shim.mark);
                    new_link::add_on_nic(host, &link, parent, shim.mode, &[])
                })?
            }
            NicStep::Mark { side, name, mark } | NicStep::Unmark { side, name, mark } => {
                let on = matches!(step, NicStep::Mark { .. });
                new_link::set_marked(self.netlink(*side)?, name, mark, on)
            }
            NicStep::SetManner { name, wanted, .. } => {
                let netlink = self.netlink(Side::Target)?;
                new_link::set_mode(netlink, name, wanted.mode, &wanted.sources)
            }
            NicStep::AddHostRoute(route) => {
                self.with_link(Side::Host, &route.dev, |host, index| {
                    add_host_route(host, index, route)
                })?
            }
            NicStep::DelHostRoute(route) => {
                let deleted = match self.index(Side::Host, &route.dev)? {
                    // The route and its neighbour entry went with the link.
                    Err(error) if error.is_absent() => Ok(false),
                    index => index.and_then(|index| del_host_route(self.host, index, route)),
                };
                return deleted.map_err(|error| explain(step, error));
            }
            NicStep::AddProxy { dev, ip } => self.with_link(Side::Host, dev, |host, index| {
                neigh::add_proxy(host, index, *ip)
            })?,
        };
        done.map(|()| true).map_err(|error| explain(step, error))
    }
}

fn on_host<'a>(name: &'a IfName, mac: Option<Mac>, mark: &'a str) -> New<'a> {
    New {
        netns: None,
        name,
        mtu: None,
        mac,
        birth: Some(mark),
    }
}

/// Adds the route and its neighbour entry, both or neither.
fn add_host_route(host: &mut NetlinkSocket, index: u32, wanted: &HostRoute) -> KernelResult<()> {
    if let Some(mac) = wanted.mac {
        neigh::set(host, index, wanted.ip, mac)?;
    }
    let added = route::add(host, &host_route(wanted, index));
    if added.is_err() && wanted.mac.is_some() {
        let _ = neigh::delete(host, index, wanted.ip);
    }
    added
}

fn del_host_route(host: &mut NetlinkSocket, index: u32, wanted: &HostRoute) -> KernelResult<bool> {
    let deleted = route::delete(host, &host_route(wanted, index));
    if wanted.mac.is_some() {
        neigh::delete(host, index, wanted.ip)?;
    }
    deleted
}

fn host_route(wanted: &HostRoute, link: u32) -> Route {
    Route {
        source: wanted.source,
        ..Route::new(wanted.ip.into(), None, link, None)
    }
}

/// The operation that failed.
fn cannot(step: &NicStep) -> String {
    match step {
        NicStep::AddVlan(vlan) => {
            format!("cannot create VLAN {} of `{}`", vlan.id, vlan.parent)
        }
        NicStep::AddShim { shim } => {
            format!("cannot create the host shim on `{}`", shim.parent)
        }
        NicStep::Mark { name, .. } | NicStep::Unmark { name, .. } => {
            format!("cannot mark `{name}`")
        }
        NicStep::SetManner { name, wanted, .. } => {
            format!("cannot set the mode of `{name}` to `{}`", wanted.mode)
        }
        NicStep::AddHostRoute(route) | NicStep::DelHostRoute(route) => {
            format!("cannot change the host's route to {}", route.ip)
        }
        other => format!("cannot run `{}`", other.command("")),
    }
}

fn explain(step: &NicStep, error: KernelError) -> Error {
    let errno = error.errno;
    let what = cannot(step);
    if let (libc::EOPNOTSUPP, NicStep::AddVlan(vlan)) = (errno, step) {
        return Error::failed(format!("{what}: kernel has no {} support", vlan.protocol))
            .hint("modprobe 8021q");
    }
    let failed = refused(what, error);
    match (errno, step) {
        (libc::EEXIST, NicStep::AddVlan(vlan)) => {
            let proto = match vlan.protocol {
                VlanProtocol::Dot1q => "",
                VlanProtocol::Dot1ad => "802.1ad ",
            };
            failed.hint(format!(
                "another program created {proto}VLAN {} of `{}` meanwhile, or moved it into a \
                 container",
                vlan.id, vlan.parent
            ))
        }
        (libc::EEXIST, NicStep::AddHostRoute(route)) => failed.hint(format!(
            "remove the existing route, or leave --host-shim out; to see it: ip route show {}",
            route.ip
        )),
        (libc::EOPNOTSUPP, NicStep::AddShim { shim }) => {
            let kind = shim.mode.kind();
            failed.hint(format!("kernel has no {kind} support: modprobe {kind}"))
        }
        _ => failed,
    }
}
