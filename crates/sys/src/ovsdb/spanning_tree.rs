//! Waits for a port of Open vSwitch to forward (ovs-vswitchd.conf.db(5), "STP Status" and "RSTP Status").

use std::time::Instant;

use serde_json::json;

use super::client::{OvsdbClient, TransactionOutcome};
use netpipe_base::{Error, Result};

/// Waits until a port of a bridge with STP or RSTP forwards, is exempt from the protocol, or is gone. Returns `false`
/// if `deadline` passes first.
///
/// The server answers a `wait` when a commit fulfils it (RFC 7047 section 5.2.6), so nothing is polled.
pub fn wait_for_port_forwarding(
    client: &mut OvsdbClient,
    port: &str,
    deadline: Instant,
) -> Result<bool> {
    let lacks = |column, key, value| json!([column, "excludes", ["map", [[key, value]]]]);
    let is_blocked = json!([
        ["name", "==", port],
        lacks("status", "stp_state", "forwarding"),
        lacks("rstp_status", "rstp_port_state", "Forwarding"),
        lacks("other_config", "stp-enable", "false"),
        lacks("other_config", "rstp-enable", "false"),
    ]);
    let timeout = deadline.saturating_duration_since(Instant::now());
    let wait = json!({
        "op": "wait", "table": "Port", "where": is_blocked, "columns": ["name"], "until": "==", "rows": [],
        "timeout": u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
    });

    match client.transact_with_extended_timeout(&[wait], timeout)? {
        TransactionOutcome::Committed(_) => Ok(true),
        TransactionOutcome::Rejected(error) if error.name == "timed out" => Ok(false),
        TransactionOutcome::Rejected(error) => {
            Err(Error::failed(format!("cannot wait for `{port}` to forward")).with_cause(error))
        }
    }
}
