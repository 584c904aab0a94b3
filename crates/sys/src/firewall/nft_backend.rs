//! The nf_tables backend: manages netpipe's rules in the tables `ip filter` and `ip6 filter` over
//! netlink.
//!
//! `iptables-nft` uses these tables too. Each change lists the chains, decides what to add and
//! delete, and commits that on condition that nobody has changed the ruleset since the listing.
//! `rules` are the rules to add or remove, and `entries` are those that the kernel's chains have
//! now.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use nix::errno::Errno;

use super::accept_rule::{
    FirewallBackend, ForwardAcceptRule, IpFamily, IptablesChainName, IptablesFilterTable,
};
use super::accept_rule_codec;
use super::base_chains;
use super::foreign_rules::{self, ForwardChainEntry, is_own_rule_after_blockers};
use super::forward_state::FilterTableForwardPolicy;
use super::nfnetlink::{self, NfnetlinkSocket, is_nftables_unsupported};
use super::uapi::*;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};
use crate::netlink::{KernelError, KernelResult, MAX_REQUEST_ATTEMPTS, NetlinkRequest};
use netpipe_base::{Error, Result};

/// Access to nf_tables in the network namespace of the thread that opened it. On a kernel without
/// nf_tables, opening succeeds and all queries return empty results.
pub(super) struct NftBackend {
    /// The socket, or `None` if the kernel has no netfilter netlink interface.
    nf: Option<NfnetlinkSocket>,
}

impl NftBackend {
    pub(super) fn open() -> Result<Self> {
        match NfnetlinkSocket::open() {
            Ok(nf) => Ok(Self { nf: Some(nf) }),
            Err(error) if is_nftables_unsupported(&error) => Ok(Self { nf: None }),
            Err(error) => Err(error_with_root_hint("cannot open a netfilter socket", error)),
        }
    }

    pub(super) fn read_filter_forward_policy(
        &mut self,
        family: IpFamily,
    ) -> Result<Option<FilterTableForwardPolicy>> {
        self.query_or_empty_if_nftables_missing("cannot look up the nf_tables chains", |nf| {
            base_chains::read_filter_forward_policy(nf, family)
        })
    }

    pub(super) fn is_forward_policy_drop(&mut self, family: IpFamily) -> Result<bool> {
        self.query_or_empty_if_nftables_missing("cannot look up the nf_tables chains", |nf| {
            base_chains::is_forward_policy_drop(nf, family)
        })
    }

    pub(super) fn list_forward_rules(
        &mut self,
        family: IpFamily,
    ) -> Result<Vec<ForwardChainEntry>> {
        self.query_or_empty_if_nftables_missing("cannot list the nf_tables rules", |nf| {
            list_forward_and_docker_user_rules(nf, family)
        })
    }

    pub(super) fn list_own_rules(&mut self, family: IpFamily) -> Result<Vec<ForwardAcceptRule>> {
        Ok(foreign_rules::select_own_rules(
            self.list_forward_rules(family)?,
            family,
            FirewallBackend::Nft,
        ))
    }

    /// Appends each rule to its chain and deletes netpipe's earlier rules for the same traffic,
    /// unless one of those already comes after every other program's rule that may block the
    /// traffic. All changes are one transaction.
    pub(super) fn ensure_accept_rules_after_blockers(
        &mut self,
        rules: &[&ForwardAcceptRule],
    ) -> Result<()> {
        let outcome = self.commit_edits_with_retry(rules, |rule, entries| {
            if is_own_rule_after_blockers(entries, &rule.subject) {
                return Vec::new();
            }
            let mut edits = build_own_rule_delete_requests(rule, entries, &IptablesChainName::ALL);
            edits.push(build_append_request(rule));
            edits
        });

        outcome.map_err(|error| {
            let is_missing = error.errno == libc::ENOENT;
            let failed = error_with_root_hint(
                &format!("cannot add {}", format_as_iptables_commands(rules)),
                error,
            );
            if is_missing {
                failed.with_hint("the chain or its table no longer exists: try again")
            } else {
                failed
            }
        })
    }

    /// Deletes all copies of these rules in one transaction. Succeeds if a rule does not exist.
    pub(super) fn remove_rules(&mut self, rules: &[&ForwardAcceptRule]) -> Result<()> {
        let outcome = self.commit_edits_with_retry(rules, |rule, entries| {
            build_own_rule_delete_requests(rule, entries, &[rule.chain])
        });

        let error_context =
            || format!("cannot remove what was added by {}", format_as_iptables_commands(rules));
        match outcome {
            // A kernel without nf_tables has no such rules, so there is nothing to remove.
            Err(error) if is_nftables_unsupported(&error) => Ok(()),
            result => result.map_err(|error| error_with_root_hint(&error_context(), error)),
        }
    }

    /// Runs `query`, or returns an empty result if the kernel lacks nf_tables.
    pub(super) fn query_or_empty_if_nftables_missing<T: Default>(
        &mut self,
        error_context: &str,
        query: impl FnOnce(&mut NfnetlinkSocket) -> KernelResult<T>,
    ) -> Result<T> {
        let Some(nf) = &mut self.nf else {
            return Ok(T::default());
        };
        match query(nf) {
            Err(error) if is_nftables_unsupported(&error) => Ok(T::default()),
            result => result.map_err(|error| error_with_root_hint(error_context, error)),
        }
    }

