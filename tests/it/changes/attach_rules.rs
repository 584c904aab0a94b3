//! The three rules of docs/changes.md, for attachments.

use serde_json::{Value, json};

use crate::support::{Host, RunOutput, needs};

/// Returns the attachment of `web` as `export` writes it.
fn export_attachment(host: &Host) -> Value {
    let mut export = host.netpipe("export --json").status(0).json();
    match export["attachments"]["netns:web"].take() {
        Value::Array(mut items) if items.len() == 1 => items.remove(0),
        item => item,
    }
}

fn create_tenant_host() -> Host {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add shop --tenant acme --subnet 10.0.0.0/24").status(0);
    host
}

fn run_file(host: &Host, command: &str, attachment: &str) -> RunOutput {
    let file = format!("version: 1\nname: site\nattachments: {{netns:web: {{{attachment}}}}}\n");
    let call = host.command(format!("{command} -f -"));
    call.stdin_text(&file).run()
}

fn apply_and_prune(host: &Host, attachment: &str) -> RunOutput {
    run_file(host, "apply --prune", attachment).status(0)
}

#[test]
fn a_named_option_gets_its_value_and_the_others_stay() {
    if !needs("nftables") {
        return;
    }
    let attach = |host: &Host, options: &str| {
        host.netpipe(format!("attach netns:web net:shop {options}")).status(0)
    };
    let host = create_tenant_host();
    let kept = "--in none --route 10.7.0.0/24 --mtu 1400";
    attach(&host, &format!("{kept} -p 8080:80 -p 8081:80 --alias old"));

    for (options, verb, removed) in [
        ("-p 8080:80", "updated", "it publishes 8081:80"),
        ("-p 9090:80", "updated", "it publishes 8080:80"),
        ("--alias new", "updated", "it has the alias `old`"),
        ("--mac U:web", "replaced", "its MAC is"),
    ] {
        attach(&host, &format!("{options} --dry-run")).stdout_has(removed);
        let output = attach(&host, options)
            .stdout_has(&format!("{verb}: netns:web eth1"))
            .stdout_has(removed);
        assert!(!output.err.contains("--exact"), "{}", output.err);
        attach(&host, options).stdout_has("unchanged: ");
    }

    attach(&host, "--in any --dry-run").stdout_has("its list `in` is `none`, not `any`");

    let fresh = create_tenant_host();
    attach(&fresh, &format!("{kept} -p 9090:80 --alias new --mac U:web"));
    assert_eq!(export_attachment(&host), export_attachment(&fresh));
    host.try_sh("nft list ruleset").stdout_has("9090").stdout_lacks(" 8080").stdout_lacks(" 8081");
    host.netpipe("check").status(0);
}

#[test]
fn an_auto_address_stays_auto_when_a_static_one_is_added() {
    let host = Host::new();
    let web = host.add_container("web");
    for words in [
        "auto --subnet 10.0.0.0/24 --gateway 10.0.0.254",
        "fd00::5/64@fd00::1 -i eth1",
        "none -i eth1 --mac U:web",
    ] {
        host.netpipe(format!("attach netns:web br0 {words}")).status(0);
    }

    web.try_sh("ip address; ip route; ip -6 route")
        .stdout_has("10.0.0.1/24")
        .stdout_has("fd00::5/64")
        .stdout_has("default via 10.0.0.254")
        .stdout_has("default via fd00::1");
    host.netpipe("attach netns:web br0 auto --subnet 10.0.0.0/24")
        .status(0)
        .stdout_has("unchanged: netns:web eth1 in br0 with 10.0.0.1/24,fd00::5/64");
}

#[test]
fn exact_removes_a_guard_only_if_its_removal_is_named() {
    if !needs("nftables_netdev") {
        return;
    }
    let host = create_tenant_host();
    for (link, guard, removal) in [
        ("net:shop", "--in 'none'", "--no-in"),
        ("net:shop", "--out 'none'", "--no-out"),
        ("br0 10.3.0.5/24", "--port-security", "--no-port-security"),
    ] {
        let attach = |options: &str| {
            let options = options.replace('\'', "");
            host.netpipe(format!("attach netns:web {link} {options}"))
        };
        attach(guard).status(0);
        let before = host.snapshot();
        for options in ["--mtu 1400 --exact", "--mac U:web --exact --dry-run"] {
            attach(options)
                .status(3)
                .stderr_has(&format!("to keep it, add {guard}\n"))
                .stderr_has(&format!("to remove it, add {removal}\n"));
        }
        before.assert_same(&host.snapshot());

        let key = removal.trim_start_matches("--no-");
        attach(&format!("--mtu 1400 --exact {guard}")).status(0);
        assert!(!export_attachment(&host)[key].is_null(), "{guard}");
        attach(&format!("--exact {removal}")).status(0);
        assert!(export_attachment(&host)[key].is_null(), "{guard}");
        host.netpipe("detach netns:web").status(0);
    }
}

