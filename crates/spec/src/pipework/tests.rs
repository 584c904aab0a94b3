//! Tests of the translation of pipework command lines into attach requests.

use super::{
    ExistingLinkKind, HostLinkArg, ParsedCommandLine, PipeworkAction, PipeworkAttachArgs,
    TranslatedAttachRequest, parse_command_line,
};
use crate::IfName;
use netpipe_base::Result;

fn split_and_parse(line: &str) -> Result<ParsedCommandLine> {
    parse_command_line(line.split(' ').map(Into::into).collect())
}

fn parse_attach_args(line: &str) -> PipeworkAttachArgs {
    let PipeworkAction::Attach(attach_args) = split_and_parse(line).unwrap().action else {
        panic!("{line} plugs nothing in");
    };
    *attach_args
}

/// Translates a command line, for a host on which the named link is of `existing_kind` and no other
/// link exists.
fn line_to_attach_request(
    line: &str,
    existing_kind: ExistingLinkKind,
) -> Result<TranslatedAttachRequest> {
    let attach_args = parse_attach_args(line);
    let name: IfName = match &attach_args.link {
        HostLinkArg::Name(name) => name.clone(),
        HostLinkArg::Nic(_) => "eth7".parse().unwrap(),
    };
    attach_args.into_attach_request(&name, |queried_name| {
        Ok(if *queried_name == name { existing_kind } else { ExistingLinkKind::Missing })
    })
}

fn text_or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

fn comma_joined(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(",")
}

fn format_request(translation: &TranslatedAttachRequest) -> String {
    let request = &translation.request;
    [
        request.target.to_string(),
        request.link.to_string(),
        text_or_dash(request.ifname.as_ref()),
        text_or_dash(request.host_ifname.as_ref()),
        comma_joined(&request.addresses),
        comma_joined(&request.gateways),
        comma_joined(request.routes.iter().map(|route| route.destination)),
        text_or_dash(request.mac.as_ref().map(|mac| mac.0)),
        text_or_dash(request.port_vlan()),
    ]
    .join(" ")
}

use ExistingLinkKind::{Bridge, Infiniband, Missing, Nic, Ovs};

/// Test cases grouped by the kind of the existing host link. Each line is
/// `COMMAND LINE => EXPECTED REQUEST`.
const COMMAND_LINE_CASES: &[(ExistingLinkKind, &str)] = &[
    (
        Missing,
        "br1 web 10.0.0.1/24 => web br1 eth1 - 10.0.0.1/24   - -
         dummy web 10.0.0.1/24 => web dummy:dummy eth1 - 10.0.0.1/24   - -
         dummy3 web 10.0.0.1/24 => web dummy:dummy3 eth1 - 10.0.0.1/24   - -
         ovs0 web dhcp @10 => web ovs0 eth1 - dhcp   - 10
         br1 web dhclient:-6 => web br1 eth1 - dhcp6   - -
         br1 netns:blue 10.0.0.1/24 => netns:blue br1 eth1 - 10.0.0.1/24   - -",
    ),
    (
        Bridge,
        "br1 -i eth2 -l app1 web 10.0.0.1/24 => web br1 eth2 app1 10.0.0.1/24   - -
         br1 -a 4 web 10.0.0.1/24 => web br1 eth1 - 10.0.0.1/24   - -
         br1 -a inet6 web fd00::5/64@fd00::1 => web br1 eth1 - fd00::5/64 fd00::1  - -
         br1 web fd00::5/64@fe80::1 => web br1 eth1 - fd00::5/64 fe80::1  - -
         br1 web 10.0.0.5/255.255.0.0 => web br1 eth1 - 10.0.0.5/16   - -
         br1 web 10.0.0.5/24@10.9.0.1 => web br1 eth1 - 10.0.0.5/24 10.9.0.1 10.9.0.1/32 - -
         br1 web 0/0 => web br1 eth1 - none   - -
         br1 web 0/0@10.9.0.1 => web br1 eth1 - none 10.9.0.1 10.9.0.1/32 - -",
    ),
    (
        Ovs,
        "br1 -l app1 -i eth2 web 10.0.0.1/24 => web br1 eth2 app1 10.0.0.1/24   - -",
    ),
    (
        Nic,
        "eth0 web 10.0.0.1/24 => web eth0 eth1 - 10.0.0.1/24   - -
         eth0 web 10.0.0.1/24 U:myhost.foo.com@10 => web eth0 eth1 - 10.0.0.1/24   02:72:6c:cd:9b:8d 10
         eth0 web 10.0.0.1/24 26:2e:71:98:60:8f@10@x => web eth0 eth1 - 10.0.0.1/24   26:2e:71:98:60:8f 10
         --direct-phys eth0 web 0/0 => web phys:eth0 eth1 - none   - -
         --direct-phys mac:26:2e:71:98:60:8f -i c0 web 0/0 => web phys:eth7 c0 - none   - -
         --direct-phys eth0 web 0/0 @10 => web eth0 eth1 - none   - 10
         dummy3 web 10.0.0.1/24 => web dummy3 eth1 - 10.0.0.1/24   - -",
    ),
    (
        Infiniband,
        "ib0 web 10.0.0.1/24 @8001 => web ib0 ib0 - 10.0.0.1/24   - -
         ib0 -i eth5 web 10.0.0.1/24 => web ib0 eth5 - 10.0.0.1/24   - -",
    ),
];

