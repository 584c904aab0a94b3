//! Named sets and maps of nftables: their types, their elements, and the encoding of both.
//!
//! Source: linux/netfilter/nf_tables.h; nft's include/datatype.h for the numbers of the types.

mod notes;

use std::net::IpAddr;
use std::time::Duration;

use super::bridge::IFNAMSIZ;
use super::rule::Family;
use super::uapi::*;
use crate::netlink::attribute::{Attributes, Writer, ip, octets};
use netpipe_spec::Mac;

/// The number of a concatenation has this many bits for each of its types.
const TYPE_BITS: u32 = 6;

/// The milliseconds between the kernel's removals of expired elements. Until then they stay in their key's hash
/// chain, which holds 16.
const SWEEP: u32 = 10_000;

/// The type of one part of a key or of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Type {
    Address(Family),
    Protocol,
    Port,
    Mac,
    /// The name of an interface.
    Link,
    /// Four bytes in the host's order, which nft calls a mark.
    Number,
    /// The same, as [`Field::Random`](super::Field::Random) draws them. The other parts of such a map have to be
    /// protocols, addresses and ports.
    Random,
    /// Only as the whole value of a map.
    Verdict,
}

impl Type {
    const CONCATENABLE: [Self; 8] = [
        Self::Mac,
        Self::Address(Family::V4),
        Self::Address(Family::V6),
        Self::Protocol,
        Self::Port,
        Self::Link,
        Self::Number,
        Self::Random,
    ];

    /// nft's number, and the length in bytes.
    fn layout(self) -> (u32, usize) {
        match self {
            Self::Address(Family::V4) => (7, 4),
            Self::Address(Family::V6) => (8, 16),
            Self::Protocol => (12, 1),
            Self::Port => (13, 2),
            Self::Mac => (9, 6),
            Self::Link => (41, IFNAMSIZ),
            Self::Number => (19, 4),
            Self::Random => (4, 4),
            Self::Verdict => (NFT_DATA_VERDICT, 0),
        }
    }

    /// The registers of four bytes that it fills in a concatenation.
    pub(super) fn registers(self) -> u32 {
        self.layout().1.div_ceil(4) as u32
    }
}

/// nft's number and the length of a key or value with these parts.
fn layout(parts: &[Type]) -> (u32, u32) {
    if let [single] = parts {
        return (single.layout().0, single.layout().1 as u32);
    }
    parts.iter().fold((0, 0), |(number, length), part| {
        (
            number << TYPE_BITS | part.layout().0,
            length + 4 * part.registers(),
        )
    })
}

/// The parts that nft's number stands for. None if netpipe does not know one of them.
fn types(mut number: u32) -> Option<Vec<Type>> {
    if number == NFT_DATA_VERDICT {
        return Some(vec![Type::Verdict]);
    }
    let mut parts = Vec::new();
    while number != 0 {
        let last = number % (1 << TYPE_BITS);
        let mut known = Type::CONCATENABLE.into_iter();
        parts.insert(0, known.find(|part| part.layout().0 == last)?);
        number >>= TYPE_BITS;
    }
    Some(parts)
}

/// A set or a map. A key or value of several parts is their concatenation, of five at most.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Set {
    pub name: String,
    pub key: Vec<Type>,
    /// Empty unless it is a map.
    pub value: Vec<Type>,
    pub(super) is_dynamic: bool,
    pub(super) expires: bool,
    pub(super) has_ranges: bool,
    /// The most elements that rules may add.
    size: Option<u32>,
}

impl Set {
    pub fn new(name: impl Into<String>, key: &[Type], value: &[Type]) -> Self {
        Self {
            name: name.into(),
            key: key.to_vec(),
            value: value.to_vec(),
            is_dynamic: false,
            expires: false,
            has_ranges: false,
            size: None,
        }
    }

    /// A set that one rule fills, which nft calls a meter. It is neither read nor compared, and a listing of the
    /// ruleset leaves out its elements.
    pub fn dynamic(name: impl Into<String>, key: Type) -> Self {
        Self {
            is_dynamic: true,
            ..Self::new(name, &[key], &[])
        }
    }

    /// A set whose elements have timeouts. Without a size, rules may add 65,535.
    pub fn timed(name: impl Into<String>, key: &[Type], size: Option<u32>) -> Self {
        Self {
            expires: true,
            size,
            ..Self::new(name, key, &[])
        }
    }

    /// A set of address ranges. Its elements are the first address of each range, and the address behind
    /// its last one with [`Value::RangeEnd`].
    pub fn of_ranges(name: impl Into<String>, family: Family) -> Self {
        Self {
            has_ranges: true,
            ..Self::new(name, &[Type::Address(family)], &[])
        }
    }

