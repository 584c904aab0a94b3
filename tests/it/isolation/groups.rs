//! The networks, and the containers in them. A seed draws their entry points and their order.

use EntryPoint::{Apply, Attach, Cni, ComposeHook, Device, DockerRun, Netavark};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryPoint {
    Attach,
    Apply,
    Cni,
    Netavark,
    Device,
    DockerRun,
    ComposeHook,
}

/// The only host with Docker.
pub const DOCKER_HOST: usize = 1;

/// The start of the addresses on `docker_gwbridge`.
pub const GATEWAY_BRIDGE_SUBNET: &str = "172.30.0";

/// Commands of netpipe, each with its host. `@A.B.C` stands for the subnet A.B.C.0/24 and its IPv6 twin.
pub const NETPIPE_NETWORKS: &[(usize, &str)] = &[
    (1, "network add shop --tenant acme @10.1.0"),
    (2, "network add vault --tenant acme --internal @10.2.0"),
    (2, "network add blog --tenant emca @10.1.0"),
    (1, "network add floor --tenant floor --layer2 @10.3.0"),
    (1, "network add bank --tenant bank @10.4.0"),
    (3, "network add solo --tenant solo @10.5.0"),
    (1, "network add home --bridge br-home --nat @10.6.0"),
    (1, "network add office --tenant office --bridge ovs0 --vlan 30 @10.7.0"),
    (
        2,
        "tunnel add vxlan wire --vni 7 --bridge br-wire --remote 192.168.7.13 --remote 192.168.7.11",
    ),
    (3, "tunnel add vxlan wire --vni 7 --bridge br-wire --remote 192.168.7.12"),
    (
        1,
        "tunnel add vxlan wire --vni 7 --bridge br-wire --remote 192.168.7.12 --remote 192.168.7.13",
    ),
];

/// Arguments of `docker network create`, with `@A.B.C` as in `NETPIPE_NETWORKS`.
pub const DOCKER_NETWORKS: &[&str] = &[
    "other @172.31.0 --ipv6",
    "project -d netpipe --ipv6",
    "rival -d netpipe",
    "red -d netpipe -o ovs=ovs0 -o vlan=10 @10.8.0 --ipv6",
    "green -d netpipe -o ovs=ovs0 -o vlan=20 @10.9.0 --ipv6",
];

/// Containers that share one row of the table.
pub struct Group {
    pub name: &'static str,
    /// The host of each container.
    pub hosts: &'static [usize],
    /// For `DockerRun`, the network has this name without `net:`.
    pub link: &'static str,
    /// The first three bytes of the IPv4 addresses, or `None` if Docker chooses them.
    pub subnet: Option<&'static str>,
    pub entry_points: &'static [EntryPoint],
    /// Options of `attach`, which are also labels.
    pub options: &'static [(&'static str, &'static str)],
}

const ANY: &[EntryPoint] = &[Attach, Apply, Cni, Netavark, Device, DockerRun];
const NEED_DOCKER: &[EntryPoint] = &[Device, DockerRun, ComposeHook];
const WITHOUT_DOCKER: &[EntryPoint] = &[Attach, Apply, Cni];

const fn group(
    name: &'static str,
    hosts: &'static [usize],
    link: &'static str,
    subnet: &'static str,
    entry_points: &'static [EntryPoint],
) -> Group {
    Group { name, hosts, link, subnet: Some(subnet), entry_points, options: &[] }
}

const fn docker_group(name: &'static str, hosts: &'static [usize], link: &'static str) -> Group {
    Group { subnet: None, ..group(name, hosts, link, "", &[DockerRun]) }
}

