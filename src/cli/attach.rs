//! `netpipe attach`

use std::net::IpAddr;
use std::time::Duration;

use clap::Args;
use ipnetwork::IpNetwork;

use super::output::Output;
use super::view::{AttachmentView, listed, view};
use super::{Run, by, dhcp, seconds, typed};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::attachment::attach::{self, Change, Outcome};
use crate::ops::attachment::dhcp::hold as holding;
use crate::ops::ipam::network;
use crate::spec::{
    self, AddressSpec, Attachment, DhcpClientId, DhcpHostname, DhcpOptions, DhcpTimeout, IfName,
    LinkArg, LinkMode, Mac, MacSpec, Mtu, NetworkName, NicOptions, Pkey, PortVlan, RouteSpec,
    StaticAddress, Sysctl, Target, Trunk, VlanId,
};

/// How long `--wait` waits without a number, in seconds.
const USUAL_WAIT: &str = "60";

/// Connect a container to a bridge, a network interface or another container
///
/// Creates an interface in the network namespace of TARGET, gives it the addresses, and registers
/// them. If any step fails, netpipe undoes the others. The same command again changes nothing; with
/// a further address it adds that address.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  netpipe attach web br0 10.0.0.5/24
  netpipe attach web br0 10.0.0.5/24@10.0.0.1 fd00::5/64
  netpipe attach -i eth1 web br0 10.0.0.7/24
  netpipe attach --subnet 10.0.0.0/24 web br0 auto
  netpipe attach --reserved web net:lamp 10.50.0.9/24
  netpipe attach --mac U:web --mtu 1400 web bridge:lan 10.0.0.5/24
  netpipe attach web eth0 10.0.0.5/24@10.0.0.1 --host-shim
  netpipe attach web eth0 10.0.0.5/24 --vlan 10
  netpipe attach web eth0 10.0.0.5/24 --svlan 100 --vlan 10
  netpipe attach web mac:26:2e:71:98:60:8f 10.0.0.5/24 --mode vepa
  netpipe attach web ipvlan:eth0 10.0.0.5/24 --mode l3 --default-route
  netpipe attach web dummy 10.1.1.1/32
  netpipe attach web phys:eth1 192.0.2.5/24
  netpipe attach web veth:db 10.0.0.1/30 --peer-address 10.0.0.2/30
  netpipe attach web ipoib:ib0 10.8.0.5/24 --pkey 0x8001 --mode datagram
  netpipe attach web br0 dhcp --hold
  netpipe attach web eth0 dhcp slaac --dhcp-timeout 60
  netpipe attach --wait=30 later br0 none

LINK:
  br0, bridge:lan   a bridge, through a veth pair; a missing bridge `br…` is created
  eth0              a macvlan on that network interface, with a MAC of its own
  ipvlan:eth0       an ipvlan, with the MAC of the network interface
  mac:MAC           a macvlan on the network interface with that MAC
  phys:eth1         the network interface itself; `detach` returns it to the host, and so
                    does `gc` if the container is gone. Bridge ports, interfaces with others
                    on top, and the one of the host's default route are refused
  veth:TARGET2      a veth pair to another container; `detach` of either end removes it
  ipoib:ib0         a child of an InfiniBand interface; tested without such hardware
  net:acme          the bridge and the VLAN of a registered network
  dummy             an interface without a link

ADDRESS:
  auto              a free address of each subnet of the network
  dhcp, dhcp6       from a DHCP server, which gets the container's name as host name
  slaac             from router advertisements
  none              no address
  The kernel removes a dynamic address when its lease ends, unless --hold or
  `netpipe dhcp hold` renews it. netpipe applies the routes and the MTU of a lease and
  records its name servers. It adds the default route if the container has none of that
  family, or with --default-route or --metric.

VLANs and host access on a network interface:
  --vlan 10 creates eth0.10 if it is missing, and removes it after its last use. With
  --svlan 100 that is eth0.100.10 (QinQ). The host and the macvlans and ipvlans on its
  interface cannot reach each other, unless --host-shim adds an interface and routes for
  that.")]
