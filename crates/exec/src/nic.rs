//! Runs the steps that prepare a host NIC for containers' macvlans and ipvlans: its VLAN links, its
//! shim, and the shim's route to each container's address.

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, NsenterPrefix, Result, command};
use netpipe_plan::step::nic_subinterface_step::{HostRouteToContainer, NicSubinterfaceStep};
use netpipe_plan::{NetnsSide, teardown};
use netpipe_spec::{IfName, Mac, VlanProtocol};
use netpipe_sys::link::new_link::{self, MarkChange, NewLinkParams};
use netpipe_sys::neigh;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::route::{self, Route};

impl Executor<'_> {
    pub(super) fn apply_nic_subinterface_step(
        &mut self,
        step: &NicSubinterfaceStep,
    ) -> Result<bool> {
        let result = match step {
            NicSubinterfaceStep::DelUnusedVlan { name, mark } => {
                return self.delete_link_if_unused("the VLAN", name, |vlan, links, addresses| {
                    teardown::is_unused_auto_vlan(vlan, mark, links, addresses)
                });
            }
            NicSubinterfaceStep::AddVlan(vlan) => {
                self.with_netlink_and_ifindex(NetnsSide::Host, &vlan.parent, |host, parent| {
                    let link = build_new_link_params_in_host_netns(&vlan.name, None, &vlan.mark);
                    new_link::add_vlan(host, &link, parent, vlan.id, vlan.protocol)
                })?
            }
            NicSubinterfaceStep::AddShim { shim } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, &shim.parent, |host, parent| {
                    let link =
                        build_new_link_params_in_host_netns(&shim.name, shim.mac, &shim.mark);
                    new_link::add_macvlan_or_ipvlan(host, &link, parent, shim.mode, &[])
                })?
            }
            NicSubinterfaceStep::Mark { side, name, mark } => {
                let netlink = self.netlink_for_side(*side)?;
                new_link::set_or_clear_owner_alias_and_group(netlink, name, mark, MarkChange::Set)
            }
            NicSubinterfaceStep::Unmark { side, name, mark } => {
                let netlink = self.netlink_for_side(*side)?;
                new_link::set_or_clear_owner_alias_and_group(netlink, name, mark, MarkChange::Clear)
            }
            NicSubinterfaceStep::SetMode { name, desired, .. } => {
                let netlink = self.netlink_for_side(NetnsSide::Target)?;
                new_link::change_existing_macvlan_or_ipvlan_mode(
                    netlink,
                    name,
                    desired.mode,
                    &desired.sources,
                )
            }
            NicSubinterfaceStep::AddHostRoute(route) => {
                self.with_netlink_and_ifindex(NetnsSide::Host, &route.dev, |host, index| {
                    add_host_route(host, index, route)
                })?
            }
            NicSubinterfaceStep::DelHostRoute(route) => {
                let deleted = match self.cached_ifindex(NetnsSide::Host, &route.dev)? {
                    Ok(index) => delete_host_route(self.host, index, route),
                    // The route and its neighbour entry were deleted together with the link.
                    Err(error) if error.is_not_found() => Ok(false),
                    Err(error) => Err(error),
                };
                return deleted.map_err(|error| vlan_or_shim_step_error(step, error));
            }
            NicSubinterfaceStep::AddProxy { dev, ip } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, dev, |host, index| {
                    neigh::add_ndp_proxy(host, index, *ip)
                })?
            }
        };

        result.map(|()| true).map_err(|error| vlan_or_shim_step_error(step, error))
    }
}

fn build_new_link_params_in_host_netns<'a>(
    name: &'a IfName,
    mac: Option<Mac>,
    mark: &'a str,
) -> NewLinkParams<'a> {
    NewLinkParams { netns: None, name, mtu: None, mac, future_owner_mark: Some(mark) }
}

/// Adds the host route and, if `host_route` has a MAC, a permanent neighbour entry. If adding the
/// route fails, removes the neighbour entry again.
fn add_host_route(
    host: &mut NetlinkSocket,
    index: u32,
    host_route: &HostRouteToContainer,
) -> KernelResult<()> {
    if let Some(mac) = host_route.mac {
        neigh::set_permanent(host, index, host_route.ip, mac)?;
    }
    let added = route::add(host, &build_host_route(host_route, index));
    if added.is_err() && host_route.mac.is_some() {
        let _ = neigh::delete(host, index, host_route.ip);
    }
    added
}

/// Deletes the host route, and its neighbour entry even if deleting the route fails. Returns whether
/// the route existed.
fn delete_host_route(
    host: &mut NetlinkSocket,
    index: u32,
    host_route: &HostRouteToContainer,
) -> KernelResult<bool> {
    let deleted = route::delete(host, &build_host_route(host_route, index));
    if host_route.mac.is_some() {
        neigh::delete(host, index, host_route.ip)?;
    }
    deleted
}

fn build_host_route(host_route: &HostRouteToContainer, link: u32) -> Route {
    Route { source: host_route.source, ..Route::new(host_route.ip.into(), None, link, None) }
}

fn format_vlan_or_shim_step_failure(step: &NicSubinterfaceStep) -> String {
    match step {
        NicSubinterfaceStep::AddVlan(vlan) => {
            format!("cannot create VLAN {} of `{}`", vlan.id, vlan.parent)
        }
        NicSubinterfaceStep::AddShim { shim } => {
            format!("cannot create the host shim on `{}`", shim.parent)
        }
        NicSubinterfaceStep::Mark { name, .. } | NicSubinterfaceStep::Unmark { name, .. } => {
            format!("cannot mark `{name}`")
        }
        NicSubinterfaceStep::SetMode { name, desired, .. } => {
            format!("cannot set the mode of `{name}` to `{}`", desired.mode)
        }
        NicSubinterfaceStep::AddHostRoute(route) | NicSubinterfaceStep::DelHostRoute(route) => {
            format!("cannot change the host's route to {}", route.ip)
        }
        other => format!("cannot run `{}`", other.to_shell_command(NsenterPrefix::NONE)),
    }
}

fn vlan_or_shim_step_error(step: &NicSubinterfaceStep, error: KernelError) -> Error {
    let errno = error.errno;
    let message = format_vlan_or_shim_step_failure(step);
    if let (libc::EOPNOTSUPP, NicSubinterfaceStep::AddVlan(vlan)) = (errno, step) {
        return Error::failed(format!("{message}: kernel has no {} support", vlan.protocol))
            .with_hint("modprobe 8021q");
    }

    let wrapped = wrap_kernel_error(message, error);
    match (errno, step) {
        (libc::EEXIST, NicSubinterfaceStep::AddVlan(vlan)) => {
            let proto = match vlan.protocol {
                VlanProtocol::Dot1q => "",
                VlanProtocol::Dot1ad => "802.1ad ",
            };
            wrapped.with_hint(format!(
                "another program created {proto}VLAN {} of `{}` in the meantime, or moved it \
                 into a container",
                vlan.id, vlan.parent
            ))
        }
        (libc::EEXIST, NicSubinterfaceStep::AddHostRoute(route)) => wrapped.with_hint(format!(
            "remove the existing route, or omit --host-shim; to see it: {}",
            command!("ip route show", route.ip)
        )),
        (libc::EOPNOTSUPP, NicSubinterfaceStep::AddShim { shim }) => {
            let kind = shim.mode.link_kind();
            wrapped
                .with_hint(format!("kernel has no {kind} support: {}", command!("modprobe", kind)))
        }
        _ => wrapped,
    }
}
