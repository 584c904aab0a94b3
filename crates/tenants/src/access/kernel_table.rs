//! Opens a router's table, and reads and writes those parts of it that follow from no record.

use ipnetwork::IpNetwork;

use super::desired::{
    self, AllowedDnsAnswer, DeniedFlowLogEntry, DeniedPacketTotals, HostLanAddresses,
    RESOLVED_IP_TIMEOUT, TABLE_NAME, deny_log_sets,
};
use crate::incremental_table::PatchableNftTableDefinition;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_lookup::router::open_named_netns_if_exists;
use netpipe_plan::router::names;
use netpipe_plan::router::stale::StaleFlowsAndSetElements;
use netpipe_spec::TenantName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::OpenNftTable;
use netpipe_sys::netlink::NetlinkSocket;

pub(super) const ACCESS_TABLE: PatchableNftTableDefinition = PatchableNftTableDefinition {
    name: TABLE_NAME,
    noun: "access list",
    layout: desired::build_nft_table_skeleton,
    describe: desired::describe_access_list_drift,
    stale: |patch| {
        StaleFlowsAndSetElements::Holders(Box::new(desired::find_ips_changing_owner_in_patch(
            patch,
        )))
    },
};

pub fn router_has_access_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(ACCESS_TABLE.open_for_tenant(ctx, tenant)?.is_some())
}

/// The LAN of the host whose namespace this thread is in.
pub fn read_host_lan_addresses_by_netlink() -> Result<HostLanAddresses> {
    let netlink = NetlinkSocket::open().or_fail_with(|| "cannot read the host's addresses".into());
    let all = links::list_non_tenant_addresses(&mut netlink?)?;
    Ok(HostLanAddresses::new(
        all.iter().map(widen_dhcpv6_address_to_subnet),
    ))
}

/// DHCPv6 gives an address without its subnet, which is a /64 (RFC 4291 section 2.5.1).
fn widen_dhcpv6_address_to_subnet(address: &InterfaceAddress) -> IpNetwork {
    if address.temporary && address.ip.prefix() == 128 {
        names::build_ip_network(address.ip.ip(), 64)
    } else {
        address.ip
    }
}

/// Adds or renews learnt addresses in the router with this name, and deletes those that are `gone` and not in use. It
/// takes no lock, and does nothing in a router without lists.
pub fn update_resolved_ips(
    router: &str,
    new: &[AllowedDnsAnswer],
    gone: &[AllowedDnsAnswer],
) -> Result<()> {
    let [new, mut gone] = [new, gone]
        .map(|all| Vec::from_iter(all.iter().filter_map(AllowedDnsAnswer::to_set_element)));
    ACCESS_TABLE
        .open_in_netns(open_named_netns_if_exists(router)?.as_ref())?
        .map_or(Ok(()), |mut table| {
            gone.retain(|it| {
                matches!(table.expires_later_than(it, RESOLVED_IP_TIMEOUT), Ok(false))
            });
            let done = netpipe_exec::access_lists::update_timed_set_elements(
                table,
                &new,
                &gone,
                RESOLVED_IP_TIMEOUT,
            );
            done.or_fail_with(|| {
                format!("cannot write learnt addresses into the nftables table `{TABLE_NAME}`")
            })
        })
}

/// Those of these that the router with this name has learnt.
pub fn filter_dns_answers_in_nft_set(
    router: &str,
    mut all: Vec<AllowedDnsAnswer>,
) -> Result<Vec<AllowedDnsAnswer>> {
    let mut table = ACCESS_TABLE.open_in_netns(open_named_netns_if_exists(router)?.as_ref())?;
    all.retain(|one| {
        let left = table
            .as_mut()
            .zip(one.to_set_element())
            .map(|(table, it)| table.time_until_expiry(&it));
        matches!(left, Some(Ok(Some(_))))
    });
    Ok(all)
}

/// The pairs that a tenant's lists have denied or watched on this host.
pub fn read_deny_log(ctx: &Context, tenant: &TenantName) -> Result<Vec<DeniedFlowLogEntry>> {
    let mut all = Vec::new();
    if let Some(mut table) = ACCESS_TABLE.open_for_tenant(ctx, tenant)? {
        for set in deny_log_sets() {
            let counted = table
                .read_element_counters(&set)
                .or_fail_with(ACCESS_TABLE.read_error_message())?;
            all.extend(
                counted
                    .iter()
                    .filter_map(DeniedFlowLogEntry::from_set_element),
            );
        }
    }
    Ok(all)
}

/// The totals of those packets. None if the tenant has no lists on this host.
pub fn read_deny_counters(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Option<DeniedPacketTotals>> {
    let read = |mut table: OpenNftTable| {
        DeniedPacketTotals::from_chain_counters(|chain| table.read_chain_packet_count(chain))
    };
    let denied = ACCESS_TABLE.open_for_tenant(ctx, tenant)?.map(read);
    denied
        .transpose()
        .or_fail_with(ACCESS_TABLE.read_error_message())
}
