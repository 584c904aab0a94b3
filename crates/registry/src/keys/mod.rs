//! Builds and parses the store's keys. Their parts go from general to specific, so that one read of
//! a prefix finds, say, all interfaces of a container.
//!
//! A few keys are in surprising places, such as services under `addresses`, and stay there. A new
//! kind of record gets its own prefix, which a fabric's managers grant when they start.
//!
//! All keys start with `/netpipe/v1/`. These are the main groups:
//!
//! | Keys | Contents |
//! |---|---|
//! | `marks/HOST/…` | a host's bookkeeping, and its messages to other hosts |
//! | `hosts/HOST`, `agents/HOST` | the machine that owns a host name, and its running daemon |
//! | `fabric/…`, `tokens/DIGEST` | the fabric, which is the group of hosts joined by tunnels |
//! | `networks/NETWORK` | networks |
//! | `addresses/SPACE/IP` | addresses; an address space is named after a network |
//! | `addresses/:KIND/…` | load-balanced services, fabric-wide ports and drained hosts |
//! | `attachments/HOST/TARGET/IFNAME` | the interfaces that netpipe has added to containers |
//! | `users/HOST/LINK/TARGET/IFNAME` | the index of attachments by the host link that they use |
//! | `peers/HOST/TARGET/IFNAME` | the index of attachments by their veth peer |
//! | `peers/HOST/:names/NETWORK/NAME` | a host's claims to the DNS names of stateful containers |
//! | `bridges`, `ports`, `routes`, `tunnels` | a host's own links and routes, under `HOST` |
//! | `compose`, `docker` | a host's Compose services and Docker networks, under `HOST` |

mod addresses;

pub use addresses::*;

use ipnetwork::IpNetwork;

use netpipe_spec::{ComposeName, HexBytes32, IfName, NetworkName, Target};

use crate::record::AttachmentId;

const ROOT_PREFIX: &str = "/netpipe/v1";

/// Joins `parts` into a key. An empty last part yields the prefix of all keys below the other
/// parts. `/` and `%` are escaped, so that one part cannot be mistaken for two.
fn build_key<const N: usize>(parts: [&str; N]) -> Vec<u8> {
    let mut key = ROOT_PREFIX.to_owned();
    for part in parts {
        key.push('/');
        key.push_str(&part.replace('%', "%25").replace('/', "%2F"));
    }
    key.into_bytes()
}

fn unescape_key_part(part: &str) -> String {
    part.replace("%2F", "/").replace("%25", "%")
}

/// Splits a key whose first part is `kind` into its remaining, unescaped parts. Returns `None`
/// unless there are exactly `N`.
fn split_key<const N: usize>(key: &[u8], kind: &str) -> Option<[String; N]> {
    let rest = std::str::from_utf8(key).ok()?.strip_prefix(ROOT_PREFIX)?;
    let rest = rest.strip_prefix('/')?.strip_prefix(kind)?;
    let parts: Vec<_> = rest.strip_prefix('/')?.split('/').map(unescape_key_part).collect();
    parts.try_into().ok()
}

fn parts_to_attachment_id([host, target, ifname]: [String; 3]) -> Option<AttachmentId> {
    Some(AttachmentId {
        host,
        target: Target::from_stored_text(&target).ok()?,
        ifname: ifname.parse().ok()?,
    })
}

// --- Marks ---

pub fn all_hosts_marks_and_queries_prefix() -> Vec<u8> {
    build_key(["marks", ""])
}

/// Returns the key that a host writes with each of its changes to a shared store.
pub fn host_last_write_key(host: &str) -> Vec<u8> {
    build_key(["marks", host])
}

/// Returns the key that a host updates in place of `host_last_write_key` when it writes something
/// other than records, such as its agent's key or a query to other hosts.
pub fn host_last_non_record_write_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "agent"])
}

/// Returns the key with the last addresses of the removed hosts. No host's name begins with `@`.
pub fn departed_hosts_key() -> Vec<u8> {
    build_key(["marks", "@departed"])
}

/// Returns a key that a host writes and deletes only to raise the store's revision.
pub fn revision_bump_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "scratch"])
}

/// Returns the key of a host's query to other hosts' agents. The key is under `marks/<HOST>`, where
/// hosts of every release may write, and which no backup or local copy includes.
pub fn outgoing_host_query_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "question"])
}

pub fn is_outgoing_host_query_key(key: &[u8]) -> bool {
    // Match `marks/<HOST>/question`. The count of parts rules out `marks/question`, which belongs
    // to a host that is named `question`.
    key.ends_with(b"/question") && split_key::<2>(key, "marks").is_some()
}

