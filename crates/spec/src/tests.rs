//! Table tests of the parsers: which inputs each parser accepts, how values print, and which inputs
//! are rejected.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use crate::*;
use netpipe_base::Error;

/// Asserts that each whitespace-separated input parses, and prints back unchanged.
fn assert_round_trips<T: FromStr<Err = Error> + Display>(inputs: &str) {
    for input in inputs.split_whitespace() {
        let parsed = input.parse::<T>().map_err(|error| error.to_string());
        assert_eq!(parsed.map(|parsed| parsed.to_string()).as_deref(), Ok(input));
    }
}

/// Asserts that the first text of each pair parses to the same value as the second text, and prints
/// as the second text.
fn assert_normalizes<T>(pairs: &[(&str, &str)])
where
    T: FromStr<Err = Error> + Display + Debug + PartialEq,
{
    for (text, canonical) in pairs {
        let parsed: T = text.parse().unwrap();
        assert_eq!(parsed.to_string(), *canonical, "{text}");
        assert_eq!(canonical.parse::<T>().unwrap(), parsed, "{text}");
    }
}

/// Asserts that the parser rejects the empty string, each whitespace-separated input in `words`,
/// and each of `texts`, which may contain whitespace.
fn assert_rejects<T: FromStr>(words: &str, texts: &[&str]) {
    let texts = texts.iter().copied().chain([""]);
    for bad in words.split_whitespace().chain(texts) {
        assert!(bad.parse::<T>().is_err(), "{bad:?} was accepted");
    }
}

fn assert_rejects_with_reason<T: FromStr<Err = Error> + Debug>(texts: &[(&str, &str)]) {
    for (bad, reason) in texts {
        let error = bad.parse::<T>().unwrap_err().to_string();
        assert!(error.contains(reason), "{bad}: {error}");
    }
}

#[test]
fn names() {
    assert_round_trips::<IfName>("eth0 br-lan eth0.10 a abcdefghijklmno wg_0 veth@x");
    assert_rejects::<IfName>(". .. abcdefghijklmnop a/b a:b é -x eth%d", &["a b", "a\n", "a\0"]);

    assert_round_trips::<NetworkName>("lan br0.10@h1 +x .x");
    assert_rejects::<NetworkName>(". .. a/b -a é", &["a b", "a\n"]);

    assert_round_trips::<ComposeName>("a lamp my_project-1 web.1 0 _x");
    assert_rejects::<ComposeName>("-a . a/b é", &["a b", "a\n", "a\u{1b}[31m", &"a".repeat(65)]);

    assert_round_trips::<DhcpHostname>("web web-1.lan 3com");
    assert_rejects::<DhcpHostname>(". a..b -a a- a_b ä", &["a b", "a\n", &"a".repeat(64)]);
    assert_rejects::<DhcpHostname>(&vec!["a".repeat(63); 4].join("."), &[]);

    let id = StoreId::random();
    assert_eq!(id.to_string().parse::<StoreId>().unwrap(), id);
    assert_rejects::<StoreId>("123 0123456g 0123456A +1234567 012345678", &[]);
}

#[test]
fn targets() {
    assert_round_trips::<Target>("web pid:42 netns:blue cgroup:web cgroup:lxc/web /proc/42/ns/net");
    assert_normalizes::<Target>(&[
        ("docker:web", "web"),
        ("/run/netns/blue", "netns:blue"),
        ("path:/proc/42/ns/net", "/proc/42/ns/net"),
    ]);

    assert_rejects::<Target>(
        "-web a/b docker: pid:0 pid:-1 pid:+1 pid:x pid:99999999999 netns: netns:.. netns:a/b lxc:x
         cgroup: cgroup:/web cgroup:web/ cgroup:a/../b path:x wéb $(reboot)",
        &["we b", "web\n", "/a\0b", "/a\nb", "/a\u{9b}b"],
    );
    assert_rejects::<Target>("", &["cgroup:a b", "cgroup:a\nb", "/a\u{1b}[31mb", "path:/a\u{7f}b"]);
    assert_rejects::<Target>(&"a".repeat(1 << 20), &[]);
}

