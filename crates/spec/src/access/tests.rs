//! Tests of parsing, correcting, linting and intersecting access lists.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use super::*;
use crate::PortProtocol;
use netpipe_base::ErrorKind;
use netpipe_fuzz::{ValueGenerator, assert_error_printable};

/// Rows of `input | canonical form` for inbound lists.
const INBOUND_SAMPLES: &str = "\
443 from any, 8080 from lan host | 443 from any, 8080 from lan host
80/TCP  53/udp 8000-8099 FROM Api net:Shop | 80 53/udp 8000-8099 from api net:Shop
from proxy,proxy, | proxy
22 from 192.0.2.7/32 10.0.0.0/8 2001:DB8::/48 ::1 | 22 from 192.0.2.7 10.0.0.0/8 2001:db8::/48 ::1
watch, 80 from 2fa | 80 from 2fa, watch
none, watch | watch
None | none";

const OUTBOUND_SAMPLES: &str = "\
API.Stripe.com.:443, *.amazonaws.com:443 | api.stripe.com:443, *.amazonaws.com:443
internet lan:53/udp any:123/udp | internet, lan:53/udp, any:123/udp
192.0.2.0/24:8000-8099,[2001:db8::/32]:443,[::1] | 192.0.2.0/24:8000-8099, [2001:db8::/32]:443, ::1
watch | watch
none | none";

/// Rows of `invalid list | suggested correction` for inbound lists.
const INBOUND_MISTAKES: &str = "\
80, 443 from any | 80 443 from any
5432 form api | 5432 from api
5432 api | 5432 from api
api:5432 | 5432 from api
8080:80 from lan | 80 from lan
udp/53 from all | 53/udp from any
22 from lan 443 from any | 22 from lan, 443 from any
api:80 db:81 | 80 from api, 81 from db
api 5432 | 5432 from api
443 from interent | 443 from internet
22 from 192.168.1.7/24 | 22 from 192.168.1.0/24
80 from api watch | 80 from api, watch
80 from api; 81 from localhost | 80 from api, 81 from host
\"80 from api\" | 80 from api";

const OUTBOUND_MISTAKES: &str = "\
https://api.stripe.com/v1/charges | api.stripe.com:443
api.stripe.com:80,443 | api.stripe.com:80, api.stripe.com:443
443 to api.stripe.com, 25 to mail.example | api.stripe.com:443, mail.example:25
to api.stripe.com 443 | api.stripe.com:443
api.stripe.com :443 | api.stripe.com:443
.amazonaws.com *github.com | *.amazonaws.com, *.github.com
interent | internet
* | any
10.1.2.3/8:53 | 10.0.0.0/8:53";

fn split_table_rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.lines().map(|row| row.split_once(" | ").unwrap())
}

fn parse_error_hints<T: FromStr<Err = Error> + Debug>(text: &str) -> String {
    text.parse::<T>().unwrap_err().hints().join("\n")
}

#[test]
fn lists_are_printed_in_one_spelling() {
    for (written, printed) in split_table_rows(INBOUND_SAMPLES) {
        assert_eq!(written.parse::<InboundList>().unwrap().to_string(), printed);
    }
    for (written, printed) in split_table_rows(OUTBOUND_SAMPLES) {
        assert_eq!(written.parse::<OutboundList>().unwrap().to_string(), printed);
    }

    let lines: InboundList = "80 from a\r\n81 from b\n".parse().unwrap();
    assert_eq!(lines.to_string(), "80 from a, 81 from b");
}

