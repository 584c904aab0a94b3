//! Named nftables sets and maps: their types, their elements, and the netlink encoding of both.
//! Start at `NftSet`.
//!
//! netpipe keeps what changes often in sets and maps, so that the rules can stay as they are. A key
//! or value, such as `tcp . 8080`, is a *concatenation* of *parts*. netpipe uses the same type ids
//! as the `nft` tool, so that `nft list ruleset` can show the elements.
//!
//! Source: linux/netfilter/nf_tables.h, and nft's include/datatype.h for the type ids.

mod userdata;

use std::net::IpAddr;
use std::time::Duration;

use super::accept_rule::IpFamily;
use super::bridge_name::IFNAMSIZ;
use super::uapi::*;
use crate::netlink::attribute::{AttributeReader, AttributeWriter, ip_to_bytes, parse_ip};
use netpipe_spec::Mac;

/// How many bits each part takes in the type id of a concatenation.
const BITS_PER_CONCAT_TYPE: u32 = 6;

/// How often the kernel removes expired set elements, in milliseconds. Until then, an expired
/// element still takes up room in the set's hash table.
const GC_INTERVAL_MILLIS: u32 = 10_000;

/// The definition of an nftables set or map. A key or value may have up to five parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NftSet {
    pub name: String,
    pub key: Vec<NftDataType>,
    /// The parts of a map's value; empty for a plain set.
    pub value: Vec<NftDataType>,
    /// Whether this is a dynamic set (an nft meter), which a single rule fills and netpipe never
    /// reads.
    pub(super) is_dynamic: bool,
    pub(super) expires: bool,
    /// Whether the set holds address ranges instead of single keys.
    pub(super) has_ranges: bool,
    /// The maximum number of elements that rules may add; `None` uses the kernel's default.
    size: Option<u32>,
}

/// The kinds of set, which exclude each other.
///
/// They differ in what an element is, and in who adds it:
///
/// - `Plain`: a key, such as an address, which a rule can test for.
/// - `Map`: a key with a value, such as a published port with its container's address.
/// - `Ranges`: the start or the end of an address range, such as a subnet.
/// - `Expiring`: a key with a timeout, which rules may add as packets pass.
/// - `Dynamic`: a key that one rule adds for its own use, such as to count a client's connections.
enum SetKind {
    Dynamic,
    Expiring,
    Ranges,
    Map,
    Plain,
}

impl NftSet {
    /// Defines a map from `key` to `value`, or a plain set if `value` is empty.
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

    /// Defines a set that a single rule fills, which nft calls a meter. netpipe neither reads nor
    /// compares such a set, and ruleset listings omit its elements.
    pub fn new_rule_filled_meter_set(name: impl Into<String>, key: NftDataType) -> Self {
        Self { is_dynamic: true, ..Self::new(name, &[key], &[]) }
    }

    /// Defines a set whose elements expire. If `size` is `None`, rules may add up to 65,535
    /// elements.
    pub fn new_with_timeouts(
        name: impl Into<String>,
        key: &[NftDataType],
        size: Option<u32>,
    ) -> Self {
        Self { expires: true, size, ..Self::new(name, key, &[]) }
    }

    /// Defines a set of address ranges. Each range has two elements: its first address, and the
    /// address after its last, marked with [`NftValue::RangeEnd`].
    pub fn new_interval(name: impl Into<String>, family: IpFamily) -> Self {
        Self { has_ranges: true, ..Self::new(name, &[NftDataType::Address(family)], &[]) }
    }

    /// Returns whether `kernel_set`, the attributes of a set in the kernel, match this definition.
    pub(super) fn matches_kernel_set(&self, kernel_set: AttributeReader<'_>) -> bool {
        let flags = kernel_set.find_be32(NFTA_SET_FLAGS).unwrap_or(0);
        // A plain set has no value type. The id 0 stands in for that, and decodes to no parts.
        let parts_of =
            |attribute| decode_concat_type_id(kernel_set.find_be32(attribute).unwrap_or(0));

        kernel_set.find_str(NFTA_SET_NAME) == Some(self.name.as_str())
            && parts_of(NFTA_SET_KEY_TYPE).as_ref() == Some(&self.key)
            && parts_of(NFTA_SET_DATA_TYPE).as_ref() == Some(&self.value)
            && (flags & NFT_SET_TIMEOUT != 0) == self.expires
            && (flags & NFT_SET_INTERVAL != 0) == self.has_ranges
    }

    /// Returns the name of the per-family variant of a set, such as `hosts4`.
    pub fn name_with_family_suffix(stem: &str, family: IpFamily) -> String {
        format!("{stem}{}", if family == IpFamily::V4 { 4 } else { 6 })
    }

    fn kind(&self) -> SetKind {
        if self.is_dynamic {
            SetKind::Dynamic
        } else if self.expires {
            SetKind::Expiring
        } else if self.has_ranges {
            SetKind::Ranges
        } else if self.value.is_empty() {
            SetKind::Plain
        } else {
            SetKind::Map
        }
    }

