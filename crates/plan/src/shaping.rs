//! Turns a request such as `netpipe shape web --rate 10mbit --delay 100ms` into queueing
//! disciplines (qdiscs), and into the equivalent `tc` commands.
//!
//! The kernel also wants buffer and queue sizes. Poor values do harm quietly: a small token bucket
//! never reaches the rate, and a short netem queue drops packets that were merely to be delayed.
//!
//! Delay and loss need netem, and a rate needs tbf. Either one alone is the link's root qdisc. With
//! both, netem is the root and tbf sits below it, in class `6e70:1`. netpipe recognises its own
//! qdiscs by their handles: `6e70:` for netem, and `6e71:` for tbf.

use crate::Step;
use crate::step::shell_command::format_command_in_target_netns;
use crate::step::veth_step;
use netpipe_base::{Error, NsenterPrefix, Result, command, split_words};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{ByteSize, BytesPerSecond, IfName, Nanoseconds, Percent, TrafficShape};
use netpipe_sys::link::Link;
use netpipe_sys::qdisc::{
    FqCodel, Netem, PSCHED_TICK_NANOS, RootQdiscOwnership, ShapingQdiscs, SharedRateLimit, Tbf,
    burst_to_ticks,
};

const NANOS_PER_SEC: u64 = 1_000_000_000;

/// The bytes that a frame has beyond its MTU: the Ethernet header and two VLAN tags.
const FRAME_OVERHEAD_BYTES: u32 = 14 + 2 * 4;

/// The lowest timer frequency that kernels are built with. A token bucket that holds less than one
/// tick's worth of traffic overflows, and the rate is never reached (tc-tbf(8), section PARAMETERS,
/// burst).
const MIN_KERNEL_HZ: u64 = 100;

/// How long a packet may wait in a rate limiter by default: long enough for TCP's bursts, but not
/// so long that other traffic on the link suffers.
const DEFAULT_TBF_LATENCY: Nanoseconds = Nanoseconds(50_000_000);

/// The speed assumed for a delayed link without a rate, 10 Gbit/s. The netem queue must hold
/// everything in flight; tc's default of 1000 packets allows only 120 Mbit/s at 100 ms.
const ASSUMED_LINK_BYTES_PER_SEC: u64 = 1_250_000_000;
const MIN_NETEM_QUEUE_PACKETS: u64 = 1000;
const MAX_NETEM_QUEUE_PACKETS: u64 = 1_000_000;

/// The frames that TCP sends at once when it starts (RFC 6928).
const INITIAL_WINDOW_FRAMES: u32 = 10;

// The defaults of tc-fq_codel(8).
const CODEL_TARGET_MICROS: u32 = 5_000;
const CODEL_INTERVAL_MICROS: u32 = 100_000;
const MAX_FAIR_QUEUE_PACKETS: u32 = 10_240;
/// When its queues are full, fq_codel drops up to 64 packets at once.
const MIN_FAIR_QUEUE_PACKETS: u32 = 128;
/// The kernel compares CoDel's times as signed 32-bit numbers, and multiplies the interval by 16.
const MAX_CODEL_TARGET_MICROS: u32 = 20_000_000;

/// Computes the qdiscs with which all flows of a link share `rate`.
pub fn compute_link_rate_limit_qdiscs(rate: BytesPerSecond, mtu: u32) -> SharedRateLimit {
    let frame = mtu.saturating_add(FRAME_OVERHEAD_BYTES);
    let mut tbf = build_tbf(rate, default_burst(rate, frame), DEFAULT_TBF_LATENCY);
    tbf.limit = tbf.limit.max(frame.saturating_mul(INITIAL_WINDOW_FRAMES));

    // On a slow link, the target must exceed the time that one frame takes (RFC 8290, 5.2.2).
    let frame_micros = u64::from(frame) * 1_000_000 / rate.0.max(1);
    let target_micros = u32::try_from(frame_micros * 3 / 2)
        .unwrap_or(u32::MAX)
        .clamp(CODEL_TARGET_MICROS, MAX_CODEL_TARGET_MICROS);
    let queue = FqCodel {
        // Four times the FIFO's frames, because not all packets are full-sized.
        limit: (tbf.limit / frame * 4).clamp(MIN_FAIR_QUEUE_PACKETS, MAX_FAIR_QUEUE_PACKETS),
        target_micros,
        interval_micros: CODEL_INTERVAL_MICROS - CODEL_TARGET_MICROS + target_micros,
    };
    SharedRateLimit { tbf, queue }
}

