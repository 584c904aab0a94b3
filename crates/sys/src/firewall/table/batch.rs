//! Builds the netlink messages that change an nftables table.
//!
//! Nothing reaches the kernel until `commit`, which applies all commands in order as one
//! transaction. So a batch can delete a table and build it again, and no packet meets the firewall
//! in between.
//!
//! Source: linux/netfilter/nf_tables.h; net/netfilter/nf_tables_api.c.

use std::time::Duration;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::{NfHook, NftChain, NftFamily};
use crate::firewall::accept_rule_codec::encode_userdata_comment;
use crate::firewall::nfnetlink::{self, NfnetlinkSocket};
use crate::firewall::nft_expr::NftExpr;
use crate::firewall::set::{NftSet, SetElement};
use crate::firewall::uapi::*;
use crate::netlink::attribute::AttributeWriter;
use crate::netlink::{KernelResult, NetlinkRequest};

/// The maximum number of set elements per message, whose element list must stay below 64 KiB. The
/// largest possible element, a 64-byte key with a jump to a chain of the longest name, takes 356
/// bytes.
const MAX_ELEMENTS_PER_MESSAGE: usize = 180;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ElementChange {
    Add,
    Delete,
}

fn choose_route_or_filter_chain_type(hook: NfHook, priority: i32) -> &'static str {
    // Use type `route`, so that a packet whose mark changes here is rerouted, as in the iptables
    // mangle table.
    if hook == NfHook::Output && priority == libc::NF_IP_PRI_MANGLE { "route" } else { "filter" }
}

/// Returns a hook's number. The ARP family numbers its hooks differently (linux/netfilter_arp.h).
fn kernel_hook_number(family: NftFamily, hook: NfHook) -> u32 {
    const NF_ARP_IN: u32 = 0;
    const NF_ARP_OUT: u32 = 1;

    match family {
        NftFamily::Arp if hook == NfHook::Output => NF_ARP_OUT,
        NftFamily::Arp => NF_ARP_IN,
        _ => hook as u32,
    }
}

/// A batch of changes to one table, which the kernel applies atomically.
pub(super) struct TableBatch<'a> {
    family: NftFamily,
    table: &'a str,
    pub(super) requests: Vec<NetlinkRequest>,
}

impl<'a> TableBatch<'a> {
    pub(super) fn new(family: NftFamily, table: &'a str) -> Self {
        Self { family, table, requests: Vec::new() }
    }

    /// Commits the batch even if the ruleset has changed since it was read, because other programs
    /// normally change only their own tables.
    pub(super) fn commit(self, nf: &mut NfnetlinkSocket) -> KernelResult<()> {
        nf.commit_batch(nfnetlink::ANY_GENERATION, self.requests.into_iter())
    }

    /// Creates the table, with `owner` as its comment. If `owner` is `None`, the table belongs to
    /// the socket that creates it.
    pub(super) fn queue_table_creation(&mut self, owner: Option<&str>) {
        let flags = NLM_F_CREATE | NLM_F_EXCL;
        self.push_request(NFT_MSG_NEWTABLE, flags, |body| match owner {
            Some(owner) => body.put(NFTA_TABLE_USERDATA, &encode_userdata_comment(owner)),
            None => body.put_be32(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER),
        });
    }

    /// Deletes the table and its contents. Creates the table first, so that the deletion succeeds
    /// even if another process has just deleted it.
    pub(super) fn delete_table(&mut self) {
        self.push_request(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {});
        self.push_request(NFT_MSG_DELTABLE, 0, |_| {});
    }

