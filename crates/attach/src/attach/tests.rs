//! Tests drafting, comparison and address selection, with requests written as command lines. These
//! tests do not need root.

use serde_json::json;

use super::addresses::{check_gateways_and_mtu, outside_subnet_warnings, pool_spec_for_request};
use super::compare::{
    AttachRequestDiff, diff_request_against_record, find_matching_attachment,
    subnet_overlaps_attachment,
};
use super::in_place::needs_new_link;
use super::link_checks::validate_link_options;
use super::managed_network;
use super::omitted_options::{can_change_in_place, describe_explicit_vs_default_settings};
use super::record_fields::build_initial_attachment_record;
use super::request::build_attach_request_from_args;
use crate::link::names;
use netpipe_base::Result;
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_lookup::nic::ParentNic;
use netpipe_plan::mtu::{MtuLimits, set_new_link_mtus_in_record};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{
    AttachRequest, IfName, LinkArg, LinkKind, Mac, NetworkSpec, NicSubinterfaceMode, VethPeerSpec,
    option_samples,
};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network::ResolvedAttachLinkArg;

pub(crate) fn parse_request(line: &str) -> AttachRequest {
    let args = option_samples::parse_attach_args(line);
    let (link, peer) = match args.link.clone() {
        LinkArg::Link(link) => (link, None),
        LinkArg::Veth(target) => ("veth:wire".parse().unwrap(), Some(VethPeerSpec::new(target))),
        other => panic!("{other:?} needs a host"),
    };

    let resolved_link =
        ResolvedAttachLinkArg { link, network: None, vlan: None, peer, gives_default_route: false };
    build_attach_request_from_args("web".parse().unwrap(), resolved_link, args).unwrap()
}

/// Drafts the record for a command line, with its static addresses, on a host whose NICs have an
/// MTU of 9000.
pub(crate) fn draft_record(line: &str) -> Result<AttachmentRecord> {
    let request = parse_request(line);
    let name = request.link.name.to_string();
    let mac = Some(Mac::from_seed(b"NIC"));
    let nic = Link { name, mac, mtu: 9000, ..Link::default() };
    let attach_point = match request.link.kind {
        None => AttachPoint::Bridge(RequestedBridge::Missing(request.link.name.clone())),
        Some(LinkKind::Dummy) => AttachPoint::Nothing,
        Some(LinkKind::Veth) => AttachPoint::Veth,
        Some(kind @ (LinkKind::Phys | LinkKind::Ipoib)) => AttachPoint::Nic(kind, nic),
        Some(kind) => AttachPoint::OnNic(Box::new(ParentNic::new(kind, nic))),
    };

    let ifname_or_default =
        |requested: &Option<IfName>| requested.clone().unwrap_or(IfName::eth_numbered(1));
    let host = "h".into();
    let target = request.target.clone();
    let owner = AttachmentId { host, target, ifname: ifname_or_default(&request.ifname) };

    let peer = request.peer.as_ref().map(|peer| {
        let mac = request
            .peer_mac
            .as_ref()
            .map_or(Mac::from_seed(b"far"), |mac| mac.0);
        let peer_json = json!({"target": peer.target, "ifname": ifname_or_default(&request.peer_ifname), "mac": mac,
                "addresses": request.peer_addresses, "netns_cookie": 2});
        serde_json::from_value(peer_json).unwrap()
    });

    let subinterface = validate_link_options(&request, &attach_point)?;
    let mut record = build_initial_attachment_record(
        &request,
        owner,
        1,
        &attach_point,
        subinterface,
        peer,
        &[],
    )?;
    set_new_link_mtus_in_record(&MtuLimits::from_attach_point(&attach_point), &mut record);
    record.addresses = request.static_addresses().map(|address| address.ip).collect();
    Ok(record)
}

fn network_with_subnets(subnets: &str) -> NetworkSpec {
    let subnets = subnets.split(' ').map(|net| net.parse().unwrap()).collect();
    NetworkSpec { subnets, ..NetworkSpec::default() }
}

#[test]
fn what_is_not_requested_comes_from_the_owner_and_the_link() {
    // A bridge port derives its MAC, host end and network from its owner, link and VLAN.
    let port = draft_record("br0 none --vlan=10").unwrap();
    assert_eq!((port.mac, port.mtu), (names::derive_container_side_mac(&port.owner), 1500));
    assert_eq!(port.host_ifname, names::derive_host_ifname(&port.owner, 1).ok());
    assert_eq!(port.network, "br0.10".parse().ok());

    // An ipvlan takes the MAC and MTU of its parent NIC.
    let ipvlan = draft_record("ipvlan:eth0 none --no-register").unwrap();
    assert_eq!((ipvlan.mac, ipvlan.mtu), (Mac::from_seed(b"NIC"), 9000));
    assert_eq!(ipvlan.nic_mode(), Some(NicSubinterfaceMode::L2));
    assert_eq!((ipvlan.host_ifname, ipvlan.network), (None, None));

    // Addresses are announced, except on InfiniBand.
    assert!(port.announce && !draft_record("ipoib:ib0 none").unwrap().announce);
}

