//! The records of netpipe: JSON values with a version.

use std::net::IpAddr;

use md5::{Digest, Md5};
use serde::{Deserialize, Serialize, Serializer};

pub use crate::attachment::{
    AttachmentRecord, ContainerDnsNamesAndServers, LO_DISABLE_IPV6_SYSCTL, SavedRoutesAndSysctls,
};
pub use crate::engine_network::{EngineNetworkMembership, EngineNetworkName};
use crate::host_address::HostLinkId;
use crate::inherited_settings::InheritedNetworkSettings;
pub use crate::lifecycle::RecordState;
use crate::sharing::SharedObjectOwnership;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_spec::{
    IfName, NetworkName, NetworkSpec, OWNER_MARK_PREFIX, StoreId, Target, TopologyName,
    escape_and_truncate,
};

/// In which network namespace a link is, or a step happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetnsSide {
    Host,
    Target,
}

pub const RECORD_VERSION: u32 = 1;

/// The version of a network with access lists or an exit. Release 0.2.0 skips unknown fields, and would start containers in
/// such a network without them.
const VERSION_WITH_ACCESS_LISTS: u32 = 2;

/// The same for port security and release 0.4.0.
const VERSION_WITH_PORT_SECURITY: u32 = 3;

const VERSION_1_JSON_PREFIX: &[u8] = br#"{"version":1,"#;

/// The alias of a bridge made by `netpipe bridge add`: it stays until `bridge del`.
pub const PERMANENT_BRIDGE_OWNER_MARK: &str = "netpipe:bridge";

/// The alias of a bridge that an attachment had made: it goes with its last port. Bridges
/// of before stores had ids are marked without one.
pub fn auto_bridge_owner_mark(store: Option<StoreId>) -> String {
    match store {
        Some(id) => format!("{OWNER_MARK_PREFIX}bridge:auto:{id}"),
        None => format!("{OWNER_MARK_PREFIX}bridge:auto"),
    }
}

/// Whether an alias is that of a bridge which an attachment had made, of whichever store.
pub fn is_auto_bridge_mark(alias: &str) -> bool {
    let unnamed = auto_bridge_owner_mark(None);
    let rest = alias.strip_prefix(unnamed.as_str());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

/// The alias of the host's end of an attachment, from its store and its owner's text.
pub fn format_owner_mark(store: Option<StoreId>, owner: &str) -> String {
    let alias = match store {
        Some(id) => format!("{OWNER_MARK_PREFIX}{id}/{owner}"),
        None => format!("{OWNER_MARK_PREFIX}{owner}"),
    };
    truncate_with_digest(alias, MAX_OWNER_MARK_BYTES)
}

/// The text itself if it fits into so many bytes, or else its start and a digest of the whole:
/// names of containers and groups may differ at their very end only.
pub(super) fn truncate_with_digest(text: String, longest: usize) -> String {
    if text.len() <= longest {
        return text;
    }
    let digest = u128::from_be_bytes(Md5::digest(&text).into()) >> 64;
    let start = text.floor_char_boundary(longest - DIGEST_SUFFIX_BYTES);
    format!("{}~{digest:016x}", &text[..start])
}

/// Whether the owner in an alias may be shortened, so that it tells of none.
pub fn mark_may_be_truncated(alias: &str) -> bool {
    // A character that is left out for its last byte leaves up to three bytes unused.
    alias.len() + 3 >= MAX_OWNER_MARK_BYTES
}

/// The most bytes of an alias: it has to be shorter than IFALIASZ, 256, with a NUL at its end
/// (`dev_set_alias` in net/core/dev.c).
pub const MAX_OWNER_MARK_BYTES: usize = 254;

/// The replacement for the rest of a shortened mark: a sign and 16 hex digits.
const DIGEST_SUFFIX_BYTES: usize = 17;

/// The owner of an address: one attachment of one host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentId {
    pub host: String,
    /// The target under its canonical name.
    pub target: Target,
    pub ifname: IfName,
}