/// Returns the key of a host's last response to a query about denied traffic (see
/// [`outgoing_host_query_key`]).
pub fn denied_traffic_response_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "answer"])
}

/// Returns the key of a host's last response to a query about its backends (see
/// [`outgoing_host_query_key`]).
pub fn backends_query_response_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "report"])
}

/// Returns the key of a draining host's last response to the request to close its remaining
/// connections.
pub fn drain_close_response_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "closed"])
}

/// Returns the key of a host's last response to a query about its health problems.
pub fn health_response_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "health"])
}

/// Returns the key under which a host reports the store revisions that it has applied.
pub fn applied_revisions_key(host: &str) -> Vec<u8> {
    build_key(["marks", host, "applied"])
}

pub fn parse_host_from_applied_revisions_key(key: &[u8]) -> Option<String> {
    let [host, kind] = split_key(key, "marks")?;
    (kind == "applied").then_some(host)
}

// --- Groups of keys across kinds ---

/// Splits the key of a host's record into the record's kind and its name, which is the key's parts
/// after the host, joined by spaces. `ports/h1/br0/eth0` gives `ports` and `br0 eth0`.
pub fn parse_record_kind_and_name(key: &[u8]) -> Option<(String, String)> {
    let path = std::str::from_utf8(key).ok()?.strip_prefix(ROOT_PREFIX)?;
    let (_, below_root) = path.split_once('/')?;

    let mut parts = below_root.split('/');
    let kind = parts.next()?.to_owned();
    let _host = parts.next();
    let name = parts.collect::<Vec<_>>().join(" ");
    Some((kind, unescape_key_part(&name)))
}

/// Returns the prefix of each kind of record that belongs to a single host.
///
/// Each prefix covers all hosts, as `bridges/` does, and the next key part is the host's name. For
/// the prefixes of one host, such as `bridges/h1/`, see `host_record_prefixes`.
pub fn per_host_kind_prefixes() -> [Vec<u8>; 7] {
    let kinds = ["attachments", "bridges", "compose", "docker", "ports", "routes", "tunnels"];
    kinds.map(|kind| build_key([kind, ""]))
}

/// Returns the prefixes of one host's records and index entries. The host's addresses, and keys
/// that exist only in a shared store, such as those under `marks/<HOST>`, are not covered.
pub fn host_record_prefixes(host: &str) -> [Vec<u8>; 9] {
    let kinds = [
        "attachments",
        "bridges",
        "compose",
        "docker",
        "peers",
        "ports",
        "routes",
        "tunnels",
        "users",
    ];
    kinds.map(|kind| build_key([kind, host, ""]))
}

/// Returns the key that marks a host as having moved its records to another store. The host's
/// records in this store are then outdated.
pub fn host_moved_to_other_store_key(host: &str) -> Vec<u8> {
    build_key(["moved", host])
}

/// Returns the prefixes of the keys that a host's agent caches in memory.
pub fn agent_memory_cache_prefixes(host: &str) -> impl Iterator<Item = Vec<u8>> {
    // The agent caches the shared keys and the records of all hosts, but only its own host's index
    // entries.
    let shared = [
        all_addresses_prefix(),
        running_agents_prefix(),
        networks_prefix(),
        fabric_prefix(),
        all_hosts_marks_and_queries_prefix(),
    ];
    let indices = ["peers", "users"].map(|kind| build_key([kind, host, ""]));

    shared.into_iter().chain(per_host_kind_prefixes()).chain(indices)
}

/// Returns whether `key` is an index entry, which holds no information beyond what the records
/// have.
pub fn is_index_key(key: &[u8]) -> bool {
    let indices = [all_link_users_prefix(), all_veth_peers_prefix()];
    indices.iter().any(|index| key.starts_with(index))
}

/// Extracts the host name that follows `prefix` in `key`. Also returns the prefix of all of that
/// host's keys under `prefix`.
pub fn parse_host_name_and_its_key_prefix(prefix: &[u8], key: &[u8]) -> Option<(String, Vec<u8>)> {
    let rest = key.strip_prefix(prefix)?;
    let part = rest.split(|byte| *byte == b'/').next()?;
    let host = unescape_key_part(std::str::from_utf8(part).ok()?);
    Some((host, [prefix, part, b"/"].concat()))
}

// --- Hosts and agents ---

pub fn host_machine_ids_prefix() -> Vec<u8> {
    build_key(["hosts", ""])
}

pub fn host_machine_id_key(host: &str) -> Vec<u8> {
    build_key(["hosts", host])
}

pub fn running_agents_prefix() -> Vec<u8> {
    build_key(["agents", ""])
}

