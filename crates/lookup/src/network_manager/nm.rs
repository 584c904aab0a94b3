//! Detects links that NetworkManager configures, and suggests commands to reconfigure them.
//!
//! A link's profile is found through NetworkManager's per-device state and its keyfiles
//! (nm-settings-keyfile(5)). The `nmcli` commands create a profile for the bridge with the same IP
//! settings, and one for the port. The old profile stays, and is outranked.

use std::path::PathBuf;

use super::config_files::{self, IniFile, format_write_file_command};
use super::{LinkManagementState, LinkManagerConfig, ProposedManagerBridgeConfig};
use netpipe_base::command;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

/// The NetworkManager profile that configures a link. `path` is empty if the profile is not stored
/// as a keyfile.
#[derive(Debug, Clone, Default)]
pub struct NmProfile {
    pub(super) path: PathBuf,
    settings: IniFile,
}

/// Returns how NetworkManager treats the link. The state is `Undecided` if NetworkManager is
/// running, but has no profile of its own for the link.
pub fn detect_management(link: &Link) -> LinkManagementState {
    if !config_files::is_systemd_service_running("NetworkManager") {
        return LinkManagementState::Unmanaged;
    }

    let state = IniFile::read(format!("/run/NetworkManager/devices/{}", link.index));
    let uuid = state.get("device", "connection-uuid");
    match find_profile(link, uuid) {
        // A profile is active, but is not stored as a keyfile. Assume that it sets addresses.
        None if uuid.is_some() => {
            let unknown_profile = NmProfile::default();
            LinkManagementState::WithAddresses(LinkManagerConfig::NetworkManager(unknown_profile))
        }
        None => LinkManagementState::Undecided,
        Some(profile) if profile.is_profile_externally_managed() => LinkManagementState::Undecided,
        Some(profile) if !profile.profile_assigns_ip_addresses() => {
            LinkManagementState::WithoutAddresses
        }
        Some(profile) => {
            LinkManagementState::WithAddresses(LinkManagerConfig::NetworkManager(profile))
        }
    }
}

/// Finds the link's profile among the keyfiles. `active_uuid` is from the link's device state.
fn find_profile(link: &Link, active_uuid: Option<&str>) -> Option<NmProfile> {
    let profiles = read_profiles();

    // Find a bridge's profile by interface name: the device state names a profile only once it is
    // active, and a bridge's profile needs a port to become active.
    if link.is_bridge()
        && let Some(profile) = profiles.iter().find(|profile| profile.autoconnects(&link.name))
    {
        return Some(profile.clone());
    }

    let active_uuid = active_uuid?;
    profiles.into_iter().find(|profile| profile.connection_setting("uuid") == Some(active_uuid))
}

fn read_profiles() -> Vec<NmProfile> {
    let roots = ["/run", "/etc", "/usr/lib"];
    let directory_listings = roots.map(|root| {
        config_files::list_dir_sorted(format!("{root}/NetworkManager/system-connections"))
    });
    let read_profile = |path| NmProfile { settings: IniFile::read(&path), path };
    directory_listings.into_iter().flatten().map(read_profile).collect()
}

impl NmProfile {
    fn connection_setting(&self, key: &str) -> Option<&str> {
        self.settings.get("connection", key)
    }

    fn autoconnects(&self, name: &str) -> bool {
        self.connection_setting("interface-name") == Some(name)
            && self.connection_setting("autoconnect") != Some("false")
            && !self.is_profile_externally_managed()
    }

    /// Returns whether the profile only mirrors what another program has configured.
    fn is_profile_externally_managed(&self) -> bool {
        self.settings.get(".nmmeta", "external") == Some("true")
    }

    /// Returns whether the profile is known to be for Ethernet without 802.1X.
    pub(super) fn is_ethernet_without_802_1x(&self) -> bool {
        matches!(self.connection_setting("type"), Some("ethernet" | "802-3-ethernet" | "veth"))
            && self.settings.section_entries("802-1x").next().is_none()
    }

    /// Returns whether the profile gives the link IPv4 or IPv6 addresses, and does not make it a
    /// port.
    fn profile_assigns_ip_addresses(&self) -> bool {
        let assigns_addresses = |family| {
            let method = self.settings.get(family, "method");
            !matches!(method, Some("disabled" | "ignore" | "link-local"))
        };
        let is_port = self.connection_setting("controller").is_some()
            || self.connection_setting("master").is_some();
        !is_port && (assigns_addresses("ipv4") || assigns_addresses("ipv6"))
    }

    /// Returns the profile's settings for one address family (`ipv4` or `ipv6`) as nmcli arguments.
    fn nmcli_ip_args(&self, family: &str) -> Vec<String> {
        let mut arguments = Vec::new();
        let mut push_setting =
            |key: &str, value: &str| arguments.extend([key.to_owned(), value.to_owned()]);
        for (key, value) in self.settings.section_entries(family) {
            // A keyfile numbers repeated keys, as in `address1` and `address2`.
            match key.trim_end_matches(|c: char| c.is_ascii_digit()) {
                "address" | "addresses" => {
                    let (address, gateway) = value.split_once(',').unwrap_or((value, ""));
                    push_setting(&format!("+{family}.addresses"), address);
                    if !gateway.is_empty() {
                        push_setting(&format!("{family}.gateway"), gateway);
                    }
                }
                "route" | "routes" => {
                    // `route1=10.1.0.0/16,10.0.0.9` and `route1_options=table=7` become
                    // `10.1.0.0/16 10.0.0.9 table=7`.
                    let options = self.settings.get(family, &format!("{key}_options"));
                    let route = [value].into_iter().chain(options).collect::<Vec<_>>();
                    push_setting(&format!("+{family}.routes"), &route.join(",").replace(',', " "));
                }
                "routing-rule" => push_setting(&format!("+{family}.routing-rules"), value),
                // A route's options have already been added together with the route.
                _ if key.ends_with("_options") => {}
                _ => {
                    // A keyfile separates the items of a list with semicolons, and nmcli with
                    // commas.
                    let list = value.trim_end_matches(';').replace(';', ",");
                    push_setting(&format!("{family}.{key}"), &list);
                }
            }
        }
        arguments
    }

