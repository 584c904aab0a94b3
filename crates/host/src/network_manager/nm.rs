//! NetworkManager, by its state of each device and its profiles (nm-settings-keyfile(5)).

use std::path::PathBuf;

use super::config_files::{self, IniFile, format_write_file_command, shell_join};
use super::{LinkManagementState, LinkManagerConfig, ProposedManagerBridgeConfig};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

/// The profile that is active on a link. Its path is empty if it is not a keyfile.
#[derive(Debug, Clone, Default)]
pub struct NmProfile {
    pub(super) path: PathBuf,
    settings: IniFile,
}

pub fn detect_management(link: &Link) -> LinkManagementState {
    if !config_files::is_systemd_service_running("NetworkManager") {
        return LinkManagementState::Free;
    }
    let state = IniFile::read(format!("/run/NetworkManager/devices/{}", link.index));
    let uuid = state.get("device", "connection-uuid");
    let is_active = |one: &NmProfile| uuid.is_some() && one.connection_setting("uuid") == uuid;
    // The state names a profile only once it is active, which on a bridge takes a port.
    let is_bridges = |one: &NmProfile| {
        link.is_bridge()
            && one.connection_setting("interface-name") == Some(&link.name)
            && one.connection_setting("autoconnect") != Some("false")
            && !one.is_external()
    };
    let all = read_profiles();
    let found = all.iter().find(|one| is_bridges(one));
    match found.or_else(|| all.iter().find(|one| is_active(one))) {
        None if uuid.is_some() => {
            LinkManagementState::Addressed(LinkManagerConfig::NetworkManager(NmProfile::default()))
        }
        None => LinkManagementState::Undecided,
        Some(profile) if profile.is_external() => LinkManagementState::Undecided,
        Some(profile) if !profile.configures_addresses() => LinkManagementState::Plain,
        Some(profile) => {
            LinkManagementState::Addressed(LinkManagerConfig::NetworkManager(profile.clone()))
        }
    }
}

fn read_profiles() -> Vec<NmProfile> {
    let places = ["/run", "/etc", "/usr/lib"];
    let all = places
        .map(|it| config_files::list_dir_sorted(format!("{it}/NetworkManager/system-connections")));
    let read = |path| NmProfile {
        settings: IniFile::read(&path),
        path,
    };
    all.into_iter().flatten().map(read).collect()
}

impl NmProfile {
    fn connection_setting(&self, key: &str) -> Option<&str> {
        self.settings.get("connection", key)
    }

    /// Whether it only describes what another program has configured.
    fn is_external(&self) -> bool {
        self.settings.get(".nmmeta", "external") == Some("true")
    }

    /// Whether it is known to be for Ethernet without 802.1X.
    pub(super) fn is_plain_ethernet(&self) -> bool {
        matches!(
            self.connection_setting("type"),
            Some("ethernet" | "802-3-ethernet" | "veth")
        ) && self.settings.section_entries("802-1x").next().is_none()
    }

    fn configures_addresses(&self) -> bool {
        let gives = |family| {
            let method = self.settings.get(family, "method");
            !matches!(method, Some("disabled" | "ignore" | "link-local"))
        };
        self.connection_setting("controller")
            .or(self.connection_setting("master"))
            .is_none()
            && (gives("ipv4") || gives("ipv6"))
    }

    /// The settings of one family, as nmcli names and spells them.
    fn nmcli_ip_args(&self, family: &str) -> Vec<String> {
        let mut all = Vec::new();
        let mut put = |key: &str, value: &str| all.extend([key.to_owned(), value.to_owned()]);
        for (key, value) in self.settings.section_entries(family) {
            match key.trim_end_matches(|c: char| c.is_ascii_digit()) {
                "address" | "addresses" => {
                    let (address, gateway) = value.split_once(',').unwrap_or((value, ""));
                    put(&format!("+{family}.addresses"), address);
                    if !gateway.is_empty() {
                        put(&format!("{family}.gateway"), gateway);
                    }
                }
                "route" | "routes" => {
                    let options = self.settings.get(family, &format!("{key}_options"));
                    let route = [value].into_iter().chain(options).collect::<Vec<_>>();
                    put(
                        &format!("+{family}.routes"),
                        &route.join(",").replace(',', " "),
                    );
                }
                "routing-rule" => put(&format!("+{family}.routing-rules"), value),
                _ if key.ends_with("_options") => {}
                _ => {
                    let list = value.trim_end_matches(';').replace(';', ",");
                    put(&format!("{family}.{key}"), &list);
                }
            }
        }
        all
    }

