//! The options of `netpipe attach`, and their comparison with an interface that already exists.
//!
//! Labels, the networks of engines, topology files and `export` use the same definitions. In those,
//! `= parse_ip` after a field's type names the parser of the field's values.

// The doc comments in this file are help texts, whose brackets mark optional parts and are not
// links.
#![allow(rustdoc::broken_intra_doc_links)]

use std::fmt::Display;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::define_options;
use crate::{
    AddressSpec, AttachRequest, DhcpClientId, DhcpHostname, DhcpOptions, DhcpTimeout, DnsAlias,
    IfName, InboundList, IpoibOptions, LinkArg, LinkKind, LinkMode, Mac, MacArg, Mtu, NetworkName,
    NicSubinterfaceMode, OutboundList, Pkey, PortMapping, PortVlanMode, RouteSpec, ServiceName,
    StaticAddress, Sysctl, Trunk, VlanId, parse_ip, parse_subnet,
};
use netpipe_base::{Error, Result};

pub(crate) const LINK_HELP: &str = "The bridge (br0, bridge:lan), network interface (eth0, \
    ipvlan:eth0, phys:eth1), container (veth:db), registered network (net:acme) or `dummy` to \
    connect to";
pub(crate) const ADDRESSES_HELP: &str = "The addresses: 10.0.0.5/24, 10.0.0.5/24@10.0.0.1 with a \
    default gateway, fd00::5/64, auto, dhcp, dhcp6, slaac or none [default for net:NAME: auto]";

// The arguments that follow TARGET in `netpipe attach`.
#[derive(Debug, Clone, clap::Args)]
pub struct AttachLinkArgs {
    #[arg(help = LINK_HELP)]
    pub link: LinkArg,
    #[arg(help = ADDRESSES_HELP, value_name = "ADDRESS")]
    #[arg(num_args = 0.., allow_hyphen_values = false, value_delimiter = ',')]
    pub addresses: Vec<AddressSpec>,
    #[command(flatten)]
    pub options: AttachLinkOptions,
}

