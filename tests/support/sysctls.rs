//! The sysctls of a network namespace, including the defaults for new interfaces.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sys::resource::{Resource, getrlimit};

/// There are hundreds of sysctl files, and opening one takes longer than reading it. After this
/// many reads of a namespace they stay open, if the limit on open files allows.
const READS_BEFORE_CACHING_FILES: u32 = 8;

/// Gives the calling thread's new namespace the kernel's defaults, in place of what it has inherited.
pub fn reset_to_defaults() {
    let lines = include_str!("../../scripts/netns.conf").lines();
    let settings = lines.filter(|line| !line.starts_with('#'));
    for (name, value) in settings.filter_map(|line| line.split_once('=')) {
        fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value).unwrap();
    }
}

#[derive(Debug, Default)]
pub struct SysctlReader {
    looks: AtomicU32,
    kept: OnceLock<Vec<(&'static str, File)>>,
}

impl SysctlReader {
    /// Returns one line per sysctl. The calling thread must be in the namespace.
    pub fn read(&self) -> Vec<String> {
        let mut value = [0; 4096];
        let mut line = |path: &str, file: &File| {
            let length = file.read_at(&mut value, 0).ok()?;
            let value = String::from_utf8_lossy(&value[..length]);
            Some([path, "=", value.trim_ascii_end()].concat())
        };
        let has_room = getrlimit(Resource::RLIMIT_NOFILE).unwrap().0 >= 1 << 14;
        if self.looks.fetch_add(1, Ordering::Relaxed) < READS_BEFORE_CACHING_FILES || !has_room {
            return open_sysctl_files().filter_map(|(path, file)| line(path, &file)).collect();
        }
        let kept = self.kept.get_or_init(|| open_sysctl_files().collect()).iter();
        kept.filter_map(|(path, file)| line(path, file)).collect()
    }
}

fn open_sysctl_files() -> impl Iterator<Item = (&'static str, File)> {
    static SYSCTL_PATHS: OnceLock<Vec<String>> = OnceLock::new();
    let all = SYSCTL_PATHS.get_or_init(list_sysctl_paths).iter();
    all.filter_map(|path| match File::open(path) {
        Err(error) if error.raw_os_error() == Some(libc::EMFILE) => panic!("{path}: {error}"),
        opened => Some((path.as_str(), opened.ok()?)),
    })
}

fn list_sysctl_paths() -> Vec<String> {
    let all = ["", "/conf/all", "/conf/default"].into_iter();
    let all = all.flat_map(|of| [4, 6].map(|version| format!("/proc/sys/net/ipv{version}{of}")));
    let entries = all.flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path().display().to_string()).collect()
}
