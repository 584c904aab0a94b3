//! Applies [`netpipe_plan::link_local`] to the host's links.
//!
//! The result follows from a link's other addresses, so it has no step and no undo of its own. The
//! executor updates a link after each step that affects it, and after that step's undo.

use crate::dry_run;
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::link_local::{self, LinkLocalChange};
use netpipe_plan::step::created_link::{OVS_BRIDGE_GROUP, find_created_link};
use netpipe_plan::{OvsStep, Step};
use netpipe_spec::IfName;
use netpipe_sys::link::addr_gen::{self, AddrGenMode};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::{addr, link};

/// Updates the host link that `step` has just created or changed, if any.
pub(super) fn sync_link_after_step(host: &mut NetlinkSocket, step: &Step) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    if let Step::Ovs(OvsStep::AddBridge { bridge, .. }) = step {
        return sync_ovs_bridge(host, &bridge.name);
    }
    // A new link cannot send yet, so it has no address to delete.
    if let Some(name) = find_created_link(step) {
        let result = addr_gen::set_mode(host, name, AddrGenMode::NONE);
        return add_error_context(name.as_str(), result);
    }
    link_local::find_affected_link(step).map_or(Ok(()), |name| sync_link(host, name))
}

/// Marks the link of one of netpipe's Open vSwitch bridges as managed, and updates it.
pub fn sync_ovs_bridge(host: &mut NetlinkSocket, name: &IfName) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }

    add_error_context(name.as_str(), link::set_group(host, name, OVS_BRIDGE_GROUP))?;
    sync_link(host, name.as_str())
}

/// Adds or removes the link-local address of the host link `name`, if netpipe manages it.
pub fn sync_link(host: &mut NetlinkSocket, name: &str) -> Result<()> {
    if dry_run::is_enabled() {
        return Ok(());
    }
    add_error_context(name, plan_and_apply_change(host, name))
}

fn plan_and_apply_change(host: &mut NetlinkSocket, name: &str) -> KernelResult<()> {
    let Some(link) = link::find(host, name)?.filter(link_local::is_managed) else {
        return Ok(());
    };
    let Ok(name) = link.name.parse::<IfName>() else {
        return Ok(());
    };
    let addresses = addr::list_on_link(host, link.index)?;
    let default_mode = addr_gen::get_default_mode();

    // The mode is set last, so that a repair finishes the work after a crash.
    match link_local::plan_change(&link, &addresses, default_mode) {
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
fn add_error_context(name: &str, result: KernelResult<()>) -> Result<()> {
    match result {
        Err(error) if error.is_not_found() || error.errno == libc::EAFNOSUPPORT => Ok(()),
        result => result.or_fail_with(|| format!("cannot set the link-local address of `{name}`")),
    }
}
