//! `netpipe setup` and its units under systemd.

use crate::machine::Machine;

const UNITS: &str =
    "netpipe-boot.service netpipe-agent.socket netpipe-agent.service netpipe-drain.service";
const AGENT_PID: &str = "systemctl show --value -p MainPID netpipe-agent";

/// A machine after `netpipe setup`, with a container on a network of netpipe's Docker driver.
fn with_a_container() -> Machine {
    let machine = Machine::start();
    machine
        .run("images docker >/dev/null; netpipe setup")
        .status(0)
        .stdout_has(&format!("running: {UNITS}"));
    machine.sh(
        "docker network create -d netpipe --ipam-driver netpipe --subnet 10.2.0.0/24 -o bridge=br2 dn
        docker run -d --restart always --name web --network dn busybox",
    );
    machine
}

#[track_caller]
fn all_run(machine: &Machine, units: &str) {
    machine.sh(&format!(
        "for unit in {units}; do systemctl is-active $unit; systemctl is-enabled $unit; done"
    ));
    machine.assert_no_failed_units();
}

fn doctor(machine: &Machine, check: &str) -> String {
    machine.sh(&format!(
        r#"netpipe doctor --json | jq -r '.[] | select(.check == "{check}") | "\(.status): \(.detail)"'"#
    ))
}

fn only_real_warnings_have_their_priority(machine: &Machine) {
    let log =
        |priority| format!("journalctl --sync; journalctl -q -o cat -t netpipe -p {priority}");
    // On a busy machine, Docker may time out.
    assert_eq!(machine.sh(&log("warning | sed '/not answer/d'")), "");
    machine.sh("docker network create taken; netpipe network add taken");
    machine.until(&log("4..4 | grep '^warning: .*docker network rm taken'"));
    machine.sh("netpipe network del taken; docker network rm taken");

    machine.sh("! systemd-run --collect -q --wait netpipe agent pause nothing");
    machine.until(&log("3..3 | grep -A 1 '^error: .*nothing' | grep '^hint: '"));
    // The command inherits JOURNAL_STREAM, but writes to a file.
    machine.sh("! systemd-run --collect -q --wait sh -c 'netpipe agent pause nothing 2>/run/said'");
    machine.sh("grep '^error: ' /run/said");
}