define_options! {
    #[derive(Default, PartialEq, Eq, serde::Serialize)]
    pub struct AttachLinkOptions {
        // The use of reserved addresses.
        /// Use addresses that `ip reserve` or a Compose service reserved; after `detach`, they are
        /// reserved again
        #[arg(long)]
        reserved: bool,
        // The names of the interfaces.
        /// The name of the interface in the container [default: the first free name of np0, np1… if
        /// the container also has networks of its engine, and of eth1, eth2… otherwise]
        #[arg(short = 'i', long, value_name = "NAME")]
        ifname: Option<IfName>,
        /// The name of the host's end of the veth pair [default: derived from the target and the
        /// interface]
        #[arg(long, value_name = "NAME")]
        host_ifname: Option<IfName>,
        // The connection to the bridge or NIC.
        /// The VLAN on the bridge port or the network interface, untagged in the container
        #[arg(long, value_name = "N", conflicts_with = "trunk")]
        vlan: Option<VlanId>,
        /// The tagged VLANs of the bridge port, such as 10,20-29 or 10,20,native=5
        #[arg(long, value_name = "LIST")]
        trunk: Option<Trunk>,
        /// The outer VLAN tag (802.1ad) on the network interface; --vlan is the inner tag
        #[arg(long, value_name = "N")]
        svlan: Option<VlanId>,
        /// The mode of macvlan (bridge, private, vepa, passthru, source), ipvlan (l2, l3, l3s) or IPoIB
        /// (datagram, connected) [default: bridge, l2]
        #[arg(long)]
        mode: Option<LinkMode>,
        /// A MAC address whose frames a macvlan in mode `source` accepts; repeatable
        #[arg(long = "source-mac", value_name = "MAC")]
        #[arg(value_delimiter = ',')]
        source_macs: Vec<Mac>,
        /// Add a host interface on the same network interface, so that the host can reach the
        /// container
        #[arg(long)]
        host_shim: bool,
        /// Enable VLAN filtering on a bridge that netpipe did not create, until its last VLAN port
        /// is removed
        #[arg(long)]
        vlan_filtering: bool,
        /// Let the container send only from its own MAC and IP addresses, and never as a router or
        /// DHCP server; requires a bridge [default: the network's setting]
        #[arg(long)]
        port_security: bool,
        /// Exempt the container from its network's --port-security
        #[arg(long, conflicts_with = "port_security")]
        no_port_security: bool,
        // The other end of a veth pair between two targets.
        /// The interface in the other container [default: the first free ethN, from eth1]
        #[arg(long, value_name = "NAME")]
        peer_ifname: Option<IfName>,
        /// An address of the other container's end, such as 10.0.0.2/30; repeatable
        #[arg(long = "peer-address", value_name = "ADDRESS")]
        #[arg(value_delimiter = ',')]
        peer_addresses: Vec<StaticAddress>,
        /// The MAC address of the other container's end, or U:STRING
        #[arg(long, value_name = "MAC")]
        peer_mac: Option<MacArg>,
        // Moved NICs and InfiniBand.
        /// Move the network interface even if the host's default route uses it
        #[arg(long)]
        take_default_route: bool,
        /// The partition key of an InfiniBand child interface [default: the parent's key]
        #[arg(long, value_name = "KEY")]
        pkey: Option<Pkey>,
        // The DHCP client.
        /// The DHCP client ID, as text or as octets such as 01:02:… [default: derived from the
        /// host, target and interface]
        #[arg(long, value_name = "ID")]
        dhcp_client_id: Option<DhcpClientId>,
        /// The host name to send to DHCP servers [default: that of `docker run --hostname`, or the container's name]
        #[arg(long, value_name = "NAME")]
        dhcp_hostname: Option<DhcpHostname>,
        /// The time to wait for a DHCP server or a router [default: 20]
        #[arg(long, value_name = "SECONDS")]
        dhcp_timeout: Option<DhcpTimeout>,
        // The interface's settings and routes.
        /// The MAC address in the container; U:STRING derives a stable address from STRING
        #[arg(long, value_name = "MAC")]
        mac: Option<MacArg>,
        /// The interface's MTU in bytes [default: fits the bridge and its tunnels]
        #[arg(long)]
        mtu: Option<Mtu>,
        /// The default gateway, one per address family; replaces an existing default route
        #[arg(long = "gateway", value_name = "IP", value_delimiter = ',')]
        gateways: Vec<IpAddr> = parse_ip,
        /// Add a default route through this link: to the network's gateway, to the bridge's own
        /// address, or directly to the link if no gateway is needed
        #[arg(long)]
        default_route: bool,
        /// The metric of the default route; existing default routes are kept, except one with the
        /// same metric [default: 1, or 1023 for IPv6]
        #[arg(long, value_name = "N")]
        metric: Option<u32>,
        /// A route, such as '10.20.0.0/16 via 10.0.0.1' or 'default via 10.0.0.1'; repeatable
        ///
        /// As for `ip route`, it may have via, metric, table, mtu and advmss. Without spaces, write
        /// 10.20.0.0/16,via=10.0.0.1,metric=5.
        #[arg(long = "route", value_name = "ROUTE")]
        routes: Vec<RouteSpec>,
        /// A kernel setting in the container, such as net.ipv4.ip_forward=1; repeatable
        #[arg(long = "sysctl", value_name = "KEY=VALUE")]
        sysctls: Vec<Sysctl>,
        // Published ports, names and access lists.
        /// Publish a container port on the host, as [ADDRESS:]HOST-PORT:PORT[/udp], on a network
        /// with --tenant or --nat; repeatable
        #[arg(short = 'p', long, value_name = "PORT")]
        #[arg(value_delimiter = ',')]
        publish: Vec<PortMapping>,
        /// An additional DNS name for the container; repeatable
        #[arg(long = "alias", value_name = "NAME")]
        #[arg(value_delimiter = ',')]
        aliases: Vec<DnsAlias>,
        /// Make the container a backend of this service, which balances connections to one address
        /// across its backends in the tenant; repeatable
        #[arg(long = "service", value_name = "NAME")]
        #[arg(value_delimiter = ',')]
        services: Vec<ServiceName>,
        /// The inbound access list: the clients that may connect to the container, such as '5432
        /// from api, 22 from lan' [default: the network's list, or any]
        #[arg(long = "in", value_name = "LIST")]
        inbound: Option<InboundList>,
        /// The outbound access list: the destinations outside the tenant that the container may
        /// connect to, such as 'api.example.com:443' or none [default: the network's list, or any]
        #[arg(long = "out", value_name = "LIST")]
        outbound: Option<OutboundList>,
        /// Remove the inbound access list, so that the label's or the network's list applies
        #[arg(long, conflicts_with = "inbound")]
        no_in: bool,
        /// Remove the outbound access list, so that the label's or the network's list applies
        #[arg(long, conflicts_with = "outbound")]
        no_out: bool,
        // The registration of addresses.
        /// The network in which the addresses are registered [default: the link's network]
        #[arg(long, value_name = "NAME")]
        network: Option<NetworkName>,
        /// A subnet from which `auto` assigns addresses; repeatable
        #[arg(long = "subnet", value_name = "SUBNET")]
        #[arg(value_delimiter = ',')]
        subnets: Vec<IpNetwork> = parse_subnet,
        /// Do not register the addresses
        #[arg(long)]
        no_register: bool,
        // Checks and side effects to skip, and the replacement of an existing interface.
        /// Do not probe the network to check whether an IP address or the MAC address is in use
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
        /// Let a topology file change an attachment that it does not own
        #[arg(long, hide = true)]
        replace: bool,
    }
}

