//! The records of services: how they are created, changed, kept and removed.

use serde_json::Value;

use crate::fabric::outage::{block_tcp_ports, unblock_tcp_ports};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;
use crate::support::{Host, needs};

/// A host with the networks `shop` and `back` of one tenant, and the containers `a`, `b` and `c`.
fn host() -> Host {
    let host = Host::new();
    for name in ["a", "b", "c"] {
        host.add_container(name);
    }
    for line in ["shop --subnet 10.1.0.0/24,fd00:1::/64", "back --subnet 10.2.0.0/24"] {
        host.netpipe(format!("network add {line} --tenant acme")).status(0);
    }
    host
}

/// Each service with its IPv4 address, from the output of `ip list --json`.
fn services_in(list: &Value) -> String {
    let all = list.as_array().unwrap().iter().filter_map(|one| {
        let address = one["address"].as_str().filter(|it| it.contains('.'))?;
        Some(format!("{}={address}", one["service"].as_str()?))
    });
    Vec::from_iter(all).join(" ")
}

#[track_caller]
fn services(host: &Host) -> String {
    services_in(&host.netpipe("ip list --json").status(0).json())
}

#[test]
fn a_service_keeps_its_address_until_gc_or_the_removal_of_its_network() {
    if !needs("nftables") {
        return;
    }
    let host = host();
    let does = |line: &str| host.netpipe(line).status(0);
    let api = "backend of api at 10.1.0.254,fd00:1::1:0";
    does("attach netns:a net:shop --service API").stdout_has(api);
    does("attach netns:b net:back 10.2.0.5/24");
    does("attach netns:b net:back --service api --dry-run").stdout_has("`api`");
    does("attach netns:b net:back --service api,admin")
        .stdout_has("updated: netns:b eth1 in net:back with 10.2.0.5/24, backend of api at 10.1")
        .stdout_has("backend of admin at 10.2.0.254");
    does("attach netns:a net:shop").stdout_has("unchanged");
    does("attach netns:a net:shop -i eth1 --mac 02:00:00:00:07:01")
        .stdout_has("replaced")
        .stdout_has(api);
    does("ip list shop").stdout_has("service api");
    for line in [
        "ip release shop 10.1.0.254",
        "ip reserve shop 10.1.0.254",
        "attach netns:c net:shop 10.1.0.254/24 --reserved",
        "attach netns:c net:shop 10.1.0.254/24 --reserved --dry-run",
    ] {
        let refused = host.netpipe(line).status(3);
        refused.stderr_has("belongs to the service `api`");
    }

    // The services are restored after the store is lost.
    let both = "admin=10.2.0.254 api=10.1.0.254";
    does("attach netns:c net:shop --service idle");
    does("detach netns:c");
    std::fs::remove_file(host.state_dir().join("kv.redb")).unwrap();
    does("check --repair");
    does("gc").stdout(
        "service idle of acme: removed, it has no backends; freed 10.1.0.253, fd00:1::ffff\n",
    );
    assert_eq!(services(&host), both);

    does("detach netns:a");
    let refused = host.netpipe("network del shop").status(3);
    refused.stderr_has("service `api` has its address in network `shop`, and `netns:b`");
    does("attach netns:b net:back --service admin").stdout_lacks("backend of api");
    does("gc --dry-run").stdout_has("would be done: service api of acme: removed");
    assert_eq!(services(&host), both);
    does("gc").stdout_has("service api of acme: removed");
    assert_eq!(services(&host), "admin=10.2.0.254");

    // The dry run knows that the last backend would go.
    let gone = host.add_container("gone");
    does("attach netns:gone net:shop --service old");
    host.remove_container(gone);
    does("gc --dry-run").stdout_has("service old of acme");
    does("gc").stdout_has("service old of acme");

    does("attach netns:b net:back --no-service").stdout_has("updated");
    does("attach netns:a net:shop --service api");
    does("detach netns:a");
    does("network del shop");
    assert_eq!(services(&host), "admin=10.2.0.254");
    does("check");
    does("detach netns:b");
    does("tenant del acme");
    assert_eq!(host.dump_store(), []);
}

