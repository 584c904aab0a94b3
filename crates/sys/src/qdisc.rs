//! Reads and configures queueing disciplines (qdiscs), which delay, rate-limit, drop or corrupt the
//! packets that a link sends (tc(8), linux/pkt_sched.h, linux/rtnetlink.h).
//!
//! netpipe uses a netem for delay and loss, and a tbf (token bucket filter) for the rate. Either is
//! the link's root qdisc; with both, the tbf is the netem's child. A qdisc has no name or comment,
//! so netpipe recognises its own by their handles, and calls all others *foreign*.

use std::fmt;

use libc::{TCA_KIND, TCA_OPTIONS};
use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage};

use crate::netlink::attribute::{
    AttributeReader, AttributeWriter, find_attribute, parse_string_lossy, strip_trailing_nul,
};
use crate::netlink::{KernelResult, NetlinkSocket};

/// The handle of netpipe's netem qdisc. The handle also marks the qdisc as netpipe's: 6e70 is `np`
/// in ASCII.
///
/// The upper 16 bits identify a qdisc, and the lower 16 a class in it. `tc` writes this handle as
/// `6e70:`.
pub const NETEM_HANDLE: u32 = 0x6e70_0000;
pub const TBF_HANDLE: u32 = 0x6e71_0000;
/// The id of netem's only class, to which a child qdisc is attached.
const NETEM_CLASS_ID: u32 = NETEM_HANDLE | 1;
const TBF_CLASS_ID: u32 = TBF_HANDLE | 1;
const FQ_CODEL_HANDLE: u32 = 0x6e72_0000;
/// The parent id that denotes a link's root qdisc.
const TC_H_ROOT: u32 = 0xffff_ffff;
/// The parent id and the handle of a link's ingress qdisc.
const TC_H_INGRESS: u32 = 0xffff_fff1;
const INGRESS_HANDLE: u32 = 0xffff_0000;

/// The length of `struct tcmsg`, the header before a qdisc message's attributes.
const TCMSG_BYTES: usize = 20;
const TCM_IFINDEX_OFFSET: usize = 4;
const TCM_HANDLE_OFFSET: usize = 8;
const TCM_PARENT_OFFSET: usize = 12;

const TCA_FQ_CODEL_TARGET: u16 = 1;
const TCA_FQ_CODEL_LIMIT: u16 = 2;
const TCA_FQ_CODEL_INTERVAL: u16 = 3;

// The attribute types of netem's options (linux/pkt_sched.h).
const TCA_NETEM_CORR: u16 = 1;
const TCA_NETEM_REORDER: u16 = 3;
const TCA_NETEM_CORRUPT: u16 = 4;
const TCA_NETEM_LOSS: u16 = 5;
const TCA_NETEM_RATE: u16 = 6;
const TCA_NETEM_LATENCY64: u16 = 10;
const TCA_NETEM_JITTER64: u16 = 11;
const TCA_NETEM_SLOT: u16 = 12;
/// The length of `struct tc_netem_qopt`, the header before netem's option attributes.
const NETEM_QOPT_BYTES: usize = 24;
const NETEM_DELAY_OFFSET: usize = 0;
const NETEM_LIMIT_OFFSET: usize = 4;
const NETEM_LOSS_OFFSET: usize = 8;
const NETEM_GAP_OFFSET: usize = 12;
const NETEM_DUPLICATE_OFFSET: usize = 16;
const NETEM_JITTER_OFFSET: usize = 20;

