//! Translates the keys of CNI's reference plugins `bridge`, `macvlan`, `ipvlan`, `vlan` and
//! `host-device`. Each key becomes a netpipe option, is ignored, or is rejected by its name.
//!
//! The `type` no longer says which plugin the configuration was written for, and the plugins have
//! different defaults, so `ImpliedPlugin` infers the plugin from the other keys.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use super::call::CniError;
use super::config::{CniConfigMap, take_typed_key};
use netpipe_base::{Error, Result};
use netpipe_spec::{BridgeOrPortFlag, LinkKind, NicSubinterfaceMode, escape_and_truncate};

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
    ("disableContainerInterface", "netpipe always brings the interface up: omit the key"),
    ("linkInContainer", "specify a network interface of the host"),
];

/// The kernel's default length of a macvlan's broadcast queue (`MACVLAN_DEFAULT_BC_QUEUE_LEN` in
/// drivers/net/macvlan.c).
const MACVLAN_DEFAULT_BC_QUEUE_LEN: u32 = 1000;

/// The untagged VLAN of a bridge port, unless another is configured.
const DEFAULT_VLAN: u16 = 1;

/// Selects a host interface that the configuration does not name directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HostInterfaceSelector {
    /// Attaches the container through a link of this kind, on the interface that has the host's
    /// default route.
    OnUplink(LinkKind),
    /// Uses the network interface of a hardware device. Holds the configuration key that names the
    /// device, and the device's sysfs directory.
    SysfsDevice(&'static str, PathBuf),
}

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
    pub link_selector: Option<HostInterfaceSelector>,
    /// Whether the link was selected by keys of the `macvlan`, `ipvlan`, `vlan` or `host-device`
    /// plugin, which put the container on a physical LAN.
    pub is_on_lan: bool,
    pub flags: Vec<BridgeOrPortFlag>,
    pub gateway: Option<HostGatewayOptions>,
    /// Whether the containers' outbound traffic is to be masqueraded (`ipMasq`).
    pub masquerades: bool,
    /// The `bridge` plugin's keys that are set although the link is not a bridge. They have no
    /// effect, so ADD warns about each.
    pub ineffective_keys: Vec<&'static str>,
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

        // The order matters. `ipMasq` applies to any link, so it is taken first. On a physical LAN,
        // the `bridge` plugin's other keys only cause a warning, so they are removed before
        // `reject_unsupported_values` could fail on them.
        options.masquerades = take_bool_key(section, "ipMasq")?;
        if options.is_on_lan {
            options.take_ineffective_bridge_keys(section);
        }
        reject_unsupported_values(section)?;

        options.take_bridge_keys(section)?;
        rewrite_vlan_keys(section)?;
        Ok(options)
    }

    /// Translates the keys that select the link. The first case that applies decides:
    ///
    /// - `master`, `device` or `hwaddr` names a NIC: that becomes netpipe's `link`.
    /// - One of netpipe's own keys, such as `bridge` or `network`, names the link: nothing changes.
    /// - The keys are those of a NIC-based plugin, such as `mode`: the interface of the host's
    ///   default route is used.
    /// - A hardware device is given, as by `pciBusID`: its interface is used.
    /// - The keys are those of the `bridge` plugin, such as `isGateway`: the bridge is `cni0`.
    /// - Otherwise the link stays unset.
    fn take_link_keys(
        &mut self,
        section: &mut CniConfigMap,
        runtime_device_id: Option<&str>,
    ) -> Result<()> {
        // Infer the plugin first, because the calls below remove keys that reveal it.
        let implied_plugin = ImpliedPlugin::of(section);
        let macvlan_or_ipvlan = subinterface_kind(section);
        let netpipe_link_key = LINK_KEYS.into_iter().find(|key| section.contains_key(*key));
        let nic_link = take_nic_keys_as_link_arg(section, macvlan_or_ipvlan, netpipe_link_key)?;
        let device_selector = take_device_selector(section, runtime_device_id)?;

        if let Some(link) = nic_link {
            section.insert("link".to_owned(), link.into());
            self.is_on_lan = true;
            return Ok(());
        }
        // One of netpipe's own keys names the link or a network, so no default is needed.
        if netpipe_link_key.is_some() || section.contains_key("network") {
            return Ok(());
        }

        // Use the hardware device only if no other key names the link, because Multus adds
        // `pciBusID` to the configuration of any plugin that has a device.
        self.link_selector = match implied_plugin {
            ImpliedPlugin::NicBased => Some(HostInterfaceSelector::OnUplink(macvlan_or_ipvlan)),
            ImpliedPlugin::Bridge | ImpliedPlugin::Unknown => device_selector,
        };
        if self.link_selector.is_some() {
            self.is_on_lan = true;
        } else if implied_plugin == ImpliedPlugin::Bridge {
            section.insert("bridge".into(), "cni0".into());
        }
        Ok(())
    }

    fn take_ineffective_bridge_keys(&mut self, section: &mut CniConfigMap) {
        for key in BRIDGE_PLUGIN_KEYS {
            if let Some(value) = section.remove(key)
                && value != Value::Bool(false)
            {
                self.ineffective_keys.push(key);
            }
        }
    }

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
        let probes_for_duplicates = section.get("no-probe").is_none_or(|value| *value == false);
        if take_bool_key(section, "enabledad")? && !probes_for_duplicates {
            return Err(unsupported_flag_error("enabledad", "leave `no-probe` out"));
        }
        Ok(())
    }
}

