//! The provider under the real Compose: what `up` creates, and what `down` leaves.

use super::project::{
    COMPOSE_2_ENV_VAR, COMPOSE_5_ENV_VAR, Project, import_image, test_image_name,
};
use crate::docker::engine::Engine;

/// A project whose provider has these options, and a service that depends on it.
fn text(options: &str) -> String {
    format!(
        "
services:
  my-net:
    provider:
      type: netpipe
      options: {{ {options} }}
  web:
    image: local/busybox
    network_mode: none
    init: true
    depends_on: [my-net]
"
    )
}

#[test]
fn dependent_services_get_variables_and_a_second_up_changes_nothing() {
    let engine = Engine::docker();
    let host = engine.host();
    let options = "bridge: br-prov, network: prov, subnet: [10.52.0.0/24, 'fd52::/64'], \
                   gateway: 10.52.0.1, address: [vip=auto, 10.52.0.7], stp: false, nonsense: 1";
    let project = Project::new(&engine, &host, &text(options));
    project.compose_ok("up -d");
    let environment = |project: &Project<'_>| {
        // No shell is used, because it would drop variables with a dash in their name.
        let out = project.compose_ok("exec -T web env").out;
        let own = out.lines().filter(|line| line.starts_with("MY-NET_"));
        let mut own: Vec<String> = own.map(Into::into).collect();
        own.sort();
        own
    };
    let first = environment(&project);
    assert_eq!(
        first,
        [
            "MY-NET_ADDRESS_1=10.52.0.2",
            "MY-NET_ADDRESS_2=10.52.0.7",
            "MY-NET_ADDRESS_VIP=10.52.0.2",
            "MY-NET_BRIDGE=br-prov",
            "MY-NET_GATEWAY=10.52.0.1",
            "MY-NET_LINK=net:prov",
            "MY-NET_NETWORK=prov",
            "MY-NET_SUBNET=10.52.0.0/24,fd52::/64",
        ]
    );
    let store = host.dump_store();
    let containers = project.container_ids();
    project.compose_ok("up -d");
    assert_eq!((host.dump_store(), project.container_ids()), (store, containers));
    assert_eq!(environment(&project), first);

    // An edit needs no `down`.
    project.write_yaml(&text("bridge: br-prov, network: prov, subnet: 10.53.0.0/24"));
    project.compose_ok("up -d -t 1");
    host.netpipe("network show prov").stdout_has("10.53.0.0/24").stdout_lacks("10.52.");
    project.compose_ok("down -t 1");
    project.assert_gone();
    project.assert_no_link("br-prov");
}

#[test]
fn invalid_provider_options_fail_up_with_the_reason() {
    let engine = Engine::docker();
    let host = engine.host();
    for (options, says) in [
        ("bridge: docker0, bridge-address: 10.54.0.1/24", "already existed"),
        ("bridge: br-prov2, subnet: 10.54.0.0/33", "invalid value '10.54.0.0/33'"),
        ("bridge: br-prov2, vlan: 4095", "VLAN"),
        (
            "bridge: br-prov2, network: p2, subnet: 10.54.0.0/24, address: [a=10.54.0.1, b=10.54.0.1]",
            "is given twice",
        ),
        ("bridge: br-prov2, bridge-port: nothere", "no such link on this host: nothere"),
        ("bridge: '../../x'", "../../x"),
        ("unknown: 1", "has no options"),
    ] {
        let project = Project::new(&engine, &host, &text(options));
        let run = project.compose("up -d");
        assert_ne!(run.code(), Some(0), "{options}");
        run.stderr_has(says);
        assert_eq!(host.dump_store(), [], "{options}");
        project.assert_no_link("br-prov2");
    }
}

