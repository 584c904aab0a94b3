//! Keeps netpipe's containers out of the networks of Docker, Podman and CNI.
//!
//! An engine may rely on the drop policy of iptables' FORWARD chain for that, which netpipe's
//! accept rules bypass, or may have no rules at all. Its bridges can have any name, so they are
//! recognised by firewall rules, their own and their ports' names, queue length and Podman's files.

use std::cell::LazyCell;
use std::net::IpAddr;
use std::path::Path;

use crate::managed_network::nat::HostNatConfig;
use crate::nft::{build_unhooked_chain, match_link_kind_bridge, rule};
use ipnetwork::IpNetwork;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_host::dns::server::is_engine_bridge;
use netpipe_host::nat_undo::NatUndoState;
use netpipe_host::setup::podman::PodmanNetworkDirs;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::firewall::NftExpr::{self, Drop};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    self, FirewallSimulator, IpFamily, NftChain, NftTableSnapshot, NftValue, NftVerdict,
    SetElement, SetKeyField, SimulatedFlow,
};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// The nftables set of the host's bridges into which containers may not connect. If Docker's own
/// rules do not protect its bridges, the set lists the allowed bridges instead.
pub(super) const BRIDGES_SET: &str = "bridges";
const CNI_FORWARD_CHAIN: &str = "CNI-FORWARD";
const BRIDGE_ALLOWLIST_CHAIN: &str = "only_listed_bridges";

/// Decides into which of the host's bridges containers may open connections.
#[derive(Debug, Default)]
pub struct EngineBridgeFilter {
    /// Whether the host runs a Docker whose own rules do not protect its bridges. If so, `elements`
    /// lists the allowed bridges instead of the blocked bridges, so that a new Docker network is
    /// blocked from the start.
    has_unguarded_docker: bool,
    /// The elements of `BRIDGES_SET`.
    pub(super) elements: Vec<SetElement>,
}

impl EngineBridgeFilter {
    /// Reads the filter back from an existing NAT table, which avoids inspecting the host's
    /// firewall.
    pub(super) fn from_nft_table(table: &NftTableSnapshot) -> Self {
        let elements = table.elements.iter().filter(|element| element.set == BRIDGES_SET);
        Self {
            // The drop chain's name shows which kind of list the table has.
            has_unguarded_docker: table.chains.contains_key(BRIDGE_ALLOWLIST_CHAIN),
            elements: elements.cloned().collect(),
        }
    }

    /// Computes the filter from the host's bridges and firewall. Gateway addresses that netpipe
    /// added, as listed in `undo_state`, are ignored, because they may be about to be removed.
    pub(super) fn from_host_bridges(
        ctx: &Context,
        nat: &HostNatConfig,
        undo_state: Option<&NatUndoState>,
    ) -> Result<Self> {
        let mut host = ctx.open_host_netlink()?;
        let mut simulator = FirewallSimulator::open()?;
        let mut host_subnets = HostSubnets::read(&mut host, &mut simulator)?;
        host_subnets.ignore_gateways_and_link_local(undo_state);
        let podman_bridges =
            LazyCell::new(|| PodmanNetworkDirs::detect_under_root(Path::new("/")).list_bridges());

        let nat_bridges = Vec::from_iter(nat.gateways.iter().map(|(_, link, _)| link.to_string()));
        let bridge_links =
            link::list_bridges(&mut host).or_fail_with(|| "cannot list the bridges".into())?;
        let mut bridges = Vec::new();
        for link in &bridge_links {
            let sample_ips = host_subnets.sample_ips_on_link(link.index);
            bridges.push(HostBridge {
                name: link.name.clone(),
                owner: identify_bridge_owner_by_rules(&mut simulator, &link.name, &sample_ips)?
                    .or_else(|| identify_bridge_owner_by_name(&link.name)),
                is_shared: host_subnets.default_route_links.contains(&link.index)
                    || nat_bridges.contains(&link.name),
                has_subnets: !sample_ips.is_empty(),
            });
        }

        let owners = Vec::from_iter(bridges.iter().filter_map(|bridge| bridge.owner));
        let has_docker = is_docker_running(&owners, Path::new("/run"));
        let has_guarded_docker = owners.contains(&BridgeOwner::GuardedDocker);
        for (bridge, link) in bridges.iter_mut().zip(&bridge_links) {
            if !bridge.may_have_unknown_engine() || links::has_owner_mark(link) {
                continue;
            }

            // A guarded Docker has rules for each of its bridges, except for one without IPv4 under
            // `"ip6tables": false`.
            let sample_ips = host_subnets.sample_ips_on_link(link.index);
            let would_have_rules = has_guarded_docker && sample_ips.iter().any(IpAddr::is_ipv4);
            let suspects_docker = has_docker && !would_have_rules;

            let ports = list_ports(&mut host, link)?;
            if ports.iter().any(|port| is_docker_veth_name(&port.name))
                || (suspects_docker && looks_like_empty_docker_bridge(link, &ports))
            {
                bridge.owner = Some(BridgeOwner::UnguardedDocker);
            } else if podman_bridges.contains(&link.name) {
                bridge.owner = Some(BridgeOwner::OtherEngine);
            }
        }
        Ok(Self::from_bridges_with_known_owners(nat_bridges, bridges))
    }

