//! Property tests for the parsers of netpipe's command-line arguments.
//!
//! A refused input must give a short usage error that is safe to print. An accepted value must be
//! within its bounds, and must parse back from its printed form, because records store values as
//! text.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::pipework::{self, ExistingLinkKind, PipeworkAction};
use crate::*;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_fuzz::{assert_error_printable, assert_printable};
use netpipe_store::MemberEndpointUrl;

/// The fuzzer's seed inputs. Each parser accepts some of them, but every parser gets every input,
/// because users mix up arguments too.
///
/// The lines hold, in order: names, targets, links, addresses, routes, MACs, sysctls, server
/// addresses, numbers, VLANs, shaping values, published ports and keywords.
const SAMPLES: &str = "
    eth0 br-lan eth0.10 abcdefghijklmno veth@x web-1.lan my_project-1 0a1b2c3d
    docker:web pid:4194304 netns:blue cgroup:lxc/web /proc/42/ns/net path:/run/netns/blue
    bridge:lan macvlan:mac:26:2e:71:98:60:8f net:shop veth:netns:a dummy ovs
    10.0.0.5/24@10.0.0.1 fd00::5/64@fe80::1 10.0.0.6/255.255.255.0 198.51.100.9/32@203.0.113.1
    ::ffff:10.0.0.5/120 auto dhcp dhcp6 slaac none 0/0 10.0.0.10-10.0.0.99 fd00::1-fd00::ff
    10.0.0.5 web=10.0.0.5 db-2=auto 10.1.0.0/16 fd01::/48,via=fe80::1
    10.1.0.0/16,via=10.0.0.1,metric=5,table=100,mtu=1400,advmss=1300 default,via=10.0.0.1,table=7
    02:42:AC:11:00:02 02-A1-00-00-00-07 02a1.0000.0007 02a100000007 U:web 00:77:65:62 01:02:ff
    net.ipv4.ip_forward=1 net/ipv4/conf/eth0.10/rp_filter=2 shop:8080
    unix:/run/ovs/db.sock unix:///run/db.sock tcp:127.0.0.1:6641 tcp:[::1]
    http://127.0.0.1:2379 https://[fd00::1]:2379/ kv.lan:2379 srv:example.com/a
    1 68 1500 3600 4094 65535 16777215 0x8001 0x10 inherit 1m30s
    10,20-29,4094 10-12,native=11 trunk:10,20-29,native=5 802.1ad
    1.5mbit 1kibit/s 10mbps 1000gbit 32kb 1601b 1.5s 200µs 0.000001% 100%
    8080:80 127.0.0.1:5353:53/udp [fd00::1]:1-3:65533-65535/tcp :::80:80 udp _ldap._tcp.acme
    hairpin l3s passthru connected netdev vxlan ip6gretap";

const CASES_PER_ARGUMENT_TEST: u32 = 1500;
const CASES_PER_PIPEWORK_TEST: u32 = 1000;

/// The length in bytes that an error's message and hints together must stay below.
const ERROR_BYTES_LIMIT: usize = 2048;

// The bounds are restated here, so that the tests do not depend on the parsers' constants.
const MAX_IFNAME_BYTES: usize = 15;
const MAX_DNS_LABEL_BYTES: usize = 63;
const MAX_DNS_NAME_BYTES: usize = 253;
const MAX_OBJECT_NAME_BYTES: usize = 63;
const MAX_COMPOSE_NAME_BYTES: usize = 64;
const MAX_CLIENT_ID_VALUE_BYTES: usize = 127;
const MAX_FILE_NAME_BYTES: usize = 255;
const MAX_PATH_BYTES: usize = 4095;
const MAX_SOCKET_PATH_BYTES: usize = 107;
const STORE_ID_BYTES: usize = 8;
const ENDPOINT_URL_BYTES_LIMIT: usize = 600;
const MAX_PID: u32 = 1 << 22;
const MAX_VNI: u32 = (1 << 24) - 1;
const PKEY_FULL_MEMBER_BIT: u16 = 0x8000;
const ONE_KBIT_IN_BYTES: u64 = 125;
const ONE_TBIT_IN_BYTES: u64 = 125_000_000_000;
const ONE_HOUR_IN_NANOS: u64 = 3_600_000_000_000;
const HUNDRED_PERCENT_IN_MILLIONTHS: u32 = 100_000_000;