    /// Lists the chains of each rule's family, calls `plan_edits` to decide the changes, and
    /// commits them only if the ruleset generation is unchanged. Otherwise starts again, up to
    /// `MAX_REQUEST_ATTEMPTS` times. This ensures that two netpipe processes adding the same rule
    /// concurrently add it only once.
    fn commit_edits_with_retry(
        &mut self,
        rules: &[&ForwardAcceptRule],
        plan_edits: impl Fn(&ForwardAcceptRule, &[ForwardChainEntry]) -> Vec<NetlinkRequest>,
    ) -> KernelResult<()> {
        let Some(nf) = &mut self.nf else {
            return Err(Errno::EOPNOTSUPP.into());
        };

        let mut last_error = KernelError::from(Errno::EBUSY);
        for _ in 0..MAX_REQUEST_ATTEMPTS {
            let generation = nf.get_ruleset_generation()?;
            let batch = plan_edits_against_kernel_chains(nf, rules, &plan_edits)?;
            if batch.is_empty() {
                return Ok(());
            }

            match nf.commit_batch(generation, batch.into_iter()) {
                Err(error) if error.is_retryable() => last_error = error,
                outcome => return outcome,
            }
        }
        Err(last_error)
    }
}

/// Returns the edits that `plan_edits` wants for each rule. Reads the kernel's chains only for the
/// IP families that occur in `rules`.
fn plan_edits_against_kernel_chains(
    nf: &mut NfnetlinkSocket,
    rules: &[&ForwardAcceptRule],
    plan_edits: impl Fn(&ForwardAcceptRule, &[ForwardChainEntry]) -> Vec<NetlinkRequest>,
) -> KernelResult<Vec<NetlinkRequest>> {
    let mut batch = Vec::new();
    for family in IpFamily::ALL {
        let family_rules =
            Vec::from_iter(rules.iter().copied().filter(|rule| rule.family == family));
        if family_rules.is_empty() {
            continue;
        }
        let entries = list_forward_and_docker_user_rules(nf, family)?;
        for rule in family_rules {
            batch.extend(plan_edits(rule, &entries));
        }
    }
    Ok(batch)
}

/// Lists the rules of DOCKER-USER and FORWARD in traversal order, omitting foreign rules that block
/// nothing. The list is empty if the chains or their table are missing.
fn list_forward_and_docker_user_rules(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
) -> KernelResult<Vec<ForwardChainEntry>> {
    let mut table = nf.table_reader(family.nfproto(), IptablesFilterTable::Filter.as_str());
    let mut entries = Vec::new();
    for chain in IptablesChainName::ALL {
        entries.extend(table.list_rules(chain.as_str(), &|rule| parse_chain_entry(chain, rule))?);
    }
    Ok(entries)
}

fn parse_chain_entry(
    chain: IptablesChainName,
    rule: AttributeReader<'_>,
) -> Option<ForwardChainEntry> {
    match accept_rule_codec::parse_own_rule(rule) {
        Some((handle, subject)) => Some(ForwardChainEntry::Own { chain, handle, subject }),
        None => foreign_rules::parse_rule_if_it_may_block(rule),
    }
}

/// Builds the requests that delete, from `chains`, netpipe's rules for the same traffic as `rule`.
fn build_own_rule_delete_requests(
    rule: &ForwardAcceptRule,
    entries: &[ForwardChainEntry],
    chains: &[IptablesChainName],
) -> Vec<NetlinkRequest> {
    let mut requests = Vec::new();
    for entry in entries {
        if let ForwardChainEntry::Own { chain, handle, subject } = entry
            && *subject == rule.subject
            && chains.contains(chain)
        {
            requests.push(build_delete_request(rule, *chain, *handle));
        }
    }
    requests
}

fn build_delete_request(
    rule: &ForwardAcceptRule,
    chain: IptablesChainName,
    handle: u64,
) -> NetlinkRequest {
    nfnetlink::build_acked_nft_request(NFT_MSG_DELRULE, 0, rule.family.nfproto(), |body| {
        encode_table_and_chain(body, rule.table, chain);
        body.put(NFTA_RULE_HANDLE, &handle.to_be_bytes());
    })
}

fn build_append_request(rule: &ForwardAcceptRule) -> NetlinkRequest {
    let flags = NLM_F_CREATE | NLM_F_APPEND;
    nfnetlink::build_acked_nft_request(NFT_MSG_NEWRULE, flags, rule.family.nfproto(), |body| {
        encode_table_and_chain(body, rule.table, rule.chain);
        accept_rule_codec::encode_nft_accept_rule(body, &rule.subject);
    })
}

fn encode_table_and_chain(
    body: &mut AttributeWriter,
    table: IptablesFilterTable,
    chain: IptablesChainName,
) {
    body.put_str(NFTA_TABLE, table.as_str());
    body.put_str(NFTA_RULE_CHAIN, chain.as_str());
}

fn format_as_iptables_commands(rules: &[&ForwardAcceptRule]) -> String {
    let commands: Vec<_> = rules.iter().map(|rule| format!("`{rule}`")).collect();
    commands.join(" and ")
}

fn error_with_root_hint(error_context: &str, error: KernelError) -> Error {
    let is_denied = matches!(error.errno, libc::EPERM | libc::EACCES);
    let failed = Error::failed(error_context).with_cause(error);
    if is_denied { failed.with_hint("run it as root (CAP_NET_ADMIN)") } else { failed }
}
