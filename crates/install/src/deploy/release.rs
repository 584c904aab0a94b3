//! The programs that are sent to a host: this host's own, or those of a release archive or a Debian package.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use netpipe_base::{Error, Result, ResultExt as _, file};
use netpipe_host::setup::runc_wrapper;
use netpipe_spec::escape_and_truncate;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) struct ReleaseBinaries {
    /// Describes the source in messages.
    pub source: String,
    pub netpipe: Vec<u8>,
    pub member: Vec<u8>,
    /// A Debian package for the same architecture; empty if there is none.
    pub package: Vec<u8>,
    /// Whether the programs were taken from that package.
    pub is_package: bool,
}

/// This host's programs, and those of `--from` by architecture.
pub struct AvailableReleases {
    own: ReleaseBinaries,
    given: BTreeMap<&'static str, ReleaseBinaries>,
}

/// The name that release files have for a machine of uname(1).
pub(super) fn uname_to_release_arch(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The architecture of a program, from `e_machine` in its header (elf(5)).
fn parse_elf_arch(program: &[u8]) -> Option<&'static str> {
    match program.strip_prefix(b"\x7fELF")?.get(14..16)? {
        [62, 0] => Some("amd64"),
        [183, 0] => Some("arm64"),
        _ => None,
    }
}

/// The path of the `netpipe-member` that belongs to a `netpipe`.
pub(super) fn find_raft_member_binary(program: &Path) -> PathBuf {
    let places = ["netpipe-member", "../lib/netpipe/netpipe-member"];
    let [beside, apart] = places.map(|place| program.with_file_name(place));
    if !beside.exists() && apart.exists() {
        apart
    } else {
        beside
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).or_file_error("read", path)
}

/// One file of an archive or a package; none if it is missing or the archive is damaged.
fn read_file_from_archive(path: &Path, is_package: bool, name: &str) -> Result<Option<Vec<u8>>> {
    let file = fs::File::open(path).or_file_error("read", path)?;
    let mut tar = Command::new("tar");
    let mut unpacker = None;
    if is_package {
        let mut command = Command::new("dpkg-deb");
        command.args(["--fsys-tarfile", "/dev/stdin"]).stdin(file);
        let started = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let child = unpacker.insert(started.or_fail_with(|| "cannot run dpkg-deb".into())?);
        tar.stdin(child.stdout.take().map_or_else(Stdio::null, Stdio::from));
    } else {
        tar.arg("-z").stdin(file);
    }
    let ended = tar.args(["-xOf", "-", name]).output();
    // The command holds the pipe, on which dpkg-deb would otherwise wait.
    drop(tar);
    let _ = unpacker.map(|mut child| child.wait());
    let ended = ended.or_fail_with(|| "cannot run tar".into())?;
    Ok(ended.status.success().then_some(ended.stdout))
}

impl ReleaseBinaries {
    fn from_file(path: &Path) -> Result<(&'static str, Self)> {
        let source = format!("`{}`", path.display());
        let is_package =
            file::read_first_bytes(path, 8).or_file_error("read", path)? == b"!<arch>\n";
        let layouts: &[[&str; 2]] = if is_package {
            &[["./usr/bin/netpipe", "./usr/lib/netpipe/netpipe-member"]]
        } else {
            &[
                ["bin/netpipe", "bin/netpipe-member"],
                ["./bin/netpipe", "./bin/netpipe-member"],
            ]
        };
        for [netpipe, member] in layouts {
            if let Some(netpipe) = read_file_from_archive(path, is_package, netpipe)?
                && let Some(member) = read_file_from_archive(path, is_package, member)?
                && let Some(architecture) = parse_elf_arch(&netpipe)
            {
                let package = is_package.then(|| read_file(path)).transpose()?;
                let release = Self {
                    source,
                    netpipe,
                    member,
                    package: package.unwrap_or_default(),
                    is_package,
                };
                return Ok((architecture, release));
            }
        }
        let why = format!("{source} is not a release archive or a Debian package of netpipe");
        Err(Error::usage(why).with_hint(format!(
            "pass a file such as netpipe-{VERSION}-linux-arm64.tar.gz, and compare it with SHA256SUMS"
        )))
    }

