//! Builds the DHCPv4 messages (RFC 2131 section 2) that renew, decline or release an address, and
//! parses the server's replies.
//!
//! After `netpipe attach web br0 dhcp`, netpipe is the container's DHCP client. It obtains new
//! addresses with the mozim crate, but cannot use mozim to renew them: servers ignore mozim's
//! renewal requests, because they include the server id and requested address options, which
//! section 4.3.2 forbids.
//!
//! A message is 240 bytes of fixed fields, followed by options that each have a code, a length and
//! a value. The fields keep their names from the RFC: `xid` is the transaction id, `ciaddr` the
//! address that the client already has, `yiaddr` the one that the server gives it, `siaddr` a
//! server's address, and `chaddr` the client's MAC.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::Range;

use etherparse::PacketBuilder;

use crate::dhcp::{Dhcp4ClientConfig, Dhcp4Lease};
use netpipe_spec::Mac;

pub(super) const DHCPREQUEST: u8 = 3;
pub(super) const DHCPDECLINE: u8 = 4;
pub(super) const DHCPACK: u8 = 5;
pub(super) const DHCPNAK: u8 = 6;
pub(super) const DHCPRELEASE: u8 = 7;

pub(super) const SERVER_PORT: u16 = 67;
pub(super) const CLIENT_PORT: u16 = 68;

// Option codes (RFC 2132, RFC 3397, RFC 3442).
const OPTION_PAD: u8 = 0;
const OPTION_SUBNET_MASK: u8 = 1;
const OPTION_ROUTERS: u8 = 3;
const OPTION_NAME_SERVERS: u8 = 6;
const OPTION_HOSTNAME: u8 = 12;
const OPTION_DOMAIN: u8 = 15;
const OPTION_MTU: u8 = 26;
pub(super) const OPTION_REQUESTED_IP: u8 = 50;
pub(super) const OPTION_LEASE_TIME: u8 = 51;
const OPTION_OVERLOAD: u8 = 52;
pub(super) const OPTION_MESSAGE_TYPE: u8 = 53;
pub(super) const OPTION_SERVER_ID: u8 = 54;
const OPTION_PARAMETER_REQUEST_LIST: u8 = 55;
pub(super) const OPTION_RENEWAL_TIME: u8 = 58;
pub(super) const OPTION_REBINDING_TIME: u8 = 59;
const OPTION_CLIENT_ID: u8 = 61;
const OPTION_SEARCH_LIST: u8 = 119;
const OPTION_CLASSLESS_ROUTES: u8 = 121;
const OPTION_MICROSOFT_CLASSLESS_ROUTES: u8 = 249;
const OPTION_END: u8 = 255;

// The positions of a message's fixed fields (RFC 2131 figure 1).
pub(super) const XID_FIELD: Range<usize> = 4..8;
const CIADDR_FIELD: Range<usize> = 12..16;
pub(super) const YIADDR_FIELD: Range<usize> = 16..20;
const SIADDR_FIELD: Range<usize> = 20..24;
const CHADDR_MAC_FIELD: Range<usize> = 28..34;
const SNAME_FIELD: Range<usize> = 44..108;
const FILE_FIELD: Range<usize> = 108..236;
const MAGIC_COOKIE_FIELD: Range<usize> = 236..240;

// The bits of `OPTION_OVERLOAD`, each for a fixed field that contains further options (RFC 2132
// section 9.3).
const OVERLOAD_FILE: u8 = 1;
const OVERLOAD_SNAME: u8 = 2;

/// The offset of a DHCP message's options, just after the magic cookie.
const OPTIONS_OFFSET: usize = MAGIC_COOKIE_FIELD.end;
const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];

/// The DHCP options that the client requests from the server. The list matches that of the mozim
/// DHCP library.
const PARAMETER_REQUEST_LIST: [u8; 9] = [
    OPTION_SUBNET_MASK,
    OPTION_ROUTERS,
    OPTION_NAME_SERVERS,
    OPTION_HOSTNAME,
    OPTION_DOMAIN,
    OPTION_MTU,
    OPTION_SEARCH_LIST,
    OPTION_CLASSLESS_ROUTES,
    OPTION_MICROSOFT_CLASSLESS_ROUTES,
];

