//! A table of nf_tables that is netpipe's alone, and lasts as long as its socket.
//!
//! With `NFT_TABLE_F_OWNER` (Linux 5.12), nobody else can change the table, `flush ruleset` skips it, and
//! the kernel removes it when the process ends, also by SIGKILL.
//!
//! The kernel refuses a whole ruleset that names such a table, and `nft list ruleset` lists it. So the
//! table's name ends with a space, which nft prints and does not read back. A saved ruleset then makes
//! another table, which belongs to that nft and ends with it.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use super::nfsock::Nfnetlink;
use super::set::{Element, Set};
use super::table::{At, Changes, Layer};
use super::term::Term;
use crate::netlink::{KernelResult, Request};

/// The start of the names of netpipe's tables. They stop only what netpipe wants stopped, so nobody has
/// to look into them.
pub(super) const PREFIX: &str = "netpipe-";

/// A base chain that accepts what its rules leave.
pub struct OwnChain {
    pub name: &'static str,
    pub hook: At,
    pub priority: i32,
    pub is_nat: bool,
    pub rules: Vec<Vec<Term>>,
}

/// A table of the family `inet`, in the network namespace of the thread that made it.
pub struct OwnTable {
    nf: Nfnetlink,
    name: String,
}

impl OwnTable {
    /// Makes the table `netpipe-PURPOSE` with empty sets, as a whole or not at all.
    pub fn create(purpose: &str, sets: &[Set], chains: &[OwnChain]) -> KernelResult<Self> {
        let mut table = Self {
            nf: Nfnetlink::open()?,
            name: format!("{PREFIX}{purpose} "),
        };
        let changes = Changes(Layer::Inet, &table.name);
        let mut batch = vec![changes.new_owned_table()];
        batch.extend(changes.new_sets(sets));
        for chain in chains {
            let hook = Some((chain.hook, chain.priority));
            batch.push(changes.new_chain(chain.name, hook, chain.is_nat));
            let rules = chain.rules.iter();
            batch.extend(rules.map(|terms| changes.new_rule(chain.name, terms, None)));
        }
        table.commit(batch)?;
        Ok(table)
    }

    /// Replaces the elements of these sets in one batch.
    pub fn fill(&mut self, sets: &[Set], elements: &[Element]) -> KernelResult<()> {
        let changes = Changes(Layer::Inet, &self.name);
        let mut batch = Vec::from_iter(sets.iter().map(|set| changes.flush_set(&set.name)));
        batch.extend(changes.new_elements(elements));
        self.commit(batch)
    }

    /// Others' changes do not matter to this table, and generation 0 stands for any.
    fn commit(&mut self, batch: Vec<Request>) -> KernelResult<()> {
        self.nf.batch(0, batch.into_iter())
    }
}
