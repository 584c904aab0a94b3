//! Sends requests to the database of Open vSwitch, and matches their responses (RFC 7047 section
//! 4). Start at `OvsdbClient::transact`.
//!
//! Besides responses, the server sends `echo` requests, which must be answered to keep the
//! connection alive, and the `update` notifications of *monitors*, which are subscriptions to a
//! table. One monitor watches `cur_cfg`, the number of the last configuration that ovs-vswitchd has
//! applied.

use std::fmt;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::transport::OvsdbConnection;
use crate::signal::Interrupt;
use netpipe_base::{Error, Result};
use netpipe_spec::{OvsdbRemote, escape_and_truncate};

/// The name of the database that every Open vSwitch has (ovs-vswitchd.conf.db(5)).
const DATABASE_NAME: &str = "Open_vSwitch";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long ovs-vswitchd may take to apply a change in the database.
pub const VSWITCHD_APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The id of the OVSDB monitor for `cur_cfg`, which shows how far ovs-vswitchd has applied the
/// configuration.
const CUR_CFG_MONITOR_ID: &str = "netpipe-cfg";

/// How long a watch waits for the next message. The transport needs a deadline, so this stands for
/// "forever".
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// The id of the monitor in `watch_bridges_and_ports`, and of its request.
const WATCH_ID: u8 = 0;

/// The value of `OvsdbClient::cur_cfg` before the first report. It is below every real number.
const UNKNOWN_CFG: i64 = -1;

#[derive(Debug)]
pub struct OvsdbClient {
    transport: OvsdbConnection,
    remote: OvsdbRemote,
    next_id: u64,
    /// Whether the monitor for `cur_cfg` has been requested.
    monitored: bool,
    /// The number of the last configuration that ovs-vswitchd has applied, or `UNKNOWN_CFG`.
    cur_cfg: i64,
}

/// The error for a transaction that the database rejected. Such a transaction changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsdbTransactionError {
    /// The zero-based index of the failed operation. Equals the number of operations if the commit
    /// itself failed.
    pub operation: usize,
    /// The error's name, such as `constraint violation`.
    pub name: String,
    pub details: String,
}

impl fmt::Display for OvsdbTransactionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.details.is_empty() {
            write!(f, "{}", escape_and_truncate(&self.name))
        } else {
            write!(f, "{}: {}", escape_and_truncate(&self.name), escape_and_truncate(&self.details))
        }
    }
}

impl std::error::Error for OvsdbTransactionError {}

pub(super) enum TransactionOutcome {
    /// The result of each operation, in order.
    Committed(Vec<Value>),
    Rejected(OvsdbTransactionError),
}

struct Response {
    id: Value,
    result: Value,
}

impl OvsdbClient {
    pub fn connect(remote: &OvsdbRemote, interrupt: &Interrupt) -> Result<Self> {
        Ok(Self {
            transport: OvsdbConnection::connect(
                remote,
                Instant::now() + REQUEST_TIMEOUT,
                interrupt,
            )?,
            remote: remote.clone(),
            next_id: 0,
            monitored: false,
            cur_cfg: UNKNOWN_CFG,
        })
    }

    pub fn remote(&self) -> &OvsdbRemote {
        &self.remote
    }

    /// Sets the `Interrupt` whose signals abort later waits. With `Interrupt::default()`, waits
    /// cannot be interrupted.
    pub fn set_interrupt(&mut self, interrupt: &Interrupt) {
        self.transport.interrupt = interrupt.clone();
    }

    /// Runs `operations` as one transaction. A rejected transaction is an outcome, not an error.
    /// Fails if the database gives no valid response or refuses the request itself, or if a signal
    /// arrives.
    pub(super) fn transact(&mut self, operations: &[Value]) -> Result<TransactionOutcome> {
        self.transact_with_extended_timeout(operations, Duration::ZERO)
    }