#[test]
fn every_form_has_its_meaning() {
    for (existing_kind, lines) in COMMAND_LINE_CASES {
        for case in lines.lines() {
            let (line, expected) = case.trim().split_once(" => ").unwrap();
            let translation = line_to_attach_request(line, *existing_kind).unwrap();
            assert_eq!(format_request(&translation), expected, "{line}");
            assert!(translation.warnings.is_empty(), "{line}: {:?}", translation.warnings);
        }
    }

    let partition = line_to_attach_request("ib0 web 0/0 @8001", Infiniband).unwrap();
    assert_eq!(partition.request.pkey.unwrap().number(), 0x8001);
    assert!(line_to_attach_request("br1 web 0/0", Bridge).unwrap().request.pid_names);
    assert!(!line_to_attach_request("br1 -l x web 0/0", Bridge).unwrap().request.pid_names);
}

#[test]
fn waiting_and_programs_have_words_of_their_own() {
    for (line, ifname) in [("--wait", "eth1"), ("--wait -i ib0", "ib0")] {
        let PipeworkAction::Wait(name) = split_and_parse(line).unwrap().action else {
            panic!("{line}");
        };
        assert_eq!(name.as_str(), ifname);
    }

    for (line, command) in [
        ("route web add 10.0.5.0/24 via 10.0.0.1", "ip route add 10.0.5.0/24 via 10.0.0.1"),
        ("rule web add from 10.0.0.2/32 table 1", "ip rule add from 10.0.0.2/32 table 1"),
        ("tc web -s qdisc show", "tc -s qdisc show"),
    ] {
        let PipeworkAction::Run(run) = split_and_parse(line).unwrap().action else {
            panic!("{line}");
        };
        let words: Vec<_> = run.command.iter().filter_map(|word| word.to_str()).collect();
        assert_eq!((run.guest.to_string().as_str(), words.join(" ").as_str()), ("web", command));
    }
}

#[test]
fn what_has_no_equivalent_is_a_warning() {
    for (line, existing_kind, expected) in [
        ("--direct-phys br1 web 0/0", Bridge, "--direct-phys is ignored"),
        ("eth0 -l app1 web 0/0", Nic, "-l is ignored"),
        ("dummy web 0/0 @10", Missing, "the VLAN is ignored"),
    ] {
        let warnings = line_to_attach_request(line, existing_kind).unwrap().warnings.join("\n");
        assert!(warnings.contains(expected), "{line}: {warnings}");
    }

    for (line, expected) in [
        ("br1 web 0/0 02:00:00:00:00:01 @10", "`@10` after the MAC"),
        ("--wait -i ib0 web", "`web` behind --wait"),
        ("br1 -a 6 web dhcp", "-a is for an address"),
    ] {
        let warnings = split_and_parse(line).unwrap().warnings.join("\n");
        assert!(warnings.contains(expected), "{line}: {warnings}");
    }
}