    /// Whether the kernel describes this set.
    pub(super) fn is(&self, set: Attributes<'_>) -> bool {
        let flags = set.be32(NFTA_SET_FLAGS).unwrap_or(0);
        let parts = |kind| types(set.be32(kind).unwrap_or(0));
        set.string(NFTA_SET_NAME) == Some(self.name.as_str())
            && parts(NFTA_SET_KEY_TYPE).as_ref() == Some(&self.key)
            && parts(NFTA_SET_DATA_TYPE).as_ref() == Some(&self.value)
            && (flags & NFT_SET_TIMEOUT != 0) == self.expires
            && (flags & NFT_SET_INTERVAL != 0) == self.has_ranges
    }

    /// The name of the set for one address family, such as `hosts4`.
    pub fn name_for(stem: &str, family: Family) -> String {
        format!("{stem}{}", if family == Family::V4 { 4 } else { 6 })
    }

    /// `id` tells the new sets of a batch apart.
    pub(super) fn write(&self, id: u32, body: &mut Writer) {
        let (number, length) = layout(&self.key);
        body.string(NFTA_SET_NAME, &self.name);
        body.be32(NFTA_SET_KEY_TYPE, number);
        body.be32(NFTA_SET_KEY_LEN, length);
        body.be32(NFTA_SET_ID, id);
        if self.is_dynamic {
            body.be32(NFTA_SET_FLAGS, NFT_SET_ANONYMOUS | NFT_SET_EVAL);
        } else if self.expires {
            body.be32(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL);
            body.be32(NFTA_SET_GC_INTERVAL, SWEEP);
        } else if self.has_ranges {
            body.be32(NFTA_SET_FLAGS, NFT_SET_INTERVAL);
        } else if !self.value.is_empty() {
            let (number, length) = layout(&self.value);
            body.be32(NFTA_SET_FLAGS, NFT_SET_MAP);
            body.be32(NFTA_SET_DATA_TYPE, number);
            body.be32(NFTA_SET_DATA_LEN, length);
        }
        if let Some(size) = self.size {
            body.nest(NFTA_SET_DESC, |it| it.be32(NFTA_SET_DESC_SIZE, size));
        }
        let notes = notes::of(self);
        if !notes.is_empty() {
            body.put(NFTA_SET_USERDATA, &notes);
        }
    }

    pub(super) fn read(set: Attributes<'_>) -> Option<Self> {
        if set.be32(NFTA_SET_FLAGS).unwrap_or(0) & NFT_SET_EVAL != 0 {
            return None;
        }
        Some(Self::new(
            set.string(NFTA_SET_NAME)?,
            &types(set.be32(NFTA_SET_KEY_TYPE)?)?,
            &types(set.be32(NFTA_SET_DATA_TYPE).unwrap_or(0))?,
        ))
    }

