//! `--port-security`, with real frames between namespaces.

mod frames;
mod trace;
mod upkeep;
mod ways;

use crate::support::{Container, Host, needs};

const SECURED: &str = "attach netns:web br0 10.0.0.5/24 fd00::5/64 --port-security";

/// A host without br_netfilter, which may hold single fragments back for reassembly.
fn host() -> Host {
    let host = Host::new();
    host.sh(
        "sysctl -qew net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0",
    );
    host
}

/// A host with the container `web`, and an unsecured neighbour at 10.0.0.9 and fd00::9 on `br0`.
fn scene() -> Option<(Host, Container, Container)> {
    needs("nftables_netdev").then(|| {
        let host = host();
        let (web, peer) = (host.add_container("web"), host.add_container("peer"));
        host.netpipe("attach netns:peer br0 10.0.0.9/24 fd00::9/64").status(0);
        (host, web, peer)
    })
}

fn tables(host: &Host) -> usize {
    host.sh("nft list tables").matches("netpipe-port-").count()
}
