//! Writes the tables that outlast the process. Each change is one batch, so no packet finds a table missing or half
//! written.

use std::collections::BTreeSet;

use netlink_packet_core::NLM_F_CREATE;

use super::batch::TableBatch;
use super::compare::Patch;
use super::read::OpenTable;
use super::{At, Layer, NftChain, NftRule, NftTable};
use crate::firewall::nfsock::{Nfnetlink, is_unsupported};
use crate::firewall::set::{Edit, Set};
use crate::firewall::term::Term;
use crate::firewall::uapi::NFT_MSG_NEWOBJ;
use crate::netlink::KernelResult;

/// Tells whether a term needs a certain feature of the kernel.
type NeedsFeature = fn(&Term) -> bool;

/// The features that a kernel may lack.
const OPTIONAL: [NeedsFeature; 4] = [
    Term::counts_connections,
    Term::rewrites,
    |term| term.helper().is_some(),
    Term::rejects,
];

/// Whether an error may mean that the kernel lacks a feature. It refuses rewrites with `EPERM`.
fn may_be_lack(errno: i32, rewrites: bool) -> bool {
    matches!(errno, libc::ENOENT | libc::EOPNOTSUPP) || errno == libc::EPERM && rewrites
}

impl Patch {
    /// Applies the patch. The agent hears of it only if it is anew.
    ///
    /// Some kernels cannot count connections, rewrite headers, assign helpers or reject. A rule that needs such a
    /// feature then only counts packets, and keeps its comment so that it compares as equal. So a table must not
    /// depend on such a rule to stop a packet.
    pub fn apply(&self) -> KernelResult<()> {
        let Err(error) = self.apply_without(&[]) else {
            return Ok(());
        };
        let is_used = |needs: &NeedsFeature| self.rules().flat_map(|it| &it.terms).any(needs);
        let used = Vec::from_iter(OPTIONAL.into_iter().filter(is_used));
        // Each bit of `choice` leaves out one feature.
        let works_without = |choice: u8| {
            let chosen = (0..used.len()).filter(|bit| choice >> bit & 1 == 1);
            let lacking = Vec::from_iter(chosen.map(|bit| used[bit]));
            self.apply_without(&lacking).is_ok()
        };
        let works = may_be_lack(
            error.errno,
            !self.table.is_patched || is_used(&(Term::rewrites as NeedsFeature)),
        ) && (1..1 << used.len()).any(works_without);
        works.then_some(()).ok_or(error)
    }

    fn rules(&self) -> impl Iterator<Item = &NftRule> {
        self.written.iter().flat_map(|(_, rules)| rules)
    }

    fn apply_without(&self, lacking: &[NeedsFeature]) -> KernelResult<()> {
        let mut nf = Nfnetlink::open_as(!self.is_anew)?;
        let next = self.in_next_generation(&mut nf)?;
        let patch = next.as_ref().unwrap_or(self);
        if patch.is_empty() && !patch.is_anew {
            return Ok(());
        }
        patch.send(nf, lacking)
    }

