//! Hosts that share a store on a separate host: a real etcd, or netpipe's own.

mod backup;
mod commands;
mod hosts;
mod local_copy;
mod login;
mod network_changes;
mod own_member;
mod owners;
mod root_only;
mod three_hosts;
mod tunnel_hosts;
mod unreachable;
mod upkeep;

use std::cell::RefCell;

use crate::support::poll::until;
use crate::support::server::{Etcd34, Etcd35, Netpipe, ServerProgram, TestKvServer};
use crate::support::wan::{Wan, WanHost};
use crate::support::{IntoArgs, RunOutput, TestCommand};

/// The oldest and the newest supported etcd, and `netpipe kv serve`.
const RELEASES: &[ServerProgram] = &[Etcd34, Etcd35, Netpipe];

/// Hosts h1, h2… and one more, on which etcd runs.
struct Scene {
    etcd: RefCell<TestKvServer>,
    wan: Wan,
    program: ServerProgram,
}

impl Scene {
    fn new(program: ServerProgram, hosts: usize) -> Self {
        let wan = Wan::new(hosts + 1, 1500);
        let place = &wan.hosts[hosts];
        let url = format!("http://{}:2379", place.underlay_ip(false));
        let mut server = TestKvServer::new(program, &url)
            .in_namespaces(place.host.namespaces())
            .with_options("--logger zap --log-level fatal")
            .with_options(if program == Netpipe { "--insecure" } else { "" });
        server.data = place.host.directory().join("etcd");
        let etcd = RefCell::new(server);
        let scene = Self { etcd, wan, program };
        scene.start();
        scene
    }

    /// Starts or restarts the store, keeping its data.
    fn start(&self) {
        self.etcd.borrow_mut().spawn();
        until("etcd does not respond", || self.try_etcdctl("get any").into_result());
    }

    fn stop(&self) {
        self.etcd.borrow_mut().kill();
    }

    fn site(&self, number: usize) -> &WanHost {
        &self.wan.hosts[number - 1]
    }

    fn url(&self) -> String {
        let place = self.wan.hosts.last().unwrap();
        format!("http://{}:2379", place.underlay_ip(false))
    }

    /// A command line of netpipe on host `number`, whose records are in etcd.
    fn call(&self, number: usize, args: impl IntoArgs) -> TestCommand<'_> {
        let call = self.site(number).host.command(args);
        call.env("NETPIPE_HOST", format!("h{number}")).env("NETPIPE_KV", self.url())
    }

    #[track_caller]
    fn netpipe(&self, number: usize, args: impl IntoArgs) -> RunOutput {
        self.call(number, args).run()
    }

    fn try_etcdctl(&self, line: &str) -> RunOutput {
        let host = &self.site(1).host;
        let words = format!("--endpoints {} {line}", self.url());
        let call = TestCommand::new(host.namespaces(), self.program.tool_path("etcdctl"), words);
        // A login checks a password's hash, for which the default of two seconds is too short on a busy machine.
        let call = call.envs([("ETCDCTL_DIAL_TIMEOUT", "30s"), ("ETCDCTL_COMMAND_TIMEOUT", "30s")]);
        call.env("ETCDCTL_API", "3").run()
    }

    #[track_caller]
    fn etcdctl(&self, line: &str) -> String {
        self.try_etcdctl(line).status(0).out
    }

    /// The keys in etcd, except each host's own.
    fn keys(&self) -> Vec<String> {
        let all = self.etcdctl("get / --prefix --keys-only");
        let all = all.lines().filter(|key| !key.is_empty());
        all.filter(|key| !key.contains("/marks/") && !key.contains("/hosts/"))
            .map(ToOwned::to_owned)
            .collect()
    }
}
