//! Rates, sizes, times and percents as tc(8) writes them (section PARAMETERS). A unit is never
//! guessed: tc takes a bare time for microseconds, and people mean milliseconds.

use std::fmt;
use std::ops::RangeBounds;
use std::str::FromStr;

use crate::{escape_and_truncate, invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

/// Bytes in a second. It is written in bits, of which a byte that is begun is not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BytesPerSecond(pub u64);

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u32);

/// A number of nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanoseconds(pub u64);

/// A share, in millionths of a percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Percent(pub u32);

/// Units of a rate with their bits: tc reads them in any case, and people write `10M` or
/// `10Mbit/s`. A bar is between the words for one.
const RATE_UNITS: [(&str, u64); 9] = [
    ("bit", 1),
    ("kbit|k|kbits", 1_000),
    ("mbit|m|mbits", 1_000_000),
    ("gbit|g|gbits", 1_000_000_000),
    ("tbit|t|tbits", 1_000_000_000_000),
    ("kibit|kibits", 1 << 10),
    ("mibit|mibits", 1 << 20),
    ("gibit|gibits", 1 << 30),
    ("tibit|tibits", 1 << 40),
];

const SIZE_UNITS: [(&str, u64); 7] = [
    ("|b|byte|bytes", 1),
    ("kb|k|kib|kbyte", 1 << 10),
    ("mb|m|mib|mbyte", 1 << 20),
    ("gb|g|gib|gbyte", 1 << 30),
    ("kbit", 1 << 7),
    ("mbit", 1 << 17),
    ("gbit", 1 << 27),
];

const TIME_UNITS: [(&str, u64); 4] = [
    ("s|sec|secs|second|seconds", 1_000_000_000),
    ("ms|msec|msecs", 1_000_000),
    ("us|usec|usecs|µs", 1_000),
    ("ns|nsec|nsecs", 1),
];

/// A kilobit a second: below, a single packet would take longer than the kernel can wait.
const MIN_RATE_BYTES_PER_SEC: u64 = 125;
const MAX_RATE_BYTES_PER_SEC: u64 = 125_000_000_000;
const HUNDRED_PERCENT: u64 = 100_000_000;

/// A decimal number with a unit, in the least unit: digits behind the point that are less than
/// that are cut.
fn parse_decimal_with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    let is_unit = |words: &str| words.split('|').any(|word| word.eq_ignore_ascii_case(unit));
    let (_, factor) = units.iter().find(|(words, _)| is_unit(words))?;
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    let good = !whole.is_empty() && !part.is_empty() && part.len() <= 9 && !part.contains('.');
    if !good {
        return None;
    }
    let whole = whole.parse::<u64>().ok()?.checked_mul(*factor)?;
    let scale = 10u128.pow(u32::try_from(part.len()).ok()?);
    let part = u128::from(part.parse::<u64>().ok()?) * u128::from(*factor) / scale;
    whole.checked_add(u64::try_from(part).ok()?)
}

/// A number in the first of these units that it is a whole number of, by the first of its words.
fn format_with_unit(number: u64, units: &[(&str, u64)], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut units = units.iter();
    let whole = units.find(|(_, factor)| number.is_multiple_of(*factor));
    let (words, factor) = whole.unwrap_or(&("", 1));
    let unit = words.split('|').next().unwrap_or_default();
    write!(f, "{}{unit}", number / factor)
}

/// Reads a measure that has bounds, in the least unit.
fn parse_bounded_quantity<T: TryFrom<u64>>(
    text: &str,
    units: &[(&str, u64)],
    bounds: impl RangeBounds<u64>,
    what: &str,
    hint: &str,
) -> Result<T> {
    let number = parse_decimal_with_unit(text, units).filter(|number| bounds.contains(number));
    let number = number.and_then(|number| number.try_into().ok());
    number.ok_or_else(|| invalid_value_error(text, what, hint))
}

/// Both meanings of a rate whose unit is bits to most people and bytes to tc(8), such as `10Mbps`.
fn parse_rate_as_bits_and_bytes(text: &str) -> Option<(BytesPerSecond, BytesPerSecond)> {
    let text = text.to_ascii_lowercase();
    let mut endings = ["bps", "b/s", "b"].into_iter();
    let number = endings.find_map(|ending| text.strip_suffix(ending))?;
    let bits = parse_decimal_with_unit(&format!("{number}bit"), &RATE_UNITS)?;
    Some((BytesPerSecond(bits / 8), BytesPerSecond(bits)))
}

impl FromStr for BytesPerSecond {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some((bits, bytes)) = parse_rate_as_bits_and_bytes(text) {
            let text = escape_and_truncate(text);
            return Err(
                Error::usage(format!("`{text}` is ambiguous: bits or bytes a second"))
                    .with_hint(format!("write {bits} for bits, or {bytes} for bytes")),
            );
        }
        let hint = "write 500kbit, 10mbit or 1gbit in bits a second; from 1kbit to 1tbit";
        let a_second = text.strip_suffix("/s").filter(|rate| {
            let rate = rate.to_ascii_lowercase();
            rate.ends_with("bit") || rate.ends_with("bits")
        });
        let number = parse_decimal_with_unit(a_second.unwrap_or(text), &RATE_UNITS);
        let number = number.filter(|bits| {
            (8 * MIN_RATE_BYTES_PER_SEC..8 * (MAX_RATE_BYTES_PER_SEC + 1)).contains(bits)
        });
        let bits = number.ok_or_else(|| invalid_value_error(text, "a rate", hint))?;
        Ok(Self(bits / 8))
    }
}

