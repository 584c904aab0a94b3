//! Services of Podman's containers, and of those that a CNI runtime connects.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde_json::{Value, json};

use super::cni::FakeCniRuntime;
use super::engines::{PODMAN_SETUP_SCRIPT, run_engine_script};
use super::podman_served::{HOST_SETUP_SCRIPT, LAN_SETUP_SCRIPT};
use crate::checkout::require_env_var;
use crate::support::{Host, needs};

const SOCKET: &str = "/run/podman/podman.sock";

const BACKENDS: &str = r#"
agent=$!
mkdir -p /run/podman
"$podman" --root root --runroot /run/podman-root --tmpdir /run/podman-tmp --storage-driver vfs \
  system service -t 0 unix:///run/podman/podman.sock &
trap 'podman root rm -f -a -t 0; kill $agent $(jobs -p); wait; cat agent.log' EXIT
soon 'grep connected: agent.log'
$netpipe network add flat --tenant acme --layer2 --subnet 10.3.0.0/24
$netpipe network add side --tenant acme --subnet 10.4.0.0/24
ask() {
  for n in $(seq 30); do
    ip netns exec lan timeout 3 busybox wget -qO- http://192.168.7.2:8080/hostname || { echo none; break; }
  done | xargs -n 1 | sort -u | xargs
}
export -f ask
spread() { soon "test \"\$(ask)\" = '$1'"; }
hooks=--hooks-dir=$PWD/setup/usr/share/containers/oci/hooks.d
offer() { echo "$1 netpipe.service=api $1 netpipe.publish=8080:80"; }

refused 'layer 2' podman root run --rm --network flat $(offer -l) local/busybox true
podman root run -d --name a --hostname a --network flat,shop,side $(offer -l) $web
podman root "$hooks" run -d --name b --hostname b --network none --annotation 'netpipe.attach=net:shop auto' \
  $(offer --annotation) --health-cmd 'test -e /ok' --health-retries 1 $web
spread a
podman root exec b touch /ok
podman root healthcheck run b
spread 'a b'
podman root kill -s HUP a
podman root exec b rm /ok
podman root healthcheck run b && false
spread a
podman root exec b touch /ok
podman root healthcheck run b
spread 'a b'

# An asker sees the containers of the plugin and of the hook.
first='local/busybox wget -qO- 127.0.0.11:2375/containers/json'
podman root run --rm --network shop --annotation netpipe.discovery=true $first | grep -F '"/b"'
podman root "$hooks" run --rm --name once --network none --annotation 'netpipe.attach=net:shop auto' -l netpipe.discovery=true \
  $first | grep -F '"/a"'
podman root run -d --name asker --network shop -l netpipe.discovery=true --expose 90 $web
listed() {
  $netpipe exec asker -- busybox wget -qO- 127.0.0.11:2375/containers/json |
    jq -r 'map(.Names[0] + (.Ports | map(":\(.PrivatePort)") | add)) | sort | join(" ")'
}
export -f listed
export netpipe
soon "listed | grep -x '/a /asker:90 /b'"
podman root run -d --name side --network container:b local/busybox sleep 999
soon "listed | grep -x '/a /asker:90 /b /side'"
podman root rm -f -t 0 side

# The server ignores SIGTERM, and Podman sends no event until it has ended.
podman root stop -t 300 a &
spread b
soon "listed | grep -x '/asker:90 /b'"
kill -0 $!
podman root kill a
wait $!
podman root start a
spread 'a b'
soon "listed | grep -x '/a /asker:90 /b'"
podman root rm -f -t 0 asker
soon "! $netpipe list | grep once"
$netpipe list --json >list
"#;

#[test]
fn podmans_containers_are_backends_while_they_are_healthy() {
    if !needs("nftables") {
        return;
    }
    let host = HOST_SETUP_SCRIPT.replace("/run/none.sock", SOCKET);
    let script = [PODMAN_SETUP_SCRIPT, LAN_SETUP_SCRIPT, &host, BACKENDS].concat();
    let names = run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
    assert_eq!(names, ["a", "a", "a", "b"]);
}

#[test]
fn a_cni_runtime_gives_services_in_labels_annotations_or_arguments() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    let line = "network add shop --tenant acme --subnet 10.1.0.0/24";
    host.netpipe(line).status(0);
    let (web, api) = (host.add_container("web"), host.add_container("api"));
    FakeCniRuntime::new(&host, &json!({ "network": "shop" })).add("web", &web);
    let _server = api.namespaces().run(|| TcpListener::bind("0.0.0.0:80")).unwrap();
    let call = |verb: &str, keys: &Value, args: &str| {
        let mut runtime = FakeCniRuntime::new(&host, keys);
        if keys["bridge"].is_null() {
            runtime.config["network"] = "shop".into();
        }
        let call = runtime.call("netpipe", verb, "api", &api.netns_path());
        call.env("CNI_ARGS", format!("IP=10.1.0.9/24;{args}")).run()
    };
    let is_served = || {
        let (to, limit) = (([10, 1, 0, 254], 80).into(), Duration::from_secs(20));
        web.namespaces().run(|| TcpStream::connect_timeout(&to, limit).is_ok())
    };
    let before = host.dump_store();
    for (keys, args, why) in [
        (json!({}), "NETPIPE_SERVICE=a.b", "a service name"),
        (json!({ "bridge": "br0" }), "NETPIPE_SERVICE=api", "no tenant"),
        (json!({}), "NETPIPE_SERVICE=api;NETPIPE_PUBLISH=80", "netpipe.publish"),
    ] {
        call("ADD", &keys, args).status(1).stdout_has(why);
        call("DEL", &keys, args).status(0);
    }
    assert_eq!(host.dump_store(), before);
    let label = json!({ "cni": { "labels": [{ "key": "netpipe.service", "value": "api" }] } });
    let of_pod = json!({ "io.kubernetes.cri.pod-annotations": { "netpipe.service": "api" } });
    for (keys, args) in [
        (json!({ "args": label }), "NETPIPE_SERVICE=other"),
        (json!({ "runtimeConfig": of_pod }), ""),
        (json!({}), "NETPIPE_SERVICE=api;NETPIPE_PUBLISH=8080:80"),
    ] {
        call("ADD", &keys, args).status(0);
        assert!(is_served(), "{keys} {args}");
        let listed = host.netpipe("list --json").out;
        assert_eq!(listed.contains("8080:80"), args.contains("8080"));
        call("DEL", &keys, args).status(0);
        assert!(!is_served(), "{keys} {args}");
    }
}