    /// Lists the allowed bridges if the host runs an unguarded Docker, and otherwise the blocked
    /// bridges. `nat_bridges` are those of netpipe's own NAT networks.
    fn from_bridges_with_known_owners(
        nat_bridges: Vec<String>,
        mut bridges: Vec<HostBridge>,
    ) -> Self {
        // Docker writes its rules only after it has created a bridge, so a new bridge may look
        // unprotected. One protected bridge shows that this Docker protects all of its bridges.
        let has_bridge_of = |owner| bridges.iter().any(|bridge| bridge.owner == Some(owner));
        let has_unguarded_docker = has_bridge_of(BridgeOwner::UnguardedDocker)
            && !has_bridge_of(BridgeOwner::GuardedDocker);

        let mut listed = Vec::new();
        if has_unguarded_docker {
            listed.extend(nat_bridges);
            bridges.retain(HostBridge::belongs_on_allowlist);
        } else {
            bridges.retain(HostBridge::belongs_on_blocklist);
        }
        listed.extend(bridges.into_iter().map(|bridge| bridge.name));

        let element = |name| SetElement::new(BRIDGES_SET, &[NftValue::Link(name)], &[]);
        Self { has_unguarded_docker, elements: listed.into_iter().map(element).collect() }
    }

    pub(super) fn build_drop_chain(&self) -> NftChain {
        let set = BRIDGES_SET.into();
        let key = vec![SetKeyField::Link(Destination)];
        let (name, is_blocked) = if self.has_unguarded_docker {
            (BRIDGE_ALLOWLIST_CHAIN, NftExpr::NotIn(set, key))
        } else {
            ("no_listed_bridges", NftExpr::In(set, key))
        };
        let rule =
            rule!("an engine's network" => match_link_kind_bridge(Destination), is_blocked, Drop);
        build_unhooked_chain(name, vec![rule])
    }
}

/// What is known about one of the host's bridges. The NAT table blocks names such as `docker*` with
/// separate rules. For any other bridge, the first case that applies decides whether containers may
/// connect into it:
///
/// - Shared, like a `br0` that has the host's default route: allowed.
/// - Owned by a guarded Docker: allowed, because Docker's own rules decide.
/// - Owned by an unguarded Docker or another engine, such as Podman: blocked.
/// - No engine, but subnets, like an administrator's bridge for virtual machines: allowed.
/// - No engine and no subnets: on neither list, and so blocked only when the allowlist is in use.
struct HostBridge {
    name: String,
    owner: Option<BridgeOwner>,
    /// Whether the bridge has the host's default route or a gateway of netpipe. This filter never
    /// blocks such a bridge, even if an engine uses it too.
    is_shared: bool,
    /// Whether the host has an address on the bridge or a route through it, apart from netpipe's
    /// gateways and IPv6's link-local subnet.
    has_subnets: bool,
}

impl HostBridge {
    fn may_have_unknown_engine(&self) -> bool {
        self.owner.is_none() && self.has_subnets && !self.is_shared
    }

