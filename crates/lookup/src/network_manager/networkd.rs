//! Detects links that systemd-networkd configures (systemd.network(5)), and suggests commands to
//! reconfigure them.
//!
//! networkd may go on configuring a NIC whose addresses have moved, and a catch-all `.network` file
//! may make it take netpipe's links out of their bridges. It uses the first file, by name, that
//! matches a link, so both fixes add files such as `00-netpipe-eth0.network`, and no existing file
//! has to be edited.
//!
//! The state of an existing link comes from `/run/systemd/netif/links`, which sd-network reads too.
//! For links that do not exist yet, this module evaluates the `[Match]` sections itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::config_files::{self, IniFile, format_write_file_command};
use super::{
    LinkManagementState, LinkManagerConfig, NetworkManagerAdvice, ProposedManagerBridgeConfig,
};
use netpipe_base::{command, quote_word};
use netpipe_spec::IfName;
use netpipe_sys::glob;
use netpipe_sys::link::Link;

const SERVICE_NAME: &str = "systemd-networkd";

/// The section name under which `IniFile` keeps the keys of a file without sections.
const NO_SECTION: &str = "";

/// The contents of a link's `.network` file and its drop-ins.
#[derive(Debug, Clone)]
pub struct NetworkdConfig {
    pub(super) path: PathBuf,
    /// Whether networkd is still configuring the link.
    pub(super) is_busy: bool,
    settings: IniFile,
}

/// Returns how networkd treats the link:
///
/// - `Unmanaged`: networkd is not running, or has declared the link unmanaged.
/// - `Undecided`: it is running, but has not chosen a `.network` file for the link.
/// - `WithoutAddresses`: the chosen file gives the link no addresses, or makes it a bridge port.
/// - `WithAddresses`: the chosen file gives the link static or dynamic addresses.
pub fn detect_management(link: &Link) -> LinkManagementState {
    if !config_files::is_systemd_service_running(SERVICE_NAME) {
        return LinkManagementState::Unmanaged;
    }

    let link_state_file = IniFile::read(format!("/run/systemd/netif/links/{}", link.index));
    let admin_state = link_state_file.get(NO_SECTION, "ADMIN_STATE");
    if admin_state == Some("unmanaged") {
        return LinkManagementState::Unmanaged;
    }
    let Some(path) = link_state_file.get(NO_SECTION, "NETWORK_FILE").map(PathBuf::from) else {
        return LinkManagementState::Undecided;
    };

    let drop_ins = link_state_file.get(NO_SECTION, "NETWORK_FILE_DROPINS").unwrap_or_default();
    let settings = read_with_drop_ins(&path, drop_ins);
    if !has_address_config(&settings) {
        return LinkManagementState::WithoutAddresses;
    }

    LinkManagementState::WithAddresses(LinkManagerConfig::Networkd(NetworkdConfig {
        path,
        is_busy: !matches!(admin_state, Some("configured" | "failed")),
        settings,
    }))
}

/// Reads a `.network` file, followed by the files in `drop_ins`, a quoted list separated by colons.
fn read_with_drop_ins(path: &Path, drop_ins: &str) -> IniFile {
    let IniFile(mut entries) = IniFile::read(path);
    for drop_in in drop_ins.trim_matches('"').split(':') {
        let IniFile(drop_in_entries) = IniFile::read(drop_in);
        entries.extend(drop_in_entries);
    }
    IniFile(entries)
}

/// Returns whether a setting is present and not switched off. A value such as `DHCP=ipv4` counts as
/// on.
fn is_enabled_value(value: Option<&str>) -> bool {
    let is_off = |value: &str| ["no", "n", "false", "f", "off", "0", "none"].contains(&value);
    value.is_some_and(|value| !is_off(&value.to_ascii_lowercase()))
}

/// Returns whether the settings give the link static or dynamic addresses, and do not make it a
/// bridge port.
fn has_address_config(settings: &IniFile) -> bool {
    let get = |key| settings.get("Network", key);
    // A static address is either `Address=` in `[Network]`, or an `[Address]` section of its own.
    let is_static = get("Address").is_some() || settings.get("Address", "Address").is_some();
    let is_dynamic = is_enabled_value(get("DHCP")) || is_enabled_value(get("IPv6AcceptRA"));
    get("Bridge").is_none() && (is_static || is_dynamic)
}

