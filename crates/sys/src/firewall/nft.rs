//! The nf_tables backend: netpipe's rules in `ip filter` and `ip6 filter`, over netlink.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use nix::errno::Errno;

use super::expr;
use super::nfchain;
use super::nfsock::{self, Nfnetlink, is_unsupported};
use super::others::{self, Listed, is_in_position};
use super::rule::{Backend, Chain, Family, Rule, Table};
use super::state::Filter;
use super::uapi::*;
use crate::netlink::attribute::{Attributes, Writer};
use crate::netlink::{ATTEMPTS, KernelError, KernelResult, Request};
use netpipe_base::{Error, Result};

/// nf_tables in the network namespace of the thread that opened it. On a kernel without
/// nf_tables it is open all the same, and empty.
pub(super) struct Nft {
    nf: Option<Nfnetlink>,
}

impl Nft {
    pub(super) fn open() -> Result<Self> {
        match Nfnetlink::open() {
            Ok(nf) => Ok(Self { nf: Some(nf) }),
            Err(error) if is_unsupported(&error) => Ok(Self { nf: None }),
            Err(error) => Err(failed("cannot open a netfilter socket", error)),
        }
    }

    pub(super) fn filter(&mut self, family: Family) -> Result<Option<Filter>> {
        self.ask("cannot look up the nf_tables chains", |nf| {
            nfchain::filter(nf, family)
        })
    }

    /// Whether the policy of the family's FORWARD drops packets.
    pub(super) fn drops(&mut self, family: Family) -> Result<bool> {
        self.ask("cannot look up the nf_tables chains", |nf| {
            nfchain::drops(nf, family)
        })
    }

    pub(super) fn listed(&mut self, family: Family) -> Result<Vec<Listed>> {
        self.ask("cannot list the nf_tables rules", |nf| listed(nf, family))
    }

    pub(super) fn owned(&mut self, family: Family) -> Result<Vec<Rule>> {
        Ok(others::owned(self.listed(family)?, family, Backend::Nft))
    }

    /// Appends each rule to its chain and removes earlier ones for the same packets, unless one is
    /// already in position. All rules change in one transaction.
    pub(super) fn add(&mut self, rules: &[&Rule]) -> Result<()> {
        let outcome = self.transact(rules, |rule, all| {
            if is_in_position(all, &rule.subject) {
                return Vec::new();
            }
            let mut edits = deletions(rule, all, &Chain::ALL);
            edits.push(append(rule));
            edits
        });
        outcome.map_err(|error| {
            let missing = error.errno == libc::ENOENT;
            let failed = failed(&format!("cannot add {}", shown(rules)), error);
            if missing {
                failed.hint("the chain or its table no longer exists: try again")
            } else {
                failed
            }
        })
    }

    /// Deletes each rule, every copy of it, all at once; success if there is none.
    pub(super) fn remove(&mut self, rules: &[&Rule]) -> Result<()> {
        let outcome = self.transact(rules, |rule, all| deletions(rule, all, &[rule.chain]));
        let what = || format!("cannot remove what was added by {}", shown(rules));
        match outcome {
            Err(error) if is_unsupported(&error) => Ok(()),
            other => other.map_err(|error| failed(&what(), error)),
        }
    }

    pub(super) fn ask<T: Default>(
        &mut self,
        what: &str,
        question: impl FnOnce(&mut Nfnetlink) -> KernelResult<T>,
    ) -> Result<T> {
        let Some(nf) = &mut self.nf else {
            return Ok(T::default());
        };
        match question(nf) {
            Err(error) if is_unsupported(&error) => Ok(T::default()),
            other => other.map_err(|error| failed(what, error)),
        }
    }

    /// Looks at the chains of each rule's family, lets `edits` choose what to change there, and
    /// changes all of it in the generation that was looked at: when somebody else's change comes
    /// between, looks and chooses again. So two netpipes that add one rule at one time add
    /// it once.
    fn transact(
        &mut self,
        rules: &[&Rule],
        edits: impl Fn(&Rule, &[Listed]) -> Vec<Request>,
    ) -> KernelResult<()> {
        let Some(nf) = &mut self.nf else {
            return Err(Errno::EOPNOTSUPP.into());
        };
        let mut last = KernelError::from(Errno::EBUSY);
        for _ in 0..ATTEMPTS {
            let generation = nf.generation()?;
            let mut batch = Vec::new();
            for family in Family::ALL {
                let mut rules = rules.iter().filter(|rule| rule.family == family).peekable();
                if rules.peek().is_some() {
                    let all = listed(nf, family)?;
                    batch.extend(rules.flat_map(|&rule| edits(rule, &all)));
                }
            }
            if batch.is_empty() {
                return Ok(());
            }
            match nf.batch(generation, batch.into_iter()) {
                Err(error) if error.is_race() => last = error,
                outcome => return outcome,
            }
        }
        Err(last)
    }
}

/// The rules of both chains, in the order in which a packet meets them, without those of others
/// that stop nothing; none if the chains or their table are missing.
fn listed(nf: &mut Nfnetlink, family: Family) -> KernelResult<Vec<Listed>> {
    let mut table = nf.table(family.nfproto(), Table::Filter.as_str());
    let mut all = Vec::new();
    for chain in Chain::ALL {
        let read = |rule: Attributes<'_>| {
            let own = expr::read(rule).map(|(handle, subject)| Listed::Own {
                chain,
                handle,
                subject,
            });
            own.or_else(|| others::read(rule))
        };
        all.extend(table.rules(chain.as_str(), &read)?);
    }
    Ok(all)
}

/// The requests that delete netpipe's rules for the same packets from these chains.
fn deletions(rule: &Rule, all: &[Listed], from: &[Chain]) -> Vec<Request> {
    let deletion = |listed: &Listed| match listed {
        Listed::Own {
            chain,
            handle,
            subject,
        } if *subject == rule.subject && from.contains(chain) => {
            let family = rule.family.nfproto();
            Some(nfsock::change(NFT_MSG_DELRULE, 0, family, |body| {
                write_place(body, rule.table, *chain);
                body.put(NFTA_RULE_HANDLE, &handle.to_be_bytes());
            }))
        }
        _ => None,
    };
    all.iter().filter_map(deletion).collect()
}

fn append(rule: &Rule) -> Request {
    let flags = NLM_F_CREATE | NLM_F_APPEND;
    nfsock::change(NFT_MSG_NEWRULE, flags, rule.family.nfproto(), |body| {
        write_place(body, rule.table, rule.chain);
        expr::write(body, &rule.subject);
    })
}

fn write_place(body: &mut Writer, table: Table, chain: Chain) {
    body.string(NFTA_TABLE, table.as_str());
    body.string(NFTA_RULE_CHAIN, chain.as_str());
}

fn shown(rules: &[&Rule]) -> String {
    let commands: Vec<_> = rules.iter().map(|rule| format!("`{rule}`")).collect();
    commands.join(" and ")
}

fn failed(what: &str, error: KernelError) -> Error {
    let denied = matches!(error.errno, libc::EPERM | libc::EACCES);
    let failed = Error::failed(what).because(error);
    if denied {
        failed.hint("run it as root (CAP_NET_ADMIN)")
    } else {
        failed
    }
}
