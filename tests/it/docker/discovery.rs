//! netpipe finds the engine in the same way as the engine's own tools.

use std::fs;

use super::engine::Engine;
use crate::support::{Host, TestCommand};

/// Attaches a container, with only the environment to locate the engine.
fn finds_it(change: impl for<'a> FnOnce(&Host, &str, TestCommand<'a>) -> TestCommand<'a>) {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let call = host.command(format!("attach {} br0 10.0.0.5/24", web.name));
    change(&host, &engine.url, call).run().status(0);
}

#[test]
fn engine_is_found_through_docker_host() {
    finds_it(|_, url, call| call.env("DOCKER_HOST", url));
}

#[test]
fn netpipe_engine_overrides_docker_host() {
    finds_it(|_, url, call| call.env("DOCKER_HOST", "unix:///no/such").env("NETPIPE_ENGINE", url));
}

#[test]
fn engine_is_found_at_the_default_socket() {
    finds_it(|host, url, call| {
        let socket = url.strip_prefix("unix://").unwrap().to_owned();
        host.sh(&format!("ln -s {socket} /run/docker.sock"));
        host.sh("test -S /var/run/docker.sock");
        call
    });
}

#[test]
fn podmans_socket_is_used_without_docker() {
    let (engine, host) = (Engine::podman(), Host::new());
    let web = engine.run("--network none");
    let socket = engine.url.strip_prefix("unix://").unwrap();
    host.sh(&format!("mkdir /run/podman && ln -s {socket} /run/podman/podman.sock"));
    host.netpipe(format!("attach {} br0 10.0.0.5/24", web.name)).status(0);

    // Docker leaves its socket behind when it is killed or uninstalled.
    host.sh("python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind(\"/run/docker.sock\")'");
    host.netpipe(format!("attach {} br1 10.1.0.5/24", web.name)).status(0);
}

#[test]
fn error_names_the_other_engine_that_has_the_container() {
    let (docker, podman, host) = (Engine::docker(), Engine::podman(), Host::new());
    let web = podman.run("--network none");
    let socket = podman.url.strip_prefix("unix://").unwrap();
    host.sh(&format!("mkdir /run/podman && ln -s {socket} /run/podman/podman.sock"));
    let line = format!("attach {} br0 10.0.0.5/24", web.name);
    let call = host.command(line).env("NETPIPE_ENGINE", &docker.url);
    call.run()
        .status(4)
        .stderr_has("no such container")
        .stderr_has(&format!("pass --engine {}", podman.url));
}

/// Makes a docker context `lab` in a configuration directory.
fn context(directory: &std::path::Path, url: &str) {
    let meta = directory.join("contexts/meta/0123");
    fs::create_dir_all(&meta).unwrap();
    let text =
        format!(r#"{{"Name":"lab","Metadata":{{}},"Endpoints":{{"docker":{{"Host":"{url}"}}}}}}"#);
    fs::write(meta.join("meta.json"), text).unwrap();
}

#[test]
fn engine_is_found_through_the_current_docker_context() {
    finds_it(|host, url, call| {
        let config = host.directory().join(".docker");
        context(&config, url);
        fs::write(config.join("config.json"), r#"{"currentContext":"lab"}"#).unwrap();
        call
    });
}

#[test]
fn empty_docker_config_variable_means_the_default_directory() {
    finds_it(|host, url, call| {
        let config = host.directory().join(".docker");
        context(&config, url);
        fs::write(config.join("config.json"), r#"{"currentContext":"lab"}"#).unwrap();
        call.env("DOCKER_CONFIG", "")
    });
}

#[test]
fn engine_is_found_through_docker_context_and_docker_config() {
    finds_it(|host, url, call| {
        let config = host.directory().join("elsewhere");
        context(&config, url);
        call.env("DOCKER_CONFIG", config).env("DOCKER_CONTEXT", "lab")
    });
}
