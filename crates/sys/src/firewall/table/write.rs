//! Writes the tables that outlast the process. Each change is one batch, so no packet finds a table missing or half
//! written.

use std::collections::BTreeSet;

use netlink_packet_core::NLM_F_CREATE;

use super::batch::TableBatch;
use super::compare::NftTablePatch;
use super::read::OpenNftTable;
use super::{NfHook, NftChain, NftFamily, NftRule, NftTable};
use crate::firewall::nfnetlink::{NfnetlinkSocket, is_nftables_unsupported};
use crate::firewall::nft_expr::NftExpr;
use crate::firewall::set::{NftSet, SetElementChanges};
use crate::firewall::uapi::NFT_MSG_NEWOBJ;
use crate::netlink::KernelResult;

/// Tells whether a term needs a certain feature of the kernel.
type NeedsFeatureFn = fn(&NftExpr) -> bool;

/// The features that a kernel may lack.
const OPTIONAL_KERNEL_FEATURES: [NeedsFeatureFn; 4] = [
    NftExpr::is_rate_or_conn_limit,
    NftExpr::is_header_rewrite,
    |term| term.conntrack_helper().is_some(),
    NftExpr::is_reject,
];

/// Whether an error may mean that the kernel lacks a feature. It refuses rewrites with `EPERM`.
fn errno_may_mean_missing_feature(errno: i32, rewrites: bool) -> bool {
    matches!(errno, libc::ENOENT | libc::EOPNOTSUPP) || errno == libc::EPERM && rewrites
}

impl NftTablePatch {
    /// Applies the patch. The agent hears of it only if it is anew.
    ///
    /// Some kernels cannot count connections, rewrite headers, assign helpers or reject. A rule that needs such a
    /// feature then only counts packets, and keeps its comment so that it compares as equal. So a table must not
    /// depend on such a rule to stop a packet.
    pub fn apply(&self) -> KernelResult<()> {
        let Err(error) = self.apply_without_features(&[]) else {
            return Ok(());
        };
        let is_used =
            |needs: &NeedsFeatureFn| self.rules_to_write().flat_map(|it| &it.terms).any(needs);
        let used = Vec::from_iter(OPTIONAL_KERNEL_FEATURES.into_iter().filter(is_used));
        // Each bit of `choice` leaves out one feature.
        let works_without = |choice: u8| {
            let chosen = (0..used.len()).filter(|bit| choice >> bit & 1 == 1);
            let lacking = Vec::from_iter(chosen.map(|bit| used[bit]));
            self.apply_without_features(&lacking).is_ok()
        };
        let works = errno_may_mean_missing_feature(
            error.errno,
            !self.table.is_patched || is_used(&(NftExpr::is_header_rewrite as NeedsFeatureFn)),
        ) && (1..1 << used.len()).any(works_without);
        works.then_some(()).ok_or(error)
    }

    fn rules_to_write(&self) -> impl Iterator<Item = &NftRule> {
        self.written.iter().flat_map(|(_, rules)| rules)
    }

    fn apply_without_features(&self, lacking: &[NeedsFeatureFn]) -> KernelResult<()> {
        let mut nf = NfnetlinkSocket::open_optionally_ignored_by_agent(!self.is_anew)?;
        let next = self.with_next_generation(&mut nf)?;
        let patch = next.as_ref().unwrap_or(self);
        if patch.is_empty() && !patch.is_anew {
            return Ok(());
        }
        patch.build_and_commit_batch(nf, lacking)
    }

