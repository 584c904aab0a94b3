//! Tests the nf_tables features that tenants and NAT need, and that a kernel may be built without.
//!
//! If the kernel lacks a module for one rule, it rejects the whole table without saying which part
//! was missing. So each feature has a test table with a single rule.

use super::accept_rule::IpFamily;
use super::nft_expr::{ConnlimitGrouping, NftExpr, PacketSide, SetKeyField};
use super::set::{NftDataType, NftSet};
use super::table::{NfHook, NftChain, NftFamily, NftTable};
use crate::netlink::KernelResult;

/// A part of nf_tables that a kernel may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NftFeature {
    /// nf_tables itself, with the `inet` family.
    Tables,
    /// Matching a connection's state.
    Conntrack,
    /// Route lookups in rules, for the reverse path check.
    FibLookup,
    Dnat,
    Masquerade,
    /// Limiting the number of open connections.
    ConnLimit,
    /// Limiting how often a rule matches.
    RateLimit,
    /// Changing header fields, such as the TTL.
    PayloadRewrite,
    /// The `arp` table family.
    Arp,
    /// The `bridge` table family.
    Bridge,
}

/// The one rule that tests a feature, and the kind of chain and table that it needs.
struct TestRule {
    expression: NftExpr,
    family: NftFamily,
    hook: NfHook,
    is_nat: bool,
}

impl TestRule {
    fn filter(family: NftFamily, hook: NfHook, expression: NftExpr) -> Self {
        Self { expression, family, hook, is_nat: false }
    }

    fn new_inet_input_test_rule(expression: NftExpr) -> Self {
        Self::filter(NftFamily::Inet, NfHook::Input, expression)
    }

    fn nat(hook: NfHook, expression: NftExpr) -> Self {
        Self { expression, family: NftFamily::Inet, hook, is_nat: true }
    }
}

// The sets of every test table. `Dnat` uses the first, and `ConnLimit` the second.
const PORT_MAP: &str = "ports";
const CONNECTION_GROUPS: &str = "groups";

impl NftFeature {
    /// The features that netpipe requires. All the others depend on the first, `Tables`.
    pub const REQUIRED: [Self; 5] =
        [Self::Tables, Self::Conntrack, Self::FibLookup, Self::Dnat, Self::Masquerade];

    /// The optional nftables features. Each is paired with the message that tells the user what
    /// stops working if the kernel lacks it. "A route by a container" is one whose gateway is a
    /// container.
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
        // Each feature has its own table, because replacing one makes the kernel wait.
        let (_, name) = self.module_and_kconfig();
        let test = self.build_minimal_rule_using_feature();
        let priority = 0;
        let rule = vec![test.expression];
        let chain = NftChain {
            is_nat: test.is_nat,
            ..NftChain::new_filter_base_chain(name, test.hook, priority, vec![rule])
        };

        let address_and_port = [NftDataType::Address(IpFamily::V4), NftDataType::Port];
        let no_mark = String::new();
        let table = NftTable {
            family: test.family,
            sets: vec![
                NftSet::new(PORT_MAP, &[NftDataType::Port], &address_and_port),
                NftSet::new_rule_filled_meter_set(CONNECTION_GROUPS, NftDataType::Number),
            ],
            ..NftTable::new(name, no_mark, vec![chain])
        };
        table.write_requiring_all_features()
    }

    /// Returns the simplest rule that needs this feature. The numbers in the rules are arbitrary,
    /// because no packet ever passes them.
    fn build_minimal_rule_using_feature(self) -> TestRule {
        match self {
            Self::Tables => TestRule::new_inet_input_test_rule(NftExpr::Accept),
            Self::Conntrack => TestRule::new_inet_input_test_rule(NftExpr::Established),
            Self::FibLookup => {
                TestRule::filter(NftFamily::Inet, NfHook::Prerouting, NftExpr::FailsReversePath)
            }
            Self::Dnat => {
                let key = vec![SetKeyField::Port(PacketSide::Destination)];
                TestRule::nat(
                    NfHook::Prerouting,
                    NftExpr::DnatMap(IpFamily::V4, PORT_MAP.into(), key),
                )
            }
            Self::Masquerade => TestRule::nat(NfHook::Postrouting, NftExpr::Masquerade),
            Self::ConnLimit => {
                let one_group = ConnlimitGrouping::RoundRobin(1);
                let limit = 1;
                TestRule::new_inet_input_test_rule(NftExpr::OverConnLimit(
                    CONNECTION_GROUPS.into(),
                    one_group,
                    limit,
                ))
            }
            Self::RateLimit => TestRule::new_inet_input_test_rule(NftExpr::OverRateLimit {
                per_minute: 1,
                burst: 1,
            }),
            Self::PayloadRewrite => {
                let ttl = 1;
                TestRule::new_inet_input_test_rule(NftExpr::SetHops(IpFamily::V4, ttl))
            }
            // For these two, the table's family is what is being tested, so any rule will do.
            Self::Arp => TestRule::filter(NftFamily::Arp, NfHook::Input, NftExpr::Accept),
            Self::Bridge => TestRule::filter(NftFamily::Bridge, NfHook::Input, NftExpr::Accept),
        }
    }
}