impl AttachLinkOptions {
    /// Returns the VLAN mode of the bridge port or NIC, from `--vlan` or `--trunk`.
    pub fn port_vlan(&self) -> Option<PortVlanMode> {
        let trunk = || self.trunk.clone().map(PortVlanMode::Trunk);
        self.vlan.map(PortVlanMode::Access).or_else(trunk)
    }

    /// Puts the attachment into the VLAN of the network that it joins, if that network has one.
    /// Fails if `--vlan` or `--trunk` asks for something else.
    pub fn inherit_network_vlan(&mut self, network_vlan: Option<VlanId>) -> Result<()> {
        if let (Some(requested), Some(vlan_id)) = (self.port_vlan(), network_vlan)
            && requested.access_vlan() != network_vlan
        {
            let message = format!("the network is in VLAN {vlan_id}, not in `{requested}`");
            let hint = "omit --vlan and --trunk, or specify the bridge itself";
            return Err(Error::usage(message).with_hint(hint));
        }

        self.vlan = self.vlan.or(network_vlan);
        Ok(())
    }

    pub fn sets_or_clears_access_lists(&self) -> bool {
        self.inbound.is_some() || self.outbound.is_some() || self.no_in || self.no_out
    }

    /// Returns `Some(true)` for `--port-security`, `Some(false)` for `--no-port-security`, and
    /// `None` if the network's setting applies.
    pub fn wants_port_security(&self) -> Option<bool> {
        if self.port_security {
            Some(true)
        } else if self.no_port_security {
            Some(false)
        } else {
            None
        }
    }

    /// Rejects an explicit `--port-security` where it cannot work.
    ///
    /// Port security lets a container send only from its own addresses. To enforce that, netpipe
    /// needs a veth end on the host, a port that is not a trunk, and an IPv6 link-local address
    /// that follows from the MAC. `kind` is `None` if the kind of link is not known yet.
    pub fn check_port_security(&self, kind: Option<LinkKind>) -> Result<()> {
        if !self.port_security {
            return Ok(());
        }

        let unsupported = |link: &str| {
            let message = format!("port security cannot be enforced on {link}");
            Err(Error::usage(message)
                .with_hint("use a bridge with at most one VLAN, or --no-port-security"))
        };
        if let Some(kind) = kind
            && !kind.is_kind_with_veth_end_on_host()
        {
            return unsupported(&format!("a {kind} link"));
        }
        if self.trunk.is_some() {
            return unsupported("a trunk");
        }

        if self.sysctls.iter().any(|sysctl| self.may_sysctl_randomise_ipv6_link_local(sysctl)) {
            let message = "port security would block a random or stable-privacy link-local address";
            return Err(Error::usage(message).with_hint("omit addr_gen_mode and stable_secret"));
        }
        Ok(())
    }

    /// Returns whether `sysctl` may give the interface a link-local address that is not derived
    /// from its MAC. Only keys for `all`, `default` and the name given with `--ifname` are
    /// considered.
    fn may_sysctl_randomise_ipv6_link_local(&self, sysctl: &Sysctl) -> bool {
        let mut devices = vec!["all", "default"];
        devices.extend(self.ifname.as_ref().map(IfName::as_str));
        let has_key = |key: &str| {
            devices.iter().any(|dev| sysctl.key == format!("net/ipv6/conf/{dev}/{key}"))
        };

        // Mode 0 derives the address from the MAC, and mode 1 generates no address.
        let is_predictable_mode = matches!(sysctl.value.trim(), "0" | "1");
        // Setting `stable_secret` switches to stable-privacy addresses whatever its value, so the
        // key alone counts.
        has_key("stable_secret") || (has_key("addr_gen_mode") && !is_predictable_mode)
    }

