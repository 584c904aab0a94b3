//! Chooses the programs that `netpipe fabric add` and `netpipe fabric upgrade` upload to another
//! host.
//!
//! Normally this host sends its own `netpipe` and `netpipe-member`. A release archive or Debian
//! package from `--from`, as another architecture needs, is preferred to those.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use netpipe_base::{Error, Result, ResultExt as _, file};
use netpipe_host::setup::runc_wrapper;
use netpipe_spec::escape_and_truncate;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The first bytes of an `ar` archive, which is the format of a Debian package.
const DEBIAN_PACKAGE_MAGIC: &[u8] = b"!<arch>\n";

/// The maximum size of a Debian package, and of a program once it is unpacked.
const MAX_FILE_BYTES: u64 = 400 << 20;

/// The paths of the two programs inside a release archive or Debian package.
struct Layout {
    netpipe: &'static str,
    member: &'static str,
}

const PACKAGE_LAYOUTS: &[Layout] =
    &[Layout { netpipe: "./usr/bin/netpipe", member: "./usr/lib/netpipe/netpipe-member" }];

const ARCHIVE_LAYOUTS: &[Layout] = &[
    Layout { netpipe: "bin/netpipe", member: "bin/netpipe-member" },
    Layout { netpipe: "./bin/netpipe", member: "./bin/netpipe-member" },
];

pub(super) struct ReleaseBinaries {
    /// A description of where the binaries came from, for messages.
    pub source: String,
    pub netpipe: Vec<u8>,
    pub member: Vec<u8>,
    /// The contents of a Debian package for the same architecture; empty if there is none.
    pub package: Vec<u8>,
    /// Whether the binaries were extracted from the Debian package.
    pub is_package: bool,
}

/// The binaries available for upload: this host's own, and those passed with `--from`, by
/// architecture.
pub struct AvailableReleases {
    local: ReleaseBinaries,
    from_files: BTreeMap<&'static str, ReleaseBinaries>,
}

/// Converts a `uname -m` machine name to the architecture name used in release file names.
pub(super) fn uname_to_release_arch(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns an executable's architecture, from the `e_machine` field of its ELF header (elf(5)).
fn parse_elf_arch(program: &[u8]) -> Option<&'static str> {
    const EM_X86_64: u16 = 62;
    const EM_AARCH64: u16 = 183;

    let after_magic = program.strip_prefix(b"\x7fELF")?;
    let e_machine = after_magic.get(14..16)?;
    match u16::from_le_bytes([e_machine[0], e_machine[1]]) {
        EM_X86_64 => Some("amd64"),
        EM_AARCH64 => Some("arm64"),
        _ => None,
    }
}

pub(super) fn find_raft_member_binary(program: &Path) -> PathBuf {
    let candidates = ["netpipe-member", "../lib/netpipe/netpipe-member"];
    let [sibling, in_lib_dir] = candidates.map(|candidate| program.with_file_name(candidate));
    if !sibling.exists() && in_lib_dir.exists() { in_lib_dir } else { sibling }
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).or_file_error("read", path)
}

/// Extracts one file from a release archive or Debian package. Returns `None` if the file is
/// missing or the archive is damaged.
fn read_file_from_archive(path: &Path, is_package: bool, name: &str) -> Result<Option<Vec<u8>>> {
    let file = fs::File::open(path).or_file_error("read", path)?;
    if is_package {
        return extract_from_package(file, name);
    }

    let mut tar = Command::new("tar");
    tar.arg("-z").stdin(file);
    extract_with_tar(tar, name)
}

fn extract_from_package(package: fs::File, name: &str) -> Result<Option<Vec<u8>>> {
    let mut unpacker = Command::new("dpkg-deb")
        .args(["--fsys-tarfile", "/dev/stdin"])
        .stdin(package)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .or_fail_with(|| "cannot run dpkg-deb".into())?;

    let mut tar = Command::new("tar");
    tar.stdin(unpacker.stdout.take().map_or_else(Stdio::null, Stdio::from));
    let contents = extract_with_tar(tar, name);
    let _ = unpacker.wait();
    contents
}

/// Runs `tar` to extract the file `name` from its stdin. Consumes the command to close its copy of
/// the input pipe, on which dpkg-deb could otherwise block.
fn extract_with_tar(mut tar: Command, name: &str) -> Result<Option<Vec<u8>>> {
    let tar_failed = || "cannot run tar".to_owned();
    tar.args(["-xOf", "-", name]).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = tar.spawn().or_fail_with(tar_failed)?;

    // The pipe closes after this read, which ends a tar that has more to write.
    let contents = child.stdout.take().map(read_bounded).transpose();
    let status = child.wait().or_fail_with(tar_failed)?;
    let contents = contents.or_fail_with(|| format!("cannot unpack `{name}`"))?;
    Ok(contents.filter(|_| status.success()))
}