impl NetworkdConfig {
    /// Returns the commands that define the bridge with the NIC's settings, and make the NIC its
    /// port. Empty if no new file can take precedence over the user's.
    pub(super) fn format_bridge_commands(
        &self,
        bridge_config: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        let ProposedManagerBridgeConfig { bridge, nic, mac, .. } = bridge_config;
        let Some(path_prefix) = choose_file_prefix_sorting_before(&self.path) else {
            return Vec::new();
        };

        // Write three files: one that creates the bridge, one that makes the NIC its port, and one
        // that gives the bridge the NIC's old settings.
        let name_line = format!("Name={bridge}");
        let mac_line = format!("MACAddress={mac}");
        let netdev_lines = ["[NetDev]", &name_line, "Kind=bridge", &mac_line];
        let bridge_network_file = format!("{path_prefix}-{bridge}.network");
        let mut commands = vec![
            format_write_file_command(&format!("{path_prefix}-{bridge}.netdev"), netdev_lines),
            format_write_file_command(
                &format!("{path_prefix}-{nic}.network"),
                self.build_bridge_port_network_file_lines(nic, bridge),
            ),
            format_write_file_command(
                &bridge_network_file,
                self.build_bridge_network_file_lines(bridge),
            ),
        ];

        // If the NIC's address is a DHCP lease, the bridge should ask for it with the same client
        // ID. An ID that the user has set is copied with the other settings.
        if bridge_config.is_leased && !self.sets_dhcp_client_id() {
            commands.push(format_keep_client_id_command(nic, &bridge_network_file));
        }
        commands.push("networkctl reload".into());
        commands
    }

    /// Returns the bridge's `.network` file: every section of the NIC's file except `[Match]`.
    fn build_bridge_network_file_lines(&self, bridge: &IfName) -> Vec<String> {
        let mut lines = vec!["[Match]".to_owned(), format!("Name={bridge}")];
        let IniFile(entries) = &self.settings;
        for entry in entries.iter().filter(|entry| entry.section != "Match") {
            let key = &entry.key;
            let is_section_header = key.is_empty();
            lines.push(if is_section_header {
                format!("[{}]", entry.section)
            } else {
                format!("{key}={}", entry.value)
            });
        }
        lines
    }

    /// Returns the NIC's new `.network` file, which keeps only its MTU.
    fn build_bridge_port_network_file_lines(&self, nic: &IfName, bridge: &IfName) -> Vec<String> {
        let mut lines = vec!["[Match]".to_owned(), format!("Name={nic}")];
        lines.extend(["[Network]".to_owned(), format!("Bridge={bridge}")]);
        if let Some(mtu) = self.settings.get("Link", "MTUBytes") {
            lines.extend(["[Link]".to_owned(), format!("MTUBytes={mtu}")]);
        }
        lines
    }

    /// Returns whether the user's file chooses the DHCP client's identity itself.
    fn sets_dhcp_client_id(&self) -> bool {
        ["IAID", "ClientIdentifier"]
            .into_iter()
            .any(|key| self.settings.get("DHCPv4", key).is_some())
    }
}

/// Returns a command that appends the NIC's current DHCP client ID (IAID) to `network_file`. The
/// default ID depends on the link's name, and a server may identify the host by it.
fn format_keep_client_id_command(nic: &IfName, network_file: &str) -> String {
    let script = r"s/.*v4 Client ID: IAID:\(0x[0-9a-f]*\).*/[DHCPv4]\nIAID=\1/p";
    let command = command!("networkctl status -n0", nic, "| sed -n", script);
    format!("{command} >>{}", quote_word(network_file))
}

/// Returns the commands that make networkd ignore the links whose names match `patterns`, even
/// though `user_file` matches them. Empty if no new file can take precedence over `user_file`.
pub fn format_unmanage_commands<'a>(
    user_file: &Path,
    patterns: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    let Some(prefix) = choose_file_prefix_sorting_before(user_file) else {
        return Vec::new();
    };

    let write_file_command = |pattern: &str| {
        // A pattern's trailing `?` wildcards are left out of the file's name.
        let path = format!("{prefix}-{}.network", pattern.trim_end_matches('?'));
        format_write_file_command(
            &path,
            ["[Match]", &format!("Name={pattern}"), "[Link]", "Unmanaged=yes"],
        )
    };
    let commands = patterns.into_iter().map(write_file_command);
    commands.chain(["networkctl reload".into()]).collect()
}

/// Returns a path prefix for new `.network` files that sorts before `user_file`, or `None` if no
/// known prefix does. networkd uses the first file that matches a link, so the user's file need not
/// change.
fn choose_file_prefix_sorting_before(user_file: &Path) -> Option<String> {
    // `~` sorts after any usual character of a link's name, so this tests the last possible file
    // name.
    let sorts_first =
        |prefix: &&str| format!("{prefix}-~").as_str() < config_files::file_name(user_file);
    let prefix = ["00-netpipe", "0-netpipe"].into_iter().find(sorts_first)?;
    Some(format!("/etc/systemd/network/{prefix}"))
}

