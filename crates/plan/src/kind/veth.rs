//! A veth pair with one end in the target and the other in a second target.

use super::{Wanted, mark};
use crate::veth_step::{VethPair, VethStep, far};
use crate::{Side, Step, addressing};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;

/// The other target, for a plan.
#[derive(Debug, Clone, Copy)]
pub struct FarEnd<'a> {
    /// The command prefix that runs a program there, for users.
    pub enter: &'a str,
    pub inside: &'a Inside,
}

fn of<'a>(wanted: &Wanted<'a>) -> Result<(FarEnd<'a>, AttachmentRecord)> {
    match (wanted.far, wanted.record.far()) {
        (Some(end), Some(record)) => Ok((end, record)),
        _ => Err(Error::failed(format!(
            "the other end of `{}` is not known",
            wanted.record.owner
        ))),
    }
}

/// The steps that make it, with the far end configured; it announces itself later, when the
/// near end is up ([`announcements`]).
pub fn steps(wanted: &Wanted<'_>) -> Result<Vec<Step>> {
    let (end, record) = of(wanted)?;
    let near = wanted.record;
    let mut steps = vec![
        Step::Veth(VethStep::Add(VethPair {
            ifname: near.owner.ifname.clone(),
            mac: near.mac,
            peer_ifname: record.owner.ifname.clone(),
            peer_mac: record.mac,
            mtu: near.mtu,
            enter: end.enter.to_owned(),
        })),
        mark(near),
        far(
            end.enter,
            Step::mark(Side::Target, &record.owner.ifname, record.mark()),
        ),
    ];
    let own = configuring(&record, &record.addresses, end)?;
    let is_early = |step: &Step| !matches!(step, Step::Announce { .. });
    let early = own.into_iter().filter(is_early);
    steps.extend(early.map(|step| far(end.enter, step)));
    Ok(steps)
}

/// The steps by which the far end, once it can, tells of its addresses.
pub fn announcements(wanted: &Wanted<'_>) -> Result<Vec<Step>> {
    let (end, record) = of(wanted)?;
    let own = configuring(&record, &record.addresses, end)?;
    let late = own
        .into_iter()
        .filter(|step| matches!(step, Step::Announce { .. }));
    let ready = Step::Veth(VethStep::AwaitCarrier {
        enter: end.enter.to_owned(),
        ifname: record.owner.ifname,
    });
    let late = late.map(|step| far(end.enter, step));
    Ok(std::iter::once(ready).chain(late).collect())
}

/// The steps that configure the far end, as they are in its own namespace.
pub fn configuring(
    record: &AttachmentRecord,
    addresses: &[ipnetwork::IpNetwork],
    end: FarEnd<'_>,
) -> Result<Vec<Step>> {
    let wanted = addressing::Wanted {
        dev: &record.owner.ifname,
        mac: record.mac,
        mtu: record.mtu,
        addresses,
        families: addressing::Families::of(addresses.iter().copied()),
        defaults: &[],
        metric: addressing::Metrics::default(),
        beside: false,
        routes: &[],
        sysctls: &[],
        announce: record.announce,
        follows_routers: false,
    };
    addressing::steps(&wanted, end.inside)
}
