//! Files that the kernel writes as they are read, such as those of /proc: they have no size,
//! so the standard library feels its way to their end with many small reads.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, openat};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::Mode;

/// A page: what the kernel makes of such a file at a time (`seq_read_iter` in fs/seq_file.c).
const PAGE_BYTES: usize = 4096;

/// The text of such a file, of which no line is as long as half a page.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_opened_file(File::open(path)?)
}

/// The text of such a file, open already and not read yet.
pub fn read_opened_file(mut file: impl Read) -> io::Result<String> {
    let mut text = Vec::new();
    let mut page = [0; PAGE_BYTES];
    loop {
        match file.read(&mut page) {
            Ok(size) => {
                text.extend(&page[..size]);
                // The kernel leaves a line that does not fit to the next read; so much would.
                if size < PAGE_BYTES / 2 {
                    break;
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(String::from_utf8(text).unwrap_or_else(|error| escape_invalid_utf8(error.as_bytes())))
}

/// A name of the kernel's as text. Bytes that are not UTF-8 become `\xfc`, so that different names
/// stay different.
pub fn escape_invalid_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Files of many directories that are read again and again: to open one takes longer than to read it.
#[derive(Debug, Default)]
pub struct OpenFileCache {
    kept: RwLock<FileCacheEntries>,
    /// How many stay open; without any, each is opened anew.
    most: usize,
    /// The first few directories that have those in them.
    parents: [OnceLock<(OsString, io::Result<File>)>; 16],
}

/// By the bytes of their directories, which are compared faster than paths.
type FilesByDirectory<T> = HashMap<OsString, Vec<(&'static str, T)>>;

#[derive(Debug, Default)]
struct FileCacheEntries {
    open: FilesByDirectory<File>,
    count: usize,
    told: FilesByDirectory<(Instant, String)>,
}

fn find_cached_file<'d, T>(
    all: &'d FilesByDirectory<T>,
    directory: &Path,
    name: &str,
) -> Option<&'d T> {
    let mut files = all.get(directory.as_os_str())?.iter();
    files.find_map(|(known, kept)| (*known == name).then_some(kept))
}

/// How old the text of a file may be that hardly ever changes.
const SETTING_CACHE_TTL: Duration = Duration::from_mins(1);

/// Raises the limit of open files as far as this process may, and returns it.
pub fn raise_fd_limit() -> u64 {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    let raised = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
    if raised { hard } else { soft }
}

impl OpenFileCache {
    /// Keeps them open, up to a quarter of the files that this process may have.
    pub fn new_with_raised_fd_limit() -> Self {
        let most = raise_fd_limit() / 4;
        Self {
            most: usize::try_from(most).unwrap_or(usize::MAX),
            ..Self::default()
        }
    }

    fn lock_for_read(&self) -> RwLockReadGuard<'_, FileCacheEntries> {
        self.kept.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_for_write(&self) -> RwLockWriteGuard<'_, FileCacheEntries> {
        self.kept.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a file from the parent of its directory: the walk to there is a third of all work.
    fn open_via_parent_dir(&self, directory: &Path, name: &str) -> io::Result<File> {
        let from_parent = || {
            let (parent, own) = directory.to_str()?.rsplit_once('/')?;
            let opened = || (parent.into(), File::open(parent));
            let mut all = self.parents.iter().map(|slot| slot.get_or_init(opened));
            let parent = all.find(|(path, _)| path == parent)?.1.as_ref().ok()?;
            let below = [own, name].join("/");
            openat(parent, below.as_str(), OFlag::O_CLOEXEC, Mode::empty()).ok()
        };
        // The parent may have been made anew.
        from_parent().map_or_else(|| File::open(directory.join(name)), |file| Ok(file.into()))
    }

    /// The text of a file; empty if it is not there any more.
    pub fn read(&self, directory: &Path, name: &'static str) -> String {
        if self.most == 0 {
            return self
                .open_via_parent_dir(directory, name)
                .and_then(read_opened_file)
                .unwrap_or_default();
        }
        let kept = self.lock_for_read();
        // One that cannot be read is of a group that has ended; there may be another by that name.
        let open = find_cached_file(&kept.open, directory, name);
        if let Some(Ok(text)) = open.map(|file| read_opened_file(OffsetReader(file, 0))) {
            return text;
        }
        let has_room = kept.count < self.most;
        drop(kept);
        let Ok(file) = File::open(directory.join(name)) else {
            return String::new();
        };
        let text = read_opened_file(OffsetReader(&file, 0)).unwrap_or_default();
        if has_room {
            let mut kept = self.lock_for_write();
            let files = kept.open.entry(directory.into()).or_default();
            let before = files.len();
            files.retain(|(known, _)| *known != name);
            files.push((name, file));
            let more = files.len() - before;
            kept.count += more;
        }
        text
    }

    /// The same of a setting, as it was a minute ago at most.
    pub fn read_cached_setting(&self, directory: &Path, name: &'static str) -> String {
        if self.most == 0 {
            return self.read(directory, name);
        }
        if let Some((at, text)) = find_cached_file(&self.lock_for_read().told, directory, name)
            && at.elapsed() < SETTING_CACHE_TTL
        {
            return text.clone();
        }
        let text = read(directory.join(name)).unwrap_or_default();
        let mut kept = self.lock_for_write();
        let files = kept.told.entry(directory.into()).or_default();
        files.retain(|(known, _)| *known != name);
        files.push((name, (Instant::now(), text.clone())));
        text
    }

    /// Closes those of other directories: an open file keeps a group that has ended.
    pub fn retain_directories(&self, is_there: impl Fn(&Path) -> bool) {
        let mut kept = self.lock_for_write();
        let is_there = |directory: &OsString| is_there(Path::new(directory));
        kept.open.retain(|directory, _| is_there(directory));
        kept.told.retain(|directory, _| is_there(directory));
        kept.count = kept.open.values().map(Vec::len).sum();
    }
}

/// A file from its start on, wherever others read it.
struct OffsetReader<'f>(&'f File, u64);

impl Read for OffsetReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.0.read_at(buffer, self.1)?;
        self.1 += size as u64;
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::{OpenFileCache, PAGE_BYTES, read, read_opened_file};
    use std::io::{self, Read};

    /// Gives a text as the kernel does, whole lines of a page at a time; counts the reads.
    struct FakeSeqFile<'a>(&'a str, usize);

    impl Read for FakeSeqFile<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.1 += 1;
            let most = self.0.len().min(buffer.len());
            let size = self.0[..most].rfind('\n').map_or(0, |at| at + 1);
            let (now, later) = self.0.split_at(size);
            buffer[..size].copy_from_slice(now.as_bytes());
            self.0 = later;
            Ok(size)
        }
    }

    #[test]
    fn a_small_file_is_one_read_and_a_large_one_is_read_whole() {
        for (lines, reads) in [(0, 1), (1, 1), (PAGE_BYTES / 2 / 7 - 1, 1), (10_000, 18)] {
            let text = "1:ab:/\n".repeat(lines);
            let mut file = FakeSeqFile(&text, 0);
            assert_eq!(read_opened_file(&mut file).unwrap(), text);
            assert_eq!(file.1, reads, "{lines} lines");
        }
    }

    #[test]
    fn what_stays_open_is_read_anew() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("number");
        for files in [
            OpenFileCache::default(),
            OpenFileCache::new_with_raised_fd_limit(),
        ] {
            for text in ["1\n", "2\n"] {
                std::fs::write(&path, text).unwrap();
                assert_eq!(files.read(directory.path(), "number"), text);
            }
            assert_eq!(files.read_cached_setting(directory.path(), "number"), "2\n");
            files.retain_directories(|_| false);
            assert_eq!(files.read(directory.path(), "none"), "");
        }
    }

    #[test]
    fn the_kernels_files_are_read_whole() {
        for path in ["/proc/filesystems", "/proc/sys/kernel/random/boot_id"] {
            assert_eq!(read(path).unwrap(), std::fs::read_to_string(path).unwrap());
        }
        assert!(read("/proc/sys/none").is_err());
    }
}