/// Parses `text`. If parsing fails, returns `None` and asserts that the error is a printable usage
/// error that does not quote long input in full.
fn parse_or_assert_usage_error<T>(text: &str, parse: fn(&str) -> Result<T>) -> Option<T> {
    let assert_usage_error = |error: &Error| {
        assert_eq!(error.kind(), ErrorKind::Usage, "{error}");
        assert_error_printable(error);
        let length = error.to_string().len() + error.hints().concat().len();
        assert!(length < ERROR_BYTES_LIMIT, "{error}");
    };
    parse(text).inspect_err(assert_usage_error).ok()
}

/// Asserts that `value` prints as one line of printable text, in which tabs are allowed, and that
/// this text parses back to an equal value.
fn assert_display_parses_back<T: FromStr<Err = Error> + Display + Debug + PartialEq>(value: &T) {
    let printed = value.to_string();
    assert_printable(&printed.replace('\t', " "));
    assert!(!printed.contains('\n'), "{printed:?}");
    let reparsed = printed.parse::<T>().map_err(|error| error.to_string());
    assert_eq!(reparsed.as_ref(), Ok(value), "printed as {printed:?}");
}

/// Asserts that, if `text` parses, the value is within its bounds and its `Display` output parses
/// back to an equal value. Returns the value, or `None` if the parser rejects `text`, which is no
/// failure because most fuzzed inputs are invalid.
fn assert_text_round_trip<T>(text: &str, is_bounded: fn(&T) -> bool) -> Option<T>
where
    T: FromStr<Err = Error> + Display + Debug + PartialEq,
{
    let value = parse_or_assert_usage_error(text, T::from_str)?;
    assert!(is_bounded(&value), "{value:?}");
    assert_display_parses_back(&value);
    Some(value)
}

/// Asserts the text round trip, and also that the value survives JSON serialisation, so that a
/// later run can read it from a record.
fn assert_json_round_trip<T>(text: &str, is_bounded: fn(&T) -> bool)
where
    T: FromStr<Err = Error> + Display + Debug + PartialEq + Serialize + DeserializeOwned,
{
    if let Some(value) = assert_text_round_trip(text, is_bounded) {
        let record = serde_json::to_string(&value).unwrap();
        assert_eq!(serde_json::from_str::<T>(&record).unwrap(), value);
    }
}

fn fuzz_with_samples(property: &dyn Fn(&str)) {
    let samples: Vec<_> = SAMPLES.split_whitespace().collect();
    netpipe_fuzz::fuzz_text(CASES_PER_ARGUMENT_TEST, &samples, property);
}

/// Returns whether `name` is safe as a single component of a path or a store key, and cannot be
/// mistaken for an option.
fn is_safe_path_component(name: &str, max_length: usize) -> bool {
    (1..=max_length).contains(&name.len())
        && !matches!(name, "." | "..")
        && !name.starts_with('-')
        && name.chars().all(|c| c.is_ascii_graphic() && c != '/')
}

#[test]
fn names_are_bounded_and_round_trip() {
    fuzz_with_samples(&|text| {
        assert_names_are_safe_path_components(text);
        assert_ids_and_link_specs_round_trip(text);
        assert_target_and_sysctl_paths_are_safe(text);
        fuzz_link_arg_and_announced_port_parsers(text);
        assert_derived_names_parse_back(text);
    });
}

/// Checks that every accepted name is safe as a path component, because names become parts of
/// paths and store keys.
fn assert_names_are_safe_path_components(text: &str) {
    assert_json_round_trip::<IfName>(text, |name| {
        is_safe_path_component(name.as_str(), MAX_IFNAME_BYTES)
    });
    assert_json_round_trip::<NetworkName>(text, |name| {
        is_safe_path_component(name.as_str(), MAX_OBJECT_NAME_BYTES)
    });
    assert_json_round_trip::<TopologyName>(text, |name| {
        is_safe_path_component(name.as_str(), MAX_OBJECT_NAME_BYTES)
    });
    assert_json_round_trip::<TenantName>(text, |name| {
        is_safe_path_component(name.as_str(), MAX_OBJECT_NAME_BYTES)
    });
    assert_json_round_trip::<DnsAlias>(text, |name| {
        let fits = |label: &str| (1..=MAX_DNS_LABEL_BYTES).contains(&label.len());
        is_safe_path_component(name.as_str(), MAX_DNS_NAME_BYTES)
            && name.as_str().split('.').all(fits)
    });
    assert_json_round_trip::<ComposeName>(text, |name| {
        is_safe_path_component(name.as_str(), MAX_COMPOSE_NAME_BYTES)
    });
    assert_json_round_trip::<DhcpHostname>(text, |name| {
        is_safe_path_component(name.as_str(), MAX_DNS_NAME_BYTES)
    });
}

