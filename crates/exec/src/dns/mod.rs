//! System changes for DNS: redirecting port 53, blocking Docker's DNS server in containers, and
//! editing `resolv.conf` and `/etc/hosts`.

pub mod divert;
pub mod docker;
pub mod docker_dns_guard;
pub mod hosts_file;
pub mod port_redirect;
pub mod resolv_conf;
