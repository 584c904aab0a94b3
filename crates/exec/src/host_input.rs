//! Keeps the host from taking containers' packets on those of netpipe's links that have no address.
//!
//! Linux takes broadcasts, and packets for any of its addresses, on every link. Sysctls close a link
//! without a firewall, so they outlast `nft flush ruleset` and cost bridged packets nothing.

use std::io::ErrorKind;

use netpipe_base::{Result, ResultExt as _};
use netpipe_sys::link::Link;
use netpipe_sys::sysctl;

/// On a link without an IPv4 address, even the loose mode accepts only the senders to which a route
/// leads through that link (`__fib_validate_source` in net/ipv4/fib_frontend.c). So an address or a
/// route that the administrator adds works at once.
const LOOSE_RP_FILTER: &str = "2";

fn format_rp_filter_key(scope: &str) -> String {
    format!("net/ipv4/conf/{scope}/rp_filter")
}

fn format_disable_ipv6_key(scope: &str) -> String {
    format!("net/ipv6/conf/{scope}/disable_ipv6")
}

fn is_sysctl_zero(key: &str) -> bool {
    sysctl::get(key).is_some_and(|value| value == "0")
}

/// Returns whether the host takes IPv4 packets from any sender on `link`.
pub fn is_rp_filter_off_for_link(link: &Link) -> bool {
    is_sysctl_zero(&format_rp_filter_key(&link.name))
        && is_sysctl_zero(&format_rp_filter_key("all"))
}

/// Closes `link`, which has no address.
pub(super) fn enable_rp_filter_and_disable_ipv6(link: &Link) -> Result<()> {
    // A port's frames go to its master, except in Open vSwitch's userspace datapath, where it has none.
    if link.master.is_some() {
        return Ok(());
    }
    // The higher of the link's and the host's value counts, so the loose mode would weaken a strict one.
    if is_rp_filter_off_for_link(link) {
        set_sysctl(&format_rp_filter_key(&link.name), LOOSE_RP_FILTER)?;
    }
    let key = format_disable_ipv6_key(&link.name);
    if is_sysctl_zero(&key) && is_sysctl_zero(&format_disable_ipv6_key("default")) {
        set_sysctl(&key, "1")?;
    }
    Ok(())
}

/// Reverts [`enable_rp_filter_and_disable_ipv6`], where the host's defaults are not closed themselves.
pub(super) fn restore_default_rp_filter_and_ipv6(link: &Link) -> Result<()> {
    let restore_default = |format_key: fn(&str) -> String, closed: &str| {
        let key = format_key(&link.name);
        if sysctl::get(&key).as_deref() == Some(closed) && is_sysctl_zero(&format_key("default")) {
            set_sysctl(&key, "0")?;
        }
        Ok(())
    };
    restore_default(format_rp_filter_key, LOOSE_RP_FILTER)?;
    restore_default(format_disable_ipv6_key, "1")
}

/// A link that has vanished is no failure.
fn set_sysctl(key: &str, value: &str) -> Result<()> {
    match sysctl::set(key, value) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.or_fail_with(|| format!("cannot set `{key}={value}`")),
    }
}
