//! Keeps the table of a router's services as the records want it.
//!
//! Every change of the table holds the lock of the services.

pub mod admit;
mod delta;
mod local;
pub mod readiness;
mod table;
pub mod wanted;
mod whole;

pub use delta::differs;
pub(crate) use delta::{attachments, follow, leave};
pub use table::in_force;
pub(crate) use table::routes;
pub(crate) use whole::{agrees, converge_all, plan};
