//! The table of decisions, with requests and records written as command lines.

use super::decision::{
    AttachAction, AttachDecisionInputs, AttachmentChangeMode, decide_how_to_change_attachment,
};
use super::guards::map_requested_guards_to_requester;
use super::named_options::keep_unnamed_options;
use super::select::select_attachment;
use super::tests::{draft_record, parse_request};
use netpipe_spec::guard::GuardSetter;
use netpipe_spec::option_samples;

/// The columns are who has created the attachment and with what, who asks in which mode and for
/// what, and the action with its reasons, or else the refusal. `A` stands for `br0 10.0.0.5/24`, and
/// a `!` before the mode for a missing link, a `?` for drift.
const DECISIONS: &str = "\
user A | user Set A | Keep
user A | user ?Set A | Repair: it is down
user A | user ?Exact A --mtu=1400 | ChangeInPlace: its MTU is 1500, not 1400; it is down
user A | user !Exact A --mtu=1400 | Recreate: its MTU is 1500, not 1400
user A | user Set br1 10.1.0.5/24 | Create
user A | user Set br0 10.0.0.6/24 --mtu=1400 | Create
user br0 none --vlan=10 | user Set br0 none --vlan=20 | Create
user A | user Set br0 10.0.0.6/24 -i eth1 | Extend: it has no address 10.0.0.6/24
user A | user Set br0 dhcp -i eth1 | Extend: it does not request dhcp
user A | user Exact A dhcp | Extend: it does not request dhcp
user A | user Set br0 10.0.0.5/16 | ChangeInPlace: it has 10.0.0.5 as /24, not /16
user A | user Exact br0 10.0.0.6/24 | ChangeInPlace: it has the address 10.0.0.5/24; it has no address 10.0.0.6/24
user A --mac=U:web | user Set A --mtu=1400 | ChangeInPlace: its MTU is 1500, not 1400
user A --vlan=10 | user Set A --vlan=20 | Recreate: its VLAN is 10, not 20
user A --vlan=10 | user Exact A | Recreate: it is in VLAN 10
user A --trunk=10,20 | user Set A --trunk=10 | Recreate: its VLAN is trunk:10,20, not trunk:10
user A -p 80:80 -p 81:81 | user Set A | Keep
user A -p 80:80 -p 81:81 | user Set A -p 80:80 | ChangeInPlace: it publishes 81:81/tcp
user A -p 80:80 -p 81:81 | user Extend A -p 80:80 | Keep
user A --route=10.7.0.0/24 | file Move A --mtu=1400 | ChangeInPlace: its MTU is 1500, not 1400
user A --route=10.7.0.0/24 | file Prune A | ChangeInPlace: it has the route 10.7.0.0/24
user br0 10.0.0.5/32@10.0.0.1 --route=10.7.0.0/24 | user Set br0 10.0.0.5/32@10.0.0.1 | Keep
user A --no-register | user Set A --no-announce | ChangeInPlace: it announces its addresses
user A | user Extend A -i eth1 --mtu=1400 | `eth1` is already attached, and its MTU is 1500, not 1400
user A | user Set br1 10.0.0.5/24 -i eth1 | `eth1` is already attached, and its link is br0, not br1
user A --vlan=10 | user Set br0 10.2.0.5/24 --vlan=20 -i eth1 | `eth1` is already attached, and its VLAN is 10, not 20
user A | file Move br1 10.0.0.5/24 -i eth1 | Recreate: its link is br0, not br1
user A --port-security | user Set A --trunk=10,20 | port security cannot be enforced on a trunk
user A --in=none | user Set A --mac=02:00:00:00:00:01 | Recreate: its MAC is *
user A --in=none | user Set A --no-in | Extend: it has the list `in`: none
user A --in=none | user Exact A | --exact would remove the access list `in` of `eth1`
file A --out=none --port-security | user Exact A | --exact would remove the access list `out` and the port security of `eth1`
user A --in=none | user Exact A --in=none | Keep
user A --in=none | user Exact A --no-in | ChangeInPlace: it has the list `in`: none
user A --in=any | user Exact A | ChangeInPlace: it has the list `in`: any
user A --port-security | user Exact A --no-port-security | ChangeInPlace: it has port security
user A --in=none --port-security | file Prune A | Keep
user A --in=none --port-security | file Exact br1 10.0.0.5/24 | Recreate: its link is br0, not br1
file A --in=none --port-security | file Move A | Keep
file A --in=none --port-security | file Prune A | ChangeInPlace: it has port security; it has the list `in`: none
file A --in=none | other Prune A | Keep";

