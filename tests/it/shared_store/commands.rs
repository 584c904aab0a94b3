//! netpipe's commands work on etcd as they do on the embedded store.

use super::{RELEASES, Scene};
use crate::support::server::{Etcd34, Etcd35};

#[test]
fn attach_and_detach_write_and_delete_records_in_etcd() {
    for &release in RELEASES {
        let scene = Scene::new(release, 1);
        let host = &scene.site(1).host;
        host.add_container("web");
        let before = host.snapshot();
        scene.netpipe(1, "attach netns:web br0 10.0.0.5/24").status(0).stderr("");
        assert!(!host.state_dir().join("kv.redb").exists(), "there is a store beside it");
        let keys = scene.keys();
        assert!(keys.contains(&"/netpipe/v1/addresses/br0/10.0.0.5".to_owned()), "{keys:?}");
        // Repeating the attach changes nothing, and another target gets the usual conflict.
        scene.netpipe(1, "attach netns:web br0 10.0.0.5/24").status(0);
        host.add_container("app");
        scene
            .netpipe(1, "attach netns:app br0 10.0.0.5/24")
            .status(3)
            .stderr_has("belongs to `eth1` on `netns:web` of host `h1`");
        scene.netpipe(1, "list").status(0).stdout_has("10.0.0.5/24");
        scene.netpipe(1, "check").status(0);
        host.sh("ip netns exec web ip link del eth1");
        scene.netpipe(1, "check --repair").status(0);
        host.sh("ip netns exec web ip link show eth1");
        scene.netpipe(1, "network add lab --subnet 10.1.0.0/29 --bridge br1").status(0);
        scene.netpipe(1, "ip reserve lab 10.1.0.1").status(0);
        let auto = scene.netpipe(1, "attach netns:app net:lab auto --json").status(0);
        assert_eq!(auto.json()["addresses"][0], "10.1.0.2/29");
        scene.netpipe(1, "gc").status(0);
        scene.netpipe(1, "doctor").stdout_has(&scene.url());

        scene.netpipe(1, "detach netns:app").status(0);
        scene.netpipe(1, "ip release lab 10.1.0.1").status(0);
        scene.netpipe(1, "network del lab").status(0);
        scene.netpipe(1, "detach netns:web").status(0);
        assert_eq!(scene.keys(), [""; 0], "left in etcd");
        host.remove_container(host.get_container("app"));
        before.assert_same_kernel(&host.snapshot());
    }
}

#[test]
fn gc_cleans_up_after_a_killed_attach() {
    let scene = Scene::new(Etcd35, 1);
    let host = &scene.site(1).host;
    host.add_container("web");
    let before = host.snapshot();
    let line = "attach netns:web br0 10.0.0.5/24";
    for point in 1..=3 {
        scene.call(1, line).inject_fault(&format!("kill:{point}")).run().assert_killed();
        scene.call(1, "gc").run().status(0);
        scene.netpipe(1, line).status(0);
        scene.netpipe(1, "detach netns:web").status(0);
        assert_eq!(scene.keys(), [""; 0]);
    }
    before.assert_same_kernel(&host.snapshot());
}

#[test]
fn commands_change_nothing_while_the_store_is_unreachable() {
    let scene = Scene::new(Etcd35, 1);
    scene.stop();
    let host = &scene.site(1).host;
    host.add_container("web");
    let before = host.snapshot();
    scene
        .netpipe(1, "attach netns:web br0 10.0.0.5/24")
        .status(1)
        .stderr_has("the store at http://192.0.2.2:2379 does not respond: ")
        .stderr_has("Connection refused")
        .stderr_has("hint: start it, or specify running members with --kv");
    scene.netpipe(1, "list").status(1);
    let other = format!("{},192.0.2.2:1", scene.url());
    scene
        .call(1, "list")
        .env("NETPIPE_KV", other)
        .run()
        .status(1)
        .stderr_has("no member of the store responds (http://192.0.2.2:2379, http://192.0.2.2:1)");
    before.assert_same_kernel(&host.snapshot());
}

