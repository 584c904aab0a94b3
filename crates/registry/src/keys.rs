//! The layout of keys, the one place that knows it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use netpipe_spec::{ComposeName, Hex32, IfName, NetworkName, ServiceName, Target, TenantName};

use crate::record::Owner;

const ROOT: &str = "/netpipe/v1";

/// The key of these parts, or with an empty last one what all keys below it begin with. `/` and
/// `%` are escaped, so that parts cannot run together.
fn key<const N: usize>(parts: [&str; N]) -> Vec<u8> {
    let mut key = ROOT.to_owned();
    for part in parts {
        key.push('/');
        key.push_str(&part.replace('%', "%25").replace('/', "%2F"));
    }
    key.into_bytes()
}

/// The parts of a key of that kind.
fn parts<const N: usize>(key: &[u8], kind: &str) -> Option<[String; N]> {
    let rest = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?;
    let rest = rest.strip_prefix('/')?.strip_prefix(kind)?;
    let unescaped = |part: &str| part.replace("%2F", "/").replace("%25", "%");
    let parts: Vec<_> = rest.strip_prefix('/')?.split('/').map(unescaped).collect();
    parts.try_into().ok()
}

fn owner([host, target, ifname]: [String; 3]) -> Option<Owner> {
    Some(Owner {
        host,
        target: Target::from_stored(&target).ok()?,
        ifname: ifname.parse().ok()?,
    })
}

pub fn marks() -> Vec<u8> {
    key(["marks", ""])
}

/// The key that a host writes with each of its changes to a shared store.
pub fn mark(host: &str) -> Vec<u8> {
    key(["marks", host])
}

/// The same for the changes of its agent's lease, which are not among the host's records.
pub fn presence_mark(host: &str) -> Vec<u8> {
    key(["marks", host, "agent"])
}

/// A key that a host writes and deletes only to raise the revision.
pub fn scratch(host: &str) -> Vec<u8> {
    key(["marks", host, "scratch"])
}

/// A host's question to the agents of others. Hosts of every release may write below their mark, and no backup or
/// local copy has those keys.
pub fn question(host: &str) -> Vec<u8> {
    key(["marks", host, "question"])
}

pub fn is_question(key: &[u8]) -> bool {
    key.ends_with(b"/question") && parts::<2>(key, "marks").is_some()
}

/// A host's last answer to a [`question`].
pub fn answer(host: &str) -> Vec<u8> {
    key(["marks", host, "answer"])
}

/// A host's last answer to a [`question`] about its backends.
pub fn report(host: &str) -> Vec<u8> {
    key(["marks", host, "report"])
}

/// A host's last answer to the request to close the connections of its drain.
pub fn closed(host: &str) -> Vec<u8> {
    key(["marks", host, "closed"])
}

/// A host's last answer to the question for its problems.
pub fn health(host: &str) -> Vec<u8> {
    key(["marks", host, "health"])
}

/// How far a host has applied the changes in the store.
pub fn applied(host: &str) -> Vec<u8> {
    key(["marks", host, "applied"])
}

pub fn parse_applied(key: &[u8]) -> Option<String> {
    let [host, kind] = parts(key, "marks")?;
    (kind == "applied").then_some(host)
}

/// The kind of a host's record, and the parts of its key after the host.
pub fn kind_and_name(key: &[u8]) -> Option<(String, String)> {
    let mut parts = std::str::from_utf8(key)
        .ok()?
        .strip_prefix(ROOT)?
        .split('/');
    let kind = parts.nth(1)?.to_owned();
    let name = parts.skip(1).collect::<Vec<_>>().join(" ");
    Some((kind, name.replace("%2F", "/").replace("%25", "%")))
}

/// The first parts of the keys that belong to one host; the host is the next part.
pub fn of_hosts() -> [Vec<u8>; 7] {
    let kinds = [
        "attachments",
        "bridges",
        "compose",
        "docker",
        "ports",
        "routes",
        "tunnels",
    ];
    kinds.map(|kind| key([kind, ""]))
}

