//! Setting access lists with `attach`, `network add` and `apply`, and the commands that show them.

use serde_json::{Value, json};

use crate::support::{Host, RunOutput, needs};

/// Runs netpipe with a line that may have quotes.
#[track_caller]
fn run(host: &Host, line: &str) -> RunOutput {
    host.netpipe(&shlex::split(line).unwrap()[..])
}

#[track_caller]
fn with_file(host: &Host, line: &str, file: &str) -> RunOutput {
    host.command(format!("{line} -f -")).stdin_text(file).run()
}

/// A host with the network `shop`, and the unattached containers `web` and `db`.
fn shop() -> Host {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    run(&host, "network add shop --tenant acme --subnet 10.1.0.0/24 --ipv6").status(0);
    host
}

/// The own lists of `db`'s only link, and those that it has from its network.
#[track_caller]
fn lists(host: &Host) -> Value {
    let all = run(host, "ls netns:db --json").status(0).json();
    assert_eq!(all.as_array().unwrap().len(), 1);
    json!(["in", "out", "network_in", "network_out"].map(|key| &all[0][key]))
}

/// The index of `db`'s link, which changes if the link is recreated.
fn index(host: &Host) -> String {
    let link = host.get_container("db").sh("ip -o link show eth1");
    link.split(':').next().unwrap().to_owned()
}

fn version(host: &Host) -> Value {
    let mut all = host.dump_store().into_iter();
    let (_, text) = all.find(|(key, _)| key.ends_with("/networks/shop")).unwrap();
    serde_json::from_str::<Value>(&text).unwrap()["version"].clone()
}

#[test]
fn a_repeated_attach_changes_the_lists_in_place() {
    if !needs("nftables") {
        return;
    }
    let host = shop();
    let attach =
        |options: &str| run(&host, &format!("attach netns:db net:shop {options}")).status(0);
    attach("10.1.0.5/24 --in '5432 from web' --out none").stdout_has("attached: ");
    let link = index(&host);
    attach("10.1.0.5/24").stdout_has("unchanged: ");
    attach("--in any --dry-run").stdout_has("its list `in` is `5432 from web`, not `any`");
    assert_eq!(lists(&host), json!(["5432 from web", "none", null, null]));

    attach("--in any")
        .stdout("updated: netns:db eth1 in net:shop with 10.1.0.5/24 --in 'any' --out 'none'\n");
    attach("--in any").stdout_has("unchanged: ");
    let batch =
        host.command("batch -").stdin_text("attach netns:db net:shop --out 'lan, internet:443'");
    batch.run().status(0).stdout_has("updated: ");
    assert_eq!(index(&host), link);

    // The address is the gateway's, so the request fails after its list was set.
    run(&host, "attach netns:db net:shop 10.1.0.1/24 -i eth1 --in none").stderr_has("gateway");
    assert_eq!(lists(&host), json!(["any", "lan, internet:443", null, null]));

    attach("10.1.0.5/24 -p 8080:80 --in lan --mac 02:00:00:00:07:01").stdout_has("replaced: ");
    assert_eq!(lists(&host), json!(["lan", "lan, internet:443", null, null]));
    run(&host, "attach netns:db br0 10.0.0.5/24 -i eth1 --exact")
        .status(3)
        .stderr_has("--no-in --no-out");
}