fn assert_ids_and_link_specs_round_trip(text: &str) {
    assert_json_round_trip::<DhcpClientId>(text, |id| {
        (1..=MAX_CLIENT_ID_VALUE_BYTES).contains(&id.value().len())
    });
    assert_json_round_trip::<StoreId>(text, |id| id.to_string().len() == STORE_ID_BYTES);
    assert_json_round_trip::<LinkSpec>(text, |link| {
        is_safe_path_component(link.name.as_str(), MAX_IFNAME_BYTES)
    });
}

/// Checks that targets and sysctls, which become paths, do not leave their directory.
fn assert_target_and_sysctl_paths_are_safe(text: &str) {
    assert_json_round_trip::<Target>(text, |target| match target {
        Target::Container(name) | Target::Netns(name) => {
            is_safe_path_component(name, MAX_FILE_NAME_BYTES)
        }
        // `Target::from_str` must never return the host.
        Target::Host => false,
        Target::Pid(pid) => (1..=MAX_PID).contains(pid),
        Target::Cgroup(path) => path.split('/').all(|part| !matches!(part, "" | "..")),
        Target::Path(path) => path.is_absolute() && path.as_os_str().len() <= MAX_PATH_BYTES,
    });
    assert_json_round_trip::<Sysctl>(text, |setting| {
        setting.key.starts_with("net/") && setting.key.split('/').all(|part| part != "..")
    });
}

fn fuzz_link_arg_and_announced_port_parsers(text: &str) {
    if let Some(LinkArg::Link(link)) = parse_or_assert_usage_error(text, LinkArg::from_str) {
        assert_display_parses_back(&link);
    }
    if let Some(service) = parse_or_assert_usage_error(text, AnnouncedPort::from_str) {
        assert!(AnnouncedPort::is_valid_name(&service.name) && service.port != 0);
    }
}

/// Checks that derived names parse back, because they are stored in records too.
fn assert_derived_names_parse_back(text: &str) {
    DhcpHostname::from_text_lossy(text).inspect(assert_display_parses_back);
    if let Ok(link) = text.parse::<IfName>() {
        // Try a long derived name: the highest VLAN ID, and a host name that is far too long.
        let network = NetworkName::default_network_name_for_link(&link, VlanId::new(4094));
        assert_display_parses_back(&network.with_host_suffix(&text.repeat(64)));
        assert_display_parses_back(&NetworkName::default_network_name_for_link(&link, None));
    }
}

#[test]
fn addresses_are_valid_and_round_trip() {
    fuzz_with_samples(&|text| {
        assert_addresses_and_routes_round_trip(text);
        assert_port_mapping_round_trips(text);
        assert_macs_round_trip(text);
        assert_server_addresses_round_trip(text);
        assert_ips_and_subnets_round_trip(text);
    });
}

fn assert_addresses_and_routes_round_trip(text: &str) {
    assert_json_round_trip::<StaticAddress>(text, |StaticAddress { ip, gateway }| {
        let is_valid_gateway =
            |gateway: GatewayIp| gateway != ip.ip() && gateway.is_ipv4() == ip.is_ipv4();
        let is_special = ip.ip().is_multicast() || ip.ip().is_loopback();
        ip.prefix() > 0 && !is_special && gateway.is_none_or(is_valid_gateway)
    });
    assert_text_round_trip::<AddressSpec>(text, |_| true);
    assert_text_round_trip::<IpReservationSpec>(text, |_| true);
    assert_json_round_trip::<AddressRange>(text, |range| range.contains(range.last));
    assert_json_round_trip::<RouteSpec>(text, |route| {
        let destination = route.destination;
        let has_host_bits = destination.ip() != destination.network();
        let has_one_family = route.via.is_none_or(|via| via.is_ipv4() == destination.is_ipv4());
        // Linux reserves the table 0 (unspecified), and 253 to 255 (`default`, `main` and `local`).
        let has_reserved_table = matches!(route.table, Some(0 | 253..=255));
        !has_host_bits && has_one_family && !has_reserved_table
    });
}

