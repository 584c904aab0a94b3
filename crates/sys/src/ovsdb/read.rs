//! Reads the state of a switch from the database.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::client::OvsdbClient;
use super::value;
use netpipe_base::{Error, Result};

pub const OWNER_MARK_EXTERNAL_ID: &str = "netpipe-mark";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OvsBridgeRow {
    pub uuid: String,
    /// Its name, and that of the interface which is the host's end of it.
    pub name: String,
    /// Where frames are switched: `system` (or nothing) in the kernel, `netdev` in the daemon.
    pub datapath_type: String,
    pub external_ids: BTreeMap<String, String>,
    pub stp: bool,
    pub ports: Vec<OvsPortRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OvsPortRow {
    pub uuid: String,
    pub name: String,
    /// The VLAN of its untagged frames.
    pub tag: Option<u16>,
    /// The VLANs it carries tagged; with none of them and no tag, all.
    pub trunks: Vec<u16>,
    /// `access`, `trunk`, `native-tagged`…, if the database says so.
    pub vlan_mode: Option<String>,
    /// Whether it exchanges no frames with other protected ports.
    pub protected: bool,
    pub external_ids: BTreeMap<String, String>,
    pub interfaces: Vec<OvsInterfaceRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OvsInterfaceRow {
    pub uuid: String,
    pub name: String,
    /// `internal`, `vxlan`…; nothing for a link of the host.
    pub kind: String,
    pub options: BTreeMap<String, String>,
    pub external_ids: BTreeMap<String, String>,
    pub error: Option<String>,
    /// Its number in the switch; -1 if it cannot use it, none if it has not tried.
    pub ofport: Option<i64>,
}

impl OvsBridgeRow {
    pub fn has_userspace_datapath(&self) -> bool {
        self.datapath_type == "netdev"
    }

    pub fn owner_mark(&self) -> Option<&str> {
        self.external_ids
            .get(OWNER_MARK_EXTERNAL_ID)
            .map(String::as_str)
    }

    /// Its ports but for the host's own.
    pub fn ports_except_local(&self) -> impl Iterator<Item = &OvsPortRow> {
        self.ports.iter().filter(|port| port.name != self.name)
    }
}

impl OvsPortRow {
    /// Whether it belongs to the owner of this mark. The port of a Docker network keeps the mark from before Docker
    /// named the container, whose target is `docker-` and the endpoint's id.
    pub fn matches_owner_mark(&self, mark: &str) -> bool {
        let is_id = |id: &str| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit());
        let is_early = |(host, rest): (&str, &str)| {
            mark.starts_with(&format!("{host}/")) && rest.split('/').next().is_some_and(is_id)
        };
        self.owner_mark()
            .is_some_and(|own| own == mark || own.rsplit_once("/docker-").is_some_and(is_early))
    }

    pub fn owner_mark(&self) -> Option<&str> {
        self.external_ids
            .get(OWNER_MARK_EXTERNAL_ID)
            .map(String::as_str)
    }

    pub fn first_interface(&self) -> Option<&OvsInterfaceRow> {
        self.interfaces.first()
    }

    pub fn is_system_port(&self) -> bool {
        self.interfaces
            .iter()
            .all(|interface| matches!(interface.kind.as_str(), "" | "system"))
    }
}

impl OvsInterfaceRow {
    pub fn is_tunnel(&self) -> bool {
        self.options.contains_key("remote_ip")
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridgeAndDatapathTypes {
    pub datapath_types: Vec<String>,
    pub bridge: Option<OvsBridgeRow>,
    pub tunnels: bool,
}

const BRIDGE_COLUMNS: &str = "_uuid name datapath_type external_ids stp_enable";
const BRIDGE_COLUMNS_WITH_PORTS: &str = "_uuid name datapath_type external_ids stp_enable ports";
const INTERFACE_COLUMNS: &str = "_uuid name type options external_ids error ofport";

/// The kinds of interface that lead to another host (ovs-vswitchd.conf.db(5)).
const TUNNEL_INTERFACE_TYPES: [&str; 5] = ["gre", "vxlan", "geneve", "ip6gre", "erspan"];

/// The bridge of that name, and what can be made. One question to the server.
pub fn query_bridge_and_datapaths(
    client: &mut OvsdbClient,
    bridge: &str,
) -> Result<OvsBridgeAndDatapathTypes> {
    let mut asked = vec![
        build_select_op("Open_vSwitch", &json!([]), "datapath_types"),
        build_select_op("Bridge", &json!([["name", "==", bridge]]), BRIDGE_COLUMNS),
    ];
    asked.extend(
        TUNNEL_INTERFACE_TYPES
            .map(|kind| build_select_op("Interface", &json!([["type", "==", kind]]), "_uuid")),
    );
    let answers = run_selects(client, &asked)?;
    let types = select_result_rows(&answers[0])
        .next()
        .map(|row| &row["datapath_types"]);
    let text = |value: &Value| value.as_str().map(str::to_owned);
    Ok(OvsBridgeAndDatapathTypes {
        datapath_types: types
            .map(|types| {
                value::parse_set(types)
                    .into_iter()
                    .filter_map(text)
                    .collect()
            })
            .unwrap_or_default(),
        bridge: select_result_rows(&answers[1])
            .next()
            .map(|row| parse_bridge_row(row, Vec::new())),
        tunnels: answers[2..]
            .iter()
            .any(|answer| select_result_rows(answer).next().is_some()),
    })
}

/// Every bridge with its ports, sorted by name. One question to the server.
pub fn list_bridges(client: &mut OvsdbClient) -> Result<Vec<OvsBridgeRow>> {
    let answers = run_selects(
        client,
        &[
            build_select_op("Bridge", &json!([]), BRIDGE_COLUMNS_WITH_PORTS),
            build_select_ports_op(&json!([])),
            build_select_op("Interface", &json!([]), INTERFACE_COLUMNS),
        ],
    )?;
    let mut interfaces: BTreeMap<String, OvsInterfaceRow> = select_result_rows(&answers[2])
        .map(|row| (row_uuid(row), parse_interface_row(row)))
        .collect();
    let mut ports: BTreeMap<String, OvsPortRow> = select_result_rows(&answers[1])
        .map(|row| (row_uuid(row), parse_port_row(row, &mut interfaces)))
        .collect();
    let mut all: Vec<OvsBridgeRow> = select_result_rows(&answers[0])
        .map(|row| {
            let own = parse_uuid_set(&row["ports"]);
            let mut own: Vec<_> = own.iter().filter_map(|uuid| ports.remove(uuid)).collect();
            own.sort_by(|one, other| one.name.cmp(&other.name));
            parse_bridge_row(row, own)
        })
        .collect();
    all.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(all)
}

pub fn find_port_and_bridge(
    client: &mut OvsdbClient,
    name: &str,
) -> Result<Option<(String, OvsPortRow)>> {
    let by_name = json!([["name", "==", name]]);
    let answers = run_selects(
        client,
        &[
            build_select_ports_op(&by_name),
            build_select_op("Interface", &by_name, INTERFACE_COLUMNS),
        ],
    )?;
    let Some(row) = select_result_rows(&answers[0]).next() else {
        return Ok(None);
    };
    let mut interfaces = select_result_rows(&answers[1])
        .map(|row| (row_uuid(row), parse_interface_row(row)))
        .collect();
    let port = parse_port_row(row, &mut interfaces);
    let includes = json!([["ports", "includes", value::encode_uuid(&port.uuid)]]);
    let answers = run_selects(client, &[build_select_op("Bridge", &includes, "name")])?;
    let bridge = select_result_rows(&answers[0])
        .next()
        .map(|row| string_or_empty(&row["name"]));
    Ok(bridge.map(|bridge| (bridge, port)))
}

pub(super) fn find_bridge_with_port_uuids(
    client: &mut OvsdbClient,
    name: &str,
) -> Result<Option<(OvsBridgeRow, Vec<String>)>> {
    let by_name = json!([["name", "==", name]]);
    let answers = run_selects(
        client,
        &[build_select_op(
            "Bridge",
            &by_name,
            BRIDGE_COLUMNS_WITH_PORTS,
        )],
    )?;
    let found = select_result_rows(&answers[0]).next();
    Ok(found.map(|row| {
        (
            parse_bridge_row(row, Vec::new()),
            parse_uuid_set(&row["ports"]),
        )
    }))
}

pub(super) fn find_interface(
    client: &mut OvsdbClient,
    name: &str,
) -> Result<Option<OvsInterfaceRow>> {
    let by_name = json!([["name", "==", name]]);
    let answers = run_selects(
        client,
        &[build_select_op("Interface", &by_name, INTERFACE_COLUMNS)],
    )?;
    Ok(select_result_rows(&answers[0])
        .next()
        .map(parse_interface_row))
}

fn build_select_op(table: &str, condition: &Value, columns: &str) -> Value {
    let columns: Vec<_> = columns.split(' ').collect();
    json!({ "op": "select", "table": table, "where": condition, "columns": columns })
}

/// Asks for all columns, because a server before 2.7 refuses a request that names `protected`.
fn build_select_ports_op(condition: &Value) -> Value {
    json!({ "op": "select", "table": "Port", "where": condition })
}

fn run_selects(client: &mut OvsdbClient, operations: &[Value]) -> Result<Vec<Value>> {
    client.transact(operations)?.map_err(|refusal| {
        Error::failed(format!("cannot read the database at `{}`", client.remote()))
            .with_cause(refusal)
            .with_hint("it may be older than Open vSwitch 2.4, or belong to another program")
    })
}

fn select_result_rows(answer: &Value) -> impl Iterator<Item = &Value> {
    let rows = answer.get("rows").and_then(Value::as_array);
    rows.into_iter().flatten()
}

fn row_uuid(row: &Value) -> String {
    value::parse_uuid(&row["_uuid"]).unwrap_or_default()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn parse_uuid_set(set: &Value) -> Vec<String> {
    value::parse_set(set)
        .into_iter()
        .filter_map(value::parse_uuid)
        .collect()
}

fn parse_vlan_id(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok()
}

fn parse_bridge_row(row: &Value, ports: Vec<OvsPortRow>) -> OvsBridgeRow {
    OvsBridgeRow {
        uuid: row_uuid(row),
        name: string_or_empty(&row["name"]),
        datapath_type: string_or_empty(&row["datapath_type"]),
        external_ids: value::parse_string_map(&row["external_ids"]),
        stp: row["stp_enable"] == true,
        ports,
    }
}

pub(super) fn parse_port_row(
    row: &Value,
    interfaces: &mut BTreeMap<String, OvsInterfaceRow>,
) -> OvsPortRow {
    OvsPortRow {
        uuid: row_uuid(row),
        name: string_or_empty(&row["name"]),
        tag: value::parse_optional(&row["tag"]).and_then(parse_vlan_id),
        trunks: value::parse_set(&row["trunks"])
            .into_iter()
            .filter_map(parse_vlan_id)
            .collect(),
        vlan_mode: value::parse_optional(&row["vlan_mode"]).map(string_or_empty),
        protected: row["protected"] == true,
        external_ids: value::parse_string_map(&row["external_ids"]),
        interfaces: parse_uuid_set(&row["interfaces"])
            .iter()
            .filter_map(|uuid| interfaces.remove(uuid))
            .collect(),
    }
}

pub(super) fn parse_interface_row(row: &Value) -> OvsInterfaceRow {
    OvsInterfaceRow {
        uuid: row_uuid(row),
        name: string_or_empty(&row["name"]),
        kind: string_or_empty(&row["type"]),
        options: value::parse_string_map(&row["options"]),
        external_ids: value::parse_string_map(&row["external_ids"]),
        error: value::parse_optional(&row["error"]).map(string_or_empty),
        ofport: value::parse_optional(&row["ofport"]).and_then(Value::as_i64),
    }
}