    /// Returns the value of `--mode` if it is a macvlan or ipvlan mode.
    pub fn nic_mode(&self) -> Option<NicSubinterfaceMode> {
        self.mode.and_then(LinkMode::nic_mode)
    }

    pub fn ipoib_options(&self) -> IpoibOptions {
        IpoibOptions {
            pkey: self.pkey,
            mode: match self.mode {
                Some(LinkMode::Ipoib(mode)) => Some(mode),
                _ => None,
            },
        }
    }

    pub fn dhcp_options(&self) -> DhcpOptions {
        DhcpOptions {
            client_id: self.dhcp_client_id.clone(),
            hostname: self.dhcp_hostname.clone(),
            timeout: self.dhcp_timeout,
        }
    }
}

/// How an attachment differs from a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AttachmentDiff {
    /// The requested settings that the attachment contradicts or lacks, as messages such as
    /// `its MTU is 1500, not 9000`.
    pub conflicts: Vec<String>,
    /// The settings that the attachment has but the request lacks, as messages.
    pub extras: Vec<String>,
}

impl AttachmentDiff {
    /// Compares a request with the `actual` options of an existing attachment, and adds the
    /// conflicts and extras.
    pub fn add_option_differences(&mut self, request: &AttachRequest, actual: &AttachLinkOptions) {
        self.add_conflicts_for_differing_options(request, actual);
        self.add_conflicts_for_missing_settings(request, actual);
        self.add_unrequested_settings_to_diff(request, actual);
    }

    fn add_conflicts_for_differing_options(
        &mut self,
        request: &AttachRequest,
        actual: &AttachLinkOptions,
    ) {
        self.add_conflict_if_different("MAC", &request.mac, &actual.mac, "none");
        self.add_conflict_if_different("MTU", &request.mtu, &actual.mtu, "none");
        self.add_ipoib_option_conflicts(&request.ipoib_options(), &actual.ipoib_options());
        if both_are_veth(request, actual) {
            self.add_veth_peer_option_conflicts(request, actual);
        }
        self.add_dhcp_option_conflicts(&request.dhcp_options(), &actual.dhcp_options());
        self.add_conflict_if_different(
            "host interface",
            &request.host_ifname,
            &actual.host_ifname,
            "none",
        );
        self.add_conflict_if_different("network", &request.network, &actual.network, "none");
        self.add_conflict_if_different("metric", &request.metric, &actual.metric, "the default");
        self.add_vlan_and_mode_conflicts(request, actual);
    }

    fn add_ipoib_option_conflicts(&mut self, requested: &IpoibOptions, actual: &IpoibOptions) {
        let unset = "the parent's";
        self.add_conflict_if_different("partition", &requested.pkey, &actual.pkey, unset);
        self.add_conflict_if_different("mode", &requested.mode, &actual.mode, unset);
    }

    fn add_veth_peer_option_conflicts(
        &mut self,
        request: &AttachRequest,
        actual: &AttachLinkOptions,
    ) {
        self.add_conflict_if_different(
            "other end",
            &request.peer_ifname,
            &actual.peer_ifname,
            "none",
        );
        self.add_conflict_if_different(
            "other end's MAC",
            &request.peer_mac,
            &actual.peer_mac,
            "none",
        );
    }

    /// Compares the client ID and the host name that the DHCP client sends. Messages call the
    /// default "the owner's", because it is derived from the target that owns the interface.
    fn add_dhcp_option_conflicts(&mut self, requested: &DhcpOptions, actual: &DhcpOptions) {
        let unset = "the owner's";
        self.add_conflict_if_different(
            "DHCP client id",
            &requested.client_id,
            &actual.client_id,
            unset,
        );
        self.add_conflict_if_different(
            "DHCP host name",
            &requested.hostname,
            &actual.hostname,
            unset,
        );
    }

