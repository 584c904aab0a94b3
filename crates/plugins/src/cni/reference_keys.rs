//! The keys of the reference plugins `bridge`, `macvlan`, `ipvlan`, `vlan` and `host-device`. Each
//! becomes an option of netpipe's, asks for nothing, or is refused.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use super::call::CniError;
use super::config::{CniConfigMap, take_typed_key};
use netpipe_base::{Error, Result};
use netpipe_spec::{BridgeOrPortFlag, LinkKind, NicSubinterfaceMode, escape_and_truncate};

/// netpipe's own keys for the link.
const LINK_KEYS: [&str; 4] = ["bridge", "link", "ovs", "parent"];

/// The keys that the `bridge` plugin has, and those for network interfaces do not.
const BRIDGE_PLUGIN_KEYS: [&str; 13] = [
    "disableContainerInterface",
    "enabledad",
    "forceAddress",
    "hairpinMode",
    "ipMasq",
    "ipMasqBackend",
    "isDefaultGateway",
    "isGateway",
    "macspoofchk",
    "portIsolation",
    "preserveDefaultVlan",
    "promiscMode",
    "vlanTrunk",
];

/// The keys that only the plugins for links on a network interface have.
const NIC_PLUGIN_KEYS: [&str; 5] = ["bcqueuelen", "linkInContainer", "master", "mode", "vlanId"];

const BRIDGE_FLAG_KEYS: [(&str, BridgeOrPortFlag); 3] = [
    ("hairpinMode", BridgeOrPortFlag::Hairpin),
    ("portIsolation", BridgeOrPortFlag::Isolated),
    ("promiscMode", BridgeOrPortFlag::Promiscuous),
];

/// The switches that netpipe can only leave off, each with what to do instead.
const UNSUPPORTED_FLAG_KEYS: [(&str, &str); 2] = [
    (
        "disableContainerInterface",
        "netpipe sets the interface up: leave the key out",
    ),
    ("linkInContainer", "name a network interface of the host"),
];

/// The kernel's length of a macvlan's queue for broadcasts (`MACVLAN_DEFAULT_BC_QUEUE_LEN` in
/// drivers/net/macvlan.c).
const MACVLAN_DEFAULT_BC_QUEUE_LEN: u32 = 1000;

/// A link that the configuration does not call by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UplinkOrSysfsDeviceSelector {
    /// A link of this kind on the interface of the host's default route.
    OnUplink(LinkKind),
    /// The interface of the device with this directory in sysfs, and the key that names it.
    OfDevice(&'static str, PathBuf),
}

/// The host as the containers' router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostGatewayOptions {
    pub is_default: bool,
    /// Whether the bridge's other addresses make way.
    pub replaces: bool,
}

/// What the keys ask for beyond netpipe's options.
#[derive(Debug, Default)]
pub struct ReferencePluginOptions {
    pub unnamed: Option<UplinkOrSysfsDeviceSelector>,
    /// Whether the keys of `macvlan`, `ipvlan`, `vlan` or `host-device` name the link.
    pub is_on_lan: bool,
    pub flags: Vec<BridgeOrPortFlag>,
    pub gateway: Option<HostGatewayOptions>,
    pub masquerades: bool,
    /// The keys that are set, and have no effect with the reference plugin either.
    pub idle: Vec<&'static str>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VlanTrunkEntry {
    id: Option<u16>,
    #[serde(rename = "minID")]
    first: Option<u16>,
    #[serde(rename = "maxID")]
    last: Option<u16>,
}

fn take_bool_key(all: &mut CniConfigMap, key: &str) -> Result<bool> {
    Ok(take_typed_key(all, key)?.unwrap_or(false))
}

impl ReferencePluginOptions {
    /// Takes the reference plugins' keys out of a section, and puts netpipe's options in. `device` is
    /// the one that the runtime has chosen for the container.
    pub fn take_from_config(
        all: &mut CniConfigMap,
        device: Option<&str>,
    ) -> Result<Self, CniError> {
        let numbers = ["mtu", "vlan", "vlanId"];
        all.retain(|key, value| !(numbers.contains(&key.as_str()) && *value == 0));
        let mut keys = Self::default();
        keys.take_link_keys(all, device)?;
        keys.masquerades = take_bool_key(all, "ipMasq")?;
        if keys.is_on_lan {
            let is_set = |key: &&str| all.remove(*key).is_some_and(|value| value != false);
            keys.idle = BRIDGE_PLUGIN_KEYS.into_iter().filter(is_set).collect();
        }
        for (key, hint) in UNSUPPORTED_FLAG_KEYS {
            if take_bool_key(all, key)? {
                return Err(CniError::unsupported_field(key, true, hint));
            }
        }
        let queue = take_typed_key::<u32>(all, "bcqueuelen")?;
        if let Some(length) =
            queue.filter(|length| ![0, MACVLAN_DEFAULT_BC_QUEUE_LEN].contains(length))
        {
            let hint = "the queue has the kernel's length of 1000: leave the key out";
            return Err(CniError::unsupported_field("bcqueuelen", length, hint));
        }
        keys.take_bridge_keys(all)?;
        rewrite_vlan_keys(all)?;
        Ok(keys)
    }

