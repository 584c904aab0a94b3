//! The options of the bridge, macvlan and ipvlan drivers that Docker and Podman have built in. A
//! network that changes only its driver's name brings them along.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;

use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_spec::{IfName, LinkKind, NetworkName, NicMode, VlanId, overlap, shown};
use netpipe_sys::link::Link;
use netpipe_tenants::ipam::network;

pub(super) type Map = BTreeMap<String, Value>;

pub(super) const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
const MTU: &str = "com.docker.network.driver.mtu";

/// The values by which an option asks for the default. Compose makes an empty one of an unset variable.
const UNSET: [(&str, &str); 9] = [
    (BRIDGE_NAME, ""),
    (MTU, "0"),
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
pub(super) fn translate(all: &mut Map) -> Result<Option<IfName>> {
    translate_modes(all)?;
    if let Some(mtu) = all.remove(MTU) {
        all.entry("mtu".into()).or_insert(mtu);
    }
    let name = take(all, BRIDGE_NAME).map(|name| name.parse::<IfName>());
    name.transpose()
        .map_err(|error| error.while_doing(&format!("option `{BRIDGE_NAME}`")))
}

fn translate_modes(all: &mut Map) -> Result<()> {
    all.retain(|key, value| !UNSET.contains(&(key.as_str(), text(value).as_str())));
    for kind in [LinkKind::Macvlan, LinkKind::Ipvlan] {
        take_mode(all, kind)?;
    }
    let has_flag = all.contains_key("ipvlan_flag");
    let hint = "netpipe's ipvlans reach each other; a macvlan has the modes `private` and `vepa`";
    only(all, "ipvlan_flag", "bridge", hint)?;
    if has_flag {
        all.entry("mode".into()).or_insert_with(|| "l2".into());
    }
    Ok(())
}

/// Turns `macvlan_mode` or `ipvlan_mode` into `mode`.
fn take_mode(all: &mut Map, kind: LinkKind) -> Result<()> {
    let key = format!("{kind}_mode");
    let Some(given) = take(all, &key) else {
        return Ok(());
    };
    let mode = given.parse::<NicMode>();
    let mode = mode.map_err(|error| error.while_doing(&format!("option `{key}`")))?;
    if mode.kind() != kind {
        let other = mode.kind();
        let why = format!("option `{key}`: `{mode}` is a mode of {other}");
        return Err(Error::usage(why).hint(format!("write `{other}_mode={mode}`")));
    }
    match all.insert("mode".into(), given.as_str().into()) {
        Some(other) if text(&other) != given => {
            let why = format!(
                "`{key}` names a second mode beside `{}`",
                shown(&text(&other))
            );
            Err(Error::usage(why).hint("leave one of the two out"))
        }
        _ => Ok(()),
    }
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), Into::into)
}

pub(super) fn take(all: &mut Map, key: &str) -> Option<String> {
    all.remove(key).as_ref().map(text)
}

pub(super) fn mode(all: &Map) -> Option<NicMode> {
    all.get("mode")?.as_str()?.parse().ok()
}

/// A switch as Go's `strconv.ParseBool` reads it, which both engines use.
fn truth(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

pub(super) fn take_switch(all: &mut Map, key: &str) -> Result<Option<bool>> {
    let wrong = || Error::usage(format!("the option `{key}` is true or false"));
    let given = take(all, key).map(|given| truth(&given).ok_or_else(wrong));
    given.transpose()
}

/// Takes an option of which netpipe does one value alone, and refuses any other.
pub(super) fn only(all: &mut Map, key: &str, done: &str, hint: &str) -> Result<()> {
    let is_switch = ["true", "false"].contains(&done);
    match take(all, key) {
        Some(given) if is_switch && truth(&given) == truth(done) => Ok(()),
        Some(given) if given != done && !given.is_empty() => Err(undone(key, &given, hint)),
        _ => Ok(()),
    }
}

pub(super) fn undone(key: &str, value: &str, hint: &str) -> Error {
    Error::usage(format!("netpipe cannot do `{key}={}`", shown(value))).hint(hint)
}

/// Reads `parent=eth0.10` as VLAN 10 of `eth0`, unless someone else has made that link. netpipe then
/// makes it for the first container, and removes it after the last.
pub(super) fn split_parent(ctx: &Context, all: &mut Map) -> Result<()> {
    translate_modes(all)?;
    let parent = all.get("parent").filter(|_| !all.contains_key("vlan"));
    let parent = parent.map(text).unwrap_or_default();
    let Some((below, id)) = parent.rsplit_once('.') else {
        return Ok(());
    };
    let (Ok(below), Ok(id)) = (below.parse::<IfName>(), id.parse::<VlanId>()) else {
        return Ok(());
    };
    let mut host = ctx.host_netlink()?;
    // A name that is too long for the kernel is that of no link.
    let found = parent.parse::<IfName>().ok();
    let found = found
        .map(|name| links::find(&mut host, &name))
        .transpose()?;
    let is_others = |link: &Link| link.vlan.is_none() || !links::is_marked(link);
    if found.flatten().as_ref().is_some_and(is_others) || links::find(&mut host, &below)?.is_none()
    {
        return Ok(());
    }
    all.insert("parent".into(), below.as_str().into());
    all.insert("vlan".into(), id.to_string().into());
    // The mode makes it a macvlan, also on a bridge.
    all.entry("mode".into()).or_insert_with(|| "bridge".into());
    Ok(())
}

/// The address that the engines make the gateway of a subnet without one.
pub(super) fn first_of(subnet: IpNetwork) -> Option<IpAddr> {
    subnet.iter().nth(1)
}

/// One of these subnets that the host is in already, and its link there.
pub(super) fn of_host(ctx: &Context, subnets: &[IpNetwork]) -> Result<Option<(IpNetwork, Link)>> {
    let mut host = ctx.host_netlink()?;
    let held = links::addresses(&mut host)?;
    let near = subnets.iter().find_map(|subnet| {
        let near = held.iter().find(|held| overlap(held.ip, *subnet))?;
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
pub(super) fn taken_subnet(subnet: IpNetwork, link: &Link) -> Error {
    let name = shown(&link.name);
    Error::conflict(format!(
        "{subnet} is in use on `{name}` of this host, so a new bridge cannot have it"
    ))
    .hint(format!(
        "to join it, pass `-o parent={name}`; or specify another subnet"
    ))
}

/// Refuses an engine's subnets that are not those of the registered network that it names. `option`
/// is the engine's for the right ones.
pub(super) fn keep_to(
    ctx: &Context,
    name: &NetworkName,
    subnets: &[IpNetwork],
    option: &str,
) -> Result<()> {
    let own = network::find(ctx, name)?.unwrap_or_default().subnets;
    let Some(stray) = stray(&own, subnets) else {
        return Ok(());
    };
    let own: Vec<_> = own.iter().map(|own| format!("--subnet {own}")).collect();
    let why =
        format!("containers would get addresses of {stray}, which network `{name}` does not have");
    Err(Error::usage(why).hint(format!("pass {option}{}", own.join(" "))))
}

/// A subnet outside a network's `own`. One of a further address family may stand beside them.
fn stray(own: &[IpNetwork], subnets: &[IpNetwork]) -> Option<IpNetwork> {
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
            let found = super::stray(&list(own), &list(subnets));
            assert_eq!(found, list(stray).pop(), "{subnets} in {own}");
        }
    }
}
