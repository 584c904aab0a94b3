//! Changes the configuration of Open vSwitch, as `ovs-vsctl add-br` or `add-port` would.
//!
//! A committed transaction proves little: the database accepts a port whose link does not exist,
//! and only ovs-vswitchd detects that.
//!
//! Each change is one transaction. Except for setting an owner mark, it also increments the counter
//! `next_cfg`, and netpipe waits until the daemon reports that number as applied. `add_bridge`
//! shows the pattern: commit, wait, check the interface's status, and undo on failure.
//!
//! The single row of `Open_vSwitch` refers to `Bridge` rows, those to `Port` rows, and those to
//! `Interface` rows. A row that nothing refers to is discarded, so a deletion just removes a
//! reference. A row without the expected owner mark in its `external_ids` is never deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::client::{
    OvsdbClient, OvsdbTransactionError, TransactionOutcome, VSWITCHD_APPLY_TIMEOUT,
};
use super::read::{self, OWNER_MARK_EXTERNAL_ID};
use super::{value, vlan};
use crate::signal::Interrupt;
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_spec::{IfName, Mac, escape_and_truncate};

/// How long to wait for ovs-vswitchd to apply a deletion.
const DELETE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridgeConfig {
    pub name: IfName,
    /// The datapath: `netdev` for user-space switching, or `None` for the kernel datapath.
    pub datapath_type: Option<String>,
    /// The bridge's fixed MAC. Without one, the MAC would change with the bridge's ports.
    pub mac: Mac,
    /// The MTU of the bridge's internal port on the host; `None` lets Open vSwitch choose.
    pub mtu: Option<u32>,
    pub stp: bool,
    pub mark: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsPortConfig {
    pub bridge: IfName,
    pub name: IfName,
    /// The interface type, such as `vxlan` or `gre`; `None` for an existing link on the host.
    pub kind: Option<String>,
    /// The options for the interface type, such as `remote_ip`.
    pub options: BTreeMap<String, String>,
    pub vlan: vlan::OvsPortVlans,
    /// Whether the port is isolated from other protected ports. The column is written only if
    /// needed, because Open vSwitch before 2.7 lacks it.
    pub protected: bool,
    pub mark: String,
}

/// A bridge setting that can be changed while the bridge is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OvsBridgeSetting {
    Stp(bool),
    Mac(Mac),
    /// The bridge's MTU. With `None`, the MTU is derived from the ports.
    Mtu(Option<u32>),
}

/// Creates a bridge, and waits until ovs-vswitchd has created the bridge's interface on the host.
/// Deletes the bridge again if that fails.
pub fn add_bridge(client: &mut OvsdbClient, bridge: &OvsBridgeConfig) -> Result<()> {
    let name = bridge.name.as_str();
    let error_context = format!("cannot create the Open vSwitch bridge `{name}`");
    let outcome = commit_and_bump_next_cfg(client, &bridge.build_create_ops())?;
    let cfg_number =
        outcome.committed_cfg_number_or_error(|rejection| match rejection.operation {
            OvsBridgeConfig::ASSERT_ABSENT_OP => {
                Error::conflict(format!("Open vSwitch bridge `{name}` already exists"))
            }
            _ => duplicate_name_or_failure_error(&error_context, rejection),
        })?;

    let hint = "see the log of ovs-vswitchd; if its datapath is missing: modprobe openvswitch, or \
                    switch in userspace: --datapath netdev";
    if let Err(error) =
        wait_applied_and_check_interface(client, cfg_number, name, &error_context, hint)
    {
        let deletion = OvsBridgeDeletion::OnlyIfUnused;
        let undo_result = delete_bridge_if_owned(client, &bridge.name, &bridge.mark, deletion);
        return Err(with_failed_undo_hint(error, undo_result));
    }
    Ok(())
}

