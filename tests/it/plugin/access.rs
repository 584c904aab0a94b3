//! Access lists of Podman's containers, and of those that a CNI runtime connects.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use super::cni::FakeCniRuntime;
use super::engines::{PODMAN_SETUP_SCRIPT, run_engine_script};
use super::podman_served::{HOST_SETUP_SCRIPT, LAN_SETUP_SCRIPT};
use crate::checkout::require_env_var;
use crate::support::{Host, needs};

/// A probe is the first instruction of a container.
const PROBES: &str = r#"
ip netns exec lan busybox httpd -f -p 443 &
ip netns exec lan busybox httpd -f -p 444 &
trap 'podman root rm -f -a -t 0 --depend; kill $(jobs -p); wait' EXIT
soon 'busybox nc 192.168.7.9 443 -e true && busybox nc 192.168.7.9 444 -e true'
only() {
  podman root "${@:2}" sh -ec "if nc -w 1 192.168.7.9 $((887 - $1)) -e true; then exit 1; fi
    nc -w 20 192.168.7.9 $1 -e true"
}
out=netpipe.out=192.168.7.9:443
hooks=--hooks-dir=$PWD/setup/usr/share/containers/oci/hooks.d
asks=(--network none --annotation 'netpipe.attach=net:shop auto')
only 443 run --rm --network shop -l $out local/busybox
only 443 "$hooks" run --rm "${asks[@]}" -l $out local/busybox
"#;

const WAYS: &str = r#"
only 443 "$hooks" run --rm --network shop --annotation $out local/busybox
only 443 "$hooks" run --rm "${asks[@]}" --annotation $out local/busybox
only 444 run --rm --network shop:out=192.168.7.9:444 -l $out local/busybox

podman root run -d --name db --network shop --ip 10.1.0.9 -l 'netpipe.in=80 from api' $web
soon "$netpipe exec db -- busybox nc 127.0.0.1 80 -e true"
podman root run --rm --network shop --network-alias api local/busybox nc -w 20 10.1.0.9 80 -e true
refused 'timed out' podman root run --rm --network shop local/busybox nc -w 1 10.1.0.9 80 -e true

$netpipe network add home --bridge br0 --nat --subnet 10.3.0.0/24
fails() { refused "$1" podman root "$hooks" run --rm "${@:2}" local/busybox true; }
fails 'netpipe.in=api' --network shop -l netpipe.ingress=api
fails '80 from api' --network shop:in=api:80
fails 'did you mean `out`' --network shop:egress=none
fails 'no tenant' --network home -l $out
fails 'another container' --network container:db --annotation $out

podman root import --change "LABEL $out" image.tar local/own
only 443 run --rm --network shop local/own

podman root import --change 'CMD ["/bin/sleep", "1000"]' image.tar local/infra
podman root pod create --infra-image local/infra --network shop -l $out guarded
only 443 run --rm --pod guarded local/busybox
podman root pod create --infra-image local/infra --network shop open
podman root create --pod open -l $out local/busybox
refused 'give the label to the pod' podman root pod start open
podman root pod rm -f -a -t 0
$netpipe list --json >list
"#;

#[test]
fn podman_obeys_labels_annotations_and_options() {
    let script = [PODMAN_SETUP_SCRIPT, LAN_SETUP_SCRIPT, HOST_SETUP_SCRIPT, PROBES, WAYS].concat();
    let names = run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
    assert!(names.contains(&"db".to_owned()), "{names:?}");
}

/// Hosts that began with a Podman before 4.8 keep this database.
#[test]
fn labels_are_read_from_boltdb_too() {
    let bolt = "export CI_DESIRED_DATABASE=boltdb\n";
    let podman = PODMAN_SETUP_SCRIPT.replace("[engine]", "[engine]\ndatabase_backend = \"boltdb\"");
    let end = "test -e root/libpod/bolt_state.db\n$netpipe list --json >list\n";
    let script = [bolt, &podman, LAN_SETUP_SCRIPT, HOST_SETUP_SCRIPT, PROBES, end].concat();
    run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
}

#[test]
fn a_cni_runtime_gives_lists_in_keys_labels_annotations_or_arguments() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let line = "network add shop --tenant acme --subnet 10.1.0.0/24";
    host.netpipe(line).status(0);
    let (api, db) = (host.add_container("api"), host.add_container("db"));
    FakeCniRuntime::new(&host, &json!({ "network": "shop" })).add("api", &api);
    let listen = |port| db.namespaces().run(|| TcpListener::bind(("0.0.0.0", port)));
    let _servers = [80, 81].map(|port| listen(port).unwrap());
    let call = |verb: &str, keys: &Value, args: &str| {
        let mut runtime = FakeCniRuntime::new(&host, keys);
        if keys["bridge"].is_null() {
            runtime.config["network"] = "shop".into();
        }
        let call = runtime.call("netpipe", verb, "db", &db.netns_path());
        call.env("CNI_ARGS", format!("IP=10.1.0.9/24;{args}")).run()
    };
    let reaches = |port: u16, seconds| {
        let (to, limit) = (([10, 1, 0, 9], port).into(), Duration::from_secs(seconds));
        api.namespaces().run(|| TcpStream::connect_timeout(&to, limit).is_ok())
    };
    let list = "80 from api";
    let label = |key: &str| json!({ "cni": { "labels": [{ "key": key, "value": list }] } });
    let of_pod = json!({ "io.kubernetes.cri.pod-annotations": { "netpipe.in": list } });
    for (keys, args) in [
        (json!({ "in": list }), ""),
        (json!({ "in": "none", "args": label("netpipe.in") }), ""),
        (json!({ "runtimeConfig": of_pod }), ""),
        (json!({ "in": "any" }), "NETPIPE_IN=80 from api"),
    ] {
        call("ADD", &keys, args).status(0);
        assert!(reaches(80, 20) && !reaches(81, 1), "{keys} {args}");
        call("DEL", &keys, args).status(0);
    }
    let before = host.dump_store();
    for (keys, args, why) in [
        (json!({ "args": label("netpipe.inn") }), "", "netpipe.in="),
        (json!({}), "NETPIPE_EGRESS=none", "netpipe.out=none"),
        (json!({ "netpipe.in": "api:80" }), "", list),
        (json!({ "netpipe.in": "80 from a, b" }), "", "b, 80 from a"),
        (json!({}), "NETPIPE_IN=", "empty"),
        (json!({ "bridge": "br0" }), "NETPIPE_IN=none", "no tenant"),
    ] {
        call("ADD", &keys, args).status(1).stdout_has(why);
        call("DEL", &keys, args).status(0);
    }
    assert_eq!(host.dump_store(), before);
}
