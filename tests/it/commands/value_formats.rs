//! Values in the forms that netpipe itself, other systems and people write them in.

use serde_json::json;

use crate::support::Host;

/// What the only attachment has, as `list --json` shows it.
fn fields(host: &Host, names: &[&str]) -> Vec<serde_json::Value> {
    let all = host.netpipe("list --json").status(0).json();
    names.iter().map(|name| all[0][name].clone()).collect()
}

#[test]
fn comma_separated_values_as_printed_are_accepted_as_input() {
    let host = Host::new();
    host.add_container("blue");
    let addresses = "10.0.0.5/24,fd00::5/64";
    host.netpipe(format!("attach netns:blue br0 {addresses}")).status(0).stdout_has(addresses);
    let line = format!("attach netns:blue br0 {addresses}");
    host.netpipe(line).status(0).stdout_has("unchanged");
    let line = "network add lab --subnet 10.1.0.0/24,fd01::/64 --gateway 10.1.0.1,fd01::1 \
                --exclude 10.1.0.2,10.1.0.3";
    host.netpipe(line).status(0);
    let shown = host.netpipe("network show lab --json").status(0).json();
    assert_eq!(shown["subnets"], json!(["10.1.0.0/24", "fd01::/64"]));
    assert_eq!(shown["gateways"], json!(["10.1.0.1", "fd01::1"]));
    assert_eq!(shown["exclude"], json!(["10.1.0.2", "10.1.0.3"]));
}

#[test]
fn netmasks_upper_case_and_other_mac_notations_are_accepted() {
    for mac in ["02-A1-00-00-00-07", "02a1.0000.0007", "02A100000007"] {
        let host = Host::new();
        host.add_container("blue");
        let lines = [
            format!("attach netns:blue br0 10.0.0.6/255.255.255.0 FD00::5/64 --mac {mac}"),
            format!("pipework br0 -i eth1 netns:blue 10.0.0.6/255.255.255.0 {mac}"),
        ];
        for line in &lines {
            host.netpipe(line.as_str()).status(0);
            let found = fields(&host, &["addresses", "mac"]);
            assert_eq!(found[0][0], "10.0.0.6/24", "{line}");
            assert_eq!(found[1], "02:a1:00:00:00:07", "{line}");
            host.netpipe("detach netns:blue").status(0);
        }
    }
}

#[test]
fn apply_and_batch_files_accept_the_same_notations() {
    let host = Host::new();
    host.add_container("blue");
    let file = host.directory().join("lab.yaml");
    let text = "\u{feff}version: 1\r\nattachments:\r\n  netns:blue:\r\n    link: br0\r\n    \
                address: 10.0.0.5/255.255.255.0, fd00::5/64\r\n    mac: 02-A1-00-00-00-07\r\n    \
                no-probe: TRUE\r\n    same-subnet: False\r\n    wait: false\r\n";
    std::fs::write(&file, text).unwrap();
    host.netpipe(["apply", "-f", file.to_str().unwrap()]).status(0);
    let made = fields(&host, &["addresses", "mac"]);
    assert_eq!(made[0], json!(["10.0.0.5/24", "fd00::5/64"]));
    host.netpipe("detach netns:blue").status(0);
    let line = "\u{feff}attach netns:blue br0 10.0.0.5/24,fd00::5/64 --mac 02a1.0000.0007\r\n";
    super::batch::run_batch(&host, line).status(0);
    assert_eq!(fields(&host, &["addresses", "mac"]), made);
}

#[test]
fn files_may_be_utf16() {
    let host = Host::new();
    host.add_container("blue");
    let save = |name: &str, text: &str| {
        let path = host.directory().join(name);
        let marked = format!("\u{feff}{text}");
        let bytes: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&path, bytes).unwrap();
        path.display().to_string()
    };

    let topology = save("lab.yaml", "version: 1\r\nbridges:\r\n  br0: {mtu: 1400}\r\n");
    host.netpipe(["apply", "-f", &topology]).status(0);
    let batch = save("batch", "attach netns:blue br0 10.0.0.5/24\r\n");
    host.netpipe(["batch", &batch]).status(0);
    assert_eq!(fields(&host, &["addresses"])[0], json!(["10.0.0.5/24"]));
    assert!(host.sh("ip link show br0").contains("mtu 1400"));

    std::fs::write(&batch, b"\n# \xe4\n").unwrap();
    host.netpipe(["batch", &batch]).status(2).stderr_has("batch:2: this is not UTF-8 text");
}