pub fn running_agent_key(host: &str) -> Vec<u8> {
    build_key(["agents", host])
}

pub fn parse_agent_key_host(key: &[u8]) -> Option<String> {
    let [host] = split_key(key, "agents")?;
    Some(host)
}

pub fn root_prefix() -> Vec<u8> {
    build_key([""])
}

// --- The fabric ---

pub const NODES_KEY_PART: &str = "nodes";
pub const VTEPS_KEY_PART: &str = "vteps";

/// Returns the prefix of [`fabric_settings_key`], and of each [`node_enrolment_key`] and
/// [`vtep_key`].
pub fn fabric_prefix() -> Vec<u8> {
    build_key(["fabric", ""])
}

/// Extracts the kind and the host from a [`node_enrolment_key`] or a [`vtep_key`]. Other two-part
/// keys under `fabric` match too, so the caller must check the kind.
pub fn parse_kind_and_host_from_fabric_key(key: &[u8]) -> Option<(String, String)> {
    split_key::<2>(key, "fabric").map(Into::into)
}

pub fn fabric_settings_key() -> Vec<u8> {
    build_key(["fabric", "settings"])
}

pub fn last_restore_key() -> Vec<u8> {
    build_key(["fabric", "restored"])
}

pub fn last_backup_key() -> Vec<u8> {
    build_key(["fabric", "backup"])
}

pub fn node_enrolments_prefix() -> Vec<u8> {
    build_key(["fabric", NODES_KEY_PART, ""])
}

pub fn node_enrolment_key(host: &str) -> Vec<u8> {
    build_key(["fabric", NODES_KEY_PART, host])
}

pub fn vtep_key(host: &str) -> Vec<u8> {
    build_key(["fabric", VTEPS_KEY_PART, host])
}

pub fn ca_record_key() -> Vec<u8> {
    build_key(["fabric", "ca"])
}

pub fn removed_hosts_prefix() -> Vec<u8> {
    build_key(["fabric", "removed", ""])
}

/// Returns the key that records the removal of the host whose public key has this digest.
pub fn removed_host_key(digest: HexBytes32) -> Vec<u8> {
    build_key(["fabric", "removed", &digest.to_string()])
}

pub fn parse_removed_host_digest(key: &[u8]) -> Option<HexBytes32> {
    let [kind, digest] = split_key(key, "fabric")?;
    if kind != "removed" {
        return None;
    }
    digest.parse().ok()
}

pub fn parse_join_token_digest(key: &[u8]) -> Option<HexBytes32> {
    let [digest] = split_key(key, "tokens")?;
    digest.parse().ok()
}

pub fn join_tokens_prefix() -> Vec<u8> {
    build_key(["tokens", ""])
}

/// Returns the key of a token with which hosts join the fabric. `digest` is the SHA-256 of the
/// token's secret.
pub fn join_token_key(digest: HexBytes32) -> Vec<u8> {
    build_key(["tokens", &digest.to_string()])
}

/// Returns the single keys and the prefixes that belong to the fabric host `name`, and for which
/// that host is granted write permission.
pub fn keys_writable_by_host(name: &str) -> ([Vec<u8>; 4], Vec<Vec<u8>>) {
    let prefixes = host_record_prefixes(name).into_iter().chain([build_key(["marks", name, ""])]);
    let single_keys = [
        host_machine_id_key(name),
        running_agent_key(name),
        host_last_write_key(name),
        vtep_key(name),
    ];
    (single_keys, prefixes.collect())
}

// --- Networks ---

pub fn networks_prefix() -> Vec<u8> {
    build_key(["networks", ""])
}

pub fn network_key(name: &NetworkName) -> Vec<u8> {
    build_key(["networks", name.as_str()])
}

/// Returns the key of the record of used tenant numbers. The key is under `networks`, which every
/// host of a fabric may write and keeps a copy of. The key has two parts after `networks`, so it
/// cannot collide with a network's key.
pub fn tenant_numbers_key() -> Vec<u8> {
    build_key(["networks", "tenants", "numbers"])
}

pub fn parse_network_name(key: &[u8]) -> Option<NetworkName> {
    let name = key.strip_prefix(networks_prefix().as_slice())?;
    std::str::from_utf8(name).ok()?.parse().ok()
}

// --- Attachments, and their index by link ---

pub fn all_attachments_prefix() -> Vec<u8> {
    build_key(["attachments", ""])
}

pub fn one_host_attachments_prefix(host: &str) -> Vec<u8> {
    build_key(["attachments", host, ""])
}

pub fn target_attachments_prefix(host: &str, target: &Target) -> Vec<u8> {
    build_key(["attachments", host, &target.to_stored_text(), ""])
}