#[test]
fn etcd_user_and_key_prefix_options_work() {
    let scene = Scene::new(Etcd34, 1);
    for line in [
        "user add root:top",
        "role add root",
        "user grant-role root root",
        "user add lab:secret",
        "role add lab",
        "role grant-permission lab readwrite /lab/ --prefix",
        "user grant-role lab lab",
        "auth enable",
    ] {
        scene.try_etcdctl(line);
    }
    let host = &scene.site(1).host;
    host.add_container("web");
    let line = "attach netns:web br0 10.0.0.5/24";
    scene.netpipe(1, line).status(1).stderr_has("pass --kv-user");
    let with = |options: &str, password: &str| {
        let call = scene.call(1, format!("{line} {options}"));
        call.env("NETPIPE_KV_PASSWORD", password).run()
    };
    with("--kv-user lab", "wrong").status(1).stderr_has("authentication failed");
    with("--kv-user lab", "secret").status(1).stderr_has("permission denied");
    with("--kv-user lab --kv-prefix /lab", "secret").status(0);
    let copy = host.state_dir().join("copy/kv.redb");
    let copy = String::from_utf8_lossy_owned(std::fs::read(copy).unwrap());
    assert!(copy.contains("netns:web") && !copy.contains("secret"));
    let root = "--user root:top get / --prefix --keys-only";
    let keys = scene.etcdctl(root);
    assert!(keys.lines().all(|key| key.is_empty() || key.starts_with("/lab/netpipe/")), "{keys}");
    let file = host.directory().join("password");
    std::fs::write(&file, "secret\n").unwrap();
    let file = file.display();
    scene
        .netpipe(
            1,
            format!("detach netns:web --kv-user lab --kv-prefix /lab --kv-password-file {file}"),
        )
        .status(0);
    scene.netpipe(1, "list --kv-user lab").status(2).stderr_has("NETPIPE_KV_PASSWORD");
}

#[test]
fn invalid_store_options_are_refused() {
    let host = crate::support::Host::new();
    for (line, text) in [
        ("list --kv http://a:1,,http://b:1", "is not a store's URL"),
        ("list --kv ftp://a:1", "needs http:// or https://"),
        ("list --kv http://root:secret@a:1", "--kv-user"),
        ("list --kv-user root", "--kv-user requires --kv"),
        ("list --kv http://a:1 --kv-user root", "the password of `root` is missing"),
        ("list --kv http://a:1 --kv-timeout 0", "0 is not in"),
        ("list --kv https://a:1 --kv-cacert /dev/null --kv-cert /x", "requires its key"),
        ("list --kv https://a:1 --kv-cacert /dev/null", "there is no certificate in `/dev/null`"),
    ] {
        host.netpipe(line).status(2).stderr_has(text);
    }
    host.netpipe("list --kv https://127.0.0.1:1 --kv-cacert /none")
        .status(1)
        .stderr_has("cannot read `/none`");
}

#[test]
fn the_last_compose_project_of_any_host_removes_its_network() {
    let scene = Scene::new(Etcd35, 2);
    let network = "--bridge=br-wan --subnet=10.70.0.0/24";
    let up = format!("compose --project-name=wan up --network=wan {network} net");
    let up = || [1, 2].map(|nth| scene.netpipe(nth, up.as_str()).status(0));
    let down = "compose --project-name=wan down net";
    for (first, last) in [(1, 2), (2, 1)] {
        up();
        scene.netpipe(first, down).status(0);
        scene.netpipe(first, "compose list --json").stdout("[]\n");
        scene.site(last).host.add_container("web");
        scene.netpipe(last, "attach netns:web net:wan").status(0);
        scene.netpipe(last, down).status(0);
        scene.netpipe(last, "network show wan").status(0);
        scene.netpipe(last, "detach netns:web").status(0);
        assert_eq!(scene.keys(), [""; 0]);
    }
    let both_down = || {
        for child in [1, 2].map(|nth| scene.call(nth, down).spawn_piped()) {
            let ended = child.wait_with_output().unwrap();
            assert!(ended.status.success(), "{ended:?}");
        }
    };
    up();
    both_down();
    assert_eq!(scene.keys(), [""; 0]);
    // An administrator's network stays.
    scene.netpipe(1, format!("network add wan {network}")).status(0);
    up();
    both_down();
    scene.netpipe(1, "network show wan").status(0);
}
