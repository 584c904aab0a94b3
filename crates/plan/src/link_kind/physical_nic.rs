//! A NIC of the host itself, which moves into the target.

use super::LinkPlanInput;
use crate::step::physical_nic_step::{NicMovedIntoTarget, PhysicalNicStep};
use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;

pub fn record_to_moved_nic(record: &AttachmentRecord) -> Result<NicMovedIntoTarget> {
    let Some(home) = &record.home else {
        return Err(Error::failed(format!(
            "the record of `{}` lacks the original state of its network interface",
            record.owner
        )));
    };
    Ok(NicMovedIntoTarget {
        name: record.link.clone(),
        ifname: record.owner.ifname.clone(),
        mark: record.owner_mark(),
        home: (**home).clone(),
    })
}

/// The steps that move it. It is marked first, so that it is known wherever it is.
pub fn move_into_target_steps(wanted: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    let record = wanted.record;
    let nic = record_to_moved_nic(record)?;
    let mut steps = vec![Step::SetAlias {
        side: NetnsSide::Host,
        name: nic.name.clone(),
        alias: nic.mark.clone(),
        before: nic.home.alias.clone(),
    }];
    let name = &record.owner.ifname;
    let mtu = nic.home.mtu;
    let mac = nic.home.mac;
    steps.push(Step::Phys(Box::new(PhysicalNicStep::MoveIn(nic))));
    if mac != record.mac {
        steps.push(Step::SetMac {
            name: name.clone(),
            mac: record.mac,
            before: mac,
        });
    }
    if mtu != record.mtu {
        steps.push(Step::new_set_mtu(NetnsSide::Target, name, record.mtu, mtu));
    }
    Ok(steps)
}

pub fn return_to_host_steps(record: &AttachmentRecord) -> Result<Vec<Step>> {
    let nic = record_to_moved_nic(record)?;
    Ok(vec![
        Step::Phys(Box::new(PhysicalNicStep::GoHome(nic.clone()))),
        Step::Phys(Box::new(PhysicalNicStep::Unmark(nic))),
    ])
}