/// Creates a port, and waits until ovs-vswitchd has added it to the switch. Deletes the port again
/// if that fails.
pub fn add_port(client: &mut OvsdbClient, port: &OvsPortConfig) -> Result<()> {
    let name = port.name.as_str();
    let bridge = port.bridge.as_str();
    let error_context = format!("cannot add `{name}` to `{bridge}`");
    let outcome = commit_and_bump_next_cfg(client, &port.build_create_ops())?;
    let cfg_number =
        outcome.committed_cfg_number_or_error(|rejection| match rejection.operation {
            OvsPortConfig::ASSERT_BRIDGE_EXISTS_OP => Error::failed(format!(
                "{error_context}: the bridge no longer exists"
            ))
            .with_hint("another program deleted it while netpipe was working: repeat the command"),
            OvsPortConfig::ASSERT_ABSENT_OP => port_exists_error(client, name),
            _ => duplicate_name_or_failure_error(&error_context, rejection),
        })?;

    let hint = "see the log of ovs-vswitchd";
    if let Err(error) =
        wait_applied_and_check_interface(client, cfg_number, name, &error_context, hint)
    {
        let undo_result = delete_port_if_owned(client, &port.name, &port.mark);
        return Err(with_failed_undo_hint(error, undo_result));
    }
    Ok(())
}

/// Changes a setting of a bridge, and waits until the switch has applied it. Restores `previous` if
/// that fails.
pub fn apply_bridge_setting(
    client: &mut OvsdbClient,
    name: &IfName,
    setting: OvsBridgeSetting,
    previous: OvsBridgeSetting,
) -> Result<()> {
    let error_context = format!("cannot change the Open vSwitch bridge `{name}`");
    let name = name.as_str();
    let update = [setting.build_bridge_setting_update_op(name)];
    let undo = [previous.build_bridge_setting_update_op(name)];
    commit_update_or_undo_if_not_applied(client, name, &update, &undo, &error_context)
}

/// Updates a port in place, which preserves the settings that netpipe does not manage. Restores
/// `previous` if the switch cannot apply the change.
pub fn update_port(
    client: &mut OvsdbClient,
    port: &OvsPortConfig,
    previous: &OvsPortConfig,
) -> Result<()> {
    let name = port.name.as_str();
    let error_context = format!("cannot change the port `{name}`");
    let update = port.build_update_ops(name, previous);
    let undo = previous.build_update_ops(name, port);
    commit_update_or_undo_if_not_applied(client, name, &update, &undo, &error_context)
}

/// Commits `update`, and waits until the switch has applied it and can use the interface `name`.
/// Commits `undo` if that wait fails.
fn commit_update_or_undo_if_not_applied(
    client: &mut OvsdbClient,
    name: &str,
    update: &[Value],
    undo: &[Value],
    error_context: &str,
) -> Result<()> {
    let cfg_number =
        commit_and_bump_next_cfg(client, update)?.committed_cfg_number_or_error(|rejection| {
            duplicate_name_or_failure_error(error_context, rejection)
        })?;

    let hint = "see the log of ovs-vswitchd";
    if let Err(error) =
        wait_applied_and_check_interface(client, cfg_number, name, error_context, hint)
    {
        return Err(with_failed_undo_hint(error, commit_undo(client, undo)));
    }
    Ok(())
}

