//! Changes of a switch. Each is one transaction, and then a wait for the switch to do it:
//! the database takes a port whose link is not there, and only the switch finds that out.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::client::{OvsdbClient, OvsdbTransactionError, VSWITCHD_APPLY_TIMEOUT};
use super::read::{self, OWNER_MARK_EXTERNAL_ID};
use super::{value, vlan};
use crate::signal::Interrupt;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_spec::{IfName, Mac, PortVlanMode, escape_and_truncate};

const DELETE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridgeConfig {
    pub name: IfName,
    /// Where frames are switched: `netdev` for the daemon; the kernel if none.
    pub datapath_type: Option<String>,
    /// Its pinned MAC; without one it would follow its ports.
    pub mac: Mac,
    /// The MTU of the host's own port, if not chosen by the switch.
    pub mtu: Option<u32>,
    pub stp: bool,
    pub mark: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsPortConfig {
    pub bridge: IfName,
    pub name: IfName,
    /// `vxlan`, `gre`…; none for a link of the host.
    pub kind: Option<String>,
    /// The options of its kind, such as `remote_ip`.
    pub options: BTreeMap<String, String>,
    /// Its VLANs; none for a port that carries all, tagged as they are.
    pub vlan: Option<PortVlanMode>,
    /// Written only where it is used, because the column is new in Open vSwitch 2.7.
    pub protected: bool,
    pub mark: String,
}

/// A setting that a bridge can change while it is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OvsBridgeSetting {
    Stp(bool),
    Mac(Mac),
    /// Without a value, the MTU follows the ports.
    Mtu(Option<u32>),
}

impl OvsBridgeConfig {
    /// The first fails if there is one already.
    fn build_create_ops(&self) -> [Value; 5] {
        let name = self.name.as_str();
        let mut interface = json!({ "name": name, "type": "internal" });
        if let Some(mtu) = self.mtu {
            interface["mtu_request"] = json!(mtu);
        }
        let port = json!({ "name": name, "interfaces": value::encode_named_uuid("interface") });
        let hwaddr = BTreeMap::from([("hwaddr".to_owned(), self.mac.to_string())]);
        let row = json!({
            "name": name,
            "datapath_type": self.datapath_type.as_deref().unwrap_or_default(),
            "external_ids": owner_mark_external_ids(&self.mark),
            "stp_enable": self.stp,
            "other_config": value::encode_map(&hwaddr),
            "ports": value::encode_named_uuid("port"),
        });
        let bridges = value::encode_set([value::encode_named_uuid("bridge")]);
        [
            build_assert_absent_op("Bridge", name),
            build_insert_op("Interface", "interface", &interface),
            build_insert_op("Port", "port", &port),
            build_insert_op("Bridge", "bridge", &row),
            build_mutate_op(
                "Open_vSwitch",
                &json!([]),
                &json!([["bridges", "insert", bridges]]),
            ),
        ]
    }
}

impl OvsPortConfig {
    /// The first fails if the bridge is gone, and the second if the port is there.
    fn build_create_ops(&self) -> [Value; 5] {
        let name = self.name.as_str();
        let bridge = self.bridge.as_str();
        let interface = json!({
            "name": name,
            "type": self.kind.as_deref().unwrap_or_default(),
            "options": value::encode_map(&self.options),
            "external_ids": owner_mark_external_ids(&self.mark),
        });
        let mut row = json!({
            "name": name,
            "interfaces": value::encode_named_uuid("interface"),
            "external_ids": owner_mark_external_ids(&self.mark),
        });
        if self.protected {
            row["protected"] = json!(true);
        }
        vlan::fill_port_row_vlan_columns(self.vlan.as_ref(), &mut row);
        let by_name = json!([["name", "==", bridge]]);
        let insert = json!([[
            "ports",
            "insert",
            value::encode_set([value::encode_named_uuid("port")])
        ]]);
        [
            // A mutation of no row is no error, and then the port would not be kept.
            build_assert_rows_op("Bridge", &by_name, "name", &json!([{ "name": bridge }])),
            build_assert_absent_op("Port", name),
            build_insert_op("Interface", "interface", &interface),
            build_insert_op("Port", "port", &row),
            build_mutate_op("Bridge", &by_name, &insert),
        ]
    }
}