// The layout of `struct tc_tbf_qopt`: two `struct tc_ratespec` of 12 bytes each (the second is the
// unused peak rate), then limit, buffer and mtu.
const TBF_QOPT_BYTES: usize = 36;
const TBF_LINKLAYER_OFFSET: usize = 1;
const TBF_RATE_OFFSET: usize = 8;
const TBF_LIMIT_OFFSET: usize = 24;
const TBF_BUFFER_OFFSET: usize = 28;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
/// The link layer type for a tbf's rate. With this type set, the kernel computes transmission times
/// itself, and needs no rate table.
const TC_LINKLAYER_ETHERNET: u8 = 1;
/// The length of a packet scheduler tick in nanoseconds (`PSCHED_SHIFT` in
/// include/net/pkt_sched.h). It is unchanged since 2009, and shown in /proc/net/psched.
pub const PSCHED_TICK_NANOS: u64 = 64;

/// The parameters of a netem qdisc. Times are in nanoseconds, and probabilities are fractions of
/// `u32::MAX`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Netem {
    /// The maximum number of queued packets.
    pub limit: u32,
    pub delay: u64,
    pub jitter: u64,
    pub loss: u32,
    pub duplicate: u32,
    pub corrupt: u32,
    pub reorder: u32,
    /// The reordering gap: every `gap`-th packet may be reordered. 0 disables reordering.
    pub gap: u32,
    /// Whether the qdisc has options or a child that netpipe never configures.
    pub has_foreign_options: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tbf {
    /// The rate in bytes per second.
    pub rate: u64,
    /// The number of bytes that may be sent in one burst.
    pub burst: u32,
    /// The number of bytes that may be queued.
    pub limit: u32,
}

impl Tbf {
    /// Returns whether `actual` equals these parameters, allowing for rounding: the kernel stores
    /// the burst as a time in ticks.
    fn matches_within_rounding(&self, actual: &Self) -> bool {
        const SLACK_BYTES: u64 = 2;
        const SLACK_TICKS: u64 = 4;

        // The burst is converted from bytes to ticks and back, and each conversion rounds. The
        // faster the link, the more bytes one tick stands for, so the tolerance grows with the
        // rate.
        let bytes_sent_in_slack_ticks =
            self.rate / (1_000_000_000 / (SLACK_TICKS * PSCHED_TICK_NANOS));
        let thousandth_of_burst = u64::from(self.burst) / 1000;
        let tolerance = SLACK_BYTES + bytes_sent_in_slack_ticks + thousandth_of_burst;
        let is_same_burst = u64::from(self.burst.abs_diff(actual.burst)) <= tolerance;
        is_same_burst && self.rate == actual.rate && self.limit == actual.limit
    }
}

/// The parameters of fq_codel, which gives each flow a queue of its own, and keeps it short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FqCodel {
    /// The maximum number of packets in all queues.
    pub limit: u32,
    /// A flow loses packets once they have waited longer than this for `interval_micros`.
    pub target_micros: u32,
    pub interval_micros: u32,
}

impl FqCodel {
    /// The kernel counts time in units of 1024 ns, and rounds down in both directions.
    fn matches_within_rounding(&self, actual: &Self) -> bool {
        const SLACK_MICROS: u32 = 2;
        self.limit == actual.limit
            && self.target_micros.abs_diff(actual.target_micros) <= SLACK_MICROS
            && self.interval_micros.abs_diff(actual.interval_micros) <= SLACK_MICROS
    }
}

/// A rate that many flows share: a tbf as the root, and fq_codel as its queue if the kernel has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedRateLimit {
    pub tbf: Tbf,
    pub queue: FqCodel,
}

impl SharedRateLimit {
    /// Returns whether `link` has this limit. Any other queue will do too, such as the tbf's own
    /// FIFO, but a tbf whose queue was deleted drops everything.
    pub fn is_rate_limit_installed_on_link(&self, qdiscs: &[Qdisc], link: u32) -> bool {
        let root = ShapingQdiscs { netem: None, tbf: Some(self.tbf) };
        let is_right_queue = |queue: &Qdisc| match queue.fq_codel {
            Some(actual) if queue.handle == FQ_CODEL_HANDLE => {
                self.queue.matches_within_rounding(&actual)
            }
            _ => true,
        };
        root.matches_within_rounding(&classify_root_qdisc_ownership(qdiscs, link).netpipe_shaping())
            && qdiscs
                .iter()
                .find(|qdisc| qdisc.link == link && qdisc.parent == TBF_CLASS_ID)
                .is_some_and(is_right_queue)
    }
}

