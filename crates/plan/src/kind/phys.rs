//! A NIC of the host itself, which moves into the target.

use super::Wanted;
use crate::phys_step::{Nic, PhysStep};
use crate::{Side, Step};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;

pub fn nic(record: &AttachmentRecord) -> Result<Nic> {
    let Some(home) = &record.home else {
        return Err(Error::failed(format!(
            "the record of `{}` lacks the original state of its network interface",
            record.owner
        )));
    };
    Ok(Nic {
        name: record.link.clone(),
        ifname: record.owner.ifname.clone(),
        mark: record.mark(),
        home: (**home).clone(),
    })
}

/// The steps that move it. It is marked first, so that it is known wherever it is.
pub fn steps(wanted: &Wanted<'_>) -> Result<Vec<Step>> {
    let record = wanted.record;
    let nic = nic(record)?;
    let mut steps = vec![Step::SetAlias {
        side: Side::Host,
        name: nic.name.clone(),
        alias: nic.mark.clone(),
        before: nic.home.alias.clone(),
    }];
    let name = &record.owner.ifname;
    let (mtu, mac) = (nic.home.mtu, nic.home.mac);
    steps.push(Step::Phys(Box::new(PhysStep::MoveIn(nic))));
    if mac != record.mac {
        steps.push(Step::SetMac {
            name: name.clone(),
            mac: record.mac,
            before: mac,
        });
    }
    if mtu != record.mtu {
        steps.push(Step::set_mtu(Side::Target, name, record.mtu, mtu));
    }
    Ok(steps)
}

pub fn leave(record: &AttachmentRecord) -> Result<Vec<Step>> {
    let nic = nic(record)?;
    Ok(vec![
        Step::Phys(Box::new(PhysStep::GoHome(nic.clone()))),
        Step::Phys(Box::new(PhysStep::Unmark(nic))),
    ])
}