/// One entry of `vlanTrunk`: a single VLAN ID, a range of IDs, or both.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct VlanTrunkEntry {
    id: Option<u16>,
    #[serde(rename = "minID")]
    first: Option<u16>,
    #[serde(rename = "maxID")]
    last: Option<u16>,
}

/// The reference plugin for which a configuration was written, judging by its keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImpliedPlugin {
    /// `macvlan`, `ipvlan` or `vlan`.
    NicBased,
    Bridge,
    Unknown,
}

impl ImpliedPlugin {
    fn of(section: &CniConfigMap) -> Self {
        if NIC_PLUGIN_KEYS.iter().any(|key| section.contains_key(*key)) {
            return Self::NicBased;
        }

        // The `ipMasq` keys do not imply a bridge, because the `ptp` plugin has them too. A `ptp`
        // configuration lacks `isGateway`, so on a bridge its containers would have no gateway.
        let has_bridge_key = BRIDGE_PLUGIN_KEYS
            .iter()
            .any(|key| !key.starts_with("ipMasq") && section.contains_key(*key));
        if has_bridge_key || section.contains_key("vlan") { Self::Bridge } else { Self::Unknown }
    }
}

fn subinterface_kind(section: &CniConfigMap) -> LinkKind {
    let mode_text = section.get("mode").and_then(Value::as_str);
    let mode = mode_text.and_then(|text| text.parse::<NicSubinterfaceMode>().ok());
    mode.map_or(LinkKind::Macvlan, NicSubinterfaceMode::link_kind)
}

fn reject_unsupported_values(section: &mut CniConfigMap) -> Result<(), CniError> {
    for (key, hint) in UNSUPPORTED_FLAG_KEYS {
        if take_bool_key(section, key)? {
            return Err(unsupported_flag_error(key, hint));
        }
    }

    // Both 0, which means unset, and the kernel's default length are accepted.
    if let Some(length) = take_typed_key::<u32>(section, "bcqueuelen")?
        && length != 0
        && length != MACVLAN_DEFAULT_BC_QUEUE_LEN
    {
        let hint = "the queue has the kernel's length of 1000: omit the key";
        return Err(CniError::unsupported_field("bcqueuelen", length, hint));
    }
    Ok(())
}

fn unsupported_flag_error(key: &str, hint: &str) -> CniError {
    CniError::unsupported_field(key, true, hint)
}

fn take_bool_key(section: &mut CniConfigMap, key: &str) -> Result<bool> {
    Ok(take_typed_key(section, key)?.unwrap_or(false))
}

/// Removes `master`, `device` and `hwaddr`, and returns the link that they specify, such as
/// `macvlan:eth0`. Returns `None` if none of them is set.
///
/// `netpipe_key` is netpipe's own link key, if one is set. Fails if two keys name a link, except
/// for `device` with `hwaddr`.
fn take_nic_keys_as_link_arg(
    section: &mut CniConfigMap,
    kind: LinkKind,
    netpipe_key: Option<&'static str>,
) -> Result<Option<String>> {
    let mut key_that_named_link = netpipe_key;
    let mut link = None;
    for (key, prefix) in [("master", kind.as_str()), ("device", "phys"), ("hwaddr", "phys:mac")] {
        let nic = take_typed_key::<String>(section, key)?.unwrap_or_default();
        // Like `host-device`, prefer `device` over `hwaddr`.
        let is_overridden_by_device = key == "hwaddr" && key_that_named_link == Some("device");
        if nic.is_empty() || is_overridden_by_device {
            continue;
        }
        if let Some(earlier_key) = key_that_named_link {
            let message = format!("`{key}` specifies a second link in addition to `{earlier_key}`");
            return Err(Error::usage(message).with_hint("use only one of them"));
        }
        key_that_named_link = Some(key);
        link = Some(format!("{prefix}:{nic}"));
    }
    Ok(link)
}

