//! A machine of `scripts/boot`, with its LAN.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::checkout::{self, require_env_var};
use crate::command_output::RunOutput;
use crate::poll::until_within;

/// The machine's address on the LAN, static or leased.
pub const LAN_ADDRESS: &str = "192.0.2.10";
/// The LAN's router, DHCP server and name server.
pub const ROUTER_ADDRESS: &str = "192.0.2.1";

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/boot");
/// Longer than the script's own timeout, whose error gives a reason.
const LONGEST_COMMAND: Duration = Duration::from_secs(330);
const LONGEST_WAIT: Duration = Duration::from_secs(120);

/// The program that configures eth0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::enum_variant_names, reason = "the program has that name")]
pub enum NetworkConfigTool {
    Networkd,
    NetworkManager,
    Ifupdown,
}

/// How eth0 gets [`LAN_ADDRESS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    Static,
    Dhcp,
    /// By DHCP, and at each boot the carrier comes some seconds late.
    Late,
}

/// A running machine. It is removed on drop, or when the test is killed.
pub struct Machine {
    name: String,
    /// A process that removes the machine when its standard input closes.
    guard: Child,
}

impl Machine {
    /// Boots with `netpipe` and `netpipe-member` in /usr/local/bin. Nothing is set up, eth0 is down,
    /// and the engines have no image: the command `images [docker] [podman]` makes `busybox`.
    #[track_caller]
    pub fn start() -> Self {
        Self::start_with_programs(&[
            checkout::netpipe_binary(),
            &format!("{}-member", checkout::netpipe_binary()),
        ])
    }