    fn send(&self, mut nf: Nfnetlink, lacking: &[NeedsFeature]) -> KernelResult<()> {
        let is_idle = |rule: &NftRule| lacking.iter().any(|needs| rule.terms.iter().any(needs));
        let table = &self.table;
        let mut batch = TableBatch::new(table.layer, table.name);
        if self.is_anew {
            // After a deletion, closing the socket takes some 15 ms.
            let mut reader = nf.table(table.layer as u8, table.name);
            if reader.head(&|_| Some(()))?.is_some() {
                batch.delete_table();
            }
            batch.new_table(Some(&table.owner));
            let active = self.rules().filter(|rule| !is_idle(rule));
            let terms = Vec::from_iter(active.flat_map(|rule| &rule.terms));
            for helper in BTreeSet::from_iter(terms.iter().filter_map(|term| term.helper())) {
                batch.push(NFT_MSG_NEWOBJ, NLM_F_CREATE, |it| helper.write_object(it));
            }
            // The kernel refuses a dynamic set without the rule that fills it.
            let is_needed = |set: &&Set| {
                let fills = |term: &&Term| matches!(term, Term::TooMany(it, ..) if *it == set.name);
                !set.is_dynamic || terms.iter().any(fills)
            };
            batch.new_sets(table.sets.iter().filter(is_needed));
        }
        self.flushed.iter().for_each(|name| batch.flush_chain(name));
        self.refilled.iter().for_each(|name| batch.flush_set(name));
        batch.delete_elements(&self.edit.gone);
        for (name, _) in &self.written {
            if !self.flushed.contains(name) {
                batch.new_chain(name, table.chain(name), None);
            }
        }
        for (name, rules) in &self.written {
            for (rule, comment) in rules.iter().zip(table.comments(name, rules)) {
                let terms = match is_idle(rule) {
                    true => vec![Term::Count],
                    false => Vec::from_iter(rule.terms.iter().map(|it| self.with_generation(it))),
                };
                batch.new_rule(name, &terms, Some(&comment));
            }
        }
        // An element's verdict may name a chain, so elements come after the new chains and before the deleted ones.
        batch.new_elements(&self.edit.new, None);
        self.deleted.iter().for_each(|it| batch.delete_chain(it));
        let done = batch.commit(&mut nf);
        if self.deletes() {
            nf.close_later();
        }
        done
    }
}

impl NftTable {
    /// Creates or replaces the table, as [`Patch::apply`] does.
    pub fn write(&self) -> KernelResult<()> {
        Patch::whole(self.clone()).apply()
    }

    /// The same, but fails if the kernel lacks a feature that a rule needs.
    pub(in crate::firewall) fn write_strictly(self) -> KernelResult<()> {
        Patch::whole(self).apply_without(&[])
    }

    /// Deletes a table of the family `inet`. Returns whether it existed.
    pub fn delete(name: &'static str) -> KernelResult<bool> {
        Self::delete_in(Layer::Inet, name)
    }

    pub fn delete_in(layer: Layer, name: &'static str) -> KernelResult<bool> {
        let Some(mut table) = OpenTable::open_in(layer, name, false)? else {
            return Ok(false);
        };
        let mut batch = TableBatch::new(layer, name);
        batch.delete_table();
        batch.commit(&mut table.nf).map(|()| true)
    }
}

impl Edit {
    /// Changes a table of the family `inet`. If an element to delete is missing, the error is ENOENT and nothing
    /// changes. With `is_quiet`, the agent does not hear of the change.
    pub fn apply(&self, table: &str, is_quiet: bool) -> KernelResult<()> {
        self.apply_in(Layer::Inet, table, is_quiet)
    }

    pub fn apply_in(&self, layer: Layer, table: &str, is_quiet: bool) -> KernelResult<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let mut batch = TableBatch::new(layer, table);
        batch.delete_elements(&self.gone);
        batch.new_elements(&self.new, None);
        batch.commit(&mut Nfnetlink::open_as(is_quiet)?)
    }
}

impl Layer {
    /// Whether the kernel has tables of this family. The answer takes some 15 ms.
    pub fn is_supported(self) -> bool {
        self.has_terms(&[])
    }

    /// The same, for a table with a rule of these terms.
    pub fn has_terms(self, terms: &[Term]) -> bool {
        let chain = NftChain::base("trial", At::Output, 0, Vec::new());
        let mut trial = TableBatch::new(self, "netpipe-trial");
        trial.new_table(Some(""));
        trial.new_chain(chain.name, Some(&chain), None);
        if !terms.is_empty() {
            trial.new_rule(chain.name, terms, None);
        }
        let outcome = Nfnetlink::open().and_then(|mut nf| nf.rehearse(trial.requests.into_iter()));
        !outcome.is_err_and(|error| error.errno == libc::ENOENT || is_unsupported(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::may_be_lack;

    #[test]
    fn only_a_rewrite_is_left_out_because_it_is_forbidden() {
        let of = |errno| [false, true].map(|rewrites| may_be_lack(errno, rewrites));
        assert_eq!(of(libc::EPERM), [false, true]);
        assert_eq!(of(libc::ENOENT), [true, true]);
        assert_eq!(of(libc::ENOMEM), [false, false]);
    }
}
