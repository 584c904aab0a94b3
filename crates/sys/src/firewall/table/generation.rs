//! Lets a connection that a large table has allowed skip the table, until a patch could forbid it.
//!
//! The base chain gives an allowed connection the table's generation as its mark. Each patch that could forbid a
//! connection rewrites that chain with a new generation, in the same batch, so no caller can forget it. The number is
//! in the rules and not in a set: a packet passes the rules of one moment, but may meet the elements of a later one.

use super::{NftRule, NftTable, Patch, Pieces, SeenTable};
use crate::firewall::expr::stored_comment;
use crate::firewall::nfsock::Nfnetlink;
use crate::firewall::set::Value;
use crate::firewall::term::Connection::{Answered, HasBits, HasMark, SetMark};
use crate::firewall::term::Term;
use crate::firewall::uapi::NFTA_RULE_USERDATA;
use crate::netlink::KernelResult;

/// Set in each generation, whose number has the lower bits. Alone, it stands for any generation in the wanted rules.
const GENERATION: u32 = 1 << 27;
/// A mark with one of these bits has another use. Its connection keeps it, and is judged at each packet.
const OTHER_USES: u32 = 0xf000_0000;

/// The rules of the base chain, which belong in the table's layout. The chain `judge` returns for a connection that
/// is allowed for all its packets that match `only`. It gives a verdict to any other packet.
pub fn remembering(judge: &'static str, only: Term) -> Vec<NftRule> {
    // A connection that a helper has expected starts with the mark of the connection that announced it.
    let [is_allowed, is_answered, is_taken, allow] = [
        HasMark(GENERATION),
        Answered,
        HasBits(OTHER_USES),
        SetMark(GENERATION),
    ]
    .map(Term::Connection);
    let rules = [
        (
            "allowed since the last change",
            vec![is_allowed, is_answered, only, Term::Accept],
        ),
        ("all others", vec![Term::Jump(judge)]),
        ("its mark has another use", vec![is_taken, Term::Accept]),
        ("allowed until the next change", vec![allow]),
    ];
    rules.map(|(why, terms)| NftRule { why, terms }).into()
}

impl Patch {
    /// Changes nothing but the generation, so that each connection is judged again.
    pub fn new_generation(layout: NftTable) -> Self {
        Self::between(layout, &SeenTable::default(), Pieces::default())
    }

    /// A new key in a set must only ever allow more. Sets of ranges may forbid, and are emptied by each change.
    fn may_forbid(&self) -> bool {
        let mut values = self.edit.new.iter().flat_map(|it| &it.value);
        self.is_empty()
            || self.deletes()
            || !self.written.is_empty()
            || values.any(|it| matches!(it, Value::Verdict(_)))
    }

    /// The same patch with the next generation, if it needs one.
    pub(super) fn in_next_generation(&self, nf: &mut Nfnetlink) -> KernelResult<Option<Self>> {
        let base = self.table.chains.iter().find(|it| !it.rules.is_empty());
        let Some(base) = base.filter(|_| self.may_forbid()) else {
            return Ok(None);
        };
        let mut patch = self.clone();
        if !self.written.iter().any(|(name, _)| name == base.name) {
            // The table of an earlier release skips nothing, and lacks the chain that these rules jump to.
            if !self.table.has_rule(nf, base.name, &base.rules[0])? {
                return Ok(None);
            }
            patch.flushed.insert(base.name.into());
            patch.written.push((base.name.into(), base.rules.clone()));
        }
        // The kernel counts all batches for as long as the namespace and its connections exist, unlike the table.
        patch.generation = GENERATION | (nf.generation()? % GENERATION);
        Ok(Some(patch))
    }

    /// A term as the kernel gets it.
    pub(super) fn with_generation(&self, term: &Term) -> Term {
        match term {
            Term::Connection(HasMark(GENERATION)) => Term::Connection(HasMark(self.generation)),
            Term::Connection(SetMark(GENERATION)) => Term::Connection(SetMark(self.generation)),
            other => other.clone(),
        }
    }
}

impl NftTable {
    fn has_rule(&self, nf: &mut Nfnetlink, chain: &str, rule: &NftRule) -> KernelResult<bool> {
        let wanted = self.comments(chain, std::slice::from_ref(rule));
        let found = nf.table(self.layer as u8, self.name).rules(chain, &|it| {
            let comment = it.find(NFTA_RULE_USERDATA).and_then(stored_comment);
            (comment? == wanted[0]).then_some(())
        });
        Ok(!found?.is_empty())
    }
}