    /// Boots with just these programs in /usr/local/bin.
    #[track_caller]
    pub fn start_with_programs(programs: &[&str]) -> Self {
        require_env_var("BOOT_DIR");
        // The machine's cgroup has this name too, so it must be unique across runs.
        let name = format!("test-{:08x}", fastrand::u32(..));
        let mut guard = Command::new(SCRIPT);
        // A group of its own, which a signal to the test's group does not reach.
        guard.args(["guard", &name]).process_group(0);
        guard.stdout(Stdio::null()).stderr(Stdio::null());
        let guard = guard.stdin(Stdio::piped()).spawn().unwrap();
        let machine = Self { name, guard };
        machine.script("start", programs).status(0);
        machine
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The PID of the machine's init in the test's PID namespace, until the next boot.
    #[track_caller]
    pub fn pid(&self) -> String {
        self.script("pid", &[]).status(0).out.trim_end().to_owned()
    }

    fn command(&self, verb: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(SCRIPT);
        command.args([verb, &self.name]).args(arguments);
        command.stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    #[track_caller]
    fn script(&self, verb: &str, arguments: &[&str]) -> RunOutput {
        let line = format!("{verb}: {}", arguments.last().unwrap_or(&""));
        let child = self.command(verb, arguments).spawn().unwrap();
        RunOutput::wait(child, &line, LONGEST_COMMAND)
    }

    /// Runs lines of `bash -e` in the machine.
    #[track_caller]
    pub fn run(&self, lines: &str) -> RunOutput {
        self.script("exec", &["bash", "-ec", lines])
    }

    /// Like `run`, for lines that may take several minutes on a busy machine.
    #[track_caller]
    pub fn run_slow(&self, lines: &str) -> RunOutput {
        let child = self.command("exec", &["bash", "-ec", lines]).spawn();
        RunOutput::wait(child.unwrap(), lines, 3 * LONGEST_COMMAND)
    }

    /// The output of lines that must succeed, without the last newline.
    #[track_caller]
    pub fn sh(&self, lines: &str) -> String {
        self.run(lines).status(0).out.trim_end().to_owned()
    }

    /// Runs lines of `bash -e` on the router, with the programs and files of the test's own machine.
    #[track_caller]
    pub fn run_on_router(&self, lines: &str) -> RunOutput {
        self.script("lan", &["bash", "-ec", lines])
    }

    /// Writes a file in the machine, and makes its directory.
    #[track_caller]
    pub fn write(&self, path: &str, text: &str) {
        let lines = r#"mkdir -p "${1%/*}"; printf %s "$0" >"$1""#;
        self.script("exec", &["sh", "-ec", lines, text, path]).status(0);
    }

    /// Copies a file of the test's own machine into this one, with mode 755.
    #[track_caller]
    pub fn copy_in(&self, from: impl AsRef<std::path::Path>, to: &str) {
        let mut install = self.command("exec", &["install", "-D", "/dev/stdin", to]);
        install.stdin(std::fs::File::open(from).unwrap());
        RunOutput::wait(install.spawn().unwrap(), to, LONGEST_COMMAND).status(0);
    }

    /// Repeats lines in the machine until they succeed, and returns their output.
    #[track_caller]
    pub fn until(&self, lines: &str) -> String {
        first_success(lines, || self.run(lines))
    }

    /// Repeats lines on the router until they succeed, and returns their output.
    #[track_caller]
    pub fn until_on_router(&self, lines: &str) -> String {
        first_success(lines, || self.run_on_router(lines))
    }

    /// Shuts down cleanly, and waits for the end of the next boot.
    #[track_caller]
    pub fn reboot(&self) {
        self.script("reboot", &[]).status(0);
    }

    /// Kills all of its processes at once, and waits for the end of the next boot. The LAN is new too.
    #[track_caller]
    pub fn power_cycle(&self) {
        self.power_off();
        self.power_on();
    }

    /// The first half of a [`Self::power_cycle`].
    #[track_caller]
    pub fn power_off(&self) {
        self.script("cut", &[]).status(0);
    }

    /// The second half of a [`Self::power_cycle`].
    #[track_caller]
    pub fn power_on(&self) {
        self.script("start", &[]).status(0);
    }

    /// Enables and starts a manager for eth0, and waits for the address and the default route. The
    /// files are /etc/systemd/network/50-eth0.network, the connection `eth0`, and /etc/network/interfaces.
    #[track_caller]
    pub fn configure_eth0(&self, manager: NetworkConfigTool, addressing: Addressing) {
        let by = |fixed: String, leased: &str| match addressing {
            Addressing::Static => fixed,
            Addressing::Dhcp | Addressing::Late => leased.to_owned(),
        };
        match manager {
            NetworkConfigTool::Networkd => {
                let lines =
                    by(format!("Address={LAN_ADDRESS}/24\nGateway={ROUTER_ADDRESS}"), "DHCP=ipv4");
                let text = format!("[Match]\nName=eth0\n[Network]\n{lines}\n");
                self.write("/etc/systemd/network/50-eth0.network", &text);
                self.sh("systemctl -q enable systemd-networkd-wait-online
                    systemctl -q enable --now systemd-networkd");
            }
            NetworkConfigTool::NetworkManager => {
                let method =
                    by(format!("manual ip4 {LAN_ADDRESS}/24 gw4 {ROUTER_ADDRESS}"), "auto");
                self.sh(&format!(
                    "umask 077
                    nmcli --offline connection add type ethernet con-name eth0 ifname eth0 \
                      ipv4.method {method} >/etc/NetworkManager/system-connections/eth0.nmconnection
                    systemctl -q enable NetworkManager-wait-online
                    systemctl -q enable --now NetworkManager"
                ));
            }
            NetworkConfigTool::Ifupdown => {
                let method = by(
                    format!("static\n  address {LAN_ADDRESS}/24\n  gateway {ROUTER_ADDRESS}"),
                    "dhcp",
                );
                let text = format!("auto eth0\niface eth0 inet {method}\n");
                self.write("/etc/network/interfaces", &text);
                self.sh("systemctl -q enable --now networking");
            }
        }
        if addressing == Addressing::Late {
            self.script("late", &["cable", "3"]).status(0);
        }
        self.until(&format!(
            "ip route get 198.51.100.1 | grep 'via {ROUTER_ADDRESS} .*src {LAN_ADDRESS} '"
        ));
    }

    /// Asserts that no unit has failed.
    #[track_caller]
    pub fn assert_no_failed_units(&self) {
        self.run("systemctl --failed --no-legend --plain").status(0).stdout("");
    }
}

/// The output of the first successful run of `lines`.
#[track_caller]
fn first_success(lines: &str, run: impl Fn() -> RunOutput) -> String {
    until_within(LONGEST_WAIT, lines, || {
        let run = run();
        let output = run.out.trim_end().to_owned();
        run.into_result().map(|()| output)
    })
}

impl Drop for Machine {
    #[allow(clippy::print_stderr)]
    fn drop(&mut self) {
        if thread::panicking() {
            let lines = "exec 2>&1; systemctl --failed --no-legend; systemctl list-jobs
                ip -br addr; ip route
                echo '--- netpipe'; journalctl -q -o short-precise -n 80 -t netpipe -t netpipe-member
                echo '--- all'; journalctl -q -o short-precise | grep -v ' level=info ' | tail -n 80 | cut -c-240";
            let mut show = self.command("exec", &["timeout", "20", "sh", "-c", lines]);
            if let Ok(shown) = show.output() {
                let text = String::from_utf8_lossy(&shown.stdout);
                eprintln!("--- the machine {}\n{text}", self.name);
            }
        }
        // `wait` closes the process's standard input first.
        let _ = self.guard.wait();
    }
}