impl fmt::Display for BytesPerSecond {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [
            ("gbit", 1_000_000_000),
            ("mbit", 1_000_000),
            ("kbit", 1_000),
            ("bit", 1),
        ];
        format_with_unit(self.0.saturating_mul(8), &units, f)
    }
}

impl FromStr for ByteSize {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write bytes, as 1600, or 32kb or 1mb; less than 4gb";
        parse_bounded_quantity(text, &SIZE_UNITS, 1.., "a size", hint).map(Self)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("mb", 1 << 20), ("kb", 1 << 10), ("b", 1)];
        format_with_unit(u64::from(self.0), &units, f)
    }
}

impl FromStr for Nanoseconds {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write 1.5s, 100ms or 200us; up to 3600s";
        parse_bounded_quantity(text, &TIME_UNITS, 1..=3_600_000_000_000, "a time", hint).map(Self)
    }
}

impl fmt::Display for Nanoseconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        format_with_unit(self.0, &TIME_UNITS, f)
    }
}

impl Percent {
    /// The same as a share of the largest 32-bit number, as the kernel has it.
    pub fn to_netem_probability(self) -> u32 {
        let share = u64::from(self.0) * u64::from(u32::MAX) + HUNDRED_PERCENT / 2;
        u32::try_from(share / HUNDRED_PERCENT).unwrap_or(u32::MAX)
    }

    /// Converts the kernel's value, as precisely as possible.
    pub fn from_netem_probability(share: u32) -> Self {
        let most = u64::from(u32::MAX);
        let millionths = (u64::from(share) * HUNDRED_PERCENT + most / 2) / most;
        Self(u32::try_from(millionths).unwrap_or(u32::MAX))
    }
}

impl FromStr for Percent {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write 1% or 0.1%; from 0.000001% to 100%; leave the option out for 0%";
        parse_bounded_quantity(
            text,
            &[("%", 1_000_000)],
            1..=HUNDRED_PERCENT,
            "a percentage",
            hint,
        )
        .map(Self)
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.0 / 1_000_000;
        let part = self.0 % 1_000_000;
        if part == 0 {
            return write!(f, "{whole}%");
        }
        let digits = format!("{part:06}");
        write!(f, "{whole}.{}%", digits.trim_end_matches('0'))
    }
}

serde_as_text!(BytesPerSecond);
serde_as_text!(ByteSize);
serde_as_text!(Nanoseconds);
serde_as_text!(Percent);

#[cfg(test)]
mod tests {
    use super::{ByteSize, BytesPerSecond, Nanoseconds, Percent};

    #[test]
    fn units_are_those_of_tc() {
        let rate = |text: &str| text.parse::<BytesPerSecond>().unwrap().0;
        assert_eq!(rate("10mbit"), 1_250_000);
        assert_eq!(rate("1gbit"), 125_000_000);
        assert_eq!(rate("500kbit"), 62_500);
        assert_eq!(rate("1.5Mbit"), 187_500);
        assert_eq!(rate("8Kibit"), 1024);
        let size = |text: &str| text.parse::<ByteSize>().unwrap().0;
        assert_eq!(
            (size("32kb"), size("1600"), size("32kbit")),
            (32768, 1600, 4096)
        );
        let time = |text: &str| text.parse::<Nanoseconds>().unwrap().0;
        assert_eq!((size("32K"), size("1MiB")), (32768, 1 << 20));
        assert_eq!((time("100ms"), time("1.5s")), (100_000_000, 1_500_000_000));
        assert_eq!((time("200us"), time("0.5us")), (200_000, 500));
        let percent = |text: &str| text.parse::<Percent>().unwrap().0;
        assert_eq!(
            (percent("1%"), percent("0.1%"), percent("100%")),
            (1_000_000, 100_000, 100_000_000)
        );
    }

    #[test]
    fn a_rate_is_read_as_people_write_it() {
        for text in ["10M", "10Mbit", "10mbits", "10Mbit/s", "10mbit/s", "10000k"] {
            assert_eq!(
                text.parse::<BytesPerSecond>().unwrap(),
                BytesPerSecond(1_250_000),
                "{text}"
            );
        }
    }

    #[test]
    fn a_unit_of_two_meanings_is_answered_with_both() {
        for text in ["10Mbps", "10mbps", "10MB/s", "10mb", "10000kbps"] {
            let error = text.parse::<BytesPerSecond>().unwrap_err();
            let hint = "write 10mbit for bits, or 80mbit for bytes";
            assert_eq!(error.hints(), [hint], "{text}");
        }
    }

    #[test]
    fn a_share_is_told_to_the_kernel_and_back() {
        for text in ["1%", "0.1%", "33.333333%", "100%", "0.000001%"] {
            let share: Percent = text.parse().unwrap();
            assert_eq!(
                Percent::from_netem_probability(share.to_netem_probability()),
                share
            );
        }
        assert_eq!(
            "100%".parse::<Percent>().unwrap().to_netem_probability(),
            u32::MAX
        );
    }
}
