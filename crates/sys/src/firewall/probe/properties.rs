//! What holds for every rule, as nf_tables sends it and as iptables lists it.

use std::net::IpAddr;

use super::flow::{Flow, Service};
use super::legacy_rule;
use super::nft_rule::{self, Element};
use super::walk::Met;
use crate::firewall::others::{self, Listed};
use crate::firewall::uapi::*;
use crate::firewall::{
    Bridge, Direction, Family, NatFlow, Subject, Subnet, Verdict, counted, expr, legacy,
};
use crate::netlink::attribute::{Attributes, Writer, octets};
use netpipe_fuzz::Draw;

const HANDLE: u16 = 3;

fn flow(draw: &mut Draw<'_>) -> Flow {
    let (is_v4, port) = (draw.flag(), draw.pick(&[53, 67, 80]));
    let (input, output) = (draw.text(2, "ab"), draw.text(2, "ab"));
    Flow {
        service: draw.pick(&[Service::Tcp(port), Service::Udp(port)]),
        ..Flow::routed(&input, draw.ip(is_v4), &output, draw.ip(is_v4))
    }
}

fn meet(rule: &[u8], flow: &Flow) -> Option<Met> {
    nft_rule::meet(rule, flow, false, &mut |_, _| Element::Unknown)
}

/// An expression with numbers, and with values of the type `nft_data`.
fn expression(list: &mut Writer, name: &str, numbers: &[(u16, u32)], values: &[(u16, &[u8])]) {
    list.nest(1, |element| {
        element.string(1, name);
        element.nest(2, |data| {
            for (kind, number) in numbers {
                data.be32(*kind, *number);
            }
            for (kind, value) in values {
                data.nest(*kind, |data| data.put(1, value));
            }
        });
    });
}

/// Adds a condition as iptables-nft writes it, and returns its words.
fn condition(list: &mut Writer, flow: &Flow, draw: &mut Draw<'_>) -> String {
    let payload = |list: &mut Writer, base, offset, length| {
        let numbers = [(1, 1), (2, base), (3, offset), (4, length)];
        expression(list, "payload", &numbers, &[]);
    };
    let (words, value): (String, Vec<u8>) = match draw.below(4) {
        0 => {
            let (option, key) = draw.pick(&[("-i", 6), ("-o", 7)]);
            let (sign, end) = draw.pick(&[("", "\0"), ("+", "")]);
            let name = draw.text(2, "ab");
            expression(list, "meta", &[(1, 1), (2, key)], &[]);
            (format!("{option} {name}{sign}"), (name + end).into())
        }
        1 => {
            let (way, near) = (draw.pick(&Direction::BOTH), draw.flag());
            let subnet = draw.subnet_of(if near { flow.source } else { flow.destination });
            let mask = octets(subnet.mask());
            payload(list, 1, way.end().offset(flow.family()), mask.len() as u32);
            let values = [(4, &mask[..]), (5, &[0; 16][..mask.len()])];
            expression(list, "bitwise", &[(1, 1), (2, 1)], &values);
            (format!("{} {subnet}", way.option()), octets(subnet.ip()))
        }
        2 => {
            let (name, number) = draw.pick(&[("tcp", 6), ("udp", 17)]);
            expression(list, "meta", &[(1, 1), (2, 16)], &[]);
            (format!("-p {name}"), vec![number])
        }
        _ => {
            let port: u16 = draw.pick(&[53, 67, 80]);
            let protocol = draw.pick(&["tcp", "udp"]);
            payload(list, 2, 2, 2);
            (
                format!("--dport {port} -m {protocol}"),
                port.to_be_bytes().into(),
            )
        }
    };
    let (sign, operation) = draw.pick(&[("", 0), ("! ", 1)]);
    expression(list, "cmp", &[(1, 1), (2, operation)], &[(3, &value)]);
    format!("{sign}{words} ")
}

