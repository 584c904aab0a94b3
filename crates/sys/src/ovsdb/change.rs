//! Changes of a switch. Each is one transaction, and then a wait for the switch to do it:
//! the database takes a port whose link is not there, and only the switch finds that out.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, Refusal, SWITCH_PATIENCE};
use super::read::{self, MARK_KEY};
use super::{value, vlan};
use crate::signal::Interrupt;
use netpipe_base::{Context as _, Error, Result};
use netpipe_spec::{IfName, Mac, PortVlan, shown};

const DELETE_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewBridge {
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
pub struct NewPort {
    pub bridge: IfName,
    pub name: IfName,
    /// `vxlan`, `gre`…; none for a link of the host.
    pub kind: Option<String>,
    /// The options of its kind, such as `remote_ip`.
    pub options: BTreeMap<String, String>,
    /// Its VLANs; none for a port that carries all, tagged as they are.
    pub vlan: Option<PortVlan>,
    /// Written only where it is used, because the column is new in Open vSwitch 2.7.
    pub protected: bool,
    pub mark: String,
}

/// A setting that a bridge can change while it is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BridgeSetting {
    Stp(bool),
    Mac(Mac),
    /// Without a value, the MTU follows the ports.
    Mtu(Option<u32>),
}

impl NewBridge {
    /// The first fails if there is one already.
    fn operations(&self) -> [Value; 5] {
        let name = self.name.as_str();
        let mut interface = json!({ "name": name, "type": "internal" });
        if let Some(mtu) = self.mtu {
            interface["mtu_request"] = json!(mtu);
        }
        let port = json!({ "name": name, "interfaces": value::named("interface") });
        let hwaddr = BTreeMap::from([("hwaddr".to_owned(), self.mac.to_string())]);
        let row = json!({
            "name": name,
            "datapath_type": self.datapath_type.as_deref().unwrap_or_default(),
            "external_ids": marked(&self.mark),
            "stp_enable": self.stp,
            "other_config": value::from_map(&hwaddr),
            "ports": value::named("port"),
        });
        let bridges = value::from_set([value::named("bridge")]);
        [
            absent("Bridge", name),
            insert_row("Interface", "interface", &interface),
            insert_row("Port", "port", &port),
            insert_row("Bridge", "bridge", &row),
            mutate(
                "Open_vSwitch",
                &json!([]),
                &json!([["bridges", "insert", bridges]]),
            ),
        ]
    }
}

impl NewPort {
    /// The first fails if the bridge is gone, and the second if the port is there.
    fn operations(&self) -> [Value; 5] {
        let (name, bridge) = (self.name.as_str(), self.bridge.as_str());
        let interface = json!({
            "name": name,
            "type": self.kind.as_deref().unwrap_or_default(),
            "options": value::from_map(&self.options),
            "external_ids": marked(&self.mark),
        });
        let mut row = json!({
            "name": name,
            "interfaces": value::named("interface"),
            "external_ids": marked(&self.mark),
        });
        if self.protected {
            row["protected"] = json!(true);
        }
        vlan::write(self.vlan.as_ref(), &mut row);
        let by_name = json!([["name", "==", bridge]]);
        let insert = json!([["ports", "insert", value::from_set([value::named("port")])]]);
        [
            // A mutation of no row is no error, and then the port would not be kept.
            wait("Bridge", &by_name, "name", &json!([{ "name": bridge }])),
            absent("Port", name),
            insert_row("Interface", "interface", &interface),
            insert_row("Port", "port", &row),
            mutate("Bridge", &by_name, &insert),
        ]
    }
}

/// Makes a bridge, and waits until the switch has made its interface on the host.
pub fn add_bridge(client: &mut Client, bridge: &NewBridge) -> Result<()> {
    let name = bridge.name.as_str();
    let cannot = format!("cannot create the Open vSwitch bridge `{name}`");
    let config =
        commit(client, &bridge.operations())?.map_err(|refusal| match refusal.operation {
            0 => Error::conflict(format!("there is an Open vSwitch bridge `{name}` already")),
            _ => taken_or_failed(&cannot, refusal),
        })?;
    let hint = "see the log of ovs-vswitchd; if its datapath is missing: modprobe openvswitch, \
                or let the daemon switch: --datapath netdev";
    await_applied(client, config, name, &cannot, hint).map_err(|error| {
        let deleted = delete_bridge(client, &bridge.name, &bridge.mark, true);
        taken_back(error, deleted)
    })
}

/// Makes a port, and waits until the switch has taken it up.
pub fn add_port(client: &mut Client, port: &NewPort) -> Result<()> {
    let (name, bridge) = (port.name.as_str(), port.bridge.as_str());
    let cannot = format!("cannot make `{name}` a port of `{bridge}`");
    let config =
        commit(client, &port.operations())?.map_err(|refusal| match refusal.operation {
            0 => Error::failed(format!("{cannot}: the bridge no longer exists"))
                .hint("something else deleted it while netpipe worked: repeat the command"),
            1 => elsewhere(client, name),
            _ => taken_or_failed(&cannot, refusal),
        })?;
    let hint = "see the log of ovs-vswitchd";
    await_applied(client, config, name, &cannot, hint)
        .map_err(|error| taken_back(error, delete_port(client, &port.name, &port.mark)))
}

