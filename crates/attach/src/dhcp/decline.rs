//! Declines a leased address that is already in use (RFC 2131 section 3.1), and requests another
//! until the DHCP timeout.

use std::net::IpAddr;
use std::time::Duration;

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_plan::lease;
use netpipe_registry::AddressConflict;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Mac;
use netpipe_sys::dhcp::{Dhcp4Lease, DhcpOrSlaacResult, RETRY_DELAY};

/// The reason to decline a leased address.
pub struct DeclineReason {
    ip: IpAddr,
    why: Error,
}

/// Probes the leased DHCPv4 address, and returns a refusal if another machine answers.
pub fn probe_leased_ipv4_for_conflict(
    ctx: &Context,
    executor: &mut Executor<'_>,
    record: &AttachmentRecord,
) -> Result<Option<DeclineReason>> {
    let Some(given) = find_acquired_dhcp4_lease(executor).filter(|_| !record.leasing.unprobed)
    else {
        return Ok(None);
    };
    let ip = IpAddr::V4(given.address);
    let Some(mac) = executor.probe_for_ip_conflict(&lease::dhcp_client_identity(record), ip)?
    else {
        return Ok(None);
    };
    let held = match &record.network {
        Some(network) => ctx.registry()?.find_owner_on_segment(network, ip)?,
        None => None,
    };
    let known = held.filter(|(_, held)| held.owner.as_ref() != Some(&record.owner));
    let why = match known {
        Some((network, held)) => Error::from(AddressConflict {
            network,
            ip,
            held,
            host: ctx.host.clone(),
        }),
        None => Error::conflict("a host on this link answers for it, and it is not registered")
            .with_hint("check which host has that MAC, and which addresses the DHCP server assigns")
            .with_hint("to use it anyway, pass --no-probe"),
    };
    let why = address_in_use_error(ip, Some(mac), why);
    Ok(Some(DeclineReason { ip, why }))
}

/// The refusal for an address that is recorded for another owner.
pub fn reason_from_registry_conflict(
    ctx: &Context,
    conflict: AddressConflict,
) -> Result<DeclineReason> {
    let ip = conflict.ip;
    let holder = match &conflict.held.owner {
        Some(owner) => ctx.registry()?.attachment(owner)?,
        None => None,
    };
    let mac = holder.map(|holder| holder.mac);
    let why = address_in_use_error(ip, mac, conflict.into());
    Ok(DeclineReason { ip, why })
}

fn address_in_use_error(ip: IpAddr, mac: Option<Mac>, why: Error) -> Error {
    let by = mac.map_or_else(String::new, |mac| format!(" by {mac}"));
    why.with_prefix(&format!("a server gave `{ip}`, which is taken{by}"))
}

fn find_acquired_dhcp4_lease(executor: &Executor<'_>) -> Option<Dhcp4Lease> {
    executor
        .acquired_leases()
        .into_iter()
        .find_map(|given| match given {
            DhcpOrSlaacResult::V4(given) => Some(given),
            DhcpOrSlaacResult::V6(_) | DhcpOrSlaacResult::Routers(_) => None,
        })
}

/// Declines the address and requests another. `times` counts the earlier attempts.
///
/// # Errors
/// The reason for the refusal, if no other address comes in time or it is not from DHCPv4.
pub fn decline_and_request_another(
    executor: &mut Executor<'_>,
    record: &AttachmentRecord,
    refusal: DeclineReason,
    times: u32,
) -> Result<()> {
    let DeclineReason { ip, why } = refusal;
    let Some(given) =
        find_acquired_dhcp4_lease(executor).filter(|given| IpAddr::V4(given.address) == ip)
    else {
        return Err(why);
    };
    tracing::debug!(%why, "asking for another address");
    let question = lease::build_dhcp_or_slaac_request(record, LeaseKind::Dhcp, None);
    // Pause, so that a server which repeats its offer is not flooded.
    let pause = if times == 0 {
        Duration::ZERO
    } else {
        RETRY_DELAY
    };
    match executor.decline_and_request_another(&question, &given, pause) {
        Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(why),
        asked => asked,
    }
}
