//! What a DHCPv4 client is, and what it gets from a server.

use std::net::Ipv4Addr;

use crate::arp_probe::ProbeSourceInterface;
use netpipe_spec::{DhcpClientId, IfName, Mac};

#[derive(Debug, Clone)]
pub struct Dhcp4ClientConfig {
    pub dev: IfName,
    /// The interface index of `dev`.
    pub link: u32,
    pub mac: Mac,
    pub id: DhcpClientId,
    pub hostname: Option<String>,
    /// Such a link has the host's MAC, and gets only broadcasts until it has an address.
    pub is_ipvlan: bool,
}

impl Dhcp4ClientConfig {
    pub const fn to_arp_probe_interface(&self) -> ProbeSourceInterface {
        ProbeSourceInterface::new(self.link, self.mac)
    }
}

/// The part of a lease that the client needs to renew or release it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dhcp4Binding {
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// The seconds remaining until renewal (T1), rebinding (T2) and expiry.
    pub remaining_secs: (u32, u32, u32),
}

/// A lease as the server granted it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dhcp4Lease {
    pub address: Ipv4Addr,
    /// `0.0.0.0` if the server has sent none.
    pub mask: Ipv4Addr,
    pub server: Ipv4Addr,
    /// The lease time, in seconds.
    pub seconds: u32,
    /// The seconds until renewal (T1).
    pub renew: u32,
    /// The seconds until rebinding (T2).
    pub rebind: u32,
    pub routers: Vec<Ipv4Addr>,
    /// The classless static routes (RFC 3442), each as destination, prefix length and router.
    pub routes: Option<Vec<(Ipv4Addr, u8, Ipv4Addr)>>,
    pub mtu: Option<u16>,
    pub dns: Vec<Ipv4Addr>,
    /// The DNS search domains (RFC 3397).
    pub search: Vec<String>,
    pub domain: Option<String>,
}

impl From<&Dhcp4Lease> for Dhcp4Binding {
    fn from(lease: &Dhcp4Lease) -> Self {
        Self {
            address: lease.address,
            server: lease.server,
            remaining_secs: (lease.renew, lease.rebind, lease.seconds),
        }
    }
}
