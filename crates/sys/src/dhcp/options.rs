//! The options of DHCPv4 messages (RFC 2132): each has a code, a length and a value.
//!
//! The crate dhcproto does not fit: it ignores option overload, joins the parts of an option only if
//! they are adjacent, and drops all options after one whose value it cannot read.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

const OPTION_PAD: u8 = 0;
pub(super) const OPTION_SUBNET_MASK: u8 = 1;
pub(super) const OPTION_ROUTERS: u8 = 3;
pub(super) const OPTION_NAME_SERVERS: u8 = 6;
pub(super) const OPTION_HOSTNAME: u8 = 12;
pub(super) const OPTION_DOMAIN: u8 = 15;
pub(super) const OPTION_MTU: u8 = 26;
pub(super) const OPTION_REQUESTED_IP: u8 = 50;
pub(super) const OPTION_LEASE_TIME: u8 = 51;
const OPTION_OVERLOAD: u8 = 52;
pub(super) const OPTION_MESSAGE_TYPE: u8 = 53;
pub(super) const OPTION_SERVER_ID: u8 = 54;
pub(super) const OPTION_PARAMETER_REQUEST_LIST: u8 = 55;
pub(super) const OPTION_RENEWAL_TIME: u8 = 58;
pub(super) const OPTION_REBINDING_TIME: u8 = 59;
pub(super) const OPTION_CLIENT_ID: u8 = 61;
pub(super) const OPTION_SEARCH_LIST: u8 = 119;
pub(super) const OPTION_CLASSLESS_ROUTES: u8 = 121;
pub(super) const OPTION_MICROSOFT_CLASSLESS_ROUTES: u8 = 249;
pub(super) const OPTION_END: u8 = 255;

// The bits of `OPTION_OVERLOAD`, each for a fixed field that contains further options (RFC 2132
// section 9.3).
const OVERLOAD_FILE: u8 = 1;
const OVERLOAD_SNAME: u8 = 2;

/// Appends an option, in several parts if its length does not fit a byte (RFC 3396).
pub(super) fn append_option(message: &mut Vec<u8>, code: u8, value: &[u8]) {
    for part in value.chunks(u8::MAX.into()) {
        message.extend([code, part.len() as u8]);
        message.extend(part);
    }
}

/// Iterates over the codes and values of DHCP options. Stops at the first malformed option.
pub(super) fn iter_options(mut rest: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            // Padding and the end mark are single bytes. Every other option has a length byte and a
            // value.
            match *rest.first()? {
                OPTION_PAD => rest = &rest[1..],
                OPTION_END => return None,
                code => {
                    let length = usize::from(*rest.get(1)?);
                    let value = rest.get(2..2 + length)?;
                    rest = &rest[2 + length..];
                    return Some((code, value));
                }
            }
        }
    })
}

#[derive(Default)]
pub(super) struct ReceivedOptions {
    values: BTreeMap<u8, Vec<u8>>,
}

impl ReceivedOptions {
    /// Parses the three fields that can hold options, in the order of RFC 3396 section 5.
    pub(super) fn parse(options_field: &[u8], file: &[u8], sname: &[u8]) -> Self {
        let mut options = Self::default();
        options.append(options_field);

        let overload = options.byte(OPTION_OVERLOAD).unwrap_or_default();
        if overload & OVERLOAD_FILE != 0 {
            options.append(file);
        }
        if overload & OVERLOAD_SNAME != 0 {
            options.append(sname);
        }
        options
    }

    /// A code that was seen before continues the earlier value.
    fn append(&mut self, field: &[u8]) {
        for (code, value) in iter_options(field) {
            self.values.entry(code).or_default().extend(value);
        }
    }

    pub(super) fn bytes(&self, code: u8) -> Option<&[u8]> {
        self.values.get(&code).map(Vec::as_slice)
    }

    pub(super) fn byte(&self, code: u8) -> Option<u8> {
        self.bytes(code)?.first().copied()
    }

    pub(super) fn be_u16(&self, code: u8) -> Option<u16> {
        Some(u16::from_be_bytes(self.first_fixed_size_option_value(code)?))
    }