/// Makes a bridge, and waits until the switch has made its interface on the host.
pub fn add_bridge(client: &mut OvsdbClient, bridge: &OvsBridgeConfig) -> Result<()> {
    let name = bridge.name.as_str();
    let cannot = format!("cannot create the Open vSwitch bridge `{name}`");
    let config =
        commit_and_bump_next_cfg(client, &bridge.build_create_ops())?.map_err(|refusal| {
            match refusal.operation {
                0 => Error::conflict(format!("there is an Open vSwitch bridge `{name}` already")),
                _ => duplicate_name_or_failure_error(&cannot, refusal),
            }
        })?;
    let hint = "see the log of ovs-vswitchd; if its datapath is missing: modprobe openvswitch, \
                or let the daemon switch: --datapath netdev";
    wait_applied_and_check_interface(client, config, name, &cannot, hint).map_err(|error| {
        let deleted = delete_bridge_if_owned(client, &bridge.name, &bridge.mark, true);
        with_failed_undo_hint(error, deleted)
    })
}

/// Makes a port, and waits until the switch has taken it up.
pub fn add_port(client: &mut OvsdbClient, port: &OvsPortConfig) -> Result<()> {
    let name = port.name.as_str();
    let bridge = port.bridge.as_str();
    let cannot = format!("cannot make `{name}` a port of `{bridge}`");
    let config = commit_and_bump_next_cfg(client, &port.build_create_ops())?.map_err(
        |refusal| match refusal.operation {
            0 => Error::failed(format!("{cannot}: the bridge no longer exists"))
                .with_hint("something else deleted it while netpipe worked: repeat the command"),
            1 => port_exists_error(client, name),
            _ => duplicate_name_or_failure_error(&cannot, refusal),
        },
    )?;
    let hint = "see the log of ovs-vswitchd";
    wait_applied_and_check_interface(client, config, name, &cannot, hint).map_err(|error| {
        with_failed_undo_hint(error, delete_port_if_owned(client, &port.name, &port.mark))
    })
}

/// Changes a setting of a bridge, and waits until the switch has applied it.
pub fn apply_bridge_setting(
    client: &mut OvsdbClient,
    name: &IfName,
    setting: OvsBridgeSetting,
    before: OvsBridgeSetting,
) -> Result<()> {
    let by_name = json!([["name", "==", name.as_str()]]);
    let update = |table: &str, row: Value| json!({ "op": "update", "table": table, "where": by_name, "row": row });
    let operation = |setting| match setting {
        OvsBridgeSetting::Stp(on) => update("Bridge", json!({ "stp_enable": on })),
        OvsBridgeSetting::Mtu(mtu) => {
            let mtu = value::encode_set(mtu.map(Value::from));
            update("Interface", json!({ "mtu_request": mtu }))
        }
        OvsBridgeSetting::Mac(mac) => {
            let hwaddr = BTreeMap::from([("hwaddr".to_owned(), mac.to_string())]);
            let mutations = json!([
                [
                    "other_config",
                    "delete",
                    value::encode_set([json!("hwaddr")])
                ],
                ["other_config", "insert", value::encode_map(&hwaddr)],
            ]);
            build_mutate_op("Bridge", &by_name, &mutations)
        }
    };

    let cannot = format!("cannot change the Open vSwitch bridge `{name}`");
    let config = commit_and_bump_next_cfg(client, &[operation(setting)])?
        .map_err(|why| duplicate_name_or_failure_error(&cannot, why))?;
    wait_applied_and_check_interface(
        client,
        config,
        name.as_str(),
        &cannot,
        "see the log of ovs-vswitchd",
    )
    .map_err(|error| with_failed_undo_hint(error, commit_undo(client, &[operation(before)])))
}

/// Changes a port in place, so that it keeps the settings that netpipe does not know.
pub fn update_port(
    client: &mut OvsdbClient,
    port: &OvsPortConfig,
    before: &OvsPortConfig,
) -> Result<()> {
    let name = port.name.as_str();
    let updates = |to: &OvsPortConfig| {
        let mut row = json!({});
        if port.protected || before.protected {
            row["protected"] = json!(to.protected);
        }
        if port.vlan != before.vlan {
            for column in ["tag", "trunks", "vlan_mode"] {
                row[column] = value::encode_set([]);
            }
            vlan::fill_port_row_vlan_columns(to.vlan.as_ref(), &mut row);
        }
        let interface = json!({ "type": to.kind, "options": value::encode_map(&to.options) });
        [("Port", row), ("Interface", interface)].map(|(table, row)| {
            json!({ "op": "update", "table": table, "where": [["name", "==", name]], "row": row })
        })
    };
    let cannot = format!("cannot change the port `{name}`");
    let config = commit_and_bump_next_cfg(client, &updates(port))?
        .map_err(|why| duplicate_name_or_failure_error(&cannot, why))?;
    wait_applied_and_check_interface(client, config, name, &cannot, "see the log of ovs-vswitchd")
        .map_err(|error| with_failed_undo_hint(error, commit_undo(client, &updates(before))))
}

