//! Makes `netpipe check` report an address that has two owners on the same layer 2 segment.
//!
//! Taking the address from either owner would break it. Only the user can choose, so the report
//! names both, and a repair just fails.

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, ReconciledObject, ReconciledObjects, box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::duplicates::{self, DuplicateAddress};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};

/// Returns the address conflicts of the attachments in `records` and, with `include_host_links`,
/// those of the host's own links.
pub(super) fn list_ip_conflict_objects(
    ctx: &Context,
    records: &[&AttachmentRecord],
    include_host_links: bool,
) -> Result<ReconciledObjects> {
    let mut conflicts = duplicates::find(ctx, records)?;
    let is_among_records = |address_record: &AddressRecord| {
        let mut owners = records.iter().map(|record| &record.owner);
        owners.any(|owner| address_record.owner.as_ref() == Some(owner))
    };
    if !include_host_links {
        conflicts.retain(|duplicate| duplicate.owners.iter().any(is_among_records));
    }
    Ok(box_as_reconciled_objects(conflicts.into_iter().map(Ok)))
}

impl ReconciledObject for DuplicateAddress {
    fn label(&self) -> String {
        format!("address {} of {}", self.ip, self.segment.default_address_space())
    }

    fn json_id_fields(&self) -> Value {
        let owner_json = |record: &AddressRecord| json!({ "host": record.owner_host(), "holder": record.describe_owner() });
        let owners = self.owners.each_ref().map(owner_json);
        json!({ "network": self.segment.default_address_space(), "address": self.ip, "holders": owners })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let [first, second] = self.owners.each_ref().map(AddressRecord::describe_owner);
        let ip = self.ip;
        let segment = &self.segment;
        let line = format!("{ip} is a duplicate on {segment}: {first} has it, and {second}");
        Ok(ObjectDiff::from_lines(vec![line]).with_remedy(Some(DriftRemedy::ChooseAddressOwner)))
    }

    fn repair(&self, _ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        Err(Error::failed("netpipe removes it from neither"))
    }
}
