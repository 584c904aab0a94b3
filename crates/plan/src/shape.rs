//! Traffic shaping: turns a shape into queueing disciplines, with the defaults that one would compute by hand, and
//! into the equal commands.

use crate::{Step, veth_step};
use netpipe_base::{Error, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;
use netpipe_spec::{IfName, Percent, Rate, Shape, Size, Time};
use netpipe_sys::link::Link;
use netpipe_sys::qdisc::{Netem, Root, Shaping, TICK, Tbf, ticks};

/// The frame around what the MTU counts: Ethernet's header and two VLAN tags.
const FRAME: u32 = 14 + 2 * 4;

/// How often in a second a kernel that has nothing better looks at its clock. A bucket that
/// holds less than comes in between runs over, and the rate is never reached (tc-tbf(8),
/// section PARAMETERS, burst). 100 is the lowest that kernels are built with.
const HZ: u64 = 100;

/// How long a packet may wait at a rate: long enough for what TCP sends at once, and not so
/// long that everything else on the link feels it.
const LATENCY: Time = Time(50_000_000);

/// The speed that a delayed link is thought to have if none is given: of 10 gbit a second,
/// what is on its way must fit. tc's own 1000 packets are 120 mbit a second at 100 ms.
const SPEED: u64 = 1_250_000_000;
const LEAST_LIMIT: u64 = 1000;
const MOST_LIMIT: u64 = 1_000_000;

/// The disciplines of a link with that MTU.
pub fn shaping(shape: &Shape, mtu: u32) -> Result<Shaping> {
    Ok(Shaping {
        netem: shape.disturbs().then(|| netem(shape, mtu)),
        tbf: shape.rate.map(|rate| tbf(shape, rate, mtu)).transpose()?,
    })
}

fn netem(shape: &Shape, mtu: u32) -> Netem {
    let time = |time: Option<Time>| time.map_or(0, |time| time.0);
    let share = |percent: Option<Percent>| percent.map_or(0, Percent::of_u32);
    let (delay, jitter) = (time(shape.delay), time(shape.jitter));
    let speed = shape.rate.map_or(SPEED, |rate| rate.0.min(SPEED));
    let bytes = u128::from(speed) * u128::from(delay + jitter) / 1_000_000_000;
    // Half as many again, for not all packets are as large as may be.
    let packets = bytes * 3 / 2 / u128::from(mtu.max(1));
    let packets = u64::try_from(packets).unwrap_or(MOST_LIMIT);
    let packets = packets.clamp(LEAST_LIMIT, MOST_LIMIT);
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

fn tbf(shape: &Shape, rate: Rate, mtu: u32) -> Result<Tbf> {
    let least = mtu.saturating_add(FRAME);
    let burst = match shape.burst {
        Some(Size(burst)) if burst < least => {
            return Err(Error::usage(format!(
                "a burst of {} holds no packet of the link's MTU, {mtu}: none would be sent",
                Size(burst)
            ))
            .hint(format!("specify at least {least}b")));
        }
        Some(Size(burst)) => burst,
        None => u32::try_from(rate.0 / HZ).unwrap_or(u32::MAX).max(least),
    };
    if ticks(rate.0, burst) > u64::from(u32::MAX) {
        return Err(Error::usage(format!(
            "{} at {rate} last longer than the kernel can count, {} seconds",
            Size(burst),
            u64::from(u32::MAX) * TICK / 1_000_000_000
        ))
        .hint("specify a higher rate or a smaller burst"));
    }
    let latency = shape.latency.unwrap_or(LATENCY);
    let waiting = u128::from(rate.0) * u128::from(latency.0) / 1_000_000_000;
    let limit = waiting + u128::from(burst);
    Ok(Tbf {
        rate: rate.0,
        burst,
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
    })
}

/// The disciplines for the shape in a record.
pub fn wanted(record: &AttachmentRecord) -> Result<Shaping> {
    match &record.shape {
        Some(shape) => shaping(shape, record.mtu),
        None => Ok(Shaping::default()),
    }
}

/// The root discipline of an interface whose shape differs from the record, and the recorded one.
/// Disciplines that netpipe did not create do not matter if the record has no shape.
pub fn difference(
    record: &AttachmentRecord,
    link: &Link,
    inside: &Inside,
) -> Option<Box<(Root, Shaping)>> {
    let wanted = wanted(record).ok()?;
    let root = inside.root(link.index);
    let foreign = matches!(root, Root::Foreign(..)) && !wanted.is_empty();
    let differs = foreign || !wanted.has_become(&root.ours());
    differs.then(|| Box::new((root, wanted)))
}

pub fn step(name: &IfName, wanted: Shaping, before: Shaping) -> Step {
    Step::Shape(Box::new(ShapeStep {
        dev: name.clone(),
        wanted,
        before,
    }))
}

/// The steps that shape a new link. `far` is what runs a program at the other end of a wire.
pub fn steps(record: &AttachmentRecord, far: Option<&str>) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let new = |record: &AttachmentRecord| {
        let wanted = wanted(record)?;
        let step = || step(&record.owner.ifname, wanted, Shaping::default());
        Ok::<_, Error>((!wanted.is_empty()).then(step))
    };
    steps.extend(new(record)?);
    if let (Some(enter), Some(end)) = (far, record.far()) {
        steps.extend(new(&end)?.map(|step| veth_step::far(enter, step)));
    }
    Ok(steps)
}

/// Gives a link these disciplines in the place of those before: up to three messages. Its root
/// discipline must be the kernel's default or netpipe's, known by its handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShapeStep {
    pub dev: IfName,
    pub wanted: Shaping,
    pub before: Shaping,
}