    pub(super) fn read_element(&self, element: Attributes<'_>) -> Option<Element> {
        let flags = element.be32(NFTA_SET_ELEM_FLAGS).unwrap_or(0);
        let value = match element.inside(NFTA_SET_ELEM_DATA) {
            Some(data) => read_values(&self.value, data)?,
            None if flags & NFT_SET_ELEM_INTERVAL_END != 0 => vec![Value::RangeEnd],
            None => Vec::new(),
        };
        Some(Element {
            set: self.name.clone(),
            key: read_values(&self.key, element.inside(NFTA_SET_ELEM_KEY)?)?,
            value,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

impl Verdict {
    pub(super) fn write(&self, data: &mut Writer) {
        let (code, chain) = match self {
            Self::Accept => (NF_ACCEPT, None),
            Self::Drop => (NF_DROP, None),
            Self::Return => (NFT_RETURN, None),
            Self::Jump(chain) => (libc::NFT_JUMP.cast_unsigned(), Some(chain)),
            Self::Goto(chain) => (libc::NFT_GOTO.cast_unsigned(), Some(chain)),
        };
        data.nest(NFTA_DATA_VERDICT, |verdict| {
            verdict.be32(NFTA_VERDICT_CODE, code);
            if let Some(chain) = chain {
                verdict.string(NFTA_VERDICT_CHAIN, chain);
            }
        });
    }

    pub(super) fn read(data: Attributes<'_>) -> Option<Self> {
        let verdict = data.inside(NFTA_DATA_VERDICT)?;
        let chain = || verdict.string(NFTA_VERDICT_CHAIN).map(str::to_owned);
        match verdict.be32(NFTA_VERDICT_CODE)?.cast_signed() {
            libc::NF_ACCEPT => Some(Self::Accept),
            libc::NF_DROP => Some(Self::Drop),
            libc::NFT_RETURN => Some(Self::Return),
            libc::NFT_JUMP => chain().map(Self::Jump),
            libc::NFT_GOTO => chain().map(Self::Goto),
            _ => None,
        }
    }
}

/// One part of a key or of a value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    Address(IpAddr),
    Protocol(u8),
    Port(u16),
    Mac(Mac),
    Link(String),
    Number(u32),
    Verdict(Verdict),
    /// As an element's whole value: its key is the first address behind a range.
    RangeEnd,
}

pub(super) fn write_values(values: &[Value], data: &mut Writer) {
    let mut bytes = Vec::new();
    for value in values {
        match value {
            Value::Address(address) => bytes.extend(octets(*address)),
            Value::Protocol(number) => bytes.push(*number),
            Value::Port(port) => bytes.extend(port.to_be_bytes()),
            Value::Mac(mac) => bytes.extend(mac.0),
            Value::Link(name) => bytes.extend(name.bytes().chain([0; IFNAMSIZ]).take(IFNAMSIZ)),
            Value::Number(number) => bytes.extend(number.to_ne_bytes()),
            Value::RangeEnd => {}
            Value::Verdict(verdict) => return verdict.write(data),
        }
        if values.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    data.put(NFTA_DATA_VALUE, &bytes);
}

fn read_values(parts: &[Type], data: Attributes<'_>) -> Option<Vec<Value>> {
    let mut offset = 0;
    let read = |part: &Type| {
        let start = offset;
        offset += 4 * part.registers() as usize;
        let bytes = || {
            data.find(NFTA_DATA_VALUE)?
                .get(start..start + part.layout().1)
        };
        Some(match part {
            Type::Address(_) => Value::Address(ip(bytes()?)?),
            Type::Protocol => Value::Protocol(*bytes()?.first()?),
            Type::Port => Value::Port(u16::from_be_bytes(bytes()?.try_into().ok()?)),
            Type::Mac => Value::Mac(Mac(bytes()?.try_into().ok()?)),
            Type::Link => {
                let name = bytes()?.split(|byte| *byte == 0).next()?;
                Value::Link(String::from_utf8(name.to_vec()).ok()?)
            }
            Type::Number | Type::Random => {
                Value::Number(u32::from_ne_bytes(bytes()?.try_into().ok()?))
            }
            Type::Verdict => Value::Verdict(Verdict::read(data)?),
        })
    };
    parts.iter().map(read).collect()
}

/// An element of the named set or map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    pub set: String,
    pub key: Vec<Value>,
    /// Empty unless it is in a map.
    pub value: Vec<Value>,
}

impl Element {
    pub fn new(set: impl Into<String>, key: &[Value], value: &[Value]) -> Self {
        Self {
            set: set.into(),
            key: key.to_vec(),
            value: value.to_vec(),
        }
    }

    pub(super) fn write(&self, list: &mut Writer, with_value: bool, timeout: Option<Duration>) {
        list.nest(NFTA_LIST_ELEM, |element| {
            element.nest(NFTA_SET_ELEM_KEY, |data| write_values(&self.key, data));
            if let Some(timeout) = timeout {
                let milliseconds = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                element.put(NFTA_SET_ELEM_TIMEOUT, &milliseconds.to_be_bytes());
            } else if self.value == [Value::RangeEnd] {
                element.be32(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
            } else if with_value && !self.value.is_empty() {
                element.nest(NFTA_SET_ELEM_DATA, |data| write_values(&self.value, data));
            }
        });
    }
}

/// A change to the elements of one table. A key whose value changes is in both lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Edit {
    pub gone: Vec<Element>,
    pub new: Vec<Element>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts upgrade in place, so the maps of published ports keep the encoding of the released versions.
    #[test]
    fn each_part_of_a_concatenation_fills_whole_registers() {
        let parts = [Type::Address(Family::V4), Type::Protocol, Type::Port];
        let number = 7 << 12 | 12 << 6 | 13;
        assert_eq!(layout(&parts), (number, 12));
        assert_eq!(layout(&[Type::Port]), (13, 2));
        assert_eq!(types(number), Some(parts.into()));
        assert_eq!(types(number << TYPE_BITS | 10), None);

        let address = Value::Address([10, 0, 0, 2].into());
        let values = [address, Value::Protocol(17), Value::Port(0x1f90)];
        let mut data = Writer::default();
        write_values(&values, &mut data);
        let bytes = [10, 0, 0, 2, 17, 0, 0, 0, 0x1f, 0x90, 0, 0];
        assert_eq!(Attributes(&data.0).find(NFTA_DATA_VALUE), Some(&bytes[..]));
        let read = read_values(&parts, Attributes(&data.0));
        assert_eq!(read, Some(values.into()));
    }
}
