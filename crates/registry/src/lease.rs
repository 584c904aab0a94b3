//! The lease of an attachment, from a DHCP server or a router.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::record::AttachmentRecord;
use netpipe_spec::{AddressSpec, DhcpOptions, RouteSpec};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseKind {
    Dhcp,
    Dhcp6,
    /// The routers of the link.
    Slaac,
}

impl LeaseKind {
    /// The word for it, which is an ADDRESS too.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Dhcp => "dhcp",
            Self::Dhcp6 => "dhcp6",
            Self::Slaac => "slaac",
        }
    }

    pub fn from_address_spec(address: &AddressSpec) -> Option<Self> {
        match address {
            AddressSpec::Dhcp => Some(Self::Dhcp),
            AddressSpec::Dhcp6 => Some(Self::Dhcp6),
            AddressSpec::Slaac => Some(Self::Slaac),
            _ => None,
        }
    }

    pub fn is_v4(self) -> bool {
        self == Self::Dhcp
    }
}

impl std::fmt::Display for LeaseKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A time that does not end, in seconds (RFC 2131 section 3.3, RFC 8415 section 7.7).
pub const INFINITE_LEASE_SECS: u32 = u32::MAX;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressLease {
    pub kind: LeaseKind,
    pub address: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub server: Option<IpAddr>,
    /// The client's identity for the server: the client id, or the DUID, in hex octets.
    pub client: String,
    /// The number of the association at a DHCPv6 server.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub iaid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub server_id: Option<String>,
    /// When it was given or last renewed, in seconds since 1970.
    pub obtained: u64,
    /// How many seconds it is valid from then on.
    pub seconds: u32,
    /// How many of them it is preferred, of IPv6.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub preferred: Option<u32>,
    /// After how many it is to be renewed at its server.
    pub renew: u32,
    /// After how many it is to be renewed at any server.
    pub rebind: u32,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub routers: Vec<IpAddr>,
    /// The router that the attachment's default route leads to, if it carries one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub default_via: Option<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub routes: Vec<RouteSpec>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mtu: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub dns: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub search: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub domain: Option<String>,
}

impl AddressLease {
    /// How many seconds of `length`, counted from when it was obtained, are left at a time.
    /// A clock that went backwards gives no more than it had.
    pub fn remaining_secs_of(&self, length: u32, at: u64) -> u32 {
        if length == INFINITE_LEASE_SECS {
            return INFINITE_LEASE_SECS;
        }
        let passed = at.saturating_sub(self.obtained);
        u32::try_from(u64::from(length).saturating_sub(passed)).unwrap_or(INFINITE_LEASE_SECS - 1)
    }

    pub fn remaining_secs(&self, at: u64) -> u32 {
        self.remaining_secs_of(self.seconds, at)
    }

