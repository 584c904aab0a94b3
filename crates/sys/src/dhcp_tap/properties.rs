//! What holds for every DHCP message, in both places that read one.

use std::net::Ipv4Addr;

use super::{body, parse};
use crate::dhcp::{Asking, Given4};
use crate::dhcp_message::{ACK, REQUEST, REQUESTED, build, frame, given, options};
use netpipe_fuzz::{Draw, assert_plain};
use netpipe_spec::{DhcpClientId, IfName, Mac};

fn lease(draw: &mut Draw<'_>) -> Given4 {
    let seconds = draw.number().max(3);
    let rebind = 2 + draw.number() % (seconds - 2);
    let domain = |draw: &mut Draw<'_>| {
        let mut labels = draw.up_to(3, |draw| draw.text(2, "ab"));
        labels.push("test".into());
        labels.join(".")
    };
    let route = |draw: &mut Draw<'_>| {
        let (length, mut to) = (draw.below(33), draw.array::<4>());
        to[length.div_ceil(8)..].fill(0);
        (to.into(), length as u8, draw.ipv4())
    };
    Given4 {
        address: draw.ipv4(),
        mask: draw.ipv4(),
        server: draw.ipv4(),
        seconds,
        renew: 1 + draw.number() % (rebind - 1),
        rebind,
        routers: draw.up_to(3, Draw::ipv4),
        mtu: draw.maybe(|draw| draw.number() as u16),
        dns: draw.up_to(3, Draw::ipv4),
        search: draw.up_to(4, domain),
        domain: draw.maybe(domain),
        routes: draw.maybe(|draw| draw.up_to(40, route)),
    }
}

/// A search list in which each end of a name is written once (RFC 3397 section 2).
fn compressed(names: &[String]) -> Vec<u8> {
    let (mut bytes, mut known) = (Vec::new(), Vec::<(&str, u16)>::new());
    for name in names {
        let mut rest = name.as_str();
        loop {
            if let Some((_, at)) = known.iter().find(|(end, _)| *end == rest) {
                bytes.extend((0xc000 | *at).to_be_bytes());
                break;
            }
            if rest.is_empty() {
                bytes.push(0);
                break;
            }
            known.push((rest, bytes.len() as u16));
            let (label, tail) = rest.split_once('.').unwrap_or((rest, ""));
            bytes.push(label.len() as u8);
            bytes.extend(label.bytes());
            rest = tail;
        }
    }
    bytes
}

/// A server's message, with options in parts (RFC 3396), also in the fields `file` and `sname`.
fn written(lease: &Given4, draw: &mut Draw<'_>) -> Vec<u8> {
    let octets = |all: &[Ipv4Addr]| all.iter().flat_map(Ipv4Addr::octets).collect();
    let mut all: Vec<(u8, Vec<u8>)> = vec![
        (53, vec![ACK]),
        (1, octets(&[lease.mask])),
        (54, octets(&[lease.server])),
        (51, lease.seconds.to_be_bytes().into()),
        (58, lease.renew.to_be_bytes().into()),
        (59, lease.rebind.to_be_bytes().into()),
        (3, octets(&lease.routers)),
        (6, octets(&lease.dns)),
        (119, compressed(&lease.search)),
    ];
    all.extend(lease.mtu.map(|mtu| (26, mtu.to_be_bytes().into())));
    all.extend(lease.domain.clone().map(|domain| (15, domain.into())));
    if let Some(routes) = &lease.routes {
        let each = routes.iter().flat_map(|(to, length, router)| {
            let known = usize::from(length.div_ceil(8));
            [&[*length][..], &to.octets()[..known], &router.octets()[..]].concat()
        });
        all.push((draw.pick(&[121, 249]), each.collect()));
    }
    let first = draw.below(all.len());
    all.rotate_left(first);
    let mut parts = Vec::new();
    for (code, value) in all {
        let size = draw.pick(&[255, 255, 3, 100]);
        let empty = value.is_empty().then_some(&[][..]);
        for part in value.chunks(size).chain(empty) {
            let padding = vec![0; draw.below(2)];
            parts.push([&[code, part.len() as u8][..], part, &padding[..]].concat());
        }
    }
    let mut message = vec![0; 236];
    message[..3].copy_from_slice(&[2, 1, 6]);
    message[16..20].copy_from_slice(&lease.address.octets());
    message.extend([99, 130, 83, 99]);
    let mut overload = 0;
    for (bit, start, room) in [(2, 44, 64), (1, 108, 128)] {
        let mut field = vec![255];
        while let Some(part) = parts.pop_if(|last| field.len() + last.len() <= room && draw.flag())
        {
            field.splice(..0, part);
            overload |= bit;
        }
        message[start..start + field.len()].copy_from_slice(&field);
    }
    if overload != 0 {
        message.extend([52, 1, overload]);
    }
    message.extend(parts.concat());
    message.push(255);
    message
}

#[test]
fn leases() {
    netpipe_fuzz::choices(400, &|draw| {
        let lease = lease(draw);
        let message = written(&lease, draw);
        assert_eq!(given(&message).as_ref(), Some(&lease));
        let seen = parse(&message).unwrap();
        assert_eq!((seen.kind, seen.server), (ACK, Some(lease.server)));
        assert_eq!(seen.lease, Some(lease.seconds));
        assert_eq!(seen.times, (Some(lease.renew), Some(lease.rebind)));
    });
}

/// A lease can be kept: its times are in order, and it has no more than its message can hold.
#[test]
fn damaged_messages() {
    let samples = netpipe_fuzz::drawn(16, &|draw| written(&lease(draw), draw));
    netpipe_fuzz::bytes(2000, &samples, &|message| {
        let seen = parse(message).inspect(|seen| assert_plain(&seen.flaw()));
        let Some(lease) = given(message) else {
            return;
        };
        assert_eq!(seen.unwrap().lease, Some(lease.seconds));
        assert!(0 < lease.renew && lease.renew < lease.rebind && lease.rebind < lease.seconds);
        let routes = lease.routes.unwrap_or_default();
        assert!(routes.iter().all(|route| route.1 <= 32));
        let least = 5 * routes.len() + 4 * lease.dns.len() + 2 * lease.search.len();
        assert!(least <= message.len());
    });
}

#[test]
fn requests() {
    netpipe_fuzz::choices(100, &|draw| {
        let asking = Asking {
            dev: IfName::eth(1),
            link: 2,
            mac: Mac(draw.array()),
            id: DhcpClientId::opaque(&draw.up_to(200, Draw::byte)),
            hostname: draw.maybe(|draw| draw.text(253, "a-.")),
        };
        let (xid, own, wanted) = (draw.number(), draw.ipv4(), draw.ipv4());
        let message = build(&asking, REQUEST, xid, own, &[(REQUESTED, wanted)]);
        let sent = frame(asking.mac, Mac(draw.array()), own, wanted, &message);
        assert_eq!(body(&sent), Some(&message[..]));
        let seen = parse(&message).unwrap();
        assert_eq!((seen.is_reply, seen.xid, seen.kind), (false, xid, REQUEST));
        let value = |code| Some(options(&message[240..]).find(|one| one.0 == code)?.1);
        assert_eq!(value(REQUESTED), Some(&wanted.octets()[..]));
        assert_eq!(value(12), asking.hostname.as_deref().map(str::as_bytes));
        assert_eq!(value(61).unwrap()[1..], *asking.id.value());
    });
}
