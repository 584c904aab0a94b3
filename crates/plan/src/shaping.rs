//! Traffic shaping: turns a shape into queueing disciplines, with the defaults that one would compute by hand, and
//! into the equal commands.

use crate::Step;
use crate::step::veth_step;
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{ByteSize, BytesPerSecond, IfName, Nanoseconds, Percent, TrafficShape};
use netpipe_sys::link::Link;
use netpipe_sys::qdisc::{
    Netem, PSCHED_TICK_NANOS, RootQdiscOwnership, ShapingQdiscs, Tbf, burst_to_ticks,
};

/// The frame around what the MTU counts: Ethernet's header and two VLAN tags.
const FRAME_OVERHEAD_BYTES: u32 = 14 + 2 * 4;

/// How often in a second a kernel that has nothing better looks at its clock. A bucket that
/// holds less than comes in between runs over, and the rate is never reached (tc-tbf(8),
/// section PARAMETERS, burst). 100 is the lowest that kernels are built with.
const MIN_KERNEL_HZ: u64 = 100;

/// How long a packet may wait at a rate: long enough for what TCP sends at once, and not so
/// long that everything else on the link feels it.
const DEFAULT_TBF_LATENCY: Nanoseconds = Nanoseconds(50_000_000);

/// The speed that a delayed link is thought to have if none is given: of 10 gbit a second,
/// what is on its way must fit. tc's own 1000 packets are 120 mbit a second at 100 ms.
const ASSUMED_LINK_BYTES_PER_SEC: u64 = 1_250_000_000;
const MIN_NETEM_QUEUE_PACKETS: u64 = 1000;
const MAX_NETEM_QUEUE_PACKETS: u64 = 1_000_000;

/// The disciplines of a link with that MTU.
pub fn shape_to_qdiscs(shape: &TrafficShape, mtu: u32) -> Result<ShapingQdiscs> {
    Ok(ShapingQdiscs {
        netem: shape
            .needs_netem()
            .then(|| compute_netem_params(shape, mtu)),
        tbf: shape
            .rate
            .map(|rate| compute_tbf_params(shape, rate, mtu))
            .transpose()?,
    })
}

fn compute_netem_params(shape: &TrafficShape, mtu: u32) -> Netem {
    let time = |time: Option<Nanoseconds>| time.map_or(0, |time| time.0);
    let share = |percent: Option<Percent>| percent.map_or(0, Percent::to_netem_probability);
    let delay = time(shape.delay);
    let jitter = time(shape.jitter);
    let speed = shape.rate.map_or(ASSUMED_LINK_BYTES_PER_SEC, |rate| {
        rate.0.min(ASSUMED_LINK_BYTES_PER_SEC)
    });
    let bytes = u128::from(speed) * u128::from(delay + jitter) / 1_000_000_000;
    // Half as many again, for not all packets are as large as may be.
    let packets = bytes * 3 / 2 / u128::from(mtu.max(1));
    let packets = u64::try_from(packets).unwrap_or(MAX_NETEM_QUEUE_PACKETS);
    let packets = packets.clamp(MIN_NETEM_QUEUE_PACKETS, MAX_NETEM_QUEUE_PACKETS);
    Netem {
        limit: u32::try_from(packets).unwrap_or(u32::MAX),
        delay,
        jitter,
        loss: share(shape.loss),
        duplicate: share(shape.duplicate),
        corrupt: share(shape.corrupt),
        reorder: share(shape.reorder),
        // Any packet may overtake: as tc does.
        gap: u32::from(shape.reorder.is_some()),
        odd: false,
    }
}

fn compute_tbf_params(shape: &TrafficShape, rate: BytesPerSecond, mtu: u32) -> Result<Tbf> {
    let least = mtu.saturating_add(FRAME_OVERHEAD_BYTES);
    let burst = match shape.burst {
        Some(ByteSize(burst)) if burst < least => {
            return Err(Error::usage(format!(
                "a burst of {} holds no packet of the link's MTU, {mtu}: none would be sent",
                ByteSize(burst)
            ))
            .with_hint(format!("specify at least {least}b")));
        }
        Some(ByteSize(burst)) => burst,
        None => u32::try_from(rate.0 / MIN_KERNEL_HZ)
            .unwrap_or(u32::MAX)
            .max(least),
    };
    if burst_to_ticks(rate.0, burst) > u64::from(u32::MAX) {
        return Err(Error::usage(format!(
            "{} at {rate} last longer than the kernel can count, {} seconds",
            ByteSize(burst),
            u64::from(u32::MAX) * PSCHED_TICK_NANOS / 1_000_000_000
        ))
        .with_hint("specify a higher rate or a smaller burst"));
    }
    let latency = shape.latency.unwrap_or(DEFAULT_TBF_LATENCY);
    let waiting = u128::from(rate.0) * u128::from(latency.0) / 1_000_000_000;
    let limit = waiting + u128::from(burst);
    Ok(Tbf {
        rate: rate.0,
        burst,
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
    })
}

