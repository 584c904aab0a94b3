//! Three hosts that boot, behind a router, joined by the commands of docs/hosts.md.

use std::process::{Child, Command, Stdio};
use std::thread;

use crate::machine::Machine;
use crate::readme::install_compose_example;
use crate::release::Release;
use crate::{checkout, lists, ssh};

pub const HOSTS_PAGE: &str = include_str!("../../docs/hosts.md");

/// A network namespace that ends on drop, or when the test process exits.
pub struct RouterNetns(Child);

impl RouterNetns {
    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for RouterNetns {
    fn drop(&mut self) {
        // `wait` closes the process's standard input first.
        let _ = self.0.wait();
    }
}

/// Connects a host's LAN to the router. Packets for a host that is not connected vanish.
pub fn connect_to_router(machine: &Machine, number: usize, router: u32) {
    machine
        .run_on_router(&format!(
            "until [ $(cat /proc/{router}/comm) = cat ]; do sleep 0.02; done
            ip link add uplink master lan up type veth peer h{number} netns {router}
            nsenter -t {router} -n sh -ec 'ip address add 198.18.{number}.1/24 dev h{number}
              ip link set h{number} up; sysctl -qw net.ipv4.ip_forward=1
              ip route replace blackhole 198.18.{number}.0/24 metric 1'"
        ))
        .status(0);
}

/// Host N is at 198.18.N.10. The third has Podman too.
fn host(program: Option<&str>, number: usize, router: u32) -> Machine {
    let machine = match program {
        Some(program) => Machine::start_with_programs(&[program, &format!("{program}-member")]),
        None => Machine::start_with_programs(&[]),
    };
    connect_to_router(&machine, number, router);
    let eth0 = format!("address 198.18.{number}.10/24\n gateway 198.18.{number}.1");
    machine
        .write("/etc/network/interfaces", &format!("auto eth0\niface eth0 inet static\n {eth0}\n"));
    let engines = if number == 3 { "docker podman" } else { "docker" };
    machine.sh(&format!("systemctl -q enable --now networking; images {engines}"));
    machine
}

pub const EVERY_KERNELS_TRANSPORT: &str = "--transport vxlan";

/// The two ways in which the page joins hosts.
#[derive(Clone, Copy)]
pub enum JoinMethod {
    /// `fabric add`, which needs [`ssh::set_up_ssh`].
    Ssh,
    /// `fabric init` and `fabric join`, which need netpipe on each host.
    Token,
}

/// The lines that begin with `hN# `, in the first block of `text` that contains `piece`.
pub fn find_block_commands<'t>(text: &'t str, piece: &str) -> Vec<(usize, &'t str)> {
    let mut blocks = text.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(piece)).unwrap();
    block.lines().filter_map(parse_prompt_line).collect()
}

/// Joins the hosts, and runs the rest of the page's first block.
pub fn run_hosts_page(hosts: &[Machine], joining: JoinMethod) {
    let first = find_block_commands(HOSTS_PAGE, "h1# ");
    let [(0, add), rest @ ..] = first.as_slice() else {
        panic!("{first:?}");
    };
    match joining {
        JoinMethod::Ssh => {
            let added = hosts[0]
                .run(&format!("{add} {EVERY_KERNELS_TRANSPORT}"))
                .status(0)
                .stdout_has("created: fabric");
            assert_eq!(added.out.matches("\nadded: ").count(), 2, "{added:?}");
        }
        JoinMethod::Token => join_with_a_token(hosts),
    }
    assert_eq!(rest.len(), 3);
    for &(number, line) in rest {
        if line.starts_with("docker") {
            hosts[number].until("docker network inspect shop");
        }
        // A third host makes the others voters, which takes a moment. A container that did not start keeps its name.
        let remove = "docker ps -qf status=created | xargs -r docker rm";
        hosts[number].until(&format!("{line} || {{ {remove}; false; }}"));
    }
}

fn join_with_a_token(hosts: &[Machine]) {
    let lines = find_block_commands(HOSTS_PAGE, "h2# netpipe fabric join TOKEN");
    let [(0, init), (1, first_join), (0, create_token), (2, second_join)] = lines[..] else {
        panic!("{lines:?}");
    };
    let init = format!("{init} {EVERY_KERNELS_TRANSPORT}");
    for (prints_token, host, join) in
        [(&*init, &hosts[1], first_join), (create_token, &hosts[2], second_join)]
    {
        let said = hosts[0].until(prints_token);
        host.until(&join.replace("TOKEN", said.split_whitespace().last().unwrap()));
    }
}

