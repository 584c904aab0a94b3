//! Steps that change Open vSwitch, each with its inverse for a rollback and its equivalent
//! `ovs-vsctl` command for `--dry-run`.
//!
//! netpipe talks to the Open vSwitch database directly, and `db` is that database's address. It
//! labels the bridges and ports that it creates with an *owner mark* in their `external_ids`. A
//! step that deletes one carries the expected `mark`, so that it does not remove someone else's
//! bridge or port of the same name.

use netpipe_spec::{IfName, OvsdbRemote};
use netpipe_sys::ovsdb::{
    OWNER_MARK_EXTERNAL_ID, OvsBridgeConfig, OvsBridgeSetting, OvsPortConfig,
    vsctl_vlan_column_values,
};

/// The default address of the Open vSwitch database. Commands for this address need no `--db`
/// option.
pub const DEFAULT_OVSDB_SOCKET: &str = "unix:/var/run/openvswitch/db.sock";

/// One change to Open vSwitch. Each variant except `DisableChecksumOffload` is one database
/// transaction, and ends when the switch has applied it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OvsStep {
    AddBridge {
        db: OvsdbRemote,
        bridge: OvsBridgeConfig,
    },
    DelBridge {
        db: OvsdbRemote,
        name: IfName,
        mark: String,
        /// Whether to keep the bridge if it has ports or the host has addresses on it.
        only_unused: bool,
    },
    MarkBridge {
        db: OvsdbRemote,
        name: IfName,
        /// The new owner mark. Empty to remove the mark.
        mark: String,
        before: String,
    },
    SetBridge {
        db: OvsdbRemote,
        name: IfName,
        setting: OvsBridgeSetting,
        before: OvsBridgeSetting,
    },
    AddPort {
        db: OvsdbRemote,
        port: OvsPortConfig,
    },
    SetPort {
        db: OvsdbRemote,
        port: Box<OvsPortConfig>,
        before: Box<OvsPortConfig>,
    },
    DelPort {
        db: OvsdbRemote,
        name: IfName,
        mark: String,
    },
    /// Disables checksum offload on this link of the target. A userspace datapath reads frames as
    /// they are, so a checksum left for hardware would never be filled in.
    DisableChecksumOffload { dev: IfName },
}

impl OvsStep {
    /// Returns the step that undoes this one, or `None` if the step has no undo. A deleted bridge
    /// or port is not recreated.
    pub fn inverse(&self) -> Option<Self> {
        match self.clone() {
            Self::AddBridge { db, bridge } => Some(Self::DelBridge {
                db,
                name: bridge.name,
                mark: bridge.mark,
                only_unused: true,
            }),
            Self::MarkBridge {
                db,
                name,
                mark,
                before,
            } => Some(Self::MarkBridge {
                db,
                name,
                mark: before,
                before: mark,
            }),
            Self::SetBridge {
                db,
                name,
                setting,
                before,
            } => Some(Self::SetBridge {
                db,
                name,
                setting: before,
                before: setting,
            }),
            Self::AddPort { db, port } => Some(Self::DelPort {
                db,
                name: port.name,
                mark: port.mark,
            }),
            Self::SetPort { db, port, before } => Some(Self::SetPort {
                db,
                port: before,
                before: port,
            }),
            Self::DelBridge { .. } | Self::DelPort { .. } | Self::DisableChecksumOffload { .. } => {
                None
            }
        }
    }

    /// Returns the equivalent `ovs-vsctl` or `ethtool` command.
    pub fn to_shell_command(&self, enter: &str) -> String {
        match self {
            Self::AddBridge { db, bridge } => format_add_bridge_command(db, bridge),
            Self::DelBridge { db, name, .. } => {
                format!("{} del-br {name}", format_vsctl_prefix(db))
            }
            Self::MarkBridge { db, name, mark, .. } if mark.is_empty() => {
                format!(
                    "{} remove Bridge {name} external_ids {OWNER_MARK_EXTERNAL_ID}",
                    format_vsctl_prefix(db)
                )
            }
            Self::MarkBridge { db, name, mark, .. } => {
                format!(
                    "{} set Bridge {name} {}",
                    format_vsctl_prefix(db),
                    format_owner_mark_arg(mark)
                )
            }
            Self::SetBridge {
                db, name, setting, ..
            } => {
                format!(
                    "{} {}",
                    format_vsctl_prefix(db),
                    format_bridge_setting_args(name, setting)
                )
            }
            Self::AddPort { db, port } => {
                format_vsctl_port_command(db, &format!("add-port {}", port.bridge), port)
            }
            Self::SetPort { db, port, .. } => {
                let clear = format!("clear Port {} tag trunks vlan_mode", port.name);
                format_vsctl_port_command(
                    db,
                    &format!(
                        "{clear} -- set Port {} protected=false -- set Port",
                        port.name
                    ),
                    port,
                )
            }
            Self::DelPort { db, name, .. } => {
                format!("{} del-port {name}", format_vsctl_prefix(db))
            }
            Self::DisableChecksumOffload { dev } => format!("{enter} ethtool -K {dev} tx off"),
        }
    }
}

