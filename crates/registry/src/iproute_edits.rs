//! What `netpipe route`, `rule` and `tc` have changed of the settings that netpipe gave a link.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IprouteEdits {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteEdit>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deleted_rules: Vec<DeletedRule>,
    /// Holds only until the link is created or shaped again, because the qdiscs are not recorded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_changed_qdiscs: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteEdit {
    pub destination: IpNetwork,
    /// `None` is the main table.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub table: Option<u32>,
    pub now: EditedNextHop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EditedNextHop {
    Deleted,
    OtherLink,
    /// The same link, with another gateway or none.
    Via(Option<IpAddr>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedRule {
    pub source: IpAddr,
    pub table: u32,
}

impl IprouteEdits {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn find_route(&self, table: Option<u32>, destination: IpNetwork) -> Option<EditedNextHop> {
        let mut edits = self.routes.iter();
        let edit = edits.find(|edit| edit.table == table && edit.destination == destination)?;
        Some(edit.now)
    }
}
