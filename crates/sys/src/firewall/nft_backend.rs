//! The nf_tables backend: netpipe's rules in `ip filter` and `ip6 filter`, over netlink.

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

/// nf_tables in the network namespace of the thread that opened it. On a kernel without
/// nf_tables it is open all the same, and empty.
pub(super) struct NftBackend {
    nf: Option<NfnetlinkSocket>,
}

impl NftBackend {
    pub(super) fn open() -> Result<Self> {
        match NfnetlinkSocket::open() {
            Ok(nf) => Ok(Self { nf: Some(nf) }),
            Err(error) if is_nftables_unsupported(&error) => Ok(Self { nf: None }),
            Err(error) => Err(error_with_root_hint(
                "cannot open a netfilter socket",
                error,
            )),
        }
    }

    pub(super) fn read_filter_forward_policy(
        &mut self,
        family: IpFamily,
    ) -> Result<Option<FilterTableForwardPolicy>> {
        self.query_or_default("cannot look up the nf_tables chains", |nf| {
            base_chains::read_filter_forward_policy(nf, family)
        })
    }

    /// Whether the policy of the family's FORWARD drops packets.
    pub(super) fn is_forward_policy_drop(&mut self, family: IpFamily) -> Result<bool> {
        self.query_or_default("cannot look up the nf_tables chains", |nf| {
            base_chains::is_forward_policy_drop(nf, family)
        })
    }

    pub(super) fn list_forward_rules(
        &mut self,
        family: IpFamily,
    ) -> Result<Vec<ForwardChainEntry>> {
        self.query_or_default("cannot list the nf_tables rules", |nf| {
            list_forward_rules(nf, family)
        })
    }

    pub(super) fn list_own_rules(&mut self, family: IpFamily) -> Result<Vec<ForwardAcceptRule>> {
        Ok(foreign_rules::select_own_rules(
            self.list_forward_rules(family)?,
            family,
            FirewallBackend::Nft,
        ))
    }

    /// Appends each rule to its chain and removes earlier ones for the same packets, unless one is
    /// already in position. All rules change in one transaction.
    pub(super) fn add_rules(&mut self, rules: &[&ForwardAcceptRule]) -> Result<()> {
        let outcome = self.commit_edits_with_retry(rules, |rule, all| {
            if is_own_rule_after_blockers(all, &rule.subject) {
                return Vec::new();
            }
            let mut edits = build_own_rule_delete_requests(rule, all, &IptablesChainName::ALL);
            edits.push(build_append_request(rule));
            edits
        });
        outcome.map_err(|error| {
            let missing = error.errno == libc::ENOENT;
            let failed = error_with_root_hint(
                &format!("cannot add {}", format_as_iptables_commands(rules)),
                error,
            );
            if missing {
                failed.with_hint("the chain or its table no longer exists: try again")
            } else {
                failed
            }
        })
    }

    /// Deletes each rule, every copy of it, all at once; success if there is none.
    pub(super) fn remove_rules(&mut self, rules: &[&ForwardAcceptRule]) -> Result<()> {
        let outcome = self.commit_edits_with_retry(rules, |rule, all| {
            build_own_rule_delete_requests(rule, all, &[rule.chain])
        });
        let what = || {
            format!(
                "cannot remove what was added by {}",
                format_as_iptables_commands(rules)
            )
        };
        match outcome {
            Err(error) if is_nftables_unsupported(&error) => Ok(()),
            other => other.map_err(|error| error_with_root_hint(&what(), error)),
        }
    }

    pub(super) fn query_or_default<T: Default>(
        &mut self,
        what: &str,
        question: impl FnOnce(&mut NfnetlinkSocket) -> KernelResult<T>,
    ) -> Result<T> {
        let Some(nf) = &mut self.nf else {
            return Ok(T::default());
        };
        match question(nf) {
            Err(error) if is_nftables_unsupported(&error) => Ok(T::default()),
            other => other.map_err(|error| error_with_root_hint(what, error)),
        }
    }

    /// Looks at the chains of each rule's family, lets `edits` choose what to change there, and
    /// changes all of it in the generation that was looked at: when somebody else's change comes
    /// between, looks and chooses again. So two netpipes that add one rule at one time add
    /// it once.
    fn commit_edits_with_retry(
        &mut self,
        rules: &[&ForwardAcceptRule],
        edits: impl Fn(&ForwardAcceptRule, &[ForwardChainEntry]) -> Vec<NetlinkRequest>,
    ) -> KernelResult<()> {
        let Some(nf) = &mut self.nf else {
            return Err(Errno::EOPNOTSUPP.into());
        };
        let mut last = KernelError::from(Errno::EBUSY);
        for _ in 0..MAX_REQUEST_ATTEMPTS {
            let generation = nf.get_ruleset_generation()?;
            let mut batch = Vec::new();
            for family in IpFamily::ALL {
                let mut rules = rules.iter().filter(|rule| rule.family == family).peekable();
                if rules.peek().is_some() {
                    let all = list_forward_rules(nf, family)?;
                    batch.extend(rules.flat_map(|&rule| edits(rule, &all)));
                }
            }
            if batch.is_empty() {
                return Ok(());
            }
            match nf.commit_batch(generation, batch.into_iter()) {
                Err(error) if error.is_retryable() => last = error,
                outcome => return outcome,
            }
        }
        Err(last)
    }
}

/// The rules of both chains, in the order in which a packet meets them, without those of others
/// that stop nothing; none if the chains or their table are missing.
fn list_forward_rules(
    nf: &mut NfnetlinkSocket,
    family: IpFamily,
) -> KernelResult<Vec<ForwardChainEntry>> {
    let mut table = nf.table_reader(family.nfproto(), IptablesFilterTable::Filter.as_str());
    let mut all = Vec::new();
    for chain in IptablesChainName::ALL {
        let read = |rule: AttributeReader<'_>| {
            let own = accept_rule_codec::parse_own_rule(rule).map(|(handle, subject)| {
                ForwardChainEntry::Own {
                    chain,
                    handle,
                    subject,
                }
            });
            own.or_else(|| foreign_rules::parse_rule_if_it_may_block(rule))
        };
        all.extend(table.list_rules(chain.as_str(), &read)?);
    }
    Ok(all)
}

/// The requests that delete netpipe's rules for the same packets from these chains.
fn build_own_rule_delete_requests(
    rule: &ForwardAcceptRule,
    all: &[ForwardChainEntry],
    from: &[IptablesChainName],
) -> Vec<NetlinkRequest> {
    let deletion = |listed: &ForwardChainEntry| match listed {
        ForwardChainEntry::Own {
            chain,
            handle,
            subject,
        } if *subject == rule.subject && from.contains(chain) => {
            let family = rule.family.nfproto();
            Some(nfnetlink::build_acked_nft_request(
                NFT_MSG_DELRULE,
                0,
                family,
                |body| {
                    encode_table_and_chain(body, rule.table, *chain);
                    body.put(NFTA_RULE_HANDLE, &handle.to_be_bytes());
                },
            ))
        }
        _ => None,
    };
    all.iter().filter_map(deletion).collect()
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

fn error_with_root_hint(what: &str, error: KernelError) -> Error {
    let denied = matches!(error.errno, libc::EPERM | libc::EACCES);
    let failed = Error::failed(what).with_cause(error);
    if denied {
        failed.with_hint("run it as root (CAP_NET_ADMIN)")
    } else {
        failed
    }
}
