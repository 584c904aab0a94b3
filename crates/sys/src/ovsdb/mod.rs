//! A client for Open vSwitch's configuration database: OVSDB (RFC 7047), which is JSON-RPC over the
//! server's socket. The time, size and nesting depth of every response are limited. The functions
//! that change the switch are in `change`, and only `exec` calls them.

mod change;
mod client;
mod mac_table;
mod read;
mod spanning_tree;
mod transport;
mod value;
mod vlan;

pub use change::{
    OvsBridgeConfig, OvsBridgeDeletion, OvsBridgeSetting, OvsPortConfig, add_bridge, add_port,
    apply_bridge_setting, delete_bridge_if_owned, delete_port_if_owned, set_bridge_owner_mark,
    update_port,
};
pub use client::{OvsdbClient, OvsdbTransactionError};
pub use mac_table::{has_fdb_add_command, is_static_fdb_entry_missing, list_learned_macs, pin_mac};
pub use read::{
    OWNER_MARK_EXTERNAL_ID, OvsBridgeQueryResult, OvsBridgeRow, OvsInterfaceRow, OvsPortRow,
    find_port_and_bridge, list_bridges, query_bridge_and_datapaths,
};
pub use spanning_tree::wait_for_port_forwarding;
pub use vlan::{OvsPortVlans, vsctl_vlan_column_values};

#[cfg(test)]
mod properties;
