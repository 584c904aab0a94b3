//! The options of a Compose `provider:` service, and their conversion to the network resources that
//! they declare.
//!
//! The service's record keeps the options as `name=value` pairs, with which the next `docker
//! compose up` compares its own to detect an edit.

use clap::Args;
use clap::builder::BoolishValueParser;

use super::option_names::{CliOptionsParsedFromCompose, with_renamed_options};
use netpipe_base::{Error, Result, ShellCommand, command};
use netpipe_spec::{
    BridgeOptions, DeclaredNetworkResources, IfName, IpReservationSpec, LinkSpec,
    NetworkAddOptions, NetworkName, NetworkRequest, NetworkSpec, OptionSpelling, OptionSyntax,
    ProviderBridge, TunnelEncapOptions, TunnelKind, TunnelLinkOptions, TunnelSpec, TunnelTos,
    TunnelTtl, VlanId, format_as_shell_options,
};
use netpipe_tenants::object_claims::SharedObjectName;

/// The options of a service. `metadata` returns the help text of each.
#[derive(Debug, Clone, Args)]
pub struct ProviderOptions {
    /// The bridge, created if it is missing: NAME, bridge:NAME, or ovs:NAME for Open vSwitch
    #[arg(long, value_name = "BRIDGE")]
    bridge: Option<LinkSpec>,
    #[command(flatten)]
    bridge_args: CliOptionsParsedFromCompose<BridgeOptions>,
    /// The VLAN of the network, and of a tunnel without a trunk; without a bridge, it is a tenant's
    #[arg(long, value_name = "N")]
    vlan: Option<VlanId>,
    /// The network, registered if it is missing; `attach` connects to it as net:NAME
    #[arg(long, value_name = "NAME")]
    network: Option<NetworkName>,
    #[command(flatten)]
    network_args: CliOptionsParsedFromCompose<NetworkAddOptions>,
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
    tunnel_encap_args: CliOptionsParsedFromCompose<TunnelEncapOptions>,
    /// The VLANs that the tunnel carries with tags, such as 10,20-29; may be a list
    #[arg(long, value_name = "LIST")]
    trunk: Vec<String>,
    /// Learn MACs from frames that a vxlan tunnel receives
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    learning: Option<bool>,
    #[command(flatten)]
    tunnel_link_args: CliOptionsParsedFromCompose<TunnelLinkOptions>,
    // Declare `in` and `out` only to reject them: Compose silently drops undeclared options.
    /// Not supported: declare a network with access lists through `driver: netpipe`
    #[arg(long = "in", value_name = "LIST")]
    inbound: Vec<String>,
    /// Not supported, for the same reason as `in`
    #[arg(long = "out", value_name = "LIST")]
    outbound: Vec<String>,
}

impl ProviderOptions {
    /// Returns how a service writes the options that `message` and its hints name. Bridges,
    /// networks and tunnels each have an `--mtu`, so the first of them in the message decides.
    pub fn spelling_for(message: &str) -> OptionSpelling {
        let spelling = OptionSpelling::new(OptionSyntax::Yaml)
            .with_options::<Self>()
            .without(["in", "out"])
            .with_literal("no-learning", "`learning: false`");

        let mut words = message.split([' ', '\'', ':', ',']);
        match words.find(|word| matches!(*word, "bridge" | "network" | "fabric" | "tunnel")) {
            Some("bridge") => with_renamed_options::<BridgeOptions>(spelling),
            Some("network" | "fabric") => with_renamed_options::<NetworkAddOptions>(spelling),
            _ => with_renamed_options::<TunnelLinkOptions>(spelling),
        }
    }

    pub fn to_validated_request(&self) -> Result<DeclaredNetworkResources> {
        if !self.inbound.is_empty() || !self.outbound.is_empty() {
            let message = "access lists cannot be enforced: a provider does not set them";
            return Err(Error::usage(message).with_hint(
                "declare the network with `driver: netpipe` and `driver_opts: {tenant: NAME, \
                 in: LIST}`",
            ));
        }

        let option_pairs = self.to_name_value_pairs()?;
        self.clone().into_resources(option_pairs)?.validated()
    }

    /// Converts the options to resources. `option_pairs` is their text form, for the service's
    /// record.
    fn into_resources(self, option_pairs: Vec<String>) -> Result<DeclaredNetworkResources> {
        let trunk = self.trunk_as_text().map(|text| text.parse()).transpose()?;
        let tunnel = self.build_tunnel_without_vlans();
        // Only a tunnel that carries Ethernet can join the network's VLAN.
        let tunnel_vlan = self.vlan.filter(|_| self.kind.carries_ethernet());

        let mut request = NetworkRequest::from(NetworkSpec {
            bridge: self.bridge_name(),
            vlan: self.vlan,
            ..self.network_args.options.into_request()?.spec
        });
        if let Some(name) = &self.network {
            request = request.with_vlan_defaults(name, None)?;
        }
        let bridge =
            self.bridge.map(|link| ProviderBridge { link, options: self.bridge_args.options });

        Ok(DeclaredNetworkResources {
            bridge,
            network: self.network.map(|name| (name, request.spec)),
            implies_bridge: request.implies_bridge,
            implies_tenant: request.implies_tenant,
            vlan: self.vlan,
            tunnel: tunnel
                .map(|tunnel| tunnel.with_network_vlan(tunnel_vlan, trunk))
                .transpose()?,
            addresses: self.address,
            raw_options: option_pairs,
        })
    }

