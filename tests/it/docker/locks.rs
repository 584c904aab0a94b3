//! No command queries the engine about a container while it holds the target's lock. That would
//! deadlock: a starting engine answers only after netpipe's hook has ended, and the hook waits for
//! that lock.

use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex};

use super::engine::Engine;
use super::proxy;
use crate::support::{Host, needs};

fn is_locked(locks: &Path) -> bool {
    let files = fs::read_dir(locks).into_iter().flatten().flatten();
    let of_target =
        files.filter(|file| file.file_name().as_encoded_bytes().starts_with(b"target-"));
    let mut files = of_target.map(|file| File::open(file.path()).unwrap());
    files.any(|file| file.try_lock_shared().is_err())
}

/// Returns the proxy's address, and the requests about containers that were made while a target was
/// locked.
pub fn start_lock_checking_proxy(
    host: &Host,
    engine: &Engine,
) -> (String, Arc<Mutex<Vec<String>>>) {
    let asked: Arc<Mutex<Vec<String>>> = Arc::default();
    let (locks, late) = (host.state_dir().join("locks"), Arc::clone(&asked));
    let url = proxy::start(host, engine, move |text| {
        let question = text.lines().next().unwrap_or_default();
        if question.contains("/containers/") && is_locked(&locks) {
            late.lock().unwrap().push(question.to_owned());
        }
    });
    (url, asked)
}

#[test]
fn no_command_queries_the_engine_while_holding_the_targets_lock() {
    let (engine, host) = (Engine::docker(), Host::new());
    let (web, db) = (engine.run("--network none"), engine.run("--network none"));
    let (url, late) = start_lock_checking_proxy(&host, &engine);
    let (web, db) = (&web.name, &db.name);
    let netpipe = |line: &str| {
        let run = host.command(line).env("NETPIPE_ENGINE", &url).run().status(0);
        assert_eq!(*late.lock().unwrap(), [""; 0], "{line}");
        run
    };
    netpipe(&format!("attach {web} br0 10.0.0.5/24"));
    netpipe(&format!("attach {web} veth:{db} 10.1.0.1/30 --peer-address 10.1.0.2/30"));
    if needs("tbf") {
        netpipe(&format!("shape {web} eth1 --rate 8mbit"));
        netpipe(&format!("shape {db} eth1 --rate 8mbit"));
    }
    if needs("vxlan") {
        host.sh("ip link add up0 type bridge && ip link set up0 up");
        host.sh("ip address add 192.0.2.1/24 dev up0");
        netpipe("tunnel add vxlan vx0 --remote 192.0.2.2 --vni 7 --bridge br0");
    }
    netpipe("gc");
    engine.run_cli(&format!("restart -t 2 {db}")).status(0);
    netpipe("check --repair");
    netpipe("gc");
}
