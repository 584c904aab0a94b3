//! The arguments of an attachment as people and engines give them, before the link is looked up.

// The doc comments are help texts, in which brackets mark what is optional.
#![allow(rustdoc::broken_intra_doc_links)]

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::options::options;
use super::{
    AddressSpec, Alias, DhcpClientId, DhcpHostname, DhcpTimeout, IfName, LinkArg, LinkMode, Mac,
    MacSpec, Mtu, NetworkName, Pkey, Publish, RouteSpec, StaticAddress, Sysctl, Trunk, VlanId, ip,
    subnet,
};

// What follows TARGET in `netpipe attach`. The comments of the fields are its help.
#[derive(Debug, Clone, clap::Args)]
pub struct AttachArgs {
    /// The bridge (br0, bridge:lan), network interface (eth0, ipvlan:eth0, phys:eth1), container
    /// (veth:db), registered network (net:acme) or `dummy` to connect to
    pub link: LinkArg,
    /// 10.0.0.5/24, 10.0.0.5/24@10.0.0.1 with a default gateway, fd00::5/64, auto, dhcp, dhcp6,
    /// slaac or none [default for net:NAME: auto]
    #[arg(value_name = "ADDRESS")]
    #[arg(num_args = 0.., allow_hyphen_values = false, value_delimiter = ',')]
    pub addresses: Vec<AddressSpec>,
    #[command(flatten)]
    pub options: AttachOptions,
}

options! {
    #[derive(Default)]
    pub struct AttachOptions {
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
        /// The MAC in the container; U:STRING gives the same one each time
        #[arg(long, value_name = "MAC")]
        mac: Option<MacSpec>,
        /// The MTU of both ends in bytes [default: the bridge's]
        #[arg(long)]
        mtu: Option<Mtu>,
        /// The default gateway, one per address family; replaces an existing default route
        #[arg(long = "gateway", value_name = "IP", value_delimiter = ',')]
        gateways: Vec<IpAddr> = ip,
        /// Add a default route through this link: to the network's gateway, to the bridge's own address,
        /// or to the link itself where it needs no gateway
        #[arg(long)]
        default_route: bool,
        /// The metric of the default route, which then joins the existing ones but for one of the same
        #[arg(long, value_name = "N")]
        metric: Option<u32>,
        /// A further route, DST[,via=GATEWAY][,metric=N][,table=N][,mtu=N][,advmss=N]; repeatable
        #[arg(long = "route", value_name = "ROUTE")]
        routes: Vec<RouteSpec>,
        /// A kernel setting in the container, such as net.ipv4.ip_forward=1; repeatable
        #[arg(long = "sysctl", value_name = "KEY=VALUE")]
        sysctls: Vec<Sysctl>,
        /// A port of the host that leads to the container, [ADDRESS:]HOST-PORT:PORT[/udp], on a network
        /// with --tenant or --nat; repeatable
        #[arg(short = 'p', long, value_name = "PORT")]
        #[arg(value_delimiter = ',')]
        publish: Vec<Publish>,
        /// A further DNS name of the container; repeatable
        #[arg(long = "alias", value_name = "NAME")]
        #[arg(value_delimiter = ',')]
        aliases: Vec<Alias>,
        /// The network that registers the addresses [default: the link's]
        #[arg(long, value_name = "NAME")]
        network: Option<NetworkName>,
        /// A subnet from which `auto` takes addresses; repeatable
        #[arg(long = "subnet", value_name = "SUBNET")]
        #[arg(value_delimiter = ',')]
        subnets: Vec<IpNetwork> = subnet,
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
    }
}