pub fn attachment_key(id: &AttachmentId) -> Vec<u8> {
    let target = id.target.to_stored_text();
    build_key(["attachments", &id.host, &target, id.ifname.as_str()])
}

pub fn parse_attachment_id(key: &[u8]) -> Option<AttachmentId> {
    parts_to_attachment_id(split_key(key, "attachments")?)
}

pub fn all_link_users_prefix() -> Vec<u8> {
    build_key(["users", ""])
}

pub fn host_link_users_prefix(host: &str) -> Vec<u8> {
    build_key(["users", host, ""])
}

/// Returns the prefix of the index of attachments that use one link of a host. The index shows when
/// the last user is removed, without reading every attachment.
pub fn link_users_prefix(host: &str, link: &IfName) -> Vec<u8> {
    build_key(["users", host, link.as_str(), ""])
}

pub fn link_user_key(id: &AttachmentId, link: &IfName) -> Vec<u8> {
    let target = id.target.to_stored_text();
    build_key(["users", &id.host, link.as_str(), &target, id.ifname.as_str()])
}

pub fn is_user_key_of_link(key: &[u8], link: &IfName) -> bool {
    split_key::<4>(key, "users").is_some_and(|[_, key_link, ..]| key_link == link.as_str())
}

pub fn parse_attachment_from_link_user_key(key: &[u8]) -> Option<AttachmentId> {
    let [host, _, target, ifname] = split_key(key, "users")?;
    parts_to_attachment_id([host, target, ifname])
}

// --- A host's bridge ports, routes, bridges and tunnels ---

/// Returns the prefix of the records of NICs that are bridge ports, for all hosts.
pub fn all_nic_ports_prefix() -> Vec<u8> {
    build_key(["ports", ""])
}

pub fn host_nic_ports_prefix(host: &str) -> Vec<u8> {
    build_key(["ports", host, ""])
}

pub fn bridge_ports_prefix(host: &str, bridge: &IfName) -> Vec<u8> {
    build_key(["ports", host, bridge.as_str(), ""])
}

pub fn bridge_port_key(host: &str, bridge: &IfName, nic: &IfName) -> Vec<u8> {
    build_key(["ports", host, bridge.as_str(), nic.as_str()])
}

pub fn direct_routes_prefix(host: &str) -> Vec<u8> {
    build_key(["routes", host, ""])
}

pub fn direct_route_key(host: &str, subnet: IpNetwork) -> Vec<u8> {
    build_key(["routes", host, &subnet.to_string()])
}

pub fn all_bridges_prefix() -> Vec<u8> {
    build_key(["bridges", ""])
}

pub fn one_host_bridges_prefix(host: &str) -> Vec<u8> {
    build_key(["bridges", host, ""])
}

pub fn bridge_key(host: &str, name: &IfName) -> Vec<u8> {
    build_key(["bridges", host, name.as_str()])
}

pub fn every_host_tunnels_prefix() -> Vec<u8> {
    build_key(["tunnels", ""])
}

pub fn one_host_tunnels_prefix(host: &str) -> Vec<u8> {
    build_key(["tunnels", host, ""])
}

pub fn tunnel_key(host: &str, name: &IfName) -> Vec<u8> {
    build_key(["tunnels", host, name.as_str()])
}

// --- Compose and Docker ---

pub fn all_compose_prefix() -> Vec<u8> {
    build_key(["compose", ""])
}

pub fn one_host_compose_prefix(host: &str) -> Vec<u8> {
    build_key(["compose", host, ""])
}

pub fn compose_service_key(host: &str, project: &ComposeName, service: &ComposeName) -> Vec<u8> {
    build_key(["compose", host, project.as_str(), service.as_str()])
}

/// The placeholder for the service name in the key of a project's hooks. That key is stored among
/// the Compose provider's keys, because a host can write only under the prefixes that it was
/// granted when it joined its fabric.
pub const COMPOSE_HOOKS_KEY_PART: &str = "_hooks";

pub fn compose_hooks_key(host: &str, project: &ComposeName) -> Vec<u8> {
    build_key(["compose", host, project.as_str(), COMPOSE_HOOKS_KEY_PART])
}

pub(crate) fn is_compose_hooks_key(key: &[u8]) -> bool {
    split_key(key, "compose").is_some_and(|[_, _, service]| service == COMPOSE_HOOKS_KEY_PART)
}

pub fn parse_project_from_compose_hooks_key(host: &str, key: &[u8]) -> Option<ComposeName> {
    let [key_host, project, service] = split_key(key, "compose")?;
    if key_host != host || service != COMPOSE_HOOKS_KEY_PART {
        return None;
    }
    project.parse().ok()
}

