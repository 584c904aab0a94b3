//! Opens a router's table, and reads and writes those parts of it that follow from no record.

use ipnetwork::IpNetwork;

use super::wanted::{self, Denied, LEARNT_FOR, Lan, Learnt, Noted, TABLE, noted_sets};
use crate::patched::PatchedTable;
use netpipe_base::{Context as _, Result};
use netpipe_context::{Context, links};
use netpipe_plan::router::names;
use netpipe_plan::router::stale::Stale;
use netpipe_resolve::router::find;
use netpipe_spec::TenantName;
use netpipe_sys::addr::Address;
use netpipe_sys::firewall::OpenTable;
use netpipe_sys::netlink::NetlinkSocket;

pub(super) const LISTS: PatchedTable = PatchedTable {
    name: TABLE,
    noun: "access list",
    layout: wanted::layout,
    describe: wanted::describe,
    stale: |patch| Stale::Holders(Box::new(wanted::stale(patch))),
};

pub fn has_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(LISTS.of_tenant(ctx, tenant)?.is_some())
}

/// The LAN of the host whose namespace this thread is in.
pub fn lan() -> Result<Lan> {
    let netlink = NetlinkSocket::open().or_failed(|| "cannot read the host's addresses".into());
    let all = links::outer_addresses(&mut netlink?)?;
    Ok(Lan::new(all.iter().map(with_subnet)))
}

/// DHCPv6 gives an address without its subnet, which is a /64 (RFC 4291 section 2.5.1).
fn with_subnet(address: &Address) -> IpNetwork {
    match address.temporary && address.ip.prefix() == 128 {
        true => names::prefixed(address.ip.ip(), 64),
        false => address.ip,
    }
}

/// Adds or renews learnt addresses in the router with this name, and deletes those that are `gone` and not in use. It
/// takes no lock, and does nothing in a router without lists.
pub fn learn(router: &str, new: &[Learnt], gone: &[Learnt]) -> Result<()> {
    let [new, mut gone] =
        [new, gone].map(|all| Vec::from_iter(all.iter().filter_map(Learnt::element)));
    LISTS
        .open(find(router)?.as_ref())?
        .map_or(Ok(()), |mut table| {
            gone.retain(|it| matches!(table.outlasts(it, LEARNT_FOR), Ok(false)));
            let done = netpipe_exec::access::renew(table, &new, &gone, LEARNT_FOR);
            done.or_failed(|| {
                format!("cannot write learnt addresses into the nftables table `{TABLE}`")
            })
        })
}

/// Those of these that the router with this name has learnt.
pub fn has_learnt(router: &str, mut all: Vec<Learnt>) -> Result<Vec<Learnt>> {
    let mut table = LISTS.open(find(router)?.as_ref())?;
    all.retain(|one| {
        let left = table
            .as_mut()
            .zip(one.element())
            .map(|(table, it)| table.time_left(&it));
        matches!(left, Some(Ok(Some(_))))
    });
    Ok(all)
}

/// The pairs that a tenant's lists have denied or watched on this host.
pub fn noted(ctx: &Context, tenant: &TenantName) -> Result<Vec<Noted>> {
    let mut all = Vec::new();
    if let Some(mut table) = LISTS.of_tenant(ctx, tenant)? {
        for set in noted_sets() {
            let counted = table.read_counted(&set).or_failed(LISTS.cannot_read())?;
            all.extend(counted.iter().filter_map(Noted::read));
        }
    }
    Ok(all)
}

/// The totals of those packets. None if the tenant has no lists on this host.
pub fn denied(ctx: &Context, tenant: &TenantName) -> Result<Option<Denied>> {
    let read = |mut table: OpenTable| Denied::read(|chain| table.get_packets(chain));
    let denied = LISTS.of_tenant(ctx, tenant)?.map(read);
    denied.transpose().or_failed(LISTS.cannot_read())
}