/// The qdiscs that netpipe has added to a link. If both exist, the tbf is the netem's child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShapingQdiscs {
    pub netem: Option<Netem>,
    pub tbf: Option<Tbf>,
}

impl ShapingQdiscs {
    pub fn is_empty(&self) -> bool {
        self.netem.is_none() && self.tbf.is_none()
    }

    /// Returns whether the qdiscs that the kernel reports, `actual`, are the ones described here,
    /// apart from the kernel's rounding of the burst.
    pub fn matches_within_rounding(&self, actual: &Self) -> bool {
        let tbf_matches = match (&self.tbf, &actual.tbf) {
            (Some(expected), Some(actual)) => expected.matches_within_rounding(actual),
            (expected, actual) => expected.is_none() && actual.is_none(),
        };
        tbf_matches && self.netem == actual.netem
    }

    /// Returns whether the burst is smaller than in `before`, so that the queue must go. A tbf checks
    /// a packet's size only on arrival. A queued one that exceeds the new burst would never get
    /// enough tokens, and block the link for good (`tbf_dequeue` in net/sched/sch_tbf.c).
    pub fn has_smaller_tbf_burst_than(&self, before: &Self) -> bool {
        self.tbf
            .zip(before.tbf)
            .is_some_and(|(new, old)| new.burst < old.burst && !new.matches_within_rounding(&old))
    }
}

/// Who configured a link's root qdisc.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RootQdiscOwnership {
    KernelDefault,
    Netpipe(ShapingQdiscs),
    /// Another program's qdisc, with its kind and handle.
    Foreign(String, u32),
}

impl RootQdiscOwnership {
    /// Returns netpipe's qdiscs on the link. The result is empty if the root qdisc is the kernel's
    /// default or another program's.
    pub fn netpipe_shaping(&self) -> ShapingQdiscs {
        match self {
            Self::Netpipe(shaping) => *shaping,
            Self::KernelDefault | Self::Foreign(..) => ShapingQdiscs::default(),
        }
    }
}

/// Names the root qdisc in messages. A foreign qdisc is shown by its kind and handle, as in tc(8).
impl fmt::Display for RootQdiscOwnership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KernelDefault => f.write_str("none"),
            Self::Netpipe(_) => f.write_str("another one"),
            Self::Foreign(kind, handle) => {
                write!(f, "{} {:x}:", netpipe_spec::escape_and_truncate(kind), handle >> 16)
            }
        }
    }
}

/// One qdisc of the kernel's dump. The last fields hold the options of a qdisc of that kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Qdisc {
    /// The interface index of the qdisc's link.
    pub link: u32,
    handle: u32,
    parent: u32,
    kind: String,
    netem: Option<Netem>,
    tbf: Option<Tbf>,
    fq_codel: Option<FqCodel>,
}