/// The index of a line's host, and its command.
pub fn parse_prompt_line(line: &str) -> Option<(usize, &str)> {
    let (number, command) = line.strip_prefix('h')?.split_once("# ")?;
    Some((number.parse::<usize>().ok()? - 1, command))
}

fn a_stack_of_compose_spans_two_hosts(hosts: &[Machine]) {
    install_compose_example(&hosts[1], "two-hosts");
    let run = |line: String| {
        let (nth, line) = parse_prompt_line(&line).unwrap();
        hosts[nth].until(&format!("cd /two-hosts; {line} </dev/null"))
    };
    let said: Vec<_> =
        install_compose_example(&hosts[0], "two-hosts").into_iter().map(run).collect();
    assert_eq!(said.last().unwrap().trim(), "row 1 of the table");
}

/// Three hosts that start with this `netpipe`, and their router.
pub fn boot_three_hosts(program: &str) -> (RouterNetns, [Machine; 3]) {
    boot_hosts([Some(program); 3])
}

/// Hosts that start with these programs as `netpipe`, or with none, and their router.
pub fn boot_hosts<const N: usize>(programs: [Option<&str>; N]) -> (RouterNetns, [Machine; N]) {
    let mut unshare = Command::new("unshare");
    let router = RouterNetns(unshare.args(["--net", "cat"]).stdin(Stdio::piped()).spawn().unwrap());
    let pid = router.pid();
    let hosts = thread::scope(|scope| {
        let all = std::array::from_fn(|nth| scope.spawn(move || host(programs[nth], nth + 1, pid)));
        all.map(|thread| thread.join().unwrap())
    });
    (router, hosts)
}

#[test]
fn one_command_adds_hosts_and_containers_move_and_keep_their_lists() {
    let release = Release::current();
    let (router, hosts) = boot_hosts([Some(&release.program_path()), None, None]);
    ssh::set_up_ssh(&hosts);
    run_hosts_page(&hosts, JoinMethod::Ssh);
    let [h1, h2, h3] = &hosts;
    h1.until("netpipe fabric status | grep -c ' voter ' | grep -x 3 && netpipe fabric status");
    h3.until("podman run --rm --cap-add NET_RAW --network shop busybox ping -c 1 -W 2 db");
    a_stack_of_compose_spans_two_hosts(&hosts);
    let serve = |host: &Machine, options: &str, page: &str| {
        host.until(&format!(
            "docker rm -f web; docker run -d --name web --network shop {options} --restart unless-stopped \
               --stop-signal KILL busybox sh -c 'echo {page} >index.html; exec httpd -f'"
        ));
        h2.until(&format!("docker exec db wget -T 2 -qO- web | grep -x {page}"));
        host.sh("docker inspect -f '{{.NetworkSettings.Networks.shop.IPAddress}}' web")
    };
    let address = serve(h1, "", "first");
    h1.sh("docker stop web");
    assert_eq!(serve(h3, "", "by-name"), address);
    h3.sh("docker stop web");
    assert_eq!(serve(h1, &format!("--ip {address} -p 8080:80"), "by-address"), address);
    h1.reboot();
    h2.until("docker exec db wget -T 2 -qO- web | grep -x by-address");
    h3.until("curl -fsS --noproxy '*' -m 2 198.18.1.10:8080");
    for host in &hosts {
        host.until("netpipe fabric status && netpipe check && netpipe doctor");
        host.assert_no_failed_units();
        // A busy machine may cause timeouts, but none of these.
        host.sh("! journalctl -u 'netpipe*' -p warning | grep -E 'settings have changed|handshake failed: Connection reset'");
    }
    // This saves the boots of three more machines.
    lists::assert_access_matrix(&hosts, router.pid());
}

#[test]
#[ignore = "it tries NETPIPE_TEST_SEED on the access lists alone"]
fn explore_lists() {
    let (router, hosts) = boot_three_hosts(checkout::netpipe_binary());
    run_hosts_page(&hosts, JoinMethod::Token);
    hosts[0].until("netpipe fabric status | grep -c ' voter ' | grep -x 3");
    lists::assert_access_matrix(&hosts, router.pid());
}
