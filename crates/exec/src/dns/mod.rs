//! The changes for DNS: port 53, the guards in containers, resolv.conf and /etc/hosts.

pub mod divert;
pub mod docker;
pub mod guard;
pub mod hosts_file;
pub mod port;
pub mod resolver;