    /// Without a link's name, the other keys tell whose configuration this was, and so which default
    /// is meant.
    fn take_link_keys(&mut self, all: &mut CniConfigMap, device: Option<&str>) -> Result<()> {
        let has = |keys: &[&str]| keys.iter().any(|key| all.contains_key(*key));
        // `ptp` has the keys of NAT too, and a bridge would leave its containers without their gateway.
        let tells = |key: &&str| !key.starts_with("ipMasq") && all.contains_key(*key);
        let was_nic = has(&NIC_PLUGIN_KEYS);
        let was_bridge = BRIDGE_PLUGIN_KEYS.iter().any(tells) || has(&["vlan"]);
        let has_network = has(&["network"]);
        let mode = all.get("mode").and_then(Value::as_str);
        let mode = mode.and_then(|mode| mode.parse::<NicSubinterfaceMode>().ok());
        let kind = mode.map_or(LinkKind::Macvlan, NicSubinterfaceMode::link_kind);
        let own = LINK_KEYS.into_iter().find(|key| all.contains_key(*key));
        let mut named = own.map(|key| (key, None));
        for (key, prefix) in [
            ("master", kind.as_str()),
            ("device", "phys"),
            ("hwaddr", "phys:mac"),
        ] {
            let name = take_typed_key::<String>(all, key)?.filter(|name| !name.is_empty());
            match (name, &named) {
                (None, _) => {}
                (Some(name), None) => named = Some((key, Some(format!("{prefix}:{name}")))),
                // `host-device` takes the first.
                (Some(_), Some(("device", _))) => {}
                (Some(_), Some((other, _))) => {
                    let why = format!("`{key}` names a second link beside `{other}`");
                    return Err(Error::usage(why).with_hint("leave one of the two out"));
                }
            }
        }
        // Multus adds `pciBusID` to the configuration of any plugin that has a device.
        let path = take_typed_key(all, "kernelpath")?
            .map(|path| UplinkOrSysfsDeviceSelector::OfDevice("kernelpath", path));
        let pci: Option<String> = take_typed_key(all, "pciBusID")?;
        let pci = device
            .map(|id| ("deviceID", id))
            .or(pci.as_deref().map(|id| ("pciBusID", id)));
        let pci =
            pci.map(|(key, id)| UplinkOrSysfsDeviceSelector::OfDevice(key, device_sysfs_path(id)));
        let link = match named {
            Some((_, link)) => link,
            None if has_network => None,
            None => {
                self.unnamed = was_nic
                    .then_some(UplinkOrSysfsDeviceSelector::OnUplink(kind))
                    .or(path)
                    .or(pci);
                None
            }
        };
        self.is_on_lan = link.is_some() || self.unnamed.is_some();
        if !self.is_on_lan && own.is_none() && !has_network && was_bridge {
            all.insert("bridge".into(), "cni0".into());
        }
        all.extend(link.map(|link| ("link".to_owned(), link.into())));
        Ok(())
    }

    fn take_bridge_keys(&mut self, all: &mut CniConfigMap) -> Result<(), CniError> {
        for (key, flag) in BRIDGE_FLAG_KEYS {
            self.flags.extend(take_bool_key(all, key)?.then_some(flag));
        }
        if take_bool_key(all, "macspoofchk")? {
            all.insert("port-security".into(), true.into());
        }
        let gateway = HostGatewayOptions {
            is_default: take_bool_key(all, "isDefaultGateway")?,
            replaces: take_bool_key(all, "forceAddress")?,
        };
        self.gateway = (take_bool_key(all, "isGateway")? || gateway.is_default).then_some(gateway);
        // It only says how to do what `ipMasq` asks for.
        take_typed_key::<String>(all, "ipMasqBackend")?;
        // netpipe asks the segment for an address before it uses it.
        let probes = all.get("no-probe").is_none_or(|value| *value == false);
        if take_bool_key(all, "enabledad")? && !probes {
            return Err(CniError::unsupported_field(
                "enabledad",
                true,
                "leave `no-probe` out",
            ));
        }
        Ok(())
    }
}

/// Makes `vlan` of `vlanId`, and `trunk` of `vlanTrunk`.
fn rewrite_vlan_keys(all: &mut CniConfigMap) -> Result<(), CniError> {
    if let Some(id) = all.remove("vlanId")
        && all.insert("vlan".into(), id).is_some()
    {
        let error = Error::usage("`vlanId` names a second VLAN beside `vlan`");
        return Err(error.with_hint("leave one of the two out").into());
    }
    let is_other = all.get("vlan").is_some_and(|id| *id != 1);
    if take_bool_key(all, "preserveDefaultVlan")? && is_other {
        let hint = "a port has one VLAN without a tag: write false";
        return Err(CniError::unsupported_field(
            "preserveDefaultVlan",
            true,
            hint,
        ));
    }
    let mut tagged = Vec::new();
    for vlans in take_typed_key::<Vec<VlanTrunkEntry>>(all, "vlanTrunk")?.unwrap_or_default() {
        tagged.extend(vlans.id.map(|id| id.to_string()));
        match (vlans.first, vlans.last) {
            (Some(first), Some(last)) => tagged.push(format!("{first}-{last}")),
            (None, None) => {}
            _ => return Err(Error::usage("`vlanTrunk` needs `minID` and `maxID` together").into()),
        }
    }
    if !tagged.is_empty() {
        let native = take_typed_key::<u16>(all, "vlan")?.unwrap_or(1);
        let trunk = format!("{},native={native}", tagged.join(","));
        if all.insert("trunk".into(), trunk.into()).is_some() {
            let error = Error::usage("`vlanTrunk` cannot be used with `trunk`");
            return Err(error.with_hint("leave one of the two out").into());
        }
    }
    Ok(())
}