/// Returns the `tc` commands that give a link this limit, or none.
pub(crate) fn format_rate_limit_commands(dev: &IfName, limit: Option<&SharedRateLimit>) -> String {
    let Some(SharedRateLimit { tbf, queue }) = limit else {
        return command!("tc qdisc del dev", dev, "root").to_string();
    };
    let root = format!("root handle 6e71: tbf {}", format_tbf_args(tbf));
    let child = format!(
        "parent 6e71:1 handle 6e72: fq_codel limit {} target {}us interval {}us",
        queue.limit, queue.target_micros, queue.interval_micros
    );
    [root, child]
        .map(|words| command!("tc qdisc replace dev", dev, ..split_words(&words)).to_string())
        .join("\n")
}

pub fn shape_to_qdiscs(shape: &TrafficShape, mtu: u32) -> Result<ShapingQdiscs> {
    Ok(ShapingQdiscs {
        netem: shape.needs_netem().then(|| compute_netem_params(shape, mtu)),
        tbf: shape.rate.map(|rate| compute_tbf_params(shape, rate, mtu)).transpose()?,
    })
}

fn compute_netem_params(shape: &TrafficShape, mtu: u32) -> Netem {
    let to_nanos = |time: Option<Nanoseconds>| time.map_or(0, |time| time.0);
    let to_probability =
        |percent: Option<Percent>| percent.map_or(0, Percent::to_netem_probability);
    let delay = to_nanos(shape.delay);
    let jitter = to_nanos(shape.jitter);

    Netem {
        limit: compute_netem_queue_packets(shape.rate, delay + jitter, mtu),
        delay,
        jitter,
        loss: to_probability(shape.loss),
        duplicate: to_probability(shape.duplicate),
        corrupt: to_probability(shape.corrupt),
        reorder: to_probability(shape.reorder),
        // A gap of 1 lets any packet be reordered, which is also tc's default.
        gap: u32::from(shape.reorder.is_some()),
        has_foreign_options: false,
    }
}

/// Returns how many packets netem must queue to hold everything that is in flight during
/// `max_delay_nanos`.
fn compute_netem_queue_packets(
    rate: Option<BytesPerSecond>,
    max_delay_nanos: u64,
    mtu: u32,
) -> u32 {
    let bytes_per_sec = match rate {
        Some(BytesPerSecond(rate)) => rate.min(ASSUMED_LINK_BYTES_PER_SEC),
        None => ASSUMED_LINK_BYTES_PER_SEC,
    };
    let bytes_in_flight =
        u128::from(bytes_per_sec) * u128::from(max_delay_nanos) / u128::from(NANOS_PER_SEC);

    // Allow 50% more packets, because not all packets are full-sized.
    let needed_packets = bytes_in_flight * 3 / 2 / u128::from(mtu.max(1));
    let limit =
        needed_packets.clamp(MIN_NETEM_QUEUE_PACKETS.into(), MAX_NETEM_QUEUE_PACKETS.into());
    u32::try_from(limit).unwrap_or(u32::MAX)
}

/// Computes the token bucket for a rate. Fails if the burst cannot hold one frame, or takes longer
/// to send than the kernel can represent.
fn compute_tbf_params(shape: &TrafficShape, rate: BytesPerSecond, mtu: u32) -> Result<Tbf> {
    let min_burst = mtu.saturating_add(FRAME_OVERHEAD_BYTES);
    let burst = match shape.burst {
        Some(ByteSize(burst)) if burst < min_burst => {
            return Err(Error::usage(format!(
                "a burst of {} is smaller than the link's MTU, {mtu}: no packet would be sent",
                ByteSize(burst)
            ))
            .with_hint(format!("specify at least {min_burst}b")));
        }
        Some(ByteSize(burst)) => burst,
        None => default_burst(rate, min_burst),
    };

    // The kernel keeps the burst as the time that it takes to send, in a 32-bit count of ticks.
    if burst_to_ticks(rate.0, burst) > u64::from(u32::MAX) {
        return Err(Error::usage(format!(
            "{} at {rate} last longer than the kernel can count, {} seconds",
            ByteSize(burst),
            u64::from(u32::MAX) * PSCHED_TICK_NANOS / NANOS_PER_SEC
        ))
        .with_hint("specify a higher rate or a smaller burst"));
    }

    let latency = shape.latency.unwrap_or(DEFAULT_TBF_LATENCY);
    Ok(build_tbf(rate, burst, latency))
}

