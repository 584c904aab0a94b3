//! nf_tables' part of netlink: questions, and batches that apply as a whole or not at all.
//!
//! Source: linux/netfilter/nfnetlink.h, net/netfilter/nfnetlink.c.

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;

use super::uapi::*;
use crate::events::IGNORED_NETLINK_PORT_IDS;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};
use crate::netlink::{KernelError, KernelResult, NetlinkRequest, NetlinkSocket};

/// `NFNL_SUBSYS_NFTABLES`: the upper byte of every nf_tables message type.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
/// `NFNL_BATCH_GENID`: the batch is refused unless the rules still are of that generation.
const NFNL_BATCH_GENID: u16 = 1;
/// Bytes of `struct nfgenmsg`: family, version, and a number in the network's order.
const NFGENMSG_BYTES: usize = 4;

pub(super) fn build_acked_nft_request(
    kind: u16,
    flags: u16,
    family: u8,
    body: impl FnOnce(&mut AttributeWriter),
) -> NetlinkRequest {
    build_nft_request(kind, flags | NLM_F_ACK, family, body)
}

fn build_nft_request(
    kind: u16,
    flags: u16,
    family: u8,
    body: impl FnOnce(&mut AttributeWriter),
) -> NetlinkRequest {
    let mut writer = AttributeWriter::with_header(&[family, 0, 0, 0]);
    body(&mut writer);
    NetlinkRequest::new(NFNL_SUBSYS_NFTABLES << 8 | kind, flags, &writer.0)
}

/// Whether this kernel has no nf_tables, or no netfilter netlink at all. A message type
/// without a subsystem is EINVAL (`nfnetlink_rcv_msg`).
pub(super) fn is_nftables_unsupported(error: &KernelError) -> bool {
    matches!(
        error.errno,
        libc::EINVAL | libc::EOPNOTSUPP | libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT
    )
}

/// A socket in the network namespace of the thread that opened it.
pub(super) struct NfnetlinkSocket(pub(super) NetlinkSocket);

impl NfnetlinkSocket {
    pub(super) fn open() -> KernelResult<Self> {
        Self::open_optionally_ignored_by_agent(false)
    }

    /// The agent ignores the changes by a quiet socket, so they cause no comparison.
    pub(super) fn open_optionally_ignored_by_agent(is_quiet: bool) -> KernelResult<Self> {
        if is_quiet {
            NetlinkSocket::open_in_port_id_range(NETLINK_NETFILTER, IGNORED_NETLINK_PORT_IDS)
                .map(Self)
        } else {
            NetlinkSocket::open_protocol(NETLINK_NETFILTER).map(Self)
        }
    }

    /// Closes the socket on another thread. After a deletion, that takes some 15 ms (`nft_rcv_nl_event`).
    pub(super) fn close_in_background(self) {
        let thread = std::thread::Builder::new().name("nft-close".into());
        // Without a thread, the closure is dropped here, which closes the socket too.
        let _ = thread.spawn(move || drop(self));
    }

    /// Dumps objects; `parse` takes those that are wanted, by family and attributes. A table, chain or set that is
    /// missing has none: another process may delete it at any time.
    pub(super) fn dump<T>(
        &mut self,
        kind: u16,
        family: u8,
        body: impl FnOnce(&mut AttributeWriter),
        parse: impl Fn(u8, AttributeReader<'_>) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        let found = self
            .0
            .send_request(build_nft_request(kind, NLM_F_DUMP, family, body), |body| {
                parse(*body.first()?, AttributeReader(body.get(NFGENMSG_BYTES..)?))
            });
        match found {
            Err(error) if error.errno == libc::ENOENT => Ok(Vec::new()),
            found => found,
        }
    }

    pub(super) fn get_object<T>(
        &mut self,
        kind: u16,
        family: u8,
        body: impl FnOnce(&mut AttributeWriter),
        parse: impl Fn(AttributeReader<'_>) -> Option<T>,
    ) -> KernelResult<Option<T>> {
        let found = self
            .0
            .send_request(build_nft_request(kind, 0, family, body), |body| {
                parse(AttributeReader(body.get(NFGENMSG_BYTES..)?))
            });
        match found {
            Err(error) if error.errno == libc::ENOENT => Ok(None),
            found => Ok(found?.pop()),
        }
    }

    /// The number of the rules' present generation: it grows with every change.
    pub(super) fn get_ruleset_generation(&mut self) -> KernelResult<u32> {
        let found = self.get_object(NFT_MSG_GETGEN, 0, |_| {}, |all| all.find_be32(NFTA_GEN_ID))?;
        found.ok_or_else(|| Errno::EPROTO.into())
    }

    /// Applies changes as one transaction, if the rules still are of `generation`
    /// (ERESTART if not). Returns when the kernel has committed them.
    pub(super) fn commit_batch(
        &mut self,
        generation: u32,
        changes: impl Iterator<Item = NetlinkRequest>,
    ) -> KernelResult<()> {
        self.send_batch(generation, changes, true)
    }

    /// Has the kernel check changes and discard them, as it does with a batch that has no end.
    pub(super) fn dry_run_batch(
        &mut self,
        changes: impl Iterator<Item = NetlinkRequest>,
    ) -> KernelResult<()> {
        self.send_batch(0, changes, false)
    }

    fn send_batch(
        &mut self,
        generation: u32,
        changes: impl Iterator<Item = NetlinkRequest>,
        commits: bool,
    ) -> KernelResult<()> {
        let [high, low] = NFNL_SUBSYS_NFTABLES.to_be_bytes();
        let mut begin = AttributeWriter::with_header(&[0, 0, high, low]);
        begin.put_be32(NFNL_BATCH_GENID, generation);
        let begin = NetlinkRequest::new(NFNL_MSG_BATCH_BEGIN, 0, &begin.0);
        let end = NetlinkRequest::new(NFNL_MSG_BATCH_END, 0, &[0, 0, high, low]);
        let whole = std::iter::once(begin)
            .chain(changes)
            .chain(commits.then_some(end));
        self.0.send_batch(whole.collect())
    }
}