    fn build_and_commit_batch(
        &self,
        mut nf: NfnetlinkSocket,
        lacking: &[NeedsFeatureFn],
    ) -> KernelResult<()> {
        let is_idle = |rule: &NftRule| lacking.iter().any(|needs| rule.terms.iter().any(needs));
        let table = &self.table;
        let mut batch = TableBatch::new(table.layer, table.name);
        if self.is_anew {
            // After a deletion, closing the socket takes some 15 ms.
            let mut reader = nf.table_reader(table.layer as u8, table.name);
            if reader.get_table(&|_| Some(()))?.is_some() {
                batch.delete_table();
            }
            batch.add_table(Some(&table.owner));
            let active = self.rules_to_write().filter(|rule| !is_idle(rule));
            let terms = Vec::from_iter(active.flat_map(|rule| &rule.terms));
            for helper in
                BTreeSet::from_iter(terms.iter().filter_map(|term| term.conntrack_helper()))
            {
                batch.push_request(NFT_MSG_NEWOBJ, NLM_F_CREATE, |it| {
                    helper.encode_nft_object(it);
                });
            }
            // The kernel refuses a dynamic set without the rule that fills it.
            let is_needed = |set: &&NftSet| {
                let fills =
                    |term: &&NftExpr| matches!(term, NftExpr::TooMany(it, ..) if *it == set.name);
                !set.is_dynamic || terms.iter().any(fills)
            };
            batch.add_sets(table.sets.iter().filter(is_needed));
        }
        self.flushed.iter().for_each(|name| batch.flush_chain(name));
        self.refilled.iter().for_each(|name| batch.flush_set(name));
        batch.delete_elements(&self.edit.gone);
        for (name, _) in &self.written {
            if !self.flushed.contains(name) {
                batch.add_chain(name, table.find_chain(name), None);
            }
        }
        for (name, rules) in &self.written {
            for (rule, comment) in rules
                .iter()
                .zip(table.rule_comments_with_digest(name, rules))
            {
                let terms = if is_idle(rule) {
                    vec![NftExpr::Count]
                } else {
                    Vec::from_iter(
                        rule.terms
                            .iter()
                            .map(|it| self.expr_with_generation_mark(it)),
                    )
                };
                batch.add_rule(name, &terms, Some(&comment));
            }
        }
        // An element's verdict may name a chain, so elements come after the new chains and before the deleted ones.
        batch.add_elements(&self.edit.new, None);
        self.deleted.iter().for_each(|it| batch.delete_chain(it));
        let done = batch.commit(&mut nf);
        if self.has_deletions() {
            nf.close_in_background();
        }
        done
    }
}

impl NftTable {
    /// Creates or replaces the table, as [`NftTablePatch::apply`] does.
    pub fn create_or_replace(&self) -> KernelResult<()> {
        NftTablePatch::from_whole_table(self.clone()).apply()
    }

    /// The same, but fails if the kernel lacks a feature that a rule needs.
    pub(in crate::firewall) fn write_requiring_all_features(self) -> KernelResult<()> {
        NftTablePatch::from_whole_table(self).apply_without_features(&[])
    }

    /// Deletes a table of the family `inet`. Returns whether it existed.
    pub fn delete(name: &'static str) -> KernelResult<bool> {
        Self::delete_in_family(NftFamily::Inet, name)
    }

    pub fn delete_in_family(family: NftFamily, name: &'static str) -> KernelResult<bool> {
        let Some(mut table) = OpenNftTable::open_in_family(family, name, false)? else {
            return Ok(false);
        };
        let mut batch = TableBatch::new(family, name);
        batch.delete_table();
        batch.commit(&mut table.nf).map(|()| true)
    }
}

impl SetElementChanges {
    /// Changes a table of the family `inet`. If an element to delete is missing, the error is ENOENT and nothing
    /// changes. With `is_quiet`, the agent does not hear of the change.
    pub fn apply(&self, table: &str, is_quiet: bool) -> KernelResult<()> {
        self.apply_in_family(NftFamily::Inet, table, is_quiet)
    }

    pub fn apply_in_family(
        &self,
        family: NftFamily,
        table: &str,
        is_quiet: bool,
    ) -> KernelResult<()> {
        if *self == Self::default() {
            return Ok(());
        }
        let mut batch = TableBatch::new(family, table);
        batch.delete_elements(&self.gone);
        batch.add_elements(&self.new, None);
        batch.commit(&mut NfnetlinkSocket::open_optionally_ignored_by_agent(
            is_quiet,
        )?)
    }
}

impl NftFamily {
    /// Whether the kernel has tables of this family. The answer takes some 15 ms.
    pub fn is_supported(self) -> bool {
        self.supports_exprs(&[])
    }

    /// The same, for a table with a rule of these terms.
    pub fn supports_exprs(self, terms: &[NftExpr]) -> bool {
        let chain = NftChain::new_base("trial", NfHook::Output, 0, Vec::new());
        let mut trial = TableBatch::new(self, "netpipe-trial");
        trial.add_table(Some(""));
        trial.add_chain(chain.name, Some(&chain), None);
        if !terms.is_empty() {
            trial.add_rule(chain.name, terms, None);
        }
        let outcome =
            NfnetlinkSocket::open().and_then(|mut nf| nf.dry_run_batch(trial.requests.into_iter()));
        !outcome.is_err_and(|error| error.errno == libc::ENOENT || is_nftables_unsupported(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::errno_may_mean_missing_feature;

    #[test]
    fn only_a_rewrite_is_left_out_because_it_is_forbidden() {
        let of =
            |errno| [false, true].map(|rewrites| errno_may_mean_missing_feature(errno, rewrites));
        assert_eq!(of(libc::EPERM), [false, true]);
        assert_eq!(of(libc::ENOENT), [true, true]);
        assert_eq!(of(libc::ENOMEM), [false, false]);
    }
}
