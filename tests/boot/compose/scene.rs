//! Three machines with Compose and the image of `scripts/apps`, behind the router of `router.sh`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use super::judge::{DifferencesTable, Placement};
use crate::checkout::{self, require_env_var};
use crate::command_output::RunOutput;
use crate::machine::Machine;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/boot/compose");
/// Each group of probes with a wrong answer waits two minutes for the right one.
const LONGEST_OBSERVATION: Duration = Duration::from_secs(900);

pub struct ComposeFixture {
    /// Host N is at 198.18.N.10 and 2001:db8:N::10. The first has Compose 2, and the others Compose 5.
    pub hosts: [Machine; 3],
    /// Ends when its standard input does.
    router: Child,
}

impl ComposeFixture {
    pub fn start() -> Self {
        let mut router = Command::new("unshare")
            .args(["--net", "--mount", "--pid", "--fork", "--kill-child"])
            .arg(format!("{DIRECTORY}/router.sh"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let said = BufReader::new(router.stdout.take().unwrap()).lines().next();
        assert_eq!(said.unwrap().unwrap(), "ready");
        let pid = router.id();
        let hosts = thread::scope(|scope| {
            let all = [1, 2, 3].map(|number| scope.spawn(move || host(number, pid)));
            all.map(|thread| thread.join().unwrap())
        });
        Self { hosts, router }
    }

    /// Runs the project on these hosts, and returns the lines of its probes.
    pub fn run_probes(
        &self,
        placement: Placement,
        table: &DifferencesTable<'_>,
        hosts: &[&Machine],
    ) -> String {
        // Both ways to get a tenant are tried. The walkthrough has the first on three hosts.
        let driver = match placement {
            Placement::Bridge => "bridge",
            Placement::Tenant => "tenant",
            Placement::Fabric => "own",
        };
        let child = Command::new("nsenter")
            .args(["--net", "--target", &self.router.id().to_string()])
            .args([&format!("{DIRECTORY}/observe.sh"), driver])
            .args(hosts.iter().map(|host| host.name()))
            .env("ROWS", format!("|{}|", table.topics(placement).join("|")))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let line = format!("observe.sh: {placement:?}");
        RunOutput::wait(child, &line, LONGEST_OBSERVATION).status(0).out
    }
}

impl Drop for ComposeFixture {
    fn drop(&mut self) {
        // `wait` closes the process's standard input first.
        let _ = self.router.wait();
    }
}

fn host(number: usize, router: u32) -> Machine {
    let member = format!("{}-member", checkout::netpipe_binary());
    let traefik = require_env_var("NETPIPE_TEST_TRAEFIK");
    let machine = Machine::start_with_programs(&[checkout::netpipe_binary(), &member, &traefik]);
    machine
        .run_on_router(&format!(
            "ip link add uplink master lan up type veth peer h{number} netns {router}
            nsenter -t {router} -n sh -ec 'ip address add 198.18.{number}.1/24 dev h{number}
              ip address add 2001:db8:{number}::1/64 dev h{number} nodad; ip link set h{number} up'"
        ))
        .status(0);
    machine.sh(&format!(
        "ip link set eth0 up
        ip address add 198.18.{number}.10/24 dev eth0
        ip address add 2001:db8:{number}::10/64 dev eth0 nodad
        ip route add default via 198.18.{number}.1
        ip route add default via 2001:db8:{number}::1
        echo nameserver 203.0.113.1 >/etc/resolv.conf
        mkdir -p /srv/host; echo host >/srv/host/index.html
        systemd-run -q busybox httpd -f -p 9000 -h /srv/host"
    ));
    install(&machine, number);
    machine
}

/// Installs Compose, the project, and the image, also under the names that the page uses.
fn install(machine: &Machine, number: usize) {
    let compose = match number {
        1 => require_env_var("NETPIPE_TEST_COMPOSE"),
        _ => require_env_var("NETPIPE_TEST_COMPOSE5"),
    };
    machine.copy_in(compose, "/usr/local/lib/docker/cli-plugins/docker-compose");
    machine.copy_in(require_env_var("NETPIPE_TEST_APPS"), "/apps.tar");
    for file in fs::read_dir(format!("{DIRECTORY}/project")).unwrap() {
        let file = file.unwrap();
        let name = file.file_name();
        machine.copy_in(file.path(), &format!("/project/{}", name.display()));
    }
    machine.sh(r#"docker import /apps.tar apps; rm /apps.tar
        docker create --name base apps true
        docker commit -c 'CMD ["nginx", "-g", "daemon off;"]' base nginx
        docker commit -c 'CMD ["serve-postgres"]' base postgres
        docker rm base"#);
}
