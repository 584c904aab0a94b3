//! This host's records: the store, its cache, the local copy and the journal.

mod copy;
pub(super) mod dry_run;
mod embedded;
pub(super) mod host_name;
mod journal;
pub(super) mod loss;
pub mod membership;
mod offline;
pub mod remote;
mod shared;
pub mod silence;
pub(super) mod store;

pub use loss::BEHIND;

use super::{Context, Remote};
