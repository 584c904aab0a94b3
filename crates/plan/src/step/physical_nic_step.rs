//! Steps that lend a host NIC to a target, and bring it back.
//!
//! Moving a NIC strips it of its addresses and routes, so each step carries its original state. If
//! the container exits first, the kernel moves the NIC back, and netpipe finds it by its owner
//! mark.

use crate::step::host_ip_config_step::format_neighbour_addition;
use crate::step::shell_command::{format_command_in_target_netns, join_lines};
use netpipe_base::{NsenterPrefix, ShellCommand, command, split_words};
use netpipe_registry::link_ends::OriginalNicState;
use netpipe_spec::IfName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NicMovedIntoTarget {
    /// The NIC's name on the host.
    pub name: IfName,
    /// The NIC's name in the target.
    pub ifname: IfName,
    pub mark: String,
    pub original_state: OriginalNicState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PhysicalNicStep {
    /// Moves the NIC into the target and renames it, leaving it down, in one message. A wireless
    /// NIC moves with its radio, and is renamed by a second message.
    MoveIn(NicMovedIntoTarget),
    /// Moves the NIC back from the target, or finds it wherever the kernel has put it on the host.
    /// Then restores its name, MTU, MAC, sysctls, addresses, up state and routes, skipping what is
    /// already correct. Takes several messages.
    ReturnToHost(NicMovedIntoTarget),
    /// Gives the returned NIC its original alias back, in place of the one that netpipe set.
    Unmark(NicMovedIntoTarget),
}

impl PhysicalNicStep {
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::MoveIn(nic) => Some(Self::ReturnToHost(nic.clone())),
            Self::ReturnToHost(_) | Self::Unmark(_) => None,
        }
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::MoveIn(nic) => {
                let NicMovedIntoTarget { name, ifname, .. } = nic;
                let netns = enter.netns_path();
                match nic.original_state.radio {
                    Some(radio) => join_lines([
                        command!(..build_iw_phy_command_prefix(radio), "set netns name", ..netns)
                            .to_string(),
                        format_command_in_target_netns(
                            enter,
                            &command!("ip link set", name, "name", ifname),
                        ),
                    ]),
                    None => command!("ip link set", name, "netns", ..netns, "name", ifname).into(),
                }
            }
            Self::ReturnToHost(nic) => nic.format_return_to_host_commands(enter).join("\n"),
            Self::Unmark(NicMovedIntoTarget { name, original_state, .. }) => {
                command!("ip link set", name, "alias").quoted(&original_state.alias).into()
            }
        }
    }
}

impl NicMovedIntoTarget {
    /// Returns the commands that restore the NIC on the host. No `enter` means that the NIC
    /// is already on the host, perhaps under another name.
    fn format_return_to_host_commands(&self, enter: &NsenterPrefix) -> Vec<String> {
        let Self { name, ifname, original_state, .. } = self;
        let mut lines = match original_state.radio {
            _ if enter.is_none() && ifname == name => Vec::new(),
            _ if enter.is_none() => {
                vec![command!("ip link set", ifname, "down name", name).to_string()]
            }
            Some(radio) => vec![
                format_command_in_target_netns(
                    enter,
                    &build_iw_phy_command_prefix(radio).literal("set netns 1"),
                ),
                command!("ip link set", ifname, "name", name).to_string(),
            ],
            None => vec![format_command_in_target_netns(
                enter,
                &command!("ip link set", ifname, "netns 1 name", name),
            )],
        };

        lines.push(
            command!("ip link set", name, "mtu", original_state.mtu, "address", original_state.mac)
                .to_string(),
        );
        let settings = original_state.settings.iter();
        lines.extend(settings.map(|setting| command!("sysctl -w").quoted(setting).to_string()));
        if original_state.up {
            lines.push(command!("ip link set", name, "up").to_string());
        }

        let addresses = original_state.addresses.iter();
        lines.extend(addresses.map(|address| {
            command!("ip address add", ..split_words(address), "dev", name).to_string()
        }));
        let neighbours = original_state.neighbours.iter();
        lines.extend(neighbours.map(|neighbour| format_neighbour_addition(name, neighbour)));
        let routes = original_state.routes.iter();
        lines.extend(
            routes.map(|route| {
                command!("ip route add", ..split_words(route), "dev", name).to_string()
            }),
        );
        lines
    }
}

fn build_iw_phy_command_prefix(radio: u32) -> ShellCommand {
    command!("iw", format!("phy#{radio}"))
}
