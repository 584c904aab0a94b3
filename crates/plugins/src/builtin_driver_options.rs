//! Translates the options of Docker's and Podman's built-in bridge, macvlan and ipvlan drivers, so
//! that a network can switch to netpipe by changing only its driver name.
//!
//! The functions edit the map of options before it is parsed: `macvlan_mode=bridge` becomes
//! `mode=bridge`. The file also checks the subnets that the engine has chosen, because the engine
//! knows nothing of netpipe's networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;

use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_spec::options::parse_go_bool;
use netpipe_spec::{
    IfName, LinkKind, NetworkName, NicSubinterfaceMode, VlanId, escape_and_truncate,
    subnets_overlap,
};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network;

/// A network's driver options by name, as given with `-o KEY=VALUE`.
pub(super) type DriverOptionMap = BTreeMap<String, Value>;

pub(super) const BRIDGE_NAME_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// Options, each with the value that means "use the default". The empty values occur because
/// Compose turns an unset variable into an empty string.
const VALUES_MEANING_UNSET: [(&str, &str); 9] = [
    (BRIDGE_NAME_OPTION, ""),
    (MTU_OPTION, "0"),
    ("ipvlan_flag", ""),
    ("ipvlan_mode", ""),
    ("macvlan_mode", ""),
    ("mode", ""),
    ("mtu", "0"),
    ("parent", ""),
    ("vlan", "0"),
];

/// Renames the built-in options that Docker and Podman have in common to netpipe's names.
///
/// Returns the bridge name from `com.docker.network.bridge.name`, or `None` if the user has not
/// chosen one.
pub(super) fn rewrite_as_netpipe_options(options: &mut DriverOptionMap) -> Result<Option<IfName>> {
    drop_unset_options(options);
    rewrite_mode_options(options)?;
    if let Some(mtu) = options.remove(MTU_OPTION) {
        // If the user has also set netpipe's own `mtu` option, that option wins.
        options.entry("mtu".into()).or_insert(mtu);
    }

    let Some(name) = take_text_option(options, BRIDGE_NAME_OPTION) else {
        return Ok(None);
    };
    let name = name
        .parse::<IfName>()
        .map_err(|error| error.with_prefix(&format!("option `{BRIDGE_NAME_OPTION}`")))?;
    Ok(Some(name))
}

fn drop_unset_options(options: &mut DriverOptionMap) {
    options.retain(|key, value| {
        !VALUES_MEANING_UNSET.contains(&(key.as_str(), json_to_string(value).as_str()))
    });
}

fn rewrite_mode_options(options: &mut DriverOptionMap) -> Result<()> {
    for kind in [LinkKind::Macvlan, LinkKind::Ipvlan] {
        rename_macvlan_or_ipvlan_mode_key(options, kind)?;
    }
    remove_and_validate_ipvlan_flag(options)
}

/// Removes Docker's `ipvlan_flag`, which says whether the ipvlans of one parent reach each other.
/// netpipe's always do, so only the value `bridge` is accepted.
fn remove_and_validate_ipvlan_flag(options: &mut DriverOptionMap) -> Result<()> {
    if !options.contains_key("ipvlan_flag") {
        return Ok(());
    }

    let hint = "netpipe's ipvlans reach each other; a macvlan has the modes `private` and `vepa`";
    take_option_with_one_allowed_value(options, "ipvlan_flag", "bridge", hint)?;

    // The flag shows that an ipvlan is wanted, and `l2` is Docker's default ipvlan mode.
    options.entry("mode".into()).or_insert_with(|| "l2".into());
    Ok(())
}

fn rename_macvlan_or_ipvlan_mode_key(options: &mut DriverOptionMap, kind: LinkKind) -> Result<()> {
    let key = format!("{kind}_mode");
    let Some(mode_text) = take_text_option(options, &key) else {
        return Ok(());
    };

    let mode = mode_text
        .parse::<NicSubinterfaceMode>()
        .map_err(|error| error.with_prefix(&format!("option `{key}`")))?;
    if mode.link_kind() != kind {
        let mode_kind = mode.link_kind();
        let message = format!("option `{key}`: `{mode}` is a mode of {mode_kind}");
        return Err(Error::usage(message).with_hint(format!("write `{mode_kind}_mode={mode}`")));
    }

    match options.insert("mode".into(), mode_text.as_str().into()) {
        Some(previous_mode) if json_to_string(&previous_mode) != mode_text => {
            let message = format!(
                "`{key}` specifies a second mode in addition to `{}`",
                escape_and_truncate(&json_to_string(&previous_mode))
            );
            Err(Error::usage(message).with_hint("use only one of them"))
        }
        _ => Ok(()),
    }
}

fn json_to_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), Into::into)
}