/// The disciplines for the shape in a record.
pub fn desired_qdiscs(record: &AttachmentRecord) -> Result<ShapingQdiscs> {
    match &record.shape {
        Some(shape) => shape_to_qdiscs(shape, record.mtu),
        None => Ok(ShapingQdiscs::default()),
    }
}

/// The root discipline of an interface whose shape differs from the record, and the recorded one.
/// Disciplines that netpipe did not create do not matter if the record has no shape.
pub fn find_qdisc_mismatch(
    record: &AttachmentRecord,
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Option<Box<(RootQdiscOwnership, ShapingQdiscs)>> {
    let wanted = desired_qdiscs(record).ok()?;
    let root = netns_state.root_qdisc(link.index);
    let foreign = matches!(root, RootQdiscOwnership::Foreign(..)) && !wanted.is_empty();
    let differs = foreign || !wanted.matches_within_rounding(&root.netpipe_shaping());
    differs.then(|| Box::new((root, wanted)))
}

pub fn set_qdiscs_step(name: &IfName, wanted: ShapingQdiscs, before: ShapingQdiscs) -> Step {
    Step::Shape(Box::new(ShapingStep {
        dev: name.clone(),
        wanted,
        before,
    }))
}

/// The steps that shape a new link. `far` is what runs a program at the other end of a wire.
pub fn new_link_qdisc_steps(record: &AttachmentRecord, far: Option<&str>) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let new = |record: &AttachmentRecord| {
        let wanted = desired_qdiscs(record)?;
        let step = || set_qdiscs_step(&record.owner.ifname, wanted, ShapingQdiscs::default());
        Ok::<_, Error>((!wanted.is_empty()).then(step))
    };
    steps.extend(new(record)?);
    if let (Some(enter), Some(end)) = (far, record.peer_view()) {
        steps.extend(new(&end)?.map(|step| veth_step::step_in_peer_netns(enter, step)));
    }
    Ok(steps)
}

/// Gives a link these disciplines in the place of those before: up to three messages. Its root
/// discipline must be the kernel's default or netpipe's, known by its handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShapingStep {
    pub dev: IfName,
    pub wanted: ShapingQdiscs,
    pub before: ShapingQdiscs,
}

impl ShapingStep {
    pub fn inverse(&self) -> Self {
        Self {
            dev: self.dev.clone(),
            wanted: self.before,
            before: self.wanted,
        }
    }

    /// The equal commands. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        let Self {
            dev,
            wanted,
            before,
        } = self;
        let tc = |verb: &str, rest: String| format!("{enter} tc qdisc {verb} dev {dev} {rest}");
        let other_root = before.netem.is_some() != wanted.netem.is_some();
        let mut lines = Vec::new();
        if wanted.is_empty() || other_root && !before.is_empty() {
            lines.push(tc("del", "root".into()));
        }
        if let Some(netem) = &wanted.netem {
            let rest = format!("root handle 6e70: netem {}", format_netem_args(netem));
            lines.push(tc("replace", rest));
            if wanted.tbf.is_none() && before.tbf.is_some() && !other_root {
                lines.push(tc("del", "parent 6e70:1".into()));
            }
        }
        if let Some(tbf) = &wanted.tbf {
            let place = match wanted.netem {
                Some(_) => "parent 6e70:1",
                None => "root",
            };
            let rest = format!("{place} handle 6e71: tbf {}", format_tbf_args(tbf));
            lines.push(tc("replace", rest));
        }
        lines.join("\n")
    }
}

fn format_netem_args(netem: &Netem) -> String {
    let mut words = vec![format!("limit {}", netem.limit)];
    if netem.delay != 0 {
        words.push(format!("delay {}", Nanoseconds(netem.delay)));
    }
    if netem.jitter != 0 {
        words.push(Nanoseconds(netem.jitter).to_string());
    }
    let shares = [
        ("loss", netem.loss),
        ("duplicate", netem.duplicate),
        ("corrupt", netem.corrupt),
        ("reorder", netem.reorder),
    ];
    let shares = shares.iter().filter(|(_, share)| *share != 0);
    words.extend(
        shares.map(|(word, share)| format!("{word} {}", Percent::from_netem_probability(*share))),
    );
    words.join(" ")
}

