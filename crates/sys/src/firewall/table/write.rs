//! Writes the nftables tables that outlive the process. Each change is one atomic batch, so no
//! packet sees a missing or half-written table.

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

/// A predicate for whether an expression needs a particular kernel feature.
type NeedsFeatureFn = fn(&NftExpr) -> bool;

/// One predicate for each nf_tables feature that a kernel may lack.
const OPTIONAL_KERNEL_FEATURES: [NeedsFeatureFn; 4] = [
    NftExpr::is_rate_or_conn_limit,
    NftExpr::is_header_rewrite,
    |term| term.conntrack_helper().is_some(),
    NftExpr::is_reject,
];

/// Returns whether `errno` may mean that the kernel lacks a feature. The kernel refuses header
/// rewrites with `EPERM`.
fn errno_may_mean_missing_feature(errno: i32, has_rewrites: bool) -> bool {
    matches!(errno, libc::ENOENT | libc::EOPNOTSUPP) || errno == libc::EPERM && has_rewrites
}

impl NftTablePatch {
    /// Applies the patch. The agent is notified only if the patch recreates the table.
    ///
    /// Some kernels cannot count connections, rewrite headers, assign helpers or reject packets. A
    /// rule that needs a missing feature is replaced by a counter with the same comment, so that it
    /// still compares as equal. A table must therefore not rely on such a rule to block packets.
    pub fn apply(&self) -> KernelResult<()> {
        let Err(error) = self.apply_without_features(&[]) else {
            return Ok(());
        };

        let is_used = |needs_feature: &NeedsFeatureFn| {
            self.rules_to_write()
                .flat_map(|rule| &rule.terms)
                .any(needs_feature)
        };
        let used_features = Vec::from_iter(OPTIONAL_KERNEL_FEATURES.into_iter().filter(is_used));

        // Each set bit of `choice` omits one of the used features.
        let works_without = |choice: u8| {
            let chosen = (0..used_features.len()).filter(|bit| choice >> bit & 1 == 1);
            let omitted_features = Vec::from_iter(chosen.map(|bit| used_features[bit]));
            self.apply_without_features(&omitted_features).is_ok()
        };

        let may_have_rewrites =
            !self.table.is_patched || is_used(&(NftExpr::is_header_rewrite as NeedsFeatureFn));
        if errno_may_mean_missing_feature(error.errno, may_have_rewrites)
            && (1..1 << used_features.len()).any(works_without)
        {
            Ok(())
        } else {
            Err(error)
        }
    }

    fn rules_to_write(&self) -> impl Iterator<Item = &NftRule> {
        self.written.iter().flat_map(|(_, rules)| rules)
    }

    fn apply_without_features(&self, omitted_features: &[NeedsFeatureFn]) -> KernelResult<()> {
        let mut nf = NfnetlinkSocket::open_optionally_ignored_by_agent(!self.recreates_table)?;
        let next_patch = self.with_next_generation(&mut nf)?;
        let patch = next_patch.as_ref().unwrap_or(self);
        if patch.is_empty() && !patch.recreates_table {
            return Ok(());
        }
        patch.build_and_commit_batch(nf, omitted_features)
    }

