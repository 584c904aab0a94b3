//! nf_tables' part of netlink: questions, and batches that apply as a whole or not at all.
//!
//! Source: linux/netfilter/nfnetlink.h, net/netfilter/nfnetlink.c.

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;

use super::uapi::*;
use crate::events::QUIET;
use crate::netlink::attribute::{Attributes, Writer};
use crate::netlink::{KernelError, KernelResult, NetlinkSocket, Request};

/// `NFNL_SUBSYS_NFTABLES`: the upper byte of every nf_tables message type.
const NFTABLES: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
/// `NFNL_BATCH_GENID`: the batch is refused unless the rules still are of that generation.
const NFNL_BATCH_GENID: u16 = 1;
/// Bytes of `struct nfgenmsg`: family, version, and a number in the network's order.
const NFGENMSG: usize = 4;

pub(super) fn change(kind: u16, flags: u16, family: u8, body: impl FnOnce(&mut Writer)) -> Request {
    request(kind, flags | NLM_F_ACK, family, body)
}

fn request(kind: u16, flags: u16, family: u8, body: impl FnOnce(&mut Writer)) -> Request {
    let mut writer = Writer::after(&[family, 0, 0, 0]);
    body(&mut writer);
    Request::new(NFTABLES << 8 | kind, flags, &writer.0)
}

/// Whether this kernel has no nf_tables, or no netfilter netlink at all. A message type
/// without a subsystem is EINVAL (`nfnetlink_rcv_msg`).
pub(super) fn is_unsupported(error: &KernelError) -> bool {
    matches!(
        error.errno,
        libc::EINVAL | libc::EOPNOTSUPP | libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT
    )
}

/// A socket in the network namespace of the thread that opened it.
pub(super) struct Nfnetlink(pub(super) NetlinkSocket);

impl Nfnetlink {
    pub(super) fn open() -> KernelResult<Self> {
        Self::open_as(false)
    }

    /// The agent ignores the changes by a quiet socket, so they cause no comparison.
    pub(super) fn open_as(is_quiet: bool) -> KernelResult<Self> {
        match is_quiet {
            true => NetlinkSocket::open_among(NETLINK_NETFILTER, QUIET).map(Self),
            false => NetlinkSocket::open_on(NETLINK_NETFILTER).map(Self),
        }
    }

    /// Closes the socket on another thread. After a deletion, that takes some 15 ms (`nft_rcv_nl_event`).
    pub(super) fn close_later(self) {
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
        body: impl FnOnce(&mut Writer),
        parse: impl Fn(u8, Attributes<'_>) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        let found = self.0.ask(request(kind, NLM_F_DUMP, family, body), |body| {
            parse(*body.first()?, Attributes(body.get(NFGENMSG..)?))
        });
        match found {
            Err(error) if error.errno == libc::ENOENT => Ok(Vec::new()),
            found => found,
        }
    }

    pub(super) fn get<T>(
        &mut self,
        kind: u16,
        family: u8,
        body: impl FnOnce(&mut Writer),
        parse: impl Fn(Attributes<'_>) -> Option<T>,
    ) -> KernelResult<Option<T>> {
        let found = self.0.ask(request(kind, 0, family, body), |body| {
            parse(Attributes(body.get(NFGENMSG..)?))
        });
        match found {
            Err(error) if error.errno == libc::ENOENT => Ok(None),
            found => Ok(found?.pop()),
        }
    }

    /// The number of the rules' present generation: it grows with every change.
    pub(super) fn generation(&mut self) -> KernelResult<u32> {
        let found = self.get(NFT_MSG_GETGEN, 0, |_| {}, |all| all.be32(NFTA_GEN_ID))?;
        found.ok_or_else(|| Errno::EPROTO.into())
    }

    /// Applies changes as one transaction, if the rules still are of `generation`
    /// (ERESTART if not). Returns when the kernel has committed them.
    pub(super) fn batch(
        &mut self,
        generation: u32,
        changes: impl Iterator<Item = Request>,
    ) -> KernelResult<()> {
        self.send(generation, changes, true)
    }

    /// Has the kernel check changes and discard them, as it does with a batch that has no end.
    pub(super) fn rehearse(&mut self, changes: impl Iterator<Item = Request>) -> KernelResult<()> {
        self.send(0, changes, false)
    }

    fn send(
        &mut self,
        generation: u32,
        changes: impl Iterator<Item = Request>,
        commits: bool,
    ) -> KernelResult<()> {
        let [high, low] = NFTABLES.to_be_bytes();
        let mut begin = Writer::after(&[0, 0, high, low]);
        begin.be32(NFNL_BATCH_GENID, generation);
        let begin = Request::new(BATCH_BEGIN, 0, &begin.0);
        let end = Request::new(BATCH_END, 0, &[0, 0, high, low]);
        let whole = std::iter::once(begin)
            .chain(changes)
            .chain(commits.then_some(end));
        self.0.batch(whole.collect())
    }
}