pub struct Attach {
    /// The container's name or id, or another network namespace: pid:N, netns:NAME, cgroup:NAME or
    /// a path
    target: Target,
    /// The bridge (br0, bridge:lan), network interface (eth0, ipvlan:eth0, phys:eth1), container
    /// (veth:db), registered network (net:acme) or `dummy` to connect to
    link: LinkArg,
    /// 10.0.0.5/24, 10.0.0.5/24@10.0.0.1 with a default gateway, fd00::5/64, auto, dhcp, dhcp6,
    /// slaac or none
    #[arg(value_name = "ADDRESS")]
    #[arg(num_args = 0.., allow_hyphen_values = false, value_delimiter = ',')]
    addresses: Vec<AddressSpec>,
    /// Use addresses that `ip reserve` or a Compose service reserved; `detach` returns them to that
    /// state
    #[arg(long)]
    reserved: bool,
    /// The interface in the container [default: the first free of np0, np1… beside networks of the
    /// container's engine, and of eth1, eth2… elsewhere]
    #[arg(short = 'i', long, value_name = "NAME")]
    ifname: Option<IfName>,
    /// The host's end of the veth pair [default: a name made from target and interface]
    #[arg(long, value_name = "NAME")]
    host_ifname: Option<IfName>,
    /// The VLAN of the link, untagged in the container: of the bridge port, or on the NIC
    #[arg(long, value_name = "N", conflicts_with = "trunk")]
    vlan: Option<VlanId>,
    /// The tagged VLANs of the bridge port, such as 10,20-29 or 10,20,native=5
    #[arg(long, value_name = "LIST")]
    trunk: Option<Trunk>,
    /// The outer VLAN (802.1ad) on the NIC, around --vlan
    #[arg(long, value_name = "N")]
    svlan: Option<VlanId>,
    /// The mode of macvlan (bridge, private, vepa, passthru, source), ipvlan (l2, l3, l3s) or IPoIB
    /// (datagram, connected) [default: bridge, l2]
    #[arg(long)]
    mode: Option<LinkMode>,
    /// A MAC whose frames a macvlan in mode `source` accepts; repeatable
    #[arg(long = "source-mac", value_name = "MAC")]
    #[arg(value_delimiter = ',')]
    source_macs: Vec<Mac>,
    /// Add an interface on the same NIC through which the host reaches the container
    #[arg(long)]
    host_shim: bool,
    /// Turn on VLAN filtering on a bridge that netpipe did not create, until its last VLAN port is
    /// removed
    #[arg(long)]
    vlan_filtering: bool,
    #[command(flatten)]
    kinds: KindOptions,
    /// The MAC in the container; U:STRING gives the same one each time
    #[arg(long, value_name = "MAC")]
    mac: Option<MacSpec>,
    /// The MTU of both ends in bytes [default: the bridge's]
    #[arg(long)]
    mtu: Option<Mtu>,
    /// The default gateway, one per address family; replaces an existing default route
    #[arg(long = "gateway", value_name = "IP", value_parser = by(spec::ip), value_delimiter = ',')]
    gateways: Vec<IpAddr>,
    /// Add a default route through this link: to the network's gateway, to the bridge's own address,
    /// or to the link itself where it needs no gateway
    #[arg(long)]
    default_route: bool,
    /// The metric of the default route, which then joins the existing ones but for one of the same
    #[arg(long, value_name = "N")]
    metric: Option<u32>,
    /// A further route, DST[,via=GATEWAY][,metric=N][,table=N]; repeatable
    #[arg(long = "route", value_name = "ROUTE")]
    routes: Vec<RouteSpec>,
    /// A kernel setting in the container, such as net.ipv4.ip_forward=1; repeatable
    #[arg(long = "sysctl", value_name = "KEY=VALUE")]
    sysctls: Vec<Sysctl>,
    /// The network that registers the addresses [default: the link's]
    #[arg(long, value_name = "NAME")]
    network: Option<NetworkName>,
    /// A subnet from which `auto` takes addresses; repeatable
    #[arg(long = "subnet", value_name = "SUBNET", value_parser = by(spec::subnet))]
    #[arg(value_delimiter = ',')]
    subnets: Vec<IpNetwork>,
    /// Wait until the container runs, for at most 60 or SECONDS seconds
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = USUAL_WAIT, value_parser = seconds::<u64>(1..=86_400))]
    wait: Option<u64>,
    /// Stay and renew the leases until the container ends; `--hold=background` does it in a process
    /// of its own (see netpipe-dhcp(1))
    #[arg(long, value_name = "WHERE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "foreground", hide_possible_values = true)]
    hold: Option<dhcp::Manner>,
    /// Do not register the addresses
    #[arg(long)]
    no_register: bool,
    /// Do not ask the network whether an address or the MAC is in use
    #[arg(long)]
    no_probe: bool,
    /// Accept an address in the subnet of another interface of the container
    #[arg(long)]
    same_subnet: bool,
    /// Do not announce the addresses (gratuitous ARP, unsolicited neighbour advertisement)
    #[arg(long)]
    no_announce: bool,
    /// Do not add a firewall rule, even if the host drops the bridge's traffic
    #[arg(long)]
    no_firewall: bool,
    /// Make the interface anew if it differs in more than further addresses: it then has only what
    /// is named here, and its other addresses are freed
    #[arg(long)]
    replace: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Options for veth pairs between containers, moved network interfaces, InfiniBand and DHCP.