/// Builds a DHCP message of type `kind`, with the client id and the extra `options`. `xid` is the
/// transaction id, and `ciaddr` the client's current address or 0.0.0.0.
pub(super) fn build_client_message(
    client_config: &Dhcp4ClientConfig,
    kind: u8,
    xid: u32,
    ciaddr: Ipv4Addr,
    options: &[(u8, Ipv4Addr)],
) -> Vec<u8> {
    /// The minimum message size that old servers and relays accept (RFC 1542 section 2.1).
    const MIN_MESSAGE_BYTES: usize = 300;

    let mut bytes = vec![0; OPTIONS_OFFSET];
    // BOOTREQUEST, hardware type Ethernet, hardware address length 6.
    bytes[..3].copy_from_slice(&[1, 1, 6]);
    bytes[XID_FIELD].copy_from_slice(&xid.to_be_bytes());
    bytes[CIADDR_FIELD].copy_from_slice(&ciaddr.octets());
    bytes[CHADDR_MAC_FIELD].copy_from_slice(&client_config.mac.0);
    bytes[MAGIC_COOKIE_FIELD].copy_from_slice(&MAGIC_COOKIE);

    // An option's length is a single byte, so a longer value is cut off.
    let mut add_option = |code: u8, value: &[u8]| {
        bytes.extend([code, value.len().min(255) as u8]);
        bytes.extend(value.iter().take(255));
    };
    add_option(OPTION_MESSAGE_TYPE, &[kind]);
    add_option(
        OPTION_CLIENT_ID,
        &[&[client_config.id.type_byte()], client_config.id.value()].concat(),
    );
    for (code, address) in options {
        add_option(*code, &address.octets());
    }
    // A renewal asks for the lease's settings again. A release or decline gets no answer, so it
    // asks for nothing.
    if kind == DHCPREQUEST {
        if let Some(name) = &client_config.hostname {
            add_option(OPTION_HOSTNAME, name.as_bytes());
        }
        add_option(OPTION_PARAMETER_REQUEST_LIST, &PARAMETER_REQUEST_LIST);
    }

    bytes.push(OPTION_END);
    bytes.resize(bytes.len().max(MIN_MESSAGE_BYTES), 0);
    bytes
}

/// Wraps a client's DHCP message in UDP, IPv4 and Ethernet headers. `next_hop` is the frame's
/// destination MAC: the server's, a router's, or the broadcast address.
pub(super) fn build_ethernet_frame(
    mac: Mac,
    next_hop: Mac,
    source: Ipv4Addr,
    destination: Ipv4Addr,
    message: &[u8],
) -> Vec<u8> {
    /// The size of the Ethernet, IPv4 and UDP headers.
    const HEADER_BYTES: usize = 14 + 20 + 8;
    const TIME_TO_LIVE: u8 = 64;

    let mut frame = Vec::with_capacity(message.len() + HEADER_BYTES);
    // Writing into a vector cannot fail.
    let _ = PacketBuilder::ethernet2(mac.0, next_hop.0)
        .ipv4(source.octets(), destination.octets(), TIME_TO_LIVE)
        .udp(CLIENT_PORT, SERVER_PORT)
        .write(&mut frame, message);
    frame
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

/// The options of a DHCP message, by code.
#[derive(Default)]
pub(super) struct DhcpOptions {
    values: BTreeMap<u8, Vec<u8>>,
}

impl DhcpOptions {
    /// Parses a message's options, concatenating options that were split (RFC 3396). Returns `None`
    /// if `body` is not a DHCP message.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        if body.get(MAGIC_COOKIE_FIELD)? != MAGIC_COOKIE {
            return None;
        }

        let mut options = Self::default();
        let options_field = body.get(OPTIONS_OFFSET..)?;
        options.append(options_field);

        // A server that runs out of room may put further options into the fixed fields `file` and
        // `sname`, and says so in the overload option.
        let overload = find_overload_bits(options_field).unwrap_or_default();
        if overload & OVERLOAD_FILE != 0 {
            options.append(&body[FILE_FIELD]);
        }
        if overload & OVERLOAD_SNAME != 0 {
            options.append(&body[SNAME_FIELD]);
        }
        Some(options)
    }

    /// Adds the options in `field`. The value of a code that was seen before is appended to the
    /// earlier value.
    fn append(&mut self, field: &[u8]) {
        for (code, value) in iter_options(field) {
            self.values.entry(code).or_default().extend(value);
        }
    }

    pub(super) fn bytes(&self, code: u8) -> Option<&[u8]> {
        self.values.get(&code).map(Vec::as_slice)
    }

    fn be_u16(&self, code: u8) -> Option<u16> {
        Some(u16::from_be_bytes(self.bytes(code)?.try_into().ok()?))
    }

    pub(super) fn be_u32(&self, code: u8) -> Option<u32> {
        Some(u32::from_be_bytes(self.bytes(code)?.try_into().ok()?))
    }

    fn text(&self, code: u8) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes(code)?).into_owned())
    }

    /// Returns the addresses of an option that lists several, four bytes each. The list is empty if
    /// the option is missing.
    fn addresses(&self, code: u8) -> Vec<Ipv4Addr> {
        let (chunks, _) = self.bytes(code).unwrap_or_default().as_chunks::<4>();
        chunks.iter().copied().map(Ipv4Addr::from).collect()
    }

    pub(super) fn first_address(&self, code: u8) -> Option<Ipv4Addr> {
        Some(Ipv4Addr::from(*self.bytes(code)?.first_chunk::<4>()?))
    }

    /// Returns a time in seconds, or `default` if the option is missing or 0.
    fn secs_or(&self, code: u8, default: u32) -> u32 {
        self.be_u32(code)
            .filter(|secs| *secs != 0)
            .unwrap_or(default)
    }
}

