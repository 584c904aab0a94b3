//! The DHCPv4 messages (RFC 2131 section 2) of a client that has or had an address, and what a
//! server answers to them. The client library asks for a new address; its renewals, though,
//! name the server and the address in options, and servers ignore such ones (section 4.3.2).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use etherparse::PacketBuilder;

use crate::dhcp::{Dhcp4ClientConfig, Dhcp4Lease};
use netpipe_spec::Mac;

pub(super) const DHCPREQUEST: u8 = 3;
pub(super) const DHCPDECLINE: u8 = 4;
pub(super) const DHCPACK: u8 = 5;
pub(super) const DHCPNAK: u8 = 6;
pub(super) const DHCPRELEASE: u8 = 7;

pub(super) const OPTION_REQUESTED_IP: u8 = 50;
pub(super) const OPTION_SERVER_ID: u8 = 54;

/// Where the options begin, behind the cookie that says that there are any.
const OPTIONS_OFFSET: usize = 240;
const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];

/// The options that a client requests, as the library has them: mask, routers, name servers,
/// domain, MTU, search list and routes, the last by both of their numbers.
const PARAMETER_REQUEST_LIST: [u8; 9] = [1, 3, 6, 12, 15, 26, 119, 121, 249];

/// A message of a type, with these options beside those that say who sends it.
pub(super) fn build_client_message(
    client_config: &Dhcp4ClientConfig,
    kind: u8,
    xid: u32,
    ciaddr: Ipv4Addr,
    options: &[(u8, Ipv4Addr)],
) -> Vec<u8> {
    /// The least that old servers and relays take (RFC 1542 section 2.1).
    const MIN_MESSAGE_BYTES: usize = 300;
    let mut bytes = vec![0; OPTIONS_OFFSET];
    // A request by Ethernet, whose addresses have six octets.
    bytes[..3].copy_from_slice(&[1, 1, 6]);
    bytes[4..8].copy_from_slice(&xid.to_be_bytes());
    bytes[12..16].copy_from_slice(&ciaddr.octets());
    bytes[28..34].copy_from_slice(&client_config.mac.0);
    bytes[236..].copy_from_slice(&MAGIC_COOKIE);
    let mut add = |code: u8, value: &[u8]| {
        bytes.extend([code, value.len().min(255) as u8]);
        bytes.extend(value.iter().take(255));
    };
    add(53, &[kind]);
    add(
        61,
        &[&[client_config.id.type_byte()], client_config.id.value()].concat(),
    );
    for (code, address) in options {
        add(*code, &address.octets());
    }
    if kind == DHCPREQUEST {
        if let Some(name) = &client_config.hostname {
            add(12, name.as_bytes());
        }
        add(55, &PARAMETER_REQUEST_LIST);
    }
    bytes.push(255);
    bytes.resize(bytes.len().max(MIN_MESSAGE_BYTES), 0);
    bytes
}

/// The frame of a message from a client to a server, or to a router on the way there.
pub(super) fn build_ethernet_frame(
    mac: Mac,
    next: Mac,
    from: Ipv4Addr,
    to: Ipv4Addr,
    message: &[u8],
) -> Vec<u8> {
    let mut frame = Vec::with_capacity(message.len() + 42);
    // Writing into a vector cannot fail.
    let _ = PacketBuilder::ethernet2(mac.0, next.0)
        .ipv4(from.octets(), to.octets(), 64)
        .udp(68, 67)
        .write(&mut frame, message);
    frame
}

