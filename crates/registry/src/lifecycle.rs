//! The phases that a recorded object goes through, which make it possible to recover from a crash.
//!
//! A record is written as `Pending`, then the kernel is changed, and then the record becomes
//! `Active`. Whoever finds an unfinished record rolls back a half-made object, and completes the
//! removal of a half-removed one. Attachments, ports, direct routes, tunnels and Compose services
//! have these phases, but encode them in different fields.

use serde::{Deserialize, Serialize};

/// The stored state of a record: `Pending` is written before the kernel is changed, and `Active`
/// afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordState {
    Pending,
    Active,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LifecyclePhase {
    /// The object is recorded, and may exist in the kernel fully, partly or not at all. Crash
    /// recovery rolls it back.
    Pending,
    /// Addresses are being added to an attachment. Crash recovery removes only those addresses.
    Extending,
    /// An attachment is being changed in place, and stays in use. Crash recovery finishes the
    /// change.
    Updating,
    /// An attachment is replacing another attachment, which is restored unless the replacement
    /// completes.
    Replacing,
    /// A repair is recreating the object. Crash recovery keeps the record, because the record holds
    /// the user's configuration.
    Restoring,
    Active,
    /// The object is being removed. Crash recovery finishes the removal.
    Leaving,
}

impl LifecyclePhase {
    /// Returns the phase's name for tables and machine-readable output. Each kind of record passes
    /// its own name for `Leaving`.
    pub fn label(self, leaving: &'static str) -> &'static str {
        match self {
            Self::Leaving => leaving,
            Self::Active => "active",
            _ => "pending",
        }
    }
}

/// The lifecycle fields that the records of ports, direct routes and tunnels have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordLifecycle {
    pub state: RecordState,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub leaving: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub restoring: bool,
    /// The kernel's ID of the boot in which the object was last created.
    pub boot_id: String,
    /// The cookie of the host's network namespace. Zero if unknown.
    #[serde(default)]
    pub host_cookie: u64,
}

impl RecordLifecycle {
    pub fn phase(&self) -> LifecyclePhase {
        if self.leaving {
            return LifecyclePhase::Leaving;
        }

        match self.state {
            RecordState::Active => LifecyclePhase::Active,
            RecordState::Pending if self.restoring => LifecyclePhase::Restoring,
            RecordState::Pending => LifecyclePhase::Pending,
        }
    }

    pub fn is_active(&self) -> bool {
        self.phase() == LifecyclePhase::Active
    }

    #[must_use]
    pub fn to_active(&self) -> Self {
        Self { state: RecordState::Active, restoring: false, ..self.clone() }
    }

    #[must_use]
    pub fn with_removal_flag_set(&self) -> Self {
        Self { leaving: true, ..self.clone() }
    }

    /// Returns the state from before a repair began to recreate the object, or `None` unless the
    /// phase is `Restoring`.
    ///
    /// The result is active, but has an empty boot ID, so that the object counts as created in an
    /// earlier boot.
    pub fn lifecycle_before_recreation_began(&self) -> Option<Self> {
        (self.phase() == LifecyclePhase::Restoring)
            .then(|| Self { boot_id: String::new(), ..self.to_active() })
    }

    pub fn is_same_boot_and_netns(&self, other: &Self) -> bool {
        self.boot_id == other.boot_id && self.host_cookie == other.host_cookie
    }
}