impl ShapeStep {
    pub fn inverse(&self) -> Self {
        Self {
            dev: self.dev.clone(),
            wanted: self.before,
            before: self.wanted,
        }
    }

    /// The equal commands. `enter` is what runs a program in the target.
    pub fn command(&self, enter: &str) -> String {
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
            let rest = format!("root handle 6e70: netem {}", netem_words(netem));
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
            let rest = format!("{place} handle 6e71: tbf {}", tbf_words(tbf));
            lines.push(tc("replace", rest));
        }
        lines.join("\n")
    }
}

fn netem_words(netem: &Netem) -> String {
    let mut words = vec![format!("limit {}", netem.limit)];
    if netem.delay != 0 {
        words.push(format!("delay {}", Time(netem.delay)));
    }
    if netem.jitter != 0 {
        words.push(Time(netem.jitter).to_string());
    }
    let shares = [
        ("loss", netem.loss),
        ("duplicate", netem.duplicate),
        ("corrupt", netem.corrupt),
        ("reorder", netem.reorder),
    ];
    let shares = shares.iter().filter(|(_, share)| *share != 0);
    words.extend(shares.map(|(word, share)| format!("{word} {}", Percent::from_u32(*share))));
    words.join(" ")
}

fn tbf_words(tbf: &Tbf) -> String {
    let rate = Rate(tbf.rate);
    let (burst, limit) = (Size(tbf.burst), Size(tbf.limit));
    format!("rate {rate} burst {burst} limit {limit}")
}

#[cfg(test)]
mod tests {
    use super::{ShapeStep, shaping};
    use crate::command::lines;
    use netpipe_spec::Shape;
    use netpipe_sys::qdisc::Shaping;

    fn shape(text: &str) -> Shape {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn what_is_not_said_is_computed() {
        let tbf = |text: &str, mtu| shaping(&shape(text), mtu).unwrap().tbf.unwrap();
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
        let limit = |text: &str| shaping(&shape(text), 1500).unwrap().netem.unwrap().limit;
        assert_eq!(limit(r#"{"loss":"1%"}"#), 1000);
        assert_eq!(limit(r#"{"delay":"1ms"}"#), 1250);
        assert_eq!(limit(r#"{"delay":"100ms"}"#), 125_000);
        assert_eq!(limit(r#"{"delay":"3600s"}"#), 1_000_000);
        assert_eq!(limit(r#"{"delay":"100ms","rate":"10mbit"}"#), 1000);
    }

    #[test]
    fn a_burst_holds_a_packet_and_ends() {
        let refused = |text: &str, mtu| shaping(&shape(text), mtu).unwrap_err().to_string();
        let found = refused(r#"{"rate":"10mbit","burst":"1500"}"#, 1500);
        assert!(found.contains("holds no packet"), "{found}");
        let found = refused(r#"{"rate":"1kbit"}"#, 65535);
        assert!(found.contains("274 seconds"), "{found}");
    }

    fn of(text: &str) -> Shaping {
        match text {
            "" => Shaping::default(),
            text => shaping(&serde_json::from_str::<Shape>(text).unwrap(), 1500).unwrap(),
        }
    }

    #[test]
    fn commands_make_one_of_the_other() {
        const RATE: &str = r#"{"rate":"10mbit"}"#;
        const LATE: &str = r#"{"delay":"100ms","jitter":"5ms","reorder":"25%"}"#;
        const BOTH: &str = r#"{"rate":"10mbit","delay":"100ms"}"#;
        const DELAY: &str = r#"{"delay":"100ms"}"#;
        let netem = "replace dev eth1 root handle 6e70: netem limit";
        let tbf = "handle 6e71: tbf rate 10mbit burst 12500b limit 75000b";
        let late = format!("{netem} 131250 delay 100ms 5ms reorder 25%");
        let both = format!(
            "del dev eth1 root\n{netem} 1000 delay 100ms\nreplace dev eth1 parent 6e70:1 {tbf}"
        );
        let delay = format!("{netem} 125000 delay 100ms\ndel dev eth1 parent 6e70:1");
        for (before, wanted, commands) in [
            ("", RATE, format!("replace dev eth1 root {tbf}")),
            ("", LATE, late),
            (RATE, "", "del dev eth1 root".into()),
            (RATE, BOTH, both),
            (BOTH, DELAY, delay),
        ] {
            let step = ShapeStep {
                dev: "eth1".parse().unwrap(),
                wanted: of(wanted),
                before: of(before),
            };
            let commands = commands.lines().map(|line| format!("in tc qdisc {line}"));
            assert_eq!(step.command("in"), lines(commands));
            assert_eq!(step.inverse().inverse(), step);
        }
    }
}
