//! Finds the network manager that configures a host link, and suggests commands that make it
//! coexist with netpipe.
//!
//! netpipe only reads a manager's files, and leaves changing them to the user. If netplan has
//! generated the files, the commands are for netplan. Wrong commands could lock the user out for
//! good, so for anything unusual, such as 802.1X, the advice points to the manual instead.

mod config_files;
mod ifupdown;
mod netplan;
mod networkd;
mod nm;

use std::path::Path;

use netpipe_spec::{IfName, Mac};
use netpipe_sys::link::Link;
pub use networkd::advice_for_catch_all_network_file;

/// The name pattern and link kind of the host-side ends of netpipe's veth pairs.
pub const VETH_LINK_PATTERN: (&str, &str) = ("np????????????", "veth");
/// The name pattern and link kind of the macvlan links (shims) that connect the host to its
/// containers.
pub const SHIM_LINK_PATTERN: (&str, &str) = ("nh????????????", "macvlan");

#[derive(Debug)]
pub struct NetworkManagerAdvice {
    pub problem: String,
    pub commands: Vec<String>,
}

impl NetworkManagerAdvice {
    /// Creates the advice. If there are no commands, appends `manual_instructions` to the problem's
    /// description.
    pub fn new(mut problem: String, commands: Vec<String>, manual_instructions: &str) -> Self {
        if commands.is_empty() {
            problem = format!(
                "{problem}; {manual_instructions} (\"Make the bridge permanent\" in docs/lan.md)"
            );
        }
        Self { problem, commands }
    }
}

impl std::fmt::Display for NetworkManagerAdvice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.problem)?;
        if !self.commands.is_empty() {
            write!(f, "\nhint: run these commands as root:\n  {}", self.commands.join("\n  "))?;
        }
        Ok(())
    }
}

/// How the host's network managers treat a link.
#[derive(Debug, Clone, Default)]
pub enum LinkManagementState {
    #[default]
    Unmanaged,
    /// A manager is running and may still configure the link.
    Undecided,
    /// A manager configures the link, but as a bridge port or without addresses.
    WithoutAddresses,
    WithAddresses(LinkManagerConfig),
}

/// A network manager, with its configuration of one link.
#[derive(Debug, Clone)]
pub enum LinkManagerConfig {
    Networkd(networkd::NetworkdConfig),
    NetworkManager(nm::NmProfile),
    Ifupdown(ifupdown::IfupdownLinkFiles),
}

/// A proposed bridge that a network manager would create, with the addresses of the bridge's NIC.
#[derive(Debug)]
pub struct ProposedManagerBridgeConfig<'a> {
    pub bridge: &'a IfName,
    pub nic: &'a IfName,
    pub mac: Mac,
    /// Whether the NIC gets its IPv4 address or routes from DHCP.
    pub is_leased: bool,
}

/// Returns how ifupdown, NetworkManager and systemd-networkd treat a link. If they differ, returns
/// the state with the most control over the link, from `WithAddresses` down to `Unmanaged`.
pub fn detect_link_manager(link: &Link) -> LinkManagementState {
    // The managers run in PID 1's network namespace. In any other, a link of the same name or index
    // is not the one that they configure.
    if !config_files::is_in_init_netns() {
        return LinkManagementState::Unmanaged;
    }

    let rank = |state: &LinkManagementState| match state {
        LinkManagementState::Unmanaged => 0,
        LinkManagementState::Undecided => 1,
        LinkManagementState::WithoutAddresses => 2,
        LinkManagementState::WithAddresses(_) => 3,
    };
    let detectors =
        [ifupdown::detect_management, nm::detect_management, networkd::detect_management];
    detectors.into_iter().map(|detect| detect(link)).max_by_key(rank).unwrap_or_default()
}

/// Returns whether a link is a wired Ethernet NIC, as opposed to a link that a manager has to
/// create. A veth counts as such a NIC.
fn is_ethernet(link: &Link) -> bool {
    let wireless_path = Path::new("/sys/class/net").join(&link.name).join("phy80211");
    matches!(link.kind.as_deref(), None | Some("veth"))
        && link.hardware == libc::ARPHRD_ETHER
        && !wireless_path.exists()
}

