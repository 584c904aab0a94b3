//! Keeps the table of a router's access lists as the records want it, and reads what the table has noted.
//!
//! Every change of the table but that of learnt addresses holds the lock of the routes.

pub mod admit;
mod delta;
mod table;
pub mod wanted;
mod whole;

pub use delta::has_attachment_drift;
pub(crate) use delta::{
    apply_remote_name_changes, converge_attachments, converge_renamed_attachment,
};
pub use table::{
    find_in_dns_allowlist, has_table, read_deny_counters, read_deny_log, read_host_lan,
    update_dns_allowlist,
};
pub use whole::recheck_open_connections;
pub(crate) use whole::{converge_host_address_sets, plan_table_change, reconverge_new_table};
