//! Simulated Docker driver calls for VLANs and GRE, which the test engines' kernels lack.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::wan::Wan;
use crate::support::{Container, Host, needs};

/// Starts an agent as Docker's plugin, and returns it with its socket.
pub fn start_plugin_agent(host: &Host) -> (LoggingProcess, PathBuf) {
    start_plugin_agent_with_engine(host, None)
}

pub fn start_plugin_agent_with_engine(
    host: &Host,
    engine: Option<&str>,
) -> (LoggingProcess, PathBuf) {
    let socket = host.directory().join("netpipe.sock");
    let call = host.command(["agent", "--docker-plugin", socket.to_str().unwrap()]);
    let agent = LoggingProcess::start(call.envs(engine.map(|url| ("NETPIPE_ENGINE", url))));
    let end = Instant::now() + Duration::from_secs(30);
    while UnixStream::connect(&socket).is_err() {
        assert!(Instant::now() < end, "the agent does not listen");
        std::thread::sleep(Duration::from_millis(20));
    }
    (agent, socket)
}

#[track_caller]
pub fn call_network_driver(socket: &Path, method: &str, request: &Value) -> Value {
    let body = try_network_driver(socket, method, request);
    assert_eq!(body["Err"], Value::Null, "{method}");
    body
}

#[track_caller]
pub fn try_network_driver(socket: &Path, method: &str, request: &Value) -> Value {
    call_plugin(socket, &format!("NetworkDriver.{method}"), request)
}