pub const GROUPS: &[Group] = &[
    group("shop", &[1, 1, 2], "net:shop", "10.1.0", ANY),
    Group {
        options: &[("publish", "8080:7")],
        ..group("web", &[1], "net:shop", "10.1.0", &[Attach, Apply, Device, DockerRun])
    },
    group("vault", &[1, 2], "net:vault", "10.2.0", ANY),
    group("blog", &[1, 2], "net:blog", "10.1.0", ANY),
    group("floor", &[1, 1, 2], "net:floor", "10.3.0", ANY),
    group("office", &[1, 1], "net:office", "10.7.0", ANY),
    group("solo", &[3, 3], "net:solo", "10.5.0", ANY),
    docker_group("project", &[1, 1], "project"),
    docker_group("rival", &[1], "rival"),
    group("api", &[2], "net:bank", "10.4.0", &[Attach, Apply]),
    group("clerk", &[1], "net:bank", "10.4.0", ANY),
    Group {
        options: &[("in", "7 7/udp from api"), ("out", "none")],
        ..group("db", &[1], "net:bank", "10.4.0", &[DockerRun])
    },
    Group {
        options: &[("in", "7 from lan"), ("out", "lan"), ("publish", "8081:7")],
        ..group("desk", &[1], "net:bank", "10.4.0", &[Attach, Apply, Device, DockerRun])
    },
    group("red", &[1, 1], "red", "10.8.0", &[DockerRun]),
    group("green", &[1, 1], "green", "10.9.0", &[DockerRun]),
    group("untagged", &[1, 1], "ovs:ovs0", "10.8.0", WITHOUT_DOCKER),
    group("plain", &[1, 1], "bridge:br-plain", "10.10.0", &[Attach, Apply, Cni, Device]),
    // A sidecar reaches tenants' routers through the mounts of PID 1, which are not h1's here.
    group("hooked", &[1], "bridge:br-plain", "10.10.0", &[ComposeHook]),
    group("wire", &[2, 3], "bridge:br-wire", "10.11.0", WITHOUT_DOCKER),
    group("stray", &[1, 1], "bridge:br-wire", "10.11.0", WITHOUT_DOCKER),
    group("home", &[1, 1], "net:home", "10.6.0", ANY),
    docker_group("docker0", &[1], "bridge"),
    docker_group("other", &[1], "other"),
    group("macvlan", &[3, 3], "macvlan:eth0", "192.168.7", &[Attach, Apply]),
];

pub struct Member {
    pub group: &'static Group,
    /// A group's only container has the group's name.
    pub name: String,
    pub host: usize,
    /// The last part of the container's addresses, which is unique.
    pub number: usize,
    pub entry_point: EntryPoint,
}

/// Each container takes the entry point that has been used least, so that every seed has them all.
pub fn draw_members(random: &mut fastrand::Rng) -> Vec<Member> {
    let mut members = Vec::new();
    for group in GROUPS {
        for (nth, host) in (1..).zip(group.hosts) {
            let name = match group.hosts.len() {
                1 => group.name.to_owned(),
                _ => format!("{}-{nth}", group.name),
            };
            members.push(Member {
                group,
                name,
                host: *host,
                number: 100 + members.len(),
                entry_point: Attach,
            });
        }
    }
    random.shuffle(&mut members);

    let mut uses = [0; ComposeHook as usize + 1];
    for member in &mut members {
        let mut choices = member.group.entry_points.to_vec();
        choices.retain(|choice| member.host == DOCKER_HOST || !NEED_DOCKER.contains(choice));
        random.shuffle(&mut choices);
        member.entry_point = *choices.iter().min_by_key(|it| uses[**it as usize]).unwrap();
        // Containers without a choice would use up their entry point.
        uses[member.entry_point as usize] += usize::from(choices.len() > 3);
    }
    members
}

#[test]
fn every_seed_has_each_entry_point_in_a_network_of_netpipe() {
    for seed in 0..200 {
        let mut members = draw_members(&mut fastrand::Rng::with_seed(seed));
        members.retain(|member| member.group.entry_points.len() > 1);
        for entry_point in ANY {
            let is_used = members.iter().any(|it| it.entry_point == *entry_point);
            assert!(is_used, "seed {seed} lacks {entry_point:?}");
        }
    }
}