    /// Encodes the set's definition. `id` must be unique among the new sets of a batch.
    pub(super) fn encode(&self, id: u32, body: &mut AttributeWriter) {
        let (type_id, length) = concatenated_nft_type_id_and_len(&self.key);
        body.put_str(NFTA_SET_NAME, &self.name);
        body.put_be32(NFTA_SET_KEY_TYPE, type_id);
        body.put_be32(NFTA_SET_KEY_LEN, length);
        body.put_be32(NFTA_SET_ID, id);

        match self.kind() {
            SetKind::Dynamic => body.put_be32(NFTA_SET_FLAGS, NFT_SET_ANONYMOUS | NFT_SET_EVAL),
            SetKind::Expiring => {
                body.put_be32(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL);
                body.put_be32(NFTA_SET_GC_INTERVAL, GC_INTERVAL_MILLIS);
            }
            SetKind::Ranges => body.put_be32(NFTA_SET_FLAGS, NFT_SET_INTERVAL),
            SetKind::Map => {
                let (type_id, length) = concatenated_nft_type_id_and_len(&self.value);
                body.put_be32(NFTA_SET_FLAGS, NFT_SET_MAP);
                body.put_be32(NFTA_SET_DATA_TYPE, type_id);
                body.put_be32(NFTA_SET_DATA_LEN, length);
            }
            SetKind::Plain => {}
        }

        if let Some(size) = self.size {
            body.put_nested(NFTA_SET_DESC, |description| {
                description.put_be32(NFTA_SET_DESC_SIZE, size);
            });
        }
        // The kernel just stores the user data, which the `nft` tool needs in order to list the
        // set.
        let user_data = userdata::encode_byteorder_and_typeof(self);
        if !user_data.is_empty() {
            body.put(NFTA_SET_USERDATA, &user_data);
        }
    }

    /// Parses the name and types of a kernel set. Returns `None` for a set that rules fill, or that
    /// has a type unknown to netpipe.
    pub(super) fn parse(set: AttributeReader<'_>) -> Option<Self> {
        // `NFT_SET_EVAL` marks a set to which rules add elements as packets pass.
        if set.find_be32(NFTA_SET_FLAGS).unwrap_or(0) & NFT_SET_EVAL != 0 {
            return None;
        }

        Some(Self::new(
            set.find_str(NFTA_SET_NAME)?,
            &decode_concat_type_id(set.find_be32(NFTA_SET_KEY_TYPE)?)?,
            &decode_concat_type_id(set.find_be32(NFTA_SET_DATA_TYPE).unwrap_or(0))?,
        ))
    }

    /// Parses one of the kernel's elements of this set. Returns `None` if the element does not fit
    /// the set's types.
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

/// The type of one part of a set key or map value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftDataType {
    Address(IpFamily),
    Protocol,
    Port,
    Mac,
    Link,
    /// A 32-bit number in host byte order; nft calls this type `mark`.
    Number,
    /// A 32-bit number that a rule generates with
    /// [`SetKeyField::Random`](super::SetKeyField::Random). If a map's key has this type, its other
    /// parts must be protocols, addresses or ports.
    Random,
    /// A verdict. It is valid only as the entire value of a map.
    Verdict,
}

impl NftDataType {
    /// The types that can be a part of a concatenation, which is every type but `Verdict`.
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

    /// Returns nft's id for this type (`enum datatypes`).
    fn nft_type_id(self) -> u32 {
        match self {
            Self::Address(IpFamily::V4) => 7, // TYPE_IPADDR
            Self::Address(IpFamily::V6) => 8, // TYPE_IP6ADDR
            Self::Protocol => 12,             // TYPE_INET_PROTOCOL
            Self::Port => 13,                 // TYPE_INET_SERVICE
            Self::Mac => 9,                   // TYPE_ETHERADDR
            Self::Link => 41,                 // TYPE_IFNAME
            Self::Number => 19,               // TYPE_MARK
            Self::Random => 4,                // TYPE_INTEGER
            Self::Verdict => NFT_DATA_VERDICT,
        }
    }

    fn byte_count(self) -> usize {
        match self {
            Self::Address(IpFamily::V4) | Self::Number | Self::Random => 4,
            Self::Address(IpFamily::V6) => 16,
            Self::Protocol => 1,
            Self::Port => 2,
            Self::Mac => 6,
            Self::Link => IFNAMSIZ,
            Self::Verdict => 0,
        }
    }

    /// Returns how many 32-bit registers this type occupies in a concatenation.
    pub(super) fn register_count(self) -> u32 {
        self.byte_count().div_ceil(4) as u32
    }
}

/// Returns nft's type id and the length in bytes for a key or value with these parts.
fn concatenated_nft_type_id_and_len(parts: &[NftDataType]) -> (u32, u32) {
    // A single part keeps its own id and its exact length. In a concatenation, the ids are packed
    // into one number, and each part is padded to whole registers.
    if let [single] = parts {
        return (single.nft_type_id(), single.byte_count() as u32);
    }

    let mut type_id = 0;
    let mut length = 0;
    for part in parts {
        type_id = type_id << BITS_PER_CONCAT_TYPE | part.nft_type_id();
        length += 4 * part.register_count();
    }
    (type_id, length)
}

