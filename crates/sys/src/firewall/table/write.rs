//! Writes netpipe's nftables tables, other than those that belong to a socket. Start at
//! `NftTablePatch::apply`.
//!
//! Each change is one atomic batch, so no packet sees a missing or half-written table. A kernel
//! that lacks a module for some rule, such as `nft_connlimit`, rejects the whole batch. A container
//! should still get its network, so `apply` tries again with such rules replaced by counters.
//! Small, frequent patches are sent in a way that does not make the agent check the firewall.

use std::collections::BTreeSet;

use netlink_packet_core::NLM_F_CREATE;

use super::batch::TableBatch;
use super::compare::NftTablePatch;
use super::read::OpenNftTable;
use super::{NfHook, NftChain, NftFamily, NftRule, NftTable};
use crate::firewall::nfnetlink::{AgentRecheck, NfnetlinkSocket, is_nftables_unsupported};
use crate::firewall::nft_expr::NftExpr;
use crate::firewall::set::{NftSet, SetElementChanges};
use crate::firewall::uapi::NFT_MSG_NEWOBJ;
use crate::netlink::KernelResult;

impl NftTablePatch {
    /// Applies the patch. The agent is notified only if the patch recreates the table.
    ///
    /// Some kernels cannot limit rates, count connections, rewrite headers, assign helpers or
    /// reject packets. A rule that needs a missing feature is replaced by a counter with the same
    /// comment, so that it still compares as equal. A table must therefore not rely on such a rule
    /// to block packets.
    pub fn apply(&self) -> KernelResult<()> {
        let Err(error) = self.commit_patch_omitting_features(OMIT_NOTHING) else {
            return Ok(());
        };

        // `EPERM` suggests a missing feature only if some rule rewrites a header. For a table that
        // is updated chain by chain, check the rules. Assume that any other table has such a rule.
        let may_have_rewrites =
            !self.table.is_patched || self.uses_feature(OptionalFeature::HeaderRewrite);
        if !errno_may_mean_missing_feature(error.errno, may_have_rewrites) {
            return Err(error);
        }

        // The error does not say which feature is missing, so try omitting each combination.
        let mut used_features = OptionalFeature::ALL.to_vec();
        used_features.retain(|feature| self.uses_feature(*feature));
        for omitted_features in non_empty_subsets(&used_features) {
            if self.commit_patch_omitting_features(&omitted_features).is_ok() {
                return Ok(());
            }
        }
        Err(error)
    }

    fn uses_feature(&self, feature: OptionalFeature) -> bool {
        self.rules_to_write().any(|rule| feature.is_feature_used_by_rule(rule))
    }

    fn rules_to_write(&self) -> impl Iterator<Item = &NftRule> {
        self.written.iter().flat_map(|(_, rules)| rules)
    }

    fn commit_patch_omitting_features(
        &self,
        omitted_features: &[OptionalFeature],
    ) -> KernelResult<()> {
        let recheck = if self.recreates_table { AgentRecheck::Trigger } else { AgentRecheck::Skip };
        let mut nf = NfnetlinkSocket::open_with_agent_recheck_mode(recheck)?;
        // A patch that may forbid traffic is extended, so that allowed connections are filtered
        // again (see `connmark_cache`).
        let extended_patch = self.with_new_connmark_to_refilter_flows(&mut nf)?;
        let patch = extended_patch.as_ref().unwrap_or(self);
        // An empty patch has nothing to send, unless it is to create a table without rules or
        // elements.
        if patch.is_empty() && !patch.recreates_table {
            return Ok(());
        }
        patch.build_and_commit_batch(nf, omitted_features)
    }

    /// Sends the patch as one atomic batch. The order of its requests matters, because the kernel
    /// refuses to refer to a missing object, or to delete one that is in use.
    fn build_and_commit_batch(
        &self,
        mut nf: NfnetlinkSocket,
        omitted_features: &[OptionalFeature],
    ) -> KernelResult<()> {
        let table = &self.table;
        let mut batch = TableBatch::new(table.family, table.name);

        if self.recreates_table {
            // Delete the table only if it exists, because closing the socket takes about 15 ms
            // after a deletion.
            let mut reader = nf.table_reader(table.family as u8, table.name);
            if reader.get_table(&|_| Some(()))?.is_some() {
                batch.delete_table();
            }
            batch.queue_table_creation(Some(&table.owner));
            self.queue_ct_helpers_and_sets(&mut batch, omitted_features);
        }

        for name in &self.flushed {
            batch.queue_chain_flush(name);
        }
        for name in &self.refilled {
            batch.queue_set_flush(name);
        }
        batch.queue_set_element_deletions(&self.element_changes.removed);

        self.queue_new_chains_and_rules(&mut batch, omitted_features);

        // An element's verdict may refer to a chain, so add elements after creating chains, and
        // before deleting chains. The elements get no timeout (`None`).
        batch.queue_set_element_additions(&self.element_changes.added, None);
        for name in &self.deleted {
            batch.queue_chain_deletion(name);
        }

        batch.commit(&mut nf)
    }

