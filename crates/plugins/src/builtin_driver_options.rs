//! The options of the bridge, macvlan and ipvlan drivers that Docker and Podman have built in. A
//! network that changes only its driver's name brings them along.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;

use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_spec::{
    IfName, LinkKind, NetworkName, NicSubinterfaceMode, VlanId, escape_and_truncate,
    subnets_overlap,
};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network;

pub(super) type DriverOptionMap = BTreeMap<String, Value>;

pub(super) const BRIDGE_NAME_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// The values by which an option asks for the default. Compose makes an empty one of an unset variable.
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

/// Renames the options that both engines know to netpipe's. Returns the name for a bridge that the
/// engine's own driver would have made.
pub(super) fn rewrite_as_netpipe_options(options: &mut DriverOptionMap) -> Result<Option<IfName>> {
    rewrite_mode_options(options)?;
    if let Some(mtu) = options.remove(MTU_OPTION) {
        options.entry("mtu".into()).or_insert(mtu);
    }
    let name = take_text_option(options, BRIDGE_NAME_OPTION).map(|name| name.parse::<IfName>());
    name.transpose()
        .map_err(|error| error.with_prefix(&format!("option `{BRIDGE_NAME_OPTION}`")))
}

fn rewrite_mode_options(options: &mut DriverOptionMap) -> Result<()> {
    options.retain(|key, value| {
        !VALUES_MEANING_UNSET.contains(&(key.as_str(), json_to_string(value).as_str()))
    });
    for kind in [LinkKind::Macvlan, LinkKind::Ipvlan] {
        rename_macvlan_or_ipvlan_mode_key(options, kind)?;
    }
    let has_flag = options.contains_key("ipvlan_flag");
    let hint = "netpipe's ipvlans reach each other; a macvlan has the modes `private` and `vepa`";
    take_option_with_one_allowed_value(options, "ipvlan_flag", "bridge", hint)?;
    if has_flag {
        options.entry("mode".into()).or_insert_with(|| "l2".into());
    }
    Ok(())
}

/// Turns `macvlan_mode` or `ipvlan_mode` into `mode`.
fn rename_macvlan_or_ipvlan_mode_key(options: &mut DriverOptionMap, kind: LinkKind) -> Result<()> {
    let key = format!("{kind}_mode");
    let Some(given) = take_text_option(options, &key) else {
        return Ok(());
    };
    let mode = given.parse::<NicSubinterfaceMode>();
    let mode = mode.map_err(|error| error.with_prefix(&format!("option `{key}`")))?;
    if mode.link_kind() != kind {
        let other = mode.link_kind();
        let why = format!("option `{key}`: `{mode}` is a mode of {other}");
        return Err(Error::usage(why).with_hint(format!("write `{other}_mode={mode}`")));
    }
    match options.insert("mode".into(), given.as_str().into()) {
        Some(other) if json_to_string(&other) != given => {
            let why = format!(
                "`{key}` names a second mode beside `{}`",
                escape_and_truncate(&json_to_string(&other))
            );
            Err(Error::usage(why).with_hint("leave one of the two out"))
        }
        _ => Ok(()),
    }
}

fn json_to_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), Into::into)
}

pub(super) fn take_text_option(options: &mut DriverOptionMap, key: &str) -> Option<String> {
    options.remove(key).as_ref().map(json_to_string)
}

pub(super) fn get_nic_mode(options: &DriverOptionMap) -> Option<NicSubinterfaceMode> {
    options.get("mode")?.as_str()?.parse().ok()
}

/// A switch as Go's `strconv.ParseBool` reads it, which both engines use.
fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

pub(super) fn take_bool_option(options: &mut DriverOptionMap, key: &str) -> Result<Option<bool>> {
    let wrong = || Error::usage(format!("the option `{key}` is true or false"));
    let given = take_text_option(options, key).map(|given| parse_go_bool(&given).ok_or_else(wrong));
    given.transpose()
}

/// Takes an option of which netpipe does one value alone, and refuses any other.
pub(super) fn take_option_with_one_allowed_value(
    options: &mut DriverOptionMap,
    key: &str,
    done: &str,
    hint: &str,
) -> Result<()> {
    let is_switch = ["true", "false"].contains(&done);
    match take_text_option(options, key) {
        Some(given) if is_switch && parse_go_bool(&given) == parse_go_bool(done) => Ok(()),
        Some(given) if given != done && !given.is_empty() => {
            Err(unsupported_option_error(key, &given, hint))
        }
        _ => Ok(()),
    }
}

pub(super) fn unsupported_option_error(key: &str, value: &str, hint: &str) -> Error {
    Error::usage(format!(
        "netpipe cannot do `{key}={}`",
        escape_and_truncate(value)
    ))
    .with_hint(hint)
}