#[test]
fn options_for_another_kind_of_link_are_refused() {
    for (line, expected) in [
        ("br0 none --pkey=0x8001", "--pkey applies only to a child"),
        ("br0 none --take-default-route", "interface that moves"),
        ("dummy none --host-ifname=end", "has no host-side interface"),
        ("phys:eth0 none --trunk=10,20", "--vlan cannot be used with"),
        ("ipoib:ib0 dhcp", "`dhcp` requires an Ethernet link"),
        ("ipvlan:eth0 none --mac=U:web", "it shares the MAC of `eth0`"),
        ("ipvlan:eth0 slaac --mode=l3", "`slaac` needs broadcasts"),
    ] {
        let error = draft_record(line).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn a_default_route_takes_the_networks_gateway_where_none_is_given() {
    let mut lan = network_with_subnets("10.0.0.0/24 fd00::/64");
    lan.gateways = ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap()).into();
    let gateways = |line| {
        let mut record = draft_record(line).unwrap();
        managed_network::fill_routes_and_check_ports(
            &mut record,
            Some(&lan),
            managed_network::NetworkDefaultRouteMode::Add,
        )
        .unwrap();
        netpipe_spec::join_with_commas(record.gateways)
    };

    assert_eq!(gateways("br0 10.0.0.5/24"), "");
    let both = gateways("br0 10.0.0.5/24@10.0.0.9 fd00::5/64 --default-route");
    assert_eq!(both, "10.0.0.9, fd00::1");
}

fn diff_command_lines(request: &str, recorded_line: &str) -> AttachRequestDiff {
    diff_request_against_record(&parse_request(request), &draft_record(recorded_line).unwrap())
}

#[test]
fn every_option_is_recorded_and_compared() {
    for [without, option, conflict, extra] in option_samples::sample_rows() {
        let with = format!("{without} {option}");
        assert_eq!(diff_command_lines(&with, &with), AttachRequestDiff::default(), "{with}");
        let with_option = diff_command_lines(&with, without);
        let without_option = diff_command_lines(without, &with);
        for (descriptions, expected_prefix) in
            [(with_option.conflicts, conflict), (without_option.extras, extra)]
        {
            let is_expected = descriptions.is_empty() == expected_prefix.is_empty();
            assert!(
                is_expected && descriptions.concat().starts_with(expected_prefix),
                "{with}: {descriptions:?}"
            );
        }
    }
}

#[test]
fn access_lists_change_in_place_and_stay_unless_named() {
    let recorded_line = "br0 10.0.0.5/24 --network=br0 --in=web --out=none";
    assert!(diff_command_lines("br0 10.0.0.5/24", recorded_line).is_satisfied());

    let records = [draft_record(recorded_line).unwrap()];
    for request in ["br0 10.0.0.5/24", "br0 auto --network=br0"] {
        let request = parse_request(&format!("{request} --in=any"));
        let (_, difference) = find_matching_attachment(&request, &records).unwrap();
        assert!(difference.leaves_link_unchanged() && !difference.is_satisfied());
        let options = difference.lists.unwrap().to_shell_options();
        assert_eq!(options, ["--in 'any'", "--out 'none'"]);
    }
}

#[test]
fn services_change_in_place_and_stay_unless_named() {
    let recorded_line = "br0 10.0.0.5/24 --network=br0 --service=api";
    assert!(diff_command_lines("br0 10.0.0.5/24", recorded_line).is_satisfied());

    let records = [draft_record(recorded_line).unwrap()];
    let mut request = parse_request("br0 auto --network=br0 --service=web");
    let (_, difference) = find_matching_attachment(&request, &records).unwrap();
    assert!(difference.leaves_link_unchanged());
    assert_eq!(difference.services.as_ref(), Some(&request.services));

    (request.config.services, request.no_service) = (Vec::new(), true);
    let (_, difference) = find_matching_attachment(&request, &records).unwrap();
    assert_eq!(difference.services, Some(Vec::new()));
}

#[test]
fn further_addresses_are_no_conflict() {
    let difference =
        diff_command_lines("br0 10.0.0.6/24 auto dhcp --dhcp-hostname=web", "br0 10.0.0.5/24");
    assert!(difference.conflicts.is_empty());
    assert!(difference.needs_auto_address);
    assert_eq!(difference.missing_leases.len(), 1);
    assert_eq!(difference.addresses, ["10.0.0.6/24".parse().unwrap()]);

    let extras = diff_command_lines("br0 none", "br0 10.0.0.5/24 dhcp").extras;
    assert_eq!(extras, ["it has the address 10.0.0.5/24", "it requests dhcp"]);
}

#[test]
fn a_request_means_the_named_attachment_or_one_that_satisfies_it() {
    let records = ["br0 10.0.0.5/24 -i a", "br1 none -i b"].map(|line| draft_record(line).unwrap());
    let describe_match = |line| {
        let (record, difference) = find_matching_attachment(&parse_request(line), &records)?;
        Some(format!("{}: {}", record.owner.ifname, difference.conflicts.concat()))
    };

    assert_eq!(describe_match("br0 10.0.0.5/24").unwrap(), "a: ");
    assert_eq!(describe_match("br1 none").unwrap(), "b: ");
    assert_eq!(describe_match("br0 none -i b").unwrap(), "b: its link is br1, not br0");
    assert_eq!(describe_match("br0 10.0.0.5/16").unwrap(), "a: it has 10.0.0.5 as /24, not /16");

    // Without an interface name, a request for other addresses matches nothing.
    assert_eq!(describe_match("br0 none"), None);
    assert_eq!(describe_match("br0 10.0.0.6/24"), None);
}

#[test]
fn a_request_narrows_the_network_that_auto_chooses_from() {
    let mut lan = network_with_subnets("10.0.0.0/24 10.0.1.0/24");
    lan.ranges =
        ["10.0.0.8-10.0.0.9", "10.0.1.8-10.0.1.9"].map(|range| range.parse().unwrap()).into();
    assert_eq!(pool_spec_for_request(Some(&lan), &parse_request("br0 auto")).unwrap(), lan);

    let mut request = parse_request("br0 auto --subnet=10.0.1.0/24");
    let second_subnet_pool = pool_spec_for_request(Some(&lan), &request).unwrap();
    assert_eq!(second_subnet_pool.subnets, lan.subnets[1..]);
    assert_eq!(second_subnet_pool.ranges, lan.ranges[1..]);

    request.ranges = vec!["10.0.1.20-10.0.1.29".parse().unwrap()];
    request.exclude = vec!["10.0.1.21-10.0.1.22".parse().unwrap()];
    let custom_pool = pool_spec_for_request(Some(&lan), &request).unwrap();
    assert_eq!((custom_pool.ranges, custom_pool.exclude), (request.ranges, request.exclude));
}

#[test]
fn chosen_addresses_must_fit_gateway_mtu_and_network() {
    let check = |options: &str, chosen: &str| {
        let mut record = draft_record(&format!("br0 auto {options}")).unwrap();
        record.addresses.push(chosen.parse().unwrap());
        check_gateways_and_mtu(&record).is_ok()
    };

    // A gateway must be in the chosen subnet, unless a lease of its family may provide one.
    assert!(check("--gateway=10.0.0.1", "10.0.0.5/24"));
    assert!(!check("--gateway=10.0.0.1", "10.0.1.5/24"));
    assert!(check("dhcp --gateway=10.0.0.1", "10.0.1.5/24"));
    assert!(!check("slaac --gateway=10.0.0.1", "10.0.1.5/24"));

    // IPv6 needs an MTU of at least 1280.
    assert!(check("--mtu=1280", "fd00::5/64"));
    assert!(!check("--mtu=1279", "fd00::5/64"));

    // An address outside the network's subnets only causes a warning.
    let name = "lan".parse().unwrap();
    let lan = network_with_subnets("10.0.0.0/24");
    let ips = ["10.0.0.5/24", "10.0.1.5/24"].map(|ip| ip.parse().unwrap());
    let warning = "10.0.1.5/24 is outside the subnets of network `lan`, which has 10.0.0.0/24";
    assert_eq!(outside_subnet_warnings(Some((&name, &lan)), &ips), [warning]);
}

#[test]
fn only_some_changes_need_a_new_link() {
    let before = draft_record("br0 10.0.0.5/24").unwrap();
    for (line, expected) in [
        ("br0 10.0.0.7/24@10.0.0.1 --port-security", true),
        ("br0 10.0.0.5/24 --mtu 1280", true),
        ("br0 10.0.0.5/24 --mtu 1279", false),
        ("br0 10.0.0.5/24 --vlan 7", false),
        ("br0 10.0.0.5/24 --mac U:web", false),
        ("br1 10.0.0.5/24", false),
    ] {
        let changes_in_place = can_change_in_place(&parse_request(line), &before, &[])
            && !needs_new_link(&before, &draft_record(line).unwrap());
        assert_eq!(changes_in_place, expected, "{line}");
    }
}

#[test]
fn an_mtu_that_equals_the_default_differs_from_none() {
    let lines = ["br0 10.0.0.5/24", "br0 10.0.0.5/24 --mtu 1500"];
    for old in lines {
        for new in lines {
            let mismatches = describe_explicit_vs_default_settings(
                &parse_request(new),
                &draft_record(old).unwrap(),
            );
            assert_eq!(mismatches.is_empty(), old == new);
        }
    }
}

#[test]
fn a_shared_address_or_subnet_blocks_a_second_link() {
    let record = draft_record("br0 10.0.0.5/24").unwrap();
    for (line, is_blocked) in [
        ("br1 10.0.0.7/24", true),
        ("br1 10.0.0.7/24 --same-subnet", false),
        ("br1 10.0.0.5/24 --same-subnet", true),
        ("br0 10.1.0.5/24", false),
    ] {
        assert_eq!(subnet_overlaps_attachment(&parse_request(line), &record), is_blocked, "{line}");
    }
}