/// Removes an option and returns its value as text, even if it is a JSON number or boolean.
pub(super) fn take_text_option(options: &mut DriverOptionMap, key: &str) -> Option<String> {
    options.remove(key).as_ref().map(json_to_string)
}

pub(super) fn get_macvlan_or_ipvlan_mode(options: &DriverOptionMap) -> Option<NicSubinterfaceMode> {
    options.get("mode")?.as_str()?.parse().ok()
}

pub(super) fn take_bool_option(options: &mut DriverOptionMap, key: &str) -> Result<Option<bool>> {
    let Some(text) = take_text_option(options, key) else {
        return Ok(None);
    };

    let value = parse_go_bool(&text)
        .ok_or_else(|| Error::usage(format!("the option `{key}` must be true or false")))?;
    Ok(Some(value))
}

/// Removes an option for which netpipe supports only the value `allowed`. Fails on any other
/// non-empty value.
pub(super) fn take_option_with_one_allowed_value(
    options: &mut DriverOptionMap,
    key: &str,
    allowed: &str,
    hint: &str,
) -> Result<()> {
    let Some(value) = take_text_option(options, key) else {
        return Ok(());
    };

    // A boolean has several spellings, so `1` is accepted where `true` is allowed.
    let is_bool = ["true", "false"].contains(&allowed);
    let is_same_bool = is_bool && parse_go_bool(&value) == parse_go_bool(allowed);
    if value.is_empty() || value == allowed || is_same_bool {
        return Ok(());
    }
    Err(unsupported_option_error(key, &value, hint))
}

pub(super) fn unsupported_option_error(key: &str, value: &str, hint: &str) -> Error {
    Error::usage(format!("netpipe does not support `{key}={}`", escape_and_truncate(value)))
        .with_hint(hint)
}

/// Rewrites `parent=eth0.10` as VLAN 10 on `eth0`, so that netpipe creates the VLAN link for the
/// first container and deletes it after the last.
///
/// `parent` stays unchanged if the `vlan` option is set, or if `eth0` does not exist. It also stays
/// unchanged if the host has an `eth0.10` that is not a VLAN link created by netpipe, for example
/// because the administrator has set it up. In every case, the unset options are dropped and the
/// mode options are rewritten first.
pub(super) fn split_vlan_from_parent_option(
    ctx: &Context,
    options: &mut DriverOptionMap,
) -> Result<()> {
    drop_unset_options(options);
    rewrite_mode_options(options)?;
    if options.contains_key("vlan") {
        return Ok(());
    }

    let Some(parent) = VlanParent::from_options(options) else {
        return Ok(());
    };
    if !parent.can_be_managed_by_netpipe(ctx)? {
        return Ok(());
    }

    options.insert("parent".into(), parent.lower_name.as_str().into());
    options.insert("vlan".into(), parent.vlan_id.to_string().into());
    // Setting a mode makes the container's link a macvlan, even if the parent is a bridge.
    options.entry("mode".into()).or_insert_with(|| "bridge".into());
    Ok(())
}

/// A `parent` option of the form `eth0.10`.
struct VlanParent {
    /// The whole value, `eth0.10`.
    full_name: String,
    /// The link that carries the VLAN, `eth0`.
    lower_name: IfName,
    vlan_id: VlanId,
}

impl VlanParent {
    /// Returns `None` if `parent` is missing or has another form.
    fn from_options(options: &DriverOptionMap) -> Option<Self> {
        let full_name = json_to_string(options.get("parent")?);
        let (lower_name, vlan_id) = full_name.rsplit_once('.')?;
        Some(Self {
            lower_name: lower_name.parse().ok()?,
            vlan_id: vlan_id.parse().ok()?,
            full_name,
        })
    }

    fn can_be_managed_by_netpipe(&self, ctx: &Context) -> Result<bool> {
        let mut netlink = ctx.open_host_netlink()?;

        // A name that is too long for the kernel fails to parse, and then no link has it.
        if let Ok(name) = self.full_name.parse::<IfName>()
            && let Some(link) = links::find(&mut netlink, &name)?
            && (link.vlan.is_none() || !links::has_owner_mark(&link))
        {
            return Ok(false);
        }
        Ok(links::find(&mut netlink, &self.lower_name)?.is_some())
    }
}

/// Returns the address that Docker and Podman use as the gateway if a subnet specifies none.
pub(super) fn first_usable_ip_of_subnet(subnet: IpNetwork) -> Option<IpAddr> {
    subnet.iter().nth(1)
}

