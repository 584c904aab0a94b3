//! Keeps the table of a router's services as the records want it.
//!
//! Every change of the table holds the lock of the services.

mod delta;
mod local;
mod table;
mod whole;

pub use delta::{Moved, attachments, differs, follow, leave};
pub use table::in_force;
pub(super) use table::routes;
pub use whole::converge_all;
pub(super) use whole::plan;