/// The options of a message with their values; those behind a broken one are lost.
pub(super) fn iter_options(mut rest: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            match *rest.first()? {
                0 => rest = &rest[1..],
                255 => return None,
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

/// The options of a message, if it is one; what came in parts is joined (RFC 3396).
pub(super) fn parse_concatenated_options(body: &[u8]) -> Option<BTreeMap<u8, Vec<u8>>> {
    if body.get(236..OPTIONS_OFFSET)? != MAGIC_COOKIE {
        return None;
    }
    let mut all = BTreeMap::<u8, Vec<u8>>::new();
    let mut take = |part: &[u8]| {
        for (code, value) in iter_options(part) {
            all.entry(code).or_default().extend(value);
        }
    };
    take(body.get(OPTIONS_OFFSET..)?);
    // The fields of the file and of the server's name may have more (RFC 2132 section 9.3).
    let more = iter_options(&body[OPTIONS_OFFSET..]).find(|(code, _)| *code == 52);
    let more = more.and_then(|(_, value)| value.first().copied());
    let more = more.unwrap_or_default();
    if more & 1 != 0 {
        take(&body[108..236]);
    }
    if more & 2 != 0 {
        take(&body[44..108]);
    }
    Some(all)
}

/// The lease in a server's message; none if it has none that can be kept.
pub(super) fn parse_lease(body: &[u8]) -> Option<Dhcp4Lease> {
    let options = parse_concatenated_options(body)?;
    let value = |code: u8| options.get(&code).map(Vec::as_slice);
    let number = |code| Some(u32::from_be_bytes(value(code)?.try_into().ok()?));
    let addresses = |code| -> Vec<Ipv4Addr> {
        let all = value(code).unwrap_or_default().as_chunks::<4>().0;
        all.iter().copied().map(Ipv4Addr::from).collect()
    };
    let text = |code| Some(String::from_utf8_lossy(value(code)?).into_owned());
    let seconds = number(51)?;
    // A time of 0 leaves it to the client, as one that is not there (RFC 2131 section 4.4.5).
    let time = |code, usual: u32| number(code).filter(|time| *time != 0).unwrap_or(usual);
    let renew = time(58, seconds / 2);
    let rebind = time(59, (u64::from(seconds) * 7 / 8) as u32);
    if renew == 0 || renew >= rebind || rebind >= seconds {
        return None;
    }
    Some(Dhcp4Lease {
        address: <[u8; 4]>::try_from(&body[16..20]).ok()?.into(),
        mask: addresses(1).first().copied()?,
        server: match addresses(OPTION_SERVER_ID).first() {
            Some(server) => *server,
            None => <[u8; 4]>::try_from(&body[20..24]).ok()?.into(),
        },
        seconds,
        renew,
        rebind,
        routers: addresses(3),
        routes: value(121).or(value(249)).map(parse_classless_routes),
        mtu: value(26).and_then(|mtu| Some(u16::from_be_bytes(mtu.try_into().ok()?))),
        dns: addresses(6),
        search: value(119).map(parse_domain_search_list).unwrap_or_default(),
        domain: text(15),
    })
}

/// Classless routes (RFC 3442): of a destination there are as many octets as count.
fn parse_classless_routes(mut rest: &[u8]) -> Vec<(Ipv4Addr, u8, Ipv4Addr)> {
    let mut all = Vec::new();
    while let Some((length, tail)) = rest.split_first() {
        let octets = usize::from(length.div_ceil(8));
        let (Some(known), Some(router)) = (tail.get(..octets), tail.get(octets..octets + 4)) else {
            break;
        };
        let mut destination = [0; 4];
        let Some(room) = destination.get_mut(..octets) else {
            break;
        };
        room.copy_from_slice(known);
        let router = [router[0], router[1], router[2], router[3]];
        all.push((destination.into(), *length, router.into()));
        rest = &tail[octets + 4..];
    }
    all
}

/// Domains as in DNS (RFC 3397): labels with their lengths, the rest of a name perhaps where
/// another has it already.
fn parse_domain_search_list(all: &[u8]) -> Vec<String> {
    let mut names = Vec::new();
    let mut next = 0;
    while next < all.len() {
        let mut at = next;
        let mut end = None;
        let mut labels = Vec::new();
        // Each reference leads further back, so there is an end.
        let mut before = next;
        loop {
            match all.get(at).copied() {
                Some(0) => break,
                Some(length @ 1..=63) => {
                    let Some(label) = all.get(at + 1..=at + usize::from(length)) else {
                        return names;
                    };
                    labels.push(String::from_utf8_lossy(label));
                    at += 1 + usize::from(length);
                }
                Some(high @ 192..) if at + 1 < all.len() => {
                    end = end.or(Some(at + 2));
                    at = usize::from(high & 63) << 8 | usize::from(all[at + 1]);
                    if at >= before {
                        return names;
                    }
                    before = at;
                }
                _ => return names,
            }
        }
        next = end.unwrap_or(at + 1);
        if !labels.is_empty() {
            names.push(labels.join("."));
        }
    }
    names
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
        let own = Ipv4Addr::new(10, 9, 0, 70);
        let message = build_client_message(&sample_client_config(), DHCPREQUEST, 7, own, &[]);
        assert_eq!((message.len(), &message[12..16]), (300, &own.octets()[..]));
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
        let given = parse_lease(&build_server_reply(&[
            SUBNET_MASK_OPTION,
            SERVER_ID_OPTION,
            ONE_MINUTE_LEASE_OPTION,
            &route,
        ]))
        .unwrap();
        assert_eq!(given.address.octets(), [10, 9, 0, 70]);
        assert_eq!((given.seconds, given.renew, given.rebind), (60, 30, 52));
        let to = (Ipv4Addr::new(10, 77, 1, 0), 24, Ipv4Addr::new(10, 9, 0, 1));
        assert_eq!(given.routes, Some(vec![to]));
    }

    #[test]
    fn what_cannot_be_kept_is_not_given() {
        let late: &[u8] = &[58, 4, 0, 0, 0, 59];
        for options in [
            &[SUBNET_MASK_OPTION, SERVER_ID_OPTION][..],
            &[
                SUBNET_MASK_OPTION,
                SERVER_ID_OPTION,
                ONE_MINUTE_LEASE_OPTION,
                late,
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
        let all = [0, 53, 1, 6, 0, 56, 2, b'n', b'o', 255, 1, 1];
        let found: Vec<_> = iter_options(&all).collect();
        assert_eq!(found, [(53, &[6][..]), (56, &b"no"[..])]);
        for cut in [&[53][..], &[53, 4, 1], &[]] {
            assert_eq!(iter_options(cut).count(), 0);
        }
        assert_eq!(parse_classless_routes(&[24, 10, 77, 1, 10, 9]), []);
        assert_eq!(
            parse_classless_routes(&[200, 1, 2, 3, 4, 5, 6, 7, 8, 9]),
            []
        );
    }

    #[test]
    fn domains_share_their_ends() {
        let all = b"\x03lan\x04test\x00\x03eng\xc0\x00\x01a\xc0\x04\x00";
        assert_eq!(
            parse_domain_search_list(all),
            ["lan.test", "eng.lan.test", "a.test"]
        );
        // One that points at itself, one that points ahead, and one that is cut off.
        for bad in [&b"\xc0\x00"[..], b"\x01a\xc0\x00", b"\xc0\x09", b"\x05ab"] {
            assert_eq!(parse_domain_search_list(bad), [""; 0]);
        }
    }
}