fn format_add_bridge_command(db: &OvsdbRemote, bridge: &OvsBridgeConfig) -> String {
    let name = &bridge.name;
    let datapath = bridge
        .datapath_type
        .as_ref()
        .map(|kind| format!(" datapath_type={kind}"));
    let mtu = bridge
        .mtu
        .map(|mtu| format!(" -- set Interface {name} mtu_request={mtu}"));
    let stp = if bridge.stp { " stp_enable=true" } else { "" };

    format!(
        "{} add-br {name} -- set Bridge {name}{}{stp} other_config:hwaddr='\"{}\"' {}{}",
        format_vsctl_prefix(db),
        datapath.unwrap_or_default(),
        bridge.mac,
        format_owner_mark_arg(&bridge.mark),
        mtu.unwrap_or_default()
    )
}

/// Formats the `ovs-vsctl` arguments that apply one setting to the bridge `name`.
fn format_bridge_setting_args(name: &IfName, setting: &OvsBridgeSetting) -> String {
    match setting {
        OvsBridgeSetting::Stp(on) => format!("set Bridge {name} stp_enable={on}"),
        OvsBridgeSetting::Mac(mac) => format!("set Bridge {name} other_config:hwaddr='\"{mac}\"'"),
        OvsBridgeSetting::Mtu(Some(mtu)) => format!("set Interface {name} mtu_request={mtu}"),
        OvsBridgeSetting::Mtu(None) => format!("clear Interface {name} mtu_request"),
    }
}

fn format_vsctl_port_command(db: &OvsdbRemote, verb: &str, port: &OvsPortConfig) -> String {
    let OvsPortConfig {
        name,
        kind,
        options,
        vlan,
        mark,
        ..
    } = port;

    let mut columns = vsctl_vlan_column_values(vlan);
    if port.protected {
        columns.push(("protected", "true".into()));
    }
    let columns: String = columns
        .iter()
        .map(|(column, value)| format!(" {column}={value}"))
        .collect();

    let kind = kind.as_ref().map(|kind| format!(" type={kind}"));
    let options: String = options
        .iter()
        .map(|(key, value)| format!(" options:{key}={value}"))
        .collect();
    let mark = format_owner_mark_arg(mark);
    format!(
        "{} {verb} {name}{columns} {mark} -- set Interface {name}{}{options} {mark}",
        format_vsctl_prefix(db),
        kind.unwrap_or_default(),
    )
}

fn format_vsctl_prefix(db: &OvsdbRemote) -> String {
    match db.to_string() {
        address if address == DEFAULT_OVSDB_SOCKET => "ovs-vsctl".into(),
        other => format!("ovs-vsctl --db={other}"),
    }
}

fn format_owner_mark_arg(mark: &str) -> String {
    format!("external_ids:{OWNER_MARK_EXTERNAL_ID}='\"{mark}\"'")
}

#[cfg(test)]
mod tests {
    use super::OvsStep;
    use netpipe_sys::ovsdb::{OvsPortConfig, OvsPortVlans};

    fn sample_add_port_step(vlan: Option<&str>) -> OvsStep {
        OvsStep::AddPort {
            db: super::DEFAULT_OVSDB_SOCKET.parse().unwrap(),
            port: OvsPortConfig {
                bridge: "ovs0".parse().unwrap(),
                name: "p0".parse().unwrap(),
                kind: None,
                options: [].into(),
                vlan: OvsPortVlans::for_container(vlan.map(|text| text.parse().unwrap())),
                protected: false,
                mark: "netpipe:x".into(),
            },
        }
    }

    #[test]
    fn a_port_is_the_command_it_equals() {
        let mark = "external_ids:netpipe-mark='\"netpipe:x\"'";
        for (vlan, columns) in [
            (None, " trunks=0"),
            (Some("10"), " tag=10"),
            (Some("trunk:10,20-21"), " vlan_mode=trunk trunks=10,20,21"),
            (
                Some("trunk:10,native=5"),
                " vlan_mode=native-untagged tag=5 trunks=10",
            ),
        ] {
            assert_eq!(
                sample_add_port_step(vlan).to_shell_command(""),
                format!("ovs-vsctl add-port ovs0 p0{columns} {mark} -- set Interface p0 {mark}")
            );
        }
    }

    #[test]
    fn a_port_is_taken_back_by_its_mark() {
        let undo = sample_add_port_step(None).inverse();
        assert!(matches!(undo, Some(OvsStep::DelPort { mark, .. }) if mark == "netpipe:x"));
    }
}
