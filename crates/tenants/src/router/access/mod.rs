//! Keeps the table of a router's access lists as the records want it, and reads what the table has noted.
//!
//! Every change of the table but that of learnt addresses holds the lock of the routes.

mod addresses;
mod table;
mod whole;

pub(super) use addresses::attachments;
pub use addresses::{Moved, differs, follow, renamed};
pub use table::{denied, has_table, lan, learn, noted};
pub(super) use whole::{catch_up, host_addresses, plan, routed};
