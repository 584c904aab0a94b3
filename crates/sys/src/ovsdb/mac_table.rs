//! Reads and pins the MACs of a bridge, as `ovs-appctl fdb/show` and `fdb/add` do (ovs-vswitchd(8)). They are not in
//! the database, so the request goes to the control socket of ovs-vswitchd.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;

use super::OvsBridgeRow;
use super::transport::OvsdbConnection;
use crate::signal::Interrupt;
use netpipe_base::{Error, Result};
use netpipe_spec::{IfName, Mac, OvsdbRemote, VlanId};

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the learned MACs, each with the name of its interface. Returns `None` unless ovs-vswitchd answers at a socket
/// beside that of the database.
pub fn list_learned_macs(
    db: &OvsdbRemote,
    bridge: &OvsBridgeRow,
    interrupt: &Interrupt,
) -> Option<Vec<(Mac, String)>> {
    let table = run_command(db, "fdb/show", &[&bridge.name], interrupt)?;

    let name_port = |(ofport, mac): (i64, Mac)| {
        let mut interfaces = bridge.ports.iter().flat_map(|port| &port.interfaces);
        let interface = interfaces.find(|interface| interface.ofport == Some(ofport))?;
        Some((mac, interface.name.clone()))
    };
    Some(table.lines().filter_map(parse_fdb_show_row).filter_map(name_port).collect())
}

/// Returns false if ovs-vswitchd cannot be asked, or is older than 2.16.
pub fn has_fdb_add_command(db: &OvsdbRemote, interrupt: &Interrupt) -> bool {
    run_command(db, "list-commands", &[], interrupt).is_some_and(|list| list.contains("fdb/add"))
}

/// Returns whether `mac` is not pinned, although it can be.
pub fn is_static_fdb_entry_missing(
    db: &OvsdbRemote,
    bridge: &IfName,
    vlan: VlanId,
    mac: Mac,
    interrupt: &Interrupt,
) -> bool {
    let Some(table) = run_command(db, "fdb/show", &[bridge.as_str()], interrupt) else {
        return false;
    };
    let [vlan, mac] = [vlan.to_string(), mac.to_string()];
    let is_pin = |row: &str| row.split_whitespace().skip(1).eq([&*vlan, &*mac, "static"]);
    !table.lines().any(is_pin) && has_fdb_add_command(db, interrupt)
}

/// Makes the bridge send frames for `mac` to `port`, until ovs-vswitchd ends.
pub fn pin_mac(
    db: &OvsdbRemote,
    bridge: &IfName,
    port: &IfName,
    vlan: VlanId,
    mac: Mac,
    interrupt: &Interrupt,
) -> Result<()> {
    let arguments = [bridge.as_str(), port.as_str(), &vlan.to_string(), &mac.to_string()];
    match run_command(db, "fdb/add", &arguments, interrupt) {
        Some(_) => Ok(()),
        None => Err(Error::failed(format!("ovs-vswitchd does not pin {mac} to `{port}`"))),
    }
}

fn run_command(
    db: &OvsdbRemote,
    command: &str,
    arguments: &[&str],
    interrupt: &Interrupt,
) -> Option<String> {
    let OvsdbRemote::Unix(db_socket) = db else {
        return None;
    };
    // The usual name is `ovs-vswitchd.PID.ctl`, and a killed daemon leaves its socket behind.
    fs::read_dir(db_socket.parent()?).ok()?.find_map(|entry| {
        let path = entry.ok()?.path();
        let is_of_switch =
            path.extension()? == "ctl" && path.file_name()?.to_str()?.contains("switch");
        is_of_switch.then(|| send_appctl_command(path, command, arguments, interrupt))?
    })
}

fn send_appctl_command(
    socket: PathBuf,
    command: &str,
    arguments: &[&str],
    interrupt: &Interrupt,
) -> Option<String> {
    let deadline = Instant::now() + REPLY_TIMEOUT;
    let mut connection =
        OvsdbConnection::connect(&OvsdbRemote::Unix(socket), deadline, interrupt).ok()?;
    let request = json!({ "method": command, "params": arguments, "id": 0 });
    connection.send(&request, deadline).ok()?;
    let response = connection.receive(deadline).ok()?;
    Some(response["result"].as_str()?.to_owned())
}

/// Parses the columns `port VLAN MAC Age`. Returns `None` for the heading, and for the port `LOCAL`.
fn parse_fdb_show_row(line: &str) -> Option<(i64, Mac)> {
    let mut columns = line.split_whitespace();
    Some((columns.next()?.parse().ok()?, columns.nth(1)?.parse().ok()?))
}
