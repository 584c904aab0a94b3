//! Tests the nf_tables features that tenants and NAT need, and that a kernel may be built without.

use super::accept_rule::IpFamily;
use super::nft_expr::{ConnlimitGrouping, NftExpr, PacketSide, SetKeyField};
use super::set::{NftDataType, NftSet};
use super::table::{NfHook, NftChain, NftFamily, NftTable};
use crate::netlink::KernelResult;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NftFeature {
    Tables,
    Conntrack,
    FibLookup,
    Dnat,
    Masquerade,
    ConnLimit,
    RateLimit,
    PayloadRewrite,
    Arp,
    Bridge,
}

impl NftFeature {
    /// The features that netpipe requires. All the others depend on the first, `Tables`.
    pub const REQUIRED: [Self; 5] = [
        Self::Tables,
        Self::Conntrack,
        Self::FibLookup,
        Self::Dnat,
        Self::Masquerade,
    ];

    /// The optional nftables features. Each is paired with a description of what stops working if
    /// the kernel lacks it.
    pub const OPTIONAL: [(Self, &'static str); 5] = [
        (Self::ConnLimit, "connections are not limited"),
        (Self::RateLimit, "a tenant's connections are not limited"),
        (
            Self::PayloadRewrite,
            "tenants reach no published ports of other hosts, and a route by a container may be \
             bypassed",
        ),
        (Self::Arp, "a route by a container may be bypassed"),
        (
            Self::Bridge,
            "only the host's table keeps unknown hosts out of a fabric's networks of layer 2",
        ),
    ];

    /// Returns the feature's kernel module and kernel configuration option.
    pub fn module_and_kconfig(self) -> (&'static str, &'static str) {
        match self {
            Self::Tables => ("nf_tables", "CONFIG_NF_TABLES_INET"),
            Self::Conntrack => ("nft_ct", "CONFIG_NFT_CT"),
            Self::FibLookup => ("nft_fib_inet", "CONFIG_NFT_FIB_INET"),
            Self::Dnat => ("nft_nat", "CONFIG_NFT_NAT"),
            Self::Masquerade => ("nft_masq", "CONFIG_NFT_MASQ"),
            Self::ConnLimit => ("nft_connlimit", "CONFIG_NFT_CONNLIMIT"),
            Self::RateLimit => ("nft_limit", "CONFIG_NFT_LIMIT"),
            Self::PayloadRewrite => ("nf_tables", "CONFIG_NF_TABLES"),
            Self::Arp => ("nf_tables", "CONFIG_NF_TABLES_ARP"),
            Self::Bridge => ("nf_tables", "CONFIG_NF_TABLES_BRIDGE"),
        }
    }

    /// Creates a table that uses this feature. The table is not deleted, so the calling thread must
    /// be in a scratch namespace.
    pub fn create_test_table(self) -> KernelResult<()> {
        let value = [NftDataType::Address(IpFamily::V4), NftDataType::Port];
        let map = NftSet::new("ports", &[NftDataType::Port], &value);
        let key = vec![SetKeyField::Port(PacketSide::Destination)];
        let dnat = NftExpr::DnatMap(IpFamily::V4, map.name.clone(), key);
        let groups = NftSet::new_dynamic("groups", NftDataType::Number);
        let too_many =
            NftExpr::OverConnLimit(groups.name.clone(), ConnlimitGrouping::RoundRobin(1), 1);
        let per_minute = 1;
        let burst = 1;

        let expression = match self {
            Self::Tables | Self::Arp | Self::Bridge => NftExpr::Accept,
            Self::ConnLimit => too_many,
            Self::RateLimit => NftExpr::OverRateLimit { per_minute, burst },
            Self::PayloadRewrite => NftExpr::SetHops(IpFamily::V4, 1),
            Self::Conntrack => NftExpr::Established,
            Self::FibLookup => NftExpr::FailsReversePath,
            Self::Dnat => dnat,
            Self::Masquerade => NftExpr::Masquerade,
        };
        let hook = match self {
            Self::FibLookup | Self::Dnat => NfHook::Prerouting,
            Self::Masquerade => NfHook::Postrouting,
            _ => NfHook::Input,
        };
        let is_nat = matches!(self, Self::Dnat | Self::Masquerade);

        let (name, _) = self.module_and_kconfig();
        let chain = NftChain {
            is_nat,
            ..NftChain::new_base(name, hook, 0, vec![vec![expression]])
        };
        let table = NftTable {
            family: match self {
                Self::Arp => NftFamily::Arp,
                Self::Bridge => NftFamily::Bridge,
                _ => NftFamily::Inet,
            },
            sets: vec![map, groups],
            ..NftTable::new(name, String::new(), vec![chain])
        };
        table.write_requiring_all_features()
    }
}