/// Returns advice if a catch-all `.network` file would make networkd manage netpipe's links without
/// naming them. Each link is given as its name, with `?` for any character, and its kind. The links
/// need not exist.
pub fn advice_for_catch_all_network_file(links: &[(&str, &str)]) -> Option<NetworkManagerAdvice> {
    // networkd cannot interfere unless it is running, and netpipe is in the same network namespace
    // as init.
    if links.is_empty()
        || !config_files::is_systemd_service_running(SERVICE_NAME)
        || !config_files::is_in_init_netns()
    {
        return None;
    }

    let files = read_network_files();
    let mut catching_files = Vec::new();
    let mut caught_patterns = Vec::new();
    for &(pattern, kind) in links {
        if let Some(path) = find_catch_all_file(&files, pattern, kind) {
            catching_files.push(path);
            caught_patterns.push(pattern);
        }
    }
    // The new files must sort before all of those files, so take the first by name. If there is
    // none, no advice is needed.
    let path = catching_files.into_iter().min_by_key(|path| path.file_name())?;

    let problem = format!(
        "`{}` matches netpipe's links too: systemd-networkd takes them out of their bridges, \
         removes their addresses, and waits for them at the boot",
        path.display()
    );
    let commands = format_unmanage_commands(path, caught_patterns);
    Some(NetworkManagerAdvice::new(problem, commands, "narrow its [Match]"))
}

/// Reads all `.network` files in the order in which networkd tries them. A file replaces one with
/// the same name in a directory of lower priority.
fn read_network_files() -> Vec<(PathBuf, IniFile)> {
    let mut paths_by_name = BTreeMap::new();
    // The directories are in ascending priority, so a later one overwrites an earlier one's entry.
    for root in ["/usr/lib", "/usr/local/lib", "/run", "/etc"] {
        for path in config_files::list_dir_sorted(Path::new(root).join("systemd/network")) {
            let name = config_files::file_name(&path).to_owned();
            if name.ends_with(".network") {
                paths_by_name.insert(name, path);
            }
        }
    }
    paths_by_name.into_values().map(|path| (path.clone(), IniFile::read(path))).collect()
}

/// Returns the file that networkd would use for a link, unless that file names the link explicitly
/// or leaves it unmanaged.
fn find_catch_all_file<'f>(
    files: &'f [(PathBuf, IniFile)],
    name_pattern: &str,
    kind: &str,
) -> Option<&'f Path> {
    // A pattern stands for many names, so try one name that fits it.
    let name = name_pattern.replace('?', "0");
    let (path, settings) =
        files.iter().find(|(_, settings)| link_satisfies_match_section(settings, &name, kind))?;

    // A file that lists this very name was written for the link on purpose.
    let is_named_explicitly = settings
        .section_entries("Match")
        .any(|(key, value)| key == "Name" && value.split_whitespace().any(|word| word == name));
    if is_named_explicitly || is_enabled_value(settings.get("Link", "Unmanaged")) {
        return None;
    }
    Some(path.as_path())
}

/// Returns whether `value` satisfies the `[Match]` lines with the key `match_key`.
///
/// Each line has a list of patterns:
/// - A negated list, such as `Name=!lo docker*`, rejects the values that it matches.
/// - Of the plain lists, such as `Name=e* n*`, at least one must match.
/// - If there is no plain list, every value that is not rejected is accepted.
fn value_satisfies_match_key(settings: &IniFile, match_key: &str, value: &str) -> bool {
    let contains_value = |list: &&str| {
        list.trim_start_matches('!')
            .split_whitespace()
            .any(|pattern| glob::matches(pattern.trim_matches(['"', '\'']), value))
    };
    let (negated_lists, plain_lists): (Vec<&str>, Vec<&str>) = settings
        .section_entries("Match")
        .filter(|(key, _)| *key == match_key)
        .map(|(_, list)| list)
        .partition(|list| list.starts_with('!'));

    if negated_lists.iter().any(contains_value) {
        return false;
    }
    plain_lists.is_empty() || plain_lists.iter().any(contains_value)
}

