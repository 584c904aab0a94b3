//! What an attach has done.

use ipnetwork::IpNetwork;

use netpipe_registry::record::AttachmentRecord;

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AttachChangeKind {
    Attached,
    /// Addresses or DHCP leases were added to the existing link.
    Extended,
    /// The kernel state differed from the record, and was restored.
    Repaired,
    /// The link was recreated with other settings, or its settings were replaced in place.
    Replaced,
    /// The attachment's traffic shaping changed, and possibly its access lists.
    Reshaped,
    /// The attachment's access lists or services changed, or a command has changed other settings in
    /// place.
    Updated,
    Unchanged,
}

impl AttachChangeKind {
    /// Returns whether the link may have been created or recreated.
    pub fn is_new_link(self) -> bool {
        matches!(self, Self::Attached | Self::Repaired | Self::Replaced)
    }
}

#[derive(Debug)]
pub struct AttachOutcome {
    pub change: AttachChangeKind,
    pub record: AttachmentRecord,
    /// The addresses that the replaced attachment had and the new attachment does not have.
    pub freed: Vec<IpNetwork>,
    pub warnings: Vec<String>,
    /// The corrected differences that a command prints.
    pub differences: Vec<String>,
    /// The previous record, if the existing link was kept and only its settings were replaced.
    pub changed_in_place: Option<Box<AttachmentRecord>>,
}

impl AttachOutcome {
    pub fn new(change: AttachChangeKind, record: AttachmentRecord) -> Self {
        Self {
            change,
            record,
            freed: Vec::new(),
            warnings: Vec::new(),
            differences: Vec::new(),
            changed_in_place: None,
        }
    }

    /// Returns whether the previous link's DHCP renewer may still be running, about to exit. A
    /// repair has already waited for that renewer to exit.
    pub fn may_have_stale_renewer(&self) -> bool {
        let renewer_was_awaited =
            self.change == AttachChangeKind::Repaired && self.record.leasing.keep_renewed;
        self.change.is_new_link() && !renewer_was_awaited && self.changed_in_place.is_none()
    }
}