#[test]
fn a_mistake_is_answered_with_the_corrected_list() {
    for (written, intended) in split_table_rows(INBOUND_MISTAKES) {
        let hints = parse_error_hints::<InboundList>(written);
        assert!(hints.contains(&format!("mean `{intended}`?")), "{hints}");
    }
    for (written, intended) in split_table_rows(OUTBOUND_MISTAKES) {
        let hints = parse_error_hints::<OutboundList>(written);
        assert!(hints.contains(&format!("mean `{intended}`?")), "{hints}");
    }

    // Where no correction is possible, the hint points to the right feature.
    for tenant_destination in ["db", "db:5432", "net:shop", "host.docker.internal:11434"] {
        assert!(
            parse_error_hints::<OutboundList>(tenant_destination).contains("`in`"),
            "{tenant_destination}"
        );
    }
    for negated in ["no internet", "internet except lan", "none internet"] {
        assert!(parse_error_hints::<OutboundList>(negated).contains("`none`"), "{negated}");
    }

    for range in ["192.0.2.4-192.0.2.9", "192.0.2.4-9:443"] {
        assert!(parse_error_hints::<OutboundList>(range).contains("subnet"), "{range}");
        assert!(OutboundList::parse_lenient(range).is_ok());
    }
    assert!("192.0.2.4-web.example".parse::<OutboundList>().is_ok());

    for bad in ["", " , ", "0 from a", "9-8 from a", "80/sctp from a", "80 from", "10.0.0.300"] {
        assert!(bad.parse::<InboundList>().is_err(), "{bad}");
    }
    for bad in ["", "a.*.com", "a.com:", "a.com:70000", "[a.com]:1", "::ffff:1.2.3.4"] {
        assert!(bad.parse::<OutboundList>().is_err(), "{bad}");
    }
}

#[test]
fn a_list_past_the_limits_is_refused() {
    let numbered_list =
        |count, entry: fn(usize) -> String| Vec::from_iter((1..=count).map(entry)).join(",");
    let two_clients = |index| format!("{index} from a b");
    assert!(numbered_list(32, two_clients).parse::<InboundList>().is_ok());
    assert!(numbered_list(33, two_clients).parse::<InboundList>().is_err());

    let name = |index| format!("n{index}.example");
    assert!(numbered_list(64, name).parse::<OutboundList>().is_ok());
    assert!(numbered_list(65, name).parse::<OutboundList>().is_err());

    // This input is within the limit, but its printed form is not, because printing adds a space
    // after each comma.
    let long = numbered_list(64, |index| format!("n{index:058}.com"));
    assert!(long.len() <= MAX_LIST_BYTES && long.parse::<OutboundList>().is_err());
}

#[test]
fn a_wildcard_covers_only_names_below_its_domain() {
    let list: OutboundList = "example.com *.example.com".parse().unwrap();
    let covers = |name| {
        let entry_covers = |entry: &OutboundEntry| matches!(&entry.to, OutboundDestination::Domain(pattern) if pattern.matches_name(name));
        Vec::from_iter(list.entries.iter().map(entry_covers))
    };

    assert_eq!(covers("example.com"), [true, false]);
    assert_eq!(covers("a.b.example.com"), [false, true]);
    for other in ["badexample.com", "example.com.evil", ".example.com", "com"] {
        assert_eq!(covers(other), [false, false], "{other}");
    }
}

/// Asserts that `text` either parses to a list that round-trips, or fails with a short error whose
/// suggested correction is a valid list.
fn assert_round_trip_or_error<E: AccessEntryGrammar + Debug>(text: &str)
where
    AccessList<E>: FromStr<Err = Error> + Display,
{
    match text.parse::<AccessList<E>>() {
        Ok(list) => {
            assert!(list.entries.iter().map(E::rule_count).sum::<usize>() <= MAX_ENTRIES);
            netpipe_fuzz::assert_printable(&list.to_string());
            assert_eq!(list.to_string().parse::<AccessList<E>>().unwrap(), list);
        }
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Usage);
            assert_error_printable(&error);
            assert!(error.to_string().len() + error.hints().concat().len() < 2048);
            let last = error.hints().last().unwrap();
            if let Some(intended) = last.strip_prefix("did you mean `") {
                intended.strip_suffix("`?").unwrap().parse::<AccessList<E>>().unwrap();
            }
        }
    }
}