#[test]
fn a_backend_that_is_refused_or_fails_changes_nothing() {
    if !needs("nftables") {
        return;
    }
    let host = host();
    for line in [
        "network add flat --tenant acme --subnet 10.3.0.0/24 --layer2",
        "network add plain --nat --bridge br-nat --subnet 10.4.0.0/24",
        "network add tiny --tenant acme --subnet 10.5.0.0/29 --range 10.5.0.2-10.5.0.3",
        "attach netns:b net:shop --service api",
        "attach netns:c net:flat",
    ] {
        host.netpipe(line).status(0);
    }
    let before = host.snapshot();
    for (line, status, cause) in [
        ("netns:a net:shop --service a.b", 2, "a service name"),
        ("netns:a net:shop --service host", 2, "reserved"),
        ("netns:a net:shop --service x,X", 2, "given twice"),
        ("netns:a net:flat --service api", 2, "is on layer 2"),
        ("netns:c net:flat --service x --in any", 2, "is on layer 2"),
        ("netns:a net:plain --service api", 2, "belongs to no tenant"),
        ("netns:a br0 none --service api", 2, "belongs to no tenant"),
        ("host net:shop --service api", 2, "only containers"),
        ("netns:b net:flat --service api --exact", 2, "is on layer 2"),
        ("netns:a net:tiny --service x,y", 3, "service `y` an address"),
        ("netns:a net:shop 10.1.0.2/24 --service x", 3, "belongs to"),
    ] {
        for dry in ["", "--dry-run"] {
            let refused = host.netpipe(format!("attach {line} {dry}"));
            refused.status(status).stderr_has(cause);
        }
        before.assert_same(&host.snapshot());
    }
    for point in [1, 3] {
        let attach = host.command("attach netns:a net:shop --service new,api");
        attach.inject_fault(&format!("fail:{point}")).run().status(1);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn topology_file_declares_services() {
    if !needs("nftables") {
        return;
    }
    let host = host();
    let with = |verb: &str, attachments: &str| {
        let networks =
            "{web: {tenant: emca, subnet: 10.3.0.0/24}, lan: {bridge: br0, subnet: 10.4.0.0/24}}";
        let file =
            format!("version: 1\nname: t\nnetworks: {networks}\nattachments: {attachments}\n");
        host.command(format!("{verb} -f -")).stdin_text(&file).run()
    };
    let of_a = |keys: &str| format!("{{'netns:a': [{{link: 'net:web', {keys}}}]}}");
    let before = host.snapshot();
    let on_bridge = "{'netns:a': [{link: 'net:lan', address: none, services: [api]}]}";
    for verb in ["plan", "apply"] {
        with(verb, on_bridge).status(2).stderr_has("belongs to no tenant");
    }
    with("plan", &of_a("services: [api]")).status(0);
    before.assert_same(&host.snapshot());

    with("apply", &of_a("services: [api]")).status(0).stdout_has("backend of api");
    let exported = host.netpipe("export --name t").status(0).stdout_has("service: api");
    let again = host.command("plan -f - --exit-code --prune").stdin_text(&exported.out);
    again.run().status(0);
    let changed = of_a("service: web");
    with("plan", &changed).stdout_has("it is a backend of `api`, not of `web`");
    with("apply", &changed).status(0).stdout_has("updated");
    with("apply", &of_a("ifname: eth1, mtu: 1400")).status(0).stdout_has("backend of web");

    // The second link fails, and the service of the first goes with it.
    let failing =
        "{'netns:b': [{link: 'net:web', service: new}, {link: 'net:back', address: 10.2.0.9/24}]}";
    host.netpipe("ip reserve back 10.2.0.9").status(0);
    with("apply", failing).status(1).stderr_has("is reserved");
    assert_eq!(services(&host), "web=10.3.0.253 api=10.3.0.254");

    let plain = of_a("ifname: eth1, mtu: 1400");
    with("plan --exit-code", &plain).status(0);
    with("apply --prune", &plain).status(0).stdout_has("updated").stdout_lacks("backend of web at");
    with("plan --exit-code --prune", &plain).status(0);

    // A link that becomes a backend beside another one answers by its own gateway, as after `attach --service`.
    host.netpipe("attach netns:a net:back").status(0);
    with("apply", &of_a("ifname: eth1, mtu: 1400, service: api")).status(0);
    assert!(host.get_container("a").sh("ip rule").contains("from 10.3.0.2 "));
    host.netpipe("check").status(0);
}

#[test]
fn a_topology_moves_shared_ports_to_another_service() {
    if !needs("nftables") {
        return;
    }
    let host = host();
    let with = |verb: &str, services: &str| {
        let ports = "publish: ['fabric:443:8000', '8080:80']";
        let link = format!("[{{link: 'net:shop', ifname: eth1, {ports}, {services}}}]");
        let file =
            format!("version: 1\nname: t\nattachments: {{'netns:a': {link}, 'netns:b': {link}}}\n");
        host.command(format!("{verb} -f -")).stdin_text(&file).run()
    };
    with("apply", "service: api").status(0);
    let exported = host.netpipe("export --name t").stdout_has("fabric:443:8000");
    let again = host.command("plan -f - --exit-code --prune").stdin_text(&exported.out);
    again.run().status(0);
    with("plan", "service: web").status(0);
    with("apply", "service: web").status(0).stdout_has("backend of web");
    with("plan --exit-code", "").status(0);
    let before = host.snapshot();
    with("apply --prune", "").status(2).stderr_has("needs a service");
    before.assert_same(&host.snapshot());
    host.netpipe("check").status(0);
    host.netpipe("gc").stdout_has("service api of acme: removed");
}

#[test]
fn host_keeps_its_services_through_fabric_join_and_leave() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(2);
    let services = |number| services_in(&scene.run_until_ok(number, "ip list --json").json());
    let backend = |number: usize, name: &str, last: u8, service: &str| {
        scene.host(number).add_container(name);
        let line = format!("attach netns:{name} net:acme 10.1.0.{last}/24 --service {service}");
        scene.run_until_ok(number, &line);
    };
    (1..=2).for_each(|number| scene.add_tenant_network(number, "acme", ""));
    backend(1, "one", 11, "api");
    backend(2, "two", 12, "db,api");
    let token = scene.init_fabric("");
    scene.start_agent(1);
    let refused = scene.run_until_store_responds(2, &format!("fabric join {token}")).status(3);
    refused.stderr_has("service `api` of tenant `acme` has 10.1.0.253");

    for line in [
        "attach netns:two net:acme --no-service",
        "gc",
        "attach netns:two net:acme --service api,db",
    ] {
        scene.run_until_ok(2, line);
    }
    scene.join_fabric(2, &token);
    backend(1, "three", 13, "web");
    let all = "web=10.1.0.252 db=10.1.0.253 api=10.1.0.254";
    assert_eq!(services(2), all);
    scene.run_until_ok(1, "gc").stdout("nothing to collect\n");

    // A backend's agent republishes a lost service.
    scene.run_until_ok(1, "kv del /netpipe/v1/addresses/:services/acme/db");
    until_within(FAILOVER_TIMEOUT, "the service stays lost", || {
        scene.list_store_keys(1, "addresses/:services/acme/db").pop().ok_or("no key")
    });
    assert_eq!(services(1), all);

    // A backend is repaired without the store.
    scene.run_until_ok(2, "attach netns:two net:acme --service api,db,web");
    block_tcp_ports(&scene, "7471-7473");
    scene.host(2).get_container("two").sh("ip link del eth1");
    scene.run_until_ok(2, "check --repair netns:two");
    unblock_tcp_ports(&scene);

    scene.run_until_ok(2, "attach netns:two net:acme --service api,db");
    scene.run_until_ok(2, "fabric leave");
    assert_eq!(services(2), "db=10.1.0.253 api=10.1.0.254");
    scene.run_until_ok(2, "check");
    scene.run_until_ok(1, "gc").stdout_has("service db of acme: removed");
    assert_eq!(services(1), "web=10.1.0.252 api=10.1.0.254");
}

#[test]
fn a_restored_fabric_has_the_services_of_its_backup_and_the_later_ones() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let _guests = (scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6));
    scene.run_until_ok(1, "attach netns:acme-5 net:acme --service api,old,older");
    let file = scene.host(1).directory().join("fabric.backup");
    scene.run_until_ok(1, &format!("fabric backup {}", file.display()));

    // A container and a new service get the addresses of services of the backup.
    scene.run_until_ok(1, "attach netns:acme-5 net:acme --service api");
    scene.run_until_ok(1, "gc");
    let _heir = scene.start_container(2, "acme", 253);
    scene.run_until_ok(2, "attach netns:acme-6 net:acme --service near");
    scene.run_until_ok(1, "attach netns:acme-5 net:acme --service api,far");
    scene.run_until_ok(1, "host drain h2 --no-wait");
    // Any change brings the local copy up to date.
    scene.run_until_ok(2, "ip reserve acme 10.1.0.99");
    scene.kill_host_processes(1);
    let restore = format!("fabric restore {}", file.display());
    scene.netpipe(2, &*restore).status(0);
    scene.run_until_ok(2, "check --repair");
    let services = || services_in(&scene.run_until_ok(2, "ip list --json").json());
    let all = "far=10.1.0.251 near=10.1.0.252 api=10.1.0.254";
    assert_eq!(services(), all);
    scene.run_until_ok(2, "host list").stdout_has("drained");
    scene.run_until_ok(2, "host drain h2 --undo");
    scene.run_until_ok(2, "gc").stdout_lacks("service");
    scene.start_agent(1);
    scene.await_healthy_with_voters(1, "h2");
    (1..=2).for_each(|number| drop(scene.run_until_ok(number, "check")));
    assert_eq!(services(), all);
}
