//! Plans moving a host NIC into a target, and back. The NIC may get another name, MAC and MTU
//! there, so the record keeps its original state.

use super::LinkPlanInput;
use crate::step::physical_nic_step::{NicMovedIntoTarget, PhysicalNicStep};
use crate::{NetnsSide, Step};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;

pub fn record_to_moved_nic(record: &AttachmentRecord) -> Result<NicMovedIntoTarget> {
    let Some(original_state) = &record.original_nic_state else {
        return Err(Error::failed(format!(
            "the record of `{}` lacks the original state of its network interface",
            record.owner
        )));
    };
    Ok(NicMovedIntoTarget {
        name: record.link.clone(),
        ifname: record.owner.ifname.clone(),
        mark: record.owner_mark(),
        original_state: (**original_state).clone(),
    })
}

/// Plans moving the NIC into the target. Its alias is set to netpipe's owner mark first, so that
/// the NIC can be recognised in any namespace.
pub fn plan_moving_nic_into_target(input: &LinkPlanInput<'_>) -> Result<Vec<Step>> {
    let record = input.record;
    let nic = record_to_moved_nic(record)?;
    let mut steps = vec![Step::SetAlias {
        side: NetnsSide::Host,
        name: nic.name.clone(),
        alias: nic.mark.clone(),
        before: nic.original_state.alias.clone(),
    }];

    let name = &record.owner.ifname;
    let original_mtu = nic.original_state.mtu;
    let original_mac = nic.original_state.mac;
    steps.push(Step::Phys(Box::new(PhysicalNicStep::MoveIn(nic))));

    if original_mac != record.mac {
        steps.push(Step::SetMac { name: name.clone(), mac: record.mac, before: original_mac });
    }
    if original_mtu != record.mtu {
        steps.push(Step::build_set_mtu_step(NetnsSide::Target, name, record.mtu, original_mtu));
    }
    Ok(steps)
}

pub fn plan_returning_nic_to_host(record: &AttachmentRecord) -> Result<Vec<Step>> {
    let nic = record_to_moved_nic(record)?;
    Ok(vec![
        Step::Phys(Box::new(PhysicalNicStep::ReturnToHost(nic.clone()))),
        Step::Phys(Box::new(PhysicalNicStep::Unmark(nic))),
    ])
}