#[test]
fn links() {
    assert_round_trips::<LinkSpec>("br0 bridge:lan");
    assert_rejects::<LinkSpec>("bridge: nonsense:br0 bridge:a/b bridge:br0:x", &["br 0"]);
    assert_rejects::<LinkArg>("mac: mac:eth0 macvlan:mac:26:2e x:mac:26:2e:71:98:60:8f", &[]);

    assert_round_trips::<NicSubinterfaceMode>("bridge private vepa passthru source l2 l3 l3s");
    assert_rejects::<NicSubinterfaceMode>("l4", &[]);
    assert_rejects::<IpoibMode>("datagrams", &[]);

    for text in ["0x8001", "0x1", "1", "32769", "0X0001"] {
        assert_eq!(text.parse::<Pkey>().unwrap().to_string(), "0x8001");
    }
    assert_eq!("0xffff".parse::<Pkey>().unwrap().number(), 0xffff);
    assert_rejects::<Pkey>("0 0x 0x0 0x8000 32768 0x10000 65536 -1 +1 x 0x+1 8001h", &[" 1"]);
}

#[test]
fn addresses() {
    assert_round_trips::<AddressSpec>(
        "10.0.0.5/24 10.0.0.5/24@10.0.0.1 fd00::5/64 fd00::5/64@fd00::1 fd00::5/64@fe80::1
         10.0.0.0/31 10.0.0.1/32 fd00::/127 198.51.100.9/32@203.0.113.1 auto dhcp dhcp6 slaac none",
    );
    assert_normalizes::<AddressSpec>(&[
        ("0/0", "none"),
        ("10.0.0.6/255.255.255.0", "10.0.0.6/24"),
        ("FD00::5/64@FE80::1", "fd00::5/64@fe80::1"),
    ]);
    assert_rejects::<AddressSpec>(
        "10.0.0.5 10.0.0.5/ 10.0.0.5/33 10.0.0.5/0 10.0.0.5/+8 10.0.0.5/024x 10.0.0/24 10.0.0.0/24
         10.0.0.255/24 224.0.0.1/24 255.255.255.255/32 127.0.0.1/8 0.0.0.0/8 0.0.0.1/24 fd00::/64
         ff02::1/64 ::1/128 ::/64 fd00::5/129 10.0.0.5/24@10.0.1.1 10.0.0.5/24@10.0.0.5
         10.0.0.5/24@fd00::1 10.0.0.5/24@ 10.0.0.5/24@10.0.0.255 10.0.0.5/24@x dhcp4 DHCP dhcp/24
         slaac@fe80::1 10.0.0.6/255.0.255.0 10.0.0.6/0.0.0.0 fd00::5/255.255.255.0
         198.51.100.9/32@198.51.100.9 198.51.100.9/32@203.0.113.255 198.51.100.9/32@203.0.113.0
         198.51.100.9/32@255.255.255.255 198.51.100.9/32@fe80::1",
        &[],
    );

    assert_rejects::<AddressRange>("10.0.0.9-10.0.0.1 10.0.0.1-fd00::1 x-y 10.0.0.1-", &[]);
    assert_round_trips::<IpReservationSpec>("10.0.0.5 web=10.0.0.5 auto db-2=auto v6=fd00::5");
    assert_rejects::<IpReservationSpec>(
        "=10.0.0.5 web= 10.0.0.5/24 1=10.0.0.5 a=b=10.0.0.5 web=10.0.0.256",
        &["a b=auto"],
    );

    assert_normalizes::<Mac>(&[("02:AB:cd:00:00:01", "02:ab:cd:00:00:01")]);
    assert_rejects::<MacArg>(
        "02:00:00:00:00 02:00:00:00:00:00:00 01:00:5e:00:00:01 ff:ff:ff:ff:ff:ff 00:00:00:00:00:00
         02:00:00:00:00:0g 2:0:0:0:0:1 01-00-5e-00-00-01 U: +2:00:00:00:00:01",
        &[],
    );
}