/// Splits nft's id for a concatenated type into its parts. Returns `None` if a part is unknown to
/// netpipe.
fn decode_concat_type_id(mut type_id: u32) -> Option<Vec<NftDataType>> {
    if type_id == NFT_DATA_VERDICT {
        return Some(vec![NftDataType::Verdict]);
    }

    // The last part's id is in the lowest bits, so the parts are peeled off from last to first.
    let mut parts = Vec::new();
    while type_id != 0 {
        let last_part_id = type_id % (1 << BITS_PER_CONCAT_TYPE);
        let last_part = NftDataType::CONCATENABLE
            .into_iter()
            .find(|part| part.nft_type_id() == last_part_id)?;
        parts.insert(0, last_part);
        type_id >>= BITS_PER_CONCAT_TYPE;
    }
    Some(parts)
}

/// What happens to a packet next. A rule can apply a verdict directly, or look it up in a map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftVerdict {
    Accept,
    Drop,
    /// Leaves the current chain, and continues in the chain that jumped to it.
    Return,
    /// Runs the named chain, and then comes back to the current one.
    Jump(String),
    /// Continues in the named chain, without coming back to the current one.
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

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftValue {
    Address(IpAddr),
    Protocol(u8),
    Port(u16),
    Mac(Mac),
    Link(String),
    Number(u32),
    Verdict(NftVerdict),
    /// Marks the element's key as the first address after a range. Must be the element's only
    /// value.
    RangeEnd,
}

/// Encodes the parts of a key or value. A verdict, which must be the only part, is encoded as an
/// attribute of its own instead of as bytes.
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
            // The end of a range has no bytes. `SetElement::encode` writes it as a flag.
            NftValue::RangeEnd => {}
            NftValue::Verdict(verdict) => return verdict.encode(attrs),
        }
        // In a concatenation, each part is padded to whole 32-bit registers.
        if values.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }

    attrs.put(NFTA_DATA_VALUE, &bytes);
}

/// Decodes a key or value whose types are `parts`: the reverse of `encode_concatenated_values`.
fn decode_concatenated_values(
    parts: &[NftDataType],
    attrs: AttributeReader<'_>,
) -> Option<Vec<NftValue>> {
    let mut values = Vec::with_capacity(parts.len());
    let mut offset = 0;
    for &part in parts {
        values.push(decode_value_at(part, attrs, offset)?);
        offset += 4 * part.register_count() as usize;
    }
    Some(values)
}

/// Decodes the value of type `part` that starts at byte `offset` of a key or value.
fn decode_value_at(
    part: NftDataType,
    attrs: AttributeReader<'_>,
    offset: usize,
) -> Option<NftValue> {
    // The bytes are fetched on demand, because a verdict has no `NFTA_DATA_VALUE`.
    let bytes = || attrs.find(NFTA_DATA_VALUE)?.get(offset..offset + part.byte_count());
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
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetElement {
    pub set: String,
    pub key: Vec<NftValue>,
    /// The mapped value; empty for an element of a plain set.
    pub value: Vec<NftValue>,
}

impl SetElement {
    pub fn new(set: impl Into<String>, key: &[NftValue], value: &[NftValue]) -> Self {
        Self { set: set.into(), key: key.to_vec(), value: value.to_vec() }
    }

    /// Encodes the element's key, and the first of these that applies: its `timeout`, its range end
    /// flag, or its value if `with_value` is set.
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

/// The set elements to delete from and add to one table. A key whose value changes is in both
/// lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetElementChanges {
    pub removed: Vec<SetElement>,
    pub added: Vec<SetElement>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts upgrade in place, so the maps of published ports must keep the encoding that earlier
    /// releases used.
    #[test]
    fn each_part_of_a_concatenation_fills_whole_registers() {
        let parts = [NftDataType::Address(IpFamily::V4), NftDataType::Protocol, NftDataType::Port];
        let type_id = 7 << 12 | 12 << 6 | 13;
        assert_eq!(concatenated_nft_type_id_and_len(&parts), (type_id, 12));
        assert_eq!(concatenated_nft_type_id_and_len(&[NftDataType::Port]), (13, 2));
        assert_eq!(decode_concat_type_id(type_id), Some(parts.into()));
        assert_eq!(decode_concat_type_id(type_id << BITS_PER_CONCAT_TYPE | 10), None);

        let address = NftValue::Address([10, 0, 0, 2].into());
        let values = [address, NftValue::Protocol(17), NftValue::Port(0x1f90)];
        let mut data = AttributeWriter::default();
        encode_concatenated_values(&values, &mut data);
        let bytes = [10, 0, 0, 2, 17, 0, 0, 0, 0x1f, 0x90, 0, 0];
        assert_eq!(AttributeReader(&data.0).find(NFTA_DATA_VALUE), Some(&bytes[..]));
        let decoded = decode_concatenated_values(&parts, AttributeReader(&data.0));
        assert_eq!(decoded, Some(values.into()));
    }
}
