//! The options of `attach`, `bridge add`, `network add` and `tunnel add`, each with values to try.

use super::object::TestObjectSpec;

/// Options that say how to do something or select the object, and those that only undo another option. `pkey` is a
/// setting, but needs InfiniBand hardware.
pub const NON_SETTING_OPTIONS: &str = "help dry-run exact replace wait hold ifname no-probe take-default-route \
    no-service no-in no-out no-exit no-internal no-port-security pkey";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RequiredDaemon {
    Dhcp,
    Etcd,
    OpenVswitch,
}

/// One object that changes, among others that do not. [`TestObjectSpec::parse`] has their syntax.
pub struct ChangeCaseGroup {
    pub features: &'static [&'static str],
    pub service: Option<RequiredDaemon>,
    /// Creates links that are not netpipe's.
    pub shell: &'static str,
    /// Commands of netpipe for what the topology file does not list.
    pub commands: &'static [&'static str],
    pub before: &'static [&'static str],
    pub subject: &'static str,
    pub after: &'static [&'static str],
    /// In the row `A > B`, the subject gets the options A, then B instead, and then neither.
    pub rows: &'static [&'static str],
    /// Rows whose changes are also killed and made to fail at each step: one for each kind of change.
    pub faulted: &'static [&'static str],
}

impl ChangeCaseGroup {
    pub fn list_objects<'a>(&self, options: &'a str) -> Vec<TestObjectSpec<'a>> {
        let parse = |text: &&'static str| TestObjectSpec::parse(text, "");
        let mut objects = Vec::from_iter(self.before.iter().map(parse));
        objects.push(TestObjectSpec::parse(self.subject, options));
        objects.extend(self.after.iter().map(parse));
        objects
    }
}

const EMPTY: ChangeCaseGroup = ChangeCaseGroup {
    features: &[],
    service: None,
    shell: "",
    commands: &[],
    before: &[],
    subject: "",
    after: &[],
    rows: &[],
    faulted: &[],
};

const WEB: &str = "attach web link=br0 address=10.0.0.5/24";
const DB: &str = "attach db link=br0 address=10.0.0.6/24";
const DB_ON_OVS: &str = "attach db link=ovs0 address=10.0.0.6/24";
const MEMBER: &str = "attach db link=net:shop address=auto";
const LAN: &str = "network shop bridge=br0 subnet=10.0.0.0/24+fd00::/64 exclude=10.0.0.1+fd00::1";
const TENANT: &str = "network shop tenant=acme subnet=10.0.0.0/24";

pub const ON_BRIDGE: ChangeCaseGroup = ChangeCaseGroup {
    features: &["nftables_netdev"],
    commands: &["network add pool --subnet 10.5.0.0/24", "ip reserve pool 10.5.0.9"],
    before: &["bridge br0 address=10.0.0.1/24", DB],
    subject: WEB,
    rows: &[
        "address=10.0.0.5/23 > address=10.9.0.5/24",
        "address=none",
        "address=auto subnet=10.6.0.0/24 > address=auto subnet=10.7.0.0/24",
        "host-ifname=web0 > host-ifname=web1",
        "mac=02:00:00:00:00:01 > mac=02:00:00:00:00:02",
        "default-route",
        "gateway=10.0.0.1 metric=5 > gateway=10.0.0.1 metric=6 > gateway=10.0.0.1",
        "route=10.7.0.0/24 > route=10.7.0.0/24,via=10.0.0.1+10.8.0.0/24,table=7",
        "sysctl=net.ipv4.ip_default_ttl=32 > sysctl=net.ipv4.ip_default_ttl=48",
        "network=pool address=10.5.0.8/24 > network=pool address=10.5.0.9/24 reserved",
        "no-register",
        "same-subnet",
        "no-announce",
        "no-firewall",
        "port-security > no-port-security",
        "link=eth0 > link=phys:nic1",
    ],
    faulted: &[
        "address=10.0.0.5/24+10.0.0.7/24 no-port-security > address=10.0.0.7/24 port-security > no-port-security",
        "gateway=10.0.0.1 > gateway=10.0.0.2",
        "mtu=1400 > mtu=1300",
        "link=br1",
    ],
    ..EMPTY
};