/// Changes a setting of a bridge, and waits until the switch has applied it.
pub fn set_bridge(
    client: &mut Client,
    name: &IfName,
    setting: BridgeSetting,
    before: BridgeSetting,
) -> Result<()> {
    let by_name = json!([["name", "==", name.as_str()]]);
    let update = |table: &str, row: Value| json!({ "op": "update", "table": table, "where": by_name, "row": row });
    let operation = |setting| match setting {
        BridgeSetting::Stp(on) => update("Bridge", json!({ "stp_enable": on })),
        BridgeSetting::Mtu(mtu) => {
            let mtu = value::from_set(mtu.map(Value::from));
            update("Interface", json!({ "mtu_request": mtu }))
        }
        BridgeSetting::Mac(mac) => {
            let hwaddr = BTreeMap::from([("hwaddr".to_owned(), mac.to_string())]);
            let mutations = json!([
                ["other_config", "delete", value::from_set([json!("hwaddr")])],
                ["other_config", "insert", value::from_map(&hwaddr)],
            ]);
            mutate("Bridge", &by_name, &mutations)
        }
    };

    let cannot = format!("cannot change the Open vSwitch bridge `{name}`");
    let config =
        commit(client, &[operation(setting)])?.map_err(|why| taken_or_failed(&cannot, why))?;
    await_applied(
        client,
        config,
        name.as_str(),
        &cannot,
        "see the log of ovs-vswitchd",
    )
    .map_err(|error| taken_back(error, commit_undo(client, &[operation(before)])))
}

/// Changes a port in place, so that it keeps the settings that netpipe does not know.
pub fn set_port(client: &mut Client, port: &NewPort, before: &NewPort) -> Result<()> {
    let name = port.name.as_str();
    let updates = |to: &NewPort| {
        let mut row = json!({});
        if port.protected || before.protected {
            row["protected"] = json!(to.protected);
        }
        if port.vlan != before.vlan {
            for column in ["tag", "trunks", "vlan_mode"] {
                row[column] = value::from_set([]);
            }
            vlan::write(to.vlan.as_ref(), &mut row);
        }
        let interface = json!({ "type": to.kind, "options": value::from_map(&to.options) });
        [("Port", row), ("Interface", interface)].map(|(table, row)| {
            json!({ "op": "update", "table": table, "where": [["name", "==", name]], "row": row })
        })
    };
    let cannot = format!("cannot change the port `{name}`");
    let config = commit(client, &updates(port))?.map_err(|why| taken_or_failed(&cannot, why))?;
    await_applied(client, config, name, &cannot, "see the log of ovs-vswitchd")
        .map_err(|error| taken_back(error, commit_undo(client, &updates(before))))
}

/// Deletes a port that has this mark; whether it was there. Another port of that name is
/// somebody else's, and stays. No signal ends the wait.
pub fn delete_port(client: &mut Client, name: &IfName, mark: &str) -> Result<bool> {
    client.listen_to(&Interrupt::default());
    let Some((_, port)) = read::port_of(client, name.as_str())? else {
        return Ok(false);
    };
    if !port.is_of(mark) {
        tracing::info!(%name, "another port has the name, so it stays");
        return Ok(false);
    }
    let reference = value::row(&port.uuid);
    let condition = json!([["ports", "includes", reference]]);
    let delete = json!([["ports", "delete", value::from_set([reference])]]);
    removed(client, &[mutate("Bridge", &condition, &delete)], name)
}

/// Deletes a bridge that has this mark, or with `only_unused` only if it has no port but
/// the host's own; whether it did. No signal ends the wait.
pub fn delete_bridge(
    client: &mut Client,
    name: &IfName,
    mark: &str,
    only_unused: bool,
) -> Result<bool> {
    client.listen_to(&Interrupt::default());
    let Some((bridge, ports)) = read::bridge_row(client, name.as_str())? else {
        return Ok(false);
    };
    if bridge.mark() != Some(mark) || only_unused && ports.len() > 1 {
        tracing::info!(%name, "the bridge is in use or not netpipe's, so it stays");
        return Ok(false);
    }
    let reference = value::row(&bridge.uuid);
    let by_uuid = json!([["_uuid", "==", reference]]);
    let ports = value::from_set(ports.iter().map(|uuid| value::row(uuid)));
    let delete = json!([["bridges", "delete", value::from_set([reference])]]);
    let operations = [
        // Nobody gave it another port meanwhile.
        wait("Bridge", &by_uuid, "ports", &json!([{ "ports": ports }])),
        mutate("Open_vSwitch", &json!([]), &delete),
    ];
    removed(client, &operations, name)
}