impl std::fmt::Display for AttachmentId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.host, self.target, self.ifname)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRecord {
    pub version: u32,
    /// Its owner; none for a reserved address that nobody uses.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub owner: Option<AttachmentId>,
    /// Whether it was reserved before its owner took it, and stays reserved afterwards.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub reserved: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub note: Option<String>,
    /// The address's own network, if this entry only blocks it in the address space of the link.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub of: Option<NetworkName>,
    /// The next holder, if a store that had lost records gave the address out twice.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rival: Option<Box<AddressRecord>>,
    /// The link that has it, if it is an address of a host.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub holder: Option<HostLinkId>,
}

pub fn encode<T: Serialize>(record: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(record).or_fail_with(|| "cannot write a record".into())
}

/// Reads a record. Values come from a store that others write too: they are hostile
/// until every part has passed its own grammar.
///
/// # Errors
/// If it is no such record, or a newer program's.
pub fn decode<T: for<'de> Deserialize<'de>>(key: &[u8], value: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct VersionField {
        version: u32,
    }
    let name = || escape_and_truncate(&String::from_utf8_lossy(key));
    let unreadable = |error| {
        Error::failed(format!("the record `{}` is not netpipe's", name()))
            .with_cause(error)
            .with_hint("something else wrote it; delete it if nothing needs it")
    };
    // To read a record twice would be a third of the time that reading it takes.
    let VersionField { version } = if value.starts_with(VERSION_1_JSON_PREFIX) {
        VersionField {
            version: RECORD_VERSION,
        }
    } else {
        serde_json::from_slice(value).map_err(unreadable)?
    };
    let is_network = || crate::keys::parse_network_name(key).is_some();
    let newest = if version > RECORD_VERSION && is_network() {
        VERSION_WITH_PORT_SECURITY
    } else {
        RECORD_VERSION
    };
    if version > newest {
        return Err(
            Error::failed(format!("the record `{}` is of version {version}", name())).with_hint(
                format!("this netpipe knows up to version {newest}: upgrade it"),
            ),
        );
    }
    serde_json::from_slice(value).map_err(unreadable)
}

/// An address that no container gets while an engine's network is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpExcludedForEngineNetwork {
    pub ip: IpAddr,
    /// That network.
    pub user: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    #[serde(flatten, serialize_with = "serialize_network_with_version")]
    pub spec: NetworkSpec,
    /// Its earlier settings, if it was changed under members that do not record what they have inherited.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub original: Option<Box<InheritedNetworkSettings>>,
    /// The number of its tenant, which names the router's uplink and gives it its addresses. All networks
    /// of a tenant have the same, so the tenant needs no record.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub router: Option<u16>,
    /// Its number among the tenant's networks of layer 2, which gives it its VNI in a fabric.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub segment: Option<u8>,
    /// Its tenant's limit on connections to the outside, unless that is the default. All networks of a tenant
    /// have the same.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub max_connections: Option<u32>,
    /// The networks of engines for which it was added; none if somebody registered it.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub users: Vec<String>,
    /// Those of its gateways and excluded addresses that are there for networks of engines.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub kept_off: Vec<IpExcludedForEngineNetwork>,
    /// What earlier releases read and write instead of [`SharedObjectOwnership::inherited`].
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub compose: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(skip_serializing_if = "SharedObjectOwnership::is_empty", default)]
    pub sharing: SharedObjectOwnership,
}

/// A network's version follows from its contents, so that no writer can get it wrong.
fn serialize_network_with_version<S: Serializer>(
    spec: &NetworkSpec,
    out: S,
) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct VersionedSpec<'s> {
        version: u32,
        #[serde(flatten)]
        spec: &'s NetworkSpec,
    }
    let version = match spec.has_access_lists_or_exit() {
        _ if spec.port_security => VERSION_WITH_PORT_SECURITY,
        true => VERSION_WITH_ACCESS_LISTS,
        false => RECORD_VERSION,
    };
    VersionedSpec { version, spec }.serialize(out)
}

impl NetworkRecord {
    /// The user of a network that CNI's `ipMasq` has asked for.
    pub const CNI_USER: &str = "cni";

