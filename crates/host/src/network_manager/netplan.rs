//! netplan, which writes the files of networkd or NetworkManager from its own.

use std::path::Path;

use super::ProposedManagerBridgeConfig;
use super::config_files::{self, shell_join, shell_quote};

/// The keys that move from a link to its bridge.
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

/// The entry from which netplan has generated a file, if it has. It need not be the link's name.
pub fn id_from_generated_file(path: &Path) -> Option<&str> {
    let name = path.file_stem()?.to_str()?.trim_start_matches("10-");
    let entry = name.strip_prefix("netplan-")?;
    // NetworkManager keeps its own profiles there too, and nmcli changes those.
    (path.starts_with("/run") && !entry.starts_with("NM-")).then_some(entry)
}

/// Whether an entry has 802.1X, for which netplan configures wpa_supplicant beside networkd.
pub fn uses_802_1x(entry: &str) -> bool {
    Path::new(&format!("/run/netplan/wpa-{entry}.conf")).exists()
}

/// A dot separates the parts of netplan's keys.
fn format_ethernet_key(entry: &str) -> String {
    format!("ethernets.{}", entry.replace('.', "\\."))
}

fn format_clear_addressing_command(entry: &str) -> String {
    let keys = ADDRESSING_KEYS.map(|key| format!("{key}: null")).join(", ");
    shell_join([
        "netplan",
        "set",
        &format!("{}={{{keys}}}", format_ethernet_key(entry)),
    ])
}

pub fn format_bridge_setup_commands(
    entry: &str,
    wanted: &ProposedManagerBridgeConfig<'_>,
) -> Vec<String> {
    let ProposedManagerBridgeConfig { bridge, mac, .. } = wanted;
    let path = format!("/etc/netplan/90-netpipe-{bridge}.yaml");
    let lines = [
        "network:".to_owned(),
        // netplan drops an entry that has become empty.
        format!(" ethernets: {{{entry}: {{}}}}"),
        " bridges:".to_owned(),
        format!("  {bridge}:"),
        format!("   interfaces: [{entry}]"),
        format!("   macaddress: \"{mac}\""),
        "   parameters: {stp: false}".to_owned(),
    ];
    let key = shell_join([format_ethernet_key(entry)]);
    let file = shell_quote(&path);
    let keys = ADDRESSING_KEYS.join("|");
    vec![
        format!(
            "{}; chmod 600 {file}",
            config_files::format_write_file_command(&path, lines)
        ),
        format!(
            "netplan get {key} | awk '/^[a-z]/ {{own = /^({keys}):/}} own {{print \"   \" $0}}' >>{file}"
        ),
        format_clear_addressing_command(entry),
        "netplan apply".into(),
    ]
}

pub fn format_drop_ips_and_apply_commands(entry: &str) -> Vec<String> {
    vec![
        format_clear_addressing_command(entry),
        "netplan apply".into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::id_from_generated_file;

    #[test]
    fn a_generated_file_names_its_entry() {
        for (path, own) in [
            ("/run/systemd/network/10-netplan-id0.network", Some("id0")),
            (
                "/run/NetworkManager/system-connections/netplan-eth0.nmconnection",
                Some("eth0"),
            ),
            (
                "/run/NetworkManager/system-connections/netplan-NM-1.nmconnection",
                None,
            ),
            ("/etc/systemd/network/10-netplan-eth0.network", None),
        ] {
            assert_eq!(id_from_generated_file(path.as_ref()), own);
        }
    }
}