/// Removes `kernelpath` and `pciBusID`, and returns the device that they or the runtime's `device`
/// ID select.
fn take_device_selector(
    section: &mut CniConfigMap,
    device: Option<&str>,
) -> Result<Option<HostInterfaceSelector>> {
    let kernel_path: Option<PathBuf> = take_typed_key(section, "kernelpath")?;
    let pci_id: Option<String> = take_typed_key(section, "pciBusID")?;

    let (key, path) = match (kernel_path, device, pci_id) {
        (Some(path), _, _) => ("kernelpath", path),
        (None, Some(id), _) => ("deviceID", device_sysfs_path(id)),
        (None, None, Some(id)) => ("pciBusID", device_sysfs_path(&id)),
        (None, None, None) => return Ok(None),
    };
    Ok(Some(HostInterfaceSelector::SysfsDevice(key, path)))
}

fn rewrite_vlan_keys(section: &mut CniConfigMap) -> Result<(), CniError> {
    rename_vlan_id_key(section)?;

    // `preserveDefaultVlan` asks for the port to stay in VLAN 1 in addition to its own VLAN.
    // netpipe's ports have only one untagged VLAN.
    let has_non_default_vlan = section.get("vlan").is_some_and(|id| *id != DEFAULT_VLAN);
    if take_bool_key(section, "preserveDefaultVlan")? && has_non_default_vlan {
        let hint = "a port has only one untagged VLAN: set it to false";
        return Err(unsupported_flag_error("preserveDefaultVlan", hint));
    }

    rewrite_trunk_key(section)?;
    Ok(())
}

fn rename_vlan_id_key(section: &mut CniConfigMap) -> Result<()> {
    let Some(id) = section.remove("vlanId") else {
        return Ok(());
    };

    let previous = section.insert("vlan".into(), id);
    if previous.is_some() {
        let error = Error::usage("`vlanId` specifies a second VLAN in addition to `vlan`");
        return Err(error.with_hint("use only one of them"));
    }
    Ok(())
}

/// Rewrites `vlanTrunk` to `trunk`, with `vlan` as the trunk's native VLAN.
fn rewrite_trunk_key(section: &mut CniConfigMap) -> Result<()> {
    let tagged = take_tagged_vlans(section)?;
    if tagged.is_empty() {
        return Ok(());
    }

    let native = take_typed_key::<u16>(section, "vlan")?.unwrap_or(DEFAULT_VLAN);
    let trunk = format!("{},native={native}", tagged.join(","));
    let previous = section.insert("trunk".into(), trunk.into());
    if previous.is_some() {
        let error = Error::usage("`vlanTrunk` cannot be used with `trunk`");
        return Err(error.with_hint("use only one of them"));
    }
    Ok(())
}

fn take_tagged_vlans(section: &mut CniConfigMap) -> Result<Vec<String>> {
    let mut tagged = Vec::new();
    for entry in take_typed_key::<Vec<VlanTrunkEntry>>(section, "vlanTrunk")?.unwrap_or_default() {
        if let Some(id) = entry.id {
            tagged.push(id.to_string());
        }
        match (entry.first, entry.last) {
            (Some(first), Some(last)) => tagged.push(format!("{first}-{last}")),
            (None, None) => {}
            _ => {
                return Err(Error::usage("`vlanTrunk` needs `minID` and `maxID` together"));
            }
        }
    }
    Ok(tagged)
}

/// Returns the sysfs directory of a device ID. PCI IDs contain colons; auxiliary bus IDs do not.
fn device_sysfs_path(id: &str) -> PathBuf {
    let bus = if id.contains(':') { "pci" } else { "auxiliary" };
    format!("/sys/bus/{bus}/devices/{id}").into()
}

/// Returns the name of a device's network interface. For a virtio device, the interface is one
/// directory level deeper.
pub fn find_ifname_of_sysfs_device(key: &str, device: &Path) -> Result<String> {
    let name =
        first_ifname_of_sysfs_device(device).or_else(|| first_ifname_in_virtio_children(device));

    name.ok_or_else(|| {
        let device = escape_and_truncate(&device.to_string_lossy());
        Error::not_found(format!("`{key}`: the device `{device}` has no network interface"))
            .with_hint("netpipe moves only kernel interfaces, not DPDK devices")
    })
}

fn first_ifname_of_sysfs_device(device: &Path) -> Option<String> {
    let entry = fs::read_dir(device.join("net")).ok()?.find_map(|entry| entry.ok())?;
    entry.file_name().into_string().ok()
}

fn first_ifname_in_virtio_children(device: &Path) -> Option<String> {
    fs::read_dir(device)
        .ok()?
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("virtio"))
        .find_map(|entry| first_ifname_of_sysfs_device(&entry.path()))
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

            // A case expects success if `expected` is JSON, and otherwise an error with that text.
            match (
                ReferencePluginOptions::take_from_config(&mut section, None),
                serde_json::from_str::<Value>(expected),
            ) {
                (Ok(_), Ok(expected)) => assert_eq!(serde_json::json!(section), expected, "{line}"),
                (result, _) => {
                    let error = result.expect_err(line).to_json(None);
                    assert!(error["msg"].as_str().unwrap().contains(expected), "{line}: {error}");
                }
            }
        }
    }
}