fn assert_port_mapping_round_trips(text: &str) {
    assert_json_round_trip::<PortMapping>(text, |ports| {
        let fits = |first: u16| first > 0 && first.checked_add(ports.count - 1).is_some();
        fits(ports.host_port)
            && fits(ports.container_port)
            && ports.conflicting_host_port(ports) == Some(ports.host_port)
    });
}

fn assert_macs_round_trip(text: &str) {
    assert_json_round_trip::<Mac>(text, |Mac(bytes)| {
        // The lowest bit of the first byte marks a multicast MAC.
        let is_multicast = bytes[0] & 1 == 1;
        !is_multicast && *bytes != [0; 6]
    });
    if let Some(MacArg(mac)) = parse_or_assert_usage_error(text, MacArg::from_str) {
        assert_display_parses_back(&mac);
    }
}

fn assert_server_addresses_round_trip(text: &str) {
    assert_json_round_trip::<OvsdbRemote>(text, |remote| match remote {
        OvsdbRemote::Unix(path) => {
            path.is_absolute() && path.as_os_str().len() <= MAX_SOCKET_PATH_BYTES
        }
        OvsdbRemote::Tcp(address) => address.ip().is_loopback(),
    });
    assert_text_round_trip::<MemberEndpointUrl>(text, |url| {
        url.to_string().len() < ENDPOINT_URL_BYTES_LIMIT
    });
}

fn assert_ips_and_subnets_round_trip(text: &str) {
    assert_eq!(parse_or_assert_usage_error(text, parse_ip), text.parse().ok());
    for parse in [parse_subnet, parse_subnet_or_host_destination] {
        if let Some(network) = parse_or_assert_usage_error(text, parse) {
            assert_eq!(parse(&network.to_string()).unwrap(), network);
        }
    }
}

#[test]
fn numbers_and_keywords_round_trip() {
    fuzz_with_samples(&|text| {
        assert_link_and_tunnel_numbers_round_trip(text);
        assert_vlan_values_round_trip(text);
        assert_shaping_values_round_trip(text);
        assert_ttl_tos_inherit_only_by_keyword(text);
        assert_keyword_enums_round_trip(text);
    });
}

fn assert_link_and_tunnel_numbers_round_trip(text: &str) {
    assert_json_round_trip::<Vni>(text, |Vni(vni)| (1..=MAX_VNI).contains(vni));
    assert_json_round_trip::<TunnelKey>(text, |_| true);
    assert_json_round_trip::<UdpPort>(text, |UdpPort(port)| *port != 0);
    assert_json_round_trip::<Mtu>(text, |Mtu(bytes)| (68..=65_535).contains(bytes));
    assert_json_round_trip::<DhcpTimeout>(text, |DhcpTimeout(seconds)| {
        (1..=3600).contains(seconds)
    });
    assert_json_round_trip::<Pkey>(text, |key| key.number() > PKEY_FULL_MEMBER_BIT);
}

fn assert_vlan_values_round_trip(text: &str) {
    assert_json_round_trip::<VlanId>(text, |id| (1..=4094).contains(&id.get()));
    // Apart from the word `auto`, `VlanIdChoice` must accept exactly what `VlanId` accepts.
    match parse_or_assert_usage_error(text, VlanIdChoice::from_str) {
        Some(VlanIdChoice::Auto) => assert_eq!(text, "auto"),
        choice => assert_eq!(choice.and_then(VlanIdChoice::id), text.parse().ok()),
    }
    assert_json_round_trip::<VlanSet>(text, |set| !set.is_empty());
    assert_json_round_trip::<Trunk>(text, |trunk| {
        let is_tagged = |id| trunk.tagged().contains(id);
        !trunk.tagged().is_empty() && !trunk.native().is_some_and(is_tagged)
    });
    assert_json_round_trip::<PortVlanMode>(text, |port| !PortVlans::from(port).is_empty());
}

fn assert_shaping_values_round_trip(text: &str) {
    assert_json_round_trip::<BytesPerSecond>(text, |BytesPerSecond(rate)| {
        (ONE_KBIT_IN_BYTES..=ONE_TBIT_IN_BYTES).contains(rate)
    });
    assert_json_round_trip::<ByteSize>(text, |ByteSize(bytes)| *bytes > 0);
    assert_json_round_trip::<Nanoseconds>(text, |Nanoseconds(nanos)| {
        (1..=ONE_HOUR_IN_NANOS).contains(nanos)
    });
    assert_json_round_trip::<Percent>(text, |share @ Percent(millionths)| {
        // A percentage must survive the conversion to the kernel's unit and back.
        (1..=HUNDRED_PERCENT_IN_MILLIONTHS).contains(millionths)
            && Percent::from_netem_probability(share.to_netem_probability()) == *share
    });
}

