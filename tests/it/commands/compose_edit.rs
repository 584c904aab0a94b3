//! The provider's `up` with edited options.

use crate::checkout::{netpipe_binary, require_env_var};
use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{Host, RunOutput, needs};

const FIRST: &str = "--bridge=br0 --bridge-address=10.0.0.254/24 --network=shop --subnet=10.0.0.0/24 \
                     --address=spare=auto --tunnel=t0 --kind=vxlan --vni=7 --remote=192.0.2.2";

/// Edits that containers follow, each as a piece of the options and its replacement.
const IN_PLACE: [(&str, &str); 7] = [
    ("192.0.2.2", "192.0.2.2 --remote=192.0.2.3"),
    ("192.0.2.2", "192.0.2.4"),
    ("--vni=7", "--vni=8 --ttl=inherit"),
    ("t0", "t1"),
    ("0.254/24", "0.253/24"),
    ("--bridge=br0", "--bridge=br0 --bridge-mtu=1300"),
    ("10.0.0.0/24", "10.0.0.0/23 --gateway=10.0.0.254"),
];

/// Edits that running containers cannot follow.
const DISRUPTIVE: [(&str, &str); 3] = [("br0", "br1"), ("shop", "blog"), ("10.0.0.", "10.9.0.")];

const ATTACH: &str = "attach netns:web net:shop --no-announce";

fn host_with_underlay() -> Host {
    let host = Host::new();
    host.sh("ip link add eth0 up type veth peer name far0 && ip link set far0 up && ip address add 192.0.2.1/24 dev eth0");
    host
}

fn up_line(project: &str, options: &str) -> String {
    format!("compose --project-name={project} up {options} net")
}

fn run_up(host: &Host, options: &str) -> RunOutput {
    host.netpipe(up_line("a", options))
}

fn run_down(host: &Host) {
    host.netpipe("compose --project-name=a down net").status(0);
}

#[test]
fn an_edit_equals_a_fresh_project_under_a_running_container() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    host.add_container("web");
    let empty = host.snapshot();
    let start = |options: &str| {
        run_up(&host, options).status(0);
        host.netpipe(ATTACH).status(0);
        host.snapshot()
    };
    let stop = || {
        host.netpipe("detach netns:web").status(0);
        run_down(&host);
        empty.assert_same(&host.snapshot());
    };
    let first = start(FIRST);
    stop();

    for (old, new) in IN_PLACE {
        let edited = FIRST.replace(old, new);
        let fresh = start(&edited);
        for (options, expected) in [(FIRST, &first), (&edited, &fresh)] {
            eprintln!("changing to {options}");
            run_up(&host, options).status(0);
            expected.assert_same_kernel(&host.snapshot());
            host.netpipe("check").status(0);
        }
        stop();
    }
}

#[test]
fn an_edit_that_would_strand_a_container_works_right_after_its_removal() {
    if !needs("vxlan") {
        return;
    }
    for (old, new) in DISRUPTIVE {
        let host = host_with_underlay();
        let edited = FIRST.replace(old, new);
        run_up(&host, &edited).status(0);
        let fresh = host.snapshot();
        run_up(&host, FIRST).status(0);
        let web = host.add_container("web");
        host.netpipe(ATTACH).status(0);

        let before = host.snapshot();
        run_up(&host, &edited).status(3).stderr_has("docker compose down");
        before.assert_same(&host.snapshot());

        host.remove_container(web);
        run_down(&host);
        run_up(&host, &edited).status(0);
        fresh.assert_same(&host.snapshot());
    }
}

#[test]
fn up_edits_in_place_a_bridge_that_down_had_to_keep() {
    let host = Host::new();
    let web = host.add_container("web");
    run_up(&host, "--bridge=br0 --bridge-address=10.0.0.254/24").status(0);
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    run_down(&host);

    let before = host.snapshot();
    run_up(&host, "--bridge=br0 --bridge-address=10.0.0.5/24").status(3);
    before.assert_same(&host.snapshot());
    run_up(&host, "--bridge=br0 --bridge-address=10.0.0.253/24")
        .status(0)
        .stdout_has("changed bridge br0");
    assert!(web.eventually_reaches("10.0.0.253"));
    host.try_sh("ip address").stdout_lacks("10.0.0.254");
}

#[test]
fn an_edit_leaves_the_objects_of_another_project_alone() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    run_up(&host, FIRST).status(0);
    host.netpipe(up_line("b", FIRST)).status(0);

    let before = host.snapshot();
    for (old, new) in [IN_PLACE[1], IN_PLACE[4], IN_PLACE[6]] {
        run_up(&host, &FIRST.replace(old, new))
            .status(3)
            .stderr_has("`h1/b/net`")
            .stderr_has("--exact");
        before.assert_same(&host.snapshot());
    }

    host.netpipe("tunnel add vxlan t0 --vni 7 --remote 192.0.2.4 --bridge br0 --exact").status(0);
    run_up(&host, &FIRST.replace("192.0.2.2", "192.0.2.4")).status(0);
}

