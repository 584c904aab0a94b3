//! Opens a router's access list table, and handles the parts that do not come from records: the
//! addresses resolved through DNS, the deny log, and the host's addresses behind `lan` and `host`.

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
use netpipe_plan::router::stale::StaleRouterFirewallState;
use netpipe_spec::TenantName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::{OpenNftTable, SetElement};
use netpipe_sys::netlink::NetlinkSocket;

pub(super) const ACCESS_TABLE: PatchableNftTableDefinition = PatchableNftTableDefinition {
    name: TABLE_NAME,
    noun: "access list",
    layout: desired::build_nft_table_skeleton,
    describe: desired::describe_access_list_drift,
    stale: |patch| {
        StaleRouterFirewallState::AddressOwners(Box::new(
            desired::find_ips_changing_owner_in_patch(patch),
        ))
    },
};

pub fn router_has_access_table(ctx: &Context, tenant: &TenantName) -> Result<bool> {
    Ok(ACCESS_TABLE.open_nft_table_in_tenant_router(ctx, tenant)?.is_some())
}

/// Reads the addresses that the keywords `lan` and `host` in access lists refer to. The calling
/// thread must be in the host's network namespace.
pub fn read_host_lan_addresses_by_netlink() -> Result<HostLanAddresses> {
    let mut netlink =
        NetlinkSocket::open().or_fail_with(|| "cannot read the host's addresses".into())?;
    let addresses = links::list_non_tenant_addresses(&mut netlink)?;
    Ok(HostLanAddresses::new(addresses.iter().map(widen_dhcpv6_address_to_subnet)))
}

/// Widens a /128 address with a limited lifetime to a /64. The address is assumed to come from
/// DHCPv6, which assigns a /128 although the subnet is a /64 (RFC 4291 section 2.5.1).
fn widen_dhcpv6_address_to_subnet(address: &InterfaceAddress) -> IpNetwork {
    if address.temporary && address.ip.prefix() == 128 {
        names::build_ip_network(address.ip.ip(), 64)
    } else {
        address.ip
    }
}

/// Adds or renews the `new` addresses from DNS answers in a router's nftables sets, and deletes the
/// `expired` addresses that are not in use. Takes no lock, and does nothing if the router has no
/// access lists.
pub fn update_dns_allowed_ips_in_nft_set(
    router_netns_name: &str,
    new: &[AllowedDnsAnswer],
    expired: &[AllowedDnsAnswer],
) -> Result<()> {
    let to_add = to_set_elements(new);
    let mut to_delete = to_set_elements(expired);
    let Some(mut table) = open_table_by_netns_name(router_netns_name)? else {
        return Ok(());
    };

    to_delete.retain(|element| is_dns_allowed_ip_unused(&mut table, element));
    netpipe_exec::access_lists::update_timed_set_elements(
        table,
        &to_add,
        &to_delete,
        RESOLVED_IP_TIMEOUT,
    )
    .or_fail_with(|| {
        format!("cannot write learnt addresses into the nftables table `{TABLE_NAME}`")
    })
}

fn to_set_elements(answers: &[AllowedDnsAnswer]) -> Vec<SetElement> {
    answers.iter().filter_map(AllowedDnsAnswer::to_set_element).collect()
}

fn open_table_by_netns_name(name: &str) -> Result<Option<OpenNftTable>> {
    ACCESS_TABLE.open_nft_table_in_netns(open_named_netns_if_exists(name)?.as_ref())
}

/// Returns whether an address from a DNS answer is known to be unused. Traffic to the address
/// raises its element's timeout above `RESOLVED_IP_TIMEOUT`. If the timeout cannot be read, the
/// address counts as in use.
fn is_dns_allowed_ip_unused(table: &mut OpenNftTable, element: &SetElement) -> bool {
    table
        .would_element_outlast_renewal(element, RESOLVED_IP_TIMEOUT)
        .is_ok_and(|is_in_use| !is_in_use)
}

/// Returns the `answers` that are in a router's set of resolved addresses.
pub fn keep_dns_answers_present_in_nft_set(
    router_netns_name: &str,
    mut answers: Vec<AllowedDnsAnswer>,
) -> Result<Vec<AllowedDnsAnswer>> {
    let Some(mut table) = open_table_by_netns_name(router_netns_name)? else {
        return Ok(Vec::new());
    };

    answers.retain(|answer| {
        answer
            .to_set_element()
            .is_some_and(|element| matches!(table.time_until_expiry(&element), Ok(Some(_))))
    });
    Ok(answers)
}

/// Returns the flows that a tenant's access lists have denied, or logged in watch mode, on this
/// host.
pub fn read_deny_log(ctx: &Context, tenant: &TenantName) -> Result<Vec<DeniedFlowLogEntry>> {
    let mut entries = Vec::new();
    if let Some(mut table) = ACCESS_TABLE.open_nft_table_in_tenant_router(ctx, tenant)? {
        for set in deny_log_sets() {
            let elements = table
                .read_element_counters(&set)
                .or_fail_with(ACCESS_TABLE.build_table_read_error_context())?;
            entries.extend(elements.iter().filter_map(DeniedFlowLogEntry::from_set_element));
        }
    }
    Ok(entries)
}

/// Returns how many packets a tenant's access lists have denied, or logged and let through in watch
/// mode. Returns `None` if the tenant has no access list table on this host.
pub fn read_deny_counters(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Option<DeniedPacketTotals>> {
    let Some(mut table) = ACCESS_TABLE.open_nft_table_in_tenant_router(ctx, tenant)? else {
        return Ok(None);
    };
    let totals =
        DeniedPacketTotals::from_chain_counters(|chain| table.read_chain_packet_count(chain));
    totals.map(Some).or_fail_with(ACCESS_TABLE.build_table_read_error_context())
}
