//! The reconciler: compares every kind of recorded object with the host, and repairs or prunes it,
//! in a fixed order. This crate must not know who calls it, or when.
//!
//! [`ReconciledObject`] is the interface, and [`ObjectKind`] defines the order. `check`, `gc`,
//! `apply`, the boot unit and the agent differ only in which objects they choose, and in when they
//! act.
//!
//! Start reading at `pass::check_or_repair_scope`.

mod attachment;
mod bridge_defaults;
mod cdi_devices;
mod compose_claim;
mod driver_bridges;
mod duplicate_addresses;
mod fabric_ports;
mod host_network;
mod kind;
mod late_vlans;
mod link_local;
mod object;
mod orphans;
mod ovs_orphans;
mod pass;
mod port_security;
mod record_problems;
mod router;
mod services;
mod tunnel_firewall;

pub use attachment::AttachmentObject;
pub use kind::{ObjectId, ObjectKind};
pub use object::{
    DriftRemedy, ObjectDiff, PruneOutcome, PruneReport, ReconciledObject, WatchKey,
    list_names_referring_to_object, set_ports_down_while_bridge_is_missing,
};
pub use pass::{
    ObjectReconcileOutcome, ReconcileScope, check_or_repair_object, check_or_repair_scope,
    compare_object_with_host, prune_objects_and_remove_orphans,
};