#[test]
fn any_text_is_a_list_or_a_plain_error() {
    let tables = [INBOUND_SAMPLES, OUTBOUND_SAMPLES, INBOUND_MISTAKES, OUTBOUND_MISTAKES];
    let samples =
        Vec::from_iter(tables.into_iter().flat_map(split_table_rows).map(|(text, _)| text));
    netpipe_fuzz::fuzz_text(4000, &samples, &|text| {
        assert_round_trip_or_error::<InboundEntry>(text);
        assert_round_trip_or_error::<OutboundEntry>(text);
    });
}

fn arbitrary_port_range(generator: &mut ValueGenerator<'_>) -> PortRange {
    let [a, b] = [(); 2].map(|()| u16::from_le_bytes(generator.gen_byte_array()).max(1));
    PortRange {
        first: a.min(b),
        last: if generator.gen_bool() { a.max(b) } else { a.min(b) },
        protocol: generator.pick_one(&PortProtocol::ALL),
    }
}

fn arbitrary_subnet(generator: &mut ValueGenerator<'_>) -> IpNetwork {
    let is_ipv4 = generator.gen_bool();
    let ip = generator.gen_ip(is_ipv4).to_canonical();
    generator.gen_subnet_around(ip)
}

fn arbitrary_name(generator: &mut ValueGenerator<'_>) -> String {
    format!("x{}", generator.gen_string(20, "abc019_-"))
}

fn arbitrary_source(generator: &mut ValueGenerator<'_>) -> InboundSource {
    match generator.gen_below(7) {
        0 => InboundSource::Subnet(arbitrary_subnet(generator)),
        1 => InboundSource::Network(arbitrary_name(generator).parse().unwrap()),
        2 => InboundSource::Name(arbitrary_name(generator).parse().unwrap()),
        3 => InboundSource::Any,
        4 => InboundSource::Lan,
        5 => InboundSource::Internet,
        _ => InboundSource::Host,
    }
}

fn arbitrary_destination(generator: &mut ValueGenerator<'_>) -> OutboundDestination {
    match generator.gen_below(5) {
        0 => OutboundDestination::Subnet(arbitrary_subnet(generator)),
        1 => {
            let is_wildcard = generator.gen_bool();
            let name = format!("{}.com", arbitrary_name(generator));
            OutboundDestination::Domain(DomainPattern {
                name: name.parse().unwrap(),
                is_wildcard,
                excludes_lan: is_wildcard,
            })
        }
        2 => OutboundDestination::Any,
        3 => OutboundDestination::Lan,
        _ => OutboundDestination::Internet,
    }
}

#[test]
fn each_entry_is_read_back_from_its_print() {
    netpipe_fuzz::fuzz_generated(1000, &|generator| {
        let ports = generator.gen_vec(4, arbitrary_port_range);
        let mut from = vec![arbitrary_source(generator)];
        from.extend(generator.gen_vec(4, arbitrary_source));
        let watch = generator.gen_bool();
        let list =
            InboundList { watch, ..InboundList::from_entries(vec![InboundEntry { ports, from }]) };
        assert_eq!(list.to_string().parse::<InboundList>().unwrap(), list);

        let to = arbitrary_destination(generator);
        let ports = generator.gen_option(arbitrary_port_range);
        let list =
            OutboundList { watch, ..OutboundList::from_entries(vec![OutboundEntry { to, ports }]) };
        assert_eq!(list.to_string().parse::<OutboundList>().unwrap(), list);
    });
}

#[test]
fn a_list_that_excludes_a_client_is_refused_unless_it_is_in_use() {
    for text in [
        "80 from api not guest",
        "net:shop EXCEPT guest",
        "no internet",
        "any, but db",
        "block 203.0.113.7",
        "22 from api block internet",
        "5432 from block api",
        "80 from drop net:shop",
    ] {
        assert!(text.parse::<InboundList>().is_err(), "{text}");
        let stored: InboundList = serde_json::from_value(text.into()).unwrap();
        assert!(stored.lint_warnings()[0].contains("excludes nobody"), "{text}");
    }

    for (text, expected_warning) in [
        ("80 from api and web", "`and` is not a keyword"),
        ("false", "`false` is not a keyword"),
        ("22 from 10.0.0.1-10.0.0.9", "write a subnet"),
        ("worker, 5432 from api block", ""),
    ] {
        let warnings = text.parse::<InboundList>().unwrap().lint_warnings().concat();
        assert!(
            warnings.contains(expected_warning)
                && warnings.is_empty() == expected_warning.is_empty(),
            "{text}: {warnings}"
        );
    }
}