/// Returns the value of the overload option, or `None` if the message keeps all its options in the
/// options field.
fn find_overload_bits(options_field: &[u8]) -> Option<u8> {
    let (_, value) = iter_options(options_field).find(|(code, _)| *code == OPTION_OVERLOAD)?;
    value.first().copied()
}

/// Reads the IPv4 address in one of a message's fixed fields.
pub(super) fn address_in_field(body: &[u8], field: Range<usize>) -> Option<Ipv4Addr> {
    let octets: [u8; 4] = body.get(field)?.try_into().ok()?;
    Some(octets.into())
}

/// Parses the lease in a server's message. Returns `None` if the lease time or the subnet mask is
/// missing, or if the times do not satisfy 0 < T1 (renewal) < T2 (rebinding) < lease time.
pub(super) fn parse_lease(body: &[u8]) -> Option<Dhcp4Lease> {
    let options = DhcpOptions::parse(body)?;

    // The defaults of T1 and T2 are from RFC 2131 section 4.4.5.
    let lease_secs = options.be_u32(OPTION_LEASE_TIME)?;
    let default_renew = lease_secs / 2;
    let default_rebind = (u64::from(lease_secs) * 7 / 8) as u32;
    let renew = options.secs_or(OPTION_RENEWAL_TIME, default_renew);
    let rebind = options.secs_or(OPTION_REBINDING_TIME, default_rebind);
    if renew == 0 || renew >= rebind || rebind >= lease_secs {
        return None;
    }

    // Without a server identifier option, the fixed field `siaddr` stands in. Microsoft's option
    // for classless routes is the fallback for the standard one.
    let server = options
        .first_address(OPTION_SERVER_ID)
        .or_else(|| address_in_field(body, SIADDR_FIELD))?;
    let routes = options
        .bytes(OPTION_CLASSLESS_ROUTES)
        .or(options.bytes(OPTION_MICROSOFT_CLASSLESS_ROUTES));
    let search_list = options.bytes(OPTION_SEARCH_LIST).unwrap_or_default();
    Some(Dhcp4Lease {
        address: address_in_field(body, YIADDR_FIELD)?,
        mask: options.first_address(OPTION_SUBNET_MASK)?,
        server,
        seconds: lease_secs,
        renew,
        rebind,
        routers: options.addresses(OPTION_ROUTERS),
        routes: routes.map(parse_classless_routes),
        mtu: options.be_u16(OPTION_MTU),
        dns: options.addresses(OPTION_NAME_SERVERS),
        search: parse_domain_search_list(search_list),
        domain: options.text(OPTION_DOMAIN),
    })
}

/// A route's destination, prefix length and router, as `Dhcp4Lease::routes` has them.
type ClasslessRoute = (Ipv4Addr, u8, Ipv4Addr);

