//! Keeps the nftables table that holds a router's access lists in sync with the records, and reads
//! the table's counters and deny log.
//!
//! Every change to the table holds the routes lock, except for updates to the addresses resolved
//! through DNS.

pub mod container_guard;
pub mod desired;
mod full_sync;
mod incremental_sync;
mod kernel_table;
pub mod validate;

pub(crate) use full_sync::{
    converge_acls_after_host_ip_change, plan_access_table_change, reconverge_new_access_table,
};
pub use incremental_sync::attachment_has_access_list_drift;
pub(crate) use incremental_sync::{
    apply_remote_container_name_changes, converge_attachment_access_lists,
    converge_renamed_attachment,
};
pub use kernel_table::{
    keep_dns_answers_present_in_nft_set, read_deny_counters, read_deny_log,
    read_host_lan_addresses_by_netlink, router_has_access_table, update_dns_allowed_ips_in_nft_set,
};