    fn belongs_on_allowlist(&self) -> bool {
        self.is_shared
            || match self.owner {
                None => self.has_subnets,
                Some(owner) => owner == BridgeOwner::GuardedDocker,
            }
    }

    /// Returns whether the bridge is an engine's that must be blocked, and needs a set element for
    /// that.
    fn belongs_on_blocklist(&self) -> bool {
        // The NAT table blocks `docker*` and `podman*` by name, except for packets from a NAT
        // bridge whose own name matches the same pattern.
        let is_blocked_by_name =
            ["docker", "podman"].iter().any(|prefix| self.name.starts_with(prefix));
        self.owner.is_some() && !self.belongs_on_allowlist() && !is_blocked_by_name
    }
}

/// The destinations behind the host's links. Links are identified by their index.
#[derive(Default)]
struct HostSubnets {
    /// Each address and route destination of the host, and each known CNI container's address, with
    /// its link.
    by_link: Vec<(u32, IpNetwork)>,
    default_route_links: Vec<u32>,
}

impl HostSubnets {
    fn read(host: &mut NetlinkSocket, simulator: &mut FirewallSimulator) -> Result<Self> {
        let mut subnets = Self::default();
        for ipv6 in [false, true] {
            let (addresses, routes) = links::list_addresses_and_routes(host, ipv6)?;
            subnets.by_link.extend(addresses.iter().map(|address| (address.link, address.ip)));
            for route in &routes {
                subnets.by_link.push((route.link, route.destination));
                if route.is_default() {
                    subnets.default_route_links.push(route.link);
                }
            }

            // Add the addresses of CNI's containers. Any address of this IP family serves to find
            // out whether CNI is active.
            if let Some(first_address) = addresses.first() {
                for ip in list_cni_container_ips(simulator, first_address.ip.ip())? {
                    subnets.add_container_ip(ip, &addresses);
                }
            }
        }
        Ok(subnets)
    }

    /// Puts a container's `ip` behind the link of the narrowest host subnet that contains it.
    fn add_container_ip(&mut self, ip: IpAddr, host_addresses: &[InterfaceAddress]) {
        let narrowest = host_addresses
            .iter()
            .filter(|address| address.ip.contains(ip))
            .max_by_key(|address| address.ip.prefix());
        if let Some(address) = narrowest {
            self.by_link.push((address.link, ip.into()));
        }
    }

    /// Forgets the subnets of the gateways that netpipe has added, and IPv6's link-local subnet.
    fn ignore_gateways_and_link_local(&mut self, undo_state: Option<&NatUndoState>) {
        let [_ipv4_link_local, ipv6_link_local] = crate::nft::link_local_subnets();
        let gateways = undo_state.iter().flat_map(|state| &state.addresses).map(|(_, ip)| ip);
        for ignored in gateways.chain([&ipv6_link_local]) {
            self.by_link.retain(|(_, subnet)| subnet.network() != ignored.network());
        }
    }

    /// Returns addresses behind `link`, with which to simulate the firewall.
    fn sample_ips_on_link(&self, link: u32) -> Vec<IpAddr> {
        self.by_link
            .iter()
            .filter(|(index, _)| *index == link)
            .map(|(_, subnet)| subnet.ip())
            .collect()
    }
}