/// Reads `parent=eth0.10` as VLAN 10 of `eth0`, unless someone else has made that link. netpipe then
/// makes it for the first container, and removes it after the last.
pub(super) fn split_vlan_from_parent_option(
    ctx: &Context,
    options: &mut DriverOptionMap,
) -> Result<()> {
    rewrite_mode_options(options)?;
    let parent = options
        .get("parent")
        .filter(|_| !options.contains_key("vlan"));
    let parent = parent.map(json_to_string).unwrap_or_default();
    let Some((below, id)) = parent.rsplit_once('.') else {
        return Ok(());
    };
    let (Ok(below), Ok(id)) = (below.parse::<IfName>(), id.parse::<VlanId>()) else {
        return Ok(());
    };
    let mut host = ctx.open_host_netlink()?;
    // A name that is too long for the kernel is that of no link.
    let found = parent.parse::<IfName>().ok();
    let found = found
        .map(|name| links::find(&mut host, &name))
        .transpose()?;
    let is_others = |link: &Link| link.vlan.is_none() || !links::has_owner_mark(link);
    if found.flatten().as_ref().is_some_and(is_others) || links::find(&mut host, &below)?.is_none()
    {
        return Ok(());
    }
    options.insert("parent".into(), below.as_str().into());
    options.insert("vlan".into(), id.to_string().into());
    // The mode makes it a macvlan, also on a bridge.
    options
        .entry("mode".into())
        .or_insert_with(|| "bridge".into());
    Ok(())
}

/// The address that the engines make the gateway of a subnet without one.
pub(super) fn first_usable_ip_of_subnet(subnet: IpNetwork) -> Option<IpAddr> {
    subnet.iter().nth(1)
}

/// One of these subnets that the host is in already, and its link there.
pub(super) fn find_host_subnet_overlap(
    ctx: &Context,
    subnets: &[IpNetwork],
) -> Result<Option<(IpNetwork, Link)>> {
    let mut host = ctx.open_host_netlink()?;
    let held = links::list_addresses(&mut host)?;
    let near = subnets.iter().find_map(|subnet| {
        let near = held.iter().find(|held| subnets_overlap(held.ip, *subnet))?;
        Some((*subnet, near.link))
    });
    let Some((subnet, index)) = near else {
        return Ok(None);
    };
    let mut all = links::list(&mut host)?.into_iter();
    Ok(all
        .find(|link| link.index == index)
        .map(|link| (subnet, link)))
}

/// The refusal of a new bridge whose address would take a subnet of the host away from its link.
pub(super) fn subnet_used_by_host_link_error(subnet: IpNetwork, link: &Link) -> Error {
    let name = escape_and_truncate(&link.name);
    Error::conflict(format!(
        "{subnet} is in use on `{name}` of this host, so a new bridge cannot have it"
    ))
    .with_hint(format!(
        "to join it, pass `-o parent={name}`; or specify another subnet"
    ))
}

/// Refuses an engine's subnets that are not those of the registered network that it names. `option`
/// is the engine's for the right ones.
pub(super) fn require_subnets_in_network(
    ctx: &Context,
    name: &NetworkName,
    subnets: &[IpNetwork],
    option: &str,
) -> Result<()> {
    let own = network::find(ctx, name)?.unwrap_or_default().subnets;
    let Some(stray) = find_subnet_outside_network(&own, subnets) else {
        return Ok(());
    };
    let own: Vec<_> = own.iter().map(|own| format!("--subnet {own}")).collect();
    let why =
        format!("containers would get addresses of {stray}, which network `{name}` does not have");
    Err(Error::usage(why).with_hint(format!("pass {option}{}", own.join(" "))))
}

/// A subnet outside a network's `own`. One of a further address family may stand beside them.
fn find_subnet_outside_network(own: &[IpNetwork], subnets: &[IpNetwork]) -> Option<IpNetwork> {
    let is_in = |one: &IpNetwork| {
        let mut own = own.iter();
        own.any(|own| own.contains(one.network()) && own.prefix() <= one.prefix())
    };
    let is_further = |one: &IpNetwork| own.iter().all(|own| own.is_ipv4() != one.is_ipv4());
    let fits = own.is_empty() || subnets.iter().any(is_in);
    let mut all = subnets.iter().copied();
    all.find(|one| !(is_in(one) || fits && is_further(one)))
}

#[cfg(test)]
mod tests {
    use ipnetwork::IpNetwork;

    #[test]
    fn an_engines_subnets_are_those_of_the_network() {
        let list = |text: &str| -> Vec<IpNetwork> {
            let words = text.split_whitespace();
            words.map(|word| word.parse().unwrap()).collect()
        };
        for (own, subnets, stray) in [
            ("10.7.0.0/24", "10.7.0.0/24 fd00::/64", ""),
            ("10.7.0.0/24", "10.7.0.128/25", ""),
            ("", "172.18.0.0/16", ""),
            ("10.7.0.0/24", "", ""),
            ("10.7.0.0/24", "172.18.0.0/16", "172.18.0.0/16"),
            ("10.7.0.0/24", "10.7.0.0/16", "10.7.0.0/16"),
            ("fd07::/64", "172.18.0.0/16", "172.18.0.0/16"),
            (
                "10.7.0.0/24 fd07::/64",
                "10.7.0.0/24 fd00::/64",
                "fd00::/64",
            ),
        ] {
            let found = super::find_subnet_outside_network(&list(own), &list(subnets));
            assert_eq!(found, list(stray).pop(), "{subnets} in {own}");
        }
    }
}