/// The bucket holds one timer tick's worth of traffic, and at least one frame.
fn default_burst(rate: BytesPerSecond, frame_bytes: u32) -> u32 {
    u32::try_from(rate.0 / MIN_KERNEL_HZ).unwrap_or(u32::MAX).max(frame_bytes)
}

/// The queue holds the burst, plus what the link can send within the latency.
fn build_tbf(rate: BytesPerSecond, burst: u32, latency: Nanoseconds) -> Tbf {
    let queued_bytes = u128::from(rate.0) * u128::from(latency.0) / u128::from(NANOS_PER_SEC);
    let limit = queued_bytes + u128::from(burst);
    Tbf { rate: rate.0, burst, limit: u32::try_from(limit).unwrap_or(u32::MAX) }
}

/// Returns the qdiscs for the shape in an attachment's record. Empty if it has no shape.
pub fn desired_qdiscs(record: &AttachmentRecord) -> Result<ShapingQdiscs> {
    match &record.shape {
        Some(shape) => shape_to_qdiscs(shape, record.mtu),
        None => Ok(ShapingQdiscs::default()),
    }
}

/// Returns an interface's root qdisc and the recorded qdiscs, if they differ. A qdisc that netpipe
/// did not create is no mismatch if the record has no shape.
pub fn find_qdisc_mismatch(
    record: &AttachmentRecord,
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Option<Box<(RootQdiscOwnership, ShapingQdiscs)>> {
    let desired = desired_qdiscs(record).ok()?;
    let root = netns_state.classify_root_qdisc_owner(link.index);
    let foreign_root_is_in_the_way =
        matches!(root, RootQdiscOwnership::Foreign(..)) && !desired.is_empty();
    let differs =
        foreign_root_is_in_the_way || !desired.matches_within_rounding(&root.netpipe_shaping());
    differs.then(|| Box::new((root, desired)))
}

pub fn build_qdisc_change_step(
    name: &IfName,
    desired: ShapingQdiscs,
    before: ShapingQdiscs,
) -> Step {
    Step::Shape(Box::new(ShapingStep { dev: name.clone(), desired, before }))
}

/// Plans shaping a new link, and with `enter_peer` also the other end of its veth pair.
/// `enter_peer` is the command prefix that runs a program in that end's namespace.
pub fn plan_shaping_new_link(
    record: &AttachmentRecord,
    enter_peer: Option<&NsenterPrefix>,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    if let Some(step) = plan_initial_qdiscs(record)? {
        steps.push(step);
    }
    if let (Some(enter), Some(peer_record)) = (enter_peer, record.attachment_seen_from_veth_peer())
        && let Some(step) = plan_initial_qdiscs(&peer_record)?
    {
        steps.push(veth_step::wrap_step_for_peer_netns(enter, step));
    }
    Ok(steps)
}

fn plan_initial_qdiscs(record: &AttachmentRecord) -> Result<Option<Step>> {
    let desired = desired_qdiscs(record)?;
    if desired.is_empty() {
        return Ok(None);
    }
    Ok(Some(build_qdisc_change_step(&record.owner.ifname, desired, ShapingQdiscs::default())))
}

/// A step that replaces a link's qdiscs, with up to three netlink messages. The current root qdisc
/// must be the kernel's default or netpipe's, which is recognised by its handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShapingStep {
    pub dev: IfName,
    pub desired: ShapingQdiscs,
    pub before: ShapingQdiscs,
}

impl ShapingStep {
    pub fn inverse(&self) -> Self {
        Self { dev: self.dev.clone(), desired: self.before, before: self.desired }
    }

