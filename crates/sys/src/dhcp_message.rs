//! Builds the DHCPv4 messages (RFC 2131 section 2) that renew, decline or release an address, and
//! parses the server's replies. The mozim crate is used only to obtain new addresses, because
//! servers ignore its renewal requests: they include the server id and requested address options,
//! which section 4.3.2 forbids.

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
    let mut frame = Vec::with_capacity(message.len() + 42);
    // Writing into a vector cannot fail.
    let _ = PacketBuilder::ethernet2(mac.0, next_hop.0)
        .ipv4(source.octets(), destination.octets(), 64)
        .udp(CLIENT_PORT, SERVER_PORT)
        .write(&mut frame, message);
    frame
}

/// Iterates over the codes and values of DHCP options. Stops at the first malformed option.
pub(super) fn iter_options(mut rest: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        loop {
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

/// Parses a DHCP message's options, concatenating options that were split (RFC 3396). Returns
/// `None` if `body` is not a DHCP message.
pub(super) fn parse_concatenated_options(body: &[u8]) -> Option<BTreeMap<u8, Vec<u8>>> {
    if body.get(MAGIC_COOKIE_FIELD)? != MAGIC_COOKIE {
        return None;
    }

    let mut options = BTreeMap::<u8, Vec<u8>>::new();
    let mut append_options = |part: &[u8]| {
        for (code, value) in iter_options(part) {
            options.entry(code).or_default().extend(value);
        }
    };
    append_options(body.get(OPTIONS_OFFSET..)?);

    // With option overload, the `file` and `sname` fields contain further options (RFC 2132 section
    // 9.3).
    let overload = iter_options(&body[OPTIONS_OFFSET..])
        .find(|(code, _)| *code == OPTION_OVERLOAD)
        .and_then(|(_, value)| value.first().copied())
        .unwrap_or_default();
    if overload & 1 != 0 {
        append_options(&body[FILE_FIELD]);
    }
    if overload & 2 != 0 {
        append_options(&body[SNAME_FIELD]);
    }

    Some(options)
}

/// Parses the lease in a server's message. Returns `None` if the lease time or the subnet mask is
/// missing, or if the times do not satisfy 0 < T1 < T2 < lease time.
pub(super) fn parse_lease(body: &[u8]) -> Option<Dhcp4Lease> {
    let options = parse_concatenated_options(body)?;
    let value = |code: u8| options.get(&code).map(Vec::as_slice);
    let number = |code| Some(u32::from_be_bytes(value(code)?.try_into().ok()?));
    let addresses = |code| -> Vec<Ipv4Addr> {
        let (chunks, _) = value(code).unwrap_or_default().as_chunks::<4>();
        chunks.iter().copied().map(Ipv4Addr::from).collect()
    };
    let text = |code| Some(String::from_utf8_lossy(value(code)?).into_owned());

    let lease_secs = number(OPTION_LEASE_TIME)?;
    // If T1 or T2 is missing or 0, use the default from RFC 2131 section 4.4.5.
    let secs = |code, default: u32| number(code).filter(|secs| *secs != 0).unwrap_or(default);
    let renew = secs(OPTION_RENEWAL_TIME, lease_secs / 2);
    let rebind = secs(
        OPTION_REBINDING_TIME,
        (u64::from(lease_secs) * 7 / 8) as u32,
    );
    if renew == 0 || renew >= rebind || rebind >= lease_secs {
        return None;
    }

    Some(Dhcp4Lease {
        address: <[u8; 4]>::try_from(&body[YIADDR_FIELD]).ok()?.into(),
        mask: addresses(OPTION_SUBNET_MASK).first().copied()?,
        server: match addresses(OPTION_SERVER_ID).first() {
            Some(server) => *server,
            None => <[u8; 4]>::try_from(&body[SIADDR_FIELD]).ok()?.into(),
        },
        seconds: lease_secs,
        renew,
        rebind,
        routers: addresses(OPTION_ROUTERS),
        routes: value(OPTION_CLASSLESS_ROUTES)
            .or(value(OPTION_MICROSOFT_CLASSLESS_ROUTES))
            .map(parse_classless_routes),
        mtu: value(OPTION_MTU).and_then(|mtu| Some(u16::from_be_bytes(mtu.try_into().ok()?))),
        dns: addresses(OPTION_NAME_SERVERS),
        search: value(OPTION_SEARCH_LIST)
            .map(parse_domain_search_list)
            .unwrap_or_default(),
        domain: text(OPTION_DOMAIN),
    })
}

/// Parses the classless static routes option (RFC 3442), which encodes only the significant octets
/// of each destination.
fn parse_classless_routes(mut rest: &[u8]) -> Vec<(Ipv4Addr, u8, Ipv4Addr)> {
    let mut routes = Vec::new();
    while let Some((length, tail)) = rest.split_first() {
        let octets = usize::from(length.div_ceil(8));
        let (Some(significant_octets), Some(router)) =
            (tail.get(..octets), tail.get(octets..octets + 4))
        else {
            break;
        };

        let mut destination = [0; 4];
        let Some(prefix) = destination.get_mut(..octets) else {
            break;
        };
        prefix.copy_from_slice(significant_octets);
        let router = [router[0], router[1], router[2], router[3]];
        routes.push((destination.into(), *length, router.into()));
        rest = &tail[octets + 4..];
    }

    routes
}

/// Parses the domain search list (RFC 3397). Names are encoded as in DNS: length-prefixed labels,
/// optionally ending in a compression pointer to an earlier name.
fn parse_domain_search_list(bytes: &[u8]) -> Vec<String> {
    let mut names = Vec::new();
    let mut name_start = 0;
    while let Some((labels, name_end)) = parse_domain_labels(bytes, name_start) {
        if !labels.is_empty() {
            names.push(labels.join("."));
        }
        name_start = name_end;
    }
    names
}

/// Parses the name at `name_start` (RFC 1035 section 4.1.4). Returns its labels and the offset of
/// the next name, or `None` if the name is malformed or `bytes` has ended.
fn parse_domain_labels(bytes: &[u8], name_start: usize) -> Option<(Vec<Cow<'_, str>>, usize)> {
    const MAX_LABEL_BYTES: u8 = 63;
    /// The two high bits that mark the first byte of a compression pointer.
    const POINTER_MARK: u8 = 0xc0;

    let mut labels = Vec::new();
    let mut offset = name_start;
    let mut after_first_pointer = None;
    // Each pointer must point further back than the previous one, so the loop terminates.
    let mut pointer_limit = name_start;
    loop {
        match *bytes.get(offset)? {
            0 => return Some((labels, after_first_pointer.unwrap_or(offset + 1))),
            length @ 1..=MAX_LABEL_BYTES => {
                let label = bytes.get(offset + 1..=offset + usize::from(length))?;
                labels.push(String::from_utf8_lossy(label));
                offset += 1 + usize::from(length);
            }
            high @ POINTER_MARK.. => {
                let low = *bytes.get(offset + 1)?;
                after_first_pointer = after_first_pointer.or(Some(offset + 2));
                offset = usize::from(u16::from_be_bytes([high & !POINTER_MARK, low]));
                if offset >= pointer_limit {
                    return None;
                }
                pointer_limit = offset;
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::{
        DHCPREQUEST, build_client_message, iter_options, parse_classless_routes,
        parse_domain_search_list, parse_lease,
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
    fn a_renewal_names_its_address_in_the_head_alone() {
        let address = Ipv4Addr::new(10, 9, 0, 70);
        let message = build_client_message(&sample_client_config(), DHCPREQUEST, 7, address, &[]);
        assert_eq!(
            (message.len(), &message[12..16]),
            (300, &address.octets()[..])
        );
        let codes: Vec<u8> = iter_options(&message[240..])
            .map(|(code, _)| code)
            .collect();
        assert_eq!(codes, [53, 61, 12, 55]);
    }

    fn build_server_reply(options: &[&[u8]]) -> Vec<u8> {
        let mut message =
            build_client_message(&sample_client_config(), 5, 7, Ipv4Addr::UNSPECIFIED, &[]);
        message[16..20].copy_from_slice(&[10, 9, 0, 70]);
        message.truncate(240);
        message.extend(options.concat());
        message.push(255);
        message
    }

    const SUBNET_MASK_OPTION: &[u8] = &[1, 4, 255, 255, 255, 0];
    const SERVER_ID_OPTION: &[u8] = &[54, 4, 10, 9, 0, 1];
    const ONE_MINUTE_LEASE_OPTION: &[u8] = &[51, 4, 0, 0, 0, 60];

    #[test]
    fn an_answer_has_parts_and_usual_times() {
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
    fn what_cannot_be_kept_is_not_given() {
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

        for length in 0..240 {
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
    fn domains_share_their_ends() {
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
