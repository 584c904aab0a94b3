//! The reconciler: compares, repairs and prunes every kind of recorded thing, in one order. It must not know who calls
//! it, or when.
//!
//! [`Object`] is the interface and [`Kind`] the order. `check`, `gc`, `apply`, the boot unit and the
//! agent differ only in the objects that they choose, and in when they act.

mod attachment;
mod bridging;
mod claim;
mod devices;
mod fabric_ports;
mod host;
mod kind;
mod object;
mod orphans;
mod ovs_orphans;
mod pass;
mod port_security;
mod records;
mod router;
mod services;
mod twice;

pub use attachment::Attachment;
pub use kind::{Id, Kind};
pub use object::{Diff, Object, Pruned, Remedy, Removal, Topic, names};
pub use pass::{Compared, Scope, check, compare, gc, reconcile};