/// Summarises a DHCP argument as its host name, client ID, timeout and whether the client keeps
/// running, followed by the ignored options.
fn summarize_dhcp_arg(word: &str) -> String {
    let parsed = parse_command_line(vec!["br1".into(), "web".into(), word.into()]).unwrap();
    let PipeworkAction::Attach(attach_args) = parsed.action else {
        panic!("{word}");
    };
    let br1 = "br1".parse().unwrap();
    let translation = attach_args.into_attach_request(&br1, |_| Ok(Bridge)).unwrap();

    let options = translation.request.dhcp_options();
    let hostname = text_or_dash(options.hostname);
    let id = text_or_dash(options.client_id);
    let seconds = text_or_dash(options.timeout);
    let stays = if translation.keeps_renewing { "stays" } else { "leaves" };

    let mut summary = format!("{hostname} {id} {seconds} {stays}");
    for warning in parsed.warnings {
        summary += &format!(", {}", warning.split('`').nth(1).unwrap_or_default());
    }
    summary
}

#[test]
fn clients_keep_what_netpipe_has_an_equivalent_for() {
    let words = "dhcp => - - - leaves
                 dhcp:-f => - - - stays
                 udhcpc-f => - - - stays
                 dhclient-f => - - - stays
                 dhcpcd:-B => - - - stays
                 dhcp:-x hostname:db -t 4 -T 5 => db - 20 leaves
                 udhcpc:-fqH db => db - - stays
                 udhcpc:-t2 -q => - - 6 leaves
                 udhcpc:-x 0x3d:01020304 => - 01:02:03:04 - leaves
                 udhcpc:--hostname=db => db - - leaves
                 udhcpc:-V acme -O ntpsrv -C => - - - leaves, -V acme, -O ntpsrv, -C
                 udhcpc:-x 60:acme word => - - - leaves, -x 60:acme, word
                 dhclient:-H db -C web-1 -timeout 9 => db web-1 9 leaves
                 dhclient:-d -v -cf /etc/dhclient.conf => - - - stays, -cf /etc/dhclient.conf
                 dhcpcd:-h db -I web-1 -t 9 => db web-1 9 leaves
                 dhcpcd:-A -i acme => - - - leaves, -A, -i acme";

    for line in words.lines() {
        let (word, expected) = line.trim().split_once(" => ").unwrap();
        assert_eq!(summarize_dhcp_arg(word), expected, "{word}");
    }
}

#[test]
fn what_cannot_be_meant_is_refused() {
    let lines = "br1 | br1 web | br1 -i eth2 | br1 -i | br1 -x web 0/0 | \
                 br1 -i eth1 -i eth2 web 0/0 | br1 -a 5 web 0/0 | br1 -a 4 web fd00::5/64 | \
                 br1 web 10.0.0.5 | \
                 br1 web 10.0.0.5/255.0.255.0 | br1 web 10.0.0.5/33 | br1 web 10.0.0.5/24@x | \
                 br1 web 10.0.0.5/24@10.0.0.5 | br1 web 10.0.0.5/24@fd00::1 | \
                 br1 web 10.0.0.5/24@224.0.0.1 | br1 web 10.0.0.5/24 02:00:00:00:00 | \
                 br1 web 10.0.0.5/24 U: | br1 web 0.0.0.0/8 | br1 web dhcp4 | br1 web dhcpx:-f | \
                 br1 a/b 0/0 | mac:26:2e web 0/0 | a/b web 0/0 | --direct-phys | \
                 --nonsense br1 web 0/0 | route | route web | br1 web udhcpc:-H";
    for bad in lines.split(" | ").chain([""]) {
        assert!(split_and_parse(bad).is_err(), "{bad} was accepted");
    }

    for (line, existing_kind) in [
        ("eth9 web 0/0", ExistingLinkKind::Missing),
        ("ib0 web 0/0 02:00:00:00:00:01", ExistingLinkKind::Infiniband),
        ("ib0 web 0/0 @xyz", ExistingLinkKind::Infiniband),
        ("br1 web 0/0 @4095", ExistingLinkKind::Bridge),
        ("br1 web 0/0 @0x10", ExistingLinkKind::Bridge),
    ] {
        assert!(line_to_attach_request(line, existing_kind).is_err(), "{line} was accepted");
    }
}
