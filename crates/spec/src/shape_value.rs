//! Parses and prints the values that `netpipe shape` takes, in the notation of tc(8) (PARAMETERS).
//!
//! tc reads a bare time as microseconds, and `10Mbps` as bytes per second. That surprises people,
//! so such values are rejected. Each value is a whole number of a small base unit, so that a
//! printed value parses back to the same number.

use std::fmt;
use std::ops::RangeBounds;
use std::str::FromStr;

use crate::{escape_and_truncate, invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

/// A data rate in bytes per second. Users write the rate in bits per second, and parsing rounds it
/// down to whole bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BytesPerSecond(pub u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nanoseconds(pub u64);

/// A percentage, stored in millionths of a percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Percent(pub u32);

struct Unit {
    /// The ways to write the unit, separated by `|`. Output uses the first.
    spellings: &'static str,
    /// The unit's value in the base unit: bits per second, bytes, nanoseconds or millionths of a
    /// percent.
    factor: u64,
}

impl Unit {
    const fn new(spellings: &'static str, factor: u64) -> Self {
        Self { spellings, factor }
    }

    fn matches_unit_spelling(&self, text: &str) -> bool {
        self.spellings.split('|').any(|spelling| spelling.eq_ignore_ascii_case(text))
    }
}

/// The rate units, each with its value in bits per second. As in tc, units are case-insensitive,
/// and common forms such as `10M` and `10Mbit/s` are accepted too.
const RATE_UNITS: [Unit; 9] = [
    Unit::new("bit", 1),
    Unit::new("kbit|k|kbits", 1_000),
    Unit::new("mbit|m|mbits", 1_000_000),
    Unit::new("gbit|g|gbits", 1_000_000_000),
    Unit::new("tbit|t|tbits", 1_000_000_000_000),
    Unit::new("kibit|kibits", 1 << 10),
    Unit::new("mibit|mibits", 1 << 20),
    Unit::new("gibit|gibits", 1 << 30),
    Unit::new("tibit|tibits", 1 << 40),
];

/// The size units, each with its value in bytes.
const SIZE_UNITS: [Unit; 7] = [
    // The first spelling is empty, because a number without a unit is in bytes.
    Unit::new("|b|byte|bytes", 1),
    Unit::new("kb|k|kib|kbyte", 1 << 10),
    Unit::new("mb|m|mib|mbyte", 1 << 20),
    Unit::new("gb|g|gib|gbyte", 1 << 30),
    Unit::new("kbit", (1 << 10) / BITS_PER_BYTE),
    Unit::new("mbit", (1 << 20) / BITS_PER_BYTE),
    Unit::new("gbit", (1 << 30) / BITS_PER_BYTE),
];

/// The time units, each with its value in nanoseconds.
const TIME_UNITS: [Unit; 4] = [
    Unit::new("s|sec|secs|second|seconds", 1_000_000_000),
    Unit::new("ms|msec|msecs", 1_000_000),
    Unit::new("us|usec|usecs|µs", 1_000),
    Unit::new("ns|nsec|nsecs", 1),
];

/// The minimum rate, one kilobit per second. At a lower rate, a single packet would take longer
/// than the kernel can wait.
const MIN_RATE_BYTES_PER_SEC: u64 = 125;
const MAX_RATE_BYTES_PER_SEC: u64 = 125_000_000_000;
/// The maximum time, one hour.
const MAX_NANOSECONDS: u64 = 3_600_000_000_000;

const ONE_PERCENT: u32 = 1_000_000;
const HUNDRED_PERCENT: u64 = 100_000_000;

const BITS_PER_BYTE: u64 = 8;
const MAX_FRACTION_DIGITS: usize = 9;

/// Parses a decimal number with a unit, and returns the value in the base unit (factor 1), rounded
/// down.
fn parse_decimal_with_unit(text: &str, units: &[Unit]) -> Option<u64> {
    let unit_start = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit_text) = text.split_at(unit_start.unwrap_or(text.len()));
    let unit = units.iter().find(|unit| unit.matches_unit_spelling(unit_text))?;
    multiply_decimal(number, unit.factor)
}

/// Multiplies a decimal number such as `1.5` by `factor`, rounding down. Returns `None` if the
/// number is malformed or the product overflows.
fn multiply_decimal(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_well_formed = !whole.is_empty()
        && !fraction.is_empty()
        && fraction.len() <= MAX_FRACTION_DIGITS
        && !fraction.contains('.');
    if !is_well_formed {
        return None;
    }

    // Convert the two parts separately, so that no floating-point rounding occurs.
    let whole_value = whole.parse::<u64>().ok()?.checked_mul(factor)?;
    let numerator = u128::from(fraction.parse::<u64>().ok()?);
    let denominator = 10u128.pow(u32::try_from(fraction.len()).ok()?);
    let fraction_value = numerator * u128::from(factor) / denominator;
    whole_value.checked_add(u64::try_from(fraction_value).ok()?)
}

