//! Requests and their answers (RFC 7047 section 4).

use std::fmt;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::transport::OvsdbConnection;
use crate::signal::Interrupt;
use netpipe_base::{Error, Result};
use netpipe_spec::{OvsdbRemote, escape_and_truncate};

/// The database of every Open vSwitch (ovs-vswitchd.conf.db(5)).
const DATABASE_NAME: &str = "Open_vSwitch";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the switch itself may take to do what the database says.
pub const VSWITCHD_APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of the one thing that is monitored: how far the switch has come.
const CUR_CFG_MONITOR_ID: &str = "netpipe-cfg";

const WATCH_IDLE_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// The values of an object: the tables of an update, their rows, or the old and new form of a row.
fn json_object_values(object: &Value) -> impl Iterator<Item = &Value> {
    object.as_object().into_iter().flat_map(|all| all.values())
}

#[derive(Debug)]
pub struct OvsdbClient {
    transport: OvsdbConnection,
    remote: OvsdbRemote,
    next_id: u64,
    monitored: bool,
    /// `cur_cfg`, the last configuration that the switch has completed.
    done: i64,
}

/// The database's error for a transaction that it refused, which changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsdbTransactionError {
    /// Which operation it was, counted from zero; the number of all of them for the commit.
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
            write!(
                f,
                "{}: {}",
                escape_and_truncate(&self.name),
                escape_and_truncate(&self.details)
            )
        }
    }
}

impl std::error::Error for OvsdbTransactionError {}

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
            done: -1,
        })
    }

    pub fn remote(&self) -> &OvsdbRemote {
        &self.remote
    }

    /// From now on a signal ends a wait, or with the default one, none does.
    pub fn set_interrupt(&mut self, interrupt: &Interrupt) {
        self.transport.interrupt = interrupt.clone();
    }

    /// Runs operations as one transaction: their results, or why none of them was done.
    pub(super) fn transact(
        &mut self,
        operations: &[Value],
    ) -> Result<Result<Vec<Value>, OvsdbTransactionError>> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut params = vec![json!(DATABASE_NAME)];
        params.extend_from_slice(operations);
        self.next_id += 1;
        let id = json!(self.next_id);
        let request = json!({ "method": "transact", "params": params, "id": id });
        self.transport.send(&request, deadline)?;
        let answer = loop {
            if let Some((_, answer)) = self.receive_message(deadline)?.filter(|(of, _)| *of == id) {
                break answer;
            }
        };
        let Some(results) = answer.as_array() else {
            return Err(self.transport.protocol_error());
        };
        if let Some(refusal) = find_transaction_error(results) {
            return Ok(Err(refusal));
        }
        if results.len() == operations.len() {
            Ok(Ok(results.clone()))
        } else {
            Err(self.transport.protocol_error())
        }
    }

    /// Asks to be told how far the switch has come. The answer need not be waited for: it
    /// comes before that of any later request.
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

    /// Calls `changed` with the name of each bridge, port and interface: first of all, then of each that
    /// comes, goes or changes. Returns when the connection ends.
    pub fn watch_bridges_and_ports(&mut self, mut changed: impl FnMut(Vec<String>)) -> Result<()> {
        let port = ["name", "tag", "trunks", "vlan_mode", "external_ids"];
        let tables = json!({
            "Bridge": { "columns": ["name", "stp_enable"] },
            "Port": { "columns": port },
            "Interface": { "columns": ["name", "error"] },
        });
        let request = json!({ "method": "monitor", "params": [DATABASE_NAME, 0, tables], "id": 0 });
        let soon = || Instant::now() + REQUEST_TIMEOUT;
        self.transport.send(&request, soon())?;
        loop {
            let message = self
                .transport
                .receive(Instant::now() + WATCH_IDLE_TIMEOUT)?;
            let tables = match message["method"].as_str() {
                Some("echo") => {
                    let params = &message["params"];
                    let id = &message["id"];
                    let answer = json!({ "result": params, "error": null, "id": id });
                    self.transport.send(&answer, soon())?;
                    continue;
                }
                Some(_) => &message["params"][1],
                None => &message["result"],
            };
            let rows = json_object_values(tables)
                .flat_map(json_object_values)
                .flat_map(json_object_values);
            let names = rows.filter_map(|row| Some(row["name"].as_str()?.to_owned()));
            changed(names.collect());
        }
    }

    /// Sleeps on the server's events until the switch has completed that configuration;
    /// whether it has by the deadline.
    pub(super) fn wait_for_config_applied(
        &mut self,
        wanted: i64,
        timeout: Duration,
    ) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        while self.done < wanted {
            match self.receive_message(deadline) {
                Ok(_) => {}
                Err(_)
                    if Instant::now() >= deadline
                        && self.transport.interrupt.fail_if_interrupted().is_ok() =>
                {
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Takes one message: an answer with the id of its request, or none if it was the
    /// server's own, which is dealt with.
    fn receive_message(&mut self, deadline: Instant) -> Result<Option<(Value, Value)>> {
        let mut message = self.transport.receive(deadline)?;
        let mut take = |field: &str| message.get_mut(field).map(Value::take).unwrap_or_default();
        let id = take("id");
        let params = take("params");
        match message.get("method").and_then(Value::as_str) {
            Some("echo") => {
                let answer = json!({ "result": params, "error": null, "id": id });
                self.transport.send(&answer, deadline)?;
                return Ok(None);
            }
            Some("update") if params.get(0) == Some(&json!(CUR_CFG_MONITOR_ID)) => {
                self.track_cur_cfg_update(params.get(1));
                return Ok(None);
            }
            Some(_) => return Ok(None),
            None => {}
        }
        let error = message.get("error").unwrap_or(&Value::Null);
        if !error.is_null() {
            return Err(self.request_refused_error(error));
        }
        let Some(result) = message.get_mut("result").map(Value::take) else {
            return Err(self.transport.protocol_error());
        };
        if id == CUR_CFG_MONITOR_ID {
            self.track_cur_cfg_update(Some(&result));
            return Ok(None);
        }
        Ok(Some((id, result)))
    }

    fn track_cur_cfg_update(&mut self, tables: Option<&Value>) {
        let rows = tables.and_then(|tables| tables.get("Open_vSwitch")?.as_object());
        for row in rows.into_iter().flat_map(serde_json::Map::values) {
            if let Some(done) = row.pointer("/new/cur_cfg").and_then(Value::as_i64) {
                self.done = done;
            }
        }
    }

    fn request_refused_error(&self, error: &Value) -> Error {
        let text = error.get("error").unwrap_or(error);
        let text = text
            .as_str()
            .map_or_else(|| text.to_string(), str::to_owned);
        Error::failed(format!(
            "the OVSDB server at `{}` refuses: {}",
            self.remote,
            escape_and_truncate(&text)
        ))
        .with_hint("it may be the server of another database, such as OVN's: give the switch's with --ovs-db unix:/PATH")
    }
}

/// The first error among the results of a transaction. Operations behind a failed one have
/// no result, and the commit's own error stands behind them all (section 4.1.3).
fn find_transaction_error(results: &[Value]) -> Option<OvsdbTransactionError> {
    let text = |value: &Value, field: &str| {
        let text = value.get(field).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    };
    let mut each = results.iter().enumerate();
    let (operation, found) = each.find(|(_, result)| {
        let error = result.get("error");
        error.is_some_and(|error| !error.is_null())
    })?;
    Some(OvsdbTransactionError {
        operation,
        name: text(found, "error"),
        details: text(found, "details"),
    })
}
