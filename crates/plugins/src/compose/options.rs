//! The options of a Compose `provider:` service, and their conversion to the network resources that
//! they declare.

use clap::Args;
use clap::builder::BoolishValueParser;

use super::option_names::CliOptionsParsedFromCompose;
use netpipe_base::{Error, Result};
use netpipe_spec::{
    BridgeOptions, DeclaredNetworkResources, IfName, IpReservationSpec, LinkSpec,
    NetworkAddOptions, NetworkName, NetworkSpec, ProviderBridge, TunnelBridgeAndIpOptions,
    TunnelEncapOptions, TunnelKind, TunnelSpec, VlanId, format_as_shell_options,
};

/// The options of a service. `metadata` returns the help text of each.
#[derive(Debug, Clone, Args)]
pub struct ProviderOptions {
    /// The bridge, created if it is missing: NAME, bridge:NAME, or ovs:NAME for Open vSwitch
    #[arg(long, value_name = "BRIDGE")]
    bridge: Option<LinkSpec>,
    #[command(flatten)]
    bridge_part: CliOptionsParsedFromCompose<BridgeOptions>,
    /// The VLAN of the network on the bridge, and of a tunnel without a trunk
    #[arg(long, value_name = "N")]
    vlan: Option<VlanId>,
    /// The network, registered if it is missing; `attach` connects to it as net:NAME
    #[arg(long, value_name = "NAME")]
    network: Option<NetworkName>,
    #[command(flatten)]
    network_part: CliOptionsParsedFromCompose<NetworkAddOptions>,
    /// An address of the network to reserve, [LABEL=]IP or [LABEL=]auto; may be a list
    #[arg(long, value_name = "ADDRESS")]
    #[arg(value_delimiter = ',')]
    address: Vec<IpReservationSpec>,
    /// The tunnel to another host, created if it is missing; becomes a port of the bridge
    #[arg(long, value_name = "NAME")]
    tunnel: Option<IfName>,
    /// The kind of tunnel: gre, gretap, ip6gretap, vxlan or geneve
    #[arg(long, value_name = "KIND", default_value = "gretap")]
    kind: TunnelKind,
    #[command(flatten)]
    ends: CliOptionsParsedFromCompose<TunnelEncapOptions>,
    /// The VLANs that the tunnel carries with tags, such as 10,20-29; may be a list
    #[arg(long, value_name = "LIST")]
    trunk: Vec<String>,
    /// Learn MACs from frames that a vxlan tunnel receives
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    learning: Option<bool>,
    #[command(flatten)]
    tunnel_link: CliOptionsParsedFromCompose<TunnelBridgeAndIpOptions>,
    // Declare `in` and `out` only to reject them: Compose silently drops undeclared options.
    /// Not supported: access lists need a tenant's network, which a provider does not create
    #[arg(long = "in", value_name = "LIST")]
    inbound: Vec<String>,
    /// Not supported, for the same reason as `in`
    #[arg(long = "out", value_name = "LIST")]
    outbound: Vec<String>,
}

fn format_name_value_pairs<T: std::fmt::Display>(
    name: &str,
    values: impl IntoIterator<Item = T>,
) -> Vec<String> {
    Vec::from_iter(values.into_iter().map(|value| format!("{name}={value}")))
}

impl ProviderOptions {
    fn trunk_as_text(&self) -> Option<String> {
        (!self.trunk.is_empty()).then(|| self.trunk.join(","))
    }

    /// Returns the options that were set, as `name=value`. The format must stay stable, because
    /// `up` compares it with records written by other releases. Fails if a bridge, network or
    /// tunnel has options but no name.
    fn to_name_value_pairs(&self) -> Result<Vec<String>> {
        let mut option_pairs = format_name_value_pairs("vlan", self.vlan);
        option_pairs.extend(format_name_value_pairs("address", &self.address));

        let tunnel_pairs = self.tunnel_option_pairs();
        let bridge = format_name_value_pairs("bridge", &self.bridge);
        let network = format_name_value_pairs("network", &self.network);
        let tunnel = format_name_value_pairs("tunnel", &self.tunnel);
        for (resource, name_pair, options) in [
            ("bridge", bridge, &self.bridge_part.option_pairs),
            ("network", network, &self.network_part.option_pairs),
            ("tunnel", tunnel, &tunnel_pairs),
        ] {
            if name_pair.is_empty() && !options.is_empty() {
                let message = format!("options for a {resource} are specified, but no name");
                return Err(Error::usage(message)
                    .with_hint(format!("pass the option `{resource}` as well")));
            }
            option_pairs.extend(name_pair);
            option_pairs.extend_from_slice(options);
        }
        Ok(option_pairs)
    }