    /// Combines an archive and a package of one architecture. None for two files of one kind or of two releases.
    fn merge_archive_and_package(self, other: Self) -> Option<Self> {
        if self.netpipe != other.netpipe {
            return None;
        }
        let (archive, package) = match (self.is_package, other.is_package) {
            (false, true) => (self, other.package),
            (true, false) => (other, self.package),
            _ => return None,
        };
        let is_first = archive.package.is_empty();
        is_first.then_some(Self { package, ..archive })
    }
}

impl AvailableReleases {
    pub fn read(files: &[PathBuf]) -> Result<Self> {
        let mut given = BTreeMap::<_, ReleaseBinaries>::new();
        for file in files {
            let (architecture, mut release) = ReleaseBinaries::from_file(file)?;
            if let Some(earlier) = given.remove(architecture) {
                release = earlier.merge_archive_and_package(release).ok_or_else(|| {
                    Error::usage(format!(
                        "--from has conflicting files for {architecture}"
                    ))
                    .with_hint("pass at most one archive and one package for each architecture, both of one release")
                })?;
            }
            given.insert(architecture, release);
        }
        let program = runc_wrapper::current_exe_path()?;
        let own = ReleaseBinaries {
            source: "this host".into(),
            netpipe: read_file(&program)?,
            member: read_file(&find_raft_member_binary(&program))?,
            package: Vec::new(),
            is_package: false,
        };
        Ok(Self { own, given })
    }

    /// The programs for a host with this `uname -m`.
    pub(super) fn for_architecture(&self, machine: &str) -> Result<&ReleaseBinaries> {
        let wanted = uname_to_release_arch(machine);
        let own = uname_to_release_arch(std::env::consts::ARCH);
        let found = self.given.get(wanted);
        found.or((wanted == own).then_some(&self.own)).ok_or_else(|| {
            let wanted = escape_and_truncate(wanted);
            let hint = match &*wanted {
                "amd64" | "arm64" => format!(
                    "pass the release file for it: --from netpipe-{VERSION}-linux-{wanted}.tar.gz"
                ),
                _ => "release files exist only for amd64 and arm64, with a 64-bit kernel".into(),
            };
            let why = format!("its architecture is {wanted}, and this host's programs are for {own}");
            Error::failed(why).with_hint(hint)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_release(source: &str, is_package: bool) -> ReleaseBinaries {
        ReleaseBinaries {
            source: source.into(),
            netpipe: Vec::new(),
            member: Vec::new(),
            package: if is_package { vec![1] } else { Vec::new() },
            is_package,
        }
    }

    #[test]
    fn the_header_tells_the_architecture() {
        let program = |machine: u8| [&b"\x7fELF"[..], &[0; 14], &[machine, 0]].concat();
        assert_eq!(parse_elf_arch(&program(62)), Some("amd64"));
        assert_eq!(parse_elf_arch(&program(183)), Some("arm64"));
        assert_eq!(parse_elf_arch(&program(40)), None);
        assert_eq!(parse_elf_arch(b"\x7fELF"), None);
    }

    #[test]
    fn a_given_file_comes_before_the_own_programs() {
        let own = sample_release("own", false);
        let given = BTreeMap::new();
        let mut all = AvailableReleases { own, given };
        let machine = std::env::consts::ARCH;
        assert_eq!(all.for_architecture(machine).unwrap().source, "own");
        assert!(all.for_architecture("armv7l").is_err());
        all.given.insert(
            uname_to_release_arch(machine),
            sample_release("file", false),
        );
        assert_eq!(all.for_architecture(machine).unwrap().source, "file");
    }

    #[test]
    fn an_architecture_has_at_most_one_archive_and_one_package() {
        let both = sample_release("a", true)
            .merge_archive_and_package(sample_release("b", false))
            .unwrap();
        assert!(both.source == "b" && !both.package.is_empty());
        assert!(
            both.merge_archive_and_package(sample_release("c", true))
                .is_none()
        );
        let mut later = sample_release("c", true);
        later.netpipe.push(1);
        assert!(
            sample_release("a", false)
                .merge_archive_and_package(later)
                .is_none()
        );
        assert!(
            sample_release("a", false)
                .merge_archive_and_package(sample_release("b", false))
                .is_none()
        );
    }
}