    pub fn is_expired(&self, at: u64) -> bool {
        self.remaining_secs(at) == 0
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DhcpConfigAndLeases {
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub asks: Vec<LeaseKind>,
    /// Those of them that are only being added: a crash takes them back.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub adding: Vec<LeaseKind>,
    #[serde(skip_serializing_if = "DhcpOptions::is_default", default)]
    pub told: DhcpOptions,
    /// The host name that the container was given, which servers get unless `told` has one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hostname: Option<netpipe_spec::DhcpHostname>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub leases: Vec<AddressLease>,
    /// Whether they are to be there at all times, after a restart too. Without an agent, a process in
    /// the background renews them.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub held: bool,
    /// Whether the check for other users of an address is off, of one that a server gave or that a
    /// repair gives again.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub unprobed: bool,
}

impl DhcpConfigAndLeases {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether `dhcp release` has given them back. A lease that has merely expired stays in the record.
    pub fn is_released(&self) -> bool {
        !self.held && self.leases.iter().all(|one| one.kind == LeaseKind::Slaac)
    }

    /// Whether a server has to be asked from time to time. The kernel follows routers by itself.
    pub fn needs_renewal(&self) -> bool {
        self.asks.iter().any(|kind| *kind != LeaseKind::Slaac) && !self.is_released()
    }

    /// Whether an address is lost unless its lease is renewed.
    pub fn can_expire(&self) -> bool {
        let ends =
            |one: &AddressLease| one.kind != LeaseKind::Slaac && one.seconds != INFINITE_LEASE_SECS;
        self.leases.iter().any(ends)
    }

    /// Whether this address had a lease that has run out, so that the kernel has removed it.
    pub fn is_address_expired(&self, address: &IpNetwork, at: u64) -> bool {
        let mut own = self.leases.iter().filter(|one| one.address == *address);
        own.any(|one| one.kind != LeaseKind::Slaac && one.is_expired(at))
    }

    pub fn requests_ipv4(&self) -> bool {
        self.asks.iter().any(|kind| kind.is_v4())
    }

    pub fn requests_ipv6(&self) -> bool {
        self.asks.iter().any(|kind| !kind.is_v4())
    }

    pub fn addresses(&self) -> impl Iterator<Item = &IpNetwork> {
        self.leases.iter().map(|lease| &lease.address)
    }

    pub fn leases_of_kind(&self, kind: LeaseKind) -> impl Iterator<Item = &AddressLease> {
        self.leases.iter().filter(move |lease| lease.kind == kind)
    }
}

impl AttachmentRecord {
    /// The MTU of the end in the target: a DHCP server may have asked for a smaller one.
    pub fn target_side_mtu(&self) -> u32 {
        let mut asked = self.leasing.leases.iter().filter_map(|lease| lease.mtu);
        asked.next().map_or(self.mtu, |mtu| mtu.min(self.mtu))
    }

    /// Its own addresses with those that were given for a time.
    pub fn static_and_leased_addresses(&self) -> Vec<IpNetwork> {
        let leased = self.leasing.addresses();
        self.addresses.iter().chain(leased).copied().collect()
    }

    /// Whether it is being added to, so that a crash takes back no more than that.
    pub fn is_adding_addresses(&self) -> bool {
        !self.adding.is_empty() || !self.leasing.adding.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{AddressLease, DhcpConfigAndLeases, INFINITE_LEASE_SECS, LeaseKind};

    #[test]
    fn only_leases_of_servers_that_were_not_given_back_are_renewed() {
        let leasing = |kind: &str, has_lease: bool, held: bool| -> DhcpConfigAndLeases {
            let lease = serde_json::json!({
                "kind": kind, "address": "10.0.0.5/24", "client": "", "obtained": 1000,
                "seconds": 60, "renew": 30, "rebind": 52,
            });
            let leases = Vec::from_iter(has_lease.then_some(lease));
            let all = serde_json::json!({ "asks": [kind], "leases": leases, "held": held });
            serde_json::from_value(all).unwrap()
        };
        assert!(leasing("dhcp", true, false).needs_renewal());
        assert!(leasing("dhcp6", false, true).needs_renewal());
        assert!(!leasing("dhcp", false, false).needs_renewal());
        assert!(!leasing("slaac", true, true).needs_renewal());
    }

    #[test]
    fn a_lease_ends_when_its_seconds_are_over() {
        let lease: AddressLease = serde_json::from_value(serde_json::json!({
            "kind": "dhcp", "address": "10.0.0.5/24", "client": "00:01", "obtained": 1000,
            "seconds": 60, "renew": 30, "rebind": 52,
        }))
        .unwrap();
        assert_eq!(lease.kind, LeaseKind::Dhcp);
        assert_eq!(
            (
                lease.remaining_secs(1000),
                lease.remaining_secs(1059),
                lease.remaining_secs(1060)
            ),
            (60, 1, 0)
        );
        // A clock that was put back.
        assert_eq!(lease.remaining_secs(10), 60);
        assert!(lease.is_expired(2000));
        let forever = AddressLease {
            seconds: INFINITE_LEASE_SECS,
            ..lease
        };
        assert!(!forever.is_expired(u64::MAX));
    }
}
