//! A bridge, and a network namespace for each member.

use std::fs::File;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::{Arc, Mutex};

use netpipe_sys::netns::{self, Netns};

use super::tap;
use super::wire::{CLIENT_HOST_OCTET, FaultyLink, NetworkFaults};

/// The network of a run, in the network namespace that created it.
#[derive(Debug)]
pub struct Network {
    pub places: Vec<Netns>,
    /// The current faults.
    pub faults: Arc<Mutex<NetworkFaults>>,
    // The links' interfaces exist as long as these values do.
    _wires: Vec<FaultyLink>,
}

pub fn member_address(member: usize) -> String {
    format!("10.77.0.{}", member + 1)
}

fn ip(place: Option<&Netns>, words: &str) {
    let run = || {
        let output = Command::new("ip").args(words.split(' ')).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "ip {words}: {said}");
    };
    match place {
        Some(place) => place.run_inside(run).unwrap(),
        None => run(),
    }
}

impl Network {
    /// The clients are in the caller's namespace, on the bridge.
    pub fn new(members: usize, seed: u64) -> Self {
        let faults = Arc::new(Mutex::new(NetworkFaults::default()));
        ip(None, "link set lo up");
        ip(None, "link add br0 type bridge");
        ip(None, &format!("address add 10.77.0.{CLIENT_HOST_OCTET}/24 dev br0"));
        ip(None, "link set br0 up");
        let mut network =
            Self { places: Vec::new(), faults: Arc::clone(&faults), _wires: Vec::new() };
        for member in 0..members {
            let fd = netns::create_unnamed().unwrap();
            let place = Netns::from_fd(fd.as_fd().try_clone_to_owned().unwrap(), "member").unwrap();
            let inner: File = place.run_inside(|| tap::create("eth0")).unwrap().unwrap();
            let port = format!("port{member}");
            let outer = tap::create(&port).unwrap();
            ip(None, &format!("link set {port} master br0 up"));
            ip(Some(&place), "link set lo up");
            let own = member_address(member);
            ip(Some(&place), &format!("address add {own}/24 dev eth0"));
            ip(Some(&place), "link set eth0 up");
            let seed = seed.wrapping_add(100 * member as u64);
            let wire = FaultyLink::connect([inner, outer], member + 1, &faults, seed);
            network._wires.push(wire);
            network.places.push(place);
        }
        network
    }

    pub fn update_faults(&self, change: impl FnOnce(&mut NetworkFaults)) {
        change(&mut self.faults.lock().unwrap());
    }

    pub fn clear_faults(&self) {
        self.update_faults(|faults| *faults = NetworkFaults::default());
    }
}
