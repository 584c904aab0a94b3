//! Every option of networks, bridges and tunnels means the same to the command, `export`, `apply`
//! and the Compose provider.

use crate::support::{Host, needs};

/// What the host needs, a command, and the provider's options for the same, if it has them. Values are
/// written as `export` and the provider's record write them.
type OptionSample = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const SAMPLES: &[OptionSample] = &[
    (
        "",
        "network add lab --bridge=br0 --vlan=10 --subnet=10.1.0.0/24 --gateway=10.1.0.1 \
         --range=10.1.0.10-10.1.0.99 --exclude=10.1.0.50 --port-security",
        "network=lab bridge=br0 vlan=10 subnet=10.1.0.0/24 gateway=10.1.0.1 \
         range=10.1.0.10-10.1.0.99 exclude=10.1.0.50 port-security=true stp=false carried-by=trunk",
    ),
    (
        "",
        "network add lab --parent=eth0 --vlan=10 --subnet=10.1.0.0/24 --mtu=1400 --dns=10.1.0.53",
        "network=lab parent=eth0 vlan=10 subnet=10.1.0.0/24 network-mtu=1400 dns=10.1.0.53",
    ),
    ("", "network add lab --bridge=br0 --nat --default-route --ipv6", ""),
    ("", "network add lab --tenant=acme --in=proxy --out=internet --exit=192.0.2.1", ""),
    ("", "network add lab --tenant=acme --internal --layer2", ""),
    ("ovs", "network add lab --bridge=ovs0 --vlan=10 --carried-by=trunk", ""),
    (
        "",
        "bridge add br1 --address=10.1.0.1/24 --mtu=1400 --stp --port=lan0",
        "bridge=br1 bridge-address=10.1.0.1/24 bridge-mtu=1400 stp=true bridge-port=lan0",
    ),
    ("", "bridge add br1 --mac=02:00:00:00:00:07", ""),
    (
        "ovs",
        "bridge add lan --ovs --datapath=netdev --mtu=1400",
        "bridge=ovs:lan datapath=netdev bridge-mtu=1400",
    ),
    ("vlan_filtering", "bridge add br1 --vlan-filtering", "bridge=br1 vlan-filtering=true"),
    ("vlan_filtering", "bridge add br1 --vlan-filtering --vlan-protocol=802.1ad", ""),
    (
        "vxlan",
        "tunnel add vxlan wan --local=192.0.2.1 --group=239.1.1.1 --dev=eth0 --vni=7 --ttl=9 \
         --tos=16 --port=4790 --mtu=1400 --no-learning --address=10.9.0.1/24",
        "tunnel=wan kind=vxlan local=192.0.2.1 group=239.1.1.1 dev=eth0 vni=7 ttl=9 \
         tos=16 port=4790 mtu=1400 learning=false tunnel-address=10.9.0.1/24",
    ),
    ("vxlan", "tunnel add vxlan wan --remote=192.0.2.2 --vni=7 --ttl=inherit --tos=inherit", ""),
    (
        "gretap",
        "tunnel add gre wan --remote=192.0.2.2 --key=7 --route=10.2.0.0/24",
        "tunnel=wan kind=gre remote=192.0.2.2 key=7 route=10.2.0.0/24 ttl=64 tos=0",
    ),
    (
        "vlan_filtering",
        "tunnel add vxlan wan --remote=192.0.2.2 --vni=7 --bridge=br0 --vlan=10",
        "tunnel=wan kind=vxlan remote=192.0.2.2 vni=7 bridge=br0 vlan=10 ttl=64 tos=0",
    ),
    (
        "vlan_filtering",
        "tunnel add vxlan wan --remote=192.0.2.2 --vni=7 --bridge=br0 --trunk=10,20",
        "tunnel=wan kind=vxlan remote=192.0.2.2 vni=7 bridge=br0 trunk=10,20 ttl=64 tos=0",
    ),
];

