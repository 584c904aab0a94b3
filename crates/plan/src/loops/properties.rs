//! Gives random commands to a site of four hosts, and judges each by flooding frames through it.

use serde_json::json;

use super::*;
use netpipe_fuzz::{ValueGenerator, fuzz_generated};

/// The host whose address belongs to foreign equipment.
const FOREIGN: u8 = 9;
const VLANS: [u16; 3] = [1, 10, 20];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Tagging {
    None,
    Access(u16),
    Trunk(&'static [u16]),
}

#[derive(Debug, Clone)]
struct Tunnel {
    remotes: Vec<u8>,
    tagging: Tagging,
    is_vxlan: bool,
}

/// Every host has one bridge.
#[derive(Debug, Clone, Default)]
struct Site {
    is_ovs: bool,
    members: BTreeSet<u8>,
    fabric_vlans: BTreeSet<u16>,
    /// By host and key.
    tunnels: BTreeMap<(u8, u8), Tunnel>,
}

/// A frame's host and VLAN, and the key of the tunnel that has brought it, or `None` for the fabric.
type Frame = (u8, u16, Option<u8>);

fn address(host: u8) -> IpAddr {
    [192, 0, 2, host].into()
}

impl Site {
    fn with_tunnel(mut self, host: u8, key: u8, remotes: &[u8], tagging: Tagging) -> Self {
        let (remotes, is_vxlan) = (remotes.to_vec(), key.is_multiple_of(2));
        self.tunnels.insert((host, key), Tunnel { remotes, tagging, is_vxlan });
        self
    }

    fn to_recorded_topology(&self) -> RecordedLayer2Topology {
        let mut paths = RecordedLayer2Topology::default();
        for host in &self.members {
            paths.fabric_hosts.insert(format!("h{host}"), Some(address(*host)));
        }
        for &vlan in &self.fabric_vlans {
            let place = ("br0".parse().unwrap(), VlanId::new(vlan).unwrap());
            paths.fabric_vlans.insert(format!("net{vlan}").parse().unwrap(), place);
        }
        for (&(host, key), tunnel) in &self.tunnels {
            let remotes = Vec::from_iter(tunnel.remotes.iter().copied().map(address));
            let mut record: TunnelRecord = serde_json::from_value(json!({
                "version": 1, "host": format!("h{host}"), "name": format!("t{key}"), "state": "active",
                "boot_id": "b", "store": "00112233", "kind": if tunnel.is_vxlan { "vxlan" } else { "gretap" },
                "local": address(host), "remote": remotes[0], "peers": remotes[1..], "id": key,
                "ttl": 0, "tos": 0, "mtu": 1450, "bridge": "br0", "ovs": self.is_ovs,
            }))
            .unwrap();
            match tunnel.tagging {
                Tagging::None => {}
                Tagging::Access(vlan) => record.vlan = VlanId::new(vlan),
                Tagging::Trunk(vlans) => {
                    record.vlans.no_default = true;
                    record.vlans.added.tagged =
                        vlans.iter().filter_map(|id| VlanId::new(*id)).collect();
                }
            }
            paths.set_tunnel(record);
        }
        paths
    }

    /// Returns the tag with which a tunnel sends a VLAN's frames, if it does.
    fn send(&self, tunnel: &Tunnel, vlan: u16) -> Option<Option<u16>> {
        match tunnel.tagging {
            Tagging::None if vlan == 1 => Some(None),
            Tagging::None => self.is_ovs.then_some(Some(vlan)),
            Tagging::Access(own) => (own == vlan).then_some(None),
            Tagging::Trunk(vlans) => vlans.contains(&vlan).then_some(Some(vlan)),
        }
    }

    fn receive(&self, tunnel: &Tunnel, tag: Option<u16>) -> Option<u16> {
        match (tag, tunnel.tagging) {
            (Some(vlan), _) => self.send(tunnel, vlan).map(|_| vlan),
            (None, Tagging::None) => Some(1),
            (None, Tagging::Access(vlan)) => Some(vlan),
            (None, Tagging::Trunk(_)) => None,
        }
    }

    fn cross(&self, (host, key): (u8, u8), vlan: u16, remote: u8) -> Option<Frame> {
        let tag = self.send(&self.tunnels[&(host, key)], vlan)?;
        let other = self.tunnels.get(&(remote, key))?;
        let vlan = self.receive(other, tag)?;
        other.remotes.contains(&host).then_some((remote, vlan, Some(key)))
    }

    fn is_in_fabric(&self, host: u8, vlan: u16) -> bool {
        self.members.contains(&host) && self.fabric_vlans.contains(&vlan)
    }

    fn flood(&self, (host, vlan, from): Frame) -> Vec<Frame> {
        let is_mesh = |key| {
            let tunnel = self.tunnels.get(&(host, key));
            tunnel.is_some_and(|end| end.remotes.len() > 1 && (self.is_ovs || !end.is_vxlan))
        };
        let mut frames = Vec::new();
        if from.is_some() && self.is_in_fabric(host, vlan) {
            let others = self.members.iter().filter(|other| **other != host);
            frames.extend(others.map(|other| (*other, vlan, None)));
        }
        for (&(_, key), tunnel) in self.tunnels.range((host, 0)..=(host, u8::MAX)) {
            if from != Some(key) && !(from.is_some_and(is_mesh) && is_mesh(key)) {
                let remotes = tunnel.remotes.iter();
                frames.extend(remotes.filter_map(|remote| self.cross((host, key), vlan, *remote)));
            }
        }
        frames
    }

    /// Returns whether the broadcasts of containers never die out.
    fn storms(&self) -> bool {
        let container = Some(0);
        let starts = (1..=4).flat_map(|host| VLANS.map(|vlan| (host, vlan, container)));
        let mut frames = BTreeSet::from_iter(starts);
        for _ in 0..64 {
            frames = frames.into_iter().flat_map(|frame| self.flood(frame)).collect();
        }
        !frames.is_empty()
    }

    /// Returns whether a tunnel sends one of the fabric's VLANs to a member that drops it.
    fn has_one_sided_tunnel_in_fabric_vlan(&self) -> bool {
        self.tunnels.iter().any(|(&(host, key), tunnel)| {
            let is_dropped = |vlan| {
                let mut members =
                    tunnel.remotes.iter().filter(|remote| self.members.contains(remote));
                members.any(|remote| self.cross((host, key), vlan, *remote).is_none())
            };
            VLANS.into_iter().any(|vlan| {
                self.is_in_fabric(host, vlan)
                    && self.send(tunnel, vlan).is_some()
                    && is_dropped(vlan)
            })
        })
    }

    /// Returns the site after a random command of `host`.
    fn with_random_command_applied(&self, host: u8, random: &mut ValueGenerator<'_>) -> Self {
        let mut site = self.clone();
        let vlan = random.pick_one(&[10, 20]);
        let key = random.pick_one(&[1, 2, 3]);
        match random.gen_below(10) {
            0 | 1 => _ = site.members.insert(host),
            2 => _ = site.fabric_vlans.insert(vlan),
            3 => _ = site.fabric_vlans.remove(&vlan),
            4 => _ = site.tunnels.remove(&(host, key)),
            _ => {
                let mut remotes = vec![1, 2, 3, 4];
                remotes.retain(|remote| *remote != host && random.gen_below(3) > 0);
                if remotes.is_empty() {
                    remotes.push(FOREIGN);
                }
                let tagging = random.pick_one(&[
                    Tagging::None,
                    Tagging::Access(vlan),
                    Tagging::Trunk(&[10]),
                    Tagging::Trunk(&[10, 20]),
                ]);
                site = site.with_tunnel(host, key, &remotes, tagging);
            }
        }
        site
    }
}

#[test]
fn in_any_order_exactly_the_command_that_closes_a_loop_is_refused() {
    fuzz_generated(300, &|random| {
        let mut site = Site { is_ovs: random.gen_bool(), ..Site::default() };
        let mut paths = site.to_recorded_topology();
        for _ in 0..24 {
            let host = random.pick_one(&[1, 2, 3, 4]);
            let next = site.with_random_command_applied(host, random);
            let next_paths = next.to_recorded_topology();
            let found = next_paths.find_new_loop(&paths, &format!("h{host}"));
            let expected = next.storms() || next.has_one_sided_tunnel_in_fabric_vlan();
            assert_eq!(found.is_some(), expected, "{found:?} in {next:?}");
            if !expected {
                (site, paths) = (next, next_paths);
            }
        }
    });
}

fn with_tunnel_between_two_hosts(site: Site, key: u8, tagging: Tagging) -> Site {
    let site = site.with_tunnel(1, key, &[2], tagging);
    site.with_tunnel(2, key, &[1], tagging)
}

#[test]
fn an_old_loop_is_named_and_can_be_taken_apart() {
    let fabric = Site { members: [1, 2].into(), fabric_vlans: [10, 20].into(), ..Site::default() };
    let site = with_tunnel_between_two_hosts(fabric, 1, Tagging::Trunk(&[10, 20]));
    let before = site.to_recorded_topology();
    assert_eq!(
        before.find_loops("h1")[0].to_string(),
        "VLAN 10 of `br0` on host `h1` has two paths to other hosts, the tunnel `t1` and the \
         fabric (network `net10`)"
    );
    let after = site.with_tunnel(1, 1, &[2], Tagging::Trunk(&[10])).to_recorded_topology();
    assert!(after.find_new_loop(&before, "h1").is_none());
}

#[test]
fn the_spanning_tree_breaks_a_loop_of_tunnels() {
    let site = with_tunnel_between_two_hosts(Site::default(), 1, Tagging::None);
    let mut paths = with_tunnel_between_two_hosts(site, 2, Tagging::None).to_recorded_topology();
    assert!(!paths.find_loops("h1").is_empty());
    paths.stp_bridges.insert(("h2".into(), "br0".parse().unwrap()));
    assert!(paths.find_loops("h1").is_empty());
}
