//! Reads and writes netlink attributes (`struct nlattr` in `linux/netlink.h`).
//!
//! Most numbers of rtnetlink are in the host's byte order, while those of nf_tables are big-endian.
//! The readers treat the kernel's data as untrusted: iteration stops at an invalid length.

use std::net::IpAddr;

const NLA_HDRLEN: usize = 4;
const NLA_F_NESTED: u16 = 0x8000;
/// The mask that removes the flag bits from an attribute's type.
const NLA_TYPE_MASK: u16 = 0x3fff;

/// An iterator over netlink attributes, which yields each type (without flags) and value.
#[derive(Clone, Copy)]
pub struct AttributeReader<'a>(pub &'a [u8]);

impl<'a> AttributeReader<'a> {
    pub fn find(mut self, kind: u16) -> Option<&'a [u8]> {
        self.find_map(|(attribute_kind, value)| (attribute_kind == kind).then_some(value))
    }

    pub fn find_nested(self, kind: u16) -> Option<Self> {
        self.find(kind).map(Self)
    }

    pub fn find_str(self, kind: u16) -> Option<&'a str> {
        self.find(kind).and_then(parse_c_string)
    }

    pub fn find_be32(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(*self.find(kind)?.first_chunk()?))
    }

    pub fn find_be64(self, kind: u16) -> Option<u64> {
        Some(u64::from_be_bytes(*self.find(kind)?.first_chunk()?))
    }
}

impl<'a> Iterator for AttributeReader<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let bytes = self.0;
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?);
        let value = bytes.get(NLA_HDRLEN..length)?;
        self.0 = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & NLA_TYPE_MASK, value))
    }
}

pub fn find_attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    AttributeReader(attributes).find(kind)
}

/// Parses a C string: the bytes up to the first NUL. Returns `None` if they are not UTF-8.
pub fn parse_c_string(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value.split(|byte| *byte == 0).next()?).ok()
}

pub fn strip_trailing_nul(value: &[u8]) -> &[u8] {
    value.strip_suffix(&[0]).unwrap_or(value)
}

/// Parses a string that may contain any bytes, such as a link's alias, replacing invalid UTF-8.
pub fn parse_string_lossy(value: &[u8]) -> String {
    String::from_utf8_lossy(strip_trailing_nul(value)).into_owned()
}

/// Copies the body of an address or routing rule message, replacing each non-ASCII byte of an
/// interface name with `?`. The kernel allows any bytes in a name, but netlink-packet-route rejects
/// names that are not UTF-8. Other `message` types are copied unchanged.
pub fn copy_message_masking_non_ascii_names(message: u16, body: &[u8]) -> Vec<u8> {
    const FRA_IIFNAME: u16 = 3;
    const FRA_OIFNAME: u16 = 17;
    // The header lengths are those of `struct ifaddrmsg` and `struct fib_rule_hdr`.
    let (header_bytes, name_attributes): (usize, &[u16]) = match message {
        libc::RTM_NEWADDR => (8, &[libc::IFA_LABEL]),
        libc::RTM_NEWRULE => (12, &[FRA_IIFNAME, FRA_OIFNAME]),
        _ => return body.to_vec(),
    };

    let (header, rest) = body.split_at(header_bytes.min(body.len()));
    let mut copy = AttributeWriter::with_header(header);
    for (kind, value) in AttributeReader(rest) {
        if name_attributes.contains(&kind) {
            let to_ascii = |byte: &u8| if byte.is_ascii() { *byte } else { b'?' };
            copy.put(kind, &Vec::from_iter(value.iter().map(to_ascii)));
        } else {
            copy.put(kind, value);
        }
    }
    copy.0
}

pub fn parse_u32(value: &[u8]) -> Option<u32> {
    Some(u32::from_ne_bytes(value.try_into().ok()?))
}

/// Parses an IPv4 or IPv6 address, which are told apart by their length. Returns `None` for any
/// other length.
pub fn parse_ip(value: &[u8]) -> Option<IpAddr> {
    let v4 = || <[u8; 4]>::try_from(value).ok().map(Into::into);
    let v6 = || <[u8; 16]>::try_from(value).ok().map(Into::into);
    v4().or_else(v6)
}

pub fn ip_to_bytes(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

/// Encodes netlink attributes. Its field is the bytes written so far.
#[derive(Default)]
pub struct AttributeWriter(pub Vec<u8>);

impl AttributeWriter {
    /// Creates a writer that starts with `header`, the fixed structure that precedes the
    /// attributes.
    pub fn with_header(header: &[u8]) -> Self {
        Self(header.to_vec())
    }

    pub fn put(&mut self, kind: u16, value: &[u8]) {
        self.put_attribute_written_by_closure(kind, |inner| inner.0.extend(value));
    }

    /// Writes a string attribute, including its trailing NUL.
    pub fn put_str(&mut self, kind: u16, value: &str) {
        self.put(kind, &[value.as_bytes(), &[0]].concat());
    }

    pub fn put_be32(&mut self, kind: u16, value: u32) {
        self.put(kind, &value.to_be_bytes());
    }

    pub fn put_nested(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        self.put_attribute_written_by_closure(kind | NLA_F_NESTED, body);
    }

    /// Writes an attribute whose value `body` produces. The 16-bit length does not overflow,
    /// because netpipe's attributes stay below 64 KiB.
    fn put_attribute_written_by_closure(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        body(self);

        let length = u16::try_from(self.0.len() - start).unwrap_or(u16::MAX);
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }
}

#[cfg(test)]
pub fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut writer = AttributeWriter::default();
    writer.put(kind, value);
    writer.0
}

#[cfg(test)]
mod tests {
    use super::{AttributeReader, AttributeWriter, find_attribute};

    fn sample_attributes() -> Vec<u8> {
        let mut writer = AttributeWriter::default();
        writer.put_str(1, "filter");
        writer.put_nested(4, |inner| inner.put_be32(1, 2));
        writer.0
    }

    #[test]
    fn reads_back_what_it_writes() {
        let bytes = sample_attributes();
        let reader = AttributeReader(&bytes);
        assert_eq!(reader.find_str(1), Some("filter"));
        assert_eq!(reader.find_nested(4).unwrap().find_be32(1), Some(2));
        assert_eq!((reader.count(), find_attribute(&bytes, 2)), (2, None));
        assert_eq!(find_attribute(&bytes[..bytes.len() - 1], 4), None);
    }

    #[test]
    fn no_damage_to_the_bytes_makes_a_reader_panic_or_loop() {
        let valid = sample_attributes();
        for cut in 0..=valid.len() {
            for offset in 0..cut {
                for value in [0, 1, 3, 4, 15, 16, 0x7f, 0xff] {
                    let mut damaged = valid[..cut].to_vec();
                    damaged[offset] = value;
                    assert!(AttributeReader(&damaged).count() <= damaged.len());
                }
            }
        }
    }
}
