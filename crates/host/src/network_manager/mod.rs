//! Finds the network manager that configures a link of the host, and words the commands that make it
//! work beside netpipe. netpipe only reads a manager's files.

mod config_files;
mod ifupdown;
mod netplan;
mod networkd;
mod nm;

use std::path::Path;

use netpipe_spec::{IfName, Mac};
use netpipe_sys::link::Link;
pub use networkd::advice_for_catch_all_network_file;

/// The names and kinds of the host's ends of veth pairs, and of its shims.
pub const VETH_LINK_PATTERN: (&str, &str) = ("np????????????", "veth");
pub const SHIM_LINK_PATTERN: (&str, &str) = ("nh????????????", "macvlan");

/// A problem with a network manager, and the shell commands that end it.
#[derive(Debug)]
pub struct NetworkManagerAdvice {
    pub problem: String,
    pub commands: Vec<String>,
}

impl NetworkManagerAdvice {
    /// Without commands, the problem ends with what to do `by_hand`.
    pub fn new(mut problem: String, commands: Vec<String>, by_hand: &str) -> Self {
        if commands.is_empty() {
            problem =
                format!("{problem}; {by_hand} (\"Make the bridge permanent\" in docs/lan.md)");
        }
        Self { problem, commands }
    }
}

impl std::fmt::Display for NetworkManagerAdvice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.problem)?;
        if !self.commands.is_empty() {
            write!(
                f,
                "\nhint: run these commands as root:\n  {}",
                self.commands.join("\n  ")
            )?;
        }
        Ok(())
    }
}

/// What the host's network managers do with a link.
#[derive(Debug, Clone, Default)]
pub enum LinkManagementState {
    #[default]
    Free,
    /// A manager runs that may yet configure it.
    Undecided,
    /// A manager configures it, but as a port or without addresses.
    Plain,
    Addressed(LinkManagerConfig),
}

/// A manager, with its configuration of one link.
#[derive(Debug, Clone)]
pub enum LinkManagerConfig {
    Networkd(networkd::NetworkdConfig),
    NetworkManager(nm::NmProfile),
    Ifupdown(ifupdown::IfupdownLinkFiles),
}

/// A bridge that is to get the addresses of its port from a manager.
#[derive(Debug)]
pub struct ProposedManagerBridgeConfig<'a> {
    pub bridge: &'a IfName,
    pub nic: &'a IfName,
    pub mac: Mac,
    pub is_leased: bool,
}

pub fn detect_link_manager(link: &Link) -> LinkManagementState {
    if !config_files::is_in_init_netns() {
        return LinkManagementState::Free;
    }
    let rank = |claim: &LinkManagementState| match claim {
        LinkManagementState::Free => 0,
        LinkManagementState::Undecided => 1,
        LinkManagementState::Plain => 2,
        LinkManagementState::Addressed(_) => 3,
    };
    let all = [
        ifupdown::detect_management,
        nm::detect_management,
        networkd::detect_management,
    ];
    let all = all.into_iter().map(|claim| claim(link));
    all.max_by_key(rank).unwrap_or_default()
}

/// Whether a link is wired Ethernet that no manager has to create. A veth stands in for such a card.
fn is_ethernet(link: &Link) -> bool {
    let radio = Path::new("/sys/class/net")
        .join(&link.name)
        .join("phy80211");
    matches!(link.kind.as_deref(), None | Some("veth"))
        && link.hardware == libc::ARPHRD_ETHER
        && !radio.exists()
}

impl LinkManagementState {
    pub fn manager(&self) -> Option<&LinkManagerConfig> {
        match self {
            Self::Addressed(manager) => Some(manager),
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

    /// Whether it has not finished with the link. networkd never finishes once an address is taken
    /// from it, and systemd-networkd-wait-online then holds the boot for two minutes.
    pub fn is_still_configuring(&self) -> bool {
        matches!(self, Self::Networkd(network) if network.is_busy)
    }

    fn netplan_id(&self) -> Option<&str> {
        match self {
            Self::Networkd(network) => netplan::id_from_generated_file(&network.path),
            Self::NetworkManager(profile) => netplan::id_from_generated_file(&profile.path),
            Self::Ifupdown(_) => None,
        }
    }

    /// Whether netpipe's commands keep all that the link needs. Wrong ones take a host off the LAN
    /// for good, so there are none in doubt.
    fn can_suggest_commands(&self, link: &Link) -> bool {
        let entry = self.netplan_id();
        match self {
            Self::Networkd(_) => {
                entry.is_none_or(|it| is_ethernet(link) && !netplan::uses_802_1x(it))
            }
            Self::NetworkManager(profile) => is_ethernet(link) && profile.is_plain_ethernet(),
            Self::Ifupdown(stanza) => is_ethernet(link) && stanza.is_plain,
        }
    }

    /// Shell commands after which the manager makes the bridge and configures it in the port's place.
    pub fn format_bridge_commands(
        &self,
        link: &Link,
        wanted: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        if !self.can_suggest_commands(link) {
            return Vec::new();
        }
        if let Some(entry) = self.netplan_id() {
            return netplan::format_bridge_setup_commands(entry, wanted);
        }
        match self {
            Self::Networkd(network) => network.format_bridge_commands(wanted),
            Self::NetworkManager(profile) => profile.format_bridge_commands(wanted),
            Self::Ifupdown(stanza) => stanza.format_bridge_commands(wanted),
        }
    }

    /// Shell commands after which the manager leaves the link alone.
    pub fn format_unmanage_commands(&self, link: &Link, nic: &IfName) -> Vec<String> {
        if !self.can_suggest_commands(link) {
            return Vec::new();
        }
        if let Some(entry) = self.netplan_id() {
            return netplan::format_drop_ips_and_apply_commands(entry);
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
    lines: impl FnOnce(&ProposedManagerBridgeConfig<'_>) -> Vec<String>,
) -> String {
    let all = lines(&ProposedManagerBridgeConfig {
        bridge: &"br0".parse().unwrap(),
        nic: &"eth0".parse().unwrap(),
        mac: "02:00:00:00:00:10".parse().unwrap(),
        is_leased: false,
    });
    all.join("\n")
}