    fn queue_ct_helpers_and_sets(
        &self,
        batch: &mut TableBatch<'_>,
        omitted_features: &[OptionalFeature],
    ) {
        // Skip the rules that are replaced by a counter, because a counter needs no helper or set.
        let terms: Vec<&NftExpr> = self
            .rules_to_write()
            .filter(|rule| !rule_uses_any_of_features(rule, omitted_features))
            .flat_map(|rule| &rule.terms)
            .collect();

        let helpers = BTreeSet::from_iter(terms.iter().filter_map(|term| term.conntrack_helper()));
        for helper in helpers {
            batch.push_request(NFT_MSG_NEWOBJ, NLM_F_CREATE, |body| {
                helper.encode_nft_object(body);
            });
        }

        // Add a dynamic set only if a connection limit rule fills it. That rule is left out on a
        // kernel without support for it, and such a kernel would reject the set too.
        let is_filled = |set: &NftSet| {
            terms
                .iter()
                .any(|term| matches!(term, NftExpr::OverConnLimit(name, ..) if *name == set.name))
        };
        batch.queue_set_creations(
            self.table.sets.iter().filter(|set| !set.is_dynamic || is_filled(set)),
        );
    }

    /// Creates all new chains first, because a rule may jump to any of them, and then adds the rules.
    fn queue_new_chains_and_rules(
        &self,
        batch: &mut TableBatch<'_>,
        omitted_features: &[OptionalFeature],
    ) {
        for (name, _) in &self.written {
            if !self.flushed.contains(name) {
                // A chain that `self.table` defines gets its hook from there. `None` binds it to no
                // device.
                batch.queue_chain_creation(name, self.table.find_chain(name), None);
            }
        }

        for (name, rules) in &self.written {
            let comments = self.table.rule_comments_with_digest(name, rules);
            for (rule, comment) in rules.iter().zip(comments) {
                // A stand-in counter keeps the real rule's comment, so that later comparisons find
                // no difference.
                let terms = if rule_uses_any_of_features(rule, omitted_features) {
                    vec![NftExpr::Count]
                } else {
                    rule.terms
                        .iter()
                        .map(|term| self.substitute_allowed_connmark_in_expr(term))
                        .collect()
                };
                batch.add_rule(name, &terms, Some(&comment));
            }
        }
    }
}

#[derive(Clone, Copy)]
enum OptionalFeature {
    /// Rate limits and connection limits (`nft_limit`, `nft_connlimit`).
    Limits,
    /// Changing a header field, such as the TTL, which recent kernels refuse in a user namespace.
    HeaderRewrite,
    /// Assigning a conntrack helper, which follows a protocol such as FTP.
    ConntrackHelper,
    /// Answering a packet with an ICMP error or a TCP reset (`nft_reject_inet`).
    Reject,
}

impl OptionalFeature {
    const ALL: [Self; 4] = [Self::Limits, Self::HeaderRewrite, Self::ConntrackHelper, Self::Reject];

    fn is_feature_used_by_rule(self, rule: &NftRule) -> bool {
        rule.terms.iter().any(|term| match self {
            Self::Limits => term.is_rate_or_conn_limit(),
            Self::HeaderRewrite => term.is_optional_header_rewrite(),
            Self::ConntrackHelper => term.conntrack_helper().is_some(),
            Self::Reject => term.is_reject(),
        })
    }
}

const OMIT_NOTHING: &[OptionalFeature] = &[];

/// Returns whether `errno` may mean that the kernel lacks a feature. The kernel refuses header
/// rewrites with `EPERM`.
fn errno_may_mean_missing_feature(errno: i32, has_rewrites: bool) -> bool {
    matches!(errno, libc::ENOENT | libc::EOPNOTSUPP) || (errno == libc::EPERM && has_rewrites)
}

