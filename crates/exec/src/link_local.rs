//! Applies [`netpipe_plan::link_local`] and [`host_input`] to the host's links.
//!
//! The result follows from a link's other addresses, so it has no step and no undo of its own. The
//! executor updates a link after each step that affects it, and after that step's undo.

use crate::{dry_run, host_input};
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::link_local::{self, LinkLocalChange};
use netpipe_plan::step::created_link::{OVS_BRIDGE_GROUP, find_ipv6_capable_link_created_by_step};
use netpipe_plan::{OvsStep, Step};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::link::addr_gen::{self, AddrGenMode};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::{addr, link};

/// Opens the host link to which `step` is about to add an address, if netpipe has closed it.
pub(super) fn unblock_host_input_before_adding_ip(
    host: &mut NetlinkSocket,
    step: &Step,
) -> Result<()> {
    let Some(name) = link_local::find_link_gaining_address(step) else {
        return Ok(());
    };
    match find_link(host, name.as_str())?.filter(link_local::is_managed) {
        Some(link) if !link.ipv6 || link.addr_gen_mode == AddrGenMode::NONE => {
            host_input::restore_default_rp_filter_and_ipv6(&link)
        }
        _ => Ok(()),
    }
}

/// Updates the host link that `step` has just created or changed, if any.
pub(super) fn sync_link_local_address_after_step(
    host: &mut NetlinkSocket,
    step: &Step,
) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    if let Step::Ovs(OvsStep::AddBridge { bridge, .. }) = step {
        return mark_ovs_bridge_and_sync_link_local(host, &bridge.name);
    }
    if let Step::Ovs(OvsStep::AddPort { port, .. }) = step {
        return block_host_input_on_own_veth(host, port.name.as_str());
    }
    // A new link cannot send yet, so it has no address to delete.
    if let Some(name) = find_ipv6_capable_link_created_by_step(step) {
        let result = addr_gen::set_mode(host, name, AddrGenMode::NONE);
        return wrap_error_unless_link_or_ipv6_absent(name.as_str(), result);
    }
    link_local::find_host_link_affected_by_step(step)
        .map_or(Ok(()), |name| sync_link_local_ip_and_host_input(host, name))
}

/// Closes the host end of a veth of netpipe's. Its other end may still be waiting for an engine.
fn block_host_input_on_own_veth(host: &mut NetlinkSocket, name: &str) -> Result<()> {
    match find_link(host, name)?.filter(link_local::is_own_veth) {
        Some(link) => host_input::enable_rp_filter_and_disable_ipv6(&link),
        None => Ok(()),
    }
}

/// Marks the link of one of netpipe's Open vSwitch bridges as managed, and updates it.
pub fn mark_ovs_bridge_and_sync_link_local(host: &mut NetlinkSocket, name: &IfName) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    wrap_error_unless_link_or_ipv6_absent(
        name.as_str(),
        link::set_interface_group(host, name, OVS_BRIDGE_GROUP),
    )?;
    sync_link_local_ip_and_host_input(host, name.as_str())
}

/// Adds or removes the link-local address of the host link `name`, if netpipe manages it. Closes the
/// link if that leaves it without an address.
pub fn sync_link_local_ip_and_host_input(host: &mut NetlinkSocket, name: &str) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }
    let Some(link) = find_link(host, name)?.filter(link_local::is_managed) else {
        return Ok(());
    };
    let addresses = match addr::list_on_link(host, link.index) {
        Err(error) if error.is_not_found() => return Ok(()),
        result => result.or_fail_with(|| format!("cannot read the addresses of `{name}`"))?,
    };

    let default_mode = addr_gen::get_default_mode();
    let change = link_local::plan_change(&link, &addresses, default_mode);
    if addresses.is_empty() || matches!(change, Some(LinkLocalChange::Remove(_))) {
        host_input::enable_rp_filter_and_disable_ipv6(&link)?;
    }
    wrap_error_unless_link_or_ipv6_absent(
        name,
        add_or_remove_link_local_address(host, &link, change, default_mode),
    )
}

fn find_link(host: &mut NetlinkSocket, name: &str) -> Result<Option<Link>> {
    link::find(host, name).or_fail_with(|| format!("cannot look up `{name}`"))
}

fn add_or_remove_link_local_address(
    host: &mut NetlinkSocket,
    link: &Link,
    change: Option<LinkLocalChange>,
    default_mode: AddrGenMode,
) -> KernelResult<()> {
    let Ok(name) = link.name.parse::<IfName>() else {
        return Ok(());
    };

    // The mode is set last, so that a repair finishes the work after a crash.
    match change {
        None => Ok(()),
        Some(LinkLocalChange::Remove(ips)) => {
            for ip in ips {
                addr::delete(host, link.index, ip)?;
            }
            addr_gen::set_mode(host, &name, AddrGenMode::NONE)
        }
        Some(LinkLocalChange::Add(ip)) => {
            // EACCES means that `disable_ipv6` is set (`ipv6_add_addr` in net/ipv6/addrconf.c).
            if let Err(error) = addr::add(host, link.index, ip)
                && !matches!(error.errno, libc::EACCES | libc::EEXIST)
            {
                return Err(error);
            }
            addr_gen::set_mode(host, &name, default_mode)
        }
    }
}

/// A link that has vanished, or that has no IPv6, is no failure.
fn wrap_error_unless_link_or_ipv6_absent(name: &str, result: KernelResult<()>) -> Result<()> {
    match result {
        Err(error) if error.is_not_found() || error.errno == libc::EAFNOSUPPORT => Ok(()),
        result => result.or_fail_with(|| format!("cannot set the link-local address of `{name}`")),
    }
}