/// Returns whether a file's `[Match]` section matches a virtual link. A section that is empty, or
/// has keys other than `Name`, `Kind`, `Driver` and `Type`, counts as not matching.
fn link_satisfies_match_section(settings: &IniFile, name: &str, kind: &str) -> bool {
    // networkd's `Type` is the kernel's `DEVTYPE`, or else the link's hardware type.
    let device_type = match kind {
        "veth" | "macvlan" | "ipvlan" | "gretap" | "ip6gretap" => "ether",
        other => other,
    };
    let link_properties = [("Name", name), ("Kind", kind), ("Driver", kind), ("Type", device_type)];
    let is_known = |key: &str| link_properties.iter().any(|(known_key, _)| *known_key == key);

    // A key such as `MACAddress` cannot be evaluated for a link that does not exist yet.
    let keys: Vec<&str> = settings.section_entries("Match").map(|(key, _)| key).collect();
    if keys.is_empty() || !keys.into_iter().all(is_known) {
        return false;
    }
    link_properties.iter().all(|(key, value)| value_satisfies_match_key(settings, key, value))
}

#[cfg(test)]
mod tests {
    use super::super::{Link, LinkManagerConfig, format_commands_for_fixture_br0};
    use super::{
        IniFile, NetworkdConfig, choose_file_prefix_sorting_before, has_address_config,
        link_satisfies_match_section,
    };

    #[test]
    fn proposed_files_sort_before_the_users() {
        for (user_file, prefix) in [
            ("/run/10-eth0.network", Some("00-netpipe")),
            ("/run/00-eth0.network", Some("0-netpipe")),
            ("/run/00-netpipe-eth0.network", Some("0-netpipe")),
            ("/run/0-eth0.network", None),
        ] {
            let path = prefix.map(|prefix| format!("/etc/systemd/network/{prefix}"));
            assert_eq!(choose_file_prefix_sorting_before(user_file.as_ref()), path, "{user_file}");
        }
    }

    #[test]
    fn a_port_and_a_link_without_settings_get_no_addresses() {
        for (text, expected) in [
            ("[Network]\nDHCP=ipv4", true),
            ("[Network]\nDHCP=No", false),
            ("[Address]\nAddress=10.0.0.1/8", true),
            ("[Network]\nAddress=10.0.0.1/8\nAddress=", false),
            ("[Network]\nDHCP=yes\nBridge=br0", false),
            ("[Network]\nKeepMaster=yes", false),
        ] {
            assert_eq!(has_address_config(&IniFile::parse(text)), expected, "{text}");
        }
    }

    #[test]
    fn netplan_gets_commands_only_for_ethernet() {
        let manager = LinkManagerConfig::Networkd(NetworkdConfig {
            path: "/run/systemd/network/10-netplan-id0.network".into(),
            is_busy: false,
            settings: IniFile::default(),
        });
        for (kind, expects_no_commands) in [("veth", false), ("bond", true), ("vlan", true)] {
            let link =
                Link { kind: Some(kind.into()), hardware: libc::ARPHRD_ETHER, ..Link::default() };
            let lines = format_commands_for_fixture_br0(|bridge_config| {
                manager.format_bridge_commands(&link, bridge_config)
            });
            assert_eq!(lines.is_empty(), expects_no_commands, "{kind}");
            let lines = manager.format_unmanage_commands(&link, &"eth0".parse().unwrap());
            assert_eq!(lines.is_empty(), expects_no_commands, "{kind}");
        }
    }

    #[test]
    fn only_files_that_fit_a_veth_catch_it() {
        for (lines, expected) in [
            ("Name=*", true),
            ("Type=ether", true),
            ("Name=e* n*", true),
            ("Name=!lo docker*", true),
            ("Name=*\nName=!np*", false),
            ("Type=ether\nKind=!*", false),
            ("Kind=veth\nName=ve-*", false),
            ("Name=*\nMACAddress=02:00:00:00:00:10", false),
            ("", false),
        ] {
            let settings = IniFile::parse(&format!("[Match]\n{lines}"));
            assert_eq!(
                link_satisfies_match_section(&settings, "np00", "veth"),
                expected,
                "{lines}"
            );
        }
    }

    #[test]
    fn the_bridge_gets_every_section_but_the_match() {
        let text = "[Match]\nType=ether\n[Route]\nGateway=a\n[Route]\nGateway=b\n";
        let network = NetworkdConfig {
            path: "/etc/systemd/network/a.network".into(),
            is_busy: false,
            settings: IniFile::parse(text),
        };
        let lines = format_commands_for_fixture_br0(|bridge_config| {
            network.format_bridge_commands(bridge_config)
        });
        let expected = "'[Match]' Name=br0 '[Route]' Gateway=a '[Route]' Gateway=b >";
        assert!(lines.contains(expected), "{lines}");
    }
}
