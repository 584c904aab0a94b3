//! The phases that a recorded object goes through, which make it possible to recover from a crash.
//!
//! Creating a tunnel takes several kernel calls, and netpipe can be killed between any two. So it
//! first writes the tunnel's record as `Pending`, then changes the kernel, and then marks the
//! record as `Active`. Whoever later finds a record in an unfinished phase knows what to do: a
//! half-made object is rolled back, and a half-removed one is removed completely.
//!
//! A *repair*, which recreates an object from its record, has a phase of its own. Treating it as
//! pending would delete the record, and with it the user's configuration.
//!
//! The phases apply to *attachments* (containers' interfaces), *ports* (host NICs in a bridge),
//! *direct routes* (to containers on other hosts), tunnels and Compose services, although their
//! records encode them in different fields.

use serde::{Deserialize, Serialize};

/// The stored state of a record: `Pending` is written before the kernel is changed, and `Active`
/// afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordState {
    Pending,
    Active,
}

/// The phase of an object, derived from its record's state and progress fields.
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
    /// Whether the object is being removed.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub leaving: bool,
    /// Whether a repair is recreating the object.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub restoring: bool,
    /// The kernel's ID of the boot in which the object was last created.
    pub boot_id: String,
    /// The cookie (the kernel's ID) of the host's network namespace. Zero if unknown.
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
        Self {
            state: RecordState::Active,
            restoring: false,
            ..self.clone()
        }
    }

    #[must_use]
    pub fn to_leaving(&self) -> Self {
        Self {
            leaving: true,
            ..self.clone()
        }
    }

    /// Returns the state from before a repair began to recreate the object, or `None` unless the
    /// phase is `Restoring`.
    ///
    /// The result is active, but has an empty boot ID, so that the object counts as created in an
    /// earlier boot.
    pub fn state_before_restore(&self) -> Option<Self> {
        (self.phase() == LifecyclePhase::Restoring).then(|| Self {
            boot_id: String::new(),
            ..self.to_active()
        })
    }

    /// Returns whether both objects were created in the same boot and the same host network
    /// namespace.
    pub fn is_same_boot_and_netns(&self, other: &Self) -> bool {
        self.boot_id == other.boot_id && self.host_cookie == other.host_cookie
    }
}