    /// Returns the tunnel's options that were set, as `name=value`, without the tunnel's name.
    fn tunnel_option_pairs(&self) -> Vec<String> {
        let mut pairs = [&self.ends.option_pairs[..], &self.tunnel_link.option_pairs].concat();
        pairs.extend(format_name_value_pairs("trunk", self.trunk_as_text()));
        pairs.extend(format_name_value_pairs("learning", self.learning));

        // A service with a tunnel always records `ttl` and `tos`, as the kernel's numeric values.
        pairs.retain(|pair| !pair.starts_with("ttl=") && !pair.starts_with("tos="));
        if self.tunnel.is_some() {
            pairs.push(format!("kind={}", self.kind));
            pairs.push(format!("ttl={}", self.ends.options.ttl.0));
            pairs.push(format!("tos={}", self.ends.options.tos.0));
        }
        pairs
    }

    /// Converts the options to the resources that they declare, and validates those resources.
    pub fn to_validated_request(&self) -> Result<DeclaredNetworkResources> {
        if !self.inbound.is_empty() || !self.outbound.is_empty() {
            let message =
                "access lists cannot be enforced: a provider's network belongs to no tenant";
            return Err(Error::usage(message).with_hint(
                "declare the network with `driver: netpipe` and `driver_opts: {tenant: NAME, \
                 in: LIST}`",
            ));
        }

        self.clone()
            .into_request(self.to_name_value_pairs()?)?
            .validated()
    }

    /// Converts the options to resources. `option_pairs` is their text form, for the service's
    /// record.
    fn into_request(self, option_pairs: Vec<String>) -> Result<DeclaredNetworkResources> {
        let trunk = self.trunk_as_text().map(|text| text.parse()).transpose()?;
        let bridge = self.bridge.map(|link| ProviderBridge {
            link,
            options: self.bridge_part.options,
        });
        let bridge_name = bridge.as_ref().map(|bridge| bridge.link.name.clone());
        let spec = NetworkSpec {
            bridge: bridge_name.clone(),
            vlan: self.vlan,
            ..self.network_part.options.into_request()?.spec
        };
        let network = self.network.map(|name| (name, spec));

        // Only a tunnel that carries Ethernet can join the bridge and its VLAN.
        let (tunnel_bridge, vlan) = if self.kind.carries_ethernet() {
            (bridge_name, self.vlan)
        } else {
            (None, None)
        };
        let link_options = self.tunnel_link.options;
        let tunnel = self.tunnel.map(|name| TunnelSpec {
            learning: self.learning.unwrap_or(true),
            bridge: tunnel_bridge,
            ..link_options.merge_into_spec(self.ends.options.into_spec(self.kind, name))
        });

        Ok(DeclaredNetworkResources {
            bridge,
            network,
            vlan: self.vlan,
            tunnel: tunnel
                .map(|tunnel| tunnel.with_network_vlan(vlan, trunk))
                .transpose()?,
            addresses: self.address,
            raw_options: option_pairs,
        })
    }
}

/// Returns the netpipe commands equivalent to `up`, for a service's options and the resources that
/// they declare.
pub fn format_commands_equivalent_to_up(
    service: &ProviderOptions,
    declared: &DeclaredNetworkResources,
) -> Vec<String> {
    let mut commands = Vec::new();
    if let Some(bridge) = &declared.bridge {
        let options = format_as_shell_options(&bridge.options);
        commands.push(format!("netpipe bridge add {}{options}", bridge.link));
    }
    if let Some((name, spec)) = &declared.network {
        commands.push(spec.format_add_command(name));
    }

    if let Some(tunnel @ TunnelSpec { kind, name, .. }) = &declared.tunnel {
        let encap_options = format_as_shell_options(&service.ends.options);
        let link_options = format_as_shell_options(&TunnelBridgeAndIpOptions {
            no_learning: !tunnel.learning,
            bridge: tunnel.bridge.clone(),
            vlan: tunnel.vlan,
            trunk: tunnel.vlans.as_trunk(),
            ..service.tunnel_link.options.clone()
        });
        commands.push(format!(
            "netpipe tunnel add {kind} {name}{encap_options}{link_options}"
        ));
    }

    if let Some((name, _)) = &declared.network {
        for reservation in &declared.addresses {
            let ip = reservation
                .ip
                .map_or_else(|| "auto".into(), |ip| ip.to_string());
            commands.push(format!("netpipe ip reserve {name} {ip}"));
        }
    }
    commands
}