pub(super) fn find_host_subnet_overlap(
    ctx: &Context,
    subnets: &[IpNetwork],
) -> Result<Option<(IpNetwork, Link)>> {
    let mut netlink = ctx.open_host_netlink()?;
    let host_addresses = links::list_addresses(&mut netlink)?;

    let overlap = subnets.iter().find_map(|subnet| {
        let address = host_addresses.iter().find(|address| subnets_overlap(address.ip, *subnet))?;
        Some((*subnet, address.link))
    });
    let Some((subnet, link_index)) = overlap else {
        return Ok(None);
    };

    let link = links::list(&mut netlink)?.into_iter().find(|link| link.index == link_index);
    Ok(link.map(|link| (subnet, link)))
}

pub(super) fn subnet_used_by_host_link_error(subnet: IpNetwork, link: &Link) -> Error {
    let name = escape_and_truncate(&link.name);
    Error::conflict(format!(
        "{subnet} is in use on `{name}` of this host, so a new bridge cannot have it"
    ))
    .with_hint(format!(
        "to join it, pass `{}`; or specify another subnet",
        command!("-o", format!("parent={name}"))
    ))
}

/// Fails if the engine's `subnets` do not fit the registered network `name`. The error's hint lists
/// the correct `--subnet` arguments, after the text `hint_prefix`.
pub(super) fn require_subnets_in_network(
    ctx: &Context,
    name: &NetworkName,
    subnets: &[IpNetwork],
    hint_prefix: &str,
) -> Result<()> {
    // A network that is not registered counts as having no subnets, and so accepts everything.
    let network_subnets = network::find(ctx, name)?.unwrap_or_default().subnets;
    let Some(outside_subnet) = find_subnet_outside_network(&network_subnets, subnets) else {
        return Ok(());
    };

    let subnet_args: Vec<_> =
        network_subnets.iter().map(|subnet| format!("--subnet {subnet}")).collect();
    let message = format!(
        "containers would get addresses of {outside_subnet}, which network `{name}` does not have"
    );
    Err(Error::usage(message).with_hint(format!("pass {hint_prefix}{}", subnet_args.join(" "))))
}

/// Returns the first of `engine_subnets` that does not lie inside one of `network_subnets`.
///
/// Two exceptions apply. A network without subnets accepts everything. And once one of the engine's
/// subnets fits, the engine may add an address family that the network lacks: the network
/// `10.7.0.0/24` accepts `10.7.0.0/24` with `fd00::/64`, but not `fd00::/64` alone.
fn find_subnet_outside_network(
    network_subnets: &[IpNetwork],
    engine_subnets: &[IpNetwork],
) -> Option<IpNetwork> {
    if network_subnets.is_empty() {
        return None;
    }

    let any_subnet_fits =
        engine_subnets.iter().any(|subnet| is_inside_any(*subnet, network_subnets));
    for &subnet in engine_subnets {
        let is_extra_family = any_subnet_fits && !shares_family_with_any(subnet, network_subnets);
        if !is_inside_any(subnet, network_subnets) && !is_extra_family {
            return Some(subnet);
        }
    }
    None
}

fn is_inside_any(subnet: IpNetwork, outer_subnets: &[IpNetwork]) -> bool {
    outer_subnets
        .iter()
        .any(|outer| outer.contains(subnet.network()) && outer.prefix() <= subnet.prefix())
}

fn shares_family_with_any(subnet: IpNetwork, others: &[IpNetwork]) -> bool {
    others.iter().any(|other| other.is_ipv4() == subnet.is_ipv4())
}

#[cfg(test)]
mod tests {
    use ipnetwork::IpNetwork;

    #[test]
    fn an_engines_subnets_are_those_of_the_network() {
        let parse_subnets = |text: &str| -> Vec<IpNetwork> {
            text.split_whitespace().map(|word| word.parse().unwrap()).collect()
        };

        // Each row has the network's subnets, the engine's subnets, and the subnet that must be
        // reported as outside, which is empty if all fit.
        for (network_subnets, subnets, stray) in [
            ("10.7.0.0/24", "10.7.0.0/24 fd00::/64", ""),
            ("10.7.0.0/24", "10.7.0.128/25", ""),
            ("", "172.18.0.0/16", ""),
            ("10.7.0.0/24", "", ""),
            ("10.7.0.0/24", "172.18.0.0/16", "172.18.0.0/16"),
            ("10.7.0.0/24", "10.7.0.0/16", "10.7.0.0/16"),
            ("fd07::/64", "172.18.0.0/16", "172.18.0.0/16"),
            ("10.7.0.0/24 fd07::/64", "10.7.0.0/24 fd00::/64", "fd00::/64"),
        ] {
            let outside = super::find_subnet_outside_network(
                &parse_subnets(network_subnets),
                &parse_subnets(subnets),
            );
            assert_eq!(outside, parse_subnets(stray).pop(), "{subnets} in {network_subnets}");
        }
    }
}