#[test]
fn an_ambiguous_list_is_refused_and_a_stored_one_allows_less() {
    for (text, narrow, wide) in [
        ("5432 from api, backup", "5432 from api backup", "backup, 5432 from api"),
        ("80 from a\nb, c, watch", "80 from a b c, watch", "b, c, 80 from a, watch"),
        (
            "a, 80 from b, lan, 81 from c",
            "a, 80 from b lan, 81 from c",
            "a, lan, 80 from b, 81 from c",
        ),
    ] {
        let hints = parse_error_hints::<InboundList>(text);
        for spelling in [narrow, wide] {
            assert!(hints.contains(&format!("`{spelling}`")), "{hints}");
            assert!(spelling.parse::<InboundList>().is_ok(), "{spelling}");
        }

        let of_network: InboundList = serde_json::from_value(text.into()).unwrap();
        let of_attachment = record_serde::deserialize(serde_json::Value::from(text)).unwrap();
        assert_eq!(of_network.to_string(), narrow);
        assert_eq!(of_attachment, Some(of_network));
    }

    // With the ports of the entry before it, `b` would exceed the size limit.
    let ports = Vec::from_iter((1..=40).map(|port: u16| port.to_string())).join(" ");
    let stored = InboundList::parse_lenient(&format!("{ports} from a, b")).unwrap();
    assert_eq!(stored.to_string(), format!("{ports} from a"));
}

#[test]
fn a_public_subnet_of_the_host_has_to_be_listed() {
    let neighbour = OutboundPeer {
        address: "198.51.100.77".parse().ok(),
        names: vec!["nas.corp.example".parse().unwrap()],
        is_nearby: true,
    };
    let allows = |text: &str| {
        let list: OutboundList = text.parse().unwrap();
        list.entries_for_destination(&neighbour).count() > 0
    };

    assert!(!allows("lan, internet, *.corp.example"));
    assert!(allows("198.51.100.0/24") && allows("nas.corp.example"));
    assert!(allows(&neighbour.covering_keyword_or_address().to_string()));
}

#[test]
fn an_images_list_allows_a_destination_only_if_both_lists_do() {
    const WORDS: [&str; 9] = [
        "any",
        "lan",
        "internet",
        "192.168.0.0/16",
        "*.example",
        "*.corp.example",
        "nas.corp.example",
        "nas.corp.example.",
        "corp.example",
    ];
    netpipe_fuzz::fuzz_generated(2000, &|generator| {
        let [network, mut image] = [(); 2].map(|()| {
            let entries = [(); 2].map(|()| {
                let port = generator.pick_one(&["", ":80", ":80-81"]);
                format!("{}{port}", generator.pick_one(&WORDS))
            });
            entries.join(", ").parse::<OutboundList>().unwrap()
        });
        image.only_narrows = true;
        let effective =
            AccessList::override_or_intersect_access_lists(Some(&image), Some(&network));
        let stored = record_serde::serialize(&effective, serde_json::value::Serializer).unwrap();
        assert_eq!(record_serde::deserialize(stored).unwrap(), effective);

        let name = generator.pick_one(&["nas.corp.example", "corp.example"]);
        let address = generator.pick_one(&["192.168.0.9", "203.0.113.9"]);
        let peer = matching::tests::sample_destination(address, name);
        let traffic = matching::tests::tcp_traffic(generator.pick_one(&[80, 81, 82]));
        let allows = |list: &OutboundList| list.find_allowing_entry(&peer, traffic).is_some();
        assert!(
            !allows(&effective.unwrap()) || allows(&network) && allows(&image),
            "`{image}` widens `{network}` for {peer:?}"
        );
    });
}

