//! Translates the keys of the CNI reference plugins `bridge`, `macvlan`, `ipvlan`, `vlan` and
//! `host-device`. Each key becomes a netpipe option, is ignored, or is rejected.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use super::call::CniError;
use super::config::{CniConfigMap, take_typed_key};
use netpipe_base::{Error, Result};
use netpipe_spec::{BridgeOrPortFlag, LinkKind, NicSubinterfaceMode, escape_and_truncate};

/// netpipe's own keys that name the link.
const LINK_KEYS: [&str; 4] = ["bridge", "link", "ovs", "parent"];

/// The keys of the `bridge` plugin that the NIC-based plugins do not have.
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

/// The keys that only the NIC-based plugins (`macvlan`, `ipvlan`, `vlan`) have.
const NIC_PLUGIN_KEYS: [&str; 5] = ["bcqueuelen", "linkInContainer", "master", "mode", "vlanId"];

const BRIDGE_FLAG_KEYS: [(&str, BridgeOrPortFlag); 3] = [
    ("hairpinMode", BridgeOrPortFlag::Hairpin),
    ("portIsolation", BridgeOrPortFlag::Isolated),
    ("promiscMode", BridgeOrPortFlag::Promiscuous),
];

/// Boolean keys that netpipe supports only as `false`, each with the hint for its error.
const UNSUPPORTED_FLAG_KEYS: [(&str, &str); 2] = [
    (
        "disableContainerInterface",
        "netpipe always brings the interface up: omit the key",
    ),
    ("linkInContainer", "specify a network interface of the host"),
];

/// The kernel's default length of a macvlan's broadcast queue (`MACVLAN_DEFAULT_BC_QUEUE_LEN` in
/// drivers/net/macvlan.c).
const MACVLAN_DEFAULT_BC_QUEUE_LEN: u32 = 1000;

/// The untagged VLAN of a bridge port, unless another is configured.
const DEFAULT_VLAN: u16 = 1;

/// Selects a host interface that the configuration does not name directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UplinkOrSysfsDeviceSelector {
    /// Attaches the container through a link of this kind, on the interface that has the host's
    /// default route.
    OnUplink(LinkKind),
    /// Uses the network interface of a hardware device. Holds the configuration key that names the
    /// device, and the device's sysfs directory.
    SysfsDevice(&'static str, PathBuf),
}

/// Settings for making the host the containers' gateway (`isGateway`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostGatewayOptions {
    /// Whether containers also get a default route through the host (`isDefaultGateway`).
    pub is_default: bool,
    /// Whether the gateway address replaces the bridge's other addresses (`forceAddress`).
    pub replaces_addresses: bool,
}

