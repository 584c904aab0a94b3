//! How netpipe's records are encoded, the records of addresses and networks, and owner marks.
//!
//! A record is a JSON value, which hosts with different releases may share. `decode` ignores unknown
//! fields, so that an older release can read a newer record. That would be dangerous where the new
//! field is a protection, such as an access list, so such a record has a higher `version`, which
//! older releases refuse.

use std::net::IpAddr;

use md5::{Digest, Md5};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use crate::attachment::{
    AttachmentRecord, ContainerDnsSettings, LO_DISABLE_IPV6_SYSCTL, SavedNetnsSettings,
};
pub use crate::engine_network::{EngineNetworkMembership, EngineNetworkName};
use crate::host_address::HostLinkId;
use crate::inherited_settings::InheritedNetworkSettings;
pub use crate::lifecycle::RecordState;
use crate::migrate::BridgeReports;
use crate::sharing::SharedObjectOwnership;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_spec::guard::GuardSetters;
use netpipe_spec::{
    BytesPerSecond, IfName, NetworkName, NetworkSpec, OWNER_MARK_PREFIX, StoreId, Target,
    TopologyName, escape_and_truncate,
};

/// The version of every record, except for those that need one of the versions below.
pub const RECORD_VERSION: u32 = 1;

/// The record version of a network with access lists or `--exit`.
const VERSION_WITH_ACCESS_LISTS: u32 = 2;

/// The record version of a network with port security.
const VERSION_WITH_PORT_SECURITY: u32 = 3;

/// The record version of a network with a tenant's rate limit, with the customer's own router, or with
/// an outbound list on layer 2.
const VERSION_WITH_RATE: u32 = 4;

/// The highest version of a network's record that this release reads.
pub(crate) const MAX_NETWORK_VERSION: u32 = VERSION_WITH_RATE;

/// The record version of an attachment with an outbound list in a VLAN, which implies port security.
pub(crate) const VERSION_WITH_LIST_IN_VLAN: u32 = 2;

/// The record version of a tunnel that waits for its hosts. It lacks a remote end, which would make a
/// GRE link accept any sender.
pub(crate) const VERSION_OF_WAITING_TUNNEL: u32 = 2;

/// How the JSON of a version 1 record starts if `version` is its first field.
const VERSION_1_JSON_PREFIX: &[u8] = br#"{"version":1,"#;

pub fn encode<T: Serialize>(record: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(record).or_fail_with(|| "cannot write a record".into())
}

/// Decodes a record. Other programs can write to the store too, so a value is untrusted until every
/// field has passed its own parser.
///
/// # Errors
/// Fails if the value is not a record of this type, or has a version that only a newer netpipe
/// supports.
pub fn decode<T: for<'de> Deserialize<'de>>(key: &[u8], value: &[u8]) -> Result<T> {
    let version = read_version(key, value)?;
    check_version_is_supported(key, version)?;
    serde_json::from_slice(value).map_err(|cause| unreadable_record_error(key, cause))
}

fn read_version(key: &[u8], value: &[u8]) -> Result<u32> {
    #[derive(Deserialize)]
    struct VersionField {
        version: u32,
    }

    // Skip the separate parse of the `version` field if the JSON's prefix shows version 1. That
    // parse would take a third of the decoding time.
    if value.starts_with(VERSION_1_JSON_PREFIX) {
        return Ok(RECORD_VERSION);
    }
    let field: VersionField =
        serde_json::from_slice(value).map_err(|cause| unreadable_record_error(key, cause))?;
    Ok(field.version)
}