/// The prefixes of all keys of one host, except its addresses and the keys that only a shared store
/// has.
pub fn of_host(host: &str) -> [Vec<u8>; 9] {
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
    kinds.map(|kind| key([kind, host, ""]))
}

/// Says that a host has taken its records to another store, so that those written before are outdated.
pub fn moved_host(host: &str) -> Vec<u8> {
    key(["moved", host])
}

/// The prefixes that the agent of a host keeps in memory.
pub fn cached(host: &str) -> impl Iterator<Item = Vec<u8>> {
    let shared = [all_addresses(), agents(), networks(), of_fabric(), marks()];
    let indices = ["peers", "users"].map(|kind| key([kind, host, ""]));
    shared.into_iter().chain(of_hosts()).chain(indices)
}

/// Whether a key is only an entry of an index, which says nothing that a record does not say.
pub fn is_index(found: &[u8]) -> bool {
    let indices = [all_users(), all_peers()];
    indices.iter().any(|index| found.starts_with(index))
}

/// The host in a key that begins so, and what all keys of that host begin with.
pub fn parse_host(prefix: &[u8], key: &[u8]) -> Option<(String, Vec<u8>)> {
    let rest = key.strip_prefix(prefix)?;
    let part = rest.split(|byte| *byte == b'/').next()?;
    let host = std::str::from_utf8(part).ok()?;
    let host = host.replace("%2F", "/").replace("%25", "%");
    Some((host, [prefix, part, b"/"].concat()))
}

pub fn hosts() -> Vec<u8> {
    key(["hosts", ""])
}

pub fn host(host: &str) -> Vec<u8> {
    key(["hosts", host])
}

/// The agents that run, of all hosts of a shared store.
pub fn agents() -> Vec<u8> {
    key(["agents", ""])
}

pub fn agent(host: &str) -> Vec<u8> {
    key(["agents", host])
}

pub fn parse_agent(key: &[u8]) -> Option<String> {
    let [host] = parts(key, "agents")?;
    Some(host)
}

/// The prefix of all keys.
pub fn all() -> Vec<u8> {
    key([""])
}

pub const NODES: &str = "nodes";
pub const VTEPS: &str = "vteps";

/// The prefix of [`fabric`], and of each [`node`] and [`vtep`].
pub fn of_fabric() -> Vec<u8> {
    key(["fabric", ""])
}

/// The kind and the host of a [`node`] or a [`vtep`].
pub fn parse_of_fabric(key: &[u8]) -> Option<(String, String)> {
    parts::<2>(key, "fabric").map(Into::into)
}

pub fn fabric() -> Vec<u8> {
    key(["fabric", "settings"])
}

pub fn restored() -> Vec<u8> {
    key(["fabric", "restored"])
}

/// The time of the administrator's last backup.
pub fn backup() -> Vec<u8> {
    key(["fabric", "backup"])
}

pub fn nodes() -> Vec<u8> {
    key(["fabric", NODES, ""])
}

pub fn node(host: &str) -> Vec<u8> {
    key(["fabric", NODES, host])
}

pub fn vtep(host: &str) -> Vec<u8> {
    key(["fabric", VTEPS, host])
}

/// The state of the fabric's CA.
pub fn ca() -> Vec<u8> {
    key(["fabric", "ca"])
}

pub fn removals() -> Vec<u8> {
    key(["fabric", "removed", ""])
}

/// The removal of the host whose key has this digest.
pub fn removal(digest: Hex32) -> Vec<u8> {
    key(["fabric", "removed", &digest.to_string()])
}

pub fn parse_removal(key: &[u8]) -> Option<Hex32> {
    let [kind, digest] = parts(key, "fabric")?;
    digest.parse().ok().filter(|_| kind == "removed")
}

pub fn parse_token(key: &[u8]) -> Option<Hex32> {
    let [digest] = parts(key, "tokens")?;
    digest.parse().ok()
}

pub fn tokens() -> Vec<u8> {
    key(["tokens", ""])
}

pub fn token(digest: Hex32) -> Vec<u8> {
    key(["tokens", &digest.to_string()])
}