/// The kernel reads TTL 0 and TOS 1 as "inherit". The parsers must yield these values only for the
/// keyword `inherit`, never for a number.
fn assert_ttl_tos_inherit_only_by_keyword(text: &str) {
    let is_inherit = text == "inherit";
    if let Some(TunnelTtl(ttl)) = parse_or_assert_usage_error(text, TunnelTtl::from_str) {
        assert_eq!(ttl == 0, is_inherit);
    }
    if let Some(TunnelTos(tos)) = parse_or_assert_usage_error(text, TunnelTos::from_str) {
        assert_eq!(tos == 1, is_inherit);
    }
}

fn assert_keyword_enums_round_trip(text: &str) {
    assert_json_round_trip::<VlanProtocol>(text, |_| true);
    assert_json_round_trip::<PortProtocol>(text, |_| true);
    assert_json_round_trip::<LinkKind>(text, |_| true);
    assert_json_round_trip::<LinkMode>(text, |_| true);
    assert_json_round_trip::<NicSubinterfaceMode>(text, |_| true);
    assert_json_round_trip::<IpoibMode>(text, |_| true);
    assert_json_round_trip::<OvsDatapath>(text, |_| true);
    assert_json_round_trip::<BridgeOrPortFlag>(text, |_| true);
    assert_json_round_trip::<TunnelKind>(text, |_| true);
}

/// Every accepted pipework command line must yield a valid attach request, whatever kind of link
/// the host has under the given name.
#[test]
fn pipework_lines_give_valid_requests() {
    // Each sample is a command line whose arguments are separated by `|`.
    let samples = [
        "br1|-i|eth2|-l|app1|web|10.0.0.5/24@10.0.1.1|02:00:00:00:00:01@10",
        "--direct-phys|mac:02:00:00:00:00:01|-a|6|pid:1|fd00::5/64@fe80::1|U:web@10|more",
        "ib0|netns:a|0/0|@8001",
        "ovsbr0|web|udhcpc-f:-qn -t 5 -T3 -x hostname:web -x 61:0102 --script=/bin/x",
        "eth0|web|dhclient:-6 -H web -C 01:02 --timeout 5 -cf x",
        "dummy|web|dhcpcd:-Bh web -I id -t30",
        "route|web|add|10.0.5.0/24|via|10.0.0.1",
        "--wait|-i|ib0",
    ];

    netpipe_fuzz::fuzz_text(CASES_PER_PIPEWORK_TEST, &samples, &|line| {
        let args = line.split('|').map(Into::into).collect();
        let Ok(parsed) = pipework::parse_command_line(args).inspect_err(assert_error_printable)
        else {
            return;
        };

        for warning in &parsed.warnings {
            assert_printable(warning);
        }
        let PipeworkAction::Attach(attach_command) = parsed.action else {
            return;
        };

        // Translate the command once for each kind of link that the host could have.
        // A link that is given as `mac:…` has no valid interface name, so `eth0` stands in for it.
        let name = attach_command.link.to_string().parse().unwrap_or(IfName::eth_numbered(0));
        use ExistingLinkKind::{Bridge, Infiniband, Missing, Nic, Ovs};
        for existing_kind in [Missing, Bridge, Ovs, Infiniband, Nic] {
            let translation =
                attach_command.clone().into_attach_request(&name, |_| Ok(existing_kind));
            if let Ok(translation) = translation.inspect_err(assert_error_printable) {
                assert_request_is_valid_and_round_trips(translation.request);
            }
        }
    });
}

fn assert_request_is_valid_and_round_trips(request: crate::AttachRequest) {
    assert_display_parses_back(&request.target);
    assert_display_parses_back(&request.link);
    for address in &request.addresses {
        assert_display_parses_back(address);
    }
    for route in &request.routes {
        assert_display_parses_back(route);
    }
    if let Some(timeout) = &request.dhcp_timeout {
        assert_display_parses_back(timeout);
    }
    if let Some(client_id) = &request.dhcp_client_id {
        assert_display_parses_back(client_id);
    }

    request.validated().unwrap();
}
