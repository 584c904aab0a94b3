//! Named sets and maps of nftables: their types, their elements, and the encoding of both.
//!
//! Source: linux/netfilter/nf_tables.h; nft's include/datatype.h for the numbers of the types.

mod userdata;

use std::net::IpAddr;
use std::time::Duration;

use super::accept_rule::IpFamily;
use super::bridge_name::IFNAMSIZ;
use super::uapi::*;
use crate::netlink::attribute::{AttributeReader, AttributeWriter, ip_to_bytes, parse_ip};
use netpipe_spec::Mac;

/// The number of a concatenation has this many bits for each of its types.
const BITS_PER_CONCAT_TYPE: u32 = 6;

/// The milliseconds between the kernel's removals of expired elements. Until then they stay in their key's hash
/// chain, which holds 16.
const GC_INTERVAL_MILLIS: u32 = 10_000;

/// The type of one part of a key or of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftDataType {
    Address(IpFamily),
    Protocol,
    Port,
    Mac,
    /// The name of an interface.
    Link,
    /// Four bytes in the host's order, which nft calls a mark.
    Number,
    /// The same, as [`SetKeyField::Random`](super::SetKeyField::Random) draws them. The other parts of such a map have
    /// to be protocols, addresses and ports.
    Random,
    /// Only as the whole value of a map.
    Verdict,
}

impl NftDataType {
    const CONCATENABLE: [Self; 8] = [
        Self::Mac,
        Self::Address(IpFamily::V4),
        Self::Address(IpFamily::V6),
        Self::Protocol,
        Self::Port,
        Self::Link,
        Self::Number,
        Self::Random,
    ];

