//! Parses the `-o` options of `docker network create -d netpipe`.
//!
//! They are those of Docker's built-in drivers (moby, libnetwork/netlabel and libnetwork/drivers),
//! so that an existing network can switch unchanged, those of `netpipe attach` and `netpipe tunnel
//! add`, and a tenant's. Each step of the parser removes the options that it understands, and
//! whatever remains is an error. An option that netpipe cannot honour is rejected with a hint.

use serde_json::Value;

use super::deserialize_request;
use crate::builtin_driver_options::{
    self, BRIDGE_NAME_OPTION, DriverOptionMap, take_bool_option,
    take_option_with_one_allowed_value, take_text_option, unsupported_option_error,
};
use crate::options::{has_attach_point_option, take_attach_options, take_link_option};
use netpipe_base::{Error, Result, command};
use netpipe_containers::networks::{TENANT_OPTION, UNMANAGED_MIRROR_OPTION};
use netpipe_context::HostGlobalOptions;
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{
    AccessLists, AttachLinkOptions, IfName, NicSubinterfaceMode, TenantExitSelector, TenantName,
    Trunk, TunnelEncapOptions, escape_and_truncate,
};

const INTERNAL_OPTION: &str = "com.docker.network.internal";
const USER_OPTIONS_KEY: &str = "com.docker.network.generic";
const IFNAME_PREFIX_OPTION: &str = "com.docker.network.container_iface_prefix";
const MASQUERADE_OPTION: &str = "com.docker.network.bridge.enable_ip_masquerade";
const INHIBIT_IPV4_OPTION: &str = "com.docker.network.bridge.inhibit_ipv4";
const GATEWAY_MODE_IPV4_OPTION: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const GATEWAY_MODE_IPV6_OPTION: &str = "com.docker.network.bridge.gateway_mode_ipv6";