    fn build_and_commit_batch(
        &self,
        mut nf: NfnetlinkSocket,
        omitted_features: &[NeedsFeatureFn],
    ) -> KernelResult<()> {
        let is_omitted = |rule: &NftRule| {
            omitted_features
                .iter()
                .any(|needs_feature| rule.terms.iter().any(needs_feature))
        };
        let table = &self.table;
        let mut batch = TableBatch::new(table.family, table.name);

        if self.recreates_table {
            // Delete the table only if it exists, because closing the socket takes about 15 ms
            // after a deletion.
            let mut reader = nf.table_reader(table.family as u8, table.name);
            if reader.get_table(&|_| Some(()))?.is_some() {
                batch.delete_table();
            }
            batch.add_table(Some(&table.owner));

            let active = self.rules_to_write().filter(|rule| !is_omitted(rule));
            let terms = Vec::from_iter(active.flat_map(|rule| &rule.terms));
            for helper in
                BTreeSet::from_iter(terms.iter().filter_map(|term| term.conntrack_helper()))
            {
                batch.push_request(NFT_MSG_NEWOBJ, NLM_F_CREATE, |body| {
                    helper.encode_nft_object(body);
                });
            }

            // Omit a dynamic set if the rule that fills it is omitted, because the kernel would
            // reject the set.
            let is_needed = |set: &&NftSet| {
                let fills = |term: &&NftExpr| matches!(term, NftExpr::OverConnLimit(set_name, ..) if *set_name == set.name);
                !set.is_dynamic || terms.iter().any(fills)
            };
            batch.add_sets(table.sets.iter().filter(is_needed));
        }

        for name in &self.flushed {
            batch.flush_chain(name);
        }
        for name in &self.refilled {
            batch.flush_set(name);
        }
        batch.delete_elements(&self.element_changes.removed);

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
                let terms = if is_omitted(rule) {
                    vec![NftExpr::Count]
                } else {
                    Vec::from_iter(
                        rule.terms
                            .iter()
                            .map(|term| self.expr_with_generation_mark(term)),
                    )
                };
                batch.add_rule(name, &terms, Some(&comment));
            }
        }

        // An element's verdict may refer to a chain, so add elements after creating chains, and
        // before deleting chains.
        batch.add_elements(&self.element_changes.added, None);
        for name in &self.deleted {
            batch.delete_chain(name);
        }

        let result = batch.commit(&mut nf);
        if self.has_deletions() {
            nf.close_in_background();
        }
        result
    }
}

impl NftTable {
    /// Creates or replaces the table. Rules that need a missing kernel feature are handled as in
    /// [`NftTablePatch::apply`].
    pub fn create_or_replace(&self) -> KernelResult<()> {
        NftTablePatch::from_whole_table(self.clone()).apply()
    }

    /// Creates or replaces the table, and fails if the kernel lacks a feature that any rule needs.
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
    /// Applies the changes to a table of the family `inet`. If an element to delete is missing,
    /// fails with ENOENT and changes nothing. With `ignored_by_agent`, the agent is not notified of
    /// the change.
    pub fn apply(&self, table: &str, ignored_by_agent: bool) -> KernelResult<()> {
        self.apply_in_family(NftFamily::Inet, table, ignored_by_agent)
    }

    pub fn apply_in_family(
        &self,
        family: NftFamily,
        table: &str,
        ignored_by_agent: bool,
    ) -> KernelResult<()> {
        if *self == Self::default() {
            return Ok(());
        }

        let mut batch = TableBatch::new(family, table);
        batch.delete_elements(&self.removed);
        batch.add_elements(&self.added, None);
        batch.commit(&mut NfnetlinkSocket::open_optionally_ignored_by_agent(
            ignored_by_agent,
        )?)
    }
}

impl NftFamily {
    /// Returns whether the kernel supports tables of this family. The check takes about 15 ms.
    pub fn is_supported(self) -> bool {
        self.supports_exprs(&[])
    }

    /// Returns whether the kernel supports a table of this family with a rule made of `terms`.
    pub fn supports_exprs(self, terms: &[NftExpr]) -> bool {
        let chain = NftChain::new_base("trial", NfHook::Output, 0, Vec::new());
        let mut batch = TableBatch::new(self, "netpipe-trial");
        batch.add_table(Some(""));
        batch.add_chain(chain.name, Some(&chain), None);
        if !terms.is_empty() {
            batch.add_rule(chain.name, terms, None);
        }

        let outcome =
            NfnetlinkSocket::open().and_then(|mut nf| nf.dry_run_batch(batch.requests.into_iter()));
        !outcome.is_err_and(|error| error.errno == libc::ENOENT || is_nftables_unsupported(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::errno_may_mean_missing_feature;

    #[test]
    fn only_a_rewrite_is_left_out_because_it_is_forbidden() {
        let may_mean_missing = |errno| {
            [false, true].map(|has_rewrites| errno_may_mean_missing_feature(errno, has_rewrites))
        };
        assert_eq!(may_mean_missing(libc::EPERM), [false, true]);
        assert_eq!(may_mean_missing(libc::ENOENT), [true, true]);
        assert_eq!(may_mean_missing(libc::ENOMEM), [false, false]);
    }
}
