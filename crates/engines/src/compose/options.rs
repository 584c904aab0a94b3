//! The options of a `provider:` service, and what they mean.

use std::net::IpAddr;

use clap::Args;
use clap::builder::BoolishValueParser;
use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result};
use netpipe_spec::options::by;
use netpipe_spec::{
    AddressRange, Datapath, IfName, LinkSpec, Mtu, NetworkName, NetworkSpec, Reservation, Segment,
    SegmentBridge, StaticAddress, TunnelKind, TunnelOptions, TunnelSpec, VlanId,
};

/// The options of a service. `metadata` returns the help text of each.
#[derive(Debug, Args)]
pub struct Options {
    /// The bridge, created if it is missing: NAME, bridge:NAME, or ovs:NAME for Open vSwitch
    #[arg(long, value_name = "BRIDGE")]
    bridge: Option<LinkSpec>,
    /// An address of the host on the bridge; may be a list
    #[arg(long, value_name = "ADDRESS")]
    #[arg(value_delimiter = ',')]
    bridge_address: Vec<StaticAddress>,
    /// The bridge's MTU in bytes
    #[arg(long, value_name = "N")]
    bridge_mtu: Option<Mtu>,
    /// An interface of the host that becomes a port of the bridge; may be a list
    #[arg(long, value_name = "IF")]
    bridge_port: Vec<IfName>,
    /// Run the spanning tree protocol on the bridge
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    stp: Option<bool>,
    /// Turn on VLAN filtering on the bridge
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    vlan_filtering: Option<bool>,
    /// The datapath of Open vSwitch: system (kernel) or netdev (userspace)
    #[arg(long, value_name = "TYPE")]
    datapath: Option<Datapath>,
    /// The VLAN of the network on the bridge, and of a tunnel without a trunk
    #[arg(long, value_name = "N")]
    vlan: Option<VlanId>,
    /// The network, registered if it is missing; `attach` connects to it as net:NAME
    #[arg(long, value_name = "NAME")]
    network: Option<NetworkName>,
    /// A subnet of the network; may be a list
    #[arg(long, value_name = "SUBNET", value_parser = by(netpipe_spec::subnet), value_delimiter = ',')]
    subnet: Vec<IpNetwork>,
    /// The router of a subnet; may be a list
    #[arg(long, value_name = "IP", value_parser = by(netpipe_spec::ip), value_delimiter = ',')]
    gateway: Vec<IpAddr>,
    /// Addresses that `auto` assigns, FIRST-LAST; may be a list
    #[arg(long, value_name = "RANGE")]
    #[arg(value_delimiter = ',')]
    range: Vec<AddressRange>,
    /// Addresses that `auto` never assigns, FIRST-LAST or one; may be a list
    #[arg(long, value_name = "RANGE")]
    #[arg(value_delimiter = ',')]
    exclude: Vec<AddressRange>,
    /// Let the network's containers send only from their own MAC and IP addresses
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    port_security: Option<bool>,
    /// An address of the network to reserve, [LABEL=]IP or [LABEL=]auto; may be a list
    #[arg(long, value_name = "ADDRESS")]
    #[arg(value_delimiter = ',')]
    address: Vec<Reservation>,
    /// The tunnel to another host, created if it is missing; becomes a port of the bridge
    #[arg(long, value_name = "NAME")]
    tunnel: Option<IfName>,
    /// The kind of tunnel: gre, gretap, ip6gretap, vxlan or geneve
    #[arg(long, value_name = "KIND", default_value = "gretap")]
    kind: TunnelKind,
    #[command(flatten)]
    ends: TunnelOptions,
    /// The VLANs that the tunnel carries with tags, such as 10,20-29; may be a list
    #[arg(long, value_name = "LIST")]
    trunk: Vec<String>,
    /// Learn MACs from frames that a vxlan tunnel receives
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    learning: Option<bool>,
    /// An address of this host on a tunnel without a bridge; may be a list
    #[arg(long, value_name = "ADDRESS")]
    #[arg(value_delimiter = ',')]
    tunnel_address: Vec<StaticAddress>,
    /// A subnet behind the other host of a gre tunnel; may be a list
    #[arg(long, value_name = "SUBNET", value_parser = by(netpipe_spec::destination))]
    #[arg(value_delimiter = ',')]
    route: Vec<IpNetwork>,
    // Compose drops options that are not declared, so these two would be ignored in silence.
    /// Not supported: access lists need a tenant's network, which a provider does not create
    #[arg(long = "in", value_name = "LIST")]
    inbound: Vec<String>,
    /// Not supported, for the same reason as `in`
    #[arg(long = "out", value_name = "LIST")]
    outbound: Vec<String>,
}