    pub(super) fn format_bridge_commands(
        &self,
        wanted: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        let bridge = wanted.bridge.as_str();
        let nic = wanted.nic.as_str();
        let mut own = [self.nmcli_ip_args("ipv4"), self.nmcli_ip_args("ipv6")].concat();
        if let Some(zone) = self.connection_setting("zone") {
            own.extend(["connection.zone".into(), zone.into()]);
        }
        let mtu = self.settings.get("ethernet", "mtu");
        let mtu = mtu.map(|mtu| format!(" {}", shell_join(["ethernet.mtu", mtu])));
        // NetworkManager has a profile with the bridge's own name already, of what it sees.
        let [name, port] = [bridge, nic].map(|link| shell_join([format!("netpipe-{link}")]));
        let mac = wanted.mac;
        // Otherwise a bridge that the agent restores counts as somebody else's, and gets no address.
        let lines = [
            &format!("[device-netpipe-{bridge}]"),
            &format!("match-device=interface-name:{bridge},interface-name:{nic}"),
            "keep-configuration=no",
        ];
        let file = format!("/etc/NetworkManager/conf.d/netpipe-{bridge}.conf");
        let takes_over = format_write_file_command(&file, lines);
        let bridge = shell_join([bridge]);
        let nic = shell_join([nic]);
        let own = shell_join(own);
        vec![
            takes_over,
            "nmcli general reload conf".into(),
            format!(
                "nmcli connection add type bridge con-name {name} ifname {bridge} stp no \
                 bridge.mac-address {mac} connection.autoconnect-slaves yes {own}"
            ),
            format!(
                "nmcli connection add type ethernet con-name {port} ifname {nic} master {bridge} \
                 slave-type bridge connection.autoconnect-priority 999{}",
                mtu.unwrap_or_default()
            ),
            format!("nmcli connection up {name}"),
        ]
    }
}

pub fn format_unmanage_commands(nic: &IfName) -> Vec<String> {
    let lines = [
        "[keyfile]",
        &format!("unmanaged-devices+=interface-name:{nic}"),
    ];
    vec![
        format_write_file_command(
            &format!("/etc/NetworkManager/conf.d/netpipe-{nic}.conf"),
            lines,
        ),
        "nmcli general reload conf".into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::format_commands_for_fixture_br0;
    use super::{IniFile, NmProfile};

    fn parse_profile(text: &str) -> NmProfile {
        NmProfile {
            settings: IniFile::parse(text),
            ..NmProfile::default()
        }
    }

    #[test]
    fn a_port_gets_no_addresses() {
        assert!(parse_profile("[ipv4]\nmethod=auto").configures_addresses());
        assert!(!parse_profile("[connection]\ncontroller=br0").configures_addresses());
        assert!(
            !parse_profile("[ipv4]\nmethod=disabled\n[ipv6]\nmethod=ignore").configures_addresses()
        );
    }

    #[test]
    fn the_bridge_gets_the_settings_of_the_profile() {
        let text = "[ipv4]\naddress1=10.0.0.2/24,10.0.0.1\ndns=1.1.1.1;9.9.9.9;\n\
                    route1=10.1.0.0/16,10.0.0.9,5\nroute1_options=table=7\n";
        let lines = format_commands_for_fixture_br0(|wanted| {
            parse_profile(text).format_bridge_commands(wanted)
        });
        let own = "+ipv4.addresses 10.0.0.2/24 ipv4.gateway 10.0.0.1 ipv4.dns 1.1.1.1,9.9.9.9 \
                   +ipv4.routes '10.1.0.0/16 10.0.0.9 5 table=7'\n";
        assert!(lines.contains(own), "{lines}");
    }

    #[test]
    fn only_ethernet_without_a_login_is_plain() {
        assert!(parse_profile("[connection]\ntype=ethernet").is_plain_ethernet());
        assert!(
            !parse_profile("[connection]\ntype=ethernet\n[802-1x]\neap=tls;").is_plain_ethernet()
        );
        assert!(!parse_profile("[connection]\ntype=bond").is_plain_ethernet());
        assert!(!NmProfile::default().is_plain_ethernet());
    }
}