fn format_tbf_args(tbf: &Tbf) -> String {
    let rate = BytesPerSecond(tbf.rate);
    let burst = ByteSize(tbf.burst);
    let limit = ByteSize(tbf.limit);
    format!("rate {rate} burst {burst} limit {limit}")
}

#[cfg(test)]
mod tests {
    use super::{ShapingStep, shape_to_qdiscs};
    use crate::step::shell_command::join_lines;
    use netpipe_spec::TrafficShape;
    use netpipe_sys::qdisc::ShapingQdiscs;

    fn parse_shape_json(text: &str) -> TrafficShape {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn what_is_not_said_is_computed() {
        let tbf = |text: &str, mtu| {
            shape_to_qdiscs(&parse_shape_json(text), mtu)
                .unwrap()
                .tbf
                .unwrap()
        };
        // A hundredth of a second; 50 ms more may wait.
        let found = tbf(r#"{"rate":"10mbit"}"#, 1500);
        assert_eq!(
            (found.rate, found.burst, found.limit),
            (1_250_000, 12_500, 75_000)
        );
        // Never less than one frame.
        assert_eq!(tbf(r#"{"rate":"100kbit"}"#, 1500).burst, 1522);
        assert_eq!(tbf(r#"{"rate":"100kbit"}"#, 9000).burst, 9022);
        let found = tbf(r#"{"rate":"8mbit","burst":"32kb","latency":"10ms"}"#, 1500);
        assert_eq!((found.burst, found.limit), (32_768, 42_768));
    }

    #[test]
    fn what_is_on_its_way_fits() {
        let limit = |text: &str| {
            shape_to_qdiscs(&parse_shape_json(text), 1500)
                .unwrap()
                .netem
                .unwrap()
                .limit
        };
        assert_eq!(limit(r#"{"loss":"1%"}"#), 1000);
        assert_eq!(limit(r#"{"delay":"1ms"}"#), 1250);
        assert_eq!(limit(r#"{"delay":"100ms"}"#), 125_000);
        assert_eq!(limit(r#"{"delay":"3600s"}"#), 1_000_000);
        assert_eq!(limit(r#"{"delay":"100ms","rate":"10mbit"}"#), 1000);
    }

    #[test]
    fn a_burst_holds_a_packet_and_ends() {
        let refused = |text: &str, mtu| {
            shape_to_qdiscs(&parse_shape_json(text), mtu)
                .unwrap_err()
                .to_string()
        };
        let found = refused(r#"{"rate":"10mbit","burst":"1500"}"#, 1500);
        assert!(found.contains("holds no packet"), "{found}");
        let found = refused(r#"{"rate":"1kbit"}"#, 65535);
        assert!(found.contains("274 seconds"), "{found}");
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
    fn commands_make_one_of_the_other() {
        const RATE_ONLY_SHAPE: &str = r#"{"rate":"10mbit"}"#;
        const DELAY_JITTER_REORDER_SHAPE: &str =
            r#"{"delay":"100ms","jitter":"5ms","reorder":"25%"}"#;
        const RATE_AND_DELAY_SHAPE: &str = r#"{"rate":"10mbit","delay":"100ms"}"#;
        const DELAY_ONLY_SHAPE: &str = r#"{"delay":"100ms"}"#;
        let netem = "replace dev eth1 root handle 6e70: netem limit";
        let tbf = "handle 6e71: tbf rate 10mbit burst 12500b limit 75000b";
        let late = format!("{netem} 131250 delay 100ms 5ms reorder 25%");
        let both = format!(
            "del dev eth1 root\n{netem} 1000 delay 100ms\nreplace dev eth1 parent 6e70:1 {tbf}"
        );
        let delay = format!("{netem} 125000 delay 100ms\ndel dev eth1 parent 6e70:1");
        for (before, wanted, commands) in [
            ("", RATE_ONLY_SHAPE, format!("replace dev eth1 root {tbf}")),
            ("", DELAY_JITTER_REORDER_SHAPE, late),
            (RATE_ONLY_SHAPE, "", "del dev eth1 root".into()),
            (RATE_ONLY_SHAPE, RATE_AND_DELAY_SHAPE, both),
            (RATE_AND_DELAY_SHAPE, DELAY_ONLY_SHAPE, delay),
        ] {
            let step = ShapingStep {
                dev: "eth1".parse().unwrap(),
                wanted: json_to_qdiscs(wanted),
                before: json_to_qdiscs(before),
            };
            let commands = commands.lines().map(|line| format!("in tc qdisc {line}"));
            assert_eq!(step.to_shell_command("in"), join_lines(commands));
            assert_eq!(step.inverse().inverse(), step);
        }
    }
}
