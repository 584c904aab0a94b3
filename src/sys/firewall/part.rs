//! The parts of nf_tables that tenants and NAT need, and that a kernel may be built without.

use std::collections::BTreeSet;

use super::lasting::{self, LastingChain, LastingRule, LastingTable};
use super::rule::Family;
use super::set::{Set, Type};
use super::table::At;
use super::term::{End, Field, Term};
use crate::sys::netlink::KernelResult;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Tables,
    Tracking,
    Routes,
    Ports,
    Masquerade,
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

    /// Its module, and its option in the kernel's configuration.
    pub fn module(self) -> (&'static str, &'static str) {
        match self {
            Self::Tables => ("nf_tables", "CONFIG_NF_TABLES_INET"),
            Self::Tracking => ("nft_ct", "CONFIG_NFT_CT"),
            Self::Routes => ("nft_fib_inet", "CONFIG_NFT_FIB_INET"),
            Self::Ports => ("nft_nat", "CONFIG_NFT_NAT"),
            Self::Masquerade => ("nft_masq", "CONFIG_NFT_MASQ"),
        }
    }

    /// Writes a table that uses it and leaves that there, so the calling thread has to be in a scratch
    /// namespace.
    pub fn attempt(self) -> KernelResult<()> {
        let value = [Type::Address(Family::V4), Type::Port];
        let map = Set::new("ports", &[Type::Port], &value);
        let key = vec![Field::Port(End::Destination)];
        let dnat = Term::DnatMap(Family::V4, map.name.clone(), key);
        let (at, is_nat, term) = match self {
            Self::Tables => (At::Input, false, Term::Accept),
            Self::Tracking => (At::Input, false, Term::Established),
            Self::Routes => (At::Prerouting, false, Term::WrongWay),
            Self::Ports => (At::Prerouting, true, dnat),
            Self::Masquerade => (At::Postrouting, true, Term::Masquerade),
        };
        let (name, _) = self.module();
        let chain = LastingChain {
            name,
            hook: Some((at, 0)),
            is_nat,
            rules: vec![LastingRule {
                why: name,
                terms: vec![term],
            }],
        };
        let table = LastingTable {
            name,
            owner: String::new(),
            chains: vec![chain],
            sets: vec![map],
            elements: BTreeSet::new(),
        };
        lasting::write(&table)
    }
}