pub const WITH_IPV6: ChangeCaseGroup = ChangeCaseGroup {
    features: &["nftables_netdev"],
    subject: "attach web link=br0 address=10.0.0.5/24+fd00::5/64",
    rows: &[
        "address=10.0.0.5/24 > address=fd00::5/64",
        "gateway=fd00::1 > gateway=fd00::2+10.0.0.1",
        "route=fd07::/64 > route=fd08::/64,via=fd00::1",
        "port-security > port-security address=fd00::7/64 > no-port-security",
    ],
    faulted: &["address=fd00::5/60 gateway=fd00::1"],
    ..EMPTY
};

pub const IN_TENANT: ChangeCaseGroup = ChangeCaseGroup {
    features: &["nftables"],
    before: &[
        // In the order of the file, so that the tenants get the same numbers.
        "network lab tenant=emca subnet=10.9.0.0/24",
        TENANT,
        "attach db link=net:shop address=auto service=api+www",
        "attach app link=net:lab address=auto",
    ],
    subject: "attach web link=net:shop address=auto",
    rows: &[
        "alias=a+b > alias=b",
        "service=api > service=www",
        "service=alone",
        "out=none > out=internet",
        "mtu=1400",
        "metric=5 > metric=6",
    ],
    faulted: &[
        "publish=8080:80+2222:22 > publish=8080:81",
        "in=db > in=none",
        "address=10.0.0.7/24 publish=8080:80 > link=net:lab",
    ],
    ..EMPTY
};

pub const MACVLAN: ChangeCaseGroup = ChangeCaseGroup {
    features: &["macvlan"],
    subject: "attach web link=eth0 address=192.0.2.5/24",
    rows: &[
        "mode=private > mode=vepa",
        "mode=source source-mac=02:00:00:00:00:01+02:00:00:00:00:02 > mode=source source-mac=02:00:00:00:00:02",
        "mtu=1400 > mtu=1300",
        "gateway=192.0.2.254",
        "link=nic1",
    ],
    faulted: &["host-shim > host-shim address=192.0.2.7/24"],
    ..EMPTY
};

pub const MOVED_NIC: ChangeCaseGroup = ChangeCaseGroup {
    subject: "attach web link=phys:nic1 address=10.0.0.5/24",
    rows: &["mac=02:00:00:00:00:01", "link=phys:nic2"],
    faulted: &["mtu=1400 address=10.0.0.7/24"],
    ..EMPTY
};

pub const VETH_PAIR: ChangeCaseGroup = ChangeCaseGroup {
    subject: "attach web link=veth:netns:db address=10.3.0.1/24",
    rows: &[
        "peer-ifname=left > peer-ifname=right",
        "peer-mac=02:00:00:00:00:01 > peer-mac=02:00:00:00:00:02",
        "mtu=1400",
    ],
    faulted: &["peer-address=10.3.0.2/24 > peer-address=10.3.0.3/24"],
    ..EMPTY
};

pub const DHCP: ChangeCaseGroup = ChangeCaseGroup {
    service: Some(RequiredDaemon::Dhcp),
    subject: "attach web link=br0 address=dhcp no-probe",
    rows: &[
        "dhcp-client-id=one > dhcp-client-id=two",
        "dhcp-hostname=one > dhcp-hostname=two",
        "dhcp-timeout=30 > dhcp-timeout=40",
        "address=dhcp+10.8.0.5/24 > address=10.8.0.5/24",
        "default-route metric=5",
    ],
    faulted: &["mtu=1400 route=10.7.0.0/24"],
    ..EMPTY
};

pub const ON_OVS: ChangeCaseGroup = ChangeCaseGroup {
    features: &["ovs"],
    service: Some(RequiredDaemon::OpenVswitch),
    before: &[DB_ON_OVS],
    subject: "attach web link=ovs0 address=10.0.0.5/24",
    rows: &["address=10.0.0.7/24 mtu=1400", "link=br0"],
    faulted: &["vlan=10 > trunk=10,20"],
    ..EMPTY
};

