//! Every label in the table of docs/reference.md, at every entry point: it works, or netpipe warns that it does not.

use std::time::Duration;

use super::table::PrivateHookFixture;
use super::tenant_names::{start_agent, start_fixture};
use crate::checkout::{self, require_env_var};
use crate::docker::engine::skip_unless_docker_28;
use crate::plugin::engines::{PODMAN_SETUP_SCRIPT, run_engine_script};
use crate::plugin::podman_served::HOST_SETUP_SCRIPT;
use crate::support::{Host, RunOutput, TestCommand};

/// An entry point defines `start LABEL=VALUE…`, `stop` and `warnings` for the container `web`.
const CHECKS: &str = r#"
eventually() { local end=$((SECONDS + 40)); until eval "$1"; do ((SECONDS < end)) || return; sleep 0.1; done; }
shows() { eventually "$netpipe list --json | grep -qF '$1'"; }
inside() { $netpipe exec web -- busybox "$@"; }
$netpipe netns add db
$netpipe attach netns:db net:shop 10.1.0.50/24 --in '80 from app'
$netpipe exec netns:db -- busybox httpd -f -h /etc >/dev/null 2>&1 &
declare -A value=([attach]='br9 10.9.0.5/24' [address]=10.1.0.9/24 [publish]=8080:80 [optional]=true [dns]=false
  [discovery]=true [replicas]=true [service]=orders [in]='81 from db' [out]=192.0.2.7:443)
works() {
  local given=("netpipe.$1=${value[$1]-}")
  case $1 in
  optional) given+=('netpipe.attach=net:missing auto') ;;
  compose) given=(com.docker.compose.{project=shop,service=app,oneoff=True,config-hash=1f}) ;;
  esac
  start "${given[@]}"
  case $1 in
  attach | address) inside ip address | grep "${value[$1]#* }" ;;
  publish | service | in | out) shows "${value[$1]}" ;;
  optional) docker exec web true ;;
  replicas) inside true ;; # tests/guards/names.sh has the second host that shows its effect
  dns) if docker exec web timeout 1 nslookup -type=a db.shop. | grep 10.1.0.50; then false; fi ;;
  discovery) eventually 'inside wget -qO- 127.0.0.11:2375/_ping' ;;
  compose) inside nc -w 20 10.1.0.50 80 -e true; if $netpipe dns | grep -w ^app; then false; fi ;;
  *) false ;;
  esac
  stop
}
# labels COLUMN yes|no: Compose's labels work only together.
labels() {
  awk -F ' *[|] *' -v at="$1" -v is="$2" '/^[|] `(netpipe|com)[.]/ && $(at + 3) == is { print $2 }' "$reference" |
    sed 's/`//g; s/^netpipe.//; s/^com.docker.*/compose/' | uniq
}
all_work() { test -n "$(labels "$1" yes)"; for label in $(labels "$1" yes); do echo "$1: $label" >&2; works "$label"; done; }
others_warn() {
  for label in $(labels "$1" no); do
    echo "$1: $label" >&2
    start "netpipe.$label=${value[$label]}"
    eventually "warnings | grep -E 'label netpipe.$label (has no effect|is not published)'"
    stop
  done
}
"#;

const DOCKER: &str = r#"
trap 'kill $(jobs -p)' EXIT
# `status` would first watch each mistake for some seconds.
warnings() { $netpipe doctor; }
create() { docker run -d --name web "$@" local/busybox; }
stop() { docker rm -f web; $netpipe gc --force; }
eventually 'docker network inspect shop'
start() { create --network shop "${@/#/--label=}"; shows '"web"'; }
all_work 1; others_warn 1
start() { create --network none --device netpipe/net=shop "${@/#/--label=}"; }
all_work 2; others_warn 2
start() { create --network none "${@/#/--label=}"; $netpipe attach web net:shop; }
all_work 5; others_warn 5
"#;

const PLUGINS: &str = r#"
mkdir -p /run/podman
"$podman" --root root --runroot /run/podman-root --tmpdir /run/podman-tmp --storage-driver vfs \
  system service -t 0 unix:///run/podman/podman.sock &
trap 'podman root rm -f -a -t 0; kill $(jobs -p); wait' EXIT
eventually 'grep connected: agent.log'
export NETPIPE_ENGINE=unix:///run/podman/podman.sock
stop() { podman root rm -f -t 0 web; $netpipe gc --force; }
refuses_a_taken_port() { if start netpipe.publish=8099:80; then return 1; fi; stop; }
busybox httpd -f -p 8099 &
# The plugins warn by themselves. `status` skips the labels if a busy Podman is slow to tell its version.
warnings() { cat said; }
start() { podman root run -d --name web --network shop "${@/#/--label=}" local/busybox 2>said || { cat said; false; }; }
all_work 3; others_warn 3; refuses_a_taken_port
start() {
  podman root "--hooks-dir=$PWD/setup/usr/share/containers/oci/hooks.d" run -d --name web --network none \
    --annotation 'netpipe.attach=net:shop auto' "${@/#/--label=}" local/busybox
}
all_work 3; refuses_a_taken_port

cni() {
  jq -n '{cniVersion: "1.0.0", name: "shop", type: "netpipe", network: "shop",
    args: {cni: {labels: ($ARGS.positional | map(capture("(?<key>[^=]*)=(?<value>.*)")))}}}' --args "${@:2}" |
    CNI_COMMAND=$1 CNI_CONTAINERID=web CNI_NETNS=/run/netns/web CNI_IFNAME=eth0 CNI_PATH=/ $netpipe
}
start() { ip netns add web; cni ADD "$@" 2>said; }
stop() { cni DEL; ip netns del web; }
inside() { ip netns exec web busybox "$@"; }
all_work 4; others_warn 4; refuses_a_taken_port
echo [] >list
"#;

/// Runs a script of bash that has `docker` and `$netpipe`.
#[track_caller]
pub(super) fn run_script(site: &PrivateHookFixture, script: &str) {
    let file = site.host.directory().join("script");
    std::fs::write(&file, script).unwrap();
    let call = TestCommand::new(site.host.namespaces(), "bash", ["-eu", file.to_str().unwrap()]);
    let call = call.envs(["DOCKER_HOST", "NETPIPE_ENGINE"].map(|name| (name, &site.engine.url)));
    let call = call.env("NETPIPE_STATE_DIR", site.host.state_dir()).env("NETPIPE_HOST", "h1");
    let call = call.env("HOME", site.host.directory()).env("netpipe", checkout::netpipe_binary());
    RunOutput::wait(call.spawn_piped(), "script", Duration::from_mins(5)).status(0);
}

#[test]
fn every_label_works_or_causes_a_warning() {
    skip_unless_docker_28();
    let checks = format!("reference={}/docs/reference.md{CHECKS}", checkout::REPO_ROOT);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let host = HOST_SETUP_SCRIPT.replace("/run/none.sock", "/run/podman/podman.sock");
            let script = [PODMAN_SETUP_SCRIPT, &host, &checks, PLUGINS].concat();
            run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
        });
        let site = start_fixture();
        let _agent = start_agent(&site);
        site.netpipe("network add shop --tenant acme --subnet 10.1.0.0/24").status(0);
        run_script(&site, &[&checks, DOCKER].concat());
    });
}
