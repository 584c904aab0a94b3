//! The records of netpipe: JSON values with a version.

use std::net::IpAddr;

use md5::{Digest, Md5};
use serde::{Deserialize, Serialize, Serializer};

pub use crate::attachment::{AttachmentRecord, ContainerDns, IPV6_OF_LOOPBACK, Saved};
pub use crate::engine_network::{EngineNetwork, EngineNetworkName};
use crate::host_address::HostLink;
use crate::inherited::MemberSettings;
pub use crate::lifecycle::State;
use crate::sharing::Sharing;
use netpipe_base::{Context as _, Error, Result};
use netpipe_spec::{IfName, MARK, NetworkName, NetworkSpec, StoreId, Target, TopologyName, shown};

/// In which network namespace a link is, or a step happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Host,
    Target,
}

pub const VERSION: u32 = 1;

/// The version of a network with access lists or an exit. Release 0.2.0 skips unknown fields, and would start containers in
/// such a network without them.
const VERSION_WITH_LISTS: u32 = 2;

/// The same for port security and release 0.4.0.
const VERSION_WITH_PORT_SECURITY: u32 = 3;

const OWN_START: &[u8] = br#"{"version":1,"#;

/// The alias of a bridge made by `netpipe bridge add`: it stays until `bridge del`.
pub const OWN_BRIDGE: &str = "netpipe:bridge";

/// The alias of a bridge that an attachment had made: it goes with its last port. Bridges
/// of before stores had ids are marked without one.
pub fn auto_bridge(store: Option<StoreId>) -> String {
    match store {
        Some(id) => format!("{MARK}bridge:auto:{id}"),
        None => format!("{MARK}bridge:auto"),
    }
}

/// Whether an alias is that of a bridge which an attachment had made, of whichever store.
pub fn is_auto_bridge(alias: &str) -> bool {
    let unnamed = auto_bridge(None);
    let rest = alias.strip_prefix(unnamed.as_str());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

/// The alias of the host's end of an attachment, from its store and its owner's text.
pub fn mark(store: Option<StoreId>, owner: &str) -> String {
    let alias = match store {
        Some(id) => format!("{MARK}{id}/{owner}"),
        None => format!("{MARK}{owner}"),
    };
    shortened(alias, LONGEST_MARK)
}

/// The text itself if it fits into so many bytes, or else its start and a digest of the whole:
/// names of containers and groups may differ at their very end only.
pub(super) fn shortened(text: String, longest: usize) -> String {
    if text.len() <= longest {
        return text;
    }
    let digest = u128::from_be_bytes(Md5::digest(&text).into()) >> 64;
    let start = text.floor_char_boundary(longest - DIGEST);
    format!("{}~{digest:016x}", &text[..start])
}

/// Whether the owner in an alias may be shortened, so that it tells of none.
pub fn may_be_shortened(alias: &str) -> bool {
    // A character that is left out for its last byte leaves up to three bytes unused.
    alias.len() + 3 >= LONGEST_MARK
}

/// The most bytes of an alias: it has to be shorter than IFALIASZ, 256, with a NUL at its end
/// (`dev_set_alias` in net/core/dev.c).
pub const LONGEST_MARK: usize = 254;

/// The replacement for the rest of a shortened mark: a sign and 16 hex digits.
const DIGEST: usize = 17;

/// The owner of an address: one attachment of one host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Owner {
    pub host: String,
    /// The target under its canonical name.
    pub target: Target,
    pub ifname: IfName,
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.host, self.target, self.ifname)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRecord {
    pub version: u32,
    /// Its owner; none for a reserved address that nobody uses.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub owner: Option<Owner>,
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
    pub holder: Option<HostLink>,
}

pub fn encode<T: Serialize>(record: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(record).or_failed(|| "cannot write a record".into())
}