/// One rule in both forms.
fn rule(flow: &Flow, draw: &mut Draw<'_>) -> (Vec<u8>, String) {
    let (mut rule, mut words) = (Writer::default(), String::new());
    rule.string(1, "filter");
    rule.string(2, "FORWARD");
    rule.put(HANDLE, &7u64.to_be_bytes());
    rule.nest(NFTA_RULE_EXPRESSIONS, |list| {
        words = draw.up_to(3, |draw| condition(list, flow, draw)).concat();
        let (target, code) = draw.pick(&[
            ("-j ACCEPT", libc::NF_ACCEPT),
            ("-j DROP", libc::NF_DROP),
            ("-j RETURN", libc::NFT_RETURN),
            ("-j other", libc::NFT_JUMP),
            ("-g other", libc::NFT_GOTO),
        ]);
        words += target;
        list.nest(1, |counter| {
            counter.string(1, "counter");
            counter.nest(2, |data| data.put(2, &9u64.to_be_bytes()));
        });
        list.nest(1, |element| {
            element.string(1, "immediate");
            element.nest(2, |data| {
                data.be32(1, 0);
                let mut verdict = Writer::default();
                verdict.be32(1, code.cast_unsigned());
                verdict.string(2, "other");
                data.nest(2, |value| value.put(2, &verdict.0));
            });
        });
    });
    (rule.0, words)
}

/// Both backends give a packet the same fate, and find the same rules in the way of netpipe's.
#[test]
fn both_forms_of_a_rule() {
    netpipe_fuzz::choices(500, &|draw| {
        let flow = flow(draw);
        let (rule, words) = rule(&flow, draw);
        assert_eq!(
            meet(&rule, &flow),
            legacy_rule::meet(&words, &flow),
            "{words}"
        );
        let counted = counted::read(2, Attributes(&rule)).map(|rule| rule.packets);
        assert_eq!(counted, words.ends_with("DROP").then_some(9));
        assert_eq!(expr::read(Attributes(&rule)), None);
        let listed = legacy::parse(flow.family(), &format!("-A FORWARD {words}")).listed;
        let other = others::read(Attributes(&rule));
        assert_eq!(other.is_some(), !listed.is_empty(), "{words}");
    });
}

/// A rule of netpipe's for a flow, in both forms.
fn own_rule(draw: &mut Draw<'_>) -> (Flow, Subject, Vec<u8>, String) {
    let mut flow = flow(draw);
    let name = format!("b{}0", draw.text(13, "br-.@+!#"));
    let (subject, condition) = match draw.pick(&[None, Some(Direction::From), Some(Direction::To)])
    {
        None => {
            flow = Flow::bridged(&name, flow.source, flow.destination);
            let bridge = Bridge::new(&name).unwrap();
            (Subject::Bridge(bridge), format!("-i {name} -o {name}"))
        }
        Some(way) => {
            let is_from = way == Direction::From;
            let end: IpAddr = if is_from {
                flow.source
            } else {
                flow.destination
            };
            let subnet = Subnet::new(draw.subnet_of(end)).unwrap();
            let condition = format!("{} {subnet}", way.option());
            match draw.pick(&[None, Some(("", "")), Some(("*", "+"))]) {
                None => (Subject::Route(subnet, way), condition),
                Some((star, plus)) => {
                    let link = if is_from { &flow.input } else { &flow.output };
                    let nat = NatFlow::checked(&format!("{link}{star}"), subnet.get(), way);
                    let condition = format!("{condition} {} {link}{plus}", way.link_option());
                    (Subject::Nat(nat.unwrap()), condition)
                }
            }
        }
    };
    let mut rule = Writer::default();
    rule.put(HANDLE, &7u64.to_be_bytes());
    expr::write(&mut rule, &subject);
    let mark = subject.mark();
    let words = format!("{condition} -m comment --comment \"{mark}\" -j ACCEPT");
    (flow, subject, rule.0, words)
}