impl LinkManagementState {
    pub fn manager(&self) -> Option<&LinkManagerConfig> {
        match self {
            Self::WithAddresses(manager) => Some(manager),
            _ => None,
        }
    }
}

impl LinkManagerConfig {
    pub fn name(&self) -> &'static str {
        match self {
            _ if self.netplan_id().is_some() => "netplan",
            Self::Networkd(_) => "systemd-networkd",
            Self::NetworkManager(_) => "NetworkManager",
            Self::Ifupdown(_) => "ifupdown",
        }
    }

    /// Returns whether the manager is systemd-networkd and is still configuring the link. networkd
    /// never finishes if an address is removed meanwhile, and systemd-networkd-wait-online then
    /// delays the boot by two minutes.
    pub fn is_networkd_still_configuring_link(&self) -> bool {
        matches!(self, Self::Networkd(network) if network.is_busy)
    }

    /// Returns the link's ID in netplan, if netplan generated the manager's configuration.
    fn netplan_id(&self) -> Option<&str> {
        match self {
            Self::Networkd(network) => netplan::id_from_generated_file(&network.path),
            Self::NetworkManager(profile) => netplan::id_from_generated_file(&profile.path),
            Self::Ifupdown(_) => None,
        }
    }

    /// Returns whether the suggested commands would preserve all settings that the link needs.
    /// Wrong commands take a host off the LAN permanently, so none are suggested when in doubt.
    fn can_safely_suggest_reconfiguration(&self, link: &Link) -> bool {
        let netplan_id = self.netplan_id();
        match self {
            Self::Networkd(_) => {
                netplan_id.is_none_or(|id| is_ethernet(link) && !netplan::uses_802_1x(id))
            }
            Self::NetworkManager(profile) => {
                is_ethernet(link) && profile.is_ethernet_without_802_1x()
            }
            Self::Ifupdown(stanza) => is_ethernet(link) && stanza.has_only_addressing,
        }
    }

    /// Returns shell commands that make the manager create the bridge and configure it instead of
    /// the NIC. Empty if no safe commands are known.
    pub fn format_bridge_commands(
        &self,
        link: &Link,
        bridge_config: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        if !self.can_safely_suggest_reconfiguration(link) {
            return Vec::new();
        }

        if let Some(netplan_id) = self.netplan_id() {
            return netplan::format_bridge_setup_commands(netplan_id, bridge_config);
        }
        match self {
            Self::Networkd(network) => network.format_bridge_commands(bridge_config),
            Self::NetworkManager(profile) => profile.format_bridge_commands(bridge_config),
            Self::Ifupdown(stanza) => stanza.format_bridge_commands(bridge_config),
        }
    }

    /// Returns shell commands that stop the manager from configuring the link. Empty if no safe
    /// commands are known.
    pub fn format_unmanage_commands(&self, link: &Link, nic: &IfName) -> Vec<String> {
        if !self.can_safely_suggest_reconfiguration(link) {
            return Vec::new();
        }

        if let Some(netplan_id) = self.netplan_id() {
            return netplan::format_drop_ips_and_apply_commands(netplan_id);
        }
        match self {
            Self::Networkd(network) => {
                networkd::format_unmanage_commands(&network.path, [nic.as_str()])
            }
            Self::NetworkManager(_) => nm::format_unmanage_commands(nic),
            Self::Ifupdown(stanza) => stanza.format_unmanage_commands(nic),
        }
    }
}

#[cfg(test)]
fn format_commands_for_fixture_br0(
    format_commands: impl FnOnce(&ProposedManagerBridgeConfig<'_>) -> Vec<String>,
) -> String {
    let commands = format_commands(&ProposedManagerBridgeConfig {
        bridge: &"br0".parse().unwrap(),
        nic: &"eth0".parse().unwrap(),
        mac: "02:00:00:00:00:10".parse().unwrap(),
        is_leased: false,
    });
    commands.join("\n")
}