#[test]
fn a_failed_edit_keeps_the_order_of_subnets() {
    let host = Host::new();
    let options = "--network=shop --subnet=10.5.9.0/24 --subnet=10.5.10.0/24";
    run_up(&host, options).status(0);

    let before = host.snapshot();
    let edited = format!("{options} --gateway=10.5.9.1 --bridge=br0 --bridge-port=missing");
    run_up(&host, &edited).stderr_has("keeps its previous options");
    before.assert_same(&host.snapshot());
}

#[test]
fn an_edit_restores_the_links_that_a_reboot_has_removed() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    run_up(&host, FIRST).status(0);
    host.sh("ip link del t0 && ip link del br0");

    run_up(&host, &FIRST.replace("192.0.2.2", "192.0.2.4")).status(0);
    host.netpipe("check").status(0);
    run_down(&host);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn down_removes_a_network_that_another_service_has_edited() {
    let host = Host::new();
    for line in [
        "up --network=shop --subnet=10.5.0.0/24 one",
        "up --network=shop --subnet=10.5.0.0/24 two",
        "up --network=shop --subnet=10.5.0.0/23 two",
        "down two",
        "down one",
    ] {
        host.netpipe(format!("compose --project-name=a {line}")).status(0);
    }
    assert_eq!(host.dump_store(), []);
}

#[test]
fn down_leaves_the_tunnel_until_its_bridge_is_unused() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    host.add_container("web");
    for is_permanent in [false, true] {
        if is_permanent {
            host.netpipe("bridge add br0 --address 10.0.0.254/24").status(0);
        }
        let before = host.snapshot();
        run_up(&host, FIRST).status(0);
        host.netpipe("attach netns:web br0 none").status(0);

        host.netpipe("compose --project-name=a down net")
            .status(0)
            .stdout_has("goes later: tunnel `t0`")
            .stdout_has("netpipe tunnel del t0");
        host.netpipe("gc").status(0);
        // A failed `up` must not remove the tunnel either.
        host.command(up_line("a", FIRST)).inject_fault("fail:1").run().status(1);
        host.sh("ip link show t0 | grep 'master br0'");

        host.netpipe("detach netns:web").status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_deleted_container_does_not_keep_the_tunnel() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    let web = host.add_container("web");
    run_up(&host, FIRST).status(0);
    host.netpipe(ATTACH).status(0);

    host.remove_container(web);
    run_down(&host);
    host.try_sh("ip link show t0").status(1);
}

#[test]
fn a_failed_up_removes_its_tunnel_from_a_used_bridge() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    host.add_container("web");
    host.netpipe("bridge add br0 --address 10.0.0.254/24").status(0);
    host.netpipe("attach netns:web br0 10.0.0.5/24 --no-announce").status(0);

    let before = host.snapshot();
    run_up(&host, &FIRST.replace("spare=auto", "spare=10.0.0.5")).status(3).stderr_has("10.0.0.5");
    before.assert_same(&host.snapshot());
}

#[test]
fn an_edit_changes_only_the_objects_whose_options_differ() {
    if !needs("vxlan") {
        return;
    }
    let host = host_with_underlay();
    run_up(&host, &format!("{FIRST} --port-security=true")).status(0);
    host.netpipe("export").stdout_has("port-security");
    host.netpipe("tunnel peer add t0 192.0.2.9").status(0);

    run_up(&host, FIRST)
        .status(0)
        .stdout_has("changed network shop")
        .stdout_lacks("changed tunnel");
    host.netpipe("tunnel list --json").stdout_has("192.0.2.9");
    host.netpipe("export").stdout_lacks("port-security");
}

#[test]
fn up_names_the_addresses_that_it_frees() {
    let host = Host::new();
    let options = "--bridge=br0 --network=shop --subnet=10.0.0.0/24 --address=spare=auto";
    run_up(&host, &format!("{options} --address=10.0.0.9")).status(0);

    run_up(&host, options)
        .status(0)
        .stdout_has("removed address 10.0.0.9 of shop")
        .stdout_lacks("removed address 10.0.0.1 ");
    run_up(&host, &options.replace("10.0.0.", "10.9.0."))
        .status(0)
        .stdout_has("removed address 10.0.0.1 of shop")
        .stdout_has("made address 10.9.0.1 of shop");
}

#[test]
fn dry_run_of_an_edit_shows_the_removals() {
    let host = Host::new();
    let options = "--bridge=br0 --bridge-address=10.0.0.254/24 --network=shop \
                   --subnet=10.0.0.0/24 --address=spare=auto";
    run_up(&host, &format!("{options} --address=10.0.0.9")).status(0);

    let before = host.snapshot();
    let edited = options.replace("254", "253");
    run_up(&host, &format!("{edited} --dry-run"))
        .status(0)
        .stdout_has("# would drop bridge-address=10.0.0.254/24\n")
        .stdout_has(
            "netpipe ip release shop 10.0.0.9\n\
             netpipe bridge add br0 --address 10.0.0.253/24 --exact\n\
             netpipe network add shop --bridge br0 --subnet 10.0.0.0/24\n",
        )
        .stdout_lacks("ip reserve");

    let renamed = options.replace("shop", "blog");
    run_up(&host, &format!("{renamed} --dry-run"))
        .status(0)
        .stdout_has("netpipe ip release shop 10.0.0.1\n")
        .stdout_has("netpipe network del shop\n")
        .stdout_has("netpipe ip reserve blog auto\n");
    before.assert_same(&host.snapshot());
}