#[test]
fn subnets() {
    for (text, network) in [
        ("10.1.0.0/16", "10.1.0.0/16"),
        ("10.1.0.0/255.255.0.0", "10.1.0.0/16"),
        ("FD00::/64", "fd00::/64"),
    ] {
        assert_eq!(parse_subnet(text).unwrap().to_string(), network);
        assert_eq!(parse_subnet_or_host_destination(text).unwrap().to_string(), network);
    }

    // A missing prefix length is an error. The hint suggests the likely length, based on the
    // trailing zeros.
    for (text, hint) in [
        ("10.0.0.0", "write 10.0.0.0/8"),
        ("10.1.0.0", "write 10.1.0.0/16"),
        ("10.1.2.0", "write 10.1.2.0/24"),
        ("2001:db8:5::", "write 2001:db8:5::/64"),
    ] {
        assert_eq!(parse_subnet(text).unwrap_err().hints(), [hint]);
        assert_eq!(parse_subnet_or_host_destination(text).unwrap_err().hints(), [hint]);
    }

    assert_eq!(parse_subnet("10.1.2.3").unwrap_err().hints(), ["write 10.1.2.0/24"]);
    assert_eq!(parse_subnet_or_host_destination("10.1.2.3").unwrap().to_string(), "10.1.2.3/32");
    assert_eq!(parse_ip("10.0.0.5/24").unwrap_err().hints().len(), 1);
}

#[test]
fn values_are_taken_as_other_tools_write_them() {
    assert_normalizes::<RouteSpec>(&[
        ("10.2.0.0/16 via 10.0.0.1", "10.2.0.0/16,via=10.0.0.1"),
        (" to 10.2.0.0/16  gw 10.0.0.1 priority 5 table main", "10.2.0.0/16,via=10.0.0.1,metric=5"),
        ("default via inet6 fe80::1 table 7 mtu 1400", "::/0,via=fe80::1,table=7,mtu=1400"),
    ]);
    assert_rejects_with_reason::<RouteSpec>(&[
        ("10.2.0.0/16 via", "`via` is not a gateway"),
        ("10.2.0.0/16 via 10.0.0.1 via 10.0.0.2", "`via 10.0.0.2` is not a part"),
        ("10.2.0.0/16 via 10.0.0.1 dev eth1", "`dev eth1` is not a part"),
        ("10.2.0.0/16 onlink via 10.0.0.1", "`onlink` is not a part"),
        ("default metric 5", "needs a gateway"),
    ]);
    assert_normalizes::<AddressRange>(&[
        ("10.0.0.128/25", "10.0.0.128-10.0.0.255"),
        ("fd00::100/120", "fd00::100-fd00::1ff"),
    ]);
    assert_rejects::<AddressRange>("10.0.0.5/24 10.0.0.0/33", &[]);
    assert_normalizes::<TunnelKey>(&[("0.0.1.7", "263"), ("0x10", "16")]);
    assert_rejects::<TunnelKey>("0x 0x+1 1.2.3", &[]);
    assert_normalizes::<Sysctl>(&[("net.ipv4.ip_forward = 1", "net/ipv4/ip_forward=1")]);
}