/// Parses the classless static routes option (RFC 3442). Stops at the first malformed route.
fn parse_classless_routes(mut rest: &[u8]) -> Vec<ClasslessRoute> {
    std::iter::from_fn(|| take_classless_route(&mut rest)).collect()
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
    destination
        .get_mut(..octet_count)?
        .copy_from_slice(significant_octets);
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
                return Some(LabelRun {
                    labels,
                    end: offset + 1,
                    pointer: None,
                });
            }
            length @ 1..=MAX_LABEL_BYTES => {
                let label = bytes.get(offset + 1..=offset + usize::from(length))?;
                labels.push(String::from_utf8_lossy(label));
                offset += 1 + usize::from(length);
            }
            high @ POINTER_MARK.. => {
                let low = *bytes.get(offset + 1)?;
                let target = u16::from_be_bytes([high & !POINTER_MARK, low]);
                return Some(LabelRun {
                    labels,
                    end: offset + 2,
                    pointer: Some(target.into()),
                });
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::{
        CIADDR_FIELD, DHCPACK, DHCPREQUEST, OPTION_CLIENT_ID, OPTION_END, OPTION_HOSTNAME,
        OPTION_MESSAGE_TYPE, OPTION_PARAMETER_REQUEST_LIST, OPTIONS_OFFSET, YIADDR_FIELD,
        build_client_message, iter_options, parse_classless_routes, parse_domain_search_list,
        parse_lease,
    };
    use crate::dhcp::Dhcp4ClientConfig;
    use netpipe_spec::Mac;

    fn sample_client_config() -> Dhcp4ClientConfig {
        Dhcp4ClientConfig {
            dev: "eth1".parse().unwrap(),
            link: 2,
            mac: Mac([2, 0, 0, 0, 0, 1]),
            id: "web".parse().unwrap(),
            hostname: Some("web".into()),
        }
    }

    #[test]
    fn a_renewal_has_its_address_in_ciaddr_and_not_in_an_option() {
        let address = Ipv4Addr::new(10, 9, 0, 70);
        let message = build_client_message(&sample_client_config(), DHCPREQUEST, 7, address, &[]);
        assert_eq!(
            (message.len(), &message[CIADDR_FIELD]),
            (300, &address.octets()[..])
        );
        let codes: Vec<u8> = iter_options(&message[OPTIONS_OFFSET..])
            .map(|(code, _)| code)
            .collect();
        assert_eq!(
            codes,
            [
                OPTION_MESSAGE_TYPE,
                OPTION_CLIENT_ID,
                OPTION_HOSTNAME,
                OPTION_PARAMETER_REQUEST_LIST
            ]
        );
    }

    fn build_server_reply(options: &[&[u8]]) -> Vec<u8> {
        let mut message = build_client_message(
            &sample_client_config(),
            DHCPACK,
            7,
            Ipv4Addr::UNSPECIFIED,
            &[],
        );
        message[YIADDR_FIELD].copy_from_slice(&[10, 9, 0, 70]);
        message.truncate(OPTIONS_OFFSET);
        message.extend(options.concat());
        message.push(OPTION_END);
        message
    }

    const SUBNET_MASK_OPTION: &[u8] = &[1, 4, 255, 255, 255, 0];
    const SERVER_ID_OPTION: &[u8] = &[54, 4, 10, 9, 0, 1];
    const ONE_MINUTE_LEASE_OPTION: &[u8] = &[51, 4, 0, 0, 0, 60];

    #[test]
    fn split_options_are_joined_and_t1_and_t2_have_defaults() {
        // One classless route, split over two options with code 121.
        let route = [121, 5, 24, 10, 77, 1, 10, 121, 3, 9, 0, 1];
        let lease = parse_lease(&build_server_reply(&[
            SUBNET_MASK_OPTION,
            SERVER_ID_OPTION,
            ONE_MINUTE_LEASE_OPTION,
            &route,
        ]))
        .unwrap();

        assert_eq!(lease.address.octets(), [10, 9, 0, 70]);
        assert_eq!((lease.seconds, lease.renew, lease.rebind), (60, 30, 52));
        let expected_route = (Ipv4Addr::new(10, 77, 1, 0), 24, Ipv4Addr::new(10, 9, 0, 1));
        assert_eq!(lease.routes, Some(vec![expected_route]));
    }

    #[test]
    fn a_reply_with_missing_or_disordered_times_has_no_lease() {
        let late_renewal: &[u8] = &[58, 4, 0, 0, 0, 59];
        for options in [
            &[SUBNET_MASK_OPTION, SERVER_ID_OPTION][..],
            &[
                SUBNET_MASK_OPTION,
                SERVER_ID_OPTION,
                ONE_MINUTE_LEASE_OPTION,
                late_renewal,
            ],
            &[],
        ] {
            assert_eq!(
                parse_lease(&build_server_reply(options)),
                None,
                "{options:?}"
            );
        }

        for length in 0..OPTIONS_OFFSET {
            assert_eq!(parse_lease(&build_server_reply(&[])[..length]), None);
        }
    }

    #[test]
    fn broken_options_end_the_list() {
        let bytes = [0, 53, 1, 6, 0, 56, 2, b'n', b'o', 255, 1, 1];
        let options: Vec<_> = iter_options(&bytes).collect();
        assert_eq!(options, [(53, &[6][..]), (56, &b"no"[..])]);
        for truncated in [&[53][..], &[53, 4, 1], &[]] {
            assert_eq!(iter_options(truncated).count(), 0);
        }

        assert_eq!(parse_classless_routes(&[24, 10, 77, 1, 10, 9]), []);
        assert_eq!(
            parse_classless_routes(&[200, 1, 2, 3, 4, 5, 6, 7, 8, 9]),
            []
        );
    }

    #[test]
    fn search_domains_follow_compression_pointers() {
        let bytes = b"\x03lan\x04test\x00\x03eng\xc0\x00\x01a\xc0\x04\x00";
        assert_eq!(
            parse_domain_search_list(bytes),
            ["lan.test", "eng.lan.test", "a.test"]
        );
        // Malformed names: pointers that loop, a pointer that points forward, and a truncated
        // label.
        for malformed in [&b"\xc0\x00"[..], b"\x01a\xc0\x00", b"\xc0\x09", b"\x05ab"] {
            assert_eq!(parse_domain_search_list(malformed), [""; 0]);
        }
    }
}