fn suggested_correction<E: AccessEntryGrammar + Debug>(text: &str) -> Option<AccessList<E>> {
    let error = text.parse::<AccessList<E>>().err()?;
    let intended = error.hints().last()?.strip_prefix("did you mean `")?;
    intended.strip_suffix("`?")?.parse().ok()
}

/// Returns whether each entry of `list` is wholly covered by a single entry of `intended`.
fn is_subset_of<E: AccessEntryGrammar>(list: &[E], intended: &[E]) -> bool {
    let is_covered = |entry: &E| {
        intended.iter().any(|intended_entry| entry.intersection(intended_entry).contains(entry))
    };
    list.iter().all(is_covered)
}

/// Builds lists from templates, where `P` is a port and `C` a client. A template marked `true`
/// intends to allow that client on that port. A template marked `false` names other traffic or
/// excludes a client, and so intends to allow nothing.
#[test]
fn no_suggestion_for_in_allows_more_than_was_meant() {
    const ENTRY_TEMPLATES: [(&str, bool); 19] = [
        ("P from C", true),
        ("P form C", true),
        ("P C", true),
        ("C:P", true),
        ("tcp/P from C", true),
        ("8080:P from C", true),
        ("\"P from C\"", true),
        ("C P", true),
        ("C on port P", true),
        ("allow P from C", true),
        ("P from", false),
        ("icmp from C", false),
        ("http from C", false),
        ("deny C", false),
        ("deny P from C", false),
        ("block C", false),
        ("not C", false),
        ("P from nobody", false),
        ("P from !C", false),
    ];

    let suggestion_count = std::sync::atomic::AtomicUsize::new(0);
    netpipe_fuzz::fuzz_generated(20_000, &|generator| {
        let mut text = String::new();
        let mut intended = Vec::new();
        for _ in 0..=generator.gen_below(3) {
            let (template, allows) = generator.pick_one(&ENTRY_TEMPLATES);
            let port = generator.pick_one(&["22", "443", "5432"]);
            let (typed, client) = generator.pick_one(&[
                ("api", "api"),
                ("lan", "lan"),
                ("any", "any"),
                ("all", "any"),
            ]);

            // Without a separator, only two complete `PORT from CLIENT` entries can be told apart.
            let may_omit_separator = template == ENTRY_TEMPLATES[0].0
                && text
                    .split([',', ';', '\n'])
                    .next_back()
                    .is_some_and(|entry| entry.contains("2 from a"));
            let separator =
                generator.pick_one(&[", ", "; ", "\n", if may_omit_separator { " " } else { "," }]);
            text += &format!("{separator}{}", template.replace('P', port).replace('C', typed));

            let entry: InboundList = format!("{port} from {client}").parse().unwrap();
            if allows {
                intended.extend(entry.entries);
            }
        }

        // Compare client by client, because an intended entry has only one client.
        if let Some(list) = suggested_correction::<InboundEntry>(&text) {
            suggestion_count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let single_client_entries = list.entries.iter().flat_map(|entry| {
                entry.from.iter().map(|source| InboundEntry {
                    ports: entry.ports.clone(),
                    from: vec![source.clone()],
                })
            });
            assert!(
                !list.watch && is_subset_of(&Vec::from_iter(single_client_entries), &intended),
                "`{text}` gets `{list}`"
            );
        }
    });
    assert!(suggestion_count.into_inner() > 100);
}

