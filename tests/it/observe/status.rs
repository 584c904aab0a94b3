//! `netpipe status` on a host alone, and the names that its reports share with other commands.

use serde_json::json;

use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{Host, needs};

#[test]
fn a_misspelt_client_is_a_problem_in_every_view_and_an_absent_one_a_warning() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.netpipe("network add shop").status(0);
    let _containers = ["worker", "db"].map(|name| host.add_container(name));
    host.netpipe("attach netns:worker net:shop").status(0);
    host.netpipe("status").status(1).stdout_has("no agent is running");
    let _agent = Agent::start_with(&host, &[]);
    let attach = |list| host.netpipe(["attach", "netns:db", "net:shop", "--in", list]);

    attach("5432 from nightly-job").status(0);
    let status = until("status fails", || {
        host.netpipe("status --json").into_result().map(|()| host.netpipe("status --json").json())
    });
    assert!(status["warnings"].to_string().contains("nightly-job"), "{status}");
    assert_eq!(status["networks"], json!([{ "name": "shop", "tenant": "shop", "containers": 2 }]));

    attach("5433 from worker").status(0);
    let denied = "the list `in` of `db` has just denied";
    host.netpipe("trace netns:worker netns:db:5432").status(1);
    host.netpipe("status").stdout_lacks(denied);
    host.try_sh("ip netns exec worker busybox nc -w 1 $(ip -n db -j -4 address show eth1 | jq -r '.[0].addr_info[0].local') 5431");
    host.netpipe("status").status(0).stdout_has(denied).stdout_has("add `5431 from worker`");

    attach("5432 from wroker").status(0);
    let words = "did you mean `worker`";
    host.netpipe("status").status(1).stdout_has(words);
    host.netpipe("doctor").stdout_has(words);
    host.netpipe("check").status(0).stderr_has(words);
}

#[test]
fn an_alias_names_its_containers_in_other_commands() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.netpipe("network add shop").status(0);
    let _containers = ["one", "two", "db"].map(|name| host.add_container(name));
    for (name, alias) in [("one", "worker"), ("two", "worker"), ("db", "sql")] {
        host.netpipe(format!("attach netns:{name} net:shop --alias {alias}")).status(0);
    }
    for command in ["show", "list"] {
        let run = host.netpipe(format!("{command} worker")).status(0);
        run.stdout_has("netns:one").stdout_has("netns:two").stdout_lacks("netns:db");
    }
    host.netpipe("trace worker sql").status(0).stdout_has("reaches: netns:one to netns:db");
    host.netpipe("check sql").status(0).stdout_has("netns:db eth1: ok");
    host.netpipe("exec sql -- ip -o link").status(0).stdout_has("eth1");
    host.netpipe("exec worker -- true").stderr_has("several containers: netns:one, netns:two");
    // A second `detach worker` must not take the next replica.
    host.netpipe("detach worker");
    host.netpipe("list worker").stdout_has("netns:one").stdout_has("netns:two");
}
