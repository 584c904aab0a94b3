//! The changes for DNS: port 53, the guards in containers, resolv.conf and /etc/hosts.

pub mod divert;
pub mod docker;
pub mod docker_dns_guard;
pub mod hosts_file;
pub mod port_redirect;
pub mod resolv_conf;