fn check_version_is_supported(key: &[u8], version: u32) -> Result<()> {
    if version <= RECORD_VERSION {
        return Ok(());
    }

    let is_network = crate::keys::parse_network_name(key).is_some();
    let max_version = if is_network {
        MAX_NETWORK_VERSION
    } else if crate::keys::parse_attachment_id(key).is_some() {
        VERSION_WITH_LIST_IN_VLAN
    } else if key.starts_with(&crate::keys::every_host_tunnels_prefix()) {
        VERSION_OF_WAITING_TUNNEL
    } else {
        RECORD_VERSION
    };
    if version > max_version {
        return Err(Error::failed(format!(
            "the record `{}` has version {version}",
            printable_key(key)
        ))
        .with_hint(format!("this netpipe supports up to version {max_version}: upgrade it")));
    }
    Ok(())
}

fn unreadable_record_error(key: &[u8], cause: serde_json::Error) -> Error {
    Error::failed(format!("the record `{}` is not a netpipe record", printable_key(key)))
        .with_cause(cause)
        .with_hint("another program wrote it; delete it if nothing needs it")
}

fn printable_key(key: &[u8]) -> String {
    escape_and_truncate(&String::from_utf8_lossy(key))
}

/// The network namespace in which a link lives or a step runs: the host's or the target's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetnsSide {
    Host,
    Target,
}

/// Identifies one attachment by its host, target and interface name. Address records use it to name
/// their owner.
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

/// The record of one address in use: who owns it, or for whom it is reserved.
///
/// Which fields are set tells the case:
///
/// - `owner` alone: an attachment has the address, as after `netpipe attach`.
/// - Neither `owner` nor `host_link`: an unused reservation, as after `netpipe ip reserve`. `note`
///   may say whom it is for.
/// - `owner` and `reserved`: an attachment has borrowed such a reservation.
/// - `host_link`: the address is on one of a host's own links, such as a bridge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRecord {
    pub version: u32,
    /// The attachment that owns the address. `None` for an unused reservation, or an address of a
    /// host's link.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub owner: Option<AttachmentId>,
    /// Whether `owner` has borrowed a reservation. The address then becomes a reservation again
    /// when the owner releases it.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub reserved: bool,
    /// For a reservation, whom it is for: a user's free text, or netpipe's own text that starts
    /// with `netpipe:`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub note: Option<String>,
    /// In an extra record, the network that the address is really allocated in. `None` in the
    /// address's main record. An extra record is stored in the address space of the link, and keeps
    /// other networks on that link from using the address.
    #[serde(rename = "of", skip_serializing_if = "Option::is_none", default)]
    pub actual_network: Option<NetworkName>,
    /// A further owner of the same address. This occurs if the store lost records, and the address
    /// was then allocated a second time.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rival: Option<Box<AddressRecord>>,
    /// The host's bridge, port or tunnel that has the address, if the address belongs to a host.
    #[serde(rename = "holder", skip_serializing_if = "Option::is_none", default)]
    pub host_link: Option<HostLinkId>,
}

/// An address that is withheld from containers for as long as a container engine's network exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpExcludedForEngineNetwork {
    pub ip: IpAddr,
    /// The engine's network that needs the address, as listed in the network's `users`.
    pub user: String,
}

/// The stored state of a network: its settings, its numbers, and who it exists for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NetworkRecord {
    #[serde(flatten)]
    pub spec: NetworkSpec,
    /// The network's earlier settings, if the network was changed while it had attachments that do
    /// not record their inherited settings.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub original: Option<Box<InheritedNetworkSettings>>,
    /// The tenant's number, which determines the name and addresses of the router's uplink. All
    /// networks of a tenant store the same number, so tenants need no record.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub router: Option<u16>,
    /// The network's number among its tenant's layer 2 networks, which determines its VNI in a
    /// fabric.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub segment: Option<u8>,
    #[serde(skip_serializing_if = "BridgeReports::is_empty", default)]
    pub bridge_reports: BridgeReports,
    /// The tenant's limit on outbound connections, or `None` for the default. All networks of a
    /// tenant store the same limit.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub max_connections: Option<u32>,
    /// The tenant's limit on its traffic through each host's uplink, in each direction. All networks
    /// of a tenant store the same rate.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub rate: Option<BytesPerSecond>,
    /// The container engines' networks for which this network was added. Empty if a user registered
    /// the network.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub users: Vec<String>,
    /// The gateways and excluded addresses that the network has only because an engine's network
    /// needs them.
    #[serde(rename = "kept_off", skip_serializing_if = "Vec::is_empty", default)]
    pub engine_exclusions: Vec<IpExcludedForEngineNetwork>,
    /// Who has set each guard. A tenant's exit may have its entry in any of the tenant's networks.
    #[serde(skip_serializing_if = "GuardSetters::is_empty", default)]
    pub guard_setters: GuardSetters,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(flatten, with = "crate::migrate::network_sharing_serde")]
    pub sharing: SharedObjectOwnership,
}

