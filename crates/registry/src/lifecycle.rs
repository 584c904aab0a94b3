//! How far a recorded thing has come. Attachments, ports, direct routes, tunnels and services of
//! Compose go through the same phases, which their records spell in different ways.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordState {
    Pending,
    Active,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LifecyclePhase {
    /// Reserved; the kernel may have none, some or all of it. A crash takes it back.
    Pending,
    /// An attachment gets more addresses: a crash takes back those alone.
    Extending,
    /// An attachment changes in place, and stays in use. Any command that finds it finishes that.
    Updating,
    /// An attachment takes the place of another one, which comes back unless this is completed.
    Replacing,
    /// A repair makes it anew: a crash leaves the user's intent standing.
    Restoring,
    Active,
    /// It is being removed, and any command that finds it finishes that.
    Leaving,
}

impl LifecyclePhase {
    /// The word in tables and for programs; each kind of record has its own for the last phase.
    pub fn label(self, leaving: &'static str) -> &'static str {
        match self {
            Self::Leaving => leaving,
            Self::Active => "active",
            _ => "pending",
        }
    }
}

/// The state of a port, direct route or tunnel, in the same fields of all records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordLifecycle {
    pub state: RecordState,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub leaving: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub restoring: bool,
    pub boot_id: String,
    /// The cookie of the host's network namespace; zero if not known.
    #[serde(default)]
    pub host_cookie: u64,
}

impl RecordLifecycle {
    pub fn phase(&self) -> LifecyclePhase {
        match self.state {
            _ if self.leaving => LifecyclePhase::Leaving,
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

    /// The state of a record from before a reboot, until it is restored.
    pub fn state_before_restore(&self) -> Option<Self> {
        (self.phase() == LifecyclePhase::Restoring).then(|| Self {
            boot_id: String::new(),
            ..self.to_active()
        })
    }

    /// Whether both were made in one boot and host namespace.
    pub fn is_same_boot_and_netns(&self, other: &Self) -> bool {
        self.boot_id == other.boot_id && self.host_cookie == other.host_cookie
    }
}
