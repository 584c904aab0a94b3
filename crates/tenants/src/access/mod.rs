//! Keeps the table of a router's access lists as the records want it, and reads what the table has noted.
//!
//! Every change of the table but that of learnt addresses holds the lock of the routes.

pub mod admit;
mod delta;
mod table;
pub mod wanted;
mod whole;

pub use delta::differs;
pub(crate) use delta::{attachments, follow, renamed};
pub use table::{denied, has_learnt, has_table, lan, learn, noted};
pub use whole::judge_again;
pub(crate) use whole::{catch_up, host_addresses, plan};