#[test]
fn shared_objects_are_removed_with_the_last_project() {
    let engine = Engine::docker();
    let host = engine.host();
    let options = "bridge: br-both, network: both, subnet: 10.55.0.0/24, address: auto";
    let one = Project::new(&engine, &host, &text(options));
    let two =
        Project::new(&engine, &host, &text(&format!("{options}, bridge-address: 10.55.0.254/24")));
    one.compose_ok("up -d");
    two.compose_ok("up -d");
    let addresses = || host.sh("ip -o -4 address show dev br-both");
    assert!(addresses().contains("10.55.0.254/24"));
    one.compose_ok("down -t 1");
    assert!(addresses().contains("10.55.0.254/24"));
    two.netpipe("compose list")
        .status(0)
        .stdout_has(&format!("{}  my-net", two.name))
        .stdout_has("bridge,network")
        .stdout_lacks(&one.name);
    // Now the other way round, with the second project owning the address.
    one.compose_ok("up -d");
    two.compose_ok("down -t 1");
    assert_eq!(addresses(), "");
    one.compose_ok("down -t 1");
    one.assert_gone();
    one.assert_no_link("br-both");
}

#[test]
fn objects_in_use_are_removed_after_their_last_user() {
    let engine = Engine::docker();
    let host = engine.host();
    let project =
        Project::new(&engine, &host, &text("bridge: br-used, network: used, subnet: 10.56.0.0/24"));
    for ends in ["detach", "gc", "up"] {
        project.compose_ok("up -d");
        let other = engine.run("--network none");
        let attach = format!("attach {} net:used auto", other.name);
        project.netpipe(&attach).status(0);
        project.compose_ok("down -t 1").stderr_has("goes later");
        host.sh("ip link show br-used");
        project.netpipe("compose list").status(0).stdout_has("leaving");
        match ends {
            "detach" => drop(project.netpipe(format!("detach {}", other.name)).status(0)),
            "gc" => {
                drop(other);
                project.netpipe("gc").status(0).stdout_has("removed, it is down");
            }
            _ => {
                project.compose_ok("up -d");
                project.netpipe(format!("detach {}", other.name)).status(0);
                project.compose_ok("down -t 1");
            }
        }
        project.assert_gone();
        project.assert_no_link("br-used");
    }
}

#[test]
fn a_dry_run_of_compose_changes_nothing() {
    let engine = Engine::docker();
    let host = engine.host();
    let options = "bridge: br-dry, network: dry, subnet: 10.57.0.0/24, address: auto";
    for version in [COMPOSE_2_ENV_VAR, COMPOSE_5_ENV_VAR] {
        let project = Project::new(&engine, &host, &text(options)).with_compose_version(version);
        project.compose_ok("--dry-run up -d").stderr_has("would run netpipe bridge add br-dry");
        assert_eq!(host.dump_store(), []);
        project.assert_no_link("br-dry");

        // This flag belongs to the container's command. Compose 2.40 fails after it has called the provider.
        project.compose("run --rm -T web true --dry-run").stderr_has("made bridge br-dry");
        host.sh("ip link show br-dry");

        let store = host.dump_store();
        project.compose_ok("down --dry-run").stderr_has("would run netpipe bridge del br-dry");
        assert_eq!(host.dump_store(), store);
        host.sh("ip link show br-dry");

        project.compose_ok("down -t 0");
        project.assert_no_link("br-dry");
    }
}

/// A stack manager runs Compose, and so the provider, in its own container.
#[test]
fn provider_refuses_to_run_in_a_container() {
    let engine = Engine::docker();
    import_image(&engine, &engine.host());
    let socket = engine.url.strip_prefix("unix://").unwrap();
    for options in ["--network host", "--network none --cap-add NET_ADMIN"] {
        let call = |verb: &str| {
            engine.run_cli(&format!(
                "run --rm {options} -v {socket}:/var/run/docker.sock {} netpipe compose --project-name=shop {verb} net",
                test_image_name()
            ))
        };
        call("up --bridge=br-away")
            .status(1)
            .stdout_has("the provider is not on the host")
            .stdout_has("hooks");
        call("down").status(0).stdout_has("nothing was removed");
    }
}
