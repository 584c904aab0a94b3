//! Thin wrappers around kernel interfaces: a typical function performs one operation on one object,
//! and returns the kernel's result. This crate must not know about the records in netpipe's
//! database, or make policy decisions. clippy.toml lists the functions that change the system, and
//! reserves them for `netpipe_exec`, the crate that carries out netpipe's changes.
//!
//! Start reading at `netlink::NetlinkSocket`, then `link::find`.
//!
//! Network objects are in modules such as `link`, `addr`, `route`, `neigh`, `qdisc`, `tunnel` and
//! `firewall`. Protocols on the wire are in `dhcp`, `dhcp6`, `slaac`, `arp_probe` and `announce`.
//! Processes and the host are in `process`, `netns`, `cgroup`, `mounts`, `sysctl` and `signal`.

#![allow(clippy::disallowed_methods, reason = "they are defined here")]

pub mod addr;
pub mod announce;
pub mod arp_probe;
pub mod boot;
pub mod bridge_vlan;
pub mod capability;
pub mod cgroup;
pub mod cgroup_stats;
pub mod clock;
pub mod conntrack;
pub mod counters;
pub mod dhcp;
pub mod dhcp6;
pub mod ethtool;
pub mod events;
pub mod fd_store;
pub mod fd_store_connection;
pub mod fdb;
pub mod feature_probe;
pub mod firewall;
pub mod forwarding;
pub mod glob;
pub mod heap;
pub mod host_mount_namespace;
pub mod kernel_module;
pub mod link;
pub mod link_monitor;
pub mod listeners;
pub mod lock;
pub mod module_blacklist;
pub mod mounts;
pub mod neigh;
pub mod netlink;
pub mod netns;
pub mod nss;
pub mod ovsdb;
pub mod process;
pub mod procfile;
pub mod qdisc;
pub mod raw_ip_config;
pub mod reachability;
pub mod route;
pub mod saved_hostname;
pub mod segment_probe;
pub mod signal;
pub mod slaac;
pub mod snapshot;
mod socket;
pub mod store_id;
pub mod sudo_user;
pub mod sysctl;
pub mod syslog;
pub mod tcp_connections;
pub mod tcp_peer;
pub mod tunnel;
pub mod unix_socket;
pub mod wait_notice;
pub mod watch;
pub mod watchdog;
pub mod wiphy;
pub mod wireguard;