    /// Returns the commands that create a bridge profile with this profile's IP settings, and a
    /// port profile for the NIC.
    pub(super) fn format_bridge_commands(
        &self,
        bridge_config: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        let bridge = bridge_config.bridge.as_str();
        let nic = bridge_config.nic.as_str();
        vec![
            format_keep_configuration_no_command(bridge, nic),
            "nmcli general reload conf".into(),
            self.format_add_bridge_profile_command(bridge_config),
            self.format_add_port_profile_command(bridge, nic),
            command!("nmcli connection up", format_profile_name(bridge)).into(),
        ]
    }

    fn format_add_bridge_profile_command(
        &self,
        bridge_config: &ProposedManagerBridgeConfig<'_>,
    ) -> String {
        let mut ip_arguments = [self.nmcli_ip_args("ipv4"), self.nmcli_ip_args("ipv6")].concat();
        if let Some(zone) = self.connection_setting("zone") {
            ip_arguments.extend(["connection.zone".into(), zone.into()]);
        }

        let bridge = bridge_config.bridge.as_str();
        command!(
            "nmcli connection add type bridge con-name",
            format_profile_name(bridge),
            "ifname",
            bridge,
            "stp no bridge.mac-address",
            bridge_config.mac,
            "connection.autoconnect-slaves yes",
            ..ip_arguments
        )
        .into()
    }

    /// Returns the command that adds the NIC's port profile. Its priority of 999, the highest, makes it
    /// win over the NIC's old profile.
    fn format_add_port_profile_command(&self, bridge: &str, nic: &str) -> String {
        command!(
            "nmcli connection add type ethernet con-name",
            format_profile_name(nic),
            "ifname",
            nic,
            "master",
            bridge,
            "slave-type bridge connection.autoconnect-priority 999"
        )
        .option("ethernet.mtu", self.settings.get("ethernet", "mtu"))
        .into()
    }
}

/// Returns the name of a link's new profile. It has a prefix, because NetworkManager already has a
/// generated profile with the bridge's own name.
fn format_profile_name(link: &str) -> String {
    format!("netpipe-{link}")
}

/// Returns the command that sets `keep-configuration=no` for both links. Without that, NetworkManager
/// treats a bridge that netpipe's agent restores as externally managed, and gives it no address.
fn format_keep_configuration_no_command(bridge: &str, nic: &str) -> String {
    let lines = [
        &format!("[device-netpipe-{bridge}]"),
        &format!("match-device=interface-name:{bridge},interface-name:{nic}"),
        "keep-configuration=no",
    ];
    let file = format!("/etc/NetworkManager/conf.d/netpipe-{bridge}.conf");
    format_write_file_command(&file, lines)
}

pub fn format_unmanage_commands(nic: &IfName) -> Vec<String> {
    let lines = ["[keyfile]", &format!("unmanaged-devices+=interface-name:{nic}")];
    vec![
        format_write_file_command(&format!("/etc/NetworkManager/conf.d/netpipe-{nic}.conf"), lines),
        "nmcli general reload conf".into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::format_commands_for_fixture_br0;
    use super::{IniFile, NmProfile};

    fn parse_profile(text: &str) -> NmProfile {
        NmProfile { settings: IniFile::parse(text), ..NmProfile::default() }
    }

    #[test]
    fn a_port_gets_no_addresses() {
        assert!(parse_profile("[ipv4]\nmethod=auto").profile_assigns_ip_addresses());
        assert!(!parse_profile("[connection]\ncontroller=br0").profile_assigns_ip_addresses());
        assert!(
            !parse_profile("[ipv4]\nmethod=disabled\n[ipv6]\nmethod=ignore")
                .profile_assigns_ip_addresses()
        );
    }

    #[test]
    fn the_bridge_gets_the_settings_of_the_profile() {
        let text = "[ipv4]\naddress1=10.0.0.2/24,10.0.0.1\ndns=1.1.1.1;9.9.9.9;\n\
                    route1=10.1.0.0/16,10.0.0.9,5\nroute1_options=table=7\n";
        let lines = format_commands_for_fixture_br0(|bridge_config| {
            parse_profile(text).format_bridge_commands(bridge_config)
        });
        let expected = "+ipv4.addresses 10.0.0.2/24 ipv4.gateway 10.0.0.1 ipv4.dns 1.1.1.1,9.9.9.9 \
                   +ipv4.routes '10.1.0.0/16 10.0.0.9 5 table=7'\n";
        assert!(lines.contains(expected), "{lines}");
    }

    #[test]
    fn only_ethernet_without_a_login_is_plain() {
        assert!(parse_profile("[connection]\ntype=ethernet").is_ethernet_without_802_1x());
        assert!(
            !parse_profile("[connection]\ntype=ethernet\n[802-1x]\neap=tls;")
                .is_ethernet_without_802_1x()
        );
        assert!(!parse_profile("[connection]\ntype=bond").is_ethernet_without_802_1x());
        assert!(!NmProfile::default().is_ethernet_without_802_1x());
    }
}
