//! The netlink transport for nf_tables: queries, and batches that are applied atomically.
//!
//! Others may change the rules between a query and the batch that is based on it. So a caller first
//! reads the *generation*, the kernel's count of changes to the ruleset, and passes it to
//! `commit_batch`, which fails if anything has changed meanwhile.
//!
//! Source: linux/netfilter/nfnetlink.h, net/netfilter/nfnetlink.c.

use std::cell::Cell;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use nix::errno::Errno;

use super::uapi::*;
use crate::events::IGNORED_NETLINK_PORT_IDS;
use crate::netlink::attribute::{AttributeReader, AttributeWriter};
use crate::netlink::{KernelError, KernelResult, NetlinkRequest, NetlinkSocket};
use crate::process::close_sockets_in_background;

/// The nf_tables subsystem id, which is the upper byte of every nf_tables message type.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
/// The batch attribute that makes the kernel reject the batch unless the ruleset still has the
/// given generation.
const NFNL_BATCH_GENID: u16 = 1;
/// The size of `struct nfgenmsg`: family, version, and a resource id in network byte order.
const NFGENMSG_BYTES: usize = 4;

/// The `family` that makes a request apply to all families (`NFPROTO_UNSPEC`).
pub(super) const ALL_FAMILIES: u8 = 0;

/// The value to pass as a batch's ruleset generation, so that the batch is applied even if the
/// ruleset has changed.
pub(super) const ANY_GENERATION: u32 = 0;

pub(super) fn write_no_attributes(_: &mut AttributeWriter) {}

/// Builds a change for a batch, which the kernel will acknowledge. `body` writes its attributes.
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

fn is_nft_delete_request(request: &NetlinkRequest) -> bool {
    [NFT_MSG_DELTABLE, NFT_MSG_DELCHAIN, NFT_MSG_DELRULE, NFT_MSG_DELSETELEM]
        .iter()
        .any(|kind| request.kind == NFNL_SUBSYS_NFTABLES << 8 | kind)
}

/// Returns whether the error means that the kernel lacks nf_tables, or netfilter netlink
/// altogether. A message for a missing subsystem fails with EINVAL (`nfnetlink_rcv_msg`).
pub(super) fn is_nftables_unsupported(error: &KernelError) -> bool {
    matches!(
        error.errno,
        libc::EINVAL | libc::EOPNOTSUPP | libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT
    )
}

/// Whether a change to the ruleset makes the agent recheck the firewall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentRecheck {
    Trigger,
    /// The change triggers no recheck: it is sent from a netlink port id whose events the agent
    /// ignores.
    Skip,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchMode {
    Commit,
    DryRun,
}

/// A netfilter netlink socket, in the network namespace of the thread that opened it.
pub(super) struct NfnetlinkSocket {
    pub(super) netlink: NetlinkSocket,
    /// `None` if a table ends with the socket. Declared last, so that it is dropped last.
    closer: Option<BackgroundCloser>,
}

/// Until the kernel has freed what a batch has deleted, closing a netfilter socket waits, on Linux 6.1
/// in any namespace, for about 15 ms (`nft_rcv_nl_event` in net/netfilter/nf_tables_api.c).
const SLOW_CLOSE_PERIOD: Duration = Duration::from_millis(50);

thread_local! {
    static LAST_DELETION: Cell<Option<Instant>> = const { Cell::new(None) };
}

#[derive(Default)]
struct BackgroundCloser(Option<OwnedFd>);

impl Drop for BackgroundCloser {
    fn drop(&mut self) {
        close_sockets_in_background(Vec::from_iter(self.0.take()));
    }
}

impl Drop for NfnetlinkSocket {
    fn drop(&mut self) {
        let last_deletion = LAST_DELETION.get();
        if last_deletion.is_some_and(|time| time.elapsed() < SLOW_CLOSE_PERIOD) {
            self.defer_socket_close_to_background();
        }
    }
}

impl NfnetlinkSocket {
    /// Wraps a socket that owns a table, and so must be closed at once.
    pub(super) fn wrap_table_owning_socket(netlink: NetlinkSocket) -> Self {
        Self { netlink, closer: None }
    }

    pub(super) fn open() -> KernelResult<Self> {
        Self::open_with_agent_recheck_mode(AgentRecheck::Trigger)
    }

