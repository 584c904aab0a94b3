//! The options of `netpipe shape`, which slows down or disturbs the packets that a link sends.
//!
//! The options have the names of tc(8), where tc-tbf(8) limits the rate and tc-netem(8) emulates
//! delay and damage.

use std::fmt;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::define_options;
use crate::join_with_commas;
use crate::shape_value::{ByteSize, BytesPerSecond, Nanoseconds, Percent};
use netpipe_base::{Error, Result};

// The traffic control settings of a link. The fields' doc comments are the help text of
// `netpipe shape`. `remote = "Self"` makes serde derive inherent functions, which the trait
// implementations below wrap. `group(skip)` keeps clap from creating an argument group.
define_options! {
    #[derive(Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(remote = "Self", default)]
    #[group(skip)]
    pub struct TrafficShape {
        /// The bandwidth limit
        #[arg(long, value_name = "RATE")]
        #[serde(skip_serializing_if = "Option::is_none")]
        rate: Option<BytesPerSecond>,
        /// The number of bytes sent at full speed after a pause [default: 1/100 second at --rate]
        #[arg(long, value_name = "SIZE")]
        #[serde(skip_serializing_if = "Option::is_none")]
        burst: Option<ByteSize>,
        /// The longest time in the queue; later packets are dropped [default: 50ms]
        #[arg(long, value_name = "TIME")]
        #[serde(skip_serializing_if = "Option::is_none")]
        latency: Option<Nanoseconds>,
        /// A delay for every packet
        #[arg(long, value_name = "TIME")]
        #[serde(skip_serializing_if = "Option::is_none")]
        delay: Option<Nanoseconds>,
        /// The variation of the delay, in both directions
        #[arg(long, value_name = "TIME")]
        #[serde(skip_serializing_if = "Option::is_none")]
        jitter: Option<Nanoseconds>,
        /// The percentage of packets to drop
        #[arg(long, value_name = "PERCENT")]
        #[serde(skip_serializing_if = "Option::is_none")]
        loss: Option<Percent>,
        /// The percentage of packets to send twice
        #[arg(long, value_name = "PERCENT")]
        #[serde(skip_serializing_if = "Option::is_none")]
        duplicate: Option<Percent>,
        /// The percentage of packets to corrupt by flipping a bit
        #[arg(long, value_name = "PERCENT")]
        #[serde(skip_serializing_if = "Option::is_none")]
        corrupt: Option<Percent>,
        /// The percentage of packets to send immediately, ahead of delayed packets
        #[arg(long, value_name = "PERCENT")]
        #[serde(skip_serializing_if = "Option::is_none")]
        reorder: Option<Percent>,
    }
}

/// The maximum jitter. The kernel limits jitter to the nanoseconds that fit in a signed 32-bit
/// integer (`netem_change` in net/sched/sch_netem.c).
const MAX_JITTER: Nanoseconds = Nanoseconds(2_000_000_000);

