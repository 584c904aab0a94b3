//! The parts of nf_tables that tenants and NAT need, and that a kernel may be built without.

use super::rule::Family;
use super::set::{Set, Type};
use super::table::{At, Layer, NftChain, NftTable};
use super::term::{End, Field, Group, Term};
use crate::netlink::KernelResult;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Tables,
    Tracking,
    Routes,
    Ports,
    Masquerade,
    Connections,
    Rate,
    Rewriting,
    Arp,
    Bridge,
}

impl Part {
    /// All others need the first.
    pub const ALL: [Self; 5] = [
        Self::Tables,
        Self::Tracking,
        Self::Routes,
        Self::Ports,
        Self::Masquerade,
    ];

    /// The parts without which tenants still work, each with what is lost then.
    pub const OPTIONAL: [(Self, &'static str); 5] = [
        (Self::Connections, "connections are not limited"),
        (Self::Rate, "a tenant's connections are not limited"),
        (
            Self::Rewriting,
            "tenants reach no published ports of other hosts, and a route by a container may be bypassed",
        ),
        (Self::Arp, "a route by a container may be bypassed"),
        (
            Self::Bridge,
            "only the host's table keeps unknown hosts out of a fabric's networks of layer 2",
        ),
    ];

    /// Its module, and its option in the kernel's configuration.
    pub fn module(self) -> (&'static str, &'static str) {
        match self {
            Self::Tables => ("nf_tables", "CONFIG_NF_TABLES_INET"),
            Self::Tracking => ("nft_ct", "CONFIG_NFT_CT"),
            Self::Routes => ("nft_fib_inet", "CONFIG_NFT_FIB_INET"),
            Self::Ports => ("nft_nat", "CONFIG_NFT_NAT"),
            Self::Masquerade => ("nft_masq", "CONFIG_NFT_MASQ"),
            Self::Connections => ("nft_connlimit", "CONFIG_NFT_CONNLIMIT"),
            Self::Rate => ("nft_limit", "CONFIG_NFT_LIMIT"),
            Self::Rewriting => ("nf_tables", "CONFIG_NF_TABLES"),
            Self::Arp => ("nf_tables", "CONFIG_NF_TABLES_ARP"),
            Self::Bridge => ("nf_tables", "CONFIG_NF_TABLES_BRIDGE"),
        }
    }

    /// Writes a table that uses this part. The table stays, so the calling thread has to be in a scratch
    /// namespace.
    pub fn attempt(self) -> KernelResult<()> {
        let value = [Type::Address(Family::V4), Type::Port];
        let map = Set::new("ports", &[Type::Port], &value);
        let key = vec![Field::Port(End::Destination)];
        let dnat = Term::DnatMap(Family::V4, map.name.clone(), key);
        let groups = Set::dynamic("groups", Type::Number);
        let too_many = Term::TooMany(groups.name.clone(), Group::InTurn(1), 1);
        let (per_minute, burst) = (1, 1);
        let (at, is_nat, term) = match self {
            Self::Tables | Self::Arp | Self::Bridge => (At::Input, false, Term::Accept),
            Self::Connections => (At::Input, false, too_many),
            Self::Rate => (At::Input, false, Term::TooFast { per_minute, burst }),
            Self::Rewriting => (At::Input, false, Term::SetHops(Family::V4, 1)),
            Self::Tracking => (At::Input, false, Term::Established),
            Self::Routes => (At::Prerouting, false, Term::WrongWay),
            Self::Ports => (At::Prerouting, true, dnat),
            Self::Masquerade => (At::Postrouting, true, Term::Masquerade),
        };
        let (name, _) = self.module();
        let chain = NftChain {
            is_nat,
            ..NftChain::base(name, at, 0, vec![vec![term]])
        };
        let table = NftTable {
            layer: match self {
                Self::Arp => Layer::Arp,
                Self::Bridge => Layer::Bridge,
                _ => Layer::Inet,
            },
            sets: vec![map, groups],
            ..NftTable::new(name, String::new(), vec![chain])
        };
        table.write_strictly()
    }
}
