//! What netpipe remembers about addresses that a container got from a DHCP server or a router.
//!
//! The command that obtains a lease exits, and another process, usually the agent, renews it. So the
//! attachment's record keeps the server, the client's identity and the timers. Addresses from router
//! advertisements are recorded as leases too, but the kernel keeps those alive itself.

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
    /// An address derived from the router advertisements on the link (SLAAC).
    Slaac,
}

impl LeaseKind {
    /// Returns the kind's keyword, which is also its ADDRESS argument.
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

    fn is_dhcp_lease_kind(self) -> bool {
        self != Self::Slaac
    }
}

impl std::fmt::Display for LeaseKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// The lease time that means "never expires" (RFC 2131 section 3.3, RFC 8415 section 7.7).
pub const INFINITE_LEASE_SECS: u32 = u32::MAX;

/// One leased address, with the settings that the server or router sent with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressLease {
    pub kind: LeaseKind,
    pub address: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub server: Option<IpAddr>,
    /// The identity that the client presents to the server: the client ID or the DUID, in hex
    /// octets.
    pub client: String,
    /// The ID of the identity association (IAID) at a DHCPv6 server.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub iaid: Option<u32>,
    /// The DUID of the DHCPv6 server.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub server_id: Option<String>,
    /// When the lease was obtained or last renewed, in seconds since 1970.
    pub obtained: u64,
    /// How many seconds after `obtained` the lease expires.
    pub seconds: u32,
    /// For IPv6, how many seconds after `obtained` the address stays preferred.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub preferred: Option<u32>,
    /// How many seconds after `obtained` the lease is to be renewed with its server (T1).
    pub renew: u32,
    /// How many seconds after `obtained` the lease is to be renewed with any server (T2).
    pub rebind: u32,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub routers: Vec<IpAddr>,
    /// The router that the attachment's default route points to, if the lease added a default
    /// route.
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
    /// Returns how many of `length` seconds, counted from `obtained`, remain at the time `now`
    /// (seconds since 1970). If the clock has gone backwards, the result is still at most `length`.
    pub fn remaining_secs_of_lifetime(&self, length: u32, now: u64) -> u32 {
        if length == INFINITE_LEASE_SECS {
            return INFINITE_LEASE_SECS;
        }

        let elapsed = now.saturating_sub(self.obtained);
        let remaining = u64::from(length).saturating_sub(elapsed);
        // `remaining` is at most `length`, so it always fits. The fallback is the longest finite time.
        u32::try_from(remaining).unwrap_or(INFINITE_LEASE_SECS - 1)
    }

    pub fn remaining_secs(&self, now: u64) -> u32 {
        self.remaining_secs_of_lifetime(self.seconds, now)
    }

    pub fn is_expired(&self, now: u64) -> bool {
        self.remaining_secs(now) == 0
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentDhcpRecord {
    #[serde(rename = "asks", skip_serializing_if = "Vec::is_empty", default)]
    pub requested_kinds: Vec<LeaseKind>,
    /// The kinds of lease that are still being added. Crash recovery removes them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub adding: Vec<LeaseKind>,
    #[serde(rename = "told", skip_serializing_if = "DhcpOptions::is_default", default)]
    pub options: DhcpOptions,
    /// The container's host name, which is sent to servers unless `options` has a host name.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub hostname: Option<netpipe_spec::DhcpHostname>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub leases: Vec<AddressLease>,
    /// Whether a background process must renew the leases if no agent runs, also after the
    /// container restarts.
    #[serde(rename = "held", skip_serializing_if = "std::ops::Not::not", default)]
    pub keep_renewed: bool,
    /// Whether to skip probing for other users of an address that a server assigns or that a repair
    /// restores.
    #[serde(rename = "unprobed", skip_serializing_if = "std::ops::Not::not", default)]
    pub no_probe: bool,
}

impl AttachmentDhcpRecord {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the record has no DHCP lease and `keep_renewed` is off, as after
    /// `netpipe dhcp release`.
    ///
    /// A lease that has merely expired stays in the record, and so does not count as released.
    pub fn is_released(&self) -> bool {
        let has_dhcp_lease = self.leases.iter().any(|lease| lease.kind.is_dhcp_lease_kind());
        !self.keep_renewed && !has_dhcp_lease
    }

    /// Returns whether a DHCP server must be contacted periodically. SLAAC needs no renewal,
    /// because the kernel follows router advertisements itself.
    pub fn needs_periodic_dhcp_renewal(&self) -> bool {
        let requests_dhcp = self.requested_kinds.iter().any(|kind| kind.is_dhcp_lease_kind());
        requests_dhcp && !self.is_released()
    }

    /// Returns whether any address would be lost if its lease were not renewed.
    pub fn has_finite_dhcp_lease(&self) -> bool {
        self.leases
            .iter()
            .any(|lease| lease.kind.is_dhcp_lease_kind() && lease.seconds != INFINITE_LEASE_SECS)
    }

    /// Returns whether the DHCP lease of `address` has expired, in which case the kernel has
    /// removed the address.
    pub fn is_address_expired(&self, address: &IpNetwork, now: u64) -> bool {
        self.leases
            .iter()
            .filter(|lease| lease.address == *address)
            .any(|lease| lease.kind.is_dhcp_lease_kind() && lease.is_expired(now))
    }

    pub fn requests_ipv4(&self) -> bool {
        self.requested_kinds.iter().any(|kind| kind.is_v4())
    }

    pub fn requests_ipv6(&self) -> bool {
        self.requested_kinds.iter().any(|kind| !kind.is_v4())
    }

    pub fn addresses(&self) -> impl Iterator<Item = &IpNetwork> {
        self.leases.iter().map(|lease| &lease.address)
    }

    pub fn leases_of_kind(&self, kind: LeaseKind) -> impl Iterator<Item = &AddressLease> {
        self.leases.iter().filter(move |lease| lease.kind == kind)
    }
}

impl AttachmentRecord {
    /// Returns the MTU of the interface in the target, which a DHCP server may have lowered.
    pub fn interface_mtu_capped_by_dhcp(&self) -> u32 {
        let leased_mtu = self.leasing.leases.iter().find_map(|lease| lease.mtu);
        leased_mtu.map_or(self.mtu, |mtu| mtu.min(self.mtu))
    }

    pub fn static_and_leased_addresses(&self) -> Vec<IpNetwork> {
        let leased = self.leasing.addresses();
        self.addresses.iter().chain(leased).copied().collect()
    }

    /// Returns whether addresses or leases are being added to an existing attachment. Crash
    /// recovery then rolls back only those additions.
    pub fn is_adding_addresses(&self) -> bool {
        !self.adding.is_empty() || !self.leasing.adding.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{AddressLease, AttachmentDhcpRecord, INFINITE_LEASE_SECS, LeaseKind};

    #[test]
    fn only_unreleased_dhcp_leases_need_renewal() {
        let leasing = |kind: &str, has_lease: bool, keep_renewed: bool| -> AttachmentDhcpRecord {
            let lease = serde_json::json!({
                "kind": kind, "address": "10.0.0.5/24", "client": "", "obtained": 1000,
                "seconds": 60, "renew": 30, "rebind": 52,
            });
            let leases = Vec::from_iter(has_lease.then_some(lease));
            let json =
                serde_json::json!({ "asks": [kind], "leases": leases, "held": keep_renewed });
            serde_json::from_value(json).unwrap()
        };

        assert!(leasing("dhcp", true, false).needs_periodic_dhcp_renewal());
        assert!(leasing("dhcp6", false, true).needs_periodic_dhcp_renewal());
        assert!(!leasing("dhcp", false, false).needs_periodic_dhcp_renewal());
        assert!(!leasing("slaac", true, true).needs_periodic_dhcp_renewal());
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
            (lease.remaining_secs(1000), lease.remaining_secs(1059), lease.remaining_secs(1060)),
            (60, 1, 0)
        );

        // A clock that was set back does not extend the lease.
        assert_eq!(lease.remaining_secs(10), 60);
        assert!(lease.is_expired(2000));

        let forever = AddressLease { seconds: INFINITE_LEASE_SECS, ..lease };
        assert!(!forever.is_expired(u64::MAX));
    }
}