    /// Compares the VLAN, the macvlan or ipvlan mode, and the outer VLAN (`--svlan`), which messages
    /// call the provider's VLAN.
    fn add_vlan_and_mode_conflicts(&mut self, request: &AttachRequest, actual: &AttachLinkOptions) {
        let vlan = request.port_vlan();
        self.add_conflict_if_different("VLAN", &vlan, &actual.port_vlan(), "none");
        self.add_conflict_if_different("mode", &request.nic_mode(), &actual.nic_mode(), "none");
        self.add_conflict_if_different("provider's VLAN", &request.svlan, &actual.svlan, "none");

        // An omitted option is usually no conflict. But `--vlan 10` without `--svlan` asks for
        // frames with one tag, which an attachment with an outer VLAN does not send.
        let wants_single_tag = vlan.is_some() && request.svlan.is_none();
        if wants_single_tag && let Some(outer_vlan) = actual.svlan {
            self.conflicts.push(format!("its provider's VLAN is {outer_vlan}, not none"));
        }
    }

    #[rustfmt::skip] // One line for each comparison.
    fn add_conflicts_for_missing_settings(&mut self, request: &AttachRequest, actual: &AttachLinkOptions) {
        // Unlike most flags, `--no-register` has to agree in both directions.
        self.add_conflict_if(request.no_register && !actual.no_register, "its addresses are registered");
        self.add_conflict_if(actual.no_register && !request.no_register, "its addresses are not registered");
        if both_are_veth(request, actual) {
            self.add_missing_as_conflicts(&request.peer_addresses, &actual.peer_addresses, "its other end has no address {}");
        }
        self.add_missing_as_conflicts(&request.all_gateways(), &actual.gateways, "it has no default route via {}");

        // `--default-route` names no particular gateway, so a default route through any gateway
        // satisfies it.
        let has_default = actual.default_route || !actual.gateways.is_empty();
        self.add_conflict_if(request.default_route && !has_default, "it has no default route");
        self.add_conflict_if(request.host_shim && !actual.host_shim, "it has no host shim");
        self.add_conflict_if(request.port_security && !actual.port_security, "it has no port security");
        self.add_conflict_if(request.no_port_security && actual.port_security, "it has port security");

        self.add_missing_as_conflicts(&request.source_macs, &actual.source_macs, "it does not accept frames from {}");
        self.add_missing_as_conflicts(&request.publish, &actual.publish, "it does not publish {}");
        self.add_missing_as_conflicts(&request.aliases, &actual.aliases, "it has no alias `{}`");
        self.add_missing_as_conflicts(&request.routes, &actual.routes, "it has no route {}");
        self.add_missing_as_conflicts(&request.sysctls, &actual.sysctls, "it lacks the sysctl {}");
    }

    #[rustfmt::skip] // One line for each comparison.
    pub fn add_unrequested_list_items_to_diff(&mut self, request: &AttachRequest, actual: &AttachLinkOptions) {
        self.add_diff_message_per_unrequested_item(&request.routes, &actual.routes, "it has the route {}");
        self.add_diff_message_per_unrequested_item(&request.publish, &actual.publish, "it publishes {}");
        self.add_diff_message_per_unrequested_item(&request.aliases, &actual.aliases, "it has the alias `{}`");
        self.add_diff_message_per_unrequested_item(&request.sysctls, &actual.sysctls, "it has the sysctl {}");
        self.add_diff_message_per_unrequested_item(&request.source_macs, &actual.source_macs, "it accepts frames from {}");
        if both_are_veth(request, actual) {
            self.add_diff_message_per_unrequested_item(&request.peer_addresses, &actual.peer_addresses, "its other end has the address {}");
        }
    }

    #[rustfmt::skip] // One line for each comparison.
    fn add_unrequested_settings_to_diff(&mut self, request: &AttachRequest, actual: &AttachLinkOptions) {
        self.add_unrequested_list_items_to_diff(request, actual);
        self.add_unrequested_default_routes_to_diff(request, actual);

        // A request for a different VLAN has been reported as a conflict already.
        if request.port_vlan().is_none() {
            self.add_diff_message_per_unrequested_item(&[], actual.port_vlan().as_slice(), "it is in VLAN {}");
        }
        self.add_unrequested_setting_message_if(actual.host_shim && !request.host_shim, "it has a host shim");
        if request.wants_port_security().is_none() {
            self.add_unrequested_setting_message_if(actual.port_security, "it has port security");
            self.add_unrequested_setting_message_if(actual.no_port_security, "it is exempt from port security");
        }
    }