/// The name and value of each option of a command.
fn split_options(command: &str) -> impl Iterator<Item = (&str, &str)> {
    let options = command.split(" --").skip(1);
    options.map(|option| option.split_once('=').unwrap_or((option, "true")))
}

fn create_host(need: &str) -> Host {
    let host = Host::new();
    host.sh("ip link add eth0 up type veth peer name lan0 && ip link set lan0 up && \
         ip address add 192.0.2.1/24 dev eth0");
    if need == "ovs" {
        host.start_ovs();
    }
    host
}

fn check_sample(&(need, command, service): &OptionSample) {
    let section = format!("{}s", command.split(' ').next().unwrap());
    let export = |host: &Host| host.netpipe("export --json").status(0).json()[&section].take();

    let host = create_host(need);
    host.netpipe(command).status(0);
    let exported = export(&host);
    let object = exported.as_object().unwrap().values().next().unwrap();
    for (key, value) in split_options(command) {
        let is_kept = match key {
            "ipv6" => object["subnet"][1].is_string(),
            _ => object[key] == value || object[key][0] == value,
        };
        assert!(is_kept, "`{command}`: the export lacks `{key}`: {object}");
    }

    let file = host.netpipe("export").status(0).out;
    let applied = create_host(need);
    applied.command("apply -f -").stdin_text(&file).run().status(0);
    assert_eq!(export(&applied), exported, "{file}");

    if service.is_empty() {
        return;
    }
    let provided = create_host(need);
    let up = format!("compose --project-name=shop up net --{}", service.replace(' ', " --"));
    provided.netpipe(&up).status(0);
    assert_eq!(export(&provided), exported, "{up}");

    // After an upgrade, `up` would mistake a different spelling in the record for an edit.
    let mut words = Vec::from_iter(service.split(' '));
    words.sort_unstable();
    let records = provided.netpipe("compose list --json").json();
    assert_eq!(records[0]["options"], serde_json::json!(words));

    let previewed = create_host(need);
    for line in previewed.netpipe(up + " --dry-run").status(0).out.lines() {
        previewed.netpipe(line.trim_start_matches("netpipe ")).status(0);
    }
    assert_eq!(export(&previewed), exported, "{service}");
}

const RARE_NEEDS: [&str; 2] = ["vlan_filtering", "gretap"];

#[test]
fn options_pass_through_export_apply_and_the_provider() {
    if needs("vxlan") {
        SAMPLES.iter().filter(|it| !RARE_NEEDS.contains(&it.0)).for_each(check_sample);
    }
}

#[test]
fn vlan_and_gre_options_pass_through_export_apply_and_the_provider() {
    if needs("vlan_filtering") && needs("gretap") {
        SAMPLES.iter().filter(|it| RARE_NEEDS.contains(&it.0)).for_each(check_sample);
    }
}

#[test]
fn every_option_has_a_sample() {
    let host = Host::new();
    for noun in ["network", "bridge", "tunnel"] {
        let file = format!("version: 1\n{noun}s: {{one: {{zzz: 1}}}}");
        let refusal = host.command("plan -f -").stdin_text(&file).run().status(2).err;
        let (_, keys) = refusal.split_once("the keys are: ").unwrap();

        let samples = SAMPLES.iter().filter(|it| it.1.starts_with(noun));
        let mut covered = vec!["kind", "peer"];
        covered.extend(samples.flat_map(|it| split_options(it.1)).map(|it| it.0));
        for key in keys.lines().next().unwrap().split(", ") {
            assert!(covered.contains(&key), "no {noun} sample has `{key}`");
        }
    }

    // The three commands have no option for reservations, and the provider refuses access lists.
    let mut covered = vec!["address", "in", "out"];
    let words = SAMPLES.iter().flat_map(|it| it.2.split(' '));
    covered.extend(words.filter_map(|word| word.split('=').next()));
    let metadata = host.netpipe("compose metadata").json();
    for parameter in metadata["up"]["parameters"].as_array().unwrap() {
        let name = parameter["name"].as_str().unwrap();
        assert!(covered.contains(&name), "no service has `{name}`");
    }
}