/// Serialises a network together with a version derived from its contents, so that no writer can
/// store the wrong version.
impl Serialize for NetworkRecord {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Versioned<'r> {
            version: u32,
            // This is the inherent function that `remote = "Self"` derives.
            #[serde(flatten, serialize_with = "NetworkRecord::serialize")]
            record: &'r NetworkRecord,
        }

        Serialize::serialize(&Versioned { version: self.version(), record: self }, out)
    }
}

impl<'de> Deserialize<'de> for NetworkRecord {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let mut record = Self::deserialize(input)?;
        record.spec = record.spec.with_normalised_fabric_or_trunk_option();
        Ok(record)
    }
}

impl NetworkRecord {
    /// Returns the lowest version that covers the network's protections.
    pub fn version(&self) -> u32 {
        if self.rate.is_some()
            || !self.spec.default_route_via.is_empty()
            || (self.spec.outbound.is_some() && self.spec.is_tenant_layer2_network())
        {
            VERSION_WITH_RATE
        } else if self.spec.port_security {
            VERSION_WITH_PORT_SECURITY
        } else if self.spec.has_access_lists_or_exit() {
            VERSION_WITH_ACCESS_LISTS
        } else {
            RECORD_VERSION
        }
    }

    /// The entry in `users` of a network that was added for CNI's `ipMasq`.
    pub const CNI_USER: &str = "cni";

    /// The placeholder entry in `users` of a network that is still in use after its Docker pools
    /// were released.
    pub const PLACEHOLDER_USER: &str = "left";

    /// Decodes a network's name and record from a key-value pair. Returns `None` for another kind
    /// of key, or an unreadable value.
    pub fn from_key_value(key: &[u8], value: &[u8]) -> Option<(NetworkName, Self)> {
        Some((crate::keys::parse_network_name(key)?, decode(key, value).ok()?))
    }

    /// Returns whether CNI is among the network's users. A Docker network that takes addresses from
    /// the network may be a user too.
    pub fn is_network_used_by_cni(&self) -> bool {
        self.users.iter().any(|user| user == Self::CNI_USER)
    }

    /// Returns whether netpipe creates Docker and Podman networks with this network's name. It does
    /// so for each network that has a link and a subnet.
    ///
    /// A network that was added for one container engine is not mirrored. It is to be deleted when
    /// its last container leaves, and a mirror in another engine would prevent that.
    pub fn should_mirror_to_docker_and_podman(&self) -> bool {
        self.spec.has_link() && !self.spec.subnets.is_empty() && self.users.is_empty()
    }
}

/// The maximum length of an interface alias. With its terminating NUL, an alias must be shorter
/// than `IFALIASZ`, 256 (`dev_set_alias` in net/core/dev.c).
pub const MAX_OWNER_MARK_BYTES: usize = 254;

/// The length of the suffix of a truncated owner mark: `~` and 16 hex digits.
const DIGEST_SUFFIX_BYTES: usize = 17;

/// The 16 hex digits hold only the upper half of the 128 bits of an MD5 digest.
const DROPPED_DIGEST_BITS: u32 = 64;

/// The interface alias that marks a bridge as created by `netpipe bridge add`. Such a bridge stays
/// until `bridge del`.
pub const PERMANENT_BRIDGE_OWNER_MARK: &str = "netpipe:bridge";