    /// Works like `transact`, for operations that the server may hold back for up to `wait`.
    pub(super) fn transact_with_extended_timeout(
        &mut self,
        operations: &[Value],
        wait: Duration,
    ) -> Result<TransactionOutcome> {
        let deadline = Instant::now() + wait + REQUEST_TIMEOUT;
        let mut params = vec![json!(DATABASE_NAME)];
        params.extend_from_slice(operations);
        self.next_id += 1;
        let id = json!(self.next_id);
        let request = json!({ "method": "transact", "params": params, "id": id });
        self.transport.send(&request, deadline)?;

        // Read until this request's response arrives. Skip any other, such as a late one to an
        // earlier request.
        let result = loop {
            if let Some(response) = self.receive_and_handle_one_message(deadline)?
                && response.id == id
            {
                break response.result;
            }
        };

        let Some(results) = result.as_array() else {
            return Err(self.transport.protocol_error());
        };
        if let Some(transaction_error) = find_transaction_error(results) {
            return Ok(TransactionOutcome::Rejected(transaction_error));
        }
        // A committed transaction has exactly one result for each operation.
        if results.len() == operations.len() {
            Ok(TransactionOutcome::Committed(results.clone()))
        } else {
            Err(self.transport.protocol_error())
        }
    }

    /// Starts monitoring `cur_cfg`, the number of the configuration that ovs-vswitchd has applied,
    /// unless the monitor is already running. Does not wait for the response, which arrives before
    /// the response to any later request.
    pub(super) fn ensure_cur_cfg_monitor(&mut self) -> Result<()> {
        if self.monitored {
            return Ok(());
        }
        self.monitored = true;

        let tables = json!({ "Open_vSwitch": { "columns": ["cur_cfg"] } });
        let request = json!({
            "method": "monitor", "params": [DATABASE_NAME, CUR_CFG_MONITOR_ID, tables], "id": CUR_CFG_MONITOR_ID
        });
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.transport.send(&request, deadline)
    }

    /// Calls `on_change` with the names of bridges, ports and interfaces: first all existing names,
    /// and then the names that are added, removed or changed. Returns when the connection ends.
    pub fn watch_bridges_and_ports(
        &mut self,
        mut on_change: impl FnMut(Vec<String>),
    ) -> Result<()> {
        let port_columns = ["name", "tag", "trunks", "vlan_mode", "external_ids"];
        let watched_tables = json!({
            "Bridge": { "columns": ["name", "stp_enable"] },
            "Port": { "columns": port_columns },
            "Interface": { "columns": ["name", "error"] },
        });
        let request = json!({ "method": "monitor", "params": [DATABASE_NAME, WATCH_ID, watched_tables], "id": WATCH_ID });

        let send_deadline = || Instant::now() + REQUEST_TIMEOUT;
        self.transport.send(&request, send_deadline())?;
        loop {
            let message = self.transport.receive(Instant::now() + WATCH_IDLE_TIMEOUT)?;
            let table_updates = match message["method"].as_str() {
                Some("echo") => {
                    self.answer_echo(&message, send_deadline())?;
                    continue;
                }
                // A notification's parameters are the monitor's id and the changed rows.
                Some(_) => &message["params"][1],
                // The response to the request has all existing rows.
                None => &message["result"],
            };
            // Descend from the tables to their rows, and then to each row's old and new version.
            let names = json_object_values(table_updates)
                .flat_map(json_object_values)
                .flat_map(json_object_values)
                .filter_map(|row| Some(row["name"].as_str()?.to_owned()))
                .collect();
            on_change(names);
        }
    }

