//! A network changes while it has members.

use std::net::{IpAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use crate::support::{Container, Host, RunOutput, needs};

pub const ADD_SMALL_NETWORK: &str = "network add n --bridge br0 --subnet 10.0.0.0/24,fd00::/64 \
    --gateway 10.0.0.1,fd00::1 --default-route";
pub const ENLARGE_NETWORK: &str = "network add n --bridge br0 --subnet 10.0.0.0/23,fd00::/60 \
    --gateway 10.0.1.1,fd00::ff --default-route --exact";

/// A host on which `web` and `db` have automatic addresses in the network that `command` adds.
fn create_host(command: &str) -> Host {
    let host = Host::new();
    host.netpipe(command).status(0);
    for name in ["web", "db"] {
        attach(&host, name, "");
    }
    host
}

fn attach(host: &Host, name: &str, options: &str) -> Container {
    let container = host.add_container(name);
    host.netpipe(format!("attach netns:{name} net:n {options}")).status(0);
    container
}

fn apply(host: &Host, sections: &str) -> RunOutput {
    let file = format!("{{version: 1, name: site, {sections}}}");
    host.command("apply --prune -f -").stdin_text(&file).run()
}

pub fn read_addressing(container: &Container) -> String {
    container.sh("{ ip -o address show scope global | awk '{print $4}'
        for v in 4 6; do ip -$v route show table all; done | grep -v 'table local'; } | sort")
}

pub fn has_enlarged_subnets(container: &Container) -> bool {
    let text = read_addressing(container);
    let new = ["/23", "/60", "default via 10.0.1.1", "default via fd00::ff"];
    let old = ["/24", "fd00::/64", "via 10.0.0.1", "via fd00::1 "];
    new.iter().all(|it| text.contains(it)) && !old.iter().any(|it| text.contains(it))
}

fn count_secured_ports(host: &Host) -> usize {
    host.sh("nft list tables").matches("netpipe-port-").count()
}

/// Runs a command while `db` sends datagrams to an address of `web`, each of which must arrive.
pub fn run_without_loss(host: &Host, address: &str, command: &str) {
    let ip: IpAddr = address.parse().unwrap();
    let db = host.get_container("db");
    assert!(db.eventually_reaches(address));
    let receiver = host.get_container("web").namespaces().run(|| UdpSocket::bind((ip, 7))).unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let sender = db.namespaces().run(|| UdpSocket::bind("[::]:0")).unwrap();

    let mut child = host.command(command).spawn_piped();
    while child.try_wait().unwrap().is_none() {
        sender.send_to(b"x", (ip, 7)).expect(command);
        receiver.recv(&mut [0]).expect(command);
        thread::yield_now();
    }
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn members_follow_a_new_prefix_and_gateway_without_losing_a_packet() {
    let host = create_host(ADD_SMALL_NETWORK);
    host.netpipe("ip reserve n 10.0.0.77").status(0);
    let before = host.snapshot();
    host.netpipe(format!("{ENLARGE_NETWORK} --dry-run"))
        .status(0)
        .stdout_has("`eth1` of `netns:db` follows, and gets the address 10.0.0.3/23");
    before.assert_same(&host.snapshot());

    run_without_loss(&host, "10.0.0.2", ENLARGE_NETWORK);
    assert!(
        has_enlarged_subnets(&host.get_container("web"))
            && has_enlarged_subnets(&host.get_container("db"))
    );
    host.netpipe("check").status(0);
    host.netpipe(ENLARGE_NETWORK).status(0).stdout_has("there already");

    run_without_loss(&host, "fd00::2", &ENLARGE_NETWORK.replace("::ff", "::fe"));
    run_without_loss(&host, "fd00::2", &format!("{ADD_SMALL_NETWORK} --exact"));
    before.assert_same(&host.snapshot());
}

#[test]
fn an_enlarged_managed_network_equals_a_fresh_one() {
    for kind in ["--tenant t", "--tenant t --layer2", "--bridge br0 --nat"] {
        let large = format!("network add n {kind} --subnet 10.0.0.0/23,fd00::/60 --exact");
        let host = create_host(&format!("network add n {kind} --subnet 10.0.0.0/24,fd00::/64"));
        run_without_loss(&host, "10.0.0.2", &large);
        host.netpipe("check").status(0);

        let fresh = create_host(&large);
        let web = host.get_container("web");
        assert_eq!(read_addressing(&web), read_addressing(&fresh.get_container("web")));
        attach(&host, "far", "10.0.1.9/23 fd00:0:0:9::9/60");
        for address in ["10.0.0.1", "fd00::1", "10.0.1.9", "fd00:0:0:9::9"] {
            assert!(web.eventually_reaches(address), "{kind}: {address}");
        }
    }
}

#[test]
fn a_tenants_gateway_stays_unless_another_is_specified() {
    let host = create_host("network add n --tenant t --subnet 10.0.1.0/24");
    host.netpipe("attach host net:n").status(0);
    attach(&host, "api", "--service api -p 8080:80");
    let grow = "network add n --tenant t --subnet 10.0.0.0/23 --exact";
    host.netpipe(grow).status(0);
    host.get_container("web").sh("ip route | grep 'default via 10.0.1.1'");
    host.netpipe("check").status(0);
    host.netpipe("network add n --tenant t --exact").stdout_has("there already");

    let before = host.snapshot();
    for option in ["--internal", "--layer2"] {
        host.netpipe(format!("{grow} {option}")).stderr_has("cannot be updated");
    }
    before.assert_same(&host.snapshot());
}

/// Takes a network through several addressings, and compares its members with fresh ones after each.
fn compare_addressings(kind: &str, options: &str) {
    let create = |command: &str| {
        let host = create_host(command);
        attach(&host, "api", options);
        host
    };
    let host = create(&format!("network add n {kind} --subnet 10.0.0.0/24 --gateway 10.0.0.1"));

    for (subnets, gateways) in [
        ("10.0.0.0/24,fd00::/64", "10.0.0.1,fd00::1"),
        ("10.0.0.0/24,fd00::/64", "10.0.0.99,fd00::99"),
        ("10.0.0.0/24", "10.0.0.1"),
    ] {
        let ranges = subnets.replace(".0/24", ".2-10.0.0.9").replace("/64", "2-fd00::9");
        let command = format!(
            "network add n {kind} --subnet {subnets} --gateway {gateways} --range {ranges} --exact"
        );
        host.netpipe(&command).status(0);
        host.netpipe("check").status(0);

        let fresh = create(&command);
        for name in ["web", "api"] {
            assert_eq!(
                read_addressing(&host.get_container(name)),
                read_addressing(&fresh.get_container(name)),
                "{command}"
            );
        }
        let list_addresses = "ip -o address show scope global | awk '{print $4}' | sort";
        assert_eq!(host.sh(list_addresses), fresh.sh(list_addresses));
        for address in gateways.split(',').chain(["10.0.0.3"]) {
            assert!(host.get_container("web").eventually_reaches(address), "{command}: {address}");
        }
    }
    host.netpipe("ip list n").stdout_lacks("fd00");
}

#[test]
fn routed_members_follow_families_and_gateways() {
    compare_addressings("--tenant t", "--service api -p 8080:80");
}

#[test]
fn layer2_members_follow_families_and_gateways() {
    compare_addressings("--tenant t --layer2", "--default-route");
}

#[test]
fn members_behind_nat_follow_families_and_gateways() {
    compare_addressings("--bridge br0 --nat", "-p 8080:80");
}

#[test]
fn enabling_ipv6_affects_only_members_that_inherit_their_subnets() {
    let add = "network add n --tenant t --subnet 10.0.0.0/24";
    let host = create_host(add);
    host.netpipe("attach host net:n").status(0);
    let fixed = attach(&host, "fixed", "10.0.0.9/24");
    let narrow = attach(&host, "narrow", "--subnet 10.0.0.0/24");
    let disabled = attach(&host, "disabled", "--sysctl net.ipv6.conf.all.disable_ipv6=1");

    run_without_loss(&host, "10.0.0.2", "network add n --ipv6");
    assert!(read_addressing(&host.get_container("web")).contains("::2/64"));
    for member in [fixed, narrow, disabled] {
        assert!(!read_addressing(&member).contains("default via fd"));
    }
    host.netpipe("check").status(0);

    run_without_loss(&host, "10.0.0.2", &format!("{add} --exact"));
    host.netpipe("ip list n").stdout_lacks("::");
    host.netpipe("network add n --tenant t --subnet 10.0.0.0/23 --gateway 10.0.1.1 --exact")
        .status(0);
    host.netpipe("check").status(0);
    assert!(host.get_container("web").eventually_reaches("10.0.1.1"));
}

#[test]
fn a_new_family_leaves_another_interface_its_default_route() {
    let host = create_host("network add n --tenant t --subnet 10.0.0.0/24");
    host.netpipe("network add v --tenant v --subnet 10.8.0.0/24 --ipv6").status(0);
    host.netpipe("attach netns:web net:v --out none --default-route").status(0);
    let web = host.get_container("web");
    let show = "ip route show default; ip -6 route show default";
    let routes = web.sh(show);

    host.netpipe("network add n --ipv6").status(0);
    web.try_sh("ip -6 address show eth1").stdout_has("::2/64");
    assert_eq!(web.sh(show), routes);
    host.netpipe("check").status(0);
}

#[test]
fn a_failed_ipv6_enable_restores_the_forwarding_sysctls() {
    let host = create_host("network add n --tenant t --subnet 10.0.0.0/24");
    let list_switches = "grep -r . /proc/sys/net/ipv6/conf/npr1/*forwarding";
    let before = host.sh(list_switches);
    for point in 2..6 {
        let change = host.command("network add n --ipv6").inject_fault(&format!("fail:{point}"));
        change.run().stderr_has("nothing has changed");
        assert_eq!(host.sh(list_switches), before);
    }
}

#[test]
fn a_failed_removal_of_a_family_restores_the_same_addresses() {
    let host = create_host(ADD_SMALL_NETWORK);
    attach(&host, "api", "");
    host.netpipe("detach netns:web").status(0);
    let change = "network add n --bridge br0 --subnet 10.0.0.0/24 --exact";

    let before = host.snapshot();
    for point in 1.. {
        let run = host.command(change).inject_fault(&format!("fail:{point}")).run();
        if run.code() == Some(0) {
            break;
        }
        run.stderr_has("nothing has changed");
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_members_explicit_settings_survive_a_network_change() {
    let host = create_host(ADD_SMALL_NETWORK);
    let own = attach(&host, "own", "10.0.0.9/24 --gateway 10.0.0.1");
    let before = read_addressing(&own);
    host.netpipe(ENLARGE_NETWORK).status(0).stderr_has("keep the prefix length");

    let without_gateway = "network add n --bridge br0 --subnet 10.0.0.0/23,fd00::/60 --exact";
    host.netpipe(without_gateway).status(0);
    assert!(!read_addressing(&host.get_container("web")).contains("default"));
    host.netpipe(ENLARGE_NETWORK).status(0);
    assert!(has_enlarged_subnets(&host.get_container("web")));
    assert_eq!(read_addressing(&own), before);

    attach(&host, "routed", "--default-route");
    host.netpipe(without_gateway).stderr_has("needs the gateway for its --default-route");
}

#[test]
fn members_inherit_port_security_unless_they_override_it() {
    if !needs("nftables_netdev") {
        return;
    }
    let host = create_host(ADD_SMALL_NETWORK);
    attach(&host, "always", "--port-security");
    attach(&host, "never", "--no-port-security");

    for (option, ports) in
        [("--port-security", 3), ("--no-port-security", 1), ("--port-security", 3)]
    {
        run_without_loss(&host, "10.0.0.2", &format!("{ADD_SMALL_NETWORK} {option} --exact"));
        assert_eq!(count_secured_ports(&host), ports);
        host.netpipe("check").status(0);
    }

    // Only `web` sets port security itself, so only it keeps the setting.
    host.netpipe("attach netns:web net:n --port-security --exact").status(0);
    host.netpipe("attach netns:db net:n -i eth1 --mac 02:00:00:00:07:01").status(0);
    host.netpipe("network add n --no-port-security").status(0);
    assert_eq!(count_secured_ports(&host), 2);
}

#[test]
fn a_member_without_a_namespace_follows_when_it_returns() {
    let host = create_host(ADD_SMALL_NETWORK);
    host.remove_container(host.get_container("web"));
    host.netpipe(ENLARGE_NETWORK).status(0);

    let web = host.add_container("web");
    host.netpipe("check --repair").status(0);
    assert!(has_enlarged_subnets(&web));
}

#[test]
fn members_of_an_earlier_release_follow() {
    let host = create_host(ADD_SMALL_NETWORK);
    let own = attach(&host, "own", "--gateway 10.0.0.254");
    let downgrade = || {
        host.rewrite_store_values(|text| match serde_json::from_str(text) {
            Ok(Value::Object(mut record)) if record.contains_key("inherited") => {
                record.remove("inherited");
                Value::Object(record).to_string()
            }
            _ => text.to_owned(),
        });
    };
    downgrade();
    let before = host.snapshot();
    host.netpipe("check --repair").status(0);
    before.assert_same(&host.snapshot());

    // An older host goes on attaching between two changes.
    host.netpipe(ENLARGE_NETWORK.replace("10.0.1.1", "10.0.1.2")).status(0);
    downgrade();
    host.netpipe(ENLARGE_NETWORK).status(0);
    assert!(has_enlarged_subnets(&host.get_container("web")));
    own.sh("ip route | grep 'default via 10.0.0.254'");
}

#[test]
fn a_failed_change_is_undone_and_a_killed_one_is_finished() {
    let host =
        create_host("network add n --bridge br0 --subnet 10.0.0.0/24 --range 10.0.0.2-10.0.0.9");
    let back = "network add n --bridge br0 --subnet 10.0.0.0/24 --exact";
    let change = "network add n --bridge br0 --subnet 10.0.0.0/23 --gateway 10.0.0.1 --default-route --exact";
    let [after, before] = [change, back].map(|command| {
        host.netpipe(command).status(0);
        host.snapshot()
    });

    for point in 1.. {
        let failed = host.command(change).inject_fault(&format!("fail:{point}")).run();
        if failed.code() == Some(0) {
            assert!(point > 4);
            break;
        }
        failed.stderr_has("nothing has changed");
        before.assert_same(&host.snapshot());

        for remedy in [change, "check --repair"] {
            host.command(change).inject_fault(&format!("kill:{point}")).run().assert_killed();
            host.netpipe(remedy).status(0);
            after.assert_same(&host.snapshot());
            host.netpipe(back).status(0);
        }
    }
}

#[test]
fn a_network_moves_only_with_all_its_members() {
    let host = Host::new();
    host.add_container("web");
    let write_file = |bridge| {
        format!(
            "networks: {{n: {{bridge: {bridge}, subnet: 10.0.0.0/24}}}}, \
         attachments: {{'netns:web': [{{link: 'net:n', ifname: eth1}}]}}"
        )
    };
    apply(&host, &write_file("br0")).status(0);
    attach(&host, "db", "none");

    let before = host.snapshot();
    apply(&host, &write_file("br1"))
        .stderr_has("`netns:db` is in network `n`, and would stay behind in `br0`");
    before.assert_same(&host.snapshot());

    host.netpipe("detach netns:db").status(0);
    let file = format!("{{version: 1, name: site, {}}}", write_file("br1"));
    host.command("apply -f -").stdin_text(&file).inject_fault("kill:1").run().assert_killed();
    host.netpipe("check").stdout_has("its network has moved");
    apply(&host, &write_file("br1")).status(0);
    host.sh("ip link show master br1 | grep -q .");
    host.netpipe("check").status(0);
}

#[test]
fn an_empty_network_gains_a_tenant_and_keeps_its_owner() {
    let host = Host::new();
    apply(&host, "networks: {n: {subnet: 10.0.0.0/24}}").status(0);
    host.netpipe("ip reserve n 10.0.0.77").status(0);
    host.netpipe("network add n --tenant t --exact").status(0).stdout_has("10.0.0.0/24");
    host.netpipe("ip list n").stdout_has("10.0.0.77");
    host.netpipe("check").status(0);

    // Only the owner may change it without --replace.
    apply(&host, "networks: {n: {subnet: 10.0.0.0/23}}").status(0);
}

#[test]
fn a_repeat_changes_only_the_options_that_it_names() {
    let host = create_host(
        "network add n --bridge br0 --subnet 10.0.0.0/24,fd00::/64 --exclude 10.0.0.1,fd00::1",
    );
    let before = host.snapshot();
    let gateways = "network add n --gateway 10.0.1.1,fd00::ff --default-route";
    host.netpipe(gateways).status(2).stderr_has("outside the subnets");
    host.netpipe("network add n --exclude 10.0.0.9 --dry-run").status(0).stdout_has("fd00::1");
    before.assert_same(&host.snapshot());

    for command in [
        "network add n --subnet 10.0.0.0/23,fd00::/60",
        gateways,
        "network add n --exclude 10.0.0.9",
    ] {
        host.netpipe(command).status(0).stdout_has("updated: network n");
        host.netpipe(command).status(0).stdout_has("there already");
    }
    assert!(has_enlarged_subnets(&host.get_container("web")));
    host.netpipe(format!("{ENLARGE_NETWORK} --exclude 10.0.0.9")).stdout_has("there already");
}

/// Each guard of a network, as a command's option and a file's key, with the network that it needs.
const GUARDS: [(&str, &str, &str); 5] = [
    ("tenant=t", "in", "none"),
    ("tenant=t", "out", "internet"),
    ("tenant=t", "exit", "wg0"),
    ("tenant=t", "internal", ""),
    ("bridge=br0", "port-security", ""),
];

fn create_host_with_exit_link() -> Host {
    let host = Host::new();
    host.sh("ip link add wg0 up type veth peer name far0");
    host
}

#[track_caller]
fn assert_guard(host: &Host, guard: &str, is_expected: bool) {
    let file = host.netpipe("export").status(0).out;
    assert_eq!(file.contains(&format!(" {guard}:")), is_expected, "{guard}: {file}");
}

#[test]
fn exact_removes_a_guard_only_if_it_names_the_removal() {
    let host = create_host_with_exit_link();
    for (kind, guard, value) in GUARDS {
        let add = format!("network add n --{kind} --subnet 10.0.0.0/24");
        host.netpipe(format!("{add} --{guard} {value}")).status(0);
        host.netpipe(format!("{add} --exclude 10.0.0.9")).status(0);
        for flag in ["--dry-run", ""] {
            host.netpipe(format!("{add} --exact {flag}"))
                .status(3)
                .stderr_has(&format!("add --{guard}"))
                .stderr_has(&format!("add --no-{guard}"));
        }
        assert_guard(&host, guard, true);

        host.netpipe(format!("{add} --exact --no-{guard}")).status(0);
        assert_guard(&host, guard, false);
        host.netpipe("network del n").status(0);
    }
}

#[test]
fn a_file_removes_only_the_guards_that_it_has_set() {
    let host = create_host_with_exit_link();
    for (kind, guard, value) in GUARDS {
        let kind = kind.replace('=', ": ");
        let file = |keys: &str| format!("networks: {{n: {{{kind}, subnet: 10.0.0.0/24, {keys}}}}}");
        let guarded = file(&format!("{guard}: {}", if value.is_empty() { "true" } else { value }));
        apply(&host, &guarded).status(0);
        host.netpipe("network add n --exclude 10.0.0.9").status(0);
        apply(&host, &file("")).status(0);
        assert_guard(&host, guard, false);

        apply(&host, &guarded).status(0);
        host.netpipe(format!("network add n --{guard} {value}")).status(0);
        for sections in [guarded, file("")] {
            apply(&host, &sections).status(0);
            assert_guard(&host, guard, true);
        }
        host.netpipe("network del n").status(0);
    }
}

#[test]
fn a_file_without_prune_keeps_the_options_that_it_omits() {
    let host = Host::new();
    let keys = "bridge: br0, subnet: 10.0.0.0/24";
    apply(&host, &format!("networks: {{n: {{{keys}, port-security: true, exclude: 10.0.0.9}}}}"))
        .status(0);

    let file =
        format!("{{version: 1, name: site, networks: {{n: {{{keys}, gateway: 10.0.0.1}}}}}}");
    host.command("apply -f -").stdin_text(&file).run().status(0);
    host.netpipe("network show n")
        .stdout_has("10.0.0.1 ")
        .stdout_has("10.0.0.9")
        .stdout_has("port security");
}

#[test]
fn exact_refuses_to_drop_a_tenant_that_has_a_limit() {
    let host = Host::new();
    host.netpipe("network add n --tenant t").status(0);
    host.netpipe("tenant set t --max-connections 100").status(0);
    host.netpipe("network add n --exact")
        .status(3)
        .stderr_has("netpipe tenant set t --max-connections default");

    host.netpipe("tenant set t --max-connections default").status(0);
    host.netpipe("tenant set t --rate 1mbit").status(0);
    host.netpipe("network add n --exact").status(3).stderr_has("netpipe tenant set t --rate none");
}

#[test]
fn exact_leaves_the_exit_of_a_tenant_with_other_networks() {
    let host = Host::new();
    host.sh("ip link add wg0 up type veth peer name far0");
    host.netpipe("network add m --tenant t --exit wg0").status(0);
    host.netpipe("network add n --tenant t").status(0);

    let exact = "network add n --tenant t --exact";
    host.netpipe(exact).status(0).stdout_has("--exit wg0");
    host.netpipe(format!("{exact} --no-exit")).status(0);
    host.netpipe("network show m").stdout_lacks("exit wg0");
}

#[test]
fn a_change_spares_a_members_other_interfaces_and_routes() {
    let add = "network add n --bridge br0 --exact --subnet";
    let host = create_host(&format!("{add} 10.0.0.0/23"));
    attach(&host, "own", "--gateway 10.0.1.1");
    host.netpipe("attach netns:db br1 10.0.4.5/24@10.0.4.1").status(0);
    host.get_container("web").sh("ip link set lo up && ip route add 10.0.2.0/24 dev lo");

    let before = host.snapshot();
    for (length, why) in [
        (24, "would no longer reach its own gateway"),
        (22, "conflicts with the route"),
        (21, "would overlap the subnet of its `eth2`"),
    ] {
        host.netpipe(format!("{add} 10.0.0.0/{length}")).status(3).stderr_has(why);
        before.assert_same(&host.snapshot());
    }

    host.netpipe(format!("{add} 10.0.0.0/23 --gateway 10.0.0.254 --default-route")).status(0);
    host.get_container("db").sh("ip route get 192.0.2.1 | grep 'via 10.0.4.1'");
    host.netpipe("check").status(0);
}

#[test]
fn the_hosts_network_does_not_grow_over_its_other_routes() {
    let host = create_host("network add n --tenant t --subnet 10.0.0.0/24");
    host.netpipe("attach host net:n").status(0);
    host.sh("ip link add vpn0 up type veth peer name far0 && ip route add 10.0.1.0/24 dev vpn0");

    host.netpipe("network add n --tenant t --subnet 10.0.0.0/23 --exact")
        .stderr_has("the host already routes")
        .stderr_has("nothing has changed");
    host.netpipe("check").status(0);
}

#[test]
fn exact_without_the_implied_tenant_suggests_naming_it() {
    let host = create_host("network add n");
    host.netpipe("network add n --subnet 10.64.0.0/16 --exact").status(3).stderr_has("--tenant n");
}

#[test]
fn an_empty_network_keeps_its_implied_tenant_for_a_guard() {
    let host = create_host_with_exit_link();
    for (guard, hint) in [
        ("network add n --in none", "--tenant n"),
        ("network add n --exit wg0", "--tenant n"),
        ("tenant set n --max-connections 100", "keep the tenant"),
    ] {
        host.netpipe("network add n").status(0);
        host.netpipe(guard).status(0);
        host.netpipe("network add n --subnet 10.9.0.0/24 --exact").status(3).stderr_has(hint);
        host.netpipe("network del n").status(0);
    }
}

#[test]
fn reordering_is_a_change_only_where_order_matters() {
    let host = Host::new();
    let file = |lists: &str| {
        format!("networks: {{n: {{bridge: br0, subnet: [10.0.0.0/24, 'fd00::/64'], {lists}}}}}")
    };
    let plan = |lists: &str| {
        let text = format!("{{version: 1, name: site, {}}}", file(lists));
        let command = host.command("plan --prune --exit-code -f -");
        command.stdin_text(&text).run()
    };
    let lists = "exclude: [10.0.0.8, 10.0.0.9], gateway: [10.0.0.1, 'fd00::1'], \
                 range: [10.0.0.20, 10.0.0.30]";
    apply(&host, &file(lists)).status(0);

    for (first, second, status) in
        [("10.0.0.8", "10.0.0.9", 0), ("10.0.0.1", "'fd00::1'", 0), ("10.0.0.20", "10.0.0.30", 5)]
    {
        let reordered = lists.replace(&format!("{first}, {second}"), &format!("{second}, {first}"));
        plan(&reordered).status(status);
    }
    host.netpipe("network add n --exclude 10.0.0.9,10.0.0.8").status(0).stdout_has("there already");
}

#[test]
fn a_repeat_removes_the_router_that_a_killed_change_has_left() {
    let host = Host::new();
    host.netpipe("network add n --tenant acme").status(0);

    for (options, routers) in [("--tenant emca", 1), ("--subnet 10.0.0.0/24", 0)] {
        let change = format!("network add n {options} --exact");
        host.command(&change).inject_fault("kill:1").run().assert_killed();
        host.netpipe(&change).status(0);
        assert_eq!(host.sh("ip netns").matches("netpipe-").count(), routers);
        host.netpipe("check").status(0);
    }
}
