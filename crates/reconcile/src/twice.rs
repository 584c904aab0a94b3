//! An address of a host that somebody else has on the same segment. Only the user can choose who loses it.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Remedy, objects};
use netpipe_attach::check::Checker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::twice::{self, Twice};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};

/// The conflicts of these attachments and, if `all`, of the host's own links.
pub(super) fn of(ctx: &Context, records: &[&AttachmentRecord], all: bool) -> Result<Objects> {
    let mut found = twice::find(ctx, records)?;
    let is_meant = |held: &AddressRecord| {
        let mut owners = records.iter().map(|record| &record.owner);
        owners.any(|owner| held.owner.as_ref() == Some(owner))
    };
    found.retain(|twice| all || twice.holders.iter().any(is_meant));
    Ok(objects(found.into_iter().map(Ok)))
}

impl Object for Twice {
    fn label(&self) -> String {
        format!("address {} of {}", self.ip, self.segment.space())
    }

    fn fields(&self) -> Value {
        let holder = |one: &AddressRecord| json!({ "host": one.host(), "holder": one.described() });
        let holders = self.holders.each_ref().map(holder);
        json!({ "network": self.segment.space(), "address": self.ip, "holders": holders })
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        let [one, other] = self.holders.each_ref().map(AddressRecord::described);
        let (ip, segment) = (self.ip, &self.segment);
        let line = format!("{ip} is twice on {segment}: {one} has it, and {other}");
        Ok(Diff::of(vec![line]).with(Some(Remedy::Choose)))
    }

    fn repair(&self, _ctx: &Context, _diff: &Diff) -> Result<()> {
        Err(Error::failed("netpipe takes it from neither"))
    }
}