pub const IN_VLAN: ChangeCaseGroup = ChangeCaseGroup {
    features: &["vlan_filtering"],
    shell: "ip link add lan0 address 02:00:00:00:02:00 up type bridge",
    before: &["attach db link=br0 address=10.0.0.6/24 vlan=10"],
    subject: WEB,
    rows: &["trunk=10,20 > trunk=10,native=5", "link=lan0 vlan=10 vlan-filtering > link=lan0"],
    faulted: &["vlan=10 > vlan=20"],
    ..EMPTY
};

pub const IN_NIC_VLAN: ChangeCaseGroup = ChangeCaseGroup {
    features: &["macvlan", "802.1ad"],
    subject: "attach web link=nic1 address=10.0.0.5/24",
    rows: &["svlan=100 vlan=10 > svlan=200 vlan=10"],
    faulted: &["vlan=10 > vlan=20"],
    ..EMPTY
};

pub const BRIDGE: ChangeCaseGroup = ChangeCaseGroup {
    subject: "bridge br0",
    // With STP, an announcement waits 30 seconds for its port.
    after: &[
        "attach db link=br0 address=10.0.0.6/24 no-announce",
        "attach web link=br0 address=10.0.0.5/24 mtu=1300 no-announce",
    ],
    rows: &[
        "mac=02:00:00:00:00:01 > mac=02:00:00:00:00:02",
        "address=10.0.0.1/24+10.0.0.2/24 > address=10.0.0.2/23",
    ],
    faulted: &[
        "address=10.0.0.1/24+fd00::1/64 > address=10.0.0.2/24",
        "mtu=1400 > mtu=9000",
        "stp",
        "port=nic1 > port=nic2",
    ],
    ..EMPTY
};

pub const VLAN_BRIDGE: ChangeCaseGroup = ChangeCaseGroup {
    features: &["vlan_filtering"],
    subject: "bridge br0",
    after: &[DB],
    faulted: &["vlan-filtering > vlan-filtering vlan-protocol=802.1ad"],
    ..EMPTY
};

pub const OVS_BRIDGE: ChangeCaseGroup = ChangeCaseGroup {
    features: &["ovs"],
    service: Some(RequiredDaemon::OpenVswitch),
    subject: "bridge ovs0",
    after: &[DB_ON_OVS],
    rows: &["ovs datapath=netdev stp", "mac=02:00:00:00:00:01", "port=nic1 > port=nic2"],
    faulted: &["address=10.0.0.1/24 mtu=1400 > address=10.0.0.2/24 mtu=9000"],
    ..EMPTY
};

pub const VXLAN: ChangeCaseGroup = ChangeCaseGroup {
    features: &["vxlan"],
    subject: "tunnel wan kind=vxlan vni=7 remote=192.0.2.2 bridge=br0",
    after: &[DB],
    rows: &[
        "remote=2001:db8::2",
        "local=192.0.2.9",
        "remote= group=239.1.1.1 dev=eth0 > remote= group=239.1.1.2 dev=eth0",
        "dev=eth0",
        "ttl=9 > ttl=10",
        "tos=4 > tos=8",
        "port=4790 > port=4791",
        "no-learning",
        "bridge=br1 > bridge= address=10.8.0.1/24",
    ],
    faulted: &[
        "remote=192.0.2.2+192.0.2.3 > remote=192.0.2.4+192.0.2.3",
        "vni=8",
        "mtu=1300 > mtu=1400",
    ],
    ..EMPTY
};

pub const OVS_TUNNEL: ChangeCaseGroup = ChangeCaseGroup {
    features: &["ovs"],
    service: Some(RequiredDaemon::OpenVswitch),
    subject: "tunnel wan kind=vxlan vni=7 remote=192.0.2.2 bridge=ovs0",
    after: &[DB_ON_OVS],
    rows: &["vni=8", "trunk=10,20 > vlan=10"],
    faulted: &["remote=192.0.2.3+192.0.2.4"],
    ..EMPTY
};