    /// nft's number, and the length in bytes.
    fn type_id_and_len(self) -> (u32, usize) {
        match self {
            Self::Address(IpFamily::V4) => (7, 4),
            Self::Address(IpFamily::V6) => (8, 16),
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
    pub(super) fn register_count(self) -> u32 {
        self.type_id_and_len().1.div_ceil(4) as u32
    }
}

/// nft's number and the length of a key or value with these parts.
fn concat_type_id_and_len(parts: &[NftDataType]) -> (u32, u32) {
    if let [single] = parts {
        return (
            single.type_id_and_len().0,
            single.type_id_and_len().1 as u32,
        );
    }
    parts.iter().fold((0, 0), |(number, length), part| {
        (
            number << BITS_PER_CONCAT_TYPE | part.type_id_and_len().0,
            length + 4 * part.register_count(),
        )
    })
}

/// The parts that nft's number stands for. None if netpipe does not know one of them.
fn decode_concat_type_id(mut number: u32) -> Option<Vec<NftDataType>> {
    if number == NFT_DATA_VERDICT {
        return Some(vec![NftDataType::Verdict]);
    }
    let mut parts = Vec::new();
    while number != 0 {
        let last = number % (1 << BITS_PER_CONCAT_TYPE);
        let mut known = NftDataType::CONCATENABLE.into_iter();
        parts.insert(0, known.find(|part| part.type_id_and_len().0 == last)?);
        number >>= BITS_PER_CONCAT_TYPE;
    }
    Some(parts)
}

/// A set or a map. A key or value of several parts is their concatenation, of five at most.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NftSet {
    pub name: String,
    pub key: Vec<NftDataType>,
    /// Empty unless it is a map.
    pub value: Vec<NftDataType>,
    pub(super) is_dynamic: bool,
    pub(super) expires: bool,
    pub(super) has_ranges: bool,
    /// The most elements that rules may add.
    size: Option<u32>,
}

impl NftSet {
    pub fn new(name: impl Into<String>, key: &[NftDataType], value: &[NftDataType]) -> Self {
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
    pub fn new_dynamic(name: impl Into<String>, key: NftDataType) -> Self {
        Self {
            is_dynamic: true,
            ..Self::new(name, &[key], &[])
        }
    }

    /// A set whose elements have timeouts. Without a size, rules may add 65,535.
    pub fn new_with_timeouts(
        name: impl Into<String>,
        key: &[NftDataType],
        size: Option<u32>,
    ) -> Self {
        Self {
            expires: true,
            size,
            ..Self::new(name, key, &[])
        }
    }

    /// A set of address ranges. Its elements are the first address of each range, and the address behind
    /// its last one with [`NftValue::RangeEnd`].
    pub fn new_interval(name: impl Into<String>, family: IpFamily) -> Self {
        Self {
            has_ranges: true,
            ..Self::new(name, &[NftDataType::Address(family)], &[])
        }
    }

    /// Whether the kernel describes this set.
    pub(super) fn matches_kernel_set(&self, set: AttributeReader<'_>) -> bool {
        let flags = set.find_be32(NFTA_SET_FLAGS).unwrap_or(0);
        let parts = |kind| decode_concat_type_id(set.find_be32(kind).unwrap_or(0));
        set.find_str(NFTA_SET_NAME) == Some(self.name.as_str())
            && parts(NFTA_SET_KEY_TYPE).as_ref() == Some(&self.key)
            && parts(NFTA_SET_DATA_TYPE).as_ref() == Some(&self.value)
            && (flags & NFT_SET_TIMEOUT != 0) == self.expires
            && (flags & NFT_SET_INTERVAL != 0) == self.has_ranges
    }

    /// The name of the set for one address family, such as `hosts4`.
    pub fn name_with_family_suffix(stem: &str, family: IpFamily) -> String {
        format!("{stem}{}", if family == IpFamily::V4 { 4 } else { 6 })
    }

    /// `id` tells the new sets of a batch apart.
    pub(super) fn encode(&self, id: u32, body: &mut AttributeWriter) {
        let (number, length) = concat_type_id_and_len(&self.key);
        body.put_str(NFTA_SET_NAME, &self.name);
        body.put_be32(NFTA_SET_KEY_TYPE, number);
        body.put_be32(NFTA_SET_KEY_LEN, length);
        body.put_be32(NFTA_SET_ID, id);
        if self.is_dynamic {
            body.put_be32(NFTA_SET_FLAGS, NFT_SET_ANONYMOUS | NFT_SET_EVAL);
        } else if self.expires {
            body.put_be32(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL);
            body.put_be32(NFTA_SET_GC_INTERVAL, GC_INTERVAL_MILLIS);
        } else if self.has_ranges {
            body.put_be32(NFTA_SET_FLAGS, NFT_SET_INTERVAL);
        } else if !self.value.is_empty() {
            let (number, length) = concat_type_id_and_len(&self.value);
            body.put_be32(NFTA_SET_FLAGS, NFT_SET_MAP);
            body.put_be32(NFTA_SET_DATA_TYPE, number);
            body.put_be32(NFTA_SET_DATA_LEN, length);
        }
        if let Some(size) = self.size {
            body.put_nested(NFTA_SET_DESC, |it| it.put_be32(NFTA_SET_DESC_SIZE, size));
        }
        let notes = userdata::encode_byteorder_and_typeof(self);
        if !notes.is_empty() {
            body.put(NFTA_SET_USERDATA, &notes);
        }
    }

    pub(super) fn parse(set: AttributeReader<'_>) -> Option<Self> {
        if set.find_be32(NFTA_SET_FLAGS).unwrap_or(0) & NFT_SET_EVAL != 0 {
            return None;
        }
        Some(Self::new(
            set.find_str(NFTA_SET_NAME)?,
            &decode_concat_type_id(set.find_be32(NFTA_SET_KEY_TYPE)?)?,
            &decode_concat_type_id(set.find_be32(NFTA_SET_DATA_TYPE).unwrap_or(0))?,
        ))
    }

    pub(super) fn parse_element(&self, element: AttributeReader<'_>) -> Option<SetElement> {
        let flags = element.find_be32(NFTA_SET_ELEM_FLAGS).unwrap_or(0);
        let value = match element.find_nested(NFTA_SET_ELEM_DATA) {
            Some(data) => decode_concatenated_values(&self.value, data)?,
            None if flags & NFT_SET_ELEM_INTERVAL_END != 0 => vec![NftValue::RangeEnd],
            None => Vec::new(),
        };
        Some(SetElement {
            set: self.name.clone(),
            key: decode_concatenated_values(&self.key, element.find_nested(NFTA_SET_ELEM_KEY)?)?,
            value,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftVerdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

impl NftVerdict {
    pub(super) fn encode(&self, attrs: &mut AttributeWriter) {
        let (code, chain) = match self {
            Self::Accept => (NF_ACCEPT, None),
            Self::Drop => (NF_DROP, None),
            Self::Return => (NFT_RETURN, None),
            Self::Jump(chain) => (libc::NFT_JUMP.cast_unsigned(), Some(chain)),
            Self::Goto(chain) => (libc::NFT_GOTO.cast_unsigned(), Some(chain)),
        };
        attrs.put_nested(NFTA_DATA_VERDICT, |verdict| {
            verdict.put_be32(NFTA_VERDICT_CODE, code);
            if let Some(chain) = chain {
                verdict.put_str(NFTA_VERDICT_CHAIN, chain);
            }
        });
    }

    pub(super) fn parse(attrs: AttributeReader<'_>) -> Option<Self> {
        let verdict = attrs.find_nested(NFTA_DATA_VERDICT)?;
        let chain = || verdict.find_str(NFTA_VERDICT_CHAIN).map(str::to_owned);
        match verdict.find_be32(NFTA_VERDICT_CODE)?.cast_signed() {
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
pub enum NftValue {
    Address(IpAddr),
    Protocol(u8),
    Port(u16),
    Mac(Mac),
    Link(String),
    Number(u32),
    Verdict(NftVerdict),
    /// As an element's whole value: its key is the first address behind a range.
    RangeEnd,
}

pub(super) fn encode_concatenated_values(values: &[NftValue], attrs: &mut AttributeWriter) {
    let mut bytes = Vec::new();
    for value in values {
        match value {
            NftValue::Address(address) => bytes.extend(ip_to_bytes(*address)),
            NftValue::Protocol(number) => bytes.push(*number),
            NftValue::Port(port) => bytes.extend(port.to_be_bytes()),
            NftValue::Mac(mac) => bytes.extend(mac.0),
            NftValue::Link(name) => bytes.extend(name.bytes().chain([0; IFNAMSIZ]).take(IFNAMSIZ)),
            NftValue::Number(number) => bytes.extend(number.to_ne_bytes()),
            NftValue::RangeEnd => {}
            NftValue::Verdict(verdict) => return verdict.encode(attrs),
        }
        if values.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    attrs.put(NFTA_DATA_VALUE, &bytes);
}

fn decode_concatenated_values(
    parts: &[NftDataType],
    attrs: AttributeReader<'_>,
) -> Option<Vec<NftValue>> {
    let mut offset = 0;
    let read = |part: &NftDataType| {
        let start = offset;
        offset += 4 * part.register_count() as usize;
        let bytes = || {
            attrs
                .find(NFTA_DATA_VALUE)?
                .get(start..start + part.type_id_and_len().1)
        };
        Some(match part {
            NftDataType::Address(_) => NftValue::Address(parse_ip(bytes()?)?),
            NftDataType::Protocol => NftValue::Protocol(*bytes()?.first()?),
            NftDataType::Port => NftValue::Port(u16::from_be_bytes(bytes()?.try_into().ok()?)),
            NftDataType::Mac => NftValue::Mac(Mac(bytes()?.try_into().ok()?)),
            NftDataType::Link => {
                let name = bytes()?.split(|byte| *byte == 0).next()?;
                NftValue::Link(String::from_utf8(name.to_vec()).ok()?)
            }
            NftDataType::Number | NftDataType::Random => {
                NftValue::Number(u32::from_ne_bytes(bytes()?.try_into().ok()?))
            }
            NftDataType::Verdict => NftValue::Verdict(NftVerdict::parse(attrs)?),
        })
    };
    parts.iter().map(read).collect()
}

/// An element of the named set or map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetElement {
    pub set: String,
    pub key: Vec<NftValue>,
    /// Empty unless it is in a map.
    pub value: Vec<NftValue>,
}

impl SetElement {
    pub fn new(set: impl Into<String>, key: &[NftValue], value: &[NftValue]) -> Self {
        Self {
            set: set.into(),
            key: key.to_vec(),
            value: value.to_vec(),
        }
    }

    pub(super) fn encode(
        &self,
        attrs: &mut AttributeWriter,
        with_value: bool,
        timeout: Option<Duration>,
    ) {
        attrs.put_nested(NFTA_LIST_ELEM, |element| {
            element.put_nested(NFTA_SET_ELEM_KEY, |data| {
                encode_concatenated_values(&self.key, data);
            });
            if let Some(timeout) = timeout {
                let milliseconds = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                element.put(NFTA_SET_ELEM_TIMEOUT, &milliseconds.to_be_bytes());
            } else if self.value == [NftValue::RangeEnd] {
                element.put_be32(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
            } else if with_value && !self.value.is_empty() {
                element.put_nested(NFTA_SET_ELEM_DATA, |data| {
                    encode_concatenated_values(&self.value, data);
                });
            }
        });
    }
}

/// A change to the elements of one table. A key whose value changes is in both lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetElementChanges {
    pub gone: Vec<SetElement>,
    pub new: Vec<SetElement>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts upgrade in place, so the maps of published ports keep the encoding of the released versions.
    #[test]
    fn each_part_of_a_concatenation_fills_whole_registers() {
        let parts = [
            NftDataType::Address(IpFamily::V4),
            NftDataType::Protocol,
            NftDataType::Port,
        ];
        let number = 7 << 12 | 12 << 6 | 13;
        assert_eq!(concat_type_id_and_len(&parts), (number, 12));
        assert_eq!(concat_type_id_and_len(&[NftDataType::Port]), (13, 2));
        assert_eq!(decode_concat_type_id(number), Some(parts.into()));
        assert_eq!(
            decode_concat_type_id(number << BITS_PER_CONCAT_TYPE | 10),
            None
        );

        let address = NftValue::Address([10, 0, 0, 2].into());
        let values = [address, NftValue::Protocol(17), NftValue::Port(0x1f90)];
        let mut data = AttributeWriter::default();
        encode_concatenated_values(&values, &mut data);
        let bytes = [10, 0, 0, 2, 17, 0, 0, 0, 0x1f, 0x90, 0, 0];
        assert_eq!(
            AttributeReader(&data.0).find(NFTA_DATA_VALUE),
            Some(&bytes[..])
        );
        let read = decode_concatenated_values(&parts, AttributeReader(&data.0));
        assert_eq!(read, Some(values.into()));
    }
}