/// A service's options for each part. After `=` stands the name in the part's own command, if it differs.
const BRIDGE: &str =
    "bridge-address=address bridge-mtu=mtu bridge-port=port stp vlan-filtering datapath";
const NETWORK: &str = "subnet gateway range exclude port-security";
const TUNNEL: &str =
    "local remote group key vni dev ttl tos port mtu trunk route tunnel-address=address";

/// Collects the given options, as `option=value`.
#[derive(Default)]
struct Asked(Vec<String>);

impl Asked {
    fn add<T: ToString>(&mut self, name: &str, values: impl IntoIterator<Item = T>) {
        let values = values.into_iter().map(|value| value.to_string());
        self.0.extend(values.map(|value| format!("{name}={value}")));
    }

    /// Whether there is one of these options.
    fn has(&self, options: &str) -> bool {
        let name = |option: &str| option.split('=').next().map(str::to_owned);
        let mut options = options.split(' ').map(name);
        options.any(|option| self.0.iter().any(|asked| name(asked) == option))
    }
}

impl Options {
    fn trunk(&self) -> Option<String> {
        (!self.trunk.is_empty()).then(|| self.trunk.join(","))
    }

    fn asked(&self) -> Asked {
        let mut asked = Asked::default();
        asked.add("bridge", &self.bridge);
        asked.add("bridge-address", &self.bridge_address);
        asked.add("bridge-mtu", self.bridge_mtu.map(|mtu| mtu.0));
        asked.add("bridge-port", &self.bridge_port);
        asked.add("stp", self.stp);
        asked.add("vlan-filtering", self.vlan_filtering);
        asked.add("datapath", self.datapath);
        asked.add("vlan", self.vlan);
        asked.add("network", &self.network);
        asked.add("subnet", &self.subnet);
        asked.add("gateway", &self.gateway);
        asked.add("range", &self.range);
        asked.add("exclude", &self.exclude);
        asked.add("port-security", self.port_security);
        asked.add("address", &self.address);
        asked.add("tunnel", &self.tunnel);
        asked.add("local", self.ends.local);
        asked.add("remote", &self.ends.remote);
        asked.add("group", self.ends.group);
        asked.add("key", self.ends.key);
        asked.add("vni", self.ends.vni);
        asked.add("dev", &self.ends.dev);
        asked.add("port", self.ends.port);
        asked.add("mtu", self.ends.mtu.map(|mtu| mtu.0));
        asked.add("trunk", self.trunk());
        asked.add("learning", self.learning);
        asked.add("tunnel-address", &self.tunnel_address);
        asked.add("route", &self.route);
        asked
    }

    pub fn segment(self) -> Result<Segment> {
        if !self.inbound.is_empty() || !self.outbound.is_empty() {
            let why = "access lists cannot be enforced: a provider's network belongs to no tenant";
            return Err(Error::usage(why).hint(
                "declare the network with `driver: netpipe` and `driver_opts: {tenant: NAME, in: LIST}`",
            ));
        }
        let mut asked = self.asked();
        let parts = [("bridge", BRIDGE), ("network", NETWORK), ("tunnel", TUNNEL)];
        for (what, options) in parts.into_iter().chain([("tunnel", "learning")]) {
            if !asked.has(what) && asked.has(options) {
                let text = format!("there are options of a {what}, but no name");
                return Err(Error::usage(text).hint(format!("pass the option `{what}` as well")));
            }
        }
        if self.tunnel.is_some() {
            asked.add("kind", [self.kind]);
            asked.add("ttl", [self.ends.ttl.0]);
            asked.add("tos", [self.ends.tos.0]);
        }
        self.into_segment(asked.0)?.validated()
    }