#[test]
fn routes_and_settings() {
    assert_round_trips::<RouteSpec>(
        "10.1.0.0/16 10.1.0.0/16,via=10.0.0.1,metric=5 fd01::/48,via=fe80::1",
    );
    assert_round_trips::<RouteSpec>("0.0.0.0/0,via=10.0.0.1,table=100 fd01::/48,table=4294967295");
    let default: RouteSpec = "default,via=fe80::1,table=7".parse().unwrap();
    assert_eq!(default.to_string(), "::/0,via=fe80::1,table=7");

    assert_rejects::<RouteSpec>(
        "default,table=7 10.1.0.0/16,table=main 10.1.0.0/16,table=0 10.1.0.0/16,table=254",
        &[],
    );
    assert_rejects::<RouteSpec>(
        "default 10.1.0.0 10.1.0.1/16 10.1.0.0/33 10.1.0.0/16,via= 10.1.0.0/16,via=fd00::1 10.1.0.0/16,mtu=0
         10.1.0.0/16,metric=-1 10.1.0.0/16,via=10.0.0.1,via=10.0.0.2 10.1.0.0/16,dev=x
         10.1.0.0/16,via=0.0.0.0",
        &[],
    );

    assert_rejects::<Sysctl>(
        "net.ipv4.ip_forward net.ipv4.ip_forward= kernel.panic=1 net/../kernel/panic=1 net//x=1
         vm.swappiness=1 =1",
        &["net.ipv4.x=1\n2"],
    );
}

#[test]
fn places_of_a_switchs_database() {
    assert_normalizes::<OvsdbRemote>(&[
        ("unix:/run/ovs/db.sock", "unix:/run/ovs/db.sock"),
        ("unix:///run/db.sock", "unix:/run/db.sock"),
        ("//run//db.sock", "unix:/run/db.sock"),
        ("/run/a:b.sock", "unix:/run/a:b.sock"),
        ("tcp:127.0.0.1:6641", "tcp:127.0.0.1:6641"),
        ("tcp:127.0.0.1", "tcp:127.0.0.1:6640"),
        ("tcp:[::1]:6640", "tcp:[::1]:6640"),
        ("tcp:[::1]", "tcp:[::1]:6640"),
    ]);

    assert_rejects::<OvsdbRemote>(
        "unix: unix:db.sock db.sock tcp:10.0.0.1:6640 tcp:0.0.0.0:6640 tcp:127.0.0.1:0
         tcp:127.0.0.1:65536 tcp:localhost:6640 tcp: ssl:127.0.0.1:6640 punix:/run/db.sock
         http://127.0.0.1",
        &["unix:/a\0b", "/a\nb", &format!("unix:/{}", "x".repeat(107))],
    );
}

#[test]
fn numbers() {
    assert_eq!("16777215".parse::<Vni>().unwrap().0, 0x00ff_ffff);
    assert_rejects::<Vni>("0 16777216 +1 -1 0x1 99999999999", &["1 "]);
    assert_eq!("4294967295".parse::<TunnelKey>().unwrap().0, u32::MAX);
    assert_rejects::<TunnelKey>("4294967296", &[]);
    assert_rejects::<UdpPort>("0 65536", &[]);

    assert_eq!("inherit".parse::<TunnelTtl>().unwrap().0, 0);
    assert_rejects::<TunnelTtl>("0 256 +1 0x -1", &[]);
    assert_eq!("0x10".parse::<TunnelTos>().unwrap().0, 16);
    assert_rejects::<TunnelTos>("256 1", &[]);

    assert_rejects::<Mtu>("67 65536 +1500 1500x -1", &[]);
    assert_eq!("3600".parse::<DhcpTimeout>().unwrap(), DhcpTimeout(3600));
    assert_eq!("1m30s".parse::<DhcpTimeout>().unwrap(), DhcpTimeout(90));
    assert_rejects::<DhcpTimeout>("0 +5 -1 3601 1.5 1.5s 61m", &[]);
}

#[test]
fn client_ids() {
    assert_round_trips::<DhcpClientId>("web-1 host/web/eth1 01:02:00:00:00:00:01 00:00 ff:01 01");
    assert_rejects::<DhcpClientId>(": 0:1 01: 01:0g 01:+1 ä", &["a b", &"x".repeat(128)]);
    assert_rejects::<DhcpClientId>(&vec!["00"; 129].join(":"), &[]);
}