/// Sets the owner's mark of a bridge; an empty text removes it.
pub fn set_mark(client: &mut Client, name: &IfName, mark: &str) -> Result<()> {
    let by_name = json!([["name", "==", name.as_str()]]);
    let mut mutations = vec![json!([
        "external_ids",
        "delete",
        value::from_set([json!(MARK_KEY)])
    ])];
    if !mark.is_empty() {
        mutations.push(json!(["external_ids", "insert", marked(mark)]));
    }
    let operations = [
        wait("Bridge", &by_name, "name", &json!([{ "name": name }])),
        mutate("Bridge", &by_name, &json!(mutations)),
    ];
    let done = client.transact(&operations)?;
    done.map(drop)
        .or_failed(|| format!("cannot mark the Open vSwitch bridge `{name}`"))
}

/// Commits operations as the switch's next configuration; gives its number.
fn commit(client: &mut Client, operations: &[Value]) -> Result<Result<i64, Refusal>> {
    client.monitor()?;
    let mut all = operations.to_vec();
    all.push(mutate(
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
        .hint("initialize it: ovs-vsctl --no-wait init")
    })
}

/// Commits the undo of a change. A refusal is a failure too, although it comes as a result (RFC 7047, 4.1.3).
fn commit_undo(client: &mut Client, operations: &[Value]) -> Result<bool> {
    commit(client, operations)?
        .map(|_| true)
        .or_failed(|| "cannot undo the change".into())
}

/// Commits a deletion. A deletion in the database is final, so a switch that does not follow causes
/// only a warning.
fn removed(client: &mut Client, operations: &[Value], name: &IfName) -> Result<bool> {
    let config = commit(client, operations)?.map_err(|refusal| {
        Error::failed(format!("cannot delete `{name}` from Open vSwitch"))
            .because(refusal)
            .hint("something else changed it meanwhile: repeat the command")
    })?;
    if !client.await_config(config, DELETE_PATIENCE)? {
        tracing::info!(%name, "gone from the database, but ovs-vswitchd does not follow");
    }
    Ok(true)
}

/// Waits until the switch has done a configuration, and reads back what it says of an
/// interface. If the switch cannot use the interface, the error has `cannot`, the reason and `hint`.
fn await_applied(
    client: &mut Client,
    config: i64,
    name: &str,
    cannot: &str,
    hint: &str,
) -> Result<()> {
    if !client.await_config(config, SWITCH_PATIENCE)? {
        return Err(Error::unreachable(format!(
            "ovs-vswitchd has not taken up `{name}` within {} s",
            SWITCH_PATIENCE.as_secs()
        ))
        .hint("see if ovs-vswitchd runs, and its log"));
    }
    let why = match read::interface(client, name)?.map(|found| (found.error, found.ofport)) {
        Some((Some(text), _)) => shown(&text),
        Some((None, Some(0..))) => return Ok(()),
        Some(_) => "ovs-vswitchd cannot use it".into(),
        None => "something else deleted it meanwhile".into(),
    };
    Err(Error::failed(format!("{cannot}: {why}")).hint(hint))
}

/// The error of a change that was then undone, with a hint if the deletion failed too.
fn taken_back(error: Error, deleted: Result<bool>) -> Error {
    match deleted {
        Ok(_) => error,
        Err(why) => error.hint(format!("it is still in the database: {why}")),
    }
}

fn elsewhere(client: &mut Client, name: &str) -> Error {
    let bridge = match read::port_of(client, name) {
        Ok(Some((bridge, _))) => format!(" of the Open vSwitch bridge `{}`", shown(&bridge)),
        _ => " of Open vSwitch".into(),
    };
    Error::conflict(format!("`{name}` is a port{bridge} already"))
        .hint(format!("take it out first: ovs-vsctl del-port {name}"))
}

fn taken_or_failed(cannot: &str, refusal: Refusal) -> Error {
    // Two rows of a table cannot have one name.
    match refusal.name.as_str() {
        "constraint violation" => Error::conflict(cannot.to_owned())
            .because(refusal)
            .hint("`ovs-vsctl show` lists the object with that name"),
        _ => Error::failed(cannot.to_owned()).because(refusal),
    }
}

fn marked(mark: &str) -> Value {
    value::from_map(&BTreeMap::from([(MARK_KEY.to_owned(), mark.to_owned())]))
}

/// Fails the transaction at once unless the rows of that condition are these.
fn wait(table: &str, condition: &Value, column: &str, rows: &Value) -> Value {
    json!({
        "op": "wait", "table": table, "where": condition, "columns": [column],
        "until": "==", "rows": rows, "timeout": 0,
    })
}

/// Fails the transaction at once if there is a row of that name.
fn absent(table: &str, name: &str) -> Value {
    wait(table, &json!([["name", "==", name]]), "name", &json!([]))
}

fn insert_row(table: &str, name: &str, row: &Value) -> Value {
    json!({ "op": "insert", "table": table, "uuid-name": name, "row": row })
}

fn mutate(table: &str, condition: &Value, mutations: &Value) -> Value {
    json!({ "op": "mutate", "table": table, "where": condition, "mutations": mutations })
}