/// Writes `number` in the first of `units` that divides it evenly, using that unit's first
/// spelling.
fn format_with_unit(number: u64, units: &[Unit], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let no_unit = Unit::new("", 1);
    let unit = units.iter().find(|unit| number.is_multiple_of(unit.factor)).unwrap_or(&no_unit);
    let spelling = unit.spellings.split('|').next().unwrap_or_default();
    write!(f, "{}{spelling}", number / unit.factor)
}

fn parse_bounded_quantity<T: TryFrom<u64>>(
    text: &str,
    units: &[Unit],
    bounds: impl RangeBounds<u64>,
    expected: &str,
    hint: &str,
) -> Result<T> {
    parse_decimal_with_unit(text, units)
        .filter(|number| bounds.contains(number))
        .and_then(|number| number.try_into().ok())
        .ok_or_else(|| invalid_value_error(text, expected, hint))
}

/// The two readings of a rate such as `10Mbps`, which means bits to most people but bytes to tc(8).
struct AmbiguousRate {
    rate_if_bits: BytesPerSecond,
    rate_if_bytes: BytesPerSecond,
}

fn parse_rate_with_unclear_bit_or_byte_unit(text: &str) -> Option<AmbiguousRate> {
    let text = text.to_ascii_lowercase();
    // The ambiguous units end in a `b` that could stand for bits or bytes, as in `10Mbps`, `10MB/s`
    // and `10mb`.
    let mut suffixes = ["bps", "b/s", "b"].into_iter();
    let number = suffixes.find_map(|suffix| text.strip_suffix(suffix))?;

    // Append the unit `bit`, whose factor is 1, so that the number is scaled only by its prefix,
    // such as the `M` of `10M`.
    let bits_or_bytes = parse_decimal_with_unit(&format!("{number}bit"), &RATE_UNITS)?;
    Some(AmbiguousRate {
        rate_if_bits: BytesPerSecond(bits_or_bytes / BITS_PER_BYTE),
        rate_if_bytes: BytesPerSecond(bits_or_bytes),
    })
}

fn divide_rounded(dividend: u64, divisor: u64) -> u64 {
    (dividend + divisor / 2) / divisor
}

impl FromStr for BytesPerSecond {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some(AmbiguousRate { rate_if_bits, rate_if_bytes }) =
            parse_rate_with_unclear_bit_or_byte_unit(text)
        {
            let text = escape_and_truncate(text);
            return Err(Error::usage(format!("`{text}` is ambiguous: bits or bytes a second"))
                .with_hint(format!(
                    "write {rate_if_bits} for bits, or {rate_if_bytes} for bytes"
                )));
        }

        let hint = "write 500kbit, 10mbit or 1gbit in bits a second; from 1kbit to 1tbit";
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
            Unit::new("gbit", 1_000_000_000),
            Unit::new("mbit", 1_000_000),
            Unit::new("kbit", 1_000),
            Unit::new("bit", 1),
        ];
        format_with_unit(self.0.saturating_mul(BITS_PER_BYTE), &units, f)
    }
}

impl FromStr for ByteSize {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write bytes, as 1600, or 32kb or 1mb; less than 4gb";
        // The range needs no upper bound, because the conversion to `u32` refuses 4gb and more.
        parse_bounded_quantity(text, &SIZE_UNITS, 1.., "a size", hint).map(Self)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [Unit::new("mb", 1 << 20), Unit::new("kb", 1 << 10), Unit::new("b", 1)];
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
        let probability = divide_rounded(u64::from(self.0) * u64::from(u32::MAX), HUNDRED_PERCENT);
        u32::try_from(probability).unwrap_or(u32::MAX)
    }

    /// Converts a netem probability, for which `u32::MAX` means 100%, to the nearest percentage.
    pub fn from_netem_probability(probability: u32) -> Self {
        let full_scale = u64::from(u32::MAX);
        let millionths = divide_rounded(u64::from(probability) * HUNDRED_PERCENT, full_scale);
        Self(u32::try_from(millionths).unwrap_or(u32::MAX))
    }
}

impl FromStr for Percent {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write 1% or 0.1%; from 0.000001% to 100%; leave the option out for 0%";
        parse_bounded_quantity(
            text,
            &[Unit::new("%", u64::from(ONE_PERCENT))],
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
    fn an_ambiguous_rate_is_rejected_with_both_readings() {
        for text in ["10Mbps", "10mbps", "10MB/s", "10mb", "10000kbps"] {
            let error = text.parse::<BytesPerSecond>().unwrap_err();
            let hint = "write 10mbit for bits, or 80mbit for bytes";
            assert_eq!(error.hints(), [hint], "{text}");
        }
    }

    #[test]
    fn a_percentage_round_trips_through_netems_scale() {
        for text in ["1%", "0.1%", "33.333333%", "100%", "0.000001%"] {
            let percent: Percent = text.parse().unwrap();
            assert_eq!(Percent::from_netem_probability(percent.to_netem_probability()), percent);
        }

        assert_eq!("100%".parse::<Percent>().unwrap().to_netem_probability(), u32::MAX);
    }
}
