//! The hook called by hand, or with a state that no runtime writes.

use std::os::unix::net::UnixDatagram;

use serde_json::Value;

use crate::checkout;
use crate::support::Host;

#[test]
fn hook_fails_with_a_clear_error_on_an_invalid_state() {
    let host = Host::new();
    let bundle = host.directory().join("bundle");
    std::fs::create_dir(&bundle).unwrap();
    std::fs::write(bundle.join("config.json"), r#"{"mounts":[]}"#).unwrap();
    let id = "a".repeat(64);
    let state = |id: &str, pid: u32, bundle: &str| {
        format!(r#"{{"ociVersion":"1.0.2","id":"{id}","pid":{pid},"bundle":"{bundle}"}}"#)
    };
    let bundle = bundle.to_str().unwrap();
    let pid = std::process::id();
    for (state, why) in [
        (String::new(), "invalid container state"),
        ("{".into(), "invalid container state"),
        ("[]".into(), "invalid container state"),
        (state("web", pid, bundle), "has no process"),
        (state(&id, 0, bundle), "has no process"),
        (state(&id, pid, "/nowhere"), "cannot read `/nowhere/config.json`"),
        (state(&id, pid, bundle), "no engine has a configuration for container"),
    ] {
        let run = host.command("hook").stdin_text(&state).run();
        assert_ne!(run.code(), Some(0), "{why}");
        run.stderr_has(why);
    }
    assert_eq!(host.dump_store(), []);
}

/// The engine shows the hook's output only if the hook fails.
#[test]
fn failure_of_an_optional_link_is_logged_to_syslog() {
    let host = Host::new();
    let id = "a".repeat(64);
    let directory = host.directory().join(&id);
    std::fs::create_dir(&directory).unwrap();
    let directory = directory.display();
    host.sh(&format!(
        "cd {directory} && \
         echo '{{\"ID\":\"{id}\",\"Name\":\"/web\",\"Config\":{{\"Labels\":{{}}}}}}' > config.v2.json && \
         echo '{{\"mounts\":[{{\"source\":\"{directory}/hostname\"}}]}}' > config.json && \
         mkdir dev && cp -a /dev/null /dev/urandom dev && mount --bind dev /dev"
    ));
    let log = host.namespaces().run(|| UnixDatagram::bind("/dev/log")).unwrap();
    let state = format!(
        r#"{{"id":"{id}","pid":{},"bundle":"{directory}","annotations":
            {{"netpipe.optional":"true","netpipe.attach":"macvlan:nowhere9 none"}}}}"#,
        std::process::id()
    );
    host.command("hook").stdin_text(&state).run().status(0).stderr_has("nowhere9");
    log.set_nonblocking(true).unwrap();
    let mut line = [0; 1024];
    let length = log.recv(&mut line).unwrap();
    let line = String::from_utf8_lossy(&line[..length]);
    assert!(line.starts_with("<28>netpipe["), "{line}");
    assert!(line.contains("]: container web: ") && line.contains("nowhere9"), "{line}");
}

/// With `--transient-store`, Podman's lists and bundles are in /run, and its images are not.
#[test]
fn podmans_images_are_found_beside_the_root_file_system() {
    let host = Host::new();
    let (id, top) = ("a".repeat(64), host.directory().display().to_string());
    let bundle = format!("{top}/run/vfs-containers/{id}/userdata");
    host.sh(&format!(
        r#"mkdir -p {bundle} {top}/lib/vfs-images/b && cd {bundle}
        echo '[{{"id":"{id}","names":["web"],"image":"b"}}]' > ../../volatile-containers.json
        echo '{{"root":{{"path":"{top}/lib/vfs/dir/c"}}}}' > config.json
        echo '{{"annotations":{{"netpipe.image":"x"}}}}' > {top}/lib/vfs-images/b/manifest"#
    ));
    let state = format!(
        r#"{{"id":"{id}","pid":4194304,"bundle":"{bundle}","annotations":
            {{"netpipe.image":"x","netpipe.own":"x"}}}}"#
    );
    let run = host.command("hook").stdin_text(&state).run();
    run.status(2).stderr_has("unknown netpipe label `netpipe.own`");
}

/// As Docker's default runtime, netpipe also runs for plugins and build steps.
#[test]
fn container_that_requests_no_link_starts_despite_hook_errors() {
    let host = Host::new();
    let (id, top) = ("a".repeat(64), host.directory().display().to_string());
    let runtime = host.directory().join("netpipe-runc");
    std::os::unix::fs::symlink(checkout::netpipe_binary(), &runtime).unwrap();
    let described = format!("{top}/containers/{id}");
    std::fs::create_dir_all(&described).unwrap();
    let of = |labels: &str| {
        format!(r#"{{"ID":"{id}","Name":"/web","Config":{{"Labels":{{{labels}}}}}}}"#)
    };
    let (asking, plain) = (of(r#""netpipe.attach":"br0 none""#), of(""));
    let no_store = "--state-dir=/dev/null/state";
    for (id, description, option, starts) in [
        ("step-of-a-build", "", "-v", true),
        (&*"b".repeat(64), "", "-v", true),
        (&id, "{", "-v", true),
        (&id, &plain, "--no-such-option", true),
        (&id, &plain, no_store, true),
        (&id, &asking, no_store, false),
    ] {
        let config = host.directory().join("config.json");
        std::fs::write(format!("{described}/config.v2.json"), description).unwrap();
        std::fs::write(&config, format!(r#"{{"root":{{"path":"{top}/vfs/dir/c"}}}}"#)).unwrap();
        let line = format!("--netpipe-hook={option} create --bundle {top} {id}");
        let create = host.command_as(&runtime, line).env("NETPIPE_RUNTIME", "true");
        create.run().status(0);
        let config: Value = serde_json::from_slice(&std::fs::read(config).unwrap()).unwrap();
        let words = |key: &str| {
            let all = config["hooks"]["createRuntime"][0][key].as_array().unwrap();
            all.iter().map(|word| word.as_str().unwrap()).collect::<Vec<_>>()
        };
        let variables = words("env").into_iter().map(|one| &*one.to_owned().leak());
        let variables = variables.map(|one| one.split_once('=').unwrap());
        let state = format!(r#"{{"id":"{id}","pid":4194304,"bundle":"{top}"}}"#);
        let run = host.command(&words("args")[1..]).envs(variables).stdin_text(&state).run();
        assert_eq!(run.code() == Some(0), starts, "{description} {option}: {run:?}");
    }
}