/// Lists all qdiscs, also those that the kernel creates by itself, such as a tbf's FIFO.
pub fn list(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Qdisc>> {
    let mut message = TcMessage::default();
    message.attributes = vec![TcAttribute::DumpInvisible];
    let request = RouteNetlinkMessage::GetQdisc(message);
    netlink.dump_with_parser(&request, parse_qdisc_message)
}

pub fn classify_root_qdisc_ownership(qdiscs: &[Qdisc], link: u32) -> RootQdiscOwnership {
    let Some(root) = find_non_default_qdisc(qdiscs, link, TC_H_ROOT) else {
        return RootQdiscOwnership::KernelDefault;
    };
    if let Some(tbf) = root.netpipe_tbf() {
        return RootQdiscOwnership::Netpipe(ShapingQdiscs { netem: None, tbf: Some(tbf) });
    }
    let Some(mut netem) = root.netpipe_netem() else {
        return RootQdiscOwnership::Foreign(root.kind.clone(), root.handle);
    };

    // The root qdisc is netpipe's netem. Its child should be netpipe's tbf or nothing; any other
    // child was added by someone else, and sets `has_foreign_options`.
    let child = find_non_default_qdisc(qdiscs, link, NETEM_CLASS_ID);
    let tbf = child.and_then(Qdisc::netpipe_tbf);
    let has_foreign_child = child.is_some() && tbf.is_none();
    netem.has_foreign_options |= has_foreign_child;
    RootQdiscOwnership::Netpipe(ShapingQdiscs { netem: Some(netem), tbf })
}

/// Finds the link's qdisc below `parent`, unless it is the default. The default qdisc always has
/// handle 0, whichever kind the administrator has chosen for it.
fn find_non_default_qdisc(qdiscs: &[Qdisc], link: u32, parent: u32) -> Option<&Qdisc> {
    qdiscs.iter().find(|qdisc| qdisc.link == link && qdisc.parent == parent && qdisc.handle != 0)
}

impl Qdisc {
    fn netpipe_netem(&self) -> Option<Netem> {
        self.netem.filter(|_| self.handle == NETEM_HANDLE)
    }

    fn netpipe_tbf(&self) -> Option<Tbf> {
        self.tbf.filter(|_| self.handle == TBF_HANDLE)
    }
}

/// Adds a netem as the link's root qdisc, or updates the existing netem.
///
/// # Errors
/// ENOENT if the kernel lacks netem, ENODEV if the link does not exist, or any other kernel error.
pub fn set_netem(netlink: &mut NetlinkSocket, link: u32, netem: &Netem) -> KernelResult<()> {
    replace(
        netlink,
        build_tc_message(link, NETEM_HANDLE, TC_H_ROOT),
        "netem",
        encode_netem_options(netem),
    )
}

/// Adds or updates a tbf qdisc, as the link's root, or as the netem's child if `under_netem` is
/// set.
pub fn set_tbf(
    netlink: &mut NetlinkSocket,
    link: u32,
    under_netem: bool,
    tbf: &Tbf,
) -> KernelResult<()> {
    let parent = if under_netem { NETEM_CLASS_ID } else { TC_H_ROOT };
    replace(netlink, build_tc_message(link, TBF_HANDLE, parent), "tbf", encode_tbf_options(tbf))
}

/// Returns whether another program has replaced the queue of netpipe's tbf.
pub fn has_foreign_child_qdisc_under_tbf(qdiscs: &[Qdisc], link: u32) -> bool {
    find_non_default_qdisc(qdiscs, link, TBF_CLASS_ID)
        .is_some_and(|queue| queue.handle != FQ_CODEL_HANDLE)
}

/// Makes fq_codel the queue of netpipe's tbf, or updates it. Fails with ENOENT if the kernel lacks it.
pub fn set_fq_codel_as_tbf_child(
    netlink: &mut NetlinkSocket,
    link: u32,
    queue: &FqCodel,
) -> KernelResult<()> {
    let message = build_tc_message(link, FQ_CODEL_HANDLE, TBF_CLASS_ID);
    replace(netlink, message, "fq_codel", encode_fq_codel_options(queue))
}

/// Adds an ingress qdisc without filters to a link. Fails with EINVAL if the link already has one.
pub fn ensure_ingress_qdisc(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<()> {
    let message = build_tc_message(link, INGRESS_HANDLE, TC_H_INGRESS);
    replace(netlink, message, "ingress", Vec::new())
}

pub fn has_ingress_filters(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<bool> {
    let filters = RouteNetlinkMessage::GetFilter(build_tc_message(link, 0, INGRESS_HANDLE));
    Ok(!netlink.dump_with_parser(&filters, |_| Some(()))?.is_empty())
}

/// Deletes a link's root qdisc and its children, which restores the kernel's default. Returns
/// whether the qdisc existed.
pub fn delete_root(netlink: &mut NetlinkSocket, link: u32, handle: u32) -> KernelResult<bool> {
    delete(netlink, build_tc_message(link, handle, TC_H_ROOT))
}

pub fn delete_child_tbf(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<bool> {
    delete(netlink, build_tc_message(link, TBF_HANDLE, NETEM_CLASS_ID))
}

fn build_tc_message(link: u32, handle: u32, parent: u32) -> TcMessage {
    let mut message = TcMessage::with_index(i32::try_from(link).unwrap_or_default());
    message.header.handle = TcHandle::from(handle);
    message.header.parent = TcHandle::from(parent);
    message
}

/// Creates the qdisc that `message` addresses, or replaces the one in that place, like
/// `tc qdisc replace`.
fn replace(
    netlink: &mut NetlinkSocket,
    mut message: TcMessage,
    kind: &str,
    options: Vec<u8>,
) -> KernelResult<()> {
    message.attributes = vec![
        TcAttribute::Kind(kind.to_owned()),
        TcAttribute::Other(DefaultNla::new(TCA_OPTIONS, options)),
    ];
    let message = RouteNetlinkMessage::NewQdisc(message);
    netlink.send_change(&message, NLM_F_CREATE | NLM_F_REPLACE)
}

fn delete(netlink: &mut NetlinkSocket, message: TcMessage) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelQdisc(message))
}

pub(super) fn parse_qdisc_message(body: &[u8]) -> Option<Qdisc> {
    let u32_at = |offset: usize| parse_u32_at(body, offset);
    let attributes = body.get(TCMSG_BYTES..)?;
    let kind = strip_trailing_nul(find_attribute(attributes, TCA_KIND)?);
    let options = find_attribute(attributes, TCA_OPTIONS).unwrap_or_default();
    Some(Qdisc {
        link: u32_at(TCM_IFINDEX_OFFSET)?,
        handle: u32_at(TCM_HANDLE_OFFSET)?,
        parent: u32_at(TCM_PARENT_OFFSET)?,
        kind: parse_string_lossy(kind),
        netem: if kind == b"netem" { parse_netem_options(options) } else { None },
        tbf: if kind == b"tbf" { parse_tbf_options(options) } else { None },
        fq_codel: if kind == b"fq_codel" { parse_fq_codel_options(options) } else { None },
    })
}

fn parse_u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let bytes = bytes.get(offset..offset + 4)?.try_into().ok()?;
    Some(u32::from_ne_bytes(bytes))
}

fn parse_u64(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_ne_bytes(bytes.try_into().ok()?))
}

