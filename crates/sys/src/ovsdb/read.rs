//! Reads the state of Open vSwitch from its database.
//!
//! Rows refer to each other by UUID, and are nested here: a bridge has ports, and a port has
//! interfaces. A bridge's *local* port has the bridge's name, and is an `internal` interface on the
//! host. A *system* port is an existing link of the host.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::client::{OvsdbClient, TransactionOutcome};
use super::value;
use netpipe_base::{Error, Result};

pub const OWNER_MARK_EXTERNAL_ID: &str = "netpipe-mark";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OvsBridgeRow {
    pub uuid: String,
    /// The name of the bridge, and of its internal interface on the host.
    pub name: String,
    /// The datapath: `system` or empty for the kernel, `netdev` for user-space switching.
    pub datapath_type: String,
    pub external_ids: BTreeMap<String, String>,
    pub stp: bool,
    pub rstp: bool,
    /// The bridge's ports, sorted by name. Only `list_bridges` fills this in.
    pub ports: Vec<OvsPortRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OvsPortRow {
    pub uuid: String,
    pub name: String,
    /// The VLAN of the port's untagged frames.
    pub tag: Option<u16>,
    /// The VLANs that the port trunks. If this is empty and there is no `tag`, the port carries all
    /// VLANs.
    pub trunks: Vec<u16>,
    /// The port's VLAN mode, such as `access`, `trunk` or `native-tagged`; `None` if the column is
    /// unset.
    pub vlan_mode: Option<String>,
    /// Whether the port is isolated from other protected ports.
    pub protected: bool,
    pub external_ids: BTreeMap<String, String>,
    pub interfaces: Vec<OvsInterfaceRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OvsInterfaceRow {
    pub uuid: String,
    pub name: String,
    /// The interface type, such as `internal` or `vxlan`; empty for an existing link on the host.
    pub kind: String,
    pub options: BTreeMap<String, String>,
    pub external_ids: BTreeMap<String, String>,
    /// Why ovs-vswitchd could not configure the interface, such as that its link does not exist.
    pub error: Option<String>,
    /// The OpenFlow port number: -1 if ovs-vswitchd cannot use the interface, `None` if it has not
    /// tried yet.
    pub ofport: Option<i64>,
}

impl OvsBridgeRow {
    pub fn has_userspace_datapath(&self) -> bool {
        self.datapath_type == "netdev"
    }

    pub fn owner_mark(&self) -> Option<&str> {
        self.external_ids.get(OWNER_MARK_EXTERNAL_ID).map(String::as_str)
    }

    /// Returns the bridge's ports, except the internal port that has the bridge's own name.
    pub fn ports_except_local(&self) -> impl Iterator<Item = &OvsPortRow> {
        self.ports.iter().filter(|port| port.name != self.name)
    }
}

impl OvsPortRow {
    /// Returns whether the port has the owner mark `mark`, or a placeholder for it.
    ///
    /// A port in a Docker network is marked before the container's name is known, so its mark may
    /// have `docker-<ENDPOINT_ID>` in place of that name. Such a port matches any `mark` that
    /// agrees with the part before the placeholder.
    pub fn matches_owner_mark(&self, mark: &str) -> bool {
        let Some(port_mark) = self.owner_mark() else {
            return false;
        };
        if port_mark == mark {
            return true;
        }

        mark_prefix_before_docker_endpoint_id(port_mark)
            .is_some_and(|prefix| mark.starts_with(&format!("{prefix}/")))
    }

    pub fn owner_mark(&self) -> Option<&str> {
        self.external_ids.get(OWNER_MARK_EXTERNAL_ID).map(String::as_str)
    }

    pub fn first_interface(&self) -> Option<&OvsInterfaceRow> {
        self.interfaces.first()
    }

    /// Returns whether all of the port's interfaces are existing links on the host, rather than
    /// tunnels or internal interfaces.
    pub fn has_only_host_link_interfaces(&self) -> bool {
        self.interfaces.iter().all(|interface| matches!(interface.kind.as_str(), "" | "system"))
    }
}

/// Returns `PREFIX` if `mark` is `PREFIX/docker-ID` or `PREFIX/docker-ID/...`, where `ID` is a short
/// Docker endpoint id, such as `0123456789ab`.
fn mark_prefix_before_docker_endpoint_id(mark: &str) -> Option<&str> {
    const ENDPOINT_ID_DIGITS: usize = 12;

    let (prefix, rest) = mark.rsplit_once("/docker-")?;
    let id = rest.split('/').next()?;
    let is_endpoint_id =
        id.len() == ENDPOINT_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_endpoint_id.then_some(prefix)
}

impl OvsInterfaceRow {
    /// Returns whether the interface leads to a remote address, whatever its type.
    pub fn is_tunnel(&self) -> bool {
        self.options.contains_key("remote_ip")
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OvsBridgeQueryResult {
    /// The datapaths that the switch supports.
    pub datapath_types: Vec<String>,
    /// The requested bridge, without its ports; `None` if it does not exist.
    pub bridge: Option<OvsBridgeRow>,
    /// Whether any bridge of the switch has a tunnel interface.
    pub tunnels: bool,
}

const BRIDGE_COLUMNS: &str = "_uuid name datapath_type external_ids stp_enable rstp_enable";
const BRIDGE_COLUMNS_WITH_PORTS: &str =
    "_uuid name datapath_type external_ids stp_enable rstp_enable ports";
const INTERFACE_COLUMNS: &str = "_uuid name type options external_ids error ofport";

/// The interface types that are tunnels to another host (ovs-vswitchd.conf.db(5)).
const TUNNEL_INTERFACE_TYPES: [&str; 5] = ["gre", "vxlan", "geneve", "ip6gre", "erspan"];

/// Reads the named bridge, the supported datapath types, and whether any tunnel exists, in one
/// transaction.
pub fn query_bridge_and_datapaths(
    client: &mut OvsdbClient,
    bridge: &str,
) -> Result<OvsBridgeQueryResult> {
    let mut selects = vec![
        // The empty condition selects all rows, and this table has just one.
        build_select_op("Open_vSwitch", &json!([]), "datapath_types"),
        build_select_op("Bridge", &json!([["name", "==", bridge]]), BRIDGE_COLUMNS),
    ];
    // Add one select for each tunnel type, because the clauses of a condition are joined by "and".
    selects.extend(
        TUNNEL_INTERFACE_TYPES
            .map(|kind| build_select_op("Interface", &json!([["type", "==", kind]]), "_uuid")),
    );
    let mut results = run_selects(client, &selects)?.into_iter();

    let switch_result = results.next().unwrap_or_default();
    let bridge_result = results.next().unwrap_or_default();
    let has_tunnels = results.any(|result| first_row(&result).is_some());
    let switch_row = first_row(&switch_result);
    let bridge_row = first_row(&bridge_result);

    let types = switch_row.map_or_default(|row| value::parse_set(&row["datapath_types"]));
    Ok(OvsBridgeQueryResult {
        datapath_types: types.into_iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        bridge: bridge_row.map(|row| parse_bridge_row(row, Vec::new())),
        tunnels: has_tunnels,
    })
}

/// Lists all bridges with their ports, sorted by name, in one transaction.
pub fn list_bridges(client: &mut OvsdbClient) -> Result<Vec<OvsBridgeRow>> {
    let [bridge_result, port_result, interface_result] = run_selects_into_array(
        client,
        &[
            build_select_op("Bridge", &json!([]), BRIDGE_COLUMNS_WITH_PORTS),
            build_select_ports_op(&json!([])),
            build_select_op("Interface", &json!([]), INTERFACE_COLUMNS),
        ],
    )?;

    // Rows refer to each other by UUID. Move each interface into its port, and each port into its
    // bridge.
    let mut interfaces: BTreeMap<String, OvsInterfaceRow> = select_result_rows(&interface_result)
        .map(|row| (row_uuid(row), parse_interface_row(row)))
        .collect();
    let mut ports: BTreeMap<String, OvsPortRow> = select_result_rows(&port_result)
        .map(|row| (row_uuid(row), parse_port_row(row, &mut interfaces)))
        .collect();

    let mut bridges = Vec::new();
    for row in select_result_rows(&bridge_result) {
        let port_uuids = parse_uuid_set(&row["ports"]);
        let mut bridge_ports: Vec<_> =
            port_uuids.iter().filter_map(|uuid| ports.remove(uuid)).collect();
        bridge_ports.sort_by(|a, b| a.name.cmp(&b.name));
        bridges.push(parse_bridge_row(row, bridge_ports));
    }
    bridges.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(bridges)
}

/// Looks up the port `name`, and returns its bridge's name and its row. Of the port's interfaces,
/// only the interface that is also called `name` is read.
pub fn find_port_and_bridge(
    client: &mut OvsdbClient,
    name: &str,
) -> Result<Option<(String, OvsPortRow)>> {
    let by_name = json!([["name", "==", name]]);
    let [port_result, interface_result] = run_selects_into_array(
        client,
        &[
            build_select_ports_op(&by_name),
            build_select_op("Interface", &by_name, INTERFACE_COLUMNS),
        ],
    )?;
    let Some(row) = first_row(&port_result) else {
        return Ok(None);
    };

    let mut interfaces = select_result_rows(&interface_result)
        .map(|row| (row_uuid(row), parse_interface_row(row)))
        .collect();
    let port = parse_port_row(row, &mut interfaces);

    // A port's row does not name its bridge, so search for the bridge that refers to the port.
    let has_this_port = json!([["ports", "includes", value::encode_uuid(&port.uuid)]]);
    let [bridge_result] =
        run_selects_into_array(client, &[build_select_op("Bridge", &has_this_port, "name")])?;
    let bridge = first_row(&bridge_result).map(|row| string_or_empty(&row["name"]));
    Ok(bridge.map(|bridge| (bridge, port)))
}

pub(super) fn find_bridge_with_port_uuids(
    client: &mut OvsdbClient,
    name: &str,
) -> Result<Option<(OvsBridgeRow, Vec<String>)>> {
    let by_name = json!([["name", "==", name]]);
    let [result] = run_selects_into_array(
        client,
        &[build_select_op("Bridge", &by_name, BRIDGE_COLUMNS_WITH_PORTS)],
    )?;
    let row = first_row(&result);
    Ok(row.map(|row| (parse_bridge_row(row, Vec::new()), parse_uuid_set(&row["ports"]))))
}

pub(super) fn find_interface(
    client: &mut OvsdbClient,
    name: &str,
) -> Result<Option<OvsInterfaceRow>> {
    let by_name = json!([["name", "==", name]]);
    let [result] = run_selects_into_array(
        client,
        &[build_select_op("Interface", &by_name, INTERFACE_COLUMNS)],
    )?;
    Ok(first_row(&result).map(parse_interface_row))
}

/// Builds a select of `columns`, which are separated by spaces, from the rows that match
/// `condition`.
fn build_select_op(table: &str, condition: &Value, columns: &str) -> Value {
    let columns: Vec<_> = columns.split(' ').collect();
    json!({ "op": "select", "table": table, "where": condition, "columns": columns })
}

/// Builds a select for all columns of the matching ports. Servers before 2.7 reject a request that
/// names the column `protected`.
fn build_select_ports_op(condition: &Value) -> Value {
    json!({ "op": "select", "table": "Port", "where": condition })
}

/// Runs the selects as one transaction, so that their results are consistent with each other.
fn run_selects(client: &mut OvsdbClient, operations: &[Value]) -> Result<Vec<Value>> {
    match client.transact(operations)? {
        TransactionOutcome::Committed(results) => Ok(results),
        TransactionOutcome::Rejected(transaction_error) => {
            Err(Error::failed(format!("cannot read the database at `{}`", client.remote()))
                .with_cause(transaction_error)
                .with_hint("it may be older than Open vSwitch 2.4, or belong to another program"))
        }
    }
}

/// Runs a fixed number of selects, so that the caller can name each result.
fn run_selects_into_array<const N: usize>(
    client: &mut OvsdbClient,
    operations: &[Value; N],
) -> Result<[Value; N]> {
    let mut results = run_selects(client, operations)?.into_iter();
    Ok(std::array::from_fn(|_| results.next().unwrap_or_default()))
}

fn first_row(result: &Value) -> Option<&Value> {
    select_result_rows(result).next()
}

fn select_result_rows(result: &Value) -> impl Iterator<Item = &Value> {
    let rows = result.get("rows").and_then(Value::as_array);
    rows.into_iter().flatten()
}

fn row_uuid(row: &Value) -> String {
    value::parse_uuid(&row["_uuid"]).unwrap_or_default()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn parse_uuid_set(set: &Value) -> Vec<String> {
    value::parse_set(set).into_iter().filter_map(value::parse_uuid).collect()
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
        rstp: row["rstp_enable"] == true,
        ports,
    }
}

/// Parses a port, and moves its interfaces out of `interfaces`, which is keyed by UUID.
pub(super) fn parse_port_row(
    row: &Value,
    interfaces: &mut BTreeMap<String, OvsInterfaceRow>,
) -> OvsPortRow {
    OvsPortRow {
        uuid: row_uuid(row),
        name: string_or_empty(&row["name"]),
        tag: value::parse_optional(&row["tag"]).and_then(parse_vlan_id),
        trunks: value::parse_set(&row["trunks"]).into_iter().filter_map(parse_vlan_id).collect(),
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