/// The single keys, and the prefixes, that only this host of a fabric may write.
pub fn written_by(name: &str) -> ([Vec<u8>; 4], Vec<Vec<u8>>) {
    let prefixes = of_host(name).into_iter().chain([key(["marks", name, ""])]);
    (
        [host, agent, mark, vtep].map(|key| key(name)),
        prefixes.collect(),
    )
}

pub fn networks() -> Vec<u8> {
    key(["networks", ""])
}

pub fn network(name: &NetworkName) -> Vec<u8> {
    key(["networks", name.as_str()])
}

/// The spent numbers of tenants. The key is among the networks, which every host of a fabric may write and has a
/// copy of, but no network can have its name.
pub fn numbers() -> Vec<u8> {
    key(["networks", "tenants", "numbers"])
}

pub fn parse_network(key: &[u8]) -> Option<NetworkName> {
    let name = key.strip_prefix(networks().as_slice())?;
    std::str::from_utf8(name).ok()?.parse().ok()
}

pub fn all_addresses() -> Vec<u8> {
    key(["addresses", ""])
}

pub fn addresses(network: &NetworkName) -> Vec<u8> {
    key(["addresses", network.as_str(), ""])
}

/// A prefix of the keys of a subnet's addresses: the parts of their text that all of them share.
pub fn addresses_near(network: &NetworkName, subnet: IpNetwork) -> Vec<u8> {
    let bits = usize::from(subnet.prefix());
    let parts: Vec<String> = match subnet.network() {
        IpAddr::V4(ip) => {
            let octets = ip.octets().into_iter().take(bits.min(24) / 8);
            octets.map(|octet| format!("{octet}.")).collect()
        }
        // A group of zeros may be written as `::`.
        IpAddr::V6(ip) => {
            let groups = ip.segments().into_iter().take(bits.min(112) / 16);
            let groups = groups.take_while(|group| *group != 0);
            groups.map(|group| format!("{group:x}:")).collect()
        }
    };
    key(["addresses", network.as_str(), &parts.concat()])
}

pub fn address(network: &NetworkName, ip: IpAddr) -> Vec<u8> {
    key(["addresses", network.as_str(), &ip.to_string()])
}

/// The key of an address that a host has on its link `name`. Earlier releases pass over it.
pub fn host_address(space: &NetworkName, ip: IpAddr, host: &str, name: &IfName) -> Vec<u8> {
    let ip = ip.to_string();
    key(["addresses", space.as_str(), &ip, host, name.as_str()])
}

/// The range of [`address`] and of each [`host_address`] below it: `0` is the byte after `/`.
pub fn holders(network: &NetworkName, ip: IpAddr) -> (Vec<u8>, Vec<u8>) {
    let first = address(network, ip);
    let end = [first.as_slice(), b"0"].concat();
    (first, end)
}

pub fn is_host_address(key: &[u8]) -> bool {
    parts::<4>(key, "addresses").is_some()
}

/// The address space and the address in an [`address`] or a [`host_address`].
pub fn parse_address(key: &[u8]) -> Option<(NetworkName, IpAddr)> {
    let of_host = || parts(key, "addresses").map(|[space, ip, _, _]| [space, ip]);
    let [network, ip] = parts(key, "addresses").or_else(of_host)?;
    Some((network.parse().ok()?, ip.parse().ok()?))
}

/// The prefix of each [`freed`]. It lies among the addresses for the same reasons as [`of_services`].
pub fn all_freed() -> Vec<u8> {
    key(["addresses", "~freed", ""])
}

pub fn freed(tenant: &TenantName, ip: IpAddr) -> Vec<u8> {
    key(["addresses", "~freed", tenant.as_str(), &ip.to_string()])
}

/// The prefix of the shared keys about services. They lie among the addresses, which every host of a fabric may write
/// and every agent follows. Each has three parts, so no release takes it for an address.
pub fn of_services() -> Vec<u8> {
    let mut prefix = all_addresses();
    prefix.push(b':');
    prefix
}