#[track_caller]
pub fn call_plugin(socket: &Path, method: &str, request: &Value) -> Value {
    let mut stream = UnixStream::connect(socket).unwrap();
    let body = request.to_string();
    let length = body.len();
    write!(stream, "POST /{method} HTTP/1.0\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap()
}

/// Connects a container as Docker does, which moves the link and gives it the address.
pub fn connect_like_docker(
    host: &Host,
    socket: &Path,
    network: &str,
    (web, ip): (&Container, &str),
) -> Value {
    let endpoint = format!("{:0<64}", ip.replace('.', "") + &network[..2]);
    let about = json!({
        "NetworkID": network, "EndpointID": endpoint, "SandboxKey": web.netns_path(),
        "Interface": { "Address": format!("{ip}/24") },
    });
    call_network_driver(socket, "CreateEndpoint", &about);
    let name = &call_network_driver(socket, "Join", &about)["InterfaceName"]["SrcName"];
    let name = name.as_str().unwrap();
    host.sh(&format!("ip link set {name} netns {}", web.netns_path()));
    web.sh(&format!(
        "ip link set {name} name eth0 && ip address add {ip}/24 dev eth0 && ip link set eth0 up"
    ));
    about
}

#[test]
fn two_vlan_networks_on_one_bridge_are_isolated() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    let all = ["red1", "red2", "blue1", "blue3"].map(|name| host.add_container(name));
    let before = host.snapshot();
    let (agent, socket) = start_plugin_agent(&host);
    let networks = [10, 20].map(|vlan| {
        let id = format!("{vlan:0<64}");
        let options = json!({ "bridge": "br7", "vlan": vlan.to_string() });
        let options = json!({ "com.docker.network.generic": options });
        let new = json!({ "NetworkID": id, "Options": options });
        call_network_driver(&socket, "CreateNetwork", &new);
        id
    });
    let ends = ["10.7.0.1", "10.7.0.2", "10.7.0.1", "10.7.0.3"];
    let ends = all.iter().zip(ends).enumerate();
    let ends = ends.map(|(nth, end)| connect_like_docker(&host, &socket, &networks[nth / 2], end));
    let ends: Vec<Value> = ends.collect();
    let [red, _, blue, _] = &all;
    assert!(red.eventually_reaches("10.7.0.2") && blue.eventually_reaches("10.7.0.3"));
    assert!(!red.reaches("10.7.0.3") && !blue.reaches("10.7.0.2"));
    for end in &ends {
        call_network_driver(&socket, "DeleteEndpoint", end);
    }
    for id in networks {
        call_network_driver(&socket, "DeleteNetwork", &json!({ "NetworkID": id }));
    }
    drop(agent);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_network_spans_two_hosts_by_gre() {
    if !needs("gretap") {
        return;
    }
    let (wan, id) = (Wan::new(2, 1500), format!("{:0<64}", 47));
    let sites = [0, 1].map(|nth| {
        let host = &wan.hosts[nth].host;
        let (agent, socket) = start_plugin_agent(host);
        let options = json!({ "key": "47", "remote": wan.hosts[1 - nth].underlay_ip(false) });
        let options = json!({ "com.docker.network.generic": options });
        call_network_driver(
            &socket,
            "CreateNetwork",
            &json!({ "NetworkID": id, "Options": options }),
        );
        let web = host.add_container("web");
        let end = connect_like_docker(host, &socket, &id, (&web, &format!("10.47.0.{}", nth + 1)));
        (web, host, socket, end, agent)
    });
    assert!(sites[0].0.eventually_reaches("10.47.0.2"));
    for (_, host, socket, end, _) in &sites {
        call_network_driver(socket, "DeleteEndpoint", end);
        call_network_driver(socket, "DeleteNetwork", &json!({ "NetworkID": id }));
        assert_eq!(host.dump_store(), []);
        host.try_sh("ip link").stdout_lacks("gr47").stdout_lacks("br47");
    }
}

#[test]
fn plugin_socket_supports_systemd_socket_activation() {
    let host = Host::new();
    let socket = host.directory().join("netpipe.sock");
    // As sd_listen_fds(3) describes it.
    let activate = "import os, socket, sys
s = socket.socket(socket.AF_UNIX); s.bind(sys.argv[1]); s.listen()
os.dup2(s.fileno(), 3); os.set_inheritable(3, True)
os.environ.update(LISTEN_FDS='1', LISTEN_PID=str(os.getpid()))
print('listens', flush=True); os.execv(sys.argv[2], ['netpipe', 'agent'])";
    let program = checkout::netpipe_binary();
    let words = ["-c", activate, socket.to_str().unwrap(), program];
    let agent = LoggingProcess::start(host.command_as("/usr/bin/python3", words));
    agent.wait_for_line("listens");
    let told = call_network_driver(&socket, "GetCapabilities", &json!({}));
    assert_eq!(told["Scope"], "local");
}

#[test]
fn containers_of_an_earlier_releases_network_keep_their_unknown_options() {
    let (host, id) = (Host::new(), "a".repeat(64));
    let (_agent, socket) = start_plugin_agent(&host);
    call_network_driver(&socket, "CreateNetwork", &json!({ "NetworkID": id }));
    let mut all = host.dump_store().into_iter();
    let (key, value) = all.find(|(key, _)| key.ends_with(&id)).unwrap();
    let mut record: Value = serde_json::from_str(&value).unwrap();
    record.as_object_mut().unwrap().remove("strict").unwrap();
    host.netpipe(["kv", "put", &key, &record.to_string()]).status(0);
    let about = json!({ "NetworkID": id, "EndpointID": id, "Options": { "foo": "bar" } });
    call_network_driver(&socket, "CreateEndpoint", &about);
    host.netpipe("list").stdout_has("docker-aaaa");
}

#[test]
fn a_link_without_a_container_gets_no_advice_to_start_one() {
    let (host, id) = (Host::new(), "a".repeat(64));
    let (_agent, socket) = start_plugin_agent(&host);
    let about = json!({ "NetworkID": id, "EndpointID": id });
    call_network_driver(&socket, "CreateNetwork", &about);
    call_network_driver(&socket, "CreateEndpoint", &about);
    let began = Instant::now();
    let run = host.netpipe("check docker-aaaaaaaaaaaa").status(1);
    assert!(began.elapsed() >= Duration::from_secs(3), "Docker gets no time");
    assert!(!run.err.contains("docker start"), "{}", run.err);
    run.stdout_has("Docker has not reported").stderr_has("restart netpipe-agent");
}