fn parse_netem_options(options: &[u8]) -> Option<Netem> {
    // The options start with a fixed struct, which has the delay and jitter as 32-bit counts of
    // ticks.
    let mut netem = Netem {
        delay: u64::from(parse_u32_at(options, NETEM_DELAY_OFFSET)?) * PSCHED_TICK_NANOS,
        limit: parse_u32_at(options, NETEM_LIMIT_OFFSET)?,
        loss: parse_u32_at(options, NETEM_LOSS_OFFSET)?,
        gap: parse_u32_at(options, NETEM_GAP_OFFSET)?,
        duplicate: parse_u32_at(options, NETEM_DUPLICATE_OFFSET)?,
        jitter: u64::from(parse_u32_at(options, NETEM_JITTER_OFFSET)?) * PSCHED_TICK_NANOS,
        ..Netem::default()
    };

    // Attributes follow the struct. The 64-bit times are in nanoseconds, and override the struct's.
    for (kind, value) in AttributeReader(options.get(NETEM_QOPT_BYTES..)?) {
        match kind {
            TCA_NETEM_LATENCY64 => netem.delay = parse_u64(value)?,
            TCA_NETEM_JITTER64 => netem.jitter = parse_u64(value)?,
            TCA_NETEM_CORRUPT => netem.corrupt = parse_u32_at(value, 0)?,
            TCA_NETEM_REORDER => netem.reorder = parse_u32_at(value, 0)?,
            _ => {}
        }
        if is_netem_option_netpipe_never_sets(kind, value) {
            netem.has_foreign_options = true;
        }
    }

    Some(netem)
}

