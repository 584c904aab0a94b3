//! Everything on the hosts that a failed command must leave as it was.

use super::on_each_host;
use crate::machine::Machine;

/// Prints files, units, processes, links and firewall rules. The files of a state directory change while an agent
/// runs, so only its presence counts. A route to a tenant's router is left out, because an earlier release ignores one
/// that a later agent has added. So are empty directories that netpipe shares with other programs.
const STATE: &str = r"set +e; exec 2>&1
    find /etc /usr/local /usr/share/containers /usr/lib/netpipe /opt /tmp /var/tmp /root /home /var/backups \
      -name 'systemd-private-*' -prune -o -type d -empty ! -name '*netpipe*' -o \
      -type d -printf '%p/ %m %u\n' -o -printf '%p %m %u %l\n' | sort
    find /etc /usr/local -type f -exec cksum {} + | sort -k 3
    find /usr/bin /usr/lib/systemd/system /var/lib -maxdepth 1 -name '*netpipe*' | sort
    dpkg-query -W -f '${Status} ${Version}\n' netpipe
    systemctl list-units --state=active,failed,activating --no-legend --plain 'netpipe*' | awk '{print $1, $3}'
    ps -e -o comm= | grep netpipe | sort
    ip -br link; ip -4 -br address; ip -4 route show table all | grep -v ' via .* dev npr'
    ip rule; ip -6 rule; ip netns; ss -Hlntu | sort
    nft -s list ruleset; grep . /proc/sys/net/ipv[46]/conf/{all,eth0}/{forwarding,rp_filter}
    true";

pub struct HostStateBaseline<'h>(&'h [Machine]);

impl<'h> HostStateBaseline<'h> {
    pub fn capture(hosts: &'h [Machine]) -> Self {
        on_each_host(hosts, |host| host.sh(&format!("({STATE}) >/run/state")));
        Self(hosts)
    }

    fn comparison() -> String {
        format!("diff /run/state <({STATE})")
    }

    #[track_caller]
    pub fn assert_unchanged_after(&self, event: &str) {
        let differences = on_each_host(self.0, |host| host.run(&Self::comparison()).into_result());
        for (difference, host) in differences.into_iter().zip(self.0) {
            if let Err(lines) = difference {
                panic!("{} has changed after {event}:\n{lines}", host.sh("uname -n"));
            }
        }
    }

    /// Waits until the state is back, where an agent or a disconnected host restores it after the command has ended.
    #[track_caller]
    pub fn wait_until_restored(&self) {
        for host in self.0 {
            host.until(&Self::comparison());
        }
    }
}