#[test]
fn reordered_exclusions_leave_the_network_to_its_service() {
    let host = Host::new();
    for (first, second) in [(8, 9), (9, 8)] {
        let options = format!(
            "--network=shop --subnet=10.0.0.0/24 --exclude=10.0.0.{first} --exclude=10.0.0.{second}"
        );
        run_up(&host, &options).status(0).stdout_lacks("changed");
    }
    run_down(&host);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn down_leaves_a_network_while_a_command_guards_it() {
    let host = Host::new();
    let options = "--bridge=br0 --network=shop --subnet=10.0.0.0/24";
    // The command also takes over a guard that the service has set.
    for first in [options.to_owned(), format!("{options} --port-security=true")] {
        run_up(&host, &first).status(0);
        host.netpipe("network add shop --port-security").status(0);

        let before = host.snapshot();
        run_up(&host, &options.replace("shop", "blog"))
            .status(3)
            .stderr_has("netpipe network del shop");
        before.assert_same(&host.snapshot());

        host.netpipe("compose --project-name=a down --dry-run net")
            .status(0)
            .stdout_lacks("network del");
        host.netpipe("compose --project-name=a down net")
            .status(0)
            .stdout_has("goes later: network `shop`");
        host.netpipe("gc").status(0);
        run_up(&host, options).status(0);
        host.netpipe("export").stdout_has("port-security");

        host.netpipe("network add shop --no-port-security").status(0);
        run_down(&host);
        assert_eq!(host.dump_store(), []);
    }
}

#[test]
fn up_keeps_the_port_security_that_a_command_has_set() {
    let host = Host::new();
    let options = "--bridge=br0 --network=shop --subnet=10.0.0.0/24";
    run_up(&host, options).status(0);
    host.netpipe("network add shop --port-security").status(0);
    host.netpipe("network add shop --subnet 10.0.0.0/24 --port-security").status(0);

    run_up(&host, &options.replace("/24", "/23")).status(0);
    host.netpipe("export").stdout_has("10.0.0.0/23").stdout_has("port-security");

    // A command that sets more than a guard becomes an owner of the network.
    host.netpipe("network add shop --subnet 10.0.0.0/23").status(0);
    let before = host.snapshot();
    run_up(&host, options).status(3).stderr_has("the command that added it");
    before.assert_same(&host.snapshot());
}

#[test]
fn the_agent_undoes_a_killed_edit() {
    let host = Host::new();
    run_up(&host, "--bridge=br0").status(0);
    let edit = host.command(up_line("a", "--bridge=br1"));
    edit.inject_fault("kill:5").run().assert_killed();
    host.netpipe("gc --dry-run").status(0).stdout_has("would be done: compose a/net: rolled back");
    host.try_sh("ip link show br0").status(1);

    let _agent = Agent::start(&host);
    until("the edit is not undone", || {
        host.try_sh("ip link show br0 up | grep -q br0 && ! ip link show br1").into_result()
    });
    run_down(&host);
    host.try_sh("ip link").stdout_lacks("br0");
}

#[test]
fn either_release_edits_and_removes_what_the_other_has_brought_up() {
    if !needs("vxlan") {
        return;
    }
    let old = require_env_var("NETPIPE_TEST_OLD_PROGRAM");
    let programs = [old.as_str(), netpipe_binary()];
    let host = host_with_underlay();
    let empty = host.snapshot();
    let run = |program: &str, line: &str| drop(host.command_as(program, line).run().status(0));
    let edited = FIRST.replace("10.0.0.", "10.9.0.").replace("--vni=7", "--vni=8");
    let assert_down_leaves_nothing = |program: &str, project: &str| {
        run(program, &format!("compose --project-name={project} down net"));
        empty.assert_same(&host.snapshot());
    };

    for creator in programs {
        for editor in programs {
            for remover in programs {
                run(creator, &up_line("a", &format!("{FIRST} --port-security=true")));
                run(editor, &up_line("a", &edited));
                host.netpipe("export").stdout_lacks("port-security");
                run(creator, &up_line("b", &edited));
                run(editor, "compose --project-name=a down net");
                host.sh(
                    "ip -d link show t0 | grep 'id 8 ' && ip address show br0 | grep 10.9.0.254",
                );
                assert_down_leaves_nothing(remover, "b");

                run(creator, &up_line("a", FIRST));
                assert_down_leaves_nothing(remover, "a");
            }
        }
    }
}