    fn add_unrequested_default_routes_to_diff(
        &mut self,
        request: &AttachRequest,
        actual: &AttachLinkOptions,
    ) {
        // With `dhcp`, `dhcp6` or `slaac`, the server or router may have supplied a default route,
        // although the request mentions none.
        if request.wants_lease() {
            return;
        }

        // `--default-route` accepts whichever default route the attachment has. Without it,
        // gateways that the request does not name are extras.
        if !request.default_route {
            self.add_diff_message_per_unrequested_item(
                &request.all_gateways(),
                &actual.gateways,
                "it has a default route via {}",
            );
            self.add_unrequested_setting_message_if(actual.default_route, "it has a default route");
        }
        let has_unrequested_metric = actual.metric.is_some() && request.metric.is_none();
        self.add_unrequested_setting_message_if(
            has_unrequested_metric,
            "its default route has a metric",
        );
    }

    /// Adds a conflict if a value is requested and differs from the actual value. `text_if_unset`
    /// is shown if the attachment has no value.
    pub fn add_conflict_if_different<T>(
        &mut self,
        name: &str,
        requested: &Option<T>,
        actual: &Option<T>,
        text_if_unset: &str,
    ) where
        T: PartialEq + Display,
    {
        if requested != actual
            && let Some(requested) = requested
        {
            let actual = actual.as_ref().map_or_else(|| text_if_unset.into(), T::to_string);
            let conflict = format!("its {name} is {actual}, not {requested}");
            self.conflicts.push(conflict);
        }
    }

    pub fn add_conflict_if(&mut self, applies: bool, message: &str) {
        if applies {
            self.conflicts.push(message.into());
        }
    }

    pub fn add_unrequested_setting_message_if(&mut self, applies: bool, message: &str) {
        if applies {
            self.extras.push(message.into());
        }
    }

    /// Adds a conflict for each requested item that the attachment lacks. The item replaces `{}` in
    /// the message.
    fn add_missing_as_conflicts<T: PartialEq + Display>(
        &mut self,
        requested: &[T],
        actual: &[T],
        message: &str,
    ) {
        self.conflicts.extend(describe_items_only_in_first(requested, actual, message));
    }

    /// Adds an extra for each item that the attachment has but the request lacks. The item replaces
    /// `{}` in the message.
    pub fn add_diff_message_per_unrequested_item<T: PartialEq + Display>(
        &mut self,
        requested: &[T],
        actual: &[T],
        message: &str,
    ) {
        self.extras.extend(describe_items_only_in_first(actual, requested, message));
    }
}

/// Returns whether the request and the attachment are both veth pairs between two targets. Callers
/// compare the pairs' other ends only in that case. Otherwise the links already differ, and no
/// further conflict is worth reporting.
fn both_are_veth(request: &AttachRequest, actual: &AttachLinkOptions) -> bool {
    // The existing attachment is known by its options alone, so a `peer_ifname` is the sign that it
    // has a second end.
    request.peer.is_some() && actual.peer_ifname.is_some()
}

/// Returns one message for each of `items` that is not in `others`. The item replaces `{}` in
/// `message`.
fn describe_items_only_in_first<T: PartialEq + Display>(
    items: &[T],
    others: &[T],
    message: &str,
) -> impl Iterator<Item = String> {
    items
        .iter()
        .filter(|item| !others.contains(item))
        .map(|item| message.replace("{}", &item.to_string()))
}

/// One example of each option, for the tests of engines, topology files, records and comparison.
#[doc(hidden)]
#[allow(clippy::unwrap_used, reason = "only tests call it")]
pub mod option_samples {
    use clap::{Args, Command, FromArgMatches};

    use super::AttachLinkArgs;

