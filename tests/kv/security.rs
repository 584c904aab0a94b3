//! Users, roles, TLS and certificates of netpipe's server, compared with a real etcd.

mod auth;
mod certs;
mod self_signed;
mod signed;
mod tls;
mod waiting;

use std::process::Output;

use crate::server::{Etcd35, ServerProgram, TestKvServer, free_port};

fn etcdctl(arguments: &[&str]) -> Output {
    let mut command = Etcd35.etcdctl();
    command.args(["--command-timeout=5s", "--dial-timeout=5s"]);
    command.args(arguments).output().unwrap()
}

/// Two members that use TLS with clients and with each other, and their ports for clients.
fn pair_with_tls(program: ServerProgram, flags: &[String]) -> (Vec<TestKvServer>, [u16; 2]) {
    let url = || format!("https://127.0.0.1:{}", free_port());
    let mut members = TestKvServer::new_cluster(program, &[[url(), url()], [url(), url()]]);
    for member in &mut members {
        member.spawn_with(|command| command.args(flags));
    }
    // Members serve only after an election, which proves that the peers have connected.
    for member in &mut members {
        member.await_log_line("ready to serve client requests");
    }
    let ports = [0, 1].map(|nth| members[nth].address().port());
    (members, ports)
}