fn is_netem_option_netpipe_never_sets(kind: u16, value: &[u8]) -> bool {
    match kind {
        // Correlations make each random choice depend on the previous one. netpipe writes zeros
        // here.
        TCA_NETEM_CORR => value.iter().any(|byte| *byte != 0),
        // netem can limit the rate itself, but netpipe uses a tbf for that.
        TCA_NETEM_RATE => parse_u32_at(value, 0) != Some(0),
        // The kernel reports a loss model only if it is not plain random loss (`dump_loss_model` in
        // net/sched/sch_netem.c). An empty attribute also means random loss.
        TCA_NETEM_LOSS => !value.is_empty(),
        TCA_NETEM_SLOT => true,
        // The corrupt and reorder attributes hold a probability and then a correlation. netpipe
        // never sets a correlation, so a nonzero one comes from another program.
        TCA_NETEM_CORRUPT | TCA_NETEM_REORDER => {
            parse_u32_at(value, 4).is_some_and(|correlation| correlation != 0)
        }
        _ => false,
    }
}

fn parse_tbf_options(options: &[u8]) -> Option<Tbf> {
    let parameters = find_attribute(options, TCA_TBF_PARMS)?;
    let rate32 = parse_u32_at(parameters, TBF_RATE_OFFSET).map(u64::from)?;
    let rate = find_attribute(options, TCA_TBF_RATE64).and_then(parse_u64).unwrap_or(rate32);

    // The kernel reports the burst as the time that sending it takes, so convert that back to
    // bytes.
    let ticks = u128::from(parse_u32_at(parameters, TBF_BUFFER_OFFSET)?);
    let burst = ticks * u128::from(PSCHED_TICK_NANOS) * u128::from(rate) / 1_000_000_000;
    Some(Tbf {
        rate,
        burst: u32::try_from(burst).unwrap_or(u32::MAX),
        limit: parse_u32_at(parameters, TBF_LIMIT_OFFSET)?,
    })
}

fn parse_fq_codel_options(options: &[u8]) -> Option<FqCodel> {
    let number = |kind| parse_u32_at(find_attribute(options, kind)?, 0);
    Some(FqCodel {
        limit: number(TCA_FQ_CODEL_LIMIT)?,
        target_micros: number(TCA_FQ_CODEL_TARGET)?,
        interval_micros: number(TCA_FQ_CODEL_INTERVAL)?,
    })
}

fn encode_fq_codel_options(queue: &FqCodel) -> Vec<u8> {
    let mut out = AttributeWriter::default();
    out.put(TCA_FQ_CODEL_LIMIT, &queue.limit.to_ne_bytes());
    out.put(TCA_FQ_CODEL_TARGET, &queue.target_micros.to_ne_bytes());
    out.put(TCA_FQ_CODEL_INTERVAL, &queue.interval_micros.to_ne_bytes());
    out.0
}

/// Returns how many scheduler ticks it takes to send `burst` bytes at `rate` bytes per second.
pub fn burst_to_ticks(rate: u64, burst: u32) -> u64 {
    let time = u128::from(burst) * 1_000_000_000 / u128::from(rate.max(1));
    u64::try_from(time / u128::from(PSCHED_TICK_NANOS)).unwrap_or(u64::MAX)
}

fn u32s_to_bytes(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_ne_bytes()).collect()
}