#[test]
fn vlans() {
    assert_round_trips::<VlanId>("1 10 4094");
    assert_rejects_with_reason::<VlanId>(&[
        ("", "it is empty"),
        ("0", "means no VLAN"),
        ("4095", "reserved"),
        ("4096", "larger than 4094"),
        ("99999999999999999999999", "not a number"),
        ("-1", "not a number"),
        ("+1", "not a number"),
        ("1 ", "not a number"),
        ("x", "not a number"),
    ]);
    assert_eq!(serde_json::to_string(&VlanId::new(10)).unwrap(), "10");
    assert!(serde_json::from_str::<VlanId>("4095").is_err());

    assert_round_trips::<VlanSet>("1 10,20-29 63-65,4094");
    assert_normalizes::<VlanSet>(&[("29,20-28", "20-29"), ("5-5", "5")]);
    assert_rejects_with_reason::<VlanSet>(&[
        ("", "it is empty"),
        ("10-5", "`10-5` is not ascending"),
        ("10,10", "10 is listed twice"),
        ("10-20,15", "15 is listed twice"),
        ("10,", "`` is not a VLAN"),
        (",10", "`` is not a VLAN"),
        ("10-", "`` is not a VLAN"),
        ("-10", "`-10` is not a VLAN"),
        ("1-2-3", "`2-3` is not a VLAN"),
        ("0-4095", "`0` is not a VLAN"),
        ("1-4095", "`4095` is not a VLAN"),
        ("10;20", "`10;20` is not a VLAN"),
        ("native=5", "`native=5` is not a VLAN"),
    ]);
}

#[test]
fn ports_in_vlans() {
    assert_round_trips::<Trunk>("10 10,20-29 10,native=5 1-4094");
    assert_normalizes::<Trunk>(&[
        ("20-29,10", "10,20-29"),
        ("10,11,12", "10-12"),
        ("10-12,native=11", "10,12,native=11"),
    ]);

    assert_rejects_with_reason::<Trunk>(&[
        ("", "it is empty"),
        ("native=5", "once, after the list"),
        ("10,native=10", "no VLAN but the native one"),
        ("native=5,10", "once, after the list"),
        ("10,native=5,native=6", "once, after the list"),
        ("10,native=0", "`0` is not a VLAN"),
        ("10,native=", "`` is not a VLAN"),
        ("10,", "`` is not a VLAN"),
    ]);

    assert_round_trips::<PortVlanMode>("10 trunk:10 trunk:10,20-29,native=5");
    assert_round_trips::<VlanProtocol>("802.1Q 802.1ad");
    assert_rejects::<VlanProtocol>("802.1x", &[]);
}

#[test]
fn measures_of_a_shape() {
    assert_round_trips::<BytesPerSecond>("10mbit 1500kbit 8008bit 1gbit 1000gbit");
    assert_rejects::<BytesPerSecond>(
        "mbit 10 -1mbit 1e6bit 10mbitt 1..5mbit 1.mbit .5mbit 999bit 1001gbit
         99999999999999999999tbit ١mbit",
        &["10 mbit", "10mbit\n"],
    );

    assert_round_trips::<ByteSize>("1601b 32kb 1mb");
    assert_rejects::<ByteSize>("0 4gb kb -1 10q 0.1", &[]);
    assert_round_trips::<Nanoseconds>("1s 1500ms 200us 1ns");
    assert_rejects::<Nanoseconds>("0ms 100 3601s 1m -1ms 0.1ns", &[]);
    assert_round_trips::<Percent>("1% 0.1% 33.333333% 100% 0.000001%");
    assert_rejects::<Percent>("0% 1 101% 100.000001% 1%% -1% 0.0000001%", &[]);
}

#[test]
fn near_misses_of_names() {
    let names = ["web", "db", "shop-api-1", "shop-api-2", "proxy"];
    for (input, expected) in [
        ("wbe", Some("web")),
        ("Web", Some("web")),
        ("web1", Some("web")),
        ("api", Some("shop-api-1")),
        ("shop_api_2", Some("shop-api-2")),
        ("prosy", Some("proxy")),
        ("cache", None),
        ("br0", None),
    ] {
        assert_eq!(find_similar_name(input, names), expected, "{input}");
    }

    assert_eq!(find_similar_name("H2", ["h1", "h2"]), Some("h2"));
}