#[test]
fn own_rules() {
    netpipe_fuzz::choices(300, &|draw| {
        let (flow, subject, rule, words) = own_rule(draw);
        for met in [meet(&rule, &flow), legacy_rule::meet(&words, &flow)] {
            let met = met.map(|met| (met.verdict, met.is_certain));
            assert_eq!(met, Some((Verdict::Accept, true)), "{words}");
        }
        let listed = legacy::parse(flow.family(), &format!("-A FORWARD {words}")).listed;
        assert!(others::is_in_position(&listed, &subject), "{words}");
        assert_eq!(expr::read(Attributes(&rule)), Some((7, subject)));
    });
}

/// Rules with the expressions and the matches of xtables that the generated ones lack.
fn rarer_rules() -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    let mut add = |write: &dyn Fn(&mut Writer)| {
        let mut rule = Writer::default();
        rule.nest(NFTA_RULE_EXPRESSIONS, write);
        all.push(rule.0);
    };
    for name in ["ct", "fib", "lookup", "target", "queue", "reject"] {
        add(&|list| {
            expression(list, name, &[(1, 1), (2, 0), (3, 2)], &[]);
            expression(list, "range", &[(1, 1), (2, 0)], &[(3, &[1]), (4, &[9])]);
        });
    }
    let matches = [("conntrack", 3), ("addrtype", 1), ("multiport", 1)];
    for (name, revision) in matches
        .into_iter()
        .chain([("tcp", 0), ("udp", 0), ("icmp", 0)])
    {
        add(&|list| {
            list.nest(1, |element| {
                element.string(1, "match");
                element.nest(2, |data| {
                    data.string(1, name);
                    data.be32(2, revision);
                    data.put(3, &[0; 164]);
                });
            });
        });
    }
    all
}

fn some_flows() -> [Flow; 2] {
    let (v4, v6) = ([10, 0, 0, 1].into(), [0xfd; 16].into());
    let ping = Flow::to_host(String::new(), "a", v6, v6, Service::Ping);
    [Flow::bridged("a", v4, v4), ping]
}

fn has(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

/// netpipe deletes what it takes for its own, so no rule may pass for that without the mark.
#[test]
fn damaged_rules() {
    let mut samples = rarer_rules();
    samples.extend(netpipe_fuzz::drawn(12, &|draw| rule(&flow(draw), draw).0));
    samples.extend(netpipe_fuzz::drawn(12, &|draw| own_rule(draw).2));
    let flows = some_flows();
    netpipe_fuzz::bytes(1500, &samples, &|rule| {
        if let Some((_, subject)) = expr::read(Attributes(rule)) {
            assert!(has(rule, &subject.mark()));
        }
        others::read(Attributes(rule));
        counted::read(2, Attributes(rule));
        for met in flows.iter().filter_map(|flow| meet(rule, flow)) {
            assert!(met.is_certain || met.has_condition);
        }
    });
}

#[test]
fn damaged_listings() {
    let samples = netpipe_fuzz::drawn(12, &|draw| {
        let (own, other) = (own_rule(draw).3, rule(&flow(draw), draw).1);
        let rare = "-m multiport --dports 1:9,53 --ctstate NEW --icmp-type 8/0 -j REJECT";
        let head = ":FORWARD DROP [0:0]\n-N DOCKER-USER";
        format!("{head}\n-A FORWARD {own}\n-A FORWARD {other}\n-A DOCKER-USER {rare}\n").into()
    });
    let flows = some_flows();
    netpipe_fuzz::bytes(500, &samples, &|listing| {
        let listing = String::from_utf8_lossy(listing);
        let listed = legacy::parse(Family::V4, &listing).listed;
        assert!(listed.len() <= listing.matches("-A ").count());
        for rule in listed {
            if let Listed::Own { subject, .. } = rule {
                let mark = subject.mark().replace('\\', "");
                assert!(listing.replace('\\', "").contains(&mark));
            }
        }
        for rule in listing
            .lines()
            .filter_map(|line| line.splitn(3, ' ').nth(2))
        {
            for met in flows
                .iter()
                .filter_map(|flow| legacy_rule::meet(rule, flow))
            {
                assert!(met.is_certain || met.has_condition);
            }
        }
    });
}