/// The directory of a device by its id. Those of PCI have colons, and auxiliary ones have none.
fn device_sysfs_path(id: &str) -> PathBuf {
    let bus = if id.contains(':') { "pci" } else { "auxiliary" };
    format!("/sys/bus/{bus}/devices/{id}").into()
}

/// The name of a device's network interface. That of a virtio device is one directory further down.
pub fn find_ifname_of_sysfs_device(key: &str, device: &Path) -> Result<String> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let below =
        entries(device).filter(|entry| entry.file_name().to_string_lossy().starts_with("virtio"));
    let mut all = std::iter::once(device.to_owned()).chain(below.map(|entry| entry.path()));
    let name = all.find_map(|one| {
        entries(&one.join("net"))
            .next()?
            .file_name()
            .into_string()
            .ok()
    });
    name.ok_or_else(|| {
        let device = escape_and_truncate(&device.to_string_lossy());
        Error::not_found(format!(
            "`{key}`: the device `{device}` has no network interface"
        ))
        .with_hint("netpipe moves interfaces of the kernel, and no devices that DPDK drives")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::config::CniConfig;
    use super::ReferencePluginOptions;

    /// The keys of a reference plugin, and netpipe's options or a part of the refusal.
    const TRANSLATION_CASES: &str = r#"
"master": "eth0", "mode": "", "mtu": 0, "mac": null => {"link": "macvlan:eth0"}
"Master": "eth0", "mode": "l3", "MTU": 1400 => {"link": "ipvlan:eth0", "mode": "l3", "mtu": 1400}
"master": "eth0", "vlanId": 5, "linkInContainer": false => {"link": "macvlan:eth0", "vlan": 5}
"master": "eth0", "deviceID": "0000:03:02.0", "pciBusID": "0000:03:02.0" => {"link": "macvlan:eth0"}
"master": "eth0", "isGateway": true, "macspoofchk": true => {"link": "macvlan:eth0"}
"master": "", "bcqueuelen": 0 => {}
"device": "eth1", "hwaddr": "02:00:00:00:00:01" => {"link": "phys:eth1"}
"hwaddr": "02:00:00:00:00:01" => {"link": "phys:mac:02:00:00:00:00:01"}
"isgateway": true, "ipMasq": false, "_comment": "x" => {"bridge": "cni0"}
"network": "lan", "hairpinMode": true => {"network": "lan"}
"bridge": "b", "vlan": 0, "vlanTrunk": [], "preserveDefaultVlan": true => {"bridge": "b"}
"vlanTrunk": [{"id": 7}, {"minID": 10, "maxID": 20}] => {"bridge": "cni0", "trunk": "7,10-20,native=1"}
"bridge": "b", "vlan": 5, "vlanTrunk": [{"id": 7}] => {"bridge": "b", "trunk": "7,native=5"}
"vlanTrunk": [{"minID": 10}] => `minID` and `maxID` together
"vlan": 5, "preserveDefaultVlan": true => `preserveDefaultVlan`: true is not supported
"master": "eth0", "bcqueuelen": 5000 => `bcqueuelen`: 5000 is not supported
"master": "eth0", "linkInContainer": true => `linkInContainer`: true
"macspoofchk": true => {"bridge": "cni0", "port-security": true}
"disableContainerInterface": true => `disableContainerInterface`: true
"hairpinMode": "yes" => `hairpinMode`: invalid type
"bridge": "b", "master": "eth0" => `master` names a second link beside `bridge`"#;

    #[test]
    fn each_key_is_translated_or_refused_by_its_name() {
        for line in TRANSLATION_CASES.trim().lines() {
            let (keys, wanted) = line.split_once(" => ").unwrap();
            let mut all = CniConfig::from_json_bytes(format!("{{{keys}}}").into())
                .unwrap()
                .top_level_options();
            match (
                ReferencePluginOptions::take_from_config(&mut all, None),
                serde_json::from_str::<Value>(wanted),
            ) {
                (Ok(_), Ok(wanted)) => assert_eq!(serde_json::json!(all), wanted, "{line}"),
                (taken, _) => {
                    let refused = taken.expect_err(line).to_json(None);
                    assert!(
                        refused["msg"].as_str().unwrap().contains(wanted),
                        "{line}: {refused}"
                    );
                }
            }
        }
    }
}