/// The settings from reference-plugin keys that have no equivalent netpipe option.
#[derive(Debug, Default)]
pub struct ReferencePluginOptions {
    /// How to find the link, if the configuration does not name it.
    pub link_selector: Option<UplinkOrSysfsDeviceSelector>,
    /// Whether the link was selected by keys of the `macvlan`, `ipvlan`, `vlan` or `host-device`
    /// plugin, which put the container on a physical LAN.
    pub is_on_lan: bool,
    /// The flags to set on the bridge or on the container's bridge port.
    pub flags: Vec<BridgeOrPortFlag>,
    /// Set if the host is to be the gateway (`isGateway` or `isDefaultGateway`).
    pub gateway: Option<HostGatewayOptions>,
    /// Whether the containers' outbound traffic is to be masqueraded (`ipMasq`).
    pub masquerades: bool,
    /// The `bridge` plugin's keys that are set although the link is not a bridge. They have no
    /// effect, so ADD warns about each.
    pub ineffective_keys: Vec<&'static str>,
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

fn take_bool_key(section: &mut CniConfigMap, key: &str) -> Result<bool> {
    Ok(take_typed_key(section, key)?.unwrap_or(false))
}

/// Removes `master`, `device` and `hwaddr`, and returns the `LINK` argument that they specify.
/// `netpipe_key` is netpipe's own link key, if one is set. Fails if two keys name a link, except
/// for `device` with `hwaddr`.
fn take_nic_link(
    section: &mut CniConfigMap,
    kind: LinkKind,
    netpipe_key: Option<&'static str>,
) -> Result<Option<String>> {
    let mut link_key = netpipe_key;
    let mut link = None;
    for (key, prefix) in [
        ("master", kind.as_str()),
        ("device", "phys"),
        ("hwaddr", "phys:mac"),
    ] {
        let name = take_typed_key::<String>(section, key)?.unwrap_or_default();
        // Like `host-device`, prefer `device` over `hwaddr`.
        if name.is_empty() || link_key == Some("device") {
            continue;
        }
        if let Some(other) = link_key {
            let message = format!("`{key}` specifies a second link in addition to `{other}`");
            return Err(Error::usage(message).with_hint("use only one of them"));
        }
        link_key = Some(key);
        link = Some(format!("{prefix}:{name}"));
    }
    Ok(link)
}

/// Removes `kernelpath` and `pciBusID`, and returns the device that they or the runtime's `device`
/// ID select.
fn take_device_selector(
    section: &mut CniConfigMap,
    device: Option<&str>,
) -> Result<Option<UplinkOrSysfsDeviceSelector>> {
    let kernel_path: Option<PathBuf> = take_typed_key(section, "kernelpath")?;
    let pci_id: Option<String> = take_typed_key(section, "pciBusID")?;

    let (key, path) = match (kernel_path, device, pci_id) {
        (Some(path), _, _) => ("kernelpath", path),
        (None, Some(id), _) => ("deviceID", device_sysfs_path(id)),
        (None, None, Some(id)) => ("pciBusID", device_sysfs_path(&id)),
        (None, None, None) => return Ok(None),
    };
    Ok(Some(UplinkOrSysfsDeviceSelector::SysfsDevice(key, path)))
}

impl ReferencePluginOptions {
    /// Removes the reference plugins' keys from `section`, and inserts the equivalent netpipe
    /// options. `device` is the device ID that the runtime chose for the container.
    pub fn take_from_config(
        section: &mut CniConfigMap,
        device: Option<&str>,
    ) -> Result<Self, CniError> {
        // The reference plugins treat zero as unset.
        let numeric_keys = ["mtu", "vlan", "vlanId"];
        section.retain(|key, value| !(numeric_keys.contains(&key.as_str()) && *value == 0));

        let mut options = Self::default();
        options.take_link_keys(section, device)?;
        options.masquerades = take_bool_key(section, "ipMasq")?;
        // On a physical LAN, the `bridge` plugin's remaining keys only cause a warning.
        if options.is_on_lan {
            for key in BRIDGE_PLUGIN_KEYS {
                let value = section.remove(key);
                if value.is_some_and(|value| value != false) {
                    options.ineffective_keys.push(key);
                }
            }
        }

        // Reject the values that netpipe cannot honour.
        for (key, hint) in UNSUPPORTED_FLAG_KEYS {
            if take_bool_key(section, key)? {
                return Err(CniError::unsupported_field(key, true, hint));
            }
        }

        let queue_length = take_typed_key::<u32>(section, "bcqueuelen")?;
        if let Some(length) =
            queue_length.filter(|length| ![0, MACVLAN_DEFAULT_BC_QUEUE_LEN].contains(length))
        {
            let hint = "the queue has the kernel's length of 1000: omit the key";
            return Err(CniError::unsupported_field("bcqueuelen", length, hint));
        }

        options.take_bridge_keys(section)?;
        rewrite_vlan_keys(section)?;
        Ok(options)
    }

    /// Translates the keys that select the link. If no link is named, the other keys reveal which
    /// reference plugin the configuration was written for, and so which default link applies.
    fn take_link_keys(&mut self, section: &mut CniConfigMap, device: Option<&str>) -> Result<()> {
        let has_any = |keys: &[&str]| keys.iter().any(|key| section.contains_key(*key));
        // The `ipMasq` keys do not imply a bridge, because the `ptp` plugin has them too. On a
        // bridge, containers of a `ptp` configuration would have no gateway.
        let implies_bridge = |key: &&str| !key.starts_with("ipMasq") && section.contains_key(*key);
        let is_nic_config = has_any(&NIC_PLUGIN_KEYS);
        let is_bridge_config = BRIDGE_PLUGIN_KEYS.iter().any(implies_bridge) || has_any(&["vlan"]);
        let has_network = has_any(&["network"]);

        let mode = section.get("mode").and_then(Value::as_str);
        let mode = mode.and_then(|mode| mode.parse::<NicSubinterfaceMode>().ok());
        let kind = mode.map_or(LinkKind::Macvlan, NicSubinterfaceMode::link_kind);
        let netpipe_key = LINK_KEYS.into_iter().find(|key| section.contains_key(*key));
        let link = take_nic_link(section, kind, netpipe_key)?;
        let device_selector = take_device_selector(section, device)?;

        // Use the device only if no other key names the link, because Multus adds `pciBusID` to the
        // configuration of any plugin that has a device.
        let is_link_named = link.is_some() || netpipe_key.is_some() || has_network;
        if !is_link_named {
            self.link_selector = if is_nic_config {
                Some(UplinkOrSysfsDeviceSelector::OnUplink(kind))
            } else {
                device_selector
            };
        }
        self.is_on_lan = link.is_some() || self.link_selector.is_some();

        if let Some(link) = link {
            section.insert("link".to_owned(), link.into());
        } else if is_bridge_config && !is_link_named && !self.is_on_lan {
            section.insert("bridge".into(), "cni0".into());
        }
        Ok(())
    }

