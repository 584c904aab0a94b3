//! Declines a leased address that is already in use (RFC 2131 section 3.1), and requests another
//! until the DHCP timeout.

use std::net::IpAddr;
use std::time::Duration;

use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_plan::lease;
use netpipe_registry::Taken;
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Mac;
use netpipe_sys::dhcp::{Given, Given4, PAUSE};

/// The reason to decline a leased address.
pub struct Refusal {
    ip: IpAddr,
    why: Error,
}

/// Probes the leased DHCPv4 address, and returns a refusal if another machine answers.
pub fn on_segment(
    ctx: &Context,
    executor: &mut Executor<'_>,
    record: &AttachmentRecord,
) -> Result<Option<Refusal>> {
    let Some(given) = given4(executor).filter(|_| !record.leasing.unprobed) else {
        return Ok(None);
    };
    let ip = IpAddr::V4(given.address);
    let Some(mac) = executor.other_holder(&lease::client(record), ip)? else {
        return Ok(None);
    };
    let held = match &record.network {
        Some(network) => ctx.registry()?.holder_on(network, ip)?,
        None => None,
    };
    let known = held.filter(|(_, held)| held.owner.as_ref() != Some(&record.owner));
    let why = match known {
        Some((network, held)) => Error::from(Taken {
            network,
            ip,
            held,
            host: ctx.host.clone(),
        }),
        None => Error::conflict("a host on this link answers for it, and it is not registered")
            .hint("check which host has that MAC, and which addresses the DHCP server assigns")
            .hint("to use it anyway, pass --no-probe"),
    };
    let why = told(ip, Some(mac), why);
    Ok(Some(Refusal { ip, why }))
}

/// The refusal for an address that is recorded for another owner.
pub fn in_registry(ctx: &Context, taken: Taken) -> Result<Refusal> {
    let ip = taken.ip;
    let holder = match &taken.held.owner {
        Some(owner) => ctx.registry()?.attachment(owner)?,
        None => None,
    };
    let mac = holder.map(|holder| holder.mac);
    let why = told(ip, mac, taken.into());
    Ok(Refusal { ip, why })
}

fn told(ip: IpAddr, mac: Option<Mac>, why: Error) -> Error {
    let by = mac.map_or_else(String::new, |mac| format!(" by {mac}"));
    why.while_doing(&format!("a server gave `{ip}`, which is taken{by}"))
}

fn given4(executor: &Executor<'_>) -> Option<Given4> {
    executor.given().into_iter().find_map(|given| match given {
        Given::V4(given) => Some(given),
        Given::V6(_) | Given::Routers(_) => None,
    })
}

/// Declines the address and requests another. `times` counts the earlier attempts.
///
/// # Errors
/// The reason for the refusal, if no other address comes in time or it is not from DHCPv4.
pub fn another(
    executor: &mut Executor<'_>,
    record: &AttachmentRecord,
    refusal: Refusal,
    times: u32,
) -> Result<()> {
    let Refusal { ip, why } = refusal;
    let Some(given) = given4(executor).filter(|given| IpAddr::V4(given.address) == ip) else {
        return Err(why);
    };
    tracing::debug!(%why, "asking for another address");
    let question = lease::question(record, LeaseKind::Dhcp, None);
    // Pause, so that a server which repeats its offer is not flooded.
    let pause = if times == 0 { Duration::ZERO } else { PAUSE };
    match executor.ask_another(&question, &given, pause) {
        Err(error) if !matches!(error.kind(), Kind::Interrupted(_)) => Err(why),
        asked => asked,
    }
}