impl TrafficShape {
    pub fn option_values(&self) -> [(&'static str, Option<String>); 9] {
        [
            ("rate", self.rate.map(|rate| rate.to_string())),
            ("burst", self.burst.map(|size| size.to_string())),
            ("latency", self.latency.map(|time| time.to_string())),
            ("delay", self.delay.map(|time| time.to_string())),
            ("jitter", self.jitter.map(|time| time.to_string())),
            ("loss", self.loss.map(|percent| percent.to_string())),
            ("duplicate", self.duplicate.map(|percent| percent.to_string())),
            ("corrupt", self.corrupt.map(|percent| percent.to_string())),
            ("reorder", self.reorder.map(|percent| percent.to_string())),
        ]
    }

    pub fn option_names() -> [&'static str; 9] {
        Self::default().option_values().map(|(name, _)| name)
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn needs_netem(&self) -> bool {
        let lossy = self.loss.is_some() || self.duplicate.is_some() || self.corrupt.is_some();
        self.delay.is_some() || lossy
    }

    /// Checks that the shaping options are consistent, and returns the shape unchanged.
    pub fn validated(self) -> Result<Self> {
        if self.is_empty() {
            return Err(Error::usage("traffic shaping requires at least one option")
                .with_hint(format!("they are: {}", join_with_commas(Self::option_names()))));
        }

        self.check_options_requiring_other_options()?;

        match self.jitter {
            Some(jitter) if jitter > MAX_JITTER => {
                Err(Error::usage(format!("a jitter of {jitter} is too long"))
                    .with_hint(format!("the kernel accepts up to {MAX_JITTER}")))
            }
            _ => Ok(self),
        }
    }

    fn check_options_requiring_other_options(&self) -> Result<()> {
        let missing = |option: &str, required_option: &str, hint: &str| {
            Err(Error::usage(format!("--{option} needs --{required_option}")).with_hint(hint))
        };

        if self.burst.is_some() && self.rate.is_none() {
            let hint = "a burst is sent at full speed after a pause, before the rate applies: pass \
                            --rate as well";
            return missing("burst", "rate", hint);
        }
        if self.latency.is_some() && self.rate.is_none() {
            let hint = "the latency is the longest time in the queue of --rate; to delay all packets, \
                            pass --delay";
            return missing("latency", "rate", hint);
        }

        if self.jitter.is_some() && self.delay.is_none() {
            let hint = "jitter varies the delay: pass --delay as well";
            return missing("jitter", "delay", hint);
        }
        if self.reorder.is_some() && self.delay.is_none() {
            let hint = "reordered packets overtake delayed ones: pass --delay as well";
            return missing("reorder", "delay", hint);
        }
        Ok(())
    }
}

/// Formats the shape like `rate 10mbit, delay 100ms`.
impl fmt::Display for TrafficShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut texts = Vec::new();
        for (name, value) in self.option_values() {
            if let Some(value) = value {
                texts.push(format!("{name} {value}"));
            }
        }
        f.write_str(&join_with_commas(texts))
    }
}

// `#[serde(remote = "Self")]` turns the derived implementations into inherent functions. The trait
// implementations wrap those functions, so that deserialising also validates the shape.
impl Serialize for TrafficShape {
    fn serialize<S: Serializer>(&self, out: S) -> std::result::Result<S::Ok, S::Error> {
        Self::serialize(self, out)
    }
}

impl<'de> Deserialize<'de> for TrafficShape {
    fn deserialize<D: Deserializer<'de>>(input: D) -> std::result::Result<Self, D::Error> {
        Self::deserialize(input)?.validated().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::TrafficShape;

    fn shape_from_json(text: &str) -> Result<TrafficShape, serde_json::Error> {
        serde_json::from_str(text)
    }

    #[test]
    fn json_keys_are_the_option_names() {
        let text = r#"{"rate":"10mbit","burst":"32kb","latency":"50ms","delay":"100ms","jitter":"10ms","loss":"1%","duplicate":"0.1%","corrupt":"0.01%","reorder":"25%"}"#;
        let shape = shape_from_json(text).unwrap();
        assert_eq!(serde_json::to_string(&shape).unwrap(), text);

        let fields: serde_json::Value = serde_json::from_str(text).unwrap();
        let names = TrafficShape::option_names();
        assert!(names.iter().all(|name| fields.get(name).is_some()));
        assert_eq!(fields.as_object().unwrap().len(), names.len());

        assert_eq!(
            shape_from_json(r#"{"rate":"10mbit","delay":"1500us"}"#).unwrap().to_string(),
            "rate 10mbit, delay 1500us"
        );
    }

    #[test]
    fn incomplete_or_invalid_shapes_are_rejected() {
        for bad in [
            "{}",
            r#"{"burst":"32kb"}"#,
            r#"{"latency":"50ms"}"#,
            r#"{"jitter":"10ms"}"#,
            r#"{"reorder":"25%"}"#,
            r#"{"delay":"3s","jitter":"3s"}"#,
            r#"{"rate":10}"#,
        ] {
            assert!(shape_from_json(bad).is_err(), "{bad}");
        }
    }
}