#[test]
fn very_long_namespace_names_stay_distinct() {
    let host = Host::new();
    // They differ at the end only, which is not in the mark.
    let names = ["a", "b"].map(|last| format!("{}{last}", "x".repeat(229)));
    let _all = names.each_ref().map(|name| host.add_container(name));
    let before = host.snapshot();
    for name in &names {
        let line = format!("attach netns:{name} br0 auto --subnet 10.0.0.0/24");
        host.netpipe(line.as_str()).status(0);
    }
    host.netpipe("check").status(0);
    host.netpipe("gc").status(0);
    host.netpipe("check").status(0);
    for name in &names {
        host.netpipe(format!("detach netns:{name}")).status(0);
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn a_nearly_correct_command_gets_a_hint_with_the_correction() {
    let host = Host::new();
    host.add_container("blue");
    host.add_container("green");
    host.sh("ip link add nic0 type veth peer name nic1");
    host.netpipe("network add red --bridge br1 --subnet 10.1.0.0/24").status(0);
    let before = host.snapshot();
    for (line, status, works) in [
        ("br0 netns:blue 10.0.0.5/24", 2, "netpipe attach netns:blue br0 10.0.0.5/24"),
        (
            "br0 -i eth2 netns:blue 10.0.0.5/24",
            2,
            "netpipe pipework br0 -i eth2 netns:blue 10.0.0.5/24",
        ),
        ("attach br0 netns:blue 10.0.0.5/24", 2, "netpipe attach netns:blue br0"),
        (
            "attach netns:blue nic0.10 10.0.0.5/24",
            4,
            "netpipe attach netns:blue nic0 10.0.0.5/24 --vlan 10",
        ),
        ("attach blue br0 10.0.0.5/24", 1, "netns:blue"),
        ("attach br0 web 10.0.0.5/24", 1, "netpipe attach web br0 10.0.0.5/24"),
        (
            "attach --mtu 1400 br0 web 10.0.0.5/24 --default-route --gateway 10.0.0.1",
            1,
            "netpipe attach --mtu 1400 web br0 10.0.0.5/24 --default-route --gateway 10.0.0.1",
        ),
        (
            "attach netns:blue green 10.0.5.1/30",
            4,
            "netpipe attach netns:blue veth:netns:green 10.0.5.1/30",
        ),
        (
            "attach netns:blue br0 10.0.0.5/24 10.0.0.1",
            2,
            "netpipe attach netns:blue br0 10.0.0.5/24@10.0.0.1\n",
        ),
        (
            "attach netns:blue --mtu 1400 10.0.0.5/24 br0",
            2,
            "netpipe attach netns:blue --mtu 1400 br0 10.0.0.5/24\n",
        ),
        (
            "attach web db br0 10.0.0.5/24",
            2,
            "netpipe attach web br0 10.0.0.5/24, and the same for `db`; `netpipe batch`",
        ),
        ("attach --hold background netns:blue br0 dhcp", 2, "write `--hold=background`"),
        ("attach --wait 5 netns:blue br0 10.0.0.5/24", 2, "write `--wait=5`"),
        ("attach netns:blue br0 dhpc", 2, "did you mean `dhcp`?"),
    ] {
        host.netpipe(line).status(status).stderr_has(works);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_misspelt_target_fails_with_a_suggestion() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    for line in [
        "attach netns:bleu br0 none",
        "check netns:bleu",
        "list netns:bleu",
        "show netns:bleu",
        "detach netns:bleu",
        "detach netns:bleu --dry-run",
        "exec netns:bleu -- true",
    ] {
        host.netpipe(line).status(4).stdout("").stderr_has("hint: did you mean `netns:blue`?");
    }
    host.netpipe("check netns:other").status(4);
    before.assert_same(&host.snapshot());
}
