//! Suggests netplan commands that move a NIC's addresses to a bridge, or take them away.
//!
//! netplan generates the files of systemd-networkd or NetworkManager from its own YAML files, so an
//! edit of a generated file would not last. The advice therefore uses `netplan set` and `netplan
//! apply`.

use std::path::Path;

use netpipe_base::{command, quote_word};

use super::ProposedManagerBridgeConfig;
use super::config_files;

/// The netplan keys that move from a NIC to its bridge.
const ADDRESSING_KEYS: [&str; 11] = [
    "dhcp4",
    "dhcp6",
    "dhcp-identifier",
    "dhcp4-overrides",
    "dhcp6-overrides",
    "addresses",
    "gateway4",
    "gateway6",
    "nameservers",
    "routes",
    "routing-policy",
];

/// Returns the netplan ID from which a file was generated, or `None` if netplan did not generate
/// the file. The ID need not be the link's name.
///
/// netplan writes its files below /run, with names such as `10-netplan-ID.network` for
/// systemd-networkd and `netplan-ID.nmconnection` for NetworkManager.
pub fn id_from_generated_file(path: &Path) -> Option<&str> {
    let name = path.file_stem()?.to_str()?.trim_start_matches("10-");
    let netplan_id = name.strip_prefix("netplan-")?;
    // Exclude `netplan-NM-*` files: they are NetworkManager's own profiles, which are changed with
    // nmcli.
    (path.starts_with("/run") && !netplan_id.starts_with("NM-")).then_some(netplan_id)
}

/// Returns whether a netplan interface uses 802.1X, for which netplan configures wpa_supplicant in
/// addition to networkd.
pub fn uses_802_1x(netplan_id: &str) -> bool {
    Path::new(&format!("/run/netplan/wpa-{netplan_id}.conf")).exists()
}

/// Returns the netplan key of an Ethernet interface. Dots in the ID are escaped, because a dot
/// separates the parts of a key.
fn format_ethernet_key(netplan_id: &str) -> String {
    format!("ethernets.{}", netplan_id.replace('.', "\\."))
}

/// Returns a command such as `netplan set 'ethernets.eth0={dhcp4: null, dhcp6: null, ...}'`.
fn format_clear_addressing_command(netplan_id: &str) -> String {
    let keys = ADDRESSING_KEYS.map(|key| format!("{key}: null")).join(", ");
    let setting = format!("{}={{{keys}}}", format_ethernet_key(netplan_id));
    command!("netplan set", setting).into()
}

/// Returns the commands that define the bridge in a new netplan file, and move the NIC's addressing
/// keys there.
pub fn format_bridge_setup_commands(
    netplan_id: &str,
    bridge_config: &ProposedManagerBridgeConfig<'_>,
) -> Vec<String> {
    let ProposedManagerBridgeConfig { bridge, mac, .. } = bridge_config;
    let path = format!("/etc/netplan/90-netpipe-{bridge}.yaml");
    let lines = [
        "network:".to_owned(),
        // Repeat the NIC's entry as `ethernets: {eth0: {}}`, because netplan drops an entry that
        // has become empty.
        format!(" ethernets: {{{netplan_id}: {{}}}}"),
        " bridges:".to_owned(),
        format!("  {bridge}:"),
        format!("   interfaces: [{netplan_id}]"),
        format!("   macaddress: \"{mac}\""),
        "   parameters: {stp: false}".to_owned(),
    ];

    let get = command!("netplan get", format_ethernet_key(netplan_id));
    let addressing_keys = ADDRESSING_KEYS.join("|");
    let awk_script = format!("/^[a-z]/ {{own = /^({addressing_keys}):/}} own {{print \"   \" $0}}");
    vec![
        format!(
            "{}; {}",
            config_files::format_write_file_command(&path, lines),
            command!("chmod 600", path)
        ),
        // Append the NIC's addressing keys to the bridge's entry. At each top-level key of the
        // NIC's YAML, awk sets `own` to whether it is an addressing key. While `own` is set, it
        // prints the lines, indented to fit.
        format!("{} >>{}", command!(..get, "| awk", awk_script), quote_word(&path)),
        format_clear_addressing_command(netplan_id),
        "netplan apply".into(),
    ]
}

pub fn format_drop_ips_and_apply_commands(netplan_id: &str) -> Vec<String> {
    vec![format_clear_addressing_command(netplan_id), "netplan apply".into()]
}

#[cfg(test)]
mod tests {
    use super::id_from_generated_file;

    #[test]
    fn a_generated_file_names_its_entry() {
        for (path, expected) in [
            ("/run/systemd/network/10-netplan-id0.network", Some("id0")),
            ("/run/NetworkManager/system-connections/netplan-eth0.nmconnection", Some("eth0")),
            ("/run/NetworkManager/system-connections/netplan-NM-1.nmconnection", None),
            ("/etc/systemd/network/10-netplan-eth0.network", None),
        ] {
            assert_eq!(id_from_generated_file(path.as_ref()), expected);
        }
    }
}
