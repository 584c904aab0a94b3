//! The addresses of bridges, as other hosts of a store see them.

use super::Scene;
use crate::support::server::Netpipe;

#[test]
fn a_bridge_and_a_container_of_two_hosts_never_get_one_address() {
    let scene = Scene::new(Netpipe, 2);
    scene.site(2).host.add_container("web");
    let add =
        |host, last: u8| scene.netpipe(host, format!("bridge add br0 --address 10.1.0.{last}/24"));
    scene.netpipe(1, "bridge add br0 --address 10.1.0.1/24,10.1.0.2/24").status(0);
    scene
        .netpipe(2, "attach netns:web br0 10.1.0.2/24")
        .status(3)
        .stderr_has("belongs to bridge `br0` of host `h1`");
    scene
        .netpipe(2, "attach netns:web br0 auto --subnet 10.1.0.0/24")
        .stdout_has("with 10.1.0.3/24");
    add(1, 3).status(3).stderr_has("`netns:web` has the address 10.1.0.3 on host `h2`");

    // Two bridges may have one address until a tunnel connects them.
    add(2, 1).status(0);
    scene.netpipe(1, "check").status(0);
    for (near, far) in [(1, 2), (2, 1)] {
        let ends = scene.site(near).tunnel_endpoint_args(scene.site(far), false);
        let line = format!("tunnel add vxlan vx0 {ends} --vni 7 --bridge br0");
        scene.netpipe(near, line).status(0);
    }
    scene.netpipe(1, "check").status(1).stdout_has(
        "10.1.0.1 is a duplicate on `br0`: bridge `br0` of host `h1` has it, and bridge `br0` of host `h2`",
    );
    add(2, 2).status(3).stderr_has("of host `h1`");

    scene.netpipe(2, "host del h1").status(0);
    add(2, 2).status(0);
    // Without an agent, the tunnel's peer goes only with a repair.
    scene.netpipe(2, "check --repair").status(0);
    scene.netpipe(2, "check").status(0);
}

#[test]
fn the_first_upgraded_host_adds_the_entries_of_the_others() {
    let scene = Scene::new(Netpipe, 2);
    scene.netpipe(1, "bridge add br0 --address 10.1.0.1/24").status(0);
    scene.etcdctl("del --prefix /netpipe/v1/addresses/");
    scene.site(2).host.add_container("web");
    scene
        .netpipe(2, "attach netns:web br0 10.1.0.1/24")
        .status(3)
        .stderr_has("belongs to bridge `br0` of host `h1`");
}