/// Deletes a port that has this mark; whether it was there. Another port of that name is
/// somebody else's, and stays. No signal ends the wait.
pub fn delete_port_if_owned(client: &mut OvsdbClient, name: &IfName, mark: &str) -> Result<bool> {
    client.set_interrupt(&Interrupt::default());
    let Some((_, port)) = read::find_port_and_bridge(client, name.as_str())? else {
        return Ok(false);
    };
    if !port.matches_owner_mark(mark) {
        tracing::info!(%name, "another port has the name, so it stays");
        return Ok(false);
    }
    let reference = value::encode_uuid(&port.uuid);
    let condition = json!([["ports", "includes", reference]]);
    let delete = json!([["ports", "delete", value::encode_set([reference])]]);
    commit_deletion_and_wait(
        client,
        &[build_mutate_op("Bridge", &condition, &delete)],
        name,
    )
}

/// Deletes a bridge that has this mark, or with `only_unused` only if it has no port but
/// the host's own; whether it did. No signal ends the wait.
pub fn delete_bridge_if_owned(
    client: &mut OvsdbClient,
    name: &IfName,
    mark: &str,
    only_unused: bool,
) -> Result<bool> {
    client.set_interrupt(&Interrupt::default());
    let Some((bridge, ports)) = read::find_bridge_with_port_uuids(client, name.as_str())? else {
        return Ok(false);
    };
    if bridge.owner_mark() != Some(mark) || only_unused && ports.len() > 1 {
        tracing::info!(%name, "the bridge is in use or not netpipe's, so it stays");
        return Ok(false);
    }
    let reference = value::encode_uuid(&bridge.uuid);
    let by_uuid = json!([["_uuid", "==", reference]]);
    let ports = value::encode_set(ports.iter().map(|uuid| value::encode_uuid(uuid)));
    let delete = json!([["bridges", "delete", value::encode_set([reference])]]);
    let operations = [
        // Nobody gave it another port meanwhile.
        build_assert_rows_op("Bridge", &by_uuid, "ports", &json!([{ "ports": ports }])),
        build_mutate_op("Open_vSwitch", &json!([]), &delete),
    ];
    commit_deletion_and_wait(client, &operations, name)
}

/// Sets the owner's mark of a bridge; an empty text removes it.
pub fn set_bridge_owner_mark(client: &mut OvsdbClient, name: &IfName, mark: &str) -> Result<()> {
    let by_name = json!([["name", "==", name.as_str()]]);
    let mut mutations = vec![json!([
        "external_ids",
        "delete",
        value::encode_set([json!(OWNER_MARK_EXTERNAL_ID)])
    ])];
    if !mark.is_empty() {
        mutations.push(json!([
            "external_ids",
            "insert",
            owner_mark_external_ids(mark)
        ]));
    }
    let operations = [
        build_assert_rows_op("Bridge", &by_name, "name", &json!([{ "name": name }])),
        build_mutate_op("Bridge", &by_name, &json!(mutations)),
    ];
    let done = client.transact(&operations)?;
    done.map(drop)
        .or_fail_with(|| format!("cannot mark the Open vSwitch bridge `{name}`"))
}