#[test]
fn a_file_removes_only_the_guards_that_it_has_set() {
    if !needs("nftables") || !needs("tbf") {
        return;
    }
    let host = create_tenant_host();
    host.netpipe("network add lab --tenant emca --subnet 10.9.0.0/24").status(0);
    let list_guards = || {
        let attachment = export_attachment(&host);
        json!(["in", "out", "shape"].map(|key| !attachment[key].is_null()))
    };

    apply_and_prune(&host, "link: 'net:shop', out: none");
    // Repeating the file's guard for the sake of `--exact` leaves it the file's.
    host.netpipe("attach netns:web net:shop --in none --out none --exact").status(0);
    host.netpipe("shape netns:web --rate 10mbit").status(0);

    // In place, on a new link, and in another tenant.
    for attachment in ["link: 'net:shop'", "link: 'net:shop', mac: 'U:web'", "link: 'net:lab'"] {
        apply_and_prune(&host, attachment).stdout_has("1 changed");
        assert_eq!(list_guards(), json!([true, false, true]), "{attachment}");
        apply_and_prune(&host, attachment).stdout_has("1 unchanged");
    }
    apply_and_prune(&host, "link: 'net:lab', no-in: true");
    assert_eq!(list_guards(), json!([false, false, true]));
    host.netpipe("check").status(0);
}

#[test]
fn a_guard_without_a_recorded_setter_stays_until_a_file_has_named_it() {
    if !needs("nftables") {
        return;
    }
    let host = create_tenant_host();
    apply_and_prune(&host, "link: 'net:shop', in: none");
    host.rewrite_store_values(|record| {
        record.replace(r#","guard_setters":{"in":{"topology":"site"}}"#, "")
    });

    apply_and_prune(&host, "link: 'net:shop'")
        .stdout_has("1 unchanged")
        .stderr_has("`--no-in` removes it");
    apply_and_prune(&host, "link: 'net:shop', mac: 'U:web'").stdout_has("1 changed");
    assert_eq!(export_attachment(&host)["in"], "none");
    apply_and_prune(&host, "link: 'net:shop'").stdout_has("1 changed");
    apply_and_prune(&host, "link: 'net:shop', in: none").stdout_has("1 unchanged");
    apply_and_prune(&host, "link: 'net:shop'").stdout_has("1 changed");
    assert!(export_attachment(&host)["in"].is_null());
}

#[test]
fn a_file_cannot_rename_an_interface_guarded_by_a_command() {
    if !needs("nftables") {
        return;
    }
    let host = create_tenant_host();
    host.netpipe("network add lab --tenant emca --subnet 10.9.0.0/24").status(0);
    apply_and_prune(&host, "link: 'net:lab', ifname: a, out: none");
    apply_and_prune(&host, "link: 'net:shop', ifname: b").stdout_has("1 removed");
    host.netpipe("attach netns:web net:shop --in none").status(0);

    let before = host.snapshot();
    for command in ["apply --prune --dry-run", "apply --prune"] {
        for link in ["shop", "lab"] {
            run_file(&host, command, &format!("link: 'net:{link}', ifname: c"))
                .status(3)
                .stderr_has("netpipe detach netns:web b");
        }
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn a_file_changes_a_named_option_without_ifname_or_pruning() {
    let host = Host::new();
    host.add_container("web");
    for option in ["route: 10.7.0.0/24", "mtu: 1400", "route: 10.8.0.0/24"] {
        let attachment = format!("link: br0, address: 10.0.0.5/24, {option}");
        run_file(&host, "apply", &attachment).status(0);
    }

    let attachment = export_attachment(&host);
    assert_eq!(attachment["mtu"], "1400", "{attachment}");
    let text = attachment.to_string();
    assert!(text.contains("10.8.0.0") && !text.contains("10.7.0.0"));
}

#[test]
fn a_named_address_from_a_pool_stays_when_it_leaves_the_pool() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add br0 --subnet 10.0.0.0/24").status(0);
    host.netpipe("attach netns:web br0 auto").status(0);
    host.netpipe("attach netns:web br0 10.0.0.1/24 --no-register")
        .status(0)
        .stdout_has("eth1 in br0 with 10.0.0.1/24");
    host.netpipe("check").status(0);
}

#[test]
fn the_hint_for_another_bridge_address_keeps_the_existing_ones() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
    host.netpipe("attach netns:web br0 10.9.0.5/24").status(0);
    host.netpipe("trace host netns:web")
        .stdout_has("bridge add br0 --address 10.0.0.1/24 --address ADDRESS/24");
}

#[test]
fn export_keeps_attachment_port_security_apart_from_the_networks() {
    if !needs("nftables_netdev") {
        return;
    }
    let network = "network add lan --bridge br0 --subnet 10.0.0.0/24 --port-security";
    let plain = "attach netns:web br0 10.0.0.5/24";
    let guarded = "attach netns:web br0 10.0.0.5/24 --port-security";
    for (lines, is_own) in
        [([network, guarded], true), ([guarded, network], true), ([network, plain], false)]
    {
        let (host, copy) = (Host::new(), Host::new());
        host.add_container("web");
        copy.add_container("web");
        for line in lines {
            host.netpipe(line).status(0);
        }

        let file = host.netpipe("export").status(0).out;
        let apply = |host: &Host| host.command("apply -f -").stdin_text(&file).run().status(0);
        apply(&host).stdout_lacks("1 changed");
        apply(&copy);
        copy.netpipe("network add lan --no-port-security").status(0);
        let is_guarded = !export_attachment(&copy)["port-security"].is_null();
        assert_eq!(is_guarded, is_own, "{lines:?}: {file}");
    }
}
