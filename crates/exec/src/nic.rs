//! Changes on a NIC of the host and to links on it.

use crate::Executor;
use crate::refusal::refused;
use netpipe_base::{Error, Result};
use netpipe_plan::nic_step::{HostRoute, NewVlan, NicStep};
use netpipe_plan::{Side, teardown};
use netpipe_registry::on_nic::Shim;
use netpipe_spec::VlanProtocol;
use netpipe_sys::neigh;
use netpipe_sys::netlink::{KernelError, KernelResult};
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
            NicStep::AddVlan(vlan) => self.add_vlan(vlan)?.map(|()| true),
            NicStep::AddShim { shim } => self.add_shim(shim)?.map(|()| true),
            NicStep::Mark { side, name, mark } | NicStep::Unmark { side, name, mark } => {
                let on = matches!(step, NicStep::Mark { .. });
                new_link::set_marked(self.netlink(*side)?, name, mark, on).map(|()| true)
            }
            NicStep::SetManner { name, wanted, .. } => {
                let netlink = self.netlink(Side::Target)?;
                new_link::set_mode(netlink, name, wanted.mode, &wanted.sources).map(|()| true)
            }
            NicStep::AddHostRoute(route) => self.add_host_route(route)?.map(|()| true),
            NicStep::DelHostRoute(route) => self.del_host_route(route)?,
            NicStep::AddProxy { dev, ip } => self
                .index(Side::Host, dev)?
                .and_then(|index| neigh::add_proxy(self.host, index, *ip).map(|()| true)),
        };
        done.map_err(|error| explain(step, error))
    }

    fn add_vlan(&mut self, vlan: &NewVlan) -> Result<KernelResult<()>> {
        let parent = self.index(Side::Host, &vlan.parent)?;
        let link = New {
            netns: None,
            name: &vlan.name,
            mtu: None,
            mac: None,
            birth: Some(&vlan.mark),
        };
        let (id, protocol) = (vlan.id, vlan.protocol);
        Ok(parent.and_then(|parent| new_link::add_vlan(self.host, &link, parent, id, protocol)))
    }

    fn add_shim(&mut self, shim: &Shim) -> Result<KernelResult<()>> {
        let parent = self.index(Side::Host, &shim.parent)?;
        let link = New {
            netns: None,
            name: &shim.name,
            mtu: None,
            mac: shim.mac,
            birth: Some(&shim.mark),
        };
        Ok(
            parent
                .and_then(|parent| new_link::add_on_nic(self.host, &link, parent, shim.mode, &[])),
        )
    }

    /// Adds the route and its neighbour entry, both or neither.
    fn add_host_route(&mut self, wanted: &HostRoute) -> Result<KernelResult<()>> {
        let index = match self.index(Side::Host, &wanted.dev)? {
            Ok(index) => index,
            Err(error) => return Ok(Err(error)),
        };
        if let Some(mac) = wanted.mac
            && let Err(error) = neigh::set(self.host, index, wanted.ip, mac)
        {
            return Ok(Err(error));
        }
        let added = route::add(self.host, &host_route(wanted, index));
        if added.is_err() && wanted.mac.is_some() {
            let _ = neigh::delete(self.host, index, wanted.ip);
        }
        Ok(added)
    }

    fn del_host_route(&mut self, wanted: &HostRoute) -> Result<KernelResult<bool>> {
        let index = match self.index(Side::Host, &wanted.dev)? {
            Ok(index) => index,
            // Both went with the link.
            Err(error) if error.is_absent() => return Ok(Ok(false)),
            Err(error) => return Ok(Err(error)),
        };
        let deleted = route::delete(self.host, &host_route(wanted, index));
        if wanted.mac.is_some()
            && let Err(error) = neigh::delete(self.host, index, wanted.ip)
        {
            return Ok(Err(error));
        }
        Ok(deleted)
    }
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