    pub(super) fn be_u32(&self, code: u8) -> Option<u32> {
        Some(u32::from_be_bytes(self.first_fixed_size_option_value(code)?))
    }

    /// Some servers repeat an option of fixed size.
    fn first_fixed_size_option_value<const N: usize>(&self, code: u8) -> Option<[u8; N]> {
        match self.bytes(code)?.as_chunks() {
            ([first, ..], []) => Some(*first),
            _ => None,
        }
    }

    /// Some servers end a text with zero bytes (RFC 2132 section 2).
    pub(super) fn text(&self, code: u8) -> Option<String> {
        let text = String::from_utf8_lossy(self.bytes(code)?);
        let text = text.trim_end_matches('\0');
        (!text.is_empty()).then(|| text.to_owned())
    }

    pub(super) fn addresses(&self, code: u8) -> Vec<Ipv4Addr> {
        let (chunks, _) = self.bytes(code).unwrap_or_default().as_chunks::<4>();
        chunks.iter().copied().map(Ipv4Addr::from).collect()
    }

    pub(super) fn first_ipv4_of_option(&self, code: u8) -> Option<Ipv4Addr> {
        Some(Ipv4Addr::from(*self.bytes(code)?.first_chunk::<4>()?))
    }

    /// Returns the classless static routes (RFC 3442), or else those in Microsoft's option. An empty
    /// or malformed list counts as none, so that it does not override the routers.
    pub(super) fn classless_routes(&self) -> Option<Vec<ClasslessRoute>> {
        [OPTION_CLASSLESS_ROUTES, OPTION_MICROSOFT_CLASSLESS_ROUTES]
            .into_iter()
            .find_map(|code| parse_classless_routes(self.bytes(code)?))
    }

    pub(super) fn search_domains(&self) -> Vec<String> {
        parse_domain_search_list(self.bytes(OPTION_SEARCH_LIST).unwrap_or_default())
    }
}

/// A route's destination, prefix length and router, as `Dhcp4Lease::routes` has them.
type ClasslessRoute = (Ipv4Addr, u8, Ipv4Addr);

fn parse_classless_routes(mut rest: &[u8]) -> Option<Vec<ClasslessRoute>> {
    let mut routes = vec![take_classless_route(&mut rest)?];
    while !rest.is_empty() {
        routes.push(take_classless_route(&mut rest)?);
    }
    Some(routes)
}

/// Removes the first route from `bytes`. It is encoded as the prefix length, only the significant
/// octets of the destination, and the router.
fn take_classless_route(bytes: &mut &[u8]) -> Option<ClasslessRoute> {
    let (&prefix_length, rest) = bytes.split_first()?;
    let octet_count = usize::from(prefix_length.div_ceil(8));
    let (significant_octets, rest) = rest.split_at_checked(octet_count)?;
    let (&router, rest) = rest.split_first_chunk::<4>()?;

    // The omitted octets are zero. A prefix length above 32 would need more than four octets, and
    // makes `get_mut` fail.
    let mut destination = [0_u8; 4];
    destination.get_mut(..octet_count)?.copy_from_slice(significant_octets);
    *bytes = rest;
    Some((destination.into(), prefix_length, router.into()))
}

/// Parses the domain search list (RFC 3397). Names are encoded as in DNS: length-prefixed labels,
/// optionally ending in a compression pointer to an earlier name.
fn parse_domain_search_list(bytes: &[u8]) -> Vec<String> {
    let mut names = Vec::new();
    let mut name_start = 0;
    while let Some(name) = parse_domain_name(bytes, name_start) {
        if !name.labels.is_empty() {
            names.push(name.labels.join("."));
        }
        name_start = name.end;
    }
    names
}

/// Adjacent labels of a domain name, up to a zero byte or a compression pointer.
struct LabelRun<'a> {
    labels: Vec<Cow<'a, str>>,
    /// The offset just after the zero byte or the pointer.
    end: usize,
    /// The offset at which the name continues, if the labels end in a pointer.
    pointer: Option<usize>,
}

