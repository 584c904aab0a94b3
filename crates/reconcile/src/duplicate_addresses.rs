//! An address of a host that somebody else has on the same segment. Only the user can choose who loses it.

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, ReconciledObject, ReconciledObjects, box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::duplicates::{self, DuplicateAddress};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};

/// The conflicts of these attachments and, if `all`, of the host's own links.
pub(super) fn list_ip_conflict_objects(
    ctx: &Context,
    records: &[&AttachmentRecord],
    all: bool,
) -> Result<ReconciledObjects> {
    let mut found = duplicates::find(ctx, records)?;
    let is_meant = |held: &AddressRecord| {
        let mut owners = records.iter().map(|record| &record.owner);
        owners.any(|owner| held.owner.as_ref() == Some(owner))
    };
    found.retain(|twice| all || twice.holders.iter().any(is_meant));
    Ok(box_as_reconciled_objects(found.into_iter().map(Ok)))
}

impl ReconciledObject for DuplicateAddress {
    fn label(&self) -> String {
        format!(
            "address {} of {}",
            self.ip,
            self.segment.default_address_space()
        )
    }

    fn json_id_fields(&self) -> Value {
        let holder = |one: &AddressRecord| json!({ "host": one.owner_host(), "holder": one.describe_owner() });
        let holders = self.holders.each_ref().map(holder);
        json!({ "network": self.segment.default_address_space(), "address": self.ip, "holders": holders })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let [one, other] = self.holders.each_ref().map(AddressRecord::describe_owner);
        let ip = self.ip;
        let segment = &self.segment;
        let line = format!("{ip} is twice on {segment}: {one} has it, and {other}");
        Ok(ObjectDiff::from_lines(vec![line]).with_remedy(Some(DriftRemedy::Choose)))
    }

    fn repair(&self, _ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        Err(Error::failed("netpipe takes it from neither"))
    }
}