/// No name of a network has a colon, so no network can have these keys.
fn about_services(kind: &str, rest: [&str; 2]) -> Vec<u8> {
    let rest = key(rest);
    [&of_services(), kind.as_bytes(), &rest[ROOT.len()..]].concat()
}

pub fn service(tenant: &TenantName, name: &ServiceName) -> Vec<u8> {
    about_services("services", [tenant.as_str(), name.as_str()])
}

pub fn services(tenant: &TenantName) -> Vec<u8> {
    about_services("services", [tenant.as_str(), ""])
}

pub fn parse_service(key: &[u8]) -> Option<(TenantName, ServiceName)> {
    let [kind, tenant, name] = parts(key, "addresses")?;
    let both = tenant.parse().ok().zip(name.parse().ok());
    both.filter(|_| kind == ":services")
}

/// The ports that every host opens.
pub fn fabric_ports() -> Vec<u8> {
    about_services("fabric", ["ports", "all"])
}

pub fn drains() -> Vec<u8> {
    about_services("hosts", ["drained", ""])
}

pub fn drain(host: &str) -> Vec<u8> {
    about_services("hosts", ["drained", host])
}

pub fn parse_drain(key: &[u8]) -> Option<String> {
    let [_, _, host] = parts(key, "addresses").filter(|_| key.starts_with(&drains()))?;
    Some(host)
}

pub fn all_attachments() -> Vec<u8> {
    key(["attachments", ""])
}

pub fn attachments(host: &str) -> Vec<u8> {
    key(["attachments", host, ""])
}

pub fn of_target(host: &str, target: &Target) -> Vec<u8> {
    key(["attachments", host, &target.stored(), ""])
}

pub fn attachment(of: &Owner) -> Vec<u8> {
    let target = of.target.stored();
    key(["attachments", &of.host, &target, of.ifname.as_str()])
}

pub fn parse_attachment(key: &[u8]) -> Option<Owner> {
    owner(parts(key, "attachments")?)
}

pub fn all_users() -> Vec<u8> {
    key(["users", ""])
}

pub fn users_of_host(host: &str) -> Vec<u8> {
    key(["users", host, ""])
}

/// The attachments that use one link of a host: an index, so that the last one to go
/// is known without reading all of them.
pub fn users(host: &str, link: &IfName) -> Vec<u8> {
    key(["users", host, link.as_str(), ""])
}

pub fn user(of: &Owner, link: &IfName) -> Vec<u8> {
    let target = of.target.stored();
    key([
        "users",
        &of.host,
        link.as_str(),
        &target,
        of.ifname.as_str(),
    ])
}

pub fn is_user(key: &[u8], link: &IfName) -> bool {
    parts::<4>(key, "users").is_some_and(|[_, of, ..]| of == link.as_str())
}

pub fn parse_user(key: &[u8]) -> Option<Owner> {
    let [host, _, target, ifname] = parts(key, "users")?;
    owner([host, target, ifname])
}

/// The ports of all hosts' bridges that are their own interfaces.
pub fn all_ports() -> Vec<u8> {
    key(["ports", ""])
}

pub fn ports(host: &str) -> Vec<u8> {
    key(["ports", host, ""])
}

pub fn ports_of(host: &str, bridge: &IfName) -> Vec<u8> {
    key(["ports", host, bridge.as_str(), ""])
}

pub fn port(host: &str, bridge: &IfName, nic: &IfName) -> Vec<u8> {
    key(["ports", host, bridge.as_str(), nic.as_str()])
}

/// The routes of a host to containers of others.
pub fn direct_routes(host: &str) -> Vec<u8> {
    key(["routes", host, ""])
}

pub fn direct_route(host: &str, subnet: IpNetwork) -> Vec<u8> {
    key(["routes", host, &subnet.to_string()])
}

pub fn all_bridges() -> Vec<u8> {
    key(["bridges", ""])
}

/// The bridges of a host that topologies made.
pub fn bridges(host: &str) -> Vec<u8> {
    key(["bridges", host, ""])
}

