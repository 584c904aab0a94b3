//! Rates, sizes, times and percentages in the notation of tc(8) (section PARAMETERS). Ambiguous
//! units are rejected, not guessed: for example, tc reads a bare time as microseconds, while people
//! usually mean milliseconds.

use std::fmt;
use std::ops::RangeBounds;
use std::str::FromStr;

use crate::{escape_and_truncate, invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

/// A data rate in bytes per second. Users write the rate in bits per second, and parsing rounds it
/// down to whole bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BytesPerSecond(pub u64);

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u32);

/// A number of nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanoseconds(pub u64);

/// A percentage, stored in millionths of a percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Percent(pub u32);

/// The rate units, each with its value in bits per second. `|` separates the spellings of one unit.
/// As in tc, units are case-insensitive, and common forms such as `10M` and `10Mbit/s` are accepted
/// too.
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

/// The size units, each with its value in bytes. A number without a unit is in bytes.
const SIZE_UNITS: [(&str, u64); 7] = [
    ("|b|byte|bytes", 1),
    ("kb|k|kib|kbyte", 1 << 10),
    ("mb|m|mib|mbyte", 1 << 20),
    ("gb|g|gib|gbyte", 1 << 30),
    ("kbit", 1 << 7),
    ("mbit", 1 << 17),
    ("gbit", 1 << 27),
];

/// The time units, each with its value in nanoseconds.
const TIME_UNITS: [(&str, u64); 4] = [
    ("s|sec|secs|second|seconds", 1_000_000_000),
    ("ms|msec|msecs", 1_000_000),
    ("us|usec|usecs|µs", 1_000),
    ("ns|nsec|nsecs", 1),
];

/// The minimum rate, one kilobit per second. At a lower rate, a single packet would take longer
/// than the kernel can wait.
const MIN_RATE_BYTES_PER_SEC: u64 = 125;
const MAX_RATE_BYTES_PER_SEC: u64 = 125_000_000_000;
/// The maximum time, one hour.
const MAX_NANOSECONDS: u64 = 3_600_000_000_000;

/// One percent, in the millionths that `Percent` stores.
const ONE_PERCENT: u32 = 1_000_000;
const HUNDRED_PERCENT: u64 = 100_000_000;

const BITS_PER_BYTE: u64 = 8;
const MAX_FRACTION_DIGITS: usize = 9;

/// Parses a decimal number with a unit, and returns the value in the base unit (factor 1), rounded
/// down.
fn parse_decimal_with_unit(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(unit_start.unwrap_or(text.len()));
    let is_unit = |spellings: &str| {
        spellings
            .split('|')
            .any(|spelling| spelling.eq_ignore_ascii_case(unit))
    };
    let (_, factor) = units.iter().find(|(spellings, _)| is_unit(spellings))?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_well_formed = !whole.is_empty()
        && !fraction.is_empty()
        && fraction.len() <= MAX_FRACTION_DIGITS
        && !fraction.contains('.');
    if !is_well_formed {
        return None;
    }

    // Convert the two parts separately, so that no floating-point rounding occurs.
    let whole_value = whole.parse::<u64>().ok()?.checked_mul(*factor)?;
    let numerator = u128::from(fraction.parse::<u64>().ok()?);
    let denominator = 10u128.pow(u32::try_from(fraction.len()).ok()?);
    let fraction_value = numerator * u128::from(*factor) / denominator;
    whole_value.checked_add(u64::try_from(fraction_value).ok()?)
}

/// Writes `number` in the first of `units` that divides it evenly, using that unit's first
/// spelling.
fn format_with_unit(number: u64, units: &[(&str, u64)], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let (spellings, factor) = units
        .iter()
        .find(|(_, factor)| number.is_multiple_of(*factor))
        .unwrap_or(&("", 1));
    let unit = spellings.split('|').next().unwrap_or_default();
    write!(f, "{}{unit}", number / factor)
}

/// Parses a number with a unit into the base unit, and checks that the value is within `bounds`.
fn parse_bounded_quantity<T: TryFrom<u64>>(
    text: &str,
    units: &[(&str, u64)],
    bounds: impl RangeBounds<u64>,
    expected: &str,
    hint: &str,
) -> Result<T> {
    parse_decimal_with_unit(text, units)
        .filter(|number| bounds.contains(number))
        .and_then(|number| number.try_into().ok())
        .ok_or_else(|| invalid_value_error(text, expected, hint))
}