    /// One row per option, with four columns that `|` separates:
    ///
    /// 1. The arguments that the option needs.
    ///
    /// 2. The option.
    ///
    /// 3. The conflict reported for an attachment created without the option, or just its start.
    ///
    /// 4. The extra reported for an attachment created with the option.
    const SAMPLE_TABLE: &str = "\
br0 10.0.0.5/24 | --reserved | |
br0 none | --ifname=lan0 | |
br0 none | --host-ifname=end | its host interface is np |
br0 none | --vlan=10 | its VLAN is none, not 10 | it is in VLAN 10
br0 none | --trunk=10,20-29 | its VLAN is none, not trunk:10,20-29 | it is in VLAN trunk:10,20-29
macvlan:eth0 none --vlan=10 | --svlan=100 | its provider's VLAN is none, not 100 |
macvlan:eth0 none | --mode=vepa | its mode is bridge, not vepa |
ipoib:ib0 none | --mode=datagram | its mode is the parent's, not datagram |
macvlan:eth0 none --mode=source --source-mac=02:00:00:00:00:01 | --source-mac=02:00:00:00:00:02 \
    | it does not accept frames from 02:00:00:00:00:02 | it accepts frames from 02:00:00:00:00:02
macvlan:eth0 none | --host-shim | it has no host shim | it has a host shim
br0 none --vlan=10 | --vlan-filtering | |
veth:db none | --peer-ifname=far | its other end is eth1, not far |
veth:db none | --peer-address=10.0.0.2/30 | its other end has no address 10.0.0.2/30 \
    | its other end has the address 10.0.0.2/30
veth:db none | --peer-mac=U:db | its other end's MAC is 02: |
phys:eth0 none | --take-default-route | |
ipoib:ib0 none | --pkey=0x8001 | its partition is the parent's, not 0x8001 |
br0 dhcp | --dhcp-client-id=id | its DHCP client id is the owner's, not id |
br0 dhcp | --dhcp-hostname=true | its DHCP host name is the owner's, not true |
br0 dhcp | --dhcp-timeout=5 | |
br0 none | --port-security | it has no port security | it has port security
br0 none | --no-port-security | | it is exempt from port security
br0 none | --mac=U:web | its MAC is 02: |
br0 none | --mtu=1400 | its MTU is 1500, not 1400 |
br0 10.0.0.5/24 fd00::5/64 | --gateway=10.0.0.1,fd00::1 | it has no default route via 10.0.0.1 \
    | it has a default route via 10.0.0.1
dummy 10.0.0.5/32 | --default-route | it has no default route | it has a default route
br0 10.0.0.5/24@10.0.0.1 | --metric=7 | its metric is the default, not 7 \
    | its default route has a metric
br0 10.0.0.5/24 --route=10.8.0.0/16 | --route=10.9.0.0/16,via=10.0.0.9 \
    | it has no route 10.9.0.0/16,via=10.0.0.9 | it has the route 10.9.0.0/16,via=10.0.0.9
br0 none | --sysctl=net.ipv4.ip_forward=1 | it lacks the sysctl net/ipv4/ip_forward=1 \
    | it has the sysctl net/ipv4/ip_forward=1
br0 10.0.0.5/24 | --publish=8080:80,53:53/udp | it does not publish 8080:80 | it publishes 8080:80
br0 none | --alias=www | it has no alias `www` | it has the alias `www`
br0 none | --service=api,web | |
br0 none | --in=proxy,lan | |
br0 none | --out=api.example.com:443,lan | |
br0 none | --no-in | |
br0 none | --no-out | |
br0 none | --network=lan | its network is br0, not lan |
br0 auto | --subnet=10.0.0.0/24,fd00::/64 | |
br0 none | --no-register | its addresses are registered |
br0 none | --no-probe | |
br0 none | --same-subnet | |
br0 none | --no-announce | |
br0 none | --no-firewall | |
br0 none | --replace | |";

    pub fn sample_rows() -> impl Iterator<Item = [&'static str; 4]> {
        let split_columns = |row: &'static str| row.split('|').map(str::trim).collect::<Vec<_>>();
        SAMPLE_TABLE.lines().map(move |row| split_columns(row).try_into().unwrap())
    }

    /// Parses the arguments that follow TARGET in `netpipe attach`.
    pub fn parse_attach_args(line: &str) -> AttachLinkArgs {
        let command = AttachLinkArgs::augment_args(Command::new("attach")).no_binary_name(true);
        let matches = command.try_get_matches_from(line.split_whitespace());
        AttachLinkArgs::from_arg_matches(&matches.unwrap()).unwrap()
    }

    #[test]
    fn every_option_has_a_sample() {
        let command = AttachLinkArgs::augment_args(Command::new("attach"));
        for long in command.get_arguments().filter_map(clap::Arg::get_long) {
            let is_sample = |[_, option, ..]: [&str; 4]| {
                option.trim_start_matches('-').split('=').next() == Some(long)
            };
            assert!(sample_rows().any(is_sample), "--{long} has no sample");
        }
    }
}