pub fn bridge(host: &str, name: &IfName) -> Vec<u8> {
    key(["bridges", host, name.as_str()])
}

pub fn all_tunnels() -> Vec<u8> {
    key(["tunnels", ""])
}

pub fn tunnels(host: &str) -> Vec<u8> {
    key(["tunnels", host, ""])
}

pub fn tunnels_of_all_hosts() -> Vec<u8> {
    key(["tunnels", ""])
}

pub fn tunnel(host: &str, name: &IfName) -> Vec<u8> {
    key(["tunnels", host, name.as_str()])
}

pub fn all_compose() -> Vec<u8> {
    key(["compose", ""])
}

pub fn compose(host: &str) -> Vec<u8> {
    key(["compose", host, ""])
}

pub fn compose_service(host: &str, project: &ComposeName, service: &ComposeName) -> Vec<u8> {
    key(["compose", host, project.as_str(), service.as_str()])
}

/// Stands for a service in the key of a project's hooks. That key lies among the provider's, because a host cannot
/// write below a prefix that it did not get when it joined its fabric.
pub const HOOKS: &str = "_hooks";

pub fn compose_hooks(host: &str, project: &ComposeName) -> Vec<u8> {
    key(["compose", host, project.as_str(), HOOKS])
}

/// The project in a [`compose_hooks`] of this host.
pub fn parse_compose_hooks(host: &str, key: &[u8]) -> Option<ComposeName> {
    let [owner, project, service] = parts(key, "compose")?;
    project
        .parse()
        .ok()
        .filter(|_| owner == host && service == HOOKS)
}

pub fn all_docker_networks() -> Vec<u8> {
    key(["docker", ""])
}

pub fn docker_networks(host: &str) -> Vec<u8> {
    key(["docker", host, ""])
}

pub fn docker_network(host: &str, id: &str) -> Vec<u8> {
    key(["docker", host, id])
}

pub fn all_peers() -> Vec<u8> {
    key(["peers", ""])
}

/// The index from the far ends of veth pairs in one target to their attachments.
pub fn peers(host: &str, target: &Target) -> Vec<u8> {
    key(["peers", host, &target.stored(), ""])
}

pub fn peer(host: &str, target: &Target, ifname: &IfName) -> Vec<u8> {
    key(["peers", host, &target.stored(), ifname.as_str()])
}

#[cfg(test)]
mod tests {
    use super::{
        address, attachment, attachments as attachments_of, of_hosts, of_target, parse_address,
        parse_attachment, parse_host, parse_user, user,
    };
    use crate::record::Owner;

    #[test]
    fn a_path_stays_one_part() {
        let owner = Owner {
            host: "a/b".into(),
            target: "/proc/1/ns/net".parse().unwrap(),
            ifname: "eth1".parse().unwrap(),
        };
        let key = String::from_utf8(attachment(&owner)).unwrap();
        assert_eq!(
            key,
            "/netpipe/v1/attachments/a%2Fb/%2Fproc%2F1%2Fns%2Fnet/eth1"
        );
        assert_eq!(parse_attachment(key.as_bytes()).as_ref(), Some(&owner));
        let user = user(&owner, &"nic0.10".parse().unwrap());
        assert_eq!(parse_user(&user), Some(owner));
        assert_eq!(parse_attachment(format!("{key}/x").as_bytes()), None);
    }

    #[test]
    fn a_host_is_read_from_any_of_its_keys() {
        let [attachments, ..] = of_hosts();
        let key = of_target("a/b", &"web".parse().unwrap());
        let (host, own) = parse_host(&attachments, &key).unwrap();
        assert_eq!(host, "a/b");
        assert_eq!(own, attachments_of(&host));
        assert_eq!(parse_host(&attachments, b"/other/key"), None);
    }

    #[test]
    fn an_address_key_reads_back() {
        let key = address(&"br0".parse().unwrap(), "fd00::5".parse().unwrap());
        let (network, ip) = parse_address(&key).unwrap();
        assert_eq!(
            (network.as_str(), ip.to_string().as_str()),
            ("br0", "fd00::5")
        );
    }
}
