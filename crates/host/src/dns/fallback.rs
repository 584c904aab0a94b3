//! The DNS servers that a container would fall back to: Docker's, and the other servers of its resolv.conf. They stay
//! closed while netpipe's server is away. Each change has a note, so that any process can undo it without the store.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use netpipe_base::{Context as _, Result, create_private_dir, locked};
use netpipe_context::agent::{self, DnsRequest};
use netpipe_exec::dns::docker;
use netpipe_exec::dns::resolver::ResolvConf;
use netpipe_sys::elsewhere;
use netpipe_sys::firewall::{Layer, SeenTable};
use netpipe_sys::netns::{self, Netns};

/// A directory of symbolic links: `COOKIE.net` leads to a network namespace, and `COOKIE.conf` to a resolv.conf.
#[derive(Clone)]
pub struct Fallbacks(PathBuf);

impl Fallbacks {
    pub fn of(state_dir: &Path) -> Self {
        Self(agent::notes(state_dir, "dns"))
    }

    /// Notes that this host uses netpipe's DNS server, until [`Self::open_all`].
    pub fn take_charge(&self) -> Result<()> {
        create_private_dir(&self.0).or_cannot("create", &self.0)
    }

    pub fn is_in_charge(&self) -> bool {
        self.0.exists()
    }

    pub fn cookies(&self) -> Vec<u64> {
        let all = fs::read_dir(&self.0).into_iter().flatten().flatten();
        all.filter_map(|it| it.path().file_stem()?.to_str()?.parse().ok())
            .collect()
    }

    fn note(&self, cookie: u64, kind: &str) -> PathBuf {
        self.0.join(format!("{cookie}.{kind}"))
    }

    /// Notes that Docker's server is about to be closed in a namespace. Returns whether there is a note.
    pub fn add(&self, cookie: u64, netns: &Path) -> bool {
        let new = self.0.join(format!("new-{cookie}"));
        let _ = symlink(netns, &new);
        fs::rename(new, self.note(cookie, "net")).is_ok()
    }

    /// Runs `work` in a noted namespace, and returns whether that still exists.
    pub fn visit(&self, cookie: u64, work: fn() -> Result<()>) -> bool {
        let work = || (netns::cookie_here() == cookie).then(work);
        let done = Netns::open(&self.note(cookie, "net")).and_then(|it| it.run(work));
        if let Ok(Some(Err(error))) = &done {
            tracing::warn!(%error, netns_cookie = cookie, "cannot change the DNS server of a container");
        }
        matches!(done, Ok(Some(_)))
    }

    /// Has a container's queries wait for netpipe's server, which does not listen there yet.
    pub fn hold_queries(&self, cookie: u64, netns: &Path) {
        // The thread of a container's other network must not call the server before the table is written.
        static TURN: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _turn = locked(&TURN);
        if !self.note(cookie, "net").is_symlink() && self.add(cookie, netns) {
            self.visit(cookie, docker::close_silently);
        }
    }

    /// Does that wherever an agent of version 0.4.0 or earlier listens, which falls back to Docker when it stops.
    pub fn hold_for_upgrade(&self) {
        let read = || {
            (
                netns::cookie_here(),
                SeenTable::read(Layer::Inet, "netpipe-resolver ", false),
            )
        };
        for path in elsewhere::namespaces() {
            if let Ok((cookie, Ok(Some(_)))) = Netns::open(&path).and_then(|it| it.run(read))
                && self.take_charge().is_ok()
            {
                self.hold_queries(cookie, &path);
            }
        }
    }

    /// Returns whether the container still runs.
    pub fn open_docker(&self, cookie: u64) -> bool {
        let runs = self.visit(cookie, docker::open);
        let _ = fs::remove_file(self.note(cookie, "net"));
        runs
    }

    pub fn hides_others(&self, cookie: u64) -> bool {
        self.note(cookie, "conf").is_symlink()
    }

    /// Hides the other servers in a container's resolv.conf, or without a file shows them again.
    pub fn hide_others(&self, cookie: u64, file: Option<&Path>) {
        let note = self.note(cookie, "conf");
        let _ = file.map(|file| symlink(file, &note));
        let edit = |conf: &mut ResolvConf| {
            conf.hides_fallback = file.and(conf.listed).is_some() && !conf.has_only_dockers();
        };
        // The container may have gone, or have made the file its own.
        let _ = fs::read_link(&note).and_then(|file| ResolvConf::edit(&file, edit));
        let _ = file.is_none().then(|| fs::remove_file(note));
    }

    /// Gives all containers their engines' servers back. The kernel waits some milliseconds for each.
    pub fn open_all(&self) {
        let all = self.cookies();
        std::thread::scope(|scope| {
            for part in all.chunks(16) {
                scope.spawn(move || {
                    for cookie in part {
                        self.open_docker(*cookie);
                        self.hide_others(*cookie, None);
                    }
                });
            }
        });
        let _ = fs::remove_dir(&self.0);
    }
}

/// Ends netpipe's DNS on this host, whether its server runs or not.
pub fn retire_server(state_dir: &Path) {
    agent::ask_dns(state_dir, &DnsRequest::Retire);
    Fallbacks::of(state_dir).open_all();
}