#[test]
fn lists_are_refused_where_they_cannot_be_enforced() {
    if !needs("nftables") {
        return;
    }
    let host = shop();
    run(&host, "network add flat --tenant acme --layer2").status(0);
    run(&host, "attach netns:db br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    for (line, cause) in [
        ("attach netns:web net:flat --in db", "`flat` is on layer 2"),
        ("attach netns:web net:flat --out none --dry-run", "--layer2"),
        ("attach netns:web br0 10.0.0.6/24 --out none", "no tenant"),
        ("attach netns:web dummy none --no-register --in any", "no tenant"),
        ("attach netns:db br0 10.0.0.5/24 --in none", "no tenant"),
        ("attach netns:db br0 10.0.0.5/24 --in none --dry-run", "no tenant"),
        ("attach netns:web net:shop --in ''", "is empty"),
        ("network add flat --in none", "is on layer 2"),
        ("network add wide --layer2 --in none", "layer 2"),
        ("network add lan --bridge br1 --nat --in none", "no tenant"),
        ("network add v --tenant acme --bridge br1 --vlan 7 --in none", "a VLAN"),
        ("compose --project-name p up --bridge br1 --in none s", "a provider"),
    ] {
        let refused = run(&host, line).status(2);
        assert!(format!("{}{}", refused.out, refused.err).contains(cause), "{refused:?}");
    }
    for (entry, cause) in [
        ("attachments: {'netns:web': {link: 'net:flat', in: db}}", "layer 2"),
        ("attachments: {'netns:web': {link: br0, address: none, out: none}}", "no tenant"),
        ("attachments: {'netns:web': {link: 'net:shop', in: []}}", "is empty"),
        ("attachments: {'netns:web': {link: 'net:shop', inbound: db}}", "unknown key"),
        ("networks: {lab: {subnet: 10.9.0.0/24, in: none}}", "no tenant"),
    ] {
        for verb in ["plan", "apply"] {
            let file = format!("version: 1\n{entry}");
            with_file(&host, verb, &file).status(2).stderr_has(cause);
        }
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn a_networks_defaults_change_while_its_containers_run() {
    if !needs("nftables") {
        return;
    }
    let host = shop();
    run(&host, "attach netns:db net:shop --out none").status(0);
    let add = |options: &str| run(&host, &format!("network add shop {options}"));
    let failing = host.command("network add shop --in web").inject_fault("fail:1").run();
    failing.status(1).stderr_has("nothing has changed");
    assert_eq!(version(&host), 1);

    add("--in web").status(0).stdout_has("updated: ");
    add("--tenant acme --out internet").status(0).stdout_has("--in 'web' --out 'internet'");
    add("--in web").status(0).stdout_has("there already: ");
    add("--tenant acme --subnet 10.1.0.0/24 --ipv6").status(0).stdout_has("--in 'web'");
    add("--tenant emca --in any").status(3);
    add("--tenant acme --internal --in any").status(3);
    run(&host, "tenant set acme --max-connections 500").status(0);
    assert_eq!(version(&host), 2);
    assert_eq!(lists(&host), json!([null, "none", "web", null]));
    run(&host, "show netns:db").stdout_has("web (the network's default)");
    run(&host, "network show shop").stdout_has("  out         internet\n");
    run(&host, "tenant show acme").stdout_has("ENTRIES").stdout_has("internet");

    add("--in 'wep, net:shop, 80 from net:back'").status(0);
    run(&host, "attach netns:web net:shop --in db").status(0);
    let checked = run(&host, "check").status(0);
    assert_eq!(checked.err.matches("the list").count(), 2, "{}", checked.err);
    checked
        .stderr_has("`wep`, but tenant `acme` has no such attached container")
        .stderr_has("`net:back`");

    add("--no-in").status(0);
    assert_eq!(version(&host), 2);
    add("--no-out").status(0).stdout_lacks("--");
    assert_eq!(version(&host), 1);
}

#[test]
fn a_topology_changes_lists_in_place_and_is_exported() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.add_container("db");
    let file = |network: &str, db: &str| {
        format!(
            "version: 1\nname: site\nnetworks: {{shop: {{tenant: acme, {network}}}}}\n\
             attachments: {{'netns:db': {{link: 'net:shop', {db}}}}}"
        )
    };
    let first = file("out: internet", "in: [5432 from api, 22 from lan]");
    with_file(&host, "plan", &first).status(0);
    with_file(&host, "apply", &first).status(0);
    let link = index(&host);
    assert_eq!(lists(&host), json!(["5432 from api, 22 from lan", null, null, "internet"]));

    let second = file("out: ['*.example.com:443', lan]", "in: api");
    with_file(&host, "plan --exit-code", &second)
        .status(5)
        .stdout_has("its list `out` is `internet`, not `*.example.com:443, lan`")
        .stdout_has("not `api`");
    with_file(&host, "apply", &second).status(0).stdout_has("2 changed");
    let wanted = json!(["api", null, null, "*.example.com:443, lan"]);
    assert_eq!(lists(&host), wanted);

    let exported = run(&host, "export").status(0).out;
    with_file(&host, "plan --exit-code --prune", &exported).status(0);
    let other = Host::new();
    other.add_container("db");
    with_file(&other, "apply", &exported).status(0);
    assert_eq!(lists(&other), wanted);

    // The second link cannot be made, so the target keeps its list.
    let failing = "version: 1\nname: site\nattachments: {'netns:db': [{link: 'net:shop', in: none}, \
                   {link: 'macvlan:gone0', address: none}]}";
    with_file(&host, "apply", failing).stdout_lacks("1 changed");
    let bare = file("", "");
    with_file(&host, "apply", &bare).status(0).stdout_has("2 unchanged");
    assert_eq!(lists(&host), wanted);
    with_file(&host, "apply --prune", &bare).status(0);
    assert_eq!(lists(&host), json!([null, null, null, null]));
    assert_eq!(index(&host), link);
}