/// Returns the owner mark of a bridge that was created for an attachment, and is deleted with its
/// last port. Bridges created before stores had IDs have a mark without an ID.
pub fn auto_bridge_owner_mark(store_id: Option<StoreId>) -> String {
    match store_id {
        Some(id) => format!("{OWNER_MARK_PREFIX}bridge:auto:{id}"),
        None => format!("{OWNER_MARK_PREFIX}bridge:auto"),
    }
}

pub fn is_auto_bridge_mark(alias: &str) -> bool {
    alias
        .strip_prefix(auto_bridge_owner_mark(None).as_str())
        // The mark either ends here or goes on with `:<STORE_ID>`. An alias such as
        // `netpipe:bridge:automatic` does not count.
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

pub fn format_owner_mark(store_id: Option<StoreId>, attachment_id: &str) -> String {
    let alias = match store_id {
        Some(id) => format!("{OWNER_MARK_PREFIX}{id}/{attachment_id}"),
        None => format!("{OWNER_MARK_PREFIX}{attachment_id}"),
    };
    truncate_with_digest(alias, MAX_OWNER_MARK_BYTES)
}

/// Returns `text` unchanged if it fits into `max_bytes`, and otherwise its start followed by a
/// digest of the whole text.
///
/// The digest is needed because names of containers and cgroups may differ only at their very end.
pub(super) fn truncate_with_digest(text: String, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text;
    }

    let digest = u128::from_be_bytes(Md5::digest(&text).into()) >> DROPPED_DIGEST_BITS;
    // Leave room for the suffix, and do not cut through a multi-byte character.
    let kept_len = text.floor_char_boundary(max_bytes - DIGEST_SUFFIX_BYTES);
    format!("{}~{digest:016x}", &text[..kept_len])
}

/// Returns whether an alias is long enough to have been truncated, in which case it may not name
/// its owner in full.
pub fn mark_may_be_truncated(alias: &str) -> bool {
    // Truncating at a character boundary can leave up to three bytes unused.
    alias.len() + 3 >= MAX_OWNER_MARK_BYTES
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
        assert!(decode::<NetworkRecord>(key, br#"{"version":5}"#).is_err());
    }

    #[test]
    fn the_version_comes_first() {
        let record = AddressRecord {
            version: RECORD_VERSION,
            owner: None,
            reserved: false,
            note: Some("printer".into()),
            actual_network: None,
            rival: None,
            host_link: None,
        };

        let value = encode(&record).unwrap();
        assert!(value.starts_with(VERSION_1_JSON_PREFIX));
        assert_eq!(decode::<AddressRecord>(b"k", &value).unwrap(), record);

        // A second `version` key must not slip past the fast path for version 1.
        assert!(decode::<AddressRecord>(b"k", br#"{"version":1,"version":2}"#).is_err());
    }

    #[test]
    fn long_marks_are_shortened_and_differ() {
        let store = Some("0123abcd".parse().unwrap());
        let short = "h1/netns:blue/eth1";
        assert_eq!(format_owner_mark(store, short), format!("netpipe:0123abcd/{short}"));

        let long_mark = |last: &str| {
            format_owner_mark(store, &format!("h1/netns:{}{last}/eth1", "é".repeat(120)))
        };
        let mark_a = long_mark("a");
        let mark_b = long_mark("b");
        assert!(mark_a != mark_b && mark_a == long_mark("a"));
        assert!(mark_a.len() <= MAX_OWNER_MARK_BYTES && mark_may_be_truncated(&mark_a));
        assert!(mark_a.starts_with("netpipe:0123abcd/h1/netns:é"));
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
            assert!(decode::<AddressRecord>(b"k", bad.as_bytes()).is_err(), "{bad} was accepted");
        }

        assert!(decode::<AddressRecord>(b"k", br#"{"version":1,"later":true}"#).is_ok());
    }
}
