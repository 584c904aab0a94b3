//! Turns down an address that a DHCP server has offered although it is already in use.
//!
//! An address is in use if something answers a probe for it, or the store lists another owner.
//! netpipe then declines it (RFC 2131 section 3.1), and requests another until the DHCP timeout. If
//! none arrives, the user is told about the conflict, and not about the timeout.

use std::net::IpAddr;
use std::time::Duration;

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_plan::lease;
use netpipe_registry::AddressConflict;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, Mac};
use netpipe_sys::addr;
use netpipe_sys::dhcp::{Dhcp4Lease, DynamicAddressResponse, RETRY_DELAY};

/// A leased address that must be declined, and the error to report if no other address arrives.
pub struct LeasedAddressConflict {
    ip: IpAddr,
    error: Error,
}

/// Probes the leased DHCPv4 address, and returns a reason to decline it if another machine answers.
pub fn probe_leased_ipv4_for_conflict(
    ctx: &Context,
    executor: &mut Executor<'_>,
    record: &AttachmentRecord,
) -> Result<Option<LeasedAddressConflict>> {
    let Some(dhcp_lease) = find_acquired_dhcp4_lease(executor) else {
        return Ok(None);
    };
    let ip = IpAddr::V4(dhcp_lease.address);
    // The host does not hear the probes of a macvlan or ipvlan.
    if matches!(record.kind, LinkKind::Macvlan | LinkKind::Ipvlan)
        && addr::list_ips(executor.host_netlink())?.contains(&ip)
    {
        let error = Error::conflict("it is an address of this host itself")
            .with_hint("take it out of the DHCP server's range");
        return Ok(Some(LeasedAddressConflict {
            ip,
            error: address_in_use_error(ip, None, error),
        }));
    }
    if record.leasing.no_probe {
        return Ok(None);
    }
    let Some(mac) = executor.probe_for_ip_conflict(&lease::dhcp_client_identity(record), ip)?
    else {
        return Ok(None);
    };

    let error = build_leased_ip_conflict_error(ctx, record, ip)?;
    let error = address_in_use_error(ip, Some(mac), error);
    Ok(Some(LeasedAddressConflict { ip, error }))
}

fn build_leased_ip_conflict_error(
    ctx: &Context,
    record: &AttachmentRecord,
    ip: IpAddr,
) -> Result<Error> {
    if let Some(own_network) = &record.network
        && let Some((network, existing)) =
            ctx.registry()?.find_ip_owner_on_segment(own_network, ip)?
        && existing.owner.as_ref() != Some(&record.owner)
    {
        return Ok(Error::from(AddressConflict { network, ip, existing, host: ctx.host.clone() }));
    }

    Ok(Error::conflict("an unregistered host on this link replies to probes for it")
        .with_hint("check which host has that MAC, and which addresses the DHCP server assigns")
        .with_hint("to use it anyway, pass --no-probe"))
}

pub fn reason_from_registry_conflict(
    ctx: &Context,
    conflict: AddressConflict,
) -> Result<LeasedAddressConflict> {
    let ip = conflict.ip;
    let owner_record = match &conflict.existing.owner {
        Some(owner) => ctx.registry()?.attachment(owner)?,
        None => None,
    };
    let mac = owner_record.map(|owner_record| owner_record.mac);
    let error = address_in_use_error(ip, mac, conflict.into());
    Ok(LeasedAddressConflict { ip, error })
}

fn address_in_use_error(ip: IpAddr, mac: Option<Mac>, error: Error) -> Error {
    let by_mac = mac.map_or_default(|mac| format!(" by {mac}"));
    error.with_prefix(&format!("a DHCP server offered `{ip}`, which is already in use{by_mac}"))
}

fn find_acquired_dhcp4_lease(executor: &Executor<'_>) -> Option<Dhcp4Lease> {
    executor.acquired_leases().into_iter().find_map(|dhcp_lease| match dhcp_lease {
        DynamicAddressResponse::V4(dhcp_lease) => Some(dhcp_lease),
        DynamicAddressResponse::V6(_) | DynamicAddressResponse::Slaac(_) => None,
    })
}

/// Declines the address and requests another. `attempt` is the number of earlier attempts.
///
/// # Errors
/// Returns the error in `reason` if no other address arrives in time, or if the address is not from
/// DHCPv4.
pub fn decline_and_request_another(
    executor: &mut Executor<'_>,
    record: &AttachmentRecord,
    reason: LeasedAddressConflict,
    attempt: u32,
) -> Result<()> {
    let LeasedAddressConflict { ip, error } = reason;
    // netpipe declines only DHCPv4 addresses.
    let Some(dhcp_lease) = find_acquired_dhcp4_lease(executor)
        .filter(|dhcp_lease| IpAddr::V4(dhcp_lease.address) == ip)
    else {
        return Err(error);
    };

    tracing::debug!(why = %error, "requesting another address");
    let request = lease::build_dynamic_address_request(record, LeaseKind::Dhcp, None);
    // Pause before each retry after the first, so that a server which repeats its offer is not
    // flooded.
    let pause = if attempt == 0 { Duration::ZERO } else { RETRY_DELAY };

    match executor.decline_and_request_another(&request, &dhcp_lease, pause) {
        Ok(()) => Ok(()),
        Err(interruption) if matches!(interruption.kind(), ErrorKind::Interrupted(_)) => {
            Err(interruption)
        }
        // The conflict tells the user more than the failure to get another address does.
        Err(_) => Err(error),
    }
}
