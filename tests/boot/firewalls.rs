//! With each host firewall, netpipe's commands print what to allow. After that they are silent, and
//! traffic flows across a reload and a reboot.

use crate::machine::{Addressing, LAN_ADDRESS, Machine, NetworkConfigTool, ROUTER_ADDRESS};

const NFTABLES: &str = "flush ruleset
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        ct state vmap { established : accept, related : accept, invalid : drop }
        iif lo accept
        meta l4proto { icmp, ipv6-icmp } accept
    }
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state established,related accept
    }
}";

/// Runs a command and then its advice, and returns how much advice there was.
fn follow(machine: &Machine, command: &str) -> usize {
    let said = machine.sh(&format!("{command} 2>&1"));
    let advice = said.lines().filter_map(|line| line.split_once("to allow it, run: "));
    advice.inspect(|(_, fix)| drop(machine.sh(fix))).count()
}

fn objections(machine: &Machine) -> String {
    let warnings = r#".[] | select(.check == "firewall") | .detail"#;
    machine.sh(&format!("netpipe doctor --json | jq -r '{warnings}'"))
}

/// ufw lets pings through, so they prove only the tunnel.
fn all_flows(machine: &Machine) {
    machine.until("docker exec web nc -w 1 db 80");
    machine.sh("for name in web db; do
        netpipe exec $name -- ip route replace 10.4.0.0/24 via 10.1.0.1; done");
    machine.until("docker exec web nc -w 1 10.4.0.1 53");
    let db = machine
        .sh("docker exec db ip -4 -o address show scope global | grep -o '10[.0-9]*' | head -n 1");
    machine.until_on_router(&format!("timeout 1 bash -c ': </dev/tcp/{db}/80'"));
    machine.until_on_router("ping -c 1 -W 1 10.7.0.2");
    assert_eq!(objections(machine), "");
}

/// `expected` is the number of obstacles for the bridge, the tunnel, and the route.
fn beside(start: &str, reload: &str, expected: [usize; 3]) {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Ifupdown, Addressing::Static);
    machine.write("/etc/nftables.conf", NFTABLES);
    machine.sh(&format!("images docker; netpipe setup; {start}"));
    machine.until("netpipe agent status");
    let lan = format!(
        "ip link add vx7 type vxlan id 7 remote {LAN_ADDRESS} dstport 4789
        ip address add 10.7.0.1/24 dev vx7; ip link set vx7 up
        ip address add 10.4.0.1/32 dev lan; ip route add 10.1.0.0/24 via {LAN_ADDRESS} src 10.4.0.1"
    );
    machine.run_on_router(&lan).status(0);

    let vxlan = format!(
        "netpipe tunnel add vxlan vx7 --vni 7 --address 10.7.0.2/24 --remote {ROUTER_ADDRESS}"
    );
    machine.sh(&vxlan);
    assert!(objections(&machine).contains("tunnel `vx7`"));
    assert_ne!(machine.run_on_router("ping -c 1 -W 0.5 10.7.0.2").code(), Some(0));
    let commands = [
        "netpipe bridge add br0 --address 10.1.0.1/24".to_owned(),
        vxlan,
        format!("netpipe direct-route add 10.4.0.0/24 via {ROUTER_ADDRESS}"),
    ];
    assert_eq!(commands.each_ref().map(|command| follow(&machine, command)), expected);
    assert_eq!(follow(&machine, &format!("({})", commands.join("; "))), 0);

    machine.sh(
        "netpipe network add lab --bridge br0 --subnet 10.1.0.0/24 --gateway 10.1.0.1
        run='docker run -d --stop-signal KILL --restart always --network none --device netpipe/net=lab'
        $run --name db busybox httpd -f; $run --name web busybox",
    );
    all_flows(&machine);
    machine.sh(reload);
    all_flows(&machine);
    machine.reboot();
    all_flows(&machine);
    machine.assert_no_failed_units();

    // Docker has set its policy although the route was there first, and keeps its forwarding.
    assert_eq!(machine.sh("iptables -S FORWARD | head -n 1"), "-P FORWARD DROP");
    machine.sh("netpipe direct-route del 10.4.0.0/24");
    let forwarding = "cd /proc/sys/net/ipv4; cat ip_forward conf/{docker0,eth0}/forwarding";
    assert_eq!(machine.sh(forwarding), "1\n1\n1");
}