    pub(super) fn open_with_agent_recheck_mode(recheck: AgentRecheck) -> KernelResult<Self> {
        let socket = match recheck {
            AgentRecheck::Trigger => NetlinkSocket::open_protocol(NETLINK_NETFILTER)?,
            AgentRecheck::Skip => {
                NetlinkSocket::open_in_port_id_range(NETLINK_NETFILTER, IGNORED_NETLINK_PORT_IDS)?
            }
        };
        Ok(Self { netlink: socket, closer: Some(BackgroundCloser::default()) })
    }

    /// For a namespace in which another program may just have deleted something.
    pub(super) fn close_in_background(mut self) {
        self.defer_socket_close_to_background();
    }

    fn defer_socket_close_to_background(&mut self) {
        if let Some(closer) = &mut self.closer {
            closer.0 = self.netlink.duplicate_fd().ok();
        }
    }

    /// Dumps nf_tables objects of `family`, which may be `ALL_FAMILIES`. `parse` gets each object's
    /// family and attributes, and returns `None` to skip it. A missing table, chain or set gives an
    /// empty list, because another process may delete it at any time.
    pub(super) fn dump<T>(
        &mut self,
        kind: u16,
        family: u8,
        write_attributes: impl FnOnce(&mut AttributeWriter),
        parse: impl Fn(u8, AttributeReader<'_>) -> Option<T>,
    ) -> KernelResult<Vec<T>> {
        let request = build_nft_request(kind, NLM_F_DUMP, family, write_attributes);
        let result = self.netlink.send_request(request, |reply| {
            parse(*reply.first()?, AttributeReader(reply.get(NFGENMSG_BYTES..)?))
        });
        match result {
            Err(error) if error.errno == libc::ENOENT => Ok(Vec::new()),
            result => result,
        }
    }

    /// Queries one nf_tables object. Returns `None` if it does not exist, or `parse` rejects it.
    pub(super) fn get_object<T>(
        &mut self,
        kind: u16,
        family: u8,
        write_attributes: impl FnOnce(&mut AttributeWriter),
        parse: impl Fn(AttributeReader<'_>) -> Option<T>,
    ) -> KernelResult<Option<T>> {
        let request = build_nft_request(kind, 0, family, write_attributes);
        let result = self
            .netlink
            .send_request(request, |reply| parse(AttributeReader(reply.get(NFGENMSG_BYTES..)?)));
        match result {
            Err(error) if error.errno == libc::ENOENT => Ok(None),
            result => Ok(result?.pop()),
        }
    }

    /// Returns the ruleset's current generation number, which increases with every change.
    pub(super) fn get_ruleset_generation(&mut self) -> KernelResult<u32> {
        let generation =
            self.get_object(NFT_MSG_GETGEN, ALL_FAMILIES, write_no_attributes, |attributes| {
                attributes.find_be32(NFTA_GEN_ID)
            })?;
        generation.ok_or_else(|| Errno::EPROTO.into())
    }

    /// Applies `changes` as one transaction, and returns once the kernel has committed them. Fails
    /// with ERESTART if the ruleset no longer has this `generation`.
    pub(super) fn commit_batch(
        &mut self,
        generation: u32,
        changes: impl Iterator<Item = NetlinkRequest>,
    ) -> KernelResult<()> {
        self.send_batch(generation, changes, BatchMode::Commit)
    }

    /// Validates `changes` without applying them, by sending a batch with no end message, which the
    /// kernel checks and then discards.
    pub(super) fn dry_run_batch(
        &mut self,
        changes: impl Iterator<Item = NetlinkRequest>,
    ) -> KernelResult<()> {
        self.send_batch(ANY_GENERATION, changes, BatchMode::DryRun)
    }

    fn send_batch(
        &mut self,
        generation: u32,
        changes: impl Iterator<Item = NetlinkRequest>,
        mode: BatchMode,
    ) -> KernelResult<()> {
        // In the `nfgenmsg` header of a batch's first and last message, the resource id names the
        // subsystem.
        let [high, low] = NFNL_SUBSYS_NFTABLES.to_be_bytes();
        let header = [0, 0, high, low];
        let mut begin = AttributeWriter::with_header(&header);
        begin.put_be32(NFNL_BATCH_GENID, generation);

        let mut batch = vec![NetlinkRequest::new(NFNL_MSG_BATCH_BEGIN, 0, &begin.0)];
        batch.extend(changes);
        if mode == BatchMode::Commit {
            batch.push(NetlinkRequest::new(NFNL_MSG_BATCH_END, 0, &header));
        }
        let has_deletion = batch.iter().any(is_nft_delete_request);
        let outcome = self.netlink.send_batch(batch);
        if has_deletion {
            LAST_DELETION.set(Some(Instant::now()));
        }
        outcome
    }
}
