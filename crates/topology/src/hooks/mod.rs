//! Treats Compose hooks as declarations: a project's hooks form a topology that arrives one command
//! at a time. docs/design/hooks.md explains the design.
//!
//! Start with `sidecar`, which runs and records a hook, and `sync`, which makes the host match the
//! record.

mod attach_hook;
mod conflicts;
mod containers;
mod displaced;
mod leftovers;
mod object_hook;
mod object_set;
mod objects;
mod own_settings;
mod predecessors;
mod project;
mod runs;
mod sidecar;
mod sync;
mod updater;

pub use containers::ComposeHookOutcome;
pub use leftovers::forget_hooks_whose_objects_are_gone;
pub use object_set::HostObjectRequest;
pub use objects::{
    exempt_objects_from_hook_cleanup, keep_peers_and_vlans_of_hooks, lock_hook_objects_if_recorded,
};
pub use sidecar::{OwnComposeSidecarContext, SidecarRunCompleteness};
pub use sync::{
    SyncReport, apply_hooks_of_all_compose_projects, clean_up_removed_projects,
    reconcile_compose_project_hooks,
};