    fn into_segment(self, asked: Vec<String>) -> Result<Segment> {
        let trunk = self.trunk().map(|text| text.parse()).transpose()?;
        let bridge = self.bridge.map(|link| SegmentBridge {
            link,
            addresses: self.bridge_address,
            mtu: self.bridge_mtu,
            ports: self.bridge_port,
            stp: self.stp.unwrap_or_default(),
            vlan_filtering: self.vlan_filtering.unwrap_or_default(),
            datapath: self.datapath,
        });
        let bridge_name = bridge.as_ref().map(|bridge| bridge.link.name.clone());
        let network = self.network.map(|name| {
            let spec = NetworkSpec {
                bridge: bridge_name.clone(),
                vlan: self.vlan,
                subnets: self.subnet,
                gateways: self.gateway,
                ranges: self.range,
                exclude: self.exclude,
                port_security: self.port_security.unwrap_or_default(),
                ..NetworkSpec::default()
            };
            (name, spec)
        });
        let tunnel = self.tunnel.map(|name| TunnelSpec {
            learning: self.learning.unwrap_or(true),
            bridge: bridge_name.filter(|_| self.kind.has_frames()),
            addresses: self.tunnel_address,
            routes: self.route,
            ..self.ends.spec(self.kind, name)
        });
        let vlan = self.vlan.filter(|_| self.kind.has_frames());
        Ok(Segment {
            bridge,
            network,
            vlan: self.vlan,
            tunnel: tunnel.map(|it| it.for_network(vlan, trunk)).transpose()?,
            addresses: self.address,
            asked,
        })
    }
}

/// The given ones of these options, as words of the part's own command.
fn words(asked: &[String], options: &str) -> String {
    let each = options.split(' ').flat_map(|option| {
        let (name, option) = option.split_once('=').unwrap_or((option, option));
        let asked = asked.iter().filter_map(|one| one.split_once('='));
        let values = asked.filter(move |(asked, _)| *asked == name);
        values.map(move |(_, value)| match value {
            "true" => format!(" --{option}"),
            "false" => String::new(),
            _ => format!(" --{option} {value}"),
        })
    });
    each.collect()
}

/// The netpipe commands equivalent to `up`.
pub fn commands(segment: &Segment) -> Vec<String> {
    let words = |options: &str| words(&segment.asked, options);
    let mut all = Vec::new();
    if let Some(bridge) = &segment.bridge {
        all.push(format!(
            "netpipe bridge add {}{}",
            bridge.link,
            words(BRIDGE)
        ));
    }
    let on_bridge: String = segment
        .bridge_name()
        .map(|name| format!(" --bridge {name}"))
        .unwrap_or_default();
    if let Some((name, _)) = &segment.network {
        let options = words("vlan") + &words(NETWORK);
        all.push(format!("netpipe network add {name}{on_bridge}{options}"));
    }
    if let Some(tunnel) = &segment.tunnel {
        let mut options = String::new();
        if tunnel.bridge.is_some() {
            options = on_bridge + &tunnel.vlan.map(|_| words("vlan")).unwrap_or_default();
        }
        options += &words(TUNNEL);
        if !tunnel.learning {
            options += " --no-learning";
        }
        let (kind, name) = (tunnel.kind, &tunnel.name);
        all.push(format!("netpipe tunnel add {kind} {name}{options}"));
    }
    if let Some((name, _)) = &segment.network {
        for one in &segment.addresses {
            let ip = one.ip.map_or_else(|| "auto".into(), |ip| ip.to_string());
            all.push(format!("netpipe ip reserve {name} {ip}"));
        }
    }
    all
}
