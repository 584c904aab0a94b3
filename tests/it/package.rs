//! The Debian package of `scripts/package`, as dpkg installs it into a root of the test's own.

use std::fs;
use std::path::{Path, PathBuf};

use crate::checkout;
use crate::support::{Host, RunOutput, rootfs};

const DEVICES: &str = "etc/cdi/netpipe.json";
const SETTINGS: &str = "etc/netpipe/netpipe.toml";
const HOOK: &str = "usr/share/containers/oci/hooks.d/netpipe.json";
const UNIT: &str = "usr/lib/systemd/system/netpipe-agent.service";
const FOR_PEOPLE: [&str; 7] = [
    "man/man1/netpipe-attach.1.gz",
    "man/man1/pipework.1.gz",
    "bash-completion/completions/netpipe",
    "zsh/vendor-completions/_netpipe",
    "fish/vendor_completions.d/netpipe.fish",
    "netpipe/topology.schema.json",
    "doc/netpipe/examples/topology.schema.json",
];

/// A system without systemd, with an empty dpkg database.
struct System {
    host: Host,
    root: PathBuf,
    package: PathBuf,
}

impl System {
    fn new() -> Self {
        checkout::require_env_var("NETPIPE_TEST_GIT"); // A package is made from a git checkout.
        let host = Host::new();
        let root = rootfs::create(&host, &host.directory().join("system"));
        host.sh(&format!(
            "set -e; cd {root}; mkdir -p var/lib/dpkg/info var/lib/dpkg/updates usr/bin; \
             touch var/lib/dpkg/status; mount --bind /proc proc",
            root = root.display()
        ));
        let packages = host.directory().join("packages");
        host.sh(&format!(
            "NETPIPE_PACKAGE_BIN={}/programs/netpipe DPKG_DEB_COMPRESSOR_TYPE=none {}/scripts/package {}",
            root.display(),
            checkout::REPO_ROOT,
            packages.display()
        ));
        let mut made = fs::read_dir(&packages).unwrap();
        let package = made.next().unwrap().unwrap().path();
        Self { host, root, package }
    }

    /// The libraries of the debug program are there without their packages.
    #[track_caller]
    fn dpkg(&self, words: &str) -> RunOutput {
        let root = self.root.display();
        let line = format!(
            "PATH=$PATH:/usr/sbin:/sbin dpkg --root={root} --force-depends,unsafe-io {words}"
        );
        let run = self.host.try_sh(&line).status(0);
        assert!(!run.err.contains("run 'netpipe setup'"), "{}", run.err);
        run
    }

    #[track_caller]
    fn netpipe(&self, line: &str) -> RunOutput {
        let root = self.root.display();
        let line = format!("unset NETPIPE_SETUP_ROOT; chroot {root} netpipe {line}");
        self.host.try_sh(&line).status(0)
    }

    fn has(&self, name: impl AsRef<Path>) -> bool {
        self.root.join(name).symlink_metadata().is_ok()
    }
}

#[test]
fn package_sets_up_the_host_and_purge_leaves_nothing() {
    let system = System::new();
    let install = format!("-i {}", system.package.display());
    system.dpkg(&install);
    for link in ["usr/bin/pipework", "usr/bin/netpipe-runc"] {
        let target = fs::read_link(system.root.join(link)).unwrap();
        assert_eq!(target, Path::new("netpipe"));
    }
    for file in FOR_PEOPLE {
        assert!(system.has(format!("usr/share/{file}")), "{file}");
    }
    system.netpipe("man --dir /pages");
    system.host.sh(&format!(
        "set -e; cd {}/pages; for page in *; do ls -L ../usr/share/man/man1/$page.gz; done",
        system.root.display()
    ));
    let devices = fs::read_to_string(system.root.join(DEVICES)).unwrap();
    assert!(devices.contains("\"/usr/bin/netpipe\""), "{devices}");
    assert!(!system.has("var/lib/netpipe/kv.redb"));
    // The units are what the program itself would write.
    let told = system.netpipe("setup --no-start");
    assert!(told.out.lines().all(|line| line.starts_with("unchanged: /")));
    told.stdout_has(&format!("/{HOOK}\n")).stdout_has(&format!("/{UNIT}\n"));

    // The units belong to the package, and reinstalling it rewrites the other files.
    system.netpipe("setup --undo");
    assert!(!system.has(DEVICES) && !system.has(HOOK) && system.has(UNIT));
    system.netpipe("network add lan --subnet 10.7.0.0/24");
    system.dpkg(&install);
    let devices = fs::read_to_string(system.root.join(DEVICES)).unwrap();
    assert!(devices.contains("\"lan\""), "{devices}");
    // An upgrade keeps the options of an earlier `setup`.
    system.netpipe("--host-name other setup");
    system.dpkg(&install);
    let settings = || fs::read_to_string(system.root.join(SETTINGS)).unwrap();
    assert!(settings().contains("\"other\""), "{}", settings());

    system.dpkg("--remove netpipe");
    assert!(!system.has(DEVICES) && !system.has(HOOK) && !system.has("usr/bin/netpipe"));
    assert!(system.has("var/lib/netpipe/kv.redb") && settings().contains("\"other\""));
    let kept = system.root.join("var/lib/netpipe/disk");
    let mount = format!("mount --mkdir -t tmpfs disk {0}; touch {0}/data", kept.display());
    system.host.sh(&mount);
    let purge = system.dpkg("--purge netpipe");
    purge.stderr_has("/var/lib/netpipe/disk has a mount, and is kept");
    system
        .host
        .sh(&format!("set -e; rm {0}/data; umount {0}; rmdir {0} $(dirname {0})", kept.display()));
    assert!(!system.has("var/lib/netpipe") && !system.has("etc/netpipe"));
    system.host.sh(&format!("umount {}/proc", system.root.display()));
}