/// Options that Docker implements itself, for any driver.
const OPTIONS_HANDLED_BY_DOCKER: [&str; 4] = [
    "com.docker.network.advertise_addr_ms",
    "com.docker.network.advertise_addr_nmsgs",
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

const GWBRIDGE_NAT_HINT: &str =
    "omit it: containers get outbound access through Docker's `docker_gwbridge`, with NAT";

const USE_TENANT_EXIT_HINT: &str =
    "omit it; a tenant can have its own source address: -o tenant=NAME -o exit=ADDRESS";

/// An option of Docker's bridge driver for which netpipe supports only one value.
struct FixedValueOption {
    key: &'static str,
    /// The supported value. If it is empty, the option must not be set.
    allowed: &'static str,
    /// The hint for any other value.
    hint: &'static str,
}

const FIXED_VALUE_OPTIONS: [FixedValueOption; 6] = [
    FixedValueOption {
        key: "com.docker.network.bridge.default_bridge",
        allowed: "false",
        hint: "the default network is Docker's own",
    },
    FixedValueOption {
        key: "com.docker.network.bridge.enable_icc",
        allowed: "true",
        hint: "containers on one bridge reach each other; on a `parent`, `macvlan_mode=private` \
               isolates them",
    },
    FixedValueOption {
        key: "com.docker.network.bridge.host_binding_ipv4",
        allowed: "0.0.0.0",
        hint: "specify the address with each port: -p 127.0.0.1:8080:80",
    },
    FixedValueOption {
        key: "com.docker.network.bridge.trusted_host_interfaces",
        allowed: "",
        hint: "omit it, and allow these interfaces in the host's firewall",
    },
    FixedValueOption {
        key: "com.docker.network.host_ipv4",
        allowed: "",
        hint: USE_TENANT_EXIT_HINT,
    },
    FixedValueOption {
        key: "com.docker.network.host_ipv6",
        allowed: "",
        hint: USE_TENANT_EXIT_HINT,
    },
];

/// The hint for DHCP options. A Docker network cannot use DHCP, because Docker requests the address
/// once, before the link exists.
pub(super) const DHCP_ALTERNATIVE_HINT: &str = "for a DHCP address, use this instead of a Docker network: `docker run --network none \
     --device netpipe/net=label --label netpipe.attach='macvlan:eth0 dhcp'`";

/// Options of `netpipe attach` that a Docker network must not have, each with Docker's equivalent,
/// or empty if there is none.
const OPTIONS_WITH_DOCKER_EQUIVALENT: [(&str, &str); 10] = [
    ("address", "docker run --ip"),
    ("alias", "docker run --network-alias"),
    ("default-route", "docker network create --gateway"),
    ("gateway", "docker network create --gateway"),
    ("host-ifname", ""),
    ("ifname", "`interface_name` of a service's network"),
    ("mac", "docker run --mac-address"),
    ("metric", "`gw_priority` of a service's network"),
    ("publish", "docker run -p"),
    ("subnet", "docker network create --subnet"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DockerNetworkTenantSource {
    /// By the option `tenant`.
    Named,
    /// The network has no option that needs a bridge, so it can be a tenant of its own.
    Own,
}

#[derive(Debug)]
pub(super) struct DockerNetworkOptions {
    /// The `LINK` argument, or `None` for a bridge named after the network or its tunnel.
    pub link: Option<String>,
    /// The attach options as command-line arguments, the form in which the network's record stores
    /// them.
    pub args: Vec<String>,
    /// The same attach options as `args`, parsed.
    pub options: AttachLinkOptions,
    /// The options of the network's tunnel to other hosts, or `None` if it has no tunnel.
    pub encap: Option<TunnelEncapOptions>,
    /// The `trunk` option if `vlan` is set too. It then applies to the tunnel, not to the
    /// containers.
    pub trunk: Option<Trunk>,
    pub internal: bool,
    /// The prefix of the containers' interface names, or `None` for `eth`.
    pub ifname_prefix: Option<String>,
    /// Whether the host gets the IPv4 and the IPv6 gateway address, in that order. `None` unless
    /// the network behaves like a network of Docker's built-in bridge driver.
    pub host_is_gateway: Option<[bool; 2]>,
    /// Whether the default route has no gateway, as with Docker's ipvlan in the modes l3 and l3s.
    pub on_link: bool,
    /// The tenant from the `tenant` option. netpipe creates or joins the tenant's network that has
    /// the Docker network's name.
    pub tenant: Option<TenantName>,
    pub tenant_choice: Option<DockerNetworkTenantSource>,
    pub lists: AccessLists,
    pub exit: Option<TenantExitSelector>,
    pub is_unmanaged_mirror: bool,
}

pub(super) fn get_user_options(options: &DriverOptionMap) -> Result<DriverOptionMap> {
    match options.get(USER_OPTIONS_KEY) {
        None | Some(Value::Null) => Ok(DriverOptionMap::new()),
        Some(options) => deserialize_request(options),
    }
}

pub(super) fn is_internal_network(options: &DriverOptionMap) -> bool {
    options.get(INTERNAL_OPTION) == Some(&Value::Bool(true))
}

impl DockerNetworkOptions {
    pub fn parse(mut options: DriverOptionMap, mut internal: bool) -> Result<Self> {
        reject_dhcp_options(&options)?;
        let is_unmanaged_mirror = take_unmanaged_mirror_option(&mut options)?;
        let bridge_name = builtin_driver_options::rewrite_as_netpipe_options(&mut options)?;
        // Note what the options say about the link, before the steps below remove them.
        let link_selection = LinkSelection::read(&options, bridge_name);
        let tenant_options = take_tenant_options(&mut options, &link_selection)?;

        let kind = link_selection.network_kind(tenant_options.name.as_ref());
        if let NetworkKind::WithoutParent(mode) = kind {
            drop_mode_without_parent(&mut options, mode)?;
            internal = true;
        }

        let has_parent = options.contains_key("parent");
        let host_gateway_families = take_bridge_driver_options(&mut options, internal, has_parent)?;
        let ifname_prefix = take_ifname_prefix(&mut options)?;
        if let Some(name) = &link_selection.bridge_name {
            set_bridge_option(&mut options, name.as_str(), has_parent)?;
        }

        // A container's port cannot be both in one VLAN and a trunk. So with `vlan` and a tunnel,
        // `trunk` lists the VLANs that the tunnel carries.
        let trunk_is_for_tunnel = link_selection.has_tunnel && options.contains_key("vlan");
        let tunnel_trunk =
            if trunk_is_for_tunnel { take_text_option(&mut options, "trunk") } else { None };
        let netpipe_options = parse_netpipe_options(options, tenant_options.name.as_ref())?;

        // The host can be the gateway only on a plain bridge whose ports are in no VLAN.
        let has_vlans =
            netpipe_options.attach.vlan.is_some() || netpipe_options.attach.trunk.is_some();
        let acts_like_docker_bridge = matches!(kind, NetworkKind::PlainBridge) && !has_vlans;
        let needs_bridge = netpipe_options.link.is_some()
            || netpipe_options.encap.is_some()
            || host_gateway_families != [true, true]
            || netpipe_options.attach_args.iter().any(|arg| !arg.starts_with("--mtu="));
        let tenant_choice = if tenant_options.name.is_some() {
            Some(DockerNetworkTenantSource::Named)
        } else {
            (acts_like_docker_bridge && !needs_bridge).then_some(DockerNetworkTenantSource::Own)
        };
        Ok(Self {
            tenant_choice,
            link: netpipe_options.link,
            args: netpipe_options.attach_args,
            options: netpipe_options.attach,
            encap: netpipe_options.encap,
            trunk: tunnel_trunk.map(|text| text.parse()).transpose()?,
            internal,
            ifname_prefix,
            host_is_gateway: acts_like_docker_bridge.then_some(host_gateway_families),
            tenant: tenant_options.name,
            lists: tenant_options.lists,
            exit: tenant_options.exit,
            is_unmanaged_mirror,
            on_link: has_parent && link_selection.mode.is_some_and(NicSubinterfaceMode::is_routed),
        })
    }
}

/// Removes the option that marks a mirror, and returns whether it was there. A mirror's options are
/// not tried out, so it may have none but `network`.
fn take_unmanaged_mirror_option(options: &mut DriverOptionMap) -> Result<bool> {
    let is_mirror = options.remove(UNMANAGED_MIRROR_OPTION).is_some();
    if is_mirror && !options.keys().eq(["network"]) {
        let message = format!("netpipe sets the option `{UNMANAGED_MIRROR_OPTION}` itself");
        return Err(Error::usage(message).with_hint("omit it"));
    }
    Ok(is_mirror)
}

struct LinkSelection {
    /// The value of Docker's bridge name option.
    bridge_name: Option<IfName>,
    has_tunnel: bool,
    /// Whether one of netpipe's options names a link, a network or a tunnel.
    names_link: bool,
    mode: Option<NicSubinterfaceMode>,
}

#[derive(Clone, Copy)]
enum NetworkKind {
    /// A network like those of Docker's built-in bridge driver. It becomes a tenant of its own, or
    /// else gets an isolated bridge on which the host is the gateway.
    PlainBridge,
    /// A macvlan or ipvlan without a parent, which becomes an internal network.
    WithoutParent(NicSubinterfaceMode),
    /// A tenant's network, or one whose options name its link.
    Explicit,
}

impl LinkSelection {
    fn read(options: &DriverOptionMap, bridge_name: Option<IfName>) -> Self {
        let has_tunnel = TUNNEL_OPTION_KEYS.iter().any(|key| options.contains_key(*key));
        Self {
            bridge_name,
            has_tunnel,
            names_link: has_attach_point_option(options) || has_tunnel,
            mode: builtin_driver_options::get_macvlan_or_ipvlan_mode(options),
        }
    }

    fn network_kind(&self, tenant: Option<&TenantName>) -> NetworkKind {
        if self.names_link || tenant.is_some() {
            return NetworkKind::Explicit;
        }
        match self.mode {
            // With Docker's bridge name option, a mode does not make the network a macvlan or
            // ipvlan.
            Some(mode) if self.bridge_name.is_none() => NetworkKind::WithoutParent(mode),
            _ => NetworkKind::PlainBridge,
        }
    }
}

struct TenantOptions {
    name: Option<TenantName>,
    lists: AccessLists,
    exit: Option<TenantExitSelector>,
}

fn take_tenant_options(
    options: &mut DriverOptionMap,
    selection: &LinkSelection,
) -> Result<TenantOptions> {
    if selection.bridge_name.is_some() && options.contains_key(TENANT_OPTION) {
        return Err(bridge_name_with_tenant_error());
    }

    let name = take_tenant_name(options, selection.names_link || selection.mode.is_some())?;
    let has_tenant = name.is_some();
    Ok(TenantOptions {
        name,
        lists: take_access_lists(options, has_tenant)?,
        exit: take_exit_option(options, has_tenant)?,
    })
}

struct NetpipeOptions {
    link: Option<String>,
    attach: AttachLinkOptions,
    /// `attach` as command-line arguments.
    attach_args: Vec<String>,
    encap: Option<TunnelEncapOptions>,
}

fn parse_netpipe_options(
    options: DriverOptionMap,
    tenant: Option<&TenantName>,
) -> Result<NetpipeOptions> {
    let mut driver_options = DriverOptions::new(options);
    reject_agent_or_docker_owned_options(&driver_options)?;
    let link = take_link_option(&mut driver_options)?;
    // Copy the attach options as text first, because parsing them removes them.
    let attach_args = driver_options.to_args::<AttachLinkOptions>()?;
    let attach = take_attach_options(&mut driver_options)?;
    if !attach.gateways.is_empty() {
        return Err(Error::usage("Docker adds the default route of its networks itself")
            .with_hint("use Docker's own option: docker network create --gateway"));
    }

    // The kind of link is known here only for a tenant's network, whose links are routed.
    let known_link_kind = tenant.is_some().then_some(netpipe_spec::LinkKind::Routed);
    attach.check_port_security(known_link_kind)?;

    // The tunnel options parse even if none is set, so note first whether there are any.
    let has_encap_option = driver_options.first_given_option_name::<TunnelEncapOptions>().is_some();
    let encap = driver_options.take_options::<TunnelEncapOptions>()?;
    driver_options.reject_unknown()?;
    Ok(NetpipeOptions { link, attach, attach_args, encap: has_encap_option.then_some(encap) })
}

fn bridge_name_with_tenant_error() -> Error {
    let message = format!(
        "a tenant's network has no bridge, so `{BRIDGE_NAME_OPTION}` cannot be combined with \
     `tenant`"
    );
    Error::usage(message)
        .with_hint("omit that option; in an override file, write `driver_opts: !override`")
}

fn take_ifname_prefix(options: &mut DriverOptionMap) -> Result<Option<String>> {
    let prefix =
        take_text_option(options, IFNAME_PREFIX_OPTION).filter(|prefix| !prefix.is_empty());
    // Docker appends a number to the prefix, so test the first name that it would make.
    if let Some(prefix) = &prefix
        && let Err(error) = format!("{prefix}0").parse::<IfName>()
    {
        return Err(error.with_prefix(&format!("option `{IFNAME_PREFIX_OPTION}`")));
    }
    Ok(prefix)
}

fn set_bridge_option(options: &mut DriverOptionMap, name: &str, has_parent: bool) -> Result<()> {
    let previous = options.insert("bridge".into(), name.into());
    if has_parent || previous.is_some_and(|previous| previous != name) {
        let message = format!("`{BRIDGE_NAME_OPTION}` specifies a second link");
        return Err(Error::usage(message).with_hint("use only one of them"));
    }
    Ok(())
}

/// Removes the `tenant` option, and parses it. `selects_link_or_mode` says whether another option
/// selects a link, a mode or a tunnel, which is then an error.
fn take_tenant_name(
    options: &mut DriverOptionMap,
    selects_link_or_mode: bool,
) -> Result<Option<TenantName>> {
    let Some(tenant) = take_text_option(options, TENANT_OPTION) else {
        return Ok(None);
    };
    let tenant = tenant.parse().map_err(|error: Error| error.with_prefix("option `tenant`"))?;

    if selects_link_or_mode || ["vlan", "trunk"].iter().any(|key| options.contains_key(*key)) {
        let message =
            "the option `tenant` cannot be combined with a link, a mode, a VLAN or a tunnel";
        let other_keys = netpipe_spec::join_with_commas(
            options.keys().map(|key| netpipe_spec::escape_and_truncate(key)),
        );
        return Err(Error::usage(message).with_hint(format!(
            "remove `tenant`, or the conflicting option among these: {other_keys}"
        )));
    }
    Ok(Some(tenant))
}

/// Removes the access list options `in` and `out`, and parses them. The lists become the defaults
/// of the tenant's network, not options of each link.
fn take_access_lists(options: &mut DriverOptionMap, has_tenant: bool) -> Result<AccessLists> {
    let list_options: DriverOptionMap =
        ["in", "out"].into_iter().filter_map(|key| options.remove_entry(key)).collect();
    if !has_tenant && let Some(key) = list_options.keys().next() {
        let message = format!("the option `{key}` needs the option `tenant`");
        return Err(Error::usage(message).with_hint(format!(
            "access lists work only in tenants; for an existing tenant's network: {}",
            command!("netpipe network add NAME", format!("--{key}"), "LIST")
        )));
    }

    Ok(DriverOptions::new(list_options).take_options::<AttachLinkOptions>()?.access_lists())
}

fn take_exit_option(
    options: &mut DriverOptionMap,
    has_tenant: bool,
) -> Result<Option<TenantExitSelector>> {
    let Some(text) = take_text_option(options, "exit") else {
        return Ok(None);
    };
    if !has_tenant {
        return Err(Error::usage("the option `exit` needs the option `tenant`")
            .with_hint("for an existing tenant: netpipe tenant set TENANT --exit EXIT"));
    }
    text.parse().map(Some).map_err(|error: Error| error.with_prefix("option `exit`"))
}

fn reject_dhcp_options(options: &DriverOptionMap) -> Result<()> {
    for (key, value) in options {
        let has_dhcp_value = ["address", "ipam"].contains(&key.as_str()) && *value == "dhcp";
        if key.starts_with("dhcp") || has_dhcp_value {
            return Err(dhcp_unsupported_error(key));
        }
    }
    Ok(())
}

pub(super) fn dhcp_unsupported_error(key: &str) -> Error {
    let message = format!("`{}`: a Docker network cannot use DHCP", escape_and_truncate(key));
    Error::usage(message).with_hint(DHCP_ALTERNATIVE_HINT)
}

/// The options that imply a tunnel: a network with a tunnel has at least one of them.
const TUNNEL_OPTION_KEYS: [&str; 4] = ["group", "key", "remote", "vni"];

/// Drops `mode` from a network without a parent, so that it becomes a bridge. Fails on a mode that
/// a bridge cannot imitate.
///
/// Docker would put such a macvlan or ipvlan on a dummy link, where containers reach only each
/// other. A bridge has the same effect.
fn drop_mode_without_parent(
    options: &mut DriverOptionMap,
    mode: NicSubinterfaceMode,
) -> Result<()> {
    options.remove("mode");
    match mode {
        NicSubinterfaceMode::Bridge
        | NicSubinterfaceMode::L2
        | NicSubinterfaceMode::L3
        | NicSubinterfaceMode::L3s => Ok(()),
        _ => Err(Error::usage(format!("the mode `{mode}` needs a network interface"))
            .with_hint("name one: -o parent=eth0")),
    }
}

/// Removes the options of Docker's bridge driver, and the options that Docker implements itself.
/// Fails on a value that netpipe does not support.
///
/// Returns whether the host may have the IPv4 and the IPv6 gateway address, in that order.
fn take_bridge_driver_options(
    options: &mut DriverOptionMap,
    internal: bool,
    has_parent: bool,
) -> Result<[bool; 2]> {
    options.retain(|key, _| !OPTIONS_HANDLED_BY_DOCKER.contains(&key.as_str()));
    for FixedValueOption { key, allowed, hint } in FIXED_VALUE_OPTIONS {
        take_option_with_one_allowed_value(options, key, allowed, hint)?;
    }
    // netpipe cannot turn off the NAT of Docker's `docker_gwbridge`. The option is harmless on an
    // internal network, or on one with a `parent`.
    if take_bool_option(options, MASQUERADE_OPTION)? == Some(false) && !internal && !has_parent {
        return Err(unsupported_option_error(MASQUERADE_OPTION, "false", GWBRIDGE_NAT_HINT)
            .with_hint("or pass --internal"));
    }

    // `inhibit_ipv4` and the gateway mode `isolated` both keep the gateway address off the host.
    let inhibits_ipv4 = take_bool_option(options, INHIBIT_IPV4_OPTION)? == Some(true);
    let is_ipv4_isolated =
        take_isolated_gateway_mode_option(options, GATEWAY_MODE_IPV4_OPTION, internal)?;
    let is_ipv6_isolated =
        take_isolated_gateway_mode_option(options, GATEWAY_MODE_IPV6_OPTION, internal)?;
    Ok([!inhibits_ipv4 && !is_ipv4_isolated, !is_ipv6_isolated])
}

/// Removes the gateway mode option `key`, and returns whether it keeps the host off the network.
fn take_isolated_gateway_mode_option(
    options: &mut DriverOptionMap,
    key: &str,
    internal: bool,
) -> Result<bool> {
    match take_text_option(options, key).as_deref() {
        None | Some("nat") => Ok(false),
        Some("isolated") if internal => Ok(true),
        Some("isolated") => {
            Err(unsupported_option_error(key, "isolated", "pass --internal as well"))
        }
        Some(mode) => Err(unsupported_option_error(key, mode, GWBRIDGE_NAT_HINT)),
    }
}

/// Rejects the options that belong to netpipe's daemon, such as `state-dir`, and those for which
/// Docker has its own setting.
fn reject_agent_or_docker_owned_options(options: &DriverOptions) -> Result<()> {
    let invalid_option =
        |key: &str| Error::usage(format!("`{key}` is not an option of a Docker network"));
    let output_key = ["json", "verbose"].into_iter().find(|key| options.has(key));
    let global_key = options.first_given_option_name::<HostGlobalOptions>();
    if let Some(key) = global_key.as_deref().or(output_key) {
        return Err(invalid_option(key)
            .with_hint("it is an option of the agent, which serves all networks"));
    }

    match OPTIONS_WITH_DOCKER_EQUIVALENT.into_iter().find(|(key, _)| options.has(key)) {
        None => Ok(()),
        Some((key, "")) => {
            Err(invalid_option(key).with_hint("omit it: it applies to a single container"))
        }
        Some((key, equivalent)) => {
            Err(invalid_option(key).with_hint(format!("use Docker's own option: {equivalent}")))
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{DockerNetworkOptions, DockerNetworkTenantSource, DriverOptionMap};
    use crate::format_error_line;

    /// Parses space-separated `KEY=VALUE` options, in which `~` abbreviates `com.docker.network.`.
    pub fn options_from_text(line: &str) -> DriverOptionMap {
        let line = line.replace('~', "com.docker.network.");
        let pairs = line.split_whitespace().filter_map(|word| word.split_once('='));
        pairs.map(|(key, text)| (key.into(), text.into())).collect()
    }

    fn parse_network_options(line: &str) -> Result<DockerNetworkOptions, String> {
        DockerNetworkOptions::parse(options_from_text(line), line.contains("--internal"))
            .map_err(|error| format_error_line(&error))
    }

    #[test]
    fn the_options_of_dockers_drivers_become_netpipes() {
        let defaults = "~bridge.enable_icc=1 ~bridge.enable_ip_masquerade=true ~enable_ipv6=false \
            ~bridge.host_binding_ipv4=0.0.0.0 ~bridge.default_bridge=F ~bridge.gateway_mode_ipv4=nat \
            ~driver.mtu=0 ~advertise_addr_nmsgs=0 ~bridge.trusted_host_interfaces= parent=";
        for (line, link, args) in [
            (defaults, "", ""),
            ("~bridge.name=lan ~driver.mtu=1400", "bridge:lan", "--mtu=1400"),
            ("parent=eth0 macvlan_mode=", "eth0", ""),
            ("parent=br0 macvlan_mode=vepa", "macvlan:br0", "--mode=vepa"),
            ("parent=eth0 ipvlan_mode=l3", "ipvlan:eth0", "--mode=l3"),
            ("parent=eth0 ipvlan_flag=bridge", "ipvlan:eth0", "--mode=l2"),
            ("parent=eth0 mode=l2 ipvlan_mode=l2", "ipvlan:eth0", "--mode=l2"),
            ("parent=eth0 ~bridge.enable_ip_masquerade=false", "eth0", ""),
            ("macvlan_mode=bridge", "", ""),
        ] {
            let options = parse_network_options(line).unwrap();
            let actual = (options.link.unwrap_or_default(), options.args.join(" "));
            assert_eq!(actual, (link.into(), args.into()), "{line}");
        }

        assert!(parse_network_options("ipvlan_mode=l2").unwrap().internal);
        assert!(parse_network_options("parent=eth0 ipvlan_mode=l3s").unwrap().on_link);
    }

    #[test]
    fn the_host_is_the_gateway_where_dockers_bridge_would_be() {
        for (line, host_is_gateway) in [
            ("", Some([true, true])),
            ("~bridge.name=lan mtu=1400", Some([true, true])),
            ("~bridge.inhibit_ipv4=true", Some([false, true])),
            ("--internal ~bridge.gateway_mode_ipv6=isolated", Some([true, false])),
            ("bridge=br0", None),
            ("macvlan_mode=bridge", None),
            ("~bridge.name=lan vni=7 remote=192.0.2.2", None),
        ] {
            assert_eq!(
                parse_network_options(line).unwrap().host_is_gateway,
                host_is_gateway,
                "{line}"
            );
        }
    }

    #[test]
    fn a_network_is_its_own_tenant_unless_an_option_needs_a_link() {
        for (line, choice) in [
            ("", Some(DockerNetworkTenantSource::Own)),
            (
                "--internal ~driver.mtu=1400 ~bridge.enable_icc=true",
                Some(DockerNetworkTenantSource::Own),
            ),
            ("tenant=acme", Some(DockerNetworkTenantSource::Named)),
            ("~bridge.name=lan", None),
            ("~bridge.inhibit_ipv4=true", None),
            ("vlan=10", None),
            ("parent=eth0", None),
            ("macvlan_mode=bridge", None),
            ("vni=7 remote=192.0.2.2", None),
        ] {
            assert_eq!(parse_network_options(line).unwrap().tenant_choice, choice, "{line}");
        }
    }

    #[test]
    fn errors_for_unsupported_options_name_the_option() {
        for option in [
            "~bridge.enable_icc=false",
            "~bridge.enable_ip_masquerade=false",
            "~bridge.enable_ip_masquerade=maybe",
            "~bridge.host_binding_ipv4=127.0.0.1",
            "~bridge.gateway_mode_ipv4=routed",
            "~bridge.gateway_mode_ipv6=isolated",
            "~bridge.trusted_host_interfaces=eth0",
            "~bridge.name=a-name-that-is-too-long",
            "~bridge.name=lan parent=eth0",
            "~host_ipv4=192.0.2.1",
            "~container_iface_prefix=a/b",
            "~driver.overlay.vxlanid_list=7",
            "ipvlan_flag=vepa",
            "ipvlan_mode=l2 mode=bridge",
            "macvlan_mode=l2",
            "macvlan_mode=brigde",
            "tenant=a/b",
            "tenant=acme bridge=br0",
            "tenant=acme ~bridge.name=lan",
            "in=proxy",
            "out=none network=shop",
            "out=db tenant=acme",
            "in= tenant=acme",
        ] {
            let message = parse_network_options(option).unwrap_err();
            let key = option.split(['=', '~']).find(|word| !word.is_empty()).unwrap();
            assert!(message.contains(key), "{option}: {message}");
        }
    }
}