    /// Returns `None` if the service declares no tunnel.
    fn build_tunnel_without_vlans(&self) -> Option<TunnelSpec> {
        let name = self.tunnel.clone()?;
        let encap_spec = self.tunnel_encap_args.options.clone().into_spec(self.kind, name);
        let mut tunnel = self.tunnel_link_args.options.clone().merge_into_spec(encap_spec);

        // The record has these defaults too, and an edit compares the two.
        tunnel.ttl.get_or_insert(TunnelTtl::DEFAULT.0);
        tunnel.tos.get_or_insert(TunnelTos::DEFAULT.0);
        tunnel.learning = self.learning.unwrap_or(true);
        // Only a tunnel that carries Ethernet can join the bridge.
        tunnel.bridge = self.bridge_name().filter(|_| self.kind.carries_ethernet());
        Some(tunnel)
    }

    fn bridge_name(&self) -> Option<IfName> {
        self.bridge.as_ref().map(|link| link.name.clone())
    }

    fn trunk_as_text(&self) -> Option<String> {
        (!self.trunk.is_empty()).then(|| self.trunk.join(","))
    }

    /// Returns the options that were set, as `name=value`. Fails if a bridge, network or tunnel has
    /// options but no name.
    ///
    /// The format must stay stable, because `up` compares it with records written by other
    /// releases.
    fn to_name_value_pairs(&self) -> Result<Vec<String>> {
        let vlan = format_name_value_pairs("vlan", self.vlan);
        let addresses = format_name_value_pairs("address", &self.address);
        let bridge = prepend_required_name_to_options(
            "bridge",
            self.bridge.as_ref(),
            &self.bridge_args.option_pairs,
        )?;
        let network = prepend_required_name_to_options(
            "network",
            self.network.as_ref(),
            &self.network_args.option_pairs,
        )?;
        let tunnel = prepend_required_name_to_options(
            "tunnel",
            self.tunnel.as_ref(),
            &self.tunnel_option_pairs(),
        )?;
        Ok([vlan, addresses, bridge, network, tunnel].concat())
    }

    /// Returns the tunnel's options that were set, as `name=value`, without the tunnel's name.
    fn tunnel_option_pairs(&self) -> Vec<String> {
        let mut pairs =
            [&self.tunnel_encap_args.option_pairs[..], &self.tunnel_link_args.option_pairs]
                .concat();
        pairs.extend(format_name_value_pairs("trunk", self.trunk_as_text()));
        pairs.extend(format_name_value_pairs("learning", self.learning));

        // A service with a tunnel always records `ttl` and `tos` as the kernel's numeric values, so
        // drop the user's spelling of these options.
        pairs.retain(|pair| !pair.starts_with("ttl=") && !pair.starts_with("tos="));
        if self.tunnel.is_some() {
            pairs.push(format!("kind={}", self.kind));
            let TunnelEncapOptions { ttl, tos, .. } = self.tunnel_encap_args.options;
            pairs.push(format!("ttl={}", ttl.unwrap_or(TunnelTtl::DEFAULT).0));
            pairs.push(format!("tos={}", tos.unwrap_or(TunnelTos::DEFAULT).0));
        }
        pairs
    }
}

/// Returns `resource=name` followed by the resource's `option_pairs`. Fails if there are options
/// but no name.
fn prepend_required_name_to_options(
    resource: &str,
    name: Option<impl std::fmt::Display>,
    option_pairs: &[String],
) -> Result<Vec<String>> {
    if name.is_none() && !option_pairs.is_empty() {
        let message = format!("options for a {resource} are specified, but no name");
        return Err(
            Error::usage(message).with_hint(format!("pass the option `{resource}` as well"))
        );
    }

    let mut pairs = format_name_value_pairs(resource, name);
    pairs.extend_from_slice(option_pairs);
    Ok(pairs)
}

fn format_name_value_pairs<T: std::fmt::Display>(
    name: &str,
    values: impl IntoIterator<Item = T>,
) -> Vec<String> {
    Vec::from_iter(values.into_iter().map(|value| format!("{name}={value}")))
}

/// Returns each object that a service's options declare, with the netpipe command that adds it.
pub fn format_add_commands(
    service: &ProviderOptions,
    declared: &DeclaredNetworkResources,
) -> Vec<(SharedObjectName, ShellCommand)> {
    use SharedObjectName::{Bridge, Network, Tunnel};

    let mut commands = Vec::new();
    if let Some(bridge) = &declared.bridge {
        let options = format_as_shell_options(&bridge.options);
        let command = command!("netpipe bridge add", bridge.link, ..options);
        commands.push((Bridge(bridge.link.name.clone()), command));
    }
    if let Some((name, spec)) = &declared.network {
        commands.push((Network(name.clone()), spec.format_add_command(name)));
    }

    if let Some(tunnel @ TunnelSpec { kind, name, .. }) = &declared.tunnel {
        let encap_options = format_as_shell_options(&service.tunnel_encap_args.options);
        let link_options = format_as_shell_options(&TunnelLinkOptions {
            no_learning: !tunnel.learning,
            bridge: tunnel.bridge.clone(),
            vlan: tunnel.vlan,
            trunk: tunnel.vlans.as_trunk(),
            ..service.tunnel_link_args.options.clone()
        });
        let command = command!("netpipe tunnel add", kind, name, ..encap_options, ..link_options);
        commands.push((Tunnel(name.clone()), command));
    }
    commands
}