    /// Waits until ovs-vswitchd has applied the configuration `cfg_number`. Returns false if
    /// `timeout` passes first.
    pub(super) fn wait_for_config_applied(
        &mut self,
        cfg_number: i64,
        timeout: Duration,
    ) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        while self.cur_cfg < cfg_number {
            if let Err(error) = self.receive_and_handle_one_message(deadline) {
                // The transport has no distinct timeout error, so consult the clock. An interrupt
                // by a signal stays an error, even after the deadline.
                let is_timeout = Instant::now() >= deadline
                    && self.transport.interrupt.fail_if_interrupted().is_ok();
                return if is_timeout { Ok(false) } else { Err(error) };
            }
        }
        Ok(true)
    }

    /// Receives one message. Returns `None` for a message that is handled here: an echo, a
    /// notification, or the response to the `cur_cfg` monitor request.
    fn receive_and_handle_one_message(&mut self, deadline: Instant) -> Result<Option<Response>> {
        let message = self.transport.receive(deadline)?;
        let params = &message["params"];
        match message["method"].as_str() {
            None => return self.check_response_and_consume_monitor_ack(message),
            Some("echo") => self.answer_echo(&message, deadline)?,
            Some("update") if params[0] == CUR_CFG_MONITOR_ID => {
                self.track_cur_cfg_update(params.get(1));
            }
            Some(_) => {}
        }
        Ok(None)
    }

    fn answer_echo(&mut self, echo: &Value, deadline: Instant) -> Result<()> {
        let params = &echo["params"];
        let id = &echo["id"];
        let response = json!({ "result": params, "error": null, "id": id });
        self.transport.send(&response, deadline)
    }

    /// Checks a response for an error. Consumes the response to the `cur_cfg` monitor request, and
    /// returns any other.
    fn check_response_and_consume_monitor_ack(
        &mut self,
        mut message: Value,
    ) -> Result<Option<Response>> {
        let error = &message["error"];
        if !error.is_null() {
            return Err(self.request_refused_error(error));
        }
        let Some(result) = message.get_mut("result").map(Value::take) else {
            return Err(self.transport.protocol_error());
        };

        let id = message["id"].clone();
        // A monitor's response has the table's current rows, in the same form as a later update.
        if id == CUR_CFG_MONITOR_ID {
            self.track_cur_cfg_update(Some(&result));
            return Ok(None);
        }
        Ok(Some(Response { id, result }))
    }

    /// Stores the `cur_cfg` from a monitor's report, which has the form `{"Open_vSwitch":
    /// {"<UUID>": {"new": {"cur_cfg": 7}}}}`.
    fn track_cur_cfg_update(&mut self, tables: Option<&Value>) {
        let rows = tables.and_then(|tables| tables.get("Open_vSwitch")?.as_object());
        for row in rows.into_iter().flat_map(serde_json::Map::values) {
            if let Some(cur_cfg) = row.pointer("/new/cur_cfg").and_then(Value::as_i64) {
                self.cur_cfg = cur_cfg;
            }
        }
    }

    fn request_refused_error(&self, error: &Value) -> Error {
        // The error is either an object with an `error` field, or a bare value such as a string.
        let text = error.get("error").unwrap_or(error);
        let reason = text.as_str().map_or_else(|| text.to_string(), str::to_owned);
        Error::failed(format!(
            "the OVSDB server at `{}` refuses: {}",
            self.remote,
            escape_and_truncate(&reason)
        ))
        .with_hint(
            "it may be the server of another database, such as OVN's: pass the socket of Open \
             vSwitch with --ovs-db unix:/PATH",
        )
    }
}

/// Iterates over the values of a JSON object, such as the tables of an update, a table's rows, or a
/// row's old and new versions.
fn json_object_values(object: &Value) -> impl Iterator<Item = &Value> {
    object.as_object().into_iter().flat_map(|map| map.values())
}

/// Returns the first error among a transaction's results. Operations after a failed one have no
/// result, and a commit error comes after all operations' results (RFC 7047 section 4.1.3).
fn find_transaction_error(results: &[Value]) -> Option<OvsdbTransactionError> {
    let string_field = |value: &Value, field: &str| {
        let text = value.get(field).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    };

    let (operation, failed) = results.iter().enumerate().find(|(_, result)| {
        let error = result.get("error");
        error.is_some_and(|error| !error.is_null())
    })?;
    Some(OvsdbTransactionError {
        operation,
        name: string_field(failed, "error"),
        details: string_field(failed, "details"),
    })
}