pub fn all_docker_networks_prefix() -> Vec<u8> {
    build_key(["docker", ""])
}

pub fn one_host_docker_networks_prefix(host: &str) -> Vec<u8> {
    build_key(["docker", host, ""])
}

pub fn docker_network_key(host: &str, id: &str) -> Vec<u8> {
    build_key(["docker", host, id])
}

// --- The index of attachments by veth peer ---

pub fn all_veth_peers_prefix() -> Vec<u8> {
    build_key(["peers", ""])
}

/// Returns the prefix of the index that maps the veth peer ends in one target to their attachments.
pub fn target_veth_peers_prefix(host: &str, target: &Target) -> Vec<u8> {
    build_key(["peers", host, &target.to_stored_text(), ""])
}

/// Returns the key of the index entry for the attachment whose veth pair ends at `ifname` in
/// `target`.
pub fn veth_peer_key(host: &str, target: &Target, ifname: &IfName) -> Vec<u8> {
    build_key(["peers", host, &target.to_stored_text(), ifname.as_str()])
}

// --- Claims to DNS names ---

/// Claims lie in the index of veth peers, because every host of a fabric may write its part of it,
/// and that part is copied, restored and deleted with the host. No target starts
/// with a colon.
const NAME_CLAIMS_KEY_PART: &str = ":names";

/// Returns a prefix that covers all hosts' claims, and other keys too.
pub fn all_dns_name_claims_key_prefix() -> Vec<u8> {
    all_veth_peers_prefix()
}

pub fn one_host_dns_name_claims_prefix(host: &str) -> Vec<u8> {
    build_key(["peers", host, NAME_CLAIMS_KEY_PART, ""])
}

pub fn dns_name_claim_key(host: &str, network: &NetworkName, name: &str) -> Vec<u8> {
    build_key(["peers", host, NAME_CLAIMS_KEY_PART, network.as_str(), name])
}

/// No network's name starts with a colon, so this key is no claim.
pub fn dns_names_adopted_marker_key(host: &str, engine: &str) -> Vec<u8> {
    build_key(["peers", host, NAME_CLAIMS_KEY_PART, ":adopted", engine])
}

pub fn parse_network_from_dns_claim_key(key: &[u8]) -> Option<NetworkName> {
    let [_, kind, network, _] = split_key(key, "peers")?;
    network.parse().ok().filter(|_| kind == NAME_CLAIMS_KEY_PART)
}

#[cfg(test)]
mod tests {
    use super::{
        address_key, attachment_key, link_user_key, one_host_attachments_prefix,
        parse_attachment_from_link_user_key, parse_attachment_id,
        parse_host_name_and_its_key_prefix, parse_network_and_ip, per_host_kind_prefixes,
        target_attachments_prefix,
    };
    use crate::record::AttachmentId;

    #[test]
    fn a_path_stays_one_part() {
        let owner = AttachmentId {
            host: "a/b".into(),
            target: "/proc/1/ns/net".parse().unwrap(),
            ifname: "eth1".parse().unwrap(),
        };

        let key = String::from_utf8(attachment_key(&owner)).unwrap();
        assert_eq!(key, "/netpipe/v1/attachments/a%2Fb/%2Fproc%2F1%2Fns%2Fnet/eth1");
        assert_eq!(parse_attachment_id(key.as_bytes()).as_ref(), Some(&owner));

        let user = link_user_key(&owner, &"nic0.10".parse().unwrap());
        assert_eq!(parse_attachment_from_link_user_key(&user), Some(owner));
        assert_eq!(parse_attachment_id(format!("{key}/x").as_bytes()), None);
    }

    #[test]
    fn a_host_is_read_from_any_of_its_keys() {
        let [attachments, ..] = per_host_kind_prefixes();
        let key = target_attachments_prefix("a/b", &"web".parse().unwrap());
        let (host, host_prefix) = parse_host_name_and_its_key_prefix(&attachments, &key).unwrap();

        assert_eq!(host, "a/b");
        assert_eq!(host_prefix, one_host_attachments_prefix(&host));
        assert_eq!(parse_host_name_and_its_key_prefix(&attachments, b"/other/key"), None);
    }

    #[test]
    fn an_address_key_reads_back() {
        let key = address_key(&"br0".parse().unwrap(), "fd00::5".parse().unwrap());
        let (network, ip) = parse_network_and_ip(&key).unwrap();
        assert_eq!((network.as_str(), ip.to_string().as_str()), ("br0", "fd00::5"));
    }
}