#[derive(Debug, Clone, Default, Args)]
struct KindOptions {
    /// The interface in the other container [default: the first free ethN, from eth1]
    #[arg(long, value_name = "NAME")]
    peer_ifname: Option<IfName>,
    /// An address of the other container's end, such as 10.0.0.2/30; repeatable
    #[arg(long = "peer-address", value_name = "ADDRESS")]
    #[arg(value_delimiter = ',')]
    peer_addresses: Vec<StaticAddress>,
    /// The MAC of the other container's end, or U:STRING
    #[arg(long, value_name = "MAC")]
    peer_mac: Option<MacSpec>,
    /// Move the network interface even if the host's default route uses it
    #[arg(long)]
    take_default_route: bool,
    /// The partition of an InfiniBand child [default: its parent's]
    #[arg(long, value_name = "KEY")]
    pkey: Option<Pkey>,
    /// The client id for DHCP servers, a text or octets such as 01:02:… [default: made from host,
    /// target and interface]
    #[arg(long, value_name = "ID")]
    dhcp_client_id: Option<DhcpClientId>,
    /// The host name for DHCP servers [default: the container's name]
    #[arg(long, value_name = "NAME")]
    dhcp_hostname: Option<DhcpHostname>,
    /// The time to wait for a DHCP server or a router [default: 20]
    #[arg(long, value_name = "SECONDS")]
    dhcp_timeout: Option<DhcpTimeout>,
}

impl KindOptions {
    fn add_to(self, request: &mut Attachment) -> Result<()> {
        request.take_default_route = self.take_default_route;
        request.ipoib.pkey = self.pkey;
        request.dhcp = DhcpOptions {
            client_id: self.dhcp_client_id,
            hostname: self.dhcp_hostname,
            timeout: self.dhcp_timeout,
        };
        let given = [
            ("--peer-ifname", self.peer_ifname.is_some()),
            ("--peer-address", !self.peer_addresses.is_empty()),
            ("--peer-mac", self.peer_mac.is_some()),
        ];
        if let Some(peer) = &mut request.peer {
            peer.ifname = self.peer_ifname;
            peer.mac = self.peer_mac;
            peer.addresses = self.peer_addresses;
        } else if let Some((option, _)) = given.iter().find(|(_, given)| *given) {
            let needs = format!(
                "{option} needs the link `veth:TARGET`, not `{}`",
                request.link
            );
            return Err(
                Error::usage(needs).hint("name the other target as the link: `veth:TARGET`")
            );
        }
        Ok(())
    }
}

view! {
    pub Report of outcome: Outcome {
        change: Change = outcome.change,
        #[serde(flatten)]
        attachment: AttachmentView<'a> = (&outcome.record).into(),
        warnings: &'a [String] = &outcome.warnings,
    }
}

