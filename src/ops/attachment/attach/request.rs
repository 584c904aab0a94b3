//! From arguments to a validated request. The command line and all engines come this way.

use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::ipam::network;
use crate::spec::{
    AddressSpec, AttachArgs, Attachment, DhcpOptions, LinkMode, NicOptions, PortVlan, Target,
};

/// Looks up the link, and checks that the options agree with it and with each other.
pub fn request(ctx: &Context, target: Target, args: AttachArgs) -> Result<Attachment> {
    let options = args.options;
    let meant = network::link(ctx, args.link)?;
    let mut request = Attachment::new(target, meant.link, args.addresses);
    if meant.network.is_some() && request.addresses.is_empty() {
        request.addresses.push(AddressSpec::Auto);
    }
    request.reserved = options.reserved;
    request.ifname = options.ifname;
    request.host_ifname = options.host_ifname;
    let given = options.vlan.map(PortVlan::Access);
    let given = given.or(options.trunk.map(PortVlan::Trunk));
    request.vlan = network::vlan_in(given, meant.vlan)?;
    request.nic = NicOptions {
        mode: options.mode.and_then(LinkMode::of_nic),
        sources: options.source_macs,
        svlan: options.svlan,
        host_shim: options.host_shim,
    };
    request.vlan_filtering = options.vlan_filtering;
    request.ipoib.mode = options.mode.and_then(LinkMode::of_ipoib);
    request.peer = meant.peer;
    request.take_default_route = options.take_default_route;
    request.ipoib.pkey = options.pkey;
    request.dhcp = DhcpOptions {
        client_id: options.dhcp_client_id,
        hostname: options.dhcp_hostname,
        timeout: options.dhcp_timeout,
    };
    let given = [
        ("--peer-ifname", options.peer_ifname.is_some()),
        ("--peer-address", !options.peer_addresses.is_empty()),
        ("--peer-mac", options.peer_mac.is_some()),
    ];
    if let Some(peer) = &mut request.peer {
        peer.ifname = options.peer_ifname;
        peer.mac = options.peer_mac;
        peer.addresses = options.peer_addresses;
    } else if let Some((option, _)) = given.iter().find(|(_, given)| *given) {
        let needs = format!(
            "{option} needs the link `veth:TARGET`, not `{}`",
            request.link
        );
        return Err(Error::usage(needs).hint("name the other target as the link: `veth:TARGET`"));
    }
    request.mac = options.mac;
    request.mtu = options.mtu;
    request.gateways = options.gateways;
    request.default_route =
        options.default_route || meant.gives_default_route && options.metric.is_some();
    request.metric = options.metric;
    request.routes = options.routes;
    request.sysctls = options.sysctls;
    request.publish = options.publish;
    request.aliases = options.aliases;
    request.network = options.network.or(meant.network);
    request.subnets = options.subnets;
    request.register = !options.no_register;
    request.probe = !options.no_probe;
    request.same_subnet = options.same_subnet;
    request.announce = !options.no_announce;
    request.firewall = !options.no_firewall;
    request.replace = options.replace;
    request.validated()
}