/// Commits operations as the switch's next configuration; gives its number.
fn commit_and_bump_next_cfg(
    client: &mut OvsdbClient,
    operations: &[Value],
) -> Result<Result<i64, OvsdbTransactionError>> {
    client.ensure_cur_cfg_monitor()?;
    let mut all = operations.to_vec();
    all.push(build_mutate_op(
        "Open_vSwitch",
        &json!([]),
        &json!([["next_cfg", "+=", 1]]),
    ));
    all.push(json!({
        "op": "select", "table": "Open_vSwitch", "where": [], "columns": ["next_cfg"]
    }));
    let results = match client.transact(&all)? {
        Ok(results) => results,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let number = results
        .last()
        .and_then(|last| last.pointer("/rows/0/next_cfg")?.as_i64());
    number.map(Ok).ok_or_else(|| {
        Error::failed(format!(
            "the database at `{}` has no row Open_vSwitch",
            client.remote()
        ))
        .with_hint("initialize it: ovs-vsctl --no-wait init")
    })
}

/// Commits the undo of a change. A refusal is a failure too, although it comes as a result (RFC 7047, 4.1.3).
fn commit_undo(client: &mut OvsdbClient, operations: &[Value]) -> Result<bool> {
    commit_and_bump_next_cfg(client, operations)?
        .map(|_| true)
        .or_fail_with(|| "cannot undo the change".into())
}

/// Commits a deletion. A deletion in the database is final, so a switch that does not follow causes
/// only a warning.
fn commit_deletion_and_wait(
    client: &mut OvsdbClient,
    operations: &[Value],
    name: &IfName,
) -> Result<bool> {
    let config = commit_and_bump_next_cfg(client, operations)?.map_err(|refusal| {
        Error::failed(format!("cannot delete `{name}` from Open vSwitch"))
            .with_cause(refusal)
            .with_hint("something else changed it meanwhile: repeat the command")
    })?;
    if !client.wait_for_config_applied(config, DELETE_TIMEOUT)? {
        tracing::info!(%name, "gone from the database, but ovs-vswitchd does not follow");
    }
    Ok(true)
}

/// Waits until the switch has done a configuration, and reads back what it says of an
/// interface. If the switch cannot use the interface, the error has `cannot`, the reason and `hint`.
fn wait_applied_and_check_interface(
    client: &mut OvsdbClient,
    config: i64,
    name: &str,
    cannot: &str,
    hint: &str,
) -> Result<()> {
    if !client.wait_for_config_applied(config, VSWITCHD_APPLY_TIMEOUT)? {
        return Err(Error::unreachable(format!(
            "ovs-vswitchd has not taken up `{name}` within {} s",
            VSWITCHD_APPLY_TIMEOUT.as_secs()
        ))
        .with_hint("see if ovs-vswitchd runs, and its log"));
    }
    let why = match read::find_interface(client, name)?.map(|found| (found.error, found.ofport)) {
        Some((Some(text), _)) => escape_and_truncate(&text),
        Some((None, Some(0..))) => return Ok(()),
        Some(_) => "ovs-vswitchd cannot use it".into(),
        None => "something else deleted it meanwhile".into(),
    };
    Err(Error::failed(format!("{cannot}: {why}")).with_hint(hint))
}

/// The error of a change that was then undone, with a hint if the deletion failed too.
fn with_failed_undo_hint(error: Error, deleted: Result<bool>) -> Error {
    match deleted {
        Ok(_) => error,
        Err(why) => error.with_hint(format!("it is still in the database: {why}")),
    }
}

fn port_exists_error(client: &mut OvsdbClient, name: &str) -> Error {
    let bridge = match read::find_port_and_bridge(client, name) {
        Ok(Some((bridge, _))) => format!(
            " of the Open vSwitch bridge `{}`",
            escape_and_truncate(&bridge)
        ),
        _ => " of Open vSwitch".into(),
    };
    Error::conflict(format!("`{name}` is a port{bridge} already"))
        .with_hint(format!("take it out first: ovs-vsctl del-port {name}"))
}

fn duplicate_name_or_failure_error(cannot: &str, refusal: OvsdbTransactionError) -> Error {
    // Two rows of a table cannot have one name.
    match refusal.name.as_str() {
        "constraint violation" => Error::conflict(cannot.to_owned())
            .with_cause(refusal)
            .with_hint("`ovs-vsctl show` lists the object with that name"),
        _ => Error::failed(cannot.to_owned()).with_cause(refusal),
    }
}

fn owner_mark_external_ids(mark: &str) -> Value {
    value::encode_map(&BTreeMap::from([(
        OWNER_MARK_EXTERNAL_ID.to_owned(),
        mark.to_owned(),
    )]))
}

/// Fails the transaction at once unless the rows of that condition are these.
fn build_assert_rows_op(table: &str, condition: &Value, column: &str, rows: &Value) -> Value {
    json!({
        "op": "wait", "table": table, "where": condition, "columns": [column],
        "until": "==", "rows": rows, "timeout": 0,
    })
}

/// Fails the transaction at once if there is a row of that name.
fn build_assert_absent_op(table: &str, name: &str) -> Value {
    build_assert_rows_op(table, &json!([["name", "==", name]]), "name", &json!([]))
}

fn build_insert_op(table: &str, name: &str, row: &Value) -> Value {
    json!({ "op": "insert", "table": table, "uuid-name": name, "row": row })
}

fn build_mutate_op(table: &str, condition: &Value, mutations: &Value) -> Value {
    json!({ "op": "mutate", "table": table, "where": condition, "mutations": mutations })
}