impl Run for Attach {
    fn only_reads(&self) -> bool {
        self.dry_run
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let wait = self.wait.map(Duration::from_secs);
        let dry_run = self.dry_run;
        let hold = self.hold;
        let request = self.request(ctx)?;
        ctx.typed.set(Some(typed::of_process));
        if hold.is_some() && !request.asks_network(true) && !request.asks_network(false) {
            return Err(Error::usage("--hold needs an address with a lease")
                .hint("give `dhcp`, `dhcp6` or `slaac` as ADDRESS"));
        }
        if dry_run {
            return out.commands(attach::dry_run(ctx, &request, wait));
        }
        let outcome = attach::attach(ctx, &request, wait)?;
        out.json(&Report::from(&outcome));
        line(&outcome, out);
        match hold {
            Some(manner) => {
                ctx.warnings().iter().for_each(|warning| out.warn(warning));
                if outcome.outlives_holder() {
                    holding::await_nobody(ctx, &outcome.record.owner)?;
                }
                dhcp::keep(ctx, out, &outcome.record.owner, manner)
            }
            None => Ok(()),
        }
    }
}

impl Attach {
    /// The option that only an attachment by itself can have, if there is one.
    pub fn special(&self) -> Option<&'static str> {
        let given = [
            ("--dry-run", self.dry_run),
            ("--wait", self.wait.is_some()),
            ("--hold", self.hold.is_some()),
        ];
        given.iter().find(|(_, is)| *is).map(|(option, _)| *option)
    }

    /// The same unless it has such an option, in the words for a container that its engine starts.
    pub fn for_start(self) -> Result<Self> {
        match self.special() {
            None => Ok(self),
            Some(option) => Err(Error::usage(format!(
                "{option} is not for a container that starts"
            ))),
        }
    }

    pub fn request(self, ctx: &Context) -> Result<Attachment> {
        let meant = network::link(ctx, self.link)?;
        let mut request = Attachment::new(self.target, meant.link, self.addresses);
        request.reserved = self.reserved;
        request.ifname = self.ifname;
        request.host_ifname = self.host_ifname;
        let given = self.vlan.map(PortVlan::Access);
        let given = given.or(self.trunk.map(PortVlan::Trunk));
        request.vlan = network::vlan_in(given, meant.vlan)?;
        request.nic = NicOptions {
            mode: self.mode.and_then(LinkMode::of_nic),
            sources: self.source_macs,
            svlan: self.svlan,
            host_shim: self.host_shim,
        };
        request.vlan_filtering = self.vlan_filtering;
        request.ipoib.mode = self.mode.and_then(LinkMode::of_ipoib);
        request.peer = meant.peer;
        self.kinds.add_to(&mut request)?;
        request.mac = self.mac;
        request.mtu = self.mtu;
        request.gateways = self.gateways;
        request.default_route = self.default_route;
        request.metric = self.metric;
        request.routes = self.routes;
        request.sysctls = self.sysctls;
        request.network = self.network.or(meant.network);
        request.subnets = self.subnets;
        request.register = !self.no_register;
        request.probe = !self.no_probe;
        request.same_subnet = self.same_subnet;
        request.announce = !self.no_announce;
        request.firewall = !self.no_firewall;
        request.replace = self.replace;
        request.validated()
    }
}

pub fn line(outcome: &Outcome, out: &Output) {
    let record = &outcome.record;
    let far = record.peer.as_ref().map(|peer| {
        let addresses = listed(&peer.addresses);
        format!(", other end with {addresses}")
    });
    let warnings = outcome.warnings.iter();
    warnings.for_each(|warning| out.warn(warning));
    let verb = match outcome.change {
        Change::Attached => "attached",
        Change::Extended => "extended",
        Change::Repaired => "repaired",
        Change::Replaced => "replaced",
        Change::Unchanged => "unchanged",
    };
    let (target, ifname, link) = (&record.owner.target, &record.owner.ifname, record.plug());
    let freed = match outcome.freed.is_empty() {
        true => String::new(),
        false => format!(", freed {}", listed(&outcome.freed)),
    };
    out.line(&format!(
        "{verb}: {target} {ifname} in {link} with {}{}{freed}",
        listed(record.own_addresses()),
        far.unwrap_or_default()
    ));
}
