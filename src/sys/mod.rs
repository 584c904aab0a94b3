//! Adapters to the kernel, without policy: each function does one thing to one object and reports
//! what the kernel said. Only `exec` calls the functions that change the system; `resolve` only
//! reads. clippy.toml lists those functions.

#![allow(clippy::disallowed_methods, reason = "they are defined here")]

pub mod addr;
pub mod announce;
pub mod boot;
pub mod bridge_vlan;
pub mod capability;
pub mod cgroup;
pub mod clock;
pub mod connect;
pub mod conntrack;
pub mod counters;
pub mod dhcp;
pub mod dhcp6;
pub mod dhcp_keep;
mod dhcp_message;
pub mod dhcp_tap;
pub mod elsewhere;
pub mod enter;
pub mod ethtool;
pub mod events;
pub mod fdb;
pub mod firewall;
pub mod forwarding;
pub mod glob;
pub mod heap;
pub mod host_note;
pub mod inherited;
pub mod link;
pub mod listeners;
pub mod lock;
pub mod module;
pub mod module_block;
pub mod monitor;
pub mod mounts;
pub mod neigh;
pub mod neighbour;
pub mod netlink;
pub mod netns;
pub mod netns_file;
pub mod new_link;
pub mod nss;
pub mod ovsdb;
pub mod patience;
pub mod policy;
pub mod probe;
pub mod process;
pub mod procfile;
pub mod qdisc;
pub mod reach;
pub mod route;
pub mod router;
pub mod signal;
mod socket;
pub mod static_route;
pub mod store_id;
pub mod sysctl;
pub mod syslog;
pub mod tunnel;
pub mod usage;
pub mod verbatim;
pub mod watch;
pub mod way;
pub mod wiphy;
pub mod wireguard;