    /// Translates the `bridge` plugin's keys for flags, port security and the gateway.
    fn take_bridge_keys(&mut self, section: &mut CniConfigMap) -> Result<(), CniError> {
        for (key, flag) in BRIDGE_FLAG_KEYS {
            if take_bool_key(section, key)? {
                self.flags.push(flag);
            }
        }
        if take_bool_key(section, "macspoofchk")? {
            section.insert("port-security".into(), true.into());
        }

        let gateway = HostGatewayOptions {
            is_default: take_bool_key(section, "isDefaultGateway")?,
            replaces_addresses: take_bool_key(section, "forceAddress")?,
        };
        if take_bool_key(section, "isGateway")? || gateway.is_default {
            self.gateway = Some(gateway);
        }

        // `ipMasqBackend` only selects how NAT is implemented, so check its type and ignore it.
        take_typed_key::<String>(section, "ipMasqBackend")?;
        // netpipe probes for duplicate addresses by default, so `enabledad` needs no action. It is
        // only rejected together with `no-probe`.
        let probes = section.get("no-probe").is_none_or(|value| *value == false);
        if take_bool_key(section, "enabledad")? && !probes {
            return Err(CniError::unsupported_field(
                "enabledad",
                true,
                "leave `no-probe` out",
            ));
        }
        Ok(())
    }
}

/// Rewrites `vlanId` to `vlan`, and `vlanTrunk` to `trunk`, with `vlan` as the trunk's native VLAN.
/// Rejects `preserveDefaultVlan` together with a non-default `vlan`.
fn rewrite_vlan_keys(section: &mut CniConfigMap) -> Result<(), CniError> {
    if let Some(id) = section.remove("vlanId")
        && section.insert("vlan".into(), id).is_some()
    {
        let error = Error::usage("`vlanId` specifies a second VLAN in addition to `vlan`");
        return Err(error.with_hint("use only one of them").into());
    }

    let has_non_default_vlan = section.get("vlan").is_some_and(|id| *id != DEFAULT_VLAN);
    if take_bool_key(section, "preserveDefaultVlan")? && has_non_default_vlan {
        let hint = "a port has only one untagged VLAN: set it to false";
        return Err(CniError::unsupported_field(
            "preserveDefaultVlan",
            true,
            hint,
        ));
    }

    let mut tagged = Vec::new();
    for entry in take_typed_key::<Vec<VlanTrunkEntry>>(section, "vlanTrunk")?.unwrap_or_default() {
        if let Some(id) = entry.id {
            tagged.push(id.to_string());
        }
        match (entry.first, entry.last) {
            (Some(first), Some(last)) => tagged.push(format!("{first}-{last}")),
            (None, None) => {}
            _ => return Err(Error::usage("`vlanTrunk` needs `minID` and `maxID` together").into()),
        }
    }

    if !tagged.is_empty() {
        let native = take_typed_key::<u16>(section, "vlan")?.unwrap_or(DEFAULT_VLAN);
        let trunk = format!("{},native={native}", tagged.join(","));
        if section.insert("trunk".into(), trunk.into()).is_some() {
            let error = Error::usage("`vlanTrunk` cannot be used with `trunk`");
            return Err(error.with_hint("use only one of them").into());
        }
    }
    Ok(())
}

/// Returns the sysfs directory of a device ID. PCI IDs contain colons; auxiliary bus IDs do not.
fn device_sysfs_path(id: &str) -> PathBuf {
    let bus = if id.contains(':') { "pci" } else { "auxiliary" };
    format!("/sys/bus/{bus}/devices/{id}").into()
}

/// Returns the name of a device's network interface. For a virtio device, the interface is one
/// directory level deeper.
pub fn find_ifname_of_sysfs_device(key: &str, device: &Path) -> Result<String> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let virtio_entries =
        entries(device).filter(|entry| entry.file_name().to_string_lossy().starts_with("virtio"));
    let mut directories =
        std::iter::once(device.to_owned()).chain(virtio_entries.map(|entry| entry.path()));
    let name = directories.find_map(|directory| {
        entries(&directory.join("net"))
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
        .with_hint("netpipe moves only kernel interfaces, not DPDK devices")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::config::CniConfig;
    use super::ReferencePluginOptions;

    /// Test cases: a reference plugin's keys, then `=>`, then the expected netpipe options or part
    /// of the error message.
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
"bridge": "b", "master": "eth0" => `master` specifies a second link in addition to `bridge`"#;

    #[test]
    fn each_key_is_translated_or_refused_by_its_name() {
        for line in TRANSLATION_CASES.trim().lines() {
            let (keys, expected) = line.split_once(" => ").unwrap();
            let mut section = CniConfig::from_json_bytes(format!("{{{keys}}}").into())
                .unwrap()
                .top_level_options();

            match (
                ReferencePluginOptions::take_from_config(&mut section, None),
                serde_json::from_str::<Value>(expected),
            ) {
                (Ok(_), Ok(expected)) => assert_eq!(serde_json::json!(section), expected, "{line}"),
                (result, _) => {
                    let error = result.expect_err(line).to_json(None);
                    assert!(
                        error["msg"].as_str().unwrap().contains(expected),
                        "{line}: {error}"
                    );
                }
            }
        }
    }
}
