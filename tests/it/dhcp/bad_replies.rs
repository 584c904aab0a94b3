//! Malformed DHCP replies cause a warning, or an error that changes nothing, and never a hang.

use std::sync::Mutex;
use std::thread;

use super::server::{
    ACK, DISCOVER, DhcpClientMessage, DhcpLan, NAK, OFFER, REQUEST, ScriptedDhcpServer,
    encode_option, fixed_lease_responder, valid_lease_options,
};

/// A name, the server's replies, the exit status, and a piece of the output.
type Row = (&'static str, fn(&DhcpClientMessage) -> Vec<Vec<u8>>, i32, &'static str);

fn with(asked: &DhcpClientMessage, ip: [u8; 4], options: &[u8]) -> Vec<Vec<u8>> {
    fixed_lease_responder(ip, options.to_vec())(asked)
}

const IP: [u8; 4] = [10, 9, 0, 70];

fn server_and_time() -> Vec<u8> {
    [encode_option(54, &[10, 9, 0, 1]), encode_option(51, &60u32.to_be_bytes())].concat()
}

fn mask(mask: [u8; 4]) -> Vec<u8> {
    [server_and_time(), encode_option(1, &mask)].concat()
}

fn more(options: &[u8]) -> Vec<u8> {
    [valid_lease_options(60), options.to_vec()].concat()
}

/// As many routes as a message of this server can hold, again and again.
fn thousands_of_routes() -> Vec<u8> {
    let mut routes = Vec::new();
    for n in 0..140u8 {
        routes.extend([24, 10, 100, n, 10, 9, 0, 1]);
    }
    let each = routes.chunks(248).map(|part| encode_option(121, part));
    more(&each.collect::<Vec<_>>().concat())
}

const ROWS: &[Row] = &[
    (
        "no address",
        |a| with(a, [0; 4], &valid_lease_options(60)),
        1,
        "it is the unspecified address",
    ),
    (
        "multicast",
        |a| with(a, [224, 0, 0, 5], &valid_lease_options(60)),
        1,
        "it is a multicast address",
    ),
    ("broadcast", |a| with(a, [255; 4], &valid_lease_options(60)), 1, "an unusable lease"),
    (
        "loopback",
        |a| with(a, [127, 0, 0, 2], &valid_lease_options(60)),
        1,
        "it is a loopback address",
    ),
    (
        "network",
        |a| with(a, [10, 9, 0, 0], &valid_lease_options(60)),
        1,
        "it is the subnet's own address",
    ),
    (
        "subnet's broadcast",
        |a| with(a, [10, 9, 0, 255], &valid_lease_options(60)),
        1,
        "broadcast address",
    ),
    ("no mask", |a| with(a, IP, &server_and_time()), 1, "without a subnet mask"),
    ("mask /0", |a| with(a, IP, &mask([0; 4])), 1, "without a subnet mask"),
    ("mask with a hole", |a| with(a, IP, &mask([255, 0, 255, 0])), 1, "mask 255.0.255.0"),
    (
        "no lease time",
        |a| with(a, IP, &[encode_option(54, &[10, 9, 0, 1]), encode_option(1, &[255; 4])].concat()),
        1,
        "10.9.0.70 without a lease time",
    ),
    ("a second", |a| with(a, IP, &valid_lease_options(1)), 1, "too short to renew"),
    (
        "a lease time of three octets",
        |a| {
            with(
                a,
                IP,
                &[encode_option(54, &[10, 9, 0, 1]), encode_option(51, &[0, 0, 60])].concat(),
            )
        },
        1,
        "usable address",
    ),
    (
        "never confirmed",
        |a| match a.kind {
            DISCOVER => vec![a.build_reply(OFFER, IP.into(), &valid_lease_options(60))],
            _ => Vec::new(),
        },
        1,
        "did not confirm it",
    ),
    (
        "refused again and again",
        |a| match a.kind {
            DISCOVER => vec![a.build_reply(OFFER, IP.into(), &valid_lease_options(60))],
            REQUEST => vec![a.build_reply(NAK, [0; 4].into(), &encode_option(54, &[10, 9, 0, 1]))],
            _ => Vec::new(),
        },
        1,
        "no DHCP server gave `eth1` a usable address in ",
    ),
    (
        "another transaction",
        |a| {
            let mut replies = with(a, IP, &valid_lease_options(60));
            for reply in &mut replies {
                reply[4] ^= 0xff;
            }
            replies
        },
        1,
        "no DHCP server answered",
    ),
    (
        "another client's MAC",
        |a| {
            let mut replies = with(a, IP, &valid_lease_options(60));
            for reply in &mut replies {
                reply[33] ^= 0xff;
            }
            replies
        },
        1,
        "no DHCP server answered",
    ),
    (
        "no magic",
        |a| {
            let mut replies = with(a, IP, &valid_lease_options(60));
            for reply in &mut replies {
                reply[236] = 0;
            }
            replies
        },
        1,
        "no DHCP server answered",
    ),
    ("garbage", |_| vec![vec![0xff; 300], vec![1], vec![0; 1400]], 1, "no DHCP server answered"),
    (
        "cut off",
        |a| {
            let mut replies = with(a, IP, &valid_lease_options(60));
            for reply in &mut replies {
                reply.truncate(239);
            }
            replies
        },
        1,
        "no DHCP server answered",
    ),
    (
        "an ACK before it was asked",
        |a| vec![a.build_reply(ACK, IP.into(), &valid_lease_options(60))],
        1,
        "no DHCP server ",
    ),
    (
        "router elsewhere",
        |a| with(a, IP, &more(&encode_option(3, &[192, 0, 2, 1]))),
        0,
        "192.0.2.1",
    ),
    ("MTU 0", |a| with(a, IP, &more(&encode_option(26, &[0, 0]))), 0, "too small for IPv4"),
    ("MTU 60", |a| with(a, IP, &more(&encode_option(26, &[0, 60]))), 0, "too small for IPv4"),
    (
        "MTU 65535",
        |a| with(a, IP, &more(&encode_option(26, &[255; 2]))),
        0,
        "larger than the link's",
    ),
    ("140 routes", |a| with(a, IP, &thousands_of_routes()), 0, "are ignored"),
    (
        "routes to nowhere",
        |a| {
            let routes = [8, 127, 10, 9, 0, 1, 4, 224, 10, 9, 0, 1, 24, 10, 66, 0, 192, 0, 2, 1];
            with(a, IP, &more(&encode_option(121, &routes)))
        },
        0,
        "3 of its 3 routes are ignored",
    ),
    (
        "name servers that are none",
        |a| with(a, IP, &more(&encode_option(6, &[0, 0, 0, 0, 224, 0, 0, 1]))),
        0,
        "2 of its name servers are ignored",
    ),
    (
        "a domain with an escape",
        |a| with(a, IP, &more(&encode_option(15, b"\x1b[31mred"))),
        0,
        "the domain `\\u{1b}[31mred` is ignored",
    ),
];

