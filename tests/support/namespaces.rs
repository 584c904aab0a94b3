//! Private namespaces, which live as long as their file descriptors are open.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::thread;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

use super::sysctls::{self, SysctlReader};

/// A network namespace, and optionally a mount namespace, to run code in.
#[derive(Debug)]
pub struct Namespaces {
    net: File,
    mnt: Option<File>,
    pub(super) settings: SysctlReader,
}

impl Namespaces {
    /// A new host: a network namespace, and a mount namespace in which /run is empty and private.
    pub fn new_host() -> Self {
        run_on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)
                .expect("these tests need root");
            sysctls::reset_to_defaults();
            let none: Option<&str> = None;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            mount(Some("run"), "/run", Some("tmpfs"), MsFlags::empty(), none).unwrap();
            std::fs::create_dir("/run/netns").unwrap();
            Self {
                net: open_current_namespace("net"),
                mnt: Some(open_current_namespace("mnt")),
                settings: SysctlReader::default(),
            }
        })
    }

    /// A new container: a network namespace as the kernel makes it, loopback down.
    pub fn new_container() -> Self {
        run_on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sysctls::reset_to_defaults();
            Self {
                net: open_current_namespace("net"),
                mnt: None,
                settings: SysctlReader::default(),
            }
        })
    }

    /// Opens a network namespace that another program created.
    pub fn open(path: &str) -> Self {
        Self { net: File::open(path).unwrap(), mnt: None, settings: SysctlReader::default() }
    }

    /// Opens the network and mount namespaces of a process.
    pub fn of_process(pid: &str) -> Self {
        Self {
            mnt: Some(File::open(format!("/proc/{pid}/ns/mnt")).unwrap()),
            ..Self::open(&format!("/proc/{pid}/ns/net"))
        }
    }

    /// Combines this network namespace with the mount namespace of `host`.
    pub fn with_mounts_of(&self, host: &Self) -> Self {
        Self {
            net: self.net.try_clone().unwrap(),
            mnt: host.mnt.as_ref().map(|mnt| mnt.try_clone().unwrap()),
            settings: SysctlReader::default(),
        }
    }

    /// A path of the network namespace that any process can open while this value lives.
    pub fn netns_path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.net.as_raw_fd())
    }

    /// Runs `work` in these namespaces, on a temporary thread.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_on_new_thread(|| {
            setns(&self.net, CloneFlags::CLONE_NEWNET).unwrap();
            if let Some(mnt) = &self.mnt {
                let here = std::env::current_dir().unwrap();
                // A thread that shares its root and working directory cannot enter a mount namespace.
                unshare(CloneFlags::CLONE_FS).unwrap();
                setns(mnt, CloneFlags::CLONE_NEWNS).unwrap();
                std::env::set_current_dir(here).unwrap();
            }
            work()
        })
    }
}

fn open_current_namespace(kind: &str) -> File {
    File::open(format!("/proc/thread-self/ns/{kind}")).unwrap()
}

fn run_on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| match scope.spawn(work).join() {
        Ok(value) => value,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}