#[test]
fn printed_rules_let_traffic_through_ufw() {
    beside("ufw --force enable; systemctl enable ufw", "ufw reload", [1, 1, 0]);
}

/// ufw fails if another program holds the xtables lock.
#[test]
fn printed_rules_let_traffic_through_ufw_on_legacy_iptables() {
    let start = "for program in iptables ip6tables; do
            update-alternatives --set $program /usr/sbin/$program-legacy
        done
        nft flush ruleset; systemctl restart docker; ufw --force enable; systemctl enable ufw";
    beside(start, "ufw reload; ufw reload; ufw reload", [1, 1, 0]);
}

#[test]
fn printed_rules_let_traffic_through_firewalld() {
    let start = "systemctl enable --now firewalld; firewall-cmd --state";
    // The zone that the bridge joins lets in what comes from the route.
    beside(start, "firewall-cmd --reload", [2, 1, 1]);
}

#[test]
fn printed_rules_let_traffic_through_nftables() {
    let start = "systemctl enable --now nftables; systemctl restart docker";
    beside(start, "systemctl reload nftables", [2, 1, 2]);
}

/// `start` enables the firewall, with an administrator's rule that blocks 10.4.0.2 for everybody.
fn a_tenant_beside(start: &str, reload: &str) {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Ifupdown, Addressing::Static);
    machine.write("/etc/nftables.conf", NFTABLES);
    machine.sh(&format!("images docker; netpipe setup; {start}"));
    machine
        .run_on_router("ip address add 10.4.0.1/32 dev lan; ip address add 10.4.0.2/32 dev lan")
        .status(0);
    assert_ne!(follow(&machine, "netpipe network add shop"), 0);
    machine.until("docker network inspect shop");
    machine.sh("docker run -d --name web --network shop -p 8080:80 busybox httpd -f
        docker run -d --name db busybox httpd -f");
    for step in ["true", reload] {
        machine.sh(step);
        machine.until("docker exec web nc -w 1 10.4.0.1 53");
        machine.until_on_router(&format!("timeout 1 bash -c ': </dev/tcp/{LAN_ADDRESS}/8080'"));
        for closed in ["10.4.0.2 53", "172.17.0.2 80"] {
            machine.until(&format!("busybox nc -w 1 {closed} </dev/null"));
            machine.run(&format!("docker exec web nc -w 1 {closed}")).status(1);
        }
        machine.until("netpipe status");
    }
}

#[test]
fn tenant_works_beside_ufw_and_obeys_its_drop_rule() {
    let start = "ufw default reject routed; ufw route deny to 10.4.0.2; ufw --force enable";
    a_tenant_beside(start, "ufw reload");
}

#[test]
fn tenant_works_beside_firewalld_and_obeys_its_drop_rule() {
    let start = "systemctl start firewalld; firewall-cmd --permanent --new-policy=own
        for it in --add-{in,e}gress-zone=ANY --add-rich-rule='rule family=ipv4 destination address=10.4.0.2 drop'; do
          firewall-cmd --permanent --policy=own \"$it\"; done; firewall-cmd --reload";
    a_tenant_beside(start, "firewall-cmd --reload");
}

#[test]
fn tenant_works_beside_nftables_and_obeys_its_drop_rule() {
    let start = "sed -i '/established,related/a ip daddr 10.4.0.2 drop' /etc/nftables.conf
        systemctl start nftables; systemctl restart docker";
    a_tenant_beside(start, "systemctl reload nftables");
}