    /// Returns the equivalent `tc` commands.
    ///
    /// `tc qdisc replace` adds or changes a qdisc. Four changes need a `del` too:
    /// - All shaping ends: the root is deleted.
    /// - netem (delay, loss and the like) is added to a rate, or gives way to one: the root changes
    ///   between tbf and netem, so the old root is deleted first.
    /// - The burst shrinks: the root is deleted first, with the packets that no longer fit.
    /// - The rate ends and netem stays: only the tbf below netem is deleted.
    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        let Self { dev, desired, before } = self;
        let tc = |verb: &str, arguments: String| {
            let arguments = split_words(&arguments);
            format_command_in_target_netns(
                enter,
                &command!("tc qdisc", verb, "dev", dev, ..arguments),
            )
        };
        // A netem qdisc is always the root, so adding or removing netem changes the root's kind.
        let root_kind_changes = before.netem.is_some() != desired.netem.is_some();
        let deletes_root = desired.is_empty()
            || (root_kind_changes && !before.is_empty())
            || desired.has_smaller_tbf_burst_than(before);
        let deletes_only_tbf = !root_kind_changes && before.tbf.is_some() && desired.tbf.is_none();

        let mut lines = Vec::new();
        if deletes_root {
            lines.push(tc("del", "root".into()));
        }
        if let Some(netem) = &desired.netem {
            let arguments = format!("root handle 6e70: netem {}", format_netem_args(netem));
            lines.push(tc("replace", arguments));
            if deletes_only_tbf {
                lines.push(tc("del", "parent 6e70:1".into()));
            }
        }

        if let Some(tbf) = &desired.tbf {
            let parent = match desired.netem {
                Some(_) => "parent 6e70:1",
                None => "root",
            };
            let arguments = format!("{parent} handle 6e71: tbf {}", format_tbf_args(tbf));
            lines.push(tc("replace", arguments));
        }
        lines.join("\n")
    }
}

fn format_netem_args(netem: &Netem) -> String {
    let mut arguments = vec![format!("limit {}", netem.limit)];
    if netem.delay != 0 {
        arguments.push(format!("delay {}", Nanoseconds(netem.delay)));
    }
    // `tc` takes the jitter without a keyword, as the second value after `delay`.
    if netem.jitter != 0 {
        arguments.push(Nanoseconds(netem.jitter).to_string());
    }

    let probabilities = [
        ("loss", netem.loss),
        ("duplicate", netem.duplicate),
        ("corrupt", netem.corrupt),
        ("reorder", netem.reorder),
    ];
    for (name, probability) in probabilities {
        if probability != 0 {
            arguments.push(format!("{name} {}", Percent::from_netem_probability(probability)));
        }
    }
    arguments.join(" ")
}

fn format_tbf_args(tbf: &Tbf) -> String {
    let rate = BytesPerSecond(tbf.rate);
    let burst = ByteSize(tbf.burst);
    let limit = ByteSize(tbf.limit);
    format!("rate {rate} burst {burst} limit {limit}")
}

#[cfg(test)]
mod tests {
    use super::{BytesPerSecond, ShapingStep, compute_link_rate_limit_qdiscs, shape_to_qdiscs};
    use crate::step::shell_command::join_lines;
    use netpipe_spec::TrafficShape;
    use netpipe_sys::qdisc::ShapingQdiscs;