/// Parses an ambiguous rate such as `10Mbps`, which means bits to most people but bytes to tc(8).
/// Returns the rate read as bits and the rate read as bytes, or `None` if the unit is not
/// ambiguous.
fn parse_rate_as_bits_and_bytes(text: &str) -> Option<(BytesPerSecond, BytesPerSecond)> {
    let text = text.to_ascii_lowercase();
    let mut suffixes = ["bps", "b/s", "b"].into_iter();
    let number = suffixes.find_map(|suffix| text.strip_suffix(suffix))?;
    let bits = parse_decimal_with_unit(&format!("{number}bit"), &RATE_UNITS)?;
    Some((BytesPerSecond(bits / BITS_PER_BYTE), BytesPerSecond(bits)))
}

impl FromStr for BytesPerSecond {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some((rate_if_bits, rate_if_bytes)) = parse_rate_as_bits_and_bytes(text) {
            let text = escape_and_truncate(text);
            return Err(
                Error::usage(format!("`{text}` is ambiguous: bits or bytes a second")).with_hint(
                    format!("write {rate_if_bits} for bits, or {rate_if_bytes} for bytes"),
                ),
            );
        }

        let hint = "write 500kbit, 10mbit or 1gbit in bits a second; from 1kbit to 1tbit";
        // Drop the `/s` of a unit such as `Mbit/s`.
        let without_suffix = text.strip_suffix("/s").filter(|rate| {
            let rate = rate.to_ascii_lowercase();
            rate.ends_with("bit") || rate.ends_with("bits")
        });

        parse_decimal_with_unit(without_suffix.unwrap_or(text), &RATE_UNITS)
            .map(|bits| bits / BITS_PER_BYTE)
            .filter(|bytes| (MIN_RATE_BYTES_PER_SEC..=MAX_RATE_BYTES_PER_SEC).contains(bytes))
            .map(Self)
            .ok_or_else(|| invalid_value_error(text, "a rate", hint))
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
        format_with_unit(self.0.saturating_mul(BITS_PER_BYTE), &units, f)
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
        parse_bounded_quantity(text, &TIME_UNITS, 1..=MAX_NANOSECONDS, "a time", hint).map(Self)
    }
}

impl fmt::Display for Nanoseconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        format_with_unit(self.0, &TIME_UNITS, f)
    }
}

impl Percent {
    /// Converts the percentage to netem's scale, on which `u32::MAX` means 100%.
    pub fn to_netem_probability(self) -> u32 {
        let scaled = u64::from(self.0) * u64::from(u32::MAX) + HUNDRED_PERCENT / 2;
        u32::try_from(scaled / HUNDRED_PERCENT).unwrap_or(u32::MAX)
    }

    /// Converts a netem probability, for which `u32::MAX` means 100%, to the nearest percentage.
    pub fn from_netem_probability(probability: u32) -> Self {
        let full_scale = u64::from(u32::MAX);
        let millionths = (u64::from(probability) * HUNDRED_PERCENT + full_scale / 2) / full_scale;
        Self(u32::try_from(millionths).unwrap_or(u32::MAX))
    }
}

impl FromStr for Percent {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write 1% or 0.1%; from 0.000001% to 100%; leave the option out for 0%";
        parse_bounded_quantity(
            text,
            &[("%", u64::from(ONE_PERCENT))],
            1..=HUNDRED_PERCENT,
            "a percentage",
            hint,
        )
        .map(Self)
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.0 / ONE_PERCENT;
        let fraction = self.0 % ONE_PERCENT;
        if fraction == 0 {
            return write!(f, "{whole}%");
        }
        let digits = format!("{fraction:06}");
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
        assert_eq!(size("32kb"), 32768);
        assert_eq!(size("1600"), 1600);
        assert_eq!(size("32kbit"), 4096);
        assert_eq!(size("32K"), 32768);
        assert_eq!(size("1MiB"), 1 << 20);

        let time = |text: &str| text.parse::<Nanoseconds>().unwrap().0;
        assert_eq!(time("100ms"), 100_000_000);
        assert_eq!(time("1.5s"), 1_500_000_000);
        assert_eq!(time("200us"), 200_000);
        assert_eq!(time("0.5us"), 500);

        let percent = |text: &str| text.parse::<Percent>().unwrap().0;
        assert_eq!(percent("1%"), 1_000_000);
        assert_eq!(percent("0.1%"), 100_000);
        assert_eq!(percent("100%"), 100_000_000);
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
            let percent: Percent = text.parse().unwrap();
            assert_eq!(
                Percent::from_netem_probability(percent.to_netem_probability()),
                percent
            );
        }

        assert_eq!(
            "100%".parse::<Percent>().unwrap().to_netem_probability(),
            u32::MAX
        );
    }
}