    /// The placeholder user of a network whose Docker pools are gone while it is still in use.
    pub const PLACEHOLDER_USER: &str = "left";

    /// The network in a key and its value; none for another key, or an unreadable value.
    pub fn from_key_value(key: &[u8], value: &[u8]) -> Option<(NetworkName, Self)> {
        Some((
            crate::keys::parse_network_name(key)?,
            decode(key, value).ok()?,
        ))
    }

    /// A network of Docker's that takes addresses from it is a user too.
    pub fn is_for_cni(&self) -> bool {
        self.users.iter().any(|user| user == Self::CNI_USER)
    }

    /// Whether Docker and Podman get a network of its name. One that was added for an engine goes with
    /// that engine's last container, which another engine's network would prevent.
    pub fn is_mirrored_to_engines(&self) -> bool {
        self.spec.is_managed() && self.users.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        AddressRecord, MAX_OWNER_MARK_BYTES, NetworkRecord, RECORD_VERSION, VERSION_1_JSON_PREFIX,
        decode, encode, format_owner_mark, mark_may_be_truncated,
    };

    #[test]
    fn only_a_network_with_lists_or_an_exit_has_the_second_version() {
        let key = b"/netpipe/v1/networks/shop";
        let text = br#"{"version":2,"subnets":[],"gateways":[],"ranges":[],"exclude":[],"tenant":"a","in":"any"}"#;
        let mut record: NetworkRecord = decode(key, text).unwrap();
        assert_eq!(encode(&record).unwrap(), text);
        (record.spec.inbound, record.spec.exit) = (None, "wg0".parse().ok());
        assert!(encode(&record).unwrap().starts_with(br#"{"version":2,"#));
        record.spec.exit = None;
        assert!(encode(&record).unwrap().starts_with(VERSION_1_JSON_PREFIX));
        assert!(decode::<NetworkRecord>(key, br#"{"version":4}"#).is_err());
    }

    #[test]
    fn the_version_comes_first() {
        let record = AddressRecord {
            version: RECORD_VERSION,
            owner: None,
            reserved: false,
            note: Some("printer".into()),
            of: None,
            rival: None,
            holder: None,
        };
        let value = encode(&record).unwrap();
        assert!(value.starts_with(VERSION_1_JSON_PREFIX));
        assert_eq!(decode::<AddressRecord>(b"k", &value).unwrap(), record);
        // A second version is not overlooked.
        assert!(decode::<AddressRecord>(b"k", br#"{"version":1,"version":2}"#).is_err());
    }

    #[test]
    fn long_marks_are_shortened_and_differ() {
        let store = Some("0123abcd".parse().unwrap());
        let short = "h1/netns:blue/eth1";
        assert_eq!(
            format_owner_mark(store, short),
            format!("netpipe:0123abcd/{short}")
        );
        let of = |last: &str| {
            format_owner_mark(store, &format!("h1/netns:{}{last}/eth1", "é".repeat(120)))
        };
        let one = of("a");
        let other = of("b");
        assert!(one != other && one == of("a"));
        assert!(one.len() <= MAX_OWNER_MARK_BYTES && mark_may_be_truncated(&one));
        assert!(one.starts_with("netpipe:0123abcd/h1/netns:é"));
        assert!(!mark_may_be_truncated(&format_owner_mark(store, short)));
    }

    #[test]
    fn hostile_values_are_refused() {
        for bad in [
            "",
            "garbage",
            "{}",
            r#"{"version":2}"#,
            r#"{"version":"1"}"#,
            r#"{"version":1,"owner":{"host":"h","target":"-x","ifname":"eth1"}}"#,
            r#"{"version":1,"owner":{"host":"h","target":"web","ifname":"../../etc"}}"#,
        ] {
            assert!(
                decode::<AddressRecord>(b"k", bad.as_bytes()).is_err(),
                "{bad} was accepted"
            );
        }
        assert!(decode::<AddressRecord>(b"k", br#"{"version":1,"later":true}"#).is_ok());
    }
}
