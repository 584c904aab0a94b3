//! netplan, which writes the files of networkd or NetworkManager from its own.

use std::path::Path;

use super::Bridging;
use super::files::{self, quoted, words};

/// The keys that move from a link to its bridge.
const KEYS: [&str; 11] = [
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
pub fn entry(path: &Path) -> Option<&str> {
    let name = path.file_stem()?.to_str()?.trim_start_matches("10-");
    let entry = name.strip_prefix("netplan-")?;
    // NetworkManager keeps its own profiles there too, and nmcli changes those.
    (path.starts_with("/run") && !entry.starts_with("NM-")).then_some(entry)
}

/// Whether an entry has 802.1X, for which netplan configures wpa_supplicant beside networkd.
pub fn logs_in(entry: &str) -> bool {
    Path::new(&format!("/run/netplan/wpa-{entry}.conf")).exists()
}

/// A dot separates the parts of netplan's keys.
fn key(entry: &str) -> String {
    format!("ethernets.{}", entry.replace('.', "\\."))
}

fn clearing(entry: &str) -> String {
    let keys = KEYS.map(|key| format!("{key}: null")).join(", ");
    words(["netplan", "set", &format!("{}={{{keys}}}", key(entry))])
}

pub fn bridging(entry: &str, wanted: &Bridging<'_>) -> Vec<String> {
    let Bridging { bridge, mac, .. } = wanted;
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
    let (key, file) = (words([key(entry)]), quoted(&path));
    let keys = KEYS.join("|");
    vec![
        format!("{}; chmod 600 {file}", files::writing(&path, lines)),
        format!(
            "netplan get {key} | awk '/^[a-z]/ {{own = /^({keys}):/}} own {{print \"   \" $0}}' >>{file}"
        ),
        clearing(entry),
        "netplan apply".into(),
    ]
}

pub fn releasing(entry: &str) -> Vec<String> {
    vec![clearing(entry), "netplan apply".into()]
}

#[cfg(test)]
mod tests {
    use super::entry;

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
            assert_eq!(entry(path.as_ref()), own);
        }
    }
}