    fn parse_shape_json(text: &str) -> TrafficShape {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn omitted_burst_and_latency_get_defaults() {
        let tbf =
            |text: &str, mtu| shape_to_qdiscs(&parse_shape_json(text), mtu).unwrap().tbf.unwrap();

        // The burst is a hundredth of a second of traffic, and another 50 ms of traffic may queue.
        let params = tbf(r#"{"rate":"10mbit"}"#, 1500);
        assert_eq!((params.rate, params.burst, params.limit), (1_250_000, 12_500, 75_000));

        // The burst is never less than one frame.
        assert_eq!(tbf(r#"{"rate":"100kbit"}"#, 1500).burst, 1522);
        assert_eq!(tbf(r#"{"rate":"100kbit"}"#, 9000).burst, 9022);
        let params = tbf(r#"{"rate":"8mbit","burst":"32kb","latency":"10ms"}"#, 1500);
        assert_eq!((params.burst, params.limit), (32_768, 42_768));
    }

    #[test]
    fn a_shared_rate_passes_whole_frames_and_keeps_its_queue_short() {
        // From 1 kbit/s to 1 Tbit/s.
        let rates = std::iter::successors(Some(125_u64), |rate| Some(rate * 9 / 8));
        for rate in rates.take_while(|rate| *rate <= 125_000_000_000) {
            for mtu in [1280, 1422, 1500, 9000] {
                let limit = compute_link_rate_limit_qdiscs(BytesPerSecond(rate), mtu);
                let micros = |bytes: u32| u64::from(bytes) * 1_000_000 / rate;
                let frame = mtu + 14;
                assert!(limit.tbf.burst >= frame, "{limit:?}");
                assert!(micros(limit.tbf.burst) >= 9_900, "{limit:?}");
                assert!(limit.tbf.limit >= 10 * frame, "{limit:?}");
                assert!(limit.queue.interval_micros > limit.queue.target_micros);
                if rate >= 125_000 && mtu <= 1500 {
                    assert!(micros(limit.tbf.limit) <= 125_000, "{limit:?}");
                    let target = u64::from(limit.queue.target_micros);
                    assert!((micros(frame)..20_000).contains(&target), "{limit:?}");
                }
            }
        }
    }

    #[test]
    fn the_netem_queue_holds_all_packets_in_flight() {
        let limit = |text: &str| {
            shape_to_qdiscs(&parse_shape_json(text), 1500).unwrap().netem.unwrap().limit
        };
        assert_eq!(limit(r#"{"loss":"1%"}"#), 1000);
        assert_eq!(limit(r#"{"delay":"1ms"}"#), 1250);
        assert_eq!(limit(r#"{"delay":"100ms"}"#), 125_000);
        assert_eq!(limit(r#"{"delay":"3600s"}"#), 1_000_000);
        assert_eq!(limit(r#"{"delay":"100ms","rate":"10mbit"}"#), 1000);
    }

    #[test]
    fn too_small_or_too_long_bursts_are_rejected() {
        let error_message = |text: &str, mtu| {
            shape_to_qdiscs(&parse_shape_json(text), mtu).unwrap_err().to_string()
        };
        let message = error_message(r#"{"rate":"10mbit","burst":"1500"}"#, 1500);
        assert!(message.contains("is smaller than the link's MTU"), "{message}");
        let message = error_message(r#"{"rate":"1kbit"}"#, 65535);
        assert!(message.contains("274 seconds"), "{message}");
    }

    fn json_to_qdiscs(text: &str) -> ShapingQdiscs {
        match text {
            "" => ShapingQdiscs::default(),
            text => {
                shape_to_qdiscs(&serde_json::from_str::<TrafficShape>(text).unwrap(), 1500).unwrap()
            }
        }
    }

    #[test]
    fn tc_commands_turn_the_old_qdiscs_into_the_new() {
        const RATE_ONLY_SHAPE: &str = r#"{"rate":"10mbit"}"#;
        const DELAY_JITTER_REORDER_SHAPE: &str =
            r#"{"delay":"100ms","jitter":"5ms","reorder":"25%"}"#;
        const RATE_AND_DELAY_SHAPE: &str = r#"{"rate":"10mbit","delay":"100ms"}"#;
        const DELAY_ONLY_SHAPE: &str = r#"{"delay":"100ms"}"#;
        let netem = "replace dev eth1 root handle 6e70: netem limit";
        let tbf = "handle 6e71: tbf rate 10mbit burst 12500b limit 75000b";
        let jitter_commands = format!("{netem} 131250 delay 100ms 5ms reorder 25%");
        let rate_and_delay_commands = format!(
            "del dev eth1 root\n{netem} 1000 delay 100ms\nreplace dev eth1 parent 6e70:1 {tbf}"
        );
        let delay_commands = format!("{netem} 125000 delay 100ms\ndel dev eth1 parent 6e70:1");

        for (before, desired, commands) in [
            ("", RATE_ONLY_SHAPE, format!("replace dev eth1 root {tbf}")),
            ("", DELAY_JITTER_REORDER_SHAPE, jitter_commands),
            (RATE_ONLY_SHAPE, "", "del dev eth1 root".into()),
            (RATE_ONLY_SHAPE, RATE_AND_DELAY_SHAPE, rate_and_delay_commands),
            (RATE_AND_DELAY_SHAPE, DELAY_ONLY_SHAPE, delay_commands),
        ] {
            let step = ShapingStep {
                dev: "eth1".parse().unwrap(),
                desired: json_to_qdiscs(desired),
                before: json_to_qdiscs(before),
            };
            let commands = commands.lines().map(|line| format!("nsenter --net=/n tc qdisc {line}"));
            let enter = super::NsenterPrefix::for_path("/n");
            assert_eq!(step.to_shell_command(&enter), join_lines(commands));
            assert_eq!(step.inverse().inverse(), step);
        }
    }
}