/// Parses the name at `name_start` (RFC 1035 section 4.1.4), and appends the labels to which it
/// points. Returns `None` if the name is malformed or `bytes` has ended.
fn parse_domain_name(bytes: &[u8], name_start: usize) -> Option<LabelRun<'_>> {
    let mut name = parse_label_run(bytes, name_start)?;
    let mut run_start = name_start;
    // Follow the pointers, and append each one's labels. `name.end` stays as it is, so that the
    // caller continues after the name as it was written.
    while let Some(target) = name.pointer {
        // Each pointer must lead to an offset before the labels that it ends, so the loop
        // terminates.
        if target >= run_start {
            return None;
        }
        let suffix = parse_label_run(bytes, target)?;
        name.labels.extend(suffix.labels);
        name.pointer = suffix.pointer;
        run_start = target;
    }
    Some(name)
}

/// Parses the labels that start at `offset`, without following a pointer.
fn parse_label_run(bytes: &[u8], mut offset: usize) -> Option<LabelRun<'_>> {
    const MAX_LABEL_BYTES: u8 = 63;
    /// The two high bits that mark the first byte of a compression pointer.
    const POINTER_MARK: u8 = 0xc0;

    let mut labels = Vec::new();
    loop {
        // Each byte here is the end of the name (0), the length of a label, or the start of a
        // two-byte pointer.
        match *bytes.get(offset)? {
            0 => {
                return Some(LabelRun { labels, end: offset + 1, pointer: None });
            }
            length @ 1..=MAX_LABEL_BYTES => {
                let label = bytes.get(offset + 1..=offset + usize::from(length))?;
                labels.push(String::from_utf8_lossy(label));
                offset += 1 + usize::from(length);
            }
            high @ POINTER_MARK.. => {
                let low = *bytes.get(offset + 1)?;
                let target = u16::from_be_bytes([high & !POINTER_MARK, low]);
                return Some(LabelRun { labels, end: offset + 2, pointer: Some(target.into()) });
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ReceivedOptions, append_option, iter_options, parse_domain_search_list};

    #[test]
    fn broken_options_end_the_list() {
        let bytes = [0, 53, 1, 6, 0, 56, 2, b'n', b'o', 255, 1, 1];
        let options: Vec<_> = iter_options(&bytes).collect();
        assert_eq!(options, [(53, &[6][..]), (56, &b"no"[..])]);
        for truncated in [&[53][..], &[53, 4, 1], &[]] {
            assert_eq!(iter_options(truncated).count(), 0);
        }
    }

    #[test]
    fn malformed_routes_count_as_none() {
        let after_a_good_one = [0, 10, 9, 0, 1, 24, 10, 77, 1, 10, 9];
        for routes in [&after_a_good_one[..], &[33, 1, 2, 3, 4, 5, 6, 7, 8, 9], &[]] {
            let field = [&[121, routes.len() as u8], routes].concat();
            let options = ReceivedOptions::parse(&field, &[], &[]);
            assert_eq!(options.classless_routes(), None, "{routes:?}");
        }
    }

    #[test]
    fn a_long_text_is_split_and_loses_its_final_zeros() {
        let text = "a".repeat(300);
        let mut field = Vec::new();
        append_option(&mut field, 15, format!("{text}\0\0").as_bytes());
        assert_eq!(iter_options(&field).count(), 2);
        let options = ReceivedOptions::parse(&field, &[], &[]);
        assert_eq!(options.text(15), Some(text));
    }

    #[test]
    fn search_domains_follow_compression_pointers() {
        let bytes = b"\x03lan\x04test\x00\x03eng\xc0\x00\x01a\xc0\x04\x00";
        assert_eq!(parse_domain_search_list(bytes), ["lan.test", "eng.lan.test", "a.test"]);
        // Malformed names: pointers that loop, a pointer that points forward, and a truncated
        // label.
        for malformed in [&b"\xc0\x00"[..], b"\x01a\xc0\x00", b"\xc0\x09", b"\x05ab"] {
            assert_eq!(parse_domain_search_list(malformed), [""; 0]);
        }
    }
}