#[test]
fn setup_leaves_the_units_running_and_doctor_asks_systemd() {
    let machine = with_a_container();
    all_run(&machine, UNITS);
    machine
        .run("systemd-analyze verify --man=no /etc/systemd/system/netpipe-*.{service,socket}")
        .status(0)
        .stderr("");
    let pid = machine.sh(AGENT_PID);
    machine.run("netpipe setup").status(0).stdout_lacks("written");
    assert_eq!(machine.sh(AGENT_PID), pid, "nothing has changed");
    assert_eq!(doctor(&machine, "netpipe-agent.service"), "ok: enabled, active");

    only_real_warnings_have_their_priority(&machine);

    // The agent follows an edit, and keeps Docker's socket.
    machine.sh("echo \"ovs-db = 'unix:/run/none.sock'\" >>/etc/netpipe/netpipe.toml");
    machine.until("journalctl -u netpipe-agent | grep 'settings have changed'");
    machine.sh("docker restart -t 2 web");
    assert_eq!(machine.sh(AGENT_PID), pid);

    // Quadlet's containers start after the agent.
    machine.write("/etc/containers/systemd/q.container", "[Container]\nImage=busybox\n");
    machine.sh("systemctl daemon-reload; systemctl show -p After q | grep netpipe-agent");

    // The devices follow a new state directory.
    machine.sh("cp /etc/netpipe/netpipe.toml /root; echo 'state-dir = \"/srv/np\"' >>/etc/netpipe/netpipe.toml
        netpipe network add two --subnet 10.8.0.0/24");
    machine.until("grep two /etc/cdi/netpipe.json");
    machine.sh("cp /root/netpipe.toml /etc/netpipe");
    machine.until("netpipe agent status");

    // Starting the service also starts its socket.
    machine.sh("systemctl stop netpipe-agent.{socket,service}; systemctl start netpipe-agent");
    all_run(&machine, UNITS);

    machine.sh("systemctl -q disable netpipe-boot; systemctl stop netpipe-agent.{socket,service}");
    assert_eq!(
        doctor(&machine, "netpipe-boot.service"),
        "warn: netpipe-boot.service is disabled, active"
    );
    assert_eq!(
        doctor(&machine, "netpipe-agent.socket"),
        "warn: netpipe-agent.socket is enabled, inactive"
    );
    machine.sh("cp /etc/netpipe/netpipe.toml /root; echo mistake >>/etc/netpipe/netpipe.toml
        ! systemctl restart netpipe-boot; cp /root/netpipe.toml /etc/netpipe");
    assert_eq!(
        doctor(&machine, "netpipe-boot.service"),
        "warn: netpipe-boot.service is disabled, failed"
    );
    machine.sh("netpipe setup");
    all_run(&machine, UNITS);

    machine.sh("systemctl restart netpipe-agent.socket; rm /run/docker/plugins/netpipe.sock");
    assert_eq!(
        doctor(&machine, "netpipe-agent.socket"),
        "warn: netpipe-agent.socket is enabled, active, but its file was deleted"
    );
    machine.sh("netpipe setup; test -S /run/docker/plugins/netpipe.sock");

    // With a new program, `setup` restarts the agent.
    let pid = machine.sh(AGENT_PID);
    machine.sh("cd /usr/local/bin; cp netpipe new; mv new netpipe; netpipe setup");
    assert_ne!(machine.sh(AGENT_PID), pid);

    // Docker does not wait for an agent that cannot start, and gets the reason.
    machine.sh("echo mistake >>/etc/netpipe/netpipe.toml");
    machine.reboot();
    machine.sh("! journalctl -b -u docker | grep 'retrying in'");
    machine.run("docker start web").status(1).stderr_has("netpipe.toml`, line ");
    machine.sh("cp /root/netpipe.toml /etc/netpipe; docker start web; netpipe setup");
    all_run(&machine, UNITS);

    // Docker does not wait for an uninstalled agent either.
    let undone = machine.run("netpipe setup --undo").status(0);
    undone.stderr_has("can no longer start: dn\n");
    machine.sh(
        "test -e /etc/docker/plugins/netpipe.json; netpipe setup; test ! -e /etc/docker/plugins",
    );

    machine.sh("docker rm -f web; docker network rm dn; netpipe setup --undo");
    machine.run("pgrep -a netpipe; find /etc /run/docker/plugins -name '*netpipe*'").stdout("");
    machine.assert_no_failed_units();
}

#[test]
fn a_member_starts_first_and_stops_last() {
    let machine = with_a_container();
    let files = "find /etc -name '*netpipe*' | sort; cat /etc/netpipe/*";
    let before = machine.sh(files);
    let member = "netpipe setup --member -- --listen-client";
    let failed =
        machine.run(&format!("{member} https://127.0.0.1:2379 --cert-file no --key-file no"));
    failed.status(1).stderr_has("netpipe-member.service does not start");
    assert_eq!(machine.sh(files), before);
    all_run(&machine, UNITS);
    machine.run("netpipe list").status(0).stdout_has("10.2.0.");

    // A member that has started returns the store when a later unit fails.
    let broken = "/run/systemd/system/netpipe-boot.service.d";
    machine.write(
        &format!("{broken}/no.conf"),
        "[Service]\nExecStartPre=sh -c 'test ! -S /var/lib/netpipe/kv.sock || exit 7'\n",
    );
    machine.sh("systemctl daemon-reload; systemctl stop netpipe-boot");
    let failed = machine.run(&format!("{member} http://127.0.0.1:2479"));
    failed.status(1).stderr_has("netpipe-boot.service does not start");
    machine.run("netpipe list").status(0).stdout_has("10.2.0.");
    machine.sh(&format!("rm -r {broken}"));

    machine.sh(&format!("{member} http://127.0.0.1:2479"));
    machine.sh("netpipe kv get --endpoints 127.0.0.1:2479 --prefix / | grep 10.2.0.");
    machine.sh("netpipe kv snapshot save /root/backup");
    machine.reboot();
    all_run(&machine, &format!("netpipe-member.service {UNITS}"));
    let order = |boot: i32, words: &str| {
        machine.sh(&format!(
            "journalctl -b {boot} -o cat _PID=1 | grep -oP '^({words}) \\K(netpipe-\\w+|docker)(?=.service)' | grep -vx netpipe-dns | tail -n 5 | xargs"
        ))
    };
    assert_eq!(
        order(0, "Started|Finished"),
        "netpipe-member netpipe-boot netpipe-agent docker netpipe-drain"
    );
    assert_eq!(
        order(-1, "Stopped"),
        "netpipe-drain docker netpipe-agent netpipe-boot netpipe-member"
    );
    machine.sh("! journalctl -b -1 -u docker | grep 'Force shutdown'");
    machine.until("netpipe list | grep 10.2.0.");

    machine.sh("systemctl stop netpipe-member");
    machine.run("netpipe kv take-back").status(0).stderr_has("netpipe setup --kv embedded");
    machine.sh("sed -i '/^.member/,$d' /etc/netpipe/netpipe.toml; netpipe setup --kv embedded
        netpipe list | grep 10.2.0.; ! systemctl is-enabled netpipe-member");
}

#[test]
fn without_systemd_setup_prints_the_command_to_run() {
    let machine = Machine::start();
    let setup = "unshare --mount sh -c 'mount -t tmpfs none /run/systemd && netpipe setup'";
    machine
        .run(setup)
        .status(0)
        .stdout_has("next: without systemd, keep `netpipe agent --docker-plugin");
    machine.sh("! systemctl is-active netpipe-agent");
}

#[test]
fn status_names_a_stopped_dns_server_and_its_remedy_works() {
    let machine = with_a_container();
    machine.sh("systemctl stop netpipe-dns");
    let remedy = "systemctl restart netpipe-dns";
    machine.run("netpipe status").status(1).stdout_has(remedy);
    machine.sh(remedy);
    machine.until("netpipe status && docker exec web nslookup -type=a web.netpipe.internal");
}

#[test]
fn queries_wait_for_the_next_dns_server_and_undo_restores_dockers_dns() {
    let machine = with_a_container();
    // Docker does not know this name.
    let ask = "docker exec web nslookup -type=a -timeout=90 -retry=1 web.netpipe.internal | grep 'Address: 10.2.0.'";
    machine.until(ask);
    machine.sh(&format!(
        "pid=$(systemctl show -P MainPID netpipe-dns); systemctl restart netpipe-agent; kill -STOP $pid
        {ask} &
        web=$(docker inspect -f '{{{{.State.Pid}}}}' web)
        while [[ -e /proc/$pid ]] && nsenter -n -t $web ss -Hlun sport 61053 | grep -q '^UNCONN *0 '; do sleep 0.05; done
        kill -KILL $pid || true; wait $!
        systemctl restart netpipe-dns; {ask}"
    ));
    machine.run("netpipe setup --undo").status(0).stderr_has("their engines' DNS back");
    machine.until("docker exec web nslookup -type=a web. | grep 'Address: 10.2.0.'");
    machine.assert_no_failed_units();
}

/// Fedora's SELinux policy keeps netfilter sockets from systemd. Here they are removed from its store.
#[test]
fn queries_wait_for_the_next_dns_server_although_systemd_has_no_netfilter_socket() {
    let machine = with_a_container();
    machine.sh("netpipe bridge add br3 --address 10.3.0.1/24; ip netns add db
        netpipe attach netns:db br3 10.3.0.5/24");
    // Each client sends one query.
    let ask_web = "docker exec web nslookup -type=a -timeout=90 -retry=1 web.netpipe.internal | grep 'Address: 10.2.0.'";
    let ask_db = "ip netns exec db timeout 90 bash -c 'exec 3<>/dev/udp/10.3.0.1/53
        printf \"np\\0\\0\\0\\1\\0\\0\\0\\0\\0\\0\\2db\\0\\0\\1\\0\\1\" >&3; head -c2 <&3' | grep np";
    machine.until(&format!("{ask_web}; {ask_db}"));

    // A table's socket is `+h` on the host, and `+cCOOKIE/` in a container.
    let tables = r"systemd-analyze fdstore netpipe-dns | grep -oP '^\+(h|c\w+/)(?= )'";
    assert_eq!(machine.sh(tables).lines().count(), 2);
    let pid = machine.sh("systemctl show -P MainPID netpipe-dns");
    machine.sh(&format!(
        "for name in $({tables}); do
            NOTIFY_SOCKET=/run/systemd/notify systemd-notify --pid={pid} FDSTOREREMOVE=1 FDNAME=$name
        done"
    ));
    machine.until(&format!("! {tables}"));

    machine.sh(&format!(
        "kill -STOP {pid}
        {ask_web} & first=$!
        {ask_db} & second=$!
        web=$(docker inspect -f '{{{{.State.Pid}}}}' web)
        until [[ ! -e /proc/{pid} ]] || {{
            ss -Hlun sport 61053 | grep -q '^UNCONN *[1-9]' &&
                nsenter -n -t $web ss -Hlun sport 61053 | grep -q '^UNCONN *[1-9]'
        }}; do :; done
        kill -KILL {pid} || true; wait $first; wait $second"
    ));
    assert_eq!(machine.until(tables).lines().count(), 2);
}

#[test]
fn names_resolve_after_a_change_of_the_systemd_target() {
    let machine = with_a_container();
    let ask = "docker exec web nslookup -type=a web.netpipe.internal | grep 'Address: 10.2.0.'";
    machine.until(ask);

    machine.sh("systemctl -q enable docker containerd; systemctl isolate multi-user.target");
    machine.sh("systemctl is-active netpipe-dns");
    machine.until(ask);
}

#[test]
fn a_restart_hands_no_large_range_of_ports_to_systemd() {
    let machine = with_a_container();
    machine.sh("netpipe network add shop; ip netns add sip
        netpipe attach netns:sip net:shop -p 5060:5060/udp -p 20001-21000:20001-21000/udp");
    let is_bound = "ss -Hlun sport 21000 | grep . && ss -Hlun sport 5060 | grep .";
    let socket = "ss -4Hlune sport 5060 | grep -o 'ino:[0-9]*'";
    let range = "ss -4Hlune sport 21000 | grep -o 'ino:[0-9]*'";
    machine.until(is_bound);
    let before = [socket, range].map(|it| machine.sh(it));

    machine.sh("systemctl restart netpipe-agent");
    machine.until(is_bound);
    assert_eq!(machine.sh(socket), before[0]);
    assert_ne!(machine.sh(range), before[1]);
}