fn read_bounded(mut stream: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.by_ref().take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    if stream.read(&mut [0])? > 0 {
        return Err(io::Error::other(format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    Ok(bytes)
}

impl ReleaseBinaries {
    /// Reads the binaries from a release archive or Debian package, and returns them with their
    /// architecture.
    fn from_file(path: &Path) -> Result<(&'static str, Self)> {
        let source = format!("`{}`", path.display());
        let magic = file::read_first_bytes(path, 8).or_file_error("read", path)?;
        let is_package = magic == DEBIAN_PACKAGE_MAGIC;
        let layouts = if is_package { PACKAGE_LAYOUTS } else { ARCHIVE_LAYOUTS };

        for layout in layouts {
            if let Some(netpipe) = read_file_from_archive(path, is_package, layout.netpipe)?
                && let Some(member) = read_file_from_archive(path, is_package, layout.member)?
                && let Some(architecture) = parse_elf_arch(&netpipe)
            {
                let package = if is_package {
                    fs::File::open(path).and_then(read_bounded).or_file_error("read", path)?
                } else {
                    Vec::new()
                };
                let release = Self { source, netpipe, member, package, is_package };
                return Ok((architecture, release));
            }
        }

        let message = format!("{source} is not a release archive or a Debian package of netpipe");
        Err(Error::usage(message).with_hint(format!(
            "pass a file such as netpipe-{VERSION}-linux-arm64.tar.gz, and compare it with \
             SHA256SUMS"
        )))
    }

    /// Combines an archive and a package for the same architecture. Returns `None` if that would
    /// give two files of the same kind, or the files are from different releases.
    fn merge_archive_and_package(self, other: Self) -> Option<Self> {
        if self.netpipe != other.netpipe {
            return None;
        }

        let (archive, package) = match (self.is_package, other.is_package) {
            (false, true) => (self, other.package),
            (true, false) => (other, self.package),
            _ => return None,
        };
        let has_no_package = archive.package.is_empty();
        has_no_package.then_some(Self { package, ..archive })
    }
}

impl AvailableReleases {
    pub fn read(files: &[PathBuf]) -> Result<Self> {
        let mut from_files = BTreeMap::<_, ReleaseBinaries>::new();
        for file in files {
            let (architecture, mut release) = ReleaseBinaries::from_file(file)?;
            if let Some(earlier) = from_files.remove(architecture) {
                release = earlier.merge_archive_and_package(release).ok_or_else(|| {
                    Error::usage(format!("--from has conflicting files for {architecture}"))
                        .with_hint(
                            "pass at most one archive and one package for each architecture, both \
                         of one release",
                        )
                })?;
            }
            from_files.insert(architecture, release);
        }

        let program = runc_wrapper::current_exe_path()?;
        let local = ReleaseBinaries {
            source: "this host".into(),
            netpipe: read_file(&program)?,
            member: read_file(&find_raft_member_binary(&program))?,
            package: Vec::new(),
            is_package: false,
        };
        Ok(Self { local, from_files })
    }

    pub(super) fn for_architecture(&self, machine: &str) -> Result<&ReleaseBinaries> {
        let architecture = uname_to_release_arch(machine);
        let local_architecture = uname_to_release_arch(std::env::consts::ARCH);
        if let Some(release) = self.from_files.get(architecture) {
            return Ok(release);
        }
        if architecture == local_architecture {
            return Ok(&self.local);
        }
        Err(missing_architecture_error(architecture, local_architecture))
    }
}

fn missing_architecture_error(architecture: &str, local_architecture: &str) -> Error {
    let architecture = escape_and_truncate(architecture);
    let hint = match &*architecture {
        "amd64" | "arm64" => format!(
            "pass the release file for it: --from \
                     netpipe-{VERSION}-linux-{architecture}.tar.gz"
        ),
        _ => "release files exist only for amd64 and arm64, with a 64-bit kernel".into(),
    };
    let message = format!(
        "its architecture is {architecture}, and this host's programs are for \
                 {local_architecture}"
    );
    Error::failed(message).with_hint(hint)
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
        let local = sample_release("own", false);
        let from_files = BTreeMap::new();
        let mut releases = AvailableReleases { local, from_files };
        let machine = std::env::consts::ARCH;
        assert_eq!(releases.for_architecture(machine).unwrap().source, "own");
        assert!(releases.for_architecture("armv7l").is_err());

        releases.from_files.insert(uname_to_release_arch(machine), sample_release("file", false));
        assert_eq!(releases.for_architecture(machine).unwrap().source, "file");
    }

    #[test]
    fn an_architecture_has_at_most_one_archive_and_one_package() {
        let merged = sample_release("a", true)
            .merge_archive_and_package(sample_release("b", false))
            .unwrap();
        assert!(merged.source == "b" && !merged.package.is_empty());
        assert!(merged.merge_archive_and_package(sample_release("c", true)).is_none());

        let mut other_release = sample_release("c", true);
        other_release.netpipe.push(1);
        assert!(sample_release("a", false).merge_archive_and_package(other_release).is_none());
        assert!(
            sample_release("a", false)
                .merge_archive_and_package(sample_release("b", false))
                .is_none()
        );
    }
}