/// Runs rows from `next` on a private LAN, and describes the failures.
fn wrong(next: &(dyn Fn() -> Option<&'static Row> + Sync)) -> String {
    let lan = DhcpLan::new();
    let before = lan.host.snapshot();
    let server = ScriptedDhcpServer::start(&lan.srv, |_| Vec::new());
    let mut wrong = String::new();
    while let Some((name, answer, status, says)) = next() {
        server.set_responder(*answer);
        // Only a failing row waits for the whole timeout.
        let limit = if *status == 0 { 30 } else { 4 };
        let run =
            lan.netpipe(format!("attach netns:blue br0 dhcp --dhcp-timeout {limit}").as_str());
        let clean = !run.err.contains(|c: char| c.is_control() && c != '\n');
        let right = run.code() == Some(*status) && run.err.contains(says) && clean;
        let mut changed = Vec::new();
        match status {
            0 => {
                let shown = lan.blue.sh("ip route | wc -l");
                assert!(shown.trim().parse::<usize>().unwrap() < 100, "{name}: {shown}");
                lan.netpipe("detach netns:blue").status(0);
            }
            _ => changed = before.difference(&lan.host.snapshot()),
        }
        if !right || !changed.is_empty() {
            wrong += &format!("\n{name}: {:?}, not {status} `{says}`\n", run.code());
            wrong += &format!("{}{}{}", run.out, run.err, changed.join("\n"));
        }
    }
    wrong
}

/// Most rows fail only at the timeout, so several run at once.
#[test]
fn malformed_replies_are_refused_or_ignored() {
    let rows = Mutex::new(ROWS.iter());
    let next = || rows.lock().unwrap().next();
    let wrong = thread::scope(|scope| {
        let workers = [(); 5].map(|()| scope.spawn(|| wrong(&next)));
        workers.map(|worker| worker.join().unwrap()).concat()
    });
    assert!(wrong.is_empty(), "{wrong}");
}