/// Returns the source addresses in the firewall's rules, if CNI's `firewall` plugin is active in
/// the IP family of `sample_ip`.
///
/// That plugin has rules for individual containers, so the firewall must be simulated with those
/// containers' addresses.
fn list_cni_container_ips(
    simulator: &mut FirewallSimulator,
    sample_ip: IpAddr,
) -> Result<Vec<IpAddr>> {
    // Simulate a flow with empty link names, so that no link-specific rule matches it.
    let flow = SimulatedFlow::new_routed("", sample_ip, "", sample_ip);
    let verdicts = simulator.verdicts_of_surely_matching_rules(&flow, "filter", "FORWARD")?;
    if !verdicts.contains(&NftVerdict::Jump(CNI_FORWARD_CHAIN.into())) {
        return Ok(Vec::new());
    }

    let addresses = firewall::addresses_in_foreign_rules(IpFamily::from_ip(sample_ip))?;
    Ok(addresses.into_iter().filter(|(side, _)| *side == Source).map(|(_, ip)| ip).collect())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BridgeOwner {
    /// Docker 28 or later, whose own rules drop the traffic that the network's mode does not allow.
    GuardedDocker,
    /// A Docker older than 28, or a Docker whose rules are missing or not recognised.
    UnguardedDocker,
    OtherEngine,
}

/// Identifies the engine that owns a bridge by the firewall rules that match `sample_ips`, which
/// are addresses on the bridge.
fn identify_bridge_owner_by_rules(
    simulator: &mut FirewallSimulator,
    bridge: &str,
    sample_ips: &[IpAddr],
) -> Result<Option<BridgeOwner>> {
    let mut owners = Vec::new();
    for &ip in sample_ips {
        if let Some(owner) = identify_bridge_engine_from_ip_rules(simulator, bridge, ip)? {
            owners.push(owner);
        } else if ip.is_ipv6() && owners.contains(&BridgeOwner::GuardedDocker) {
            // Docker's `"ip6tables": false` leaves IPv6 without rules, even if IPv4 is protected.
            // The IPv4 samples come first.
            owners.push(BridgeOwner::UnguardedDocker);
        }
    }

    // The bridge counts as guarded only if no sample says otherwise. So prefer any other owner, and
    // fall back to the first.
    let needs_blocking = |owner: &&BridgeOwner| **owner != BridgeOwner::GuardedDocker;
    Ok(owners.iter().find(needs_blocking).or(owners.first()).copied())
}

fn identify_bridge_engine_from_ip_rules(
    simulator: &mut FirewallSimulator,
    bridge: &str,
    ip: IpAddr,
) -> Result<Option<BridgeOwner>> {
    let to_docker = NftVerdict::Jump("DOCKER".into());
    let docker_nft_chain = format!("filter-forward-in__{bridge}");
    let flow = SimulatedFlow::new_routed(bridge, ip, bridge, ip);
    let mut verdicts_in =
        |table, chain| simulator.verdicts_of_surely_matching_rules(&flow, table, chain);

    // Docker before 28 jumps to its chain straight from FORWARD.
    if verdicts_in("filter", "FORWARD")?.contains(&to_docker) {
        return Ok(Some(BridgeOwner::UnguardedDocker));
    }
    // Later releases have a chain in between with iptables, or a chain per bridge with nftables.
    if verdicts_in("filter", "DOCKER-BRIDGE")?.contains(&to_docker)
        || !verdicts_in("docker-bridges", &docker_nft_chain)?.is_empty()
    {
        return Ok(Some(BridgeOwner::GuardedDocker));
    }
    // Check for the rules of Podman's netavark with iptables, of CNI's `firewall` plugin, and of
    // netavark with nftables.
    let is_accepted = verdicts_in("filter", "NETAVARK_FORWARD")?.contains(&NftVerdict::Accept)
        || verdicts_in("filter", CNI_FORWARD_CHAIN)?.contains(&NftVerdict::Accept)
        || verdicts_in("netavark", "FORWARD")?.contains(&NftVerdict::Accept);
    Ok(is_accepted.then_some(BridgeOwner::OtherEngine))
}

/// Identifies the engine that owns a bridge by the bridge's name, such as `docker0`, `podman1`, or
/// `br-` with a Docker network's ID.
///
/// libvirt's `virbr` bridges are left out, because its own rules protect them. A name does not show
/// whether Docker guards the bridge, so Docker counts as unguarded.
fn identify_bridge_owner_by_name(bridge: &str) -> Option<BridgeOwner> {
    if !is_engine_bridge(bridge) || bridge.starts_with("virbr") {
        None
    } else if bridge.starts_with("docker") || bridge.starts_with("br-") {
        Some(BridgeOwner::UnguardedDocker)
    } else {
        Some(BridgeOwner::OtherEngine)
    }
}

/// Returns whether `name` looks like the host end of a Docker veth: `veth` and 7 hex digits
/// (`GenerateIfaceName` in libnetwork).
fn is_docker_veth_name(name: &str) -> bool {
    let digits = name.strip_prefix("veth").unwrap_or_default();
    digits.len() == 7 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether the host seems to run Docker. `owners` are those of the bridges that rules and
/// names have identified, and `run_dir` is `/run`.
fn is_docker_running(owners: &[BridgeOwner], run_dir: &Path) -> bool {
    // The package podman-docker makes Docker's socket a link to Podman's.
    let socket = run_dir.join("docker.sock").canonicalize();
    owners.iter().any(|owner| *owner != BridgeOwner::OtherEngine)
        || run_dir.join("docker.pid").exists()
        || socket.is_ok_and(|path| !path.ends_with("podman.sock"))
}

/// Returns whether a bridge with these `ports` looks like one that Docker has created, but has not
/// put a container on.
///
/// Such a bridge must be recognised, or its first container would be reachable until the filter is
/// next updated. Docker creates bridges with a queue length of 0, whereas `ip`, libvirt and network
/// managers leave the kernel's default of 1000. Other Go programs may use 0 as well, so that clue
/// counts only while the bridge has no port, and only if Docker may have left it without rules.
fn looks_like_empty_docker_bridge(bridge: &Link, ports: &[Link]) -> bool {
    ports.is_empty() && bridge.tx_queue_len == 0
}

fn list_ports(host: &mut NetlinkSocket, bridge: &Link) -> Result<Vec<Link>> {
    link::list_bridge_ports(host, bridge.index)
        .or_fail_with(|| format!("cannot list the ports of `{}`", bridge.name))
}

/// Returns whether the host has a bridge of unknown owner, which could only be recognised as
/// Docker's by its ports.
pub fn has_non_engine_non_netpipe_bridge(ctx: &Context) -> Result<bool> {
    let bridges = link::list_bridges(&mut ctx.open_host_netlink()?)
        .or_fail_with(|| "cannot list the bridges".into())?;
    Ok(bridges
        .iter()
        .any(|bridge| !is_engine_bridge(&bridge.name) && !links::has_owner_mark(bridge)))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::symlink;

    use super::BridgeOwner::{GuardedDocker, OtherEngine, UnguardedDocker};
    use super::{Link, is_docker_running, looks_like_empty_docker_bridge};

    #[test]
    fn a_bridge_or_a_file_reveals_docker() {
        let empty_dir = tempfile::tempdir().unwrap();
        assert!(!is_docker_running(&[OtherEngine], empty_dir.path()));
        assert!(is_docker_running(&[UnguardedDocker], empty_dir.path()));
        assert!(is_docker_running(&[GuardedDocker], empty_dir.path()));

        for name in ["docker.sock", "docker.pid"] {
            let run_dir = tempfile::tempdir().unwrap();
            File::create(run_dir.path().join(name)).unwrap();
            assert!(is_docker_running(&[], run_dir.path()), "{name}");
        }
    }

    #[test]
    fn a_link_from_dockers_socket_counts_unless_it_leads_to_podman() {
        for (socket, is_docker) in [("podman.sock", false), ("moby.sock", true)] {
            let run_dir = tempfile::tempdir().unwrap();
            File::create(run_dir.path().join(socket)).unwrap();
            symlink(socket, run_dir.path().join("docker.sock")).unwrap();
            assert_eq!(is_docker_running(&[], run_dir.path()), is_docker);
        }
    }

    #[test]
    fn the_queue_length_counts_only_for_an_empty_bridge() {
        let bridge = |tx_queue_len| Link { tx_queue_len, ..Link::default() };
        let port = Link::default();

        assert!(looks_like_empty_docker_bridge(&bridge(0), &[]));
        assert!(!looks_like_empty_docker_bridge(&bridge(1000), &[]));
        assert!(!looks_like_empty_docker_bridge(&bridge(0), &[port]));
    }

    #[test]
    fn only_dockers_veth_names_are_recognised() {
        assert!(super::is_docker_veth_name("veth1a2b3c4"));
        for other in ["veth0", "veth1a2b3c4d", "veth1pl4242", "vethXK3QZP", "vnet0"] {
            assert!(!super::is_docker_veth_name(other), "{other}");
        }
    }
}