fn rule_uses_any_of_features(rule: &NftRule, features: &[OptionalFeature]) -> bool {
    features.iter().any(|feature| feature.is_feature_used_by_rule(rule))
}

/// Returns the non-empty subsets of `features` in the order `a`, `b`, `ab`, `c`, `ac` and so on.
fn non_empty_subsets(features: &[OptionalFeature]) -> Vec<Vec<OptionalFeature>> {
    let mut subsets: Vec<Vec<OptionalFeature>> = Vec::new();
    for &feature in features {
        let earlier_subsets = subsets.clone();
        subsets.push(vec![feature]);
        for mut subset in earlier_subsets {
            subset.push(feature);
            subsets.push(subset);
        }
    }
    subsets
}

impl NftTable {
    /// Creates or replaces the table. Rules that need a missing kernel feature are handled as in
    /// [`NftTablePatch::apply`].
    pub fn create_or_replace(&self) -> KernelResult<()> {
        NftTablePatch::patch_recreating_whole_table(self.clone()).apply()
    }

    /// Creates or replaces the table, and fails if the kernel lacks a feature that any rule needs.
    pub(in crate::firewall) fn write_requiring_all_features(self) -> KernelResult<()> {
        NftTablePatch::patch_recreating_whole_table(self)
            .commit_patch_omitting_features(OMIT_NOTHING)
    }

    /// Deletes a table of the family `inet`. Returns whether it existed.
    pub fn delete(name: &'static str) -> KernelResult<bool> {
        Self::delete_table_of_family(NftFamily::Inet, name)
    }

    /// Deletes a table of any family. Returns whether the table existed.
    pub fn delete_table_of_family(family: NftFamily, name: &'static str) -> KernelResult<bool> {
        let Some(mut table) = OpenNftTable::open_in_family(family, name, AgentRecheck::Trigger)?
        else {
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
        let recheck = if ignored_by_agent { AgentRecheck::Skip } else { AgentRecheck::Trigger };
        self.commit_set_element_changes(NftFamily::Inet, table, recheck)
    }

    pub fn commit_set_element_changes(
        &self,
        family: NftFamily,
        table: &str,
        recheck: AgentRecheck,
    ) -> KernelResult<()> {
        if *self == Self::default() {
            return Ok(());
        }

        let mut batch = TableBatch::new(family, table);
        batch.queue_set_element_deletions(&self.removed);
        batch.queue_set_element_additions(&self.added, None);
        batch.commit(&mut NfnetlinkSocket::open_with_agent_recheck_mode(recheck)?)
    }
}

impl NftFamily {
    /// Returns whether the kernel supports tables of this family. The check takes about 15 ms.
    pub fn is_supported(self) -> bool {
        self.supports_exprs(&[])
    }

    /// Returns whether the kernel supports a table of this family with a rule made of `terms`. An
    /// error that does not indicate missing support, such as EPERM, gives `true`.
    pub fn supports_exprs(self, terms: &[NftExpr]) -> bool {
        // Describe a throwaway table. The kernel validates it in a dry run, and does not create it.
        let chain = NftChain::new_filter_base_chain("trial", NfHook::Output, 0, Vec::new());
        let mut batch = TableBatch::new(self, "netpipe-trial");
        batch.queue_table_creation(Some(""));
        batch.queue_chain_creation(chain.name, Some(&chain), None);
        if !terms.is_empty() {
            batch.add_rule(chain.name, terms, None);
        }

        let outcome =
            NfnetlinkSocket::open().and_then(|mut nf| nf.dry_run_batch(batch.requests.into_iter()));
        match outcome {
            Ok(_) => true,
            Err(error) => {
                // `ENOENT` is the kernel's answer to an expression or chain type that it does not
                // have.
                let is_unsupported = error.errno == libc::ENOENT || is_nftables_unsupported(&error);
                !is_unsupported
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::errno_may_mean_missing_feature;

    #[test]
    fn eperm_means_a_missing_feature_only_with_header_rewrites() {
        let may_mean_missing = |errno| {
            [false, true].map(|has_rewrites| errno_may_mean_missing_feature(errno, has_rewrites))
        };
        assert_eq!(may_mean_missing(libc::EPERM), [false, true]);
        assert_eq!(may_mean_missing(libc::ENOENT), [true, true]);
        assert_eq!(may_mean_missing(libc::ENOMEM), [false, false]);
    }
}