/// Encodes the netem options. Every option that netpipe configures is included even if it is zero,
/// because the kernel keeps the old value of an omitted one (`netem_change` in
/// net/sched/sch_netem.c).
pub(super) fn encode_netem_options(netem: &Netem) -> Vec<u8> {
    let ticks = |time: u64| u32::try_from(time / PSCHED_TICK_NANOS).unwrap_or(u32::MAX);
    // These fields are in the order of `struct tc_netem_qopt`.
    let mut out = AttributeWriter::with_header(&u32s_to_bytes(&[
        ticks(netem.delay),
        netem.limit,
        netem.loss,
        netem.gap,
        netem.duplicate,
        ticks(netem.jitter),
    ]));
    // All correlations are zero: the three of this attribute, and one after each probability below.
    out.put(TCA_NETEM_CORR, &[0; 12]);
    out.put(TCA_NETEM_REORDER, &u32s_to_bytes(&[netem.reorder, 0]));
    out.put(TCA_NETEM_CORRUPT, &u32s_to_bytes(&[netem.corrupt, 0]));
    out.put(TCA_NETEM_LATENCY64, &netem.delay.to_ne_bytes());
    out.put(TCA_NETEM_JITTER64, &netem.jitter.to_ne_bytes());
    out.0
}

pub(super) fn encode_tbf_options(tbf: &Tbf) -> Vec<u8> {
    let rate32 = u32::try_from(tbf.rate).unwrap_or(u32::MAX);
    let burst_ticks = u32::try_from(burst_to_ticks(tbf.rate, tbf.burst)).unwrap_or(u32::MAX);
    let mut parameters = vec![0; TBF_QOPT_BYTES];
    parameters[TBF_LINKLAYER_OFFSET] = TC_LINKLAYER_ETHERNET;
    for (offset, value) in
        [(TBF_RATE_OFFSET, rate32), (TBF_LIMIT_OFFSET, tbf.limit), (TBF_BUFFER_OFFSET, burst_ticks)]
    {
        parameters[offset..offset + 4].copy_from_slice(&value.to_ne_bytes());
    }

    let mut out = AttributeWriter::default();
    out.put(TCA_TBF_PARMS, &parameters);
    out.put(TCA_TBF_BURST, &tbf.burst.to_ne_bytes());
    // The classic rate field has 32 bits, which suffices for about 34 Gbit/s. A higher rate needs
    // an attribute of its own.
    if u32::try_from(tbf.rate).is_err() {
        out.put(TCA_TBF_RATE64, &tbf.rate.to_ne_bytes());
    }
    out.0
}

#[cfg(test)]
mod tests {
    use super::{
        Netem, Tbf, encode_netem_options, encode_tbf_options, parse_netem_options,
        parse_tbf_options,
    };

    #[test]
    fn encoded_options_parse_back() {
        let netem = Netem {
            limit: 1000,
            delay: 300_000_000_001,
            jitter: 77,
            loss: 1,
            duplicate: 2,
            corrupt: 3,
            reorder: 4,
            gap: 1,
            has_foreign_options: false,
        };
        assert_eq!(parse_netem_options(&encode_netem_options(&netem)), Some(netem));

        for (rate, burst) in [(125, 1600), (1_250_000, 12_500), (12_500_000_000, 125_000_000)] {
            let tbf = Tbf { rate, burst, limit: 100_000 };
            let parsed = parse_tbf_options(&encode_tbf_options(&tbf)).unwrap();
            assert!(tbf.matches_within_rounding(&parsed), "{parsed:?}");
            let double_burst = Tbf { burst: burst * 2, ..tbf };
            assert!(!double_burst.matches_within_rounding(&parsed), "{parsed:?}");
        }
    }

    #[test]
    fn truncated_options_are_rejected() {
        let encoded = encode_netem_options(&Netem::default());
        for length in 0..24 {
            assert_eq!(parse_netem_options(&encoded[..length]), None);
        }

        let encoded = encode_tbf_options(&Tbf { rate: 125, burst: 1600, limit: 1 });
        for length in 0..40 {
            assert_eq!(parse_tbf_options(&encoded[..length]), None);
        }
    }
}