    pub(super) fn queue_set_creations<'s>(&mut self, sets: impl IntoIterator<Item = &'s NftSet>) {
        for (id, set) in (1..).zip(sets) {
            self.push_request(NFT_MSG_NEWSET, NLM_F_CREATE, |body| set.encode(id, body));
        }
    }

    pub(super) fn queue_set_flush(&mut self, set: &str) {
        // Without an element list, this message deletes all elements.
        self.push_request(NFT_MSG_DELSETELEM, 0, |body| {
            body.put_str(NFTA_SET_NAME, set);
        });
    }

    pub(super) fn queue_set_element_additions(
        &mut self,
        elements: &[SetElement],
        timeout: Option<Duration>,
    ) {
        self.push_element_requests(ElementChange::Add, elements, timeout);
    }

    pub(super) fn queue_set_element_deletions(&mut self, elements: &[SetElement]) {
        self.push_element_requests(ElementChange::Delete, elements, None);
    }

    fn push_element_requests(
        &mut self,
        change: ElementChange,
        elements: &[SetElement],
        timeout: Option<Duration>,
    ) {
        let (kind, flags) = match change {
            ElementChange::Add => (NFT_MSG_NEWSETELEM, NLM_F_CREATE),
            ElementChange::Delete => (NFT_MSG_DELSETELEM, 0),
        };
        let with_value = change == ElementChange::Add;

        // One message names one set and has a limited size. So the elements are split wherever the
        // set changes, and long runs are split again.
        let runs_of_one_set = elements.chunk_by(|a, b| a.set == b.set);
        for chunk in runs_of_one_set.flat_map(|run| run.chunks(MAX_ELEMENTS_PER_MESSAGE)) {
            self.push_request(kind, flags, |body| {
                body.put_str(NFTA_SET_NAME, &chunk[0].set);
                body.put_nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    for element in chunk {
                        element.encode(list, with_value, timeout);
                    }
                });
            });
        }
    }

    /// Creates an empty chain, with the hook of `template` if it has one. If `port` names an
    /// interface, the hook is bound to that interface, and the chain's policy is drop.
    pub(super) fn queue_chain_creation(
        &mut self,
        name: &str,
        template: Option<&NftChain>,
        port: Option<&str>,
    ) {
        let family = self.family;
        self.push_request(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |body| {
            body.put_str(NFTA_CHAIN_NAME, name);
            let Some((hook_point, priority)) = template.and_then(|chain| chain.hook) else {
                return;
            };

            let is_nat = template.is_some_and(|chain| chain.is_nat);
            let kind = if is_nat {
                "nat"
            } else {
                choose_route_or_filter_chain_type(hook_point, priority)
            };
            let hook_number = kernel_hook_number(family, hook_point);

            body.put_str(NFTA_CHAIN_TYPE, kind);
            if port.is_some() {
                body.put_be32(NFTA_CHAIN_POLICY, NF_DROP);
            }
            body.put_nested(NFTA_CHAIN_HOOK, |hook| {
                hook.put_be32(NFTA_HOOK_HOOKNUM, hook_number);
                hook.put_be32(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
                if let Some(port) = port {
                    hook.put_str(NFTA_HOOK_DEV, port);
                }
            });
        });
    }

    pub(super) fn queue_chain_flush(&mut self, chain: &str) {
        // Without a rule handle, this message deletes all of the chain's rules.
        self.push_request(NFT_MSG_DELRULE, 0, |body| {
            body.put_str(NFTA_RULE_CHAIN, chain);
        });
    }

    pub(super) fn queue_chain_deletion(&mut self, chain: &str) {
        self.push_request(NFT_MSG_DELCHAIN, 0, |body| {
            body.put_str(NFTA_CHAIN_NAME, chain);
        });
    }

    pub(super) fn add_rule(&mut self, chain: &str, terms: &[NftExpr], comment: Option<&str>) {
        self.push_request(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |body| {
            body.put_str(NFTA_RULE_CHAIN, chain);
            body.put_nested(NFTA_RULE_EXPRESSIONS, |list| {
                for term in terms {
                    term.encode(list);
                }
            });
            if let Some(comment) = comment {
                body.put(NFTA_RULE_USERDATA, &encode_userdata_comment(comment));
            }
        });
    }

    pub(super) fn push_request(
        &mut self,
        kind: u16,
        flags: u16,
        write_attributes: impl FnOnce(&mut AttributeWriter),
    ) {
        let request = nfnetlink::build_acked_nft_request(kind, flags, self.family as u8, |body| {
            body.put_str(NFTA_TABLE, self.table);
            write_attributes(body);
        });
        self.requests.push(request);
    }
}
