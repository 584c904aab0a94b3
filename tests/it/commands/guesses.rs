//! A wrong first guess names a command, and that command does the job.

use crate::checkout;
use crate::support::{Host, needs};

/// Types `guess`, and returns the commands that its error names, without the word `netpipe`.
fn list_suggested_commands(host: &Host, guess: &str) -> Vec<String> {
    let error = host.netpipe(guess).status(2).err;
    let quotes = error.split('`').skip(1).step_by(2);
    let commands = quotes.filter_map(|quote| quote.strip_prefix("netpipe "));
    commands.map(str::to_owned).collect()
}

#[test]
fn the_suggested_commands_connect_and_disconnect() {
    let host = Host::new();
    let [web, _db] = ["web", "db"].map(|name| host.add_container(name));
    host.netpipe("network add lan --bridge br1 --subnet 10.1.0.0/24").status(0);

    for (guess, result) in [
        ("connect br0 netns:web 10.0.0.5/24", "in br0 with 10.0.0.5/24"),
        ("set netns:web br0 10.0.0.7/24", "in br0 with 10.0.0.7/24"),
        ("delete netns:web", "detached: netns:web"),
        ("network connect lan netns:db", "in br1 with 10.1.0.1/24"),
        ("network disconnect lan netns:db", "detached: netns:db"),
        ("link netns:web netns:db 10.9.0.1/30 10.9.0.2/30", "other end with 10.9.0.2/30"),
        ("attach netns:db --bridge br0 --ip 10.0.0.6/24 -i lan0", "lan0 in br0"),
        ("networks", "10.1.0.0/24"),
    ] {
        let command = &list_suggested_commands(&host, guess)[0];
        host.netpipe(command).status(0).stdout_has(result);
    }
    assert!(web.eventually_reaches("10.9.0.2"));
}

#[test]
fn the_suggested_commands_give_a_bridge_nat_and_a_port() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let [web, _db] = ["web", "db"].map(|name| host.add_container(name));

    for command in list_suggested_commands(&host, "attach netns:web br0 10.0.0.5/24 --nat") {
        host.netpipe(command).status(0);
    }
    assert!(web.sh("ip route show default").contains("via 10.0.0.1"));

    let publish = &list_suggested_commands(&host, "publish netns:db 8080:80")[0];
    host.netpipe(publish.replace("NETWORK", "br0")).status(0);
    host.netpipe("list").stdout_has("8080:80/tcp");
}

#[test]
fn exact_gives_the_gateway_of_a_network_that_was_added_later() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let web = host.add_container("web");
    let attach = "attach netns:web br0 10.0.0.5/24";
    host.netpipe(attach).status(0);
    host.netpipe("network add br0 --bridge br0 --subnet 10.0.0.0/24 --nat").status(0);

    host.netpipe(format!("{attach} --exact")).status(0).stdout_lacks("unchanged");
    assert!(web.sh("ip route show default").contains("via 10.0.0.1"));
    host.netpipe(format!("{attach} --exact")).status(0).stdout_has("unchanged");
    host.netpipe("check").status(0);
}

#[test]
fn an_internal_network_suggests_options_that_allow_published_ports() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add vault --internal")
        .status(0)
        .stderr_has("`--out none --no-internal` instead of --internal");

    host.netpipe("network add vault --out none --no-internal").status(0);
    host.netpipe("attach netns:web net:vault -p 8080:80").status(0);
}

#[test]
fn the_usual_spellings_of_a_verb_work() {
    let host = Host::new();
    for verb in ["del", "delete", "remove", "rm"] {
        host.netpipe("bridge create br0").status(0);
        host.netpipe(format!("bridge {verb} br0")).stdout_has("removed: bridge br0");
    }
    host.netpipe("service ls").status(0);
    host.netpipe("service inspect api").status(4);
    host.netpipe("rm network shop").stderr_has("`netpipe network del shop`");
    host.netpipe("ls networks").stderr_has("`netpipe network list`");
    host.netpipe("show bridge br0").status(4).stderr_has("`netpipe bridge show br0`");
}

#[test]
fn a_dumb_terminal_gets_no_colours() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    let line = format!("{} list", checkout::netpipe_binary());
    for (terminal, has_colours) in [("xterm", true), ("dumb", false)] {
        let call = host.command_as("script", ["-qec", &line, "/dev/null"]);
        let run = call.env("TERM", terminal).env("NO_COLOR", "").run().status(0);
        assert_eq!(run.out.contains('\u{1b}'), has_colours, "{}", run.out);
    }
}

#[test]
fn a_terminal_gets_an_image_only_on_request() {
    let host = Host::new();
    let run_at_terminal = |args: &str| {
        let line = format!("{} {args}", checkout::netpipe_binary());
        host.command_as("script", ["-qec", &line, "/dev/null"]).run()
    };

    run_at_terminal("graph").status(2).stdout_has("> network.svg").stdout_lacks("<svg");
    for args in ["graph --format svg", "graph | cat"] {
        run_at_terminal(args).status(0).stdout_has("<svg");
    }
    run_at_terminal("graph --json").status(0);
}