/// Deletes the port if its `external_ids` have the owner `mark`, and returns whether it did. A port
/// of the same name without the mark is left alone. Signals do not interrupt the wait.
pub fn delete_port_if_owned(client: &mut OvsdbClient, name: &IfName, mark: &str) -> Result<bool> {
    // Ignore signals from here on, because this deletion may be undoing an interrupted change.
    client.set_interrupt(&Interrupt::default());
    let Some((_, port)) = read::find_port_and_bridge(client, name.as_str())? else {
        return Ok(false);
    };
    if !port.matches_owner_mark(mark) {
        tracing::info!(%name, "another port has the name, so it was not deleted");
        return Ok(false);
    }

    // Removing the bridge's reference is enough, because the database discards a port that nothing
    // refers to.
    let reference = value::encode_uuid(&port.uuid);
    let condition = json!([["ports", "includes", reference]]);
    let delete = json!([["ports", "delete", value::encode_set([reference])]]);
    let operations = [build_mutate_op("Bridge", &condition, &delete)];
    commit_deletion_and_wait(client, &operations, name)?;
    Ok(true)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OvsBridgeDeletion {
    /// Keep the bridge if it has any port besides its internal port.
    OnlyIfUnused,
    WithPorts,
}

/// Deletes the bridge if its `external_ids` have the owner `mark` and `deletion` allows it, and
/// returns whether it did. Signals do not interrupt the wait for ovs-vswitchd.
pub fn delete_bridge_if_owned(
    client: &mut OvsdbClient,
    name: &IfName,
    mark: &str,
    deletion: OvsBridgeDeletion,
) -> Result<bool> {
    client.set_interrupt(&Interrupt::default());
    let Some((bridge, port_uuids)) = read::find_bridge_with_port_uuids(client, name.as_str())?
    else {
        return Ok(false);
    };
    // Each bridge has an internal port with its own name, which does not count as a use.
    let has_ports_besides_internal = port_uuids.len() > 1;
    let is_kept_for_ports =
        deletion == OvsBridgeDeletion::OnlyIfUnused && has_ports_besides_internal;
    if bridge.owner_mark() != Some(mark) || is_kept_for_ports {
        tracing::info!(%name, "the bridge is in use or not managed by netpipe, so it was not deleted");
        return Ok(false);
    }

    let reference = value::encode_uuid(&bridge.uuid);
    let by_uuid = json!([["_uuid", "==", reference]]);
    let ports = value::encode_set(port_uuids.iter().map(|uuid| value::encode_uuid(uuid)));
    let delete = json!([["bridges", "delete", value::encode_set([reference])]]);
    let operations = [
        // Assert that no port has been added since the bridge was read.
        build_assert_rows_op("Bridge", &by_uuid, "ports", &json!([{ "ports": ports }])),
        build_mutate_op("Open_vSwitch", &condition_matching_all_rows(), &delete),
    ];
    commit_deletion_and_wait(client, &operations, name)?;
    Ok(true)
}

/// Sets a bridge's owner mark, or removes it if `mark` is empty.
pub fn set_bridge_owner_mark(client: &mut OvsdbClient, name: &IfName, mark: &str) -> Result<()> {
    let by_name = json!([["name", "==", name.as_str()]]);
    // OVSDB's `insert` does not overwrite a key of a map, so any old mark is deleted first.
    let mut mutations =
        vec![json!(["external_ids", "delete", value::encode_set([json!(OWNER_MARK_EXTERNAL_ID)])])];
    if !mark.is_empty() {
        mutations.push(json!(["external_ids", "insert", owner_mark_external_ids(mark)]));
    }

    let operations = [
        // Assert that the bridge exists, because a mutation that selects no row still succeeds.
        build_assert_rows_op("Bridge", &by_name, "name", &json!([{ "name": name }])),
        build_mutate_op("Bridge", &by_name, &json!(mutations)),
    ];
    match client.transact(&operations)? {
        TransactionOutcome::Committed(_) => Ok(()),
        TransactionOutcome::Rejected(transaction_error) => Err(transaction_error)
            .or_fail_with(|| format!("cannot mark the Open vSwitch bridge `{name}`")),
    }
}

enum CommitOutcome {
    Committed { cfg_number: i64 },
    Rejected(OvsdbTransactionError),
}

impl CommitOutcome {
    fn committed_cfg_number_or_error(
        self,
        to_error: impl FnOnce(OvsdbTransactionError) -> Error,
    ) -> Result<i64> {
        match self {
            Self::Committed { cfg_number } => Ok(cfg_number),
            Self::Rejected(transaction_error) => Err(to_error(transaction_error)),
        }
    }
}

/// Commits `operations` and increments `next_cfg`, the configuration number that ovs-vswitchd
/// reports back once it has applied the change.
fn commit_and_bump_next_cfg(
    client: &mut OvsdbClient,
    operations: &[Value],
) -> Result<CommitOutcome> {
    // Subscribe to `cur_cfg`, the number that ovs-vswitchd has applied, before committing anything.
    client.ensure_cur_cfg_monitor()?;
    let mut all_operations = operations.to_vec();
    all_operations.push(build_mutate_op(
        "Open_vSwitch",
        &condition_matching_all_rows(),
        &json!([["next_cfg", "+=", 1]]),
    ));
    all_operations.push(json!({
        "op": "select", "table": "Open_vSwitch", "where": [], "columns": ["next_cfg"]
    }));

    let results = match client.transact(&all_operations)? {
        TransactionOutcome::Committed(results) => results,
        TransactionOutcome::Rejected(transaction_error) => {
            return Ok(CommitOutcome::Rejected(transaction_error));
        }
    };

    // The last result belongs to the `select` above, and has the incremented number.
    let cfg_number = results.last().and_then(|last| last.pointer("/rows/0/next_cfg")?.as_i64());
    let Some(cfg_number) = cfg_number else {
        return Err(Error::failed(format!(
            "the database at `{}` has no row Open_vSwitch",
            client.remote()
        ))
        .with_hint("initialize it: ovs-vsctl --no-wait init"));
    };
    Ok(CommitOutcome::Committed { cfg_number })
}

/// Commits the rollback of a change. A transaction error counts as a failure, although OVSDB
/// reports it as a result (RFC 7047 section 4.1.3).
fn commit_undo(client: &mut OvsdbClient, operations: &[Value]) -> Result<()> {
    commit_and_bump_next_cfg(client, operations)?.committed_cfg_number_or_error(
        |transaction_error| Error::failed("cannot undo the change").with_cause(transaction_error),
    )?;
    Ok(())
}

/// Commits a deletion, and waits briefly for ovs-vswitchd. The deletion is final once it is in the
/// database, so a timeout is only logged.
fn commit_deletion_and_wait(
    client: &mut OvsdbClient,
    operations: &[Value],
    name: &IfName,
) -> Result<()> {
    let cfg_number = commit_and_bump_next_cfg(client, operations)?.committed_cfg_number_or_error(
        |transaction_error| {
            Error::failed(format!("cannot delete `{name}` from Open vSwitch"))
                .with_cause(transaction_error)
                .with_hint("another program changed it in the meantime: repeat the command")
        },
    )?;

    if !client.wait_for_config_applied(cfg_number, DELETE_TIMEOUT)? {
        tracing::info!(%name, "deleted from the database, but ovs-vswitchd has not applied the change");
    }
    Ok(())
}

/// Waits until ovs-vswitchd has applied configuration `cfg_number`, and then checks the status of
/// the interface `name`. If the interface is unusable, the error contains `error_context`, the
/// reason and `hint`.
fn wait_applied_and_check_interface(
    client: &mut OvsdbClient,
    cfg_number: i64,
    name: &str,
    error_context: &str,
    hint: &str,
) -> Result<()> {
    if !client.wait_for_config_applied(cfg_number, VSWITCHD_APPLY_TIMEOUT)? {
        return Err(Error::unreachable(format!(
            "ovs-vswitchd has not configured `{name}` within {} s",
            VSWITCHD_APPLY_TIMEOUT.as_secs()
        ))
        .with_hint("check that ovs-vswitchd is running, and see its log"));
    }

    // A working interface has an OpenFlow port number. If ovs-vswitchd could not open the
    // interface, the number is missing or negative, and `error` may say why.
    let reason = match read::find_interface(client, name)? {
        Some(interface) => match (interface.error, interface.ofport) {
            (Some(text), _) => escape_and_truncate(&text),
            (None, Some(ofport)) if ofport >= 0 => return Ok(()),
            (None, _) => "ovs-vswitchd cannot use it".into(),
        },
        None => "another program deleted it in the meantime".into(),
    };
    Err(Error::failed(format!("{error_context}: {reason}")).with_hint(hint))
}

/// Returns the `error` of a failed change, with an added hint if rolling the change back also
/// failed.
fn with_failed_undo_hint<T>(error: Error, undo_result: Result<T>) -> Error {
    match undo_result {
        Ok(_) => error,
        Err(undo_error) => error.with_hint(format!("it is still in the database: {undo_error}")),
    }
}

/// Builds the error for a port that exists already, and looks up its bridge so that the message can
/// name it.
fn port_exists_error(client: &mut OvsdbClient, name: &str) -> Error {
    let bridge = match read::find_port_and_bridge(client, name) {
        Ok(Some((bridge, _))) => {
            format!(" of the Open vSwitch bridge `{}`", escape_and_truncate(&bridge))
        }
        _ => " of Open vSwitch".into(),
    };
    Error::conflict(format!("`{name}` is already a port{bridge}")).with_hint(format!(
        "remove it from the bridge first: {}",
        command!("ovs-vsctl del-port", name)
    ))
}

fn duplicate_name_or_failure_error(
    error_context: &str,
    transaction_error: OvsdbTransactionError,
) -> Error {
    // Names are unique within a table, so a constraint violation most likely means that the name is
    // in use.
    match transaction_error.name.as_str() {
        "constraint violation" => Error::conflict(error_context.to_owned())
            .with_cause(transaction_error)
            .with_hint("`ovs-vsctl show` lists the object with that name"),
        _ => Error::failed(error_context.to_owned()).with_cause(transaction_error),
    }
}

impl OvsBridgeSetting {
    fn build_bridge_setting_update_op(self, name: &str) -> Value {
        match self {
            Self::Stp(on) => build_update_op("Bridge", name, &json!({ "stp_enable": on })),
            Self::Mtu(mtu) => {
                // OVSDB represents an optional value as a set of zero or one elements.
                let mtu = value::encode_set(mtu.map(Value::from));
                build_update_op("Interface", name, &json!({ "mtu_request": mtu }))
            }
            Self::Mac(mac) => {
                // The MAC is one key of the map `other_config`. Replace that key, and keep the
                // others.
                let hwaddr = BTreeMap::from([("hwaddr".to_owned(), mac.to_string())]);
                let old_keys = value::encode_set([json!("hwaddr")]);
                let delete = json!(["other_config", "delete", old_keys]);
                let insert = json!(["other_config", "insert", value::encode_map(&hwaddr)]);
                let by_name = json!([["name", "==", name]]);
                build_mutate_op("Bridge", &by_name, &json!([delete, insert]))
            }
        }
    }
}

impl OvsBridgeConfig {
    /// The index in `build_create_ops` of the operation that fails if the bridge already exists.
    const ASSERT_ABSENT_OP: usize = 0;

    /// Builds the OVSDB operations that create the bridge, along with its internal port and
    /// interface, which have the bridge's name.
    fn build_create_ops(&self) -> [Value; 5] {
        let name = self.name.as_str();
        let mut interface = json!({ "name": name, "type": "internal" });
        if let Some(mtu) = self.mtu {
            interface["mtu_request"] = json!(mtu);
        }

        let port = json!({ "name": name, "interfaces": value::encode_named_uuid("interface") });
        let hwaddr = BTreeMap::from([("hwaddr".to_owned(), self.mac.to_string())]);
        let bridge_row = json!({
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
            build_insert_op("Bridge", "bridge", &bridge_row),
            build_mutate_op(
                "Open_vSwitch",
                &condition_matching_all_rows(),
                &json!([["bridges", "insert", bridges]]),
            ),
        ]
    }
}

impl OvsPortConfig {
    /// The index in `build_create_ops` of the operation that fails if the bridge does not exist.
    const ASSERT_BRIDGE_EXISTS_OP: usize = 0;
    /// The index of the operation that fails if the port already exists.
    const ASSERT_ABSENT_OP: usize = 1;

    /// Builds the operations that give the port this configuration in place of `replaced`. They set
    /// `protected` only if either configuration has it, and the VLAN columns only if those differ.
    fn build_update_ops(&self, name: &str, replaced: &Self) -> Vec<Value> {
        let mut port_row = json!({});
        if self.protected || replaced.protected {
            port_row["protected"] = json!(self.protected);
        }
        if self.vlan != replaced.vlan {
            // Clear all VLAN columns first, so that none keeps a value of the old mode.
            for column in ["tag", "trunks", "vlan_mode"] {
                port_row[column] = value::encode_set([]);
            }
            vlan::fill_port_row_vlan_columns(&self.vlan, &mut port_row);
        }

        let mut operations = vec![build_update_op("Port", name, &port_row)];
        if let Some(kind) = &self.kind {
            let interface = json!({ "type": kind, "options": value::encode_map(&self.options) });
            operations.push(build_update_op("Interface", name, &interface));
        }
        operations
    }

    fn build_create_ops(&self) -> [Value; 5] {
        let name = self.name.as_str();
        let bridge = self.bridge.as_str();
        let interface = json!({
            "name": name,
            "type": self.kind.as_deref().unwrap_or_default(),
            "options": value::encode_map(&self.options),
            "external_ids": owner_mark_external_ids(&self.mark),
        });

        let mut port_row = json!({
            "name": name,
            "interfaces": value::encode_named_uuid("interface"),
            "external_ids": owner_mark_external_ids(&self.mark),
        });
        if self.protected {
            port_row["protected"] = json!(true);
        }
        vlan::fill_port_row_vlan_columns(&self.vlan, &mut port_row);

        let by_name = json!([["name", "==", bridge]]);
        let insert =
            json!([["ports", "insert", value::encode_set([value::encode_named_uuid("port")])]]);
        [
            // Make the transaction fail if the bridge does not exist. Otherwise adding the port to
            // the bridge would silently do nothing, and OVSDB would discard the unreferenced port.
            build_assert_rows_op("Bridge", &by_name, "name", &json!([{ "name": bridge }])),
            build_assert_absent_op("Port", name),
            build_insert_op("Interface", "interface", &interface),
            build_insert_op("Port", "port", &port_row),
            build_mutate_op("Bridge", &by_name, &insert),
        ]
    }
}

fn owner_mark_external_ids(mark: &str) -> Value {
    value::encode_map(&BTreeMap::from([(OWNER_MARK_EXTERNAL_ID.to_owned(), mark.to_owned())]))
}

fn condition_matching_all_rows() -> Value {
    json!([])
}

/// Builds an operation that fails the transaction immediately unless `condition` selects exactly
/// `rows`.
fn build_assert_rows_op(table: &str, condition: &Value, column: &str, rows: &Value) -> Value {
    // OVSDB's `wait` with a timeout of 0 acts as an assertion.
    json!({
        "op": "wait", "table": table, "where": condition, "columns": [column],
        "until": "==", "rows": rows, "timeout": 0,
    })
}

fn build_assert_absent_op(table: &str, name: &str) -> Value {
    build_assert_rows_op(table, &json!([["name", "==", name]]), "name", &json!([]))
}

fn build_update_op(table: &str, name: &str, row: &Value) -> Value {
    json!({ "op": "update", "table": table, "where": [["name", "==", name]], "row": row })
}

/// Builds an operation that adds `row`. Later operations of the transaction can refer to the new
/// row as `uuid_name`.
fn build_insert_op(table: &str, uuid_name: &str, row: &Value) -> Value {
    json!({ "op": "insert", "table": table, "uuid-name": uuid_name, "row": row })
}

fn build_mutate_op(table: &str, condition: &Value, mutations: &Value) -> Value {
    json!({ "op": "mutate", "table": table, "where": condition, "mutations": mutations })
}