/// Reads a record. Values come from a store that others write too: they are hostile
/// until every part has passed its own grammar.
///
/// # Errors
/// If it is no such record, or a newer program's.
pub fn decode<T: for<'de> Deserialize<'de>>(key: &[u8], value: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    let name = || shown(&String::from_utf8_lossy(key));
    let unreadable = |error| {
        Error::failed(format!("the record `{}` is not netpipe's", name()))
            .because(error)
            .hint("something else wrote it; delete it if nothing needs it")
    };
    // To read a record twice would be a third of the time that reading it takes.
    let Versioned { version } = match value.starts_with(OWN_START) {
        true => Versioned { version: VERSION },
        false => serde_json::from_slice(value).map_err(unreadable)?,
    };
    let is_network = || crate::keys::parse_network(key).is_some();
    let newest = match version > VERSION && is_network() {
        true => VERSION_WITH_PORT_SECURITY,
        false => VERSION,
    };
    if version > newest {
        return Err(
            Error::failed(format!("the record `{}` is of version {version}", name())).hint(
                format!("this netpipe knows up to version {newest}: upgrade it"),
            ),
        );
    }
    serde_json::from_slice(value).map_err(unreadable)
}

/// An address that no container gets while an engine's network is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptOff {
    pub ip: IpAddr,
    /// That network.
    pub user: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    #[serde(flatten, serialize_with = "with_version")]
    pub spec: NetworkSpec,
    /// Its earlier settings, if it was changed under members that do not record what they have inherited.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub original: Option<Box<MemberSettings>>,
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
    pub kept_off: Vec<KeptOff>,
    /// What earlier releases read and write instead of [`Sharing::inherited`].
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub compose: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(skip_serializing_if = "Sharing::is_empty", default)]
    pub sharing: Sharing,
}

/// A network's version follows from its contents, so that no writer can get it wrong.
fn with_version<S: Serializer>(spec: &NetworkSpec, out: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Versioned<'s> {
        version: u32,
        #[serde(flatten)]
        spec: &'s NetworkSpec,
    }
    let version = match spec.is_restricted() {
        _ if spec.port_security => VERSION_WITH_PORT_SECURITY,
        true => VERSION_WITH_LISTS,
        false => VERSION,
    };
    Versioned { version, spec }.serialize(out)
}

impl NetworkRecord {
    /// The user of a network that CNI's `ipMasq` has asked for.
    pub const CNI: &str = "cni";

    /// The placeholder user of a network whose Docker pools are gone while it is still in use.
    pub const LEFT: &str = "left";

    /// The network in a key and its value; none for another key, or an unreadable value.
    pub fn at(key: &[u8], value: &[u8]) -> Option<(NetworkName, Self)> {
        Some((crate::keys::parse_network(key)?, decode(key, value).ok()?))
    }

    /// A network of Docker's that takes addresses from it is a user too.
    pub fn is_for_cni(&self) -> bool {
        self.users.iter().any(|user| user == Self::CNI)
    }

    /// Whether Docker and Podman get a network of its name. One that was added for an engine goes with
    /// that engine's last container, which another engine's network would prevent.
    pub fn is_for_all_engines(&self) -> bool {
        self.spec.is_served() && self.users.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        AddressRecord, LONGEST_MARK, NetworkRecord, OWN_START, VERSION, decode, encode, mark,
        may_be_shortened,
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
        assert!(encode(&record).unwrap().starts_with(OWN_START));
        assert!(decode::<NetworkRecord>(key, br#"{"version":4}"#).is_err());
    }

    #[test]
    fn the_version_comes_first() {
        let record = AddressRecord {
            version: VERSION,
            owner: None,
            reserved: false,
            note: Some("printer".into()),
            of: None,
            rival: None,
            holder: None,
        };
        let value = encode(&record).unwrap();
        assert!(value.starts_with(OWN_START));
        assert_eq!(decode::<AddressRecord>(b"k", &value).unwrap(), record);
        // A second version is not overlooked.
        assert!(decode::<AddressRecord>(b"k", br#"{"version":1,"version":2}"#).is_err());
    }

    #[test]
    fn long_marks_are_shortened_and_differ() {
        let store = Some("0123abcd".parse().unwrap());
        let short = "h1/netns:blue/eth1";
        assert_eq!(mark(store, short), format!("netpipe:0123abcd/{short}"));
        let of = |last: &str| mark(store, &format!("h1/netns:{}{last}/eth1", "é".repeat(120)));
        let (one, other) = (of("a"), of("b"));
        assert!(one != other && one == of("a"));
        assert!(one.len() <= LONGEST_MARK && may_be_shortened(&one));
        assert!(one.starts_with("netpipe:0123abcd/h1/netns:é"));
        assert!(!may_be_shortened(&mark(store, short)));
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