pub const GRETAP: ChangeCaseGroup = ChangeCaseGroup {
    features: &["gretap", "vlan_filtering"],
    subject: "tunnel wan kind=gretap remote=192.0.2.2 bridge=br0",
    after: &["attach db link=br0 address=10.0.0.6/24 vlan=10"],
    rows: &["key=7 > key=8", "vlan=10 > vlan=20", "kind=vxlan vni=7"],
    faulted: &[
        "remote=192.0.2.2+192.0.2.3 > remote=192.0.2.4+192.0.2.3",
        "trunk=10,20 > trunk=10,30",
    ],
    ..EMPTY
};

pub const ROUTED_GRE: ChangeCaseGroup = ChangeCaseGroup {
    features: &["gre"],
    subject: "tunnel wan kind=gre remote=192.0.2.2",
    rows: &["remote=192.0.2.3"],
    faulted: &["address=10.255.0.1/30 route=10.2.0.0/24 > address=10.255.0.5/30 route=10.3.0.0/24"],
    ..EMPTY
};

pub const LAN_NETWORK: ChangeCaseGroup = ChangeCaseGroup {
    features: &["nftables_netdev"],
    subject: LAN,
    after: &[MEMBER],
    rows: &[
        "range=10.0.0.2-10.0.0.9 > range=10.0.0.2-10.0.0.99",
        "exclude=10.0.0.1+fd00::1+10.0.0.50",
        "gateway=10.0.0.1 > gateway=10.0.0.1 default-route",
        "dns=10.0.0.53 > dns=10.0.0.54+fd00::53",
    ],
    faulted: &[
        "mtu=1400 > mtu=9000",
        "gateway=10.0.0.1+fd00::1 default-route > gateway=10.0.0.254+fd00::fe default-route",
        "subnet=10.0.0.0/23+fd00::/60",
        "subnet=10.0.0.0/24 exclude=10.0.0.1",
        "port-security",
    ],
    ..EMPTY
};

pub const TENANT_NETWORK: ChangeCaseGroup = ChangeCaseGroup {
    features: &["nftables"],
    // An omitted gateway would stay as it is.
    subject: "network shop tenant=acme subnet=10.0.0.0/24 gateway=10.0.0.1",
    after: &[MEMBER],
    rows: &[
        "out=none > out=internet",
        "exit=192.0.2.9 > exit=192.0.2.1",
        "mtu=1400 > mtu=1300",
        "subnet=10.0.0.0/24+fd00::/64",
    ],
    faulted: &["in=web > in=none", "subnet=10.0.0.0/23", "exclude=10.0.0.1 gateway=10.0.0.99"],
    ..EMPTY
};

pub const EMPTY_NETWORK: ChangeCaseGroup = ChangeCaseGroup {
    features: &["nftables"],
    subject: "network shop subnet=10.0.0.0/24",
    rows: &[
        "bridge=br0 vlan=10 > bridge=br0 vlan=20 carried-by=trunk",
        "bridge=br0 nat",
        "tenant=acme internal > tenant=acme layer2",
        "tenant=acme ipv6 > tenant=acme",
        "bridge=br0 > bridge=br1",
        "parent=eth0 > parent=eth0 vlan=10",
    ],
    // A move to another tenant has its own test, because that tenant rightly gets a new number.
    faulted: &["tenant=acme"],
    ..EMPTY
};

pub const SHARED_ATTACHMENT: ChangeCaseGroup = ChangeCaseGroup {
    service: Some(RequiredDaemon::Etcd),
    subject: WEB,
    faulted: &["address=10.0.0.7/24 gateway=10.0.0.1 > link=br1"],
    ..EMPTY
};

pub const SHARED_NETWORK: ChangeCaseGroup = ChangeCaseGroup {
    service: Some(RequiredDaemon::Etcd),
    subject: LAN,
    after: &[MEMBER],
    faulted: &["subnet=10.0.0.0/23+fd00::/64 gateway=10.0.0.1+fd00::1 default-route"],
    ..EMPTY
};