/// Builds lists from templates, where `P` is a port, and `D` and `E` are destinations. A template
/// marked `true` intends to allow that port, and one marked `false` intends to allow nothing.
#[test]
fn no_suggestion_for_out_allows_more_than_was_meant() {
    const ENTRY_TEMPLATES: [(&str, bool); 13] = [
        ("D:P", true),
        ("D :P", true),
        ("D: P", true),
        ("D P", true),
        ("D port P", true),
        ("P to D", true),
        ("P to D E", true),
        ("D E P", true),
        ("tcp://D:P", true),
        ("https://D:P/path", true),
        ("deny D", false),
        ("not D:P", false),
        ("!D", false),
    ];

    netpipe_fuzz::fuzz_generated(20_000, &|generator| {
        let mut text = Vec::new();
        let mut intended = Vec::new();
        for _ in 0..=generator.gen_below(3) {
            let (template, allows) = generator.pick_one(&ENTRY_TEMPLATES);
            let port = generator.pick_one(&["22", "443"]);
            let (typed, to) = generator.pick_one(&[
                ("a.example", "a.example"),
                ("lan", "lan"),
                ("all", "any"),
                (".b.example", "*.b.example"),
            ]);
            text.push(template.replace('P', port).replace('D', typed).replace('E', "e.example"));

            let entries: OutboundList = format!("{to}:{port}, e.example:{port}").parse().unwrap();
            if allows {
                intended.extend(entries.entries);
            }
        }

        let text = text.join(", ");
        if let Some(list) = suggested_correction::<OutboundEntry>(&text) {
            assert!(is_subset_of(&list.entries, &intended), "`{text}` gets `{list}`");
        }
    });
}

#[test]
fn a_list_of_an_image_allows_only_what_the_replaced_one_allows_too() {
    fn narrowed_list_text<E: AccessEntryGrammar>(image_list: &str, replaced: &str) -> String {
        let image_list = AccessList::<E> { only_narrows: true, ..image_list.parse().unwrap() };
        AccessList::override_or_intersect_access_lists(
            Some(&image_list),
            replaced.parse().ok().as_ref(),
        )
        .unwrap()
        .to_string()
    }

    for (image_list, replaced, expected) in [
        ("none", "", "none"),
        ("any", "80 from proxy", "80 from proxy"),
        ("watch", "none", "none"),
        ("80 from api", "watch", "80 from api"),
        ("80 from api", "proxy", "none"),
        (
            "1-90 from api 10.0.0.0/8",
            "80-99 53/udp from api 10.1.0.0/16",
            "80-90 from api 10.1.0.0/16",
        ),
        ("81 from any", "80 from any", "none"),
        ("any", "b, 80 from a", "b, 80 from a"),
        ("a, b", "b, 80 from a", "b, 80 from a"),
    ] {
        assert_eq!(narrowed_list_text::<InboundEntry>(image_list, replaced), expected);
    }

    for (image_list, replaced, expected) in [
        ("any", "internet", "internet"),
        ("*.a.example, nas.example", "internet:443", "*.a.example:443, nas.example:443"),
        ("x.a.example:80, a.example", "*.a.example", "x.a.example:80"),
    ] {
        assert_eq!(narrowed_list_text::<OutboundEntry>(image_list, replaced), expected);
    }
}

#[test]
fn containers_that_start_together_get_no_client_and_lose_no_destination() {
    let lists = |inbound: &str, outbound: &str| AccessLists {
        inbound: inbound.parse().ok(),
        outbound: outbound.parse().ok(),
    };
    let provisional_text = |candidates: &[AccessLists]| {
        let AccessLists { inbound, outbound } =
            AccessLists::provisional_lists_for_starting_container(candidates);
        [inbound.map(|list| list.to_string()), outbound.map(|list| list.to_string())]
            .map(Option::unwrap_or_default)
            .join(" | ")
    };

    let db = lists("5432 from api", "none");
    let api = lists("80 from proxy", "a.example:443");
    assert_eq!(provisional_text(std::slice::from_ref(&db)), "5432 from api | none");
    assert_eq!(provisional_text(&[db.clone(), api]), "none | any:443, any:53/udp");
    assert_eq!(provisional_text(&[db, lists("", "")]), "5432 from api | ");
    assert_eq!(provisional_text(&[]), " | ");
}