/// Splits the first word, which says who acts, off a column.
fn split_setter(column: &str) -> (GuardSetter, &str) {
    match column.split_once(' ').unwrap() {
        ("user", rest) => (GuardSetter::Command, rest),
        (name, rest) => (GuardSetter::Topology(name.parse().unwrap()), rest),
    }
}

fn describe_decision(created: &str, requested: &str) -> String {
    let expand = |line: &str| line.replacen('A', "br0 10.0.0.5/24", 1);
    let (creator, line) = split_setter(created);
    let mut record = draft_record(&expand(line)).unwrap().to_active();
    record.guard_setters =
        map_requested_guards_to_requester(&parse_request(&expand(line)), &creator);

    let (requester, rest) = split_setter(requested);
    let (mode, line) = rest.split_once(' ').unwrap();
    let request = parse_request(&expand(line));
    let facts = AttachDecisionInputs {
        requester,
        is_link_missing: mode.starts_with('!'),
        drift: Vec::from_iter(mode.starts_with('?').then(|| "it is down".to_owned())),
        ..AttachDecisionInputs::default()
    };
    let mode = match mode.trim_start_matches(['!', '?']) {
        "Extend" => AttachmentChangeMode::Extend,
        "Set" => AttachmentChangeMode::Set,
        "Move" => AttachmentChangeMode::Move,
        "Prune" => AttachmentChangeMode::Prune,
        _ => AttachmentChangeMode::Exact,
    };

    let records = [record];
    let Some(record) = select_attachment(&request, &records, mode).unwrap() else {
        return "Create".to_owned();
    };
    match decide_how_to_change_attachment(&request, record, &facts, mode) {
        Ok(decision) if decision.reasons.is_empty() => format!("{:?}", decision.action),
        Ok(decision) => format!("{:?}: {}", decision.action, decision.reasons.join("; ")),
        Err(error) => error.to_string(),
    }
}

#[test]
fn each_request_gets_its_action_and_reasons() {
    let mut failures = Vec::new();
    for row in DECISIONS.lines() {
        let [created, requested, expected] = Vec::from_iter(row.split(" | "))[..] else {
            panic!("{row}");
        };
        let found = describe_decision(created, requested);
        let prefix = expected.strip_suffix('*');
        if !prefix.map_or(found == expected, |prefix| found.starts_with(prefix)) {
            failures.push(format!("{row}\n  but: {found}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_unnamed_option_stays() {
    // The decision adds these itself, and the table covers them.
    let is_guard_or_service = |option: &str| {
        let names = ["--in=", "--out=", "port-security", "--service"];
        names.iter().any(|name| option.contains(name))
    };

    for [without, option, ..] in option_samples::sample_rows() {
        let record = draft_record(&format!("{without} {option}")).unwrap();
        let record = record.to_active();
        let option_name = option.split('=').next().unwrap();
        if is_guard_or_service(option) || without.contains(option_name) {
            continue;
        }

        let facts = AttachDecisionInputs::default();
        let desired = keep_unnamed_options(&parse_request(without), &record, &facts);
        let decision =
            decide_how_to_change_attachment(&desired, &record, &facts, AttachmentChangeMode::Exact)
                .unwrap();
        let outcome = (decision.action, decision.reasons);
        assert_eq!(outcome, (AttachAction::Keep, Vec::new()), "{option}");
    }
}
